"""Simulated replacements for `threading.Lock` and `ThreadPoolExecutor`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any

from onceflow.simulation.scheduler import (
    Scheduler,
    SimulatedEvent,
    SimulatedProcess,
    SimulatedThread,
)


class SimulatedLock:
    """A `threading.Lock` whose waits take virtual time, usable only in a ``with`` statement.

    A thread may sleep or block while it holds the lock.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._is_held = False
        self._released = scheduler.create_event()

    def __enter__(self) -> None:
        while self._is_held:
            self._released.clear()
            self._released.wait()
        self._is_held = True

    def __exit__(self, *_: object) -> None:
        self._is_held = False
        self._released.set()


class ThreadPool(Executor):
    """`ThreadPoolExecutor` on the threads of a simulated process."""

    def __init__(self, process: SimulatedProcess, threads_max: int, name: str) -> None:
        self._process = process
        self.threads_max = threads_max
        self._name = name
        self._threads: list[SimulatedThread] = []
        self._idle: list[SimulatedEvent] = []
        self._calls: deque[tuple[Future[Any], Callable[[], object]]] = deque()
        self._is_shut_down = False

    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        future: Future[T] = Future()
        self._calls.append((future, partial(fn, *args, **kwargs)))
        if self._idle:
            self._idle.pop().set()
        elif len(self._threads) < self.threads_max:
            self._threads.append(self._process.spawn(self._run_worker, self._name))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - inherited
        self._is_shut_down = True
        while cancel_futures and self._calls:
            self._calls.popleft()[0].cancel()
        while self._idle:
            self._idle.pop().set()
        if wait:
            for thread in self._threads:
                thread.join()

    def _run_worker(self) -> None:
        while self._calls or not self._is_shut_down:
            if self._calls:
                _run_and_set_future_result(*self._calls.popleft())
            else:
                self._idle.append(submitted := self._process.scheduler.create_event())
                submitted.wait()


def _run_and_set_future_result(future: Future[Any], call: Callable[[], object]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            result = call()
        except Exception as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)
        else:
            future.set_result(result)
