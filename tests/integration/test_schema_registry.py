"""Records with schemas, written and read by Java's serializers and ours, with a real registry."""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Any

import faust
import msgspec
import pyarrow as pa
import pydantic
import pytest

import onceflow
from harness.awaiting import until
from harness.loop_thread import close_listener
from harness.workers.app_workers import Program, on_thread
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OnceflowError, SerializationError
from onceflow.kafka.partitioner import partition_for
from onceflow.operate.check.rules import FindingLevel
from onceflow.operate.check.schema_compatibility import check_schema_compatibility
from onceflow.operate.schema_decoding import decode_key_and_value
from onceflow.schemas.protobuf import ProtobufSchema
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.schemas.registry import RegistryClient
from onceflow.testing import TopologyDriver, WorkerFailed

KINDS = {"avro": "AVRO", "protobuf": "PROTOBUF", "json-schema": "JSON"}


class Order(faust.Record):
    customer: str
    cents: int
    note: str | None = None


def avro(*more: dict) -> str:
    fields = [{"name": "customer", "type": "string"}, {"name": "cents", "type": "long"}, *more]
    return json.dumps({"type": "record", "name": "Order", "fields": fields})


def proto(more: str = "") -> str:
    return (
        'syntax = "proto3"; package shop; '
        f"message Order {{ string customer = 1; int64 cents = 2; {more} }}"
    )


def json_schema(**more: dict) -> str:
    properties = {"customer": {"type": "string"}, "cents": {"type": "integer"}, **more}
    return json.dumps(
        {
            "$schema": "http://json-schema.org/draft-07/schema#",
            "title": "Order",
            "type": "object",
            "properties": properties,
            "required": ["customer", "cents"],
        }
    )


SCHEMAS = {
    "avro": (avro(), avro({"name": "note", "type": ["null", "string"], "default": None})),
    "protobuf": (proto(), proto("optional string note = 3;")),
    "json-schema": (json_schema(), json_schema(note={"type": ["string", "null"]})),
}
"""Per serializer an earlier and a later schema of the same records."""

NOTED = {
    "avro": '{"customer": "bob", "cents": 6, "note": {"string": "soon"}}',
    "protobuf": '{"customer": "bob", "cents": 6, "note": "soon"}',
    "json-schema": '{"customer": "bob", "cents": 6, "note": "soon"}',
}
"""Per serializer a value as Java's libraries read it from JSON."""


@pytest.fixture(scope="session")
def registry(schema_registry):
    client = RegistryClient(schema_registry.url)
    yield client
    client.close()


def make_app(server, name: str, **options: Any) -> onceflow.App:
    return onceflow.App(name, **{"schema_registry": server.url, **options})


def agent_that_keeps(app, topic) -> list[Any]:
    """Let an agent read a topic; returns the list that its values go to."""
    seen: list[Any] = []

    @app.agent(topic, name=f"keep-{topic}")
    async def keep(stream):
        async for value in stream:
            seen.append(value)  # noqa: PERF401 - it never ends

    return seen


class PydanticOrder(pydantic.BaseModel):
    customer: str
    cents: int
    note: str | None = None


@dataclass
class DataOrder:
    customer: str
    cents: int
    note: str | None = None


class StructOrder(msgspec.Struct):
    customer: str
    cents: int
    note: str | None = None


@pytest.mark.parametrize("model", [PydanticOrder, DataOrder, StructOrder])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_class_of_another_library_has_its_schema(
    schema_registry, registry, unique, tmp_path, kind, model
):
    source = unique("orders")
    if kind == "protobuf":  # classes are described in the other two only
        registry.register(f"{source}-value", KINDS[kind], SCHEMAS[kind][1])
    app = make_app(schema_registry, unique("app"), schema_registration="allow")
    orders = app.topic(source, value_type=model, value_serializer=kind)
    seen = agent_that_keeps(app, orders)
    sent = [model(customer="ann", cents=5), model(customer="bob", cents=6, note="soon")]

    async with TopologyDriver(app, tmp_path) as driver:
        for each in sent:
            await driver.feed(orders, each)
        await driver.settle()
    assert sorted(seen, key=lambda order: order.cents) == sent


