"""Wraps the RocksDB database of a state store, and limits the memory of all stores.

Each table has its own column family. The store's metadata is in the ``default`` column family. The
names of the tables' column families have a prefix, so a table may also be named ``default``. Writes
do not use the write-ahead log; ``task_store`` explains why.

RocksDB releases its file lock only when all handles, iterators and column family objects are gone.
So ``close`` drops these objects, and no iterator may outlive the store.

rocksdict raises a bare ``Exception`` with RocksDB's status text, such as "IO error: ..." or
"Corruption: ...". ``translate_rocksdb_error`` chooses an onceflow error from that text. Every
rocksdict call that can fail is wrapped in this way, so code outside this package never sees a
rocksdict error.

All stores of a process share one memory budget. The budget covers the block cache (data, indexes
and filters) and the memtables. The memtables may use a quarter of the budget. At that limit, the
store that is writing flushes. The budget does not cover open files (limited per store), iterators,
or the buffers of at most one compaction and one flush per process.

RocksDB's ``allow_stall`` option is off. With that option, a writer could wait forever for the
memtables of an idle store, because only a flush of that store frees them. Instead,
``StoreMemoryBudget.flush_stores_if_needed`` flushes idle stores by age.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from time import monotonic, sleep  # noqa: TID251 - RocksDB's own threads run in real time
from typing import Final, NoReturn, cast

from rocksdict import (
    BlockBasedOptions,
    Cache,
    ColumnFamily,
    DBCompressionType,
    Options,
    Rdict,
    WriteBatch,
    WriteBufferManager,
    WriteOptions,
)

from onceflow import limits
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    InvariantViolation,
    OnceflowError,
    StorageFailed,
    TaskCorrupted,
)

_LOCKED = ("lock hold by current process", "While lock file")
_MISSING = "No such file or directory"
_UNREADABLE = ("While pread", "Input/output error")
"""The parts of the error for a bad sector. A restart would read the same sector again."""


def translate_rocksdb_error(error: Exception, path: Path) -> Exception:
    """Convert an error from the RocksDB store at ``path`` to an onceflow error.

    The frames in the original error's traceback are also cleared.

    Returns:
        ConfigError if the store is open elsewhere. TaskCorrupted if the store must be wiped and
        restored. StorageFailed if the disk has failed or is full. An error that is not from RocksDB
        is returned unchanged.
    """
    # A frame may hold a RocksDB iterator, whose lock would prevent reopening the store.
    traceback.clear_frames(error.__traceback__)
    text = str(error)
    if isinstance(error, OnceflowError) or type(error) is not Exception:
        return error
    if any(mark in text for mark in _LOCKED):
        return build_store_locked_error(path, text)
    is_file_lost = _MISSING in text or all(mark in text for mark in _UNREADABLE)
    if text.startswith("IO error") and not is_file_lost:
        return StorageFailed(
            f"The state store {path} cannot be read or written: {text}. No data is lost: the store "
            "keeps its last successful write, and later changes are in Kafka. Free disk space or "
            "fix the disk (check permissions, quotas, `df` and the limit on open files), then "
            "start the worker again. Alternatively, delete the directory to restore the store from "
            "the changelog."
        )
    return TaskCorrupted(
        f"The state store {path} is damaged: {text}. It is wiped and restored from the "
        "changelog when a worker next opens it. If this happens again, check the disk."
    )


def build_store_locked_error(path: Path, details: str) -> ConfigError:
    """Return the error for a store that is already open in this or another process."""
    return ConfigError(
        f"The state store {path} is already open, most likely in another process ({details}). Two "
        "workers that share a data directory would overwrite each other's state, so this worker is "
        "stopping; nothing was written. Give each worker its own data directory, or stop the other "
        "worker."
    )


_MEMTABLE_SHARE = 4
"""The memory budget of the state stores is divided by this number to limit memtables.

The rest of the budget goes to the block cache. Reads gain more from a large block cache
than from large memtables.
"""

_STALL_STEP_S = 0.001
"""The polling interval while a write waits for flushes. A flush takes about 10 ms."""

_ARENA_BYTES = 64 * 1024
_ARENA_BYTES_MIN = 4 * 1024
"""The minimum size of the memory blocks that a RocksDB memtable allocates.

