"""Merges the window aggregates of new records with the stored aggregates.

There are three implementations, which give the same result:

- ``merge_arrow_columns`` merges whole columns with Arrow.
- ``merge_list_columns`` merges whole columns in plain Python. It is for small inputs, because one
  Arrow call takes as long as processing about fifty numbers in Python.
- ``merge_row_by_row`` merges one window at a time. It handles windows that mix integers and floats,
  and integers that could overflow.

The first two require that all new and stored windows have the same number type.
"""

from __future__ import annotations

import math
import operator
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowTable, pa, pc
from onceflow.columns.window_state_codec import (
    START_BYTES,
    NumberKind,
    WindowRowCodec,
    arrow_type_for_kind,
    column_to_bytes,
    column_to_numbers,
    decode_window_start_ms,
    encode_window_key_prefix,
    wrap_64bit_array_as_column,
)
from onceflow.errors import ProcessingError

if TYPE_CHECKING:
    from onceflow.columns.aggregate_spec import WindowSlice


_MERGE_COLUMNS = {
    "sum": "add_checked",
    "min": "min_element_wise",
    "max": "max_element_wise",
}
"""Maps ``sum``, ``min`` and ``max`` to the Arrow function that merges two columns."""

MERGE_NUMBERS: dict[str, Callable[[int | float, int | float], int | float]] = {
    "sum": operator.add,
    "min": min,
    "max": max,
}


@dataclass(frozen=True, slots=True)
class Windows[Column]:
    """Aggregated values in column form, with one row per window and key.

    Rows with the same window start are adjacent. ``Windows[list[Any]]`` holds lists of Python
    numbers. ``Windows[ArrowArray]`` holds int64 or float64 arrays, or decimal arrays if integers
    could overflow.

    At first, the values cover only the records of the current transaction. After the merge with the
    stored rows, the values cover the whole window.

    Attributes:
        kind: whether the values are integers or floats. All rows have the same type.
        runs: for each window start, a tuple of that start time, the first row index and the end row
            index.
        keys: the grouping key of each row.
        store_keys: the key under which each row is saved in the state store.
        counts: the number of records in each row.
        numbers: maps each aggregate in use (``sum``, ``min`` or ``max``) to its column.
    """

    kind: NumberKind
    runs: list[WindowSlice]
    keys: list[bytes]
    store_keys: list[bytes]
    counts: Column
    numbers: dict[str, Column]


def groups_to_windows(
    kind: NumberKind, groups: ArrowTable, numbers: tuple[str, ...]
) -> Windows[ArrowArray]:
    """Convert an Arrow table of aggregates to a `Windows` object, sorted by window start."""
    extent = pc.min_max(groups["start"])
    if extent["min"] != extent["max"]:
        groups = groups.sort_by("start")
    groups = groups.combine_chunks()
    columns = {name: groups[name].chunk(0) for name in groups.column_names}
    encoded = pc.run_end_encode(columns["start"])
    starts_ms, ends = encoded.values.to_pylist(), encoded.run_ends.to_pylist()
    runs = list(zip(starts_ms, [0, *ends], ends, strict=False))
    keys = column_to_bytes(columns["key"])
    return Windows(
        kind=kind,
        runs=runs,
        keys=keys,
        store_keys=build_store_keys(runs, keys),
        counts=columns["count"],
        numbers={name: columns[name] for name in numbers},
    )


def filter_open_windows(windows: Windows[Any], first_open_ms: int) -> Windows[Any]:
    """Return only the open windows, which start at or after ``first_open_ms``."""
    open_runs = [run for run in windows.runs if run[0] >= first_open_ms]
    if len(open_runs) == len(windows.runs):
        return windows
    cut = open_runs[0][1] if open_runs else len(windows.keys)
    return Windows(
        windows.kind,
        [(start_ms, first - cut, end - cut) for start_ms, first, end in open_runs],
        windows.keys[cut:],
        windows.store_keys[cut:],
        windows.counts[cut:],
        {name: column[cut:] for name, column in windows.numbers.items()},
    )


