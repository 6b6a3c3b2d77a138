"""Finds records that are not for the agents here, and passes them on where that is needed.

Some were sent back to another application that reads the topic. Others lie in the partition of
before their topic had more: a producer learns of new partitions some minutes later. `onceflow
rescale` waits for that, but one may have been suspended, or keep old metadata for longer. The state
of such a record's key has left the partition. So the record is sent on, in the transaction that
commits the offset behind it: it takes effect once, wherever a worker is killed. Other applications
pass it on to themselves.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.rescale import Grown
from onceflow.engine.clients.context import Context
from onceflow.engine.execution.batch_slicing import part_of
from onceflow.engine.execution.timestamp_propagation import resent
from onceflow.engine.failures.dead_letters import addressed, for_some, is_for_another
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import Run
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.schemas.registered_schema import without_prefix

if TYPE_CHECKING:
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.execution.stream_reader import Batch
    from onceflow.engine.failures.dead_letters import DeadLetters

log = EventLogger(__name__)

_PASSED_ON = -1
"""Stands for the partition if the record is on its way there, or for another application."""


@dataclass(eq=False)
class Strays:
    """Finds such records, and passes them on."""

    context: Context
    inbox: Inbox
    letters: DeadLetters

    def __post_init__(self) -> None:
        self._is_told = False
        self._app_id = str(self.context.app.conf.id)

    def _grown(self, run: Run) -> Grown | None:
        """Return how a run's topic has grown, if records may have strayed there."""
        growth = self.context.growth
        at = None if growth is None else growth.settled.get(run.topic)
        return at if at is not None and run.number < at.before else None

    def apart(self, run: Run) -> Iterator[Run]:
        """Yield the parts of a run; a record that is not for all agents here is one of its own."""
        start = 0
        for index in self._alone(run):
            if start < index:
                yield part_of(run, start, index)
            yield part_of(run, index, index + 1)
            start = index + 1
        if start == 0:
            yield run
        elif start < len(run):
            yield part_of(run, start, len(run))

    def _alone(self, run: Run) -> list[int]:
        grown = self._grown(run)
        found = for_some(self.context.app_ids, run) if run.headers else []
        if grown is not None:
            places = [_place(key, run.number, grown) for key in run.keys]
            strayed = [index for index, place in enumerate(places) if place != run.number]
            found = sorted({*found, *strayed})
        return found

    def place_of(self, run: Run) -> int | None:
        """Return the partition to which a run's only record belongs, if it is another one."""
        if len(run) != 1:
            return None
        if run.headers and is_for_another(self.context.app_ids, run):
            return _PASSED_ON
        grown = self._grown(run)
        if grown is None:
            return None
        place = _place(run.keys[0], run.number, grown)
        return None if place == run.number else place

    def pass_on(self, batch: Batch) -> None:
        """Send a record to its partition, in the open epoch. Only the first reader's call does."""
        number, batch.belongs_to = batch.belongs_to, _PASSED_ON
        if number is None or number == _PASSED_ON:
            return
        run, sender = batch.run, self.letters.sender
        key, value = run.keys[0], run.values[0]
        headers = [] if run.headers is None else run.headers[0] or []
        *headers, readers = addressed(self._app_id, run.topic, headers)
        oldest_ms = sender.declarations.oldest_ms.get(run.topic)
        timestamp_ms, headers = resent(run.topic, run.kafka_timestamps[0], headers, oldest_ms)
        headers.append(readers)  # It counts only as the last one.
        transaction, at = self.letters.clients.transaction, (number, timestamp_ms)
        if not sender.produce(transaction, run.topic, value, key, headers, at=at):
            return  # The attempt is aborted, and the next one passes the record on.
        sender.note_effect(run.topic, len(key or b"") + len(value or b""))
        if not self._is_told:
            self._is_told = True
            log.warning(
                LogEvent.RECORD_PASSED_ON,
                topic=run.topic,
                partition=run.number,
                offset=run.offsets[0],
                belongs_to=number,
                meaning="the record's producer still used the old partition count, so the record "
                "is forwarded to the correct partition. It is processed once, but possibly after "
                "later records with the same key; consumers that do not use onceflow see it twice",
                action="restart producers that still use the old partition count",
            )


def _place(key: bytes | None, number: int, grown: Grown) -> int:
    """Return the partition to which a record belongs; one without a key may lie anywhere."""
    chosen = partition_for(key, grown.count)
    if chosen is None or chosen == number:
        return number
    # Where keys name a schema, it may count or not, as producers differ in this.
    bare = partition_for(without_prefix(key or b""), grown.count)
    return number if bare == number else grown.belongs_to(number, chosen)
