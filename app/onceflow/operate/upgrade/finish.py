"""Finishes an upgrade: deletes old versions' topics, consumer groups and sink bookkeeping.

There are two steps:

1. One transaction marks the old application versions as *retired*. From then on, their
   workers do not start, and no cutover can activate them. The mark is written to the
   metadata of each old version and of the active version. The transaction also copies
   some of the old metadata to the active version, because later versions still need it.
2. The resources of the old versions are deleted.

Each version keeps its metadata, including the list of its topics, in its offset backup
topic. That topic is deleted last. If the command is killed, it can therefore be run again
and still finds the remaining topics.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.harms import Harm, HarmName, list_refusals
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.engine.clients.offset_backup import QueryRoutingDirectory
from onceflow.engine.clients.standby_topic import standby_topic_name
from onceflow.engine.clients.topic_creation import (
    PAIRS_SUFFIX,
    REPARTITION_SUFFIX,
    ROWS_SUFFIX,
    outbox_topic_name,
)
from onceflow.engine.clients.upgrade_role_writer import acquire_role_writer
from onceflow.engine.context.worker_context import (
    dead_letter_topic_name,
    late_topic_name,
    offset_backup_topic_name,
    replay_checkpoint_topic,
)
from onceflow.engine.failures.dead_letter_receipts import receipt_topic_name
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import (
    ObsoleteDeadLetters,
    build_dead_letter_records,
)
from onceflow.engine.metadata.fates import select_records_kept_after_retirement
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import (
    find_manifest,
    find_version_info,
    find_worker_reports,
)
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.engine.upgrade.retired_version_check import strip_version_suffix
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import LEADER_SUFFIX, PATTERN_SUFFIX, POSITIONS_SUFFIX, Partition
from onceflow.kafka.admin import delete_group
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.operate.dlq.dead_letters import (
    RedriveVersionRouter,
    open_dlq_of_version,
)
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.stopped_app.fencing import fence_former_workers
from onceflow.operate.stopped_app.inspection import inspect_stopped_app
from onceflow.operate.stopped_app.requirements import REQUIREMENTS
from onceflow.operate.upgrade.dead_letter_impact import read_agent_failures
from onceflow.operate.upgrade.sink_cleanup import (
    UnfinishedSinkWork,
    delete_bookkeeping,
    find_unfinished_sink_work,
    get_app_sinks,
)
from onceflow.operate.upgrade.version_state_reader import fetch_version_metadata
from onceflow.operate.upgrade_version_history import AppVersionFamily, read_version_family
from onceflow.sinks.outbox import OutboxSink

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_CHANGELOG_SUFFIX: Final = "-changelog"
_REQUIREMENTS: Final = REQUIREMENTS["upgrade finish"]


@dataclass(frozen=True, slots=True)
class UpgradeFinishOptions:
    """The options of ``upgrade finish``, which removes unused application versions.

    Attributes:
        abandon: If False, remove the old versions, which were active before a cutover. If
            True, remove the new versions (standbys) that have never been active.
        accept: The names of the harms despite which to proceed.
        only: If not empty, remove only the version with this application id.
    """

    abandon: bool = False
    accept: Collection[str] = ()
    only: str = ""


@dataclass(frozen=True, slots=True)
class VersionRemovalPlan:
    """Lists what ``upgrade finish`` deletes and keeps for one application version.

    Attributes:
        version: The version's application id, which is also the name of its consumer group.
        topics: The version's internal topics, which are deleted.
        kept_topics: Other unused topics whose names begin with the version's id. They are not
            deleted, because they hold late records, or onceflow may not have created them.
        dead_letters: The number of the version's dead-letter records that were never replayed, and
            will be lost.
        is_resumed: Whether an earlier, interrupted command has already begun to remove the version.
    """

    version: str
    topics: tuple[str, ...]
    kept_topics: tuple[str, ...]
    dead_letters: int
    is_resumed: bool


@dataclass(frozen=True, slots=True)
class UpgradeFinishPlan:
    """Describes what ``upgrade finish`` will delete, and which reasons block it.

    Attributes:
        removals: One plan for each application version to remove. Empty if the upgrade is already
            finished.
        sinks: The names of the sinks in which onceflow's bookkeeping for these versions is deleted.
        refusals: The reasons that block the command, each with advice for the user.
        remains: Descriptions of the resources that the command does not remove.
    """

    active: str
    options: UpgradeFinishOptions
    removals: tuple[VersionRemovalPlan, ...]
    sinks: tuple[str, ...]
    refusals: tuple[str, ...]
    remains: tuple[str, ...]


async def plan_upgrade_finish(
    runtime: EngineRuntime, options: UpgradeFinishOptions
) -> UpgradeFinishPlan:
    """Return a plan for deleting the resources of unused versions after an upgrade.

    ``runtime`` may belong to any version of the application.

    Raises:
        ConfigError: The options select no version that could be removed.
    """
    return await _build_finish_plan(
        runtime, await read_version_family(runtime, options.only), options
    )


async def _build_finish_plan(
    runtime: EngineRuntime, family: AppVersionFamily, options: UpgradeFinishOptions
) -> UpgradeFinishPlan:
    existing = {each.topic for each in await runtime.clients.admin.list_partitions()}
    versions = _select_versions_to_remove(runtime, family, options, existing)
    in_use = _list_topics_in_use(runtime, family, versions)
    removals: list[VersionRemovalPlan] = []
    blockers: list[str] = []
    if versions and family.is_cutting_over:
        blockers.append(
            f"a cutover from {family.active} is in progress: run the command again when it has "
            "ended"
        )
    for version in versions:
        topics = (
            _list_internal_topics(runtime, version, family.notes[version]) & existing
        ) - in_use
        topics |= await _find_unused_late_topic(
            runtime, version, family.notes[version], existing - in_use
        )
        is_resumed = version in family.inherited_metadata.scan(kinds.RETIRED_VERSION)
        unreplayed = (
            0 if is_resumed else await _count_unreplayed_dead_letters(runtime, family, version)
        )
        kept_topics = _find_topics_with_id_prefix(version, existing) - topics - in_use
        removal = VersionRemovalPlan(
            version, (*sorted(topics),), (*sorted(kept_topics),), unreplayed, is_resumed
        )
        removals.append(removal)
        blockers += [
            f"{version}: {each}" for each in await _find_removal_blockers(runtime, removal, options)
        ]
    remains = [
        line for each in removals for line in _describe_resources_not_removed(each, family.active)
    ]
    sinks = (*sorted(get_app_sinks(runtime)),)
    return UpgradeFinishPlan(family.active, options, (*removals,), sinks, (*blockers,), (*remains,))


def _select_versions_to_remove(
    runtime: EngineRuntime,
    family: AppVersionFamily,
    options: UpgradeFinishOptions,
    existing: Collection[str],
) -> list[str]:
    """Return the ids of the application versions that ``upgrade finish`` should remove.

    The result includes versions whose earlier removal was interrupted.
    """
    active, retired = family.active, family.inherited_metadata.scan(kinds.RETIRED_VERSION)
    if family.get_role(active).stage in SHADOW_STAGES or not family.notes[active]:
        raise ConfigError(
            f"No active version of {runtime.app.conf.id} was found on this Kafka cluster. Nothing "
            "was changed. Run the command with the code of the active version. See "
            "'onceflow docs blue-green'."
        )
    known = {*family.former, *family.list_standbys(), family.get_role(active).other} - {active, ""}
    known |= {name for name in family.notes if family.get_role(name).other in known} - {active}
    # Versions whose topics were deleted manually have no metadata records, and so no role.
    idle = [
        name
        for name in sorted(known - retired.keys())
        if family.get_role(name).stage in SHADOW_STAGES or not family.notes[name]
    ]
    standbys = [name for name in idle if not family.was_active(name)]
    chosen = standbys if options.abandon else [name for name in idle if name not in standbys]
    chosen += [
        name
        for name in sorted(retired.keys() & family.notes.keys())
        if _list_internal_topics(runtime, name, family.notes[name]).intersection(existing)
    ]
    chosen = [name for name in chosen if options.only in {"", name}]
    # A command that is repeated succeeds, but a standby is never passed over silently.
    is_repeated = bool(retired) and (options.abandon or not standbys)
    if chosen or (options.only in retired if options.only else is_repeated):
        return chosen
    raise ConfigError(
        f"{_explain_nothing_to_remove(active, options, idle, standbys)} Nothing was changed. See "
        "'onceflow docs blue-green'."
    )


def _explain_nothing_to_remove(
    active: str, options: UpgradeFinishOptions, idle: Sequence[str], standbys: Sequence[str]
) -> str:
    if options.only and options.only not in idle:
        return f"{options.only} is neither a new nor an inactive version of {active}."
    if not idle:
        return f"{active} is not part of a blue/green upgrade, so there is no version to remove."
    if options.abandon:
        return f"{options.only or ', '.join(idle)} has been active: remove it without --abandon."
    return (
        f"{options.only or ', '.join(standbys)} is a new version that has never been active. "
        f"Cut over to it first, or add --abandon to remove it and keep {active}."
    )


def _list_internal_topics(
    runtime: EngineRuntime, version: str, metadata: MetadataRecords
) -> set[str]:
    """Return the names of a version's internal topics, whether or not they exist."""
    queue, manifest, version_info = (
        dead_letter_topic_name(version),
        find_manifest(metadata),
        find_version_info(metadata),
    )
    found = {
        offset_backup_topic_name(version),
        replay_checkpoint_topic(version),
        standby_topic_name(version),
        queue,
        receipt_topic_name(queue),
    }
    found.add(version + LEADER_SUFFIX)
    found |= {p.topic for p in metadata.scan(kinds.POSITION) if p.topic.endswith(PATTERN_SUFFIX)}
    workers = QueryRoutingDirectory.from_metadata(metadata).workers.values()
    changelogs = {topic for worker in workers for topic in worker.tables or ()}
    if manifest is not None:
        changelogs |= {table.changelog for table in manifest.tables.values()}
        found |= {*manifest.repartition_topics, *manifest.outbox_topics}
    else:
        # Release 0.1.3 stored no manifest. Its reports list the repartition topics among those
        # that it writes and reads.
        between = {
            topic for report in find_worker_reports(metadata).values() for topic in report.between
        }
        found |= {
            each
            for each in between
            if each not in version_info.sends or _is_generated_topic(version, each)
        }
        sinks = [
            name for name, sink in get_app_sinks(runtime).items() if isinstance(sink, OutboxSink)
        ]
        found |= {outbox_topic_name(version, name) for name in sinks}
    # A table with changelog_topic= has a topic that its user declared.
    return found | {
        each
        for each in changelogs
        if each.startswith(f"{version}-") and each.endswith(_CHANGELOG_SUFFIX)
    }


