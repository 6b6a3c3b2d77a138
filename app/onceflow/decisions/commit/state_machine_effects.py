"""The actions (effects) that the commit state machine asks the engine to perform.

The engine performs the effects of one ``handle`` call in order, one at a time. Slow effects run in
the background. The engine reports their completion as an event, and the state machine waits for
that event.

This module contains only data classes. It must never import anything with side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct

from onceflow.ids import AttemptId, CommitEpoch, Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupState


class EpochScopedEffect(Struct, frozen=True):
    """Base class of the engine actions (effects) that refer to one transaction by its number."""

    commit_epoch: CommitEpoch


class BeginPartitionTakeover(Struct, frozen=True):
    """Asks the engine to take over these partitions from their previous owners.

    At most one takeover runs at a time. The engine reports ``TakeoverCompleted`` on success.
    On ``TakeoverFailed``, the worker exits.

    Fields:
        assignment: the sequence number of the partition assignment. It identifies the takeover.
        after_s: how long to wait before the takeover. For example, a worker that was fenced
            waits, because it expects a rebalance.
    """

    assignment: int
    partitions: frozenset[Partition]
    after_s: float = 0.0


class CancelTakeover(Struct, frozen=True):
    """Asks the engine to cancel the running partition takeover and close its state stores.

    The cancelled takeover must report no further events.
    """


class BeginTransaction(EpochScopedEffect, frozen=True):
    """Begin a Kafka transaction. This is a local call on the producer."""


class ResumeRecordDelivery(Struct, frozen=True):
    """Asks the engine to resume delivering records to agents, after ``after_s`` seconds.

    A ``PauseAndDrainRecords`` effect during the delay cancels the request.

    On resuming, ``attempt_id`` becomes the id of the current transaction attempt. Each batch
    of records carries such an id, and a batch with an outdated id is dropped. Batches that
    are unread or only partly read must not be dropped, so the engine gives them the new id.
    That is safe, because the records that were in flight under earlier ids are finished or
    discarded by then.
    """

    attempt_id: AttemptId
    after_s: float = 0.0


class PauseAndDrainRecords(Struct, frozen=True):
    """Asks the engine to pause record delivery, and to let agents finish the records in flight.

    Several agents may read one partition, but only one offset can be committed for it. So the
    engine reports ``RecordsDrained`` only once these agents have all reached the same offset.

    If the transaction is aborted before then, the engine receives ``DiscardUncommittedWork``
    and does not report ``RecordsDrained``.
    """


class ProduceEpochOutputs(EpochScopedEffect, frozen=True):
    """Asks the engine to send a transaction's remaining output to Kafka, before the commit.

    This output consists of the changelog records and the results that are emitted once per commit.
    The engine then reports ``EpochOutputsProduced``.
    """


class PrepareSinkTxn(EpochScopedEffect, frozen=True):
    """Asks the engine to prepare the current transaction in all two-phase sinks, concurrently.

    A sink prepares even if the transaction has no rows for it. All earlier sink transactions of
    this worker have ended by this time. The engine reports ``SinkTxnPrepared`` once all sinks have
    prepared durably, and ``SinkPrepareFailed`` otherwise.

    If the transaction is aborted in the meantime, no report is needed. ``RollBackSinkTxn`` follows
    once the Kafka transaction has certainly ended.
    """


class AwaitEarlierSinkTxns(EpochScopedEffect, frozen=True):
    """Asks the engine to limit how long the worker waits for its earlier sink transactions.

    The current transaction cannot be prepared until the earlier transactions have ended. After
    ``AWAIT_BRANCHES_S_MAX`` seconds, the engine raises an alert and reports
    ``EarlierSinkTxnsTimedOut``. That event is ignored if the wait is already over.
    """

    branches: frozenset[CommitEpoch]


class CommitSinkTxn(EpochScopedEffect, frozen=True):
    """Asks the engine to commit the prepared transaction in every sink, after Kafka's commit.

    The engine retries failures forever, while later transactions run. It reports
    ``SinkTxnCommitted`` on success. It reports ``PreparedSinkTxnMissing`` if a sink shows the
    transaction as neither prepared nor committed.
    """


class RollBackSinkTxn(EpochScopedEffect, frozen=True):
    """Asks the engine to roll back an aborted transaction in every two-phase sink.

    A PREPARE that seemed to fail may still reach a sink later. So the engine also rolls back any
    prepared transactions that are left from this worker's earlier aborted epochs. That is safe,
    because the worker does not prepare or commit a new epoch in the sinks meanwhile.

    The engine retries until no such transaction is left, and then reports ``SinkTxnRolledBack``.
    """


class PositionToCommit(Struct, frozen=True):
    """The offset and offset metadata that a transaction commits for one partition."""

    offset: Offset
    metadata: str
    backup: OffsetBackupState | None = None
    """The record to write to the offset backup topic, or None if none is needed."""


class CommitTransaction(EpochScopedEffect, frozen=True):
    """Asks the engine to commit the Kafka transaction, together with the given offsets.

    The engine sends the offsets and metadata that `offset_selection` has selected. It then
    flushes the producer, and commits. If a step fails, the remaining steps are skipped. The offsets
    go first, so that their requests overlap with the sending of the records. Neither offsets nor
    records are visible before the commit.

    ``membership`` selects the consumer group metadata to send with the offsets. The engine saved
    that metadata when it reported ``PartitionsAssigned``. It must never use newer metadata.
    Otherwise the broker would accept offsets for partitions that now belong to another worker.

    The engine reports ``TransactionEnded``, ``OffsetsRejected`` or ``SendFailed``.
    """

    membership: int
    offsets: Mapping[Partition, PositionToCommit]


class AbortTransaction(EpochScopedEffect, frozen=True):
    """Asks the engine to abort the open Kafka transaction and report ``AbortCompleted``."""


class WriteEpochToStores(EpochScopedEffect, frozen=True):
    """Asks the engine to write a committed transaction's table changes to the local stores.

    The engine then resolves the futures of the transaction's sends, and reports
    ``EpochWrittenToStores``. Only the stores of ``partitions`` are written. Changes for partitions
    that the worker has lost are dropped, because their next owner restores them from the changelog.
    """

    partitions: frozenset[Partition]


class AbortedSendAction(StrEnum):
    """After an abort, what to do with the sends that no input record caused.

    These sends come from timers, web views and the like. Reprocessing the input does not
    repeat them.
    """

    REPEAT = "repeat"
    """Repeat the sends in the next transaction, because they were not committed.

    The sends come from timers, web views and the like, so reprocessing the input would not
    repeat them.
    """
    UNKNOWN = "unknown"
    """Fail the futures of the sends, because it is unknown whether they were committed.

    The worker cannot find out, because it has lost all partitions that the commit wrote.
    """


class DiscardUncommittedWork(Struct, frozen=True):
    """Asks the engine to discard uncommitted writes, caches and buffers after an abort.

    The agents restart under ``attempt_id``. Work from any other attempt is then rejected.
    """

    attempt_id: AttemptId
    sends: AbortedSendAction = AbortedSendAction.REPEAT


class RewindConsumer(Struct, frozen=True):
    """Asks the engine to seek the consumer to these offsets, for example after an abort."""

    offsets: Mapping[Partition, Offset]


class DropLostPartitions(Struct, frozen=True):
    """Asks the engine to close the stores of lost partitions, and to drop their buffered data.

    When the engine receives this request, record delivery is paused and no record is in
    flight. ``attempt_id`` identifies the next attempt to commit. All further work on the
    remaining partitions belongs to that attempt.
    """

    partitions: frozenset[Partition]
    attempt_id: AttemptId


class FinishRevoke(Struct, frozen=True):
    """Asks the engine to return from the consumer's revoke callback.

    The consumer group can then assign the partitions to other workers.
    """


class ReplaceProducer(Struct, frozen=True):
    """Asks the engine to create a new producer with the same transactional id.

    This fences the old producer and ends its open transaction. The engine reports
    ``ProducerReady``.
    """


class ReadCommitMarkers(Struct, frozen=True):
    """Asks the engine to read the committed offsets and their metadata (commit markers).

    The engine reports the result as ``CommitMarkersRead``. If an open transaction may still
    change the offsets, the read waits for that transaction to end. If the wait times out, the
    engine reports ``CommitMarkerReadBlocked`` instead.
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
    """Asks the engine to shut the worker down normally.

    All work is either committed, or left for the next owners of the partitions.
    """


class FailWorker(Struct, frozen=True):
    """Asks the engine to exit the process with ``exit_code``, without any further commit."""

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
"""The engine actions (effects) that make up a commit, in the order in which they occur."""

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
"""The engine actions (effects) that abort a transaction or determine its outcome."""

HandoverStep = (
    BeginPartitionTakeover
    | CancelTakeover
    | DropLostPartitions
    | FinishRevoke
    | ReplaceIncarnation
    | StopWorker
    | FailWorker
)
"""The engine actions (effects) that carry out a rebalance or a shutdown."""

EpochEffect = CommitStep | AbortStep | HandoverStep
"""Any action (effect) that ``CommitStateMachine.handle`` can ask the engine to perform."""
