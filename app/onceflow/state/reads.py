"""Reads of one task's committed tables.

rocksdict's ``items()`` and ``keys()`` end without an error when they meet a damaged block (seen
with 0.3.29), so a scan would silently miss the rest. Every scan therefore ends with a look at the
status of a cursor placed on its last key.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import NamedTuple, cast
from weakref import WeakSet

from rocksdict import Rdict, RdictIter, ReadOptions

from onceflow.errors import TaskCorrupted
from onceflow.state.database import BLOOM_BITS, Database, translate
from onceflow.state.directory import StoreDirectory

_INDEX_SHARE = 0.01
"""Size of a file's index, as a part of the file: some 20 bytes for each block of 2 to 4 kB."""


class TableSizes(NamedTuple):
    """How much a table holds: bytes on disk and in memtables.

    ``pending_compaction_bytes`` are still to be rewritten; ``background_errors`` are flushes and
    compactions that failed since the store was opened. ``index_bytes`` estimates the indexes and
    filters of its files. Unless these stay in the cache, each look-up reads a whole one.
    """

    sst_bytes: int
    memtable_bytes: int
    pending_compaction_bytes: int
    background_errors: int
    index_bytes: int


class TableReads:
    """Reads over the tables of an open store; all keys and values are bytes.

    Each read raises:
        TaskCorrupted: a block is damaged. Close the store and open it again: it then starts empty,
            reports the reason, and is restored.
        StorageFailed: the disk does not answer. Stop the worker.
    """

    def __init__(self, directory: StoreDirectory, database: Database) -> None:
        self._directory = directory
        self._database = database
        self._families = database.families
        self._scans: WeakSet[Generator[object, None, None]] = WeakSet()

    def get(self, table: str, key: bytes) -> bytes | None:
        """The committed value of ``key``."""
        try:
            value: bytes | None = self._families[table].get(key)
        except Exception as error:
            raise self._explain(error) from error
        return value

    def get_many(self, table: str, keys: list[bytes]) -> list[bytes | None]:
        """The committed values in the order of ``keys``; cheaper per key than ``get``."""
        wanted = cast("list[str | int | float | bytes | bool]", keys)
        try:
            return cast("list[bytes | None]", self._families[table].get(wanted))
        except Exception as error:
            raise self._explain(error) from error

    def scan(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Rows with ``start <= key < stop`` in key order, as they were at the first step.

        Applies made meanwhile are not seen. The iterator ends with the store.
        """
        scan = self._scan(self._families[table], start, stop)
        self._scans.add(scan)
        return scan

    def scan_keys(
        self, table: str, start: bytes | None = None, stop: bytes | None = None
    ) -> Iterator[bytes]:
        """The keys of ``scan``, at half its price."""
        scan = self._scan_keys(self._families[table], start, stop)
        self._scans.add(scan)
        return scan

    def first_key(self, table: str, start: bytes | None = None) -> bytes | None:
        """The lowest key, from ``start`` on if it is given; None if there is none."""
        try:
            return _first_key_of(self._families[table], start)
        except Exception as error:
            raise self._explain(error) from error

    def last_key(self, table: str, limit: bytes | None = None) -> bytes | None:
        """The highest key, up to ``limit`` if it is given; None if there is none."""
        try:
            return _last_key_of(self._families[table], limit)
        except Exception as error:
            raise self._explain(error) from error

    def sizes(self) -> dict[str, TableSizes]:
        """Sizes per table."""
        try:
            return {table: _sizes(family) for table, family in self._families.items()}
        except Exception as error:
            raise self._explain(error) from error

    def _scan(
        self, family: Rdict, start: bytes | None, stop: bytes | None
    ) -> Generator[tuple[bytes, bytes], None, None]:
        last = start
        try:
            rows = family.items(from_key=start, read_opt=_until(stop))
            for row in cast("Iterator[tuple[bytes, bytes]]", rows):
                last = row[0]
                yield row
            _check_end(family, last, stop)
        except Exception as error:
            raise self._explain(error) from error

    def _scan_keys(
        self, family: Rdict, start: bytes | None, stop: bytes | None
    ) -> Generator[bytes, None, None]:
        last = start
        try:
            keys = family.keys(from_key=start, read_opt=_until(stop))
            for last in cast("Iterator[bytes]", keys):
                yield last
            _check_end(family, last, stop)
        except Exception as error:
            raise self._explain(error) from error

    def _explain(self, error: Exception) -> Exception:
        """Translate an error of rocksdict; record damage in the directory, for the next open."""
        explained = translate(error, self._database.path)
        if isinstance(explained, TaskCorrupted):
            self._directory.note_damage(str(explained))
        return explained


def _until(stop: bytes | None) -> ReadOptions:
    options = ReadOptions()
    if stop is not None:
        options.set_iterate_upper_bound(stop)
    return options


def _check_end(family: Rdict, last: bytes | None, stop: bytes | None) -> None:
    """Raise the error that ended a scan early, if any: step over its last key, get the status."""
    cursor = family.iter(_until(stop))
    if last is None:
        cursor.seek_to_first()
    else:
        cursor.seek(last)
        if cursor.valid():
            cursor.next()
    cursor.status()


def _first_key_of(family: Rdict, start: bytes | None) -> bytes | None:
    cursor = family.iter()
    if start is None:
        cursor.seek_to_first()
    else:
        cursor.seek(start)
    return _key_under(cursor)


def _last_key_of(family: Rdict, limit: bytes | None) -> bytes | None:
    cursor = family.iter()
    if limit is None:
        cursor.seek_to_last()
    else:
        cursor.seek_for_prev(limit)
    return _key_under(cursor)


def _key_under(cursor: RdictIter) -> bytes | None:
    if cursor.valid():
        return cast("bytes", cursor.key())
    cursor.status()
    return None


def _sizes(family: Rdict) -> TableSizes:
    def number(name: str) -> int:
        return family.property_int_value(f"rocksdb.{name}") or 0

    sst_bytes = number("total-sst-files-size")
    return TableSizes(
        sst_bytes=sst_bytes,
        memtable_bytes=number("cur-size-all-mem-tables"),
        pending_compaction_bytes=number("estimate-pending-compaction-bytes"),
        background_errors=number("background-errors"),
        index_bytes=number("estimate-num-keys") * BLOOM_BITS // 8 + round(sst_bytes * _INDEX_SHARE),
    )
