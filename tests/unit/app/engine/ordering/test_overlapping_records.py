"""An older record that arrives live, and whose agent awaits, loses no update of another input."""

import asyncio
from contextlib import suppress

import pytest

import onceflow
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.adapter import stream as stream_module
from onceflow.engine.execution.record_turns import TurnScope
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000

any_order = pytest.mark.parametrize("order", [None, "arrival"])


async def let_others_run():
    for _ in range(50):
        await asyncio.sleep(0)


def make_exclusive(app, table):
    turns = get_runtime(app).turns
    for each in turns._subscriptions.values():
        turns._try_add_user(each, table)
    turns._tighten([table], TurnScope.TASK, Partition("quick", 0))


class Shop:
    """An app whose agent of ``slow`` pauses between its read and its write of a total."""

    def __init__(self, order=None):
        settings = {"order": order} if order else {}
        self.app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, **settings)
        self.totals = self.app.Table("totals", default=int)
        self.quick = self.app.topic("quick", key_type=str, value_type=int)
        self.has_read = asyncio.Event()
        self.may_write = asyncio.Event()
        self.first_read = None

        @self.app.agent(self.app.topic("slow", key_type=str, value_type=int))
        async def add_slowly(stream):
            async for amount in stream:
                total = totals["k"]
                if not self.has_read.is_set():
                    self.first_read = total
                    self.has_read.set()
                await self.may_write.wait()
                totals["k"] = total + amount

        totals = self.totals

    async def feed_older_record(self, driver):
        await driver.feed("slow", 1000, key="k", timestamp=NOON - 5)

    async def finish(self, driver):
        """Give other records the chance to overlap with the slow one, and return the total."""
        await self.has_read.wait()
        await let_others_run()
        self.may_write.set()
        await driver.settle()
        return driver.table("totals")["k"]


@any_order
async def test_a_reader_asks_again_after_it_has_yielded(tmp_path, monkeypatch, order):
    monkeypatch.setattr(stream_module, "TURN_S", -1)
    shop, has_begun = Shop(order), asyncio.Event()
    totals = shop.totals

    @shop.app.agent(shop.quick)
    async def add(stream):
        async for amount in stream:
            has_begun.set()
            totals["k"] += amount

    async with TopologyDriver(shop.app, tmp_path) as driver:
        for _ in range(400):
            await driver.feed("quick", 1, key="k", timestamp=NOON)
        await has_begun.wait()
        await shop.feed_older_record(driver)
        assert await shop.finish(driver) == 1400
        assert 0 < shop.first_read < 400


@any_order
@pytest.mark.parametrize("style", ["records", "lists", "batches"])
async def test_an_agent_catches_up_for_a_commit_between_two_records(tmp_path, order, style):
    shop, has_begun, may_end = Shop(order), asyncio.Event(), asyncio.Event()
    totals = shop.totals

    @shop.app.agent(shop.quick)
    async def lead(stream):
        async for amount in stream:
            totals["k"] += amount
            has_begun.set()
            await may_end.wait()

    @shop.app.agent(shop.quick)
    async def follow(stream):
        if style == "lists":
            async for amounts in stream.take(10, within=0.001):
                totals["k"] += sum(amounts)
        elif style == "batches":
            async for batch in stream.batches():
                totals["k"] += len(batch)
        else:
            async for amount in stream:
                totals["k"] += amount

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await driver.feed("quick", 1, key="k", timestamp=NOON)
        await has_begun.wait()
        await shop.feed_older_record(driver)
        await let_others_run()
        may_end.set()
        await shop.has_read.wait()
        get_runtime(shop.app).inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
        assert await shop.finish(driver) == 1002


@any_order
async def test_a_list_is_delivered_between_two_records(tmp_path, order):
    shop = Shop(order)
    totals = shop.totals

    @shop.app.agent(shop.quick)
    async def add(stream):
        async for amounts in stream.take(2, within=None):
            totals["k"] += sum(amounts)

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await driver.feed("quick", 1, key="k", timestamp=NOON)
        await let_others_run()
        await shop.feed_older_record(driver)
        await shop.has_read.wait()
        await driver.feed("quick", 1, key="k", timestamp=NOON)
        await let_others_run()
        shop.may_write.set()
        await driver.finish()
        assert driver.table("totals")["k"] == 1002


