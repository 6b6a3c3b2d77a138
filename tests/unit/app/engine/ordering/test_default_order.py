"""Without any option, a backlog gives the results of processing its records in time order."""

from __future__ import annotations

import asyncio
import json
import operator
import sqlite3
import time
from contextlib import closing, nullcontext

import pytest

import onceflow
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError
from onceflow.sinks import PostgreSQL, SQLite
from onceflow.testing import TopologyDriver

START_S = int(time.time()) // 60 * 60 - 86_400


def create_app(*topics, partitions=2, **settings):
    app = onceflow.App("shop", topic_partitions=partitions, web_enabled=False, **settings)
    return app, *[app.topic(each, key_type=str, value_serializer="json") for each in topics]


async def feed_across_partitions(driver, topic, count):
    for n in range(count):
        await driver.feed(topic, {"user": "ann", "n": n}, partition=n % 2, timestamp=START_S + n)
    await driver.settle()


def read_values(driver):
    return [json.loads(each.value) for each in driver.outputs("out")]


def read_rows(path):
    with closing(sqlite3.connect(path)) as database:
        return dict(database.execute("select id, value from latest"))


def create_upsert_sink(path):
    return SQLite(path, table="latest", key="id", create_table={"id": "text", "value": "integer"})


@pytest.mark.parametrize("route", ["group_by", "through", "send"])
@pytest.mark.parametrize(
    ("setting", "order", "is_ordered"),
    [
        ("auto", None, True),
        ("auto", "arrival", False),
        ("arrival", None, False),
        ("arrival", "time", True),
    ],
)
async def test_a_table_gets_its_records_in_order(tmp_path, route, setting, order, is_ordered):
    app, orders, by_user = create_app("orders", "by-user", order=setting)
    seen = app.Table("seen", default=list)

    async def forward(stream):
        async for value in stream:
            await by_user.send(key=value["user"], value=value)

    async def append(stream):
        async for user, value in stream.items():
            seen[user] = [*seen[user], value["n"]]

    async def regroup(stream):
        await append(stream.group_by("user", name="user"))

    async def pass_through(stream):
        await append(stream.group_by("user", name="user", topic=app.topic("own", key_type=str)))

    if route == "send":
        app.agent(orders)(forward)
        app.agent(by_user, order=order)(append)
    else:
        app.agent(orders, order=order)(regroup if route == "group_by" else pass_through)
    async with TopologyDriver(app, tmp_path) as driver:
        await feed_across_partitions(driver, "orders", 8)
        found = driver.table("seen")["ann"]
        assert (sorted(found), found == sorted(found)) == ([*range(8)], is_ordered)
        assert not get_runtime(app).graph.order.sorted_streams or order == "time"


async def test_an_agent_without_state_waits_for_nothing(tmp_path):
    app, orders, out = create_app("orders", "out")

    @app.agent(orders)
    async def forward(stream):
        async for value in stream.group_by("user", name="user"):
            await out.send(key="ann", value=value["n"])

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_across_partitions(driver, "orders", 2)
        runtime = get_runtime(app)
        assert not runtime.graph.order.sorted_topics
        assert not runtime.context.topology.has_watermarks


async def test_sessions_end_where_their_last_record_is(tmp_path):
    app, clicks, out = create_app("clicks", "out")

    async def report(key, count):
        await out.send(key=key[0], value=count)

    visits = app.Table("visits", default=int, on_window_close=report).session(
        gap=1800, grace=60, merge=operator.add
    )

    @app.agent(clicks)
    async def count(stream):
        async for user, click in stream.group_by("user", name="user").items():
            visits[user] += 1
            if click["n"] % 3 == 2:
                visits[user].close()

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_across_partitions(driver, "clicks", 12)
        assert (read_values(driver), driver.advice) == ([3] * 4, [])


async def test_an_upsert_behind_group_by_ends_with_the_newest_row(tmp_path):
    app, orders = create_app("orders")

    @app.agent(orders, sink=[create_upsert_sink(tmp_path / "db")])
    async def store(stream):
        async for user, value in stream.group_by("user", name="user").items():
            yield {"id": user, "value": value["n"]}

    async with TopologyDriver(app, tmp_path / "state", sinks="real") as driver:
        await feed_across_partitions(driver, "orders", 7)
        await driver.finish()
    assert read_rows(tmp_path / "db") == {"ann": 6}


