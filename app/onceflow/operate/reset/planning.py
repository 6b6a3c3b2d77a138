"""Plans ``onceflow reset``: what the reset will change, and whether anything prevents it.

A reset lets an application start over. It empties the tables and sets the committed offsets.
Offsets, changelogs and local stores must change together, and no worker may see a half-done reset.

So the reset first commits a *guard*, which is offset metadata that no worker accepts. A worker that
finds the guard exits with code 4, and shows the guard in its error. The last step replaces the
guard with the new offsets, in one request. If the reset is interrupted, the guard stays. Running
the reset again then repeats all steps.

The reset empties a changelog by writing tombstones. State stores on other machines later read the
tombstones, and become empty too. Truncating or recreating the changelog would not work, because
those stores would not notice.

Earlier results stay in the output topics and sinks, so reprocessing writes these results a second
time. The plan lists the affected topics and sinks. `review` adds the harms to refuse.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import (
    NO_COMMIT_EPOCH,
    CommitMarker,
    PartitionReleaseState,
)
from onceflow.decisions.harms import Harm, list_refusals
from onceflow.decisions.order.sort_state import SortState
from onceflow.decisions.rescale_plan import Backlog
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata.first_topic_ids import find_first_topic_ids, iter_first_id_records
from onceflow.engine.metadata.key_ranges import iter_implied_range_records
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.upgrade_records import (
    iter_emptied_table_records,
    iter_stored_tables_records,
)
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import BACKLOG_OFFSET_MAX, Partition
from onceflow.kafka.committed_offsets import OffsetAndMetadata
from onceflow.operate.stopped_app.guards import (
    EMPTYING_SUFFIX,
    IMPORT_GUARD,
    RESET_GUARD,
    RESTORE_GUARD,
    parse_marker_or_none,
)
from onceflow.operate.stopped_app.lockout_plan import (
    CommittedOffsetChange,
    LockoutPlan,
    PreservedOffsetMetadata,
    TableResetMode,
)
from onceflow.operate.stopped_app.requirements import REQUIREMENTS
from onceflow.operate.stopped_app.state import ChangelogInfo, OffsetBounds, StoppedAppState

_REQUIREMENTS_BY_GUARD = {
    RESET_GUARD: REQUIREMENTS["reset"],
    RESTORE_GUARD: REQUIREMENTS["savepoint restore"],
    IMPORT_GUARD: REQUIREMENTS["state import"],
}


class DuplicatedOutputs(NamedTuple):
    """The topics and sinks that would receive the same results again after a reset.

    These outputs are found by analyzing the application's code.

    Fields:
        topics: The topics to which agents and tables would send their results again.
        sinks: The sinks that would get their rows again. A row with a key replaces the existing
            row.
        read_twice: The subset of ``topics`` from which the application would read both its earlier
            results and its new results.
        sink_labels: The display names of ``sinks``, in the same order.
    """

    topics: tuple[str, ...] = ()
    sinks: tuple[str, ...] = ()
    read_twice: tuple[str, ...] = ()
    sink_labels: tuple[str, ...] = ()


class ResetStartPosition(StrEnum):
    """The position from which the application reads its input after a reset."""

    EARLIEST = "earliest"
    LATEST = "latest"
    TIME = "time"
    KEPT = "kept"
    """Resume at the committed offsets, or at their backed-up copies if they have expired."""


@dataclass(frozen=True, slots=True)
class ResetRequest:
    """The options that the user passed to ``onceflow reset``.

    Attributes:
        start_at: Where reading starts after the reset. ``offsets`` and ``at_end`` override this
            position for the partitions and topics that they list.
        at_end: The topics to read from their end, because the application writes them itself.
        skips_replayed: Whether the agents skip the copies that ``dlq replay`` has written.
        accepted: The names of the harms that the user accepts.
    """

    start_at: ResetStartPosition = ResetStartPosition.EARLIEST
    time_ms: int | None = None
    offsets: Mapping[Partition, int] = field(default_factory=dict["Partition", int])
    at_end: frozenset[str] = frozenset()
    tables: TableResetMode = TableResetMode.EMPTIED
    skips_replayed: bool = False
    accepted: frozenset[str] = frozenset()

    @property
    def recomputes_everything(self) -> bool:
        """Whether the state will be that of all input from one point on."""
        starts = ResetStartPosition.EARLIEST, ResetStartPosition.TIME
        return self.tables is TableResetMode.EMPTIED and self.start_at in starts


@dataclass(frozen=True, slots=True, kw_only=True)
class ResetPlan(LockoutPlan):
    """The changes that a reset will make, and any reasons that block the reset.

    Attributes:
        refusals: The reasons that block the reset, each with advice for the user.
        is_unfinished: Whether an earlier reset was interrupted. This reset then repeats all steps.
        again: The topics and sinks that will receive the same results a second time.
        obsolete_letters: The number of dead-letter records that can no longer be replayed from the
            DLQ, because the reset reprocesses the original records.
        untraced_letters: Those of them that failed in an internal topic, so that it is unknown
            whether their input is among the reprocessed records.
        applied_twice: The topics whose offsets move back although the tables are kept.
        uncertain: The offsets that kept tables may include, although the offset backup does not.
        skipped: The offsets that are passed although the tables are kept, and no option says so.
        known: Each partition's offset before the reset, if it has a valid one.
        harms: The wrong results and losses that the plan causes. Each blocks it, unless its name is
            in ``accepted``.
    """

    changelogs: Sequence[ChangelogInfo]
    refusals: Sequence[str]
    is_unfinished: bool
    again: DuplicatedOutputs
    obsolete_letters: int = 0
    untraced_letters: Sequence[DeadLetterLocation] = ()
    applied_twice: Sequence[str] = ()
    uncertain: Mapping[Partition, range] = field(default_factory=dict[Partition, range])
    skipped: Mapping[Partition, range] = field(default_factory=dict[Partition, range])
    known: Mapping[Partition, int] = field(default_factory=dict[Partition, int])
    harms: Sequence[Harm] = ()
    accepted: frozenset[str] = frozenset()

    def list_refusals(self) -> list[str]:
        """Return all that blocks the plan, including the harms that are not accepted."""
        return [*self.refusals, *list_refusals(self.harms, self.accepted)]


def plan_reset(
    app_id: str, request: ResetRequest, state: StoppedAppState, guard: str = RESET_GUARD
) -> ResetPlan:
    _check_named_topics(request, state)
    if keeps_state := request.tables is TableResetMode.KEPT and bool(state.changelogs):
        state = _discard_rewound_offsets(state)
    known = {p: at.offset for p, at in state.kept.items()}
    known |= {p: at.offset for p, at in state.committed.items() if at.offset is not None}
    known = {p: offset for p, offset in known.items() if p not in state.made_again}
    # A topic that has yet to join a pattern is read from its start.
    matched = {n for e in (state.topology.patterns if state.topology else ()) for n in e.all_topics}
    joining = {p: at.low for p, at in state.bounds.items() if p.topic in matched}
    starts = {
        p: _choose_start_offset(p, request, state, known.get(p, joining.get(p)))
        for p in state.bounds
    }
    _check_start_offsets({**request.offsets, **starts}, state.bounds)
    moves = [
        CommittedOffsetChange(p, state.committed[p].offset, at)
        for p, at in sorted(starts.items())
        if at is not None
    ]
    resumed = {p: to for p, _, to in moves if keeps_state}
    is_emptied = request.tables is TableResetMode.EMPTIED
    return ResetPlan(
        app_id=app_id,
        moves=moves,
        changelogs=[each for each in state.changelogs if each.offsets and is_emptied],
        directories=state.directories if is_emptied else (),
        to_fence=state.unreleased_owners,
        refusals=[*_iter_refusals(request, state, guard)],
        is_unfinished=any(each.startswith(guard) for each in state.guards),
        stays={
            p: _get_preserved_metadata(p, state)
            if request.tables is TableResetMode.KEPT
            else PreservedOffsetMetadata()
            for p in state.bounds
        },
        tables=request.tables,
        topic_ids=state.topic_ids,
        again=_find_duplicated_outputs(moves, known, request, state),
        known_topics=state.known_topics,
        has_past=state.has_past,
        rescale=state.rescale,
        batch_bytes=state.batch_bytes,
        guard=guard,
        applied_twice=sorted(
            {
                p.topic
                for p, to in resumed.items()
                # In a topic that has lost its end, the same offsets may have other records.
                if state.is_rewind(p, known.get(p, to), to) and known[p] <= state.bounds[p].high
            }
        ),
        uncertain={
            p: range(to, state.bounds[p].high)
            for p, to in resumed.items()
            if may_be_processed(p, to, state)
        },
        skipped=_find_skipped_offsets(moves, known, request, state),
        known=known,
        accepted=request.accepted,
        table_records=[*_iter_table_records(state, is_emptied=is_emptied)],
        key_range_records=[*iter_implied_range_records(state.metadata)],
        first_id_records=[
            *iter_first_id_records(find_first_topic_ids(state.metadata), state.metadata)
        ],
    )


def _iter_table_records(state: StoppedAppState, *, is_emptied: bool) -> Iterator[MetadataRecord]:
    yield from iter_stored_tables_records(state.metadata, empties_tables=is_emptied)
    if is_emptied:
        emptied = {each.topic for each in state.changelogs}
        yield from iter_emptied_table_records(state.metadata, emptied, wall_ms())


def _check_named_topics(request: ResetRequest, state: StoppedAppState) -> None:
    read = {partition.topic for partition in state.bounds}
    unknown_topics = sorted((request.at_end - read) | {p.topic for p in request.offsets} - read)
    if unknown_topics:
        raise ConfigError(
            f"The application does not read {', '.join(unknown_topics)}. Nothing was changed. Its "
            f"input topics are: {', '.join(sorted(read)) or 'none yet'}."
        )


def _find_skipped_offsets(
    moves: Sequence[CommittedOffsetChange],
    known: Mapping[Partition, int],
    request: ResetRequest,
    state: StoppedAppState,
) -> dict[Partition, range]:
    """``--to latest`` states the gap, and so does an ``--offset`` just after expired input."""
    if request.tables is TableResetMode.EMPTIED or request.start_at is ResetStartPosition.LATEST:
        return {}
    return {
        p: range(known[p], to)
        for p, _, to in moves
        if to > known.get(p, to) and request.offsets.get(p) != state.bounds[p].low
    }


def may_be_processed(partition: Partition, offset: int, state: StoppedAppState) -> bool:
    """Return whether a killed worker may have passed ``offset`` in a commit that is now gone."""
    backup = state.kept.get(partition)
    return (
        backup is not None
        and not (backup.is_last or state.committed[partition].metadata)
        and partition not in state.made_again
        and offset < state.bounds[partition].high
    )


def _discard_rewound_offsets(state: StoppedAppState) -> StoppedAppState:
    """Treat the offsets that another tool has moved back as expired, so that their backup counts.

    The tables include all records up to the backup.
    """
    rewound = {
        partition: OffsetAndMetadata(None, "")
        for partition, at in state.committed.items()
        if at.offset is not None and not at.metadata
        if (backup := state.kept.get(partition)) and backup.is_rewound_to(at.offset)
    }
    return replace(state, committed={**state.committed, **rewound})


def _find_duplicated_outputs(
    moves: Sequence[CommittedOffsetChange],
    known: Mapping[Partition, int],
    request: ResetRequest,
    state: StoppedAppState,
) -> DuplicatedOutputs:
    """Return the topics and sinks that would receive results twice after the reset.

    ``known`` has each partition's offset before the reset.
    """
    topology = state.topology
    if topology is None or state.is_standby:  # The output of a standby is discarded.
        return DuplicatedOutputs()
    has_lost_offsets = not (known or state.made_again) and any(e.offsets for e in state.changelogs)
    if has_lost_offsets and request.tables is TableResetMode.EMPTIED:
        known = {partition: bounds.high for partition, bounds in state.bounds.items()}
    rewound = {
        p.topic
        for p, _, to in moves
        if state.is_rewind(p, known.get(p, 0), to) or may_be_processed(p, to, state)
    }
    edges = [edge for edge in topology.edges if edge.kind is not EdgeKind.LOGS]
    unread = {p.topic for p, _, after in moves if after < state.bounds[p].high}

    def find_written(inputs: Iterable[str]) -> set[str]:
        reached = find_reachable_nodes([f"topic:{each}" for each in inputs], edges)
        return {edge.end for edge in edges if edge.start in reached}

    written = find_written(rewound)
    if request.recomputes_everything:  # An earlier reset may have rewound the writer's input.
        written |= find_written(unread) & {f"topic:{each}" for each in rewound}
    topics = [e.name for e in topology.topics if not e.is_own and f"topic:{e.name}" in written]
    readers = Counter(edge.start for edge in edges if edge.kind is EdgeKind.READS)
    # A materialized table ends up the same, however often it gets its records.
    unread -= {each for each in state.followed if readers[f"topic:{each}"] == 1}
    sinks = [each for each in topology.sinks if f"sink:{each.name}" in written]
    return DuplicatedOutputs(
        tuple(sorted(topics)),
        tuple(each.name for each in sinks),
        tuple(sorted(topology.read_topics.intersection(topics, unread))),
        tuple(each.called for each in sinks),
    )


def _choose_start_offset(
    partition: Partition, request: ResetRequest, state: StoppedAppState, known: int | None
) -> int | None:
    """Return the offset at which the application will read a partition after the reset.

    ``known`` is the partition's committed or backed-up offset, or None if it has neither. The
    result is None if the offset should be kept but is unknown.
    """
    bounds, topic = state.bounds[partition], partition.topic
    is_internal = topic in state.between or topic.endswith(REPARTITION_SUFFIX)
    is_emptied = request.tables is TableResetMode.EMPTIED
    is_kept = request.start_at is ResetStartPosition.KEPT and topic not in state.of_followers
    sort = None if is_emptied else _find_sort_state(partition, state)
    if partition in request.offsets:
        start = _convert_to_position(partition, request.offsets[partition], sort, bounds)
    elif topic in request.at_end or (is_internal and is_emptied and not is_kept):
        start = bounds.high
    elif is_internal and not is_emptied:
        # Unread repartitioned records are in no table yet, and will not be sent again.
        start = known if (known or 0) < 0 else min(max(known or 0, bounds.low), bounds.high)
        if partition in state.made_again and bounds.low < bounds.high:
            raise ConfigError(
                f"The internal topic {topic} was replaced by one that has records, as on a "
                "mirrored cluster, so it is unknown which of them the tables include. Nothing was "
                f"changed. If all were processed, add --at-end {topic}; otherwise use --offset. "
                "See 'onceflow docs disaster-recovery'."
            )
    elif is_emptied and topic in state.followed:
        # A materialized table is rebuilt from the whole topic, and so are its joins.
        start = bounds.low
    elif request.start_at is ResetStartPosition.KEPT:
        # A sorted partition may have lost unprocessed records before its committed position.
        start = sort.fetch_offset if sort and 0 <= sort.fetch_offset < bounds.low else known
    elif request.start_at is ResetStartPosition.EARLIEST:
        start = bounds.low
    else:
        at_time = bounds.at_time if request.start_at is ResetStartPosition.TIME else None
        # Records that came since the bounds were read may be the first ones at that time.
        start = bounds.high if at_time is None else min(at_time, bounds.high)
    return start


def _convert_to_position(
    partition: Partition, offset: int, sort: SortState | None, bounds: OffsetBounds
) -> int:
    """Return what to commit for ``--offset``, which differs only in a sorted partition."""
    if sort is None or offset in (sort.position, bounds.high):
        return offset
    if 0 <= sort.fetch_offset <= offset == bounds.low:
        return sort.skip_to(offset).position
    raise ConfigError(
        f"{partition.topic}[{partition.number}] is processed in time order, so moving its offset "
        "would skip some records and repeat others. Nothing was changed. To skip a record, "
        "use the agent's on_error. See 'onceflow docs record-order'."
    )


def _find_last_commit(
    partition: Partition, state: StoppedAppState
) -> tuple[int | None, CommitMarker | None]:
    """Return a partition's committed offset and marker, or those of its offset backup."""
    committed, backup = state.committed[partition], state.kept.get(partition)
    last = committed if committed.offset is not None or backup is None else backup
    return last.offset, parse_marker_or_none(last.metadata)


