"""Tracks how a worker finds its last committed transaction after replacing its producer.

A worker replaces its producer if the producer is unusable, or if the outcome of a commit
is unknown. The new producer fences the old producer. The worker then reads its committed
offsets. The metadata of these offsets (the commit markers) shows which transaction
committed last. No transaction begins before that read (INV-EPOCH-7).

`CommitOutcomeCheck` stores why the read is needed, and which partitions are read.
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset
from onceflow.errors import invariant
from onceflow.ids import Partition


class CommitOutcomeCheckReason(Enum):
    """The reason why a worker must replace its producer and reread its committed offsets."""

    NONE = auto()
    COMMITTED = auto()
    """The transaction is committed, but the producer is unusable."""
    ABORTED = auto()
    """The transaction was aborted or abandoned, and the producer is unusable."""
    OUTCOME = auto()
    """The worker does not know whether its last commit succeeded."""


class CommitOutcomeCheck:
    """Tracks a pending check of whether Kafka committed the last transaction.

    The check reads the metadata of the committed offsets (commit markers). At most one check is
    pending.
    """

    def __init__(self) -> None:
        self.reason = CommitOutcomeCheckReason.NONE
        """The reason why the committed offsets must be reread; NONE if no check is pending.

        Invariant: the value is NONE whenever a transaction begins.
        """
        self._requested: frozenset[Partition] | None = None
        """The partitions whose committed offsets are being read, or None if no read is running."""

    def start_commit_marker_read(self, partitions: AbstractSet[Partition]) -> frozenset[Partition]:
        """Remember which partitions' commit markers are about to be read; return the partitions.

        Call this method only after the producer was replaced, so that the old producer is
        fenced. `finish_commit_marker_read` checks that exactly these partitions were read
        (INV-EPOCH-7).
        """
        self._requested = frozenset(partitions)
        return self._requested

    def finish_commit_marker_read(
        self, markers: Mapping[Partition, CommittedOffset], lost: AbstractSet[Partition]
    ) -> dict[Partition, CommittedOffset]:
        """Finish reading the committed offsets, and return them without the lost partitions.

        Args:
            markers: The committed offsets that were read, with their metadata. They must cover
                exactly the partitions that were passed to `start_commit_marker_read`.
            lost: The partitions that this worker no longer owns.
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
        """Mark the check as finished, and return the reason why it was needed.

        Call this method after the committed offsets were read, or when the worker has lost all
        partitions.
        """
        reason, self.reason = self.reason, CommitOutcomeCheckReason.NONE
        return reason
