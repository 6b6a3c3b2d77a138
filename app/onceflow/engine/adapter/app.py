"""Defines ``onceflow.App``, a Faust app with exactly-once processing.

The app also accepts onceflow's settings as keyword arguments.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, Unpack, cast, overload

import faust
from faust.types import ChannelT, StreamT, TransportT
from faust.types.windows import WindowT
from mode.utils.aiter import aiter as each_of

from onceflow.engine.adapter import joins
from onceflow.engine.adapter.agent import Agent
from onceflow.engine.adapter.app_argument_types import FaustAppOptions
from onceflow.engine.adapter.declaration_argument_types import (
    AgentOptions,
    EmptyValue,
    FaustAgentOptions,
    JoinOptions,
    PlainTableOptions,
    RareAgentOptions,
    RareSetTableOptions,
    RareTableOptions,
    RareTopicOptions,
    SetTableOptions,
    TableOptions,
    TopicOptions,
)
from onceflow.engine.adapter.deduplication import DeduplicateOptions, declare_deduplication
from onceflow.engine.adapter.faust_settings import check_app_arguments
from onceflow.engine.adapter.key_order import CALL_TIMEOUT_S
from onceflow.engine.adapter.keyword_argument_checks import (
    check_no_topic_options,
    with_checked_arguments,
)
from onceflow.engine.adapter.pattern_forwarder import declare_forwarder
from onceflow.engine.adapter.repartition import declare_group_by
from onceflow.engine.adapter.stream import Stream
from onceflow.engine.adapter.topic import Topic, encode_topic_key
from onceflow.engine.adapter.transport import Transport
from onceflow.engine.api_types import (
    Clock,
    DeclaredType,
    Duration,
    ErrorPolicy,
    ErrorTest,
    JoinType,
    K,
    Right,
    V,
)
from onceflow.engine.calls.async_io import AsyncCallSpec
from onceflow.engine.clients.topic_creation import REPARTITION_CONFIG, ROWS_SUFFIX
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.event_time.windowed_table import WindowWrapper
from onceflow.engine.execution.record_selection import RecordSelection, RecordSelector
from onceflow.engine.execution.timestamp_extraction import (
    EventTimeExtractionSpec,
    register_time_source,
)
from onceflow.engine.execution.topic_subscription import SubscribedTopic
from onceflow.engine.runtime.lifespan import Lifespan, check_lifespan
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.sink_row_codec import (
    EncodedCallbackRow,
    SinkRowCodec,
    restore_row,
    split_yielded_rows,
)
from onceflow.engine.tables import global_table, set_table, table, timers
from onceflow.engine.tables.table import Table
from onceflow.engine.tables.timers import Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import Sessions, WindowedAggregate, Windows
from onceflow.engine.watermarks.idle_timeout import set_idle_timeout
from onceflow.environment import env
from onceflow.errors import ConfigError
from onceflow.ids import SCHEME
from onceflow.observe.redaction import redact_text
from onceflow.output_name_suffix import add_name_suffix, has_name_suffix
from onceflow.settings import KAFKA_PREFIX, SETTING_NAMES

_SCHEMES = ("kafka", "aiokafka", "confluent")

type AgentDecorator[V] = Callable[
    [Callable[[Stream[V]], Awaitable[object] | AsyncIterable[object]]], Agent
]
"""The type of the decorator that `App.agent` returns.

