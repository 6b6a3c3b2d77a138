"""Looks up the event-time tables of tasks, and the topics that feed them.

Tasks with the same input topics share one result, so a commit consults the topology once instead
of once per task. `TaskWatermarks` keeps the results only during one commit. A new dataflow graph
discards them earlier.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.decisions.event_time.watermarks import FeedingTopics
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.task import Task
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.chained_stages import ChainedStages
    from onceflow.engine.watermarks.state_registry_protocol import EventTimeStateView


class FedTable(NamedTuple):
    """An event-time table, its feeding topics, and whether other tables or readers limit it."""

    table: StateSource
    feeds: FeedingTopics
    is_limited: bool


@dataclass(eq=False)
class FedTableCache:
    """Caches the event-time tables by the partition count and input topics of a task."""

    state: EventTimeStateView
    graph: DataflowGraph
    stages: ChainedStages
    find_feeds: Callable[[StateSource, Task], FeedingTopics]

    def __post_init__(self) -> None:
        self._tables: dict[tuple[int, frozenset[str]], list[FedTable]] = {}
        self._flow: Dataflow | None = None

    def clear(self) -> None:
        self._tables.clear()

    def list_tables(self, partition_count: int) -> list[StateSource]:
        """Return the event-time tables with this count in firing order, then the aggregates."""
        tables = sorted(self.state.list_tables(), key=attrgetter("firing_rank"))
        sources: list[StateSource] = [*tables, *self.state.aggregates]
        if self.stages.graph.writers:
            by_name = {each.name: each for each in sources}
            sources = [by_name[each] for each in self.stages.graph.sort_for_firing(tuple(by_name))]
        return [e for e in sources if e.follows_clock and e.partition_count == partition_count]

    def map_tasks(self, tasks: Iterable[Task]) -> dict[Task, list[FedTable]]:
        """Return the tables of each task, including any that are not yet open there."""
        flow, get_topic = self.graph.flow, attrgetter("topic")
        if flow is not self._flow:
            self._tables, self._flow = {}, flow
        found: dict[Task, list[FedTable]] = {}
        for task in tasks:
            key = task.id.partition_count, frozenset(map(get_topic, task.watermarks.inputs))
            if key not in self._tables:
                limited = {*flow.history_readers, *self.stages.graph.holds}
                self._tables[key] = [
                    FedTable(each, self.find_feeds(each, task), each.name in limited)
                    for each in self.list_tables(task.id.partition_count)
                ]
            found[task] = self._tables[key]
        return found
