"""The events that the engine reports to the commit state machine.

An event about a transaction carries the transaction's number (commit epoch). An event about a
record carries the id of the processing attempt. The state machine uses these values to ignore
outdated events, so the engine need not filter them.

This module contains only data classes. It must never import anything with side effects.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct, field

from onceflow.ids import AttemptId, CommitEpoch, Incarnation, Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, MarkerWatermark


class CommitReason(StrEnum):
    """The reason why the worker ends its current transaction with a commit."""

    INTERVAL = "interval"
    RECORDS = "records"
    BYTES = "bytes"
    ISOLATION = "isolation"
    """The worker commits so that a possibly failing record gets a transaction to itself.

    It commits once before that record, and once after it.
    """


class SendFailureKind(StrEnum):
    """The effect on the Kafka transaction when producing, flushing or sending offsets fails."""

    ABORTABLE = "abortable"
    """The transaction must be aborted; the producer remains usable."""
    BLAMED = "blamed"
    """The send failed because of particular records, and the transaction must be aborted.

    ``FailurePolicy`` already knows which input records may be at fault.
    """
    FATAL = "fatal"
    """The producer can no longer be used, because it was fenced or had a fatal error."""


class SinkRowPresence(StrEnum):
    """Whether a transaction has written any rows to two-phase-commit sinks."""

    NONE = "none"
    SOME = "some"


class SinkPrepareFailureKind(StrEnum):
    """The reason why a two-phase sink failed to prepare a transaction.

    After any of these failures, a sink may still hold the transaction as prepared.
    """

    UNAVAILABLE = "unavailable"
    """A sink is unavailable or full, or its response was lost. The epoch is retried."""
    ROWS = "rows"
    """The sink rejected rows of the transaction.

    ``FailurePolicy`` already knows which input record produced these rows.
    """
    SUPERSEDED = "superseded"
    """Another worker took over the partitions, and fenced this worker in the sink.

    This worker instance (incarnation) can never prepare a transaction again.
    """


class CommitOutcome(StrEnum):
    """The outcome of ``CommitTransaction``, as far as the worker knows it."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    """The commit certainly failed: the Kafka client reported that the transaction must abort."""
    UNKNOWN = "unknown"
    """The commit may or may not have succeeded, after a timeout, fencing or a fatal error.

    To learn the outcome, the worker fences its producer and then reads the metadata of the
    committed offsets.
    """


class EpochScopedEvent(Struct, frozen=True):
    """Base class of the events that refer to one transaction by its number (epoch).

    Such an event is ignored once a later transaction has begun.
    """

    commit_epoch: CommitEpoch


# From the consumer group.


class PartitionsAssigned(Struct, frozen=True):
    """The consumer group has assigned additional partitions, possibly none, to this worker.

    To commit offsets in a transaction, the producer needs the consumer group metadata of this
    assignment. The engine keeps that metadata under a sequence number, ``membership``.
    """

    partitions: frozenset[Partition]
    membership: int


class RevokeRequested(Struct, frozen=True):
    """The consumer group is revoking partitions from this worker.

    The consumer's revoke callback blocks until the state machine returns ``FinishRevoke``. So only
    one revocation is in progress at a time.
    """

    partitions: frozenset[Partition]


class HandoverDrainTimedOut(Struct, frozen=True):
    """During a revocation or shutdown, the in-flight records did not finish in time.

    The state machine then aborts the transaction, unless the commit has already been sent.
    Aborting leaves enough time to release the partitions cleanly. The event is ignored if no
    revocation or shutdown is pending.
    """


class RevokeTimedOut(Struct, frozen=True):
    """A partition revocation or a shutdown has taken too long.

    Normally, the worker makes a last commit that marks its partitions as released. After this
    event, it abandons the partitions without that commit. The event is ignored if no
    revocation or shutdown is pending.
    """


class PartitionsLost(Struct, frozen=True):
    """Partitions were lost without a revocation: another worker may own them already."""

    partitions: frozenset[Partition]


# From the process.


class StopRequested(Struct, frozen=True):
    """The worker was asked to shut down gracefully.

    It finishes the records in flight, commits, and releases all partitions. The timeouts
    ``HandoverDrainTimedOut`` and ``RevokeTimedOut`` limit how long the shutdown takes.
    """


class StoreDamaged(Struct, frozen=True):
    """A state store is damaged, so the worker must restore its state in a new takeover."""


class RewindRequested(Struct, frozen=True):
    """The attempt must be aborted and its input fetched again, although nothing has failed."""

    attempt_id: AttemptId


# Taking over.


class PartitionStartPosition(Struct, frozen=True):
    """The offset and state at which this worker starts a newly assigned partition.

    The worker's first transaction on the partition commits this position.
    """

    offset: Offset
    attempts: int = 0
    watermark: MarkerWatermark | None = None
    """The partition's watermark at its last commit."""
    is_new: bool = False
    """Whether onceflow has never committed an offset for the partition.

    Commits by other consumers, such as plain Faust, do not count. A new partition starts with the
    watermark of its task (the co-partitioned partitions that are processed together).
    """
    last_owner: Incarnation | None = None
    """The worker instance that last committed an offset for the partition.

    Co-partitioned partitions are processed together, as one task, so they have the same last owner.
    """
    is_first: bool = False
    """Whether the group has never committed an offset for the partition."""


