"""Computes a worker's watermarks before each commit, and commits them with the offsets.

Watermarks are kept per *task*: one partition number across co-partitioned topics. They are needed
only if the application uses event time, for example for windows with ``grace`` or for timers.
`decisions.event_time.watermarks` has the rules.

The watermarks of the previous transaction decide which records are late. The new watermarks decide
which windows close. Each table uses the watermark of the topics that feed it, according to
`topology.dataflow_graph`, less its `WatermarkHold`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, KeysView, Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING, cast

from msgspec import structs

from onceflow.decisions.commit.offset_metadata_codec import MarkerWatermark, OffsetBackupRecord
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.decisions.event_time.end_of_input import WindowClosingTargetWatermark
from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    FeedingTopics,
    InputWatermark,
    PartitionIdleTimeout,
    Progress,
    UpstreamWatermarkProgress,
    WatermarkState,
    max_ignoring_none,
    min_watermark,
)
from onceflow.decisions.upgrade.cutover import WindowClosingProgress
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded, EpochListener
from onceflow.engine.execution.uncommitted_records import MaxEventTimeScanner
from onceflow.engine.stores.state_source import StateSource
from onceflow.engine.stores.watermark_floors import WatermarkFloors
from onceflow.engine.watermarks.chained_stages import ChainedStages
from onceflow.engine.watermarks.commit_scope import CommitScope
from onceflow.engine.watermarks.fed_tables import FedTable, FedTableCache
from onceflow.engine.watermarks.final_due_times import FinalDueTimes
from onceflow.engine.watermarks.history_readers import iter_reader_times_ms
from onceflow.engine.watermarks.idle_mode import IDLE_PROPAGATION_MS, IdleMode
from onceflow.engine.watermarks.idle_timeout import get_inherited_idle_timeout
from onceflow.engine.watermarks.late_record_warnings import LateRecordWarner
from onceflow.engine.watermarks.merged_backlogs import hold_idle_inputs_for_merges
from onceflow.engine.watermarks.per_record_watermarks import UNKNOWN_MS
from onceflow.engine.watermarks.stage_waits import (
    derive_table_watermark_ms,
    find_topics_ahead_of_results,
    wait_for_idle_writers,
)
from onceflow.engine.watermarks.watermark_lag_warning import WaitingTable, WatermarkLagWarner
from onceflow.engine.watermarks.window_timing_settings import get_closing_grid, get_window_timing
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.observe import metric_definitions

if TYPE_CHECKING:
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.execution.record_event import RecordEvent
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.stores.window_expiry import ExpiringPartition
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView
    from onceflow.engine.watermarks.upstream_watermarks import UpstreamWatermarks
    from onceflow.ids import Offset

TableAtWatermark = tuple[StateSource, "ExpiringPartition", int | None]
"""An event-time table, its partition in a task, and the table's watermark there."""

_IDLE_COMMIT_INTERVAL_MS = 60_000
"""How often the watermarks of idle partitions are committed while windows are open.

An idle partition's watermark advances with the wall clock. After a crash, the watermark
restarts from its last committed value. A window may then close up to one interval later.
"""

_HELD_STEP_MS = 3_000
"""How much of a partition's highest event time a crash may lose while its watermark is held."""

_PROPAGATION_INTERVAL_MS = 1_000
"""How often to commit watermarks for idle partitions that feed an internal topic.

An internal topic, such as a repartition topic, derives its watermark from the committed
watermarks of its source topics. So its watermark advances only after such a commit.
"""


@dataclass(slots=True)
class _StreamTime:
    """The highest event time that one subscription has read so far in one input partition."""

    scanner: MaxEventTimeScanner | None
    time_ms: int
    offset: int = 0


