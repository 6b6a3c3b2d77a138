"""Agents that wait for the application itself before their loop, for `test_set_up_waits`."""

from __future__ import annotations

import asyncio
import json
from functools import partial

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.stop_at_end_of_input import WorkerExitCondition
from onceflow.limits import SET_UP_S_MAX
from onceflow.simulation.sinks import SimulatedTwoPhaseSink
from simulation import outbox_recovery


def _for_task(app):
    ready = asyncio.Event()

    @app.task
    async def connect():
        await asyncio.sleep(3)
        ready.set()

    return ready.wait


def _for_partitions(app):
    async def wait():
        while not app.consumer.assignment():  # noqa: ASYNC110 - as applications do
            await asyncio.sleep(0.5)

    return wait


def _for_agent(app):
    loaded = asyncio.Event()

    @app.agent(app.topic("rates"))
    async def load(stream):
        async for _ in stream:
            loaded.set()

    return loaded.wait


def _for_load(_):
    return partial(asyncio.sleep, 3)


class WaitingShop(outbox_recovery.Shop):
    def deploy(self, declare, waiting, **settings):
        def make_app():
            app = onceflow.App("shop", topic_partitions=1, idle_after_ms=3_600_000, **settings)
            declare(app, waiting(app), app.topic("a"), app.topic("out"))
            return app

        for topic in {"a", "b", "out", "rates"}.difference(self.kafka.topics()):
            self.kafka.create_topic(topic, 1)
        self.kafka.append("rates", None, b"1")
        self.worker = self.simulation.add_worker(make_app)

    def append(self, topic, *times_ms):
        for at_ms in times_ms:
            self.kafka.append(topic, b"k", b"0", timestamp_ms=1_700_000_000_000 + at_ms)

    def expect_output(self, expected):
        self.wait(lambda: len(self.kafka.records("out")) >= len(expected), SET_UP_S_MAX)
        self.sleep(2)
        found = sorted(json.loads(each.value) for each in self.kafka.records("out"))
        assert found == expected, found
        assert not self.events["subscribed_late"]
        assert not self.simulation.problems, self.simulation.problems


def _declare_windows(app, out):
    async def report(_, count):
        await out.send(value=count)

    return app.Table("seconds", default=int, on_window_close=report).tumbling(1, grace=0)


def shared_topic(waiting, protocol, shop):
    """A stream that is opened after the wait gets the whole backlog of another agent's topic."""

    def declare(app, wait, source, out):
        @app.agent(app.topic("b"))
        async def charge(_):
            await wait()
            async for _ in source.stream():
                await out.send(value="charged")

        @app.agent(source, sink=[out])
        async def ship(stream):
            async for _ in stream:
                yield "shipped"

    shop.deploy(declare, waiting, group_protocol=protocol)
    shop.append("a", 0)
    shop.worker.start()
    shop.expect_output(["charged", "shipped"])


def repartitioned_windows(waiting, protocol, shop):
    """After a restart, the input's watermark is ahead of records that wait in a repartition."""
    is_stuck = []

    def declare(app, wait, source, out):
        table = _declare_windows(app, out)

        @app.agent(source, on_error="wait")
        async def count(stream):
            await wait()
            async for _ in stream.group_by(str, name="all"):
                if is_stuck:
                    raise OSError("unavailable")
                table["0"] += 1

    shop.deploy(declare, waiting, group_protocol=protocol)
    shop.worker.start()
    for at_ms in (0, 1, 5000):
        shop.append("a", at_ms)
        shop.sleep(5 if at_ms else SET_UP_S_MAX)
        is_stuck.append(True)
    shop.stop()
    is_stuck.clear()
    shop.append("rates", 0)
    shop.worker.start()
    shop.expect_output([2])


def windows_of_two_topics(waiting, protocol, shop):
    """The backlog of one topic closes no window before the other topic has been opened."""

    def declare(app, wait, source, out):
        table, other = _declare_windows(app, out), app.topic("b")
        recent = app.Table("recent", default=int, ttl=2)

        async def count(stream):
            async for _ in stream:
                table["0"] += 1
                recent["0"] += 1

        app.agent(other)(count)

        @app.agent(other)
        async def later(stream):
            await wait()
            await asyncio.gather(count(source.stream()), count(stream))

    shop.deploy(declare, waiting, group_protocol=protocol)
    shop.append("a", 0, 5000)
    shop.append("b", 0, 5000)
    shop.worker.start()
    shop.expect_output([3])
    shop.stop()
    shop.append("rates", 0)
    shop.append("b", 1, 9000)  # The closed window must stay closed during the set-up.
    shop.append("a", 9000)
    shop.worker.start()
    shop.expect_output([3, 3])


