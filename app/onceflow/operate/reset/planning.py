"""Plans a reset: which offsets, tables and stores it changes, and what speaks against it.

A reset lets an application start over. It empties the tables and sets the committed offsets. Three
things must change together, but are in different places: offsets, changelogs and local stores. So
that no worker ever sees a half-done reset, the offsets first get a *guard*: metadata that no worker
accepts as a marker. While it is there, every worker that gets a partition exits with code 4 and
shows the guard in its error. The last step replaces the guard by the new offsets, in one request.
If the reset is interrupted, the guard stays. Running the reset again then does everything.

The reset writes tombstones instead of deleting records from changelogs. A store on another machine
is at an older offset of the changelog. It reads the tombstones and becomes empty too. If the log
had been truncated or created again, that store would not notice.

Earlier results stay in their topics and sinks, which get them a second time after the reset. The
plan names these topics and sinks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple

from onceflow.decisions.commit.marker import NO_COMMIT_EPOCH, Handover, KeptPosition, Marker, parse
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.runtime.topology_description import EdgeKind, Topology, reached
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Incarnation, Partition
from onceflow.kafka.admin import Member
from onceflow.kafka.offsets import Committed


class Again(NamedTuple):
    """Topics and sinks that get results twice, as far as the agents' code shows it; names, sorted.

    Fields:
        topics: topics to which agents and tables send results again.
        sinks: sinks that get rows again; rows with a key replace the existing ones.
        read_twice: those of the topics that the application also reads, from a point before its
            earlier results: it would process the earlier and the new ones.
        sink_labels: what people call the sinks, in their order.
    """

    topics: tuple[str, ...] = ()
    sinks: tuple[str, ...] = ()
    read_twice: tuple[str, ...] = ()
    sink_labels: tuple[str, ...] = ()


GUARD = "unfinished onceflow reset: run it again with --execute"
"""Start of the offset metadata while a reset is under way; the id of the run follows in brackets.
Then follows what the next run has to know: `EMPTYING`, or the marker that stays. Workers refuse
metadata that is not a marker, and show it in their error."""

RESCALE_GUARD = "unfinished onceflow rescale: run it again with --execute"
"""The same while rows move into new partitions."""

EMPTYING = "emptying tables"
"""End of the guard of a reset that does not keep the tables."""

_WAIT = (
    "wait for the transaction to time out (30 s by default). If it stays open, it is a hanging "
    "transaction: run 'onceflow txn end-forgotten MODULE:APP'"
)


class StartAt(StrEnum):
    """Offset at which the application starts to read its input."""

    EARLIEST = "earliest"
    LATEST = "latest"
    TIME = "time"
    KEPT = "kept"
    """The last known position of the application."""


class Tables(StrEnum):
    """Whether the reset empties the tables."""

    EMPTIED = "emptied"
    KEPT = "kept"


@dataclass(frozen=True, slots=True)
class ResetWish:
    """Options of a reset.

    Attributes:
        start_at: start of every partition that the other options do not name.
        at_end: topics to read from their end, because the application writes them itself.
    """

    start_at: StartAt = StartAt.EARLIEST
    time_ms: int | None = None
    offsets: Mapping[Partition, int] = field(default_factory=dict["Partition", int])
    at_end: frozenset[str] = frozenset()
    tables: Tables = Tables.EMPTIED


class Bounds(NamedTuple):
    """Log start and end of a partition, and its first offset at the chosen time (None: none)."""

    low: int
    high: int
    at_time: int | None = None


class Move(NamedTuple):
    """Change of a partition's committed offset."""

    partition: Partition
    before: int | None
    after: int


class Changelog(NamedTuple):
    """Changelog of a table. ``offsets`` is its length; a missing topic has no partitions."""

    table: str
    topic: str
    partitions: Sequence[Partition]
    offsets: int


