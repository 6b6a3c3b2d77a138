"""Apps whose state follows event time, under aborts, moving partitions and restarts by a seed."""

from __future__ import annotations

import asyncio
import random
from operator import itemgetter

import onceflow
from harness.driver.gapped_log import stretch
from harness.driver.rebalancing import Rebalancing
from onceflow.decisions.commit import events as ev
from onceflow.engine.delivery import branch_resolution
from onceflow.engine.runtime.runtime import runtime_of
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

LONG = 1000
"""Seconds after which nothing is open any more."""


class Life:
    """What one seed makes: an app, its records, and what happens meanwhile.

    Whoever inherits says what the agents do (`declare`), which records there are (`fed`), and what
    must hold in the end (`check`). A record's value is its key and what `fed` returns.

    Fields:
        is_grouped: whether the agents read behind ``group_by``.
        latest: about where event time is, in seconds.
        clicks: the input topic.
        options: of the app.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.name = f"life-{seed}"
        self.partitions = self.random.choice((1, 2))
        self.grace = self.random.choice((0, 0, 3, 20))
        self.is_grouped = self.random.random() < 0.5
        self.latest = LONG
        self.options = {"retry_backoff_ms": 0, "retries_max": 1000}

    def make_app(self):
        """Make the app of one start of the worker."""
        app = onceflow.App(self.name, topic_partitions=self.partitions, **self.options)
        self.clicks = app.topic("clicks", key_type=str, value_serializer="json")
        self.declare(app)
        return app

    def read(self, stream):
        """Return the stream that an agent is to read: perhaps one behind ``group_by``."""
        return stream.group_by(itemgetter(0), name="key") if self.is_grouped else stream

    def fails(self, share):
        """Decide whether an agent or a callback is to fail."""
        return self.random.random() < share

    async def feed(self, driver):
        """Add a record that may be late, on time, or early."""
        self.latest += self.random.choice((0, 0, 1, 3))
        at = self.latest - self.random.choice((0, 0, 1, 5, 30)) + self.random.random()
        at = round(at, 3)  # as records have it: half a millisecond may be another window
        key = self.random.choice("abcd")
        await driver.feed("clicks", [key, self.fed(key, at)], key=key, timestamp=at)

    async def live(self, driver, group):
        """Be a worker for a while."""
        moving = asyncio.create_task(self.move_partitions(group))
        committing = asyncio.create_task(commit_at_any_moment(driver, self.random))
        for _ in range(self.random.randint(0, 30)):
            await self.feed(driver)
            if self.random.random() < 0.2:
                await driver.settle()
            if self.random.random() < 0.1:
                await driver.advance(self.random.choice((1, 6, 40)))
                self.latest = max(self.latest, LONG)
        await moving
        committing.cancel()

    async def move_partitions(self, group):
        """Take some away, with or without asking, and give them back."""
        for _ in range(self.random.choice((0, 1, 3))):
            await asyncio.sleep(self.random.choice((0, 0.002, 0.01)))
            gone = [Partition("clicks", self.random.randrange(self.partitions))]
            await self.random.choice((group.revoke, group.lose))(*gone)
            await asyncio.sleep(0)
            group.assign(*gone)

    async def end(self, driver):
        """Let time pass until nothing is open any more."""
        await driver.advance(LONG)

    async def run(self, directory, monkeypatch):
        """Start the worker a few times, stop or kill it, and check what came of it."""
        monkeypatch.setattr(branch_resolution, "fence", lambda *_: None)  # the dead send nothing
        for bound, values in (
            ("event_time.closing.EXPIRED_ROWS_PER_EPOCH", (1, 3, 99)),
            ("stores.by_clock.EXPIRED_ROWS_PER_EPOCH", (1, 99)),
            ("joins.join_partition.JOINED_ROWS_PER_EPOCH", (1, 2, 99)),
            ("event_time.callbacks.CLOSING_S_MAX", (0, 1)),
        ):
            monkeypatch.setattr(f"onceflow.engine.{bound}", self.random.choice(values))
        stretch(monkeypatch, "clicks", self.random.choice((1, 3)))
        log = None
        for is_last in [False] * self.random.choice((0, 1, 2)) + [True]:
            app = self.make_app()
            group = Rebalancing(app)
            driver = TopologyDriver(app, directory, settle_s=60)
            driver._log = log or driver._log
            async with driver:
                log = driver._log
                await self.live(driver, group)
                # Nothing may be kept, or made anew, of a partition that has left; one that has come
                # back may not be claimed yet.
                runtime = runtime_of(app)
                known = runtime.inbox.machine.committed_offsets.keys() | runtime.membership.assigned
                assert runtime.inflow.inputs.keys() <= known
                if is_last:
                    await self.end(driver)
                    self.check(driver)
                elif self.random.random() < 0.5:
                    driver._left(RuntimeError("killed"), 9)


async def commit_at_any_moment(driver, random_):
    """End epochs wherever they are."""
    inbox = runtime_of(driver._app).inbox
    while True:
        await asyncio.sleep(random_.choice((0.001, 0.003)))
        if random_.random() < 0.5:
            await runtime_of(driver._app).tasks.clocks.look()
        if inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