def decode_stored_windows(
    kind: NumberKind, rows: Mapping[bytes, bytes], codec: WindowRowCodec
) -> Windows[list[Any]]:
    """Decode window aggregates from the state store into a `Windows` object.

    ``rows`` maps store keys to stored values, and must not be empty. All values must have the
    number type ``kind`` (integer or float).
    """
    store_keys = sorted(rows)
    heads, *numbers = codec.unpack_to_python_numbers([rows[key] for key in store_keys], kind)
    return Windows(
        kind,
        find_window_slices(map(decode_window_start_ms, store_keys)),
        [key[START_BYTES:] for key in store_keys],
        store_keys,
        [head >> 1 for head in heads],
        dict(zip(codec.numbers, map(list, numbers), strict=True)),
    )


def build_store_keys(runs: Sequence[WindowSlice], keys: Sequence[bytes]) -> list[bytes]:
    store_keys: list[bytes] = []
    for start_ms, first, end in runs:
        prefix = encode_window_key_prefix(start_ms)
        store_keys += [prefix + key for key in keys[first:end]]
    return store_keys


def find_window_slices(starts_ms: Iterable[int]) -> list[WindowSlice]:
    """Return ``(start time, first index, end index)`` for each distinct window start.

    ``starts_ms`` must be sorted. For example, ``[0, 0, 60]`` gives ``[(0, 0, 2), (60, 2, 3)]``.
    """
    runs: list[WindowSlice] = []
    first = 0
    for start_ms, count in Counter(starts_ms).items():
        runs.append((start_ms, first, first + count))
        first += count
    return runs


def to_list_columns(windows: Windows[ArrowArray]) -> Windows[list[Any]]:
    """Convert Arrow columns, including decimals, to lists of Python numbers."""
    number_type = int if windows.kind is NumberKind.INTEGER else float
    return _replace_aggregate_columns(
        windows,
        windows.counts.to_pylist(),
        {
            name: [number_type(number) for number in column.to_pylist()]
            for name, column in windows.numbers.items()
        },
    )


def merge_arrow_columns(
    added: Windows[ArrowArray], stored: Sequence[bytes | None], codec: WindowRowCodec
) -> Windows[list[Any]] | None:
    """Add the aggregates of new records to the stored window aggregates, using Arrow.

    ``stored`` has the stored row for each window in ``added``, or None for a new window.

    Returns:
        the merged windows, or None if ``stored`` and ``added`` mix integers and floats. In
        that case, the caller must use ``merge_row_by_row``.

    Raises:
        ProcessingError: a sum does not fit in 64 bits.
        TaskCorrupted: a stored row does not have the format that ``codec`` expects.
    """
    heads, words = codec.unpack(stored, added.kind)
    head_column = wrap_64bit_array_as_column(heads, pa.int64())
    kinds = pc.bit_wise_and(head_column, 1)
    if not pc.all(pc.equal(kinds, int(added.kind))).as_py():
        return None
    numbers: dict[str, ArrowArray] = {}
    for name, column in added.numbers.items():
        held = wrap_64bit_array_as_column(words[name], arrow_type_for_kind(added.kind))
        try:
            numbers[name] = getattr(pc, _MERGE_COLUMNS[name])(held, column)
        except pa.ArrowException as reason:
            raise sum_overflow_error() from reason
    counts = pc.add(pc.shift_right(head_column, 1), added.counts)
    if (
        added.kind is NumberKind.FLOAT
        and "sum" in numbers
        and not pc.all(pc.is_finite(numbers["sum"])).as_py()
    ):
        raise sum_overflow_error()
    return _replace_aggregate_columns(
        added,
        column_to_numbers(counts),
        {name: column_to_numbers(column) for name, column in numbers.items()},
    )


def merge_list_columns(
    added: Windows[list[Any]], stored: Sequence[bytes | None], codec: WindowRowCodec
) -> Windows[list[Any]] | None:
    """Do the same as `merge_arrow_columns`, in plain Python."""
    heads, *words = codec.unpack_to_python_numbers(stored, added.kind)
    kind = int(added.kind)
    if any(head & 1 != kind for head in heads):
        return None
    numbers = {
        name: list(map(MERGE_NUMBERS[name], held, added.numbers[name]))
        for name, held in zip(codec.numbers, words, strict=True)
    }
    counts = [(head >> 1) + count for head, count in zip(heads, added.counts, strict=True)]
    _check_sum_overflow(added.kind, numbers)
    return _replace_aggregate_columns(added, counts, numbers)