The blocks are made smaller when the memory budget is tight. With RocksDB's default of 1 MB, a few
rows per table would exceed the budget and stall every write.
"""

_MEMTABLE_BYTES = 4 * 1024 * 1024
"""The maximum size that a memtable reaches before RocksDB flushes it.

A small memtable stays in the CPU cache: a random insert takes 0.8 us, against 1.7 us at 32 MB.
"""

_FILTER_SHARE = 0.01
"""The size of a memtable's Bloom filter, as a fraction of the memtable's size.

Most lookups do not find their key in the memtable. Without a filter, an agent that mostly
sees new keys spends a tenth of its time on these misses.
"""

_FILTERS_SHARE = 4
"""Limits the memtables' Bloom filters: 4 means at most a quarter of the memtable budget.

The limit is needed because even an idle memtable has a filter.
"""

_MEMTABLES_MAX = 8
"""The maximum number of unflushed memtables per column family.

At this limit, RocksDB stalls a write while the GIL is held. The memory budget normally limits the
memtables long before that.
"""

_L0_MERGE_FILES = 8
_L1_BYTES = 16 * 1024 * 1024
_FILE_BYTES = 8 * 1024 * 1024
"""The target size of an SST file in RocksDB's level 1.

This size is tuned together with ``_L0_MERGE_FILES`` and ``_L1_BYTES``. By default, level
1 holds 256 MB, so every compaction would rewrite all data of a smaller onceflow table.

With 12 tables of 16 MB each, the tuning cuts the CPU time per row from 1.8 to 1.1 us.
Write stalls drop to a third.
"""

_L1_BYTES_MAX = 64 * 1024 * 1024
_L1_TOTAL_BYTES = 512 * 1024 * 1024
"""The total size of RocksDB's level 1 for all tables together.

The tables get equal shares, each between ``_L1_BYTES`` and ``_L1_BYTES_MAX``.

A large level 1 helps a busy table, because the table's data then fits in fewer levels.
For example, in a table of 0.8 GB, changing an 80-byte row costs 250 bytes of compaction
writes instead of 550.

A large level 1 is costly for a rarely written table, because a compaction rewrites the
whole level for just a few rows. That is why the total is limited.
"""

_RESERVED_FILES = 10
"""The number of open files that RocksDB reserves for its log and manifest."""

_FILE_GROWTH = 2
"""The factor by which file size grows per level, so that large stores have fewer files."""

_L0_SLOWDOWN_FILES = 32
_L0_STOP_FILES = 64
"""The number of level-0 files at which RocksDB stops writes.

At ``_L0_SLOWDOWN_FILES``, it slows writes down. Both limits are above RocksDB's defaults, because
the files are small, and because a delayed write delays the whole worker.
"""

BLOOM_BITS = 10
"""The number of Bloom filter bits per key.

