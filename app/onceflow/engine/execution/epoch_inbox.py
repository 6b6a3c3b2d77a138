"""The events for the commit protocol, and its state for everything else to read."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.decisions.commit.events import EpochEvent
from onceflow.decisions.commit.state_machine import CommitEpochs, EpochState
from onceflow.ids import CommitEpoch, Offset, Partition

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import Gate
    from onceflow.engine.execution.input_partition import Input


class EpochEnded(NamedTuple):
    """A commit epoch that has ended.

    Fields:
        offsets: committed offset of every claimed partition.
        inputs: the partitions with records that were not committed before.
    """

    commit_epoch: CommitEpoch
    offsets: Mapping[Partition, Offset]
    inputs: Sequence[Input]


class EndsWithEpoch:
    """A part of the worker that has something which ends with each commit epoch.

    `Parts._make_open_epoch` lists these parts, in the order in which they are called.
    """

    def committed(self, ended: EpochEnded) -> None:
        """Kafka has committed the epoch, and the stores have its changes."""

    def aborted(self, ended: EpochEnded) -> None:
        """The records of the epoch are processed again."""


class Inbox:
    """The events that wait for the commit protocol, and its state.

    Fields:
        events: not handled yet, in the order in which they were posted.
        awake: wakes the epoch driver for events, or for pending sends.
        settled: set while an epoch is open and nothing was posted since it was opened.
        refused: called with the error of a transaction that refused a send.
        stopped: set when everything is released; nothing is committed any more.
        ending: ends the application where another program runs the process.
        commits: transactions with records or sends that were committed so far.
    """

    def __init__(
        self,
        gate: Gate,
        fail: Callable[[BaseException | None], None],
        refused: Callable[[BaseException], None],
    ) -> None:
        self.events: deque[EpochEvent] = deque()
        self.awake = asyncio.Event()
        self.settled = asyncio.Event()
        self.stopped = asyncio.Event()
        self.refused = refused
        self.commits = 0
        self.ending: asyncio.Task[None] | None = None
        self._gate = gate
        self._fail = fail
        self._jobs: set[asyncio.Task[Any]] = set()
        self._machine: CommitEpochs | None = None

    def start(self, machine: CommitEpochs) -> None:
        """Mark the process as a worker, and show the state of this machine from here on."""
        self._machine = machine

    def post(self, event: EpochEvent) -> None:
        """Queue an event for the commit protocol."""
        self.events.append(event)
        self.settled.clear()
        self.awake.set()

    def spawn(self, job: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a job that posts its own result; an exception in it ends the worker."""
        task: asyncio.Task[Any] = asyncio.ensure_future(job)
        self._jobs.add(task)
        task.add_done_callback(self._job_done)
        return task

    def _job_done(self, task: asyncio.Task[Any]) -> None:
        self._jobs.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._fail(task.exception())

    def halt(self) -> None:
        """Handle no more events, and call off all jobs."""
        self.stopped.set()
        self.events.clear()
        for job in self._jobs:
            job.cancel()

    async def end(self) -> None:
        """Cancel all jobs; called after the stop, before their clients end."""
        # Events that were posted before may begin another job, such as a takeover.
        while jobs := set(self._jobs):
            for job in jobs:
                job.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)
        self.awake.set()  # so that the loop of events sees that it is stopped, and ends

    @property
    def is_running(self) -> bool:
        """Whether this process consumes; clients and scripts only send."""
        return self._machine is not None

    @property
    def machine(self) -> CommitEpochs:
        """The state of the protocol. Only the epoch driver calls ``handle``."""
        if self._machine is None:
            message = "transactions are available only in a running worker; start the worker first"
            raise RuntimeError(message)
        return self._machine

    @property
    def is_open(self) -> bool:
        return self.machine.state is EpochState.OPEN and not self._gate.closed
