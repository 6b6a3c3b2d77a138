"""Taking over partitions: fence the last owners, clear participants, restore, then claim.

Decides only the order of the steps (see ARCHITECTURE). Theory: offsets can be trusted only
after every worker that might still commit them is fenced. So the first reading (unstable, it may
show an old marker) only names the workers to fence, and the second (stable) counts. If the second
names an owner that was not fenced, the round is repeated for that one. Owners that released their
partition, and we ourselves, are not fenced. If the app has two-phase participants, the branches
that those owners left there are resolved next (``branches``), before the first record and before
the claim.

Must never import clocks, I/O or Faust: waiting and reading are effects.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from enum import StrEnum
from typing import TypeAlias, TypeVar

from msgspec import Struct, field

from onceflow.decisions.commit.branch_recovery import (
    BranchEffect,
    BranchEvent,
    FenceIncarnations,
    HeuristicFound,
    IncarnationsFenced,
    Participants,
    SinksMissing,
    answered,
    markers_of,
    not_configured,
    resolve_branches,
    unreleased,
)
from onceflow.decisions.commit.events import Start
from onceflow.decisions.commit.marker import CommittedOffset, claim_attempts, unknown
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S


class ResetPolicy(StrEnum):
    """Where a partition without a committed offset starts."""

    EARLIEST = "earliest"
    LATEST = "latest"


# Events


class LastMarkersRead(Struct, frozen=True):
    """Result of ``ReadLastMarkers``, for every partition asked."""

    markers: Mapping[Partition, CommittedOffset]


class StableMarkersRead(Struct, frozen=True):
    """Result of ``ReadStableMarkers``: no transaction with these offsets is open."""

    markers: Mapping[Partition, CommittedOffset]


class StillPending(Struct, frozen=True):
    """Result of ``ReadStableMarkers``: an open transaction holds these offsets back."""

    partitions: frozenset[Partition]


class LogBounds(Struct, frozen=True):
    """First offset still in a partition's log, and the one after the last (high watermark)."""

    log_start_offset: Offset
    log_end_offset: Offset


class LogBoundsRead(Struct, frozen=True):
    """Result of ``ReadLogBounds``."""

    bounds: Mapping[Partition, LogBounds]


class Restored(Struct, frozen=True):
    """Result of ``RestoreTasks``: the stores hold every committed change."""


TakeoverEvent = (
    LastMarkersRead | StableMarkersRead | StillPending | LogBoundsRead | Restored | BranchEvent
)


# Effects


class ReadLastMarkers(Struct, frozen=True):
    """Read committed offsets and metadata, *not* stable: open transactions must not delay it."""

    partitions: frozenset[Partition]


class ReadStableMarkers(Struct, frozen=True):
    """Wait, then read committed offsets and metadata, stable and read_committed.

    Answered by ``StableMarkersRead``, or ``StillPending`` when it times out.

    ``waited_reads``: how many readings before an open transaction of an unknown owner held back.
    """

    partitions: frozenset[Partition]
    after_s: float = 0.0
    waited_reads: int = 0


class ReadLogBounds(Struct, frozen=True):
    """Read log start and high watermark (read_uncommitted) of the input partitions."""

    partitions: frozenset[Partition]


class RestoreTasks(Struct, frozen=True):
    """Open the stores of these partitions' tasks and restore them up to the high watermark."""

    partitions: frozenset[Partition]


class ReadyToClaim(Struct, frozen=True):
    """Done: give ``starts`` to ``CommitEpochs`` as ``TakenOver``."""

    starts: Mapping[Partition, Start]
    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    """As of ``branches.Resolved``."""


class TakeoverFailed(Struct, frozen=True):
    """The partitions cannot be taken over: leave the process with this code."""

    message: str
    exit_code: int
    heuristic: HeuristicFound | None = None
    """Set if a participant contradicts Kafka."""


TakeoverEffect = (
    ReadLastMarkers
    | BranchEffect
    | ReadStableMarkers
    | ReadLogBounds
    | RestoreTasks
    | ReadyToClaim
    | TakeoverFailed
)

T = TypeVar("T")

Steps: TypeAlias = Generator[TakeoverEffect, object, T]
"""Yields effects, is sent the events that answer them, and returns what was found out."""


class TakeoverOptions(Struct, frozen=True):
    """What a takeover needs to know besides the partitions.

    ``dead`` are workers of this machine that were killed and may have a transaction open, though no
    marker names them.

    ``followed`` are topics that tables follow: without a committed offset they begin at their
    first record, whatever the policy.

    ``former`` are the earlier incarnations of this process. They are fenced like any other owner,
    but their end was no crash that a record could have caused.

    ``skipped`` are topics whose records another version processes, so they may have been deleted.

    ``from_end`` are topics whose new partitions begin at the end, whatever ``reset_policy`` is.
    """

    own: Incarnation
    reset_policy: ResetPolicy
    participants: Participants = Participants.NONE
    followed: frozenset[str] = frozenset()
    dead: frozenset[Incarnation] = frozenset()
    former: frozenset[Incarnation] = frozenset()
    skipped: frozenset[str] = frozenset()
    from_end: frozenset[str] = frozenset()


class _CannotTakeOver(Exception):  # noqa: N818 - never leaves this module
    """Ends a takeover with an effect."""

    def __init__(self, message: str, exit_code: int, found: HeuristicFound | None = None) -> None:
        super().__init__(message)
        self.effect = TakeoverFailed(message, exit_code, found)


