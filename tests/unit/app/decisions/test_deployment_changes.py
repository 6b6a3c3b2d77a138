"""The changes that are found between two programs, and the method that they need."""

from __future__ import annotations

import dataclasses
from functools import partial
from operator import itemgetter

import faust
import msgspec
import pydantic
import pytest
from faust.types import ModelT

import onceflow
from onceflow.decisions.deployment import topology_changes
from onceflow.decisions.deployment.plan import Situation, choose_method, plan_deployment
from onceflow.decisions.deployment.rules import RULES, Change, ChangeKind, Method
from onceflow.decisions.deployment.state_changes import (
    compare_partition_count,
    compare_state,
    list_table_versions,
)
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.operate.target_app import prepare_runtime
from onceflow.sinks import SQLite


class Order(faust.Record):
    customer: str


class Purchase(faust.Record):
    customer: str


def define(name="Account", bases=(), /, **fields):
    """Return a dataclass. A field is a type, or a default."""
    described = [(n, e) if isinstance(e, type) else (n, type(e), e) for n, e in fields.items()]
    return dataclasses.make_dataclass(name, described, bases=bases)


def shop(app, *, table="t", window=None, key=None, name="by", key_type=str, sink=None, **more):
    topics, options = more.pop("topics", ["orders"]), more.pop("agent", {})
    counts = app.Table(table, **more or {"default": int}) if table else {}
    counts = counts.tumbling(window[0], grace=window[1]) if window else counts
    source = app.topic(*topics, key_type=key_type, value_serializer="json")
    source = app.group_by(source, key, name=name) if key else source

    @app.agent(source, **{"name": "count", "sink": sink and [sink], **options})
    async def count(stream):
        async for each in stream:
            counts[each] += 1
            yield {"n": 1}


def by_lambda(app):
    counts = app.Table("t", default=int)

    @app.agent(app.topic("orders", key_type=str), name="count")
    async def count(stream):
        async for each in stream.group_by(lambda order: order["customer"], name="by"):
            counts[each] += 1


def by_field(field, app):
    counts = app.Table("t", default=int)

    @app.agent(app.topic("orders", key_type=str), name="count")
    async def count(stream):
        async for each in stream.group_by(field, name="by"):
            counts[each] += 1


def with_cents(kind):
    return dataclasses.make_dataclass("Account", [("cents", kind, None)])


def sessions(gap_s, app):
    app.Table("t", default=int).session(gap_s, merge=max)


def counters(tables, app):
    for agent, table in tables.items():
        shop(app, table=table, agent={"name": agent})


def joins(names, app):
    orders, payments = (app.topic(each, key_type=str) for each in ("orders", "payments"))
    for agent, name in names.items():

        @app.agent(app.join(orders, payments, within=(0, 60), name=name), name=agent)
        async def read(stream):
            async for _ in stream:
                pass


class Aliased(pydantic.BaseModel):
    amount: int = pydantic.Field(0, alias="cents")


def describe(declare):
    app = onceflow.App("shop", broker="onceflow://localhost:1", topic_partitions=2)
    shop(app, **declare) if isinstance(declare, dict) else declare(app)
    return DeploymentReview(prepare_runtime(app), NO_METADATA).new


def compare(old, new, counts=()):
    stored = msgspec.json.decode(
        msgspec.json.encode(describe(old)), type=type(now := describe(new))
    )
    before, after = stored.program, now.program
    counts = dict.fromkeys([*before.topics, *after.topics], 2) | dict(counts)
    tables = (
        {e.name: e for e in list_table_versions(each) if not e.name.endswith("-finished")}
        for each in (stored, now)
    )
    return [
        *topology_changes.compare_agents(before, after),
        *topology_changes.compare_topics(before, after, "shop", counts),
        *topology_changes.compare_sinks(before, after),
        *compare_state(*tables),
    ]


def values(kind):
    return {"value_type": kind}


def outbox(name):
    return {"sink": SQLite("rows.db", table="rows", name=name)}


