"""A worker knows how far the other version is before it goes by a new role."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

import onceflow
from harness.awaiting import until
from onceflow.decisions.upgrade.cutover import ALONE, Closed, Role, Stage, Windows
from onceflow.engine.clients.upgrade_role import Succession, muted, role_note
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.errors import TopologyError, Unreachable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

HOURS = Windows(0, 100)
RESTS = Role(Stage.RESTS, "shop", 3)


@pytest.mark.parametrize("stage", [Stage.FOLLOWS, Stage.READY])
async def test_a_role_counts_once_the_other_version_was_looked_at(monkeypatch, stage):
    runtime = runtime_of(onceflow.App("shop-v2"))
    watch, succession = runtime.succession_watch, runtime.context.succession
    succession.heard = succession.role = RESTS
    role, looks = Role(stage, "shop", 4), []

    async def end_offsets(partitions):
        return dict.fromkeys(partitions, 7)

    async def read_notes():
        return dict([role_note(role)])

    async def refresh(*_):
        assert succession.heard == RESTS, "it could read or close too much"
        looks.append(role)
        if len(looks) == 1:
            raise Unreachable("Kafka is away")

    runtime.clients._admin = SimpleNamespace(end_offsets=end_offsets)
    monkeypatch.setattr(runtime.positions, "read_notes", read_notes)
    monkeypatch.setattr(watch._other.positions_of("shop"), "read_notes", read_notes)
    monkeypatch.setattr(watch._other, "refresh", refresh)
    watch._claims = 1
    with pytest.raises(Unreachable):
        await watch.look()
    await watch.look()
    assert succession.heard == role
    assert len(looks) == 2


async def test_a_worker_becomes_active_after_the_old_version_was_removed(monkeypatch):
    runtime = runtime_of(onceflow.App("shop-v2"))
    watch, succession = runtime.succession_watch, runtime.context.succession
    stored = succession.heard = succession.role = Role(Stage.READY, "shop", 4)

    async def end_offsets(partitions):
        if Partition("shop-onceflow-positions", 0) in partitions:
            raise TopologyError("the topic does not exist")
        return dict.fromkeys(partitions, 7)

    async def read_notes():
        return dict([role_note(stored)])

    runtime.clients._admin = SimpleNamespace(end_offsets=end_offsets)
    monkeypatch.setattr(runtime.positions, "read_notes", read_notes)
    with pytest.raises(TopologyError):
        await watch.look()
    stored = Role(Stage.SPEAKS, "shop", 5)
    await watch.look()
    assert succession.heard == stored


def test_a_silent_version_closes_nothing_until_it_knows_what_was_told():
    succession, place = Succession(()), (0, 1)
    assert succession.bounded_ms("hours", place, HOURS, 900) == 900
    succession.role = Role(Stage.FOLLOWS, "shop")
    assert succession.bounded_ms("hours", place, HOURS, 900) is None
    succession.closed = {"hours": Closed(HOURS, 1, {0: 350})}
    assert succession.bounded_ms("hours", place, HOURS, 900) == 300
    assert succession.bounded_ms("others", place, HOURS, 900) == 900


async def test_an_old_version_leaves_the_input_that_no_agent_has_begun(tmp_path):
    """Otherwise nobody speaks until it has processed all that waits for its agents."""
    app = onceflow.App("shop", topic_partitions=1)
    clicks, counted, goes_on = app.topic("clicks", value_type=int), [], asyncio.Event()

    @app.agent(clicks)
    async def count(stream):
        async for click in stream:
            counted.append(click)
            await goes_on.wait()

    runtime = runtime_of(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("clicks", [(None, number) for number in range(100)])
        await until(lambda: counted)
        runtime.context.succession.heard = Role(Stage.FINISHES, "shop-v2", 1)
        goes_on.set()
        await driver._end_epoch()
        undelivered = ["the delivery of output to topics and sinks"]
        work = runtime.epochs.work
        await until(lambda: runtime.inbox.is_open and work.standby.unfinished() == undelivered)
        committed = runtime.inbox.machine.committed_offsets[Partition("clicks", 0)]
        assert committed == len(counted) < 100
        runtime.context.succession.heard = ALONE
        await driver.settle()
        assert counted == [*range(100)]


def test_a_silent_epoch_sends_to_topics_that_are_known_as_its_own_only_later():
    """They are looked up behind the claim, when the next transaction has begun."""
    sent, succession = [], Succession(())
    behind = SimpleNamespace(produce=lambda topic, value: sent.append(topic))
    producer = muted(behind, {"counts-changelog"}, succession)
    for own in ((), ("purchases",)):
        succession.own = frozenset(own)
        for topic in ("counts-changelog", "purchases", "totals"):
            producer.produce(topic, b"")
    assert sent == ["counts-changelog", "counts-changelog", "purchases"]
