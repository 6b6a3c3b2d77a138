"""Holds the rows that a command works on, in bounded memory.

Rows are folded in dicts. When these outgrow their shared budget, the largest are *spilled*: sorted
and appended to a temporary file. Reading merges the spills, as in an external merge sort.

The file has no name, so the operating system frees it even if the command is killed. Small state
never touches the disk.
"""

from __future__ import annotations

import marshal
import os
import struct
import tempfile
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from io import BytesIO
from typing import IO, Final, Generic, NamedTuple, Self, TypeVar, cast

from onceflow.errors import StorageFailed

_MEMORY_BYTES = 64_000_000
"""The budget for the unspilled rows of one `ScratchStore`."""

_ROW_OVERHEAD_BYTES: Final = 130
"""Python's memory overhead for a dict entry with two ``bytes`` objects."""

_BLOCK_BYTES = 500_000
"""The memory for one block of a spill. A merge holds one block of each spill."""

_MERGED_SPILLS_MAX = 64
"""The number of spills that are merged in one pass."""

_DIRECTORY: Final = "/var/tmp"  # noqa: S108 - the file has no name
"""The default for ``TMPDIR``. Unlike ``/tmp``, it is rarely held in memory."""

_BLOCK_HEADER: Final = struct.Struct("<QI")
"""The length and the CRC-32 of a block."""

_MARSHAL_VERSION: Final = 2
"""Later versions track the identity of objects, which is much slower."""

_Value_co = TypeVar("_Value_co", bound=bytes | None, covariant=True)


class RowBatch(NamedTuple, Generic[_Value_co]):
    """Parallel lists of keys and values. A value of None deletes its row."""

    keys: Sequence[bytes]
    values: Sequence[_Value_co]


RowChanges = RowBatch[bytes | None]

DuplicateHandler = Callable[[bytes, bytes, bytes], None]
"""Receives a key, its earlier value and its later value."""


def estimate_memory_bytes(keys: Sequence[bytes], values: Iterable[bytes | None]) -> int:
    payload_bytes = sum(map(len, keys)) + sum(map(len, filter(None, values)))
    return payload_bytes + len(keys) * _ROW_OVERHEAD_BYTES


def split_batch(batch: RowChanges, rows_max: int, bytes_max: int) -> Iterator[RowChanges]:
    """Split a batch into parts within both limits. A larger row is a part of its own."""
    start, count = 0, rows_max
    while start < len(batch.keys):
        part = RowBatch(batch.keys[start : start + count], batch.values[start : start + count])
        size_bytes = estimate_memory_bytes(*part)
        if size_bytes <= bytes_max or len(part.keys) == 1:
            yield part
            start += len(part.keys)
        # Aim below the limit, so that the next part usually fits at the first attempt.
        count = max(1, min(rows_max, int(0.9 * len(part.keys) * bytes_max / size_bytes)))


def group_into_batches(rows: Iterable[tuple[bytes, bytes]]) -> Iterator[RowBatch[bytes]]:
    keys, values, size_bytes = list[bytes](), list[bytes](), 0
    for key, value in rows:
        keys.append(key)
        values.append(value)
        size_bytes += len(key) + len(value) + _ROW_OVERHEAD_BYTES
        if size_bytes >= _BLOCK_BYTES:
            yield RowBatch(keys, values)
            keys, values, size_bytes = [], [], 0
    if keys:
        yield RowBatch(keys, values)


