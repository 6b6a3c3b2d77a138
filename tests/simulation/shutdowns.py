"""Shutdowns in which Faust does not drain the consumer first, for `test_shutdowns`."""

from __future__ import annotations

import asyncio

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 20


def _make_app(agent_options, **settings):
    app = onceflow.App("shop", topic_partitions=2, **settings)
    receipts = app.topic("receipts", value_serializer="json")

    @app.agent(app.topic("payments", value_serializer="json"), **agent_options)
    async def confirm(stream):
        async for number in stream:
            await asyncio.sleep(0.05)
            await receipts.send(value=number)

    @app.agent(app.channel())
    async def clean_up_slowly(stream):
        try:
            async for _ in stream:
                pass
        finally:
            await asyncio.gather(asyncio.sleep(2), return_exceptions=True)

    return app


def _stop_and_restart(simulation, is_due, agent_options, **settings):
    kafka = simulation.kafka
    kafka.create_topic("payments", 2)
    kafka.create_topic("receipts", 1)
    for number in range(RECORDS):
        kafka.append("payments", b"%d" % number, b"%d" % number)
    worker = simulation.add_worker(lambda: _make_app(agent_options, **settings))
    worker.start()
    while not (worker.runtime and is_due(worker.runtime)):
        simulation.sleep(0.0005)
    worker.stop()
    simulation.sleep(30)
    return {
        "exit_codes": [each.code for each in worker.exits],
        "receipts": sorted(int(each.value) for each in kafka.records("receipts")),
    }


def _is_joining(runtime):
    return runtime.intake.poll is not None


def while_joining(simulation):
    return _stop_and_restart(simulation, _is_joining, {})


def while_joining_with_isolated_partitions(simulation):
    return _stop_and_restart(simulation, _is_joining, {"isolated_partitions": True})


def without_stream_wait_empty(simulation):
    def is_processing(_runtime):
        return simulation.kafka.records("receipts")

    return _stop_and_restart(simulation, is_processing, {}, stream_wait_empty=False)


def play(name: str) -> dict:
    """Run the scenario with this name."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: globals()[name](simulation))
