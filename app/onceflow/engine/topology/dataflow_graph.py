"""The dataflow graph of an application's topics, agents, tables and callbacks.

The graph is the union of the edges of all origins (`decisions.dataflow.EdgeOrigin`).
`expected_edges` finds those that are known before a record is processed. `edge_observer` adds the
ones that occur at run time, and shares them with the other workers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from faust.types import AppT

from onceflow.decisions.dataflow import (
    AGENT,
    CALLBACK,
    STREAM,
    Access,
    Dataflow,
    Edge,
    EdgeOrigin,
    TableFacts,
    UpstreamTopicSources,
    WatermarkLink,
    describe_processor,
    find_transitive_closure,
)
from onceflow.decisions.event_time.versioned_values import HistoryRetention
from onceflow.decisions.joins.join_topics import JoinTopics
from onceflow.decisions.order.order_gaps import list_order_gaps
from onceflow.decisions.order.order_plan import OrderPlan
from onceflow.decisions.topic_patterns import MatchedTopics
from onceflow.decisions.upgrade.table_manifest import StoredEdge
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX, format_source_name
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.topology.agent_inspection import (
    AgentTopicsAndTables,
    find_agent_connections,
    find_callback_topics,
    get_destinations,
    get_topic_names,
)
from onceflow.engine.topology.code_hints import find_names, find_reachable_objects
from onceflow.engine.topology.expected_edges import ExpectedEdges
from onceflow.engine.topology.order_planning import OrderPlanner
from onceflow.engine.topology.start_up import StartUp
from onceflow.engine.topology.table_declaration import AggregateDeclaration, TableDeclaration
from onceflow.engine.topology.table_reads import list_global_tables_written
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext

_REPARTITION_CALLS: Final = frozenset({"group_by", "through", "deduplicate"})


class TableAndAggregateProvider(Protocol):
    """Lists tables and aggregates; implemented by `StatefulOperatorRegistry`."""

    @property
    def aggregates(self) -> Sequence[AggregateDeclaration]:
        """The application's aggregates, which process records in columnar batches."""
        ...

    @property
    def has_windows(self) -> bool:
        """Whether the time of a record selects a window, even one that no watermark closes."""
        ...

    @property
    def has_expiring_windows(self) -> bool:
        """Whether any table or aggregate has ``expires=``."""
        ...

    @property
    def table_joins(self) -> Sequence[Any]:
        """The table-table and foreign-key joins."""
        ...

    def list_tables(self) -> Sequence[Any]:
        """Return the tables."""
        ...

    def list_state_sources(self) -> Sequence[Any]:
        """Return the tables, then the aggregates."""
        ...


