"""Gathers the facts for the deployment plan with which ``onceflow check`` ends."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from onceflow.decisions.deployment.input_changes import list_topics_in_former_time
from onceflow.decisions.deployment.plan import (
    DeploymentPlan,
    Situation,
    choose_method,
    get_method,
    needs_reset,
    plan_deployment,
)
from onceflow.decisions.deployment.rules import Change, ChangeKind, Method
from onceflow.decisions.deployment.state_changes import compare_state
from onceflow.decisions.deployment.topology_changes import match_moved_agents
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.component_wiring import EngineComponents
from onceflow.engine.runtime.deployment_planning import (
    assess_deployment,
    create_situation,
    match_names,
    plan_rebuild,
)
from onceflow.engine.runtime.deployment_review import DeploymentReview
from onceflow.engine.upgrade.table_rebuild_checks import check_no_input_before_rescale
from onceflow.operate.check.rules import CheckFindingFactory, Finding
from onceflow.output_name_suffix import add_name_suffix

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
    "--execute first: it refuses if not."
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
    situation = create_situation(runtime, request.app_path, request.options)
    suffix = add_name_suffix("")
    metadata = await _read_metadata(runtime, runtime.offset_backup)
    review = await DeploymentReview.create(runtime, metadata)
    altered = request.sink_changes or ()
    if not review.known and settings.predecessor:
        return await _plan_declared_upgrade(runtime, situation, altered)
    if not review.known and suffix:
        await _check_input(runtime, review.new.tables)
    if not review.has_run:
        return plan_deployment(altered, replace(situation, has_run=False), ())
    changes, situation, standby = await assess_deployment(runtime, review, situation, altered)
    unknown = [*_iter_unknown(review, changes)]
    if standby is not None:
        unknown += _iter_unknown_of_rebuild(standby)
    elif needs_reset(choose_method(changes, situation.ignored), changes, situation):
        unknown.append(_RESET_IS_UNKNOWN)
    return plan_deployment(changes, situation, unknown)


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
    metadata = await _read_metadata(runtime, backup)
    review = await DeploymentReview.create(runtime, metadata, settings.predecessor)
    pairs = [each.split("=") for each in (settings.renamed or "").split(",") if each]
    renamed = {new.strip(): old.strip() for new, old in pairs}
    names, (old, new) = match_names(runtime, review, renamed), review.list_tables()
    changes = [
        *compare_state({e.name: e for e in old}, {names.get(e.name, e.name): e for e in new})
    ]
    needed = [e for e in changes if get_method(e, situation.ignored) is Method.REBUILD]
    listed = [Change(ChangeKind.DEFINITION_CHANGED, name, "") for name in settings.rebuild]
    guessed = {e.subject: e.old[0] for e in needed if e.kind is ChangeKind.TABLE_RENAMED}
    rebuild, standby = plan_rebuild(runtime, review, needed + listed, renamed | guessed)
    await _check_input(runtime, standby.computed if settings.upgrade_from else review.new.tables)
    upgrade: dict[str, object] = {}
    if settings.upgrade_from and {*rebuild} - {*settings.rebuild}:
        upgrade["rebuild"] = rebuild
    moved = match_moved_agents(review.running.agents, review.program.agents)
    guessed |= {new: old for new, old in moved.items() if new not in renamed}
    if guessed:
        upgrade["renamed"] = ",".join(f"{new}={old}" for new, old in (renamed | guessed).items())
    topics = list_topics_in_former_time(standby, review.new)
    situation = replace(situation, upgrade=upgrade, is_upgrade=True, former_time_topics=topics)
    return plan_deployment(
        [*changes, *altered], situation, [_CODE_IS_UNKNOWN, *_iter_unknown_of_rebuild(standby)]
    )


def _iter_unknown_of_rebuild(plan: ShadowPlan) -> Iterator[str]:
    if computed := sorted({e.definition.owner or name for name, e in plan.computed.items()}):
        yield (
            f"Whether the input still has every record that {', '.join(computed)} depends on. The "
            "cutover refuses a rebuilt table that lacks some. A new one has what the input retains."
        )


def _iter_unknown(review: DeploymentReview, changes: Sequence[Change]) -> Iterator[str]:
    yield _CODE_IS_UNKNOWN
    if review.running.program is None:
        yield (
            "The keys of the running version's group_by() calls, its key types and classes, and "
            "which inputs it still reads: its workers have not stored them. Deploy the "
            "unchanged code on this release first."
        )
    elif not review.running.program.options:
        yield (
            "The running version's event times, selections, deduplication keys, options and "
            "functions: its workers have not stored them. If you have changed one, deploy the "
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
    yield from _iter_unknown_of_changes(review, {each.kind for each in changes})


def _iter_unknown_of_changes(
    review: DeploymentReview, kinds_found: set[ChangeKind]
) -> Iterator[str]:
    if {ChangeKind.TOPIC_ADDED, ChangeKind.INPUT_REMOVED} <= kinds_found and review.new.tables:
        yield "Whether a topic that replaces an input is keyed and partitioned like that input."
    if ChangeKind.EVENT_TIME_CHANGED in kinds_found:
        yield (
            "Whether the new event time leaves the same records in the open windows. If not, the "
            "cutover asks you to stop the producers until these windows have closed."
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
