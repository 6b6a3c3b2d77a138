"""Lag of an application, from the committed offsets of its consumer group.

*Lag* is the last stable offset minus the committed offset. Offsets beyond the last stable one
belong to open transactions of producers, which a read_committed application cannot read yet. If
only transaction markers are left to read, lag is 0.

The *age* of the next record is the time of this machine minus the record's timestamp.

*Pending* means that a transaction of the application is open and may commit newer offsets a moment
later. The report then shows the offsets of the last decided transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import NamedTuple

from onceflow.decisions.commit.marker import Handover, KeptPosition, Marker, parse
from onceflow.decisions.commit.takeover import ResetPolicy
from onceflow.engine.clients.context import positions_topic, wall_ms
from onceflow.engine.clients.offset_backup import fold_positions, known_topics
from onceflow.engine.runtime.topology_description import topology_of
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import ABSENT, Admin, Group, describe_group
from onceflow.kafka.changelog_reader import next_timestamps, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.offsets import Committed, CommittedOffsets, Pending, Stability
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.target import Target

_STABLE_S = 3.0
"""How long to wait until no open transaction holds committed offsets. Transactions of living
workers hold them for some milliseconds. One that takes longer is reported as pending."""


class LagState(StrEnum):
    """State of a partition's committed offset."""

    COMMITTED = "committed"
    NOT_STARTED = "not_started"
    """The group never committed an offset. Lag counts from the offset at which it would start."""
    OUT_OF_LOG = "out_of_log"
    """The log does not have the committed offset: records were deleted unread, or the topic is a
    different one."""
    NOT_OURS = "not_ours"
    """Workers refuse the committed offset. Another program, a newer version, or an interrupted
    reset wrote it."""
    UNKNOWN = "unknown"
    """Kafka has deleted the committed offset. The application had moved on from the position that
    it kept itself."""


class LogEnds(NamedTuple):
    """Offsets of a partition's log. The last two differ while a producer's transaction is open."""

    log_start: int
    last_stable: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class Owner:
    """Group member that owns a partition."""

    member_id: str
    client_id: str
    host: str
    worker_id: str | None


@dataclass(frozen=True, slots=True)
class LastCommit:
    """What the last commit of a partition says."""

    incarnation: str
    commit_epoch: int
    is_held: bool
    clock_ms: int | None


@dataclass(frozen=True, slots=True)
class PartitionLag:
    """Lag of one partition. The fields are an interface: they are those of the JSON output.

    Attributes:
        committed: committed offset, which is the next one to read; None: none yet.
        lag: last stable offset minus committed offset; 0 if only transaction markers are left.
        in_open_transactions: number of offsets beyond the last stable one.
        age_s: how long the next record has been waiting; None if there is none, or if its timestamp
            was not found in time.
        last_commit: None if another program committed.
    """

    topic: str
    partition: int
    state: LagState
    committed: int | None
    log_start: int
    last_stable_offset: int
    high_watermark: int
    lag: int
    in_open_transactions: int
    age_s: float | None
    owner: Owner | None
    last_commit: LastCommit | None


@dataclass(frozen=True, slots=True)
class LagReport:
    """Lag of an application. The fields are an interface: they are those of the JSON output.

    Attributes:
        app: the application's id, which is also that of its consumer group.
        group_state: Kafka's name of the state; ``absent`` if the group does not exist.
        is_pending: whether an open transaction may commit newer offsets.
        lag: sum of the lag of all partitions.
        age_s: age of the record that has been waiting longest; None if none waits.
    """

    app: str
    group_state: str
    is_pending: bool
    lag: int
    age_s: float | None
    partitions: Sequence[PartitionLag]


def report_of(
    app: str, group_state: str, partitions: Sequence[PartitionLag], *, is_pending: bool
) -> LagReport:
    """Return the lag of an application from that of its partitions."""
    ages_s = [each.age_s for each in partitions if each.age_s is not None]
    lag = sum(each.lag for each in partitions)
    return LagReport(app, group_state, is_pending, lag, max(ages_s, default=None), partitions)


_REFUSALS = {
    LagState.OUT_OF_LOG: "The committed offset of {} is not in the log: records were deleted "
    "before they were processed, or the topic was recreated. Workers will not resume from this "
    "offset. Find the cause, then set the offsets with 'onceflow reset'. See "
    "app/docs/troubleshooting.md.",
    LagState.NOT_OURS: "Workers of this version do not accept the committed offset of {}: it was "
    "committed by another program, a newer onceflow release or an interrupted reset. 'onceflow "
    "reset' without --execute shows which. If a reset was interrupted, run it again. See "
    "app/docs/troubleshooting.md.",
    LagState.UNKNOWN: "Kafka has deleted the committed offsets of {}, and the last worker was "
    "killed while it was processing records. It had reached at least the offsets shown. Workers "
    "will not resume from there; their error message gives the command that lets them continue. "
    "See app/docs/troubleshooting.md.",
}