async def test_agents_that_share_an_upsert_sink_take_turns(tmp_path):
    app, created, updated = create_app("created", "updated", partitions=1)
    sink = create_upsert_sink(tmp_path / "db")

    async def store(stream):
        async for key, value in stream.items():
            await asyncio.sleep(0.002 * (value == 1))
            yield {"id": key, "value": value}

    for topic in (created, updated):
        app.agent(topic, name=topic.get_topic_name(), sink=[sink])(store)
    async with TopologyDriver(app, tmp_path / "state", sinks="real") as driver:
        for key in "abcde":
            await driver.feed("created", 1, key=key)
            await driver.feed("updated", 2, key=key)
        await driver.finish()
    assert read_rows(tmp_path / "db") == dict.fromkeys("abcde", 2)


@pytest.mark.parametrize(("database", "merged"), [("eu", {"a", "b"}), ("us", set())])
def test_upserts_take_turns_only_within_one_database(database, merged):
    app, a, b = create_app("a", "b")

    async def store(stream):
        async for row in stream:
            yield row

    for topic, name, delivery in (a, "eu", {}), (b, database, {"delivery": "outbox"}):
        agent, dsn = topic.get_topic_name(), f"postgresql://db.example.com/{name}"
        sink = PostgreSQL(dsn, table="latest", key="id", name=agent, **delivery)
        app.agent(topic, name=agent, sink=[sink])(store)
    assert get_runtime(app).graph.order.merged_topics == merged


async def test_the_writers_of_a_global_table_take_turns(tmp_path):
    app, a, b, out = create_app("a", "b", "out")
    totals = app.GlobalTable("totals", default=int)

    async def add(stream):
        async for key, n in stream.items():
            totals[key] += n
            await out.send(key=key, value=totals[key])

    for topic in (a, b):
        app.agent(topic, name=topic.get_topic_name())(add)
    async with TopologyDriver(app, tmp_path) as driver:
        for n in range(6):
            await driver.feed("ab"[n % 2], n, key="k", timestamp=START_S + n)
        await driver.settle()
        assert read_values(driver) == [0, 1, 3, 6, 10, 15]


async def test_agents_that_share_an_input_and_an_output_take_turns(tmp_path):
    app, events, out = create_app("events", "out", partitions=1)

    @app.agent(events)
    async def even(stream):
        async for n in stream:
            if n % 2 == 0:
                await asyncio.sleep(0.002)
                await out.send(key="k", value=n)

    @app.agent(events)
    async def odd(stream):
        async for n in stream:
            if n % 2:
                await out.send(key="k", value=n)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("events", [("k", n) for n in range(10)])
        await driver.settle()
        assert read_values(driver) == [*range(10)]


@pytest.mark.parametrize("order", [None, "time"])
@pytest.mark.parametrize("is_versioned", [False, True])
async def test_a_followed_topic_with_a_second_reader_is_no_cycle(tmp_path, order, is_versioned):
    app, changes, usage, rated, out = create_app("plans", "usage", "rated", "out")
    plans = app.Table("plans", **{"history": 86_400} if is_versioned else {}).follow(changes)
    quota = app.Table("quota", default=int)

    @app.agent(usage, after=[plans] * is_versioned, order=order)
    async def rate(stream):
        async for account, units in stream.items():
            price = plans[account].value() if is_versioned else plans[account]
            await rated.send(key=account, value=units * price)

    @app.agent(changes, order=order)
    async def refill(stream):
        async for account, _ in stream.items():  # noqa: PERF102 - not a dict
            quota[account] = 100

    @app.agent(rated, order=order)
    async def draw(stream):
        async for account, cents in stream.items():
            quota[account] -= cents
            await out.send(key=account, value=quota[account])

    async with TopologyDriver(app, tmp_path) as driver:
        for price in range(1, 6):
            await driver.feed("plans", price, key="ann", timestamp=START_S + 60 * price)
            for second in (0, 30):
                await driver.feed("usage", 1, key="ann", timestamp=START_S + 60 * price + second)
            if price == 1:
                await driver.settle()
        await driver.settle()
        assert read_values(driver) == [100 - n * price for price in range(1, 6) for n in (1, 2)]


