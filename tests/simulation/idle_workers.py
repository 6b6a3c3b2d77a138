"""Workers without input, with windows and timers behind a repartition, for `test_idle_workers`."""

from __future__ import annotations

import json
import time
import traceback
from collections import Counter

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink

LATE_S_MAX = 6
"""An idle watermark is confirmed, committed, polled and applied, each at intervals of a second."""

REQUESTS_MAX = 15 - 7
"""Per second. Real clients also repeat empty fetches: five for the input, two for an outbox."""


class Shop:
    """A sale sets a timer or else opens a window. Both report the time at which they were due."""

    def __init__(self, simulation, workers):
        self.simulation, self.kafka = simulation, simulation.kafka
        self.database = SimulatedDatabase(simulation.scheduler)
        self.requests, self.commits, self.late_s = Counter(), 0, []
        for topic in ("sales", "payments", "results"):
            self.kafka.create_topic(topic, 2)
        self.kafka.on_commit.append(self._on_commit)
        self.kafka.network.on_request.append(lambda _, name: self.requests.update([name]))
        self.workers = []
        for _ in range(workers):
            self.add_worker()
        simulation.sleep(8)

    def add_worker(self):
        self.workers.append(self.simulation.add_worker(self._make_app))
        self.workers[-1].start()

    def _make_app(self):
        app = onceflow.App("shop", topic_partitions=2, web_enabled=False)
        sales, payments, results = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("sales", "payments", "results")
        )

        async def on_due(_, due_s):
            await results.send(value=due_s)

        async def on_close(key, _):
            await results.send(value=key[1][0] + 1 + 100)

        timers = app.Timers("timers", on_due=on_due, grace=0)
        counts = app.Table("counts", default=int, on_window_close=on_close).tumbling(1, grace=100)
        sink = SimulatedOutboxSink(self.database, "db")

        @app.agent(app.group_by(sales, "product", name="product"), sink=[sink])
        async def count(stream):
            async for sale in stream:
                if sale["due_s"]:
                    timers.set(sale["product"], at=sale["due_s"], value=sale["due_s"])
                else:
                    counts[sale["product"]] += 1
                yield sale

        @app.agent(app.join(sales, payments, within=(0, 1), grace=45))
        async def match(stream):
            async for _ in stream:
                pass

        return app

    def _on_commit(self, transaction):
        self.commits += 1
        results = [each for each in transaction.records if each.topic == "results"]
        self.late_s += [time.time() - float(each.value) for each in results]

    def sell(self, partition, after_s=None):
        sale = {"product": "tea", "due_s": after_s and time.time() + after_s}
        self.kafka.append("sales", b"k", json.dumps(sale).encode(), partition=partition)

    def expect_quiet(self, duration_s):
        self.commits = 0
        self.requests.clear()
        self.simulation.sleep(duration_s)
        assert self.commits / len(self.workers) <= duration_s // 30 + 1, self.commits
        assert self.requests.total() / len(self.workers) / duration_s < REQUESTS_MAX, self.requests

    def expect_results(self, count):
        assert self.simulation.wait_until(lambda: len(self.late_s) == count, 120), self.late_s
        assert all(0 <= each < LATE_S_MAX for each in self.late_s), self.late_s


def window_then_timer(shop):
    """The join buffer expires during the pause. Only one worker has the window and the timer."""
    shop.sell(0)
    shop.sell(1)
    for _ in range(12):
        shop.kafka.append("payments", b"other", b"1", partition=0)
        shop.simulation.sleep(1)
    shop.simulation.sleep(22)
    shop.expect_quiet(59)
    shop.expect_results(1)
    shop.simulation.sleep(4)
    shop.expect_quiet(10)
    shop.sell(0, after_s=5)
    shop.expect_results(2)


def takeover(shop):
    shop.sell(0, after_s=95)
    shop.sell(1)
    shop.simulation.sleep(40)
    shop.workers[0].kill()
    shop.workers[0].start()
    shop.simulation.sleep(35)
    shop.expect_quiet(15)
    shop.expect_results(2)


def partitions_return(shop):
    """Other workers replace the notices, and then give the partitions back at the same offsets."""
    shop.sell(0, after_s=1000)
    shop.sell(1, after_s=1000)
    shop.simulation.sleep(25)
    for _ in range(3):
        shop.add_worker()
    shop.simulation.sleep(25)
    assert not all(each.runtime.tasks.open for each in shop.workers[:2])
    while len(shop.workers) > 2:
        shop.workers.pop().shut_down()
    shop.simulation.sleep(70)
    shop.expect_quiet(15)


def worker_without_notices(shop):
    """Each worker in turn stays busy, and so says nothing about its timer."""
    for number, worker in enumerate(shop.workers):
        idle = worker.runtime.tasks.watermarks.idle
        idle._is_busy = lambda: True
        shop.sell(0, after_s=25)
        shop.sell(1, after_s=25)
        shop.expect_results(number + 1)
        del idle._is_busy


