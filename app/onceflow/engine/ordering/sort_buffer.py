"""A priority queue of records that moves to a temporary file when it outgrows its memory."""

from __future__ import annotations

import marshal
from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass
from itertools import repeat
from operator import attrgetter, itemgetter
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, Final, cast

from onceflow.decisions.order.sort_state import FIRST_KEY, NO_KEY, SORT_HEADER
from onceflow.engine.failures.dead_letters import READERS
from onceflow.environment import env
from onceflow.errors import OnceflowError
from onceflow.ids import MIN_OFFSET, Partition
from onceflow.kafka.records import Headers, RecordRun, total_size_bytes

type Row = "tuple[bytes, int, bytes | None, bytes | None, int, Headers | None]"
"""A record's sort key, offset, key, value, timestamp and headers."""

_CHUNK_RECORDS: Final = 2_000
"""The number of records that are spilled and loaded together."""

_CHUNK_BYTES: Final = 1 << 20

_ROW_OVERHEAD_BYTES: Final = 300
"""The memory that Python needs for a record besides its content."""

get_offset = itemgetter(1)


def has_sort_keys(run: RecordRun) -> bool:
    """Return whether any of the records was written for sorting."""
    return any(each and each[-1][0] == SORT_HEADER for each in run.headers or ())


def remove_sort_keys(run: RecordRun) -> None:
    """Take the sort keys out of the headers of polled records, so that they are not forwarded."""
    headers = [row[-1] for row in to_rows(run)]
    run.headers = headers if any(headers) else None


def to_rows(run: RecordRun) -> list[Row]:
    """Convert polled records, and take their sort keys out of the headers."""
    columns = run.offsets, run.keys, run.values, run.kafka_timestamps, run.headers or repeat(None)
    return [
        (headers[-1][1] or FIRST_KEY, offset, key, value, at_ms, headers[:-1] or None)
        if headers and headers[-1][0] == SORT_HEADER
        else (_get_missing_key(headers), offset, key, value, at_ms, headers)
        for offset, key, value, at_ms, headers in zip(*columns, strict=False)
    ]


def _get_missing_key(headers: Headers | None) -> bytes:
    return FIRST_KEY if headers and headers[-1][0] == READERS else NO_KEY


def to_run(partition: Partition, rows: list[Row], positions: list[int]) -> RecordRun:
    """Convert sorted records to a run in which they have ``positions`` as their offsets."""
    columns: list[Any] = [[*map(itemgetter(index), rows)] for index in range(len(rows[0]))]
    sort_keys, offsets, keys, values, times_ms, headers = columns
    headers = headers if any(headers) else None
    size_bytes = total_size_bytes(keys, values, headers)
    run = RecordRun(partition, positions, keys, values, times_ms, headers, size_bytes, 0)
    run.sort_keys, run.log_offsets = sort_keys, offsets
    return run


def _measure_bytes(rows: list[Row]) -> int:
    keys, values, headers = ([*filter(None, map(itemgetter(each), rows))] for each in (2, 3, 5))
    return total_size_bytes(keys, values, headers)


@dataclass(slots=True, eq=False)
class _Chunk:
    """Sorted records. If ``rows`` is empty, they are in the file at ``place``: (start, length)."""

    first: tuple[bytes, int]
    lowest_offset: int
    size_bytes: int
    rows: list[Row]
    place: tuple[int, int] = (0, 0)


