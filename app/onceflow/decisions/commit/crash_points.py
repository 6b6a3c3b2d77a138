"""Defines the steps of a commit or partition takeover at which fault tests can kill a worker.

The engine announces each of these points when it reaches it. The test's fault plan, which lists the
faults to inject, then decides whether to kill or stop the worker.

This module holds only the names of the points. Fault plans, the engine and test reports all use
these names. The module must never import anything with side effects.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class CrashPoint(StrEnum):
    """A step of a commit or partition takeover at which a fault test can crash the worker.

    A crash must be harmless at every point. The commit's points are listed first, in the order in
    which they occur. The takeover's points follow.
    """

    BEFORE_PRODUCE = "before_produce"
    """The changelog and output records are serialized, but not yet given to the producer."""
    AFTER_PRODUCE = "after_produce"
    """The transaction's records are in the producer's queue, and may have reached the broker."""
    BEFORE_PREPARE = "before_prepare"
    DURING_PREPARE = "during_prepare"
    """At least one two-phase sink has prepared its transaction."""
    AFTER_PREPARE = "after_prepare"
    """Every two-phase sink has prepared. Kafka has not committed yet."""
    BEFORE_SEND_OFFSETS = "before_send_offsets"
    AFTER_SEND_OFFSETS = "after_send_offsets"
    """The offsets were added to the Kafka transaction. The records are not yet flushed."""
    BEFORE_FLUSH = "before_flush"
    AFTER_FLUSH = "after_flush"
    """The broker has every record and every offset of the transaction."""
    BEFORE_COMMIT = "before_commit"
    AFTER_COMMIT = "after_commit"
    """Kafka has committed. The local stores have not been written yet."""
    BEFORE_APPLY = "before_apply"
    AFTER_APPLY = "after_apply"
    BEFORE_FINISH = "before_finish"
    """Kafka has committed. No sink has committed its prepared transaction yet."""
    DURING_FINISH = "during_finish"
    """At least one two-phase sink has committed its transaction."""
    AFTER_FINISH = "after_finish"
    """Every two-phase sink has committed, but the worker has not yet handled that result."""
    BEFORE_OUTBOX_APPLY = "before_outbox_apply"
    """Outbox messages have been read, but not yet written to the target database."""
    DURING_OUTBOX_APPLY = "during_outbox_apply"
    """Outbox messages are written to the target database, but not yet committed there."""
    AFTER_OUTBOX_APPLY = "after_outbox_apply"
    """The target database has committed the outbox messages. The worker does not know that yet."""
    BEFORE_CLAIM = "before_claim"
    """The worker has restored the state of newly assigned partitions.

    It has not yet made its first commit on them, which marks it as their owner.
    """
    AFTER_CLAIM = "after_claim"
    BEFORE_RELEASE = "before_release"
    """The worker is about to release its partitions, because of a revocation or shutdown.

    It has finished the records in flight, and still owns the partitions.
    """
    AFTER_RELEASE = "after_release"
    DURING_RESTORE = "during_restore"
    """A state store has restored part of its changelog."""
    AFTER_FENCE = "after_fence"
    """A worker that takes over partitions has fenced their previous owner.

    The worker has not yet reread the committed offsets.
    """
    AFTER_LIST = "after_list"
    """A worker that takes over partitions has listed the prepared transactions in the sinks.

    It has not yet committed or rolled back these transactions of the previous owner.
    """
    AFTER_RAISE = "after_raise"
    """A worker that takes over partitions has fenced their previous owner in the sinks.

    The worker has not yet checked the sinks again for that owner's prepared transactions.
    """


class CrashAt(NamedTuple):
    """The point at which a fault test makes the process kill itself.

    ``CrashAt(CrashPoint.BEFORE_COMMIT, 3)`` kills it the third time that it reaches that point.
    """

    name: CrashPoint
    passing: int


def crash_at(text: str) -> CrashAt:
    """Parse the name of a crash point with an optional count, such as ``before_commit:3``."""
    name, _, passing = text.partition(":")
    if name not in set(CrashPoint):
        raise ValueError(f"must be one of {', '.join(CrashPoint)}, optionally followed by :n")
    if passing and not (passing.isascii() and passing.isdigit() and int(passing) > 0):
        raise ValueError("must have a count of at least 1 after the colon, as in before_commit:3")
    return CrashAt(CrashPoint(name), int(passing or 1))
