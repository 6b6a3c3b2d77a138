"""The store of one task: its tables and their changelog positions, written together.

Decides when local state may be used, and keeps it a prefix of the changelog:

* INV-STATE-1: only ``apply`` and ``replay`` write, the first after Kafka's commit, the second from
  committed changelog records. Nothing uncommitted ever gets here.
* INV-STATE-2: a table's rows and its position are written in one batch over all column families, so
  at every open each table is the fold of its changelog up to the position beside it.

There is no write-ahead log. It would save only the latest applies of a killed worker, which the
changelog holds too and a restore replays. Measured in batches of 10,000 rows of 60 bytes, it adds
0.06 us to the 0.69 us that a row takes, and writes every byte to disk once more. Omitting it is
safe because all column families are flushed atomically (``atomic_flush``, and
``StoreMemoryBudget.force_flush_on_write`` for the flushes that we start), so that after a kill the
disk holds all families as of one batch. Rows wait for a flush no longer than STORE_FLUSH_MS, which
bounds the replay.

State that cannot be trusted is wiped and rebuilt, with the reason kept in ``rebuild_reasons``,
never silently: the caller reports it.

Not thread-safe: opened, used and closed by the event loop's thread. Imports no Kafka and no Faust.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from rocksdict import WriteBatch

from onceflow.errors import TaskCorrupted, invariant
from onceflow.limits import STORE_FLUSH_MS
from onceflow.state.database import StoreMemoryBudget
from onceflow.state.directory import (
    APP_ROW,
    APPLIED_ROW,
    CLUSTER_ROW,
    FLUSHED_ROW,
    FORMAT_VERSION,
    OpenedStoreDatabase,
    RebuildCause,
    RebuildReason,
    StoreDirectory,
    StoreIdentity,
    as_of_time_key,
    encode_number,
    open_or_rebuild_store,
    position_key,
    topic_id_key,
)
from onceflow.state.reads import StoreReader

__all__ = [
    "FORMAT_VERSION",
    "RebuildCause",
    "RebuildReason",
    "StoreIdentity",
    "TableChanges",
    "TaskStore",
]


class TableChanges(NamedTuple):
    """One epoch's changes to one table: range deletes first, then rows.

    ``rows`` are (store key, value or None to delete), ``deleted_ranges`` are ``[start, stop)``,
    and ``position`` is the next changelog offset after these changes, None if it does not move.
    """

    rows: Collection[tuple[bytes, bytes | None]]
    deleted_ranges: Sequence[tuple[bytes, bytes]] = ()
    position: int | None = None


class TaskStore(StoreReader):
    """The open state store of one task. Create it with ``open``.

    ``rebuild_reasons`` says per table, or under ``"*"`` for the whole store, why its earlier rows
    were removed; such tables have no position and must be restored from the changelog's start.
    """

    def __init__(
        self,
        directory: StoreDirectory,
        files: OpenedStoreDatabase,
        budget: StoreMemoryBudget,
    ) -> None:
        super().__init__(directory, files.database)
        self.rebuild_reasons: Final[dict[str, RebuildReason]] = dict(files.reasons)
        self._metadata = files.metadata
        self._budget = budget
        self._tables: frozenset[str] = frozenset()
        self._dirty_since_ms: int | None = None
        self._closed = False
        budget.register(self.flush, self.flush_if_old)

    @staticmethod
    def open(
        path: Path,
        identity: StoreIdentity,
        tables: Sequence[str],
        budget: StoreMemoryBudget,
        *,
        now_ms: int,
        trusted_for_ms: int,
    ) -> TaskStore:
        """Open the store at ``path``; whatever cannot be trusted there is replaced by empty tables.

        Args:
            path: the task's own directory; created if missing.
            identity: the expected owner of the state; names the changelog topic id of every table.
            tables: the task's tables. One that is not in the store yet has no position; one that
                is in the store but not named keeps its rows until ``clear_table`` is called for it.
            budget: memory shared with the other stores of the process.
            now_ms: wall clock.
            trusted_for_ms: half of the changelogs' ``delete.retention.ms``.

        Raises:
            ConfigError: another process has the store open, or the directory is not a store's.
        """
        missing = sorted(set(tables) - identity.changelog_topic_ids.keys())
        invariant(
            not missing,
            "INV-STATE-4: the changelog topic id of every table must be known",
            missing=missing,
        )
        try:
            return _open_store_without_retry(path, identity, tables, budget, now_ms, trusted_for_ms)
        except TaskCorrupted:
            # Damage met while clearing a table is recorded in the directory, so that the second
            # time the store starts empty, with that reason.
            return _open_store_without_retry(path, identity, tables, budget, now_ms, trusted_for_ms)

    def changelog_position(self, table: str) -> int | None:
        """Return the next changelog offset to restore for ``table``, or None if it has none yet."""
        invariant(
            table in self._families,
            "INV-STATE-3: a state store may be accessed only for its own tables",
            table=table,
        )
        return self._metadata.positions.get(table)

    def complete_as_of_ms(self, table: str) -> int | None:
        """Return the time when ``table`` was last caught up with its changelog, or None."""
        return self._metadata.complete_as_of_ms(table)

    def validate_position_or_clear(self, table: str, high_watermark: int) -> bool:
        """Return whether ``table`` is not ahead of its changelog. If it is ahead, clear it.

        A position beyond the end means that the topic lost records (recreated, or an unclean
        election): rows from records that no longer exist must go (INV-STATE-2).
        """
        position = self._metadata.positions.get(table)
        if position is None or position <= high_watermark:
            return True
        self.clear_table(table)
        self.rebuild_reasons[table] = RebuildReason(
            RebuildCause.AHEAD_OF_CHANGELOG,
            f"table {table!r} was at changelog offset {position}, but the changelog ends at "
            f"{high_watermark}: records that the table was built from are no longer in Kafka",
        )
        return False

    def apply(self, changes: Mapping[str, TableChanges], *, now_ms: int) -> None:
        """Write one committed epoch's changes to all tables and positions in one atomic batch.

        Call it only after Kafka has committed the epoch, and only when every table of the store is
        restored: it marks all of them as complete at ``now_ms``, also those that did not change. An
        epoch without changes may be applied for that mark alone.

        Raises:
            TaskCorrupted: RocksDB met damaged files. Close, open again (empty) and restore.
        """
        batch = WriteBatch(raw_mode=True)
        for table, change in changes.items():
            self._stage_changes(batch, table, change)
        restored = self._metadata.as_of_ms.keys() & self._tables
        for table in restored:
            batch.delete(as_of_time_key(table))
        batch.put(APPLIED_ROW, encode_number(now_ms))
        self._write(batch, changes, now_ms)
        for table in restored:
            del self._metadata.as_of_ms[table]
        self._metadata.applied_ms = now_ms
        self._budget.flush_stores_if_needed(now_ms)

    def replay(self, table: str, change: TableChanges, *, now_ms: int) -> None:
        """Write a chunk of ``table``'s changelog with its position, atomically.

        It does not make the table complete, see ``mark_caught_up``. Raises as ``apply``.
        """
        batch = WriteBatch(raw_mode=True)
        self._stage_changes(batch, table, change)
        self._write(batch, {table: change}, now_ms)
        self._budget.flush_stores_if_needed(now_ms)

    def mark_caught_up(self, table: str, *, now_ms: int) -> None:
        """Record that ``table`` had all of its changelog at ``now_ms``. Raises as ``apply``."""
        batch = WriteBatch(raw_mode=True)
        batch.put(as_of_time_key(table), encode_number(now_ms))
        self._write(batch, {}, now_ms)
        self._metadata.as_of_ms[table] = now_ms

    def clear_table(self, table: str) -> None:
        """Delete a table's rows and its position, in one batch. Raises as ``apply``."""
        batch = WriteBatch(raw_mode=True)
        batch.delete(position_key(table))
        last = self.last_key(table)
        if last is not None:
            batch.delete_range(b"", last + b"\x00", self._database.handles[table])
        self._write(batch, {}, None)
        self._metadata.positions.pop(table, None)

    def flush(self) -> None:
        """Start flushing all tables, atomically and in the background, if anything is unflushed."""
        if self._dirty_since_ms is None:
            return
        batch = WriteBatch(raw_mode=True)
        batch.put(FLUSHED_ROW, encode_number(self._dirty_since_ms))
        with self._budget.force_flush_on_write():
            self._write(batch, {}, None)
        self._dirty_since_ms = None

    def flush_if_old(self, now_ms: int) -> None:
        """Flush if a row has been unflushed for STORE_FLUSH_MS. `StoreMemoryBudget` calls this.

        If the clock was set back, it flushes as well.
        """
        since_ms = self._dirty_since_ms
        if since_ms is not None and not 0 <= now_ms - since_ms < STORE_FLUSH_MS:
            self.flush()

    def close(self) -> None:
        """Flush and close the store, and release its directory. Idempotent. Open scans are closed.

        The flush is waited for, because rocksdict's own closing flushes one family after the other:
        a process killed in the middle of it left rows without their position.
        """
        if self._closed:
            return
        self._closed = True
        self._budget.unregister(self.flush)
        try:
            for scan in tuple(self._scans):
                scan.close()
            try:
                self.flush()
                self._database.wait_flushed()
            finally:
                self._database.close()
        finally:
            self._directory.release()

    def initialize(self, identity: StoreIdentity, tables: Sequence[str], now_ms: int) -> None:
        """Finish opening the store.

        Clear the tables that must be rebuilt, and store the application, cluster and topic ids.
        """
        for table in self.rebuild_reasons.keys() & self._families.keys():
            self.clear_table(table)
        self._tables = frozenset(tables)
        known = self._metadata
        batch = WriteBatch(raw_mode=True)
        batch.put(APP_ROW, identity.app.encode())
        batch.put(CLUSTER_ROW, identity.cluster_id.encode())
        for table in sorted(self._tables | known.positions.keys()):
            as_of_ms = known.complete_as_of_ms(table) if table in known.positions else None
            known.as_of_ms[table] = now_ms if as_of_ms is None else as_of_ms
            batch.put(as_of_time_key(table), encode_number(known.as_of_ms[table]))
        for table in tables:
            known.topic_ids[table] = identity.changelog_topic_ids[table]
            batch.put(topic_id_key(table), known.topic_ids[table].encode())
        self._write(batch, {}, now_ms)
        self._directory.mark_opened()

    def _stage_changes(self, batch: WriteBatch, table: str, change: TableChanges) -> None:
        """Put a table's changes and position into a batch, range deletes first."""
        handle = self._database.handles[table]
        for start, stop in change.deleted_ranges:
            batch.delete_range(start, stop, handle)
        put, delete = batch.put, batch.delete
        for key, value in change.rows:
            if value is None:
                delete(key, handle)
            else:
                put(key, value, handle)
        position = change.position
        if position is not None:
            before = self._metadata.positions.get(table, 0)
            invariant(
                position >= before,
                "INV-STATE-2: a state store's changelog offset must never decrease",
                table=table,
                before=before,
                position=position,
            )
            batch.put(position_key(table), encode_number(position))

    def _write(
        self, batch: WriteBatch, changes: Mapping[str, TableChanges], now_ms: int | None
    ) -> None:
        """Write a staged batch, and update the in-memory positions only if that succeeds."""
        try:
            self._database.write(batch)
        except TaskCorrupted as error:
            self._directory.mark_damaged(str(error))
            raise
        for table, change in changes.items():
            if change.position is not None:
                self._metadata.positions[table] = change.position
        if self._dirty_since_ms is None:
            self._dirty_since_ms = now_ms


def _open_store_without_retry(
    path: Path,
    identity: StoreIdentity,
    tables: Sequence[str],
    budget: StoreMemoryBudget,
    now_ms: int,
    trusted_for_ms: int,
) -> TaskStore:
    with ExitStack() as undo:
        directory = StoreDirectory(path)
        undo.callback(directory.release)
        files = open_or_rebuild_store(
            directory, identity, tables, budget, now_ms=now_ms, trusted_for_ms=trusted_for_ms
        )
        store = TaskStore(directory, files, budget)
        undo.callback(store.close)
        store.initialize(identity, tables, now_ms)
        undo.pop_all()
    return store
