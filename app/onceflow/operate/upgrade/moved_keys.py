"""Finds the carried tables whose entries the standby's records would not reach.

An entry stays in its partition when it is carried. Its records must therefore keep their keys, and
the partition count of the ``group_by()`` that they pass.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.decisions.deployment.state_changes import (
    CHANGES_OF_KEYS,
    compare_state,
    list_table_versions,
)
from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.upgrade.table_manifest import RECORD_KEY
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.code_hints import find_names

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade.version_state_reader import VersionSnapshot

_RESTART_ADVICE: Final = (
    "Then stop the new version, run 'onceflow reset MODULE:APP --execute' for it, and start it "
    "again."
)


def iter_changed_keys(active: VersionSnapshot, standby: VersionSnapshot) -> Iterator[Harm]:
    """Yield a harm for each carried table whose records now arrive with other keys."""
    if standby.plan is None or standby.manifest is None or active.manifest is None:
        return
    carried = standby.plan.carried
    new = {
        carried[e.name].source: e
        for e in list_table_versions(standby.manifest)
        if e.name in carried
    }
    old = {each.name: each for each in list_table_versions(active.manifest) if each.name in new}
    for change in compare_state(old, new):
        if change.kind in CHANGES_OF_KEYS:
            yield Harm(
                HarmName.MOVED_KEYS,
                f"{standby.name} carries {change.subject} over, but {change.detail}. Unless each "
                "key keeps its partition, agents will not find its entry. Add "
                f"{change.subject} to rebuild=. {_RESTART_ADVICE}",
            )


async def find_changed_counts(runtime: EngineRuntime, standby: VersionSnapshot) -> list[Harm]:
    """Return a harm for each carried table behind a ``group_by()`` with another partition count.

    ``runtime`` must have the standby's code. An idle agent has stored none of its topics.
    """
    plan, program = standby.plan, standby.manifest and standby.manifest.program
    if plan is None or program is None:
        return []
    agents: Mapping[str, Any] = cast("Any", runtime.app).agents
    harms: list[Harm] = []
    for name in sorted(plan.carried.keys() & program.tables.keys()):
        own = plan.tables[name].definition.partitions
        for agent, key in sorted(program.tables[name].keys.items()):
            if key == RECORD_KEY or agent not in agents:
                continue
            counts = await _fetch_group_by_counts(runtime, agents[agent])
            if counts and own not in counts:
                text = (
                    f"{standby.name} carries {name} over with a partition count of {own}, but the "
                    f"group_by() of agent {agent} has {min(counts)}, so the agent would not find "
                    f"the entries. Set partitions={own} for that group_by(). "
                    "Then stop the new version, run 'onceflow upgrade finish MODULE:APP --abandon "
                    "--execute', and start it with the next version number."
                )
                harms.append(Harm(HarmName.MOVED_KEYS, text))
    return harms


async def _fetch_group_by_counts(runtime: EngineRuntime, agent: Any) -> set[int]:
    """Return the counts of the topics that reach an agent's loop, if its code shows them."""
    if agent.referenced_objects.has_unknown_groups or "lookup" in find_names(agent.fun):
        return set()
    declared = runtime.graph.predict_group_by_topics(agent)
    declared = declared or dict.fromkeys(get_topic_names(agent.channel))
    found = await runtime.clients.admin.describe_topics(declared)
    counts = (found[n].partition_count if n in found else each for n, each in declared.items())
    return {each for each in counts if each}
