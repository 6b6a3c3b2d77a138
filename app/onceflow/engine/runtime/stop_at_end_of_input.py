"""Implements bounded runs: a worker processes all existing input and then exits.

Bounded runs are used for backfills and tests. `decisions.event_time.end_of_input` decides
when the input is exhausted. A record counts as processed once a worker has committed it
and its rows are in the sinks. At the end of the input, the remaining windows, sessions
and timers are closed; `watermarks.final_due_times` says which.

The results of these windows may go to topics that the application reads. If agents only
forward the results, for example to sinks, all windows can close together. But a second
windowed table may aggregate the results. Its windows must then stay open until the
results arrive. `DownstreamWindowFinder` finds such tables, and
`DownstreamWatermarkLimiter` holds their watermarks back.

Windows close in event-time order across all partitions, so several workers would have to
agree on each step. To avoid that, a single worker closes all windows. The other workers
exit once all input is read. The remaining worker takes over their partitions and restores
their state.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.event_time.end_of_input import (
    EACH_SECOND,
    BoundedRunTracker,
    DueTimeRange,
    WindowClosingSchedule,
    WindowClosingTargetWatermark,
    WorkerExitCondition,
)
from onceflow.decisions.event_time.watermarks import FeedingTopics
from onceflow.engine.clients.unread_record_detection import EndOffsetTracker
from onceflow.engine.event_time.session_table import SessionTablePartition
from onceflow.engine.event_time.ttl_cutoff import get_ttl_ms
from onceflow.engine.runtime.final_lists import FinalListReleaser
from onceflow.engine.runtime.final_window_close_order import DownstreamWatermarkLimiter
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.watermarks.window_timing_settings import get_closing_grid
from onceflow.environment import env
from onceflow.errors import OnceflowError, StandsStill
from onceflow.ids import Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.runtime.run_dead_letters import RunDeadLetters
    from onceflow.engine.stores.store_manager import StoreManager
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

log = EventLogger(__name__)

POLL_S = 0.1
LOG_INTERVAL_S = 5.0
STALL_TIMEOUT_S = 300.0
"""How many seconds a bounded run may make no progress before it fails.

The timeout is longer than a broker restart takes.
"""

_MARKER_WAIT_S = 10.0
"""The wait for a commit past transaction markers, after any restore. No result depends on it."""

_WATERMARK_WAIT_S = 10.0
"""How many seconds a bounded run waits for the watermarks of internal topics to catch up.

These watermarks lag a few seconds behind the input. Once they have caught up, the windows
that the input has already passed close together, which is much faster than closing them
step by step. The wait does not change the results.
"""


@dataclass(eq=False, kw_only=True)
class DownstreamWindowFinder:
    """Finds the windows, sessions and timers that a topic's records may update.

    It follows the records through agents and intermediate topics.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    graph: DataflowGraph
    get_cursors: Callable[[Partition], list[SubscriptionCursor]]

    def __post_init__(self) -> None:
        self._readers: dict[str, set[str]] = {}

    def find_closing_schedules(
        self, topics: Iterable[str]
    ) -> dict[str, frozenset[WindowClosingSchedule]]:
        """Return ``{topic: closing schedules of the windows that the topic feeds}``.

        A schedule gives the event times at which windows may close, such as every full minute.
        A topic is left out if its records reach no window.
        """
        self._readers = defaultdict(set)
        for partition in self.context.topology.subscribed_partitions:
            # The graph lacks streams that had no record, and a revoked partition has no cursors.
            known = self.graph.flow.get_processors(Access.READS, partition.topic)
            self._readers[partition.topic].update(
                [each.removeprefix(AGENT) for each in known if each.startswith(AGENT)],
                [each.owner for each in self.get_cursors(partition)],
            )
        found = {topic: self._collect_schedules(topic) for topic in topics}
        return {topic: closings for topic, closings in found.items() if closings}

    def _collect_schedules(self, topic: str) -> frozenset[WindowClosingSchedule]:
        found: set[WindowClosingSchedule] = set()
        waiting, seen, flow = [topic], set[str](), self.graph.flow
        tables = {each.name: each for each in self.state_registry.list_state_sources()}
        while waiting:
            name = waiting.pop()
            if name in seen:
                continue
            seen.add(name)
            waiting += [each for each, sources in self.graph.origins.items() if name in sources]
            for owner in self._readers[name]:
                if not owner:
                    return frozenset({EACH_SECOND})
                waiting += flow.get_targets(AGENT + owner, Access.SENDS)
                for table in [tables[e] for e in flow.get_targets(AGENT + owner, Access.USES)]:
                    waiting += _get_output_topics(table)
                    if not self._is_used_by_single_agent(table, owner):
                        found.update(_list_closing_schedules(table))
        return frozenset(found)

    def _is_used_by_single_agent(self, table: StoredTable | WindowedAggregate, owner: str) -> bool:
        """Return whether ``table`` is used only by the agent ``owner``, for a single topic.

        The result is False if ``owner`` reads several topics. It is also False if the engine
        itself uses the table, as it does in these cases:

        - The table is an aggregate, a materialized table, or a side of a table join.
        - The table depends on the watermark, or has a window callback.
        """
        if (
            table in self.state_registry.aggregates
            or table.follows_clock
            or table.closes_windows()
            or table.materialized_topics
            or any(table in (join.left, join.right) for join in self.state_registry.table_joins)
        ):
            return False
        topics = [topic for topic, owners in self._readers.items() if owner in owners]
        return len(topics) == len(self.graph.flow.get_processors(Access.USES, table.name)) == 1


