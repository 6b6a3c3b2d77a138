"""One test per example. The tests need no Kafka broker, and they show each example's results."""

from __future__ import annotations

import importlib
import json
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import polars as pl
import pytest

from onceflow.testing import TopologyDriver

NOON = 1_766_232_000.0
"""2025-12-20, 12:00 UTC."""


def load(name: str) -> Any:
    """Import an example from scratch, because an application can be started only once."""
    sys.modules.pop(name, None)
    return importlib.import_module(name)


def output(driver: TopologyDriver, topic: str) -> list[tuple[str, Any]]:
    """Return the decoded keys and values of a topic: sorted by key, and in order within a key."""
    records = sorted(driver.outputs(topic), key=lambda record: record.key or b"")
    return [((each.key or b"").decode(), json.loads(each.value or b"null")) for each in records]


async def test_filter_and_map(tmp_path: Path) -> None:
    async with TopologyDriver(load("filter_and_map").app, tmp_path) as driver:
        await driver.feed_many("orders", [("ann", {"cents": 25_000}), ("bob", {"cents": 300})])
        await driver.settle()
        assert output(driver, "large-orders") == [("ann", {"euros": 250.0})]


async def test_count_by_key(tmp_path: Path) -> None:
    async with TopologyDriver(load("count_by_key").app, tmp_path) as driver:
        await driver.feed_many("views", [(page, {"user": "ann"}) for page in ("a", "b", "a")])
        await driver.settle()
        assert output(driver, "view-counts") == [("a", 1), ("a", 2), ("b", 1)]
        assert driver.table("counts") == {"a": 2, "b": 1}


async def test_word_count(tmp_path: Path) -> None:
    async with TopologyDriver(load("word_count").app, tmp_path) as driver:
        await driver.feed("lines", "To be or", partition=0)
        await driver.feed("lines", "not to be", partition=1)
        await driver.settle()
        assert driver.table("counts") == {"to": 2, "be": 2, "or": 1, "not": 1}


async def test_repartitioning(tmp_path: Path) -> None:
    async with TopologyDriver(load("repartitioning").app, tmp_path) as driver:
        for number, country in enumerate(["AT", "FR", "AT", "AT"]):
            await driver.feed("orders", {"country": country, "cents": 100}, key=f"o{number}")
        await driver.settle()
        assert driver.table("revenue") == {"AT": 300, "FR": 100}


async def test_tumbling_window(tmp_path: Path) -> None:
    async with TopologyDriver(load("tumbling_window").app, tmp_path) as driver:
        for second, cents in [(5, 100), (65, 400), (50, 200)]:  # the last sale is out of order
            await driver.feed("sales", {"at": NOON + second, "cents": cents}, key="vienna")
        await driver.advance(120)
        await driver.feed("sales", {"at": NOON + 55, "cents": 800}, key="vienna")  # late
        await driver.settle()
        assert output(driver, "revenue-per-minute") == [
            ("vienna", {"start": NOON, "cents": 300}),
            ("vienna", {"start": NOON + 60, "cents": 400}),
        ]
        assert output(driver, "tumbling-window-late") == [
            ("vienna", {"at": NOON + 55, "cents": 800})
        ]


async def test_hopping_window(tmp_path: Path) -> None:
    async with TopologyDriver(load("hopping_window").app, tmp_path) as driver:
        for second in (10, 40):
            await driver.feed("requests", {"path": "/"}, key="ann", timestamp=NOON + second)
        await driver.finish()
        assert output(driver, "request-rates") == [
            ("ann", {"start": NOON - 30, "requests": 1}),
            ("ann", {"start": NOON, "requests": 2}),
            ("ann", {"start": NOON + 30, "requests": 1}),
        ]


async def test_sliding_window(tmp_path: Path) -> None:
    async with TopologyDriver(load("sliding_window").app, tmp_path) as driver:
        for second in (0, 700, 800):  # only the last two payments are within ten minutes
            await driver.feed("payments", {"cents": 60_000}, key="card", timestamp=NOON + second)
        await driver.settle()
        assert output(driver, "alerts") == [("card", 120_000)]


async def test_session_window(tmp_path: Path) -> None:
    async with TopologyDriver(load("session_window").app, tmp_path) as driver:
        for second in (0, 600, 1200, 7200):
            await driver.feed("clicks", {"page": "/"}, key="ann", timestamp=NOON + second)
        await driver.finish()
        assert output(driver, "visits") == [
            ("ann", {"start": NOON, "clicks": 3}),
            ("ann", {"start": NOON + 7200, "clicks": 1}),
        ]


