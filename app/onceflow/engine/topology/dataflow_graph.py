"""The dataflow graph of an application's topics, agents, tables and callbacks.

The graph is built by inspecting the application's code when the worker starts. Some
edges, such as the topic of a ``group_by``, are only discovered at run time.
`DataflowGraph.add_forwarding_edges` adds these edges.

The code is inspected in two ways (see `agent_inspection`):

- For display, it is enough to find the tables and topics that the code mentions by name.
  The result may be incomplete.
- Decisions that need a complete result use `find_reachable_objects`. That function finds every
  table and topic that the code could access, or reports that it cannot determine them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from faust.types import AgentT, AppT

from onceflow.engine.clients.component_registry import get_component_registry
from onceflow.engine.topology.agent_inspection import (
    AgentTopicsAndTables,
    ObjectsUsedByCode,
    find_agent_connections,
    find_callback_topics,
    find_reachable_objects,
    get_topic_names,
    select_referenced_tables,
)
from onceflow.errors import ConfigError

if TYPE_CHECKING:
    from onceflow.engine.clients.worker_context import WorkerContext


class UpstreamTopicSources(NamedTuple):
    """The topics that feed an intermediate topic, and the maximum delay on the way.

    An intermediate topic is a topic that the application both writes and reads.

    Fields:
        topics: The topics whose records cause writes to the intermediate topic, either
            directly or by closing a window.
        later_ms: How much event time can pass between such a record and the write that it
            causes. An agent writes at once, but a window's callback writes only when the
            window closes.
    """

    topics: frozenset[str]
    later_ms: int


class DeclaredTable(Protocol):
    """The properties of a table that `DataflowGraph` needs to connect it to topics."""

    name: str

    @property
    def materialized_topics(self) -> frozenset[str]:
        """The topics from which the table is materialized."""
        ...

    @property
    def follows_clock(self) -> bool:
        """Whether the watermark closes the table's windows or fires its timers."""
        ...

    @property
    def callback_function(self) -> object:
        """The callback for closed windows or due timers, or None."""
        ...

    @property
    def callback_delay_ms(self) -> int:
        """The delay of the table's callback, in event time.

        The delay counts from a window's end or a timer's time. For windows, it is the grace
        period. For an outer join's timers, it is the maximum delay after the record's timestamp.
        """
        ...

    @cached_property
    def callback_references(self) -> ObjectsUsedByCode:
        """The objects that the table's window-close or timer callback refers to."""
        ...


class TableAndAggregateProvider(Protocol):
    """Lists tables and aggregates; implemented by `StatefulOperatorRegistry`."""

    @property
    def aggregates(self) -> Sequence[object]:
        """The application's aggregates, which process records in columnar batches."""
        ...

    def list_tables(self) -> Sequence[DeclaredTable]:
        """Return the tables."""
        ...

    def list_state_sources(self) -> Sequence[object]:
        """Return the tables, then the aggregates."""
        ...


