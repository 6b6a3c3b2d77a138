"""Reads records from a topic, and sends lines of text to a topic.

Only committed records are read. Records are sent without a transaction, so they are visible
immediately, and running the command again sends them all again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing
from difflib import get_close_matches
from typing import Any, Final

from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import LOG_END, ChangelogReader, poll_until_end
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.idempotent_producer import NonTransactionalProducer
from onceflow.kafka.record_size import TOPIC_LIMIT_CONFIG, RecordSizeLimit
from onceflow.kafka.records import RecordRun
from onceflow.limits import FLUSH_S_MAX
from onceflow.operate.records.checked_input import RecordBatches, RecordInput, open_checked_records
from onceflow.operate.records.input_line_encoder import (
    EncodedLineRecord,
    LineFormat,
    LineToRecordEncoder,
)
from onceflow.operate.records.input_line_reader import InputLine, build_line_error
from onceflow.operate.records.sent_times import create_time_placer
from onceflow.operate.target_app import CommandTarget

_ASSUMED_CONFIG: Final = {"retention.ms": str(7 * 86_400_000)}
"""Kafka's default, which applies if the ACLs hide a topic's settings."""


async def resolve_start_offsets(
    target: CommandTarget, topic: str, number: int | None, offset: int, time_ms: int | None = None
) -> dict[Partition, int]:
    """Return the offset at which reading begins in each partition of a topic.

    ``number`` selects one partition; None selects all. ``offset`` may be ``LOG_START`` or
    ``LOG_END``. ``time_ms``, if given, overrides ``offset``.
    """
    with closing(KafkaAdmin(target.config)) as admin:
        partitions = sorted(each for each in await admin.list_partitions() if each.topic == topic)
        if not partitions:
            raise await _build_missing_topic_error(admin, topic, target)
        if number is not None:
            if number >= len(partitions):
                raise ConfigError(
                    f"{topic} has no partition {number}. Its partitions are numbered 0 to "
                    f"{len(partitions) - 1}."
                )
            partitions = [partitions[number]]
        if time_ms is not None:
            found = await admin.offsets_for_times(dict.fromkeys(partitions, time_ms))
            return {each: LOG_END if at is None else at for each, at in found.items()}
        if offset < 0:
            return dict.fromkeys(partitions, offset)
        ends = await admin.fetch_end_offsets(partitions)
        return {each: min(offset, end) for each, end in ends.items()}


async def _build_missing_topic_error(
    admin: KafkaAdmin, topic: str, target: CommandTarget
) -> ConfigError:
    names = {each.topic for each in await admin.list_partitions()} | _get_declared_topics(
        target
    ).keys()
    similar = get_close_matches(topic, names, 3)
    suggestion = f" Did you mean {' or '.join(similar)}?" if similar else ""
    return ConfigError(
        f"There is no topic {topic} at {target.config.bootstrap_servers}.{suggestion}"
    )


def _get_declared_topics(target: CommandTarget) -> Mapping[str, Any]:
    """Map the name of each topic that the application declares to the topic's definition."""
    if target.runtime is None:
        return {}
    return {topic.name: topic for topic in describe_topology(target.runtime).topics}


def read_committed_topic_records(
    target: CommandTarget, start: Mapping[Partition, int], *, is_followed: bool
) -> Iterator[list[RecordRun]]:
    """Yield batches of a topic's committed records, from ``start`` to the current end.

    If ``is_followed`` is True, keep waiting for new records, like ``tail -f``. This call does
    blocking I/O.

    Raises:
        LogReadStalled: unread records remain, but no record arrived for ``LOG_IDLE_TIMEOUT_S``.
    """
    with closing(ChangelogReader(target.config, start)) as reader:
        reader.skips_deleted = True
        yield from filter(None, poll_until_end(reader, is_followed=is_followed))


async def send_input_records(
    target: CommandTarget,
    given: RecordInput,
    line_format: LineFormat,
    count_sent: Callable[[int], None],
    accepted: Collection[str] = (),
) -> None:
    """Send the records of an input to a topic, using the application's serializers, if any.

    A missing topic is created if the application declares it. After each batch, ``count_sent``
    receives the number of records sent so far.
    """
    topic = given.topic
    await _ensure_topic(target, topic)
    encoder = LineToRecordEncoder(target.app, topic, line_format)
    if target.app is not None:
        await find_declared_topic(target.app, topic).resolve_key_quoting()
    config = await _fetch_topic_config(target, topic)
    times = create_time_placer(target, topic, config, accepted, given.report)
    size_limit = RecordSizeLimit(topic, target.config.options)
    size_limit.set_topic_limit(int(config.get(TOPIC_LIMIT_CONFIG, 0)) or None)
    is_compacted = "compact" in config.get("cleanup.policy", "")

    async def encode_for_topic(line: InputLine) -> EncodedLineRecord:
        key, value, time_s, headers = await encoder.encode_line(line)
        time_ms, headers = times.place_time(line.number, _to_ms(time_s), headers)
        if key is None and is_compacted:
            why = f"has no key, which the compacted topic {topic} requires"
            raise build_line_error(line, why, "Give each record a key, as with --key")
        if excess := size_limit.describe_excess(key, value, headers):
            raise build_line_error(line, f"has a record of {excess}", "Raise that limit")
        return EncodedLineRecord(key, value, None if time_ms is None else time_s, headers or [])

    async with open_checked_records(given, encoder.layout, encode_for_topic) as batches:
        await _send_batches(target, topic, batches, count_sent)


def _to_ms(time_s: float | None) -> int | None:
    return None if time_s is None else round(time_s * 1000)


async def _fetch_topic_config(target: CommandTarget, topic: str) -> Mapping[str, str]:
    with closing(KafkaAdmin(target.config)) as admin:
        try:
            return (await admin.fetch_topic_configs([topic]))[topic]
        except ConfigError:
            return _ASSUMED_CONFIG


async def _send_batches(
    target: CommandTarget, topic: str, batches: RecordBatches, count_sent: Callable[[int], None]
) -> None:
    producer = NonTransactionalProducer(target.config)
    count = 0
    try:
        async for records in batches:
            sent: list[asyncio.Future[Any]] = []
            try:
                for key, value, time_s, headers in records:
                    sent.append(
                        await _send_with_backpressure(
                            producer, topic, value, key, None, _to_ms(time_s), headers
                        )
                    )
            finally:
                await asyncio.gather(*sent)
                count += len(sent)
                count_sent(count)
    finally:
        await producer.stop()


async def _send_with_backpressure(
    producer: NonTransactionalProducer, *record: Any
) -> asyncio.Future[Any]:
    """Send a record, flushing first if the producer's queue is full."""
    try:
        return producer.send(*record)
    except ProducerFull:
        await producer.flush(FLUSH_S_MAX)
        return producer.send(*record)


async def _ensure_topic(target: CommandTarget, topic: str) -> None:
    with closing(KafkaAdmin(target.config)) as admin:
        if await admin.describe_topics([topic]):
            return
        plan = _get_declared_topics(target).get(topic)
        if plan is None:
            raise await _build_missing_topic_error(admin, topic, target)
        await admin.create_topic(
            topic, plan.partitions, replication_factor=plan.replication_factor, config=plan.config
        )