class TakeoverDeferred(Struct, frozen=True):
    """The takeover must be repeated without ``partitions``, which need a long restore first."""

    assignment: int
    partitions: frozenset[Partition]


class DeferredTakeoverDue(Struct, frozen=True):
    """Deferred partitions can be taken over. Those that were revoked meanwhile are ignored."""

    partitions: frozenset[Partition]


class TakeoverCompleted(Struct, frozen=True):
    """The worker is ready to make its first commit on newly assigned partitions.

    It has fenced the previous owners, chosen the start offsets and restored the state stores. The
    event is ignored if ``assignment`` is no longer the current assignment's number.
    """

    assignment: int
    starts: Mapping[Partition, PartitionStartPosition]


# The open epoch.


class CommitDue(Struct, frozen=True):
    """The current transaction has reached its time or size limit, and should be committed.

    The event is ignored if a commit or abort is already in progress.
    """

    reason: CommitReason


class SingleRecordAttemptDue(Struct, frozen=True):
    """The worker is about to process a suspected poison pill in a transaction of its own.

    The suspect is the first uncommitted record in ``partition``. It may crash the process,
    and a count in memory would then be lost. So the worker first increments the number of
    attempts, and commits that number.
    """

    partition: Partition


class RecordsDrained(EpochScopedEvent, frozen=True):
    """The agents have finished all records that were delivered to them.

    All agents that read a partition are now at the same offset.

    Args:
        offsets: the next offset to read, for every partition that the worker owns.
        has_effects: whether the transaction contains sends, table writes or outbox entries. This
            can be true even if no offset advanced.
        is_backup_due: whether it is time to copy the offsets to the offset backup topic (see
            ``offset_metadata_codec``).
        needs_all_offsets: whether the next commit must also write the unchanged offsets.
    """

    offsets: Mapping[Partition, Offset]
    has_effects: bool
    is_backup_due: bool = False
    needs_all_offsets: bool = False


class DrainTimedOut(EpochScopedEvent, frozen=True):
    """Finishing the in-flight records took too long, and no single record is at fault.

    The epoch is aborted, and its records are processed again.
    """


class RecordFailed(Struct, frozen=True):
    """An agent failed or timed out on a record, so the transaction must be aborted.

    The abort keeps the record's partial output from being committed. ``FailurePolicy`` has already
    chosen what happens next.

    Args:
        attempt_id: the processing attempt in which the record failed. The event is ignored if that
            attempt is over.
        reopen_after_s: how long to wait before reprocessing.
        stop_message: the message with which the worker exits (``on_error="stop"``), or None to
            reprocess.
    """

    attempt_id: AttemptId
    reopen_after_s: float = 0.0
    stop_message: str | None = None


# The end of an epoch.


class EpochOutputsProduced(EpochScopedEvent, frozen=True):
    """The last output of the transaction was passed to the Kafka producer.

    Most output is produced while records are processed. This event covers the output that
    waits until the commit: changelog records, and results that are emitted once per commit.
    ``watermarks`` holds the current watermark of each partition that has one; the others keep
    theirs. ``new_sort_states`` holds the partitions whose sort state has changed.
    """

    rows: SinkRowPresence = SinkRowPresence.NONE
    watermarks: Mapping[Partition, MarkerWatermark] = field(
        default_factory=dict["Partition", "MarkerWatermark"]
    )
    new_sort_states: frozenset[Partition] = frozenset()


