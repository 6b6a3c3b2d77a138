"""Finds the parts of a program that a kept behaviour can harm, from its declarations and code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, cast

from onceflow.decisions.compatibility import Exposure, KeptBehavior
from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.order.order_plan import OrderPlan, RecordOrder
from onceflow.engine.failures.failure_options import resolve_failure_options
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.topology_description import predict_order
from onceflow.engine.serde.value_codec import find_ignoring_behavior
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.code_hints import find_names, may_call
from onceflow.engine.topology.expected_edges import is_onceflow_function
from onceflow.serialization.libraries.pydantic_adapter import is_pydantic_type
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.models.type_inspection import (
    collect_nested_types,
    has_fields,
    is_faust_model,
)
from onceflow.serialization.topics.older_records import list_reading_differences

_THREADS_MIN: Final = 5
"""The size of Python's default thread pool on a machine with one CPU."""

_REQUEST_NAMES: Final = frozenset(
    {"http_client", "raise_for_status", "request", "post", "urlopen", "create", "retry_after"}
)
"""Names that show that code calls a service. The clients of language models have ``create``."""

_LIBRARIES: Final = frozenset({"faust", "msgspec", "onceflow", "pydantic", "pydantic_settings"})
_PLAIN_KEYS: Final = (None, str, bytes)
_SCALARS: Final = (str, bytes, int, float, bool)


class ProgramParts:
    """The agents, tables, topics and classes that the user has declared."""

    def __init__(self, runtime: EngineComponents) -> None:
        self.runtime, self.context = runtime, runtime.context
        agents = cast("Mapping[str, Any]", runtime.app.agents)
        self.agents = {n: e for n, e in agents.items() if not is_onceflow_function(e.fun)}
        self.tables: list[Any] = runtime.state_registry.list_tables()
        self.topics = cast("Mapping[str, Any]", runtime.context.described)
        self.inputs = {name for each in agents.values() for name in get_topic_names(each.channel)}
        self.outputs = runtime.graph.get_all_output_topics()

    @cached_property
    def classes(self) -> list[Any]:
        """The classes with fields that are declared as types, or visible in an agent's module."""
        owners = *self.tables, *self.topics.values()
        kinds = [kind for each in owners for kind in (each.key_type, each.value_type)]
        for agent in self.agents.values():
            visible = getattr(agent.fun, "__globals__", {}).values()
            kinds += [each for each in visible if _is_own_class(each)]
        parts = {id(each): each for kind in kinds for each in _list_parts(kind)}.values()
        return [each for each in parts if _is_own_class(each)]

    def name_agents(self, is_exposed: Callable[[Any], object]) -> list[str]:
        return [f"agent {name}" for name, each in self.agents.items() if is_exposed(each)]

    def name_tables(self, is_exposed: Callable[[Any], object]) -> list[str]:
        return [f"table {each.name}" for each in self.tables if is_exposed(each)]

    def name_topics(self, names: Iterable[str], is_exposed: Callable[[Any], object]) -> list[str]:
        """``is_exposed`` gets None for a topic that the program uses only by its name."""
        return [f"topic {name}" for name in sorted(names) if is_exposed(self.topics.get(name))]

    def name_classes(self, is_exposed: Callable[[Any], object]) -> list[str]:
        return [f"class {each.__name__}" for each in self.classes if is_exposed(each)]

    def plan_order(self, *kept: KeptBehavior) -> OrderPlan:
        """Return the order of records if the application kept only these behaviours."""
        compatibility = self.context.compatibility
        actual, compatibility.kept = compatibility.kept, frozenset(kept)
        try:
            return predict_order(self.runtime)
        finally:
            compatibility.kept = actual


def _is_own_class(kind: Any) -> bool:
    """Return whether a class has fields, and is not just imported, as a base class is."""
    is_own = isinstance(kind, type) and kind.__module__.partition(".")[0] not in _LIBRARIES
    return is_own and has_fields(kind)


def _list_parts(kind: Any) -> list[Any]:
    """Return a type and those inside it; none if it has annotations that cannot be evaluated."""
    with suppress(NameError, TypeError, AttributeError):
        return collect_nested_types(kind, lambda _: False)
    return []


def _get_value_type(topic: Any) -> Any:
    return getattr(topic, "value_type", None)


def _has_floats(kind: Any) -> bool:
    return any(each is float or each is Any for each in _list_parts(kind))


def _is_encoded(topic: Any) -> bool:
    is_raw = getattr(topic, "value_serializer", None) == "raw"
    return not is_raw and _get_value_type(topic) not in (str, bytes)


def _has_construction_code(kind: Any) -> bool:
    hooks = "__post_init__", "__attrs_post_init__"
    return any(
        is_pydantic_type(each)
        or any(hasattr(each, name) for name in hooks)
        or any(field.has_converter for field in get_adapter(each).get_fields(each))
        for each in _list_parts(kind)
        if has_fields(each)
    )


