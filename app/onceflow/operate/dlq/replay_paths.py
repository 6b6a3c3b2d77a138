"""Finds the agents that a replayed dead letter reaches, and the state that they write."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, Final, NamedTuple

from onceflow.decisions.dataflow import AGENT, Access, find_transitive_closure
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.runtime.runtime import EngineRuntime
from onceflow.engine.runtime.topology_description import EdgeKind, describe_topology
from onceflow.engine.topology.table_reads import find_tables_only_read
from onceflow.ids import PENDING_AGENT_SUFFIX
from onceflow.operate.dlq.dead_letters import DeadLetter
from onceflow.sinks.row_conversion import identify_upsert_target

_TOPIC: Final = "topic:"


class ReplayPath(NamedTuple):
    """What the replayed records of one topic and one set of failed agents affect.

    Fields:
        agents: The agents that receive them.
        other_readers: The other agents and the tables that read the topic.
        tables: The tables that they may write, also behind sends and repartitions.
        has_upserts: Whether they may reach a sink with a key. It is true if their code is unknown.
        is_rekeyed: Whether they get another key on the way.
        peers: The other topics whose records write the same state, each with those writers.
        outputs: The topics to which they may be sent, or their results.
    """

    agents: frozenset[str] = frozenset()
    other_readers: frozenset[str] = frozenset()
    tables: frozenset[str] = frozenset()
    has_upserts: bool = True
    is_rekeyed: bool = False
    peers: Mapping[str, frozenset[str]] = {}
    outputs: frozenset[str] = frozenset()


class ReplayPaths:
    """Follows records through an application's agents. Results of callbacks are not followed.

    Attributes:
        tables: The tables and aggregates, by name.
    """

    def __init__(self, runtime: EngineRuntime) -> None:
        app: Any = runtime.app
        self._graph = runtime.graph
        self._agents: Mapping[str, Any] = app.agents
        self.tables: Mapping[str, Any] = {
            str(each.name): each for each in runtime.state_registry.list_state_sources()
        }
        self._followed = [e for e in runtime.state_registry.list_tables() if e.materialized_topics]
        self.topology = describe_topology(runtime)
        self._next = defaultdict[str, set[str]](set)
        self._previous = defaultdict[str, set[str]](set)
        self._used = defaultdict[str, set[str]](set)
        for edge in self.topology.edges:
            if edge.kind is EdgeKind.USES:
                self._used[edge.start].add(edge.end.partition(":")[2])
            elif {edge.start.partition(":")[0], edge.end.partition(":")[0]} == {"agent", "topic"}:
                self._next[edge.start].add(edge.end)
                self._previous[edge.end].add(edge.start)
        self._trace = cache(self._trace)
        self.find_inputs = cache(self.find_inputs)
        self._find_written = cache(self._find_written)

    def find(self, letter: DeadLetter) -> ReplayPath:
        if letter.sink:
            sinks = [each for agent in self._agents.values() for each in agent.outbox_sinks]
            own = [each for each in sinks if each.name == letter.sink]
            return ReplayPath(has_upserts=not own or any(map(identify_upsert_target, own)))
        return self._trace(letter.origin.topic if letter.origin else "", letter.failed_readers)

    def find_inputs(self, topic: str) -> frozenset[str]:
        """Return the input topics from which agents fill ``topic``; none if it is an input."""
        found = _select(_TOPIC, find_transitive_closure({_TOPIC + topic}, self._previous))
        return frozenset(e for e in found - {topic} if not self._previous.get(_TOPIC + e))

    def _trace(self, topic: str, failed: frozenset[str]) -> ReplayPath:
        readers = _select(AGENT, self._next[_TOPIC + topic])
        if not readers:
            return ReplayPath()
        # Workers apply the same rule in `resolve_recipients`.
        bases = {each.removesuffix(PENDING_AGENT_SUFFIX) for each in failed}
        named = (readers & failed) or {
            each for each in readers if each.removesuffix(PENDING_AGENT_SUFFIX) in bases
        }
        agents = frozenset(named or readers)
        onward = {**self._next, _TOPIC + topic: set[str]()}
        nodes = find_transitive_closure({AGENT + each for each in agents}, onward)
        reached = _select(AGENT, nodes)
        topics = _select(_TOPIC, nodes) - {topic}
        written = set[str | tuple[str, str]]().union(*map(self._find_written, reached))
        written |= self._find_followers(topics)
        tables = frozenset(each for each in written if isinstance(each, str))
        return ReplayPath(
            agents,
            frozenset((readers - agents) | (self._find_followers({topic}) - tables)),
            tables,
            any(isinstance(each, tuple) for each in written),
            any(self._changes_key(each, topic) for each in reached),
            self._find_peers(topic, topics, written),
            frozenset(topics),
        )

    def _find_peers(
        self, topic: str, downstream: set[str], written: set[str | tuple[str, str]]
    ) -> dict[str, frozenset[str]]:
        upstream = _select(_TOPIC, find_transitive_closure({_TOPIC + topic}, self._previous))
        peers = defaultdict[str, frozenset[str]](frozenset)
        for name in [each for each in self._agents if self._find_written(each) & written]:
            for peer in _select(_TOPIC, self._previous[AGENT + name]) - upstream - downstream:
                peers[peer] |= {name}
        return {**peers}

    def _find_followers(self, topics: set[str]) -> set[str]:
        return {each.name for each in self._followed if each.materialized_topics & topics}

    def _find_written(self, name: str) -> frozenset[str | tuple[str, str]]:
        """Return the names of the tables, and the targets of the upserts, that an agent writes."""
        agent, node = self._agents[name], AGENT + name
        observed = {
            e.edge.target for e in self._graph.stored if e.edge[:2] == (node, Access.WRITES)
        }
        used = self._used[node] - find_tables_only_read(agent.fun, self.tables.values())
        used = (used | observed) & (self.tables.keys() - {each.name for each in self._followed})
        targets = map(identify_upsert_target, [*agent.participants, *agent.outbox_sinks])
        return frozenset(
            [
                *(e for e in used if not getattr(self.tables[e], "is_internal", False)),
                *(each.name for each in self._followed if each.follower == name),
                *filter(None, targets),
            ]
        )

    def _changes_key(self, name: str, topic: str) -> bool:
        """Return whether an agent gives a record of ``topic`` another key before it is done."""
        agent = self._agents[name]
        deduplicated = agent.deduplication.topics if agent.deduplication else None
        if deduplicated and topic == str(deduplicated.by_id):
            return True
        if groups := [*self._graph.predict_group_by_topics(agent)]:
            return topic != groups[-1]
        is_behind = (
            topic.endswith(REPARTITION_SUFFIX) and AGENT + name in self._next[_TOPIC + topic]
        )
        is_unknown = agent.referenced_objects.has_unknown_groups and not is_behind
        return is_unknown or name in self._graph.groupings


def _select(prefix: str, nodes: Iterable[str]) -> set[str]:
    return {each.removeprefix(prefix) for each in nodes if each.startswith(prefix)}
