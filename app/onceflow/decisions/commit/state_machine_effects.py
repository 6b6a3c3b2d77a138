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
    from onceflow.decisions.commit.commit_marker import OffsetBackupState


class EpochScopedEffect(Struct, frozen=True):
    """Base class of the effects that belong to one epoch."""

    commit_epoch: CommitEpoch


class BeginPartitionTakeover(Struct, frozen=True):
    """Start to take over these partitions from their previous owners, after a delay.

    The engine reports ``TakeoverCompleted`` when it is done. If the takeover ends with
    ``TakeoverFailed``, the worker exits. At most one takeover runs at a time, and each has its own
    ``assignment`` number. The delay is used when a rebalance is expected: after the group rejected
    the worker's first commit, or after the worker was fenced.
    """

    assignment: int
    partitions: frozenset[Partition]
    after_s: float = 0.0


class CancelTakeover(Struct, frozen=True):
    """Cancel the current takeover and close its stores. It must emit no further events."""


class BeginTransaction(EpochScopedEffect, frozen=True):
    """Begin a Kafka transaction. This is a local call on the producer."""


class ResumeRecordDelivery(Struct, frozen=True):
    """Resume the delivery of records to agents, after a delay of ``after_s``.

    ``PauseAndDrainRecords`` cancels the delayed resumption. From now on, the worker's agent
    instances and unread batches belong to the processing attempt ``attempt_id``. All records of
    earlier attempts have been finished or discarded.
    """

    attempt_id: AttemptId
    after_s: float = 0.0


class PauseAndDrainRecords(Struct, frozen=True):
    """Pause the delivery of records, and let the agents finish the records in flight.

    The engine reports ``RecordsDrained`` when all readers of each partition are at the same offset.
    If the epoch is aborted first, ``DiscardUncommittedWork`` follows, and nothing is reported.
    """


class ProduceEpochOutputs(EpochScopedEffect, frozen=True):
    """Produce the epoch's changelog records and per-commit outputs. Reports
    ``EpochOutputsProduced``.
    """


class PrepareSinkTxn(EpochScopedEffect, frozen=True):
    """Prepare the epoch's transaction in *every* two-phase sink, concurrently.

    Sinks that have no rows in this epoch prepare too. This effect is emitted only when all earlier
    sink transactions of this worker have ended. The engine reports ``SinkTxnPrepared`` once all
    sinks have prepared durably, and ``SinkPrepareFailed`` otherwise.

    If the epoch is aborted in the meantime, no report is needed. ``RollBackSinkTxn`` follows once
    the Kafka transaction has certainly ended.
    """


class AwaitEarlierSinkTxns(EpochScopedEffect, frozen=True):
    """Start a timeout for this worker's earlier sink transactions to end.

    The epoch cannot prepare until they have ended. After ``AWAIT_BRANCHES_S_MAX`` the engine raises
    an alert and reports ``EarlierSinkTxnsTimedOut``. That event is harmless if the epoch has
    continued.
    """

    branches: frozenset[CommitEpoch]


class CommitSinkTxn(EpochScopedEffect, frozen=True):
    """Commit the epoch's prepared transaction in every sink, after Kafka has committed.

    Failures are retried forever, while later epochs run. The engine reports ``SinkTxnCommitted`` on
    success. It reports ``PreparedSinkTxnMissing`` if a sink shows the transaction as neither
    prepared nor committed.
    """


class RollBackSinkTxn(EpochScopedEffect, frozen=True):
    """Roll back an aborted epoch's transaction in every two-phase sink, retrying forever.

    The PREPARE may have failed or have an unknown outcome, so the transaction may be missing or
    appear later. The engine therefore lists this worker's prepared transactions afterwards, and
    rolls back all up to this epoch. That is safe, because this worker prepares and commits nothing
    meanwhile. Reports ``SinkTxnRolledBack`` when the list is empty.
    """


class PositionToCommit(Struct, frozen=True):
    """Offset and metadata of one partition in a transaction."""

    offset: Offset
    metadata: str
    backup: OffsetBackupState | None = None
    """The record to write to the offset backup topic, or None if none is needed."""


