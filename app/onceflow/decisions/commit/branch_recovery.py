"""Branches that earlier owners left in two-phase sinks: how takeovers and regular scans end them.

``resolve_branches`` and ``scan_branches`` yield effects. Each effect is answered by exactly one of
its events, and nothing else is under way meanwhile. If participants or brokers do not answer, the
engine asks them again, for as long as it takes, with an alarm.

**A takeover.** If k of a marker names the epoch of a branch, the epoch is committed: *presence is
proof*. Absence is proof only if the incarnation is fenced after the branch was listed, and the
markers of all the app's partitions are read after that: by then every transaction that was on its
way is committed or dead. Hence the order list, fence, read, act, on the listed branches alone. An
owner that released its partition is alive elsewhere: only its proven branches are committed, and it
handles the others itself. For an owner that did not release it, every participant's marker row is
raised, so that a PREPARE that is still on its way fails; then the branches are listed again.

After that the marker rows are compared with Kafka: a row behind a committed epoch, or ahead of
every one, means that either side was restored or lost commits.

**The scan** finds three kinds. Our own branches of aborted attempts, whose PREPARE arrived late.
Our own branch of the last committed epoch, which a participant shows again after it was restored to
an earlier time. And branches of incarnations that no marker names as an owner: they released
everything and died, or their partitions were taken over before their last PREPARE arrived. No
takeover will look at these.

Such an incarnation may still be alive and claim again at any moment. So it is fenced first, then
its branches are listed, and only then are the markers read again. A listed branch was prepared
before this reading. So either the fence ended its transaction, or the incarnation claimed again in
between, is named as an owner, and is left alone. Any other order would lose rows of a living
worker. The scan commits no branch of another incarnation and raises no marker row: only takeovers
do that.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from enum import Enum, auto
from typing import TypeVar, cast

from msgspec import Struct, field

from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, CommittedOffset, Handover, Marker
from onceflow.decisions.commit.retry_backoff import Waits
from onceflow.errors import invariant
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Partition

Answer = TypeVar("Answer", bound=Struct)


def answered(event: object, kind: type[Answer]) -> Answer:
    """Return the event that answers an effect."""
    invariant(
        isinstance(event, kind),
        "INV-TAKEOVER-2: a response must match the pending request",
        asked=kind,
        event=event,
    )
    return cast("Answer", event)


BranchAt = tuple[str, BranchId]
"""The name of a participant, and a branch in it."""


class Participants(Enum):
    """Whether an app has two-phase sinks."""

    NONE = auto()
    CONFIGURED = auto()


# Effects


class FenceIncarnations(Struct, frozen=True):
    """``init_transactions`` with both transactional ids, ``<app>.<incarnation>.0`` and ``.1``."""

    incarnations: frozenset[Incarnation]


class ListBranches(Struct, frozen=True):
    """Wait, then list the prepared branches of these incarnations in every participant.

    ``incarnations``: None for all incarnations. Answered by ``BranchesListed``.
    """

    incarnations: frozenset[Incarnation] | None
    after_s: float = 0.0


class ReadAllMarkers(Struct, frozen=True):
    """Read offsets and markers of *all* partitions that the app consumes, stable.

    Begun only when everything before it is done: the answer must be younger than the fence and the
    list. Answered by ``AllMarkersRead``.
    """


class FinishBranches(Struct, frozen=True):
    """Commit some branches and roll others back. Answered by ``BranchesFinished``."""

    commits: frozenset[BranchAt]
    roll_backs: frozenset[BranchAt]


class RaiseMarkers(Struct, frozen=True):
    """Raise the marker rows of these incarnations in every participant.

    Tried only once: a row that cannot be raised may be held by a branch, which has to be listed
    first. Answered by ``MarkersRaised`` or ``RaiseRefused``.
    """

    incarnations: frozenset[Incarnation]


class ReadMarkerRows(Struct, frozen=True):
    """Read the marker rows of these incarnations. Answered by ``MarkerRowsRead``."""

    incarnations: frozenset[Incarnation]


class Resolved(Struct, frozen=True):
    """Participants have nothing left that the taken partitions need.

    ``settled``: owners that did not release and cannot prepare any more, each with its last proven
    epoch; 0 if none with participants was committed.
    """

    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )


class Contradiction(Enum):
    """How a participant's marker row contradicts what Kafka committed."""

    BEHIND = auto()
    """Rows of committed epochs are missing in the participant."""
    AHEAD = auto()
    """The participant has rows of an epoch that is not committed in Kafka."""


