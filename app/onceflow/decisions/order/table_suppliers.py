"""Finds the topics that must be processed for an entry to appear in a table."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge, find_transitive_closure
from onceflow.decisions.order.order_plan import OrderPlan


def find_suppliers(
    plan: OrderPlan,
    edges: Collection[Edge],
    observed: Collection[Edge],
    table: str,
    waiting_topic: str,
) -> set[str]:
    """Return the other topics in the merge of ``waiting_topic`` that may lead to a table's entries.

    These are the inputs of the table's writers, and whatever those depend on: their sources, and
    the writers of the tables that they read. A writer that went ahead alone would read stale rows.

    Code inspection does not tell reads from writes. So a user of a table counts as a writer,
    unless the table follows a topic, or ``observed`` has only seen it read.
    """
    flow, members = plan.flow, plan.merges[waiting_topic]
    followers = {AGENT + each for each in plan.followers}
    needs = defaultdict[str, set[str]](set)
    for edge in edges:
        processor, access, target = edge
        if access is Access.READS:
            needs[processor].add(target)
        elif access is Access.SENDS:
            needs[target].add(processor)
        else:
            needs[processor].add(CALLBACK + target)
            is_followed = not followers.isdisjoint(flow.get_processors(Access.USES, target))
            only_reads = edge in observed and edge._replace(access=Access.WRITES) not in observed
            if processor in followers or not (is_followed or only_reads):
                needs[CALLBACK + target].add(processor)
    for topic, sources in (*plan.origins.items(), *plan.waits.items()):
        needs[topic].update(sources)
    for each in members:  # All agents of a topic go ahead together.
        needs[each.topic].add(AGENT + each.agent)
    others = {each for each in members if each.topic != waiting_topic}
    for agent in {each.agent for each in members} - {each.agent for each in others}:
        needs.pop(AGENT + agent, None)
    del needs[waiting_topic]
    return find_transitive_closure({CALLBACK + table}, needs) & {each.topic for each in others}
