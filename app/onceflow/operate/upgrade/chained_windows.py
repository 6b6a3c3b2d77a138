"""Checks that the standby can close its chained windows in order during a cutover.

A worker whose reports lack `WorkerUpgradeReport.waiting` closes the windows of all tables at once.
A result that it then sends through a topic is late for the next table.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.context.upgrade_role_enforcement import (
    map_renamed_tables_and_agents,
    merge_closed_windows,
)
from onceflow.engine.runtime.topology_description import predict_order
from onceflow.engine.watermarks.chained_stages import build_stage_graph

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot


def iter_unordered_chains(
    runtime: EngineRuntime, active: VersionSnapshot, standby: VersionSnapshot
) -> Iterator[Harm]:
    """Yield a harm for each table that would drop results. Both versions must have stopped.

    If ``runtime`` has the other version's code, its chains stand in for those of the standby.
    """
    reports = map(standby.reports.get, standby.owners.values())
    if all(each is None or each.waiting is not None for each in reports):
        return
    plan = standby.plan or ShadowPlan()
    names = map_renamed_tables_and_agents(active.begun, standby.name, standby.begun)
    emitted = merge_closed_windows(active.reports.values(), names)
    behind = {
        name
        for name, own in merge_closed_windows(standby.reports.values(), {}).items()
        if name in emitted and name in plan.computed and not plan.is_retimed(name)
        if own.is_behind(emitted[name])
    }
    renamed = names if runtime.app.conf.id == active.name else {}
    graph = build_stage_graph(predict_order(runtime), runtime.state_registry)
    for own_name, senders in sorted(graph.senders.items()):
        table = renamed.get(own_name, own_name)
        earlier = sorted(behind.intersection(renamed.get(each, each) for each in senders))
        if earlier and table in plan.computed and table in emitted:
            yield Harm(
                HarmName.UNMATCHED_WINDOWS,
                f"{standby.name} has yet to close windows of {', '.join(earlier)}, and its workers "
                f"cannot hold {table} open for their results, so these would be dropped as late. "
                "Restart those workers with the same onceflow release as this command, and run the "
                "command again.",
            )
