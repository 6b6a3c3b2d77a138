"""Finds the dead letters whose replay could replace a newer value.

A replayed record arrives after the records that followed its original. That matters if it writes a
table, a sink with a key or a compacted topic, and if its own topic is compacted. It is then
*superseded* by any later record of its key that has another value, with these refinements:

- A record on which the same agents failed has had no effect, and does not count.
- A replayed copy counts at the position of its original.
- If the state does not go by the record's key, the records of all keys count.
- In other partitions and topics, timestamps decide which records are later.
- If later records may have been deleted, the answer is unknown. For a purged internal topic, the
  input that filled it answers instead.

All dead letters first state their questions, so that each partition is read only once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import NamedTuple

from onceflow.engine.clients.topic_creation import (
    DEDUPLICATED_SUFFIX,
    PENDING_SUFFIX,
    get_retention_ms,
)
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.environment import env
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.records import RecordRun
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterId, DeadLetterQueue
from onceflow.operate.dlq.failure_index import FailureIndex, get_replay_tag, hash_value
from onceflow.operate.dlq.input_reading import read_preceding_records
from onceflow.operate.dlq.redrive import recover_original_record
from onceflow.operate.dlq.replay_paths import ReplayPaths


class Candidate(NamedTuple):
    """A dead letter that may be superseded.

    Fields:
        writes_state: Whether its replay writes state in which the order of records may matter.
        has_moved: Whether its key may now be in another partition.
        is_of_earlier_topic: Whether its topic was recreated, so that its offset says nothing.
    """

    letter: DeadLetter
    writes_state: bool
    has_moved: bool
    is_of_earlier_topic: bool


class SupersededReport(NamedTuple):
    """The results of the search.

    Fields:
        superseded: The dead letters that have a later record.
        unknown: The other dead letters for which that cannot be ruled out.
        compacted: The compacted topics among those that were searched.
    """

    superseded: set[DeadLetterId]
    unknown: set[DeadLetterId]
    compacted: set[str]


class _Scope(NamedTuple):
    """Which records of a partition count, whatever their keys.

    Fields:
        readers: The agents that must have processed them. None stands for compaction.
        instead_of: The purged topic for which this input answers, if any.
    """

    readers: frozenset[str] | None
    instead_of: str = ""


class _Question(NamedTuple):
    """Asks for a record after ``offset`` or from ``since_ms`` on. A key of None means any key."""

    place: DeadLetterId
    scope: _Scope
    key: bytes | None
    digest: str | None
    offset: int | None = None
    since_ms: int | None = None


@dataclass(slots=True)
class _Newest:
    """The highest position among some records, and the highest one with another value."""

    position: int = -1
    digest: str = ""
    other_position: int = -1

    def add(self, position: int, digest: str) -> None:
        if digest != self.digest:
            self.other_position = max(self.other_position, min(position, self.position))
        if position > self.position:
            self.position = position
            self.digest = digest

    def find_position(self, except_digest: str | None) -> int:
        return self.other_position if except_digest == self.digest else self.position


@dataclass
class SupersededSearch:
    """One search. ``sent`` has the dead letters that the same run replays, unless superseded."""

    dlq: DeadLetterQueue
    paths: ReplayPaths
    failures: FailureIndex
    sent: Collection[DeadLetterId]
    on_progress: Callable[[int, int], None]

    def __post_init__(self) -> None:
        self._report = SupersededReport(set(), set(), set())
        self._bounds = defaultdict[str, dict[Partition, LogStartAndEndOffsets]](dict)
        self._stable: Mapping[Partition, int] = {}
        self._configs: dict[str, Mapping[str, str]] = {}
        self._questions = defaultdict[Partition, list[_Question]](list)
        versions = self.dlq.routing.family.notes if self.dlq.routing else ()
        self._own_tags = tuple(f"{dead_letter_topic_name(each)}/".encode() for each in versions)

    async def run(self, candidates: Sequence[Candidate]) -> SupersededReport:
        with closing(KafkaAdmin(self.dlq.config)) as admin:
            candidates = await self._mark_writers_of_compacted_topics(admin, candidates)
            await self._describe_topics(admin, candidates)
            await asyncio.to_thread(self._ask_all, candidates)
            starts = await self._find_starts(admin)
            self._stable = await admin.last_stable_offsets(starts)
        for partition, start in starts.items():
            try:
                await asyncio.to_thread(self._answer, partition, start)
            except ConfigError, DataAtRisk:  # An ACL is missing, or records were just deleted.
                self._report.unknown.update(each.place for each in self._questions[partition])
        self._report.unknown.difference_update(self._report.superseded)
        return self._report

    async def _mark_writers_of_compacted_topics(
        self, admin: KafkaAdmin, candidates: Sequence[Candidate]
    ) -> list[Candidate]:
        """A compacted topic keeps the last value of each key, as a table does."""
        outputs = [self.paths.find(each.letter).outputs for each in candidates]
        configs: Mapping[str, Mapping[str, str]] = {}
        with suppress(ConfigError):  # Commands also run without the ACLs for output topics.
            if names := set[str]().union(*outputs):
                configs = await admin.fetch_topic_configs(await admin.describe_topics(names))
        compacted = {n for n, at in configs.items() if "compact" in at.get("cleanup.policy", "")}
        return [
            each if compacted.isdisjoint(topics) else each._replace(writes_state=True)
            for each, topics in zip(candidates, outputs, strict=True)
        ]

    async def _describe_topics(self, admin: KafkaAdmin, candidates: Iterable[Candidate]) -> None:
        own = {each.letter.origin.topic for each in candidates if each.letter.origin}
        names = own.union(*(self.paths.find(e.letter).peers for e in candidates if e.writes_state))
        topics = await admin.describe_topics(names.union(*map(self.paths.find_inputs, names)))
        partitions = [
            Partition(n, e) for n, at in topics.items() for e in range(at.partition_count)
        ]
        for partition, bounds in (await admin.fetch_watermarks(partitions)).items():
            self._bounds[partition.topic][partition] = bounds
        with suppress(ConfigError):  # Commands also run without the DescribeConfigs ACL.
            self._configs |= await admin.fetch_topic_configs(topics)
        self._report.compacted.update(
            name
            for name in own
            if "compact" in self._configs.get(name, {}).get("cleanup.policy", "")
        )

    def _ask_all(self, candidates: Iterable[Candidate]) -> None:
        for candidate in candidates:
            letter = candidate.letter
            topic = letter.origin.topic if letter.origin else ""
            is_compacted = topic in self._report.compacted
            if not (candidate.writes_state or is_compacted):
                continue
            record = recover_original_record(self.dlq.config, letter)
            if record is None or self.failures.get_first(letter).offset >= NO_OFFSET:
                self._report.unknown.add(letter.place)  # The rows of a callback are in no topic.
                continue
            asked = _Question(letter.place, _Scope(None), record.key, hash_value(record.value))
            if is_compacted:
                self._ask_own_topic(candidate, topic, asked)
            if candidate.writes_state:
                self._ask_about_state(candidate, topic, asked)

    def _ask_about_state(self, candidate: Candidate, topic: str, asked: _Question) -> None:
        letter = candidate.letter
        path = self.paths.find(letter)
        tables = [self.paths.tables[each] for each in path.tables]
        if (
            letter.sink
            or path.is_rekeyed
            or any(getattr(e, "per_partition", False) for e in tables)
        ):
            asked = asked._replace(key=None)
        asked = asked._replace(scope=_Scope(letter.failed_readers))
        if path.is_rekeyed:
            candidate = candidate._replace(has_moved=True)
        self._ask_own_topic(candidate, topic, asked)
        since_ms = self.failures.get_first(letter).timestamp_ms
        for peer, writers in path.peers.items():
            beside = asked._replace(scope=_Scope(writers), digest=None, since_ms=since_ms)
            self._ask_by_time(peer, beside)

    def _ask_own_topic(self, candidate: Candidate, topic: str, asked: _Question) -> None:
        letter = candidate.letter
        first = self.failures.get_first(letter)
        by_time = asked._replace(since_ms=first.timestamp_ms)
        bounds = self._bounds[topic].get(first.source)
        is_elsewhere = first.is_copy or candidate.is_of_earlier_topic
        if bounds is None or first.offset >= bounds.high or is_elsewhere:
            self._ask_by_time(topic, by_time)
            return
        # A sorted topic passes on its records in the order of their times.
        since_ms = None if letter.log_offset is None else (first.timestamp_ms or 0) + 1
        self._questions[first.source].append(asked._replace(offset=first.offset, since_ms=since_ms))
        if candidate.has_moved:
            self._ask_by_time(topic, by_time, skipped=first.source)
        # The last offset of an outbox is that of a transaction marker.
        retained = min(bounds.low, bounds.high - bool(letter.sink))
        failed = self.failures.count_waiting(first.source, first.offset, retained)
        has_gap = retained - first.offset - 1 > failed
        has_gap |= since_ms is not None and retained > first.offset
        if has_gap and (letter.sink or not self._ask_inputs(topic, by_time)):
            self._report.unknown.add(letter.place)

    def _ask_by_time(self, topic: str, asked: _Question, skipped: Partition | None = None) -> None:
        if asked.since_ms is None:
            self._report.unknown.add(asked.place)
            return
        partitions = {p: at for p, at in self._bounds[topic].items() if p != skipped}
        for partition in partitions:
            self._questions[partition].append(asked)
        is_complete = not any(each.low for each in partitions.values())
        if (not is_complete or self._is_redirected(topic)) and self._ask_inputs(topic, asked):
            return
        age_ms = env.time() * 1000 - asked.since_ms
        if not is_complete and age_ms > get_retention_ms(self._configs.get(topic, {})):
            self._report.unknown.add(asked.place)

    def _is_redirected(self, topic: str) -> bool:
        """Return whether another version has processed the input before this topic began."""
        routing = self.dlq.shared_routing
        return routing is not None and topic in routing.repartition_topic_map.values()

    def _ask_inputs(self, topic: str, asked: _Question) -> bool:
        """Ask the topics from which the application fills ``topic``; return whether it does."""
        key = asked.key if topic.endswith((PENDING_SUFFIX, DEDUPLICATED_SUFFIX)) else None
        scope = asked.scope._replace(instead_of=topic)
        for name in (inputs := self.paths.find_inputs(topic)):
            self._ask_by_time(name, asked._replace(scope=scope, key=key))
        return bool(inputs)

    async def _find_starts(self, admin: KafkaAdmin) -> dict[Partition, int]:
        """Return the offset from which to read each partition that has records to read."""
        times_ms = {
            partition: max(0, min(found))
            for partition, asked in self._questions.items()
            if (found := [each.since_ms for each in asked if each.since_ms is not None])
        }
        by_time = await admin.offsets_for_times(times_ms) if times_ms else {}
        starts: dict[Partition, int] = {}
        for partition, asked in self._questions.items():
            bounds = self._bounds[partition.topic][partition]
            offsets = [each.offset + 1 for each in asked if each.offset is not None]
            first = by_time.get(partition)
            start = max(bounds.low, min([*offsets, bounds.high if first is None else first]))
            if start < bounds.high:
                starts[partition] = start
        return starts

    def _answer(self, partition: Partition, start: int) -> None:
        """Read a partition, and answer its questions. This call does blocking I/O."""
        asked = self._questions[partition]
        newest = {(each.scope, each.key): (_Newest(), _Newest()) for each in asked}
        scopes = {each.scope for each in asked}
        read = 0
        offsets = range(start, self._bounds[partition.topic][partition].high)
        for run in read_preceding_records(
            self.dlq.config, partition, offsets, self._stable[partition], skips_deleted=False
        ):
            for index, scope, key in _iter_watched(run, scopes, newest):
                self._add_record(run, index, scope, *newest[scope, key])
            read += len(run)
            self.on_progress(read, offsets.stop - run.offsets[-1] - 1)
        for place, scope, key, digest, offset, since_ms in asked:
            by_offset, by_time = newest[scope, key]
            if (offset is not None and by_offset.find_position(digest) > offset) or (
                since_ms is not None and by_time.find_position(digest) >= max(0, since_ms)
            ):
                self._report.superseded.add(place)

    def _add_record(
        self, run: RecordRun, index: int, scope: _Scope, by_offset: _Newest, by_time: _Newest
    ) -> None:
        tag = get_replay_tag(run.headers[index]) if run.headers else None
        digest = hash_value(run.values[index])
        if not self._has_effect(run, index, scope, tag, digest):
            return
        copied = self.failures.find_copied(tag)
        by_time.add((copied and copied.timestamp_ms) or run.kafka_timestamps[index], digest)
        if copied is None:
            by_offset.add(run.offsets[index], digest)
        elif copied.source == run.partition:
            by_offset.add(copied.offset, digest)

    def _has_effect(
        self, run: RecordRun, index: int, scope: _Scope, tag: bytes | None, digest: str
    ) -> bool:
        is_open = run.offsets[index] >= self._stable[run.partition]
        if is_open and self.failures.lacks_receipt(tag):  # An interrupted replay has sent it.
            return False
        failures = self.failures.list_at(run.partition, run.offsets[index], run.values[index])
        if scope.readers is None:  # This record is replayed too, and so becomes the last again.
            return not any(each.place in self.sent for each in failures)
        if scope.readers <= frozenset[str]().union(*(each.readers for each in failures)):
            return False
        if self.failures.is_waiting(scope.instead_of, run.kafka_timestamps[index], digest):
            return False
        if copied := self.failures.find_copied(tag):
            return not copied.readers.isdisjoint(scope.readers)
        return tag is None or tag.startswith(self._own_tags)


def _iter_watched(
    run: RecordRun, scopes: Collection[_Scope], watched: Collection[tuple[_Scope, bytes | None]]
) -> Iterator[tuple[int, _Scope, bytes | None]]:
    for scope in scopes:
        for index, key in enumerate(run.keys):
            yield from ((index, scope, each) for each in {key, None} if (scope, each) in watched)