class DataflowGraph:
    """The connections between the topics, agents, tables and callbacks of one application.

    Fields:
        origins: Maps the target topic of each ``group_by`` or ``through`` to the topics whose
            records are forwarded there.
        caused: The topics that the application writes and then reads into event-time tables.
            If a record is sent there without a timestamp, it inherits the event time of its
            input record. `OutputRecordSender` applies this rule, and uses the same set
            object. So `find_internal_topic_sources` updates the set in place.
        groupings: The ``(key, partitions)`` arguments of each `App.group_by` call. Each call
            declares an agent that does the repartitioning. The agent's name is the dict key.
    """

    def __init__(
        self, context: WorkerContext, state: TableAndAggregateProvider, caused: set[str]
    ) -> None:
        self.caused = caused
        self.origins: dict[str, set[str]] = {}
        self.groupings: dict[str, tuple[object, int | None]] = {}
        self._context = context
        self._state = state
        self._feeds: dict[int, frozenset[str]] = {}
        self._causes: dict[str, UpstreamTopicSources] | None = None
        self._topics_known = 0

    @property
    def _agents(self) -> Mapping[str, Any]:
        return self._context.app.agents

    # -- what the code names --

    def get_agent_topics_and_tables(self, agent: Any) -> AgentTopicsAndTables:
        """Return the topics and tables that an agent uses, according to its code."""
        return find_agent_connections(agent, self._state.list_state_sources())

    def get_output_topics(self, source: Any) -> list[str]:
        """Return the topics to which a table or aggregate sends results or late records.

        A table sends its results from its window-close or timer callback.
        """
        sent_to = (
            [name for each in source.outputs.values() for name in get_topic_names(each.topic)]
            if source in self._state.aggregates
            else find_callback_topics(source)
        )
        return [*sent_to, *filter(None, [source.late])]

    def get_all_output_topics(self) -> set[str]:
        """Return the topics that the application sends to, as found by inspecting its code."""
        agents = [self.get_agent_topics_and_tables(agent).sends for agent in self._agents.values()]
        return set[str]().union(
            *agents, *map(self.get_output_topics, self._state.list_state_sources())
        )

    def map_agents_to_state_topics(self) -> dict[str, set[str]]:
        """Map each agent's name to the topics that its tables and aggregates write to.

        These are their changelog topics, and the output topics of the aggregates.
        """
        return {
            name: set().union(
                *map(self._get_written_topics, self.get_agent_topics_and_tables(agent).tables)
            )
            for name, agent in self._agents.items()
        }

    def _get_written_topics(self, source: Any) -> set[str]:
        outputs = source.outputs if source in self._state.aggregates else {}
        sent_to = [name for each in outputs.values() for name in get_topic_names(each.topic)]
        return {str(source.changelog_topic_name), *sent_to}

    def map_tables_to_input_topics(self) -> dict[str, set[str]]:
        """Map each table or aggregate to the input topics of the agents that use it.

        A materialized table maps to its source topics only. A table is left out if its topics are
        known only at run time.
        """
        found: dict[str, set[str]] = {}
        unknown: set[str] = set()
        for agent in self._agents.values():
            connections = self.get_agent_topics_and_tables(agent)
            names = {str(table.name) for table in connections.tables}
            if agent.referenced_objects.may_change_partitions or not connections.reads:
                unknown |= names.difference([str(each.name) for each in agent.hidden_tables])
            for name in names:
                found.setdefault(name, set()).update(connections.reads)
        materialized = {
            table.name: set(table.materialized_topics)
            for table in self._state.list_tables()
            if table.materialized_topics
        }
        return {name: each for name, each in found.items() if name not in unknown} | materialized

    # -- what the code may reach --

    @cached_property
    def reachable_by_agent(self) -> Mapping[str, list[Any] | None]:
        """Maps each agent's name to all tables, topics and agents that its code could access.

        The value is None if inspecting the agent's code cannot give a complete list.
        """
        return {
            name: self._find_objects_reachable_from([agent.fun, *agent.join_tables, *agent._sinks])  # noqa: SLF001 - Faust has no other way
            for name, agent in self._agents.items()
        }

    def _find_objects_reachable_from(self, functions: Iterable[Any]) -> list[Any] | None:
        sources, found = self._state.list_state_sources(), list[Any]()
        for function in functions:
            reached = find_reachable_objects(function, sources)
            if reached is None:
                return None
            found += reached
        return found

    @cached_property
    def reachable_by_callbacks(self) -> list[Any] | None:
        """The tables, topics and agents that a window or timer callback could access.

        The list covers all callbacks of the application, and is found by inspecting their code.
        The value is None if the list might be incomplete.
        """
        callbacks = [each.callback_function for each in self._state.list_tables()]
        return self._find_objects_reachable_from(
            [each for each in callbacks if not is_onceflow_function(each)]
        )

    def find_tables_used_by_callback(self, table: Any) -> list[Any]:
        """Return the other tables that a table's window-close or timer callback uses.

        The result comes from inspecting the callback's code, and may be incomplete.
        """
        tables = self._state.list_tables()
        reached = {
            id(each) for each in self._find_objects_reachable_from([table.callback_function]) or ()
        }
        reached |= {
            id(each) for each in select_referenced_tables(table.callback_references, tables)
        }
        return [each for each in tables if id(each) in reached and each is not table]

    # -- event time --

    def add_forwarding_edges(self, topics: Iterable[str], sources: Iterable[str]) -> None:
        """Record that ``group_by`` or ``through`` forwards from ``sources`` to ``topics``.

        Raise a ConfigError if this creates a cycle in an application that uses event time.
        """
        added = {*sources}
        for topic in topics:
            if not added <= self.origins.get(topic, frozenset()):  # else an agent just restarted
                self._feeds.clear()
                self._causes = None
            self.origins.setdefault(topic, set()).update(added)
            if (
                topic in self.find_origin_topics(self.origins[topic])
                and self._context.has_event_time
            ):
                raise ConfigError(
                    f"The topology has a cycle: records of {topic} return to that topic through "
                    "group_by() or through(). Its watermark could never advance, so tables with "
                    "grace=, session windows, joins and timers would wait forever. No records were "
                    "processed. Replace one group_by() or through() with an agent that calls "
                    f"send() on {topic}."
                )

    def find_origin_topics(self, topics: Iterable[str]) -> set[str]:
        """Return the given topics, plus every topic that is forwarded or repartitioned to them."""
        return _transitive_closure(topics, self.origins)

    def find_upstream_topics(self, topics: Iterable[str]) -> set[str]:
        """Return the given topics, plus every topic that is upstream of them.

        A topic is upstream if its records make the application write to one of the given topics.
        """
        causes = {topic: each.topics for topic, each in self.find_internal_topic_sources().items()}
        return _transitive_closure(topics, causes, self.origins)

    def find_downstream_topics(self, source: Any) -> set[str]:
        """Return the topics that a table's or aggregate's results reach, even indirectly."""
        steps = [
            ({name for name, _ in found}, {topic})
            for topic, found in self._collect_internal_sends().items()
        ]
        steps += [(sources, {topic}) for topic, sources in self.origins.items()]
        steps += [
            ({*self.get_topics_that_update_table(e)}, self._find_result_topics(e, set()))
            for e in self._state.list_state_sources()
        ]
        targets: dict[str, set[str]] = {}
        for sources, topics in steps:
            for name in sources:
                targets.setdefault(name, set()).update(topics)
        return _transitive_closure(
            self._find_result_topics(source, set()), targets
        )  # the edges are reversed

    def _find_result_topics(self, source: Any, seen: set[int]) -> set[str]:
        """Return the topics that receive the results of ``source``, a table or an aggregate.

        A table sends its results from its window-close or timer callback. If the callback uses
        other tables, their result topics are included. ``seen`` holds the ``id()`` of each source
        already visited.
        """
        seen.add(id(source))
        if source in self._state.aggregates:
            return {
                each for each in self._context.partition_counts if source.sends_results_to({each})
            }
        if is_onceflow_function(source.callback_function):
            return set()
        reached = self._find_objects_reachable_from([source.callback_function])
        found: set[str] = set()
        for each in source.callback_references.objects if reached is None else reached:
            if id(each) not in seen and any(
                each is other for other in self._state.list_state_sources()
            ):
                found |= self._find_result_topics(each, seen)
            found.update(get_topic_names(each.channel if isinstance(each, AgentT) else each))
        return found

    @cached_property
    def result_topics(self) -> frozenset[str]:
        """The topics written by the callbacks of windows, sessions, timers and joins."""
        tables = [each for each in self._state.list_tables() if each.follows_clock]
        return frozenset[str]().union(
            *(self._find_result_topics(each, set()) for each in tables),
            *map(find_callback_topics, tables),
        )

    def _invalidate_if_stale(self) -> None:
        """Clear the cached results if the number of known topics has changed.

        The cached results say which topics feed each table and each internal topic. A newly
        known topic may change these answers.
        """
        count = len(self._context.partition_counts)
        if count != self._topics_known:
            self._topics_known = count
            self._feeds.clear()
            self._causes = None

    def get_topics_that_update_table(self, table: Any) -> frozenset[str]:
        """Return the topics whose records may change a table.

        The event-time watermarks of these topics determine when the table's windows close. If the
        topics cannot be determined from the application's code, all topics are returned.
        """
        self._invalidate_if_stale()
        known = self._feeds.get(id(table))
        if known is None:
            found = (
                self._find_topics_that_update_table(table, set()) or self._context.partition_counts
            )
            known = self._feeds[id(table)] = frozenset(found)
        return known

    def find_internal_topic_sources(self) -> Mapping[str, UpstreamTopicSources]:
        """Map each intermediate topic to its source topics.

        An intermediate topic is a topic that the application both writes and reads. For
        example, if an agent reads A and writes to the intermediate topic B, then A is a source
        of B. B is included only if its records reach a table that uses event time.
        """
        self._invalidate_if_stale()
        if self._causes is None:
            sent = self._collect_internal_sends()
            feeding = [
                self.get_topics_that_update_table(each)
                for each in self._state.list_tables()
                if each.follows_clock
            ]
            sources = {topic: {name for name, _ in found} for topic, found in sent.items()}
            self._causes = {}
            for topic in (
                _transitive_closure(set().union(*feeding), sources, self.origins) & sent.keys()
            ):
                # Omit the sources that this topic also feeds: their watermarks would wait for each
                # other.
                found = {
                    name: later_ms
                    for name, later_ms in sent[topic]
                    if topic not in _transitive_closure({name}, sources, self.origins)
                }
                if found:
                    self._causes[topic] = UpstreamTopicSources(
                        frozenset(found), max(found.values())
                    )
            self.caused.clear()
            self.caused.update(self._causes)
        return self._causes

    def _collect_internal_sends(self) -> dict[str, set[tuple[str, int]]]:
        """Find the topics that the application both writes and reads, and what feeds them.

        The result maps each such topic to a set of ``(source topic, delay in ms)`` pairs. A
        record in the source topic can cause a send to the mapped topic:

        - If an agent sends, the delay is 0.
        - If a window or timer callback sends, the delay is the table's ``callback_delay_ms``,
          in event time.

        The intermediate topics of ``group_by`` and ``through`` are not keys of the result.
        """
        found: dict[str, set[tuple[str, int]]] = {}

        def add_sends(objects: Iterable[Any], sources: Iterable[str], later_ms: int) -> None:
            for each in objects:
                for topic in get_topic_names(each.channel if isinstance(each, AgentT) else each):
                    if topic in self._context.partition_counts and topic not in self.origins:
                        found.setdefault(topic, set()).update((name, later_ms) for name in sources)

        for name, agent in self._agents.items():
            reached = self.reachable_by_agent[name]
            named = [*agent.referenced_objects.objects, *agent._sinks]  # noqa: SLF001 - as above
            add_sends(named if reached is None else reached, self._find_agent_inputs(agent), 0)
        for table in self._state.list_tables():
            callback = table.callback_function
            if callback is not None and not is_onceflow_function(callback):
                reached = self._find_objects_reachable_from([callback])
                named = table.callback_references.objects if reached is None else reached
                add_sends(named, self.get_topics_that_update_table(table), table.callback_delay_ms)
        return found

    def _find_topics_that_update_table(self, table: Any, seen: set[int]) -> set[str]:
        if table.fed_by is not None or table.materialized_topics:
            return {*(table.fed_by or ()), *table.materialized_topics}
        seen.add(id(table))
        found: set[str] = set()
        has_writer = False
        for name, agent in self._agents.items():
            reached = (
                self.get_agent_topics_and_tables(agent).tables
                if is_onceflow_function(agent.fun)
                else self.reachable_by_agent[name]
            )
            if reached is None or any(each is table for each in reached):
                found |= self._find_agent_inputs(agent)
        for other in self._state.list_tables():
            callback = other.callback_function
            if other is table or is_onceflow_function(callback):
                continue
            reached = self._find_objects_reachable_from([callback])
            if reached is None or any(each is table for each in reached):
                has_writer = True  # if it was seen, its topics were found on another path
                found |= (
                    set() if id(other) in seen else self._find_topics_that_update_table(other, seen)
                )
        return found if found or has_writer else {*self._context.partition_counts}

    def _find_agent_inputs(self, agent: Any) -> set[str]:
        """Return an agent's input topics, and the repartition topics of its stream."""
        reads = get_topic_names(agent.channel)
        if not reads:  # a channel in memory, which any agent may fill
            return {*self._context.partition_counts}
        derived = [
            topic
            for topic in self.origins
            if agent.referenced_objects.has_derived_streams
            and not self.find_origin_topics({topic}).isdisjoint(reads)
        ]
        return {*reads, *derived}


