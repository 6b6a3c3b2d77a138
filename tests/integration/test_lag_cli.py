"""``onceflow lag`` on a real Kafka: committed and pending offsets, open transactions, and deleted
records.
"""

from __future__ import annotations

import importlib
import json
import sys
import time
from contextlib import suppress

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from onceflow.cli import main
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.ids import CommitEpoch, Incarnation, Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import fetch_next_timestamps
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

HELD = CommitMarker(Incarnation("w1"), CommitEpoch(3)).encode()


class Shop:
    """The application of ``harness.driver.shop_app``, of which no worker runs."""

    def __init__(self, bootstrap, app_id):
        self.bootstrap = bootstrap
        self.app_id = app_id
        self.orders = f"{app_id}-orders"
        self.admin = AdminClient({"bootstrap.servers": bootstrap})
        for made in self.admin.create_topics([NewTopic(self.orders, 2, 1)]).values():
            made.result()

    def produce(self, partition, *values, transaction=None):
        """Send records; in a transaction that stays open if one is given."""
        producer = transaction or Producer(
            {"bootstrap.servers": self.bootstrap, "enable.idempotence": True}
        )
        for value in values:
            producer.produce(self.orders, value, partition=partition)
        assert producer.flush(30) == 0

    def transactional(self):
        producer = Producer(
            {"bootstrap.servers": self.bootstrap, "transactional.id": f"{self.app_id}.w1.0"}
        )
        producer.init_transactions(30)
        producer.begin_transaction()
        return producer

    def offsets(self, *offsets, metadata=HELD):
        return [TopicPartition(self.orders, n, o, metadata) for n, o in enumerate(offsets)]

    def commit(self, *offsets, metadata=HELD):
        consumer = Consumer({"bootstrap.servers": self.bootstrap, "group.id": self.app_id})
        consumer.commit(offsets=self.offsets(*offsets, metadata=metadata), asynchronous=False)
        consumer.close()

    def delete_before(self, offset):
        for each in self.admin.delete_records([TopicPartition(self.orders, 0, offset)]).values():
            each.result()


@pytest.fixture
def shop(kafka, unique, monkeypatch, tmp_path):
    made = Shop(kafka.bootstrap, unique("shop"))
    monkeypatch.setenv("SHOP_APP", made.app_id)
    monkeypatch.setenv("SHOP_BROKER", f"onceflow://{kafka.bootstrap}")
    monkeypatch.setenv("SHOP_DATA", str(tmp_path))
    sys.modules.pop("harness.driver.shop_app", None)
    importlib.import_module("harness.driver.shop_app")
    yield made
    sys.modules.pop("harness.driver.shop_app", None)


def lag(capsys, *arguments):
    """Run the command; returns exit code, document and what it said."""
    capsys.readouterr()
    with pytest.raises(SystemExit) as left:
        main(["lag", *arguments, "-o", "json"])
    said = capsys.readouterr()
    return left.value.code, json.loads(said.out) if said.out else None, said.err


def test_lag_of_an_application_from_before_its_start_to_a_pending_transaction(shop, capsys):
    sent_ns = time.time_ns()
    shop.produce(0, b"a", b"b", b"c")
    code, document, said = lag(capsys, "harness.driver.shop_app:app")
    first, second = document["partitions"]
    assert (code, document["app"], document["lag"]) == (1, shop.app_id, 3)
    assert f"{shop.app_id} has never run on this cluster" in said
    assert (first["state"], first["committed"], first["lag"]) == ("not_started", None, 3)
    assert (second["lag"], second["age_s"]) == (0, None)
    assert 0 <= first["age_s"] <= (time.time_ns() - sent_ns) / 1e9 + 0.001

    shop.commit(2, 0)
    code, document, _ = lag(capsys, "--app", shop.app_id, "--broker", shop.bootstrap)
    first, second = document["partitions"]
    assert (code, document["lag"], document["is_pending"]) == (0, 1, False)
    assert (first["committed"], first["lag"], first["owner"]) == (2, 1, None)
    marker = {"incarnation": "w1", "commit_epoch": 3, "is_held": True, "clock_ms": None}
    assert first["last_commit"] == marker

    # What a writer's open transaction holds is no lag, and an open one of ours is pending.
    transaction = shop.transactional()
    shop.produce(0, b"d", b"e", transaction=transaction)
    transaction.send_offsets_to_transaction(
        shop.offsets(3, 0),
        Consumer(
            {"bootstrap.servers": shop.bootstrap, "group.id": shop.app_id}
        ).consumer_group_metadata(),
        30,
    )
    code, document, _ = lag(capsys, "--app", shop.app_id, "--broker", shop.bootstrap)
    first = document["partitions"][0]
    assert (code, document["is_pending"], first["committed"]) == (0, True, 2)
    assert (first["lag"], first["in_open_transactions"]) == (1, 2)
    assert (first["last_stable_offset"], first["high_watermark"]) == (3, 5)

    # Its marker takes an offset, for which nobody waits.
    transaction.abort_transaction(30)
    shop.commit(3, 0)
    code, document, _ = lag(capsys, "--app", shop.app_id, "--broker", shop.bootstrap)
    first = document["partitions"][0]
    assert (first["high_watermark"], first["lag"], first["age_s"]) == (6, 0, None)


