"""Warns when records are late only because the watermark went ahead without their partition.

That happens after an idle timeout, or when a record closes a window (`overdue_windows`). Such a
record is within the grace period of its own partition, so ``idle_after=`` would have saved it.

A record of a topic that the application writes does not name its source partition. The evidence is
then a source that has just delivered records, and was no further than the late record before.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from onceflow.ids import Partition, TaskId
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.task import OpenTasks
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.quiet_partitions import QuietPartitions


_EVIDENCE_MS: Final = 5_000
"""How far apart a late record and the poll that shows its source's commit may be."""


class LateRecordWarner:
    """Warns once per table, and names the topics that need ``idle_after=``."""

    def __init__(
        self, context: WorkerContext, graph: DataflowGraph, tasks: OpenTasks, quiet: QuietPartitions
    ) -> None:
        self._context = context
        self._graph = graph
        self._tasks = tasks
        self._quiet = quiet
        self._warned: set[str] = set()
        self._unexplained: dict[tuple[str, Partition], tuple[int, int, int]] = {}
        """The recent entries of `WorkerContext.pop_late_record_counts`, each with its time."""

    def warn_if_late_due_to_idleness(self, now_ms: int) -> None:
        """Check the late records of the epoch, before its watermarks are computed."""
        for (table, partition), (count, limit_ms) in self._context.pop_late_record_counts().items():
            self._unexplained[table, partition] = count, limit_ms, now_ms
            if self._was_left_behind(partition, limit_ms):
                self._warn(table, count, {partition.topic})
        for (table, partition), (count, limit_ms, at_ms) in [*self._unexplained.items()]:
            if table in self._warned or now_ms - at_ms > _EVIDENCE_MS:
                del self._unexplained[table, partition]
            elif sources := self._find_sources(partition.topic):
                delayed = self._quiet.find_delayed_topics(limit_ms, at_ms - _EVIDENCE_MS)
                self._warn(table, count, sources & delayed)

    def _find_sources(self, topic: str) -> set[str]:
        return self._graph.flow.find_upstream_topics({topic}) - {topic, *self._graph.origins}

    def _was_left_behind(self, partition: Partition, limit_ms: int) -> bool:
        """Return whether a watermark had passed ``limit_ms``, but no record of the partition."""
        count = self._context.topology.partition_counts[partition.topic]
        task = self._tasks.get(TaskId(count, partition.number))
        if task is None or partition.topic in self._graph.origins:
            return False
        at, reached = task.watermarks.inputs.get(partition), task.watermarks.table_watermarks
        return at is not None and any(
            partition.topic in feeds and at.latest_record_ms <= limit_ms < reached_ms
            for feeds, reached_ms in reached.items()
        )

    def _warn(self, table: str, count: int, topics: set[str]) -> None:
        if not topics or table in self._warned:
            return
        self._warned.add(table)
        self._context.diagnostics.report(
            DiagnosticKind.LATE_AFTER_SILENCE,
            table=table,
            records=count,
            topics=sorted(topics),
            meaning="these records are late because the watermark advanced and closed their "
            "windows while their producer paused or was behind the others; further late records "
            "are counted in onceflow_late_records_total",
            action=f"set idle_after= on {', '.join(sorted(topics))} to more than the longest pause "
            "of a producer, or lengthen the table's grace=",
        )
