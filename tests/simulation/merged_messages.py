"""Rows reach a lake in merged outbox messages; for `test_merged_messages`."""

from __future__ import annotations

import asyncio
from random import Random

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.environment import env
from onceflow.kafka.admin import set_topic_configs
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import BatchPolicy
from simulation.rebuilds import Upgrade
from simulation.workers.lake import SimulatedLake

KEYS, ROWS = 5, 90
_OUTBOX = "shop-outbox-outbox"


def _declare(app, lake, shape):
    payments, failing = app.topic("payments", value_serializer="json"), {17, 44}

    def build_rows(_, number):
        yield {"number": number, "text": Random(number).randbytes(500).hex()}
        if number in failing:
            failing.remove(number)
            raise ConnectionError("a single failure, after the row was added")

    async def copy(stream):
        async for number in stream:
            if shape == "key_order":
                await asyncio.sleep(number % 3 / 100)
            for row in build_rows(None, number):
                yield row

    async def set_timers(stream):
        async for number in stream:
            timers.set(f"{number:03}", at=env.time(), value=number)

    if shape == "callback":
        timers = app.Timers("timers", on_due=build_rows, clock="wall", sink=[lake.sink()])
        app.agent(payments)(set_timers)
    else:
        options = {"in_order": "key", "concurrency": 4} if shape == "key_order" else {}
        app.agent(payments, sink=[lake.sink()], **options)(copy)


def _run(simulation, shape, story):
    upgrade = Upgrade(simulation)
    lake = SimulatedLake(simulation.scheduler, BatchPolicy(1), mishap_share=0)
    records = [(f"k{n % KEYS}", n) for n in range(ROWS)]
    upgrade.start(1, _declare, lake=lake, shape=shape)
    upgrade.send(*records[:30])
    if story == "carry":
        upgrade.start(2, _declare, {"upgrade_from": "shop"}, lake=lake, shape=shape)
    elif story == "rebuild":
        upgrade.start(2, _declare, lake=lake, shape=shape)
    else:
        lowered = {_OUTBOX: {"max.message.bytes": "4000"}}
        upgrade.workers[1].call(
            lambda app: set_topic_configs(get_runtime(app).clients.admin, lowered), 10
        )
    upgrade.send(*records[30:60])
    if 2 in upgrade.workers:
        assert upgrade.switch() == "switched"
    upgrade.send(*records[60:])
    simulation.wait_until(lambda: len(lake.rows) >= ROWS, 60)
    simulation.sleep(2)
    outboxes = [each for each in upgrade.kafka.topics() if each.endswith("-outbox")]
    messages = sum(len(upgrade.kafka.records(each)) for each in outboxes)
    return {"numbers": [each["number"] for each in lake.rows], "messages": messages}


def play(case: str) -> dict:
    """Play "<shape of the agent> <story>"."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        found = simulation.run(lambda: _run(simulation, *case.split()))
    return (found or {}) | {"problems": [detail for _, detail in simulation.problems]}
