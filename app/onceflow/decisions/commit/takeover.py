"""The takeover of partitions: fence previous owners, resolve branches, restore, then claim.

Decides only the order of the steps (see ARCHITECTURE). Offsets can be trusted only
after every worker that might still commit them is fenced. So the first reading (unstable, it may
show an old marker) only identifies the workers to fence, and the second (stable) one is
authoritative. If the second names an owner that was not fenced, the round is repeated for that one.
Owners that released their partition, and we ourselves, are not fenced. If the app has two-phase
participants, the branches that those owners left there are resolved next (`branch_recovery`),
before the first record and before the claim.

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
    HeuristicOutcomeFound,
    IncarnationsFenced,
    SinksMissing,
    TwoPhaseSinkPresence,
    expect_response,
    explain_missing_sinks,
    extract_markers,
    find_unreleased_owners,
    resolve_branches,
)
from onceflow.decisions.commit.events import StartPosition
from onceflow.decisions.commit.marker import (
    CommittedOffset,
    count_attempts_at_claim,
    explain_lost_offsets,
)
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S


class ResetPolicy(StrEnum):
    """The start position for a partition that has no committed offset."""

    EARLIEST = "earliest"
    LATEST = "latest"


# Events


class LastMarkersRead(Struct, frozen=True):
    """Result of ``ReadLastMarkers``, for every requested partition."""

    markers: Mapping[Partition, CommittedOffset]


class StableMarkersRead(Struct, frozen=True):
    """Result of ``ReadStableMarkers``: no transaction with these offsets is open."""

    markers: Mapping[Partition, CommittedOffset]


class OffsetsStillPending(Struct, frozen=True):
    """Result of ``ReadStableMarkers`` if an open transaction blocks these partitions."""

    partitions: frozenset[Partition]


class LogBounds(Struct, frozen=True):
    """A partition's log start offset and log end offset (high watermark)."""

    log_start_offset: Offset
    log_end_offset: Offset


class LogBoundsRead(Struct, frozen=True):
    """Result of ``ReadLogBounds``."""

    bounds: Mapping[Partition, LogBounds]


class TasksRestored(Struct, frozen=True):
    """Result of ``RestoreTasks``: the stores hold every committed change."""


TakeoverEvent = (
    LastMarkersRead
    | StableMarkersRead
    | OffsetsStillPending
    | LogBoundsRead
    | TasksRestored
    | BranchEvent
)


# Effects


class ReadLastMarkers(Struct, frozen=True):
    """Read committed offsets and their markers without waiting for open transactions."""

    partitions: frozenset[Partition]