@dataclass(frozen=True, slots=True)
class PresentState:
    """Present state of the application, from which the plan is made.

    Attributes:
        committed: offset and metadata of each partition that the group committed or reads.
        bounds: log start and end of those that exist.
        open_on: partitions of the application's own topics with an open transaction.
        is_pending: whether an open transaction holds committed offsets.
        directories: directories with stores on this machine.
        kept: positions that the application keeps itself.
        topic_ids: topic ids for these positions; empty if the application has no topic for them.
        followed: topics that tables follow.
        between: topics between parts of the application, as far as they are known at its import.
        of_followers: those of them that belong to joins of tables which follow topics.
        made_again: partitions whose last position belongs to a topic that was deleted since.
        known_topics: those of which workers have noted how they found them.
        has_past: whether they have noted what ``onceflow replay`` needs.
    """

    committed: Mapping[Partition, Committed]
    bounds: Mapping[Partition, Bounds]
    members: Sequence[Member] = ()
    open_on: Sequence[Partition] = ()
    is_pending: bool = False
    in_doubt: Sequence[str] = ()
    changelogs: Sequence[Changelog] = ()
    directories: Sequence[Path] = ()
    kept: Mapping[Partition, KeptPosition] = field(
        default_factory=dict["Partition", "KeptPosition"]
    )
    topic_ids: Mapping[str, str] = field(default_factory=dict[str, str])
    followed: frozenset[str] = frozenset()
    between: frozenset[str] = frozenset()
    of_followers: frozenset[str] = frozenset()
    topology: Topology | None = None
    made_again: frozenset[Partition] = frozenset()
    known_topics: frozenset[str] = frozenset()
    has_past: bool = False


class Stay(NamedTuple):
    """What a reset keeps of a partition, apart from its tables.

    Fields:
        marker: metadata for its offset, with the clock of event time; empty if none is known.
        tables: as in ``KeptPosition``.
    """

    marker: str = ""
    tables: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class ResetPlan:
    """The steps of a reset.

    Attributes:
        moves: changes of committed offsets, sorted by partition.
        directories: directories on this machine whose stores are removed.
        to_fence: incarnations that did not release their partitions.
        refusals: reasons against the reset, each with advice.
        is_unfinished: whether an earlier reset was interrupted. This one then does everything.
        topic_ids: as in ``PresentState``.
        again: topics and sinks that get results twice.
        known_topics, has_past: as in ``PresentState``.
        notes: further records for the offset backup topic, as key and value.
        obsolete_letters: how many dead letters can no longer be replayed, because their original
            records are processed again.
    """

    app_id: str
    moves: Sequence[Move]
    changelogs: Sequence[Changelog]
    directories: Sequence[Path]
    to_fence: Sequence[Incarnation]
    refusals: Sequence[str]
    is_unfinished: bool
    stays: Mapping[Partition, Stay]
    tables: Tables
    topic_ids: Mapping[str, str]
    again: Again
    known_topics: frozenset[str] = frozenset()
    has_past: bool = False
    notes: Sequence[tuple[bytes, bytes | None]] = ()
    obsolete_letters: int = 0


def plan_reset(app_id: str, wish: ResetWish, found: PresentState) -> ResetPlan:
    read = {partition.topic for partition in found.bounds}
    strange = sorted((wish.at_end - read) | {p.topic for p in wish.offsets} - read)
    if strange:
        raise ConfigError(
            f"The application does not read {', '.join(strange)}. Nothing was changed. Its input "
            f"topics are: {', '.join(sorted(read)) or 'none yet'}."
        )
    known = {p: at.offset for p, at in found.kept.items()}
    known |= {p: at.offset for p, at in found.committed.items() if at.offset is not None}
    known = {p: offset for p, offset in known.items() if p not in found.made_again}
    starts = {p: _start(p, wish, found, known.get(p)) for p in found.bounds}
    _check_starts({**wish.offsets, **starts}, found.bounds)
    moves = [
        Move(p, found.committed[p].offset, at) for p, at in sorted(starts.items()) if at is not None
    ]
    return ResetPlan(
        app_id,
        moves,
        [each for each in found.changelogs if each.offsets and wish.tables is Tables.EMPTIED],
        found.directories if wish.tables is Tables.EMPTIED else (),
        owners_to_fence(found),
        [*obstacles(app_id, found), *_refusals(wish, found)],
        any(each.metadata.startswith(GUARD) for each in found.committed.values()),
        {p: _stay(p, found) if wish.tables is Tables.KEPT else Stay() for p in found.bounds},
        wish.tables,
        found.topic_ids,
        _again(moves, known, found),
        found.known_topics,
        found.has_past,
    )


