"""Computes windowed aggregates from record batches, using columnar operations.

An epoch is the work between two commits. During an epoch, ``update`` decodes and validates each
batch, so that an error can be attributed to its record. The decoded columns are only buffered,
because each aggregation call has a high fixed cost. The buffer is aggregated when it is large, or
when the commit begins. Small epochs are aggregated without Arrow, with the same result (see
`window_key_grouping`).

The state store has one value, called a row, for each window and key. When the commit begins,
``collect_changes`` merges the new records into these rows, and returns the changed windows.
``on_commit`` then makes the merged rows take effect, whereas ``abort`` discards them.

The module does no I/O: it reads the store through callbacks, and writes nothing. It does not loop
over records in Python. Adding a batch is atomic. Integer sums are exact. The last digits of float
sums depend on where batches and epochs end.

`WindowCache` holds the committed rows of recent windows, so a commit seldom reads the store.
Reading a key takes about 1.2 microseconds from the store, and 0.1 from the cache. If a window has
been cached since its first row, the cache is *complete* for that window. A key that is missing from
the cache is then known to be missing from the store too. A row is cached only after Kafka has
committed it and the store has written it. The cache is cleared whenever it is unknown whether the
commit or the write succeeded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from onceflow.columns.aggregate_input_extraction import (
    AggregateInputBatch,
    AggregateInputColumns,
    AggregateInputExtractor,
    concat_columns,
)
from onceflow.columns.aggregate_spec import (
    AggregateSpec,
    ChangedWindows,
    OutputColumn,
    WindowSlice,
    json_object,
    key_at_start,
)
from onceflow.columns.lazy_pyarrow import ArrowTable, pa, pc, preload_arrow
from onceflow.columns.window_aggregate_merge import (
    Windows,
    decode_stored_windows,
    filter_open_windows,
    groups_to_windows,
    merge_arrow_columns,
    merge_list_columns,
    merge_row_by_row,
    to_list_columns,
)
from onceflow.columns.window_key_grouping import (
    CalendarSlicer,
    WindowTimeSlicer,
    group_records,
    group_without_arrow,
    merge_groups,
    overflow_safe_sum_type,
)
from onceflow.columns.window_state_codec import (
    NumberKind,
    WindowRowCodec,
    arrow_type_for_kind,
    encode_window_key_prefix,
)
from onceflow.decisions.event_time.window_grid import ClosedWindowBounds
from onceflow.errors import invariant
from onceflow.limits import CACHED_WINDOW_ROWS_MAX, FEW_RECORDS_MAX, UNFOLDED_RECORDS_MAX

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch

type RowFetcher = Callable[[list[bytes]], Sequence[bytes | None]]
"""A function that reads the committed values (rows) of a list of state store keys.

It returns one value per key, in order, with None for a missing key.
"""

type RangeEmptyCheck = Callable[[bytes, bytes], bool]
"""A function that returns True if the state store has no committed entry in a key range.

The range includes its start key and excludes its end key.
"""

INTEGER_SUM_SAFE = 1 << 62
"""The limit below which integer sums can be computed in int64 without a risk of overflow.

