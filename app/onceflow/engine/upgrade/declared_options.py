"""Describes the arguments that decide future results, but leave the stored state valid.

The plan of a deployment shows their changes, and nothing refuses one. No description may contain
a secret, or a value that differs between the workers of one deployment.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, cast

from faust.types import TopicT
from mode.utils.times import want_seconds

from onceflow.decisions.upgrade.table_manifest import FUNCTION
from onceflow.engine.context.component_registry import get_component_registry
from onceflow.engine.intake.topic_registry import TopicRegistry
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.timers import Timers
from onceflow.engine.topology.agent_inspection import get_destinations, get_topic_names
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.engine.topology.function_description import compute_fingerprint, describe_locator
from onceflow.engine.upgrade.manifest import get_json_type_name
from onceflow.engine.upgrade.table_inputs import find_window_time_source, map_event_times
from onceflow.public_names import get_public_name

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
    from onceflow.engine.topology.dataflow_graph import DataflowGraph

type _Options = dict[str, object]

_SETTINGS: Final = (
    *("on_error", "on_retries_exhausted", "order", "idle_after_ms", "clock_ahead_ms"),
    *("idempotency_keys", "schema_subjects"),
)
_FAUST_SETTINGS: Final = "key_serializer", "value_serializer", "consumer_auto_offset_reset"


def describe_options(
    context: WorkerContext, graph: DataflowGraph, tables: Iterable[StoredTable | WindowedAggregate]
) -> dict[str, dict[str, str]]:
    """Return the value of `ProgramDefinition.options`."""
    app: Any = context.app
    found: dict[str, _Options] = {"app": {e: getattr(context.settings, e) for e in _SETTINGS}}
    found["app"] |= {name: getattr(app.conf, name) for name in _FAUST_SETTINGS}
    found["app"]["timezone"] = str(app.conf.timezone)
    for name, agent in app.agents.items():
        options = _describe_input(context, agent) | _describe_agent(context, agent)
        if name in graph.groupings:
            options["key"] = _get_field_or_function(graph.groupings[name][0])
        found[f"agent {name}"] = options
        for sink in (*agent.participants, *agent.outbox_sinks):
            found[f"sink {sink.name}"] = _describe_sink(sink)
    for table in tables:
        own = _describe_table(table) if isinstance(table, StoredTable) else _describe_outputs(table)
        own["per_partition"] = table.per_partition
        if table.can_have_late_records or table.late:
            is_default = table.late and table.late == context.default_late_topic
            own["late"] = "default" if is_default else table.late
        found[f"table {table.name}"] = own
    for join in context.topology.joins:
        found[f"join {join.name}"] = {"left": join.left, "right": join.right, "how": join.how}
    return {
        subject: {name: _format(value) for name, value in options.items()}
        for subject, options in found.items()
    }


def _format(value: object) -> str:
    match value:
        case None | [] | ():
            return "none"
        case float() | timedelta():
            return f"{want_seconds(value):.15g}"
        case str() | int():
            return str(value)
        case Mapping():
            items = cast("Mapping[object, object]", value).items()
            return _format(sorted(f"{key}: {_format(each)}" for key, each in items))
        case list() | tuple():
            return ", ".join(map(_format, cast("Iterable[object]", value)))
        case _:
            return _format_object(value)


def _format_object(value: object) -> str:
    """Name a built-in, or fingerprint a function. The user's classes may be renamed freely."""
    if isinstance(value, type):
        return get_public_name(value) if value.__module__ == "builtins" else "a class"
    if not callable(value):
        return get_public_name(type(value))
    is_built_in = type(value) is type(len)
    return value.__name__ if is_built_in else FUNCTION + compute_fingerprint(value)


def _get_field_or_function(locator: Any) -> object:
    return locator and (describe_locator(locator).field or locator)


