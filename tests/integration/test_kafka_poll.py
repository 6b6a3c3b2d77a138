"""The poll thread on a real broker: exact positions, backpressure, and rebalances."""

from __future__ import annotations

import asyncio
import random
import time

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.record.default_records import _DefaultRecordBatchBuilderPy as BatchBuilder
from confluent_kafka import Consumer
from confluent_kafka.admin import AdminClient, NewPartitions

from harness.awaiting import until
from harness.kafka.fault_rules import Fault
from harness.kafka.poll_recorder import PollRecorder
from harness.kafka.proxy import KafkaProxy
from harness.kafka.topics import fill, produce
from harness.kafka.wire_format import Api
from onceflow.errors import DataAtRisk, Fenced, TransactionAborted, Unreachable
from onceflow.ids import Partition
from onceflow.kafka import poll_thread
from onceflow.kafka.backpressure import BackpressureState
from onceflow.kafka.configuration import GroupProtocol
from onceflow.kafka.group_membership import close_group_member
from onceflow.kafka.poll_thread import PollLimits
from onceflow.kafka.records import UNREADABLE_NAME

pytestmark = pytest.mark.kafka

PROTOCOLS = [GroupProtocol.CLASSIC, GroupProtocol.CONSUMER]


async def turns(reader, count=5):
    """Wait until the thread has turned its loop so often."""
    for _ in range(count):
        turned_s = reader.thread._last_iteration_s
        await until(lambda turned_s=turned_s: reader.thread._last_iteration_s != turned_s)


async def wait_for_assignment_on_broker(kafka, group):
    client = AdminClient({"bootstrap.servers": kafka.bootstrap})

    def is_assigned():
        members = client.describe_consumer_groups([group])[group].result(30).members
        return any(each.assignment.topic_partitions for each in members)

    await until(is_assigned)


async def test_every_record_arrives_once_and_in_order(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 20_000, 4)
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.delivered >= 20_000)
        await fill(kafka.bootstrap, topic, 4, 4, start=5_000)
        await until(lambda: reader.delivered >= 20_004)
    assert reader.delivered == 20_004
    for number in range(4):
        rows = reader.records[Partition(topic, number)]
        assert [offset for offset, _ in rows] == list(range(5_001))
        assert rows[17][1] == b"%d:17" % number
    assert reader.kinds() == ["assigned", "revoked", "released"]


@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.long)])
async def test_fifty_random_seeks_under_load_neither_skip_nor_duplicate(kafka, admin, unique, seed):
    topic = unique("in")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 40_000, 4)
    draw = random.Random(seed)
    partitions = [Partition(topic, number) for number in range(4)]
    reader = PollRecorder(
        kafka.bootstrap,
        unique("group"),
        start=False,
        bounds=PollLimits(
            poll_records_max=draw.choice([50, 700, 4_000]), flight_records_max=20_000
        ),
    )
    expected = {}

    def check(run):
        if reader.thread.is_current(run):
            for offset, value in zip(run.offsets, run.values, strict=True):
                assert offset == expected[run.partition]
                assert value == b"%d:%d" % (run.number, offset)
                expected[run.partition] += 1

    reader.on_run = check
    async with reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.of("assigned"))
        for turn in range(50):
            some = draw.sample(partitions, draw.randint(1, 4)) if turn else partitions
            offsets = {p: draw.randrange(10_000) for p in some}
            # The generation counts from the call on, and no run is taken in before the next await.
            started = asyncio.ensure_future(reader.thread.start_at(offsets))
            expected.update(offsets)
            if draw.random() < 0.3:
                # Positions change again before the first has been taken.
                again = {p: draw.randrange(10_000) for p in some}
                later = asyncio.ensure_future(reader.thread.start_at(again))
                expected.update(again)
                await later
            await started
            await asyncio.sleep(draw.choice([0, 0, 0.001, 0.01, 0.05]))
        last = dict.fromkeys(partitions, 9_000)
        started = asyncio.ensure_future(reader.thread.start_at(last))
        expected.update(last)
        await started
        await until(lambda: all(next_ == 10_000 for next_ in expected.values()))
    assert not reader.of("failure")


