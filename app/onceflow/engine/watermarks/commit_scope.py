"""Limits a commit to the tasks that have news, so that its cost follows the traffic.

A task has news if it has records, a new position, uncommitted changes or watermarks, or due entries
left. Any other task keeps its watermarks, which can only delay its results. Its watermarks depend
on the clock and on the polls of the sources alone, so a *sweep* visits all tasks about once a
second, as an idle worker does. Features whose tasks affect each other within an epoch make every
commit a sweep.

The same holds within a task. Between sweeps, its idle inputs keep their watermarks, so the commit
neither computes nor writes them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final

from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.environment import env
from onceflow.ids import Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.decisions.event_time.watermarks import InputWatermark, WatermarkState
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.consumer_lag_tracker import ReadProgress
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView

SWEEP_INTERVAL_S_MAX: Final = 1.2
"""The longest time between two sweeps. One normally follows each poll, about once a second."""


class CommitScope:
    """Chooses `WorkerContext.visited_numbers` for each epoch."""

    def __init__(
        self,
        context: WorkerContext,
        state: EventTimeStateView,
        progress: ReadProgress,
        tasks: OpenTasks,
    ) -> None:
        self._context, self._state, self._progress, self._tasks = context, state, progress, tasks
        self._flow: Dataflow | None = None
        self._sweep_s = 0.0
        self._uncommitted_numbers: set[int] = set()
        """The tasks whose watermarks have advanced in empty epochs since the last commit."""

    @property
    def is_sweep(self) -> bool:
        return self._context.visited_numbers is None

    def includes(self, task: Task) -> bool:
        return (numbers := self._context.visited_numbers) is None or task.id.number in numbers

    def list_tasks(self) -> list[Task]:
        numbers, tasks = self._context.visited_numbers, self._tasks.values()
        return [task for task in tasks if numbers is None or task.id.number in numbers]

    def request_sweep(self) -> None:
        """Let the next commit visit all tasks."""
        self._sweep_s = 0.0

    def widen(self) -> None:
        """Include all tasks at once, and in the next commit, after an abort or a rebalance."""
        self._context.visited_numbers, self._sweep_s = None, 0.0

    def keep_if_advanced(self, task: Task, adopted: WatermarkState) -> None:
        """Visit a task until the next commit, if an empty epoch has advanced its watermarks.

        Other tasks and the next owner learn of them only through a commit.
        """
        before = task.watermarks.inputs
        if any(at.watermark_ms != before[p].watermark_ms for p, at in adopted.inputs.items()):
            self._uncommitted_numbers.add(task.id.number)

    def on_commit(self) -> None:
        self._uncommitted_numbers.clear()

    def choose(self, flow: Dataflow, *, needs_sweep: bool) -> None:
        """Choose the tasks of the epoch that is ending."""
        numbers, self._progress.moved_numbers = self._progress.moved_numbers, set()
        now_s, busy = env.monotonic(), self._progress.inputs.busy
        is_due = now_s >= self._sweep_s or flow is not self._flow or not busy
        if is_due or needs_sweep or self._are_tasks_coupled():
            self._context.visited_numbers = None
            self._flow, self._sweep_s = flow, now_s + SWEEP_INTERVAL_S_MAX
            return
        numbers.update([at.partition.number for at in busy], self._uncommitted_numbers)
        for table in self._state.list_tables():
            numbers.update(table.select_parts(()))
        numbers.update(
            [
                task.id.number
                for task in self._tasks.values()
                if task.has_backlog or task.has_marked_due or task.paused_due_topics is not None
            ]
        )
        self._context.visited_numbers = numbers

    def find_unchanged_inputs(
        self,
        task: Task,
        offsets: Mapping[Partition, Offset],
        is_steady: Callable[[InputPartition, InputWatermark], bool],
    ) -> set[Partition]:
        """Return the inputs of a visited task that keep their watermarks in this epoch."""
        if self.is_sweep:
            return set()
        inputs = self._progress.inputs
        unchanged = set[Partition]()
        for partition, watermark in task.watermarks.inputs.items():
            if watermark.follows_upstream:
                continue
            at = inputs[partition]
            if not self._progress.is_caught_up(at, offsets[partition]):
                return set()  # Its backlog may hold back the inputs that it is merged with.
            if at not in inputs.busy and is_steady(at, watermark):
                unchanged.add(partition)
        return unchanged

    def finish(self, flow: Dataflow) -> list[Task]:
        """End the epoch's scope, and return the tasks whose watermarks may have changed."""
        visited = self.list_tasks() if flow is self._flow else [*self._tasks.values()]
        self._context.visited_numbers = None
        return visited

    def _are_tasks_coupled(self) -> bool:
        context, state = self._context, self._state
        return bool(
            not context.mode.skips_quiet_tasks
            or context.is_bounded
            or context.is_stopping
            or context.is_event_time_frozen
            or context.upgrade.role.other
            or context.topology.pending_repartitions
            or state.aggregates
            or state.table_joins
            or any(each.kind.time_source is ExpiryTimeSource.WALL for each in state.list_tables())
            or not all([task.is_running for task in self._tasks.values()])  # noqa: C419 - no calls
        )
