"""Pending assignment changes and stop requests.

`CommitStateMachine` fulfils them between epochs, because no epoch may span a change of
assignment (INV-EPOCH-4).
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.marker import ReleaseState
from onceflow.decisions.commit.offset_tracking import ClaimedPosition
from onceflow.errors import invariant
from onceflow.ids import Partition


class PartitionReleaseStatus(Enum):
    """Whether leaving partitions can still be marked as released."""

    POSSIBLE = auto()
    ABANDONED = auto()


class PendingAssignmentChanges:
    """Requested changes of the assignment that are not carried out yet."""

    def __init__(self) -> None:
        self.joining: set[Partition] = set()
        """The partitions that are assigned but not yet claimed, lost or revoked."""
        self.membership: int | None = None
        """The number of the latest group metadata, or None once the state machine uses it."""
        self.leaving: frozenset[Partition] | None = None
        """The partitions that the group is revoking, or None if no revocation is pending."""
        self.lost: set[Partition] = set()
        """The claimed (or being claimed) partitions that were lost and are not yet forgotten.
        Invariant: no transaction is committed while this set is not empty.
        """
        self.stopping = False
        """Whether ``StopRequested`` has arrived. Never reset."""
        self.release_chance = PartitionReleaseStatus.POSSIBLE
        """Whether departing partitions can still be marked as released.

        A timeout or a failed release sets ABANDONED. The end of the revocation resets the value.
        """

    def on_assigned(
        self, partitions: frozenset[Partition], membership: int, held: AbstractSet[Partition]
    ) -> None:
        """Record newly assigned partitions."""
        mine = held - self.lost
        invariant(
            not partitions & mine,
            "INV-EPOCH-4: a partition that the worker already owns must not be assigned again",
            assigned=partitions,
            held=mine,
        )
        self.joining |= partitions
        self.membership = membership

    def on_revoked(
        self, partitions: frozenset[Partition], in_transaction: AbstractSet[Partition]
    ) -> None:
        """Record partitions that the group revokes."""
        invariant(
            not self.leaving,
            "INV-EPOCH-4: only one revocation may be in progress at a time",
            leaving=self.leaving,
            asked=partitions,
        )
        # A claim under way cannot be taken back; its partitions are released after it.
        self.joining -= partitions - in_transaction
        self.leaving = partitions

    def on_lost(self, partitions: frozenset[Partition], held: AbstractSet[Partition]) -> None:
        """Record lost partitions. ``held`` are the partitions that are claimed or being claimed."""
        self.lost |= partitions & held
        self.joining -= partitions
        if self.leaving is not None:
            # A partition that is lost while a revoke waits may join again before the revoke ends.
            self.leaving -= partitions

    def schedule_reclaim(self, claimed: AbstractSet[Partition]) -> None:
        """Mark the claimed partitions as lost but still assigned, to take them over again."""
        self.joining |= claimed - self.lost
        self.lost |= claimed

    @property
    def is_handing_over(self) -> bool:
        """Whether a revocation or shutdown is pending."""
        return self.leaving is not None or self.stopping

    def select_departing_partitions(self, claimed: AbstractSet[Partition]) -> set[Partition]:
        """Return the claimed partitions that a commit should mark as released."""
        wanted = claimed if self.stopping else (self.leaving or frozenset[Partition]())
        return set(wanted & claimed)

    def select_unreleased(
        self, departing: set[Partition], claimed: Mapping[Partition, ClaimedPosition]
    ) -> set[Partition]:
        """Return the departing partitions that still need a release transaction."""
        if self.release_chance is PartitionReleaseStatus.ABANDONED:
            return set()
        return {each for each in departing if claimed[each].released is ReleaseState.HELD}