def take_over(partitions: frozenset[Partition], options: TakeoverOptions) -> Steps[None]:
    """Take over a fixed set of partitions; a change of the assignment needs another takeover.

    The last effect is ``ReadyToClaim`` or ``TakeoverFailed``.
    """
    invariant(partitions, "INV-TAKEOVER-1: a takeover must have at least one partition")
    markers = answered((yield ReadLastMarkers(partitions)), LastMarkersRead).markers
    fenced = frozenset({options.own})
    to_fence = (_owners(partitions, markers) - fenced) | options.dead
    settled: Mapping[Incarnation, CommitEpoch] | None = None
    try:
        while settled is None:
            if to_fence:
                answered((yield FenceIncarnations(to_fence)), IncarnationsFenced)
                fenced |= to_fence
            markers = yield from _stable_markers(partitions)
            # A transaction that was committed after the first reading may name an owner that is not
            # fenced: it may still write.
            to_fence = _owners(partitions, markers) - fenced
            if not to_fence:
                settled = yield from _without_branches(markers, options)
        bounds = answered((yield ReadLogBounds(partitions)), LogBoundsRead).bounds
        starts = {
            each: _start(each, markers[each], bounds[each], options) for each in sorted(markers)
        }
    except _CannotTakeOver as failure:
        yield failure.effect
        return
    answered((yield RestoreTasks(partitions)), Restored)
    invariant(
        _owners(partitions, markers) <= fenced and frozenset(starts) == partitions,
        "INV-TAKEOVER-4: a claim requires that all previous owners are fenced and start offsets "
        "are known",
        starts=starts,
    )
    yield ReadyToClaim(starts, settled)


def _owners(
    partitions: frozenset[Partition], markers: Mapping[Partition, CommittedOffset]
) -> frozenset[Incarnation]:
    """Return the incarnations that may still write, by the markers of all partitions."""
    invariant(
        frozenset(markers) == partitions,
        "INV-TAKEOVER-3: commit markers must be read for exactly the partitions being taken over",
        asked=partitions,
        read=set(markers),
    )
    return unreleased(markers)


def _stable_markers(partitions: frozenset[Partition]) -> Steps[Mapping[Partition, CommittedOffset]]:
    """Read until no open transaction holds offsets back; a new process would wait as well."""
    event = yield ReadStableMarkers(partitions)
    reads = 0
    while isinstance(event, StillPending):
        reads += 1
        event = yield ReadStableMarkers(partitions, PENDING_RETRY_S, reads)
    return answered(event, StableMarkersRead).markers


def _without_branches(
    markers: Mapping[Partition, CommittedOffset], options: TakeoverOptions
) -> Steps[Mapping[Incarnation, CommitEpoch] | None]:
    """End the branches of earlier owners; return those that are settled, as ``Resolved`` says.

    None if the markers have changed since, so that everything has to begin again.
    """
    if (message := unknown(markers)) is not None:
        raise _CannotTakeOver(message, exit_code=4)
    if options.participants is Participants.NONE:
        if (message := not_configured(markers_of(markers), frozenset())) is not None:
            raise _CannotTakeOver(message, exit_code=2)
        return {}
    found = yield from resolve_branches(options.own, markers)
    match found:
        case SinksMissing(message):
            raise _CannotTakeOver(message, exit_code=2)
        case HeuristicFound(message):
            raise _CannotTakeOver(message, 4, found)
        case _:
            return None if found is None else found.settled


def _start(
    partition: Partition, committed: CommittedOffset, bound: LogBounds, options: TakeoverOptions
) -> Start:
    """Return where a partition begins."""
    offset, marker = committed.offset, committed.marker
    if offset is None:
        is_whole = partition.topic in options.followed or (
            options.reset_policy is ResetPolicy.EARLIEST and partition.topic not in options.from_end
        )
        begin = bound.log_start_offset if is_whole else bound.log_end_offset
        return Start(begin, is_new=True, is_first=True)
    if partition.topic in options.skipped:
        offset = max(offset, bound.log_start_offset)
    _check_in_log(partition, offset, bound)
    clock, owner = (None, None) if marker is None else (marker.clock, marker.incarnation)
    # At the end of the log there is no record that a lost owner could have begun.
    is_read = offset == bound.log_end_offset
    attempts = 0 if is_read else claim_attempts(marker, {options.own, *options.former})
    return Start(offset, attempts, clock, marker is None, owner)


def _check_in_log(partition: Partition, offset: Offset, bound: LogBounds) -> None:
    """Refuse to go on at a committed offset that is not in the log."""
    if bound.log_start_offset <= offset <= bound.log_end_offset:
        return
    where = f"{partition.topic}[{partition.number}]"
    if offset < bound.log_start_offset:
        raise _CannotTakeOver(
            f"records {offset} to {bound.log_start_offset - 1} of {where} were deleted before they "
            "were processed (by retention or manually). Continuing would lose them silently. "
            "Restore the records, or accept the loss: stop all workers and move the group's offset "
            "forward (kafka-consumer-groups.sh --reset-offsets). See app/docs/troubleshooting.md.",
            exit_code=4,
        )
    raise _CannotTakeOver(
        f"offset {offset} of {where} was committed, but its log ends at {bound.log_end_offset}: "
        "the topic was truncated or recreated. Continuing would skip or duplicate records. Find "
        "out what happened to the topic, then stop all workers and set the group's offset "
        "(kafka-consumer-groups.sh --reset-offsets). See app/docs/troubleshooting.md.",
        exit_code=4,
    )