def merge_row_by_row(
    parts: Sequence[Windows[list[Any]]], stored: Mapping[bytes, bytes], codec: WindowRowCodec
) -> list[Windows[list[Any]]]:
    """Add the aggregates of new records to the stored aggregates, one window at a time.

    Unlike the column-wise merge functions, this function accepts a mix of integers and floats.

    Raises:
        ProcessingError: a sum does not fit in 64 bits.
        TaskCorrupted: a stored row does not have the format that ``codec`` expects.
    """
    totals: dict[bytes, _WindowAccumulator] = {}
    for part in parts:
        columns = [part.numbers[name] for name in codec.numbers]
        starts_ms = [at for at, first, end in part.runs for _ in range(first, end)]
        for index, store_key in enumerate(part.store_keys):
            total = totals.get(store_key)
            if total is None:
                total = _WindowAccumulator(
                    starts_ms[index], part.keys[index], codec, stored.get(store_key)
                )
                totals[store_key] = total
            total.add(part.kind, part.counts[index], [column[index] for column in columns])
    ordered = sorted(totals.items(), key=lambda item: item[1].start_ms)
    return [
        _totals_to_windows(kind, [item for item in ordered if item[1].kind is kind], codec)
        for kind in NumberKind
        if any(total.kind is kind for total in totals.values())
    ]


class _WindowAccumulator:
    """Accumulates the count, sum, minimum and maximum of one window and key."""

    __slots__ = ("count", "key", "kind", "names", "numbers", "start_ms")

    def __init__(self, start_ms: int, key: bytes, codec: WindowRowCodec, row: bytes | None) -> None:
        self.start_ms = start_ms
        self.key = key
        self.names = codec.numbers
        self.kind, self.count, self.numbers = codec.unpack_row(row)

    def add(self, kind: NumberKind, count: int, numbers: list[int | float]) -> None:
        """Merge a partial aggregate of ``count`` records into this window's totals.

        ``numbers`` holds the sum, minimum or maximum of those records, in the order of
        ``self.names``. ``kind`` says whether these numbers are integers or floats.
        """
        if self.count == 0:
            self.kind, self.count, self.numbers = kind, count, numbers
            return
        self.kind = max(self.kind, kind)
        self.count += count
        self.numbers = [
            MERGE_NUMBERS[name](held, number)
            for name, held, number in zip(self.names, self.numbers, numbers, strict=True)
        ]


def _totals_to_windows(
    kind: NumberKind, totals: list[tuple[bytes, _WindowAccumulator]], codec: WindowRowCodec
) -> Windows[list[Any]]:
    """Convert a list of ``(store key, window total)`` pairs to the columns of `Windows`.

    The list must be sorted by window start, and all totals must have the number type
    ``kind``.
    """
    number_type = int if kind is NumberKind.INTEGER else float
    numbers = {
        name: [number_type(total.numbers[position]) for _, total in totals]
        for position, name in enumerate(codec.numbers)
    }
    _check_sum_overflow(kind, numbers)
    return Windows(
        kind=kind,
        runs=find_window_slices(total.start_ms for _, total in totals),
        keys=[total.key for _, total in totals],
        store_keys=[store_key for store_key, _ in totals],
        counts=[total.count for _, total in totals],
        numbers=numbers,
    )


def _replace_aggregate_columns(
    windows: Windows[Any], counts: list[int], numbers: dict[str, list[Any]]
) -> Windows[list[Any]]:
    """Return a copy of ``windows`` with new record counts and aggregate values."""
    return Windows(windows.kind, windows.runs, windows.keys, windows.store_keys, counts, numbers)


def _check_sum_overflow(kind: NumberKind, numbers: Mapping[str, list[Any]]) -> None:
    """Raise `ProcessingError` if a sum does not fit in 64 bits.

    A minimum or maximum is one of the input values, so it needs no check.
    """
    sums = numbers.get("sum")
    if sums is None:
        return
    if kind is NumberKind.FLOAT:
        fits = all(map(math.isfinite, sums))
    else:
        fits = min(sums) >= -(1 << 63) and max(sums) < 1 << 63
    if not fits:
        raise sum_overflow_error()


def sum_overflow_error() -> ProcessingError:
    """Return the error for a sum that overflows 64 bits."""
    return ProcessingError(
        "the sum of a window does not fit in 64 bits. It was not stored, because a wrapped or "
        "infinite sum would make all later results wrong. Scale the values down, or use shorter "
        "windows"
    )
