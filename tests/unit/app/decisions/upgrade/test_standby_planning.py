"""Which tables a standby carries, which agents it runs, and which topics it reads."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import onceflow
from onceflow.decisions.upgrade.standby_planning import (
    ShadowDataflow,
    UpgradeVersionPair,
    find_invalidated_tables,
    plan_standby,
)
from onceflow.decisions.upgrade.table_manifest import Manifest, TableTreatment
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.upgrade.manifest import (
    build_dataflow_processors,
    build_table_definitions,
)
from onceflow.errors import ConfigError

SHARED = frozenset({"orders", "payments", "customers"})


def add_refunds(app, out):
    refunded = app.Table("refunded", default=int)
    app.Table("rates").follow(app.topic("rates", key_type=str))

    @app.agent(app.topic("refunds", key_type=str), name="refund")
    async def refund(stream):
        async for key, cents in stream.items():
            refunded[key] += cents
            await out.send(key=key, value=cents)


def shop(version, *, window=60, default=int, has_refunds=False, has_join=False, name="balance"):
    app = onceflow.App("shop", version=version, topic_partitions=2)
    orders, payments, out = (
        app.topic(each, key_type=str) for each in ("orders", "payments", "out")
    )
    balance, fees = app.Table(name, default=default), app.Table("fees", default=int)
    hourly = app.Table("hourly", default=int).tumbling(window, grace=5)
    customers = app.Table("customers").follow(app.topic("customers", key_type=str))
    matched = app.Table("matched", default=int)

    async def charge(key, _):
        fees[key] += 1

    reminders = app.Timers("reminders", on_due=charge)

    @app.agent(orders, name="count")
    async def count(stream):
        async for key in stream:
            hourly[key] += key in customers

    @app.agent(payments, name="book")
    async def book(stream):
        async for key, cents in stream.items():
            balance[key] += cents
            reminders.set(key, at=0)
            await out.send(key=key, value=cents)

    @app.agent(app.join(orders, payments, within=(0, 10), how="left", name="paid"), name="match")
    async def match(stream):
        async for key in stream:
            matched[key] += 1

    if has_refunds:
        add_refunds(app, out)
    if has_join:
        balance.join(customers, name="accounts")
    return get_runtime(app)


def plan(standby, active, rebuild=(), *, is_rollback=False, carries_state=True, names=None):
    newer = {"carries_state": carries_state, "rebuild": rebuild}
    pairing = UpgradeVersionPair(
        Manifest(
            build_table_definitions(standby.context, standby.state_registry),
            **({} if is_rollback else newer),
        ),
        Manifest(
            build_table_definitions(active.context, active.state_registry),
            **(newer if is_rollback else {}),
        ),
        names or {},
        is_rollback,
    )
    processors = build_dataflow_processors(standby.context, standby.state_registry, standby.graph)
    read = {topic for each in processors for topic in each.reads}
    added = frozenset(read - SHARED - standby.context.topology.repartition_topics)
    timed = frozenset(
        each.name for each in standby.state_registry.list_state_sources() if each.follows_clock
    )
    return plan_standby(
        pairing, ShadowDataflow(processors, SHARED, frozenset(), added, timed, added), 0
    )


def running(runtime, found):
    return set(runtime.app.agents) - found.idle_agents


def test_without_a_rebuild_no_agent_runs_and_no_input_is_read():
    found = plan(new := shop(2), shop(1))
    assert found.carried.keys() == found.tables.keys() >= {"paid", "paid-alone", "reminders"}
    assert running(new, found) == set()
    assert found.skipped == SHARED


def test_a_rebuild_runs_only_the_agents_that_it_needs():
    found = plan(new := shop(2, window=30), shop(1), ("hourly",))
    assert found.computed.keys() == {"hourly"}
    assert found.tables["hourly"].inputs == ("orders",)
    assert running(new, found) == {"count"}
    assert found.shared_reads == {"customers"}
    assert found.skipped == {"payments", "customers"}


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"window": 30}, "hourly has window size 30000 ms instead of 60000 ms"),
        ({"default": list}, "balance has value type list instead of number"),
    ],
)
def test_an_incompatible_table_must_be_listed(changes, cause):
    with pytest.raises(ConfigError, match=cause):
        plan(shop(2, **changes), shop(1))


@pytest.mark.parametrize(
    ("table", "needed"), [("fees", ["fees", "reminders"]), ("matched", ["matched", "paid"])]
)
def test_a_table_that_carried_state_writes_to_cannot_be_rebuilt_alone(table, needed):
    with pytest.raises(ConfigError) as raised:
        plan(shop(2), shop(1), (table,))
    assert f"rebuild={needed}" in str(raised.value)
    assert plan(shop(2), shop(1), tuple(needed)).computed.keys() >= {*needed}


def test_an_old_version_computes_tables_that_it_cannot_carry_from_the_new_one():
    found = plan(shop(1), shop(2, window=30), ("hourly", "fees"), is_rollback=True)
    assert found.computed.keys() == {"hourly", "fees", "reminders"}


def test_a_renamed_table_is_carried_only_if_the_rename_is_declared():
    new, old = shop(2, name="accounts"), shop(1)
    undeclared = plan(new, old)
    assert (undeclared.tables["accounts"].treatment, undeclared.dropped) == ("new", ("balance",))
    declared = plan(new, old, names={"accounts": "balance"})
    assert declared.carried["accounts"].source_changelog == "shop-balance-changelog"


@pytest.mark.parametrize("carries_state", [True, False])
def test_a_new_topic_with_output_waits_for_the_cutover(carries_state):
    found = plan(shop(2, has_refunds=True), shop(1), carries_state=carries_state)
    assert (found.deferred, found.consumed) == ({"refunds"}, set())


def test_a_join_over_carried_tables_begins_at_the_cutover():
    found = plan(new := shop(2, has_join=True), shop(1))
    assert found.tables["accounts"].treatment is TableTreatment.DORMANT
    assert running(new, found) == set()


def test_after_runs_all_agents_and_carries_nothing():
    found = plan(shop(2, window=30), shop(1), carries_state=False)
    assert (found.carried, found.idle_agents, found.skipped) == ({}, set(), set())


def test_a_standby_cannot_begin_to_compute_a_table_whose_input_it_has_skipped():
    published = plan(shop(2), shop(1))
    assert find_invalidated_tables(published, plan(shop(2), shop(1))) == []
    assert find_invalidated_tables(published, plan(shop(2), shop(1), ("hourly",))) == ["hourly"]
    assert find_invalidated_tables(published, plan(shop(2, name="other"), shop(1))) == ["other"]


def test_a_computed_table_cannot_begin_to_use_input_that_was_skipped():
    found = plan(shop(2), shop(1), ("hourly",))
    assert find_invalidated_tables(found, found) == []
    assert find_invalidated_tables(replace(found, skipped=SHARED), found) == ["hourly"]


def test_a_table_whose_name_a_rename_has_taken_is_not_copied_as_well():
    found = plan(shop(2), shop(1), names={"matched": "fees"}, is_rollback=True)
    assert found.tables["fees"].treatment is TableTreatment.NEW
    with pytest.raises(ConfigError, match="state of fees to more than one table"):
        plan(shop(2), shop(1), names={"matched": "fees", "balance": "fees"})


def test_a_topic_between_running_agents_is_reported_if_the_send_is_indirect():
    new = shop(2)
    stages = SimpleNamespace(checked=new.app.topic("checked", key_type=str))
    totals = new.app.Table("totals", default=int)

    @new.app.agent(new.app.topic("orders", key_type=str), name="check")
    async def check(stream):
        async for key in stream:
            await stages.checked.send(key=key)

    @new.app.agent(stages.checked, name="total")
    async def total(stream):
        async for key in stream:
            totals[key] += 1

    assert plan(new, shop(1)).unfed == {"checked"}
    assert plan(shop(2, has_refunds=True), shop(1)).unfed == set()
