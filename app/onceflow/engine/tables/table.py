"""Defines `Table`, the key-value state that ``app.Table`` returns.

A table has methods to add windows, to fill it from a topic, and to join it with another table.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, Final, Literal, NoReturn, Self, cast, overload
from zoneinfo import ZoneInfo

from faust.types import AppT, TopicT
from faust.types.windows import WindowT
from faust.windows import HoppingWindow, TumblingWindow
from mode.utils.times import want_seconds

from onceflow.decisions.event_time.fixed_windows import HoppingWindows, TableWindows
from onceflow.decisions.event_time.window_closing_rules import WindowsWithGracePeriod
from onceflow.engine.api_types import CalendarUnit, Clock, Duration, JoinType, K, Right, V
from onceflow.engine.event_time import windowed_table
from onceflow.engine.event_time.close_time_records import inherit_close_time
from onceflow.engine.event_time.expiring_windows import ExpiringWindowPartition, with_window_expiry
from onceflow.engine.event_time.grace_window_table import configure_grace_period
from onceflow.engine.event_time.grid_windows import GridWindow, parse_calendar, parse_offset_ms
from onceflow.engine.event_time.session_table import SessionWindowType, configure_sessions
from onceflow.engine.event_time.sliding_table import SlidingWindowType, configure_sliding_windows
from onceflow.engine.event_time.ttl_option_validation import TtlOptions, configure_ttl
from onceflow.engine.event_time.windowed_table import (
    WINDOWED_KIND,
    WindowWrapper,
)
from onceflow.engine.execution.topic_subscription import SubscribedTopic
from onceflow.engine.joins.foreign_key_join import JoinOptions, join_tables
from onceflow.engine.stores.table_base import StoredTable, TableKindBehavior, parse_duration_ms
from onceflow.engine.stores.table_lookup import LookupMixin
from onceflow.engine.stores.table_partition import TablePartition
from onceflow.engine.stores.topic_materialization import materialize_topic, write_latest_values
from onceflow.engine.stores.window_type import WindowType
from onceflow.errors import ConfigError

WINDOW_TYPES: Final[dict[str, type[WindowType]]] = {
    each.name: each for each in (SlidingWindowType, SessionWindowType)
}
"""The window types by name.

