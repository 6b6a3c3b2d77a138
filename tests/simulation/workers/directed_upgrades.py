"""Scripted upgrades, for situations that generated plans rarely or never reach."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import onceflow
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.operate.upgrade.cutover import CutoverOptions, cut_over, roll_back
from onceflow.simulation.kafka import CommittedTransaction, Fate
from onceflow.simulation.simulation import Simulation
from simulation.workers.model import APP_ID
from simulation.workers.oracle import compare
from simulation.workers.versions import app_id, internal_topics

PATIENCE_S = 100
TOMBSTONES_S = 10
"""The ``delete.retention.ms`` of a changelog whose tombstones expire during a run."""


def _store_app(version: int) -> Any:
    """Return an application that sets and deletes keys, and emits the value that each one had."""
    flags = {"upgrade_from": APP_ID} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=1, **flags)
    out, values = app.topic("out", key_type=str), app.Table("values")

    @app.agent(app.topic("a", key_type=str))
    async def store(stream):
        async for key, value in stream.items():
            await out.send(key=key, value=[values.pop(key, None)])
            if value:
                values[key] = value

    return app


def rollback_after_tombstones_expired(simulation: Simulation) -> None:
    """The inactive version is down while a key is deleted and compaction removes the tombstone."""
    kafka, options = simulation.kafka, CutoverOptions(wait_s=PATIENCE_S)
    changelog = f"{app_id(2)}-values-changelog"
    tombstones = {"cleanup.policy": "compact", "delete.retention.ms": str(TOMBSTONES_S * 1000)}
    for topic, config in {"a": {}, "out": {}, changelog: tombstones}.items():
        kafka.create_topic(topic, 1, config)

    def process(version: int, **values: int) -> None:
        for key, value in values.items():
            kafka.append("a", key.encode(), b"%d" % value)
        simulation.wait_until(lambda: not kafka.lag(app_id(version), ["a"]), PATIENCE_S)

    async def switch(command: Any) -> None:
        await command(runtime_of(_store_app(2)), options, lambda _: None)

    old, new = (simulation.add_worker(partial(_store_app, each)) for each in (1, 2))
    old.start()
    process(1, kept=1, deleted=2, changed=3)
    new.start()
    process(2)
    simulation.run_command(partial(switch, cut_over))
    simulation.sleep(1)
    old.shut_down()
    simulation.wait_until(lambda: old.process is None, PATIENCE_S)
    process(2, deleted=0, changed=4)
    for _ in range(2):
        simulation.sleep(TOMBSTONES_S + 1)
        kafka.clean_logs()
    old.start()
    simulation.run_command(partial(switch, roll_back))
    process(1, kept=0, deleted=0, changed=0)
    found = [(each.key, *json.loads(each.value)) for each in kafka.records("out")[-3:]]
    for problem in compare("value", found, [(b"kept", 1), (b"deleted", None), (b"changed", 4)]):
        simulation.report(*problem)


def _repartitioning_app(version: int) -> Any:
    flags = {"upgrade_from": APP_ID} if version > 1 else {}
    app = onceflow.App(APP_ID, version=version, topic_partitions=2, **flags)
    out = app.topic("out")

    @app.agent(app.topic("a"))
    async def forward(stream):
        async for number in stream.group_by(str, name="number"):
            await out.send(value=number)

    return app


def worker_learns_of_cutover_late(simulation: Simulation) -> None:
    """A worker that is still ready gets repartitioned records from one that is already active."""
    kafka, numbers = simulation.kafka, range(8)
    for topic in ("a", "out"):
        kafka.create_topic(topic, 2)
    simulation.add_worker(partial(_repartitioning_app, 1)).start()
    simulation.wait_until(lambda: kafka.committed(APP_ID), PATIENCE_S)
    workers = [simulation.add_worker(partial(_repartitioning_app, 2)) for _ in range(2)]
    for worker in workers:
        worker.start()
    simulation.sleep(2)
    disturb_looks = partial(kafka.network.disturb_all, workers[0].process, "ListOffsets")

    def on_commit(transaction: CommittedTransaction) -> None:
        if any(b'"marker":"rests"' in (each.value or b"") for each in transaction.records):
            disturb_looks(Fate.REQUEST_LOST)

    async def switch() -> None:
        options = CutoverOptions(wait_s=PATIENCE_S)
        await cut_over(runtime_of(_repartitioning_app(2)), options, lambda _: None)

    kafka.on_commit.append(on_commit)
    simulation.run_command(switch)
    for number in numbers:
        kafka.append("a", None, b"%d" % number, partition=number // 4)
    simulation.sleep(2)
    disturb_looks(None)
    topics = ["a", *internal_topics(kafka, 2)]
    simulation.wait_until(lambda: not kafka.lag(app_id(2), topics), PATIENCE_S)
    for problem in compare("send", [int(each.value) for each in kafka.records("out")], numbers):
        simulation.report(*problem)
