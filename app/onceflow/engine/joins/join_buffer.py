"""One partition of a join: the records that wait for partners, by side and block of time.

`decisions.joins.stream_join` says which records belong together, and in which blocks of time they
wait. A block of one key and side is one row, or several if it is long, so that a record of a busy
key writes a small row. Here the rows of one side and block are a *shelf*. Records of a stretch of
time have the same shelves, so that the rows of all their keys are read from the store together.
With one row per record each search would read a range of the store, which costs five times as much.

Ended blocks are deleted as a whole, without a callback.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import islice
from typing import Any, Final, NamedTuple

import orjson

from onceflow.decisions.joins.stream_join import (
    JoinInterval,
    JoinKind,
    Side,
    Stretch,
    blocks_between,
    stretch_around,
)
from onceflow.engine.event_time.due_rows import DueWindows
from onceflow.engine.event_time.grace_window_table import GracePartition
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.state.join_buffer_rows import Block, Waiting, pack_block, unpack_block
from onceflow.state.keys import (
    BOUNDS_BYTES,
    GRACE_KEY,
    SIDES_KEY,
    split_window_key,
    to_changelog,
    to_changelog_many,
    window_bounds,
)
from onceflow.state.task_store import TaskStore

_ROWS_MAX: Final = 64
_ROWS_BYTES_MAX: Final = 64_000
"""Records and bytes of a full row: longer rows would be slower to write, shorter ones to find."""

JOINED_ROWS_PER_EPOCH: Final = 20_000
"""Rows that an epoch deletes because they are over: some 40 ms. A record that waited may be a row
of its own."""

_BYTES_KEPT: Final = 8_000_000
"""Memory that a partition's rows may take after an epoch, to save reading them again.
`keep_cells` bounds the sum of all partitions."""

_RECORD_BYTES: Final = 300
"""Memory that Python needs for a record besides its value."""

_SHELVES_KEPT: Final = 64
"""Shelves that are known after an epoch: those of the newest blocks."""

_REACHES_KEPT: Final = 1_024
"""Stretches of time whose shelves are known: records move between a few."""

_MARKS_BYTES: Final = 1 << 18
_MARKS: Final = _MARKS_BYTES * 8 - 1
"""Size of the marks of a shelf: with 200,000 keys a tenth of the searches reads for nothing."""

_AFTER: Final = b"\xff"
"""Sorts after all that may follow the beginning of a key, which is JSON."""


class Role(NamedTuple):
    """The role of a topic's records in a join. A topic that is joined with itself has two.

    Fields:
        side: the side of the records.
        is_kept: whether records without a partner are passed on, as in an outer join.
        first_ms, last_ms: how far from a record its first and last partner may be.
    """

    side: Side
    is_kept: bool
    first_ms: int
    last_ms: int


def role_of(side: Side, kind: JoinKind, interval: JoinInterval) -> Role:
    return Role(side, kind.keeps(side), *interval.around(side))


class Shelf:
    """The records that wait on one side in one block of time.

    Fields:
        begin: prefix of the store keys of its rows. The key follows, as `text_of` gives it; then,
            from the key's second row on, a comma and a number; then a bracket.
        rows: rows read or written of late, by the part of their key from ``begin`` to the bracket.
        changed: those that the epoch changed.
    """

    __slots__ = ("_last", "_marks", "begin", "changed", "rows")

    def __init__(self, begin: bytes, *, is_new: bool) -> None:
        self.begin = begin
        self.rows: dict[bytes, Block] = {}
        self.changed: dict[bytes, None] = {}
        self._last: dict[bytes, int] = {}
        """The number of the last row of keys with several rows, as far as it is known."""
        self._marks: bytearray | None = bytearray() if is_new else None
        """A bit for each key that may be in the store and not in ``rows``; None: any may be."""

    def unread(self, texts: set[bytes]) -> list[bytes]:
        """Return the keys whose first row may be in the store only."""
        unread, marks = texts.difference(self.rows), self._marks
        if marks is None:
            return list(unread)
        if not marks:
            return []
        return [
            text for text in unread if marks[(place := hash(text) & _MARKS) >> 3] >> (place & 7) & 1
        ]

    def rows_of(self, text: bytes) -> list[Block]:
        block = self.rows.get(text)
        found: list[Block] = []
        while block is not None:
            found.append(block)
            block = self.rows.get(b"%b,%d" % (text, len(found))) if is_full(block) else None
        return found

    def enter(self, texts: list[bytes], records: Iterable[Waiting]) -> None:
        """Let records wait for later partners; there may be more keys than records."""
        rows = self.rows
        for text, record in zip(texts, records, strict=False):
            block, size_bytes = rows.get(text), len(record[2])
            if block is None:
                block = rows[text] = Block()
                block.size_bytes = 0
            elif is_full(block) or size_bytes >= _ROWS_BYTES_MAX:
                self._enter_behind(text, record)
                continue
            block.append(record)
            block.size_bytes += size_bytes
            self.changed[text] = None

    def _enter_behind(self, text: bytes, record: Waiting) -> None:
        """Let a record wait whose key has a row already."""
        block, tail, number = self.rows.get(text), text, 0
        if block is not None and is_full(block):
            number = self._last.get(text, 1)
            while (block := self.rows.get(b"%b,%d" % (text, number))) and is_full(block):
                number += 1
            self._last[text] = number
            tail = b"%b,%d" % (text, number)
        if block is not None and len(record[2]) >= _ROWS_BYTES_MAX:
            # Together they might be too large for Kafka. A long record fills a row: it goes first.
            behind = b"%b,%d" % (text, number + 1)
            self.rows[behind], block = block, None
            self.changed[behind] = None
        if block is None:
            block = self.rows[tail] = Block()
            block.size_bytes = 0
        block.append(record)
        block.size_bytes += len(record[2])
        self.changed[tail] = None

    def free(self) -> None:
        """Drop the rows from memory, and mark the keys that may have rows in the store."""
        if self._marks is not None and self.rows:
            marks = self._marks = self._marks or bytearray(_MARKS_BYTES)
            for text in self.rows:
                place = hash(text) & _MARKS
                marks[place >> 3] |= 1 << (place & 7)
        self.rows.clear()
        self.changed.clear()
        self._last.clear()


def is_full(block: Block) -> bool:
    """Return whether the next record of its key begins another row."""
    return len(block) >= _ROWS_MAX or block.size_bytes >= _ROWS_BYTES_MAX


class Search(NamedTuple):
    """Where records of one role wait, and where they look for partners."""

    role: Role
    own: Shelf
    others: tuple[Shelf, ...]


class Reach(NamedTuple):
    """The shelves of all records of a stretch of time."""

    stretch: Stretch
    searches: tuple[Search, ...]


class JoinPartition(GracePartition):
    """One partition of a join.

    Fields:
        shelves: by the prefix of their rows' keys.

    Raises:
        ConfigError: records that wait there would be on the other side now.
    """

    __slots__ = (
        "_block_ms",
        "_found_stored",
        "_kept_bytes",
        "_lengths_ms",
        "_reaches",
        "_sides",
        "shelves",
    )
    has_blocks = True

    def __init__(
        self,
        sides: Mapping[str, list[Side]],
        interval: JoinInterval,
        codec: Any,
        number: int,
        store: Any,
    ) -> None:
        stored = stored_blocks(store, codec.name)
        if stored:
            _check_sides(codec.name, store.get(codec.name, SIDES_KEY), sides)
        lengths_ms = {interval.block_ms, *stored}
        super().__init__(replace(interval, longest_ms=max(lengths_ms)), codec, number, store)
        self.shelves: dict[bytes, Shelf] = {}
        self._sides = orjson.dumps(sides)
        self._block_ms = interval.block_ms
        self._lengths_ms = lengths_ms
        self._found_stored = stored
        self._reaches: dict[tuple[tuple[Role, ...], Stretch], Reach] = {}
        self._kept_bytes = 0
        """Size of the rows that were read or written since memory was last freed."""

    # -- searching and entering --

    def reaches(self, roles: tuple[Role, ...], times_ms: list[int]) -> list[tuple[Reach, int]]:
        """Return the shelves of records, and how many consecutive records share them.

        Then call `read_for`, which reads the stored rows of these records' keys.
        """
        found: list[tuple[Reach, int]] = []
        since_ms = until_ms = start = 0
        reach: Reach | None = None
        for index, at_ms in enumerate(times_ms):
            if reach is None or not since_ms <= at_ms < until_ms:
                if reach is not None:
                    found.append((reach, index - start))
                reach, start = self._reach(roles, at_ms), index
                since_ms, until_ms = reach.stretch
        if reach is not None:
            found.append((reach, len(times_ms) - start))
        return found

    def _reach(self, roles: tuple[Role, ...], at_ms: int) -> Reach:
        distances_ms = [each for role in roles for each in (role.first_ms, role.last_ms)]
        stretch = stretch_around(at_ms, distances_ms, self._lengths_ms)
        reach = self._reaches.get((roles, stretch))
        if reach is None:
            if len(self._reaches) > _REACHES_KEPT:
                self._reaches.clear()
            searches = tuple([self._search(role, at_ms) for role in roles])
            reach = self._reaches[roles, stretch] = Reach(stretch, searches)
        return reach

    def _search(self, role: Role, at_ms: int) -> Search:
        first_ms, last_ms = at_ms + role.first_ms, at_ms + role.last_ms
        own = self._shelf(role.side, at_ms - at_ms % self._block_ms, self._block_ms)
        others = [
            self._shelf(role.side.other, start_ms, self._block_ms)
            for start_ms in blocks_between(first_ms, last_ms, self._block_ms)
        ]
        for block_ms, starts in self._found_stored.items():
            if block_ms != self._block_ms:
                # An earlier program left few blocks, and no record enters them any more.
                starts_ms = blocks_between(first_ms, last_ms, block_ms)
                found = [each for each in starts if each in starts_ms]
                others += [self._shelf(role.side.other, each, block_ms) for each in found]
        return Search(role, own, tuple(others))

    def _shelf(self, side: Side, start_ms: int, block_ms: int) -> Shelf:
        bounds = window_bounds(start_ms / 1000, (start_ms + block_ms) / 1000)
        begin = b'%b["%b",' % (bounds, side.encode())
        shelf = self.shelves.get(begin)
        if shelf is None:
            stored = next(self.store.scan_keys(self.codec.name, begin, begin + _AFTER), None)
            shelf = self.shelves[begin] = Shelf(begin, is_new=stored is None)
        return shelf

    def read_for(self, reaches: list[tuple[Reach, int]], texts: list[bytes]) -> None:
        """Read the stored rows of keys, on the shelves where their records search or wait."""
        wanted: dict[Shelf, set[bytes]] = {}
        start = 0
        for reach, count in reaches:
            present = texts[start : start + count]
            start += count
            for _, own, others in reach.searches:
                for shelf in (own, *others):
                    wanted.setdefault(shelf, set()).update(present)
        for shelf, keys in wanted.items():
            unread, number = shelf.unread(keys), 0
            while unread:
                tails = [b"%b,%d" % (text, number) for text in unread] if number else unread
                store_keys = [b"%b%b]" % (shelf.begin, tail) for tail in tails]
                found = self.store.get_many(self.codec.name, store_keys)
                unread = self._put(shelf, zip(unread, tails, found, strict=True))
                number += 1

    def _put(self, shelf: Shelf, found: Iterable[tuple[bytes, bytes, bytes | None]]) -> list[bytes]:
        """Put rows on their shelf; return the keys that may have more."""
        more: list[bytes] = []
        for text, tail, row in found:
            if row is not None:
                block = shelf.rows[tail] = unpack_block(row)
                self._kept_bytes += len(row) + _RECORD_BYTES * len(block)
                if is_full(block):
                    more.append(text)
        return more

    # -- the epoch --

    @property
    def is_dirty(self) -> bool:
        """Whether the epoch changed anything, or blocks that are over wait to be deleted."""
        return bool(self.changed_bytes or self.expired.keys or self.expiry.backlog)

    def changed_rows(self) -> SealedRows:
        """Return the blocks that records have entered."""
        rows = SealedRows()
        for shelf in self.shelves.values():
            rows.store_keys += [b"%b%b]" % (shelf.begin, tail) for tail in shelf.changed]
            rows.values += [pack_block(shelf.rows[tail]) for tail in shelf.changed]
        rows.changelog_keys = to_changelog_many(rows.store_keys)
        return rows

    def seal(self) -> SealedRows:
        """Return the changed rows, and those that are over."""
        rows = super().seal()
        if len(rows) and self.store.get(self.codec.name, SIDES_KEY) != self._sides:
            rows.add(SIDES_KEY, to_changelog(SIDES_KEY), self._sides)
        return rows

    def settle(self) -> None:
        self._kept_bytes += self.changed_bytes
        super().settle()
        for shelf in self.shelves.values():
            shelf.changed.clear()
        if self._kept_bytes > _BYTES_KEPT:
            self.free()

    def drop(self) -> None:
        super().drop()
        self.free()

    def entered(self, records: int, size_bytes: int) -> None:
        """Count records that wait from now on."""
        self.changed_bytes += size_bytes
        self._kept_bytes += _RECORD_BYTES * records

    @property
    def kept_bytes(self) -> int:
        return super().kept_bytes + self._kept_bytes

    def free(self) -> None:
        super().free()
        for begin in [*self.shelves][:-_SHELVES_KEPT]:
            del self.shelves[begin]
        for shelf in self.shelves.values():
            shelf.free()
        self._reaches.clear()
        self._kept_bytes = 0

    # -- blocks that are over --

    def over(self, clock_ms: int) -> set[bytes]:
        """Return the bounds of the blocks that are over at a clock."""
        name, horizon = self.codec.name, self.horizon(clock_ms)
        found = {begin[:BOUNDS_BYTES] for begin in self.shelves if begin < horizon}
        first: bytes | None = self.expiry.floor
        while first is not None and first < horizon:
            first = next(self.store.scan_keys(name, first or None, horizon), None)
            if first is not None:
                found.add(first[:BOUNDS_BYTES])
                first = first[:BOUNDS_BYTES] + _AFTER
        return found

    def delete_block(self, bounds: bytes, rows_max: int) -> int:
        """Delete a block, at most ``rows_max`` of its stored rows; return how many were deleted."""
        for side in Side:
            self.shelves.pop(b'%b["%b",' % (bounds, side.encode()), None)
        self._reaches.clear()
        rows = self.store.scan_keys(self.codec.name, bounds, bounds + _AFTER)
        found = list(islice(rows, rows_max))
        if found:
            self.expired.keys += found
            self.expired.stop = found[-1] + b"\x00"
            self.expiry.pass_on(self.expired.stop)
        return len(found)


class DueBlocks(DueWindows):
    """The blocks of one partition that are over by a clock; no callback gets them."""

    part: JoinPartition

    def search(self) -> dict[bytes, bytes]:
        self.part.expiry.backlog = False
        return dict.fromkeys(self.part.over(self.clock_ms), b"")

    def take(self, row_key: bytes) -> None:
        """Delete a block, as far as the epoch may."""
        del self.stored[row_key]
        self.closed += self.part.delete_block(row_key, self._rows_max - self.closed)

    def finish(self, *, is_left: bool) -> None:
        """Let the next epoch go on at once if this one had no time for all, or too many rows."""
        del is_left
        self.part.expiry.backlog = bool(self.stored) or self.closed >= self._rows_max

    @property
    def _rows_max(self) -> int:
        return env.limit("joined_rows", JOINED_ROWS_PER_EPOCH)


def _check_sides(join: str, stored: bytes | None, sides: Mapping[str, list[Side]]) -> None:
    """Refuse to take records that wait on one side for those of the other."""
    for topic, former in orjson.loads(stored or b"{}").items():
        now = sides.get(topic, former)
        if not {*former}.intersection(now):
            raise ConfigError(
                f"Join {join} has buffered records of {topic} on the {former[0]} side, but the "
                f"topic is now on the {now[0]} side, so its records would be joined with each "
                "other. No records were processed. Swap the sides back, or give the join a new "
                "name= to start with empty state."
            )


def stored_blocks(store: TaskStore, table: str) -> dict[int, list[int]]:
    """Return the starts of the stored blocks by length, in ms; one step per block, not per key."""
    starts_ms: dict[int, list[int]] = {}
    key = store.first_key(table)
    while key is not None and key < GRACE_KEY:
        _, start_s, end_s = split_window_key(key)
        starts_ms.setdefault(round((end_s - start_s) * 1000), []).append(round(start_s * 1000))
        key = next(store.scan_keys(table, key[:BOUNDS_BYTES] + _AFTER), None)
    return starts_ms