def is_used_by_agents_of_same_topic(
    graph: DataflowGraph, table: Any, agents: Mapping[str, Any]
) -> bool:
    """Return whether two agents that read the same topic may both use ``table``.

    The agents' code is inspected to find the tables that they use. If the inspection cannot
    determine which tables an agent uses, the agent is assumed to use ``table``.
    """
    readers = Counter(
        topic
        for name, agent in agents.items()
        if (reached := graph.reachable_by_agent[name]) is None
        or any(each is table for each in reached)
        for topic in get_topic_names(agent.channel)
    )
    return any(count > 1 for count in readers.values())


def _transitive_closure(topics: Iterable[str], *sources: Mapping[str, Iterable[str]]) -> set[str]:
    """Return ``topics``, plus all topics that can be reached from them in a graph.

    Each mapping in ``sources`` holds edges of the graph: it maps a topic to its neighbours.
    """
    found, waiting = set[str](), {*topics}
    while waiting:
        found |= waiting
        waiting = {name for each in waiting for of in sources for name in of.get(each, ())} - found
    return found


def is_onceflow_function(function: Any) -> bool:
    """Return True if a table's callback is onceflow's own code, or if it is None.

    Such a callback needs no code inspection, because it uses no other table.
    """
    if function is None:
        return True
    # A method of a list has no module.
    return hasattr(function, "__module__") and str(function.__module__).startswith("onceflow.")


def get_dataflow_graph(app: AppT) -> DataflowGraph:
    """Return an app's dataflow graph. The app must use an ``onceflow://`` broker URL."""
    return get_component_registry(app)[DataflowGraph]
