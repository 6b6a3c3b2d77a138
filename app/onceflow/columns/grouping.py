"""Groups records by window and key: many in Arrow, few without it.

A *pane* is a stretch of event time whose records are in the same windows; tumbling windows are
panes, and a hopping window is a whole number of them. Records are grouped by pane first, then the
few groups are spread over the windows that contain their pane.

Groups are an Arrow table: ``start`` (int64, ms), ``key`` (binary), ``count`` (int64), and ``sum``,
``min``, ``max`` as far as they are needed. Nothing loops over records in Python there.

A call into Arrow costs some 5 us whatever its size, and a fold makes a hundred of them. An epoch of
20 ms has some fifty records of a partition, which `few_windows` folds in a fifth of the time. Its
groups are those that Arrow makes, number by number: sums of floats are made in the order of the
records, and of panes where windows hop. Only the order of the keys within a window differs.
"""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import compress
from math import gcd
from typing import TYPE_CHECKING, Any, TypeAlias

from onceflow.columns.aggregate_rows import Kind
from onceflow.columns.arrow import ArrowArray, ArrowTable, ArrowType, pa, pc
from onceflow.columns.window_merge import Windows, runs_of, store_keys_of
from onceflow.limits import EVENT_TIME_MS_MAX

if TYPE_CHECKING:
    from onceflow.columns.column_extraction import Chunk


def sum_without_loss() -> ArrowType:
    """Give the type in which integer sums are made when int64 could overflow on the way."""
    return pa.decimal128(38, 0)


