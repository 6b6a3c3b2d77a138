"""Ends an upgrade: removes the topics, the consumer group and the sink bookkeeping of old versions.

The first step is the decision. One transaction marks the versions as retired, in their own offset
backup topics and in the active version's, and moves there what later versions need to know. From
then on their workers do not start, and no cutover can activate them. All further steps only
delete. A version's offset backup topic lists its other topics and goes last, so a command that was
killed at any point can be run again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from onceflow.decisions.upgrade.cutover import SILENT, Role, Stage
from onceflow.engine.clients.context import dead_letter_topic, moments_topic, positions_topic
from onceflow.engine.clients.kafka_clients import transactional_ids
from onceflow.engine.clients.offset_backup import Directory, known_topics, record_of
from onceflow.engine.clients.topic_creation import (
    PAIRS_SUFFIX,
    REPARTITION_SUFFIX,
    ROWS_SUFFIX,
    outbox_topic,
)
from onceflow.engine.clients.upgrade_lineage import (
    ObsoleteLetters,
    bequest_in,
    failure_notes,
    former_note,
    former_versions_in,
    retired_in,
    retired_note,
)
from onceflow.engine.clients.upgrade_metadata import Note, Notes, manifest_in
from onceflow.engine.clients.upgrade_role import begun_in, reports_in, role_note
from onceflow.engine.clients.upgrade_role_writer import take_roles
from onceflow.engine.runtime.topology_description import topology_of
from onceflow.engine.runtime.upgrade_retirement import base_name
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import LEADER_SUFFIX, POSITIONS_SUFFIX, Partition
from onceflow.kafka.admin import delete_group
from onceflow.kafka.offsets import Stability
from onceflow.kafka.producer import Outgoing, fence
from onceflow.limits import FENCE_S_MAX, OFFSETS_S_MAX
from onceflow.operate.dlq.dead_letters import Routing, letter_box_of, notes_topic
from onceflow.operate.progress import counted
from onceflow.operate.reset.planning import PresentState, owners_to_fence
from onceflow.operate.upgrade.dead_letters import failures_of
from onceflow.operate.upgrade.sink_bookkeeping import check_sinks, delete_bookkeeping, sinks_of
from onceflow.operate.upgrade.versions import read_notes
from onceflow.operate.upgrade_lineage import Family, family_of
from onceflow.sinks.outbox import OutboxSink

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime

_CHANGELOG_SUFFIX: Final = "-changelog"


@dataclass(frozen=True, slots=True)
class FinishOptions:
    """The options of ``upgrade finish``.

    Attributes:
        abandon: remove the standbys that were never active, instead of the inactive versions.
        accept: give up dead letters that were not replayed, and sinks that cannot be checked.
        only: the id of the one version to remove; "" for all.
    """

    abandon: bool = False
    accept: bool = False
    only: str = ""


@dataclass(frozen=True, slots=True)
class Removal:
    """What is deleted of one version.

    Attributes:
        version: its application id, which is also the name of its consumer group.
        topics: its internal topics.
        kept_topics: other topics whose names begin with its id, and that no version uses.
        dead_letters: how many of its dead letters were not replayed, and are lost.
        is_resumed: whether an earlier command has already retired it.
    """

    version: str
    topics: tuple[str, ...]
    kept_topics: tuple[str, ...]
    dead_letters: int
    is_resumed: bool


@dataclass(frozen=True, slots=True)
class FinishPlan:
    """The steps of ``upgrade finish``.

    Attributes:
        removals: empty if the upgrade is already finished.
        sinks: the names of the sinks whose bookkeeping is deleted.
        refusals: reasons against it, each with advice.
        remains: what the command does not remove.
    """

    active: str
    options: FinishOptions
    removals: tuple[Removal, ...]
    sinks: tuple[str, ...]
    refusals: tuple[str, ...]
    remains: tuple[str, ...]


async def plan_finish(runtime: Runtime, options: FinishOptions) -> FinishPlan:
    """Return what finishing an upgrade would delete; ``runtime`` is that of any of its versions.

    Raises:
        ConfigError: the options select no version that could be removed.
    """
    return await _plan(runtime, await family_of(runtime, options.only), options)


async def _plan(runtime: Runtime, family: Family, options: FinishOptions) -> FinishPlan:
    existing = {each.topic for each in await runtime.clients.admin.partitions()}
    versions = _chosen(runtime, family, options, existing)
    in_use = _topics_in_use(runtime, family, versions)
    removals: list[Removal] = []
    refusals = await _active_obstacles(runtime, family) if versions else []
    for version in versions:
        topics = (_internal_topics(runtime, version, family.notes[version]) & existing) - in_use
        is_resumed = version in retired_in(family.bequest)
        letters = 0 if is_resumed else await _not_replayed(runtime, family, version)
        kept = _named_after(version, existing) - topics - in_use
        removal = Removal(version, (*sorted(topics),), (*sorted(kept),), letters, is_resumed)
        removals.append(removal)
        refusals += [f"{version}: {each}" for each in await _obstacles(runtime, removal, options)]
    remains = [line for each in removals for line in _remains(each, family.active)]
    sinks = (*sorted(sinks_of(runtime)),)
    return FinishPlan(family.active, options, (*removals,), sinks, (*refusals,), (*remains,))


def _chosen(
    runtime: Runtime, family: Family, options: FinishOptions, existing: Collection[str]
) -> list[str]:
    """Return the versions to remove, and those whose removal was interrupted."""
    active, retired = family.active, retired_in(family.bequest)
    if family.role(active).stage in SILENT or not family.notes[active]:
        raise ConfigError(
            f"No active version of {runtime.app.conf.id} was found on this Kafka cluster. Nothing "
            "was changed. Run the command with the code of the active version. See "
            "app/docs/blue-green.md."
        )
    known = {*family.former, *family.standbys(), family.role(active).other} - {active, ""}
    known |= {name for name in family.notes if family.role(name).other in known} - {active}
    # Versions whose topics were deleted by hand have no notes, and so no role.
    idle = [
        name
        for name in sorted(known - retired.keys())
        if family.role(name).stage in SILENT or not family.notes[name]
    ]
    standbys = [name for name in idle if not family.was_active(name)]
    chosen = standbys if options.abandon else [name for name in idle if name not in standbys]
    chosen += [
        name
        for name in sorted(retired.keys() & family.notes.keys())
        if _internal_topics(runtime, name, family.notes[name]).intersection(existing)
    ]
    chosen = [name for name in chosen if options.only in {"", name}]
    # A command that is repeated succeeds, but a standby is never passed over silently.
    is_repeated = bool(retired) and (options.abandon or not standbys)
    if chosen or (options.only in retired if options.only else is_repeated):
        return chosen
    raise ConfigError(
        f"{_why_none(active, options, idle, standbys)} Nothing was changed. See "
        "app/docs/blue-green.md."
    )


def _why_none(
    active: str, options: FinishOptions, idle: Sequence[str], standbys: Sequence[str]
) -> str:
    if options.only and options.only not in idle:
        return f"{options.only} is not a standby or an inactive version of {active}."
    if not idle:
        return f"{active} is not part of a blue/green upgrade, so there is no version to remove."
    if options.abandon:
        return f"{options.only or ', '.join(idle)} has been active: remove it without --abandon."
    return (
        f"{options.only or ', '.join(standbys)} is a standby that has never been active. Cut over "
        f"to it first, or add --abandon to remove it and keep {active}."
    )


def _internal_topics(runtime: Runtime, version: str, notes: Notes) -> set[str]:
    """Return the topics that onceflow has named for a version, whether they exist or not."""
    queue, manifest, begun = dead_letter_topic(version), manifest_in(notes), begun_in(notes)
    found = {positions_topic(version), moments_topic(version), queue, notes_topic(queue)}
    found.add(version + LEADER_SUFFIX)
    workers = Directory.of(notes).workers.values()
    changelogs = {topic for worker in workers for topic in worker.tables or ()}
    if manifest is not None:
        changelogs |= {table.changelog for table in manifest.tables.values()}
        found |= {*manifest.repartition_topics, *manifest.outbox_topics}
    else:
        # Release c43723ae lists its repartition topics among those that it writes and reads.
        between = {topic for report in reports_in(notes).values() for topic in report.between}
        found |= {each for each in between if each not in begun.sends or _is_ours(version, each)}
        sinks = [name for name, sink in sinks_of(runtime).items() if isinstance(sink, OutboxSink)]
        found |= {outbox_topic(version, name) for name in sinks}
    # A table with changelog_topic= has a topic that its user declared.
    return found | {
        each
        for each in changelogs
        if each.startswith(f"{version}-") and each.endswith(_CHANGELOG_SUFFIX)
    }


def _is_ours(version: str, topic: str) -> bool:
    is_result = topic.startswith(f"{version}-") and topic.endswith((PAIRS_SUFFIX, ROWS_SUFFIX))
    return is_result or topic.endswith(REPARTITION_SUFFIX)


def _topics_in_use(runtime: Runtime, family: Family, removed: Collection[str]) -> set[str]:
    """Return the topics of all versions that stay."""
    found = set[str]()
    if runtime.app.conf.id == family.active:
        found |= {each.name for each in topology_of(runtime).topics}
    for version, notes in family.notes.items():
        if version not in removed and notes:
            found |= known_topics(notes).keys() | begun_in(notes).sends
            found |= _internal_topics(runtime, version, notes)
    return found


def _named_after(version: str, topics: Collection[str]) -> set[str]:
    """Return the topics whose names begin with an application id, and not with a longer one."""
    ids = [
        each.removesuffix(POSITIONS_SUFFIX) for each in topics if each.endswith(POSITIONS_SUFFIX)
    ]
    longer = tuple(f"{each}-" for each in ids if len(each) > len(version))
    return {
        each for each in topics if each.startswith(f"{version}-") and not each.startswith(longer)
    }


async def _not_replayed(runtime: Runtime, family: Family, version: str) -> int:
    """Return how many of a version's dead letters have had no effect in any version."""
    box, routing = await letter_box_of(runtime, family, version), Routing(family, version)

    def count() -> int:
        replays = box.notes()
        return sum(
            not (each.place in replays or box.is_obsolete(each) or routing.is_repair(each))
            for each in box.letters(None, lambda _read, _left: None)
        )

    return await asyncio.to_thread(count)


