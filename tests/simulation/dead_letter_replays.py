"""Replays of dead letters, and the gauge of those that wait, for `test_dead_letter_replays`."""

from __future__ import annotations

import json
import re
import traceback
from functools import partial

import faust
import pytest

from onceflow.engine.runtime import waiting_dead_letters
from onceflow.engine.tables.deduplication_table import DeduplicationTable
from onceflow.errors import ConfigError
from onceflow.kafka.admin import KafkaAdmin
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
    """The command has chosen the old partitions, because it has not seen the rescale."""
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


@scenario()
def into_a_compacted_topic(shop):
    def replay(*flags, code):
        messages = shop.run(f"dlq replay MODULE:APP --all --output json {' '.join(flags)}", code)
        assert "payments is compacted" in messages, messages
        return [each["standing"] for each in json.loads(shop.output)["letters"]]

    def find_last_values():
        return dict(shop.read("payments"))

    shop.recreate("payments", **{"cleanup.policy": "compact"})
    shop.deploy(partial(stateless, accepts=lambda e: e.value > 0 or fail(e)))
    for key, value in (
        ("new", -1),
        ("last", 1),
        ("last", -2),
        ("same", -3),
        ("same", -3),
        ("new", 2),
    ):
        shop.kafka.append("payments", key.encode(), b"%d" % value, partition=0)
    shop.start()
    shop.stop()
    before = find_last_values()
    assert replay(code=1) == replay("--execute", code=1) == ["superseded", *["ready"] * 3]
    assert (find_last_values(), len(shop.read("payments"))) == (before, 9)
    assert replay("--execute --accept", code=0) == ["ready"]
    assert find_last_values() == {**before, "new": -1}


def read_gauge(shop, *workers):
    """Wait for the next count, and return what the alert would see."""
    shop.sleep(35)
    texts = [e.runtime.context.metrics.render_prometheus() for e in workers or [shop.worker]]
    found = re.findall(rb"^onceflow_dead_letters_waiting\S* (.*)", b"".join(texts), re.MULTILINE)
    return max(map(float, found), default=None)


@scenario()
def gauge_follows_replays_and_discards(shop):
    dead_letter_a_round(shop, plain)
    first, second = shop.start(), shop.start(shop.add_machine())
    assert read_gauge(shop, first, second) == 12
    shop.run("dlq list MODULE:APP --output json")
    ids = [each["id"] for each in json.loads(shop.output)["letters"]]
    shop.run(f"dlq replay MODULE:APP {ids[0]} {ids[1]} --execute")
    shop.run(f"dlq discard MODULE:APP {ids[1]} {ids[2]} {ids[3]} --execute")
    shop.run(f"dlq discard MODULE:APP {ids[4]}")
    shop.run(f"dlq discard MODULE:APP {ids[4]} 0:999 --execute", code=1)
    assert read_gauge(shop, first, second) == 8
    shop.stop(first)
    assert read_gauge(shop, second) == 8
    shop.stop(second)
    shop.start(first)
    assert read_gauge(shop) == 8
    shop.run(REPLAY)
    assert (read_gauge(shop), len(shop.read("totals"))) == (0, 22)
    shop.run(f"dlq replay MODULE:APP {ids[2]} --execute")
    assert (read_gauge(shop), len(shop.read("totals"))) == (0, 23)


@scenario()
def gauge_after_a_reset_and_a_restore(shop):
    dead_letter_a_round(shop, plain)
    restore = save(shop)
    shop.run(RESET)
    shop.start()
    assert read_gauge(shop) == 0
    shop.stop()
    shop.run(restore)
    shop.start()
    assert read_gauge(shop) == 12


@scenario()
def gauge_beyond_its_limit(shop):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(waiting_dead_letters, "WAITING_MAX", 5)
        dead_letter_a_round(shop, plain)
        shop.start()
        assert read_gauge(shop) == 5
        shop.kafka.append("shop-dead-letter", b"of another program", b"")
        shop.run(f"{REPLAY} --limit 10")
        assert read_gauge(shop) == 3
        shop.run("dlq discard MODULE:APP --all --execute")
        assert read_gauge(shop) == 0


@scenario()
def gauge_of_failures_in_shadow_mode(shop):
    old = shop.start()
    shop.pay()
    shop.deploy(partial(plain, accepts=lambda e: e.value != 10 or fail(e)), 2, after="shop")
    new = shop.start(shop.add_machine(2))
    assert (read_gauge(shop, old), read_gauge(shop, new)) == (0, 12)
    shop.run(f"{CUTOVER} --accept")
    assert read_gauge(shop, old, new) == 0


@scenario()
def gauge_without_the_acl(shop):
    describe, warnings = KafkaAdmin.describe_topics, []

    async def deny_receipts(admin, names):
        if "shop-dead-letter-replayed" in (names := [*names]):
            raise ConfigError("Kafka denied access to shop-dead-letter-replayed")
        return await describe(admin, names)

    shop.simulation.on_log.append(lambda record: warnings.append(record.getMessage()))
    shop.deploy(partial(plain, accepts=lambda e: e.value != 10 or fail(e)), strict=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(KafkaAdmin, "describe_topics", deny_receipts)
        patch.setattr(waiting_dead_letters, "_AFTER_FAILURE_S", 0)
        shop.start()
        assert read_gauge(shop) == 0
        shop.expected -= shop.pay()
        assert read_gauge(shop) is read_gauge(shop) is None
        shop.expect_exact()
        assert sum("dead_letters_not_counted" in each for each in warnings) == 1
    assert read_gauge(shop) == 12


@scenario(at_once=(False,), later=(True,))
def after_a_growth_and_a_reset(shop, is_later):
    """The operator gives up the state instead of rescaling it."""
    dead_letter_a_round(shop, plain)
    for number in range(10):
        shop.kafka.append("payments", b"other%d" % number, b"0")
    shop.kafka.add_partitions("payments", 4)
    shop.kafka.add_partitions("shop-balance-changelog", 4)
    shop.run(f"{RESET} --to latest")
    shop.expected.subtract(dict.fromkeys(CARDS, 10))
    if is_later:
        shop.start()
        shop.pay()
        shop.stop()
        shop.run(REPLAY, 1)  # The later payments are in the keys' new partitions.
    shop.run(REPLAY + " --accept superseded" * is_later)
    shop.start()
    shop.expect_exact()


@scenario()
def after_a_growth_that_too_few_keys_show(shop):
    dead_letter_a_round(shop, plain)
    shop.run(REPLAY.removesuffix(" --execute"))
    shop.kafka.add_partitions("payments", 4)
    shop.kafka.add_partitions("shop-balance-changelog", 4)
    shop.run(f"{RESET} --to latest")
    assert "with 2 partitions, but not with 4" in shop.run(REPLAY, 1)
    assert "misrouted" in shop.output
    shop.run(f"{REPLAY} --accept misrouted")