class ScratchStore:
    """A context manager for sets of rows that share one memory budget and one temporary file.

    Use it from one thread at a time. Any operation may block, and raise `StorageFailed`.
    """

    def __init__(self) -> None:
        self._file = _SpillFile()
        self._unspilled: dict[ScratchRows, None] = {}
        self._size_bytes = 0
        """An upper bound, which counts overwritten rows until `make_room` measures again."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._unspilled.clear()
        self._file.close()

    def create_rows(self, on_duplicate: DuplicateHandler | None = None) -> ScratchRows:
        """Return an empty set of rows.

        If a key is set twice, ``on_duplicate`` is called by `ScratchRows.update`, or by each
        iteration that reaches the key. Do not delete rows from such a set.
        """
        return ScratchRows(self._file, self._account, on_duplicate)

    def make_room(self) -> None:
        """Free half of the memory budget, so that the next updates do not wait for the disk."""
        sizes = {each: size for each in self._unspilled if (size := each.measure_bytes())}
        self._size_bytes = sum(sizes.values())
        for rows in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if self._size_bytes > _MEMORY_BYTES // 2:
                rows.spill()
                self._size_bytes -= sizes.pop(rows)
        self._unspilled = dict.fromkeys(sizes)

    def _account(self, rows: ScratchRows, added_bytes: int) -> None:
        self._unspilled[rows] = None
        self._size_bytes += added_bytes
        if self._size_bytes > _MEMORY_BYTES:
            self.make_room()


class ScratchRows:
    """A map from keys to values that is written in any order, and read in key order."""

    def __init__(
        self,
        file: _SpillFile,
        on_growth: Callable[[ScratchRows, int], None],
        on_duplicate: DuplicateHandler | None,
    ) -> None:
        self._file = file
        self._on_growth = on_growth
        self._on_duplicate = on_duplicate
        self._recent: dict[bytes, bytes | None] = {}
        self._spills: list[range] = []
        """The byte ranges of the spills, oldest first."""

    def update(self, keys: Sequence[bytes], values: Sequence[bytes | None]) -> None:
        """Set rows in the given order. A value of None deletes its row."""
        self._fold(self._recent, keys, values)
        self._on_growth(self, estimate_memory_bytes(keys, values))

    def delete(self, keys: Sequence[bytes]) -> None:
        if self._spills:
            self.update(keys, [None] * len(keys))
        elif self._recent:
            self._recent.update(dict.fromkeys(self._recent.keys() & keys))

    def clear(self) -> None:
        self._recent, self._spills = {}, []

    def count(self) -> int:
        """Count the rows, by reading all of them."""
        return sum(len(batch.keys) for batch in self.iter_batches())

    def iter_batches(self) -> Iterator[RowBatch[bytes]]:
        """Yield the rows in key order, in batches that are not empty."""
        while len(spills := self._spills) > _MERGED_SPILLS_MAX:
            starts = range(0, len(spills), _MERGED_SPILLS_MAX)
            groups = [map(self._file.read, spills[at : at + _MERGED_SPILLS_MAX]) for at in starts]
            self._spills = [self._file.append(self._merge(each)) for each in groups]
        for batch in self._merge([*map(self._file.read, spills), _sort_into_blocks(self._recent)]):
            if None not in batch.values:
                yield cast("RowBatch[bytes]", batch)
            elif live := {key: row for key, row in zip(*batch, strict=True) if row is not None}:
                yield cast("RowBatch[bytes]", RowBatch([*live], [*live.values()]))

    def measure_bytes(self) -> int:
        return estimate_memory_bytes([*self._recent], self._recent.values())

    def spill(self) -> None:
        self._spills.append(self._file.append(_sort_into_blocks(self._recent)))
        self._recent = {}

    def _fold(
        self, rows: dict[bytes, bytes | None], keys: Sequence[bytes], values: Sequence[bytes | None]
    ) -> None:
        if self._on_duplicate is None:
            rows.update(zip(keys, values, strict=True))
            return
        for key, value in zip(keys, values, strict=True):
            if (earlier := rows.get(key)) is not None and value is not None:
                self._on_duplicate(key, earlier, value)
            rows[key] = value

    def _merge(self, spills: Iterable[Iterator[RowChanges]]) -> Iterator[RowChanges]:
        """Merge sorted spills, of which later ones take precedence. Deletions are kept."""
        heads = {spill: block for spill in spills if (block := next(spill, None))}
        while len(heads) > 1:
            # No later block of any spill has a key up to this one.
            last, rows = min(each.keys[-1] for each in heads.values()), dict[bytes, bytes | None]()
            for spill, (keys, values) in [*heads.items()]:
                if not (count := bisect_right(keys, last)):
                    continue
                self._fold(rows, keys[:count], values[:count])
                if count < len(keys):
                    heads[spill] = RowBatch(keys[count:], values[count:])
                elif block := next(spill, None):
                    heads[spill] = block
                else:
                    del heads[spill]
            yield from _sort_into_blocks(rows)
        for spill, block in heads.items():
            yield block
            yield from spill


def _sort_into_blocks(rows: dict[bytes, bytes | None]) -> Iterator[RowChanges]:
    keys = sorted(rows)
    batch = RowBatch(keys, [*map(rows.__getitem__, keys)])
    return split_batch(batch, _BLOCK_BYTES // _ROW_OVERHEAD_BYTES + 1, _BLOCK_BYTES)


class _SpillFile:
    """An append-only file of checksummed blocks, which is created at the first write."""

    def __init__(self) -> None:
        self._file: IO[bytes] = BytesIO()
        self._end = 0

    def append(self, blocks: Iterable[RowChanges]) -> range:
        """Write blocks, and return their byte range."""
        start = self._end
        try:
            for block in blocks:
                if not self._end:
                    self._file = _create_temporary_file()
                data = marshal.dumps(([*block.keys], [*block.values]), _MARSHAL_VERSION)
                header = _BLOCK_HEADER.pack(len(data), zlib.crc32(data))
                self._file.seek(self._end)
                self._end += self._file.write(header + data)
            self._file.flush()
        except OSError as error:
            raise _build_storage_error(error) from error
        return range(start, self._end)

    def read(self, spill: range) -> Iterator[RowChanges]:
        position = spill.start
        while position < spill.stop:
            try:
                self._file.seek(position)
                length, checksum = _BLOCK_HEADER.unpack(self._file.read(_BLOCK_HEADER.size))
                data = self._file.read(min(length, spill.stop - position))
            except (OSError, struct.error) as error:
                raise _build_storage_error(error) from error
            if not data or zlib.crc32(data) != checksum:
                raise _build_storage_error("a block has a wrong checksum")
            position += _BLOCK_HEADER.size + length
            yield RowBatch(*marshal.loads(data))  # noqa: S302 - this process wrote it

    def close(self) -> None:
        with suppress(OSError):  # A failed write has been reported, and closing repeats it.
            self._file.close()


def _create_temporary_file() -> IO[bytes]:
    for directory in (os.environ.get("TMPDIR") or _DIRECTORY, None):
        with suppress(OSError):
            return tempfile.TemporaryFile(prefix="onceflow-", dir=directory)
    return BytesIO()  # A container may have no writable directory, but enough memory.


def _build_storage_error(cause: object) -> StorageFailed:
    return StorageFailed(
        f"The command's temporary file cannot be written or read: {cause}. Set TMPDIR (by default "
        f"{_DIRECTORY}) to a directory with room for the uncompressed changelogs, and run the "
        "command again."
    )