def refuse(report: LagReport) -> None:
    """Fail if workers refuse to continue at a committed offset, or if none ever ran."""
    states = {each.state for each in report.partitions}
    if report.group_state == ABSENT and states <= {LagState.NOT_STARTED}:
        raise OnceflowError(
            f"{report.app} has never run on this cluster: there is no consumer group and no "
            "committed offset with that id. Start it with 'onceflow worker', or check the "
            "application id and --broker."
        )
    for state, why in _REFUSALS.items():
        if state in states:
            rows = [each for each in report.partitions if each.state is state]
            raise DataAtRisk(why.format(", ".join(f"{e.topic}[{e.partition}]" for e in rows)))


@asynccontextmanager
async def asking(
    config: ClientConfig, timeout_s: float = ADMIN_S_MAX
) -> AsyncGenerator[tuple[Admin, CommittedOffsets]]:
    """Open the clients with which Kafka is asked; ``timeout_s`` bounds each answer of the first."""
    admin, offsets = Admin(config, timeout_s), CommittedOffsets(config)
    try:
        yield admin, offsets
    finally:
        await asyncio.to_thread(offsets.close)
        admin.close()


async def read_lag(target: Target, group: str | None, timeout_s: float) -> LagReport:
    """Return the lag of the target's application, or else of the one with the id ``group``.

    If only the id is known, partitions without a committed offset are missing.
    """
    topology = None if target.runtime is None else topology_of(target.runtime)
    app = (group or "") if topology is None else topology.app
    config = replace(target.config, group=app)
    async with asking(config, timeout_s) as (admin, offsets):
        known = await admin.partitions()
        of_topics = {p for p in known if topology is not None and p.topic in topology.read_topics}
        bound_s = min(_STABLE_S, timeout_s)
        committed, is_pending = await read_decided(offsets, app, known, bound_s, timeout_s)
        kept: Mapping[Partition, KeptPosition] = {}
        if may_be_deleted(committed, of_topics):
            kept = (await kept_positions(config, admin, app, known)).positions
            kept = {p: at for p, at in kept.items() if committed[p].offset is None}
            deleted = {p: Committed(at.offset, at.metadata) for p, at in kept.items()}
            committed = {**committed, **deleted}
        wanted = of_topics | {p for p, at in committed.items() if at.offset is not None}
        stable, described, start, high = await asyncio.gather(
            admin.last_stable_offsets(wanted),
            describe_group(admin, app),
            admin.earliest(wanted),
            admin.end_offsets(wanted),
        )
    ends = {p: LogEnds(start[p], stable[p], high[p]) for p in wanted}
    positions = {
        p: position_of(committed[p].offset, ends[p], target.start_of(p.topic)) for p in wanted
    }
    waiting = {p: at for p, at in positions.items() if start[p] <= at < stable[p]}
    next_ms = await asyncio.to_thread(next_timestamps, config, waiting, timeout_s)
    owners = owners_of(described)
    unknown = {partition for partition, at in kept.items() if not at.is_last}
    rows = [
        judge(
            partition,
            committed[partition],
            ends[partition],
            owners.get(partition),
            position=positions[partition],
            next_ms=next_ms.get(partition, UNKNOWN),
            now_ms=wall_ms(),
            is_known=partition not in unknown,
        )
        for partition in sorted(wanted)
    ]
    return report_of(app, described.state, rows, is_pending=is_pending)


async def read_decided(
    offsets: CommittedOffsets,
    group: str,
    partitions: Collection[Partition],
    bound_s: float,
    timeout_s: float,
) -> tuple[Mapping[Partition, Committed], bool]:
    """Return committed offsets of a group, and whether an open transaction may commit newer ones.

    ``bound_s`` is the longest wait for the end of an open transaction, ``timeout_s`` that for
    Kafka's group coordinator.
    """
    try:
        found = await offsets.committed(group, partitions, Stability.STABLE, bound_s, timeout_s)
    except Pending:
        found = await offsets.committed(group, partitions, Stability.LATEST, timeout_s)
        return found, True
    return found, False


