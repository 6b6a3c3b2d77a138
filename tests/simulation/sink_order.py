"""An agent and every kind of callback write numbered rows to one sink, for `test_sink_order`."""

from __future__ import annotations

import json
from functools import partial
from random import Random

import onceflow
from onceflow.environment import env
from onceflow.simulation.faults import FaultKind, draw_faults, inject_faults
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.sinks import SimulatedDatabase

RECORDS, OLD_ROWS = 12, 3
FAULTS = (FaultKind.KILL, FaultKind.STOP, FaultKind.PAUSE)
DELIVERIES = (["two_phase"], ["outbox"], ["two_phase", "outbox"], ["two_phase", "two_phase"])
WRITERS = ("agent", "timer", "wall", "expiry", "window")


def _make_app(databases, deliveries):
    settings = {"session_timeout_ms": 6000, "retries_max": 1, "idle_after_ms": 5000}
    ignored = ["table_key_split"]  # The records have no keys.
    app = onceflow.App("shop", topic_partitions=2, ignore_diagnostics=ignored, **settings)
    sinks = [each.sink(how) for each, how in zip(databases, deliveries, strict=True)]
    numbers = app.Table("numbers", default=int)

    def build_row(writer, record):
        numbers[record % 2] += 1
        return {"task": record % 2, "number": numbers[record % 2], "by": writer, "record": record}

    def callback(writer):
        def yield_row(_, record):
            yield build_row(writer, record) | {"at": env.time()}  # It differs in every attempt.

        return yield_row

    timers = app.Timers("timers", on_due=callback("timer"), sink=sinks)
    wall = app.Timers("wall", on_due=callback("wall"), clock="wall", sink=sinks)
    carts = app.Table("carts", ttl=3, on_expire=callback("expiry"), sink=sinks)
    windows = app.Table("windows", default=int, on_window_close=callback("window"), sink=sinks)
    windows = windows.tumbling(2, grace=1)

    @app.agent(app.topic("orders", value_type=int), sink=sinks)
    async def store(stream):
        async for event in stream.events():
            record = carts[event.value] = windows[event.value] = event.value
            timers.set(record, at=event.timestamp + 0.5, value=record)
            wall.set(record, at=env.time(), value=record)
            yield build_row("agent", record)

    @app.agent(app.topic("unrelated", value_type=int))
    async def read(stream):
        async for _ in stream:
            pass

    return app


def _is_rejected(row):
    return row["by"] in WRITERS[1:] and row["record"] == 3 + WRITERS.index(row["by"])


def _feed(simulation, pause_s):
    for record in range(RECORDS):
        time_ms = int(env.time() - (0 if pause_s else RECORDS - record)) * 1000
        simulation.kafka.append(
            "orders", None, b"%d" % record, partition=record % 2, timestamp_ms=time_ms
        )
        simulation.sleep(pause_s)


def _interrupt_database(simulation, database, after_rows):
    simulation.wait_until(lambda: len(database.rows) >= after_rows, 200)
    database.is_available = False
    simulation.sleep(8)
    simulation.kafka.append("unrelated", None, b"1")
    if not simulation.wait_until(lambda: not simulation.kafka.lag("shop", ["unrelated"]), 60):
        simulation.report_problem("stall", "an unrelated topic waits for the sink")
    database.is_available = True


def _run(simulation, seed):
    rng, deliveries, kafka = Random(seed), DELIVERIES[seed % 4], simulation.kafka
    databases = [
        SimulatedDatabase(simulation.scheduler, f"db{n}", None if n else _is_rejected)
        for n in range(len(deliveries))
    ]
    for topic in ("orders", "unrelated", "shop-timers-rows"):
        kafka.create_topic(topic, 2)
    for number in range(-OLD_ROWS, 0):  # These still wait in the callback's rows topic.
        row = {"task": 0, "number": number, "by": "old", "record": number}
        kafka.append("shop-timers-rows", None, json.dumps(row).encode(), partition=0)
    has_outage = seed % 3 == 0
    workers = 1 if has_outage else 2
    for _ in range(workers):
        simulation.add_worker(partial(_make_app, databases, deliveries)).start()
    feeder = simulation.spawn(partial(_feed, simulation, rng.choice((0, 1))), "input")
    if has_outage:
        _interrupt_database(simulation, databases[0], rng.randrange(1, 40))
    else:
        inject_faults(simulation, draw_faults(rng, workers, RECORDS, FAULTS))
    feeder.join()
    count = OLD_ROWS + RECORDS * len(WRITERS) - len(WRITERS[1:])
    simulation.wait_until(lambda: all(len(each.rows) >= count for each in databases), 200)
    simulation.sleep(3)
    return [each.rows for each in databases]


def play(seed: int) -> dict:
    """Return the rows of each database, the number of dead letters, and the problems."""
    with temporary_run_directory() as directory:
        simulation = Simulation(seed, directory)
        rows = simulation.run(partial(_run, simulation, seed))
    return {
        "databases": rows,
        "dead_letters": len(simulation.kafka.records("shop-dead-letter")),
        "problems": [detail for _, detail in simulation.problems],
    }
