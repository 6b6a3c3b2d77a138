"""Scenarios in which a record waits for input that another worker has yet to forward."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import Any

import onceflow
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare

ITEMS = [f"item{n}" for n in range(12)]
PATIENCE_S = 60


def _make_app(unavailable: set[str], order: str | None) -> Any:
    """Return an app that rekeys prices. That fails while an item is ``unavailable``."""
    app = onceflow.App(APP_ID, topic_partitions=2)
    changes, rows, sales, out = [
        app.topic(name, key_type=str, value_serializer="json")
        for name in ("changes", "rows", "sales", "out")
    ]
    prices = app.Table("prices").follow(rows)

    @app.agent(changes, on_error="wait")
    async def rekey(stream):
        async for item, price in stream:
            if item in unavailable:
                raise ConnectionError(item)
            await asyncio.sleep(0.3)
            await rows.send(key=item, value=price)

    @app.agent(sales, order=order)
    async def sell(stream):
        async for item, label in stream.items():
            await out.send(value=[label, item, prices.get(item)])

    return app


def _set_up(
    simulation: Simulation, count: int, unavailable: set[str], order: str | None = "time"
) -> list[SimulatedWorker]:
    """Write sales, then newer prices, and start the workers."""
    for topic in ("changes", "rows", "sales", "out"):
        simulation.kafka.create_topic(topic, 2)
    _sell(simulation, "first")
    _change_prices(simulation, 1)
    workers = [simulation.add_worker(partial(_make_app, unavailable, order)) for _ in range(count)]
    for worker in workers:
        worker.start()
    return workers


def _sell(simulation: Simulation, label: str) -> None:
    for item in ITEMS:
        simulation.kafka.append("sales", item.encode(), json.dumps(label).encode())
    simulation.sleep(0.01)


def _change_prices(simulation: Simulation, price: int) -> None:
    for number, item in enumerate(ITEMS):
        value = json.dumps([item, price]).encode()
        simulation.kafka.append("changes", None, value, partition=int(number < 3))
    simulation.sleep(0.01)


def _expect(simulation: Simulation, **prices: int) -> None:
    expected = [(label, item, price) for label, price in prices.items() for item in ITEMS]
    simulation.wait_until(lambda: len(simulation.kafka.records("out")) >= len(expected), PATIENCE_S)
    found = [tuple(json.loads(each.value)) for each in simulation.kafka.records("out")]
    for problem in compare("send", found, expected):
        simulation.report_problem(*problem)


def load_across_a_crash(simulation: Simulation) -> None:
    """The worker is killed while the first prices are on their way to the table."""
    order = simulation.scheduler.get_random("program").choice((None, "time"))
    [worker] = _set_up(simulation, 1, set(), order)
    simulation.wait_until(lambda: simulation.kafka.records("rows"), PATIENCE_S)
    worker.kill()
    worker.start()
    _expect(simulation, first=1)


def changes_during_a_load(simulation: Simulation) -> None:
    """Changes after the first start are no part of the load, although some arrive during it."""
    _set_up(simulation, 2, unavailable := {ITEMS[-1]})
    simulation.sleep(15)
    _change_prices(simulation, 2)
    _sell(simulation, "second")
    simulation.sleep(3)
    unavailable.clear()
    _expect(simulation, first=1, second=2)


def long_wait(simulation: Simulation) -> None:
    """A wait of a minute is logged with its cause, and does not end the worker."""
    chains = {}

    def on_log(record: Any) -> None:
        if getattr(record.msg, "event", "") == "partition_waiting":
            keys = record.msg.keys
            chains[keys["topic"], keys["partition"]] = keys["chain"]

    simulation.on_log.append(on_log)
    _set_up(simulation, 1, unavailable := {ITEMS[-1]})
    simulation.wait_until(lambda: ("sales", 1) in chains, 75)
    links = [each.partition(":")[0] for each in chains.get(("sales", 1), ())]
    if links != ["sales[1]", "rows[1]", "changes[0]"] or simulation.scheduler.now < 60:
        simulation.report_problem("wrong log", f"the chains of waits are {chains}")
    unavailable.clear()
    _expect(simulation, first=1)


PROGRESS_SCENARIOS = {
    each.__name__: each for each in (load_across_a_crash, changes_during_a_load, long_wait)
}