async def _find_unused_late_topic(
    runtime: EngineRuntime, version: str, metadata: MetadataRecords, existing: Collection[str]
) -> set[str]:
    """Return a version's default late topic if it has no records. They would be the only copy."""
    name, admin = late_topic_name(version), runtime.clients.admin
    declared = metadata.scan(kinds.TOPIC).keys() | find_version_info(metadata).sends
    if name not in existing or name in declared or runtime.context.own_late_topic is None:
        return set()
    partitions = [each for each in await admin.list_partitions() if each.topic == name]
    ends = await admin.fetch_end_offsets(partitions)
    return {name} if ends == await admin.fetch_start_offsets(partitions) else set()


def _is_generated_topic(version: str, topic: str) -> bool:
    is_result = topic.startswith(f"{version}-") and topic.endswith((PAIRS_SUFFIX, ROWS_SUFFIX))
    return is_result or topic.endswith(REPARTITION_SUFFIX)


def _list_topics_in_use(
    runtime: EngineRuntime, family: AppVersionFamily, removed: Collection[str]
) -> set[str]:
    """Return the topics that the remaining versions of a blue/green upgrade still use."""
    found = set[str]()
    if runtime.app.conf.id == family.active:
        found |= {each.name for each in describe_topology(runtime).topics}
    for version, metadata in family.notes.items():
        if version not in removed and metadata:
            found |= metadata.scan(kinds.TOPIC).keys() | find_version_info(metadata).sends
            found |= _list_internal_topics(runtime, version, metadata)
    return found


