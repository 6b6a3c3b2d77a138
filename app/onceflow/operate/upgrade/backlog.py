"""Finds what a cutover has to wait for: unprocessed records, and workers that are not ready."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing
from enum import Enum, auto
from typing import Final, NamedTuple

from onceflow.decisions.upgrade.cutover import SILENT
from onceflow.decisions.upgrade.manifest import StandbyPlan
from onceflow.engine.clients.upgrade_metadata import copy_position_in
from onceflow.environment import env
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import OFFSETS_S_MAX, RESTORE_POLL_S
from onceflow.operate.upgrade.versions import Version, Versions

_NAMED_MAX: Final = 5
"""How many partitions a message names for each cause."""


class InputOffsets(NamedTuple):
    """The committed offsets of both versions in a partition that both read."""

    partition: Partition
    active: int
    standby: int

    @property
    def lag(self) -> int:
        return max(0, self.active - self.standby)


def shared_topics(active: Version, standby: Version) -> set[str]:
    """Return the input topics that have cutover offsets."""
    plan = standby.plan or StandbyPlan()
    planned = plan.skipped.union(*(table.inputs for table in plan.tables.values()))
    read = {partition.topic for partition in active.committed} | active.topics
    unshared = active.internal_topics | standby.internal_topics | plan.deferred | plan.consumed
    return (read & (standby.topics | planned)) - unshared


def input_offsets(active: Version, standby: Version) -> list[InputOffsets]:
    """Return the offsets in every partition of the shared topics; a missing one counts as 0."""
    topics, cutover, reached = shared_topics(active, standby), active.offsets, standby.offsets
    return [
        InputOffsets(partition, cutover.get(partition, 0), reached.get(partition, 0))
        for partition in sorted(cutover.keys() | reached.keys())
        if partition.topic in topics
    ]


class Work(Enum):
    """What has to happen to a range of offsets before the cutover."""

    PROCESS = auto()
    """The standby processes input that the active version has committed."""
    SKIP = auto()
    """The standby adopts the active version's offset without fetching the records."""
    OVERTAKE = auto()
    """The active version processes input that the standby has already passed."""
    DRAIN = auto()
    """A version processes its own internal topic."""
    BEGIN_COPY = auto()
    """The standby records its first position in a changelog, which may be empty."""
    COPY = auto()
    """The standby copies the changelog of a carried table."""
    UNASSIGNED_COPY = auto()
    """The same for a table that no task of the standby has. It has to be empty or unchanged."""


_CAUSES: Final = {
    Work.PROCESS: "{standby} is behind {active} in the input",
    Work.SKIP: "{standby} has not yet adopted the offsets of {active}",
    Work.OVERTAKE: "{standby} is ahead of {active}, so records would have output in neither",
    Work.DRAIN: "{subject} has not drained its internal topics",
    Work.BEGIN_COPY: "{standby} has not yet recorded a copy position for table {subject}",
    Work.COPY: "{standby} has not yet copied the whole changelog of table {subject}",
    Work.UNASSIGNED_COPY: (
        "no worker of {standby} can copy table {subject}, because none of its input topics has the "
        "partition count of that table (remove the table from {standby}, or keep such an input)"
    ),
}


class Backlog(NamedTuple):
    """The offsets from ``start`` up to, but not including, ``end`` of one partition.

    Attributes:
        subject: the table that is copied, or the version that drains; otherwise "".
    """

    work: Work
    subject: str
    partition: Partition
    start: int
    end: int


class BacklogReader:
    """Finds the backlog of both versions.

    Offsets alone cannot show that a backlog is empty, because transaction markers and aborted
    records have offsets too. The reader therefore fetches the first record of each range.
    """

    def __init__(self, versions: Versions) -> None:
        self._readers = versions.readers
        self._admin = versions.runtime.clients.admin
        self._empty: set[Backlog] = set()

    async def ranges(self, active: Version, standby: Version) -> list[Backlog]:
        """Return all ranges of offsets that may contain unprocessed records."""
        internal = [*_internal_positions(active), *_internal_positions(standby)]
        open_ended = [*internal, *await self._copy_positions(standby)]
        partitions = {each.partition for each in open_ended}
        ends = await self._admin.end_offsets(partitions) if partitions else {}
        closed = [each._replace(end=max(each.end, ends[each.partition])) for each in open_ended]
        return [
            each for each in (*_input_ranges(active, standby), *closed) if each.start < each.end
        ]

    async def _copy_positions(self, standby: Version) -> list[Backlog]:
        plan = standby.plan
        if plan is None or not plan.carried:
            return []
        inputs = standby.topics
        sources = {each.source_changelog for each in plan.carried.values()}
        topics = await self._admin.topics(sources | inputs)
        task_counts = {each.partition_count for name, each in topics.items() if name in inputs}
        found: list[Backlog] = []
        for name, table in sorted(plan.carried.items()):
            topic = topics.get(table.source_changelog)
            for number in range(0 if topic is None else topic.partition_count):
                source = Partition(table.source_changelog, number)
                at = copy_position_in(standby.notes, source, plan.period)
                if at and not is_same_topic(at.topic_id, topics[source.topic].topic_id):
                    at = None
                if task_counts and table.definition.partitions not in task_counts:
                    start = 0 if at is None else at.offset
                    found.append(Backlog(Work.UNASSIGNED_COPY, name, source, start, start))
                elif at is not None:
                    found.append(Backlog(Work.COPY, name, source, at.offset, at.offset))
                else:
                    found.append(Backlog(Work.BEGIN_COPY, name, source, 0, 1))
        return found

    async def with_records(self, ranges: Iterable[Backlog]) -> list[Backlog]:
        """Return the ranges that contain a committed record, or may once a transaction ends."""
        ranges = [each for each in ranges if each.start < each.end and each not in self._empty]
        # These are settled by an exact offset or a note, whether or not there are records.
        exact = {Work.SKIP, Work.BEGIN_COPY}
        unknown = {each.partition: each for each in ranges if each.work not in exact}
        stable = await self._admin.last_stable_offsets(unknown) if unknown else {}
        decided = {p: each for p, each in unknown.items() if each.end <= stable[p]}
        if decided:
            self._empty.update(await asyncio.to_thread(self._empty_ranges, decided))
        return [each for each in ranges if each not in self._empty]

    def _empty_ranges(self, ranges: Mapping[Partition, Backlog]) -> list[Backlog]:
        """Return the ranges that are proven to have no committed record. Blocks."""
        left, empty = dict(ranges), list[Backlog]()
        until_s = env.monotonic() + OFFSETS_S_MAX
        with closing(self._readers.open({p: each.start for p, each in left.items()})) as reader:
            while left and env.monotonic() < until_s:
                runs = reader.poll(1_000, RESTORE_POLL_S) if reader.remaining() else ()
                for run in runs:
                    if run.partition in left and run.offsets[0] < left[run.partition].end:
                        del left[run.partition]
                passed = [p for p, each in left.items() if reader.position(p) >= each.end]
                empty += [left.pop(each) for each in passed]
            if not left:
                reader.high_watermarks.clear()  # The pool reuses only a reader that has finished.
        return empty


