"""Copies (``--into``), mostly of an application whose pattern also matches its outputs."""

from __future__ import annotations

import io
import json
import sys
from collections import Counter
from contextlib import contextmanager, redirect_stdout
from functools import partial
from types import SimpleNamespace

import pytest

from onceflow.engine.adapter.worker import print_inputs
from onceflow.engine.context.worker_context import get_stored_facts, offset_backup_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.values import KeyFormatRecord
from onceflow.output_name_suffix import INPUT_TOPICS_VARIABLE, SUFFIX_VARIABLE
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.rescales import STOPPED
from simulation.advice.restores import save
from simulation.advice.shop import Shop, balances, topic
from simulation.advice.upgrades import CUTOVER
from simulation.topic_patterns import JOIN_S, add_topic
from simulation.workers.actions import run_until_end

SCENARIOS = {}


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


def forward(app, *, names=(), is_computed=False):
    source = {} if names else {"pattern": "pay"}
    booked = None if is_computed else topic(app, "pay.booked")

    @app.agent(app.topic(*names, key_type=str, value_serializer="json", **source), name="forward")
    async def _(stream):
        async for card, cents in stream.items():
            await (booked or topic(app, "pay." + "BOOKED".lower())).send(key=card, value=cents)


@contextmanager
def into(shop, suffix, version=1):
    """Set the environment as ``--into`` does. No other worker may run meanwhile."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "MODULE", SimpleNamespace(APP=shop.make_app(version)))
        with redirect_stdout(io.StringIO()) as output:
            print_inputs("MODULE:APP")
        patch.setenv(INPUT_TOPICS_VARIABLE, output.getvalue().strip())
        patch.setenv(SUFFIX_VARIABLE, suffix)
        yield


def expect_forwarded(shop, suffix="", since=()):
    found = Counter()
    for card, cents in shop.read(f"pay.booked{suffix}"):
        found[card] += cents
    assert found == shop.expected - Counter(since), (suffix, found["card0"], shop.expected["card0"])


def run(shop, suffix="", version=1, since=()):
    shop.start(shop.add_machine(version))
    shop.sleep(JOIN_S)
    shop.stop()
    expect_forwarded(shop, suffix, since)


def run_copy(shop, suffix="_v2", version=1):
    with into(shop, suffix, version):
        run(shop, suffix, version)


@scenario
def original_and_copy(shop, version=1):
    run(shop, version=version)
    run_copy(shop, version=version)
    add_topic(shop, "pay.fr")
    run(shop, version=version)
    run_copy(shop, version=version)


@scenario
def a_computed_output(shop):
    shop.deploy(partial(forward, is_computed=True))
    original_and_copy(shop)


@scenario
def a_later_version(shop):
    shop.deploy(partial(forward, is_computed=True), 2)
    original_and_copy(shop, version=2)


@scenario
def a_copy_tries_the_next_version(shop):
    shop.deploy(forward, 2)
    run(shop)
    run_copy(shop, version=2)
    run(shop)


@scenario
def two_copies(shop):
    shop.deploy(partial(forward, is_computed=True))
    run(shop)
    run_copy(shop)
    run_copy(shop, "_v3")
    run_copy(shop)


@scenario
def the_original_has_named_topics(shop):
    shop.deploy(partial(forward, names=["payments", "pay.de"]))
    run(shop)
    shop.deploy(forward)
    run_copy(shop)


@scenario
def the_original_runs_on_faust(shop):
    shop.kafka.create_topic("pay.booked", 2)
    shop.kafka.append("pay.booked", b"card0", b"1")
    run_copy(shop)


def forward_to(app, *, output):
    booked = topic(app, output.format(app.conf))

    @app.agent(app.topic(pattern="pay|.*booked", key_type=str, value_serializer="json"), name="to")
    async def _(stream):
        async for card, cents in stream.items():
            await booked.send(key=card, value=cents)


def an_output_has_the_id(shop, output, version, names):
    shop.deploy(partial(forward_to, output=output), version)
    for suffix in ("", "_b", "_c", ""):
        with into(shop, suffix, version):
            shop.start(shop.add_machine(version))
            shop.sleep(JOIN_S)
            shop.stop()
    paid = sorted(shop.read("payments") + shop.read("pay.de"))
    for name in names.split():
        assert sorted(shop.read(name)) == paid, name


for _case in (
    ("{0.id}-booked", 1, "shop-booked shop_b-booked shop_c-booked"),
    ("{0.id}-booked", 2, "shop-v2-booked shop_b-v2-booked shop_c-v2-booked"),
    ("{0.name}-booked", 2, "shop-booked shop_b-booked_b shop_c-booked_c"),
    ("booked.{0.id}", 1, "booked.shop booked.shop_b_b booked.shop_c_c"),
):
    SCENARIOS[f"an_output_{_case[2].split()[1]}"] = partial(
        an_output_has_the_id, output=_case[0], version=_case[1], names=_case[2]
    )


@scenario
def an_application_with_a_longer_id_is_no_copy(shop):
    shop.kafka.create_topic(offset_backup_topic_name("shop-eu"), 1)
    add_topic(shop, "shop-eu-booked")
    shop.deploy(partial(forward_to, output="{0.id}-booked"))
    shop.start()
    shop.sleep(JOIN_S)
    paid = shop.read("payments") + shop.read("pay.de") + shop.read("shop-eu-booked")
    assert sorted(shop.read("shop-booked")) == sorted(paid)


@scenario
def a_bounded_copy(shop):
    run(shop)
    for name in ("pay.fr", "pay.it"):
        add_topic(shop, name)
        with into(shop, "_v2"):
            worker = shop.add_machine()
            worker.start()
            worker.restart_s = None
            assert run_until_end(shop.simulation, worker)
            shop.stop(worker)
        expect_forwarded(shop, "_v2")


@scenario
def a_restored_copy(shop):
    run(shop)
    restore, before = save(shop), Counter(shop.expected)
    add_topic(shop, "pay.fr")
    shop.pay("pay.de")
    with into(shop, "_v2"):
        shop.run(f"{restore} --into _v2")
        run(shop, "_v2", since=before)
    run(shop)


@scenario
def only_a_successor_inherits_the_key_format(shop):
    """A copy shares no state and no output topic with its original."""

    async def read_key_format(app):
        facts = get_stored_facts(app)
        return facts.has_quoted_keys, facts.has_converted_keys

    declare = partial(forward, names=["payments", "pay.de"])
    shop.deploy(declare)
    run(shop)
    record = kinds.KEY_FORMAT.encode(None, KeyFormatRecord(is_quoted=True, is_inherited=True))
    shop.kafka.append(offset_backup_topic_name("shop"), *record, partition=0)
    with into(shop, "_b"):
        assert shop.start(shop.add_machine()).call(read_key_format, 10) == (False, False)
        shop.stop()
    assert shop.start(shop.add_machine()).call(read_key_format, 10) == (True, True)
    shop.deploy(declare, 2, upgrade_from="shop")
    assert shop.start(shop.add_machine(2)).call(read_key_format, 10) == (True, True)


def _rescale(shop, version):
    shop.deploy(balances, version)
    shop.start(shop.add_machine(version))
    shop.pay()
    shop.stop()
    shop.run(STOPPED)
    shop.start()
    shop.stop()


def _expect_totals_of_copy(shop, version):
    shop.start(shop.add_machine(version))
    shop.pay()
    shop.sleep(10)
    expected = {card: cents - 100 for card, cents in shop.expected.items()}  # without pay.de
    assert dict(shop.read("totals_b")) == expected, (shop.read("totals_b"), shop.worker.exits)


def _restore_copy(shop, version):
    restore = save(shop)
    with into(shop, "_b", version):
        shop.run(f"{restore} --into _b")
        _expect_totals_of_copy(shop, version)


@scenario
def a_restored_copy_of_a_rescaled_application(shop):
    _rescale(shop, 1)
    _restore_copy(shop, 1)


@scenario
def a_copy_cannot_rebuild_from_before_a_rescale(shop):
    _rescale(shop, 2)
    with into(shop, "_b", 2):
        assert "from before the rescale remain in payments" in _read_rejection(shop)
    _restore_copy(shop, 2)


def _check(shop, version, code=0):
    shop.run("check MODULE:APP --no-probe -o json", code, on=shop.add_machine(version))
    return json.loads(shop.output)["findings"]


@scenario
def the_key_check_knows_the_rescale_of_the_original(shop):
    _rescale(shop, 1)
    with into(shop, "_b"):
        assert [e["level"] for e in _check(shop, 1, code=1) if e["check"] == "keys"] == ["ok"]


@scenario
def the_key_check_knows_the_rescale_of_the_predecessor(shop):
    _rescale(shop, 1)
    shop.deploy(balances, 2, upgrade_from="shop")
    assert [e["level"] for e in _check(shop, 2) if e["check"] == "keys"] == ["ok"]


def a_copy_does_not_become_a_standby(shop, setting):
    shop.deploy(balances)
    shop.start()
    shop.deploy(balances, 2, **{setting: "shop"})
    with into(shop, "_b", 2):
        [failure] = [e for e in _check(shop, 2, code=1) if e["level"] == "failure"]
        assert "would make it the standby of shop" in failure["message"]
        assert "would make it the standby of shop" in _read_rejection(shop)
        shop.deploy(balances, 2)
        _expect_totals_of_copy(shop, 2)


def a_copy_may_replace_its_original(shop, setting):
    def list_advice():
        return [e["level"] for e in _check(shop, 2) if e["subject"] == "copy_is_standby"]

    shop.deploy(balances)
    shop.start()
    settings = {"strict": True, "web_enabled": False, setting: "shop"}
    shop.deploy(balances, 2, ignore_diagnostics=["copy_is_standby"], **settings)
    paths = shop.simulation.scheduler.paths
    with into(shop, "_b", 2):
        assert list_advice() == []
        shop.start(shop.add_machine(2))
        shop.stop()
        shop.deploy(balances, 2, **settings)
        assert list_advice() == ["warning"]
        logged = paths["log.copy_is_standby"]
        shop.start(shop.add_machine(2))
        shop.pay()
        assert not shop.worker.exits
        assert not shop.read("totals_b")
        assert "a cutover ends the output of shop." in shop.run(CUTOVER, 4)
        shop.run(f"{CUTOVER} --accept moved_output")
        before = shop.read("totals")
        shop.stop()
        _expect_totals_of_copy(shop, 2)
        assert (shop.read("totals"), list_advice()) == (before, [])
    assert paths["log.copy_is_standby"] == logged + 1


for _setting in ("upgrade_from", "after"):
    SCENARIOS[f"a_copy_with_{_setting}"] = partial(
        a_copy_may_replace_its_original, setting=_setting
    )
    SCENARIOS[f"a_refused_copy_with_{_setting}"] = partial(
        a_copy_does_not_become_a_standby, setting=_setting
    )


def _read_rejection(shop):
    shop.simulation.is_expected_exit = lambda ended: ended.code in (0, 2)
    [ended] = shop.start(shop.add_machine(2)).exits
    shop.sleep(12)
    assert "onceflow savepoint restore --into" in str(ended.error), ended
    return str(ended.error)


def run_scenario(name: str) -> None:
    def play():
        shop = Shop(simulation, patch)
        simulation.is_expected_exit = lambda ended: not ended.code
        shop.deploy(forward)
        shop.pay()
        add_topic(shop, "pay.de")
        SCENARIOS[name](shop)

    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        simulation.run(play)
        assert not simulation.problems, simulation.problems