class TaxedOrder(pydantic.BaseModel, strict=True):
    cents: int = pydantic.Field(alias="netCents")
    card: str = pydantic.Field("", exclude=True)

    @pydantic.computed_field
    @property
    def gross(self) -> int:
        return self.cents * 2


@pytest.mark.parametrize("kind", ["avro", "json-schema"])
async def test_a_model_is_written_by_its_serializer_also_if_sent_by_name(
    schema_registry, unique, tmp_path, kind, caplog
):
    source, order = unique("orders"), TaxedOrder(netCents=5)
    app = make_app(schema_registry, unique("app"), schema_registration="allow")
    orders = app.topic(source, value_type=TaxedOrder, value_serializer=kind)
    seen = agent_that_keeps(app, orders)

    @app.agent(app.topic("go"))
    async def send(stream):
        async for _ in stream:
            await app.send(source, value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("go", 1)
        await driver.settle()
        [sent] = driver.outputs(orders)
        assert orders.codecs.schemas.values.read_plain(sent.value) == {"netCents": 5, "gross": 10}
        assert "value_changes_in_transit" not in caplog.text
        await driver.feed(orders, TaxedOrder(netCents=5, card="4242"))
        await driver.settle()
    assert seen == [order, order]
    assert "value_changes_in_transit" in caplog.text
    assert "TaxedOrder.card" in caplog.text


@pytest.mark.parametrize("kind", KINDS)
async def test_old_and_new_records_of_java_are_read_and_ours_are_read_by_java(
    kind, schema_registry, registry, serdes, unique, tmp_path
):
    source, target = unique("orders"), unique("copies")
    written: list[bytes] = []
    for text, value in zip(
        SCHEMAS[kind], ('{"customer": "ann", "cents": 5}', NOTED[kind]), strict=True
    ):
        registry.register(f"{source}-value", KINDS[kind], text)
        written.append(serdes.write(kind, source, text, value))
    registry.register(f"{target}-value", KINDS[kind], SCHEMAS[kind][1])

    app = make_app(schema_registry, unique("app"))
    orders = app.topic(source, value_type=Order, value_serializer=kind)
    copies = app.topic(target, value_type=Order, value_serializer=kind)
    seen: list[Order] = []

    @app.agent(orders)
    async def copy(stream):
        async for order in stream:
            seen.append(order)
            await copies.send(key=order.customer, value=order)

    async with TopologyDriver(app, tmp_path) as driver:
        for value in written:
            await driver.feed(orders, value, partition=0)
        await driver.settle()
        assert seen == [Order("ann", 5), Order("bob", 6, "soon")]
        results = {record.key: record.value for record in driver.outputs(target)}
    read = [
        json.loads(serdes.read(kind, target, SCHEMAS[kind][1], results[key]))
        for key in (b"ann", b"bob")
    ]
    assert [(each["customer"], int(each["cents"]), each.get("note")) for each in read] == [
        ("ann", 5, None),
        ("bob", 6, "soon"),
    ]


async def test_a_message_is_decoded_by_its_class_and_another_type_is_dead_lettered(
    schema_registry, registry, serdes, unique, tmp_path
):
    source = unique("orders")
    registry.register(f"{source}-value", "PROTOBUF", proto())
    other = proto().replace("Order", "Payment")
    number = registry.register(f"{unique('payments')}-value", "PROTOBUF", other)
    generated, _ = ProtobufSchema(
        proto("optional string note = 3;"), {}
    ).find_message_class_and_indexes("shop.Order")
    app = make_app(schema_registry, unique("app"), on_error="dead_letter")
    orders = app.topic(source, value_type=generated, value_serializer="protobuf")
    seen = agent_that_keeps(app, orders)

    async with TopologyDriver(app, tmp_path) as driver:
        message = generated(customer="ann", cents=5)
        await driver.feed(orders, message, partition=0)
        foreign = encode_schema_prefix(number) + b"\0" + message.SerializeToString()
        await driver.feed(orders, foreign, partition=0)
        await driver.settle()
        assert seen == [message]
        [letter] = driver.outputs(f"{app.conf.id}-dead-letter")
        assert b"the value is a shop.Payment" in dict(letter.headers)["onceflow-error"]


async def test_proto_imports_of_a_class_are_registered_with_its_schema(
    schema_registry, registry, unique, tmp_path
):
    target, money = unique("orders"), f"{unique('money')}.proto"
    texts = {money: 'syntax = "proto3"; package shop; message Money { int64 cents = 1; }'}
    text = f'syntax = "proto3"; import "{money}"; message Order {{ shop.Money price = 1; }}'
    generated, _ = ProtobufSchema(text, texts).find_message_class_and_indexes("Order")
    app = make_app(schema_registry, unique("app"), schema_registration="allow")
    orders = app.topic(target, value_type=generated, value_serializer="protobuf")
    seen = agent_that_keeps(app, orders)
    message = generated(price={"cents": 5})

    async with TopologyDriver(app, tmp_path) as driver:
        await orders.send(value=message)
        await driver.settle()
        assert seen == [message]
    latest = registry.fetch_latest(f"{target}-value").schema
    assert [*latest.references] == [money]
    assert (
        ProtobufSchema(latest.text, latest.references).find_message_class_and_indexes("Order")[1]
        == b"\0"
    )
    runtime = get_runtime(app)
    found = check_schema_compatibility(runtime)
    assert [each.level for each in found] == [FindingLevel.OK, FindingLevel.OK], found[0].message


async def test_unknown_schemas_and_data_that_does_not_fit_are_the_records_fault(
    schema_registry, registry, unique, tmp_path
):
    source = unique("orders")
    number = registry.register(f"{source}-value", "AVRO", avro())
    good = encode_schema_prefix(number) + b"\x06ann\x0a"
    bad = [
        b"",
        b"{}",
        b"\0",
        encode_schema_prefix(2**31 - 1) + b"\x06ann\x0a",
        encode_schema_prefix(2**32 - 1),
        b"\1" + bytes(16) + b"\x06ann\x0a",
        good + b"\0",
        good[:-1],
    ]
    app = make_app(schema_registry, unique("app"), on_error="dead_letter")
    orders = app.topic(source, value_type=Order, value_serializer="avro")
    seen = agent_that_keeps(app, orders)

    async with TopologyDriver(app, tmp_path) as driver:
        for value in [*bad, good]:
            await driver.feed(orders, value, partition=0)
        await driver.settle()
        assert seen == [Order("ann", 5)]
        letters = driver.outputs(f"{app.conf.id}-dead-letter")
        assert [each.value for each in letters] == bad


async def test_a_schema_that_a_header_names_goes_with_the_value(
    schema_registry, registry, unique, tmp_path
):
    source = unique("orders")
    number = registry.register(f"{source}-value", "AVRO", avro())
    app = make_app(schema_registry, unique("app"))
    orders = app.topic(source, value_type=Order, value_serializer="avro")
    seen: list[tuple[Order, Any]] = []

    @app.agent(orders)
    async def see(stream):
        async for event in stream.events():
            seen.append((event.value, event.headers))  # noqa: PERF401 - it never ends

    async with TopologyDriver(app, tmp_path) as driver:
        headers = {"__value_schema_id": encode_schema_prefix(number), "trace": b"1"}
        await driver.feed(orders, b"\x06ann\x0a", headers=headers)
        await driver.settle()
    assert seen == [(Order("ann", 5), {"trace": b"1"})]


async def test_a_new_schema_of_the_keys_moves_no_key(schema_registry, registry, unique, tmp_path):
    source, target = unique("orders"), unique("sums")
    texts = [
        json.dumps({"type": "record", "name": name, "fields": [{"name": "id", "type": "long"}]})
        for name in ("Key", "NewKey")
    ]
    numbers = [registry.register(f"{unique('keys')}-key", "AVRO", text) for text in texts]
    assert len({*numbers}) == 2
    app = make_app(schema_registry, unique("app"))
    orders = app.topic(source, key_serializer="avro", value_type=int)
    sums = app.topic(target, key_serializer="avro", value_type=int, partitions=8)
    totals = app.Table("totals", default=int)

    @app.agent(orders)
    async def add(stream):
        async for event in stream.events():
            totals[event.key["id"]] += event.value
            await sums.send(key=event.message.key, value=totals[event.key["id"]])

    @app.agent(app.join(orders, sums, within=(0, 60), name="both"))
    async def meet(stream):
        async for event in stream.events():
            met.append(event.value)  # noqa: PERF401 - it never ends

    met: list[tuple[int, int]] = []
    at = partition_for(b"\x0e", 8)
    async with TopologyDriver(app, tmp_path) as driver:
        for value, number in enumerate(numbers, 1):
            key = encode_schema_prefix(number) + b"\x0e"
            await driver.feed(orders, value, key=key, partition=at, timestamp=1_000)
        await driver.settle()
        assert driver.table("totals") == {7: 3}
        results = driver.outputs(target)
        assert [record.value for record in results] == [b"1", b"3"]
        assert {record.partition for record in results} == {at}
        assert sorted(met) == [(1, 1), (1, 3), (2, 1), (2, 3)]


@asynccontextmanager
async def passage(port: int, own_port: int = 0):
    """A port that passes bytes on to another, until its server is closed."""
    writers = []

    async def pass_on(reader, writer) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def serve(reader, writer) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", port)
        writers.extend((writer, back))
        await asyncio.gather(pass_on(reader, back), pass_on(there, writer))

    server = await asyncio.start_server(serve, "127.0.0.1", own_port)
    yield server
    await close_listener(server)
    for each in writers:
        each.close()


async def test_records_wait_while_the_registry_is_down(schema_registry, registry, unique, tmp_path):
    source, plain = unique("orders"), unique("plain")
    old = registry.register(f"{source}-value", "AVRO", avro())
    new = registry.register(f"{source}-value", "AVRO", SCHEMAS["avro"][1])
    async with passage(schema_registry.port) as server:
        port = server.sockets[0].getsockname()[1]
        url = f"http://127.0.0.1:{port}/apis/ccompat/v7"
        app = make_app(schema_registry, unique("app"), schema_registry=url)
        seen = agent_that_keeps(app, app.topic(source, value_type=Order, value_serializer="avro"))
        others = agent_that_keeps(app, app.topic(plain, value_type=int))
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed(source, encode_schema_prefix(old) + b"\x06ann\x0a", partition=0)
            await driver.settle()
            runtime = get_runtime(app)
            runtime.context.schemas.close()  # and its connections
            server.close()
            await driver.feed(source, encode_schema_prefix(new) + b"\x06bob\x0a\0", partition=0)
            await driver.feed(source, encode_schema_prefix(old) + b"\x06cat\x0a", partition=0)
            await driver.feed(plain, 7)
            waits = runtime.intake.schemas
            await until(lambda: waits.wait_reason and others)
            assert len(seen) == 1
            assert "is unavailable" in waits.wait_reason
            runtime.run_housekeeping()
            assert not runtime.context.health.check_readiness().ok
            runtime.context.settings = runtime.context.settings.model_copy(
                update={"schema_registry": schema_registry.url}
            )
            runtime.context.schemas.close()
            await driver.settle()
            assert [order.customer for order in seen] == ["ann", "bob", "cat"]
            assert not waits.wait_reason


async def test_a_first_send_is_retried_when_the_registry_is_back(
    schema_registry, registry, unique, tmp_path
):
    target = unique("orders")
    number = registry.register(f"{target}-value", "AVRO", avro())
    tried: list[int] = []
    async with AsyncExitStack() as life:
        async with passage(schema_registry.port) as server:
            port = server.sockets[0].getsockname()[1]
            url = f"http://127.0.0.1:{port}/apis/ccompat/v7"
            app = make_app(
                schema_registry, unique("app"), schema_registry=url, on_error="dead_letter"
            )
            cents = app.topic(unique("cents"), value_type=int)
            orders = app.topic(target, value_serializer="avro")

            @app.agent(cents)
            async def write(stream):
                async for each in stream:
                    tried.append(each)
                    with suppress(Exception):  # it goes on whatever happens
                        await orders.send(value={"customer": "ann", "cents": each})

            driver = await life.enter_async_context(TopologyDriver(app, tmp_path))
        await driver.feed(cents, 5, partition=0)
        await until(lambda: len(tried) > 1)
        assert driver.outputs(target) == []
        async with passage(schema_registry.port, port):
            await driver.settle()
        assert [each.value for each in driver.outputs(target)] == [
            encode_schema_prefix(number) + b"\x06ann\x0a"
        ]
        assert driver.outputs(f"{app.conf.id}-dead-letter") == []


async def test_a_message_of_another_class_is_not_sent(schema_registry, registry, unique, tmp_path):
    target = unique("orders")
    registry.register(f"{target}-value", "PROTOBUF", proto())
    app = make_app(schema_registry, unique("app"))
    untyped = app.topic(target, value_serializer="protobuf")
    other, _ = ProtobufSchema(
        proto().replace("Order", "Payment"), {}
    ).find_message_class_and_indexes(None)
    newer, _ = ProtobufSchema(proto("string note = 3;"), {}).find_message_class_and_indexes(None)
    typed = app.topic(target, value_type=newer, value_serializer="protobuf")
    async with TopologyDriver(app, tmp_path):
        with pytest.raises(SerializationError, match=r"the value is a shop\.Payment"):
            await untyped.send(value=other(customer="ann"))
        with pytest.raises(SerializationError, match="lacks these fields of the message: note"):
            await typed.send(value=newer(customer="ann", note="soon"))


@pytest.mark.parametrize("exit_code", [2, 3])
async def test_a_worker_does_not_start_without_its_registry(exit_code, unique, tmp_path):
    with socket.socket() as closed:  # nobody listens there, and nobody else can
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        app = onceflow.App(unique("app"), **({"schema_registry": url} if exit_code == 3 else {}))
        agent_that_keeps(app, app.topic(unique("orders"), value_serializer="avro"))
        with pytest.raises(OnceflowError) as failed:
            await TopologyDriver(app, tmp_path).__aenter__()
        assert failed.value.exit_code == exit_code


async def test_a_schema_is_registered_only_if_that_is_allowed(
    schema_registry, registry, unique, tmp_path
):
    for allowed in ("refuse", "allow"):
        target = unique("orders")
        app = make_app(schema_registry, unique("app"), schema_registration=allowed)
        orders = app.topic(target, value_type=Order, value_serializer="avro")
        numbers = app.topic(unique("numbers"), value_type=int)

        @app.agent(numbers)
        async def write(stream, orders=orders):
            async for number in stream:
                await orders.send(value=Order("ann", number))

        driver = TopologyDriver(app, tmp_path / allowed)
        if allowed == "refuse":
            await driver.__aenter__()
            await driver.feed(numbers, 1)
            with pytest.raises(WorkerFailed, match="no schema for"):
                await driver.settle()
            await driver.__aexit__(None, None, None)
            assert registry.fetch_latest(f"{target}-value") is None
            continue
        async with driver:
            await driver.feed(numbers, 1)
            await driver.settle()
            found = registry.fetch_latest(f"{target}-value")
            assert json.loads(found.schema.text)["name"] == "Order"
            [record] = driver.outputs(target)
            assert record.value == encode_schema_prefix(found.number) + b"\x06ann\x02\0"


@pytest.mark.parametrize("kind", KINDS)
async def test_values_with_schemas_become_columns(
    kind, schema_registry, registry, unique, tmp_path
):
    source = unique("orders")
    for text in SCHEMAS[kind]:
        registry.register(f"{source}-value", KINDS[kind], text)
    app = make_app(schema_registry, unique("app"), on_error="dead_letter")
    orders = app.topic(source, value_type=Order, value_serializer=kind)
    seen: list[Any] = []

    @app.agent(orders)
    async def columns(stream):
        async for batch in stream.batches():
            found = batch.to_arrow()
            cents = pa.schema([pa.field("cents", pa.int32())])
            assert batch.to_arrow(cents)["cents"].to_pylist() == found["cents"].to_pylist()
            seen.extend(found.select(["customer", "cents", "note"]).to_pylist())

    rows = [
        {"customer": "ann", "cents": 5, "note": None},
        {"customer": "b", "cents": 6, "note": "x"},
    ]
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(orders, b"\0\0\0\0\0", partition=0)
        for row in rows:
            await driver.feed(orders, row, partition=0)
        await driver.settle()
        assert seen == rows
        [letter] = driver.outputs(f"{app.conf.id}-dead-letter")
        assert letter.value == b"\0\0\0\0\0"


async def test_commands_check_classes_against_the_registry_and_decode_values(
    schema_registry, registry, unique
):
    app = make_app(schema_registry, unique("app"))
    fits, differs, missing = (unique(name) for name in ("fits", "differs", "missing"))
    registry.register(f"{fits}-value", "AVRO", SCHEMAS["avro"][0])
    number = registry.register(f"{differs}-value", "AVRO", avro().replace("cents", "euros"))
    registry._client.set_compatibility(f"{differs}-value", "FULL")
    for topic in (fits, differs, missing):
        app.topic(topic, value_type=Order, value_serializer="avro")
    found = {each.subject: each.level for each in check_schema_compatibility(get_runtime(app))}
    assert found == {
        schema_registry.url: FindingLevel.OK,
        f"{fits}-value": FindingLevel.OK,
        f"{differs}-value": FindingLevel.WARNING,
        f"{missing}-value": FindingLevel.WARNING,
    }
    value = encode_schema_prefix(number) + b"\x06ann\x0a"
    shown = decode_key_and_value(app, "orders", b"ann", value)
    assert shown == {"value_decoded": {"customer": "ann", "euros": 5}}
    assert decode_key_and_value(app, "orders", value, value[:-1]) == {
        "key_decoded": shown["value_decoded"]
    }


SOURCE = """
    import os

    import onceflow

    app = onceflow.App(
        os.environ["APP"],
        broker=os.environ["BROKER"],
        schema_registry=os.environ["REGISTRY"],
        topic_partitions=1,
    )
    orders = app.topic(app.conf.id + "-orders", key_type=str, value_serializer="avro")
    sums = app.topic(app.conf.id + "-sums", key_type=str, value_serializer="avro")
    totals = app.Table("totals", default=int)

    @app.agent(orders)
    async def add(stream):
        async for order in stream:
            customer = order["customer"]
            totals[customer] += order["cents"]
            await sums.send(key=customer, value={**order, "cents": totals[customer]})
"""


@pytest.mark.kafka
async def test_records_that_waited_for_their_schema_count_once_after_a_kill(
    schema_registry, registry, kafka, unique, tmp_path
):
    app_id = unique("sums")
    orders, sums = f"{app_id}-orders", f"{app_id}-sums"
    number = registry.register(f"{orders}-value", "AVRO", avro())
    registry.register(f"{sums}-value", "AVRO", avro())
    rows = [
        (b"ann", encode_schema_prefix(number) + b"\x06ann" + bytes([2 * n]), 0, None)
        for n in (1, 2, 3)
    ]
    program = Program(tmp_path, SOURCE, bootstrap=kafka.bootstrap, app_id=app_id, static=True)
    try:
        async with passage(schema_registry.port) as server:
            port = server.sockets[0].getsockname()[1]
            url = f"http://127.0.0.1:{port}/apis/ccompat/v7"
            # The registry's client reads the authorities that other workers do without.
            place = {"REGISTRY": url, "SSL_CERT_FILE": ""}
            worker = program.start("one", **place)
            await on_thread(worker.wait_ready)
        await on_thread(program.send, orders, rows[:2])
        await on_thread(worker.wait_log, "partitions_held_back")
        async with passage(schema_registry.port, port):
            await on_thread(program.wait_values, sums, 2)
            worker.kill()
            await on_thread(program.send, orders, rows[2:])
            program.start("one", **place)
            found = await on_thread(program.wait_values, sums, 3)
            assert [value[-1] // 2 for _, _, value in found] == [1, 3, 6]

            environ = {"BROKER": f"onceflow://{kafka.bootstrap}", "APP": app_id, **place}
            command = [sys.executable, "-c", "from onceflow.cli import main; main()"]
            shown = await on_thread(
                subprocess.run,
                [*command, "topic", "read", "program:app", sums, "-o", "json"],
                cwd=tmp_path,
                env={**os.environ, **environ},
                capture_output=True,
                text=True,
                check=False,
            )
            assert [json.loads(line)["value"] for line in shown.stdout.splitlines()] == [
                {"customer": "ann", "cents": cents} for cents in (1, 3, 6)
            ], shown.stderr
    finally:
        await on_thread(program.stop_all)
