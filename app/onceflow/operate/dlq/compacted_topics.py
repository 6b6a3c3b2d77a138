"""Finds the dead letters whose replay would make compaction delete a newer value.

Kafka keeps only the last record of each key in a compacted partition. A replayed record becomes
that record, although its value may be outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from typing import NamedTuple

from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import LOG_START, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.dlq.dead_letters import DeadLetter, DeadLetterId
from onceflow.operate.dlq.key_placement import KeyPlacement, find_destination
from onceflow.operate.dlq.redrive import recover_original_record


class CompactionReport(NamedTuple):
    """The effects of a replay on compacted topics.

    Fields:
        topics: The compacted topics that the dead letters came from.
        superseded: The dead letters whose key has a newer record with another value.
        unchecked: Those of ``topics`` that could not be read.
    """

    topics: Sequence[str]
    superseded: frozenset[DeadLetterId]
    unchecked: Sequence[str]


class _FailedRecord(NamedTuple):
    place: DeadLetterId
    key: bytes | None
    value: bytes | None
    source: Partition
    offset: int
    timestamp_ms: int
    destination: Partition


class _LastRecord(NamedTuple):
    offset: int
    timestamp_ms: int
    value: bytes | None


async def check_compacted_topics(
    config: ClientConfig, dead_letters: Sequence[DeadLetter], placements: Mapping[str, KeyPlacement]
) -> CompactionReport:
    """Search the compacted topics of these dead letters for newer values of their keys."""
    names = {each.origin.topic for each in dead_letters if each.origin and each.agent}
    configs: Mapping[str, Mapping[str, str]] = {}
    if names:
        with closing(KafkaAdmin(config)) as admin, suppress(ConfigError):  # The ACL is optional.
            configs = await admin.fetch_topic_configs(names)
    topics = sorted(n for n, each in configs.items() if "compact" in each.get("cleanup.policy", ""))
    superseded, unchecked = set[DeadLetterId](), list[str]()
    for topic in topics:
        failed = _iter_failed_records(config, topic, dead_letters, placements)
        try:
            superseded |= await asyncio.to_thread(_find_superseded, config, failed)
        except ConfigError, DataAtRisk:  # An ACL is missing, or the topic was recreated.
            unchecked.append(topic)
    return CompactionReport(topics, frozenset(superseded), unchecked)


def _iter_failed_records(
    config: ClientConfig,
    topic: str,
    dead_letters: Sequence[DeadLetter],
    placements: Mapping[str, KeyPlacement],
) -> Iterator[_FailedRecord]:
    for each in dead_letters:
        origin = each.origin
        if origin and origin.topic == topic and (record := recover_original_record(config, each)):
            source = Partition(topic, origin.partition)
            yield _FailedRecord(
                each.place,
                record.key,
                record.value,
                source,
                origin.offset,
                origin.timestamp_ms or 0,
                find_destination(placements, source, record.key),
            )


def _find_superseded(config: ClientConfig, records: Iterator[_FailedRecord]) -> set[DeadLetterId]:
    """Return the dead letters whose key now has another value. This call does blocking I/O."""
    failed = sorted(records, key=lambda each: each.offset, reverse=True)
    keys = {each.key for each in failed}
    starts = {each.source: each.offset for each in failed}
    starts |= {each.destination: LOG_START for each in failed if each.destination != each.source}
    last: dict[tuple[Partition, bytes | None], _LastRecord] = {}
    for partition, start in starts.items():
        for run in (run for runs, _ in read_to_end(config, partition, start) for run in runs):
            columns = zip(run.keys, run.offsets, run.kafka_timestamps, run.values, strict=True)
            last |= {
                (partition, key): _LastRecord(offset, at_ms, value)
                for key, offset, at_ms, value in columns
                if key in keys
            }

    def is_superseded(record: _FailedRecord) -> bool:
        moved = last.get((record.destination, record.key))
        if record.destination != record.source and moved:
            return moved.timestamp_ms >= record.timestamp_ms and moved.value != record.value
        newest = last.get((record.source, record.key))
        return newest is not None and newest.offset > record.offset and newest.value != record.value

    return {each.place for each in failed if is_superseded(each)}