CARD, CASH, CENTS = define("Card", number=""), define("Cash", till=0), values(define(cents=0))
KEY_ORDER = {"agent": {"concurrency": 4, "in_order": "key"}}
CHANGES = {
    "same code": ({}, {}, ""),
    "same group_by": ({"key": "customer"}, {"key": "customer"}, ""),
    "field as lambda": ({"key": "customer"}, {"key": lambda e: e["customer"]}, ""),
    "field as getter": ({"key": Order.customer}, {"key": itemgetter("customer")}, ""),
    "inline lambda": (by_lambda, partial(by_field, Order.customer), ""),
    "unknown key": ({"key": "customer"}, {"key": len}, ""),
    "class renamed": (CENTS, values(define("Wallet", cents=0)), ""),
    "member renamed": (values(CARD | CASH), values(CARD | define("Coins", till=0)), ""),
    "agent renamed": ({}, {"agent": {"name": "sum"}}, "agent_added agent_removed"),
    "input added": ({}, {"topics": ["orders", "refunds"]}, "topic_added"),
    "input removed": ({"topics": ["orders", "refunds"]}, {}, "input_removed"),
    "key order added": ({}, KEY_ORDER, "key_order_added"),
    "key order removed": (KEY_ORDER, {}, "internal_topic_removed"),
    "sink renamed": (outbox("a"), outbox("b"), "sink_added outbox_sink_removed"),
    "table added": ({"table": None}, {}, "table_added"),
    "table removed": ({}, {"table": None}, "table_removed"),
    "table renamed": ({}, {"table": "u"}, "table_renamed"),
    "table replaced": ({}, {"table": "u", "window": (60, 5)}, "table_removed table_added"),
    "grace": ({"window": (60, 5)}, {"window": (60, 9)}, "retention_changed"),
    "window size": ({"window": (60, 5)}, {"window": (30, 5)}, "definition_changed"),
    "key type": ({}, {"key_type": None}, "key_type_changed"),
    "group_by added": ({}, {"key": "customer"}, "topic_added partitioning_changed"),
    "computed key added": ({}, {"key": len}, "topic_added partitioning_changed"),
    "group_by removed": (by_lambda, {}, "internal_topic_removed partitioning_changed"),
    "group_by renamed": (
        {"key": "customer"},
        {"key": "customer", "name": "to"},
        "internal_topic_removed topic_added",
    ),
    "other key": ({"key": "customer"}, {"key": "city"}, "partitioning_changed"),
    "other inline key": (by_lambda, partial(by_field, "city"), "partitioning_changed"),
    "field added": (CENTS, values(define(cents=0, points=0)), "field_added"),
    "required field": (CENTS, values(define(points=int, cents=0)), "required_field_added"),
    "field removed": (values(define(cents=0, points=0)), CENTS, "field_removed"),
    "required field removed": (
        values(define(points=int, cents=0)),
        CENTS,
        "field_removed required_field_removed",
    ),
    "field renamed": (CENTS, values(define(amount=0)), "field_renamed"),
    "field aliased": (CENTS, values(Aliased), "field_aliased"),
    "field retyped": (CENTS, values(define(cents="")), "definition_changed"),
    "field becomes a list": (CENTS, values(with_cents(list[int])), "definition_changed"),
    "optional field retyped": (CENTS, values(with_cents(str | None)), "definition_changed"),
    "field becomes optional": (CENTS, values(with_cents(int | None)), ""),
    "values become lists": ({}, values(list[int]), "definition_changed"),
    "gap shortened": (partial(sessions, 60), partial(sessions, 30), "gap_shortened"),
    "gap lengthened": (partial(sessions, 30), partial(sessions, 60), "definition_changed"),
    "member added": (values(CARD), values(CARD | CASH), "class_added"),
    "dicts become Faust models": ({"default": dict}, values(Order), "class_added"),
    "dicts become dataclasses": ({"default": dict}, CENTS, ""),
    "any Faust model": (values(ModelT), values(ModelT), ""),
    "Faust model declared": ({"default": Order}, values(Order), ""),
    "Faust model renamed": (values(Order), values(Purchase), ""),
    "Faust models become dicts": (values(Order), {"default": dict}, "class_removed"),
    "undeclared Faust model renamed": (
        {"default": Order},
        {"default": Purchase},
        "class_removed class_added",
    ),
    "member removed": (values(CARD | CASH), values(CARD), "class_removed field_removed"),
}


@pytest.mark.parametrize("name", CHANGES)
def test_each_edit_is_found_as_its_kind(name):
    old, new, expected = CHANGES[name]
    assert [each.kind for each in compare(old, new)] == expected.split()


def test_an_input_with_a_partition_count_of_its_own_needs_no_stop():
    changes = compare({}, {"topics": ["orders", "rates"]}, {"rates": 3})
    assert [each.kind for each in changes] == ["separate_topic_changed"]


def test_a_new_subclass_needs_a_stop():
    old, new = define("Payment", cents=0), define("Payment", cents=0)
    refund = define("Refund", (new,), reason="")
    [change] = compare(values(old), values(new))
    assert (change.kind, change.detail.split()[-1]) == ("class_added", refund.__name__)


@pytest.mark.parametrize("more", [{}, {"key": "customer"}, {"key_type": None}])
def test_a_renamed_table_is_carried_only_if_its_keys_stay(more):
    [change] = [each for each in compare({}, {"table": "u", **more}) if each.subject == "u"]
    assert (change.kind, change.is_plain_rename) == ("table_renamed", not more)


