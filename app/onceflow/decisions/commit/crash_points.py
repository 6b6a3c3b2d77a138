"""Names of the points of an epoch at which fault tests kill or stop a worker.

The engine announces each point as it passes; a fault plan decides what happens there. Only the
names are here, so that the plan, the engine and the reports of fault runs agree on them. Must
never import anything that acts.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class CrashPoint(StrEnum):
    """A point in an epoch or takeover at which a crash must be harmless.

    The members are in the order in which an epoch reaches them, followed by the takeover's points.
    """

    BEFORE_PRODUCE = "before_produce"
    """The epoch's changelog and outputs are serialised, but not yet given to the producer."""
    AFTER_PRODUCE = "after_produce"
    """The epoch's records are in the producer's queue; the broker may have some."""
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
    """Every two-phase sink has committed. The worker has not yet received the result."""
    BEFORE_OUTBOX_APPLY = "before_outbox_apply"
    """Outbox messages have been read, but not yet written to the target database."""
    DURING_OUTBOX_APPLY = "during_outbox_apply"
    """Outbox messages are written, but the target's transaction is not yet committed."""
    AFTER_OUTBOX_APPLY = "after_outbox_apply"
    """The target has committed the outbox messages; the worker does not know it yet."""
    BEFORE_CLAIM = "before_claim"
    """The state of new partitions is restored. The worker has not yet committed on them."""
    AFTER_CLAIM = "after_claim"
    BEFORE_RELEASE = "before_release"
    """The worker has drained for a revocation or shutdown. It still owns its partitions."""
    AFTER_RELEASE = "after_release"
    DURING_RESTORE = "during_restore"
    """A state store has restored part of its changelog."""
    AFTER_FENCE = "after_fence"
    """The previous owner is fenced; the offsets have not been read again yet."""
    AFTER_LIST = "after_list"
    """The previous owner's prepared sink transactions are listed, but not yet resolved."""
    AFTER_RAISE = "after_raise"
    """The previous owner is fenced in the sinks.

    Its prepared transactions have not been listed a second time yet.
    """


class CrashAt(NamedTuple):
    """The point at which a fault test makes the process kill itself.

    The process dies when it reaches the crash point ``name`` for the ``passing``-th time. The count
    starts at 1.
    """

    name: CrashPoint
    passing: int


def crash_at(text: str) -> CrashAt:
    """Parse a fault plan of the form ``name`` or ``name:n``."""
    name, _, passing = text.partition(":")
    if name not in set(CrashPoint):
        raise ValueError(f"must be one of {', '.join(CrashPoint)}, optionally followed by :n")
    if passing and not (passing.isascii() and passing.isdigit() and int(passing) > 0):
        raise ValueError("must have a count of at least 1 after the colon, as in before_commit:3")
    return CrashAt(CrashPoint(name), int(passing or 1))