The limit applies to the absolute value of a sum.
"""


@dataclass(frozen=True, slots=True)
class ChangedWindowRows:
    """The store entries and output records of the windows that a transaction changed.

    All windows belong to one partition. Each list has one item per window, in the same order.
    """

    store_keys: list[bytes]
    rows: list[bytes]
    output_keys: list[bytes]
    output_values: list[bytes]

    def __len__(self) -> int:
        return len(self.store_keys)


@dataclass(slots=True)
class _UncommittedPartitionRecords:
    """The records of one partition that the current transaction has added to an aggregate.

    New records are collected in ``chunks``, and later reduced to partial aggregates in
    ``groups``. Both keep integer values apart from float values.

    Attributes:
        fetch: reads committed rows from the store.
        is_range_empty: an optional check of whether the store has no rows for a window.
        chunks: the records that are not aggregated yet, by number type.
        groups: the partial aggregates computed so far, by number type.
        chunk_records: the number of records in ``chunks``.
        sum_bound: no sum of the records' integer values exceeds this in absolute value.
    """

    fetch: RowFetcher
    is_range_empty: RangeEmptyCheck | None
    chunks: dict[NumberKind, list[AggregateInputColumns]] = field(
        default_factory=dict[NumberKind, list[AggregateInputColumns]]
    )
    groups: dict[NumberKind, ArrowTable] = field(default_factory=dict[NumberKind, ArrowTable])
    chunk_records: int = 0
    sum_bound: int = 0
    first_open_ms: dict[bytes, int] = field(default_factory=dict[bytes, int])
    """The start of the first open window, for keys that may be ahead of the partition."""


@dataclass(frozen=True, slots=True)
class _RowsAwaitingCommit:
    """Updated window aggregates that will be cached once their transaction has committed."""

    runs: list[WindowSlice]
    store_keys: list[bytes]
    rows: list[bytes]


class ColumnarWindowAggregator:
    """Computes a windowed aggregate for all partitions of one worker.

    In each epoch (transaction), call ``update`` for every batch. Then call ``collect_changes`` once
    per partition, and finally ``on_commit``. ``abort`` may be called at any point.

    Args:
        spec: the windows and aggregates to compute.
        output_keys: builds the keys of the output records. The default format is ``key@start``.
        output_values: builds the values of the output records. The default format is JSON, such as
            ``{"n":2,"sum":91.0}``.
        cached_rows_max: the maximum number of state store rows to cache in memory. 0 disables the
            cache.
    """

    def __init__(
        self,
        spec: AggregateSpec,
        *,
        output_keys: OutputColumn = key_at_start,
        output_values: OutputColumn = json_object,
        cached_rows_max: int | None = None,
    ) -> None:
        preload_arrow()
        self.spec = spec
        self._output_keys = output_keys
        self._output_values = output_values
        self.extractor = AggregateInputExtractor(spec)
        self._panes = (
            WindowTimeSlicer(spec.size_ms, spec.step_ms, spec.offset_ms % spec.step_ms)
            if spec.calendar is None
            else CalendarSlicer(spec.size_ms, spec.step_ms, calendar=spec.calendar)
        )
        self._few_records_max = FEW_RECORDS_MAX * spec.step_ms // spec.size_ms
        self._codec = WindowRowCodec(spec.numbers)
        self._cache = WindowCache(
            CACHED_WINDOW_ROWS_MAX if cached_rows_max is None else cached_rows_max
        )
        self._pending: dict[int, _UncommittedPartitionRecords] = {}
        self._sealed: dict[int, list[_RowsAwaitingCommit]] = {}
        # The (partition, start) of windows that had no row in the store at the seal.
        self._complete_windows: set[tuple[int, int]] = set()
        self._horizon_ms: dict[int, int] = {}
        self._first_open_ms: dict[int, int] = {}

    def set_closed_windows(self, partition: int, closed: ClosedWindowBounds | None) -> None:
        """Set which windows of a partition are closed.

        From the next epoch on, no records are added to these windows.
        """
        if closed is not None:
            self._first_open_ms[partition] = closed.first_open_ms

    def update(
        self,
        partition: int,
        batch: RecordBatch,
        fetch: RowFetcher,
        absent: RangeEmptyCheck | None = None,
        stream_time_ms: int | None = None,
    ) -> AggregateInputBatch:
        """Add a non-empty batch of records to the current transaction, and return its columns.

        If this method raises an error, no record of the batch was added.

        Args:
            partition: the partition whose windows are updated.
            batch: the records.
            fetch: reads committed rows from the state store. It is called later, when the commit
                begins.
            absent: an optional function that returns whether a range of store keys is empty. It is
                called for each new window when the commit begins. If the window has no stored rows,
                its keys need not be fetched.
            stream_time_ms: the highest event time of the partition's earlier records.

        Raises:
            ColumnDecodeError: a record is invalid. The error identifies that record, so let it
                propagate out of the agent.
        """
        invariant(
            partition not in self._sealed,
            "INV-EPOCH-3: an aggregate was updated while its epoch was being committed",
            partition=partition,
        )
        extracted = self.extractor.extract(batch, stream_time_ms or 0)
        pending = self._pending.get(partition)
        if pending is None:
            pending = self._pending[partition] = _UncommittedPartitionRecords(fetch, absent)
        pending.fetch, pending.is_range_empty = fetch, absent
        for kind, chunk in extracted.chunks.items():
            pending.chunks.setdefault(kind, []).append(chunk)
            pending.sum_bound += chunk.magnitude * len(chunk)
        pending.chunk_records += len(batch)
        if pending.chunk_records >= UNFOLDED_RECORDS_MAX:
            self._aggregate_buffered_records(pending)
        return extracted

    def set_closed_windows_of_keys(
        self, partition: int, batch: RecordBatch, first_open_ms: Mapping[int, int]
    ) -> None:
        """Close further windows for the keys of some records, by index, for this transaction.

        Call this after `update` with the same batch.
        """
        for index, start_ms in first_open_ms.items():
            [chunk] = self.extractor.extract(batch[index : index + 1]).chunks.values()
            [key] = chunk.keys
            self._pending[partition].first_open_ms[key] = start_ms

    def collect_changes(self, partition: int) -> ChangedWindowRows:
        """Merge a partition's new records into their windows, and return the changed windows.

        Each changed window appears once in the result.

        Raises:
            ProcessingError: a sum overflows 64 bits. The error does not identify a record, so the
                caller must abort the transaction. Retries with smaller transactions then find the
                record.
            TaskCorrupted: a stored row was not written by this aggregate.
        """
        folded = ChangedWindowRows([], [], [], [])
        pending = self._pending.pop(partition, None)
        if pending is None:
            return folded
        few = not pending.groups and pending.chunk_records <= self._few_records_max
        merge = self._merge_in_python if few else self._merge_with_arrow
        sealed = self._sealed.setdefault(partition, [])
        merged = merge(partition, pending)
        if pending.first_open_ms:
            merged = [_filter_open_windows_by_key(each, pending.first_open_ms) for each in merged]
            merged = [each for each in merged if each.keys]
        for windows in merged:
            rows = self._codec.pack(windows.kind, windows.counts, windows.numbers)
            outputs = self._build_output_function_input(windows)
            folded.store_keys.extend(windows.store_keys)
            folded.rows.extend(rows)
            folded.output_keys.extend(self._output_keys(outputs))
            folded.output_values.extend(self._output_values(outputs))
            sealed.append(_RowsAwaitingCommit(windows.runs, windows.store_keys, rows))
        return folded

    def on_commit(self) -> None:
        """Cache the window aggregates that the last transaction changed.

        Call this method after Kafka has committed and the state store is written.
        """
        invariant(
            not self._pending,
            "INV-EPOCH-2: an epoch was committed before all of its records were aggregated",
            partitions=sorted(self._pending),
        )
        for partition, parts in self._sealed.items():
            horizon_ms = self._horizon_ms.get(partition)
            for part in parts:
                for start_ms, first, end in part.runs:
                    if horizon_ms is not None and start_ms < horizon_ms:
                        continue
                    entries = zip(part.store_keys[first:end], part.rows[first:end], strict=True)
                    whole = (partition, start_ms) in self._complete_windows
                    self._complete_windows.discard((partition, start_ms))
                    self._cache.add_rows(partition, start_ms, entries, is_complete=whole)
        self._sealed.clear()
        self._complete_windows.clear()

    def abort(self) -> None:
        """Discard all uncommitted data and clear the cache."""
        self._pending.clear()
        self._sealed.clear()
        self._complete_windows.clear()
        self._horizon_ms.clear()
        self._cache.clear()

    def drop_partition(self, partition: int) -> None:
        """Drop the in-memory data of a revoked partition, because another worker now updates it."""
        self._pending.pop(partition, None)
        self._sealed.pop(partition, None)
        self._horizon_ms.pop(partition, None)
        self._first_open_ms.pop(partition, None)
        self._cache.evict_windows(partition)

    def evict_windows_before(self, partition: int, horizon_ms: int) -> bytes:
        """Remove the windows that start before ``horizon_ms`` from the cache.

        Return the store key that separates these windows from all later windows. The caller can
        remove them from the state store too, by deleting the range below that key.
        """
        self._horizon_ms[partition] = horizon_ms
        self._cache.evict_windows(partition, before_ms=horizon_ms)
        return encode_window_key_prefix(horizon_ms)

    def build_output_records(
        self, rows: Mapping[bytes, bytes], keys: OutputColumn, values: OutputColumn
    ) -> tuple[list[bytes], list[bytes], list[int]]:
        """Build an output record for each stored window, and return (keys, values, timestamps).

        A record's timestamp is the last millisecond of its window.
        """
        results: tuple[list[bytes], list[bytes], list[int]] = ([], [], [])
        for kind in NumberKind:
            of_kind = {key: row for key, row in rows.items() if row[0] & 1 == kind}
            if of_kind:
                outputs = self._build_output_function_input(
                    decode_stored_windows(kind, of_kind, self._codec)
                )
                results[0].extend(keys(outputs))
                results[1].extend(values(outputs))
                for start_ms, first, end in outputs.runs:
                    results[2].extend([self.spec.grid.get_end_ms(start_ms) - 1] * (end - first))
        return results

    def _aggregate_buffered_records(self, pending: _UncommittedPartitionRecords) -> None:
        """Aggregate the buffered records by key and by time slice (pane)."""
        numbers = self._codec.numbers
        exact = pending.sum_bound >= INTEGER_SUM_SAFE
        for kind, chunks in pending.chunks.items():
            timestamps_ms = concat_columns([chunk.timestamps_ms for chunk in chunks], pa.int64())
            keys = concat_columns([chunk.keys for chunk in chunks], pa.binary())
            values = None
            if numbers:
                values = concat_columns(
                    [chunk.values for chunk in chunks], arrow_type_for_kind(kind)
                )
                if exact and kind is NumberKind.INTEGER:
                    values = pc.cast(values, overflow_safe_sum_type())
            groups = group_records(
                self._panes.compute_pane_starts(timestamps_ms), keys, values, numbers
            )
            held = pending.groups.get(kind)
            if held is not None:
                groups = merge_groups([held.cast(groups.schema), groups], numbers)
            pending.groups[kind] = groups
        pending.chunks.clear()
        pending.chunk_records = 0

    def _merge_in_python(
        self, partition: int, pending: _UncommittedPartitionRecords
    ) -> list[Windows[list[Any]]]:
        """Aggregate a few new records without Arrow, and merge them with the stored aggregates."""
        added = [
            group_without_arrow(kind, chunks, self._panes, self._codec.numbers)
            for kind, chunks in pending.chunks.items()
        ]
        added = self._drop_closed_windows(partition, added)
        stored = [self._read_stored_rows(partition, pending, windows) for windows in added]
        if len(added) == 1:
            merged = merge_list_columns(added[0], stored[0], self._codec)
            if merged is not None:
                return [merged]
        return self._merge_row_by_row(added, stored)

    def _merge_with_arrow(
        self, partition: int, pending: _UncommittedPartitionRecords
    ) -> list[Windows[list[Any]]]:
        """Aggregate the new records with Arrow, and merge them with the stored aggregates."""
        self._aggregate_buffered_records(pending)
        numbers = self._codec.numbers
        added = [
            groups_to_windows(
                kind, self._panes.combine_panes_into_windows(groups, numbers), numbers
            )
            for kind, groups in pending.groups.items()
        ]
        added = self._drop_closed_windows(partition, added)
        stored = [self._read_stored_rows(partition, pending, windows) for windows in added]
        if len(added) == 1 and pending.sum_bound < INTEGER_SUM_SAFE:
            merged = merge_arrow_columns(added[0], stored[0], self._codec)
            if merged is not None:
                return [merged]
        return self._merge_row_by_row(list(map(to_list_columns, added)), stored)

    def _drop_closed_windows(self, partition: int, added: list[Windows[Any]]) -> list[Windows[Any]]:
        """Filter out the windows that are already closed in this partition, and return the rest.

        ``added`` holds the window aggregates of the new records.
        """
        first_open_ms = self._first_open_ms.get(partition)
        if first_open_ms is None:
            return added
        found = [filter_open_windows(windows, first_open_ms) for windows in added]
        return [windows for windows in found if windows.keys]

    def _merge_row_by_row(
        self, added: list[Windows[list[Any]]], stored: list[list[bytes | None]]
    ) -> list[Windows[list[Any]]]:
        """Merge the aggregates of new records into the stored aggregates, window by window.

        This is the fallback for data that cannot be merged a column at a time, such as a mix of
        integers and floats. ``stored[i]`` holds the stored value of each window in ``added[i]``,
        or None for a new window.
        """
        rows = {
            store_key: row
            for windows, stored_rows in zip(added, stored, strict=True)
            for store_key, row in zip(windows.store_keys, stored_rows, strict=True)
            if row is not None
        }
        return merge_row_by_row(added, rows, self._codec)

    def _read_stored_rows(
        self, partition: int, pending: _UncommittedPartitionRecords, windows: Windows[Any]
    ) -> list[bytes | None]:
        """Return the stored aggregate of each window and key, or None where nothing is stored.

        The state store is read only if the cache cannot answer.
        """
        rows: list[bytes | None] = []
        unknown: list[int] = []
        for start_ms, first, end in windows.runs:
            cached = self._cache.get_window(partition, start_ms)
            if cached is not None:
                found = list(map(cached.rows.get, windows.store_keys[first:end]))
                rows += found
                if not cached.is_complete:
                    unknown += [at for at, row in enumerate(found, first) if row is None]
                continue
            rows += [None] * (end - first)
            if pending.is_range_empty is not None and pending.is_range_empty(
                encode_window_key_prefix(start_ms), encode_window_key_prefix(start_ms + 1)
            ):
                self._complete_windows.add((partition, start_ms))
            else:
                unknown += range(first, end)
        if unknown:
            fetched = pending.fetch([windows.store_keys[at] for at in unknown])
            for at, row in zip(unknown, fetched, strict=True):
                rows[at] = row
        return rows

    def _build_output_function_input(self, windows: Windows[list[Any]]) -> ChangedWindows:
        """Convert windows to the `ChangedWindows` object that output functions receive."""
        aggregates = {"count": windows.counts, **windows.numbers}
        if "mean" in self.spec.aggregates:
            sums = windows.numbers["sum"]
            aggregates["mean"] = [
                float(total) / count for total, count in zip(sums, windows.counts, strict=True)
            ]
        return ChangedWindows(
            windows.keys,
            windows.runs,
            {name: aggregates[name] for name in self.spec.aggregates},
        )


def _filter_open_windows_by_key(
    windows: Windows[list[Any]], first_open_ms: Mapping[bytes, int]
) -> Windows[list[Any]]:
    kept, runs = list[int](), list["WindowSlice"]()
    for start_ms, first, end in windows.runs:
        keys = enumerate(windows.keys[first:end], first)
        if found := [at for at, key in keys if start_ms >= first_open_ms.get(key, start_ms)]:
            runs.append((start_ms, len(kept), len(kept) + len(found)))
            kept += found
    return Windows(
        windows.kind,
        runs,
        [windows.keys[at] for at in kept],
        [windows.store_keys[at] for at in kept],
        [windows.counts[at] for at in kept],
        {name: [column[at] for at in kept] for name, column in windows.numbers.items()},
    )


@dataclass(slots=True)
class CachedWindow:
    """The cached aggregates of all keys in one window of one partition.

    ``is_complete`` means that the state store has no further rows for this window.
    """

    is_complete: bool
    rows: dict[bytes, bytes] = field(default_factory=dict[bytes, bytes])


class WindowCache:
    """An in-memory cache of committed window aggregates, grouped by partition and window.

    The cache holds at most ``rows_max`` state store rows in total.
    """

    def __init__(self, rows_max: int) -> None:
        self._rows_max = rows_max
        self._row_count = 0
        # Ordered from least to most recently updated.
        self._windows: dict[tuple[int, int], CachedWindow] = {}

    def __len__(self) -> int:
        return self._row_count

    def get_window(self, partition: int, start_ms: int) -> CachedWindow | None:
        """Return the cached rows of a window, or None."""
        return self._windows.get((partition, start_ms))

    def add_rows(
        self,
        partition: int,
        start_ms: int,
        entries: Iterable[tuple[bytes, bytes]],
        *,
        is_complete: bool,
    ) -> None:
        """Cache committed ``(store key, row)`` pairs of one window, evicting windows if needed.

        ``is_complete`` means that the store has no other rows for the window. It is ignored if the
        window is already cached.
        """
        window_id = (partition, start_ms)
        window = self._windows.pop(window_id, None) or CachedWindow(is_complete)
        self._windows[window_id] = window
        known = len(window.rows)
        window.rows.update(entries)
        self._row_count += len(window.rows) - known
        # Evict the least recently updated windows first.
        while self._row_count > self._rows_max:
            self._drop_window(next(iter(self._windows)))

    def evict_windows(self, partition: int, before_ms: int | None = None) -> None:
        """Remove the windows of a partition that start before ``before_ms``.

        If ``before_ms`` is None, remove all windows of the partition.
        """
        for at in list(self._windows):
            if at[0] == partition and (before_ms is None or at[1] < before_ms):
                self._drop_window(at)

    def clear(self) -> None:
        """Remove all cached windows."""
        self._windows.clear()
        self._row_count = 0

    def _drop_window(self, window_id: tuple[int, int]) -> None:
        self._row_count -= len(self._windows.pop(window_id).rows)
