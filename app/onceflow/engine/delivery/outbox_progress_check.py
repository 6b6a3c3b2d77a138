"""Decides where the delivery of an outbox continues, or stops the worker if that is unknown.

A worker creates the progress rows of all partitions before it processes any input. A database that
loses its first deliveries therefore still has the rows, at offset 0. If a row is missing later, it
may have been deleted while the delivered rows stayed. Delivery then starts over only if nothing can
be duplicated: the partition has no messages, or the target is empty.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import TYPE_CHECKING, Final

from onceflow.decisions.outbox_progress import (
    OutboxPartitionBounds,
    Progress,
    find_progress_mismatch,
    skip_deleted_markers,
)
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.engine.metadata import kinds
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk, Unreachable
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import ADMIN_S_MAX, OUTBOX_POLL_S, PREPARE_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.kafka.sink import Kafka

if TYPE_CHECKING:
    from onceflow.decisions.outbox_checkpoint import OutboxCheckpoint
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.delivery.outbox_delivery_state import OutboxState

log = EventLogger(__name__)

RECOVERY_ADVICE: Final = (
    "Run 'onceflow outbox status MODULE:APP', and follow 'onceflow docs disaster-recovery'."
)

KAFKA_PROGRESS_MISSING: Final = (
    "the target has no progress for its topic: that topic or the progress topic was deleted and "
    "recreated"
)


def get_recovery_advice(problem: str) -> str:
    """Return what to do about a problem with an outbox's progress."""
    if problem.endswith(KAFKA_PROGRESS_MISSING):
        return "Stop the workers, and follow 'onceflow docs sinks-kafka#deleted-topics'."
    return RECOVERY_ADVICE