class SortBuffer:
    """Keeps records in sorted chunks, and merges only those that are about to be released.

    Args:
        directory: Where to create the temporary file.
        memory_bytes: Returns the current limit for the records in memory.
    """

    def __init__(self, directory: Path, memory_bytes: Callable[[], int]) -> None:
        self._directory = directory
        self._get_limit_bytes = memory_bytes
        self._chunks: list[_Chunk] = []
        self._lowest_offset: int | None = None
        """Cached until a release, because each commit asks, however long a source is down."""
        self._memory_bytes = self._spilled_chunks = 0
        self._file: IO[bytes] | None = None

    @property
    def first(self) -> tuple[bytes, int] | None:
        """The sort key and offset of the next record, or None if the buffer is empty."""
        return self._chunks[0].first if self._chunks else None

    @property
    def lowest_offset(self) -> int:
        """The lowest offset of all records. The buffer must not be empty."""
        if self._lowest_offset is None:
            self._lowest_offset = min([each.lowest_offset for each in self._chunks])
        return self._lowest_offset

    def add(self, rows: list[Row], mean_bytes: int | None = None) -> None:
        """Add records, which must be sorted. Their mean size is measured unless it is given."""
        if not rows:
            return
        if mean_bytes is None:
            mean_bytes = _measure_bytes(rows) // len(rows)
        row_bytes = mean_bytes + _ROW_OVERHEAD_BYTES
        size = max(1, min(_CHUNK_RECORDS, _CHUNK_BYTES // row_bytes))
        for start in range(0, len(rows), size):
            part = rows[start : start + size]
            chunk = _Chunk(part[0][:2], min(map(get_offset, part)), row_bytes * len(part), part)
            insort(self._chunks, chunk, key=attrgetter("first"))
            self._memory_bytes += chunk.size_bytes
            if self._lowest_offset is not None:
                self._lowest_offset = min(self._lowest_offset, chunk.lowest_offset)
        if self._memory_bytes > self._get_limit_bytes():
            self._spill()

    def pop(self, bound: bytes, end: float) -> list[Row]:
        """Remove and return some of the first records, as long as their keys are below ``bound``.

        The result also stops before a record whose offset is ``end`` or higher.
        """
        chunks, rows, loaded_bytes = self._chunks, list["Row"](), 0
        while chunks and chunks[0].first[0] < bound and chunks[0].first[1] < end:
            chunk = chunks.pop(0)
            self._lowest_offset = None
            rows += self._load(chunk)
            loaded_bytes += chunk.size_bytes
            if loaded_bytes > self._get_limit_bytes() // 2:
                break
        rows.sort()
        count = bisect_left(rows, min((bound, MIN_OFFSET), self.first or (bound, MIN_OFFSET)))
        if rows and max(map(get_offset, rows)) >= end:
            count = next((index for index in range(count) if rows[index][1] >= end), count)
        self.add(rows[count:])
        return rows[:count]

    def _spill(self) -> None:
        """Move the chunks that are needed last to the file."""
        env.reach("sort_buffer_spilled")
        target_bytes = self._get_limit_bytes() * 3 // 4
        try:
            self._directory.mkdir(parents=True, exist_ok=True)
            file = self._file = self._file or TemporaryFile(dir=self._directory)  # noqa: SIM115
            for chunk in reversed(self._chunks):
                if chunk.rows and self._memory_bytes > target_bytes:
                    chunk.place = file.seek(0, 2), file.write(marshal.dumps(chunk.rows, 2))
                    chunk.rows = []
                    self._memory_bytes -= chunk.size_bytes
                    self._spilled_chunks += 1
            file.flush()
        except OSError as error:
            raise OnceflowError(
                f"Records that wait to be sorted cannot be written to {self._directory}: {error}. "
                "No data is lost. Free disk space there, and restart the worker."
            ) from error

    def _load(self, chunk: _Chunk) -> list[Row]:
        if chunk.rows:
            self._memory_bytes -= chunk.size_bytes
            return chunk.rows
        file, (start, length) = cast("IO[bytes]", self._file), chunk.place
        file.seek(start)
        rows = marshal.loads(file.read(length))  # noqa: S302 - no other process can open the file
        self._spilled_chunks -= 1
        if not self._spilled_chunks:
            self.close()
        return rows

    def close(self) -> None:
        """Delete the temporary file."""
        if self._file is not None:
            self._file.close()
            self._file = None
