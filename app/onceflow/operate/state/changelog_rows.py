"""The rows of a table as its changelog has them, and the records that write or delete them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import NamedTuple

from onceflow.columns.aggregate_rows import START_BYTES
from onceflow.engine.tables.row_layouts import (
    SET_LAYOUTS,
    AggregateShape,
    SessionsShape,
    Shape,
    TimedShape,
    WaitingShape,
)
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import OutgoingRows
from onceflow.kafka.records import Run
from onceflow.limits import RESCALE_PIECE_BYTES, RESCALE_PIECE_RECORDS
from onceflow.operate.progress import Seen
from onceflow.operate.state.table_reader import fold
from onceflow.state.join_buffer_rows import without_timers
from onceflow.state.keys import from_changelog, to_changelog
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import ADD, DISCARD, operation_key, split_row
from onceflow.state.timer_rows import key_text

Rows = Mapping[bytes, bytes | None]
"""Changed rows: changelog keys, or store keys for the members of sets; None deletes a row."""


Keys = Sequence[bytes]

Form = Callable[[Keys], Keys]
"""Returns the keys of records from those of their rows."""


@dataclass(frozen=True, slots=True)
class TableRows:
    """The rows of a table, or of an aggregate.

    Fields:
        forms: the ways to get the key of a record from that of its row, by their names.
        seen: shows how far the reading of a partition is.
    """

    table: str
    topic: str
    shape: Shape
    forms: Mapping[str, Form] = field(default_factory=dict[str, Form])
    seen: Seen | None = None

    @property
    def layout(self) -> KeyLayout:
        """How store keys come from changelog keys."""
        return self.shape.layout

    def latest(self, runs: Sequence[Run]) -> tuple[Rows, Rows]:
        """Return the rows that a piece of the changelog changes: the partition's own, and others.

        The first ones are what a partition notes for itself.
        """
        rows: dict[bytes, bytes | None] = {}
        for run in runs:
            if self.layout in SET_LAYOUTS or None in run.keys:
                rows.update(fold(self.layout, run.keys, run.values))
            else:
                rows.update(zip(run.keys, run.values, strict=True))  # pyright: ignore[reportArgumentType, reportCallIssue] - none is None
        own = {note: rows.pop(note) for note in self.notes() & rows.keys()}
        if isinstance(self.shape, WaitingShape):
            # Rows move if all records that were alone found a partner. The store may still have the
            # names of their timers, which are those of other records in a new partition.
            rows = {key: row and without_timers(row) for key, row in rows.items()}
        return own, rows

    def notes(self) -> frozenset[bytes]:
        """Return the rows that each partition has for itself."""
        notes = self.shape.notes
        is_windowed = self.layout is KeyLayout.WINDOWED
        return frozenset(map(to_changelog, notes) if is_windowed else notes)

    def inner(self, rows: Keys) -> Keys:
        shape, layout = self.shape, self.layout
        if isinstance(shape, SessionsShape):
            first = shape.rows_from
            found = [each[1:] if each[:1] == first else each[START_BYTES:] for each in rows]
        elif isinstance(shape, AggregateShape):
            found = [each[START_BYTES:] for each in rows]
        elif isinstance(shape, TimedShape):
            found = [key_text(each) for each in rows]
        elif isinstance(shape, WaitingShape):
            found = [shape.split(from_changelog(each)).inner for each in rows]
        elif layout in SET_LAYOUTS:
            found = [split_row(each, windowed=SET_LAYOUTS[layout])[1] for each in rows]
        elif layout is KeyLayout.WINDOWED:
            found = [each[1 : each.rfind(b",[")] for each in rows]
        else:
            found = rows
        return found

    def records(
        self, topic_number: int, rows: Keys, values: Sequence[bytes | None]
    ) -> OutgoingRows:
        """Return what writes these rows into a partition of the changelog."""
        if self.layout not in SET_LAYOUTS:
            return OutgoingRows(self.topic, topic_number, rows, values)
        windowed = SET_LAYOUTS[self.layout]
        keys: list[bytes] = []
        members: list[bytes | None] = []
        for row, value in zip(rows, values, strict=True):
            bounds, inner, member = split_row(row, windowed=windowed)
            keys.append(operation_key(DISCARD if value is None else ADD, bounds, inner))
            members.append(member)
        return OutgoingRows(self.topic, topic_number, keys, members)

    def pieces(
        self, config: ClientConfig, number: int, start: int = LOG_START, end: int | None = None
    ) -> Iterator[Piece]:
        """Yield a partition of the changelog as `pieces` does."""
        records = 0
        for piece in pieces(config, Partition(self.topic, number), start, end):
            records += sum(map(len, piece.runs))
            if self.seen is not None:
                self.seen(records, piece.end - piece.position)
            yield piece

    def emptied(self, config: ClientConfig, number: int) -> Iterator[OutgoingRows]:
        """Yield what deletes everything in a partition. Blocks."""
        for piece in self.pieces(config, number):
            changed = chain.from_iterable(part.items() for part in self.latest(piece.runs))
            left = [row for row, value in changed if value is not None]
            if left:
                yield self.records(number, left, [None] * len(left))


class Piece(NamedTuple):
    """Consecutive records of a partition; ``position`` follows them, ``end`` is that of the log."""

    runs: list[Run]
    position: int
    end: int


def pieces(
    config: ClientConfig, partition: Partition, start: int = LOG_START, end: int | None = None
) -> Iterator[Piece]:
    """Yield a partition in pieces of bounded size, up to ``end`` or its present end. Blocks."""
    runs: list[Run] = []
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
                yield Piece(runs, run.offsets[-1] + 1, last)
                runs, records, size_bytes = [], 0, 0
    yield Piece(runs, last, last)
