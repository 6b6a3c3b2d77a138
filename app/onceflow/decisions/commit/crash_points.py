"""Names of the points of an epoch at which fault tests kill or stop a worker.

The engine announces each point as it passes; a fault plan decides what happens there. Only the
names are here, so that the plan, the engine and the reports of fault runs agree on them. Must
never import anything that acts.
"""

from __future__ import annotations

from enum import StrEnum
from typing import NamedTuple


class CrashPoint(StrEnum):
    """A place in the life of an epoch where a crash must be harmless.

    In the order in which an epoch passes them; those of a takeover stand last.
    """

    BEFORE_PRODUCE = "before_produce"
    """The epoch's changelog and outputs are serialised, but not yet given to the producer."""
    AFTER_PRODUCE = "after_produce"
    """The producer's queue has them; the broker may have some."""
    BEFORE_PREPARE = "before_prepare"
    DURING_PREPARE = "during_prepare"
    """One participant has prepared, others may have."""
    AFTER_PREPARE = "after_prepare"
    """Every participant has prepared; Kafka has not decided."""
    BEFORE_SEND_OFFSETS = "before_send_offsets"
    AFTER_SEND_OFFSETS = "after_send_offsets"
    """Offsets and markers are pending in the transaction; records are still on their way."""
    BEFORE_FLUSH = "before_flush"
    AFTER_FLUSH = "after_flush"
    """The broker has every record and every offset of the transaction."""
    BEFORE_COMMIT = "before_commit"
    AFTER_COMMIT = "after_commit"
    """Kafka has decided; the local stores have not been written yet."""
    BEFORE_APPLY = "before_apply"
    AFTER_APPLY = "after_apply"
    BEFORE_FINISH = "before_finish"
    """Kafka has decided; no participant has committed its branch yet."""
    DURING_FINISH = "during_finish"
    """One participant has committed, others may have."""
    AFTER_FINISH = "after_finish"
    """Every participant has committed; the worker has not learned it yet."""
    BEFORE_OUTBOX_APPLY = "before_outbox_apply"
    """Messages of an outbox sink are read; none of them is in the target."""
    DURING_OUTBOX_APPLY = "during_outbox_apply"
    """They are written, and the target's own transaction is not committed."""
    AFTER_OUTBOX_APPLY = "after_outbox_apply"
    """The target has them; the worker has not learned it yet."""
    BEFORE_CLAIM = "before_claim"
    """Partitions are taken over and restored; their markers still name the last owner."""
    AFTER_CLAIM = "after_claim"
    BEFORE_RELEASE = "before_release"
    """Drained for a revoke or a stop; the markers do not say released yet."""
    AFTER_RELEASE = "after_release"
    DURING_RESTORE = "during_restore"
    """A store has replayed a part of its changelog."""
    AFTER_FENCE = "after_fence"
    """The last owner is fenced; the offsets are not read again yet."""
    AFTER_LIST = "after_list"
    """The last owner's branches in participants are listed; none of them is finished."""
    AFTER_RAISE = "after_raise"
    """The last owner can prepare nothing more; its late branches are not listed yet."""


class CrashAt(NamedTuple):
    """Where the process kills itself: at the ``passing``-th passing (from 1) of a crash point."""

    name: CrashPoint
    passing: int


def crash_at(text: str) -> CrashAt:
    """Read ``name`` or ``name:n``."""
    name, _, passing = text.partition(":")
    if name not in set(CrashPoint):
        raise ValueError(f"must be one of {', '.join(CrashPoint)}, optionally followed by :n")
    if passing and not (passing.isascii() and passing.isdigit() and int(passing) > 0):
        raise ValueError("must have a count of at least 1 after the colon, as in before_commit:3")
    return CrashAt(CrashPoint(name), int(passing or 1))
