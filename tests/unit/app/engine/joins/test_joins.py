"""Stream-stream joins emit each pair once, and an unmatched record when no match can arrive any
more.
"""

from __future__ import annotations

import json
import random

import duckdb
import faust
import pyarrow as pa
import pytest

import onceflow
from onceflow.decisions.joins.stream_join import JoinKind
from onceflow.engine.tables.stream_join_table import encode_join_key, encode_join_keys
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver, WorkerFailed


def make_app(partitions=1, commit_records=100_000, **options):
    """Return an app that writes down what belongs together."""
    app = onceflow.App("shop", topic_partitions=partitions, commit_records=commit_records)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    payments = app.topic("payments", key_type=str, value_serializer="json")
    found = app.topic("found", key_type=str, value_serializer="json")
    paid = app.join(orders, payments, **{"within": (0, 900), **options})

    @app.agent(paid)
    async def match(stream):
        async for event in stream.events():
            await found.send(key=event.key, value=[*event.value, event.timestamp])

    return app


def make_app_without_a_topic(partitions=1, **options):
    """Return the same app, whose agent reads the topics of the join itself."""
    app = onceflow.App("shop", topic_partitions=partitions)
    found = app.topic("found", key_type=str, value_serializer="json")
    paid = app.join("orders", "payments", **{"within": (0, 900), **options}).at_once()

    @app.agent(paid)
    async def match(stream):
        async for batch in stream.batches():
            sides = [
                [json.loads(value or b"null") for value in each.values] for each in batch.sides()
            ]
            times = [at_ms / 1000 for at_ms in batch.timestamps]
            rows = [list(row) for row in zip(*sides, times, strict=True)]
            await found.send_batch(rows, keys=[(key or b"").decode() for key in batch.keys])

    return app


def found(driver):
    return [json.loads(each.value) for each in driver.outputs("found")]


async def test_pairs_are_emitted_immediately_and_unmatched_records_when_the_window_closes(tmp_path):
    app = make_app(grace=30, how="left", late="late")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("payments", "early", key="a", timestamp=1900.0)
        await driver.feed("orders", 1, key="a", timestamp=1000.0)
        await driver.feed("orders", 2, key="b", timestamp=1000.0)
        await driver.feed("payments", "too late", key="b", timestamp=1900.001)
        await driver.settle()
        assert found(driver) == [[1, "early", 1900.0]]
        await driver.advance(29.999)
        assert len(found(driver)) == 1, "a payment from before may still come"
        await driver.advance(0.001)
        assert found(driver)[1:] == [[2, None, 1900.001]]
        await driver.feed("payments", "late", key="b", timestamp=1900.0)
        await driver.advance(2000)
        assert len(found(driver)) == 2
        [late] = driver.outputs("late")
        assert (late.value, dict(late.headers)["onceflow-late-windows"]) == (
            b'"late"',
            b"[[1000.0,1900.0]]",
        )
        assert driver.table("orders-payments") == driver.table("orders-payments-alone") == {}


SQL = """
select l.n, r.n from l {how} join r
on l.key = r.key and r.at between l.at + {first} and l.at + {last}
"""


@pytest.mark.parametrize(
    ("within", "make_app"),
    [
        ((0, 60), make_app),
        ((-60, 0), make_app),
        ((-20, 45), make_app),
        ((-20, 45), make_app_without_a_topic),
    ],
)
@pytest.mark.parametrize("how", JoinKind)
async def test_all_join_types_match_sql_though_one_side_lags_ten_minutes(
    tmp_path, how, within, make_app
):
    chance = random.Random(f"{how}{within}")
    sides = {
        topic: [(n, chance.choice("abcdefgh"), chance.randrange(600)) for n in range(150)]
        for topic in ("orders", "payments")
    }
    app = make_app(partitions=3, within=within, how=how, grace=600, late="late")
    async with TopologyDriver(app, tmp_path) as driver:
        for topic in chance.sample(sorted(sides), 2):
            for n, key, at in sides[topic]:
                await driver.feed(topic, n, key=key, timestamp=1000 + at)
            await driver.settle()
        await driver.advance(2000)
        assert driver.outputs("late") == []
        rows = sorted([row[:2] for row in found(driver)], key=str)
        assert driver.table("orders-payments") == {}
    base = duckdb.connect(config={"threads": 1})
    for name, topic in (("l", "orders"), ("r", "payments")):
        columns = zip(*sides[topic], strict=True)
        base.register(name, pa.table(dict(zip(("n", "key", "at"), columns, strict=True))))
    kind = "full" if how == "outer" else how
    wanted = base.sql(SQL.format(how=kind, first=within[0], last=within[1])).fetchall()
    assert rows == sorted(map(list, wanted), key=str)


