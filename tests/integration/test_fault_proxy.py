"""The fault proxy in front of a real Kafka, and the transaction protocol flaw that it exposes."""

from __future__ import annotations

import asyncio
import time

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, NewTopic

from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import committed_values
from harness.kafka.wire_format import Api
from onceflow.ids import Partition

pytestmark = [pytest.mark.kafka, pytest.mark.long]
pytest_plugins = ["harness.kafka.cluster"]


@pytest.fixture
def proxy(kafka):
    with KafkaProxy(kafka.bootstrap) as running:
        yield running


@pytest.fixture
def topic(kafka, unique):
    name = unique("proxied")
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(name, 1, 1)])[name].result(600)
    return name


@pytest.fixture
def producer(proxy, unique):
    """A transactional producer, initialised, all of whose connections go through the proxy."""
    made = Producer(
        {
            "bootstrap.servers": proxy.bootstrap,
            "transactional.id": unique("tx"),
            "transaction.timeout.ms": 600_000,
            "linger.ms": 0,
            "log_level": 0,
        }
    )
    made.init_transactions(600)
    return made


def send(producer, topic, value):
    producer.produce(topic, value, partition=0)
    assert producer.flush(600) == 0


def stable_end(admin, topic):
    """Where a committed reader ends: below the first open transaction."""
    (offset,) = asyncio.run(admin.last_stable_offsets([Partition(topic, 0)])).values()
    return offset


def test_clients_stay_on_the_proxy_whatever_they_connect_to(proxy, kafka, producer, topic, unique):
    producer.begin_transaction()
    send(producer, topic, b"a")
    producer.commit_transaction(600)
    reader = Consumer(
        {
            "bootstrap.servers": proxy.bootstrap,
            "group.id": unique("group"),
            "auto.offset.reset": "earliest",
            "isolation.level": "read_committed",
        }
    )
    reader.subscribe([topic])
    message = reader.poll(600)
    reader.close()
    assert message.value() == b"a"
    for api in (Api.PRODUCE, Api.FETCH, Api.END_TXN, Api.JOIN_GROUP, Api.FIND_COORDINATOR):
        assert proxy.counts[api] > 0, api
    assert proxy.passed == proxy.counts
    admin = AdminClient({"bootstrap.servers": proxy.bootstrap})
    brokers = admin.list_topics(timeout=600).brokers.values()
    proxied = {f"{node.host}:{node.port}" for node in brokers}
    assert proxied == set(proxy.bootstrap.split(","))
    assert proxied.isdisjoint(kafka.bootstrap.split(","))


def test_a_late_duplicate_end_txn_commits_the_next_open_transaction(
    proxy, kafka, admin, producer, topic
):
    """The flaw: in the first transaction protocol, an EndTxn does not identify its transaction."""
    late = proxy.rule(Api.END_TXN, Fault.DUPLICATE_LATE)
    producer.begin_transaction()
    send(producer, topic, b"first")
    producer.commit_transaction(600)
    late.wait_hit()
    assert late.hit[0].is_commit
    assert committed_values(kafka.bootstrap, topic) == [b"first"]
    producer.begin_transaction()
    send(producer, topic, b"second, not committed by anybody")
    assert stable_end(admin, topic) == 2
    late.release()
    assert late.wait_answer() == 0
    assert committed_values(kafka.bootstrap, topic) == [
        b"first",
        b"second, not committed by anybody",
    ]
    with pytest.raises(KafkaException) as caught:
        producer.abort_transaction(600)
    assert caught.value.args[0].code() == KafkaError.INVALID_TXN_STATE
    assert committed_values(kafka.bootstrap, topic)[1:] == [b"second, not committed by anybody"]


def test_an_immediate_duplicate_end_txn_is_harmless(proxy, kafka, producer, topic):
    double = proxy.rule(Api.END_TXN, Fault.DUPLICATE)
    for value in (b"a", b"b"):
        producer.begin_transaction()
        send(producer, topic, value)
        producer.commit_transaction(600)
    double.wait_answer()
    assert committed_values(kafka.bootstrap, topic) == [b"a", b"b"]
    assert proxy.passed[Api.END_TXN] == proxy.counts[Api.END_TXN] + 1


def test_a_held_end_txn_blocks_the_commit_until_it_is_released(
    proxy, kafka, admin, producer, topic
):
    held = proxy.rule(Api.END_TXN, Fault.HOLD_REQUEST)
    producer.begin_transaction()
    send(producer, topic, b"a")
    with pytest.raises(KafkaException) as caught:
        producer.commit_transaction(1)
    assert caught.value.args[0].retriable()
    assert held.hits == 1
    assert stable_end(admin, topic) == 0
    held.release()
    producer.commit_transaction(600)
    assert committed_values(kafka.bootstrap, topic) == [b"a"]


