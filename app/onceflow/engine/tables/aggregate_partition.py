"""One partition of a columnar aggregate over its store: windows of a fixed length, or sessions.

`columns.aggregate` and `columns.sessions` do the arithmetic.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.columns.aggregate_rows import BEHIND, GRACE_KEY, window_prefix, window_start_ms
from onceflow.columns.aggregate_spec import AggregateSpec, ChangedWindows, json_object, key_at_start
from onceflow.columns.batch import RecordBatch
from onceflow.columns.grouping import Panes, earlier
from onceflow.columns.sessions import ROWS_FROM, Session, SessionFold, columns_of, split_alarm
from onceflow.decisions.event_time.bounded_run import Dues
from onceflow.decisions.event_time.grace_period import Closed, late_headers
from onceflow.engine.stores.epoch_seal import SealedRows
from onceflow.engine.stores.expiry import ByClock, ExpiredRows, Expiry, StoredGrace
from onceflow.state.task_store import TaskStore

if TYPE_CHECKING:
    from onceflow.columns.aggregate import WindowedFold
    from onceflow.decisions.event_time.session_windows import SessionWindows


class Emit(StrEnum):
    """When a window is sent."""

    CHANGES = "changes"
    """Once per commit that changed it."""
    FINAL = "final"
    """Once, when it closes for good."""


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


class Emitted(NamedTuple):
    """What an epoch gives of one partition."""

    rows: SealedRows
    closed: int
    records: dict[Emit, tuple[Sequence[bytes], Sequence[bytes | None], Sequence[int] | None]]


class AggregatePart(ByClock):
    """One partition."""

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
        self.expiry = Expiry(store, name)
        self.grace = StoredGrace(store, name, GRACE_KEY, grace_ms or 0)

    def fetch(self, keys: list[bytes]) -> Sequence[bytes | None]:
        return self.store.get_many(self.name, keys)

    def settle(self) -> None:
        """Mark the epoch's changes as committed."""
        self.expiry.settle()

    def drop(self) -> None:
        """Go back to the last committed epoch."""
        self.expiry.drop()
        self.grace.drop()

    def close(self) -> None:
        """Forget the keys of the partition: another worker will write it."""


