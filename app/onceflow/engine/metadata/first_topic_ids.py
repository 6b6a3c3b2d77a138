"""Reads and merges the first topic ids; `clients.record_id_prefixes` explains their use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.stored_facts import find_history
from onceflow.ids import NO_TOPIC_ID

_UNKNOWN: Final = "unknown"
OTHER_TOPICS: Final = "*"


UNKNOWN_FIRST_IDS: Final[Mapping[str, str]] = {OTHER_TOPICS: _UNKNOWN}
"""The first topic ids of an application that has moved without its offset backup topic."""


def find_first_topic_ids(metadata: MetadataRecords) -> dict[str, str]:
    """Return the first topic id of each name, from the records of an offset backup topic."""
    stored = metadata.scan(kinds.FIRST_TOPIC_ID)
    if OTHER_TOPICS in stored or find_history(metadata) is None:
        return stored
    known = metadata.scan(kinds.TOPIC)
    last_seen = {
        name: known.get(name, at).topic_id
        for (name, _), at in metadata.scan(kinds.POSITION).items()
    }
    return last_seen | stored


def select_unstored_ids(first_ids: Mapping[str, str], metadata: MetadataRecords) -> dict[str, str]:
    """Return those first topic ids that ``metadata`` does not store yet."""
    names = sorted(first_ids.keys() - metadata.scan(kinds.FIRST_TOPIC_ID).keys())
    return {name: first_ids[name] for name in names if first_ids[name] != NO_TOPIC_ID}


def iter_first_id_records(
    first_ids: Mapping[str, str], metadata: MetadataRecords
) -> Iterator[MetadataRecord]:
    for name, topic_id in select_unstored_ids(first_ids, metadata).items():
        yield kinds.FIRST_TOPIC_ID.encode(name, topic_id)


def iter_merged_id_records(
    saved: MetadataRecords, target: MetadataRecords
) -> Iterator[MetadataRecord]:
    """Yield the first ids with which a restored application repeats the keys of neither side.

    If the two began with different topics of one name, no topic gets the plain prefix again.
    """
    sides = find_first_topic_ids(saved), find_first_topic_ids(target)
    for name in sorted({*sides[0], *sides[1]}):
        ids = {each.get(name, each.get(OTHER_TOPICS, NO_TOPIC_ID)) for each in sides}
        if ids := ids - {NO_TOPIC_ID}:
            yield kinds.FIRST_TOPIC_ID.encode(name, ids.pop() if len(ids) == 1 else _UNKNOWN)