def _input_ranges(active: Version, standby: Version) -> Iterator[Backlog]:
    skipped = (standby.plan or StandbyPlan()).skipped
    for partition, cutover, reached in input_offsets(active, standby):
        if reached > cutover:
            yield Backlog(Work.OVERTAKE, "", partition, cutover, reached)
        else:
            work = Work.SKIP if partition.topic in skipped else Work.PROCESS
            yield Backlog(work, "", partition, reached, cutover)


def _internal_positions(version: Version) -> Iterator[Backlog]:
    offsets = version.offsets
    for partition in sorted(_drained_partitions(version)):
        start = offsets.get(partition, 0)
        yield Backlog(Work.DRAIN, version.name, partition, start, start)


def _drained_partitions(version: Version) -> set[Partition]:
    topics = version.internal_topics
    if version.role.stage in SILENT and (plan := version.plan) is not None:
        topics -= plan.deferred
    return {each for each in version.assigned.union(version.committed) if each.topic in topics}


def describe_backlog(active: Version, standby: Version, backlog: Iterable[Backlog]) -> list[str]:
    """Return one sentence for each cause, with its partitions and how far they are."""
    grouped: dict[tuple[Work, str], list[Backlog]] = {}
    for each in backlog:
        grouped.setdefault((each.work, each.subject), []).append(each)
    sentences: list[str] = []
    for (work, subject), ranges in grouped.items():
        cause = _CAUSES[work].format(active=active.name, standby=standby.name, subject=subject)
        lag = sum(each.end - each.start for each in ranges)
        places = [f"{_named(at.partition)} at offset {at.start} of {at.end}" for at in ranges]
        sentences.append(f"{cause}, with a lag of {lag:,}: {_some(places)}")
    return sentences


def missing_workers(active: Version, standby: Version) -> list[str]:
    """Describe the workers, claims and plans without which a cutover cannot proceed."""
    found: list[str] = []
    shared = shared_topics(active, standby)
    inputs = {each.partition for each in input_offsets(active, standby)}
    for version in (active, standby):
        needed = {each for each in inputs if each.topic in version.topics or version is standby}
        needed |= {each for each in version.assigned if each.topic in shared}
        unowned = sorted((needed | _drained_partitions(version)) - version.owners.keys())
        if not version.members:
            found.append(f"no worker of {version.name} is running")
        elif not version.assigned:
            found.append(f"the workers of {version.name} are rebalancing")
        elif unowned:
            found.append(
                f"no worker of {version.name} has claimed {_some([*map(_named, unowned)])}; a "
                "worker first restores its tables"
            )
    if standby.manifest is not None and standby.plan is None:
        found.append(f"{standby.name} has not yet published how it fills its tables")
    return found


def busy_workers(version: Version, names: Collection[str]) -> Iterator[str]:
    """Describe why these workers, given by incarnation, hold a cutover up."""
    for name in sorted(names):
        report = version.reports.get(name)
        state = "has not acknowledged the cutover request"
        if report is not None and report.number == version.role.number:
            state = "still has records in flight, windows to close or rows for a sink"
        owned = sorted(partition for partition, owner in version.owners.items() if owner == name)
        yield f"worker {name} of {version.name} ({_some([*map(_named, owned)])}) {state}"


def _named(partition: Partition) -> str:
    return f"{partition.topic}[{partition.number}]"


def _some(names: list[str]) -> str:
    more = len(names) - _NAMED_MAX
    return ", ".join(names[:_NAMED_MAX]) + (f" and {more:,} more" if more > 0 else "")
