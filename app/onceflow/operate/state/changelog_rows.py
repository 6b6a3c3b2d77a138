"""Reads a table's rows from its changelog, and builds the records that write or delete them.

A row's key is its changelog key. Set tables are an exception: their changelog has operations, so
they have one row per member, under its state store key. Rows are never decoded or altered here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Self, cast

from onceflow.columns.window_state_codec import START_BYTES
from onceflow.engine.tables.row_decoders import (
    SET_LAYOUTS,
    AggregateRowDecoder,
    JoinBufferDecoder,
    RowDecoder,
    SessionAggregateDecoder,
    TimerOrSessionRowDecoder,
    create_row_decoder,
)
from onceflow.errors import DeserializationError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, ReaderPool, read_to_end
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.limits import RESCALE_PIECE_BYTES, RESCALE_PIECE_RECORDS
from onceflow.operate.progress_reporting import (
    PrintLine,
    ProgressCallback,
    create_progress_reporter,
)
from onceflow.operate.state.scratch_store import RowBatch, RowChanges, ScratchRows, ScratchStore
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import (
    ADD,
    DISCARD,
    encode_operation_key,
    set_operations_to_rows,
    split_member_key,
)
from onceflow.state.timer_codec import extract_table_key_json
from onceflow.state.window_key_codec import (
    from_changelog_key,
    from_changelog_keys,
    to_changelog_keys,
)

ChangedRows = Mapping[bytes, bytes | None]
"""Maps the changelog key of each changed row to its new value, or to None if deleted."""

Keys = Sequence[bytes]

KeyForm = Callable[[Keys], Keys]
"""A function that converts table keys to Kafka record keys.