class TaskWatermarks(EpochListener):
    """Tracks the watermarks of the partitions that this worker owns.

    Watermarks are kept per *task*: one partition number across co-partitioned topics.

    Fields:
        tasks: This worker's tasks, in the order in which their windows are closed.
        progress: The tracker that reports which partitions have been read to the end.
        closing: The watermarks up to which a bounded run closes its remaining windows after it has
            read all input. None before that.
    """

    def __init__(
        self,
        context: WorkerContext,
        state: EventTimeStateView,
        graph: DataflowGraph,
        upstream: UpstreamWatermarks,
        progress: ReadProgress,
        tasks: OpenTasks,
        backup: OffsetBackup,
        inbox: CommitEventInbox,
    ) -> None:
        self.tasks = tasks
        self.progress = progress
        self.closing: WindowClosingTargetWatermark | None = None
        self.final = FinalDueTimes(self)
        self.context = context
        self._state = state
        self._graph = graph
        self.upstream = upstream
        self.idle = IdleMode(context, self, backup, inbox)
        self.scope = CommitScope(context, state, progress, tasks)
        self._late_warner = LateRecordWarner(context, graph, tasks, upstream.quiet)
        self.stages = ChainedStages(context, state, tasks, backup.store)
        self._lag_warner = WatermarkLagWarner(context, graph, upstream.quiet)
        self._is_pending = self._is_due = False
        self._held: dict[TaskId, set[str]] = {}
        self._fed_tables = FedTableCache(state, graph, self.stages, self.feeding_topics)
        self._has_moved = False
        """Whether a watermark that others wait for has advanced since the last commit."""
        self._committed_ms = 0
        self._stream_times: dict[tuple[SubscriptionCursor, Partition], _StreamTime] = {}
        self._replayed_ms: dict[Partition, int] = {}
        """Maps each partition to its highest event time so far, during a point-in-time replay.

        A replay takes its watermarks from replay checkpoints, which cover only tables. The
        watermarks of input partitions do not advance, so these times stand in for them.
        """
        self._counted: list[tuple[InputPartition, int]] = []
        """The held-back event times that this transaction has applied to the watermarks.

        At startup, a partition's event time is held back from the watermark until every agent
        that may repartition records has started (see ``InputPartition.withheld_ms``). If the
        transaction aborts, this list is used to restore ``withheld_ms``.
        """
        self._searched: list[tuple[ExpiringPartition, int | None]] = []
        """The (table partition, watermark) pairs known to have no due window or timer.

        The store need not be searched again unless the transaction writes to the partition.
        """

    # -- task lookup --

    def _find_task(self, partition: Partition) -> Task | None:
        count = self.context.topology.partition_counts[partition.topic]
        return self.tasks.get(TaskId(count, partition.number))

    def tasks_with_watermarks(self) -> list[Task]:
        """Return the tasks (sets of co-partitioned partitions) whose inputs have watermarks."""
        return [task for task in self.tasks.values() if task.watermarks.inputs]

    def tasks_with_pending_watermarks(self) -> list[Task]:
        """Return the tasks whose new watermarks have been computed but not yet committed."""
        return [task for task in self.tasks.values() if task.pending is not None]

    def event_time_tables(self, task: Task) -> list[tuple[StateSource, ExpiringPartition]]:
        """Return a task's event-time tables, as (table, table partition) pairs.

        The tables are in the order in which their callbacks run. Windowed aggregates come last.
        """
        number, tables = task.id.number, self._fed_tables.list_tables(task.id.partition_count)
        return [(table, table.parts[number]) for table in tables if number in table.parts]

    def _map_fed_tables(self, tasks: Iterable[Task]) -> dict[Task, list[FedTable]]:
        if not self._is_pending:  # Agents may have started since the last commit.
            self._fed_tables.clear()
        return self._fed_tables.map_tasks(tasks)

    def iter_table_watermarks(
        self, tasks: Iterable[Task]
    ) -> Iterator[tuple[Task, list[TableAtWatermark]]]:
        """Yield each task with its `event_time_tables` and their `compute_table_watermark_ms`.

        The watermarks are the pending ones, if there are any. Do not await while iterating.
        """
        is_shadow = self.context.upgrade.policy.is_shadow
        for task, tables in self._map_fed_tables(tasks).items():
            watermarks = task.pending or task.watermarks
            found: list[TableAtWatermark] = []
            for table, feeds, is_limited in tables:
                if (part := table.parts.get(task.id.number)) is None:
                    continue
                if is_shadow or is_limited:
                    at_ms = self.compute_table_watermark_ms(table, task, watermarks)
                elif (at_ms := watermarks.table_watermarks.get(feeds)) is None:
                    at_ms = watermarks.table_watermark_ms(feeds)
                found.append((table, part, at_ms))
            yield task, found

    def feeding_topics(self, table: StateSource, task: Task) -> FeedingTopics:
        """Return the topics that update ``table``, among the input topics of ``task``.

        If no such topic is known, return all input topics of the task. If a repartition topic has
        yet to join the task, return none, so that the table has no watermark until then.
        """
        topics = frozenset([partition.topic for partition in task.watermarks.inputs])
        if self._graph.awaits_repartition(table, topics):
            return frozenset()
        return self._graph.get_topics_that_update_table(table) & topics or topics

    def pending_watermark_ms(self, table: StateSource, number: int) -> int | None:
        """Return the new, uncommitted watermark of a table's partition ``number``.

        Return None if the watermark is unknown.
        """
        task = self.tasks.get(TaskId(table.partition_count, number))
        if task is None or task.pending is None:
            return None
        return self.compute_table_watermark_ms(table, task, task.pending)

    def compute_table_watermark_ms(
        self, table: StateSource, task: Task, watermarks: WatermarkState
    ) -> int | None:
        """Return a table's watermark, based on the watermarks of the table's input topics.

        ``watermarks`` holds the input watermarks. The table may be behind them because of earlier
        stages, the active version of a blue/green upgrade, or the readers of its history.
        """
        own_ms = watermarks.table_watermark_ms(self.feeding_topics(table, task))
        readers_ms = iter_reader_times_ms(self._graph, self, table, task, watermarks)
        return derive_table_watermark_ms(self, table, task, min_watermark([own_ms, *readers_ms]))

    def iter_input_limits_ms(
        self, task: Task, watermarks: WatermarkState, topics: FeedingTopics
    ) -> Iterator[int | None]:
        """Yield the watermarks of a task's ``topics``, or of their senders if they are idle."""
        now_ms = self.context.mode.clock.process_ms()
        busy = watermarks.find_blocking_partitions(topics, now_ms, self.get_idle_timeout)
        for each, at in watermarks.inputs.items():
            if each in busy:
                yield max_ignoring_none(at.watermark_ms, self._replayed_ms.get(each))
            elif each.topic in topics and task.sender_limits_ms.get(each) is not None:
                yield task.sender_limits_ms[each] or None

    def _note_held_results(self) -> None:
        """Add the inputs whose commit markers must tell the readers of results to wait."""
        if not (self.stages.graph.emitting or self.context.upgrade.policy.is_shadow):
            return
        for task in self.tasks.values() if self._graph.flow.result_topics else ():
            if task.pending and (topics := find_topics_ahead_of_results(self, task, task.pending)):
                self._held.setdefault(task.id, set()).update(topics)

    def find_blocking_partitions(self, task: Task, feeds: FeedingTopics) -> set[Partition]:
        """Return the task's input partitions that can hold back a table's watermark.

        ``feeds`` is the table's set of input topics. Partitions that were idle when the
        transaction began are left out.
        """
        return task.watermarks.find_blocking_partitions(
            feeds, self.context.mode.clock.process_ms(), self.get_idle_timeout
        )

    def is_watermark_record_driven(self, at: InputPartition) -> bool:
        """Return whether a partition's watermark is simply its highest record timestamp.

        The result is False in these cases:

        - The application itself writes the topic, so the watermark depends on upstream topics.
        - Watermarks are on hold for a rescale or an upgrade.
        - Watermarks are on hold until an agent starts, because it may repartition records.
        """
        topic, context = at.partition.topic, self.context
        is_own = topic in self._graph.origins or topic in self._graph.find_internal_topic_sources()
        return not (is_own or context.topology.pending_repartitions or context.is_event_time_frozen)

    def get_latest_valid_ms(self) -> int:
        """Return the time beyond which a timestamp counts as wrong; see ``clock_ahead_ms``."""
        return self.context.mode.clock.wall_ms() + self.context.settings.clock_ahead_ms

    def get_stream_time_ms(self, record: RecordEvent) -> int:
        """Return the highest event time among the records before ``record`` in its partition.

        The result does not depend on when commits happen. It is `UNKNOWN_MS` in two cases:

        - There is no earlier record.
        - The partition's own records do not drive its watermark, as in an internal topic. See
          `is_watermark_record_driven`.
        """
        batch, cursor = record.batch, record.channel.cursor
        reader = self._stream_times.get((cursor, batch.partition))
        if reader is None:
            task, at = self._find_task(batch.partition), self.progress.inputs.get(batch.partition)
            known = None if task is None else task.watermarks.inputs.get(batch.partition)
            if at is None or known is None or not self.is_watermark_record_driven(at):
                start_ms, latest = UNKNOWN_MS, None
            else:
                limit_ms = self.context.mode.clock.wall_ms() + self.context.settings.clock_ahead_ms
                start_ms = UNKNOWN_MS if known.watermark_ms is None else known.watermark_ms
                start_ms = max(start_ms, self._replayed_ms.get(batch.partition, start_ms))
                latest = MaxEventTimeScanner(at.event_times, limit_ms)
            reader = self._stream_times[cursor, batch.partition] = _StreamTime(latest, start_ms)
        if reader.scanner is not None:
            offset = batch.run.offsets[record.index]
            if offset < reader.offset:  # With concurrency, a later record may have asked first.
                return reader.scanner.look_back(offset, reader.time_ms)
            reader.offset = offset
            reader.time_ms = reader.scanner.advance(offset, reader.time_ms)
        return reader.time_ms

    def record_punctuation(self, table: StateSource, task: Task, watermark_ms: int) -> None:
        """Record that a table's window or timer callbacks have run up to ``watermark_ms``.

        Call this method when callbacks have run between two records of the open transaction (see
        `punctuation`). It makes the transaction commit a watermark of at least ``watermark_ms``
        for the table.
        """
        feeds = self.feeding_topics(table, task)
        input_ms = self.stages.get_hold(table).to_input_ms(watermark_ms)
        task.punctuated[feeds] = max(task.punctuated.get(feeds, input_ms), input_ms)

    def get_window_closing_progress(self) -> dict[str, WindowClosingProgress]:
        """Return, by table name, the watermarks up to which windows have been closed.

        The result includes the current transaction, so it is valid only once that transaction
        commits. In a blue/green upgrade, it is reported to the other application version.
        """
        closed: dict[str, WindowClosingProgress] = {}
        for task in self.tasks_with_watermarks():
            if task.pending is None and self.scope.includes(task):
                continue
            for table, _ in self.event_time_tables(task):
                known = task.pending or task.watermarks
                reached_ms = self.compute_table_watermark_ms(table, task, known)
                at = closed.setdefault(
                    table.name,
                    WindowClosingProgress(get_window_timing(table), table.partition_count, {}, {}),
                )
                if reached_ms is not None and not task.has_due_left:
                    cast("dict[int, int]", at.clocks_ms)[task.id.number] = reached_ms
                    if at.windows.grid and (grid := get_closing_grid(table, task.id.number)):
                        last = grid.find_closed_bounds(reached_ms - at.windows.lag_ms)
                        ends_ms = last.until_ms, grid.get_end_ms(last.first_open_ms)
                        cast("dict[int, object]", at.grid_ends_ms)[task.id.number] = ends_ms
        return closed

    def get_idle_timeout(self, topic: str) -> PartitionIdleTimeout:
        declared = self.context.topology.idle_timeouts.get(topic)
        return declared or get_inherited_idle_timeout(self.context, self._graph, topic)

    def measured_delay_ms(self, partition: Partition) -> int | None:
        """Return how far a partition's event times lag behind the wall clock, as measured.

        Return None if no measurement has been taken.
        """
        task = self._find_task(partition)
        watermark = (
            None if task is None else (task.pending or task.watermarks).inputs.get(partition)
        )
        return watermark.delay_ms if watermark is not None and watermark.ages_ms else None

    def get_held_time_ms(self, partition: Partition, marker_ms: int) -> int | None:
        """Return a partition's highest event time, if its commit marker is below that."""
        task = self._find_task(partition)
        at = None if task is None else (task.pending or task.watermarks).inputs.get(partition)
        if at is None or at.follows_upstream or (at.base_ms or 0) <= marker_ms:
            return None
        return at.base_ms

    def iter_outdated_held_times(self, sent: KeysView[Partition]) -> Iterator[Partition]:
        """Yield the ``sent`` partitions whose `get_held_time_ms` must be backed up now.

        After a crash, a watermark that was held far back would pass for that of historical input.
        The time of historical input must be exact, because no idle timeout makes up for a loss.
        So must a time that sort keys continue from, or a record could overtake its predecessors.
        """
        keyed = self._graph.order.sort_key_sources
        for task in self.tasks_with_pending_watermarks():
            for partition in (inputs := cast("WatermarkState", task.pending).inputs).keys() & sent:
                at, before_ms = inputs[partition], task.watermarks.inputs[partition].highest_ms
                if held_ms := at.highest_ms - (at.watermark_ms or 0):
                    is_exact = at.delay_ms > HOLD_MS_MAX or partition.topic in keyed
                    step_ms = 1 if is_exact else _HELD_STEP_MS
                    if held_ms >= step_ms and at.highest_ms // step_ms > before_ms // step_ms:
                        yield partition

    def get_highest_time_ms(self, partition: Partition) -> int:
        """Return the highest time that a partition had reached before this epoch, or 0."""
        task = self._find_task(partition)
        at = None if task is None else task.watermarks.inputs.get(partition)
        return 0 if at is None else at.highest_ms

    def restore_watermarks(
        self,
        starts: Mapping[Partition, PartitionStartPosition],
        backups: Mapping[Partition, OffsetBackupRecord],
    ) -> None:
        """Restore the watermarks of newly assigned partitions from their committed offsets.

        ``starts`` has each partition's watermark, taken from the metadata of its committed offset.
        ``backups`` adds the values for which that metadata has no room.
        """
        self.scope.widen()
        if not self.context.topology.has_watermarks:
            return
        self._adopt_pending_watermarks()
        clock = self.context.mode.clock
        for partition, start in starts.items():
            is_placeholder = self.context.topology.is_unread_placeholder(partition.topic)
            if is_placeholder or partition.topic.endswith(LEADER_SUFFIX):
                continue  # no agent reads it
            at_ms = None if start.watermark is None else start.watermark.clock_ms
            base_ms, delay_ms = at_ms, None
            if (backup := backups.get(partition)) is not None:
                held_ms = backup.held_ms if backup.offset <= start.offset else None
                base_ms = max_ignoring_none(at_ms, held_ms)
                delay_ms = None if base_ms is None else backup.delay_ms
            age_ms = 0 if base_ms is None else clock.age_ms(base_ms)
            task = self._find_task(partition)
            if task is not None:
                task.taken_over_ms = clock.wall_ms()
                task.has_marked_due |= start.watermark is not None and start.watermark.has_due_left
                awaited = self.context.topology.awaited_agents.values()
                if task.is_running and not any(partition.topic in each for each in awaited):
                    self.context.topology.joined_topics.add(partition.topic)
                quiet_ms = self.upstream.quiet.get_quiet_ms(partition, start.offset)
                restored = structs.replace(
                    InputWatermark.from_takeover(at_ms, age_ms, delay_ms),
                    base_ms=base_ms,
                    quiet_since_ms=clock.process_ms() - quiet_ms,
                )
                inputs = {**task.watermarks.inputs, partition: restored}
                task.watermarks = replace(task.watermarks, inputs=inputs)
        self._graph.refresh()  # before anything is sent

    def drop_partitions(self, partitions: frozenset[Partition]) -> None:
        """Forget the watermarks of revoked partitions.

        A task is normally revoked as a whole. This method matters when the worker loses only some
        of a task's partitions, and keeps the task.
        """
        self.scope.widen()
        if self.context.topology.has_watermarks:
            self._adopt_pending_watermarks()
            # A task is normally revoked as a whole. But it can gain a partition of another topic,
            # and lose that partition again before reading it.
            for task in self.tasks_with_watermarks():
                left = {p: at for p, at in task.watermarks.inputs.items() if p not in partitions}
                task.watermarks = replace(task.watermarks, inputs=left)

    # -- the steps of an epoch, in order --

    def advance_watermarks(self, offsets: Mapping[Partition, Offset]) -> None:
        """Compute the watermarks that the current transaction will commit.

        ``offsets`` are the offsets that the transaction will commit. Call this method only when
        all records below these offsets are processed.
        """
        self.scope.choose(self._graph.flow, needs_sweep=self.closing is not None)
        if not self.context.topology.has_watermarks:
            return
        clock = self.context.mode.clock
        now_ms = clock.process_ms()
        limit_ms = clock.wall_ms() + self.context.settings.clock_ahead_ms
        timed = [task for task in self.scope.list_tasks() if task.watermarks.inputs]
        self._late_warner.warn_if_late_due_to_idleness(now_ms)
        self._is_pending = True
        self._fed_tables.clear()
        get_timeout = cache(self.get_idle_timeout)

        def is_steady(at: InputPartition, watermark: InputWatermark) -> bool:
            return (
                at.withheld_ms is None
                and watermark.is_steadily_idle(now_ms, get_timeout(at.partition.topic))
                and self.is_watermark_record_driven(at)
            )

        for task, tables in self._map_fed_tables(timed).items():
            task.has_backlog, task.paused_due_topics, watermarks = False, None, task.watermarks
            if watermarks.inputs.keys() <= offsets.keys():
                unchanged = self.scope.find_unchanged_inputs(task, offsets, is_steady)
                progress = {
                    p: self._compute_partition_progress(p, at, offsets[p], limit_ms, get_timeout)
                    for p, at in watermarks.inputs.items()
                    if p not in unchanged
                }
                feeds = {each.feeds for each in tables if task.id.number in each.table.parts}
                self.upstream.scans.limit_inputs(progress, feeds)
                task.sender_limits_ms = {p: at.limit_ms for p, at in progress.items()}
                hold_idle_inputs_for_merges(self._graph, watermarks, progress)
                after = watermarks
                if (recorded := self.context.mode.recorded_watermarks) is not None:
                    after = replace(watermarks, table_watermarks=recorded(task.id, feeds))
                    self._replayed_ms |= {
                        p: max(at.latest_ms, self._replayed_ms.get(p, at.latest_ms))
                        for p, at in progress.items()
                        if at.latest_ms is not None
                    }
                elif not self.context.is_event_time_frozen:
                    after = watermarks.after_epoch(progress, now_ms, get_timeout, feeds)
                    if self.stages.graph.writers:
                        after = wait_for_idle_writers(self, task, after)
                task.pending = task.read = after.with_tables_advanced(task.punctuated)
                if self.closing is not None:
                    self._advance_to_final_watermarks(task, feeds, self.closing)
        self._track_source_watermark_advance()
        self.idle.update(offsets)
        if self.scope.is_sweep:
            self._lag_warner.check(self._iter_waiting_tables(now_ms, limit_ms), now_ms)
        self._held = {}
        self._note_held_results()
        is_marked = any(
            task.has_marked_due or (task.has_marked_held and task.id not in self._held)
            for task in self.tasks_with_pending_watermarks()
        )
        self._is_due = (
            self._has_due_entries() or is_marked or self._is_idle_commit_due(now_ms, limit_ms)
        )

    def _advance_to_final_watermarks(
        self, task: Task, feeds: Iterable[FeedingTopics], closing: WindowClosingTargetWatermark
    ) -> None:
        # No further than to the last stored row: later runs continue from there.
        if (dues := self.final.due_time_range(task)) is not None:
            limits_ms = {e: min(closing.get_watermark_limit_ms(e), dues.last_ms) for e in feeds}
            task.pending = task.read.with_final_watermarks(
                {each: self.final.cap_ms(each, at_ms) for each, at_ms in limits_ms.items()}
            )

    def adopt_watermarks(self, watermarks: Mapping[Partition, tuple[int, int | None]]) -> bool:
        """Advance the standby's watermarks to those of the active version (blue/green upgrade).

        ``watermarks`` maps each input partition to the active version's (watermark, delay), in
        milliseconds. The delay is how far the partition's event times usually lag behind the wall
        clock, or None if it is unknown.

        Return whether any watermark advanced.
        """
        has_moved = False
        for task in self.tasks_with_pending_watermarks():
            known = cast("WatermarkState", task.pending)
            advanced = {
                partition: InputWatermark.from_takeover(
                    watermark_ms, self.context.mode.clock.age_ms(watermark_ms), delay_ms
                )
                for partition in known.inputs.keys() & watermarks.keys()
                for watermark_ms, delay_ms in [watermarks[partition]]
                if watermark_ms > (known.inputs[partition].watermark_ms or -1)
            }
            if advanced:
                task.pending, has_moved = known.with_input_watermarks(advanced), True
        return has_moved

    @property
    def max_read_watermark_ms(self) -> int:
        """The highest watermark that any table has reached just by reading input records.

        At the end of its input, a bounded run advances the watermarks further to close the
        remaining windows. That advance is not included.
        """
        read = [task.read for task in self.tasks_with_pending_watermarks()]
        return max([at_ms for each in read for at_ms in each.table_watermarks.values()] or [0])

    def is_propagation_pending(self) -> bool:
        """Return whether a watermark has yet to propagate to one of the internal topics.

        An internal topic, such as a repartition topic, takes its watermark from the topics that
        feed it, but with a delay. The result is true while any internal topic is still behind.

        Call this method only while this worker owns all partitions, and no records are left to
        read.
        """
        inputs = {
            p: at
            for task in self.tasks_with_watermarks()
            for p, at in task.watermarks.inputs.items()
        }
        causes = {
            topic: each.topics for topic, each in self._graph.find_internal_topic_sources().items()
        }
        for topic, sources in (causes | self._graph.origins).items():
            source_ms = min_watermark(
                at.watermark_ms for p, at in inputs.items() if p.topic in sources
            )
            if source_ms is None:
                continue
            for partition, at in inputs.items():
                own_ms = source_ms if at.follows_upstream else min(source_ms, at.base_ms or 0)
                if partition.topic == topic and (at.watermark_ms or 0) < own_ms:
                    return True
        return False

    def cap_watermarks(self, watermark_ms: int) -> None:
        """Limit the watermarks that this transaction commits to at most ``watermark_ms``.

        ``watermark_ms`` is the time up to which windows have actually been closed.

        At the end of a bounded run (``--until-end``), the watermarks jump ahead, but one
        transaction closes only a limited number of windows. Suppose that the watermark has jumped
        to 13:00, but windows are closed only up to 12:10. Committing 13:00 would close a
        downstream window that ends at 12:15. The results for 12:10 to 12:15 would then arrive too
        late for that window.

        The cap takes back only the jump. A watermark keeps the value that it reached by reading
        input records.
        """
        for task in self.tasks.values():
            if task.pending is not None:
                task.pending = task.pending.with_tables_capped(watermark_ms, task.read)

    def _compute_partition_progress(
        self,
        partition: Partition,
        watermark: InputWatermark,
        position: int,
        limit_ms: int,
        get_timeout: Callable[[str], PartitionIdleTimeout],
    ) -> Progress:
        clock = self.context.mode.clock
        at = self.progress.inputs[partition]
        latest_ms, future_count, first_ms = at.event_times.pop_event_time_summary(
            position, limit_ms
        )
        if partition.topic in self._graph.origins:
            found = self.upstream.compute_event_time_progress(partition, position, clock.age_ms)
            unsent = self._state.find_unsent_responses(partition)
            if unsent is None or found.upstream is None or found.upstream.watermark_ms is None:
                return found
            held_ms = unsent.limit_watermark_ms(found.upstream.watermark_ms)
            return found._replace(upstream=UpstreamWatermarkProgress(held_ms))
        if future_count:
            self.context.metrics.update(
                metric_definitions.RECORDS_AHEAD, future_count, partition.topic
            )
        if at.withheld_ms is not None:
            self._counted.append((at, at.withheld_ms))
            latest_ms, at.withheld_ms = max(at.withheld_ms, latest_ms or 0), None
        if self.context.topology.pending_repartitions:
            at.withheld_ms = latest_ms
            return Progress()
        if partition.topic in self._graph.order.graph.alternating_sources:
            next_ms = at.unfinished.find_time_ms(position)
            if max(latest_ms or 0, watermark.watermark_ms or 0) < next_ms <= limit_ms:
                latest_ms = next_ms
        is_caught_up, unconfirmed_ms = self.progress.check_idleness(at, position, latest_ms)
        progress = Progress(
            latest_ms,
            is_caught_up,
            None if first_ms is None else clock.age_ms(first_ms),
            None if latest_ms is None else clock.age_ms(latest_ms),
            self.upstream.watermark_limit_ms(
                partition, position, get_timeout(partition.topic), watermark.delay_ms
            ),
            unconfirmed_ms=unconfirmed_ms,
            has_sender_backlog=partition.topic in self.upstream.backlogged_topics,
            prior_age_ms=clock.age_ms(watermark.highest_ms) if watermark.highest_ms else 0,
            topic_watermark_ms=self.upstream.quiet.get_topic_watermark_ms(
                partition, watermark, unconfirmed_ms
            ),
            has_results=partition.topic in self._graph.flow.result_topics,
        )
        if partition.topic not in (merged := self.stages.graph.merged_topics):
            return progress
        progress = progress._replace(spare_ms=merged[partition.topic])
        is_empty, since_ms = watermark.base_ms is None or position == 0, watermark.idle_since_ms
        idle_ms = 0 if since_ms is None else clock.process_ms() - since_ms
        if is_empty and progress.limit_ms and idle_ms >= get_timeout(partition.topic).idle_after_ms:
            # Without a watermark, the topics behind it would leave the partition out.
            return progress._replace(topic_watermark_ms=progress.limit_ms, is_unused=True)
        return progress

    def _has_due_entries(self) -> bool:
        """Return whether the next commit would close a stored window or fire a stored timer.

        If so, a commit is needed. The check uses the watermarks that this commit would save. It
        ignores uncommitted writes, because they cause a commit anyway.
        """
        if self.idle.has_nothing_due:
            return False
        for _, tables in self.iter_table_watermarks(self.tasks_with_pending_watermarks()):
            for table, part, watermark_ms in tables:
                if not part.has_due_rows(watermark_ms):
                    self._searched.append((part, watermark_ms))
                elif not self.idle.can_postpone_expiry(table):
                    return True
        return False

    def _track_source_watermark_advance(self) -> None:
        """Set ``_has_moved`` if this transaction advances a watermark that others wait for.

        They learn of it only through a commit. The readers of an internal topic need every advance
        of its sources. A quiet partition needs to see that a sibling has begun to advance.
        """
        topology = self.context.topology
        sources = self._graph.order.graph.alternating_sources.union(
            self.find_source_topics() if topology.has_event_time else ()
        )
        self._has_moved = self._has_moved or any(
            partition.topic in sources
            or (
                topology.has_event_time
                and at.has_advanced_while_idle > old.has_advanced_while_idle
                and self.upstream.quiet.can_be_followed(partition.topic)
            )
            for task in self.tasks.values()
            if task.pending is not None
            for partition, at in task.pending.inputs.items()
            if at.watermark_ms != (old := task.watermarks.inputs[partition]).watermark_ms
        )

    def find_source_topics(self) -> set[str]:
        """Return the topics from which internal topics take their watermarks."""
        causes = [each.topics for each in self._graph.find_internal_topic_sources().values()]
        return set[str]().union(*self._graph.origins.values(), *causes)

    def _is_idle_commit_due(self, now_ms: int, limit_ms: int) -> bool:
        """Return whether to commit just to save the watermarks, although no records arrived.

        An idle partition's watermark advances with the wall clock, but a restart loses any
        advance that was not committed. Without these commits, an idle worker that restarts
        every hour would never close a two-hour window.

        ``limit_ms`` is the latest plausible event time. A window that begins later comes from
        a wrong timestamp and may stay open for years, so it does not cause a commit.
        """
        interval_ms = _PROPAGATION_INTERVAL_MS if self.context.mode.spaces_watermark_commits else 0
        if self.idle.is_on:
            interval_ms = IDLE_PROPAGATION_MS
        if now_ms - self._committed_ms < (
            interval_ms if self._has_moved else _IDLE_COMMIT_INTERVAL_MS
        ):
            return False
        self._committed_ms = now_ms
        # Windows that begin after `limit_ms` have wrong timestamps, and may stay open for years.
        return self._has_moved or any(
            task.pending.table_watermarks
            and any(part.has_pending_rows(limit_ms) for _, part in self.event_time_tables(task))
            for task in self.tasks.values()
            if task.pending is not None
        )

    @property
    def is_due(self) -> bool:
        """Whether a commit is needed even without records, because watermarks have advanced."""
        return self._is_due or self.idle.requires_commit

    def get_watermarks_to_commit(self) -> dict[Partition, MarkerWatermark]:
        """Return each partition's new watermark, to store in its committed offset's metadata."""
        self._note_held_results()  # Callbacks may have set timers.
        return {
            partition: MarkerWatermark(
                at.watermark_ms,
                has_due_left=task.has_due_left_behind([partition.topic])
                or (task.id in self._held and partition.topic in self._held[task.id])
                or (
                    partition.topic in self._graph.joins
                    and self._state.find_unsent_responses(partition) is not None
                ),
            )
            for task in self.tasks.values()
            if task.pending is not None
            for partition, at in task.pending.inputs.items()
            if at.watermark_ms is not None
        }

    def on_commit(self, ended: EpochEnded) -> None:
        """Make the watermarks that were just committed the current watermarks."""
        del ended
        if self._is_pending:
            self._committed_ms, self._has_moved = self.context.mode.clock.process_ms(), False
            for task in self.tasks_with_pending_watermarks():
                task.has_marked_due, task.has_marked_held = task.has_due_left, task.id in self._held
            self._searched.clear()
            self.scope.on_commit()
            self._adopt_pending_watermarks(is_committed=True)

    def opened(self) -> None:
        """At the start of a transaction, pass the current watermarks to the tables.

        The tables use these watermarks to decide which records are late.
        """
        changed = [task for task in self.scope.finish(self._graph.flow) if task.watermarks.inputs]
        if not self.context.topology.has_watermarks:
            return
        self._adopt_pending_watermarks()
        rescale = self.context.rescale
        for task, tables in self.iter_table_watermarks(changed):
            for table, part, at_ms in tables:
                part.set_watermark(at_ms)
                if rescale is not None and rescale.old_times:
                    compute = partial(self.compute_table_watermark_ms, table, task)
                    floors = WatermarkFloors(
                        rescale, table.name, part.close_grace_ms, task.watermarks, compute
                    )
                    is_behind = floors.may_exceed(at_ms, self.feeding_topics(table, task))
                    part.floors = floors if is_behind else None

    def _adopt_pending_watermarks(self, *, is_committed: bool = False) -> None:
        """Replace the current watermarks with those that the last transaction computed.

        This also happens after an empty transaction. Such a transaction is never committed, but
        the watermarks that it computed are valid.
        """
        for part, watermark_ms in self._searched:
            part.mark_nothing_due(watermark_ms)
        self._searched.clear()
        self._counted.clear()
        self._stream_times.clear()
        for task in self.tasks.values():
            task.punctuated.clear()
            if task.pending is not None:
                if not is_committed:
                    self.scope.keep_if_advanced(task, task.pending)
                task.watermarks, task.pending = task.pending, None
        self._is_pending = self._is_due = False

    def on_abort(self, ended: EpochEnded) -> None:
        """Discard the watermarks and the late record counts of an aborted transaction."""
        del ended
        self.scope.widen()
        self.context.pop_late_record_counts()
        for at in self.progress.inputs.values():
            at.event_times.clear()
        for at, withheld_ms in self._counted:
            at.withheld_ms = withheld_ms
        for task in self.tasks.values():
            task.pending = None
        self._searched.clear()
        self._adopt_pending_watermarks()

    async def poll_upstream(self) -> None:
        """Fetch the watermarks of the topics that feed repartition (``group_by``) topics.

        This method is called about once a second.
        """
        clock = self.context.mode.clock
        if self.context.topology.has_event_time and await self.idle.take_upstream_poll():
            self._watch_quiet_partitions()
            await self.upstream.poll_sources(
                self._input_watermarks_ms, clock.process_ms(), clock.age_ms, self.stages.graph
            )
            self.scope.request_sweep()

    def _watch_quiet_partitions(self) -> None:
        """Let idle partitions follow their topics and peers, if anything waits for them."""
        tasks = self.tasks_with_watermarks()
        sources = self.find_source_topics()

        @cache
        def is_awaited(topic: str) -> bool:
            return topic in sources or any(
                topic in self.feeding_topics(table, task)
                for task in tasks
                for table, _ in self.event_time_tables(task)
            )

        inputs = {p: at for task in tasks for p, at in task.watermarks.inputs.items()}
        self.upstream.quiet.watch(inputs, self._graph.flow, is_awaited)

    def _input_watermarks_ms(self) -> dict[Partition, int | None]:
        return {
            partition: at.watermark_ms
            for task in self.tasks.values()
            for partition, at in task.watermarks.inputs.items()
        }

    def _iter_waiting_tables(self, now_ms: int, limit_ms: int) -> Iterator[WaitingTable]:
        clock = self.context.mode.clock
        for task in self.tasks_with_pending_watermarks():
            known = cast("WatermarkState", task.pending)
            for table, part in self.event_time_tables(task):
                feeds = self.feeding_topics(table, task)
                own = known.find_deciding_partition(feeds, now_ms, self.get_idle_timeout)
                if own and table.closes_windows() and part.has_pending_rows(limit_ms):
                    at_ms = known.table_watermark_ms(feeds)
                    holder = self.upstream.trace_holder(own, known.inputs[own].watermark_ms)
                    due = part.due_time_range(limit_ms) if at_ms is None else None
                    overdue_ms = clock.age_ms(due.first_ms) if due else 0
                    yield WaitingTable(
                        table.name, at_ms and clock.age_ms(at_ms), holder, overdue_ms, own, known
                    )
