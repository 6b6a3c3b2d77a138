"""Events that the engine reports to the commit state machine.

Results of effects name their commit epoch, and reports about records name their attempt id.
The machine drops those of an older epoch or attempt, so the engine need not know whether a report
still matters. Values only; must never import anything that acts.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct, field

from onceflow.ids import AttemptId, CommitEpoch, Incarnation, Offset, Partition

if TYPE_CHECKING:
    from onceflow.decisions.commit.commit_marker import CommittedOffset, MarkerWatermark


class CommitReason(StrEnum):
    """The reason why an epoch ends."""

    INTERVAL = "interval"
    RECORDS = "records"
    BYTES = "bytes"
    ISOLATION = "isolation"
    """A record that may cause failures needs an epoch of its own.

    An epoch ends both before and after such a record.
    """


class SendFailureKind(StrEnum):
    """How a failed produce, flush or offset send affects the Kafka transaction."""

    ABORTABLE = "abortable"
    """The transaction must be aborted; the producer remains usable."""
    BLAMED = "blamed"
    """The transaction must be aborted. ``FailurePolicy`` knows which records may be at fault."""
    FATAL = "fatal"
    """The producer cannot be used any more: fenced, or a fatal error of the client."""


class SinkRowPresence(StrEnum):
    """Whether an epoch has written rows to two-phase-commit sinks."""

    NONE = "none"
    SOME = "some"


class SinkPrepareFailureKind(StrEnum):
    """The reason why PREPARE failed. In each case, a sink may still hold a prepared transaction."""

    UNAVAILABLE = "unavailable"
    """A sink is unavailable or full, or its response was lost. The epoch is retried."""
    ROWS = "rows"
    """The sink rejected rows; ``FailurePolicy`` knows which record produced them."""
    SUPERSEDED = "superseded"
    """Another worker took over the partitions, and fenced this worker in the sink.

    This worker instance (incarnation) can never prepare a transaction again.
    """


class CommitOutcome(StrEnum):
    """The outcome of ``CommitTransaction``, as far as the worker knows it."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    """Certainly not committed: the client reported that the transaction must be aborted."""
    UNKNOWN = "unknown"
    """The commit timed out, was fenced or hit a fatal error.

    To learn the outcome, the worker must fence its producer and then read the commit markers.
    """


class EpochScopedEvent(Struct, frozen=True):
    """Base class of the events about one epoch, which are ignored once a later one begins."""

    commit_epoch: CommitEpoch


# From the consumer group.


class PartitionsAssigned(Struct, frozen=True):
    """The consumer group assigned additional partitions, possibly none, to this worker.

    ``membership`` is the sequence number of the group metadata that the engine captured in this
    callback. ``CommitTransaction`` uses it to select the metadata that is sent with the offsets.
    """

    partitions: frozenset[Partition]
    membership: int


class RevokeRequested(Struct, frozen=True):
    """The consumer group is revoking partitions; its callback waits for ``FinishRevoke``.

    The callback blocks, so only one revocation is in progress at a time.
    """

    partitions: frozenset[Partition]


class HandoverDrainTimedOut(Struct, frozen=True):
    """Finishing the in-flight records took too long during a revocation or shutdown.

    The epoch is aborted if its commit has not been sent yet. That leaves time to release the
    partitions. The event is ignored if no revocation or shutdown is pending.
    """


class RevokeTimedOut(Struct, frozen=True):
    """The final timeout of a revocation or shutdown expired.

    The worker hands its partitions over without committing a release. The event is ignored if no
    revocation or shutdown is pending.
    """


class PartitionsLost(Struct, frozen=True):
    """Partitions were lost without a revocation: another worker may own them already."""

    partitions: frozenset[Partition]


# From the process.


class StopRequested(Struct, frozen=True):
    """The worker should drain, commit, release all partitions and stop.

    As in a revocation, ``HandoverDrainTimedOut`` and ``RevokeTimedOut`` limit the time that this
    takes.
    """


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

    Such a partition starts at the watermark of its task.
    """
    last_owner: Incarnation | None = None
    """The worker instance that last committed an offset for the partition.

    All partitions of one task have the same last owner.
    """
    is_first: bool = False
    """Whether the group has never committed an offset for the partition."""


class TakeoverCompleted(Struct, frozen=True):
    """The takeover has fenced previous owners, chosen start offsets and restored the stores.

    ``assignment`` comes from ``BeginPartitionTakeover``. The event is ignored if that assignment is
    outdated.
    """

    assignment: int
    starts: Mapping[Partition, PartitionStartPosition]


# The open epoch.


