"""Lets SIGTERM end a command that is process 1 of a container, as it ends any other process.

Linux drops a signal for process 1 unless that process handles or blocks it (pid_namespaces(7)), and
Kubernetes sends SIGTERM only once. Workers and coordinator nodes replace the handler with their
graceful shutdown before they begin to work.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import NoReturn


def exit_on_sigterm() -> None:
    """Make SIGTERM end this process, also one that has arrived while it was blocked.

    The image's entry point and `restart_process` block it for the time that Python needs to start.
    """
    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, _exit_as_if_killed)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def restart_process(command: Sequence[str], environ: Mapping[str, str]) -> NoReturn:
    """Replace this process with Python's ``command``, without losing a SIGTERM in between."""
    if signal.getsignal(signal.SIGTERM) is _exit_as_if_killed:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # It outlasts the handler.
    os.execve(sys.executable, [*command], environ)  # noqa: S606 - our own


def _exit_as_if_killed(number: int, _frame: object) -> NoReturn:
    # The program's import could catch an exception, and its threads would delay a normal exit.
    os._exit(128 + number)  # noqa: TID251 - `env.exit` would record a stop as a failure
