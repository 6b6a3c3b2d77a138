"""Detects that a callback's rows move to other outbox partitions, and must wait for older rows.

A row that is written directly enters the outbox partition of its task. A row that passes through
the rows topic enters the partition of its key. Outbox partitions are delivered independently.

A worker that writes a task's rows directly stores its incarnation as a `kinds.DIRECT_ROWS` record,
no later than its first row. A worker that queues the rows deletes the record. Releases up to 0.3.0
do neither, so the record proves direct writes only if it names the task's last owner.

Those releases cannot wait or warn either, so the worker from which they take a task warns. Giving
direct rows the partition of their key would avoid the change, but agents' rows could overtake them.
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
    from onceflow.engine.clients.worker_context import WorkerContext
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
        self._bypassed: set[str] = set()
        self.recorded: dict[Partition, str] = {}
        """The records that this worker has committed, until the next owner is known."""
        self._pending: dict[Partition, str | None] = {}
        self._uncommitted: dict[Partition, str | None] = {}

    def take_over(
        self,
        partition: Partition,
        last_owner: Incarnation | None,
        *,
        is_direct: bool,
        has_had_rows: bool,
    ) -> bool:
        """Return whether older rows may have taken the other route. If so, call `record` later."""
        self.recorded.pop(partition, None)
        self._pending.pop(partition, None)
        self._uncommitted.pop(partition, None)
        writer = self.backup.store.get(kinds.DIRECT_ROWS, partition)
        if is_direct:
            self._bypassed.add(partition.topic)
            is_changed = writer is None or writer != last_owner
            must_wait = is_changed and has_had_rows
            if not must_wait:
                self._pending[partition] = self._context.incarnation
            elif writer == self._context.incarnation:
                self._pending[partition] = ""  # The claim makes this worker the last owner again.
        else:
            is_changed = must_wait = writer is not None
        if must_wait or (is_changed and last_owner and self.backup.is_enabled):
            _warn_of_new_route(partition, is_direct=is_direct)
        return must_wait

    def check_next_owner(self, partition: Partition) -> None:
        """Warn if another worker has claimed a partition without replacing this worker's record."""
        if self.backup.store.get(kinds.DIRECT_ROWS, partition) == self.recorded.pop(partition):
            _warn_of_new_route(partition, is_direct=False)

    def warn_of_backlog(self, sink: str, inputs: Iterable[str]) -> None:
        """Warn if an outbox that a stopping worker could not drain may hold direct rows."""
        if self._bypassed.intersection(inputs):
            log.warning(
                LogEvent.CALLBACK_ROWS_UNDELIVERED,
                sink=sink,
                meaning="the next worker delivers the rows that remain in this outbox. If it runs "
                "onceflow 0.3.0 or earlier, its callbacks write to other outbox partitions, so "
                "these older rows can overwrite newer ones",
                action="before a downgrade, run this release until onceflow_outbox_lag is 0",
            )

    def record(self, partition: Partition, *, is_direct: bool) -> None:
        """Store a task's new route with the next commit, even if the worker is idle."""
        self._pending[partition] = self._context.incarnation if is_direct else None
        self.backup.request_offset_recommit()

    def build_records(self, owned: Iterable[Partition]) -> list[MetadataRecord]:
        """Return the records for the transaction that is about to commit."""
        pending = self._pending
        self._uncommitted = {p: pending[p] for p in owned if p in pending} if pending else {}
        return [kinds.DIRECT_ROWS.encode(*each) for each in self._uncommitted.items()]

    def mark_committed(self) -> None:
        if self.backup.is_enabled:
            self.recorded |= {each: writer for each, writer in self._uncommitted.items() if writer}
        self._pending = dict(self._pending.items() - self._uncommitted.items())
        self.discard_uncommitted()

    def discard_uncommitted(self) -> None:
        self._uncommitted = {}


def _warn_of_new_route(partition: Partition, *, is_direct: bool) -> None:
    log.warning(
        LogEvent.CALLBACK_ROWS_REROUTED,
        topic=partition.topic,
        partition=partition.number,
        meaning=f"a callback's rows now {'bypass' if is_direct else 'pass through'} this "
        "topic, and so enter other outbox partitions. If the task's new owner runs onceflow 0.3.0 "
        "or earlier, older rows can arrive after its rows, and overwrite them in a sink with a "
        "key. Later releases pause the task until the older rows are delivered",
        action="while such workers run, and before a downgrade, start or stop workers "
        "only if onceflow_outbox_lag is 0. See 'onceflow docs upgrading'",
    )