def _has_typed_key(topic: Any) -> bool:
    return getattr(topic, "key_type", None) not in _PLAIN_KEYS


def _may_quote_keys(topic: Any) -> bool:
    return _has_typed_key(topic) and topic.key_type not in _SCALARS and not topic.key_serializer


def _find_floats_in_untyped_outputs(program: ProgramParts) -> list[str]:
    if not any(map(_has_floats, program.classes)):
        return []
    return program.name_topics(
        program.outputs,
        lambda each: (
            _is_encoded(each)
            and (
                (kind := _get_value_type(each)) is None
                or (is_pydantic_type(kind) and any(part is Any for part in _list_parts(kind)))
            )
        ),
    )


def _find_converted_inputs(program: ProgramParts) -> list[str]:
    skipped = KeptBehavior.CONVERTERS_SKIPPED
    return program.name_topics(
        program.inputs, lambda each: skipped in list_reading_differences(_get_value_type(each))
    )


def _find_pydantic_rows(program: ProgramParts) -> list[str]:
    agents = cast("Mapping[str, Any]", program.runtime.app.agents)
    has_sinks = any(each.participants or each.outbox_sinks for each in agents.values())
    return program.name_classes(is_pydantic_type) if has_sinks else []


def _find_forwarders(program: ProgramParts) -> list[str]:
    return program.name_agents(
        lambda each: (
            may_call(each.fun, "echo", "forward")
            or len(each.sink_ids) > len(each.participants) + len(each.outbox_sinks)
        )
    )


def _find_defaults_with_get(program: ProgramParts) -> list[str]:
    flow = program.runtime.graph.flow
    getters = [name for name, each in program.agents.items() if may_call(each.fun, "get")]
    used = {table for name in getters for table in flow.get_targets(AGENT + name, Access.USES)}
    return program.name_tables(lambda each: each.default is not None and each.name in used)


def _find_untimed_loops(program: ProgramParts) -> list[str]:
    graph, topology = program.runtime.graph, program.context.topology
    loops = (program.inputs & program.outputs).difference(
        graph.flow.sources, graph.flow.feedback_topics, topology.repartition_topics
    )
    return program.name_topics(loops, lambda _: topology.has_event_time)


def _find_undeclared_edges(program: ProgramParts) -> list[str]:
    has_clock = any(each.follows_clock for each in program.tables)
    is_possible = has_clock and len(program.inputs) > 1
    return program.name_agents(lambda each: is_possible and each.uses is None)


def _find_event_time(program: ProgramParts) -> list[str]:
    sources = program.runtime.state_registry.list_state_sources()
    ordered = program.name_agents(lambda each: each.order is RecordOrder.TIME)
    return [f"table {each.name}" for each in sources if each.follows_clock] + ordered


def _find_reordered_topics(behavior: KeptBehavior, program: ProgramParts) -> list[str]:
    """Return the topics that are merged, sorted or awaited differently with ``behavior``."""

    def describe(plan: OrderPlan) -> Iterator[tuple[str, object]]:
        yield from ((topic, frozenset(merge)) for topic, merge in plan.merges.items())
        yield from ((topic, "sorted") for topic in plan.sorted_topics)
        yield from ((topic, "awaited") for topic in plan.graph.sources)

    changed = {*describe(program.plan_order(behavior))} ^ {*describe(program.plan_order())}
    return program.name_topics({topic for topic, _ in changed}, lambda _: True)


def _is_retried(program: ProgramParts, agent: Any) -> bool:
    options = resolve_failure_options(program.context.settings, agent.policy, agent.retries_max)
    return options.retries_max != 0


def _find_retries_in_merges(program: ProgramParts) -> list[str]:
    plan = predict_order(program.runtime)
    merges = [plan.merges[topic] for topic in plan.merged_topics]
    merged = {e.agent for each in merges if not plan.list_time_ordered_agents(each) for e in each}
    return program.name_agents(lambda each: each.name in merged and _is_retried(program, each))


def _find_calls_in_threads(program: ProgramParts) -> list[str]:
    def count_threads(agent: Any) -> int:
        function = agent.fun if agent.ahead is None else agent.ahead.function
        has_threads = may_call(function, "to_thread", "run_in_executor")
        return agent.concurrent_calls_max if has_threads else 0

    is_exceeded = sum(map(count_threads, program.agents.values())) > _THREADS_MIN
    return program.name_agents(count_threads) if is_exceeded else []


def _find_unpaced_retries(program: ProgramParts) -> list[str]:
    return program.name_agents(
        lambda each: (
            program.runtime.compatibility.ignores_retry_after(each)
            and _is_retried(program, each)
            and (each.ahead is not None or find_names(each.fun) & _REQUEST_NAMES)
        )
    )


