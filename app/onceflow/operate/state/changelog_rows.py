"""Reads a table's rows from its changelog, and builds the records that write or delete them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from onceflow.columns.window_state_codec import START_BYTES
from onceflow.engine.tables.row_decoders import (
    SET_LAYOUTS,
    AggregateRowDecoder,
    JoinBufferDecoder,
    RowDecoder,
    SessionAggregateDecoder,
    TimerOrSessionRowDecoder,
)
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.limits import RESCALE_PIECE_BYTES, RESCALE_PIECE_RECORDS
from onceflow.operate.progress_reporting import ProgressCallback
from onceflow.operate.state.table_reader import fold_changelog_to_rows
from onceflow.state.join_buffer_codec import strip_timer_names
from onceflow.state.restore import StoreKeyLayout
from onceflow.state.set_table_codec import ADD, DISCARD, encode_operation_key, split_member_key
from onceflow.state.timer_codec import extract_table_key_json
from onceflow.state.window_key_codec import from_changelog_key, to_changelog_key

ChangedRows = Mapping[bytes, bytes | None]
"""Maps the changelog key of each changed row to its new value, or to None if deleted.

Set tables are an exception. They have one row per member, and the mapping uses each row's
state store key in place of a changelog key.
"""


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

    @property
    def layout(self) -> StoreKeyLayout:
        """The layout that maps changelog keys to store keys."""
        return self.shape.layout

    def collect_latest_values(self, runs: Sequence[RecordRun]) -> tuple[ChangedRows, ChangedRows]:
        """Reduce changelog records to the latest value of each key; None for a deleted key.

        Return two dicts. The first has the metadata rows, which onceflow keeps in a partition for
        its own use. The second has the table's entries.
        """
        rows: dict[bytes, bytes | None] = {}
        for run in runs:
            if self.layout in SET_LAYOUTS or None in run.keys:
                rows.update(fold_changelog_to_rows(self.layout, run.keys, run.values))
            else:
                rows.update(zip(run.keys, run.values, strict=True))  # pyright: ignore[reportArgumentType, reportCallIssue] - none is None
        metadata = {note: rows.pop(note) for note in self.get_metadata_keys() & rows.keys()}
        if isinstance(self.shape, JoinBufferDecoder):
            # Rows move only after all unmatched records have found a match. The store may still
            # have the names of their timers, which would refer to other records in a new partition.
            rows = {key: row and strip_timer_names(row) for key, row in rows.items()}
        return metadata, rows

    def get_metadata_keys(self) -> frozenset[bytes]:
        """Return the changelog keys under which each partition stores the table's metadata.

        These rows hold settings such as the grace period. They are not table entries.
        """
        keys = self.shape.metadata_keys
        is_windowed = self.layout is StoreKeyLayout.WINDOWED
        return frozenset(map(to_changelog_key, keys) if is_windowed else keys)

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
        self, config: ClientConfig, number: int, start: int = LOG_START, end: int | None = None
    ) -> Iterator[LogChunk]:
        """Yield the records of the changelog partition ``number`` in chunks of limited size.

        Progress is reported to the callback ``self.seen``. See also `read_log_chunks`.
        """
        records = 0
        for chunk in read_log_chunks(config, Partition(self.topic, number), start, end):
            records += sum(map(len, chunk.runs))
            if self.seen is not None:
                self.seen(records, chunk.end - chunk.position)
            yield chunk

    def iter_clearing_tombstones(
        self, config: ClientConfig, number: int
    ) -> Iterator[OutgoingPartitionBatch]:
        """Yield tombstones for all rows of a partition.

        This call does blocking I/O.
        """
        for chunk in self.read_partition_chunks(config, number):
            changed = chain.from_iterable(
                part.items() for part in self.collect_latest_values(chunk.runs)
            )
            live_keys = [row for row, value in changed if value is not None]
            if live_keys:
                yield self.build_records(number, live_keys, [None] * len(live_keys))


class LogChunk(NamedTuple):
    """A batch of consecutive records that was read from one partition.

    ``position`` is the next offset to read, and ``end`` is the offset at which reading stops.
    """

    runs: list[RecordRun]
    position: int
    end: int


def read_log_chunks(
    config: ClientConfig, partition: Partition, start: int = LOG_START, end: int | None = None
) -> Iterator[LogChunk]:
    """Yield a partition's records in chunks of limited size, with blocking I/O.

    ``end`` defaults to the partition's current end.
    """
    runs: list[RecordRun] = []
    records = size_bytes = 0
    last = 0
    for found, reading in read_to_end(config, partition, start):
        last = reading.end if end is None else end
        for run in found:
            if run.offsets[0] >= last:
                continue
            runs.append(run)
            records += len(run)
            size_bytes += run.size_bytes
            if records >= RESCALE_PIECE_RECORDS or size_bytes >= RESCALE_PIECE_BYTES:
                yield LogChunk(runs, run.offsets[-1] + 1, last)
                runs, records, size_bytes = [], 0, 0
    yield LogChunk(runs, last, last)
