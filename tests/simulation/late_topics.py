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
LIMIT = "max.message.bytes"
NOON_MS = 1_700_000_040_000


class LateShop(outbox_recovery.Shop):
    """Counts orders per minute, and passes on the records of an unrelated topic."""

    has_callback = False
    callback_value = 1

    def make_app(self):
        app = onceflow.App("shop", topic_partitions=1)
        minutes = app.Table("minutes", default=int).tumbling(60, grace=0)
        orders = app.topic("orders", key_type=str, value_serializer="raw")

        async def count_when_due(key, _):
            minutes[key] += self.callback_value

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
    command = f"kafka-topics.sh --bootstrap-server localhost:9092 --create --topic {LATE} "
    assert any(command in each for each in logged), logged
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


def large_record(shop, size_bytes, *, is_alterable=False, waits=False, has_callback=False):
    """The late topic has Kafka's default limit, and the producer has librdkafka's."""
    value, actions = Random(0).randbytes(size_bytes), []
    shop.has_callback, shop.callback_value = has_callback, value.hex()

    def on_log(record):
        if getattr(record.msg, "event", None) == "late_record_too_large":
            actions.append(record.msg.keys["action"])

    shop.simulation.on_log.append(on_log)
    shop.kafka.create_topic("orders", 1, {LIMIT: "4000000"})
    shop.kafka.create_topic(LATE, 1, {"retention.ms": "-1", LIMIT: "1048588"})
    shop.kafka.set_alter_configs_acl(LATE, is_granted=is_alterable)
    shop.start()
    shop.order(b"punctual", 600)
    shop.order(b"late", 0, value)
    assert bool(actions) == waits, actions
    if waits:
        shop.sleep(70)
        shop.kafka.append("mails", None, b"hello")
        shop.wait(lambda: shop.kafka.records("sent"), 2)
        assert not shop.kafka.records(LATE)
        _, limit = actions[-1].split(f"--entity-name {LATE} --add-config {LIMIT}=")
        shop.kafka.get_topic_config(LATE)[LIMIT] = limit
    shop.wait(lambda: shop.kafka.records(LATE), 15)
    shop.order(b"next", 601)
    whole = json.dumps(value.hex()).encode() if has_callback else value
    assert [each.value == whole for each in shop.kafka.records(LATE)] == [True]
    assert [json.loads(e.value) for e in shop.kafka.records("seen")] == ["punctual", "late", "next"]
    assert not shop.kafka.records("shop-dead-letter")
    assert not shop.worker.exits, shop.worker.exits


SCENARIOS = {
    "missing_topic": missing_topic,
    "missing_topic_for_long": partial(missing_topic, wait_s=70),
    "missing_topic_of_a_callback": partial(missing_topic, has_callback=True),
    "too_large_for_the_producer": partial(large_record, size_bytes=999_950),
    "too_large_for_the_topic": partial(large_record, size_bytes=2_000_000, is_alterable=True),
    "too_large_without_the_acl": partial(large_record, size_bytes=2_000_000, waits=True),
    "too_large_write_of_a_callback": partial(
        large_record, size_bytes=1_000_000, waits=True, has_callback=True
    ),
}
play = partial(outbox_recovery.play, scenarios=SCENARIOS, shop=LateShop)
