"""The event loop of a worker, and calls into it from other threads.

Only the worker's loop may access engine state. But some user code runs on other threads,
such as synchronous web views and ``asyncio.to_thread`` functions. When this code calls
the engine, the call runs on the worker's loop while the calling thread waits.

The call runs with a copy of the caller's context variables. So if the caller is working
on a record, the call's sends and writes join the transaction of that record. The result
is passed back in a thread-safe future, because the caller's own event loop may close at
any time.

The thread check must be cheap in code that runs for every record. There, it is a single
comparison: ``get_ident() != loop.thread_id``.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial, wraps
from threading import get_ident
from typing import Any, Final, cast

from onceflow.errors import ApplicationEnded, OutsideRecord

START_S_MAX: Final = 10.0
"""How many seconds a cross-thread call may wait to be started by the worker's event loop.

The loop may itself be blocked, waiting for the calling thread. This timeout ends such a
deadlock. It is shorter than the default processing timeout (``record_timeout_s``).
"""

_EXHAUSTED: Final = object()


class WrongThreadError(OutsideRecord):
    """Raised if engine state is accessed from a thread other than that of the worker's loop.

    Code that catches the error can repeat the operation on the right thread, with
    ``error.loop.call``.
    """

    def __init__(self, operation: str, loop: WorkerEventLoop) -> None:
        super().__init__(
            f"{operation} was attempted from another thread than that of the worker's event loop. "
            "It had no effect. Return the data from the thread, and do this in the agent."
        )
        self.loop = loop


def callable_from_any_thread[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Decorate a method so that any thread can call it.

    On the wrong thread, the method must raise `WrongThreadError` before it has any effect.
    The wrapper catches the error, and calls the method again on the worker's event loop.

    The wrapper is too costly for methods that run for every record. Those methods catch the
    error themselves.
    """

    @wraps(method)
    def call(*args: P.args, **options: P.kwargs) -> T:
        try:
            return method(*args, **options)
        except WrongThreadError as wrong:
            return wrong.loop.call(method, *args, **options)

    return call


class _CrossThreadFuture(Future[Any]):
    """A thread-safe future for a call that another thread makes into the worker's loop.

    The future counts as running once the worker's loop has started the call.

    Fields:
        source: the task or future on the worker's loop that provides the result.
    """

    source: asyncio.Future[Any] | None = None


class WorkerEventLoop:
    """The event loop on which a worker runs.

    Fields:
        thread_id: the id of the loop's thread; 0 while no worker runs in this process.
    """

    def __init__(self) -> None:
        self.thread_id = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self._unfinished: dict[_CrossThreadFuture, None] = {}
        self._ended: str | None = None

    def bind(self) -> None:
        """Adopt the running event loop as the worker's loop."""
        self._loop, self._ended = asyncio.get_running_loop(), None
        self.thread_id = get_ident()

    def close(self, reason: str) -> None:
        """Fail all pending and future calls, because the worker has stopped."""
        self._ended = reason
        for outcome in [*self._unfinished]:
            if outcome.source is not None:
                outcome.source.cancel()
            self._complete_call_future(outcome)

    @property
    def is_other_thread(self) -> bool:
        """Whether this process has a worker whose loop runs on a different thread."""
        return self.thread_id not in (0, get_ident())

    def call[**P, T](self, function: Callable[P, T], *args: P.args, **options: P.kwargs) -> T:
        """Call a function on the worker's loop, and block until it has returned.

        Raises:
            ApplicationEnded: the worker has stopped.
            OutsideRecord: the loop is blocked; the function was not called.
        """
        outcome = self._submit_call(
            partial(function, *args, **options), _CrossThreadFuture.set_result
        )
        try:
            outcome.exception(START_S_MAX)
        except TimeoutError:
            if outcome.cancel():
                raise _loop_blocked_error() from None
        return outcome.result()

    async def run[**P, T](
        self, function: Callable[P, Awaitable[T]], *args: P.args, **options: P.kwargs
    ) -> T:
        """From another event loop, run an async function on the worker's loop and await it.

        Some functions, such as a send, return a future. The caller then gets an equivalent
        future that it can await on its own loop.

        Raises the same errors as `call`.
        """
        outcome = self._submit_call(partial(function, *args, **options), self._chain_call_future)
        relayed = _CallerLoopFuture(self, outcome)
        timer = relayed.get_loop().call_later(START_S_MAX, relayed.fail_unless_started)
        try:
            result = await relayed
        finally:
            timer.cancel()
        return cast(
            "T",
            _CallerLoopFuture(self, result) if isinstance(result, _CrossThreadFuture) else result,
        )

    async def iterate_on_loop[T](self, values: AsyncIterator[T]) -> AsyncGenerator[T]:
        """Yield the values of an iterator that has to be advanced on the worker's loop."""
        while (value := await self.run(anext, values, _EXHAUSTED)) is not _EXHAUSTED:
            yield cast("T", value)

    def relay_future[T](self, function: Callable[[], asyncio.Future[T]]) -> asyncio.Future[T]:
        """From another thread, call ``function`` on the worker's loop and return a future.

        ``function`` returns a future of the worker's loop, which other loops cannot await. So if
        the calling thread runs its own event loop, it gets a future of that loop, with the same
        outcome. Otherwise it gets the original future.
        """
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self.call(function)
        return _CallerLoopFuture(self, self.call(lambda: self._wrap_future(function())))

    def post(self, callback: Callable[[], object]) -> bool:
        """Schedule a callback on the worker's loop; return False if that loop is closed."""
        try:
            cast("asyncio.AbstractEventLoop", self._loop).call_soon_threadsafe(callback)
        except RuntimeError:
            return False
        return True

    def _submit_call(
        self, function: Callable[[], Any], use: Callable[[_CrossThreadFuture, Any], None]
    ) -> _CrossThreadFuture:
        # Registered before the check, so that a concurrent `close` cannot miss it.
        outcome = self._create_call_future()
        if self._ended is not None or not self.post(partial(_start_call, outcome, function, use)):
            outcome.cancel()
            raise ApplicationEnded(self._ended or "The application's event loop is closed.")
        return outcome

    def _create_call_future(self) -> _CrossThreadFuture:
        outcome = _CrossThreadFuture()
        self._unfinished[outcome] = None
        outcome.add_done_callback(lambda _: self._unfinished.pop(outcome))
        return outcome

    def _chain_call_future(self, outcome: _CrossThreadFuture, awaitable: Awaitable[Any]) -> None:
        outcome.source = asyncio.ensure_future(awaitable)
        outcome.source.add_done_callback(lambda _: self._complete_call_future(outcome))

    def _wrap_future(self, future: asyncio.Future[Any]) -> _CrossThreadFuture:
        outcome = self._create_call_future()
        outcome.set_running_or_notify_cancel()
        self._chain_call_future(outcome, future)
        if self._ended is not None or future.done():
            self._complete_call_future(outcome)
        return outcome

    def _complete_call_future(self, outcome: _CrossThreadFuture) -> None:
        """Pass the result or error of a cross-thread call to the future that the caller awaits.

        A call has neither if it was cancelled, or if the worker stops before the call ends.
        The future then fails with `ApplicationEnded`.
        """
        source = outcome.source
        if outcome.done() or not (outcome.running() or outcome.set_running_or_notify_cancel()):
            return
        if source is None or not source.done() or source.cancelled():
            outcome.set_exception(ApplicationEnded(self._ended or "The worker cancelled the call."))
        elif (error := source.exception()) is not None:
            outcome.set_exception(error)
        elif isinstance(result := source.result(), asyncio.Future):
            outcome.set_result(self._wrap_future(cast("asyncio.Future[Any]", result)))
        else:
            outcome.set_result(result)


