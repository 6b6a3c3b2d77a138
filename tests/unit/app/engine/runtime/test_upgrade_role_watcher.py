"""A worker learns the other version's progress before it assumes a new role."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

import onceflow
from harness.awaiting import until
from harness.kafka.fake_clients import ScriptedProducer
from onceflow.decisions.upgrade.cutover import (
    STANDALONE_ROLE,
    UpgradeRole,
    UpgradeStage,
    WindowClosingProgress,
    Windows,
)
from onceflow.engine.context.upgrade_role_enforcement import (
    UpgradeState,
    wrap_for_shadow_mode,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import TopologyError, Unreachable
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

HOURS = Windows(0, 100)
RESTS = UpgradeRole(UpgradeStage.INACTIVE, "shop", 3)


@pytest.mark.parametrize("stage", [UpgradeStage.SHADOW, UpgradeStage.READY])
async def test_a_role_takes_effect_once_the_other_version_was_checked(monkeypatch, stage):
    runtime = get_runtime(onceflow.App("shop-v2"))
    watch, succession = runtime.upgrade_watcher, runtime.context.upgrade
    succession.latest_role = succession.role = RESTS
    role, looks = UpgradeRole(stage, "shop", 4), []

    async def end_offsets(partitions):
        return dict.fromkeys(partitions, 7)

    async def read_notes():
        return NO_METADATA.with_records([kinds.ROLE.encode(None, role)])

    async def refresh(*_):
        assert succession.latest_role == RESTS, "it could read or close too much"
        looks.append(role)
        if len(looks) == 1:
            raise Unreachable("Kafka is away")

    runtime.clients._admin = SimpleNamespace(fetch_end_offsets=end_offsets)
    monkeypatch.setattr(runtime.offset_backup, "read_metadata", read_notes)
    monkeypatch.setattr(watch.peer.get_offset_backup("shop"), "read_metadata", read_notes)
    monkeypatch.setattr(watch.peer, "refresh", refresh)
    watch._claims = 1
    with pytest.raises(Unreachable):
        await watch.poll_role()
    await watch.poll_role()
    assert succession.latest_role == role
    assert len(looks) == 2


async def test_a_worker_becomes_active_after_the_old_version_was_removed(monkeypatch):
    runtime = get_runtime(onceflow.App("shop-v2"))
    watch, succession = runtime.upgrade_watcher, runtime.context.upgrade
    stored = succession.latest_role = succession.role = UpgradeRole(UpgradeStage.READY, "shop", 4)

    async def end_offsets(partitions):
        if Partition("shop-onceflow-positions", 0) in partitions:
            raise TopologyError("the topic does not exist")
        return dict.fromkeys(partitions, 7)

    async def read_notes():
        return NO_METADATA.with_records([kinds.ROLE.encode(None, stored)])

    runtime.clients._admin = SimpleNamespace(fetch_end_offsets=end_offsets)
    monkeypatch.setattr(runtime.offset_backup, "read_metadata", read_notes)
    with pytest.raises(TopologyError):
        await watch.poll_role()
    stored = UpgradeRole(UpgradeStage.ACTIVE, "shop", 5)
    await watch.poll_role()
    assert succession.latest_role == stored


def test_a_shadow_version_closes_nothing_until_it_knows_what_the_other_emitted():
    succession, place = UpgradeState(()), (0, 1)
    assert succession.cap_watermark_ms("hours", place, HOURS, 900) == 900
    succession.role = UpgradeRole(UpgradeStage.SHADOW, "shop")
    assert succession.cap_watermark_ms("hours", place, HOURS, 900) is None
    succession.closed = {"hours": WindowClosingProgress(HOURS, 1, {0: 350})}
    assert succession.cap_watermark_ms("hours", place, HOURS, 900) == 300
    assert succession.cap_watermark_ms("others", place, HOURS, 900) == 900


async def test_an_old_version_leaves_the_input_that_no_agent_has_begun(tmp_path):
    """Otherwise no version is active until it has processed the whole backlog of its agents."""
    app = onceflow.App("shop", topic_partitions=1)
    clicks, counted, goes_on = app.topic("clicks", value_type=int), [], asyncio.Event()

    @app.agent(clicks)
    async def count(stream):
        async for click in stream:
            counted.append(click)
            await goes_on.wait()

    runtime = get_runtime(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("clicks", [(None, number) for number in range(100)])
        await until(lambda: counted)
        runtime.context.upgrade.latest_role = UpgradeRole(UpgradeStage.DRAINING, "shop-v2", 1)
        commit = asyncio.ensure_future(driver._commit_current_epoch())
        await until(lambda: runtime.gate.closed)  # or the agent could finish within one time slice
        goes_on.set()
        await commit
        undelivered = ["the delivery of output to topics and sinks"]
        work = runtime.epochs.work
        await until(
            lambda: runtime.inbox.is_open and work.standby.list_cutover_blockers() == undelivered
        )
        committed = runtime.inbox.machine.committed_offsets[Partition("clicks", 0)]
        assert committed == len(counted) == 1
        runtime.context.upgrade.latest_role = STANDALONE_ROLE
        await driver.settle()
        assert counted == [*range(100)]


def test_a_shadow_epoch_sends_to_topics_that_are_recognized_as_internal_only_later():
    """They are looked up after the claim, when the next transaction has begun."""
    behind, succession = ScriptedProducer(), UpgradeState(())
    producer = wrap_for_shadow_mode(behind, {"counts-changelog"}, succession)
    for own in ((), ("purchases",)):
        succession.private_topics = frozenset(own)
        for topic in ("counts-changelog", "purchases", "totals"):
            producer.produce(topic, b"", None)
    assert behind.history == ["counts-changelog", "counts-changelog", "purchases"]
