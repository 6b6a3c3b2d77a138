"""A task's stream that joins the partitions of an agent: what it has queued counts as unread."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

import onceflow
from harness.awaiting import until
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import StaleAttempt
from onceflow.ids import Partition
from onceflow.kafka.group_membership import PartitionAssignment
from onceflow.testing import TopologyDriver
from onceflow.testing.driver import WorkerFailed

FAILING = 99
SLOW_S = 0.3


class Shop:
    """An app whose orders an agent charges; a task that a test adds audits them too.

    Attributes:
        charged: what the agent was handed; it fails at the first ``FAILING``.
        failed: set when it did.
        audits: what the task was handed.
        go: what the task waits for with its first order.
    """

    def __init__(self):
        self.app = onceflow.App("late", topic_partitions=2)
        self.audited = self.app.topic("audited", value_type=int)
        self.charged, self.audits = [], []
        self.failed, self.go = asyncio.Event(), asyncio.Event()
        self.app.agent(self.app.topic("orders", value_type=int))(self.charge)

    async def charge(self, stream):
        async for order in stream:
            self.charged.append(order)
            if order == FAILING and not self.failed.is_set():
                self.failed.set()
                raise ValueError(order)

    def end_epoch(self):
        get_runtime(self.app).inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))

    async def busy(self, driver):
        """Let the task be busy with one order while another one, charged already, is queued."""
        inflow = get_runtime(self.app).intake
        await until(lambda: len(inflow.get_cursors(Partition("orders", 0))) == 2)
        for number in range(2):
            await driver.feed("orders", number, partition=number)
        await until(lambda: len(self.charged) == 2 and self.audits)


def audited(driver):
    return sorted(int(record.value) for record in driver.outputs("audited"))


async def test_records_that_a_late_reader_has_not_read_are_not_committed(tmp_path):
    shop = Shop()

    @shop.app.task
    async def audit():
        async for order in shop.app.topic("orders", value_type=int).stream():
            shop.audits.append(order)
            if len(shop.audits) == 1:
                await shop.go.wait()
                await shop.audited.send(value=order)
                shop.end_epoch()  # between this order and the next one
                continue
            if len(shop.audits) == 2:
                # A slow call. If the epoch ends all the same, the agent fails in the next one.
                with suppress(TimeoutError):
                    await asyncio.wait_for(shop.failed.wait(), SLOW_S)
            with suppress(StaleAttempt):
                await shop.audited.send(value=order)

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await shop.busy(driver)
        shop.go.set()
        await until(lambda: len(shop.audits) == 2)
        await driver.feed("orders", FAILING, partition=0)
        await driver.settle()
        assert audited(driver) == [0, 1, FAILING]


async def test_an_ending_epoch_waits_for_the_queued_records_of_a_late_reader(tmp_path):
    shop = Shop()

    @shop.app.task
    async def audit():
        async for order in shop.app.topic("orders", value_type=int).stream():
            shop.audits.append(order)
            await (shop.go.wait() if len(shop.audits) == 1 else asyncio.sleep(SLOW_S))
            await shop.audited.send(value=order)

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await shop.busy(driver)
        shop.end_epoch()
        await until(lambda: get_runtime(shop.app).gate.closed)
        shop.go.set()
        await driver.settle()
        assert audited(driver) == [0, 1]


async def test_an_agent_that_begins_late_to_read_another_topic_misses_nothing_after_an_abort(
    tmp_path,
):
    app = onceflow.App("late", topic_partitions=1)
    orders, copies = app.topic("orders", value_type=int), app.topic("copies", value_type=int)
    copied = []

    @app.agent(app.topic("other"))
    async def copy(stream):
        await asyncio.sleep(0.01)  # as for a connection
        async for order in orders.stream():
            await copies.send(value=order)
            copied.append(order)
            if copied == [0, 1, 2]:
                epochs = get_runtime(app).epochs
                epochs.inbox.post(ev.RecordFailed(epochs.machine.attempt_id, 0.0, None))

    async with TopologyDriver(app, tmp_path) as driver:
        inflow = get_runtime(app).intake
        await until(lambda: inflow.get_cursors(Partition("orders", 0)))
        for number in range(3):
            await driver.feed("orders", number)
        await until(lambda: len(copied) >= 6)
        await driver.settle()
        assert [int(record.value) for record in driver.outputs("copies")] == [0, 1, 2]


async def test_an_assignment_that_splits_the_topics_of_agents_stops_the_worker(tmp_path):
    shop = Shop()

    @shop.app.agent(shop.app.topic("refunds", value_type=int))
    async def refund(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(shop.app, tmp_path) as driver:
        membership = get_runtime(shop.app).membership
        torn = membership.assigned - {Partition("refunds", 0)}
        membership.on_assigned(PartitionAssignment(9, torn, frozenset(), "member", "member"))
        await until(lambda: membership.context.health.is_fatal)  # It first rules out a growth.
        with pytest.raises(WorkerFailed, match=r"refunds.* is split between workers"):
            await driver.settle()
