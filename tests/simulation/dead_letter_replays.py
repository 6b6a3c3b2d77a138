"""Dead letters that are replayed after keys have moved, for `test_dead_letter_replays`."""

from __future__ import annotations

import traceback
from functools import partial

import faust
import pytest

from onceflow.engine.tables.deduplication_table import DeduplicationTable
from onceflow.kafka.partitioner import PARTITIONERS
from onceflow.operate.dlq import redrive
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.refusals import RESET
from simulation.advice.restores import save
from simulation.advice.shop import CARDS, Shop, balances, fail, topic
from simulation.advice.upgrades import CUTOVER

REPLAY = "dlq replay MODULE:APP --all --execute"
STOPPED = "--producers-stopped"
KEYED = {"concurrency": 4, "in_order": "key"}
SCENARIOS = {}


def scenario(**variants):
    """Register a scenario once for each of its named arguments."""

    def register(function):
        for name, arguments in (variants or {"": ()}).items():
            SCENARIOS[f"{function.__name__} {name}".strip()] = function, arguments
        return function

    return register


def play(name: str) -> str:
    """Run the scenario with this name, and describe its failure; "" if it passes."""
    function, arguments = SCENARIOS[name]
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        try:
            simulation.run(lambda: function(Shop(simulation, patch), *arguments))
        except AssertionError:
            return traceback.format_exc(-4)
        return " ".join(map(str, simulation.problems))


def plain(app, accepts=lambda _: True, **options):
    balances(app, accepts=accepts, on_error="dead_letter", **options)


keyed = partial(plain, **KEYED)


def behind(repartition, app, accepts=lambda _: True):
    balance, totals = app.Table("balance", default=int), topic(app, "totals")

    @app.agent(repartition(app, topic(app, "payments")), name="book", on_error="dead_letter")
    async def book(stream):
        async for event in stream.events():
            accepts(event)
            balance[event.key] += event.value
            await totals.send(key=event.key, value=balance[event.key])


def _get_key(_value=None):
    return faust.current_event().key


grouped = partial(behind, lambda app, source: app.group_by(source, _get_key, name="card"))
unique = partial(
    behind,
    lambda app, source: app.deduplicate(
        source, key=lambda cents: f"{_get_key()} {cents}", within=86_400, name="unique"
    ),
)


def dead_letter_a_round(shop, declare, **settings):
    """Book one round of payments, dead-letter the next one, and deploy the fix."""
    shop.deploy(partial(declare, accepts=lambda e: e.value != 100 or fail(e)), **settings)
    shop.start()
    shop.pay()
    shop.pay()
    shop.stop()
    assert len(shop.kafka.records("shop-dead-letter")) == len(CARDS)
    shop.deploy(declare, **settings)


def rescale(shop, count, *flags):
    tables = shop.make_app(1).tables
    same = " ".join(f"--record-key {each}=same" for each in tables if "finished" not in each)
    return shop.run(f"rescale MODULE:APP payments={count} --execute {same} {' '.join(flags)}")


def expect_each_payment_once(shop):
    shop.start()
    shop.sleep(5)
    shop.expect_exact()
    assert len(totals := shop.read("totals")) == len({*totals}) == 3 * len(CARDS), totals


@scenario(
    input=(plain, 4),
    key_order=(keyed, 4),
    key_order_shuffled=(keyed, 3),
    group_by=(grouped, 4),
    deduplicate=(unique, 3),
)
def after_a_rescale(shop, declare, count):
    dead_letter_a_round(shop, declare)
    rescale(shop, count, STOPPED)
    shop.run(REPLAY)
    expect_each_payment_once(shop)
    assert len(shop.read("payments")) == (4 if declare is plain else 3) * len(CARDS)


@scenario(split=(4,), shuffle=(3,))
def while_the_state_moves(shop, count):
    """The command has chosen the old partitions, as that of 0.5.0 always does."""
    dead_letter_a_round(shop, keyed)
    rescale(shop, count, STOPPED)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(redrive, "find_destination", lambda _placements, source, _key: source)
        shop.run(REPLAY)
    expect_each_payment_once(shop)


