"""Implements ``onceflow outbox``: shows an outbox's progress, and sets where delivery resumes.

A resume can be interrupted and run again. It first corrects existing progress rows, then writes all
checkpoints of the sink in one transaction, and creates missing rows last. A worker that finds only
the checkpoints begins at their offsets, so this also works for sinks without `replace_progress`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Literal, NamedTuple

from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
from onceflow.decisions.outbox_progress import (
    MarkerRange,
    OutboxPartitionBounds,
    Progress,
    find_progress_mismatch,
    skip_deleted_markers,
)
from onceflow.engine.clients.kafka_clients import transactional_id
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.engine.delivery.outbox_checkpoints import (
    encode_dead_letter_cutoff,
)
from onceflow.engine.delivery.outbox_progress_check import KAFKA_PROGRESS_MISSING
from onceflow.engine.delivery.two_phase_participants import collect_sinks
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.stores.topic_id_check import unpin_topics
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.operate.lag import open_admin_clients, read_offset_backup_topic
from onceflow.operate.stopped_app.inspection import find_store_directories
from onceflow.sinks.gid import Scope
from onceflow.sinks.kafka.sink import Kafka
from onceflow.sinks.lost_rows import TargetLoss, find_target_loss
from onceflow.sinks.merging import MergingSink
from onceflow.sinks.outbox import OutboxRun, OutboxSink

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


class OutboxPartitionStatus(NamedTuple):
    """What the brokers, the database and the checkpoint say about one outbox partition."""

    bounds: OutboxPartitionBounds
    row: Progress | None
    checkpoint: OutboxCheckpoint | None


@dataclass(frozen=True, slots=True)
class OutboxStatus:
    """The state of one sink's outbox. ``identity`` is the id of the target database."""

    sink: OutboxSink
    topic: str
    scope: Scope
    identity: str
    partitions: Mapping[int, OutboxPartitionStatus]
    has_offset_backup: bool
    markers: Mapping[Partition, MarkerRange] = field(default_factory=dict[Partition, MarkerRange])
    loss: TargetLoss | None = None

    def find_next_offset(self, number: int) -> int | str:
        """Return the offset at which delivery continues, or the reason why it is unknown."""
        bounds, row, at = self.partitions[number]
        if at is not None and at.scope != self.scope.scope:
            return "the application last ran on another Kafka cluster"
        if row is None and at is not None and not at.has_row:
            row = Progress(at.topic_id, at.offset)
        if row is None:
            if at is None and not bounds.high:
                return 0
            is_kafka = isinstance(self.sink, Kafka)
            return KAFKA_PROGRESS_MISSING if is_kafka else "the database has no progress row"
        row = skip_deleted_markers(row, bounds.low, self.markers.get(Partition(self.topic, number)))
        return find_progress_mismatch(row, bounds) or row.offset


def select_outbox_sinks(runtime: EngineRuntime, name: str | None) -> list[OutboxSink]:
    """Return the outbox sink with this name, or all outbox sinks of the application."""
    sinks, _ = collect_sinks(runtime.app, lambda agent: agent.outbox_sinks)
    selected = [sink for each, sink in sorted(sinks.items()) if name in {None, each}]
    if not selected:
        raise ConfigError(
            "The application has no such outbox sink. Its outbox sinks are: "
            f"{', '.join(sorted(sinks)) or 'none'}."
        )
    return selected


async def read_outbox_status(runtime: EngineRuntime, sink: OutboxSink) -> OutboxStatus:
    config, app_id = runtime.clients.config, runtime.app.conf.id
    name = outbox_topic_name(app_id, sink.name)
    async with open_admin_clients(config) as (admin, _):
        topic = (await admin.describe_topics([name])).get(name)
        if topic is None:
            raise ConfigError(f"The topic {name} does not exist. Start a worker, which creates it.")
        scope = Scope.of(await admin.fetch_cluster_id(), app_id)
        has_backup = Partition(runtime.offset_backup.topic, 0) in await admin.list_partitions()
        metadata = (
            await asyncio.to_thread(read_offset_backup_topic, config, app_id)
            if has_backup
            else NO_METADATA
        )
        with closing(sink):
            identity, rows = sink.open(scope), sink.progress()
            loss = find_target_loss(sink)
        marks = await admin.fetch_watermarks(
            [Partition(name, number) for number in range(topic.partition_count)]
        )
    partitions = {
        each.number: OutboxPartitionStatus(
            OutboxPartitionBounds(topic.topic_id, mark.low, mark.high),
            rows.get(each.number),
            metadata.get(kinds.OUTBOX_CHECKPOINT, each),
        )
        for each, mark in sorted(marks.items())
    }
    markers = metadata.scan(kinds.OUTBOX_MARKERS)
    return OutboxStatus(sink, name, scope, identity, partitions, has_backup, markers, loss)


def read_messages(
    runtime: EngineRuntime, status: OutboxStatus, number: int, start: int
) -> Iterator[tuple[int, int, bytes | None]]:
    """Yield the offset, timestamp and value of a partition's committed messages from ``start``."""
    if start < status.partitions[number].bounds.high:
        for runs, _ in read_to_end(
            runtime.clients.config, Partition(status.topic, number), start, skips_deleted=True
        ):
            for run in runs:
                yield from zip(run.offsets, run.kafka_timestamps, run.values, strict=True)


