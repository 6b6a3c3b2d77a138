"""Live input behind ``group_by()`` in a single worker, for `test_own_sources`."""

from __future__ import annotations

import json
import statistics
from collections import Counter
from functools import partial
from random import Random
from unittest.mock import patch

import onceflow
from onceflow.engine.ordering.partition_sorter import PartitionSorter
from onceflow.engine.ordering.progress_poller import ProgressPoller
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

RECORDS = 75
INTERVAL_S = 0.021


def _make_app(case):
    app = onceflow.App("bank", topic_partitions=case["partitions"], order=case["order"])
    payments, out = [
        app.topic(name, key_type=str, value_serializer="json") for name in ("payments", "out")
    ]
    counts = app.Table("counts", default=int)

    @app.agent(app.group_by(payments, "account", name="account"))
    async def book(stream):
        async for account, payment in stream.items():
            counts[account] += 1
            await out.send(key=account, value=payment["at_s"])

    return app


def _count_calls(cls, name, counts):
    method = getattr(cls, name)

    def counted(*arguments):
        counts[name] += 1
        return method(*arguments)

    return patch.object(cls, name, counted)


def _run(simulation, case, found):
    kafka, clock, rng = simulation.kafka, simulation.scheduler, Random(1)
    counts, latencies_s = Counter(), []

    def pay(account, partition):
        value = json.dumps({"account": f"account {account}", "at_s": clock.now})
        kafka.append("payments", None, value.encode(), partition=partition)

    def on_commit(transaction):
        counts["commits"] += 1
        outputs = [each for each in transaction.records if each.topic == "out"]
        latencies_s.extend(clock.now - json.loads(each.value) for each in outputs)

    for topic in ("payments", "out"):
        kafka.create_topic(topic, case["partitions"])
    simulation.add_worker(partial(_make_app, case)).start()
    first = range(4 * case["partitions"])
    for number in first:
        pay(number, number % case["partitions"])
    simulation.wait_until(lambda: len(kafka.records("out")) == len(first), 60)
    simulation.sleep(2)
    kafka.on_commit.append(on_commit)
    with (
        _count_calls(ProgressPoller, "poll_sources", counts),
        _count_calls(ProgressPoller, "read_commits", counts),
        _count_calls(PartitionSorter, "get_state", counts),
    ):
        for _ in range(RECORDS):
            pay(0, rng.randrange(case["partitions"]))
            simulation.sleep(INTERVAL_S)
        simulation.wait_until(lambda: len(latencies_s) == RECORDS, 10)
    found |= {**counts, "records": len(latencies_s)}
    found["latency_s"] = statistics.median(latencies_s[RECORDS // 2 :])


def play(case: dict) -> dict:
    """Return the median latency, the number of commits, and the calls of some methods."""
    found = {}
    with temporary_run_directory() as directory:
        simulation = Simulation(1, directory)
        simulation.run(partial(_run, simulation, case, found))
    return found | {"problems": [detail for _, detail in simulation.problems]}
