"""Adds the buffered effects of pending records to the open transaction.

This is optimistic concurrency control. One synchronous step checks that the entries that a record
has read are unchanged, and applies its effects. The record is thus serialized at that step.

Normally the step comes *early*, before the committed offset can pass the record, and also marks the
record as finished. A record whose effects cause trouble is applied *in turn* instead, when its
agent's ordinary subscription reaches it. The usual retries and the search for culprits then apply.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Container, Iterable, Iterator
from contextvars import copy_context
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING, Final

from onceflow.decisions.key_order import RecordStage
from onceflow.engine.calls.buffered_records import BufferedRecords
from onceflow.engine.calls.finished_marks import FinishedMarks
from onceflow.engine.calls.pending_record import PendingRecord, RecordWork
from onceflow.engine.calls.table_contention import BUSY_S, TableContention
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.detached_event import BufferedEffects, EntryId, TableEntry
from onceflow.engine.execution.record_event import (
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
)
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import (
    DeliveredRecords,
    FailureOffsetRange,
    InFlightBatch,
    StreamReader,
)
from onceflow.environment import env
from onceflow.errors import StaleAttempt
from onceflow.ids import Offset
from onceflow.limits import RETRY_BACKOFF_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.delivery.row_dispatch import RowDispatcher
    from onceflow.engine.failures.failure_handler import FailureHandler

_ABORTS_MAX: Final = 3
"""After so many aborts of its effects, a record may be their cause, and stays out for a while."""


@dataclass(eq=False)
class EffectApplier(EpochListener):
    """Applies the records of all key-ordered agents, in the order in which they have finished."""

    failures: FailureHandler
    dispatcher: RowDispatcher
    contention: TableContention

    def __post_init__(self) -> None:
        self.buffered = BufferedRecords()
        self.marks: list[FinishedMarks] = []
        """Those of each agent."""
        self._applied: list[PendingRecord] = []
        self._sequence = count()
        self._gate = self.failures.gate
        self._has_suspect = False
        """Each epoch takes one suspect early, so that innocent ones wait for no slow call."""

    def add(self, record: PendingRecord, effects: BufferedEffects) -> None:
        """Take the effects of a finished run."""
        record.work.effects, record.work.sequence = effects, next(self._sequence)
        if table := self.contention.find_protected_table(record.work.run.number, effects):
            self.contention.count_conflict(record.work, table)
            self.set_stage(record, RecordStage.WAITING)
            return
        if not self.buffered.records and self._is_open and self._is_early(record):
            self._apply_in_order([record])
        if record.stage is RecordStage.RUNNING:
            self.set_stage(record, RecordStage.BUFFERED)
            self.apply_early()

    def set_stage(self, record: PendingRecord, stage: RecordStage) -> None:
        at = record.work.at
        if stage is RecordStage.BUFFERED:
            self.buffered.add(record)
        elif record.stage is RecordStage.BUFFERED:
            self.discard(record)
        if stage is RecordStage.APPLIED:
            self._applied.append(record)
        at.queue.set_stage(record, stage)
        at.agent.on_change(record)

    def discard(self, record: PendingRecord) -> None:
        """Forget the buffered effects of a record, if it has any."""
        self.buffered.discard(record)
        if record.work in self.contention.in_turn:
            self.contention.in_turn.remove(record.work)

    # -- reads --

    def find_buffered(self, number: int, entry_id: EntryId) -> TableEntry | None:
        """Return the last write to an entry that only waits for the next transaction.

        Otherwise all records that update a total during one commit would conflict.
        """
        if (writers := self.buffered.get_writers(number, entry_id)) is None:
            return None
        last: PendingRecord | None = next(reversed(writers))
        if not self._is_early(last):
            early = [each for each in self._iter_early_records() if each in writers]
            last = early[-1] if early else None
        return last and last.work.effects.writes[entry_id]

    def check_reads(self, record: PendingRecord) -> bool:
        """Return whether a buffered record's reads still hold. If not, it runs again."""
        work = record.work
        for entry in work.effects.reads.values():
            if entry.table.parts[work.run.number].read_row(entry.key) != entry.row:
                self.contention.count_conflict(work, entry.table.name)
                self.set_stage(record, RecordStage.WAITING)
                return False
        return True

    # -- early --

    def must_wait_for_turn(self, record: PendingRecord) -> bool:
        policy, partition = self.failures.policy, record.work.at.partition
        failed = self._count_failed_attempts(record)
        return (
            self.failures.context.upgrade_policy.is_shadow  # It may not keep its marks.
            or (record.work.in_turn_until_s > 0 and record.work.in_turn_until_s > env.monotonic())
            or record.offset in policy.get_exhausted_records(partition)
            or (failed is not None and (failed > 0 or self._has_suspect))
        )

    def _count_failed_attempts(self, record: PendingRecord) -> int | None:
        """Return 0 for one of several suspects, and None for a record that is no suspect."""
        partition = record.work.at.partition
        return self.failures.policy.count_failed_attempts(partition, Offset(record.offset))

    def _is_early(self, record: PendingRecord, earlier: Container[object] = ()) -> bool:
        """Return whether a record can take effect before its turn, after the ``earlier`` ones."""
        at = record.work.at
        return (
            (record.is_next_of_key or record.predecessor in earlier)
            and at.owned.is_set()
            and not self.failures.isolation.inputs[at.partition].is_held_by_sink
            and not self.must_wait_for_turn(record)
        )

    def _iter_early_records(self) -> Iterator[PendingRecord]:
        if self.failures.context.upgrade_policy.is_shadow:
            return  # This saves a scan for each record.
        passed = set[PendingRecord]()
        for record in [*self.buffered.records]:
            if self._is_early(record, passed):
                passed.add(record)
                yield record

    @property
    def has_early_records(self) -> bool:
        return any(self._iter_early_records())

    @property
    def _is_open(self) -> bool:
        return self.failures.inbox.is_open and self._gate.only is None

    def apply_early(self) -> None:
        """Apply all buffered records that the open transaction can take now."""
        reserving = self.buffered.reserving
        self.contention.in_turn = [each.work for each in reserving if self._keeps_tables(each)]
        if self.buffered.records and self._is_open:
            self._apply_in_order(self._iter_early_records())

    def _apply_in_order(self, records: Iterable[PendingRecord]) -> None:
        blocked: set[str] = set()
        with self.failures.stores.abandon_if_damaged():
            for record in records:
                if self.failures.is_attempt_void:
                    return
                work = record.work
                tables = work.effects.tables
                if tables & blocked or self._is_blocked(work, tables):
                    blocked |= tables  # Later records may have read this one's writes.
                elif work.at.agent.marks.has(work.run, work.index):
                    # Another owner has applied it, or a commit whose outcome was unknown.
                    self.set_stage(record, RecordStage.DONE)
                elif record.is_next_of_key and self.check_reads(record):
                    copy_context().run(self._apply_and_mark, record)

    def _keeps_tables(self, record: PendingRecord) -> bool:
        """Return whether a record's reservation lasts until its turn, which is next."""
        work = record.work
        is_next = record.offset <= work.at.head and work.at.owned.is_set()
        return is_next and self.must_wait_for_turn(record)

    def _is_blocked(self, work: RecordWork, tables: set[str]) -> bool:
        if self.contention.is_in_use(tables):
            return True
        return bool(self.contention.in_turn) and any(
            each.run.number == work.run.number
            and each.sequence < work.sequence
            and not each.effects.reads.keys().isdisjoint(work.effects.writes)
            for each in self.contention.in_turn
        )

    def awaits_early_records(self, record: PendingRecord) -> bool:
        """Return whether a record may have read writes that have yet to be applied."""
        work = record.work
        return any(
            each.work.run.number == work.run.number and each.work.sequence < work.sequence
            for each in self._iter_early_records()
        )

    def _apply_and_mark(self, record: PendingRecord) -> None:
        work, agent = record.work, record.work.at.agent
        batch = InFlightBatch(work.run, self._gate.attempt_id, readers=0)
        event = RecordEvent(agent.channel, batch, work.index, None)
        current_event_ref.set(CurrentRecordWeakRef(event))
        try:
            if work.effects.rows and not self._try_add_rows(work, event):
                self._defer(record, event, "a sink does not accept a row")
                return
            _apply_writes_and_sends(work.effects)
            agent.marks.add(work.run, work.index)
        except Exception as error:  # noqa: BLE001 - it recurs in turn, where on_error applies
            self._defer(record, event, str(error))
            return
        finally:
            event.live = False
        self.set_stage(record, RecordStage.APPLIED)
        self._has_suspect |= self._count_failed_attempts(record) is not None
        self._gate.progress.set()

    def _try_add_rows(self, work: RecordWork, event: RecordEvent) -> bool:
        agent = work.at.agent
        culprits = FailureOffsetRange.from_offset(event.batch.partition, event.offset)
        in_flight = DeliveredRecords(event.batch, culprits, is_finished=False, record=event)
        reader = StreamReader(lambda: in_flight, agent=agent.name)
        return not any(self.dispatcher.try_add(agent.sinks, e, reader) for e in work.effects.rows)

    def _defer(self, record: PendingRecord, event: RecordEvent, reason: str) -> None:
        """Take back what was applied of a record, and leave the record for its turn."""
        gate, work = self._gate, record.work
        gate.excluded_records.add(event)
        if not self.failures.is_attempt_void:
            work.in_turn_until_s = math.inf
            work.at.agent.on_change(record)
        if not event.has_no_sends_or_writes:
            mark_attempt_uncommittable(gate, StaleAttempt(f"{work.at.agent.name}: {reason}"))
        if gate.rejected is not None:
            self.failures.inbox.on_send_rejected(gate.rejected)

    # -- in turn --

    async def finish(self, record: PendingRecord, reader: StreamReader) -> None:
        """Complete the record that ``reader`` has in flight, so that its offset can commit."""
        work, agent = record.work, record.work.at.agent
        while record.stage is RecordStage.BUFFERED and self.contention.is_in_use(  # noqa: ASYNC110
            work.effects.tables
        ):
            await asyncio.sleep(BUSY_S)
        if agent.marks.try_remove(work.run, work.index) and record.stage < RecordStage.APPLIED:
            self.set_stage(record, RecordStage.DONE)
        if record.stage >= RecordStage.APPLIED:
            return
        if record.stage is not RecordStage.BUFFERED or not self.check_reads(record):
            error = StaleAttempt(f"An entry that {agent.name} has read was changed meanwhile.")
            mark_attempt_uncommittable(self._gate, error)
            raise error
        work.in_turn_until_s = math.inf
        _apply_writes_and_sends(work.effects)
        for row in work.effects.rows:
            if left := self.dispatcher.try_add(agent.sinks, row, reader):
                await self.dispatcher.add(left, row, reader)
        self.set_stage(record, RecordStage.APPLIED)

    # -- the end of an epoch --

    def write_marks(self) -> None:
        """Add the marks to the transaction, which takes no further records (INV-EPOCH-3)."""
        for marks in self.marks:
            marks.write()

    def on_commit(self, ended: EpochEnded) -> None:
        del ended
        self._has_suspect = False
        applied, self._applied = self._applied, []
        for record in applied:
            record.stage = RecordStage.DONE
            del record.work.effects

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self._has_suspect = False
        for marks in self.marks:
            marks.on_abort()
        for work in [each.work for each in self._applied]:
            work.aborts += 1
            if work.aborts >= _ABORTS_MAX:
                until_s = env.monotonic() + RETRY_BACKOFF_S_MAX * work.aborts
                work.in_turn_until_s = max(work.in_turn_until_s, until_s)
        self.take_back({each.work.at for each in self._applied})

    def take_back(self, partitions: Collection[object]) -> None:
        """Buffer the uncommitted records of some `PendingPartition` objects again."""
        undone = [each for each in self._applied if each.work.at in partitions]
        self._applied = [each for each in self._applied if each.work.at not in partitions]
        for record in undone:
            record.stage = RecordStage.BUFFERED
        self.buffered = BufferedRecords([*undone, *self.buffered.records])


def _apply_writes_and_sends(effects: BufferedEffects) -> None:
    for entry in effects.reads.values():
        entry.table.part_for_read(entry.key)  # The dataflow graph learns of the read.
    for send in effects.sends:
        send()
    for entry in effects.writes.values():
        entry.table.part_for_write(entry.key).write_row(entry.key, entry.row)
