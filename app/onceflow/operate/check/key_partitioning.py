"""Checks that the newest input records are in the partitions that their keys hash to.

onceflow uses the same partitioner as Kafka's Java producer, and keeps state per partition. If a
producer uses another partitioner, the state of a key is silently split across partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing

from onceflow.decisions.rescale_plan import RescaleState
from onceflow.engine.stores.key_mismatch_warnings import (
    PARTITIONER_ADVICE,
    PLACEMENT_SAMPLE_SIZE,
    find_misplaced_key,
)
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.operate.check.rules import CheckFindingFactory, Finding


async def check_key_placement(
    admin: KafkaAdmin,
    config: ClientConfig,
    sources: Collection[TopicInspectionResult],
    rescale: RescaleState | None = None,
) -> list[Finding]:
    """Check that the newest records of each topic are in the partition that their key hashes to.

    Return a warning for each topic that fails the check. If there are no warnings, return one
    finding that says that the check passed or was skipped. Records from before a ``rescale`` pass,
    because it has moved their state.
    """
    counts = {each.name: each.partition_count for each in sources if each.partition_count > 1}
    partitions = [
        Partition(name, number) for name, count in counts.items() for number in range(count)
    ]
    try:
        ends = await admin.fetch_end_offsets(partitions) if partitions else {}
        starts = {
            partition: max(0, end - PLACEMENT_SAMPLE_SIZE) for partition, end in ends.items() if end
        }
        runs = await asyncio.to_thread(_read_newest_records, config, starts)
    except OnceflowError as error:
        return [
            CheckFindingFactory("keys").skipped(f"the newest records could not be read: {error}")
        ]
    rescaled = {**rescale.earlier, **rescale.topics} if rescale else {}
    earlier_counts = {name: each.counts for name, each in rescaled.items()}
    misplaced = {
        run.topic: (run.number, *where)
        for run in runs
        if (where := find_misplaced_key(run, counts[run.topic], earlier_counts.get(run.topic, ())))
    }
    warnings = [
        CheckFindingFactory("keys", topic).warning(
            f"{key} is in partition {number}, but the Java producer and onceflow would put it in "
            f"partition {chosen}: the state of one key can be split across partitions",
            PARTITIONER_ADVICE[0].upper() + PARTITIONER_ADVICE[1:] + ".",
        )
        for topic, (number, key, chosen) in misplaced.items()
    ]
    return warnings or [
        CheckFindingFactory("keys").ok(
            "the newest records are in the partitions that their keys hash to"
        )
    ]


def _read_newest_records(config: ClientConfig, starts: Mapping[Partition, int]) -> list[RecordRun]:
    """Read each partition from its offset in ``starts`` to its end.

    The result includes the records of open transactions. This call does blocking I/O.
    """
    if not starts:
        return []
    reader = changelog_reader.ChangelogReader(config, starts, isolation="read_uncommitted")
    with closing(reader):
        return [run for runs in changelog_reader.poll_until_end(reader) for run in runs]
