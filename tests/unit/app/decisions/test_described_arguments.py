"""Every argument of a declaration is in the stored description, or is harmless for a stated reason.

A new argument fails here until `STORED` has two programs that differ in it, or `HARMLESS` says why
no committed result depends on it.
"""

from __future__ import annotations

import datetime as dt
import inspect
import operator
from functools import partial
from itertools import chain

import faust
import msgspec
import pyarrow as pa
import pytest

import onceflow
from onceflow import sinks
from onceflow.engine.adapter import declaration_argument_types as types
from onceflow.engine.adapter.app_argument_types import FaustAppOptions
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.operate.target_app import prepare_runtime

TABLES = "Table", "GlobalTable", "SetTable", "SetGlobalTable"
WINDOWS = "tumbling", "hopping", "session", "sliding", "using_window"
SINKS = {
    name: kind
    for name in sinks.__all__
    if issubclass(kind := getattr(sinks, name), sinks.OutboxSink | sinks.Participant)
    and not inspect.isabstract(kind)
}
DECLARATIONS = {
    "App": onceflow.App,
    **{
        name: each
        for name, each in vars(onceflow.App).items()
        if inspect.isfunction(each) and not name.startswith("_")
    },
    **{name: getattr(onceflow.Table, name) for name in (*WINDOWS, "follow")},
    "Table.join": onceflow.Table.join,
    **{e: getattr(onceflow.WindowWrapper, e) for e in ("relative_to", "relative_to_field")},
    **{f"Stream.{e}": getattr(onceflow.Stream, e) for e in ("group_by", "deduplicate", "through")},
    **{name: getattr(onceflow, name) for name in ("Windows", "Sessions", "Output")},
    **SINKS,
}
FURTHER_OPTIONS = {
    "App": FaustAppOptions,
    "topic": types.TopicOptions,
    "agent": types.AgentOptions,
    "Table": types.PlainTableOptions,
    "GlobalTable": types.TableOptions,
    "SetTable": types.SetTableOptions,
    "SetGlobalTable": types.SetTableOptions,
}
"""What the ``**options`` of a declaration may be."""


def list_arguments(name):
    found = {"window"} if name in TABLES else set()
    for each in inspect.signature(DECLARATIONS[name]).parameters.values():
        if each.kind is each.VAR_KEYWORD:
            found |= FURTHER_OPTIONS[name].__optional_keys__
        elif each.name != "self":
            found.add(each.name)
    return found


# -- programs, each of which passes its keyword arguments to one declaration --


class Ride(faust.Record):
    at: float
    paid_at: float


def one(*_):
    return 1


def two(*_):
    return 2


async def call(*_):
    return 1


async def other_call(*_):
    return 2


async def yield_row(*_):
    yield {"n": 1}


def read(app, source="rides", table=None, **options):
    async def count(stream):
        async for each in stream:
            table[each] += 1
            yield {"n": 1}

    app.agent(source, **{"name": "count", **options})(count)


def topic(app, topics=("rides",), **options):
    read(app, app.topic(*(() if "pattern" in options else topics), **options))


def agent(app, *, channel="rides", after=False, **options):
    rates = app.Table("rates", key_type=str).follow("rates")
    read(app, channel, after=[rates] * after, **options)


def table(kind, app, name="t", **options):
    if "changelog_topic" in options:
        options["changelog_topic"] = app.topic(options["changelog_topic"])
    made = getattr(app, kind)(name, **options)
    read(app, table=made.follow(app.topic("rates", key_type=str)) if "history" in options else made)


def windows(method, app, **options):
    read(app, table=getattr(app.Table("t", default=int), method)(**options))


def relative(method, app, **options):
    read(app, table=getattr(app.Table("t", default=int).tumbling(60), method)(**options))


def operator_of(method, app, **options):
    read(app, getattr(app, method)(**options), app.Table("t", default=int))


def aggregate(app, **options):
    app.windowed_aggregate(**options)


def aggregate_windows(kind, app, **options):
    app.windowed_aggregate("a", kind(**options))


def output(app, topic="out", **options):
    result = onceflow.Output(app.topic(topic), **options)
    app.windowed_aggregate("a", onceflow.Windows(60, grace=1), output=result)


