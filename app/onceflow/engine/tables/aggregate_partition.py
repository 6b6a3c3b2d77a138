"""Manages the state of one partition of a `WindowedAggregate`.

The windows are fixed-length windows or sessions. `columns.windowed_aggregation` and
`columns.session_aggregation` do the arithmetic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.columns.aggregate_spec import (
    RECORD_TIMESTAMP,
    AggregateSpec,
    ChangedWindows,
    json_object,
    key_at_start,
)
from onceflow.columns.record_batch import RecordBatch
from onceflow.columns.session_aggregation import (
    SESSION_KEY_PREFIX,
    ColumnarSessionAggregator,
    SessionAggregate,
    extract_key_from_timer_index,
    sessions_to_columns,
)
from onceflow.columns.window_key_grouping import find_records_before
from onceflow.columns.window_state_codec import (
    GRACE_KEY,
    START_BYTES,
    WINDOW_KEYS_END,
    decode_window_start_ms,
    encode_window_key_prefix,
)
from onceflow.decisions.event_time.end_of_input import DueTimeRange
from onceflow.decisions.event_time.old_partition_times import infer_stream_time_ms
from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.decisions.event_time.window_closing_rules import build_late_headers, scale_time_limit
from onceflow.decisions.event_time.window_grid import ClosedWindowBounds
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.watermark_floors import create_floors_of_close_times
from onceflow.engine.stores.window_expiry import (
    ExpiredRows,
    ExpiringPartition,
    ExpiryScanner,
    WindowCloseTimeStore,
)
from onceflow.limits import EVENT_TIME_MS_MAX
from onceflow.state.task_store import TaskStore

if TYPE_CHECKING:
    from onceflow.columns.windowed_aggregation import ColumnarWindowAggregator
    from onceflow.decisions.event_time.session_windows import SessionWindows
    from onceflow.engine.context.worker_context import WorkerContext


class Emit(StrEnum):
    """When a window's result is emitted."""

    CHANGES = "changes"
    """Emit the result once per commit that changed the window."""
    FINAL = "final"
    """Emit the result once, when the window closes permanently."""


@dataclass(frozen=True)
class Output:
    """The destination and format of the results of a `WindowedAggregate`.

    Args:
        topic: The output topic.
        keys: A function that takes `ChangedWindows` and returns one record key (bytes) per window.
            The default is `<key>@<start in ms>`, and `<key>@<start>-<end>` for the final results of
            sessions.
        values: A function that takes `ChangedWindows` and returns one record value (bytes) per
            window. The default is a JSON object such as `{"n":2,"sum":91}`, where `n` is the count.
            Sessions also have `end`.
        emit: `"changes"` emits a window once per commit that changed it. `"final"` emits a window
            once, when it closes, and requires a grace period.
    """

    topic: Any
    keys: Callable[[ChangedWindows], list[bytes]] = key_at_start
    values: Callable[[ChangedWindows], list[bytes]] = json_object
    emit: str = Emit.CHANGES

    @property
    def topic_name(self) -> str:
        return cast("str", self.topic.get_topic_name())


class AggregateEpochResults(NamedTuple):
    """The results that one partition of a windowed aggregate commits in a transaction.

    They comprise the state changes, the number of closed windows, and the output records.
    """

    rows: PartitionRowChanges
    closed: int
    records: dict[Emit, tuple[Sequence[bytes], Sequence[bytes | None], Sequence[int] | None]]


class AggregatePartition(ExpiringPartition):
    """The base class for one partition of a columnar aggregate."""

    keeps_expired = False

    def __init__(
        self,
        name: str,
        grace_ms: int | None,
        outputs: Mapping[Emit, Output],
        number: int,
        store: TaskStore,
    ) -> None:
        self.name = name
        self.outputs = outputs
        self.number = number
        self.store = store
        self.expiry = ExpiryScanner(store, name)
        self.grace = WindowCloseTimeStore(store, name, GRACE_KEY, grace_ms or 0)
        self.floors = None

    @property
    def close_grace_ms(self) -> int:
        return self.grace.grace_ms

    def get_removed_grace_ms(self) -> int:
        return self.grace.get_removed_grace_ms()

    def _find_floor_ms(self, batch: RecordBatch, index: int) -> int | None:
        if self.floors is None:
            return None
        return self.floors.find_for_key((batch.topic, batch.partition), batch.keys[index])

    def read_stored_rows(self, keys: list[bytes]) -> Sequence[bytes | None]:
        return self.store.get_many(self.name, keys)

    def on_commit(self) -> None:
        """Make later expiry scans skip the windows that this commit deleted."""
        self.expiry.on_commit()

    def on_abort(self) -> None:
        """Roll back to the state of the last commit."""
        self.expiry.on_abort()
        self.grace.on_abort()

    def close(self) -> None:
        """Drop the partition's cached keys, because another worker will own it."""


