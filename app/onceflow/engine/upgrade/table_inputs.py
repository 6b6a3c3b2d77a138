"""Describes how the records that reach a table get their event time, and are selected."""

from __future__ import annotations

import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from types import FunctionType
from typing import TYPE_CHECKING, Any, Final

from onceflow.columns.aggregate_spec import RECORD_TIMESTAMP
from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge, find_transitive_closure
from onceflow.decisions.deployment.input_changes import are_zones_equal
from onceflow.decisions.order.order_plan import RecordOrder
from onceflow.decisions.upgrade.table_manifest import (
    KAFKA_TIMESTAMP,
    EventTime,
    Locator,
    Selection,
    TableInputs,
)
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.execution.timestamp_extraction import SharedTopicExtractor
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.topology.agent_inspection import get_destinations
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.engine.topology.function_description import describe_locator
from onceflow.engine.topology.table_reads import find_tables_unchanged
from onceflow.ids import PATTERN_REPARTITION_SUFFIX

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_WALL_CLOCK: Final = EventTime(Locator("the wall clock"))


def map_event_times(app: Any, topic: str) -> dict[str, EventTime]:
    """Return the event time of each event type of a topic. Without ``select=``, its key is ""."""
    extractor = get_component_registry(app)[TopicRegistry].time_extractors.get(topic)
    if extractor is None:
        return {"": KAFKA_TIMESTAMP}
    is_shared = isinstance(extractor, SharedTopicExtractor)
    found: dict[str, EventTime] = {}
    for selection, each in extractor.by_selection.items() if is_shared else [(None, extractor)]:
        locator, unit, zone = each.source
        zone = "" if are_zones_equal(zone or "", "") else zone
        key = selection.description.body + selection.description.constants if selection else ""
        found[key] = EventTime(describe_locator(locator), unit or "", zone or "")
    return found


def find_window_time_source(table: StoredTable) -> Any:
    """Return the field or function of ``relative_to()``; None if windows use the event time."""
    handler, _ = table.declared_window_time
    if isinstance(handler, FunctionType) and handler.__module__.startswith("faust."):
        # Faust wraps a field or a fixed time in a function.
        return next(iter(inspect.getclosurevars(handler).nonlocals.values()), handler)
    return handler


def _describe_window_time(table: StoredTable) -> EventTime | None:
    source = find_window_time_source(table)
    if source is None:
        return None
    _, has_function = table.declared_window_time
    if not has_function:
        return _WALL_CLOCK
    locator = describe_locator(source)
    if not locator.is_function:
        return EventTime(locator)
    if locator.field in ("timestamp", "message.timestamp"):
        return None
    # The function gets the event, not its value.
    field = locator.field.removeprefix("value.") if locator.field.startswith("value.") else ""
    return EventTime(Locator(field, is_function=True))


