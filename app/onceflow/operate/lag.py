"""Computes an application's consumer lag from the committed offsets of its group.

*Lag* is the last stable offset minus the committed offset. Later offsets do not count, because a
read_committed consumer cannot read them yet. The lag is 0 if only transaction markers are left to
read.

The *age* of the next record is this machine's current time minus the record's timestamp.

A report is *pending* if the application has an open transaction that may soon commit newer offsets.
The report then shows the last committed offsets.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    OffsetBackupRecord,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.commit.partition_takeover import OffsetResetPolicy
from onceflow.decisions.rescale_plan import Backlog, RescaleState
from onceflow.engine.clients.rescale_state_storage import RESCALE_PARTITION, read_rescale_record
from onceflow.engine.context.worker_context import offset_backup_topic_name, wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.admin import ABSENT, ConsumerGroupInfo, KafkaAdmin, describe_group
from onceflow.kafka.changelog_reader import ChangelogReader, fetch_next_timestamps, read_to_end
from onceflow.kafka.committed_offsets import (
    CommittedOffsetReader,
    OffsetAndMetadata,
    OffsetReadConsistency,
    OffsetsPending,
)
from onceflow.kafka.configuration import ClientConfig
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.target_app import CommandTarget

_STABLE_OFFSETS_TIMEOUT_S = 3.0
"""How long ``onceflow lag`` waits for an open transaction to end.

The committed offsets cannot be read while an open transaction is changing them, which
normally takes milliseconds. After the timeout, the offsets are shown as pending.
"""


class CommittedOffsetState(StrEnum):
    """State of a partition's committed offset."""

    COMMITTED = "committed"
    NOT_STARTED = "not_started"
    """The group has never committed an offset.

    The lag is measured from the offset where the group would start reading.
    """
    OUT_OF_LOG = "out_of_log"
    """The committed offset is out of range, due to retention or a recreated topic."""
    NOT_OURS = "not_ours"
    """Workers would reject the committed offset.

    It was written by another program, by a newer onceflow release, or by an interrupted reset.
    """
    UNKNOWN = "unknown"
    """Kafka has deleted the committed offset, and onceflow's backup may be out of date.

    The last worker was killed while it was processing records. It may have committed later
    offsets without backing them up, so the application's position is unknown.
    """


class PartitionLogBounds(NamedTuple):
    """A partition's log start offset, last stable offset and high watermark.

    The last stable offset is below the high watermark while a producer's transaction is open.
    """

    log_start: int
    last_stable: int
    high_watermark: int


@dataclass(frozen=True, slots=True)
class PartitionOwner:
    """The consumer group member that owns a partition."""

    member_id: str
    client_id: str
    host: str
    worker_id: str | None


@dataclass(frozen=True, slots=True)
class LastCommitInfo:
    """The metadata that a worker stored with a partition's latest committed offset."""

    incarnation: str
    commit_epoch: int
    is_held: bool
    clock_ms: int | None


@dataclass(frozen=True, slots=True)
class PartitionLag:
    """The lag of one partition. Its fields are the JSON output, a public interface.

    Attributes:
        committed: the committed offset, which is the next one to read; None if there is none yet.
        lag: last stable offset minus committed offset; 0 if only transaction markers are left.
        in_open_transactions: number of offsets beyond the last stable one.
        age_s: how long the next record has been waiting; None if there is none, or if fetching its
            timestamp timed out.
        last_commit: the metadata that a worker stored with the committed offset; None if another
            program committed the offset.
    """

    topic: str
    partition: int
    state: CommittedOffsetState
    committed: int | None
    log_start: int
    last_stable_offset: int
    high_watermark: int
    lag: int
    in_open_transactions: int
    age_s: float | None
    owner: PartitionOwner | None
    last_commit: LastCommitInfo | None


