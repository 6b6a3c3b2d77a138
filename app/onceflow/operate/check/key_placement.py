"""Looks where the newest records of an application's topics lie.

State belongs to a partition. A producer that puts keys elsewhere than Java's and ours splits what
belongs together, and nothing fails.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing

from onceflow.engine.stores.key_warnings import KEYS_PLACED, OTHER_PRODUCER, misplaced
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.admin import Admin
from onceflow.kafka.broker_probe import TopicFacts
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import Run
from onceflow.operate.check.rules import About, Finding


async def look_at_keys(
    admin: Admin, config: ClientConfig, sources: Collection[TopicFacts]
) -> list[Finding]:
    """Return a warning for each topic with a key in a partition where it does not belong."""
    counts = {each.name: each.partition_count for each in sources if each.partition_count > 1}
    every = [Partition(name, number) for name, count in counts.items() for number in range(count)]
    try:
        ends = await admin.end_offsets(every) if every else {}
        starts = {place: max(0, end - KEYS_PLACED) for place, end in ends.items() if end}
        runs = await asyncio.to_thread(_newest, config, starts)
    except OnceflowError as error:
        return [About("keys").skipped(f"the newest records could not be read: {error}")]
    found = {
        run.topic: (run.number, *where)
        for run in runs
        if (where := misplaced(run, counts[run.topic]))
    }
    warnings = [
        About("keys", topic).warning(
            f"{key} is in partition {number}, but the Java producer and onceflow would put it in "
            f"partition {chosen}: the state of one key can be split across partitions",
            OTHER_PRODUCER[0].upper() + OTHER_PRODUCER[1:] + ".",
        )
        for topic, (number, key, chosen) in found.items()
    ]
    return warnings or [
        About("keys").ok("the newest records are in the partitions that their keys hash to")
    ]


def _newest(config: ClientConfig, starts: Mapping[Partition, int]) -> list[Run]:
    """Return the records behind these offsets, those of open transactions as well. Blocks."""
    if not starts:
        return []
    reader = changelog_reader.ChangelogReader(config, starts, isolation="read_uncommitted")
    with closing(reader):
        return [run for runs in changelog_reader.poll_on(reader) for run in runs]
