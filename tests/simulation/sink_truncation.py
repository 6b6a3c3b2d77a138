"""Losses in the target topic of a Kafka sink, for `test_sink_truncation`."""

from __future__ import annotations

import pytest

from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import Kafka
from simulation.advice.shop import Shop, topic
from simulation.workers.kafka_sink import TARGET

PARTS = 20
"""The records per payment: more per transaction than the sink samples."""


def _declare(app):
    @app.agent(topic(app, "payments"), sink=[Kafka(TARGET, topic="ledger", name="ledger")])
    async def export(stream):
        async for card, cents in stream.items():
            yield [f"{card} {cents} {n}" for n in range(PARTS)]


def _lose_records(shop, name):
    target = shop.simulation.add_cluster(TARGET)
    target.create_topic("ledger", 1)

    def count_missing():
        polls = read_to_end(ClientConfig(TARGET), Partition("ledger", 0))
        values = {each for runs, _ in polls for run in runs for each in run.values}
        return PARTS * len(shop.read("payments")) - len(values)

    shop.deploy(_declare, strict=True)
    diagnostics = shop.start().runtime.context.diagnostics
    shop.pay()
    shop.pay()
    if name != "intact":
        target.truncate(Partition("ledger", 0), target.records("ledger")[12 * PARTS].offset)
    for _ in range(0 if name == "idle" else 3):
        shop.pay()
    shop.sleep(40)
    assert not shop.worker.exits
    missing = count_missing()
    shop.stop()
    shop.run("outbox resume MODULE:APP --offset 0=0 --offset 1=0 --execute")
    assert not shop.start().runtime.context.diagnostics.found
    assert count_missing() == 0
    return missing, [each.selector for each in diagnostics.found]


def play(name: str):
    """Return the number of missing records before the remedy, and the advice."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: _lose_records(Shop(simulation, patch), name))
