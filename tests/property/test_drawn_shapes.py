"""Randomly generated programs: each record produces its output once or is dead-lettered, or the
program is rejected.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter

import faust
import pytest

import onceflow
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import OnceflowError
from onceflow.testing import TopologyDriver

FAILS_ALWAYS, FAILS_ONCE, ABORTED_ONCE = 0, 5, 6


def stream_of(app, source):
    return source if isinstance(source, faust.Stream) else app.stream(source)


def renewed(app, source, _):
    return app.stream(source)


def mapped(app, source, _):
    return app.stream(source, processors=[int])


def read(_, source, __):
    return aiter(source)


def cloned(app, source, _):
    return stream_of(app, source).clone()


def grouped(app, source, name):
    return stream_of(app, source).group_by(str, name=name)


def through(app, source, name):
    return stream_of(app, source).through(app.topic(name, value_serializer="json"))


def echoed(app, source, name):
    return stream_of(app, source).echo(app.topic(name, value_serializer="json"))


def filtered(app, source, _):
    return stream_of(app, source).filter(lambda number: number >= 0)


async def passed_on(_, source, __):
    async for number in source:
        yield number


async def in_events(app, source, _):
    async for event in stream_of(app, source).events():
        yield event.value


async def in_items(app, source, _):
    async for item in stream_of(app, source).items():
        yield item[1]


async def in_lists(app, source, _):
    async for numbers in stream_of(app, source).take(3, within=0.01):
        for number in numbers:
            yield number


async def in_streams(app, source, _):
    async for number in source:
        async for each in app.stream([number]):
            yield each


STEPS = [
    renewed,
    mapped,
    read,
    cloned,
    grouped,
    through,
    echoed,
    filtered,
    passed_on,
    in_events,
    in_items,
    in_lists,
    in_streams,
]


async def one(source, work):
    async for number in source:
        await work(number)


async def by_hand(source, work):
    reader = aiter(source)
    while True:
        await work(await anext(reader))


async def gathered(source, work):
    await asyncio.gather(*(one(source, work) for _ in range(3)))


async def in_a_group(source, work):
    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            group.create_task(one(source, work))


async def in_a_task(source, work):
    await asyncio.create_task(one(source, work))


READERS = [one, one, by_hand, gathered, in_a_group, in_a_task]

OF_MEMORY = [
    renewed,
    mapped,
    cloned,
    filtered,
    passed_on,
    in_events,
    in_items,
    in_lists,
    in_streams,
]
"""Steps between a channel in memory and the agent that reads it."""


class Program:
    """An application drawn from a seed.

    Fields:
        drawn: what it is made of, for the report of a failure.
        worked: what it worked on, of all attempts.
        arrived: set when no number is left in memory.
    """

    def __init__(self, seed):
        draw = random.Random(seed)
        self.app = onceflow.App(
            "drawn",
            topic_partitions=draw.choice((1, 2)),
            retries_max=1,
            retry_backoff_ms=1,
        )
        self.draw, self.drawn, self.worked = draw, [], Counter()
        self.arrived = asyncio.Event()
        self.arrived.set()
        self.topic = self.app.topic("numbers", value_serializer="json")
        self.outputs = self.app.topic("outputs", value_serializer="json")
        self.concurrency = self.drawn_of((1, 1, 1, 3))
        self.drawn_of((self.sends, self.yields, self.in_memory))()

    def drawn_of(self, choices):
        choice = self.draw.choice(choices)
        self.drawn.append(getattr(choice, "__name__", choice))
        return choice

    def shape(self):
        """Draw what an agent reads instead of its stream, and how: a function of both."""
        steps = [self.drawn_of(STEPS) for _ in range(self.draw.choice((0, 1, 1, 2, 2, 3)))]
        reader = self.drawn_of(READERS)

        def shaped(source):
            for number, step in enumerate(steps):
                source = step(self.app, source, f"step{number}")
            return source

        return shaped, reader

    def sends(self):
        shaped, reader = self.shape()

        async def work(number):
            await self.outputs.send(value=number)
            self.work(number)

        @self.app.agent(self.topic, concurrency=self.concurrency)
        async def agent(stream):
            await reader(shaped(stream), work)

    def yields(self):
        shaped, _ = self.shape()

        @self.app.agent(self.topic, concurrency=self.concurrency, sink=[self.outputs])
        async def agent(stream):
            async for number in shaped(stream):
                self.work(number)
                yield number

    def in_memory(self):
        """An agent puts numbers into memory, and another one sends them on from there."""
        channel = self.app.channel()
        self.in_flight = {*range(1, 9)}
        self.arrived.clear()
        shaped, reader = self.shape()
        step, takes = self.drawn_of(OF_MEMORY), self.drawn_of((one, by_hand, in_a_task))

        async def work(number):
            self.work(number)
            await channel.send(value=number)

        async def send(number):
            await self.outputs.send(value=number)
            self.in_flight.discard(number)
            if not self.in_flight:
                self.arrived.set()

        @self.app.agent(self.topic, concurrency=self.concurrency)
        async def agent(stream):
            await reader(shaped(stream), work)

        @self.app.agent(channel)
        async def out_of_memory(stream):
            await takes(step(self.app, stream, "memory"), send)

    def work(self, number):
        self.worked[number] += 1
        if number == FAILS_ALWAYS or (number == FAILS_ONCE and self.worked[number] == 1):
            raise ValueError(f"no {number}")
        if number == ABORTED_ONCE and self.worked[number] == 1:
            epochs = get_runtime(self.app).epochs
            epochs.inbox.post(ev.RecordFailed(epochs.machine.attempt_id, 0.0, None))


async def ended(program, directory):
    """Count the outputs and dead letters of each number; tell why the program was refused."""
    driver = TopologyDriver(program.app, directory)
    refused = None
    try:
        async with driver:
            for numbers in ((1, 2, 0, 3), (4, 5, 6, 7), (8,)):
                await driver.feed_many("numbers", [(None, number) for number in numbers])
                await driver.settle()
            await driver.until(program.arrived.wait())
            await driver.settle()
    except OnceflowError as error:
        refused = error
    outputs = Counter(json.loads(record.value) for record in driver.outputs("outputs"))
    letters = Counter(json.loads(record.value) for record in driver.outputs("drawn-dead-letter"))
    return outputs, letters, refused


async def check(seed, directory):
    program = Program(seed)
    outputs, letters, refused = await ended(program, directory)
    told = f"{program.drawn} of the seed {seed!r}: {outputs}, {letters}, {refused}"
    if refused is None:
        assert (outputs, letters) == (Counter(range(1, 9)), Counter([FAILS_ALWAYS])), told
    else:
        assert outputs + letters <= Counter(range(9)), told


@pytest.mark.parametrize("seed", range(16))
async def test_each_record_counts_once_in_any_generated_program(seed, tmp_path):
    await check(seed, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("number", range(300))
async def test_each_record_counts_once_in_programs_of_further_seeds(number, tmp_path):
    await check(f"{random.random()}-{number}", tmp_path)