class TableInputsDescriber:
    """Follows the edges of the dataflow graph from each table back to the input topics."""

    def __init__(
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        tables: Iterable[StoredTable | WindowedAggregate],
        edges: Iterable[Edge],
    ) -> None:
        self._app: Any = context.app
        self._agents: Mapping[str, Any] = {AGENT + n: e for n, e in self._app.agents.items()}
        self._topology = context.topology
        self._tables = [*tables]
        self._unchanged: dict[str, frozenset[str]] = {}
        self._users = defaultdict[str, set[str]](set)
        self._senders = defaultdict[str, set[str]](set)
        for processor, access, target in edges:
            if access is Access.USES:
                self._users[CALLBACK + target].add(processor)
            elif access is Access.SENDS:
                self._senders[target].add(processor)
        for table in self._tables:
            for topic in graph.get_output_topics(table):
                self._senders[topic].add(CALLBACK + table.name)
            if table.follower:  # Any other agent only reads the table.
                self._users[CALLBACK + table.name] = {AGENT + table.follower}
        self._join_tables = set[str]()
        self._add_hidden_senders()

    def _add_hidden_senders(self) -> None:
        """Add the sends of deduplications and table joins, which are no edges."""
        for name, agent in self._agents.items():
            for topic in agent.deduplication.retention.outputs if agent.deduplication else ():
                self._senders[topic].add(name)
        for join in self._topology.joins:
            joined = _select_names("table", (*join.left, *join.right))
            self._join_tables |= _select_names("table", join.parts)
            for topic in _select_names("topic", join.parts):
                self._senders[topic] |= {CALLBACK + each for each in joined}

    def describe(self, table: StoredTable | WindowedAggregate) -> TableInputs:
        stored = table if isinstance(table, StoredTable) else None
        is_internal = table.is_internal or table.name in self._join_tables
        feeders = self._find_agents({CALLBACK + table.name})
        writers = set[str]() if is_internal else {e for e in feeders if self._may_write(e, table)}
        if stored is not None and (own := _describe_window_time(stored)):
            times = {topic: {"": own} for topic in self._map_times(feeders) or [""]}
        elif _uses_event_time(table):
            times = self._map_times(feeders)
        else:
            times = self._map_times(filter(self._is_sorted, writers))
        record_id = stored.record_id if stored is not None else None
        return TableInputs(
            times,
            self._map_selections(writers),
            record_id and record_id[0],
            record_id[1] if record_id else "",
            self._find_partners(table.name),
        )

    def _find_partners(self, table: str) -> tuple[str, ...]:
        joins = [each for each in self._topology.joins if each.name == table]
        sides = [nodes for each in joins for nodes in (each.left, each.right)]
        return tuple(name for nodes in sides for name in _select_names("table", nodes))

    def describe_stream_times(self) -> dict[str, dict[str, EventTime]]:
        """Return the value of `ProgramDefinition.stream_times`."""
        return self._map_times(self._agents) if self._topology.has_event_time else {}

    def _find_agents(self, processors: Iterable[str]) -> set[str]:
        """Return the agents among ``processors``, and those that use the others' tables."""
        return find_transitive_closure(processors, self._users) & self._agents.keys()

    def _may_write(self, name: str, table: StoredTable | WindowedAggregate) -> bool:
        function = self._agents[name].fun
        if name not in self._unchanged:
            is_own = is_onceflow_function(function)
            found = frozenset[str]() if is_own else find_tables_unchanged(function, self._tables)
            self._unchanged[name] = found
        return table.name not in self._unchanged[name]

    def _is_sorted(self, name: str) -> bool:
        """Return whether an agent's records are sorted behind a watermark that is stored."""
        agent = self._agents[name]
        is_repartitioned = agent.referenced_objects.has_derived_streams or any(
            each in self._topology.repartition_topics for each in get_destinations(agent)
        )
        return is_repartitioned and agent.order is not RecordOrder.ARRIVAL

    def _iter_readings(self, agents: Iterable[str], *, of_times: bool) -> Iterator[tuple[str, str]]:
        """Yield each agent at or before ``agents`` with each topic that it reads, unless internal.

        The search for times also passes the user's own topics, because a send keeps its time.
        """
        timed = get_component_registry(self._app)[TopicRegistry].time_extractors
        found = sorted(agents)
        for name in found:
            for topic in get_destinations(self._agents[name]):
                is_internal = topic in self._topology.repartition_topics
                # If all topics of a pattern are repartitioned, its agent reads no other topic.
                is_pattern = not of_times and topic.endswith(PATTERN_REPARTITION_SUFFIX)
                if is_pattern or not is_internal:
                    yield name, topic
                if is_internal or (of_times and topic not in timed):
                    found += sorted(self._find_agents(self._senders[topic]).difference(found))

    def _get_label(self, agent: str, topic: str) -> str:
        """Return the name of a topic, or else its pattern, whose topics come and go."""
        pattern = self._agents[agent].input.pattern
        return topic if pattern is None else str(pattern.pattern)

    def _map_times(self, agents: Iterable[str]) -> dict[str, dict[str, EventTime]]:
        found: dict[str, dict[str, EventTime]] = {}
        for name, topic in self._iter_readings(agents, of_times=True):
            label = self._get_label(name, topic)
            if label not in found or topic in self._topology.patterns:
                found[label] = map_event_times(self._app, topic)
        return found

    def _map_selections(self, agents: Iterable[str]) -> dict[str, dict[str, Selection | None]]:
        found: dict[str, dict[str, Selection | None]] = {}
        for name, topic in self._iter_readings(agents, of_times=False):
            selection = self._agents[name].input.selection
            readers = found.setdefault(self._get_label(name, topic), {})
            readers[name.removeprefix(AGENT)] = selection and selection.description
        return found


def _uses_event_time(table: StoredTable | WindowedAggregate) -> bool:
    if isinstance(table, StoredTable):
        return table.follows_clock or table.windows is not None
    return table.spec.timestamp == RECORD_TIMESTAMP


def _select_names(kind: str, nodes: Iterable[str]) -> set[str]:
    return {each.partition(":")[2] for each in nodes if each.startswith(f"{kind}:")}