class HeuristicFound(Struct, frozen=True):
    """A participant and Kafka contradict each other: record it for ever, exit 4."""

    message: str
    participant: str
    branch: BranchId
    """The last epoch that one of them shows and the other does not."""
    contradiction: Contradiction


class SinksMissing(Struct, frozen=True):
    """An owner wrote into sinks that the app does not have, and did not end in order: exit 2."""

    message: str


class ScanEnded(Struct, frozen=True):
    """The scan is over; has the number of branches that it rolled back."""

    rolled_back: int


BranchEffect = (
    FenceIncarnations
    | ListBranches
    | ReadAllMarkers
    | FinishBranches
    | RaiseMarkers
    | ReadMarkerRows
)
"""Effects that resolutions and scans have in common."""


# Events


class IncarnationsFenced(Struct, frozen=True):
    """Result of ``FenceIncarnations``: their open transactions are ended."""


class BranchesListed(Struct, frozen=True):
    """Result of ``ListBranches``.

    Args:
        branches: all branches of the incarnations in question.
        dropped: for a scan, ``CommitEpochs.branch.dropped``, taken after the list was read.
        committed: for a scan, ``CommitEpochs.branch.last_committed``, taken with it.
    """

    branches: frozenset[BranchAt]
    dropped: frozenset[CommitEpoch] = frozenset()
    committed: CommitEpoch = NO_COMMIT_EPOCH


class AllMarkersRead(Struct, frozen=True):
    """Result of ``ReadAllMarkers``."""

    markers: Mapping[Partition, CommittedOffset]


class BranchesFinished(Struct, frozen=True):
    """Result of ``FinishBranches``; ``missing``: to be committed, but neither listed nor shown."""

    missing: frozenset[BranchAt] = frozenset()


class MarkersRaised(Struct, frozen=True):
    """Result of ``RaiseMarkers``: no late PREPARE of these incarnations can succeed any more."""


class RaiseRefused(Struct, frozen=True):
    """Result of ``RaiseMarkers``: a participant refused; its branches have to be listed first."""


class MarkerRowsRead(Struct, frozen=True):
    """Result of ``ReadMarkerRows``: the last committed epoch by participant and incarnation.

    It has an entry for every configured participant and every incarnation in question: 0 if that
    incarnation never committed there.
    """

    rows: Mapping[tuple[str, Incarnation], CommitEpoch]


BranchEvent = (
    IncarnationsFenced
    | BranchesListed
    | AllMarkersRead
    | BranchesFinished
    | MarkersRaised
    | RaiseRefused
    | MarkerRowsRead
)
"""Events that answer them."""


def epochs_named(
    markers: Mapping[Partition, CommittedOffset],
) -> dict[Incarnation, frozenset[CommitEpoch]]:
    """Return per incarnation the k of its markers: committed epochs with participants."""
    named: dict[Incarnation, frozenset[CommitEpoch]] = {}
    for committed in markers.values():
        marker = committed.marker
        if marker is not None:
            before = named.get(marker.incarnation, frozenset[CommitEpoch]())
            named[marker.incarnation] = before | {marker.with_participants}
    return named


def is_proven(at: BranchAt, proven: Mapping[Incarnation, frozenset[CommitEpoch]]) -> bool:
    """Return whether the epoch of a branch is among those that `epochs_named` returned."""
    return at[1].commit_epoch in proven.get(at[1].incarnation, ())


