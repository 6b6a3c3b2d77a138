"""A merge of a sorted and a direct input on a real Kafka, across a kill and a change of order=."""

from __future__ import annotations

import json
import time

import pytest
from confluent_kafka import Producer

from harness.commands.operated_app import AppWithWorkers, apps_in_folder
from onceflow.kafka.partitioner import partition_for

pytestmark = pytest.mark.kafka

SOURCE = """
    import asyncio
    from pathlib import Path

    direct, spread = (
        app.topic(f"{app.conf.id}-{name}", key_type=str, value_serializer="json") for name in "ab"
    )
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    latest = app.Table("latest", default=int)

    async def book(stream):
        async for number in stream:
            await out.send(value=[latest["k"], number])
            latest["k"] = number
            await asyncio.sleep(0.002)

    order = "arrival" if Path(__file__).with_name("arrival").exists() else "time"
    app.agent(direct, name="direct")(book)
    app.agent(app.group_by(spread, lambda _: "k", name="all"), name="spread", order=order)(book)
"""


def publish(kafka, app_id, numbers):
    """Write the records in one transaction, so that each partition ends with a marker."""
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "transactional.id": app_id + "-in"})
    producer.init_transactions()
    producer.begin_transaction()
    start_ms = int(time.time()) * 1000 - 3_600_000
    for n in numbers:
        topic, partition = ("b", n % 3) if n % 4 else ("a", partition_for(b"k", 3))
        producer.produce(f"{app_id}-{topic}", b"%d" % n, b"k", partition, timestamp=start_ms + n)
    producer.commit_transaction()


def test_the_order_survives_a_kill_and_a_switch_loses_nothing(tmp_path, kafka, unique):
    with apps_in_folder(tmp_path) as made:
        made.append(shop := AppWithWorkers(tmp_path, kafka, app_id := unique("order"), SOURCE, 3))
        for name in "ab":
            shop.topic(f"{app_id}-{name}", 3)
        publish(kafka, app_id, range(1, 2001))
        for results in (1, 700):
            worker = shop.program.start("worker")
            shop.program.wait_values(f"{app_id}-out", results)
            worker.kill()
        (tmp_path / "arrival").touch()
        publish(kafka, app_id, range(2001, 2101))
        shop.program.start("worker")
        shop.program.wait_values(f"{app_id}-out", 2100)
        rows = [json.loads(row[2]) for row in shop.program.read(f"{app_id}-out")]

    assert rows[:700] == [[n, n + 1] for n in range(700)]
    assert sorted(number for _, number in rows) == [*range(1, 2101)]