class OutboxProgressChecker:
    """Compares a sink's progress rows with its outbox topic and its checkpoints.

    All methods raise `Unreachable` if the sink or Kafka is unavailable, and can be called again.
    """

    def __init__(self, clients: KafkaClients, outbox: OutboxState) -> None:
        self._clients = clients
        self._outbox = outbox
        self._seen_rows: set[int] = set()

    async def read_checked_progress(self) -> Mapping[int, Progress]:
        """Return the progress rows of all partitions, after creating those of a first start.

        If the sink cannot create rows in advance, a partition without a row begins at its
        checkpoint's offset.
        """
        outbox = self._outbox
        found = await outbox.read_progress()
        while True:
            bounds = await self._fetch_bounds(outbox.topic)
            if not bounds or not is_same_topic(
                bounds[0].topic_id, outbox.topic_id or bounds[0].topic_id
            ):
                raise self._build_error("the topic was deleted while the worker was running")
            outbox.topic_id = bounds[0].topic_id
            problems = {
                number: problem
                for number, each in bounds.items()
                if (problem := await self._find_problem(number, found, each))
            }
            if not problems and not await self._create_rows(bounds, found):
                self._seen_rows.update(found)
                return found
            # Another worker may have applied or deleted messages since the rows were read.
            before, found = found, await outbox.read_progress()
            if problems and all(found.get(number) == before.get(number) for number in problems):
                number = min(problems)
                raise self._build_error(f"in partition {number}, {problems[number]}")

    def _get_checkpoint(self, number: int) -> OutboxCheckpoint | None:
        outbox = self._outbox
        return outbox.checkpoints.get_applicable(number, outbox.scope, outbox.topic_id)

    def _build_error(self, problem: str) -> DataAtRisk:
        outbox = self._outbox
        known = ", ".join(f"{n}={at.offset}" for n, at in sorted(outbox.progress.items()) if at)
        return DataAtRisk(
            f"The rows in the outbox topic {outbox.topic} cannot be applied to "
            f"{outbox.sink.where}: {problem}. No more rows will be written, because they could be "
            "duplicated or skipped. "
            + (f"This worker had delivered up to these offsets: {known}. " if known else "")
            + get_recovery_advice(problem)
        )

    async def _fetch_bounds(self, name: str) -> dict[int, OutboxPartitionBounds]:
        admin = self._clients.admin
        topic = (await admin.describe_topics([name])).get(name)
        if topic is None:
            return {}
        partitions = [Partition(name, number) for number in range(topic.partition_count)]
        return {
            partition.number: OutboxPartitionBounds(topic.topic_id, mark.low, mark.high)
            for partition, mark in sorted((await admin.fetch_watermarks(partitions)).items())
        }

    def _needs_row(self, number: int, row: Progress | None) -> bool:
        """Return whether a progress row is missing, or an unused one of a removed application."""
        return row is None or (
            row.offset == 0
            and not is_same_topic(row.topic_id, self._outbox.topic_id)
            and self._get_checkpoint(number) is None
        )

    async def _create_rows(self, numbers: Collection[int], found: Mapping[int, Progress]) -> bool:
        """Create the missing progress rows, and return whether the rows must be read again."""
        outbox = self._outbox
        missing = [number for number in numbers if self._needs_row(number, found.get(number))]
        changes = {
            n: (found.get(n), Progress(outbox.topic_id, self._get_first_offset(n))) for n in missing
        }
        return bool(changes) and await outbox.call_sink(outbox.sink.replace_many_progress, changes)

    def _get_first_offset(self, number: int) -> int:
        """Return where the delivery of a partition without a progress row begins."""
        at = self._get_checkpoint(number)
        return 0 if at is None or at.has_row else at.offset

    async def has_undelivered_messages(self, ends: Mapping[Partition, int]) -> bool:
        """Return whether the sink lacks a committed message before any of these offsets.

        An open transaction before them counts too, because it hides the messages that follow it.
        """
        stable = await self._clients.admin.last_stable_offsets(ends)
        if any(stable[each] < end for each, end in ends.items()):
            return True
        found = await self._outbox.read_progress()
        starts = {
            each: found[each.number].offset
            if each.number in found
            else self._get_first_offset(each.number)
            for each in ends
        }
        try:
            return await self._has_messages(starts, ends)
        except DataAtRisk:  # Their owner has just deleted them, or will report the loss.
            return True

    async def _find_problem(
        self, number: int, found: Mapping[int, Progress], bounds: OutboxPartitionBounds
    ) -> str | None:
        outbox = self._outbox
        row, at = found.get(number), self._get_checkpoint(number)
        if at is not None and at.scope != outbox.scope:
            return (
                "the application last ran on another Kafka cluster, so it is unknown which "
                "messages of this topic the database already has"
            )
        partition = Partition(outbox.topic, number)
        if not self._needs_row(number, row):
            mismatch = await self._find_mismatch(partition, row, bounds)
            return mismatch or self._find_lost_progress(row, at)
        if at is not None and not is_same_topic(at.topic_id, bounds.topic_id):
            return "the topic was deleted and recreated, with any rows that were not delivered"
        if at is not None and bounds.high and at.identity != outbox.identity.decode():
            return f"the rows were produced for a different target, with the identity {at.identity}"
        if at is not None and not at.has_row and number not in self._seen_rows:
            return await self._find_mismatch(partition, Progress(at.topic_id, at.offset), bounds)
        problem = find_progress_mismatch(None, bounds) or (
            "the database has no progress row, but it may have rows from this topic: the progress "
            "row was deleted or lost, or the topic is a copy from another Kafka cluster"
            if bounds.high and await self._can_restart_duplicate(number, found)
            else None
        )
        return KAFKA_PROGRESS_MISSING if problem and isinstance(outbox.sink, Kafka) else problem

    async def skip_deleted_markers(self, partition: Partition, row: Progress, low: int) -> Progress:
        """Advance ``row`` to the log start offset ``low``, if no message lay between the two."""
        if row.offset >= low:
            return row
        metadata = await self._outbox.checkpoints.backup.refresh()
        return skip_deleted_markers(row, low, metadata.get(kinds.OUTBOX_MARKERS, partition))

    async def _find_mismatch(
        self, partition: Partition, row: Progress | None, bounds: OutboxPartitionBounds
    ) -> str | None:
        row = row and await self.skip_deleted_markers(partition, row, bounds.low)
        return find_progress_mismatch(row, bounds)

    def _find_lost_progress(self, row: Progress | None, at: OutboxCheckpoint | None) -> str | None:
        if self._outbox.sink.loses_rows_with_progress or row is None or at is None:
            return None
        if row.offset >= at.offset or not is_same_topic(row.topic_id, at.topic_id):
            return None
        return f"the target's progress went back from offset {at.offset} to {row.offset}"

    async def adopt_checkpointed_identity(self) -> bool:
        """Take the target's identity from a checkpoint. Return False if the outbox has none."""
        outbox = self._outbox
        for number, bounds in (await self._fetch_bounds(outbox.topic)).items():
            at = outbox.checkpoints.get_applicable(number, outbox.scope, bounds.topic_id)
            if (
                at is not None
                and at.scope == outbox.scope
                and is_same_topic(at.topic_id, bounds.topic_id)
                and outbox.identity in {b"", at.identity.encode()}
            ):
                outbox.identity, outbox.topic_id = at.identity.encode(), bounds.topic_id
                return True
        return False

    async def _can_restart_duplicate(self, number: int, found: Mapping[int, Progress]) -> bool:
        """Return whether the target may have rows of a partition that has no progress row."""
        outbox, sink = self._outbox, self._outbox.sink
        if self._get_checkpoint(number) is None and number not in self._seen_rows:
            # Without a checkpoint, a missing row can also mean that nothing was ever delivered.
            stored = await outbox.call_sink(sink.read_all_progress)
            if stored is None:
                return False
            has_moved = not found and any(name == sink.name for _, name in stored)
            if outbox.checkpoints.backup.is_enabled and not has_moved:
                return False
        return not await outbox.call_sink(sink.is_target_empty) and await self._has_messages(
            {Partition(outbox.topic, number): 0}
        )

    async def _has_messages(
        self, starts: Mapping[Partition, int], limits: Mapping[Partition, int] | None = None
    ) -> bool:
        """Return whether a committed message follows any of these offsets, before ``limits``."""
        ends = limits or await self._clients.admin.last_stable_offsets([*starts])

        def read_first_message() -> bool:
            deadline_s = env.monotonic() + ADMIN_S_MAX
            with closing(self._clients.open_reader(starts)) as reader:
                reader.skips_deleted = True
                while any(reader.position(each) < end for each, end in ends.items()):
                    runs = reader.poll(1, OUTBOX_POLL_S)
                    if any(not limits or run.offsets[0] < ends[run.partition] for run in runs):
                        return True
                    if env.monotonic() > deadline_s:
                        raise Unreachable("Reading an outbox topic timed out; retrying.")
            return False

        return await asyncio.to_thread(read_first_message)

    async def check_for_abandoned_outboxes(self, app_id: str, declared: Collection[str]) -> None:
        """Report undelivered rows of sinks in this database that are no longer ``declared``.

        If this sink is new, it is probably the same sink under another name. Its rows would
        overtake the waiting ones, so the worker stops. Otherwise a warning is logged.
        """
        outbox = self._outbox
        stored = await outbox.call_sink(outbox.sink.read_all_progress) or {}
        for key, rows in sorted(stored.items()):
            scope, name = key
            topic = outbox_topic_name(app_id, name)
            if (
                scope != outbox.scope
                or name in declared
                or not await self._has_backlog(topic, rows)
            ):
                continue
            meaning = f"{topic} has undelivered rows of the renamed or removed sink {name}"
            action = (
                f"Run the application with the sink name {name!r} until the rows are delivered. "
                "To discard them instead, delete that topic."
            )
            if (scope, outbox.sink.name) not in stored:
                # In a rolling restart, other workers may still be delivering the rows.
                await asyncio.sleep(PREPARE_S_MAX)
                if (await outbox.call_sink(outbox.sink.read_all_progress) or {}).get(key) == rows:
                    raise DataAtRisk(f"The topic {meaning}. No records were processed. {action}")
            log.warning(
                LogEvent.OUTBOX_ABANDONED, sink=name, topic=topic, meaning=meaning, action=action
            )

    async def _has_backlog(self, topic: str, rows: Mapping[int, Progress]) -> bool:
        """Return whether an outbox has messages that a worker with its sink would deliver."""
        try:
            bounds = await self._fetch_bounds(topic)
            for number, each in bounds.items():
                if await self._find_mismatch(Partition(topic, number), rows.get(number), each):
                    return False
            return bool(bounds) and await self._has_messages(
                {Partition(topic, n): rows[n].offset if n in rows else 0 for n in bounds}
            )
        except ConfigError:  # The application needs no ACLs for a topic that it does not use.
            return False
