"""For any program structure, the output of a record is committed once, across any aborts."""

from __future__ import annotations

import asyncio

import pytest

import onceflow
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.testing import TopologyDriver
from onceflow.testing.driver import WorkerFailed


async def plain(_, stream, work):
    async for number in stream:
        await work(number)


async def by_hand(_, stream, work):
    reader = aiter(stream)
    while True:
        await work(await anext(reader))


async def over_stream(app, stream, work):
    async for number in app.stream(stream, processors=[int]):
        await work(number)


async def over_reader(app, stream, work):
    async for number in app.stream(aiter(stream)):
        await work(number)


async def over_events(app, stream, work):
    async for number in app.stream(stream.events()):
        await work(number)


async def over_grouped(app, stream, work):
    async for number in app.stream(stream.group_by(str, name="text")):
        await work(number)


async def list_within(app, stream, work):
    async for number in stream:
        async for each in app.stream([number]):
            await work(each)


async def generator(_, stream, work):
    async def doubled():
        async for number in stream:
            yield number * 2

    async for number in doubled():
        await work(number // 2)


async def clone(_, stream, work):
    async for number in stream.clone():
        await work(number)


async def gathered(_, stream, work):
    await asyncio.gather(*(plain(None, stream, work) for _ in range(3)))


async def gathered_events(_, stream, work):
    async def later(number):
        await asyncio.sleep(0.001 * (number % 3))
        return number

    async def reads():
        async for event in stream.events():
            await work(event.value)

    stream.add_processor(later)
    await asyncio.gather(reads(), reads())


async def task_group(_, stream, work):
    async with asyncio.TaskGroup() as group:
        group.create_task(plain(None, stream, work))
        group.create_task(plain(None, stream.clone(), work))


async def task_of_its_own(_, stream, work):
    await asyncio.create_task(plain(None, stream, work))


async def other_topic(app, stream, work):
    await asyncio.gather(plain(None, stream, work), plain(None, app.topic("more").stream(), work))


SHAPES = [
    plain,
    by_hand,
    over_stream,
    over_reader,
    over_events,
    over_grouped,
    list_within,
    generator,
    clone,
    gathered,
    gathered_events,
    task_group,
    task_of_its_own,
    other_topic,
]


class Program:
    """An application whose agent has a given shape.

    Fields:
        worked: what the agent worked on, of all attempts.
    """

    def __init__(self, shape):
        self.app = onceflow.App(
            "shapes", topic_partitions=1, on_error="dead_letter", retry_backoff_ms=1
        )
        self.outputs = self.app.topic("outputs", value_serializer="json")
        self.worked = []

        @self.app.agent(self.app.topic("numbers", value_serializer="json"))
        async def reads(stream):
            await shape(self.app, stream, self.work)

    async def work(self, number):
        """Send a number on; 0 fails; with the first 6 another agent ends the epoch."""
        await self.outputs.send(value=number)
        self.worked.append(number)
        if number == 0:
            raise ValueError("no zeros")
        if number == 6 and self.worked.count(6) == 1:
            epochs = get_runtime(self.app).epochs
            epochs.inbox.post(ev.RecordFailed(epochs.machine.attempt_id, 0.0, None))


@pytest.mark.parametrize("shape", SHAPES, ids=lambda shape: shape.__name__)
async def test_output_of_a_record_is_committed_once(shape, tmp_path):
    program = Program(shape)
    async with TopologyDriver(program.app, tmp_path) as driver:
        await driver.feed_many("numbers", [(None, number) for number in (1, 2, 0, 3)])
        await driver.settle()
        await driver.feed_many("numbers", [(None, number) for number in (4, 5, 6, 7)])
        await driver.settle()
        await driver.feed("numbers", 8)
        await driver.settle()
        committed = sorted(int(record.value) for record in driver.outputs("outputs"))
        assert committed == [1, 2, 3, 4, 5, 6, 7, 8]
        assert [record.value for record in driver.outputs("shapes-dead-letter")] == [b"0"]
    assert program.worked.count(6) > 1


async def test_output_of_an_in_memory_channel_value_is_committed_once(tmp_path):
    app = onceflow.App("shapes", topic_partitions=1)
    in_memory, outputs = app.channel(), app.topic("outputs", value_serializer="json")
    seen, arrived = [], asyncio.Event()

    @app.agent(app.topic("numbers", value_serializer="json"))
    async def into_memory(stream):
        async for number in stream:
            await in_memory.send(value=number)

    @app.agent(in_memory)
    async def out_of_memory(stream):
        async for number in stream:
            await outputs.send(value=number)
            seen.append(number)
            if number == 3:
                arrived.set()

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed_many("numbers", [(None, number) for number in (1, 2, 3)])
        await arrived.wait()
        epochs = get_runtime(app).epochs
        epochs.inbox.post(ev.RecordFailed(epochs.machine.attempt_id, 0.0, None))
        await driver.settle()
        assert [int(record.value) for record in driver.outputs("outputs")] == [1, 2, 3]
    assert seen == [1, 2, 3, 1, 2, 3]


async def test_a_worker_stops_when_its_agent_iterates_an_in_memory_channel_manually(tmp_path):
    app = onceflow.App("shapes", topic_partitions=1)
    in_memory, arrived = app.channel(), asyncio.Event()

    @app.agent(app.topic("numbers", value_serializer="json"))
    async def into_memory(stream):
        async for number in stream:
            await in_memory.send(value=number)

    async def arrives(_):
        arrived.set()

    @app.agent(in_memory)
    async def out_of_memory(stream):
        await by_hand(None, stream, arrives)

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        await arrived.wait()


async def by_waiting(_, stream, work):
    reader = aiter(stream)
    while True:
        # Without the task, Python 3.12 and later ones read where the agent runs.
        await work(await asyncio.wait_for(asyncio.ensure_future(anext(reader)), 60))


async def by_a_worker(_, stream, work):
    queue = asyncio.Queue()

    async def works():
        while True:
            await work(await queue.get())

    worker = asyncio.create_task(works())
    async for number in stream:
        queue.put_nowait(number)
    await worker


async def test_a_record_read_by_a_task_without_record_context_is_dead_lettered(tmp_path):
    program = Program(by_waiting)
    async with TopologyDriver(program.app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        await driver.settle()
        assert driver.outputs("outputs") == []
        [letter] = driver.outputs("shapes-dead-letter")
        assert b"asyncio.wait_for(anext(...))" in dict(letter.headers)["onceflow-error"]


async def test_a_send_from_a_task_without_record_context_stops_the_worker(tmp_path):
    program = Program(by_a_worker)
    async with TopologyDriver(program.app, tmp_path) as driver:
        await driver.feed("numbers", 1)
        with pytest.raises(WorkerFailed, match="from a task that it started"):
            await driver.settle()
        assert driver.outputs("outputs") == []


@pytest.mark.parametrize(
    ("name", "derive"),
    [
        ("through", lambda stream: stream.through(stream.app.topic("elsewhere"))),
        ("group_by", lambda stream: stream.group_by(str, name="text")),
        ("events", lambda stream: stream.events()),
        ("items", lambda stream: stream.items()),
        ("take", lambda stream: stream.take(2, within=1)),
    ],
)
@pytest.mark.parametrize("is_in_memory", [False, True])
async def test_stream_operations_that_would_drop_generator_values_are_rejected(
    name, derive, is_in_memory, tmp_path
):
    app = onceflow.App("shapes", topic_partitions=1)
    numbers, in_memory = app.topic("numbers", value_serializer="json"), app.channel()

    async def over_a_generator(stream):
        async for _ in derive(app.stream(number async for number in stream)):
            pass

    if is_in_memory:

        @app.agent(numbers)
        async def into_memory(stream):
            async for number in stream:
                await in_memory.send(value=number)

    app.agent(in_memory if is_in_memory else numbers)(over_a_generator)

    async def never_ends():
        async with TopologyDriver(app, tmp_path) as driver:
            await driver.feed("numbers", 1)
            await driver.until(asyncio.Event().wait())

    with pytest.raises(WorkerFailed, match=rf"exit code 2: .*{name}\("):
        await never_ends()
