"""A sink key that several partitions write is refused, and the remedy keeps the newest row."""

import asyncio
import json
import sqlite3
from contextlib import closing
from dataclasses import dataclass

import pyarrow as pa
import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.sinks import Delete, Kafka, KafkaRecord, MySQL, PostgreSQL, SQLite
from onceflow.sinks.row_conversion import get_upsert_key, list_row_keys
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000
SPLIT = ["sink_key_split:latest"]


@dataclass
class Order:
    customer: str
    n: int


def create(directory, key=("customer",), cls=SQLite, **options):
    app = onceflow.App("shop", topic_partitions=4, retries_max=0, web_enabled=False, **options)
    columns = {"customer": "TEXT", "n": "INTEGER"}
    sink = cls(directory / "rows.db", table="t", name="latest", key=key, create_table=columns)
    return app, app.topic("orders", key_type=str, value_serializer="json"), sink


def add_agent(app, orders, sink, to_rows=dict, **options):
    @app.agent(orders, sink=[sink], **options)
    async def store(stream):
        async for order in stream:
            yield to_rows(order)


async def run(app, directory, by="n", count=12, sinks="real"):
    orders = [{"customer": f"c{n % 3}", "n": n} for n in range(count)]
    return await run_steps(app, directory, [("orders", str(e[by]), e, None) for e in orders], sinks)


async def run_steps(app, directory, steps, sinks="real"):
    """A step is a topic, a key, a value and a partition, or None for a commit."""
    driver = TopologyDriver(app, directory, sinks=sinks)
    try:
        async with driver:
            for at, step in enumerate(steps):
                if step is None:
                    await driver.settle()
                else:
                    topic, key, value, number = step
                    await driver.feed(topic, value, key=key, partition=number, timestamp=NOON + at)
            await driver.finish()
    except ConfigError:
        return [each.selector for each in driver.diagnostics]
    assert not driver.diagnostics
    return []


def read_rows(directory):
    with closing(sqlite3.connect(directory / "rows.db")) as database:
        return dict(database.execute("SELECT * FROM t"))


def order(key, customer, n, number, topic="orders"):
    return topic, key, {"customer": customer, "n": n}, number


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


async def test_records_for_another_cluster_replace_none(tmp_path):
    app, orders, _ = create(tmp_path)
    sink = Kafka("kafka.example.com:9092", topic="t", name="latest", key_type=str)
    add_agent(app, orders, sink, lambda order: KafkaRecord(order, key=order["customer"]))
    assert await run(app, tmp_path, sinks="records") == []


class NumberedCustomers(SQLite):
    def encode(self, value):
        return super().encode(value | {"customer": str(value["n"])})


@pytest.mark.parametrize(
    "options", [{"key": None}, {"key": ["customer", "n"]}, {"cls": NumberedCustomers}]
)
async def test_rows_that_replace_none_are_accepted(tmp_path, options):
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
    add_agent(app, app.group_by(orders, "customer", name="customer"), sink)
    assert await run(app, tmp_path) == []
    assert read_rows(tmp_path) == {"c0": 9, "c1": 10, "c2": 11}


