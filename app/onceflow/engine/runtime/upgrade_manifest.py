"""Describes an application's tables and dataflow in the terms of `decisions.upgrade.manifest`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from inspect import isasyncgenfunction
from numbers import Number
from typing import TYPE_CHECKING, Any, Final

from faust.types import AgentT

from onceflow.columns.type_inspection import has_fields
from onceflow.decisions.joins.stream_join import JoinInterval
from onceflow.decisions.upgrade.manifest import TableDefinition
from onceflow.decisions.upgrade.standby_planning import Processor
from onceflow.engine.serde.json_codec import is_json
from onceflow.engine.stores.expiry import Clock
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.tables.aggregate import WindowedAggregate
from onceflow.engine.tables.join_table import JoinTable
from onceflow.engine.tables.timers import RestingTimers, Timers
from onceflow.engine.tables.versioned_table import VersionedTable
from onceflow.engine.topology.agent_inspection import reached_by, topic_names
from onceflow.engine.topology.dataflow_graph import is_ours
from onceflow.state.restore import KeyLayout

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.topology.dataflow_graph import Graph

_KINDS: Final = {
    KeyLayout.PLAIN: "table",
    KeyLayout.WINDOWED: "windows",
    KeyLayout.SETS: "set",
    KeyLayout.WINDOWED_SETS: "windowed set",
}

_FORMS: Final[tuple[tuple[type | tuple[type, ...], str], ...]] = (
    (str, "string"),
    (bytes, "bytes"),
    (Number, "number"),
    ((list, tuple, set, frozenset), "list"),
    (dict, "object"),
)


def definitions_of(context: Context, state: StateRegistry) -> dict[str, TableDefinition]:
    """Return the definitions of all tables and aggregates, by name."""
    owners = _owners(context, state)
    terms = {join.name: f"{join.how} by {join.by}" for join in context.joins}
    found: dict[str, TableDefinition] = {}
    for source in state.sources():
        name, owner = str(source.name), owners.get(source.name, "")
        if isinstance(source, WindowedAggregate):
            traits = _aggregate_traits(source)
        elif owner in terms and source.layout is KeyLayout.PLAIN:
            traits = {"kind": "join state", "join": terms[owner]}
        else:
            traits = {**_kind_traits(source, context), **_type_traits(source, context)}
        changelog = str(source.changelog_topic_name)
        found[name] = TableDefinition(changelog, source.partition_count, traits, owner)
    return found


def with_internal_tables(
    renamed: Mapping[str, str], context: Context, state: StateRegistry
) -> dict[str, str]:
    """Add to the setting ``renamed`` the internal tables that are named after its entries."""
    internal = {
        name: renamed[owner] + name.removeprefix(owner)
        for name, owner in _owners(context, state).items()
        if owner in renamed and name.startswith(owner)
    }
    return internal | {**renamed}


def _owners(context: Context, state: StateRegistry) -> dict[str, str]:
    """Return the join or table that each internal table belongs to."""
    owners = {name: join.name for join in context.joins for name in _named("table", join.parts)}
    indexes = ((table.key_index_table, table) for table in state.tables())
    return owners | {index.name: table.name for index, table in indexes if index is not None}


def _named(kind: str, nodes: Iterable[str]) -> frozenset[str]:
    """Return the names among nodes such as ``table:name`` that are of one kind."""
    prefix = f"{kind}:"
    return frozenset(node.removeprefix(prefix) for node in nodes if node.startswith(prefix))


def _topic_label(topic: str, context: Context) -> str:
    """Return a name for a topic that is the same in all versions."""
    return "an internal topic" if topic in context.repartition_topics else topic


def _kind_traits(table: StoredTable, context: Context) -> dict[str, str]:
    if isinstance(table, Timers):
        return {"kind": "wall-clock timers" if table.kind.clock is Clock.WALL else "timers"}
    if isinstance(table, VersionedTable):
        return {"kind": "versioned"}
    if (window_type := table.kind.window_type).name:
        return {"kind": window_type.name, **window_type.manifest_traits()}
    match table.grace:
        case JoinInterval(first_ms, last_ms) if isinstance(table, JoinTable):
            labels = [
                f"{_topic_label(topic, context)} ({'/'.join(played)})"
                for topic, played in table.sides.items()
            ]
            sides = ", ".join(sorted(labels))
            interval = f"{first_ms} to {last_ms} ms"
            return {"kind": "join buffer", "interval": interval, "inputs": sides}
        case _:
            traits = {"kind": _KINDS[table.layout]}
    if table.windows is not None:
        traits["window size"] = f"{round(table.windows.size_s * 1000)} ms"
        traits["window step"] = f"{round(table.windows.step_s * 1000)} ms"
    return traits


def _type_traits(table: StoredTable, context: Context) -> dict[str, str]:
    """Return what is declared about the keys and values. Changed fields of a class do not count."""
    if isinstance(table, RestingTimers | JoinTable):
        return {}
    followed = sorted(_topic_label(topic, context) for topic in table.followed)
    traits = {
        "key serializer": _serializer_name(table.key_serializer),
        "value serializer": _serializer_name(table.value_serializer),
        "key type": _form_of(table.key_type),
        "value type": _form_of(table.value_type or table.default),
        "source topics": ", ".join(followed) or "none",
    }
    return {name: trait for name, trait in traits.items() if trait}


def _serializer_name(serializer: Any) -> str:
    if is_json(serializer):
        return "json"
    return serializer if isinstance(serializer, str) else ""


def _form_of(declared: object) -> str:
    """Return the JSON form of a type's values, such as "number"; "" if it is not known."""
    if not isinstance(declared, type):
        return ""
    if has_fields(declared):
        return "object"
    return next((form for kinds, form in _FORMS if issubclass(declared, kinds)), "")


