"""Runs database servers as tests' subprocesses: chooses their user and port, and kills them."""

from __future__ import annotations

import contextlib
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from harness.waiting import until
from onceflow.localkafka.cluster_config import find_free_ports


def server_user(*candidates: str) -> str | None:
    """Return a server's OS user: the first existing candidate, or None unless we are root."""
    if os.geteuid() != 0:
        return None
    known = {entry.pw_name for entry in pwd.getpwall()}
    return next(name for name in candidates if name in known)


def list_process_tree(pid: int) -> list[int]:
    """Return the ids of a process and all its running descendants."""
    found = [pid]
    for each in found:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for thread in Path(f"/proc/{each}/task").iterdir():
                found += map(int, (thread / "children").read_text().split())
    return found


def is_alive(pid: int) -> bool:
    """Return whether a process is running; a zombie is not."""
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError, ProcessLookupError:
        return False
    return state != "Z"


class ServerProcess:
    """A server with a folder of its own, which may be killed and started again.

    Args:
        name: part of the folder's name.
        users: root starts the server as the first of these users that exists; servers refuse to run
            as root.
    """

    def __init__(self, name: str, *users: str) -> None:
        self.user = server_user(*users)
        [self.port] = find_free_ports(1)
        self.folder = Path(tempfile.mkdtemp(prefix=f"onceflow-{name}-"))
        if self.user is not None:
            shutil.chown(self.folder, self.user)
        self._process: subprocess.Popen | None = None

    def _as_user(self, *options: str) -> list[str]:
        """Return the command prefix that runs a command as the server's user.

        The command may read every file, as root may, because programs are unpacked into root's
        home.
        """
        rights = ["--inh-caps", "+dac_override", "--ambient-caps", "+dac_override"]
        # PostgreSQL calls access(2), which otherwise ignores these capabilities for non-root users.
        rights += ["--securebits", "+no_setuid_fixup"]
        user = ["--reuid", self.user, "--clear-groups", *rights] if self.user else []
        return ["setpriv", *options, *user, "--"]

    def run(self, *command: str) -> None:
        """Run a command as the server's user until it ends."""
        done = subprocess.run(
            [*self._as_user(), *command],
            cwd=self.folder,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def log(self) -> str:
        return (self.folder / "log").read_text()

    def start(self, command: list[str], answers) -> None:
        """Start the server; returns when ``answers()`` is true.

        Call it on the main thread: the server ends together with the thread that started it.
        """
        # The parent-death signal shuts it down cleanly when the tests are killed.
        guarded = [*self._as_user("--pdeathsig", "TERM"), *command]
        with (self.folder / "log").open("ab") as log:
            self._process = subprocess.Popen(guarded, stdout=log, stderr=log, cwd=self.folder)

        def is_up():
            assert self._process.poll() is None, self.log()
            return answers()

        until(is_up, self.log)

    def kill(self) -> None:
        """Kill the server and its children at once, as a power cut does."""
        assert self._process is not None
        pids = list_process_tree(self._process.pid)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()
        self._process = None
        until(lambda: not any(map(is_alive, pids[1:])))

    def end(self, number: signal.Signals) -> None:
        """Shut the server down cleanly with the given signal."""
        assert self._process is not None
        self._process.send_signal(number)
        self._process.wait()
        self._process = None

    @contextlib.contextmanager
    def stopped(self):
        """Freeze the server and its sessions, as if the network delivered nothing."""
        assert self._process is not None
        pids = list_process_tree(self._process.pid)
        for pid in pids:
            # Sessions come and go while they are listed.
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)

    def remove(self) -> None:
        """Kill the server and delete its data."""
        if self._process is not None:
            self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)


def serve(server):
    """The body of a fixture that starts a server, and removes it afterwards."""
    try:
        yield server.start()
    finally:
        server.process.remove()
