"""Declares the pending topic of an agent with ``concurrency=`` and ``in_order="key"``.

An internal agent copies the input to that topic, and the agent itself subscribes to it. Its one
Faust actor only lets the offset pass finished records; `engine.calls` runs the user's function.
If that function does something that cannot be buffered, the actor takes over and runs it.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from contextvars import Context
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NoReturn, cast

import faust
from faust.agents.actor import AwaitableActor
from faust.exceptions import Skip
from faust.types import ChannelT, StreamT

from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.engine.adapter.detached_actor import DetachedActor
from onceflow.engine.adapter.repartition import forward_unchanged, readdress_key_header
from onceflow.engine.adapter.topic import Topic
from onceflow.engine.calls.call_pacing import CallPacer
from onceflow.engine.calls.finished_marks import FinishedMarks
from onceflow.engine.calls.key_order_runner import KeyOrderRunner
from onceflow.engine.calls.pending_record import KeyOrderedAgent
from onceflow.engine.clients.topic_creation import (
    PENDING_SUFFIX,
    REPARTITION_CONFIG,
    clear_declared_partition_counts,
)
from onceflow.engine.execution.original_topics import declare_original_topic, needs_topic_header
from onceflow.engine.execution.output_timestamp_policy import InheritedEventTime
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.stores.detached_partition import is_plain_table
from onceflow.engine.tables.table import Table
from onceflow.engine.topology.agent_inspection import (
    find_agent_connections,
    iter_stream_methods,
    unwrap_table,
)
from onceflow.engine.topology.code_hints import find_names, find_reachable_objects
from onceflow.errors import ConfigError, OutsideRecord, StaleAttempt
from onceflow.ids import PENDING_AGENT_SUFFIX
from onceflow.observe.diagnostic_kinds import DiagnosticKind

CALL_TIMEOUT_S: Final = 60
"""The default of ``call_timeout_s``. In key order, a longer ``record_timeout_s`` replaces it."""

_UNSUPPORTED_METHODS: Final = frozenset(
    {"take", "take_events", "take_with_timestamp", "noack", "noack_take", "batches"}
    | {"group_by", "through", "deduplicate"}
)


def shorten_agent_name(name: str) -> str:
    """Return an agent's name without its module, which workers may import under several names."""
    return re.sub(r"[^\w-]", "_", name.rpartition(".")[2], flags=re.ASCII)


def _name_pending_topic(agent: Any) -> str:
    return f"{agent.app.conf.id}-{shorten_agent_name(agent.name)}{PENDING_SUFFIX}"


class KeyOrder:
    """The pending topic of an agent, and the table that marks its finished records."""

    def __init__(self, agent: Any) -> None:
        app, self._agent, self.source = agent.app, agent, agent.channel
        self.is_sequential = False
        name = shorten_agent_name(agent.name)
        self.finished = Table[str, int](
            app,
            name=f"{name}-finished",
            key_type=str,
            beacon=app.tables.beacon,
            help="The pending records that have taken effect.",
        )
        app.tables.add(self.finished)
        names, runtime = [_name_pending_topic(agent)], get_runtime(app)
        self.topic = self.source.derive(topics=names, internal=True, config=REPARTITION_CONFIG)
        self.finished.fed_by = frozenset(names)
        self.finished.is_internal = True
        clear_declared_partition_counts(
            app, [*names, self.finished.changelog_topic], like=self.source.topics
        )
        runtime.context.topology.repartition_topics.update(names)
        declare_original_topic(self.source, names[0])
        runtime.graph.add_forwarding_edges(names, self.source.topics)
        self._declare_forwarder(names[0])

    def _declare_forwarder(self, target: str) -> None:
        agent = self._agent

        async def forward(stream: Any) -> None:
            async for event, stop in stream.parts(lambda event, stop: (stop, (event, stop))):
                await _copy_records(event, stop, target)

        own = find_agent_connections(agent, ())
        followed = [
            each
            for each in _list_tables(agent)
            if each.materialized_topics
            and not each.is_global
            and each.materialized_topics.isdisjoint([*own.reads, *own.sends])
        ]
        faust.App.agent(
            agent.app,
            self.source,
            name=agent.name + PENDING_AGENT_SUFFIX,
            error_policy=agent.policy,
            after=[*agent.after, *followed],
            wait=agent.wait_s,
        )(forward)

    def create_runner(self) -> KeyOrderRunner:
        agent, runtime = self._agent, get_runtime(self._agent.app)
        sinks = [*agent.participants, *agent.outbox_sinks]
        runtime.pending_effects.contention.key_ordered_agents.add(agent.name)
        marks = FinishedMarks(self.finished)
        runtime.pending_effects.marks.append(marks)
        self._runner = KeyOrderRunner(
            KeyOrderedAgent(agent.name, self.topic, marks, sinks),
            agent.concurrency,
            agent.call_timeout_s or max(CALL_TIMEOUT_S, runtime.context.settings.record_timeout_s),
            CallPacer(agent.rate_limit),
            partial(DetachedActor, agent),
            runtime.intake,
            runtime.calls,
            runtime.pending_effects,
        )
        return self._runner

    def fall_back(self, operation: str) -> NoReturn:
        """End a run that needs a transaction, and restart the agent as an ordinary one."""
        runtime = get_runtime(self._agent.app)
        if not self._runner.is_halted:
            self._runner.is_halted = True
            try:
                _check_no_rate_limit(self._agent, operation)
            except ConfigError as error:
                runtime.context.fail(error)
                raise
            _report_sequential(self._agent, operation)
            Context().run(runtime.inbox.spawn, runtime.epochs.abort_and_reprocess())
        message = f"Agent {self._agent.name} {operation}, so its record will be reprocessed."
        raise StaleAttempt(message)

    def attach(self, stream: Any) -> None:
        """Prepare the stream of a new Faust actor."""
        self._runner.agent.channel = stream.channel
        # A finished record is not decoded again; it may have been dead-lettered for its value.
        stream.channel.reading = lambda: (lambda value: value, lambda run: run.values)
        self.is_sequential = self._runner.is_halted
        if self.is_sequential:
            self._runner.retire()
            stream.prepend_processor(self._decode_unless_finished)

    def _decode_unless_finished(self, _: object) -> Any:
        event = cast("RecordEvent", current_record())
        if self._runner.agent.marks.try_remove(event.batch.run, event.index):
            raise Skip
        self._runner.decode_value(event)
        return event.value

    async def read_finished_records(self, stream: Any) -> None:
        async for event in stream.events():
            await self._runner.finish(event, stream.reader)


