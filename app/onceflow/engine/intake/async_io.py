"""Async I/O: calls an agent's ``ahead=`` function before the agent receives each record.

The records wait in the queues of `RecordIntake` until their calls complete, so a commit never waits
for a call. `decisions.async_io_scheduling` decides which calls start and which records are
delivered. This module runs only on the event loop.

Results stay in memory until their records are committed. After an abort, the agent gets the same
results again, unmodified (see `async_io_results`). Results do not survive a crash. Storing them in
a topic would cost an extra transaction before each record, so applications that need this must
write such a topic themselves.
"""

from __future__ import annotations

import asyncio
import inspect
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from contextvars import Context as Variables
from contextvars import copy_context
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.async_io_scheduling import (
    AsyncCallRecords,
    AsyncCallScheduler,
    ResultMemoryBudget,
)
from onceflow.decisions.error_policy import ApplyFailureActionNow, FailureKind
from onceflow.engine.execution.async_io_results import (
    AsyncCallResult,
    PartitionAsyncCalls,
    PendingAsyncCall,
    estimate_memory_bytes,
)
from onceflow.engine.execution.batch_slicing import slice_record_run
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.execution.input_partition import InputPartition, InputPartitions
from onceflow.engine.execution.record_event import (
    AheadEvent,
    CurrentRecordWeakRef,
    RecordEvent,
    current_event_ref,
)
from onceflow.engine.execution.stream_reader import (
    FailureOffsetRange,
    InFlightBatch,
    SuspectedFailureRecords,
)
from onceflow.engine.execution.task_interruption_check import reraise_interruption
from onceflow.engine.failures.dead_letters import is_for_other_app, resolve_recipients
from onceflow.engine.failures.skip_without_abort import AgentRecordFailure
from onceflow.environment import env
from onceflow.errors import ConfigError, ProcessingError
from onceflow.ids import AttemptId, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import REFUSED_BACKOFF_S
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.execution.record_delivery_pausing import SubscriptionCursor
    from onceflow.engine.execution.topic_subscription import SubscribedTopic
    from onceflow.engine.execution.tracing import RecordTracerHolder
    from onceflow.engine.failures.failure_handler import FailureHandler

_CANCEL_S = 0.5
"""How many seconds a stopping worker waits for cancelled async I/O calls to end."""


class AsyncCallSpec(NamedTuple):
    """An agent's ``ahead=`` function and its options; see `onceflow.App.agent`.

    Fields:
        function: takes a value and returns a result. With ``batch``, it takes a list of values and
            returns a list of results.
        at_once: the concurrency limit.
        batch: the maximum list length; None for single values.
        in_order: ``"key"`` if calls for one key run sequentially, else None.
        timeout_s: the timeout of one call.
    """

    function: Callable[[Any], Awaitable[Any]]
    at_once: int
    batch: int | None
    in_order: str | None
    timeout_s: float

    def validate(self) -> None:
        """Raise `ConfigError` if the function or an option is invalid."""
        function: Any = inspect.unwrap(self.function)
        code = function if inspect.isroutine(function) else type(function).__call__
        wrong = ""
        if inspect.isasyncgenfunction(code):
            wrong = (
                "the function is a generator, but it must produce one result per record; use "
                "return instead of yield"
            )
        elif not (inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(code)):
            wrong = (
                "the function must be an `async def`, or it would block the whole worker while it "
                "waits. To call blocking code, await asyncio.to_thread(...) in an `async def`"
            )
        elif self.at_once < 1 or (self.batch is not None and self.batch < 1):
            wrong = "at_once= and batch= must be at least 1"
        elif self.in_order not in {None, "key"}:
            wrong = f'unknown in_order={self.in_order!r}; use "key" or omit it'
        elif not self.timeout_s > 0:
            wrong = f"call_timeout_s={self.timeout_s!r} must be a positive number of seconds"
        else:
            try:
                inspect.signature(self.function).bind(None)
            except TypeError as error:
                wrong = (
                    "the function must take one argument: the value, or a list of values with "
                    f"batch= ({error})"
                )
        if wrong:
            raise ConfigError(
                f"ahead={self.function!r}: {wrong}. No records were processed. See "
                "'onceflow docs async-io'."
            )


