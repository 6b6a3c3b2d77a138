"""The requests of the consumer group and of the process.

`commit_epoch.CommitEpochs` fulfils them between epochs, because no epoch may span a change of
assignment (INV-EPOCH-4).
"""

from __future__ import annotations

from collections.abc import Mapping
from collections.abc import Set as AbstractSet
from enum import Enum, auto

from onceflow.decisions.commit.marker import Handover
from onceflow.decisions.commit.offset_tracking import Claimed
from onceflow.errors import invariant
from onceflow.ids import Partition


class Goodbye(Enum):
    """Whether leaving partitions can still be marked as released."""

    POSSIBLE = auto()
    GIVEN_UP = auto()


class Wishes:
    """Requested changes of the assignment that are not carried out yet."""

    def __init__(self) -> None:
        self.joining: set[Partition] = set()
        """Assigned, not claimed; shrunk by a committed claim, a loss or a revoke."""
        self.membership: int | None = None
        """Group metadata of the latest ``Assigned``; cleared when it is adopted."""
        self.leaving: frozenset[Partition] | None = None
        """Requested by the group, whose callback waits; None without a request."""
        self.lost: set[Partition] = set()
        """Claimed, or being claimed, but gone; cleared when they are forgotten. Invariant: no
        transaction is sent while it has a partition."""
        self.stopping = False
        """Set by ``StopRequested``, for ever."""
        self.goodbye = Goodbye.POSSIBLE
        """GIVEN_UP once the time limit passes or the release fails; POSSIBLE after the revoke."""

    def assigned(
        self, partitions: frozenset[Partition], membership: int, held: AbstractSet[Partition]
    ) -> None:
        """Note partitions that the group gave us."""
        mine = held - self.lost
        invariant(
            not partitions & mine,
            "INV-EPOCH-4: a partition that the worker already owns must not be assigned again",
            assigned=partitions,
            held=mine,
        )
        self.joining |= partitions
        self.membership = membership

    def revoked(self, partitions: frozenset[Partition], on_the_way: AbstractSet[Partition]) -> None:
        """Note partitions that the group takes back."""
        invariant(
            not self.leaving,
            "INV-EPOCH-4: only one revocation may be in progress at a time",
            leaving=self.leaving,
            asked=partitions,
        )
        # A claim under way cannot be taken back; its partitions are released after it.
        self.joining -= partitions - on_the_way
        self.leaving = partitions

    def lose(self, partitions: frozenset[Partition], held: AbstractSet[Partition]) -> None:
        """Note partitions that are gone; ``held`` are those claimed or being claimed."""
        self.lost |= partitions & held
        self.joining -= partitions
        if self.leaving is not None:
            # A partition that is lost while a revoke waits may join again before the revoke ends.
            self.leaving -= partitions

    def rejoin(self, claimed: AbstractSet[Partition]) -> None:
        """Note that claimed partitions are lost, but still assigned, so that they join again."""
        self.joining |= claimed - self.lost
        self.lost |= claimed

    @property
    def departs(self) -> bool:
        """Whether partitions are to be handed over, by a revoke or a stop."""
        return self.leaving is not None or self.stopping

    def departing(self, claimed: AbstractSet[Partition]) -> set[Partition]:
        """Return the claimed partitions that a commit should mark as released."""
        wanted = claimed if self.stopping else (self.leaving or frozenset[Partition]())
        return set(wanted & claimed)

    def unreleased(
        self, departing: set[Partition], claimed: Mapping[Partition, Claimed]
    ) -> set[Partition]:
        """Return the departing partitions whose release is worth a transaction of its own."""
        if self.goodbye is Goodbye.GIVEN_UP:
            return set()
        return {each for each in departing if claimed[each].released is Handover.HELD}
