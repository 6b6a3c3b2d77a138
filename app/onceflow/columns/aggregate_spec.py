"""Defines the configuration of a windowed aggregate, and the default format of its output."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, repeat
from typing import Any

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowTable, pa
from onceflow.columns.window_state_codec import encode_json_numbers
from onceflow.decisions.event_time.calendar_grid import CalendarGrid
from onceflow.decisions.event_time.window_grid import ClosedWindowBounds, FixedGrid, WindowGrid
from onceflow.errors import ConfigError

type WindowSlice = tuple[int, int, int]
"""A group of consecutive windows with the same start time, in a `ChangedWindows` object.

The tuple is (start time in ms, index of the first window, index after the last window).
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
"""Maps each aggregate function to the running values that a window must store for it.

For example, ``mean`` needs the ``sum``. The record count is always stored, so it is not listed.
"""

_JSON_NAMES = {"count": "n"}
"""Maps an aggregate's name to its field name in the default JSON output, if the two differ.

For example, ``count`` is written as ``n``.
"""


@dataclass(frozen=True, slots=True)
class AggregateSpec:
    """The configuration of a windowed aggregate: what it computes, and over which windows.

    Attributes:
        name: the name of the aggregate and of its table.
        key: the name of the JSON field to group by. None groups by the Kafka record key. The field
            must hold a string or an integer, and 17 and "17" are the same key.
        value: the name of the numeric JSON field to aggregate. It is None if records are only
            counted.
        aggregates: the results to compute, in output order: any of ``count``, ``sum``, ``min``,
            ``max`` and ``mean``. A window's sum is an exact 64-bit integer if all its values are
            JSON integers. The sum is a float64 if any value has a fraction or an exponent.
        size_ms: the length of a window, which is at least ``step_ms``. It is 0 for session windows.
        step_ms: the time from one window's start to the next window's start. It equals ``size_ms``
            for tumbling windows. As in windowed tables, a window ends at a Unix time that is a
            multiple of this step, plus ``offset_ms``.
        timestamp: the name of the JSON field that holds the event time in integer milliseconds. The
            special value ``record`` selects the record's timestamp.
        expires_ms: how long a window is kept after its end, in event time. None keeps windows
            forever.
        grace_ms: how long a window still accepts records after its end. The window then closes.
            None means that windows never close.
        gap_ms: the inactivity gap of session windows. It is None for fixed-size windows.
        calendar: the periods of calendar windows. The size and the step are then nominal.
        grid: the bounds of the windows, unless they are sessions.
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
    offset_ms: int = 0
    calendar: CalendarGrid | None = None
    grid: WindowGrid = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        grid = self.calendar or FixedGrid(self.size_ms, self.step_ms, self.offset_ms)
        object.__setattr__(self, "grid", grid)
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
        """Return the boundary between the closed and the open windows at a given watermark.

        Return None if the watermark is unknown, or if windows never close.
        """
        if watermark_ms is None or self.close_delay_ms is None:
            return None
        return self.grid.find_closed_bounds(watermark_ms - self.close_delay_ms)

    @property
    def close_delay_ms(self) -> int | None:
        """How long after its end a window closes; None if it never does."""
        return self.expires_ms if self.grace_ms is None else self.grace_ms

    def compute_window_close_time_ms(self, start_ms: int) -> int:
        """Return the watermark at which a window closes, given the window's start time."""
        return self.grid.get_end_ms(start_ms) + (self.close_delay_ms or 0)

    def find_closed_windows_containing(
        self, at_ms: int, closed: ClosedWindowBounds
    ) -> list[tuple[float, float]]:
        """Return the closed windows that contain the event time ``at_ms``.

        Each window is a (start, end) pair in seconds. Both ends are inclusive.
        """
        starts = [each for each in self.grid.find_starts_ms(at_ms) if each < closed.first_open_ms]
        return [(start / 1000, (self.grid.get_end_ms(start) - 1) / 1000) for start in starts]

    @property
    def numbers(self) -> tuple[str, ...]:
        """The names of the numbers that each window stores besides its record count.

        The result is a subset of ``sum``, ``min`` and ``max``, in that order.
        """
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
        ends_ms: The end of each session window. It is None for other windows.
        numbers: Maps each aggregate's name, such as `sum`, to a list with one result per window.
        aggregates: Maps each aggregate's name to an Arrow column (int64 or float64) with one result
            per window.

    Internal:
        runs: The ranges of consecutive windows that have the same start time. Each range is a tuple
        (start time, index of the first window, index after the last window).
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
        """Maps each aggregate's name, such as `sum`, to an Arrow column of its results.

        A column has one value per window. Its type is int64 or float64, and it has no nulls.
        """
        return {name: pa.array(numbers) for name, numbers in self.numbers.items()}

    def to_arrow(self) -> ArrowTable:
        """Return a `pyarrow.Table` with one row per window.

        The table has the columns `key` and `start_ms`, and one column per aggregate. For session
        windows, it also has `end_ms` after `start_ms`.
        """
        columns = {"key": pa.array(self.keys, pa.binary()), "start_ms": self.starts_ms}
        if self.ends_ms is not None:
            columns["end_ms"] = pa.array(self.ends_ms, pa.int64())
        return pa.table({**columns, **self.aggregates})


type OutputColumn = Callable[[ChangedWindows], Sequence[bytes]]
"""A function that builds either the keys or the values of an aggregate's output records.

The function receives the changed windows, and returns one byte string per window, in order. It is
called up to twice per partition and transaction: once for windows with integer results, and once
for windows with float results. Separate calls keep the integers exact.
"""


def key_at_start(windows: ChangedWindows) -> list[bytes]:
    """Return the default output key of each window: ``key@start``, with the start in ms."""
    texts: list[bytes] = []
    for start_ms, first, end in windows.runs:
        suffix = b"@%d" % start_ms
        texts += [key + suffix for key in windows.keys[first:end]]
    return texts


def format_session_keys(sessions: ChangedWindows) -> list[bytes]:
    """Return the default output key of each closed session window: ``key@start-end``.

    The start alone would not be unique. After a session's result was emitted, a late record may
    begin a new session with the same start.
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