def owners_to_fence(found: PresentState) -> list[Incarnation]:
    """Return the incarnations that did not release their partitions, and may still write."""
    markers = [_marker(each.metadata) for each in (*found.kept.values(), *found.committed.values())]
    return sorted({m.incarnation for m in markers if m and m.released is Handover.HELD})


def _again(moves: Sequence[Move], known: Mapping[Partition, int], found: PresentState) -> Again:
    """Return the topics and sinks that get results twice."""
    topology = found.topology
    if topology is None:
        return Again()
    earlier = [f"topic:{p.topic}" for p, _, after in moves if after < known.get(p, 0)]
    ways = [edge for edge in topology.edges if edge.kind is not EdgeKind.LOGS]
    again = reached(earlier, ways)
    written = {edge.end for edge in ways if edge.start in again}
    topics = [e.name for e in topology.topics if not e.is_own and f"topic:{e.name}" in written]
    unread = {p.topic for p, _, after in moves if after < found.bounds[p].high}
    sinks = [each for each in topology.sinks if f"sink:{each.name}" in written]
    return Again(
        tuple(sorted(topics)),
        tuple(each.name for each in sinks),
        tuple(sorted(topology.read_topics.intersection(topics, unread))),
        tuple(each.called for each in sinks),
    )


def _start(
    partition: Partition, wish: ResetWish, found: PresentState, known: int | None
) -> int | None:
    """Return the offset at which a partition will be read.

    ``known`` is the last known position. Return None if that is wanted, and missing.
    """
    bounds, topic = found.bounds[partition], partition.topic
    is_between = topic in found.between or topic.endswith(REPARTITION_SUFFIX)
    is_emptied = wish.tables is Tables.EMPTIED
    is_kept = wish.start_at is StartAt.KEPT and topic not in found.of_followers
    if partition in wish.offsets:
        start = wish.offsets[partition]
    elif topic in wish.at_end or (is_between and is_emptied and not is_kept):
        start = bounds.high
    elif is_between and not is_emptied:
        # Records on their way there are in no table yet, and nobody sends them again.
        start = min(max(known or 0, bounds.low), bounds.high)
    elif is_emptied and topic in found.followed:
        # A table that follows a topic is rebuilt from the whole topic, and so are its joins.
        start = bounds.low
    elif wish.start_at is StartAt.KEPT:
        start = known
    elif wish.start_at is StartAt.EARLIEST:
        start = bounds.low
    else:
        at_time = bounds.at_time if wish.start_at is StartAt.TIME else None
        # Records that came since the bounds were read may be the first ones at that time.
        start = bounds.high if at_time is None else min(at_time, bounds.high)
    return start


def _check_starts(
    starts: Mapping[Partition, int | None], bounds: Mapping[Partition, Bounds]
) -> None:
    """Refuse offsets at which workers could not start."""
    names = {each: f"{each.topic}[{each.number}]" for each in sorted(starts)}
    missing = [name for each, name in names.items() if starts[each] is None]
    if missing:
        raise ConfigError(
            f"There is no committed offset or offset backup for {', '.join(missing)}. Nothing was "
            "changed. Specify the start with --offset, or pass a time such as --to "
            "2026-01-31T15:00:00Z."
        )
    for partition, name in names.items():
        if partition not in bounds:
            raise ConfigError(f"{name} does not exist. Nothing was changed.")
        (low, high, _), offset = bounds[partition], starts[partition]
        if offset is not None and not low <= offset <= high:
            raise ConfigError(
                f"Offset {offset} is out of range for {name}, which has the offsets {low} to "
                f"{high}. Nothing was changed."
            )


