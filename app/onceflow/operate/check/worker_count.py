"""Checks that enough workers share the partitions. Fewer workers also run, so nothing fails."""

from __future__ import annotations

from math import ceil

from onceflow.engine.commit.capacity_advice import describe_partition_excess, list_changelog_sizes
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.topology_description import Topology
from onceflow.limits import WORKER_PARTITIONS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.check.rules import CheckFindingFactory, Finding


def check_worker_count(
    runtime: EngineComponents, topology: Topology, running: int
) -> list[Finding]:
    """Say how many workers the application needs, if one is not enough."""
    read = topology.read_topics
    partitions = sum(each.partitions for each in topology.topics if each.name in read)
    partitions += sum(list_changelog_sizes(runtime.state_registry))
    needed = ceil(partitions / WORKER_PARTITIONS_MAX)
    if needed <= 1 or not runtime.context.diagnostics.is_wanted(
        DiagnosticKind.TOO_MANY_PARTITIONS, ""
    ):
        return []
    report = CheckFindingFactory("workers")
    if running >= needed:
        return [report.ok(f"{running} are running, and the partitions need {needed}")]
    if (processes := runtime.context.settings.processes) >= needed:
        return [
            report.ok(f"{processes} processes are configured, and the partitions need {needed}")
        ]
    return [
        report.warning(
            f"the application has {describe_partition_excess(partitions)}",
            f"Run at least {needed} workers or processes (--processes), or use fewer partitions.",
        )
    ]
