"""Chooses the partition counts of the topics that the application has yet to create."""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING

from onceflow.engine.topology.copartitioned_topics import list_group_by_peers

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents


def plan_partition_counts(components: EngineComponents) -> None:
    """Size new topics for their tables and inputs, as far as those have been looked up."""
    creator, graph = components.topic_creator, components.graph
    tables = components.state_registry.list_state_sources()
    creator.align_partition_counts(list_group_by_peers(components.app, graph, tables))
    creator.infer_partition_counts(tables, graph.guess_table_input_topics())


async def look_up_and_plan_partition_counts(components: EngineComponents) -> None:
    """Look up the topics that decide the counts of new ones, and size those. Nothing is created."""
    graph, tables = components.graph, components.state_registry.list_state_sources()
    names = {str(each.changelog_topic_name) for each in tables}
    names.update(chain.from_iterable(graph.guess_table_input_topics().values()))
    names.update(chain.from_iterable(list_group_by_peers(components.app, graph, tables)))
    await components.topic_creator.predict_partition_counts(names)
    plan_partition_counts(components)
