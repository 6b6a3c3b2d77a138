"""Covers the cases in which a stage is behind the input of the next one.

A `WatermarkHold` presumes the opposite. That fails where the next stage has left an idle partition
out of its watermark, and where the active version of a blue/green upgrade limits a standby.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Protocol

from onceflow.decisions.event_time.watermarks import (
    HOLD_MS_MAX,
    FeedingTopics,
    WatermarkState,
    min_watermark,
)
from onceflow.engine.watermarks.window_timing_settings import get_window_timing

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import Task
    from onceflow.engine.stores.window_expiry import ExpiringPartition
    from onceflow.engine.watermarks.chained_stages import ChainedStages
    from onceflow.ids import Partition


class StageView(Protocol):
    """The part of `TaskWatermarks` that describes the stages of a task."""

    context: WorkerContext
    stages: ChainedStages

    def event_time_tables(self, task: Task) -> list[tuple[StateSource, ExpiringPartition]]: ...

    def feeding_topics(self, table: StateSource, task: Task) -> FeedingTopics: ...

    def compute_table_watermark_ms(
        self, table: StateSource, task: Task, watermarks: WatermarkState
    ) -> int | None: ...


def _iter_writers(view: StageView, table: StateSource, task: Task) -> Iterator[StateSource]:
    if names := view.stages.graph.writers.get(table.name):
        names = names.difference(view.context.upgrade.policy.frozen_tables)
        yield from (each for each, _ in view.event_time_tables(task) if each.name in names)


def iter_idle_writers(
    view: StageView, table: StateSource, task: Task, watermarks: WatermarkState
) -> Iterator[tuple[StateSource, list[Partition]]]:
    """Yield the writers of a table that have idle inputs, each with those inputs.

    An input that has stood still for `HOLD_MS_MAX` does not count, or the wait might never end.
    """
    for writer in _iter_writers(view, table, task):
        feeds, inputs = view.feeding_topics(writer, task), watermarks.inputs.items()
        idle = [
            p
            for p, at in inputs
            if p.topic in feeds
            and at.watermark_ms
            and at.idle_since_ms is not None
            and (at.has_advanced_while_idle or not at.is_left_out)
        ]
        if idle and feeds != view.feeding_topics(table, task):
            yield writer, idle


def wait_for_idle_writers(view: StageView, task: Task, after: WatermarkState) -> WatermarkState:
    """Limit a task's new watermarks, so that no table passes a result of `iter_idle_writers`."""
    reached = {**after.table_watermarks}
    for table, _ in view.event_time_tables(task) if len(reached) > 1 else ():
        for writer, _ in iter_idle_writers(view, table, task, after):
            feeds, source = view.feeding_topics(table, task), view.feeding_topics(writer, task)
            if not reached.keys() >= {feeds, source}:
                continue
            limit_ms = reached[source] + view.stages.graph.spare_ms[table.name]
            before_ms = task.watermarks.table_watermark_ms(feeds) or 0
            if before_ms - HOLD_MS_MAX < limit_ms < reached[feeds] and _may_have_due_entries(
                writer, task, reached[feeds]
            ):
                reached[feeds] = max(before_ms, limit_ms)
    return replace(after, table_watermarks=reached)


def _may_have_due_entries(table: StateSource, task: Task, watermark_ms: int) -> bool:
    return table.is_dirty() or table.parts[task.id.number].has_due_rows(watermark_ms)


def derive_table_watermark_ms(
    view: StageView, table: StateSource, task: Task, input_ms: int | None
) -> int | None:
    """Return a table's watermark when its input topics are at ``input_ms``.

    The standby of a blue/green upgrade closes no window ahead of the active version. Once it is
    ready for the cutover, its watermark is exactly that limit, even if its input is behind, as
    soon as the results of earlier stages have arrived. A table that the active version lacks is
    limited only by its writers. None means that nothing may close.
    """
    upgrade, stages = view.context.upgrade, view.stages
    at_ms = stages.get_hold(table).apply(input_ms)
    if not upgrade.policy.is_shadow:
        return at_ms
    for writer in () if table.name in (upgrade.closed or ()) else _iter_writers(view, table, task):
        if (limit_ms := derive_table_watermark_ms(view, writer, task, input_ms)) is not None:
            limit_ms = stages.graph.timings[writer.name].get_next_result_ms(limit_ms)
            limit_ms += stages.graph.timings[table.name].tolerance_ms
        at_ms = min_watermark([at_ms, limit_ms])
    place = task.id.number, table.partition_count
    senders = stages.graph.senders.get(table.name, ())
    return upgrade.cap_watermark_ms(table.name, place, get_window_timing(table), at_ms, senders)


def iter_waiting_tables(view: StageView, task: Task) -> Iterator[str]:
    """Yield the tables that stay behind the active version until their senders have settled."""
    upgrade, watermarks = view.context.upgrade, task.pending or task.watermarks
    for table, _ in view.event_time_tables(task) if upgrade.unsettled else ():
        at_ms = view.compute_table_watermark_ms(table, task, watermarks)
        place = task.id.number, table.partition_count
        if at_ms != upgrade.cap_watermark_ms(table.name, place, get_window_timing(table), at_ms):
            yield table.name


def find_topics_ahead_of_results(view: StageView, task: Task, pending: WatermarkState) -> set[str]:
    """Return the task's inputs whose watermarks have passed results that are not yet emitted.

    The readers of those results follow the watermarks of partitions, and must be told to wait.
    """
    found, policy = set[str](), view.context.upgrade.policy
    if not policy.is_shadow and all(at.watermark_ms for at in pending.inputs.values()):
        return found
    for table, _ in view.event_time_tables(task):
        is_awaited = policy.is_shadow or table.name in view.stages.graph.emitting
        if not (is_awaited and table.closes_windows()) or table.name in policy.frozen_tables:
            continue
        feeds = view.feeding_topics(table, task)
        input_ms = pending.table_watermark_ms(feeds)
        seen_ms = max(input_ms or 0, _get_visible_ms(view.stages.graph.flow, feeds, pending))
        seen_ms = view.stages.get_hold(table).to_table_ms(seen_ms)
        own_ms = derive_table_watermark_ms(view, table, task, input_ms) or 0
        if own_ms < seen_ms and _may_have_due_entries(table, task, seen_ms):
            found |= feeds
    return found


def _get_visible_ms(flow: Dataflow, feeds: FeedingTopics, watermarks: WatermarkState) -> int:
    """Return the watermark of a reader that leaves out empty partitions before their task does."""
    inputs = {p.topic: at for p, at in watermarks.inputs.items() if p.topic in feeds}
    unknown = [topic for topic, at in inputs.items() if not at.watermark_ms or at.sender_ms == 0]
    if not flow.result_topics.isdisjoint(flow.find_upstream_topics(unknown)):
        return 0  # That input may be such a reader itself.
    return min([at.watermark_ms for at in inputs.values() if at.watermark_ms], default=0)
