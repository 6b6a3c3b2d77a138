"""Lists where the results of a program depend on an order that is not restored, and what helps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.order.order_plan import DisorderCause, OrderPlan

_REASONS: Final = {
    DisorderCause.UNSORTED: "the application writes {origin}, which is not sorted",
    DisorderCause.CYCLE: "{origin} and its own source would wait for each other in a cycle",
    DisorderCause.CALLBACK: "callbacks or table joins write {origin} after newer records",
    DisorderCause.BATCHES: "the records of {origin} are handled in batches or concurrently",
    DisorderCause.LOOKUP: "after= cannot wait for all of {origin}, which waits for {topic} in turn",
    DisorderCause.WINDOWS: "it reads the results of {origin}, whose windows a quiet input delays",
}

_REMEDIES: Final = {
    DisorderCause.WINDOWS: 'give agent {agent} order="time", and {origin} a grace= that covers the '
    "delay between your producers",
    DisorderCause.UNSORTED: 'give agent {agent} order="time", or order="arrival" if the order does '
    "not matter",
    DisorderCause.CYCLE: "move the table lookups and after= out of the agents that send to "
    "{origin}. If they need the result, as a transfer needs earlier credits, make the program "
    "tolerate a delay, and add this diagnostic to ignore_diagnostics",
    DisorderCause.CALLBACK: "let a callback update the table itself. Otherwise make the program "
    "tolerate a delay, and add this diagnostic to ignore_diagnostics",
    DisorderCause.BATCHES: "process them one at a time: without take(), batches(), noack(), "
    "at_once() and concurrency=",
    DisorderCause.LOOKUP: "let only versioned tables follow {origin}, and give its readers no "
    "after=. If its changes are always in timestamp order, add this diagnostic to "
    "ignore_diagnostics",
}


class OrderGap(NamedTuple):
    """Says that ``agent`` can get the records of ``topic`` out of order, because of ``origin``."""

    topic: str
    agent: str
    cause: DisorderCause
    origin: str

    @property
    def meaning(self) -> str:
        return (
            f"the results of agent {self.agent} can differ between live processing and a backlog: "
            + _REASONS[self.cause].format_map(self._asdict())
        )

    @property
    def action(self) -> str:
        return _REMEDIES[self.cause].format_map(self._asdict())


def list_order_gaps(plan: OrderPlan) -> list[OrderGap]:
    """Return at most one gap for each topic."""
    found = {topic: (cause, origin) for topic, cause, origin in _iter_causes(plan)}
    return [
        OrderGap(topic, plan.find_reader(topic), cause, origin)
        for topic, (cause, origin) in sorted(found.items())
    ]


def _iter_causes(plan: OrderPlan) -> Iterator[tuple[str, DisorderCause, str]]:
    yield from _iter_delayed_windows(plan)
    for topic, followed in sorted(plan.mutual_waits):
        is_merged = followed in plan.peers.get(topic, ())
        if not is_merged or followed in plan.versioned_waits.get(topic, ()):
            yield topic, DisorderCause.LOOKUP, followed
    awaited = set[str]().union(*plan.waits.values(), *plan.global_tables.values())
    for topic in plan.graph.cyclic & awaited.union(plan.merged_topics):
        yield topic, DisorderCause.CYCLE, topic
    for topic, merge in plan.merges.items():
        is_left_out = any((topic, agent) in merge for agent in plan.unmerged_agents)
        if is_left_out and plan.list_time_ordered_agents(merge):
            yield topic, DisorderCause.BATCHES, topic
    for topic in plan.order_dependent_topics:
        if (disorder := plan.find_disorder(topic)) is not None:
            yield topic, *disorder


def _iter_delayed_windows(plan: OrderPlan) -> Iterator[tuple[str, DisorderCause, str]]:
    """Yield the merged inputs whose agents fill a window, and use what its callback writes."""
    for table in sorted(plan.ordered_inputs.keys() - plan.grace_ms.keys()):
        inputs, written = plan.ordered_inputs[table], plan.flow.downstream_tables[table] - {table}
        uses = {each: plan.flow.get_targets(AGENT + each.agent, Access.USES) for each in inputs}
        topics = {each.topic for each in inputs if table in uses[each]}
        if len(topics) > 1 and not (
            topics & plan.sorted_topics or plan.list_time_ordered_agents(inputs)
        ):
            readers = [e for e in sorted(inputs) if table in uses[e] and written & uses[e]]
            yield from ((each.topic, DisorderCause.WINDOWS, table) for each in readers)
