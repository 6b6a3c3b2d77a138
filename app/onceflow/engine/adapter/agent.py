"""Defines `Agent`, a Faust agent that aborts the transaction when it fails on a record.

Faust skips a record on which an agent raised an exception. In onceflow, the transaction is aborted
instead. New instances of the agent (actors) then read again from the committed offsets. The agent's
``on_error`` policy decides what happens to the failed record.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from contextvars import ContextVar
from copy import deepcopy
from functools import cached_property
from types import CoroutineType
from typing import TYPE_CHECKING, Any, cast

import faust
from faust.agents import agent as faust_agent
from faust.agents.actor import AsyncIterableActor
from faust.agents.replies import ReplyPromise
from faust.types import TP, ChannelT, StreamT
from mode.utils.futures import maybe_async
from mode.utils.logging import CompositeLogger
from mode.utils.times import want_seconds
from mode.utils.types.trees import NodeT

from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.engine.adapter.deduplication import declare_state
from onceflow.engine.adapter.in_memory_tables import open_in_memory_tables
from onceflow.engine.adapter.key_order import KeyOrderMixin
from onceflow.engine.adapter.opened_subscriptions import OpenedSubscriptions, opened_subscriptions
from onceflow.engine.adapter.reply_consumer import get_reply_reader
from onceflow.engine.adapter.service_logs import format_only_enabled_logs
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.api_types import Delivery
from onceflow.engine.calls.async_call_manager import AsyncCallManager
from onceflow.engine.calls.async_io import AgentAsyncCallRunner, AsyncCallSpec
from onceflow.engine.calls.call_pacing import check_rate_limit
from onceflow.engine.execution.agent_undo_wrapper import with_undo_log
from onceflow.engine.execution.async_io_results import split_batch_result
from onceflow.engine.execution.callback_requests import is_in_flight, prepare_request
from onceflow.engine.execution.detached_event import current_detached_record
from onceflow.engine.execution.record_event import (
    DELIVERY_HEADER,
    AgentContextMarker,
    current_event_ref,
    current_record,
    get_inherited_send_args,
    mark_agent_task,
)
from onceflow.engine.execution.request_waits import waiting_for_reply
from onceflow.engine.execution.task_interruption_check import reraise_interruption
from onceflow.engine.failures.fault_watching import watch_engine_faults
from onceflow.engine.failures.service_errors import parse_transient
from onceflow.engine.output.commit_wait import defer_commit_wait
from onceflow.engine.output.sender import OutputRecordSender, get_sender
from onceflow.engine.runtime.background_tasks import wait_until_active
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.table_lookup import LookupMixin, WindowWrapperLookupMixin
from onceflow.engine.topology.agent_inspection import (
    ObjectsUsedByCode,
    find_deduplicate_call,
    find_objects_used_by,
    identify_sinks,
)
from onceflow.engine.topology.expected_edges import parse_uses
from onceflow.environment import random_uuid
from onceflow.errors import ConfigError, OutsideRecord, ProcessingError, SerializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.source_lines import find_calling_line
from onceflow.public_names import repr_error
from onceflow.settings import OnError
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.participant import Participant

if TYPE_CHECKING:
    from onceflow.engine.adapter.consumer import Conductor
    from onceflow.engine.adapter.stream import Stream
    from onceflow.engine.execution.stream_reader import StreamReader

    ActorRef = Any

log = EventLogger(__name__)


__all__ = ["Agent"]

_EXACTLY_ONCE_SINKS = (Participant, OutboxSink)
"""The sink types that the engine handles itself instead of passing them to Faust."""

_CANCELS = 5
_CANCEL_S = 0.5
"""The seconds between attempts to cancel an agent's asyncio tasks.

