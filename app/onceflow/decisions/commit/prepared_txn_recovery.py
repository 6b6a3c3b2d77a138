"""Commits or rolls back the prepared transactions that workers left in sinks.

A worker prepares a transaction in each two-phase-commit sink, commits in Kafka, and then
commits in the sinks. If the worker dies in between, the prepared transactions remain.
They must get the same outcome as the Kafka transaction.

The module uses these terms:

- A *participant* is a sink, and a *branch* is a prepared transaction in a sink.
- An *incarnation* is one instance of a worker, and an *epoch* is one of its Kafka
  transactions. Each branch belongs to one epoch of one incarnation.
- A *commit marker* is the metadata of a committed Kafka offset. It names the incarnation
  that committed the offset. It also names that incarnation's last committed epoch with
  sink writes.
- A *marker row* is a row in a sink that stores an incarnation's last committed epoch.

There are two entry points, and both are generators. Each yields one request (effect) at
a time, and receives one event as the response. If sinks or brokers do not respond, the
engine raises an alert and retries indefinitely.

**Takeover.** ``resolve_previous_sink_txns`` runs whenever a worker takes over partitions.

If a commit marker names a branch's epoch, Kafka has committed that epoch. Otherwise the
epoch may have been aborted, or it may still be committing. To distinguish these two
cases, the steps must run in this order:

1. List the branches of the partitions' previous owners.
2. In Kafka, fence each owner that has a branch with an unknown outcome. Fencing commits
   or aborts the owner's open Kafka transaction.
3. Read the commit markers of all the app's partitions.
4. Commit or roll back only the branches that step 1 listed.

What the takeover may do depends on how the previous owner lost the partition:

- An owner that released the partition cleanly may still be running. If a commit marker
  names a branch's epoch, the takeover commits the branch. It leaves the other branches
  to that owner.
- Any other owner may still have a PREPARE in flight. To make that PREPARE fail, the
  takeover also fences the owner in every sink, through the owner's marker row. The
  takeover then lists the branches again.

Finally, the takeover compares the marker rows with Kafka. If a row is behind Kafka, the
sink has lost commits, for example in a restore from backup. If a row is ahead, Kafka has
lost commits. `sink_commit_history` covers the commits that no marker names any more.

**Periodic scan.** ``resolve_orphaned_sink_txns`` finds three kinds of branch that no
takeover checks:

- A branch of an epoch that this worker aborted. It remains if the PREPARE reached the
  sink late.
- A branch of this worker's last committed epoch. It can reappear when a sink is restored
  from a backup.
- A branch of an incarnation that owns no partition, according to the commit markers.
  Either the incarnation released all its partitions and died, or its last PREPARE
  reached the sink after its partitions were taken over.

An incarnation without partitions may still be running, and may take over a partition at
any time. The scan must not roll back rows that such an incarnation goes on to commit.
So it works in this order:

1. Fence the incarnation in Kafka.
2. List its branches.
3. Read the commit markers again.
4. If the incarnation now owns a partition, leave its branches alone. Otherwise, roll back
   the branches that Kafka has not committed. This is safe, because step 1 ended their
   Kafka transactions.

The scan never commits the branches of other incarnations, and never fences through marker
rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import cast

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


def check_response_type[ResponseT: Struct](event: object, kind: type[ResponseT]) -> ResponseT:
    """Check that ``event`` is an instance of ``kind``, and return it with that type.

    The recovery logic yields a request, and the engine responds with an event. A response
    of the wrong type violates INV-TAKEOVER-2.
    """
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

    The read waits for open transactions to end. The response is ``AllCommitMarkersRead``.

    Recovery first fences a worker and lists the prepared transactions in the sinks. The
    offsets must be read after both steps, so the engine must complete all earlier requests
    before this one.
    """


class CommitOrRollBackSinkTxns(Struct, frozen=True):
    """Asks the engine to commit or roll back prepared transactions in the two-phase sinks.

    The response is ``SinkTxnsCommittedOrRolledBack``.
    """

    commits: frozenset[ParticipantBranch]
    roll_backs: frozenset[ParticipantBranch]


class FenceIncarnationsInSinks(Struct, frozen=True):
    """Asks the engine to block these worker instances from preparing transactions in any sink.

    The engine marks each instance's marker row in the sinks as fenced. The response is
    ``IncarnationsFencedInSinks`` or ``SinkFenceRejected``.

    The engine does not retry after a failure. A prepared transaction may hold a lock on the
    marker row, and every retry would fail until recovery has resolved that transaction.
    """

    incarnations: frozenset[Incarnation]


class ReadLastSinkCommits(Struct, frozen=True):
    """Asks the engine for the last transaction that each worker instance committed in each sink.

    Recovery compares the result with the commit markers in Kafka, to detect a sink that
    disagrees with Kafka. The response is ``LastSinkCommitsRead``.
    """

    incarnations: frozenset[Incarnation]


class PreviousSinkTxnsResolved(Struct, frozen=True):
    """Reports that no prepared sink transaction affects the new partitions anymore.

    The partitions' previous owners may have left transactions prepared in the sinks. These
    transactions have now been committed or rolled back. The exception is an owner that
    released its partitions: that owner does its own rollbacks.

    A previous owner that did not release its partitions is now fenced in the sinks.
    ``settled`` maps each such owner to the number of its last committed sink transaction, or
    to 0 if it has none.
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
"""A request to the engine during the recovery of prepared sink transactions.

`resolve_previous_sink_txns` and `resolve_orphaned_sink_txns` yield these requests.
"""


# Events


class IncarnationsFenced(Struct, frozen=True):
    """Response to ``FenceIncarnations``: the workers' open Kafka transactions have ended."""


