"""A bounded run closes all windows in a few epochs, with the same results as closing them second by
second.
"""

from __future__ import annotations

import asyncio
import json
from operator import add
from random import Random

import pytest

import onceflow
from harness.driver.event_time_scenarios import commit_at_random_times
from onceflow.decisions.event_time.end_of_input import (
    WindowClosingTargetWatermark,
    WorkerExitCondition,
)
from onceflow.engine.runtime import stop_at_end_of_input
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver

SEEDS = 6
TOPICS = "counted", "visited", "rung", "summed", "late"


class BySeconds(WindowClosingTargetWatermark):
    """Waits after each second in which anything is told."""

    def limit_after_callback(self, due_ms, sent_to):
        """Take it for something that is to be read."""
        super().limit_after_callback(due_ms, [*sent_to, *self.awaited])


def make_app(seed):
    """Count clicks and visits, tell some of them into sums: directly, by a topic, by timers."""
    random = Random(seed)
    app = onceflow.App("closing", topic_partitions=3)
    again = app.topic("again", key_type=str, value_serializer="json")
    results = {name: app.topic(name, key_type=str, value_serializer="json") for name in TOPICS}
    share, past_s = random.choice((0, 3, 10)), random.choice((-50, 0, 7))

    async def counted(key, count):
        await results["counted"].send(key=key[0], value=[key[1][0], count])
        if (key[1][0] + count) % 10 < share:
            await again.send(key=key[0], value=count, timestamp=key[1][1])
        sums[key[0]] += 1000

    async def visited(key, count):
        await results["visited"].send(key=key[0], value=[*key[1], count])
        bells.set(key[0], at=key[1][1] + past_s, value=count)

    async def rung(key, value):
        await results["rung"].send(key=key, value=value)
        sums[key] += 1_000_000

    async def summed(key, total):
        await results["summed"].send(key=key[0], value=[key[1][0], total])

    counts = app.Table("counts", default=int, on_window_close=counted, late=results["late"])
    counts = counts.tumbling(random.choice((3, 10)), grace=random.choice((0, 20)))
    visits = app.Table("visits", default=int, on_window_close=visited, late=results["late"])
    visits = visits.session(random.choice((5, 30)), merge=add, grace=10)
    bells = app.Timers("bells", on_due=rung)
    sums = app.Table("sums", default=int, on_window_close=summed, late=results["late"])
    sums = sums.tumbling(random.choice((20, 60)), grace=60)

    @app.agent(app.topic("clicks", key_type=str, value_serializer="json"))
    async def click(stream):
        async for event in stream.events():
            counts[event.key] += 1
            visits[event.key] += 1

    @app.agent(again)
    async def collect(stream):
        async for event in stream.events():
            sums[event.key] += event.value

    return app


async def closed(seed, directory):
    """Close what some clicks have left; returns results by key, and at how many clocks it waited.

    Not the number of epochs: others end meanwhile, and more of them on a busy machine.
    """
    app, random = make_app(seed), Random(seed)
    async with TopologyDriver(app, directory, settle_s=60) as driver:
        for _ in range(60):
            at_s = 10_000 + random.random() * 8  # nothing closes before the end
            for later in random.choice(((0,), (0, 4), (0, 4, 8, 12))):
                await driver.feed("clicks", 1, key=random.choice("abcdef"), timestamp=at_s + later)
        runtime = get_runtime(app)
        await driver.settle()
        runtime.bounded_run.until, clocks_ms = WorkerExitCondition.CLOSED, set()
        clocks = runtime.tasks.watermarks
        closed_to = clocks.cap_watermarks
        clocks.cap_watermarks = lambda clock_ms: (clocks_ms.add(clock_ms), closed_to(clock_ms))
        committing = asyncio.create_task(commit_at_random_times(driver, random))
        await runtime.bounded_run.run_to_end()
        committing.cancel()
        found = {}
        for topic in TOPICS:
            for each in driver.outputs(topic):
                found.setdefault((topic, each.key), []).append(json.loads(each.value))
        assert not any(len(driver.table(name)) for name in ("counts", "visits", "bells", "sums"))
        return found, len(clocks_ms)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_results_match_closing_second_by_second(seed, tmp_path, monkeypatch):
    monkeypatch.setattr(stop_at_end_of_input, "POLL_S", 0.001)
    monkeypatch.setattr(
        "onceflow.engine.event_time.window_and_timer_callbacks.CLOSING_S_MAX", 3600.0
    )
    with monkeypatch.context() as by_seconds:
        by_seconds.setattr(stop_at_end_of_input, "WindowClosingTargetWatermark", BySeconds)
        expected, steps = await closed(seed, tmp_path / "many")
    found, fewer = await closed(seed, tmp_path / "few")
    assert found == expected
    assert sum(map(len, found.values())) > 20
    assert fewer < steps
    for bound, value in (
        ("punctuation.window_closing.EXPIRED_ROWS_PER_EPOCH", (1, 3, 99)[seed % 3]),
        ("stores.window_expiry.EXPIRED_ROWS_PER_EPOCH", (2, 7)[seed % 2]),
        ("event_time.window_and_timer_callbacks.CLOSING_S_MAX", seed % 5 > 0),
    ):
        monkeypatch.setattr(f"onceflow.engine.{bound}", value)
    assert (await closed(seed, tmp_path / "small"))[0] == expected
