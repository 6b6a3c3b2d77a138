"""Copies and new versions of an application whose former version was rescaled."""

from __future__ import annotations

import json
from functools import partial

import pytest

from onceflow.ids import Partition
from onceflow.output_name_suffix import SUFFIX_VARIABLE
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.rescales import STOPPED
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, Shop, balances, get_record_key, topic
from simulation.advice.upgrades import CUTOVER, FINISH
from simulation.suffixed_copies import into

SCENARIOS = {}
REJECTION = "from before the rescale remain in payments"


def before_and_after_finish(function):
    def play(shop, *, is_finished):
        shop.start()
        shop.pay()
        shop.stop()
        shop.run(STOPPED)
        upgrade(shop, is_finished=is_finished)
        function(shop)

    SCENARIOS[function.__name__] = partial(play, is_finished=False)
    SCENARIOS[f"{function.__name__}_after_finish"] = partial(play, is_finished=True)
    return function


def upgrade(shop, *, is_finished, pay=Shop.pay, **settings):
    old = shop.start()
    pay(shop)
    shop.deploy(balances, 2, upgrade_from="shop", **settings)
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.stop(old)
    if is_finished:
        shop.run(FINISH)
    shop.stop()
    shop.deploy(balances, 2, **settings)


def check(shop, version, code=0):
    shop.run("check MODULE:APP --no-probe -o json", code, on=shop.add_machine(version))
    return json.loads(shop.output)


def expect_rejection(shop, version):
    [ended] = shop.start(shop.add_machine(version)).exits
    assert (ended.code, REJECTION in str(ended.error)) == (2, True), ended
    shop.sleep(12)
    [failure] = [e for e in check(shop, version, 1)["findings"] if e["level"] == "failure"]
    assert REJECTION in failure["message"]


def expect_totals(shop, name="totals_b"):
    check(shop, 2)
    shop.start(shop.add_machine(2))
    shop.pay()
    shop.sleep(10)
    assert dict(shop.read(name)) == shop.expected, (shop.read(name), shop.worker.exits)
    shop.stop()


def repartitioned(app, *, is_in_agent):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")
    source = topic(app, "payments")

    def get_card(cents):
        return "all"

    async def book(stream):
        async for cents in stream.group_by(get_card, name="all") if is_in_agent else stream:
            balance["all"] += cents
            await totals.send(key="all", value=balance["all"])

    grouped = source if is_in_agent else app.group_by(source, get_card, name="all", partitions=2)
    app.agent(grouped, name="book")(book)


@before_and_after_finish
def no_table_is_rebuilt(shop):
    assert [e["level"] for e in check(shop, 2)["findings"] if e["check"] == "keys"] == ["ok"]
    with into(shop, "_b", 2):
        expect_rejection(shop, 2)
    shop.deploy(balances, 3)
    with into(shop, "_c", 3):
        expect_rejection(shop, 3)
    shop.deploy(balances, 3, upgrade_from="shop-v2", rebuild=["balance"])
    expect_rejection(shop, 3)


def batches(app):
    """Declare an agent whose ``group_by`` is not that of a stream."""
    balance = app.Table("balance", default=int)

    @app.agent(topic(app, "payments"), name="book")
    async def _(stream):
        async for card, cents in stream.items():
            balance[card] += cents or cents.group_by("card")


@before_and_after_finish
def another_group_by_is_no_repartition(shop):
    shop.deploy(batches, 2)
    with into(shop, "_b", 2):
        [ended] = shop.start(shop.add_machine(2)).exits
    assert REJECTION in str(ended.error)


@before_and_after_finish
def tables_are_carried_again(shop):
    shop.start()
    shop.deploy(balances, 3, upgrade_from="shop-v2")
    check(shop, 3)
    shop.start(shop.add_machine(3))
    shop.run(CUTOVER)
    shop.sleep(3)
    shop.expect_exact()


@before_and_after_finish
def a_savepoint_is_restored(shop):
    restore = save(shop)
    shop.pay(timestamp_ms=1)
    with into(shop, "_b", 2):
        shop.run(f"{restore} --into _b")
        expect_totals(shop)
    shop.try_to_run(FINISH, on=shop.add_machine(2))  # A restore requires it.
    shop.run(restore, on=shop.add_machine(2))
    expect_totals(shop, "totals")


