"""Checks the handover of windows between two versions that have different event times.

Each version closes such windows by its own time. At the cutover, the active version has emitted
its closed windows, and the standby is left with its open ones. So each record is in exactly one
result if the open windows of both versions hold the same records. Their values show that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.upgrade.table_manifest import (
    TIMESTAMP_FIELD,
    ShadowTablePlan,
    TableDefinition,
)
from onceflow.operate.upgrade.table_comparison import get_join_interval, is_user_timer_table

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime


def emits_retimed_windows(runtime: EngineRuntime, name: str, table: ShadowTablePlan) -> bool:
    """Return whether a table emits windows or unmatched records, by another time than before."""
    if not (table.retimed and table.source) or is_user_timer_table(table) or table.definition.ttl:
        return False
    names = {name, table.source}
    if get_join_interval(table) is not None:
        return any(e.name in names and e.how != "inner" for e in runtime.context.topology.joins)
    if table.definition.owner or table.definition.traits["kind"] == "wall-clock timers":
        return False
    sources = runtime.state_registry.list_state_sources()
    return any(each.name in names and each.closes_windows() for each in sources)


def omit_event_time(table: ShadowTablePlan, source: TableDefinition) -> ShadowTablePlan:
    """Return the plan without a difference in event time, which leaves the rows comparable."""
    traits = {name: each for name, each in source.traits.items() if name != TIMESTAMP_FIELD}
    difference = table.definition.describe_difference(replace(source, traits=traits))
    return replace(table, difference=difference)


def describe_unmatched_windows(name: str, keys: list[str] | None) -> Harm:
    """``keys`` are those whose open windows differ; None if the tables cannot be compared."""
    if keys is None:
        text = (
            f"{name} has another event time and another definition, so it is unknown whether its "
            "open windows hold the same records in both versions. Records could be in no result, "
            "or in two. Deploy these two changes in separate upgrades."
        )
    else:
        text = (
            f"{name} has another event time, and its open windows differ between the versions, so "
            f"records could be in no result, or in two. Keys that differ: {len(keys):,}, such as "
            f"{keys[0]}. Stop the producers, wait until these windows have closed in both "
            "versions, and run the command again. Then start the producers. If event times lag far "
            "behind the clock, first restart both versions with a short idle_after= on the input."
        )
    return Harm(HarmName.UNMATCHED_WINDOWS, text)