async def test_a_consumer_being_replaced_ignores_a_late_assignment(kafka, admin, unique):
    """A closing consumer cannot provide its group metadata."""
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    reader = PollRecorder(kafka.bootstrap, group)
    thread = reader.thread
    thread._subscribed = [topic]
    refused = Consumer(thread._settings)
    thread._join_group(refused)
    await wait_for_assignment_on_broker(kafka, group)
    await asyncio.sleep(0.5)
    consumer = await asyncio.to_thread(thread._rejoin_with_new_client, refused)
    assert thread.assignment is None
    while thread.assignment is None:
        await asyncio.to_thread(consumer.consume, 1, 0.05)
    await asyncio.to_thread(consumer.close)


async def test_a_pause_right_after_a_start_keeps_the_position(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 30_000, 1)
    partition = Partition(topic, 0)
    bounds = PollLimits(flight_records_max=500, poll_records_max=500, hold_s=0.02)
    reader = PollRecorder(
        kafka.bootstrap, unique("group"), start=False, account=False, bounds=bounds
    )
    async with reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.of("assigned"))
        await reader.thread.start_at({partition: 0})
        await until(lambda: reader.thread.flow is BackpressureState.PAUSED)
        reader.records.clear()
        await reader.thread.start_at({partition: 12_345})
        assert reader.thread.flow is BackpressureState.PAUSED
        reader.thread.mark_finished(partition, *reader.thread.flight.get_in_flight(partition))
        await until(lambda: reader.records.get(partition))
        assert reader.records[partition][0][0] == 12_345


async def test_in_flight_records_stay_bounded_while_the_loop_finishes_none(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 40_000, 4)
    bounds = PollLimits(flight_records_max=3_000, poll_records_max=1_000, hold_s=0.05)
    reader = PollRecorder(kafka.bootstrap, unique("group"), account=False, bounds=bounds)
    # While it holds back, it looks four times whether a rebalance waits, and takes a record each.
    # Partitions of which little is in flight are read on, up to half as much more and a poll each.
    above = 3_000 + 1_000 + 4 + 1_500 + 3 * 1_000
    highest = 0
    async with reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.thread.flow is BackpressureState.PAUSED)
        await turns(reader)
        flight = reader.thread.flight
        assert 3_000 <= flight.records < above
        assert flight.size_bytes > 0
        while reader.delivered < 40_000:
            highest = max(highest, flight.records)
            for number in range(4):
                reader.thread.mark_finished(
                    Partition(topic, number), *flight.get_in_flight(Partition(topic, number))
                )
            await asyncio.sleep(0.002)
    assert highest < above
    for number in range(4):
        offsets = [offset for offset, _ in reader.records[Partition(topic, number)]]
        assert offsets == list(range(10_000))


async def test_partitions_with_few_in_flight_records_are_read_while_others_are_paused(
    kafka, admin, unique
):
    behind, quick = unique("behind"), unique("quick")
    for topic in (behind, quick):
        await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, behind, 40_000, 1)
    first, second = Partition(behind, 0), Partition(quick, 0)
    bounds = PollLimits(flight_records_max=3_000, poll_records_max=1_000, hold_others_s=0.05)
    reader = PollRecorder(kafka.bootstrap, unique("group"), account=False, bounds=bounds)
    async with reader:
        await reader.thread.subscribe([behind, quick])
        await until(lambda: reader.thread.flow is BackpressureState.PAUSED)
        assert reader.thread.held_back == {first}
        for number in range(1, 4):
            await fill(kafka.bootstrap, quick, 100, 1)
            await until(lambda number=number: len(reader.records.get(second, ())) == number * 100)
        assert reader.thread.flow is BackpressureState.PAUSED
        await fill(kafka.bootstrap, quick, 5_000, 1)
        await until(lambda: reader.thread.held_back == {first, second})
        assert reader.thread.flight.get_in_flight(second)[0] < 3_000 / 4 + 1_000

        def finish(partition):
            reader.thread.mark_finished(partition, *reader.thread.flight.get_in_flight(partition))
            return len(reader.records[partition])

        # The records of the first may be waiting for the second, so that must resume on its own.
        await until(lambda: finish(second) == 5_300)
        assert first in reader.thread.held_back
        await until(lambda: finish(first) == 40_000)
    for partition, count in {first: 40_000, second: 5_300}.items():
        assert [offset for offset, _ in reader.records[partition]] == list(range(count))


