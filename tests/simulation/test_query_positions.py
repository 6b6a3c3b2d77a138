"""A query accepts the position of a response or a record, and never gives an older value."""

from __future__ import annotations

import asyncio
from functools import partial

import faust
import pytest

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import Unanswered
from onceflow.http.query_api import StateQuery
from onceflow.simulation.runner import (
    CrashedRunResult,
    run_in_subprocesses,
    temporary_run_directory,
)
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import Shop, get_record_key, topic
from simulation.topic_patterns import JOIN_S, RESET, balances

TENANTS = [f"pay.{'tenant' * 30}{number}" for number in range(8)]
ONE_PARTITION = {"topic_partitions": 1}


def prepare(shop, *names, **options):
    shop.kafka.delete_topic("payments")
    for name in names:
        shop.kafka.create_topic(name, 1)
    shop.deploy(partial(balances, **options), **ONE_PARTITION)
    return shop.start()


def pay(shop, name, times=1):
    for _ in range(times):
        shop.kafka.append(name, b"ann", b"1")
    shop.sleep(2)


def look_up(worker, after="", wait=2):
    """Return the result, or the status of the error."""

    async def call(app):
        try:
            return await app.tables["balance"].lookup("ann", after=after, wait=wait)
        except Unanswered as error:
            return error.status

    return worker.call(call, 30)


def scan(worker, after):
    query = StateQuery.parse("balance", None, {"after": after})
    return worker.call(lambda app: get_runtime(app).queries.execute(query), 30)


def expect_no_older_value(shop, change):
    """Let another worker take over and call ``change``, while the first still feels the owner."""
    first, second = shop.worker, shop.add_machine()
    runtime = first.runtime
    offsets = runtime.inbox.machine.committed_offsets
    first.pause()
    shop.start(second)
    shop.sleep(JOIN_S)
    change()
    found = look_up(second)

    async def ask_first(app):
        assert runtime.inbox.machine.committed_offsets == offsets, "it has noticed nothing"
        try:
            return (await app.tables["balance"].lookup("ann", after=found.after, wait=0)).value
        except Unanswered:
            return found.value

    first.resume()
    assert first.call(ask_first, 30) == found.value
    return found


def many_topics(shop, **options):
    worker = prepare(shop, *TENANTS, **options)
    for name in TENANTS:
        pay(shop, name)
    after = look_up(worker).after
    assert len(after) < 1300
    assert after.startswith(f"{TENANTS[-1]}:0:0,")
    assert look_up(worker, after, wait=0).value == len(TENANTS)
    assert scan(worker, after)["read"] == "weak"
    assert look_up(worker, f"{after},{TENANTS[0]}:0:1") == 503

    def change():
        pay(shop, TENANTS[-1])
        shop.stop()
        shop.start()  # The new instance does not know which topic has advanced last.

    found = expect_no_older_value(shop, change)
    assert found.value == len(TENANTS) + 1
    assert TENANTS[-1] not in found.after


def deleted_and_recreated(shop):
    worker = prepare(shop, "pay.de", "pay.fr")
    pay(shop, "pay.de")
    pay(shop, "pay.fr", 5)
    shop.sleep(JOIN_S)
    after = look_up(worker).after
    assert after == "pay.de:0:0,pay.fr:0:4"
    for change in (shop.kafka.delete_topic, partial(shop.kafka.create_topic, partitions=1)):
        change("pay.fr")
        assert look_up(worker, after, wait=25).value == 6, "it may have to rejoin first"
        shop.sleep(JOIN_S)
        assert look_up(worker, after, wait=0).value == 6
        assert [row["value"] for row in scan(worker, after)["rows"]] == [6]
    for name, value in (("pay.fr", 7), ("pay.it", 8)):
        if name not in shop.kafka.topics():
            shop.kafka.create_topic(name, 1)
        shop.kafka.append(name, b"ann", b"1")
        assert look_up(worker, f"{name}:0:0", wait=25).value == value, "it waits for the record"
    assert look_up(worker, "pay.de:0:1") == 503
    assert look_up(worker, "pay.de:1:0") == look_up(worker, "pay.de:-1:0") == 400
    assert look_up(worker, "misspelled:0:0") == 400


