"""What a worker says while the target of a Kafka sink is down, for `test_sink_messages`."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import Kafka
from simulation.advice.shop import Shop, topic
from simulation.workers.kafka_sink import TARGET


def _declare(app):
    @app.agent(topic(app, "payments"), sink=[Kafka(TARGET, topic="ledger")])
    async def export(stream):
        async for cents in stream:
            yield cents


def _stop_target(shop):
    target, logged = shop.simulation.add_cluster(TARGET), []
    target.create_topic("ledger", 1)
    shop.simulation.on_log.append(lambda record: logged.append(record.getMessage()))
    shop.deploy(_declare)
    health = shop.start().runtime.context.health
    target.network.stop_broker()
    shop.pay()
    shop.sleep(50)
    reasons = health.check_readiness().document["reasons"]
    target.network.start_broker()
    return reasons, [each for each in logged if each.startswith("participant_unavailable")]


def play(seed: int):
    """Return the reasons of the readiness check, and the log lines about the sink."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(seed, directory)
        return simulation.run(lambda: _stop_target(Shop(simulation, patch)))