class PreparedSinkTxnsListed(Struct, frozen=True):
    """The prepared sink transactions that ``ListPreparedSinkTxns`` found.

    The list may include this worker's own transactions. The fields ``dropped`` and
    ``committed`` say which of those to roll back, and which to commit. Only the periodic scan
    for orphaned transactions uses these two fields.

    The engine first queries the sinks. It then copies both fields at the same moment from the
    worker's `SinkTxnTracker` (``CommitStateMachine.branch``).

    Args:
        branches: all prepared transactions of the requested worker instances.
        dropped: the numbers of the sink transactions that this worker has aborted.
        committed: the number of this worker's last committed transaction that wrote to
            two-phase sinks.
    """

    branches: frozenset[ParticipantBranch]
    dropped: frozenset[CommitEpoch] = frozenset()
    committed: CommitEpoch = NO_COMMIT_EPOCH


class AllCommitMarkersRead(Struct, frozen=True):
    """The committed offsets and their metadata that ``ReadAllCommitMarkers`` requested.

    In the periodic scan, ``recorded`` holds the commits in the sink commit histories, read after
    the markers. A replica may hold one of them as prepared, although no marker names it any more.
    """

    markers: Mapping[Partition, CommittedOffset]
    recorded: frozenset[BranchId] = frozenset()


class SinkTxnsCommittedOrRolledBack(Struct, frozen=True):
    """The sinks have performed the commits and rollbacks of ``CommitOrRollBackSinkTxns``.

    ``missing`` holds the sink transactions that could not be committed. They were neither prepared
    nor already committed.
    """

    missing: frozenset[ParticipantBranch] = frozenset()


class IncarnationsFencedInSinks(Struct, frozen=True):
    """The event that the sinks have fenced the requested worker instances (incarnations).

    Those instances can no longer prepare a transaction in any sink.
    """


class SinkFenceRejected(Struct, frozen=True):
    """A sink could not fence the worker instances named in ``FenceIncarnationsInSinks``.

    A prepared transaction may hold a lock that blocks the fencing. The sink's prepared transactions
    must therefore be listed before the next try.
    """


class LastSinkCommitsRead(Struct, frozen=True):
    """The response to ``ReadLastSinkCommits``: each worker instance's last commit in each sink.

    ``rows`` maps (sink name, worker instance) to the number (epoch) of the last transaction
    that the instance committed in that sink. The number is 0 if there is no such transaction.
    Every configured sink has an entry for every requested instance.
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
    """Return each worker instance's committed transactions, according to ``markers``.

    The metadata of a committed offset names the worker instance that made the commit. It also
    holds a transaction number (epoch), which this function collects. The number identifies
    the instance's last commit that wrote to two-phase sinks. It is 0 if there was no such
    commit.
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
    """Commit or roll back the sink transactions that previous partition owners prepared.

    A previous owner may have stopped in the middle of a two-phase commit. Its prepared sink
    transaction is committed if the matching Kafka transaction committed, and is rolled back
    otherwise. An owner that released its partitions is left to do its own rollbacks.

    Args:
        own: This worker's instance id. This worker may itself be a previous owner. It must
            have no open transaction.
        acquired: The committed offsets of the newly assigned partitions.

    Returns:
        The result of the recovery, or None if the offsets in Kafka have changed since
        ``acquired`` was read. After None, the partition takeover must begin again.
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

    A transaction that is not in ``proven`` may still be committing in Kafka. So before any
    rollback, the function fences the worker that prepared the transaction, and reads the
    offset metadata again.

    Args:
        own: this worker's instance id. This worker is never fenced.
        acquired: the committed offsets and metadata of the newly assigned partitions.
        listed: the prepared sink transactions to commit or roll back.
        proven: the transaction numbers that Kafka is known to have committed, by worker
            instance. The function adds any further commits that it finds.

    Returns:
        The transactions that should have been committed, but were missing from their sinks.
        None if ``acquired`` turns out to be outdated; nothing is then committed or rolled
        back.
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
    """Check that the sinks and Kafka agree on which transactions were committed.

    Return the first problem found, or None. There are three kinds of problems:

    - A sink was removed from the application, but may still hold a prepared transaction.
    - A sink is behind: it lacks a transaction that Kafka has committed.
    - A sink is ahead: it has committed a transaction that Kafka has not.

    Args:
        markers: the offset metadata of the newly assigned partitions.
        missing: the prepared sink transactions that recovery tried to commit, but did not find.
        last: Kafka's view. For each previous owner that did not release its partitions, the last
            committed transaction that wrote to sinks.
        rows: the sinks' view. For each sink and worker instance, the last committed transaction.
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

    ``markers`` comes from the committed offset metadata, and names the sinks that earlier
    workers wrote to. ``configured`` names the sinks that the application has now.

    If a message is returned, this worker must not commit. A commit would overwrite the offset
    metadata, which is the only record of whether the prepared transaction must commit.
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
        "with the topics, and repair it manually. See 'onceflow docs in-doubt'."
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
        "'onceflow docs in-doubt'."
    )
    return SinkKafkaMismatchFound(message, participant, sink_branch, SinkKafkaMismatchKind.AHEAD)


def resolve_orphaned_sink_txns(
    own: Incarnation,
) -> Generator[BranchEffect | OrphanedSinkTxnScanFinished, object]:
    """Commit or roll back the prepared sink transactions that were left behind.

    A worker that takes over partitions resolves the transactions of their previous owners. This
    periodic scan finds the rest, such as an aborted transaction whose PREPARE reached the sink
    late. The module docstring lists the cases.

    The generator yields requests to the engine. Its last item reports the number of rollbacks.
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
        read = check_response_type((yield ReadAllCommitMarkers()), AllCommitMarkersRead)
        markers, orphans = (
            read.markers,
            frozenset(at for at in orphans if at[1] not in read.recorded),
        )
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
