"""Failed records near and above the size limits, for `test_topic_settings`."""

from __future__ import annotations

from random import Random

import pytest

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from simulation.advice.shop import Shop

QUEUE = "shop-dead-letter"


def _declare(app):
    @app.agent(app.topic("scans", value_serializer="raw"), on_error="dead_letter")
    async def index(stream):
        async for _ in stream:
            raise KeyError("page")


def _run(shop, size, queue):
    value = Random(0).randbytes(int(size))
    shop.simulation.is_expected_exit = lambda _: True
    shop.kafka.create_topic(
        "scans", 1, {"max.message.bytes": str(max(len(value) + 288, 1_048_588))}
    )
    if queue != "new":
        shop.kafka.create_topic(QUEUE, 1, {"retention.ms": "-1"})
    shop.deploy(_declare)
    shop.start()
    shop.kafka.set_alter_configs_acl(QUEUE, is_granted=queue == "alterable")
    for each in (value, b"small"):
        shop.kafka.append("scans", b"key", each)
    shop.sleep(20)
    letters = [each.value for each in shop.kafka.records(QUEUE)]
    if shop.worker.exits:
        [ended] = shop.worker.exits
        assert f"--entity-name {QUEUE} --add-config max.message.bytes=" in str(ended.error)
        assert (letters, shop.kafka.lag("shop", ["scans"])) == ([], 2)
        return f"exit {ended.code}"
    assert letters == [value, b"small"], [len(each or b"") for each in letters]
    shop.stop()
    shop.run("dlq replay MODULE:APP --all --execute")
    assert [each.value for each in shop.kafka.records("scans")] == letters * 2
    return "kept"


def play(name: str) -> str:
    """Return the worker's exit code, or "kept" if the record can be replayed from its letter."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: _run(Shop(simulation, patch), *name.split()))
