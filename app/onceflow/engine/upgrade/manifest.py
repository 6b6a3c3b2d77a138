"""Describes an application's tables and dataflow for planning a blue/green upgrade.

The two application versions compare these descriptions. The types are defined in
`decisions.upgrade.table_manifest`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from inspect import isasyncgenfunction
from numbers import Number
from typing import TYPE_CHECKING, Any, Final, get_origin

from onceflow.decisions.dataflow import AGENT, CALLBACK, Access
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.decisions.upgrade.standby_planning import DataflowProcessor
from onceflow.decisions.upgrade.table_manifest import (
    TIMESTAMP_FIELD,
    Manifest,
    TableDefinition,
    TtlDefinition,
)
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ExpiryTimeSource
from onceflow.engine.tables.stream_join_table import StreamJoinBufferTable
from onceflow.engine.tables.timers import DormantTimers, Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.code_hints import may_call
from onceflow.ids import PENDING_AGENT_SUFFIX
from onceflow.serialization.libraries.instance_state import ClassFieldDescription
from onceflow.serialization.libraries.type_annotations import get_union_alternatives
from onceflow.serialization.models.type_inspection import has_fields, is_named_tuple
from onceflow.serialization.tables.field_paths import map_field_paths
from onceflow.serialization.topics.json_codec import is_json_serializer
from onceflow.state.restore import StoreKeyLayout

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

_KINDS: Final = {
    StoreKeyLayout.PLAIN: "table",
    StoreKeyLayout.WINDOWED: "windows",
    StoreKeyLayout.SETS: "set",
    StoreKeyLayout.WINDOWED_SETS: "windowed set",
}

_FORMS: Final[tuple[tuple[type | tuple[type, ...], str], ...]] = (
    (str, "string"),
    (bytes, "bytes"),
    (Number, "number"),
    ((list, tuple, set, frozenset), "list"),
    (dict, "object"),
)


def build_table_definitions(
    context: WorkerContext, state: StatefulOperatorRegistry
) -> dict[str, TableDefinition]:
    """Return the definitions of all tables and aggregates, by name."""
    owners = _map_table_owners(context, state)
    terms = {join.name: f"{join.how} by {join.by}" for join in context.topology.joins}
    found: dict[str, TableDefinition] = {}
    for source in state.list_state_sources():
        name, owner = str(source.name), owners.get(source.name, "")
        if isinstance(source, WindowedAggregate):
            traits = _describe_aggregate(source)
        elif owner in terms and source.layout is StoreKeyLayout.PLAIN:
            traits = {"kind": "join state", "join": terms[owner]}
        else:
            traits = {
                **_describe_table_kind(source, context),
                **_describe_table_types(source, context),
            }
        changelog = str(source.changelog_topic_name)
        fields = {
            path: "" if others else get_json_type_name(first.annotation)
            for path, (first, *others) in map_value_fields(source).items()
        }
        key_type = source.key_type if isinstance(source, StoredTable) else None
        key_fields = () if is_named_tuple(key_type) else tuple(map_field_paths(key_type))
        found[name] = TableDefinition(
            changelog,
            source.partition_count,
            traits,
            owner,
            _describe_ttl(source),
            fields,
            key_fields,
        )
    return found


def map_value_fields(source: object) -> dict[str, list[ClassFieldDescription]]:
    """Return the fields of a table's values, by their paths."""
    return (
        map_field_paths(source.value_type or source.default)
        if isinstance(source, StoredTable)
        else {}
    )


def _describe_ttl(source: object) -> TtlDefinition | None:
    if not isinstance(source, StoredTable) or source.kind.ttl_ms is None:
        return None
    return TtlDefinition(source.kind.ttl_ms, not source.follows_clock, source.closes_windows())


def expand_renames(
    renamed: Mapping[str, str], context: WorkerContext, state: StatefulOperatorRegistry
) -> dict[str, str]:
    """Return ``renamed`` plus entries for the internal tables of renamed tables and joins.

    ``renamed`` maps new names to old names. An internal table is named after its table or join, so
    it is renamed too.
    """
    internal = {
        name: renamed[owner] + name.removeprefix(owner)
        for name, owner in _map_table_owners(context, state).items()
        if owner in renamed and name.startswith(owner)
    }
    return internal | {**renamed}


