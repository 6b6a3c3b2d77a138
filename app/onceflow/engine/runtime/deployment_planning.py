"""Gathers the facts for a deployment plan, for ``onceflow check`` and for a worker's refusal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, NamedTuple

from msgspec import structs

from onceflow.decisions.deployment.input_changes import (
    list_topics_in_former_time,
    with_other_inputs,
)
from onceflow.decisions.deployment.plan import (
    Situation,
    choose_method,
    get_method,
    needs_reset,
)
from onceflow.decisions.deployment.rules import Change, ChangeKind, Method
from onceflow.decisions.deployment.state_changes import compare_partition_count
from onceflow.decisions.deployment.topology_changes import match_moved_agents
from onceflow.decisions.upgrade.standby_planning import (
    ShadowDataflow,
    UpgradeVersionPair,
    complete_rebuild,
)
from onceflow.decisions.upgrade.table_manifest import ShadowPlan, TopicUse
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.engine.upgrade.carried_dependencies import list_carried_tables_to_rebuild
from onceflow.engine.upgrade.manifest import (
    build_dataflow_processors,
    expand_renames,
    match_join_table_names,
)
from onceflow.output_name_suffix import SUFFIX_VARIABLE, add_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.runtime.component_wiring import EngineComponents


class Assessment(NamedTuple):
    """The arguments of `plan_deployment`.

    Fields:
        standby: How the next version gets its state, if the plan is a blue/green upgrade.
    """

    changes: list[Change]
    situation: Situation
    standby: ShadowPlan | None = None


def create_situation(
    runtime: EngineComponents, app_path: str = "MODULE:APP", options: Sequence[str] = ()
) -> Situation:
    """Return what a plan depends on, as far as that needs no request."""
    suffix, now = add_name_suffix(""), datetime.fromtimestamp(wall_ms() / 1000, UTC)
    return Situation(
        app_path,
        options,
        ignored=runtime.context.settings.ignore_diagnostics,
        savepoint=f"savepoints/{runtime.app.conf.id}-{now:%Y%m%dT%H%M%SZ}",
        prefix=("env", f"{SUFFIX_VARIABLE}={suffix}") if suffix else (),
    )


async def assess_deployment(
    runtime: EngineComponents,
    review: DeploymentReview,
    situation: Situation,
    altered: Sequence[Change] = (),
) -> Assessment:
    """Find the changes of an application that has run, and complete ``situation``.

    ``altered`` has what the tables of sinks need.
    """
    settings = runtime.context.settings
    group = await runtime.clients.features.describe_group(review.app_id)
    situation = replace(
        situation,
        is_running=await review.is_running(),
        is_killed=group is not None and not group.members,
        has_failed=await review.has_failed(),
        is_refused=await review.is_refused(),
    )
    changes = await review.find_changes(altered) + await _compare_partition_counts(runtime, review)
    if situation.has_failed or not situation.is_running:
        changes = await review.drop_changes_of_empty_tables(changes)
    method = choose_method(changes, situation.ignored)
    if method is not Method.REBUILD or needs_reset(method, changes, situation):
        return Assessment(changes, situation)
    rebuilt = [each for each in changes if get_method(each, situation.ignored) is Method.REBUILD]
    renamed = {e.subject: e.old[0] for e in rebuilt if e.kind is ChangeKind.TABLE_RENAMED}
    rebuild, standby = plan_rebuild(runtime, review, rebuilt, renamed)
    upgrade: dict[str, object] = {
        "version": runtime.app.conf.version + 1,
        "upgrade_from": runtime.app.conf.id,
    }
    if rebuild or settings.rebuild:
        upgrade["rebuild"] = rebuild
    renamed |= match_moved_agents(review.before.agents, review.program.agents)
    pairs = ",".join(f"{new}={old}" for new, old in renamed.items() if new != old)
    if pairs or settings.renamed:
        upgrade["renamed"] = pairs or None
    topics = list_topics_in_former_time(standby, review.new)
    situation = replace(situation, upgrade=upgrade, former_time_topics=topics)
    return Assessment(changes, situation, standby)


async def _compare_partition_counts(
    runtime: EngineComponents, review: DeploymentReview
) -> list[Change]:
    tables = review.list_tables()[1]
    topics = {name for each in tables for name in (each.definition.changelog, *each.usage.inputs)}
    topics -= runtime.topic_creator.unused  # A worker replaces these if their counts differ.
    described = await runtime.clients.admin.describe_topics(topics) if topics else {}
    counts = {name: each.partition_count for name, each in described.items()}
    default = runtime.app.conf.topic_partitions
    return [change for each in tables for change in compare_partition_count(each, counts, default)]


def match_names(
    runtime: EngineComponents, review: DeploymentReview, renamed: Mapping[str, str]
) -> dict[str, str]:
    app_ids = review.app_id, str(runtime.app.conf.id)
    generated = match_join_table_names(review.new, review.running, app_ids)
    return generated | expand_renames(renamed, runtime.context, runtime.state_registry)


def plan_rebuild(
    runtime: EngineComponents,
    review: DeploymentReview,
    changes: Sequence[Change],
    renamed: Mapping[str, str],
) -> tuple[list[str], ShadowPlan]:
    """Return the value of ``rebuild=`` for these changes, and the standby's plan with it."""
    tables, topics = review.new.tables, review.program.topics
    names = {e.subject for e in changes if not e.is_plain_rename} & tables.keys()
    listed = tuple(tables[each].owner or each for each in names)
    new = structs.replace(review.new, carries_state=True, rebuild=listed)
    pairing = UpgradeVersionPair(new, review.running, match_names(runtime, review, renamed), False)
    inputs = frozenset(name for name, use in topics.items() if use is TopicUse.INPUT)
    own = {*review.running.repartition_topics, *runtime.context.topology.repartition_topics}
    shared = frozenset(topics.keys() & review.before.topics.keys() - own)
    processors = build_dataflow_processors(runtime.context, runtime.state_registry, runtime.graph)
    internal = frozenset(topics) - inputs - shared
    flow = ShadowDataflow(processors, shared, internal, inputs - shared, frozenset())
    edges = runtime.graph.map_edges_to_origins().keys()
    while True:
        rebuild, plan = complete_rebuild(with_other_inputs(pairing), flow)
        # A cutover refuses a table that was computed with the later entries of a carried one.
        if not (read := list_carried_tables_to_rebuild(runtime.app.agents, edges, plan)):
            return sorted(rebuild), plan
        pairing = pairing._replace(standby=structs.replace(new, rebuild=(*rebuild, *read)))
