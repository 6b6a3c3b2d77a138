"""Committed offsets while the group coordinator moves, and the timeout for sending offsets to a
frozen coordinator.
"""

from __future__ import annotations

import asyncio
import threading
import time

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

from onceflow.errors import OutcomeUnknown, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetReadConsistency,
    OffsetsPending,
    commit_as_non_member,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.producer import BlockingCallThread, TransactionalProducer
from onceflow.limits import SEND_OFFSETS_S_MAX

pytestmark = [pytest.mark.faults, pytest.mark.kafka, pytest.mark.long]


class Committer:
    """Commits 1, 2, 3 … of one partition as fast as it can, on a thread; a context manager.

    Fields: ``tried`` is the highest offset sent, ``done`` the highest one that was acknowledged.
    """

    def __init__(self, bootstrap, group, partition):
        self.tried = self.done = 0
        self._partition = partition
        self._consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": group})
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._main)

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_):
        self._stopping.set()
        self._thread.join()
        self._consumer.close()

    def _main(self):
        while not self._stopping.is_set():
            self.tried += 1
            place = TopicPartition(
                self._partition.topic, self._partition.number, self.tried, f"at {self.tried}"
            )
            try:
                (answer,) = self._consumer.commit(offsets=[place], asynchronous=False)
            except KafkaException:
                time.sleep(0.1)
                continue
            if answer.error is None:
                self.done = self.tried
            time.sleep(0.01)


def make_topic(kafka, name):
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    admin.create_topics([NewTopic(name, 1, len(kafka.brokers))])[name].result(30)
    return Partition(name, 0)


def coordinator_of(kafka, group):
    """Number of the broker that coordinates a group."""
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    described = admin.describe_consumer_groups([group], request_timeout=20)[group].result(30)
    return described.coordinator.id


class Reader:
    """Reads in turn latest and stable, and checks each answer against what was committed by then.

    Fields: ``answers`` counts them by kind.
    """

    def __init__(self, offsets, group, committer, partition):
        self.answers = dict.fromkeys(OffsetReadConsistency, 0)
        self._offsets, self._group = offsets, group
        self._committer, self._partition = committer, partition

    def read(self, stability):
        before = self._committer.done
        try:
            found = self._offsets.read_blocking(self._group, {self._partition}, stability, 3.0)
        except Unreachable:
            return
        at = found[self._partition]
        self.answers[stability] += 1
        # A new coordinator may not know the last commit yet, see `kafka.committed_offsets`.
        known = before if stability is OffsetReadConsistency.PROVEN else before - 1
        assert known <= (at.offset or 0) <= self._committer.tried
        assert at.metadata == (f"at {at.offset}" if at.offset else "")

    def read_until(self, reached):
        deadline = time.monotonic() + 60
        while not reached():
            told = (self.answers, self._committer.tried, self._committer.done)
            assert time.monotonic() < deadline, told
            for stability in OffsetReadConsistency:
                self.read(stability)

    def read_on(self):
        """Until commits go on and both kinds of reading are answered again."""
        done, answers = self._committer.done + 20, {k: n + 20 for k, n in self.answers.items()}
        self.read_until(
            lambda: (
                self._committer.done >= done
                and all(self.answers[each] >= count for each, count in answers.items())
            )
        )


@pytest.mark.parametrize("end", ["kill", "stop_broker"])
def test_offset_fetch_during_a_coordinator_move_is_correct_or_gets_no_response(
    three_brokers, unique, end
):
    group, partition = unique("group"), make_topic(three_brokers, unique("in"))
    offsets = CommittedOffsetReader(ClientConfig(three_brokers.bootstrap))
    with Committer(three_brokers.bootstrap, group, partition) as committer:
        reader = Reader(offsets, group, committer, partition)
        reader.read_on()
        former = coordinator_of(three_brokers, group)
        ending = threading.Thread(target=getattr(three_brokers, end), args=(former,))
        ending.start()
        reader.read_until(lambda: not ending.is_alive())
        reader.read_on()
        assert coordinator_of(three_brokers, group) != former
        three_brokers.start_broker(former)
        reader.read_on()
    offsets.close()


def test_proven_offset_read_does_not_trust_a_stale_group_coordinator(three_brokers, unique):
    """Behind a network partition, the old coordinator still returns stale offsets. A proven read
    waits instead.
    """
    group, partition = unique("group"), make_topic(three_brokers, unique("in"))
    config = ClientConfig(three_brokers.bootstrap)
    commit_as_non_member(config, group, {partition: (5, "before")})
    former = coordinator_of(three_brokers, group)
    addresses = dict(enumerate(three_brokers.bootstrap.split(","), 1))
    near, far = addresses.pop(former), ",".join(addresses.values())
    three_brokers.pause(former)
    try:
        commit_as_non_member(ClientConfig(far), group, {partition: (9, "after")})
    finally:
        for number in addresses:
            three_brokers.pause(number)
        three_brokers.resume(former)
    offsets = CommittedOffsetReader(ClientConfig(near))
    try:
        assert (
            offsets.read_blocking(group, {partition}, OffsetReadConsistency.STABLE, 4.0)[
                partition
            ].offset
            == 5
        )
        with pytest.raises((OffsetsPending, Unreachable)):
            offsets.read_blocking(group, {partition}, OffsetReadConsistency.PROVEN, 4.0)
    finally:
        for number in addresses:
            three_brokers.resume(number)
    assert (
        offsets.read_blocking(group, {partition}, OffsetReadConsistency.PROVEN, 60.0)[
            partition
        ].offset
        == 9
    )
    offsets.close()


async def test_sending_offsets_to_a_frozen_coordinator_has_its_own_timeout(three_brokers, unique):
    config = ClientConfig(three_brokers.bootstrap)
    group, partition = unique("group"), make_topic(three_brokers, unique("in"))
    member = Consumer({"bootstrap.servers": three_brokers.bootstrap, "group.id": group})
    metadata = member.consumer_group_metadata()
    producer = TransactionalProducer(config, unique("txn"))
    thread = BlockingCallThread()
    await thread.run(producer.init, 30.0, timeout_s=40)

    async def send(offset):
        producer.begin()
        rows = [(partition, offset, f"m{offset}")]
        await thread.run(producer.send_offsets, rows, metadata, timeout_s=SEND_OFFSETS_S_MAX)

    await send(1)
    assert (await thread.run(producer.commit_transaction, 10.0, timeout_s=20)).error is None
    coordinator = coordinator_of(three_brokers, group)
    three_brokers.pause(coordinator)
    started = time.monotonic()
    try:
        with pytest.raises(OutcomeUnknown) as raised:
            await send(2)
        assert SEND_OFFSETS_S_MAX <= time.monotonic() - started < 25
        assert raised.value.exit_code == 3
        text = str(raised.value)
        assert "TransactionalProducer.send_offsets (timeout: 15.0 s)" in text
        assert "It is unknown whether the call took effect" in text
        with pytest.raises(OutcomeUnknown, match="send_offsets"):
            await thread.run(producer.commit_transaction, 10.0, timeout_s=20)
    finally:
        three_brokers.resume(coordinator)
    # Whatever became of the call: once the next incarnation has fenced it, nothing is committed.
    successor = TransactionalProducer(config, producer.transactional_id)
    await asyncio.to_thread(successor.init, 30.0)
    offsets = CommittedOffsetReader(config)
    found = await offsets.fetch_committed(group, [partition], timeout_s=30.0)
    assert found[partition].offset == 1
    offsets.close()
    successor.destroy()
    member.close()
    thread.stop()
