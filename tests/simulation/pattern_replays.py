"""Replays and audits a pattern whose topics join before a crash. The oracle is the output."""

from __future__ import annotations

import json
from functools import partial

import pytest

from onceflow.engine.tables.row_decoders import iter_key_encodings
from onceflow.environment import env
from onceflow.kafka.partitioner import partition_for
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import CARDS, Shop
from simulation.point_in_time_replays import HISTORY
from simulation.topic_patterns import JOIN_S, add_topic, balances

AUDIT = "audit MODULE:APP --last 1h"


def crash(shop):
    shop.worker.kill()
    shop.sleep(15)


def replay(shop, options):
    shop.run(f"replay MODULE:APP {options} -o json")
    rows = [json.loads(each) for each in shop.output.splitlines()]
    return sorted((each["key"], each["value"]) for each in rows if each.get("topic") == "totals")


def replay_across_a_restart(shop):
    shop.kafka.create_topic("pay-fr", 1)  # It is repartitioned, by an internal agent.
    shop.kafka.create_topic("pay-answers", 2)  # Its name looks internal.
    shop.kafka.append("pay-answers", b"card0", b"2")
    shop.sleep(JOIN_S)
    shop.pay("pay-de")
    from_s = int(env.time())
    before = len(shop.read("totals"))
    shop.sleep(1)
    shop.pay("pay-answers")
    crash(shop)
    # A replay of this card has only partition 0, which was empty at the start of the period.
    card = next(e for e in CARDS if not any(partition_for(k, 2) for k in iter_key_encodings(e)))
    wanted = [each for each in shop.read("totals")[before:] if each[0] == card]
    assert replay(shop, f"--at {from_s} --key {card}") == wanted != []
    shop.run(AUDIT, code=2)
    assert "commits not audited" in shop.output, shop.output

    shop.start()  # This worker has the internal agent from its start.
    shop.pay("pay-fr")
    shop.stop()
    assert replay(shop, f"--at {from_s} --for 1h") == sorted(shop.read("totals")[before:])
    shop.run(AUDIT)
    assert shop.output.strip().endswith("entries that differ: 0"), shop.output


def crash_before_the_first_checkpoint(shop):
    shop.start()
    shop.sleep(60)
    before = len(shop.read("totals"))
    shop.kafka.create_topic("pay-es", 2)
    shop.kafka.append("pay-es", b"card0", b"4")
    while len(shop.read("totals")) == before:
        shop.sleep(0.005)
    crash(shop)
    assert "pay-es[1]" in shop.run("replay MODULE:APP --last 1h", code=2)
    assert "Nothing was verified" in shop.run("audit MODULE:APP --last 1m", code=2)
    assert "entries that differ" not in shop.output, shop.output

    shop.start()
    for _ in range(2):
        shop.pay("pay-es")
    shop.stop()
    shop.run(AUDIT)
    assert shop.output.strip().endswith("entries that differ: 0"), shop.output


def play(shop):
    shop.deploy(partial(balances, pattern="pay-"), **HISTORY)
    add_topic(shop, "pay-de")
    shop.start()
    replay_across_a_restart(shop)
    crash_before_the_first_checkpoint(shop)


def run_seed(seed):
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        simulation.run(lambda: play(Shop(simulation, patch)))
        assert not simulation.problems, simulation.problems