With this size, only 1 % of the lookups of missing keys go to disk.
"""


class StoreMemoryBudget:
    """The memory limit that all state stores of this process share.

    Args:
        total_bytes: The limit for RocksDB's block cache and memtables together.
        files_per_store: The number of SST files that each store may keep open.
        families: The number of column families in all stores, including the metadata families.

    Raises:
        ConfigError: ``total_bytes`` is below the minimum.
    """

    def __init__(
        self,
        total_bytes: int,
        files_per_store: int = limits.STORE_OPEN_FILES_MIN,
        families: int = 1,
    ) -> None:
        if total_bytes < limits.STORE_MEMORY_BYTES_MIN:
            raise ConfigError(
                f"A memory budget of {total_bytes} bytes for state stores is below the minimum of "
                f"{limits.STORE_MEMORY_BYTES_MIN} bytes. Increase state_memory_bytes."
            )
        self.total_bytes: Final = total_bytes
        self._files_per_store: Final = files_per_store
        self.memtable_bytes_max: Final = total_bytes // _MEMTABLE_SHARE
        self._memtable_bytes: Final = min(_MEMTABLE_BYTES, self.memtable_bytes_max // 4)
        filters_bytes = self.memtable_bytes_max / _FILTERS_SHARE
        self._filter_share: Final = min(
            _FILTER_SHARE, filters_bytes / (max(1, families) * self._memtable_bytes)
        )
        first_bytes = self.memtable_bytes_max // 2 // max(1, families)
        self._arena_bytes: Final = max(_ARENA_BYTES_MIN, min(_ARENA_BYTES, first_bytes))
        self._l1_bytes: Final = max(
            _L1_BYTES, min(_L1_BYTES_MAX, _L1_TOTAL_BYTES // max(1, families))
        )
        # RocksDB divides a cache into up to 64 shards, by its first size. Filters take up to a
        # megabyte each and evict each other from a shard, so that a look-up reads a whole filter.
        self._cache: Final = Cache(1)
        self._cache.set_capacity(total_bytes)
        self._write_buffers: Final = WriteBufferManager.new_write_buffer_manager_with_cache(
            self.memtable_bytes_max, allow_stall=False, cache=self._cache
        )
        self._stores: Final[dict[Callable[[], None], Callable[[int], None]]] = {}
        """The flush callbacks of all open stores.

        Each key is a store's ``flush`` method. The value is the same store's ``flush_if_old``
        method.
        """
        self._checked_ms: int | None = None
        self._registry_lock: Final = env.lock()
        """Protects the collection of open stores, which several threads use."""

    def register(self, flush: Callable[[], None], flush_if_old: Callable[[int], None]) -> None:
        """Register a store's flush callbacks, so that the memory budget can flush the store.

        ``flush`` is called when memory is short. ``flush_if_old`` receives the current time in
        milliseconds, and flushes the store if its rows have been unflushed for too long.
        """
        with self._registry_lock:
            self._stores[flush] = flush_if_old

    def unregister(self, flush: Callable[[], None]) -> None:
        """Remove a store from the memory budget when the store closes. Idempotent.

        ``flush`` identifies the store. It is the callback that was passed to ``register``.
        """
        with self._registry_lock:
            self._stores.pop(flush, None)

    def flush_stores_if_needed(self, now_ms: int) -> None:
        """Flush state stores whose unflushed rows are too old or use too much memory.

        Call this after every write to any store. If memory is short, the call waits for the flushes
        without holding the GIL.
        """
        is_known, self._checked_ms = now_ms == self._checked_ms, now_ms
        if is_known and self.memtable_bytes() <= self.memtable_bytes_max:
            return  # a commit writes to each of its stores, at the same time
        with self._registry_lock:
            stores = dict(self._stores)
        # Idle stores too: this limits how much a killed worker must restore from the changelog.
        for flush_if_old in stores.values():
            flush_if_old(now_ms)
        if self.memtable_bytes() <= self.memtable_bytes_max:
            return
        for flush in stores:
            flush()
        # Wait, so that a slow disk slows the worker down instead of filling its memory.
        until_s = monotonic() + limits.STORE_STALL_S_MAX
        while self.memtable_bytes() > self.memtable_bytes_max and monotonic() < until_s:
            sleep(_STALL_STEP_S)

    @contextmanager
    def force_flush_on_write(self) -> Generator[None]:
        """Force RocksDB to flush any store that is written inside the ``with`` block.

        The flush runs in the background, and covers all of the store's tables atomically.
        """
        # A full write buffer triggers an atomic flush. flush() in rocksdict 0.3.29 covers only one
        # column family, even with atomic_flush, so an offset could reach the disk without its rows.
        self._write_buffers.set_buffer_size(1)
        try:
            yield
        finally:
            self._write_buffers.set_buffer_size(self.memtable_bytes_max)

    def cache_bytes(self) -> int:
        """Return the bytes in use in the block cache, including memtables."""
        return self._cache.get_usage()

    def memtable_bytes(self) -> int:
        """Return the total size of all stores' memtables, in bytes."""
        return self._write_buffers.get_usage()

    def build_rocksdb_options(self) -> Options:
        """Return the RocksDB options for a database or a column family."""
        blocks = BlockBasedOptions()
        blocks.set_block_cache(self._cache)
        blocks.set_bloom_filter(BLOOM_BITS, block_based=False)
        blocks.set_cache_index_and_filter_blocks(v=True)
        blocks.set_pin_l0_filter_and_index_blocks_in_cache(v=True)
        blocks.set_format_version(5)
        options = Options(raw_mode=True)
        options.create_if_missing(create_if_missing=True)
        options.create_missing_column_families(create_missing_cfs=True)
        options.set_block_based_table_factory(blocks)
        options.set_write_buffer_manager(self._write_buffers)
        options.set_write_buffer_size(self._memtable_bytes)
        options.set_memtable_prefix_bloom_ratio(self._filter_share)
        options.set_memtable_whole_key_filtering(whole_key_filter=True)
        options.set_max_write_buffer_number(_MEMTABLES_MAX)
        options.set_max_bytes_for_level_base(self._l1_bytes)
        options.set_target_file_size_base(_FILE_BYTES)
        options.set_target_file_size_multiplier(_FILE_GROWTH)
        options.set_level_zero_file_num_compaction_trigger(_L0_MERGE_FILES)
        options.set_level_zero_slowdown_writes_trigger(_L0_SLOWDOWN_FILES)
        options.set_level_zero_stop_writes_trigger(_L0_STOP_FILES)
        options.set_arena_block_size(self._arena_bytes)
        options.set_atomic_flush(atomic_flush=True)
        options.set_compression_type(DBCompressionType.lz4())
        options.set_max_background_jobs(2)
        options.set_max_open_files(self._files_per_store + _RESERVED_FILES)
        # RocksDB divides this number among the parts of its cache, 64 by default: then some 15
        # files are enough to close each other.
        options.set_table_cache_num_shard_bits(0)
        options.set_level_compaction_dynamic_level_bytes(v=True)
        options.set_keep_log_file_num(2)
        options.set_max_log_file_size(1024 * 1024)
        options.set_stats_dump_period_sec(0)
        return options