class FixedWindowPartition(AggregatePartition):
    """One partition of an aggregate with tumbling, hopping or calendar windows.

    Fields:
        stream_time_ms: the largest event time so far; None before the first record.
        settled_ms: the value of ``stream_time_ms`` at the last commit.
        closed: the range of windows that no longer accept records; None if no window is closed.
    """

    def __init__(
        self,
        context: WorkerContext,
        fold: ColumnarWindowAggregator,
        outputs: Mapping[Emit, Output],
        number: int,
        store: TaskStore,
    ) -> None:
        super().__init__(fold.spec.name, fold.spec.close_delay_ms, outputs, number, store)
        self.fold = fold
        self.closed: ClosedWindowBounds | None = None
        self.settled_ms: int | None = None
        self.stream_time_ms: int | None = None
        self._context = context
        self._times_ms: list[int] = []
        """The event times of the last batch."""
        self.grace.calendar = fold.spec.calendar
        self._late_headers: dict[object, list[tuple[str, bytes]]] = {}

    def resume_clock(self) -> None:
        """Continue from the newest stored window that has begun. Event time had reached it."""
        context = self._context
        oldest = self.store.first_key(self.name)
        if oldest is not None and oldest < WINDOW_KEYS_END:
            oldest_ms = decode_window_start_ms(oldest)
            now_ms = self._find_time_limit_ms(oldest_ms, ahead_ms=0)
            if context.rescale is not None and self.fold.spec.expires_ms is not None:
                # Older records may wait in a new partition.
                now_ms = min(now_ms, self.fold.spec.compute_window_close_time_ms(oldest_ms) - 1)
            newest = self.store.last_key(self.name, encode_window_key_prefix(now_ms + 1))
            start_ms = None if newest is None else decode_window_start_ms(newest)
            if start_ms is not None and self._is_opened_by_future(start_ms, oldest_ms):
                start_ms = oldest_ms
            self.settled_ms = infer_stream_time_ms(context.old_partition_times, self.name, start_ms)
            self.stream_time_ms = self.settled_ms
        if (expires_ms := self.fold.spec.expires_ms) is not None:
            self.floors = create_floors_of_close_times(context.rescale, self.name, expires_ms)

    def _is_opened_by_future(self, start_ms: int, oldest_ms: int) -> bool:
        """Return whether a window reaches into the future, and has not closed the oldest one."""
        spec = self.fold.spec
        if spec.expires_ms is None or start_ms < spec.compute_window_close_time_ms(oldest_ms):
            return False
        end_ms = spec.compute_window_close_time_ms(start_ms) - spec.expires_ms
        return end_ms > self._find_time_limit_ms(start_ms, self._context.settings.clock_ahead_ms)

    def _find_time_limit_ms(self, at_ms: int, ahead_ms: int) -> int:
        limit_ms = self._context.mode.clock.wall_ms() + ahead_ms
        if self.fold.spec.timestamp == RECORD_TIMESTAMP:
            return limit_ms
        return min(round(scale_time_limit(limit_ms / 1000, at_ms / 1000) * 1000), EVENT_TIME_MS_MAX)

    def _advance_clock(self, times_ms: list[int], latest_ms: int) -> None:
        """Move ``stream_time_ms`` up to the newest of these times that is plausible."""
        ahead_ms = self._context.settings.clock_ahead_ms
        newest_ms: int | None = latest_ms
        if latest_ms > self._find_time_limit_ms(latest_ms, ahead_ms):
            plausible = (at for at in times_ms if at <= self._find_time_limit_ms(at, ahead_ms))
            newest_ms = max(plausible, default=None)
        self.stream_time_ms = max_ignoring_none(self.stream_time_ms, newest_ms)

    @property
    def event_time_s(self) -> float | None:
        """The newest event time, in Unix time; None before the first record."""
        return None if self.stream_time_ms is None else self.stream_time_ms / 1000

    def is_range_empty(self, start: bytes, stop: bytes) -> bool:
        """Return whether the store has no row in a range of keys."""
        return next(iter(self.store.scan(self.name, start, stop)), None) is None

    # -- records --

    def update(self, batch: RecordBatch) -> list[int]:
        """Add a batch of records to their windows, and return the indexes of late records.

        A record counts as late if at least one of its windows is closed.
        """
        if not len(batch):
            return []
        if self.fold.spec.expires_ms is not None:
            self._close_by_own_clock()
        added = self.fold.update(
            self.number, batch, self.read_stored_rows, self.is_range_empty, self.stream_time_ms
        )
        self._times_ms = added.times_ms
        self._advance_clock(added.times_ms, added.latest_ms)
        if self.floors is not None:
            late = {
                index: closed.first_open_ms
                for index, at_ms in enumerate(added.times_ms)
                if (closed := self._find_closed_windows(batch, index)) and at_ms < closed.until_ms
            }
            self.fold.set_closed_windows_of_keys(self.number, batch, late)
            return [*late]
        if self.closed is None:
            return []
        return find_records_before(added.times_ms, self.closed.until_ms)

    def _close_by_own_clock(self) -> None:
        """Do for windows with ``expires=`` what a watermark does at the start of a transaction."""
        self.set_watermark(None if self.keeps_expired else self.settled_ms)
        if self.floors is not None and not self.floors.may_exceed(self.settled_ms, frozenset()):
            self.floors = None

    def _find_closed_windows(self, batch: RecordBatch, index: int) -> ClosedWindowBounds | None:
        own = self.fold.spec.get_closed_window_bounds(self._find_floor_ms(batch, index))
        return self.closed if own is None else max(own, self.closed or own)

    def build_late_headers(self, batch: RecordBatch, index: int) -> list[tuple[str, bytes]]:
        """Return the headers to add to a late record.

        The headers name the aggregate and the closed windows that the record missed.
        """
        at_ms = self._times_ms[index]
        closed = self._find_closed_windows(batch, index)
        pane = self.fold.spec.grid.find_slice_ms(at_ms), closed
        found = self._late_headers.get(pane)
        if found is None:
            missed = (
                []
                if closed is None
                else self.fold.spec.find_closed_windows_containing(at_ms, closed)
            )
            found = self._late_headers[pane] = build_late_headers(self.name, missed)
        return found

    # -- end of the epoch --

    def collect_results(self, watermark_ms: int | None) -> AggregateEpochResults:
        """Aggregate the transaction's records, and delete the closed windows.

        Return the state changes and the output records.
        """
        folded = self.fold.collect_changes(self.number)
        rows = PartitionRowChanges()
        rows.store_keys = rows.changelog_keys = folded.store_keys
        rows.values = cast("list[bytes | None]", folded.rows)
        if (calendar := self.grace.calendar) is not None:
            starts = {key[:START_BYTES] for key in folded.store_keys}
            starts_ms = map(decode_window_start_ms, starts)
            self.grace.record_window_ends(map(calendar.get_end_ms, starts_ms))
        closed = self._close_windows(rows, watermark_ms)
        emitted = AggregateEpochResults(rows, len(closed), {})
        emitted.records[Emit.CHANGES] = folded.output_keys, folded.output_values, None
        final = self.outputs.get(Emit.FINAL)
        if final is not None and closed:
            emitted.records[Emit.FINAL] = self.fold.build_output_records(
                closed, final.keys, final.values
            )
        return emitted

    def _close_windows(
        self, rows: PartitionRowChanges, watermark_ms: int | None
    ) -> dict[bytes, bytes]:
        """Add the deletion of the closed windows to ``rows``, and return their entries.

        Windows with ``expires=`` close by the partition's newest event time, not ``watermark_ms``.
        """
        if self.fold.spec.grace_ms is None:
            watermark_ms = None if self.keeps_expired else self.stream_time_ms
        closed = self.fold.spec.get_closed_window_bounds(watermark_ms)
        if closed is None or watermark_ms is None:
            return {}
        horizon = self.fold.evict_windows_before(self.number, closed.first_open_ms)
        if deleted := self._delete_windows_before(rows, horizon):
            self.grace.record_closed(watermark_ms)
        return deleted

    def _delete_windows_before(
        self, rows: PartitionRowChanges, horizon: bytes
    ) -> dict[bytes, bytes]:
        """Delete the windows with store keys below ``horizon``, and return their entries.

        The deletions are added to ``rows``, the current transaction's changes.
        """
        pairs = zip(rows.store_keys, rows.values, strict=True)
        late = {key: row for key, row in pairs if key < horizon}
        # This transaction's writes to these windows become deletions.
        if late:
            pairs = zip(rows.store_keys, rows.values, strict=True)
            rows.values = [None if key in late else row for key, row in pairs]
        stored = self.expiry.scan_expired(horizon)
        expired = ExpiredRows()
        expired.keys = [key for key, _ in stored if key not in late]
        expired.stop = stored[-1][0] + b"\x00" if stored else b""
        if expired.keys:
            expired.add_to(rows, expired.keys)
        return dict(stored) | cast("dict[bytes, bytes]", late)

    # -- watermarks, for windows that close permanently --

    def set_watermark(self, watermark_ms: int | None) -> None:
        self.closed = self.fold.spec.get_closed_window_bounds(
            self.grace.lateness_watermark_ms(watermark_ms)
        )
        self.fold.set_closed_windows(self.number, self.closed)
        self._late_headers.clear()

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key that separates closed from open windows at a watermark.

        All smaller keys belong to closed windows.
        """
        closed = self.fold.spec.get_closed_window_bounds(watermark_ms)
        return b"" if closed is None else encode_window_key_prefix(closed.first_open_ms)

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        first = self.store.first_key(self.name)
        return first is not None and decode_window_start_ms(first) <= timestamp_ms

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and latest closing time of the stored windows.

        Windows that start after ``timestamp_ms`` are ignored. Return None if no window is left.
        """
        first = self.store.first_key(self.name)
        last = self.store.last_key(self.name, encode_window_key_prefix(timestamp_ms + 1))
        if first is None or last is None:
            return None
        return DueTimeRange(
            *(
                self.fold.spec.compute_window_close_time_ms(decode_window_start_ms(key))
                for key in (first, last)
            )
        )

    def on_commit(self) -> None:
        super().on_commit()
        self.settled_ms = self.stream_time_ms
        self.fold.on_commit()

    def on_abort(self) -> None:
        super().on_abort()
        self.stream_time_ms = self.settled_ms
        self.fold.abort()

    def close(self) -> None:
        self.fold.drop_partition(self.number)


