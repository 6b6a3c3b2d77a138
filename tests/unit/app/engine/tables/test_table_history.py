"""Versioned tables, which return a key's value as of a given time."""

from __future__ import annotations

import json
import random
from datetime import UTC, datetime, timedelta

import duckdb
import faust
import pyarrow as pa
import pytest

import onceflow
from onceflow.errors import ConfigError, HistoryGone
from onceflow.sinks import SQLite
from onceflow.testing import TopologyDriver, WorkerFailed


class Price(faust.Record):
    cents: int


def make_app(history=3600, partitions=1, **options):
    app = onceflow.App("shop", topic_partitions=partitions, **options)
    changes = app.topic("changes", key_type=str, value_type=Price)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    found = app.topic("found", key_type=str, value_serializer="json")
    prices = app.Table("prices", value_type=Price, history=history).follow(changes)

    @app.agent(orders)
    async def value(stream):
        async for item, order in stream.items():
            price = prices[item].at(order["at"])
            await found.send(key=item, value=[order["n"], price and price.cents])

    return app


def found(driver):
    return [json.loads(each.value) for each in driver.outputs("found")]


async def ask(driver, item, *moments):
    before = len(found(driver))
    for moment in moments:
        await driver.feed("orders", {"n": 0, "at": moment}, key=item, timestamp=moment)
    await driver.settle()
    return [cents for _, cents in found(driver)[before:]]


