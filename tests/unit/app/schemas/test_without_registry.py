"""Programs with schemas run without a registry: in tests, and on lines of text."""

from __future__ import annotations

import faust

import onceflow
from onceflow.operate.records.in_memory_app_runner import DecodedOutputRecord, InMemoryAppRun
from onceflow.operate.records.input_line_encoder import LineFormat
from onceflow.operate.records.input_line_reader import InputLine, KeyTimeExtractor
from onceflow.testing import TopologyDriver


class Order(faust.Record):
    customer: str
    cents: int


def make_app(kind: str, **options) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=1, **options)
    orders = app.topic("orders", value_type=Order, value_serializer=kind)
    copies = app.topic("copies", value_type=Order, value_serializer=kind)

    @app.agent(orders)
    async def copy(stream):
        async for order in stream:
            await copies.send(value=order)

    return app


async def test_a_test_needs_no_registry(tmp_path):
    app = make_app("avro", schema_registry="mock://tests", schema_registration="allow")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", Order("ann", 5))
        await driver.settle()
        [record] = driver.outputs("copies")
        assert record.value.endswith(b"\x06ann\x0a")


async def test_lines_of_text_are_json_in_place_of_values_with_schemas(tmp_path):
    app = make_app("json-schema", schema_registry="http://registry:8081")
    async with InMemoryAppRun(app, tmp_path, LineFormat(KeyTimeExtractor())) as trial:
        line = InputLine(1, '{"customer": "ann", "cents": 5}')
        await trial.process_records(
            "orders", [await trial.create_encoder("orders").encode_line(line)]
        )
        [sent] = [
            each for each in trial.take_new_results() if isinstance(each, DecodedOutputRecord)
        ]
    assert (sent.topic, sent.value["customer"], sent.value["cents"]) == ("copies", "ann", 5)