def table_join(app, other="b", **options):
    tables = {name: app.Table(name, key_type=str).follow(name) for name in "abc"}
    read(app, tables["a"].join(tables[other], **options))


def stream_group_by(app, key="city", name="by", partitions=2, topic=None):
    counts = app.Table("t", default=int)
    target = topic and app.topic(topic)

    async def by_name(stream):
        async for each in stream.group_by(key, name=name, partitions=partitions):
            counts[each] += 1

    async def to_topic(stream):
        async for each in stream.group_by(key, topic=target):
            counts[each] += 1

    app.agent("rides", name="count")(to_topic if topic else by_name)


def stream_through(app, channel):
    target = app.topic(channel)

    @app.agent("rides")
    async def count(stream):
        async for _ in stream.through(target):
            pass


def stream_deduplicate(app, key="id", within=60, grace=None, scope="topic", late=None, name=None):
    @app.agent("rides")
    async def count(stream):
        async for _ in stream.deduplicate(
            key, within=within, grace=grace, scope=scope, late=late, name=name
        ):
            pass


def sink(kind, app, **options):
    read(app, sink=[kind(**options)])


def vary(program, base=None, /, **arguments):
    """Return two programs for each argument. A value is the second one's, or a dict for both."""
    found = {}
    for name, value in arguments.items():
        both = value if isinstance(value, Pair) else Pair(None, value)
        first = {} if both.first is None else {name: both.first}
        common = (base or {}) | both.common
        found[name] = [partial(program, **common | each) for each in (first, {name: both.second})]
    return found


class Pair:
    """Two values of an argument, and other arguments that it needs. None leaves it out."""

    def __init__(self, first, second, /, **common):
        self.first, self.second, self.common = first, second, common


def settings(**options):
    return options


CODECS = {"key_type": str, "value_type": int, "key_serializer": "json", "value_serializer": "raw"}
SCHEMA = faust.Schema(key_type=str, value_type=int)
TOPIC = {
    **CODECS,
    "schema": SCHEMA,
    "allow_empty": True,
}
WINDOW = faust.TumblingWindow(60, expires=60)
STATE = {"name": "u", "key_type": str, "value_type": int, "partitions": 3, "per_partition": True}
ANY_TABLE = {**STATE, "window": WINDOW, "changelog_topic": "log"}
WINDOWED = {
    "default": Pair(one, two),
    "on_window_close": Pair(call, other_call, window=WINDOW),
    "late": Pair(False, "too-late", window=WINDOW),
}
GRID = {"expires": 600, "key_index": True, "grace": 5, "offset": 10}
TIMES = {"time_unit": "s", "time_zone": "Asia/Tokyo", "time_format": "%Y"}
SQL = {"table": "other", "key": ["n"], "name": "other", **TIMES}
ROWS = partial(sinks.SQLite, "rows.db", table="rows")
DEDUPLICATE = {"key": "number", "within": 9, "grace": 9, "scope": "key", "late": False, "name": "b"}
PARQUET = {"format": "parquet", "schema": pa.schema({"n": pa.int64(), "at": pa.timestamp("ms")})}

