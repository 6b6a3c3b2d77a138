"""Finds the dead letters whose original records were deleted with an earlier topic of that name.

A dead letter names its original by topic and offset, but has no topic id. In a recreated topic,
only the record at that offset shows to which of the topics the dead letter refers.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, NamedTuple

from onceflow.engine.failures.fingerprints import hash_content
from onceflow.engine.metadata.first_topic_ids import OTHER_TOPICS, find_first_topic_ids
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterQueue, open_dlq_of_version

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.stopped_app.state import StoppedAppState
    from onceflow.operate.upgrade_version_history import AppVersionFamily


class _Suspect(NamedTuple):
    failure: DeadLetterLocation
    timestamp_ms: int
    digest: str | None

    def matches(self, run: RecordRun, index: int) -> bool:
        digest = hash_content(run.keys[index], run.values[index])
        return self.timestamp_ms == run.kafka_timestamps[index] or self.digest == digest


async def find_lost_originals(
    runtime: EngineRuntime,
    family: AppVersionFamily,
    state: StoppedAppState,
    failures: Sequence[DeadLetterLocation],
) -> set[DeadLetterLocation]:
    """Return those ``failures`` whose topic was recreated, and lacks the failed record."""
    first_ids = find_first_topic_ids(family.inherited_metadata)
    first_ids |= find_first_topic_ids(state.metadata)
    recreated = {
        name
        for name, topic_id in state.topic_ids.items()
        if not is_same_topic(first_ids.get(name, first_ids.get(OTHER_TOPICS, topic_id)), topic_id)
    }
    suspects = [each for each in failures if each.source.topic in recreated]
    lost: set[DeadLetterLocation] = set()
    for version in sorted({each.version for each in suspects}):
        queue = await open_dlq_of_version(runtime, family, version)
        own = [each for each in suspects if each.queue_id == queue.topic_id]
        lost |= await asyncio.to_thread(_compare_with_topics, queue, own, state)
    return lost


def _compare_with_topics(
    queue: DeadLetterQueue, failures: Sequence[DeadLetterLocation], state: StoppedAppState
) -> set[DeadLetterLocation]:
    by_place = {each.place: each for each in failures}
    expected: dict[Partition, dict[int, list[_Suspect]]] = defaultdict(dict)
    lost: set[DeadLetterLocation] = set()
    for letter in queue.read_dead_letters(None, lambda _read, _left: None):
        failure, at_ms = by_place.get(letter.place), _get_timestamp_ms(letter)
        if failure is None or at_ms is None:
            continue
        lost.add(failure)
        offset = failure.offset if letter.log_offset is None else letter.log_offset
        bounds = state.bounds.get(failure.source)
        if bounds is not None and bounds.low <= offset < bounds.high:
            digest = hash_content(letter.key, letter.value) if letter.is_whole else None
            expected[failure.source].setdefault(offset, []).append(_Suspect(failure, at_ms, digest))
    for partition, at in expected.items():
        lost.difference_update(_iter_present(queue.config, partition, at))
    return lost


def _get_timestamp_ms(letter: DeadLetter) -> int | None:
    return None if letter.origin is None else letter.origin.timestamp_ms


def _iter_present(
    config: ClientConfig,
    partition: Partition,
    expected: Mapping[int, Sequence[_Suspect]],
) -> Iterator[DeadLetterLocation]:
    """Yield the failures for which the record at their offset has their timestamp or content."""
    last = max(expected)
    with closing(read_to_end(config, partition, min(expected))) as polls:
        for run in (run for runs, _ in polls for run in runs):
            for index, offset in enumerate(run.offsets):
                yield from (e.failure for e in expected.get(offset, ()) if e.matches(run, index))
                if offset >= last:
                    return
