"""Queries, commands and audits do not show or compare the expired entries of a table."""

from __future__ import annotations

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

import onceflow
from harness.commands.in_memory import RestartableApp, topic
from onceflow.cli.topology import print_topology
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.punctuation import window_closing
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.status_collector import _build_node_details
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.http.query_api import StateQuery
from onceflow.ids import Partition
from onceflow.operate.dlq.late_records import LateRecordOutcome
from onceflow.operate.replay import state_comparison
from onceflow.operate.rescale.preconditions import explain_why_producers_must_stop
from onceflow.operate.reset.planning import ResetRequest
from onceflow.serialization.stored_value import encode_write_time
from onceflow.testing import TopologyDriver

NOW_S = 1_700_000_400


def declare_carts(app, **options):
    carts = app.Table("carts", default=int, **{"ttl": 60, **options})

    @app.agent(topic(app, "orders"), name="add")
    async def add(stream):
        async for key, cents in stream.items():
            carts[key] += cents

    return carts


async def query(app, key=None, **parameters):
    return await get_runtime(app).queries.execute(StateQuery.parse("carts", key, parameters))


@pytest.mark.parametrize("clock", ["event", "wall"])
@pytest.mark.parametrize("read", ["eventual", "weak", "strong"])
async def test_queries_skip_expired_entries_that_are_still_stored(
    tmp_path, monkeypatch, clock, read
):
    app = onceflow.App("shop", topic_partitions=1)
    carts = declare_carts(app, ttl_clock=clock)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [("ann", 1), ("cat", 3)])
        await driver.advance(40)
        assert (await carts.lookup("ann", read=read)).value == 1
        await driver.feed_many("orders", [("bob", 2), ("dan", 4)])
        await driver.settle()
        monkeypatch.setattr(window_closing, "purge_expired_entries", lambda *_: 0)
        if clock == "event":
            await driver.advance(30)
        else:  # The driver would wait for the deletion.
            driver._log.clock.ahead_ms += 30_000
        assert len([*carts.parts[0].store.scan("carts")]) == 4

        assert not await carts.lookup("ann", read=read)
        assert (await carts.lookup("bob", read=read)).value == 2
        assert (await query(app, "ann", read=read))["partition"] is None
        assert (await query(app, "bob", read=read))["value"] == 2
        first = await query(app, limit="1", read=read)
        rest = await query(app, next=first["next"], read=read)
        assert [row["key"] for row in first["rows"] + rest["rows"]] == ["bob", "dan"]
        assert (await query(app, prefix="a", read=read))["rows"] == []
        monkeypatch.undo()


async def test_a_query_ignores_the_watermark_of_the_open_epoch(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    carts = declare_carts(app, on_expire=lambda *_: None)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="ann", timestamp=NOW_S)
        await driver.feed("orders", 1, key="bob", timestamp=NOW_S)
        await driver.settle()
        for key, seconds in (("ann", 50), ("cat", 70), ("cat", 71)):
            await driver.feed("orders", 1, key=key, timestamp=NOW_S + seconds)
        await driver._wait_for_processing()
        assert (await carts.lookup("ann")).value == 1


async def test_a_write_time_does_not_hide_the_type_hint_of_a_value(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    carts = app.Table("carts", ttl=60)

    @app.agent(topic(app, "orders"))
    async def write(stream):
        async for key, cents in stream.items():
            carts[key] = (cents, float("inf"))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="ann")
        await driver.settle()
        assert (await carts.lookup("ann")).value == (1, float("inf"))
        assert (await query(app, "ann"))["value"] == [1, "Infinity"]


def row(value, age_s):
    return b"%d" % value + encode_write_time((NOW_S - age_s) * 1000)


@pytest.mark.parametrize(
    ("clock", "stored", "replayed", "differing", "unfinished"),
    [
        ("event", row(1, 5), row(1, 6), 0, set()),
        ("event", row(1, 60), None, 0, {"fees"}),
        ("event", row(1, 60), row(7, 0), 0, {"fees"}),
        ("event", row(1, 59), None, 1, set()),
        ("event", row(1, 5), row(2, 5), 1, set()),
        ("wall", b"1", b"2", 1, {"carts", "fees"}),
    ],
    ids=["write-time", "expired", "renewed-by-callback", "live", "value", "wall-clock"],
)
async def test_an_audit_compares_only_the_values_of_live_entries(
    tmp_path, monkeypatch, clock, stored, replayed, differing, unfinished
):
    app = onceflow.App("shop", topic_partitions=1)
    fees = app.Table("fees", default=int)

    def charge(key, _cents):
        fees[key] += 1

    declare_carts(app, on_expire=charge, ttl_clock=clock)
    changelog = Partition("shop-carts-changelog", 0)
    replay = SimpleNamespace(
        start=SimpleNamespace(tables={changelog: 0}),
        log=SimpleNamespace(changed={changelog: {b'"ann"': replayed}}),
    )
    monkeypatch.setattr(state_comparison, "_read_changelog_range", lambda *_: {b'"ann"': stored})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="bob", timestamp=NOW_S)
        await driver.settle()
        found = state_comparison.compare_replayed_tables(app, replay, {changelog: 1}, 0)
    assert (len(found.differences), found.unfinished) == (differing, unfinished)