@dataclass(frozen=True, slots=True)
class LagReport:
    """The lag of an application. Its fields are the JSON output, a public interface.

    Attributes:
        app: the application's id, which is also that of its consumer group.
        group_state: the consumer group's state in Kafka; ``absent`` if the group does not exist.
        is_pending: whether an open transaction may commit newer offsets.
        lag: sum of the lag of all partitions.
        age_s: the age of the oldest unprocessed record; None if there is none.
    """

    app: str
    group_state: str
    is_pending: bool
    lag: int
    age_s: float | None
    partitions: Sequence[PartitionLag]


def build_lag_report(
    app: str, group_state: str, partitions: Sequence[PartitionLag], *, is_pending: bool
) -> LagReport:
    """Aggregate the lag of an application's partitions into a report."""
    ages_s = [each.age_s for each in partitions if each.age_s is not None]
    lag = sum(each.lag for each in partitions)
    return LagReport(app, group_state, is_pending, lag, max(ages_s, default=None), partitions)


_ERROR_BY_STATE = {
    CommittedOffsetState.OUT_OF_LOG: (
        "The committed offset of {} is not in the log: records were deleted before they were "
        "processed, or the topic was recreated. Nothing is lost if only transaction markers and "
        "aborted records were deleted. Workers will not resume from this offset, but one that "
        "still runs may have read past it, so let it commit the partition's next record. Find "
        "the cause. To continue with the present tables, run 'onceflow reset MODULE:APP "
        "--keep-tables --to kept --execute', with --offset TOPIC:PARTITION=OFFSET for each of "
        "these partitions. Without --offset, it shows the valid offsets. See "
        "'onceflow docs troubleshooting'."
    ),
    CommittedOffsetState.NOT_OURS: (
        "Workers of this version do not accept the committed offset of {}: it was committed by "
        "another program, a newer onceflow release or an interrupted command. The dry run "
        "'onceflow reset MODULE:APP' reports an interrupted command; in that case, run it again. "
        "See 'onceflow docs troubleshooting'."
    ),
    CommittedOffsetState.UNKNOWN: (
        "Kafka has deleted the committed offsets of {}, and the last worker was killed while it "
        "was processing records. It had reached at least the offsets shown. Workers will not "
        "resume from there; their error message gives the command that lets them continue. See "
        "'onceflow docs troubleshooting'."
    ),
}


def check_workers_can_resume(report: LagReport) -> None:
    """Check that the application has run before, and that its workers can resume.

    Raises:
        OnceflowError: The application has never run on this cluster.
        DataAtRisk: Workers would refuse to start from the committed offset of a partition.
    """
    states = {each.state for each in report.partitions}
    if report.group_state == ABSENT and states <= {CommittedOffsetState.NOT_STARTED}:
        raise OnceflowError(
            f"{report.app} has never run on this cluster: there is no consumer group and no "
            "committed offset with that id. Start it with 'onceflow worker', or check the "
            "application id and --broker."
        )
    for state, why in _ERROR_BY_STATE.items():
        if state in states:
            rows = [each for each in report.partitions if each.state is state]
            raise DataAtRisk(why.format(", ".join(f"{e.topic}[{e.partition}]" for e in rows)))


@asynccontextmanager
async def open_admin_clients(
    config: ClientConfig, timeout_s: float = ADMIN_S_MAX
) -> AsyncGenerator[tuple[KafkaAdmin, CommittedOffsetReader]]:
    """Open a Kafka admin client and a reader of committed offsets.

    ``timeout_s`` is the timeout of each admin request.
    """
    admin, offsets = KafkaAdmin(config, timeout_s), CommittedOffsetReader(config)
    try:
        yield admin, offsets
    finally:
        await asyncio.to_thread(offsets.close)
        admin.close()


