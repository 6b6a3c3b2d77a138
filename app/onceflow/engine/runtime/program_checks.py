"""The diagnostics that need no record. Every worker start and ``onceflow check`` run them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, STANDALONE_ROLE
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_role
from onceflow.engine.runtime.unread_records import has_unprocessed_records
from onceflow.engine.stores.key_mismatch_warnings import report_partition_counts
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.topology.agent_inspection import (
    find_objects_named_by,
    get_topic_names,
    unwrap_table,
)
from onceflow.engine.topology.code_hints import find_names
from onceflow.engine.upgrade.pending_marks import map_pending_topics
from onceflow.errors import ConfigError
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.output_name_suffix import add_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents


def check_declarations(components: EngineComponents) -> None:
    """Report the mistakes in the application's declarations."""
    context = components.context
    context.diagnostics.warn_of_unknown_ignored_names()
    for check in context.declaration_checks:
        check()
    _check_late_topic_is_no_output(components)
    for table in components.state_registry.list_tables():
        if (
            table.closes_windows()
            and table.kind.time_source is None
            and table.callback == "on_window_close"
        ):
            context.diagnostics.report(
                DiagnosticKind.CALLBACK_NEVER_CALLED,
                table=table.name,
                meaning="on_window_close is never called, because no window of the table closes",
            )
        elif table.windows is not None and table.kind.time_source is None:
            _report_unclosed_windows(context.diagnostics, table.name)
    for source in components.state_registry.list_state_sources():
        if isinstance(source, WindowedAggregate):
            spec = source.spec
            if spec.grace_ms is None and spec.expires_ms is None:
                _report_unclosed_windows(context.diagnostics, source.name)


def _check_late_topic_is_no_output(components: EngineComponents) -> None:
    """Refuse to mix late records into an output that happens to have the default topic's name."""
    context, name = components.context, components.context.default_late_topic
    if name is None or name in context.topology.late_topics:
        return
    if any(
        e.access is Access.SENDS and e.target == name for e in components.graph.expected.origins
    ):
        raise ConfigError(
            f"The application sends to {name}, which is also its default topic for late records. "
            "No records were processed. Give each windowed table, aggregate and join another topic "
            f"with late=, or pass late={name!r} to share it. See "
            "'onceflow docs event-time#late-records'."
        )


def _report_unclosed_windows(diagnostics: DiagnosticReporter, name: str) -> None:
    diagnostics.report(
        DiagnosticKind.WINDOWS_NEVER_CLOSE,
        table=name,
        meaning="the windows have neither grace= nor expires=, so no result is ever final, and "
        "the state grows without limit",
    )


def check_partition_counts(components: EngineComponents) -> None:
    """Report the agents that name a table with another partition count than their input.

    The topics must have been described. What the code does not show for certain, such as a table
    that may only be queried with ``lookup()``, or that a helper may use only for other agents, is
    left to `StoredTable.on_first_read`.
    """
    graph = components.graph
    earlier = components.context.topology.earlier_counts
    stored = components.state_registry.list_tables()
    tables = {e.name: e for e in stored if not (e.is_replicated or e.is_internal)}
    agents: Mapping[str, Any] = components.app.agents
    for name, agent in agents.items():
        if AGENT + name not in graph.expected.declarations:
            continue
        objects = {id(unwrap_table(each)) for each in find_objects_named_by(agent.fun)}
        named = {each.name for each in stored if id(each) in objects}
        declared = None if agent.ahead else graph.expected.declarations[AGENT + name]
        used = tables.keys() & named.union(declared or ())
        counts = _predict_input_counts(components, agent) if used else {}
        for table in [tables[each] for each in sorted(used) if counts]:
            own = table.partition_count
            # A growth is left to `partition_growth`.
            known = {*counts.values(), *(n for each in counts for n in earlier.get(each, ()))}
            if own not in known and not find_names(agent.fun) & {"lookup", "stream"}:
                report_partition_counts(
                    components.context.diagnostics, table.name, own, *min(counts.items())
                )


def _predict_input_counts(components: EngineComponents, agent: Any) -> dict[str, int]:
    """Return the counts of the topics whose records reach an agent's loop, if they are known."""
    creator, code = components.topic_creator, agent.referenced_objects
    topics: dict[str, int | None] = dict.fromkeys(get_topic_names(agent.channel))
    if components.graph.may_repartition(agent.name):
        is_unknown = code.has_unknown_groups or code.may_feed_others
        topics = {} if is_unknown else components.graph.predict_group_by_topics(agent)
    if components.inbox.is_running and topics.keys() - creator.partition_counts.keys():
        return {}  # The worker checks again when it subscribes to them.
    return {name: count or creator.predict_partition_count(name) for name, count in topics.items()}


def describe_standby_copy(app_id: str, active: str) -> tuple[str, str] | None:
    """Return the cause and the remedy if this application is a copy, and ``active`` is not."""
    if (suffix := add_name_suffix("")) in active:
        return None
    cause = (
        f"{app_id} is a copy (--into {suffix}), but also the standby of {active}: it emits "
        f"nothing, and a cutover ends the output of {active}"
    )
    return cause, (
        "unless the output is meant to move, remove upgrade_from= or after=, and choose a new "
        "suffix if the copy has run. To start a copy with state, use 'onceflow savepoint restore "
        "--into'"
    )


def check_standby_copy(components: EngineComponents) -> None:
    """Refuse to make a copy (``--into``) the standby of its original. Read the offset backup first.

    A copy that already is such a standby gets advice, because its upgrade must be able to end.
    """
    context, role = components.context, find_role(components.offset_backup.store.snapshot)
    app_id = str(context.app.conf.id)
    if role is not STANDALONE_ROLE:
        if role.stage in SHADOW_STAGES and (found := describe_standby_copy(app_id, role.other)):
            context.diagnostics.report(
                DiagnosticKind.COPY_IS_STANDBY, meaning=found[0], action=found[1]
            )
        return
    active = context.settings.predecessor
    is_mistake = active and describe_standby_copy(app_id, active)
    if is_mistake and context.diagnostics.is_wanted(DiagnosticKind.COPY_IS_STANDBY, ""):
        raise ConfigError(
            f"{app_id} is a copy (--into), but upgrade_from= or after= would make it the standby "
            f"of {active}: it would emit nothing, and a cutover would end the output of {active}. "
            "No records were processed. Remove that setting for the copy. To start a copy with "
            "state, use 'onceflow savepoint restore --into'. If the output is meant to move to the "
            'names with the suffix, add "copy_is_standby" to ignore_diagnostics.'
        )


async def check_pending_records(components: EngineComponents) -> None:
    """Refuse to leave records behind in the pending topic of a former key-ordered agent."""
    own = components.context.topology.repartition_topics
    diagnostics = components.context.diagnostics
    known = components.offset_backup.store.scan(kinds.TOPIC)
    for topic, marks in map_pending_topics(known).items():
        is_removed = marks in known and topic not in own
        is_wanted = not diagnostics.is_silenced(DiagnosticKind.RECORDS_LEFT_BEHIND, topic)
        if is_removed and is_wanted and await has_unprocessed_records(components.clients, [topic]):
            raise ConfigError(
                f"{topic} has unfinished records, but their agent was renamed or no longer runs "
                'concurrently with in_order="key". No records were processed. Run the agent with '
                "its former name (name=) and options until it has finished them. Its code may be "
                "corrected; an empty loop body discards them. See "
                "'onceflow docs key-order#finish-pending-records'."
            )