class WindowPart(AggregatePart):
    """One partition with windows of a fixed length.

    Fields:
        stream_time_ms: largest event time so far; None before the first record.
        settled_ms: ``stream_time_ms`` as of the last committed epoch.
        closed: the windows for which this epoch's records are late; None if there are none.
    """

    def __init__(
        self, fold: WindowedFold, outputs: Mapping[Emit, Output], number: int, store: TaskStore
    ) -> None:
        super().__init__(fold.spec.name, fold.spec.grace_ms, outputs, number, store)
        self.fold = fold
        self.closed: Closed | None = None
        # Event time had reached the newest stored window, at least.
        newest = store.last_key(self.name, BEHIND)
        self.settled_ms = None if newest is None else window_start_ms(newest)
        self.stream_time_ms = self.settled_ms
        self._pane_ms = Panes(fold.spec.size_ms, fold.spec.step_ms).length_ms
        self._late_headers: dict[int, list[tuple[str, bytes]]] = {}

    @property
    def event_time_s(self) -> float | None:
        """The newest event time, in Unix time; None before the first record."""
        return None if self.stream_time_ms is None else self.stream_time_ms / 1000

    def absent(self, start: bytes, stop: bytes) -> bool:
        """Return whether the store has no row in a range of keys."""
        return next(iter(self.store.scan(self.name, start, stop)), None) is None

    # -- records --

    def update(self, batch: RecordBatch) -> list[int]:
        """Add a batch; return the indexes of records that are late for some windows."""
        self.fold.update(self.number, batch, self.fetch, self.absent)
        if self.closed is None or not len(batch):
            return []
        return earlier(batch.timestamps, self.closed.until_ms)

    def late_headers(self, at_ms: int) -> list[tuple[str, bytes]]:
        """Return the headers that a record of that time gets for the late topic."""
        pane, closed = at_ms // self._pane_ms, self.closed
        found = self._late_headers.get(pane)
        if found is None:
            missed = [] if closed is None else self.fold.spec.missed(at_ms, closed)
            found = self._late_headers[pane] = late_headers(self.name, missed)
        return found

    # -- end of the epoch --

    def emitted(self, clock_ms: int | None) -> Emitted:
        """Fold the epoch, and delete the windows that are over at its clock."""
        latest_ms = self.fold.latest_ms(self.number)
        folded = self.fold.changed(self.number)
        rows = SealedRows()
        rows.store_keys = rows.changelog_keys = folded.store_keys
        rows.values = cast("list[bytes | None]", folded.rows)
        closed = self._close(rows, latest_ms, clock_ms)
        emitted = Emitted(rows, len(closed), {})
        emitted.records[Emit.CHANGES] = folded.output_keys, folded.output_values, None
        final = self.outputs.get(Emit.FINAL)
        if final is not None and closed:
            emitted.records[Emit.FINAL] = self.fold.results(closed, final.keys, final.values)
        return emitted

    def _close(
        self, rows: SealedRows, latest_ms: int | None, clock_ms: int | None
    ) -> dict[bytes, bytes]:
        """Delete the windows that are over, and return their rows by store key."""
        if latest_ms is not None:
            seen_ms = self.stream_time_ms
            self.stream_time_ms = latest_ms if seen_ms is None else max(latest_ms, seen_ms)
        spec = self.fold.spec
        if spec.grace_ms is not None:
            closed = spec.closed(clock_ms)
            if closed is None:
                return {}
            return self._expire(rows, self.fold.gone(self.number, closed.first_open_ms))
        if latest_ms is None or self.stream_time_ms is None or self.keeps_expired:
            return {}
        horizon = self.fold.expired(self.number, self.stream_time_ms)
        return {} if horizon is None else self._expire(rows, horizon)

    def _expire(self, rows: SealedRows, horizon: bytes) -> dict[bytes, bytes]:
        """Delete windows before ``horizon`` with an epoch's rows; return their rows by store key.

        Also drops the epoch's own writes there, so that each late record finds its window empty.
        """
        pairs = zip(rows.store_keys, rows.values, strict=True)
        late = {key: row for key, row in pairs if key < horizon}
        if late:
            pairs = zip(rows.store_keys, rows.values, strict=True)
            rows.values = [None if key in late else row for key, row in pairs]
        stored = self.expiry.oldest(horizon)
        expired = ExpiredRows()
        expired.keys = [key for key, _ in stored if key not in late]
        expired.stop = stored[-1][0] + b"\x00" if stored else b""
        if expired.keys:
            expired.add_to(rows, bytes)
        return dict(stored) | cast("dict[bytes, bytes]", late)

    # -- by the clock, for windows that close for good --

    def judge_by(self, clock_ms: int | None) -> None:
        self.closed = self.fold.spec.closed(self.grace.judging_ms(clock_ms))
        self.fold.judge_by(self.number, self.closed)
        self._late_headers.clear()

    def horizon(self, clock_ms: int | None) -> bytes:
        """Return the store key before which all windows are closed at a clock."""
        closed = self.fold.spec.closed(clock_ms)
        return b"" if closed is None else window_prefix(closed.first_open_ms)

    def waits_since(self, moment_ms: int) -> bool:
        first = self.store.first_key(self.name)
        return first is not None and window_start_ms(first) <= moment_ms

    def dues(self, moment_ms: int) -> Dues | None:
        """Return when the first and last window begun by then are due; None if there are none."""
        first = self.store.first_key(self.name)
        last = self.store.last_key(self.name, window_prefix(moment_ms + 1))
        if first is None or last is None:
            return None
        return Dues(*(self.fold.spec.due_ms(window_start_ms(key)) for key in (first, last)))

    def settle(self) -> None:
        super().settle()
        self.settled_ms = self.stream_time_ms
        self.fold.committed()

    def drop(self) -> None:
        super().drop()
        self.stream_time_ms = self.settled_ms
        self.fold.abort()

    def close(self) -> None:
        self.fold.forget(self.number)


