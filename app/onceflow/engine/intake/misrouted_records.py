"""Detects input records that this partition's agents must not process.

There are two kinds. A record that another application replayed from its DLQ is meant only for that
application, and is skipped.

A *misrouted* record was produced with the partition count from before a rescale, so the state for
its key is now in another partition. Producers learn of new partitions only after minutes. `onceflow
rescale` waits for that, but a producer may have been suspended or may cache metadata for longer.

A misrouted record is forwarded to the correct partition in the transaction that commits its offset.
It therefore takes effect exactly once, even if a worker is killed. Each application that reads the
topic forwards a separate copy.

A pending topic gets its records in the partition that they have in the input, where misrouted ones
have been forwarded already. Only a replayed dead letter can be misrouted there.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.rescale_plan import RescaledTopic
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX, find_input_of_pending_topic
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.output_timestamp_policy import prepare_resend_time
from onceflow.engine.failures.dead_letters import (
    add_readers_header,
    find_records_with_recipients,
    get_addressed_agents,
    is_for_other_app,
)
from onceflow.kafka.partitioner import find_count_of_placement, partition_for
from onceflow.kafka.records import RecordRun
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.schemas.registered_schema import strip_schema_prefix

if TYPE_CHECKING:
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.stream_reader import InFlightBatch
    from onceflow.engine.failures.dead_letters import DeadLetterWriter

log = EventLogger(__name__)

_FORWARDED = -1
"""A special target partition number that means "skip this record, do not forward it".

