"""A thread that runs blocking calls, so that the event loop never blocks.

It is used for librdkafka's transaction calls and for two-phase-commit sinks. Each sink has its own
thread.

A call may hang. For example, ``send_offsets_to_transaction`` ignores its timeout (librdkafka
#5456). A running call cannot be interrupted. After a timeout, the thread therefore counts as stuck
and rejects all further calls. It exits if the hanging call eventually returns.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import deque
from collections.abc import Callable
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import cast

from onceflow.environment import env
from onceflow.errors import OutcomeUnknown
from onceflow.observe.logs import with_current_log_keys

_STEP_S = 1.0
"""The wait for a blocking call is split into steps of this many seconds.

The timeout is measured by counting these steps, not by reading the clock. A healthy call therefore
does not time out just because the process was suspended.
"""


def _describe_callable(call: Callable[..., object]) -> str:
    is_named = isinstance(call, (FunctionType, BuiltinFunctionType, MethodType))
    return call.__qualname__ if is_named else repr(call)


class CallTimedOut(OutcomeUnknown):
    """Raised if a blocking call times out, or if an earlier call on the same thread timed out.

    Attributes:
        has_begun: Whether the call had started to run. If it is False, the call has no effect.
    """

    def __init__(self, where: str, *, has_begun: bool) -> None:
        super().__init__(
            f"a call to the Kafka client or to a sink timed out: {where}. It is unknown whether "
            "the call took effect. The commit marker determines where processing resumes, so no "
            "records are lost or duplicated. Check that the brokers and the sinks are available"
        )
        self.has_begun = has_begun


class _ThreadJob:
    __slots__ = ("answer", "call")

    def __init__(self, call: Callable[[], object]) -> None:
        self.call = call
        self.answer: concurrent.futures.Future[object] = concurrent.futures.Future()


class BlockingCallThread:
    """One daemon thread that runs calls one after another."""

    def __init__(self, name: str = "onceflow-transactions") -> None:
        self._jobs: deque[_ThreadJob | None] = deque()
        self._submitted = env.event()
        self._stuck_in: str | None = None
        self._thread = env.start_thread(with_current_log_keys(self._run_jobs), name)

    @property
    def is_stuck(self) -> bool:
        """Whether a call has timed out, after which the thread accepts no more calls."""
        return self._stuck_in is not None

    @property
    def is_alive(self) -> bool:
        """Whether the thread is still running.

        After a call has timed out (see `is_stuck`), the thread stays alive until that call returns.
        """
        return self._thread.is_alive()

    async def run[T](
        self,
        call: Callable[..., T],
        *args: object,
        timeout_s: float,
        has_advanced: Callable[[], bool] | None = None,
    ) -> T:
        """Run ``call(*args)`` on the thread, and return its result or raise its error.

        If the caller is cancelled while the call is still queued, the call never runs. A call that
        is already running continues. The timeout restarts whenever ``has_advanced`` returns True.

        Raises:
            CallTimedOut: The call did not return within ``timeout_s``, or an earlier call on this
                thread timed out.
        """
        if self._stuck_in is not None:
            raise CallTimedOut(self._stuck_in, has_begun=False)
        job = _ThreadJob(lambda: call(*args))
        self._submit(job)
        future = asyncio.wrap_future(job.answer)
        try:
            left_s = timeout_s
            while left_s > 0 and not future.done():
                await asyncio.wait({future}, timeout=min(left_s, _STEP_S))
                left_s = timeout_s if has_advanced and has_advanced() else left_s - _STEP_S
        except asyncio.CancelledError:
            # A call that has not begun is withdrawn: nobody wants it, and later calls would spend
            # their own time waiting for it.
            future.cancel()
            raise
        if not future.done():
            self._stuck_in = f"{_describe_callable(call)} (timeout: {timeout_s} s)"
            for waiting in filter(None, self._jobs.copy()):
                waiting.answer.cancel()
            self.stop()
            future.cancel()  # so that asyncio does not log the error of a late return
        if self._stuck_in is not None and future.cancelled():
            raise CallTimedOut(self._stuck_in, has_begun=not job.answer.cancelled())
        return cast("T", future.result())

    def submit(self, call: Callable[[], object]) -> None:
        """Queue a call without waiting for it; its result or error is ignored."""
        self._submit(_ThreadJob(call))

    def stop(self) -> None:
        """Make the thread exit after its queued calls, without waiting for it."""
        self._submit(None)

    def _submit(self, job: _ThreadJob | None) -> None:
        self._jobs.append(job)
        self._submitted.set()

    def _next_job(self) -> _ThreadJob | None:
        while not self._jobs:
            self._submitted.wait()
            self._submitted.clear()
        return self._jobs.popleft()

    def _run_jobs(self) -> None:
        """Run the queued jobs until stopped, passing each result or error to its caller."""
        while (job := self._next_job()) is not None:
            if not job.answer.set_running_or_notify_cancel():
                continue
            try:
                job.answer.set_result(job.call())
            except BaseException as error:  # noqa: BLE001 - handed over to the waiter
                job.answer.set_exception(error)


def call_reporting_errors[T](
    call: Callable[[T], object], argument: T, on_failure: Callable[[BaseException], object]
) -> None:
    """Call ``call(argument)``, and pass any exception to ``on_failure``.

    Use it for ``call_soon_threadsafe`` callbacks. asyncio would only log their exceptions, and the
    worker could hang.
    """
    try:
        call(argument)
    except Exception as error:  # noqa: BLE001 - root of the callbacks
        on_failure(error)
