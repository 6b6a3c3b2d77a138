"""Late records on workers whose late topic is missing or too small, for `test_late_topics`."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from random import Random

import onceflow
from onceflow.engine.context.run_mode import SIMULATION
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import describe_topology
from simulation import outbox_recovery

LATE = "shop-late"
NOON_MS = 1_700_000_040_000


class LateShop(outbox_recovery.Shop):
    """Counts orders per minute, and passes on the records of an unrelated topic."""

    has_callback = False

    def make_app(self):
        app = onceflow.App("shop", topic_partitions=1)
        minutes = app.Table("minutes", default=int).tumbling(60, grace=0)
        orders = app.topic("orders", key_type=str, value_serializer="raw")

        async def count_when_due(key, _):
            minutes[key] += 1

        timers = app.Timers("due", on_due=count_when_due)

        @app.agent(orders, sink=[app.topic("seen")])
        async def count(stream):
            async for event in stream.events():
                if self.has_callback and event.key == "late":
                    timers.set(event.key, event.timestamp)
                else:
                    minutes[event.key] += 1
                yield event.key

        @app.agent(app.topic("mails", value_serializer="raw"), sink=[app.topic("sent")])
        async def send(stream):
            async for mail in stream:
                yield mail

        return app

    def create_topics_except_the_late_one(self):
        faust = {**SIMULATION.faust_settings, "topic_allow_declare": False}
        mode = replace(SIMULATION, faust_settings=faust)
        self.worker = self.simulation.add_worker(self.make_app, "shop", mode)
        for each in describe_topology(get_runtime(self.make_app())).topics:
            if each.name != LATE:
                self.kafka.create_topic(each.name, each.partitions, dict(each.config))

    def order(self, key, after_s, value=b"1"):
        self.kafka.append("orders", key, value, timestamp_ms=NOON_MS + after_s * 1000)
        self.sleep(3)


def missing_topic(shop, *, has_callback=False, wait_s=5):
    shop.has_callback, logged = has_callback, []
    shop.simulation.on_log.append(lambda record: logged.append(str(record.msg)))
    shop.create_topics_except_the_late_one()
    shop.start()
    shop.order(b"punctual", 600)
    assert len(shop.kafka.records("seen")) == 1
    logged.clear()
    shop.order(b"late", 0)
    assert any(f"kafka-topics.sh --create --topic {LATE} " in each for each in logged), logged
    shop.sleep(wait_s)
    shop.kafka.append("mails", None, b"hello")
    shop.wait(lambda: shop.kafka.records("sent"), 2)
    assert has_callback or len(shop.kafka.records("seen")) == 1
    shop.kafka.create_topic(LATE, 3)
    shop.wait(lambda: shop.kafka.records(LATE), 5)
    shop.order(b"next", 601)
    assert [json.loads(e.value) for e in shop.kafka.records("seen")] == ["punctual", "late", "next"]
    assert len(shop.kafka.records(LATE)) == 1
    assert not shop.kafka.records("shop-dead-letter")
    assert not shop.worker.exits, shop.worker.exits


def record_that_only_fits_without_headers(shop):
    value = Random(0).randbytes(999_950)
    shop.start()
    shop.order(b"punctual", 600)
    shop.order(b"late", 0, value)
    parts = shop.kafka.records(LATE)
    assert [dict(each.headers)["onceflow-part"] for each in parts] == [b"1/3", b"2/3", b"3/3"]
    assert b"".join(each.value for each in parts) == value
    assert len(shop.kafka.records("seen")) == 2


SCENARIOS = {
    "missing_topic": missing_topic,
    "missing_topic_for_long": partial(missing_topic, wait_s=70),
    "missing_topic_of_a_callback": partial(missing_topic, has_callback=True),
    "large_record": record_that_only_fits_without_headers,
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=LateShop)
