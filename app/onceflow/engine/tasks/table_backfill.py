"""Fills a new materialized table with records that were consumed before it existed.

All agents and tables that read a partition share one consumer offset. A new table would therefore
lack the records that were already processed. The same is true of a table that was removed from the
application and later added again.

The worker reads the missed records when it is assigned the partition, and writes them all to the
table in its first transaction. If that transaction aborts, the next transaction writes them again.
The tables that have missed no records are listed in `OffsetBackupRecord.tables`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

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
    from onceflow.kafka.changelog_reader import ChangelogReader

log = EventLogger(__name__)

BACKFILL_RECORDS_MAX: Final = 200_000
"""The maximum number of records to backfill when a worker takes over partitions.

The records are written in one transaction, and stay in memory until it commits. At the limit, that
takes about 100 MB and two seconds.
"""

_UNREADABLE: Final = (DecodeError, DeserializationError, SerializationError, TypeError, ValueError)


class BackfillRange(NamedTuple):
    """A range of offsets, ``[since, until)``, that must be backfilled into ``tables``."""

    tables: list[Any]
    since: int
    until: int


def _split_into_backfill_chunks(run: RecordRun, until: int, app_id: str) -> Iterator[BackfillChunk]:
    """Split the records below the offset ``until`` into batches for a backfill.

    Records that are addressed to other applications are skipped.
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
        )
        yield BackfillChunk(pop_readers_header(run), batch, below - len(timed))


class TableBackfill(EpochListener):
    """Fills new materialized tables with the records that the app has already consumed.

    The records are written again after each abort, until a transaction commits them.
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
        """Read the records that new tables need for their backfill into memory.

        `write_to_tables` later writes the records to the tables.
        """
        if not missed:
            return
        stopping = env.event()
        thread = asyncio.ensure_future(
            asyncio.to_thread(self._poll_missed_records, missed, stopping)
        )
        try:
            batches = await asyncio.shield(thread)
        except asyncio.CancelledError:
            stopping.set()
            await asyncio.wait({thread})
            raise
        for partition, each in missed.items():
            self._inputs[partition].missed = BackfillRecords(each.tables, batches[partition])

    def _poll_missed_records(
        self, missed: Mapping[Partition, BackfillRange], stopping: Event
    ) -> dict[Partition, list[BackfillChunk]]:
        found: dict[Partition, list[BackfillChunk]] = {partition: [] for partition in missed}
        reader = self._open_reader({partition: each.since for partition, each in missed.items()})
        try:
            while not stopping.is_set() and any(
                reader.position(partition) < each.until for partition, each in missed.items()
            ):
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    assign_event_times(run, self._times)
                    until = missed[run.partition].until
                    found[run.partition] += _split_into_backfill_chunks(run, until, self._app_id)
        finally:
            reader.close()
        return found

    async def write_to_tables(self) -> None:
        """Write the records that were read for the backfill into their tables.

        Call this before processing starts, and again after each abort.
        """
        for partition, at in list(self._inputs.items()):
            tables, pieces = at.missed or ((), ())
            for table in tables:
                await _backfill_table(table, partition, pieces)

    def is_pending(self, table: Any, partition: Partition) -> bool:
        """Return whether a table's backfill from a partition has not been committed yet."""
        at = self._inputs.get(partition)
        return at is not None and at.missed is not None and table in at.missed.tables

    def on_commit(self, ended: EpochEnded) -> None:
        """Discard the backfilled records, because they are now committed to the tables."""
        del ended
        for at in self._inputs.values():
            at.missed = None


async def _backfill_table(
    table: Any, partition: Partition, pieces: Iterable[BackfillChunk]
) -> None:
    """Write the earlier records of a partition into a table."""
    unreadable = 0
    for only, batch, untimed in pieces:
        if not only or materializer_agent_name(table.name) in only:
            unreadable += _write_batch(table, batch) + untimed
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


def _write_batch(table: Any, batch: RecordBatch) -> int:
    """Write a batch to a table, and return the number of records that cannot be decoded."""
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
