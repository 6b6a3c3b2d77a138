"""Keeps idempotency keys unique when a topic is recreated, or mirrored to another cluster.

A record's id consists of a prefix, its partition and its offset. A topic that replaces another one
uses the same offsets for other records, so it needs another prefix. The offset backup topic
therefore stores the *first topic id* of each name that the application has read. That topic's
prefix is its name. Every later topic of the name also has a hash of its topic id in the prefix.

A first topic id never changes, and no reset deletes it, so workers agree without coordination.
If an application has run without storing it, the id that its workers last saw counts as the first.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.first_topic_ids import (
    OTHER_TOPICS,
    UNKNOWN_FIRST_IDS,
    find_first_topic_ids,
    select_unstored_ids,
)
from onceflow.ids import is_same_topic

if TYPE_CHECKING:
    from onceflow.engine.clients.history_loader import AppHistoryLoader
    from onceflow.engine.context.worker_context import WorkerContext


HASH_DIGITS: Final = 12
"""Enough to tell the topics of one name apart. Services limit the length of keys."""


def set_record_id_prefixes(
    context: WorkerContext, first_ids: Mapping[str, str], topic_ids: Mapping[str, str]
) -> None:
    """Choose the prefixes of the topics in ``topic_ids``. A process never changes a prefix."""
    if context.settings.idempotency_keys == "topic_id":
        first_ids = UNKNOWN_FIRST_IDS
    for name, topic_id in topic_ids.items():
        first_id = first_ids.get(name) or first_ids.get(OTHER_TOPICS, topic_id)
        digest = sha256(topic_id.encode()).hexdigest()[:HASH_DIGITS]
        prefix = name if is_same_topic(first_id, topic_id) else f"{name}.{digest}"
        if name not in context.record_id_prefixes:
            context.record_id_prefixes[name] = prefix
            context.record_topic_ids[name] = topic_id


async def prepare_record_ids(
    context: WorkerContext, backup: OffsetBackup, history: AppHistoryLoader
) -> None:
    """Choose the prefixes before a takeover, and have its claim store the first ids of names."""
    metadata, read = backup.store.snapshot, context.topology.partition_counts
    topic_ids = {name: at.topic_id for name, at in backup.topics.items() if name in read}
    first_ids = find_first_topic_ids(history.inherited_metadata)
    first_ids |= find_first_topic_ids(metadata)
    if OTHER_TOPICS not in first_ids:
        first_ids = topic_ids | first_ids
    set_record_id_prefixes(context, first_ids, topic_ids)
    for name, topic_id in select_unstored_ids(first_ids, metadata).items():
        backup.store.put(kinds.FIRST_TOPIC_ID, name, topic_id)
    stored = metadata.scan(kinds.FIRST_READ_ID)
    for name, known_id in (history.inherited_metadata.scan(kinds.FIRST_READ_ID) | stored).items():
        if (topic_id := known_id or topic_ids.get(name, "")) != stored.get(name):
            backup.store.put(kinds.FIRST_READ_ID, name, topic_id)
