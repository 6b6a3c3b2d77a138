"""Agents and timers that send outside the transaction, for `test_at_least_once`."""

from __future__ import annotations

import json
from functools import partial
from random import Random

import onceflow
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation

ORDERS = 30
FAULTS = (FaultKind.KILL, FaultKind.PAUSE)


def _make_app(origin):
    # The records stay in the producer's queue for longer than a commit interval.
    app = onceflow.App("shop", topic_partitions=2, session_timeout_ms=6000, producer_linger=2)
    copies = app.topic("copies", value_type=int)

    async def copy(number, _=None):
        await copies.send(value=number, delivery="at_least_once")

    timers = app.Timers("timers", on_due=copy, per_partition=True) if origin == "timer" else None

    @app.agent(app.topic("orders", value_type=int), ahead=copy if origin == "ahead" else None)
    async def take(stream):
        async for event in stream.events():
            if origin == "agent":
                await copy(event.value)
            elif origin == "timer" and event.value < ORDERS:
                timers.set(event.value, at=event.timestamp + 0.5)

    return app


def _feed(simulation):
    for number in range(ORDERS + 1):
        time_ms = int(START_WALL_S - 100 + number) * 1000
        simulation.kafka.append("orders", b"k", b"%d" % number, timestamp_ms=time_ms)
        simulation.sleep(1)


def _run(simulation, seed, origin):
    rng = Random(seed)
    for topic in ("orders", "copies"):
        simulation.kafka.create_topic(topic, 2)
    workers = rng.choice((1, 2))
    for _ in range(workers):
        simulation.add_worker(partial(_make_app, origin)).start()
    feeder = simulation.spawn(partial(_feed, simulation), "input")
    inject_faults(simulation, draw_faults(rng, workers, ORDERS, FAULTS), [])
    feeder.join()
    simulation.wait_until(
        lambda: simulation.problems or not simulation.kafka.lag("shop", ["orders"]), 200
    )
    simulation.sleep(10)


def play(request: list) -> dict:
    """Run ``[seed, origin of the sends]``, and return the missing copies and the problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(request[0], directory)
        simulation.run(partial(_run, simulation, *request))
    copies = {json.loads(each.value) for each in simulation.kafka.records("copies")}
    problems = [detail for _, detail in simulation.problems]
    return {"missing": sorted({*range(ORDERS)} - copies), "problems": problems}
