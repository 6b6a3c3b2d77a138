"""When a reader exits, its records count as finished if it left deliberately, and as failed if it
raised.
"""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from harness.awaiting import until
from harness.driver.stream_world import PARTITION, StreamWorld
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.testing import TopologyDriver


@pytest.fixture
async def world():
    made = StreamWorld()
    yield made
    await made.stop()


def lists(stream):
    return stream.take(2, within=1000)


def batches(stream):
    return stream.batches()


def records(stream):
    return stream


def by_number(stream):
    return stream.group_by(str, name="number")


WAYS = pytest.mark.parametrize("way", [records, lists, batches])


async def opened(world, *offsets):
    world.gate.open()
    await asyncio.sleep(0)
    await world.arrive(*offsets)


def start(world, reader):
    world.tasks.append(asyncio.ensure_future(reader()))
    return world.tasks[-1]


def aborts(world):
    return [event for event in world.posted if isinstance(event, ev.RecordFailed)]


async def aborted(world):
    await until(lambda: aborts(world))


@WAYS
async def test_a_task_that_raises_does_not_acknowledge_its_record(world, way):
    async def reader():
        async for _ in way(world.streams[0]):
            raise ValueError("not done")

    task = start(world, reader)
    await opened(world, 0, 1)
    await asyncio.wait([task])
    assert isinstance(task.exception(), ValueError)
    await aborted(world)
    assert aborts(world) == [ev.RecordFailed(world.gate.attempt_id, 0.0, None)]


@WAYS
async def test_a_cancelled_reader_does_not_acknowledge_its_record(world, way):
    handed = asyncio.Event()

    async def reader():
        async for _ in way(world.streams[0]):
            handed.set()
            await asyncio.sleep(60)

    task = start(world, reader)
    await opened(world, 0, 1)
    await handed.wait()
    task.cancel()
    await aborted(world)
    assert aborts(world) == [ev.RecordFailed(world.gate.attempt_id, 0.0, None)]


async def test_a_processor_that_raises_in_a_list_of_take_fails_the_whole_list(world):
    def double(value):
        if value == 1:
            raise ValueError("no")
        return 2 * value

    async def reader():
        stream = world.streams[0]
        stream.add_processor(double)
        async for values in stream.take(2, within=1000):
            world.got.append(values)

    start(world, reader)
    await opened(world, 0, 1)
    await aborted(world)
    assert world.got == []


@WAYS
async def test_records_read_before_a_task_breaks_are_committed_with_their_effects(world, way):
    broke_off = asyncio.Event()

    async def reader():
        async for _ in way(world.streams[0]):
            break
        broke_off.set()
        await asyncio.sleep(60)

    start(world, reader)
    await opened(world, 0, 1)
    await broke_off.wait()
    await world.turns()
    assert aborts(world) == []
    assert await world.drained() == (1 if way is records else 2)


async def test_the_epoch_after_a_reader_left_commits_nothing_more_for_it(world):
    async def reader():
        async for _ in world.streams[0]:
            break

    task = start(world, reader)
    await opened(world, 0, 1)
    await asyncio.wait([task])
    await world.turns()
    world.gate.open()
    world.gate.close([PARTITION])
    assert world.gate.get_commit_offsets() == {}


async def test_a_crash_of_the_app_counts_no_record_as_done(world):
    """A task's own clean-up may still run when its stream is closed."""

    async def reader():
        try:
            async for _ in world.streams[0]:
                raise ValueError("not done")
        finally:
            world.app._crashed.set()
            await aborted(world)

    task = start(world, reader)
    await opened(world, 0)
    await asyncio.wait([task])
    assert isinstance(task.exception(), ValueError)


async def test_readers_that_end_after_the_commit_loop_abort_nothing(world):
    handed = asyncio.Event()

    async def reader():
        async for _ in world.streams[0]:
            handed.set()
            await asyncio.sleep(60)

    task = start(world, reader)
    await opened(world, 0)
    await handed.wait()
    world.stopped.set()
    task.cancel()
    await world.turns()
    assert world.posted == []


# -- what an agent has to acknowledge itself --


def noack(world, acknowledge):
    stream = world.streams[0].noack()

    async def reader():
        async for event in stream.events():
            world.got.append(event.value)
            if acknowledge(event.value):
                event.ack()

    return reader


