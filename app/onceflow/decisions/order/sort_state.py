"""The two stored formats of a sorted topic: sort keys, and the state of its reader.

A record's *sort key* is in the header `SORT_HEADER`. It holds the highest event time so far in
the record's source partition, that partition, and the source offset. Keys compare as bytes, so
sorting by them merges the sources by time and keeps the order of each.

The reader processes records out of offset order, so an offset cannot say which ones are done. The
committed offset is a *position* instead: the n-th record in sorted order gets the partition's n-th
offset. A `SortState` in the commit marker says which records the position stands for. The topic
itself is the durable buffer, and no changelog is needed.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable
from struct import Struct
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from onceflow.ids import Partition

SORT_HEADER: Final = "onceflow-order"

pack_sort_key: Final = Struct(">QQQ").pack
"""Builds a sort key from a time in milliseconds, a `get_source_id`, and an offset."""

NO_KEY: Final = b""
"""The key of a record that was written in arrival order. As a bound, it releases nothing."""

FIRST_KEY: Final = b"\x00"
"""The key of a record that is processed as soon as possible, such as a replayed dead letter."""

LAST_KEY: Final = b"\xff"
"""A bound above all keys."""


def get_source_id(partition: Partition) -> int:
    """Return the number that stands for a source partition in sort keys."""
    return crc32(partition.topic.encode()) << 32 | partition.number


def get_key_time_ms(key: bytes) -> int:
    """Return the event time in a sort key or bound."""
    return int.from_bytes(key[:8].ljust(8, b"\x00"))


def get_key_source(key: bytes) -> tuple[int, int]:
    """Return the `get_source_id` and the offset in a sort key; zeros if it has none."""
    return int.from_bytes(key[8:16]), int.from_bytes(key[16:])


def raise_key_time(key: bytes, at_ms: int) -> bytes:
    """Return ``key`` with a time of at least ``at_ms``."""
    return max(key, max(0, at_ms).to_bytes(8) + key[8:])


class DoneRange(NamedTuple):
    """Says that all records before the offset ``end`` are done if they sort before ``bound``.

    Records sort by the pair of their key and their offset.
    """

    end: int
    bound: tuple[bytes, int]


def reduce_ranges(ranges: Iterable[DoneRange], start: int) -> tuple[DoneRange, ...]:
    """Drop the ranges that others include, or that end by the offset ``start``.

    One range remains, unless records have arrived that sort before records that are done.
    """
    kept: list[DoneRange] = []
    for each in sorted(ranges, reverse=True):
        if each.end > start and (not kept or each.bound > kept[-1].bound):
            kept.append(each)
    return tuple(kept)


class SortState(NamedTuple):
    """Identifies the records that are done, while a sorted partition has unprocessed ones.

    Fields:
        position: The committed offset to which this state belongs.
        start: The lowest offset of an unprocessed record. The next owner reads from here.
        done: The later records that are done nevertheless.
        next_offset: The offset of the record that has ``position``, or -1 if none has it yet. The
            record keeps that position after a crash, because crashes are counted by position.
    """

    position: int
    start: int
    done: tuple[DoneRange, ...]
    next_offset: int = -1

    @property
    def fetch_offset(self) -> int:
        """The lowest offset that the next owner needs, for its record or as a position."""
        return min(self.start, self.position)

    @property
    def end(self) -> int:
        """The offset after all records that this state refers to."""
        after_next = self.position if self.next_offset == -1 else self.next_offset + 1
        return max(self.position, after_next, *[each.end for each in self.done])

    def is_done(self, key: bytes, offset: int) -> bool:
        """Return whether the record with this key and offset has been processed."""
        return offset < self.start or any(
            offset < end and (key, offset) < bound for end, bound in self.done
        )

    def get_done_bound(self, end: int) -> bytes:
        """Return a key below which all records before the offset ``end`` are done."""
        if end <= self.start:
            return LAST_KEY
        return max([each.bound[0] for each in self.done if each.end >= end], default=NO_KEY)

    def skip_to(self, offset: int) -> SortState:
        """Return the state that remains once the records before ``offset`` are deleted."""
        start = max(self.start, offset)
        next_offset = self.next_offset if self.next_offset >= start else -1
        done = reduce_ranges(self.done, start)
        return SortState(max(self.position, offset), start, done, next_offset)

    def encode(self) -> str:
        """Return the state as text without colons: MessagePack in Base64."""
        return b64encode(msgspec.msgpack.encode(self)).decode()

    @classmethod
    def decode(cls, text: str) -> SortState:
        """Parse the result of `encode`; raise `ValueError` if it is damaged."""
        try:
            return msgspec.msgpack.decode(b64decode(text, validate=True), type=cls)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error
