"""Writes a table's rows to its changelog, in transactions of limited size.

The caller keeps workers from running. Every operation is idempotent, so a killed command simply
repeats it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from onceflow.kafka.changelog_reader import ReaderPool
from onceflow.kafka.cli_transaction_writer import OutgoingPartitionBatch
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import RESCALE_PIECE_BYTES, TRANSACTION_ROWS_MAX
from onceflow.operate.progress_reporting import PrintLine, pluralize, throttle_lines
from onceflow.operate.state.changelog_rows import ChangelogRowAccessor, Keys
from onceflow.operate.state.scratch_store import (
    RowBatch,
    RowChanges,
    ScratchRows,
    ScratchStore,
    estimate_memory_bytes,
    split_batch,
)

Batches = Iterable[tuple[Keys, Sequence[bytes | None]]]
"""Row keys and values, in batches of any size. A key's last value counts, and None deletes it."""


class RowCounts(NamedTuple):
    """How many given rows were written, and how many other rows were deleted."""

    written: int
    deleted: int


@dataclass(frozen=True, slots=True)
class ChangelogRowWriter:
    """Changes the partitions of one changelog, with blocking I/O.

    Fields:
        commit: Writes records in one transaction.
        report: Receives progress messages.
    """

    table: ChangelogRowAccessor
    commit: Callable[[list[OutgoingPartitionBatch]], None]
    report: PrintLine | None = None

    def merge(self, number: int, batches: Batches) -> int:
        """Write rows to the partition ``number``, leave its other rows, and return the count."""
        return self._write("writing", number, batches)

    def delete(self, number: int, keys: Iterable[Keys]) -> int:
        """Write tombstones for batches of row keys, and return their count."""
        return self._write("deleting from", number, ((each, [None] * len(each)) for each in keys))

    def replace(
        self,
        source: ClientConfig | ReaderPool,
        number: int,
        batches: Batches,
        scratch: ScratchStore,
    ) -> RowCounts:
        """Make the partition ``number`` hold exactly the given rows.

        Rows that it already has are written too, because retention may soon delete their records.
        """
        surplus = self.table.load_partition(source, number, scratch, keys_only=True)
        written = self.merge(number, _subtract_from(surplus, batches))
        deleted = self.delete(number, (each.keys for each in surplus.iter_batches()))
        surplus.clear()
        return RowCounts(written, deleted)

    def _write(self, activity: str, number: int, batches: Batches) -> int:
        count, report = 0, self.report and throttle_lines(self.report)
        for batch in _group_into_transactions(batches):
            self.commit([self.table.build_records(number, *batch)])
            count += len(batch.keys)
            if report is not None:
                report(f"{activity} {self.table.topic}[{number}]: {pluralize(count, 'row')}")
        return count


def _subtract_from(surplus: ScratchRows, batches: Batches) -> Batches:
    for keys, values in batches:
        surplus.delete(keys)
        yield keys, values


def _group_into_transactions(batches: Batches) -> Iterator[RowChanges]:
    keys, values, size_bytes = list[bytes](), list[bytes | None](), 0
    for batch in batches:
        for part in split_batch(RowBatch(*batch), TRANSACTION_ROWS_MAX, RESCALE_PIECE_BYTES):
            part_bytes = estimate_memory_bytes(*part)
            if keys and (
                len(keys) + len(part.keys) > TRANSACTION_ROWS_MAX
                or size_bytes + part_bytes > RESCALE_PIECE_BYTES
            ):
                yield RowBatch(keys, values)
                keys, values, size_bytes = [], [], 0
            keys += part.keys
            values += part.values
            size_bytes += part_bytes
    if keys:
        yield RowBatch(keys, values)
