"""Defines the steps by which a worker takes over newly assigned partitions.

The worker performs these steps in order (see ARCHITECTURE):

1. Fence the previous owners. The worker skips itself, and any owner that released its partition
   cleanly.
2. Commit or roll back the transactions that previous owners left prepared in two-phase sinks
   (`prepared_txn_recovery`).
3. Restore the state.
4. Make a first commit on the partitions (the *claim*). Records are processed only afterwards.

The metadata of each committed offset identifies the previous owner. But the offsets are reliable
only after every worker that might still commit is fenced. So step 1 reads them twice. The first
read does not wait for open transactions, and only identifies the workers to fence. The second read
waits for open transactions, and is authoritative. If the second read shows an owner that is not
fenced yet, the worker fences that owner and reads again.

This module must never import clocks, I/O or Faust. It yields requests (effects), and the engine
does the waiting and reading.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from enum import StrEnum

from msgspec import Struct, field

from onceflow.decisions.commit.offset_metadata_codec import (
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
from onceflow.ids import BACKLOG_OFFSET_MAX, CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S


class OffsetResetPolicy(StrEnum):
    """The start position for a partition that has no committed offset."""

    EARLIEST = "earliest"
    LATEST = "latest"


# Events


class UnstableCommitMarkersRead(Struct, frozen=True):
    """The response to ``ReadUnstableCommitMarkers``: committed offsets and their metadata.

    The read did not wait for open transactions, which may still change the offsets.
    """

    markers: Mapping[Partition, CommittedOffset]


class StableCommitMarkersRead(Struct, frozen=True):
    """The committed offsets and metadata that ``ReadStableCommitMarkers`` requested.

    No open transaction had pending offsets for these partitions during the read.
    """

    markers: Mapping[Partition, CommittedOffset]


class OffsetsStillPending(Struct, frozen=True):
    """The committed offsets of these partitions cannot be read yet, due to an open transaction.

    This event is a response to ``ReadStableCommitMarkers``.
    """

    partitions: frozenset[Partition]


class LogBounds(Struct, frozen=True):
    """A partition's log start offset and log end offset (high watermark)."""

    log_start_offset: Offset
    log_end_offset: Offset


class LogBoundsRead(Struct, frozen=True):
    """The start and end offsets of each partition, as requested by ``ReadLogBounds``.

    The committed offsets of the ``recreated`` partitions belong to a deleted topic of a pattern.
    """

    bounds: Mapping[Partition, LogBounds]
    recreated: frozenset[Partition] = frozenset()


class StateStoresRestored(Struct, frozen=True):
    """The state stores now hold every committed change.

    This event answers ``RestoreStateStores``.
    """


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
    """Asks the engine to read the committed offsets and metadata of some partitions.

    The read does not wait for open transactions. The result is therefore *unstable*: an open
    transaction may still commit newer offsets. A takeover uses the result to find the previous
    owners that it must fence.
    """

    partitions: frozenset[Partition]


class ReadStableCommitMarkers(Struct, frozen=True):
    """Asks the engine to read committed offsets and their metadata, with read_committed.

    The response is ``StableCommitMarkersRead``, or ``OffsetsStillPending`` if an open transaction
    blocks the read.

    Fields:
        after_s: how long to wait before the read.
        waited_reads: the number of earlier reads that were blocked.
    """

    partitions: frozenset[Partition]
    after_s: float = 0.0
    waited_reads: int = 0


class ReadLogBounds(Struct, frozen=True):
    """Asks the engine for the log start offset and the high watermark of these partitions.

    The engine reads them with read_uncommitted.
    """

    partitions: frozenset[Partition]


class RestoreStateStores(Struct, frozen=True):
    """Asks the engine to open all state stores of these partitions' tasks, and restore them.

    Each store is restored from its changelog, up to the high watermark.
    """

    partitions: frozenset[Partition]


class TakeoverReadyToCommit(Struct, frozen=True):
    """Reports that a takeover of partitions is complete, except for the first commit.

    ``starts`` holds the position at which to start reading each partition. The engine passes
    these positions to the commit state machine in a ``TakeoverCompleted`` event.
    """

    starts: Mapping[Partition, PartitionStartPosition]
    settled: Mapping[Incarnation, CommitEpoch] = field(
        default_factory=dict["Incarnation", "CommitEpoch"]
    )
    """Maps each fenced previous owner to the last transaction that it committed in the sinks.

    The values are transaction numbers (epochs).
    """


class TakeoverFailed(Struct, frozen=True):
    """The worker cannot take over its new partitions, and must exit with ``exit_code``."""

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


type TakeoverSteps[T] = Generator[TakeoverEffect, object, T]
"""A generator that takes over partitions. It yields requests, and the engine sends responses."""