It marks a record that was already forwarded, or that is meant for another application.
"""


@dataclass(eq=False)
class MisroutedRecordHandler:
    """Forwards records that are in the wrong partition for their key after a rescale."""

    context: WorkerContext
    inbox: CommitEventInbox
    dead_letters: DeadLetterWriter

    def __post_init__(self) -> None:
        self._has_warned = False
        self._forwarding_epoch: int | None = None
        self._app_id = str(self.context.app.conf.id)

    @property
    def has_forwarded(self) -> bool:
        """Whether the open transaction contains a forwarded record."""
        return self._forwarding_epoch == self.inbox.machine.commit_epoch

    def split_out_special_records(self, run: RecordRun) -> Iterator[RecordRun]:
        """Split ``run`` into shorter runs, so that each special record is in a run of its own.

        A record is special if it is in the wrong partition after a rescale. It is also special
        if a header addresses it to specific agents or to another app. The records keep their
        order.
        """
        start = 0
        for index in self._find_special_records(run):
            if start < index:
                yield slice_record_run(run, start, index)
            yield slice_record_run(run, index, index + 1)
            start = index + 1
        if start == 0:
            yield run
        elif start < len(run):
            yield slice_record_run(run, start, len(run))

    def _find_special_records(self, run: RecordRun) -> list[int]:
        rescaled = _get_rescale(self.context, run.topic, run.number)
        found = (
            find_records_with_recipients(self.context.accepted_app_ids, run) if run.headers else []
        )
        if rescaled is not None and not run.topic.endswith(PENDING_SUFFIX):
            places = [compute_correct_partition(key, run.number, rescaled) for key in run.keys]
            misrouted = [index for index, place in enumerate(places) if place != run.number]
            found = sorted({*found, *misrouted})
        return found

    def find_target_partition(self, run: RecordRun) -> int | None:
        """Return the partition to which a misrouted record must be forwarded.

        A record is misrouted if its key belongs to another partition since a rescale. Return None
        if the record is in the right partition, or if ``run`` is not a single record.

        A header can reserve a record for another application. For such a record, return the
        special value `_FORWARDED`, which means "skip this record".
        """
        if len(run) != 1:
            return None
        if run.headers and is_for_other_app(self.context.accepted_app_ids, run):
            return _FORWARDED
        target = _find_correct_partition(self.context, run, 0)
        return None if target == run.number else target

    def forward_record(self, batch: InFlightBatch) -> None:
        """Send a misrouted record to its key's partition, in the current transaction.

        Every reader of the record calls this method, but only the first call sends the record.
        """
        number, batch.belongs_to = batch.belongs_to, _FORWARDED
        if number is None or number == _FORWARDED:
            return
        run, sender = batch.run, self.dead_letters.sender
        key, value = run.keys[0], run.values[0]
        headers = [] if run.headers is None else run.headers[0] or []
        *headers, readers = add_readers_header(self._app_id, run.topic, headers)
        oldest_ms = sender.topic_creator.oldest_ms.get(run.topic)
        timestamp_ms, headers = prepare_resend_time(
            run.topic, run.kafka_timestamps[0], headers, oldest_ms
        )
        headers.append(readers)  # It counts only as the last one.
        transaction, at = self.dead_letters.clients.transaction, (number, timestamp_ms)
        if not sender.produce(transaction, run.topic, value, key, headers, at=at):
            return  # The attempt is aborted, and the next one passes the record on.
        self._forwarding_epoch = self.inbox.machine.commit_epoch
        sender.count_engine_send(run.topic, len(key or b"") + len(value or b""))
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                LogEvent.RECORD_PASSED_ON,
                topic=run.topic,
                partition=run.number,
                offset=run.offsets[0],
                belongs_to=number,
                meaning="the record's producer still used the old partition count, so the record "
                "is forwarded to the correct partition. It is processed once, but possibly after "
                "later records with the same key; consumers that do not use onceflow see it twice",
                action="restart producers that still use the old partition count. After a reset, "
                "or if dead letters were replayed during the rescale, this is expected",
            )


def _get_rescale(context: WorkerContext, topic: str, number: int) -> RescaledTopic | None:
    """Return the old and new partition counts if a partition may contain misrouted records.

    A misrouted record was partitioned with the count from before a rescale. Return None if
    the topic was not rescaled. Also return None if a split added this partition,
    because a producer that uses the old count never writes to it.
    """
    rescale = context.rescale
    at = None if rescale is None else rescale.completed_topics.get(topic)
    if at is None or at.count in context.topology.earlier_counts.get(topic, ()):
        return None  # A topic can outgrow its rescale only if no state depends on it.
    return at if at.is_shuffled or number < at.before else None


def _find_correct_partition(context: WorkerContext, run: RecordRun, index: int) -> int:
    at = _get_rescale(context, run.topic, run.number)
    if at is not None and run.topic.endswith(PENDING_SUFFIX):
        source = find_input_of_pending_topic(context.app, run.topic)
        of_input = _get_rescale(context, source, run.number) if source else None
        is_replayed = bool(get_addressed_agents(run, index))
        at = of_input if is_replayed and of_input and of_input.count == at.count else None
    return run.number if at is None else compute_correct_partition(run.keys[index], run.number, at)


def is_misrouted(context: WorkerContext, run: RecordRun, index: int) -> bool:
    """Return whether a record will be forwarded to another partition instead of being processed."""
    return _find_correct_partition(context, run, index) != run.number


def route_shuffled_record(key: bytes | None, number: int, topic: RescaledTopic) -> tuple[int, int]:
    """Return where a record of partition ``number`` belongs, and the count it was placed for.

    If no count explains the partition, the producer has chosen it. The record then stays, and the
    count is 0.
    """
    if key and topic.omits_schema_id:
        key = strip_schema_prefix(key)
    if (chosen := partition_for(key, topic.count)) == number:
        return number, topic.count
    count = find_count_of_placement(key, number, topic.counts)
    return (chosen if count and chosen is not None else number), count


def compute_correct_partition(key: bytes | None, number: int, rescaled: RescaledTopic) -> int:
    """Return the number of the partition in which a record belongs after a rescale.

    ``number`` is the partition that the record was read from. A record without a key stays there.
    """
    if rescaled.is_shuffled:
        return route_shuffled_record(key, number, rescaled)[0]
    if key and rescaled.omits_schema_id:
        key = strip_schema_prefix(key)
    chosen = partition_for(key, rescaled.count)
    if chosen is None or chosen == number:
        return number
    may_be_bare = not rescaled.is_hashing_known and (
        partition_for(strip_schema_prefix(key or b""), rescaled.count) == number
    )
    return number if may_be_bare else rescaled.resolve_correct_partition(number, chosen)
