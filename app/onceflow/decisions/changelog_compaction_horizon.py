"""Determines from a changelog's own records which of its earlier states are still intact.

Settings cannot answer this: ``min.compaction.lag.ms`` may have been lower at any time. The state at
an offset is damaged only if compaction has removed a record before that offset in favour of a
record after it. Two facts limit where this can have happened:

- Kafka compacts a prefix of the log, and leaves at most one record per key there. So compaction has
  not reached the first record whose key also occurs earlier.
- A removed record leaves a hole in the offsets. A log without holes has lost nothing.

Between the first hole and the first repeated key, any record may have replaced an earlier value,
and any hole may have been a tombstone that did so. Only the states after the last such record or
hole are certainly intact. A key that was new there cannot be distinguished from a key whose earlier
value was removed.

Transaction markers take offsets too, and clients do not see them. A single missing offset counts as
a marker unless the records around it were written together, as those of one transaction are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

_COMMIT_MS_MIN: Final = 2
"""Records closer in time than this are assumed to belong to the same transaction."""

_KEYS_MAX: Final = 1_000_000
"""The maximum number of keys that a changelog scan keeps in memory.

Forgetting keys is safe. It can only make the intact history appear shorter than it is.
"""


class ChangelogEntry(NamedTuple):
    """A record of a changelog, committed or not, without its value."""

    offset: int
    key: bytes | None
    timestamp_ms: int


class IntactHistoryStart(NamedTuple):
    """The offset from which compaction has not damaged a changelog partition's history.

    Attributes:
        offset: the table's state can be rebuilt as of this offset, and as of any later offset.
        timestamp_ms: a time at which the log had reached ``offset``; None if it is not known.
    """

    offset: int
    timestamp_ms: int | None


def find_intact_history_start(
    entries: Iterable[ChangelogEntry], end: int, is_wanted: Callable[[bytes], bool] = lambda _: True
) -> IntactHistoryStart:
    """Return the position from which a compacted partition's history is intact. Reading stops at
    the first repeated key.

    Args:
        entries: all records from the start of the log, including those of aborted transactions.
        end: the high watermark.
        is_wanted: selects the keys whose state matters.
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