class CommitDue(Struct, frozen=True):
    """The epoch has reached its time or size limit. Ignored if it is already ending."""

    reason: CommitReason


class SingleRecordAttemptDue(Struct, frozen=True):
    """A possible poison pill is about to be processed alone.

    The record is the first uncommitted record of ``partition``. The event ends the current epoch,
    as ``CommitDue`` does. That commit stores the coming attempt in the offset metadata, so that the
    attempt is counted even if the process crashes. The record may be delivered only after the
    commit.
    """

    partition: Partition


class RecordsDrained(EpochScopedEvent, frozen=True):
    """The agents have finished all records that were delivered to them.

    All readers of a partition are now at the same offset.

    Args:
        offsets: the next offset to read, for every partition that the worker owns.
        has_effects: whether the epoch has sends, table writes or outbox entries. It may have some
            even if no offset advanced.
        is_backup_due: whether it is time to refresh the offset backup (see the module ``marker``).
    """

    offsets: Mapping[Partition, Offset]
    has_effects: bool
    is_backup_due: bool = False


class DrainTimedOut(EpochScopedEvent, frozen=True):
    """Finishing the in-flight records took too long, and no single record is at fault.

    The epoch is aborted, and its records are processed again.
    """


class RecordFailed(Struct, frozen=True):
    """A record failed or timed out, and ``FailurePolicy`` has chosen the reaction.

    The attempt is aborted in any case: effects of the failed record must not be committed.

    Args:
        attempt_id: the attempt that processed the record. The event is ignored if that attempt is
            over.
        reopen_after_s: how long to wait before reprocessing.
        stop_message: the message with which the worker exits (``on_error="stop"``), or None to
            reprocess.
    """

    attempt_id: AttemptId
    reopen_after_s: float = 0.0
    stop_message: str | None = None


# The end of an epoch.


class EpochOutputsProduced(EpochScopedEvent, frozen=True):
    """The epoch's changelog records and per-commit outputs were handed to the producer.

    ``watermarks`` holds the current watermark of each partition that has one.
    """

    rows: SinkRowPresence = SinkRowPresence.NONE
    watermarks: Mapping[Partition, MarkerWatermark] = field(
        default_factory=dict["Partition", "MarkerWatermark"]
    )


class SinkTxnPrepared(EpochScopedEvent, frozen=True):
    """Every two-phase sink has durably prepared the epoch's transaction."""


class SinkPrepareFailed(EpochScopedEvent, frozen=True):
    """A two-phase sink failed to prepare its transaction. Other sinks may have prepared."""

    kind: SinkPrepareFailureKind
    message: str = ""


class EarlierSinkTxnsTimedOut(EpochScopedEvent, frozen=True):
    """Earlier sink transactions did not end within the timeout of ``AwaitEarlierSinkTxns``."""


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
    """A produce, flush or offset send failed, or the commit was rejected. Nothing was committed.

    ``stop_message``: if set, exit with it after the abort, because a record was rejected.
    """

    kind: SendFailureKind
    stop_message: str | None = None


class OffsetsRejected(EpochScopedEvent, frozen=True):
    """The group rejected the offsets because our membership is outdated. A rebalance follows."""


class TransactionEnded(EpochScopedEvent, frozen=True):
    """The call that commits the Kafka transaction has returned.

    ``is_producer_unusable`` means that the producer must be replaced. It is set if the call took
    over a second, or if the client retried or saw transport errors. It is ignored if the outcome is
    unknown, because the producer is then always replaced.
    """

    outcome: CommitOutcome
    is_producer_unusable: bool = False


class EpochWrittenToStores(EpochScopedEvent, frozen=True):
    """The epoch is written to the local stores."""


class AbortCompleted(EpochScopedEvent, frozen=True):
    """``AbortTransaction`` returned. The producer is also unusable if the abort failed or its
    outcome is unknown.
    """

    is_producer_unusable: bool = False


class ProducerReady(Struct, frozen=True):
    """The producer was replaced under the same transactional id, which fenced the old one."""


class CommitMarkersRead(Struct, frozen=True):
    """The committed offsets and their metadata that ``ReadCommitMarkers`` requested."""

    markers: Mapping[Partition, CommittedOffset]


class CommitMarkerReadBlocked(Struct, frozen=True):
    """An open transaction blocks the stable read that ``ReadCommitMarkers`` requested."""


class IncarnationReplaced(Struct, frozen=True):
    """The worker now runs as this new incarnation, and its producers are ready."""

    incarnation: Incarnation


EpochEvent = (
    PartitionsAssigned
    | RevokeRequested
    | HandoverDrainTimedOut
    | RevokeTimedOut
    | PartitionsLost
    | StopRequested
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