async def test_an_unacknowledged_record_is_blamed_when_the_drain_times_out(world, caplog):
    world.streams[0].reader.agent = "careless"
    start(world, noack(world, lambda value: value != 1))
    await opened(world, 0, 1, 2)
    world.gate.close([PARTITION])
    assert not world.gate.is_drained()
    world.runtime.failures.on_commit_wait_timeout(1)
    assert aborts(world), "the policy decides, as for any failing record"
    plan = world.runtime.failures.policy.plan_isolation({PARTITION: 0}, {PARTITION: 0})
    assert plan.offset == 1
    line = caplog.records[-1].msg.keys
    assert (line["topic"], line["partition"], line["offset"]) == (*PARTITION, 1)
    assert line["agent"] == "careless"
    assert "event.ack()" in line["error"]


async def test_a_filtered_record_of_a_noack_stream_needs_no_acknowledgement(world):
    stream = world.streams[0].noack().filter(lambda value: value != 1)

    async def reader():
        async for event in stream.events():
            event.ack()

    start(world, reader)
    await opened(world, 0, 1, 2)
    assert await world.drained() == 3


async def test_a_late_acknowledgement_lets_the_gate_drain(world):
    kept = []
    stream = world.streams[0].noack()

    async def reader():
        async for event in stream.events():
            kept.append(event)  # noqa: PERF401 - the stream does not end

    start(world, reader)
    await opened(world, 0, 1)
    world.gate.close([PARTITION])
    assert not world.gate.is_drained()
    assert world.gate.find_unacknowledged_record().culprits.offset == kept[0].offset
    for event in kept:
        event.ack()
    assert world.gate.find_unacknowledged_record() is None
    assert await world.drained() == 2


async def test_a_drain_timeout_without_a_culprit_reports_what_it_waited_for(world, caplog):
    world.gate.targets[PARTITION] = 9
    world.gate.close([PARTITION])
    world.runtime.failures.on_commit_wait_timeout(1)
    assert world.posted == [ev.DrainTimedOut(1)]
    [line] = [r.msg.keys for r in caplog.records if r.msg.event == "epoch_aborted"]
    assert line["positions"] == {"source-0": {"read_up_to": 0, "wanted": 9}}
    assert "record_timeout_s" in line["error"]


async def test_a_copy_of_an_agents_stream_is_read_by_the_same_agent(world):
    stream = world.streams[0]
    stream.reader.agent, stream.reader.is_restarted = "agent", True
    copy = stream.noack()
    assert (copy.reader.agent, copy.reader.is_restarted) == ("agent", True)
    assert copy.subscriptions is stream.subscriptions


async def test_a_batch_finishes_by_itself_also_in_a_noack_stream(world):
    """An agent that leaves its batches on purpose has nothing to acknowledge them with."""
    stream = world.streams[0].noack()
    stream.reader.is_restarted = True

    async def reader():
        async for _ in stream.batches():
            break

    task = start(world, reader)
    await opened(world, 0, 1)
    await asyncio.wait([task])
    assert await world.drained() == 2


@pytest.mark.parametrize(
    ("way", "concurrency"), [(records, 1), (lists, 1), (by_number, 1), (records, 3)]
)
async def test_an_agent_that_returns_gets_the_next_record(tmp_path, way, concurrency):
    app = onceflow.App("returns", topic_partitions=2)
    numbers = app.topic("numbers", value_serializer="json")
    seen = {"leaves": [], "stays": []}

    @app.agent(numbers, concurrency=concurrency)
    async def leaves(stream):
        async for found in way(stream):
            seen["leaves"] += found if isinstance(found, list) else [found]
            if seen["leaves"][-1] % 3 == 2:
                return

    @app.agent(numbers)
    async def stays(stream):
        async for number in stream:
            seen["stays"].append(number)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many(numbers, [(None, number) for number in range(20)])
        await driver.settle()
    assert sorted(seen["leaves"]) == sorted(seen["stays"]) == [*range(20)]


async def test_an_agent_that_never_reads_is_not_started_again(tmp_path):
    app = onceflow.App("off", topic_partitions=1)
    starts, seen = [], {}

    @app.agent(app.topic("unread"))
    async def switched_off(stream):
        starts.append(stream)

    @app.agent(app.topic("numbers", value_serializer="json"))
    async def read(stream):
        async for number in stream:
            seen[number] = len(starts)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        await driver.settle()
    assert seen == {1: 1}
