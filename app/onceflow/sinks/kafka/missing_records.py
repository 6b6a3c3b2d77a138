"""Finds the delivered outbox messages that a target topic lacks, by comparing their content.

One partition of the target can lose records while the others keep later ones, so no outbox offset
separates the lost messages from the rest. Equal records are counted, and the last ones are missing.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from onceflow.environment import env
from onceflow.errors import ConfigError, Unreachable
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import LogReadStalled, read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.sinks.kafka.messages import SerializedRecord, choose_partition, decode_message
from onceflow.sinks.kafka.topics import TargetTopics

type _Identity = tuple[bytes, int | None]
"""The digest of a record's content, and its partition if the agent has chosen one."""


class DeliveredMessage(NamedTuple):
    """An outbox message that was committed to the target, with its time in the outbox."""

    number: int
    offset: int
    timestamp_ms: int
    message: bytes


def build_ambiguity_error(topic: str, reason: str) -> ConfigError:
    return ConfigError(
        f"It is unknown which records {topic} has lost, because {reason}. Nothing was changed. "
        "Continue with --to current. To then repeat all that the outbox has, including records "
        "that the topic still has, run the command again with --all --to earliest."
    )


def find_missing_messages(
    config: ClientConfig,
    topics: TargetTopics,
    bounds: Mapping[int, LogStartAndEndOffsets],
    read_delivered: Callable[[], Iterable[DeliveredMessage]],
) -> list[DeliveredMessage]:
    """Return the messages without a record in these partitions. The outbox is read twice."""
    delivered = Counter[_Identity]()
    oldest_ms = float("inf")
    for each in read_delivered():
        record = decode_message(each.message)
        delivered[_identify(record)] += 1
        oldest_ms = min(oldest_ms, record.timestamp_ms or each.timestamp_ms)
    if not delivered:
        return []
    present, incomplete = _count_records(config, topics.topic, bounds, delivered, oldest_ms)
    # An expired record may have been in any partition, because the topic may have grown since.
    may_have_expired = env.time() * 1000 - oldest_ms >= topics.retention_ms
    missing: list[DeliveredMessage] = []
    for each in read_delivered():
        record = decode_message(each.message)
        present[found := _identify(record)] -= 1
        if present[found] >= 0:
            continue
        missing.append(each)
        route = _find_partition(record, each.number, len(bounds))
        if doubtful := incomplete if may_have_expired else incomplete & {route}:
            reason = f"retention may have deleted some of them from partition {min(doubtful)}"
            raise build_ambiguity_error(topics.topic, reason)
    return missing


def _count_records(
    config: ClientConfig,
    topic: str,
    bounds: Mapping[int, LogStartAndEndOffsets],
    delivered: Counter[_Identity],
    oldest_ms: float,
) -> tuple[Counter[_Identity], set[int]]:
    """Return the delivered records in a topic, and the partitions that may have deleted some."""
    present, recent = Counter[_Identity](), Counter[_Identity]()
    incomplete = {number for number, marks in bounds.items() if marks.low}
    for number in bounds:
        for index, (digest, at_ms) in enumerate(_read_records(config, Partition(topic, number))):
            if index == 0 and at_ms < oldest_ms:
                incomplete.discard(number)
            found: _Identity = digest, number
            if (digest, None) in delivered and recent[found] >= delivered[found]:
                found = digest, None
            if found in delivered:
                present[found] += 1
                recent[found] += at_ms >= oldest_ms
    if delivered - present != delivered - recent:
        raise build_ambiguity_error(topic, "it has equal records that are older than the outbox")
    return present, incomplete


def _find_partition(record: SerializedRecord, outbox_number: int, count: int) -> int | None:
    number = choose_partition(record, outbox_number, count)
    return partition_for(record.key, count) if number is None else number


def _identify(record: SerializedRecord) -> _Identity:
    return _digest(record.key, record.value, record.headers), record.partition


def _read_records(config: ClientConfig, partition: Partition) -> Iterator[tuple[bytes, int]]:
    position = 0
    try:
        for runs, progress in read_to_end(config, partition):
            position = progress.end - progress.left
            for run in runs:
                for index, at_ms in enumerate(run.kafka_timestamps):
                    headers = run.headers[index] if run.headers else None
                    yield _digest(run.keys[index], run.values[index], headers), at_ms
    except LogReadStalled as error:  # Its advice is for the application's own cluster.
        raise Unreachable(
            f"{partition.topic}[{partition.number}] cannot be read from offset {position}. Nothing "
            "was changed. If the brokers are running, the partition may have lost the commit "
            "marker of a transaction. If the record at that offset is this sink's, abort its "
            "transaction, and run this command again: "
            f"kafka-transactions.sh --bootstrap-server {config.bootstrap_servers} abort --topic "
            f"{partition.topic} --partition {partition.number} --start-offset {position}"
        ) from error


def _digest(key: bytes | None, value: bytes | None, headers: object) -> bytes:
    content = msgspec.msgpack.encode((key, value, headers or None))
    return hashlib.blake2b(content, digest_size=16).digest()
