"""Estimates the cost of keeping state history (the ``state_history`` setting).

The estimate is extrapolated from the table writes of the last hour.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from onceflow.engine.context.worker_context import wall_ms
from onceflow.ids import Partition
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.changelog_reader import ChangelogReader, poll_until_end
from onceflow.kafka.configuration import ClientConfig

_HOUR_MS: Final = 3_600_000

_RESTORED_PER_S: Final = 500_000
"""How many changelog records a worker restores per second.

The figure is for 60-byte records on a 2-core machine.
"""

_SAMPLED_RECORDS: Final = 100
"""Number of records per partition that are sampled for their size."""


@dataclass(frozen=True, slots=True)
class StateHistoryCost:
    """The estimated cost of keeping old table values in the changelogs.

    Attributes:
        writes, size_bytes: The number and the size of the changelog records that are written in one
            retention period. The size is per replica, uncompressed.
        restore_s: How long one worker takes to restore these records.
    """

    writes: int
    size_bytes: int
    restore_s: int


def estimate_history_cost(
    config: ClientConfig, changelogs: Iterable[str], keep_ms: int
) -> StateHistoryCost:
    """Estimate the cost of retaining ``keep_ms`` of state history.

    This call does blocking I/O.

    Raises:
        OnceflowError: Kafka does not respond.
    """
    starts, ends = asyncio.run(_fetch_last_hour_offsets(config, changelogs))
    sizes, counts = Counter[Partition](), Counter[Partition]()
    if starts:
        newest = {each: max(start, ends[each] - _SAMPLED_RECORDS) for each, start in starts.items()}
        with closing(ChangelogReader(config, newest)) as reader:
            reader.skips_deleted = True
            for run in (run for runs in poll_until_end(reader) for run in runs):
                sizes[run.partition] += run.size_bytes
                counts[run.partition] += len(run)
    hours = keep_ms / _HOUR_MS
    written = {each: (ends[each] - start) * hours for each, start in starts.items()}
    size = sum(written[each] * sizes[each] / count for each, count in counts.items())
    writes = sum(written.values())
    return StateHistoryCost(round(writes), round(size), round(writes / _RESTORED_PER_S))


async def _fetch_last_hour_offsets(
    config: ClientConfig, changelogs: Iterable[str]
) -> tuple[dict[Partition, int], dict[Partition, int]]:
    """Return the offset range that each changelog partition received in the last hour.

    The result is (start offsets, end offsets). A partition that received no records in that
    hour is missing from the start offsets.
    """
    with closing(KafkaAdmin(config)) as admin:
        found = await admin.describe_topics(changelogs)
        partitions = [
            Partition(n, i) for n, each in found.items() for i in range(each.partition_count)
        ]
        starts = await admin.offsets_for_times(dict.fromkeys(partitions, wall_ms() - _HOUR_MS))
        ends = await admin.fetch_end_offsets(partitions)
    return {each: start for each, start in starts.items() if start is not None}, ends
