"""A lookup sees a followed table as of its record, at a first start and without ``after=``."""

from __future__ import annotations

import json
import time

import pytest

import onceflow
from onceflow.engine.metadata import kinds
from onceflow.engine.tasks import table_backfill
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 3600

HEADER = """
app = onceflow.App("shop", retry_backoff_ms=1, on_error="dead_letter", strict=True, **settings)
prices, mid, sales, stock, valued, pairs = [
    app.topic(name, key_type=str, value_serializer="json")
    for name in ("prices", "mid", "a-sales", "stock", "valued", "pairs")
]

def same(_):
    return faust.current_event().key

async def forward(stream):
    async for key, value in stream.items():
        await mid.send(key=key, value=value)

def read(found):
    return found.value() if hasattr(found, "at") else found

async def look_up(stream):
    async for item, second in stream.items():
        await valued.send(key=item, value=[second, item, read(table.get(item))])

async def look_up_hidden(stream):
    async for item, second in stream.items():
        await valued.send(key=item, value=[second, item, read(app.prices.get(item))])

async def look_up_lists(stream):
    async for seconds in stream.take(3, within=0.01):
        for second in seconds:
            await valued.send(value=[second, "tea", table.get("tea")])

async def copy_pairs(stream):
    async for key, pair in stream.items():
        await pairs.send(key=key, value=[key, pair, faust.current_event().timestamp])
"""
PLAIN = "table = app.Table('t').follow(prices)"
VERSIONED = "table = app.Table('t', history=9999).follow(prices)"
SOURCES = {
    "input": PLAIN,
    "rekeyed": "table = app.Table('t').follow(app.group_by(prices, same, name='all'))",
    "sent": "table = app.Table('t').follow(mid); app.agent(prices)(forward)",
}
READER = "app.agent(sales)(look_up)"

PRICES = [
    ("tea", 3, 0),
    ("gin", None, 2),
    ("ale", 1, 4),
    ("ale", None, 6),
    ("rum", 9, 15),
    ("tea", 5, 20),
    ("gin", 7, 22),
    ("rum", 8, 24),
    ("ale", 2, 26),
]
AS_OF = {
    1: {"tea": 3, "rum": 9, "gin": None, "ale": 1},
    10: {"tea": 3, "rum": 9, "gin": None, "ale": None},
    20: {"tea": 5, "rum": 9, "gin": None, "ale": None},
    30: {"tea": 5, "rum": 8, "gin": 7, "ale": 2},
}
SALES = [(item, second, second) for second, found in AS_OF.items() for item in found]
EXPECTED = sorted([second, item, AS_OF[second][item]] for item, second, _ in SALES)


def create(*lines, **settings):
    names = {"__name__": "program", "onceflow": onceflow, "settings": settings}
    exec("\n".join(["import faust", HEADER, *lines]), names)
    return names["app"], names["table"]


async def feed(driver, topic, records):
    for key, value, second in records:
        await driver.feed(topic, value, key=key, timestamp=START_S + second)


async def start_on_backlog(directory, lines, backlog, partitions=1):
    """Return a driver for an application whose input is in the log before its first start."""
    producer = onceflow.App("producer", topic_partitions=partitions)
    topics = {e: producer.topic(e, key_type=str, value_serializer="json") for e in backlog}
    async with TopologyDriver(producer, directory / "producer") as filler:
        for name, records in backlog.items():
            await feed(filler, topics[name], records)
    driver = TopologyDriver(create(*lines, topic_partitions=partitions)[0], directory)
    driver._log = filler._log
    return driver


def outputs(driver, topic="valued"):
    return [json.loads(each.value) for each in driver.outputs(topic)]


@pytest.fixture(params=["one step", "many steps"])
def steps(request, monkeypatch):
    if request.param == "many steps":
        monkeypatch.setattr(table_backfill, "STEP_RECORDS_MAX", 2)
        monkeypatch.setattr(table_backfill, "RESTORE_POLL_RECORDS", 2)


@pytest.mark.usefixtures("steps")
@pytest.mark.parametrize("partitions", [1, 3])
@pytest.mark.parametrize("source", SOURCES)
async def test_a_first_start_gives_each_record_the_value_of_its_time(tmp_path, source, partitions):
    lines, backlog = [SOURCES[source], READER], {"prices": PRICES, "a-sales": SALES}
    async with await start_on_backlog(tmp_path, lines, backlog, partitions) as driver:
        await driver.settle()
        assert sorted(outputs(driver)) == EXPECTED
        assert driver.table("t") == AS_OF[30]


async def test_arrival_order_with_after_gives_the_newest_values(tmp_path):
    lines = [PLAIN, "app.agent(sales, order='arrival', after=table)(look_up)"]
    backlog = {"prices": PRICES, "a-sales": SALES[:4]}
    async with await start_on_backlog(tmp_path, lines, backlog) as driver:
        await driver.settle()
        assert {item: price for _, item, price in outputs(driver)} == AS_OF[30]


@pytest.mark.usefixtures("steps")
async def test_reference_data_that_is_written_after_the_start_gives_first_values(tmp_path):
    app, _ = create(PLAIN, READER, topic_partitions=1)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "a-sales", [("rum", 1, 1), ("rum", 20, 20), ("rum", 30, 30)])
        await feed(driver, "prices", [("tea", 3, 14), ("rum", 9, 15), ("rum", 8, 24)])
        await driver.settle()
        assert [price for *_, price in outputs(driver)] == [9, 9, 8]


