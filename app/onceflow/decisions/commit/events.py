"""The input of ``commit_epoch.CommitEpochs``: what can happen to a worker's commit epochs.

Results of effects name their commit epoch, and reports about records the stamp of their attempt.
The machine drops those of an older epoch or attempt, so the engine need not know whether a report
still matters. Values only; must never import anything that acts.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum
from typing import TYPE_CHECKING

from msgspec import Struct, field

from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition, Stamp

if TYPE_CHECKING:
    from onceflow.decisions.commit.marker import CommittedOffset, MarkerClock


class CommitReason(StrEnum):
    """Why an epoch ends."""

    INTERVAL = "interval"
    RECORDS = "records"
    BYTES = "bytes"
    ISOLATION = "isolation"
    """A suspect record comes next, or was just processed alone."""


class SendFailure(StrEnum):
    """What a failed produce, flush or send of offsets means for the transaction."""

    ABORTABLE = "abortable"
    """The transaction must be aborted; the producer can go on."""
    BLAMED = "blamed"
    """The same; ``failures.FailurePolicy`` knows which records may be to blame."""
    FATAL = "fatal"
    """The producer cannot be used any more: fenced, or a fatal error of the client."""


class SinkRows(StrEnum):
    """Whether an epoch has rows for two-phase participants."""

    NONE = "none"
    SOME = "some"


class PrepareFailure(StrEnum):
    """Why an epoch could not be prepared; in each case its branch may exist somewhere."""

    UNAVAILABLE = "unavailable"
    """A participant does not answer, has no room, or its answer is unknown: abort, try again."""
    ROWS = "rows"
    """Rows were refused; ``failures.FailurePolicy`` knows which record is to blame."""
    SUPERSEDED = "superseded"
    """The marker row was raised: another worker took over from this incarnation, which can never
    prepare again."""


class Outcome(StrEnum):
    """What is known of a transaction after ``CommitTransaction``."""

    COMMITTED = "committed"
    NOT_COMMITTED = "not_committed"
    """Certain: the client says that the transaction must be aborted."""
    UNKNOWN = "unknown"
    """Timed out, fenced or fatal: only the marker shows the outcome, after a fence."""


class OfEpoch(Struct, frozen=True):
    """A report about one commit epoch. It is dropped if a later one has begun."""

    commit_epoch: CommitEpoch


# From the consumer group.


class Assigned(Struct, frozen=True):
    """The group gave us more partitions; may be empty.

    ``membership`` is the number of the group metadata that the engine took in this very callback;
    it grows each time. ``CommitTransaction`` names the number whose metadata to send offsets with.
    """

    partitions: frozenset[Partition]
    membership: int


class RevokeRequested(Struct, frozen=True):
    """The group wants partitions back and waits for ``FinishRevoke`` in the callback.

    One at a time: the callback blocks, so the next comes after ``FinishRevoke``.
    """

    partitions: frozenset[Partition]


class DepartureDue(Struct, frozen=True):
    """The time limit of a revoke or stop passed: abort what is not decided yet.

    Some time is left to release the partitions. Harmless when revoke and stop are over.
    """


class RevokeTimedOut(Struct, frozen=True):
    """The time for the release passed too: hand over unreleased. Harmless when both are over."""


class Lost(Struct, frozen=True):
    """Partitions were taken away at once: another worker may own them already."""

    partitions: frozenset[Partition]


# From the process.


class StopRequested(Struct, frozen=True):
    """Drain, commit, release everything, stop. The same two events limit its time."""


# Taking over.


class Start(Struct, frozen=True):
    """Where a partition begins: decided once, with its claim."""

    offset: Offset
    attempts: int = 0
    clock: MarkerClock | None = None
    """The partition's event time at its last commit."""
    is_new: bool = False
    """Whether the partition has no marker: its event time begins at that of its task."""
    last_owner: Incarnation | None = None
    """The writer of the marker. Partitions that one task had together have the same."""
    is_first: bool = False
    """Whether the group has never committed an offset for the partition."""


class TakenOver(Struct, frozen=True):
    """``takeover.Takeover`` finished: fenced, offsets decided, stores restored.

    ``assignment`` is that of ``BeginTakeover``; the event is dropped if it is an older one.
    """

    assignment: int
    starts: Mapping[Partition, Start]


# The open epoch.


class CommitDue(Struct, frozen=True):
    """The epoch is long, large or old enough. Harmless when it is ending already."""

    reason: CommitReason


class NoteAttempt(Struct, frozen=True):
    """A single-record attempt at the first uncommitted record of ``partition`` is about to begin.

    Ends the epoch like ``CommitDue``; its marker counts the attempt. Only then may the record be
    yielded.
    """

    partition: Partition