class ReadStableMarkers(Struct, frozen=True):
    """Wait, then read the stable committed offsets and their markers (read_committed).

    Answered by ``StableMarkersRead``, or ``OffsetsStillPending`` when it times out.

    ``waited_reads``: how many earlier reads were blocked by an unknown owner's open transaction.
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
    """The takeover succeeded: pass ``starts`` to the state machine as ``TakeoverCompleted``."""

    starts: Mapping[Partition, StartPosition]
    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    """The last committed epoch with sink writes of each fenced previous owner.

    See ``BranchesResolved.settled``.
    """


class TakeoverFailed(Struct, frozen=True):
    """The partitions cannot be taken over: exit the process with this code."""

    message: str
    exit_code: int
    heuristic: HeuristicOutcomeFound | None = None
    """The mismatch between a participant and Kafka, if that caused the failure."""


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

TakeoverSteps: TypeAlias = Generator[TakeoverEffect, object, T]
"""A generator that yields effects, receives their response events, and returns a result."""


class TakeoverOptions(Struct, frozen=True):
    """The settings of a takeover.

    Fields:
        materialized: the topics that tables are materialized from. Without a committed offset they
            start at their first record, regardless of ``reset_policy``.
        dead: killed workers of this machine, which may have an open transaction although no marker
            names them.
        former: the earlier incarnations of this process. They are fenced like any other owner, but
            their end does not count as a crash caused by a record.
        skipped: the topics that another version processes, so their records may have been deleted.
        from_end: the topics whose new partitions start at the end, regardless of ``reset_policy``.
    """

    own: Incarnation
    reset_policy: ResetPolicy
    participants: TwoPhaseSinkPresence = TwoPhaseSinkPresence.NONE
    materialized: frozenset[str] = frozenset()
    dead: frozenset[Incarnation] = frozenset()
    former: frozenset[Incarnation] = frozenset()
    skipped: frozenset[str] = frozenset()
    from_end: frozenset[str] = frozenset()


class _TakeoverError(Exception):
    """Raised to end a takeover with a `TakeoverFailed` effect."""

    def __init__(
        self, message: str, exit_code: int, found: HeuristicOutcomeFound | None = None
    ) -> None:
        super().__init__(message)
        self.effect = TakeoverFailed(message, exit_code, found)


def take_over(partitions: frozenset[Partition], options: TakeoverOptions) -> TakeoverSteps[None]:
    """Take over a fixed set of partitions; a change of the assignment needs another takeover.

    The last effect is ``ReadyToClaim`` or ``TakeoverFailed``.
    """
    invariant(partitions, "INV-TAKEOVER-1: a takeover must have at least one partition")
    markers = expect_response((yield ReadLastMarkers(partitions)), LastMarkersRead).markers
    fenced = frozenset({options.own})
    to_fence = (_find_owners_to_fence(partitions, markers) - fenced) | options.dead
    settled: Mapping[Incarnation, CommitEpoch] | None = None
    try:
        while settled is None:
            if to_fence:
                expect_response((yield FenceIncarnations(to_fence)), IncarnationsFenced)
                fenced |= to_fence
            markers = yield from _read_stable_markers(partitions)
            # A transaction that was committed after the first reading may name an owner that is not
            # fenced: it may still write.
            to_fence = _find_owners_to_fence(partitions, markers) - fenced
            if not to_fence:
                settled = yield from _resolve_previous_branches(markers, options)
        bounds = expect_response((yield ReadLogBounds(partitions)), LogBoundsRead).bounds
        starts = {
            each: _choose_start_position(each, markers[each], bounds[each], options)
            for each in sorted(markers)
        }
    except _TakeoverError as failure:
        yield failure.effect
        return
    expect_response((yield RestoreTasks(partitions)), TasksRestored)
    invariant(
        _find_owners_to_fence(partitions, markers) <= fenced and frozenset(starts) == partitions,
        "INV-TAKEOVER-4: a claim requires that all previous owners are fenced and start offsets "
        "are known",
        starts=starts,
    )
    yield ReadyToClaim(starts, settled)


def _find_owners_to_fence(
    partitions: frozenset[Partition], markers: Mapping[Partition, CommittedOffset]
) -> frozenset[Incarnation]:
    """Return the incarnations that may still write, according to the commit markers."""
    invariant(
        frozenset(markers) == partitions,
        "INV-TAKEOVER-3: commit markers must be read for exactly the partitions being taken over",
        asked=partitions,
        read=set(markers),
    )
    return find_unreleased_owners(markers)


def _read_stable_markers(
    partitions: frozenset[Partition],
) -> TakeoverSteps[Mapping[Partition, CommittedOffset]]:
    """Read the commit markers, retrying while an open transaction blocks the offsets.

    There is no retry limit, because a restart of the process would not end the wait.
    """
    event = yield ReadStableMarkers(partitions)
    reads = 0
    while isinstance(event, OffsetsStillPending):
        reads += 1
        event = yield ReadStableMarkers(partitions, PENDING_RETRY_S, reads)
    return expect_response(event, StableMarkersRead).markers


def _resolve_previous_branches(
    markers: Mapping[Partition, CommittedOffset], options: TakeoverOptions
) -> TakeoverSteps[Mapping[Incarnation, CommitEpoch] | None]:
    """Commit or roll back the prepared sink transactions of previous owners.

    Returns:
        ``BranchesResolved.settled``, or None if the commit markers have changed meanwhile. The
        takeover then has to begin again.
    """
    if (message := explain_lost_offsets(markers)) is not None:
        raise _TakeoverError(message, exit_code=4)
    if options.participants is TwoPhaseSinkPresence.NONE:
        if (message := explain_missing_sinks(extract_markers(markers), frozenset())) is not None:
            raise _TakeoverError(message, exit_code=2)
        return {}
    found = yield from resolve_branches(options.own, markers)
    match found:
        case SinksMissing(message):
            raise _TakeoverError(message, exit_code=2)
        case HeuristicOutcomeFound(message):
            raise _TakeoverError(message, 4, found)
        case _:
            return None if found is None else found.settled


def _choose_start_position(
    partition: Partition, committed: CommittedOffset, bounds: LogBounds, options: TakeoverOptions
) -> StartPosition:
    """Return the position at which processing of a partition starts."""
    offset, marker = committed.offset, committed.marker
    if offset is None:
        from_start = partition.topic in options.materialized or (
            options.reset_policy is ResetPolicy.EARLIEST and partition.topic not in options.from_end
        )
        begin = bounds.log_start_offset if from_start else bounds.log_end_offset
        return StartPosition(begin, is_new=True, is_first=True)
    if partition.topic in options.skipped:
        offset = max(offset, bounds.log_start_offset)
    _check_offset_in_log(partition, offset, bounds)
    watermark, owner = (None, None) if marker is None else (marker.clock, marker.incarnation)
    # At the end of the log there is no record that a lost owner could have begun.
    is_at_end = offset == bounds.log_end_offset
    attempts = 0 if is_at_end else count_attempts_at_claim(marker, {options.own, *options.former})
    return StartPosition(offset, attempts, watermark, marker is None, owner)


def _check_offset_in_log(partition: Partition, offset: Offset, bounds: LogBounds) -> None:
    """Fail the takeover if the committed offset is outside the partition's log."""
    if bounds.log_start_offset <= offset <= bounds.log_end_offset:
        return
    where = f"{partition.topic}[{partition.number}]"
    if offset < bounds.log_start_offset:
        raise _TakeoverError(
            f"records {offset} to {bounds.log_start_offset - 1} of {where} were deleted before "
            "they were processed (by retention or manually). Continuing would lose them silently. "
            "Restore the records, or accept the loss: stop all workers and move the group's offset "
            "forward (kafka-consumer-groups.sh --reset-offsets). See app/docs/troubleshooting.md.",
            exit_code=4,
        )
    raise _TakeoverError(
        f"offset {offset} of {where} was committed, but its log ends at {bounds.log_end_offset}: "
        "the topic was truncated or recreated. Continuing would skip or duplicate records. Find "
        "out what happened to the topic, then stop all workers and set the group's offset "
        "(kafka-consumer-groups.sh --reset-offsets). See app/docs/troubleshooting.md.",
        exit_code=4,
    )
