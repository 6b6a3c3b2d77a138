"""Async I/O: calls an agent's ``ahead=`` function before the agent receives each record.

The records wait in the queues of `RecordIntake` until their calls complete, so a commit never waits
for a call. `decisions.async_io_scheduling` decides which calls start and which records are
delivered. This module runs only on the event loop.

Results stay in memory until their records are committed. After an abort, the agent gets the same
results again, unmodified (see `async_io_results`). So it does if a rebalance returns its partition:
the records are scheduled anew, and their calls take the kept results. An abort takes that path too
if calls have seen uncommitted writes (see `uncommitted_writes`).

Results do not survive a crash. Storing them in
a topic would cost an extra transaction before each record, so applications that need this must
write such a topic themselves.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from collections.abc import Set as AbstractSet
from contextlib import nullcontext
from contextvars import Context as Variables
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.async_io_scheduling import AsyncCallRecords, AsyncCallScheduler
from onceflow.decisions.call_throttling import CallAttempt
from onceflow.decisions.commit.state_machine_events import CommitDue, CommitReason
from onceflow.decisions.error_policy import ApplyFailureActionNow, FailureKind
from onceflow.engine.calls.call_pacing import CallPacer, TimedCallThrottle
from onceflow.engine.execution.async_io_results import (
    AsyncCallResult,
    PartitionAsyncCalls,
    PendingAsyncCall,
    estimate_memory_bytes,
    split_batch_result,
)
from onceflow.engine.execution.commit_event_queue import EpochEnded
from onceflow.engine.execution.input_partition import (
    DeliveryWaitReason,
    InputPartition,
)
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
from onceflow.engine.execution.uncommitted_writes import SpeculativeLookups, UncommittedWrites
from onceflow.engine.failures.call_observer import Conclusion, observe_async_call
from onceflow.engine.failures.service_errors import read_retry_after_s
from onceflow.engine.failures.skip_without_abort import AgentRecordFailure
from onceflow.environment import env
from onceflow.errors import ConfigError, ProcessingError
from onceflow.ids import MIN_OFFSET, AttemptId, Offset, Partition
from onceflow.kafka.records import RecordRun
from onceflow.limits import REFUSED_BACKOFF_S
from onceflow.observe import metric_definitions
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.calls.async_call_manager import AsyncCallManager
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.topic_subscription import SubscribedTopic


class AsyncCallSpec(NamedTuple):
    """An agent's ``ahead=`` function and its options; see `onceflow.App.agent`.

    Fields:
        function: takes a value and returns a result. With ``batch``, it takes a list of values and
            returns a list of results.
        at_once: the concurrency limit.
        batch: the maximum list length; None for single values.
        in_order: ``"key"`` if calls for one key run sequentially, else None.
        timeout_s: the timeout of one call.
        rate_limit: the greatest number of calls per second, or None.
    """

    function: Callable[[Any], Awaitable[Any]]
    at_once: int
    batch: int | None
    in_order: str | None
    timeout_s: float
    rate_limit: float | None = None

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
        elif not any(map(inspect.iscoroutinefunction, (self.function, function, code))):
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


@dataclass(eq=False, slots=True)
class _Call:
    """One call of an ``ahead=`` function.

    Fields:
        records: the records that need a result, by offset.
        event: the function's current event; None until the function is called.
    """

    partition: Partition
    records: dict[int, PendingAsyncCall]
    event: AheadEvent | None = None
    task: asyncio.Task[None] = field(init=False)


class AgentAsyncCallRunner:
    """Runs the async I/O (``ahead=``) function of one agent, ahead of the agent itself.

    Fields:
        scheduler: decides which calls may start, and which records may proceed to the agent.
        looked_up_tables: maps each table that the function is known to query to the topics whose
            records have written it.
        agent_tables: the tables that the agent's code names.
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
        self.looked_up_tables: dict[str, AbstractSet[str]] = {}
        self.agent_tables: set[str] = set()
        self._pacer = CallPacer(ahead.rate_limit)
        self._throttle = TimedCallThrottle(ahead.at_once, self.start_ready_calls)
        self._running: dict[_Call, None] = {}
        self._probe: _Call | None = None
        self._is_retry_next = False
        """Whether a retry is about to take the slot that its failed call has reserved."""
        self._next_in_line: _Call | None = None
        """The call that waits for the rate limit. There is only one, so that later lists fill."""
        self._suspended: dict[_Call, bool] = {}
        """The calls that outlive a revocation, and whether a new call lends each its slot."""
        self._kept: dict[Partition, dict[int, AsyncCallResult | _Call]] = {}
        """The results and calls from before a revocation, by the record's offset in Kafka."""
        self._has_committed = False
        self._may_hold_keys = ahead.in_order is not None
        self._writes: dict[Partition, UncommittedWrites] = {}
        """Of the partitions in which a key was released before the commit."""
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
        state, selection = self.get_partition_calls(partition), self._channel.selection
        for index, offset in enumerate(run.offsets):
            if selection is not None and selection.excludes(run, index):
                self.scheduler.add_record_without_call(partition, offset)
                continue
            key = run.keys[index] if by_key else None
            if self.scheduler.add_record(partition, offset, key):
                state.pending[offset] = PendingAsyncCall(run, index)
            elif offset in state.results and state.results[offset].is_unrestorable:
                # An aborted attempt may have changed the result irreversibly.
                del state.results[offset]
                self.scheduler.requeue_completed_record(partition, offset, key)
                state.pending[offset] = PendingAsyncCall(run, index)
        self._release_processed_keys()
        self.start_ready_calls()

    @property
    def running(self) -> int:
        return sum(each.event is not None for each in self._running) + len(self._suspended)

    def start_ready_calls(self) -> None:
        scheduler, throttle, suspended = self.scheduler, self._throttle, self._suspended
        unlent = len(suspended) - sum(suspended.values())
        scheduler.reserved = throttle.reserved + unlent
        is_retry_next, self._is_retry_next = self._is_retry_next, False
        if is_retry_next and (ready := scheduler.start_next_call(only_retries=True)):
            self._start_call(ready)
        while self._next_in_line not in self._running:
            if ready := scheduler.start_next_call(only_retries=throttle.is_paused):
                self._start_call(ready)
            elif ready := self._find_probe(unlent):
                self._probe = self._start_call(ready)
            else:
                return

    def _find_probe(self, suspended: int) -> AsyncCallRecords | None:
        """Choose a record to call for in a slot that failed calls hold back."""
        scheduler, throttle = self.scheduler, self._throttle
        if not (throttle.reserved or throttle.is_paused) or self._probe in self._running:
            return None
        if scheduler.running + suspended >= self.ahead.at_once:
            return None
        found = throttle.find_probe(
            scheduler.list_startable_partitions(),
            scheduler.iter_ready,
            lambda partition, offset: self.get_partition_calls(partition).pending[offset].key,
        )
        return found and scheduler.start_call(found[0], [found[1]])

    def _start_call(self, ready: AsyncCallRecords) -> _Call:
        pending = self.get_partition_calls(ready.partition).pending
        call = _Call(ready.partition, {offset: pending[offset] for offset in ready.offsets})
        call.task = asyncio.create_task(self._run_call(call), context=self._variables.copy())
        self._manager.track_task(call.task)
        self._running[call] = None
        if self.ahead.rate_limit:
            self._next_in_line = call
        return call

    def _leave_line(self, call: _Call) -> None:
        if self._next_in_line is call:
            self._next_in_line = None
            self.start_ready_calls()

    async def _run_call(self, call: _Call) -> None:
        """Get a result for each record, or handle the failure. Then start further calls."""
        if call.partition in self._kept:
            await self._take_kept_results(call)
        if call.records:
            await self._pacer.wait_for_turn()
        self._leave_line(call)
        if call.records and self.scheduler.may_call(call.partition, min(call.records)):
            policy = self._manager.failures.policy
            with observe_async_call(policy, self.name, call.partition, [*call.records]) as conclude:
                await self._make_call(call, conclude)
        else:
            self._end_call(call)
        self.start_ready_calls()

    async def _take_kept_results(self, call: _Call) -> None:
        """Complete the records that were called for before a rebalance, and remove them."""
        kept = self._kept[call.partition]
        for offset, record in list(call.records.items()):
            earlier = kept.get(record.log_offset)
            if isinstance(earlier, _Call) and earlier in self._suspended:
                self._suspended[earlier] = record.is_called = True
                self._leave_line(call)
                self.start_ready_calls()
                await asyncio.wait([earlier.task])
            result = kept.get(record.log_offset)
            is_valid = isinstance(result, AsyncCallResult) and await self._revalidate(result, call)
            kept.pop(record.log_offset, None)
            if is_valid and isinstance(result, AsyncCallResult):
                del call.records[offset]
                self._store_result(call.partition, offset, result)
                self._manager.schedule_delivery(call.partition)

    async def _revalidate(self, result: AsyncCallResult, call: _Call) -> bool:
        """Return whether a kept result may take the place of ``call``."""
        if result.is_unrestorable or result.speculation is None:
            return not result.is_unrestorable
        if not await result.speculation.are_still_right(writes := self._find_writes(call)):
            return False
        result.speculation = result.speculation.rebase(writes)
        return True

    def _find_writes(self, call: _Call) -> UncommittedWrites | None:
        """Return the uncommitted writes, if they include earlier records of the call's keys."""
        writes = self._writes.get(call.partition)
        is_needed = writes and any(each.key in writes.keys for each in call.records.values())
        return writes if is_needed else None

    def _end_call(self, call: _Call, size_bytes: int = 0) -> None:
        del self._running[call]
        self.scheduler.on_call_returned(call.partition, size_bytes)
        self._manager.schedule_delivery(call.partition)

    async def _make_call(self, call: _Call, conclude: Conclusion) -> None:
        begun_s, timeout = env.monotonic(), asyncio.timeout(self.ahead.timeout_s)
        keys = [each.key for each in call.records.values()]
        attempt = self._throttle.begin_attempt(
            call.partition, [*call.records], keys, is_probe=call is self._probe
        )
        values: dict[int, Any] = {}
        error: BaseException | None = None
        try:
            async with timeout:
                values = await self._invoke_function(call)
        except asyncio.CancelledError as cancelled:
            if call.task.cancelling():
                raise
            error = ProcessingError(
                f"the ahead= function awaited something that was cancelled ({cancelled!r})"
            )
        except BaseException as raised:  # noqa: BLE001 - loop root: on_error decides
            reraise_interruption(raised)
            error = raised
            if timeout.expired():
                error = TimeoutError(
                    f"the call took longer than call_timeout_s={self.ahead.timeout_s}"
                )
                error.__context__ = raised  # It shows where the call hung.
                error.__suppress_context__ = True
        if call not in self._running and call not in self._suspended:
            return  # it ignored its cancellation
        update = self._manager.context.metrics.update
        update(metric_definitions.CALL_DURATION, env.monotonic() - begun_s, self.name)
        if error is not None:
            update(metric_definitions.CALL_FAILURES, 1, self.name)
        if call in self._suspended:
            self._keep_results(call, values)
        elif error is None:
            if values:  # Otherwise the function was not called.
                conclude(None)
                self._throttle.on_success(attempt)
            self._on_call_succeeded(call, values)
        else:
            conclude(error)
            self._end_call(call)
            kind = FailureKind.TOO_SLOW if timeout.expired() else None
            self._on_call_failed(call, attempt, error, kind)

    def _on_call_succeeded(self, call: _Call, values: dict[int, Any]) -> None:
        size_bytes = self._estimate_result_bytes(values)
        self._end_call(call, size_bytes)
        share_bytes = size_bytes // len(call.records)
        speculation = call.event and call.event.speculation
        for offset, record in call.records.items():
            log_offset = record.log_offset if offset in values else None
            result = AsyncCallResult(values.get(offset), share_bytes, log_offset, speculation)
            self._store_result(call.partition, offset, result)
            if record.tried:
                self._manager.failures.policy.on_retry_succeeded(self.name)

    def _keep_results(self, call: _Call, values: dict[int, Any]) -> None:
        del self._suspended[call]
        if (event := cast("AheadEvent", call.event)).has_read_table:
            return  # The table's partitions may have been closed at that moment.
        share_bytes = self._estimate_result_bytes(values) // len(call.records)
        kept = self._kept.setdefault(call.partition, {})
        for offset, value in values.items():
            log_offset = call.records[offset].log_offset
            kept[log_offset] = AsyncCallResult(value, share_bytes, log_offset, event.speculation)

    async def _invoke_function(self, call: _Call) -> dict[int, Any]:
        """Call the agent's ``ahead=`` function, and return a dict of the results by offset.

        Records that the agent will not receive, or that cannot be decoded, are left out of the
        call.
        """
        values: dict[int, Any] = {}
        exhausted = self._manager.failures.policy.get_exhausted_records(call.partition)
        for offset, each in call.records.items():
            each.is_called = True
            if offset in each.run.untimed or self.name in exhausted.get(Offset(offset), ()):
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
        called = [call.records[offset] for offset in values]
        first = called[0]
        argument = [*values.values()] if self.ahead.batch else next(iter(values.values()))
        batch = InFlightBatch(first.run, AttemptId(0, 0), readers=0)
        records = [(each.run, each.index) for each in called]
        event = call.event = AheadEvent(self._channel, batch, first.index, records)
        event.value, event.agent = argument, self.name
        event.looked_up_tables = self.looked_up_tables
        if writes := self._find_writes(call):
            event.speculation = SpeculativeLookups(writes)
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
                if call in self._running:
                    self._manager.failures.await_missed_entries(fault)
                raise
        if not self.ahead.batch:
            return dict.fromkeys(values, returned)
        return dict(zip(values, split_batch_result(returned, len(values)), strict=True))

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
        self.scheduler.mark_record_completed(
            partition, offset, result.size_bytes, holds_key=self._should_hold_keys(partition)
        )

    def _should_hold_keys(self, partition: Partition) -> bool:
        """Return whether a key's next call may look up what its previous record writes."""
        if not (self._may_hold_keys and self.looked_up_tables):
            return False
        if not self._has_committed:
            return True  # The agent may yet use a table that its code does not name.
        return any(
            table in self.agent_tables or partition.topic in writers
            for table, writers in self.looked_up_tables.items()
        )

    def _release_processed_keys(self) -> None:
        """Let the calls start whose predecessors are processed, and show them those writes."""
        failures, scheduler = self._manager.failures, self.scheduler
        if not (self._may_hold_keys and self.looked_up_tables):
            return
        if not failures.inbox.is_open or failures.inbox.events or failures.is_attempt_void:
            return
        for partition in scheduler.list_awaiting_partitions():
            cursors = self._manager.get_cursors(partition)
            if any(each.in_progress for each in cursors):
                continue
            end = min((each.get_reached_offset(partition) for each in cursors), default=MIN_OFFSET)
            if (keys := scheduler.list_awaited_keys(partition, end)) and self._copy_writes(
                partition
            ):
                self._writes[partition].keys.update(keys)
                for key in keys:
                    scheduler.release_key(partition, key)
                self.start_ready_calls()

    def _copy_writes(self, partition: Partition) -> bool:
        """Update the copy of a partition's uncommitted entries. Return False if that must wait."""
        manager, tables = self._manager, [*self.looked_up_tables]
        if manager.contention.is_in_use(tables):
            return False
        copies = {e: manager.copy_rows(e, partition, e in self.agent_tables) for e in tables}
        if None in copies.values():
            return False
        if partition not in self._writes:
            commit = partial(manager.failures.inbox.post, CommitDue(CommitReason.INTERVAL))
            self._writes[partition] = UncommittedWrites(partition.number, commit)
        for table, rows in copies.items():
            self._writes[partition].set_rows(table, rows or {})
        return True

    def on_abort(self) -> None:
        """Schedule the partitions anew whose calls may have seen the aborted writes."""
        self.suspend(partitions := frozenset(self._writes))
        for at in self._list_inputs():
            results = at.calls[self.name].results
            seen = (each.speculation.writes for each in results.values() if each.speculation)
            if at.partition in partitions or not all(each.is_committed for each in seen):
                self.scheduler.drop_partitions([at.partition])
                self._cancel_scheduled_calls(frozenset({at.partition}))
                results.clear()

    def _on_call_failed(
        self, call: _Call, attempt: CallAttempt, error: BaseException, kind: FailureKind | None
    ) -> None:
        """Handle a failed call of the agent's async I/O (``ahead=``) function.

        If the call covered several records, it is unknown which record caused the failure. The
        records are then retried in batches of half the size. If the call covered one record,
        the agent's error policy decides what happens.
        """
        failures, state = self._manager.failures, self.get_partition_calls(call.partition)
        after_s: float | None = self._manager.context.settings.retry_backoff_ms / 1000
        asked_s = read_retry_after_s(error)
        if attempt.is_probe or (asked_s and self._throttle.try_excuse_refusal(attempt)):
            after_s = 0
        elif failures.try_excuse_failed_call(error):
            after_s = max(after_s, REFUSED_BACKOFF_S)
        elif len(call.records) == 1:
            after_s = self._apply_error_policy(call, error, kind)
        for record in call.records.values():
            record.is_called = False
        retry = None if after_s is None else partial(self._queue_again, call, attempt, state)
        self._throttle.back_off(attempt, retry, after_s or 0, asked_s)

    def _apply_error_policy(
        self, call: _Call, error: BaseException, kind: FailureKind | None
    ) -> float | None:
        """Count the failure of a call's only record. Return its backoff, or None if it has none."""
        partition, failures = call.partition, self._manager.failures
        [(offset, record)] = call.records.items()
        record.tried += 1
        suspected = SuspectedFailureRecords(
            self.name, failures.gate.attempt_id, FailureOffsetRange.from_offset(partition, offset)
        )
        verdict = failures.on_failure_before_writes(suspected, error, kind, record.tried)
        if verdict is None or isinstance(verdict, ApplyFailureActionNow):
            self._store_result(partition, offset, AsyncCallResult(None, 0))
            return None
        if verdict.stop_message is None:
            return verdict.after_s
        state = self.get_partition_calls(partition)
        del state.pending[offset]
        if state.stop is None or offset < state.stop[0]:  # the agent never gets past the first
            state.stop = offset, verdict.stop_message
        self._stop_if_failed_record_is_next(partition, state.stop)
        return None

    def _queue_again(self, call: _Call, attempt: CallAttempt, state: PartitionAsyncCalls) -> None:
        for offset, record in call.records.items():
            if state.pending.get(offset) is not record:
                continue  # It was cancelled meanwhile.
            if attempt.is_probe:
                self.scheduler.put_back(call.partition, offset)
            else:
                self.scheduler.schedule_retry(call.partition, offset, len(call.records) // 2 or 1)
        self._is_retry_next = not (
            attempt.is_probe
            or self.ahead.rate_limit  # Retries could use up the rate.
            or self._throttle.is_isolated(call.partition, attempt.offsets[0])
        )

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
        while self._writes:
            self._writes.popitem()[1].end(is_committed=True)
        for at in ended.inputs:
            state = at.calls.get(self.name)
            if state is not None:
                offset = ended.offsets.get(at.partition, MIN_OFFSET)
                for each in self.scheduler.pop_committed_offsets(at.partition, offset):
                    state.results.pop(each, None)
                    self._has_committed = True
                if state.stop is not None:
                    self._stop_if_failed_record_is_next(at.partition, state.stop)
        for partition, kept in list(self._kept.items()):
            for each in [each for each in kept if each < ended.offsets.get(partition, MIN_OFFSET)]:
                del kept[each]
            if not kept:
                del self._kept[partition]
        self.start_ready_calls()

    def count_deliverable(self, run: RecordRun) -> int:
        """Count the finished records. An idle agent's next call may exceed the memory budget."""
        scheduler, partition = self.scheduler, run.partition
        completed = scheduler.count_deliverable(partition, run.offsets)
        if not completed and scheduler.blocked_partitions and not self._has_unread(partition):
            scheduler.exempt_record_from_memory_budget(partition, run.offsets[0])
            self.start_ready_calls()
        return completed

    def _has_unread(self, partition: Partition) -> bool:
        """Return whether the agent has unread batches of a partition."""
        return any(
            any(each.iter_unfinished_batches(partition))
            for each in self._manager.get_cursors(partition)
            if each.owner == self.name
        )

    def on_reader_idle(self, cursor: SubscriptionCursor) -> None:
        """Start the calls that an idle agent waits for, and without which nothing may commit."""
        if cursor.owner == self.name:
            for partition in self.scheduler.blocked_partitions:
                self._manager.schedule_delivery(partition)
        self._release_processed_keys()
        if self._may_hold_keys and any(
            self.scheduler.is_holding_keys(each.partition) for each in cursor.collected
        ):
            self._may_hold_keys = False
            self._manager.context.diagnostics.report(
                DiagnosticKind.TABLE_READ_AHEAD,
                table=", ".join(sorted(self.looked_up_tables)),
                topic=", ".join(self._channel.topics),
                meaning=f"{cursor.owner} collects records with take(), so lookup() in the ahead= "
                "function may miss the updates of a key's earlier records",
                action="if it needs them, see 'onceflow docs key-order'",
            )
            self.scheduler.release_held_keys()
            self.start_ready_calls()

    def _list_inputs(self) -> list[InputPartition]:
        return [at for at in self._manager.inputs.busy if self.name in at.calls]

    @property
    def is_busy(self) -> bool:
        return bool(self._running) or any(
            at.calls[self.name].pending and not self.scheduler.is_holding_keys(at.partition)
            for at in self._list_inputs()
        )

    def begin_drain(self) -> None:
        """Start only the calls without which those already made cannot be committed."""
        self.scheduler.last_offsets = {
            at.partition: _find_last_called_offset(at) for at in self._list_inputs()
        }

    @property
    def is_drained(self) -> bool:
        for at in self._list_inputs():
            last, cursors = _find_last_called_offset(at), self._manager.get_cursors(at.partition)
            is_stuck = at.is_held_by_sink or at.held_by in {
                DeliveryWaitReason.PAUSED,
                DeliveryWaitReason.COLUMNS,
            }
            if not is_stuck and any(c.get_reached_offset(at.partition) <= last for c in cursors):
                return False
        return not any(self._kept.values())

    def prepare_handover(self, partitions: frozenset[Partition]) -> bool:
        """Return True: programs with ``ahead=`` rely on their calls not delaying a rebalance."""
        del partitions
        return True

    def suspend(self, partitions: frozenset[Partition]) -> None:
        for call in [each for each in self._running if each.partition in partitions]:
            if call.event is not None:
                del self._running[call]
                self._suspended[call] = False
                kept = self._kept.setdefault(call.partition, {})
                kept.update(dict.fromkeys(call.event.offsets, call))
        for partition in partitions & self._manager.inputs.keys():
            for result in self.get_partition_calls(partition).results.values():
                if result.log_offset is not None:
                    self._kept.setdefault(partition, {})[result.log_offset] = result
        self._cancel_scheduled_calls(partitions)

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel all calls for these partitions. Completed records can still be delivered."""
        for call in [each for each in self._suspended if each.partition in partitions]:
            del self._suspended[call]
            call.task.cancel()
        for partition in partitions:
            self._kept.pop(partition, None)
        self._cancel_scheduled_calls(partitions)

    def _cancel_scheduled_calls(self, partitions: frozenset[Partition]) -> None:
        self.scheduler.cancel_queued_calls(partitions)
        self._throttle.forget_partitions(partitions)
        for partition in sorted(partitions & self._writes.keys()):
            self._writes.pop(partition).end(is_committed=False)
        for call in [each for each in self._running if each.partition in partitions]:
            del self._running[call]
            call.task.cancel()
        self._suspended.update({c: False for c in self._suspended if c.partition in partitions})
        for partition in partitions & self._manager.inputs.keys():
            state = self.get_partition_calls(partition)
            state.pending, state.stop = {}, None
        self.start_ready_calls()

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Forget partitions, whose results then no longer count against the memory budget."""
        self.scheduler.drop_partitions(partitions)
        self._cancel_scheduled_calls(partitions)


def _find_last_called_offset(at: InputPartition) -> int:
    """Return the last uncommitted offset with any agent's result or call in flight, if any."""
    offsets = [MIN_OFFSET]
    for state in at.calls.values():
        offsets += state.results
        offsets += [offset for offset, record in state.pending.items() if record.is_called]
    return max(offsets)
