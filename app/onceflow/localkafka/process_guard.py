"""The guard process: starts a command that either exits with its parent or outlives it.

This file runs as a script, with only the standard library:

    child_process.py tied PARENT PIDFILE PURGE COMMAND...      exits with PARENT or the command
    child_process.py detached PARENT PIDFILE PURGE COMMAND...  starts the command and exits

PURGE is a directory to remove if PARENT exits before the command, or ``-`` for none.

A separate process is needed for two reasons. A parent that is killed by SIGKILL cannot clean up.
And Linux's parent-death signal is tied to the *thread* that forked, which may exit long before its
process. The guard has only one thread, so the signal works: if the guard is killed, the kernel
kills the command. If the guard's parent is killed, the guard sees its parent pid change.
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
"""How often the guard process checks whether its parent is still running.

The guarded command may outlive the parent by this long.
"""

_CMDLINE_POLL_S = 0.01
"""Interval between checks of whether a new process has a command line in /proc."""

_PR_SET_PDEATHSIG = 1
"""The ``prctl`` option that sets the parent-death signal, from Linux's <sys/prctl.h>."""


class ProcessLifetime(Enum):
    """Whether a child process exits together with the process that requested it.

    The values are the first command-line argument of the guard script.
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
    """Run the command as the module docstring describes, and return the exit code."""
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
    """Return the command line that runs ``command`` under a guard whose parent is this process.

    Start the guard in its own session, so that a terminal's Ctrl-C reaches only the parent, which
    then shuts the command down gracefully.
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
