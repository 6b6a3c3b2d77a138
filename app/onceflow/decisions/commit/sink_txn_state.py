"""Tracks this worker's transaction in the two-phase-commit sinks.

In XA terms, the transaction is a *branch*, and the sinks are *participants*. This module decides
when the transaction may be prepared, committed and rolled back. It also decides which epoch the
commit markers name as the last one that wrote to the sinks.

A worker has at most one sink transaction at a time, because an epoch is prepared only when no
earlier sink transaction is left (INV-2PC-5). The state is therefore one value with a phase, not a
list. An epoch without sink rows has no sink transaction.

If this worker loses a partition without releasing it, the next owner fences this worker's instance
id (incarnation) in the sinks. A worker with such sinks must then continue under a new instance id.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit.commit_marker import NO_COMMIT_EPOCH, PartitionReleaseState
from onceflow.decisions.commit.state_machine_effects import EpochEffect
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch


class SinkTxnPhase(Enum):
    """The two-phase commit phase of this worker's current sink transaction."""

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


class SinkTxnTracker:
    """Tracks this worker's current transaction (branch) in the two-phase sinks.

    It also stores the last committed epoch that had such a transaction.
    """

    def __init__(self, participants: tuple[str, ...] = ()) -> None:
        self._participants: Final = participants
        self.phase = SinkTxnPhase.NONE
        """The phase of the current sink transaction.

        A commit goes through NONE, PREPARE_SENT, FINISHING and NONE. An abort goes through NONE,
        PREPARE_SENT, DROPPED, ROLLING_BACK and NONE. Invariant: the phase is DROPPED only while the
        epoch's Kafka transaction is being ended.
        """
        self.number = NO_COMMIT_EPOCH
        """The epoch of the current or most recent sink transaction. Invariant: it only grows."""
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
        return self.phase is not SinkTxnPhase.NONE

    @property
    def commit_marker_fields(self) -> tuple[CommitEpoch, tuple[str, ...], PartitionReleaseState]:
        """The values about two-phase sinks that the next commit markers store.

        Returns:
            three values. The first is the last epoch that wrote to two-phase sinks. The second is
            the names of those sinks, empty if there is no such epoch. The third is the release
            state for partitions that are handed over.
        """
        last = self.number if self.phase is SinkTxnPhase.PREPARE_SENT else self.last_committed
        unfinished = self.phase in (SinkTxnPhase.PREPARE_SENT, SinkTxnPhase.FINISHING)
        return (
            last,
            self._participants if last > NO_COMMIT_EPOCH else (),
            PartitionReleaseState.UNFINISHED if unfinished else PartitionReleaseState.RELEASED,
        )

    @property
    def dropped(self) -> frozenset[CommitEpoch]:
        """The epochs that this worker has aborted.

        If a sink lists a prepared transaction of such an epoch, the transaction is rolled back. The
        worker's other transactions are never rolled back, because a sink that was restored from a
        backup may list a committed transaction as prepared.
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
        self.phase, self.number = SinkTxnPhase.PREPARE_SENT, commit_epoch
        return [fx.PrepareSinkTxn(commit_epoch)]

    def on_committed(self, commit_epoch: CommitEpoch) -> list[EpochEffect]:
        """Start to commit the epoch's sink transaction, if any, after Kafka has committed."""
        if self.phase is not SinkTxnPhase.PREPARE_SENT:
            return []
        invariant(
            self.number == commit_epoch,
            "INV-2PC-1: only the branch of a committed epoch may be committed",
            branch=self.number,
            committed=commit_epoch,
        )
        self.phase, self.last_committed = SinkTxnPhase.FINISHING, commit_epoch
        return [fx.CommitSinkTxn(commit_epoch)]

    def on_partition_handed_over(self, released: PartitionReleaseState) -> None:
        """Record whether a partition left this worker without being released."""
        if released is PartitionReleaseState.HELD:
            self.left_unreleased = True

    def drop(self) -> None:
        """Mark the sink transaction as aborted.

        The rollback comes later, after the epoch's Kafka transaction has ended.
        """
        if self.phase is SinkTxnPhase.PREPARE_SENT:
            self.phase = SinkTxnPhase.DROPPED
            self._dropped.add(self.number)

    def abandon(self) -> None:
        """Stop tracking a Kafka commit whose outcome is unknown.

        The next owners of the partitions determine the outcome, and resolve the prepared sink
        transaction. The commit may have succeeded as this worker's first commit on new partitions.
        In that case, Kafka shows this worker as an owner that never released them.
        """
        self.left_unreleased = True
        if self.phase is SinkTxnPhase.PREPARE_SENT:
            self.phase = SinkTxnPhase.NONE

    def roll_back_if_aborted(self) -> list[EpochEffect]:
        """Start the rollback of the sink transaction, if it was marked as aborted.

        The caller must have no Kafka transaction that is open or has an unknown outcome.
        """
        if self.phase is not SinkTxnPhase.DROPPED:
            return []
        invariant(
            self.number > self.last_committed,
            "INV-2PC-2: a branch of a committed epoch must not be rolled back",
            branch=self.number,
            last_committed=self.last_committed,
        )
        self.phase = SinkTxnPhase.ROLLING_BACK
        return [fx.RollBackSinkTxn(self.number)]

    def on_sink_txn_ended(self, commit_epoch: CommitEpoch, expected_phase: SinkTxnPhase) -> None:
        """Record that the sinks have committed or rolled back the prepared transaction."""
        invariant(
            self.phase is expected_phase and self.number == commit_epoch,
            "INV-EPOCH-6: the end of a branch must be reported once, and only on request",
            phase=self.phase,
            branch=self.number,
            reported=commit_epoch,
        )
        self.phase = SinkTxnPhase.NONE
        if expected_phase is SinkTxnPhase.FINISHING:
            self._dropped.clear()
