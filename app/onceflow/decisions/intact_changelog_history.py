"""Finds how far back a table's historical state can be rebuilt from a compacted changelog.

Suppose that a key was written at offsets 10 and 50. Once compaction removes the record at
offset 10, the table's state at offset 30 is lost.

The topic's settings do not show what compaction has removed, because
``min.compaction.lag.ms`` may have been lower in the past. So this module inspects the
records themselves, and relies on two facts:

- A removed record leaves a gap in the offsets. So nothing is missing before the first gap.
- Kafka compacts a prefix of the log, and leaves at most one record per key in that prefix.
  So the prefix ends before the first record that repeats a key. From that record on,
  nothing is missing.

The range between the first gap and the first repeated key is uncertain. Any record in it
may have replaced an older value that is now gone, and any gap may be a removed tombstone.
The history is known to be intact only after the last record or gap in that range.

Not every gap is a removed record: Kafka's transaction markers also take an offset each,
and clients do not see them. A gap of one offset is therefore assumed to be a marker. The
exception is a gap between two records with almost the same timestamp. Such records belong
to one transaction, so no marker can lie between them.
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

    Compaction removes old values, so the table's state before that point may be lost. The
    module docstring explains how the point is found.

    Args:
        entries: the records of one changelog partition from its start, including aborted
            records. Iteration stops at the first key that occurs for the second time.
        end: the partition's high watermark.
        is_wanted: takes a key, and returns whether the caller needs the history of that key.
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
    """Return whether the offset gap from ``last`` to ``entry`` shows that records were removed.

    A transaction marker takes one offset, so a gap of one offset between two transactions is
    normal. Any other gap counts. If ``last`` is None, the gap is measured from offset 0, and
    any gap counts.
    """
    if last is None:
        return entry.offset > 0
    missing = entry.offset - last.offset - 1
    is_together = entry.timestamp_ms - last.timestamp_ms < _COMMIT_MS_MIN
    return missing > 1 or (missing == 1 and is_together)
