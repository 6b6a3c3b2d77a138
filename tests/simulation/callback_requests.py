"""Timers that ask an agent of their own application, for `test_callback_requests`."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from random import Random

import onceflow
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.scheduler import START_WALL_S
from onceflow.simulation.simulation import Simulation

ORDERS = 12
FAULTS = (FaultKind.KILL, FaultKind.PAUSE)


def _make_app(behavior):
    app = onceflow.App("shop", topic_partitions=2, session_timeout_ms=6000)
    results = app.topic("results", value_type=int)
    counts = app.Table("counts", default=int, per_partition=True)

    @app.agent(app.topic("requests", value_type=int), transient=())
    async def double(stream):
        async for number in stream:
            if behavior == "writes":
                counts["requests"] += 1
            yield 2 * number
            await asyncio.sleep(3600 if behavior == "hangs" else 0.05)

    async def ask(number, _):
        await results.send(value=await double.ask(number, delivery="at_least_once"))

    timers = app.Timers("timers", on_due=ask, per_partition=True)

    @app.agent(app.topic("orders", value_type=int))
    async def remind(stream):
        async for event in stream.events():
            if event.value < ORDERS:
                timers.set(event.value, at=event.timestamp + 0.5)

    return app


def _feed(simulation, pause_s):
    for number in range(ORDERS + 1):
        time_ms = int(START_WALL_S - 100 + number) * 1000
        simulation.kafka.append("orders", b"k", b"%d" % number, timestamp_ms=time_ms)
        simulation.sleep(pause_s)


def _run(simulation, seed, behavior):
    def note_stall(record):
        if record.getMessage().startswith("stands_still"):
            simulation.report_problem("stall", "the worker waits and alerts")

    rng = Random(seed)
    if behavior == "hangs":
        simulation.on_log.append(note_stall)
    for topic in ("orders", "requests", "results"):
        simulation.kafka.create_topic(topic, 2)
    workers = rng.choice((1, 2)) if behavior == "reads" else 1
    for _ in range(workers):
        simulation.add_worker(partial(_make_app, behavior)).start()
    # The timers of a backlog fire between records, and those of live input before commits.
    feeder = simulation.spawn(partial(_feed, simulation, seed % 2), "input")
    if behavior == "reads":
        inject_faults(simulation, draw_faults(rng, workers, ORDERS, FAULTS), [])
    feeder.join()
    simulation.wait_until(
        lambda: simulation.problems or not simulation.kafka.lag("shop", ["orders", "requests"]), 600
    )
    simulation.sleep(10)


def play(request: list) -> dict:
    """Run ``[seed, behavior of the answering agent]``, and return the results and problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(request[0], directory)
        simulation.run(partial(_run, simulation, *request))
    results = sorted(json.loads(each.value) for each in simulation.kafka.records("results"))
    return {"results": results, "problems": [detail for _, detail in simulation.problems]}
