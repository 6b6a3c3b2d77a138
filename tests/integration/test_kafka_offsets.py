"""Committed offsets on a real broker: open transactions, silence, and many threads."""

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
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.engine.runtime.topology_description import warn_of_left
from onceflow.errors import Unreachable
from onceflow.ids import Partition
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import Committed, CommittedOffsets, Pending, Stability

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
        return {self.partition: Committed(offset, f"at {offset}")}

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
    reader = CommittedOffsets(ClientConfig(proxy.bootstrap))
    yield reader
    reader.close()


def test_a_reader_is_no_member_of_the_group_it_reads(clients, group, offsets):
    group.send(3)
    group.commit()
    assert offsets.read(group.name, group.wanted, Stability.STABLE, FAR_S) == group.expected(3)
    assert offsets.read(group.name, group.wanted, Stability.LATEST, FAR_S) == group.expected(3)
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
            waiting = pool.submit(offsets.read, group.name, group.wanted, timeout_s=FAR_S)
            # Once refused it is asked again, and again.
            asked.wait_hit(3)
            assert not waiting.done()
            end()
            # By a reading that waited for it: who gives that up asks anew only near the bound.
            assert waiting.result() == group.expected(found)
        proxy.clear()


def test_pending_is_told_within_the_bound_and_reading_goes_on_afterwards(group, offsets):
    group.send(1)
    for _ in range(2):
        with pytest.raises(Pending, match=r"are still pending after 0\.5 s") as pending:
            offsets.read(group.name, group.wanted, Stability.STABLE, 0.5, FAR_S)
        assert pending.value.partitions == group.wanted
    empty = {group.partition: Committed(None, "")}
    assert offsets.read(group.name, group.wanted, Stability.LATEST, FAR_S) == empty
    group.commit()
    assert offsets.read(group.name, group.wanted, Stability.STABLE, FAR_S) == group.expected(1)


def test_a_silent_broker_is_unreachable_and_not_pending(proxy, group, offsets):
    group.send(1)
    assert offsets.read(group.name, group.wanted, Stability.LATEST, FAR_S)
    proxy.block()
    for stability in Stability:
        with pytest.raises(Unreachable, match="no response within"):
            offsets.read(group.name, group.wanted, stability, 0.5)
    proxy.unblock()
    group.commit()
    assert offsets.read(group.name, group.wanted, Stability.STABLE, FAR_S) == group.expected(1)


def test_many_threads_read_while_others_give_up_and_while_it_is_closed(group, offsets):
    """A consumer that one thread gives up is in use by others, and must live until they leave."""
    group.send(1)
    stopping, turned = threading.Event(), threading.Condition()
    turns = Counter()

    def read(number):
        found = []
        # The last two never give up, so that something is read however slow the broker is.
        bound_s = 0.2 + number / 20 if number < 6 else FAR_S
        while not stopping.is_set():
            stability = list(Stability)[number % 2]
            with suppress(Pending, Unreachable):
                found.append(offsets.read(group.name, group.wanted, stability, bound_s))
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
    allowed = [{group.partition: Committed(None, "")}, group.expected(1)]
    assert seen
    assert all(each in allowed for each in seen)


async def test_records_without_a_reader_are_told_apart_from_marks_of_transactions(
    clients, unique, caplog
):
    """Of an application whose agent `count`, around a `group_by()`, has another name now."""
    app = onceflow.App(unique("renamed"), broker=clients.bootstrap)
    runtime = runtime_of(app)
    topic = f"count-{app.conf.id}-letter-repartition"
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
            await runtime.clients.read_stable([Partition(topic, 0)])
            caplog.clear()
            await warn_of_left(runtime)
            assert (topic in caplog.text) == is_told
    finally:
        member.close()
        await runtime.clients.stop()
