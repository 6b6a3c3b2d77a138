"""Pending assignment changes and stop requests.

`CommitStateMachine` fulfils them between epochs, because no epoch may span a change of
assignment (INV-EPOCH-4).
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.commit_marker import PartitionReleaseState
from onceflow.decisions.commit.offset_tracking import OwnedPartitionPosition
from onceflow.errors import invariant
from onceflow.ids import Partition


class CleanHandoverPossibility(Enum):
    """Whether the worker can still commit that it releases its departing partitions."""

    POSSIBLE = auto()
    ABANDONED = auto()


class PendingAssignmentChanges:
    """Requested changes of the assignment that are not carried out yet."""

    def __init__(self) -> None:
        self.joining: set[Partition] = set()
        """The newly assigned partitions that this worker has yet to take over.

        A partition is removed after the worker's first commit on it, or when it is lost or revoked.
        """
        self.membership: int | None = None
        """The sequence number of the newest consumer group metadata.

        It is reset to None when the state machine starts to use that metadata.
        """
        self.leaving: frozenset[Partition] | None = None
        """The partitions that the group is revoking, or None if no revocation is pending."""
        self.lost: set[Partition] = set()
        """The partitions that this worker has lost, but whose local state is not dropped yet.

        They include partitions whose first commit is in progress. Invariant: no transaction is
        committed while this set is not empty.
        """
        self.stopping = False
        """Whether ``StopRequested`` has arrived. Never reset."""
        self.release_chance = CleanHandoverPossibility.POSSIBLE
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
        """Record that partitions were lost.

        ``held`` has the partitions that the worker owns, including those whose first commit is in
        progress.
        """
        self.lost |= partitions & held
        self.joining -= partitions
        if self.leaving is not None:
            # A partition that is lost while a revoke waits may join again before the revoke ends.
            self.leaving -= partitions

    def schedule_repeated_takeover(self, claimed: AbstractSet[Partition]) -> None:
        """Arrange for the worker to take over its own partitions again.

        The partitions are marked both as lost and as newly assigned.
        """
        self.joining |= claimed - self.lost
        self.lost |= claimed

    @property
    def is_handing_over(self) -> bool:
        """Whether a revocation or shutdown is pending."""
        return self.leaving is not None or self.stopping

    def select_departing_partitions(self, claimed: AbstractSet[Partition]) -> set[Partition]:
        """Return the partitions that the worker is giving up, by revocation or shutdown."""
        wanted = claimed if self.stopping else (self.leaving or frozenset[Partition]())
        return set(wanted & claimed)

    def select_partitions_to_release(
        self, departing: set[Partition], claimed: Mapping[Partition, OwnedPartitionPosition]
    ) -> set[Partition]:
        """Return the departing partitions that still need a release transaction."""
        if self.release_chance is CleanHandoverPossibility.ABANDONED:
            return set()
        return {each for each in departing if claimed[each].released is PartitionReleaseState.HELD}
