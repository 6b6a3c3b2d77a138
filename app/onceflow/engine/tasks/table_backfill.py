"""Fills a new materialized table with records that were consumed before it existed.

All agents and tables that read a partition share one consumer offset. A table that is
added to an existing application starts at that offset, and so misses the earlier records.
A table that is removed and later added again misses records in the same way.

When a worker is assigned the partition, it reads the missed records, and writes them all
to the table in its first transaction. If that transaction aborts, the next one writes them
again. `OffsetBackupRecord.tables` lists the tables that are complete and need no backfill.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from faust.exceptions import DecodeError

from onceflow.columns.record_batch import RecordBatch
from onceflow.engine.execution.batch_slicing import split_record_run
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.timestamp_extraction import assign_event_times
from onceflow.engine.execution.uncommitted_records import BackfillChunk, BackfillRecords
from onceflow.engine.failures.dead_letters import (
    count_leading_same_recipients,
    is_for_other_app,
    pop_readers_header,
)
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.topic_materialization import materializer_agent_name
from onceflow.environment import Event, env
from onceflow.errors import DeserializationError, SerializationError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.execution.input_partition import InputPartitions
    from onceflow.engine.execution.timestamp_extraction import TimestampExtractor
    from onceflow.engine.execution.topic_subscription import SubscribedTopic
    from onceflow.kafka.changelog_reader import ChangelogReader

log = EventLogger(__name__)

BACKFILL_RECORDS_MAX: Final = 200_000
"""The maximum number of records to backfill when a worker takes over partitions.

