"""Groups records by window and key, and computes the count, sum, min and max of each group.

A *pane* is a time slice with no window boundary inside it. A tumbling window is one pane, and a
hopping window consists of several panes. Records are first grouped by pane. Each of the few
resulting groups is then added to every window that contains its pane.

Large inputs are grouped with Arrow, without a Python loop over the records. The result is an Arrow
table with the columns ``start`` (int64, ms), ``key`` (binary) and ``count`` (int64). The columns
``sum``, ``min`` and ``max`` are added if they are needed.

Small inputs are grouped in plain Python, by `group_without_arrow`, because Arrow has a
fixed overhead of about 0.5 ms per aggregation (a hundred calls of 5 microseconds each).
In a 20 ms transaction, one partition receives about fifty records. Python groups that
many in about 0.1 ms.

Python and Arrow give identical numbers, because they add floats in the same order: by record, and
then by pane. Only the order of the keys within a window differs.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import compress
from math import gcd
from typing import TYPE_CHECKING, Any

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowTable, ArrowType, pa, pc
from onceflow.columns.window_aggregate_merge import Windows, build_store_keys, find_window_slices
from onceflow.columns.window_state_codec import NumberKind
from onceflow.decisions.event_time.calendar_grid import CalendarGrid
from onceflow.limits import EVENT_TIME_MS_MAX

if TYPE_CHECKING:
    from onceflow.columns.aggregate_input_extraction import AggregateInputColumns


def overflow_safe_sum_type() -> ArrowType:
    """Return the Arrow type for integer sums that could overflow int64."""
    return pa.decimal128(38, 0)


@dataclass(frozen=True, slots=True)
class WindowTimeSlicer:
    """Cuts event time into slices (panes), and finds the windows that contain each slice.

    No window boundary falls inside a pane. For example, windows of 10 minutes that start every 5
    minutes have panes of 5 minutes.

    Attributes:
        size_ms: the length of a window. It is at least ``step_ms``.
        step_ms: the time between the ends of consecutive windows. Windows end at multiples of this
            step since 1970, plus ``offset_ms``.
    """

    size_ms: int
    step_ms: int
    offset_ms: int = 0

    @property
    def length_ms(self) -> int:
        """The length of one time slice (pane)."""
        return gcd(self.size_ms, self.step_ms)

    def list_pane_starts(self, timestamps_ms: Sequence[int]) -> list[int]:
        """Return what `compute_pane_starts` does, without Arrow."""
        length_ms, offset_ms = self.length_ms, self.offset_ms
        return [at_ms - (at_ms - offset_ms) % length_ms for at_ms in timestamps_ms]

    def compute_pane_starts(self, timestamps_ms: ArrowArray) -> ArrowArray:
        """Round each timestamp down to the start of its time slice (pane).

        Timestamps before 1970 are also rounded down, not towards zero.
        """
        # Arrow divides towards zero, but pane starts are rounded down, so time is shifted by a
        # whole number of panes to where all of it is positive.
        length_ms = self.length_ms
        shift_ms = -(-EVENT_TIME_MS_MAX // length_ms) * length_ms + -self.offset_ms % length_ms
        panes = pc.divide(pc.add(timestamps_ms, shift_ms), length_ms)
        return pc.subtract(pc.multiply(panes, length_ms), shift_ms)

    def combine_panes_into_windows(
        self, groups: ArrowTable, numbers: tuple[str, ...]
    ) -> ArrowTable:
        if self.size_ms == self.step_ms:
            return groups
        starts = groups["start"]
        length_ms = self.length_ms
        copies = [
            groups.set_column(0, "start", pc.subtract(starts, back_ms))
            for back_ms in range(0, self.size_ms, length_ms)
        ]
        if length_ms != self.step_ms:
            copies = [copy.filter(self._is_window_start(copy["start"])) for copy in copies]
        return merge_groups(copies, numbers)

    def _is_window_start(self, starts: ArrowArray) -> ArrowArray:
        ends = pc.add(starts, self.size_ms - self.offset_ms)
        steps = pc.divide(ends, self.step_ms)
        return pc.equal(pc.multiply(steps, self.step_ms), ends)


@dataclass(frozen=True, slots=True, kw_only=True)
class CalendarSlicer(WindowTimeSlicer):
    """Cuts event time into calendar windows, each of which is one pane."""

    calendar: CalendarGrid

    def list_pane_starts(self, timestamps_ms: Sequence[int]) -> list[int]:
        starts_ms, start_ms, end_ms = list[int](), 0, 0
        for at_ms in timestamps_ms:
            if not start_ms <= at_ms < end_ms:
                start_ms, end_ms = self.calendar.find_slice_ms(at_ms)
            starts_ms += (start_ms,)
        return starts_ms

    def compute_pane_starts(self, timestamps_ms: ArrowArray) -> ArrowArray:
        """Look up one window per quarter of an hour, and single records only near a boundary."""
        first_ms, last_ms = pc.min_max(timestamps_ms).as_py().values()
        start_ms, end_ms = self.calendar.find_slice_ms(first_ms)
        if last_ms < end_ms:
            return pa.repeat(pa.scalar(start_ms, pa.int64()), len(timestamps_ms))
        length_ms = self.calendar.pane_ms
        quarters = WindowTimeSlicer(length_ms, length_ms).compute_pane_starts(timestamps_ms)
        distinct = pc.unique(quarters)
        firsts_ms = distinct.to_pylist()
        found = zip(firsts_ms, map(self.calendar.find_slice_ms, firsts_ms), strict=True)
        known = [start if at_ms + length_ms <= end else None for at_ms, (start, end) in found]
        starts = pc.take(pa.array(known, pa.int64()), pc.index_in(quarters, distinct))
        if not starts.null_count:
            return starts
        is_cut = pc.is_null(starts)
        others = self.list_pane_starts(pc.filter(timestamps_ms, is_cut).to_pylist())
        return pc.replace_with_mask(starts, is_cut, pa.array(others, pa.int64()))


def find_records_before(timestamps_ms: list[int], before_ms: int) -> list[int]:
    """Return the indexes of the timestamps that are earlier than ``before_ms``."""
    if min(timestamps_ms) >= before_ms:
        return []
    column = pa.array(timestamps_ms, pa.int64())
    return pc.indices_nonzero(pc.less(column, before_ms)).to_pylist()


def group_records(
    starts: ArrowArray, keys: ArrowArray, values: ArrowArray | None, numbers: tuple[str, ...]
) -> ArrowTable:
    """Group records by time slice (pane) and key, and aggregate each group with Arrow.

    Args:
        starts: the start time of each record's pane.
        keys: the key of each record, as binary data.
        values: the number to aggregate from each record; None if only counts are needed. The type
            is int64, float64 or ``overflow_safe_sum_type()``.
        numbers: the aggregates to compute besides the count: any of ``sum``, ``min`` and ``max``.
    """
    columns = {"start": starts, "key": keys}
    if values is not None:
        columns["value"] = values
    return _aggregate_groups(
        pa.table(columns), [("start", "count"), *(("value", name) for name in numbers)], numbers
    )


def merge_groups(parts: Sequence[ArrowTable], numbers: tuple[str, ...]) -> ArrowTable:
    """Merge several Arrow tables of partial aggregates into one table.

    Rows with the same start time and key are combined into one row.
    """
    return _aggregate_groups(
        pa.concat_tables(parts).combine_chunks(),
        [("count", "sum"), *((name, name) for name in numbers)],
        numbers,
    )


def _aggregate_groups(
    table: ArrowTable, aggregations: list[tuple[str, str]], numbers: tuple[str, ...]
) -> ArrowTable:
    """Group a table by its ``start`` and ``key`` columns, and aggregate each group.

    ``aggregations`` lists (column, function) pairs, such as ``("value", "sum")``. The first
    pair produces the result's ``count`` column. The other pairs produce the columns named in
    ``numbers``, in the same order.
    """
    results = table.group_by(["start", "key"], use_threads=False).aggregate(aggregations)
    named = {
        "start": results["start"],
        "key": results["key"],
        "count": results[f"{aggregations[0][0]}_{aggregations[0][1]}"],
    }
    for name, (column, function) in zip(numbers, aggregations[1:], strict=True):
        named[name] = results[f"{column}_{function}"]
    return pa.table(named)


type _GroupKey = tuple[int, bytes]
"""The pair by which records are grouped: a start time in ms, and a record key.