Tools use this when they have only a table's stored description, not the application's code.
"""


class Table(LookupMixin[K, V], StoredTable[K, V]):
    """Partitioned key-value state with the interface of a dict. `App.Table` returns it.

    Use `table[key]`, `table[key] = value`, `del table[key]`, `key in table` and `len(table)`.
    An agent reads and writes only the partition of the record that it is processing, and its
    updates are committed with that record. That includes changes to a value in place.
    In `Table[K, V]`, `K` is the type of the keys and `V` is the type of the values.

    If the table has several partitions, each key must belong to the key of its record: it is that
    key, or has it as a member, or as its first or last delimited field. A callback has the record
    key of its entry. Any other key, and an iteration in an agent, raises `ConfigError`, unless the
    table has `per_partition=True`.

    Only agents, window callbacks, and `on_due` and `on_expire` callbacks may write to a
    table. A write from anywhere else raises `OutsideRecord`. Tasks, web views and
    `@app.timer` functions can read the committed entries of their own worker, or use `lookup`
    to query any worker.

    Internal:
        windowed: the `TableKindBehavior` that the table gets if it is given windows without a
            grace period.
        expiring_partition: the class of its partitions if those windows have ``expires=``.
    """

    WindowWrapper = WindowWrapper
    windowed: ClassVar[TableKindBehavior] = WINDOWED_KIND
    expiring_partition: ClassVar[type[ExpiringWindowPartition]] = ExpiringWindowPartition

    def __init__(
        self,
        app: AppT,
        *,
        ttl: Duration | None = None,
        ttl_clock: Clock = "event",
        on_expire: Callable[[K, V], object] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(app, **options)
        configure_ttl(self, TtlOptions(ttl, ttl_clock, on_expire))
        if self.window is not None:
            self._set_window(self.window)

    def _set_window(self, window: Any) -> None:
        """Make this a windowed table with one of Faust's window objects."""
        try:
            windows = (
                window.declared
                if isinstance(window, GridWindow)
                else HoppingWindows(window.size, window.step, window.expires or 0.0)
            )
        except ConfigError as error:
            raise ConfigError(f"Table {self.name}: {error}") from error
        self.window = GridWindow(windows) if isinstance(window, GridWindow) else window
        self.windows = windows
        if windows.expires_s:
            self.set_kind(with_window_expiry(self, self.windowed, self.expiring_partition))
        else:
            self.set_kind(self.windowed)

    def _declare_window(self, size: Any, step: Any, expires: Any, zone: Any, offset: Any) -> Any:
        """Return the window object for the arguments of `hopping`, or of `tumbling` (no step)."""
        try:
            offset_ms, expires_s = parse_offset_ms(offset), want_seconds(expires or 0.0)
            if (calendar := parse_calendar(size, step, zone, offset_ms)) is not None:
                return GridWindow(TableWindows(calendar, expires_s))
            plain = (
                TumblingWindow(size, expires)
                if step is None
                else HoppingWindow(size, step, expires)
            )
            windows = HoppingWindows(plain.size, plain.step, expires_s, offset_ms)
        except ConfigError as error:
            raise ConfigError(f"Table {self.name}: {error}") from error
        return plain if windows.grid.is_regular else GridWindow(windows)

    def open_part(self, number: int, store: Any) -> TablePartition:
        part = super().open_part(number, store)
        if isinstance(self.grace, WindowsWithGracePeriod) and not self.expires:
            inherit_close_time(self, part)
        if isinstance(self.window, GridWindow):
            self.window.open_part(part, self.context.diagnostics)
        return part

    def close_part(self, number: int) -> None:
        super().close_part(number)
        if isinstance(self.window, GridWindow):
            self.window.kept.pop(number, None)

    def using_window(
        self, window: WindowT, *, key_index: bool = False
    ) -> windowed_table.WindowWrapper[K, V]:
        """Return a windowed view of the table for one of Faust's window objects.

        Args:
            window: A `faust.TumblingWindow` or `faust.HoppingWindow`. For sliding windows, use
                `sliding`.
            key_index: Whether to maintain an index of keys, as for `hopping`.

        Returns:
            A `WindowWrapper`.
        """
        if not isinstance(window, HoppingWindow | GridWindow):
            raise ConfigError(
                f"Table {self.name}: the window type {type(window).__name__} is not supported. No "
                "records were processed. Use tumbling(), hopping() or sliding()."
            )
        self._set_window(window)
        self._changelog_topic = None
        wrapper = self.WindowWrapper(self, key_index=key_index)
        return cast("windowed_table.WindowWrapper[K, V]", wrapper)

    def tumbling(  # pyright: ignore[reportIncompatibleMethodOverride] - more arguments
        self,
        size: Duration | CalendarUnit,
        expires: Duration | None = None,
        key_index: bool = False,  # noqa: FBT001, FBT002 - Faust's argument
        *,
        grace: Duration | None = None,
        zone: str | ZoneInfo | None = None,
        offset: Duration = 0,
    ) -> windowed_table.WindowWrapper[K, V]:
        """Return a view of the table with tumbling windows, which do not overlap.

        Without `grace` and `expires`, windows are kept forever.

        Args:
            size: The length of a window, in whole seconds or as a `timedelta`. For calendar
                windows, `"day"`, `"week"`, `"month"` or `"year"`. Weeks begin on Monday.
            expires: Faust's retention of a window after its end, as for `hopping`.
            key_index: Whether to maintain an index of keys, as for `hopping`.
            grace: The grace period, in seconds or as a `timedelta`. A window closes permanently
                when stream time reaches its end plus `grace`; see `hopping`.
            zone: The time zone of calendar windows, as an IANA name or a `ZoneInfo`. None is UTC.
            offset: Shifts the window boundaries, by whole seconds or a `timedelta`, which may be
                negative. For calendar windows, this is local time: with 6 hours, a day always
                begins at 06:00.

        Returns:
            A `WindowWrapper`.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            totals = app.topic("totals", key_type=str, value_serializer="json")


            async def report(key, cents):
                shop, (start, end) = key
                await totals.send(key=shop, value={"start": start, "cents": cents})


            revenue = app.Table("revenue", default=int, on_window_close=report)
            revenue = revenue.tumbling(60, grace=10)


            @app.agent(app.topic("sales", key_type=str, value_type=int))
            async def add(stream):
                async for shop, cents in stream.items():
                    revenue[shop] += cents
            ```
        """
        return self._create_window_wrapper(
            self._declare_window(size, None, expires, zone, offset), grace, key_index=key_index
        )

    def hopping(  # pyright: ignore[reportIncompatibleMethodOverride] - more arguments
        self,
        size: Duration,
        step: Duration,
        expires: Duration | None = None,
        key_index: bool = False,  # noqa: FBT001, FBT002 - Faust's argument
        *,
        grace: Duration | None = None,
        zone: None = None,
        offset: Duration = 0,
    ) -> windowed_table.WindowWrapper[K, V]:
        """Return a view of the table with hopping windows, which may overlap.

        Args:
            size: The length of a window, in whole seconds or as a `timedelta`.
            step: The distance between the starts of two windows, in whole seconds or as a
                `timedelta`.
            expires: How long a window stays open after its end, as in Faust. It is like `grace`,
                but the window closes only when the event time of a write to the same partition
                reaches the window's end plus `expires`. Prefer `grace`.
            key_index: Whether to maintain an index of the keys that are written from now on.
                Iterating over the keys of a windowed table requires the index. Set tables do not
                support it.
            grace: The grace period, in seconds or as a `timedelta`. A window closes permanently
                when stream time reaches its end plus `grace`. The table's `on_window_close` is then
                called once, and late records go to the table's `late` topic. `grace` cannot be
                combined with `expires`, `key_index`, set tables, global tables, or updates from
                `Stream.take` or `Stream.batches`.
            zone: Must be None, because calendar windows cannot hop.
            offset: Shifts the window boundaries, by whole seconds or a `timedelta`. Windows end at
                multiples of `step` plus `offset`.

        Returns:
            A `WindowWrapper`.
        """
        return self._create_window_wrapper(
            self._declare_window(size, step, expires, zone, offset), grace, key_index=key_index
        )

    def sliding(
        self, size: Duration, *, merge: Callable[[V, V], V], grace: Duration | None = None
    ) -> windowed_table.WindowWrapper[K, V]:
        """Return a view of the table with sliding windows, which end at each record.

        `table[key].value()` merges the values that were written in the last `size` seconds up to
        the event time of the current record. Both ends are inclusive.

        Args:
            size: The length of the window, in whole seconds or as a `timedelta`.
            merge: An associative function that combines an earlier and a later value, such as
                `operator.add` or `max`.
            grace: How far a record may lag behind stream time, in seconds or as a `timedelta`. A
                record that lags more changes nothing and goes to the table's `late` topic. None is
                `size`. A longer period delays no result, but keeps values for longer.

        Returns:
            A windowed table that is used like a `WindowWrapper`, except that keys cannot be
            deleted.
        """
        parse_duration_ms(self.name, size=size)
        self.using_window(TumblingWindow(size))
        return configure_sliding_windows(self, merge, size if grace is None else grace)

    def _create_window_wrapper(self, window: WindowT, grace: Any, *, key_index: bool) -> Any:
        if grace is None:
            if self.late is not None and not window.expires:
                raise ConfigError(
                    f"Table {self.name}: late= requires a grace period. No records were processed. "
                    "Set grace= to the time that a window stays open for out-of-order records, or "
                    "remove late=. See 'onceflow docs event-time'."
                )
            return self.using_window(window, key_index=key_index)
        self.using_window(window)
        return configure_grace_period(self, grace, has_key_index=key_index)

    def session(
        self, gap: Duration, *, merge: Callable[[V, V], V], grace: Duration = 0
    ) -> windowed_table.WindowWrapper[K, V]:
        """Return a view of the table with session windows.

        A session consists of the records of one key that are at most `gap` apart. It ends `gap`
        after its last record. `table[key].close()` closes it earlier.

        Args:
            gap: The inactivity gap, in seconds or as a `timedelta`.
            merge: A function that combines the values of two sessions, such as `operator.add`.
                It is called when a record connects an earlier session with a later session.
            grace: The grace period, in seconds or as a `timedelta`. A session closes permanently
                when stream time reaches the session's end plus `grace`. The table's
                `on_window_close` is then called once.

        Returns:
            A windowed table that is used like a `WindowWrapper`.
        """
        return configure_sessions(self, gap, grace, merge)

    def follow(self, topic: TopicT | str) -> Self:
        """Materialize a topic in this table: keep the latest value of each key.

        The last record of a key wins, regardless of its timestamp, and a tombstone deletes the key.
        Agents may read the table (a stream-table join) but must not write it. A lookup sees the
        table as of its record's event time. At the first start, a key's first value also holds for
        all earlier times, because the topic may be compacted.

        Args:
            topic: The source topic. It needs the same partition count as the table, and it should
                be compacted.

        Returns:
            This table.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            prices = app.Table("prices").follow(app.topic("prices", key_type=str))
            valued = app.topic("valued", key_type=str, value_type=int)


            @app.agent(app.topic("sales", key_type=str, value_type=int))
            async def value(stream):
                async for item, count in stream.items():
                    await valued.send(key=item, value=count * prices.get(item, 0))
            ```
        """
        materialize_topic(self, topic, write_latest_values)
        return self

    @overload
    def join(
        self,
        other: Table[Any, Right],
        *,
        by: Callable[[V], object] | object = None,
        how: Literal["inner"] = "inner",
        name: str | None = None,
    ) -> SubscribedTopic[K, tuple[V, Right] | None]: ...
    @overload
    def join(  # pyright: ignore[reportOverlappingOverload] - a literal gives the narrower type
        self,
        other: Table[Any, Right],
        *,
        by: Callable[[V], object] | object = None,
        how: Literal["left"],
        name: str | None = None,
    ) -> SubscribedTopic[K, tuple[V, Right | None] | None]: ...
    @overload
    def join(
        self,
        other: Table[Any, Right],
        *,
        by: Callable[[V], object] | object = None,
        how: Literal["right"],
        name: str | None = None,
    ) -> SubscribedTopic[K, tuple[V | None, Right] | None]: ...
    @overload
    def join(
        self,
        other: Table[Any, Right],
        *,
        by: Callable[[V], object] | object = None,
        how: JoinType,
        name: str | None = None,
    ) -> SubscribedTopic[K, tuple[V | None, Right | None] | None]: ...
    def join(  # pyright: ignore[reportIncompatibleMethodOverride] - Faust's does nothing
        self, other: Table, *, by: object = None, how: JoinType = "inner", name: str | None = None
    ) -> SubscribedTopic:
        """Declare a table-table join, which emits an update whenever either side changes.

        Args:
            other: The right table.
            by: For a foreign-key join, the field of this table's values that holds the right
                table's key, or a function that takes a value and returns that key. None joins
                entries with equal keys, which requires co-partitioned tables.
            how: `"inner"` emits only matches. `"left"` also emits unmatched entries of this table,
                with None as the right value. Without `by`, `"right"` and `"outer"` are available
                too.
            name: The name of the join's state and internal topics. None derives it from the names
                of the tables.

        Returns:
            A `Topic` for agents to read, with this table's keys. Each value is a `(left, right)`
            tuple, or None if the key no longer has a result.
        """
        return join_tables(self, other, JoinOptions(by, how, name))

    def _join(self, join_strategy: Any) -> NoReturn:
        """Raise `ConfigError`, because Faust's ``left_join`` and similar are not supported."""
        self.combine(join_strategy)

    def combine(self, *_: Any, **_options: Any) -> NoReturn:
        """Not supported. Use `join` instead.

        The `&` operator, `left_join`, `inner_join` and `outer_join` are not supported either.

        Args:
            *_: Ignored.
            **_options: Ignored.

        Raises:
            ConfigError: Always.
        """
        raise ConfigError(
            f"Table {self.name}: combine, &, left_join, inner_join and outer_join are not "
            "supported (they have no effect in Faust either). No records were processed. To join "
            "two tables, use orders.join(customers, by='customer_id', how='left'). See "
            "'onceflow docs joins'."
        )
