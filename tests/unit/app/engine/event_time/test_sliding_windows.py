"""Windows that end at each record: ``table.sliding(size, merge=)``."""

from __future__ import annotations

import json
import operator
import random

import duckdb
import pytest

import onceflow
from harness.driver.table_driver import TableDriver, make_app
from onceflow.engine.event_time.sliding_table import SlidingWindowWrapper
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver


def sliding_app(size=600, grace=0, merge=operator.add, **options):
    """Make an app that tells for each payment what its card spent up to then."""
    app = onceflow.App("shop", topic_partitions=1)
    payments = app.topic("payments", key_type=str, value_serializer="json")
    told = app.topic("told", key_type=str, value_serializer="json")
    spent = app.Table("spent", **{"default": int, "late": "payments-late"} | options)
    spent = spent.sliding(size, merge=merge, grace=grace)

    @app.agent(payments)
    async def watch(stream):
        async for card, cents in stream.items():
            spent[card] += cents
            await told.send(key=card, value=spent[card].value())

    return app


def told(driver):
    return [json.loads(each.value) for each in driver.outputs("told")]


async def test_a_window_includes_both_bounds_and_records_with_equal_timestamps(tmp_path):
    async with TopologyDriver(sliding_app(size=10, grace=100), tmp_path) as driver:
        for cents, at in ((1, 0.0), (2, 5.0), (4, 10.0), (8, 10.001), (16, 10.0), (32, 4.0)):
            await driver.feed("payments", cents, key="a", timestamp=at)
        await driver.feed("payments", 64, key="b", timestamp=10.0)
        await driver.settle()
        assert told(driver) == [1, 3, 7, 14, 23, 33, 64]


async def test_a_late_record_changes_nothing_and_is_set_aside(tmp_path):
    async with TopologyDriver(sliding_app(size=10, grace=2), tmp_path) as driver:
        for cents, at in ((1, 1000.0), (2, 998.0), (4, 997.999), (8, 1003.0)):
            await driver.feed("payments", cents, key="a", timestamp=at)
            await driver.settle()
        assert told(driver)[-1] == 11
        [late] = driver.outputs("payments-late")
        assert (late.value, late.timestamp) == (b"4", 997.999)
        assert dict(late.headers) == {
            "onceflow-late-table": b"spent",
            "onceflow-late-windows": b"[[987.999,997.999]]",
            "onceflow-late-topic": b"payments",
            "onceflow-late-partition": b"0",
            "onceflow-late-offset": b"2",
            "onceflow-late-unprocessed": b"true",
        }


async def test_values_are_deleted_when_no_record_can_reach_them(tmp_path):
    async with TopologyDriver(sliding_app(size=10, grace=5), tmp_path) as driver:
        await driver.feed("payments", 1, key="a", timestamp=1009.0)
        await driver.advance(15.999)
        assert len(driver.table("spent")) == 1
        await driver.advance(10)
        assert driver.table("spent") == {}


@pytest.mark.usefixtures("accepted_changes")
async def test_stored_windows_of_another_kind_under_the_same_name_expire(tmp_path):
    def tumbling():
        app = onceflow.App("shop", topic_partitions=1)
        spent = app.Table("spent", default=int).tumbling(10)

        @app.agent(app.topic("payments", key_type=str, value_serializer="json"))
        async def add(stream):
            async for card, cents in stream.items():
                spent[card] += cents

        return app

    async with TopologyDriver(tumbling(), tmp_path) as first:
        await first.feed("payments", 1, key="a", timestamp=1000.0)
        await first.settle()
    second = TopologyDriver(sliding_app(size=10), tmp_path)
    second._log = first._log
    async with second:
        await second.feed("payments", 2, key="a", timestamp=1005.0)
        await second.settle()
        assert told(second) == [2]
        await second.advance(100)
        assert second.table("spent") == {}


async def test_shuffled_payments_equal_a_range_frame(tmp_path):
    draw = random.Random(7)
    sent = [
        (draw.choice("abc"), 1000 + draw.randrange(3_000_000) / 1000, draw.randrange(100))
        for _ in range(400)
    ]
    sent += [(card, at, 1) for card, at, _ in sent[:50]]
    draw.shuffle(sent)
    asked = list({(card, at): None for card, at, _ in sent})
    async with TopologyDriver(sliding_app(grace=10_000), tmp_path) as driver:
        for card, at, cents in sent:
            await driver.feed("payments", cents, key=card, timestamp=at)
        await driver.settle()
        for card, at in asked:
            await driver.feed("payments", 0, key=card, timestamp=at)
        await driver.settle()
        found = zip(asked, told(driver)[len(sent) :], strict=True)
    rows = ",".join(f"('{card}',{round(at * 1000)},{cents})" for card, at, cents in sent)
    expected = duckdb.sql(f"""
        select distinct card, at_ms, sum(cents) over (
            partition by card order by at_ms range between 600000 preceding and current row)
        from (values {rows}) as payments(card, at_ms, cents)
    """).fetchall()
    assert sorted((card, round(at * 1000), cents) for (card, at), cents in found) == sorted(
        (card, at_ms, int(cents)) for card, at_ms, cents in expected
    )


