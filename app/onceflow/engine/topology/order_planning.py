"""Collects from an application's agents and tables what its `OrderPlan` needs to know."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from faust.types import AgentT

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Dataflow, Edge, EdgeOrigin
from onceflow.decisions.order.implied_waits import (
    FollowedTable,
    ImpliedWaits,
    TableReader,
    find_implied_waits,
)
from onceflow.decisions.order.order_plan import OrderPlan, RecordOrder
from onceflow.engine.clients.topic_creation import DEDUPLICATED_SUFFIX
from onceflow.engine.topology.agent_inspection import get_topic_names, iter_stream_methods
from onceflow.engine.topology.code_hints import find_reachable_objects
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.sinks.row_conversion import identify_upsert_target

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

_REQUEST_CALLS: Final = frozenset({"ask", "ask_nowait", "map", "kvmap", "join", "kvjoin"})
_BATCH_CALLS: Final = frozenset(
    {"batches", "take", "take_events", "take_with_timestamp", "noack", "noack_take"}
)


@dataclass(frozen=True)
class OrderPlanner:
    """``find_names`` returns the global and attribute names in the code of an agent."""

    context: WorkerContext
    list_tables: Callable[[], Sequence[Any]]
    list_expiring_aggregates: Callable[[], Collection[str]]
    find_names: Callable[[str], frozenset[str]]
    _asked_topics: dict[object, list[str]] = field(default_factory=dict[object, list[str]])

    @property
    def _agents(self) -> Mapping[str, Any]:
        return self.context.app.agents

    def build(
        self,
        flow: Dataflow,
        edges: Mapping[Edge, EdgeOrigin],
        sortable: Collection[str],
        join_steps: Mapping[str, Collection[str]],
    ) -> OrderPlan:
        local = [each for each in self.list_tables() if not each.is_global]
        tables = [each for each in local if each.is_merged_if_shared]
        written = [
            each.name
            for each in self.list_tables()
            if each.fed_by is None and not each.materialized_topics
        ]
        agents = self._find_running_agents()
        deduplicating = {n: e for n, e in self._agents.items() if e.deduplication is not None}
        unmatched = [
            Edge(CALLBACK + each.name, Access.SENDS, topic)
            for each in local
            if each.unmatched_join is not None and each.closes_windows()
            for topic in each.unmatched_join.pairs_topics
        ]
        implied = self._find_implied_waits(flow, agents)
        # An aggregate with ``expires=`` closes windows by its newest record, so order matters.
        ordered = {*written, *implied.cyclic_tables, *self.list_expiring_aggregates()}
        return OrderPlan(
            flow=flow,
            agents={name: each.order for name, each in (agents | deduplicating).items()},
            followers={each.follower for each in local if each.follower},
            tables=sorted(ordered.union(each.name for each in tables)),
            global_tables={
                e.name: e.materialized_topics for e in self.list_tables() if e.is_global
            },
            written_tables=written,
            followed_tables=self._map_followed_tables(),
            sensitive_tables=[each.name for each in tables if each.is_order_sensitive],
            timer_tables=[
                each.name
                for each in tables
                if each.is_order_sensitive and (each.callback == "on_due" or each.kind.ttl_ms)
                if all(each is not agent.deduplication for agent in deduplicating.values())
            ],
            upsert_sinks=_map_upsert_sinks(agents),
            sinks={name: each.sink_ids for name, each in agents.items()},
            sends=[edge for edge, origin in edges.items() if self._is_send(edge, origin)]
            + unmatched,
            join_steps={**join_steps},
            requests={name: self._list_asked_topics(name, flow) for name in agents},
            batch_agents={name for name in agents if self._is_batched(name)},
            bypassed={
                topic
                for each in local
                for topic in each.pairs_topics
                if f"{each.name}-join" not in self._agents
            }
            | {str(each.channel) for each in agents.values() if each.key_order is not None},
            waits=implied.awaited,
            implied_waits=implied.waits,
            versioned_waits=self._map_awaited_topics(
                [each for each in local if not each.is_merged_if_shared]
            ),
            sortable=frozenset(sortable),
            deduplicated={
                topic: name
                for name, agent in deduplicating.items()
                for each in agent.deduplication.topics or [agent.channel]
                for topic in each.topics
            },
            unique_topics=frozenset(e for e in sortable if e.endswith(DEDUPLICATED_SUFFIX)),
        )

    def _find_running_agents(self) -> dict[str, Any]:
        """Return the application's own agents, except those that are switched off."""
        switched_off = self.context.topology.switched_off_agents
        return {
            name: each
            for name, each in self._agents.items()
            if not (is_onceflow_function(each.fun) or name in switched_off)
        }

    def _map_followed_tables(self) -> dict[str, Collection[str]]:
        """Return the tables whose last values depend on the order of their topics."""
        if self.context.settings.order == RecordOrder.ARRIVAL:
            return {}
        return {
            each.name: each.materialized_topics
            for each in self.list_tables()
            if each.materialized_topics and (each.is_global or each.is_merged_if_shared)
        }

    def _find_implied_waits(self, flow: Dataflow, agents: Mapping[str, Any]) -> ImpliedWaits:
        followed = [each for each in self.list_tables() if each.materialized_topics]
        local = [each for each in followed if not each.is_global]
        readers: dict[str, TableReader] = {}
        for name, each in agents.items():
            # In key order, the agent that fills the pending topic waits for the local tables.
            if each.order is not RecordOrder.ARRIVAL or each.key_order is not None:
                awaited = [*each.after, *(() if each.key_order is None else local)]
                readers[name] = TableReader(
                    each.wait_s,
                    [table.name for table in followed if any(table is e for e in awaited)],
                )
        tables = [
            FollowedTable(e.name, e.follower, e.materialized_topics, e.is_global)
            for e in followed
            if not e.is_merged_if_shared
        ]
        return find_implied_waits(flow, tables, readers, self._map_awaited_topics(local))

    def _is_batched(self, agent: str) -> bool:
        """This can refuse a program, so a ``take`` of some other object must not count."""
        own = self._agents[agent]
        is_mixed = own.concurrency > 1 and own.order is RecordOrder.ARRIVAL
        if is_mixed or agent in self.context.topology.batch_agents:
            return True
        is_named = not _BATCH_CALLS.isdisjoint(self.find_names(agent))
        return is_named and not _BATCH_CALLS.isdisjoint(iter_stream_methods(own.fun))

    def _is_send(self, edge: Edge, origin: EdgeOrigin) -> bool:
        """An agent that opens streams may name a topic in order to read it."""
        if edge.processor.removeprefix(AGENT) in self.context.topology.switched_off_agents:
            return False
        is_guess = origin is EdgeOrigin.HINT and edge.processor.startswith(AGENT)
        return edge.access is Access.SENDS and not (
            is_guess and "stream" in self.find_names(edge.processor.removeprefix(AGENT))
        )

    def _list_asked_topics(self, agent: str, flow: Dataflow) -> list[str]:
        """The search is slow, so it is repeated only when the agent may have a new recipient."""
        if not self.find_names(agent) & _REQUEST_CALLS:
            return []
        has_started = bool(self._agents[agent]._actors)  # noqa: SLF001 - Faust has no other way
        key = agent, has_started, len(self._agents), flow.get_targets(AGENT + agent, Access.SENDS)
        if key not in self._asked_topics:
            named = find_reachable_objects(self._agents[agent].fun, ())
            channels = [each.channel for each in named if isinstance(each, AgentT)]
            self._asked_topics[key] = [t for each in channels for t in get_topic_names(each)]
        return self._asked_topics[key]

    def _map_awaited_topics(self, tables: Sequence[Any]) -> dict[str, set[str]]:
        """Map the input topics of agents with ``after=`` to the topics that ``tables`` follow."""
        found = defaultdict[str, set[str]](set)
        for agent in self._agents.values():
            for table in [each for each in tables if any(each is e for e in agent.after)]:
                for topic in get_topic_names(agent.channel):
                    found[topic] |= table.materialized_topics
        return {**found}


def _map_upsert_sinks(agents: Mapping[str, Any]) -> dict[Hashable, list[str]]:
    found = defaultdict[Hashable, list[str]](list)
    for name, agent in agents.items():
        for target in map(identify_upsert_target, [*agent.participants, *agent.outbox_sinks]):
            if target is not None:
                found[target].append(name)
    return {**found}