@pytest.mark.parametrize("sender", ["outside", "agent"])
async def test_a_request_that_passes_a_record_loses_no_update(tmp_path, sender):
    shop, has_passed = Shop(), asyncio.Event()
    totals = shop.totals

    @shop.app.agent(shop.quick)
    async def add(stream):
        async for amount in stream:
            totals["k"] += amount
            has_passed.set()
            yield amount

    @shop.app.agent(shop.app.topic("calls", key_type=str, value_type=int))
    async def call(stream):
        async for _ in stream:
            await add.ask(0, key="k", delivery="at_least_once")

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await shop.feed_older_record(driver)
        await shop.has_read.wait()
        if sender == "outside":
            await add.ask(1, key="k", delivery="at_least_once")
        else:  # This record is no request, but one waits behind it.
            await driver.feed("quick", 1, key="k", timestamp=NOON)
            await driver.feed("calls", 1, key="k", timestamp=NOON)
        await has_passed.wait()
        assert await shop.finish(driver) == 1001


@any_order
async def test_a_record_continues_after_its_request_between_two_others(tmp_path, order):
    app = onceflow.App("shop", topic_partitions=1, **({"order": order} if order else {}))
    totals, has_read, may_write = app.Table("totals", default=int), asyncio.Event(), asyncio.Event()
    has_request, may_reply, replies = asyncio.Event(), asyncio.Event(), []

    @app.agent(app.topic("slow", key_type=str, value_type=int))
    async def add_slowly(stream):
        async for amount in stream:
            if amount:
                total = totals["k"]
                has_read.set()
                await may_write.wait()
                totals["k"] = total + amount
            else:
                has_request.set()
                await may_reply.wait()
            yield amount

    @app.agent(app.topic("quick", key_type=str, value_type=int))
    async def add(stream):
        async for amount in stream:
            replies.append(await add_slowly.ask(0, key="k", delivery="at_least_once"))
            totals["k"] += amount

    async with TopologyDriver(app, tmp_path) as driver:
        if order:  # After two conflicts, the table's users take turns, and are no longer checked.
            make_exclusive(app, "totals")
        await driver.feed("quick", 1, key="k")
        await has_request.wait()
        await driver.feed("slow", 1000, key="k")
        await let_others_run()
        may_reply.set()
        await has_read.wait()
        while get_runtime(app).gate.awaited_topics:  # noqa: ASYNC110 - no event marks the reply
            await asyncio.sleep(0.001)
        may_write.set()
        await driver.settle()
        assert (driver.table("totals")["k"], replies) == (1001, [0])


@any_order
async def test_a_record_whose_request_times_out_continues_between_two_others(tmp_path, order):
    app = onceflow.App("shop", topic_partitions=1, **({"order": order} if order else {}))
    totals = app.Table("totals", default=int)
    has_read = asyncio.Event()
    may_write = asyncio.Event()
    timeouts = []

    @app.agent(app.topic("slow", key_type=str, value_type=int))
    async def add_slowly(stream):
        async for amount in stream:
            total = totals["k"]
            has_read.set()
            await may_write.wait()
            totals["k"] = total + amount
            yield amount

    @app.agent(app.topic("quick", key_type=str, value_type=int))
    async def add(stream):
        async for amount in stream:
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    timeouts.append(timeout)
                    await add_slowly.ask(1000, key="k", delivery="at_least_once")
            totals["k"] += amount

    async with TopologyDriver(app, tmp_path) as driver:
        if order:
            make_exclusive(app, "totals")
        await driver.feed("quick", 1, key="k")
        await has_read.wait()
        timeouts[0].reschedule(0)
        await let_others_run()
        may_write.set()
        await driver.settle()
        assert driver.table("totals")["k"] == 1001
