"""The diagnostics that need no record. Every worker start and ``onceflow check`` run them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from onceflow.decisions.dataflow import AGENT
from onceflow.decisions.upgrade.table_manifest import TableDefinition
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import find_manifest, infer_manifest
from onceflow.engine.runtime.repartition_name_conflict import has_unprocessed_records
from onceflow.engine.runtime.topology_description import get_group_by_topics
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.tables.windowed_aggregate import WindowedAggregate
from onceflow.engine.topology.agent_inspection import get_topic_names
from onceflow.engine.topology.code_hints import find_names
from onceflow.engine.upgrade.manifest import build_table_definitions, map_value_fields
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.log_events import LogEvent
from onceflow.serialization.tables.unknown_fields import report_renamed_fields

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents
    from onceflow.kafka.admin import KafkaAdmin


def check_declarations(components: EngineComponents) -> None:
    """Report the mistakes in the application's declarations."""
    context = components.context
    context.diagnostics.validate_ignored_names()
    for check in context.declaration_checks:
        check()
    for table in components.state_registry.list_tables():
        if (
            table.closes_windows()
            and table.kind.time_source is None
            and table.callback == "on_window_close"
        ):
            context.diagnostics.report(
                LogEvent.CALLBACK_NEVER_CALLED,
                table=table.name,
                meaning="on_window_close is never called, because no window of the table closes",
                action="give the table windows with a grace period, as in tumbling(60, grace=10)",
            )
        elif table.windows is not None and table.kind.time_source is None:
            _report_unclosed_windows(context.diagnostics, table.name)
    for source in components.state_registry.list_state_sources():
        if isinstance(source, WindowedAggregate):
            spec = source.spec
            if spec.grace_ms is None and spec.expires_ms is None:
                _report_unclosed_windows(context.diagnostics, source.name)


def _report_unclosed_windows(diagnostics: DiagnosticReporter, name: str) -> None:
    diagnostics.report(
        LogEvent.WINDOWS_NEVER_CLOSE,
        table=name,
        meaning="the windows have neither grace= nor expires=, so no result is ever final, and "
        "the state grows without limit",
        action="give the windows grace= to close them, or expires= to only delete old windows",
    )


def check_partition_counts(components: EngineComponents) -> None:
    """Report the agents that name a table with another partition count than their input.

    The topics must have been described. What the code does not show for certain, such as a table
    that may only be queried with ``lookup()``, is left to `StoredTable.on_first_read`.
    """
    graph = components.graph
    tables = {e.name: e for e in components.state_registry.list_tables() if not e.is_global}
    agents: Mapping[str, Any] = components.app.agents
    for name, agent in agents.items():
        if AGENT + name not in graph.expected.declarations:
            continue
        named = {each.name for each in graph.get_agent_topics_and_tables(agent).tables}
        declared = None if agent.ahead else graph.expected.declarations[AGENT + name]
        used = tables.keys() & named.union(declared or ())
        counts = _predict_input_counts(components, agent) if used else {}
        for table in [tables[each] for each in sorted(used) if counts]:
            own = table.partition_count
            if own not in counts.values() and not find_names(agent.fun) & {"lookup", "stream"}:
                table.misrouted_reads.warn_partition_counts(table.name, own, *min(counts.items()))


def _predict_input_counts(components: EngineComponents, agent: Any) -> dict[str, int]:
    """Return the counts of the topics whose records reach an agent's loop, if they are known."""
    creator, code = components.topic_creator, agent.referenced_objects
    topics: dict[str, int | None] = dict.fromkeys(get_topic_names(agent.channel))
    if components.graph.may_repartition(agent.name):
        is_unknown = code.has_unknown_groups or code.may_feed_others
        topics = {} if is_unknown else get_group_by_topics(components, agent)
    if components.inbox.is_running and topics.keys() - creator.partition_counts.keys():
        return {}  # The worker checks again when it subscribes to them.
    return {name: count or creator.predict_partition_count(name) for name, count in topics.items()}


async def check_stored_state(components: EngineComponents) -> None:
    """Report the state that the program abandons or reinterprets.

    The offset backup must have been read. Tables are matched by their changelog topics.
    """
    context, state = components.context, components.state_registry
    if not (stored := _find_stored_tables(components)):
        return
    current = build_table_definitions(context, state)
    sources = {str(each.changelog_topic_name): each for each in state.list_state_sources()}
    owners = {each.owner or name for name, each in current.items()}
    for name, before in stored.items():
        source = sources.get(before.changelog)
        if before.owner in owners if source is None else before == current[source.name]:
            continue
        if not await _has_records(components.clients.admin, before.changelog):
            continue
        if source is None:
            _report_abandoned(context.diagnostics, before.owner or name, before)
        else:
            _compare_definitions(context.diagnostics, source.name, before, current[source.name])
        if isinstance(source, StoredTable):
            source.unknown_fields.detects_renames = not before.fields
            _compare_fields(context.diagnostics, source, before.fields)