def plan_resume(
    status: OutboxStatus,
    to: Literal["earliest", "latest"] | None,
    offsets: Mapping[int, int],
    *,
    is_all: bool,
) -> dict[int, int]:
    """Return the new offset of each partition that changes.

    ``to`` applies to the partitions without usable progress, or to all if ``is_all`` is set.
    """
    planned = dict(offsets)
    for number, (bounds, row, _) in status.partitions.items():
        if number not in planned and (is_all or isinstance(status.find_next_offset(number), str)):
            if to is None:
                raise ConfigError(
                    f"{status.topic}[{number}] needs an offset. Nothing was changed. Add --to or "
                    "--offset."
                )
            planned[number] = bounds.low if to == "earliest" else bounds.high
            if row and not is_all and is_same_topic(row.topic_id, bounds.topic_id):
                # The row proves that the database has the messages before it.
                planned[number] = min(max(planned[number], row.offset), bounds.high)
    for number, offset in planned.items():
        found = status.partitions.get(number)
        if found is None or not found.bounds.low <= offset <= found.bounds.high:
            raise ConfigError(
                f"{status.topic}[{number}] has no offset {offset}. Nothing was changed. 'onceflow "
                "outbox status' shows the partitions and their offsets."
            )
    return dict(sorted(planned.items()))


def split_skipped_messages(
    runtime: EngineRuntime, status: OutboxStatus, offsets: Mapping[int, int]
) -> tuple[list[OutboxRun], list[str]]:
    """Return the valid and the rejected rows of the merged messages that new offsets would skip.

    Whoever skips a message to discard one record does not mean the records merged with it. But
    whoever skips several messages, of which one is valid, means all their rows.
    """
    sink, runs, discarded = status.sink, list[OutboxRun](), list[str]()
    if not (offsets and isinstance(sink, MergingSink)):
        return runs, discarded
    with closing(sink):
        sink.open(status.scope)
        for number, end in offsets.items():
            start = status.find_next_offset(number)
            if isinstance(start, str):
                continue  # The offset tells which messages the target has.
            messages = read_messages(runtime, status, number, start)
            kept, rejected = _split_messages(sink, messages, end, f"{status.topic}[{number}]")
            discarded += rejected
            if kept:
                runs.append(_build_run(status, number, end, kept))
    return runs, discarded


def _split_messages(
    sink: MergingSink, messages: Iterator[tuple[int, object, bytes | None]], end: int, where: str
) -> tuple[dict[int, bytes], list[str]]:
    kept, discarded = dict[int, bytes](), list[str]()
    skipped = takewhile(lambda each: each[0] < end, messages)
    for index, (offset, _, message) in enumerate(skipped):
        if message is None or not sink.may_be_merged(message):
            continue
        kept[offset], rejected = sink.remove_rejected_rows(message)
        if rejected:
            discarded += rejected
        elif index or next(skipped, None):
            return {}, [f"{where}: all undelivered rows before offset {end}, including valid rows"]
        else:
            raise DataAtRisk(
                f"The message at offset {offset} of {where} is not delivered yet. All its rows "
                "fit, and they may belong to many records. Nothing was changed. Start a worker to "
                "deliver them, or add --discard-valid to skip them."
            )
    return kept, discarded


def _build_run(
    status: OutboxStatus, number: int, end: int, messages: Mapping[int, bytes]
) -> OutboxRun:
    bounds, row, _ = status.partitions[number]
    topic_id, expected = row or (bounds.topic_id, None)
    return OutboxRun(number, topic_id, expected, end, [*messages], [*messages.values()])


def deliver_runs(status: OutboxStatus, runs: Sequence[OutboxRun]) -> None:
    """Commit rows together with their progress, as a worker does."""
    with closing(status.sink) as sink:
        sink.open(status.scope)
        sink.write(runs)
        sink.commit()


def execute_resume(
    runtime: EngineRuntime, status: OutboxStatus, offsets: Mapping[int, int]
) -> None:
    """Make delivery continue at these offsets. This call blocks."""
    sink, found = status.sink, status.partitions
    rows = {n: Progress(found[n].bounds.topic_id, offset) for n, offset in offsets.items()}
    with closing(sink):
        sink.open(status.scope)
        for number, new in rows.items():
            old = found[number].row
            if old is not None and not sink.replace_progress(number, old, new):
                raise ConfigError(
                    f"The sink {sink.name} does not implement replace_progress(). Delete its "
                    f"progress rows for the partitions {[*rows]}, and run the command again."
                )
        if rows and status.has_offset_backup:
            _write_checkpoints(runtime, status, rows)
        for number, new in rows.items():
            sink.replace_progress(number, None, new)
    after = asyncio.run(read_outbox_status(runtime, sink))
    if any(after.find_next_offset(number) != offset for number, offset in offsets.items()):
        raise DataAtRisk(
            f"The sink {sink.name} does not have the new offsets. Check that no worker is running "
            f"and that the topic {runtime.offset_backup.topic} exists, and run the command again."
        )
    for directory in find_store_directories(runtime.app):
        unpin_topics(directory, {status.topic})  # The topic may have been recreated.


def _write_checkpoints(
    runtime: EngineRuntime, status: OutboxStatus, rows: Mapping[int, Progress]
) -> None:
    metadata = read_offset_backup_topic(runtime.clients.config, runtime.app.conf.id)
    records: list[tuple[bytes, bytes | None]] = []
    for number, (topic_id, offset) in rows.items():
        partition, end = Partition(status.topic, number), status.partitions[number].bounds.high
        checkpoint = OutboxCheckpoint(status.scope.scope, topic_id, status.identity, offset)
        records.append(kinds.OUTBOX_CHECKPOINT.encode(partition, checkpoint))
        records += encode_dead_letter_cutoff(metadata, partition, topic_id, end)
    writer_id = transactional_id(runtime.app.conf.id, "outbox")
    with CliTransactionWriter(runtime.clients.config, writer_id) as writer:
        writer.take_over()
        writer.write([OutgoingRecord(runtime.offset_backup.topic, 0, *each) for each in records])
