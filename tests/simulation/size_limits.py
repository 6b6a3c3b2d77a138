"""Upgrades of an application whose topics have raised size limits, for `test_size_limits`."""

from __future__ import annotations

import json
import os
from random import Random

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.admin import set_topic_configs
from onceflow.operate.upgrade.cutover import roll_back
from onceflow.output_name_suffix import INPUT_TOPICS_VARIABLE, SUFFIX_VARIABLE
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.rebuilds import Upgrade

_RAISED = {"kafka": {"message.max.bytes": 4_000_000}}
_CARRY = {"upgrade_from": "shop"}


def _declare(app, table="texts"):
    texts = app.Table(table, default=str)
    lengths = app.topic("lengths", value_serializer="json")

    @app.agent(app.topic("payments", key_type=str, value_serializer="json"), name="grow")
    async def grow(stream):
        async for size in stream.group_by(lambda _: "all", name="all"):
            texts["all"] += Random(size).randbytes(size // 2).hex()
            await lengths.send(value=len(texts["all"]))


def _administer(upgrade, version, request):
    return upgrade.workers[version].call(lambda app: request(get_runtime(app).clients.admin), 10)


def _start(upgrade, version, settings, **options):
    """Start a version, and return the topics for records and state that it has created."""
    before = upgrade.kafka.topics().keys()
    upgrade.start(version, _declare, settings, **options)
    kinds = ("changelog", "repartition", "dead-letter", "lengths")
    return [
        name for name in upgrade.kafka.topics().keys() - before if any(k in name for k in kinds)
    ]


def _raise_limits_and_grow(upgrade, version, topics):
    wanted = dict.fromkeys(topics, {"max.message.bytes": "4000100"})  # noqa: RUF024 - only read
    _administer(upgrade, version, lambda admin: set_topic_configs(admin, wanted))
    upgrade.simulation.sleep(12)
    upgrade.send(("ann", 1_500_000))


def _describe(upgrade, version, topics, output="lengths"):
    upgrade.send(("ann", 2))
    configs = _administer(upgrade, version, lambda admin: admin.fetch_topic_configs(topics))
    limits = [int(each["max.message.bytes"]) for each in configs.values()]
    return [json.loads(each.value) for each in upgrade.kafka.records(output)], limits


def renamed_table(upgrade):
    _raise_limits_and_grow(upgrade, 1, _start(upgrade, 1, _RAISED))
    topics = _start(upgrade, 2, {**_RAISED, **_CARRY, "renamed": "notes=texts"}, table="notes")
    upgrade.switch()
    return _describe(upgrade, 2, topics)


def rebuilt_table(upgrade):
    _raise_limits_and_grow(upgrade, 1, _start(upgrade, 1, _RAISED))
    topics = _start(upgrade, 2, {**_RAISED, "after": "shop"})
    upgrade.switch()
    return _describe(upgrade, 2, topics)


def rollback(upgrade):
    old, new = _start(upgrade, 1, _RAISED), _start(upgrade, 2, _RAISED | _CARRY)
    upgrade.switch()
    _raise_limits_and_grow(upgrade, 2, new)
    upgrade.switch(command=roll_back)
    return _describe(upgrade, 1, {*old} - {"lengths"})


def into(upgrade):
    _raise_limits_and_grow(upgrade, 1, _start(upgrade, 1, _RAISED))
    worker = upgrade.workers[1]
    worker.shut_down()
    upgrade.simulation.wait_until(lambda: worker.process is None, 60)
    os.environ.update({SUFFIX_VARIABLE: "_b", INPUT_TOPICS_VARIABLE: "payments"})
    try:
        return _describe(upgrade, 1, _start(upgrade, 1, _RAISED), "lengths_b")
    finally:
        del os.environ[SUFFIX_VARIABLE], os.environ[INPUT_TOPICS_VARIABLE]


def lower_producer_limit(upgrade):
    _raise_limits_and_grow(upgrade, 1, _start(upgrade, 1, _RAISED))
    upgrade.simulation.is_expected_exit = lambda _: True
    _start(upgrade, 2, _CARRY)
    return repr(upgrade.workers[2].exits[0].error)


def play(name: str) -> str:
    with temporary_run_directory() as directory:
        simulation = Simulation(0, directory)
        found = simulation.run(lambda: globals()[name](Upgrade(simulation)))
        return " ".join(map(str, [found, *simulation.problems]))