class SinkTxnPrepared(EpochScopedEvent, frozen=True):
    """Every two-phase sink has durably prepared the epoch's transaction."""


class SinkPrepareFailed(EpochScopedEvent, frozen=True):
    """A two-phase sink failed to prepare its transaction. Other sinks may have prepared."""

    kind: SinkPrepareFailureKind
    message: str = ""


class EarlierSinkTxnsTimedOut(EpochScopedEvent, frozen=True):
    """The worker has waited too long for its earlier sink transactions to end.

    The current transaction cannot be prepared until they have ended, so it is aborted and
    retried after a backoff. The effect ``AwaitEarlierSinkTxns`` starts this timeout.
    """


class SinkTxnCommitted(Struct, frozen=True):
    """Every two-phase sink has committed the epoch's prepared transaction."""

    commit_epoch: CommitEpoch


class SinkTxnRolledBack(Struct, frozen=True):
    """The sinks have rolled back this worker's prepared transactions up to this epoch."""

    commit_epoch: CommitEpoch


class PreparedSinkTxnMissing(Struct, frozen=True):
    """A sink no longer has the prepared transaction of an epoch that Kafka committed.

    The sink lost the transaction, or somebody rolled it back.
    """

    commit_epoch: CommitEpoch
    message: str


class SendFailed(EpochScopedEvent, frozen=True):
    """A Kafka producer call failed, and the transaction was not committed.

    ``stop_message`` is set if a rejected record must stop the worker. The worker then aborts, and
    exits with that message.
    """

    kind: SendFailureKind
    stop_message: str | None = None


class OffsetsRejected(EpochScopedEvent, frozen=True):
    """The broker rejected the offsets, because this worker's group membership is outdated.

    A rebalance follows.
    """


class TransactionEnded(EpochScopedEvent, frozen=True):
    """The call that commits the Kafka transaction has returned.

    ``is_producer_unusable`` means that the producer must be replaced, even if the commit
    succeeded. The flag is set if the call took over a second, or if the client retried or saw
    transport errors. A duplicate of the commit request may then still be in flight, and could
    end the producer's next transaction halfway.

    If ``outcome`` is UNKNOWN, the producer is replaced regardless of the flag.
    """

    outcome: CommitOutcome
    is_producer_unusable: bool = False


class EpochWrittenToStores(EpochScopedEvent, frozen=True):
    """The table changes of a committed transaction are now in the local state stores."""


class AbortCompleted(EpochScopedEvent, frozen=True):
    """The call that aborts the Kafka transaction has returned.

    ``is_producer_unusable`` means that the producer must be replaced. The flag is always set if the
    abort failed or has an unknown outcome.
    """

    is_producer_unusable: bool = False


class ProducerReady(Struct, frozen=True):
    """A new producer with the same transactional id is ready, and has fenced the old producer."""


class CommitMarkersRead(Struct, frozen=True):
    """The committed offsets and their metadata that ``ReadCommitMarkers`` requested."""

    markers: Mapping[Partition, CommittedOffset]


class CommitMarkerReadBlocked(Struct, frozen=True):
    """The committed offsets cannot be read yet, because a transaction is still open.

    This event is a response to ``ReadCommitMarkers``.
    """


class IncarnationReplaced(Struct, frozen=True):
    """The worker now has a new instance id (incarnation), and its new producers are ready."""

    incarnation: Incarnation


EpochEvent = (
    PartitionsAssigned
    | RevokeRequested
    | HandoverDrainTimedOut
    | RevokeTimedOut
    | PartitionsLost
    | StopRequested
    | StoreDamaged
    | RewindRequested
    | TakeoverDeferred
    | DeferredTakeoverDue
    | TakeoverCompleted
    | CommitDue
    | SingleRecordAttemptDue
    | RecordsDrained
    | DrainTimedOut
    | RecordFailed
    | EpochOutputsProduced
    | SinkTxnPrepared
    | SinkPrepareFailed
    | EarlierSinkTxnsTimedOut
    | SinkTxnCommitted
    | SinkTxnRolledBack
    | PreparedSinkTxnMissing
    | SendFailed
    | OffsetsRejected
    | TransactionEnded
    | EpochWrittenToStores
    | AbortCompleted
    | ProducerReady
    | CommitMarkersRead
    | CommitMarkerReadBlocked
    | IncarnationReplaced
)
"""Events that ``CommitStateMachine.handle`` takes."""
