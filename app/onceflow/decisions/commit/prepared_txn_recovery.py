"""Commits or rolls back the prepared transactions that workers left in two-phase-commit sinks.

The module uses these terms:

- A *branch* is a prepared transaction in a sink, and a *participant* is a sink.
- An *incarnation* is one instance of a worker, and an *epoch* is one of its Kafka transactions.
- A *commit marker* is the metadata of a committed Kafka offset. It records the incarnation's last
  committed epoch that wrote to the sinks.
- A *marker row* is a row in a sink that stores an incarnation's last committed epoch.

``resolve_previous_sink_txns`` runs whenever a worker takes over partitions.
``resolve_orphaned_sink_txns`` is a periodic scan. Each function yields one request (effect) at a
time, and receives one event as the response. If sinks or brokers do not respond, the engine raises
an alert and retries indefinitely.

**Takeover.** If a branch's epoch appears in a commit marker, Kafka has committed that epoch.
Otherwise the epoch was either aborted, or is still committing. To prove an abort, the steps must
run in this order:

1. List the branches.
2. Fence the incarnation. Every transaction in flight is then committed or aborted.
3. Read the commit markers of all the app's partitions.
4. Commit or roll back only the branches that step 1 listed.

Previous owners are treated in two ways:

- An owner that released its partition cleanly may still be running. The takeover commits those of
  its branches that appear in a commit marker, and leaves the rest to that owner.
- Any other owner is also fenced in every sink, through its marker row, so that a PREPARE in flight
  fails. The branches are then listed again.

Finally, the marker rows are compared with Kafka. A row that is behind Kafka means that the sink has
lost commits, for example by a restore from backup. A row that is ahead means that Kafka has lost
commits.

**The periodic scan** finds three kinds of branch that no takeover checks:

- This worker's branches of aborted epochs, whose PREPARE reached the sink late.
- This worker's branch of the last committed epoch. It reappears if a sink is restored from a
  backup.
- Branches of incarnations that own no partition according to the commit markers. Such an
  incarnation released all partitions and died, or was taken over before its last PREPARE arrived.

An incarnation without partitions may still be running, and may take over a partition at any time.
So the scan fences it, lists its branches, and only then reads the commit markers again. If a marker
now shows the incarnation as an owner, the scan leaves its branches alone. Otherwise the fencing has
ended the Kafka transactions of these branches, so the uncommitted ones can be rolled back. Any
other order could lose rows of a running worker. The scan never commits the branches of other
incarnations, and never fences through marker rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import TypeVar, cast

from msgspec import Struct, field

from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    CommitMarker,
    CommittedOffset,
    PartitionReleaseState,
)
from onceflow.decisions.commit.retry_backoff import RetryBackoff
from onceflow.errors import invariant
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition

ResponseT = TypeVar("ResponseT", bound=Struct)


def check_response_type(event: object, kind: type[ResponseT]) -> ResponseT:
    """Check that the engine's response ``event`` has the expected type, and return the event."""
    invariant(
        isinstance(event, kind),
        "INV-TAKEOVER-2: a response must match the pending request",
        asked=kind,
        event=event,
    )
    return cast("ResponseT", event)


ParticipantBranch = tuple[str, BranchId]
"""The name of a two-phase sink, and the id of a prepared transaction in that sink."""


class TwoPhaseSinkPresence(Enum):
    """Whether an app has two-phase sinks."""

    NONE = auto()
    CONFIGURED = auto()


# Effects


class FenceIncarnations(Struct, frozen=True):
    """Asks the engine to fence the Kafka producers of these worker instances (incarnations).

    Each instance has two transactional ids: ``<app>.<incarnation>.0`` and
    ``<app>.<incarnation>.1``. The engine calls ``init_transactions`` for each id.
    """

    incarnations: frozenset[Incarnation]


class ListPreparedSinkTxns(Struct, frozen=True):
    """Asks the engine to list the sinks' prepared transactions, after ``after_s`` seconds.

    ``incarnations`` selects the worker instances; None selects all. The response is
    ``PreparedSinkTxnsListed``.
    """

    incarnations: frozenset[Incarnation] | None
    after_s: float = 0.0


class ReadAllCommitMarkers(Struct, frozen=True):
    """Asks the engine to read the committed offsets and metadata of *all* input partitions.

    The read waits for open transactions. The engine must complete all earlier requests first, so
    that the result is newer than any earlier fencing or listing of sink transactions. The response
    is ``AllCommitMarkersRead``.
    """


