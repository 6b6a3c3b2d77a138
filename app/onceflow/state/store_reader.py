"""Reads committed keys and values from the RocksDB state store of one task.

At a damaged block, rocksdict's ``items()`` and ``keys()`` simply stop, without an error (seen
with 0.3.29). A scan could therefore silently miss rows. To detect this, each scan ends with a
check: a RocksDB iterator seeks past the last key that the scan returned. The iterator's status then
reports any damage. If the error was transient, the iterator finds a row that the scan missed.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import NamedTuple, cast
from weakref import WeakSet

from rocksdict import Rdict, RdictIter, ReadOptions

from onceflow.errors import InvariantViolation, OnceflowError, StorageFailed, TaskCorrupted
from onceflow.public_names import repr_error
from onceflow.state.rocksdb_database import BLOOM_BITS, RocksDatabase
from onceflow.state.store_directory import StoreDirectory

_INDEX_SHARE = 0.01
"""The estimated size of an SST file's index, as a fraction of the file's size.

The index takes about 20 bytes for each data block of 2 to 4 kB.
"""


class TableStorageStats(NamedTuple):
    """The sizes of one table on disk and in memory, and other RocksDB statistics.

    ``pending_compaction_bytes`` is the amount of data that compactions still have to rewrite.
    ``background_errors`` counts the flushes and compactions that have failed since the store was
    opened. ``index_bytes`` estimates the size of the indexes and filters in the table's files. If
    they do not fit in the block cache, each lookup reads a whole index or filter from disk.
    """

    sst_bytes: int
    memtable_bytes: int
    pending_compaction_bytes: int
    background_errors: int
    index_bytes: int


class StoreReader:
    """Reads the tables of an open store. All keys and values are bytes.

    Each read raises:
        TaskCorrupted: a block is damaged. Close the store and open it again: it then starts empty,
            reports the reason, and is restored.
        StorageFailed: the disk failed, or the read failed for another reason than its key.
            Stop the worker.

    Attributes:
        on_failure: A function that receives the store and each of these errors, also of a write,
            before the error is raised.
    """

    def __init__(self, directory: StoreDirectory, database: RocksDatabase) -> None:
        self._directory = directory
        self._database = database
        self._families = database.families
        self._scans: WeakSet[Generator[object]] = WeakSet()
        self._is_marked_damaged = False
        self.on_failure: Callable[[StoreReader, OnceflowError], None] | None = None
        database.on_failure = self._report_failure

    @property
    def path(self) -> Path:
        return self._directory.path

    @property
    def is_open(self) -> bool:
        return self._database.is_open

    @property
    def version(self) -> int:
        """A number that changes with every write, so that a reader can reuse earlier results."""
        return self._database.writes_begun

    def get(self, table: str, key: bytes) -> bytes | None:
        """Return the committed value of ``key``, or None."""
        try:
            value: bytes | None = self._families[table].get(key)
        except Exception as error:
            raise self._report_read_error(error, [key]) from error
        return value

    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        """Return the committed values of ``keys``, in order, with None for a missing key.

        This is faster than calling ``get`` for each key.
        """
        wanted = cast("list[str | int | float | bytes | bool]", keys)
        try:
            return cast("list[bytes | None]", self._families[table].get(wanted))
        except Exception as error:
            raise self._report_read_error(error, keys) from error

    def scan(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the (key, value) pairs with ``start <= key < stop``, in key order.

        The iterator takes a snapshot when its first item is requested, and does not see later
        writes. Closing the store ends the iterator.
        """
        scan = self._scan(self._families[table], start, stop)
        self._scans.add(scan)
        return scan

    def scan_keys(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[bytes]:
        """Iterate over the keys with ``start <= key < stop``, in key order.

        This costs half as much as ``scan``, which also returns the values.
        """
        scan = self._scan_keys(self._families[table], start, stop)
        self._scans.add(scan)
        return scan

    def list_keys_to_delete(self, table: str, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        """Return the first keys with ``start <= key < stop``, without filling the block cache."""
        return [
            *islice(self._scan_keys(self._families[table], start, stop, is_cached=False), limit)
        ]

    def first_key(self, table: str, start: bytes | None = None) -> bytes | None:
        """Return the lowest key of a table, or None if there is no key.

        If ``start`` is given, only keys at or after ``start`` count.
        """
        try:
            return _seek_first_key(self._families[table], start)
        except Exception as error:
            raise self._report_read_error(error, _list_bounds(start)) from error

    def last_key(self, table: str, limit: bytes | None = None) -> bytes | None:
        """Return the highest key of a table, or None if there is no key.

        If ``limit`` is given, only keys at or before ``limit`` count.
        """
        try:
            return _seek_last_key(self._families[table], limit)
        except Exception as error:
            raise self._report_read_error(error, _list_bounds(limit)) from error

    def read_table_sizes(self) -> dict[str, TableStorageStats]:
        """Return the sizes of each table."""
        try:
            return {
                table: _read_column_family_stats(family) for table, family in self._families.items()
            }
        except Exception as error:
            raise self._database.report_error(error) from error

    def _scan(
        self, family: Rdict, start: bytes | None, stop: bytes | None
    ) -> Generator[tuple[bytes, bytes]]:
        last, writes = None, self._database.writes_ended
        try:
            rows = family.items(from_key=start, read_opt=_build_read_options_with_upper_bound(stop))
            for row in cast("Iterator[tuple[bytes, bytes]]", rows):
                last = row[0]
                yield row
            self._check_scan_is_complete(
                family, start if last is None else last + b"\0", stop, writes
            )
        except Exception as error:
            rows = None  # The traceback keeps this frame, and an iterator keeps RocksDB's lock.
            raise self._report_read_error(error, _list_bounds(start, stop)) from error

    def _scan_keys(
        self, family: Rdict, start: bytes | None, stop: bytes | None, *, is_cached: bool = True
    ) -> Generator[bytes]:
        last, writes = None, self._database.writes_ended
        try:
            options = _build_read_options_with_upper_bound(stop)
            options.fill_cache(is_cached)  # pyright: ignore[reportCallIssue] - the stub lacks the argument
            keys = family.keys(from_key=start, read_opt=options)
            for last in cast("Iterator[bytes]", keys):
                yield last
            self._check_scan_is_complete(
                family, start if last is None else last + b"\0", stop, writes
            )
        except Exception as error:
            keys = None  # as in `_scan`
            raise self._report_read_error(error, _list_bounds(start, stop)) from error

    def _check_scan_is_complete(
        self, family: Rdict, start: bytes | None, stop: bytes | None, writes: int
    ) -> None:
        """Raise an error unless the range that a finished scan has left over is empty.

        ``writes`` is the database's count of ended writes when the scan began.
        """
        cursor = family.iter(_build_read_options_with_upper_bound(stop))
        cursor.seek(start or b"")
        key = _read_cursor_key(cursor)
        is_missed = key is not None and (stop is None or key < stop)
        if is_missed and writes == self._database.writes_begun:
            raise TaskCorrupted(
                f"A scan of the state store {self.path} ended before its last row, because a read "
                "failed. The store is restored from the changelog when a worker next opens it. If "
                "this happens again, check the disk."
            )

    def _report_read_error(self, error: Exception, keys: Iterable[object]) -> Exception:
        """Report a failed read of ``keys`` unless its caller is at fault; return what to raise."""
        explained = self._database.report_error(error)
        if (
            isinstance(explained, (OnceflowError, InvariantViolation))
            or not self.is_open
            # The application may have used up the stack, or its codec may return another type.
            or isinstance(error, RecursionError)
            or not all(isinstance(key, bytes) for key in keys)
        ):
            return explained
        failure = StorageFailed(
            f"The state store {self.path} cannot be read: {repr_error(error)}. No data is lost, "
            "and no record counts as failed. Check the machine's memory and disk, then start the "
            "worker again."
        )
        self._report_failure(failure)
        return failure

    def _report_failure(self, error: OnceflowError) -> None:
        """Call ``on_failure``. Damage is first recorded, so that the next open rebuilds."""
        if isinstance(error, TaskCorrupted) and not self._is_marked_damaged:
            self._is_marked_damaged = True
            try:
                self._directory.mark_damaged(str(error))
            except StorageFailed as unwritable:
                error = unwritable
        if self.on_failure is not None:
            self.on_failure(self, error)


def _list_bounds(*bounds: bytes | None) -> list[bytes]:
    return [each for each in bounds if each is not None]


def _build_read_options_with_upper_bound(stop: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if stop is not None:
        options.set_iterate_upper_bound(stop)
    return options


def _seek_first_key(family: Rdict, start: bytes | None) -> bytes | None:
    cursor = family.iter()
    if start is None:
        cursor.seek_to_first()
    else:
        cursor.seek(start)
    return _read_cursor_key(cursor)


def _seek_last_key(family: Rdict, limit: bytes | None) -> bytes | None:
    cursor = family.iter()
    if limit is None:
        cursor.seek_to_last()
    else:
        cursor.seek_for_prev(limit)
    return _read_cursor_key(cursor)


def _read_cursor_key(cursor: RdictIter) -> bytes | None:
    if cursor.valid():
        return cast("bytes", cursor.key())
    cursor.status()
    return None


def _read_column_family_stats(family: Rdict) -> TableStorageStats:
    def read_property(name: str) -> int:
        return family.property_int_value(f"rocksdb.{name}") or 0

    sst_bytes = read_property("total-sst-files-size")
    return TableStorageStats(
        sst_bytes=sst_bytes,
        memtable_bytes=read_property("cur-size-all-mem-tables"),
        pending_compaction_bytes=read_property("estimate-pending-compaction-bytes"),
        background_errors=read_property("background-errors"),
        index_bytes=read_property("estimate-num-keys") * BLOOM_BITS // 8
        + round(sst_bytes * _INDEX_SHARE),
    )
