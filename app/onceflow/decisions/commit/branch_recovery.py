"""Recovery of the prepared transactions (branches) that previous owners left in two-phase sinks
(participants). Takeovers and periodic scans both perform this recovery.

``resolve_branches`` and ``scan_branches`` yield effects, one at a time. Each effect gets exactly
one event as its response. If participants or brokers do not respond, the engine raises an alert and
retries indefinitely.

**Takeover.** A commit marker names the last committed epoch that wrote to participants. If that is
the epoch of a branch, the epoch is committed: *presence is proof*. The absence of such a marker
proves an abort only if the incarnation is fenced after the branch was listed, and the markers of
all the app's partitions are read after that: by then every transaction in flight is committed or
aborted. Hence the order list, fence, read, act, on the listed branches only. An owner that released
its partition is still running: only its proven branches are committed, and it handles the others
itself. An owner that did not release it is fenced in every participant's marker row, so that a
PREPARE in flight fails; then the branches are listed again.

Finally the marker rows are compared with Kafka. A row that is behind a committed epoch, or ahead of
all of them, means that one side was restored from a backup or lost commits.

**The scan** finds three kinds of branch that no takeover checks: our own branches of aborted
attempts, whose PREPARE arrived late; our own branch of the last committed epoch, which reappears
after a participant was restored from a backup; and branches of incarnations that no marker names as
an owner, because they released everything and died, or were taken over before their last PREPARE
arrived.

Such an incarnation may still be running and claim a partition at any time. So it is fenced first,
then its branches are listed, and only then are the markers read again. A listed branch was prepared
before this read. So either the fence ended its transaction, or the incarnation claimed again in
between, is named as an owner, and is left alone. Any other order would lose rows of a running
worker. Only takeovers commit branches of other incarnations or fence marker rows.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import TypeVar, cast

from msgspec import Struct, field

from onceflow.decisions.commit.marker import (
    NO_COMMIT_EPOCH,
    CommitMarker,
    CommittedOffset,
    ReleaseState,
)
from onceflow.decisions.commit.retry_backoff import RetryBackoff
from onceflow.errors import invariant
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition

ResponseT = TypeVar("ResponseT", bound=Struct)


def expect_response(event: object, kind: type[ResponseT]) -> ResponseT:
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


class ListBranches(Struct, frozen=True):
    """Effect: list the prepared transactions of these incarnations in every two-phase sink, after a
    delay of ``after_s``.

    ``incarnations``: None for all incarnations. Answered by ``BranchesListed``.
    """

    incarnations: frozenset[Incarnation] | None
    after_s: float = 0.0


class ReadAllMarkers(Struct, frozen=True):
    """Read the stable offsets and commit markers of *all* partitions that the app consumes.

    Starts only after all earlier effects have completed, because the result must be newer than the
    fence and the branch listing. Answered by ``AllMarkersRead``.
    """


class FinishBranches(Struct, frozen=True):
    """Effect: commit some prepared sink transactions, and roll others back.

    The response is ``BranchesFinished``.
    """

    commits: frozenset[ParticipantBranch]
    roll_backs: frozenset[ParticipantBranch]


class FenceMarkerRows(Struct, frozen=True):
    """Effect: stop these incarnations from preparing transactions in any two-phase sink.

    The fence is written to each incarnation's marker row in the sink. It is tried only once,
    because a prepared transaction may lock that row and has to be listed first. The response is
    ``MarkerRowsFenced`` or ``MarkerFenceRejected``.
    """

    incarnations: frozenset[Incarnation]


class ReadMarkerRows(Struct, frozen=True):
    """Effect: read the last epoch that each of these incarnations committed in each sink.

    The response is ``MarkerRowsRead``.
    """

    incarnations: frozenset[Incarnation]


class BranchesResolved(Struct, frozen=True):
    """No prepared sink transaction that affects the acquired partitions is left.

    ``settled`` has an entry for each previous owner that did not release its partitions and is now
    fenced in the sinks. The value is the owner's last committed epoch that wrote to two-phase
    sinks, or 0 if there is none.
    """

    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )


class SinkMismatch(Enum):
    """The way in which a participant's marker row contradicts Kafka's commits."""

    BEHIND = auto()
    """Rows of committed epochs are missing in the participant."""
    AHEAD = auto()
    """The participant has rows of an epoch that is not committed in Kafka."""


class HeuristicOutcomeFound(Struct, frozen=True):
    """A two-phase sink and Kafka disagree about which epochs are committed.

    The worker records the mismatch permanently and exits with code 4.
    """

    message: str
    participant: str
    branch: BranchId
    """The last epoch that only one of the two sides has committed."""
    contradiction: SinkMismatch


class SinksMissing(Struct, frozen=True):
    """A previous owner wrote to sinks that are no longer configured.

    That owner did not stop cleanly, so the worker exits with code 2.
    """

    message: str


class OrphanScanFinished(Struct, frozen=True):
    """The scan for orphaned sink transactions has finished.

    ``rolled_back`` is the number of prepared transactions that the scan rolled back.
    """

    rolled_back: int


BranchEffect = (
    FenceIncarnations
    | ListBranches
    | ReadAllMarkers
    | FinishBranches
    | FenceMarkerRows
    | ReadMarkerRows
)
"""The effects that both `resolve_branches` and `scan_branches` yield."""


# Events


class IncarnationsFenced(Struct, frozen=True):
    """Result of ``FenceIncarnations``: their open transactions are ended."""


class BranchesListed(Struct, frozen=True):
    """The prepared sink transactions that ``ListBranches`` found.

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