async def _active_obstacles(runtime: Runtime, family: Family) -> list[str]:
    clients, active = runtime.clients, family.active
    if family.is_cutting_over:
        return [f"a cutover from {active} is in progress: run the command again when it has ended"]
    is_old = manifest_in(family.notes[active]) is None and bool(family.role(active).other)
    if is_old and (await clients.makers.describe_group(clients.admin, active)).members:
        reason = (
            f"the workers of {active} run an onceflow release that stops when the other version's "
            "topics are deleted: first restart them with this release"
        )
        return [reason]
    return []


async def _obstacles(runtime: Runtime, removal: Removal, options: FinishOptions) -> list[str]:
    clients, version, found = runtime.clients, removal.version, list[str]()
    if members := (await clients.makers.describe_group(clients.admin, version)).members:
        who = ", ".join(f"{each.client_id}@{each.host}" for each in members)
        found.append(
            f"its workers are running ({who}): stop them. A killed worker leaves the consumer "
            "group after its session timeout (10 s by default)"
        )
    elif not removal.is_resumed:
        sinks = await check_sinks(runtime, version)
        found += sinks.unfinished + ([] if options.accept else sinks.unchecked)
    if removal.dead_letters and not options.accept:
        found.append(
            f"its dead-letter queue has {counted(removal.dead_letters, 'record')} not yet "
            f"replayed: use 'onceflow dlq replay MODULE:APP --of {version}', or add --accept to "
            "delete them"
        )
    return found


