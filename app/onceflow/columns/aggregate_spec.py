"""What a columnar windowed aggregate computes, and what it sends for a changed window."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, repeat
from typing import Any, TypeAlias

from onceflow.columns.aggregate_rows import texts_of
from onceflow.columns.arrow import ArrowArray, ArrowTable, pa
from onceflow.decisions.event_time.grace_period import Closed, closed_by
from onceflow.errors import ConfigError

Run: TypeAlias = tuple[int, int, int]
"""Rows of one window: its start in ms, the first row, the row after the last."""

RECORD_TIMESTAMP = "record"
"""``AggregateSpec.timestamp`` for the timestamp that Kafka delivers with the record."""

_NEEDS: dict[str, tuple[str, ...]] = {
    "count": (),
    "sum": ("sum",),
    "min": ("min",),
    "max": ("max",),
    "mean": ("sum",),
}
"""The aggregates, and which numbers a row must hold for each beside the count."""

_JSON_NAMES = {"count": "n"}
"""Names in the default output that differ from the aggregate's own."""


@dataclass(frozen=True, slots=True)
class AggregateSpec:
    """A windowed aggregate over one stream.

    Attributes:
        name: of the aggregate and of its table.
        key: the JSON field to group by, a string or an integer (17 and "17" are the same key);
            None groups by the record's own key.
        value: the JSON field that is summed, a number; None if only records are counted.
        aggregates: of ``count``, ``sum``, ``min``, ``max``, ``mean``; they are put out in this
            order. Sums are exact 64-bit integers as long as every value of the window was a JSON
            integer, and float64 from the first one with a fraction or an exponent on.
        size_ms: length of a window, at least ``step_ms``; 0 for sessions.
        step_ms: distance between windows, which end at multiples of it since 1970, as those of
            tables do; equal to ``size_ms`` for tumbling windows.
        timestamp: ``record`` for the record's timestamp, or a JSON field in integer milliseconds.
        expires_ms: how long after its end, in event time, a window is kept; None: for ever.
        grace_ms: how long after its end a window takes records, after which it closes for good;
            None: windows do not close for good.
        gap_ms: the longest distance between neighbours in a session; None for windows.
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
        unknown = [name for name in self.aggregates if name not in _NEEDS]
        if unknown or not self.aggregates or len(set(self.aggregates)) < len(self.aggregates):
            raise ConfigError(
                f"aggregate {self.name!r}: aggregates must list one or more of "
                f"{', '.join(_NEEDS)}, without duplicates; got {self.aggregates!r}"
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

    def closed(self, clock_ms: int | None) -> Closed | None:
        """Return which windows are closed for good at a clock; None if there are none."""
        if clock_ms is None or self.grace_ms is None:
            return None
        return closed_by(clock_ms - self.grace_ms, self.size_ms, self.step_ms)

    def due_ms(self, start_ms: int) -> int:
        """Return the clock at which the window with this start closes for good."""
        return start_ms + self.size_ms + (self.grace_ms or 0)

    def missed(self, at_ms: int, closed: Closed) -> list[tuple[float, float]]:
        """Return start and last moment, in seconds, of the closed windows that a record is in."""
        first_end_ms = (at_ms // self.step_ms + 1) * self.step_ms
        stop_ms = min(at_ms + 1, closed.first_open_ms)
        starts = range(first_end_ms - self.size_ms, stop_ms, self.step_ms)
        return [(start / 1000, (start + self.size_ms - 1) / 1000) for start in starts]

    @property
    def numbers(self) -> tuple[str, ...]:
        """Which of ``sum``, ``min``, ``max`` a row holds, in the order in which it holds them."""
        needed = {number for name in self.aggregates for number in _NEEDS[name]}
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
    runs: list[Run]
    numbers: dict[str, list[Any]]
    ends_ms: list[int] | None = None

    def __len__(self) -> int:
        return len(self.keys)

    @cached_property
    def starts_ms(self) -> ArrowArray:
        """The window's start per window, an int64 column."""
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
"""Makes the keys, or the values, of the output records: one entry per changed window, in order.

It is called up to twice per partition and epoch: integer and float windows come apart, so that a
column has one type and integers stay exact.
"""


def key_at_start(windows: ChangedWindows) -> list[bytes]:
    """Give ``key@start`` per window, the start in milliseconds: the default output key."""
    texts: list[bytes] = []
    for start_ms, first, end in windows.runs:
        suffix = b"@%d" % start_ms
        texts += [key + suffix for key in windows.keys[first:end]]
    return texts


def key_of_session(sessions: ChangedWindows) -> list[bytes]:
    """Give ``key@start-end`` per session: the default output key of those that are over.

    A late record may begin a session at the start of one whose result was already sent.
    """
    ends = sessions.ends_ms or ()
    return [b"%b-%d" % each for each in zip(key_at_start(sessions), ends, strict=True)]


def json_object(windows: ChangedWindows) -> list[bytes]:
    """Give a JSON object per window, such as ``{"n":2,"sum":91.0}``: the default output value.

    Sessions have their end in it, ``{"end":1700000001000,"n":2}``.

    Floats have the shortest digits that read back as the same number.
    """
    columns = windows.numbers
    if windows.ends_ms is not None:
        columns = {"end": windows.ends_ms, **columns}
    members = [b'"%b":%%b' % _JSON_NAMES.get(name, name).encode() for name in columns]
    template = b"{" + b",".join(members) + b"}"
    texts = zip(*map(texts_of, columns.values()), strict=True)
    return [template % window for window in texts]
