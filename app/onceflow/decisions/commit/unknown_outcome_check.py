"""Tracks the check of what Kafka has committed, after a producer had to be replaced.

A producer is replaced if it is unusable, or if the outcome of its commit is unknown. The new
producer fences the old producer. The worker then reads the offset metadata (commit markers). No
transaction begins before that read (INV-EPOCH-7). `CommitOutcomeCheck` stores the reason for the
read, and the partitions to read.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.commit_marker import CommittedOffset
from onceflow.errors import invariant
from onceflow.ids import Partition


class CommitOutcomeCheckReason(Enum):
    """The reason for reading the commit markers after a transaction."""

    NONE = auto()
    COMMITTED = auto()
    """The transaction is committed, but the producer is unusable."""
    ABORTED = auto()
    """The transaction was aborted or abandoned, and the producer is unusable."""
    OUTCOME = auto()
    """The pending transaction's outcome is unknown."""


class CommitOutcomeCheck:
    """Tracks a pending check of whether Kafka committed the last transaction.

    The check reads the metadata of the committed offsets (commit markers). At most one check is
    pending.
    """

    def __init__(self) -> None:
        self.reason = CommitOutcomeCheckReason.NONE
        """The reason why the commit markers must be read, or NONE once they were read.

        Invariant: NONE whenever a transaction begins.
        """
        self._requested: frozenset[Partition] | None = None
        """Partitions whose markers are being read; None before the producer is replaced."""

    def start_commit_marker_read(self, partitions: AbstractSet[Partition]) -> frozenset[Partition]:
        """Record the partitions whose commit markers are about to be read.

        Call this method after the producer was replaced.
        """
        self._requested = frozenset(partitions)
        return self._requested

    def finish_commit_marker_read(
        self, markers: Mapping[Partition, CommittedOffset], lost: AbstractSet[Partition]
    ) -> dict[Partition, CommittedOffset]:
        """Return the commit markers that were read, except for the ``lost`` partitions.

        The markers must cover exactly the requested partitions.
        """
        invariant(
            self._requested == frozenset(markers),
            "INV-EPOCH-7: commit markers must be read after fencing, for the requested partitions",
            asked=self._requested,
            read=set(markers),
        )
        self._requested = None
        return {each: found for each, found in markers.items() if each not in lost}

    def finish_check(self) -> CommitOutcomeCheckReason:
        """End the check and return its reason. The markers were read, or no partition is left."""
        reason, self.reason = self.reason, CommitOutcomeCheckReason.NONE
        return reason