def match_join_table_names(
    own: Manifest, other: Manifest, app_ids: Collection[str]
) -> dict[str, str]:
    """Map the names of internal join tables to their names in the other application version.

    A join table's name is generated, and may contain the application id. The same table can
    therefore have a different name in each version. Two names are paired if they are equal
    once the ``app_ids`` are removed.
    """

    def strip_app_ids(name: str) -> str:
        for app_id in sorted(app_ids, key=len, reverse=True):
            name = name.replace(f"{app_id}-", "")
        return name

    theirs = {strip_app_ids(name): name for name, table in other.tables.items() if table.owner}
    return {
        name: theirs[strip_app_ids(name)]
        for name, table in own.tables.items()
        if table.owner and name not in other.tables and strip_app_ids(name) in theirs
    }


def _map_table_owners(context: WorkerContext, state: StatefulOperatorRegistry) -> dict[str, str]:
    """Map each internal table to the join or table that owns it."""
    owners = {
        name: join.name
        for join in context.topology.joins
        for name in _filter_names_by_kind("table", join.parts)
    }
    indexes = ((table.key_index_table, table) for table in state.list_tables())
    return owners | {index.name: table.name for index, table in indexes if index is not None}


def _filter_names_by_kind(kind: str, nodes: Iterable[str]) -> frozenset[str]:
    """Select the ``kind:name`` strings of the given kind, and return their ``name`` parts."""
    prefix = f"{kind}:"
    return frozenset(node.removeprefix(prefix) for node in nodes if node.startswith(prefix))


def _get_topic_label(topic: str, context: WorkerContext) -> str:
    """Return a label for ``topic`` that is the same in every application version.

    The label is normally the topic's name. Repartition topics are named differently in each
    version, so they all get the label "an internal topic".
    """
    return "an internal topic" if topic in context.topology.repartition_topics else topic


def _describe_table_kind(table: StoredTable, context: WorkerContext) -> dict[str, str]:
    if isinstance(table, Timers):
        return {
            "kind": "wall-clock timers"
            if table.kind.time_source is ExpiryTimeSource.WALL
            else "timers"
        }
    if isinstance(table, VersionedTable):
        return {"kind": "versioned"}
    if (window_type := table.kind.window_type).name:
        return {"kind": window_type.name, **window_type.manifest_traits()}
    match table.grace:
        case JoinInterval(first_ms, last_ms) if isinstance(table, StreamJoinBufferTable):
            labels = [
                f"{_get_topic_label(topic, context)} ({'/'.join(played)})"
                for topic, played in table.sides.items()
            ]
            sides = ", ".join(sorted(labels))
            interval = f"{first_ms} to {last_ms} ms"
            return {"kind": "join buffer", "interval": interval, "inputs": sides}
        case _:
            traits = {"kind": _KINDS[table.layout]}
    if table.windows is not None:
        traits["window size"], traits["window step"] = table.windows.grid.describe()
    return traits


def _describe_table_types(table: StoredTable, context: WorkerContext) -> dict[str, str]:
    """Describe a table's key and value types, serializers and source topics.

    If a type is a class, its fields are not described.
    """
    if isinstance(table, DormantTimers | StreamJoinBufferTable):
        return {}
    followed = sorted(_get_topic_label(topic, context) for topic in table.materialized_topics)
    traits = {
        "key serializer": _serializer_name(table.key_serializer),
        "value serializer": _serializer_name(table.value_serializer),
        "key type": get_json_type_name(table.key_type),
        "value type": get_json_type_name(table.value_type or table.default),
        "source topics": ", ".join(followed) or "none",
    }
    return {name: trait for name, trait in traits.items() if trait}


def _serializer_name(serializer: Any) -> str:
    if is_json_serializer(serializer):
        return "json"
    return serializer if isinstance(serializer, str) else ""


def get_json_type_name(declared: object) -> str:
    """Return the JSON type of a Python type, such as "number"; "" if it is unknown.

    A union has a type if all its members agree, apart from None.
    """
    members = [each for each in get_union_alternatives(declared) if each is not type(None)]
    names = {_get_class_form(get_origin(each) or each) for each in members}
    return names.pop() if len(names) == 1 else ""


