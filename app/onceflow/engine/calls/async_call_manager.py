"""Connects the agents that make calls outside transactions with the rest of the worker.

Each such agent has a `CallRunner`. The manager tells the runners of records, commits, rebalances
and the shutdown, and tells the intake which records need not wait for a call.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Protocol

from onceflow.decisions.async_io_scheduling import (
    ResultMemoryBudget,
)
from onceflow.decisions.topic_patterns import for_each_topic
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.input_partition import InputPartition, InputPartitions
from onceflow.engine.execution.record_event import (
    RecordEvent,
)
from onceflow.engine.execution.uncommitted_writes import UncommittedRows
from onceflow.engine.failures.dead_letters import is_for_other_app, resolve_recipients
from onceflow.engine.failures.fingerprints import find_skipping_agents
from onceflow.engine.intake.misrouted_records import is_misrouted
from onceflow.environment import env
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.tracing import RecordTracerHolder
    from onceflow.engine.failures.failure_handler import FailureHandler

log = EventLogger(__name__)

_CANCEL_S = 0.5
"""How many seconds a stopping worker waits for cancelled async I/O calls to end."""

_DRAIN_CHECK_S = 0.02


class CallRunner(Protocol):
    """Makes the calls of one agent."""

    name: str

    @property
    def running(self) -> int:
        """The number of calls in flight."""
        ...

    @property
    def is_busy(self) -> bool:
        """Whether a record waits for a call that can complete without a commit."""
        ...

    @property
    def is_drained(self) -> bool:
        """Whether a final commit would now save all the calls that waiting can save."""
        ...

    def add_run(self, run: RecordRun) -> None:
        """Schedule the calls for records, which are added again after an abort."""

    def count_deliverable(self, run: RecordRun) -> int:
        """Return how many records at the start of ``run`` do not wait for a call."""
        ...

    def on_reader_idle(self, cursor: SubscriptionCursor) -> None:
        """Note that an agent, which may be another one, has nothing to read."""

    def on_commit(self, ended: EpochEnded) -> None:
        """Forget the committed records."""

    def on_abort(self) -> None:
        """Note that the uncommitted records are about to be added again."""

    def begin_drain(self) -> None:
        """Take on no further records, because the worker is about to stop."""

    def prepare_handover(self, partitions: frozenset[Partition]) -> bool:
        """Return whether the revocation of partitions can go on. It is asked until then."""
        ...

    def suspend(self, partitions: frozenset[Partition]) -> None:
        """Start no calls for revoked partitions, but keep their work, as they may come back.

        `drop_partitions` follows. So does `cancel`, for the partitions that do not come back.
        """

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions, and discard what `suspend` has kept."""

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Forget partitions that are no longer read, except for what `suspend` has kept."""


class TableUse(Protocol):
    """What calls need of `calls.table_contention.TableContention`."""

    key_ordered_agents: set[str]

    def is_held_back(self, partition: Partition) -> bool:
        """Return whether a partition waits for a record in key order that has reserved tables."""
        ...

    def is_in_use(self, tables: Collection[str]) -> bool:
        """Return whether a record that uses any of these tables is half done."""
        ...


class AsyncCallManager(EpochListener):
    """Manages the async I/O calls (``ahead=``) of all agents of one worker.

    Fields:
        inputs: the input partitions of this worker.
        on_progress: is called with a partition whose calls have completed, to deliver its records.
        unwrap: a function that extracts the value from the envelope of an ``agent.ask`` request.
        agents: maps each agent's name to its call runner.
        by_topic: maps each topic to the call runners of the agents that read it.
        delivered_bytes: the total size of the results that agents received in the current
            transaction.
    """

    def __init__(
        self,
        context: WorkerContext,
        tracing: RecordTracerHolder,
        failures: FailureHandler,
        inputs: InputPartitions,
        cursors: Callable[[Partition], list[SubscriptionCursor]],
        on_progress: Callable[[InputPartition], None],
        contention: TableUse,
        copy_rows: Callable[[str, Partition, bool], UncommittedRows | None],
    ) -> None:
        self.context = context
        self.tracing = tracing
        self.inputs = inputs
        self.failures = failures
        self.on_progress = on_progress
        self.unwrap: Callable[[Any], Any]
        self.agents: dict[str, CallRunner] = {}
        self.by_topic: dict[str, list[CallRunner]] = {}
        self.delivered_bytes = 0
        self.get_cursors = cursors
        self.contention = contention
        self.copy_rows = copy_rows
        """See `queries.table_lookup.copy_uncommitted_rows`."""
        self._suspended: frozenset[Partition] = frozenset()
        """The partitions for which runners may have kept work during a rebalance."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._moved: dict[InputPartition, None] = {}
        self._deferred: dict[Partition, int] = {}
        """Maps each partition to the offset from which async I/O calls are postponed.

        During a blue/green upgrade, it may not be known yet which application version will
        process a record. The calls for that record and all later records then wait.
        """

    @cached_property
    def budget(self) -> ResultMemoryBudget:
        """The memory budget for the results of async calls, which is twice ``in_flight_bytes``.

        A single partition may use half of the budget.
        """
        return ResultMemoryBudget(2 * int(self.context.settings.in_flight_bytes))

    def add_runner(self, runner: CallRunner, topics: Iterable[str]) -> None:
        """Register an agent's runner for all records of its topics."""
        self.agents[runner.name] = runner
        for_each_topic(
            topics, lambda topic: self.by_topic.setdefault(topic, []).append(runner), is_reader=True
        )

    def add_run(self, run: RecordRun) -> None:
        """Schedule the async calls for polled records. Pass records in their order of arrival."""
        if run.topic not in self.by_topic:
            return
        if (deferred := self._deferred.get(run.partition)) is None:
            self._start_calls_for_own_records(run)
        else:
            self._deferred[run.partition] = min(deferred, run.offsets[0])

    def _start_calls_for_own_records(self, run: RecordRun) -> bool:
        """Start async I/O calls for the records of ``run`` that this version may process now.

        During a blue/green upgrade, it may not be known yet which application version will
        process a record. The calls for that record and the rest of ``run`` are then postponed.

        Return True if no call was postponed.
        """
        count = self.context.upgrade.count_processable_records(run)
        if count < len(run):
            self._deferred[run.partition] = run.offsets[count]
        if count and not self.context.is_stopping:
            for each in self._get_receiving_agents(run.topic):
                each.add_run(run if count == len(run) else slice_record_run(run, 0, count))
        return count == len(run)

    def _start_deferred_calls(self, partition: Partition) -> None:
        offset = self._deferred.pop(partition)
        for queued in self.inputs[partition].queue:
            run, first = queued.run, bisect_left(queued.run.offsets, offset)
            if queued.lacking:  # It and later runs are added once their dependencies are ready.
                return
            rest = slice_record_run(run, first, len(run)) if 0 < first < len(run) else run
            if first < len(run) and not self._start_calls_for_own_records(rest):
                return

    def _get_receiving_agents(self, topic: str) -> list[CallRunner]:
        """Return the async I/O call runners of the agents that read ``topic``.

        In a blue/green upgrade, some agents get no records while their version runs in shadow mode.
        These agents are left out.
        """
        idle, calls = self.context.upgrade_policy.idle_agents, self.by_topic.get(topic, [])
        if not idle:
            return calls
        return [each for each in calls if each.name not in idle]

    def apply_role(self) -> None:
        """Drop all async I/O calls if a blue/green upgrade has made this app version inactive.

        The active version makes those calls instead.
        """
        if self.context.upgrade_policy.is_inactive:
            partitions = frozenset([each for each in self.inputs if each.topic in self.by_topic])
            self.cancel(self._suspended)
            self.drop_partitions(partitions)
            for partition in partitions:
                self.inputs[partition].calls.clear()
                self._deferred[partition] = MIN_OFFSET

    def is_record_for_other_agents(self, agent: str, run: RecordRun, index: int) -> bool:
        """Return whether ``agent`` must skip the record at ``index``.

        There are three possible reasons:

        - The record is misrouted, so the agent gets a copy of it in another partition.
        - The record's `READERS` header addresses it to other agents or another application.
        - The same agent has already dead-lettered the record: in the other version of a
          blue/green upgrade, or in the original run of a point-in-time replay.
        """
        if is_misrouted(self.context, run, index):
            return True
        left_out = self.context.upgrade.left_out.get(run.partition)
        if left_out and agent in find_skipping_agents(self.context, run, index):
            return True
        if run.headers is None:
            return False
        if is_for_other_app(self.context.accepted_app_ids, run, index):
            return True
        owners = [each.owner for each in self.get_cursors(run.partition)]
        named = resolve_recipients(run, index, owners, self.context.upgrade.lineage)
        return bool(named) and agent not in named

    def count_deliverable(self, run: RecordRun) -> int:
        """Return how many records at the start of ``run`` are not waiting for an async I/O call.

        This method may also start calls that were postponed, either because the memory budget was
        used up or because a blue/green upgrade held back their records.
        """
        if self.agents and self.contention.is_held_back(run.partition):
            return 0
        count = len(run)
        if run.partition in self._deferred:
            if not self.context.upgrade.count_processable_records(run):
                return count  # It waits for the other version, not for a call.
            self._start_deferred_calls(run.partition)
        for each in self._get_receiving_agents(run.topic):
            count = min(count, each.count_deliverable(run))
        return count

    def describe_wait(self, partition: Partition) -> str:
        """Return what the next record of a partition waits for, if `count_deliverable` is 0."""
        if self.contention.is_held_back(partition):
            return "a table that an agent in key order is using"
        names = {each.name for each in self._get_receiving_agents(partition.topic)}
        in_order = names & self.contention.key_ordered_agents
        causes = [f"{name}, which runs in key order, to finish it" for name in sorted(in_order)]
        if names != in_order or not names:
            causes.append("an async I/O call (ahead=)")
        cause = ", or for ".join(causes)
        if self.failures.policy.is_waiting_for_service(partition):
            return f"{cause}; {' or '.join(sorted(names))} retries transient errors (record_failed)"
        return cause

    def on_reader_idle(self, cursor: SubscriptionCursor) -> None:
        """Tell the runners that an agent has nothing to read."""
        for each in self.agents.values():
            each.on_reader_idle(cursor)

    def get_result(self, agent: str, record: RecordEvent) -> Any:
        """Return the result of an agent's ``ahead=`` call for the record that it is processing."""
        result = self.inputs[record.batch.partition].calls[agent].results[record.offset]
        self.delivered_bytes += result.size_bytes
        return result.get_unmodified_value()

    def on_commit(self, ended: EpochEnded) -> None:
        """Forget the results of committed records."""
        self.delivered_bytes = 0
        for each in self.agents.values():
            each.on_commit(ended)

    def on_abort(self, ended: EpochEnded) -> None:
        """Reset the count of result bytes that agents received in the aborted transaction.

        The results of the async calls are kept, and are reused when the records are reprocessed.
        """
        del ended
        self.delivered_bytes = 0
        for each in self.agents.values():
            each.on_abort()

    def update_metrics(self) -> None:
        for name, each in self.agents.items():
            self.context.metrics.update(metric_definitions.CALLS_RUNNING, each.running, name)

    @property
    def is_busy(self) -> bool:
        """Whether a record waits for a call that can complete without a commit."""
        return any(each.is_busy for each in self.agents.values())

    def schedule_delivery(self, partition: Partition) -> None:
        """Schedule the delivery of a partition's records whose async I/O calls have completed."""
        # Records whose calls complete in one iteration of the event loop are delivered together.
        if not self._moved:
            asyncio.get_running_loop().call_soon(self._deliver_completed_records)
        self._moved[self.inputs[partition]] = None

    def _deliver_completed_records(self) -> None:
        moved, self._moved = self._moved, {}
        for at in moved:
            self.on_progress(at)

    def track_task(self, task: asyncio.Task[None]) -> None:
        """Keep a reference to the asyncio task of an async I/O call until the task ends.

        If the task raises, the worker stops.
        """
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self.context.fail(task.exception())

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel the async I/O calls for partitions that this worker is about to release."""
        self._suspended -= partitions
        for each in self.agents.values():
            each.cancel(partitions)

    def suspend(self, partitions: frozenset[Partition]) -> None:
        """Keep the calls and results of revoked partitions until the next assignment."""
        self._suspended |= partitions
        for each in self.agents.values():
            each.suspend(partitions)

    async def hand_over(self, partitions: frozenset[Partition]) -> None:
        """Wait briefly for the calls that the next owner of partitions would repeat."""
        settings, runners = self.context.settings, self.agents.values()
        deadline_s = env.monotonic() + min(settings.drain_timeout_s, settings.revoke_timeout_s)
        while [each for each in runners if not each.prepare_handover(partitions)]:
            if self.context.is_stopping or env.monotonic() >= deadline_s:
                return
            await asyncio.sleep(_DRAIN_CHECK_S)

    def on_assigned(self, assigned: frozenset[Partition]) -> None:
        """Cancel the calls of the revoked partitions that have not come back."""
        self.cancel(self._suspended - assigned)

    async def drain(self, can_commit: Callable[[], bool]) -> None:
        """Wait up to ``drain_timeout_s`` for the calls in flight, and for agents to use them."""
        timeout_s = self.context.settings.drain_timeout_s
        deadline_s, runners = env.monotonic() + timeout_s, self.agents.values()
        for each in runners:
            each.begin_drain()

        def should_wait() -> bool:
            is_drained = all(each.is_drained for each in runners)
            return not is_drained and env.monotonic() < deadline_s and can_commit()

        if should_wait():
            calls = sum(each.running for each in runners)
            log.info(LogEvent.CALLS_DRAINING, calls=calls, drain_timeout_s=timeout_s)
        while should_wait():
            for cursor in self.failures.gate.cursors:
                if any(each.partition.topic in self.by_topic for each in cursor.collected):
                    cursor.is_awaited = True  # The lists of take() will not fill any more.
                    cursor.waiters.wake_all()
            await asyncio.sleep(_DRAIN_CHECK_S)

    async def stop(self) -> None:
        """Wait briefly for cancelled calls to end, and abandon those that continue."""
        self.cancel(self._suspended)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_CANCEL_S)

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions that this worker lost."""
        for each in self.agents.values():
            each.drop_partitions(partitions)
        for partition in partitions:
            self._deferred.pop(partition, None)
