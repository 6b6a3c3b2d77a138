"""Finds the delivered outbox messages that a target topic lacks, by comparing their content.

One partition of the target can lose records while the others keep later ones, so no outbox offset
separates the lost messages from the rest. Equal records are counted, and the last ones are missing.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import msgspec

from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.blocking_admin_requests import LogStartAndEndOffsets
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.sinks.kafka.messages import decode_message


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
    bounds: dict[Partition, LogStartAndEndOffsets],
    read_delivered: Callable[[], Iterable[DeliveredMessage]],
) -> list[DeliveredMessage]:
    """Return the messages without a record in these partitions. The outbox is read twice."""
    delivered = Counter[bytes]()
    oldest_ms = float("inf")
    for each in read_delivered():
        record = decode_message(each.message)
        delivered[_digest(record.key, record.value, record.headers)] += 1
        oldest_ms = min(oldest_ms, record.timestamp_ms or each.timestamp_ms)
    if not delivered:
        return []
    present, recent = Counter[bytes](), Counter[bytes]()
    for partition, marks in bounds.items():
        is_complete = marks.low == 0
        for index, (digest, at_ms) in enumerate(_read_records(config, partition)):
            is_complete = is_complete or (index == 0 and at_ms < oldest_ms)
            if digest in delivered:
                present[digest] += 1
                recent[digest] += at_ms >= oldest_ms
        if not is_complete:
            reason = f"retention may have deleted some of them from partition {partition.number}"
            raise build_ambiguity_error(partition.topic, reason)
    if delivered - present != delivered - recent:
        topic = next(iter(bounds)).topic
        raise build_ambiguity_error(topic, "it has equal records that are older than the outbox")
    missing: list[DeliveredMessage] = []
    for each in read_delivered():
        record = decode_message(each.message)
        digest = _digest(record.key, record.value, record.headers)
        present[digest] -= 1
        if present[digest] < 0:
            missing.append(each)
    return missing


def _read_records(config: ClientConfig, partition: Partition) -> Iterator[tuple[bytes, int]]:
    for runs, _ in read_to_end(config, partition):
        for run in runs:
            for index, at_ms in enumerate(run.kafka_timestamps):
                headers = run.headers[index] if run.headers else None
                yield _digest(run.keys[index], run.values[index], headers), at_ms


def _digest(key: bytes | None, value: bytes | None, headers: object) -> bytes:
    content = msgspec.msgpack.encode((key, value, headers or None))
    return hashlib.blake2b(content, digest_size=16).digest()