def _get_class_form(declared: object) -> str:
    if not isinstance(declared, type):
        return ""
    if has_fields(declared):
        return "object"
    return next((form for kinds, form in _FORMS if issubclass(declared, kinds)), "")


def _describe_aggregate(aggregate: WindowedAggregate) -> dict[str, str]:
    spec = aggregate.spec
    traits = {
        "key field": spec.key or "none",
        "value field": spec.value or "none",
        TIMESTAMP_FIELD: spec.timestamp,
        "aggregates": ", ".join(("count", *spec.numbers)),
    }
    if spec.gap_ms is not None:
        return {"kind": "session aggregate", "gap": f"{spec.gap_ms} ms", **traits}
    size, step = spec.grid.describe()
    return {"kind": "aggregate", "window size": size, "window step": step, **traits}


def build_dataflow_processors(
    context: WorkerContext, state: StatefulOperatorRegistry, graph: DataflowGraph
) -> list[DataflowProcessor]:
    """Describe the topics and tables that each agent, callback and join of the app uses."""
    owners = _map_table_owners(context, state)
    agents: Mapping[str, Any] = context.app.agents
    found = [_build_agent_processor(name, agent, state, graph) for name, agent in agents.items()]
    found += _build_callback_processors(state, graph)
    names = frozenset(str(source.name) for source in state.list_state_sources())
    for join in context.topology.joins:
        used = (_filter_names_by_kind("table", join.parts) & names) | _filter_names_by_kind(
            "table", (*join.left, *join.right)
        )
        found.append(
            DataflowProcessor(
                sends=_filter_names_by_kind("topic", join.parts), uses=used, driven_by=used
            )
        )

    def add_sibling_tables(tables: frozenset[str]) -> frozenset[str]:
        whole = {owners.get(name, name) for name in tables}
        return tables | {name for name in names if owners.get(name) in whole}

    return [each._replace(uses=add_sibling_tables(each.uses)) for each in found]


def _build_agent_processor(
    name: str, agent: Any, state: StatefulOperatorRegistry, graph: DataflowGraph
) -> DataflowProcessor:
    flow, reads = graph.flow, frozenset(get_topic_names(agent.channel))
    sends = flow.get_targets(AGENT + name, Access.SENDS) - reads
    ordered = agent.app.agents.get(name.removesuffix(PENDING_AGENT_SUFFIX), agent)
    if ordered is not agent and ordered.key_order is not None:
        # This agent copies the input of a key-ordered agent, which has no other source.
        sends |= frozenset(get_topic_names(ordered.channel))
    followed = {table.name for table in state.list_tables() if table.follower == name}
    has_sinks = bool(agent._sinks) or isasyncgenfunction(agent.fun)  # noqa: SLF001 - Faust has no other way
    return DataflowProcessor(
        agent=name,
        reads=reads,
        sends=sends,
        through=flow.get_targets(AGENT + name, Access.READS) - reads,
        uses=flow.get_targets(AGENT + name, Access.USES) | followed,
        driven_by=frozenset(str(table.name) for table in agent.hidden_tables),
        has_output=bool(sends)
        or has_sinks
        or agent.ahead is not None
        or may_call(agent.fun, "send", "forward", "echo"),
    )


def _build_callback_processors(
    state: StatefulOperatorRegistry, graph: DataflowGraph
) -> Iterator[DataflowProcessor]:
    """Yield a `DataflowProcessor` for each table or aggregate that acts without an agent.

    A table or aggregate acts without an agent in two cases:

    - It sends window results or late records to a topic.
    - Its callback sends records or uses tables.
    """
    for source in state.list_state_sources():
        own, callback = frozenset({str(source.name)}), CALLBACK + source.name
        used = graph.flow.get_targets(callback, Access.USES)
        sends = graph.flow.get_targets(callback, Access.SENDS).union(
            graph.get_output_topics(source)
        )
        if used or sends:
            yield DataflowProcessor(sends=sends, uses=own | used, driven_by=own)