class SessionAggregatePartition(AggregatePartition):
    """One partition of an aggregate with session windows."""

    """Always None: the newest event time is unknown for a partition of session windows.

    Sessions are stored in the order of their keys, not in the order of time.
    """

    def __init__(
        self,
        spec: AggregateSpec,
        windows: SessionWindows,
        outputs: Mapping[Emit, Output],
        number: int,
        store: TaskStore,
    ) -> None:
        super().__init__(spec.name, windows.grace_ms, outputs, number, store)
        self._spec = spec
        self._windows = windows
        self.fold = ColumnarSessionAggregator(spec, windows, self.read_stored_rows)

    # -- records --

    def update(self, batch: RecordBatch) -> list[int]:
        """Add a batch of records to their sessions, and return the indexes of late records."""
        behind = [
            index
            for index, at_ms in enumerate(() if self.floors is None else batch.timestamps)
            if at_ms <= self._windows.closed_until_ms(self._find_floor_ms(batch, index))
        ]
        return self.fold.update(batch, behind) if len(batch) else []

    def build_late_headers(self, batch: RecordBatch, index: int) -> list[tuple[str, bytes]]:
        """Return the headers to add to a late record.

        The headers name the aggregate and the session that the record would have started.
        """
        at_ms = batch.timestamps[index]
        own = at_ms / 1000, (at_ms + self._windows.gap_ms) / 1000
        return build_late_headers(self.name, [own])

    # -- end of the epoch --

    def collect_results(self, watermark_ms: int | None) -> AggregateEpochResults:
        """Aggregate the transaction's records, and delete the closed sessions.

        Return the state changes and the output records.
        """
        due_entries = [
            extract_key_from_timer_index(key)
            for key, _ in self.expiry.scan_expired(self.horizon_key(watermark_ms))
        ]
        changes = self.fold.collect_changes(watermark_ms, due_entries)
        rows = PartitionRowChanges()
        rows.store_keys = rows.changelog_keys = [*changes.rows]
        rows.values = [*changes.rows.values()]
        if changes.ended and watermark_ms is not None:
            self.grace.record_closed(watermark_ms)
        emitted = AggregateEpochResults(rows, len(changes.ended), {})
        for emit, output in self.outputs.items():
            if emit is Emit.FINAL:
                emitted.records[emit] = self._build_output_records(changes.ended, output)
            else:
                removed_keys, _, _ = self._build_output_records(changes.removed, output)
                keys, values, _ = self._build_output_records(changes.changed, output)
                tombstones: list[bytes | None] = [None] * len(removed_keys)
                emitted.records[emit] = [*removed_keys, *keys], [*tombstones, *values], None
        return emitted

    def _build_output_records(
        self, sessions: Sequence[tuple[bytes, SessionAggregate]], output: Output
    ) -> tuple[list[bytes], list[bytes], list[int]]:
        """Return keys, values and times of the sessions' output records."""
        keys, values, times_ms = list[bytes](), list[bytes](), list[int]()
        for columns in sessions_to_columns(sessions, self._spec):
            keys += output.keys(columns)
            values += output.values(columns)
            times_ms += columns.ends_ms or ()
        return keys, values, times_ms

    # -- event time --

    def set_watermark(self, watermark_ms: int | None) -> None:
        """Set the watermark that decides which records are late.

        A record is late if its session window has already closed at this watermark.
        """
        self.fold.set_session_close_time(
            self._windows.closed_until_ms(self.grace.lateness_watermark_ms(watermark_ms))
        )

    def horizon_key(self, watermark_ms: int | None) -> bytes:
        """Return the store key at which a scan for due sessions stops.

        The scan reads an index that is sorted by closing time. Every index entry with a lower
        key is due at ``watermark_ms``.
        """
        return b"" if watermark_ms is None else encode_window_key_prefix(watermark_ms + 1)

    def iter_last_index_times(self) -> Iterator[tuple[int, int]]:
        limit = encode_window_key_prefix(1 << 62)
        while (key := self.store.last_key(self.name, limit)) is not None:
            at_ms = decode_window_start_ms(key)
            row = self.store.get(self.name, SESSION_KEY_PREFIX + extract_key_from_timer_index(key))
            if row is not None:
                last_ms = min(each.last_ms for each in self.fold.rows.unpack(row)[1])
                yield at_ms, last_ms + self._windows.close_delay_ms
            limit = encode_window_key_prefix(at_ms - 1) + b"\xff"  # A record key may be empty.

    def _first_index_time_ms(self) -> int | None:
        first = self.store.first_key(self.name)
        return (
            None if first is None or first >= SESSION_KEY_PREFIX else decode_window_start_ms(first)
        )

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        index_time_ms = self._first_index_time_ms()
        return (
            index_time_ms is not None
            and index_time_ms <= timestamp_ms + self._windows.close_delay_ms
        )

    def due_time_range(self, timestamp_ms: int) -> DueTimeRange | None:
        """Return the earliest and latest due time of the timers that close stored sessions.

        A timer is not moved when a session grows, so it may be due before the session closes.

        ``timestamp_ms`` is the latest record timestamp to consider. A session closes
        ``close_delay_ms`` after its last record, so timers that are due after
        ``timestamp_ms + close_delay_ms`` are ignored. Return None if no timer is left.
        """
        timestamp_ms += self._windows.close_delay_ms
        first_ms = self._first_index_time_ms()
        if first_ms is None or first_ms > timestamp_ms:
            return None
        last = self.store.last_key(self.name, encode_window_key_prefix(timestamp_ms + 1))
        return DueTimeRange(first_ms, first_ms if last is None else decode_window_start_ms(last))

    def on_commit(self) -> None:
        super().on_commit()
        self.fold.on_commit()

    def on_abort(self) -> None:
        super().on_abort()
        self.fold.abort()
