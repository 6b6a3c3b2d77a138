"""Tracks this worker's transaction in the two-phase-commit sinks.

In XA terms, the transaction is a *branch*, and the sinks are *participants*. This module decides
when the transaction may be prepared, committed and rolled back. It also provides the number of the
last sink transaction, which is stored in the offset metadata.

A worker has at most one sink transaction at a time. It prepares a transaction only after the
previous transaction has ended (INV-2PC-5). A Kafka transaction without sink rows has no sink
transaction.

If this worker loses a partition without releasing it, the next owner fences this worker's instance
id (incarnation) in the sinks. The worker must then continue under a new instance id.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit.offset_metadata_codec import NO_COMMIT_EPOCH, PartitionReleaseState
from onceflow.decisions.commit.state_machine_effects import EpochEffect
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch


class SinkTxnPhase(Enum):
    """The two-phase commit phase of this worker's current sink transaction."""

    NONE = auto()
    """This worker has no transaction in any two-phase sink."""
    PREPARE_SENT = auto()
    """The sinks were asked to prepare. The Kafka transaction is not yet committed or aborted."""
    FINISHING = auto()
    """Kafka has committed, and the sinks are now committing their prepared transactions."""
    DROPPED = auto()
    """The worker has decided to abort, but the sinks must not roll back yet.

    The rollback waits until the Kafka transaction has certainly ended.
    """
    ROLLING_BACK = auto()
    """The Kafka transaction has certainly not committed, and the sinks are rolling back."""


class SinkTxnTracker:
    """Tracks this worker's current transaction in the two-phase-commit sinks.

    Each sink transaction belongs to one Kafka transaction, and has the same number (epoch).
    The tracker also remembers the last of these numbers that was committed in Kafka.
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
        """The number (epoch) of the current or most recent sink transaction. It only grows."""
        self.last_committed = NO_COMMIT_EPOCH
        """The number of the last committed Kafka transaction that wrote to two-phase sinks.

        The sinks may still be committing their part. The offset metadata stores this number.
        """

        self._dropped: set[CommitEpoch] = set()
        """The numbers of the sink transactions that were aborted since the last sink commit.

        Older numbers are not needed, because the sinks reject any number below their last commit.
        """
        self.left_unreleased = False
        """Whether this worker ever lost a partition without first marking it as released.

        The partition's next owner then fences this worker instance in the sinks. So this instance
        must never prepare a transaction again. The flag is never reset.
        """

    @property
    def is_fenced(self) -> bool:
        """Whether the two-phase sinks will reject further transactions of this worker instance."""
        return self.left_unreleased and bool(self._participants)

    @property
    def is_pending(self) -> bool:
        """Whether a sink may still hold a prepared transaction.

        While this is true, the next transaction cannot be prepared.
        """
        return self.phase is not SinkTxnPhase.NONE

    @property
    def commit_marker_fields(self) -> tuple[CommitEpoch, tuple[str, ...], PartitionReleaseState]:
        """The state of the two-phase sinks that the next commit's offset metadata must record.

        Returns:
            A tuple of three items:

            - The number of the last sink transaction.
            - The names of the sinks in that transaction.
            - The state to store for any partition that the worker releases. It is UNFINISHED
              if the sinks still have to commit, and RELEASED otherwise.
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
        """The epochs of the sink transactions that this worker has definitely aborted.

        Only these transactions are safe to roll back. Any other prepared transaction may
        already have committed. For example, after a sink is restored from a backup, a committed
        transaction can appear as prepared again.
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
        """Handle a Kafka commit, and return the effect that commits the sink transaction.

        Return an empty list if no sink transaction was prepared.
        """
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
        """Record that this worker no longer owns a partition.

        If ``released`` is ``HELD``, the worker did not give the partition up cleanly. The
        partition's next owner will then fence this worker in the sinks.
        """
        if released is PartitionReleaseState.HELD:
            # The next owner will fence this worker in the sinks.
            self.left_unreleased = True

    def drop(self) -> None:
        """Mark the sink transaction as aborted.

        The rollback comes later, after the epoch's Kafka transaction has ended.
        """
        if self.phase is SinkTxnPhase.PREPARE_SENT:
            self.phase = SinkTxnPhase.DROPPED
            self._dropped.add(self.number)

    def abandon(self) -> None:
        """Stop tracking the sink transaction, because its Kafka commit has an unknown outcome.

        The partitions' next owners resolve the transaction. This worker instance must not prepare
        again.
        """
        # If the commit succeeded, this worker may own new partitions that it never releases. Their
        # next owner would fence it in the sinks.
        self.left_unreleased = True
        if self.phase is SinkTxnPhase.PREPARE_SENT:
            self.phase = SinkTxnPhase.NONE

    def roll_back_if_aborted(self) -> list[EpochEffect]:
        """Return the effect that rolls back the sink transaction, if it was marked as aborted.

        Otherwise return an empty list. Call this method only when the Kafka transaction has
        certainly ended: it must not be open, and its outcome must be known.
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
