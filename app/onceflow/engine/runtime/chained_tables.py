"""Keeps downstream tables behind their upstream tables while a bounded run closes all windows.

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

from onceflow.decisions.event_time.watermarks import Feeds
from onceflow.engine.tables.aggregate import WindowedAggregate

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.event_time.task_watermarks import TaskClocks
    from onceflow.engine.topology.dataflow_graph import Graph

_BEFORE_END_MS = 100
"""Faust's windows end this long before the next one starts, and results have that timestamp."""


class ChainedTables:
    """The tables of this worker whose results reach other tables through topics."""

    def __init__(self, context: Context, clocks: TaskClocks, graph: Graph) -> None:
        self._context = context
        self._clocks = clocks
        tables = {
            (table.name, clocks.feeds(table, task)): table
            for task in clocks.timed()
            for table, _ in clocks.parts(task)
        }
        reached = {key: graph.downstream(table) for key, table in tables.items()}
        reached_from: dict[Feeds, set[str]] = {}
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
    def exist(self) -> bool:
        """Whether any table has to wait for another."""
        return any(self._receivers.values())

    def first_dues(self) -> Iterator[tuple[Any, Feeds, int]]:
        """Yield the table, its input topics and the first due time, per non-empty partition."""
        clocks = self._clocks
        bound_ms = clocks.wall_ms() + self._context.settings.clock_ahead_ms
        for task in clocks.timed():
            for table, part in clocks.parts(task):
                if table.closes_windows() and (dues := part.dues(bound_ms)) is not None:
                    yield table, clocks.feeds(table, task), dues.first_ms

    def limits_ms(self) -> dict[Feeds, int]:
        """Return how far downstream tables may advance once all emitted results are processed."""
        limits_ms: dict[Feeds, int] = {}
        for table, feeds, first_ms in self.first_dues():
            limit_ms = max(0, first_ms - _delay_ms(table) - _BEFORE_END_MS - 1)
            for each in self._receivers.get((table.name, feeds), ()):
                limits_ms[each] = min(limit_ms, limits_ms.get(each, limit_ms))
        return limits_ms


def _delay_ms(table: Any) -> int:
    """Return how long after its event time a result is emitted."""
    if isinstance(table, WindowedAggregate):
        return table.spec.grace_ms or 0
    return table.called_later_ms
