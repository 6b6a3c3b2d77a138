"""Finds the timers and TTL entries that are due before a record, although the watermark is not.

With several inputs or behind a repartition, a quiet partition holds the watermark back. How long it
does so differs between live processing and a backlog. The records are in time order, however, so a
record's own timestamp shows that an entry is *overdue*.

Firing all overdue entries would be too much: the quiet partition may just have a delayed producer,
whose records cancel them. So only the entry with the record's key fires. If an agent turns out to
use other keys in a way that matters, all overdue entries of that table fire from then on.

The watermark also stands still while a split settles. Then only the record's own entry ever fires.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.event_time.timer_queues import DueTimeQueue
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.execution.side_effect_guard import mark_attempt_uncommittable
from onceflow.engine.metadata import kinds
from onceflow.engine.watermarks.per_record_watermarks import (
    ReaderWatermark,
    min_reader_watermark_ms,
)
from onceflow.environment import env
from onceflow.errors import StaleAttempt

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.stores.cache_entry import TableCacheEntry
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.kafka.records import RecordRun

_REPEATED: Final = (
    "A timer or TTL entry with another key was due before a record. The transaction is repeated "
    "once. No action is needed."
)


@dataclass(slots=True, eq=False)
class OverdueEntryFinder:
    """Finds the overdue entries of one table partition, during one epoch.

    Fields:
        cursors: The subscriptions whose records are in time order with all others of the table.
        fires_all: Whether entries fire whatever the record's key.
        uses_other_tables: Whether the callback can affect a record that does not touch the entry.
        unordered: The table's readers, if their records are not in time order. An entry is then
            overdue only if they have passed it, so that just the table's `WatermarkHold` delays it.
    """

    table: StoredTable
    queue: DueTimeQueue
    cursors: list[SubscriptionCursor]
    backup: OffsetBackup
    fires_all: bool
    uses_other_tables: bool
    unordered: Sequence[ReaderWatermark] = ()

    def watch_keys(self) -> None:
        """Have the table report its accesses, unless it is known to be used with other keys."""
        store, name = self.backup.store, self.table.name
        part: Any = self.queue.part
        if store.get(kinds.OTHER_KEYS, name) or store.has_put(kinds.OTHER_KEYS, name):
            self.fires_all = True
            part.fired.has_other_keys = True
        part.on_access = None if self.fires_all else self._on_access

    def _get_due_limit_ms(self, record_ms: int) -> int:
        """An entry with a TTL is gone at its due time, but a timer can still be cancelled."""
        at_ms = record_ms - (self.table.kind.ttl_ms is None)
        return min(at_ms, min_reader_watermark_ms(self.unordered)) if self.unordered else at_ms

    def find(
        self, cursor: SubscriptionCursor, run: RecordRun, index: int, record_ms: int
    ) -> tuple[int, bytes] | None:
        """Return the due time and the store key of an entry that must fire before a record."""
        limit_ms = self._get_due_limit_ms(record_ms)
        if self.queue.first_due_ms(limit_ms) is None or cursor not in self.cursors:
            return None
        if cursor.merge is not None and cursor.merge.is_overtaking:
            return None  # The records that it overtakes may still cancel the entry.
        if self.fires_all:
            return self.queue.first
        store_keys: list[bytes] = []
        with suppress(Exception):  # The table cannot have a key that fails here.
            for key in _list_record_keys(cursor, run, index):
                store_keys += [self.queue.part.peek_cell(key).store_key]
        dues = [(self.queue.get_due_ms(each), each) for each in store_keys]
        return next(((ms, each) for ms, each in dues if ms is not None and ms <= limit_ms), None)

    def _on_access(self, key: Any, cell: TableCacheEntry) -> None:
        record = current_record()
        if record is None or isinstance(record.batch, CallbackBatch):
            return
        run, cursor = record.batch.run, record.channel.cursor
        limit_ms = self._get_due_limit_ms(run.event_times[record.index])
        due_ms = None if self.uses_other_tables else self.queue.get_due_ms(cell.store_key)
        if not self.uses_other_tables and (due_ms is None or due_ms > limit_ms):
            return
        if cursor in self.cursors and key not in _list_record_keys(cursor, run, record.index):
            env.reach("timers_with_other_keys")
            self.backup.store.put(kinds.OTHER_KEYS, self.table.name, 1)
            self.watch_keys()
            mark_attempt_uncommittable(cursor.gate, StaleAttempt(_REPEATED))


def _list_record_keys(cursor: SubscriptionCursor, run: RecordRun, index: int) -> list[Any]:
    """Return a record's key, and its text if the topic declares no key type."""
    try:
        key = cursor.decode_key(run, index)
    except Exception:  # noqa: BLE001 - the agent gets the error if it reads the key
        return []
    return [key.decode(errors="replace"), key] if isinstance(key, bytes) else [key]
