"""Scripted runs of topics with ``select=``, for what generated plans do not reach."""

from __future__ import annotations

import json
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import APP_ID

IDLE_S = 2
PATIENCE_S = 15
INTERVAL_S = 0.01


def _counting_app() -> Any:
    app = onceflow.App(APP_ID, topic_partitions=1)
    out = app.topic("out")
    orders = app.topic("a", select=lambda key, _: key == b"order", time="at", idle_after=IDLE_S)

    async def close(_, count):
        await out.send(value=count)

    counts = app.Table("counts", default=int, on_window_close=close).tumbling(1, grace=0)

    @app.agent(orders)
    async def count(stream):
        async for _ in stream:
            counts["order"] += 1

    return app


def window_closes_among_unselected_records(simulation: Simulation) -> None:
    """The last order is followed by a steady stream of records that have no event time."""
    kafka, scheduler = simulation.kafka, simulation.scheduler
    for topic in ("a", "out"):
        kafka.create_topic(topic, 1)
    kafka.append("a", b"order", json.dumps({"at": scheduler.wall_s}).encode())
    simulation.add_worker(_counting_app).start()
    while not kafka.records("out") and scheduler.now < PATIENCE_S:
        kafka.append("a", b"other", b"\xff")
        simulation.sleep(INTERVAL_S)
    if (found := [each.value for each in kafka.records("out")]) != [b"1"]:
        simulation.report_problem("window not closed", str(found))


SELECTION_SCENARIOS = {each.__name__: each for each in (window_closes_among_unselected_records,)}
