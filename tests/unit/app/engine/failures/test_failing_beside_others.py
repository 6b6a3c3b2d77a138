"""A record that fails before it has sent or written anything does not affect other records."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.failures import poison_pill_search
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

CLICKS, ORDERS = 40, 300


def an_app(failing, agent=None, **options):
    """A healthy agent, and one on another topic that fails as ``failing`` says."""
    app = onceflow.App("shop", topic_partitions=2, retry_backoff_ms=1, **options)
    orders = app.topic("orders", key_type=str, value_type=int)
    clicks = app.topic("clicks", key_type=str, value_type=int)
    copies = app.topic("copies", value_type=int)
    spent = app.Table("spent", default=int, per_partition=True)
    app.added, app.tried = [], []

    @app.agent(orders)
    async def add(stream):
        async for key, cents in stream.items():
            app.added.append(cents)
            spent[key] += cents

    @app.agent(clicks, **(agent or {}))
    async def fail(stream):
        async for click in stream:
            app.tried.append(click)
            failing(app, click)
            await copies.send(value=click)

    return app


@pytest.mark.parametrize("lasts", [True, False])
async def test_an_agent_that_always_fails_aborts_no_epoch(tmp_path, lasts):
    def failing(app, click):
        if lasts or app.tried.count(click) < 3:
            raise (AttributeError if lasts else OSError)("no")

    app = an_app(failing)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(CLICKS):
            await driver.feed("clicks", number, partition=number % 2)
        for number in range(ORDERS):
            await driver.feed("orders", 1, key=str(number % 7), partition=number % 2)
        await driver.settle()
        assert len(app.added) == ORDERS, "nothing of the healthy agent was done twice"
        letters = driver.outputs("shop-dead-letter")
        copies = sorted(int(record.value) for record in driver.outputs("copies"))
        assert len(letters) == (CLICKS if lasts else 0)
        assert copies == ([] if lasts else list(range(CLICKS)))
        assert get_runtime(app).intake.poll.flight.records == 0


async def test_a_failure_ends_no_epoch(tmp_path):
    def failing(_, __):
        raise OSError("away")

    app = an_app(failing, agent={"on_error": "wait"})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 7, key="ann")
        await driver.feed("clicks", 1)
        await until(lambda: app.added and len(app.tried) > 5)
        assert get_runtime(app).inbox.commits == 0, "the others would wait for each of them"


async def test_an_agent_waits_as_long_as_its_service_is_unavailable(tmp_path):
    away = [True]

    def failing(_, __):
        if away[0]:
            raise OSError("no route to the price service")

    app = an_app(failing, agent={"on_error": "wait"}, retries_max=0)
    runtime = get_runtime(app)
    async with TopologyDriver(app, tmp_path) as driver:
        for number in range(CLICKS):
            await driver.feed("clicks", number, partition=0)
        await until(lambda: len(app.tried) > 5)
        assert set(app.tried) == {0}, "the records behind it wait"
        await driver.feed("orders", 7, key="ann", partition=0)
        await until(lambda: app.added == [7])
        runtime.measure()
        [why] = [
            row.why for row in runtime.status._build_partition_rows() if "retrying since" in row.why
        ]
        assert "fail has been retrying since" in why
        away[0] = False
        await driver.settle()
        assert sorted(int(record.value) for record in driver.outputs("copies")) == [*range(CLICKS)]
        assert driver.outputs("shop-dead-letter") == []
    assert app.added == [7]


@pytest.mark.parametrize("wrong", [{"retries_max": -1}, {"retry_backoff_ms": "1s"}])
def test_an_invalid_retry_count_is_rejected(wrong):
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        an_app(print, agent=wrong)


async def test_one_agent_may_be_tried_more_often_than_the_others(tmp_path):
    def failing(app, click):
        if app.tried.count(click) <= 7:
            raise OSError("away")

    app = an_app(failing, agent={"retries_max": 7})
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("clicks", 1)
        await driver.settle()
        assert len(app.tried) == 8
        assert [record.value for record in driver.outputs("copies")] == [b"1"]


def an_app_with_aborts():
    """An agent that waits for ``answers``, and one whose failures cost the attempt."""
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1)
    orders = app.topic("orders", key_type=str, value_type=int)
    clicks = app.topic("clicks", key_type=str, value_type=int)
    seen = app.Table("seen", default=int)
    app.answers, app.added, app.tried = asyncio.Event(), [], []

    @app.agent(orders)
    async def add(stream):
        async for cents in stream:
            await app.answers.wait()
            app.added.append(cents)

    @app.agent(clicks)
    async def fail(stream):
        async for click in stream:
            app.tried.append(click)
            seen["clicks"] += 1
            raise AttributeError(click)

    return app


async def test_the_retry_of_a_single_record_waits_until_other_partitions_have_caught_up(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(poison_pill_search, "_LOST_S_MAX", -1)
    app = an_app_with_aborts()

    @app.agent(app.topic("bulk", value_type=int))
    async def collect(stream):
        async for _ in stream.take(2, within=3600):
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("bulk", 1)
        await driver.feed("clicks", 1)
        await until(lambda: get_runtime(app).intake.isolation.plan)
        for _ in range(5):
            await asyncio.sleep(0.02)
            await driver._commit_current_epoch()
        assert app.tried == [1]
        await driver.feed("bulk", 2)
        await driver.settle()
        assert app.tried == [1] * 4
        assert len(driver.outputs("shop-dead-letter")) == 1


async def test_an_abort_does_not_fetch_buffered_records_again(tmp_path):
    app = an_app_with_aborts()
    orders, clicks = Partition("orders", 0), Partition("clicks", 0)
    async with TopologyDriver(app, tmp_path) as driver:
        poll = get_runtime(app).intake.poll
        begun = {each: poll._started[each][1] for each in (orders, clicks)}
        app.answers.set()
        await driver.feed("orders", 7)
        await until(lambda: app.added)
        await driver.feed("clicks", 1)
        await until(lambda: len(app.added) == 2)
        await driver.settle()
        assert app.added == [7, 7], "it was processed again after the abort"
        assert poll._started[orders][1] == begun[orders]
        assert poll._started[clicks][1] != begun[clicks], "the suspect takes no room"
        assert poll.flight.records == 0


async def test_a_record_that_fails_while_the_epoch_ends_waits_for_its_next_attempt(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=60_000)
    clicks = app.topic("clicks", key_type=str, value_type=int)
    answers, tried = asyncio.Event(), []

    @app.agent(clicks)
    async def ask(stream):
        async for click in stream:
            tried.append(click)
            await answers.wait()
            raise OSError("away")

    gate = get_runtime(app).gate
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("clicks", 1)
        await until(lambda: tried)
        ending = asyncio.ensure_future(driver._commit_current_epoch())
        await until(lambda: gate.closed)
        answers.set()
        await ending
        assert tried == [1]
