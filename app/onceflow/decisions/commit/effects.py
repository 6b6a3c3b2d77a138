"""Effects that the commit state machine returns, for the engine to perform.

The engine performs the effects of one ``handle`` call in their order, each finished before the next
begins, and returns results as events. Effects that take long (marked *reports*) run beside the
event loop and report their end as an event, for which the machine waits. Values only; must never
import anything that acts.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct

from onceflow.ids import AttemptId, CommitEpoch, Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.marker import OffsetBackupState


class EpochScopedEffect(Struct, frozen=True):
    """Base class of the effects that belong to one epoch."""

    commit_epoch: CommitEpoch


class BeginTakeover(Struct, frozen=True):
    """Start a takeover of these partitions after a delay. Reports ``TakeoverCompleted``.

    At most one runs, each with its own ``assignment``; its ``TakeoverFailed`` ends the worker. The
    delay follows a rejected claim or a fence, when a rebalance is expected.
    """

    assignment: int
    partitions: frozenset[Partition]
    after_s: float = 0.0


class CancelTakeover(Struct, frozen=True):
    """Cancel the current takeover and close its stores. It must emit no further events."""


class BeginTransaction(EpochScopedEffect, frozen=True):
    """Begin a Kafka transaction. This is a local call on the producer."""


class OpenGate(Struct, frozen=True):
    """Resume the delivery of records to agents after ``after_s``.

    ``CloseGate`` cancels an opening that is still pending. From now on, the actors and unread
    batches of this worker's partitions belong to ``attempt_id``. Nothing of an older attempt is
    left, because its records were finished or discarded.
    """

    attempt_id: AttemptId
    after_s: float = 0.0


class CloseGate(Struct, frozen=True):
    """Pause the delivery of records, and bring all readers of a partition to the same offset.
    Reports ``GateDrained``.

    If the epoch is aborted instead, ``DropAttempt`` follows, and nothing is reported.
    """


class SealEpoch(EpochScopedEffect, frozen=True):
    """Produce the epoch's changelog records and per-commit outputs. Reports ``EpochSealed``."""


class PrepareBranch(EpochScopedEffect, frozen=True):
    """Prepare the epoch's transaction in *every* two-phase sink, even in those without rows. The
    sinks prepare concurrently.

    Emitted only when no branch of an earlier epoch or attempt of ours is left. Reports
    ``BranchPrepared`` once all are durable, else ``PrepareFailed``. An epoch that is aborted
    meanwhile needs no report; its ``RollBackBranch`` comes when its transaction is certainly over.
    """


class AwaitBranches(EpochScopedEffect, frozen=True):
    """Start a timeout for this worker's earlier sink transactions to end.

    The epoch cannot prepare until they have ended. After ``AWAIT_BRANCHES_S_MAX`` the engine raises
    an alert and reports ``BranchesTimedOut``. That event is harmless if the epoch has continued.
    """

    branches: frozenset[CommitEpoch]


class FinishBranch(EpochScopedEffect, frozen=True):
    """Commit the epoch's prepared transaction in every sink, after Kafka has committed. Failures
    are retried forever.

    Runs beside later epochs. Reports ``BranchFinished``, or ``BranchMissing`` when a participant
    neither lists the branch nor shows in its marker row that it was committed.
    """


class RollBackBranch(EpochScopedEffect, frozen=True):
    """Roll back an aborted epoch's transaction in every two-phase sink, retrying forever.

    The PREPARE may have failed or have an unknown outcome, so the transaction may be missing or
    appear later. The engine therefore lists this worker's prepared transactions afterwards, and
    rolls back all up to this epoch. That is safe, because this worker prepares and commits nothing
    meanwhile. Reports ``BranchRolledBack`` when the list is empty.
    """


class PositionToCommit(Struct, frozen=True):
    """Offset and metadata of one partition in a transaction."""

    offset: Offset
    metadata: str
    backup: OffsetBackupState | None = None
    """The record to write to the offset backup topic, or None if none is needed."""