def all_topics_deleted(shop):
    prepare(shop, "pay.de")
    pay(shop, "pay.de")

    def change():
        pay(shop, "pay.de")
        shop.sleep(JOIN_S)
        shop.kafka.delete_topic("pay.de")
        shop.sleep(JOIN_S)

    assert expect_no_older_value(shop, change).value == 2


def named_topics_change(shop):
    worker = prepare(shop, "pay.de", "pay.fr", names=("pay.de", "pay.fr"))
    pay(shop, "pay.de", 3)
    pay(shop, "pay.fr", 3)
    after = look_up(worker).after
    shop.stop()
    shop.kafka.delete_topic("pay.de")
    shop.kafka.create_topic("pay.de", 1)
    shop.deploy(partial(balances, names=("pay.de",)), **ONE_PARTITION)
    shop.run(RESET)
    (worker.directory / "topics.json").unlink(missing_ok=True)
    shop.start()
    pay(shop, "pay.de")
    assert look_up(worker, after).value == 1


def write_and_read(shop, name, total, cents=1):
    """A query with the position of a new record must include it."""
    number, offset = shop.kafka.append(name, b"ann", b"%d" % cents)
    found = look_up(shop.worker, f"{name}:{number}:{offset}", wait=25)
    assert getattr(found, "value", found) == total, (found, total)
    return found


def forwarded_topic(shop):
    prepare(shop, "pay.de")
    write_and_read(shop, "pay.de", 1)
    shop.kafka.create_topic("pay.fr", 3)
    for total in (2, 3, 4):
        write_and_read(shop, "pay.fr", total)
    assert look_up(shop.worker, "pay.fr:3:0") == 400


def indirect(app, way, delay_s=0.0):  # noqa: C901 - one program for each way
    """Add up the payments, which reach the table through other topics."""
    balance, source = app.Table("balance", default=int), topic(app, "pay")
    checked, approved = topic(app, "checked"), topic(app, "approved")

    async def book(stream):
        async for key, cents in stream.items():
            await asyncio.sleep(delay_s)
            balance[key] += cents

    async def regroup(stream):
        async for key, cents in stream.group_by(get_record_key, name="card").items():
            balance[key] += cents

    async def check(stream):
        async for key, cents in stream.items():
            await checked.send(key=key, value=cents)

    async def approve(stream):
        async for key, cents in stream.items():
            await approved.send(key=key, value=cents)

    async def book_pairs(stream):
        async for key, (cents, _) in stream.items():
            balance[key] += cents

    match way:
        case "app.group_by":
            app.agent(app.group_by(source, get_record_key, name="card"))(book)
        case "sorted":
            app.agent(app.group_by(source, get_record_key, name="card"), order="time")(book)
        case "stream.group_by":
            app.agent(source)(regroup)
        case "deduplicate":
            unique = app.deduplicate(source, key=get_record_offset, within=60, name="once")
            app.agent(unique)(book)
        case "key order":
            app.agent(source, concurrency=4, in_order="key")(book)
        case "sends":
            app.agent(source)(check)
            app.agent(checked)(approve)
            app.agent(approved)(book)
        case "join" | "foreign key":
            left, right = app.Table("left").follow(source), app.Table("right").follow(checked)
            by = {"by": str} if way == "foreign key" else {}
            app.agent(left.join(right, how="left", **by))(book_pairs)


def get_record_offset(_value):
    return str(faust.current_event().message.offset)


def start_indirect(shop, way, **options):
    for name in ("pay", "checked", "approved"):
        shop.kafka.create_topic(name, 2)
    shop.deploy(partial(indirect, way=way, **options))
    return shop.start()


def through_other_topics(shop, way):
    worker = start_indirect(shop, way)
    for cents, total in ((1, 1), (2, 3), (3, 6)):
        found = write_and_read(shop, "pay", total, cents)
        assert look_up(worker, found.after, wait=0).value == total
    assert look_up(shop.worker, "pay:2:0") == 400
    if way == "foreign key":
        assert look_up(shop.worker, "checked:0:0") == 400


def steady_lag(shop):
    """Retries get a result, and a returned position does not wait for the lag."""
    worker = start_indirect(shop, "sends", delay_s=0.5)
    pay(shop, "pay", 19)
    after = "pay:{}:{}".format(*shop.kafka.append("pay", b"ann", b"1"))
    assert look_up(worker, after, wait=1) == 503
    assert look_up(worker, look_up(worker).after, wait=0).value < 20
    for _ in range(10):
        pay(shop, "pay", 6)
        found = look_up(worker, after, wait=1)
    assert found.value >= 20


