"""Tracks the commit marker check that follows an unknown outcome or an unusable producer.

No transaction begins until the producer is replaced, which fences the old one, and the markers are
read (INV-EPOCH-7). `CommitOutcomeCheck` stores why the markers are read, and for which partitions.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.marker import CommittedOffset
from onceflow.errors import invariant
from onceflow.ids import Partition


class MarkerReadReason(Enum):
    """The reason for reading the commit markers after a transaction."""

    NONE = auto()
    COMMITTED = auto()
    """The transaction is committed, but the producer is unusable."""
    ABORTED = auto()
    """The transaction was aborted or abandoned, and the producer is unusable."""
    OUTCOME = auto()
    """The pending transaction's outcome is unknown."""


class CommitOutcomeCheck:
    """The pending check of the last transaction's commit markers. There is at most one."""

    def __init__(self) -> None:
        self.reason = MarkerReadReason.NONE
        """The reason why the commit markers must be read, or NONE once they were read.

        Invariant: NONE whenever a transaction begins.
        """
        self._requested: frozenset[Partition] | None = None
        """Partitions whose markers are being read; None before the producer is replaced."""

    def request_markers(self, partitions: AbstractSet[Partition]) -> frozenset[Partition]:
        """Record which partitions' markers are read, after the producer was replaced."""
        self._requested = frozenset(partitions)
        return self._requested

    def accept_markers(
        self, markers: Mapping[Partition, CommittedOffset], lost: AbstractSet[Partition]
    ) -> dict[Partition, CommittedOffset]:
        """Check the markers that were read; return those of partitions that are still ours."""
        invariant(
            self._requested == frozenset(markers),
            "INV-EPOCH-7: commit markers must be read after fencing, for the requested partitions",
            asked=self._requested,
            read=set(markers),
        )
        self._requested = None
        return {each: found for each, found in markers.items() if each not in lost}

    def finish_check(self) -> MarkerReadReason:
        """End the check and return its reason. The markers were read, or no partition is left."""
        reason, self.reason = self.reason, MarkerReadReason.NONE
        return reason
