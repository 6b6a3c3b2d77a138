"""Keeps the history of a versioned table until its readers have passed.

The table may be far ahead of its readers, because it is not merged with them. Their progress
therefore limits the watermark by which versions expire. It never raises that watermark, and no
record or callback waits for it.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from onceflow.decisions.event_time.watermarks import FeedingTopics, WatermarkState, min_watermark
from onceflow.engine.watermarks.stage_waits import StageView

if TYPE_CHECKING:
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import Task
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


class WatermarkView(StageView, Protocol):
    """The part of `TaskWatermarks` that shows how far readers are."""

    def iter_input_limits_ms(
        self, task: Task, watermarks: WatermarkState, topics: FeedingTopics
    ) -> Iterator[int | None]: ...


def iter_reader_times_ms(
    graph: DataflowGraph,
    watermarks: WatermarkView,
    table: StateSource,
    task: Task,
    state: WatermarkState,
) -> Iterator[int | None]:
    """Yield the earliest time at which each reader may still look up a version; None if unknown.

    Yield nothing for idle readers, and for a table without history.
    """
    readers = graph.flow.history_readers.get(table.name)
    if readers is None:
        return
    if graph.awaits_repartition(table, frozenset([e.topic for e in state.inputs]), readers.topics):
        yield None
    yield from watermarks.iter_input_limits_ms(task, state, readers.topics)
    for other, part in watermarks.event_time_tables(task):
        if other.name in readers.callbacks:
            # The callbacks of this epoch have yet to run, so only the committed state counts.
            at_ms = min_watermark(
                [
                    task.watermarks.table_watermark_ms(watermarks.feeding_topics(table, task)),
                    *watermarks.iter_input_limits_ms(task, task.watermarks, readers.topics),
                ]
            )
            at_ms = watermarks.stages.get_hold(other).apply(at_ms)
            if at_ms is not None and part.has_due_rows(at_ms):
                dues = part.due_time_range(at_ms)
                at_ms = None if dues is None else dues.first_ms
            yield None if at_ms is None else max(0, at_ms - other.callback_delay_ms)