class Drained(OfEpoch, frozen=True):
    """Every yielded record is done, and all readers of a partition stand at the same record.

    Args:
        offsets: the next record to read, for every claimed partition.
        has_effects: sends, table writes or outbox entries exist even if no offset moved.
        is_look_due: it is time to check which partitions rest; see ``marker``.
    """

    offsets: Mapping[Partition, Offset]
    has_effects: bool
    is_look_due: bool = False


class DrainTimedOut(OfEpoch, frozen=True):
    """The gate is closed for too long, and no record is to blame: abort and replay."""


class RecordFailed(Struct, frozen=True):
    """A record failed or took too long; ``failures.FailurePolicy`` has decided what follows.

    The attempt is aborted in any case: effects of the failed record must not be committed.

    Args:
        stamp: the attempt in which it was processed; if that is an older one, the event is dropped.
        reopen_after_s: how long to wait before the replay.
        stop_message: None to replay; else the worker leaves with it (``on_error="stop"``).
    """

    stamp: Stamp
    reopen_after_s: float = 0.0
    stop_message: str | None = None


# The end of an epoch.


class Sealed(OfEpoch, frozen=True):
    """Table writes collected, changelog and per-commit outputs handed to the producer.

    ``clocks``: the present event time of partitions, where it is known.
    """

    rows: SinkRows = SinkRows.NONE
    clocks: Mapping[Partition, MarkerClock] = field(
        default_factory=dict["Partition", "MarkerClock"]
    )


class Prepared(OfEpoch, frozen=True):
    """Every participant holds the epoch's branch, durably."""


class PrepareFailed(OfEpoch, frozen=True):
    """A participant did not prepare; others may have."""

    kind: PrepareFailure
    message: str = ""


class BranchesTimedOut(OfEpoch, frozen=True):
    """Earlier branches were not gone within the bound of ``AwaitBranches``."""


class BranchFinished(Struct, frozen=True):
    """Every participant shows the rows of a committed epoch."""

    commit_epoch: CommitEpoch


class BranchRolledBack(Struct, frozen=True):
    """No participant lists a branch of ours up to this number any more."""

    commit_epoch: CommitEpoch


class BranchMissing(Struct, frozen=True):
    """A participant lost the branch of a committed epoch, or somebody rolled it back."""

    commit_epoch: CommitEpoch
    message: str


class SendFailed(OfEpoch, frozen=True):
    """A produce, flush or send of offsets failed, or the commit was refused: it did not happen.

    ``stop_message``: leave the process with it after the abort, because a record was refused.
    """

    kind: SendFailure
    stop_message: str | None = None


class OffsetsRefused(OfEpoch, frozen=True):
    """The group refused the offsets: our membership is out of date; news of it is on the way."""


class TransactionEnded(OfEpoch, frozen=True):
    """``CommitTransaction`` returned.

    ``spent``: it took over a second, or the client retried or saw transport errors; the producer
    must be replaced even though the call returned. Ignored for an unknown outcome.
    """

    outcome: Outcome
    spent: bool = False


class Applied(OfEpoch, frozen=True):
    """The epoch is written to the local stores."""


class Aborted(OfEpoch, frozen=True):
    """``AbortTransaction`` returned. ``spent`` also if it failed or its outcome is unknown."""

    spent: bool = False


class ProducerReady(Struct, frozen=True):
    """The producer was replaced under the same transactional id, which fenced the old one."""


class MarkersRead(Struct, frozen=True):
    """Stable offsets and markers of the partitions that ``ReadMarkers`` named."""

    markers: Mapping[Partition, CommittedOffset]


class MarkersPending(Struct, frozen=True):
    """An open transaction holds back the offsets that ``ReadMarkers`` named."""


class IncarnationReplaced(Struct, frozen=True):
    """The worker is this new incarnation, and its producers are ready."""

    incarnation: Incarnation


EpochEvent = (
    Assigned
    | RevokeRequested
    | DepartureDue
    | RevokeTimedOut
    | Lost
    | StopRequested
    | TakenOver
    | CommitDue
    | NoteAttempt
    | Drained
    | DrainTimedOut
    | RecordFailed
    | Sealed
    | Prepared
    | PrepareFailed
    | BranchesTimedOut
    | BranchFinished
    | BranchRolledBack
    | BranchMissing
    | SendFailed
    | OffsetsRefused
    | TransactionEnded
    | Applied
    | Aborted
    | ProducerReady
    | MarkersRead
    | MarkersPending
    | IncarnationReplaced
)
"""Events that ``CommitEpochs.handle`` takes."""
