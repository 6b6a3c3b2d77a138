"""Producers with different delays, and the remedies that workers name for them."""

from __future__ import annotations

import json
import time

import onceflow
from onceflow.observe.logs import StructuredLogMessage
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

TOPICS = "orders", "payments", "parsed", "results"


class Shop:
    """Counts orders per window, or reports unpaid ones. ``seconds`` has timeouts and the grace."""

    def __init__(self, simulation, route, seconds):
        self.simulation, self.route, self.seconds = simulation, route, seconds
        for topic in TOPICS:
            simulation.kafka.create_topic(topic, 2)

    def make_app(self):
        ignored = ["record_key_elsewhere", "table_key_split"]  # The scenarios choose partitions.
        app = onceflow.App(
            "shop", topic_partitions=2, web_enabled=False, ignore_diagnostics=ignored
        )
        orders, payments, parsed, results = (
            app.topic(e, key_type=str, value_serializer="json", idle_after=self.seconds.get(e))
            for e in TOPICS
        )
        if self.route.endswith("keys"):
            self._declare_timers(app, orders, payments, results)
        elif self.route == "send":

            @app.agent(orders)
            async def parse(stream):
                async for event in stream.events():
                    await parsed.send(key="k", value=event.value, partition=event.message.partition)

            self._declare_windows(app, parsed, results)
        else:
            source = orders if self.route == "direct" else app.group_by(orders, str, name="id")
            declare = self._declare_totals if self.route == "sorted" else self._declare_windows
            declare(app, source, results)
        return app

    def _declare_windows(self, app, source, results):
        async def emit(_, count):
            await results.send(value=count)

        counts = app.Table("counts", default=int, on_window_close=emit).tumbling(2, grace=1)

        @app.agent(source)
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1

    def _declare_totals(self, app, source, results):
        async def emit(key, count):
            previous[key[0]] = count
            await results.send(value=count)

        previous = app.Table("previous", default=int)
        counts = app.Table("counts", default=int, on_window_close=emit).tumbling(1, grace=0)

        @app.agent(source, order="time")
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += previous[event.key] >= 0

    def _declare_timers(self, app, orders, payments, results):
        async def remind(key, _):
            reminded[key] = True
            await results.send(value=1)

        reminded = app.Table("reminded")
        unpaid = app.Timers("unpaid", on_due=remind, grace=self.seconds.get("grace", 0))
        prefix = "order-" if self.route == "other_keys" else ""

        @app.agent(orders)
        async def order(stream):
            async for event in stream.events():
                unpaid.set(prefix + event.key, at=event.timestamp + 2)

        @app.agent(payments)
        async def pay(stream):
            async for event in stream.events():
                unpaid.cancel(prefix + event.key)

    def start(self, workers=1):
        for _ in range(workers):
            self.simulation.add_worker(self.make_app).start()
        self.simulation.sleep(8)

    def send(self, partition, age_s=0, topic="orders", key=b"k"):
        at_ms = round((time.time() - age_s) * 1000)
        self.simulation.kafka.append(topic, key, b"1", partition=partition, timestamp_ms=at_ms)

    def stay_live(self, duration_s, partitions=(0,)):
        for _ in range(duration_s):
            for each in partitions:
                self.send(each)
            self.simulation.sleep(1)


def pause(shop):
    """The producer of partition 1 is 30 s behind, and pauses. There are 22 orders."""
    shop.start(workers=2)
    shop.send(1, 30)
    shop.stay_live(20)
    shop.send(1, 30)
    shop.simulation.sleep(80)


def first_record(shop):
    """The slower producer starts later. There are 16 orders."""
    shop.start()
    shop.stay_live(15)
    shop.send(1, 12)
    shop.simulation.sleep(60)


def hiccup(shop):
    """One producer falls behind by less than the idle timeout. There are 11 orders."""
    shop.start()
    shop.stay_live(3, (0, 1))
    shop.stay_live(3)
    shop.send(0)
    shop.simulation.sleep(0.5)
    shop.send(1, 3.5)
    shop.simulation.sleep(50)


def disorder(shop):
    """An order is out of order in its own partition, while another is idle. There are 22."""
    shop.start()
    shop.stay_live(5, (0, 1))
    shop.stay_live(11)
    shop.send(0, 60)
    shop.simulation.sleep(20)


def slow_payments(shop):
    """Each order is paid after a second, but the payments arrive 12 s later."""
    shop.start()
    for second in range(18):
        if second < 5:
            shop.send(0, key=b"%d" % second)
        if second >= 13:
            shop.send(0, 12, "payments", b"%d" % (second - 13))
        shop.simulation.sleep(1)


def history(shop):
    """Two orders are five minutes old at the first start."""
    shop.send(0, 300)
    shop.send(1, 300)
    shop.start()
    shop.simulation.sleep(130)


def restart(shop):
    """Two live orders precede the first start, and the worker stops before their windows close."""
    shop.send(0)
    shop.send(1)
    worker = shop.simulation.add_worker(shop.make_app)
    worker.start()
    assert shop.simulation.wait_until(lambda: shop.simulation.kafka.records("parsed"), 60)
    shop.simulation.sleep(1)
    worker.shut_down()
    shop.simulation.sleep(120)
    worker.start()
    shop.simulation.sleep(80)


def play(request: str) -> str:
    """Run "SCENARIO ROUTE NAME=SECONDS ...". Return the sum of results and the warnings as JSON."""
    name, route, *options = request.split()
    seconds = {key: int(value) for key, value in (each.split("=") for each in options)}
    with temporary_run_directory() as directory:
        simulation, logged = Simulation(0, directory), []
        simulation.on_log.append(logged.append)
        simulation.run(lambda: globals()[name](Shop(simulation, route, seconds)))
        assert not simulation.problems
        actions = {
            each.msg.event: each.msg.keys["action"]
            for each in logged
            if isinstance(each.msg, StructuredLogMessage)
            and "action" in each.msg.keys
            and each.levelname == "WARNING"
        }
        return json.dumps([sum(int(e.value) for e in simulation.kafka.records("results")), actions])
