"""Finds how far back a table's past state can still be rebuilt from a compacted changelog.

The module inspects the records themselves. The topic's settings are no proof, because
``min.compaction.lag.ms`` may have been lower in the past.

The state at offset N is lost only if compaction removed a record before N because of a newer record
after N. Two facts limit where that can have happened:

- Kafka compacts a prefix of the log, and leaves at most one record per key there. So compaction has
  not reached the first record whose key occurs for the second time.
- A removed record leaves a gap in the offsets. A log without gaps has lost nothing.

The range between the first gap and the first repeated key is uncertain. Any record in it may have
replaced an earlier value, because a new key looks the same as a key whose earlier value was
removed. Any gap in it may be a removed tombstone. So the history is known to be intact only after
the last record or gap in that range.

Kafka's transaction markers also take offsets, and clients do not see them. A gap of one offset is
therefore assumed to be a marker. The exception is a gap between two records with almost the same
timestamp. Such records belong to one transaction, so no marker can lie between them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

_COMMIT_MS_MIN: Final = 2
"""The shortest time that a Kafka commit is assumed to take.

If two records are closer in time than this, they count as part of the same transaction.
"""

_KEYS_MAX: Final = 1_000_000
"""The maximum number of keys to remember while scanning a changelog for a repeated key.

The scan finds out how much history has survived compaction. At the limit, it forgets all keys. That
is safe: at worst, it underestimates the surviving history.
"""


class ChangelogEntry(NamedTuple):
    """The offset, key and timestamp of one changelog record, which may be uncommitted."""

    offset: int
    key: bytes | None
    timestamp_ms: int


class IntactHistoryStart(NamedTuple):
    """The earliest point to which a table can be restored from a compacted changelog partition.

    Attributes:
        offset: the table's state can be rebuilt as of this offset, and as of any later offset.
        timestamp_ms: a time at which the changelog had reached ``offset``; None if it is not known.
    """

    offset: int
    timestamp_ms: int | None


def find_intact_history_start(
    entries: Iterable[ChangelogEntry], end: int, is_wanted: Callable[[bytes], bool] = lambda _: True
) -> IntactHistoryStart:
    """Return the earliest point to which a table can be restored from a compacted changelog.

    Args:
        entries: all records from the start of the partition, including aborted records. They are
            read only up to the first repeated key.
        end: the partition's high watermark.
        is_wanted: returns whether the caller needs the history of a key.
    """
    horizon, has_holes = IntactHistoryStart(0, 0), False
    keys: set[int] = set()
    last: ChangelogEntry | None = None
    for entry in entries:
        if _has_missing_records_before(last, entry):
            horizon, has_holes = IntactHistoryStart(entry.offset, entry.timestamp_ms), True
        if hash(entry.key) in keys:
            return horizon
        if len(keys) == _KEYS_MAX:
            keys.clear()
        keys.add(hash(entry.key))
        if has_holes and entry.key is not None and is_wanted(entry.key):
            horizon = IntactHistoryStart(entry.offset + 1, entry.timestamp_ms)
        last = entry
    last_marker, following = end - 1, 0 if last is None else last.offset + 1
    return IntactHistoryStart(last_marker, None) if following < last_marker else horizon


def _has_missing_records_before(last: ChangelogEntry | None, entry: ChangelogEntry) -> bool:
    """Return whether the offset gap before ``entry`` shows that records were removed.

    A gap that a Kafka transaction marker can explain does not count.
    """
    if last is None:
        return entry.offset > 0
    missing = entry.offset - last.offset - 1
    is_together = entry.timestamp_ms - last.timestamp_ms < _COMMIT_MS_MIN
    return missing > 1 or (missing == 1 and is_together)