async def test_a_replay_keeps_the_stream_time_of_a_partition_across_commits(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    declare_carts(app)

    class Replaying(TopologyDriver):
        def _build_mode(self):
            # A slower input held the table's watermark back in the original run.
            return replace(
                super()._build_mode(),
                recorded_watermarks=lambda _, feeds: dict.fromkeys(feeds, NOW_S * 1000),
            )

    async with Replaying(app, tmp_path) as driver:
        for key, seconds in (("ann", 0), ("bob", 70), ("ann", 30)):
            await driver.feed("orders", 1, key=key, timestamp=NOW_S + seconds)
            await driver.settle()
        assert driver.table("carts") == {"ann": 1, "bob": 1}


@pytest.mark.parametrize(("age_s", "is_late"), [(59, False), (60, True)])
async def test_dlq_replay_warns_of_a_record_that_is_older_than_the_ttl(
    tmp_path, monkeypatch, age_s, is_late
):
    def declare(app):
        carts = app.Table("carts", default=int, ttl=60)

        @app.agent(topic(app, "orders"), on_error="dead_letter")
        async def add(stream):
            async for key, cents in stream.items():
                carts[key] += cents

    world = RestartableApp(tmp_path, monkeypatch, declare)
    await world.live(("orders", "no number", NOW_S - age_s), ("orders", 1, NOW_S))
    outcomes = [each[:3] for each in (await world.late()).tables]
    assert outcomes == [("carts", 1, LateRecordOutcome.EXPIRES_AT_ONCE)] * is_late


async def test_no_entry_is_deleted_while_event_time_is_frozen(tmp_path, monkeypatch):
    app, expired = onceflow.App("shop", topic_partitions=1), []
    declare_carts(app, on_expire=lambda key, _: expired.append(key))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="ann", timestamp=NOW_S)
        await driver.settle()
        monkeypatch.setattr(WorkerContext, "is_event_time_frozen", True)
        for seconds in (100, 101):
            await driver.feed("orders", 1, key="bob", timestamp=NOW_S + seconds)
            await driver.settle()
        assert (driver.table("carts"), expired) == ({"ann": 1, "bob": 2}, [])
        monkeypatch.undo()
        await driver.feed("orders", 1, key="bob", timestamp=NOW_S + 102)
        await driver.settle()
        assert (driver.table("carts"), expired) == ({"bob": 3}, ["ann"])


async def test_entries_expire_on_time_after_a_reset(tmp_path, monkeypatch):
    def declare(app):
        expired = topic(app, "expired")

        async def report(_key, cents):
            await expired.send(value=cents)

        declare_carts(app, on_expire=report)

    world = RestartableApp(tmp_path, monkeypatch, declare)
    await world.live(("orders", 1, NOW_S), ("orders", 2, NOW_S + 50), ("orders", 4, NOW_S + 200))
    await world.reset(ResetRequest())
    await world.live()
    assert world.values("expired") == [3, 3]
    assert json.loads(world.log.records("shop-carts-changelog")[-1].value) == 4


@pytest.mark.parametrize("clock", ["event", "wall"])
async def test_an_agent_can_be_tested_without_the_driver(clock):
    app = onceflow.App("shop")
    carts = declare_carts(app, ttl_clock=clock)
    app.finalize()
    async with app.agents["add"].test_context() as agent:
        await agent.put(2, key="ann")
        await agent.put(3, key="ann")
    assert carts["ann"] == 5


@pytest.mark.parametrize(
    ("clock", "shown", "stops_producers"),
    [("event", "Table, TTL 604800 s ", False), ("wall", "Table, TTL 604800 s (wall clock)", True)],
)
def test_the_topology_and_a_rescale_know_the_clock(capsys, clock, shown, stops_producers):
    app = onceflow.App("shop")
    carts = declare_carts(app, ttl=604_800, ttl_clock=clock)
    runtime = get_runtime(app)
    topology = describe_topology(runtime)
    print_topology(topology)
    assert shown in capsys.readouterr().out
    assert [(each.ttl_s, each.ttl_clock) for each in topology.tables] == [(604_800, clock)]
    assert _build_node_details(topology, {})["table:carts"] == shown.strip()
    reason = explain_why_producers_must_stop(runtime, carts, 300)
    assert ("wall-clock TTL" in reason) is stops_producers