class CommitOrRollBackSinkTxns(Struct, frozen=True):
    """Asks the engine to commit or roll back prepared transactions in the two-phase sinks.

    The response is ``SinkTxnsCommittedOrRolledBack``.
    """

    commits: frozenset[ParticipantBranch]
    roll_backs: frozenset[ParticipantBranch]


class FenceIncarnationsInSinks(Struct, frozen=True):
    """Asks the engine to block these worker instances from preparing transactions in any sink.

    The engine marks each instance's marker row in the sinks as fenced. It does not retry, because a
    prepared transaction may hold a lock on that row.

    The response is ``IncarnationsFencedInSinks`` or ``SinkFenceRejected``.
    """

    incarnations: frozenset[Incarnation]


class ReadLastSinkCommits(Struct, frozen=True):
    """Asks the engine to read each given worker instance's last commit from every sink.

    The response is ``LastSinkCommitsRead``.
    """

    incarnations: frozenset[Incarnation]


class PreviousSinkTxnsResolved(Struct, frozen=True):
    """Reports that the sink transactions of the new partitions' previous owners are resolved.

    No prepared transaction affects these partitions anymore.

    ``settled`` has an entry for each previous owner that did not release its partitions, and is now
    fenced in the sinks. The value is the number of its last committed sink transaction, or 0.
    """

    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )


class SinkKafkaMismatchKind(Enum):
    """The ways in which a sink's commits can differ from Kafka's: it is behind, or it is ahead."""

    BEHIND = auto()
    """The sink lacks the rows of a transaction that Kafka has committed."""
    AHEAD = auto()
    """The sink has the rows of a transaction that Kafka has not committed."""


class SinkKafkaMismatchFound(Struct, frozen=True):
    """A two-phase sink and Kafka disagree about which epochs are committed.

    The worker records the mismatch permanently and exits with code 4.
    """

    message: str
    participant: str
    branch: BranchId
    """The latest transaction that Kafka has committed but the sink has not, or the reverse."""
    contradiction: SinkKafkaMismatchKind


class RemovedSinksStillNeeded(Struct, frozen=True):
    """Reports that a sink was removed from the application, but may hold a prepared transaction.

    This worker cannot finish that transaction, so it exits with code 2.
    """

    message: str


class OrphanedSinkTxnScanFinished(Struct, frozen=True):
    """The scan for orphaned sink transactions has finished.

    ``rolled_back`` is the number of prepared transactions that the scan rolled back.
    """

    rolled_back: int


BranchEffect = (
    FenceIncarnations
    | ListPreparedSinkTxns
    | ReadAllCommitMarkers
    | CommitOrRollBackSinkTxns
    | FenceIncarnationsInSinks
    | ReadLastSinkCommits
)
"""The requests that the recovery of prepared sink transactions sends to the engine.

`resolve_previous_sink_txns` and `resolve_orphaned_sink_txns` yield these requests.
"""


# Events


class IncarnationsFenced(Struct, frozen=True):
    """Response to ``FenceIncarnations``: the workers' open Kafka transactions have ended."""


class PreparedSinkTxnsListed(Struct, frozen=True):
    """The prepared sink transactions that ``ListPreparedSinkTxns`` found.

    Args:
        branches: all prepared transactions of the requested worker instances.
        dropped: the numbers of the sink transactions that this worker has aborted.
        committed: the number of this worker's last committed transaction that wrote to two-phase
            sinks.

    Only the periodic scan for orphaned transactions uses the last two fields. The engine copies
    both at the same moment from the worker's `SinkTxnTracker` (``CommitStateMachine.branch``),
    after it has queried the sinks.
    """

    branches: frozenset[ParticipantBranch]
    dropped: frozenset[CommitEpoch] = frozenset()
    committed: CommitEpoch = NO_COMMIT_EPOCH


class AllCommitMarkersRead(Struct, frozen=True):
    """The committed offsets and their metadata that ``ReadAllCommitMarkers`` requested."""

    markers: Mapping[Partition, CommittedOffset]


class SinkTxnsCommittedOrRolledBack(Struct, frozen=True):
    """The sinks have performed the commits and rollbacks of ``CommitOrRollBackSinkTxns``.

    ``missing`` holds the sink transactions that could not be committed. They were neither prepared
    nor already committed.
    """

    missing: frozenset[ParticipantBranch] = frozenset()


class IncarnationsFencedInSinks(Struct, frozen=True):
    """The requested worker instances are fenced, and can no longer prepare in any sink."""