def unguarded(metadata: str) -> str:
    """Return the metadata that a guard stands before; other metadata as it is."""
    is_guarded = metadata.startswith((GUARD, RESCALE_GUARD))
    return metadata.partition(") ")[2] if is_guarded else metadata


def _marker(metadata: str) -> Marker | None:
    """Parse a marker. Return None for other metadata, which a reset replaces too."""
    try:
        return parse(unguarded(metadata))
    except DataAtRisk:
        return None


def _stay(partition: Partition, found: PresentState) -> Stay:
    """Return the marker and tables to keep for a partition.

    Without the clock in the marker, closed windows would begin again. The marker also names the
    owner, from which joins of tables see whether a program ran without them. Its two-phase sinks
    are left out, because the position may be an earlier one.
    """
    committed, kept = found.committed[partition], found.kept.get(partition)
    last = committed if committed.offset is not None or kept is None else kept
    marker = _marker(last.metadata)
    if marker is not None:
        marker = replace(
            marker,
            released=Handover.RELEASED,
            attempts=0,
            with_participants=NO_COMMIT_EPOCH,
            participants=(),
        )
    return Stay("" if marker is None else marker.encode(), None if kept is None else kept.tables)


def obstacles(app_id: str, found: PresentState) -> Iterable[str]:
    """Yield what speaks against any change of a stopped application's state, each with advice."""
    if found.members:
        who = ", ".join(f"{each.client_id}@{each.host}" for each in found.members)
        yield (
            f"active members are in the group {app_id} ({who}): stop all workers. A killed worker "
            "leaves the consumer group after its session timeout (10 s by default)"
        )
    if found.is_pending:
        yield (
            "an open transaction includes offsets of the consumer group, so the committed offsets "
            f"are not known yet: {_WAIT}"
        )
    if found.open_on:
        names = ", ".join(f"{each.topic}[{each.number}]" for each in found.open_on)
        yield f"a transaction is open on {names}: {_WAIT}"
    if found.in_doubt:
        yield (
            f"transactions of two-phase-commit sinks are in doubt ({len(found.in_doubt)} in total, "
            f"including {', '.join(found.in_doubt[:5])}): start a worker, which resolves them, and "
            "stop it again, or use 'onceflow txn list --app' and 'onceflow txn resolve'"
        )


def _refusals(wish: ResetWish, found: PresentState) -> Iterable[str]:
    guards = [each.metadata for each in found.committed.values()]
    if any(each.startswith(RESCALE_GUARD) for each in guards):
        yield "a rescale has moved only part of the state: finish it with 'onceflow rescale'"
    if any(each.endswith(EMPTYING) for each in guards) and wish.tables is Tables.KEPT:
        yield (
            "an interrupted reset has already emptied some tables: run the reset without "
            "--keep-tables"
        )


def refuse_doubles(plan: ResetPlan, sent_back: Iterable[tuple[Partition, int]]) -> ResetPlan:
    """Return the plan with a refusal if records are read again beside their copies.

    ``sent_back`` has the partition and offset of each record that was sent back after it had
    failed. Its copy lies behind it.
    """
    starts = {partition: after for partition, _, after in plan.moves}
    doubled = [at for partition, at in sent_back if at >= starts.get(partition, at + 1)]
    if not doubled:
        return plan
    noun = "record" if len(doubled) == 1 else "records"
    reason = (
        f"{len(doubled)} {noun} that 'onceflow dlq replay' resent would count twice, because the "
        "application would read both the original and the copy: make the agents skip records with "
        "the header onceflow-replay-of until all existing input is processed, and add "
        "--sent-back-skipped"
    )
    return replace(plan, refusals=[*plan.refusals, reason])


def refuse(plan: ResetPlan) -> None:
    """Stop if there is a reason against the reset."""
    if plan.refusals:
        raise DataAtRisk(
            f"{plan.app_id} cannot be reset yet, because data could be lost or duplicated: "
            f"{'; '.join(plan.refusals)}. Nothing was changed. Fix this, and run the command "
            "again. See app/docs/backfills.md."
        )
