"""Committed offsets on a real broker: open transactions, an unresponsive broker, many threads."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import onceflow
from harness.kafka.fault_rules import Fault
from harness.kafka.proxy import KafkaProxy
from harness.kafka.wire_format import Api
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.runtime.topology_description import report_orphaned_records
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.kafka.configuration import ClientConfig

pytestmark = pytest.mark.kafka

FAR_S = 600.0
"""A bound that no test here is about."""


class Clients:
    """What commits offsets in transactions, for one group after the other."""

    def __init__(self, bootstrap):
        self.bootstrap = bootstrap
        # They outlive the broker at the end of the tests.
        self.admin = AdminClient({"bootstrap.servers": bootstrap, "log_level": 0})
        self.producer = Producer(
            {
                "bootstrap.servers": bootstrap,
                "log_level": 0,
                "transactional.id": "offsets-of-groups",
                "transaction.timeout.ms": 600_000,
            }
        )
        self.producer.init_transactions(FAR_S)


@pytest.fixture(scope="module")
def clients(kafka):
    return Clients(kafka.bootstrap)


class Group:
    """A group whose offsets of one partition are committed by transactions."""

    def __init__(self, clients, name):
        self.name = name
        self.partition = Partition(f"{name}-in", 0)
        self.wanted = frozenset({self.partition})
        topic = self.partition.topic
        clients.admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(FAR_S)
        self._member = Consumer({"bootstrap.servers": clients.bootstrap, "group.id": name})
        self._producer = clients.producer

    def send(self, offset):
        self._producer.begin_transaction()
        place = TopicPartition(self.partition.topic, 0, offset, f"at {offset}")
        metadata = self._member.consumer_group_metadata()
        self._producer.send_offsets_to_transaction([place], metadata)

    def commit(self):
        self._producer.commit_transaction(FAR_S)

    def abort(self):
        self._producer.abort_transaction(FAR_S)

    def expected(self, offset):
        return {self.partition: OffsetAndMetadata(offset, f"at {offset}")}

    def close(self):
        self._member.close()


@pytest.fixture
def group(clients, unique):
    made = Group(clients, unique("group"))
    yield made
    made.close()


@pytest.fixture
def proxy(kafka):
    with KafkaProxy(kafka.bootstrap) as running:
        yield running


@pytest.fixture
def offsets(proxy):
    reader = CommittedOffsetReader(ClientConfig(proxy.bootstrap))
    yield reader
    reader.close()


def test_a_reader_is_no_member_of_the_group_it_reads(clients, group, offsets):
    group.send(3)
    group.commit()
    assert offsets.read_blocking(
        group.name, group.wanted, OffsetReadConsistency.STABLE, FAR_S
    ) == group.expected(3)
    assert offsets.read_blocking(
        group.name, group.wanted, OffsetReadConsistency.LATEST, FAR_S
    ) == group.expected(3)
    described = clients.admin.describe_consumer_groups([group.name])[group.name].result(FAR_S)
    assert described.members == []


def test_a_stable_reading_takes_the_offset_as_soon_as_the_transaction_has_ended(
    proxy, group, offsets
):
    group.send(1)
    group.commit()
    for end, found in ((group.abort, 1), (group.commit, 2)):
        group.send(2)
        asked = proxy.rule(Api.OFFSET_FETCH, Fault.COUNT, times=100)
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(offsets.read_blocking, group.name, group.wanted, timeout_s=FAR_S)
            # Once refused it is asked again, and again.
            asked.wait_hit(3)
            assert not waiting.done()
            end()
            # By a reading that waited for it: who gives that up asks anew only near the bound.
            assert waiting.result() == group.expected(found)
        proxy.clear()


def test_pending_offsets_are_reported_within_the_timeout_and_later_reads_work(group, offsets):
    group.send(1)
    for _ in range(2):
        with pytest.raises(OffsetsPending, match=r"are still pending after 0\.5 s") as pending:
            offsets.read_blocking(
                group.name, group.wanted, OffsetReadConsistency.STABLE, 0.5, FAR_S
            )
        assert pending.value.partitions == group.wanted
    empty = {group.partition: OffsetAndMetadata(None, "")}
    assert (
        offsets.read_blocking(group.name, group.wanted, OffsetReadConsistency.LATEST, FAR_S)
        == empty
    )
    group.commit()
    assert offsets.read_blocking(
        group.name, group.wanted, OffsetReadConsistency.STABLE, FAR_S
    ) == group.expected(1)


def test_an_unresponsive_broker_is_unreachable_not_pending(proxy, group, offsets):
    group.send(1)
    assert offsets.read_blocking(group.name, group.wanted, OffsetReadConsistency.LATEST, FAR_S)
    proxy.block()
    for stability in OffsetReadConsistency:
        with pytest.raises(Unreachable, match="no response within"):
            offsets.read_blocking(group.name, group.wanted, stability, 0.5)
    proxy.unblock()
    group.commit()
    assert offsets.read_blocking(
        group.name, group.wanted, OffsetReadConsistency.STABLE, FAR_S
    ) == group.expected(1)


def test_threads_keep_reading_while_others_time_out_and_while_the_reader_closes(group, offsets):
    """A consumer that one thread abandons must stay open until the other threads stop using it."""
    group.send(1)
    stopping, turned = threading.Event(), threading.Condition()
    turns = Counter()

    def read(number):
        found = []
        # The last two never give up, so that something is read however slow the broker is.
        bound_s = 0.2 + number / 20 if number < 6 else FAR_S
        while not stopping.is_set():
            stability = list(OffsetReadConsistency)[number % 2]
            with suppress(OffsetsPending, Unreachable):
                found.append(offsets.read_blocking(group.name, group.wanted, stability, bound_s))
            with turned:
                turns[number] += 1
                turned.notify_all()
        return found

    def wait_turns(is_enough):
        with turned:
            turned.wait_for(is_enough)

    with ThreadPoolExecutor(8) as pool:
        readers = [pool.submit(read, number) for number in range(8)]
        wait_turns(lambda: all(turns[number] >= 2 for number in range(6)))
        group.commit()
        for _ in range(10):
            offsets.close()
            enough = turns.total() + 8
            wait_turns(lambda enough=enough: turns.total() >= enough)
        stopping.set()
        seen = [each for reader in readers for each in reader.result()]
    allowed = [{group.partition: OffsetAndMetadata(None, "")}, group.expected(1)]
    assert seen
    assert all(each in allowed for each in seen)


async def test_orphaned_records_are_distinguished_from_transaction_markers(clients, unique, caplog):
    """The application's agent `count`, which uses `group_by()`, has been renamed."""
    app = onceflow.App(unique("renamed"), broker=clients.bootstrap)
    runtime = get_runtime(app)
    topic = f"{app.conf.id}-count-{app.conf.id}-letter-repartition"
    clients.admin.create_topics([NewTopic(topic, 1, 1)])[topic].result(FAR_S)
    member = Consumer({"bootstrap.servers": clients.bootstrap, "group.id": app.conf.id})
    try:
        for offset, is_told in ((1, True), (2, False)):
            clients.producer.begin_transaction()
            if is_told:
                clients.producer.produce(topic, b"ant")
                clients.producer.produce(topic, b"bee")
            place, metadata = TopicPartition(topic, 0, offset), member.consumer_group_metadata()
            clients.producer.send_offsets_to_transaction([place], metadata)
            clients.producer.commit_transaction(FAR_S)
            # The commit has returned before its offset can be read.
            await runtime.clients.read_stable_offsets([Partition(topic, 0)])
            caplog.clear()
            await report_orphaned_records(
                runtime.context, runtime.clients, runtime.offset_backup.store.snapshot
            )
            assert (topic in caplog.text) == is_told
    finally:
        member.close()
        await runtime.clients.stop()
