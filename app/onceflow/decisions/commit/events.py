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
    from onceflow.decisions.commit.marker import CommittedOffset, MarkerWatermark


class CommitReason(StrEnum):
    """The reason why an epoch ends."""

    INTERVAL = "interval"
    RECORDS = "records"
    BYTES = "bytes"
    ISOLATION = "isolation"
    """A suspect record is next, or was just processed in isolation."""


class SendFailure(StrEnum):
    """The consequence of a failed produce, flush or offset send for the transaction."""

    ABORTABLE = "abortable"
    """The transaction must be aborted; the producer remains usable."""
    BLAMED = "blamed"
    """The transaction must be aborted. ``FailurePolicy`` knows which records may be at fault."""
    FATAL = "fatal"
    """The producer cannot be used any more: fenced, or a fatal error of the client."""


class SinkRowPresence(StrEnum):
    """Whether an epoch has rows for two-phase participants."""

    NONE = "none"
    SOME = "some"


class PrepareFailure(StrEnum):
    """The reason why PREPARE failed. In each case, a sink may still hold a prepared transaction."""

    UNAVAILABLE = "unavailable"
    """A participant is unavailable or full, or its response was lost. The epoch is retried."""
    ROWS = "rows"
    """The sink rejected rows; ``FailurePolicy`` knows which record produced them."""
    SUPERSEDED = "superseded"
    """Another worker took over and fenced this incarnation in the sink.

    This incarnation can never prepare again.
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
    """The drain timeout of a revocation or shutdown expired: abort the undecided epoch.

    There is still time to release the partitions. Ignored if no revocation or shutdown is pending.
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

    The same two timeouts apply as for a revocation.
    """


# Taking over.


class StartPosition(Struct, frozen=True):
    """The offset and state at which this worker starts a newly assigned partition.

    The worker's first transaction on the partition commits this position.
    """

    offset: Offset
    attempts: int = 0
    watermark: MarkerWatermark | None = None
    """The partition's watermark at its last commit."""
    is_new: bool = False
    """Whether the partition has no commit marker, and so starts at its task's watermark."""
    last_owner: Incarnation | None = None
    """The incarnation that wrote the commit marker. Partitions of one task share it."""
    is_first: bool = False
    """Whether the group has never committed an offset for the partition."""


class TakeoverCompleted(Struct, frozen=True):
    """The takeover has fenced previous owners, chosen start offsets and restored the stores.

    ``assignment`` comes from ``BeginTakeover``. The event is ignored if that assignment is
    outdated.
    """

    assignment: int
    starts: Mapping[Partition, StartPosition]


# The open epoch.


class CommitDue(Struct, frozen=True):
    """The epoch has reached its time or size limit. Ignored if it is already ending."""

    reason: CommitReason


class IsolatedAttemptDue(Struct, frozen=True):
    """The first uncommitted record of ``partition`` is about to be processed alone.

    The event ends the epoch, like ``CommitDue``. That epoch's commit marker counts the coming
    attempt. The record may be delivered only after this commit.
    """

    partition: Partition


class GateDrained(EpochScopedEvent, frozen=True):
    """Every yielded record is done, and all readers of a partition are at the same offset.

    Args:
        offsets: the next record to read, for every claimed partition.
        has_effects: sends, table writes or outbox entries exist even if no offset moved.
        is_backup_due: it is time to refresh the offset backup; see ``marker``.
    """

    offsets: Mapping[Partition, Offset]
    has_effects: bool
    is_backup_due: bool = False


class DrainTimedOut(EpochScopedEvent, frozen=True):
    """The drain timed out and no single record caused it: abort the epoch and reprocess."""


class RecordFailed(Struct, frozen=True):
    """A record failed or timed out, and ``FailurePolicy`` has chosen the reaction.

    The attempt is aborted in any case: effects of the failed record must not be committed.

    Args:
        attempt_id: the attempt in which it was processed; if that is an older one, the event is
            dropped.
        reopen_after_s: how long to wait before reprocessing.
        stop_message: None to reprocess; otherwise the worker exits with it (``on_error="stop"``).
    """

    attempt_id: AttemptId
    reopen_after_s: float = 0.0
    stop_message: str | None = None


# The end of an epoch.


class EpochSealed(EpochScopedEvent, frozen=True):
    """The epoch's changelog records and per-commit outputs were handed to the producer.

    ``watermarks`` holds the current watermark of each partition that has one.
    """

    rows: SinkRowPresence = SinkRowPresence.NONE
    watermarks: Mapping[Partition, MarkerWatermark] = field(
        default_factory=dict["Partition", "MarkerWatermark"]
    )


class BranchPrepared(EpochScopedEvent, frozen=True):
    """Every two-phase sink has durably prepared the epoch's transaction."""


class PrepareFailed(EpochScopedEvent, frozen=True):
    """A participant did not prepare; others may have."""

    kind: PrepareFailure
    message: str = ""


class BranchesTimedOut(EpochScopedEvent, frozen=True):
    """Earlier sink transactions did not end within the timeout of ``AwaitBranches``."""


class BranchFinished(Struct, frozen=True):
    """Every two-phase sink has committed the epoch's prepared transaction."""

    commit_epoch: CommitEpoch


class BranchRolledBack(Struct, frozen=True):
    """No sink holds a prepared transaction of this worker up to this epoch any more."""

    commit_epoch: CommitEpoch


class BranchMissing(Struct, frozen=True):
    """A sink no longer has the prepared transaction of an epoch that Kafka committed.

    The sink lost the transaction, or somebody rolled it back.
    """

    commit_epoch: CommitEpoch
    message: str


class SendFailed(EpochScopedEvent, frozen=True):
    """A produce, flush or offset send failed, or the commit was rejected. Nothing was committed.

    ``stop_message``: if set, exit with it after the abort, because a record was rejected.
    """

    kind: SendFailure
    stop_message: str | None = None


class OffsetsRejected(EpochScopedEvent, frozen=True):
    """The group rejected the offsets because our membership is outdated. A rebalance follows."""


class TransactionEnded(EpochScopedEvent, frozen=True):
    """``CommitTransaction`` returned.

    ``is_producer_unusable``: the call took over a second, or the client retried or saw transport
    errors; the producer must be replaced even though the call returned. Ignored for an unknown
    outcome.
    """

    outcome: CommitOutcome
    is_producer_unusable: bool = False


class EpochApplied(EpochScopedEvent, frozen=True):
    """The epoch is written to the local stores."""


class AbortCompleted(EpochScopedEvent, frozen=True):
    """``AbortTransaction`` returned. The producer is also unusable if the abort failed or its
    outcome is unknown.
    """

    is_producer_unusable: bool = False


class ProducerReady(Struct, frozen=True):
    """The producer was replaced under the same transactional id, which fenced the old one."""


class MarkersRead(Struct, frozen=True):
    """Stable offsets and markers of the partitions that ``ReadMarkers`` named."""

    markers: Mapping[Partition, CommittedOffset]


class MarkersPending(Struct, frozen=True):
    """An open transaction blocks the stable read that ``ReadMarkers`` requested."""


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
    | IsolatedAttemptDue
    | GateDrained
    | DrainTimedOut
    | RecordFailed
    | EpochSealed
    | BranchPrepared
    | PrepareFailed
    | BranchesTimedOut
    | BranchFinished
    | BranchRolledBack
    | BranchMissing
    | SendFailed
    | OffsetsRejected
    | TransactionEnded
    | EpochApplied
    | AbortCompleted
    | ProducerReady
    | MarkersRead
    | MarkersPending
    | IncarnationReplaced
)
"""Events that ``CommitStateMachine.handle`` takes."""
