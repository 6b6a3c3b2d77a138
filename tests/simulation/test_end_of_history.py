"""One live record after day-old history closes its window, even if no worker saw it arrive."""

from __future__ import annotations

import onceflow
from onceflow.environment import env
from onceflow.simulation.runner import run_in_subprocesses, temporary_run_directory
from onceflow.simulation.simulation import Simulation

DAY_MS = 86_400_000


def make_app(route: str) -> onceflow.App:
    app = onceflow.App("shop", topic_partitions=2)
    results = app.topic("results", value_serializer="json")
    orders = app.topic("orders", key_type=str, value_serializer="json")
    if route == "group_by":
        orders = app.group_by(orders, lambda customer: customer, name="customer")

    async def report(_key, count):
        await results.send(value=count)

    counts = app.Table("counts", default=int, on_window_close=report).tumbling(5, grace=2)

    @app.agent(orders)
    async def count(stream):
        async for customer in stream:
            counts[customer] += 1

    return app


def play(route: str) -> int:
    """Return the number of results, a minute after the restart."""
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        kafka = simulation.kafka

        def write(age_ms: int) -> None:
            kafka.append("orders", b"a", b'"a"', timestamp_ms=int(env.time() * 1000) - age_ms)

        def run() -> int:
            kafka.create_topic("orders", 2, {"retention.ms": "-1"})
            kafka.create_topic("results", 1)
            worker = simulation.add_worker(lambda: make_app(route))
            worker.start()
            simulation.sleep(8)
            for number in range(5):
                write(DAY_MS - number * 10_000)
                simulation.sleep(0.3)
            simulation.sleep(3)
            worker.kill()
            write(0)
            simulation.sleep(20)
            worker.start()
            simulation.sleep(60)
            return len(kafka.records("results"))

        return simulation.run(run)


def test_live_record_of_an_outage_gets_its_result():
    found = run_in_subprocesses("simulation.test_end_of_history:play", ["direct", "group_by"])
    assert dict(found) == {"direct": 6, "group_by": 6}