async def read_lag(target: CommandTarget, group: str | None, timeout_s: float) -> LagReport:
    """Return the consumer lag of the application that a CLI command has loaded.

    If the command has loaded no application, return the lag of the consumer group ``group``
    instead. That report covers only the partitions for which the group has committed offsets.
    """
    topology = None if target.runtime is None else describe_topology(target.runtime)
    app = (group or "") if topology is None else topology.app
    config = replace(target.config, group=app)
    async with open_admin_clients(config, timeout_s) as (admin, offsets):
        known = await admin.list_partitions()
        input_partitions = {
            p for p in known if topology is not None and p.topic in topology.read_topics
        }
        stable_timeout_s = min(_STABLE_OFFSETS_TIMEOUT_S, timeout_s)
        committed, is_pending = await fetch_committed_offsets(
            offsets, app, known, stable_timeout_s, timeout_s
        )
        backed_up: Mapping[Partition, OffsetBackupRecord] = {}
        # Reading the backup is slow, and may have to wait for a killed worker's open transaction.
        if may_offsets_have_expired(committed, input_partitions):
            backed_up = (await load_offset_backup(config, admin, app, known)).positions
            backed_up = {p: at for p, at in backed_up.items() if committed[p].offset is None}
            deleted = {p: OffsetAndMetadata(at.offset, at.metadata) for p, at in backed_up.items()}
            committed = {**committed, **deleted}
        wanted = input_partitions | {p for p, at in committed.items() if at.offset is not None}
        start = await admin.fetch_start_offsets(wanted)
        # Workers trim repartition topics after a commit, which may have happened in the meantime.
        if trimmed := [p for p in wanted if start[p] > 0]:
            newer = await offsets.fetch_committed(
                app, trimmed, OffsetReadConsistency.LATEST, timeout_s
            )
            committed = {**committed, **{p: at for p, at in newer.items() if at.offset is not None}}
        stable, described, high = await asyncio.gather(
            admin.last_stable_offsets(wanted),
            describe_group(admin, app),
            admin.fetch_end_offsets(wanted),
        )
        has_backlog = any((at.offset or 0) < 0 for at in committed.values())
        rescale = await fetch_last_rescale(config, admin, app) if has_backlog else None
    ends = {p: PartitionLogBounds(start[p], stable[p], high[p]) for p in wanted}
    positions = {
        p: resolve_start_offset(committed[p].offset, ends[p], target.get_reset_policy(p.topic))
        for p in wanted
    }
    waiting = {p: at for p, at in positions.items() if start[p] <= at < stable[p]}
    next_ms = await asyncio.to_thread(fetch_next_timestamps, config, waiting, timeout_s)
    owners = map_partition_owners(described)
    unknown = {partition for partition, at in backed_up.items() if not at.is_last}
    rows = [
        compute_partition_lag(
            partition,
            committed[partition],
            ends[partition],
            owners.get(partition),
            position=positions[partition],
            next_ms=next_ms.get(partition, UNKNOWN_TIMESTAMP),
            now_ms=wall_ms(),
            is_known=partition not in unknown,
        )
        for partition in sorted(wanted)
    ]
    if rescale is not None:
        rows = [
            _add_backlog(e, rescale.backlogs.get(Partition(e.topic, e.partition))) for e in rows
        ]
    return build_lag_report(app, described.state, rows, is_pending=is_pending)


def _add_backlog(row: PartitionLag, backlog: Backlog | None) -> PartitionLag:
    """Correct the lag of a partition whose committed offset is in the backlog of a rescale."""
    if backlog is None or row.committed is None or row.committed >= 0:
        return row
    row = replace(row, lag=backlog.count_lag(row.committed, row.last_stable_offset))
    if row.state is CommittedOffsetState.OUT_OF_LOG and row.log_start <= backlog.resume:
        row = replace(row, state=CommittedOffsetState.COMMITTED)
    return row


