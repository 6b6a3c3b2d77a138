"""Workers with random agents, offsets, failures and rebalances: each record has its effect once."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter

import pytest

import onceflow
from harness.gapped_log import stretch
from harness.rebalancing import Rebalancing
from onceflow.decisions import epoch_events as ev
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

SEEDS = 40


def one_by_one(work):
    async def agent(stream):
        async for number in stream:
            await work(number)

    return agent


def in_batches(work):
    async def agent(stream):
        async for batch in stream.batches():
            for value in batch.values:
                await work(int(value))

    return agent


def in_lists(work):
    async def agent(stream):
        async for numbers in stream.take(4, within=0.01):
            for number in numbers:
                await work(number)

    return agent


class Life:
    """An application made from a seed, and what becomes of it.

    Fields:
        records: how many each partition gets.
        bad: per agent the numbers on which it always fails.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.partitions = self.random.choice((1, 2, 3))
        self.records = self.random.choice((5, 12, 30))
        self.app = onceflow.App(
            f"life-{seed}",
            topic_partitions=self.partitions,
            retry_backoff_ms=1,
            retries_max=self.random.choice((0, 1, 2)),
        )
        self.numbers = self.app.topic("numbers", value_type=int)
        self.counts = self.app.Table("counts", default=int)
        self.bad = {
            f"agent-{number}": set(
                self.random.sample(range(self.total), self.random.choice((0, 1, 2, 3)))
            )
            for number in range(self.random.choice((1, 1, 2)))
        }
        for name in self.bad:
            self.add_agent(name)

    @property
    def total(self):
        return self.partitions * self.records

    def add_agent(self, name):
        copies = self.app.topic(f"copies-{name}", value_type=int)

        async def work(number):
            if self.random.random() < 0.1:
                await asyncio.sleep(0.001)
            if name == "agent-0":
                self.counts[number] += 1
            await copies.send(value=number)
            if number in self.bad[name]:
                if number % 2:
                    await asyncio.sleep(0)  # then only an abort takes its effects back
                raise ValueError(number)

        read = self.random.choice((one_by_one, one_by_one, in_batches, in_lists))
        isolated = read is one_by_one and self.random.random() < 0.5
        self.app.agent(self.numbers, name=name, isolated_partitions=isolated)(read(work))

    async def commit_at_any_moment(self):
        """End epochs wherever they are."""
        epochs = runtime_of(self.app).epochs
        while True:
            await asyncio.sleep(self.random.choice((0.001, 0.003, 0.01)))
            if epochs.inbox.is_open:
                epochs.inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))

    async def move_partitions(self, group):
        """Take some away, with or without asking, and give them back in one or two pieces."""
        for _ in range(self.random.choice((0, 1, 2, 4))):
            await asyncio.sleep(self.random.choice((0, 0.002, 0.01, 0.03)))
            owned = [Partition("numbers", number) for number in range(self.partitions)]
            gone = self.random.sample(owned, self.random.randint(1, len(owned)))
            await self.random.choice((group.revoke, group.revoke, group.lose))(*gone)
            await asyncio.sleep(self.random.choice((0, 0, 0.002, 0.01)))
            cut = self.random.randint(0, len(gone))
            for piece in (gone[:cut], gone[cut:]):
                if piece:
                    group.assign(*piece)
                    await asyncio.sleep(self.random.choice((0, 0.002)))


def given_up(letters):
    """Which agent gave up which number, by the dead letters."""
    for letter in letters:
        _, *agents = json.loads(dict(letter.headers)["onceflow-readers"])
        yield from ((agent, int(letter.value)) for agent in agents)


@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_record_has_its_effect_once_or_is_a_dead_letter(seed, tmp_path, monkeypatch):
    life = Life(seed)
    stretch(
        monkeypatch,
        "numbers",
        life.random.choice((1, 2, 3)),
        lambda most: min(most, life.random.choice((1, 2, 3, 5, 50))),
    )
    group = Rebalancing(life.app)
    async with TopologyDriver(life.app, tmp_path, settle_s=60) as driver:
        committing = asyncio.create_task(life.commit_at_any_moment())
        moving = asyncio.create_task(life.move_partitions(group))
        for number in range(life.total):
            await driver.feed("numbers", number, partition=number % life.partitions)
        await moving
        await driver.settle()
        committing.cancel()
        for name, bad in life.bad.items():
            copies = Counter(json.loads(each.value) for each in driver.outputs(f"copies-{name}"))
            assert copies == Counter(set(range(life.total)) - bad), name
        assert driver.table("counts") == dict.fromkeys(
            set(range(life.total)) - life.bad["agent-0"], 1
        )
        assert Counter(given_up(driver.outputs(f"{life.app.conf.id}-dead-letter"))) == Counter(
            (name, number) for name, bad in life.bad.items() for number in bad
        )