class DataflowGraph:
    """The connections between the topics, agents, tables and callbacks of one application.

    Fields:
        origins: Maps the target topic of each ``group_by`` or ``through`` to the topics whose
            records are forwarded there.
        sortable: The internal topics of ``group_by`` and ``deduplicate``.
        join_steps: Maps each topic of a table join to the one that precedes it, if any.
        joins: Maps each topic of a table join to that join, once the tables have started.
        stored: The edges that this or another worker has observed, also with earlier code.
        groupings: The ``(key, partitions)`` arguments of each `App.group_by` call. Each call
            declares an agent that does the repartitioning. The agent's name is the dict key.
        key_functions: The key function of each ``group_by`` that an agent has reached, by source
            and target topic.
    """

    def __init__(
        self,
        context: WorkerContext,
        state: TableAndAggregateProvider,
        on_change: Callable[[OrderPlan, frozenset[str]], None],
    ) -> None:
        """``on_change`` gets each new plan, and the topics where a send keeps its input's time."""
        self._on_change = on_change
        self.origins: dict[str, set[str]] = {}
        self._named_origins: dict[str, set[str]] = {}
        self._pattern_origins: dict[str, dict[int, MatchedTopics]] = {}
        """The lists of the patterns whose records are forwarded to a topic."""
        self.sortable: set[str] = set()
        self.join_steps: dict[str, list[str]] = {}
        self.joins: dict[str, JoinTopics] = {}
        self._planner = OrderPlanner(
            context, state.list_tables, self._list_expiring_aggregates, self._find_names
        )
        self._polled_topics = frozenset[str]()
        self._order: OrderPlan
        self.groupings: dict[str, tuple[object, int | None]] = {}
        self.key_functions: dict[tuple[str, str], object] = {}
        self._context = context
        self._topology = context.topology
        self._topology.on_change = self._invalidate
        self._state = state
        self.stored: set[StoredEdge] = set()
        self._derived: set[Edge] = set()
        self._expected: ExpectedEdges | None = None
        self._flow: Dataflow | None = None
        self._start_up = StartUp(context.app)
        self._names: dict[str, frozenset[str]] = {}

    @property
    def _agents(self) -> Mapping[str, Any]:
        return self._context.app.agents

    # -- what the code names --

    def get_agent_topics_and_tables(self, agent: Any) -> AgentTopicsAndTables:
        """Return the topics and tables that an agent uses, according to its code."""
        return find_agent_connections(agent, self._state.list_state_sources())

    def predict_group_by_topics(
        self, agent: Any, prefix: str | None = None
    ) -> dict[str, int | None]:
        """Return the declared partition count of each repartition topic of an agent."""
        context, sources = self._context, get_topic_names(agent.channel) and agent.channel.topics
        if prefix is None:
            prefix = f"{context.app.conf.id}-" if context.has_id_in_stream_topics else ""
        return {
            ("" if agent.channel.has_prefix else f"{prefix}{agent.name}-")
            + f"{format_source_name(sources)}-{each.name}{REPARTITION_SUFFIX}": each.partitions
            for each in agent.referenced_objects.groupings
            if sources
        }

    def get_output_topics(self, source: TableDeclaration) -> list[str]:
        """Return the topics to which a table or aggregate sends results or late records.

        A table sends its results from its window-close or timer callback. The default late topic
        counts only if the program declares it.
        """
        sent_to = (
            self._list_result_topics(source)
            if source in self._state.aggregates
            else find_callback_topics(source)
        )
        late = None if source.late == self._context.own_late_topic else source.late
        return [*sent_to, *filter(None, [late])]

    def get_all_output_topics(self) -> set[str]:
        """Return the topics that the application is expected to send to."""
        sends = {edge.target for edge in self.expected.origins if edge.access is Access.SENDS}
        return sends.union(*map(self.get_output_topics, self._state.list_state_sources()))

    def map_agents_to_state_topics(self) -> dict[str, set[str]]:
        """Map each agent's name to the topics that its tables and aggregates write to.

        These are their changelog topics, and the output topics of the aggregates.
        """
        written = {e.name: self._get_written_topics(e) for e in self._state.list_state_sources()}
        return {
            name: set[str]().union(
                *[written[each] for each in self.flow.get_targets(AGENT + name, Access.USES)]
            )
            for name in self._agents
        }

    def _list_result_topics(self, source: TableDeclaration) -> list[str]:
        outputs = (
            o for each in self._state.aggregates if each is source for o in each.outputs.values()
        )
        return [name for each in outputs for name in get_topic_names(each.topic)]

    def _get_written_topics(self, source: TableDeclaration) -> set[str]:
        return {str(source.changelog_topic_name), *self._list_result_topics(source)}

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
                found.setdefault(name, set()).update(get_destinations(agent))
        materialized = {
            table.name: set(table.materialized_topics)
            for table in self._state.list_tables()
            if table.materialized_topics
        }
        return {name: each for name, each in found.items() if name not in unknown} | materialized

    def guess_table_input_topics(self) -> dict[str, set[str]]:
        """Extend `map_tables_to_input_topics` to the tables that are used through other code.

        The result may choose the partition count of a new changelog, but proves no mismatch.
        """

        def get_direct_inputs(agent: str) -> list[str]:
            return get_destinations(self._agents[agent.removeprefix(AGENT)])

        found, users = self.map_tables_to_input_topics(), dict[str, set[str]]()
        others = {str(each.name) for each in self._state.list_state_sources()} - found.keys()
        for processor, access, target in self.preview_edges() if others else ():
            if access in (Access.USES, Access.WRITES):
                users.setdefault(CALLBACK + target, set()).add(processor)
        for name in sorted(others):
            processors = find_transitive_closure({CALLBACK + name}, users)
            agents = [each for each in processors if each.startswith(AGENT)]
            topics = set[str]().union(*map(get_direct_inputs, agents))
            if topics and not any(map(self.may_repartition, agents)):
                found[name] = topics
        written = dict[str, set[str]]()  # The readers of a global table may have any count.
        for agent in self._agents.values():
            for table in list_global_tables_written(agent.fun, self._state.list_tables()):
                written.setdefault(table.name, set()).update(get_destinations(agent))
        return found | {name: written[name] for name in written.keys() & found.keys()}

    def depends_on_arrival_order(self, *, inspects_code: bool) -> bool:
        """Return whether results can change if some partitions are read far ahead of others."""
        has_tables = bool(self._state.list_tables())
        if self._state.has_expiring_windows:
            return True
        if not (has_tables and inspects_code):
            return False
        is_early, plan = self._expected is None, self.order
        if is_early:
            self._invalidate()  # Starting agents may yet create the objects that their code names.
        return bool(list_order_gaps(plan))

    def find_possible_readers(self, topic: str) -> set[str]:
        """Return the agents that are known to read a topic, or that may be about to open it."""
        known = self.flow.get_processors(Access.READS, topic)
        names = (each.removeprefix(AGENT) for each in known if each.startswith(AGENT))
        return self._topology.starting_agents.union(names)

    def may_subscribe_later(self, name: str) -> bool:
        """Return whether an agent that starts with the worker may open further topics."""
        agent = self._agents[name]
        if agent.isolated_partitions or not get_topic_names(agent.channel):
            return False
        return bool(self._find_names(name) & {"stream", *_REPARTITION_CALLS})

    def _find_names(self, agent: str) -> frozenset[str]:
        if agent not in self._names:
            self._names[agent] = find_names(self._agents[agent].fun)
        return self._names[agent]

    def awaits_repartition(
        self, table: TableDeclaration, topics: frozenset[str], feeds: frozenset[str] | None = None
    ) -> bool:
        """Return whether a task with these input topics may still lack one that feeds a table.

        ``feeds`` replaces the topics that update the table.
        """
        feeds = feeds or self.get_topics_that_update_table(table)
        for each in (feeds - topics) & self.origins.keys():
            if self._topology.partition_counts.get(each) in (None, table.partition_count):
                return True
        return any(
            (name in self._topology.awaited_agents or self._find_names(name) & _REPARTITION_CALLS)
            and self.flow.get_inputs(AGENT + name) & self.flow.find_upstream_topics(feeds)
            for name in self._topology.starting_agents.union(self._topology.awaited_agents)
        )

    def find_final_inputs(self, processor: str) -> frozenset[str]:
        """Return the topics that a processor is known to read without repartitioning them."""
        read = self.flow.get_targets(processor, Access.READS)
        if own := [each.target for each in self._derived if each.processor == processor]:
            return read.difference(*[self.origins[each] for each in own])
        # The agent may not have reached its group_by() yet.
        is_starting = processor.removeprefix(AGENT) in self._topology.starting_agents
        is_starting |= processor.startswith(AGENT) and not self._topology.partition_counts
        has_repartitioned = any(
            each.endswith(REPARTITION_SUFFIX)
            and Edge(processor, Access.READS, each) not in self.expected.origins
            for each in read
        )
        is_unknown = has_repartitioned or (is_starting and self.may_repartition(processor))
        return frozenset() if is_unknown else read

    def find_inputs_of_key_functions(self, table: TableDeclaration) -> set[str]:
        """Return the topics whose records use a table while ``group_by`` computes their keys."""
        return {
            source
            for (source, _), function in self.key_functions.items()
            if any(each is table for each in find_reachable_objects(function, [table]))
        }

    def may_repartition(self, agent: str) -> bool:
        names = self._find_names(agent.removeprefix(AGENT))
        return any(each.startswith(("group_by", "through")) for each in names)

    def may_query(self, processor: str) -> bool:
        """Return whether an agent may reach the tables that it names through ``lookup()``."""
        agent = processor.removeprefix(AGENT)
        return agent in self._agents and "lookup" in self._find_names(agent)

    # -- edges --

    @property
    def expected(self) -> ExpectedEdges:
        """The edges that are known without processing a record."""
        if self._expected is None:
            sources = self._state.list_state_sources()
            self._expected = ExpectedEdges(self._context.app, sources, self._start_up)
        return self._expected

    @contextmanager
    def track_task(self, task: object) -> Generator[None]:
        """Enclose the run of an ``@app.task``, which may set up what the agents use."""
        self._begin_start_up()
        yield
        self._start_up.returned_tasks.append(task)

    def _begin_start_up(self) -> ExpectedEdges:
        expected = self.expected  # Its search notes the initial values of variables.
        self._start_up.has_begun = True
        return expected

    def narrow_possible_edges(self) -> None:
        """End the waits that the start-up code has shown to be needless. Call between epochs."""
        if self._begin_start_up().narrow_possible_edges():
            self._flow = None

    def _invalidate(self) -> None:
        self._expected = self._flow = None

    def on_patterns_changed(self) -> None:
        for topic, lists in self._pattern_origins.items():
            self.origins[topic] = self._named_origins.get(topic, set()).union(*lists.values())
        self._invalidate()

    def add_stored_edges(self, edges: Iterable[StoredEdge]) -> None:
        if new := {*edges} - self.stored:
            self.stored |= new
            self._flow = None

    def list_valid_stored_edges(self) -> list[StoredEdge]:
        """Return the stored edges whose ends still exist, and whose ``uses=`` is unchanged."""
        declarations, read = self.expected.declarations, self._topology.partition_counts
        tables = {each.name for each in self._state.list_state_sources()}

        def is_valid(stored: StoredEdge) -> bool:
            processor, access, target = stored.edge
            exists = processor in declarations or processor.startswith(STREAM)
            if not exists or declarations.get(processor) != stored.uses:
                return False
            if access is Access.READS:
                if stored.origin is EdgeOrigin.STRUCTURAL:
                    return stored.edge in self.expected.origins
                return not read or target in read
            return access is Access.SENDS or target in tables

        return sorted(
            filter(is_valid, self.stored),
            key=lambda each: (each.edge, each.observed_ms, each.origin),
        )

    def map_edges_to_origins(self) -> dict[Edge, EdgeOrigin]:
        """Return all edges, each with its most reliable origin. Writes count as uses."""
        found = {**self.expected.origins}
        for stored in self.list_valid_stored_edges():
            if found.get(stored.edge.as_use) in (None, EdgeOrigin.HINT, EdgeOrigin.INHERITED):
                is_inherited = stored.origin is EdgeOrigin.INHERITED
                found[stored.edge.as_use] = stored.origin if is_inherited else EdgeOrigin.OBSERVED
        return found | dict.fromkeys(self._derived, EdgeOrigin.STRUCTURAL)

    def _list_expiring_aggregates(self) -> list[str]:
        aggregates = self._state.aggregates
        return [e.name for e in aggregates if e.can_have_late_records and not e.follows_clock]

    def preview_edges(self) -> list[Edge]:
        """Return all edges, without fixing what the start-up code may yet add."""
        is_early, edges = self._expected is None, [*self.map_edges_to_origins()]
        if is_early:
            self._invalidate()
        return edges

    def describe_possible_edges(self) -> list[str]:
        """Return a note for each edge that causes a wait, although it may not exist."""
        loaded, notes = self.order.global_tables, list[str]()
        for processor, _, target in sorted(self.flow.possible - {*self.map_edges_to_origins()}):
            wait = (
                "it may wait for its load" if target in loaded else "watermarks wait for its input"
            )
            notes.append(
                f"{describe_processor(processor)} may use {target}, so {wait}; uses= declares "
                "what it does use"
            )
        return notes

    def find_unexpected_edges(self) -> set[Edge]:
        """Return the edges that were unknown until a record used them, and are not declared."""
        stored = self.list_valid_stored_edges()
        foreseen = {each.edge.as_use for each in stored if each.origin is not EdgeOrigin.OBSERVED}
        known = foreseen.union(self.expected.origins, self._derived, self.flow.possible)
        return {each.edge.as_use for each in stored} - known

    def find_unexpected_links(self) -> frozenset[WatermarkLink]:
        """Return what tables wait for only because of `find_unexpected_edges`."""
        unexpected = self.find_unexpected_edges()
        foreseen = self.map_edges_to_origins().keys() - unexpected
        return self.flow.links - self._build_flow(foreseen, self.flow.possible).links

    @property
    def flow(self) -> Dataflow:
        """The current graph. Every change creates a new object."""
        return self.refresh()

    def refresh(self) -> Dataflow:
        """Bring `flow` and `order` up to date, and return the former."""
        expected = self.expected
        if self._flow is None:
            edges = self.map_edges_to_origins()
            has_event_time = self._topology.has_event_time
            # Where the sender was unknown, the use of a table by the receiver may still be.
            awaited = [
                each.target
                for each in edges.keys() - expected.origins.keys()
                if each.access is Access.SENDS and has_event_time
            ]
            flow = self._build_flow(edges, (), awaited)
            # Sends sort first. They show which agents only get a table's results.
            for end in sorted({each[1:] for each in expected.possible}):
                added = flow.exclude_feedback(e for e in expected.possible if e[1:] == end)
                flow = self._build_flow(edges, flow.possible.union(added), awaited)
            if has_event_time and flow.history_readers:
                awaited += [e for each in flow.history_readers.values() for e in each.topics]
                flow = self._build_flow(edges, flow.possible, awaited)
            for join in dict.fromkeys(self.joins.values()):
                if join.written_tables and has_event_time:
                    self.origins |= join.map_sources(flow)
                    flow = self._build_flow(edges, flow.possible, awaited)
            self._flow = flow
            order = self._order = self._planner.build(flow, edges, self.sortable, self.join_steps)
            timed = order.timed_topics.union(flow.sources)
            if has_event_time or self._state.has_windows:
                others = flow.feedback_topics.union(self.origins, self._topology.repartition_topics)
                timed |= self._topology.partition_counts.keys() - others
            sources = [*self.origins.values(), *[each.topics for each in flow.sources.values()]]
            self._polled_topics = order.graph.polled_topics.union(
                *sources if has_event_time else ()
            )
            self._on_change(order, frozenset(timed))
        return self._flow

    def _build_flow(
        self, edges: Iterable[Edge], possible: Iterable[Edge], awaited: Sequence[str] = ()
    ) -> Dataflow:
        read = [
            each
            for each in self._topology.partition_counts
            if not (each.endswith(LEADER_SUFFIX) or self._topology.is_unread_placeholder(each))
        ]
        tables = {e.name: self._describe_table(e) for e in self._state.list_state_sources()}
        origins = {topic: frozenset(sources) for topic, sources in self.origins.items()}
        sends = [e for e in self.list_valid_stored_edges() if e.edge.access is Access.SENDS]
        observed_ms = {each.edge: each.observed_ms for each in reversed(sends)}
        return Dataflow(edges, tables, frozenset(read), origins, awaited, observed_ms, possible)

    def _describe_table(self, source: TableDeclaration) -> TableFacts:
        if source in self._state.aggregates:
            read, aggregate = self._topology.partition_counts, cast("AggregateDeclaration", source)
            results = frozenset(each for each in read if aggregate.sends_results_to({each}))
            return TableFacts(source.follows_clock, None, source.callback_delay_ms, results)
        fed_by = source.materialized_topics.union(source.fed_by or ()) or None
        join: TableDeclaration | None = getattr(source, "unmatched_join", None)
        writes = CALLBACK + source.name, Access.WRITES
        written = [each.edge.target for each in self.stored if each.edge[:2] == writes]
        return TableFacts(
            source.follows_clock,
            fed_by,
            source.callback_delay_ms,
            results=frozenset(
                e for e, of in self.joins.items() if source.name in of.written_tables
            ),
            pairs=(source if join is None else join).pairs_topics,
            emits_when_due=source.closes_windows(),
            has_history=isinstance(getattr(source, "grace", None), HistoryRetention),
            only_read=self.expected.only_read.get(source.name, frozenset()).difference(written),
        )

    def find_tables_used_by_callback(self, table: TableDeclaration) -> list[Any]:
        """Return the other tables that a table's callback is known to use."""
        used = self.flow.get_targets(CALLBACK + table.name, Access.USES)
        return [each for each in self._state.list_tables() if each.name in used]

    # -- the order of records --

    @property
    def order(self) -> OrderPlan:
        """Which inputs of the current graph are merged and sorted."""
        self.refresh()
        return self._order

    def may_sort(self) -> bool:
        """Return whether a topic is sorted, or will be once the agents reach a ``group_by``."""
        is_early = self._expected is None
        plan = self.order
        if is_early:
            self._invalidate()  # Starting agents may yet create the objects that their code names.
        return bool(plan.sorted_topics) or any(
            self.may_repartition(name)
            for name in plan.agents
            if plan.flow.get_targets(AGENT + name, Access.READS) & plan.requested_topics
        )

    @property
    def followed_topics(self) -> set[str]:
        return {topic for each in self._state.list_tables() for topic in each.materialized_topics}

    @property
    def polled_topics(self) -> frozenset[str]:
        """The topics whose commits records or watermarks wait for."""
        self.refresh()
        return self._polled_topics

    def predict_feedback_topics(self, read: frozenset[str]) -> frozenset[str]:
        """Return the topics at which sends lead back into a cycle, once agents ``read`` these."""
        tables = {e.name: self._describe_table(e) for e in self._state.list_state_sources()}
        return Dataflow(
            self.map_edges_to_origins(), tables, read, self.flow.origins
        ).feedback_topics

    def predict_order(self, repartitions: Mapping[str, Collection[str]]) -> OrderPlan:
        """Return what `order` will be once agents have opened these repartition topics."""
        edges, origins = self.map_edges_to_origins(), {**self.flow.origins}
        for agent, topics in repartitions.items():
            sources = frozenset(get_topic_names(self._agents[agent].channel))
            for topic in topics:
                edges[Edge(AGENT + agent, Access.READS, topic)] = EdgeOrigin.STRUCTURAL
                origins.setdefault(topic, sources)
                sources = frozenset([topic])
        tables = {e.name: self._describe_table(e) for e in self._state.list_state_sources()}
        flow = Dataflow(edges, tables, frozenset(), origins)
        sortable = self.sortable.union(*repartitions.values())
        return self._planner.build(flow, edges, sortable, self.join_steps)

    # -- event time --

    def add_forwarding_edges(
        self, topics: Iterable[str], sources: Iterable[str], agent: str = ""
    ) -> None:
        """Record that ``group_by`` or ``through`` forwards from ``sources`` to ``topics``.

        ``agent`` is the agent whose stream continues with ``topics``, if any.

        Raise a ConfigError if this creates a cycle in an application that uses event time.
        """
        added = {*sources}
        for topic in topics:
            derived = {Edge(AGENT + agent, Access.READS, topic)} if agent else set[Edge]()
            if not (added <= self.origins.get(topic, frozenset()) and derived <= self._derived):
                self._flow = None  # Otherwise an agent has only restarted.
            self._derived |= derived
            self.origins.setdefault(topic, set()).update(added)
            if isinstance(sources, MatchedTopics):
                self._pattern_origins.setdefault(topic, {})[id(sources)] = sources
            else:
                self._named_origins.setdefault(topic, set()).update(added)
            if (
                topic in self.find_origin_topics(self.origins[topic])
                and self._topology.has_event_time
            ):
                raise ConfigError(
                    f"The topology has a cycle: records of {topic} return to that topic through "
                    "group_by() or through(). Its watermark could never advance, so tables with "
                    "grace=, session windows, joins and timers would wait forever. No records were "
                    "processed. Replace one group_by() or through() with an agent that calls "
                    f"send() on {topic}."
                )

    def add_join(self, join: JoinTopics) -> None:
        """Make the watermarks of a table join's topics wait for their sources."""
        self.joins |= dict.fromkeys(join.steps, join)
        self._flow = None
        for topic, sources in join.map_sources().items():
            self.add_forwarding_edges([topic], sources)

    def find_origin_topics(self, topics: Iterable[str]) -> set[str]:
        """Return the given topics, plus every topic that is forwarded or repartitioned to them."""
        return find_transitive_closure(topics, self.origins)

    def get_topics_that_update_table(self, table: TableDeclaration) -> frozenset[str]:
        """Return the topics whose watermarks close a table's windows; all if none is known."""
        return self.flow.get_feeds(table.name)

    def find_internal_topic_sources(self) -> Mapping[str, UpstreamTopicSources]:
        """Map each topic whose watermark waits for the application's own sends to its sources."""
        return self.flow.sources


def get_dataflow_graph(app: AppT) -> DataflowGraph:
    """Return an app's dataflow graph. The app must use an ``onceflow://`` broker URL."""
    return get_component_registry(app)[DataflowGraph]
