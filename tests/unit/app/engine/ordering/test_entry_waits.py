"""A retry does not block the record that it needs, and gives up no more order than that takes."""

from __future__ import annotations

import asyncio
import json
import operator

import pytest

import onceflow
from onceflow.testing import TopologyDriver

START_S = 1_700_000_000
HOUR_S = 3600


class Shop:
    """Orders look up the city of their customer."""

    def __init__(self, **settings):
        self.app = onceflow.App("shop", topic_partitions=1, retry_backoff_ms=1, **settings)
        self.out = self.topic("out")

    def topic(self, name):
        return self.app.topic(name, key_type=str, value_serializer="json")

    def add_writer(self, table, topic="customers", write=operator.setitem):
        @self.app.agent(self.topic(topic), name=topic)
        async def register(stream):
            async for key, value in stream.items():
                await asyncio.sleep(0.002)  # longer than the backoff
                write(table, key, value)

        return table

    def add_reader(self, table, topic="orders", read=operator.getitem, **options):
        @self.app.agent(self.topic(topic), name=topic, **options)
        async def label(stream):
            async for key, value in stream.items():
                await self.out.send(value=f"{value} {read(table, key)}")

    async def run(self, directory, *backlogs):
        """Feed rows of (topic, second, key, value), and return the output and the dead letters."""
        async with TopologyDriver(self.app, directory) as driver:
            for rows in backlogs:
                for topic, second, key, value in rows:
                    await driver.feed(topic, value, key=key, timestamp=START_S + second)
                await driver.settle()
            names = ("out", "shop-dead-letter")
            return tuple([json.loads(e.value) for e in driver.outputs(name)] for name in names)


FIRST = [("customers", -9, "old", "Rome")]
MOVES = [
    ("orders", 0, "new", "o1"),
    *[("customers", n, f"c{n}", "Bern") for n in range(1, 9)],
    ("customers", HOUR_S, "new", "Lyon"),
    ("orders", HOUR_S + 0.001, "new", "o2"),
    ("customers", HOUR_S + 0.002, "new", "Oslo"),
]


@pytest.mark.parametrize("has_effects", [False, True])
@pytest.mark.parametrize("is_followed", [False, True])
async def test_the_table_goes_ahead_until_the_entry_exists(
    tmp_path, caplog, is_followed, has_effects
):
    shop = Shop()
    cities, counts = shop.app.Table("cities"), shop.app.Table("counts", default=int)
    cities.follow(shop.topic("customers")) if is_followed else shop.add_writer(cities)

    def read(table, key):
        if has_effects:
            counts[key] += 1
        return table[key]

    shop.add_reader(cities, read=read, retries_max=1)
    first = [*FIRST, ("orders", -8, "old", "o0")]
    assert await shop.run(tmp_path, first, MOVES) == (["o0 Rome", "o1 Lyon", "o2 Lyon"], [])
    assert "retry_overtaken" in caplog.text


async def test_the_table_stops_at_the_entry_although_it_may_go_further(tmp_path):
    shop = Shop()
    shop.add_reader(shop.add_writer(shop.app.Table("cities")))
    rows = [("orders", 0, "a", "o1"), ("customers", 1, "a", "Lyon"), ("customers", 2, "a", "Oslo")]
    assert await shop.run(tmp_path, rows) == (["o1 Lyon"], [])


def require(condition):
    if not condition:
        raise RuntimeError("unknown customer")
    return "Lyon"


def add_member(table, key, value):
    table[key].add(value)


def set_timer(table, key, value):
    table.set(key, START_S + HOUR_S, value)


def declare_plain(app):
    return app.Table("cities")


def contains(table, key):
    return require(key in table)


LOOKUPS = {
    "get": (declare_plain, operator.setitem, lambda table, key: table.get(key).title()),
    "in": (declare_plain, operator.setitem, contains),
    "pop": (declare_plain, operator.setitem, lambda table, key: table.pop(key)),
    "expired": (lambda app: app.Table("cities", ttl=60), operator.setitem, operator.getitem),
    "timer": (lambda app: app.Timers("cities", on_due=lambda *_: None), set_timer, contains),
    "set": (lambda app: app.SetTable("cities"), add_member, contains),
    "member": (
        lambda app: app.SetTable("cities"),
        add_member,
        lambda table, key: require("Lyon" in table[key]),
    ),
    "window": (
        lambda app: app.Table("cities").tumbling(100, grace=5),
        operator.setitem,
        lambda table, key: table[key].value(),
    ),
}


