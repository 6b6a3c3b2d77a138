"""Serializers, stream operators, async I/O and dead letters."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from google.type.money_pb2 import Money

from bench.features.case import SOURCE, Case, Order, Program, Run, Stream, feed_bytes
from bench.features.models import Item, ItemModel, ItemRecord
from onceflow.testing import TopologyDriver

SCHEMA_ID_BYTES = 5
TYPES = 10
"""The number of values of the header ``type``."""


def has_copies(driver: TopologyDriver, header_bytes: int = 0) -> bool:
    """Return whether the topic ``out`` has the keys of the input, and its values after a header."""
    source, copies = (
        Counter((each.key, each.value[header_bytes:]) for each in driver.outputs(name))
        for name in (SOURCE, "out")
    )
    return source == copies


def make_money(**value: Any) -> Money:
    return Money(units=value["id"], nanos=value["cents"], currency_code=value["customer"])


def copy(
    run: Run, model: Any = None, serializer: str = "json", make: Callable[..., Any] | None = None
) -> Program:
    source = run.topic(SOURCE, value_type=model, value_serializer=serializer)
    target = run.topic("out", value_type=model, value_serializer=serializer)
    make = make or model or dict

    @run.app.agent(source)
    async def forward(stream: Stream) -> None:
        async for key, value in stream.items():
            await target.send(key=key, value=value)

    async def feed(driver: TopologyDriver, order: Order) -> None:
        await driver.feed(SOURCE, make(**order.value), key=order.key, timestamp=order.timestamp_s)

    header_bytes = 0 if serializer == "json" else SCHEMA_ID_BYTES
    return Program(partial(has_copies, header_bytes=header_bytes), feed)


def copy_batches(run: Run) -> Program:
    target = run.app.topic("out", key_type=bytes, value_serializer="raw")

    @run.app.agent(run.app.topic(SOURCE, key_type=bytes, value_type=bytes))
    async def forward(stream: Stream) -> None:
        async for batch in stream.batches():
            await target.send_batch(batch.values, keys=batch.keys)

    return Program(has_copies, feed_bytes)


def sum_columns(run: Run) -> Program:
    import pyarrow as pa  # noqa: PLC0415 - it starts threads, so it must follow the fork

    schema = pa.schema({"cents": pa.int64()})
    sums: list[int] = []

    @run.app.agent(run.app.topic(SOURCE, key_type=bytes, value_type=bytes))
    async def add(stream: Stream) -> None:
        async for batch in stream.batches():
            cents = batch.to_arrow(schema)["cents"]
            sums.append(cents.sum().as_py())

    expected = sum(order.value["cents"] for order in run.orders)
    return Program(lambda _: sum(sums) == expected, feed_bytes)


def take_lists(run: Run) -> Program:
    numbers: list[int] = []

    @run.app.agent(run.source)
    async def collect(stream: Stream) -> None:
        async for values in stream.take(100, within=0.01):
            numbers.extend(value["id"] for value in values)

    return Program(lambda _: sorted(numbers) == [order.number for order in run.orders])


def count_events(run: Run) -> Program:
    table = run.app.Table("t", default=int)

    @run.app.agent(run.source)
    async def count(stream: Stream) -> None:
        async for event in stream.events():
            table[event.key] += 1

    return Program(run.has_counts)


def count_filtered(run: Run) -> Program:
    table = run.app.Table("t", default=int)

    @run.app.agent(run.source)
    async def count(stream: Stream) -> None:
        async for key, _ in stream.filter(lambda value: value["id"] % 2 == 0).items():
            table[key] += 1

    expected = Counter(order.key for order in run.orders[::2])
    return Program(lambda driver: driver.table("t") == expected)


def count_regrouped(run: Run, **options: Any) -> Program:
    table = run.app.Table("t", default=int)

    @run.app.agent(run.source, **options)
    async def count(stream: Stream) -> None:
        regrouped = stream.group_by(lambda value: value["customer"], name="customer")
        async for key, _ in regrouped.items():
            table[key] += 1

    expected = Counter(order.value["customer"] for order in run.orders)
    return Program(lambda driver: driver.table("t") == expected)


def count_in_key_order(run: Run) -> Program:
    table = run.app.Table("t", default=int)

    @run.app.agent(run.source, concurrency=100, in_order="key")
    async def count(stream: Stream) -> None:
        async for key, _ in stream.items():
            await asyncio.sleep(0)
            table[key] += 1

    return Program(run.has_counts)


async def get_cents(value: dict[str, Any]) -> int:
    await asyncio.sleep(0)
    return value["cents"]


async def list_cents(values: list[dict[str, Any]]) -> list[int]:
    await asyncio.sleep(0)
    return [value["cents"] for value in values]


def call_ahead(run: Run, **options: Any) -> Program:
    table = run.app.Table("t", default=int)

    def add(key: str, pair: tuple[object, int]) -> None:
        table[key] += pair[1]

    expected = Counter[str]()
    for order in run.orders:
        expected[order.key] += order.value["cents"]
    run.call_per_record(run.source, add, **options)
    return Program(lambda driver: driver.table("t") == expected)


def select_types(run: Run, agents: int) -> Program:
    table = run.app.Table("t", default=int)

    def has_type(kind: int) -> Callable[[object, Any], bool]:
        return lambda _, headers: int(headers["type"]) % agents == kind

    async def feed(driver: TopologyDriver, order: Order) -> None:
        headers = {"type": b"%d" % (order.number % TYPES)}
        await driver.feed(
            SOURCE, order.value, key=order.key, timestamp=order.timestamp_s, headers=headers
        )

    for kind in range(agents):
        run.count_into(table, run.topic(SOURCE, select=has_type(kind)))
    return Program(run.has_counts, feed)


def fail_every_tenth(run: Run) -> Program:
    def check(_: str, value: dict[str, Any]) -> object:
        return value["id"] % 10 or value["missing"]

    def is_right(driver: TopologyDriver) -> bool:
        letters = driver.outputs(f"{run.app.conf.id}-dead-letter")
        found = sorted(json.loads(each.value)["id"] for each in letters)
        return found == [order.number for order in run.orders[::10]]

    run.call_per_record(run.source, check, on_error="dead_letter")
    return Program(is_right)


_COPY = Case("copy_json", "copying JSON values", copy, has_registry=True)

CASES = (
    _COPY,
    _COPY.vary("copy_dataclass", "copying dataclasses", model=Item),
    _COPY.vary("copy_pydantic", "copying pydantic models", model=ItemModel),
    _COPY.vary("copy_avro", "copying Avro values", model=ItemRecord, serializer="avro"),
    _COPY.vary(
        "copy_protobuf",
        "copying Protobuf values",
        model=Money,
        serializer="protobuf",
        make=make_money,
    ),
    _COPY.vary(
        "copy_json_schema", "copying JSON Schema values", model=ItemRecord, serializer="json-schema"
    ),
    Case("batches_copy", "batches() and send_batch()", copy_batches),
    Case("batches_arrow", "batches() and to_arrow()", sum_columns),
    Case("take", "take(100)", take_lists),
    Case("events", "events()", count_events),
    Case("filter", "filter()", count_filtered),
    Case("group_by", "group_by()", count_regrouped),
    Case(
        "group_by_arrival", 'the same, order="arrival"', partial(count_regrouped, order="arrival")
    ),
    *Case("key_order", 'in_order="key"', count_in_key_order).with_hot(),
    Case("ahead", "ahead=", partial(call_ahead, ahead=get_cents, at_once=50)),
    Case(
        "ahead_batch",
        "ahead= with batch=100",
        partial(call_ahead, ahead=list_cents, batch=100, at_once=4),
    ),
    Case("select_2", "select= with 2 types", partial(select_types, agents=2)),
    Case("select_10", "select= with 10 types", partial(select_types, agents=TYPES)),
    Case("dead_letters", "one record in ten is a dead letter", fail_every_tenth),
)
