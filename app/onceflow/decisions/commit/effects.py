"""The output of ``commit_epoch.CommitEpochs``: what a worker must do for its commit epochs.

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

from onceflow.ids import CommitEpoch, Offset, Partition, Stamp

if TYPE_CHECKING:
    from onceflow.decisions.commit.marker import Kept


class ForEpoch(Struct, frozen=True):
    """A step of one commit epoch."""

    commit_epoch: CommitEpoch


class BeginTakeover(Struct, frozen=True):
    """Run a ``takeover.Takeover`` for these partitions, after a wait. Reports ``TakenOver``.

    At most one runs, each with its own ``assignment``; its ``TakeoverFailed`` ends the worker. The
    wait follows a refused claim or a fence: news of the group is coming.
    """

    assignment: int
    partitions: frozenset[Partition]
    after_s: float = 0.0


class CancelTakeover(Struct, frozen=True):
    """Stop the last takeover and close its stores; it must report nothing after this."""


class BeginTransaction(ForEpoch, frozen=True):
    """Begin a transaction on the clean producer (a local call)."""


class OpenGate(Struct, frozen=True):
    """Let readers yield records, after a wait; ``CloseGate`` ends that wait too.

    From now on, actors and unread batches of the claimed partitions belong to ``stamp``: the gate
    is drained or everything was dropped, so nothing of an older stamp is left.
    """

    stamp: Stamp
    after_s: float = 0.0


class CloseGate(Struct, frozen=True):
    """Stop yielding between records, bring readers to one position, report ``Drained``.

    If the epoch is aborted instead, ``DropAttempt`` follows, and nothing is reported.
    """


class Seal(ForEpoch, frozen=True):
    """Collect the table writes, produce changelog and per-commit outputs. Reports ``Sealed``."""


class Prepare(ForEpoch, frozen=True):
    """Prepare the epoch's branch in *every* participant, side by side, even without rows for it.

    Given only when no branch of an earlier epoch or attempt of ours is left. Reports ``Prepared``
    once all are durable, else ``PrepareFailed``. An epoch that is aborted meanwhile needs no
    report; its ``RollBackBranch`` comes when its transaction is certainly over.
    """


class AwaitBranches(ForEpoch, frozen=True):
    """Start the time limit for these branches of ours, which must end before the epoch prepares.

    Reports ``BranchesTimedOut`` after ``AWAIT_BRANCHES_S_MAX``, with an alarm; this is harmless if
    the epoch went on.
    """

    branches: frozenset[CommitEpoch]


class FinishBranch(ForEpoch, frozen=True):
    """Kafka committed the epoch: commit its branch in every participant, retried for ever.

    Runs beside later epochs. Reports ``BranchFinished``, or ``BranchMissing`` when a participant
    neither lists the branch nor shows in its marker row that it was committed.
    """


class RollBackBranch(ForEpoch, frozen=True):
    """The epoch is certainly not committed: roll its branch back in every participant, for ever.

    Its PREPARE may have failed, or its outcome may be unknown, so that the branch may be missing or
    still be on its way. So list our own branches afterwards, and roll back every one up to this
    number. That is safe, because nothing of ours is prepared or finished meanwhile. Reports
    ``BranchRolledBack`` when none is listed.
    """


class PositionToCommit(Struct, frozen=True):
    """Offset and metadata of one partition in a transaction."""

    offset: Offset
    metadata: str
    kept: Kept | None = None
    """The record to write into the topic of positions; None if none is needed."""


class CommitTransaction(ForEpoch, frozen=True):
    """Send offsets and markers of *all* claimed partitions, flush, and commit: the decision.

    Offsets go first because their two requests then run while the records are on their way; nothing
    of either is visible before the commit. The first of the three that fails ends the job.

    ``membership`` names the group metadata taken in that ``Assigned`` callback. Never use newer
    metadata: with them the broker would accept offsets of partitions that another worker owns by
    now. Reports ``TransactionEnded``, ``OffsetsRefused`` or ``SendFailed``.
    """

    membership: int
    offsets: Mapping[Partition, PositionToCommit]


class AbortTransaction(ForEpoch, frozen=True):
    """Abort the open transaction. Reports ``Aborted``."""


class Apply(ForEpoch, frozen=True):
    """Write the rows of a committed epoch into the stores of ``partitions`` only.

    After that the futures of its sends resolve. Partitions that were lost meanwhile are not
    included: their rows are dropped, and their next owner restores them. Reports ``Applied``.
    """

    partitions: frozenset[Partition]


class SendsFate(StrEnum):
    """What becomes of sends without an input record in a dropped attempt."""

    REPEAT = "repeat"
    """They were not committed: the next attempt repeats them."""
    UNKNOWN = "unknown"
    """Their outcome stays unknown, because every partition was lost: their futures fail."""


class DropAttempt(Struct, frozen=True):
    """Drop the attempt's writes, decoded caches and buffers; restart the actors as ``stamp``.

    Work of any other stamp is refused from now on.
    """

    stamp: Stamp
    sends: SendsFate = SendsFate.REPEAT


class Rewind(Struct, frozen=True):
    """Set the consumer back: the next records of these partitions come from these offsets."""

    offsets: Mapping[Partition, Offset]


class ForgetPartitions(Struct, frozen=True):
    """Close the stores of partitions that this worker lost, and drop their buffers and writes.

    The gate is closed and drained or dropped. The others belong to ``stamp`` from now on.
    """

    partitions: frozenset[Partition]
    stamp: Stamp


class FinishRevoke(Struct, frozen=True):
    """Let the revoke callback return: the group may give the partitions away."""


class ReplaceProducer(Struct, frozen=True):
    """Destroy the producer, make one with the same transactional id. Reports ``ProducerReady``.

    Its ``init_transactions`` is the fence: it ends whatever the old one left open.
    """


class ReadMarkers(Struct, frozen=True):
    """Read offsets and markers, stable. Reports ``MarkersRead`` or ``MarkersPending``."""

    partitions: frozenset[Partition]


class LogFenced(Struct, frozen=True):
    """Log that markers show another owner of partitions that we had claimed."""

    message: str


class ReplaceIncarnation(Struct, frozen=True):
    """Continue as a new incarnation, with new producers. Reports ``IncarnationReplaced``.

    The old one has no partition, no open transaction and no call to a participant left.
    """


class Stop(Struct, frozen=True):
    """Close and leave: everything is committed, or left to the next owner."""


class Fail(Struct, frozen=True):
    """Leave the process with this exit code; commit nothing any more."""

    message: str
    exit_code: int


CommitStep = (
    CloseGate
    | Seal
    | Prepare
    | CommitTransaction
    | Apply
    | FinishBranch
    | BeginTransaction
    | OpenGate
)
"""Effects of a commit, in its order."""

AbortStep = (
    DropAttempt
    | AbortTransaction
    | AwaitBranches
    | RollBackBranch
    | ReplaceProducer
    | ReadMarkers
    | LogFenced
    | Rewind
)
"""Effects of an abort, or of finding out the outcome of a transaction."""

HandoverStep = (
    BeginTakeover
    | CancelTakeover
    | ForgetPartitions
    | FinishRevoke
    | ReplaceIncarnation
    | Stop
    | Fail
)
"""Effects when partitions come or go, or the worker ends."""

EpochEffect = CommitStep | AbortStep | HandoverStep
"""Effects that ``CommitEpochs.handle`` returns."""
