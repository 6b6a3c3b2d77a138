"""The state of the current epoch's transaction (branch) in the two-phase sinks (participants).

Decides when the branch may be prepared, committed and rolled back, and which epoch the commit
markers name as the last one with participants. At most one branch is under way, because the next
epoch is prepared only when no earlier branch is left (INV-2PC-5); so this is one value with a
phase, not a list. An epoch without rows does not use it.

The next owner of a partition that was not released fences our incarnation in the participants. So
an incarnation with participants ends when it loses a partition that way, and the worker continues
as a new one.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit.effects import EpochEffect
from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, ReleaseState
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch


class BranchPhase(Enum):
    """The phase of this worker's branch in the two-phase commit."""

    NONE = auto()
    """This worker has no transaction in any two-phase sink."""
    PREPARE_SENT = auto()
    """PREPARE was sent, and Kafka has not yet decided the epoch."""
    FINISHING = auto()
    """Kafka committed the epoch. The sinks are committing their prepared transactions."""
    DROPPED = auto()
    """The attempt was aborted, but its Kafka transaction may not have ended yet."""
    ROLLING_BACK = auto()
    """The epoch is certainly not committed. The sinks are rolling back."""


class OwnBranchState:
    """Tracks this worker's current transaction (branch) in the two-phase sinks.

    It also stores the last committed epoch that had such a transaction.
    """

    def __init__(self, participants: tuple[str, ...] = ()) -> None:
        self._participants: Final = participants
        self.phase = BranchPhase.NONE
        """NONE, PREPARE_SENT, then FINISHING or DROPPED and ROLLING_BACK, then NONE again.
        Invariant: DROPPED only while the epoch's transaction is being ended."""
        self.number = NO_COMMIT_EPOCH
        """The epoch of the current or most recent branch. Invariant: only grows."""
        self.last_committed = NO_COMMIT_EPOCH
        """The last committed epoch that wrote to two-phase sinks.

        The sinks may still be committing that epoch. Commit markers store this number.
        """

        self._dropped: set[CommitEpoch] = set()
        """The epochs that were aborted since the sinks last committed.

        A commit clears the set, because the sinks then reject transactions of earlier epochs.
        """
        self.left_unreleased = False
        """Whether this worker lost a partition without committing a release.

        The partition's next owner fences this incarnation in the sinks, so it must not prepare
        again. The flag is never reset.
        """

    @property
    def is_fenced(self) -> bool:
        """Whether the two-phase sinks will reject further transactions of this incarnation."""
        return self.left_unreleased and bool(self._participants)

    @property
    def is_pending(self) -> bool:
        """Whether a sink may still hold a prepared transaction, which blocks the next PREPARE."""
        return self.phase is not BranchPhase.NONE

    @property
    def marker_fields(self) -> tuple[CommitEpoch, tuple[str, ...], ReleaseState]:
        """The values about two-phase sinks that the next commit markers store.

        Returns:
            three values. The first is the last epoch that wrote to two-phase sinks. The second is
            the names of those sinks, empty if there is no such epoch. The third is the release
            state for partitions that are handed over.
        """
        last = self.number if self.phase is BranchPhase.PREPARE_SENT else self.last_committed
        unfinished = self.phase in (BranchPhase.PREPARE_SENT, BranchPhase.FINISHING)
        return (
            last,
            self._participants if last > NO_COMMIT_EPOCH else (),
            ReleaseState.UNFINISHED if unfinished else ReleaseState.RELEASED,
        )

    @property
    def dropped(self) -> frozenset[CommitEpoch]:
        """The aborted epochs, whose prepared sink transactions are rolled back when found.

        No other sink transaction of this worker is rolled back. A sink that was restored from a
        backup may list a committed transaction as prepared again.
        """
        return frozenset(self._dropped)

    def prepare(self, commit_epoch: CommitEpoch) -> list[EpochEffect]:
        invariant(
            not self.is_pending and commit_epoch > self.number,
            "INV-2PC-5: an epoch must not be prepared while a branch of an earlier epoch remains",
            phase=self.phase,
            left=self.number,
            next=commit_epoch,
        )
        self.phase, self.number = BranchPhase.PREPARE_SENT, commit_epoch
        return [fx.PrepareBranch(commit_epoch)]

    def on_committed(self, commit_epoch: CommitEpoch) -> list[EpochEffect]:
        """Start committing the epoch's branch, if any, now that Kafka has committed the epoch."""
        if self.phase is not BranchPhase.PREPARE_SENT:
            return []
        invariant(
            self.number == commit_epoch,
            "INV-2PC-1: only the branch of a committed epoch may be committed",
            branch=self.number,
            committed=commit_epoch,
        )
        self.phase, self.last_committed = BranchPhase.FINISHING, commit_epoch
        return [fx.FinishBranch(commit_epoch)]

    def on_handed_over(self, released: ReleaseState) -> None:
        """Record whether a partition left this worker without being released."""
        if released is ReleaseState.HELD:
            self.left_unreleased = True

    def drop(self) -> None:
        """Mark the sink transaction as aborted.

        The rollback comes later, after the epoch's Kafka transaction has ended.
        """
        if self.phase is BranchPhase.PREPARE_SENT:
            self.phase = BranchPhase.DROPPED
            self._dropped.add(self.number)

    def abandon(self) -> None:
        """Let the partitions' next owners resolve a commit whose outcome is unknown.

        They also resolve its prepared sink transaction. The commit may have been a successful claim
        of partitions. Its markers then name this worker as an owner that never released them.
        """
        self.left_unreleased = True
        if self.phase is BranchPhase.PREPARE_SENT:
            self.phase = BranchPhase.NONE

    def roll_back_if_aborted(self) -> list[EpochEffect]:
        """Start the rollback of the sink transaction, if it was marked as aborted.

        The caller must have no Kafka transaction that is open or has an unknown outcome.
        """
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

    def on_branch_ended(self, commit_epoch: CommitEpoch, expected_phase: BranchPhase) -> None:
        """Record that the participants have committed or rolled back the branch."""
        invariant(
            self.phase is expected_phase and self.number == commit_epoch,
            "INV-EPOCH-6: the end of a branch must be reported once, and only on request",
            phase=self.phase,
            branch=self.number,
            reported=commit_epoch,
        )
        self.phase = BranchPhase.NONE
        if expected_phase is BranchPhase.FINISHING:
            self._dropped.clear()
