"""The stage ``totals`` of the orders application as a loop around confluent-kafka.

    python bare_orders_program.py BROKER IN OUT GROUP

It commits output, changelog and offsets in one transaction every 100 ms. Its state is a dict, which
it never restores.
"""

from __future__ import annotations

import sys
import time

import msgspec
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient, NewTopic

INTERVAL_S = 0.1
POLL_RECORDS, POLL_S = 2_000, 0.02
PARTITIONS = 4


class Order(msgspec.Struct):
    order: str
    customer: str
    product: str
    cents: int


class Total(msgspec.Struct):
    orders: int = 0
    cents: int = 0


def main(broker: str, source: str, output: str, group: str) -> None:
    """Send the customer's new total for every order, until the process is ended."""
    output, changelog = f"{output}-totals", f"{group}-changelog"
    admin = AdminClient({"bootstrap.servers": broker})
    admin.create_topics([NewTopic(changelog, PARTITIONS, 1)])[changelog].result()
    consumer = Consumer(
        {
            "bootstrap.servers": broker,
            "group.id": group,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 10,
        }
    )
    producer = Producer(
        {
            "bootstrap.servers": broker,
            "transactional.id": group,
            "partitioner": "murmur2_random",
            "compression.type": "lz4",
        }
    )
    producer.init_transactions()
    consumer.subscribe([f"{source}-orders"])
    decode, encode = msgspec.json.Decoder(Order).decode, msgspec.json.encode
    produce, empty = producer.produce, Total()
    totals: dict[str, Total] = {}
    while True:
        producer.begin_transaction()
        changed: dict[str, bytes] = {}
        commit_at_s = time.monotonic() + INTERVAL_S
        while not changed or time.monotonic() < commit_at_s:
            for message in consumer.consume(POLL_RECORDS, POLL_S):
                order = decode(message.value())
                before = totals.get(order.customer, empty)
                total = Total(before.orders + 1, before.cents + order.cents)
                totals[order.customer] = total
                changed[order.customer] = value = encode(total)
                produce(output, value, order.customer)
        for customer, value in changed.items():
            produce(changelog, value, customer)
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
        producer.commit_transaction()


if __name__ == "__main__":
    main(*sys.argv[1:])
