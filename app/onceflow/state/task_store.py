"""The state store of one task, which holds the task's tables and their changelog offsets.

The store is never ahead of the changelog. Two invariants ensure this:

- INV-STATE-1: Only committed data is written. ``apply`` writes after the Kafka commit, and
  ``replay`` writes committed changelog records.
- INV-STATE-2: A table's rows and its changelog offset are written in one atomic batch. So whenever
  the store is opened, each table matches its changelog up to the stored offset.

RocksDB's write-ahead log (WAL) is off. Its only benefit would be to preserve a killed worker's
latest writes, and those can be restored from the changelog. The WAL would cost an extra disk write
of every byte. It would also raise the time to write a row from 0.69 us to 0.75 us (measured in
batches of 10,000 rows of 60 bytes).

Running without the WAL is safe, because all column families are flushed atomically
(``atomic_flush`` and ``StoreMemoryBudget.force_flush_on_write``). After a kill, all column families
on disk therefore end at the same batch. Rows are flushed within STORE_FLUSH_MS, which limits how
much must be restored.

An outdated table is rebuilt, but only after its changelog was found complete (``begin_restore``).
The reason is kept in ``rebuild_reasons``, and the caller reports it.

The store is not thread-safe. The event loop's thread opens and uses it. Another thread may close it
afterwards. This module imports neither a Kafka client nor Faust.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace
from rocksdict import WriteBatch

from onceflow.decisions.changelog_loss import ChangelogCheckpoint, ChangelogCopy, RecordFingerprint
from onceflow.errors import OnceflowError, TaskCorrupted, invariant
from onceflow.limits import RESTORE_CHUNK_RECORDS, STORE_FLUSH_MS
from onceflow.serialization.stored_value import build_index_keys
from onceflow.state import ttl_index
from onceflow.state.checkpoint_file import read_checkpoints, write_checkpoints
from onceflow.state.rocksdb_database import StoreMemoryBudget
from onceflow.state.store_directory import (
    APP_ROW,
    APPLIED_ROW,
    CLUSTER_ROW,
    FLUSHED_ROW,
    FORMAT_VERSION,
    WHOLE_STORE,
    OpenedStoreDatabase,
    RebuildCause,
    RebuildReason,
    StoreDirectory,
    StoreIdentity,
    build_caught_up_time_key,
    build_changelog_offset_key,
    build_topic_id_metadata_key,
    decode_metadata,
    encode_number,
    find_rebuild_reasons,
    open_or_rebuild_store,
)
from onceflow.state.store_reader import StoreReader

__all__ = [
    "FORMAT_VERSION",
    "RebuildCause",
    "RebuildReason",
    "StoreIdentity",
    "TableChanges",
    "TaskStore",
]


class TableChanges(NamedTuple):
    """The changes that one transaction makes to one table.

    Attributes:
        rows: The (store key, value) pairs to write. A value of None deletes the key.
        deleted_ranges: The key ranges ``[start, stop)`` to delete before the rows are written.
        position: The next changelog offset after these changes, or None if the offset does not
            change.
        ttl_index_keys: The keys to add to the table's TTL index, if the table has such an index.
            With None, an index key is added for every row.
    """

    rows: Collection[tuple[bytes, bytes | None]]
    deleted_ranges: Sequence[tuple[bytes, bytes]] = ()
    position: int | None = None
    ttl_index_keys: Sequence[bytes] | None = None


class TaskStore(StoreReader):
    """The open state store of one task. Create it with ``open``.

    ``rebuild_reasons`` maps the name of each table that cannot be trusted to the reason. Such a
    table keeps its rows until `begin_restore`, because they may be the only copy. The key ``"*"``
    means that the whole store was unusable, and has been emptied.
    """

    def __init__(
        self,
        directory: StoreDirectory,
        files: OpenedStoreDatabase,
        budget: StoreMemoryBudget,
    ) -> None:
        super().__init__(directory, files.database)
        self.rebuild_reasons: Final[dict[str, RebuildReason]] = dict(files.reasons)
        self.is_standby = False
        """Whether the store only follows its changelogs, so that no expiry trims its TTL index."""
        self._metadata = files.metadata
        self.checkpoints: Final = read_checkpoints(directory.path)
        self._topic_ids: Mapping[str, str] = {}
        self._opened_ms = 0
        self._budget = budget
        self._tables: frozenset[str] = frozenset()
        self._ttl_tables: dict[str, ttl_index.TtlIndexLayout] = {}
        self._dirty_since_ms: int | None = None
        self._closed = self._is_replaced = False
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
        suspended: TaskStore | None = None,
    ) -> TaskStore:
        """Open the state store at ``path``, and find the tables that cannot be trusted.

        Args:
            path: The task's directory. It is created if it is missing.
            identity: The application, Kafka cluster and changelog topic ids that the stored
                state must match.
            tables: The names of the task's tables. A new table starts without a changelog
                offset. A stored table that is not listed keeps its rows until ``clear_table`` is
                called for it.
            budget: The memory limit that all stores of the process share.
            now_ms: The current wall-clock time.
            trusted_for_ms: How long a table is trusted after it last caught up with its
                changelog. After that time the table is rebuilt, because Kafka may have removed
                tombstones that the table has not seen. Pass half of the changelogs'
                ``delete.retention.ms``.
            suspended: The store at ``path``, if it is still open. The result is the same as after
                closing it, but the new store continues with its database if possible.

        Raises:
            ConfigError: Another process has the store open, or the directory contains unrelated
                files.
        """
        missing = sorted(set(tables) - identity.changelog_topic_ids.keys())
        invariant(
            not missing,
            "INV-STATE-4: the changelog topic id of every table must be known",
            missing=missing,
        )
        if suspended is not None:
            with closing(suspended), suppress(TaskCorrupted):
                if store := suspended.hand_over(identity, tables, now_ms, trusted_for_ms):
                    return store
        try:
            return _open_store_without_retry(path, identity, tables, budget, now_ms, trusted_for_ms)
        except TaskCorrupted:
            # Damage met while writing metadata is recorded in the directory, so that the second
            # time the store starts empty, with that reason.
            return _open_store_without_retry(path, identity, tables, budget, now_ms, trusted_for_ms)

    def hand_over(
        self, identity: StoreIdentity, tables: Sequence[str], now_ms: int, trusted_for_ms: int
    ) -> TaskStore | None:
        """Pass the database to a new store, unless its files must be opened again.

        The new store inherits nothing that this one has cached, and this one counts as closed.
        """
        if self.is_damaged or self._directory.find_rebuild_reason() or self._tables ^ {*tables}:
            return None
        metadata = decode_metadata(self._database.read_metadata_rows())
        reasons = find_rebuild_reasons(
            metadata, identity, tables, now_ms=now_ms, trusted_for_ms=trusted_for_ms
        )
        if WHOLE_STORE in reasons:
            return None
        self.suspend()
        self._budget.unregister(self.flush)
        self._closed = self._is_replaced = True
        self._families = type(self._families)()
        files = OpenedStoreDatabase(self._database, metadata, reasons)
        with ExitStack() as undo:
            store = undo.enter_context(closing(TaskStore(self._directory, files, self._budget)))
            store._dirty_since_ms = self._dirty_since_ms  # noqa: SLF001 - the flush stays due
            store.initialize(identity, tables, now_ms)
            undo.pop_all()
        return store

    def suspend(self) -> None:
        """End the scans and the failure reports. Afterwards, close it or pass it to `open`."""
        self.on_failure = None
        for scan in tuple(self._scans):
            scan.close()

    @property
    def is_open(self) -> bool:
        return super().is_open and not self._is_replaced

    @property
    def is_damaged(self) -> bool:
        return self._is_marked_damaged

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
        return self._metadata.get_last_caught_up_ms(table)

    def describe_copy(self, table: str) -> ChangelogCopy:
        """Return how far ``table`` reflects its present changelog topic."""
        topic_id = self._topic_ids[table]
        is_same = self._metadata.topic_ids.get(table) == topic_id
        position = self._metadata.positions.get(table, 0) if is_same else 0
        return self.checkpoints.describe_copy(table, position, topic_id)

    def begin_restore(
        self, table: str, checkpoint: ChangelogCheckpoint, reason: RebuildReason | None
    ) -> None:
        """Adopt the checkpoint of a verified changelog. With a ``reason``, empty ``table``."""
        self._directory.delete_files_set_aside()
        self.rebuild_reasons.pop(table, None)
        if reason is not None:
            self.rebuild_reasons[table] = reason
            self.clear_table(table)
            batch = WriteBatch(raw_mode=True)
            self._stage_topic_id(batch, table)
            self._write(batch, {}, self._opened_ms)
            self.mark_caught_up(table, now_ms=self._opened_ms)
            if self.describe_copy(table).generation != checkpoint.generation:
                self.flush_and_wait()  # Old rows must not reappear under the new generation.
        self.checkpoints.tables[table] = checkpoint
        self.save_checkpoints()

    def advance_checkpoint(self, table: str, offset: int, last: RecordFingerprint) -> None:
        """Note in memory that the committed record ``last`` ends at the changelog ``offset``."""
        known = self.checkpoints.tables[table]
        if offset > known.offset:
            self.checkpoints.tables[table] = replace(known, offset=offset, record=last)

    def save_checkpoints(self) -> None:
        if not self._closed:
            write_checkpoints(self._directory.path, self.checkpoints)

    def apply(self, changes: Mapping[str, TableChanges], *, now_ms: int) -> None:
        """Write the rows and changelog offsets of one transaction to the store, atomically.

        Call this only after Kafka has committed the transaction and every table is restored. The
        call marks all tables as caught up with their changelogs at ``now_ms``, even if ``changes``
        is empty.

        Raises:
            TaskCorrupted: RocksDB found damaged files. Close the store, open it again and restore
                it.
        """
        batch = WriteBatch(raw_mode=True)
        for table, change in changes.items():
            self._add_changes_to_batch(batch, table, change)
        restored = self._metadata.as_of_ms.keys() & self._tables
        for table in restored:
            batch.delete(build_caught_up_time_key(table))
        batch.put(APPLIED_ROW, encode_number(now_ms))
        self._write(batch, changes, now_ms)
        for table in restored:
            del self._metadata.as_of_ms[table]
        self._metadata.applied_ms = now_ms
        self._budget.flush_stores_if_needed(now_ms)

    def replay(self, table: str, change: TableChanges, *, now_ms: int) -> None:
        """Write restored changelog records to a table, atomically with the next changelog offset.

        This does not mark ``table`` as caught up; ``mark_caught_up`` does that. Raises the same
        errors as ``apply``.
        """
        batch = WriteBatch(raw_mode=True)
        self._add_changes_to_batch(batch, table, change)
        self._write(batch, {table: change}, now_ms)
        self._budget.flush_stores_if_needed(now_ms)

    def mark_caught_up(self, table: str, *, now_ms: int) -> None:
        """Record that ``table`` was caught up with its changelog at ``now_ms``.

        Raises the same errors as ``apply``.
        """
        batch = WriteBatch(raw_mode=True)
        batch.put(build_caught_up_time_key(table), encode_number(now_ms))
        self._write(batch, {}, now_ms)
        self._metadata.as_of_ms[table] = now_ms

    def clear_table(self, table: str) -> None:
        """Delete all rows of a table and its changelog offset, in one atomic batch.

        Raises the same errors as ``apply``.
        """
        batch = WriteBatch(raw_mode=True)
        batch.delete(build_changelog_offset_key(table))
        last = self.last_key(table)
        if last is not None:
            batch.delete_range(b"", last + b"\x00", self._database.handles[table])
        if (index := self._database.handles.get(ttl_index.ttl_index_name(table))) is not None:
            ttl_index.stage_index_removal(batch, index)
        self._write(batch, {}, None)
        self._metadata.positions.pop(table, None)

    def open_ttl_index(
        self, table: str, layout: ttl_index.TtlIndexLayout, *, now_ms: int
    ) -> Iterator[None]:
        """Enable a table's TTL index, and first rebuild the index if it is outdated.

        A rebuild works in chunks. This generator yields after each chunk, so that the event loop
        can run. Raises the same errors as ``apply``.
        """
        name = ttl_index.ttl_index_name(table)
        index = self._database.add_table(name, self._budget)
        offset = ttl_index.encode_changelog_offset(self._metadata.positions.get(table), layout)
        if self.get(name, ttl_index.CHANGELOG_OFFSET_KEY) != offset:
            batch, start = WriteBatch(raw_mode=True), b""
            ttl_index.stage_index_removal(batch, index)
            while rows := [*islice(self.scan(table, start or None), RESTORE_CHUNK_RECORDS)]:
                ttl_index.stage_index_keys(batch, index, build_index_keys(rows))
                self._write(batch, {}, now_ms)
                self._budget.flush_stores_if_needed(now_ms)
                batch, start = WriteBatch(raw_mode=True), rows[-1][0] + b"\x00"
                yield
            batch.put(ttl_index.CHANGELOG_OFFSET_KEY, offset, index)
            self._write(batch, {}, now_ms)
        self._ttl_tables[table] = layout

    def delete_ttl_index(self, table: str) -> None:
        """Delete the TTL index of a table that no longer has a TTL, if there is such an index."""
        name = ttl_index.ttl_index_name(table)
        if name in self._families and self.first_key(name) is not None:
            batch = WriteBatch(raw_mode=True)
            ttl_index.stage_index_removal(batch, self._database.handles[name])
            self._write(batch, {}, None)

    def replace_ttl_index_range(
        self, table: str, key_range: tuple[bytes, bytes], keys: Sequence[bytes]
    ) -> None:
        """Delete a range ``[start, stop)`` of a table's TTL index, and add ``keys``, atomically."""
        invariant(
            table in self._ttl_tables,
            "INV-TTL-1: entries expire only by an index that is complete and maintained",
            table=table,
        )
        batch = WriteBatch(raw_mode=True)
        index = self._database.handles[ttl_index.ttl_index_name(table)]
        batch.delete_range(*key_range, index)
        ttl_index.stage_index_keys(batch, index, keys)
        self._write(batch, {}, None)

    def flush(self) -> None:
        """Start flushing all tables, atomically and in the background, if anything is unflushed."""
        if self._dirty_since_ms is None:
            return
        batch = WriteBatch(raw_mode=True)
        batch.put(FLUSHED_ROW, encode_number(self._dirty_since_ms))
        # The damage has been reported, and the caller may be writing to another store.
        with self._budget.force_flush_on_write(), suppress(TaskCorrupted):
            self._write(batch, {}, None)
        self._dirty_since_ms = None

    def flush_and_wait(self) -> None:
        """Write all tables to disk, unless the store is closed."""
        if not self._closed:
            self.flush()
            self._database.wait_until_flushed()

    def flush_if_old(self, now_ms: int) -> None:
        """Flush the store if its oldest unflushed write is at least ``STORE_FLUSH_MS`` old.

        Also flush if that write seems to be in the future, because the clock was set back.
        """
        since_ms = self._dirty_since_ms
        if since_ms is not None and not 0 <= now_ms - since_ms < STORE_FLUSH_MS:
            self.flush()

    def leave_memory_budget(self) -> None:
        """Start a flush, and keep other stores' writes from touching this one while it closes."""
        self._budget.unregister(self.flush)
        with suppress(OnceflowError):  # `close` tries again, and raises.
            self.flush()

    def close(self) -> None:
        """Flush and close the store, end its scans, and unlock its directory. Idempotent."""
        if self._closed:
            return
        self._closed = True
        self._budget.unregister(self.flush)
        try:
            for scan in tuple(self._scans):
                scan.close()
            try:
                self.flush()
                # On close, rocksdict flushes one column family at a time. A kill during that could
                # leave rows without their changelog offset.
                self._database.wait_until_flushed()
            finally:
                self._database.close()
        finally:
            self._directory.release()

    def initialize(self, identity: StoreIdentity, tables: Sequence[str], now_ms: int) -> None:
        """Finish opening the store: write the application, cluster and topic ids."""
        self._topic_ids, self._opened_ms = identity.changelog_topic_ids, now_ms
        self._tables = frozenset(tables)
        known = self._metadata
        batch = WriteBatch(raw_mode=True)
        batch.put(APP_ROW, identity.app.encode())
        batch.put(CLUSTER_ROW, identity.cluster_id.encode())
        for table in sorted(self._tables | known.positions.keys()):
            as_of_ms = known.get_last_caught_up_ms(table) if table in known.positions else None
            known.as_of_ms[table] = now_ms if as_of_ms is None else as_of_ms
            batch.put(build_caught_up_time_key(table), encode_number(known.as_of_ms[table]))
        for table in tables:
            if table not in self.rebuild_reasons:
                self._stage_topic_id(batch, table)
        self._write(batch, {}, now_ms)
        self._directory.mark_opened()

    def _stage_topic_id(self, batch: WriteBatch, table: str) -> None:
        topic_id = self._metadata.topic_ids[table] = self._topic_ids[table]
        batch.put(build_topic_id_metadata_key(table), topic_id.encode())

    def _add_changes_to_batch(self, batch: WriteBatch, table: str, change: TableChanges) -> None:
        """Add a table's changes and its changelog offset to a write batch.

        Range deletions are added before the rows.
        """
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
            batch.put(build_changelog_offset_key(table), encode_number(position))
        if table in self._ttl_tables:
            self._stage_ttl_index(batch, table, change)

    def _stage_ttl_index(self, batch: WriteBatch, table: str, change: TableChanges) -> None:
        index, keys = self._database.handles[ttl_index.ttl_index_name(table)], change.ttl_index_keys
        layout = self._ttl_tables[table]
        if self.is_standby:
            replaced = [key for key, _ in change.rows]
            for key in build_index_keys(zip(replaced, self.get_many(table, replaced), strict=True)):
                batch.delete(key, index)
        if keys is None:  # Restored rows have scattered times, so blocks would soon be split.
            ttl_index.stage_index_keys(batch, index, build_index_keys(change.rows))
        elif layout is ttl_index.TtlIndexLayout.BLOCKS:
            ttl_index.stage_index_blocks(batch, index, keys)
        else:
            ttl_index.stage_index_keys(batch, index, keys)
        if change.position is not None:
            offset = ttl_index.encode_changelog_offset(change.position, layout)
            batch.put(ttl_index.CHANGELOG_OFFSET_KEY, offset, index)

    def _write(
        self, batch: WriteBatch, changes: Mapping[str, TableChanges], now_ms: int | None
    ) -> None:
        """Write ``batch`` to RocksDB, and then update the changelog offsets in memory."""
        invariant(not self._is_replaced, "INV-STATE-3: a closed state store must not be written")
        self._database.write(batch)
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