def _find_topics_with_id_prefix(version: str, topics: Collection[str]) -> set[str]:
    """Return the topics whose names begin with the application id ``version``.

    Topics of an application with a longer id are left out. For example, the result for ``shop``
    omits the topics of ``shop-v2``.
    """
    ids = [
        each.removesuffix(POSITIONS_SUFFIX) for each in topics if each.endswith(POSITIONS_SUFFIX)
    ]
    longer = tuple(f"{each}-" for each in ids if len(each) > len(version))
    return {
        each for each in topics if each.startswith(f"{version}-") and not each.startswith(longer)
    }


async def _count_unreplayed_dead_letters(
    runtime: EngineRuntime, family: AppVersionFamily, version: str
) -> int:
    """Count the dead letters of an application version that still need to be replayed.

    These dead letters are not counted:

    - those that were already replayed from the DLQ;
    - those whose original record is processed again because of an application reset;
    - those that failed in shadow mode.
    """
    dlq, routing = (
        await open_dlq_of_version(runtime, family, version),
        RedriveVersionRouter(family, version),
    )

    def count_unreplayed() -> int:
        receipts, discards = dlq.read_receipts_and_discards()
        return sum(
            not (
                each.place in receipts
                or each.place in discards
                or dlq.is_reprocessed_by_reset(each)
                or routing.failed_in_shadow_mode(each)
            )
            for each in dlq.read_dead_letters(None, lambda _read, _left: None)
        )

    return await asyncio.to_thread(count_unreplayed)