For each table entry, it returns the key of the input record that wrote the entry.
"""


@dataclass(frozen=True, slots=True)
class ChangelogRowAccessor:
    """Reads the changelog of a table or aggregate, and builds records to write to it.

    Fields:
        forms: The candidate key conversions, by name. Each one converts the key of a table
            entry to the key of the input record that wrote the entry. A rescale tests the
            candidates against the changelog, to find out how the table is partitioned.
        seen: A progress callback. It receives the number of records read and the number of
            offsets left.
    """

    table: str
    topic: str
    shape: RowDecoder
    forms: Mapping[str, KeyForm] = field(default_factory=dict[str, KeyForm])
    seen: ProgressCallback | None = None

    @classmethod
    def for_source(cls, source: Any, report: PrintLine | None = None) -> Self:
        """Return the accessor of a table or aggregate. ``report`` receives progress messages."""
        topic = str(source.changelog_topic_name)
        seen = report and create_progress_reporter(f"reading {topic}", report)
        return cls(str(source.name), topic, create_row_decoder(source), seen=seen)

    @property
    def layout(self) -> StoreKeyLayout:
        """The layout that maps changelog keys to store keys."""
        return self.shape.layout

    def to_rows(self, run: RecordRun) -> RowChanges:
        """Return the changes that changelog records make, in order, including metadata rows."""
        return convert_records_to_rows(self.layout, run.keys, run.values)

    def to_store_keys(self, keys: Keys) -> Keys:
        return from_changelog_keys(keys) if self.layout is StoreKeyLayout.WINDOWED else keys

    def from_store_keys(self, keys: Keys) -> Keys:
        return to_changelog_keys(keys) if self.layout is StoreKeyLayout.WINDOWED else keys

    def iter_changes(self, source: ClientConfig | ReaderPool, number: int) -> Iterator[RowChanges]:
        """Yield all changes of the partition ``number`` in order, with blocking I/O."""
        for runs, _ in read_log(source, Partition(self.topic, number), on_progress=self.seen):
            yield from map(self.to_rows, runs)

    def load_partition(
        self,
        source: ClientConfig | ReaderPool,
        number: int,
        scratch: ScratchStore,
        *,
        keys_only: bool = False,
    ) -> ScratchRows:
        """Read the current rows of a partition. With ``keys_only``, their values are empty."""
        rows = scratch.create_rows()
        for keys, values in self.iter_changes(source, number):
            rows.update(keys, [each and b"" for each in values] if keys_only else values)
        return rows

    def collect_latest_values(self, runs: Sequence[RecordRun]) -> tuple[ChangedRows, ChangedRows]:
        """Reduce changelog records to the latest value of each key; None for a deleted key.

        Return two dicts. The first has the metadata rows, which onceflow keeps in a partition for
        its own use. The second has the table's entries.
        """
        rows: dict[bytes, bytes | None] = {}
        for keys, values in map(self.to_rows, runs):
            rows.update(zip(keys, values, strict=True))
        metadata = {note: rows.pop(note) for note in self.get_metadata_keys() & rows.keys()}
        return metadata, rows

    def get_metadata_keys(self) -> frozenset[bytes]:
        """Return the changelog keys under which each partition stores the table's metadata.

        These rows hold settings such as the grace period. They are not table entries.
        """
        return frozenset(self.from_store_keys(self.shape.metadata_keys))

    def extract_table_keys(self, rows: Keys) -> Keys:
        decoder, layout = self.shape, self.layout
        if isinstance(decoder, SessionAggregateDecoder):
            first = decoder.rows_from
            found = [each[1:] if each[:1] == first else each[START_BYTES:] for each in rows]
        elif isinstance(decoder, AggregateRowDecoder):
            found = [each[START_BYTES:] for each in rows]
        elif isinstance(decoder, TimerOrSessionRowDecoder):
            found = [extract_table_key_json(each) for each in rows]
        elif isinstance(decoder, JoinBufferDecoder):
            found = [decoder.split_key(from_changelog_key(each)).inner for each in rows]
        elif layout in SET_LAYOUTS:
            found = [split_member_key(each, windowed=SET_LAYOUTS[layout])[1] for each in rows]
        elif layout is StoreKeyLayout.WINDOWED:
            found = [each[1 : each.rfind(b",[")] for each in rows]
        else:
            found = rows
        return found

    def build_records(
        self, number: int, rows: Keys, values: Sequence[bytes | None]
    ) -> OutgoingPartitionBatch:
        """Return changelog records that set the keys ``rows`` to ``values``.

        The records are for partition ``number``. A value of None deletes its row.
        """
        if self.layout not in SET_LAYOUTS:
            return OutgoingPartitionBatch(self.topic, number, rows, values)
        windowed = SET_LAYOUTS[self.layout]
        keys: list[bytes] = []
        members: list[bytes | None] = []
        for row, value in zip(rows, values, strict=True):
            bounds, inner, member = split_member_key(row, windowed=windowed)
            keys.append(encode_operation_key(DISCARD if value is None else ADD, bounds, inner))
            members.append(member)
        return OutgoingPartitionBatch(self.topic, number, keys, members)

    def read_partition_chunks(
        self,
        source: ClientConfig | ReaderPool,
        number: int,
        start: int = LOG_START,
        end: int | None = None,
    ) -> Iterator[LogChunk]:
        """Yield the records of the changelog partition ``number`` in chunks of limited size.

        Progress is reported to the callback ``self.seen``. See also `read_log_chunks`.
        """
        return read_log_chunks(source, Partition(self.topic, number), start, end, self.seen)


def convert_records_to_rows(
    layout: StoreKeyLayout, keys: Sequence[bytes | None], values: Sequence[bytes | None]
) -> RowChanges:
    if None in keys:
        raise DeserializationError(
            "The changelog contains a record without a key. Faust and onceflow never write such "
            "records, so another producer writes to the topic, and the entries shown could be "
            "wrong. Find and stop that producer."
        )
    present = cast("Keys", keys)
    if layout not in SET_LAYOUTS:
        return RowBatch(present, values)
    members = set_operations_to_rows(present, values, windowed=SET_LAYOUTS[layout])
    return RowBatch([*members], [*members.values()])


class LogChunk(NamedTuple):
    """A batch of consecutive records that was read from one partition.

    ``position`` is the next offset to read, and ``end`` is the offset at which reading stops.
    """

    runs: list[RecordRun]
    position: int
    end: int


def read_log(
    source: ClientConfig | ReaderPool,
    partition: Partition,
    start: int = LOG_START,
    end: int | None = None,
    on_progress: ProgressCallback | None = None,
) -> Iterator[tuple[Sequence[RecordRun], int]]:
    """Yield the records of each poll, and the offset at which reading stops, with blocking I/O.

    That offset is the partition's current end, or ``end`` if that is lower.
    """
    records = 0
    for runs, reading in read_to_end(source, partition, start, until=end):
        records += sum(map(len, runs))
        if on_progress is not None:
            on_progress(records, reading.left)
        yield runs, reading.end


def read_log_chunks(
    source: ClientConfig | ReaderPool,
    partition: Partition,
    start: int = LOG_START,
    end: int | None = None,
    on_progress: ProgressCallback | None = None,
) -> Iterator[LogChunk]:
    """Group the records of `read_log` into chunks that suit one transaction."""
    runs: list[RecordRun] = []
    records = size_bytes = last = 0
    for found, last in read_log(source, partition, start, end, on_progress):
        for run in found:
            runs.append(run)
            records += len(run)
            size_bytes += run.size_bytes
            if records >= RESCALE_PIECE_RECORDS or size_bytes >= RESCALE_PIECE_BYTES:
                yield LogChunk(runs, run.offsets[-1] + 1, last)
                runs, records, size_bytes = [], 0, 0
    yield LogChunk(runs, last, last)
