"""Defines the states of the commit state machine, and which events it ignores."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final, get_args

from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.state_machine_events import EpochEvent
from onceflow.errors import invariant
from onceflow.ids import AttemptId, CommitEpoch


class EpochState(Enum):
    """The states of `CommitStateMachine`."""

    UNASSIGNED = auto()
    """This worker has no partition."""
    TAKING_OVER = auto()
    """The worker is taking over new partitions. Its other partitions are paused meanwhile."""
    CLAIMING = auto()
    """The worker is committing its first transaction on newly assigned partitions."""
    OPEN = auto()
    """The worker is processing records, or will resume processing after a back-off delay."""
    DRAINING = auto()
    """Record delivery is paused, and agents are finishing their in-flight records."""
    SEALING = auto()
    """The agents have finished their records, and the worker produces the remaining output.

    This output consists of the changelog records and the results that are emitted once per commit.
    """
    AWAITING_BRANCH = auto()
    """The worker waits for the two-phase sinks to commit or roll back the previous transaction.

    The current transaction also writes to the sinks, and cannot be prepared until the previous
    transaction has ended.
    """
    PREPARING = auto()
    """The two-phase-commit sinks are preparing the current transaction."""
    DECIDING = auto()
    """The worker is sending the offsets, flushing the producer and committing in Kafka."""
    APPLYING = auto()
    """Kafka has committed, and the local stores are being written."""
    ABORTING = auto()
    """The uncommitted work was discarded, and the Kafka transaction is being aborted."""
    RESOLVING = auto()
    """The worker is finding out what Kafka has committed, after a producer failure.

    It replaces the producer, and then reads the metadata of the committed offsets.
    """
    FINISHING = auto()
    """The worker is waiting for the sinks to commit or roll back its prepared transaction.

    Afterwards, the worker stops or restarts.
    """
    RESTARTING = auto()
    """The worker is creating producers for its new instance id (incarnation)."""
    STOPPED = auto()
    FAILED = auto()


BETWEEN_EPOCHS: Final = (EpochState.UNASSIGNED, EpochState.TAKING_OVER, EpochState.FINISHING)
"""The states in which the worker is neither processing records nor committing.

In these states, a rebalance or stop request is carried out immediately.
"""
SEALED: Final = (EpochState.AWAITING_BRANCH, EpochState.PREPARING)
"""The states in which a transaction's output is complete, but the Kafka commit must wait.

The commit waits until the two-phase-commit sinks have prepared the transaction.
"""
UNDECIDED: Final = (EpochState.DRAINING, EpochState.SEALING, *SEALED)
"""The states in which a commit has started, but the transaction can still be aborted."""
COMMITTING: Final = (EpochState.CLAIMING, EpochState.DECIDING)
"""The states in which the commit was sent and can no longer be cancelled."""
_RECOVERING: Final = (EpochState.ABORTING, EpochState.RESOLVING, EpochState.RESTARTING)
BUSY: Final = (*COMMITTING, EpochState.APPLYING, *_RECOVERING)
"""The states in which the worker is completing a commit, an abort or a recovery.

In these states, rebalance and stop requests must wait.
"""
TERMINAL: Final = (EpochState.STOPPED, EpochState.FAILED)
LIVE: Final = (*BETWEEN_EPOCHS, EpochState.OPEN, *UNDECIDED, *BUSY)
_AFTER_ABORT: Final = (*BETWEEN_EPOCHS, *_RECOVERING)

_IGNORED_ROWS: Final = (
    # Timers and requests that the present state has fulfilled already.
    ((EpochState.UNASSIGNED, EpochState.TAKING_OVER, EpochState.OPEN), ev.RevokeTimedOut),
    ((*BETWEEN_EPOCHS, EpochState.OPEN, *BUSY), ev.HandoverDrainTimedOut),
    ((*BETWEEN_EPOCHS, *UNDECIDED, *BUSY), ev.CommitDue),
    ((*BETWEEN_EPOCHS, *UNDECIDED, *BUSY), ev.SingleRecordAttemptDue),
    ((*BETWEEN_EPOCHS, EpochState.OPEN, EpochState.SEALING, *SEALED, *BUSY), ev.DrainTimedOut),
    ((*BETWEEN_EPOCHS, EpochState.PREPARING, *BUSY), ev.EarlierSinkTxnsTimedOut),
    # Reports of an attempt that was aborted before they came.
    (_AFTER_ABORT, ev.RecordsDrained),
    (_AFTER_ABORT, ev.EpochOutputsProduced),
    (_AFTER_ABORT, ev.SinkTxnPrepared),
    (_AFTER_ABORT, ev.SinkPrepareFailed),
    (_RECOVERING, ev.SendFailed),
    # Everything is drained there: the end of the transaction shows the same.
    ((*BETWEEN_EPOCHS, *BUSY), ev.RecordFailed),
    ((*BETWEEN_EPOCHS, *BUSY), ev.RewindRequested),
    # After the end all reports are ignored; only the group's callback must return.
    *((TERMINAL, event) for event in get_args(ev.EpochEvent) if event is not ev.RevokeRequested),
)
IGNORED: Final[frozenset[tuple[EpochState, type[EpochEvent]]]] = frozenset(
    (state, event) for states, event in _IGNORED_ROWS for state in states
)
"""The (state, event) pairs that have no effect, because the event is late or repeated."""


def is_stale_event(event: EpochEvent, attempt_id: AttemptId, begun: CommitEpoch) -> bool:
    """Return whether an event belongs to an earlier transaction, attempt or assignment.

    The commit state machine must ignore such an event. ``begun`` is the number of the latest
    transaction.
    """
    match event:
        case ev.RecordFailed() | ev.RewindRequested():
            return event.attempt_id != attempt_id
        case ev.TakeoverCompleted() | ev.TakeoverDeferred():
            return event.assignment != attempt_id.assignment
        case ev.EpochScopedEvent():
            invariant(
                event.commit_epoch <= begun,
                "INV-EPOCH-6: no event may refer to an epoch that has not begun",
                reported=event.commit_epoch,
                begun=begun,
            )
            return event.commit_epoch < begun
        case _:
            # This includes the end of a sink transaction, which may come after later Kafka
            # transactions have begun.
            return False
