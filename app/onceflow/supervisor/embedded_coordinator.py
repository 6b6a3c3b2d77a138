"""Keeps a replicated group of one beside the workers of an application that names no other.

The group is a process of its own, so that workers may come and go, and a worker that keeps its
event loop busy does not hold it up. Its data lies beside the application's state and outlives it.
Its port is chosen once, so that clients find it again after a restart. It ends with the process
that hosts it, however that ends.

A thread waits for the process and starts it again. Nobody waits for this group: workers report to
it later what it missed, and transactions that Kafka committed are valid without it.
"""

from __future__ import annotations

import gc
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
from onceflow.decisions.event_time.bounded_run import RunUntil
from onceflow.engine.adapter.worker import find_app, group_directory, needs_group, run, settle_names
from onceflow.localkafka.cluster_config import free_ports
from onceflow.supervisor.parent_watchdog import open_lifeline
from onceflow.supervisor.restart_policy import EXIT_FAILURE

HOST = "127.0.0.1"

COORDINATOR_PROGRAM = (sys.executable, "-m", "onceflow.supervisor.coordinator_process")

ADDRESS_FILE = "address"
"""File in the group's data directory with the address at which it answers, while it does."""

EXIT_NOT_NEEDED = 0
"""Exit code of the program if the application needs no group."""


def for_app(app_path: str) -> list[str]:
    """Return the program's arguments for an application that it first has to inspect."""
    return [f"--app={app_path}"]


def in_directory(directory: os.PathLike[str]) -> list[str]:
    """Return the program's arguments for a group whose data lies in ``directory``."""
    return [f"--dir={os.fspath(directory)}"]


@contextmanager
def hosted_group(
    arguments: Sequence[str], program: Sequence[str] = COORDINATOR_PROGRAM
) -> Generator[str]:
    """Keep a group of one running within the block; yield the address at which it will answer."""
    (port,) = free_ports(1)
    lifeline, writer = open_lifeline()
    command = [*program, *arguments, f"--port={port}", f"--lifeline={lifeline}"]
    host = _Host(command, lifeline)
    thread = threading.Thread(target=host.keep, name="coordinator-host", daemon=True)
    thread.start()
    try:
        yield f"{HOST}:{port}"
    finally:
        host.stop()
        thread.join(limits.COORDINATOR_HOST_STOP_S)
        host.kill()
        thread.join()
        os.close(writer)
        os.close(lifeline)


def present_address(directory: Path) -> str | None:
    """Return the address of the group that is hosted in ``directory``; None if none answers."""
    try:
        address = (directory / ADDRESS_FILE).read_text("utf-8").strip()
    except FileNotFoundError:
        return None
    if not address:  # the group is just writing it
        return None
    try:
        with socket.create_connection((HOST, int(address.rpartition(":")[2])), timeout=1.0):
            return address
    except OSError:  # its machine stopped before it could take the file away
        return None


class _Host:
    """The process, and the loop that restarts it. ``keep`` runs on a thread of its own."""

    def __init__(self, command: list[str], lifeline: int) -> None:
        self._command = command
        self._lifeline = lifeline
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None

    def keep(self) -> None:
        pause_s = limits.RESTART_BACKOFF_S
        while not self._stopping.is_set():
            started_s = time.monotonic()
            code = self._run()
            if self._stopping.is_set() or code == EXIT_NOT_NEEDED:
                return
            if time.monotonic() - started_s > limits.RESTART_WINDOW_S:
                pause_s = limits.RESTART_BACKOFF_S
            tell(f"the coordinator exited with code {code}; it is restarted in {pause_s:g} s")
            self._stopping.wait(pause_s)
            pause_s = min(2 * pause_s, limits.RESTART_BACKOFF_S_MAX)

    def _run(self) -> int:
        """Run the process to its end, unless ``stop`` was called; return its exit code."""
        with self._lock:
            if self._stopping.is_set():
                return EXIT_NOT_NEEDED
            try:
                process = self._process = subprocess.Popen(
                    self._command, pass_fds=(self._lifeline,), start_new_session=True
                )
            except OSError as error:
                # A lack of processes or memory is as good a reason for back-off as a crash.
                tell(f"the coordinator cannot be started: {error}")
                return EXIT_FAILURE
        return process.wait()

    def stop(self) -> None:
        """Ask the process to end, and do not start it again."""
        with self._lock:
            self._stopping.set()
            if self._process is not None:
                self._process.terminate()

    def kill(self) -> None:
        """Kill the process at once; the register is safe on its disk."""
        with self._lock:
            if self._process is not None:
                self._process.kill()


def tell(text: str) -> None:
    """Report on standard error what the supervisor does."""
    sys.stderr.write(f"onceflow supervisor {os.getpid()}: {text}\n")
    sys.stderr.flush()


def run_alone(app_path: str, log_level: str, until: RunUntil = RunUntil.STOPPED) -> int:
    """Run a worker in this process until it is stopped or ends; return its exit code.

    An application with two-phase sinks that names no coordinator gets a group of one, whose process
    ends with this one.
    """
    gc.freeze()  # what is imported so far stays, and need not be looked at for garbage
    app = find_app(app_path)
    settle_names(app)
    if not needs_group(app):
        return run(app_path, loglevel=log_level, until=until)
    with hosted_group(in_directory(group_directory(app))) as address:
        return run(app_path, loglevel=log_level, coordinator=address, until=until)