def slow_reader(shop):
    """An agent that only reads the table delays no query."""

    def declare(app):
        balance, totals = app.Table("balance", default=int), topic(app, "totals")

        @app.agent(topic(app, "payments"))
        async def book(stream):
            async for key, cents in stream.items():
                balance[key] += cents
                await topic(app, "deposits").send(key=key, value=cents)

        @app.agent(topic(app, "deposits"), order="arrival")
        async def report(stream):
            async for key, cents in stream.items():
                await asyncio.sleep(0.5)
                if key in balance:
                    await totals.send(key=key, value=cents)

    shop.deploy(declare)
    worker = shop.start()
    pay(shop, "payments", 20)
    first = shop.kafka.records("payments")[0]
    assert look_up(worker, f"payments:{first.partition}:0", wait=0).value == 20


def call_on_the_way(shop, *, regroups=False):
    """An ``ahead=`` call does not wait for the topic of its own record."""

    def declare(app):
        balance, approved = app.Table("balance", default=int), topic(app, "approved")

        @app.agent(topic(app, "pay"))
        async def reserve(stream):
            async for event in stream.events():
                balance[event.key] += event.value
                position = f"pay:{event.message.partition}:{event.message.offset}"
                await topic(app, "checked").send(key=event.key, value=position)

        async def read_balance(position):
            return (await balance.lookup("ann", after=position)).value

        checked = topic(app, "checked")
        source = app.group_by(checked, get_record_key, name="card") if regroups else checked

        @app.agent(source, ahead=read_balance)
        async def approve(stream):
            async for _, reserved in stream:
                await approved.send(key="ann", value=reserved)

        @app.agent(approved)
        async def settle(stream):
            async for key, reserved in stream.items():
                balance[key] += 10 * reserved

    for name in ("pay", "checked", "approved"):
        shop.kafka.create_topic(name, 2)
    shop.deploy(declare)
    shop.start()
    write_and_read(shop, "pay", 11)


def stalled_check(shop):
    """A query does not wait for the check of another table's topic."""

    def declare(app):
        indirect(app, "sends", delay_s=5)
        totals = app.Table("totals", default=int)

        @app.agent(app.group_by(topic(app, "refunds"), get_record_key, name="card"))
        async def add(stream):
            async for key, cents in stream.items():
                totals[key] += cents

    async def ask_both(app):
        tails = get_runtime(app).queries._positions.effects._tails
        fetch = tails.fetch_end_offsets

        async def stall(positions):
            await asyncio.sleep(60 * any(each.topic == "approved" for each in positions))
            return await fetch(positions)

        tails.fetch_end_offsets = stall
        stalled = asyncio.create_task(app.tables["balance"].lookup("ann", after=paid, wait=20))
        await asyncio.sleep(2)
        refunded = "refunds:{}:{}".format(*shop.kafka.append("refunds", b"ann", b"1"))
        try:
            return (await app.tables["totals"].lookup("ann", after=refunded, wait=10)).value
        finally:
            stalled.cancel()

    for name in ("pay", "checked", "approved", "refunds"):
        shop.kafka.create_topic(name, 2)
    shop.deploy(declare)
    worker = shop.start()
    paid = "pay:{}:{}".format(*shop.kafka.append("pay", b"ann", b"1"))
    assert worker.call(ask_both, 60) == 1


WAYS = ["app.group_by", "sorted", "stream.group_by", "deduplicate", "key order", "sends"]
SCENARIOS = {
    **{way: partial(through_other_topics, way=way) for way in (*WAYS, "join", "foreign key")},
    "forwarded": forwarded_topic,
    "lag": steady_lag,
    "reader": slow_reader,
    "call": call_on_the_way,
    "regrouped call": partial(call_on_the_way, regroups=True),
    "stalled check": stalled_check,
    "pattern": many_topics,
    "list": partial(many_topics, names=TENANTS),
    "deleted": deleted_and_recreated,
    "all deleted": all_topics_deleted,
    "named": named_topics_change,
}


def play(name):
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        simulation.run(lambda: SCENARIOS[name](Shop(simulation, patch)))
        assert not simulation.problems, simulation.problems


def test_a_returned_position_is_accepted_and_monotonic():
    results = run_in_subprocesses(f"{__name__}:play", [*SCENARIOS])
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
