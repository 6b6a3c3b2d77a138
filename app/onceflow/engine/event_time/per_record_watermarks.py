"""Computes the watermark of a table between two records of an epoch.

`punctuation` uses this watermark. It equals the watermark that a commit at this point would compute
(`decisions.event_time.watermarks`), as far as the records alone determine it.

Two inputs of the computation need a request to Kafka, so they change only when an epoch ends. The
first is the set of idle partitions. The second is the progress of the sources that feed the
application's own topics.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.engine.execution.uncommitted_records import MaxEventTimeScanner

if TYPE_CHECKING:
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.engine.execution.processing_gate import SubscriptionCursor
    from onceflow.ids import Partition

UNKNOWN_MS = -1
"""The event time of a partition that has had no record yet. No timer or window is due at this time.
"""


@dataclass(slots=True, eq=False)
class ReaderWatermark:
    """The watermark of one stream reader in one partition.

    Only the records that the reader has finished count.

    Fields:
        latest: finds the highest event time before the reader's position. None if records do not
            advance the partition's watermark.
        is_idle: True if, when the epoch began, no table's watermark was waiting for this partition.
    """

    input: InputPartition
    cursor: SubscriptionCursor
    latest: MaxEventTimeScanner | None
    time_ms: int
    is_idle: bool

    def advance(self, position: int | None) -> None:
        """Advance the watermark over the records below an offset."""
        if position is not None and self.latest is not None:
            self.time_ms = self.latest.advance(position, self.time_ms)

    @property
    def limits_table_watermark(self) -> bool:
        """Whether the watermarks of the tables that this reader feeds must wait for it."""
        return not self.is_idle or bool(self.input.unfinished)


def get_finished_offset(cursor: SubscriptionCursor, partition: Partition) -> int | None:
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
    """Return the lowest watermark among the readers that the table must wait for."""
    if len(readers) == 1:
        return readers[0].time_ms
    return min(
        [each.time_ms for each in readers if each.limits_table_watermark], default=UNKNOWN_MS
    )