@pytest.mark.parametrize("name", ["window size", "field retyped", "field renamed"])
def test_a_table_that_is_renamed_and_redefined_is_rebuilt(name):
    old, new, _ = CHANGES[name]
    [change] = compare(old, {**new, "table": "u"})
    assert (change.kind, change.is_plain_rename) == ("table_renamed", False)


@pytest.mark.parametrize("other", ["cards", "loans"])
def test_the_plan_separates_another_event_time_from_other_windows_of_its_table(other):
    changes = [
        Change(ChangeKind.EVENT_TIME_CHANGED, "cards", "another time"),
        Change(ChangeKind.RETENTION_CHANGED, other, "another grace"),
    ]
    [first, *_] = plan_deployment(changes, Situation("shop:app"), ()).steps
    assert ("change only its event time" in first.description) == (other == "cards")


@pytest.mark.parametrize("declare", [counters, joins])
def test_a_renamed_table_does_not_get_the_state_of_a_removed_twin(declare):
    changes = compare(partial(declare, {"a": "s", "b": "t"}), partial(declare, {"b": "u"}))
    found = {each.kind: (each.subject, each.old[0]) for each in changes if each.old}
    assert found == {"table_removed": ("s", "s"), "table_renamed": ("u", "t")}


@pytest.mark.parametrize(
    ("key", "default_count", "kind"),
    [
        (None, 2, "partitions_added"),
        ("customer", 4, "partitions_added"),
        ("customer", 2, "partition_count_changed"),
    ],
)
def test_the_input_is_not_expanded_for_a_group_by_alone(key, default_count, kind):
    [table] = list_table_versions(describe({"key": key, "partitions": 4}))
    counts = {"orders": 2, table.definition.changelog: 2}
    assert [each.kind for each in compare_partition_count(table, counts, default_count)] == [kind]


def test_a_large_family_of_classes_keeps_the_manifest_small():
    base, fields = define("Event", id=int), {f"field_number_{n}": int for n in range(40)}
    family = [define(f"Event{n}", (base,), **fields) for n in range(30)]
    assert len(msgspec.json.encode(describe({"value_type": base}))) < 2000 + 50 * len(family)


def test_a_field_may_be_declared_as_any_pydantic_model():
    kind = pydantic.BaseModel
    for depth in range(4):
        kind = define(f"Level{depth}", inner=kind)
    assert "BaseModel" in describe({"value_type": kind}).program.tables["t"].classes


def test_a_key_is_described_by_its_fields_and_not_by_other_variables():
    field, salt = "customer", "secret"
    for key in (
        lambda order: hash((salt, order[field])),
        lambda order: salt + order.get(field, salt),
        lambda order: getattr(order, field) + salt,
    ):
        assert describe({"key": key}).program.tables["t"].keys == {"count": "customer"}


def test_every_kind_has_a_rule():
    assert [*RULES] == [*ChangeKind]


def test_ignore_diagnostics_accepts_a_change_of_state_but_no_lost_rows():
    changes = compare({}, {"key": "customer"})
    assert choose_method(changes, []) is Method.REBUILD
    assert choose_method(changes, ["unsafe_deployment:t"]) is Method.STOP_AND_START
    assert choose_method(compare(outbox("a"), {}), ["unsafe_deployment"]) is Method.DRAIN_FIRST


@pytest.mark.parametrize(
    ("has_rows", "actions"),
    [
        (False, "start_workers"),
        (True, "start_workers stop_producers wait stop_workers run start_workers start_producers"),
    ],
)
def test_a_stopped_application_is_started_again_only_to_drain_it(has_rows, actions):
    changes = compare(outbox("a"), {})
    changes += [Change(ChangeKind.RECORDS_LEFT_BEHIND, "", "", "shop-a-outbox")] * has_rows
    plan = plan_deployment(changes, Situation("shop:app", is_running=False), [])
    assert [each.action for each in plan.steps if not each.is_optional] == actions.split()


def test_workers_are_stopped_only_while_a_removed_two_phase_sink_is_available():
    changes = [Change(ChangeKind.TWO_PHASE_SINK_REMOVED, "ledger", "")]
    steps = [
        e for e in plan_deployment(changes, Situation("shop:app"), []).steps if not e.is_optional
    ]
    assert [each.action for each in steps] == ["wait", "stop_workers", "start_workers"]
    assert (steps[0].command[-1], steps[0].code) == ("--sinks", "running")


@pytest.mark.parametrize(
    ("kind", "word"),
    [(ChangeKind.TABLE_RENAMED, "finish"), (ChangeKind.PARTITIONS_ADDED, "rescale")],
)
def test_a_command_is_repeated_until_the_sessions_of_stopped_workers_have_expired(kind, word):
    changes = [Change(kind, "t", "", old=("s",), new=("orders=4",))]
    steps = plan_deployment(changes, Situation("shop:app"), []).steps
    assert [each.action for each in steps if word in each.command] == ["wait"]
