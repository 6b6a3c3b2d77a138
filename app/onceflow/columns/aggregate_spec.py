"""The specification of a columnar windowed aggregate, and its default output format."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, repeat
from typing import Any, TypeAlias

from onceflow.columns.aggregate_row_codec import encode_json_numbers
from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowTable, pa
from onceflow.decisions.event_time.grace_period import (
    ClosedWindowBounds,
    compute_closed_window_bounds,
)
from onceflow.errors import ConfigError

WindowSlice: TypeAlias = tuple[int, int, int]
"""The rows of a columnar result that share one window start time.

The tuple holds the start time in ms, the index of the first row, and the index after the last row.
"""

RECORD_TIMESTAMP = "record"
"""The value of ``AggregateSpec.timestamp`` that selects the record's Kafka timestamp."""

_REQUIRED_NUMBERS: dict[str, tuple[str, ...]] = {
    "count": (),
    "sum": ("sum",),
    "min": ("min",),
    "max": ("max",),
    "mean": ("sum",),
}
"""Maps each supported aggregate to the numbers that a window must store to compute it.

The record count is always stored, so it is not listed.
"""

_JSON_NAMES = {"count": "n"}
"""The aggregates that have a different field name in the default JSON output."""


@dataclass(frozen=True, slots=True)
class AggregateSpec:
    """A windowed aggregate over one stream.

    Attributes:
        name: the name of the aggregate and of its table.
        key: the JSON field to group by, a string or an integer (17 and "17" are the same key);
            None groups by the record's own key.
        value: the JSON field that is summed, a number; None if only records are counted.
        aggregates: any of ``count``, ``sum``, ``min``, ``max``, ``mean``; they are emitted in this
            order. Sums are exact 64-bit integers as long as every value of the window was a JSON
            integer, and float64 once a value has a fraction or an exponent.
        size_ms: length of a window, at least ``step_ms``; 0 for sessions.
        step_ms: the hop between windows. As in windowed tables, windows end at multiples of it
            since 1970. It is equal to ``size_ms`` for tumbling windows.
        timestamp: ``record`` for the record's timestamp, or a JSON field in integer milliseconds.
        expires_ms: how long after its end, in event time, a window is kept; None: forever.
        grace_ms: how long after its end a window accepts records before it closes; None: windows
            never close.
        gap_ms: the inactivity gap of session windows; None for fixed-size windows.
    """

    name: str
    key: str | None
    value: str | None
    aggregates: tuple[str, ...]
    size_ms: int
    step_ms: int
    timestamp: str = RECORD_TIMESTAMP
    expires_ms: int | None = None
    grace_ms: int | None = None
    gap_ms: int | None = None

    def __post_init__(self) -> None:
        unknown = [name for name in self.aggregates if name not in _REQUIRED_NUMBERS]
        if unknown or not self.aggregates or len(set(self.aggregates)) < len(self.aggregates):
            raise ConfigError(
                f"aggregate {self.name!r}: aggregates must list one or more of "
                f"{', '.join(_REQUIRED_NUMBERS)}, without duplicates; got {self.aggregates!r}"
            )
        if self.gap_ms is None and not 0 < self.step_ms <= self.size_ms:
            raise ConfigError(
                f"aggregate {self.name!r}: step_ms={self.step_ms} must be positive and at most "
                f"size_ms={self.size_ms}, so that every record falls into a window"
            )
        if self.value is None and self.numbers:
            raise ConfigError(
                f"aggregate {self.name!r}: value= is required for {', '.join(self.aggregates)}. "
                "Set it to the JSON field to aggregate"
            )
        if self.expires_ms is not None and self.expires_ms < 0:
            raise ConfigError(f"aggregate {self.name!r}: expires_ms={self.expires_ms} is negative")
        if self.grace_ms is not None and self.grace_ms < 0:
            raise ConfigError(f"aggregate {self.name!r}: grace must not be negative")
        if self.grace_ms is not None and self.expires_ms is not None:
            raise ConfigError(
                f"aggregate {self.name!r}: grace cannot be combined with expires. Remove expires"
            )
        if self.grace_ms is not None and self.timestamp != RECORD_TIMESTAMP:
            raise ConfigError(
                f"aggregate {self.name!r}: grace cannot be combined with timestamp, because it "
                "uses the event time of the topic. Remove timestamp; to take event time from a "
                "field, use app.topic(..., time='field')"
            )

    def get_closed_window_bounds(self, watermark_ms: int | None) -> ClosedWindowBounds | None:
        """Return the bounds of the windows that are closed at a watermark.

        Returns None if there is no watermark or no grace period.
        """
        if watermark_ms is None or self.grace_ms is None:
            return None
        return compute_closed_window_bounds(
            watermark_ms - self.grace_ms, self.size_ms, self.step_ms
        )

    def compute_window_close_time_ms(self, start_ms: int) -> int:
        """Return the watermark that closes the window that starts at ``start_ms``."""
        return start_ms + self.size_ms + (self.grace_ms or 0)

    def find_closed_windows_containing(
        self, at_ms: int, closed: ClosedWindowBounds
    ) -> list[tuple[float, float]]:
        """Return the windows that contain a timestamp but are already closed.

        Each window is a (start, end) pair in seconds. Both bounds are inclusive.
        """
        first_end_ms = (at_ms // self.step_ms + 1) * self.step_ms
        stop_ms = min(at_ms + 1, closed.first_open_ms)
        starts = range(first_end_ms - self.size_ms, stop_ms, self.step_ms)
        return [(start / 1000, (start + self.size_ms - 1) / 1000) for start in starts]

    @property
    def numbers(self) -> tuple[str, ...]:
        """The subset of ``sum``, ``min`` and ``max`` that a row stores, in storage order."""
        needed = {number for name in self.aggregates for number in _REQUIRED_NUMBERS[name]}
        return tuple(number for number in ("sum", "min", "max") if number in needed)


@dataclass(frozen=True)
class ChangedWindows:
    """The windows that a `WindowedAggregate` is about to emit, as columns.

    The `keys` and `values` functions of an `Output` receive this object. It holds at least one
    window, and `len(windows)` is the number of windows.

    Attributes:
        keys: The grouping key of each window, as bytes.
        starts_ms: The start of each window, as an Arrow int64 column.
        ends_ms: The end of each session, or None for windows of a fixed size.
        numbers: A dict from the name of each aggregate to a list with one number per window.
        aggregates: The same numbers as Arrow columns, of type int64 or float64.

    Internal:
        runs: (start, first row, row after the last) of each run of windows with equal starts.
    """

    keys: list[bytes]
    runs: list[WindowSlice]
    numbers: dict[str, list[Any]]
    ends_ms: list[int] | None = None

    def __len__(self) -> int:
        return len(self.keys)

    @cached_property
    def starts_ms(self) -> ArrowArray:
        """The start of each window, as an Arrow int64 column."""
        starts = chain.from_iterable(repeat(at, end - first) for at, first, end in self.runs)
        return pa.array(starts, pa.int64(), size=len(self))

    @cached_property
    def aggregates(self) -> dict[str, ArrowArray]:
        """The numbers as Arrow columns: int64 or float64, no nulls."""
        return {name: pa.array(numbers) for name, numbers in self.numbers.items()}

    def to_arrow(self) -> ArrowTable:
        """Return a `pyarrow.Table` with one row per window.

        Its columns are `key`, `start_ms`, for sessions `end_ms`, and the aggregates.
        """
        columns = {"key": pa.array(self.keys, pa.binary()), "start_ms": self.starts_ms}
        if self.ends_ms is not None:
            columns["end_ms"] = pa.array(self.ends_ms, pa.int64())
        return pa.table({**columns, **self.aggregates})


OutputColumn: TypeAlias = Callable[[ChangedWindows], Sequence[bytes]]
"""A function that builds either the keys or the values of the output records.

The function returns one entry per changed window, in order. It is called up to twice per partition
and transaction: once for the integer windows and once for the float windows. Each column therefore
has one type, and integers stay exact.
"""


def key_at_start(windows: ChangedWindows) -> list[bytes]:
    """Return the default output key of each window: ``key@start``, with the start in ms."""
    texts: list[bytes] = []
    for start_ms, first, end in windows.runs:
        suffix = b"@%d" % start_ms
        texts += [key + suffix for key in windows.keys[first:end]]
    return texts


def format_session_keys(sessions: ChangedWindows) -> list[bytes]:
    """Return the default output key of each closed session: ``key@start-end``.

    The end is included because a late record may begin a new session with the same start as a
    session whose result was already emitted.
    """
    ends = sessions.ends_ms or ()
    return [b"%b-%d" % each for each in zip(key_at_start(sessions), ends, strict=True)]


def json_object(windows: ChangedWindows) -> list[bytes]:
    """Return the default output value of each window, as a JSON object.

    An example is ``{"n":2,"sum":91.0}``. A session also has its end time, as in
    ``{"end":1700000001000,"n":2}``. A float is written with the fewest digits that parse back to
    the same number.
    """
    columns = windows.numbers
    if windows.ends_ms is not None:
        columns = {"end": windows.ends_ms, **columns}
    members = [b'"%b":%%b' % _JSON_NAMES.get(name, name).encode() for name in columns]
    template = b"{" + b",".join(members) + b"}"
    texts = zip(*map(encode_json_numbers, columns.values()), strict=True)
    return [template % window for window in texts]
