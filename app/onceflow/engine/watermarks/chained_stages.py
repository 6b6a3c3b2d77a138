"""Maintains a worker's `StageGraph`, also across deployments that change a grace period.

After a grace period is shortened, stored sessions and timers keep their due times, results with
the old delay are still in topics, and other workers may still run the old code. So the owner of
each partition of a stage stores its `CloseDelay`, and all workers allow for the longest one.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Final

from onceflow.decisions.event_time.stage_graph import NO_STAGES, StageGraph
from onceflow.decisions.event_time.watermark_holds import (
    NO_HOLD,
    CloseDelay,
    StageTiming,
    WatermarkHold,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.watermarks.window_timing_settings import get_window_timing
from onceflow.ids import TaskId
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.decisions.order.order_plan import OrderPlan
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.metadata.store import MetadataStore
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView
    from onceflow.observe.diagnostics import DiagnosticReporter

_BEFORE_END_MS: Final = 100
"""As in Faust, a table's 10-second window that starts at 0 ends at 9.9."""

_SAMPLED_ROWS_MAX: Final = 32

_OVERDUE_MARGIN_MS: Final = 1_000
"""How far past the watermark a timer that was set in the past may be due; see `timer_due_ms`."""


class ChainedStages:
    """Holds the `StageGraph` of the current epoch, as ``graph``."""

    def __init__(
        self,
        context: WorkerContext,
        state: EventTimeStateView,
        tasks: OpenTasks,
        metadata: MetadataStore,
    ) -> None:
        self._context, self.state, self._tasks, self.metadata = context, state, tasks, metadata
        self.graph = NO_STAGES
        self._as_of: object = None

    @property
    def is_known(self) -> bool:
        """Whether ``graph`` has the stages, which it gets when the worker's first epoch opens."""
        return self.graph is not NO_STAGES

    def get_hold(self, table: StateSource) -> WatermarkHold:
        return self.graph.holds.get(table.name, NO_HOLD)

    def update(self, order: OrderPlan) -> set[str]:
        """Prepare ``graph`` for a new epoch, and return the tables that must be reopened."""
        before, context, flow = self.graph, self._context, order.flow
        if flow is not before.flow:
            self.graph = build_stage_graph(order, self.state)
            report_stage_advice(self.graph, self.state, context.diagnostics)
        as_of = flow, self.metadata.snapshot, context.upgrade.policy, [*self._tasks.values()]
        if self.graph.emitting and as_of != self._as_of:
            self._as_of, timings = as_of, {**self.graph.timings}
            for table in self.state.list_state_sources():
                if table.name in self.graph.emitting:
                    delay_ms = get_window_timing(_get_declared(table)).lag_ms
                    declared = CloseDelay(delay_ms, flow.aggregate_leads_ms.get(table.name, 0))
                    timings[table.name] = timings[table.name].with_stored_delays(
                        declared, self._iter_close_delays(table, declared)
                    )
            if timings != self.graph.timings:
                self.graph = StageGraph(flow, timings, order.ordered_inputs)
        if self.graph is before:
            return set()
        changed = {name for name, _ in self.graph.holds.items() ^ before.holds.items()}
        for table in self.state.list_tables():
            if table.callback == "on_due" and table.name in self.graph.receiving - before.receiving:
                table.gets_results = True
                changed.add(table.name)
        return changed

    def _iter_close_delays(self, table: StateSource, declared: CloseDelay) -> Iterator[CloseDelay]:
        """Yield the delay of each partition, and store those of newly owned ones."""
        name, count = table.name, table.partition_count
        for number in range(count):
            delay = self.metadata.get(kinds.CLOSE_DELAY, (name, number))
            task = self._tasks.get(TaskId(count, number))
            if task is not None and name in self._context.upgrade.policy.frozen_tables:
                task.close_delays.pop(name, None)  # Its entries come from the other version.
            elif task is not None and number in table.parts:
                known = task.close_delays.get(name)
                if known is None or known.lead_ms != declared.lead_ms:
                    known = _compute_close_delay(table, task, known or delay, declared)
                    self.metadata.put(kinds.CLOSE_DELAY, (name, number), known)
                delay = task.close_delays[name] = known
            if delay is not None:
                yield delay


def _compute_close_delay(
    table: StateSource, task: Task, stored: CloseDelay | None, declared: CloseDelay
) -> CloseDelay:
    """Return the delay of a table partition that the worker has taken over.

    State may have no record of its delay, as after a blue/green upgrade, so the stored grace
    period and the last entries of the timer index count as evidence too.
    """
    part = table.parts[task.id.number]
    now_ms = max([each.highest_ms for each in task.watermarks.inputs.values()], default=0)
    last = dict(islice(part.iter_last_index_times(), _SAMPLED_ROWS_MAX))
    excesses_ms = [at - wanted for at, wanted in last.items() if at > now_ms + _OVERDUE_MARGIN_MS]
    found_ms = declared.current_ms + max([part.get_removed_grace_ms(), *excesses_ms])
    stored = stored or declared
    previous = stored._replace(current_ms=max(stored.current_ms, found_ms))
    return previous.change_to(declared, max([now_ms + 1, *last]))


def _get_declared(table: StateSource) -> StateSource:
    """Return the join of an outer join's timers, or else the table itself."""
    join = table.unmatched_join if isinstance(table, StoredTable) else None
    return table if join is None else join


def build_stage_graph(order: OrderPlan, state: EventTimeStateView) -> StageGraph:
    """Return the graph of the stages as they are declared."""
    timings: dict[str, StageTiming] = {}
    for table in [each for each in state.list_state_sources() if each.follows_clock]:
        grace_ms, step_ms = _get_declared(table).callback_delay_ms, get_window_timing(table).step_ms
        if not isinstance(table, StoredTable):
            timings[table.name] = StageTiming(grace_ms, grace_ms, step_ms, before_end_ms=1)
        elif table.kind.ttl_ms is None:
            is_timer = table.callback == "on_due"
            timings[table.name] = StageTiming(grace_ms, grace_ms, step_ms, _BEFORE_END_MS, is_timer)
        elif table.closes_windows():  # An entry must not be overdue when it is written.
            timings[table.name] = StageTiming(0, max(0, table.kind.ttl_ms - 1), is_timer=True)
    return StageGraph(order.flow, timings, order.ordered_inputs)


def report_stage_advice(
    graph: StageGraph, state: EventTimeStateView, diagnostics: DiagnosticReporter
) -> None:
    """Report the results for which the next stage cannot wait."""
    for table in state.list_tables():
        is_expiring = table.kind.time_source is ExpiryTimeSource.PARTITION
        if is_expiring and (later := graph.find_next_stages(table.name)):
            diagnostics.report(
                DiagnosticKind.EXPIRED_WINDOW_CHAINED,
                table=table.name,
                meaning=f"its results reach {' and '.join(later)}, which cannot wait for them. Its "
                "windows close only when a newer record arrives",
            )
    declared = {e.name: _get_declared(e).name for e in state.list_state_sources()}
    for cycle in graph.cycles:
        names = sorted({declared[each] for each in cycle})
        diagnostics.report(
            DiagnosticKind.EVENT_TIME_CYCLE,
            table=names[0],
            meaning=f"the results of {' and '.join(names)} can return to code that uses the table "
            "that emitted them. A watermark cannot wait for itself, so results within this cycle "
            "can be late",
        )