async def test_a_hot_key_has_small_rows_and_triggers_commits(tmp_path):
    app = make_app(how="outer", commit_records=100)
    commits = app.transport.runtime.inbox
    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(200):
            await driver.feed("orders", n, key="a", timestamp=1000 + n % 7)
        await driver.settle()
        before = commits.commits
        for n in range(40):
            await driver.feed("payments", n, key="a", timestamp=1010)
        await driver.settle()
        assert len(found(driver)) == len({tuple(row) for row in found(driver)}) == 8_000
        assert commits.commits - before > 4, "one for all without a bound"
        rows = driver.outputs("shop-orders-payments-changelog")
        assert max(len(row.value or b"") for row in rows) < 3_000
        pairs = app.transport.runtime.context.metrics.render_prometheus().decode()
        assert 'onceflow_pairs_joined_total{store="orders-payments"} 8000.0' in pairs


async def test_buffered_records_are_found_after_the_join_interval_changes(tmp_path):
    first = TopologyDriver(make_app(within=(0, 900)), tmp_path)
    async with first:
        await first.feed("orders", 1, key="a", timestamp=1000)
        await first.feed("payments", 0, key="a", timestamp=2500)
        await first.settle()
        [(_, (start, end))] = {key for key in first.table("orders-payments") if "left" in key[0]}
        assert end - start == 1024
    second = TopologyDriver(make_app(within=(-300, 1800)), tmp_path)
    second._log = first._log
    async with second:
        await second.feed("payments", 2, key="a", timestamp=2800)
        await second.feed("orders", 3, key="a", timestamp=2600)
        await second.settle()
        assert sorted(found(second)) == [[1, 2, 2800.0], [3, 0, 2600.0], [3, 2, 2800.0]]
        await second.advance(20_000)
        assert second.table("orders-payments") == {}


async def test_a_much_longer_interval_searches_no_more_old_blocks_than_there_are(tmp_path):
    first = TopologyDriver(make_app(within=(0, 1)), tmp_path)
    async with first:
        await first.feed("orders", 1, key="a", timestamp=1000)
        await first.settle()
    app = make_app(within=(0, 86_400))
    second = TopologyDriver(app, tmp_path)
    second._log = first._log
    async with second:
        [part] = app.tables["orders-payments"].parts.values()
        searched, scan_keys = [], part.store.scan_keys
        part.store.scan_keys = lambda *place: searched.append(place) or scan_keys(*place)
        await second.feed("payments", 2, key="a", timestamp=80_000)
        await second.settle()
        assert found(second) == [[1, 2, 80_000.0]]
        assert len(searched) < 20


async def test_a_left_join_may_be_an_inner_one_for_a_time(tmp_path):
    first = TopologyDriver(make_app(how="left"), tmp_path)
    async with first:
        for key in ("a", "b"):
            await first.feed("orders", 1, key=key, timestamp=1000.0)
        await first.settle()
    second = TopologyDriver(make_app(how="inner"), tmp_path)
    second._log = first._log
    async with second:
        await second.feed("payments", 2, key="a", timestamp=1001.0)
        await second.settle()
        assert found(second) == [[1, 2, 1001.0]]
        await second.advance(5000)
        assert len(found(second)) == 1
    third = TopologyDriver(make_app(how="left"), tmp_path)
    third._log = first._log
    async with third:
        await third.advance(5000)
        assert found(third)[1:] == [[1, None, 1900.001]], "who found no partner comes alone"


class Order(faust.Record):
    cents: int


