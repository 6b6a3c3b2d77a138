"""Orders the steps by which a worker takes over newly assigned partitions.

The steps are (see ARCHITECTURE): fence the previous owners, resolve their prepared sink
transactions, restore the state, and make a first commit (the *claim*).

The committed offsets can be trusted only after every worker that might still commit is fenced. So
they are read twice. The first read does not wait for open transactions, and may show outdated
metadata. It only identifies the workers to fence. The second read is stable and authoritative. If
the second read names an owner that is not fenced, that owner is fenced and the read is repeated.
This worker itself is not fenced, and neither is an owner that released its partition.

If the app has two-phase sinks, the previous owners' prepared transactions are resolved next
(`branch_recovery`). That happens before the first record and before the claim.

Must never import clocks, I/O or Faust: waiting and reading are effects.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from enum import StrEnum
from typing import TypeAlias, TypeVar

from msgspec import Struct, field

from onceflow.decisions.commit.commit_marker import (
    CommittedOffset,
    compute_attempt_count_on_takeover,
    explain_lost_offsets,
)
from onceflow.decisions.commit.prepared_txn_recovery import (
    BranchEffect,
    BranchEvent,
    FenceIncarnations,
    IncarnationsFenced,
    RemovedSinksStillNeeded,
    SinkKafkaMismatchFound,
    TwoPhaseSinkPresence,
    check_response_type,
    explain_missing_sinks,
    extract_commit_markers,
    find_owners_that_may_still_write,
    resolve_previous_sink_txns,
)
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S


class OffsetResetPolicy(StrEnum):
    """The start position for a partition that has no committed offset."""

    EARLIEST = "earliest"
    LATEST = "latest"


# Events


class UnstableCommitMarkersRead(Struct, frozen=True):
    """The committed offsets and metadata that ``ReadUnstableCommitMarkers`` requested."""

    markers: Mapping[Partition, CommittedOffset]


class StableCommitMarkersRead(Struct, frozen=True):
    """Result of ``ReadStableCommitMarkers``: no transaction with these offsets is open."""

    markers: Mapping[Partition, CommittedOffset]


class OffsetsStillPending(Struct, frozen=True):
    """Result of ``ReadStableCommitMarkers`` if an open transaction blocks these partitions."""

    partitions: frozenset[Partition]


class LogBounds(Struct, frozen=True):
    """A partition's log start offset and log end offset (high watermark)."""

    log_start_offset: Offset
    log_end_offset: Offset


class LogBoundsRead(Struct, frozen=True):
    """Result of ``ReadLogBounds``."""

    bounds: Mapping[Partition, LogBounds]


class StateStoresRestored(Struct, frozen=True):
    """Result of ``RestoreStateStores``: the stores hold every committed change."""


TakeoverEvent = (
    UnstableCommitMarkersRead
    | StableCommitMarkersRead
    | OffsetsStillPending
    | LogBoundsRead
    | StateStoresRestored
    | BranchEvent
)


# Effects


class ReadUnstableCommitMarkers(Struct, frozen=True):
    """Read committed offsets and their metadata, without waiting for open transactions."""

    partitions: frozenset[Partition]


class ReadStableCommitMarkers(Struct, frozen=True):
    """Wait ``after_s``, then read committed offsets and their metadata (read_committed).

    The response is ``StableCommitMarkersRead``, or ``OffsetsStillPending`` if the read times out.
    ``waited_reads`` counts the earlier reads that an open transaction of an unknown worker has
    blocked.
    """

    partitions: frozenset[Partition]
    after_s: float = 0.0
    waited_reads: int = 0


class ReadLogBounds(Struct, frozen=True):
    """Read log start and high watermark (read_uncommitted) of the input partitions."""

    partitions: frozenset[Partition]


class RestoreStateStores(Struct, frozen=True):
    """Open the state stores of these partitions, and restore them from their changelogs.

    This covers all stores of the partitions' tasks. Each changelog is read up to its high
    watermark.
    """

    partitions: frozenset[Partition]


class TakeoverReadyToCommit(Struct, frozen=True):
    """The takeover has succeeded, and only the first commit on the partitions remains.

    The engine passes ``starts`` to the commit state machine in a ``TakeoverCompleted`` event.
    """

    starts: Mapping[Partition, PartitionStartPosition]
    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    """Maps each fenced previous owner to its last committed epoch that wrote to sinks.

    The value is copied from ``PreviousSinkTxnsResolved.settled``.
    """


class TakeoverFailed(Struct, frozen=True):
    """The partitions cannot be taken over: exit the process with this code."""

    message: str
    exit_code: int
    heuristic: SinkKafkaMismatchFound | None = None
    """The disagreement between a two-phase sink and Kafka, if that caused the failure."""


