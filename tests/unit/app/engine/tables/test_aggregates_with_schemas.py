"""Columnar aggregates of topics whose values name schemas."""

from __future__ import annotations

import json
from datetime import UTC, datetime, timedelta

import faust
import pytest

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.testing import TopologyDriver

YEAR_1970 = datetime(1970, 1, 1, tzinfo=UTC)


class Order(faust.Record):
    customer: str
    cents: int
    at: datetime


def app_with(serializer: str, windows: object) -> onceflow.App:
    """An app that sums up the cents of customers."""
    app = onceflow.App(
        "shop", topic_partitions=1, schema_registry="mock://tests", schema_registration="allow"
    )
    orders = app.topic("orders", value_type=Order, value_serializer=serializer)
    totals = app.topic("totals", key_type=bytes, value_serializer="raw")
    revenue = onceflow.WindowedAggregate(
        app, "revenue", windows, key="customer", value="cents", aggregates=("sum",), output=totals
    )

    @app.agent(orders, on_error="dead_letter")
    async def add(stream):
        async for batch in stream.batches():
            revenue.update(batch)

    return app


TOGETHER = {b"ann@0": 8, b"bob@0": 2}
APART = {b"ann@0": 3, b"ann@60000": 5, b"bob@0": 2}


@pytest.mark.parametrize(
    ("serializer", "windows", "wanted"),
    [
        ("avro", onceflow.Windows(60), TOGETHER),
        ("avro", onceflow.Windows(60, timestamp="at"), APART),
        ("avro", onceflow.Sessions(10), TOGETHER),
        ("json-schema", onceflow.Windows(60), TOGETHER),
    ],
)
async def test_values_with_schemas_are_summed_up(tmp_path, serializer, windows, wanted):
    async with TopologyDriver(app_with(serializer, windows), tmp_path) as driver:
        for customer, cents, at_s in (("ann", 3, 1), ("bob", 2, 2), ("ann", 5, 70)):
            order = Order(customer, cents, YEAR_1970 + timedelta(seconds=at_s))
            await driver.feed("orders", order, timestamp=0.0)
        await driver.settle()
        found = {each.key: json.loads(each.value)["sum"] for each in driver.outputs("totals")}
    assert found == wanted


async def test_a_record_that_does_not_fit_is_named(tmp_path):
    app = app_with("avro", onceflow.Windows(60))
    fields = [{"name": "customer", "type": "string"}, {"name": "cents", "type": "string"}]
    other = json.dumps({"type": "record", "name": "Order", "fields": fields})
    number = get_context(app).schemas.registry.register("other", "AVRO", other)
    async with TopologyDriver(app, tmp_path) as driver:
        for value in (b"\0" + number.to_bytes(4, "big") + b"\x06ann\x023", None):
            await driver.feed("orders", value, timestamp=0.0)
        await driver.feed("orders", Order("bob", 2, YEAR_1970), timestamp=0.0)
        await driver.settle()
        errors = [
            dict(each.headers)["onceflow-error"].decode()
            for each in driver.outputs("shop-dead-letter")
        ]
        assert [each.value for each in driver.outputs("totals")] == [b'{"sum":2}']
    assert "Expected `int | float`, got `str` - at `$.cents`" in errors[0]
    assert "the value is null (a tombstone)" in errors[1]
