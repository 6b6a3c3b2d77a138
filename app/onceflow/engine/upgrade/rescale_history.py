"""Finds the rescales of an application's inputs, whichever of its versions has made them.

Each version stores only its own rescales, and ``upgrade finish`` deletes them with the version.
The placement of the input's records is then the only trace.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_manifest, find_version_info
from onceflow.engine.upgrade.retired_version_check import (
    find_sibling_versions,
    read_version_metadata,
)
from onceflow.errors import ConfigError
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.partitioner import partition_for

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext

_SAMPLE_OFFSETS: Final = 1_000
"""How many offsets of each partition are searched for records of an earlier count."""

_CONVINCING_KEYS: Final = 20
"""With fewer keys beyond partition 0, another partitioner may fit an earlier count by chance."""


class InputRescale(NamedTuple):
    """A rescale of one input topic.

    Fields:
        version: The application id that was rescaled, or "" if that version is removed.
        counts: The partition counts that producers may have used.
        before: The partition count before the rescale.
        since_ms: The time of the rescale, or None if that version is removed.
    """

    version: str
    counts: Collection[int]
    before: int
    since_ms: int | None


async def find_input_rescales(
    context: WorkerContext,
    clients: KafkaClients,
    topic_creator: TopicCreator,
    topics: Collection[str],
    positions: Mapping[Partition, int],
) -> dict[str, list[InputRescale]]:
    """Return the rescales of each topic by this application, its original or a former version.

    That of a removed version is found only if records from before it follow ``positions``. A
    partition without a position counts from its start.
    """
    states, is_complete = await _read_rescale_states(context, clients, topic_creator)
    if not states and is_complete:
        return {}
    found: dict[str, list[InputRescale]] = {}
    for name, topic in (await clients.admin.describe_topics(topics)).items():
        found[name] = rescales = [
            InputRescale(version, at.counts, at.before, state.since_ms)
            for version, state in states.items()
            if (at := {**state.earlier, **state.topics}.get(name))
            and is_same_topic(at.topic_id, topic.topic_id)
        ]
        if not is_complete and (count := topic.partition_count) > 1:
            sample = await sample_keys(clients, name, count, positions)
            known = {count, *(n for each in rescales for n in each.counts)}
            if counts := infer_earlier_counts(sample, known):
                rescales.append(InputRescale("", counts, max(counts), None))
    return found


async def _read_rescale_states(
    context: WorkerContext, clients: KafkaClients, topic_creator: TopicCreator
) -> tuple[dict[str, RescaleState], bool]:
    """Return the last rescale of each version, and whether all former versions could be read."""
    original, states = context.original_app_id, dict[str, RescaleState]()
    waiting = {str(context.app.conf.id), context.settings.predecessor, original}
    if original:  # A copy may try a version number with which its original has never run.
        waiting.update(await find_sibling_versions(context, clients, original))
    seen, formers, readable = {""}, set[str](), set[str]()
    while waiting := (waiting | formers) - seen:
        seen.add(version := min(waiting))
        with suppress(ConfigError):  # The ACLs need not cover other applications.
            metadata = await read_version_metadata(clients, topic_creator, version)
            if state := await OffsetBackup(version, clients, topic_creator).read_rescale_state():
                states[version] = state
            manifest = find_manifest(metadata)
            formers.update(manifest.ancestors if manifest else ())
            formers.update(metadata.scan(kinds.FORMER_VERSION))
            formers.add(find_version_info(metadata).after)
            if metadata:
                readable.add(version)
    return states, formers <= {"", *readable}


async def sample_keys(
    clients: KafkaClients, topic: str, count: int, positions: Mapping[Partition, int]
) -> set[tuple[bytes, int]]:
    """Return the keys and partition numbers of the first records from ``positions`` on."""
    partitions = [Partition(topic, number) for number in range(count)]
    starts = await clients.admin.fetch_start_offsets(partitions)
    ends = await clients.admin.last_stable_offsets(partitions)

    def read() -> set[tuple[bytes, int]]:
        found: set[tuple[bytes, int]] = set()
        for each in partitions:
            start = max(starts[each], positions.get(each, 0))
            if start < (end := min(ends[each], start + _SAMPLE_OFFSETS)):
                for runs, _ in read_to_end(
                    clients.config, each, start, until=end, skips_deleted=True
                ):
                    found.update((key, each.number) for run in runs for key in run.keys if key)
        return found

    return await asyncio.to_thread(read)


def infer_earlier_counts(sample: Collection[tuple[bytes, int]], known: set[int]) -> set[int]:
    """Return the counts, besides those ``known``, for which murmur2 has placed keys of a topic.

    The result is empty if another partitioner may have placed them.
    """
    counts = range(1, max(known) + 1)
    fitting = [{n for n in counts if partition_for(key, n) == at} for key, at in sample]
    unexplained = [each for each in fitting if each.isdisjoint(known)]
    is_key_split = len({key for key, _ in sample}) < len(sample)
    is_convincing = is_key_split or sum(at > 0 for _, at in sample) >= _CONVINCING_KEYS
    if not (unexplained and all(unexplained) and is_convincing):
        return set()
    shared = unexplained[0].intersection(*unexplained)
    return {max(shared)} if shared else {max(each) for each in unexplained}
