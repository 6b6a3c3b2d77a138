"""Results of async calls: their reuse after an abort, and their memory use."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import deque
from dataclasses import dataclass, field

import faust
import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.execution.async_io_results import AsyncCallResult, estimate_memory_bytes
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

MIB = 1024 * 1024


class Customer(faust.Record):
    discounts: list


@dataclass
class Account:
    discounts: list = field(default_factory=lambda: [10])


NOBODY = Account()


def an_app(function, agent=None, **settings):
    """Return an app whose agent takes a discount out of each result, and fails once."""
    app = onceflow.App("priced", topic_partitions=1, retry_backoff_ms=1, **settings)
    orders = app.topic("orders", value_serializer="json")
    priced = app.topic("priced", value_serializer="json")
    failing = {3}

    @app.agent(orders, ahead=function, **(agent or {}))
    async def price(stream):
        async for order, result in stream:
            discounts = getattr(result, "discounts", result)
            await priced.send(value=100 - sum(discounts))
            if isinstance(discounts, list):
                discounts.clear()
            if order in failing:
                failing.discard(order)
                raise OSError("once")

    return app, orders


def lacking(app):
    """The partitions whose calls wait for room."""
    [agent] = get_runtime(app).intake.calls.agents.values()
    return agent.scheduler.blocked_partitions


def values(driver):
    return [json.loads(each.value) for each in driver.outputs("priced")]


RESULTS = {
    "a list": lambda: [10],
    "a record": lambda: Customer(discounts=[10]),
    "an object": Account,
    "an iterator": lambda: iter([10]),
    "a generator, which cannot be copied": lambda: (each for each in [10]),
}


@pytest.mark.parametrize("kind", RESULTS)
@pytest.mark.parametrize("agent", [{}, {"batch": 3}, {"in_order": "key"}])
async def test_an_agent_gets_a_result_again_as_the_call_returned_it(tmp_path, kind, agent):
    called = []

    async def discounts(order):
        called.append(order)
        return [RESULTS[kind]() for _ in order] if "batch" in agent else RESULTS[kind]()

    app, orders = an_app(discounts, agent)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(b"k", n) for n in range(6)])
        await driver.settle()
        assert values(driver) == [90] * 6
        if "batch" not in agent:
            again = [0, 1, 2, 3] if "generator" in kind else []
            assert sorted(called) == sorted([*range(6), *again])


def test_an_object_that_was_not_changed_stays_the_same_one():
    result = AsyncCallResult(NOBODY, 0)
    assert result.get_unmodified_value() is result.get_unmodified_value() is NOBODY
    NOBODY.discounts.append(5)
    assert result.get_unmodified_value() == Account([10])
    NOBODY.discounts.pop()


async def test_results_behind_a_slow_call_take_a_bounded_share_of_memory(tmp_path):
    turn, called = asyncio.Event(), []

    async def page(order):
        called.append(order)
        await (turn.wait() if order == 0 else asyncio.sleep(0))
        return [order, bytes(MIB // 10)]

    app = onceflow.App("paged", topic_partitions=1, in_flight_bytes=MIB, commit_bytes=MIB)
    orders, seen = app.topic("orders", value_serializer="json"), []

    @app.agent(orders, ahead=page, at_once=4)
    async def read(stream):
        async for order, (number, _) in stream:
            seen.append((order, number))

    calls = get_runtime(app).intake.calls
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(100)])
        await until(lambda: lacking(app))
        assert 6 <= len(called) <= 14
        turn.set()
        await driver.settle()
        assert called == [*range(100)]
        assert seen == [(n, n) for n in range(100)]
        assert calls.budget.free_bytes == 2 * MIB


async def test_an_agent_that_needs_more_results_than_the_memory_limit_allows_gets_them(tmp_path):
    """A list of results has to be complete before the agent can finish any of them."""

    async def page(_):
        return bytes(MIB)

    app = onceflow.App("listed", topic_partitions=1, in_flight_bytes=MIB)
    orders, sizes = app.topic("orders", value_serializer="json"), []

    @app.agent(orders, ahead=page, at_once=1)
    async def read(stream):
        async for pages in stream.take(10, within=3600):
            sizes[:] = [len(pages)]

    calls = get_runtime(app).intake.calls
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(10)])
        await until(lambda: sizes)
        assert sizes == [10]
        assert calls.budget.free_bytes < 0
        await driver.settle()
        assert calls.budget.free_bytes == 2 * MIB


async def test_a_slow_agent_applies_backpressure_to_its_calls(tmp_path):
    turn, called = asyncio.Event(), []

    async def page(order):
        called.append(order)
        return bytes(MIB)

    app = onceflow.App("slow", topic_partitions=1, in_flight_bytes=MIB)
    orders = app.topic("orders", value_serializer="json")

    @app.agent(orders, ahead=page, at_once=1)
    async def read(stream):
        async for _ in stream:
            await turn.wait()

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(orders, [(None, n) for n in range(50)])
        await until(lambda: lacking(app))
        for _ in range(100):
            await asyncio.sleep(0)
        assert len(called) <= 4
        turn.set()
        await driver.settle()
        assert called == [*range(50)]


def test_memory_estimate_excludes_shared_objects():
    lock = threading.Lock()
    shared = [bytes(MIB)]
    pages = [{"number": n, "page": bytes(MIB)} for n in range(3)]
    assert 3 * MIB < estimate_memory_bytes(pages) < 3.1 * MIB
    assert estimate_memory_bytes([{"shared": shared, "lock": lock}]) < 1000
    assert estimate_memory_bytes([None, 1, "text"]) < 1000
    many = deque({"key": str(n), "values": [float(n)] * 3} for n in range(100_000))
    assert 25 * MIB < estimate_memory_bytes([many]) < 60 * MIB
