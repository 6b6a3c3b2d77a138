"""Resolves the prepared transactions that workers left in two-phase-commit sinks.

In XA terms, such a transaction is a *branch*, and the sink is a *participant*. An *incarnation* is
one instance of a worker. A *commit marker* is the metadata of a committed Kafka offset. A *marker
row* is a row in the sink that stores an incarnation's last committed epoch.

``resolve_previous_sink_txns`` runs in each takeover of partitions. ``resolve_orphaned_sink_txns``
runs periodically. Both yield one effect at a time, and receive exactly one event as its response.
If sinks or brokers do not respond, the engine raises an alert and retries indefinitely.

**Takeover.** A commit marker names the last committed epoch that wrote to the sinks. If a marker
names the epoch of a branch, that epoch is committed. If no marker names it, the epoch may still be
committing. To prove an abort, the steps must run in this order:

1. List the branches.
2. Fence the incarnation. Every transaction in flight is then committed or aborted.
3. Read the markers of all the app's partitions.
4. Commit or roll back the branches that step 1 listed, and no others.

An owner that released its partition is still running. The takeover commits that owner's branches
only if a marker names them, and leaves the rest to the owner. An owner that did not release its
partition is also fenced in the marker row of every sink, so that a PREPARE in flight fails. The
branches are then listed again.

Finally, the marker rows are compared with Kafka. A row may be behind a committed epoch, or ahead of
all committed epochs. Either means that one side was restored from a backup or lost commits.

**The periodic scan** finds three kinds of branch that no takeover checks:

- Our own branches of aborted attempts, whose PREPARE arrived late.
- Our own branch of the last committed epoch. It reappears if a sink is restored from a backup.
- Branches of incarnations that no marker names as an owner. Such an incarnation released all
  partitions and died, or was taken over before its last PREPARE arrived.

Such an incarnation may still be running, and may claim a partition at any time. So the scan first
fences it, then lists its branches, and only then reads the markers again. Each listed branch was
prepared before this read. So either the fence ended its transaction, or the incarnation claimed a
partition in between. In the second case a marker names it as an owner, and it is left alone. Any
other order would lose rows of a running worker. Only takeovers commit the branches of other
incarnations or fence marker rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import TypeVar, cast

from msgspec import Struct, field

from onceflow.decisions.commit.commit_marker import (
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
    """Check that the response to an effect has the expected type, and return it."""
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
    """Effect: fence the Kafka producers of these worker incarnations.

    The engine calls ``init_transactions`` with both transactional ids of each incarnation:
    ``<app>.<incarnation>.0`` and ``.1``.
    """

    incarnations: frozenset[Incarnation]


class ListPreparedSinkTxns(Struct, frozen=True):
    """Effect: wait ``after_s``, then list prepared transactions in all two-phase sinks.

    ``incarnations`` selects the worker instances whose transactions are listed. None selects all
    instances. The response is ``PreparedSinkTxnsListed``.
    """

    incarnations: frozenset[Incarnation] | None
    after_s: float = 0.0


class ReadAllCommitMarkers(Struct, frozen=True):
    """Effect: read the committed offsets and their metadata for *all* input partitions.

    The read is stable, so it waits for open transactions. It must start only after all earlier
    effects have completed. Its result is then newer than the fencing and the list of prepared
    transactions. The response is ``AllCommitMarkersRead``.
    """


class CommitOrRollBackSinkTxns(Struct, frozen=True):
    """Effect: commit some prepared sink transactions, and roll others back.

    The response is ``SinkTxnsCommittedOrRolledBack``.
    """

    commits: frozenset[ParticipantBranch]
    roll_backs: frozenset[ParticipantBranch]


class FenceIncarnationsInSinks(Struct, frozen=True):
    """Effect: stop these worker instances from preparing transactions in any sink.

    Each two-phase sink has a bookkeeping row (marker row) per worker instance, and the fence is
    written to that row. The write is tried only once, because a prepared transaction may lock the
    row and has to be listed first. The response is ``IncarnationsFencedInSinks`` or
    ``SinkFenceRejected``.
    """

    incarnations: frozenset[Incarnation]


class ReadLastSinkCommits(Struct, frozen=True):
    """Effect: read the last epoch that each of these incarnations committed in each sink.

    The response is ``LastSinkCommitsRead``.
    """

    incarnations: frozenset[Incarnation]


class PreviousSinkTxnsResolved(Struct, frozen=True):
    """Result: the previous owners' prepared sink transactions are all resolved.

    This covers every transaction that affects the newly assigned partitions. ``settled`` lists the
    previous owners that did not release their partitions, and are now fenced in the sinks. It maps
    each owner to its last committed epoch that wrote to two-phase sinks, or to 0.
    """

    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )


class SinkKafkaMismatchKind(Enum):
    """Whether a sink's last committed epoch is behind or ahead of Kafka's."""

    BEHIND = auto()
    """The sink lacks the rows of an epoch that Kafka has committed."""
    AHEAD = auto()
    """The sink has the rows of an epoch that Kafka has not committed."""


class SinkKafkaMismatchFound(Struct, frozen=True):
    """A two-phase sink and Kafka disagree about which epochs are committed.

    The worker records the mismatch permanently and exits with code 4.
    """

    message: str
    participant: str
    branch: BranchId
    """The last epoch that is committed in only one of the two: the sink or Kafka."""
    contradiction: SinkKafkaMismatchKind


class RemovedSinksStillNeeded(Struct, frozen=True):
    """A previous owner wrote to sinks that are no longer configured.

    That owner did not stop cleanly, so the worker exits with code 2.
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
"""The effects that both `resolve_previous_sink_txns` and `resolve_orphaned_sink_txns` yield."""


