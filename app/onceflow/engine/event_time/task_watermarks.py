"""The event time of this worker's tasks: computed per epoch, committed with it.

`decisions.event_time.watermarks` decides, in applications that have a table with ``grace``. The
last epoch's clocks decide which records are late; the epoch's own clocks close windows. Each table
has the clock of the topics that feed it, as `topology.dataflow_graph` finds them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from onceflow.decisions.commit.events import Start
from onceflow.decisions.commit.marker import MarkerClock
from onceflow.decisions.event_time.bounded_run import Closing, Dues
from onceflow.decisions.event_time.watermarks import (
    Feeds,
    InputClock,
    Patience,
    Progress,
    TaskClock,
    slowest,
)
from onceflow.decisions.upgrade.cutover import Closed
from onceflow.engine.clients.context import Context, wall_ms
from onceflow.engine.event_time.close_delay import windows_of
from onceflow.engine.event_time.late_record_warnings import LateWarnings
from onceflow.engine.execution.epoch_inbox import EndsWithEpoch, EpochEnded
from onceflow.environment import env
from onceflow.ids import LEADER_SUFFIX, Partition, TaskId
from onceflow.observe import catalogue

if TYPE_CHECKING:
    from onceflow.engine.event_time.state_view import StateView
    from onceflow.engine.event_time.upstream_watermarks import Following
    from onceflow.engine.execution.input_partition import Input
    from onceflow.engine.execution.read_progress import ReadProgress
    from onceflow.engine.stores.expiry import ByClock, Clocked
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.topology.dataflow_graph import Graph
    from onceflow.ids import Offset

_RENEWED_MS = 60_000
"""How often the clocks of quiet partitions are committed while they have open windows. After a
kill, a window may close later by as much."""

_PASSED_ON_MS = 1_000
"""The same for partitions whose records go on to others of the application: those are as far as
these clocks."""


def _process_ms() -> int:
    return int(env.monotonic() * 1000)


class ShownClock(NamedTuple):
    """A partition's clock as people see it."""

    partition: Partition
    clock_s: float | None
    waits_for: str


