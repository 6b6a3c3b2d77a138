"""Finds the dead letters whose originals or replayed copies were deleted with their topic.

A dead letter names its original by topic and offset, but has no topic id. In a recreated topic,
only the records show to which of the topics the dead letter refers:

- The record at that offset is the original if it has the same timestamp, or the same key and value.
- A record elsewhere is the original only if all three are equal, as in a mirrored topic. With
  another timestamp, it may as well be a second, equal event.

A replayed copy is identified by its header `REPLAY_HEADER`.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from msgspec import structs

from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import OTHER_TOPICS, find_first_topic_ids
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.engine.runtime.topology_description import may_be_internal_topic
from onceflow.errors import OnceflowError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun, hash_content
from onceflow.operate.dlq.dead_letters import (
    DeadLetter,
    DeadLetterId,
    DeadLetterQueue,
    open_dlq_of_version,
)
from onceflow.operate.dlq.redrive import REPLAY_HEADER, build_replay_tag

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.stopped_app.state import StoppedAppState
    from onceflow.operate.upgrade_version_history import AppVersionFamily


@dataclass
class Originals:
    """What has become of the originals of dead letters whose topics were recreated.

    Attributes:
        lost: The failures whose offset does not have the original.
        read_again: The failures whose originals will be read although the topic or the offset is
            new. Each value has the original's present partition and offset.
        without_copy: The replayed failures whose copies the present topic lacks. Only those whose
            originals it may have are included.
    """

    lost: set[DeadLetterLocation] = field(default_factory=set[DeadLetterLocation])
    read_again: dict[DeadLetterLocation, DeadLetterLocation] = field(
        default_factory=dict[DeadLetterLocation, DeadLetterLocation]
    )
    without_copy: set[DeadLetterLocation] = field(default_factory=set[DeadLetterLocation])


class _Suspect(NamedTuple):
    failure: DeadLetterLocation
    offset: int
    timestamp_ms: int
    digest: str | None

    def matches(self, run: RecordRun, index: int) -> bool:
        digest = hash_content(run.keys[index], run.values[index])
        return self.timestamp_ms == run.kafka_timestamps[index] or self.digest == digest


async def find_originals(
    runtime: EngineRuntime,
    family: AppVersionFamily,
    state: StoppedAppState,
    failures: Sequence[DeadLetterLocation],
    starts: Mapping[Partition, int],
) -> Originals:
    """Look for the originals of those ``failures`` whose topic was recreated.

    ``starts`` has the offsets from which the application will read.
    """
    recreated = _select_recreated(family, state.metadata, state.topic_ids)
    suspects = [each for each in failures if each.source.topic in recreated]
    found = Originals()
    for version in sorted({each.version for each in suspects}):
        queue = await open_dlq_of_version(runtime, family, version)
        own = [each for each in suspects if each.queue_id == queue.topic_id]
        await asyncio.to_thread(_compare_with_topics, queue, own, state, starts, found)
    replayed = [
        e for e in suspects if e.was_replayed and (e not in found.lost or e in found.read_again)
    ]
    found.without_copy = await asyncio.to_thread(
        _select_without_copy, runtime.clients.config, replayed, state
    )
    return found


def _select_recreated(
    family: AppVersionFamily, metadata: MetadataRecords, topic_ids: Mapping[str, str]
) -> set[str]:
    first_ids = find_first_topic_ids(family.inherited_metadata) | find_first_topic_ids(metadata)
    return {
        name
        for name, topic_id in topic_ids.items()
        if not is_same_topic(first_ids.get(name, first_ids.get(OTHER_TOPICS, topic_id)), topic_id)
    }


def _select_without_copy(
    config: ClientConfig, replayed: Sequence[DeadLetterLocation], state: StoppedAppState
) -> set[DeadLetterLocation]:
    """Search whole topics, because most receipts lack the copy's offset, and a mirror moves it."""
    topics, missing = {e.source.topic for e in replayed}, set(map(_build_replay_tag, replayed))
    tags = (
        _get_replay_tag(run, index)
        for partition, bounds in state.bounds.items()
        if partition.topic in topics and bounds.low < bounds.high
        for run, index in _iter_records(config, partition, LOG_START)
    )
    for tag in filter(None, tags):
        missing.discard(tag)
        if not missing:
            break
    return {each for each in replayed if _build_replay_tag(each) in missing}


