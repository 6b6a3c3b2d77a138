"""Seeded scenarios that run event-time apps under aborts, rebalances and restarts."""

from __future__ import annotations

import asyncio
import random
from operator import itemgetter

import onceflow
from harness.driver.gapped_log import add_offset_gaps
from harness.driver.rebalancing import RebalanceDriver
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.engine.delivery import prepared_txn_resolution
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.testing import TopologyDriver

LONG = 1000
"""Seconds of event time after which every window has closed."""


class EventTimeScenario:
    """The scenario for one seed: an app, its records, and the faults that occur meanwhile.

    Subclasses define the agents (`declare`), the records (`fed`) and the final assertions
    (`check`). A record's value is a pair of its key and the result of `fed`.

    Fields:
        is_grouped: whether the agents read downstream of ``group_by``.
        latest: the approximate event time, in seconds.
        clicks: the input topic.
        options: the app's settings.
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
        """Create the app for one start of the worker."""
        app = onceflow.App(self.name, topic_partitions=self.partitions, **self.options)
        self.clicks = app.topic("clicks", key_type=str, value_serializer="json")
        self.declare(app)
        return app

    def read(self, stream):
        """Return the stream for an agent to read, repartitioned if ``is_grouped``."""
        return stream.group_by(itemgetter(0), name="key") if self.is_grouped else stream

    def fails(self, share):
        """Decide whether an agent or a callback is to fail."""
        return self.random.random() < share

    async def feed(self, driver):
        """Add a record that may be late, on time, or early."""
        self.latest += self.random.choice((0, 0, 1, 3))
        at = self.latest - self.random.choice((0, 0, 1, 5, 30)) + self.random.random()
        at = round(at, 3)  # as in Kafka: half a millisecond can change the window
        key = self.random.choice("abcd")
        await driver.feed("clicks", [key, self.fed(key, at)], key=key, timestamp=at)

    async def live(self, driver, group):
        """Feed records for a while, with random commits and rebalances."""
        moving = asyncio.create_task(self.move_partitions(group))
        committing = asyncio.create_task(commit_at_random_times(driver, self.random))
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
        """Revoke or lose random partitions, and assign them again."""
        for _ in range(self.random.choice((0, 1, 3))):
            await asyncio.sleep(self.random.choice((0, 0.002, 0.01)))
            gone = [Partition("clicks", self.random.randrange(self.partitions))]
            await self.random.choice((group.revoke, group.lose))(*gone)
            await asyncio.sleep(0)
            group.assign(*gone)

    async def end(self, driver):
        """Advance time until every window has closed."""
        await driver.advance(LONG)

    async def run(self, directory, monkeypatch):
        """Start the worker a few times, stop or kill it, and check the results."""
        monkeypatch.setattr(
            prepared_txn_resolution, "fence_transactional_id", lambda *_: None
        )  # nothing to fence here
        for bound, values in (
            ("punctuation.window_closing.EXPIRED_ROWS_PER_EPOCH", (1, 3, 99)),
            ("stores.window_expiry.EXPIRED_ROWS_PER_EPOCH", (1, 99)),
            ("joins.join_buffer.JOINED_ROWS_PER_EPOCH", (1, 2, 99)),
            ("event_time.window_and_timer_callbacks.CLOSING_S_MAX", (0, 1)),
        ):
            monkeypatch.setattr(f"onceflow.engine.{bound}", self.random.choice(values))
        add_offset_gaps(monkeypatch, "clicks", self.random.choice((1, 3)))
        log = None
        for is_last in [False] * self.random.choice((0, 1, 2)) + [True]:
            app = self.make_app()
            group = RebalanceDriver(app)
            driver = TopologyDriver(app, directory, settle_s=60)
            driver._log = log or driver._log
            async with driver:
                log = driver._log
                await self.live(driver, group)
                # No state of a removed partition may remain or be recreated. A partition that was
                # assigned again might not be claimed yet.
                runtime = get_runtime(app)
                known = runtime.inbox.machine.committed_offsets.keys() | runtime.membership.assigned
                assert runtime.intake.inputs.keys() <= known
                if is_last:
                    await self.end(driver)
                    self.check(driver)
                elif self.random.random() < 0.5:
                    driver._on_worker_exit(RuntimeError("killed"), 9)


async def commit_at_random_times(driver, random_):
    """Request commits at random times, whatever the agents are doing."""
    inbox = get_runtime(driver._app).inbox
    while True:
        await asyncio.sleep(random_.choice((0.001, 0.003)))
        if random_.random() < 0.5:
            await get_runtime(driver._app).tasks.watermarks.poll_upstream()
        if inbox.is_open:
            inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