STORED = {
    "App": vary(
        settings,
        on_error="stop",
        on_retries_exhausted="stop",
        order="arrival",
        idle_after_ms=1,
        clock_ahead_ms=1,
        idempotency_keys="topic_id",
        schema_subjects="record",
        ignore_diagnostics=["unsafe_deployment"],
        key_serializer="json",
        value_serializer="raw",
        consumer_auto_offset_reset="latest",
        timezone=dt.timezone(dt.timedelta(hours=1)),
        topic_partitions=3,
        id="other",
        version=2,
    ),
    "topic": vary(
        topic,
        **TOPIC,
        topics=["fares"],
        pattern=Pair("a.*", "b.*"),
        select=one,
        time="at",
        time_unit=Pair("s", "ms", time="at"),
        time_zone=Pair(None, "Asia/Tokyo", time="at"),
        idle_after=1,
    ),
    "agent": vary(
        agent,
        **TOPIC,
        channel="fares",
        name="other",
        on_error="stop",
        order="arrival",
        after=True,
        wait=Pair(1, 2, after=True),
        ahead=Pair(call, other_call),
        in_order=Pair(None, "key", ahead=call),
        concurrency=2,
        sink=Pair([one], [two]),
    ),
    "Table": vary(
        partial(table, "Table"),
        **ANY_TABLE,
        **WINDOWED,
        history=Pair(60, 90),
        ttl=Pair(60, 90),
        ttl_clock=Pair(None, "wall", ttl=60),
        on_expire=Pair(call, other_call, ttl=60),
        sink=Pair(ROWS(), ROWS(name="b"), ttl=60, on_expire=yield_row),
        is_global=True,
    ),
    "GlobalTable": vary(partial(table, "GlobalTable"), **ANY_TABLE, **WINDOWED),
    "SetTable": vary(partial(table, "SetTable"), **ANY_TABLE, is_global=True, start_manager=True),
    "SetGlobalTable": vary(partial(table, "SetGlobalTable"), **ANY_TABLE, start_manager=True),
    "Timers": vary(
        partial(table, "Timers"),
        {"on_due": call},
        **STATE,
        on_due=other_call,
        grace=5,
        clock="wall",
        sink=Pair(ROWS(), ROWS(name="b"), on_due=yield_row),
    ),
    "tumbling": vary(
        partial(windows, "tumbling"),
        {"size": 60},
        **GRID,
        size=90,
        zone=Pair("UTC", "Asia/Tokyo", size="day"),
    ),
    "hopping": vary(
        partial(windows, "hopping"),
        {"size": 60, "step": 30},
        **GRID,
        size=90,
        step=10,
    ),
    "session": vary(
        partial(windows, "session"), {"gap": 9, "merge": max}, gap=5, merge=min, grace=5
    ),
    "sliding": vary(
        partial(windows, "sliding"), {"size": 9, "merge": max}, size=5, merge=operator.add, grace=5
    ),
    "using_window": vary(
        partial(windows, "using_window"),
        {"window": WINDOW},
        window=faust.TumblingWindow(90, expires=60),
        key_index=True,
    ),
    "relative_to": vary(partial(relative, "relative_to"), ts=Pair(one, two)),
    "relative_to_field": vary(
        partial(relative, "relative_to_field"), field=Pair(Ride.at, Ride.paid_at)
    ),
    "follow": vary(
        lambda app, topic: app.Table("t", key_type=str).follow(topic), topic=Pair("a", "b")
    ),
    "Table.join": vary(
        table_join, {"name": "j"}, other="c", by=Pair(one, two), how="left", name="k"
    ),
    "join": vary(
        partial(operator_of, "join"),
        {"left": "a", "right": "b", "within": (0, 9), "name": "j"},
        left="c",
        right="c",
        within=(0, 5),
        grace=1,
        how="left",
        late=False,
        name="k",
        partitions=3,
    ),
    "group_by": vary(
        partial(operator_of, "group_by"),
        {"topic": "rides", "key": "city", "name": "by"},
        topic="fares",
        key=Pair(one, two),
        name="to",
    ),
    "deduplicate": vary(
        partial(operator_of, "deduplicate"),
        {"topic": "rides", "key": "id", "name": "a", "within": 60},
        **DEDUPLICATE,
        topic="fares",
        order="arrival",
    ),
    "Stream.group_by": vary(stream_group_by, key="zone", name="to", topic=Pair("a", "b")),
    "Stream.through": vary(stream_through, channel=Pair("a", "b")),
    "Stream.deduplicate": vary(stream_deduplicate, **DEDUPLICATE),
    "windowed_aggregate": vary(
        aggregate,
        {"name": "a", "windows": 60, "value": "cents"},
        name="b",
        windows=90,
        key="city",
        value="tips",
        aggregates=Pair(("sum",), ("mean",)),
        partitions=3,
        per_partition=True,
    )
    | {"output": [output, partial(output, topic="other")]},
    "Windows": vary(
        partial(aggregate_windows, onceflow.Windows),
        {"size": 60},
        size=90,
        step=30,
        expires=600,
        timestamp="at",
        grace=5,
        late=Pair(None, False, grace=5),
        zone=Pair("UTC", "Asia/Tokyo", size="day"),
        offset=10,
    ),
    "Sessions": vary(
        partial(aggregate_windows, onceflow.Sessions), {"gap": 9}, gap=5, grace=5, late=False
    ),
    "Output": vary(output, topic="other", keys=one, values=one, emit="final"),
    "SQLite": vary(
        partial(sink, sinks.SQLite),
        {"path": "a.db", "table": "rows"},
        **SQL,
        path="b.db",
        on_error="stop",
    ),
    "PostgreSQL": vary(
        partial(sink, sinks.PostgreSQL),
        {"dsn": "dbname=a", "table": "rows"},
        **SQL,
        dsn="dbname=b",
        delivery="outbox",
        on_error=Pair(None, "stop", delivery="outbox"),
    ),
    "MySQL": vary(
        partial(sink, sinks.MySQL),
        {"dsn": "mysql://localhost/a", "table": "rows"},
        **SQL,
        dsn="mysql://localhost/b",
    ),
    "Files": vary(
        partial(sink, sinks.Files),
        {"directory": "a", "name": "a"},
        **{name: Pair(None, value, **PARQUET) for name, value in TIMES.items()},
        directory="b",
        schema=Pair(PARQUET["schema"], pa.schema({"n": pa.string()}), format="parquet"),
        partition_by="day",
        name="b",
    )
    | {  # Only one format has a schema.
        "format": [partial(sink, sinks.Files, directory="a", name="a", **e) for e in ({}, PARQUET)]
    },
    "Iceberg": vary(
        partial(sink, sinks.Iceberg),
        {"table": "shop.rows", "catalog": "lake"},
        **TIMES,
        table="shop.other",
        name="other",
        unknown_fields="ignore",
    ),
    "Kafka": vary(
        partial(sink, sinks.Kafka),
        {"broker": "localhost:1", "topic": "out"},
        **CODECS,
        topic="other",
        name="other",
        on_error="stop",
    ),
}
"""Two programs that differ only in one argument, by declaration and argument."""

