"""Finds what a blue/green cutover must wait for: unprocessed records and unready workers."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from enum import Enum, auto
from typing import Final, NamedTuple

from onceflow.decisions.topic_patterns import matches_any
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_copy_position
from onceflow.environment import env
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import OFFSETS_S_MAX, RESTORE_POLL_S
from onceflow.operate.upgrade.version_state_reader import VersionPairReader, VersionSnapshot

_NAMED_MAX: Final = 5
"""Maximum number of partitions to name when reporting why a blue/green cutover must wait."""


class VersionPairOffsets(NamedTuple):
    """The committed offsets of both versions of a blue/green upgrade, in one input partition.

    One version is active, and the other (the standby) is waiting to take over.
    """

    partition: Partition
    active: int
    standby: int

    @property
    def lag(self) -> int:
        return max(0, self.active - self.standby)


def find_shared_topics(active: VersionSnapshot, standby: VersionSnapshot) -> set[str]:
    """Return the input topics that both versions of a blue/green upgrade read.

    After a cutover, ``standby`` reads these topics from the offsets at which ``active`` stopped.
    No other topic's offsets are carried over.
    """
    plan = standby.plan or ShadowPlan()
    planned = plan.skipped.union(*(table.inputs for table in plan.tables.values()))
    read = {partition.topic for partition in active.committed} | active.topics
    unshared = active.internal_topics | standby.internal_topics | plan.deferred | plan.consumed
    # The standby adopts a new topic of a pattern only after the active version.
    patterns, stored = standby.notes.get(kinds.PATTERNS), standby.notes.scan(kinds.PATTERN_TOPIC)
    awaited = {
        name
        for name in active.notes.scan(kinds.PATTERN_TOPIC).keys() - stored.keys()
        if matches_any(patterns, name)
    }
    return (read & (standby.topics | planned | awaited)) - unshared


def pair_input_offsets(
    active: VersionSnapshot, standby: VersionSnapshot
) -> list[VersionPairOffsets]:
    """Return the active and standby versions' committed offsets, per shared input partition.

    A missing offset counts as 0.
    """
    topics, cutover, reached = find_shared_topics(active, standby), active.offsets, standby.offsets
    return [
        VersionPairOffsets(partition, cutover.get(partition, 0), reached.get(partition, 0))
        for partition in sorted(cutover.keys() | reached.keys())
        if partition.topic in topics
    ]


class BacklogKind(Enum):
    """The kind of work that remains to be done before an upgrade's cutover."""

    PROCESS = auto()
    """The standby version must process input that the active version has committed."""
    SKIP = auto()
    """The standby version must commit the active version's offset for an input topic.

    The standby does not fetch this topic's records.
    """
    OVERTAKE = auto()
    """The inactive version is ahead of the active version in an input partition.

    The active version must catch up before the cutover.
    """
    DRAIN = auto()
    """A version must process the remaining records of one of its internal topics."""
    BEGIN_COPY = auto()
    """The upgrade's inactive version must record where it will start copying a table.

    The table is copied from the active version's changelog. The start offset must be saved
    even if that changelog is empty.
    """
    COPY = auto()
    """The upgrade's inactive version has not finished copying a table.

    The table is carried over instead of being rebuilt, so the inactive version copies it from the
    active version's changelog.
    """
    UNASSIGNED_COPY = auto()
    """The upgrade's inactive version needs to copy a table, but no worker can do so.

    To copy a table, the version needs an input topic with the same partition count as the
    table. It has no such topic. The cutover can proceed only if the active version's table
    is empty or unchanged.
    """


_CAUSES: Final = {
    BacklogKind.PROCESS: "{standby} is behind {active} in the input",
    BacklogKind.SKIP: "{standby} has not yet adopted the offsets of {active}",
    BacklogKind.OVERTAKE: "{standby} is ahead of {active}, so records would have output in neither",
    BacklogKind.DRAIN: "{subject} has not drained its internal topics",
    BacklogKind.BEGIN_COPY: "{standby} has not yet recorded a copy position for table {subject}",
    BacklogKind.COPY: "{standby} has not yet copied the whole changelog of table {subject}",
    BacklogKind.UNASSIGNED_COPY: (
        "no worker of {standby} can copy table {subject}, because none of its input topics has the "
        "partition count of that table (remove the table from {standby}, or keep such an input)"
    ),
}


class BacklogRange(NamedTuple):
    """A range of offsets that must be processed before a blue/green cutover.

    ``end`` is exclusive.

    Attributes:
        subject: The name of a table if ``work`` is one of the copy kinds. If ``work`` is
            ``DRAIN``, the name of the application version that reads the internal topic.
            Otherwise "".
    """

    work: BacklogKind
    subject: str
    partition: Partition
    start: int
    end: int