async def test_resuming_a_paused_partition_wakes_its_fetcher(kafka, admin, unique):
    """An idle librdkafka fetcher thread sleeps for a second unless it is woken."""
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 1_000, 1)
    partition = Partition(topic, 0)
    no_record_s_time = (2**62).to_bytes(8, "big")
    with KafkaProxy(kafka.bootstrap) as proxy:
        async with PollRecorder(proxy.bootstrap, unique("group")) as reader:
            await reader.thread.subscribe([topic])
            await until(lambda: reader.delivered == 1_000)
            reader.thread.pause([partition])
            await turns(reader)
            waking = proxy.rule(
                Api.LIST_OFFSETS, Fault.COUNT, where=lambda asked: no_record_s_time in asked.frame
            )
            await reader.thread.start_at({partition: 0})
            assert waking.hits == 1
            await until(lambda: reader.delivered == 2_000)


async def test_a_rebalance_is_served_during_backpressure(kafka, admin, unique):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 40_000, 4)
    bounds = PollLimits(
        flight_records_max=3_000, poll_records_max=1_000, hold_s=60.0, hold_others_s=60.0
    )
    first = PollRecorder(kafka.bootstrap, group, account=False, bounds=bounds)
    second = PollRecorder(kafka.bootstrap, group)
    async with first:
        await first.thread.subscribe([topic])
        await until(lambda: first.thread.flow is BackpressureState.HELD)
        async with second:
            await second.thread.subscribe([topic])
            await until(lambda: second.of("assigned"))
            assert first.thread.flow is BackpressureState.HELD
        # A record each tenth of a second is what serving the rebalance costs.
        assert first.thread.flight.records < 3_000 + 1_000 + 300


async def test_an_assignment_that_arrives_while_leaving_the_group_is_ignored(kafka, admin, unique):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 4)
    with KafkaProxy(kafka.bootstrap) as proxy:
        first, second = PollRecorder(proxy.bootstrap, group), PollRecorder(kafka.bootstrap, group)
        # Else one look may take both the revocation and the assignment after it.
        following = proxy.rule(Api.SYNC_GROUP, Fault.HOLD_RESPONSE, skip=1)
        turn = first.thread._run_iteration

        def stand_still_before_the_next_assignment(consumer):
            if not first.of("released"):
                turn(consumer)
            elif following.answers:
                following.release()
                time.sleep(0.2)  # The assignment is now pending in the client.
                first.thread._stopping = True

        first.thread._run_iteration = stand_still_before_the_next_assignment
        async with first:
            await first.thread.subscribe([topic])
            await until(lambda: first.of("assigned"))
            async with second:
                await second.thread.subscribe([topic])
                await until(lambda: not first.thread._thread.is_alive())
        assert first.kinds() == ["assigned", "revoked", "released"]


async def test_a_pending_assignment_is_served_before_the_consumer_closes(kafka, admin, unique):
    """Serving it inside ``close`` can freeze the process (librdkafka issue 4884)."""
    topic, group, calls = unique("in"), unique("group"), []
    await admin.create_topic(topic, 1)

    class RecordingConsumer(Consumer):
        def close(self):
            calls.append("close")
            super().close()

    consumer = RecordingConsumer({"bootstrap.servers": kafka.bootstrap, "group.id": group})
    consumer.subscribe([topic], on_assign=lambda *_: calls.append("assign"))
    await wait_for_assignment_on_broker(kafka, group)
    await asyncio.sleep(1)
    await asyncio.to_thread(close_group_member, consumer)
    assert calls == ["assign", "close"]
    close_group_member(consumer)  # The poll thread closes it again if no new client can be created.