async def test_a_value_is_found_as_it_was_at_a_time(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for at, cents in ((2000, 5), (1000, 3), (3000, None), (1500, 4), (1500, 6)):
            price = None if cents is None else Price(cents)
            await driver.feed("changes", price, key="a", timestamp=at)
        await driver.feed("changes", Price(9), key="b", timestamp=2500)
        await driver.settle()
        moments = 999.999, 1000, 1499.999, 1500, 1999.999, 2000, 2999.999, 3000, 9000
        assert await ask(driver, "a", *moments) == [None, 3, 3, 6, 6, 5, 5, None, None]
        assert driver.table("prices") == {"b": Price(9)}


async def test_a_value_is_not_visible_before_its_timestamp(tmp_path):
    midnight = datetime(2026, 1, 1, tzinfo=UTC)
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for cents, at in enumerate((midnight - timedelta(hours=1), midnight)):
            await driver.feed("changes", Price(cents), key="a", timestamp=at.timestamp())
        await driver.settle()
        prices = driver._app.tables["prices"]["a"]
        for micros, cents in ((-1, 0), (-400, 0), (0, 1), (1, 1)):
            moment = midnight + timedelta(microseconds=micros)
            assert prices.at(moment).cents == prices.at(moment.timestamp()).cents == cents
        whole = [midnight.timestamp() + ms / 1000 for ms in range(1000)]
        assert all(prices.at(at + 3.3 - 3.3).cents == 1 for at in whole)


async def test_replaced_versions_are_deleted_once_they_leave_the_history(tmp_path):
    app = make_app(history=60, on_error="dead_letter", retries_max=0)
    async with TopologyDriver(app, tmp_path) as driver:
        for at, cents in ((1000, 1), (1030, 2)):
            for item in "abc":
                await driver.feed("changes", Price(cents), key=item, timestamp=at)
        await driver.feed("changes", None, key="b", timestamp=1031)
        await driver.settle()
        part = app.tables["prices"].parts[0]
        assert len(list(part.store.scan("prices"))) > 6
        assert await ask(driver, "a", 1031, 1029) == [2, 1]
        await driver.advance(200)
        rows = [key for key, _ in part.store.scan("prices")]
        assert len(rows) == 3, "the latest ones of a and c, and the length of the history"
        assert await ask(driver, "a", 1030) == [2]
        assert await ask(driver, "a", 1029) == []
        assert len(driver.outputs("shop-dead-letter")) == 1
        metrics = app.transport.runtime.context.metrics.render_prometheus().decode()
        assert 'onceflow_late_lookups_total{store="prices"} 1.0' in metrics


async def test_a_longer_history_does_not_know_what_a_shorter_one_has_deleted(tmp_path):
    first = TopologyDriver(make_app(history=60), tmp_path)
    async with first:
        for at, cents in ((1000, 1), (1100, 2), (1900, 3), (2000, 4)):
            await first.feed("changes", Price(cents), key="a", timestamp=at)
        await first.settle()
        assert await ask(first, "a", 2000) == [4]
        await first.feed("changes", Price(5), key="a", timestamp=2010)
        await first.settle()
    # On another machine, which restores the table from its changelog.
    second = TopologyDriver(make_app(history=5000, on_error="dead_letter"), tmp_path / "second")
    second._log = first._log
    async with second:
        assert await ask(second, "a", 2005, 1950, 1000) == [4, 3]
        [letter] = second.outputs("shop-dead-letter")
        assert json.loads(letter.value)["at"] == 1000


@pytest.mark.usefixtures("accepted_changes")
async def test_other_tables_and_histories_do_not_read_each_other(tmp_path):
    def plain():
        app = onceflow.App("shop", topic_partitions=1)
        app.Table("prices", key_type=str).follow("changes")
        return app

    def windowed():
        app = onceflow.App("shop", topic_partitions=1)
        counts = app.Table("prices", default=int).tumbling(60)

        @app.agent(app.topic("orders", key_type=str))
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1

        return app

    others = (windowed, plain)
    pairs = [pair for other in others for pair in ((make_app, other), (other, make_app))]
    for number, makers in enumerate(pairs):
        first, second = (TopologyDriver(make(), tmp_path / str(number)) for make in makers)
        async with first:
            await first.feed("orders", {"n": 0, "at": 1000}, key="a", timestamp=1000)
            if makers[0] is not windowed:
                await first.feed("changes", Price(1), key="a", timestamp=1000)
            await first.settle()
        second._log = first._log
        with pytest.raises(WorkerFailed, match="incompatible stored state"):
            async with second:
                pass


SQL = """
select o.n, c.cents from o asof left join c on o.key = c.key and o.at >= c.at
"""


@pytest.mark.parametrize("seed", range(3))
async def test_lookups_match_sql_in_any_order_of_changes(tmp_path, seed):
    chance = random.Random(seed)
    times = chance.sample(range(3000), 600)
    changes = [(chance.choice("abcdefgh"), 1000 + at, n) for n, at in enumerate(times)]
    orders = [(chance.choice("abcdefghi"), 1000 + chance.randrange(3000), n) for n in range(300)]
    async with TopologyDriver(make_app(partitions=3), tmp_path) as driver:
        for at in range(0, len(changes), 100):
            for key, moment, cents in changes[at : at + 100]:
                await driver.feed("changes", Price(cents), key=key, timestamp=moment)
            await driver.settle()
        for key, moment, n in orders:
            await driver.feed("orders", {"n": n, "at": moment}, key=key, timestamp=moment)
        await driver.settle()
        rows = sorted(found(driver))
    base = duckdb.connect(config={"threads": 1})
    for name, given, last in (("o", orders, "n"), ("c", changes, "cents")):
        columns = zip(*given, strict=True)
        base.register(name, pa.table(dict(zip(("key", "at", last), columns, strict=True))))
    assert rows == sorted(map(list, base.sql(SQL).fetchall()))


async def test_a_versioned_key_is_read_with_the_same_api_as_windows(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    rates = app.Table("rates", key_type=int, default=float, history=60).follow("changes")
    seen = []

    @app.agent(app.topic("questions"))
    async def read(stream):
        async for _ in stream:
            rate, of_none = rates[1], rates[2]
            seen.append((rate.value(), rate.delta(19), rate.now(), 1 in rates, 2 in rates))
            seen.append((rate.at(datetime.fromtimestamp(1000, UTC)), rates.get(2), of_none.now()))
            for wrong in (None, float("nan"), float("inf"), 1_790_000_000_000):
                with pytest.raises(ValueError, match="is not a valid time"):
                    rate.at(wrong)

    async with TopologyDriver(app, tmp_path) as driver:
        for at in (1000, 1005, 1020):
            await driver.feed("changes", b"%d.5" % at, key=b"1", timestamp=at)
        await driver.settle()
        await driver.feed("questions", b"1", timestamp=1019)
        await driver.settle()
        assert seen == [(1005.5, 1000.5, 1020.5, True, False), (1000.5, 0.0, 0.0)]
        with pytest.raises(NotImplementedError, match="from the topic that it follows"):
            rates.parts[0].cell_to_write(1)
        with pytest.raises(HistoryGone, match="rates: the value of 2 at 5 is no longer available"):
            rates[2].at(5)
        assert rates[1].now() == rates[1].value() == 1020.5
        assert dict(rates.items()) == {1: 1020.5}


async def test_a_list_of_records_has_no_time_of_its_own(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    rates = app.Table("rates", key_type=str, history=60).follow("changes")
    seen = []

    @app.agent(app.topic("questions"))
    async def read(stream):
        async for events in stream.take_events(2, within=60):
            seen.append([rates["a"].at(event.timestamp) for event in events])
            if len(seen) == 2:
                rates["a"].value()

    async with TopologyDriver(app, tmp_path) as driver:
        for at in (1000, 1010):
            await driver.feed("changes", b"%d" % at, key=b"a", timestamp=at)
        await driver.settle()
        for at in (1009, 1011):
            await driver.feed("questions", b"1", timestamp=at)
        await driver.settle()
        assert seen == [[1000, 1010]]
        for at in (1009, 1011):
            await driver.feed("questions", b"1", timestamp=at)
        with pytest.raises(WorkerFailed, match="processing a list or batch of records"):
            await driver.settle()


def test_a_sink_on_a_versioned_table_is_rejected_at_the_declaration(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    sink = SQLite(tmp_path / "prices.db", table="prices")
    with pytest.raises(ConfigError, match="Table prices has sink="):
        app.Table("prices", history=60, sink=sink)
    assert "prices" not in app.tables


async def test_options_incompatible_with_history_are_rejected(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    with pytest.raises(ConfigError, match="Table a: a history of -1"):
        app.Table("a", history=-1)
    with pytest.raises(ConfigError, match="apply to windowed tables"):
        app.Table("b", history=60, late="late")
    with pytest.raises(ConfigError, match="cannot be combined with windows"):
        app.Table("c", history=60).tumbling(10)
    with pytest.raises(WorkerFailed, match="Table c has history= but does not follow a topic"):
        async with TopologyDriver(app, tmp_path):
            pass
