"""Sends, queries and table operations work from other threads, and never harm the worker."""

from __future__ import annotations

import asyncio
import operator
from concurrent.futures import ThreadPoolExecutor

import faust
import pytest

import onceflow
from onceflow.engine.execution import cross_thread_calls
from onceflow.engine.execution.cross_thread_calls import WrongThreadError
from onceflow.errors import ApplicationEnded, OutsideRecord, SerializationError
from onceflow.testing import TopologyDriver


def an_app():
    app = onceflow.App("threads", topic_partitions=1, retry_backoff_ms=1)
    return app, app.topic("orders", key_type=str), app.topic("out", key_type=str)


def idle(app, topic):
    @app.agent(topic)
    async def read(stream):
        async for _ in stream:
            pass

    return read


def elsewhere(function):
    """Run a coroutine function on a new loop in another thread, as a synchronous view does."""

    async def main():
        return await function()

    return asyncio.to_thread(asyncio.run, main())


async def committing(driver, work):
    task = asyncio.ensure_future(work)
    async with asyncio.timeout(20):
        while not task.done():
            await driver.settle()
            await asyncio.wait([task], timeout=0.005)
    return task.result()


def values(driver, topic="out"):
    return [each.value for each in driver.outputs(topic)]


async def test_sends_are_committed_although_the_loop_of_their_caller_is_closed(tmp_path):
    app, orders, out = an_app()
    agent = idle(app, orders)

    async def soon():
        out.send_soon(value=4)

    async with TopologyDriver(app, tmp_path) as driver:
        first = await elsewhere(lambda: out.send(value=1))
        await elsewhere(lambda: app.send("out", value=2))
        await elsewhere(lambda: out.send_batch([3]))
        await elsewhere(soon)
        await asyncio.to_thread(lambda: out.send_soon(value=5))
        await elsewhere(lambda: agent.cast(6))
        await driver.settle()
        assert values(driver) == [b"1", b"2", b"3", b"4", b"5"]
        assert len(values(driver, "orders")) == 1
        assert (await elsewhere(lambda: first)).topic == "out"


async def test_a_caller_on_another_loop_awaits_the_commit_and_gets_errors(tmp_path):
    app, orders, out = an_app()
    idle(app, orders)

    async def view():
        with pytest.raises(SerializationError):
            await out.send(value=object())
        done, _ = await asyncio.wait([await out.send(value=n) for n in range(3)])
        return sorted(each.result().offset for each in done)

    async with TopologyDriver(app, tmp_path) as driver:
        assert len(set(await committing(driver, elsewhere(view)))) == 3


async def test_lookups_requests_and_channels_work_from_another_loop(tmp_path):
    app, orders, _ = an_app()
    seen, channel, got = app.Table("seen", default=int), app.channel(), []

    @app.agent(orders)
    async def double(stream):
        async for number in stream:
            seen["all"] += 1
            yield number * 2

    @app.agent(channel)
    async def listen(stream):
        async for value in stream:
            got.append(value)  # noqa: PERF401 - the stream never ends

    async def view():
        await channel.send(value="hello")
        mapped = sorted([each async for each in double.map([2, 3])])
        answers = await double.ask(1), mapped, await double.join([4, 5])
        return *answers, (await seen.lookup("all")).value

    async with TopologyDriver(app, tmp_path) as driver:
        assert await committing(driver, elsewhere(view)) == (2, [4, 6], [8, 10], 5)
        assert got == ["hello"]


async def test_callers_get_an_error_when_the_application_stops(tmp_path):
    app, orders, out = an_app()
    idle(app, orders)
    async with TopologyDriver(app, tmp_path):
        waiting = asyncio.ensure_future(
            elsewhere(lambda: app.transport.runtime.gate.loop.run(hang))
        )
        await asyncio.sleep(0.05)
    with pytest.raises(ApplicationEnded, match="has stopped"):
        await waiting
    with pytest.raises(ApplicationEnded, match="has stopped"):
        await elsewhere(lambda: out.send(value=1))
    with pytest.raises(ApplicationEnded, match="has stopped"):
        await out.send(value=1)


async def hang():
    await asyncio.Event().wait()


async def test_a_call_fails_without_effect_if_the_worker_waits_for_its_thread(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(cross_thread_calls, "START_S_MAX", 0.02)
    app, orders, out = an_app()
    idle(app, orders)
    async with TopologyDriver(app, tmp_path) as driver:
        with ThreadPoolExecutor() as pool:
            for call in (lambda: asyncio.run(out.send(value=1)), lambda: out.send_soon(value=1)):
                with pytest.raises(OutsideRecord, match="is blocked"):
                    pool.submit(call).result()
        await driver.settle()
        assert values(driver) == []


def add(table):
    table["ann"] += 1


def windowed(kind, *args, **options):
    return lambda app: getattr(app.Table("t", default=int), kind)(*args, **options)


def in_window(table):
    return table["ann"].current()


async def never(*_):
    raise AssertionError


TABLES = {
    "plain": (lambda app: app.Table("t", default=int), add, lambda t: dict(t.items())["ann"]),
    "global": (lambda app: app.GlobalTable("t", default=int), add, lambda t: t["ann"]),
    "tumbling": (windowed("tumbling", 60), add, in_window),
    "with grace": (windowed("tumbling", 60, grace=5), add, in_window),
    "sliding": (windowed("sliding", 60, merge=operator.add), add, in_window),
    "session": (windowed("session", 60, merge=operator.add), add, in_window),
    "set": (
        lambda app: app.SetTable("t"),
        lambda t: t["ann"].add(len(t["ann"])),
        lambda t: len(t["ann"]),
    ),
    "timers": (
        lambda app: app.Timers("t", on_due=never),
        lambda t: t.set(str(len(t)), 2e9),
        len,
    ),
}


@pytest.mark.parametrize("kind", TABLES)
async def test_a_thread_that_works_for_a_record_has_its_effects_in_the_transaction(tmp_path, kind):
    make, write, read = TABLES[kind]
    app, orders, out = an_app()
    table, failed = make(app), []

    def work():
        write(table)
        asyncio.run(out.send(value=read(table)))

    @app.agent(orders)
    async def count(stream):
        async for number in stream:
            await asyncio.to_thread(work)
            if number == 1 and not failed:
                failed.append(number)
                raise ValueError(number)

    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(3):
            await driver.feed(orders, number, key="ann", timestamp=1_700_000_000)
        await driver.settle()
        assert values(driver) == [b"1", b"2", b"3"]


async def test_a_thread_acknowledges_records_and_is_rejected_direct_access(tmp_path):
    app, orders, _ = an_app()
    table, refused = app.Table("t"), []

    def work():
        with pytest.raises(WrongThreadError, match="another thread") as raised:
            table.part_for_write()
        refused.append(raised.value)
        faust.current_event().ack()

    @app.agent(orders)
    async def read(stream):
        async for _ in stream.noack():
            await asyncio.to_thread(work)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, 1)
        await driver.settle()
    assert len(refused) == 1
