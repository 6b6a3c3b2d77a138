"""Scenarios in which workers die or join while a table gets its first values."""

from __future__ import annotations

import json
from functools import partial
from random import Random
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from simulation.workers.capacities import override_capacities
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

ITEMS = [f"item{n}" for n in range(16)]
PATIENCE_S = 120
SMALL_STEPS = [
    ("engine.tasks.table_backfill.STEP_RECORDS_MAX", 4),
    ("engine.tasks.table_backfill.RESTORE_POLL_RECORDS", 4),
]


def _make_app(source: str) -> Any:
    """Return an app whose table follows an input, or a topic that the app fills from it."""
    app = onceflow.App(APP_ID, topic_partitions=2)
    changes, rows, sales, out = [
        app.topic(name, key_type=str, value_serializer="json")
        for name in ("changes", "rows", "sales", "out")
    ]
    prices = app.Table("prices").follow(rows)

    async def rekey(stream):
        async for item, price in stream:
            await rows.send(key=item, value=price)

    if source == "changes":
        app.agent(changes)(rekey)

    @app.agent(sales)
    async def sell(stream):
        async for item, second in stream.items():
            await out.send(value=[second, item, prices.get(item)])

    return app


def _write_backlog(simulation: Simulation, rng: Random, source: str) -> list[tuple[Any, ...]]:
    """Write changes and sales. Return the results: the price at the time, or else the first."""
    kafka = simulation.kafka
    start_ms = int(simulation.environment.time() * 1000) - 3_600_000
    first: dict[str, int | None] = {}
    current: dict[str, int | None] = {}
    sales = []
    for second in range(160):
        item = rng.choice(ITEMS)
        at_ms = start_ms + 1000 * second
        if rng.random() < 0.5:
            kafka.append("sales", item.encode(), b"%d" % second, timestamp_ms=at_ms)
            sales.append((second, item, {**current}))
            continue
        price = None if rng.random() < 0.25 else second
        current[item] = price
        first.setdefault(item, price)
        if source == "rows":
            value = None if price is None else b"%d" % price
            kafka.append("rows", item.encode(), value, timestamp_ms=at_ms)
        else:
            value = json.dumps([item, price]).encode()
            kafka.append("changes", None, value, partition=rng.randrange(2), timestamp_ms=at_ms)
    return [(second, item, (first | then).get(item)) for second, item, then in sales]


def _start_on_a_backlog(simulation: Simulation, source: str) -> None:
    rng = simulation.scheduler.get_random("program")
    kafka = simulation.kafka
    for topic in ("changes", "rows", "sales", "out"):
        kafka.create_topic(topic, 2)
    expected = _write_backlog(simulation, rng, source)
    workers = [simulation.add_worker(partial(_make_app, source)) for _ in range(2)]

    def count_entries() -> int:
        changelog = f"{APP_ID}-prices-changelog"
        return len(kafka.records(changelog)) if changelog in kafka.topics() else 0

    with override_capacities(SMALL_STEPS):
        workers[0].start()
        for number, entries in enumerate(sorted(rng.sample(range(1, 24), 3))):
            simulation.wait_until(lambda entries=entries: count_entries() >= entries, PATIENCE_S)
            simulation.sleep(rng.random() / 8)
            if number == 1:
                workers[1].start()
                continue
            workers[0].kill()
            if rng.random() < 0.5:
                workers[0].lose_disk()
            workers[0].start()
        simulation.wait_until(lambda: len(kafka.records("out")) >= len(expected), PATIENCE_S)
    found = [tuple(json.loads(each.value)) for each in kafka.records("out")]
    for problem in compare("send", found, expected):
        simulation.report_problem(*problem)


def first_values_across_crashes(simulation: Simulation) -> None:
    """The table follows an input topic."""
    _start_on_a_backlog(simulation, "rows")


def sorted_first_values_across_crashes(simulation: Simulation) -> None:
    """The changes of a key come from two partitions, so its first record may not be its oldest."""
    _start_on_a_backlog(simulation, "changes")


FIRST_START_SCENARIOS = {
    each.__name__: each
    for each in (first_values_across_crashes, sorted_first_values_across_crashes)
}
