"""Records that an application sends to itself inherit the event time of their input and the
watermark of their sources.
"""

from __future__ import annotations

import json

import pytest

import onceflow
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000.0


def told(driver):
    return [json.loads(each.value) for each in driver.outputs("hours")]


def make_app(by):
    """Count orders per minute, and minutes with orders per hour, by way of a topic."""
    app = onceflow.App("steps", topic_partitions=1)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    minutes = app.topic("minutes", key_type=str, value_serializer="json")
    hours = app.topic("hours", key_type=str, value_serializer="json")

    async def tell_minute(window, count):
        await minutes.send(key=window[0], value=count)

    async def tell_hour(window, found):
        await hours.send(key=window[0], value=[window[1][0] - NOON, found])

    minute = app.Table("minute", default=int, on_window_close=tell_minute).tumbling(60, grace=10)
    hour = app.Table("hour", default=int, on_window_close=tell_hour, late="late")
    hour = hour.tumbling(3600, grace=0)

    @app.agent(orders)
    async def count(stream):
        async for event in stream.events():
            if by == "window":
                minute[event.key] += 1
            elif by == "send":
                await minutes.send(key=event.key, value=1)
            else:
                await minutes.send_batch([1], keys=[event.key])

    @app.agent(minutes)
    async def add(stream):
        async for event in stream.events():
            hour[event.key] += event.value

    return app


@pytest.mark.parametrize("by", ["window", "send", "batch"])
@pytest.mark.parametrize("is_kept", [True, False])
async def test_windows_of_results_have_the_time_of_the_results(tmp_path, by, is_kept):
    app = make_app(by)
    async with TopologyDriver(app, tmp_path) as driver:
        if not is_kept:
            get_runtime(app).topic_creator.cache_topic_limits(
                {"minutes": {"retention.ms": "7200000"}}
            )
        for minute in (1, 30, 59, 61, 119, 121, 185):
            await driver.feed("orders", 1, key="a", timestamp=NOON + 60 * minute)
            await driver.settle()
        assert told(driver)[:2] == [[0, 3], [3600, 2]]
        for each in driver.outputs("minutes"):
            is_present = each.timestamp > NOON + 86_400
            assert is_present == (not is_kept)
            assert bool(each.headers) == (not is_kept)
        await driver.advance(3600)
        assert told(driver) == [[0, 3], [3600, 2], [7200, 1], [10800, 1]]
        assert not driver.outputs("late")


async def test_an_input_with_a_far_future_timestamp_fails_no_agent(tmp_path):
    """Kafka takes no timestamp that is hours ahead, so the time goes into the header."""
    app = make_app("send")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 1, key="a", timestamp=wall_ms() / 1000 + 86_400)
        await driver.settle()
        [sent] = driver.outputs("minutes")
        assert [name for name, _ in sent.headers] == ["onceflow-event-time"]
        assert not driver.outputs("steps-dead-letter")