def _remains(removal: Removal, active: str) -> Iterator[str]:
    version = removal.version
    yield (
        f"the data directories of the workers of {version} on their machines, its ACLs, and its "
        "bookkeeping in sinks that this code does not declare"
    )
    if removal.kept_topics:
        yield f"topics that onceflow may not have created: {', '.join(removal.kept_topics)}"
    if base_name(version) != base_name(active):
        yield (
            f"the deployment of {version}: its name differs from that of {active}, so a worker "
            "that is started by mistake would process all input again"
        )


def refuse_finish(plan: FinishPlan) -> None:
    """Raise DataAtRisk if there is a reason against a plan."""
    if plan.refusals:
        raise DataAtRisk(
            f"The upgrade cannot be finished yet: {'; '.join(plan.refusals)}. Nothing was changed. "
            "See app/docs/blue-green.md."
        )


async def finish(runtime: Runtime, plan: FinishPlan, say: Callable[[str], None]) -> None:
    """Remove the versions of a plan.

    Raises:
        DataAtRisk: the plan has refusals, or the versions have changed since it was made.
        OutcomeUnknown, Unreachable: run the command again.
    """
    refuse_finish(plan)
    if not plan.removals:
        return
    admin = runtime.clients.admin
    for removal in await _retire(runtime, plan, say):
        version, last = removal.version, positions_topic(removal.version)
        say(f"Deleting the consumer group and {counted(len(removal.topics), 'topic')} of {version}")
        await delete_group(admin, version)
        await delete_bookkeeping(runtime, version, say)
        await admin.delete_topics(each for each in removal.topics if each != last)
        await admin.delete_topics(each for each in removal.topics if each == last)


