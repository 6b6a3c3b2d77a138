"""Prepares the tables that follow a topic, in as many transactions as that takes.

A table can need two passes over a partition; see `tasks.table_passes`.

- All readers of a partition share one offset, so a table that is added to an application, or added
  again, has *missed* the earlier records. `OffsetBackupRecord.tables` lists the complete tables.
- At a table's first start, each key gets its *first value*; see `ordering.initial_loads`.

A background job reads the records. They are written when an epoch opens, because no record is in
flight then, and they stay in memory until that epoch has committed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.order.sort_state import LAST_KEY, SortState
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.failures.queue_room import QueueLimitTooLow
from onceflow.engine.intake.schema_prefetch import fetch_missing_schemas
from onceflow.engine.ordering.sort_buffer import Row, SortBuffer, get_offset, to_rows, to_run
from onceflow.engine.tasks.table_passes import FirstValuesPass, MissedRecordsPass, TablePass
from onceflow.environment import Event, env
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.ordering.initial_loads import InitialLoads
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.tasks.unreadable_records import UnreadableRecordHandler
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

STEP_RECORDS_MAX: Final = 200_000
"""How many records are read at a time, and written in one transaction.

At the limit, that takes about 100 MB and two seconds.
"""

_STEP_BYTES_MAX: Final = 64 << 20
"""The same limit for large records."""

_RUN_RECORDS_MAX: Final = 1_000
"""How many records are written in one piece. Aborts can reduce a transaction to one piece."""


class BackfillRange(NamedTuple):
    """The records of a partition that some tables have missed.

    Fields:
        sort_state: Says which of the ``offsets`` were consumed, if the partition is sorted.
        followed: The names of the tables that followed the partition when it was last owned.
    """

    tables: list[StoredTable]
    offsets: range
    sort_state: SortState | None
    followed: Collection[str]


@dataclass(eq=False, kw_only=True)
class TableBackfill(EpochListener):
    """Runs the passes of a worker's partitions, one at a time for each partition.

    Fields:
        list_tables: Returns the tables that follow a partition.
        get_sort_state: Returns the committed state of a sorted partition.
    """

    context: WorkerContext
    clients: KafkaClients
    topic_registry: TopicRegistry
    graph: DataflowGraph
    inbox: CommitEventInbox
    loads: InitialLoads
    unreadable: UnreadableRecordHandler
    list_tables: Callable[[Partition], list[StoredTable]]
    get_sort_state: Callable[[Partition], SortState | None]

    def __post_init__(self) -> None:
        self._inputs = self.loads.inputs
        self._passes: dict[Partition, TablePass] = {}
        self._reading: asyncio.Task[None] | None = None
        self._step_records = STEP_RECORDS_MAX
        self._awaiting_room: set[Partition] = set()
        """The partitions whose passes pause, because a dead letter is too large."""

    # -- beginning and end --

    async def take_over(self, missed: Mapping[Partition, BackfillRange]) -> None:
        """Read the first step, so that a table of usual size is complete in the first epoch."""
        self._drop_lost_passes()
        passes: list[TablePass] = [
            MissedRecordsPass(
                context=self.context,
                at=self._inputs[partition],
                tables=each.tables,
                unread=each.offsets,
                includes=each.sort_state.is_done if each.sort_state else lambda *_: True,
                buffer=self._create_buffer(partition),
                unreadable=self.unreadable,
                followed=each.followed,
            )
            for partition, each in missed.items()
        ]
        await self._read_step(passes)
        for each in passes:
            self._passes[each.at.partition] = each
            self._hold_records(each)

    def _hold_records(self, missed: TablePass) -> None:
        is_global = any(table.is_global for table in missed.tables)
        self._inputs.backfilling[missed.at.partition] = is_global

    def _begin_first_values(self, partition: Partition) -> None:
        at = self._inputs[partition]
        load = at.progress.load
        start = self.inbox.machine.committed_offsets[partition]
        state = self.get_sort_state(partition) or SortState(start, start, ())
        tables = [
            each
            for each in self.list_tables(partition)
            if each.is_merged_if_shared and self.loads.is_looked_up(each.name)
            if each.name not in self.context.upgrade_policy.frozen_tables
        ]
        self._passes[partition] = FirstValuesPass(
            context=self.context,
            at=at,
            tables=tables,
            unread=range(state.start, load.end) if tables else range(0),
            includes=lambda key, offset: (
                load.includes(offset, key) and not state.is_done(key, offset)
            ),
            buffer=self._create_buffer(partition),
            start=start,
        )

    def _create_buffer(self, partition: Partition) -> SortBuffer | None:
        if partition.topic not in self.graph.order.sorted_topics:
            return None
        return SortBuffer(Path(self.context.app.conf.appdir), self._get_buffer_bytes)

    def _get_buffer_bytes(self) -> int:
        return env.limit("sort_buffer_bytes", _STEP_BYTES_MAX // max(1, len(self._inputs)))

    def _drop_lost_passes(self) -> None:
        for partition, each in [*self._passes.items()]:
            if self._inputs.get(partition) is not each.at:
                del self._passes[partition]
                if each.buffer is not None:
                    each.buffer.close()

    def _finish_committed_passes(self) -> None:
        for partition, each in [*self._passes.items()]:
            if each.is_read and not (each.ready or each.written):
                del self._passes[partition]
                if isinstance(each, FirstValuesPass):
                    self.loads.finish(partition, each.start)
                else:
                    self._inputs.backfilling.pop(partition, None)

    def is_pending(self, table: StoredTable, partition: Partition) -> bool:
        """Return whether ``table`` has missed records of ``partition`` that are not committed."""
        found = self._passes.get(partition)
        return isinstance(found, MissedRecordsPass) and table in found.tables

    # -- epochs --

    def on_epoch_opened(self) -> None:
        """Write the next step. The last one is committed, unless `on_abort` has taken it back."""
        self._drop_lost_passes()
        for each in self._passes.values():
            each.written.clear()
        self._finish_committed_passes()
        for partition in self.loads.list_awaited_loads():
            if partition not in self._passes:
                self._begin_first_values(partition)
        self._finish_committed_passes()
        held = {partition for partition, each in self._passes.items() if each.at.is_held_by_sink}
        self._awaiting_room &= held
        passes = [e for p, e in self._passes.items() if p not in self._awaiting_room]
        self._write_step(passes)
        is_idle = self._reading is None or self._reading.done()
        if is_idle and not any(e.ready for e in passes) and not all(e.is_read for e in passes):
            self._reading = self.inbox.spawn(self._read_step(passes))

    def _write_step(self, passes: list[TablePass]) -> None:
        records_left = self._step_records
        for each in passes:
            while each.ready and records_left > 0:
                records_left -= len(each.ready[0])
                each.write(each.ready.popleft())
            if each.is_read and not each.ready:
                self._inputs.backfilling.pop(each.at.partition, None)
        cause = self.unreadable.dead_letters.sender.gate.rejected
        if isinstance(cause, QueueLimitTooLow):
            self._awaiting_room.add(cause.partition)

    def on_commit(self, ended: EpochEnded) -> None:
        del ended
        self._step_records = min(self._step_records + _RUN_RECORDS_MAX, STEP_RECORDS_MAX)

    def on_abort(self, ended: EpochEnded) -> None:
        """Take the last step back, and halve it, since its size may have caused the abort."""
        del ended
        self._drop_lost_passes()
        if records := sum([len(run) for each in self._passes.values() for run in each.written]):
            self._step_records = max(records // 2, 1)
        for each in self._passes.values():
            each.ready.extendleft(reversed(each.written))
            each.written.clear()
            if isinstance(each, MissedRecordsPass):
                self._hold_records(each)

    # -- reading --

    async def _read_step(self, passes: list[TablePass]) -> None:
        """Make further records ready. A pass changes only at the end, in one piece."""
        ranges = {each.at.partition: each.unread for each in passes if each.unread}
        polled, positions = await self.clients.retry_transient_errors(partial(self._read, ranges))
        for run in polled:
            await fetch_missing_schemas(self.context, self.topic_registry.schema_topics, run)
        records_max = STEP_RECORDS_MAX // max(1, len(passes))
        for each in passes:
            partition = each.at.partition
            if self._inputs.get(partition) is not each.at:
                continue
            for run in [run for run in polled if run.partition == partition]:
                rows = [e for e in to_rows(run) if e[1] in each.unread and each.includes(*e[:2])]
                if each.buffer is None:
                    self._add_ready_rows(each, rows)
                else:
                    each.buffer.add(sorted(rows))
            each.unread = range(positions.get(partition, each.unread.stop), each.unread.stop)
            if each.buffer is not None and not each.unread:
                self._add_sorted_rows(each, each.buffer, records_max)

    def _add_sorted_rows(self, target: TablePass, buffer: SortBuffer, records_max: int) -> None:
        records = 0
        size_bytes = 0
        while records <= records_max and size_bytes <= self._get_buffer_bytes():
            if not (rows := buffer.pop(LAST_KEY, math.inf)):
                return
            records += len(rows)
            size_bytes += self._add_ready_rows(target, rows)

    def _add_ready_rows(self, target: TablePass, rows: list[Row]) -> int:
        """Return the size of the rows in bytes."""
        size = min(_RUN_RECORDS_MAX, STEP_RECORDS_MAX)
        parts = [rows[start : start + size] for start in range(0, len(rows), size)]
        runs = [to_run(target.at.partition, each, [*map(get_offset, each)]) for each in parts]
        for run in runs:
            assign_event_times(run, self.topic_registry.time_extractors)
        target.ready.extend(runs)
        return sum([run.size_bytes for run in runs])

    async def _read(
        self, ranges: Mapping[Partition, range]
    ) -> tuple[list[RecordRun], dict[Partition, int]]:
        """Return one step's records, and the offsets at which the next step begins."""
        runs: list[RecordRun] = []
        records_left = STEP_RECORDS_MAX
        bytes_left = _STEP_BYTES_MAX

        def collect(run: RecordRun) -> bool:
            nonlocal records_left, bytes_left
            if run.offsets[0] < ranges[run.partition].stop:
                runs.append(run)
                records_left -= len(run)
                bytes_left -= run.size_bytes
            return records_left <= 0 or bytes_left <= 0

        return runs, await self.read_ranges(ranges, collect)

    async def read_ranges(
        self, ranges: Mapping[Partition, range], on_run: Callable[[RecordRun], bool | None]
    ) -> dict[Partition, int]:
        """Call ``on_run`` on another thread with these records, and perhaps with later ones.

        If it returns True, the current poll is the last. Return the offsets that were reached.
        """
        if not ranges:
            return {}
        stopping = env.event()
        thread = asyncio.ensure_future(asyncio.to_thread(self._poll, ranges, on_run, stopping))
        try:
            return await asyncio.shield(thread)
        except asyncio.CancelledError:
            stopping.set()
            await asyncio.wait({thread})
            raise

    def _poll(
        self,
        ranges: Mapping[Partition, range],
        on_run: Callable[[RecordRun], bool | None],
        stopping: Event,
    ) -> dict[Partition, int]:
        reader = self.clients.open_reader({p: each.start for p, each in ranges.items()})
        reader.stops = {partition: each.stop for partition, each in ranges.items()}
        reader.skips_deleted = True
        try:
            while not stopping.is_set() and any(
                reader.position(partition) < each.stop for partition, each in ranges.items()
            ):
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    if on_run(run):
                        stopping.set()
            return {partition: reader.position(partition) for partition in ranges}
        finally:
            reader.close()
