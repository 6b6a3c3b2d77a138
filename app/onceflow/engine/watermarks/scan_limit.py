"""Keeps watermarks before the first records of topics that a pattern has yet to find.

A topic that was missing from a scan of the cluster had no records at that time. So the time of the
last complete scan limits every topic that meets a pattern, and not only the pattern's own topics,
which a table may leave out as idle. Each worker applies its own scan, also to the watermarks that
it reads from others: it may not yet know a source that they have found.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.topic_peers import find_topics_meeting

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.decisions.event_time.watermarks import FeedingTopics, Progress
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.ids import Partition


class ScanLimit:
    """Tells which watermarks wait for the scans of `PatternWatcher`."""

    def __init__(self, context: WorkerContext, graph: DataflowGraph) -> None:
        self._context = context
        self._graph = graph
        self._flow: Dataflow | None = None
        self._topics = frozenset[str]()
        self._scanned_ms: int | None = None

    def advance(self, scanned_ms: int) -> None:
        """Note when a scan began whose topics are all read or excluded, or 0 if some are not."""
        self._scanned_ms = max(scanned_ms, self._scanned_ms or 1)  # 0 would mean "no watermark".

    @property
    def topics(self) -> frozenset[str]:
        """The topics whose watermarks are limited. No topic joins a bounded run or a test."""
        context = self._context
        if self._scanned_ms is None or context.is_bounded or not context.mode.waits_for_producers:
            return frozenset()
        if (flow := self._graph.flow) is not self._flow:
            matched = [topic for each in context.topology.patterns.values() for topic in each]
            self._flow = flow
            self._topics = find_topics_meeting(flow, matched)
        return self._topics

    def get_limit_ms(self, topic: str) -> int | None:
        """Return the highest watermark that a topic may have now, or None if there is no limit."""
        return self._scanned_ms if topic in self.topics else None

    def limit_inputs(
        self, progress: dict[Partition, Progress], feeds: Iterable[FeedingTopics]
    ) -> None:
        """Add the limit to the ``progress`` of a task whose tables have these ``feeds``.

        An input that only leads to a sorted topic is left to the readers of that topic. Its commit
        marker then has its highest event time, which would otherwise need a backup in each commit.
        """
        if not (topics := self.topics):
            return
        forwarded = self._graph.order.sort_key_sources.difference(*feeds)
        for partition, own in progress.items():
            if partition.topic in topics and partition.topic not in forwarded:
                progress[partition] = own._replace(scanned_ms=self._scanned_ms)