class AgentAsyncCallRunner:
    """Runs the async I/O (``ahead=``) function of one agent, ahead of the agent itself.

    Fields:
        scheduler: decides which calls may start, and which records may proceed to the agent.
    """

    def __init__(
        self, name: str, ahead: AsyncCallSpec, channel: SubscribedTopic, manager: AsyncCallManager
    ) -> None:
        self.name = name
        self.ahead = ahead
        self.scheduler = AsyncCallScheduler(ahead.at_once, ahead.batch or 1, manager.budget)
        self._manager = manager
        self._channel = channel
        self._decode, self._values_of = channel.reading()
        self._running: dict[asyncio.Task[None], Partition] = {}
        self._variables: Variables = copy_context()
        self._last_result: Any = None
        """The previous result of the agent's ``ahead=`` function.

        If the function keeps returning the same object, its memory is counted only once.
        """

    def get_partition_calls(self, partition: Partition) -> PartitionAsyncCalls:
        calls = self._manager.inputs[partition].calls
        return calls.get(self.name) or calls.setdefault(self.name, PartitionAsyncCalls())

    def add_run(self, run: RecordRun) -> None:
        """Schedule a call of the agent's ``ahead=`` (async I/O) function for each record.

        After an abort, the same records are added again. Their earlier results are reused,
        unless the aborted attempt may have modified a result irreversibly.
        """
        partition, by_key = run.partition, self.ahead.in_order is not None
        state = self.get_partition_calls(partition)
        for index, offset in enumerate(run.offsets):
            key = run.keys[index] if by_key else None
            if self.scheduler.add_record(partition, offset, key):
                state.pending[offset] = PendingAsyncCall(run, index)
            elif offset in state.results and state.results[offset].is_unrestorable:
                # An aborted attempt may have changed the result irreversibly.
                del state.results[offset]
                self.scheduler.requeue_completed_record(partition, offset, key)
                state.pending[offset] = PendingAsyncCall(run, index)
        self.start_ready_calls()

    def start_ready_calls(self) -> None:
        while (call := self.scheduler.start_next_call()) is not None:
            task = asyncio.create_task(self._run_call(call), context=self._variables.copy())
            self._manager.track_task(task)
            self._running[task] = call.partition

    async def _run_call(self, call: AsyncCallRecords) -> None:
        """Call the agent's ``ahead=`` function once, for the records that ``call`` identifies.

        Store a result for each record, or handle the failure if the function raises or times out.
        Then start further calls, and schedule the delivery of finished records to the agent.
        """
        partition, begun_s = call.partition, env.monotonic()
        records = {
            offset: self.get_partition_calls(partition).pending[offset] for offset in call.offsets
        }
        task = cast("asyncio.Task[None]", asyncio.current_task())
        timeout = asyncio.timeout(self.ahead.timeout_s)
        results: dict[int, Any] = {}
        error: BaseException | None = None
        try:
            async with timeout:
                results = await self._invoke_function(records)
        except asyncio.CancelledError as cancelled:
            if task.cancelling():
                raise
            error = ProcessingError(
                f"the ahead= function awaited something that was cancelled ({cancelled!r})"
            )
        except BaseException as raised:  # noqa: BLE001 - loop root: on_error decides
            reraise_interruption(raised)
            error = raised
            if timeout.expired():
                error = TimeoutError(
                    f"the call took longer than call_bound_s={self.ahead.timeout_s}"
                )
        if self._running.pop(task, None) is None:
            return  # it ignored its cancellation
        size_bytes = self._estimate_result_bytes(results)
        self.scheduler.on_call_returned(partition, size_bytes)
        update = self._manager.context.metrics.update
        update(metric_definitions.CALL_DURATION, env.monotonic() - begun_s, self.name)
        if error is None:
            for offset, record in records.items():
                result = AsyncCallResult(results.get(offset), size_bytes // len(records))
                self._store_result(partition, offset, result)
                if record.tried:
                    self._manager.failures.policy.on_retry_succeeded(self.name)
        else:
            update(metric_definitions.CALL_FAILURES, 1, self.name)
            kind = FailureKind.TOO_SLOW if timeout.expired() else None
            self._on_call_failed(partition, records, error, kind)
        self.start_ready_calls()
        self._manager.schedule_delivery(partition)

    async def _invoke_function(self, records: dict[int, PendingAsyncCall]) -> dict[int, Any]:
        """Call the agent's ``ahead=`` function, and return a dict of the results by offset.

        Records that the agent will not receive, or that cannot be decoded, are left out of the
        call.
        """
        values: dict[int, Any] = {}
        for offset, each in records.items():
            if offset in each.run.untimed:
                continue  # its agent does not get it
            if self._manager.is_record_for_other_agents(self.name, each.run, each.index):
                continue
            try:
                value = self._decode(self._values_of(each.run)[each.index])
            except Exception:  # noqa: BLE001, S112 - the agent hits the same error and handles it
                continue
            values[offset] = self._manager.unwrap(value)
        if not values:
            return {}
        called = [records[offset] for offset in values]
        first = called[0]
        argument = [*values.values()] if self.ahead.batch else next(iter(values.values()))
        batch = InFlightBatch(first.run, AttemptId(0, 0), readers=0)
        offsets = [each.run.get_log_offset(each.index) for each in called]
        event = AheadEvent(self._channel, batch, first.index, offsets)
        event.value = argument
        current_event_ref.set(CurrentRecordWeakRef(event))
        traces = self._manager.tracing.traces
        with (
            nullcontext()
            if traces is None
            else traces.trace_async_call(self._channel, self._build_events(called))
        ):
            try:
                returned = await self.ahead.function(argument)
            except Exception as error:
                span = FailureOffsetRange(
                    batch.partition, min(values), max(values) + 1, len(values)
                )
                suspected = SuspectedFailureRecords(self.name, batch.attempt_id, span)
                fault = AgentRecordFailure(suspected, event, error)
                self._manager.failures.await_missed_entries(fault)
                raise
        if not self.ahead.batch:
            return dict.fromkeys(values, returned)
        if not isinstance(returned, list | tuple) or len(returned) != len(values):
            raise ProcessingError(
                f"The ahead= function returned {returned!r:.200} for a list of length "
                f"{len(values)}. With batch=, it must return a list with one result per value, in "
                "the same order."
            )
        return dict(zip(values, returned, strict=True))

    def _build_events(self, called: list[PendingAsyncCall]) -> list[RecordEvent]:
        return [
            RecordEvent(
                self._channel, InFlightBatch(each.run, AttemptId(0, 0), readers=0), each.index, None
            )
            for each in called
        ]

    def _estimate_result_bytes(self, results: dict[int, Any]) -> int:
        """Estimate how much additional memory these async I/O results use.

        An ``ahead=`` function may return the same object for many records. So each distinct object
        counts once, and the object that this method last counted does not count again.
        """
        made = {id(each): each for each in results.values()}
        made.pop(id(self._last_result), None)
        for self._last_result in made.values():
            pass
        return estimate_memory_bytes(made.values())

    def _store_result(self, partition: Partition, offset: int, result: AsyncCallResult) -> None:
        state = self.get_partition_calls(partition)
        state.results[offset] = result
        del state.pending[offset]
        self.scheduler.mark_record_completed(partition, offset, result.size_bytes)

    def _on_call_failed(
        self,
        partition: Partition,
        records: dict[int, PendingAsyncCall],
        error: BaseException,
        kind: FailureKind | None,
    ) -> None:
        """Handle a failed call of the agent's async I/O (``ahead=``) function.

        If the call covered several records, it is unknown which record caused the failure. The
        records are then retried in batches of half the size. If the call covered one record,
        the agent's error policy decides what happens.
        """
        failures, after_s = (
            self._manager.failures,
            self._manager.context.settings.retry_backoff_ms / 1000,
        )
        if failures.try_excuse_failed_call(error):
            after_s = max(after_s, REFUSED_BACKOFF_S)
        elif len(records) == 1:
            [(offset, record)] = records.items()
            record.tried += 1
            suspected = SuspectedFailureRecords(
                self.name,
                failures.gate.attempt_id,
                FailureOffsetRange.from_offset(partition, offset),
            )
            verdict = failures.on_failure_before_writes(suspected, error, kind, record.tried)
            if verdict is None or isinstance(verdict, ApplyFailureActionNow):
                self._store_result(partition, offset, AsyncCallResult(None, 0))
                return
            if verdict.stop_message is not None:
                state = self.get_partition_calls(partition)
                del state.pending[offset]
                if (
                    state.stop is None or offset < state.stop[0]
                ):  # the agent never gets past the first
                    state.stop = offset, verdict.stop_message
                self._stop_if_failed_record_is_next(partition, state.stop)
                return
            after_s = verdict.after_s
        state = self.get_partition_calls(partition)
        asyncio.get_running_loop().call_later(after_s, self._retry_calls, partition, state, records)

    def _retry_calls(
        self, partition: Partition, state: PartitionAsyncCalls, records: dict[int, PendingAsyncCall]
    ) -> None:
        for offset, record in records.items():
            if state.pending.get(offset) is record:  # it may have been cancelled meanwhile
                self.scheduler.schedule_retry(partition, offset, max(1, len(records) // 2))
        self.start_ready_calls()

    def _stop_if_failed_record_is_next(self, partition: Partition, stop: tuple[int, str]) -> None:
        """Stop the worker if all records before a failed record have been committed.

        The record's async call has failed, and the error policy has decided to stop the worker.
        ``stop`` is the record's (offset, error message).
        """
        offset, why = stop
        if self.scheduler.get_first_uncommitted_offset(partition) == offset:
            self._manager.context.fail(ProcessingError(why))

    def on_commit(self, ended: EpochEnded) -> None:
        """Free the async I/O results of the committed records.

        Then start any calls that were waiting for this memory.

        With ``on_error="stop"``, a failed call does not stop the worker at once. All earlier
        records of the partition must be committed first. If they now are, this method stops
        the worker.
        """
        for at in ended.inputs:
            state = at.calls.get(self.name)
            if state is not None:
                offset = ended.offsets.get(at.partition, 0)
                for each in self.scheduler.pop_committed_offsets(at.partition, offset):
                    state.results.pop(each, None)
                if state.stop is not None:
                    self._stop_if_failed_record_is_next(at.partition, state.stop)
        self.start_ready_calls()

    @property
    def is_busy(self) -> bool:
        """Whether any record of this agent has an async I/O call that has not completed."""
        busy = self._manager.inputs.busy
        return any(at.calls[self.name].pending for at in busy if self.name in at.calls)

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel the queued and running calls for these partitions. Completed results are kept."""
        self.scheduler.cancel_queued_calls(partitions)
        for task in [task for task, each in self._running.items() if each in partitions]:
            del self._running[task]
            task.cancel()
        for partition in partitions & self._manager.inputs.keys():
            state = self.get_partition_calls(partition)
            state.pending, state.stop = {}, None

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Cancel the async calls for partitions that this worker has lost.

        The results of completed calls no longer count against the `ResultMemoryBudget`.
        """
        self.cancel(partitions)
        self.scheduler.drop_partitions(partitions)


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
    ) -> None:
        self.context = context
        self.tracing = tracing
        self.inputs = inputs
        self.failures = failures
        self.on_progress = on_progress
        self.unwrap: Callable[[Any], Any]
        self.agents: dict[str, AgentAsyncCallRunner] = {}
        self.by_topic: dict[str, list[AgentAsyncCallRunner]] = {}
        self.delivered_bytes = 0
        failures.gate.on_reader_idle = self._on_reader_idle
        self._cursors = cursors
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

    def register_agent(self, name: str, ahead: AsyncCallSpec, channel: SubscribedTopic) -> None:
        """Register an agent's ``ahead=`` function for all records of its topics."""
        self.agents[name] = made = AgentAsyncCallRunner(name, ahead, channel, self)
        for topic in channel.topics:
            self.by_topic.setdefault(topic, []).append(made)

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

    def _get_receiving_agents(self, topic: str) -> list[AgentAsyncCallRunner]:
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
            self.drop_partitions(partitions)
            for partition in partitions:
                self.inputs[partition].calls.clear()
                self._deferred[partition] = 0

    def is_record_for_other_agents(self, agent: str, run: RecordRun, index: int) -> bool:
        """Return whether ``agent`` must skip the record at ``index``.

        There are two possible reasons:

        - The record's `READERS` header addresses it to other agents or another application.
        - The same agent has already dead-lettered the record: in the other version of a
          blue/green upgrade, or in the original run of a point-in-time replay.
        """
        left_out = self.context.upgrade.left_out.get(run.partition)
        if left_out and agent in left_out.get(run.offsets[index], ()):
            return True
        if run.headers is None:
            return False
        if is_for_other_app(self.context.accepted_app_ids, run, index):
            return True
        owners = [each.owner for each in self._cursors(run.partition)]
        named = resolve_recipients(run, index, owners, self.context.upgrade.lineage)
        return bool(named) and agent not in named

    def count_deliverable(self, run: RecordRun) -> int:
        """Return how many records at the start of ``run`` are not waiting for an async I/O call.

        This method may also start calls that were postponed, either because the memory budget was
        used up or because a blue/green upgrade held back their records.
        """
        count = len(run)
        if run.partition in self._deferred:
            if not self.context.upgrade.count_processable_records(run):
                return count  # It waits for the other version, not for a call.
            self._start_deferred_calls(run.partition)
        for each in self._get_receiving_agents(run.topic):
            completed = each.scheduler.count_deliverable(run.partition, run.offsets)
            if (
                not completed
                and each.scheduler.blocked_partitions
                and not self._has_unread_batches(each.name, run.partition)
            ):
                each.scheduler.exempt_record_from_memory_budget(run.partition, run.offsets[0])
                each.start_ready_calls()
            count = min(count, completed)
        return count

    def _has_unread_batches(self, agent: str, partition: Partition) -> bool:
        """Return whether an agent has unread batches of a partition."""
        cursors = [each for each in self._cursors(partition) if each.owner == agent]
        return any(
            left.partition == partition
            for each in cursors
            for left in each.list_unfinished_batches()
        )

    def _on_reader_idle(self, cursor: SubscriptionCursor) -> None:
        """Start the async calls that an idle agent is waiting for.

        These calls start even if the memory budget is used up.
        """
        if cursor.owner in self.agents:
            for partition in self.agents[cursor.owner].scheduler.blocked_partitions:
                self.schedule_delivery(partition)

    def get_result(self, agent: str, record: RecordEvent) -> Any:
        """Return the result of an agent's ``ahead=`` call for the record that it is processing."""
        result = (
            self.agents[agent].get_partition_calls(record.batch.partition).results[record.offset]
        )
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

    def update_metrics(self) -> None:
        for name, each in self.agents.items():
            self.context.metrics.update(
                metric_definitions.CALLS_RUNNING, each.scheduler.running, name
            )

    @property
    def is_busy(self) -> bool:
        """Whether any record has an async I/O call that has not completed."""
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
        for each in self.agents.values():
            each.cancel(partitions)

    async def stop(self) -> None:
        """Wait briefly for cancelled calls to end, and abandon those that continue."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_CANCEL_S)

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions that this worker lost."""
        for each in self.agents.values():
            each.drop_partitions(partitions)
        for partition in partitions:
            self._deferred.pop(partition, None)
