"""Two workers upsert one row, or group by two forms of one key; for `test_split_keys`."""

from __future__ import annotations

import json
from decimal import Decimal
from functools import partial
from random import Random

import onceflow
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase, SimulatedOutboxSink
from onceflow.sinks.row_conversion import KeyedSink

RECORDS = 40
TENANTS = ("usage.acme", "usage.zeta")
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.PAUSE)

_REPARTITION_TOPIC = "shop-usage.acme-usage.zeta-price-repartition"

_OTHER_FORM = "1.50"
"""As a JSON key, it is in another partition than 1.5."""


class _UpsertSink(SimulatedOutboxSink, KeyedSink):
    _key = ("id",)


def _make_app(database, code):
    app = onceflow.App("shop", topic_partitions=2, session_timeout_ms=6000)
    usage = app.topic(*TENANTS, key_serializer="json", value_serializer="json")
    sink = _UpsertSink(database, "db")

    if code["groups"]:
        counts = app.Table("counts", default=int)

        def get_price(value):
            return Decimal(code["form"] if code["is_fixed"] else value["id"])

        @app.agent(app.group_by(usage, get_price, name="price"), sink=[database.sink("outbox")])
        async def count(stream):
            async for event in stream.events():
                counts[event.key] += 1
                yield event.value | {"count": counts[event.key], "topic": event.message.topic}

    else:

        @app.agent(usage, sink=[sink])
        async def store(stream):
            async for value in stream:
                yield value | {"id": f"{value['id']}-{value['n']}"} if code["is_fixed"] else value

    return app


def _send(simulation, row, n):
    value = json.dumps({"id": row, "n": n}).encode()
    simulation.kafka.append(TENANTS[n // 2 % 2], b"%d" % n, value, partition=n % 2)


def _feed_rightly(simulation):
    for n in range(RECORDS):
        _send(simulation, str(n % 4), n)
        simulation.sleep(0.3)


def _run(simulation, seed, subject, story):
    database = SimulatedDatabase(simulation.scheduler)
    code = {"groups": subject == "groups", "is_fixed": False}
    for topic in TENANTS:
        simulation.kafka.create_topic(topic, 2)
    simulation.is_expected_exit = lambda ended: "_key_split" in str(ended.error)
    workers = [simulation.add_worker(partial(_make_app, database, code)) for _ in range(2)]
    for worker in workers:
        worker.start()
    simulation.sleep(15)
    found = {}
    if story == "right":
        feeder = simulation.spawn(partial(_feed_rightly, simulation), "input")
        inject_faults(simulation, draw_faults(Random(seed), 2, 12, FAULTS))
        feeder.join()
    else:
        _send(simulation, "1.5", 0)
        if story == "after_crash":
            simulation.wait_until(lambda: database.rows, 30)
            for worker in workers:
                worker.kill()
        _send(simulation, _OTHER_FORM if code["groups"] else "1.5", 1)
        simulation.sleep(40)
        found["refused"] = [*database.rows]
        code["is_fixed"] = True
        if code["groups"]:  # The remedy is the form that has been committed, if any has.
            sent = simulation.kafka.records(_REPARTITION_TOPIC)
            code["form"] = json.loads(sent[0].key) if sent else "1.5"
        for worker in workers:
            worker.kill() if worker.process else worker.start()
    count = RECORDS if story == "right" else 2
    simulation.wait_until(lambda: len(database.rows) >= count, 120)
    refusals = [e for each in workers for e in each.exits if simulation.is_expected_exit(e)]
    return found | {"rows": database.rows, "refusals": len(refusals)}


def play(case: str) -> dict:
    """Play "<seed> <rows or groups> <story>"."""
    seed, subject, story = case.split()
    with temporary_run_directory() as directory:
        simulation = Simulation(int(seed), directory)
        found = simulation.run(partial(_run, simulation, int(seed), subject, story))
    return (found or {}) | {"problems": [detail for _, detail in simulation.problems]}
