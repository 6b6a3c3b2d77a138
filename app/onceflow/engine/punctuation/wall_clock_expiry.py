"""Finds the entries with a wall-clock TTL whose ``on_expire`` must run before the next record.

A record sees such a table as of a time at which no callback was due. So no callback can follow a
record that took its entry for expired, and undo what that record has written.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from onceflow.engine.event_time.ttl_expiry import TtlQueue

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.event_time.ttl_partition import TtlCallbackPartition
    from onceflow.engine.execution.gate import RecordDeliveryGate
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.ids import Partition

_POSTPONED_MS_MAX: Final = 2_000
"""How long an entry may outlive its TTL, so that no record waits for those of other agents."""


class DueExpiries(NamedTuple):
    """The entries of a table partition that have expired by ``now_ms``."""

    table: StoredTable
    queue: TtlQueue
    now_ms: int


def has_wall_clock_expiry(table: StoredTable) -> bool:
    """Return whether a table has a wall-clock TTL and an ``on_expire`` callback."""
    return bool(table.kind.ttl_ms) and not table.follows_clock and table.closes_windows()


class WallClockExpiryFinder:
    """Sets the time at which records see ``tables``, during one epoch."""

    def __init__(
        self,
        context: WorkerContext,
        gate: RecordDeliveryGate,
        graph: DataflowGraph,
        tables: Sequence[StoredTable],
    ) -> None:
        self._context = context
        self._gate = gate
        self._graph = graph
        self._tables = tables
        self._queues: dict[Partition, list[tuple[StoredTable, TtlQueue]]] = {}
        self._due_ms: int | None = None
        """The time that stands still until a record has passed, which renewals cannot prevent."""

    def find(self, partition: Partition, paused: Container[tuple[int, str]]) -> DueExpiries | None:
        """Return what is due before a record, except in the partitions of ``paused`` callbacks."""
        if partition not in self._queues:
            self._queues[partition] = self._create_queues(partition)
        now_ms = self._due_ms or self._context.mode.clock.wall_ms()
        for table, queue in self._queues[partition]:
            if (partition.number, table.name) in paused:
                queue.part.record_time_ms = None
            elif (due_ms := queue.first_due_ms(now_ms)) is None:
                queue.part.record_time_ms = now_ms
            elif now_ms - due_ms <= _POSTPONED_MS_MAX and self._is_busy():
                queue.part.record_time_ms = due_ms - 1
            else:
                self._due_ms = now_ms
                return DueExpiries(table, queue, now_ms)
        self._due_ms = None
        return None

    def _is_busy(self) -> bool:
        return self._gate.closed or any(each.in_progress for each in self._gate.cursors)

    def _create_queues(self, partition: Partition) -> list[tuple[StoredTable, TtlQueue]]:
        context = self._context
        return [
            (table, TtlQueue(cast("TtlCallbackPartition", table.parts[partition.number])))
            for table in self._tables
            if partition.number in table.parts
            and table.partition_count == context.topology.partition_counts.get(partition.topic)
            and partition.topic in self._graph.get_topics_that_update_table(table)
            and not context.is_event_time_frozen
            and table.name not in context.upgrade_policy.frozen_tables
        ]
