"""Finds the topics that must have as many partitions as a ``group_by()``, according to the code."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from faust.types import AppT

from onceflow.decisions.commit.copartition import merge_overlapping
from onceflow.engine.clients.topic_creation import get_topic_plans, outbox_topic_name
from onceflow.engine.topology.agent_inspection import get_destinations, unwrap_table
from onceflow.engine.topology.code_hints import find_names
from onceflow.engine.topology.dataflow_graph import DataflowGraph
from onceflow.engine.topology.table_reads import list_global_tables_written


def list_group_by_peers(
    app: AppT, graph: DataflowGraph, tables: Sequence[Any]
) -> list[dict[str, int | None]]:
    """Return each set of co-partitioned topics that has a ``group_by()``, with the declared counts.

    A set has the changelogs and outboxes behind the ``group_by()``, and their other inputs.
    """
    agents: Mapping[str, Any] = app.agents
    in_agents: dict[str, int | None] = {}
    for agent in agents.values():
        in_agents |= graph.predict_group_by_topics(agent)
    if not (grouped := graph.sortable.union(in_agents)):
        return []
    plans = get_topic_plans(app)
    declared = {name: plan.partitions for name, plan in plans.items()} | in_agents
    links = [*_iter_links(app, graph, tables)]
    links += [{name, *plan.like} for name, plan in plans.items() if plan.like]
    return [
        {name: declared.get(name) for name in sorted(peers)}
        for peers in merge_overlapping(links)
        if peers & grouped
    ]


def _iter_links(app: AppT, graph: DataflowGraph, tables: Sequence[Any]) -> Iterator[set[str]]:
    """Yield the topics that each table and each agent needs to be co-partitioned."""
    local = [each for each in tables if not getattr(each, "is_global", False)]
    changelogs = {id(each): str(each.changelog_topic_name) for each in local}

    def list_changelogs(objects: Sequence[Any]) -> set[str]:
        return {changelogs[key] for key in changelogs.keys() & map(id, map(unwrap_table, objects))}

    def list_global_changelogs(function: Any) -> set[str]:
        written = list_global_tables_written(function, tables)
        return {str(each.changelog_topic_name) for each in written}

    for table in tables:
        used = {str(table.changelog_topic_name)}
        if callback := getattr(table, "callback_references", None):
            used |= list_changelogs(callback.objects)
            used |= list_global_changelogs(table.callback_function)
        yield used.union(table.alike, getattr(table, "materialized_topics", ()))
    agents: Mapping[str, Any] = app.agents
    for agent in agents.values():
        code, inputs = agent.referenced_objects, get_destinations(agent)
        if code.has_unknown_groups or code.may_skip_groups or code.may_feed_others:
            continue
        # A lookup() reaches the partitions of other workers too.
        used = list_changelogs([] if "lookup" in find_names(agent.fun) else code.objects)
        used |= list_global_changelogs(agent.fun)
        if code.may_change_partitions:
            inputs = graph.predict_group_by_topics(agent)
            used -= list_changelogs(agent.hidden_tables)
        used |= {outbox_topic_name(app.conf.id, each.name) for each in agent.outbox_sinks}
        if used:
            yield used.union(inputs)