class CutoverBacklogReader:
    """Finds the records that the active or standby version must process before a cutover.

    A range of unprocessed offsets does not always contain records, because transaction markers
    and aborted records take offsets too. To find out whether a range is really empty, the
    reader tries to fetch its first committed record.
    """

    def __init__(self, versions: VersionPairReader) -> None:
        self._readers = versions.readers
        self._admin = versions.runtime.clients.admin
        self._empty: set[BacklogRange] = set()

    async def find_unprocessed_ranges(
        self, active: VersionSnapshot, standby: VersionSnapshot
    ) -> list[BacklogRange]:
        """Return all ranges of offsets that may contain unprocessed records."""
        internal = [
            *_iter_internal_topic_backlog_ranges(active),
            *_iter_internal_topic_backlog_ranges(standby),
        ]
        open_ended = [*internal, *await self._find_table_copy_backlog(standby)]
        partitions = {each.partition for each in open_ended}
        ends = await self._admin.fetch_end_offsets(partitions) if partitions else {}
        closed = [each._replace(end=max(each.end, ends[each.partition])) for each in open_ended]
        return [
            each
            for each in (*_iter_input_backlog_ranges(active, standby), *closed)
            if each.start < each.end
        ]

    async def _find_table_copy_backlog(self, standby: VersionSnapshot) -> list[BacklogRange]:
        plan = standby.plan
        if plan is None or not plan.carried:
            return []
        inputs = standby.topics
        sources = {each.source_changelog for each in plan.carried.values()}
        topics = await self._admin.describe_topics(sources | inputs)
        task_counts = {each.partition_count for name, each in topics.items() if name in inputs}
        ranges: list[BacklogRange] = []
        for name, table in sorted(plan.carried.items()):
            topic = topics.get(table.source_changelog)
            for number in range(0 if topic is None else topic.partition_count):
                source = Partition(table.source_changelog, number)
                at = find_copy_position(standby.notes, source, plan.period)
                if at and not is_same_topic(at.topic_id, topics[source.topic].topic_id):
                    at = None
                if task_counts and table.definition.partitions not in task_counts:
                    start = 0 if at is None else at.offset
                    ranges.append(
                        BacklogRange(BacklogKind.UNASSIGNED_COPY, name, source, start, start)
                    )
                elif at is not None:
                    ranges.append(
                        BacklogRange(BacklogKind.COPY, name, source, at.offset, at.offset)
                    )
                else:
                    ranges.append(BacklogRange(BacklogKind.BEGIN_COPY, name, source, 0, 1))
        return ranges

    async def drop_empty_ranges(self, ranges: Iterable[BacklogRange]) -> list[BacklogRange]:
        """Return the backlog without the offset ranges that have nothing to process.

        A range may hold only transaction markers and aborted records. Such a range is dropped
        once a read has shown that it has no committed record. A range that overlaps an open
        transaction is kept, because that transaction may still commit.

        Ranges of the kinds ``SKIP`` and ``BEGIN_COPY`` are kept without being read. For these
        kinds, the standby version must save an offset even if there are no records.
        """
        ranges = [each for each in ranges if each.start < each.end and each not in self._empty]
        # These are settled by an exact offset or a metadata record, whether or not there are
        # records.
        exact = {BacklogKind.SKIP, BacklogKind.BEGIN_COPY}
        unknown = {each.partition: each for each in ranges if each.work not in exact}
        stable = await self._admin.last_stable_offsets(unknown) if unknown else {}
        decided = {p: each for p, each in unknown.items() if each.end <= stable[p]}
        if decided:
            self._empty.update(await asyncio.to_thread(self._find_empty_ranges, decided))
        return [each for each in ranges if each not in self._empty]

    def _find_empty_ranges(self, ranges: Mapping[Partition, BacklogRange]) -> list[BacklogRange]:
        """Return the ranges that are proven to have no committed record.

        This call does blocking I/O.
        """
        left, empty = dict(ranges), list[BacklogRange]()
        until_s = env.monotonic() + OFFSETS_S_MAX
        with closing(self._readers.open({p: each.start for p, each in left.items()})) as reader:
            reader.stops = {p: each.start for p, each in left.items()}  # One record decides.
            reader.skips_deleted = True  # Workers purge only what they have processed.
            while left and env.monotonic() < until_s:
                runs = reader.poll(1_000, RESTORE_POLL_S) if reader.count_remaining() else ()
                for run in runs:
                    if run.partition in left and run.offsets[0] < left[run.partition].end:
                        del left[run.partition]
                passed = [p for p, each in left.items() if reader.position(p) >= each.end]
                empty += [left.pop(each) for each in passed]
            if not left:
                reader.high_watermarks.clear()  # The pool reuses only a reader that has finished.
        return empty