@dataclass(frozen=True, slots=True)
class Panes:
    """How event time is cut.

    Attributes:
        size_ms: length of a window, at least the step.
        step_ms: distance between the ends of windows, which lie at multiples of it since 1970.
    """

    size_ms: int
    step_ms: int

    @property
    def length_ms(self) -> int:
        """The length of a pane: windows begin and end at multiples of it."""
        return gcd(self.size_ms, self.step_ms)

    def starts(self, timestamps_ms: ArrowArray) -> ArrowArray:
        """Give the start of the pane that contains each timestamp, also before 1970."""
        # Arrow divides towards zero, but panes are cut towards the past, so time is shifted by a
        # whole number of panes to where all of it is positive.
        length_ms = self.length_ms
        shift_ms = -(-EVENT_TIME_MS_MAX // length_ms) * length_ms
        panes = pc.divide(pc.add(timestamps_ms, shift_ms), length_ms)
        return pc.subtract(pc.multiply(panes, length_ms), shift_ms)

    def spread(self, groups: ArrowTable, numbers: tuple[str, ...]) -> ArrowTable:
        if self.size_ms == self.step_ms:
            return groups
        starts = groups["start"]
        length_ms = self.length_ms
        copies = [
            groups.set_column(0, "start", pc.subtract(starts, back_ms))
            for back_ms in range(0, self.size_ms, length_ms)
        ]
        if length_ms != self.step_ms:
            copies = [copy.filter(self._are_windows(copy["start"])) for copy in copies]
        return regrouped(copies, numbers)

    def _are_windows(self, starts: ArrowArray) -> ArrowArray:
        ends = pc.add(starts, self.size_ms)
        steps = pc.divide(ends, self.step_ms)
        return pc.equal(pc.multiply(steps, self.step_ms), ends)


def earlier(timestamps_ms: list[int], moment_ms: int) -> list[int]:
    """Give the indexes of the records before a moment."""
    if min(timestamps_ms) >= moment_ms:
        return []
    column = pa.array(timestamps_ms, pa.int64())
    return pc.indices_nonzero(pc.less(column, moment_ms)).to_pylist()


def grouped(
    starts: ArrowArray, keys: ArrowArray, values: ArrowArray | None, numbers: tuple[str, ...]
) -> ArrowTable:
    """Group records by pane and key.

    Args:
        starts: pane of each record.
        keys: key of each record, binary.
        values: int64, float64 or ``sum_without_loss()``; None if nothing but the count is wanted.
        numbers: which of ``sum``, ``min``, ``max`` are wanted.
    """
    columns = {"start": starts, "key": keys}
    if values is not None:
        columns["value"] = values
    return _aggregate(
        pa.table(columns), [("start", "count"), *(("value", name) for name in numbers)], numbers
    )


def regrouped(parts: Sequence[ArrowTable], numbers: tuple[str, ...]) -> ArrowTable:
    """Merge groups: those with the same start and key become one."""
    return _aggregate(
        pa.concat_tables(parts).combine_chunks(),
        [("count", "sum"), *((name, name) for name in numbers)],
        numbers,
    )


def _aggregate(
    table: ArrowTable, aggregations: list[tuple[str, str]], numbers: tuple[str, ...]
) -> ArrowTable:
    """Group by start and key; name the results ``count`` and as the numbers."""
    results = table.group_by(["start", "key"], use_threads=False).aggregate(aggregations)
    named = {
        "start": results["start"],
        "key": results["key"],
        "count": results[f"{aggregations[0][0]}_{aggregations[0][1]}"],
    }
    for name, (column, function) in zip(numbers, aggregations[1:], strict=True):
        named[name] = results[f"{column}_{function}"]
    return pa.table(named)


_Place: TypeAlias = tuple[int, bytes]
"""Start of a pane or window, and key."""


def _added(numbers: Sequence[Any]) -> Any:
    """Add up in order; the built-in ``sum`` rounds floats otherwise since Python 3.12."""
    return reduce(operator.add, numbers, 0)


_REDUCE: dict[str, Callable[[Sequence[Any]], Any]] = {"sum": _added, "min": min, "max": max}


def few_windows(
    kind: Kind, chunks: Sequence[Chunk], panes: Panes, numbers: tuple[str, ...]
) -> Windows[list[Any]]:
    length_ms = panes.length_ms
    places = [
        (at_ms - at_ms % length_ms, key)
        for chunk in chunks
        for at_ms, key in zip(chunk.timestamps_ms, chunk.keys, strict=True)
    ]
    values = [value for chunk in chunks if chunk.values is not None for value in chunk.values]
    # Where nothing but the count is wanted, anything can be counted.
    groups = _gathered(places, values or places)
    members = list(groups.values())
    columns = {
        "count": list(map(len, members)),
        **{name: list(map(_REDUCE[name], members)) for name in numbers},
    }
    windows = list(groups)
    if panes.size_ms != length_ms:
        windows, columns = _spread(windows, columns, panes)
    if any(start_ms != windows[0][0] for start_ms, _ in windows):
        order = sorted(range(len(windows)), key=lambda index: windows[index][0])
        windows = [windows[index] for index in order]
        columns = {name: [column[index] for index in order] for name, column in columns.items()}
    runs = runs_of(start_ms for start_ms, _ in windows)
    keys = [key for _, key in windows]
    return Windows(
        kind, runs, keys, store_keys_of(runs, keys), columns.pop("count"), numbers=columns
    )


def _spread(
    groups: list[_Place], columns: dict[str, list[Any]], panes: Panes
) -> tuple[list[_Place], dict[str, list[Any]]]:
    """Turn groups of panes into groups of the windows that contain them."""
    backs_ms = range(0, panes.size_ms, panes.length_ms)
    places = [(start_ms - back_ms, key) for back_ms in backs_ms for start_ms, key in groups]
    entries = {name: column * len(backs_ms) for name, column in columns.items()}
    if panes.length_ms != panes.step_ms:
        are_windows = [(at_ms + panes.size_ms) % panes.step_ms == 0 for at_ms, _ in places]
        places = list(compress(places, are_windows))
        entries = {name: list(compress(column, are_windows)) for name, column in entries.items()}
    spread = {
        name: list(
            map(
                _added if name == "count" else _REDUCE[name],
                _gathered(places, column).values(),
            )
        )
        for name, column in entries.items()
    }
    return list(dict.fromkeys(places)), spread


def _gathered(places: Iterable[_Place], entries: Iterable[Any]) -> dict[_Place, list[Any]]:
    """Give the entries of each place, both in the order in which they come."""
    gathered: defaultdict[_Place, list[Any]] = defaultdict(list)
    for place, entry in zip(places, entries, strict=True):
        gathered[place].append(entry)
    return gathered