def _aggregate_traits(aggregate: WindowedAggregate) -> dict[str, str]:
    spec = aggregate.spec
    traits = {
        "key field": spec.key or "none",
        "value field": spec.value or "none",
        "aggregates": ", ".join(("count", *spec.numbers)),
    }
    if spec.gap_ms is not None:
        return {"kind": "session aggregate", "gap": f"{spec.gap_ms} ms", **traits}
    sizes = {"window size": f"{spec.size_ms} ms", "window step": f"{spec.step_ms} ms"}
    return {"kind": "aggregate", **sizes, **traits}


def processors_of(context: Context, state: StateRegistry, graph: Graph) -> list[Processor]:
    """Return the agents, callbacks and joins of an application."""
    owners = _owners(context, state)
    agents: Mapping[str, Any] = context.app.agents
    found = [_agent(name, agent, state, graph) for name, agent in agents.items()]
    found += _callbacks(state, graph)
    names = frozenset(str(source.name) for source in state.sources())
    for join in context.joins:
        used = (_named("table", join.parts) & names) | _named("table", (*join.left, *join.right))
        found.append(Processor(sends=_named("topic", join.parts), uses=used, driven_by=used))

    def with_parts(tables: frozenset[str]) -> frozenset[str]:
        whole = {owners.get(name, name) for name in tables}
        return tables | {name for name in names if owners.get(name) in whole}

    return [each._replace(uses=with_parts(each.uses)) for each in found]


def _agent(name: str, agent: Any, state: StateRegistry, graph: Graph) -> Processor:
    named, sources = graph.connections(agent), state.sources()
    reached = [] if is_ours(agent.fun) else graph.reached[name]
    used = {id(each) for each in (*named.tables, *(sources if reached is None else reached))}
    sends = frozenset(named.sends) | _topics_of(reached or ())
    has_sinks = bool(agent._sinks) or isasyncgenfunction(agent.fun)  # noqa: SLF001 - Faust has no other way
    return Processor(
        agent=name,
        reads=frozenset(named.reads),
        sends=sends,
        through=sends if agent.mentioned.has_derived_streams else frozenset(),
        uses=frozenset(
            str(source.name)
            for source in sources
            if id(source) in used or (isinstance(source, StoredTable) and source.follower == name)
        ),
        driven_by=frozenset(str(buffer.name) for buffer in agent.joining),
        has_output=reached is None or bool(sends) or has_sinks or agent.ahead is not None,
    )


def _callbacks(state: StateRegistry, graph: Graph) -> Iterator[Processor]:
    """Yield what tables and aggregates emit by themselves: results, and late records."""
    for source in state.sources():
        own, used, reached = frozenset({str(source.name)}), list[Any](), list[Any]()
        if isinstance(source, StoredTable) and not is_ours(source.callback_function):
            used = graph.used_by_callback(source)
            reached = reached_by(source.callback_function, state.sources()) or []
        sends = frozenset(graph.sent_by(source)) | _topics_of(reached)
        if used or sends:
            uses = own | {str(table.name) for table in used}
            yield Processor(sends=sends, uses=uses, driven_by=own)


def _topics_of(objects: Iterable[Any]) -> frozenset[str]:
    channels = (each.channel if isinstance(each, AgentT) else each for each in objects)
    return frozenset(name for channel in channels for name in topic_names(channel))