@before_and_after_finish
def the_earlier_input_has_expired(shop):
    for partition, end in shop.find_ends().items():
        shop.kafka.delete_records(partition, end)
    shop.expected.clear()
    shop.pay()
    with into(shop, "_b", 2):
        expect_totals(shop)


@before_and_after_finish
def the_input_is_repartitioned(shop):
    for suffix, is_in_agent in (("_b", False), ("_c", True)):
        shop.deploy(partial(repartitioned, is_in_agent=is_in_agent), 2)
        with into(shop, suffix, 2):
            check(shop, 2)
            shop.start(shop.add_machine(2))
            shop.sleep(10)
            assert not shop.worker.exits, (suffix, shop.worker.exits)
            assert shop.read(f"totals{suffix}")[-1] == ("all", shop.expected.total())
            shop.stop()


def first_payments(app, *, is_in_agent, is_regrouped=False):
    """Count the first payments of all cards, which a key function recognizes with a table."""
    seen, totals = app.Table("seen", partitions=4), topic(app, "totals")
    count, source = app.Table("count", default=int), topic(app, "payments")
    if is_regrouped:
        source = app.group_by(source, get_record_key, name="card", partitions=4)

    def get_kind(cents):
        is_known, seen[card] = (card := get_record_key(cents)) in seen, True
        return "again" if is_known else "first"

    async def book(stream):
        grouped = stream.group_by(get_kind, name="kind", partitions=2) if is_in_agent else stream
        async for event in grouped.events():
            count[event.key] += 1
            await totals.send(key=event.key, value=count[event.key])

    if not is_in_agent:
        source = app.group_by(source, get_kind, name="kind", partitions=2)
    app.agent(source, name="book")(book)


@before_and_after_finish
def a_key_function_keeps_state(shop):
    for suffix, is_in_agent in (("_b", False), ("_c", True)):
        shop.deploy(partial(first_payments, is_in_agent=is_in_agent), 2)
        with into(shop, suffix, 2):
            [ended] = shop.start(shop.add_machine(2)).exits
            assert REJECTION in str(ended.error)
            shop.deploy(partial(first_payments, is_in_agent=is_in_agent, is_regrouped=True), 2)
            shop.start(shop.add_machine(2))
            shop.sleep(20)
            assert dict(shop.read(f"totals{suffix}"))["first"] == len(CARDS), shop.worker.exits
            shop.stop()


def regrouped(app, *, groupings, partitions=None):
    """Declare balances by card behind these ``group_by()`` calls, as names and counts."""
    balance, totals = app.Table("balance", default=int, partitions=partitions), topic(app, "totals")

    @app.agent(topic(app, "payments"), name="book")
    async def _(stream):
        for name, count in groupings:
            stream = stream.group_by(get_record_key, name=name, partitions=count)
        async for card, cents in stream.items():
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


def rebuild(shop, ignored=(), **options):
    settings = {"upgrade_from": "shop-v2", "rebuild": ["balance"], "ignore_diagnostics": ignored}
    shop.deploy(partial(regrouped, **options), 3, **settings)
    return shop.start(shop.add_machine(3))


def reject_two_rebuilds(shop):
    """Leave an empty changelog, and the input in a repartition topic with another count."""
    shop.start()
    shop.deploy(balances, 3, upgrade_from="shop-v2", rebuild=["balance"])
    expect_rejection(shop, 3)
    worker = rebuild(shop, ["partition_counts_differ"], groupings=[("a", 3)])
    shop.sleep(15)
    [ended] = worker.exits
    assert "after the present one" in str(ended.error), ended.error


def cut_over(shop):
    shop.sleep(10)
    shop.run(CUTOVER)
    shop.pay()
    shop.sleep(10)
    assert dict(shop.read("totals")) == shop.expected