_METADATA_FAMILY = "default"
_TABLE_PREFIX = "table."
_FLUSH_STEP_S = 0.001
"""The polling interval while waiting for a flush. A small flush takes a few milliseconds."""

_BACKGROUND_WORK = (
    *("num-immutable-mem-table", "num-running-flushes"),
    *("compaction-pending", "num-running-compactions"),
)
"""The RocksDB properties that are all 0 when no flush or compaction is pending or running."""


class _OpenTableMap[Value](dict[str, Value]):
    """A dict that is keyed by the names of the open tables.

    Looking up a table that is not open raises `InvariantViolation`.
    """

    def __missing__(self, table: str) -> NoReturn:
        raise InvariantViolation(
            "INV-STATE-3: a state store may be accessed only for its own tables, and only while it "
            f"is open: {table!r} is not one of {sorted(self)}"
        )


class RocksDatabase:
    """An open RocksDB database, with one column family per table and one for metadata.

    Attributes:
        on_failure: A function that receives each error of a read or write before it is raised.
        damage: The description of the first damage found, or None. A damaged database accepts no
            more writes, because they could follow a write that it has lost.
        writes_begun, writes_ended: Counts of the writes. A restore writes on another thread.
    """

    def __init__(self, path: Path, tables: Iterable[str], budget: StoreMemoryBudget) -> None:
        self.path: Final = path
        self.on_failure: Callable[[OnceflowError], None] | None = None
        self.damage: str | None = None
        self.writes_begun = self.writes_ended = 0
        self.families: Final[_OpenTableMap[Rdict]] = _OpenTableMap()
        self.handles: Final[_OpenTableMap[ColumnFamily]] = _OpenTableMap()
        self._write_options: Final = WriteOptions()
        # rocksdict's stub calls it a method; it is a property.
        setattr(self._write_options, "disable_wal", True)  # noqa: B010
        wanted = {_TABLE_PREFIX + table for table in tables}
        try:
            present = _list_column_families(path)
            self._rdict: Final = _open_rdict(path, {_METADATA_FAMILY, *present, *wanted}, budget)
        except Exception as error:
            raise translate_rocksdb_error(error, path) from error
        self.created_tables: Final = {_to_table_name(name) for name in wanted - present}
        for name in (present | wanted) - {_METADATA_FAMILY}:
            table = _to_table_name(name)
            self.families[table] = self._rdict.get_column_family(name)
            self.handles[table] = self._rdict.get_column_family_handle(name)
        self.is_open = True
        env.register_database(self)

    def report_error(self, error: Exception) -> Exception:
        """Pass an error from rocksdict to ``on_failure``, and return the error to raise."""
        explained = translate_rocksdb_error(error, self.path)
        if isinstance(explained, TaskCorrupted):
            self.damage = self.damage or str(explained)
        if isinstance(explained, OnceflowError) and self.on_failure is not None:
            self.on_failure(explained)
        return explained

    def add_table(self, table: str, budget: StoreMemoryBudget) -> ColumnFamily:
        """Create a table's column family unless it exists, and return its handle."""
        if table not in self.handles:
            name = _TABLE_PREFIX + table
            try:
                family = self._rdict.create_column_family(name, budget.build_rocksdb_options())
            except Exception as error:
                raise self.report_error(error) from error
            self.families[table] = family
            self.handles[table] = self._rdict.get_column_family_handle(name)
        return self.handles[table]

    def read_metadata_rows(self) -> list[tuple[bytes, bytes]]:
        """Return all rows of the metadata column family."""
        try:
            return _read_all_rows(self._rdict)
        except Exception as error:
            raise translate_rocksdb_error(error, self.path) from error

    def write(self, batch: WriteBatch) -> None:
        """Write a batch atomically across column families. The write holds the GIL."""
        if self.damage is not None:
            raise TaskCorrupted(self.damage)
        self.writes_begun += 1
        try:
            self._rdict.write(batch, self._write_options)
        except Exception as error:
            raise self.report_error(error) from error
        self.writes_ended += 1

    def wait_until_flushed(self) -> None:
        """Wait until the running flush has written all tables to disk.

        The wait ends after STORE_CLOSE_S_MAX at the latest.
        """
        until_s = monotonic() + limits.STORE_CLOSE_S_MAX
        while self.damage is None and self._has_unflushed_rows() and monotonic() < until_s:
            sleep(_FLUSH_STEP_S)

    def wait_idle(self) -> None:
        """Wait until no flush or compaction is pending, so that the files do not change."""
        until_s = monotonic() + limits.STORE_CLOSE_S_MAX
        while self.is_open and self._has_background_work() and monotonic() < until_s:
            sleep(_FLUSH_STEP_S)

    def _has_background_work(self) -> bool:
        families = [self._rdict, *self.families.values()]
        return any(
            _read_int_property(family, name) for family in families for name in _BACKGROUND_WORK
        )

    def _has_unflushed_rows(self) -> bool:
        # The write that started the flush is itself in the metadata's next memtable.
        waiting = [_read_int_property(self._rdict, "num-immutable-mem-table")]
        for family in self.families.values():
            waiting.append(_read_int_property(family, "num-immutable-mem-table"))
            waiting.append(_read_int_property(family, "num-entries-active-mem-table"))
        return any(waiting)

    def close(self) -> None:
        """Close the database, flushing unflushed column families one by one. Idempotent."""
        self.is_open = False
        self.handles.clear()
        opened = [*self.families.values(), self._rdict]
        self.families.clear()
        # Each one must be closed even if another fails, or the file lock would remain. Damage
        # has been reported, and the unflushed rows then do not matter.
        with suppress(TaskCorrupted), ExitStack() as closing:
            for each in reversed(opened):
                closing.callback(self._close_rdict, each)

    def _close_rdict(self, rdict: Rdict) -> None:
        try:
            rdict.close()
        except Exception as error:
            raise self.report_error(error) from error


def _read_int_property(family: Rdict, name: str) -> int:
    return family.property_int_value(f"rocksdb.{name}") or 0


def _list_column_families(path: Path) -> set[str]:
    """Return the names of the column families on disk. RocksDB requires opening all of them."""
    return set(Rdict.list_cf(str(path))) if (path / "CURRENT").exists() else set()


def _open_rdict(path: Path, names: Iterable[str], budget: StoreMemoryBudget) -> Rdict:
    families = {name: budget.build_rocksdb_options() for name in sorted(names)}
    return Rdict(str(path), budget.build_rocksdb_options(), column_families=families)


def _read_all_rows(family: Rdict) -> list[tuple[bytes, bytes]]:
    rows: list[tuple[bytes, bytes]] = []
    cursor = family.iter()
    cursor.seek_to_first()
    while cursor.valid():
        rows.append((cast("bytes", cursor.key()), cast("bytes", cursor.value())))
        cursor.next()
    cursor.status()
    return rows


def _to_table_name(family_name: str) -> str:
    return family_name.removeprefix(_TABLE_PREFIX)