class AllMarkersRead(Struct, frozen=True):
    """Result of ``ReadAllMarkers``."""

    markers: Mapping[Partition, CommittedOffset]


class BranchesFinished(Struct, frozen=True):
    """The sinks have performed the commits and rollbacks of ``FinishBranches``.

    ``missing`` holds the sink transactions that could not be committed. They were neither prepared
    nor already committed.
    """

    missing: frozenset[ParticipantBranch] = frozenset()


class MarkerRowsFenced(Struct, frozen=True):
    """``FenceMarkerRows`` succeeded: these incarnations can no longer prepare in any sink."""


class MarkerFenceRejected(Struct, frozen=True):
    """``FenceMarkerRows`` failed in a sink.

    The sink's prepared transactions have to be listed before the next try.
    """


class MarkerRowsRead(Struct, frozen=True):
    """Result of ``ReadMarkerRows``: the last committed epoch by participant and incarnation.

    It has an entry for every configured participant and every requested incarnation. The value is 0
    if that incarnation never committed there.
    """

    rows: Mapping[tuple[str, Incarnation], CommitEpoch]


BranchEvent = (
    IncarnationsFenced
    | BranchesListed
    | AllMarkersRead
    | BranchesFinished
    | MarkerRowsFenced
    | MarkerFenceRejected
    | MarkerRowsRead
)
"""The events that respond to a `BranchEffect`."""