@before_and_after_finish
def the_table_is_adapted(shop):
    reject_two_rebuilds(shop)
    options = {"groupings": [("a", 3)], "partitions": 3}
    shop.deploy(partial(regrouped, **options), 3, upgrade_from="shop-v2", rebuild=["balance"])
    assert "would not start" not in json.dumps(check(shop, 3))
    rebuild(shop, **options)
    cut_over(shop)


@before_and_after_finish
def a_second_group_by_is_added(shop):
    reject_two_rebuilds(shop)
    rebuild(shop, groupings=[("a", 3), ("b", 4)])
    cut_over(shop)


@before_and_after_finish
def the_group_by_is_replaced(shop):
    reject_two_rebuilds(shop)
    worker = rebuild(shop, groupings=[("b", 4)])
    shop.pay()
    shop.sleep(10)
    error = shop.run(CUTOVER, 4)
    assert "no longer reads" in error
    shop.stop(worker)
    shop.follow(error, "reset")
    rebuild(shop, groupings=[("b", 4)])
    cut_over(shop)


def grouped_by_the_app(app, *, name):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")

    @app.agent(app.group_by(topic(app, "payments"), get_record_key, name=name), name="book")
    async def _(stream):
        async for card, cents in stream.items():
            balance[card] += cents
            await totals.send(key=card, value=balance[card])


def upgrade_right_after_the_rescale(old_code, new_code, shop):
    """The new version starts before a worker of the old one has described the new counts."""
    shop.deploy(old_code)
    shop.start()
    shop.pay()
    shop.stop()
    shop.run(STOPPED)
    shop.deploy(new_code, 2, upgrade_from="shop")
    new = shop.start(shop.add_machine(2))
    shop.start(shop.add_machine(1))
    shop.sleep(10)
    assert not new.exits, new.exits
    shop.worker = new
    cut_over(shop)


for _name in "ab":  # With another name, the repartition topic has no counterpart to inherit from.
    SCENARIOS[f"stream_group_by_{_name}_inherits_the_count"] = partial(
        upgrade_right_after_the_rescale,
        partial(regrouped, groupings=[("a", None)]),
        partial(regrouped, groupings=[(_name, None)]),
    )
    SCENARIOS[f"app_group_by_{_name}_inherits_the_count"] = partial(
        upgrade_right_after_the_rescale,
        partial(grouped_by_the_app, name="a"),
        partial(grouped_by_the_app, name=_name),
    )


def another_partitioner_is_no_rescale(shop):
    def pay(shop):
        for card in CARDS:  # Each key is where murmur2 puts it with one or two partitions.
            where = {"partition": 0} if card < "card5" else {}
            shop.kafka.append("payments", card.encode(), b"1", **where)

    settings = {"ignore_diagnostics": ["record_key_elsewhere"]}
    shop.deploy(balances, **settings)
    upgrade(shop, is_finished=True, pay=pay, **settings)
    assert Partition("payments", 1) in shop.find_ends()
    with into(shop, "_b", 2):
        shop.start(shop.add_machine(2))
    assert dict(shop.read("totals_b")) == dict.fromkeys(CARDS, 1), shop.worker.exits


def the_plan_of_a_copy_acts_on_the_copy(shop):
    shop.start()
    shop.stop()
    shop.deploy(balances, 2, upgrade_from="shop", ignore_diagnostics=["copy_is_standby"])
    with into(shop, "_b", 2):
        commands = [e["command"][:3] for e in check(shop, 2)["plan"]["steps"] if e["command"]]
        assert commands == [["env", f"{SUFFIX_VARIABLE}=_b", "onceflow"]] * 3
        shop.run("check MODULE:APP --no-probe", on=shop.add_machine(2))
    assert "Deployment plan: blue/green upgrade" in shop.output


for _each in (another_partitioner_is_no_rescale, the_plan_of_a_copy_acts_on_the_copy):
    SCENARIOS[_each.__name__] = _each


def run_scenario(name: str) -> None:
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)

        def play():
            shop = Shop(simulation, patch)
            simulation.is_expected_exit = lambda ended: ended.code in (0, 2)
            SCENARIOS[name](shop)

        simulation.run(play)
        assert not simulation.problems, simulation.problems