async def test_the_second_partition_commits_nothing(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    many = [order("a", f"c{n}", n, 0) for n in range(2_000)]
    assert await run_steps(app, tmp_path, [*many, None, order("b", "c7", -1, 1)]) == SPLIT
    assert read_rows(tmp_path)["c7"] == 7


async def test_another_key_that_stays_in_its_partition_is_accepted(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    steps = [order(f"shop-{n % 2}", f"c{n % 4}", n, None) for n in range(8)]
    assert await run_steps(app, tmp_path, steps) == []
    assert read_rows(tmp_path) == {"c0": 4, "c1": 5, "c2": 6, "c3": 7}


async def test_a_record_key_that_has_moved_is_no_evidence(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    steps = [order("shop", "c", 1, 0), None, order("shop", "c", 2, 3)]
    assert await run_steps(app, tmp_path, steps) == []
    assert read_rows(tmp_path) == {"c": 2}


async def test_the_record_key_is_not_tracked_nor_is_a_record_that_lacks_it(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    steps = [order("c", "c", 1, 0), None, order(None, "c", 2, 1), None, order("c", "c", 3, 0)]
    assert await run_steps(app, tmp_path, steps) == []
    assert not get_runtime(app).sink_rows.upserts["latest"].collect().pack()


async def test_an_older_record_without_a_key_replaces_no_row(tmp_path, caplog):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    assert (
        await run_steps(app, tmp_path, [order("c", "c", 2, 0), None, order(None, "c", 1, 1)]) == []
    )
    assert read_rows(tmp_path) == {"c": 2}
    assert "has no key" in caplog.text


@pytest.mark.parametrize(("key", "expected"), [("shop", []), (None, SPLIT)])
async def test_a_missing_key_stops_the_worker_only_if_no_record_had_one(tmp_path, key, expected):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    steps = [order(key, "c", 1, 0), None, order(None, "c", 2, 1)]
    assert await run_steps(app, tmp_path, steps) == expected


async def test_a_record_without_a_key_in_a_list_stops_no_worker(tmp_path):
    app, orders, sink = create(tmp_path)

    @app.agent(orders, sink=[sink])
    async def store(stream):
        async for batch in stream.take(5, within=0.01):
            yield batch

    steps = [order("d", "d", 1, 1), order(None, "c", 2, 1), None]
    steps += [order("c", "c", 3, 0), order("e", "e", 4, 0)]
    assert await run_steps(app, tmp_path, steps) == []
    assert read_rows(tmp_path).keys() == {"c", "d", "e"}


async def test_rows_whose_key_is_null_are_not_one_row(tmp_path):
    app, orders, sink = create(tmp_path)
    add_agent(app, orders, sink)
    steps = [order("a", None, 1, 0), order("b", None, 2, 1), order("c", "c", 3, 0)]
    assert await run_steps(app, tmp_path, steps) == []
    assert read_rows(tmp_path)["c"] == 3


@pytest.mark.parametrize("keys", ["wxyz", [None] * 4])
@pytest.mark.parametrize("customers", ["cccc", "abcd"])
async def test_a_concurrent_agent_ends_with_the_newest_row(tmp_path, customers, keys):
    app, orders, sink = create(tmp_path)
    calls = []

    @app.agent(orders, sink=[sink], concurrency=4)
    async def store(stream):
        async for order in stream:
            calls.append(order["n"])
            await asyncio.sleep(0.01 * (4 - order["n"]))
            yield order

    steps = [order(keys[n], customers[n], n, 0) for n in range(4)]
    assert await run_steps(app, tmp_path, steps) == []
    assert read_rows(tmp_path) == {each: n for n, each in enumerate(customers)}
    assert customers == "cccc" or calls == [0, 1, 2, 3]


@pytest.mark.parametrize(("number", "expected"), [(0, []), (1, SPLIT)])
async def test_two_topics_must_agree_on_the_partition_of_a_key(tmp_path, number, expected):
    app, _, sink = create(tmp_path)
    add_agent(app, app.topic("orders", "refunds", key_type=str, value_serializer="json"), sink)
    steps = [order("c", "c", 1, 0), order("c", "c", 2, number, "refunds")]
    assert await run_steps(app, tmp_path, steps) == expected


async def test_ignore_diagnostics_states_that_any_row_may_win(tmp_path):
    app, orders, sink = create(tmp_path, ignore_diagnostics=["sink_key_split"])
    add_agent(app, orders, sink)
    assert await run(app, tmp_path) == []
    assert read_rows(tmp_path).keys() == {"c0", "c1", "c2"}


def test_the_other_keyed_sinks_name_their_keys():
    for sink in (
        PostgreSQL("postgresql://db.example.com/shop", table="t", key=["id"]),
        PostgreSQL("postgresql://db.example.com/shop", table="t", key=["id"], delivery="outbox"),
        MySQL("mysql://shop@db.example.com/shop", table="t", key=["id"]),
    ):
        assert list_row_keys([{"id": 1, "n": 2}, Delete(3)], get_upsert_key(sink)) == [[1], (3,)]


async def test_the_driver_lists_rows_in_the_order_in_which_they_apply(tmp_path):
    app, orders, sink = create(tmp_path)

    async def emit(key, _):
        yield {"customer": key, "n": -1}

    timers = app.Timers("due", on_due=emit, sink=sink)

    @app.agent(orders, sink=[sink])
    async def store(stream):
        async for event in stream.events():
            timers.set(event.key, event.timestamp + 5)
            yield event.value

    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(20):
            await driver.feed("orders", {"customer": f"c{n}", "n": n}, key=f"c{n}", timestamp=NOON)
        await driver.finish()
        rows = [json.loads(each.value) for each in driver.outputs("sink-t")]
    assert len(rows) == 40
    assert {row["customer"]: row["n"] for row in rows} == {f"c{n}": -1 for n in range(20)}