The decorated function reads a stream of values of type ``V``.
"""


def attach_table_sinks(table: Table, sinks: Any) -> None:
    """Set up a table's ``sink=``: write the rows that its callback yields to ``sinks``.

    The callback runs when a window closes, a timer fires or an entry expires. This function
    also declares the rows topic and its agent, which deliver replayed dead letters and the rows
    that wait in that topic; see `callback_rows`. ``sinks`` is one sink or a list of sinks.
    """
    callback, app, name = table.callback_function, table.app, f"{table.name}-rows"
    if callback is None or inspect.iscoroutinefunction(callback):
        raise ConfigError(
            f"Table {table.name} has sink=, but its callback {table.callback} does not yield any "
            "rows. No records were processed. Yield the rows from the callback, or remove sink=."
        )
    rows = app.topic(
        f"{app.conf.id}-{table.name}{ROWS_SUFFIX}",
        key_type=table.key_type,
        key_serializer=table.key_serializer,
        value_serializer=SinkRowCodec(),
        partitions=table.partitions,
        internal=True,
        config=REPARTITION_CONFIG,
    )
    get_runtime(app).context.topology.repartition_topics.update(rows.topics)
    has_window = not isinstance(table, Timers) and table.kind.ttl_ms is None

    async def write_callback_rows(key: Any, value: Any) -> None:
        begun_s, row_key = env.monotonic(), key[0] if has_window else key
        # Each row is encoded immediately, because the callback may change the object afterwards.
        encoded = [
            EncodedCallbackRow.from_row(row)
            async for found in each_of(callback(key, value))
            for row in split_yielded_rows(found)
        ]
        if encoded:
            key_bytes = await encode_topic_key(cast("Topic", rows), row_key)
            writer = get_runtime(app).callback_rows
            for row in await writer.write(agent, rows, key_bytes, encoded, begun_s):
                await rows.send(
                    key=row_key, value=row.value, value_serializer="raw", headers=row.headers
                )

    async def write(stream: StreamT[Any]) -> AsyncIterator[Any]:
        async for event in cast("Stream[Any]", stream).events():
            yield restore_row(event.value, event.headers)

    table.route_callback_rows(rows, write_callback_rows)
    sink_list = list(sinks) if isinstance(sinks, list | tuple) else [sinks]
    agent = cast("Agent", app.agent(rows, name=name, sink=sink_list)(write))


class App(faust.App):
    """A stream processing application with exactly-once guarantees.

    The app declares topics, agents, tables, timers and joins. Its workers commit output records,
    state and input offsets in one Kafka transaction. `App` is a subclass of `faust.App`. Creating
    it does not connect to Kafka; `onceflow worker MODULE:app` runs it.

    Every onceflow setting is also a keyword argument. A new application should choose these two:

    - `strict=True` stops a worker at a likely mistake, such as keys of another type, instead of
      logging a warning.
    - `on_error` says what happens to a record whose agent raises an exception. By default, the
      record is retried three times and then goes to the dead-letter queue.

    Args:
        id: The application id. It is also the consumer group and the prefix of changelog topics, so
            an application with a new id starts without offsets and state.
        broker: The Kafka brokers, as `"onceflow://host:port"`. `kafka://host:port`, `host:port` and
            lists are also accepted.
        lifespan: Start-up and shutdown code, as in FastAPI: a function that takes the app and
            returns an async context manager. Each worker process enters it before its agents
            start, and exits it after they have stopped.
        **options: Any argument of `faust.App`, such as `topic_partitions`, `version` or `datadir`.

    Raises:
        ConfigError: An argument is unknown, or the broker URL has an unknown scheme.

    Inherited from Faust:
        send(channel, key=None, value=None, ...): Sends a record to a topic or a topic name; see
            `Topic.send`. Must be awaited.
        channel(): Creates an in-memory channel. A crash loses the values that wait in it.
        task(fun): Decorates an `async` function that runs once when a worker starts.
        timer(interval): Decorates an `async` function that runs every `interval` seconds on every
            worker. It is not part of the state; see `App.Timers` for timers that are.
        crontab(cron_format): Decorates an `async` function that runs on a cron schedule.
        page(path): Decorates a web view on Faust's web server.
        http_client: A shared `aiohttp.ClientSession`.
        main(): Runs Faust's command line for this app.

    Example:
        ```python
        import onceflow

        app = onceflow.App(
            "shop",
            broker="onceflow://localhost:9092",
            topic_partitions=8,
            strict=True,
        )
        ```
    """

    onceflow_lifespan: Lifespan | None = None

    def __init__(  # noqa: PLR0913 - a test compares it with the settings
        self,
        id: str,  # noqa: A002 - Faust's argument
        *,
        broker: Any = "onceflow://localhost:9092",
        lifespan: Lifespan | None = None,
        commit_interval_ms: int = 100,
        commit_interval_max_ms: int = 2_000,
        commit_early_ms: int = 20,
        gather_ms: int = 100,
        commit_records: int = 100_000,
        commit_bytes: int | str = "64MiB",
        on_error: ErrorPolicy = "retry",
        on_retries_exhausted: Literal["dead_letter", "stop", "skip"] = "dead_letter",
        retries_max: int = 3,
        retry_backoff_ms: int = 100,
        record_timeout_s: float = 15,
        revoke_timeout_s: float = 5,
        drain_timeout_s: float = 10,
        session_timeout_ms: int = 10_000,
        worker_id: str | None = None,
        on_stop: Literal["leave", "stay"] | None = None,
        upgrade_from: str | None = None,
        rebuild: Iterable[str] = (),
        after: str | None = None,
        renamed: str | None = None,
        shadow_calls: Literal["refuse", "allow"] = "refuse",
        state_history: str = "off",
        outbox_retention: str = "24h",
        group_protocol: Literal["classic", "consumer"] = "classic",
        http: str = "127.0.0.1:9464",
        http_tls_cert: str | None = None,
        http_tls_key: str | None = None,
        http_token: str | None = None,
        http_token_file: str | None = None,
        http_exposure: Literal["refuse", "allow"] = "refuse",
        http_state_token_file: str | None = None,
        http_tls_ca: str | None = None,
        http_advertised: str | None = None,
        idle_after_ms: int = 5_000,
        clock_ahead_ms: int = 3_600_000,
        memory_budget_bytes: int | str = "1GiB",
        state_memory_bytes: int | str = "256MiB",
        in_flight_records: int = 200_000,
        in_flight_bytes: int | str = "128MiB",
        run_records: int = 2_000,
        coordinator: str | None = None,
        coordinator_cluster: str = "onceflow",
        coordinator_tls: str | None = None,
        coordinator_token_file: str | None = None,
        schema_registry: str | None = None,
        schema_registry_token: str | None = None,
        schema_registry_tls: str | None = None,
        schema_subjects: Literal["topic", "record", "topic-record"] = "topic",
        schema_registration: Literal["refuse", "allow"] = "refuse",
        compatibility: str = "auto",
        topic_ids: Literal["required", "optional"] = "required",
        verify_state_history: Literal["on", "off"] = "on",
        standby_replicas: int = 0,
        failure_domain: str | None = None,
        warm_up_timeout_s: float = 600,
        state_cleanup_delay_s: float = 600,
        accept_added_partitions: str | None = None,
        idempotency_keys: Literal["auto", "topic_id"] = "auto",
        order: Literal["auto", "arrival"] = "auto",
        strict: bool = False,
        ignore_diagnostics: Iterable[str] = (),
        log_format: Literal["auto", "json", "console"] = "auto",
        processes: int = 1,
        crash_point: str | None = None,
        kafka: Mapping[str, object] = {},
        **options: Unpack[FaustAppOptions],
    ) -> None:
        """Create the app. `App` describes the arguments."""

    if not TYPE_CHECKING:
        # Only the arguments that were passed may override the environment and the settings file.
        @wraps(__init__)
        def __init__(self, id: str, **options: Any) -> None:  # noqa: A002 - Faust's argument
            self.onceflow_lifespan = check_lifespan(options.pop("lifespan", None))
            arguments = {
                name: options.pop(name)
                for name in list(options)
                if name in SETTING_NAMES or name.startswith(KAFKA_PREFIX)
            }
            check_app_arguments(self, options)
            self.onceflow_arguments = arguments
            options["broker"] = normalize_broker_url(
                options.get("broker", "onceflow://localhost:9092")
            )
            super().__init__(add_name_suffix(id), **options)

    def _new_transport(self) -> TransportT:
        # To look up a URL's scheme, Faust reads the entry points of all installed packages.
        urls = self.conf.broker_consumer
        return Transport(urls, self) if urls[0].scheme == SCHEME else super()._new_transport()

    async def on_shutdown(self) -> None:
        """Exit the lifespan. Faust calls this after all agents, tasks and services have stopped."""
        await super().on_shutdown()
        if self.onceflow_lifespan is not None:
            await get_runtime(self).lifespan.stop()

    # mypy infers V only from the first overload. Pyright needs the second to give the same result.
    async def _stop_consumer(self) -> None:
        # Agents must use the results of the last calls before Faust stops the flow of records.
        await get_runtime(self).drain_calls()
        await super()._stop_consumer()

    @overload
    def agent(
        self,
        channel: SubscribedTopic[Any, V],
        *,
        ahead: None = None,
        **options: Unpack[AgentOptions],
    ) -> AgentDecorator[V]: ...
    @overload
    def agent(
        self,
        channel: SubscribedTopic[Any, V] | ChannelT[Any] | str | None = None,
        *,
        ahead: None = None,
        **options: Unpack[AgentOptions],
    ) -> AgentDecorator[V]: ...
    @overload
    def agent(
        self,
        channel: ChannelT[Any] | str | None = None,
        *,
        ahead: Callable[[Any], Awaitable[object]],
        **options: Unpack[AgentOptions],
    ) -> AgentDecorator[Any]: ...
    @with_checked_arguments(FaustAgentOptions, rare=RareAgentOptions, creates="Agent")
    def agent(  # noqa: PLR0913 - what decorators of agents take
        self,
        channel: Any = None,
        *,
        on_error: ErrorPolicy | None = None,
        retries_max: int | None = None,
        retry_backoff_ms: int | None = None,
        transient: ErrorTest | tuple[ErrorTest, ...] | None = None,
        uses: Iterable[object] | None = None,
        order: Literal["time", "arrival"] | None = None,
        after: Any = (),
        wait: Duration = math.inf,
        ahead: Any = None,
        at_once: int = 100,
        batch: int | None = None,
        in_order: Literal["key"] | None = None,
        rate_limit: float | None = None,
        call_timeout_s: float | None = None,
        **options: Any,
    ) -> AgentDecorator[Any]:
        """Return a decorator that declares an agent: a function that processes a stream.

        The decorated `async` function receives a `Stream`. The agent's sends, table updates
        and sink output are committed together with the offset of the input record. The decorator
        returns an `Agent`.

        Args:
            channel: The input: a topic, a topic name, the result of a join or of `App.group_by`, or
                an in-memory channel.
            on_error: The error policy for a record on which this agent fails: `"retry"`, `"wait"`,
                `"dead_letter"`, `"stop"` or `"skip"`. None uses the setting `on_error`.
            retries_max: How many times a failed record is retried. None uses the setting
                `retries_max`.
            retry_backoff_ms: The delay before the first retry. None uses the setting
                `retry_backoff_ms`.
            transient: More errors to wait for, whatever `on_error` says: an exception class, a
                function that takes the exception, `is_transient_error`, or a tuple of these.
                `"retry"` waits for outages anyway, unless this is `()`.
            uses: The tables that the agent reads or writes and the topics that it sends to, as
                objects or names. Workers find these themselves, so declare them only if a worker
                asks for it, or to replace what workers have observed with earlier code.
            order: None restores the order of event time wherever a table or sink depends on it,
                also behind `group_by()`, `send()` and joins, and waits only for records that
                exist. `"time"` restores it for any agent, also waits a second for quiet producers,
                and is refused where it cannot be kept. `"arrival"` neither sorts the input nor
                merges it with others. The setting `order` replaces None.
            after: A table that follows a topic, or a list of such tables. Each record waits until
                they have read their topics up to the record's event time, or to the end. Agents
                wait for the tables that they read anyway, so this is needed only with
                `order="arrival"`, or to wait for the open transactions of a table's producer.
            wait: The longest time that a record waits for a versioned or global table, or for those
                in `after`, in seconds or as a `timedelta`. It is then processed with the table as
                it is. After a worker starts, records wait longer if necessary, until the tables
                have read the changes that existed at the start.
            ahead: For async I/O, an `async` function that is called with each record's value before
                the agent receives the record. Calls run concurrently, and the stream yields
                `(value, result)` pairs in the order of the partition. The function must not send
                records or write tables. If processing a record of the input topic writes to a
                table, the function must not read that table either. After a crash, the function
                may be called again for the same record.
            at_once: The concurrency limit for `ahead` in each worker.
            batch: If set, `ahead` receives a list of up to this many values of one partition and
                returns a list, or a NumPy or Arrow array, with one result per value.
            in_order: With `"key"`, calls of `ahead` for the same record key run one after another.
                Without `ahead`, the agent itself processes up to `concurrency` keys at a time, and
                each key's records in order.
            rate_limit: The greatest number of calls per second, including retries, that each worker
                starts for this agent. It needs `ahead` or `in_order="key"`.
            call_timeout_s: The timeout in seconds of one call of `ahead`, or else of one record
                with `in_order="key"`. None means 60, or there `record_timeout_s` if that is longer.
            name: The agent's name. None uses the names of the module and the function.
            sink: A list of sinks, topics, agents or functions that receive the values that the
                agent yields.
            concurrency: The number of instances of the function in each worker.
            **options: Other arguments of `faust.App.agent`.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            orders = app.topic("orders", key_type=str, value_serializer="json")
            large = app.topic("large-orders", key_type=str, value_serializer="json")


            @app.agent(orders, on_error="dead_letter")
            async def select(stream):
                async for customer, order in stream.items():
                    if order["cents"] > 100_000:
                        await large.send(key=customer, value=order)
            ```
        """
        if isinstance(channel, ChannelT):
            check_no_topic_options(self, options)
        if ahead is not None:
            timeout_s = CALL_TIMEOUT_S if call_timeout_s is None else call_timeout_s
            ahead = AsyncCallSpec(ahead, at_once, batch, in_order, timeout_s, rate_limit)
            ahead.validate()
        retrying = {"retries_max": retries_max, "retry_backoff_ms": retry_backoff_ms}
        decorator = super().agent(
            *(channel,),
            error_policy=on_error,
            uses=uses,
            order=order,
            after=after,
            wait=wait,
            ahead=ahead,
            in_order=in_order,
            call_timeout_s=call_timeout_s,
            rate_limit=rate_limit,
            transient=transient,
            **retrying,
            **options,
        )
        return cast("AgentDecorator[Any]", decorator)

    @overload
    def Table(
        self,
        name: str,
        *,
        history: None = None,
        window: None = None,
        sink: Any = None,
        **options: Unpack[PlainTableOptions[K, EmptyValue]],
    ) -> table.Table[K, Any]: ...
    @overload
    def Table(
        self,
        name: str,
        *,
        history: None = None,
        window: None = None,
        sink: Any = None,
        **options: Unpack[PlainTableOptions[K, V]],
    ) -> table.Table[K, V]: ...
    @overload
    def Table(
        self, name: str, *, history: Duration, **options: Unpack[TableOptions[K, V]]
    ) -> VersionedTable[K, V]: ...
    @overload
    def Table(
        self, name: str, *, window: WindowT, sink: Any = None, **options: Unpack[TableOptions[K, V]]
    ) -> WindowWrapper[K, V]: ...
    @with_checked_arguments(PlainTableOptions, rare=RareTableOptions, creates="Table")
    def Table(  # noqa: N802  # pyright: ignore[reportIncompatibleMethodOverride]
        self, name: str, *, history: Duration | None = None, sink: Any = None, **options: Any
    ) -> table.Table | WindowWrapper:
        """Declare a table: key-value state that is stored in RocksDB and a changelog topic.

        Args:
            name: The table's name, unique in the application. The changelog topic is
                `<app id>-<name>-changelog`, so a rename needs a blue/green upgrade.
            history: Makes this a `VersionedTable` that keeps replaced values for this length of
                event time, in seconds or as a `timedelta`. A versioned table must be materialized
                from a topic with `follow`.
            sink: A sink, or a list of sinks, for the rows that `on_window_close` or `on_expire`
                yields. A versioned table has neither callback, so it cannot have a sink.
            default: A function, such as `int`, that returns the value of a missing key.
            key_type: The type of the keys.
            value_type: The type of the values.
            partitions: The partition count, which must equal that of the input topics.
            per_partition: Allows keys that do not belong to the record's key, and scans. Each
                partition then has entries of its own.
            on_window_close: A function that is called with `(key, (start, end))` and the value when
                a window closes.
            uses: The tables and topics that the callback uses; see `App.agent`.
            late: The topic for records that arrive after their window has closed. The default is
                `<app>-late`. False drops them.
            ttl: How long an entry lives after its last write, in seconds or as a `timedelta`. With
                None, entries never expire.
            ttl_clock: `"event"` measures `ttl` in event time, and `"wall"` in processing time.
            on_expire: A function that is called with the key and the value of an entry that
                expires. Its effects are committed together with the deletion of the entry.
            **options: Other arguments of `faust.App.Table`, except `use_partitioner` and
                `on_changelog_event`.

        Returns:
            A `Table`, or a `VersionedTable` if `history` is given.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            visits = app.Table("visits", default=int)


            @app.agent(app.topic("clicks", key_type=str))
            async def count(stream):
                async for user, _ in stream.items():
                    visits[user] += 1
            ```
        """
        if history is None:
            plain = cast("table.Table", super().Table(name, **options))
            if sink is not None:
                attach_table_sinks(plain, sink)
            return plain
        if sink is not None:
            raise ConfigError(
                f"Table {name} has sink=, but a table with history= has no callback that yields "
                "rows. No records were processed. Remove sink=, or attach the sink to an agent."
            )
        versioned = VersionedTable(
            self, name=name, history=history, beacon=self.tables.beacon, **options
        )
        self.tables.add(versioned)
        return versioned

    @overload
    def GlobalTable(
        self, name: str, *, window: None = None, **options: Unpack[TableOptions[K, EmptyValue]]
    ) -> global_table.GlobalTable[K, Any]: ...
    @overload
    def GlobalTable(
        self, name: str, *, window: None = None, **options: Unpack[TableOptions[K, V]]
    ) -> global_table.GlobalTable[K, V]: ...
    @overload
    def GlobalTable(
        self, name: str, *, window: WindowT, **options: Unpack[TableOptions[K, V]]
    ) -> WindowWrapper[K, V]: ...
    @with_checked_arguments(TableOptions, rare=RareTableOptions, creates="GlobalTable")
    def GlobalTable(  # noqa: N802  # pyright: ignore[reportIncompatibleMethodOverride]
        self, name: str, **options: Any
    ) -> global_table.GlobalTable | WindowWrapper:
        """Declare a `GlobalTable`: a table of which every worker holds a full copy.

        Args:
            name: The table's name, unique in the application.
            default: A function, such as `int`, that returns the value of a missing key.
            key_type: The type of the keys.
            value_type: The type of the values.
            partitions: The partition count, which must equal that of the input topics.
            per_partition: Allows keys that do not belong to the record's key, and scans. Each
                partition then has entries of its own.
            on_window_close: A function that is called when a window expires; see `App.Table`.
            uses: The tables and topics that the callback uses; see `App.agent`.
            late: As for `Table`.
            **options: Other arguments of `faust.App.GlobalTable`.
        """
        return cast("global_table.GlobalTable", super().GlobalTable(name, **options))

    @overload
    def SetTable(
        self, name: str, *, window: None = None, **options: Unpack[SetTableOptions[K, V]]
    ) -> set_table.SetTable[K, V]: ...
    @overload
    def SetTable(
        self, name: str, *, window: WindowT, **options: Unpack[SetTableOptions[K, V]]
    ) -> Any: ...
    @with_checked_arguments(SetTableOptions, rare=RareSetTableOptions, creates="SetTable")
    def SetTable(self, name: str, **options: Any) -> set_table.SetTable:  # noqa: N802
        """Declare a `SetTable`: a table whose values are sets.

        Args:
            name: The table's name, unique in the application.
            key_type: The type of the keys.
            value_type: The type of the members of the sets.
            partitions: The partition count, which must equal that of the input topics.
            per_partition: Allows keys that do not belong to the record's key, and scans. Each
                partition then has entries of its own.
            **options: Other arguments of `faust.App.SetTable`.
        """
        return cast("set_table.SetTable", super().SetTable(name, **options))

    @overload
    def SetGlobalTable(
        self, name: str, *, window: None = None, **options: Unpack[SetTableOptions[K, V]]
    ) -> set_table.SetGlobalTable[K, V]: ...
    @overload
    def SetGlobalTable(
        self, name: str, *, window: WindowT, **options: Unpack[SetTableOptions[K, V]]
    ) -> Any: ...
    @with_checked_arguments(SetTableOptions, rare=RareSetTableOptions, creates="SetGlobalTable")
    def SetGlobalTable(self, name: str, **options: Any) -> set_table.SetGlobalTable:  # noqa: N802
        """Declare a `SetGlobalTable`: a global table whose values are sets.

        Args:
            name: The table's name, unique in the application.
            key_type: The type of the keys.
            value_type: The type of the members of the sets.
            partitions: The partition count, which must equal that of the input topics.
            per_partition: Allows keys that do not belong to the record's key, and scans. Each
                partition then has entries of its own.
            **options: Other arguments of `faust.App.SetGlobalTable`.
        """
        return cast("set_table.SetGlobalTable", super().SetGlobalTable(name, **options))

    @with_checked_arguments(TopicOptions, rare=RareTopicOptions, creates="Topic")
    def topic(  # pyright: ignore[reportIncompatibleMethodOverride] - narrower types
        self,
        *topics: str,
        select: RecordSelector | None = None,
        time: str | Callable[[Any], Any] | None = None,
        time_unit: Literal["s", "ms", "us", "ns"] | None = None,
        time_zone: str | None = None,
        idle_after: Duration | None = None,
        **options: Unpack[TopicOptions[K, V]],
    ) -> Topic[K, V]:
        """Declare a Kafka topic, or several topics that are read as one stream.

        A worker creates a missing topic when it starts, unless `topic_allow_declare` is false.

        Args:
            *topics: The topic names. Sending requires exactly one name.
            pattern: A regular expression, in place of names. All topics whose names begin with a
                match are read, including those that are created later.
            select: For a topic with several event types, a function that takes a record's key and
                a dict of its headers, both as bytes, and returns whether to read the record. Other
                records are not decoded. It does not affect sends. None reads all records.
            time: The timestamp extractor for event time: the name of a field of the value, a dotted
                path such as `"order.at"`, or a function that takes a value and returns its time.
                Times are ISO 8601 strings or numbers since the Unix epoch. None uses the Kafka
                timestamp of the record.
            time_unit: The unit of numeric times. None infers the unit from the magnitude.
            time_zone: The time zone of times that do not specify one, such as `"Europe/Berlin"`.
                With None, such times are accepted only where no result depends on their zone.
            idle_after: The idle timeout in seconds. When a partition has received no record for
                this long, its watermark advances with the wall clock. With None, the timeout
                depends on how far the partition's event times usually lag behind the wall clock.
                The timeout is twice that lag or the setting `idle_after_ms`, whichever is longer.
            key_type: The type into which keys are decoded.
            value_type: The type into which values are decoded.
            key_serializer: The codec of the keys, such as `"json"`, `"raw"` or `"avro"`.
            value_serializer: The codec of the values.
            schema: A `faust.Schema` that specifies the types and codecs together.
            allow_empty: Whether to accept tombstones although `value_type` is a model.
            partitions: The partition count with which the topic is created.
            replicas: The replication factor with which the topic is created.
            retention: The retention with which the topic is created, in seconds or as a
                `timedelta`.
            compacting: Whether the topic is created with the cleanup policy `compact`.
            deleting: Whether the topic is created with the cleanup policy `delete`.
            config: Further Kafka settings with which the topic is created.
            internal: Whether the topic belongs to this application alone.
            **options: Other arguments of `faust.App.topic`.

        Returns:
            A `Topic`.

        Example:
            ```python
            import onceflow

            app = onceflow.App("taxi")
            rides = app.topic("rides", key_type=str, value_serializer="json", time="started_at")
            ```
        """
        made = cast("Topic", super().topic(*topics, **cast("Any", options)))
        if select is not None:
            made.selection = RecordSelection(select)
        if time is not None or time_unit is not None or time_zone not in {None, "UTC"}:
            times = get_runtime(self).topic_registry.time_extractors
            register_time_source(
                times, made, EventTimeExtractionSpec.from_arguments(time, time_unit, time_zone)
            )
        if idle_after is not None:
            set_idle_timeout(get_context(self), made.topics, idle_after)
        return made

    @with_checked_arguments()
    def Timers(  # noqa: N802, PLR0913 - as Faust's Table
        self,
        name: str,
        *,
        on_due: Callable[[K, V], object],
        grace: Duration = 0,
        clock: Clock = "event",
        sink: Any = None,
        key_type: DeclaredType[K] = None,
        value_type: DeclaredType[V] = None,
        partitions: int | None = None,
        per_partition: bool = False,
        uses: Iterable[object] | None = None,
    ) -> timers.Timers[K, V]:
        """Declare per-key timers that are stored as state and fire exactly once.

        Args:
            name: The name under which the timers are stored. It must differ from the names of all
                tables. If you change it, pending timers do not fire.
            on_due: The function to call when a timer fires. It receives the key and the timer's
                value. Like an agent, it may send records, update tables and set timers. Its
                effects are committed together with the deletion of the timer.
            grace: An extra delay before each timer fires, in seconds or as a `timedelta`. The
                delay lets out-of-order records cancel the timer.
            clock: `"event"` for event time, or `"wall"` for processing (wall-clock) time.
            sink: A sink, or a list of sinks, for the rows that `on_due` yields.
            key_type: The type of the keys.
            value_type: The type of the values that are stored with the timers.
            partitions: The partition count, which must equal that of the input topics.
            per_partition: Allows keys that do not belong to the record's key, and scans. Each
                partition then has entries of its own.
            uses: The tables and topics that `on_due` uses; see `App.agent`.

        Returns:
            A `Timers` object.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            reminders = app.topic("reminders", key_type=str, value_serializer="json")


            async def remind(order_id, cents):
                await reminders.send(key=order_id, value=cents)


            unpaid = app.Timers("unpaid", on_due=remind, grace=10)


            @app.agent(app.topic("orders", key_type=str, value_serializer="json"))
            async def watch(stream):
                async for event in stream.events():
                    if event.value["paid"]:
                        unpaid.cancel(event.key)
                    else:
                        unpaid.set(event.key, event.timestamp + 900, event.value["cents"])
            ```
        """
        made = timers.Timers(
            self,
            name=name,
            on_window_close=on_due,
            uses=uses,
            grace=grace,
            clock=clock,
            key_type=key_type,
            value_type=value_type,
            partitions=partitions,
            per_partition=per_partition,
            beacon=self.tables.beacon,
        )
        self.tables.add(made)
        if sink is not None:
            attach_table_sinks(made, sink)
        return made

    @overload
    def join(
        self,
        left: SubscribedTopic[K, V] | str,
        right: SubscribedTopic[Any, Right] | str,
        *,
        within: tuple[Duration, Duration],
        how: Literal["inner"] = "inner",
        **options: Unpack[JoinOptions],
    ) -> joins.Pairs[K, tuple[V, Right]]: ...
    @overload
    def join(  # pyright: ignore[reportOverlappingOverload] - a literal gives the narrower type
        self,
        left: SubscribedTopic[K, V] | str,
        right: SubscribedTopic[Any, Right] | str,
        *,
        within: tuple[Duration, Duration],
        how: Literal["left"],
        **options: Unpack[JoinOptions],
    ) -> joins.Pairs[K, tuple[V, Right | None]]: ...
    @overload
    def join(
        self,
        left: SubscribedTopic[K, V] | str,
        right: SubscribedTopic[Any, Right] | str,
        *,
        within: tuple[Duration, Duration],
        how: Literal["right"],
        **options: Unpack[JoinOptions],
    ) -> joins.Pairs[K, tuple[V | None, Right]]: ...
    @overload
    def join(
        self,
        left: SubscribedTopic[K, V] | str,
        right: SubscribedTopic[Any, Right] | str,
        *,
        within: tuple[Duration, Duration],
        how: JoinType,
        **options: Unpack[JoinOptions],
    ) -> joins.Pairs[K, tuple[V | None, Right | None]]: ...
    @with_checked_arguments()
    def join(
        self,
        left: SubscribedTopic | str,
        right: SubscribedTopic | str,
        *,
        within: tuple[Duration, Duration],
        grace: Duration = 10,
        how: JoinType = "inner",
        late: SubscribedTopic | str | Literal[False] | None = None,
        name: str | None = None,
        partitions: int | None = None,
    ) -> joins.Pairs:
        """Declare a stream-stream join (interval join) of two co-partitioned topics.

        The join emits each pair of records that have equal keys and whose event times lie within
        the interval. Records without a key match nothing, and tombstones are ignored.

        Args:
            left: A topic, a topic name, or the result of another join or of `App.group_by`.
            right: The other input, in one of the same forms. It may be the same topic as `left`.
            within: The earliest and the latest event time of the right record relative to the left
                record, in seconds or as `timedelta`s. Both ends are inclusive: `(0, 900)` matches
                right records from the same time to 15 minutes later.
            grace: The grace period for out-of-order records, in seconds or as a `timedelta`. It
                delays unmatched records and later windows, but no pair.
            how: `"inner"` emits only pairs. `"left"`, `"right"` and `"outer"` also emit the
                unmatched records of that side, or of both sides, once no match can arrive. The
                missing side is None.
            late: The topic for records that arrive after the grace period. The default is
                `<app>-late`. False drops them.
            name: The name of the join's state and internal topics. None derives it from the names
                of the input topics.
            partitions: The partition count of both inputs. None uses the count that they have.

        Returns:
            `Pairs`, a topic whose values are `(left value, right value)` tuples.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            orders = app.topic("orders", key_type=str, value_serializer="json")
            payments = app.topic("payments", key_type=str, value_serializer="json")
            unpaid = app.topic("unpaid", key_type=str, value_serializer="json")


            @app.agent(app.join(orders, payments, within=(0, 900), grace=30, how="left"))
            async def match(stream):
                async for order_id, (order, payment) in stream.items():
                    if payment is None:
                        await unpaid.send(key=order_id, value=order)
            ```
        """
        arguments = joins.JoinArguments(within, grace, how, late, name, partitions)
        return joins.declare_join(self, left, right, arguments)

    def _declare_pattern_forwarder(self, pattern: Any) -> Any:
        return declare_forwarder(self, pattern)

    @with_checked_arguments()
    def group_by(
        self,
        topic: SubscribedTopic[Any, V] | str,
        key: Callable[[V], object] | object,
        *,
        name: str,
        partitions: int | None = None,
    ) -> Topic[Any, V]:
        """Repartition a topic by a new key, through an internal repartition topic.

        Unlike `Stream.group_by`, this method returns a topic, which can be joined, materialized as
        a table, and read by several agents. A second call with the same arguments refers to the
        same repartition topic.

        Args:
            topic: A topic, a topic name, or the result of a join.
            key: A field of the topic's model, such as `Order.customer`, a field's name, such as
                `"address.city"`, or a function that takes a value and returns the new key.
            name: A name for the new key. It becomes part of the names of the repartition topic and
                of the agent that writes that topic.
            partitions: The partition count of the repartition topic. With None, a new topic gets
                that of the tables and sinks behind it, or else `topic_partitions`.

        Returns:
            A `Topic` with the same values under the new keys.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            orders = app.topic("orders", key_type=str, value_serializer="json")
            by_country = app.group_by(orders, lambda order: order["country"], name="country")
            revenue = app.Table("revenue", default=int)


            @app.agent(by_country)
            async def add(stream):
                async for order in stream:
                    revenue[order["country"]] += order["cents"]
            ```
        """
        return declare_group_by(self, topic, key, name, partitions)

    @with_checked_arguments()
    def deduplicate(
        self,
        topic: SubscribedTopic[K, V] | str,
        key: Callable[[V], object] | object = None,
        *,
        name: str,
        within: Duration,
        grace: Duration | None = None,
        scope: Literal["topic", "key"] = "topic",
        late: SubscribedTopic | str | Literal[False] | None = None,
        order: Literal["time", "arrival"] | None = None,
    ) -> Topic[K, V]:
        """Return an internal topic that has the records of a topic without their duplicates.

        The rules are those of `Stream.deduplicate`. Unlike that method, this one can be called
        anywhere before the worker starts, and its result can be joined or read by several agents.

        Args:
            topic: A topic or a topic name.
            key: The id: a field of the topic's model, a field's name, or a function that takes a
                value. With None, the record key is the id.
            name: The base name of the state, of the internal topics and of the agent that writes
                them.
            within: The length of the interval in which duplicates are dropped, in event time.
            grace: How far a record may lag behind stream time. None means `within`. It is
                extended to cover the windows and joins that get the records.
            scope: `"topic"` looks for duplicates in all partitions. `"key"` compares only records
                with the same record key.
            late: The topic for late records. None means `<app id>-late`, and False drops them.
            order: Whether the repartitioned records are sorted; see `App.agent`.

        Example:
            ```python
            import onceflow

            app = onceflow.App("shop")
            payments = app.topic("payments", key_type=str, value_serializer="json")
            paid = app.Table("paid", default=int)


            @app.agent(app.deduplicate(payments, "id", within=3600, name="payments"))
            async def book(stream):
                async for account, payment in stream.items():
                    paid[account] += payment["cents"]
            ```
        """
        options = DeduplicateOptions(key, within, grace, scope, late, name)
        return declare_deduplication(self, topic, options, order)

    @property
    def is_shadow(self) -> bool:
        """Whether this application's output is suppressed or redirected.

        Check this before an external call that must not be repeated, such as sending an email. The
        value is true:

        - in a blue/green upgrade, in the version that is not active, whose output is suppressed;
        - in a copy of the application that was started with `--into`;
        - during `onceflow replay` and `onceflow audit`.
        """
        runtime = get_runtime(self)
        return (
            has_name_suffix()
            or runtime.context.upgrade_policy.is_shadow
            or runtime.call_guard.is_replay
        )

    @with_checked_arguments()
    def windowed_aggregate(
        self,
        name: str,
        windows: Windows | Sessions | Duration,
        *,
        key: str | None = None,
        value: str | None = None,
        aggregates: tuple[str, ...] = ("count",),
        output: Any = None,
        partitions: int | None = None,
        per_partition: bool = False,
    ) -> WindowedAggregate:
        """Declare a columnar windowed aggregation for agents that process batches.

        Args:
            name: The name of the aggregate's state.
            windows: `Windows`, `Sessions`, or the size of tumbling windows in seconds.
            key: The JSON field to group by. None groups by the record key.
            value: The numeric JSON field to aggregate. With None, records can only be counted.
            aggregates: Any of `"count"`, `"sum"`, `"min"`, `"max"` and `"mean"`.
            output: A topic or an `Output` for the results, as described for `WindowedAggregate`.
            partitions: The partition count, which must equal that of the input topic.
            per_partition: Allows any `key`. Each partition then has partial results of its own.

        Returns:
            A `WindowedAggregate`.
        """
        return WindowedAggregate(
            self,
            name,
            windows,
            key=key,
            value=value,
            aggregates=aggregates,
            output=output,
            partitions=partitions,
            per_partition=per_partition,
        )


def normalize_broker_url(broker: Any) -> Any:
    """Convert a broker address, or a list of addresses, to ``onceflow://`` URLs."""
    if isinstance(broker, (list, tuple)):
        return [normalize_broker_url(one) for one in broker]
    text = str(broker)
    scheme, separator, rest = text.partition("://")
    if not separator:
        return f"onceflow://{text}"
    if scheme in _SCHEMES:
        return f"onceflow://{rest}"
    if scheme != "onceflow":
        raise ConfigError(
            f"The broker URL {redact_text(text)!r} is not a Kafka URL. No records were processed. "
            "Use onceflow://host:port."
        )
    return text
