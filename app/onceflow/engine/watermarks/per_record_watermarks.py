"""Computes a table's watermark between two records, in the middle of a transaction.

`punctuation` uses this watermark to fire timers between records. The rules are the same
as at a commit (see `decisions.event_time.watermarks`).

However, no requests are sent to Kafka for this computation. So two facts keep their old
values until the transaction ends:

- which partitions are idle;
- the progress of the source topics that feed internal topics, such as repartition topics.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit.offset_metadata_codec import WATERMARK_MS_MAX
from onceflow.engine.execution.uncommitted_records import MaxEventTimeScanner

if TYPE_CHECKING:
    from onceflow.engine.execution.cursor import SubscriptionCursor
    from onceflow.engine.execution.input_partition import InputPartition
    from onceflow.ids import Partition

UNKNOWN_MS = -1
"""The placeholder event time of a partition that has had no record yet.

The value is so low that no timer or window is due at this time.
"""


@dataclass(slots=True, eq=False)
class ReaderWatermark:
    """The event time that one stream has reached in one partition.

    A record advances this time to just before its timestamp when it is the next one, and to its
    timestamp when it is finished. So it cannot cancel a timer that was due before it.

    Fields:
        latest: Scans the finished records for their highest event time. None if the
            partition's own records do not determine the watermark, as in a repartition
            topic.
        is_idle: Whether the partition was idle when the transaction began. An idle partition
            can be left out of a table's watermark; see `min_reader_watermark_ms`.
        limit_ms: The watermark of the sources, if the partition is sorted, or a `ScanLimit`.
        peers: The topics of its merge, if any. Only their records show that its next one is due.
    """

    input: InputPartition
    cursor: SubscriptionCursor
    latest: MaxEventTimeScanner | None
    time_ms: int
    is_idle: bool
    limit_ms: int = WATERMARK_MS_MAX
    peers: Collection[str] = ()

    def advance(self, position: int | None, now_ms: int) -> None:
        """Advance the watermark up to the record at the offset ``position``.

        ``now_ms`` is the time of the task's next record, which may come from another input.
        """
        if position is not None and self.latest is not None:
            time_ms = self.latest.advance(position, self.time_ms)
            if now_ms - 1 > time_ms:
                time_ms = max(time_ms, min(self.latest.next_ms, now_ms) - 1)
            self.time_ms = time_ms if time_ms < self.limit_ms else max(self.time_ms, self.limit_ms)

    @property
    def limits_table_watermark(self) -> bool:
        """Whether the tables that this stream updates must wait for the stream's watermark.

        This is False only if the stream's partition is idle and has no unfinished records.
        """
        return not self.is_idle or bool(self.input.unfinished)


def get_finished_offset(cursor: SubscriptionCursor, partition: Partition) -> int | None:
    """Return the offset below which a subscription has finished all records of a partition.

    Return None if that offset is unknown.
    """
    position = cursor.get_position(partition)
    if not cursor.in_progress or position is None:
        return position
    # A set, because tasks that iterate over one stream share a reader, which knows one record.
    in_flight = {
        held.culprits for each in cursor.readers if (held := each.get_in_flight()) is not None
    }
    if len(in_flight) != cursor.in_progress:
        return None
    return min([position, *(each.offset for each in in_flight if each.partition == partition)])


def min_reader_watermark_ms(readers: Sequence[ReaderWatermark]) -> int:
    """Return a table's watermark: the lowest watermark of the streams that feed the table.

    A stream on an idle partition is ignored, unless it is the only stream or has unfinished
    records. Return ``UNKNOWN_MS`` if all streams are ignored.
    """
    if len(readers) == 1:
        return readers[0].time_ms
    return min(
        [each.time_ms for each in readers if each.limits_table_watermark], default=UNKNOWN_MS
    )
