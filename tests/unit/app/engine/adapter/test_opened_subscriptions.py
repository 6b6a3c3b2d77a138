"""A stream that an agent opens itself gets each record of a shared topic once, despite aborts."""

import asyncio

import pytest

import onceflow
from onceflow.engine.adapter import opened_subscriptions
from onceflow.testing import TopologyDriver


class Shop:
    def __init__(self, style, failing):
        self.app = app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1)
        self.orders, self.failures, self.tasks = app.topic("orders"), [failing] * 2, []
        self.outside = self.orders.stream() if style == "created_outside" else None
        app.agent(app.topic("other"), name="charge")(getattr(self, style))
        app.agent(self.orders, name="ship")(self.ship)

    async def copy(self, stream, output="charged"):
        async for number in stream:
            await self.app.send(output, value=number)
            if number == 1 and output in self.failures:
                raise OSError(self.failures.pop())

    async def ship(self, stream):
        await self.copy(stream, "shipped")

    async def direct(self, _):
        await self.copy(self.orders.stream())

    async def after_a_wait(self, _):
        await asyncio.sleep(0.02)
        await self.copy(self.app.topic("orders").stream())

    async def created_outside(self, _):
        await self.copy(self.outside)

    async def gathered(self, stream):
        await asyncio.gather(self.copy(self.orders.stream()), self.copy(stream))

    async def in_the_background(self, stream):
        self.tasks.append(asyncio.create_task(self.copy(self.orders.stream())))
        await self.copy(stream)

    async def regrouped(self, _):
        await self.copy(self.orders.stream().group_by(str, name="all"))

    async def only_once(self, stream):
        await self.copy(self.orders.stream() if len(self.failures) == 2 else stream)

    async def run(self, directory):
        async with TopologyDriver(self.app, directory) as driver:
            for numbers in ([0, 1, 2], [3]):
                for number in numbers:
                    await driver.feed("orders", number)
                await driver.settle()
            for task in self.tasks:
                task.cancel()
            await asyncio.gather(*self.tasks, return_exceptions=True)
            return [[int(e.value) for e in driver.outputs(name)] for name in ("charged", "shipped")]


@pytest.mark.parametrize("failing", ["charged", "shipped"])
@pytest.mark.parametrize(
    "style",
    ["direct", "after_a_wait", "created_outside", "gathered", "in_the_background", "regrouped"],
)
async def test_the_next_instance_continues_the_subscription(tmp_path, style, failing):
    assert await Shop(style, failing).run(tmp_path) == [[0, 1, 2, 3]] * 2


async def test_a_subscription_that_is_not_opened_again_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(opened_subscriptions, "SET_UP_S_MAX", 0.01)
    assert await Shop("only_once", "shipped").run(tmp_path) == [[], [0, 1, 2, 3]]
