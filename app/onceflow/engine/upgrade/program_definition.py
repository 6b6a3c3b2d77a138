"""Describes what a program reads and writes, for the comparison with the next deployment.

Workers store the description in the manifest, and ``onceflow check`` builds it for new code. It
depends only on declarations, code and stored edges, so that both get the same result.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from faust.models import Record

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access, Edge, find_transitive_closure
from onceflow.decisions.upgrade.table_manifest import (
    COMPUTED_KEY,
    RECORD_KEY,
    ProgramDefinition,
    TableUsage,
    TopicUse,
)
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX, outbox_topic_name
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.topology.agent_inspection import get_destinations, get_topic_names
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.engine.topology.grouping_keys import describe_grouping_key, find_returned_names
from onceflow.engine.upgrade.declared_options import describe_options
from onceflow.engine.upgrade.manifest import get_json_type_name, map_value_fields
from onceflow.engine.upgrade.table_inputs import TableInputsDescriber
from onceflow.serialization.tables.field_paths import map_value_classes
from onceflow.serialization.topics.json_codec import get_faust_model_options

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


def describe_program(
    context: WorkerContext,
    state: StatefulOperatorRegistry,
    graph: DataflowGraph,
    earlier: ProgramDefinition | None = None,
) -> ProgramDefinition:
    """``earlier`` is from the same process. Its classes and options stay as at the start."""
    agents: Mapping[str, Any] = context.app.agents
    topics: dict[str, TopicUse] = {}
    sinks: dict[str, str] = {}
    edges = graph.preview_edges()
    sent = {each.target for each in edges if each.access is Access.SENDS}
    for agent in agents.values():
        for name in get_topic_names(agent.channel):
            is_internal = name in context.topology.repartition_topics or name in sent
            topics[name] = TopicUse.INTERNAL if is_internal else TopicUse.INPUT
        deduplicated = agent.deduplication.topics if agent.deduplication else None
        for name in (*graph.predict_group_by_topics(agent), *(deduplicated or ())):
            topics[str(name)] = TopicUse.INTERNAL
        sinks |= {each.name: "" for each in agent.participants}
        sinks |= {
            e.name: outbox_topic_name(context.app.conf.id, e.name) for e in agent.outbox_sinks
        }
    topics |= dict.fromkeys(context.topology.patterns, TopicUse.INPUT)
    topics |= {name: TopicUse.PENDING for name in topics if name.endswith(PENDING_SUFFIX)}
    tables = state.list_state_sources()
    inputs = TableInputsDescriber(context, graph, tables, edges)
    describer = _TableDescriber(context, graph, edges, inputs)
    known = earlier.tables if earlier else {}
    return ProgramDefinition(
        tuple(sorted(name for name, each in agents.items() if not is_onceflow_function(each.fun))),
        topics,
        sinks,
        {str(e.name): describer.describe(e, known.get(e.name)) for e in tables},
        {
            each.name: " in ".join(filter(None, [each.label, each.system]))
            for agent in agents.values()
            for each in (*agent.participants, *agent.outbox_sinks)
        },
        options=earlier.options if earlier else describe_options(context, graph, tables),
        ignored=tuple(context.settings.ignore_diagnostics),
        stream_times=inputs.describe_stream_times(),
    )


class _TableDescriber:
    """Finds the keys by which the records of each table are partitioned."""

    def __init__(
        self,
        context: WorkerContext,
        graph: DataflowGraph,
        edges: list[Edge],
        inputs: TableInputsDescriber,
    ) -> None:
        self._inputs = inputs
        self._agents: Mapping[str, Any] = context.app.agents
        self._internal = context.topology.repartition_topics
        self._users: dict[str, set[str]] = {}
        self._sources: dict[str, set[str]] = {}
        self._grouped_by: dict[str, str] = {}
        self._returned = set[str]().union(
            *(each.referenced_objects.returned_names for each in self._agents.values()),
            *(find_returned_names(each[0]) for each in graph.groupings.values()),
        )
        self._sends = [(e.processor, e.target) for e in edges if e.access is Access.SENDS]
        for processor, access, target in edges:
            name = processor.removeprefix(AGENT)
            if access is Access.USES:
                self._users.setdefault(CALLBACK + target, set()).add(processor)
            elif access is Access.SENDS and target in self._internal and name in self._agents:
                self._sources.setdefault(target, set()).update(get_destinations(self._agents[name]))
                if name in graph.groupings:
                    self._grouped_by[target] = describe_grouping_key(graph.groupings[name][0])

    def describe(
        self, table: StoredTable | WindowedAggregate, earlier: TableUsage | None
    ) -> TableUsage:
        processors = find_transitive_closure({CALLBACK + table.name}, self._users)
        agents = {name: each for name, each in self._agents.items() if AGENT + name in processors}
        read = {topic for each in agents.values() for topic in get_destinations(each)}
        inputs = tuple(sorted(find_transitive_closure(read, self._sources) - self._internal))
        is_global = isinstance(table, StoredTable) and table.is_global
        keys = (
            {} if is_global else {n: key for n, e in agents.items() if (key := self._find_key(e))}
        )
        types = {n: _get_key_type(agents[n]) for n, key in keys.items() if key == RECORD_KEY}
        fields = map_value_fields(table)
        kind = table.value_type or table.default if isinstance(table, StoredTable) else None
        classes, variants = (
            (earlier.classes, earlier.variants) if earlier else map_value_classes(kind)
        )
        aliases = {path: tuple(a for e in each for a in e.aliases) for path, each in fields.items()}
        return TableUsage(
            inputs,
            keys,
            {name: each for name, each in types.items() if each},
            _describe_retention(table),
            tuple(
                path
                for path, each in fields.items()
                if all(field.is_required and field.default is None for field in each)
            ),
            {path: names for path, names in aliases.items() if names},
            classes,
            variants,
            _get_model_namespace(kind),
            isinstance(table, StoredTable) and not _get_model_namespace(table.value_type),
            self._list_readers({n for n, e in agents.items() if is_onceflow_function(e.fun)}),
            self._inputs.describe(table),
            tuple(sorted(e for e in self._returned if any(e in key for key in keys.values()))),
        )

    def _list_readers(self, senders: set[str]) -> tuple[str, ...]:
        """Return the user's agents that read what these agents send."""
        topics = {topic for each, topic in self._sends if each.removeprefix(AGENT) in senders}
        return tuple(
            name
            for name, each in sorted(self._agents.items())
            if not is_onceflow_function(each.fun) and not topics.isdisjoint(get_destinations(each))
        )

    def _find_key(self, agent: Any) -> str:
        """Describe the key that decides the partition of an agent's records; "" without a topic."""
        code = agent.referenced_objects
        if code.grouping_keys and not is_onceflow_function(agent.fun):
            keys = {*code.grouping_keys}
        else:
            keys = {key for each in get_destinations(agent) for key in self._iter_keys(each, set())}
        return COMPUTED_KEY if "" in keys else " or ".join(sorted(keys))

    def _iter_keys(self, topic: str, seen: set[str]) -> Iterator[str]:
        if topic in self._grouped_by:
            yield self._grouped_by[topic]
        elif topic not in self._sources:
            yield RECORD_KEY
        elif topic not in seen:
            for source in self._sources[topic]:
                yield from self._iter_keys(source, seen | {topic})


def _get_model_namespace(kind: Any) -> str:
    """Return the namespace of a subclass of Faust's ``Record``; "" for anything else."""
    is_model = isinstance(kind, type) and issubclass(kind, Record)
    return get_faust_model_options(kind).namespace if is_model else ""


def _get_key_type(agent: Any) -> str:
    """Return the JSON type of the keys that an agent gets; "" if it is unknown."""
    channel = agent.input
    if (declared := getattr(channel, "key_type", None)) is not None:
        return get_json_type_name(declared)
    serializer = getattr(channel, "key_serializer", None) or agent.app.conf.key_serializer
    return "bytes" if serializer == "raw" else ""


def _describe_retention(table: StoredTable | WindowedAggregate) -> str:
    if not isinstance(table, StoredTable):
        grace_ms, expires_ms = table.spec.grace_ms, table.spec.expires_ms
    else:
        expires_s = getattr(table.window, "expires", None)
        grace_ms = getattr(table.grace, "grace_ms", None)
        expires_ms = None if expires_s is None else round(expires_s * 1000)
    if grace_ms is not None:
        return f"grace of {grace_ms} ms"
    return "unlimited" if expires_ms is None else f"expiry after {expires_ms} ms"