def gathered(first, second):
    """Merge mappings as carelessly as a program may: both arguments are changed or passed on."""
    for name, amounts in second.items():
        if name in first:
            first[name].extend(amounts)
        else:
            first[name] = amounts
    second.clear()
    return first


async def test_merging_may_change_its_arguments(tmp_path):
    app = make_app()
    carts = app.Table("carts", default=dict).sliding(10, merge=gathered, grace=100)
    driver = TableDriver(app, tmp_path).open()
    for _ in range(2):
        for at in range(3):
            with driver.record(timestamp=at):
                carts["a"].apply(gathered, {"apples": [at]})
                carts.at("a", at)["apples"].append("not stored")
        await driver.commit()
        driver.close()
        driver.open()
    with driver.record(timestamp=2):
        assert carts["a"].value() == {"apples": [0, 0, 1, 1, 2, 2]}


async def test_values_round_trip_unchanged(tmp_path):
    app = make_app()
    seen = app.Table("seen").sliding(10, merge=lambda first, _: first)
    driver = TableDriver(app, tmp_path).open()
    given = [(1, "a"), None, float("inf"), 2**70, True, "\ud800", {3: 4}, b"bytes", 1.0]
    for number, value in enumerate(given):
        with driver.record(timestamp=5):
            seen[number] = value
    await driver.commit()
    driver.close()
    driver.open()
    with driver.record(timestamp=15):
        found = [seen[number].value() for number in range(len(given))]
        assert found == given
        assert list(map(type, found)) == list(map(type, given))
        assert 0 in seen
        assert "other" not in seen
        with pytest.raises(KeyError):
            seen["other"].value()


async def test_an_error_leaves_the_key_as_it_was(tmp_path):
    app = make_app()

    def merge(first, second):
        if first + second == 7:
            raise ValueError(second)
        return first + second

    sums = app.Table("sums", default=int).sliding(10, merge=merge)
    driver = TableDriver(app, tmp_path).open()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("onceflow.decisions.event_time.sliding_windows.VALUES_MAX", 2)
        with driver.record(timestamp=1):
            sums["a"] += 1
        with driver.record(timestamp=2):
            sums["a"] += 3
            with pytest.raises(TypeError):
                sums["a"] += "text"
        with driver.record(timestamp=2.001):
            with pytest.raises(ValueError, match="4"):
                sums["a"] += 4  # splits the block, in which it stands beside the others
            sums["a"] += 5
            assert sums["a"].value() == 9
        await driver.commit()


async def test_outside_of_records_the_committed_values_are_read(tmp_path):
    app = sliding_app()
    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("payments", 3, key="a")
        await driver.settle()
        spent = SlidingWindowWrapper(app.tables["spent"])
        assert spent["a"].now() == 3
        assert spent["b"].now() == 0


async def test_a_value_is_set_but_not_deleted(tmp_path):
    app = make_app()
    latest = app.Table("latest", default=int).sliding(10, merge=max)
    driver = TableDriver(app, tmp_path).open()
    with driver.record(timestamp=1):
        latest["a"] = 5
        latest["a"] = 3
        assert latest["a"].value() == 3
        with pytest.raises(ConfigError, match="cannot be deleted"):
            del latest["a"]
        before = latest.table.parts[0].changed_bytes
        latest["a"] = ["long"] * 1000
        assert latest.table.parts[0].changed_bytes >= before + 5000


@pytest.mark.parametrize(
    ("declare", "why"),
    [
        (lambda app: app.Table("t").sliding(60, merge=None), "merge=None is not a function"),
        (lambda app: app.Table("t").sliding(0.5, merge=max), "whole seconds"),
        (lambda app: app.Table("t").sliding(60, merge=max, grace=-1), "is negative"),
        (
            lambda app: app.Table("t").sliding(60, merge=max, grace="soon"),
            "'soon' is not a valid duration",
        ),
        (lambda app: app.SetTable("t").sliding(60, merge=max), "set tables, global tables"),
        (lambda app: app.GlobalTable("t").sliding(60, merge=max), "set tables, global tables"),
        (
            lambda app: app.Table("t", on_window_close=print).sliding(60, merge=max),
            "never close",
        ),
        (
            lambda app: app.Table("t", value_type=bytes).sliding(60, merge=max),
            "not stored as JSON",
        ),
    ],
)
def test_unsupported_sliding_windows_are_rejected(declare, why):
    with pytest.raises(ConfigError, match=why):
        declare(onceflow.App("refused"))
