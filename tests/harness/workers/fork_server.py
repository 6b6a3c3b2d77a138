"""Starts Python processes as forks of one that has imported Faust and the engine.

A test run starts a hundred workers, and each would import them for a second of processor time. This
file is also the program of the process that forks. It has one thread, so that forking is safe.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import runpy
import select
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path

from harness.waiting import until

PRELOADED_MODULES = (
    "faust.cli.faust",
    "onceflow.engine.adapter.worker",
    "onceflow.cli.coordinator_serve",
    # A worker imports these later, when it creates its application and its sinks.
    "faust.app",
    "faust.assignor.partition_assignor",
    "faust.tables.sets",
    "faust.web.drivers.aiohttp",
    "psycopg",
    "pymysql",
)

PR_SET_PDEATHSIG = 1
"""From Linux's <sys/prctl.h>."""


def script(name):
    """Return the path of an installed command."""
    return str(Path(sys.executable).with_name(name))


class ForkedProcess:
    """A Python script that runs in a fork; it exits at the latest when the test run does."""

    def __init__(self, command, *, env, cwd, log, pid_file, error_log=None):
        self._pid_file = pid_file
        self._code_file = pid_file.with_suffix(".code")
        request = {
            "command": command,
            "env": env,
            "cwd": str(cwd),
            "log": str(log),
            "error_log": str(error_log or log),
            "pid_file": str(pid_file),
            "code_file": str(self._code_file),
        }
        get_fork_server().stdin.write(json.dumps(request).encode() + b"\n")

    @property
    def returncode(self):
        """The exit code, the number for a signal; None while it runs."""
        return int(self._code_file.read_text()) if self._code_file.exists() else None

    @property
    def is_running(self):
        return self.returncode is None

    @property
    def pid(self):
        until(lambda: self._pid_file.exists() or not self.is_running)
        return int(self._pid_file.read_text())

    def send_signal(self, number):
        """Send a signal, if it runs."""
        # It may exit at any time, but its pid is not reused until it has been reaped.
        with suppress(ProcessLookupError):
            if self.is_running:
                os.kill(self.pid, number)

    def wait(self, told=str):
        """Wait for the exit and return the exit code."""
        until(lambda: not self.is_running, told)
        return self.returncode


def run_script(command, *, env=None, cwd=None):
    """Run a Python script in a fork, like ``subprocess.run`` with captured text output."""
    with tempfile.TemporaryDirectory() as name:
        stdout, stderr, pid_file = (Path(name, each) for each in ("stdout", "stderr", "script.pid"))
        stdout.touch()
        stderr.touch()
        process = ForkedProcess(
            command,
            env=dict(env or os.environ),
            cwd=cwd or Path.cwd(),
            log=stdout,
            error_log=stderr,
            pid_file=pid_file,
        )
        try:
            process.wait(stderr.read_text)
        finally:
            # The forking process writes into the directory until the script has exited.
            process.send_signal(signal.SIGKILL)
            code = process.wait()
        return subprocess.CompletedProcess(command, code, stdout.read_text(), stderr.read_text())


@cache
def get_fork_server():
    """Return the fork server, started on first use. It exits when the test run closes its input."""
    # Workers import the same onceflow as the tests, also if PYTHONPATH selects another copy.
    paths = str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")
    return subprocess.Popen(
        [sys.executable, "-m", "harness.workers.fork_server"],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, paths))},
        stdin=subprocess.PIPE,
        bufsize=0,
        start_new_session=True,
    )


def write_atomically(path, number):
    """Write a number to a file atomically."""
    partial = Path(path).with_suffix(".part")
    partial.write_text(str(number))
    partial.rename(path)


def run_in_child(request, libc):
    """Set up the forked child as requested, and run its script."""
    libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    os.setsid()
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    log, errors = (os.open(request[key], os.O_WRONLY | os.O_APPEND) for key in ("log", "error_log"))
    for number, to in ((os.open(os.devnull, os.O_RDONLY), 0), (log, 1), (errors, 2)):
        os.dup2(number, to)
    os.environ.clear()
    os.environ.update(request["env"])
    os.chdir(request["cwd"])
    sys.argv = request["command"]
    added = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:2] = [str(Path(sys.argv[0]).parent), request["cwd"], *added]
    runpy.run_path(sys.argv[0], run_name="__main__")


def main():
    """Fork a child for each input line, and write each child's pid and exit code to files."""
    libc = ctypes.CDLL(None)
    ended, tell = os.pipe()
    os.set_blocking(tell, False)
    signal.set_wakeup_fd(tell)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    code_files = {}
    rest = b""
    while True:
        readable, _, _ = select.select([0, ended], [], [])
        if ended in readable:
            os.read(ended, 4096)
            for pid in list(code_files):
                # Write the exit code before reaping, so that the pid cannot be reused earlier.
                status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
                if status is not None:
                    write_atomically(code_files.pop(pid), status.si_status)
                    os.waitpid(pid, 0)
        if 0 in readable:
            read = os.read(0, 1 << 20)
            if not read:
                return
            *lines, rest = (rest + read).split(b"\n")
            for request in map(json.loads, lines):
                pid = os.fork()
                if not pid:
                    os.close(ended)
                    os.close(tell)
                    run_in_child(request, libc)
                    return
                code_files[pid] = request["code_file"]
                write_atomically(request["pid_file"], pid)


if __name__ == "__main__":
    gc.disable()
    for module in PRELOADED_MODULES:
        import_module(module)
    gc.freeze()
    gc.enable()
    main()
