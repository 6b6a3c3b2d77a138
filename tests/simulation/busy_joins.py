"""Joins get more work than slow commits finish at the usual limits; for `test_catching_up`."""

from __future__ import annotations

import json
from unittest.mock import patch

import onceflow
from onceflow.engine.joins import foreign_key_join, join_buffer
from onceflow.engine.punctuation import window_closing
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

MARKERS_S = 4
DURATION_S = 120
RATE = 40
"""The records per second of the streams, and the entries of the left table."""


def _make_app(kind: str) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False)
    left, right, results = (
        app.topic(name, key_type=str, value_serializer="json")
        for name in ("left", "right", "results")
    )
    if kind == "streams":
        joined = app.join(left, right, within=(0, 1), grace=0, name="pairs")
    else:
        orders, customers = app.Table("orders"), app.Table("customers")
        orders.follow(left)
        customers.follow(right)
        joined = orders.join(customers, by="customer", name="pairs")

    @app.agent(joined)
    async def report(stream):
        async for key, pair in stream.items():
            await results.send(key=key, value=pair[1])

    return app


def _feed_streams(simulation: Simulation) -> float:
    """Return for how many seconds of input the join still stores rows."""
    kafka = simulation.kafka
    for second in range(DURATION_S):
        for number in range(RATE // 2):
            for topic in ("left", "right"):
                kafka.append(topic, b"%d-%d" % (second, number), b"1")
        simulation.sleep(1)
    (changelog,) = (each for each in kafka.topics() if each.endswith("-changelog"))
    rows = {each.key: each.value for each in kafka.records(changelog)}
    return sum(value is not None for value in rows.values()) / RATE


def _feed_tables(simulation: Simulation) -> float:
    """Update both customers every second, and return the age of the oldest result."""
    kafka = simulation.kafka
    for number in range(RATE):
        kafka.append("left", b"%d" % number, b'{"customer": "c%d"}' % (number % 2))
    for second in range(DURATION_S):
        for customer in (b"c0", b"c1"):
            kafka.append("right", customer, b"%d" % second)
        simulation.sleep(1)
    latest = {each.key: json.loads(each.value) for each in kafka.records("results")}
    return DURATION_S - min(latest[b"%d" % number] for number in range(RATE))


def run_scenario(kind: str) -> dict:
    with (
        temporary_run_directory() as directory,
        patch.object(join_buffer, "JOINED_ROWS_PER_EPOCH", 20),
        patch.object(window_closing, "EXPIRED_ROWS_PER_EPOCH", 2),
        patch.object(foreign_key_join, "RESPONSE_BYTES_MAX", 200 * RATE // 4),
    ):
        simulation = Simulation(0, directory)

        def run() -> float:
            for topic in ("left", "right", "results"):
                simulation.kafka.create_topic(topic, 1)
            simulation.kafka.set_marker_delays(topics_s=0.002, offsets_s=MARKERS_S)
            simulation.add_worker(lambda: _make_app(kind)).start()
            return (_feed_streams if kind == "streams" else _feed_tables)(simulation)

        delay_s = simulation.run(run)
        return {"delay_s": delay_s, "problems": [detail for _, detail in simulation.problems]}