async def test_values_are_those_of_their_topics_and_joins_can_be_joined(tmp_path):
    app = onceflow.App("types", topic_partitions=2)
    orders = app.topic("orders", key_type=bytes, value_type=Order)
    labels = app.topic("labels", key_type=bytes, value_type=bytes, value_serializer="raw")
    seen = []
    labelled = app.join(orders, labels, within=(-5, 5))
    shipped = app.join(labelled, "shipments", within=(0, 5), name="shipped", how="left")

    @app.agent(shipped)
    async def see(stream):
        async for key, pair in stream.items():
            seen.append((key, pair))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", Order(5), key=b"\xff", timestamp=1000)
        await driver.feed("labels", b"\x00\n\xfe", key=b"\xff", timestamp=1001)
        await driver.feed("shipments", {"by": "ship"}, key=b"\xff", timestamp=1003)
        await driver.settle()
        assert seen == [(b"\xff", ((Order(5), b"\x00\n\xfe"), {"by": "ship"}))]


async def test_records_without_a_key_never_match_and_tombstones_are_ignored(tmp_path):
    async with TopologyDriver(make_app(how="left"), tmp_path) as driver:
        for topic in ("orders", "payments"):
            await driver.feed(topic, 1, timestamp=1000)
            await driver.feed(topic, None, key="a", timestamp=1000)
        await driver.advance(2000)
        assert found(driver) == [[1, None, 1000.0]]


async def test_a_pair_on_which_the_agent_fails_goes_to_its_on_error(tmp_path):
    app = onceflow.App("failing", topic_partitions=1, retries_max=0)
    seen = []

    @app.agent(app.join("orders", "orders", within=(0, 5)), on_error="dead_letter")
    async def see(stream):
        async for one, other in stream:
            seen.append((one, other))
            if other == 3:
                raise ValueError(other)

    async with TopologyDriver(app, tmp_path) as driver:
        for n in (1, 2, 3):
            await driver.feed("orders", n, key="a", timestamp=1000 + n)
        await driver.settle()
        letters = driver.outputs("failing-dead-letter")
        assert [letter.value for letter in letters] == [b"1 1\n13", b"1 1\n23"]
        assert set(seen) == {(1, 2), (1, 3), (2, 3)}


async def test_a_join_has_as_many_partitions_as_its_topics(tmp_path):
    app, seen = onceflow.App("counts", topic_partitions=2), []
    left, right = (app.topic(name, partitions=4, value_type=int) for name in "lr")

    @app.agent(app.join(left, right, within=(0, 5), how="left"))
    async def see(stream):
        async for left_value, right_value in stream:
            seen.append((left_value, right_value))

    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(12):
            await driver.feed("l", n, key=f"k{n}", timestamp=1000)
            if n % 2:
                await driver.feed("r", n, key=f"k{n}", timestamp=1001)
        await driver.advance(100)
    assert sorted(seen) == [(n, n if n % 2 else None) for n in range(12)]


@pytest.mark.parametrize(
    ("counts", "way_out"),
    [((2, 4), "Repartition one topic"), ((4, 4), "Give the join partitions=4")],
)
async def test_other_numbers_of_partitions_are_rejected(tmp_path, counts, way_out):
    app = onceflow.App("counts")
    left, right = (
        app.topic(name, partitions=n) for name, n in zip(("l", "r"), counts, strict=True)
    )
    app.join(left, right, within=(0, 5), partitions=2)
    with pytest.raises(WorkerFailed, match=way_out):
        async with TopologyDriver(app, tmp_path):
            pass


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"within": 5}, "must be durations"),
        ({"within": (0, "soon")}, "must be durations"),
        ({"within": (5, 0)}, "ends before it starts"),
        ({"grace": -1}, "a grace period of"),
        ({"how": "cross"}, "unknown how='cross'"),
    ],
)
def test_invalid_arguments_are_rejected(options, why):
    with pytest.raises(ConfigError, match=why):
        make_app(**options)


def test_unsupported_join_inputs_are_rejected():
    app = make_app()
    with pytest.raises(ConfigError, match="a different name="):
        app.join("orders", "payments", within=(0, 5))
    with pytest.raises(ConfigError, match=r"group_by\(..., topic=...\)"):
        app.join(app.topic("orders").stream(), "payments", within=(0, 5))