def _get_output_topics(table: StoredTable | WindowedAggregate) -> list[str]:
    """Return a table's topic for late records, and an aggregate's topics for results."""
    outputs = table.outputs.values() if isinstance(table, WindowedAggregate) else ()
    return [*[each.topic_name for each in outputs], *filter(None, [table.late])]


def _list_closing_schedules(table: StoredTable | WindowedAggregate) -> list[WindowClosingSchedule]:
    """Return the event times at which a table's windows can close.

    Tumbling, hopping and calendar windows with a grace period close at the ends of their grid.
    All other tables, such as those with session windows, get the schedule `EACH_SECOND`.
    """
    grids = [get_closing_grid(table, number) for number in (None, *table.parts)]
    return [WindowClosingSchedule(table.callback_delay_ms, e) if e else EACH_SECOND for e in grids]


@dataclass(eq=False, kw_only=True)
class BoundedRunDriver:
    """Drives a bounded run, until all input is processed and the due windows are closed.

    Fields:
        produced: the topics that the worker has recently written to. `StatusCollector` adds to this
            shared set.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    graph: DataflowGraph
    clients: KafkaClients
    get_cursors: Callable[[Partition], list[SubscriptionCursor]]
    lists: FinalListReleaser
    inbox: CommitEventInbox
    stores: StoreManager
    tasks: TaskManager
    outbox_sinks: OutboxSinks
    produced: set[str]
    may_inherit_prepared_txns: Callable[[], bool]
    has_unstored_facts: Callable[[], bool]
    get_paused_agents: Callable[[], Collection[str]]

    def __post_init__(self) -> None:
        self.until = WorkerExitCondition.STOPPED
        self.is_over = False
        self.dead_letters: RunDeadLetters | None = None
        """The dead letters to check at the end, if this worker decides the run's exit code."""
        self.has_dead_letters = False
        self._ends = EndOffsetTracker(self.clients)
        self._offsets: dict[Partition, int] = {}
        """The group's committed offsets, as `_count_unread_records` has last read them."""
        self._last_progress: object = None
        self._open_windows = 0
        self._progressed_s = self._logged_s = env.monotonic()

    @property
    def has_failed(self) -> bool:
        """Whether the worker must exit with code 1."""
        return self.is_unfinished or self.has_dead_letters

    @property
    def is_unfinished(self) -> bool:
        """Whether this is a bounded run that has not finished yet."""
        return self.until is not WorkerExitCondition.STOPPED and not self.is_over

    async def run_to_end(self) -> None:
        """Wait until all input is processed, windows are closed and sinks are written."""
        self.context.is_bounded = True
        await self._wait_until_input_is_read()
        # A standby must not advance its stream time: the records after the cutover would be late.
        may_close = (
            self.context.topology.has_event_time and not self.context.upgrade_policy.is_shadow
        )
        if self.until.closes_windows and may_close:
            await self._close_all_windows()
        while left := await self._find_pending_sinks():
            await self._wait_for_progress(left)
        while self.has_unstored_facts():
            await self._wait_for_progress({"the first claim after an upgrade": 1})
        await self._wait_until_markers_are_passed()
        await self._check_dead_letters()
        self.is_over, self.context.is_bounded = True, False
        log.info(LogEvent.RUN_OVER)

    async def _check_dead_letters(self) -> None:
        if self.dead_letters is not None and not self.has_dead_letters:
            self.has_dead_letters = await self.dead_letters.report_unaccepted()

    def _find_due_times(self) -> DueTimeRange | None:
        watermarks = self.tasks.watermarks
        return watermarks.final.due_time_range(*watermarks.tasks_with_watermarks())

    def _report_open_tables(self) -> None:
        watermarks = self.tasks.watermarks
        if not (found := watermarks.final.find_open_tables(watermarks.tasks_with_watermarks())):
            return
        times = {name: datetime.fromtimestamp(at_ms // 1000, UTC) for name, at_ms in found.items()}
        option = ". If no more records will arrive, pass --close-all"
        log.info(
            LogEvent.RUN_LEFT_OPEN,
            tables=", ".join(f"{e} (next due {at.isoformat()})" for e, at in sorted(times.items())),
            meaning="these tables have windows, sessions, timers or unmatched records that are not "
            "due yet, so later records may still change their results",
            action="run the application again after these times"
            + (option if self.until is WorkerExitCondition.PRESENT else ""),
        )

    async def _wait_until_input_is_read(self, topics: Collection[str] | None = None) -> None:
        """Wait until all input is processed, including records that the app sends to itself.

        If ``topics`` is given, wait only for these topics.
        """
        reading = BoundedRunTracker()
        while True:
            ends = await self._fetch_end_offsets(topics)
            if reading.is_complete(ends, self.produced):
                return
            while left := await self._count_unread_records(ends):
                self.lists.release_at_end(ends)
                await self._wait_for_progress(left)

    async def _wait_until_markers_are_passed(self) -> None:
        """Let the workers commit their offsets past trailing markers and aborted records.

        Once retention has deleted them, the next run would take them for lost records. A run
        without new records gets here before the worker has claimed its partitions.
        """
        restored, until_s = self.stores.restored, env.monotonic() + _MARKER_WAIT_S
        while topics := self._find_topics_with_trailing_markers():
            if restored != self.stores.restored:
                restored, until_s = self.stores.restored, env.monotonic() + _MARKER_WAIT_S
            elif env.monotonic() >= until_s:
                log.warning(
                    LogEvent.MARKERS_NOT_PASSED,
                    topics=", ".join(sorted(topics)),
                    meaning="all results are committed, but the offsets of these topics precede "
                    "transaction markers or aborted records. If retention deletes those, the next "
                    "run takes them for lost records and exits with code 4",
                    action="run the application again within the topics' retention",
                )
                return
            await self._wait_for_progress({"transaction markers": 1})
            await self._count_unread_records(self._offsets)

    def _find_topics_with_trailing_markers(self) -> set[str]:
        return {
            partition.topic
            for partition, at in self._offsets.items()
            if at < (end := self._ends.skip_offsets_without_records(partition, at))
            and partition.topic not in self.context.topology.repartition_topics
            and self.context.upgrade.can_process(partition, end - 1)
        }

    async def _fetch_end_offsets(
        self, topics: Collection[str] | None = None
    ) -> Mapping[Partition, int]:
        while True:
            try:
                partitions = self.context.topology.subscribed_partitions
                if topics is not None:
                    partitions = frozenset([each for each in partitions if each.topic in topics])
                if partitions and not self.context.topology.awaited_agents:
                    return await self.clients.admin.fetch_end_offsets(partitions)
            except OnceflowError as error:
                self.context.transient_errors.record_or_raise(error)
            await self._wait_for_progress({"worker startup": 1})

    async def _count_unread_records(self, ends: Mapping[Partition, int]) -> dict[str, int]:
        """Return the work that remains before the offsets ``ends``; empty if there is none.

        For example, ``{"orders[0]": 12, "join totals": 1}`` means that one partition has 12 unread
        records, and that a join has unsent results. The number for a join is always 1. If Kafka
        does not respond, the result is ``{"Kafka is unavailable": 1}``.
        """
        clients, counts = self.clients, self.context.topology.partition_counts
        if self.context.topology.patterns:  # A topic may have been deleted.
            ends = {each: end for each, end in ends.items() if each.topic in counts}
            self._offsets = {each: at for each, at in self._offsets.items() if each.topic in counts}
        try:
            committed = await clients.read_offsets(ends, OffsetReadConsistency.LATEST)
            offsets = {p: at.offset for p, at in committed.items() if at.offset is not None}
            # For this worker's partitions, count only offsets already applied to the stores.
            offsets |= self.inbox.machine.committed_offsets
            self._offsets |= offsets
            # Looking for records takes a new consumer, so leave out those that the worker has.
            inputs, own = (
                self.tasks.watermarks.progress.inputs,
                self.inbox.machine.committed_offsets,
            )
            busy = {p for p, at in own.items() if p in inputs and inputs[p].progress.reached > at}
            if unsure := {p: at for p, at in offsets.items() if p not in busy}:
                await self._ends.fetch_end_offsets(unsure)
            left = {
                f"{partition.topic}[{partition.number}]": end - at
                for partition, end in ends.items()
                if (
                    at := self._ends.skip_offsets_without_records(
                        partition, offsets.get(partition, 0)
                    )
                )
                < end
            }
            joins = [
                each.name for each in self.state_registry.table_joins if each.has_pending_output()
            ]
            left |= {f"earlier records of {each.topic}": 1 for each in inputs.backfilling}
            return left | {f"join {name}": 1 for name in joins}
        except OnceflowError as error:
            self.context.transient_errors.record_or_raise(error)
            return {"Kafka is unavailable": 1}

    async def _find_pending_sinks(self) -> dict[str, int]:
        """Return the sink work that a bounded run must wait for before it exits.

        The result is empty once all rows are written. Each key describes some pending work,
        such as ``"sink orders"``. Each value is 1, because `_wait_for_progress` expects
        counts.
        """
        try:
            left = {f"sink {name}": 1 for name in await self.outbox_sinks.list_undelivered()}
        except OnceflowError as error:
            self.context.transient_errors.record_or_raise(error)
            return {"Kafka or a sink is unavailable": 1}
        if self.inbox.machine.branch.is_pending or self.may_inherit_prepared_txns():
            left["prepared transactions in two-phase-commit sinks"] = 1
        return left

    async def _close_all_windows(self) -> None:
        """Close the windows that are still open at the end of a bounded run.

        This worker first waits until the other workers have left and it owns all partitions.
        If it no longer owns all partitions after closing the windows, it starts again. After a dead
        letter, the windows stay open for its replay.
        """
        is_whole = False
        while not is_whole:
            await self._wait_for_all_partitions()
            # Records that are produced from now on may remain unread, however long closing takes.
            now_ms = self.context.mode.clock.wall_ms()
            is_limited = self.until is WorkerExitCondition.PRESENT
            self.tasks.watermarks.final.present_ms = now_ms if is_limited else None
            await self._wait_until_input_is_read()  # records that came while other workers left
            await self._check_dead_letters()
            if self.has_dead_letters:
                return
            await self._wait_for_ttl_expiry()
            await self._close_local_windows()
            await self._wait_for_ttl_expiry()  # Closing the windows has advanced the watermarks.
            is_whole = not self._find_unowned_partitions()
        self._report_open_tables()

    async def _wait_for_ttl_expiry(self) -> None:
        """Wait until tables with an event-time TTL have deleted their expired entries.

        If the expiry writes records to the application's own input topics, wait until those are
        processed too. This method does not advance the watermark, so entries that have not expired
        yet remain.
        """
        tables = [
            each
            for each in self.state_registry.list_tables()
            if each.follows_clock and each.kind.ttl_ms is not None
        ]
        watermarks, until_s = self.tasks.watermarks, env.monotonic() + _WATERMARK_WAIT_S
        has_waited = False
        while tables:
            parts = [part for table in tables for part in table.parts.values()]
            if any(part.expiry.backlog for part in parts):
                await self._wait_for_progress({"expired table entries": 1})
            elif watermarks.is_propagation_pending() and env.monotonic() < until_s:
                await self._wait_for_progress({"watermarks of internal topics": 1})
            elif has_waited:
                await self._wait_until_input_is_read()
                has_waited = False
                continue
            else:
                return
            has_waited = True

    async def _wait_for_all_partitions(self) -> None:
        while unowned := self._find_unowned_partitions():
            await self._wait_for_progress(
                {f"{p.topic}[{p.number}] owned by another worker": 1 for p in unowned}
            )

    def _find_unowned_partitions(self) -> frozenset[Partition]:
        """Return the subscribed partitions that this worker has not taken over yet."""
        return (
            self.context.topology.subscribed_partitions
            - self.inbox.machine.committed_offsets.keys()
        )

    async def _close_local_windows(self) -> None:
        """Close this worker's due windows at the end of a bounded run.

        The result of a closed window may open another window, which is closed too. A timer that
        keeps rescheduling itself fires only a limited number of times.
        """
        watermarks = self.tasks.watermarks
        # Windows that the input has passed close together; stepwise would take much longer.
        until_s, was_behind = env.monotonic() + _WATERMARK_WAIT_S, False
        while (
            self._find_due_times()
            and watermarks.is_propagation_pending()
            and env.monotonic() < until_s
        ):
            was_behind = True
            await self._wait_for_progress({"watermarks of internal topics": 1})
        if was_behind:
            await self._wait_until_input_is_read()
        has_feedback = self._may_have_chained_tables() or self._has_feedback_topic()
        downstream = DownstreamWindowFinder(
            context=self.context,
            state_registry=self.state_registry,
            graph=self.graph,
            get_cursors=self.get_cursors,
        )
        is_read = False
        # A result can go only into a later window, so windows eventually run out. The limit on
        # rounds is for timers that keep rescheduling themselves.
        for _ in range(
            2
            * (
                1
                + len(self.context.topology.partition_counts)
                + len(self.state_registry.list_tables())
            )
        ):
            last = self._find_due_times()
            if last is None:
                if is_read:
                    return
                await self._wait_until_input_is_read()
            is_read = last is None
            last_ms = max(last.last_ms, self._last_session_end_ms()) if last else 0
            await self._wait_for_all_partitions()
            while last and not watermarks.stages.is_known:
                await self._wait_for_progress({"the first transaction": 1})
            while last and (due_range := self._find_due_times()) and due_range.first_ms <= last_ms:
                flow, own = self.graph.flow, self.context.topology.partition_counts.keys()
                chained = DownstreamWatermarkLimiter(self.context, watermarks, self.graph)
                awaited = downstream.find_closing_schedules(
                    own if has_feedback else own - self.graph.origins.keys()
                )
                closing = WindowClosingTargetWatermark(
                    due_range.last_ms,
                    awaited,
                    await self._drain_and_get_watermark_limits(chained, awaited),
                )
                self.produced.clear()
                _limit_closing_to_first_results(closing, chained)
                # A new edge withdraws the target, whose limits may then be too high.
                watermarks.closing = closing if flow.links == self.graph.flow.links else None
                while watermarks.closing is closing and any(
                    at_ms <= closing.get_watermark_limit_ms(f)
                    for _, f, at_ms in chained.iter_first_due_times()
                ):
                    await self._wait_for_progress(self._count_open_windows(due_range.last_ms))
                has_feedback = has_feedback or self._has_feedback_topic()
                if self.produced & awaited.keys():
                    await self._wait_until_input_is_read(awaited)
        await self._wait_until_input_is_read()

    async def _drain_and_get_watermark_limits(
        self, chained: DownstreamWatermarkLimiter, awaited: Collection[str]
    ) -> dict[FeedingTopics, int]:
        """Wait until emitted window results are processed, then return the watermark limits.

        One table's window results can reach a downstream table through a topic. The downstream
        table's watermark needs a limit, so that its windows stay open for results that are
        still to come.

        Args:
            chained: Computes the limits.
            awaited: The topics that carry the results.

        Returns:
            Each downstream table's limit in milliseconds, keyed by that table's input topics.
        """
        if not chained.has_downstream_tables or not awaited:
            return {}
        before = dict[FeedingTopics, int]()
        for _ in self.context.topology.partition_counts:  # No chain has more topics.
            before = chained.compute_watermark_limits_ms()
            self.produced.clear()
            await self._wait_until_input_is_read(awaited)
            await self._wait_for_all_partitions()  # A missing upstream task would set no limit.
            if self.produced.isdisjoint(awaited):
                break
        # More windows may have closed during the wait, and their results may open downstream
        # windows. So use the lower of the limits from before and after the wait.
        after = chained.compute_watermark_limits_ms()
        return before | {each: min(at_ms, before.get(each, at_ms)) for each, at_ms in after.items()}

    def _last_session_end_ms(self) -> int:
        """Return a watermark high enough to close every session of the input read so far.

        The result is the highest input watermark, plus the longest delay between a session's last
        record and its closing. The exact time cannot be looked up in the timer index. A key may
        have several sessions, and the index lists only the first.
        """
        delays_ms = [
            part.close_delay_ms
            for table in self.state_registry.list_tables()
            for part in table.parts.values()
            if isinstance(part, SessionTablePartition)
        ]
        tasks = self.tasks.watermarks.tasks_with_watermarks()
        watermarks_ms = [
            at.watermark_ms or 0 for task in tasks for at in task.watermarks.inputs.values()
        ]
        return max(watermarks_ms, default=0) + max(delays_ms, default=0)

    def _count_open_windows(self, last_ms: int) -> dict[str, int]:
        """Count the windows, sessions and timers due by ``last_ms``, for the progress log.

        The result has one item: ``{"open windows, sessions and timers": count}``. Counting
        scans the state stores, so it happens only when a log line is due.
        """
        if env.monotonic() - self._logged_s > LOG_INTERVAL_S:
            self._open_windows = sum(
                sum(1 for _ in part.store.scan_keys(table.name, None, part.horizon_key(last_ms)))
                for table in self.state_registry.list_state_sources()
                if table.follows_clock and table.closes_windows() and get_ttl_ms(table) is None
                for part in table.parts.values()
            )
        return {"open windows, sessions and timers": self._open_windows}

    def _may_have_chained_tables(self) -> bool:
        """Return whether the results of one event-time table might feed another such table.

        For example, closed one-minute windows may be aggregated into one-hour windows. The answer
        is a cautious guess: it is True whenever the application has several such tables.
        """
        tables = [
            each
            for each in self.state_registry.list_state_sources()
            if each.follows_clock and not isinstance(each, VersionedTable)
        ]
        of_joins = {
            id(each.unmatched_timers) for each in tables if isinstance(each, StreamJoinBufferTable)
        }
        # A conservative guess: a real dependency shows only when results arrive, and the first
        # windows may have no results.
        return len([each for each in tables if id(each) not in of_joins]) > 1

    def _has_feedback_topic(self) -> bool:
        """Return whether the application has sent records to one of its own input topics.

        Repartition topics do not count.
        """
        return bool(
            self.produced
            & self.context.topology.partition_counts.keys() - self.graph.origins.keys()
        )

    async def _wait_for_progress(self, left: Mapping[str, int]) -> None:
        """Sleep briefly while the bounded run still has work left.

        ``left`` maps each thing that the run is waiting for to the amount that remains. It is
        logged at intervals. Raise `StandsStill` if the run has made no progress for
        `STALL_TIMEOUT_S`.
        """
        self.lists.release_if_blocking(left)
        now_s = env.monotonic()
        offsets = sum(self.inbox.machine.committed_offsets.values())
        offsets += sum(sum(each.read_to.values()) for each in self.outbox_sinks.appliers.values())
        progress = dict(left), offsets, self.stores.restored, self.inbox.commits
        if progress != self._last_progress:
            self._last_progress, self._progressed_s = progress, now_s
        summary = ", ".join(f"{name}: {count}" for name, count in sorted(left.items())[:5])
        if paused := ", ".join(sorted(self.get_paused_agents())):
            summary += f" (paused agents: {paused}; use 'onceflow agent resume MODULE:APP AGENT')"
        if now_s - self._logged_s > LOG_INTERVAL_S:
            self._logged_s = now_s
            log.info(LogEvent.RUN_GOES_ON, left=sum(left.values()), of=summary)
        if now_s - self._progressed_s > STALL_TIMEOUT_S:
            cause = self.context.transient_errors.get_recent_error()
            raise StandsStill(
                f"The bounded run cannot finish: it has made no progress for {STALL_TIMEOUT_S:.0f} "
                f"s. Waiting for: {summary}. Last error: {cause or 'none'}. The work done so far "
                "is committed. Check that all partitions have a leader and that no other worker of "
                "the application is running, then restart the run; it resumes where it stopped. "
                "See 'onceflow docs backfills'."
            )
        await asyncio.sleep(self.context.mode.progress_poll_s or POLL_S)


def _limit_closing_to_first_results(
    closing: WindowClosingTargetWatermark, chained: DownstreamWatermarkLimiter
) -> None:
    """Lower the target watermark, so that downstream windows wait for an aggregate's results.

    At the end of a bounded run, the watermark advances in steps to close the remaining windows.
    ``closing`` is the target of the current step. If that step closes a window of a
    `WindowedAggregate`, the results may flow through a topic into further windows. The step must
    end before those downstream windows close.
    """
    for table, feeds, first_ms in chained.iter_first_due_times():
        if isinstance(table, WindowedAggregate) and first_ms <= closing.get_watermark_limit_ms(
            feeds
        ):
            # Set the limit in advance. An aggregate sends its results at the end of a transaction,
            # when the watermark has already advanced.
            closing.limit_after_callback(
                first_ms, [e for e in closing.awaited if table.sends_results_to({e})]
            )
