"""Stores rebalance and stop requests until the current transaction has ended.

`CommitStateMachine` carries out the requests between transactions, because the partition assignment
must not change during a transaction (INV-EPOCH-4).
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.offset_metadata_codec import PartitionReleaseState
from onceflow.decisions.commit.offset_tracking import OwnedPartitionPosition
from onceflow.errors import invariant
from onceflow.ids import Partition


class CleanHandoverPossibility(Enum):
    """Whether a revocation or shutdown can still hand over its partitions cleanly.

    A clean handover is a last commit that marks the partitions as released. Their next owner
    then does not need to fence this worker.
    """

    POSSIBLE = auto()
    ABANDONED = auto()


class PendingAssignmentChanges:
    """The partition assignments, revocations and stop request that a worker has yet to apply."""

    def __init__(self) -> None:
        self.deferred: set[Partition] = set()
        """Assigned partitions that are not taken over until their stores are warm."""
        self.joining: set[Partition] = set()
        """The newly assigned partitions that this worker has yet to take over.

        A partition is removed after the worker's first commit on it, or when it is lost or revoked.
        """
        self.membership: int | None = None
        """The sequence number of a pending partition assignment, or None.

        At each assignment, the engine saves the consumer group metadata under a new sequence
        number. The assignment is pending until the commit state machine starts to use that
        metadata.
        """
        self.leaving: frozenset[Partition] | None = None
        """The partitions that the group is revoking, or None if no revocation is pending."""
        self.lost: set[Partition] = set()
        """The partitions that this worker has lost, and whose local state it still has to drop.

        The set may include a partition that the worker was still taking over. Invariant: a
        transaction is committed only while this set is empty.
        """
        self.is_restore_due = False
        """Whether all partitions must be taken over again, because a state store is damaged."""
        self.stopping = False
        """Whether the worker was asked to stop (``StopRequested``). The flag is never reset."""
        self.release_chance = CleanHandoverPossibility.POSSIBLE
        """Whether the worker can still hand over its partitions cleanly.

        In a clean handover, the worker makes a last commit that marks the partitions as released.
        The value changes from POSSIBLE to ABANDONED if that commit fails or time runs out. It is
        reset when the revocation ends.
        """

    def on_assigned(
        self, partitions: frozenset[Partition], membership: int, held: AbstractSet[Partition]
    ) -> None:
        """Record newly assigned partitions, so that the worker takes them over later.

        Args:
            partitions: the newly assigned partitions.
            membership: identifies the consumer group metadata of this assignment. The engine
                saves that metadata at each assignment, under a sequence number.
            held: the partitions that the worker already owns.
        """
        mine = held - self.lost
        invariant(
            not partitions & mine,
            "INV-EPOCH-4: a partition that the worker already owns must not be assigned again",
            assigned=partitions,
            held=mine,
        )
        self.joining |= partitions | self.deferred  # Their tasks may have gained partitions.
        self.deferred.clear()
        self.membership = membership

    def on_revoked(
        self, partitions: frozenset[Partition], in_transaction: AbstractSet[Partition]
    ) -> None:
        """Record that the consumer group is revoking ``partitions`` from this worker.

        ``in_transaction`` holds the partitions of the commit in progress.
        """
        invariant(
            not self.leaving,
            "INV-EPOCH-4: only one revocation may be in progress at a time",
            leaving=self.leaving,
            asked=partitions,
        )
        # A claim under way cannot be taken back; its partitions are released after it.
        self.joining -= partitions - in_transaction
        self.deferred -= partitions
        self.leaving = partitions

    def on_lost(self, partitions: frozenset[Partition], held: AbstractSet[Partition]) -> None:
        """Record that the worker has lost partitions without an orderly revocation.

        ``held`` is the set of partitions that the worker owned until now. It must include those
        that the worker is still taking over, whose first commit has not finished.
        """
        self.lost |= partitions & held
        self.joining -= partitions
        self.deferred -= partitions
        if self.leaving is not None:
            # A partition that is lost while a revoke waits may join again before the revoke ends.
            self.leaving -= partitions

    def defer(self, partitions: frozenset[Partition]) -> None:
        self.deferred |= self.joining & partitions
        self.joining -= partitions

    def end_deferral(self, partitions: frozenset[Partition]) -> bool:
        """Schedule the takeover of those that are still deferred. Return whether any are."""
        due = self.deferred & partitions
        self.joining |= due
        self.deferred -= due
        return bool(due)

    def schedule_repeated_takeover(self, claimed: AbstractSet[Partition]) -> None:
        """Schedule a fenced worker to drop its partitions and then take them over again.

        ``claimed`` holds the partitions that the worker has taken over. All of them are
        dropped. A partition that is already marked as lost is not taken over again.
        """
        self.joining |= claimed - self.lost
        self.lost |= claimed

    @property
    def is_handing_over(self) -> bool:
        """Whether a revocation or shutdown is pending."""
        return self.leaving is not None or self.stopping

    def select_departing_partitions(self, claimed: AbstractSet[Partition]) -> set[Partition]:
        """Return the partitions that the worker is relinquishing, by revocation or shutdown.

        The result is a subset of ``claimed``, the partitions that the worker owns.
        """
        wanted = claimed if self.stopping else (self.leaving or frozenset[Partition]())
        return set(wanted & claimed)

    def select_partitions_to_release(
        self, departing: set[Partition], claimed: Mapping[Partition, OwnedPartitionPosition]
    ) -> set[Partition]:
        """Return the partitions in ``departing`` that are not yet marked as released.

        Before a worker relinquishes a partition, it makes a last commit that marks the partition as
        released. If the worker has abandoned that commit, for example after a timeout, the result
        is empty.
        """
        if self.release_chance is CleanHandoverPossibility.ABANDONED:
            return set()
        return {each for each in departing if claimed[each].released is PartitionReleaseState.HELD}
