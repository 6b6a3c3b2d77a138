"""Own topics that an administrator has created with other settings, for `test_topic_settings`."""

from __future__ import annotations

from concurrent.futures import Future
from functools import partial

import pytest
from confluent_kafka import KafkaError, KafkaException

from onceflow.ids import Partition
from onceflow.simulation.kafka.admin import AdminClient
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import Kafka
from simulation.advice.shop import CHANGELOG, PAYMENTS, Shop, balances, fail, get_record_key, topic
from simulation.workers.kafka_sink import TARGET

TOPICS = {
    "dead-letter": ("shop-dead-letter", 1),
    "late": ("shop-late", 1),
    "outbox": ("shop-ledger-outbox", 2),
    "repartition": ("shop-payments-card-repartition", 2),
    "changelog": ("shop-hours-changelog", 2),
    "set-changelog": ("shop-cards-changelog", 2),
    "backup": ("shop-onceflow-positions", 1),
}
CONFIGS = {
    "expiring": {"retention.ms": "604800000"},
    "bounded": {"retention.ms": "-1", "retention.bytes": "1000000"},
    "compacted": {"retention.ms": "-1", "cleanup.policy": "compact"},
    "faust": {"retention.ms": "3600000", "cleanup.policy": "compact,delete"},
}


def _declare(app):
    hours = app.Table("hours", default=int).tumbling(3600, grace=0)
    app.SetTable("cards")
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


def fail_requests(patch, request, code, is_failing):
    """Let the brokers return an error for the items of a request that ``is_failing`` picks."""
    send = getattr(AdminClient, request)

    def send_and_fail(client, items, **options):
        if request == "incremental_alter_configs":
            sent = [each for each in items if not is_failing(each.name)]
            futures = send(client, sent, **options) if sent else {}
            failed = [each for each in items if each not in sent]
        else:
            futures = send(client, items, **options)
            failed = [each for each in futures if is_failing(getattr(each, "name", each))]
        for each in failed:
            futures[each] = Future()
            futures[each].set_exception(KafkaException(KafkaError(code)))
        return futures

    patch.setattr(AdminClient, request, send_and_fail)


def _disturb(shop, patch, fault):
    if fault in {"describe_topics", "describe_configs"}:
        fail_requests(patch, fault, KafkaError.TOPIC_AUTHORIZATION_FAILED, "shop-late".__eq__)
    elif fault:
        failures = iter([True] * 3)
        code = getattr(KafkaError, fault)
        fail_requests(patch, "incremental_alter_configs", code, lambda _: next(failures, False))


def _run(shop, patch, kind, config, variant, fault=""):
    name, count = TOPICS[kind]
    target = shop.simulation.add_cluster(TARGET)
    target.create_topic("ledger", 1)
    shop.simulation.is_expected_exit = lambda _: True
    shop.deploy(_declare_retention if variant == "declared" else _declare)
    if variant == "running":
        shop.start()
        _disturb(shop, patch, fault)
        shop.kafka.get_topic_config(name).update(CONFIGS[config])
    else:
        shop.kafka.create_topic(name, count, CONFIGS[config])
        shop.kafka.set_alter_configs_acl(name, is_granted=variant != "denied")
        _disturb(shop, patch, fault)
        shop.start()
    shop.pay()
    shop.sleep(15)
    if shop.worker.exits:
        [ended] = shop.worker.exits
        assert f"--entity-name {name} --add-config" in str(ended.error), ended
        assert not shop.kafka.committed("shop")
        return f"exit {ended.code}"
    assert target.records("ledger")
    found = shop.kafka.get_topic_config(name)
    return " ".join(found[each] for each in ("cleanup.policy", "retention.ms", "retention.bytes"))


def _start_on_truncated_changelog(shop, _patch):
    """Retention has deleted state before any worker of onceflow ran."""
    shop.kafka.create_topic(CHANGELOG, 2, CONFIGS["expiring"])
    for _ in range(2):
        shop.kafka.append(CHANGELOG, b"card0", b"1", partition=0)
    shop.kafka.delete_records(Partition(CHANGELOG, 0), 1)
    shop.commit_offsets(dict.fromkeys(PAYMENTS, 0))
    errors = [shop.fail_to_start() for _ in range(2)]
    assert all("their values would be lost" in each for each in errors), errors
    return "exit 4"


def _replay_with_expiring_receipts(shop, _patch, variant):
    receipts = "shop-dead-letter-replayed"
    shop.kafka.create_topic(receipts, 1, CONFIGS["expiring"])
    shop.kafka.set_alter_configs_acl(receipts, is_granted=variant != "denied")
    shop.deploy(partial(balances, accepts=fail, on_error="dead_letter"))
    shop.start()
    shop.pay()
    shop.stop()
    code, messages = shop.try_to_run("dlq replay MODULE:APP --all --execute")
    assert bool(shop.kafka.records(receipts)) == (code == 0), messages
    return f"exit {code}" if code else shop.kafka.get_topic_config(receipts)["cleanup.policy"]


SCENARIOS = {
    "truncated": _start_on_truncated_changelog,
    "receipts": _replay_with_expiring_receipts,
}


def play(name: str) -> str:
    """Return the worker's exit code, or the topic's settings if the worker runs."""
    kind, *words = name.split()
    run = SCENARIOS.get(kind, lambda shop, patch, *more: _run(shop, patch, kind, *more))
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: run(Shop(simulation, patch), patch, *words))
