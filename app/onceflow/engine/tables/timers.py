"""Per-key timers that are stored as state, and fire exactly once even if the worker fails.

The callback, its sends and writes, and the deletion of the timer are one transaction. Timers follow
either the watermark, like windows with a grace period, or the wall clock.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, NamedTuple, NoReturn, cast

from faust.types import AppT

from onceflow.decisions.event_time.timer_index import TimerOrSession, timer_due_ms
from onceflow.engine.api_types import Clock, Duration, Instant, K, V, V_co
from onceflow.engine.event_time.callback_order_warnings import FiredEntries
from onceflow.engine.event_time.time_arguments import read_instant
from onceflow.engine.event_time.timer_table_partition import (
    TimerOrSessionCodec,
    TimerOrSessionPartition,
    timed_table_kind,
)
from onceflow.engine.event_time.window_and_timer_callbacks import (
    WindowOrTimerCallbackArgs,
    get_input_time_ms,
)
from onceflow.engine.execution.cross_thread_calls import callable_from_any_thread
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.stores.cache_entry import TableCacheEntry
from onceflow.engine.stores.table_base import parse_duration_ms
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.window_expiry import TIME_SOURCES_BY_CLOCK
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError
from onceflow.observe.diagnostics import DiagnosticReporter

_TIMESTAMP_S_MAX = 253_402_300_800.0
"""The year 10000 in Unix seconds. A larger timestamp is probably in milliseconds."""


class Timer(NamedTuple, Generic[V_co]):
    """A pending timer, as `Timers` returns it.

    Attributes:
        at: The time for which the timer is set, in seconds since the Unix epoch.
        value: The value that will be passed to `on_due`.
    """

    at: float
    value: V_co


class TimerPartition(TimerOrSessionPartition):
    """One partition of the table that stores per-key timers."""

    __slots__ = ("_grace_ms", "_is_sampled", "fired", "on_access", "reach_ms")

    index_entry_value = b"timer"
    write_hint = "Use set() and cancel() to change timers."

    def __init__(
        self,
        grace_ms: int,
        ahead_ms: int,
        codec: TimerOrSessionCodec,
        number: int,
        store: Any,
        *,
        diagnostics: DiagnosticReporter,
        is_sampled: bool,
    ) -> None:
        super().__init__(codec, number, store)
        self._grace_ms = grace_ms
        self.reach_ms = ahead_ms + grace_ms
        self.on_access: Callable[[Any, TableCacheEntry], None] | None = None
        """Is told of each key that is used during the epoch; see `overdue_entries`."""
        self.fired = FiredEntries(diagnostics, codec.name, "grace=")
        self._is_sampled = is_sampled

    def get_timer_or_session_cell(self, key: Any, at_ms: int | None = None) -> TableCacheEntry:
        """Return the cache entry for setting a key's timer to ``at_ms``, or for cancelling it."""
        cell = TablePartition.cell_to_write(self, key)
        if self.on_access is not None:
            self.on_access(key, cell)
        # A record that repeats a timer would not have prevented its call.
        if cell.store_key in self.fired.times_ms and self.fired.times_ms[cell.store_key] != at_ms:
            self.fired.check_access(cell.store_key, get_input_time_ms())
        return cell

    def pop_first_timer_or_session(self, cell: TableCacheEntry) -> TimerOrSession:
        timer = TimerOrSessionPartition.pop_first_timer_or_session(self, cell)
        if self._is_sampled:
            self.fired.add(cell.store_key, timer.first_ms)
        return timer

    def on_abort(self) -> None:
        super().on_abort()
        self.fired.times_ms.clear()

    def get_value(self, key: Any) -> Any:
        """Return a key's timer, or ABSENT."""
        if self.on_access is not None:
            self.on_access(key, self.cell_to_read(key))
        return super().get_value(key)

    def clear_epoch_state(self) -> None:
        """Reset the state of the epoch, including ``on_access``."""
        super().clear_epoch_state()
        self.on_access = None

    def has_pending_rows(self, timestamp_ms: int) -> bool:
        """Return whether any timer is stored.

        ``timestamp_ms`` is ignored: even a timer that is due far in the future counts.
        """
        del timestamp_ms
        return self.first_index_time_ms() is not None

    def compute_wanted_ms(self, span: TimerOrSession) -> int:
        """Return the timer's time plus the current grace period."""
        return span.first_ms + self._grace_ms

    def _decode_value(self, span: TimerOrSession) -> Any:
        return None if span.row is None else self.codec.value_of(span.row)

    def build_callback_arguments(self, key: Any, span: TimerOrSession) -> WindowOrTimerCallbackArgs:
        """Return the arguments for a timer's callback.

        The callback's timestamp is the time that the timer was set to, not the time at which it
        actually fires.
        """
        set_ms = span.first_ms
        return WindowOrTimerCallbackArgs(
            key, self._decode_value(span), set_ms, self.codec.text_of(key), span.row, set_ms
        )

    def to_table_item(self, key: Any, span: TimerOrSession) -> tuple[Any, Timer]:
        """Convert a stored timer to a ``(key, Timer)`` pair."""
        return key, Timer(span.first_ms / 1000, self._decode_value(span))


class _CurrentGraceTimerPartition(TimerPartition):
    """Timers that also wait for a grace period that was raised after they were set.

    An outer join accepts matches for that long, and the results of earlier stages may need it.
    """

    __slots__ = ()

    def compute_due_ms(self, span: TimerOrSession) -> int:
        return max(span.last_ms, span.first_ms + self._grace_ms)