def _iter_input_backlog_ranges(
    active: VersionSnapshot, standby: VersionSnapshot
) -> Iterator[BacklogRange]:
    skipped = (standby.plan or ShadowPlan()).skipped
    for partition, cutover, reached in pair_input_offsets(active, standby):
        if reached > cutover:
            yield BacklogRange(BacklogKind.OVERTAKE, "", partition, cutover, reached)
        else:
            work = BacklogKind.SKIP if partition.topic in skipped else BacklogKind.PROCESS
            yield BacklogRange(work, "", partition, reached, cutover)


def _iter_internal_topic_backlog_ranges(version: VersionSnapshot) -> Iterator[BacklogRange]:
    offsets = version.offsets
    for partition in sorted(_find_partitions_to_drain(version)):
        start = offsets.get(partition, 0)
        yield BacklogRange(BacklogKind.DRAIN, version.name, partition, start, start)


def _find_partitions_to_drain(version: VersionSnapshot) -> set[Partition]:
    topics = version.internal_topics
    if version.role.stage in SHADOW_STAGES and (plan := version.plan) is not None:
        topics -= plan.deferred
    return {each for each in version.assigned.union(version.committed) if each.topic in topics}


def describe_backlog(
    active: VersionSnapshot, standby: VersionSnapshot, backlog: Iterable[BacklogRange]
) -> list[str]:
    """Explain the backlog that delays a cutover, in one sentence per cause.

    Each sentence lists the affected partitions and their offsets.
    """
    grouped: dict[tuple[BacklogKind, str], list[BacklogRange]] = {}
    for each in backlog:
        grouped.setdefault((each.work, each.subject), []).append(each)
    sentences: list[str] = []
    for (work, subject), ranges in grouped.items():
        cause = _CAUSES[work].format(active=active.name, standby=standby.name, subject=subject)
        lag = sum(each.end - each.start for each in ranges)
        places = [
            f"{_format_partition(at.partition)} at offset {at.start} of {at.end}" for at in ranges
        ]
        sentences.append(f"{cause}, with a lag of {lag:,}: {_format_truncated_list(places)}")
    return sentences


def describe_missing_workers(active: VersionSnapshot, standby: VersionSnapshot) -> list[str]:
    """Return the reasons why the active or standby version's workers cannot cut over yet.

    For example, no worker is running, or a partition has no owner.
    """
    problems: list[str] = []
    shared = find_shared_topics(active, standby)
    inputs = {each.partition for each in pair_input_offsets(active, standby)}
    for version in (active, standby):
        needed = {each for each in inputs if each.topic in version.topics or version is standby}
        needed |= {each for each in version.assigned if each.topic in shared}
        # The report of a departed worker may name a former topic. Its unread records still count.
        former = version.former_topics
        needed |= {each for each in _find_partitions_to_drain(version) if each.topic not in former}
        unowned = sorted(needed - version.owners.keys())
        if not version.members:
            problems.append(f"no worker of {version.name} is running")
        elif not version.assigned:
            problems.append(f"the workers of {version.name} are rebalancing")
        elif unowned:
            problems.append(
                f"no worker of {version.name} has claimed "
                f"{_format_truncated_list([*map(_format_partition, unowned)])}; a worker first "
                "restores its tables"
            )
    if standby.plan is None:
        problems.append(f"{standby.name} has not yet published how it fills its tables")
    return problems


def describe_busy_workers(version: VersionSnapshot, names: Collection[str]) -> Iterator[str]:
    """Describe why each of these workers is delaying the cutover.

    ``names`` are the ids of the worker instances.
    """
    for name in sorted(names):
        report = version.reports.get(name)
        state = "has not acknowledged the cutover request"
        if report is not None and report.number == version.role.number:
            state = "still has records in flight, windows to close or rows for a sink"
        owned = sorted(partition for partition, owner in version.owners.items() if owner == name)
        yield (
            f"worker {name} of {version.name} "
            f"({_format_truncated_list([*map(_format_partition, owned)])}) {state}"
        )


def _format_partition(partition: Partition) -> str:
    return f"{partition.topic}[{partition.number}]"


def _format_truncated_list(names: list[str]) -> str:
    more = len(names) - _NAMED_MAX
    return ", ".join(names[:_NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