class Branches(Shop):
    """Payments open windows too, either in the table of the sales or directly in their own."""

    def __init__(self, simulation, *, is_shared, backlog):
        self.is_shared = is_shared
        super().__init__(simulation, 0)
        for partition, age_s in backlog.items():
            self.pay(partition, age_s)
        self.add_worker()
        simulation.sleep(8)

    def _make_app(self):
        app = onceflow.App("shop", topic_partitions=2, web_enabled=False)
        sales, payments, results = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("sales", "payments", "results")
        )

        async def on_close(key, _):
            await results.send(value=key[1][0] + 1 + 20)

        def declare(name, *, is_direct=False):
            table = app.Table(name, default=int, on_window_close=on_close, per_partition=is_direct)
            return table.tumbling(1, grace=20)

        sold = declare("sold")
        paid = sold if self.is_shared else declare("paid", is_direct=True)

        @app.agent(app.group_by(sales, "product", name="sold"))
        async def count_sales(stream):
            async for each in stream:
                sold[each["product"]] += 1

        @app.agent(app.group_by(payments, "product", name="paid") if self.is_shared else payments)
        async def count_payments(stream):
            async for each in stream:
                paid[each["product"]] += 1

        return app

    def pay(self, partition, age_s):
        at_ms, value = int((time.time() - age_s) * 1000), b'{"product": "tea"}'
        self.kafka.append("payments", b"k", value, partition=partition, timestamp_ms=at_ms)


def restart_with_an_unmeasured_topic(simulation):
    """The payments had only a backlog, so the age of their watermarks passes for their delay."""
    shop = Branches(simulation, is_shared=True, backlog={0: 0, 1: 0})
    assert simulation.wait_until(lambda: shop.late_s, 60)
    simulation.sleep(27)
    shop.workers[0].kill()
    shop.workers[0].start()
    simulation.sleep(15)
    shop.sell(0)
    assert simulation.wait_until(lambda: len(shop.late_s) == 2, 21 + 20), shop.late_s


def quiet_partition_beside_an_unused_source(simulation):
    """A partition follows its sibling, which begins to advance after twice its delay of 16 s."""
    shop = Branches(simulation, is_shared=False, backlog={1: 600})
    shop.pay(0, 16)
    assert simulation.wait_until(lambda: shop.late_s, 2 * 16 + LATE_S_MAX)


class Mailroom(Shop):
    """A mail keeps failing in partition 0, so epochs are short and empty. Sales set timers."""

    def __init__(self, simulation):
        for topic in ("mails", "notes"):
            simulation.kafka.create_topic(topic, 2)
        super().__init__(simulation, 1)
        self.kafka.append("mails", b"k", b"1", partition=0)

    def _make_app(self):
        app = onceflow.App("shop", topic_partitions=2, web_enabled=False)
        sales, mails, notes, results = (
            app.topic(name, key_type=str, value_serializer="json")
            for name in ("sales", "mails", "notes", "results")
        )

        async def on_due(_, due_s):
            await results.send(value=due_s)

        timers = app.Timers("timers", on_due=on_due, grace=0)

        # A sorted repartition would make every commit visit all tasks.
        @app.agent(app.group_by(sales, "product", name="product"), order="arrival")
        async def remind(stream):
            async for sale in stream:
                timers.set(sale["product"], at=sale["due_s"], value=sale["due_s"])

        @app.agent(mails, on_error="wait")
        async def deliver(stream):
            async for _ in stream:
                raise ConnectionError

        @app.agent(notes)
        async def read(stream):
            async for _ in stream:
                pass

        return app

    def write_note(self):
        self.kafka.append("notes", b"k", b"1", partition=0)

    def expect_punctual_timers(self):
        for product in range(6):
            sale = {"product": str(product), "due_s": time.time() + 8 + 2 * product}
            self.kafka.append("sales", b"k", json.dumps(sale).encode(), partition=product % 2)
        self.expect_results(6)


def timers_beside_a_failing_record(simulation):
    """The watermarks of task 1 advance in epochs that are not committed."""
    Mailroom(simulation).expect_punctual_timers()


def timers_beside_a_failing_record_and_a_trickle(simulation):
    """The notes cause all commits, and are news only for task 0."""
    shop = Mailroom(simulation)
    for count in range(80):
        simulation.scheduler.call_later(count / 2, shop.write_note)
    shop.expect_punctual_timers()


def play(request: str) -> str:
    """Run "SCENARIO [WORKERS]", and return its failure and any unexpected exits."""
    name, _, workers = request.partition(" ")
    scenario = globals()[name]
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        try:
            simulation.run(
                lambda: scenario(Shop(simulation, int(workers)) if workers else simulation)
            )
        except AssertionError:
            return traceback.format_exc(limit=-2)
        return " ".join(map(str, simulation.problems))