def _map_pending_topics(components: EngineComponents) -> dict[str, str]:
    """Map each pending topic that the application has used to the changelog of its marks."""
    known = components.offset_backup.store.scan(kinds.TOPIC)
    names = sorted(e.removesuffix(PENDING_SUFFIX) for e in known if e.endswith(PENDING_SUFFIX))
    found = {each + PENDING_SUFFIX: f"{each}-finished-changelog" for each in names}
    return {topic: changelog for topic, changelog in found.items() if changelog in known}


async def check_pending_records(components: EngineComponents) -> None:
    """Refuse to leave records behind in the pending topic of a former key-ordered agent."""
    own = components.context.topology.repartition_topics
    for topic in _map_pending_topics(components):
        if topic not in own and await has_unprocessed_records(components.clients, [topic]):
            raise ConfigError(
                f"{topic} has unfinished records, but their agent was renamed or no longer runs "
                'concurrently with in_order="key". No records were processed. Run the previous '
                "version of the agent until it has finished them; an empty loop body discards "
                "them. See "
                "'onceflow docs key-order#finish-pending-records'."
            )


def _find_stored_tables(components: EngineComponents) -> dict[str, TableDefinition]:
    metadata = components.offset_backup.store.snapshot
    known = metadata.scan(kinds.TOPIC)  # A reset forgets these, but not the manifest.
    manifest = find_manifest(metadata) or infer_manifest(components.app.conf.id, known)
    kept = {*known}.difference(_map_pending_topics(components).values())
    return {name: each for name, each in manifest.tables.items() if each.changelog in kept}


async def _has_records(admin: KafkaAdmin, changelog: str) -> bool:
    with suppress(ConfigError):  # The ACLs of a former table may have been revoked.
        topic = (await admin.describe_topics([changelog])).get(changelog)
        partitions = [Partition(changelog, n) for n in range(topic.partition_count if topic else 0)]
        return bool(partitions) and any((await admin.fetch_end_offsets(partitions)).values())
    return True


def _report_abandoned(diagnostics: DiagnosticReporter, name: str, table: TableDefinition) -> None:
    has_timers = "timers" in table.traits.get("kind", "")
    diagnostics.report(
        LogEvent.STATE_ABANDONED,
        table=name,
        meaning=f"{table.changelog} holds state that the application no longer declares. "
        + ("Its pending timers never fire" if has_timers else "Under a new name, it starts empty"),
        action=f"restore the name {name}, or rename it in a blue/green upgrade with "
        f'renamed="NEW={name}". If the state is obsolete, delete the topic',
    )


def _compare_definitions(
    diagnostics: DiagnosticReporter, name: str, before: TableDefinition, now: TableDefinition
) -> None:
    if differences := ", ".join(filter(None, _iter_differences(before, now))):
        diagnostics.report(
            LogEvent.STATE_REINTERPRETED,
            table=name,
            meaning=f"the definition does not match the stored state ({differences}), so results "
            "are partial, or mix old and new values",
            action="restore the definition, or compute the state from the input again, with "
            "rebuild= in a blue/green upgrade or with 'onceflow reset'",
        )


def _iter_differences(before: TableDefinition, now: TableDefinition) -> Iterator[str]:
    # The partition count has its own check, and buffered records suit any join interval.
    traits = {name: each for name, each in before.traits.items() if name != "interval"}
    yield now.describe_difference(replace(before, traits=traits, partitions=now.partitions))
    if before.key_fields and now.key_fields and {*before.key_fields} != {*now.key_fields}:
        yield f"key fields {'/'.join(now.key_fields)} instead of {'/'.join(before.key_fields)}"
    for path, kind in now.fields.items():
        if kind and (before.fields.get(path) or kind) != kind:
            yield f"field {path} {kind} instead of {before.fields[path]}"


def _compare_fields(
    diagnostics: DiagnosticReporter, table: StoredTable, stored: Mapping[str, str]
) -> None:
    spellings = {
        path: {path, *(_get_parent(path) + alias for each in fields for alias in each.aliases)}
        for path, fields in map_value_fields(table).items()
    }
    known, parents = set[str]().union(*spellings.values()), {*map(_get_parent, spellings)}
    removed = [path for path in stored if path not in known and _get_parent(path) in parents]
    affected = {*map(_get_parent, removed)}
    added = [
        path
        for path, names in spellings.items()
        if names.isdisjoint(stored) and _get_parent(path) in affected
    ]
    if added:
        report_renamed_fields(diagnostics, table.name, removed, added)
    elif removed:
        diagnostics.report(
            LogEvent.FIELD_REMOVED,
            table=table.name,
            meaning=f"the stored values have {', '.join(removed)}, which the class lacks",
            action="none during a rolling restart or a rollback. Otherwise declare the field again "
            "if you need its data",
        )


def _get_parent(path: str) -> str:
    return path[: path.rfind(".") + 1]