@pytest.mark.parametrize("kind", LOOKUPS)
async def test_every_kind_of_lookup_counts(tmp_path, kind):
    shop, (declare, write, read) = Shop(), LOOKUPS[kind]
    shop.add_reader(shop.add_writer(declare(shop.app), write=write), read=read)
    rows = [("customers", -99, "new", "Rome")] * (kind == "expired")
    rows += [("orders", 1, "new", "o1"), ("customers", 9, "new", "Lyon")]
    assert await shop.run(tmp_path, rows) == (["o1 Lyon"], [])


@pytest.mark.parametrize("later", [[], [("customers", HOUR_S, "new", "Lyon")]])
async def test_an_entry_that_is_far_away_does_not_bring_rows_from_the_future(tmp_path, later):
    shop = Shop()
    shop.add_reader(shop.add_writer(shop.app.Table("cities")))
    rows = [("orders", 0, "new", "o1"), ("orders", 1, "old", "o2"), ("customers", 2, "old", "Oslo")]
    assert await shop.run(tmp_path, FIRST + rows + later) == (["o2 Rome"], ["o1"])


async def test_an_optional_entry_of_a_bad_record_does_not_bring_rows_from_the_future(tmp_path):
    shop, amounts = Shop(), iter("xxxx1")

    def read(table, key):
        return table.get(f"vip {key}", table[key]) * int(next(amounts))

    shop.add_reader(shop.add_writer(shop.app.Table("cities")), read=read)
    rows = [("orders", 0, "old", "o1"), ("orders", 1, "old", "o2"), ("customers", 2, "old", "Oslo")]
    assert await shop.run(tmp_path, FIRST + rows) == (["o2 Rome"], ["o1"])


async def test_an_empty_earlier_window_lets_nothing_overtake_a_bad_record(tmp_path):
    shop = Shop()
    cities = shop.add_writer(shop.app.Table("cities", default=str).tumbling(100, grace=100))

    def read(table, key):
        return table[key].delta(100) + table[key].value() * int(key != "bad" or "x")

    shop.add_reader(cities, read=read)
    rows = [("customers", 1, "bad", "Bern"), ("customers", 1, "old", "Rome")]
    rows += [("orders", 2, "bad", "o1"), ("orders", 2.01, "old", "o2")]
    rows += [("customers", 2.02, "old", "Oslo")]
    assert await shop.run(tmp_path, rows) == (["o2 Rome"], ["o1"])


@pytest.mark.parametrize("is_windowed", [False, True])
async def test_a_default_that_is_changed_in_place_is_not_awaited(tmp_path, is_windowed):
    shop = Shop()
    carts = shop.app.Table("carts", default=list)
    carts = carts.tumbling(100, grace=100) if is_windowed else carts

    def add(table, key, item="order"):
        cart = table[key].value() if is_windowed else table[key]
        cart.append(item)
        return ",".join(cart) * int(key != "bad" or "x")

    shop.add_reader(shop.add_writer(carts, write=add), read=add)
    rows = [("orders", 2, "bad", "o1"), ("orders", 2.01, "ann", "o2")]
    rows += [("customers", 2.02, "ann", "return")]
    assert await shop.run(tmp_path, rows) == (["o2 order"], ["o1"])


def count_and_add_member(table, key):
    count = len(table[key])
    table[key].add(count)
    return count


def read_and_increment(table, key):
    count = table[key].value()
    table[key] += 1
    return count


@pytest.mark.parametrize("kind", ["set", "session", "sliding"])
async def test_an_entry_of_several_rows_that_the_attempt_wrote_is_not_awaited(tmp_path, kind):
    shop = Shop()
    if kind == "set":
        table, use = shop.app.SetTable("t"), count_and_add_member
    else:
        table, use = shop.app.Table("t", default=int), read_and_increment
        is_session = kind == "session"
        table = (
            table.session(9, merge=operator.add, grace=9)
            if is_session
            else table.sliding(9, merge=operator.add, grace=9)
        )
    shop.add_writer(table, write=lambda table, key, _: use(table, key))
    shop.add_reader(table, read=lambda table, key: use(table, key) * int(key != "bad" or "x"))
    rows = [("orders", 2, "bad", "o1"), ("orders", 2.01, "ann", "o2")]
    rows += [("customers", 2.02, "ann", "return")]
    assert await shop.run(tmp_path, rows) == (["o2 0"], ["o1"])


async def test_unlimited_retries_reach_an_entry_that_is_not_fetched_yet(tmp_path):
    shop = Shop(run_records=2, in_flight_records=2)
    shop.add_reader(shop.add_writer(shop.app.Table("cities")), on_error="wait")
    assert await shop.run(tmp_path, MOVES) == (["o1 Lyon", "o2 Lyon"], [])


