"""Reckons what the setting ``keep_past`` costs, by what tables have written in the last hour."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from onceflow.engine.clients.context import wall_ms
from onceflow.ids import Partition
from onceflow.kafka.admin import Admin
from onceflow.kafka.changelog_reader import ChangelogReader, poll_on
from onceflow.kafka.configuration import ClientConfig

_HOUR_MS: Final = 3_600_000

_RESTORED_PER_S: Final = 500_000
"""Records of 60 bytes that a worker restores on a machine with 2 cores."""

_WEIGHED: Final = 100
"""Records of each partition whose size is taken."""


@dataclass(frozen=True, slots=True)
class PastCost:
    """What is kept of tables besides their last rows.

    Attributes:
        writes, size_bytes: for the whole time; the bytes on each replica, without compression.
        restore_s: how long one worker takes to read them.
    """

    writes: int
    size_bytes: int
    restore_s: int


def past_cost(config: ClientConfig, changelogs: Iterable[str], keep_ms: int) -> PastCost:
    """Return the cost of a kept past. Blocks.

    Raises:
        OnceflowError: Kafka does not answer.
    """
    starts, ends = asyncio.run(_last_hour(config, changelogs))
    sizes, counts = Counter[Partition](), Counter[Partition]()
    if starts:
        newest = {each: max(start, ends[each] - _WEIGHED) for each, start in starts.items()}
        with closing(ChangelogReader(config, newest)) as reader:
            for run in (run for runs in poll_on(reader) for run in runs):
                sizes[run.partition] += run.size_bytes
                counts[run.partition] += len(run)
    times = keep_ms / _HOUR_MS
    written = {each: (ends[each] - start) * times for each, start in starts.items()}
    size = sum(written[each] * sizes[each] / count for each, count in counts.items())
    writes = sum(written.values())
    return PastCost(round(writes), round(size), round(writes / _RESTORED_PER_S))


async def _last_hour(
    config: ClientConfig, changelogs: Iterable[str]
) -> tuple[dict[Partition, int], dict[Partition, int]]:
    """Return where the last hour begins in partitions that were written, and their ends."""
    with closing(Admin(config)) as admin:
        found = await admin.topics(changelogs)
        every = [Partition(n, i) for n, each in found.items() for i in range(each.partition_count)]
        starts = await admin.offsets_for_times(dict.fromkeys(every, wall_ms() - _HOUR_MS))
        ends = await admin.end_offsets(every)
    return {each: start for each, start in starts.items() if start is not None}, ends
