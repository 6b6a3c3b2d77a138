"""Pauses the input of a record whose late topic is missing, or whose dead letter is too large."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.failures.dead_letter_room import DeadLetterTooLarge
from onceflow.errors import Unreachable
from onceflow.ids import TaskId
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.event_time.late_records import LateTopicMissing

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
        self._handled: LateTopicMissing | DeadLetterTooLarge | None = None

    def pause(self, cause: LateTopicMissing | DeadLetterTooLarge) -> None:
        """Pause the source of a record. The caller must abort the transaction."""
        if cause is self._handled:
            return
        self._handled = cause
        pauser = self.pauser
        if isinstance(cause, DeadLetterTooLarge):
            resume = pauser.paused.pause_for(pauser.build_input_pause(cause.partition), _PAUSE_S)
            pauser.inbox.spawn(_resume_when_letter_fits(cause, resume))
        else:
            self._pause_for_late_topic(cause)

    def _pause_for_late_topic(self, missing: LateTopicMissing) -> None:
        batch, pauser = missing.batch, self.pauser
        if isinstance(batch, CallbackBatch):
            task = TaskId(batch.table.partition_count, batch.number)
            pause = pauser.build_table_pause(task, batch.table.name)
        else:
            pause = frozenset({batch.partition})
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


async def _resume_when_letter_fits(cause: DeadLetterTooLarge, resume: Callable[[], None]) -> None:
    with suppress(TimeoutError):  # The pause has ended. Another worker may own the record by now.
        async with asyncio.timeout(_PAUSE_S):
            await cause.wait()
    resume()