The interval is short because a partition revocation must finish within 5 s.
"""
_current_agent = cast("Any", faust_agent)._current_agent  # noqa: SLF001 - faust.current_agent()
_current_actor: ContextVar[ActorRef] = ContextVar("current_actor")
"""The agent instance (actor) that runs in the current asyncio task."""


class _LazyDebugLogger(CompositeLogger):
    """A logger that formats DEBUG messages only if that level is enabled.

    This saves time, because Faust logs every value that an agent yields.
    """

    def debug(self, message: str, *args: Any, **options: Any) -> None:
        if self.logger.isEnabledFor(logging.DEBUG):
            options.setdefault("stacklevel", 4)
            super().debug(message, *args, **options)


def _parse_order(order: str | None) -> RecordOrder | None:
    if order not in (None, *RecordOrder):
        raise ConfigError(
            f"Unknown order={order!r}. No records were processed. Use 'time' or 'arrival'. See "
            "'onceflow docs record-order'."
        )
    return None if order is None else RecordOrder(order)


def _list_partitioned_tables(used: ObjectsUsedByCode) -> set[str]:
    """Return the names of the tables among these objects, without the global tables."""
    kinds = LookupMixin, WindowWrapperLookupMixin
    tables: list[Any] = [each for each in used.objects if isinstance(each, kinds)]
    return {each.name for each in tables if not getattr(each, "is_global", False)}


class Agent(KeyOrderMixin):
    """A stream processing function with its input and sinks. `@app.agent` creates it.

    Workers start all agents of the app. Call the methods of an agent to send it records, or to send
    it requests that it answers by yielding a value (request/reply).

    Inherited from Faust:
        send(key=None, value=None, ...): Sends a record to the agent's topic. Must be awaited.
        cast(value, key=None, ...): Sends a value to the agent's topic without requesting a reply.
            Must be awaited.

    Internal:
        policy: The agent's ``on_error`` policy. None uses the app's setting.
        retries_max, retry_backoff_ms: The agent's retry options. None uses the app's settings.
        participants: The agent's two-phase commit sinks.
        outbox_sinks: The agent's outbox sinks.
        after: The tables that must catch up before the agent receives a record. A record waits
            at most ``wait_s`` seconds.
        ahead: The async function to call for each record before the agent receives it, or None.
        in_order, call_timeout_s, rate_limit: The options of the agent's calls; see `App.agent`.
        transient: The errors that ``transient=`` describes, or None.
        key_order: The pending topic of an agent that runs concurrently in key order, or None.
        deduplication: The state table of the agent's ``deduplicate`` call, or None.
    """

    deduplication: Any = None
    _cancelled: frozenset[ActorRef] = frozenset()

    def __init__(  # noqa: PLR0913 - the arguments of `App.agent`
        self,
        fun: Any,
        *,
        error_policy: str | None = None,
        retries_max: int | None = None,
        retry_backoff_ms: int | None = None,
        after: Any = (),
        wait: Any = math.inf,
        ahead: AsyncCallSpec | None = None,
        in_order: str | None = None,
        call_timeout_s: float | None = None,
        rate_limit: float | None = None,
        transient: Any = None,
        uses: Any = None,
        order: str | None = None,
        **options: Any,
    ) -> None:
        """Create the agent. ``error_policy`` is the ``on_error`` argument of `App.agent`."""
        self.ahead = ahead
        check_rate_limit(rate_limit, has_calls=ahead is not None or in_order == "key")
        self.in_order, self.call_timeout_s, self.rate_limit = in_order, call_timeout_s, rate_limit
        self.transient = parse_transient(transient)
        self.uses = parse_uses(uses, "An agent")
        self.after: tuple[Any, ...] = tuple(after) if isinstance(after, list | tuple) else (after,)
        self.wait_s = want_seconds(wait)
        self.policy: OnError | None = None
        if error_policy is not None:
            policies = [policy.value for policy in OnError]
            if error_policy not in policies:
                raise ConfigError(
                    f"Unknown on_error={error_policy!r} for an agent. No records were processed. "
                    f"Use one of {', '.join(policies)}. See 'onceflow docs error-handling'."
                )
            self.policy = OnError(error_policy)
        for name, value in {
            "retries_max": retries_max,
            "retry_backoff_ms": retry_backoff_ms,
        }.items():
            if value is not None and (type(value) is not int or value < 0):
                raise ConfigError(
                    f"Invalid {name}={value!r} for an agent. No records were processed. Use an "
                    "integer of 0 or more."
                )
        self.retries_max, self.retry_backoff_ms = retries_max, retry_backoff_ms
        self.participants: list[Participant] = []
        self.outbox_sinks: list[OutboxSink] = []
        sinks: list[Any] = list(options.pop("sink", None) or ())
        super().__init__(
            fun, sink=[s for s in sinks if not isinstance(s, _EXACTLY_ONCE_SINKS)], **options
        )
        self.log = _LazyDebugLogger(self.logger, formatter=self._format_log)
        for sink in sinks:
            if isinstance(sink, _EXACTLY_ONCE_SINKS):
                self.add_sink(sink)
        self.declared_order = _parse_order(order)
        topology = get_runtime(self.app).context.topology
        if self.declared_order is RecordOrder.TIME:  # Sorting needs the watermarks of the sources.
            topology.has_event_time = True
        self._opened: dict[object, OpenedSubscriptions] = {}
        self._subscriptions: dict[str, Any] = {}
        # Aborts and rebalances replace actors in different tasks.
        self._changing_actors = asyncio.Lock()
        declare_state(self, find_deduplicate_call(fun))
        self._check_name_unused()
        topology.on_change()

    @property
    def order(self) -> RecordOrder | None:
        """The agent's ``order=``, or else the application's. None stands for the default order."""
        if self.declared_order is None and get_runtime(self.app).context.settings.order != "auto":
            return RecordOrder.ARRIVAL
        return self.declared_order

    def _check_name_unused(self) -> None:
        context, line = get_runtime(self.app).context, find_calling_line()

        def report() -> None:
            if self.app.agents.get(self.name) is self:  # A clone for a test replaces nothing.
                context.diagnostics.report(
                    DiagnosticKind.AGENT_REPLACED,
                    agent=self.name,
                    code=line,
                    meaning="several agents have this name, and only the last one runs",
                )

        if self.name in self.app.agents:
            context.declaration_checks.append(report)

    def declare_hidden_state(self) -> None:
        """Declare the table in which ``deduplicate`` keeps its state, if it is still missing.

        The table is normally declared together with the agent, by searching the agent's code
        for a ``deduplicate`` call. That early search can miss the call. This method is the
        second attempt, made after the whole app has been imported. It also declares the pending
        topic of an agent with ``in_order="key"``.
        """
        self._declare_key_order()
        if self.deduplication is None:
            declare_state(self, self.referenced_objects.deduplication)
            if self.deduplication is not None:
                self.referenced_objects.objects.append(self.deduplication)

    def add_sink(self, sink: Any) -> None:
        """Add a destination for the values that the agent yields.

        Args:
            sink: A sink from `onceflow.sinks`, a topic, an agent or a function. Sinks from
                `onceflow.sinks` must be added before the worker starts. A function is called again
                if a record is reprocessed.
        """
        if isinstance(sink, Participant):
            if all(each is not sink for each in self.participants):
                self.participants.append(sink)
        elif isinstance(sink, OutboxSink):
            if all(each is not sink for each in self.outbox_sinks):
                self.outbox_sinks.append(sink)
        else:
            super().add_sink(sink)

    @cached_property
    def referenced_objects(self) -> ObjectsUsedByCode:
        """The objects that the agent's code refers to.

        Read this property only after the whole app has been imported.
        """
        found = find_objects_used_by(self.fun)
        found.objects += self.hidden_tables
        return found

    @property
    def hidden_tables(self) -> list[Any]:
        """The internal tables that this agent writes to for a join, ``deduplicate`` or key order.

        The agent's code does not mention these tables.
        """
        own = self.deduplication, self.key_order and self.key_order.finished
        return [each for each in (*self.join_tables, *own) if each is not None]

    @property
    def join_tables(self) -> tuple[Any, ...]:
        """The state table of the join that runs inside this agent, as a one-element tuple.

        A join runs inside an agent whose input is ``app.join(...).at_once()``. For other agents,
        the tuple is empty.
        """
        return self.channel.join_tables if isinstance(self.channel, Topic) else ()

    def call_detached(self, actor: Any) -> Awaitable[Any]:
        """Call the agent's function for a `DetachedActor`, in the task of that actor."""
        _current_agent.set(self)
        _current_actor.set(actor)
        if isinstance(work := self.fun(actor.stream), Awaitable):
            self._check_no_sinks(self._sinks)
            return work
        actor.stream.add_processor(self._maybe_unwrap_reply_request)
        return self._slurp(actor, aiter(work))

    async def _delegate_to_sinks(self, value: Any) -> None:
        record = current_record()
        if record is not None and record.live is None:
            return  # a sink rejected another result of this record, so it has already failed
        if (self.participants or self.outbox_sinks) and not await self._add_rows_to_sinks(value):
            await get_runtime(self.app).failures.skipper.yield_periodically()
            return
        if self._sinks:
            await self.send_to_faust_sinks(value)

    @property
    def sink_ids(self) -> set[object]:
        """Values that identify the agent's sinks, to find other agents with the same sinks."""
        return identify_sinks([*self.participants, *self.outbox_sinks, *self._sinks])

    @property
    def has_function_sinks(self) -> bool:
        return not all(isinstance(each, (faust.Agent, faust.Channel)) for each in self._sinks)

    async def send_to_faust_sinks(self, value: Any, reader: StreamReader | None = None) -> None:
        """Pass a value to the sinks that are topics, agents or functions."""
        record = current_record() or current_detached_record()
        if record is None or not self._sinks:
            await super()._delegate_to_sinks(value)
            return
        reader = reader or cast("Stream", _current_actor.get().stream.get_active_stream()).reader
        send_args = get_inherited_send_args(record)
        if reader.delivered_range is not None:
            # A result of several records gets the timestamp of one of them, and no key.
            send_args = {"timestamp": send_args["timestamp"]}
        for sink in self._sinks:
            if isinstance(sink, (faust.Agent, faust.Channel)):
                await sink.send(value=value, **send_args)
            else:
                await maybe_async(cast("Callable[[Any], Any]", sink)(value))

    async def _add_rows_to_sinks(self, value: Any) -> bool:
        """Pass a value that the agent yielded to its two-phase commit and outbox sinks.

        Return False if a sink rejected the value. The input record is then skipped or
        dead-lettered.
        """
        if self.key_order is not None and (detached := current_detached_record()) is not None:
            detached.get_effects("A yield").rows.append(deepcopy(value))
            return True
        reader = cast("Stream", _current_actor.get().stream.get_active_stream()).reader
        runtime = get_runtime(self.app)
        rows = runtime.sink_rows
        try:
            if left := rows.try_add([*self.participants, *self.outbox_sinks], value, reader):
                await rows.add(left, value, reader, skips=True)
        except SerializationError as error:
            if runtime.failures.try_skip_current_record(reader, error) is None:
                raise
            return False
        return True

    def _check_no_sinks(self, others: object = ()) -> None:
        if self.participants or self.outbox_sinks or others:
            raise ConfigError(
                f"Agent {self.name} has sinks but does not yield any values. No records were "
                "processed. Yield the rows from the agent, or remove sink=."
            )

    async def _prepare_actor(self, aref: ActorRef, beacon: NodeT) -> ActorRef:
        if self.key_order is None and isinstance(cast("object", aref), Awaitable):
            self._check_no_sinks()
        format_only_enabled_logs(aref)
        return await super()._prepare_actor(aref, beacon)

    def stream(
        self, channel: ChannelT | None = None, active_partitions: Any = None, **options: Any
    ) -> StreamT:
        """Create the `Stream` for one instance of the agent's function. Workers call this.

        Args:
            channel: The channel to read. None uses the agent's input.
            active_partitions: The partitions to read, for an agent with `isolated_partitions`.
            **options: Arguments of `faust.Stream`.

        Internal:
            Topic subscriptions that the stream creates are kept when the instance is replaced.
        """
        stream = cast(
            "Stream", super().stream(channel, active_partitions=active_partitions, **options)
        )
        stream.reader.agent = self.name
        if isinstance(stream.channel, Topic):
            stream.channel.set_owner(self.name)
        stream.reader.is_restarted = True
        stream.subscriptions = self._subscriptions
        if self.ahead is not None:
            stream.is_paired = True
            stream.add_processor(self._attach_async_result)
        return stream

    def register_async_calls(self, calls: AsyncCallManager) -> None:
        """Register the agent's ``ahead=`` function with the worker's manager of async I/O calls."""
        if not isinstance(self.channel, Topic):
            raise ConfigError(
                f"Agent {self.name}: ahead= (async I/O) needs a Kafka topic, but {self.channel} is "
                "not a topic, so its values cannot be read again after a crash. No records were "
                "processed. Remove ahead= and await the function inside the agent."
            )
        calls.unwrap = self._maybe_unwrap_reply_request
        ahead = cast("AsyncCallSpec", self.ahead)
        runner = AgentAsyncCallRunner(self.name, ahead, self.channel, calls)
        if ahead.in_order is not None:
            # The function may look a table up for some records only, so do not wait to see it.
            runner.agent_tables = _list_partitioned_tables(self.referenced_objects)
            named = _list_partitioned_tables(find_objects_used_by(ahead.function))
            runner.looked_up_tables.update(dict.fromkeys(named & runner.agent_tables, frozenset()))
        calls.add_runner(runner, self.channel.topics)

    @property
    def concurrent_calls_max(self) -> int:
        """How many calls the agent can make at a time outside transactions."""
        if self.ahead is not None:
            return self.ahead.at_once
        return self.concurrency if self.in_order == "key" else 0

    async def _attach_async_result(self, value: Any) -> Any:
        """Pair a record's value with the result of the agent's ``ahead=`` (async I/O) function.

        Return ``(value, result)``, which is what the agent then receives.
        """
        plain, record = self._maybe_unwrap_reply_request(value), current_record()
        if record is None:  # in a unit test without a worker
            ahead = cast("AsyncCallSpec", self.ahead)
            returned = await ahead.function([plain] if ahead.batch else plain)
            return plain, split_batch_result(returned, 1)[0] if ahead.batch else returned
        pair = plain, get_runtime(self.app).calls.get_result(self.name, record)
        if plain is value:
            record.value = pair  # else Faust needs the request, for its reply
        return pair

    def _slurp(self, res: Any, it: Any) -> CoroutineType[Any, Any, None]:
        res.consuming = super()._slurp(res, it)
        return res.consuming

    async def _execute_actor(self, coro: Awaitable[Any], aref: ActorRef) -> None:
        if not isinstance(self.channel, Topic):
            # Values in memory have no offsets and cannot be replayed; Faust restarts the actor.
            await super()._execute_actor(self._run_in_memory_actor(coro), aref)
            return
        _current_agent.set(self)
        _current_actor.set(aref)
        opened_subscriptions.set(self._get_opened_subscriptions(aref))
        mark_agent_task()
        runtime = get_runtime(self.app)
        undo_until_s = runtime.failures.undo_until_s.get(self.name, 0.0)
        aborts = runtime.failures.aborts
        watch_engine_faults(runtime.context, runtime.gate)
        try:
            await (with_undo_log(coro, runtime.gate, undo_until_s) if undo_until_s else coro)
        except asyncio.CancelledError as error:
            if self.should_stop:
                raise
            if not _is_cancelled():
                # The agent awaited something that was cancelled elsewhere. Its record is not done.
                failure = ProcessingError(
                    f"agent {self.name} awaited something that was cancelled "
                    f"({repr_error(error)}); the record will be reprocessed. If the cancellation "
                    "is expected, catch CancelledError around that await."
                )
                failure.__cause__ = error
                await self._report_failure(aref, failure, aborts)
        except BaseException as error:  # noqa: BLE001 - loop root: the agent's own code
            reraise_interruption(error)
            await self._report_failure(aref, error, aborts)
        else:
            # Perhaps it never read, because it is switched off: then it repartitions nothing.
            has_read = type(current_event_ref.get(None)) is not AgentContextMarker
            is_reading = any(e.owner == self.name and e.readers for e in runtime.gate.cursors)
            runtime.context.topology.on_agent_started(
                self.name, is_reading=has_read or is_reading or self.should_stop
            )
            if has_read and not self.should_stop:
                self.add_future(self._replace_ended_actors([aref]))

    async def _run_in_memory_actor(self, coro: Awaitable[Any]) -> None:
        """Run one instance of an agent that reads an in-memory channel.

        A `ConfigError` stops the worker, because restarting the agent would not help.
        """
        try:
            await coro
        except ConfigError as error:
            runtime = get_runtime(self.app)
            if runtime.inbox.is_running:
                runtime.context.fail(error)
            raise

    async def on_stop(self) -> None:
        """Stop all running instances of the agent.

        This includes an instance that Faust's supervisor restarted while the agent was stopping.
        """
        if self.supervisor and not isinstance(self.channel, Topic):
            await self.supervisor.stop()
            self.cancel()
            actors = [cast("asyncio.Task[Any]", aref.actor_task) for aref in self.get_live_actors()]
            await asyncio.gather(*actors, return_exceptions=True)
        await super().on_stop()

    async def _report_failure(self, aref: ActorRef, error: BaseException, aborts: int) -> None:
        """Pass an agent's exception to the failure handler, then to the user's error callback.

        The failure handler applies the agent's error policy. If the handler or the callback
        raises an exception, the worker exits.

        ``aborts`` is the handler's count of aborted transactions from when this agent instance
        started. If the count has grown since, the instance is about to be replaced and its
        records will be read again. No record is then blamed for the error.
        """
        runtime, stream = get_runtime(self.app), cast("Stream", aref.stream.get_active_stream())
        self._keep_subscriptions_for_new_actor(aref)
        try:
            runtime.failures.on_agent_error(stream.reader, error, aborts)
            if self._on_error is not None:
                await self._on_error(self, error)
        except Exception as fault:  # noqa: BLE001 - loop root: else the epoch would never drain
            runtime.context.fail(fault)

    def test_context(self, *args: Any, **options: Any) -> Any:
        """Return Faust's unit test wrapper for this agent, with the app's tables in memory.

        The wrapper has no commits or watermarks. Use `TopologyDriver` to test those.

        Args:
            *args: Positional arguments of `faust.Agent.test_context`.
            **options: Keyword arguments of `faust.Agent.test_context`.
        """
        open_in_memory_tables(self.app)
        tested: Any = super().test_context(*args, **options)
        if self.ahead is not None:
            tested.stream().add_processor(self._attach_async_result)
        return tested

    def cancel(self) -> None:
        """Stop the agent once it has finished its current records. `restart` starts it again."""
        self._cancelled = frozenset(self._actors)
        super().cancel()

    def get_live_actors(self) -> list[ActorRef]:
        """Return the instances (actors) of this agent that have an asyncio task."""
        return [aref for aref in self._actors if aref.actor_task is not None]

    async def replace_actors(self) -> None:
        """Replace all instances (actors) of this agent after a transaction abort.

        The new instances take over the topic subscriptions of the old instances.
        """
        if isinstance(self.channel, Topic):
            async with self._changing_actors:
                if not self.should_stop:  # The stop would wait for the new actors forever.
                    await self._replace_actors(self.get_live_actors())

    def replace_actor_for_record(self, record: object) -> Coroutine[Any, Any, None]:
        """Replace the agent instance (actor) that last received ``record``.

        If that instance is unknown, replace all instances.
        """
        live = self.get_live_actors()
        own = [aref for aref in live if aref.stream.get_active_stream().current_event is record]
        # If several asyncio tasks read the same stream, `own` may be empty.
        return self._replace_ended_actors(own or live)

    async def _replace_ended_actors(self, ended: list[ActorRef]) -> None:
        """Start new agent instances (actors) in place of those that failed or returned.

        Otherwise the next records would have no reader, and every commit would wait.
        """
        async with self._changing_actors:
            if not self.should_stop:
                # Skip instances that a transaction abort has already replaced.
                present = self._actors - self._cancelled
                await self._replace_actors([aref for aref in ended if aref in present])

    async def _replace_actors(self, old: list[ActorRef]) -> None:
        channels = [aref.stream.get_root_stream().channel for aref in old]
        for aref in old:
            self._keep_subscriptions_for_new_actor(aref)
        await self._cancel_actors([aref.actor_task for aref in old])
        for aref in old:
            self._discard_actor(aref)
            await cast("Stream", aref.stream.get_root_stream()).stop()
        for aref, channel in zip(old, channels, strict=True):
            replacement = await self._start_one(
                index=aref.index, active_partitions=aref.active_partitions, channel=channel
            )
            self.supervisor.add(replacement)
            await replacement.maybe_start()
            for tp in aref.active_partitions or ():
                self._actor_by_partition[tp] = replacement

    def _get_opened_subscriptions(self, aref: ActorRef) -> OpenedSubscriptions:
        place = aref.index, frozenset(aref.active_partitions or ())
        return self._opened.setdefault(place, OpenedSubscriptions(self.app.topics))

    def _keep_subscriptions_for_new_actor(self, aref: ActorRef) -> None:
        """Keep an instance's subscriptions in place when it stops, for the one that replaces it."""
        for each in cast("Stream", aref.stream.get_root_stream()).chain():
            each.is_replaced = True
        self._get_opened_subscriptions(aref).keep_all(excluded=self._subscriptions.values())

    def _discard_actor(self, aref: ActorRef) -> None:
        """Drop all references to a replaced agent instance (actor).

        Every transaction abort replaces all instances, so old instances would otherwise accumulate.
        """
        self._actors.discard(aref)
        self.supervisor.discard(aref)
        for ended in (aref, aref.stream.get_root_stream()):
            ended.beacon.detach(self.beacon)
        kind: type[Any] = type(aref)
        work = aref.consuming if issubclass(kind, AsyncIterableActor) else aref.it
        if inspect.iscoroutine(work) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED:
            work.close()  # it was cancelled before it began; Python would warn of that

    async def on_isolated_partitions_revoked(self, revoked: set[TP]) -> None:
        """Stop the agent instances of revoked partitions, and remove their subscriptions.

        An agent with ``isolated_partitions`` runs one instance (actor) per partition.
        """
        async with self._changing_actors:
            actors = [aref for tp, aref in self._actor_by_partition.items() if tp in revoked]
            await super().on_isolated_partitions_revoked(revoked)
            for aref in actors:
                # An actor that has just failed cannot remove its subscription itself.
                self._discard_actor(aref)
                channel = cast("Stream", aref.stream).get_root_stream().channel
                cast("Conductor", self.app.topics).remove_subscription(cast("Topic", channel))

    async def on_isolated_partitions_assigned(self, assigned: set[TP]) -> None:
        """Start one instance (actor) of the agent for each newly assigned partition."""
        async with self._changing_actors:
            await super().on_isolated_partitions_assigned(assigned)

    async def restart(self) -> None:
        """Restart the agent, and wait until it is running. Uncommitted records are reprocessed."""
        runtime = get_runtime(self.app)
        if isinstance(self.channel, Topic) and runtime.inbox.is_running:
            await runtime.epochs.abort_and_reprocess()
        else:
            await super().restart()

    async def _cancel_actors(self, actors: list[asyncio.Task[Any]]) -> None:
        """Cancel the asyncio tasks of agent instances, and log and abandon any that do not end."""
        left = {actor for actor in actors if not actor.done()}
        # Retry, because user code or `asyncio.wait_for` may swallow a cancellation.
        for _ in range(_CANCELS):
            if not left:
                return
            for actor in left:
                actor.cancel()
            _, left = await asyncio.wait(left, timeout=_CANCEL_S)
        # The abandoned tasks do no harm: writes and sends of an aborted transaction are rejected.
        log.error(
            LogEvent.RECORD_FAILED,
            agent=self.name,
            error="agent instances of an aborted transaction ignored cancellation and were "
            f"abandoned ({len(left)} still running). Do not suppress CancelledError in the agent",
        )

    async def ask(
        self,
        value: Any = None,
        *,
        key: Any = None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        reply_to: Any = None,
        correlation_id: str | None = None,
        delivery: Delivery = "exactly_once",
    ) -> Any:
        """Send a request to the agent and return the value that the agent yields in reply.

        The reply arrives after two commits, one for the request and one for the reply.

        Args:
            value: The value of the request.
            key: The key of the request.
            partition: A partition number that overrides the choice by key.
            timestamp: The timestamp of the request, in seconds since the Unix epoch.
            headers: Record headers, as a dict or a list of `(name, bytes)` pairs.
            reply_to: The topic for the reply. None uses the app's reply topic.
            correlation_id: The id that links the reply to the request. None generates one.
            delivery: `"exactly_once"`, or `"at_least_once"` to send the request and the reply
                outside the transaction. Inside an agent, only `"at_least_once"` is allowed.

        Raises:
            OutsideRecord: An agent called this method with exactly-once delivery, which would
                deadlock. The request is invisible until the transaction commits, and the
                transaction cannot commit while the agent waits for the reply.
            SerializationError: The request cannot be encoded or is too large.
            OutcomeUnknown: It is unknown whether the request was committed.
        """
        self._check_may_await_reply("ask", delivery)
        runtime = get_runtime(self.app)
        if runtime.gate.loop.is_other_thread:
            return await runtime.gate.loop.run(
                self.ask,
                value,
                key=key,
                partition=partition,
                timestamp=timestamp,
                headers=headers,
                reply_to=reply_to,
                correlation_id=correlation_id,
                delivery=delivery,
            )
        replies, record = get_reply_reader(self.app).consumer, current_record()
        if delivery != "exactly_once":
            self._check_request_would_not_deadlock(runtime.sender)
            if record is not None:
                prepare_request(runtime.gate, record, self._get_strtopic(self.channel))
            # A separate topic: replies behind one of an open transaction could not be read.
            reply_to = reply_to or f"{self.app.conf.reply_to}-outside"
        reply_to = self._get_strtopic(reply_to or self.app.conf.reply_to)
        promise = ReplyPromise(reply_to, correlation_id or str(random_uuid()))
        await replies.add(promise.correlation_id, promise)
        if delivery != "exactly_once":
            headers = [*_to_header_pairs(headers), (DELIVERY_HEADER, delivery)]
        async with waiting_for_reply(runtime.gate, record):
            # The reply follows the commit.
            with runtime.sender.override_delivery_guarantee(delivery), defer_commit_wait():
                await self._send_request(promise, key, value, partition, timestamp, headers)
            try:
                await self.app.maybe_start_client()
                if record is None or not is_in_flight(runtime.gate, record):
                    return await promise
                with runtime.gate.awaiting_reply(self._get_strtopic(self.channel)):
                    return await promise
            finally:
                replies.discard_promise(promise.correlation_id)

    async def ask_nowait(
        self,
        value: Any = None,
        *,
        key: Any = None,
        partition: int | None = None,
        timestamp: float | None = None,
        headers: Any = None,
        reply_to: Any = None,
        correlation_id: str | None = None,
        force: bool = False,
    ) -> ReplyPromise:
        """Send a request to the agent and return Faust's `ReplyPromise`, not the reply.

        In a web view, the call returns after the request is committed.

        Args:
            value: The value of the request.
            key: The key of the request.
            partition: A partition number that overrides the choice by key.
            timestamp: The timestamp of the request, in seconds since the Unix epoch.
            headers: Record headers, as a dict or a list of `(name, bytes)` pairs.
            reply_to: The topic for the reply. It is required.
            correlation_id: The id that links the reply to the request. None generates one.
            force: Ignored. It is accepted for compatibility with Faust.
        """
        del force
        if reply_to is None:
            message = "Missing reply_to argument"
            raise TypeError(message)
        promise = ReplyPromise(self._get_strtopic(reply_to), correlation_id or str(random_uuid()))
        await self._send_request(promise, key, value, partition, timestamp, headers)
        return promise

    async def _send_request(
        self,
        promise: ReplyPromise,
        key: Any,
        value: Any,
        partition: int | None,
        timestamp: float | None,
        headers: Any,
    ) -> None:
        """Send a request to the agent. If the send fails, pass the error on to ``promise``.

        The caller waits on ``promise`` for the agent's reply.
        """
        if current_record() is None:
            await wait_until_active()
        value, headers = self._create_req(
            key, value, promise.reply_to, promise.correlation_id, headers
        )
        sent = await self.input.send(
            key=key, value=value, partition=partition, timestamp=timestamp, headers=headers
        )
        replies = get_reply_reader(self.app).consumer

        def on_send_done(done: asyncio.Future[Any]) -> None:
            error = None if done.cancelled() else done.exception()
            if error is not None:
                replies.fail_promise(promise.correlation_id, error)

        if isinstance(sent, asyncio.Future):
            sent.add_done_callback(on_send_done)

    async def _barrier_send(self, barrier: Any, items: Any, reply_to: Any) -> AsyncIterator[str]:
        """Send the requests of `map` or `join`, whose caller waits for replies, not for commits."""
        requests = super()._barrier_send(barrier, items, reply_to)
        while True:
            with defer_commit_wait():
                correlation_id = await anext(requests, None)
            if correlation_id is None:
                return
            yield correlation_id

    async def _reply(self, key: Any, value: Any, reply_to: str, correlation_id: str) -> None:
        response = self._response_class(value)(key=key, value=value, correlation_id=correlation_id)
        event = current_record() or current_detached_record()
        is_at_least_once = event is not None and DELIVERY_HEADER in event.headers
        reply_topic = get_reply_reader(self.app).consumer.get_reply_topic(reply_to)
        try:
            sent = await reply_topic.send(
                value=response, delivery="at_least_once" if is_at_least_once else "exactly_once"
            )
        except ConfigError as error:  # the program has not chosen this topic
            rejection = SerializationError(
                f"The record requests a reply, but the reply cannot be sent: {error}"
            )
            rejection.is_lasting = True
            raise rejection from error
        # The requester notices a missing reply, and must not be able to hold up this worker.
        get_sender(self.app).unacknowledged.forget(sent)

    def map(self, values: Any, key: Any = None, reply_to: Any = None) -> Any:
        """Send one request per value, and iterate over the replies in order of arrival.

        Args:
            values: An iterable or async iterable of request values.
            key: The key of all requests.
            reply_to: The topic for the replies. None uses the app's reply topic.

        Raises:
            OutsideRecord: The method was called inside an agent.
        """
        self._check_may_await_reply("map", "exactly_once")
        return super().map(values, key=key, reply_to=reply_to)

    def kvmap(self, items: Any, reply_to: Any = None) -> Any:
        """Send requests with individual keys, and iterate over the replies in order of arrival.

        Args:
            items: An iterable or async iterable of `(key, value)` pairs.
            reply_to: The topic for the replies. None uses the app's reply topic.

        Raises:
            OutsideRecord: The method was called inside an agent.
        """
        self._check_may_await_reply("kvmap", "exactly_once")
        replies: Any = super().kvmap(items, reply_to=reply_to)
        loop = get_runtime(self.app).gate.loop
        return loop.iterate_on_loop(replies) if loop.is_other_thread else replies

    async def join(self, values: Any, key: Any = None, reply_to: Any = None) -> list[Any]:
        """Send one request per value, and return the replies in the order of the requests.

        Args:
            values: An iterable or async iterable of request values.
            key: The key of all requests.
            reply_to: The topic for the replies. None uses the app's reply topic.

        Raises:
            OutsideRecord: The method was called inside an agent.
        """
        self._check_may_await_reply("join", "exactly_once")
        return await super().join(values, key=key, reply_to=reply_to)

    async def kvjoin(self, items: Any, reply_to: Any = None) -> list[Any]:
        """Send requests with individual keys, and return the replies in the order of requests.

        Args:
            items: An iterable or async iterable of `(key, value)` pairs.
            reply_to: The topic for the replies. None uses the app's reply topic.

        Raises:
            OutsideRecord: The method was called inside an agent.
        """
        self._check_may_await_reply("kvjoin", "exactly_once")
        join, loop = super().kvjoin, get_runtime(self.app).gate.loop
        return await (
            loop.run(join, items, reply_to) if loop.is_other_thread else join(items, reply_to)
        )

    def _check_request_would_not_deadlock(self, sender: OutputRecordSender) -> None:
        """Raise `OutsideRecord` if calling ``ask`` on this agent now would deadlock.

        That happens if the caller is processing a record, and the open transaction has already
        written to this agent's topic. The agent could not read the request until the transaction
        commits. But the commit waits for the caller, who waits for the reply.
        """
        if current_record() is None or not sender.produced.get(self._get_strtopic(self.channel)):
            return
        raise OutsideRecord(
            "ask() would never get a reply: the current transaction has already written to "
            f"{self.channel}, so the request could not be read until that transaction commits, and "
            "the commit waits for this record. The request was not sent. The record will be "
            "retried in a transaction of its own. That succeeds unless the record itself sends to "
            "that agent before it calls ask(); in that case, use separate topics for the send and "
            "the request."
        )

    def _check_may_await_reply(self, operation: str, delivery: str) -> None:
        self._check_reply_needs_no_commit(operation)
        if delivery == "exactly_once" and (current_record() or current_detached_record()):
            raise OutsideRecord(
                f"{operation}() inside an agent would wait for its own transaction: the request "
                "becomes visible only after the record that is waiting for the reply has been "
                "committed. Nothing was sent. Use cast() or send() and read the reply from a "
                "topic, or use ask(..., delivery='at_least_once'), which sends outside the "
                "transaction."
            )


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _to_header_pairs(headers: Any) -> list[tuple[str, Any]]:
    """Convert headers from a dict or an iterable of pairs to a list of pairs."""
    return list(headers.items() if isinstance(headers, Mapping) else headers or ())
