"""Detects that a callback's rows move to other outbox partitions, and must wait for older rows.

A row that is written directly enters the outbox partition of its task. A row that passes through
the rows topic enters the partition of its key. Outbox partitions are delivered independently.

A worker stores its incarnation as a `kinds.DIRECT_ROWS` record, no later than a task's first direct
row. Unless that record names the task's last owner, the outboxes may still hold rows of the task
that have passed through the rows topic.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds
from onceflow.ids import Incarnation, Partition
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.outbox_applier import OutboxSinkWriter
    from onceflow.engine.metadata.records import MetadataRecord

log = EventLogger(__name__)


@dataclass(eq=False)
class OutboxBarrier:
    """Waits for the messages that some outboxes have when `is_passed` is first called."""

    writers: Sequence[OutboxSinkWriter]
    _ends: dict[str, dict[Partition, int]] = field(default_factory=dict[str, dict[Partition, int]])

    async def is_passed(self) -> bool:
        for each in self.writers:
            if each.topic not in self._ends:
                partitions = [Partition(each.topic, n) for n in range(each.partition_count)]
                self._ends[each.topic] = await each.clients.admin.fetch_end_offsets(partitions)
        self.writers = [e for e in self.writers if not await e.flush_up_to(self._ends[e.topic])]
        return not self.writers


class CallbackRouteStore:
    """Reads and writes the records. A task is identified by its partition of the rows topic."""

    def __init__(self, context: WorkerContext, backup: OffsetBackup) -> None:
        self.backup = backup
        self._context = context
        self._pending: dict[Partition, str] = {}
        self._uncommitted: dict[Partition, str] = {}

    def take_over(
        self,
        partition: Partition,
        last_owner: Incarnation | None,
        *,
        has_had_rows: bool,
    ) -> bool:
        """Return whether the task must wait for the outboxes. If so, call `record` afterwards."""
        self._pending.pop(partition, None)
        self._uncommitted.pop(partition, None)
        writer = self.backup.store.get(kinds.DIRECT_ROWS, partition)
        if not has_had_rows or (writer is not None and writer == last_owner):
            self._pending[partition] = self._context.incarnation
            return False
        if writer == self._context.incarnation:
            self._pending[partition] = ""  # The claim makes this worker the last owner again.
        log.warning(
            LogEvent.CALLBACK_ROWS_REROUTED,
            topic=partition.topic,
            partition=partition.number,
            meaning="older rows of a callback may have passed through this topic, and so entered "
            "other outbox partitions than its next rows will. The task pauses until they are "
            "delivered",
            action="none is needed, unless onceflow_outbox_lag does not fall",
        )
        return True

    def record(self, partition: Partition) -> None:
        """Store the record of a task with the next commit, even if the worker is idle."""
        self._pending[partition] = self._context.incarnation
        self.backup.request_offset_recommit()

    def build_records(self, owned: Iterable[Partition]) -> list[MetadataRecord]:
        """Return the records for the transaction that is about to commit."""
        pending = self._pending
        self._uncommitted = {p: pending[p] for p in owned if p in pending} if pending else {}
        return [kinds.DIRECT_ROWS.encode(*each) for each in self._uncommitted.items()]

    def mark_committed(self) -> None:
        self._pending = dict(self._pending.items() - self._uncommitted.items())
        self.discard_uncommitted()

    def discard_uncommitted(self) -> None:
        self._uncommitted = {}
