"""Tables materialized from a topic of changes."""

from __future__ import annotations

import json

import faust
import pytest

import onceflow
from onceflow.engine.ordering.sort_buffer import to_rows
from onceflow.engine.tasks import table_backfill
from onceflow.engine.tasks.table_backfill import TableBackfill
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.partitioner import partition_for
from onceflow.testing import TopologyDriver, WorkerFailed
from onceflow.testing.memory_clients import PendingRecord


class Price(faust.Record):
    cents: int


def make_app(**options):
    app = onceflow.App("shop", topic_partitions=3, **options)
    changes = app.topic("changes", key_type=str, value_type=Price)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    found = app.topic("found", key_type=str, value_serializer="json")
    prices = app.Table("prices", value_type=Price).follow(changes)

    @app.agent(orders)
    async def value(stream):
        async for item, amount in stream.items():
            price = prices.get(item)
            await found.send(key=item, value=price and amount * price.cents)

    return app


async def test_the_last_value_of_each_key_is_kept_and_found(tmp_path):
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for cents in range(50):
            for item in "abcd":
                await driver.feed("changes", Price(cents), key=item, timestamp=1000 - cents)
        await driver.feed("changes", None, key="b")
        await driver.settle()
        assert driver.table("prices") == {"a": Price(49), "c": Price(49), "d": Price(49)}
        await driver.feed("changes", None, key="c")
        await driver.feed("changes", Price(7), key="b")
        await driver.settle()
        assert driver.table("prices") == {"a": Price(49), "b": Price(7), "d": Price(49)}
        for item in "abc":
            await driver.feed("orders", 2, key=item)
        await driver.settle()
        found = {record.key: record.value for record in driver.outputs("found")}
        assert found == {b"a": b"98", b"b": b"14", b"c": None}


async def test_only_keyless_and_undecodable_changes_are_dead_lettered(tmp_path):
    app = make_app(on_error="dead_letter", retries_max=0)
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("changes", Price(1), key="a")
        await driver.feed("changes", Price(2), partition=partition_for(b"b", 3))
        await driver.feed("changes", b"{", key="b")
        await driver.feed("changes", Price(3), key="c")
        await driver.settle()
        assert driver.table("prices") == {"a": Price(1), "c": Price(3)}
        letters = driver.outputs("shop-dead-letter")
        assert [(each.key, each.value) for each in letters] == [
            (None, b'{"cents":2,"__faust":{"ns":"%s.Price"}}' % __name__.encode()),
            (b"b", b"{"),
        ]


async def test_a_table_starts_with_the_existing_records_of_its_topic(tmp_path):
    app = onceflow.App("shop", topic_partitions=1, consumer_auto_offset_reset="latest")
    prices, seen = app.Table("prices", key_type=str).follow("changes"), []

    @app.agent(app.topic("orders", key_type=str))
    async def read(stream):
        async for item, order in stream.items():
            seen.append((order, prices.get(item)))

    driver = TopologyDriver(app, tmp_path)
    for topic, value in (("changes", b"7"), ("orders", b"1")):
        driver._log.create(topic, 1, {})
        driver._log.add([PendingRecord(topic, b"a", value)], {})
    async with driver:
        await driver.settle()
        await driver.feed("orders", b"2", key="a")
        await driver.settle()
        assert seen == [(2, 7)]


def watching(table=None, fails=(), **options):
    """Return an app that reads a topic, and perhaps follows it."""
    app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=0, on_error="dead_letter")
    changes = app.topic("changes", key_type=str, value_serializer="json")
    fails = iter(fails)

    @app.agent(changes)
    async def watch(stream):
        async for _ in stream:
            assert not next(fails, False)

    if table is not None:
        app.Table(table, **options).follow(changes)
    return app


def list_dead_letters(driver):
    """Return the offset and the agents of each dead letter of a table."""
    found = []
    for headers in [dict(each.headers) for each in driver.outputs("shop-dead-letter")]:
        _, *agents = json.loads(headers["onceflow-readers"])
        if agents[0].endswith("-follow"):
            found.append((int(headers["onceflow-offset"]), *agents))
    return found


async def read_before(directory):
    """Let an application without tables read some changes; return the log."""
    async with TopologyDriver(watching(), directory) as driver:
        for at, key in enumerate("abca"):
            await driver.feed("changes", at, key=key, timestamp=1000.0 + at)
        await driver.feed("changes", b"{", key="a")
        await driver.feed("changes", None, key="b")
        await driver.settle()
        return driver._log