@pytest.mark.parametrize("fills_window", [False, True])
async def test_a_window_closes_before_a_later_record_reads_its_result(tmp_path, fills_window):
    app, orders, queries, out = create_app("orders", "queries", "out", partitions=1)
    totals = app.Table("totals", default=int)

    def add(key, count):
        totals[key[0]] += count

    minutes = app.Table("minutes", default=int, on_window_close=add).tumbling(60, grace=10)

    @app.agent(orders)
    async def count(stream):
        async for key, _ in stream.items():  # noqa: PERF102 - not a dict
            minutes[key] += 1

    async def answer(stream):
        async for key, _ in stream.items():  # noqa: PERF102 - not a dict
            await out.send(key=key, value=totals[key])

    async def count_and_answer(stream):
        async for key, _ in stream.items():  # noqa: PERF102 - not a dict
            minutes[key] += 0
            await out.send(key=key, value=totals[key])

    app.agent(queries)(count_and_answer if fills_window else answer)
    async with TopologyDriver(app, tmp_path) as driver:
        for topic, second in ("orders", 1), ("orders", 2), ("queries", 69), ("queries", 71):
            await driver.feed(topic, 0, key="k", timestamp=START_S + second)
        await driver.settle()
        assert (read_values(driver), driver.advice) == ([0, 2], [])


async def test_an_agent_may_ask_one_that_waits_for_its_sends(tmp_path):
    app, orders, payments, questions, out = create_app("orders", "payments", "questions", "out")
    balances = app.Table("balances", default=int)

    @app.agent(payments)
    async def credit(stream):
        async for key, cents in stream.items():
            balances[key] += cents

    @app.agent(questions)
    async def answer(stream):
        async for key, _ in stream.items():  # noqa: PERF102 - not a dict
            yield key in balances

    @app.agent(orders)
    async def order(stream):
        async for key, cents in stream.items():
            await payments.send(key=key, value=cents)
            await out.send(key=key, value=await answer.ask(0, key=key, delivery="at_least_once"))

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("questions", 0, key="k")
        await driver.feed_many("orders", [("k", 5)] * 3)
        await driver.settle()
        assert (len(read_values(driver)), driver.table("balances")) == (3, {"k": 15})


async def test_a_cycle_of_repartitions_ends(tmp_path):
    app, start = create_app("start")
    seen = app.Table("seen", default=int)

    @app.agent(start)
    async def count_down(stream):
        async for user, value in stream.group_by("user", name="user").items():
            seen[user] += 1
            if value["n"]:
                await count_down.send(value=value | {"n": value["n"] - 1})

    async with TopologyDriver(app, tmp_path) as driver:
        await feed_across_partitions(driver, "start", 4)
        assert driver.table("seen") == {"ann": 10}


async def test_a_sender_that_is_switched_off_holds_nothing_back(tmp_path):
    app, orders, returns, by_user = create_app("orders", "returns", "by-user")
    seen = app.Table("seen", default=int)

    def add_sender(topic, *, is_on):
        @app.agent(topic, name=topic.get_topic_name())
        async def forward(stream):
            if is_on:
                async for value in stream:
                    await by_user.send(key=value["user"], value=value)

    add_sender(orders, is_on=True)
    add_sender(returns, is_on=False)

    @app.agent(by_user)
    async def count(stream):
        async for user, _ in stream.items():  # noqa: PERF102 - not a dict
            seen[user] += 1

    async with TopologyDriver(app, tmp_path, settle_s=1) as driver:
        await driver.feed("returns", {"user": "ann"}, partition=0, timestamp=START_S - 1)
        with pytest.raises(TimeoutError, match=r"Records left: returns\[0\]: 1\."):
            await feed_across_partitions(driver, "orders", 4)
        assert driver.table("seen") == {"ann": 4}


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_a_hidden_send_is_refused_if_newer_records_have_not_waited(tmp_path, is_overtaken):
    app, charges, checked, top_ups = create_app("charges", "checked", "top-ups", partitions=1)
    seen = app.Table("seen", default=list)

    @app.agent(charges)
    async def check(stream):
        async for topic, value in stream:
            await app.send(topic, key="ann", value=value)

    async def append(stream):
        async for user, value in stream.items():
            seen[user] = [*seen[user], value]

    for topic in (checked, top_ups):
        app.agent(topic, name=topic.get_topic_name())(append)
    refusal = pytest.raises(ConfigError, match=r"order_not_kept.*uses= with checked")
    with refusal if is_overtaken else nullcontext():
        async with TopologyDriver(app, tmp_path, settle_s=1 if is_overtaken else 30) as driver:
            intake = get_runtime(app).intake
            intake.set_paused_agents(frozenset([check.name] * is_overtaken))
            await driver.feed("charges", ["checked", 1], timestamp=START_S + 1)
            await driver.feed("top-ups", 2, key="ann", timestamp=START_S + 2)
            if is_overtaken:
                with pytest.raises(TimeoutError, match=r"Records left: charges\[0\]: 1\."):
                    await driver.settle()
                intake.set_paused_agents(frozenset())
            await driver.settle()
            assert driver.table("seen") == {"ann": [1, 2]}
    assert len(driver.outputs("checked")) == (not is_overtaken)
