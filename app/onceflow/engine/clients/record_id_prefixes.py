"""Keeps idempotency keys unique when a topic is recreated, or mirrored to another cluster.

A record's id consists of a prefix, its partition and its offset. A topic that replaces another one
uses the same offsets for other records, so it needs another prefix. The offset backup topic
therefore stores the *first topic id* of each name that the application has read. That topic's
prefix is its name. Every later topic of the name also has a hash of its topic id in the prefix.

A first topic id never changes, and no reset deletes it, so workers agree without coordination.
Releases up to 0.3.0 do not store it; the id that they last saw counts as the first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.engine.clients.compatibility_records import find_release_history
from onceflow.engine.clients.offset_backup import OffsetBackup, find_known_topics
from onceflow.ids import NO_TOPIC_ID, Partition, is_same_topic

if TYPE_CHECKING:
    from onceflow.engine.clients.compatibility_resolver import CompatibilityResolver
    from onceflow.engine.clients.upgrade_metadata import MetadataRecord, MetadataRecords
    from onceflow.engine.clients.worker_context import WorkerContext

_FIRST_ID: Final = "first topic id "
_OTHER_TOPICS: Final = "*"

UNKNOWN_FIRST_IDS: Final[Mapping[str, str]] = {_OTHER_TOPICS: "unknown"}
"""The first topic ids of an application that has moved without its offset backup topic."""

_HASH_DIGITS: Final = 12
"""Enough to tell the topics of one name apart. Services limit the length of keys."""


def find_first_topic_ids(metadata: MetadataRecords) -> dict[str, str]:
    """Return the first topic id of each name, from the records of an offset backup topic."""
    stored = {
        name.removeprefix(_FIRST_ID): at.topic_id
        for (name, _), at in metadata.items()
        if name.startswith(_FIRST_ID)
    }
    if _OTHER_TOPICS in stored or find_release_history(metadata) is None:
        return stored
    known = find_known_topics(metadata)
    last_seen = {
        name: known.get(name, at).topic_id for (name, _), at in metadata.items() if " " not in name
    }
    return last_seen | stored


def iter_first_id_records(
    first_ids: Mapping[str, str], metadata: MetadataRecords
) -> Iterator[MetadataRecord]:
    """Yield the records of those first topic ids that ``metadata`` does not store yet."""
    for name, topic_id in sorted(first_ids.items()):
        key = Partition(_FIRST_ID + name, 0)
        if key not in metadata and topic_id != NO_TOPIC_ID:
            yield key, OffsetBackupRecord(topic_id, 0, "", is_last=False)


def set_record_id_prefixes(
    context: WorkerContext, first_ids: Mapping[str, str], topic_ids: Mapping[str, str]
) -> None:
    """Choose the prefixes of the topics in ``topic_ids``. A process never changes a prefix."""
    if context.settings.idempotency_keys == "topic_id":
        first_ids = UNKNOWN_FIRST_IDS
    for name, topic_id in topic_ids.items():
        first_id = first_ids.get(name) or first_ids.get(_OTHER_TOPICS, topic_id)
        digest = sha256(topic_id.encode()).hexdigest()[:_HASH_DIGITS]
        prefix = name if is_same_topic(first_id, topic_id) else f"{name}.{digest}"
        context.record_id_prefixes.setdefault(name, prefix)


async def prepare_record_ids(
    context: WorkerContext, backup: OffsetBackup, compatibility: CompatibilityResolver
) -> None:
    """Choose the prefixes before a takeover, and have its claim store new first topic ids."""
    metadata, read = backup.cached_records, context.topology.partition_counts
    topic_ids = {name: at.topic_id for name, at in backup.topics.items() if name in read}
    first_ids = find_first_topic_ids(compatibility.inherited_metadata)
    first_ids |= find_first_topic_ids(metadata)
    if _OTHER_TOPICS not in first_ids:
        first_ids = topic_ids | first_ids
    set_record_id_prefixes(context, first_ids, topic_ids)
    for record in iter_first_id_records(first_ids, metadata):
        backup.replace_record(*record)
