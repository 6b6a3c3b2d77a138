"""Streams of one partition without a broker: batches arrive, the gate closes, readers read."""

from __future__ import annotations

import asyncio

from harness.driver.table_driver import SOURCE, make_app
from onceflow.engine.execution.stream_reader import InFlightBatch
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun

PARTITION = Partition(SOURCE, 0)

TURNS = 50
"""The number of event loop iterations that readers get to consume new records."""


class StreamWorld:
    """Streams of one partition, without a broker.

    Attributes:
        posted: the events that were posted to the epoch inbox.
        got: the values that the readers received.
    """

    def __init__(self, readers=1):
        self.app = make_app()
        self.runtime = get_runtime(self.app)
        self.posted = []
        self.stopped = asyncio.Event()
        inbox = self.runtime.inbox
        inbox.post, inbox.stopped = self.posted.append, self.stopped
        inbox.start(self)
        self.commit_epoch, self.state = 1, None
        self.gate = self.runtime.gate
        self.streams = [
            self.app.stream(self.app.topic(SOURCE, value_type=int)) for _ in range(readers)
        ]
        self.cursors = [stream.channel.cursor for stream in self.streams]
        for cursor in self.cursors:
            cursor.done[PARTITION] = 0
        self.got = []
        self.tasks = []

    def take(self, stream, most, within=1000):
        async def read():
            async for values in stream.take(most, within=within):
                self.got.append(list(values))

        self.tasks.append(asyncio.ensure_future(read()))

    def read(self, stream, stop_at=None):
        async def read():
            async for value in stream:
                self.got.append(value)
                if value == stop_at:
                    self.gate.close([PARTITION])

        self.tasks.append(asyncio.ensure_future(read()))

    async def arrive(self, *offsets):
        values = [str(offset).encode() for offset in offsets]
        nothing = [None] * len(values)
        run = RecordRun(PARTITION, list(offsets), nothing, values, [0] * len(values), None, 1, 0)
        batch = InFlightBatch(run, self.gate.attempt_id, len(self.cursors))
        for cursor in self.cursors:
            cursor.push(batch)
        await self.turns()

    async def turns(self):
        """Run all tasks that are not waiting for time to pass."""
        for _ in range(TURNS):
            await asyncio.sleep(0)

    async def drained(self):
        """Close the gate, wait until it drains, and return the committable offset."""
        if not self.gate.closed:
            self.gate.close([PARTITION])
        await asyncio.wait_for(self.gate.wait_drained(), 30)
        return self.gate.get_commit_offsets()[PARTITION]

    async def stop(self):
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
