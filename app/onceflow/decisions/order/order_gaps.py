"""Lists where the results of a program depend on an order that is not restored, and what helps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from onceflow.decisions.order.order_plan import DisorderCause, OrderPlan

_REASONS: Final = {
    DisorderCause.CYCLE: "{origin} and its own source would wait for each other in a cycle",
    DisorderCause.CALLBACK: "callbacks or table joins write {origin} after newer records",
    DisorderCause.BATCHES: "the records of {origin} are handled in batches or concurrently",
    DisorderCause.LOOKUP: "after= cannot wait for all of {origin}, which waits for {topic} in turn",
}

_REMEDIES: Final = {
    DisorderCause.CYCLE: "move the table lookups and after= out of the agents that send to "
    "{origin}. If they need the result, as a transfer needs earlier credits, make both changes "
    "in one agent, in a new table with partitions=1 behind group_by(..., partitions=1). Otherwise "
    "make the program tolerate a delay, and add this diagnostic to ignore_diagnostics",
    DisorderCause.CALLBACK: "let a callback update the table itself. Otherwise make the program "
    "tolerate a delay, and add this diagnostic to ignore_diagnostics",
    DisorderCause.BATCHES: "process them one at a time: without take(), batches(), noack() "
    'and at_once(), and with concurrency= only in an agent without order="arrival" or in_order=',
    DisorderCause.LOOKUP: "let only versioned tables follow {origin}, and give its readers no "
    "after=. If its changes are always in timestamp order, add this diagnostic to "
    "ignore_diagnostics",
}


class OrderGap(NamedTuple):
    """Says that ``agent`` can get the records of ``topic`` out of order, because of ``origin``.

    Fields:
        is_explicit: Whether an ``order="time"`` asks for that order.
        has_timers: Whether the order decides if timers fire or entries expire.
    """

    topic: str
    agent: str
    cause: DisorderCause
    origin: str
    is_explicit: bool
    has_timers: bool

    @property
    def is_refused(self) -> bool:
        """Whether the program must not run.

        Behind a cycle or a callback, live processing has no defined order either. A lookup misses
        only changes that are out of order in their own partition.
        """
        if self.cause is DisorderCause.BATCHES:
            return self.is_explicit or self.has_timers
        return self.is_explicit and self.cause is not DisorderCause.LOOKUP

    @property
    def meaning(self) -> str:
        return (
            f"the results of agent {self.agent} can differ between live processing and a backlog: "
            + _REASONS[self.cause].format_map(self._asdict())
        )

    @property
    def action(self) -> str:
        remedy = _REMEDIES[self.cause].format_map(self._asdict())
        if not self.is_refused:
            return remedy
        if self.cause is DisorderCause.BATCHES:
            return f'{remedy}. If the order does not matter, give {self.agent} order="arrival"'
        return f'remove order="time", which cannot be kept here, or {remedy}'


def list_order_gaps(plan: OrderPlan) -> list[OrderGap]:
    """Return at most one gap for each topic."""
    gaps = sorted((_build_gap(plan, *e) for e in _iter_causes(plan)), key=lambda e: e.is_refused)
    return sorted({each.topic: each for each in gaps}.values())


def _build_gap(plan: OrderPlan, topic: str, cause: DisorderCause, origin: str) -> OrderGap:
    agent = plan.find_reader(topic)
    is_explicit = topic in plan.explicit_merges or topic in plan.explicitly_awaited_topics
    return OrderGap(topic, agent, cause, origin, is_explicit, topic in plan.timer_topics)


def _iter_causes(plan: OrderPlan) -> Iterator[tuple[str, DisorderCause, str]]:
    for topic, followed in sorted(plan.mutual_waits):
        is_merged = followed in plan.peers.get(topic, ())
        if not is_merged or followed in plan.versioned_waits.get(topic, ()):
            yield topic, DisorderCause.LOOKUP, followed
    awaited = set[str]().union(*plan.waits.values(), *plan.global_tables.values())
    for topic in plan.graph.cyclic & awaited.union(plan.merged_topics):
        yield topic, DisorderCause.CYCLE, topic
    for topic in plan.requested_topics:
        if (disorder := plan.find_disorder(topic)) and disorder[0] is DisorderCause.BATCHES:
            yield topic, *disorder
    for topic in plan.order_dependent_topics:
        if (disorder := plan.find_disorder(topic)) is not None:
            yield topic, *disorder
