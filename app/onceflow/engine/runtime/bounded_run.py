"""Ends a worker once all its input is read: bounded runs, as for backfills and tests.

`decisions.event_time.bounded_run` decides when that is. A record counts as read when any worker has
committed it, and when its rows are in the sinks. Then all windows, sessions and timers that are
left are closed.

Their results may go to topics that the application reads. Mostly the agents there only pass them
on, for example to sinks, and then everything can close at once. But a table that counts these
results, and closes windows as well, has to wait for them. `Counting` finds such tables, and
`ChainedTables` keeps their watermarks behind those of the tables that they wait for.

One worker closes all. Several would have to agree on each step, because windows close in the order
of event time over all partitions. So the others leave when all is read, and the first one restores
their state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from faust.types import AgentT, TopicT

from onceflow.decisions.event_time.bounded_run import (
    EACH_SECOND,
    Closing,
    Closings,
    ReadingOn,
    RunUntil,
)
from onceflow.decisions.event_time.grace_period import GraceWindows
from onceflow.decisions.event_time.watermarks import Feeds
from onceflow.engine.clients.end_offsets import LogEnds
from onceflow.engine.event_time.session_table import SessionPartition
from onceflow.engine.runtime.chained_tables import ChainedTables
from onceflow.engine.tables.aggregate import WindowedAggregate
from onceflow.engine.tables.join_table import JoinTable
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.topology.agent_inspection import topic_names
from onceflow.engine.topology.dataflow_graph import is_ours
from onceflow.environment import env
from onceflow.errors import OnceflowError, StandsStill
from onceflow.ids import Partition
from onceflow.kafka.offsets import Stability
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.runtime.wiring import Parts

log = EventLogger(__name__)

LOOK_S = 0.1
TELL_S = 5.0
STILL_S_MAX = 300.0
"""How long a bounded run goes on without any progress. A restart of brokers takes less."""

_FOLLOW_S_MAX = 10.0
"""How long it waits for event time in topics that the application fills, each some seconds behind
its sources. Without that, closing takes longer, and has the same results."""


class Counting:
    """The windows, sessions and timers in which the records of an application's topics count."""

    def __init__(self, runtime: Parts) -> None:
        self._runtime = runtime
        self._agents: Mapping[str, Any] = runtime.app.agents
        self._graph = runtime.graph
        self._readers: dict[str, set[str]] = {}

    def awaited(self, topics: Iterable[str]) -> dict[str, frozenset[Closings]]:
        """Return per topic when windows may close that count its records; only topics with some."""
        self._readers = defaultdict(set)
        for cursor in self._runtime.gate.cursors:
            for partition in cursor.done:
                self._readers[partition.topic].add(cursor.owner)
        found = {topic: self._closings(topic) for topic in topics}
        return {topic: closings for topic, closings in found.items() if closings}

    def _closings(self, topic: str) -> frozenset[Closings]:
        found: set[Closings] = set()
        waiting, seen = [topic], set[str]()
        while waiting:
            name = waiting.pop()
            if name in seen:
                continue
            seen.add(name)
            origins = self._graph.origins
            derived = [each for each, sources in origins.items() if name in sources]
            waiting += derived
            for owner in self._readers[name]:
                reached = self._graph.reached.get(owner)
                if reached is None or (
                    # It does not read the topic yet to which it sends the records on.
                    self._agents[owner].mentioned.has_derived_streams
                    and not (derived or name in origins)
                ):
                    return frozenset({EACH_SECOND})
                for each in reached:
                    waiting += _sent_to(each)
                    if not isinstance(each, TopicT | AgentT) and not self._is_private(each, owner):
                        found.add(_closings_of(each))
        return frozenset(found)

    def _is_private(self, table: Any, owner: str) -> bool:
        """Return whether only one agent, which reads one topic, can see the changes of a table."""
        if (
            table in self._runtime.state_registry.aggregates
            or table.follows_clock
            or table.closes_windows()
            or table.followed
            or any(
                table in (join.left, join.right)
                for join in self._runtime.state_registry.table_joins
            )
        ):
            return False
        others = [
            self._graph.reached[name]
            for name, agent in self._agents.items()
            if name != owner and not is_ours(agent.fun)
        ]
        topics = [topic for topic, owners in self._readers.items() if owner in owners]
        return len(topics) == 1 and not any(
            reached is None or any(each is table for each in reached)
            for reached in (self._graph.reached_by_callbacks, *others)
        )


