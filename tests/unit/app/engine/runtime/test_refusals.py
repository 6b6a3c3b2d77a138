"""A diagnostic of severity error stops a worker before it has any effect, without strict mode."""

import asyncio
import json
from contextlib import nullcontext, suppress

import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000


def create_app(**settings):
    app = onceflow.App("shop", topic_partitions=1, **settings)
    return app, *(app.topic(name, value_serializer="json") for name in ("orders", "refunds", "out"))


def read_outputs(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


@pytest.mark.parametrize("reaction", ["nothing", "send", "send at least once", "raise"])
async def test_an_agent_that_catches_a_refusal_has_no_effect(tmp_path, reaction):
    app, orders, _, out = create_app(on_error="dead_letter", retries_max=0)

    @app.agent(orders)
    async def bill(stream):
        async for cents in stream:
            with suppress(ConfigError):
                get_context(app).diagnostics.refuse(DiagnosticKind.AGENT_REPLACED, meaning="wrong")
            if reaction == "raise":
                raise ValueError(cents)
            if reaction != "nothing":
                delivery = "exactly_once" if reaction == "send" else "at_least_once"
                await out.send(value=cents, delivery=delivery)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1)
        with pytest.raises(ConfigError, match="agent_replaced: wrong"):
            await driver.settle()
    assert driver.outputs("out") == driver.outputs("shop-dead-letter") == []
    assert not any(get_runtime(app).inbox.machine.committed_offsets.values())


def create_agents_in_a_loop(**settings):
    app, *topics, out = create_app(**settings)
    for topic in topics:

        @app.agent(topic)
        async def forward(stream):
            async for cents in stream:
                await out.send(value=cents)

    return app


async def test_agents_with_one_name_are_refused_at_the_start(tmp_path):
    with pytest.raises(ConfigError, match=r"agent_replaced:.*forward.*its own name="):
        async with TopologyDriver(create_agents_in_a_loop(), tmp_path):
            pass


async def test_a_silenced_error_stops_nothing(tmp_path):
    app = create_agents_in_a_loop(ignore_diagnostics=["agent_replaced"])
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("refunds", 1)
        await driver.settle()
        assert (read_outputs(driver), driver.diagnostics) == ([1], [])


async def open_stream_after(directory, earlier, *, is_view=False):
    """Let a task copy a topic that an agent already reads, and return what the task has sent."""
    app, orders, _, out = create_app()

    @app.agent(orders)
    async def bill(stream):
        async for _ in stream:
            pass

    async def copy():
        async for cents in orders.stream():
            await out.send(value=cents)

    async with TopologyDriver(app, directory) as driver:
        for cents in earlier:
            await driver.feed("orders", cents)
        await driver.settle()
        task = asyncio.create_task(copy()) if is_view else app.add_future(copy())
        await asyncio.sleep(0)
        try:
            await driver.feed("orders", 2)
            await driver.settle()
        finally:
            task.cancel()
            await asyncio.wait([task])
        return read_outputs(driver)


async def test_a_stream_that_has_missed_records_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="subscribed_late:orders"):
        await open_stream_after(tmp_path, [1])


async def test_a_late_stream_that_has_missed_nothing_runs(tmp_path):
    assert await open_stream_after(tmp_path, []) == [2]


async def test_a_web_view_may_follow_a_topic_from_its_request_on(tmp_path):
    assert await open_stream_after(tmp_path, [1], is_view=True) == [2]


class Basket(list):
    def take(self):
        return self.pop()


@pytest.mark.parametrize("reads_lists", [False, True])
async def test_timers_are_refused_only_behind_a_sender_that_does_read_lists(tmp_path, reads_lists):
    app, orders, _, out = create_app()
    timers = app.Timers("due", on_due=print)

    def read(stream):
        return stream.take(2, within=0.01) if reads_lists else stream

    @app.agent(orders)
    async def forward(stream):
        async for items in read(stream):
            await out.send(value=Basket(items).take())

    @app.agent(out)
    async def schedule(stream):
        async for item in stream:
            timers.set(item, NOON)

    with pytest.raises(ConfigError, match="order_not_kept") if reads_lists else nullcontext():
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed("orders", ["tea"])
            await driver.settle()
    assert read_outputs(driver) == ["tea"] * (not reads_lists)


async def test_agents_with_different_partition_counts_may_share_a_helper(tmp_path):
    app = onceflow.App("shop")
    totals = app.Table("totals", default=int, partitions=1)
    visits = app.Table("visits", default=int, partitions=2)

    def count(kind, key):
        (totals if kind == "total" else visits)[key] += 1

    async def read(stream):
        async for key, kind in stream.items():
            count(kind, key)

    for name, partitions in ("total", 1), ("visit", 2):
        topic = app.topic(name, key_type=str, value_serializer="json", partitions=partitions)
        app.agent(topic, name=name)(read)
    async with TopologyDriver(app, tmp_path) as driver:
        for name in "total", "visit":
            await driver.feed(name, name, key="ann")
        await driver.settle()
        assert driver.table("totals") == driver.table("visits") == {"ann": 1}


def create_app_with_hidden_edge():
    """Refunds reach the table only if they are not zero, and nothing announces that."""
    app, orders, refunds, out = create_app(commit_records=4, run_records=2, in_flight_records=4)
    totals = app.Table("totals", default=int)
    hidden = iter(lambda: totals, None)

    @app.agent(orders)
    async def add(stream):
        async for key, cents in stream.items():
            totals[key] += cents

    @app.agent(refunds)
    async def subtract(stream):
        async for key, cents in stream.items():
            if cents:
                table = next(hidden)
                table[key] -= cents
                await out.send(value=table[key])

    return app


async def test_an_edge_that_a_backlog_reveals_too_late_is_refused(tmp_path):
    async with TopologyDriver(create_app_with_hidden_edge(), tmp_path) as driver:
        await driver.feed("orders", 10, key=b"ann", timestamp=NOON + 100)
        for at in range(40):
            await driver.feed("refunds", int(at == 39), key=b"ann", timestamp=NOON + at)
        with pytest.raises(ConfigError, match=r"edge_observed_late:totals.*uses="):
            await driver.settle()
    assert read_outputs(driver) == []


async def test_an_edge_that_a_late_record_reveals_is_not_refused(tmp_path):
    async with TopologyDriver(create_app_with_hidden_edge(), tmp_path) as driver:
        await driver.feed("orders", 10, key=b"ann", timestamp=NOON + 100)
        await driver.settle()
        await driver.feed("refunds", 1, key=b"ann", timestamp=NOON)
        await driver.settle()
        assert (read_outputs(driver), driver.diagnostics) == ([9], [])