async def test_readers_that_lack_entries_neither_block_nor_overtake_each_other(tmp_path):
    shop = Shop()
    cities = shop.add_writer(shop.app.Table("cities"))
    shop.add_reader(cities), shop.add_reader(cities, "refunds")
    first = [("orders", 0, "a", "o1"), ("refunds", 1, "a", "r1"), ("customers", 2, "a", "Lyon")]
    second = [("orders", 3, "b", "o2"), ("refunds", 4, "a", "r2"), ("customers", 5, "b", "Oslo")]
    expected = ["o1 Lyon", "r1 Lyon", "o2 Oslo", "r2 Lyon"]
    assert await shop.run(tmp_path, first, second) == (expected, [])


@pytest.mark.parametrize("city_s", [1, 3])
async def test_a_writer_takes_the_tables_that_it_reads_along(tmp_path, city_s):
    shop = Shop()
    names = shop.add_writer(shop.app.Table("names"), "places")

    def write(table, key, code):
        table[key] = names[code]

    shop.add_reader(shop.add_writer(shop.app.Table("cities"), write=write), on_error="wait")
    rows = [("orders", 0, "a", "o1"), ("places", city_s, "69", "Lyon"), ("customers", 2, "a", "69")]
    assert await shop.run(tmp_path, rows) == (["o1 Lyon"], [])


@pytest.mark.parametrize(
    ("errors", "key", "writes"),
    [
        ([ValueError] * 3, "old", False),
        ([ValueError] * 3, "new", True),
        ([ConnectionError] * 3, "new", False),
        ([RuntimeError], "new", False),
    ],
)
async def test_other_failures_keep_the_order(tmp_path, errors, key, writes):
    shop, errors = Shop(), [*errors]

    def read(table, key):
        city = table.get(key, "Rome")
        if writes:
            table[key] = city
        if errors:
            raise errors.pop()
        return city

    shop.add_reader(shop.add_writer(shop.app.Table("cities")), read=read)
    rows = [("orders", 0, key, "o1"), ("customers", 0.01, key, "Lyon")]
    assert await shop.run(tmp_path, FIRST + rows) == (["o1 Rome"], [])


async def test_time_order_is_kept_on_request_and_the_cause_is_reported(tmp_path, caplog):
    shop = Shop()
    shop.add_reader(shop.add_writer(shop.app.Table("cities")), order="time")
    assert await shop.run(tmp_path, MOVES) == (["o2 Lyon"], ["o1"])
    assert "retry_blocks_table" in caplog.text


async def test_an_overtaking_record_fires_no_timer_that_a_waiting_record_cancels(tmp_path):
    shop = Shop()

    async def remind(key, _):
        await shop.out.send(value=f"remind {key}")

    timers = shop.app.Timers("timers", on_due=remind)

    def write(table, key, value):
        if key not in table:
            timers.set(key, START_S + (5 if key == "old" else HOUR_S))
        table[key] = value

    def read(table, key):
        return table[key], timers.cancel(key)

    cities = shop.add_writer(shop.app.Table("cities"), write=write)
    shop.add_reader(cities, read=lambda table, key: read(table, key)[0])
    rows = [("orders", 0, "new", "o1"), ("orders", 1, "old", "o2")]
    rows += [("customers", 8, "old", "Rome"), ("customers", 9, "new", "Lyon")]
    assert await shop.run(tmp_path, FIRST + rows) == (["o1 Lyon", "o2 Rome"], [])


@pytest.mark.parametrize("style", ["ahead", "take", "concurrency"])
async def test_a_reader_that_holds_up_the_merge_of_its_topic_gets_its_entry(tmp_path, style):
    shop = Shop()
    cities = shop.add_writer(shop.app.Table("cities"))
    shop.add_reader(cities, read=lambda table, _: table["old"])

    async def find_city(_):
        return cities["new"]

    options = {"ahead": {"ahead": find_city}, "take": {}, "concurrency": {"concurrency": 2}}

    @shop.app.agent(shop.topic("orders"), on_error="wait", **options[style])
    async def ship(stream):
        async for _ in stream.take(5, within=0.01) if style == "take" else stream:
            await shop.out.send(value=cities["new"])

    rows = [("orders", 0, "new", "o1"), ("customers", 9, "new", "Lyon")]
    output, dead = await shop.run(tmp_path, FIRST + rows)
    assert (sorted(output), dead) == (["Lyon", "o1 Rome"], [])
