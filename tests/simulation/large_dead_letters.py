"""Failed records near and above the size limits, for `test_topic_settings`."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import partial
from random import Random

import pytest
from confluent_kafka import KafkaError

from onceflow.observe.log_events import LogEvent
from onceflow.simulation.runner import temporary_run_directory
from onceflow.simulation.simulation import Simulation
from onceflow.sinks import SQLite
from simulation.advice.shop import Shop, balances, topic
from simulation.topic_settings import fail_requests

QUEUE = "shop-dead-letter"
LIMIT = "max.message.bytes"


def _declare(app, on_error="dead_letter"):
    balances(app)

    @app.agent(app.topic("scans", value_serializer="raw"), on_error=on_error)
    async def index(stream):
        async for _ in stream:
            raise KeyError("page")


def _create_queue(shop, limit_bytes=1_048_588, *, is_alterable=False):
    shop.kafka.create_topic(QUEUE, 1, {"retention.ms": "-1", LIMIT: str(limit_bytes)})
    shop.kafka.set_alter_configs_acl(QUEUE, is_granted=is_alterable)


def _read_letters(shop):
    return [each.value for each in shop.kafka.records(QUEUE)]


def _follow_alerts(shop):
    """Return a function that runs the logged command, if any, and says whether it has."""
    actions = []

    def on_log(record):
        if getattr(record.msg, "event", None) is LogEvent.DEAD_LETTER_TOO_LARGE:
            actions.append(record.msg.keys["action"])

    def follow():
        if not actions:
            return "kept"
        letters = _read_letters(shop)
        for _ in range(3):  # The worker's other inputs continue, also after its own retries.
            shop.sleep(25)
            shop.expect_exact()
        assert _read_letters(shop) == letters
        _, limit = actions[-1].split(f"--entity-name {QUEUE} --add-config {LIMIT}=")
        shop.kafka.get_topic_config(QUEUE)[LIMIT] = limit
        shop.sleep(15)
        return "waited"

    shop.simulation.on_log.append(on_log)
    return follow


def _fail_on_record(shop, patch, size, queue, on_error="dead_letter"):
    value = Random(0).randbytes(int(size))
    shop.kafka.create_topic("scans", 2, {LIMIT: str(max(len(value) + 388, 1_048_588))})
    if queue != "new":
        _create_queue(shop, is_alterable=queue == "alterable")
    if queue == "hidden":
        code = KafkaError.TOPIC_AUTHORIZATION_FAILED
        fail_requests(patch, "describe_configs", code, QUEUE.__eq__)
    shop.deploy(partial(_declare, on_error=on_error))
    follow = _follow_alerts(shop)
    shop.start()
    shop.kafka.set_alter_configs_acl(QUEUE, is_granted=queue == "alterable")
    for each in (value, b"small"):
        shop.kafka.append("scans", b"key", each, partition=1)
    shop.sleep(20)
    shop.kafka.append("scans", b"other", b"other", partition=0)
    shop.sleep(20)
    assert b"other" in _read_letters(shop)
    outcome = follow()
    letters = [each for each in _read_letters(shop) if each != b"other"]
    assert letters == [value, b"small"], [len(each or b"") for each in letters]
    assert not shop.worker.exits
    shop.stop()
    shop.run("dlq replay MODULE:APP --all --execute")
    assert [e.value for e in shop.kafka.records("scans") if e.value != b"other"] == letters * 2
    return outcome


def _fail_in_backfill(shop, _patch):
    """A table is added to a topic, and cannot read a record that was consumed before."""
    value = Random(0).randbytes(3_000_000)
    shop.kafka.create_topic("scans", 3, {LIMIT: "4000000"})
    _create_queue(shop)
    shop.kafka.append("scans", b"key", value, partition=2)  # No payment belongs to its task.
    shop.deploy(partial(_declare, on_error="skip"))
    shop.work()

    def declare(app):
        balances(app)
        app.Table("latest").follow(topic(app, "scans"))

    shop.deploy(declare)
    follow = _follow_alerts(shop)
    shop.start()
    shop.sleep(10)
    outcome = follow()
    assert _read_letters(shop) == [value]
    return outcome


def _fail_after_another_worker(shop, _patch):
    """Another worker has raised the limit further since this one has read it."""
    value = Random(0).randbytes(2_000_000)
    shop.kafka.create_topic("scans", 1, {LIMIT: "6000000"})
    _create_queue(shop, is_alterable=True)
    shop.deploy(_declare)
    shop.start()
    shop.kafka.get_topic_config(QUEUE)[LIMIT] = "5000000"
    shop.kafka.append("scans", b"key", value)
    shop.sleep(5)
    assert _read_letters(shop) == [value]
    assert shop.kafka.get_topic_config(QUEUE)[LIMIT] == "5000000"
    return "kept"


def _reject_row(shop, _patch, size, queue):
    path = shop.worker.directory.parent / "files.db"
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            "CREATE TABLE files (content BLOB); CREATE TRIGGER closed BEFORE INSERT ON files "
            f"BEGIN SELECT RAISE(ABORT, '{'no ' * 200}'); END"
        )

    def declare(app):
        balances(app)

        @app.agent(topic(app, "deposits"), sink=[SQLite(str(path), table="files")])
        async def store(stream):
            async for size_bytes in stream:
                yield {"content": Random(0).randbytes(size_bytes)}

    _create_queue(shop, 500_000 if queue == "small" else 1_048_588)
    shop.deploy(declare)
    follow = _follow_alerts(shop)
    shop.start()
    for each in (size.encode(), b"10"):
        shop.kafka.append("deposits", b"key", each)
    shop.sleep(15)
    assert _read_letters(shop), "the small row has waited for the large one"
    outcome = follow()
    small, large = sorted(_read_letters(shop), key=len)
    assert (Random(0).randbytes(10) in small, Random(0).randbytes(int(size)) in large) == (1, 1)
    assert not shop.worker.exits
    return outcome


SCENARIOS = {
    "record": _fail_on_record,
    "backfill": _fail_in_backfill,
    "raised_by_another": _fail_after_another_worker,
    "row": _reject_row,
}


def play(name: str) -> str:
    """Return "kept" if the letter is written whole, and "waited" if it needs an operator first."""
    kind, *words = name.split()
    with temporary_run_directory() as directory, pytest.MonkeyPatch.context() as patch:
        simulation = Simulation(0, directory)
        return simulation.run(lambda: SCENARIOS[kind](Shop(simulation, patch), patch, *words))