# Events


class IncarnationsFenced(Struct, frozen=True):
    """Response to ``FenceIncarnations``: the workers' open Kafka transactions have ended."""


class PreparedSinkTxnsListed(Struct, frozen=True):
    """The prepared sink transactions that ``ListPreparedSinkTxns`` found.

    Only the periodic scan uses ``dropped`` and ``committed``. Both are copied from
    ``CommitStateMachine.branch`` at the same moment, after the sinks were listed.

    Args:
        branches: all prepared transactions of the requested incarnations.
        dropped: the epochs whose sink transactions this worker aborted.
        committed: this worker's last committed epoch that wrote to two-phase sinks.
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
    """The incarnations are fenced, so they can no longer prepare in any sink."""


class SinkFenceRejected(Struct, frozen=True):
    """``FenceIncarnationsInSinks`` failed in a sink.

    The sink's prepared transactions have to be listed before the next try.
    """


class LastSinkCommitsRead(Struct, frozen=True):
    """Response to ``ReadLastSinkCommits``: each worker's last commit in each sink.

    ``rows`` maps a sink and a worker instance to the last committed epoch. It has an entry for
    every configured sink and every requested instance. The epoch is 0 if the instance never
    committed in that sink.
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
"""The events that respond to a `BranchEffect`."""


def collect_committed_epochs(
    markers: Mapping[Partition, CommittedOffset],
) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Return each worker's epochs that Kafka's offset metadata shows as committed.

    The metadata of an offset (its commit marker) names one epoch: the worker's last committed epoch
    that wrote to two-phase sinks.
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
    """Return whether Kafka committed the epoch of a prepared sink transaction.

    ``proven`` is the result of `collect_committed_epochs`.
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

    The offset metadata (commit markers) in ``acquired`` names the previous owners. This worker may
    be one of them. This worker has no open transaction while the function runs.

    Returns:
        None if the commit markers changed in the meantime. The takeover must then begin again.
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
    """Commit the prepared sink transactions of committed epochs, and roll back the rest.

    Before a rollback, the transaction's incarnation is fenced and the commit markers are read
    again. The committed epochs that this read finds are added to ``proven``.

    Returns:
        the transactions that had to be committed but no longer existed. None if the markers of the
        acquired partitions have changed.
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
    """Check that each sink's last committed epoch agrees with Kafka's commit markers.

    Args:
        markers: the commit markers of the acquired partitions.
        missing: the prepared sink transactions that had disappeared when they were to be committed.
        last: the last epoch that Kafka committed, for each owner that did not release its
            partitions.
        rows: the last epoch that each sink committed, for each worker instance.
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
    """Return an error message if a previous owner wrote to sinks that are no longer configured.

    There is no error if the owner finished all its sink transactions and released the partition.
    Otherwise a prepared transaction may remain in a sink that no worker checks. Our first commit
    would then overwrite the commit marker that shows its outcome.
    """
    for marker in sorted(markers, key=lambda each: each.incarnation):
        gone = sorted(frozenset(marker.participants) - configured)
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
    """Commit or roll back orphaned sink transactions. Workers run this scan periodically.

    A prepared transaction is orphaned if no takeover of a partition would find it. The last effect
    reports the number of rollbacks.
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
    """Return the incarnations that did not release their partitions and may still write."""
    return frozenset(
        found.marker.incarnation
        for found in markers.values()
        if found.marker is not None and found.marker.released is PartitionReleaseState.HELD
    )