class CommitTransaction(EpochScopedEffect, frozen=True):
    """Commit the Kafka transaction, which decides the epoch's outcome. The steps are: send the
    offsets and commit markers of *all* claimed partitions, flush, and commit.

    Offsets go first because their two requests then run while the records are on their way; nothing
    of either is visible before the commit. If one of the three steps fails, the remaining steps are
    skipped.

    ``membership`` names the group metadata taken in that ``PartitionsAssigned`` callback. Never use
    newer metadata: with them the broker would accept offsets of partitions that another worker owns
    by now. Reports ``TransactionEnded``, ``OffsetsRejected`` or ``SendFailed``.
    """

    membership: int
    offsets: Mapping[Partition, PositionToCommit]


class AbortTransaction(EpochScopedEffect, frozen=True):
    """Abort the open transaction. Reports ``AbortCompleted``."""


class ApplyToStores(EpochScopedEffect, frozen=True):
    """Write the rows of a committed epoch into the stores of ``partitions`` only.

    After that the futures of its sends resolve. Partitions that were lost meanwhile are not
    included: their rows are dropped, and their next owner restores them. Reports ``EpochApplied``.
    """

    partitions: frozenset[Partition]


class AbortedSendAction(StrEnum):
    """What happens after an abort to sends that no input record caused."""

    REPEAT = "repeat"
    """The sends were not committed, so the next attempt repeats them."""
    UNKNOWN = "unknown"
    """The sends' futures fail. The outcome stays unknown, because all partitions were lost."""


class DropAttempt(Struct, frozen=True):
    """Discard the attempt's writes, caches and buffers, and restart the actors as ``attempt_id``.

    Work of any other attempt is rejected from now on.
    """

    attempt_id: AttemptId
    sends: AbortedSendAction = AbortedSendAction.REPEAT


class RewindConsumer(Struct, frozen=True):
    """Seek the consumer back to these offsets."""

    offsets: Mapping[Partition, Offset]


class ForgetPartitions(Struct, frozen=True):
    """Close the stores of partitions that this worker lost, and drop their buffers and writes.

    The gate is closed and drained or dropped. The remaining partitions belong to ``attempt_id``
    from now on.
    """

    partitions: frozenset[Partition]
    attempt_id: AttemptId


class FinishRevoke(Struct, frozen=True):
    """Let the revoke callback return: the group may give the partitions away."""


class ReplaceProducer(Struct, frozen=True):
    """Replace the producer, keeping its transactional id. Reports ``ProducerReady``.

    The new producer's ``init_transactions`` fences the old producer and ends its open transaction.
    """


class ReadMarkers(Struct, frozen=True):
    """Read stable offsets and commit markers. Reports ``MarkersRead`` or ``MarkersPending``."""

    partitions: frozenset[Partition]


class LogFenced(Struct, frozen=True):
    """Log that another worker has committed on partitions that this worker owned."""

    message: str


class ReplaceIncarnation(Struct, frozen=True):
    """Continue as a new incarnation, with new producers. Reports ``IncarnationReplaced``.

    The old one has no partition, no open transaction and no call to a participant left.
    """


class StopWorker(Struct, frozen=True):
    """Shut down: all work is committed, or left to the next owner."""


class FailWorker(Struct, frozen=True):
    """Exit the process with this code, without any further commit."""

    message: str
    exit_code: int


CommitStep = (
    CloseGate
    | SealEpoch
    | PrepareBranch
    | CommitTransaction
    | ApplyToStores
    | FinishBranch
    | BeginTransaction
    | OpenGate
)
"""The effects of a commit, in the order in which they occur."""

AbortStep = (
    DropAttempt
    | AbortTransaction
    | AwaitBranches
    | RollBackBranch
    | ReplaceProducer
    | ReadMarkers
    | LogFenced
    | RewindConsumer
)
"""The effects that abort a transaction or determine its outcome."""

HandoverStep = (
    BeginTakeover
    | CancelTakeover
    | ForgetPartitions
    | FinishRevoke
    | ReplaceIncarnation
    | StopWorker
    | FailWorker
)
"""The effects of an assignment change or a shutdown."""

EpochEffect = CommitStep | AbortStep | HandoverStep
"""Effects that ``CommitStateMachine.handle`` returns."""
