"""Stores how far the windows of a table with ``expires=`` are closed, in metadata records.

Other tables keep that time in a row of their changelog. But Faust can take over the changelog of
this kind of table, and would fail to decode such a row. The changelog of a set table has no rows.

A record's key has the partition count, so no command needs to rewrite it in a rescale. Without the
offset backup topic there are no records, and a restart continues from the newest stored window.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import gcd, inf
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.watermarks import max_ignoring_none
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords, MetadataStore
from onceflow.engine.stores.window_expiry import ClosedWindowsRow, WindowCloseTimeStore
from onceflow.state.window_key_codec import GRACE_KEY

if TYPE_CHECKING:
    from onceflow.engine.stores.changelog_flush import PartitionRowChanges
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.state.task_store import TaskStore


def _build_key(table: str, count: int, number: int) -> tuple[str, bytes]:
    return table, f"{count} {number}".encode()


def get_own_close_time(
    metadata: MetadataRecords, table: str, count: int, number: int
) -> ClosedWindowsRow | None:
    """Return how far partition ``number`` of ``count`` has itself closed expiring windows."""
    row = metadata.get(kinds.CLOSE_TIME, _build_key(table, count, number))
    return None if row is None else ClosedWindowsRow(*row)


def read_close_time(
    metadata: MetadataRecords, table: str, count: int, number: int
) -> ClosedWindowsRow | None:
    """Return how far partition ``number`` of ``count`` is closed for all of its keys.

    Until it has closed a window itself, it inherits the lowest time among the partitions of another
    count that its keys can come from.
    """
    if (own := get_own_close_time(metadata, table, count, number)) is not None:
        return own
    stored: dict[int, dict[int, ClosedWindowsRow]] = {}
    for (name, place), row in metadata.scan(kinds.CLOSE_TIME).items():
        if name == table:
            other, other_number = map(int, place.split())
            stored.setdefault(other, {})[other_number] = ClosedWindowsRow(*row)
    inherited: list[ClosedWindowsRow | None] = []
    for other, rows in stored.items():
        step = gcd(count, other)
        sources = [rows.get(each) for each in range(number % step, other, step)]
        inherited.append(min(sources, key=_get_closed_ms))
    return _choose_latest(inherited)


def _get_closed_ms(row: ClosedWindowsRow | None) -> float:
    return -inf if row is None or row.closed_ms is None else row.closed_ms


def _choose_latest(rows: Iterable[ClosedWindowsRow | None]) -> ClosedWindowsRow | None:
    return max(filter(None, rows), key=_get_closed_ms, default=None)


class RecordedCloseTime(WindowCloseTimeStore):
    """The close time of one partition of a table with ``expires=``."""

    def __init__(
        self, table: StoredTable, number: int, store: TaskStore, metadata: MetadataStore
    ) -> None:
        super().__init__(store, table.name, GRACE_KEY, table.callback_delay_ms)
        self._source = table
        self._number = number
        self._metadata = metadata
        self._policy: object = None
        self._committed = super()._read_row()  # The table may have had a grace period.
        self._written: ClosedWindowsRow | None = None
        self._adopt_records()

    def refresh(self) -> None:
        """Read the records before the first epoch, and after a cutover, which adds some."""
        policy = self._source.context.upgrade_policy
        if policy is not self._policy:
            self._policy = policy
            self._adopt_records()

    def _adopt_records(self) -> None:
        if not self._source.context.mode.reads_close_times:
            return
        read = get_own_close_time if self._source.context.rescale is None else read_close_time
        count = self._source.partition_count
        recorded = read(self._metadata.snapshot, self._table, count, self._number)
        self._committed = _choose_latest([self._committed, recorded])
        self.closed_before_ms = max_ignoring_none(
            self.closed_before_ms, None if recorded is None else recorded.closed_ms
        )

    def _read_row(self) -> ClosedWindowsRow | None:
        return self._committed

    def _write_row(
        self, row: ClosedWindowsRow, rows: PartitionRowChanges, changelog_key: bytes
    ) -> None:
        del rows, changelog_key
        self._written = row
        if row.closed_ms is not None:
            key = _build_key(self._table, self._source.partition_count, self._number)
            value = row.grace_ms, row.closed_ms, [*row.boundaries_ms]
            self._metadata.put_once(kinds.CLOSE_TIME, key, value)

    def on_commit(self) -> None:
        self._committed = self._written or self._committed
        self._written = None

    def on_abort(self) -> None:
        super().on_abort()
        self._written = None


def inherit_close_time(table: StoredTable, part: TablePartition) -> None:
    """Keep the windows closed that a table with a grace period closed while it had ``expires=``."""
    if part.closed is not None and table.context.mode.reads_close_times:
        metadata = get_component_registry(table.app)[MetadataStore].snapshot
        row = get_own_close_time(metadata, table.name, table.partition_count, part.number)
        part.closed.inherited_ms = None if row is None else row.closed_ms