@pytest.mark.parametrize("history", [None, 3600])
async def test_a_new_table_includes_records_consumed_before_it_was_declared(tmp_path, history):
    log, options = await read_before(tmp_path), {} if history is None else {"history": history}
    log.add([PendingRecord("changes", b"d", b"7")], {})
    for is_first in (True, False):
        # An agent fails on the first record, so that the epoch is aborted.
        driver = TopologyDriver(watching("prices", [is_first], **options), tmp_path)
        driver._log = log
        async with driver:
            assert driver.table("prices") == {"a": 3, "c": 2, "d": 7}
            assert list_dead_letters(driver) == [(4, "prices-follow")]


@pytest.mark.parametrize("history", [None, 3600])
async def test_a_table_catches_up_on_changes_from_while_it_was_not_declared(
    tmp_path, history, monkeypatch
):
    monkeypatch.setenv("ONCEFLOW_IGNORE_DIAGNOSTICS", "state_abandoned:prices")
    log, written = None, []
    options = {} if history is None else {"history": history}
    for at, table in enumerate(["prices", None, None, "prices", "prices"]):
        driver = TopologyDriver(watching(table, **options), tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            if at < 3:
                await driver.feed("changes", at, key="abc"[at], timestamp=1000.0 + at)
                await driver.feed("changes", at, key="d", timestamp=1000.0 + at)
                await driver.feed("changes", None if at else 7, key="e", timestamp=1000.0 + at)
                await driver.settle()
            elif at == 3:
                assert driver.table("prices") == {"a": 0, "b": 1, "c": 2, "d": 2}
            await driver.settle()
            written.append(len(driver.outputs("shop-prices-changelog")))
    assert written[0] == written[2] < written[3] == written[4], "what it lacked is read once"


def selecting(*tables, **settings):
    """Return an app whose tables fail on a record without the header ``type``."""
    app = onceflow.App("shop", topic_partitions=1, **settings)

    @app.agent(app.topic("changes", key_type=bytes, value_type=bytes))
    async def watch(stream):
        async for _ in stream:
            pass

    for name in tables:
        options = {"key_type": str, "value_serializer": "json"}
        changes = app.topic("changes", select=lambda _, headers: headers["type"], **options)
        app.Table(name).follow(changes)
    return app


async def read_mixed_changes(directory):
    """The records 1, 3 and 5 fail in ``select=``, and the record 4 cannot be decoded."""
    async with TopologyDriver(selecting(), directory) as driver:
        for at in range(7):
            headers = {} if at % 2 else {"type": b"price"}
            value = b"{" if at == 4 else b"%d" % at
            await driver.feed("changes", value, key=b"%c" % (97 + at), headers=headers)
        await driver.settle()
        return driver._log


@pytest.mark.parametrize("lives", [1, 2, 3])
async def test_an_unreadable_earlier_record_gets_one_dead_letter(tmp_path, monkeypatch, lives):
    log = await read_mixed_changes(tmp_path)
    for life in range(1, lives + 1):
        driver = TopologyDriver(selecting("a", "b"), tmp_path)
        driver._log = log
        with monkeypatch.context() as patch:
            if life < lives:  # As after a kill: some records are committed, but not the completion.
                patch.setattr(TableBackfill, "is_pending", lambda *_: True)
                patch.setattr(table_backfill, "to_rows", lambda run, n=life: to_rows(run)[: 2 * n])
            async with driver:
                await driver.settle()
                letters = list_dead_letters(driver)
                table = driver.table("a")
        assert len(letters) == (life if life < lives else 4)
    assert letters == [(at, "a-follow", "b-follow") for at in (1, 3, 4, 5)]
    assert table == {"a": 0, "c": 2, "g": 6}


async def test_a_table_that_stays_empty_repeats_no_dead_letter(tmp_path):
    log = None
    for life in range(3):
        driver = TopologyDriver(selecting("a"), tmp_path)
        driver._log = log = log or driver._log
        async with driver:
            await driver.feed("changes", b"1", key=b"a")
            await driver.settle()
            assert list_dead_letters(driver) == [(at, "a-follow") for at in range(life + 1)]


async def test_an_unreadable_earlier_record_stops_the_worker_or_is_skipped(tmp_path):
    log = await read_mixed_changes(tmp_path)
    driver = TopologyDriver(selecting("a", on_error="stop"), tmp_path)
    driver._log = log
    with pytest.raises(WorkerFailed, match=r"a-follow cannot read changes\[0\] offset 1"):
        async with driver:
            await driver.settle()
    driver = TopologyDriver(selecting("a", on_error="skip"), tmp_path)
    driver._log = log
    async with driver:
        assert driver.table("a") == {"a": 0, "c": 2, "g": 6}
        assert not list_dead_letters(driver)


async def test_a_table_whose_changelog_was_deleted_is_rebuilt(tmp_path):
    log = None
    for machine in "ab":
        driver = TopologyDriver(watching("prices"), tmp_path / machine)
        driver._log = log = log or driver._log
        async with driver:
            if not log.end(Partition("changes", 0)):
                await driver.feed("changes", 5, key="a")
                await driver.settle()
            assert driver.table("prices") == {"a": 5}
        # With the old store or the old metadata, the worker would stop for the loss.
        for topic in ("shop-prices-changelog", "shop-onceflow-positions"):
            del log._topics[topic], log._records[Partition(topic, 0)]


async def test_a_new_table_gets_many_missed_records_before_any_new_one(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.tasks.table_backfill.STEP_RECORDS_MAX", 1)
    monkeypatch.setattr("onceflow.engine.tasks.table_backfill.RESTORE_POLL_RECORDS", 1)
    log = await read_before(tmp_path)
    log.add([PendingRecord("changes", b"c", b"7")], {})
    driver = TopologyDriver(watching("prices", [True]), tmp_path)
    driver._log = log
    async with driver:
        assert driver.table("prices") == {"a": 3, "c": 7}
    values = [each.value for each in driver.outputs("shop-prices-changelog")]
    assert values[:4] == [b"0", b"1", b"2", b"3"], "each step has its own transaction"


async def test_the_tables_key_type_applies_if_the_topic_has_none(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    changes = app.topic("changes")
    numbers = app.Table("numbers", key_type=int).follow(changes)
    shared = app.GlobalTable("shared", key_type=str).follow("others")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("changes", b'"seven"', key=b"7")
        await driver.feed("others", b"[1]", key=b"7")
        await driver.settle()
        assert dict(numbers.items()) == {7: "seven"}
        assert dict(shared.items()) == {"7": [1]}
        assert changes.schema.key_type is None


async def test_the_last_change_counts_however_its_key_is_written(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    changes = app.topic("changes", key_serializer="json")
    latest = app.Table("latest").follow(changes)
    known = app.Table("known", history=60).follow(changes)
    async with TopologyDriver(app, tmp_path) as driver:
        for value, key in enumerate((b"[1,2]", b"[1, 2]", b"[1,2]")):
            await driver.feed("changes", b"%d" % value, key=key, timestamp=1000)
        await driver.settle()
        assert dict(latest.items()) == dict(known.items()) == {(1, 2): 2}


@pytest.mark.parametrize("topic", ["orders", "changes"])
async def test_a_materialized_table_rejects_other_writers(tmp_path, topic):
    app = onceflow.App("shop", topic_partitions=1)
    prices = app.Table("prices", key_type=str).follow("changes")

    @app.agent(app.topic(topic, key_type=str))
    async def write(stream):
        async for item, price in stream.items():
            prices[item] = price

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(topic, 1, key="a")
        with pytest.raises(WorkerFailed, match=f"follows changes and is read-only .* of {topic}"):
            await driver.settle()


async def test_a_topic_with_another_partition_count_is_rejected_at_the_start(tmp_path):
    app = onceflow.App("shop", topic_partitions=2)
    changes = app.topic("changes", key_type=str, partitions=3)
    prices = app.Table("prices", partitions=2).follow(changes)

    @app.agent(app.topic("orders"))
    async def read(stream):
        async for order in stream:
            prices.get(order)

    with pytest.raises(WorkerFailed, match="Table prices has 2 partitions, but the topics"):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_unsupported_sources_are_rejected(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    changes = app.topic("changes", key_type=str)
    with pytest.raises(ConfigError, match="neither declares a key type"):
        app.Table("a").follow("unknown")
    with pytest.raises(ConfigError, match="cannot follow 3"):
        app.Table("b").follow(3)
    with pytest.raises(ConfigError, match="already follows changes"):
        app.Table("c").follow(changes).follow(changes)
    app.Table("d").follow(changes).tumbling(60)
    with pytest.raises(WorkerFailed, match="Table d follows changes, but a windowed table"):
        async with TopologyDriver(app, tmp_path):
            pass
