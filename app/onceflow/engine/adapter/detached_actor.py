"""One instance of the function of a key-ordered agent, and the stream that it reads.

Unlike Faust's actors, an instance has no subscription, so commits and aborts do not concern it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from functools import partial
from types import coroutine
from typing import Any, NoReturn, Self

from onceflow.engine.adapter.stream import Stream
from onceflow.engine.calls.key_order_calls import CallListener
from onceflow.engine.execution.detached_event import DetachedEvent
from onceflow.engine.execution.record_event import (
    FILTERED,
    AgentContextMarker,
    CurrentRecordWeakRef,
    current_event_ref,
    mark_agent_task,
)
from onceflow.engine.execution.task_interruption_check import reraise_interruption
from onceflow.engine.failures.fault_watching import watch_engine_faults
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ProcessingError
from onceflow.public_names import repr_error


class DetachedStream(Stream[Any]):
    """A stream that gets its records, one at a time, from a `DetachedActor`."""

    actor: DetachedActor
    reject: Callable[[str], NoReturn]
    _reading_task: object = None

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        task = asyncio.current_task()
        if self._reading_task not in (None, task):
            self.reject("reads its stream in several tasks")
        self._reading_task = task
        if type(marker := current_event_ref.get(None)) is AgentContextMarker:
            marker.reader = task
        while True:
            event = self.current_event = await self.actor.take_next_record()
            current_event_ref.set(CurrentRecordWeakRef(event))
            if (value := await self.processed(event.value)) is not FILTERED:
                self.events_total += 1
                return value

    def clone(self, **_: Any) -> NoReturn:
        self.reject("derives another stream from its own")

    async def _start_reading(self, *_: object, **__: bool) -> NoReturn:
        self.reject("reads several records at a time")


class DetachedActor:
    """Implements `calls.key_order_calls.AgentInstance`."""

    def __init__(self, agent: Any, index: int) -> None:
        self.stream = DetachedStream(agent.channel, app=agent.app, concurrency_index=index)
        self.stream.actor, self.stream.reader.agent = self, agent.name
        self.stream.reject = agent.key_order.fall_back
        self.index = index
        self._agent = agent
        self.has_ended = False
        self._error: BaseException | None = None
        self._set_up = asyncio.Event()
        """Is set when the code before the loop has ended."""
        self._offered: DetachedEvent | None = None
        self._taken: DetachedEvent | None = None
        self._on_offered: asyncio.Future[None] | None = None
        self._on_end: CallListener | None = None
        self._may_run: asyncio.Event | None = None
        self.task = asyncio.create_task(self._run())

    async def wait_until_reading(self) -> None:
        await self._set_up.wait()
        if self.has_ended:
            message = f"Agent {self._agent.name} has returned without reading its stream."
            raise self._error or ProcessingError(message)

    def process(self, event: DetachedEvent, may_run: asyncio.Event, on_end: CallListener) -> None:
        event.reject = self.stream.reject
        self._offered = event
        self._may_run = may_run
        self._on_end = on_end
        if self.has_ended:
            self._report(self._error)
        elif self._on_offered is not None and not self._on_offered.done():
            self._on_offered.set_result(None)

    def cancel(self) -> None:
        self.has_ended = True
        self._on_end = None
        self._may_run = None
        self.task.cancel()

    async def take_next_record(self) -> DetachedEvent:
        # Not `Task.cancelling`: a failed task group can leave that set.
        if self.has_ended:  # The agent has swallowed its cancellation.
            raise asyncio.CancelledError
        if self._taken is None:
            self._set_up.set()
        else:
            self._store_held_values()
            self._report(None)
        while (event := self._offered) is None:
            self._on_offered = asyncio.Future()
            await self._on_offered
        self._offered = None
        self._taken = event
        return event

    def _store_held_values(self) -> None:
        if self._taken is not None and self._taken.held_values:
            self._taken.held_values.store_changes(self._taken)

    def _report(self, error: BaseException | None) -> None:
        on_end = self._on_end
        has_begun = self._taken is not None
        self._on_end = None
        self._may_run = None
        self._taken = None
        if on_end is not None:
            on_end(error, has_begun)

    async def _run(self) -> None:
        runtime = get_runtime(self._agent.app)
        mark_agent_task()
        watch_engine_faults(runtime.context, runtime.gate)
        try:
            await self._pause_during_rebalances(self._agent.call_detached(self))
            self._store_held_values()
        except asyncio.CancelledError as error:
            message = f"the agent awaited something that was cancelled ({repr_error(error)})"
            self._error = ProcessingError(message)
        except BaseException as error:  # noqa: BLE001 - loop root: on_error decides
            reraise_interruption(error)
            self._error = error
        self.has_ended = True
        self._set_up.set()
        self._report(self._error)

    @coroutine
    def _pause_during_rebalances(self, work: Awaitable[Any]) -> Generator[Any, Any]:
        """Await ``work``, but resume it only while it has its tables, so that no call is lost."""
        steps: Any = work.__await__()
        resume: Callable[[], Any] = steps.__next__
        while True:
            try:
                awaited = resume()
            except StopIteration:
                return
            try:
                yield awaited
                while self._may_run is not None and not self._may_run.is_set():
                    yield from self._may_run.wait().__await__()
                resume = steps.__next__
            except BaseException as error:  # noqa: BLE001 - the agent gets it
                resume = partial(steps.throw, error)
