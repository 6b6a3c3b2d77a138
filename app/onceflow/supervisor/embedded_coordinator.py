"""Runs a single-node coordinator next to the workers, if no coordinator cluster is configured.

The coordinator runs in a separate process. So it survives worker restarts, and a worker's busy
event loop does not delay it. Its data is stored on disk next to the application's state. The
coordinator exits when its parent process exits for any reason. Clients need the token in its data
directory.

A thread in the parent restarts the coordinator if it fails. The port stays the same, so that
clients find the coordinator again.

Workers never block on this coordinator. They resend any reports that it missed, and transactions
that Kafka has committed are valid without it.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

from onceflow import limits
from onceflow.state.data_files import read_file
from onceflow.supervisor.parent_watchdog import open_supervisor_liveness_pipe
from onceflow.supervisor.restart_policy import EXIT_FAILURE

HOST = "127.0.0.1"

COORDINATOR_PROGRAM = (sys.executable, "-m", "onceflow.supervisor.coordinator_process")

ADDRESS_FILE = "address"
"""File in the coordinator's data directory that holds its address while it is running."""

PROTECTED_ADDRESS_FILE = "protected-address"
"""File next to `ADDRESS_FILE` with the last address at which the coordinator required its token."""

EXIT_NOT_NEEDED = 0
"""Exit code of the coordinator process if it is not needed, or after a clean shutdown."""


def build_coordinator_app_args(app_path: str) -> list[str]:
    """Return the command-line arguments that pass ``app_path`` to the coordinator process.

    That process imports the application to learn whether a coordinator is needed, and where to
    store its data.
    """
    return [f"--app={app_path}"]


def build_coordinator_directory_args(directory: os.PathLike[str]) -> list[str]:
    """Return the arguments that make the coordinator process store its data in ``directory``."""
    return [f"--dir={os.fspath(directory)}"]


@contextmanager
def run_embedded_coordinator(
    arguments: Sequence[str], program: Sequence[str] = COORDINATOR_PROGRAM, *, port: int = 0
) -> Generator[str]:
    """Run a single-node coordinator during the ``with`` block, and yield its address.

    ``port`` 0 is a free one.
    """
    from onceflow.localkafka.cluster_config import find_free_ports  # noqa: PLC0415 - few apps need it

    port = port or find_free_ports(1)[0]
    with keep_coordinator_process([*arguments, f"--port={port}"], program):
        yield f"{HOST}:{port}"


@contextmanager
def keep_coordinator_process(
    arguments: Sequence[str], program: Sequence[str] = COORDINATOR_PROGRAM
) -> Generator[None]:
    """Run the coordinator process during the ``with`` block, and restart it if it fails."""
    lifeline, writer = open_supervisor_liveness_pipe()
    command = [*program, *arguments, f"--lifeline={lifeline}"]
    keeper = _CoordinatorRestarter(command, lifeline)
    thread = threading.Thread(target=keeper.run_and_restart, name="coordinator-host", daemon=True)
    thread.start()
    try:
        yield
    finally:
        keeper.stop()
        thread.join(limits.COORDINATOR_HOST_STOP_S)
        keeper.kill()
        thread.join()
        os.close(writer)
        os.close(lifeline)


def find_running_coordinator(directory: Path) -> str | None:
    """Return the address of the coordinator that is running in ``directory``, or None."""
    try:
        address = (read_file(directory / ADDRESS_FILE) or b"").decode().strip()
    except UnicodeDecodeError:
        return None
    if not address:  # none has started, or it is still writing the file
        return None
    try:
        with socket.create_connection((HOST, int(address.rpartition(":")[2])), timeout=1.0):
            return address
    except OSError, ValueError, OverflowError:  # the file is left over, or damaged
        return None


def requires_token(directory: Path, address: str) -> bool:
    """Return whether the coordinator that runs in ``directory`` at ``address`` has a token.

    During an upgrade or after a rollback, it may be one that rejects every token.
    """
    return read_file(directory / PROTECTED_ADDRESS_FILE) == address.encode()


class _CoordinatorRestarter:
    """Runs the coordinator process, and restarts it when it fails.

    ``run_and_restart`` is meant to run on its own thread.
    """

    def __init__(self, command: list[str], lifeline: int) -> None:
        self._command = command
        self._lifeline = lifeline
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None

    def run_and_restart(self) -> None:
        backoff_s = limits.RESTART_BACKOFF_S
        while not self._stopping.is_set():
            started_s = time.monotonic()
            code = self._run_process_once()
            if self._stopping.is_set() or code == EXIT_NOT_NEEDED:
                return
            if time.monotonic() - started_s > limits.RESTART_WINDOW_S:
                backoff_s = limits.RESTART_BACKOFF_S
            log_supervisor_event(
                f"the coordinator exited with code {code}; it is restarted in {backoff_s:g} s"
            )
            self._stopping.wait(backoff_s)
            backoff_s = min(2 * backoff_s, limits.RESTART_BACKOFF_S_MAX)

    def _run_process_once(self) -> int:
        """Start the coordinator process, wait until it exits, and return its exit code.

        If ``stop`` has been called, start nothing and return ``EXIT_NOT_NEEDED``.
        """
        with self._lock:
            if self._stopping.is_set():
                return EXIT_NOT_NEEDED
            try:
                process = self._process = subprocess.Popen(
                    self._command, pass_fds=(self._lifeline,), start_new_session=True
                )
            except OSError as error:
                # Treat a lack of processes or memory like a crash, and back off.
                log_supervisor_event(f"the coordinator cannot be started: {error}")
                return EXIT_FAILURE
        return process.wait()

    def stop(self) -> None:
        """Send SIGTERM to the process, and do not restart it."""
        with self._lock:
            self._stopping.set()
            if self._process is not None:
                self._process.terminate()

    def kill(self) -> None:
        """Kill the coordinator process. This is safe, because its transaction log is on disk."""
        with self._lock:
            if self._process is not None:
                self._process.kill()


def log_supervisor_event(text: str) -> None:
    """Write a supervisor message to standard error."""
    sys.stderr.write(f"onceflow supervisor {os.getpid()}: {text}\n")
    sys.stderr.flush()
