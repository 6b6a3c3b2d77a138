"""A watchdog script that runs a command and can kill it when the parent process dies.

The script uses only the standard library, and has two modes:

    process_guard.py tied PARENT PIDFILE PURGE COMMAND...      kills COMMAND if PARENT exits
    process_guard.py detached PARENT PIDFILE PURGE COMMAND...  starts COMMAND and exits

PURGE is a directory to remove if PARENT exits before the command, or ``-`` for none. In tied mode,
the watchdog exits together with the command.

A separate process is needed because a parent that is killed by SIGKILL cannot clean up. Linux's
parent-death signal alone is not enough: it fires when the *thread* that forked exits, which may be
long before the process exits.

The watchdog detects its parent's death by polling its parent pid. If the watchdog itself is killed,
the parent-death signal kills the command. That is reliable because the watchdog has only one
thread.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
from enum import Enum
from pathlib import Path

_POLL_INTERVAL_S = 0.2
"""How often the watchdog process checks whether its parent is still running.

The command that the watchdog started may outlive the parent by this long.
"""

_CMDLINE_POLL_S = 0.01
"""Polling interval while waiting for a new process's command line to appear in /proc."""

_PR_SET_PDEATHSIG = 1
"""The ``prctl`` option that sets the parent-death signal, from Linux's <sys/prctl.h>."""


class ProcessLifetime(Enum):
    """The lifetime of a child process: it either exits with its parent or outlives it.

    The value is passed as the first argument to the watchdog script ``process_guard.py``.
    """

    TIED = "tied"
    DETACHED = "detached"


def _spawn_command(
    command: list[str], pid_file: Path, lifetime: ProcessLifetime
) -> subprocess.Popen[bytes]:
    if lifetime is ProcessLifetime.TIED and sys.platform == "linux":
        libc = ctypes.CDLL(None)

        def set_parent_death_signal() -> None:
            libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)

        # Safe here: this process has one thread and has imported nothing that starts others.
        child = subprocess.Popen(command, preexec_fn=set_parent_death_signal)  # noqa: PLW1509
    else:
        child = subprocess.Popen(command, start_new_session=True)
    # A pid file is trusted only with a matching command line, which appears in /proc shortly after
    # the start. On a loaded machine, a starting broker could otherwise be considered dead.
    cmdline = Path(f"/proc/{child.pid}/cmdline")
    while cmdline.exists() and not cmdline.read_bytes() and child.poll() is None:
        time.sleep(_CMDLINE_POLL_S)
    partial = pid_file.with_suffix(".part")
    partial.write_text(str(child.pid))
    partial.rename(pid_file)
    return child


def main(arguments: list[str]) -> int:
    """Start a command, write its pid file, and return the exit code for this process.

    ``arguments`` is ``MODE PARENT PIDFILE PURGE COMMAND...``. There are two modes:

    - ``detached``: this process exits immediately, and the command keeps running.
    - ``tied``: this process waits for the command. If the process PARENT exits first, the
      command is killed and the directory PURGE is removed.
    """
    mode, parent, pid_file, purge_dir, *command = arguments
    child = _spawn_command(command, Path(pid_file), ProcessLifetime(mode))
    if mode == ProcessLifetime.DETACHED.value:
        # Popen warns if a child outlives its object; this child is meant to keep running.
        os._exit(0)
    while child.poll() is None:
        if os.getppid() != int(parent):
            child.kill()
            child.wait()
            if purge_dir != "-":
                shutil.rmtree(purge_dir, ignore_errors=True)
            break
        time.sleep(_POLL_INTERVAL_S)
    return abs(child.returncode)


def build_guard_command(
    command: list[str], pid_file: Path, lifetime: ProcessLifetime, purge_dir: Path | None = None
) -> list[str]:
    """Return a command line that runs ``command`` through this watchdog script.

    ``lifetime`` says whether the watchdog kills the command when the current process exits.

    Start the command line in a new session (``start_new_session=True``). Ctrl-C then reaches
    only the current process, which can shut the command down gracefully.
    """
    program = [sys.executable, "-I", "-S", __file__]
    return [
        *program,
        lifetime.value,
        str(os.getpid()),
        str(pid_file),
        str(purge_dir or "-"),
        *command,
    ]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