async def test_buffered_records_are_in_the_store_and_not_in_memory(tmp_path):
    app = make_app()
    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(500):
            await driver.feed("orders", "x" * 60_000, key=f"{n}", timestamp=1000.0)
            if not n % 50:
                await driver.settle()
        await driver.feed("payments", 1, key="7", timestamp=1001.0)
        await driver.settle()
        assert len(found(driver)) == 1
        [part] = app.tables["orders-payments"].parts.values()
        rows = [row for shelf in part.segments.values() for row in shelf.rows.values()]
        assert 0 < sum(row.size_bytes for row in rows) < 20_000_000


async def test_a_large_record_has_a_row_of_its_own(tmp_path, monkeypatch):
    """Small records of its key are buffered too, and together would exceed Kafka's size limit."""
    monkeypatch.setattr("onceflow.engine.joins.join_buffer._CACHE_BYTES_MAX", 0)
    async with TopologyDriver(make_app(), tmp_path) as driver:
        for n in range(150):
            size = 990_000 if n in {60, 61, 140} else 1_000
            await driver.feed("orders", f"{n}".ljust(size), key="a", timestamp=1000.0)
            if n in {30, 60, 100}:
                await driver.settle()
        await driver.feed("payments", "x", key="a", timestamp=1001.0)
        await driver.settle()
        assert sorted(int(order) for order, _, _ in found(driver)) == [*range(150)]
        rows = driver.outputs("shop-orders-payments-changelog")
        assert max(len(row.value or b"") for row in rows) < 1_000_000


async def test_rows_evicted_from_memory_are_reloaded_and_still_match(tmp_path, monkeypatch):
    monkeypatch.setattr("onceflow.engine.joins.join_buffer._CACHE_BYTES_MAX", 0)
    async with TopologyDriver(make_app(how="outer"), tmp_path) as driver:
        for n in range(150):
            await driver.feed("orders", n, key=f"{n % 2}", timestamp=1000.0 + n % 3)
            if not n % 40:
                await driver.settle()
        await driver.feed("payments", "x", key="0", timestamp=1001.0)
        await driver.feed("payments", "y", key="2", timestamp=1001.0)
        await driver.settle()
        wanted = [[n, "x", 1001.0] for n in range(0, 150, 2) if n % 3 < 2]
        assert sorted(found(driver)) == wanted
        await driver.advance(4000)
        alone = sorted([row for row in found(driver) if None in row[:2]], key=str)
        assert len(alone) == 150 - len(wanted) + 1
        assert driver.table("orders-payments") == driver.table("orders-payments-alone") == {}


async def test_unjoinable_records_may_be_interleaved_with_others(tmp_path):
    """Tombstones, keyless records and late records are in one run with records that match."""
    app = make_app(how="left", late="late")
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 0, key="a", timestamp=5000.0)
        await driver.feed("payments", 0, key="b", timestamp=5000.0)
        await driver.settle()
        for n in range(1, 9):
            await driver.feed("orders", n, key=f"k{n}", timestamp=5000.0 + n)
            await driver.feed("orders", None, key=f"k{n}", timestamp=5000.0)
            await driver.feed("orders", f"no key {n}", timestamp=5000.0)
            await driver.feed("orders", f"late {n}", key=f"k{n}", timestamp=4000.0)
        for n in range(1, 9):
            await driver.feed("payments", n, key=f"k{n}", timestamp=5010.0)
        await driver.settle()
        pairs = [[n, n, 5010.0] for n in range(1, 9)]
        lone = [[f"no key {n}", None, 5000.0] for n in range(1, 9)]
        assert sorted(found(driver), key=str) == sorted(pairs + lone, key=str)
        assert len(driver.outputs("late")) == 8


async def test_pairs_left_in_the_join_topic_are_read_by_a_join_that_no_longer_uses_it(tmp_path):
    app = onceflow.App("shop", topic_partitions=1)
    app.join("orders", "payments", within=(0, 900), how="left")  # nobody reads it yet
    first = TopologyDriver(app, tmp_path)
    async with first:
        for topic in ("orders", "payments"):
            await first.feed(topic, 1, key="a", timestamp=1000.0)
        await first.feed("orders", 2, key="b", timestamp=1000.0)
        await first.settle()
    second = TopologyDriver(make_app_without_a_topic(how="left"), tmp_path)
    second._log = first._log
    async with second:
        await second.feed("payments", 3, key="a", timestamp=1002.0)
        await second.advance(2000)
        assert found(second) == [[1, 1, 1000.0], [1, 3, 1002.0], [2, None, 1900.001]]


