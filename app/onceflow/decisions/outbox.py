"""What the progress of an outbox sink means, and how refused rows are found among the others.

The *progress row* in the target has the offset in the outbox topic that comes next. Only this row
says which messages were applied: the topic may have been made again or cut off, or the target
restored, and a comparison of the row with the log shows each of these. Pure: no I/O, no clock.
"""

from __future__ import annotations

from itertools import pairwise
from typing import NamedTuple


class Progress(NamedTuple):
    """The progress row that an outbox sink stores for one partition of its outbox topic.

    Args:
        topic_id: The Kafka id of the outbox topic. It changes if the topic is recreated.
        offset: The next offset to apply. All earlier messages are in the target.
    """

    topic_id: str
    offset: int


class OutboxLog(NamedTuple):
    """One partition of an outbox topic, as the brokers have it."""

    topic_id: str
    low: int
    high: int


def mismatch(progress: Progress | None, log: OutboxLog) -> str | None:
    """Say why nothing may be applied from ``log`` after ``progress``; None if all is well."""
    if progress is None:
        if log.low == 0:
            return None
        return (
            f"the topic begins at offset {log.low}, but the target knows of no row before it: what "
            "was deleted from the topic was applied to another target, or to this one before it "
            "was restored or lost its progress table"
        )
    if progress.topic_id != log.topic_id:
        return (
            f"the target was filled from the topic with the id {progress.topic_id}, and this one "
            f"is {log.topic_id}: it was deleted and made again"
        )
    if progress.offset < log.low:
        return (
            f"the target has what lies below offset {progress.offset}, but the topic begins at "
            f"{log.low}: the rows between were applied once, and the target was restored to a time "
            "before"
        )
    if progress.offset > log.high:
        return (
            f"the target has what lies below offset {progress.offset}, but the topic ends at "
            f"{log.high}: Kafka lost records that were committed"
        )
    return None


def parts_of(count: int, culprit: int | None) -> list[range]:
    """Cut a run with a refused row into runs that are to be tried in this order.

    Args:
        count: the number of its messages, at least two.
        culprit: index of the refused one; None if that is not known, and the run is halved.
    """
    cuts = [0, count // 2, count] if culprit is None else sorted({0, culprit, culprit + 1, count})
    return [range(start, stop) for start, stop in pairwise(cuts)]
