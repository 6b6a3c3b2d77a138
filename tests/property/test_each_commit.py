"""After each commit the outputs are exactly those of the records below the committed offsets.

A kill may follow any commit, so a right result at the end of a run proves less than this. Agents,
their pauses and failures, and the moments of commits are drawn from a seed.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter

import pytest

import onceflow
from onceflow.decisions import epoch_events as ev
from onceflow.engine.records.dead_letters import OFFSET, PARTITION, READERS
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

RECORDS, PARTITIONS = 24, 2


async def singly(stream, work):
    async for value in stream:
        await work([value])


async def in_lists(stream, work):
    async for values in stream.take(3, within=0.005):
        await work(values)


async def in_two_tasks(stream, work):
    async with asyncio.TaskGroup() as group:
        for _ in range(2):
            group.create_task(singly(stream, work))


async def in_batches(stream, work):
    async for batch in stream.batches():
        await work([json.loads(value) for value in batch.values])


async def acknowledging(stream, work):
    async for event in stream.noack().events():
        await work([event.value])
        event.ack()


async def behind_a_filter(stream, work):
    async def is_wanted(value):
        await asyncio.sleep(0.002 * (value[1] % 5 == 0))
        return True

    await singly(stream.filter(is_wanted), work)


async def lists_behind_a_processor(stream, work):
    async def slowly(value):
        await asyncio.sleep(0.002 * (value[1] % 5 == 0))
        return value

    stream.add_processor(slowly)
    await in_lists(stream, work)


async def returning(stream, work):
    async for value in stream:
        await work([value])
        if value[1] % 4 == 0:
            return


async def called_ahead(stream, work):
    async for value, _ in stream:
        await work([value])


READS = (
    *(singly, singly, in_lists, in_two_tasks, in_batches, acknowledging),
    *(behind_a_filter, lists_behind_a_processor, returning, called_ahead),
)


class Life:
    """An application whose agents copy each record, which is its own partition and offset."""

    def __init__(self, seed):
        self.draw = draw = random.Random(seed)
        self.app = onceflow.App(
            "life",
            topic_partitions=PARTITIONS,
            retries_max=2,
            retry_backoff_ms=draw.choice((1, 10)),
            run_records=draw.choice((1, 3, 100)),
        )
        self.source = self.app.topic("in", value_serializer="json")
        self.copies = self.app.topic("copies", value_serializer="json")
        self.counts = self.app.Table("counts", default=int)
        self.names = ["first", "second"][: draw.choice((1, 1, 2))]
        self.drawn = [self._agent(name) for name in self.names]
        self.wrong = []
        self.commits = 0

    def _agent(self, name):
        draw = self.draw
        read = draw.choice(READS)
        options = {
            "concurrency": draw.choice((1, 1, 2, 3)),
            "on_error": draw.choice(("retry", "retry", "wait", "dead_letter")),
            **({"ahead": self._ahead} if read is called_ahead else {}),
        }

        async def work(values):
            await self._pause_or_fail()
            for value in values:
                self.counts[f"{name} {value[0]}"] += 1
                await self.copies.send(value=[name, *value])
            await self._pause_or_fail()

        @self.app.agent(self.source, name=name, **options)
        async def agent(stream):
            await read(stream, work)

        return read.__name__, options

    async def _ahead(self, value):
        await asyncio.sleep(0.002 * (value[1] % 3 == 0))
        if self.draw.random() < 0.05:
            raise OSError("away")

    async def _pause_or_fail(self):
        draw, inbox = self.draw, runtime_of(self.app).inbox
        if draw.random() < 0.15:
            await asyncio.sleep(draw.choice((0, 0, 0.002)))
        if draw.random() < 0.1 and inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
            # The longest pause outlasts the time for which a commit waits for records in hand.
            await asyncio.sleep(draw.choice((0, 0.002, 0.06)))
        if draw.random() < 0.01 and inbox.is_open:
            inbox.post(ev.RecordFailed(inbox.machine.stamp))
        if draw.random() < 0.06:
            raise OSError("away")

    def compare(self, driver):
        """Note what the last commit has too much or too little."""
        self.commits += 1
        offsets = runtime_of(self.app).inbox.machine.committed_offsets
        found = Counter(tuple(json.loads(each.value)) for each in driver.outputs("copies"))
        if driver.table("counts") != Counter(f"{name} {n}" for name, n, _ in found.elements()):
            self.wrong.append({"counts": driver.table("counts"), "copies": found.copy()})
        for letter in driver.outputs("life-dead-letter"):
            named = dict(letter.headers)
            place = int(named[PARTITION]), int(named[OFFSET])
            found.update((name, *place) for name in json.loads(named[READERS])[1:])
        expected = Counter(
            (name, number, offset)
            for name in self.names
            for number in range(PARTITIONS)
            for offset in range(offsets[Partition("in", number)])
        )
        if found != expected:
            self.wrong.append({"too much": found - expected, "too little": expected - found})


async def check(seed, directory):
    life = Life(seed)
    print(f"{life.drawn} of the seed {seed!r}")  # shown with a failure of any kind
    may_be_broken = all(read != "in_batches" for read, _ in life.drawn)
    async with TopologyDriver(life.app, directory) as driver:
        board = runtime_of(life.app).board
        show = board.ended
        board.ended = lambda ended: (life.compare(driver), show(ended))
        for offset in range(RECORDS):
            for number in range(PARTITIONS):
                is_broken = may_be_broken and life.draw.random() < 0.05
                value = b"{broken" if is_broken else [number, offset]
                await driver.feed(life.source, value, partition=number)
            if offset % 8 == 7:
                await driver.settle()
        offsets = runtime_of(life.app).inbox.machine.committed_offsets
    assert not life.wrong
    assert [offsets[Partition("in", n)] for n in range(PARTITIONS)] == [RECORDS] * PARTITIONS
    assert life.commits >= RECORDS // 8


@pytest.mark.parametrize("seed", range(16))
async def test_each_commit_has_the_effects_of_the_records_below_its_offsets(seed, tmp_path):
    await check(seed, tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("number", range(300))
async def test_each_commit_is_exact_in_further_lives(number, tmp_path):
    await check(f"{random.random()}-{number}", tmp_path)