async def test_stream_stream_join(tmp_path: Path) -> None:
    async with TopologyDriver(load("stream_stream_join").app, tmp_path) as driver:
        await driver.feed("orders", {"cents": 300}, key="o1", timestamp=NOON)
        await driver.feed("orders", {"cents": 500}, key="o2", timestamp=NOON)
        await driver.feed("payments", {"method": "card"}, key="o1", timestamp=NOON + 60)
        await driver.settle()
        assert output(driver, "paid") == [("o1", {"cents": 300, "method": "card"})]
        assert output(driver, "unpaid") == []
        await driver.advance(1000)
        assert output(driver, "unpaid") == [("o2", {"cents": 500})]


async def test_stream_table_join(tmp_path: Path) -> None:
    async with TopologyDriver(load("stream_table_join").app, tmp_path) as driver:
        await driver.feed_many("price-changes", [("tea", {"cents": 200}), ("tea", {"cents": 250})])
        await driver.settle()
        await driver.feed_many("sales", [("tea", {"quantity": 2}), ("unknown", {"quantity": 1})])
        await driver.settle()
        assert output(driver, "priced-sales") == [("tea", {"cents": 500})]


async def test_temporal_join(tmp_path: Path) -> None:
    async with TopologyDriver(load("temporal_join").app, tmp_path) as driver:
        await driver.feed("rate-changes", {"euros": 0.5}, key="USD", timestamp=NOON)
        await driver.feed("rate-changes", {"euros": 0.75}, key="USD", timestamp=NOON + 60)
        await driver.feed("payments", {"amount": 100}, key="USD", timestamp=NOON + 30)
        await driver.feed("payments", {"amount": 100}, key="USD", timestamp=NOON + 90)
        await driver.settle()
        assert output(driver, "converted") == [("USD", {"euros": 50}), ("USD", {"euros": 75})]


async def test_table_table_join(tmp_path: Path) -> None:
    async with TopologyDriver(load("table_table_join").app, tmp_path) as driver:
        await driver.feed("profile-changes", {"name": "Ann"}, key="u1")
        await driver.feed("setting-changes", {"theme": "dark"}, key="u1")
        await driver.settle()
        await driver.feed("profile-changes", None, key="u1")  # a tombstone
        await driver.settle()
        assert output(driver, "users") == [("u1", {"name": "Ann", "theme": "dark"}), ("u1", None)]


async def test_foreign_key_join(tmp_path: Path) -> None:
    async with TopologyDriver(load("foreign_key_join").app, tmp_path) as driver:
        await driver.feed("customer-changes", {"name": "Ann"}, key="c1")
        await driver.feed("order-changes", {"customer_id": "c1"}, key="o1")
        await driver.settle()
        await driver.feed("customer-changes", {"name": "Anna"}, key="c1")
        await driver.settle()
        assert output(driver, "enriched-orders") == [
            ("o1", {"customer_id": "c1", "name": "Ann"}),
            ("o1", {"customer_id": "c1", "name": "Anna"}),
        ]


async def test_keyed_timers(tmp_path: Path) -> None:
    async with TopologyDriver(load("keyed_timers").app, tmp_path) as driver:
        for device, second in [("pump", 0), ("valve", 0), ("valve", 200)]:
            await driver.feed("heartbeats", {"ok": True}, key=device, timestamp=NOON + second)
        await driver.advance(200)  # to 400 seconds after noon
        assert output(driver, "offline") == [("pump", {"last_seen": NOON})]


async def test_state_ttl(tmp_path: Path) -> None:
    async with TopologyDriver(load("state_ttl").app, tmp_path) as driver:
        for customer, item, day in [("ann", "tea", 0), ("bob", "jam", 0), ("bob", "oil", 5)]:
            await driver.feed("selections", item, key=customer, timestamp=NOON + day * 86_400)
        await driver.advance(3 * 86_400)  # to day 8
        assert output(driver, "abandoned-carts") == [("ann", {"items": ["tea"]})]
        assert [*driver.table("carts")] == ["bob"]


async def test_deduplication(tmp_path: Path) -> None:
    async with TopologyDriver(load("deduplication").app, tmp_path) as driver:
        for user, event_id in [("ann", 1), ("bob", 2), ("eve", 1), ("bob", 2)]:
            await driver.feed("events", {"id": event_id, "page": "/"}, key=user, timestamp=NOON)
            await driver.settle()
        assert [key for key, _ in output(driver, "unique-events")] == ["ann", "bob"]


