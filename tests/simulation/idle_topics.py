"""One busy topic among idle ones, for `test_idle_topics`."""

from __future__ import annotations

import json
import statistics
from functools import partial

import pytest

import onceflow
from onceflow.engine.commit.blocking_transaction_calls import KafkaTransactionRunner
from onceflow.environment import env
from onceflow.kafka.admin import KafkaAdmin
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation

TOPICS = 12
RECORDS = 40


def _make_app(has_windows):
    app = onceflow.App("shop", topic_partitions=1)
    copies = app.topic("copies", value_type=int)
    spent = app.Table("spent", default=int).tumbling(3600, grace=5) if has_windows else None

    @app.agent(app.topic(pattern="pay[.]", key_type=str, value_type=int))
    async def copy(stream):
        async for card, number in stream.items():
            if spent is not None:
                spent[card] += number
            await copies.send(value=number)

    return app


def _measure_commits(patch, commits):
    """Append the offsets and the described topics of each commit."""
    commit = KafkaTransactionRunner.commit_transaction
    describe = KafkaAdmin.fetch_current_topics
    described = []

    async def count_topics(admin, names):
        described.extend(names)
        return await describe(admin, names)

    async def count_commit(runner, effect):
        described.clear()
        await commit(runner, effect)
        commits.append((len(effect.offsets), len(described)))

    patch.setattr(KafkaAdmin, "fetch_current_topics", count_topics)
    patch.setattr(KafkaTransactionRunner, "commit_transaction", count_commit)


def _run(simulation, case, commits, found):
    kafka = simulation.kafka
    kafka.create_topic("copies", 1)
    for number in range(TOPICS):
        kafka.create_topic(f"pay.{number}", 1)
    simulation.add_worker(partial(_make_app, case["has_windows"])).start()
    for number in range(TOPICS):
        kafka.append(f"pay.{number}", b"ann", b"0", timestamp_ms=int(env.time() * 1000))
    simulation.wait_until(lambda: len(kafka.records("copies")) == TOPICS, 60)
    simulation.sleep(15)  # The watermarks of all topics now follow the clock.
    commits.clear()
    for number in range(RECORDS):
        kafka.append("pay.0", b"ann", b"%d" % number, timestamp_ms=int(env.time() * 1000))
        simulation.sleep(0.1)  # About one commit in four is a sweep, or repeats its offsets.
    found["offsets"], found["described"] = map(statistics.median, zip(*commits, strict=True))
    simulation.sleep(1)
    found["copies"] = [json.loads(each.value) for each in kafka.records("copies")][TOPICS:]


def play(case: dict) -> dict:
    """Return how many offsets a typical commit writes, and how many topics it describes."""
    found = {}
    commits = []
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        _measure_commits(patch, commits)
        simulation = Simulation(1, directory)
        simulation.run(partial(_run, simulation, case, commits, found))
    return found | {"problems": [detail for _, detail in simulation.problems]}
