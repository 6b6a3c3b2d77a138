"""Kafka sink: send large orders to a topic of another Kafka cluster, exactly once.

The topic `large-orders` must exist in the cluster at `localhost:9192`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import onceflow
from onceflow.sinks import Kafka, KafkaRecord

LARGE_CENTS = 10_000

app = onceflow.App("kafka-sink", broker="onceflow://localhost:9092", strict=True)
orders = app.topic("orders", key_type=str, value_serializer="json")
head_office = Kafka("localhost:9192", topic="large-orders", key_type=str, value_serializer="json")


@app.agent(orders, sink=[head_office])
async def forward(stream: onceflow.Stream) -> AsyncIterator[KafkaRecord]:
    """Yield each large order under its key, with a header that names its origin."""
    async for customer, order in stream.items():
        if order["cents"] >= LARGE_CENTS:
            yield KafkaRecord(order, key=customer, headers={"region": "eu"})
