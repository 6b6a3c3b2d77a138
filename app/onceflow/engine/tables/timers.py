"""Timers that live in the state: one per key, which fires once, whatever happens to the worker.

The callback, its sends and writes, and the deletion of the timer are one transaction. Timers go by
the clock of event time as windows with grace do, or by the wall clock.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple, NoReturn, cast

from faust.types import AppT

from onceflow.decisions.event_time.timer_index import Span, timer_due_ms
from onceflow.engine.event_time.callbacks import CallbackArguments
from onceflow.engine.event_time.timer_partition import TimedCodec, TimedPartition, kind_of
from onceflow.engine.event_time.windowed_table import seconds_of
from onceflow.engine.execution.engine_loop import from_any_thread
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.stored_table import given_ms
from onceflow.engine.tables.table import Table
from onceflow.errors import ConfigError

_TIMES_S = 253_402_300_800.0
"""Seconds from 1970 to the year 10000. A larger number was given in milliseconds."""


_CLOCKS = {"event": Clock.TASK, "wall": Clock.WALL}
"""The clocks that timers go by, as users name them."""


class Timer(NamedTuple):
    """A pending timer, as `Timers` returns it.

    Attributes:
        at: The time for which the timer is set, in seconds since the Unix epoch.
        value: The value that will be passed to `on_due`.
    """

    at: float
    value: Any


class TimerPartition(TimedPartition):
    """One partition of timers."""

    __slots__ = ("reach_ms",)

    alarm = b"timer"
    written_by = "Use set() and cancel() to change timers."

    def __init__(self, reach_ms: int, codec: TimedCodec, number: int, store: Any) -> None:
        super().__init__(codec, number, store)
        self.reach_ms = reach_ms

    def waits_since(self, moment_ms: int) -> bool:
        """Return whether a timer is stored: the clock has to reach it, however late it is due."""
        del moment_ms
        return self.first_alarm_ms() is not None

    def _value(self, span: Span) -> Any:
        return None if span.row is None else self.codec.value_of(span.row)

    def arguments(self, key: Any, span: Span) -> CallbackArguments:
        """Return key and value; the callback runs at the time that the timer was set for."""
        set_ms = span.first_ms
        return CallbackArguments(
            key, self._value(span), set_ms, self.codec.text_of(key), span.row, set_ms
        )

    def shown(self, key: Any, span: Span) -> tuple[Any, Timer]:
        """Return the key with its timer."""
        return key, Timer(span.first_ms / 1000, self._value(span))


class Timers(Table):
    """Per-key timers that are stored as state. `App.Timers` returns this object.

    Each key has at most one timer. Change timers with `set` and `cancel`. Read them as in a `Table`
    whose values are `Timer` objects: with `get`, `items`, `lookup` or `key in timers`.

    Internal:
        ahead_ms: how long after its record each timer is set for, if that is always the same.
    """

    callback = "on_due"
    turn = 1

    def __init__(
        self, app: AppT, *, grace: Any, clock: str, ahead_ms: int = 0, **options: Any
    ) -> None:
        super().__init__(app, **options)
        if not self.closes_windows():
            raise ConfigError(
                f"Timers {self.name}: on_due must be a function, not None. No records were "
                "processed. Pass a callback that takes the timer's key and value."
            )
        self._ahead_ms, self._grace_ms = ahead_ms, given_ms(self.name, grace=grace)
        by_clock = _CLOCKS.get(str(clock))
        if by_clock is None:
            raise ConfigError(
                f"Timers {self.name}: clock={clock!r} is not a valid clock. No records were "
                "processed. Use 'event' or 'wall'."
            )
        if self._grace_ms < 0:
            raise ConfigError(
                f"Timers {self.name}: grace={grace} is negative, so timers would fire early. No "
                "records were processed. Use 0, or the maximum delay of out-of-order records."
            )
        part = partial(TimerPartition, ahead_ms + self._grace_ms)
        self.become(kind_of(part, clock=by_clock))

    @property
    def called_later_ms(self) -> int:
        """How long after its time a timer fires, or after its record if ``ahead_ms`` is given."""
        return self._ahead_ms + self._grace_ms

    def using_window(self, *_: Any, **_options: Any) -> NoReturn:
        """Refuse windows."""
        raise ConfigError(
            f"Timers {self.name} cannot be windowed. No records were processed. Use a table for "
            "windows."
        )

    @from_any_thread
    def set(self, key: Any, at: Any, value: Any = None) -> None:
        """Set the timer of a key, replacing any pending timer of that key.

        Args:
            key: The key, of any type that a table accepts.
            at: The time, in seconds since the Unix epoch or as a `datetime`. A naive `datetime` is
                UTC. The time may be in the past.
            value: The value to pass to `on_due`.

        Raises:
            ValueError: `at` is not a valid time.
            OutsideRecord: The method was called outside an agent or callback.
        """
        at_s = seconds_of(at)
        if not abs(at_s) < _TIMES_S:
            raise ValueError(
                f"Timers {self.name}: {at!r} is not a valid time. The timer was not set. Pass a "
                "Unix timestamp in seconds, or a datetime."
            )
        part = cast("TimerPartition", self.part_for_write())
        part.keep(part.timed_cell(key), (self._span(part, round(at_s * 1000), value),))

    def set_new(self, key: Any, at_ms: int, value: Any) -> None:
        """Set the timer of a key that never had one, which spares looking for it."""
        part = cast("TimerPartition", self.part_for_write())
        part.begin(key, self._span(part, at_ms, value))

    def _span(self, part: TimerPartition, at_ms: int, value: Any) -> Span:
        due_ms = timer_due_ms(at_ms + self._grace_ms, part.clock_ms, part.closing_ms)
        return Span(at_ms, due_ms, None if value is None else part.codec.row_of(value))

    @from_any_thread
    def cancel(self, key: Any) -> None:
        """Delete the pending timer of a key, if there is one.

        Args:
            key: The key of the timer.
        """
        part = cast("TimerPartition", self.part_for_write())
        part.keep(part.timed_cell(key), ())


class RestingTimers(Timers):
    """Timers of an earlier program. They can be cancelled, and fire when that program is back."""

    def __init__(self, app: AppT, **options: Any) -> None:
        super().__init__(app, **options)
        self.kind = self.kind._replace(clock=None)