class SessionPart(AggregatePart):
    """One partition with sessions."""

    event_time_s = None
    """Not known: rows are found by their keys."""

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
        self._fold = SessionFold(spec, windows, self.fetch)

    # -- records --

    def update(self, batch: RecordBatch) -> list[int]:
        """Add a batch; return the indexes of late records."""
        return self._fold.update(batch) if len(batch) else []

    def late_headers(self, at_ms: int) -> list[tuple[str, bytes]]:
        """Return the headers that a record of that time gets for the late topic."""
        own = at_ms / 1000, (at_ms + self._windows.gap_ms) / 1000
        return late_headers(self.name, [own])

    # -- end of the epoch --

    def emitted(self, clock_ms: int | None) -> Emitted:
        """Fold the epoch, and delete the sessions that are over at its clock."""
        ringing = [split_alarm(key) for key, _ in self.expiry.oldest(self.horizon(clock_ms))]
        changes = self._fold.changes(clock_ms, ringing)
        rows = SealedRows()
        rows.store_keys = rows.changelog_keys = [*changes.rows]
        rows.values = [*changes.rows.values()]
        emitted = Emitted(rows, len(changes.ended), {})
        for emit, output in self.outputs.items():
            if emit is Emit.FINAL:
                emitted.records[emit] = self._told(changes.ended, output)
            else:
                gone, _, _ = self._told(changes.gone, output)
                keys, values, _ = self._told(changes.changed, output)
                nothing: list[bytes | None] = [None] * len(gone)
                emitted.records[emit] = [*gone, *keys], [*nothing, *values], None
        return emitted

    def _told(
        self, sessions: Sequence[tuple[bytes, Session]], output: Output
    ) -> tuple[list[bytes], list[bytes], list[int]]:
        """Return keys, values and times of the sessions' output records."""
        keys, values, times_ms = list[bytes](), list[bytes](), list[int]()
        for columns in columns_of(sessions, self._spec):
            keys += output.keys(columns)
            values += output.values(columns)
            times_ms += columns.ends_ms or ()
        return keys, values, times_ms

    # -- by the clock --

    def judge_by(self, clock_ms: int | None) -> None:
        """Treat records as late for sessions that are over at this clock."""
        self._fold.judge_by(self._windows.over_ms(self.grace.judging_ms(clock_ms)))

    def horizon(self, clock_ms: int | None) -> bytes:
        """Return the store key before which all alarms ring at a clock."""
        return b"" if clock_ms is None else window_prefix(clock_ms + 1)

    def _first_alarm_ms(self) -> int | None:
        first = self.store.first_key(self.name)
        return None if first is None or first >= ROWS_FROM else window_start_ms(first)

    def waits_since(self, moment_ms: int) -> bool:
        alarm_ms = self._first_alarm_ms()
        return alarm_ms is not None and alarm_ms <= moment_ms + self._windows.rest_ms

    def dues(self, moment_ms: int) -> Dues | None:
        """Return the first and last alarm of records up to this moment; None if there are none."""
        moment_ms += self._windows.rest_ms
        first_ms = self._first_alarm_ms()
        if first_ms is None or first_ms > moment_ms:
            return None
        last = self.store.last_key(self.name, window_prefix(moment_ms + 1))
        return Dues(first_ms, first_ms if last is None else window_start_ms(last))

    def settle(self) -> None:
        super().settle()
        self._fold.committed()

    def drop(self) -> None:
        super().drop()
        self._fold.abort()
