"""Reads records from a topic, and sends lines of text to a topic.

Only committed records are read. Records are sent without a transaction, so they are visible
immediately, and running the command again sends them all again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import closing
from difflib import get_close_matches
from typing import Any

from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import LOG_END, ChangelogReader, poll_until_end
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.idempotent_producer import NonTransactionalProducer
from onceflow.kafka.records import RecordRun
from onceflow.limits import FLUSH_S_MAX
from onceflow.operate.records.input_line_encoder import LineFormat, LineToRecordEncoder
from onceflow.operate.records.input_line_reader import InputLine
from onceflow.operate.records.sent_times import create_time_placer
from onceflow.operate.target_app import CommandTarget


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


async def send_lines_as_records(
    target: CommandTarget,
    topic: str,
    line_batches: AsyncIterator[list[InputLine]],
    line_format: LineFormat,
    count_sent: Callable[[int], None],
    report: Callable[[str], None],
    accepted: Collection[str] = (),
) -> None:
    """Send each input line to a topic as a record, using the application's serializers, if any.

    A missing topic is created if the application declares it. After each batch, ``count_sent``
    receives the number of records sent so far.
    """
    await _ensure_topic(target, topic)
    encoder = LineToRecordEncoder(target.app, topic, line_format)
    if target.app is not None:
        await find_declared_topic(target.app, topic).resolve_key_quoting()
    times = await create_time_placer(target, topic, accepted, report)
    producer = NonTransactionalProducer(target.config)
    count = 0
    try:
        async for lines in line_batches:
            sent: list[asyncio.Future[Any]] = []
            try:
                for line in lines:
                    key, value, time_s, headers = await encoder.encode_line(line)
                    time_ms = None if time_s is None else round(time_s * 1000)
                    time_ms, headers = times.place_time(line.number, time_ms, headers)
                    sent.append(
                        await _send_with_backpressure(
                            producer, topic, value, key, None, time_ms, headers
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
