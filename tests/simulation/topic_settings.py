"""Own topics that an administrator has created with other settings, for `test_topic_settings`."""

from __future__ import annotations

import pytest

from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import Kafka
from simulation.advice.shop import Shop, get_record_key, topic
from simulation.workers.kafka_sink import TARGET

TOPICS = {
    "dead-letter": ("shop-dead-letter", 1),
    "late": ("shop-late", 1),
    "outbox": ("shop-ledger-outbox", 2),
    "repartition": ("shop-payments-card-repartition", 2),
}
CONFIGS = {
    "expiring": {"retention.ms": "604800000"},
    "bounded": {"retention.ms": "-1", "retention.bytes": "1000000"},
    "compacted": {"retention.ms": "-1", "cleanup.policy": "compact"},
}


def _declare(app):
    hours = app.Table("hours", default=int).tumbling(3600, grace=0)
    grouped = app.group_by(topic(app, "payments"), get_record_key, name="card")

    @app.agent(grouped, sink=[Kafka(TARGET, topic="ledger", name="ledger")])
    async def export(stream):
        async for card, cents in stream.items():
            hours[card] += cents
            yield f"{card} {cents}"


def _declare_retention(app):
    _declare(app)
    app.topic("shop-dead-letter", retention=604_800)
    app.topic("shop-late", retention=604_800)


def _run(shop, kind, config, variant):
    name, count = TOPICS[kind]
    target = shop.simulation.add_cluster(TARGET)
    target.create_topic("ledger", 1)
    shop.simulation.is_expected_exit = lambda _: True
    shop.deploy(_declare_retention if variant == "declared" else _declare)
    if variant == "running":
        shop.start()
        shop.kafka.get_topic_config(name).update(CONFIGS[config])
    else:
        shop.kafka.create_topic(name, count, CONFIGS[config])
        shop.kafka.set_alter_configs_acl(name, is_granted=variant != "denied")
        shop.start()
    shop.pay()
    shop.sleep(15)
    if shop.worker.exits:
        [ended] = shop.worker.exits
        assert f"--entity-name {name} --add-config" in str(ended.error)
        assert not shop.kafka.committed("shop")
        return f"exit {ended.code}"
    assert target.records("ledger")
    found = shop.kafka.get_topic_config(name)
    return " ".join(found[each] for each in ("cleanup.policy", "retention.ms", "retention.bytes"))


def play(name: str) -> str:
    """Return the worker's exit code, or the topic's settings if the worker runs."""
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: _run(Shop(simulation, patch), *name.split()))
