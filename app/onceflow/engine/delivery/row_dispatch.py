"""Passes the values that agents yield to their two-phase and outbox sinks.

A sink may reject a value only because its table was altered. So a load of the table's columns must
confirm each rejection; see `column_loads`, and ``sinks/sql_table.py`` for the sinks' part.

An earlier load misses a change that the agent itself has just made. Such a confirmation is
therefore *provisional*: one more load precedes the commit, and the transaction is aborted unless
the columns are the same. Only a held partition, whose loads are too slow for that, gets a warning.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, NoReturn, cast

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch
from onceflow.engine.delivery.column_loads import ColumnLoader
from onceflow.engine.delivery.two_phase_participants import (
    ColumnKnowledge,
    TwoPhaseSinkSet,
    UnconfirmedRejectionError,
)
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.execution.stream_reader import (
    DeliveredRecords,
    FailureOffsetRange,
    StreamReader,
)
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, StaleAttempt
from onceflow.ids import MIN_OFFSET, OnRetriesExhausted, Partition
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.limits import FINISH_S_MAX
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import Participant
from onceflow.sinks.sql_table import RefreshNeededError, SqlTableSink

if TYPE_CHECKING:
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.delivery.upsert_keys import UpsertKeys
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.intake.record_intake import RecordIntake

type _Sink = Participant | OutboxSink


class RowDispatcher(EpochListener):
    """Passes yielded values to sinks, in the order in which they were yielded."""

    def __init__(
        self,
        participants: TwoPhaseSinkSet,
        outboxes: OutboxSinks,
        intake: RecordIntake,
        pauser: CallbackPauser,
        upserts: UpsertKeys,
    ) -> None:
        self.upserts = upserts
        self.pauser = pauser
        self.provisional: dict[ColumnLoader, int] = {}
        """The loaders with provisional rejections, and their ``changes`` at the first one."""
        self._participants = participants
        self._outboxes = outboxes
        self._intake = intake
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._loaders: dict[str, ColumnLoader] = {}

    def try_add(
        self, sinks: Sequence[_Sink], value: object, reader: StreamReader
    ) -> Sequence[_Sink]:
        """Pass a value to sinks without waiting. Return the sinks that are left for `add`."""
        if self._waiting:
            # The value could otherwise overtake an earlier row with the same key.
            return sinks
        for sink in sinks:
            try:
                self._add_to_sink(sink, value, reader, ColumnKnowledge.CACHED)
            except UnconfirmedRejectionError:
                return sinks[sinks.index(sink) :]
        return ()

    async def add(
        self, sinks: Sequence[_Sink], value: object, reader: StreamReader, *, skips: bool = False
    ) -> None:
        """Pass a value to sinks, after any values that are waiting.

        ``skips`` tells that the caller gives up a rejected record without other effects in the open
        transaction, so that an abort undoes the rejection.

        Raises:
            SerializationError: a sink rejects the value, and not because of outdated columns.
            StaleAttempt: the transaction is aborted, and the record waits for a load.
            ParticipantUnavailable: the row of a callback has to wait for a load.
        """
        since_s = env.monotonic()
        self._waiting += 1
        try:
            async with self._turn:
                for sink in sinks:
                    await self._add_or_reject(sink, value, reader, since_s, skips=skips)
        finally:
            self._waiting -= 1

    async def _add_or_reject(
        self, sink: _Sink, value: object, reader: StreamReader, since_s: float, *, skips: bool
    ) -> None:
        is_loaded: bool | None = None
        while True:
            try:
                return self._add_to_sink(sink, value, reader, ColumnKnowledge.CACHED)
            except UnconfirmedRejectionError as rejection:
                loader, error = self._get_loader(sink, rejection.sink), rejection.error
            if not isinstance(error, RefreshNeededError) and (
                is_loaded or self._try_confirm(loader, reader, skips=skips)
            ):
                raise error
            if is_loaded is False:
                if loader.can_hold:
                    self._hold(loader, reader, error)
                return self._add_to_sink(sink, value, reader, ColumnKnowledge.UNAVAILABLE)
            is_loaded = await loader.try_load(since_s)

    def _add_to_sink(
        self, sink: _Sink, value: object, reader: StreamReader, columns: ColumnKnowledge
    ) -> None:
        if (watch := self.upserts[sink.name]) is not None:
            watch.require_record_key(reader.get_in_flight())
        if isinstance(sink, Participant):
            records = self._participants.rows.add(sink, value, reader, columns)
        else:
            records = self._outboxes.send_rows(sink, value, reader, columns)
        if watch is not None:
            watch.add(value, records)

    def _try_confirm(self, loader: ColumnLoader, reader: StreamReader, *, skips: bool) -> bool:
        """Return whether a load that began before a value was yielded confirms its rejection."""
        records = cast("DeliveredRecords", reader.get_in_flight())
        origin = self._find_origin(records)
        if not loader.covers(origin, records.batch.run):
            return False
        action = self._intake.isolation.policy.get_options(reader.agent).action
        stops = action is OnRetriesExhausted.STOP
        is_callback = isinstance(records.batch, CallbackRowBatch)
        if is_held := loader.try_confirm_held(origin, is_callback=is_callback):
            if stops:
                loader.request()  # This policy retries the row of a callback.
        elif stops or not loader.is_recent:
            return False
        if stops or records.culprits.records > 1:
            return True  # No record is given up yet.
        if is_held:
            loader.review_later()
        elif skips and records.record.has_no_sends_or_writes:
            self.provisional.setdefault(loader, loader.changes)
        else:
            return False
        return True

    def _find_origin(self, records: DeliveredRecords) -> list[FailureOffsetRange]:
        """Return the newest records that can have led to a row."""
        if not isinstance(records.batch, CallbackRowBatch):
            return [records.culprits]
        origin: list[FailureOffsetRange] = []
        pause = self.pauser.build_pause(records.batch.task, records.batch.partition.topic)
        for partition in sorted(each for each in pause if isinstance(each, Partition)):
            read = [
                each.get_reached_offset(partition) for each in self._intake.get_cursors(partition)
            ]
            end = min(
                max(read, default=MIN_OFFSET), self._intake.inputs[partition].progress.reached
            )
            origin.append(FailureOffsetRange(partition, end, end, 0))
        return origin

    def _hold(self, loader: ColumnLoader, reader: StreamReader, rejection: Exception) -> NoReturn:
        records = cast("DeliveredRecords", reader.get_in_flight())
        is_callback = isinstance(records.batch, CallbackRowBatch)
        loader.hold(self._find_origin(records), is_callback=is_callback)
        self._intake.count_ready_for_columns = self._count_deliverable
        reason = f"{rejection}. Its record waits until the catalog confirms the schema."
        if is_callback:
            raise ParticipantUnavailable(reason)
        error = StaleAttempt(reason)
        self._intake.inbox.post(ev.RewindRequested(records.batch.attempt_id))
        mark_attempt_uncommittable(self._intake.gate, error)
        raise error

    def _count_deliverable(self, at: InputPartition) -> int:
        return min([each.count_deliverable(at.queue[0].run) for each in self._loaders.values()])

    def _get_loader(self, sink: _Sink, table: SqlTableSink) -> ColumnLoader:
        if sink.name not in self._loaders:
            load = partial(self._load_columns, sink, table)
            self._loaders[sink.name] = ColumnLoader(sink.name, table, load, self._intake)
        return self._loaders[sink.name]

    async def _load_columns(self, sink: _Sink, table: SqlTableSink) -> None:
        refresh = table.refresh_columns
        if table.can_refresh_concurrently:
            thread = BlockingCallThread(f"onceflow-{sink.name}-columns")
            try:
                await thread.run(refresh, timeout_s=math.inf)  # The sink has its own timeout.
            finally:
                thread.stop()
        elif isinstance(sink, Participant):
            await self._participants.handles[sink.name].call(refresh, timeout_s=FINISH_S_MAX)
        else:  # It may wait behind a long write. The writer's own calls detect a stuck thread.
            await self._outboxes.appliers[sink.name].call_sink(refresh, timeout_s=math.inf)

    async def verify_rejections(self) -> bool:
        """Return whether the transaction's provisional rejections stand, so that it may commit."""
        since_s = env.monotonic()
        for loader, changes in [*self.provisional.items()]:
            if not await loader.try_load(since_s) or loader.changes != changes:
                return False
        return True

    def on_commit(self, ended: EpochEnded) -> None:
        self.on_abort(ended)
        for loader in self._loaders.values():
            loader.release_holds()

    def on_abort(self, ended: EpochEnded) -> None:
        del ended
        self.provisional.clear()
        self.upserts.discard_rows()