async def _retire(
    runtime: Runtime, plan: FinishPlan, say: Callable[[str], None]
) -> Sequence[Removal]:
    """Check the plan again while no cutover can run, and record the decision."""
    config, versions = runtime.clients.config, [each.version for each in plan.removals]
    seen = await family_of(runtime, *versions)
    partner, manifest = seen.role(plan.active).other, manifest_in(seen.notes[plan.active])
    taking = partial(take_roles, config, plan.active, partner or versions[0], manifest)
    with await asyncio.to_thread(taking) as writer:
        for version in versions:
            await _fence_workers(runtime, version, seen.notes[version], say)
        family = await family_of(runtime, *versions, read=partial(read_notes, runtime))
        current = await _plan(runtime, family, plan.options)
        refuse_finish(current)
        if current.active != plan.active or {e.version for e in current.removals} - {*versions}:
            raise DataAtRisk(
                "The roles of the versions have changed since this command started. Nothing was "
                "changed. Check 'onceflow upgrade status', and run the command again."
            )
        if retiring := [each.version for each in current.removals if not each.is_resumed]:
            say(f"Retiring {', '.join(retiring)}; a rollback is then no longer possible")
            await asyncio.to_thread(writer.write, await _decision(runtime, family, retiring))
    return current.removals


async def _fence_workers(
    runtime: Runtime, version: str, notes: Notes, say: Callable[[str], None]
) -> None:
    """End the transactions of workers that were killed, or are suspended."""
    clients = runtime.clients
    if (await clients.makers.describe_group(clients.admin, version)).members:
        return  # The plan is refused.
    partitions = [each for each in await clients.admin.partitions() if each in notes]
    with closing(clients.makers.offsets(clients.config)) as offsets:
        committed = await offsets.committed(version, partitions, Stability.LATEST, OFFSETS_S_MAX)
    for incarnation in owners_to_fence(PresentState(committed, {})):
        say(f"Fencing worker instance {incarnation}, which did not release its partitions")
        for each in transactional_ids(version, incarnation):
            await asyncio.to_thread(fence, clients.config, each, FENCE_S_MAX)


async def _decision(runtime: Runtime, family: Family, versions: Sequence[str]) -> list[Outgoing]:
    """Return the records of the transaction that retires versions."""
    active, role = family.active, family.role(family.active)
    recorded = former_versions_in(family.notes[active]).keys() | {active}
    kept: list[Note] = [former_note(*e) for e in family.former.items() if e[0] not in recorded]
    if role.other in versions:
        kept.append(role_note(Role(Stage.SPEAKS, "", role.number + 1)))
    notes: dict[str, list[Note]] = {active: kept}
    for version in versions:
        kept += [*bequest_in(family.notes[version]).items(), retired_note(version, active)]
        if version in family.former:
            kept += await _left_out_notes(runtime, family, version)
        if family.notes[version]:
            notes[version] = [retired_note(version, active)]
    return [
        Outgoing(positions_topic(version), 0, *record_of(*note))
        for version, each in notes.items()
        for note in each
    ]


async def _left_out_notes(runtime: Runtime, family: Family, version: str) -> list[Note]:
    """Return the notes with the records that a later version must leave out if it rebuilds."""
    obsolete = ObsoleteLetters(family.bequest)
    failures = await failures_of(runtime, family, version)
    failures = [each for each in failures if not each.is_shadow and each not in obsolete]
    lows: Mapping[Partition, int] = {}
    with suppress(ConfigError):  # Without the ACL, all of them are kept.
        admin = runtime.clients.admin
        lows = await admin.earliest({each.source for each in failures} & await admin.partitions())
    return [*failure_notes(version, [e for e in failures if e.offset >= lows.get(e.source, 0)])]
