"""Derives from the dataflow graph which inputs are merged by event time, and which are sorted.

Inputs are *merged* if their agents share a table, directly or through callbacks. That needs no
buffer, because each partition is in time order already. A repartition topic is not, so it is
*sorted* if it feeds an order-sensitive table, or an agent with ``order="time"``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import filterfalse
from typing import Final, NamedTuple

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Dataflow, find_transitive_closure

MERGE_GRACE_MS: Final = 1_000
"""How far an unsorted input of a merge may be out of order without a warning."""


class RecordOrder(StrEnum):
    """The values of an agent's ``order=``."""

    TIME = "time"
    ARRIVAL = "arrival"


class AgentInput(NamedTuple):
    """A topic whose records reach the code of an agent."""

    topic: str
    agent: str


@dataclass(frozen=True, kw_only=True, eq=False)
class OrderPlan:
    """The order in which the agents of one graph get their records.

    Attributes:
        agents: Maps the agents that can take part in a merge to their ``order=``.
        followers: The agents that fill followed tables.
        tables: The tables that cause a merge if they are shared.
        grace_ms: Maps each order-sensitive table to its grace period.
        origins: Maps each repartition topic to its sources.
        waits: Maps the input topics of agents with ``after=`` to the topics that the tables follow.
        sortable: The internal topics of ``group_by`` and ``deduplicate``.
        deduplicated: Maps the topics that ``deduplicate`` reads or writes to its agent.
        unique_topics: The results of ``deduplicate``, which must merge as their sources would.
        is_ordered_by_default: False if only ``order="time"`` causes merges and sorts.
    """

    flow: Dataflow
    agents: Mapping[str, RecordOrder | None]
    followers: Collection[str]
    tables: Collection[str]
    grace_ms: Mapping[str, int]
    origins: Mapping[str, Collection[str]]
    waits: Mapping[str, Collection[str]]
    sortable: frozenset[str]
    deduplicated: Mapping[str, str]
    unique_topics: frozenset[str]
    is_ordered_by_default: bool

    def _get_inputs(self, agent: str) -> set[AgentInput]:
        read = self.flow.get_targets(AGENT + agent, Access.READS)
        forwarded = [self.origins.get(each, ()) for each in read]
        return {AgentInput(each, agent) for each in read.difference(*forwarded)}

    def _can_merge(self, processor: str) -> bool:
        agent, arrival = processor.removeprefix(AGENT), RecordOrder.ARRIVAL
        return agent in self.followers or self.agents.get(agent, arrival) is not arrival

    def splits_batches(self, agent: str) -> bool:
        """Return whether an agent takes part in its merge even if it reads ``batches()``."""
        return agent in self.followers or self.agents.get(agent) is RecordOrder.TIME

    def _find_users(self, table: str, *, with_arrival: bool = False) -> frozenset[AgentInput]:
        """Return the inputs that share state with ``table``, through any agents and callbacks."""
        links = defaultdict[str, set[str]](set)
        for name in self.tables:
            for user in self.flow.get_processors(Access.USES, name):
                if with_arrival or user.startswith(CALLBACK) or self._can_merge(user):
                    links[user].add(CALLBACK + name)
                    links[CALLBACK + name].add(user)
        users = find_transitive_closure({CALLBACK + table}, links)
        agents = [each.removeprefix(AGENT) for each in users if each.startswith(AGENT)]
        return frozenset[AgentInput]().union(*map(self._get_inputs, agents))

    @cached_property
    def _users(self) -> Mapping[str, frozenset[AgentInput]]:
        return {name: self._find_users(name) for name in self.tables}

    def list_time_ordered_agents(self, inputs: Collection[AgentInput]) -> list[str]:
        """Return the agents of ``inputs`` that have ``order="time"``."""
        return sorted({e.agent for e in inputs if self.agents.get(e.agent) is RecordOrder.TIME})

    def _is_merged(self, users: Collection[AgentInput]) -> bool:
        is_wanted = self.is_ordered_by_default or bool(self.list_time_ordered_agents(users))
        return is_wanted and len(users) > 1

    @cached_property
    def unmerged_peers(self) -> Mapping[str, set[str]]:
        """Maps topics to the others with which they would be merged by default, but are not.

        Followed topics are left out: without a merge, a table is expected to be ahead.
        """
        found = defaultdict[str, set[str]](set)
        for users in filterfalse(self._is_merged, self._users.values()):
            topics = {each.topic for each in users if each.agent not in self.followers}
            for topic in topics:
                found[topic] |= topics - {topic}
        return {topic: peers for topic, peers in found.items() if peers}

    @cached_property
    def merges(self) -> Mapping[str, frozenset[AgentInput]]:
        """Maps each merged topic to all inputs of its merge.

        A partition has one offset for all its agents, so merges with a common topic are united.
        Every table that follows a merged topic takes part, even a versioned one. Otherwise it
        would trail the merge, while the merge waits for a record that waits for it (``after=``).
        """
        found: dict[str, frozenset[AgentInput]] = {}
        requested = [name for name, order in self.agents.items() if order is RecordOrder.TIME]
        followed = [each for agent in self.followers for each in self._get_inputs(agent)]
        for users in (*self._users.values(), *map(frozenset, map(self._get_inputs, requested))):
            if self._is_merged(users):
                united = users.union(*[found.get(each.topic, ()) for each in users])
                if len(topics := {each.topic for each in united}) > 1:
                    united |= {each for each in followed if each.topic in topics}
                found |= {each.topic: united for each in united}
        return found

    @cached_property
    def _peers(self) -> Mapping[str, set[str]]:
        return {topic: {each.topic for each in inputs} for topic, inputs in self.merges.items()}

    @cached_property
    def mutual_waits(self) -> frozenset[tuple[str, str]]:
        """The pairs of a topic and a followed topic in `waits` whose changes may wait for it."""
        return frozenset(
            (topic, followed)
            for topic, awaited in self.waits.items()
            for followed in awaited
            if topic in find_transitive_closure({followed}, self._peers, self.waits)
        )

    @cached_property
    def _sensitive_topics(self) -> Mapping[str, int]:
        """Maps the topics whose order matters by default to the disorder that they tolerate."""
        ordered = [name for name, order in self.agents.items() if order is not RecordOrder.ARRIVAL]
        found: dict[str, int] = {}
        for table, grace_ms in sorted(self.grace_ms.items(), key=lambda each: -each[1]):
            users = self._users[table]
            if not self._find_users(table, with_arrival=True):  # Any agent may turn out to use it.
                users = users.union(*map(self._get_inputs, ordered))
            found |= {each.topic: grace_ms for each in users}
        found |= dict.fromkeys(self.merges.keys() & self.unique_topics, 0)
        return found | {
            topic: 0
            for topic, agent in self.deduplicated.items()
            if self.agents.get(agent) is not RecordOrder.ARRIVAL
        }

    @cached_property
    def _requested_topics(self) -> set[str]:
        agents = [name for name, order in self.agents.items() if order is RecordOrder.TIME]
        found = {each.topic for name in agents for each in self._get_inputs(name)}
        return found | {topic for topic, agent in self.deduplicated.items() if agent in agents}

    @cached_property
    def sorted_topics(self) -> frozenset[str]:
        """The topics that are sorted, including earlier ones in a chain of repartitions."""
        wanted = self._requested_topics.union(
            self._sensitive_topics if self.is_ordered_by_default else ()
        )
        chains = {each: self.origins.get(each, ()) for each in self.sortable}
        return self.sortable & find_transitive_closure(wanted, chains)

    @cached_property
    def _awaited_by_own_sources(self) -> frozenset[str]:
        """The sorted topics that one of their sources may wait for, through any other topics."""
        sorts = {each: self.origins.get(each, ()) for each in self.sorted_topics}
        return frozenset(
            topic
            for topic, sources in sorts.items()
            if topic in find_transitive_closure(sources, sorts, self._peers, self.waits)
        )

    def is_in_time_order(self, topic: str) -> bool:
        """Return whether a topic's records are as well ordered as the application's input."""
        if topic in self.sorted_topics:
            return all(map(self.is_in_time_order, self.origins.get(topic, ())))
        is_sent = bool(self.flow.get_processors(Access.SENDS, topic))
        return topic not in self.origins and (not is_sent or topic in self.flow.feedback_topics)

    @cached_property
    def unsorted_topics(self) -> Mapping[str, int]:
        """Maps the topics whose order matters, but is not restored, to the disorder to warn of."""
        found = dict.fromkeys(self._requested_topics.union(self.merges), MERGE_GRACE_MS)
        found |= self._sensitive_topics
        merged = self.sorted_topics.intersection(self.merges)
        in_cycle = {each for each in merged if not self.can_wait_for_sources(each)}
        return {e: ms for e, ms in found.items() if e in in_cycle or not self.is_in_time_order(e)}

    def can_wait_for_sources(self, topic: str) -> bool:
        """Return whether a merge may wait for records that have yet to be forwarded to ``topic``.

        The waits could form a cycle if a source is merged with another topic, or if it waits for a
        table (``after=``) whose changes wait for the merge.
        """
        if topic not in self.sorted_topics or topic in self._awaited_by_own_sources:
            return False
        sources = find_transitive_closure(self.origins.get(topic, ()), self.origins)
        return all(
            each.topic == source for source in sources for each in self.merges.get(source, ())
        )

    def _select_affected(self, table: str, users: frozenset[AgentInput]) -> frozenset[AgentInput]:
        """Return the inputs whose agents use ``table``, or a table that its callback reaches."""
        uses = {name: self.flow.get_targets(CALLBACK + name, Access.USES) for name in self.tables}
        reached = find_transitive_closure({table}, uses)
        return frozenset(
            each
            for each in users
            if not self.flow.get_targets(AGENT + each.agent, Access.USES).isdisjoint(reached)
        )

    @cached_property
    def ordered_inputs(self) -> Mapping[str, frozenset[AgentInput]]:
        """Maps each order-sensitive table to its inputs, if all their records are in time order."""
        return {
            table: self._select_affected(table, users)
            for table in (*self.grace_ms, *self.flow.tables_using_others.intersection(self.tables))
            if (users := self._users[table]) == self._find_users(table, with_arrival=True)
            and (len(users) == 1 or self._is_merged(users))
            and all(self.is_in_time_order(each.topic) for each in users)
            and (
                len(topics := {each.topic for each in users}) == 1
                or all(map(self.can_wait_for_sources, topics & self.sorted_topics))
            )
        }