def _find_sort_state(partition: Partition, state: StoppedAppState) -> SortState | None:
    """Return the sort state of the last commit, unless its offset or its topic was replaced."""
    offset, marker = _find_last_commit(partition, state)
    if offset is None or marker is None or marker.sort is None or partition in state.made_again:
        return None
    # An interrupted reset has moved the state past deleted records, but not yet the offset.
    is_current = offset <= marker.sort.position <= max(offset, state.bounds[partition].low)
    return marker.sort if is_current else None


def _check_start_offsets(
    starts: Mapping[Partition, int | None], bounds: Mapping[Partition, OffsetBounds]
) -> None:
    """Raise `ConfigError` if a start offset is unknown or out of range.

    Also raise it for a partition that does not exist.
    """
    names = {each: f"{each.topic}[{each.number}]" for each in sorted(starts)}
    missing = [name for each, name in names.items() if starts[each] is None]
    if missing:
        raise ConfigError(
            f"There is no committed offset or offset backup for {', '.join(missing)}. Nothing was "
            "changed. Specify the start with --offset, or pass a time such as --to "
            "2026-01-31T15:00:00Z."
        )
    problems, options = list[str](), list[str]()
    for partition, name in names.items():
        if partition not in bounds:
            raise ConfigError(f"{name} does not exist. Nothing was changed.")
        (low, high, _), offset = bounds[partition], starts[partition]
        if offset is not None and offset > BACKLOG_OFFSET_MAX and not low <= offset <= high:
            problems.append(f"{name} would start at {offset}, outside its log ({low} to {high})")
            if offset < low:
                options.append(f"--offset {partition.topic}:{partition.number}={low}")
    if problems:
        advice = (
            f"To skip the deleted offsets, and lose any records in them, add: {' '.join(options)}"
            if len(options) == len(problems)
            else "Choose an offset in each log with --offset TOPIC:PARTITION=OFFSET."
        )
        raise ConfigError(f"{'; '.join(problems)}. Nothing was changed. {advice}")


