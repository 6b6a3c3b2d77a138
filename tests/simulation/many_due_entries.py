"""More entries become due than slow commits close at the usual limit; for `test_catching_up`."""

from __future__ import annotations

import time
from unittest.mock import patch

import onceflow
from onceflow.engine.punctuation import window_closing
from onceflow.engine.stores import window_expiry
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

MARKERS_S = 4
DURATION_S = 60


def _make_app(kind: str) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    closed = app.topic("closed", key_type=str, value_type=int)

    async def report(*_):
        await closed.send(key="all", value=1)

    if kind == "windows":
        table = app.Table("due", default=int, on_window_close=report).tumbling(1, grace=0)
    elif kind == "ttl":
        table = app.Table("due", default=int, ttl=1, on_expire=report)
    else:
        table = app.Timers("due", on_due=report, clock="wall")

    @app.agent(app.topic("orders", key_type=str, value_type=int))
    async def add(stream):
        async for key, count in stream.items():
            for number in range(count):
                if kind == "timers":
                    table.set(f"{key}-{number}", at=time.time() + 1)
                else:
                    table[f"{key}-{number}"] += 1

    return app


def play(case: dict) -> dict:
    """Create ``limit`` entries a second, and return the age of the oldest that is not closed."""
    limit, topics = case["limit"], []
    with (
        temporary_run_directory() as directory,
        patch.object(window_closing, "EXPIRED_ROWS_PER_EPOCH", limit),
        patch.object(window_expiry, "EXPIRED_ROWS_PER_EPOCH", limit),
    ):
        simulation = Simulation(0, directory)
        kafka = simulation.kafka
        kafka.on_commit.append(lambda each: topics.extend(e.topic for e in each.records))

        def run() -> float:
            for topic in ("orders", "closed"):
                kafka.create_topic(topic, 1)
            kafka.set_marker_delays(topics_s=0.002, offsets_s=MARKERS_S)
            simulation.add_worker(lambda: _make_app(case["kind"])).start()
            for number in range(DURATION_S):
                now_ms = round(simulation.scheduler.wall_s * 1000)
                kafka.append("orders", b"%d" % number, b"%d" % limit, timestamp_ms=now_ms)
                simulation.sleep(1)
            return DURATION_S - topics.count("closed") / limit

        delay_s = simulation.run(run)
        return {"delay_s": delay_s, "problems": [detail for _, detail in simulation.problems]}
