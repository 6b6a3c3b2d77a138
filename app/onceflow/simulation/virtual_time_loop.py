"""An asyncio event loop in virtual time. Each simulated process runs its own."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Any, Final

from onceflow.simulation.scheduler import SimulatedProcess
from onceflow.simulation.threads import ThreadPool

ITERATION_S: Final = 0.00002
"""The virtual CPU time that one loop iteration takes."""

_EXECUTOR_THREADS: Final = 6
"""The number of threads in the simulated event loop's default executor.

asyncio uses this number on a machine with two cores.
"""


class _WakeupSelector:
    """Replaces the I/O selector of an asyncio event loop in a simulation.

    There are no sockets, so ``select`` waits in virtual time for a wakeup event or a timeout.
    """

    def __init__(self, process: SimulatedProcess) -> None:
        self._scheduler = process.scheduler
        self.wakeup = process.scheduler.create_event()

    def select(self, timeout_s: float | None) -> tuple[()]:
        if timeout_s == 0 or self.wakeup.is_set():
            self._scheduler.spend_cpu_time(ITERATION_S)
        else:
            self.wakeup.wait(timeout_s)
        self.wakeup.clear()
        return ()


class _HashByCreationOrder:
    """A mixin that hashes objects by their order of creation.

    A set of futures then has the same iteration order in every run.
    """

    number: int

    def __hash__(self) -> int:
        return self.number


class _DeterministicFuture(_HashByCreationOrder, asyncio.Future[Any]):
    pass


class _DeterministicTask(_HashByCreationOrder, asyncio.Task[Any]):
    def __init__(self, number: int, coroutine: Any, **options: Any) -> None:
        self.number = number  # the base class hashes the task
        super().__init__(coroutine, **options)


class VirtualLoop(asyncio.BaseEventLoop):
    """An asyncio event loop that runs in virtual time, for one simulated process.

    It does not support sockets, signals or subprocesses.
    """

    def __init__(self, process: SimulatedProcess) -> None:
        super().__init__()
        self.set_debug(False)
        self._process = process
        self._selector = _WakeupSelector(process)
        self.default_pool = ThreadPool(process, _EXECUTOR_THREADS, "asyncio")
        self._numbers = count()
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        return self._process.monotonic()

    def create_future(self) -> asyncio.Future[Any]:
        future = _DeterministicFuture(loop=self)
        future.number = next(self._numbers)
        return future

    def run_in_executor[T](  # pyright: ignore[reportIncompatibleMethodOverride] - variadic generics
        self, executor: Any, func: Callable[..., T], *args: object
    ) -> asyncio.Future[T]:
        """Run a function on a simulated thread, even if a real executor is passed."""
        pool = executor if isinstance(executor, ThreadPool) else self.default_pool
        return asyncio.wrap_future(pool.submit(func, *args), loop=self)

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any
    ) -> asyncio.Task[Any]:
        return _DeterministicTask(next(self._numbers), coroutine, loop=loop, **options)

    # `BaseEventLoop` calls these two methods, and the selector's `select`.

    def _process_events(self, event_list: object) -> None:
        """Do nothing, because there are no sockets."""

    def _write_to_self(self) -> None:
        self._selector.wakeup.set()
