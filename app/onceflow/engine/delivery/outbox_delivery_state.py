"""The state that the writer, the monitor and the checks of one outbox share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from onceflow.decisions.outbox_progress import Progress
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.delivery.outbox_checkpoints import OutboxCheckpointStore
from onceflow.engine.delivery.two_phase_participants import STUCK_FACTOR
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.blocking_call_thread import BlockingCallThread
from onceflow.limits import (
    PREPARE_S_MAX,
)
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.write_steps import SteppedSink


class OutboxState:
    """Tracks how much of an outbox topic this worker has written to the sink's database.

    Fields:
        topic_id: Kafka's id of the outbox topic. It is empty until it has been fetched.
        scope: identifies the application and its Kafka cluster.
        identity: the id of the target database. Every outbox message has this id as its key.
        partition_numbers: the outbox partitions that this worker writes to the database.
        progress: maps each partition number to the offset that the database has stored for it (the
            progress row). The value is None if nothing was written yet.
        read_to: maps each partition number to the offset below which all messages are written.
            Unlike ``progress``, this offset also advances over Kafka's control records.
        pending_ms: the timestamp of the oldest message that was read but is not yet written.
        failing_since_s: the monotonic time at which the database began to fail.
        advanced_s: the monotonic time at which the writer last advanced or had no rows.
        steps: measures the writes of a sink whose timeout applies to each step.
        expired: the offsets before which messages may be deleted. The database has just confirmed
            that it has their rows.
        thread: the thread that runs all calls to the sink, except ``encode``.
    """

    def __init__(self, sink: OutboxSink, topic: str, checkpoints: OutboxCheckpointStore) -> None:
        self.sink = sink
        policy = self.policy = sink.batch_policy
        self.interval_s = policy.interval_s if policy else 0.0
        self.timeout_s = policy.timeout_s if policy else PREPARE_S_MAX
        self.checkpoints = checkpoints
        self.scope = ""
        self.topic = topic
        self.topic_id = ""
        self.identity = b""
        self.partition_numbers: frozenset[int] = frozenset()
        self.progress: dict[int, Progress | None] = {}
        self.read_to: dict[int, int] = {}
        self.pending_ms: int | None = None
        self.failing_since_s: float | None = None
        self.advanced_s = env.monotonic()
        self.expired: dict[int, int] = {}
        self.thread = BlockingCallThread(f"onceflow-{sink.name}")
        self._thread_lock = asyncio.Lock()
        self.steps = sink.write_steps if isinstance(sink, SteppedSink) else None
        self._seen_steps = 0

    async def run_on_thread[T](
        self, operation: Callable[..., T], *arguments: object, timeout_s: float
    ) -> T:
        """Run a call on the sink's thread. Its timeout starts when earlier calls have returned.

        A bounded run reads the progress while the writer works, and a write may be allowed to take
        much longer than that read.
        """
        async with self._thread_lock:
            has_imported = env.watch_imports()
            return await self.thread.run(
                operation,
                *arguments,
                timeout_s=timeout_s,
                has_advanced=lambda: self._record_steps() | has_imported(),
            )

    def _record_steps(self) -> bool:
        """Return whether the sink has completed a step of a write since the last call."""
        if self.steps is None or self.steps.completed == self._seen_steps:
            return False
        self._seen_steps = self.steps.completed
        if self.failing_since_s is None:  # Uploads for commits that keep failing are a stall.
            self.advanced_s = env.monotonic()
        return True

    async def call_sink[T](
        self, operation: Callable[..., T], *arguments: object, timeout_s: float | None = None
    ) -> T:
        """Call the sink once on its thread, propagating any error.

        Raises:
            OutcomeUnknown: the call is stuck; the worker must exit.
        """
        stuck_s = (timeout_s or self.timeout_s) * STUCK_FACTOR
        return await self.run_on_thread(operation, *arguments, timeout_s=stuck_s)

    async def read_progress(self) -> dict[int, Progress]:
        """Return a copy of the sink's progress rows."""
        return dict(await self.call_sink(self.sink.progress))

    def describe_target(self) -> str:
        """Return the sink's table or topic, and its address."""
        label, where = self.sink.label, getattr(self.sink, "where", self.sink.name)
        return f"{label} in {where}" if label and f" {label} " not in f"{where} " else where

    @property
    def partitions(self) -> list[Partition]:
        """The outbox partitions whose messages this worker writes to the sink."""
        return [Partition(self.topic, number) for number in sorted(self.partition_numbers)]

    @property
    def sink_failure_duration_s(self) -> float:
        """How many seconds the sink's database has been failing; 0 if it is working."""
        since_s = self.failing_since_s
        return 0.0 if since_s is None else env.monotonic() - since_s

    def time_lag_s(self) -> float:
        """Return for how many seconds the oldest undelivered message has been due."""
        if self.pending_ms is None:
            return self.sink_failure_duration_s
        age_s = (wall_ms() - self.pending_ms) / 1000
        return max(self.sink_failure_duration_s, age_s - self.interval_s, 0.0)