async def _find_removal_blockers(
    runtime: EngineRuntime, removal: VersionRemovalPlan, options: UpgradeFinishOptions
) -> list[str]:
    version, sinks = removal.version, UnfinishedSinkWork([], [], [])
    stopped = await inspect_stopped_app(runtime.app, _REQUIREMENTS, version)
    if not (stopped.members or removal.is_resumed):
        sinks = await find_unfinished_sink_work(runtime, version)
    blockers = replace(stopped, in_doubt=sinks.in_doubt).find_refusals(_REQUIREMENTS)
    harms = [Harm(HarmName.UNCHECKED_SINK, each) for each in sinks.unchecked]
    if removal.dead_letters:
        text = (
            f"its dead-letter queue has {pluralize(removal.dead_letters, 'record')} not yet "
            f"replayed, which would be deleted: use 'onceflow dlq replay MODULE:APP --of {version} "
            "--all --execute'."
        )
        harms.append(Harm(HarmName.LOST_DEAD_LETTERS, text))
    refusals = [each.removesuffix(".") for each in list_refusals(harms, options.accept)]
    return [*blockers, *sinks.undelivered, *refusals]


def _describe_resources_not_removed(removal: VersionRemovalPlan, active: str) -> Iterator[str]:
    version = removal.version
    yield (
        f"the data directories of the workers of {version} on their machines, its ACLs, and its "
        "bookkeeping in sinks that this code does not declare"
    )
    if (late := late_topic_name(version)) in removal.kept_topics:
        yield f"the late topic {late}: delete it when you have dealt with its records"
    if others := [each for each in removal.kept_topics if each != late]:
        yield f"topics that onceflow may not have created: {', '.join(others)}"
    if strip_version_suffix(version) != strip_version_suffix(active):
        yield (
            f"the deployment of {version}: its name differs from that of {active}, so a worker "
            "that is started by mistake would process all input again"
        )


def check_finish_allowed(plan: UpgradeFinishPlan) -> None:
    """Raise `DataAtRisk` if anything blocks the plan."""
    if plan.refusals:
        raise DataAtRisk(
            f"The upgrade cannot be finished yet: {'; '.join(plan.refusals)}. Nothing was changed. "
            "See 'onceflow docs blue-green'."
        )


async def execute_upgrade_finish(
    runtime: EngineRuntime, plan: UpgradeFinishPlan, report: Callable[[str], None]
) -> None:
    """Mark the plan's application versions as retired, and delete their resources.

    A retired version can never start or become active again.

    Raises:
        DataAtRisk: The plan is blocked, or the versions have changed since the plan was made.
        OutcomeUnknown, Unreachable: The removal may be incomplete. Run the command again.
    """
    check_finish_allowed(plan)
    if not plan.removals:
        return
    admin = runtime.clients.admin
    for removal in await _retire_versions(runtime, plan, report):
        version, last = removal.version, offset_backup_topic_name(removal.version)
        report(
            f"Deleting the consumer group and {pluralize(len(removal.topics), 'topic')} of "
            f"{version}"
        )
        await delete_group(admin, version)
        await delete_bookkeeping(runtime, version, report)
        await admin.delete_topics(each for each in removal.topics if each != last)
        await admin.delete_topics(each for each in removal.topics if each == last)


