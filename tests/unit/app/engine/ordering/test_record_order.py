"""A backlog gives the results of live processing, and nothing blocks a merge."""

from __future__ import annotations

import json
import time

import faust
import pytest

import onceflow
from harness.awaiting import until
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.wait_chain import find_order_wait
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

START_S = int(time.time()) - 86_400


class Shop:
    """Agents that append their values to one list."""

    def __init__(self, partitions=1, kind=onceflow.App, **settings):
        self.app = kind("shop", topic_partitions=partitions, **settings)
        self.seen, self.out = self.app.Table("seen", default=list), self.topic("out")

    def topic(self, name):
        return self.app.topic(name, key_type=str, value_serializer="json")

    def add_agents(self, *names, **options):
        for name in names:
            self.app.agent(self.topic(name), name=name, **options)(self.append)
        return self

    async def append(self, stream):
        async for value in stream:
            self.seen["k"] += [value]


async def feed(driver, *rows, key="k"):
    """Feed (topic, second) pairs as one backlog. The value is the second."""
    for topic, second in rows:
        await driver.feed(topic, second, key=key, timestamp=START_S + second)
    await driver.settle()


def outputs(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


@pytest.mark.parametrize("settings", [{}, {"run_records": 2, "in_flight_records": 2}])
async def test_three_topics_are_merged_beside_an_empty_one(tmp_path, settings):
    async with TopologyDriver(Shop(**settings).add_agents(*"abcd").app, tmp_path) as driver:
        await feed(driver, *sorted(("abc"[n * n % 7 % 3], n) for n in range(60)))
        assert driver.table("seen") == {"k": [*range(60)]}


async def test_arrival_order_turns_the_merge_off(tmp_path):
    async with TopologyDriver(Shop().add_agents(*"ab", order="arrival").app, tmp_path) as driver:
        await feed(driver, *[("ab"[n % 2], n) for n in range(10)])
        assert driver.table("seen")["k"] != sorted(driver.table("seen")["k"]) == [*range(10)]


def test_an_unknown_order_is_refused():
    with pytest.raises(ConfigError, match="Unknown order='event'"):
        Shop().add_agents("a", order="event")


async def test_a_far_future_timestamp_follows_its_predecessor(tmp_path):
    async with TopologyDriver(Shop().add_agents(*"ab").app, tmp_path) as driver:
        await feed(driver, ("a", 0), ("a", 10**8), ("a", 2), ("b", 1), ("b", 3))
        assert driver.table("seen") == {"k": [0, 10**8, 1, 2, 3]}


async def test_a_cycle_does_not_block_the_merge_and_is_reported(tmp_path):
    shop = Shop().add_agents("a")
    regrouped = shop.app.group_by(shop.topic("a"), lambda _: "k", name="all")
    shop.app.agent(regrouped, name="regrouped")(shop.append)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, ("a", 0), ("a", 9))
        assert sorted(driver.table("seen")["k"]) == [0, 0, 9, 9]
        assert [each.name for each in driver.advice] == ["order_not_guaranteed"]


async def test_a_deduplicated_topic_merges_as_its_source_would(tmp_path):
    shop = Shop().add_agents("b")
    unique = shop.app.deduplicate(shop.topic("a"), str, within=60, scope="key", name="a")
    shop.app.agent(unique, name="a")(shop.append)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, *[("ab"[n % 2], n) for n in range(6)])
        assert driver.table("seen") == {"k": [*range(6)]}


@pytest.mark.parametrize(("query", "is_merged"), [("", True), ("?order=arrival", False)])
async def test_a_plain_faust_program_is_merged_unless_it_opts_out(tmp_path, query, is_merged):
    shop = Shop(kind=faust.App, broker=f"onceflow://localhost{query}").add_agents(*"ab")
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, *[("ab"[n % 2], n) for n in range(10)])
        assert (driver.table("seen")["k"] == [*range(10)]) == is_merged


async def test_a_dead_letter_of_a_sorted_topic_has_its_offset_in_kafka(tmp_path):
    shop = Shop(2)
    regrouped = shop.app.group_by(shop.topic("a"), lambda _: "k", name="all")

    @shop.app.agent(regrouped, order="time", on_error="dead_letter")
    async def divide(stream):
        async for value in stream:
            await shop.out.send(value=1 / (value - 1))

    async with TopologyDriver(shop.app, tmp_path) as driver:
        for n in range(6):
            await driver.feed("a", n, partition=n % 2, timestamp=START_S + n)
        await driver.settle()
        [headers] = [dict(each.headers) for each in driver.outputs("shop-dead-letter")]
        assert headers["onceflow-offset"] == b"1" != headers["onceflow-log-offset"]
        assert driver.outputs(regrouped)[int(headers["onceflow-log-offset"])].value == b"1"


