"""Finds the partitions of repartition topics that have lost all their sources, and are processed.

If the topics that a pattern has forwarded are deleted, only its placeholder feeds their repartition
topic. The watermark of that topic then stands still, although no record can arrive. So once it is
processed, it counts for no watermark, like the deleted topics themselves. A topic that joins later
replaces the placeholder, and `ScanLimit` protects its first records.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.watermark_propagation import SourcePartitionSnapshot
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


class EndedPartitions:
    """Contains the partitions that the last poll has shown to have ended."""

    def __init__(self, context: WorkerContext, graph: DataflowGraph) -> None:
        self._patterns = context.topology.patterns
        self._graph = graph
        self._flow: Dataflow | None = None
        self._ended = set[Partition]()

    def __contains__(self, partition: Partition) -> bool:
        return partition in self._ended and self._flow is self._graph.flow

    def add_poll(
        self,
        flow: Dataflow,
        commits: Mapping[Partition, CommittedOffset],
        is_processed: Callable[[Partition], bool],
    ) -> None:
        """Apply a poll that began under ``flow``. It includes all origins of its partitions."""
        self._flow, self._ended = flow, set[Partition]()
        if not self._patterns:
            return
        graph, own = self._graph, {each.repartition_topic for each in self._patterns.values()}
        for topic in graph.origins:
            chain = graph.find_origin_topics([topic]) - self._patterns.keys()
            if not chain <= graph.origins.keys() - graph.joins.keys():
                continue
            if all(is_processed(each) for each in commits if each.topic in chain - {topic}):
                self._ended.update(
                    each
                    for each, at in commits.items()
                    # A group_by() of a pattern that has had no record yet is an empty input.
                    if each.topic == topic and (topic in own or (at.marker and at.marker.clock))
                    if is_processed(each)
                )

    def remove_from(
        self, sources: Mapping[Partition, SourcePartitionSnapshot]
    ) -> dict[Partition, SourcePartitionSnapshot]:
        """Return the sources that have not ended. If all have, they count as empty ones."""
        left = {p: at for p, at in sources.items() if p not in self or at.has_due_left}
        return left or {
            p: SourcePartitionSnapshot(at.offset, None, is_read=True) for p, at in sources.items()
        }
