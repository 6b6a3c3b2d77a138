"""Tells the internal topics of applications from users' topics with such names.

Kafka has no mark for internal topics, so the name only says whose metadata to ask. An application
stores its manifest before it writes to a topic. An empty topic therefore stays undecided: it may
have been created ahead of a deployment, and there is nothing to read either way.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from onceflow.decisions.topic_patterns import find_internal_suffix, list_possible_owners
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import LOG_START, poll_until_end

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.kafka.admin import TopicDescription

_UNTRACEABLE_SUFFIXES: Final = ("changelog", "repartition", "backlog")
"""Commands, Faust and Kafka Streams also write such topics, and a reset forgets former ones."""


class TopicOwner(Enum):
    """Whose topic it is."""

    USER = auto()
    APPLICATION = auto()
    UNDECIDED = auto()
    """The topic is empty."""
    UNKNOWN = auto()
    """The topic has records, and nothing shows whether they are internal."""


def is_internal_topic(name: str, metadata: MetadataRecords) -> bool:
    """Return whether the application with this metadata uses a topic internally, or once did."""
    manifests = [*filter(None, map(metadata.get, (kinds.MANIFEST, kinds.STORED_TABLES)))]
    current = {each.topic for each in metadata.scan(kinds.OUTBOX_CHECKPOINT)}
    for each in manifests:
        current.update(each.repartition_topics, each.outbox_topics)
        current.update(table.changelog for table in each.tables.values())
    if name in current:
        return True
    declared = {topic for each in manifests if each.program for topic in each.program.topics}
    suffix = find_internal_suffix(name)
    if not suffix or name in declared or metadata.get(kinds.PATTERN_TOPIC, name):
        return False
    used = {*current, *metadata.scan(kinds.TOPIC), *metadata.scan(kinds.FIRST_TOPIC_ID)}
    # Unlike a former input, the topic of a former join or table has a changelog of its name.
    changelogs = {name.removesuffix(suffix) + each for each in ("changelog", "askers-changelog")}
    return name in used and (suffix in _UNTRACEABLE_SUFFIXES or not used.isdisjoint(changelogs))


def _may_be_untraced(name: str, owners: Collection[str]) -> bool:
    suffix = find_internal_suffix(name)
    return suffix in _UNTRACEABLE_SUFFIXES and (bool(owners) or suffix == "repartition")


class InternalTopicDetector:
    """Finds the owners of topics whose names look internal."""

    def __init__(self, clients: KafkaClients, topic_creator: TopicCreator) -> None:
        self._clients = clients
        self._topic_creator = topic_creator
        self._backups: dict[str, OffsetBackup] = {}
        self._internal: set[tuple[str, str]] = set()

    async def find_owners(
        self, topics: Mapping[str, TopicDescription], app_ids: Collection[str]
    ) -> dict[str, TopicOwner]:
        """Return the owner of each topic. ``app_ids`` are those with an offset backup topic."""
        unseen = [e for e in topics.values() if (e.name, e.topic_id) not in self._internal]
        filled = await self.list_filled(unseen)
        owners = {name: list_possible_owners(name, app_ids) for name in filled}
        # This comes after the look at the topics, so that it shows whoever has written them.
        metadata = {e: await self._read(e) for e in sorted(set[str]().union(*owners.values()))}
        found = dict.fromkeys(topics, TopicOwner.APPLICATION)
        found |= {each.name: TopicOwner.UNDECIDED for each in unseen}
        for name in filled:
            known = [each for e in owners[name] if (each := metadata[e]) is not None]
            if any(is_internal_topic(name, each) for each in known):
                self._internal.add((name, topics[name].topic_id))
                found[name] = TopicOwner.APPLICATION
            elif len(known) < len(owners[name]) or _may_be_untraced(name, owners[name]):
                found[name] = TopicOwner.UNKNOWN
            else:
                found[name] = TopicOwner.USER
        return found

    async def _read(self, app_id: str) -> MetadataRecords | None:
        """Return an application's metadata, or None if the ACL for that is missing."""
        if app_id not in self._backups:
            self._backups[app_id] = OffsetBackup(app_id, self._clients, self._topic_creator)
        try:
            return await self._backups[app_id].read_metadata()
        except ConfigError:
            return None

    async def list_filled(self, topics: Collection[TopicDescription]) -> set[str]:
        """Return the topics that retain any stable offset."""
        partitions = [p for each in topics if not each.leaderless for p in _list_partitions(each)]
        if not partitions:
            return set()
        starts = await self._clients.admin.fetch_start_offsets(partitions)
        ends = await self._clients.admin.last_stable_offsets(partitions)
        return {each.topic for each in partitions if starts[each] < ends[each]}

    async def has_committed_records(self, topic: TopicDescription) -> bool:
        def read_first() -> bool:
            starts = dict.fromkeys(_list_partitions(topic), LOG_START)
            with closing(self._clients.open_reader(starts)) as reader:
                return any(len(run) for runs in poll_until_end(reader) for run in runs)

        return bool(await self.list_filled([topic])) and await asyncio.to_thread(read_first)


def _list_partitions(topic: TopicDescription) -> list[Partition]:
    return [Partition(topic.name, number) for number in range(topic.partition_count)]