def _build_replay_tag(failure: DeadLetterLocation) -> bytes:
    return build_replay_tag(dead_letter_topic_name(failure.version), failure.place)


def _compare_with_topics(
    queue: DeadLetterQueue,
    failures: Sequence[DeadLetterLocation],
    state: StoppedAppState,
    starts: Mapping[Partition, int],
    found: Originals,
) -> None:
    suspects = [*_read_suspects(queue, failures)]
    expected: dict[Partition, dict[int, list[_Suspect]]] = defaultdict(dict)
    for each in suspects:
        bounds = state.bounds.get(each.failure.source)
        if bounds is not None and bounds.low <= each.offset < bounds.high:
            expected[each.failure.source].setdefault(each.offset, []).append(each)
    present = {e for p, at in expected.items() for e in _iter_present(queue.config, p, at)}
    for failure, offset, *_ in present:
        if failure.source in state.made_again and offset >= starts.get(failure.source, offset + 1):
            found.read_again[failure] = structs.replace(failure, offset=offset)
    lost = [each for each in suspects if each not in present]
    for partition, start in starts.items():
        wanted = [e for e in lost if e.failure.source.topic == partition.topic and e.digest]
        # A negative position belongs to a sorted partition, and is no offset.
        if wanted and 0 <= start < state.bounds[partition].high:
            found.read_again.update(_iter_moved(queue.config, partition, start, wanted))
    found.lost.update(each.failure for each in lost)


def _read_suspects(
    queue: DeadLetterQueue, failures: Sequence[DeadLetterLocation]
) -> Iterator[_Suspect]:
    by_place = {each.place: each for each in failures}
    for letter in queue.read_dead_letters(None, lambda _read, _left: None):
        failure, at_ms = by_place.get(letter.place), letter.origin and letter.origin.timestamp_ms
        if failure is not None and at_ms is not None:
            offset = failure.offset if letter.log_offset is None else letter.log_offset
            digest = hash_content(letter.key, letter.value) if letter.is_whole else None
            yield _Suspect(failure, offset, at_ms, digest)


def _iter_present(
    config: ClientConfig,
    partition: Partition,
    expected: Mapping[int, Sequence[_Suspect]],
) -> Iterator[_Suspect]:
    """Yield the suspects for which the record at their offset has their timestamp or content."""
    for run, index in _iter_records(config, partition, min(expected), max(expected) + 1):
        yield from (e for e in expected.get(run.offsets[index], ()) if e.matches(run, index))


def _iter_moved(
    config: ClientConfig, partition: Partition, start: int, suspects: Sequence[_Suspect]
) -> Iterator[tuple[DeadLetterLocation, DeadLetterLocation]]:
    """Yield each failure whose original is in ``partition``, with its location there."""
    by_time: dict[int, list[_Suspect]] = defaultdict(list)
    for each in suspects:
        by_time[each.timestamp_ms].append(each)
    for run, index in _iter_records(config, partition, start):
        candidates = by_time.get(run.kafka_timestamps[index])
        if candidates and _get_replay_tag(run, index) is None:
            digest, offset = hash_content(run.keys[index], run.values[index]), run.offsets[index]
            for failure in (each.failure for each in candidates if each.digest == digest):
                yield failure, structs.replace(failure, source=partition, offset=offset)