CREATION = "partitions replicas retention compacting deleting config internal"
RARE_TOPIC = "acks loop maxsize"
RARE_TABLE = """extra_topic_configs help loop on_recover options recover_callbacks store
    recovery_buffer_size standby_buffer_size synchronize_all_active_partitions"""

HARMLESS = {
    "It applies only when a missing topic or table is created; workers inspect the actual one.": {
        "topic agent": CREATION,
        "group_by Stream.group_by": "partitions",
        "SQLite PostgreSQL MySQL": "create_table",
        "Iceberg": "create_table partition_by table_properties max_columns",
        "App": """topic_allow_declare topic_replication_factor replication_factor
            reply_create_topic create_reply_topic schema_registration""",
    },
    "It decides how soon, how fast or in what portions the same results are committed.": {
        "App": """commit_interval_ms commit_interval_max_ms commit_early_ms gather_ms
            commit_records commit_bytes memory_budget_bytes state_memory_bytes in_flight_records
            in_flight_bytes run_records processes standby_replicas failure_domain warm_up_timeout_s
            state_cleanup_delay_s on_stop group_protocol worker_id revoke_timeout_s drain_timeout_s
            session_timeout_ms broker_commit_every broker_commit_interval commit_interval
            broker_commit_livelock_soft_timeout broker_heartbeat_interval broker_max_poll_interval
            broker_max_poll_records broker_rebalance_timeout broker_request_timeout
            broker_session_timeout consumer_connections_max_idle_ms consumer_group_instance_id
            consumer_max_fetch_size consumer_metadata_max_age_ms producer_compression_type
            producer_connections_max_idle_ms producer_linger producer_linger_ms
            producer_max_batch_size producer_metadata_max_age_ms producer_request_timeout
            producer_threaded stream_buffer_maxsize stream_recovery_delay table_cleanup_interval
            table_key_index_size table_standby_replicas num_standby_replicas cython_optimizations
            blocking_timeout""",
        "agent": "at_once batch rate_limit isolated_partitions",
        "Files": "roll_rows roll_bytes roll_interval_s",
        "Iceberg": "commit_interval batch_bytes timeout",
    },
    "It decides when an attempt has failed. The error policy, which is stored, does the rest.": {
        "App": """retries_max retry_backoff_ms record_timeout_s stream_processing_timeout
            producer_max_request_size""",
        "agent": "retries_max retry_backoff_ms transient call_timeout_s",
    },
    "It is an address or a secret. Workers recognize a target by what they wrote there.": {
        "App": """broker url broker_consumer broker_producer broker_credentials ssl_context kafka
            coordinator coordinator_cluster coordinator_tls coordinator_token_file schema_registry
            schema_registry_token schema_registry_tls datadir tabledir broker_client_id client_id
            broker_api_version consumer_api_version producer_api_version""",
        "Kafka": "broker schema_registry client_config progress_topic",
        "Iceberg": "catalog",
        "Files": "location",
    },
    "It concerns logs, HTTP or replies, and no record, table or sink.": {
        "App": """http http_tls_cert http_tls_key http_token http_token_file http_exposure
            http_state_token_file http_tls_ca http_advertised log_format logging_config loghandlers
            debug monitor beacon loop cache canonical_url worker_redirect_stdouts
            worker_redirect_stdouts_level web web_application_options web_bind web_cors_options
            web_enabled web_graph_enabled web_host web_in_thread web_metrics_enabled web_port
            web_router_enabled web_ssl_context web_stats_enabled web_tables_enabled web_transport
            reply_expires reply_to reply_to_prefix HttpClient Monitor Router""",
        "agent": "use_reply_headers",
    },
    "It allows, checks or prepares an operation, and has its own record where it needs one.": {
        "App": """upgrade_from rebuild after renamed shadow_calls state_history outbox_retention
            compatibility topic_ids verify_state_history accept_added_partitions strict
            crash_point topic_disable_leader""",
    },
    "It only finds or sets up declarations and settings, which are then described themselves.": {
        "App": """autodiscover origin env env_prefix config_source lifespan default_partitions
            id_format Agent Event GlobalTable
            Schema Serializers SetGlobalTable SetTable Stream Table TableManager Topic Worker""",
        "topic agent": "has_prefix",
        "SetTable SetGlobalTable": "manager_topic_name manager_topic_suffix",
    },
    "It names what the code uses anyway. Each edge that a record has used is stored.": {
        "agent Table GlobalTable Timers": "uses",
    },
    "It is an argument of Faust that is rejected, or changes no result here.": {
        "App": """aerospike_retries_on_exception
            aerospike_sleep_seconds_between_retries_on_exception
            crash_app_on_aerospike_exception agent_supervisor broker_check_crcs processing_guarantee
            producer_acks producer_partitioner recovery_consistency_check store store_check_exists
            stream_ack_cancelled_tasks stream_ack_exceptions stream_publish_on_commit
            stream_wait_empty ConsumerScheduler LeaderAssignor PartitionAssignor""",
        "topic agent": RARE_TOPIC,
        "agent": "supervisor_strategy pattern",
        "hopping": "zone",
        " ".join(TABLES): f"{RARE_TABLE} on_changelog_event use_partitioner schema",
        "GlobalTable SetGlobalTable": "is_global",
        "SetTable SetGlobalTable": "default",
    },
}
"""The arguments that are not stored, by reason and by declarations."""


@pytest.mark.parametrize("name", DECLARATIONS)
def test_each_argument_is_stored_or_harmless(name):
    groups = chain.from_iterable(each.items() for each in HARMLESS.values())
    harmless = [e for names, text in groups if name in names.split() for e in text.split()]
    assert sorted([*STORED.get(name, ()), *harmless]) == sorted(list_arguments(name))


def describe(program):
    is_settings = getattr(program, "func", None) is settings
    app = onceflow.App(**{"id": "shop", **(program() if is_settings else {})})
    table("Table", app) if is_settings else program(app)
    return msgspec.json.encode(DeploymentReview(prepare_runtime(app), NO_METADATA).new)


@pytest.mark.parametrize(("name", "argument"), [(e, a) for e in STORED for a in STORED[e]])
def test_another_value_changes_the_description(name, argument):
    old, new = STORED[name][argument]
    assert describe(old) != describe(new)


@pytest.mark.parametrize("name", STORED)
def test_the_same_program_has_the_same_description(name):
    [_, program], *_ = STORED[name].values()
    assert describe(program) == describe(program)
