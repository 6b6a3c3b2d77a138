"""A lookup in the replica of a global table misses no older change, unless it states that."""

from __future__ import annotations

from functools import partial

import onceflow
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.simulation import Simulation

SALES = 300
OPTIONS = {"default": {}, "arrival": {"order": "arrival"}, "no wait": {"wait": 0}}


def create_app(options):
    app = onceflow.App("shop", web_enabled=False, topic_partitions=2)
    prices = app.GlobalTable("prices").follow(app.topic("prices", key_type=str))
    out = app.topic("out")

    @app.agent(app.topic("sales"), name="value", **options)
    async def value(stream):
        async for due in stream:
            await out.send(value=prices.get("tea", 0) < due)

    return app


def sell(simulation, options):
    """Return whether a sale has missed a price."""
    kafka = simulation.kafka
    for name in "prices", "sales":
        kafka.create_topic(name, 2)
    for _ in range(2):
        simulation.add_worker(partial(create_app, options)).start()
    simulation.sleep(10)
    for number in range(SALES):  # Another worker than that of the sales applies the changes.
        if number % 50 == 0:  # In a steady flow, both workers can keep one phase of their commits.
            simulation.sleep(0.13 + number / 1000)
        if number % 10 == 0:
            kafka.append("prices", b"tea", b"%d" % (number // 10), partition=0)
        simulation.sleep(0.002)
        kafka.append("sales", None, b"%d" % (number // 10), partition=1)
    assert simulation.wait_until(lambda: len(kafka.records("out")) == SALES, 30)
    return any(each.value == b"true" for each in kafka.records("out"))


def play(intent):
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(partial(sell, simulation, OPTIONS[intent]))


def test_a_lookup_in_a_replica_is_stale_only_on_request():
    results = dict(run_in_subprocesses("simulation.test_stale_lookups:play", [*OPTIONS]))
    assert results == {"default": False, "arrival": True, "no wait": True}
