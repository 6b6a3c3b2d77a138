"""Reads a topic for people, and sends lines of text to one.

Only committed records are read. What is sent is visible at once and at least once: a command that
is run again sends everything again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import closing
from difflib import get_close_matches
from typing import Any

from onceflow.engine.adapter.joins import topic_as_read
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.clients.topic_creation import retention_ms_of
from onceflow.engine.runtime.topology_description import topology_of
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import LOG_END, ChangelogReader, poll_on
from onceflow.kafka.errors import ProducerFull
from onceflow.kafka.idempotent_producer import PlainProducer
from onceflow.kafka.records import Run
from onceflow.limits import FLUSH_S_MAX
from onceflow.operate.records.line_encoder import LineForm, LineWriter
from onceflow.operate.records.line_parser import Line
from onceflow.operate.target import Target
from onceflow.safe_text import duration

_DEFAULT_RETENTION_MS = 7 * 86_400_000


async def positions(
    target: Target, topic: str, number: int | None, offset: int, time_ms: int | None = None
) -> dict[Partition, int]:
    """Return the offset at which reading begins in each partition of a topic.

    ``number`` is the only partition to read, None for all. ``offset`` may be ``LOG_START`` or
    ``LOG_END``; with ``time_ms``, the first record at or after this time counts instead.
    """
    with closing(Admin(target.config)) as admin:
        partitions = sorted(each for each in await admin.partitions() if each.topic == topic)
        if not partitions:
            raise await _missing(admin, topic, target)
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
        ends = await admin.end_offsets(partitions)
        return {each: min(offset, end) for each, end in ends.items()}


async def _missing(admin: Admin, topic: str, target: Target) -> ConfigError:
    names = {each.topic for each in await admin.partitions()} | _planned(target).keys()
    similar = get_close_matches(topic, names, 3)
    meant = f" Did you mean {' or '.join(similar)}?" if similar else ""
    return ConfigError(f"There is no topic {topic} at {target.config.bootstrap_servers}.{meant}")


def _planned(target: Target) -> Mapping[str, Any]:
    """Return the topics of the application as a worker would make them."""
    if target.runtime is None:
        return {}
    return {topic.name: topic for topic in topology_of(target.runtime).topics}


def read(
    target: Target, start: Mapping[Partition, int], *, is_followed: bool
) -> Iterator[list[Run]]:
    """Yield committed records up to the present end, or for ever. Blocks.

    Raises:
        LogSilent: no record came for ``LOG_SILENCE_S`` although some are left.
    """
    with closing(ChangelogReader(target.config, start)) as reader:
        yield from filter(None, poll_on(reader, is_followed=is_followed))


async def send(
    target: Target,
    topic: str,
    arrivals: AsyncIterator[list[Line]],
    form: LineForm,
    count_sent: Callable[[int], None],
    warn: Callable[[str], None],
) -> None:
    """Send lines as records; ``count_sent`` gets their number whenever Kafka has some more.

    With an application, a missing topic is created if it declares it, as a worker would do, and it
    encodes the keys, and values that name a schema. Without one, keys are text.
    """
    await _make(target, topic)
    writer = LineWriter(target.app, topic, form)
    if target.app is not None:
        await topic_as_read(target.app, topic).settle_keys()
    check_age = _age_check(topic, await _retention_ms(target, topic), warn)
    producer = PlainProducer(target.config)
    count = 0
    try:
        async for lines in arrivals:
            sent: list[asyncio.Future[Any]] = []
            try:
                for line in lines:
                    key, value, time_s, headers = await writer.record(line)
                    time_ms = None if time_s is None else round(time_s * 1000)
                    check_age(time_ms)
                    sent.append(await _sent(producer, topic, value, key, None, time_ms, headers))
            finally:
                await asyncio.gather(*sent)
                count += len(sent)
                count_sent(count)
    finally:
        await producer.stop()


async def _retention_ms(target: Target, topic: str) -> int:
    """Return the topic's retention; without the right to read it, Kafka's default is assumed."""
    with closing(Admin(target.config)) as admin:
        try:
            return retention_ms_of((await admin.topic_configs([topic]))[topic])
        except ConfigError:
            return _DEFAULT_RETENTION_MS


def _age_check(
    topic: str, retention_ms: int, warn: Callable[[str], None]
) -> Callable[[int | None], None]:
    """Return a function that warns of the first timestamp older than half of the retention."""
    early_ms, is_warned = wall_ms() - retention_ms // 2, False

    def check(time_ms: int | None) -> None:
        nonlocal is_warned
        if time_ms is not None and time_ms < early_ms and not is_warned:
            is_warned = True
            warn(
                f"warning: the retention of {topic} is {duration(retention_ms / 1000)}, and Kafka "
                "counts it from each record's timestamp. Records with timestamps as old as these "
                "are deleted early, possibly within minutes. Raise the topic's retention.ms, or "
                "send without timestamps and declare the topic with time=."
            )

    return check


async def _sent(producer: PlainProducer, *record: Any) -> asyncio.Future[Any]:
    """Send a record, as soon as there is room."""
    try:
        return producer.send(*record)
    except ProducerFull:
        await producer.flush(FLUSH_S_MAX)
        return producer.send(*record)


async def _make(target: Target, topic: str) -> None:
    with closing(Admin(target.config)) as admin:
        if await admin.topics([topic]):
            return
        plan = _planned(target).get(topic)
        if plan is None:
            raise await _missing(admin, topic, target)
        await admin.create_topic(
            topic, plan.partitions, replication_factor=plan.replication_factor, config=plan.config
        )