async def fetch_committed_offsets(
    offsets: CommittedOffsetReader,
    group: str,
    partitions: Collection[Partition],
    stable_timeout_s: float,
    timeout_s: float,
) -> tuple[Mapping[Partition, OffsetAndMetadata], bool]:
    """Return a group's committed offsets, and whether an open transaction may commit newer ones.

    ``stable_timeout_s`` limits the wait for an open transaction to end, and ``timeout_s`` the wait
    for Kafka's group coordinator.
    """
    try:
        found = await offsets.fetch_committed(
            group, partitions, OffsetReadConsistency.STABLE, stable_timeout_s, timeout_s
        )
    except OffsetsPending:
        found = await offsets.fetch_committed(
            group, partitions, OffsetReadConsistency.LATEST, timeout_s
        )
        return found, True
    return found, False


def may_offsets_have_expired(
    committed: Mapping[Partition, OffsetAndMetadata], read: Collection[Partition]
) -> bool:
    """Return whether committed offsets are missing, which may mean that they expired.

    If so, the caller should look for them in the offset backup.

    Args:
        committed: The group's offset for every partition in the cluster.
        read: The application's input partitions. The result is True if any of them has no
            offset. If they are unknown, pass an empty collection. The result is then True
            only if the group has no offset at all.
    """
    if read:
        return any(committed[each].offset is None for each in read)
    return all(each.offset is None for each in committed.values())


UNKNOWN_TIMESTAMP = -1
"""Placeholder for the next record's timestamp if it could not be fetched in time."""


def compute_partition_lag(
    partition: Partition,
    committed: OffsetAndMetadata,
    ends: PartitionLogBounds,
    owner: PartitionOwner | None,
    *,
    position: int,
    next_ms: int | None,
    now_ms: int,
    is_known: bool = True,
) -> PartitionLag:
    """Return the lag of a partition whose consumer will resume at the offset ``position``.

    ``next_ms`` is the timestamp of the next record that the consumer will read. It is None if
    there is no such record, and `UNKNOWN_TIMESTAMP` if fetching the timestamp timed out.

    ``is_known`` says whether ``committed`` can be trusted. It is False if Kafka has deleted
    the committed offset, and the copy in the offset backup may be out of date.
    """
    marker, _ = try_parse_commit_marker(committed.metadata)
    state = classify_offset(committed, ends.log_start, ends.high_watermark, is_known=is_known)
    behind = max(0, ends.last_stable - max(position, ends.log_start))
    has_timestamp = next_ms is not None and next_ms != UNKNOWN_TIMESTAMP
    return PartitionLag(
        *partition,
        state,
        committed.offset,
        *ends,
        lag=0 if next_ms is None and state is not CommittedOffsetState.OUT_OF_LOG else behind,
        in_open_transactions=max(0, ends.high_watermark - ends.last_stable),
        age_s=round(max(0, now_ms - next_ms) / 1000, 3) if next_ms and has_timestamp else None,
        owner=owner,
        last_commit=None if marker is None else _describe_last_commit(marker),
    )


def classify_offset(
    committed: OffsetAndMetadata, log_start: int, high_watermark: int, *, is_known: bool = True
) -> CommittedOffsetState:
    """Return the state of a committed offset. For ``is_known``, see `compute_partition_lag`."""
    marker, is_ours = try_parse_commit_marker(committed.metadata)
    sort = marker.sort if marker else None
    if committed.offset is None:
        return CommittedOffsetState.NOT_STARTED
    if not is_ours:
        return CommittedOffsetState.NOT_OURS
    if not is_known:
        return CommittedOffsetState.UNKNOWN
    if sort and sort.position == committed.offset and 0 <= sort.fetch_offset < log_start:
        return CommittedOffsetState.OUT_OF_LOG
    if log_start <= committed.offset <= high_watermark:
        return CommittedOffsetState.COMMITTED
    return CommittedOffsetState.OUT_OF_LOG


def _describe_last_commit(marker: CommitMarker) -> LastCommitInfo:
    watermark_ms = None if marker.clock is None else marker.clock.clock_ms
    is_held = marker.released is PartitionReleaseState.HELD
    return LastCommitInfo(marker.incarnation, marker.commit_epoch, is_held, watermark_ms)