class Timers(Table[K, Timer[V]]):
    """Per-key timers that are stored as state. `App.Timers` returns this object.

    Each key has at most one timer. Change timers with `set` and `cancel`. To read them, use `get`,
    `items`, `lookup` or `key in timers`, as on a `Table`. The values are `Timer` objects.

    Internal:
        ahead_ms: used by outer joins, which set a timer for each unmatched record. The timer's
            time is at most `ahead_ms` after the record's timestamp.
    """

    callback = "on_due"
    firing_rank = 1

    def __init__(
        self, app: AppT, *, grace: Duration, clock: Clock, ahead_ms: int = 0, **options: Any
    ) -> None:
        super().__init__(app, **options)
        if not self.closes_windows():
            raise ConfigError(
                f"Timers {self.name}: on_due must be a function, not None. No records were "
                "processed. Pass a callback that takes the timer's key and value."
            )
        self._ahead_ms, self._grace_ms = ahead_ms, parse_duration_ms(self.name, grace=grace)
        time_source = TIME_SOURCES_BY_CLOCK.get(str(clock))
        if time_source is None:
            raise ConfigError(
                f"Timers {self.name}: clock={clock!r} is not a valid clock. No records were "
                "processed. Use 'event' or 'wall'."
            )
        if self._grace_ms < 0:
            raise ConfigError(
                f"Timers {self.name}: grace={grace} is negative, so timers would fire early. No "
                "records were processed. Use 0, or the maximum delay of out-of-order records."
            )
        self.set_kind(timed_table_kind(self._create_partition, time_source=time_source))

    def _create_partition(self, codec: Any, number: int, store: Any) -> TimerPartition:
        is_join = self._ahead_ms > 0
        kind = _CurrentGraceTimerPartition if is_join or self.gets_results else TimerPartition
        return kind(
            self._grace_ms,
            self._ahead_ms,
            codec,
            number,
            store,
            diagnostics=self.context.diagnostics,
            is_sampled=self.follows_clock and not is_join,  # A join reports its late records.
        )

    @property
    def callback_delay_ms(self) -> int:
        """How long a timer's callback may be delayed, in milliseconds of event time.

        An ordinary timer fires ``grace`` after the time for which it is set.

        An outer join sets a timer for a record, up to ``ahead_ms`` after the record's
        timestamp. The delay is then measured from the record's timestamp, so it is
        ``ahead_ms`` plus ``grace``.
        """
        return self._ahead_ms + self._grace_ms

    def using_window(self, *_: Any, **_options: Any) -> NoReturn:
        """Raise `ConfigError`, because timers cannot be windowed."""
        raise ConfigError(
            f"Timers {self.name} cannot be windowed. No records were processed. Use a table for "
            "windows."
        )

    @callable_from_any_thread
    def set(self, key: K, at: Instant, value: V | None = None) -> None:
        """Set the timer of a key, replacing any pending timer of that key.

        Args:
            key: The key, of any type that a table accepts.
            at: The time, in seconds since the Unix epoch or as a `datetime` with a time zone.
                The time may be in the past.
            value: The value to pass to `on_due`.

        Raises:
            ValueError: `at` is not a valid time.
            OutsideRecord: The method was called outside an agent or callback.
        """
        at_s = read_instant(self, at)
        if not abs(at_s) < _TIMESTAMP_S_MAX:
            raise ValueError(
                f"Timers {self.name}: {at!r} is not a valid time. The timer was not set. Pass a "
                "Unix timestamp in seconds, or a datetime."
            )
        part = cast("TimerPartition", self.part_for_write(key))
        if self.held.is_used:
            self.held.release(key)
        at_ms = round(at_s * 1000)
        cell = part.get_timer_or_session_cell(key, at_ms)
        timer = self._build_stored_timer(part, at_ms, value)
        if part.floors is not None and (floor_ms := part.floors.find_for_event(current_record())):
            # An earlier callback would find the key's closed windows open.
            timer = TimerOrSession(timer.first_ms, max(timer.last_ms, floor_ms), timer.row)
        part.check_span_size(cell, timer)
        part.store_timers_or_sessions(cell, (timer,))

    def store_changed_value(self, key: K, value: Timer[V]) -> None:
        self.set(key, value.at, value.value)

    def set_first_timer_of_key(self, key: Any, at_ms: int, value: Any) -> None:
        """Set the timer of a key that never had one, without reading the store."""
        part = cast("TimerPartition", self.part_for_write(key))
        part.store_first_timer_or_session(key, self._build_stored_timer(part, at_ms, value))

    def _build_stored_timer(self, part: TimerPartition, at_ms: int, value: Any) -> TimerOrSession:
        due_ms = timer_due_ms(at_ms + self._grace_ms, part.watermark_ms, part.closing_ms)
        return TimerOrSession(at_ms, due_ms, None if value is None else part.codec.row_of(value))

    @callable_from_any_thread
    def cancel(self, key: K) -> None:
        """Delete the pending timer of a key, if there is one.

        Args:
            key: The key of the timer.
        """
        part = cast("TimerPartition", self.part_for_write(key))
        if self.held.is_used:
            self.held.release(key)
        part.store_timers_or_sessions(part.get_timer_or_session_cell(key), ())


class DormantTimers(Timers):
    """The timers that an outer join left behind when it was changed to an inner join.

    An outer join uses timers to emit unmatched records. The inner join never fires these
    timers, but cancels a record's timer when the record finds a match. The remaining timers
    fire if the join is changed back to an outer join.
    """

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self.kind = self.kind._replace(time_source=None)
