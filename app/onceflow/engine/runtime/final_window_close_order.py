"""Keeps downstream tables behind upstream ones while a bounded run closes all windows.

A window's result is emitted a grace period after its event time. If both tables advanced to the
same time, the result would be late for a downstream window that has closed meanwhile. So a
downstream table advances only to just before the earliest result that can still be emitted for it.
`engine.event_time.upstream_watermarks` enforces the same rule while there is input.

Tables with the same input topics share one watermark, so limits apply per set of input topics.
Within a cycle there is no limit, because every table would wait for itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from onceflow.decisions.event_time.watermarks import FeedingTopics
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_context import WorkerContext
    from onceflow.engine.event_time.task_watermarks import TaskWatermarks
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_BEFORE_END_MS = 100
"""The gap between the end of a Faust window and the start of the next window. A window's result has
the end as its timestamp.
"""


class DownstreamWatermarkLimiter:
    """Limits the watermarks of tables that receive the results of other tables."""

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
        reached = {key: graph.find_downstream_topics(table) for key, table in tables.items()}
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
        """Yield the time at which the next window closes in each table partition. Each item holds
        the table, its input topics and that time.
        """
        watermarks = self._watermarks
        limit_ms = watermarks.wall_ms() + self._context.settings.clock_ahead_ms
        for task in watermarks.tasks_with_watermarks():
            for table, part in watermarks.event_time_tables(task):
                if (
                    table.closes_windows()
                    and (due_range := part.due_time_range(limit_ms)) is not None
                ):
                    yield table, watermarks.feeding_topics(table, task), due_range.first_ms

    def compute_watermark_limits_ms(self) -> dict[FeedingTopics, int]:
        """Return how far downstream tables may advance once all emitted results are processed."""
        limits_ms: dict[FeedingTopics, int] = {}
        for table, feeds, first_ms in self.iter_first_due_times():
            limit_ms = max(0, first_ms - _emit_delay_ms(table) - _BEFORE_END_MS - 1)
            for each in self._receivers.get((table.name, feeds), ()):
                limits_ms[each] = min(limit_ms, limits_ms.get(each, limit_ms))
        return limits_ms


def _emit_delay_ms(table: Any) -> int:
    """Return how long after its event time a result is emitted."""
    if isinstance(table, WindowedAggregate):
        return table.spec.grace_ms or 0
    return table.callback_delay_ms
