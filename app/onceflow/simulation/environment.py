"""Gives the engine simulated clocks, threads and Kafka clients instead of real ones.

Each operation applies to the simulated process that is currently running.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
from collections.abc import Callable, Iterable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NoReturn, cast

from onceflow.ecs_task import TaskMemory
from onceflow.environment import Environment, LocalDatabase
from onceflow.simulation.kafka import Cluster
from onceflow.simulation.scheduler import (
    Scheduler,
    SimulatedEvent,
    SimulatedProcess,
    SimulatedThread,
    SimulationError,
)
from onceflow.simulation.threads import SimulatedLock, ThreadPool

_FLUSHED_BEFORE_CRASH: Final = 0.3
"""The probability that a simulated crash loses none of a state store's buffered writes.

This models RocksDB flushing its memtables just before the crash.
"""


class SimulatedEnvironment(Environment):
    """Gives the engine simulated clocks, threads and Kafka clients instead of real ones.

    Attributes:
        clock_read_s: The virtual time that passes with each reading of the monotonic clock. Without
            it, a loop that computes until a deadline would never reach the deadline.
        on_reach: Callbacks that run when the engine reaches a named point, such as a step of a
            commit. They receive the point's name, and run on the thread that reached it.
        databases: The state stores that have been opened. Some may be closed by now.
        on_database_opened: Callbacks that receive each state store when it has been opened.
        limits: Maps the name of an engine limit to the value that overrides it in the simulation.
        loses_buffered_writes: Whether killing a process may lose the unflushed writes of its state
            stores.
        other_clusters: Maps bootstrap servers to clusters. Every other address leads to the
            application's cluster.
    """

    def __init__(self, scheduler: Scheduler, kafka: Cluster) -> None:
        super().__init__()
        self.monotonic = self._monotonic
        self.time = lambda: scheduler.current.time()  # noqa: PLW0108 - the process changes
        self.sleep = scheduler.sleep
        self.modified_at = _get_fake_modification_time
        self.hostname = lambda: "simulated-host"
        self.ecs_task_memory = TaskMemory
        self.memory_limit = lambda: None
        self.clock_read_s = 0.000001
        self.on_reach: list[Callable[[str], None]] = []
        self.databases: list[LocalDatabase] = []
        self.on_database_opened: list[Callable[[LocalDatabase], None]] = []
        self.limits = {"sqlite_busy_ms": 0}  # SQLite would wait for a lock in real time
        self.loses_buffered_writes = True
        self.other_clusters: dict[str, Cluster] = {}
        self._scheduler = scheduler
        self._kafka = kafka
        self._random = scheduler.get_random("environment")
        self._lock_holders: dict[int, SimulatedProcess] = {}

    def _monotonic(self) -> float:
        self._scheduler.now += self.clock_read_s
        return self._scheduler.current.monotonic()

    def token_bytes(self, count: int) -> bytes:
        return self._random.randbytes(count)

    def uniform(self, low: float, high: float) -> float:
        return self._random.uniform(low, high)

    def start_thread(self, target: Callable[[], object], name: str) -> SimulatedThread:
        return self._scheduler.current.spawn(target, name)

    def executor(self, threads: int, name: str) -> Executor:
        return ThreadPool(self._scheduler.current, threads, name)

    def grow_default_executor(self, loop: Any, threads: int) -> None:
        loop.default_pool.threads_max += threads

    def watch_imports(self) -> Callable[[], bool]:
        return lambda: False  # Imports take no virtual time, and differ between runs of a seed.

    def event(self) -> SimulatedEvent:
        return self._scheduler.create_event()

    def lock(self) -> SimulatedLock:
        return SimulatedLock(self._scheduler)

    def wait_for_any(self, futures: Iterable[Future[Any]], timeout_s: float) -> None:
        done = self._scheduler.create_event()
        for future in futures:
            future.add_done_callback(lambda _: done.set())
        done.wait(timeout_s)

    def kafka_client[Client](
        self, kind: Callable[[dict[str, Any]], Client], settings: dict[str, Any]
    ) -> Client:
        cluster = self.other_clusters.get(settings.get("bootstrap.servers", ""), self._kafka)
        return cluster.client(cast("type", kind), settings)

    def lock_file(self, descriptor: int) -> None:
        super().lock_file(descriptor)
        process = self._lock_holders[descriptor] = self._scheduler.current
        inode = os.fstat(descriptor).st_ino
        process.on_exit.append(partial(self._close_locked_file, process, descriptor, inode))

    def _close_locked_file(self, process: SimulatedProcess, descriptor: int, inode: int) -> None:
        """Unlock and close a locked file after the simulated process that held it has ended.

        The operating system would do this for a real process. Do nothing if the process
        already closed the file, because ``descriptor`` may now belong to another file or
        process.
        """
        if self._lock_holders.get(descriptor) is process:
            with suppress(OSError):
                if os.fstat(descriptor).st_ino == inode:
                    del self._lock_holders[descriptor]
                    fcntl.flock(descriptor, fcntl.LOCK_UN)
                    os.close(descriptor)

    def register_database(self, database: LocalDatabase) -> None:
        self._scheduler.current.on_exit.append(partial(self._simulate_state_store_crash, database))
        self.databases = [*(each for each in self.databases if each.is_open), database]
        for listener in self.on_database_opened:
            listener(database)

    def _simulate_state_store_crash(self, database: LocalDatabase) -> None:
        """Close the state store of a killed process, and leave its files as a crash would."""
        if not database.is_open:
            return
        if not self.loses_buffered_writes or self._random.random() < _FLUSHED_BEFORE_CRASH:
            database.close()
            return
        # The store must be closed so that this process can reopen it. Closing flushes the writes
        # that a crash loses, so restore a copy from before the close.
        path = database.path
        image = path.with_name(f"{path.name}.crashed")
        database.wait_idle()
        shutil.copytree(path, image, copy_function=_copy_if_present)
        database.close()
        shutil.rmtree(path)
        image.rename(path)

    def register_connection(self, close: Callable[[], None]) -> None:
        self._scheduler.current.on_exit.append(close)

    def reach(self, point: str) -> None:
        self._scheduler.count_path(f"point.{point}")
        for listener in [*self.on_reach]:
            listener(point)

    def limit(self, name: str, default: int) -> int:
        return self.limits.get(name, default)

    def at_exit(self, function: Callable[[], object]) -> None:
        """Do nothing: a simulated process does not end with the interpreter."""

    def exit(self, code: int) -> NoReturn:
        process = self._scheduler.current
        process.exit_code = code
        process.kill()
        raise SimulationError("Only a simulated thread can end its process.")

    def signal_self(self, number: signal.Signals) -> None:
        process = self._scheduler.current
        if number is signal.SIGTERM:
            process.on_terminate()
        else:
            process.kill()


def _get_fake_modification_time(path: Path) -> float:
    """Return a modification time of 0, so that every existing file seems old.

    Real file times cannot be compared with the virtual clock.
    """
    path.stat()
    return 0.0


def _copy_if_present(source: str, target: str) -> None:
    """Copy a file, unless RocksDB has deleted it as obsolete since the directory was listed."""
    with suppress(FileNotFoundError):
        Path(target).write_bytes(Path(source).read_bytes())