async def test_arrow_batches(tmp_path: Path) -> None:
    async with TopologyDriver(load("arrow_batches").app, tmp_path) as driver:
        for customer, cents in [("ann", 300), ("bob", 100), ("ann", 500)]:
            await driver.feed("orders", {"customer": customer, "cents": cents}, key=customer)
        await driver.settle()
        assert driver.table("spent") == {"ann": 800, "bob": 100}


async def test_batch_window(tmp_path: Path) -> None:
    async with TopologyDriver(load("batch_window").app, tmp_path) as driver:
        for cents in (300, 500):
            order = json.dumps({"customer": "ann", "cents": cents}).encode()
            await driver.feed("orders", order, key=b"ann", timestamp=NOON)
        await driver.finish()
        result = {"n": 2, "sum": 800, "max": 500}
        assert output(driver, "revenue-per-minute") == [("ann@1766232000000", result)]


async def test_async_io(tmp_path: Path) -> None:
    async with TopologyDriver(load("async_io").app, tmp_path) as driver:
        for cents in (50_000, 25_000, 200_000):
            await driver.feed("orders", {"customer": "ann", "cents": cents}, key="ann")
        await driver.settle()
        assert [order["risk"] for _, order in output(driver, "scored-orders")] == [0.5, 0.25, 1.0]


async def test_dead_letter_queue(tmp_path: Path) -> None:
    async with TopologyDriver(load("dead_letter_queue").app, tmp_path) as driver:
        await driver.feed_many(
            "transfers", [("ann", {"cents": each}) for each in (500, -900, -200)]
        )
        await driver.settle()
        assert driver.table("balances") == {"ann": 300}
        [failed] = driver.outputs("dead-letter-queue-dead-letter")
        assert json.loads(failed.value or b"") == {"cents": -900}
        assert b"overdrawn" in (dict(failed.headers)["onceflow-error"] or b"")


async def test_upsert_sink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def rows() -> list[Any]:
        with closing(sqlite3.connect("totals.db")) as database:
            return sorted(database.execute("SELECT customer, cents FROM totals"))

    monkeypatch.chdir(tmp_path)
    async with TopologyDriver(load("upsert_sink").app, tmp_path / "state", sinks="real") as driver:
        await driver.feed_many("orders", [(name, {"cents": 300}) for name in ("ann", "bob", "ann")])
        await driver.finish()
    assert rows() == [("ann", 600), ("bob", 300)]


async def test_file_sink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    async with TopologyDriver(load("file_sink").app, tmp_path / "state", sinks="real") as driver:
        await driver.feed("events", {"at": "2025-12-20T12:00:00Z", "user": "ann", "page": "/"})
        await driver.finish()
    assert pl.read_parquet("archive/day=2025-12-20/*.parquet").rows() == [("ann", "/")]


async def test_iceberg_sink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    example = load("iceberg_sink")
    example.create_table()
    async with TopologyDriver(example.app, tmp_path / "state", sinks="real") as driver:
        for name in ("ann", "bob", "ann"):
            order = {"at": "2025-12-20T12:00:00Z", "customer": name, "cents": 300}
            await driver.feed("orders", order, key=name)
        await driver.finish()
    assert example.query_totals() == {"ann": 600, "bob": 300}


async def test_kafka_sink(tmp_path: Path) -> None:
    async with TopologyDriver(load("kafka_sink").app, tmp_path) as driver:
        for cents in (300, 50_000):
            await driver.feed("orders", {"cents": cents}, key="ann")
        await driver.settle()
        assert output(driver, "sink-large-orders") == [("ann", {"cents": 50_000})]


async def test_interactive_query(tmp_path: Path) -> None:
    example = load("interactive_query")
    async with TopologyDriver(example.app, tmp_path) as driver:
        await driver.feed("orders", {"cents": 800}, key="ann")
        await driver.settle()
        assert await example.total_of("ann") == 800
        assert await example.total_of("bob") == 0


async def test_avro_registry(tmp_path: Path) -> None:
    async with TopologyDriver(load("avro_registry").app, tmp_path) as driver:
        await driver.feed("orders", {"customer": "ann", "cents": 300}, key="ann")
        await driver.settle()
        [record] = driver.outputs("avro-orders")
        assert (record.value or b"")[0] == 0  # the magic byte of Confluent's wire format
        assert driver.table("spent") == {"ann": 300}


async def test_typed_program(tmp_path: Path) -> None:
    async with TopologyDriver(load("typed_program").app, tmp_path) as driver:
        for cents in (300, 500):
            await driver.feed("orders", {"customer": "ann", "cents": cents}, key="ann")
        await driver.settle()
        assert output(driver, "totals") == [("ann", 300), ("ann", 800)]