class CommitTransaction(EpochScopedEffect, frozen=True):
    """Commit the Kafka transaction. This commit decides the epoch's outcome.

    The engine first sends the offsets and commit markers of *all* partitions that the worker owns.
    It then flushes the producer, and commits. If a step fails, the remaining steps are skipped. The
    offsets go first so that their two requests overlap with the sending of the records. Neither
    offsets nor records are visible before the commit.

    ``membership`` selects the consumer group metadata to send with the offsets. That metadata was
    captured in a ``PartitionsAssigned`` callback. Never use newer metadata: the broker would then
    accept offsets of partitions that another worker owns by now.

    The engine reports ``TransactionEnded``, ``OffsetsRejected`` or ``SendFailed``.
    """

    membership: int
    offsets: Mapping[Partition, PositionToCommit]


class AbortTransaction(EpochScopedEffect, frozen=True):
    """Abort the open transaction. Reports ``AbortCompleted``."""


class WriteEpochToStores(EpochScopedEffect, frozen=True):
    """Write the table changes of a committed epoch to the local stores of ``partitions``.

    The futures of the epoch's sends are resolved afterwards, and the engine reports
    ``EpochWrittenToStores``. ``partitions`` excludes the partitions that were lost in the meantime.
    Their changes are dropped, and their next owner restores them from the changelog.
    """

    partitions: frozenset[Partition]


class AbortedSendAction(StrEnum):
    """How an abort affects sends that were not caused by an input record.

    Examples are sends from timers and web views.
    """

    REPEAT = "repeat"
    """The sends were not committed, so the next attempt repeats them."""
    UNKNOWN = "unknown"
    """The sends' futures fail. The outcome stays unknown, because all partitions were lost."""


class DiscardUncommittedWork(Struct, frozen=True):
    """Discard all uncommitted writes, caches and buffers, and restart the agents.

    The restarted agents belong to the new processing attempt ``attempt_id``. Work from any other
    attempt is rejected from now on.
    """

    attempt_id: AttemptId
    sends: AbortedSendAction = AbortedSendAction.REPEAT


class RewindConsumer(Struct, frozen=True):
    """Seek the consumer back to these offsets."""

    offsets: Mapping[Partition, Offset]


class DropLostPartitions(Struct, frozen=True):
    """Close the stores of partitions that this worker lost, and drop their buffered data.

    Record delivery is paused at this point, and all records in flight are finished or discarded.
    The remaining partitions continue in the processing attempt ``attempt_id``.
    """

    partitions: frozenset[Partition]
    attempt_id: AttemptId


class FinishRevoke(Struct, frozen=True):
    """Let the revoke callback return: the group may give the partitions away."""


class ReplaceProducer(Struct, frozen=True):
    """Replace the producer, keeping its transactional id. Reports ``ProducerReady``.

    The new producer's ``init_transactions`` fences the old producer and ends its open transaction.
    """


class ReadCommitMarkers(Struct, frozen=True):
    """Read the committed offsets and their metadata (commit markers) with a stable read.

    The engine reports ``CommitMarkersRead``, or ``CommitMarkerReadBlocked`` if an open transaction
    blocks the read.
    """

    partitions: frozenset[Partition]


class LogWorkerFenced(Struct, frozen=True):
    """Log that another worker has committed on partitions that this worker owned."""

    message: str


class ReplaceIncarnation(Struct, frozen=True):
    """Give this worker a new instance id (incarnation) and new producers.

    At this point the worker has no partition, no open transaction and no running call to a sink.
    The engine reports ``IncarnationReplaced``.
    """


class StopWorker(Struct, frozen=True):
    """Shut down: all work is committed, or left to the next owner."""


class FailWorker(Struct, frozen=True):
    """Exit the process with this code, without any further commit."""

    message: str
    exit_code: int


CommitStep = (
    PauseAndDrainRecords
    | ProduceEpochOutputs
    | PrepareSinkTxn
    | CommitTransaction
    | WriteEpochToStores
    | CommitSinkTxn
    | BeginTransaction
    | ResumeRecordDelivery
)
"""The effects of a commit, in the order in which they occur."""

AbortStep = (
    DiscardUncommittedWork
    | AbortTransaction
    | AwaitEarlierSinkTxns
    | RollBackSinkTxn
    | ReplaceProducer
    | ReadCommitMarkers
    | LogWorkerFenced
    | RewindConsumer
)
"""The effects that abort a transaction or determine its outcome."""

HandoverStep = (
    BeginPartitionTakeover
    | CancelTakeover
    | DropLostPartitions
    | FinishRevoke
    | ReplaceIncarnation
    | StopWorker
    | FailWorker
)
"""The effects of an assignment change or a shutdown."""

EpochEffect = CommitStep | AbortStep | HandoverStep
"""Effects that ``CommitStateMachine.handle`` returns."""