def _find_keeping_agents(behavior: KeptBehavior, program: ProgramParts) -> list[str]:
    choices = program.runtime.compatibility.agent_choices
    return program.name_agents(lambda each: choices.get((behavior, each.name)))


def _find_ignored_types(behavior: KeptBehavior, program: ProgramParts) -> list[str]:
    return program.name_tables(lambda each: find_ignoring_behavior(each) is behavior)


FINDERS: Final[Mapping[Exposure, Callable[[ProgramParts], list[str]]]] = {
    Exposure.CONSTRUCTED_ENTRIES: lambda program: program.name_tables(
        lambda each: _has_construction_code(each.value_type)
    ),
    Exposure.IGNORED_VALUE_TYPES: partial(_find_ignored_types, KeptBehavior.VALUE_TYPES_IGNORED),
    Exposure.IGNORED_VALUE_CLASSES: partial(
        _find_ignored_types, KeptBehavior.VALUE_CLASSES_IGNORED
    ),
    Exposure.FLOATS_IN_UNTYPED_OUTPUTS: _find_floats_in_untyped_outputs,
    Exposure.FLOATS_IN_TYPED_OUTPUTS: lambda program: program.name_topics(
        program.outputs - program.inputs, lambda each: _has_floats(_get_value_type(each))
    ),
    Exposure.ENCODED_OUTPUTS: lambda program: program.name_topics(program.outputs, _is_encoded),
    Exposure.CONVERTED_INPUTS: _find_converted_inputs,
    Exposure.PYDANTIC_DATACLASSES: lambda program: program.name_classes(
        lambda each: KeptBehavior.PLAIN_PYDANTIC_DATACLASSES in list_reading_differences(each)
    ),
    Exposure.PRIVATE_KEY_FIELDS: lambda program: program.name_classes(
        lambda each: program.tables and get_adapter(each).private_key_fields
    ),
    Exposure.PYDANTIC_ROWS: _find_pydantic_rows,
    Exposure.LOCAL_TIMES: lambda program: [
        f"topic {name}"
        for name, each in program.runtime.topic_registry.time_extractors.items()
        if each.source.zone != "UTC"
    ],
    Exposure.TYPED_KEYS: lambda program: program.name_topics(program.outputs, _may_quote_keys),
    Exposure.REGROUPED_TYPED_KEYS: lambda program: program.name_agents(
        lambda each: may_call(each.fun, "group_by") and _has_typed_key(each.channel)
    ),
    Exposure.FORWARDED_RECORDS: _find_forwarders,
    Exposure.DEFAULTS_WITH_GET: _find_defaults_with_get,
    Exposure.UNTYPED_ENTRIES: lambda program: program.name_tables(
        lambda each: (
            each.is_faust_kind
            and (
                is_faust_model(each.value_type) or not (each.value_type or each.default in _SCALARS)
            )
        )
    ),
    Exposure.FAUST_WINDOWS: lambda program: program.name_tables(
        lambda each: each.is_faust_kind and each.windows is not None
    ),
    Exposure.UNTIMED_LOOPS: _find_untimed_loops,
    Exposure.UNDECLARED_EDGES: _find_undeclared_edges,
    Exposure.SHARED_REPARTITION_NAMES: lambda program: program.name_agents(
        lambda each: may_call(each.fun, "group_by") and not program.context.has_id_in_stream_topics
    ),
    Exposure.UNORDERED_INPUTS: partial(_find_reordered_topics, KeptBehavior.ARRIVAL_ORDER),
    Exposure.DEDUPLICATED_TOMBSTONES: partial(
        _find_keeping_agents, KeptBehavior.TOMBSTONES_DEDUPLICATED
    ),
    Exposure.SEPARATE_PRODUCER: lambda program: (
        ["broker_producer"] if program.runtime.clients.unchecked_brokers else []
    ),
    Exposure.CALLS_IN_THREADS: _find_calls_in_threads,
    Exposure.RETRIES_IN_MERGES: _find_retries_in_merges,
    Exposure.UNAWAITED_SENDERS: partial(_find_reordered_topics, KeptBehavior.SENDERS_NOT_AWAITED),
    Exposure.CALLBACK_ROWS: lambda program: program.name_tables(lambda each: each.rows is not None),
    Exposure.UNPACED_RETRIES: _find_unpaced_retries,
    Exposure.EVENT_TIME: _find_event_time,
    Exposure.IGNORED_KEY_ORDER: partial(_find_keeping_agents, KeptBehavior.KEY_ORDER_IGNORED),
    Exposure.MERGED_FAUST_AGENTS: partial(_find_reordered_topics, KeptBehavior.FAUST_APPS_MERGED),
}
"""For each exposure, the function that names the exposed parts, such as "agent shop.book"."""