def _sent_to(reached: Any) -> list[str]:
    """Return the topics to which records go through a topic, an agent or a table."""
    if isinstance(reached, TopicT | AgentT):
        return topic_names(reached.channel if isinstance(reached, AgentT) else reached)
    outputs = reached.outputs.values() if isinstance(reached, WindowedAggregate) else ()
    return [*[each.topic_name for each in outputs], *filter(None, [reached.late])]


def _closings_of(table: Any) -> Closings:
    """Return when windows may close that records open, however old they are."""
    if isinstance(table, WindowedAggregate):
        spec = table.spec
        is_fixed = spec.gap_ms is None and table.follows_clock
        return Closings(spec.due_ms(0), spec.step_ms) if is_fixed else EACH_SECOND
    if not isinstance(table.grace, GraceWindows):
        return EACH_SECOND
    return Closings(table.grace.due_ms(0.0), int(table.grace.windows.step_s) * 1000)


class BoundedRun:
    """Follows one worker to the end of its input."""

    def __init__(self, runtime: Parts) -> None:
        self.until = RunUntil.STOPPED
        self.is_over = False
        self._runtime = runtime
        self._ends = LogEnds(runtime.clients)
        self._place: object = None
        self._open = 0
        self._moved_s = self._told_s = env.monotonic()

    @property
    def is_cut_short(self) -> bool:
        """Whether the worker would end before that point."""
        return self.until is not RunUntil.STOPPED and not self.is_over

    async def reached(self) -> None:
        """Return when nothing is left to do."""
        self._runtime.context.is_bounded = True
        await self._read()
        # A standby must not advance its stream time: the records after the cutover would be late.
        may_close = (
            self._runtime.context.has_event_time and not self._runtime.context.succession.is_silent
        )
        if self.until is RunUntil.CLOSED and may_close:
            await self._close()
        while left := await self._left_in_sinks():
            await self._wait(left)
        self.is_over, self._runtime.context.is_bounded = True, False
        log.info(LogEvent.RUN_OVER)

    async def _read(self, topics: Collection[str] | None = None) -> None:
        """Return when all records and their results are read, or only those of ``topics``."""
        reading = ReadingOn()
        while True:
            ends = await self._asked_ends(topics)
            if reading.is_over(ends, self._runtime.produced):
                return
            while left := await self._left(ends):
                await self._wait(left)

    async def _asked_ends(self, topics: Collection[str] | None = None) -> Mapping[Partition, int]:
        while True:
            try:
                partitions = self._runtime.context.subscribed
                if topics is not None:
                    partitions = frozenset([each for each in partitions if each.topic in topics])
                if partitions:
                    return await self._runtime.clients.admin.end_offsets(partitions)
            except OnceflowError as error:
                self._runtime.context.trouble.note_or_raise(error)
            await self._wait({"worker startup": 1})

    async def _left(self, ends: Mapping[Partition, int]) -> dict[str, int]:
        """Return how many records are left to read, by name of their partition or join."""
        clients = self._runtime.clients
        try:
            committed = await clients.read_offsets(ends, Stability.LATEST)
            offsets = {p: at.offset for p, at in committed.items() if at.offset is not None}
            # Of this worker's records, only those that are in the stores as well.
            offsets |= self._runtime.inbox.machine.committed_offsets
            await self._ends.look(offsets)
            left = {
                f"{partition.topic}[{partition.number}]": end - at
                for partition, end in ends.items()
                if (at := self._ends.passed(partition, offsets.get(partition, 0))) < end
            }
            busy = [
                each.name for each in self._runtime.state_registry.table_joins if each.is_busy()
            ]
            return left | {f"join {name}": 1 for name in busy}
        except OnceflowError as error:
            self._runtime.context.trouble.note_or_raise(error)
            return {"Kafka is unavailable": 1}

    async def _left_in_sinks(self) -> dict[str, int]:
        """Return the sinks with rows left to write. Reading and closing do not wait for them."""
        runtime = self._runtime
        appliers = runtime.outbox_sinks.appliers.items()
        try:
            left = {f"sink {name}": 1 for name, each in appliers if not await each.is_drained()}
        except OnceflowError as error:
            runtime.context.trouble.note_or_raise(error)
            return {"Kafka is unavailable": 1}
        if runtime.inbox.machine.branch.is_left:
            left["prepared transactions in two-phase-commit sinks"] = 1
        return left

    async def _close(self) -> None:
        """Close everything, while this worker has all partitions from the beginning to the end."""
        is_whole = False
        while not is_whole:
            await self._wait_for_all_partitions()
            await self._read()  # records that came while other workers left
            await self._close_what_is_here()
            is_whole = not self._elsewhere()

    async def _wait_for_all_partitions(self) -> None:
        while elsewhere := self._elsewhere():
            await self._wait(
                {f"{p.topic}[{p.number}] owned by another worker": 1 for p in elsewhere}
            )

    def _elsewhere(self) -> frozenset[Partition]:
        """Return the partitions that other workers still have, or that are being taken over."""
        return (
            self._runtime.context.subscribed - self._runtime.inbox.machine.committed_offsets.keys()
        )

    async def _close_what_is_here(self) -> None:
        """Close all stored windows, then those that their results have filled, and so on.

        Results go only into later windows, so this comes to an end. Only a timer that sets itself
        again would not; it fires a few more times.
        """
        runtime, clocks = self._runtime, self._runtime.tasks.clocks
        # What is over by the records closes together; step by step it would take much longer.
        until_s, was_behind = env.monotonic() + _FOLLOW_S_MAX, False
        while clocks.dues(*clocks.timed()) and clocks.are_behind() and env.monotonic() < until_s:
            was_behind = True
            await self._wait({"watermarks of internal topics": 1})
        if was_behind:
            await self._read()
        is_fed, counting = self._has_receivers() or self._feeds_itself(), Counting(runtime)
        is_read = False
        for _ in range(
            2 * (1 + len(runtime.context.partition_counts) + len(runtime.state_registry.tables()))
        ):
            last = clocks.dues(*clocks.timed())
            if last is None:
                if is_read:
                    return
                await self._read()
            is_read = last is None
            last_ms = max(last.last_ms, self._last_session_ms()) if last else 0
            await self._wait_for_all_partitions()
            chained = ChainedTables(runtime.context, runtime.tasks.clocks, runtime.graph)
            while last and (dues := clocks.dues(*clocks.timed())) and dues.first_ms <= last_ms:
                own = runtime.context.partition_counts.keys()
                awaited = counting.awaited(own if is_fed else own - runtime.graph.origins.keys())
                closing = Closing(dues.last_ms, awaited, await self._limits_ms(chained, awaited))
                runtime.produced.clear()
                _stop_at_aggregates(closing, chained)
                clocks.closing = closing
                while any(at_ms <= closing.until_ms_of(f) for _, f, at_ms in chained.first_dues()):
                    await self._wait(self._unclosed(dues.last_ms))
                is_fed = is_fed or self._feeds_itself()
                if runtime.produced & awaited.keys():
                    await self._read(awaited)
        await self._read()

    async def _limits_ms(
        self, chained: ChainedTables, awaited: Collection[str]
    ) -> dict[Feeds, int]:
        """Process the results that are in flight; return how far downstream tables may advance.

        Windows may still be closing while the results are read, and each result may open a window
        in the next table of a chain. So the limits from before the last read apply as well.
        """
        if not chained.exist or not awaited:
            return {}
        runtime, before = self._runtime, dict[Feeds, int]()
        for _ in runtime.context.partition_counts:  # No chain has more topics.
            before = chained.limits_ms()
            runtime.produced.clear()
            await self._read(awaited)
            await self._wait_for_all_partitions()  # A missing upstream task would set no limit.
            if runtime.produced.isdisjoint(awaited):
                break
        after = chained.limits_ms()
        return before | {each: min(at_ms, before.get(each, at_ms)) for each, at_ms in after.items()}

    def _last_session_ms(self) -> int:
        """Return the time at which all sessions of the records that were read are over.

        A key may have many sessions, but only its first one is among the dues.
        """
        rests_ms = [
            part.rest_ms
            for table in self._runtime.state_registry.tables()
            for part in table.parts.values()
            if isinstance(part, SessionPartition)
        ]
        tasks = self._runtime.tasks.clocks.timed()
        clocks_ms = [at.clock_ms or 0 for task in tasks for at in task.clock.inputs.values()]
        return max(clocks_ms, default=0) + max(rests_ms, default=0)

    def _unclosed(self, last_ms: int) -> dict[str, int]:
        """Return how many entries are left to close, counted when this was last logged."""
        if not self._open or env.monotonic() - self._told_s > TELL_S:
            self._open = sum(
                sum(1 for _ in part.store.scan_keys(table.name, None, part.horizon(last_ms)))
                for table in self._runtime.state_registry.sources()
                if table.follows_clock and table.closes_windows()
                for part in table.parts.values()
            )
        return {"open windows, sessions and timers": self._open}

    def _has_receivers(self) -> bool:
        """Return whether results of one table may count in another, which must then close later.

        Whether they do is known only when they come: the first windows may have no results.
        """
        runtime = self._runtime
        tables = [
            each
            for each in runtime.state_registry.sources()
            if each.follows_clock and not isinstance(each, VersionedTable)
        ]
        of_joins = {id(each.alone) for each in tables if isinstance(each, JoinTable)}
        return len([each for each in tables if id(each) not in of_joins]) > 1

    def _feeds_itself(self) -> bool:
        """Return whether the app has sent to a topic that it reads, other than for ``group_by``."""
        runtime = self._runtime
        return bool(
            runtime.produced
            & runtime.context.partition_counts.keys() - runtime.graph.origins.keys()
        )

    async def _wait(self, left: Mapping[str, int]) -> None:
        """Wait a moment. Log at intervals what is left, and give up if that does not change."""
        runtime, now_s = self._runtime, env.monotonic()
        offsets = sum(runtime.inbox.machine.committed_offsets.values())
        place = dict(left), offsets, runtime.stores.restored, runtime.inbox.commits
        if place != self._place:
            self._place, self._moved_s = place, now_s
        shown = ", ".join(f"{name}: {count}" for name, count in sorted(left.items())[:5])
        if now_s - self._told_s > TELL_S:
            self._told_s = now_s
            log.info(LogEvent.RUN_GOES_ON, left=sum(left.values()), of=shown)
        if now_s - self._moved_s > STILL_S_MAX:
            cause = runtime.context.trouble.last()
            raise StandsStill(
                f"The bounded run cannot finish: it has made no progress for {STILL_S_MAX:.0f} s. "
                f"Waiting for: {shown}. Last error: {cause or 'none'}. The work done so far is "
                "committed. Check that all partitions have a leader and that no other worker of "
                "the application is running, then restart the run; it resumes where it stopped. "
                "See app/docs/backfills.md."
            )
        await asyncio.sleep(LOOK_S)


def _stop_at_aggregates(closing: Closing, chained: ChainedTables) -> None:
    """Let a step end after the first results that an aggregate sends to an awaited topic.

    Aggregates send all results together when the epoch ends, too late to shorten the step.
    """
    for table, feeds, first_ms in chained.first_dues():
        if isinstance(table, WindowedAggregate) and first_ms <= closing.until_ms_of(feeds):
            closing.called(first_ms, [e for e in closing.awaited if table.sends_results_to({e})])