class TaskClocks(EndsWithEpoch):
    """The clocks of the open tasks.

    Fields:
        tasks: the open tasks of this worker. Those whose windows are closed first come first.
        progress: knows which partitions are caught up.
        closing: up to when everything is to be closed, because all input is read; None while a
            worker just runs.
        process_ms: a clock that never goes back.
        wall_ms: the time of day.
        age_ms: returns how long ago an event time is.
        passed_on_ms: how often clocks are committed that others of the application go by.
        recorded: returns how far a table was, by its task and topics, while the past is replayed.
    """

    def __init__(
        self,
        context: Context,
        state: StateView,
        graph: Graph,
        following: Following,
        progress: ReadProgress,
        tasks: OpenTasks,
    ) -> None:
        self.tasks = tasks
        self.progress = progress
        self.closing: Closing | None = None
        self.process_ms: Callable[[], int] = _process_ms
        self.wall_ms: Callable[[], int] = wall_ms
        self.age_ms: Callable[[int], int] = self._age_ms
        self.passed_on_ms = _PASSED_ON_MS
        self.recorded: Callable[[TaskId, Feeds], int | None] | None = None
        self._context = context
        self._state = state
        self._graph = graph
        self._following = following
        self._late = LateWarnings(context, state)
        self._is_pending = self._is_due = False
        self._has_moved = False
        """Whether a clock has moved since the last commit that others of the application go by."""
        self._committed_ms = 0
        self._counted: list[tuple[Input, int]] = []
        """Withheld times that the epoch counts; if it is aborted, they are withheld again."""
        self._searched: list[tuple[ByClock, int | None]] = []
        """Parts with nothing due at a clock; still so if the epoch writes nothing."""

    # -- which tasks --

    def _task(self, partition: Partition) -> Task | None:
        count = self._context.partition_counts[partition.topic]
        return self.tasks.get(TaskId(count, partition.number))

    def timed(self) -> list[Task]:
        """Return the tasks whose clocks are known."""
        return [task for task in self.tasks.values() if task.clock.inputs]

    def pending(self) -> list[Task]:
        """Return the tasks whose clocks are decided with this epoch."""
        return [task for task in self.tasks.values() if task.pending is not None]

    def parts(self, task: Task) -> list[tuple[Clocked, ByClock]]:
        """Return what follows the clock of a task: tables by their ``turn``, then aggregates."""
        tables = sorted(self._state.tables(), key=attrgetter("turn"))
        sources: list[Clocked] = [*tables, *self._state.aggregates]
        return [
            (table, table.parts[task.id.number])
            for table in sources
            if table.follows_clock
            and table.partition_count == task.id.partition_count
            and task.id.number in table.parts
        ]

    def feeds(self, table: Any, task: Task) -> Feeds:
        """Return the topics of a task that feed a table; all of them if none is known to."""
        topics = frozenset([partition.topic for partition in task.clock.inputs])
        return self._graph.feeds(table) & topics or topics

    def reached_ms(self, table: Any, number: int) -> int | None:
        """Return how far a partition of a table is with this epoch; None if it is unknown."""
        task = self.tasks.get(TaskId(table.partition_count, number))
        if task is None or task.pending is None:
            return None
        return self._bounded_ms(table, task, task.pending)

    def _bounded_ms(self, table: Any, task: Task, clock: TaskClock) -> int | None:
        """Return how far a table is by the clocks of its task, and by another version's."""
        return self.bounded_ms(table, task, clock.reached_ms(self.feeds(table, task)))

    def bounded_ms(self, table: Any, task: Task, reached_ms: int | None) -> int | None:
        """Return the watermark of a table, limited by that of another version that is active."""
        succession = self._context.succession
        if not succession.is_silent:
            return reached_ms
        place = task.id.number, table.partition_count
        return succession.bounded_ms(table.name, place, windows_of(table), reached_ms)

    def holding(self, task: Task, feeds: Feeds) -> set[Partition]:
        """Return the partitions of these topics that were not idle when the epoch began."""
        return task.clock.holding(feeds, self.process_ms(), self._patience)

    def follows_records(self, at: Input) -> bool:
        """Return whether the time of a partition is simply that of its newest record."""
        topic, context = at.partition.topic, self._context
        is_own = topic in self._graph.origins or topic in self._graph.find_causes()
        return not (is_own or context.regrouping or context.stands_still)

    def punctuated(self, table: Any, task: Task, watermark_ms: int) -> None:
        """Commit at least this watermark with the epoch, because callbacks have run at it."""
        feeds = self.feeds(table, task)
        task.punctuated[feeds] = max(task.punctuated.get(feeds, watermark_ms), watermark_ms)

    def closed(self) -> dict[str, Closed]:
        """Return up to when this epoch closes the rows of each table."""
        closed: dict[str, Closed] = {}
        for task in self.pending():
            for table, _ in self.parts(task):
                reached_ms = self.reached_ms(table, task.id.number)
                at = closed.setdefault(
                    table.name, Closed(windows_of(table), table.partition_count, {})
                )
                if reached_ms is not None and not task.has_due_left:
                    cast("dict[int, int]", at.clocks_ms)[task.id.number] = reached_ms
        return closed

    def _patience(self, topic: str) -> Patience:
        """Return how long the silence of a topic says nothing about its time."""
        given = self._context.patience.get(topic)
        return Patience(self._context.settings.idle_after_ms) if given is None else given

    def delay_ms(self, partition: Partition) -> int | None:
        """Return how late the data of a partition is, to be noted; None if it is not known."""
        task = self._task(partition)
        clock = None if task is None else task.clock.inputs.get(partition)
        return clock.delay_ms if clock is not None and clock.ages_ms else None

    def _age_ms(self, at_ms: int) -> int:
        return max(0, self.wall_ms() - at_ms)

    def claimed(
        self, starts: Mapping[Partition, Start], delays_ms: Mapping[Partition, int | None]
    ) -> None:
        """Go on with the clocks in the markers of these partitions."""
        if not self._context.has_event_time:
            return
        self._settle()
        for partition, start in starts.items():
            if partition.topic.endswith(LEADER_SUFFIX):
                continue  # no agent reads it
            at_ms = None if start.clock is None else start.clock.clock_ms
            age_ms, delay_ms = 0, delays_ms.get(partition)
            if at_ms is not None:
                age_ms = self.age_ms(at_ms)
            task = self._task(partition)
            if task is not None:
                task.has_marked_due |= start.clock is not None and start.clock.has_due_left
                if task.is_running:
                    self._context.joined_topics.add(partition.topic)
                restored = InputClock.restored(at_ms, age_ms, delay_ms)
                inputs = {**task.clock.inputs, partition: restored}
                task.clock = replace(task.clock, inputs=inputs)
        self._graph.find_causes()  # before anything is sent

    def leave(self, partitions: frozenset[Partition]) -> None:
        """Forget the clocks of partitions that leave while their task stays, as it never had them.

        That is a topic that a task was to read as well, until a rebalance came in between.
        """
        if self._context.has_event_time:
            self._settle()
            for task in self.timed():
                left = {p: at for p, at in task.clock.inputs.items() if p not in partitions}
                task.clock = replace(task.clock, inputs=left)

    # -- an epoch, in its order --

    def drained(self, offsets: Mapping[Partition, Offset]) -> None:
        """Compute the event time, now that everything below ``offsets`` is processed."""
        if not self._context.has_event_time:
            return
        now_ms = self.process_ms()
        bound_ms = self.wall_ms() + self._context.settings.clock_ahead_ms
        timed = self.timed()
        self._late.judged([task.clock for task in timed], self._graph.feeds)
        self._is_pending = True
        for task in timed:
            task.has_due_left, clock = False, task.clock
            if clock.inputs.keys() <= offsets.keys():
                progress = {
                    p: self._progress(p, at, offsets[p], bound_ms) for p, at in clock.inputs.items()
                }
                feeds = {self.feeds(table, task) for table, _ in self.parts(task)}
                after = clock
                if self.recorded is not None:
                    times = {each: self.recorded(task.id, each) for each in feeds}
                    reached = {each: at_ms for each, at_ms in times.items() if at_ms is not None}
                    after = replace(clock, reached=reached)
                elif not self._context.stands_still:
                    after = clock.advanced(progress, now_ms, self._patience, feeds)
                task.read = after = after.at_least(task.punctuated)
                dues = None if self.closing is None else self.dues(task)
                if self.closing is not None and dues is not None:
                    # No further than to the last stored row: later runs go on from there.
                    after = after.raised(
                        {each: min(self.closing.until_ms_of(each), dues.last_ms) for each in feeds}
                    )
                task.pending = after
        self._note_moved()
        is_marked = any(task.has_marked_due for task in self.pending())
        self._is_due = self._find_due() or is_marked or self._is_renewal_due(now_ms, bound_ms)

    def adopt(self, clocks: Mapping[Partition, tuple[int, int | None]]) -> bool:
        """Raise partitions to another version's stream time and delay; return whether any moved."""
        has_moved = False
        for task in self.pending():
            known = cast("TaskClock", task.pending)
            raised = {
                partition: InputClock.restored(clock_ms, self.age_ms(clock_ms), delay_ms)
                for partition in known.inputs.keys() & clocks.keys()
                for clock_ms, delay_ms in [clocks[partition]]
                if clock_ms > (known.inputs[partition].clock_ms or -1)
            }
            if raised:
                task.pending, has_moved = known.with_inputs(raised), True
        return has_moved

    @property
    def read_ms(self) -> int:
        """How far any table is by its records: up to there, windows close anyway."""
        read = [task.read for task in self.pending()]
        return max([at_ms for each in read for at_ms in each.reached.values()] or [0])

    def are_behind(self) -> bool:
        """Return whether partitions that the application fills have yet to reach their sources.

        To be asked while this worker has all partitions, and nothing is left to read.
        """
        inputs = {p: at for task in self.timed() for p, at in task.clock.inputs.items()}
        causes = {topic: each.topics for topic, each in self._graph.find_causes().items()}
        for topic, sources in (causes | self._graph.origins).items():
            source_ms = slowest(at.clock_ms for p, at in inputs.items() if p.topic in sources)
            if source_ms is None:
                continue
            for partition, at in inputs.items():
                own_ms = source_ms if at.follows else min(source_ms, at.rested_ms or 0)
                if partition.topic == topic and (at.clock_ms or 0) < own_ms:
                    return True
        return False

    def closed_to(self, clock_ms: int) -> None:
        """Commit no later clock than this one, unless more was read: later rows were not closed.

        Example: a bounded run has read up to 13:00, and this epoch closed windows up to 12:10. If
        it committed 13:00, their results would be late for a window that ends at 12:15.
        """
        for task in self.tasks.values():
            if task.pending is not None:
                task.pending = task.pending.lowered(clock_ms, task.read)

    def dues(self, *tasks: Task) -> Dues | None:
        """Return when the first and the last row of some tasks are due; None if they have no rows.

        Only rows with a callback or an output count.

        Rows that begin more than ``clock_ahead_ms`` after the present have a wrong time, and stay.
        """
        bound_ms = self.wall_ms() + self._context.settings.clock_ahead_ms
        # Rows without a callback stay: later runs may still need them.
        parts = [
            part for task in tasks for table, part in self.parts(task) if table.closes_windows()
        ]
        dues = [found for part in parts if (found := part.dues(bound_ms)) is not None]
        if not dues:
            return None
        return Dues(min(each.first_ms for each in dues), max(each.last_ms for each in dues))

    def _progress(
        self, partition: Partition, clock: InputClock, position: int, bound_ms: int
    ) -> Progress:
        at = self.progress.inputs[partition]
        latest_ms, ahead, first_ms = at.event_times.take(position, bound_ms)
        if partition.topic in self._graph.origins:
            return self._following.progress(partition, position, self.age_ms)
        if ahead:
            self._context.metrics.update(catalogue.RECORDS_AHEAD, ahead, partition.topic)
        if at.withheld_ms is not None:
            self._counted.append((at, at.withheld_ms))
            latest_ms, at.withheld_ms = max(at.withheld_ms, latest_ms or 0), None
        if self._context.regrouping:
            at.withheld_ms = latest_ms
            return Progress()
        return Progress(
            latest_ms,
            self.progress.is_caught_up(at, position),
            None if first_ms is None else self.age_ms(first_ms),
            None if latest_ms is None else self.age_ms(latest_ms),
            self._following.limit_ms(
                partition, position, self._patience(partition.topic), clock.delay_ms
            ),
        )

    def _find_due(self) -> bool:
        """Return whether a stored window is over. An epoch with writes is committed anyway."""
        for task in self.pending():
            for table, part in self.parts(task):
                clock_ms = self.reached_ms(table, task.id.number)
                if part.is_due(clock_ms):
                    return True
                self._searched.append((part, clock_ms))
        return False

    def _note_moved(self) -> None:
        """Notice clocks that have moved, and that others of the application go by."""
        causes = [each.topics for each in self._graph.find_causes().values()]
        followed = set[str]().union(*self._graph.origins.values(), *causes)
        if followed and not self._has_moved:
            self._has_moved = any(
                partition.topic in followed and at.clock_ms != task.clock.inputs[partition].clock_ms
                for task in self.tasks.values()
                if task.pending is not None
                for partition, at in task.pending.inputs.items()
            )

    def _is_renewal_due(self, now_ms: int, bound_ms: int) -> bool:
        """Return whether the clocks are to be committed although nothing happened.

        Otherwise a worker that is started again every hour would never close a window of two hours.
        A window that begins beyond ``bound_ms`` has a wrong time, and may stay for years.
        """
        if now_ms - self._committed_ms < (self.passed_on_ms if self._has_moved else _RENEWED_MS):
            return False
        self._committed_ms = now_ms
        return self._has_moved or any(
            task.pending.reached and any(part.waits_since(bound_ms) for _, part in self.parts(task))
            for task in self.tasks.values()
            if task.pending is not None
        )

    @property
    def is_due(self) -> bool:
        """Whether the epoch has something to commit because time has passed."""
        return self._is_due

    def markers(self) -> dict[Partition, MarkerClock]:
        """Return the clocks that the epoch commits."""
        return {
            partition: MarkerClock(at.clock_ms, has_due_left=task.has_due_left)
            for task in self.tasks.values()
            if task.pending is not None
            for partition, at in task.pending.inputs.items()
            if at.clock_ms is not None
        }

    def committed(self, ended: EpochEnded) -> None:
        """Mark the epoch's changes as committed."""
        del ended
        if self._is_pending:
            self._committed_ms, self._has_moved = self.process_ms(), False
            for task in self.pending():
                task.has_marked_due = task.has_due_left
            self._searched.clear()
            self._settle()

    def opened(self) -> None:
        """Let the last epoch's clocks decide lateness."""
        if not self._context.has_event_time:
            return
        self._settle()
        for task in self.timed():
            for table, part in self.parts(task):
                part.judge_by(self._bounded_ms(table, task, task.clock))

    def _settle(self) -> None:
        """Adopt the clocks of the last epoch.

        An epoch in which nothing happened was not committed, but its clocks are valid all the same.
        """
        for part, clock_ms in self._searched:
            part.nothing_due(clock_ms)
        self._searched.clear()
        self._counted.clear()
        for task in self.tasks.values():
            task.punctuated.clear()
            if task.pending is not None:
                task.clock, task.pending = task.pending, None
        self._is_pending = self._is_due = False

    def aborted(self, ended: EpochEnded) -> None:
        """Forget the clocks of an aborted attempt, and its late records."""
        del ended
        self._context.take_late()
        for at in self.progress.inputs.values():
            at.event_times.drop()
        for at, withheld_ms in self._counted:
            at.withheld_ms = withheld_ms
        for task in self.tasks.values():
            task.pending = None
        self._searched.clear()
        self._settle()

    async def look(self) -> None:
        """Look how far the sources of partitions behind ``group_by`` are, about once a second."""
        if self._context.has_event_time:
            await self._following.look(self._clocks_ms, self.process_ms(), self.age_ms)

    def _clocks_ms(self) -> dict[Partition, int | None]:
        return {
            partition: at.clock_ms
            for task in self.tasks.values()
            for partition, at in task.clock.inputs.items()
        }

    # -- for people --

    def shown(self) -> Iterator[ShownClock]:
        now_ms = self.process_ms()
        for task in self.timed():
            waits = {
                feeds: self._waits_for(task.clock, feeds, now_ms)
                for feeds in {self.feeds(table, task) for table, _ in self.parts(task)}
            }
            for partition, at in task.clock.inputs.items():
                clock_s = None if at.clock_ms is None else at.clock_ms / 1000
                fed = [each for feeds, each in waits.items() if partition.topic in feeds and each]
                yield ShownClock(partition, clock_s, min(fed, default=""))

    def _waits_for(self, clock: TaskClock, feeds: Feeds, now_ms: int) -> str:
        if self._context.regrouping:
            return f"agent {min(self._context.regrouping)}"
        holder = clock.holder(feeds, now_ms, self._patience)
        if holder is not None:
            holder = self._following.holder(holder.partition.topic, holder)
        return "" if holder is None else f"{holder.partition.topic}[{holder.partition.number}]"