def _start_call(
    outcome: _CrossThreadFuture,
    function: Callable[[], Any],
    use: Callable[[_CrossThreadFuture, Any], None],
) -> None:
    if outcome.done() or not outcome.set_running_or_notify_cancel():
        return
    try:
        use(outcome, function())
    except Exception as error:  # noqa: BLE001 - loop root: the calling thread gets the error
        outcome.set_exception(error)


class _CallerLoopFuture(asyncio.Future[Any]):
    """Lets another thread await the result of a call that runs on the worker's event loop.

    This asyncio future belongs to the caller's event loop, and copies its result from a
    `_CrossThreadFuture`. Unlike a normal future, it can also be awaited on any other loop. That
    is needed because ``async_to_sync`` and ``asyncio.run`` create a new loop for each call.
    """

    def __init__(self, engine: WorkerEventLoop, outcome: _CrossThreadFuture) -> None:
        super().__init__(loop=asyncio.get_running_loop())
        self._engine = engine
        self._outcome = outcome
        outcome.add_done_callback(self._on_outcome_done)

    def __await__(self) -> Generator[Any, None, Any]:
        if self.done() or asyncio.get_running_loop() is self.get_loop():
            return super().__await__()
        return _CallerLoopFuture(self._engine, self._outcome).__await__()

    def cancel(self, msg: Any = None) -> bool:
        """Cancel this future, and the corresponding call or send on the worker's loop."""
        if not super().cancel(msg):
            return False
        if not self._outcome.cancel():
            self._engine.post(self._cancel_source)
        return True

    def fail_unless_started(self) -> None:
        """Fail this future if the worker's event loop has not yet started the requested call.

        This method runs `START_S_MAX` seconds after another thread has requested the call.
        """
        if not self.done() and self._outcome.cancel():
            self.set_exception(_loop_blocked_error())

    def _cancel_source(self) -> None:
        if self._outcome.source is not None:
            self._outcome.source.cancel()

    def _on_outcome_done(self, _: Future[Any]) -> None:
        try:
            self.get_loop().call_soon_threadsafe(self._copy_result)
        except RuntimeError:
            # The loop is closed. With its result, the future logs an error that nobody retrieves.
            with suppress(RuntimeError):
                self._copy_result()

    def _copy_result(self) -> None:
        if self.done():
            return
        if self._outcome.cancelled():
            super().cancel()
        elif (error := self._outcome.exception()) is not None:
            self.set_exception(error)
        else:
            self.set_result(self._outcome.result())


def _loop_blocked_error() -> OutsideRecord:
    return OutsideRecord(
        f"A call from another thread waited {START_S_MAX:g} s for the worker's event loop, which "
        "is blocked, perhaps by code that waits for this thread. The call had no effect. On the "
        "event loop, wait for threads with `await asyncio.to_thread(...)`, not with result() or "
        "join()."
    )