def _get_preserved_metadata(
    partition: Partition, state: StoppedAppState
) -> PreservedOffsetMetadata:
    """Return the offset metadata to preserve for a partition when a reset keeps the tables.

    Two things are preserved:

    - The commit marker of the partition's last offset. The marker holds the watermark, which
      keeps closed windows closed. Its attempt count and its fields about two-phase sinks are
      cleared, and its sort state forgets deleted records.
    - The names of the materialized tables that have received all of the partition's records
      so far, and so need no backfill. The names come from the offset backup.
    """
    backup, sort = state.kept.get(partition), _find_sort_state(partition, state)
    if sort and sort.fetch_offset >= 0:  # Negative offsets are in the backlog of a rescale.
        sort = sort.skip_to(state.bounds[partition].low)
    # Keep the marker: without its watermark, closed windows would reopen. A table-table join also
    # needs its last owner, to detect that the application has run without the join.
    _, marker = _find_last_commit(partition, state)
    text = "" if marker is None else replace(release_marker(marker), sort=sort).encode()
    return PreservedOffsetMetadata(text, None if backup is None else backup.tables)


def release_marker(marker: CommitMarker) -> CommitMarker:
    """Return a marker for an offset that may be rewound: without attempts and two-phase sinks."""
    return replace(
        marker,
        released=PartitionReleaseState.RELEASED,
        attempts=0,
        with_participants=NO_COMMIT_EPOCH,
        participants=(),
    )


