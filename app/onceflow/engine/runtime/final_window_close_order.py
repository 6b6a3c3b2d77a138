"""Closes upstream windows before downstream windows at the end of a bounded run.

One windowed table may feed another. An upstream window emits its result one grace period after the
result's event time. If the two watermarks advanced together, the downstream window could already be
closed, and the result would be late. The downstream watermark therefore stops just before the
earliest result that may still arrive. While there is still input,
`engine.watermarks.upstream_watermarks` enforces the same rule.

Tables with the same input topics share one watermark, so the limits apply per set of input topics.
Tables in a cycle have no limit, because each table would wait for itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from onceflow.decisions.event_time.watermarks import FeedingTopics

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks


class DownstreamWatermarkLimiter:
    """Holds back the watermarks of downstream tables at the end of a bounded run.

    A downstream table receives the window results of another table. Its own windows must stay
    open until those results have arrived.
    """

    def __init__(
        self, context: WorkerContext, watermarks: TaskWatermarks, graph: DataflowGraph
    ) -> None:
        self._context = context
        self._watermarks = watermarks
        tables = {
            (table.name, watermarks.feeding_topics(table, task)): table
            for task in watermarks.tasks_with_watermarks()
            for table, _ in watermarks.event_time_tables(task)
        }
        reached = {
            key: graph.flow.find_downstream_topics(table.name) for key, table in tables.items()
        }
        reached_from: dict[FeedingTopics, set[str]] = {}
        for (_, feeds), topics in reached.items():
            reached_from.setdefault(feeds, set()).update(topics)
        self._receivers = {
            (name, feeds): [
                other
                for other, onward in reached_from.items()
                if not topics.isdisjoint(other) and onward.isdisjoint(feeds)
            ]
            for (name, feeds), topics in reached.items()
        }

    @property
    def has_downstream_tables(self) -> bool:
        """Whether any table has to wait for the results of another table."""
        return any(self._receivers.values())

    def iter_first_due_times(self) -> Iterator[tuple[Any, FeedingTopics, int]]:
        """Yield the next closing time of each table partition with windows or timers to close.

        A table is left out if closing its windows runs no callback and emits no result.

        Each item is ``(table, topics, due_ms)``. ``topics`` are the input topics that drive the
        table's watermark. ``due_ms`` is the watermark at which the partition's earliest window
        closes or its earliest timer fires.
        """
        watermarks = self._watermarks
        for table, feeds, dues in watermarks.final.iter_closable(
            watermarks.tasks_with_watermarks()
        ):
            yield table, feeds, dues.first_ms

    def compute_watermark_limits_ms(self) -> dict[FeedingTopics, int]:
        """Return how far the watermarks of downstream tables may advance.

        A table is downstream if it receives the results of another table's windows. Its
        watermark must stop just before the earliest result that may still arrive, or that
        result would be late. The limits assume that all results emitted so far have been
        processed.

        The keys of the dict are the sets of input topics of the downstream tables.
        """
        limits_ms: dict[FeedingTopics, int] = {}
        for table, feeds, first_ms in self.iter_first_due_times():
            stages = self._watermarks.stages
            before_ms = stages.get_hold(table).to_table_ms(first_ms - 1)
            limit_ms = max(0, stages.graph.timings[table.name].get_next_result_ms(before_ms) - 1)
            for each in self._receivers.get((table.name, feeds), ()):
                limits_ms[each] = min(limit_ms, limits_ms.get(each, limit_ms))
        return limits_ms