class TakeoverOptions(Struct, frozen=True):
    """The settings for taking over newly assigned partitions.

    Fields:
        materialized: the source topics of materialized tables. If such a topic has no
            committed offset, it is read from the beginning, regardless of ``reset_policy``.
        dead: the killed worker instances that ran on this machine. They are always fenced,
            because they may have left a transaction open without ever committing an offset.
        former: the instance ids that this process used earlier. They are fenced like other
            previous owners, but do not count as crashes in poison-pill detection.
        skipped: the topics that this application version leaves to the other version during a
            blue/green upgrade. In these topics, a committed offset below the log start offset
            is not an error. The log start offset is used instead.
        from_end: the topics that are read from the end if they have no committed offset,
            regardless of ``reset_policy``.
        added: the partitions that were added to a topic while the application read it. Without a
            committed offset, they are read from the beginning in any case.
    """

    own: Incarnation
    reset_policy: OffsetResetPolicy
    participants: TwoPhaseSinkPresence = TwoPhaseSinkPresence.NONE
    materialized: frozenset[str] = frozenset()
    dead: frozenset[Incarnation] = frozenset()
    former: frozenset[Incarnation] = frozenset()
    skipped: frozenset[str] = frozenset()
    from_end: frozenset[str] = frozenset()
    added: frozenset[Partition] = frozenset()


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
    """Yield the steps (effects) that the engine must perform to take over new partitions.

    The last step is ``TakeoverReadyToCommit`` or ``TakeoverFailed``. If the assignment changes in
    the meantime, the engine must start a new takeover.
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
        logs = check_response_type((yield ReadLogBounds(partitions)), LogBoundsRead)
        valid = {**markers, **dict.fromkeys(logs.recreated, CommittedOffset(None, None))}
        starts = {
            each: _choose_start_position(each, valid[each], logs.bounds[each], options)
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
    """Return the previous owners that never released these partitions, and so may still write."""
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
    """Read the committed offsets and metadata, retrying while an open transaction blocks them.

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
    """Commit or roll back the sink transactions that previous owners left prepared.

    Args:
        markers: The committed offsets of the partitions that this worker is taking over,
            with their metadata.
        options: The options of the takeover.

    Returns:
        For each fenced owner, the number of its last committed transaction that wrote to the
        sinks (``PreviousSinkTxnsResolved.settled``).

        None if the committed offsets or their metadata have changed since ``markers`` was
        read. The takeover must then begin again.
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
        from_start |= partition in options.added
        begin = bounds.log_start_offset if from_start else bounds.log_end_offset
        return PartitionStartPosition(begin, is_new=True, is_first=True)
    if partition.topic in options.skipped:
        offset = max(offset, bounds.log_start_offset)
    elif (sort := committed.sort_state) and BACKLOG_OFFSET_MAX < sort.fetch_offset < offset:
        _check_offset_in_log(partition, Offset(sort.fetch_offset), bounds, is_sorted=True)
    _check_offset_in_log(partition, offset, bounds, is_sorted=committed.sort_state is not None)
    watermark, owner = (None, None) if marker is None else (marker.clock, marker.incarnation)
    # At the end of the log there is no record that a lost owner could have begun.
    is_at_end = offset == bounds.log_end_offset
    attempts = (
        0
        if is_at_end
        else compute_attempt_count_on_takeover(marker, {options.own, *options.former})
    )
    return PartitionStartPosition(offset, attempts, watermark, marker is None, owner)


def _check_offset_in_log(
    partition: Partition, offset: Offset, bounds: LogBounds, *, is_sorted: bool
) -> None:
    """Fail the takeover if the committed offset is outside the partition's log."""
    if bounds.log_start_offset <= offset <= bounds.log_end_offset or offset <= BACKLOG_OFFSET_MAX:
        return
    where = f"{partition.topic}[{partition.number}]"
    if offset < bounds.log_start_offset:
        caveat = "The topic is sorted, so some of them may have been processed. " * is_sorted
        raise _TakeoverError(
            f"Offsets {offset} to {bounds.log_start_offset - 1} of {where} were deleted before "
            "they were processed (by retention or manually). Their records are lost, unless they "
            f"held only transaction markers and aborted records. {caveat}"
            "To accept the loss, stop all "
            "workers and run 'onceflow reset MODULE:APP --keep-tables --to kept --execute', which "
            "lists the --offset options to add. See 'onceflow docs troubleshooting'.",
            exit_code=4,
        )
    raise _TakeoverError(
        f"offset {offset} of {where} was committed, but its log ends at {bounds.log_end_offset}: "
        "the topic was truncated or recreated. Continuing would skip or duplicate records. Find "
        "out what happened to the topic, and stop all workers. Start from scratch with empty "
        "tables: 'onceflow reset MODULE:APP --execute'. Or keep the tables: 'onceflow reset "
        "MODULE:APP --keep-tables --to kept --execute', with --offset TOPIC:PARTITION=OFFSET for "
        "the first unprocessed record of each affected partition. See "
        "'onceflow docs troubleshooting'.",
        exit_code=4,
    )