def _iter_refusals(request: ResetRequest, state: StoppedAppState, guard: str) -> Iterable[str]:
    requirements = _REQUIREMENTS_BY_GUARD[guard]
    if request.tables is TableResetMode.EMPTIED:
        yield from state.find_refusals(requirements, finishes=_REQUIREMENTS_BY_GUARD)
        return
    yield from state.find_refusals(requirements, finishes=(guard,))
    if any(e.startswith(guard) and e.endswith(EMPTYING_SUFFIX) for e in state.guards):
        yield (
            "an interrupted reset has already emptied some tables: run the reset without "
            "--keep-tables"
        )


def find_first_reads(plan: ResetPlan, state: StoppedAppState) -> dict[Partition, int]:
    """Return the offsets from which the application reads its partitions after a reset.

    An offset that stays in a rescale's backlog comes after all that was processed before.
    """
    backlogs = state.rescale.backlogs if state.rescale else dict[Partition, Backlog]()
    return {
        p: backlogs[p].resume if before == after < 0 and p in backlogs else after
        for p, before, after in plan.moves
    }


def block_reset_if_redrives_duplicate(
    plan: ResetPlan,
    state: StoppedAppState,
    redriven: Iterable[tuple[Partition, int]],
    copies: str = "",
) -> ResetPlan:
    """Block a reset that would make the application process a replayed dead letter twice.

    ``onceflow dlq replay`` appends a copy of a failed record to the record's topic. If the
    reset rewinds to the original record or earlier, the application reads both of them.

    ``redriven`` has the partition and offset of each original. Return ``plan``, with a reason
    added to its ``refusals`` if any original would be read again. ``copies`` describes the
    records that the agents must skip, unless they may skip all replayed records.
    """
    starts = find_first_reads(plan, state)
    duplicates = [at for partition, at in redriven if at >= starts.get(partition, at + 1)]
    if not duplicates:
        return plan
    noun = "record" if len(duplicates) == 1 else "records"
    reason = (
        f"{len(duplicates)} {noun} that 'onceflow dlq replay' resent would count twice, because "
        "the application would read both the original and the copy: make the agents skip "
        f"{copies or 'records with the header onceflow-replay-of'} until all existing input is "
        "processed, and add --sent-back-skipped"
    )
    return replace(plan, refusals=[*plan.refusals, reason])


def join_refusals(refusals: Sequence[str], harms: Sequence[Harm], accepted: frozenset[str]) -> str:
    """Return the end of the sentence "X cannot be done", and the harms after it."""
    return " ".join(
        [f": {'; '.join(refusals)}." if refusals else ".", *list_refusals(harms, accepted)]
    )


def check_reset_allowed(plan: ResetPlan) -> None:
    """Raise `DataAtRisk` if anything blocks the reset."""
    if plan.list_refusals():
        raise DataAtRisk(
            f"{plan.app_id} cannot be reset yet, because data could be lost or duplicated"
            f"{join_refusals(plan.refusals, plan.harms, plan.accepted)} Nothing was changed. Fix "
            "this, and run the command again. See 'onceflow docs backfills'."
        )