def collect_committed_epochs(
    markers: Mapping[Partition, CommittedOffset],
) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Return the committed epochs that the commit markers name, per incarnation.

    Each marker names its incarnation's last committed epoch that wrote to two-phase sinks.
    """
    named: dict[Incarnation, frozenset[CommitEpoch]] = {}
    for committed in markers.values():
        marker = committed.marker
        if marker is not None:
            before = named.get(marker.incarnation, frozenset[CommitEpoch]())
            named[marker.incarnation] = before | {marker.with_participants}
    return named


def is_proven(
    branch: ParticipantBranch, proven: Mapping[Incarnation, frozenset[CommitEpoch]]
) -> bool:
    """Return whether Kafka committed the epoch of a prepared sink transaction.

    ``proven`` is the result of `collect_committed_epochs`.
    """
    return branch[1].commit_epoch in proven.get(branch[1].incarnation, ())


def resolve_branches(
    own: Incarnation, acquired: Mapping[Partition, CommittedOffset]
) -> Generator[
    BranchEffect, object, BranchesResolved | HeuristicOutcomeFound | SinksMissing | None
]:
    """Commit or roll back the prepared sink transactions of previous owners.

    This covers every incarnation that the commit markers of the acquired partitions name, including
    our own. This worker has no open transaction meanwhile.

    Returns:
        None if those markers have changed meanwhile. The takeover then has to begin again.
    """
    named, held = (
        frozenset(each.incarnation for each in extract_markers(acquired)),
        find_unreleased_owners(acquired),
    )
    if not named:
        return BranchesResolved()
    held -= {own}
    proven, missing = collect_committed_epochs(acquired), frozenset[ParticipantBranch]()
    backoff, after_s, is_fenced = RetryBackoff(), 0.0, not held
    while True:
        found = expect_response((yield ListBranches(named, after_s)), BranchesListed).branches
        after_s = 0.0
        # Absence proves no abort of an owner that released: it is alive, and decides itself.
        decidable = held | {own}
        listed = frozenset(
            at
            for at in found
            if at[1].incarnation in named
            and (is_proven(at, proven) or at[1].incarnation in decidable)
        )
        if listed:
            gone = yield from _finish_listed_branches(own, acquired, listed, proven)
            if gone is None:
                return None
            missing |= gone
        elif is_fenced:
            break
        if is_fenced:
            continue
        # A branch that was prepared between the listing and the fence is still there: list again.
        event = yield FenceMarkerRows(held)
        if isinstance(event, MarkerFenceRejected):
            backoff.on_participant_failed()
            backoff.count_abort()
            after_s = backoff.take_delay()
        else:
            is_fenced = bool(expect_response(event, MarkerRowsFenced))
    invariant(
        is_fenced and not listed,
        "INV-2PC-4: no branch of a superseded incarnation may remain after recovery",
        listed=listed,
        unreleased=held,
    )
    rows = expect_response((yield ReadMarkerRows(named)), MarkerRowsRead).rows
    last = {each: max(proven.get(each, ()), default=NO_COMMIT_EPOCH) for each in sorted(held)}
    return _find_sink_mismatch(extract_markers(acquired), missing, last, rows) or BranchesResolved(
        last
    )


def _finish_listed_branches(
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
    unproven = frozenset(at[1].incarnation for at in listed if not is_proven(at, proven))
    fenced = unproven - {own}
    if fenced:
        expect_response((yield FenceIncarnations(fenced)), IncarnationsFenced)
    if unproven:
        markers = expect_response((yield ReadAllMarkers()), AllMarkersRead).markers
        if any(markers[partition] != at for partition, at in acquired.items()):
            return None
        for incarnation, epochs in collect_committed_epochs(markers).items():
            proven[incarnation] = proven.get(incarnation, frozenset[CommitEpoch]()) | epochs
    commits = frozenset(at for at in listed if is_proven(at, proven))
    roll_backs = listed - commits
    invariant(
        all(at[1].incarnation in fenced | {own} for at in roll_backs),
        "INV-2PC-3: a marker may be treated as absent only after its incarnation is fenced",
        roll_backs=roll_backs,
        fenced=fenced,
    )
    return expect_response((yield FinishBranches(commits, roll_backs)), BranchesFinished).missing


def _find_sink_mismatch(
    markers: Sequence[CommitMarker],
    missing: frozenset[ParticipantBranch],
    last: Mapping[Incarnation, CommitEpoch],
    rows: Mapping[tuple[str, Incarnation], CommitEpoch],
) -> HeuristicOutcomeFound | SinksMissing | None:
    """Check that each sink's last committed epoch agrees with Kafka's commit markers.

    Args:
        markers: the commit markers of the acquired partitions.
        missing: branches of committed epochs that were listed, but gone at their commit.
        last: the last proven epoch of owners that did not release.
        rows: the last committed epoch per participant and incarnation.
    """
    configured = frozenset(participant for participant, _ in rows)
    if (message := explain_missing_sinks(markers, configured)) is not None:
        return SinksMissing(message)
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


def extract_markers(offsets: Mapping[Partition, CommittedOffset]) -> list[CommitMarker]:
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
        if gone and marker.released is not ReleaseState.RELEASED:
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
) -> HeuristicOutcomeFound:
    message = (
        f"the sink {participant} is at epoch {sink_epoch} of worker {expected.incarnation}, but "
        f"Kafka committed epoch {expected.commit_epoch} and the sink has no prepared transaction "
        "for it, so committed rows are missing in the sink. The database was restored from a "
        "backup or failed over without its prepared transactions, or a prepared transaction was "
        "rolled back manually. Continuing would hide the loss. Stop all workers, compare the sink "
        "with the topics, and repair it manually. See app/docs/in-doubt.md."
    )
    return HeuristicOutcomeFound(message, participant, expected, SinkMismatch.BEHIND)


def _build_sink_ahead_outcome(
    participant: str, sink_branch: BranchId, last: CommitEpoch
) -> HeuristicOutcomeFound:
    message = (
        f"the sink {participant} is at epoch {sink_branch.commit_epoch} of worker "
        f"{sink_branch.incarnation}, but according to Kafka that worker's last epoch with sink "
        f"writes is {last}. Kafka lost commits, or the group's offsets were rewound. Continuing "
        "would write duplicate rows. Stop all workers, find out what happened to the group's "
        "offsets, compare the sink with the topics, and repair it manually. See "
        "app/docs/in-doubt.md."
    )
    return HeuristicOutcomeFound(message, participant, sink_branch, SinkMismatch.AHEAD)


def scan_branches(own: Incarnation) -> Generator[BranchEffect | OrphanScanFinished, object]:
    """Commit or roll back the prepared sink transactions that no takeover checks.

    The last effect reports the number of rollbacks.
    """
    found = expect_response((yield ListBranches(None)), BranchesListed)
    ours = [at for at in found.branches if at[1].incarnation == own]
    aborted = frozenset(at for at in ours if at[1].commit_epoch in found.dropped)
    # Our marker proves the epoch. A participant that was restored may show its branch again.
    proven = frozenset(at for at in ours if at[1].commit_epoch == found.committed)
    if aborted or proven:
        expect_response((yield FinishBranches(proven, aborted)), BranchesFinished)
    orphans = frozenset[ParticipantBranch]()
    others = frozenset(at[1].incarnation for at in found.branches) - {own}
    if others:
        others -= find_unreleased_owners(
            expect_response((yield ReadAllMarkers()), AllMarkersRead).markers
        )
    if others:
        expect_response((yield FenceIncarnations(others)), IncarnationsFenced)
        branches = expect_response((yield ListBranches(others)), BranchesListed).branches
        orphans = frozenset(at for at in branches if at[1].incarnation in others)
    if orphans:
        markers = expect_response((yield ReadAllMarkers()), AllMarkersRead).markers
        owners, named = find_unreleased_owners(markers), collect_committed_epochs(markers)
        orphans = frozenset(
            at for at in orphans if at[1].incarnation not in owners and not is_proven(at, named)
        )
    if orphans:
        expect_response((yield FinishBranches(frozenset(), orphans)), BranchesFinished)
    yield OrphanScanFinished(len(aborted) + len(orphans))


def find_unreleased_owners(markers: Mapping[Partition, CommittedOffset]) -> frozenset[Incarnation]:
    """Return the incarnations that did not release their partitions and may still write."""
    return frozenset(
        found.marker.incarnation
        for found in markers.values()
        if found.marker is not None and found.marker.released is ReleaseState.HELD
    )