async def test_a_large_record_counts_by_its_bytes(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 200, 1, padding=50_000)
    bounds = PollLimits(flight_bytes_max=1_000_000, poll_records_max=10, hold_s=0.05)
    reader = PollRecorder(kafka.bootstrap, unique("group"), account=False, bounds=bounds)
    async with reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.thread.flow is BackpressureState.PAUSED)
        assert 1_000_000 <= reader.thread.flight.size_bytes < 1_000_000 + 15 * 51_000
        assert reader.delivered < 40


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_second_member_takes_half_and_gives_it_back(kafka, admin, unique, protocol):
    topic = unique("in")
    group = unique("group")
    await admin.create_topic(topic, 4)
    await fill(kafka.bootstrap, topic, 4_000, 4)
    first = PollRecorder(kafka.bootstrap, group, protocol=protocol)
    second = PollRecorder(kafka.bootstrap, group, protocol=protocol)
    everything = frozenset(Partition(topic, number) for number in range(4))
    async with first:
        await first.thread.subscribe([topic])
        await until(lambda: first.delivered == 4_000)
        async with second:
            await second.thread.subscribe([topic])
            await until(lambda: second.thread.assignment and second.thread.assignment.partitions)
            await until(lambda: len(first.of("assigned")) == 2)
            mine, theirs = first.thread.assignment, second.thread.assignment
            assert len(mine.partitions) == len(theirs.partitions) == 2
            assert mine.partitions | theirs.partitions == everything
            assert mine.number == 2
            assert mine.member_id != theirs.member_id
            assert mine.group_metadata is not first.of("assigned")[0].group_metadata
            if protocol is GroupProtocol.CLASSIC:
                assert first.of("revoked") == [everything]
                assert mine.added == mine.partitions
            else:
                assert first.of("revoked") == [theirs.partitions]
                assert mine.added == frozenset()
            # What arrives from here on reaches each partition's present owner, once.
            await fill(kafka.bootstrap, topic, 4_000, 4, start=1_000)
            await until(lambda: first.delivered + second.delivered >= 4_000 + 4_000 + 2_000)
        await until(
            lambda: first.thread.assignment and first.thread.assignment.partitions == everything
        )
        await fill(kafka.bootstrap, topic, 4, 4, start=2_000)
        await until(lambda: all(first.records[each][-1][0] == 2_000 for each in everything))
    for partition in theirs.partitions:
        assert [offset for offset, _ in second.records[partition]] == list(range(2_000))
    for partition in everything:
        assert [offset for offset, _ in first.records[partition]] == list(range(2_001))
    assert not first.of("failure")
    assert not second.of("failure")
    # Given up only after the engine's answer, and before the next assignment.
    assert first.kinds()[:4] == ["assigned", "revoked", "released", "assigned"]


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_a_slow_revocation_times_out_and_is_reported(kafka, admin, unique, protocol):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 2)
    first = PollRecorder(kafka.bootstrap, group, protocol=protocol, bounds=PollLimits(revoke_s=0.1))
    first.revoke_s = 3_600.0
    async with first:
        await first.thread.subscribe([topic])
        await until(lambda: first.of("assigned"))
        async with PollRecorder(kafka.bootstrap, group, protocol=protocol) as second:
            await second.thread.subscribe([topic])
            await until(lambda: second.thread.assignment and second.thread.assignment.partitions)
            await until(lambda: first.of("failure"))
        first.revoke_s = 0.0
    (error,) = first.of("failure")[:1]
    assert isinstance(error, TransactionAborted)
    assert "without a release" in str(error)


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_partitions_that_change_owner_under_load_continue_without_gap(
    kafka, admin, unique, protocol
):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 4)
    bounds = PollLimits(poll_records_max=200, flight_records_max=400)
    first = PollRecorder(kafka.bootstrap, group, protocol=protocol, bounds=bounds)
    is_over = asyncio.Event()

    async def load():
        """Fill the topic until the last change of owners; how much each partition has then."""
        count = 0
        while not is_over.is_set():
            await fill(kafka.bootstrap, topic, 4_000, 4, start=count)
            count += 1_000
        return count

    async def join_for_a_moment():
        second = PollRecorder(kafka.bootstrap, group, protocol=protocol, bounds=bounds)
        # Both know what either has read, as if it were the committed offset.
        second.records = first.records
        async with second:
            await second.thread.subscribe([topic])
            await until(lambda: second.delivered > 1_000)

    async with first:
        await first.thread.subscribe([topic])
        loading = asyncio.ensure_future(load())
        await until(lambda: first.delivered > 1_000)
        for _ in range(2):
            await join_for_a_moment()
        is_over.set()
        count = await loading
        await until(lambda: sum(map(len, first.records.values())) >= 4 * count)
    assert not first.of("failure")
    for number in range(4):
        rows = first.records[Partition(topic, number)]
        assert [offset for offset, _ in rows] == list(range(count))


