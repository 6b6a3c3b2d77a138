"""Finds the offsets whose idempotency keys are *shared*: the same for all agents and applications.

Up to release 0.6.0, all keys were shared. A record must keep its key, so each input partition has
the `KeyRanges` in which a worker of that release may have made calls. All other keys are *scoped*.

That release stores no ranges. It shows itself by offset backups without ``has_key_ranges``, and has
read from where the last later worker left off. Whoever overwrites such a backup first stores the
ranges that it implies. `upgrade.key_switch` ends the last range.
"""

from __future__ import annotations

from collections.abc import Iterator

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.values import KeyRanges
from onceflow.ids import Partition, is_same_topic


def has_sharing_owner(metadata: MetadataRecords, partition: Partition) -> bool:
    """Return whether the last worker or command that had a partition knows only shared keys."""
    position = metadata.get(kinds.POSITION, partition)
    return position is not None and not position.has_key_ranges


def has_any_sharing_owner(metadata: MetadataRecords) -> bool:
    return not all(each.has_key_ranges for each in metadata.scan(kinds.POSITION).values())


def find_key_ranges(
    metadata: MetadataRecords, partition: Partition, topic_id: str
) -> KeyRanges | None:
    """Return the ranges of a partition; None if the application has not read that topic."""
    ranges = metadata.get(kinds.KEY_RANGES, partition)
    if ranges is not None and not is_same_topic(ranges.topic_id, topic_id):
        ranges = None
    progress = metadata.get(kinds.KEY_PROGRESS, partition)
    left_at = 0
    if progress is not None and is_same_topic(progress[0], topic_id):
        ranges = ranges or KeyRanges(topic_id)
        left_at = progress[1]
    position = metadata.get(kinds.POSITION, partition)
    if position and not position.has_key_ranges and is_same_topic(position.topic_id, topic_id):
        return (ranges or KeyRanges(topic_id)).share_from(left_at)
    return ranges


def iter_implied_range_records(metadata: MetadataRecords) -> Iterator[MetadataRecord]:
    """Yield the records that preserve all ranges when a command replaces the offset backups."""
    for partition, position in metadata.scan(kinds.POSITION).items():
        if not position.has_key_ranges:
            ranges = find_key_ranges(metadata, partition, position.topic_id)
            yield kinds.KEY_RANGES.encode(partition, ranges)


def iter_restored_range_records(
    saved: MetadataRecords, target: MetadataRecords
) -> Iterator[MetadataRecord]:
    """Yield the saved ranges that the target lacks. Its own also cover the time since the cut."""
    saved = saved.with_records(iter_implied_range_records(saved))
    for partition, ranges in saved.scan(kinds.KEY_RANGES).items():
        if find_key_ranges(target, partition, ranges.topic_id) is None:
            yield kinds.KEY_RANGES.encode(partition, ranges)
