"""Incremental assignments, as with KIP-848: a partition is not read until all its readers are
ready.
"""

from __future__ import annotations

import asyncio
import json

import pytest

import onceflow
from harness.awaiting import until
from harness.driver.rebalancing import RebalanceDriver
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.settings import GroupProtocol
from onceflow.testing import TopologyDriver

WORDS = [Partition("words", number) for number in range(3)]


async def feed(driver, numbers):
    for number in numbers:
        await driver.feed("words", number, partition=number % 3)


def values(driver, topic):
    return sorted(json.loads(record.value) for record in driver.outputs(topic))


@pytest.mark.parametrize("starting_s", [0.0, 0.2])
async def test_every_partition_has_its_readers_after_two_assignments_close_together(
    tmp_path, monkeypatch, starting_s
):
    app = onceflow.App("pieces", topic_partitions=3)
    words = app.topic("words", value_type=int)
    copies, others = app.topic("copies", value_type=int), app.topic("others", value_type=int)

    @app.agent(words)
    async def copy(stream):
        async for word in stream:
            await copies.send(value=word)

    @app.agent(words, isolated_partitions=True)
    async def copy_isolated(stream):
        async for word in stream:
            await others.send(value=word)

    rebalance = app.agents.on_rebalance

    async def rebalance_slowly(revoked, added):
        await asyncio.sleep(starting_s if added else 0)
        await rebalance(revoked, added)

    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, range(3))
        await driver.settle()
        monkeypatch.setattr(app.agents, "on_rebalance", rebalance_slowly)
        await group.revoke(*WORDS)
        group.assign(*WORDS[1:])
        await asyncio.sleep(0)
        group.assign(WORDS[0])
        await feed(driver, range(3, 9))
        await driver.settle()
        assert values(driver, "copies") == list(range(9))
        assert values(driver, "others") == list(range(9))


async def test_a_partition_is_not_read_while_a_copartitioned_one_is_unassigned(tmp_path):
    app = onceflow.App("torn", topic_partitions=2)
    deposits = app.topic("deposits", key_type=str, value_type=int)
    payments = app.topic("payments", key_type=str, value_type=int)
    answers = app.topic("answers", value_type=list)
    balance = app.Table("balance", default=int)
    asked = []

    @app.agent(deposits)
    async def deposit(stream):
        async for key, amount in stream.items():
            balance[key] += amount

    @app.agent(payments)
    async def pay(stream):
        async for key, amount in stream.items():
            asked.append(key)
            await answers.send(value=[key, amount, balance[key]])

    group = RebalanceDriver(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("deposits", 100, key="a", partition=0)
        await driver.settle()
        # A member that reads only deposits joins, and gets half of that topic.
        await group.revoke(Partition("deposits", 0))
        await driver.feed("payments", 10, key="a", partition=0)
        await driver.feed("payments", 20, key="b", partition=1)
        await until(lambda: "b" in asked)
        await driver.feed("payments", 30, key="b", partition=1)
        await until(lambda: asked.count("b") == 2)
        assert "a" not in asked
        group.assign(Partition("deposits", 0))
        await driver.settle()
        assert values(driver, "answers") == [["a", 10, 100], ["b", 20, 0], ["b", 30, 0]]


def with_classic_protocol(app):
    """Make rebalances as the classic protocol does: an assignment is whole, as far as it knows."""
    group, runtime = RebalanceDriver(app), get_runtime(app)
    classic = {"group_protocol": GroupProtocol.CLASSIC}
    runtime.context.settings = runtime.context.settings.model_copy(update=classic)
    return group


async def test_a_worker_waits_for_another_one_whose_agents_have_not_called_group_by_yet(tmp_path):
    app = onceflow.App("awaited", topic_partitions=2)
    orders, copies = app.topic("orders", value_type=int), app.topic("copies", value_type=int)

    @app.agent(orders)
    async def copy(stream):
        async for order in stream.group_by(str, name="text"):
            await copies.send(value=order)

    group = with_classic_protocol(app)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("orders", [(None, 1), (None, 2)])
        await driver.settle()
        # The other one reads only orders so far, and gets half of that topic.
        owned = get_runtime(app).membership.assigned
        await group.revoke(*owned)
        group.assign(*(owned - {Partition("orders", 0)}))
        await driver.feed("orders", 3, partition=1)
        await until(lambda: get_runtime(app).inbox.machine.committed_offsets)
        await group.revoke(*get_runtime(app).membership.assigned)
        group.assign(*owned)
        await driver.settle()
        assert values(driver, "copies") == [1, 2, 3]


async def test_a_worker_that_is_given_nothing_is_done_with_the_rebalance(tmp_path):
    app = onceflow.App("spare", topic_partitions=1)

    @app.agent(app.topic("orders", value_type=int))
    async def read(stream):
        async for _ in stream:
            pass

    group = with_classic_protocol(app)
    async with TopologyDriver(app, tmp_path):
        await group.revoke(*get_runtime(app).membership.assigned)
        group.assign()
        await until(lambda: not app.rebalancing)
        assert get_runtime(app).context.health.check_readiness().document["worker"] == "running"
