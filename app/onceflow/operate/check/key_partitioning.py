"""Checks that the newest records of co-partitioned inputs were placed by the same partitioner."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import Final

from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.stores.partition_check import ANY_PARTITIONER, MURMUR2, find_partitioners
from onceflow.engine.topology.partition_dependence import CopartitionedGroup
from onceflow.engine.upgrade.rescale_history import find_input_rescales
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import RecordRun
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.check.rules import CheckFindingFactory, Finding

PLACEMENT_SAMPLE_SIZE: Final = 64
"""The number of records that are read from each partition.

With two partitions, the chance of missing another partitioner is 1 in 10^19.
"""


async def check_input_keys(
    runtime: EngineComponents, admin: KafkaAdmin, sources: Collection[TopicInspectionResult]
) -> list[Finding]:
    """Check the placement of the keys in ``sources``, with regard to their rescales."""
    clients, names = runtime.clients, [each.name for each in sources if not each.is_denied]
    clients.admin.timeout_s = admin.timeout_s
    try:
        found = await find_input_rescales(
            runtime.context, clients, runtime.topic_creator, names, {}
        )
    except OnceflowError as error:
        return [CheckFindingFactory("keys").skipped(f"earlier rescales could not be read: {error}")]
    finally:
        await clients.stop()
        clients.discard_closed_admin_client()
    counts = {name: {n for each in found[name] for n in each.counts} for name in found}
    groups = runtime.growth.dependence.list_copartitioned_groups()
    return await check_key_placement(admin, clients.config, sources, counts, groups)


async def check_key_placement(
    admin: KafkaAdmin,
    config: ClientConfig,
    sources: Collection[TopicInspectionResult],
    earlier_counts: Mapping[str, Collection[int]] | None = None,
    groups: Collection[CopartitionedGroup] | None = None,
) -> list[Finding]:
    """Check that murmur2, or one other partitioner per group, has placed the newest records.

    Topics outside the ``groups`` are not checked. By default, all ``sources`` are one group.

    Return a warning for each topic that fails the check. If there are no warnings, return one
    finding that says that the check passed or was skipped. Records that were placed for a topic's
    ``earlier_counts`` pass, because a rescale has moved their state.
    """
    if groups is None:
        groups = [CopartitionedGroup([each.name for each in sources], ())]
    names = {name for each in groups for name in each.topics}
    counts = {
        e.name: e.partition_count for e in sources if e.partition_count > 1 and e.name in names
    }
    try:
        runs = await read_newest_records(admin, config, counts, PLACEMENT_SAMPLE_SIZE)
    except OnceflowError as error:
        return [
            CheckFindingFactory("keys").skipped(f"the newest records could not be read: {error}")
        ]
    problems = _find_problems(runs, counts, earlier_counts or {}, groups)
    advice = DiagnosticKind.RECORD_KEY_ELSEWHERE.fix.replace("``", "")
    warnings = [CheckFindingFactory("keys", e).warning(problems[e], advice) for e in problems]
    return warnings or [
        CheckFindingFactory("keys").ok(
            "the newest records are in the partitions that their keys hash to"
        )
    ]


def _find_problems(
    runs: Collection[RecordRun],
    counts: Mapping[str, int],
    earlier_counts: Mapping[str, Collection[int]],
    groups: Collection[CopartitionedGroup],
) -> dict[str, str]:
    """Describe the topics that murmur2 has not placed, in groups that no partitioner explains."""
    fitting = dict.fromkeys(counts, ANY_PARTITIONER)
    examples: dict[str, str] = {}
    for run in runs:
        earlier = earlier_counts.get(run.topic, ())
        for key in filter(None, run.keys):
            found = find_partitioners(key, run.number, counts[run.topic])
            if any(MURMUR2 & find_partitioners(key, run.number, each) for each in earlier):
                found |= MURMUR2
            fitting[run.topic] &= found
            if found.isdisjoint(MURMUR2):
                examples[run.topic] = (
                    f"{key.decode(errors='backslashreplace')} is in partition {run.number}, but "
                    "the Java producer and onceflow would put it in partition "
                    f"{partition_for(key, counts[run.topic])}, and no other partitioner fits all "
                    "topics of its tables: the state of one key can be split across partitions"
                )
    return {
        topic: examples[topic]
        for group in groups
        if not ANY_PARTITIONER.intersection(*[fitting[e] for e in group.topics if e in fitting])
        for topic in group.topics
        if topic in examples
    }


async def read_newest_records(
    admin: KafkaAdmin, config: ClientConfig, counts: Mapping[str, int], offsets: int
) -> list[RecordRun]:
    """Read the last ``offsets`` of each partition of the topics in ``counts``."""
    partitions = [Partition(name, n) for name, count in counts.items() for n in range(count)]
    ends = await admin.fetch_end_offsets(partitions) if partitions else {}
    starts = {partition: max(0, end - offsets) for partition, end in ends.items() if end}
    return await asyncio.to_thread(_read_to_end, config, starts)


def _read_to_end(config: ClientConfig, starts: Mapping[Partition, int]) -> list[RecordRun]:
    """Read each partition from its offset in ``starts`` to its end.

    The result includes the records of open transactions. This call does blocking I/O.
    """
    if not starts:
        return []
    reader = changelog_reader.ChangelogReader(config, starts, isolation="read_uncommitted")
    reader.skips_deleted = True
    with closing(reader):
        return [run for runs in changelog_reader.poll_until_end(reader) for run in runs]
