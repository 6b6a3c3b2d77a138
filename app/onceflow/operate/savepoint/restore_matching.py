"""Pairs the tables and topics of a savepoint with those of the application, and checks their fit.

The names of internal topics and of joins contain the application id, and the names of agents and
of other topics. They are compared without the id, and with the user's renames applied.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any, cast

from msgspec import structs

from onceflow.decisions.dataflow import Access
from onceflow.decisions.deployment.input_changes import describe_refused_inputs
from onceflow.decisions.upgrade.table_manifest import Manifest, ProgramDefinition, TableDefinition
from onceflow.engine.adapter.key_order import shorten_agent_name
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX, REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import describe_stored_tables
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.tables.global_table import ReplicatedTable
from onceflow.engine.topology.code_hints import may_call
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.engine.upgrade.program_definition import describe_program
from onceflow.errors import ConfigError
from onceflow.ids import EMPTY_TOPIC_SUFFIXES
from onceflow.operate.savepoint.manifest import InputKind
from onceflow.operate.savepoint.restore_plan import RestorePlan
from onceflow.operate.stopped_app.missing_topics import predict_topics
from onceflow.output_name_suffix import add_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_TOPIC_TRAITS = "source topics", "inputs"


async def match_tables_and_topics(runtime: EngineRuntime, plan: RestorePlan) -> None:
    """Fill in the names, partition counts and topic ids of ``plan``."""
    manifest = plan.savepoint.manifest
    own = build_table_definitions(runtime.context, runtime.state_registry)
    _check_options(runtime, plan, own)
    _match_topics(runtime, plan)
    _match_tables(plan, own)
    saved = Counter(plan.topics[e.topic] for e in manifest.inputs if e.topic in plan.topics)
    of_tables = {
        own[new].changelog: len(manifest.tables[e].files) for e, new in plan.tables.items()
    }
    plan.counts = {**saved, **await predict_topics(runtime.app, {**saved, **of_tables})}
    for name, found in (await runtime.clients.admin.describe_topics(plan.counts)).items():
        plan.counts[name], plan.topic_ids[name] = found.partition_count, found.topic_id
    # A topic that replaces a saved input must fit the tables too.
    needed = {
        topic: of_tables[own[table].changelog]
        for table, topics in runtime.graph.map_tables_to_input_topics().items()
        if table in plan.tables.values() and not _is_global(runtime, table)
        for topic in plan.counts.keys() & topics
    }
    _check_partition_counts(plan, {**needed, **saved, **of_tables})
    own = build_table_definitions(runtime.context, runtime.state_registry)
    program = describe_program(runtime.context, runtime.state_registry, runtime.graph)
    for old, new in plan.tables.items():
        _check_definition(plan, old, own[new])
        _check_inputs(plan, old, own[new].owner or new, program)
        plan.changelogs[own[new].changelog] = manifest.tables[old].definition.changelog
    _check_changelog_owners(runtime, plan, own)


def _check_options(
    runtime: EngineRuntime, plan: RestorePlan, own: Mapping[str, TableDefinition]
) -> None:
    manifest, renamed = plan.savepoint.manifest, plan.request.renamed
    saved = {*manifest.tables, *(each.topic for each in manifest.inputs)}
    saved |= {each.definition.owner for each in manifest.tables.values()}
    named = plan.request.drop | {
        old for new, old in renamed.items() if new not in runtime.app.agents
    }
    if unknown := sorted(named - saved):
        raise ConfigError(
            f"The savepoint has no table, join or topic called {', '.join(unknown)}. Nothing was "
            f"changed. Its tables are: {', '.join(sorted(manifest.tables)) or 'none'}. An agent "
            f"needs its full name, as in {min(runtime.app.agents, default='module.function')}."
        )
    known = {*own, *runtime.app.agents, *describe_topology(runtime).read_topics}
    known |= {each.owner for each in own.values()}
    unknown = [e for e in sorted(renamed.keys() - known) if not e.endswith(REPARTITION_SUFFIX)]
    if unknown or len(plan.new_names) < len(renamed):
        raise ConfigError(
            f"--renamed is not valid for {', '.join(unknown or renamed)}. Nothing was changed. "
            "Each new name must be a table, join, agent or input topic of the application, and "
            "each old name may be used once."
        )


def _replace_parts(name: str, parts: Mapping[str, str]) -> str:
    """Replace the parts of a name that are delimited by hyphens, the longest first."""
    pattern = "|".join(map(re.escape, sorted(parts, key=len, reverse=True)))
    return re.sub(rf"(?<![^-])(?:{pattern})(?![^-])", lambda found: parts[found[0]], name)


def _translate_name(plan: RestorePlan, name: str) -> str:
    """Return the most likely counterpart of a name that onceflow has generated."""
    app_id = plan.savepoint.manifest.app_id
    rest = name.removeprefix(f"{app_id}-")
    prefix = "" if rest == name else f"{plan.app_id}-"
    pending = {
        shorten_agent_name(old) + PENDING_SUFFIX: shorten_agent_name(new) + PENDING_SUFFIX
        for old, new in plan.new_names.items()
        if "." in old + new
    }
    parts = {app_id: app_id, **plan.topics, **plan.new_names}
    return prefix + (pending.get(rest) or _replace_parts(rest, parts))


def _find_generated_name(plan: RestorePlan, name: str, candidates: Collection[str]) -> str | None:
    likely = plan.new_names.get(name) or _translate_name(plan, name)
    if likely in candidates:
        return likely
    ids = dict.fromkeys((plan.app_id, plan.savepoint.manifest.app_id), "")

    def strip_ids(text: str) -> list[str]:
        return [*filter(None, _replace_parts(text, ids).split("-"))]

    found = [each for each in candidates if strip_ids(each) == strip_ids(likely)]
    return found[0] if len(found) == 1 else None


def _match_topics(runtime: EngineRuntime, plan: RestorePlan) -> None:
    topology, request = describe_topology(runtime), plan.request
    internal = {each.name for each in topology.topics if each.is_own}
    inputs = [e for e in plan.savepoint.manifest.inputs if e.topic not in request.drop]
    saved = {
        each.topic: each.kind for each in inputs if not each.topic.endswith(EMPTY_TOPIC_SUFFIXES)
    }
    # A generated name contains the shorter names of its sources.
    for name in sorted(saved, key=lambda each: (saved[each] is InputKind.INTERNAL, len(each))):
        if name in plan.new_names:
            found = plan.new_names[name]
        elif saved[name] is InputKind.INTERNAL:
            found = _find_generated_name(plan, name, internal - {*plan.topics.values()})
            found = found or _guess_stream_topic(runtime, plan, name)
        else:
            names = name, add_name_suffix(name), _translate_name(plan, name)
            # A stream in a task reads a topic that the description lacks.
            default = None if request.start_at else name
            found = next((each for each in names if each in topology.read_topics), default)
        if found is not None:
            plan.topics[name] = found
        elif any(each.in_flight for each in inputs if each.topic == name):
            plan.refuse(
                f"the savepoint has unprocessed records of {name}, which the application does not "
                "read: name the renamed agent, join or topic with --renamed NEW=OLD, or discard "
                f"the records with --drop {name}"
            )


def _guess_stream_topic(runtime: EngineRuntime, plan: RestorePlan, name: str) -> str | None:
    """Return the topic of a `Stream.group_by` whose name is known only at run time."""
    rest = _translate_name(plan, name).removeprefix(f"{plan.app_id}-")
    agents = cast("Mapping[str, Any]", runtime.app.agents)
    is_possible = any(
        agent.referenced_objects.has_unknown_groups
        or (not agent.referenced_objects.groupings and may_call(agent.fun, "group_by"))
        for each, agent in agents.items()
        if rest.startswith(f"{each}-")
    )
    if not is_possible or name.endswith(PENDING_SUFFIX):
        return None
    return f"{plan.app_id}-{rest}" if runtime.context.has_id_in_stream_topics else rest


def _match_tables(plan: RestorePlan, own: Mapping[str, TableDefinition]) -> None:
    for name, table in plan.savepoint.manifest.tables.items():
        owner, free = table.definition.owner, own.keys() - plan.request.renamed
        free -= {*plan.tables.values()}
        if plan.request.drop & {name, owner}:
            continue
        found = plan.new_names.get(name)
        if found is None:
            is_kept = name in free and owner not in plan.new_names
            found = name if is_kept else _find_generated_name(plan, name, free)
        if found is not None and found in own:
            plan.tables[name] = found
        elif table.rows:
            plan.refuse(
                f"the application has no table {name}: give its new name with --renamed "
                f"NEW={owner or name}, or discard its entries with --drop {name}"
            )


def _check_partition_counts(plan: RestorePlan, saved: Mapping[str, int]) -> None:
    changed = [
        f"{name} has {plan.counts[name]} partitions instead of {count}"
        for name, count in sorted(saved.items())
        if plan.counts[name] != count
    ]
    if changed:
        plan.refuse(
            f"{', '.join(changed)}, so keys would not meet their state: use a savepoint from after "
            "the change, or give the code and any mirrored topics the saved counts, restore, and "
            "rescale afterwards"
        )


def _check_definition(plan: RestorePlan, name: str, own: TableDefinition) -> None:
    saved = plan.savepoint.manifest.tables[name].definition
    traits = {**saved.traits}
    for trait in traits.keys() & _TOPIC_TRAITS:
        labels = [each.partition(" ") for each in traits.pop(trait).split(", ")]
        if plan.request.start_at is None:  # Otherwise the user may have chosen other inputs.
            traits[trait] = ", ".join(sorted(plan.topics.get(a, a) + b + c for a, b, c in labels))
    comparable = structs.replace(saved, traits=traits, partitions=own.partitions)
    if difference := own.describe_difference(comparable):
        plan.refuse(
            f"the table {plan.tables[name]} has {difference}: declare it as it was, or give it "
            f"a new name and discard its entries with --drop {saved.owner or name}"
        )


def _check_inputs(plan: RestorePlan, name: str, owner: str, program: ProgramDefinition) -> None:
    table, own = plan.savepoint.manifest.tables[name], program.tables[plan.tables[name]].fed_with
    if (saved := table.fed_with) is None:
        return
    saved = structs.replace(
        saved.with_table_names(plan.tables),
        times={plan.topics.get(topic, topic): each for topic, each in saved.times.items()},
        selections={plan.topics.get(topic, topic): e for topic, e in saved.selections.items()},
    )
    if difference := describe_refused_inputs(owner, saved, own, program.ignored):
        plan.refuse(
            f"the table {plan.tables[name]} has {difference}: declare its input as it was, or give "
            f"it a new name and discard its entries with --drop {table.definition.owner or name}"
        )


def describe_restored_tables(runtime: EngineRuntime, plan: RestorePlan) -> Manifest:
    """Describe the restored state. The code fits it, but may have other fields and keys."""
    tables = build_table_definitions(runtime.context, runtime.state_registry)
    for old, new in plan.tables.items():
        saved = plan.savepoint.manifest.tables[old].definition
        tables[new] = structs.replace(tables[new], fields=saved.fields, key_fields=saved.key_fields)
    program = describe_program(runtime.context, runtime.state_registry, runtime.graph)
    written = describe_stored_tables(plan.savepoint.manifest.metadata).program
    usages = written.tables if written else {}
    kept = {new: usages[old] for old, new in plan.tables.items() if old in usages}
    return Manifest(tables, program=structs.replace(program, tables=program.tables | kept))


def _is_global(runtime: EngineRuntime, table: str) -> bool:
    return isinstance(runtime.app.tables.get(table), ReplicatedTable)


def _check_changelog_owners(
    runtime: EngineRuntime, plan: RestorePlan, own: Mapping[str, TableDefinition]
) -> None:
    """Keep the restore from overwriting a ``changelog_topic=`` that another program writes."""
    manifest = plan.savepoint.manifest
    edges = [each.edge for each in manifest.metadata.scan(kinds.EDGE).values()]
    written = {plan.tables.get(each.target) for each in edges if each.access is Access.WRITES}
    written |= {e.name for e in runtime.state_registry.list_tables() if e.materialized_topics}
    theirs = {each.definition.changelog for each in manifest.tables.values()}
    for name, table in own.items():
        topic = table.changelog
        if topic not in plan.topic_ids or topic == f"{plan.app_id}-{name}-changelog":
            continue
        if _is_global(runtime, name) and name not in written and not add_name_suffix(""):
            plan.foreign_tables.add(name)
            plan.warnings.append(
                f"The global table {name} is not restored, because another program writes {topic}."
            )
        elif plan.is_beside_original and topic in theirs:
            plan.refuse(
                f"the changelog {topic} belongs to {manifest.app_id}: give the table {name} "
                "another changelog_topic="
            )
