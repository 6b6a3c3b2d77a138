"""Stores the event times of joined entries in a join's internal tables.

The joined tables keep Faust's format, which has no room for a time. Each time is stored with a
checksum of its entry's value, because a worker that runs without the join changes entries without
their times. The time of such an entry is unknown.
"""

from __future__ import annotations

from typing import Final
from zlib import crc32

import orjson

from onceflow.decisions.joins.result_time import NO_TIME, EntryTime
from onceflow.engine.joins.raw_row_partition import RawRowPartition

_TIMES: Final = b"\x00time "
"""Precedes a table key. The value is ``[left time, checksum, right time, checksum]``."""


class StoredEntryTimes:
    """The committed times of the left and the right entries of some keys."""

    def __init__(self, part: RawRowPartition, keys: list[bytes]) -> None:
        self._part = part
        rows = part.store.get_many(part.codec.name, [_TIMES + e for e in keys]) if keys else []
        self._rows = dict(zip(keys, rows, strict=True))

    def get_times_ms(self, key: bytes, left: bytes | None, right: bytes | None) -> tuple[int, int]:
        """Return the times of the entries with these committed values, or `NO_TIME`."""
        if (row := self._rows[key]) is None:
            return NO_TIME, NO_TIME
        left_ms, left_sum, right_ms, right_sum = orjson.loads(row)
        return (
            left_ms if left_sum == crc32(left or b"") else NO_TIME,
            right_ms if right_sum == crc32(right or b"") else NO_TIME,
        )

    def list_right_times_ms(self) -> list[int]:
        """Return the stored times of the right entries, even if they are out of date."""
        return [orjson.loads(row)[2] for row in self._rows.values() if row is not None]

    def put(self, key: bytes, left: EntryTime | None, right: EntryTime | None) -> None:
        """Store the current times of a key's entries. Those of deleted entries are dropped."""
        sides = _pack(left), _pack(right)
        row = None if sides == (_UNKNOWN, _UNKNOWN) else b"[%b,%b]" % sides
        if row != self._rows[key]:
            self._part.put(_TIMES + key, row)


_UNKNOWN: Final = b"%d,0" % NO_TIME


def _pack(entry: EntryTime | None) -> bytes:
    if entry is None or entry.row is None or (at_ms := entry.now_ms) == NO_TIME:
        return _UNKNOWN
    return b"%d,%d" % (at_ms, crc32(entry.row))
