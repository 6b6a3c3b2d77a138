"""Sends tasks to sandboxed subprocesses, and interprets the ways in which these can end."""

from __future__ import annotations

import re
import signal
import tempfile
from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from onceflow.errors import ConfigError
from onceflow.observe.logs import INSTALLED
from onceflow.operate.simulation.protocol import Inspect, Origin, Outcome, Request, Run
from onceflow.operate.simulation.report import Finding, FindingKind
from onceflow.operate.simulation.sandbox import BLOCKED_TEXT, START_THREAD
from onceflow.simulation.runner import Crash, run_in_subprocesses

PRELOAD_VARIABLE: Final = "SIMULATION_PRELOADED_MODULES"

_TARGET: Final = "onceflow.operate.simulation.sandbox_main:perform"
_FRAME: Final = re.compile(r'File "([^"<]+)", line (\d+)')


class Launcher:
    """Runs each task in a new process; a context manager.

    Attributes:
        preload: Modules that the servers of `perform_all` import before they fork.
    """

    def __init__(self, app_path: str) -> None:
        self.preload: Sequence[str] = ()
        self._app_path = app_path
        self._cleanup = ExitStack()
        self._directory = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()))
        self._numbers = count()
        self._waiting: list[Inspect | Run] = []
        serial = self._perform_on_servers(iter(self._waiting.pop, None), jobs=1)
        self._serial = self._cleanup.enter_context(closing(serial))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def perform(self, task: Inspect | Run) -> Outcome:
        """Perform one task. Successive calls share a server."""
        self._waiting.append(task)
        return next(self._serial)[1]

    def perform_all(self, runs: Sequence[Run], jobs: int) -> Generator[tuple[Run, Outcome]]:
        """Perform runs in parallel, and yield each with its outcome in order of completion."""
        if min(jobs, len(runs)) == 1:  # a new server would take longer than a small run
            return ((run, self.perform(run)) for run in runs)
        return self._perform_on_servers(runs, jobs)

    def _perform_on_servers(
        self, tasks: Iterable[Inspect | Run], jobs: int
    ) -> Generator[tuple[Any, Outcome]]:
        running: dict[str, Inspect | Run] = {}

        def request(task: Inspect | Run) -> object:
            file = str(self._directory / str(next(self._numbers)))
            running[file] = task
            return msgspec.to_builtins(Request(self._app_path, task, file))

        variables = {PRELOAD_VARIABLE: " ".join(self.preload)}
        responses = run_in_subprocesses(
            _TARGET, map(request, tasks), jobs=jobs, runs_per_child=1, variables=variables
        )
        with closing(responses):
            for sent, response in responses:
                file = sent["traceback_file"]
                yield running.pop(file), _outcome(response, Path(file))


def blocked(operation: str, origin: Origin) -> Finding:
    """Return the finding for an operation that the sandbox has refused."""
    if operation == START_THREAD:
        why = "A thread that the simulation does not schedule would make runs unrepeatable."
        advice = "Use asyncio.to_thread() or a task."
    else:
        why = "It was blocked, because a simulation must not reach real systems."
        advice = "Write to databases through a sink, and call services over HTTP."
    return Finding(
        FindingKind.BLOCKED,
        f"The application tried to {operation}. {why}",
        f"{advice} Or simulate a module that replaces this code; see app/docs/simulation.md.",
        origin.code,
        origin.agent,
        origin.record,
    )


def input_error(error: ConfigError, file: str) -> ConfigError:
    """Return the error for a line that cannot be read, given that of ``onceflow try``."""
    text = str(error).replace("The preceding lines were processed", "Nothing was simulated")
    return ConfigError(text if file in text else f"{file}: {text}")


def _outcome(response: Any, traceback_file: Path) -> Outcome:
    operation = "open a connection or run a program from a C library"
    if isinstance(response, Crash):
        if not response.message.endswith(f"code {-signal.SIGSYS}."):
            return Outcome(error=response.message)
        # The dump lists the frames of each thread from the inside out.
        _, _, calling_thread = traceback_file.read_text().rpartition("Current thread")
        lines = _own_lines(calling_thread.partition("\n\n")[0])
        finding = blocked(operation, Origin(lines[0] if lines else None))
        return Outcome(error=finding.summary, findings=[finding])
    outcome = msgspec.convert(response, Outcome)
    for error in [outcome.error or "", *outcome.dead_letters]:
        if outcome.has_kernel_sandbox and BLOCKED_TEXT in error:
            lines = _own_lines(error)
            finding = blocked(operation, Origin(lines[-1] if lines else None))
            outcome.findings.append(replace(finding, evidence=error))
            outcome.error = finding.summary
            break
    return outcome


def _own_lines(traceback: str) -> list[str]:
    """Return ``file:line`` for the frames of a traceback that belong to the application."""
    return [
        f"{file.removeprefix(f'{Path.cwd()}/')}:{number}"
        for file, number in _FRAME.findall(traceback)
        if not file.startswith(INSTALLED)
    ]