async def select_letters_of_earlier_topics(
    runtime: EngineRuntime, queue: DeadLetterQueue, letters: Iterable[DeadLetter]
) -> set[DeadLetterId]:
    """Return those of ``letters`` whose topic may have been recreated since they failed."""
    if queue.routing is None:
        return set()
    family, owner = queue.routing.family, queue.routing.owner
    by_topic: dict[str, list[DeadLetter]] = defaultdict(list)
    for each in letters:
        origin = each.origin if each.agent else None
        if origin and origin.offset < NO_OFFSET:
            by_topic[origin.topic].append(each)
    inputs = [name for name in by_topic if not may_be_internal_topic(name, f"{owner}-")]
    topics = await runtime.clients.admin.describe_topics(inputs) if inputs else {}
    topic_ids = {name: each.topic_id for name, each in topics.items()}
    metadata = family.notes.get(family.active, NO_METADATA)
    joined = metadata.scan(kinds.PATTERN_TOPIC)
    found: set[DeadLetterId] = set()
    for name in sorted(_select_recreated(family, metadata, topic_ids)):
        suspects = by_topic[name]
        # A mirrored record is equal in every respect, but the topic of a pattern has a date.
        if (at := joined.get(name)) is None:
            later = suspects
        elif is_same_topic(at.topic_id, topic_ids[name]):
            later = [each for each in suspects if each.timestamp_ms >= at.joined_ms]
        else:
            later = []
        current = await asyncio.to_thread(_select_with_same_record, queue.config, later)
        found |= {each.place for each in suspects} - current
    return found


def _select_with_same_record(
    config: ClientConfig, letters: Iterable[DeadLetter]
) -> set[DeadLetterId]:
    """Return the dead letters whose offset has a record with their timestamp and their content."""
    expected: dict[Partition, dict[int, list[DeadLetter]]] = defaultdict(dict)
    for each in letters:
        if (origin := each.origin) is not None:
            offset = origin.offset if each.log_offset is None else each.log_offset
            at = expected[Partition(origin.topic, origin.partition)]
            at.setdefault(offset, []).append(each)
    found: set[DeadLetterId] = set()
    for partition, at in expected.items():
        # An offset is beyond the end, or an ACL is missing. The records then stay suspect.
        with suppress(OnceflowError):
            for run, index in _iter_records(config, partition, min(at), max(at) + 1):
                candidates = at.get(run.offsets[index], ())
                found.update(e.place for e in candidates if _is_same_record(e, run, index))
    return found


def _is_same_record(letter: DeadLetter, run: RecordRun, index: int) -> bool:
    at_ms = letter.origin and letter.origin.timestamp_ms
    # A sorted topic gives its records other timestamps.
    has_time = letter.log_offset is not None or at_ms == run.kafka_timestamps[index]
    content = run.keys[index], run.values[index]
    return has_time and (not letter.is_whole or (letter.key, letter.value) == content)


async def find_lost_copies(
    runtime: EngineRuntime, copies: Mapping[DeadLetterLocation, tuple[Partition, int]]
) -> set[DeadLetterLocation]:
    """Return the failures whose replayed copies were deleted with their topic.

    ``copies`` has the partition and offset to which each failed record was replayed.
    """
    if not copies:
        return set()
    admin, config = runtime.clients.admin, runtime.clients.config
    existing = {partition for partition, _ in copies.values()} & await admin.list_partitions()
    lows, ends = await admin.fetch_start_offsets(existing), await admin.fetch_end_offsets(existing)
    tags: dict[tuple[Partition, int], bytes | None] = {}
    for p in existing:
        offsets = {at for each, at in copies.values() if each == p and lows[p] <= at < ends[p]}
        if offsets:
            tags |= await asyncio.to_thread(_read_replay_tags, config, p, offsets)
    return {
        each
        for each, (partition, offset) in copies.items()
        if offset >= lows.get(partition, 0)  # The others have expired.
        and tags.get((partition, offset)) != _build_replay_tag(each)
    }


def _read_replay_tags(
    config: ClientConfig, partition: Partition, offsets: Collection[int]
) -> dict[tuple[Partition, int], bytes | None]:
    return {
        (partition, run.offsets[index]): _get_replay_tag(run, index)
        for run, index in _iter_records(config, partition, min(offsets), max(offsets) + 1)
        if run.offsets[index] in offsets
    }


def _get_replay_tag(run: RecordRun, index: int) -> bytes | None:
    return dict(run.headers[index] or ()).get(REPLAY_HEADER) if run.headers else None


def _iter_records(
    config: ClientConfig, partition: Partition, start: int, until: int | None = None
) -> Iterator[tuple[RecordRun, int]]:
    for runs, _ in read_to_end(config, partition, start, until=until):
        yield from ((run, index) for run in runs for index in range(len(run)))
