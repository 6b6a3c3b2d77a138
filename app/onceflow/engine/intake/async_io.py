"""Calls functions for records before their agent gets them: ``@app.agent(orders, ahead=rate)``.

The records wait in the queues of `Intake`, and `decisions.async_io` decides whose call begins and
who may go on. So no epoch waits for a call. Results are kept until their records are committed:
after an abort the agent gets them again, as they were (`returned`). Event loop only.

A topic of results would keep them over a crash, at the price of one more transaction before each
record. An application that needs that writes one.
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

from onceflow.decisions.async_io import CallTurns, Room, Turn
from onceflow.decisions.error_policy import EndNow, FailureKind
from onceflow.decisions.upgrade.cutover import Stage
from onceflow.engine.execution.async_io_results import Called, CallsAhead, Returned, memory_of
from onceflow.engine.execution.batch_slicing import part_of
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.engine.execution.event import AheadEvent, RecordEvent, RecordRef, current_event_ref
from onceflow.engine.execution.input_partition import Input, Inputs
from onceflow.engine.execution.stream_reader import Batch, Blamed, Suspected
from onceflow.engine.execution.user_errors import reraise_interruption
from onceflow.engine.failures.dead_letters import is_for_another, recipients
from onceflow.environment import env
from onceflow.errors import ConfigError, ProcessingError
from onceflow.ids import Partition, Stamp
from onceflow.kafka.records import Run
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.execution.gate import Cursor
    from onceflow.engine.execution.subscription import Subscription
    from onceflow.engine.execution.tracing import Tracing
    from onceflow.engine.failures.failure_handler import Failures

_CANCEL_S = 0.5
"""How long cancelled calls may take to end when the worker stops."""


class Ahead(NamedTuple):
    """A function that is called for each record ahead of its agent; see `onceflow.App.agent`.

    Fields:
        function: gets a value, or with ``batch`` a list of them, and returns as much.
        at_once: how many calls run at most.
        batch: how many values a list has at most; None for single ones.
        in_order: ``"key"`` if calls for one key follow one another, else None.
        bound_s: how long a call may take.
    """

    function: Callable[[Any], Awaitable[Any]]
    at_once: int
    batch: int | None
    in_order: str | None
    bound_s: float

    def check(self) -> None:
        """Check what the program gave."""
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
        elif not self.bound_s > 0:
            wrong = f"call_timeout_s={self.bound_s!r} must be a positive number of seconds"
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
                "app/docs/async-io.md."
            )


class AgentCalls:
    """The calls ahead of one agent.

    Fields:
        turns: decides whose call begins, and who may go on to the agent.
    """

    def __init__(self, name: str, ahead: Ahead, channel: Subscription, calls: Calls) -> None:
        self.name = name
        self.ahead = ahead
        self.turns = CallTurns(ahead.at_once, ahead.batch or 1, calls.room)
        self._calls = calls
        self._channel = channel
        self._decode, self._values_of = channel.reading()
        self._running: dict[asyncio.Task[None], Partition] = {}
        self._variables: Variables = copy_context()
        self._last: Any = None
        """What was returned last. Some functions return the same object each time."""

    def of(self, partition: Partition) -> CallsAhead:
        calls = self._calls.inputs[partition].calls
        return calls.get(self.name) or calls.setdefault(self.name, CallsAhead())

    def arrived(self, run: Run) -> None:
        """Call for the records of a run, unless they are known from before an abort."""
        partition, by_key = run.partition, self.ahead.in_order is not None
        of = self.of(partition)
        for index, offset in enumerate(run.offsets):
            key = run.keys[index] if by_key else None
            if self.turns.arrived(partition, offset, key):
                of.called[offset] = Called(run, index)
            elif offset in of.results and of.results[offset].is_used_up:
                # An aborted attempt has changed the result for good.
                del of.results[offset]
                self.turns.repeat(partition, offset, key)
                of.called[offset] = Called(run, index)
        self.begin()

    def begin(self) -> None:
        while (turn := self.turns.begin()) is not None:
            task = asyncio.create_task(self._call(turn), context=self._variables.copy())
            self._calls.begun(task)
            self._running[task] = turn.partition

    async def _call(self, turn: Turn) -> None:
        """Call the function, and take note of its results or its failure."""
        partition, begun_s = turn.partition, env.monotonic()
        records = {offset: self.of(partition).called[offset] for offset in turn.offsets}
        task = cast("asyncio.Task[None]", asyncio.current_task())
        bound = asyncio.timeout(self.ahead.bound_s)
        results: dict[int, Any] = {}
        error: BaseException | None = None
        try:
            async with bound:
                results = await self._results(records)
        except asyncio.CancelledError as cancelled:
            if task.cancelling():
                raise
            error = ProcessingError(
                f"the ahead= function awaited something that was cancelled ({cancelled!r})"
            )
        except BaseException as raised:  # noqa: BLE001 - loop root: on_error decides
            reraise_interruption(raised)
            error = raised
            if bound.expired():
                error = TimeoutError(f"the call took longer than call_bound_s={self.ahead.bound_s}")
        if self._running.pop(task, None) is None:
            return  # it was cancelled, and went on
        size_bytes = self._size_bytes(results)
        self.turns.returned(partition, size_bytes)
        update = self._calls.context.metrics.update
        update(catalogue.CALL_DURATION, env.monotonic() - begun_s, self.name)
        if error is None:
            for offset, record in records.items():
                result = Returned(results.get(offset), size_bytes // len(records))
                self._ended(partition, offset, result)
                if record.tried:
                    self._calls.failures.policy.call_healed(self.name)
        else:
            update(catalogue.CALL_FAILURES, 1, self.name)
            kind = FailureKind.TOO_SLOW if bound.expired() else None
            self._failed(partition, records, error, kind)
        self.begin()
        self._calls.have_ended(partition)

    async def _results(self, records: dict[int, Called]) -> dict[int, Any]:
        """Call the function; return its results by offset, without records that it cannot get."""
        values: dict[int, Any] = {}
        for offset, each in records.items():
            if offset in each.run.untimed:
                continue  # its agent does not get it
            if self._calls.is_for_others(self.name, each.run, each.index):
                continue
            try:
                value = self._decode(self._values_of(each.run)[each.index])
            except Exception:  # noqa: BLE001, S112 - the agent meets it as well, and ends the record
                continue
            values[offset] = self._calls.unwrap(value)
        if not values:
            return {}
        called = [records[offset] for offset in values]
        first = called[0]
        given = [*values.values()] if self.ahead.batch else next(iter(values.values()))
        batch = Batch(first.run, Stamp(0, 0), readers=0)
        event = AheadEvent(self._channel, batch, first.index, [*values])
        event.value = given
        current_event_ref.set(RecordRef(event))
        traces = self._calls.tracing.traces
        with nullcontext() if traces is None else traces.call(self._channel, self._events(called)):
            returned = await self.ahead.function(given)
        if not self.ahead.batch:
            return dict.fromkeys(values, returned)
        if not isinstance(returned, list | tuple) or len(returned) != len(values):
            raise ProcessingError(
                f"The ahead= function returned {returned!r:.200} for a list of length "
                f"{len(values)}. With batch=, it must return a list with one result per value, in "
                "the same order."
            )
        return dict(zip(values, returned, strict=True))

    def _events(self, called: list[Called]) -> list[RecordEvent]:
        return [
            RecordEvent(self._channel, Batch(each.run, Stamp(0, 0), readers=0), each.index, None)
            for each in called
        ]

    def _size_bytes(self, results: dict[int, Any]) -> int:
        """Return about how much memory results take that were not there before."""
        made = {id(each): each for each in results.values()}
        made.pop(id(self._last), None)
        for self._last in made.values():
            pass
        return memory_of(made.values())

    def _ended(self, partition: Partition, offset: int, result: Returned) -> None:
        of = self.of(partition)
        of.results[offset] = result
        del of.called[offset]
        self.turns.ended(partition, offset, result.size_bytes)

    def _failed(
        self,
        partition: Partition,
        records: dict[int, Called],
        error: BaseException,
        kind: FailureKind | None,
    ) -> None:
        """Call again after a while, in halves where there are several; or give the record up."""
        failures, after_s = (
            self._calls.failures,
            self._calls.context.settings.retry_backoff_ms / 1000,
        )
        if len(records) == 1:
            [(offset, record)] = records.items()
            record.tried += 1
            blamed = Suspected(self.name, failures.gate.stamp, Blamed.one(partition, offset))
            verdict = failures.untouched_failed(blamed, error, kind, record.tried)
            if verdict is None or isinstance(verdict, EndNow):
                self._ended(partition, offset, Returned(None, 0))
                return
            if verdict.stop_message is not None:
                of = self.of(partition)
                del of.called[offset]
                if of.stop is None or offset < of.stop[0]:  # the agent never gets past the first
                    of.stop = offset, verdict.stop_message
                self._stop_if_next(partition, of.stop)
                return
            after_s = verdict.after_s
        of = self.of(partition)
        asyncio.get_running_loop().call_later(after_s, self._again, partition, of, records)

    def _again(self, partition: Partition, of: CallsAhead, records: dict[int, Called]) -> None:
        for offset, record in records.items():
            if of.called.get(offset) is record:  # it may have been cancelled meanwhile
                self.turns.again(partition, offset, max(1, len(records) // 2))
        self.begin()

    def _stop_if_next(self, partition: Partition, stop: tuple[int, str]) -> None:
        """End the worker for a record under ``on_error="stop"``, if all before it are committed."""
        offset, why = stop
        if self.turns.first(partition) == offset:
            self._calls.context.fail(ProcessingError(why))

    def committed(self, ended: EpochEnded) -> None:
        """Forget the results of committed records."""
        for at in ended.inputs:
            of = at.calls.get(self.name)
            if of is not None:
                offset = ended.offsets.get(at.partition, 0)
                for each in self.turns.committed(at.partition, offset):
                    of.results.pop(each, None)
                if of.stop is not None:
                    self._stop_if_next(at.partition, of.stop)
        self.begin()

    @property
    def is_busy(self) -> bool:
        """Whether records wait for their calls."""
        busy = self._calls.inputs.busy
        return any(at.calls[self.name].called for at in busy if self.name in at.calls)

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions; results stay, for records that the agent has in hand."""
        self.turns.cancel(partitions)
        for task in [task for task, each in self._running.items() if each in partitions]:
            del self._running[task]
            task.cancel()
        for partition in partitions & self._calls.inputs.keys():
            of = self.of(partition)
            of.called, of.stop = {}, None

    def leave(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions that this worker lost, and free the room of results."""
        self.cancel(partitions)
        self.turns.forget(partitions)


class Calls(EndsWithEpoch):
    """All functions that are called ahead of the agents of one worker.

    Fields:
        inputs: the partitions of this worker.
        moved: called with a partition when calls have ended, as its records may go on.
        unwrap: takes a value out of the envelope of a request (``agent.ask``).
        agents: the calls by agent.
        by_topic: the same by the topics that the agents read.
        given_bytes: size of the results that agents got in the open epoch.
    """

    def __init__(
        self,
        context: Context,
        tracing: Tracing,
        failures: Failures,
        inputs: Inputs,
        cursors: Callable[[Partition], list[Cursor]],
        moved: Callable[[Input], None],
    ) -> None:
        self.context = context
        self.tracing = tracing
        self.inputs = inputs
        self.failures = failures
        self.moved = moved
        self.unwrap: Callable[[Any], Any]
        self.agents: dict[str, AgentCalls] = {}
        self.by_topic: dict[str, list[AgentCalls]] = {}
        self.given_bytes = 0
        failures.gate.rested = self._has_rested
        self._cursors = cursors
        self._tasks: set[asyncio.Task[None]] = set()
        self._moved: dict[Input, None] = {}
        self._deferred: dict[Partition, int] = {}
        """The offsets from which queued records have no calls yet, because they may belong to the
        other version of a blue/green upgrade."""

    @cached_property
    def room(self) -> Room:
        """What results may take: those of one partition as much as records in flight."""
        return Room(2 * int(self.context.settings.in_flight_bytes))

    def add(self, name: str, ahead: Ahead, channel: Subscription) -> None:
        """Call a function for all records of an agent's topics."""
        self.agents[name] = made = AgentCalls(name, ahead, channel, self)
        for topic in channel.topics:
            self.by_topic.setdefault(topic, []).append(made)

    def arrived(self, run: Run) -> None:
        """Begin the calls for the records of a run; it comes after those that arrived before."""
        if run.topic not in self.by_topic:
            return
        if (deferred := self._deferred.get(run.partition)) is None:
            self._call_readable(run)
        else:
            self._deferred[run.partition] = min(deferred, run.offsets[0])

    def _call_readable(self, run: Run) -> bool:
        """Begin the calls of the records that this version may process; return if those are all."""
        count = self.context.succession.readable(run)
        if count < len(run):
            self._deferred[run.partition] = run.offsets[count]
        if count and not self.context.is_stopping:
            for each in self._receiving(run.topic):
                each.arrived(run if count == len(run) else part_of(run, 0, count))
        return count == len(run)

    def _call_deferred(self, partition: Partition) -> None:
        offset = self._deferred.pop(partition)
        for queued in self.inputs[partition].queue:
            run, first = queued.run, bisect_left(queued.run.offsets, offset)
            if queued.lacking:  # It arrives when it lacks nothing, as do those behind it.
                return
            rest = part_of(run, first, len(run)) if 0 < first < len(run) else run
            if first < len(run) and not self._call_readable(rest):
                return

    def _receiving(self, topic: str) -> list[AgentCalls]:
        """Return the calls of the agents that get a topic's records in the present role."""
        succession, calls = self.context.succession, self.by_topic.get(topic, [])
        if not succession.is_silent:
            return calls
        return [each for each in calls if each.name not in succession.plan.idle_agents]

    def apply_role(self) -> None:
        """Drop the calls of a version that has become inactive: the other one makes them."""
        if self.context.succession.role.stage is Stage.RESTS:
            partitions = frozenset([each for each in self.inputs if each.topic in self.by_topic])
            self.leave(partitions)
            for partition in partitions:
                self.inputs[partition].calls.clear()
                self._deferred[partition] = 0

    def is_for_others(self, agent: str, run: Run, index: int) -> bool:
        """Return whether a record is replayed for other agents, or left out for this one."""
        left_out = self.context.succession.left_out.get(run.partition)
        if left_out and agent in left_out.get(run.offsets[index], ()):
            return True
        if run.headers is None:
            return False
        if is_for_another(self.context.app_ids, run, index):
            return True
        owners = [each.owner for each in self._cursors(run.partition)]
        named = recipients(run, index, owners, self.context.succession.lineage)
        return bool(named) and agent not in named

    def going(self, run: Run) -> int:
        """Return how many records of a run, from the first one on, need not wait for a call."""
        going = len(run)
        if run.partition in self._deferred:
            if not self.context.succession.readable(run):
                return going  # It waits for the other version, not for a call.
            self._call_deferred(run.partition)
        for each in self._receiving(run.topic):
            ended = each.turns.going(run.partition, run.offsets)
            if not ended and each.turns.lacking and not self._has_unread(each.name, run.partition):
                each.turns.urge(run.partition, run.offsets[0])
                each.begin()
            going = min(going, ended)
        return going

    def _has_unread(self, agent: str, partition: Partition) -> bool:
        """Return whether an agent has got records of a partition that it has not yet begun."""
        cursors = [each for each in self._cursors(partition) if each.owner == agent]
        return any(left.partition == partition for each in cursors for left in each.unfinished())

    def _has_rested(self, cursor: Cursor) -> None:
        """Let the calls that an agent waits for begin, although there is no room."""
        if cursor.owner in self.agents:
            for partition in self.agents[cursor.owner].turns.lacking:
                self.have_ended(partition)

    def result(self, agent: str, record: RecordEvent) -> Any:
        """Return what was returned for a record that its agent has in hand."""
        result = self.agents[agent].of(record.batch.partition).results[record.offset]
        self.given_bytes += result.size_bytes
        return result.give()

    def committed(self, ended: EpochEnded) -> None:
        """Forget the results of committed records."""
        self.given_bytes = 0
        for each in self.agents.values():
            each.committed(ended)

    def aborted(self, ended: EpochEnded) -> None:
        """Keep the results: agents get them again."""
        del ended
        self.given_bytes = 0

    def measure(self) -> None:
        for name, each in self.agents.items():
            self.context.metrics.update(catalogue.CALLS_RUNNING, each.turns.running, name)

    @property
    def are_busy(self) -> bool:
        """Whether records wait for their calls."""
        return any(each.is_busy for each in self.agents.values())

    def have_ended(self, partition: Partition) -> None:
        """Let records go on: together for all calls that end now, which costs much less."""
        if not self._moved:
            asyncio.get_running_loop().call_soon(self._go_on)
        self._moved[self.inputs[partition]] = None

    def _go_on(self) -> None:
        moved, self._moved = self._moved, {}
        for at in moved:
            self.moved(at)

    def begun(self, task: asyncio.Task[None]) -> None:
        """Keep the task of a call until it has ended."""
        self._tasks.add(task)
        task.add_done_callback(self._over)

    def _over(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self.context.fail(task.exception())

    def cancel(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions that are about to be released."""
        for each in self.agents.values():
            each.cancel(partitions)

    async def stop(self) -> None:
        """Return when the cancelled calls have ended; one that goes on is left behind."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_CANCEL_S)

    def leave(self, partitions: frozenset[Partition]) -> None:
        """Cancel the calls of partitions that this worker lost."""
        for each in self.agents.values():
            each.leave(partitions)
        for partition in partitions:
            self._deferred.pop(partition, None)