class SinkFenceRejected(Struct, frozen=True):
    """A sink could not fence the worker instances named in ``FenceIncarnationsInSinks``.

    A prepared transaction may hold a lock that blocks the fencing. The sink's prepared transactions
    must therefore be listed before the next try.
    """


class LastSinkCommitsRead(Struct, frozen=True):
    """The response to ``ReadLastSinkCommits``: each worker instance's last commit in each sink.

    ``rows`` maps every configured sink and requested instance to a transaction number (epoch). The
    number is 0 if the instance never committed in that sink.
    """

    rows: Mapping[tuple[str, Incarnation], CommitEpoch]


BranchEvent = (
    IncarnationsFenced
    | PreparedSinkTxnsListed
    | AllCommitMarkersRead
    | SinkTxnsCommittedOrRolledBack
    | IncarnationsFencedInSinks
    | SinkFenceRejected
    | LastSinkCommitsRead
)
"""The engine's responses to requests (`BranchEffect`) during the recovery of sink transactions."""


def collect_committed_epochs(
    markers: Mapping[Partition, CommittedOffset],
) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Map each worker instance to its transactions that Kafka is known to have committed.

    The transaction numbers (epochs) come from the offset metadata in ``markers``. Only transactions
    that wrote to two-phase sinks are included.
    """
    named: dict[Incarnation, frozenset[CommitEpoch]] = {}
    for committed in markers.values():
        marker = committed.marker
        if marker is not None:
            before = named.get(marker.incarnation, frozenset[CommitEpoch]())
            named[marker.incarnation] = before | {marker.with_participants}
    return named


def is_committed_in_kafka(
    branch: ParticipantBranch, proven: Mapping[Incarnation, frozenset[CommitEpoch]]
) -> bool:
    """Return whether a prepared sink transaction belongs to a committed Kafka transaction.

    ``proven`` holds the committed transactions, as `collect_committed_epochs` returns them.
    """
    return branch[1].commit_epoch in proven.get(branch[1].incarnation, ())


def resolve_previous_sink_txns(
    own: Incarnation, acquired: Mapping[Partition, CommittedOffset]
) -> Generator[
    BranchEffect,
    object,
    PreviousSinkTxnsResolved | SinkKafkaMismatchFound | RemovedSinksStillNeeded | None,
]:
    """Commit or roll back the prepared sink transactions of previous partition owners.

    ``acquired`` holds the committed offsets of the new partitions. This worker may itself be a
    previous owner, and must have no open transaction.

    Returns:
        The result of the recovery, or None if ``acquired`` is outdated. After None, the takeover
        must begin again.
    """
    named, held = (
        frozenset(each.incarnation for each in extract_commit_markers(acquired)),
        find_owners_that_may_still_write(acquired),
    )
    if not named:
        return PreviousSinkTxnsResolved()
    held -= {own}
    proven, missing = collect_committed_epochs(acquired), frozenset[ParticipantBranch]()
    backoff, after_s, is_fenced = RetryBackoff(), 0.0, not held
    while True:
        found = check_response_type(
            (yield ListPreparedSinkTxns(named, after_s)), PreparedSinkTxnsListed
        ).branches
        after_s = 0.0
        # Absence proves no abort of an owner that released: it is alive, and decides itself.
        decidable = held | {own}
        listed = frozenset(
            at
            for at in found
            if at[1].incarnation in named
            and (is_committed_in_kafka(at, proven) or at[1].incarnation in decidable)
        )
        if listed:
            gone = yield from _commit_or_roll_back_sink_txns(own, acquired, listed, proven)
            if gone is None:
                return None
            missing |= gone
        elif is_fenced:
            break
        if is_fenced:
            continue
        # A branch that was prepared between the listing and the fence is still there: list again.
        event = yield FenceIncarnationsInSinks(held)
        if isinstance(event, SinkFenceRejected):
            backoff.on_two_phase_sink_failed()
            backoff.count_abort()
            after_s = backoff.take_delay()
        else:
            is_fenced = bool(check_response_type(event, IncarnationsFencedInSinks))
    invariant(
        is_fenced and not listed,
        "INV-2PC-4: no branch of a superseded incarnation may remain after recovery",
        listed=listed,
        unreleased=held,
    )
    rows = check_response_type((yield ReadLastSinkCommits(named)), LastSinkCommitsRead).rows
    last = {each: max(proven.get(each, ()), default=NO_COMMIT_EPOCH) for each in sorted(held)}
    return _find_sink_mismatch(
        extract_commit_markers(acquired), missing, last, rows
    ) or PreviousSinkTxnsResolved(last)


def _commit_or_roll_back_sink_txns(
    own: Incarnation,
    acquired: Mapping[Partition, CommittedOffset],
    listed: frozenset[ParticipantBranch],
    proven: dict[Incarnation, frozenset[CommitEpoch]],
) -> Generator[BranchEffect, object, frozenset[ParticipantBranch] | None]:
    """Commit each prepared sink transaction that Kafka committed, and roll back the others.

    Before a rollback, the function fences the transaction's worker and rereads the offset metadata.

    Args:
        own: this worker's instance id. This worker is never fenced.
        acquired: the committed offsets and metadata of the newly assigned partitions.
        listed: the prepared sink transactions to commit or roll back.
        proven: the transaction numbers that Kafka is known to have committed, by worker instance.
            The function adds any further commits that it finds.

    Returns:
        The transactions that had to be committed but no longer existed in their sinks. The result
        is None if the offsets or metadata in Kafka no longer match ``acquired``.
    """
    unproven = frozenset(
        at[1].incarnation for at in listed if not is_committed_in_kafka(at, proven)
    )
    fenced = unproven - {own}
    if fenced:
        check_response_type((yield FenceIncarnations(fenced)), IncarnationsFenced)
    if unproven:
        markers = check_response_type((yield ReadAllCommitMarkers()), AllCommitMarkersRead).markers
        if any(markers[partition] != at for partition, at in acquired.items()):
            return None
        for incarnation, epochs in collect_committed_epochs(markers).items():
            proven[incarnation] = proven.get(incarnation, frozenset[CommitEpoch]()) | epochs
    commits = frozenset(at for at in listed if is_committed_in_kafka(at, proven))
    roll_backs = listed - commits
    invariant(
        all(at[1].incarnation in fenced | {own} for at in roll_backs),
        "INV-2PC-3: a marker may be treated as absent only after its incarnation is fenced",
        roll_backs=roll_backs,
        fenced=fenced,
    )
    return check_response_type(
        (yield CommitOrRollBackSinkTxns(commits, roll_backs)), SinkTxnsCommittedOrRolledBack
    ).missing


def _find_sink_mismatch(
    markers: Sequence[CommitMarker],
    missing: frozenset[ParticipantBranch],
    last: Mapping[Incarnation, CommitEpoch],
    rows: Mapping[tuple[str, Incarnation], CommitEpoch],
) -> SinkKafkaMismatchFound | RemovedSinksStillNeeded | None:
    """Return the first disagreement between a sink and Kafka about commits, or None.

    The function also reports a removed sink that may still hold a prepared transaction.

    Args:
        markers: the offset metadata of the newly assigned partitions.
        missing: the prepared sink transactions that had to be committed but no longer existed.
        last: maps each previous owner that did not release its partitions to its last sink
            transaction, according to Kafka.
        rows: maps each sink and worker instance to the last committed transaction, according to the
            sink.
    """
    configured = frozenset(participant for participant, _ in rows)
    if (message := explain_missing_sinks(markers, configured)) is not None:
        return RemovedSinksStillNeeded(message)
    for participant, branch in sorted(missing):
        sink_epoch = rows.get((participant, branch.incarnation), NO_COMMIT_EPOCH)
        if sink_epoch < branch.commit_epoch:
            return _build_sink_behind_outcome(participant, branch, sink_epoch)
    newest = {m.incarnation: m for m in sorted(markers, key=lambda each: each.with_participants)}
    for (participant, incarnation), sink_epoch in sorted(rows.items()):
        marker = newest.get(incarnation)
        # Participants that were added to the app later had no part in the epoch, so they are not
        # behind.
        expected = NO_COMMIT_EPOCH
        if marker is not None and participant in marker.participants:
            expected = marker.with_participants
        if sink_epoch < expected:
            return _build_sink_behind_outcome(
                participant, BranchId(incarnation, expected), sink_epoch
            )
        if sink_epoch > last.get(incarnation, sink_epoch):
            return _build_sink_ahead_outcome(
                participant, BranchId(incarnation, sink_epoch), last[incarnation]
            )
    return None


def extract_commit_markers(offsets: Mapping[Partition, CommittedOffset]) -> list[CommitMarker]:
    return [found.marker for found in offsets.values() if found.marker is not None]


def explain_missing_sinks(
    markers: Iterable[CommitMarker], configured: AbstractSet[str]
) -> str | None:
    """Return an error message if a removed sink may hold a prepared transaction, else None.

    If there is an error, this worker must not commit. A commit would overwrite the offset metadata
    (``markers``), and only that metadata shows whether the prepared transaction must commit.
    """
    for marker in sorted(markers, key=lambda each: each.incarnation):
        gone = sorted(frozenset(marker.participants) - configured)
        # A removed sink is harmless if the owner finished its sink transactions before it left.
        if gone and marker.released is not PartitionReleaseState.RELEASED:
            return (
                f"worker {marker.incarnation} wrote to sinks that are no longer configured in this "
                f"application: {', '.join(gone)}. Its last transaction may still be in doubt in "
                "those sinks, and no worker would resolve it. No records were processed. Start the "
                "application with these sinks again, stop its workers one at a time, then remove "
                "the sinks."
            )
    return None


def _build_sink_behind_outcome(
    participant: str, expected: BranchId, sink_epoch: CommitEpoch
) -> SinkKafkaMismatchFound:
    message = (
        f"the sink {participant} is at epoch {sink_epoch} of worker {expected.incarnation}, but "
        f"Kafka committed epoch {expected.commit_epoch} and the sink has no prepared transaction "
        "for it, so committed rows are missing in the sink. The database was restored from a "
        "backup or failed over without its prepared transactions, or a prepared transaction was "
        "rolled back manually. Continuing would hide the loss. Stop all workers, compare the sink "
        "with the topics, and repair it manually. See app/docs/in-doubt.md."
    )
    return SinkKafkaMismatchFound(message, participant, expected, SinkKafkaMismatchKind.BEHIND)


def _build_sink_ahead_outcome(
    participant: str, sink_branch: BranchId, last: CommitEpoch
) -> SinkKafkaMismatchFound:
    message = (
        f"the sink {participant} is at epoch {sink_branch.commit_epoch} of worker "
        f"{sink_branch.incarnation}, but according to Kafka that worker's last epoch with sink "
        f"writes is {last}. Kafka lost commits, or the group's offsets were rewound. Continuing "
        "would write duplicate rows. Stop all workers, find out what happened to the group's "
        "offsets, compare the sink with the topics, and repair it manually. See "
        "app/docs/in-doubt.md."
    )
    return SinkKafkaMismatchFound(message, participant, sink_branch, SinkKafkaMismatchKind.AHEAD)


def resolve_orphaned_sink_txns(
    own: Incarnation,
) -> Generator[BranchEffect | OrphanedSinkTxnScanFinished, object]:
    """Commit or roll back the prepared sink transactions that no takeover would find.

    Workers run this scan periodically. It yields requests to the engine, and finally the number of
    rollbacks.
    """
    found = check_response_type((yield ListPreparedSinkTxns(None)), PreparedSinkTxnsListed)
    ours = [at for at in found.branches if at[1].incarnation == own]
    aborted = frozenset(at for at in ours if at[1].commit_epoch in found.dropped)
    # Our marker proves the epoch. A participant that was restored may show its branch again.
    proven = frozenset(at for at in ours if at[1].commit_epoch == found.committed)
    if aborted or proven:
        check_response_type(
            (yield CommitOrRollBackSinkTxns(proven, aborted)), SinkTxnsCommittedOrRolledBack
        )
    orphans = frozenset[ParticipantBranch]()
    others = frozenset(at[1].incarnation for at in found.branches) - {own}
    if others:
        others -= find_owners_that_may_still_write(
            check_response_type((yield ReadAllCommitMarkers()), AllCommitMarkersRead).markers
        )
    if others:
        check_response_type((yield FenceIncarnations(others)), IncarnationsFenced)
        branches = check_response_type(
            (yield ListPreparedSinkTxns(others)), PreparedSinkTxnsListed
        ).branches
        orphans = frozenset(at for at in branches if at[1].incarnation in others)
    if orphans:
        markers = check_response_type((yield ReadAllCommitMarkers()), AllCommitMarkersRead).markers
        owners, named = find_owners_that_may_still_write(markers), collect_committed_epochs(markers)
        orphans = frozenset(
            at
            for at in orphans
            if at[1].incarnation not in owners and not is_committed_in_kafka(at, named)
        )
    if orphans:
        check_response_type(
            (yield CommitOrRollBackSinkTxns(frozenset(), orphans)), SinkTxnsCommittedOrRolledBack
        )
    yield OrphanedSinkTxnScanFinished(len(aborted) + len(orphans))


def find_owners_that_may_still_write(
    markers: Mapping[Partition, CommittedOffset],
) -> frozenset[Incarnation]:
    """Return the worker instances that have not released their partitions, and may still write."""
    return frozenset(
        found.marker.incarnation
        for found in markers.values()
        if found.marker is not None and found.marker.released is PartitionReleaseState.HELD
    )