async def test_a_second_worker_of_the_same_name_takes_over_and_the_first_is_fenced(
    kafka, admin, unique
):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    async with PollRecorder(kafka.bootstrap, group, worker_id="w") as first:
        await first.thread.subscribe([topic])
        await until(lambda: first.of("assigned"))
        async with PollRecorder(kafka.bootstrap, group, worker_id="w") as second:
            await second.thread.subscribe([topic])
            await until(lambda: second.of("assigned"))
            await until(lambda: first.of("failure"))
    assert isinstance(first.of("failure")[0], Fenced)
    assert "ONCEFLOW_WORKER_ID" in str(first.of("failure")[0])


def held(reader):
    """Return how many partitions a reader was told to have last, in a list; none if it was not."""
    return [len(each.partitions) for each in reader.of("assigned")[-1:]]


async def test_a_kip_848_member_learns_that_it_has_no_partitions(kafka, admin, unique):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    async with PollRecorder(kafka.bootstrap, group, protocol=GroupProtocol.CONSUMER) as first:
        await first.thread.subscribe([topic])
        await until(lambda: first.of("assigned"))
        async with PollRecorder(kafka.bootstrap, group, protocol=GroupProtocol.CONSUMER) as second:
            await second.thread.subscribe([topic])
            # Who keeps the partition is the assignor's choice.
            await until(lambda: held(first) + held(second) in ([1, 0], [0, 1]))


async def test_an_instance_id_still_in_use_is_retried_until_it_is_free(kafka, admin, unique):
    """This happens after a kill, until the session of the previous process expires."""
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    named = {"worker_id": "w", "protocol": GroupProtocol.CONSUMER}
    async with PollRecorder(kafka.bootstrap, group, **named) as first:
        await first.thread.subscribe([topic])
        await until(lambda: first.of("assigned"))
        second = PollRecorder(kafka.bootstrap, group, **named)
        second.thread.start()
        await second.thread.subscribe([topic])
        await until(lambda: second.of("failure"))
        assert not second.of("assigned")
    await until(lambda: second.of("assigned"))
    await second.thread.stop()
    assert {type(each) for each in second.of("failure")} == {Unreachable}
    assert second.of("assigned")[-1].partitions == {Partition(topic, 0)}


async def test_the_group_is_left_when_stopped(kafka, admin, unique):
    """A member that only stopped sending heartbeats would keep its partitions until its session
    expires.
    """
    topic = unique("in")
    await admin.create_topic(topic, 2)
    with KafkaProxy(kafka.bootstrap) as proxy:
        async with PollRecorder(proxy.bootstrap, unique("group")) as member:
            await member.thread.subscribe([topic])
            await until(lambda: member.of("assigned"))
            assert proxy.counts[Api.LEAVE_GROUP] == 0
        assert proxy.counts[Api.LEAVE_GROUP] == 1
    assert member.kinds() == ["assigned", "revoked", "released"]


