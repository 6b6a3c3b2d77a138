"""Finds the record to which a row of a table belongs, and moves rows between changelog partitions.

A row is in the partition of the record that wrote it. The changelog has the table's key, which is
usually the record's, as JSON or as the bytes that the record has. Which of the two it is, and
whether the table has the records' keys at all, shows in where the rows lie (`Placing`).

Rows are copied first, piece by piece and in the order of the changelog, and then deleted in their
old partition. A deletion in between could let Kafka compact away what is still to be copied. Memory
is bounded by the size of a piece, and by what is remembered for the deletion.

A partition whose copy was interrupted is copied anew, into empty ones. Kafka forgets deletions some
time later (``delete.retention.ms``), so that the rest of the changelog may lack that of a row which
is copied already.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from operator import itemgetter
from typing import Any, Final, NamedTuple

from onceflow.decisions.rescale import Copied, Placing, new_partitions
from onceflow.engine.tables.row_layouts import (
    AggregateShape,
    Shape,
    WaitingShape,
    plain,
)
from onceflow.errors import ConfigError
from onceflow.kafka.changelog_reader import LOG_START
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partitions_for
from onceflow.kafka.producer import OutgoingRows
from onceflow.limits import RESCALE_MEMORY_BYTES
from onceflow.operate.rescale.planning import SAME
from onceflow.operate.state.changelog_rows import Form, Keys, Rows, TableRows
from onceflow.state.keys import record_key
from onceflow.state.restore import KeyLayout
from onceflow.state.set_rows import BYTES_SHOWN, bare

_QUOTE = ord('"')
_ENDS = itemgetter(0, -1)


def _as_text(inner: Keys) -> Keys:
    """Return the texts that the JSON of keys stands for; other JSON as it is."""
    if min(map(len, inner), default=0) > 1 and {*map(_ENDS, inner)} == {(_QUOTE, _QUOTE)}:
        joined = b"".join(inner)
        if b"\\" not in joined:
            return [each[1:-1] for each in inner]  # some times faster than one by one
    return [*map(record_key, inner)]


def _as_text_or_bytes(inner: Keys) -> Keys:
    """Return the same where bytes are in JSON as Python shows them, as in windows and sets."""
    joined = b"".join(inner)
    if not any(begin in joined for begin in BYTES_SHOWN):
        return _as_text(inner)
    found = zip(map(bare, inner), inner, strict=True)
    return [record_key(each) if key is each else key for key, each in found]


def _as_it_is(inner: Keys) -> Keys:
    return inner


FORMS: Final[Mapping[str, Form]] = {"text": _as_text, "json": _as_it_is}
"""Those of tables without windows, which have keys of bytes as they are."""

_WINDOWED: Final[Mapping[str, Form]] = {"text": _as_text_or_bytes, "json": _as_it_is}
_OF_TEXT: Final[Mapping[str, Form]] = {"only text": _as_text}
"""In sets, text such as ``b'3'`` and the bytes ``3`` are the same row."""


def forms_of(
    shape: Shape, form: str, find: Callable[[str], Any], *, has_bytes: bool
) -> Mapping[str, Form]:
    """Return the ways to get the key of a record from that of its row, by their names.

    Args:
        shape: of the table.
        form: one of them; or ``module:function``, which gets the key of the table; or `SAME`.
        find: imports what ``module:name`` names.
        has_bytes: whether the application reads keys as bytes.
    """
    if isinstance(shape, AggregateShape | WaitingShape):
        known = {"json": _as_it_is}  # they have the bytes of the records' keys
    elif shape.layout is KeyLayout.PLAIN:
        known = FORMS
    elif not shape.has_members:
        known = _WINDOWED
    else:  # the first form that fits is taken
        known = {**_WINDOWED, **_OF_TEXT} if has_bytes else {**_OF_TEXT, **_WINDOWED}
    if form == SAME:
        return known
    if form in known:
        return {form: known[form]}
    function = find(form)
    if not callable(function):
        raise ConfigError(
            f"{form} is not a function. Nothing was changed. Specify a function as module:name."
        )
    has_shown = known is not FORMS

    def keys_of(inner: Keys) -> Keys:
        seen = map(bare, inner) if has_shown else inner
        keys = (function(plain(each, is_json=True)) for each in seen)
        return [key if isinstance(key, bytes) else str(key).encode() for key in keys]

    return {form: keys_of}


def look_at_rows(config: ClientConfig, rows: TableRows, before: int) -> Placing:
    """Compare the partitions of all rows with those that their keys choose. Blocks."""
    placing = Placing([*rows.forms], before)
    for number in range(before):
        for piece in rows.pieces(config, number):
            keys = [*rows.latest(piece.runs)[1]]
            placing.rows += len(keys)
            inner = rows.inner(keys)
            for form in placing.forms:
                chosen = rows.forms[form](inner)
                placing.look(form, number, chosen, partitions_for(chosen, before))
            if keys and not placing.forms:
                return placing
    return placing


class Copies(NamedTuple):
    """What one transaction writes into new partitions, and what is true after it."""

    written: list[OutgoingRows]
    left: Keys
    copied: Copied


class Remembered:
    """Rows that left a partition, as many as memory is to hold. Others have to be read again."""

    def __init__(self, at: Copied | None) -> None:
        self.rows: list[Keys] = []
        self.position = LOG_START
        self._left_bytes = 0 if at is not None else RESCALE_MEMORY_BYTES

    def add(self, copies: Copies) -> None:
        """Remember what was copied, unless it is too much."""
        self._left_bytes -= sum(map(len, copies.left)) + len(copies.left) * _OBJECT_BYTES
        if self._left_bytes > 0:
            self.rows.append(copies.left)
            self.position = copies.copied.position


_OBJECT_BYTES = 41
"""What Python takes for bytes in a list, besides themselves."""


@dataclass(frozen=True, slots=True)
class Mover:
    """Moves the rows of a table from its old partitions into new ones."""

    config: ClientConfig
    rows: TableRows
    form: str
    before: int
    count: int

    def copies(self, number: int, at: Copied | None) -> Iterator[Copies]:
        """Yield what is to be written into the new partitions, and how far they are then.

        ``at`` is how far an interrupted run came; None if there was none.
        """
        if at is not None:
            begun = at._replace(position=LOG_START)
            for other in new_partitions(number, self.before, self.count):
                for gone in self.rows.emptied(self.config, other):
                    yield Copies([gone], [], begun)
        for piece in self.rows.pieces(self.config, number):
            notes, changed = self.rows.latest(piece.runs)
            parts = self._parted(number, changed)
            left = [row for rows, _ in parts.values() for row in rows]
            written = [
                self.rows.records(other, [*notes, *rows], [*notes.values(), *values])
                for other, (rows, values) in parts.items()
                if notes or rows
            ]
            yield Copies(written, left, Copied(piece.position, piece.end))

    def deletions(self, number: int, end: int, known: Remembered) -> Iterator[OutgoingRows]:
        """Yield what deletes the rows that left a partition, which was copied up to ``end``."""
        for left in filter(None, known.rows):
            yield self.rows.records(number, left, [None] * len(left))
        if known.position < end:
            yield from self._departed(number, known.position, end)

    def _departed(
        self, number: int, start: int = LOG_START, end: int | None = None
    ) -> Iterator[OutgoingRows]:
        """Yield what deletes the rows of a partition that belong into new ones."""
        for piece in self.rows.pieces(self.config, number, start, end):
            _, changed = self.rows.latest(piece.runs)
            left = [row for rows, _ in self._parted(number, changed).values() for row in rows]
            if left:
                yield self.rows.records(number, left, [None] * len(left))

    def back(self, number: int, *, was_interrupted: bool) -> Iterator[OutgoingRows]:
        """Yield what writes the rows that left a partition into it again. Blocks."""
        if was_interrupted:
            yield from self._departed(number)
        for other in new_partitions(number, self.before, self.count):
            for piece in self.rows.pieces(self.config, other):
                _, changed = self.rows.latest(piece.runs)  # the old one still has its own notes
                if changed:
                    yield self.rows.records(number, [*changed], [*changed.values()])

    def _parted(self, number: int, changed: Rows) -> Mapping[int, Part]:
        """Return the rows that leave a partition, by their new ones."""
        keys = [*changed]
        records = self.rows.forms[self.form](self.rows.inner(keys))
        others = new_partitions(number, self.before, self.count)
        parts: dict[int, Part] = {each: ([], []) for each in (number, *others)}
        chosen = partitions_for(records, self.count)
        for row, value, place in zip(keys, changed.values(), chosen, strict=True):
            rows, values = parts[place]
            rows.append(row)
            values.append(value)
        del parts[number]
        return parts


Part = tuple[list[bytes], list[bytes | None]]
"""Rows and their values."""
