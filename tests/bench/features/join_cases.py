"""Joins, and agents that read the tables of another topic."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import faust

from bench.features.case import Case, Order, Program, Run, Stream, feed_order
from onceflow.testing import TopologyDriver

RIGHT = "right"


async def feed_both_sides(driver: TopologyDriver, order: Order) -> None:
    await feed_order(driver, order)
    await feed_order(driver, order, RIGHT)


def feed_right_once_per_key(run: Run) -> Callable[[TopologyDriver, Order], Awaitable[None]]:
    async def feed(driver: TopologyDriver, order: Order) -> None:
        await feed_order(driver, order)
        if order.number < len(run.counts):
            await driver.feed(
                RIGHT, {"name": order.key}, key=order.key, timestamp=order.timestamp_s
            )

    return feed


def join_tables(run: Run, by: Callable[[dict[str, Any]], str] | None = None) -> Program:
    left = run.app.Table("left").follow(run.source)
    right = run.app.Table("right").follow(run.topic(RIGHT))
    pairs: dict[str, Any] = {}
    run.call_per_record(left.join(right, by=by), pairs.__setitem__)
    expected = {
        order.key: (order.value, {"name": by(order.value) if by else order.key})
        for order in run.orders
    }
    return Program(
        lambda _: {key: tuple(pair) for key, pair in pairs.items()} == expected,
        feed_right_once_per_key(run),
    )


def join_intervals(run: Run) -> Program:
    joined = run.app.join(run.source, run.topic(RIGHT), within=(0, 0), grace=3_600)
    pairs: list[tuple[int, int]] = []
    run.call_per_record(joined, lambda _, pair: pairs.append((pair[0]["id"], pair[1]["id"])))
    expected = [(order.number, order.number) for order in run.orders]
    return Program(lambda _: sorted(pairs) == expected, feed_both_sides)


def join_intervals_in_batches(run: Run) -> Program:
    joined = run.app.join(run.source, run.topic(RIGHT), within=(0, 0), grace=3_600)
    sizes: list[int] = []

    @run.app.agent(joined.at_once())
    async def count(stream: Stream) -> None:
        async for batch in stream.batches():
            sizes.append(len(batch))  # noqa: PERF401 - the stream never ends

    return Program(lambda _: sum(sizes) == len(run.orders), feed_both_sides)


def read_versions(run: Run) -> Program:
    table = run.app.Table("t", history=86_400).follow(run.source)
    found: dict[int, Any] = {}

    def read_previous(key: str, value: dict[str, Any]) -> None:
        found[value["id"]] = table[key].at(faust.current_event().timestamp - 0.005)

    run.call_per_record(run.topic(RIGHT), read_previous, after=[table], wait=5)
    previous = [None] * len(run.counts) + [order.value for order in run.orders]
    expected = {order.number: previous[order.number] for order in run.orders}
    return Program(lambda _: found == expected, feed_both_sides)


def enrich(run: Run, *, is_global: bool) -> Program:
    declare = run.app.GlobalTable if is_global else run.app.Table
    table = declare("t").follow(run.topic(RIGHT))
    names: dict[int, str] = {}

    def read(key: str, value: dict[str, Any]) -> None:
        names[value["id"]] = table[value["customer"] if is_global else key]["name"]

    async def fill_table(driver: TopologyDriver) -> None:
        for key in run.counts:
            await driver.feed(
                RIGHT, {"name": key}, key=key, timestamp=run.orders[0].timestamp_s - 1
            )

    run.call_per_record(run.source, read)
    expected = {
        order.number: order.value["customer"] if is_global else order.key for order in run.orders
    }
    return Program(lambda _: names == expected, prepare=fill_table)


def follow_topic(run: Run, *, is_global: bool) -> Program:
    (run.app.GlobalTable if is_global else run.app.Table)("t").follow(run.source)
    return Program(lambda driver: driver.table("t") == {o.key: o.value for o in run.orders})


def look_up(run: Run) -> Program:
    table = run.app.Table("t").follow(run.topic(RIGHT))
    names: dict[int, str] = {}

    async def find_customer(value: dict[str, Any]) -> str:
        return (await table.lookup(value["customer"])).value["name"]

    async def fill_table(driver: TopologyDriver) -> None:
        for key in run.counts:
            await driver.feed(RIGHT, {"name": key}, key=key)

    def note(_: str, pair: tuple[dict[str, Any], str]) -> None:
        names[pair[0]["id"]] = pair[1]

    run.call_per_record(run.source, note, ahead=find_customer, at_once=50)
    expected = {order.number: order.value["customer"] for order in run.orders}
    return Program(lambda _: names == expected, prepare=fill_table)


# A commit sends one result per key. With no key twice in a commit, both sizes have one per record.
_TABLE_JOIN = Case("table_join", "a join of two tables", join_tables, records_per_commit=200)

CASES = (
    _TABLE_JOIN,
    _TABLE_JOIN.vary("foreign_key_join", "a foreign-key join", by=lambda value: value["customer"]),
    _TABLE_JOIN.vary("foreign_key_join_popular", "the same, one foreign key", by=lambda _: "k0"),
    *Case("interval_join", "an interval join", join_intervals).with_hot(),
    Case("interval_join_batches", "an interval join with at_once()", join_intervals_in_batches),
    *Case("versioned", "reading a versioned table", read_versions).with_hot(),
    Case("follow", "a table that follows a topic", partial(follow_topic, is_global=False)),
    Case("follow_read", "reading such a table", partial(enrich, is_global=False)),
    Case("global_follow", "a global table", partial(follow_topic, is_global=True)),
    Case("global_read", "reading a global table", partial(enrich, is_global=True)),
    Case("lookup", "lookup() in an ahead= function", look_up),
)
