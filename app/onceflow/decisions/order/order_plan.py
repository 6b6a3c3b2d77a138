"""Derives from the dataflow graph which inputs are merged by event time, and which are sorted.

Inputs are *merged* if their agents share a table, directly or through callbacks. That needs no
buffer, because each partition is in time order already. A topic that the application writes is not.
It is *sorted* if it leads to a merge or an agent with ``order="time"``. A repartition topic is also
sorted if it feeds an order-sensitive table.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from itertools import filterfalse
from typing import Final, NamedTuple

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    Access,
    Dataflow,
    Edge,
    find_transitive_closure,
)
from onceflow.decisions.order.wait_graph import WaitGraph
from onceflow.decisions.progress.implied_waits import ImpliedWait

MERGE_GRACE_MS: Final = 1_000
"""How far an unsorted input of a merge may be out of order without a warning."""


class RecordOrder(StrEnum):
    """The values of an agent's ``order=``."""

    TIME = "time"
    ARRIVAL = "arrival"


class DisorderCause(StrEnum):
    """Why an order is not restored; `order_gaps` explains each."""

    UNSORTED = "unsorted"
    CYCLE = "cycle"
    CALLBACK = "callback"
    BATCHES = "batches"
    LOOKUP = "lookup"
    WINDOWS = "windows"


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
        global_tables: Maps each global table to the topics that it follows.
        sends: The edges over which processors send.
        join_steps: Maps each topic of a table join to the one that precedes it, if any.
        requests: Maps agents to the topics of the agents that they may ``ask()``.
        batch_agents: The agents that may work on several records at a time.
        unmerged_agents: Those of them that cannot take turns with other agents.
        bypassed: The topics of the joins with ``at_once()``.
        waits: Maps topics to the followed topics that they wait for, with or without ``after=``.
        implied_waits: The waits without ``after=``, also those for global tables.
        versioned_waits: The waits of ``after=`` for versioned tables.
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
    global_tables: Mapping[str, Collection[str]]
    sends: Collection[Edge]
    join_steps: Mapping[str, Collection[str]]
    requests: Mapping[str, Collection[str]]
    batch_agents: Collection[str]
    unmerged_agents: Collection[str]
    bypassed: Collection[str]
    waits: Mapping[str, Collection[str]]
    implied_waits: frozenset[ImpliedWait]
    versioned_waits: Mapping[str, Collection[str]]
    sortable: frozenset[str]
    deduplicated: Mapping[str, str]
    unique_topics: frozenset[str]
    is_ordered_by_default: bool

    @property
    def origins(self) -> Mapping[str, Collection[str]]:
        """Maps the topics of repartitions and joins to their sources."""
        return self.flow.origins

    def _get_inputs(self, agent: str) -> set[AgentInput]:
        read = self.flow.get_targets(AGENT + agent, Access.READS)
        forwarded = [self.origins.get(each, ()) for each in read]
        return {AgentInput(each, agent) for each in read.difference(*forwarded)}

    def _get_topics(self, processor: str) -> frozenset[str]:
        """Return the topics whose records cause a processor to run."""
        if processor.startswith(AGENT):
            return frozenset(e.topic for e in self._get_inputs(processor.removeprefix(AGENT)))
        return self.flow.get_inputs(processor)

    def find_reader(self, topic: str) -> str:
        """Return the application's agent that is most closely affected by the order of a topic."""
        waits = *self.waits.items(), *self.graph.loads.items()
        waiting = {each for each, awaited in waits if topic in awaited}
        inputs = [each for name in self.agents for each in sorted(self._get_inputs(name))]
        users = frozenset[AgentInput]().union(*self._users.values())
        merged = self.merges.get(topic, ())

        def rank(each: AgentInput) -> tuple[bool, ...]:
            return each in merged, each.topic == topic, each.topic in waiting, each in users

        closest = max(inputs, key=rank, default=AgentInput(topic, ""))
        return self.deduplicated.get(topic, closest.agent)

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
    def peers(self) -> Mapping[str, set[str]]:
        """Maps each merged topic to all topics of its merge."""
        return {topic: {each.topic for each in inputs} for topic, inputs in self.merges.items()}

    @cached_property
    def merged_topics(self) -> frozenset[str]:
        """The topics that are merged with another topic."""
        return frozenset(topic for topic, peers in self.peers.items() if len(peers) > 1)

    @cached_property
    def mutual_waits(self) -> frozenset[tuple[str, str]]:
        """The pairs of a topic and a followed topic in `waits` whose changes may wait for it."""
        return frozenset(
            (topic, followed)
            for topic, awaited in self.waits.items()
            for followed in awaited
            if topic in find_transitive_closure({followed}, self.peers, self.waits)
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
    def _followed_topics(self) -> set[str]:
        return {each.topic for agent in self.followers for each in self._get_inputs(agent)}

    @cached_property
    def _requested_merges(self) -> set[str]:
        requested = self._requested_topics
        return requested.union(*[self.peers.get(each, ()) for each in requested])

    @cached_property
    def _sorted_repartitions(self) -> frozenset[str]:
        """The repartition topics that are sorted even in a cycle of waits."""
        wanted = self._requested_topics.union(
            self._sensitive_topics if self.is_ordered_by_default else ()
        )
        chains = {each: self.origins.get(each, ()) for each in self.sortable}
        return self.sortable & find_transitive_closure(wanted, chains)

    @cached_property
    def _senders(self) -> Mapping[str, set[str]]:
        """Maps each topic that the application writes to the topics that cause the writes."""
        found = defaultdict[str, set[str]](set)
        for processor, _, topic in self.sends:
            found[topic] |= self._get_topics(processor)
        return {**found} | {e: {*of, *self.join_steps.get(e, ())} for e, of in self.origins.items()}

    @cached_property
    def _callback_topics(self) -> set[str]:
        sent = {each.target for each in self.sends if each.processor.startswith(CALLBACK)}
        return sent.union(self.join_steps)

    @cached_property
    def graph(self) -> WaitGraph:
        """All waits. Where they would form a cycle, those that are added first prevail."""
        asked = defaultdict[str, set[str]](set)
        for agent, topics in self.requests.items():
            for topic in self._get_topics(AGENT + agent):
                asked[topic].update(topics)
        sorts = {each: self.origins.get(each, ()) for each in self._sorted_repartitions}
        graph = WaitGraph(sorts, self.peers, self.waits, asked)
        senders = self._senders
        for table, followed in self.global_tables.items():
            if not (readers := self._find_global_readers(table)):
                graph.add_sources(followed, senders)
                readers = self._find_possible_readers(table) - graph.find_awaited(followed)
            graph.add_loads(readers, followed)
        tables = self._followed_topics & self.merged_topics
        graph.add_sources(tables.union(*self.waits.values(), *graph.loads.values()), senders)
        graph.add_sources(self._requested_merges, senders)
        return graph

    def _find_global_readers(self, table: str) -> set[str]:
        users = map(self._get_topics, self.flow.get_processors(Access.USES, table))
        return set[str]().union(*users).difference(self.global_tables[table])

    def _find_possible_readers(self, table: str) -> set[str]:
        """Return the topics whose processors can get hold of a table, without naming it."""
        users = self.flow.get_possible_processors(Access.USES, table)
        if not all(map(self._get_topics, users)):  # Any agent may fill an in-memory channel.
            users = {AGENT + name for name in self.agents}
        return set[str]().union(*map(self._get_topics, users))

    def _find_global_topics(self, readers: Collection[str]) -> set[str]:
        """Return the topics of their global tables, whose order decides each key's last value.

        A table without a known reader counts for all but its suppliers, because it would be too
        late to sort its topic when a reader turns up.
        """
        unread = [
            followed
            for table, followed in self.global_tables.items()
            if not self._find_global_readers(table)
            if not self.graph.find_awaited(followed).issuperset(readers)
        ]
        return set[str]().union(*unread, *[self.graph.loads.get(each, ()) for each in readers])

    @cached_property
    def sorted_topics(self) -> frozenset[str]:
        """The topics that are sorted, including all earlier ones on the way to them."""
        sources, excluded = self.graph.sources, {*self.bypassed, *self.join_steps}
        excluded |= self.graph.cyclic - self._sorted_repartitions
        chains = {topic: each for topic, each in sources.items() if topic not in excluded}
        tables = self._find_global_topics(self._requested_topics)
        reached = find_transitive_closure(self._requested_merges | tables, chains)
        return self._sorted_repartitions.union(reached & chains.keys())

    @cached_property
    def sorted_streams(self) -> frozenset[str]:
        """The sorted topics that wait for slow producers. Those of tables wait only for lag.

        Otherwise a stream would trail a table whose changes have old timestamps.
        """
        streams = self._requested_topics | (self._requested_merges - self._followed_topics)
        reached = find_transitive_closure(streams, self.graph.sources)
        return self._sorted_repartitions | (self.sorted_topics & reached)

    @cached_property
    def timed_topics(self) -> set[str]:
        """The topics in which a send must keep the time of its input to be ordered correctly."""
        tables, sources = self._followed_topics & self.merged_topics, self.graph.sources
        reached = find_transitive_closure(tables | self.sorted_topics, sources)
        return (reached & sources.keys()) - self.origins.keys()

    def find_sender_group(self, target: str, topic: str, agent: str) -> Hashable:
        """Return a value that is equal for the senders of a task whose order must be kept.

        Senders that share state may each send a newer version of it.
        """
        if target in self._callback_topics:
            return None
        merge = self.merges.get(topic, ())
        return merge if (topic, agent) in merge else (topic, agent)

    def has_event_time_keys(self, topic: str) -> bool:
        """Return whether a topic is input, or is sorted by the event times of its own records.

        Behind a send or a join, a record can be older than its sort key without being late.
        """
        if topic in self.sorted_topics:
            sources = self.origins.get(topic, ())
            return topic in self.sortable and all(map(self.has_event_time_keys, sources))
        is_sent = bool(self.flow.get_processors(Access.SENDS, topic))
        return topic not in self.origins and (not is_sent or topic in self.flow.feedback_topics)

    def find_disorder(self, topic: str) -> tuple[DisorderCause, str] | None:
        """Return why and where a topic's records lose the order of the input, if they do."""
        senders = self._senders.get(topic, ())
        if not senders and topic not in self.join_steps:
            return None
        if topic not in self.sorted_topics and topic in self.graph.find_awaited(
            senders, self._senders
        ):
            return DisorderCause.CYCLE, topic
        if topic in self._callback_topics:
            return DisorderCause.CALLBACK, topic
        agents = [e.processor.removeprefix(AGENT) for e in self.sends if e.target == topic]
        is_batched = topic not in self.origins and any(e in self.batch_agents for e in agents)
        if is_batched or topic in self.bypassed:
            return DisorderCause.BATCHES, topic
        if topic not in self.sorted_topics:
            return DisorderCause.UNSORTED, topic
        return next(filter(None, map(self.find_disorder, sorted(senders))), None)

    def is_in_time_order(self, topic: str) -> bool:
        """Return whether a topic's records are as well ordered as the application's input."""
        is_sorted = topic in self.sorted_topics and self.find_disorder(topic) is None
        return is_sorted or self.has_event_time_keys(topic)

    @cached_property
    def order_dependent_topics(self) -> set[str]:
        """The topics whose order is requested, or is known to affect a table."""
        known = {each.topic for table in self.grace_ms for each in self._users[table]}
        sensitive = self._sensitive_topics.keys() & known.union(self.deduplicated)
        for table in self.flow.tables_using_others.intersection(self.tables):
            used = self.flow.get_targets(CALLBACK + table, Access.USES).intersection(self.tables)
            sensitive.update(
                each.topic
                for each in self._users[table]
                if used & self.flow.get_targets(AGENT + each.agent, Access.USES)
            )
        ordered = [name for name, order in self.agents.items() if order is not RecordOrder.ARRIVAL]
        readers = {each.topic for name in ordered for each in self._get_inputs(name)}
        return sensitive.union(
            self._requested_topics, self.merged_topics, self._find_global_topics(readers)
        )

    @cached_property
    def watched_topics(self) -> Mapping[str, int]:
        """Maps the topics whose order matters, but may be wrong, to the disorder to warn of."""
        found = dict.fromkeys(self._requested_topics.union(self.merges), MERGE_GRACE_MS)
        found |= self._sensitive_topics
        in_cycle = self.graph.cyclic & self.sorted_topics.intersection(self.merges)
        return {
            e: ms for e, ms in found.items() if e in in_cycle or not self.has_event_time_keys(e)
        }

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
                or all(map(self.graph.can_wait_for_sources, topics & self.sorted_topics))
            )
        }
