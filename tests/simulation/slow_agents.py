"""Slow agents beside a counter, slow set-ups and lifespans, for `test_slow_agents`."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager
from functools import partial

import onceflow
from onceflow.environment import env
from simulation import outbox_recovery


class SlowShop(outbox_recovery.Shop):
    async def before_count(self, n):
        """Do nothing. A scenario can replace this, to slow down the counter."""

    def deploy(self, classify, records, *, is_merged=False, concurrency=1, **settings):
        def make_app():
            app = onceflow.App("shop", topic_partitions=8, **settings)
            source, counts = app.topic("in"), app.Table("counts", default=int)
            # Without transient=(), a timeout would count as an outage.
            timed = {"transient": ()} if is_merged else {}
            uses = {"uses": [counts], "order": "time", **timed} if is_merged else {}
            app.agent(source, sink=[app.topic("out")], concurrency=concurrency, **uses)(classify)

            async def count(stream):
                async for key, n in stream.items():
                    if "in" in stream.channel.topics:
                        await before_count(n)
                    counts[key] += 1
                    on_count()

            app.agent(source, **timed)(count)
            if is_merged:
                app.agent(app.topic("other"), name="other")(count)
            return app

        self.records, self.counted = records, asyncio.Event()
        on_count, before_count = self.counted.set, self.before_count
        for topic in ("in", "other", "out"):
            self.kafka.create_topic(topic, 8)
        for n in range(records):
            for topic in ("in", "other"):
                self.kafka.append(topic, b"%d" % n, b"%d" % n)
            self.sleep(0.002)
        self.worker = self.simulation.add_worker(make_app)
        self.worker.start()

    def expect_results(self, timeout_s):
        self.wait(lambda: len(self.kafka.records("out")) >= self.records, timeout_s)
        found = sorted(json.loads(each.value) for each in self.kafka.records("out"))
        assert found == [*range(self.records)], found
        assert not self.simulation.problems, self.simulation.problems
        assert not self.events["stands_still"]


def slow_calls(shop, *, call_s=3, records=32, fast=0, repeats=0, **options):
    calls = []

    async def classify(stream):
        async for n in stream:
            calls.append(n)
            await asyncio.sleep(call_s if len(calls) > fast else 0)
            yield n

    shop.deploy(classify, records, **options)
    shop.expect_results(records * call_s + 40)
    assert len(calls) <= records + repeats, len(calls)


def merged_times(shop, *, first_s=10, second_s=10, slow=(1,), failed=(1,), **settings):
    """Two merged agents take turns on the ``slow`` records; the timeout is 15 s."""

    async def classify(stream):
        async for n in stream:
            await asyncio.sleep(first_s * (n in slow))
            yield n

    shop.before_count = lambda n: asyncio.sleep(second_s * (n in slow))
    shop.deploy(classify, 6, is_merged=True, retries_max=1, **settings)
    shop.expect_results(150)
    letters = shop.kafka.records("shop-dead-letter")
    assert sorted(json.loads(each.value) for each in letters) == [*failed], letters
    assert all("merged agents" in str(each.headers) for each in letters), letters


def slow_lists(shop):
    async def classify(stream):
        async for numbers in stream.take(100, within=600):
            await asyncio.sleep(3)
            for n in numbers:
                yield n

    shop.deploy(classify, 24)
    shop.expect_results(120)


def slow_set_up(shop, *, load_s=30, failures=0, loads=1):
    begun, errors = [], [OSError("unavailable")] * failures

    async def classify(stream):
        begun.append(True)
        await asyncio.sleep(load_s)
        async for n in stream:
            yield n
            if errors:
                raise errors.pop()

    shop.deploy(classify, 6)
    shop.expect_results(loads * load_s + 15)
    assert len(begun) == loads, begun


def set_up_that_waits_for_the_counter(shop):
    async def classify(stream):
        await shop.counted.wait()
        async for n in stream:
            yield n

    shop.deploy(classify, 6)
    shop.expect_results(10)


def _deploy_with_lifespan(shop, load):
    steps = []

    @asynccontextmanager
    async def lifespan(app):
        steps.append(app.conf.id)
        try:
            await load()
            yield
        finally:
            steps.append("closed")

    async def classify(stream):
        steps.append("agent")
        try:
            async for n in stream:
                yield n
        finally:
            steps.append("agent ended")

    shop.deploy(classify, 6, lifespan=lifespan)
    return steps


def long_lifespan(shop):
    async def load():
        await asyncio.sleep(200)
        env.sleep(200)  # It blocks the event loop.

    steps = _deploy_with_lifespan(shop, load)
    shop.sleep(390)
    assert steps == ["shop"]
    assert shop.get_unready_reasons() == ["warming_up"]
    assert not shop.worker.runtime.context.health.check_liveness().document["reasons"]
    assert shop.worker.runtime.intake.poll is None
    shop.expect_results(30)
    shop.stop()
    assert steps == ["shop", "agent", "agent ended", "closed"], steps


def terminated_lifespan(shop):
    steps = _deploy_with_lifespan(shop, partial(asyncio.sleep, 600))
    shop.sleep(5)
    shop.stop()
    assert (steps, shop.worker.exits[0].code) == (["shop", "closed"], 0)


def failed_lifespan(shop):
    async def load():
        raise OSError("no model")

    shop.simulation.is_expected_exit = lambda ended: ended.code == 1
    steps = _deploy_with_lifespan(shop, load)
    shop.wait(lambda: shop.worker.exits)
    assert "failed before its yield: OSError('no model')" in str(shop.worker.exits[0].error)
    assert "agent" not in steps


SCENARIOS = {
    each.__name__: each
    for each in (
        *(slow_calls, slow_lists, slow_set_up, set_up_that_waits_for_the_counter),
        *(long_lifespan, terminated_lifespan, failed_lifespan),
    )
} | {
    "calls_near_the_timeout": partial(slow_calls, call_s=13, records=6),
    "calls_that_become_slow": partial(slow_calls, records=20, fast=2, repeats=8),
    "merged_calls": partial(slow_calls, records=16, is_merged=True),
    "merged_times_beyond_the_timeout": merged_times,
    "merged_times_in_two_partitions": partial(merged_times, slow=(1, 2), failed=(1, 2)),
    "merged_times_with_a_hanging_call": partial(merged_times, first_s=3, second_s=9999),
    "merged_times_that_fit": partial(
        merged_times, first_s=3, second_s=11, slow=range(1, 6), failed=(), on_error="dead_letter"
    ),
    "concurrent_calls": partial(slow_calls, records=20, concurrency=2, repeats=12),
    "set_up_after_an_abort": partial(slow_set_up, load_s=20, failures=1, loads=2),
    "set_up_beyond_the_hold": partial(slow_set_up, load_s=90, loads=2),
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=SlowShop)