def test_an_owner_is_named_while_it_is_in_the_group(shop, capsys):
    shop.produce(0, b"a")
    consumer = Consumer(
        {"bootstrap.servers": shop.bootstrap, "group.id": shop.app_id, "client.id": "worker-7"}
    )
    try:
        consumer.subscribe([shop.orders])
        while not consumer.assignment():
            consumer.poll(0.1)
        code, document, _ = lag(capsys, "harness.driver.shop_app:app")
    finally:
        consumer.close()
    owner = document["partitions"][0]["owner"]
    assert (code, document["group_state"], owner["client_id"]) == (0, "stable", "worker-7")


def test_records_deleted_before_being_read_exit_with_data_at_risk(shop, capsys):
    shop.produce(0, b"a", b"b", b"c")
    shop.commit(1, 0)
    shop.delete_before(2)
    code, document, said = lag(capsys, "harness.driver.shop_app:app")
    assert (code, document["partitions"][0]["state"]) == (4, "out_of_log")
    assert "onceflow reset" in said

    shop.commit(2, 0, metadata="another program's")
    code, document, said = lag(capsys, "harness.driver.shop_app:app")
    assert (code, document["partitions"][0]["state"], document["lag"]) == (4, "not_ours", 1)
    assert "another program" in said


@pytest.mark.parametrize(
    ("offset", "metadata", "is_valid"),
    [(1, HELD, False), (2, HELD, True), (3, "", True), (4, HELD, False), (2, "foreign", False)],
)
def test_the_preflight_check_warns_of_an_invalid_offset(shop, capsys, offset, metadata, is_valid):
    shop.produce(0, b"a", b"b", b"c")
    shop.commit(offset, metadata=metadata)
    shop.delete_before(2)
    with suppress(SystemExit):
        main(["check", "harness.driver.shop_app:app", "--no-probe", "-o", "json"])
    findings = json.loads(capsys.readouterr().out)["findings"]
    found = [(e["level"], e["message"].split()[-1]) for e in findings if e["check"] == "offsets"]
    assert found == ([] if is_valid else [("warning", f"{shop.orders}[0]")])


def test_a_trim_during_the_command_is_not_a_loss(shop, capsys, monkeypatch):
    shop.produce(0, b"a", b"b", b"c")
    shop.commit(1, 0)
    fetch = KafkaAdmin.fetch_start_offsets

    def trim_and_fetch(admin, partitions):
        shop.commit(2, 0)
        shop.delete_before(2)
        return fetch(admin, partitions)

    monkeypatch.setattr(KafkaAdmin, "fetch_start_offsets", trim_and_fetch)
    code, document, _ = lag(capsys, "harness.driver.shop_app:app")
    assert (code, document["lag"]) == (0, 1)


def test_records_consumed_and_deleted_meanwhile_have_no_pending_timestamp(shop):
    """Workers trim repartition topics, even between the command's two requests."""
    shop.produce(0, b"a", b"b", b"c")
    for each in shop.admin.delete_records([TopicPartition(shop.orders, 0, 2)]).values():
        each.result()
    partition = Partition(shop.orders, 0)
    assert fetch_next_timestamps(ClientConfig(shop.bootstrap), {partition: 0}, 60) == {
        partition: None
    }


def test_an_unreachable_kafka_has_its_own_exit_code(capsys):
    code, document, said = lag(capsys, "--app", "x", "--broker", "127.0.0.1:1", "--timeout", "1")
    assert (code, document) == (3, None)
    assert "No Kafka broker is running at 127.0.0.1:1. Nothing was changed." in said
    assert "onceflow kafka start --port 1" in said


def test_the_application_must_be_specified_exactly_once(capsys):
    assert lag(capsys)[0] == 2
    assert lag(capsys, "harness.driver.shop_app:app", "--app", "x")[0] == 2