def resolve_branches(
    own: Incarnation, taken: Mapping[Partition, CommittedOffset]
) -> Generator[BranchEffect, object, Resolved | HeuristicFound | SinksMissing | None]:
    """End the branches of all incarnations that the markers of taken partitions name, also our own.

    No transaction of ours is open meanwhile.

    Returns:
        None if these markers have changed meanwhile, so that everything has to begin again.
    """
    named, held = frozenset(each.incarnation for each in markers_of(taken)), unreleased(taken)
    if not named:
        return Resolved()
    held -= {own}
    proven, missing = epochs_named(taken), frozenset[BranchAt]()
    waits, after_s, is_raised = Waits(), 0.0, not held
    while True:
        found = answered((yield ListBranches(named, after_s)), BranchesListed).branches
        after_s = 0.0
        # Absence proves no abort of an owner that released: it is alive, and decides itself.
        judged = held | {own}
        listed = frozenset(
            at
            for at in found
            if at[1].incarnation in named and (is_proven(at, proven) or at[1].incarnation in judged)
        )
        if listed:
            gone = yield from _end_listed(own, taken, listed, proven)
            if gone is None:
                return None
            missing |= gone
        elif is_raised:
            break
        if is_raised:
            continue
        # A branch that was prepared between the list and the raise is still there: list again.
        event = yield RaiseMarkers(held)
        if isinstance(event, RaiseRefused):
            waits.participant_refused()
            waits.given_up()
            after_s = waits.take()
        else:
            is_raised = bool(answered(event, MarkersRaised))
    invariant(
        is_raised and not listed,
        "INV-2PC-4: no branch of a superseded incarnation may remain after recovery",
        listed=listed,
        unreleased=held,
    )
    rows = answered((yield ReadMarkerRows(named)), MarkerRowsRead).rows
    last = {each: max(proven.get(each, ()), default=NO_COMMIT_EPOCH) for each in sorted(held)}
    return _contradiction(markers_of(taken), missing, last, rows) or Resolved(last)


def _end_listed(
    own: Incarnation,
    taken: Mapping[Partition, CommittedOffset],
    listed: frozenset[BranchAt],
    proven: dict[Incarnation, frozenset[CommitEpoch]],
) -> Generator[BranchEffect, object, frozenset[BranchAt] | None]:
    """Commit the branches that markers prove, and roll back the others, behind a fence.

    Adds to ``proven`` what markers say by then.

    Returns:
        the branches of committed epochs that were gone at their commit; None if the markers of the
        taken partitions have changed.
    """
    unproven = frozenset(at[1].incarnation for at in listed if not is_proven(at, proven))
    fenced = unproven - {own}
    if fenced:
        answered((yield FenceIncarnations(fenced)), IncarnationsFenced)
    if unproven:
        markers = answered((yield ReadAllMarkers()), AllMarkersRead).markers
        if any(markers[partition] != at for partition, at in taken.items()):
            return None
        for incarnation, epochs in epochs_named(markers).items():
            proven[incarnation] = proven.get(incarnation, frozenset[CommitEpoch]()) | epochs
    commits = frozenset(at for at in listed if is_proven(at, proven))
    roll_backs = listed - commits
    invariant(
        all(at[1].incarnation in fenced | {own} for at in roll_backs),
        "INV-2PC-3: a marker may be treated as absent only after its incarnation is fenced",
        roll_backs=roll_backs,
        fenced=fenced,
    )
    return answered((yield FinishBranches(commits, roll_backs)), BranchesFinished).missing


def _contradiction(
    markers: Sequence[Marker],
    missing: frozenset[BranchAt],
    last: Mapping[Incarnation, CommitEpoch],
    rows: Mapping[tuple[str, Incarnation], CommitEpoch],
) -> HeuristicFound | SinksMissing | None:
    """Compare the marker rows with Kafka.

    Args:
        markers: of the taken partitions.
        missing: branches of committed epochs that were listed, but gone at their commit.
        last: the last proven epoch of owners that did not release.
        rows: of ``MarkerRowsRead``.
    """
    configured = frozenset(participant for participant, _ in rows)
    if (message := not_configured(markers, configured)) is not None:
        return SinksMissing(message)
    for participant, branch in sorted(missing):
        shown = rows.get((participant, branch.incarnation), NO_COMMIT_EPOCH)
        if shown < branch.commit_epoch:
            return _behind(participant, branch, shown)
    newest = {m.incarnation: m for m in sorted(markers, key=lambda each: each.with_participants)}
    for (participant, incarnation), shown in sorted(rows.items()):
        marker = newest.get(incarnation)
        # Participants that were added to the app later had no part in the epoch: not behind.
        expected = NO_COMMIT_EPOCH
        if marker is not None and participant in marker.participants:
            expected = marker.with_participants
        if shown < expected:
            return _behind(participant, BranchId(incarnation, expected), shown)
        if shown > last.get(incarnation, shown):
            return _ahead(participant, BranchId(incarnation, shown), last[incarnation])
    return None


