"""Derives from the dataflow graph which inputs are merged by event time, and which are sorted.

Inputs are *merged* if their agents share a table, directly or through callbacks, or an upsert sink.
So are the agents that share both an input and an output. That needs no buffer, because each
partition is in time order already. A topic that the application writes is not. It is *sorted* if it
leads to a table, an upsert sink, a merge or an agent with ``order="time"``.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from typing import NamedTuple

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    Access,
    Dataflow,
    Edge,
    find_transitive_closure,
)
from onceflow.decisions.order.implied_waits import ImpliedWait
from onceflow.decisions.order.wait_graph import WaitGraph


class RecordOrder(StrEnum):
    """The values of an agent's ``order=``."""

    TIME = "time"
    ARRIVAL = "arrival"


class DisorderCause(StrEnum):
    """Why an order is not restored. The last three show only while records are processed."""

    CYCLE = "cycle"
    CALLBACK = "callback"
    BATCHES = "batches"
    LOOKUP = "lookup"
    SHARED = "shared"
    SLOW = "slow"
    UNDECLARED = "undeclared"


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
        written_tables: Those that agents and callbacks may write, also global ones.
        followed_tables: Maps the tables that keep the last value of each key to their topics.
        sensitive_tables: The tables with event-time timers, an event-time TTL or sliding windows.
        timer_tables: Those of them with timers or a TTL, except the tables of ``deduplicate``.
        upsert_sinks: Maps each upsert sink to its agents.
        sinks: Maps each agent to values that identify its sinks.
        global_tables: Maps each global table to the topics that it follows.
        sends: The edges over which processors send.
        join_steps: Maps each topic of a table join to the one that precedes it, if any.
        requests: Maps agents to the topics of the agents that they may ``ask()``.
        batch_agents: The agents that may work on several records at a time.
        bypassed: The topics of the joins with ``at_once()``.
        waits: Maps topics to the followed topics that they wait for, with or without ``after=``.
        implied_waits: The waits without ``after=``, also those for global tables.
        versioned_waits: The waits of ``after=`` for versioned tables.
        sortable: The internal topics of ``group_by`` and ``deduplicate``.
        deduplicated: Maps the topics that ``deduplicate`` reads or writes to its agent.
        unique_topics: The results of ``deduplicate``, which must merge as their sources would.
    """

    flow: Dataflow
    agents: Mapping[str, RecordOrder | None]
    followers: Collection[str]
    tables: Collection[str]
    written_tables: Collection[str]
    followed_tables: Mapping[str, Collection[str]]
    sensitive_tables: Collection[str]
    timer_tables: Collection[str]
    upsert_sinks: Mapping[Hashable, Collection[str]]
    sinks: Mapping[str, Collection[Hashable]]
    global_tables: Mapping[str, Collection[str]]
    sends: Collection[Edge]
    join_steps: Mapping[str, Collection[str]]
    requests: Mapping[str, Collection[str]]
    batch_agents: Collection[str]
    bypassed: Collection[str]
    waits: Mapping[str, Collection[str]]
    implied_waits: frozenset[ImpliedWait]
    versioned_waits: Mapping[str, Collection[str]]
    sortable: frozenset[str]
    deduplicated: Mapping[str, str]
    unique_topics: frozenset[str]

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
        users = frozenset[AgentInput]().union(*self.state_users)
        merged = self.merges.get(topic, ())

        def rank(each: AgentInput) -> tuple[bool, ...]:
            return each in merged, each.topic == topic, each.topic in waiting, each in users

        closest = max(inputs, key=rank, default=AgentInput(topic, ""))
        return self.deduplicated.get(topic, closest.agent)

    @cached_property
    def _ordered_agents(self) -> list[str]:
        return [name for name, order in self.agents.items() if order is not RecordOrder.ARRIVAL]

    def _can_merge(self, processor: str) -> bool:
        agent = processor.removeprefix(AGENT)
        return agent in self.followers or agent in self._ordered_agents

    def joins_merges(self, agent: str) -> bool:
        """Return whether an agent takes part in its merge, however it reads its stream."""
        return self._can_merge(agent)

    def _get_ordered_inputs(self, agents: Iterable[str]) -> frozenset[AgentInput]:
        return frozenset[AgentInput]().union(
            *map(self._get_inputs, filter(self._can_merge, agents))
        )

    def _find_users(self, table: str, *, with_arrival: bool = False) -> frozenset[AgentInput]:
        """Return the inputs that share state with ``table``, through any agents and callbacks."""
        links = defaultdict[str, set[str]](set)
        for name in {*self.tables, table}:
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

    @cached_property
    def state_users(self) -> list[frozenset[AgentInput]]:
        """The groups of inputs that share a table or an upsert sink."""
        return [*self._users.values(), *map(self._get_ordered_inputs, self.upsert_sinks.values())]

    def _iter_output_users(self) -> Iterator[frozenset[AgentInput]]:
        """Yield the agents that share an input and an output."""
        users = defaultdict[tuple[str, Hashable], set[AgentInput]](set)
        for each in self._get_ordered_inputs(self._ordered_agents):
            sent = [e.target for e in self.sends if e.processor == AGENT + each.agent]
            for output in (*sent, *self.sinks.get(each.agent, ())):
                users[each.topic, output].add(each)
        return map(frozenset, users.values())

    def _find_window_readers(self, table: str) -> frozenset[AgentInput]:
        """Return all readers of a shared window's topics, if it must close between their records.

        That is so if callbacks connect it with other tables.
        """
        is_used = any(table in each for each in self.flow.downstream_tables.values())
        if table in self.timer_tables or not (is_used or table in self.flow.tables_using_others):
            return frozenset()
        topics = {each.topic for each in self._users[table]}
        readers = self._get_ordered_inputs(self._ordered_agents)
        return frozenset(each for each in readers if each.topic in topics)

    @cached_property
    def _groups(self) -> list[frozenset[AgentInput]]:
        """The groups of inputs that must take turns."""
        explicit = [frozenset(self._get_inputs(name)) for name in self._time_ordered_agents]
        windows = map(self._find_window_readers, self.flow.shared_tables.intersection(self.tables))
        groups = *self.state_users, *self._iter_output_users(), *explicit, *windows
        return [each for each in groups if len(each) > 1]

    @cached_property
    def merges(self) -> Mapping[str, frozenset[AgentInput]]:
        """Maps each merged topic to all inputs of its merge.

        A partition has one offset for all its agents, so merges with a common topic are united.
        Every table that follows a merged topic takes part, even a versioned one. Otherwise it
        would trail the merge, while the merge waits for a record that waits for it (``after=``).
        """
        found: dict[str, frozenset[AgentInput]] = {}
        followed = [each for agent in self.followers for each in self._get_inputs(agent)]
        for users in self._groups:
            united = users.union(*[found.get(each.topic, ()) for each in users])
            if len(topics := {each.topic for each in united}) > 1:
                united |= {each for each in followed if each.topic in topics}
            found |= {each.topic: united for each in united}
        return found

    @cached_property
    def peers(self) -> Mapping[str, set[str]]:
        """Maps each merged topic to all topics of its merge. These topics share the set."""
        topics = {inputs: {each.topic for each in inputs} for inputs in {*self.merges.values()}}
        return {topic: topics[inputs] for topic, inputs in self.merges.items()}

    @cached_property
    def merged_topics(self) -> frozenset[str]:
        """The topics that are merged with another topic."""
        return frozenset(topic for topic, peers in self.peers.items() if len(peers) > 1)

    @cached_property
    def mutual_waits(self) -> frozenset[tuple[str, str]]:
        """The pairs of a topic and a followed topic in `waits` whose changes may wait for it."""
        sources = self.graph.sources if self.graph.alternating_topics else {}
        return frozenset(
            (topic, followed)
            for topic, awaited in self.waits.items()
            for followed in awaited
            if topic in find_transitive_closure({followed}, self.peers, self.waits, sources)
        )

    def _find_user_topics(self, table: str) -> set[str]:
        """Return the topics of the agents that use a table and do not accept arrival order."""
        return {each.topic for each in self._find_users(table) if each.agent not in self.followers}

    def _find_possible_user_topics(self, table: str) -> set[str]:
        """If no user of a table is known, any agent may turn out to be one."""
        if self._find_users(table, with_arrival=True):
            return self._find_user_topics(table)
        return {each.topic for each in self._get_ordered_inputs(self._ordered_agents)}

    @cached_property
    def _sensitive_topics(self) -> set[str]:
        """The topics in which a record that is slightly out of order can be lost or misjudged."""
        found = {topic for topic, agent in self.deduplicated.items() if self._can_merge(agent)}
        tables = map(self._find_possible_user_topics, self.sensitive_tables)
        return found.union(self.merges.keys() & self.unique_topics, *tables)

    @cached_property
    def timer_topics(self) -> set[str]:
        """The topics whose records share state with event-time timers or an event-time TTL."""
        return {each.topic for table in self.timer_tables for each in self._users[table]}

    @cached_property
    def _time_ordered_agents(self) -> list[str]:
        return [name for name, order in self.agents.items() if order is RecordOrder.TIME]

    @cached_property
    def _explicit_topics(self) -> set[str]:
        """The inputs of the agents with ``order="time"``."""
        agents = self._time_ordered_agents
        found = {each.topic for each in self._get_ordered_inputs(agents)}
        return found | {topic for topic, agent in self.deduplicated.items() if agent in agents}

    @cached_property
    def explicit_merges(self) -> set[str]:
        """The topics whose order an ``order="time"`` asks for."""
        topics = self._explicit_topics
        return topics.union(*[self.peers.get(each, ()) for each in topics])

    @cached_property
    def explicitly_awaited_topics(self) -> set[str]:
        """The topics of the tables that the agents with ``order="time"`` wait for."""
        graphs = self.waits, self.graph.loads
        return {e for topic in self._explicit_topics for of in graphs for e in of.get(topic, ())}

    @cached_property
    def requested_topics(self) -> set[str]:
        """The inputs of agents whose results can depend on their order."""
        shared = {e.topic for users in self.state_users for e in users if e.agent in self.agents}
        tables = map(self._find_possible_user_topics, self.written_tables)
        return shared.union(self._explicit_topics, self._sensitive_topics, *tables)

    @cached_property
    def _followed_topics(self) -> set[str]:
        return {each.topic for agent in self.followers for each in self._get_inputs(agent)}

    @cached_property
    def _last_value_topics(self) -> set[str]:
        """The topics of followed tables, unless all known readers accept arrival order."""
        found: set[str] = set()
        for table, topics in self.followed_tables.items():
            users = self._find_users(table, with_arrival=True)
            readers = {each.agent for each in users}.difference(self.followers)
            if not readers or any(map(self._can_merge, readers)):
                found.update(topics)
        return found

    @cached_property
    def _ordered_topics(self) -> set[str]:
        """The topics that must be in time order."""
        return self.requested_topics | self.merged_topics | self._last_value_topics

    def _find_repartitions(self, topics: Iterable[str]) -> frozenset[str]:
        """Return the repartition topics among ``topics``, and those that lead to them."""
        chains = {each: self.origins.get(each, ()) for each in self.sortable}
        return self.sortable & find_transitive_closure(topics, chains)

    @cached_property
    def _sorted_repartitions(self) -> frozenset[str]:
        """The repartition topics that are sorted even in a cycle of waits."""
        return self._find_repartitions(self.requested_topics)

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
        """All waits. Where they would form a cycle, those that are added first prevail.

        A followed input with a second reader closes cycles that records never pass through: a
        stream waits for the table, and the second reader for the stream's results. These waits are
        kept if the topics can take turns by time.
        """
        inputs = self._followed_topics.difference(self._senders)
        if pivots := {e for e in inputs if len(self.peers.get(e, ())) > 1}:
            graph = self._build_graph(self._map_peers_except_through(pivots), pivots)
            if self._can_alternate(graph):
                return graph
        return self._build_graph(self.peers, set())

    def _map_peers_except_through(self, pivots: set[str]) -> dict[str, set[str]]:
        """Return `peers` without the pairs that are only merged with the same one of ``pivots``."""
        linked: dict[str, set[str]] = {}
        for group in self._groups:
            if topics := {each.topic for each in group} - pivots:
                merged_with = self.peers[next(iter(topics))] & pivots
                topics = topics.union(merged_with, *[linked.get(each, ()) for each in topics])
                linked |= dict.fromkeys(topics - pivots, topics)
        return {
            topic: peers if topic in pivots else linked.get(topic) or {topic} | (peers & pivots)
            for topic, peers in self.peers.items()
        }

    def _can_alternate(self, graph: WaitGraph) -> bool:
        """Return whether each topic in the graph's cycles can tell the time of its next record."""
        sorted_topics = self._find_sorted_topics(graph) - self._followed_topics
        topics = graph.alternating_topics
        return (
            bool(topics)
            and graph.has_only_timed_waits_in_cycles
            and topics.isdisjoint(graph.cyclic)
            and sorted_topics.issuperset(topics.intersection(self._senders))
        )

    def _build_graph(self, peers: Mapping[str, Collection[str]], pivots: set[str]) -> WaitGraph:
        asked = defaultdict[str, set[str]](set)
        for agent, topics in self.requests.items():
            for topic in self._get_topics(AGENT + agent):
                asked[topic].update(topics)
        sorts = {each: self.origins.get(each, ()) for each in self._sorted_repartitions}
        graph = WaitGraph(sorts, peers, self.waits, asked, pivots)
        senders = self._senders
        for table, followed in self.global_tables.items():
            if not (readers := self._find_global_readers(table)):
                graph.add_sources(followed, senders)
                readers = self._find_possible_readers(table) - graph.find_awaited(followed)
            graph.add_loads(readers, followed)
        tables = self._followed_topics & self.merged_topics
        graph.add_sources(tables.union(*self.waits.values(), *graph.loads.values()), senders)
        graph.add_sources(self.explicit_merges, senders)
        graph.add_sources(self._ordered_topics, senders)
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

    def _find_sorted_topics(self, graph: WaitGraph) -> frozenset[str]:
        excluded = (graph.cyclic - self._sorted_repartitions).union(self.bypassed, self.join_steps)
        chains = {topic: each for topic, each in graph.sources.items() if topic not in excluded}
        reached = find_transitive_closure(self._ordered_topics, chains)
        return self._sorted_repartitions.union(reached & chains.keys())

    @cached_property
    def sorted_topics(self) -> frozenset[str]:
        """The topics that are sorted, including all earlier ones on the way to them."""
        return self._find_sorted_topics(self.graph)

    @cached_property
    def sort_key_sources(self) -> frozenset[str]:
        """The unsorted topics from whose event times the keys of sorted topics are computed."""
        sources = [self.graph.sources.get(each, ()) for each in self.sorted_topics]
        return frozenset[str]().union(*sources) - self.sorted_topics

    @cached_property
    def sorted_streams(self) -> frozenset[str]:
        """The sorted topics that wait for quiet producers. The others wait only for lag.

        Those of tables never do, or a stream would trail a table whose changes have old timestamps.
        """
        streams = self._explicit_topics | (self.explicit_merges - self._followed_topics)
        reached = find_transitive_closure(streams, self.graph.sources)
        repartitions = self._find_repartitions(self._sensitive_topics | self._window_closing_topics)
        return self.sorted_topics & (reached | repartitions)

    @cached_property
    def _window_closing_topics(self) -> set[str]:
        """The topics of the agents that use both a table and one that its callback uses."""
        found: set[str] = set()
        for table in self.flow.tables_using_others.intersection(self.tables):
            used = self.flow.get_targets(CALLBACK + table, Access.USES).intersection(self.tables)
            found.update(
                each.topic
                for each in self._users[table]
                if used & self.flow.get_targets(AGENT + each.agent, Access.USES)
            )
        return found

    @cached_property
    def timed_topics(self) -> set[str]:
        """The topics in which a send must keep the time of its input to be ordered correctly.

        The last step of a cycle takes the current time, or a retry would be late when it returns.
        """
        tables, sources = self._followed_topics & self.merged_topics, self.graph.sources
        reached = find_transitive_closure(tables | self.sorted_topics, sources)
        return (reached & sources.keys()) - self.origins.keys() - self.flow.feedback_topics

    def find_sender_group(self, target: str, topic: str, agent: str) -> Hashable:
        """Return a value that is equal for the senders of a task whose order must be kept.

        Senders that share state may each send a newer version of it.
        """
        if target in self._callback_topics:
            return None
        merge = self.merges.get(topic, ())
        return merge if (topic, agent) in merge else (topic, agent)

    @cached_property
    def look_ahead_topics(self) -> frozenset[str]:
        """The sorted repartition topics that wait only for lag, and that no callback writes to.

        No record there sorts before its input, unlike the output of a timer.
        """
        return frozenset(
            topic
            for topic in self.sorted_topics - self.sorted_streams
            if self.has_event_time_keys(topic)
            and self._callback_topics.isdisjoint(self._find_repartitions([topic]))
        )

    def has_event_time_keys(self, topic: str) -> bool:
        """Return whether a topic is input, or is sorted by the event times of its own records.

        Behind a send or a join, a record can be older than its sort key without being late.
        """
        if topic not in self._event_time_keys:
            self._event_time_keys[topic] = self._find_event_time_keys(topic)
        return self._event_time_keys[topic]

    @cached_property
    def _event_time_keys(self) -> dict[str, bool]:
        """The answers so far. Each commit asks for each sorted partition with records."""
        return {}

    def _find_event_time_keys(self, topic: str) -> bool:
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
            return DisorderCause.CYCLE, topic  # Nothing else keeps a topic from being sorted.
        return next(filter(None, map(self.find_disorder, sorted(senders))), None)

    def is_in_time_order(self, topic: str) -> bool:
        """Return whether a topic's records are as well ordered as the application's input."""
        is_sorted = topic in self.sorted_topics and self.find_disorder(topic) is None
        return is_sorted or self.has_event_time_keys(topic)

    @cached_property
    def order_dependent_topics(self) -> set[str]:
        """The topics whose order is requested, or is known to affect timers or other inputs."""
        known = {each.topic for table in self.sensitive_tables for each in self._users[table]}
        sensitive = self._sensitive_topics & known.union(self.deduplicated)
        global_topics = self._last_value_topics & set[str]().union(*self.global_tables.values())
        return sensitive.union(
            self._window_closing_topics, self._explicit_topics, self.merged_topics, global_topics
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
            for table in (
                *self.sensitive_tables,
                *self.flow.tables_using_others.intersection(self.tables),
            )
            if (users := self._users[table]) == self._find_users(table, with_arrival=True)
            and users
            and all(self.is_in_time_order(each.topic) for each in users)
            and (
                len(topics := {each.topic for each in users}) == 1
                or all(map(self.graph.can_wait_for_sources, topics & self.sorted_topics))
            )
        }