class KeyOrderMixin(faust.Agent):
    """The methods of Faust's agent that work differently with a pending topic."""

    key_order: KeyOrder | None = None

    def _declare_key_order(self: Any) -> None:
        is_keyed = self.in_order == "key" and self.ahead is None and self.key_order is None
        if is_keyed and (self.concurrency > 1 or self.rate_limit):
            self.key_order = declare_key_order(self)
            if self.key_order is not None:
                self.channel = self.key_order.topic
                self.after = ()
                self.declared_order = RecordOrder.ARRIVAL
                self.referenced_objects.objects.append(self.key_order.finished)

    @property
    def input(self) -> ChannelT:
        """Where records for this agent are sent. In key order, ``channel`` is a copy of it."""
        return self.channel if self.key_order is None else self.key_order.source

    async def send(self, **record: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride] - all are passed on
        target: Any = SimpleNamespace(channel=self.input, _create_req=self._create_req)
        return await faust.Agent.send(target, **record)

    async def _on_start_supervisor(self) -> None:
        if self.key_order is None:
            await super()._on_start_supervisor()
        else:
            self.supervisor.add(await self._start_one(index=0))
            await self.supervisor.start()

    def actor_from_stream(self, stream: StreamT | None, **options: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        if self.key_order is None or stream is not None:
            return super().actor_from_stream(stream, **options)
        stream = self.stream(options.get("channel"), concurrency_index=0)
        self.key_order.attach(stream)
        if self.key_order.is_sequential:
            return super().actor_from_stream(stream, **options)
        work = self.key_order.read_finished_records(stream)
        return AwaitableActor(self, stream, work, index=0, loop=self.loop, beacon=self.beacon)

    async def _prepare_actor(self, aref: Any, beacon: Any) -> Any:
        if self.key_order is not None and not self.key_order.is_sequential:
            # This actor does not run the function that yields.
            aref.actor_task = asyncio.create_task(self._execute_actor(aref, aref))
            self._actors.add(aref)
            return aref
        return await super()._prepare_actor(aref, beacon)

    def _check_reply_needs_no_commit(self, operation: str) -> None:
        if self.key_order is not None and current_record() is not None:
            raise OutsideRecord(
                f"{operation}() inside an agent would never get a reply: {self.name} runs in key "
                "order, so it gets the request only after a commit. Nothing was sent. Use send()."
            )


def declare_key_order(agent: Any) -> KeyOrder | None:
    """Set an agent up to run concurrently in key order, or else to run one record at a time."""
    if (obstacle := next(_iter_obstacles(agent), None)) is None:
        return KeyOrder(agent)
    _check_no_rate_limit(agent, obstacle)
    agent.concurrency, context = 1, get_runtime(agent.app).context
    context.declaration_checks.append(partial(_report_sequential, agent, obstacle))
    return None


def _check_no_rate_limit(agent: Any, obstacle: str) -> None:
    if agent.rate_limit is not None:
        raise ConfigError(
            f"Agent {agent.name} {obstacle}, so rate_limit= cannot apply to it. No data was lost. "
            "Move that to another agent, or remove rate_limit=. See "
            "'onceflow docs key-order#limits'."
        )


def _report_sequential(agent: Any, obstacle: str) -> None:
    get_runtime(agent.app).context.diagnostics.report(
        DiagnosticKind.CONCURRENCY_IGNORED,
        agent=agent.name,
        meaning=f"the agent {obstacle}, so it keeps key order by processing one record at a time. "
        "Like any ordinary agent, it has record_timeout_s",
    )


async def _copy_records(event: RecordEvent, stop: int, target: str) -> None:
    """Forward the records from ``event`` up to the index ``stop``, without decoding them."""
    run, start, sender = event.batch.run, event.index, get_runtime(event.app).sender
    if target not in sender.existing:
        await sender.topic_creator.ensure_topic(target)
    # The pending topic keeps its partition count if the input grows.
    number = run.number % sender.topic_creator.partition_counts[target]
    selection = event.channel.selection
    if run.headers is not None or selection is not None or needs_topic_header(event.app, target):
        for index in range(start, stop):
            if selection is not None and selection.excludes(run, index):
                continue
            each = RecordEvent(event.channel, event.batch, index, None)
            headers = readdress_key_header(each, target, keeps_keys=True) or None
            await forward_unchanged(each, target, run.keys[index], number, headers)
        return
    while start < stop:
        rest = slice(start, stop)
        keys, values, times_ms = run.keys[rest], run.values[rest], run.event_times[rest]
        start += sender.send_batch(target, keys, values, times_ms, number, InheritedEventTime)
        await asyncio.sleep(0)


def _list_tables(agent: Any) -> list[Any]:
    sources = get_runtime(agent.app).state_registry.list_state_sources()
    named = find_reachable_objects(agent.fun, sources) if agent.uses is None else agent.uses
    found = {each if isinstance(each, str) else id(unwrap_table(each)) for each in named}
    return [each for each in sources if id(each) in found or each.name in found]


def _may_ask(caller: Any, agent: Any) -> bool:
    return "ask" in find_names(caller.fun) and any(
        each is agent for each in find_reachable_objects(caller.fun, ())
    )


def _stays_concurrent(agent: Any, asked: tuple[Any, ...]) -> bool:
    """Return whether an agent with ``in_order="key"`` has a pending topic, or will get one."""
    if agent.key_order is not None or agent in asked:
        return True
    is_wanted = agent.concurrency > 1 or bool(agent.rate_limit)
    return is_wanted and not any(_iter_obstacles(agent, asked))


def _iter_obstacles(agent: Any, asked: tuple[Any, ...] = ()) -> Iterator[str]:
    """``asked`` has the agents whose own check has led here, which ends a cycle of requests."""
    source = agent.channel
    if not isinstance(source, Topic) or len(source.topics) != 1 or source.join_tables:
        yield "does not read exactly one topic"
    elif source.pattern:
        yield "reads a pattern"
    if agent.order is RecordOrder.TIME:
        yield 'has order="time"'
    if agent.isolated_partitions:
        yield "has isolated_partitions"
    yield from _iter_obstacles_in_app(agent, (*asked, agent))
    for table in _list_tables(agent):
        if not is_plain_table(table):
            yield f"uses {table.name}, which is not a plain table"
    for method in sorted(_UNSUPPORTED_METHODS.intersection(iter_stream_methods(agent.fun))):
        yield f"calls {method}()"


def _iter_obstacles_in_app(agent: Any, asked: tuple[Any, ...]) -> Iterator[str]:
    name = shorten_agent_name(agent.name)
    if f"{name}-finished" in agent.app.tables:
        yield f"has a name= for which the table {name}-finished already exists"
    for other in [each for each in agent.app.agents.values() if each is not agent]:
        is_keyed = other.in_order == "key" and other.ahead is None
        if is_keyed and shorten_agent_name(other.name) == name:
            yield f"has a name= that ends like that of {other.name}"
        # A commit would wait for the reply, and vice versa.
        if _may_ask(other, agent) and not (is_keyed and _stays_concurrent(other, asked)):
            yield f"answers ask() for {other.name}"