async def test_without_a_topic_the_later_record_of_a_pair_is_to_blame(tmp_path):
    app = onceflow.App("failing", topic_partitions=1, retries_max=0)
    pairs, seen = app.join("orders", "payments", within=(0, 5)).at_once(), []

    @app.agent(pairs, on_error="dead_letter")
    async def see(stream):
        async for batch in stream.batches():
            left, right = batch.sides()
            fields = left.to_arrow(pa.schema({"n": pa.int64()}))["n"].to_pylist()
            seen.append([*zip(fields, right.values, strict=True)])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("payments", 0, key="a", timestamp=1000)
        await driver.settle()
        for order in ({"n": 1}, {"n": "two"}, {"n": 3}):
            await driver.feed("orders", order, key="a", timestamp=1000)
        await driver.settle()
        await driver.feed("payments", 4, key="a", timestamp=1000)
        await driver.settle()
        [letter] = driver.outputs("failing-dead-letter")
        assert letter.value == b'{"n":"two"}'
        assert seen[-1] == [(1, b"4"), (3, b"4")], "it takes no part"


async def test_pairs_of_a_join_without_a_topic_can_be_read_only_in_batches(tmp_path):
    app = onceflow.App("singly", topic_partitions=1)

    @app.agent(app.join("orders", "payments", within=(0, 5)).at_once())
    async def see(stream):
        async for _ in stream:
            pass

    with pytest.raises(
        WorkerFailed, match=r"only be read with `async for batch in stream\.batches"
    ):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_pairs_of_a_join_without_a_topic_have_one_reader(tmp_path):
    app = onceflow.App("twice", topic_partitions=1)
    pairs = app.join("orders", "payments", within=(0, 5))

    async def see(stream):
        async for _ in stream.batches():
            pass

    app.agent(pairs, name="first")(see)
    app.agent(pairs.at_once(), name="second")(see)
    with pytest.raises(ConfigError, match=r"app.join\(\) takes topics"):
        app.join(pairs.at_once(), "payments", within=(0, 5))
    with pytest.raises(ConfigError, match=r"several readers \(first, second"):
        async with TopologyDriver(app, tmp_path):
            pass


async def test_pairs_from_a_topic_have_sides_too(tmp_path):
    app, seen = onceflow.App("sides", topic_partitions=1), []

    @app.agent(app.join("orders", "payments", within=(0, 5)))
    async def see(stream):
        async for batch in stream.batches():
            seen.extend([each[1:].values for each in (*batch.sides(), *batch[:2].sides())])

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("orders", 0, key="a", timestamp=1000)
        for n in (1, 2, 3):
            await driver.feed("payments", n, key="a", timestamp=1000)
        await driver.settle()
    assert seen == [[b"0", b"0"], [b"2", b"3"], [b"0"], [b"2"]]


@pytest.mark.parametrize("first", ["orders", "payments"])
async def test_a_record_emitted_as_unmatched_finds_no_match_after_a_restart(tmp_path, first):
    """This holds although the other topic never had a record, and so has no watermark."""
    other = "payments" if first == "orders" else "orders"
    app = make_app(how="outer", late="late", within=(-900, 900))
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed(first, 1, key="a", timestamp=1000.0)
        await driver.advance(911)
        assert len(found(driver)) == 1
    again = TopologyDriver(make_app(how="outer", late="late", within=(-900, 900)), tmp_path)
    again._log = driver._log
    async with again:
        await again.feed(other, 2, key="a", timestamp=1000.0)
        await again.settle()
        assert len(found(again)) == 1
        assert len(again.outputs("late")) == 1


def test_a_column_of_keys_is_encoded_like_each_of_its_keys():
    chance = random.Random(1)
    for byte in range(256):
        alphabet = b"ab-_ 1%c" % byte
        keys = [bytes(chance.choices(alphabet, k=chance.randrange(6))) for _ in range(20)]
        assert encode_join_keys(keys) == [encode_join_key(key) for key in keys]
