"""The branch of the present epoch in two-phase participants.

Decides when it may be prepared, finished and rolled back, and which epoch the markers name as the
last with participants. At most one branch is under way, because the next epoch is prepared only
when no earlier branch is left (INV-2PC-5); so this is one value with a phase, not a list. An epoch
without rows does not use it.

The next owner of a partition that was not released fences our incarnation in the participants. So
an incarnation with participants ends when it loses a partition that way, and the worker continues
as a new one.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit.effects import EpochEffect
from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, Handover
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch


class BranchPhase(Enum):
    """The state of the branch."""

    NONE = auto()
    """No branch of ours is left anywhere."""
    GIVEN = auto()
    """Its PREPARE was sent; whether Kafka commits the epoch is open."""
    FINISHING = auto()
    """Kafka committed the epoch; participants are committing the branch."""
    DROPPED = auto()
    """The attempt was dropped; its transaction may not have ended yet."""
    ROLLING_BACK = auto()
    """Certainly not committed; participants are rolling the branch back."""


class OwnBranch:
    """The one branch that is under way, and the number of the last committed one."""

    def __init__(self, participants: tuple[str, ...] = ()) -> None:
        self._participants: Final = participants
        self.phase = BranchPhase.NONE
        """Advanced along NONE, GIVEN, FINISHING, NONE or NONE, GIVEN, DROPPED, ROLLING_BACK, NONE.
        Invariant: DROPPED only while the epoch's transaction is being ended."""
        self.number = NO_COMMIT_EPOCH
        """Epoch of the branch, kept after it is gone. Invariant: only grows."""
        self.last_committed = NO_COMMIT_EPOCH
        """k of the markers: our last committed epoch that had participants, finished or not."""

        self._dropped: set[CommitEpoch] = set()
        """Aborted epochs since a branch was last finished. Cleared then, because participants that
        have finished a branch accept none of an earlier epoch."""
        self.left_unreleased = False
        """Whether a partition was handed over unreleased. Stays True: its next owner raises our
        marker rows, so we must not prepare any more."""

    @property
    def is_refused(self) -> bool:
        """Whether participants will refuse further branches of this incarnation."""
        return self.left_unreleased and bool(self._participants)

    @property
    def is_left(self) -> bool:
        """Whether a branch is left anywhere, so that the next epoch must not be prepared."""
        return self.phase is not BranchPhase.NONE

    @property
    def for_markers(self) -> tuple[CommitEpoch, tuple[str, ...], Handover]:
        """What markers say of branches, including that of the transaction about to be decided.

        Returns:
            k; the participants of that epoch, which are all if there is such an epoch; how
            partitions are released.
        """
        last = self.number if self.phase is BranchPhase.GIVEN else self.last_committed
        unfinished = self.phase in (BranchPhase.GIVEN, BranchPhase.FINISHING)
        return (
            last,
            self._participants if last > NO_COMMIT_EPOCH else (),
            Handover.UNFINISHED if unfinished else Handover.RELEASED,
        )

    @property
    def dropped(self) -> frozenset[CommitEpoch]:
        """Numbers of aborted branches, which are rolled back wherever and whenever they are listed.

        No other branch of ours is rolled back: a participant that was restored to an earlier time
        lists a committed one again.
        """
        return frozenset(self._dropped)

    def prepare(self, commit_epoch: CommitEpoch) -> list[EpochEffect]:
        invariant(
            not self.is_left and commit_epoch > self.number,
            "INV-2PC-5: an epoch must not be prepared while a branch of an earlier epoch remains",
            phase=self.phase,
            left=self.number,
            next=commit_epoch,
        )
        self.phase, self.number = BranchPhase.GIVEN, commit_epoch
        return [fx.Prepare(commit_epoch)]

    def committed(self, commit_epoch: CommitEpoch) -> list[EpochEffect]:
        """Note that Kafka committed this epoch."""
        if self.phase is not BranchPhase.GIVEN:
            return []
        invariant(
            self.number == commit_epoch,
            "INV-2PC-1: only the branch of a committed epoch may be committed",
            branch=self.number,
            committed=commit_epoch,
        )
        self.phase, self.last_committed = BranchPhase.FINISHING, commit_epoch
        return [fx.FinishBranch(commit_epoch)]

    def handed_over(self, released: Handover) -> None:
        """Note that a partition of ours is gone."""
        if released is Handover.HELD:
            self.left_unreleased = True

    def drop(self) -> None:
        """Note that the attempt is dropped; roll nothing back before its transaction has ended."""
        if self.phase is BranchPhase.GIVEN:
            self.phase = BranchPhase.DROPPED
            self._dropped.add(self.number)

    def abandon(self) -> None:
        """Leave a transaction of unknown outcome, and its branch, to the partitions' next owners.

        If it was a claim and is committed, its markers name us as an owner that never released.
        """
        self.left_unreleased = True
        if self.phase is BranchPhase.GIVEN:
            self.phase = BranchPhase.NONE

    def settle(self) -> list[EpochEffect]:
        """Roll a dropped branch back. No transaction of ours may be open or of unknown outcome."""
        if self.phase is not BranchPhase.DROPPED:
            return []
        invariant(
            self.number > self.last_committed,
            "INV-2PC-2: a branch of a committed epoch must not be rolled back",
            branch=self.number,
            last_committed=self.last_committed,
        )
        self.phase = BranchPhase.ROLLING_BACK
        return [fx.RollBackBranch(self.number)]

    def gone(self, commit_epoch: CommitEpoch, was: BranchPhase) -> None:
        """Note that participants have finished the branch or rolled it back."""
        invariant(
            self.phase is was and self.number == commit_epoch,
            "INV-EPOCH-6: the end of a branch must be reported once, and only on request",
            phase=self.phase,
            branch=self.number,
            reported=commit_epoch,
        )
        self.phase = BranchPhase.NONE
        if was is BranchPhase.FINISHING:
            self._dropped.clear()