async def test_a_static_member_leaves_the_group_only_on_request(kafka, admin, unique):
    topic, group = unique("in"), unique("group")
    await admin.create_topic(topic, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        async with PollRecorder(proxy.bootstrap, group, worker_id="w") as first:
            await first.thread.subscribe([topic])
            await until(lambda: first.of("assigned"))
        assert proxy.counts[Api.LEAVE_GROUP] == 0
        async with PollRecorder(proxy.bootstrap, group, worker_id="w") as second:
            await second.thread.subscribe([topic])
            await until(lambda: second.of("assigned"))
            await second.thread.leave_group()
            assert second.kinds() == ["assigned", "revoked", "released"]
            await until(lambda: proxy.counts[Api.LEAVE_GROUP])  # It may still be on its way.
            assert proxy.counts[Api.LEAVE_GROUP] == 1


@pytest.mark.parametrize("change", ["more", "fewer", "grown"])
async def test_a_static_member_that_rejoins_with_other_topics_is_assigned_those(
    kafka, admin, unique, change
):
    """By default the group would assign it the partitions of the previous process with its instance
    id.
    """
    topics, group = [unique("in"), unique("in")], unique("group")
    for topic in topics:
        await admin.create_topic(topic, 1)
    before, now = {
        "more": (topics[:1], topics),
        "fewer": (topics, topics[:1]),
        "grown": (topics, topics),
    }[change]
    wanted = {Partition(topic, 0) for topic in now}
    async with PollRecorder(kafka.bootstrap, group, worker_id="w") as first:
        await first.thread.subscribe(before)
        await until(lambda: first.of("assigned"))
    if change == "grown":
        grown = AdminClient({"bootstrap.servers": kafka.bootstrap})
        await asyncio.to_thread(grown.create_partitions([NewPartitions(now[0], 2)])[now[0]].result)
        wanted.add(Partition(now[0], 1))
    second = PollRecorder(kafka.bootstrap, group, worker_id="w")
    # Topics that are gone show by themselves.
    second.thread.is_outdated = lambda assigned: change != "fewer" and assigned != wanted
    async with second:
        await second.thread.subscribe(now)
        await until(lambda: second.of("assigned"))
    assert second.of("assigned")[0].partitions == wanted
    assert second.of("assigned")[0].subscribed == sorted(now)


async def test_commands_after_shutdown_are_rejected_instead_of_blocking(kafka, unique):
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        pass
    with pytest.raises(Exception, match="poll thread has exited"):
        await reader.thread.subscribe(["any"])


async def test_a_position_that_the_log_no_longer_has_is_data_at_risk(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 100, 1)
    await admin.delete_records({Partition(topic, 0): 60})
    async with PollRecorder(kafka.bootstrap, unique("group"), start=False) as reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.of("assigned"))
        await reader.thread.start_at({Partition(topic, 0): 10})
        await until(lambda: reader.of("failure"))
    assert isinstance(reader.of("failure")[0], DataAtRisk)
    assert reader.delivered == 0


@pytest.mark.parametrize("protocol", list(GroupProtocol))
async def test_a_partition_with_a_rejected_position_can_start_at_another_offset(
    kafka, admin, unique, protocol
):
    topic = unique("in")
    await admin.create_topic(topic, 2)
    await fill(kafka.bootstrap, topic, 200, 2)
    await admin.delete_records({Partition(topic, 0): 60})
    group = unique("group")
    async with PollRecorder(kafka.bootstrap, group, start=False, protocol=protocol) as reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.of("assigned"))
        await reader.thread.start_at({Partition(topic, 0): 10, Partition(topic, 1): 90})
        await until(lambda: reader.of("failure") and reader.delivered == 10)
        await reader.thread.start_at({Partition(topic, 0): 70})
        await until(lambda: reader.delivered == 40)
        await fill(kafka.bootstrap, topic, 2, 2, start=100)
        await until(lambda: reader.delivered >= 42)
    assert [offset for offset, _ in reader.records[Partition(topic, 0)]] == list(range(70, 101))
    assert [offset for offset, _ in reader.records[Partition(topic, 1)]] == list(range(90, 101))


