"""``onceflow check`` warns of the kept behaviours that can harm a program, and of no others."""

import asyncio
import dataclasses
import enum
import uuid

import attrs
import faust
import pydantic
import pytest

import onceflow
from onceflow.decisions.compatibility import DIFFERENCES, Exposure, Harm, KeptBehavior
from onceflow.operate.check.compatibility import report_kept_behaviors
from onceflow.operate.check.exposures import FINDERS
from onceflow.operate.check.rules import FindingLevel, compute_overall_result
from onceflow.operate.target_app import prepare_runtime

PROGRAMS = {}


@dataclasses.dataclass
class Unresolvable:
    """The agents' module has this class, which must not fail the check."""

    client: "Missing"  # noqa: F821


def harmed_by(**parts):
    """Register a program, with a part that the warning of each behaviour must name."""

    def register(declare):
        PROGRAMS.update({KeptBehavior(name): (declare, part) for name, part in parts.items()})
        return declare

    return register


def count(app, source="orders", table=None, **options):
    table = app.Table("totals", default=int) if table is None else table

    @app.agent(app.topic(source), name=source, **options)
    async def add(stream):
        async for key in stream:
            table[key] += 1


def send(app, target, source="orders"):
    @app.agent(app.topic(source), name=source, sink=[target])
    async def relay(stream):
        async for value in stream:
            yield value


@harmed_by(
    entries_constructed="table accounts",
    value_classes_ignored="table accounts",
    value_types_ignored="table colors",
    entries_as_json="table lists",
    private_key_fields_ignored="class Card",
    window_times_local="table windows",
)
def with_tables(app):

    @dataclasses.dataclass
    class Account:
        def __post_init__(self):
            self.cents = 0

    @attrs.frozen
    class Card:
        _number: str

    app.Table("accounts", key_type=Card, value_type=Account)
    app.Table("colors", value_type=enum.Enum("Color", "red"))
    app.Table("lists", default=list)
    app.Table("windows", default=int).tumbling(60, expires=60)


@harmed_by(
    nan_as_null="topic untyped",
    nan_as_null_in_typed_topics="topic typed",
    nan_as_null_in_all_values="topic untyped",
    none_as_null="topic untyped",
    metadata_not_inherited="agent orders",
    quoted_keys="topic typed",
)
def with_outputs(app):
    send(app, app.topic("untyped"))
    mean = dataclasses.make_dataclass("Mean", [("value", float)])
    send(app, app.topic("typed", key_type=uuid.UUID, value_type=mean), "refunds")


@harmed_by(
    converters_skipped="topic converted",
    plain_pydantic_dataclasses="class Order",
    rows_of_declared_fields="class Order",
    local_times_guessed="topic converted",
)
def with_models(app):

    @attrs.define
    class Price:
        cents: int = attrs.field(converter=int)

    @pydantic.dataclasses.dataclass
    class Order:
        id: int

    app.topic("orders", value_type=Order)
    send(app, onceflow.sinks.SQLite("unused.db", table="orders"))
    app.topic("converted", value_type=Price, time="cents", time_zone="Europe/Berlin")
    count(app, "converted")


@harmed_by(
    group_by_keys_converted="agent regroup",
    repartition_names_without_id="agent regroup",
    get_ignores_default="table totals",
    tombstones_deduplicated="agent unique",
)
def with_stream_methods(app):
    totals = app.Table("totals", default=int)

    @app.agent(app.topic("orders", key_type=int), name="regroup")
    async def regroup(stream):
        async for value in stream.group_by(str, name="text"):
            totals[value] = totals.get(value) + 1

    @app.agent(app.topic("refunds"), name="unique")
    async def unique(stream):
        async for _ in stream.deduplicate(within=60):
            pass


@harmed_by(arrival_order="topic orders, topic refunds", strict_merges="agent orders")
def with_shared_table(app):
    totals = app.Table("totals", default=int)
    count(app, "orders", totals)
    count(app, "refunds", totals)


@harmed_by(
    senders_not_awaited="topic between",
    delay_per_partition="table timers",
    late_edges_accepted="agent orders",
    sends_get_current_time="topic other",
    callback_rows_queued="table timers",
)
def with_event_time(app):
    send(app, app.topic("between"))
    count(app, "between", order="time")
    send(app, app.topic("other"), "refunds")
    send(app, app.topic("out"), "other")
    sink = onceflow.sinks.SQLite("unused.db", table="rows")
    timers = app.Timers("timers", on_due=lambda key, _: [{"id": key}], sink=sink)

    @app.agent(app.topic("between"))
    async def remind(stream):
        async for key in stream:
            timers.set(key, at=0)


@harmed_by(
    key_order_ignored="agent orders", fixed_thread_pool="agent ask", retry_after_ignored="agent ask"
)
def with_calls(app):
    count(app, concurrency=10, in_order="key")

    async def call(value):
        return await asyncio.to_thread(str, value)

    @app.agent(app.topic("questions"), name="ask", ahead=call, at_once=100)
    async def ask(stream):
        async for _ in stream:
            pass


def find_warnings(app):
    findings = report_kept_behaviors(prepare_runtime(app))
    assert compute_overall_result(findings) in ("ok", "warning")
    return {each.subject: each for each in findings if each.level is FindingLevel.WARNING}


def make_app(declare, release, **settings):
    app = onceflow.App("shop", topic_partitions=1, compatibility=release, strict=True, **settings)
    declare(app)
    return app


@pytest.mark.parametrize("behavior", PROGRAMS)
def test_a_warning_names_what_is_harmed_and_that_tests_differ(behavior):
    (declare, part), release = PROGRAMS[behavior], DIFFERENCES[behavior].last
    warnings = find_warnings(make_app(declare, release))
    assert part in warnings[behavior].message
    assert f"ONCEFLOW_COMPATIBILITY={release}" in warnings["tests"].action


def test_a_warning_of_merged_faust_agents(monkeypatch):
    monkeypatch.setenv("ONCEFLOW_COMPATIBILITY", "0.3.0")
    with_shared_table(app := faust.App("shop", broker="onceflow://localhost:9092"))
    assert "topic orders" in find_warnings(app)["faust_apps_merged"].message
    assert "faust_apps_merged" not in find_warnings(make_app(with_shared_table, "0.3.0"))


def test_a_warning_of_a_separate_producer():
    app = make_app(count, "0.3.0", broker_producer="onceflow://localhost:9093")
    assert find_warnings(app).keys() == {"producer_cluster_ignored", "tests"}


@pytest.mark.parametrize("release", ["0.1.0", "0.1.2", "0.1.3", "0.2.0", "0.3.0"])
def test_a_counter_gets_no_warning(release):
    assert find_warnings(make_app(count, release)) == {}


def test_every_harm_has_a_finder_and_a_program():
    harms = {name: each.risk for name, each in DIFFERENCES.items() if isinstance(each.risk, Harm)}
    assert FINDERS.keys() == {*Exposure} == {each.exposure for each in harms.values()}
    assert harms.keys() == {*PROGRAMS, "faust_apps_merged", "producer_cluster_ignored"}