async def _retire_versions(
    runtime: EngineRuntime, plan: UpgradeFinishPlan, report: Callable[[str], None]
) -> Sequence[VersionRemovalPlan]:
    """Retire the application versions in ``plan``, so that they can never run again.

    Their workers are fenced. Return the updated removal plans.
    """
    config, versions = runtime.clients.config, [each.version for each in plan.removals]
    seen = await read_version_family(runtime, *versions)
    other_version = seen.get_role(plan.active).other
    taking = partial(acquire_role_writer, config, plan.active, other_version or versions[0])
    # Holding the role writer locks out cutovers while the plan is checked again.
    with await asyncio.to_thread(taking) as writer:
        for version in versions:
            stopped = await inspect_stopped_app(runtime.app, _REQUIREMENTS, version)
            if not stopped.members:  # Otherwise the plan will be rejected.
                owners = stopped.unreleased_owners
                await asyncio.to_thread(fence_former_workers, config, version, owners, report)
        family = await read_version_family(
            runtime, *versions, read=partial(fetch_version_metadata, runtime)
        )
        current = await _build_finish_plan(runtime, family, plan.options)
        check_finish_allowed(current)
        if current.active != plan.active or {e.version for e in current.removals} - {*versions}:
            raise DataAtRisk(
                "The roles of the versions have changed since this command started. Nothing was "
                "changed. Check 'onceflow upgrade status MODULE:APP', and run the command again."
            )
        if retiring := [each.version for each in current.removals if not each.is_resumed]:
            lost = "a cutover" if plan.options.abandon else "a rollback"
            report(f"Retiring {', '.join(retiring)}; {lost} is then no longer possible")
            await asyncio.to_thread(
                writer.write, await _build_retirement_records(runtime, family, retiring)
            )
    return current.removals


async def _build_retirement_records(
    runtime: EngineRuntime, family: AppVersionFamily, versions: Sequence[str]
) -> list[OutgoingRecord]:
    """Return the metadata records that mark ``versions`` as retired, so they never run again.

    The caller must write all records in one transaction.
    """
    active, role = family.active, family.get_role(family.active)
    recorded = family.notes[active].scan(kinds.FORMER_VERSION).keys() | {active}
    active_records: list[MetadataRecord] = [
        kinds.FORMER_VERSION.encode(*e) for e in family.former.items() if e[0] not in recorded
    ]
    if role.other in versions:
        active_records.append(
            kinds.ROLE.encode(None, UpgradeRole(UpgradeStage.ACTIVE, "", role.number + 1))
        )
    metadata: dict[str, list[MetadataRecord]] = {active: active_records}
    # Copy the metadata that later versions still need to the active version.
    for version in versions:
        active_records += [
            *select_records_kept_after_retirement(family.notes[version]),
            kinds.RETIRED_VERSION.encode(version, active),
        ]
        if version in family.former:
            active_records += await _build_skip_list_records(runtime, family, version)
        if family.notes[version]:
            metadata[version] = [kinds.RETIRED_VERSION.encode(version, active)]
    return [
        OutgoingRecord(offset_backup_topic_name(version), 0, *record)
        for version, each in metadata.items()
        for record in each
    ]


async def _build_skip_list_records(
    runtime: EngineRuntime, family: AppVersionFamily, version: str
) -> list[MetadataRecord]:
    """Return metadata records that list the input records on which ``version`` failed.

    A later version may rebuild a table from the same input. It must then skip the listed
    input records.
    """
    obsolete = ObsoleteDeadLetters(family.inherited_metadata)
    failures = await read_agent_failures(runtime, family, version)
    failures = [each for each in failures if not each.is_shadow and each not in obsolete]
    lows: Mapping[Partition, int] = {}
    with suppress(ConfigError):  # Without the ACL, all of them are kept.
        admin = runtime.clients.admin
        lows = await admin.fetch_start_offsets(
            {each.source for each in failures} & await admin.list_partitions()
        )
    return [
        *build_dead_letter_records(
            version, [e for e in failures if e.offset >= lows.get(e.source, 0)]
        )
    ]