The records are written in one transaction, and stay in memory until it commits. At the limit, that
takes about 100 MB and two seconds.
"""

_UNREADABLE: Final = (DecodeError, DeserializationError, SerializationError, TypeError, ValueError)


class BackfillRange(NamedTuple):
    """A range of input records that some tables have missed.

    The range covers the offsets ``[since, until)`` of one input partition.
    """

    tables: list[StoredTable]
    since: int
    until: int


def _split_into_backfill_chunks(run: RecordRun, until: int, app_id: str) -> Iterator[BackfillChunk]:
    """Split the records of ``run`` below the offset ``until`` into chunks for a backfill.

    A backfill reads earlier records again to fill a newly declared table. Each chunk holds
    consecutive records that are addressed to the same agents. Records that are addressed to
    an application other than ``app_id`` are skipped.
    """
    rest: RecordRun | None = run
    while rest is not None:
        run, rest = split_record_run(rest, count_leading_same_recipients(rest))
        if is_for_other_app((app_id, ""), run):
            continue
        below = bisect_left(run.offsets, until)
        timed = [index for index in range(below) if run.offsets[index] not in run.untimed]
        batch = RecordBatch(
            *run.partition,
            [run.keys[index] for index in timed],
            [run.values[index] for index in timed],
            [run.offsets[index] for index in timed],
            [run.event_times[index] for index in timed],
            run.headers and [run.headers[index] for index in timed],
        )
        yield BackfillChunk(pop_readers_header(run), batch, below - len(timed))


class TableBackfill(EpochListener):
    """Fills a newly added materialized table with the records that it has missed.

    These are the records that the application consumed before the table existed. They stay in
    memory until a transaction commits them, so that they can be written again after an abort.
    """

    def __init__(
        self,
        open_reader: Callable[[Mapping[Partition, int]], ChangelogReader],
        times: Mapping[str, TimestampExtractor],
        app_id: str,
        inputs: InputPartitions,
    ) -> None:
        """Create the backfill, without reading any records yet.

        Args:
            open_reader: Opens a Kafka reader at the given offsets.
            times: Maps topic names to their timestamp extractors (`TopicRegistry.time_extractors`).
            app_id: This application's id. Records addressed to other applications are skipped.
            inputs: This worker's input partitions.
        """
        self._open_reader = open_reader
        self._times = times
        self._app_id = app_id
        self._inputs = inputs

    async def read_missed_records(self, missed: Mapping[Partition, BackfillRange]) -> None:
        """Read into memory the records that new tables need for their backfill.

        `write_to_tables` later writes the records to the tables.
        """
        found: dict[Partition, list[BackfillChunk]] = {partition: [] for partition in missed}

        def collect(run: RecordRun) -> None:
            assign_event_times(run, self._times)
            until = missed[run.partition].until
            found[run.partition] += _split_into_backfill_chunks(run, until, self._app_id)

        await self.read_ranges({p: range(at.since, at.until) for p, at in missed.items()}, collect)
        for partition, each in missed.items():
            self._inputs[partition].missed = BackfillRecords(each.tables, found[partition])

    async def read_ranges(
        self, ranges: Mapping[Partition, range], on_run: Callable[[RecordRun], None]
    ) -> None:
        """Call ``on_run`` on another thread with these records, and perhaps with later ones."""
        if not ranges:
            return
        stopping = env.event()
        thread = asyncio.ensure_future(asyncio.to_thread(self._poll, ranges, on_run, stopping))
        try:
            await asyncio.shield(thread)
        except asyncio.CancelledError:
            stopping.set()
            await asyncio.wait({thread})
            raise

    def _poll(
        self,
        ranges: Mapping[Partition, range],
        on_run: Callable[[RecordRun], None],
        stopping: Event,
    ) -> None:
        reader = self._open_reader({partition: each.start for partition, each in ranges.items()})
        reader.stops = {partition: each.stop for partition, each in ranges.items()}
        try:
            while not stopping.is_set() and any(
                reader.position(partition) < each.stop for partition, each in ranges.items()
            ):
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    on_run(run)
        finally:
            reader.close()

    async def write_to_tables(self) -> None:
        """Write the records that new tables have missed into those tables.

        The records must already have been read from Kafka. Call this before processing starts.
        Call it again after each abort, because an abort discards the writes.
        """
        for partition, at in list(self._inputs.items()):
            tables, pieces = at.missed or ((), ())
            for table in tables:
                await _backfill_table(table, partition, pieces)

    def is_pending(self, table: StoredTable, partition: Partition) -> bool:
        """Return whether ``table`` still has to be backfilled from ``partition``.

        A backfill stays pending until the transaction that writes it has committed.
        """
        at = self._inputs.get(partition)
        return at is not None and at.missed is not None and table in at.missed.tables

    def on_commit(self, ended: EpochEnded) -> None:
        """Discard the backfilled records, because they are now committed to the tables."""
        del ended
        for at in self._inputs.values():
            at.missed = None


async def _backfill_table(
    table: StoredTable, partition: Partition, pieces: Iterable[BackfillChunk]
) -> None:
    """Fill a new table with the records of ``partition`` that the table has missed.

    Records that cannot be deserialized are skipped, and a warning reports their number.
    """
    unreadable, follower = 0, materializer_agent_name(table.name)
    selection = cast("SubscribedTopic", table.app.agents[follower].channel).selection
    for only, batch, untimed in pieces:
        if not only or follower in only:
            selected, others = batch, 0
            if selection is not None:
                selected = selection.filter_batch(batch)
                others = sum(selection.excludes(batch, index) for index in range(len(batch)))
            failed = len(batch) - len(selected) - others
            unreadable += _write_batch(table, selected) + untimed + failed
        await asyncio.sleep(0)
    if unreadable:
        log.warning(
            LogEvent.TABLE_BEGINS_LATE,
            table=table.name,
            partition=f"{partition.topic}-{partition.number}",
            records=unreadable,
            meaning="these earlier records could not be deserialized, so they are missing from "
            "the table",
        )


def _write_batch(table: StoredTable, batch: RecordBatch) -> int:
    """Write a batch to a table, skipping the records that cannot be decoded.

    Return the number of skipped records.
    """
    if not len(batch):
        return 0
    try:
        table.apply_changes(table.parts[batch.partition], batch)
    except _UNREADABLE:
        if len(batch) == 1:
            return 1
        half = len(batch) // 2
        return _write_batch(table, batch[:half]) + _write_batch(table, batch[half:])
    return 0
