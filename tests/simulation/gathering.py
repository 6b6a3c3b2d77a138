"""Live input with and without gathering, for `test_gathering`."""

from __future__ import annotations

import asyncio
import json
import statistics
from functools import partial
from itertools import pairwise
from random import Random

import onceflow
from onceflow.environment import env
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

STEP_S = 0.005


def _make_app(case, seen_s):
    app = onceflow.App("shop", topic_partitions=1, **case["settings"])
    copies = app.topic("copies", value_type=int)
    options = {"delivery": "at_least_once"} if case.get("at_least_once") else {}

    @app.agent(app.topic("orders", value_type=int))
    async def copy(stream):
        async for number in stream:
            seen_s[number] = env.monotonic()
            if "work_s" in case:
                await asyncio.sleep(case["work_s"])
            await copies.send(value=number, **options)

    return app


def _run(simulation, case, found):
    kafka, rng, seen_s, sent_s, latencies_s = simulation.kafka, Random(1), {}, [], []
    for topic in ("orders", "copies"):
        kafka.create_topic(topic, 1)
    simulation.add_worker(partial(_make_app, case, seen_s)).start()
    kafka.append("orders", b"k", b"-1")
    simulation.wait_until(lambda: kafka.records("copies"), 60)
    clock, steps = simulation.scheduler, round(case["seconds"] / STEP_S)
    for step in range(steps + 300):
        if step < steps and rng.random() < case["per_s"] * STEP_S:
            kafka.append("orders", b"k", b"%d" % len(sent_s))
            sent_s.append(clock.now)
        copied = len(kafka.records("copies")) - 1
        latencies_s += [clock.now - each for each in sent_s[len(latencies_s) : copied]]
        simulation.sleep(STEP_S)
    copies = [json.loads(each.value) for each in kafka.records("copies")]
    waits_s = [seen_s[number] - each for number, each in enumerate(sent_s)]
    found |= {
        "is_exact": copies == [*range(-1, len(sent_s))],
        "run_records": len(seen_s) / sum(b - a > STEP_S / 2 for a, b in pairwise(seen_s.values())),
        "latency_ms": statistics.median(latencies_s) * 1000,
        "longest_wait_ms": (max(waits_s) - min(waits_s)) * 1000,
    }


def play(case: dict) -> dict:
    """Return the records per run, the latency of the output, and the longest wait of an agent."""
    found = {}
    with temporary_run_directory() as directory:
        simulation = Simulation(1, directory)
        simulation.run(partial(_run, simulation, case, found))
    return found | {"problems": [detail for _, detail in simulation.problems]}
