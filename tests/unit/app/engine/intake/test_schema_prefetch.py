"""Records wait for their own schemas, and not for those of others."""

from __future__ import annotations

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.serde.schema_codec import use_json_for_schemas
from onceflow.schemas.reader_schemas import SchemaRequest, SchemaSource
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.testing import TopologyDriver, WorkerFailed


@contextmanager
def registry(broken: set[str]):
    """A registry with one schema under all numbers, that fails for some; yields its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            number = self.path.partition("?")[0].rpartition("/")[2]
            answer = ["AVRO"] if number == "types" else {"schema": '"long"'}
            content = json.dumps(answer).encode()
            self.send_response(500 if number in broken else 200)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as running:
        thread = threading.Thread(target=running.serve_forever, args=(0.02,))
        thread.start()
        yield f"http://127.0.0.1:{running.server_port}"
        running.shutdown()
        thread.join()


async def test_an_unavailable_schema_blocks_only_the_records_that_need_it(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.intake.schema_prefetch.RETRY_S", 0.01)
    broken = {"1"}
    with registry(broken) as url:
        app = onceflow.App("waits", topic_partitions=3, schema_registry=url)
        numbers = app.topic("numbers", value_serializer="avro")
        seen = {}

        @app.agent(numbers)
        async def read(stream):
            async for number in stream:
                seen[number] = True

        async with TopologyDriver(app, tmp_path) as driver:
            waits = get_runtime(app).intake.schemas
            await driver.feed(numbers, encode_schema_prefix(1) + b"\x02", partition=0)
            await until(lambda: waits.wait_reason)
            await driver.feed(numbers, encode_schema_prefix(2) + b"\x04", partition=0)
            await driver.feed(numbers, encode_schema_prefix(3) + b"\x06", partition=1)
            await driver.feed(numbers, encode_schema_prefix(4) + b"\x08", partition=2)
            await until(lambda: len(seen) == 2)
            assert seen.keys() == {3, 4}
            assert "500" in waits.wait_reason
            broken.clear()
            await driver.settle()
            assert list(seen)[2:] == [1, 2]
            assert not waits.wait_reason


async def test_async_calls_wait_for_schemas_in_record_order(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.intake.schema_prefetch.RETRY_S", 0.01)
    broken, called = {"1"}, []
    with registry(broken) as url:
        app = onceflow.App("waits", topic_partitions=1, schema_registry=url)
        numbers = app.topic("numbers", value_serializer="avro")

        async def rate(number):
            called.append(number)

        @app.agent(numbers, ahead=rate)
        async def read(stream):
            async for _ in stream:
                pass

        async with TopologyDriver(app, tmp_path) as driver:
            inflow = get_runtime(app).intake
            await driver.feed(numbers, encode_schema_prefix(1) + b"\x02")
            await until(lambda: inflow.schemas.wait_reason)
            await driver.feed(numbers, encode_schema_prefix(2) + b"\x04")
            source = SchemaSource(("numbers",), "value", ("numbers",))
            second = SchemaRequest(source, encode_schema_prefix(2))
            await until(lambda: second in get_runtime(app).context.schemas.fetched)
            assert called == []
            broken.clear()
            await driver.settle()
            assert called == [1, 2]


@pytest.mark.parametrize("operation", ["group_by", "through"])
async def test_values_with_schemas_are_not_forwarded_to_a_topic_without_a_schema(
    tmp_path, operation
):
    app = onceflow.App("passes", topic_partitions=1, schema_registry="http://localhost:1")
    orders = app.topic("orders", value_serializer="avro")
    plain = app.topic("plain", value_serializer="json")

    @app.agent(orders)
    async def pass_on(stream):
        if operation == "through":
            passed = stream.through(plain)
        else:
            passed = stream.group_by(lambda order: order["shop"], name="shop", topic=plain)
        async for _ in passed:
            pass

    with (
        use_json_for_schemas(),
        pytest.raises(WorkerFailed, match=r"exit code 2.*'avro' and 'json'"),
    ):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_first_values_wait_for_their_schemas(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.intake.schema_prefetch.RETRY_S", 0.01)
    broken, seen = {"2"}, []
    with registry(broken) as url:
        app = onceflow.App("waits", topic_partitions=1, schema_registry=url)
        prices = app.Table("prices").follow(app.topic("p", key_type=str, value_serializer="avro"))

        @app.agent(app.topic("sales", key_type=str))
        async def sell(stream):
            async for event in stream.events():
                price = prices.get(event.key)
                seen.append(price)

        driver = TopologyDriver(app, tmp_path)
        producer = TopologyDriver(onceflow.App("producer", topic_partitions=1), tmp_path / "other")
        producer._log = driver._log
        async with producer:
            await producer.feed("sales", b"1", key=b"rum", timestamp=1000)
            await producer.feed("p", encode_schema_prefix(1) + b"\x02", key=b"tea", timestamp=1001)
            await producer.feed("p", encode_schema_prefix(2) + b"\x04", key=b"rum", timestamp=1002)
        threading.Timer(0.3, broken.clear).start()
        async with driver:
            await driver.settle()
        assert seen == [2]