def test_a_commit_takes_effect_although_its_response_is_dropped(proxy, kafka, producer, topic):
    dropped = proxy.rule(Api.END_TXN, Fault.DROP_RESPONSE)
    producer.begin_transaction()
    send(producer, topic, b"a")
    with pytest.raises(KafkaException):
        producer.commit_transaction(1)
    assert dropped.wait_answer() == 0
    assert committed_values(kafka.bootstrap, topic) == [b"a"]


def test_a_connection_cut_after_the_commit_makes_the_client_send_it_again(
    proxy, kafka, producer, topic
):
    cut = proxy.rule(Api.END_TXN, Fault.CUT_AFTER)
    producer.begin_transaction()
    send(producer, topic, b"a")
    producer.commit_transaction(600)
    assert cut.hits == 1
    # A broker that still writes the markers of the first request refuses the second for a moment.
    assert proxy.counts[Api.END_TXN] >= 2
    assert committed_values(kafka.bootstrap, topic) == [b"a"]


def test_a_delay_affects_only_its_own_connection(proxy, kafka, producer, topic):
    proxy.rule(Api.ADD_PARTITIONS_TO_TXN, Fault.DELAY_REQUEST, delay_s=0.5)
    producer.begin_transaction()
    begun_s = time.monotonic()
    send(producer, topic, b"a")
    assert time.monotonic() - begun_s >= 0.5
    producer.commit_transaction(600)
    # Nobody waits for the end of this delay: it only has to be longer than any other request takes.
    delayed = proxy.rule(Api.ADD_PARTITIONS_TO_TXN, Fault.DELAY_REQUEST, delay_s=600.0)
    producer.begin_transaction()
    producer.produce(topic, b"b", partition=0)
    delayed.wait_hit()
    passed = proxy.passed[Api.ADD_PARTITIONS_TO_TXN]
    AdminClient({"bootstrap.servers": proxy.bootstrap}).list_topics(topic, timeout=60)
    assert proxy.passed[Api.ADD_PARTITIONS_TO_TXN] == passed


def test_a_rule_applies_to_matching_requests_after_skipping_the_first_ones(
    proxy, producer, topic, unique
):
    stranger = proxy.rule(Api.END_TXN, Fault.COUNT, transactional_id="another-*", times=100)
    chosen = proxy.rule(Api.END_TXN, Fault.COUNT, transactional_id="tx-*", skip=1, times=1)
    aborts = proxy.rule(Api.END_TXN, Fault.COUNT, where=lambda r: not r.is_commit, times=100)
    for number in range(3):
        producer.begin_transaction()
        send(producer, topic, str(number).encode())
        producer.commit_transaction(600)
    producer.begin_transaction()
    send(producer, topic, b"x")
    producer.abort_transaction(600)
    assert (stranger.hits, chosen.hits, aborts.hits) == (0, 1, 1)
    assert proxy.counts[Api.END_TXN] == 4


def test_a_held_request_reaches_the_broker_after_its_client_disconnects(
    proxy, kafka, admin, topic, unique
):
    held = proxy.rule(Api.END_TXN, Fault.HOLD_REQUEST)
    producer = Producer(
        {
            "bootstrap.servers": proxy.bootstrap,
            "transactional.id": unique("tx"),
            "log_level": 0,
        }
    )
    producer.init_transactions(600)
    producer.begin_transaction()
    send(producer, topic, b"a")
    with pytest.raises(KafkaException):
        producer.commit_transaction(1)
    del producer
    proxy.cut()
    assert stable_end(admin, topic) == 0
    held.release()
    assert held.wait_answer() == 0
    assert committed_values(kafka.bootstrap, topic) == [b"a"]


def test_a_blocked_proxy_passes_nothing_on_until_it_is_unblocked(
    proxy, kafka, admin, producer, topic
):
    producer.begin_transaction()
    send(producer, topic, b"a")
    proxy.block()
    with pytest.raises(KafkaException):
        producer.commit_transaction(1)
    assert stable_end(admin, topic) == 0
    proxy.unblock()
    producer.commit_transaction(600)
    assert committed_values(kafka.bootstrap, topic) == [b"a"]


def test_clients_survive_a_cut_connection(proxy, kafka, producer, topic):
    for value in (b"a", b"b"):
        producer.begin_transaction()
        send(producer, topic, value)
        producer.commit_transaction(600)
        proxy.cut()
    assert committed_values(kafka.bootstrap, topic) == [b"a", b"b"]
