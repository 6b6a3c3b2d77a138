"""The states of the commit state machine, and the events that it ignores or treats as stale."""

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
    """Records are being delivered to agents, or will be after a delay."""
    DRAINING = auto()
    """Record delivery is paused, and agents are finishing their in-flight records."""
    SEALING = auto()
    """All records are finished. The changelog and per-commit outputs are being produced."""
    AWAITING_BRANCH = auto()
    """The epoch has sink rows, and waits for an earlier sink transaction to end."""
    PREPARING = auto()
    """The two-phase sinks are preparing the epoch's transaction."""
    DECIDING = auto()
    """The offsets are being sent, and the transaction flushed and committed."""
    APPLYING = auto()
    """Kafka has committed, and the local stores are being written."""
    ABORTING = auto()
    """The uncommitted work was discarded, and the Kafka transaction is being aborted."""
    RESOLVING = auto()
    """The producer is being replaced, or the commit markers are being read afterwards."""
    FINISHING = auto()
    """The worker waits for its prepared sink transaction to end, then stops or restarts."""
    RESTARTING = auto()
    """The worker is creating producers for its new instance id (incarnation)."""
    STOPPED = auto()
    FAILED = auto()


BETWEEN_EPOCHS: Final = (EpochState.UNASSIGNED, EpochState.TAKING_OVER, EpochState.FINISHING)
"""The states in which no epoch is running, so rebalances and stops apply immediately."""
SEALED: Final = (EpochState.AWAITING_BRANCH, EpochState.PREPARING)
"""The states in which all outputs are produced and the commit waits for the sinks' PREPARE."""
UNDECIDED: Final = (EpochState.DRAINING, EpochState.SEALING, *SEALED)
"""The states in which an epoch is ending but can still be aborted."""
COMMITTING: Final = (EpochState.CLAIMING, EpochState.DECIDING)
"""The states in which the commit was sent and can no longer be cancelled."""
_RECOVERING: Final = (EpochState.ABORTING, EpochState.RESOLVING, EpochState.RESTARTING)
BUSY: Final = (*COMMITTING, EpochState.APPLYING, *_RECOVERING)
"""The states in which a commit, abort or recovery is completing, so requests must wait."""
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
    # After the end all reports are ignored; only the group's callback must return.
    *((TERMINAL, event) for event in get_args(ev.EpochEvent) if event is not ev.RevokeRequested),
)
IGNORED: Final[frozenset[tuple[EpochState, type[EpochEvent]]]] = frozenset(
    (state, event) for states, event in _IGNORED_ROWS for state in states
)
"""The (state, event) pairs that have no effect, because the event is late or repeated."""


def is_stale_event(event: EpochEvent, attempt_id: AttemptId, begun: CommitEpoch) -> bool:
    """Return whether an event refers to an earlier epoch, attempt or assignment.

    An event about a sink transaction is never stale, because the transaction can outlive its epoch.
    """
    match event:
        case ev.RecordFailed():
            return event.attempt_id != attempt_id
        case ev.TakeoverCompleted():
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
            return False