def bounded_run(waiting, protocol, shop):
    """A bounded run also reads the topics that are opened after the wait."""

    def declare(app, wait, source, out):
        get_runtime(app).bounded_run.until = WorkerExitCondition.CLOSED

        @app.agent(source, sink=[out])
        async def copy(stream):
            await wait()
            async for number in stream.deduplicate(str, within=60):
                yield number

    shop.simulation.is_expected_exit = lambda ended: ended.code == 0
    shop.deploy(declare, waiting, group_protocol=protocol)
    shop.append("a", 0, 1)
    shop.worker.restart_s = None
    shop.worker.start()
    shop.wait(lambda: shop.worker.exits, SET_UP_S_MAX)
    shop.expect_output([0])


def shared_topic_after_an_abort(shop):
    """The set-up runs again, while the other agent already gets the records again."""
    errors = [OSError("unavailable")] * 2

    def declare(app, wait, source, out):
        @app.agent(app.topic("b"))
        async def charge(_):
            await wait()
            async for event in source.stream().events():
                await out.send(value=event.offset)

        @app.agent(source)
        async def ship(stream):
            async for event in stream.events():
                await out.send(value=10 + event.offset)
                if event.offset == 1 and errors:
                    raise errors.pop()

    shop.deploy(declare, lambda _: partial(asyncio.sleep, 1))
    shop.append("a", 0, 1, 2)
    shop.worker.start()
    shop.expect_output([0, 1, 2, 10, 11, 12])


def endless_wait(shop):
    """The readers of a topic wait only for a limited time for an agent that may open it."""

    def declare(app, wait, source, out):
        @app.agent(app.topic("b"))
        async def never(_):
            await wait()
            source.stream()

        @app.agent(source, sink=[out])
        async def copy(stream):
            async for number in stream:
                yield number

    shop.deploy(declare, lambda _: asyncio.Event().wait)
    shop.append("a", 0)
    shop.worker.start()
    shop.wait(lambda: shop.events["agent_starts_late"])
    shop.expect_output([0])


def merged_set_up(waiting, regroups, expected, shop):
    """A price is newer than an order, and overtakes it only if the order's agent waits for it."""

    def declare(app, wait, source, out):
        prices, loaded = app.Table("prices", default=int, ttl=60), asyncio.Event()

        @app.agent(app.topic("b"))
        async def load(stream):
            async for _ in stream:
                prices["0"] = 5
                loaded.set()

        async def bill(stream):
            await (wait or loaded.wait)()
            async for _ in stream:
                yield prices["0"]

        async def regroup(stream):
            await wait()
            async for _ in stream.group_by(str, name="all"):
                yield prices["0"]

        app.agent(source, sink=[out])((bill, regroup)[regroups])

    shop.deploy(declare, waiting)
    shop.append("a", 0)
    shop.append("b", 1)
    shop.worker.start()
    if not regroups:
        shop.wait(lambda: shop.events["agent_starts_late"])
    shop.expect_output([expected])


def lost_rows_of_a_late_agent(shop):
    """The report names the repartition topic, although the worker has not subscribed to it."""

    def declare(app, wait, source, _):
        @app.agent(source, sink=[SimulatedTwoPhaseSink(shop.database, "db")])
        async def store(stream):
            await wait()
            async for number in stream.group_by(str, name="all"):
                yield {"id": number}

    shop.simulation.is_expected_exit = lambda ended: ended.code == 4
    shop.deploy(declare, lambda _: partial(asyncio.sleep, 600 if shop.worker.exits else 0))
    shop.append("a", 0)
    shop.start()
    shop.wait(lambda: shop.database.rows)
    shop.append("a", 1)
    shop.sleep(3)
    shop.stop()
    shop.lose_rows_after(0)
    shop.worker.start()
    shop.wait(lambda: len(shop.worker.exits) > 1)
    assert len(shop.database.rows) == 1  # The first transaction was still prepared.
    shop.expect_exit("all-repartition[0] 2 to 3")


SCENARIOS = {
    f"{function.__name__}{waiting.__name__}-{protocol}": partial(function, waiting, protocol)
    for function in (shared_topic, repartitioned_windows, windows_of_two_topics, bounded_run)
    for waiting in (_for_task, _for_partitions, _for_agent, _for_load)
    for protocol in ("classic", "consumer")
} | {each.__name__: each for each in (endless_wait, lost_rows_of_a_late_agent)}
SCENARIOS |= {
    "shared_topic_after_an_abort": shared_topic_after_an_abort,
    "merge_in_a_deadlock": partial(merged_set_up, lambda _: None, False, 5),
    "merge_with_a_load": partial(merged_set_up, lambda _: partial(asyncio.sleep, 25), False, 0),
    "merge_with_a_repartition": partial(merged_set_up, _for_task, True, 0),
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=WaitingShop)