def markers_of(taken: Mapping[Partition, CommittedOffset]) -> list[Marker]:
    return [found.marker for found in taken.values() if found.marker is not None]


def not_configured(markers: Iterable[Marker], configured: AbstractSet[str]) -> str | None:
    """Return why partitions cannot be claimed from owners that wrote into sinks the app lacks now.

    None if the marker says that every branch was finished when the partition was released. Else a
    branch may be left in a sink that nobody lists, and the claim would replace its proof.
    """
    for marker in sorted(markers, key=lambda each: each.incarnation):
        gone = sorted(frozenset(marker.participants) - configured)
        if gone and marker.released is not Handover.RELEASED:
            return (
                f"worker {marker.incarnation} wrote to sinks that are no longer configured in this "
                f"application: {', '.join(gone)}. Its last transaction may still be in doubt in "
                "those sinks, and no worker would resolve it. No records were processed. Start the "
                "application with these sinks again, stop its workers one at a time, then remove "
                "the sinks."
            )
    return None


def _behind(participant: str, expected: BranchId, shown: CommitEpoch) -> HeuristicFound:
    message = (
        f"the sink {participant} is at epoch {shown} of worker {expected.incarnation}, but Kafka "
        f"committed epoch {expected.commit_epoch} and the sink has no prepared transaction for it, "
        "so committed rows are missing in the sink. The database was restored from a backup or "
        "failed over without its prepared transactions, or a prepared transaction was rolled back "
        "manually. Continuing would hide the loss. Stop all workers, compare the sink with the "
        "topics, and repair it manually. See app/docs/in-doubt.md."
    )
    return HeuristicFound(message, participant, expected, Contradiction.BEHIND)


def _ahead(participant: str, shown: BranchId, last: CommitEpoch) -> HeuristicFound:
    message = (
        f"the sink {participant} is at epoch {shown.commit_epoch} of worker {shown.incarnation}, "
        f"but according to Kafka that worker's last epoch with sink writes is {last}. Kafka lost "
        "commits, or the group's offsets were rewound. Continuing would write duplicate rows. Stop "
        "all workers, find out what happened to the group's offsets, compare the sink with the "
        "topics, and repair it manually. See app/docs/in-doubt.md."
    )
    return HeuristicFound(message, participant, shown, Contradiction.AHEAD)


def scan_branches(own: Incarnation) -> Generator[BranchEffect | ScanEnded, object]:
    """Roll back the branches that no takeover looks at; the last effect counts them."""
    found = answered((yield ListBranches(None)), BranchesListed)
    ours = [at for at in found.branches if at[1].incarnation == own]
    aborted = frozenset(at for at in ours if at[1].commit_epoch in found.dropped)
    # Our marker proves the epoch. A participant that was restored may show its branch again.
    proven = frozenset(at for at in ours if at[1].commit_epoch == found.committed)
    if aborted or proven:
        answered((yield FinishBranches(proven, aborted)), BranchesFinished)
    left = frozenset[BranchAt]()
    others = frozenset(at[1].incarnation for at in found.branches) - {own}
    if others:
        others -= unreleased(answered((yield ReadAllMarkers()), AllMarkersRead).markers)
    if others:
        answered((yield FenceIncarnations(others)), IncarnationsFenced)
        branches = answered((yield ListBranches(others)), BranchesListed).branches
        left = frozenset(at for at in branches if at[1].incarnation in others)
    if left:
        markers = answered((yield ReadAllMarkers()), AllMarkersRead).markers
        living, named = unreleased(markers), epochs_named(markers)
        left = frozenset(
            at for at in left if at[1].incarnation not in living and not is_proven(at, named)
        )
    if left:
        answered((yield FinishBranches(frozenset(), left)), BranchesFinished)
    yield ScanEnded(len(aborted) + len(left))


def unreleased(markers: Mapping[Partition, CommittedOffset]) -> frozenset[Incarnation]:
    """Return the incarnations that a marker names as an owner that may still write."""
    return frozenset(
        found.marker.incarnation
        for found in markers.values()
        if found.marker is not None and found.marker.released is Handover.HELD
    )
