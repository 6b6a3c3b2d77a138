"""A sink key that several partitions write gets advice, whose remedy keeps the newest row."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass, replace

import pyarrow as pa
import pytest

import onceflow
from onceflow.engine.delivery.split_sink_keys import FIRST_ROWS
from onceflow.sinks import Delete, Kafka, KafkaRecord, MySQL, PostgreSQL, SQLite
from onceflow.sinks.row_conversion import iter_row_keys
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
SPLIT = ["sink_key_split:latest"]


@dataclass
class Order:
    customer: str
    n: int


def create(directory, key=("customer",), cls=SQLite):
    app = onceflow.App("shop", topic_partitions=4, retries_max=0, strict=True, web_enabled=False)
    columns = {"customer": "TEXT", "n": "INTEGER"}
    sink = cls(directory / "rows.db", table="t", name="latest", key=key, create_table=columns)
    return app, app.topic("orders", key_type=str, value_serializer="json"), sink


def add_agent(app, orders, sink, to_rows=dict, **options):
    @app.agent(orders, sink=[sink], **options)
    async def store(stream):
        async for order in stream:
            yield to_rows(order)


async def run(app, directory, by="n", count=12, driver_class=TopologyDriver, sinks="real"):
    async with driver_class(app, directory, sinks=sinks) as driver:
        for n in range(count):
            order = {"customer": f"c{n % 3}", "n": n}
            await driver.feed("orders", order, key=str(order[by]), timestamp=NOON + n)
        await driver.finish()
        return [each.selector for each in driver.advice]


KEYS = pytest.mark.parametrize(("by", "expected"), [("n", SPLIT), ("customer", [])])
FORMS = {
    "dict": dict,
    "object": lambda order: Order(**order),
    "deletion": lambda order: order if order["n"] < 3 else Delete(order["customer"]),
}


@KEYS
@pytest.mark.parametrize("to_rows", FORMS.values(), ids=FORMS)
async def test_rows_of_an_agent(tmp_path, to_rows, by, expected):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink, to_rows)
    assert await run(app, tmp_path, by) == expected


@KEYS
@pytest.mark.parametrize("to_rows", [list, pa.Table.from_pylist])
async def test_rows_of_batches(tmp_path, to_rows, by, expected):
    app, orders, sink = create(tmp_path)

    @app.agent(orders, sink=[sink])
    async def store(stream):
        async for batch in stream.take(5, within=0.01):
            yield to_rows(batch)

    assert await run(app, tmp_path, by) == expected


@KEYS
async def test_rows_of_a_callback(tmp_path, by, expected):
    app, orders, sink = create(tmp_path)

    async def emit(key, order):
        yield order

    timers = app.Timers("due", on_due=emit, sink=sink)

    @app.agent(orders)
    async def schedule(stream):
        async for event in stream.events():
            timers.set(event.key, event.timestamp, event.value)

    assert await run(app, tmp_path, by) == expected


@KEYS
@pytest.mark.parametrize("sinks", ["real", "records"])
@pytest.mark.parametrize("options", [{}, {"concurrency": 2, "in_order": "key"}])
async def test_key_order_and_substituted_sinks(tmp_path, options, sinks, by, expected):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink, **options)
    assert await run(app, tmp_path, by, sinks=sinks) == expected


@KEYS
async def test_records_for_another_cluster(tmp_path, by, expected):
    app, orders, _ = create(tmp_path)
    sink = Kafka("kafka.example.com:9092", topic="t", name="latest", key_type=str)
    add_agent(app, orders, sink, lambda order: KafkaRecord(order, key=order["customer"]))
    assert await run(app, tmp_path, by, sinks="records") == expected


class NumberedCustomers(SQLite):
    def encode(self, value):
        return super().encode(value | {"customer": str(value["n"])})


@pytest.mark.parametrize(
    "options", [{"key": None}, {"key": ["customer", "n"]}, {"cls": NumberedCustomers}]
)
async def test_rows_that_replace_none_get_no_advice(tmp_path, options):
    app, orders, sink = create(tmp_path, **options)
    add_agent(app, orders, sink)
    assert await run(app, tmp_path) == []


async def test_rows_of_failed_records_do_not_count(tmp_path):
    app, orders, sink = create(tmp_path)

    @app.agent(orders, sink=[sink])
    async def store(stream):
        async for order in stream:
            yield order
            assert order["n"] < 3

    assert await run(app, tmp_path) == []


async def test_the_remedy_keeps_the_newest_rows(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, app.group_by(orders, "customer", name="customer"), sink, order="time")
    assert await run(app, tmp_path) == []
    with closing(sqlite3.connect(tmp_path / "rows.db")) as database:
        assert dict(database.execute("SELECT * FROM t")) == {"c0": 9, "c1": 10, "c2": 11}


async def test_a_worker_finds_a_split_after_its_first_rows(tmp_path):
    class SamplingDriver(TopologyDriver):
        def _build_mode(self):
            return replace(super()._build_mode(), samples_checks=True)

    app, orders, sink = create(tmp_path)
    unique = iter(range(FIRST_ROWS))
    add_agent(app, orders, sink, lambda order: order | {"customer": str(next(unique, "all"))})
    assert await run(app, tmp_path, "n", 3 * FIRST_ROWS, SamplingDriver) == SPLIT


def test_the_other_keyed_sinks_name_their_keys():
    for sink in (
        PostgreSQL("postgresql://db.example.com/shop", table="t", key=["id"]),
        PostgreSQL("postgresql://db.example.com/shop", table="t", key=["id"], delivery="outbox"),
        MySQL("mysql://shop@db.example.com/shop", table="t", key=["id"]),
    ):
        assert [*iter_row_keys(sink, [{"id": 1, "n": 2}, Delete(1)])] == [b"[1]"] * 2
    rows = [KafkaRecord(1, key=b"a"), 2, Delete(b"a")]
    assert [*iter_row_keys(Kafka("kafka.example.com:9092", topic="t"), rows)] == [b"a"] * 2