TakeoverEffect = (
    ReadUnstableCommitMarkers
    | BranchEffect
    | ReadStableCommitMarkers
    | ReadLogBounds
    | RestoreStateStores
    | TakeoverReadyToCommit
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
        dead: the killed workers of this machine. Such a worker may have an open transaction
            although no committed offset names it.
        former: the earlier incarnations of this process. They are fenced like any other owner, but
            their end does not count as a crash caused by a record.
        skipped: the topics that another version of the application processes. Their records may
            have been deleted.
        from_end: the topics whose new partitions start at the end, regardless of ``reset_policy``.
    """

    own: Incarnation
    reset_policy: OffsetResetPolicy
    participants: TwoPhaseSinkPresence = TwoPhaseSinkPresence.NONE
    materialized: frozenset[str] = frozenset()
    dead: frozenset[Incarnation] = frozenset()
    former: frozenset[Incarnation] = frozenset()
    skipped: frozenset[str] = frozenset()
    from_end: frozenset[str] = frozenset()


class _TakeoverError(Exception):
    """Raised to end a takeover with a `TakeoverFailed` effect."""

    def __init__(
        self, message: str, exit_code: int, found: SinkKafkaMismatchFound | None = None
    ) -> None:
        super().__init__(message)
        self.effect = TakeoverFailed(message, exit_code, found)


def take_over_partitions(
    partitions: frozenset[Partition], options: TakeoverOptions
) -> TakeoverSteps[None]:
    """Take over a fixed set of partitions; a change of the assignment needs another takeover.

    The last effect is ``TakeoverReadyToCommit`` or ``TakeoverFailed``.
    """
    invariant(partitions, "INV-TAKEOVER-1: a takeover must have at least one partition")
    markers = check_response_type(
        (yield ReadUnstableCommitMarkers(partitions)), UnstableCommitMarkersRead
    ).markers
    fenced = frozenset({options.own})
    to_fence = (_find_owners_to_fence(partitions, markers) - fenced) | options.dead
    settled: Mapping[Incarnation, CommitEpoch] | None = None
    try:
        while settled is None:
            if to_fence:
                check_response_type((yield FenceIncarnations(to_fence)), IncarnationsFenced)
                fenced |= to_fence
            markers = yield from _read_stable_commit_markers(partitions)
            # A transaction that was committed after the first reading may name an owner that is not
            # fenced: it may still write.
            to_fence = _find_owners_to_fence(partitions, markers) - fenced
            if not to_fence:
                settled = yield from _resolve_previous_owners_sink_txns(markers, options)
        bounds = check_response_type((yield ReadLogBounds(partitions)), LogBoundsRead).bounds
        starts = {
            each: _choose_start_position(each, markers[each], bounds[each], options)
            for each in sorted(markers)
        }
    except _TakeoverError as failure:
        yield failure.effect
        return
    check_response_type((yield RestoreStateStores(partitions)), StateStoresRestored)
    invariant(
        _find_owners_to_fence(partitions, markers) <= fenced and frozenset(starts) == partitions,
        "INV-TAKEOVER-4: a claim requires that all previous owners are fenced and start offsets "
        "are known",
        starts=starts,
    )
    yield TakeoverReadyToCommit(starts, settled)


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
    return find_owners_that_may_still_write(markers)


def _read_stable_commit_markers(
    partitions: frozenset[Partition],
) -> TakeoverSteps[Mapping[Partition, CommittedOffset]]:
    """Read the commit markers, retrying while an open transaction blocks the offsets.

    There is no retry limit, because a restart of the process would not end the wait.
    """
    event = yield ReadStableCommitMarkers(partitions)
    reads = 0
    while isinstance(event, OffsetsStillPending):
        reads += 1
        event = yield ReadStableCommitMarkers(partitions, PENDING_RETRY_S, reads)
    return check_response_type(event, StableCommitMarkersRead).markers


def _resolve_previous_owners_sink_txns(
    markers: Mapping[Partition, CommittedOffset], options: TakeoverOptions
) -> TakeoverSteps[Mapping[Incarnation, CommitEpoch] | None]:
    """Commit or roll back the prepared sink transactions of previous owners.

    Returns:
        ``PreviousSinkTxnsResolved.settled``, or None if the commit markers have changed meanwhile.
        The takeover then has to begin again.
    """
    if (message := explain_lost_offsets(markers)) is not None:
        raise _TakeoverError(message, exit_code=4)
    if options.participants is TwoPhaseSinkPresence.NONE:
        if (
            message := explain_missing_sinks(extract_commit_markers(markers), frozenset())
        ) is not None:
            raise _TakeoverError(message, exit_code=2)
        return {}
    found = yield from resolve_previous_sink_txns(options.own, markers)
    match found:
        case RemovedSinksStillNeeded(message):
            raise _TakeoverError(message, exit_code=2)
        case SinkKafkaMismatchFound(message):
            raise _TakeoverError(message, 4, found)
        case _:
            return None if found is None else found.settled


def _choose_start_position(
    partition: Partition, committed: CommittedOffset, bounds: LogBounds, options: TakeoverOptions
) -> PartitionStartPosition:
    """Return the position at which processing of a partition starts."""
    offset, marker = committed.offset, committed.marker
    if offset is None:
        from_start = partition.topic in options.materialized or (
            options.reset_policy is OffsetResetPolicy.EARLIEST
            and partition.topic not in options.from_end
        )
        begin = bounds.log_start_offset if from_start else bounds.log_end_offset
        return PartitionStartPosition(begin, is_new=True, is_first=True)
    if partition.topic in options.skipped:
        offset = max(offset, bounds.log_start_offset)
    _check_offset_in_log(partition, offset, bounds)
    watermark, owner = (None, None) if marker is None else (marker.clock, marker.incarnation)
    # At the end of the log there is no record that a lost owner could have begun.
    is_at_end = offset == bounds.log_end_offset
    attempts = (
        0
        if is_at_end
        else compute_attempt_count_on_takeover(marker, {options.own, *options.former})
    )
    return PartitionStartPosition(offset, attempts, watermark, marker is None, owner)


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
