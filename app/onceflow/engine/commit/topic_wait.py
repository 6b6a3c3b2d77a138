"""Pauses the input of a record whose late topic is missing, or whose queue has no room for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.failures.queue_room import QueueLimitTooLow
from onceflow.errors import Unreachable
from onceflow.ids import TaskId
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.delivery.paused_partitions import Pause
    from onceflow.engine.event_time.late_records import LateTopicMissing
    from onceflow.engine.execution.stream_reader import InFlightBatch

log = EventLogger(__name__)

_LOOKUP_INTERVAL_S: Final = 2.0
"""How often a worker looks for a late topic that it waits for, and tries to create it."""

_PAUSE_S: Final = 60.0
"""After this time a paused input is tried again, which repeats the error in the log."""


@dataclass(eq=False)
class TopicWait:
    """Lets the rest of the application commit while some records wait for their topics."""

    topic_creator: TopicCreator
    pauser: CallbackPauser

    def __post_init__(self) -> None:
        self._resumers: dict[str, list[Callable[[], None]]] = {}
        """The functions that end the pauses, by the topic that they wait for."""
        self._handled: LateTopicMissing | QueueLimitTooLow | None = None

    def pause(self, cause: LateTopicMissing | QueueLimitTooLow) -> None:
        """Pause the source of a record. The caller must abort the transaction."""
        if cause is self._handled:
            return
        self._handled = cause
        pauser = self.pauser
        if isinstance(cause, QueueLimitTooLow):
            pause = (
                pauser.build_input_pause(cause.partition)
                if cause.batch is None
                else self._build_pause(cause.batch)
            )
            resume = pauser.paused.pause_for(pause, _PAUSE_S)
            pauser.inbox.spawn(_resume_when_record_fits(cause, resume))
        else:
            self._pause_for_late_topic(cause)

    def _build_pause(self, batch: InFlightBatch) -> Pause:
        """Return the input or the callbacks that a late record of ``batch`` came from."""
        if isinstance(batch, CallbackBatch):
            task = TaskId(batch.table.partition_count, batch.number)
            return self.pauser.build_table_pause(task, batch.table.name)
        return frozenset({batch.partition})

    def _pause_for_late_topic(self, missing: LateTopicMissing) -> None:
        pauser = self.pauser
        pause = self._build_pause(missing.batch)
        if missing.topic not in self._resumers:
            self._resumers[missing.topic] = []
            pauser.inbox.spawn(self._resume_when_topic_exists(missing.topic))
        self._resumers[missing.topic].append(pauser.paused.pause_for(pause, _PAUSE_S))
        log.error(
            LogEvent.TOPIC_MISSING,
            topic=missing.topic,
            error=str(missing),
            action=self.topic_creator.describe_late_topic_remedy(missing.topic),
        )

    async def _resume_when_topic_exists(self, topic: str) -> None:
        while True:
            try:
                if await self.topic_creator.try_late_topic(topic) is None:
                    break
            except Unreachable as error:
                self.pauser.context.transient_errors.record(error)
            await asyncio.sleep(_LOOKUP_INTERVAL_S)
        for resume in self._resumers.pop(topic):
            resume()


async def _resume_when_record_fits(cause: QueueLimitTooLow, resume: Callable[[], None]) -> None:
    with suppress(TimeoutError):  # The pause has ended. Another worker may own the record by now.
        async with asyncio.timeout(_PAUSE_S):
            await cause.wait()
    resume()
