"""Counts the records and rows that wait in an application's topics and outboxes."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING

from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA
from onceflow.ids import is_same_topic
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import ADMIN_ATTEMPT_S

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.metadata.store import MetadataRecords


async def count_unread_records(
    clients: KafkaClients,
    metadata: MetadataRecords,
    topics: Collection[str],
    *,
    is_cautious: bool = False,
) -> Counter[str]:
    """Return an upper bound for each of ``topics`` that has unprocessed records.

    The progress of an outbox is its checkpoint, which is exact after a graceful stop.
    ``is_cautious`` also counts a partition whose next record could not be fetched in time.
    """
    if not topics:
        return Counter()
    partitions = [each for each in await clients.admin.list_partitions() if each.topic in topics]
    if not partitions:
        return Counter()
    committed = await clients.read_offsets(partitions, OffsetReadConsistency.LATEST)
    starts = await clients.admin.fetch_start_offsets(partitions)
    ends = await clients.admin.last_stable_offsets(partitions)
    described = await clients.admin.describe_topics({each.topic for each in partitions})
    found: Counter[str] = Counter()
    positions = {each: max(starts[each], at.offset or 0) for each, at in committed.items()}
    for partition, at in committed.items():
        checkpoint = metadata.get(kinds.OUTBOX_CHECKPOINT, partition)
        if checkpoint and is_same_topic(checkpoint.topic_id, described[partition.topic].topic_id):
            positions[partition] = max(starts[partition], checkpoint.offset)
        if at.sort_state is not None or (at.offset or 0) < 0:
            # The offset of a sorted partition or of a rescale's backlog is only a count.
            found[partition.topic] += max(1, ends[partition] - (at.offset or 0))
            del positions[partition]
    behind = {each: at for each, at in positions.items() if at < ends[each]}
    # Perhaps only the control records that end transactions are left.
    find = clients.factories.next_timestamps
    waiting = await asyncio.to_thread(find, clients.config, behind, ADMIN_ATTEMPT_S)
    for partition, at in behind.items():
        if waiting[partition] is not None if partition in waiting else is_cautious:
            found[partition.topic] += ends[partition] - at
    return found


async def has_unprocessed_records(clients: KafkaClients, topics: Collection[str]) -> bool:
    return bool(await count_unread_records(clients, NO_METADATA, topics))
