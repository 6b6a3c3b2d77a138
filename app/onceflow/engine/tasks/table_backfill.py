"""Records of followed topics that were read while the table was missing.

A partition has one position for all of its readers. So a table that is new, or comes back after a
program without it ran, would lack the records that other readers processed meanwhile. The takeover
reads them, and the task's first epoch writes all of them into the table; after an abort the next
attempt does. `KeptPosition.tables` names the tables that lack none.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from faust.exceptions import DecodeError

from onceflow.columns.batch import RecordBatch
from onceflow.engine.execution.batch_slicing import split
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.timestamp_extraction import take_times
from onceflow.engine.execution.uncommitted_records import Missed, Piece
from onceflow.engine.failures.dead_letters import alike, is_for_another, take_readers
from onceflow.engine.stores.topic_materialization import follower_of
from onceflow.environment import Event, env
from onceflow.errors import DeserializationError, SerializationError
from onceflow.ids import Partition
from onceflow.kafka.records import Run
from onceflow.limits import RESTORE_POLL_RECORDS, RESTORE_POLL_S
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.execution.input_partition import Inputs
    from onceflow.engine.execution.timestamp_extraction import TopicTime
    from onceflow.kafka.changelog_reader import ChangelogReader

log = EventLogger(__name__)

EARLIER_RECORDS_MAX: Final = 200_000
"""Records that a takeover reads for new tables. They are in one epoch, and in memory until it is
committed: some 100 MB, and two seconds."""

_UNREADABLE: Final = (DecodeError, DeserializationError, SerializationError, TypeError, ValueError)


class Lack(NamedTuple):
    """What tables have missed of a partition: the records from ``since`` up to before ``until``."""

    tables: list[Any]
    since: int
    until: int


def _pieces(run: Run, until: int, app_id: str) -> Iterator[Piece]:
    """Yield the records of a run below an offset, without those for other applications."""
    rest: Run | None = run
    while rest is not None:
        run, rest = split(rest, alike(rest))
        if is_for_another((app_id, ""), run):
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
        yield Piece(take_readers(run), batch, below - len(timed))


class Earlier(EndsWithEpoch):
    """Earlier records of new tables, until they are committed."""

    def __init__(
        self,
        open_reader: Callable[[Mapping[Partition, int]], ChangelogReader],
        times: Mapping[str, TopicTime],
        app_id: str,
        inputs: Inputs,
    ) -> None:
        """``times`` is `TopicRegistry.times`; ``inputs`` are those of this worker."""
        self._open_reader = open_reader
        self._times = times
        self._app_id = app_id
        self._inputs = inputs

    async def read(self, missed: Mapping[Partition, Lack]) -> None:
        """Read the records that tables have missed; `write` adds them to the tables."""
        if not missed:
            return
        stopping = env.event()
        thread = asyncio.ensure_future(asyncio.to_thread(self._read, missed, stopping))
        try:
            batches = await asyncio.shield(thread)
        except asyncio.CancelledError:
            stopping.set()
            await asyncio.wait({thread})
            raise
        for partition, each in missed.items():
            self._inputs[partition].missed = Missed(each.tables, batches[partition])

    def _read(
        self, missed: Mapping[Partition, Lack], stopping: Event
    ) -> dict[Partition, list[Piece]]:
        found: dict[Partition, list[Piece]] = {partition: [] for partition in missed}
        reader = self._open_reader({partition: each.since for partition, each in missed.items()})
        try:
            while not stopping.is_set() and any(
                reader.position(partition) < each.until for partition, each in missed.items()
            ):
                for run in reader.poll(RESTORE_POLL_RECORDS, RESTORE_POLL_S):
                    take_times(run, self._times)
                    until = missed[run.partition].until
                    found[run.partition] += _pieces(run, until, self._app_id)
        finally:
            reader.close()
        return found

    async def write(self) -> None:
        """Write everything into the tables. Call it before the first record, and after an abort."""
        for partition, at in list(self._inputs.items()):
            tables, pieces = at.missed or ((), ())
            for table in tables:
                await _write(table, partition, pieces)

    def is_due(self, table: Any, partition: Partition) -> bool:
        """Return whether a table still lacks records of a partition."""
        at = self._inputs.get(partition)
        return at is not None and at.missed is not None and table in at.missed.tables

    def committed(self, ended: EpochEnded) -> None:
        """Forget the records, which are in the tables now."""
        del ended
        for at in self._inputs.values():
            at.missed = None


async def _write(table: Any, partition: Partition, pieces: Iterable[Piece]) -> None:
    """Write the earlier records of a partition into a table."""
    unreadable = 0
    for only, batch, untimed in pieces:
        if not only or follower_of(table.name) in only:
            unreadable += _bring(table, batch) + untimed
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


def _bring(table: Any, batch: RecordBatch) -> int:
    """Write a batch into a table; return how many records of it cannot be read."""
    if not len(batch):
        return 0
    try:
        table.bring(table.parts[batch.partition], batch)
    except _UNREADABLE:
        if len(batch) == 1:
            return 1
        half = len(batch) // 2
        return _bring(table, batch[:half]) + _bring(table, batch[half:])
    return 0