async def test_an_unreadable_first_record_fails_once_and_the_next_gives_the_value(tmp_path):
    prices = [("tea", b"{", 5), (None, 1, 6), ("tea", 3, 7), ("rum", 1, 7), ("tea", 4, 9)]
    sales = [("tea", second, second) for second in (1, 5, 6, 8, 10)]
    backlog = {"prices": prices, "a-sales": sales}
    async with await start_on_backlog(tmp_path, [PLAIN, READER], backlog) as driver:
        await driver.settle()
        assert [price for *_, price in outputs(driver)] == [3, 3, 3, 3, 4]
        assert len(driver.outputs("shop-dead-letter")) == 2


@pytest.mark.usefixtures("steps")
async def test_a_join_emits_a_first_value_once_and_with_its_own_time(tmp_path):
    join = "app.agent(table.join(app.Table('s').follow(stock)))(copy_pairs)"
    prices = [("tea", 3, 5), ("gin", None, 6), ("rum", 9, 15), ("gin", 7, 22)]
    stock = [(item, 1, 0) for item in ("tea", "rum", "gin")]
    backlog = {"prices": prices, "stock": stock, "a-sales": SALES}
    async with await start_on_backlog(tmp_path, [PLAIN, READER, join], backlog) as driver:
        await driver.settle()
        assert sorted(outputs(driver, "pairs")) == [
            ["gin", [7, 1], START_S + 22],
            ["rum", [9, 1], START_S + 15],
            ["tea", [3, 1], START_S + 5],
        ]


async def test_a_load_that_was_stored_without_first_values_ends_as_it_began(tmp_path):
    """Its worker has applied three records at once, so the table is ahead of the first sale."""
    backlog = {"prices": PRICES[:3], "a-sales": []}
    async with await start_on_backlog(tmp_path, [PLAIN, READER], backlog) as first:
        await first.settle()
        partition, store = Partition("prices", 0), first._runtime.offset_backup.store
        store.put(kinds.INITIAL_LOAD, partition, len(PRICES))
        store.put(kinds.FIRST_VALUES, partition, None)
        await feed(first, "prices", PRICES[3:4])
        await first.settle()
    app = onceflow.App("producer", topic_partitions=1)
    filler = TopologyDriver(app, tmp_path / "producer")
    filler._log = first._log
    async with filler:
        await feed(filler, app.topic("prices", key_type=str), PRICES[4:])
        await feed(filler, app.topic("a-sales", key_type=str), SALES[:4])
    driver = TopologyDriver(create(PLAIN, READER, topic_partitions=1)[0], tmp_path)
    driver._log = first._log
    async with driver:
        await driver.settle()
        assert {item: price for _, item, price in outputs(driver)} == AS_OF[30]


@pytest.mark.parametrize(
    "lines",
    [
        [VERSIONED, READER],
        [VERSIONED, "app.agent(sales, uses=[])(look_up_hidden)"],
        [VERSIONED, "app.agent(app.group_by(sales, same, name='by'))(look_up)"],
        [PLAIN, "app.agent(sales)(look_up_lists)"],
        ["table = app.GlobalTable('t').follow(prices)", READER],
    ],
    ids=["versioned", "observed", "repartitioned", "lists", "global"],
)
async def test_a_record_waits_for_older_changes_but_not_for_a_quiet_topic(tmp_path, lines):
    is_keyed = "lists" not in lines[1]
    app, table = create(*lines, topic_partitions=3 if is_keyed else 1)
    async with TopologyDriver(app, tmp_path) as driver:
        app.prices = table
        for second in range(0, 40, 10):
            await feed(driver, "a-sales", [("tea", second, second + 5)])
            await feed(driver, "prices", [("tea", second, second)] * (second < 30))
            await driver.settle()
        assert [price for *_, price in outputs(driver)] == [0, 10, 20, 20]


async def test_a_reader_of_the_followed_topic_takes_turns_with_a_versioned_table(tmp_path):
    app, _ = create(VERSIONED, "app.agent(prices)(look_up)", topic_partitions=1)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed(driver, "prices", [("tea", second, second) for second in range(300)])
        await driver.settle()
        assert outputs(driver) == [[second, "tea", second] for second in range(300)]


ASKING = """
table = app.GlobalTable('t').follow(prices)

@app.agent(mid)
async def quote(stream):
    async for item in stream:
        yield table.get(item)

@app.agent(sales)
async def ask(stream):
    async for item, second in stream.items():
        price = await quote.ask(item, delivery="at_least_once")
        await valued.send(value=[second, item, price])
"""


async def test_a_request_does_not_wait_for_the_commit_that_its_sender_holds_up(tmp_path):
    app, _ = create(ASKING, topic_partitions=1)
    async with TopologyDriver(app, tmp_path) as driver:
        for second in (0, 10):
            await feed(driver, "prices", [("tea", second, second)])
            if not second:
                await driver.settle()
            await feed(driver, "a-sales", [("tea", second, second + 5)])
            await driver.settle()
        assert [price for *_, price in outputs(driver)] == [0, 10]
