"""Access to clocks, threads and other system resources, replaceable for simulation.

The engine reaches clocks, randomness, threads, Kafka clients, file locks and process exit only
through the `env` object. The linter enforces this (``banned-api`` in ``pyproject.toml``). The
deterministic simulation installs its own implementation, so the same code runs in production and in
virtual time. Coroutines use asyncio as usual, because the simulation supplies the event loop.

Each process has one `env`. Its clock attributes are the standard library's functions, so
``env.monotonic()`` costs the same as ``time.monotonic()``.

Do not store an operation at import time, as in ``now = env.monotonic``. Such a reference would keep
using the real clock during a simulation.
"""

from __future__ import annotations

import concurrent.futures
import fcntl
import multiprocessing.util
import os
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from pathlib import Path
from random import SystemRandom
from typing import Any, Final, NoReturn, Protocol
from uuid import UUID

from onceflow.cgroups import read_memory_limit
from onceflow.ecs_task import TaskMemory, fetch_task_memory

_LOCK_RETRY_S = 0.01
_LOCK_RETRIES_MAX = 100
"""A probe holds a file's lock for an instant, unless its process is suspended at that moment."""


class Event(Protocol):
    """A flag for which threads can wait, such as `threading.Event`."""

    def set(self) -> None: ...
    def clear(self) -> None: ...
    def is_set(self) -> bool: ...
    def wait(self, timeout_s: float | None = None, /) -> bool: ...


class Thread(Protocol):
    """A running thread, such as `threading.Thread`."""

    def is_alive(self) -> bool: ...
    def join(self, timeout_s: float | None = None, /) -> None: ...


class LocalDatabase(Protocol):
    """An embedded database, such as a state store, that buffers writes in process memory.

    The simulation uses this interface to drop the buffered writes when it crashes a process.
    """

    @property
    def path(self) -> Path: ...
    @property
    def is_open(self) -> bool: ...
    def wait_idle(self) -> None: ...
    def close(self) -> None: ...


