"""Finds the event times of the records that a join had buffered before its partition opened.

An outer join's timer stores the end of its record's interval, but not the record's time. Only the
buffer can therefore show that ``within`` was widened after the timer was set.
"""

from __future__ import annotations

from bisect import bisect_right
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final

from onceflow.engine.joins.join_buffer import list_stored_blocks
from onceflow.state.join_buffer_codec import unpack_buffered_records
from onceflow.state.window_key_codec import encode_window_bounds

if TYPE_CHECKING:
    from onceflow.decisions.joins.stream_join import JoinSide
    from onceflow.state.task_store import TaskStore

_CACHED_KEYS_MAX: Final = 256
"""How many keys' times are cached, so that a hot key is not read again for each of its timers."""


class RestoredJoinRecords:
    """The blocks that one partition of a join buffer had when it was opened."""

    def __init__(self, store: TaskStore, table: str) -> None:
        self._starts_ms = list_stored_blocks(store, table)
        self._read_times_ms = lru_cache(_CACHED_KEYS_MAX)(partial(_read_times_ms, store, table))

    def find_time_ms(
        self, side: JoinSide, text: bytes, timer: str, first_ms: int, last_ms: int
    ) -> int | None:
        """Return the event time of the record with the encoded key ``text`` and this timer.

        Only blocks that overlap the given times are searched. Return None if none has the record.
        """
        for block_ms, starts_ms in self._starts_ms.items():
            begin = bisect_right(starts_ms, first_ms - block_ms)
            for start_ms in starts_ms[begin : bisect_right(starts_ms, last_ms)]:
                bounds = encode_window_bounds(start_ms / 1000, (start_ms + block_ms) / 1000)
                times_ms = self._read_times_ms(b'%b["%b",%b' % (bounds, side.encode(), text))
                if timer in times_ms:
                    return times_ms[timer]
        return None


def _read_times_ms(store: TaskStore, table: str, prefix: bytes) -> dict[str, int]:
    rows = store.scan(table, prefix, prefix + b"\xff")
    return {timer: at_ms for _, row in rows for at_ms, timer, _ in unpack_buffered_records(row)}