def may_be_deleted(committed: Mapping[Partition, Committed], read: Collection[Partition]) -> bool:
    """Return whether Kafka may have deleted committed offsets.

    Only then are the positions needed that the application keeps itself. Reading them is slow: it
    reads a topic, and waits for the transaction of a worker that was killed.

    ``committed`` has all partitions in the cluster, ``read`` those that the application reads; it
    is empty if that is unknown.
    """
    if read:
        return any(committed[each].offset is None for each in read)
    return all(each.offset is None for each in committed.values())


UNKNOWN = -1
"""Stands for the timestamp of the next record if it was not found in time."""


def judge(
    partition: Partition,
    committed: Committed,
    ends: LogEnds,
    owner: Owner | None,
    *,
    position: int,
    next_ms: int | None,
    now_ms: int,
    is_known: bool = True,
) -> PartitionLag:
    """Return the lag of a partition that goes on at ``position``.

    ``next_ms`` is the timestamp of the next record, None if none is left, and UNKNOWN if it was not
    found in time.
    """
    marker, is_ours = read_marker(committed.metadata)
    if committed.offset is None:
        state = LagState.NOT_STARTED
    elif not is_ours:
        state = LagState.NOT_OURS
    elif not is_known:
        state = LagState.UNKNOWN
    elif ends.log_start <= committed.offset <= ends.high_watermark:
        state = LagState.COMMITTED
    else:
        state = LagState.OUT_OF_LOG
    behind = max(0, ends.last_stable - max(position, ends.log_start))
    is_dated = next_ms is not None and next_ms != UNKNOWN
    return PartitionLag(
        *partition,
        state,
        committed.offset,
        *ends,
        lag=0 if next_ms is None and state is not LagState.OUT_OF_LOG else behind,
        in_open_transactions=max(0, ends.high_watermark - ends.last_stable),
        age_s=round(max(0, now_ms - next_ms) / 1000, 3) if next_ms and is_dated else None,
        owner=owner,
        last_commit=None if marker is None else _last_commit(marker),
    )


def _last_commit(marker: Marker) -> LastCommit:
    clock_ms = None if marker.clock is None else marker.clock.clock_ms
    is_held = marker.released is Handover.HELD
    return LastCommit(marker.incarnation, marker.commit_epoch, is_held, clock_ms)


def read_marker(metadata: str) -> tuple[Marker | None, bool]:
    """Return the marker in offset metadata, if any, and whether workers accept the metadata."""
    try:
        return parse(metadata), True
    except DataAtRisk:
        # The command reports this after it has shown the lag of all partitions.
        return None, False


def position_of(committed: int | None, ends: LogEnds, policy: ResetPolicy) -> int:
    """Return the offset at which a partition continues, or would start."""
    if committed is not None:
        return committed
    return ends.log_start if policy is ResetPolicy.EARLIEST else ends.last_stable


def owners_of(group: Group) -> dict[Partition, Owner]:
    return {
        partition: Owner(member.member_id, member.client_id, member.host, member.instance_id)
        for member in group.members
        for partition in member.partitions
    }


class KeptPositions(NamedTuple):
    """What an application keeps about itself; all empty if it has no topic for that.

    Fields:
        positions: in topics that exist.
        topic_ids: of all topics.
        made_again: partitions with a position in a topic that was deleted and made again.
        known_topics: those of which a worker has noted how it found them.
    """

    positions: Mapping[Partition, KeptPosition]
    topic_ids: Mapping[str, str]
    made_again: frozenset[Partition]
    known_topics: frozenset[str]


async def kept_positions(
    config: ClientConfig, admin: Admin, app_id: str, every: Collection[Partition]
) -> KeptPositions:
    """Return the positions that an application keeps itself."""
    if Partition(positions_topic(app_id), 0) not in every:
        return KeptPositions({}, {}, frozenset(), frozenset())
    found = await asyncio.to_thread(read_positions, config, app_id)
    topics = await admin.topics({each.topic for each in every})
    ids = {name: topic.topic_id for name, topic in topics.items()}
    present = {p: at for p, at in found.items() if p.topic in ids}
    kept = {p: at for p, at in present.items() if is_same_topic(ids[p.topic], at.topic_id)}
    made_again = frozenset(present.keys() - kept.keys())
    return KeptPositions(kept, ids, made_again, frozenset(known_topics(found)))


def read_positions(config: ClientConfig, app_id: str) -> dict[Partition, KeptPosition]:
    """Return all that the topic of positions has. Blocks; raises as ``read_to_end``."""
    kept: dict[Partition, KeptPosition] = {}
    for runs, _ in read_to_end(config, Partition(positions_topic(app_id), 0)):
        for run in runs:
            fold_positions(kept, run)
    return kept
