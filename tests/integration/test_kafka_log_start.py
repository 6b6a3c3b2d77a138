"""The poll thread on a real broker: moves to the start of the log, and deleted offsets."""

from __future__ import annotations

import asyncio
import time

import pytest
from confluent_kafka import Producer, TopicPartition

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.poll_recorder import PollRecorder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import fill
from harness.kafka.wire_format import Api
from onceflow.errors import DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.configuration import GroupProtocol

pytestmark = pytest.mark.kafka


async def test_a_late_log_start_response_does_not_move_a_started_partition(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 1_000, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        asked = proxy.rule(Api.LIST_OFFSETS, Fault.HOLD_RESPONSE)
        again = proxy.rule(Api.LIST_OFFSETS, Fault.COUNT, times=9)
        async with PollRecorder(proxy.bootstrap, unique("group"), start=False) as reader:
            await reader.thread.subscribe([topic])
            await asyncio.to_thread(asked.wait_hit)
            await until(lambda: reader.of("assigned"))
            await reader.thread.start_at({Partition(topic, 0): 900})
            asked.release()
            await until(lambda: reader.delivered >= 100)
            await asyncio.to_thread(again.wait_hit)
            await fill(kafka.bootstrap, topic, 50, 1)
            await until(lambda: reader.delivered >= 150)
            await fill(kafka.bootstrap, topic, 1, 1)
            await until(lambda: reader.delivered >= 151)
        assert not reader.of("failure")
    offsets = [offset for offset, _ in reader.records[Partition(topic, 0)]]
    assert offsets == list(range(900, 1_051))


@pytest.mark.parametrize("protocol", list(GroupProtocol))
async def test_a_move_to_the_log_start_within_one_poll_delivers_no_duplicates(
    kafka, admin, unique, protocol
):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 100, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        asked = proxy.rule(Api.LIST_OFFSETS, Fault.HOLD_RESPONSE)
        async with PollRecorder(proxy.bootstrap, group, start=False, protocol=protocol) as reader:
            await reader.thread.subscribe([topic])
            await asyncio.to_thread(asked.wait_hit)
            await until(lambda: reader.of("assigned"))
            started = reader.thread.start_at({Partition(topic, 0): 90})
            # While the thread is busy, the client prefetches from both offsets.
            reader.thread._commands.submit(lambda _: time.sleep(3), "be busy")
            await started
            asked.release()
            await until(lambda: reader.delivered >= 10)
            await fill(kafka.bootstrap, topic, 1, 1)
            await until(lambda: reader.delivered >= 11)
    assert [offset for offset, _ in reader.records[Partition(topic, 0)]] == list(range(90, 101))


async def test_a_late_log_start_response_does_not_hide_deleted_records(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 100, 1)
    await admin.delete_records({Partition(topic, 0): 60})
    with KafkaProxy(kafka.bootstrap) as proxy:
        asked = proxy.rule(Api.LIST_OFFSETS, Fault.HOLD_RESPONSE)
        again = proxy.rule(Api.LIST_OFFSETS, Fault.COUNT, times=9)
        fetched = proxy.rule(Api.FETCH, Fault.HOLD_RESPONSE)
        async with PollRecorder(proxy.bootstrap, unique("group"), start=False) as reader:
            await reader.thread.subscribe([topic])
            await asyncio.to_thread(asked.wait_hit)
            await until(lambda: reader.of("assigned"))
            await reader.thread.start_at({Partition(topic, 0): 10})
            asked.release()
            await asyncio.to_thread(again.wait_hit)
            fetched.release()
            await until(lambda: reader.of("failure") or reader.delivered)
    assert reader.delivered == 0
    assert isinstance(reader.of("failure")[0], DataAtRisk)


def write_transactions(kafka, topic, commits):
    """Write one record in each transaction, and commit or abort it."""
    producer = Producer({"bootstrap.servers": kafka.bootstrap, "transactional.id": topic})
    producer.init_transactions()
    for is_committed in commits:
        producer.begin_transaction()
        producer.produce(topic, b"")
        producer.flush()
        (producer.commit_transaction if is_committed else producer.abort_transaction)()


async def run_on_thread(thread, act):
    done = []
    thread._commands.submit(lambda consumer: done.append(act(consumer)), "test")
    await until(lambda: done)


@pytest.mark.parametrize("log_start", [4, 5], ids=["a record follows", "only a marker follows"])
async def test_a_move_to_the_log_start_hides_no_record_deleted_after_the_first_fetch(
    kafka, admin, unique, log_start
):
    """librdkafka fetches nothing while it repeats a log start query, and then moves there."""
    partition, positions = Partition(unique("in"), 0), {}
    start = TopicPartition(*partition, log_start)
    await admin.create_topic(partition.topic, 1)
    write_transactions(kafka, partition.topic, [True])
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        reader.thread.watch_positions(frozenset(), positions.__setitem__)
        await reader.thread.subscribe([partition.topic])
        await until(lambda: positions)
        await run_on_thread(reader.thread, lambda consumer: consumer.pause([start]))
        write_transactions(kafka, partition.topic, [True, True])
        await admin.delete_records({partition: log_start})
        await run_on_thread(reader.thread, lambda c: (c.seek(start), c.resume([start])))
        await until(lambda: reader.of("failure") or positions[partition] > 2)
    assert (reader.delivered, positions) == (1, {partition: 2})
    assert isinstance(reader.of("failure")[0], DataAtRisk)


@pytest.mark.parametrize("is_resumed", [False, True])
async def test_deleted_transaction_markers_are_no_lost_records(kafka, admin, unique, is_resumed):
    partition, positions = Partition(unique("in"), 0), {}
    await admin.create_topic(partition.topic, 1)
    write_transactions(kafka, partition.topic, [True, False])
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        thread = reader.thread
        await thread.subscribe([partition.topic])
        await until(lambda: reader.delivered)
        thread.watch_positions(frozenset(), positions.__setitem__)
        await until(lambda: positions == {partition: 4})
        await admin.delete_records({partition: 4})
        if is_resumed:
            await run_on_thread(thread, lambda c: thread._fetch_from_positions(c, {partition}))
        await fill(kafka.bootstrap, partition.topic, 1, 1)
        await until(lambda: reader.of("failure") or reader.delivered == 2)
    assert [offset for offset, _ in reader.records[partition]] == [0, 4]
    assert not reader.of("failure")