async def test_headers_timestamps_and_tombstones_arrive_as_sent(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1, config={"retention.ms": "-1"})
    runs = []
    rows = [
        {"key": None, "value": b"plain", "timestamp": 1_000},
        {"key": b"k", "value": None, "timestamp": 2_000},
        {"key": b"", "value": b"", "timestamp": 3_000, "headers": [("h", b"1"), ("h", None)]},
    ]
    await asyncio.to_thread(produce, kafka.bootstrap, topic, rows)
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        reader.on_run = runs.append
        await reader.thread.subscribe([topic])
        await until(lambda: reader.delivered == 3)
    assert [k for run in runs for k in run.keys] == [None, b"k", b""]
    assert [v for run in runs for v in run.values] == [b"plain", None, b""]
    assert [t for run in runs for t in run.kafka_timestamps] == [1_000, 2_000, 3_000]
    assert runs[-1].headers[-1] == [("h", b"1"), ("h", None)]
    assert sum(run.size_bytes for run in runs) == 7


class OddName(str):
    """The name of a header as a program writes it that knows no UTF-8."""

    __slots__ = ()

    def encode(self, *_):
        return b"caf\xe9"


async def test_a_header_whose_name_is_not_utf8_arrives_under_another_name(
    kafka, admin, unique, monkeypatch
):
    for place in ("producer.producer", "producer.message_accumulator"):
        # Only aiokafka's builder in Python takes such a name.
        monkeypatch.setattr(f"aiokafka.{place}.DefaultRecordBatchBuilder", BatchBuilder)
    topic = unique("in")
    await admin.create_topic(topic, 1)
    runs = []
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        for headers in ([("a", b"1")], [("b", b"2"), (OddName("c"), b"3")], [("d", None)]):
            await producer.send_and_wait(topic, b"v", headers=headers)
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        reader.on_run = runs.append
        await reader.thread.subscribe([topic])
        await until(lambda: reader.delivered == 3)
    assert [each for run in runs for each in run.headers] == [
        [("a", b"1")],
        [("b", b"2"), (UNREADABLE_NAME, b"3")],
        [("d", None)],
    ]


async def test_a_call_from_within_a_poll_follows_its_records(kafka, admin, unique, monkeypatch):
    topic, told, split = unique("in"), [], poll_thread.split_by_partition
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 20_000, 1)

    def tell_and_split(messages):
        """Act as a callback of librdkafka, between the poll and the delivery of its records."""
        end = messages[-1].offset() + 1
        reader.thread.post_after_records(lambda at: told.append((at, reader.delivered)), end)
        return split(messages)

    monkeypatch.setattr(poll_thread, "split_by_partition", tell_and_split)
    async with PollRecorder(kafka.bootstrap, unique("group")) as reader:
        await reader.thread.subscribe([topic])
        await until(lambda: told and told[-1][0] == 20_000)
    assert all(delivered >= position for position, delivered in told)


async def test_an_error_in_the_record_callback_is_reported_as_a_failure(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 10, 1)
    reader = PollRecorder(kafka.bootstrap, unique("group"))

    def refuse(_):
        raise ValueError("not taken in")

    reader.on_run = refuse
    async with reader:
        await reader.thread.subscribe([topic])
        await until(lambda: reader.of("failure"))
    assert str(reader.of("failure")[0]) == "not taken in"


async def test_a_fetch_that_fails_on_the_broker_is_retried(kafka, admin, unique):
    topic = unique("in")
    await admin.create_topic(topic, 1)
    await fill(kafka.bootstrap, topic, 100, 1)
    with KafkaProxy(kafka.bootstrap) as proxy:
        failing = proxy.rule(Api.FETCH, Fault.FAIL_READ, times=2)
        async with PollRecorder(proxy.bootstrap, unique("group")) as reader:
            await reader.thread.subscribe([topic])
            await until(lambda: reader.delivered >= 100)
        assert failing.hits == 2
    assert [offset for offset, _ in reader.records[Partition(topic, 0)]] == list(range(100))
    failures = [error for kind, error in reader.events if kind == "failure"]
    assert [type(error) for error in failures] == [Unreachable] * 2
