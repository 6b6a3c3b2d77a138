"""The transactional producer on a real broker: visibility, fencing, and unknown outcomes."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import suppress

import pytest
from confluent_kafka import Consumer

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.poll_recorder import PollRecorder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import committed_values, read_committed_records
from harness.kafka.wire_format import Api
from onceflow import limits
from onceflow.errors import (
    Fenced,
    InvariantViolation,
    OutcomeUnknown,
    SerializationError,
    TopologyError,
    TransactionAborted,
    Unreachable,
)
from onceflow.ids import Partition
from onceflow.kafka.cli_transaction_writer import CliTransactionWriter, OutgoingRecord
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.kafka.configuration import ClientConfig, GroupProtocol
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.producer import (
    BlockingCallThread,
    NonTransactionalProducer,
    ProducerFull,
    TransactionalProducer,
    TxnEndOutcome,
    fence_transactional_id,
)

pytestmark = pytest.mark.kafka

FAR_S = 600.0
"""A bound that no test here is about."""


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """A machine that stands still spends no producer, and what is queued is still sent."""
    monkeypatch.setattr(limits, "SLOW_END_TXN_S", FAR_S)
    for bound in ("ABORT_FLUSH_S", "ABORT_STEP_S"):
        monkeypatch.setattr(f"onceflow.kafka.producer.{bound}", 60.0)


@pytest.fixture
def config(kafka):
    return ClientConfig(kafka.bootstrap)


@pytest.fixture
def proxy(kafka):
    with KafkaProxy(kafka.bootstrap) as running:
        yield running


@pytest.fixture
async def blocking():
    """Runs a call on the thread of transactions."""
    thread = BlockingCallThread()

    async def run(call, *arguments):
        return await thread.run(call, *arguments, timeout_s=FAR_S)

    yield run
    thread.stop()


@pytest.fixture
def offsets(config):
    reader = CommittedOffsetReader(config)
    yield reader
    reader.close()


@pytest.fixture
async def make(config, blocking, unique):
    made = []

    async def producer(transactional_id=None, timeout_ms=600_000, options=None, bootstrap=None):
        used = ClientConfig(bootstrap or config.bootstrap_servers, options or {})
        one = TransactionalProducer(used, transactional_id or unique("txn"), timeout_ms)
        made.append(one)
        await blocking(one.init, FAR_S)
        return one

    yield producer
    for one in made:
        await blocking(one.destroy)


async def test_an_epoch_becomes_visible_with_its_commit_and_an_aborted_one_never(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make()
    producer.begin()
    producer.produce(topic, b"a", b"k")
    await blocking(producer.flush, FAR_S)
    partition = Partition(topic, 0)
    assert await admin.fetch_end_offsets([partition]) == {partition: 1}
    assert await admin.last_stable_offsets([partition]) == {partition: 0}
    end = await blocking(producer.commit_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable, end.error) == (
        TxnEndOutcome.COMMITTED,
        False,
        None,
    )
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"a"]
    producer.begin()
    producer.produce(topic, b"b", b"k")
    end = await blocking(producer.abort_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.ABORTED, False)
    producer.begin()
    assert producer.produce_many(topic, 0, [b"k"] * 3, [b"c", b"d", b"e"]) == 3
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.COMMITTED
    assert await blocking(committed_values, kafka.bootstrap, topic) == [
        b"a",
        b"c",
        b"d",
        b"e",
    ]


async def test_aborts_right_after_a_first_produce_leave_the_producer_usable(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 4)
    producer = await make()
    for turn in range(20):
        producer.begin()
        producer.produce_many(topic, turn % 4, [b"k"] * 50, [b"x"] * 50)
        end = await blocking(producer.abort_transaction, FAR_S)
        assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.ABORTED, False), end
    producer.begin()
    end = await blocking(producer.abort_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.ABORTED
    producer.begin()
    producer.produce(topic, b"kept", None, 0)
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.COMMITTED
    assert await blocking(committed_values, kafka.bootstrap, topic, 4) == [b"kept"]


async def test_fencing_stops_the_former_owner_and_aborts_its_transaction(
    kafka, config, admin, make, blocking, unique
):
    topic, name = unique("out"), unique("txn")
    await admin.create_topic(topic, 1)
    zombie = await make(name)
    zombie.begin()
    zombie.produce(topic, b"zombie", None)
    await blocking(zombie.flush, FAR_S)
    await blocking(fence_transactional_id, config, name, FAR_S)
    end = await blocking(zombie.commit_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.FENCED, True)
    assert isinstance(end.error, Fenced)
    with pytest.raises((Fenced, OutcomeUnknown)):
        zombie.produce(topic, b"again", None)
    assert await blocking(committed_values, kafka.bootstrap, topic) == []


async def test_offsets_and_marker_commit_with_the_epoch_and_hold_stable_reads_back(
    kafka, admin, make, blocking, offsets, unique
):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 2)
    both = [Partition(topic, 0), Partition(topic, 1)]
    async with PollRecorder(kafka.bootstrap, group) as member:
        await member.thread.subscribe([topic])
        await until(lambda: member.of("assigned"))
        metadata = member.of("assigned")[0].group_metadata
        producer = await make()
        producer.begin()
        rows = [(both[0], 0, "m1"), (both[1], 0, "m1")]
        await blocking(producer.send_offsets, rows, metadata)
        assert (await blocking(producer.commit_transaction, FAR_S)).error is None
        stable = await offsets.fetch_committed(group, both, OffsetReadConsistency.STABLE, FAR_S)
        assert stable == {p: OffsetAndMetadata(0, "m1") for p in both}
        producer.begin()
        rows = [(both[0], 7, "m2"), (both[1], 0, "m2")]
        await blocking(producer.send_offsets, rows, metadata)
        latest = await offsets.fetch_committed(group, both, OffsetReadConsistency.LATEST, FAR_S)
        assert latest == {p: OffsetAndMetadata(0, "m1") for p in both}
        with pytest.raises(OffsetsPending) as pending:
            await offsets.fetch_committed(group, both, OffsetReadConsistency.STABLE, 0.5, FAR_S)
        assert pending.value.partitions == frozenset(both)
        await blocking(producer.commit_transaction, FAR_S)
        found = await offsets.fetch_committed(group, both, OffsetReadConsistency.STABLE, FAR_S)
        assert found == {both[0]: OffsetAndMetadata(7, "m2"), both[1]: OffsetAndMetadata(0, "m2")}


@pytest.fixture
def group_metadata(kafka, unique):
    """Of a group without members, whose offsets anybody may commit."""
    consumer = Consumer({"bootstrap.servers": kafka.bootstrap, "group.id": unique("group")})
    yield consumer.consumer_group_metadata()
    consumer.close()


async def test_a_commit_takes_one_request_per_partition_and_none_waits_for_the_offsets(
    proxy, admin, make, blocking, group_metadata, unique, monkeypatch
):
    """The number of round trips in app/docs/speed.md rests on both."""
    monkeypatch.setattr(limits, "FLUSH_STEP_S", FAR_S)
    topic, partitions, in_flight = unique("out"), 12, 5
    await admin.create_topic(topic, partitions)
    producer = await make(bootstrap=proxy.bootstrap, options={"linger.ms": "290000"})

    def commit_transaction():
        producer.begin()
        for number in range(partitions):
            producer.produce_many(topic, number, [b"k"] * 100, [b"v"] * 100)
        producer.send_offsets([(Partition(topic, 0), 1, "")], group_metadata)
        return producer.commit_transaction(FAR_S).outcome

    assert await blocking(commit_transaction) is TxnEndOutcome.COMMITTED  # finds leaders
    offsets = proxy.rule(Api.TXN_OFFSET_COMMIT, Fault.HOLD_RESPONSE)
    records = proxy.rule(Api.PRODUCE, Fault.COUNT, times=1_000)
    committing = asyncio.ensure_future(blocking(commit_transaction))
    await asyncio.to_thread(records.wait_hit, in_flight - 1)
    offsets.release()
    assert await committing is TxnEndOutcome.COMMITTED
    assert records.hits == partitions


async def test_a_record_that_is_rejected_while_offsets_are_sent_is_reported_as_the_cause(
    proxy, admin, make, blocking, group_metadata, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1, config={"max.message.bytes": "1000"})
    producer = await make(bootstrap=proxy.bootstrap)
    producer.begin()
    producer.produce(topic, b"small", None, 0)
    await blocking(producer.flush, FAR_S)
    added = proxy.rule(Api.ADD_OFFSETS_TO_TXN, Fault.HOLD_RESPONSE)
    rows = [(Partition(topic, 0), 1, "")]
    sending = asyncio.ensure_future(blocking(producer.send_offsets, rows, group_metadata))
    await asyncio.to_thread(added.wait_answer)
    reports = []
    producer.produce(topic, os.urandom(2000), None, 0, on_delivery=lambda *e: reports.append(e))
    await until(lambda: producer.poll() >= 0 and reports)
    added.release()
    with pytest.raises(SerializationError):
        await sending


async def test_partitions_without_a_commit_have_no_offset(admin, offsets, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    partition = Partition(topic, 0)
    found = await offsets.fetch_committed(
        unique("group"), [partition], OffsetReadConsistency.STABLE, FAR_S
    )
    assert found == {partition: OffsetAndMetadata(None, "")}


@pytest.mark.parametrize("protocol", [GroupProtocol.CLASSIC, GroupProtocol.CONSUMER])
async def test_stale_group_metadata_is_rejected_for_moved_partitions(
    kafka, admin, make, blocking, unique, protocol
):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 2)
    producer = await make()
    async with PollRecorder(kafka.bootstrap, group, protocol=protocol) as first:
        await first.thread.subscribe([topic])
        await until(lambda: first.of("assigned"))
        stale = first.of("assigned")[0].group_metadata
        async with PollRecorder(kafka.bootstrap, group, protocol=protocol) as second:
            await second.thread.subscribe([topic])
            await until(lambda: second.thread.assignment and second.thread.assignment.partitions)
            (moved,) = second.thread.assignment.partitions
            producer.begin()
            with pytest.raises(TransactionAborted):
                await blocking(producer.send_offsets, [(moved, 3, "stale")], stale)
            end = await blocking(producer.abort_transaction, FAR_S)
            assert end.outcome is TxnEndOutcome.ABORTED
            await until(lambda: first.thread.assignment and first.thread.assignment.number == 2)
            fresh = first.thread.assignment
            producer.begin()
            rows = [(partition, 1, "mine") for partition in fresh.partitions]
            await blocking(producer.send_offsets, rows, fresh.group_metadata)
            end = await blocking(producer.commit_transaction, FAR_S)
            assert end.outcome is TxnEndOutcome.COMMITTED


async def test_a_slow_commit_succeeds_and_makes_the_producer_unusable(
    kafka, proxy, admin, make, blocking, unique, monkeypatch
):
    monkeypatch.setattr(limits, "SLOW_END_TXN_S", 0.0)
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make(bootstrap=proxy.bootstrap)
    late = proxy.rule(Api.END_TXN, Fault.HOLD_RESPONSE)
    producer.begin()
    producer.produce(topic, b"a", None)
    ending = asyncio.ensure_future(blocking(producer.commit_transaction, FAR_S))
    await asyncio.to_thread(late.wait_hit)
    late.release()
    end = await ending
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.COMMITTED, True)
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"a"]


async def test_a_lost_connection_makes_the_producer_unusable_even_if_the_commit_is_quick(
    kafka, proxy, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make(bootstrap=proxy.bootstrap)
    producer.begin()
    producer.produce(topic, b"a", None)
    await blocking(producer.flush, FAR_S)
    proxy.cut()
    await until(lambda: producer.poll() >= 0 and producer._connection.count)
    end = await blocking(producer.commit_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.COMMITTED, True)
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"a"]


@pytest.mark.parametrize("options", [{}, {"log.connection.close": "false", "log_level": "0"}])
async def test_a_resent_commit_makes_the_producer_unusable_although_a_broker_is_reachable(
    kafka, proxy, admin, make, blocking, unique, options
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make(bootstrap=proxy.bootstrap, options=options)
    producer.begin()
    producer.produce(topic, b"a", None)
    await blocking(producer.flush, FAR_S)
    proxy.rule(Api.END_TXN, Fault.CUT_AFTER)  # closes the connection with the coordinator only
    end = await blocking(producer.commit_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.COMMITTED, True)
    assert producer._connection.count == 0, "the client tells nobody"
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"a"]


@pytest.mark.parametrize("api", [Api.PRODUCE, Api.ADD_PARTITIONS_TO_TXN])
async def test_a_late_request_of_an_aborted_transaction_has_no_part_in_the_next(
    kafka, proxy, admin, make, blocking, unique, api
):
    topic, name = unique("out"), unique("txn")
    await admin.create_topic(topic, 1)
    producer = await make(name, bootstrap=proxy.bootstrap)
    late = proxy.rule(api, Fault.HOLD_REQUEST)
    producer.begin()
    producer.produce(topic, b"aborted", None)
    flushing = asyncio.ensure_future(blocking(producer.flush, FAR_S))
    await asyncio.to_thread(late.wait_hit)
    proxy.cut()
    await flushing
    end = await blocking(producer.abort_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.ABORTED, True)
    await blocking(producer.destroy)
    successor = await make(name, bootstrap=proxy.bootstrap)
    successor.begin()
    successor.produce(topic, b"next", None)
    await blocking(successor.flush, FAR_S)
    late.release()
    await asyncio.to_thread(late.wait_answer)
    assert (await blocking(successor.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"next"]


async def test_a_transaction_does_not_commit_if_a_new_partition_rejected_its_first_records(
    kafka, proxy, admin, make, blocking, unique
):
    """The client reports all records as delivered once the broker has accepted the later ones."""
    topic, name = unique("out"), unique("txn")
    await admin.create_topic(topic, 1)
    producer = await make(name, bootstrap=proxy.bootstrap)
    refused = proxy.rule(Api.PRODUCE, Fault.REFUSE_PRODUCE)
    taken = proxy.rule(Api.PRODUCE, Fault.COUNT)
    producer.begin()
    producer.produce(topic, b"first", b"k", 0)
    flushing = asyncio.ensure_future(blocking(producer.flush, FAR_S))
    await asyncio.to_thread(refused.wait_hit)
    producer.produce(topic, b"second", b"k", 0)
    await asyncio.to_thread(taken.wait_hit)
    refused.release()
    await flushing
    end = await blocking(producer.commit_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.ABORTABLE, True)
    assert f"{topic} [0] 1 message(s)" in str(end.error)
    assert str(producer.diagnose_failure()) == str(end.error)
    end = await blocking(producer.abort_transaction, FAR_S)
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.ABORTED, True)
    assert await blocking(committed_values, kafka.bootstrap, topic) == []


async def test_a_plain_producer_serves_each_event_loop(kafka, admin, unique):
    """Web servers without ASGI use one event loop per request."""
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = NonTransactionalProducer(ClientConfig(kafka.bootstrap))

    async def send():
        return (await producer.send(topic, b"v", b"k")).offset

    async def forget():
        producer.send(topic, b"v", b"k")

    offsets = [await asyncio.to_thread(asyncio.run, each()) for each in (send, forget, send)]
    assert [*offsets, await send()] == [0, None, 2, 3]
    await producer.stop()


async def test_a_plain_producer_waits_for_the_first_write_to_a_new_partition(
    kafka, proxy, admin, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = NonTransactionalProducer(ClientConfig(proxy.bootstrap))
    refused = proxy.rule(Api.PRODUCE, Fault.REFUSE_PRODUCE)
    sent = [producer.send(topic, b"first", b"k")]
    await asyncio.to_thread(refused.wait_hit)
    sent.append(producer.send(topic, b"second", b"k"))
    await asyncio.sleep(0.2)  # time for a second request, which must not come
    refused.release()
    assert [each.offset for each in await asyncio.gather(*sent)] == [0, 1]
    await producer.stop()
    assert await blocking(committed_values, kafka.bootstrap, topic) == [b"first", b"second"]


@pytest.mark.parametrize(
    ("fault", "kept"), [(Fault.DROP_REQUEST, []), (Fault.DROP_RESPONSE, [b"a"])]
)
async def test_a_commit_without_a_response_has_an_unknown_outcome_until_fencing(
    kafka, proxy, admin, make, blocking, unique, fault, kept
):
    topic, name = unique("out"), unique("txn")
    await admin.create_topic(topic, 1)
    producer = await make(name, bootstrap=proxy.bootstrap)
    # The client sends it again by itself; no copy may come through either.
    lost = proxy.rule(Api.END_TXN, fault, times=1_000)
    producer.begin()
    producer.produce(topic, b"a", None)
    await blocking(producer.flush, FAR_S)
    ending = asyncio.ensure_future(blocking(producer.commit_transaction, 2.0))
    await asyncio.to_thread(lost.wait_hit)
    if fault is Fault.DROP_RESPONSE:
        await asyncio.to_thread(lost.wait_answer)
    end = await ending
    assert (end.outcome, end.is_producer_unusable) == (TxnEndOutcome.UNKNOWN, True)
    assert end.error is not None
    await blocking(producer.destroy)
    await blocking(fence_transactional_id, ClientConfig(kafka.bootstrap), name, FAR_S)
    assert await blocking(committed_values, kafka.bootstrap, topic) == kept
    successor = await make(name)
    successor.begin()
    successor.produce(topic, b"b", None)
    assert (await blocking(successor.commit_transaction, FAR_S)).error is None
    assert await blocking(committed_values, kafka.bootstrap, topic) == [*kept, b"b"]


@pytest.mark.long
async def test_a_transaction_that_outlives_its_timeout_does_not_commit(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    # No record outlives its transaction, so that a broker may stand still for less than this.
    producer = await make(timeout_ms=4_000)
    producer.begin()
    producer.produce(topic, b"late", None)
    await blocking(producer.flush, FAR_S)
    partition = Partition(topic, 0)
    assert await admin.fetch_end_offsets([partition]) == {partition: 1}
    while await admin.last_stable_offsets([partition]) == {partition: 0}:  # noqa: ASYNC110 - the broker tells nobody
        await asyncio.sleep(0.1)
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome in (TxnEndOutcome.FENCED, TxnEndOutcome.UNKNOWN, TxnEndOutcome.ABORTABLE), (
        end
    )
    assert end.error is not None
    assert await blocking(committed_values, kafka.bootstrap, topic) == []


async def test_a_full_queue_takes_a_batch_in_parts_and_loses_nothing(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make(options={"queue.buffering.max.messages": "500"})
    values = [b"%d" % i for i in range(5_000)]
    producer.begin()
    done = refused = 0
    while done < len(values):
        added = producer.produce_many(topic, 0, [None] * (len(values) - done), values[done:])
        done += added
        refused += added == 0
        producer.poll(0.01)
    assert refused or done == 5_000
    producer.produce_many(topic, 0, [None] * 600, [b"extra"] * 600)
    with pytest.raises(ProducerFull):
        producer.produce(topic, b"extra", None, 0)
    await blocking(producer.flush, FAR_S)
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.COMMITTED
    seen = await blocking(committed_values, kafka.bootstrap, topic)
    assert [value for value in seen if value != b"extra"] == values


async def test_keys_land_where_the_partitioner_says_also_in_batches_with_times(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 7, config={"retention.ms": "-1"})
    producer = await make()
    producer.begin()
    keys = [b"key-%d" % i for i in range(200)] + [b""]
    times_ms = [1_700_000_000_000 + i for i in range(200)] + [-1]
    assert producer.produce_many(topic, None, keys, keys, times_ms) == len(keys)
    for key in keys:
        producer.produce(topic, key, key)
    await blocking(producer.commit_transaction, FAR_S)
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.delivered == 2 * len(keys))
    for partition, rows in reader.records.items():
        for _, key in rows:
            assert partition_for(key, 7) == partition.number, key
    records = await asyncio.to_thread(read_committed_records, kafka.bootstrap, topic, 7)
    found_ms = {record.key: record.timestamp_ms for record in reversed(records)}
    assert [found_ms[key] for key in keys[:-1]] == times_ms[:-1]
    assert found_ms[b""] > 1_750_000_000_000, "the present time"


async def test_an_oversized_record_is_identified_and_the_rest_commits(
    admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make()
    producer.begin()
    with pytest.raises(SerializationError):
        producer.produce(topic, b"x" * 2_000_000, None)
    producer.produce(topic, b"ok", None)
    with pytest.raises(SerializationError):
        producer.produce_many(topic, 0, [None, None], [b"fine", b"x" * 2_000_000])
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.COMMITTED


async def test_a_record_near_a_small_size_limit_is_rejected_by_its_own_send(
    admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make(options={"message.max.bytes": "1000"})
    producer.begin()
    for size in range(850, 1_000):
        with suppress(SerializationError):
            producer.produce(topic, b"x" * size, None)
    with pytest.raises(SerializationError):
        producer.produce(topic, b"x" * 1_000, None)
    await blocking(producer.flush, FAR_S)
    assert (await blocking(producer.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED


async def test_a_rollback_point_rolls_back_only_records_not_yet_handed_to_the_client(
    kafka, admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer, kept = await make(), []
    producer.begin()
    for number in range(600):
        kept.append(b"%d" % number)
        producer.produce(topic, kept[-1], None)
        roll_back = producer.create_rollback_point()
        for _ in range(3):
            producer.produce(topic, b"undone" * 2_000, None)
        assert roll_back()
    for values, options in [
        ([b"x" * 20_000], {}),
        ([b"placed"], {"partition": 0}),
        ([b"with a header"], {"headers": [("a", b"b")]}),
        ([b"one of many"] * 300, {}),
    ]:
        roll_back = producer.create_rollback_point()
        for value in values:
            producer.produce(topic, value, None, **options)
        assert not roll_back()
        kept += values
    await blocking(producer.flush, FAR_S)
    assert (await blocking(producer.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED
    assert await blocking(committed_values, kafka.bootstrap, topic) == kept


async def test_a_rejected_timestamp_makes_the_epoch_abortable_and_names_the_record(
    admin, make, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1, config={"message.timestamp.after.max.ms": "3600000"})
    producer = await make()
    producer.begin()
    producer.produce(topic, b"far", None, timestamp_ms=time.time_ns() // 1_000_000 + 7_200_000)
    end = await blocking(producer.commit_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.ABORTABLE
    assert isinstance(end.error, SerializationError)
    assert topic in str(await blocking(producer.diagnose_failure))
    end = await blocking(producer.abort_transaction, FAR_S)
    assert end.outcome is TxnEndOutcome.ABORTED
    assert end.is_producer_unusable, (
        "the next transaction of this client would fail on a gap in its numbers"
    )


async def test_an_unknown_partition_is_a_topology_error(admin, make, blocking, unique):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = await make()
    producer.begin()
    producer.produce(topic, b"a", None, 0)
    await blocking(producer.flush, FAR_S)
    with pytest.raises(TopologyError):
        producer.produce(topic, b"b", None, 9)


@pytest.fixture
async def warm(admin, make, blocking, unique):
    """A producer with an open transaction, and a topic that it has committed records to."""
    topic = unique("out")
    await admin.create_topic(topic, 2)
    producer = await make(options={"message.max.bytes": "2000"})
    producer.begin()
    producer.produce(topic, b"first", None, 1)
    assert (await blocking(producer.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED
    producer.begin()
    return producer, topic


async def test_buffered_records_keep_their_order_and_content(kafka, warm, blocking):
    producer, topic = warm
    headers, reports = [("a", b"1")], []
    roll_back = producer.create_rollback_point()
    producer.produce(topic, b"of a timer", b"k", 1, 7, headers, lambda *r: reports.append(r))
    assert not roll_back()
    roll_back = producer.create_rollback_point()
    assert producer.produce_many(topic, 1, [b"k", b"k"], [None, b"batch"], [0, 9]) == 2
    assert not roll_back()
    assert len(producer._buffered) == 3
    headers.clear()
    producer.produce(topic, b"at once", b"k", 1, 10, {"b": "2"})
    producer.produce(topic, b"last", b"k", 1, 11)
    assert (await blocking(producer.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED
    assert [error for error, _ in reports] == [None]
    records = await blocking(read_committed_records, kafka.bootstrap, topic, 2)
    assert [record[3:] for record in records[1:]] == [
        (b"of a timer", 7, [("a", b"1")]),
        (None, 1, []),
        (b"batch", 9, []),
        (b"at once", 10, [("b", b"2")]),
        (b"last", 11, []),
    ]


async def test_an_invalid_record_for_a_known_topic_fails_its_own_send(kafka, warm, blocking):
    producer, topic = warm
    for error, value, partition, at_ms, headers in [
        (TopologyError, b"v", 2, 1, None),
        (TopologyError, b"v", -2, 1, None),
        (TypeError, b"v", "0", 1, None),
        (TypeError, 5, 0, 1, None),
        (TypeError, bytearray(b"v"), 0, 1, None),
        (TypeError, b"v", None, 1.5, None),
        (OverflowError, b"v", None, 2**63, None),
        (SerializationError, bytes(2000), 0, 1, None),
        (SerializationError, b"v", 0, 1, [("a", bytes(2000))]),
        (SerializationError, b"v", 0, 1, [("a", None)] * 1000),
        (TypeError, b"v", 0, 1, [("a", 5)]),
        (TypeError, b"v", 0, 1, [("a",)]),
    ]:
        with pytest.raises(error):
            producer.produce(topic, value, None, partition, at_ms, headers)
        with pytest.raises(error):
            producer.produce_many(topic, partition, [None], [value], [at_ms], [headers])
    assert (await blocking(producer.commit_transaction, FAR_S)).outcome is TxnEndOutcome.COMMITTED
    assert await blocking(committed_values, kafka.bootstrap, topic, 2) == [b"first"]


async def test_a_buffered_record_for_a_lost_partition_aborts_and_then_fails_its_send(
    warm, blocking
):
    producer, topic = warm
    producer._known[topic] = 5  # as if the topic had been recreated with fewer partitions
    producer.produce(topic, b"v", None, 5)
    with pytest.raises(TransactionAborted, match="no longer accepts"):
        await blocking(producer.flush, FAR_S)
    assert (await blocking(producer.abort_transaction, FAR_S)).outcome is TxnEndOutcome.ABORTED
    producer.begin()
    producer.produce(topic, b"v", None, 0)
    with pytest.raises(TopologyError):
        producer.produce(topic, b"v", None, 5)


async def test_invariants_of_offsets_are_checked_before_anything_is_sent(make, unique):
    producer = await make()
    partition = Partition(unique("in"), 0)
    producer.begin()
    with pytest.raises(InvariantViolation, match="must include offsets"):
        producer.send_offsets([], None)
    with pytest.raises(InvariantViolation, match="must be explicit"):
        producer.send_offsets([(partition, -1, "m")], None)
    with pytest.raises(InvariantViolation, match="marker must fit"):
        producer.send_offsets([(partition, 0, "m" * 257)], None)


async def test_a_destroyed_producer_rejects_everything(make, blocking):
    producer = await make()
    await blocking(producer.destroy)
    await blocking(producer.destroy)
    with pytest.raises(InvariantViolation, match="discarded producer"):
        producer.begin()


async def test_fencing_without_a_broker_times_out(blocking):
    with pytest.raises(Unreachable, match=r"within 0\.5 s.*advertised"):
        await blocking(fence_transactional_id, ClientConfig("127.0.0.1:1"), "any", 0.5)


async def test_a_plain_producer_completes_futures_on_the_loop(
    kafka, config, admin, blocking, unique
):
    topic = unique("out")
    await admin.create_topic(topic, 1)
    producer = NonTransactionalProducer(config)
    sent_ms = time.time_ns() // 1_000_000
    futures = [producer.send(topic, b"%d" % i, None, headers=[("h", b"1")]) for i in range(500)]
    deliveries = await asyncio.gather(*futures)
    assert [d.offset for d in deliveries] == list(range(500))
    assert deliveries[0].topic == topic
    assert sent_ms <= deliveries[0].timestamp_ms <= time.time_ns() // 1_000_000
    with pytest.raises(TopologyError):
        await producer.send(topic, b"x", None, 99)
    await producer.stop()
    assert len(await blocking(committed_values, kafka.bootstrap, topic)) == 500


async def test_the_tool_writer_limits_batch_sizes_and_reports_a_rejected_record(
    kafka, admin, config, blocking, unique
):
    topic = unique("small")
    await admin.create_topic(topic, 1, config={"max.message.bytes": "20000"})
    with CliTransactionWriter(config, unique("tool")) as writer:
        await blocking(writer.take_over)
        many = [OutgoingRecord(topic, 0, b"k", os.urandom(1_000)) for _ in range(100)]
        await blocking(writer.write, many)
        # The marker of the transaction comes a moment after the answer.
        assert len(await blocking(committed_values, kafka.bootstrap, topic)) == len(many)
        [end] = (await admin.fetch_end_offsets([Partition(topic, 0)])).values()
        assert end == len(many) + 1
        with pytest.raises(SerializationError, match=topic):
            await blocking(writer.write, [OutgoingRecord(topic, 0, b"k", os.urandom(30_000))])


def test_a_producer_finds_its_coordinator_on_the_first_lookup(kafka, unique, caplog):
    """The client would retry only after half a second, delaying each start and takeover."""
    config = ClientConfig(kafka.bootstrap, {"debug": "eos", "log_level": "7"})
    with caplog.at_level(logging.DEBUG, config.logger.name):
        for number in range(40):
            producer = TransactionalProducer(config, unique(f"looks-{number}"))
            producer.init(FAR_S)
            producer.poll()
            producer.destroy()
    assert caplog.text.count("Transaction coordinator changed") >= 40
    assert "Unable to query for transaction coordinator" not in caplog.text
