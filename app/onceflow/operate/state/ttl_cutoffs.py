"""Determines which entries of a table with a TTL have expired, without asking a worker.

An entry has expired if it was last written at or before the *cutoff*, which is the current time
minus the TTL. For an event-time TTL, the current time is the watermark. The watermark is read from
the offset metadata or from the state history.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import cast

from onceflow.decisions.replay_checkpoints import ReplayCheckpoint, find_replay_start
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.stores.table_base import StoredTable
from onceflow.ids import LEADER_SUFFIX, Partition
from onceflow.limits import ADMIN_S_MAX, OFFSETS_S_MAX
from onceflow.operate.lag import (
    fetch_committed_offsets,
    open_admin_clients,
    try_parse_commit_marker,
)


async def fetch_ttl_cutoffs_ms(
    runtime: EngineRuntime, table: object, partition_count: int
) -> dict[int, int]:
    """Return the TTL cutoff time of each table partition that has one.

    An entry has expired if it was last written at or before the cutoff. Call this before reading
    the changelog. Otherwise an entry that was renewed after the read could appear expired.
    """
    if not isinstance(table, StoredTable) or (ttl_ms := table.kind.ttl_ms) is None:
        return {}
    if not table.follows_clock:
        return dict.fromkeys(range(partition_count), wall_ms() - ttl_ms)
    watermarks_ms = await _fetch_committed_watermarks_ms(runtime, partition_count)
    topics = {partition.topic for partition in watermarks_ms}
    feeding = (
        runtime.graph.get_topics_that_update_table(cast("StoredTable", table)) & topics or topics
    )
    by_number: dict[int, list[int]] = defaultdict(list)
    for partition, watermark_ms in watermarks_ms.items():
        if partition.topic in feeding:
            by_number[partition.number].append(watermark_ms)
    return {number: min(each) - ttl_ms for number, each in by_number.items()}


async def _fetch_committed_watermarks_ms(
    runtime: EngineRuntime, partition_count: int
) -> dict[Partition, int]:
    """Return the committed watermark of each input partition that could feed a table.

    ``partition_count`` is the table's partition count. Only topics with the same count are
    included.
    """
    app_id, read_topics = str(runtime.app.conf.id), describe_topology(runtime).read_topics
    async with open_admin_clients(runtime.clients.config) as (admin, offsets):
        known = await admin.list_partitions()
        counts = Counter(each.topic for each in known)
        inputs = [
            each
            for each in known
            if counts[each.topic] == partition_count
            # Some repartition topics are known only when the agents run.
            and (each.topic in read_topics or each.topic.endswith(REPARTITION_SUFFIX))
            and not each.topic.endswith(LEADER_SUFFIX)
        ]
        committed, _ = await fetch_committed_offsets(
            offsets, app_id, inputs, OFFSETS_S_MAX, ADMIN_S_MAX
        )
    markers = {p: try_parse_commit_marker(at.metadata)[0] for p, at in committed.items()}
    return {p: each.clock.clock_ms for p, each in markers.items() if each and each.clock}


def find_past_ttl_cutoffs_ms(
    runtime: EngineRuntime,
    table: object,
    numbers: Collection[int],
    checkpoints: Iterable[ReplayCheckpoint],
    timestamp_ms: int,
) -> dict[int, int]:
    """Return the TTL cutoff that each partition of a table had at the past time ``timestamp_ms``.

    An entry had expired if it was last written at or before the cutoff. With a wall-clock TTL,
    the cutoff is ``timestamp_ms`` minus the TTL. With an event-time TTL, the cutoff is the
    partition's watermark at that time, taken from ``checkpoints``, minus the TTL.

    The result is keyed by partition number. It is empty if the table has no TTL.
    """
    if not isinstance(table, StoredTable) or (ttl_ms := table.kind.ttl_ms) is None:
        return {}
    if not table.follows_clock:
        return dict.fromkeys(numbers, timestamp_ms - ttl_ms)
    feeding = runtime.graph.get_topics_that_update_table(cast("StoredTable", table))
    by_number: dict[int, list[int]] = defaultdict(list)
    for task, watermarks_ms in find_replay_start(checkpoints, timestamp_ms).reached.items():
        by_number[task.number] += [
            watermark_ms
            for topics, watermark_ms in watermarks_ms.items()
            if not feeding or topics <= feeding
        ]
    return {number: min(each) - ttl_ms for number, each in by_number.items() if each}
