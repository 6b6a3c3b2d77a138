"""Gathers the facts for the deployment plan with which ``onceflow check`` ends."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from msgspec import structs

from onceflow.decisions.deployment.plan import (
    DeploymentPlan,
    Situation,
    choose_method,
    get_method,
    needs_reset,
    plan_deployment,
)
from onceflow.decisions.deployment.rules import Change, ChangeKind, Method
from onceflow.decisions.deployment.state_changes import compare_partition_count, compare_state
from onceflow.decisions.deployment.topology_changes import match_moved_agents
from onceflow.decisions.upgrade.standby_planning import (
    ShadowDataflow,
    UpgradeVersionPair,
    complete_rebuild,
)
from onceflow.decisions.upgrade.table_manifest import ShadowPlan, TopicUse
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.engine.runtime.topology_description import may_be_internal_topic
from onceflow.engine.upgrade.manifest import (
    build_dataflow_processors,
    expand_renames,
    match_join_table_names,
)
from onceflow.engine.upgrade.table_rebuild_checks import check_no_input_before_rescale
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.output_name_suffix import SUFFIX_VARIABLE, add_name_suffix

_CODE_IS_UNKNOWN: Final = (
    "What the code of agents and callbacks computes. If it forms a table's keys differently, gives "
    "values another meaning, or no longer reads the values and records of the running version, "
    "rebuild those tables ('onceflow docs blue-green')."
)

_SINKS_ARE_UNKNOWN: Final = (
    "Whether the tables of the sinks suit the new code. With --sinks, the plan includes any ALTER "
    "TABLE that they need."
)

_RESET_IS_UNKNOWN: Final = (
    "Whether the input still has every record that the tables depend on. Run the reset without "
    "--execute first: it warns if not."
)


@dataclass(frozen=True, slots=True)
class PlanRequest:
    """How the command was called.

    Attributes:
        app_path: ``MODULE:APP``.
        options: The options that the commands of the plan repeat.
        requires_rolling_restart: Whether any other method is a failure.
        sink_changes: What the tables of the sinks need; None if sinks were left unopened.
    """

    app_path: str = "MODULE:APP"
    options: Sequence[str] = ()
    requires_rolling_restart: bool = False
    sink_changes: Sequence[Change] | None = ()


def report_plan(plan: DeploymentPlan | None, request: PlanRequest, error: str) -> Finding:
    """Summarize the plan. ``error`` says why there is none."""
    report = CheckFindingFactory("deployment")
    if plan is None:
        create = report.failure if request.requires_rolling_restart else report.skipped
        return create(f"no plan could be made: {error}", "Correct that, and run the check again.")
    left = [each.subject for each in plan.changes if each.kind is ChangeKind.RECORDS_ABANDONED]
    if not plan.method.is_rolling:
        create = report.failure if request.requires_rolling_restart else report.warning
        message = f"a rolling restart is not safe; the method is: {plan.label}"
        return create(message, "Follow the deployment plan.")
    if left:
        message = (
            f"records or rows wait in {', '.join(left)}, which the application no longer reads"
        )
        return report.warning(message, "See the deployment plan.")
    is_first = plan.method is Method.FIRST_START
    return report.ok("the application has not run yet" if is_first else "a rolling restart is safe")


async def build_deployment_plan(
    runtime: EngineComponents, request: PlanRequest, timeout_s: float
) -> DeploymentPlan:
    """Plan the deployment of this code, or raise the `InputBeforeRescaleError` of a worker."""
    runtime.clients.admin.timeout_s = timeout_s
    try:
        plan = await _build_plan(runtime, request)
    finally:
        await runtime.clients.stop()
        runtime.clients.discard_closed_admin_client()
    if request.sink_changes is None:
        return replace(plan, unknown=[*plan.unknown, _SINKS_ARE_UNKNOWN])
    return plan


async def _build_plan(runtime: EngineComponents, request: PlanRequest) -> DeploymentPlan:
    settings = runtime.context.settings
    situation = Situation(request.app_path, request.options, ignored=settings.ignore_diagnostics)
    if suffix := add_name_suffix(""):
        situation = replace(situation, prefix=("env", f"{SUFFIX_VARIABLE}={suffix}"))
    metadata = await _read_metadata(runtime, runtime.offset_backup)
    review = DeploymentReview(runtime, metadata)
    altered = request.sink_changes or ()
    if not review.known and settings.predecessor:
        return await _plan_declared_upgrade(runtime, situation, altered)
    if not review.known and suffix:
        await _check_input(runtime, review.new.tables)
    if not (review.known or review.running.agents or any(e.topic for e in review.state_changes)):
        return plan_deployment(altered, replace(situation, has_run=False), ())
    situation = await _add_state_of_workers(runtime, review, situation)
    may_write = situation.is_running and not situation.has_failed
    changes = [*await review.find_topology_changes(), *altered]
    changes += [
        each
        for each in (*review.state_changes, *await _compare_partition_counts(runtime, review))
        if may_write or not each.topic or await review.has_records(each.topic)
    ]
    changes += await review.find_unread_records(_list_unread_topics(runtime, review, changes))
    removed = sorted({each.subject for each in changes if each.kind is ChangeKind.TABLE_REMOVED})
    errors = [f"{DiagnosticKind.STATE_ABANDONED}:{name}" for name in removed]
    errors = [
        e for e in errors if {e, DiagnosticKind.STATE_ABANDONED}.isdisjoint(situation.ignored)
    ]
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(wall_ms() / 1000))
    situation = replace(
        situation,
        errors=errors if settings.strict else (),
        savepoint=f"savepoints/{runtime.app.conf.id}-{now}",
    )
    unknown = [*_iter_unknown(review, changes)]
    method = choose_method(changes, situation.ignored)
    if needs_reset(method, changes, situation):
        unknown.append(_RESET_IS_UNKNOWN)
    elif method is Method.REBUILD:
        rebuilt = [
            each for each in changes if get_method(each, situation.ignored) is Method.REBUILD
        ]
        renamed = {e.subject: e.old[0] for e in rebuilt if e.kind is ChangeKind.TABLE_RENAMED}
        rebuild, standby = _plan_rebuild(runtime, review, rebuilt, renamed)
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
        situation = replace(situation, upgrade=upgrade)
        unknown += _iter_unknown_of_rebuild(standby)
    return plan_deployment(changes, situation, unknown)


async def _add_state_of_workers(
    runtime: EngineComponents, review: DeploymentReview, situation: Situation
) -> Situation:
    group = await runtime.clients.features.describe_group(review.app_id)
    return replace(
        situation,
        is_running=await review.is_running(),
        is_killed=group is not None and not group.members,
        has_failed=await review.has_failed(),
        is_refused=await review.is_refused(),
    )


async def _read_metadata(runtime: EngineComponents, backup: OffsetBackup) -> MetadataRecords:
    exists = await runtime.clients.admin.describe_topics([backup.topic])
    return await backup.read_stable_metadata() if exists else NO_METADATA


async def _check_input(runtime: EngineComponents, computed: Collection[str]) -> None:
    tables = [each for each in runtime.state_registry.list_tables() if each.name in computed]
    metadata = runtime.offset_backup.store.snapshot
    await check_no_input_before_rescale(
        runtime.context, tables, runtime.graph, runtime.clients, runtime.topic_creator, metadata
    )


async def _plan_declared_upgrade(
    runtime: EngineComponents, situation: Situation, altered: Sequence[Change]
) -> DeploymentPlan:
    """Plan the first start of code that names its predecessor in a blue/green upgrade."""
    settings = runtime.context.settings
    backup = OffsetBackup(settings.predecessor, runtime.clients, runtime.topic_creator)
    review = DeploymentReview(runtime, await _read_metadata(runtime, backup), settings.predecessor)
    pairs = [each.split("=") for each in (settings.renamed or "").split(",") if each]
    renamed = {new.strip(): old.strip() for new, old in pairs}
    names, (old, new) = _match_names(runtime, review, renamed), review.list_tables()
    changes = [
        *compare_state({e.name: e for e in old}, {names.get(e.name, e.name): e for e in new})
    ]
    needed = [e for e in changes if get_method(e, situation.ignored) is Method.REBUILD]
    listed = [Change(ChangeKind.DEFINITION_CHANGED, name, "") for name in settings.rebuild]
    guessed = {e.subject: e.old[0] for e in needed if e.kind is ChangeKind.TABLE_RENAMED}
    rebuild, standby = _plan_rebuild(runtime, review, needed + listed, renamed | guessed)
    await _check_input(runtime, standby.computed if settings.upgrade_from else review.new.tables)
    upgrade: dict[str, object] = {}
    if settings.upgrade_from and {*rebuild} - {*settings.rebuild}:
        upgrade["rebuild"] = rebuild
    moved = match_moved_agents(review.running.agents, review.program.agents)
    guessed |= {new: old for new, old in moved.items() if new not in renamed}
    if guessed:
        upgrade["renamed"] = ",".join(f"{new}={old}" for new, old in (renamed | guessed).items())
    situation = replace(situation, upgrade=upgrade, is_upgrade=True)
    return plan_deployment(
        [*changes, *altered], situation, [_CODE_IS_UNKNOWN, *_iter_unknown_of_rebuild(standby)]
    )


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


def _list_unread_topics(
    runtime: EngineComponents, review: DeploymentReview, changes: Sequence[Change]
) -> set[str]:
    """Return the internal topics and outboxes of this or an earlier version that no code reads.

    The outbox of a table that must be altered counts too: the table may reject its rows.
    """
    metadata, program = runtime.offset_backup.store.snapshot, review.program
    removals = (ChangeKind.INTERNAL_TOPIC_REMOVED, ChangeKind.OUTBOX_SINK_REMOVED)
    found = {each.topic for each in metadata.scan(kinds.OUTBOX_CHECKPOINT)}
    if not review.opaque_agents:
        read = {each.topic for each in metadata.scan(kinds.POSITION)} - review.before.topics.keys()
        read -= {*review.running.repartition_topics}
        found |= {each for each in read if may_be_internal_topic(each, f"{runtime.app.conf.id}-")}
    found -= {*program.topics, *program.sinks.values()}
    altered = {each.subject for each in changes if each.kind is ChangeKind.OUTBOX_TABLE_CHANGED}
    found |= {topic for name, topic in review.before.sinks.items() if name in altered}
    return found | {each.topic for each in changes if each.kind in removals}


def _match_names(
    runtime: EngineComponents, review: DeploymentReview, renamed: Mapping[str, str]
) -> dict[str, str]:
    app_ids = review.app_id, str(runtime.app.conf.id)
    generated = match_join_table_names(review.new, review.running, app_ids)
    return generated | expand_renames(renamed, runtime.context, runtime.state_registry)


def _plan_rebuild(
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
    pairing = UpgradeVersionPair(new, review.running, _match_names(runtime, review, renamed), False)
    inputs = frozenset(name for name, use in topics.items() if use is TopicUse.INPUT)
    shared = inputs.intersection(review.before.topics)
    processors = build_dataflow_processors(runtime.context, runtime.state_registry, runtime.graph)
    internal = frozenset(topics) - inputs
    flow = ShadowDataflow(processors, shared, internal, inputs - shared, frozenset())
    rebuild, plan = complete_rebuild(pairing, flow)
    return sorted(rebuild), plan


def _iter_unknown_of_rebuild(plan: ShadowPlan) -> Iterator[str]:
    if computed := sorted({e.definition.owner or name for name, e in plan.computed.items()}):
        yield (
            f"Whether the input still has every record that {', '.join(computed)} depends on. The "
            "cutover checks that, and changes nothing if not."
        )
    if carried := sorted(e for e in plan.shared_reads if not e.endswith("-finished")):
        yield (
            f"Whether the rebuilt state depends on {', '.join(carried)}, whose present entries "
            "its agents would read. If it does, add that table to rebuild=."
        )


def _iter_unknown(review: DeploymentReview, changes: Sequence[Change]) -> Iterator[str]:
    yield _CODE_IS_UNKNOWN
    if review.running.program is None:
        yield (
            "The keys of the running version's group_by() calls, its key types and classes, and "
            "which inputs it still reads: its workers have not stored them. Deploy the "
            "unchanged code on this release first."
        )
    if not (review.known or review.left):
        yield "Whether the state suits the new code: a reset or restore has replaced it."
    for name in review.opaque_agents:
        yield (
            f"The topics that agent {name} reads through group_by() or through(). If one of them "
            "is renamed, the records that wait in it are never processed: keep its name, or make "
            "sure that 'onceflow lag MODULE:APP' shows none after the old workers have stopped."
        )
    kinds_found = {each.kind for each in changes}
    if {ChangeKind.TOPIC_ADDED, ChangeKind.INPUT_REMOVED} <= kinds_found and review.new.tables:
        yield "Whether a topic that replaces an input is keyed and partitioned like that input."
    if ChangeKind.INTERNAL_TOPIC_REMOVED in kinds_found:
        yield (
            "Whether you need dead letters from a removed topic. Only the running version can "
            "replay them, so do that first ('onceflow dlq list')."
        )
    if ChangeKind.PARTITIONS_ADDED in kinds_found:
        yield (
            "Whether the rescale is possible, or needs --record-key. Run its command without "
            "--execute before you stop anything: running workers must be its only obstacle."
        )
    if ChangeKind.TABLE_RENAMED in kinds_found:
        yield (
            "Whether a table was really renamed. If an unrelated table replaces it, accept that "
            "with ignore_diagnostics, so that the new table does not get its entries."
        )
    if {ChangeKind.TABLE_REMOVED, ChangeKind.TABLE_ADDED} <= kinds_found:
        yield (
            "Whether an added table replaces a removed one, and needs its state. A blue/green "
            "upgrade computes it from the input, or copies it with renamed=."
        )
