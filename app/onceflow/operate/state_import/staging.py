"""Holds a file's entries in a scratch store, and compares them with the table's entries.

Both sides are sorted by key, so one merge finds the differences without a lookup. Rows are not read
again: what is written is what was validated.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator
from enum import StrEnum
from itertools import groupby, islice
from operator import itemgetter
from typing import Any, Final, NamedTuple

import msgspec

from onceflow.errors import ConfigError
from onceflow.operate.state.scratch_store import ScratchRows, ScratchStore
from onceflow.operate.state_import.file_rows import RowFile
from onceflow.serialization.stored_value import extract_write_time, strip_write_time
from onceflow.serialization.tables.key_equality import KeyEncodingCount, encode_canonical_key

_BUFFER_BYTES = 100_000
_SAMPLED_ENTRIES: Final = 20
"""How many entries of each partition stand for all."""


class ExistingEntries(StrEnum):
    """What an import does if the table has entries that the file lacks, or has differently."""

    REFUSE = "refuse"
    MERGE = "merge"
    REPLACE = "replace"


class Entry(NamedTuple):
    """An entry in a partition. ``line`` is 0 if it comes from the table instead of the file."""

    line: int
    number: int
    key: bytes
    row: bytes


_pack: Final = msgspec.msgpack.Encoder().encode
_unpack: Final = msgspec.msgpack.Decoder(Entry).decode


def iter_rows(rows: ScratchRows) -> Iterator[tuple[bytes, bytes]]:
    for batch in rows.iter_batches():
        yield from zip(batch.keys, batch.values, strict=True)


def sample_rows(partitions: Iterable[ScratchRows]) -> Iterator[Entry]:
    """Yield the first entries of each partition."""
    for number, rows in enumerate(partitions):
        for key, row in islice(iter_rows(rows), _SAMPLED_ENTRIES):
            yield Entry(0, number, key, row)


class _RowBuffer:
    """Passes single rows to the scratch store in batches, which costs a fraction of the time."""

    def __init__(self) -> None:
        self._batches: dict[ScratchRows, tuple[list[bytes], list[bytes]]] = {}
        self._size_bytes = 0

    def put(self, rows: ScratchRows, key: bytes, value: bytes) -> None:
        keys, values = self._batches.get(rows) or self._batches.setdefault(rows, ([], []))
        keys.append(key)
        values.append(value)
        self._size_bytes += len(key) + len(value)
        if self._size_bytes > _BUFFER_BYTES:
            self.flush()

    def flush(self) -> None:
        for rows, batch in self._batches.items():
            rows.update(*batch)
        self._batches, self._size_bytes = {}, 0


class StagedEntries:
    """The entries of a file.

    Attributes:
        writes: After `compare`, the rows to write to each partition.
        deletions: After `compare`, the keys to delete from each partition.
        counts: How many entries are added, changed, unchanged, kept and deleted.
        samples: The store keys of a few entries of the file, and of a few deleted entries.
    """

    def __init__(self, scratch: ScratchStore, codec: Any, file: RowFile, count: int) -> None:
        self._scratch, self._codec, self._file = scratch, codec, file
        self._entries = scratch.create_rows(self._reject_duplicate)
        self._buffer = _RowBuffer()
        self.writes = [scratch.create_rows() for _ in range(count)]
        self.deletions = [scratch.create_rows() for _ in range(count)]
        self.counts = Counter(added=0, changed=0, unchanged=0, kept=0, deleted=0)
        self.samples: list[bytes] = []

    def add(self, key: Any, entry: Entry) -> None:
        self._buffer.put(self._entries, self._identify(key, entry.key), _pack(entry))

    def _identify(self, key: Any, store_key: bytes) -> bytes:
        """Return bytes that equal keys share, and with which those of no other key begin."""
        if key.__class__ not in (str, int) and self._codec.variety(key) is KeyEncodingCount.MANY:
            store_key = encode_canonical_key(key)
        return len(store_key).to_bytes(4) + store_key

    def _reject_duplicate(self, _: bytes, *packed: bytes) -> None:
        first, second = sorted(map(_unpack, packed))
        key = self._codec.decode_key(second.key, second.row)
        raise self._file.build_error(
            second.line,
            f"the key {key!r:.200} is already in {self._file.describe_place(first.line)}",
        )

    def compare(self, stored: list[ScratchRows], mode: ExistingEntries) -> Iterator[None]:
        """Work out the changes to the ``stored`` partitions. Yield after each key, for progress."""
        self._buffer.flush()
        old = self._scratch.create_rows()
        for number, rows in enumerate(stored):
            for keys, values in rows.iter_batches():
                entries = [Entry(0, number, *each) for each in zip(keys, values, strict=True)]
                old.update([*map(self._build_sort_key, entries)], [*map(_pack, entries)])
                yield
            rows.clear()
        merged = heapq.merge(iter_rows(self._entries), iter_rows(old))
        pairs = ((key[: 4 + int.from_bytes(key[:4])], _unpack(each)) for key, each in merged)
        for _, group in groupby(pairs, itemgetter(0)):
            found = [each for _, each in group]
            self._compare_key(found.pop(0) if found[0].line else None, found, mode)
            yield
        self._buffer.flush()

    def _build_sort_key(self, entry: Entry) -> bytes:
        key = self._codec.decode_key(entry.key, entry.row)
        return self._identify(key, entry.key) + entry.number.to_bytes(4) + entry.key

    def _compare_key(self, new: Entry | None, stored: list[Entry], mode: ExistingEntries) -> None:
        outcome = "added"
        for old in stored:
            if new is not None and (old.number, old.key) == (new.number, new.key):
                row = old.row if extract_write_time(new.row) else strip_write_time(old.row)
                outcome = "unchanged" if row == new.row else "changed"
            elif mode is ExistingEntries.REPLACE or (new is not None and old.number == new.number):
                self._count("deleted", old)
                self._buffer.put(self.deletions[old.number], old.key, b"")
            elif new is None:
                self.counts["kept"] += 1
            else:
                raise self._file.build_error(
                    new.line,
                    f"the table has this key in partition {old.number}, but it would be imported "
                    f"into partition {new.number}; check --record-key and --partitioner",
                )
        if new is not None:
            self._count(outcome, new)
            # An entry with a TTL is written anyway: it may have expired.
            if outcome != "unchanged" or any(each.row != new.row for each in stored):
                self._buffer.put(self.writes[new.number], new.key, new.row)

    def _count(self, outcome: str, entry: Entry) -> None:
        self.counts[outcome] += 1
        if self.counts[outcome].bit_count() == 1:
            self.samples.append(entry.key)


def check_key_types_match(table: str, key: Any, stored: list[Any]) -> None:
    """Raise `ConfigError` if ``key`` is text and the ``stored`` keys are not, or the reverse."""
    if stored and all(isinstance(each, str) != isinstance(key, str) for each in stored):
        raise ConfigError(
            f"{table} has keys such as {stored[0]!r:.80}, but the imported keys would be like "
            f"{key!r:.80}. Nothing was changed. Correct --type."
        )
