"""The watermark of a table between two records of an epoch, for `punctuation`.

It is the watermark that a commit at this point would compute (`decisions.event_time.watermarks`),
as far as the records alone determine it. Two inputs need a request to Kafka and so change only when
an epoch ends: which partitions are idle, and the progress of the sources of the application's own
topics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.execution.uncommitted_records import MaxEventTimeScanner

if TYPE_CHECKING:
    from onceflow.engine.execution.gate import Cursor
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.ids import Partition

UNKNOWN_MS = -1
"""The event time of a partition before its first record; no entry is due at it."""


@dataclass(slots=True, eq=False)
class ReaderWatermark:
    """One reader's watermark in one partition, based on the records that it has finished.

    Fields:
        latest: follows the reader's position; None if records do not move the partition's time.
        is_idle: whether the partition held no table back when the epoch began.
    """

    input: InputPartition
    cursor: Cursor
    latest: MaxEventTimeScanner | None
    time_ms: int
    is_idle: bool

    def advance(self, position: int | None) -> None:
        """Advance the watermark over the records below an offset."""
        if position is not None and self.latest is not None:
            self.time_ms = self.latest.advance(position, self.time_ms)

    @property
    def holds_back(self) -> bool:
        """Whether this reader holds back the watermark of the tables that it feeds."""
        return not self.is_idle or bool(self.input.unfinished)


def get_finished_offset(cursor: Cursor, partition: Partition) -> int | None:
    """Return the offset below which a cursor has finished all records, or None if unknown."""
    position = cursor.get_position(partition)
    if not cursor.in_progress or position is None:
        return position
    in_flight = [
        held.culprits for each in cursor.readers if (held := each.get_in_flight()) is not None
    ]
    if len(in_flight) != cursor.in_progress:
        return None
    return min([position, *(each.offset for each in in_flight if each.partition == partition)])


def min_reader_watermark_ms(readers: Sequence[ReaderWatermark]) -> int:
    """Return the lowest watermark of the readers that hold their tables back."""
    if len(readers) == 1:
        return readers[0].time_ms
    return min([each.time_ms for each in readers if each.holds_back], default=UNKNOWN_MS)
