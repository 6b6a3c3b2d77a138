"""Checks an outbox sink's stored progress, and isolates messages that the sink rejects.

An outbox sink applies the messages of a Kafka topic, the outbox, to a database. The database has a
*progress row* with the next offset to apply. Only this row says which messages were applied.
Comparing the row with the outbox topic reveals a recreated topic, a truncated topic, or a database
that was restored from a backup.

This module does no I/O and reads no clock.
"""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple

from onceflow.ids import is_same_topic


class Progress(NamedTuple):
    """How far an outbox sink has applied one partition of its outbox topic.

    The sink stores this value as a row in its target database.

    Args:
        topic_id: The Kafka id of the outbox topic. The id changes if the topic is recreated.
        offset: The next offset to apply. All earlier messages are in the database.
    """

    topic_id: str
    offset: int


class OutboxPartitionBounds(NamedTuple):
    """The topic id and offset range of one outbox partition, as reported by the brokers."""

    topic_id: str
    low: int
    high: int


class MarkerRange(NamedTuple):
    """The offsets from ``start`` up to ``end``, which hold only markers and aborted records."""

    topic_id: str
    start: int
    end: int


def skip_deleted_markers(progress: Progress, low: int, markers: MarkerRange | None) -> Progress:
    """Advance ``progress`` to the log start offset ``low``, if no message lay between the two."""
    if (
        markers is not None
        and is_same_topic(markers.topic_id, progress.topic_id)
        and markers.start <= progress.offset < low <= markers.end
    ):
        return progress._replace(offset=low)
    return progress


def find_progress_mismatch(progress: Progress | None, log: OutboxPartitionBounds) -> str | None:
    """Check an outbox sink's stored progress against the partition in Kafka.

    Return a description of the mismatch, or None if the progress is consistent with the partition.
    """
    if progress is None:
        if log.low == 0:
            return None
        return (
            f"the topic starts at offset {log.low}, but the database has no progress row: the "
            "records that were deleted from the topic were written to another database, or to this "
            "one before it was restored or lost its progress table"
        )
    if not is_same_topic(progress.topic_id, log.topic_id):
        return (
            f"the database was filled from the topic with the id {progress.topic_id}, but the "
            f"topic now has the id {log.topic_id}: it was deleted and recreated"
        )
    if progress.offset < log.low:
        return (
            f"the database has the rows before offset {progress.offset}, but the topic starts at "
            f"{log.low}: the rows in between were written, and the database was then restored to "
            "an earlier state, or else retention has deleted them"
        )
    if progress.offset > log.high:
        return (
            f"the database has the rows before offset {progress.offset}, but the topic ends at "
            f"{log.high}: Kafka lost records that were committed"
        )
    return None


def split_around_rejected_message(count: int, culprit: int | None) -> list[range]:
    """Split a batch that a sink rejected into smaller batches, to isolate the bad message.

    Return the index ranges of the smaller batches, in the order in which to retry them. If
    the bad message is known, it gets a range of its own. Otherwise the batch is halved.

    Args:
        count: the number of messages in the batch, at least two.
        culprit: the index of the bad message; None if unknown.
    """
    cuts = [0, count // 2, count] if culprit is None else sorted({0, culprit, culprit + 1, count})
    return [range(start, stop) for start, stop in pairwise(cuts)]
