"""Feeds live input to a worker whose commits are slow, for `test_slow_commits`."""

from __future__ import annotations

import time

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 1500
INTERVAL_S = 0.008
BUSY_SHARE = 0.5
"""The share of the time that the agents need."""
ROUND_TRIP_S = 0.1


def _make_app(agents: int, shape: list[str]) -> onceflow.App:
    # A worker that has fallen behind on live input has short runs, and gathers none.
    app = onceflow.App("shop", topic_partitions=2, run_records=2, gather_ms=0, web_enabled=False)
    orders, done = app.topic("orders", value_serializer="json"), app.topic("done")

    async def work(stream):
        async for value in stream:
            time.sleep(INTERVAL_S * BUSY_SHARE / agents)  # noqa: ASYNC251 - as CPU time
            await done.send(value=value)

    source = app.group_by(orders, str, name="number") if "repartitioned" in shape else orders
    if "merged" in shape:
        source = app.topic("orders", "refunds", value_serializer="json")
    for number in range(agents):
        app.agent(source, name=f"work{number}", order="time" if "sorted" in shape else None)(work)
    return app


def measure_lag_s(request: str) -> float:
    """Run "AGENTS WORD...", and return how long after the last record all results are committed."""
    agents, *shape = request.split()
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        kafka = simulation.kafka

        def scenario() -> float:
            for topic in ("orders", "refunds", "done"):
                kafka.create_topic(topic, 2)
            simulation.add_worker(lambda: _make_app(int(agents), shape)).start()
            simulation.sleep(2)
            kafka.network.latency_s = (ROUND_TRIP_S / 2,)
            for number in range(RECORDS):
                topic = "refunds" if "merged" in shape and number % 2 else "orders"
                kafka.append(topic, b"%d" % number, b"%d" % number)
                simulation.sleep(INTERVAL_S)
            ended_s, results = simulation.scheduler.now, RECORDS * int(agents)
            simulation.wait_until(lambda: len(kafka.records("done")) == results, 60)
            return simulation.scheduler.now - ended_s

        return simulation.run(scenario)
