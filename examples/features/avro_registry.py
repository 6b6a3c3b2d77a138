"""Schema Registry: convert JSON records to Avro in Confluent's wire format, and read them back.

This example needs the extra `registry`. It uses an in-memory registry unless SCHEMA_REGISTRY is set
to a URL; the in-memory registry is suitable only for tests and `onceflow try`.
"""

from __future__ import annotations

import os

import faust

import onceflow

app = onceflow.App(
    "avro-registry",
    broker="onceflow://localhost:9092",
    schema_registry=os.environ.get("SCHEMA_REGISTRY", "mock://examples"),
    schema_registration="allow",
    strict=True,
)


class Order(faust.Record):
    """An order. The Avro schema is derived from these fields."""

    customer: str
    cents: int


orders = app.topic("orders", key_type=str, value_type=Order)
avro_orders = app.topic("avro-orders", key_type=str, value_type=Order, value_serializer="avro")
spent = app.Table("spent", default=int)


@app.agent(orders)
async def convert(stream: onceflow.Stream[Order]) -> None:
    """Write each order as Avro."""
    async for order in stream:
        await avro_orders.send(key=order.customer, value=order)


@app.agent(avro_orders)
async def add(stream: onceflow.Stream[Order]) -> None:
    """Read the Avro records as instances of `Order`."""
    async for order in stream:
        spent[order.customer] += order.cents
