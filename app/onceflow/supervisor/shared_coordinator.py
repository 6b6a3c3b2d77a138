"""Runs one embedded coordinator for all processes that share a data directory.

They may be several ``onceflow worker`` commands, or the processes of ``uvicorn --workers``. They
agree on a port through a file, and the one that holds a file lock runs the coordinator. When that
process exits, another one takes over at the same port.
"""

from __future__ import annotations

import asyncio
import fcntl
import gc
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

from onceflow.decisions.event_time.end_of_input import WorkerExitCondition
from onceflow.engine.adapter.worker import (
    find_coordinator_directory,
    import_app,
    needs_coordinator,
    resolve_repartition_topic_names,
    run,
    use_hosted_coordinator,
)
from onceflow.state.data_files import is_file_locked, translate_os_errors
from onceflow.state.store_directory import require_writable_directory
from onceflow.supervisor.embedded_coordinator import (
    HOST,
    build_coordinator_directory_args,
    find_running_coordinator,
    run_embedded_coordinator,
)

_PORT_FILE: Final = "shared-port"
_HOST_LOCK_FILE: Final = "shared-host"

_TAKEOVER_POLL_S: Final = 1.0
"""How often a process checks whether it must take over. Workers queue their reports meanwhile."""


def start_shared_coordinator(app: Any) -> None:
    """Give a starting app an embedded coordinator until it has stopped, if it needs one."""
    if not needs_coordinator(app):
        return
    stack = ExitStack()
    address = stack.enter_context(share_coordinator(find_coordinator_directory(app)))
    app.async_exit_stack.push_async_callback(asyncio.to_thread, stack.close)
    use_hosted_coordinator(app, address)


def run_single_worker(
    app_path: str, log_level: str, until: WorkerExitCondition = WorkerExitCondition.STOPPED
) -> int:
    """Run a worker in this process until it stops, and return its exit code.

    Two-phase-commit sinks get an embedded coordinator, unless a coordinator is configured.
    """
    gc.freeze()  # the garbage collector need not scan the modules imported so far
    app = import_app(app_path)
    resolve_repartition_topic_names(app)
    if not needs_coordinator(app):
        return run(app_path, loglevel=log_level, until=until)
    with share_coordinator(find_coordinator_directory(app)) as address:
        return run(app_path, loglevel=log_level, coordinator=address, until=until)


def find_shared_address(app: Any) -> str | None:
    """Return where a supervised worker finds its embedded coordinator; None if it needs none."""
    if not needs_coordinator(app):
        return None
    return f"{HOST}:{_agree_on_port(find_coordinator_directory(app))}"


@contextmanager
def become_host(directory: Path) -> Generator[int]:
    """Wait until no other process runs the coordinator, and yield the port to run it at."""
    port = _agree_on_port(directory)
    with _open_host_lock(directory) as host_lock:
        while not _can_host(directory, host_lock):
            time.sleep(_TAKEOVER_POLL_S)
        yield port


@contextmanager
def share_coordinator(directory: Path) -> Generator[str]:
    """Keep a coordinator running in ``directory``, here or elsewhere, and yield its address."""
    port = _agree_on_port(directory)
    host_lock = _open_host_lock(directory)
    stopping = threading.Event()
    arguments = directory, port, host_lock, stopping
    thread = threading.Thread(target=_host, args=arguments, name="coordinator-standby", daemon=True)
    with host_lock:
        thread.start()
        try:
            yield f"{HOST}:{port}"
        finally:
            stopping.set()
            thread.join()


def _open_host_lock(directory: Path) -> IO[bytes]:
    with translate_os_errors(directory):
        return (directory / _HOST_LOCK_FILE).open("ab")


def _agree_on_port(directory: Path) -> int:
    from onceflow.localkafka.cluster_config import find_free_ports, is_port_free  # noqa: PLC0415 - few apps need it

    require_writable_directory(directory, "APP_DATADIR")
    with translate_os_errors(directory), (directory / _PORT_FILE).open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        stored = file.read()
        if running := find_running_coordinator(directory):
            port = int(running.rpartition(":")[2])
        elif stored.isdigit() and (
            # A host's coordinator listens before it can be found.
            is_port_free(int(stored)) or is_file_locked(directory / _HOST_LOCK_FILE)
        ):
            port = int(stored)
        else:
            (port,) = find_free_ports(1)
        file.truncate(0)
        file.write(b"%d" % port)
        return port


def _host(directory: Path, port: int, host_lock: IO[bytes], stopping: threading.Event) -> None:
    """Wait until no other process runs the coordinator, and then run it until ``stopping``."""
    while not _can_host(directory, host_lock):
        if stopping.wait(_TAKEOVER_POLL_S):
            return
    with run_embedded_coordinator(build_coordinator_directory_args(directory), port=port):
        stopping.wait()


def _can_host(directory: Path, host_lock: IO[bytes]) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(host_lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # A coordinator outlives a killed host briefly, and older workers take no lock.
        return find_running_coordinator(directory) is None
    return False