async def test_a_commit_does_not_skip_a_held_record_without_a_sort_key(tmp_path, monkeypatch):
    shop = Shop()
    first = shop.app.group_by(shop.topic("a"), lambda _: "k", name="first")
    second = shop.app.group_by(first, lambda _: "k", name="second")
    shop.app.agent(second, name="second", order="time")(shop.append)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, ("a", 0))
        intake, partition = get_runtime(shop.app).intake, Partition(first.get_topic_name(), 0)
        sorter, offsets = intake.sorted.sorters[partition], {partition: 1}
        with monkeypatch.context() as patch:  # A commit can come between the poll and the release.
            patch.setattr(sorter, "pop_run", lambda *_: None)
            await driver.feed(first, 1, key="k", timestamp=START_S + 1)
            await until(lambda: sorter.held)
            intake.inputs[partition].progress.fetched_to = 2  # as Kafka's consumer reports it
            intake.sorted.publish_progress(offsets)
            assert offsets == {partition: 1}
        intake.sorted.release_soon(partition)
        await driver.settle()
        assert driver.table("seen") == {"k": [0, 1]}


async def test_a_merge_says_what_it_waits_for(tmp_path):
    app = Shop().add_agents(*"ab").app
    async with TopologyDriver(app, tmp_path) as driver:
        intake = get_runtime(app).intake
        intake.set_paused_agents(frozenset("a"))
        await driver.feed("a", 0, key="k")
        await driver.feed("b", 1, key="k")
        await until(lambda: intake.count_waiting_records()["b"] == 1)
        assert "of a[0]" in find_order_wait(intake, intake.inputs[Partition("b", 0)]).reason
        intake.set_paused_agents(frozenset())
        await driver.settle()
        assert driver.table("seen") == {"k": [0, 1]}


async def test_a_followed_table_is_loaded_first_and_then_read_as_of_each_record(tmp_path):
    shop = Shop()
    prices = shop.app.Table("prices")
    prices.follow(shop.topic("prices"))

    @shop.app.agent(shop.topic("sales"))
    async def sell(stream):
        async for _ in stream:
            await shop.out.send(value=prices["k"])

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, ("sales", 0), ("prices", 5))
        await feed(driver, ("prices", 10), ("prices", 20), *[("sales", s) for s in (9, 10, 21)])
        assert outputs(driver) == [5, 5, 10, 20]


@pytest.mark.parametrize(("order", "is_sorted"), [(None, True), ("arrival", False)])
async def test_a_repartition_is_sorted_for_a_ttl(tmp_path, order, is_sorted):
    shop, keys = Shop(2), []
    recent = shop.app.Table("recent", ttl=60)

    @shop.app.agent(shop.topic("a"), order=order)
    async def note(stream):
        async for event in stream.group_by(lambda _: "k", name="all").events():
            recent["k"] = event.value
            keys.append(int(event.idempotency_key().split("-")[-2]))
            assert event.log_offset == keys[-1]
            await shop.out.send(key="k", value=[event.value, len(event.headers)])

    async with TopologyDriver(shop.app, tmp_path) as driver:
        for n in range(6):
            await driver.feed("a", n, partition=n % 2, timestamp=START_S + n)
        await driver.settle()
        assert (outputs(driver) == [[n, 0] for n in range(6)]) == is_sorted
    assert (keys != [*range(6)]) == is_sorted, "idempotency keys have the offsets in Kafka"


@pytest.mark.parametrize("suffix", ["", "-timer"])
async def test_a_timer_fires_before_a_later_record_although_an_input_is_empty(tmp_path, suffix):
    shop = Shop()

    async def alarm(_, second):
        await shop.out.send(value=second)

    silent = shop.app.Timers("silent", on_due=alarm)

    async def watch(stream):
        async for event in stream.events():
            silent.set(event.key + suffix, event.timestamp + 300, event.value)

    for name in "ab":
        shop.app.agent(shop.topic(name), name=name)(watch)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, ("a", 0), ("a", 300), ("a", 601), ("a", 602))
        assert outputs(driver) == [300]


async def test_a_ttl_write_behind_a_wrong_clock_is_read_back(tmp_path, caplog):
    shop = Shop()
    counts = shop.app.Table("counts", default=int, ttl=300)

    @shop.app.agent(shop.topic("a"))
    async def count(stream):
        async for event in stream.events():
            counts[event.key] += 1
            await shop.out.send(value=counts[event.key])

    async with TopologyDriver(shop.app, tmp_path) as driver:
        await feed(driver, ("a", 900), key="wrong clock")
        await feed(driver, ("a", 0), ("a", 1), ("a", 2))
        assert outputs(driver) == [1, 1, 2, 3]
    assert "ttl_time_ahead" in caplog.text


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_deduplication_keeps_the_order_distant_records_and_tombstones(tmp_path, scope):
    shop, options = Shop(3), {"within": 60, "grace": 900, "scope": scope, "name": "a"}
    shop.app.agent(shop.app.deduplicate(shop.topic("a"), lambda s: s % 10, **options))(shop.append)
    async with TopologyDriver(shop.app, tmp_path) as driver:
        for second in (500, 3, 100, None, 110, 560, 1, 490, None, 2):
            await driver.feed("a", second, key="k", timestamp=START_S + (second or 0))
        await driver.settle()
        assert driver.table("seen") == {"k": [500, 3, 100, None, 560, 1, None, 2]}
