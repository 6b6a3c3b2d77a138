"""Scripted scenarios in which a slow agent reads the partition of another agent's poison pill.

They run with the default timeouts.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

NUMBERS = range(100)
POISON_PILL = 90
SLOW_S = 0.5
"""The slow agent's time per record. Half of all records take longer than a commit waits."""
PATIENCE_S = 400


def _make_app(batch_size: int) -> Any:
    app = onceflow.App(APP_ID, topic_partitions=1, on_error="dead_letter")
    source, fast_out, slow_out = app.topic("a"), app.topic("fast"), app.topic("slow")

    @app.agent(source)
    async def fast(stream):
        async for numbers in stream.take(batch_size, within=0.1):
            for number in numbers:
                await fast_out.send(value=number)
            if POISON_PILL in numbers:
                raise ValueError("a poison pill")

    @app.agent(source)
    async def slow(stream):
        async for number in stream:
            await asyncio.sleep(SLOW_S)
            await slow_out.send(value=number)

    return app


def _run(simulation: Simulation, batch_size: int) -> None:
    kafka = simulation.kafka
    for topic in ("a", "fast", "slow"):
        kafka.create_topic(topic, 1)
    for number in NUMBERS:
        kafka.append("a", None, b"%d" % number)
    simulation.add_worker(partial(_make_app, batch_size)).start()
    if not simulation.wait_until(lambda: not kafka.lag(APP_ID, ["a"]), PATIENCE_S):
        simulation.report_problem("stalled", f"{kafka.lag(APP_ID, ['a'])} records wait")
        return
    wanted = {
        "fast": [number for number in NUMBERS if number != POISON_PILL],
        "slow": [*NUMBERS],
        f"{APP_ID}-dead-letter": [POISON_PILL],
    }
    for topic, numbers in wanted.items():
        found = [json.loads(each.value) for each in kafka.records(topic)]
        for problem in compare(topic, found, numbers):
            simulation.report_problem(*problem)


def slow_reader_before_a_failed_batch(simulation: Simulation) -> None:
    """The many records before a small failed batch must be committed first."""
    _run(simulation, 10)


def slow_reader_of_a_failed_batch(simulation: Simulation) -> None:
    """A large batch is bisected, and each part is processed in a transaction of its own."""
    _run(simulation, len(NUMBERS))


SLOW_READER_SCENARIOS = {
    each.__name__: each
    for each in (slow_reader_before_a_failed_batch, slow_reader_of_a_failed_batch)
}
