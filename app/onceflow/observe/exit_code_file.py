"""Keeps the exit code of ``onceflow worker`` in a file, for node_exporter's textfile collector.

A process that has exited serves no metrics, and a supervisor ends with its workers. The file
outlives both. A restart leaves it alone for a while, so that a crash loop does not resolve the
alert.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

from onceflow.environment import env
from onceflow.errors import InvariantViolation, OnceflowError
from onceflow.observe.metric_definitions import EXIT_CODE
from onceflow.observe.textfile_exporter import write_textfile

RECOVERED_AFTER_S: Final = 120.0
"""How long a command must run until the last exit counts as resolved.

A worker waits up to 90 s for Kafka before it can find the same fault again.
"""

_WRITE_S_MAX: Final = 1.0
"""How long a disk that does not respond may delay the exit."""


class ExitCodeFile:
    """Writes `EXIT_CODE` to ``path``. The file's name, without its suffix, is the label."""

    def __init__(self, path: Path, recovered_after_s: float = RECOVERED_AFTER_S) -> None:
        self._path = path
        self._recovered_after_s = recovered_after_s
        self._has_exited = env.event()
        self._lock = env.lock()

    def run(self, command: Callable[[], int]) -> int:
        """Call ``command``, and record the exit code that it returns, raises or exits with."""
        env.start_thread(self._clear_after_recovery, name="onceflow-exit-code")
        env.before_exit, code = self._record, 1
        try:
            code = command()
        except (OnceflowError, InvariantViolation) as error:
            code = error.exit_code
            raise
        except SystemExit as error:
            code = error.code if isinstance(error.code, int) else int(error.code is not None)
            raise
        finally:
            env.before_exit = None
            self._record(code)
        return code

    def _clear_after_recovery(self) -> None:
        if not self._path.exists() or not self._has_exited.wait(self._recovered_after_s):
            with self._lock:
                if not self._has_exited.is_set():
                    self._write(0)

    def _record(self, code: int) -> None:
        def write_last() -> None:
            with self._lock:
                self._write(code)

        self._has_exited.set()
        env.start_thread(write_last, name="onceflow-exit-code").join(_WRITE_S_MAX)

    def _write(self, code: int) -> None:
        try:
            write_textfile(self._path, {EXIT_CODE: code}, self._path.stem)
        except OSError as error:
            sys.stderr.write(
                f"warning: --metrics cannot write {self._path}: {error.strerror}. Processing is "
                "not affected, but no alert shows the exit code. Make the directory writable.\n"
            )
