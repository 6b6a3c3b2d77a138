"""Defines the commit state machine's event queue, and a commit/abort listener interface."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.decisions.commit.state_machine_events import EpochEvent
from onceflow.ids import CommitEpoch, Offset, Partition

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.execution.input_partition import InputPartition


class EpochEnded(NamedTuple):
    """Describes an epoch (one Kafka transaction's work) that just committed or aborted.

    Fields:
        offsets: the committed offset of every partition that is assigned to this worker.
        inputs: the input partitions that had uncommitted records when the epoch ended.
    """

    commit_epoch: CommitEpoch
    offsets: Mapping[Partition, Offset]
    inputs: Sequence[InputPartition]


class EpochListener:
    """A component that is notified when an epoch commits or aborts.

    `EngineComponents._create_open_epoch` lists these components, in the order in which they are
    called.
    """

    def on_commit(self, ended: EpochEnded) -> None:
        """Called after Kafka has committed the epoch and its changes are in the state stores."""

    def on_abort(self, ended: EpochEnded) -> None:
        """Called when the epoch is aborted; its records will be processed again."""


class CommitEventInbox:
    """Queues events for the commit state machine, and exposes its state to other components.

    Fields:
        events: the unhandled events, in the order in which they were posted.
        awake: an asyncio event that wakes the `EpochDriver` when events or sends are waiting.
        settled: an asyncio event that is set while a transaction is open and no event has been
            posted since it opened.
        on_send_rejected: a function that is called with the error if a send in the transaction
            fails.
        stopped: an asyncio event that is set once the worker has released all partitions. Nothing
            is committed after that.
        ending: the task that stops an application that is embedded in another program.
        commits: the number of committed transactions that had records or sends.
    """

    def __init__(
        self,
        gate: RecordDeliveryGate,
        fail: Callable[[BaseException | None], None],
        on_send_rejected: Callable[[BaseException], None],
    ) -> None:
        self.events: deque[EpochEvent] = deque()
        self.awake = asyncio.Event()
        self.settled = asyncio.Event()
        self.stopped = asyncio.Event()
        self.on_send_rejected = on_send_rejected
        self.commits = 0
        self.ending: asyncio.Task[None] | None = None
        self._gate = gate
        self._fail = fail
        self._jobs: set[asyncio.Task[Any]] = set()
        self._machine: CommitStateMachine | None = None

    def start(self, machine: CommitStateMachine) -> None:
        """Attach the commit state machine. From then on, `is_running` is true."""
        self._machine = machine

    def post(self, event: EpochEvent) -> None:
        """Queue an event for the commit protocol."""
        self.events.append(event)
        self.settled.clear()
        self.awake.set()

    def spawn(self, job: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run a coroutine as a background task. If the coroutine raises, the worker stops.

        The coroutine must report its result by calling `post`. Its return value is ignored.
        """
        task: asyncio.Task[Any] = asyncio.ensure_future(job)
        self._jobs.add(task)
        task.add_done_callback(self._on_job_done)
        return task

    def _on_job_done(self, task: asyncio.Task[Any]) -> None:
        self._jobs.discard(task)
        if not task.cancelled() and task.exception() is not None:
            self._fail(task.exception())

    def halt(self) -> None:
        """Stop handling events, and cancel all background tasks that `spawn` has started."""
        self.stopped.set()
        self.events.clear()
        for job in self._jobs:
            job.cancel()

    async def cancel_jobs(self) -> None:
        """Cancel all background tasks that `spawn` has started, and wait until they have ended.

        This method is called after the worker stops, and before its Kafka clients close.
        """
        # Events that were posted before may begin another job, such as a takeover.
        while jobs := set(self._jobs):
            for job in jobs:
                job.cancel()
            await asyncio.gather(*jobs, return_exceptions=True)
        self.awake.set()  # so that the loop of events sees that it is stopped, and ends

    @property
    def is_running(self) -> bool:
        """Whether this process runs a worker, as opposed to a client that only sends."""
        return self._machine is not None

    @property
    def machine(self) -> CommitStateMachine:
        """The commit state machine. Only the epoch driver may pass events to it."""
        if self._machine is None:
            message = "transactions are available only in a running worker; start the worker first"
            raise RuntimeError(message)
        return self._machine

    @property
    def is_open(self) -> bool:
        return self.machine.state is EpochState.OPEN and not self._gate.closed
