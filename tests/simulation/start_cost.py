"""Counts the clients and sequential round trips from a worker's start to its first result."""

from __future__ import annotations

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

_KEYS = 40
_TIMEOUT_S = 120


def _make_app(partitions: int) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=partitions)
    orders = app.topic("orders", key_type=str, value_serializer="json")
    totals = app.topic("totals", key_type=str, value_type=int)
    spent = app.Table("spent", default=int)

    @app.agent(orders)
    async def add(stream):
        async for customer, cents in stream.items():
            spent[customer] += cents
            await totals.send(key=customer, value=spent[customer])

    return app


def measure(request: dict[str, float]) -> dict[str, tuple[float, int]]:
    """Return the seconds and the number of new clients of each kind of start."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        kafka, partitions = simulation.kafka, int(request["partitions"])
        kafka.network.latency_s = (request["round_trip_s"] / 2,)
        worker = simulation.add_worker(lambda: _make_app(partitions))
        committed_s: list[float] = []

        def note(transaction) -> None:
            if any(record.topic == "totals" for record in transaction.records):
                committed_s.append(simulation.scheduler.now)

        def start() -> tuple[float, int]:
            committed_s.clear()
            started_s, clients = simulation.scheduler.now, kafka.clients_created
            results = len(kafka.records("totals"))
            worker.start()
            assert simulation.wait_until(lambda: "orders" in kafka.topics(), _TIMEOUT_S)
            for number in range(_KEYS):
                kafka.append("orders", b"%d" % number, b"1")
            wanted = results + _KEYS
            assert simulation.wait_until(lambda: len(kafka.records("totals")) == wanted, _TIMEOUT_S)
            simulation.sleep(1)
            return committed_s[0] - started_s, kafka.clients_created - clients

        def scenario() -> dict[str, tuple[float, int]]:
            found = {"first start": start()}
            worker.stop()
            assert simulation.wait_until(lambda: worker.runtime is None, _TIMEOUT_S)
            found["restart"] = start()
            worker.kill()
            found["after a kill"] = start()
            return found

        kafka.on_commit.append(note)
        return simulation.run(scenario)