class Environment:
    """Provides clocks, threads, randomness, file locks and Kafka clients to the engine.

    This class uses the real operating system. The deterministic simulation replaces it.

    Attributes:
        monotonic: Returns the time of a monotonic clock, in seconds.
        time: Returns the Unix time in seconds. Use it only for values that leave the process.
        sleep: Blocks the calling thread for a number of seconds.
        modified_at: Returns the Unix time at which a file was last modified.
        hostname: Returns the name of this machine.
        ecs_task_memory: Returns the memory limit of this process's task in Amazon ECS.
        memory_limit: Returns the memory limit of this process's container in bytes, if any.
        worker_processes: The number of workers that ``onceflow worker`` runs, in such a worker.
        was_restarted: Whether a supervisor started this process to replace an earlier worker. A
            restart after a configuration error does not count.
        before_exit: A function that `exit` calls with the exit code. It must return promptly.
    """

    def __init__(self) -> None:
        self.monotonic: Callable[[], float] = time.monotonic
        self.time: Callable[[], float] = time.time
        self.sleep: Callable[[float], None] = time.sleep
        self.modified_at: Callable[[Path], float] = os.path.getmtime
        self.hostname: Callable[[], str] = socket.gethostname
        self.ecs_task_memory: Callable[[], TaskMemory] = cache(
            lambda: fetch_task_memory(os.environ)
        )
        self.memory_limit: Callable[[], int | None] = cache(self._find_memory_limit)
        self.worker_processes: int | None = None
        self.was_restarted = False
        self.before_exit: Callable[[int], None] | None = None

    def _find_memory_limit(self) -> int | None:
        limits = read_memory_limit(), self.ecs_task_memory().limit_bytes
        return min(filter(None, limits), default=None)

    def token_bytes(self, count: int) -> bytes:
        """Return random bytes for an id that must never repeat."""
        return secrets.token_bytes(count)

    def uniform(self, low: float, high: float) -> float:
        """Return a random number between two bounds, for jitter."""
        return SystemRandom().uniform(low, high)

    def start_thread(self, target: Callable[[], object], name: str) -> Thread:
        """Run a function on a new daemon thread."""
        thread = threading.Thread(target=target, name=name, daemon=True)
        thread.start()
        return thread

    def executor(self, threads: int, name: str) -> Executor:
        """Return a thread pool of size ``threads`` that starts calls in order of submission."""
        return concurrent.futures.ThreadPoolExecutor(threads, thread_name_prefix=name)

    def grow_default_executor(self, loop: Any, threads: int) -> None:
        """Let `asyncio.to_thread` use more threads, unless the program has set its own pool."""
        pool = getattr(loop, "_default_executor", None)
        if pool is None:
            pool = concurrent.futures.ThreadPoolExecutor(thread_name_prefix="asyncio")
            loop.set_default_executor(pool)
        if getattr(pool, "_thread_name_prefix", "") == "asyncio":
            pool._max_workers += threads  # noqa: SLF001 - a pool has no public way to grow

    def event(self) -> Event:
        return threading.Event()

    def lock(self) -> AbstractContextManager[object]:
        return threading.Lock()

    def wait_for_any(self, futures: Iterable[Future[Any]], timeout_s: float) -> None:
        """Block until one of the futures is done, or the timeout has passed."""
        concurrent.futures.wait(futures, timeout_s, concurrent.futures.FIRST_COMPLETED)

    def watch_imports(self) -> Callable[[], bool]:
        """Return a function that reports whether any module was imported since its last call.

        Libraries import their parts on first use, which can take a minute on a busy machine. A
        timeout for an outside system restarts then, so that it does not blame that system.
        """
        most = len(sys.modules)

        def has_imported() -> bool:
            nonlocal most
            before = most
            most = max(most, len(sys.modules))  # Repeated failures are no progress.
            return most > before

        return has_imported

    def kafka_client[Client](
        self, kind: Callable[[dict[str, Any]], Client], settings: dict[str, Any]
    ) -> Client:
        """Create a `Producer`, `Consumer` or `AdminClient` of confluent_kafka."""
        return _create_oauth_client(kind, settings) if "oauth_cb" in settings else kind(settings)

    def lock_file(self, descriptor: int) -> None:
        """Lock an open file until it is closed or the process exits.

        Raises:
            BlockingIOError: The file is already locked.
        """
        for _ in range(_LOCK_RETRIES_MAX):
            with suppress(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            self.probe_file_lock(descriptor)  # If this succeeds, only a probe was in the way.
            self.sleep(_LOCK_RETRY_S)
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def probe_file_lock(self, descriptor: int) -> None:
        """Raise `BlockingIOError` if a file is locked, without making a `lock_file` fail."""
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(descriptor, fcntl.LOCK_UN)

    def register_database(self, database: LocalDatabase) -> None:
        """Register an open database, so that a simulated crash can drop its unflushed data."""

    def register_connection(self, close: Callable[[], None]) -> None:
        """Register a database connection, so that a simulated crash can release its locks.

        The simulation calls `close` when it crashes the process.
        """

    def reach(self, point: str) -> None:
        """Mark a named fault injection point. In production this does nothing.

        The simulation counts how often the point is reached, and may inject a fault there.
        """

    def limit(self, name: str, default: int) -> int:
        """Return ``default``, unless a simulation test overrides the limit called ``name``.

        This is for waits and polling intervals that would cost a simulation real time, and for
        switching hints off.
        """
        del name
        return default

    def at_exit(self, function: Callable[[], object]) -> None:
        """Call a function when this process exits normally, but not in its forked children."""
        # Unlike `atexit`, this also works in the processes that `multiprocessing` forks.
        multiprocessing.util.Finalize(None, function, exitpriority=0)

    def exit(self, code: int) -> NoReturn:
        """End the process immediately, without running any cleanup code but ``before_exit``."""
        try:
            if self.before_exit is not None:
                self.before_exit(code)
        finally:
            os._exit(code)

    def signal_self(self, number: signal.Signals) -> None:
        """Send a signal to this process: SIGTERM for a graceful shutdown, SIGKILL for a crash."""
        signal.raise_signal(number)


def _create_oauth_client(kind: Any, settings: dict[str, Any]) -> Any:
    """Create a Kafka client of class ``kind`` that uses OAuth, without a one-second delay.

    The client's constructor checks for an OAuth token only once a second. So this function
    runs the constructor on a background thread, and returns as soon as the client has a token.

    The ``oauth_cb`` callback in ``settings`` must return a valid token. Otherwise the
    constructor destroys the client ten seconds later.
    """
    client, callback = kind.__new__(kind), settings["oauth_cb"]
    has_token: Future[None] = Future()

    def oauth_cb(config: str | None) -> object:
        token = callback(config)
        if not has_token.done():
            has_token.set_result(None)
        return token

    # The constructor ends by checking for a token once a second (`wait_for_oauth_token_set`). Its
    # first check always fails, because the token callback needs the GIL.
    pool = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="onceflow-client")
    # The thread is not a daemon, so that the client is released before Python shuts down.
    constructed = pool.submit(client.__init__, settings | {"oauth_cb": oauth_cb})
    pool.shutdown(wait=False)
    # The client is usable once it has its token, although the constructor is still sleeping.
    concurrent.futures.wait([has_token, constructed], None, concurrent.futures.FIRST_COMPLETED)
    if constructed.done():
        constructed.result()
    return client


env: Final = Environment()
"""The object through which this process accesses clocks, threads and Kafka clients."""


def token_hex(count: int) -> str:
    """Return `count` random bytes as hexadecimal digits."""
    return env.token_bytes(count).hex()


def random_uuid() -> UUID:
    """Return a UUID of version 4."""
    return UUID(bytes=env.token_bytes(16), version=4)


@contextmanager
def use_environment(replacement: Environment) -> Generator[None]:
    """Route all operations of `env` to another environment for the duration of the block."""
    before = dict(vars(env))
    names = [name for name in dir(env) if not name.startswith("_")]
    vars(env).update({name: getattr(replacement, name) for name in names})
    try:
        yield
    finally:
        vars(env).clear()
        vars(env).update(before)
