"""Keeps in memory when to check extended sessions again, so that their index entries can stay.

When the watermark reaches the timer index entry of a session that has been extended, moving the
entry costs up to three changelog records. Instead, the scan passes the entry, and the row gets an
*alarm* in memory. No session closes late (INV-ALARM-1), for these reasons:

- The stored entry remains, and is merely early. Whoever opens the partition scans the index from
  its start, and so finds the row. That includes copies of the table.
- Alarms change at a commit, together with the start of the scan. An abort discards both changes.
  Session tables have no rollback points.
- If a row becomes due before its alarm, it loses the alarm and gets a new stored entry.
- An alarm never hides a stored entry. Checking a row twice has no effect.

After a restart with a shorter grace period, a row with an early entry closes by the new period,
with the same result.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from typing import Final

ALARM_BYTES_MAX: Final = 4 << 20
"""The memory for the alarms of one table on a worker. Beyond it, index entries are moved.

This also limits the early entries that a partition's next owner has to scan.
"""

_ALARM_BYTES: Final = 200
"""The approximate size of an alarm without its key."""


class SessionAlarms:
    """The alarms of one table partition.

    Fields:
        committed: the sorted (time, row key) pairs as of the last commit.
        times_ms: the time of each row's alarm, including the current transaction's changes.
    """

    __slots__ = ("_replaced_ms", "_size_bytes", "committed", "times_ms")

    def __init__(self) -> None:
        self.committed: list[tuple[int, bytes]] = []
        self.times_ms: dict[bytes, int] = {}
        self._replaced_ms: dict[bytes, int | None] = {}
        """The committed time of each alarm that the current transaction has changed."""
        self._size_bytes = 0

    def has_room(self, partitions: int) -> bool:
        """Return whether another alarm fits, if this many partitions share the memory."""
        return self._size_bytes * partitions < ALARM_BYTES_MAX

    def put(self, row_key: bytes, at_ms: int | None) -> None:
        """Set a row's alarm, or delete it if ``at_ms`` is None."""
        before_ms = self.times_ms.pop(row_key, None)
        self._replaced_ms.setdefault(row_key, before_ms)
        if at_ms is not None:
            self.times_ms[row_key] = at_ms
        added = (at_ms is not None) - (before_ms is not None)
        self._size_bytes += added * (_ALARM_BYTES + len(row_key))

    def find_last_committed(self, until_ms: int) -> tuple[int, bytes] | None:
        """Return the latest committed alarm up to a time."""
        count = bisect_left(self.committed, (until_ms + 1, b""))
        return self.committed[count - 1] if count else None

    def list_due(self, watermark_ms: int) -> list[tuple[int, bytes]]:
        """Return the alarms that a watermark has reached, including uncommitted ones, unsorted."""
        replaced, times_ms, after_ms = self._replaced_ms, self.times_ms, watermark_ms + 1
        reached = self.committed[: bisect_left(self.committed, (after_ms, b""))]
        if not replaced:
            return reached
        return [each for each in reached if each[1] not in replaced] + [
            (at_ms, key) for key in replaced if (at_ms := times_ms.get(key, after_ms)) < after_ms
        ]

    def on_commit(self) -> None:
        committed = self.committed
        for row_key, before_ms in self._replaced_ms.items():
            if before_ms is not None:
                del committed[bisect_left(committed, (before_ms, row_key))]
            if (at_ms := self.times_ms.get(row_key)) is not None:
                insort(committed, (at_ms, row_key))
        self._replaced_ms.clear()

    def on_abort(self) -> None:
        for row_key, before_ms in self._replaced_ms.items():
            self.put(row_key, before_ms)
        self._replaced_ms.clear()