def try_parse_commit_marker(metadata: str) -> tuple[CommitMarker | None, bool]:
    """Parse the metadata that a worker stores with a committed offset (the commit marker).

    Return ``(marker, whether a worker could resume from this offset)``:

    - ``(marker, True)`` for a valid marker.
    - ``(None, True)`` for empty metadata, as plain Faust commits it.
    - ``(None, False)`` for damaged metadata, or an unknown format.
    """
    try:
        return parse_marker(metadata), True
    except DataAtRisk:
        # The command reports this after it has shown the lag of all partitions.
        return None, False


def resolve_start_offset(
    committed: int | None, ends: PartitionLogBounds, policy: OffsetResetPolicy
) -> int:
    """Return the committed offset. If there is none, return the reset policy's start offset."""
    if committed is not None:
        return committed
    return ends.log_start if policy is OffsetResetPolicy.EARLIEST else ends.last_stable


def map_partition_owners(group: ConsumerGroupInfo) -> dict[Partition, PartitionOwner]:
    return {
        partition: PartitionOwner(
            member.member_id, member.client_id, member.host, member.instance_id
        )
        for member in group.members
        for partition in member.partitions
    }


class OffsetBackupSnapshot(NamedTuple):
    """The contents of the topic in which an application backs up its committed offsets.

    All fields are empty if the topic does not exist.

    Fields:
        positions: the backed-up offsets, for topics that still exist.
        topic_ids: the current ids of all topics.
        made_again: partitions with a backed-up offset whose topic was deleted and recreated.
        known_topics: the topics for which a worker has written a metadata record.
        metadata: all records of the topic.
    """

    positions: Mapping[Partition, OffsetBackupRecord]
    topic_ids: Mapping[str, str]
    made_again: frozenset[Partition]
    known_topics: frozenset[str]
    metadata: MetadataRecords


async def load_offset_backup(
    config: ClientConfig, admin: KafkaAdmin, app_id: str, all_partitions: Collection[Partition]
) -> OffsetBackupSnapshot:
    """Read the application's offset backup, and match it against the current topics."""
    if Partition(offset_backup_topic_name(app_id), 0) not in all_partitions:
        return OffsetBackupSnapshot({}, {}, frozenset(), frozenset(), NO_METADATA)
    found = await asyncio.to_thread(read_offset_backup_topic, config, app_id)
    topics = await admin.describe_topics({each.topic for each in all_partitions})
    ids = {name: topic.topic_id for name, topic in topics.items()}
    present = {p: at for p, at in found.scan(kinds.POSITION).items() if p.topic in ids}
    backups = {p: at for p, at in present.items() if is_same_topic(ids[p.topic], at.topic_id)}
    recreated = frozenset(present.keys() - backups.keys())
    return OffsetBackupSnapshot(backups, ids, recreated, frozenset(found.scan(kinds.TOPIC)), found)


async def fetch_last_rescale(
    config: ClientConfig, admin: KafkaAdmin, app_id: str
) -> RescaleState | None:
    """Return the stored state of the application's most recent rescale, or None."""
    topic = offset_backup_topic_name(app_id)
    found = (await admin.describe_topics([topic])).get(topic)
    if found is None or found.partition_count <= RESCALE_PARTITION:
        return None
    return await asyncio.to_thread(read_rescale_record, partial(ChangelogReader, config), topic)


def read_offset_backup_topic(config: ClientConfig, app_id: str) -> MetadataRecords:
    """Read an application's offset backup topic, and return its contents.

    This call does blocking I/O, and raises the errors of ``read_to_end``.
    """
    polls = read_to_end(config, Partition(offset_backup_topic_name(app_id), 0))
    return NO_METADATA.with_runs(run for runs, _ in polls for run in runs)
