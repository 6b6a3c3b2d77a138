"""Finds the partition that a key had before a shuffle; see `old_partition_times`."""

from __future__ import annotations

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.kafka.partitioner import partition_for
from onceflow.schemas.registered_schema import strip_schema_prefix


def find_old_partition(
    rescale: RescaleState, count: int, partition: tuple[str, int], key: bytes | None
) -> int:
    """Return where a record of ``partition`` would have been among ``count`` partitions."""
    name, number = partition
    topic = rescale.topics.get(name) or rescale.earlier.get(name)
    if key and topic is not None and topic.omits_schema_id:
        key = strip_schema_prefix(key)
    chosen = partition_for(key, count)
    return number % count if chosen is None else chosen
