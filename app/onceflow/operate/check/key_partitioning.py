"""Checks that the newest records of co-partitioned inputs were placed by the same partitioner."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing

from onceflow.engine.context.partitioner_comparison import (
    PARTITIONER_ADVICE,
    CopartitionedGroup,
    PartitionerComparison,
)
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.stores.key_mismatch_warnings import PLACEMENT_SAMPLE_SIZE, find_misplaced_key
from onceflow.engine.upgrade.rescale_history import find_input_rescales
from onceflow.errors import OnceflowError
from onceflow.ids import Partition
from onceflow.kafka import changelog_reader
from onceflow.kafka.admin import KafkaAdmin
from onceflow.kafka.cluster_inspection import TopicInspectionResult
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.records import RecordRun
from onceflow.operate.check.rules import CheckFindingFactory, Finding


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
        groups = [CopartitionedGroup({each.name: () for each in sources}, ())]
    names = {name for each in groups for name in each.written}
    counts = {
        e.name: e.partition_count for e in sources if e.partition_count > 1 and e.name in names
    }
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
    earlier_counts = earlier_counts or {}
    comparison = PartitionerComparison()
    comparison.set_groups(groups)
    for second, run in enumerate(runs):
        run.arrived_s = second  # No run is left out of the sample.
        comparison.sample_run(run, counts[run.topic])
    problems = {
        run.topic: f"{where[0]} is in partition {run.number}, but the Java producer and onceflow "
        f"would put it in partition {where[1]}, and no other partitioner fits all topics of its "
        "tables: the state of one key can be split across partitions"
        for run in runs
        if (where := find_misplaced_key(run, counts[run.topic], earlier_counts.get(run.topic, ())))
        and not comparison.find_shared_partitioners(run.topic)
    }
    problems |= {each.topic: each.meaning for each in comparison.iter_conflicts()}
    advice = f"{PARTITIONER_ADVICE[0].upper()}{PARTITIONER_ADVICE[1:]}."
    warnings = [CheckFindingFactory("keys", e).warning(problems[e], advice) for e in problems]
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
