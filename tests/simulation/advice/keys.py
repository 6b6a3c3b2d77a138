"""The remedies of the errors about misplaced keys, on topics with 4 partitions instead of 2."""

from __future__ import annotations

import json
import sqlite3
from contextlib import closing
from functools import partial

from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.sinks import SQLite
from simulation.advice.shop import CARDS, follows, get_record_key, topic

CHECK = "check MODULE:APP --no-probe --output json"


def prepare(shop, declare):
    shop.simulation.is_expected_exit = lambda ended: ended.code == 2
    for name in ("orders", "top-ups"):
        shop.kafka.create_topic(name, 4, {"retention.ms": "-1"})
    shop.deploy(declare)


def send(shop, name, get_key, partitioner="murmur2"):
    for card in CARDS:
        key = get_key(card).encode()
        partition = PARTITIONERS[partitioner](key, 4)
        shop.kafka.append(name, key, json.dumps(card).encode(), partition=partition)
    shop.sleep(3)


def order(shop):
    send(shop, "orders", "order of {}".format)


def read_refusal(shop, diagnostic):
    shop.wait(lambda: shop.worker.process is None)
    error = str(shop.worker.exits[-1].error)
    assert diagnostic in error, error
    shop.sleep(12)
    return error


def read_plan(shop):
    """Return the method of the deployment plan, and the commands of its required steps."""
    code, _ = shop.try_to_run(CHECK)
    plan = json.loads(shop.output)["plan"]
    assert code == (plan["method"] == "rebuild"), "the check fails if a start would be refused"
    steps = [each for each in plan["steps"] if each["command"] and not each["is_optional"]]
    return plan["method"], [each["command"][1] for each in steps]


def expect_counts(shop, count):
    """Start the worker, which must count from 1 to ``count`` for each card."""
    before = len(shop.read("totals"))
    shop.start()
    shop.sleep(20)
    expected = [(card, n + 1) for card in sorted(CARDS) for n in range(count)]
    assert sorted(shop.read("totals")[before:]) == expected, shop.worker.exits[-1:]


def counter(app, *, grouped=True, top_ups=None):
    counts, totals = app.Table("counts", default=int), topic(app, "totals")

    async def count(stream):
        async for card in stream:
            counts[card] += 1
            await totals.send(key=card, value=counts[card])

    async def count_by_card(stream):
        async for card in stream.group_by(str, name="card"):
            counts[card] += 1
            await totals.send(key=card, value=counts[card])

    app.agent(topic(app, "orders"), name="count")(count_by_card if grouped else count)
    if top_ups == "grouped":
        app.agent(app.group_by(topic(app, "top-ups"), get_record_key, name="k"), name="add")(count)
    elif top_ups:
        app.agent(topic(app, "top-ups"), name="add")(count)


@follows()
def group_by_before_an_empty_table(shop):
    prepare(shop, partial(counter, grouped=False))
    order(shop)
    shop.start()
    read_refusal(shop, "table_key_split")
    shop.deploy(counter)
    assert read_plan(shop) == ("stop_and_start", ["worker"])
    expect_counts(shop, 1)


def refuse_after_right_keys(shop):
    prepare(shop, partial(counter, grouped=False))
    shop.start()
    send(shop, "orders", str)
    order(shop)
    return read_refusal(shop, "table_key_split")


@follows()
def group_by_before_a_table_with_entries(shop):
    error = refuse_after_right_keys(shop)
    shop.deploy(counter)
    assert read_plan(shop) == ("rebuild", ["reset", "worker"])
    shop.follow(error, "reset")
    expect_counts(shop, 2)


@follows()
def cutover_from_a_refused_version(shop):
    refuse_after_right_keys(shop)
    old = shop.worker
    shop.deploy(counter, 2, upgrade_from="shop", rebuild=["counts"])
    shop.start(shop.add_machine(2))
    error = shop.run("upgrade cutover MODULE:APP --execute --wait 10", 1)
    shop.stop()
    assert "The upgrade is abandoned" in shop.follow(error, "--abandon")
    shop.deploy(counter)
    shop.worker = old
    shop.follow(error, "reset")
    expect_counts(shop, 2)


@follows()
def group_by_beside_another_input_of_the_table(shop):
    prepare(shop, partial(counter, top_ups="direct"))
    send(shop, "top-ups", str)
    order(shop)
    assert read_plan(shop) == ("first_start", ["worker"])
    expect_counts(shop, 2)


@follows()
def group_by_beside_an_input_with_crc32(shop):
    prepare(shop, partial(counter, top_ups="direct"))
    shop.start()
    send(shop, "top-ups", str, "crc32")
    shop.sleep(10)
    order(shop)
    error = read_refusal(shop, "the producers of top-ups partition keys with crc32")
    shop.deploy(partial(counter, top_ups="grouped"))
    assert read_plan(shop) == ("rebuild", ["reset", "worker"])
    assert "a group_by() of the record key instead of the record key" in shop.output
    shop.follow(error, "reset")
    expect_counts(shop, 2)


@follows()
def group_by_before_an_upsert_sink(shop):
    path = shop.simulation.directory / "rows.db"

    def store(app, *, grouped):
        orders = topic(app, "orders")
        sink = SQLite(str(path), table="cards", key=["card"], create_table={"card": "TEXT"})

        @app.agent(app.group_by(orders, str, name="card") if grouped else orders, sink=[sink])
        async def copy(stream):
            async for card in stream:
                yield {"card": card}

    prepare(shop, partial(store, grouped=False))
    send(shop, "orders", str)
    order(shop)
    shop.start()
    read_refusal(shop, "sink_key_split")
    shop.deploy(partial(store, grouped=True))
    shop.run(CHECK)
    shop.start()
    shop.sleep(20)
    with closing(sqlite3.connect(path)) as database:
        assert {card for (card,) in database.execute("SELECT card FROM cards")} == {*CARDS}
    assert shop.worker.process is not None


@follows()
def group_by_in_a_concurrent_agent(shop):
    def declare(app):
        @app.agent(topic(app, "orders"), name="count", concurrency=2)
        async def count(stream):
            async for _ in stream.group_by(str, name="card"):
                pass

    prepare(shop, declare)
    assert shop.try_to_run(CHECK)[0] != 0
    assert "The agent count has a concurrency above 1" in shop.output
    shop.start()
    assert "app.group_by(" in read_refusal(shop, "The agent count has a concurrency above 1")