@scenario(input=(plain, 4), key_order=(keyed, 4), key_order_shuffled=(keyed, 3))
def between_growth_and_rescale(shop, declare, count):
    dead_letter_a_round(shop, declare)
    shop.kafka.add_partitions("payments", count)
    shop.run(REPLAY)
    if "is complete" not in rescale(shop, count, STOPPED):
        shop.start()
        shop.stop()
        rescale(shop, count, STOPPED)
    expect_each_payment_once(shop)


@scenario()
def while_a_split_settles(shop):
    dead_letter_a_round(shop, keyed)
    rescale(shop, 4)
    shop.run(REPLAY)
    shop.start()
    shop.stop()
    rescale(shop, 4, STOPPED)
    expect_each_payment_once(shop)


@scenario(input=(plain,), key_order=(keyed,), group_by=(grouped,))
def after_a_rescale_and_a_cutover(shop, declare):
    dead_letter_a_round(shop, declare)
    rescale(shop, 4, STOPPED)
    shop.start()

    def declare_rescaled(app):
        app.conf.topic_partitions = 4
        declare(app)

    shop.deploy(declare_rescaled, 2, upgrade_from="shop")
    shop.start(shop.add_machine(2))
    shop.run(CUTOVER)
    shop.run(f"{REPLAY} --of shop")
    shop.sleep(5)
    shop.expect_exact()


@scenario()
def after_a_rescale_and_a_restore(shop):
    dead_letter_a_round(shop, keyed)
    rescale(shop, 4, STOPPED)
    shop.start()
    shop.stop()
    shop.run(save(shop))
    shop.run(REPLAY)
    expect_each_payment_once(shop)


@scenario()
def after_a_rescale_and_a_reset(shop):
    dead_letter_a_round(shop, keyed)
    rescale(shop, 4, STOPPED)
    shop.run(f"{RESET} --to latest")
    shop.expected.subtract(dict.fromkeys(CARDS, 10))
    shop.run(REPLAY)
    expect_each_payment_once(shop)


def stateless(app, accepts=lambda _: True, **options):
    @app.agent(topic(app, "payments"), name="book", on_error="dead_letter", **options)
    async def book(stream):
        async for event in stream.events():
            accepts(event)


@scenario(
    murmur2=(PARTITIONERS["murmur2"], {}),
    crc32=(PARTITIONERS["crc32"], {}),
    custom=(lambda key, _count: len(key) % 2, {}),
    key_order=(PARTITIONERS["murmur2"], KEYED),
)
def after_a_growth(shop, partitioner, options):
    keys = [None, *(each.encode() for each in CARDS)]

    def send(value, count):
        for key in keys:
            number = 1 if key is None else partitioner(key, count)
            shop.kafka.append("payments", key, value, partition=number)
        shop.sleep(15)

    def locate(records):
        return {each.key: each.partition for each in records}

    shop.deploy(partial(stateless, accepts=lambda e: e.value != 1 or fail(e), **options))
    shop.start()
    send(b"1", 2)
    shop.kafka.add_partitions("payments", 3)
    send(b"2", 3)
    shop.stop()
    shop.run(REPLAY)
    records = shop.kafka.records("shop-book-pending-repartition" if options else "payments")
    copies = [each for each in records if "onceflow-replay-of" in dict(each.headers or ())]
    assert len(copies) == len(keys)
    assert locate(copies) == locate(each for each in records if each.value == b"2")


@scenario()
def between_the_steps_of_deduplicate(shop):
    shop.deploy(unique, on_error="dead_letter")
    shop.start()
    shop.pay()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeduplicationTable, "check_record", lambda _table, event, *_: fail(event))
        shop.pay()
        shop.stop()
    rescale(shop, 4, STOPPED)
    shop.run(REPLAY)
    expect_each_payment_once(shop)
