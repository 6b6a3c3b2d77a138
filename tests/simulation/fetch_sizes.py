"""Programs whose results do or do not depend on even fetches, for `test_fetch_sizes`."""

from __future__ import annotations

import faust

import onceflow
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation


def _create_app(kind: str, settings: dict):
    cls = faust.App if kind == "faust" else onceflow.App
    app = cls("shop", broker="onceflow://kafka", topic_partitions=1, web_enabled=False, **settings)
    users = app.Table("users")

    @app.agent(app.topic("users"))
    async def register(stream):
        async for name in stream:
            users[name] = 0

    async def by_record(stream):
        async for name in stream:
            users[name] += 1

    async def by_list(stream):
        async for (name,) in stream.take(1, within=1):
            users[name] += 1

    async def rekeyed(stream):
        async for name in stream.group_by(str, name="user"):
            users[name] += 1

    readers = {"take": [by_list], "group_by": [rekeyed], "cycle": [by_record, rekeyed]}
    for read in readers.get(kind, [by_record]):
        app.agent(app.topic("clicks"))(read)
    return app


def _create_app_with_windows(kind: str, settings: dict):
    app = _create_app(kind, settings)
    app.Table("views", default=int).tumbling(60, expires=600)
    return app


def play(case: dict) -> int:
    """Return the fetch size of the consumer with which the worker has become ready."""
    found = []

    def run():
        for topic in ("users", "clicks"):
            simulation.kafka.create_topic(topic, 1)
        create = _create_app_with_windows if case["kind"] == "expires" else _create_app
        worker = simulation.add_worker(lambda: create(case["kind"], case["settings"]))
        worker.start()
        simulation.sleep(10)
        assert worker.runtime.context.health.check_readiness().ok
        found.append(worker.runtime.intake.poll._settings["fetch.max.bytes"])

    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        simulation.run(run)
    assert not simulation.problems
    return found[0]