The time is the start of a window, or of a time slice (pane) within a window.
"""


def _sum_in_order(numbers: Sequence[Any]) -> Any:
    """Add numbers from left to right.

    The built-in ``sum`` is not used, because it rounds floats differently since Python 3.12.
    """
    return reduce(operator.add, numbers, 0)


_REDUCE: dict[str, Callable[[Sequence[Any]], Any]] = {"sum": _sum_in_order, "min": min, "max": max}


def group_without_arrow(
    kind: NumberKind,
    chunks: Sequence[AggregateInputColumns],
    panes: WindowTimeSlicer,
    numbers: tuple[str, ...],
) -> Windows[list[Any]]:
    starts_ms = panes.list_pane_starts([at_ms for each in chunks for at_ms in each.timestamps_ms])
    group_keys = [*zip(starts_ms, [key for each in chunks for key in each.keys], strict=True)]
    values = [value for chunk in chunks if chunk.values is not None for value in chunk.values]
    # If only the count is needed, any list of the right length will do.
    groups = _group_entries(group_keys, values or group_keys)
    members = list(groups.values())
    columns = {
        "count": list(map(len, members)),
        **{name: list(map(_REDUCE[name], members)) for name in numbers},
    }
    windows = list(groups)
    if panes.size_ms != panes.length_ms:
        windows, columns = _combine_panes_into_windows(windows, columns, panes)
    if any(start_ms != windows[0][0] for start_ms, _ in windows):
        order = sorted(range(len(windows)), key=lambda index: windows[index][0])
        windows = [windows[index] for index in order]
        columns = {name: [column[index] for index in order] for name, column in columns.items()}
    runs = find_window_slices(start_ms for start_ms, _ in windows)
    keys = [key for _, key in windows]
    return Windows(
        kind, runs, keys, build_store_keys(runs, keys), columns.pop("count"), numbers=columns
    )


def _combine_panes_into_windows(
    groups: list[_GroupKey], columns: dict[str, list[Any]], panes: WindowTimeSlicer
) -> tuple[list[_GroupKey], dict[str, list[Any]]]:
    """Combine the aggregates of time slices (panes) into aggregates of windows.

    Each pane is added to every window that contains it.
    """
    backs_ms = range(0, panes.size_ms, panes.length_ms)
    group_keys = [(start_ms - back_ms, key) for back_ms in backs_ms for start_ms, key in groups]
    entries = {name: column * len(backs_ms) for name, column in columns.items()}
    if panes.length_ms != panes.step_ms:
        shift_ms = panes.size_ms - panes.offset_ms
        are_windows = [(at_ms + shift_ms) % panes.step_ms == 0 for at_ms, _ in group_keys]
        group_keys = list(compress(group_keys, are_windows))
        entries = {name: list(compress(column, are_windows)) for name, column in entries.items()}
    spread = {
        name: list(
            map(
                _sum_in_order if name == "count" else _REDUCE[name],
                _group_entries(group_keys, column).values(),
            )
        )
        for name, column in entries.items()
    }
    return list(dict.fromkeys(group_keys)), spread


def _group_entries(
    group_keys: Iterable[_GroupKey], entries: Iterable[Any]
) -> dict[_GroupKey, list[Any]]:
    """Group entries by key, preserving the order of both keys and entries."""
    gathered: defaultdict[_GroupKey, list[Any]] = defaultdict(list)
    for group_key, entry in zip(group_keys, entries, strict=True):
        gathered[group_key].append(entry)
    return gathered