def _describe_codecs(topic: Any) -> _Options:
    conf = topic.app.conf
    return {
        "key_type": get_json_type_name(topic.key_type) or None,
        "value_type": get_json_type_name(topic.value_type) or None,
        "key_serializer": topic.key_serializer or conf.key_serializer,
        "value_serializer": topic.value_serializer or conf.value_serializer,
    }


def _describe_input(context: WorkerContext, agent: Any) -> _Options:
    source, topics = agent.input, get_destinations(agent)
    if not topics:
        return {}
    if source.pattern:
        topics = [each for each in topics if each in context.topology.patterns]
    timeouts = filter(None, map(context.topology.idle_timeouts.get, topics))
    times = [each for topic in topics for each in map_event_times(agent.app, topic).values()]
    selection = source.selection and source.selection.description
    return {
        **_describe_codecs(source),
        "allow_empty": bool(source.schema.allow_empty),
        "select": selection
        and FUNCTION + (selection.body and selection.body + selection.constants),
        "event time": sorted({*map(str, times)}),
        "time": sorted({*map(_format, _iter_time_functions(agent.app, topics))}),
        "idle_after": sorted({each.idle_after_ms / 1000 for each in timeouts}),
    }


def _iter_time_functions(app: Any, topics: Iterable[str]) -> Iterator[object]:
    extractors = get_component_registry(app)[TopicRegistry].time_extractors
    for shared in filter(None, map(extractors.get, topics)):
        for each in getattr(shared, "by_selection", {None: shared}).values():
            if not describe_locator(each.source.locator).field:
                yield each.source.locator


def _describe_agent(context: WorkerContext, agent: Any) -> _Options:
    if is_onceflow_function(agent.fun):
        return {"order": agent.declared_order}
    sinks = agent._sinks  # noqa: SLF001 - Faust has no other way
    outputs = {
        name: [*_describe_codecs(each).values()]
        for each in (*agent.referenced_objects.objects, *sinks)
        if isinstance(each, TopicT) and not each.pattern
        for name in get_topic_names(each)
        if name not in context.topology.repartition_topics
    }
    return {
        "body": agent.fun,
        "on_error": agent.policy,
        "order": agent.declared_order,
        "after": sorted(str(getattr(each, "name", each)) for each in agent.after),
        "wait": agent.wait_s,
        "ahead": agent.ahead and agent.ahead.function,
        "in_order": agent.in_order,
        "concurrency": agent.concurrency or 1,
        "sink": [each for each in sinks if inspect.isroutine(each)],
        "output topics": outputs,
    }


def _describe_sink(sink: Any) -> _Options:
    options: _Options = {**sink._row_options}  # noqa: SLF001 - not for custom sinks
    if (fields := getattr(options.get("schema"), "names", None)) is not None:
        options["schema"] = [
            *zip(fields, map(str, cast("Any", options["schema"]).types), strict=True)
        ]
    return {"target": sink.label, "on_error": getattr(sink, "on_error", None), **options}


def _describe_table(table: StoredTable) -> _Options:
    found: _Options = {"is_global": table.is_global, **table.result_options}
    if not table.is_internal:
        found["default"] = table.default
        found["callback"] = table.callback_function
        found["relative_to"] = _get_field_or_function(find_window_time_source(table))
    if isinstance(table, Timers) and not table.is_internal:
        found["grace"] = table.callback_delay_ms / 1000
    return found


def _describe_outputs(aggregate: WindowedAggregate) -> _Options:
    outputs = [each for _, each in sorted(aggregate.outputs.items())]
    return {
        "aggregates": aggregate.spec.aggregates,
        "output": {str(each.emit): get_topic_names(each.topic) for each in outputs},
        "keys": [_name_if_default(each.keys) for each in outputs],
        "values": [_name_if_default(each.values) for each in outputs],
    }


def _name_if_default(function: Any) -> object:
    """Keep a new release of onceflow from looking like a change of the program."""
    return (
        "default" if str(getattr(function, "__module__", "")).startswith("onceflow.") else function
    )
