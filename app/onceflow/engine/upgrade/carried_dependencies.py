"""Finds the carried tables that the agents of a computed table may read in shadow mode."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.upgrade.pending_marks import map_pending_topics
from onceflow.engine.upgrade.shadow_effects import may_depend_on


def list_carried_tables_to_rebuild(
    agents: Mapping[str, Any], edges: Collection[Edge], plan: ShadowPlan
) -> list[str]:
    """Return the carried tables for which a cutover with this plan could be refused."""
    reads = (iter_possible_carried_reads(agents, edges, plan, each) for each in plan.computed)
    return sorted(set[str]().union(*reads))


def iter_possible_carried_reads(
    agents: Mapping[str, Any], edges: Collection[Edge], plan: ShadowPlan, table: str
) -> Iterator[str]:
    """Yield the carried tables that may influence ``table``, whether or not they ever change."""
    marks = map_pending_topics(each.target for each in edges).values()
    if plan.tables[table].definition.changelog in marks:
        return  # Which records are finished does not depend on the agent's tables.
    users, senders = find_feeders(edges, plan, table)
    for processor, access, name in edges:
        is_used = access in (Access.USES, Access.WRITES) and processor in users | senders
        if not (is_used and name in plan.shared_reads and name in plan.carried):
            continue
        if plan.tables[name].definition.owner or processor == CALLBACK + name:
            continue
        agent = agents.get(processor.removeprefix(AGENT))
        is_sender = processor in senders
        if agent is None or may_depend_on(agent, name, plan.carried, is_sender=is_sender):
            yield name


def find_feeders(
    all_edges: Iterable[Edge], plan: ShadowPlan, table: str
) -> tuple[set[str], set[str]]:
    """Return the running processors that use a table, and those whose records reach them."""
    edges = [e for e in all_edges if e.processor.removeprefix(AGENT) not in plan.idle_agents]
    inputs = plan.tables[table].inputs
    users = {e.processor for e in edges if e.as_use[1:] == (Access.USES, table)}
    senders = set[str]()
    while True:
        readers = users | senders
        topics = {e.target for e in edges if e.access is Access.READS and e.processor in readers}
        topics.difference_update(inputs)
        found = {e.processor for e in edges if e.access is Access.SENDS and e.target in topics}
        if found <= senders:
            return users, senders
        senders |= found
