"""A lookup in the replica of a global table is reported as stale, unless ``after=`` prevents it."""

from __future__ import annotations

from functools import partial

import onceflow
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.simulation import Simulation

SALES = 300


def create_app(is_waiting):
    app = onceflow.App("shop", web_enabled=False, topic_partitions=2)
    prices = app.GlobalTable("prices").follow(app.topic("prices", key_type=str))
    out = app.topic("out")

    @app.agent(app.topic("sales"), name="value", after=[prices] * is_waiting)
    async def value(stream):
        async for due in stream:
            await out.send(value=prices.get("tea", 0) < due)

    return app


def sell(simulation, is_waiting):
    """Return whether a sale has missed a price, and whether that was reported."""
    kafka, messages = simulation.kafka, []
    simulation.on_log.append(lambda record: messages.append(record.getMessage()))
    for name in "prices", "sales":
        kafka.create_topic(name, 2)
    for _ in range(2):
        simulation.add_worker(partial(create_app, is_waiting)).start()
    simulation.sleep(10)
    for number in range(SALES):  # Another worker than that of the sales applies the changes.
        if number % 50 == 0:  # In a steady flow, both workers can keep one phase of their commits.
            simulation.sleep(0.13 + number / 1000)
        if number % 10 == 0:
            kafka.append("prices", b"tea", b"%d" % (number // 10), partition=0)
        simulation.sleep(0.002)
        kafka.append("sales", None, b"%d" % (number // 10), partition=1)
    assert simulation.wait_until(lambda: len(kafka.records("out")) == SALES, 30)
    is_stale = any(each.value == b"true" for each in kafka.records("out"))
    return is_stale, any(each.startswith("global_lookup_stale") for each in messages)


def play(is_waiting):
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        return simulation.run(partial(sell, simulation, is_waiting))


def test_stale_lookup_in_a_replica_is_reported_and_after_prevents_it():
    results = dict(run_in_subprocesses("simulation.test_stale_lookups:play", [False, True]))
    assert results == {False: [True, True], True: [False, False]}
