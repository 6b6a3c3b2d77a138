"""Restarts a worker while a sorted topic holds a record of a pattern, for `test_held_sources`."""

from __future__ import annotations

import json
import time
from functools import partial

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

ROUNDS = 4


def _make_app(*, has_early_window):
    app = onceflow.App("billing", topic_partitions=1, web_enabled=False)
    options = {"key_type": str, "value_serializer": "json"}
    checked, seen = app.topic("checked", **options), app.topic("seen", **options)
    counts = app.Table("counts", default=int).tumbling(60, grace=5)

    async def forward(stream):
        async for key, number in stream.items():
            await checked.send(key=key, value=number)

    async def count_and_forward(stream):
        async for key, number in stream.items():
            attempts[key] += 1
            await checked.send(key=key, value=number)

    if has_early_window:
        attempts = app.Table("attempts", default=int).tumbling(60, grace=5)
    check = count_and_forward if has_early_window else forward
    app.agent(app.topic(pattern="usage-", **options), name="check")(check)

    @app.agent(checked, order="time")
    async def count(stream):
        async for key, number in stream.items():
            counts[key] += 1
            await seen.send(key=key, value=number)

    return app


def _restart_between_disordered_records(simulation, stop, *, has_early_window):
    kafka = simulation.kafka
    kafka.create_topic("usage-acme", 1)
    worker = simulation.add_worker(partial(_make_app, has_early_window=has_early_window))
    worker.start()
    for number in range(0, 2 * ROUNDS, 2):
        simulation.sleep(20.25)  # Each round meets another phase of the pattern's scans.
        at_ms = round(time.time() * 1000)
        kafka.append("usage-acme", b"ann", b"%d" % number, timestamp_ms=at_ms)
        simulation.sleep(0.3)
        getattr(worker, stop)()
        simulation.wait_until(lambda: not worker.process, 60)
        kafka.append("usage-acme", b"ann", b"%d" % (number + 1), timestamp_ms=at_ms - 1)
        worker.start()
    simulation.sleep(30)


def play(request: str) -> list[int]:
    """Run "STOP ROUTE", and return the numbers of the records in their order of processing."""
    stop, route = request.split()
    found = []

    def run():
        _restart_between_disordered_records(simulation, stop, has_early_window=route == "window")
        found.extend(json.loads(each.value) for each in simulation.kafka.records("seen"))

    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        simulation.run(run)
    return found
