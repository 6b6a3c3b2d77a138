"""A position that a query returns is always accepted, and never gives an older value."""

from __future__ import annotations

from functools import partial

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
from simulation.advice.shop import Shop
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
    assert look_up(worker, "pay.de:0:1") == look_up(worker, "pay.de:1:0") == 503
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


SCENARIOS = {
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


@pytest.mark.long
def test_a_returned_position_is_accepted_and_monotonic():
    results = run_in_subprocesses(f"{__name__}:play", [*SCENARIOS])
    failed = [f"{n}: {e.message}" for n, e in results if isinstance(e, CrashedRunResult)]
    assert not failed, "\n".join(failed)
