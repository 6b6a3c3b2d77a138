"""Finds the dead-letter records that affect a reset or a blue/green upgrade.

- Reset: the application may read a failed record again. If that record was also replayed
  from the DLQ, the application would process it twice.
- Cutover: if the standby version failed on a record, the standby's state lacks that
  record.
- Removal of a version: the list of the version's failed records must be kept. A later
  version may rebuild a table from the input, and needs the list to skip those records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import structs

from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.decisions.upgrade.table_manifest import ShadowPlan
from onceflow.engine.clients.topic_creation import PENDING_SUFFIX, REPARTITION_SUFFIX
from onceflow.engine.delivery.sink_baselines import build_baseline_requests
from onceflow.engine.delivery.sink_loss_detection import find_recorded_sinks
from onceflow.engine.failures.dead_letters import NO_OFFSET
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import (
    ObsoleteDeadLetters,
    build_obsolete_dead_letter_records,
    build_standby_reset_record,
    iter_retired_dead_letters,
)
from onceflow.engine.metadata.fates import build_reset_tombstones
from onceflow.engine.metadata.first_topic_ids import find_first_topic_ids
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import find_manifest, find_role, find_standby_plan
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.engine.runtime.topology_description import (
    TopologyEdge,
    find_reachable_nodes,
    may_be_internal_topic,
)
from onceflow.engine.upgrade.dead_letter_reader import DeadLetterReader
from onceflow.environment import env
from onceflow.ids import Partition, is_same_topic
from onceflow.kafka.committed_offsets import OffsetReadConsistency
from onceflow.limits import OFFSETS_S_MAX
from onceflow.operate.dlq.dead_letters import DeadLetterId, RedriveReceipt, open_dlq_of_version
from onceflow.operate.dlq.lost_originals import find_lost_copies, find_originals
from onceflow.operate.reset.planning import ResetPlan, find_first_reads
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.operate.upgrade_version_history import (
    AppVersionFamily,
    find_standby_copy_blockers,
    read_version_family,
)

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_REPAIR_S_MAX: Final = 5.0
"""How long to wait for the standby of a blue/green upgrade to process replayed dead letters.

Any that are still unprocessed after the wait count as missing from the standby's state.
"""

_REPAIR_POLL_S: Final = 0.1


async def read_agent_failures(
    runtime: EngineRuntime, family: AppVersionFamily, version: str
) -> list[DeadLetterLocation]:
    """Return the dead-letter records that one app version's agents wrote, in DLQ order."""
    failures = await DeadLetterReader(runtime.clients, version).read_new_dead_letters()
    receipts = await _read_redrive_receipts(runtime, family, version) if failures else {}
    reused = _list_reusable_topics(runtime, family, failures)
    failures = [
        each if each.source.topic in reused else structs.replace(each, original=None)
        for each in failures
    ]
    return [
        structs.replace(each, was_replayed=True, replayed_ms=receipt.unix_ms)
        if (receipt := receipts.get(DeadLetterId(*each.place)))
        else each
        for each in failures
    ]


def _list_reusable_topics(
    runtime: EngineRuntime, family: AppVersionFamily, failures: Iterable[DeadLetterLocation]
) -> set[str]:
    """Return the topics that were recreated, or that may be at any time because of a pattern."""
    found = set(filter(runtime.context.topology.find_patterns, {e.source.topic for e in failures}))
    first_ids = find_first_topic_ids(family.inherited_metadata)
    for metadata in family.notes.values():
        found.update(metadata.scan(kinds.PATTERN_TOPIC))
        own_ids = first_ids | find_first_topic_ids(metadata)
        for name, at in metadata.scan(kinds.TOPIC).items():
            if not is_same_topic(own_ids.get(name, at.topic_id), at.topic_id):
                found.add(name)
    return found


async def _read_redrive_receipts(
    runtime: EngineRuntime, family: AppVersionFamily, version: str
) -> dict[DeadLetterId, RedriveReceipt]:
    return await asyncio.to_thread(
        (await open_dlq_of_version(runtime, family, version)).read_receipts
    )


class ShadowFailures(NamedTuple):
    """The numbers of records that failed in a standby.

    Fields:
        missing: Those that its state lacks.
        uncertain: Those whose replayed copies were deleted with their topic, processed or not.
    """

    missing: int = 0
    uncertain: int = 0


async def count_shadow_failures(runtime: EngineRuntime, standby: str) -> ShadowFailures:
    """Count the records that are missing from a standby's state because they failed.

    ``standby`` is the inactive version in a blue/green upgrade. The failed records are read
    from its DLQ.

    Replaying a record from the DLQ writes a copy of the record. The record still counts as
    missing until ``standby`` has processed that copy.
    """
    failures = await DeadLetterReader(runtime.clients, standby).read_new_dead_letters()
    if not failures:
        return ShadowFailures()
    family = await read_version_family(runtime, standby)
    metadata, obsolete = family.notes[standby], ObsoleteDeadLetters(family.inherited_metadata)
    skipped = (find_standby_plan(metadata) or ShadowPlan()).skipped
    # Release 0.1.3 does not record the mode in which a record failed.
    has_modes = find_manifest(metadata) is not None and family.was_active(standby)
    lacking = [
        each
        for each in failures
        if (each.is_shadow or not has_modes)
        and each not in obsolete
        and each.source.topic not in skipped
    ]
    receipts = await _read_redrive_receipts(runtime, family, standby) if lacking else {}
    # The standby would drop a replayed copy if it became active before processing the copy.
    copies = {
        each: (
            each.source
            if replay.partition is None
            else Partition(each.source.topic, replay.partition),
            offset,
        )
        for each in lacking
        if (replay := receipts.get(DeadLetterId(*each.place)))
        and (offset := replay.offset) is not None
    }
    # A committed offset says nothing about a copy in an earlier topic of the same name.
    reused = _list_reusable_topics(runtime, family, copies)
    lost = await find_lost_copies(
        runtime, {each: at for each, at in copies.items() if each.source.topic in reused}
    )
    present = [at for each, at in copies.items() if each not in lost]
    not_replayed = sum(each.place not in receipts for each in lacking)
    unprocessed = await _count_unprocessed_records(runtime, standby, present)
    return ShadowFailures(not_replayed + unprocessed, len(lost))


async def _count_unprocessed_records(
    runtime: EngineRuntime, version: str, records: Collection[tuple[Partition, int]]
) -> int:
    """Return how many of ``records`` the application ``version`` has yet to process.

    Each record is given as (partition, offset). It counts as processed once the version's
    committed offset is past it. The version gets up to `_REPAIR_S_MAX` seconds to process
    all the records before the remaining ones are counted.
    """
    if not records:
        return 0
    partitions, until_s = sorted({each for each, _ in records}), env.monotonic() + _REPAIR_S_MAX
    with closing(runtime.clients.factories.offsets(runtime.clients.config)) as offsets:
        while True:
            found = await offsets.fetch_committed(
                version, partitions, OffsetReadConsistency.LATEST, OFFSETS_S_MAX
            )
            left = sum((found[each].offset or 0) <= offset for each, offset in records)
            if not left or env.monotonic() >= until_s:
                return left
            await asyncio.sleep(_REPAIR_POLL_S)


async def add_version_effects_to_reset_plan(
    runtime: EngineRuntime,
    plan: ResetPlan,
    state: StoppedAppState,
    is_reprocessed: Callable[[DeadLetterLocation], bool] | None = None,
) -> tuple[ResetPlan, list[DeadLetterLocation]]:
    """Complete a reset plan with its effects on dead letters and on other app versions.

    ``is_reprocessed`` is for a caller that knows better than the offsets which failures repeat.

    Returns:
        The completed plan, and each dead letter that has been replayed from the DLQ. After the
        reset, the app could process such a record twice: once as the original, and once as the
        replayed copy.
    """
    own, family = plan.app_id, await read_version_family(runtime)
    metadata, is_standby = family.notes[own], family.get_role(own).stage in SHADOW_STAGES
    failures = [] if is_standby else [*iter_retired_dead_letters(family.inherited_metadata)]
    for version in [own] if is_standby else family.former:
        failures += await read_agent_failures(runtime, family, version)
    failures, earlier = [*dict.fromkeys(failures)], ObsoleteDeadLetters(family.inherited_metadata)
    # A standby leaves out the records that failed in an active version, also after a reset.
    has_modes = is_standby and family.was_active(own)
    affected = [each for each in failures if each.is_shadow or not has_modes]
    inputs = [e for e in affected if e.offset < NO_OFFSET and not _is_from_internal_topic(e, state)]
    originals = await find_originals(runtime, family, state, inputs, find_first_reads(plan, state))
    affected = [e for e in affected if e not in originals.lost or e in originals.read_again]
    reprocessed = _find_reprocessed_failures(affected, plan, state)
    if is_reprocessed is not None:
        reprocessed = [e for e in affected if e.offset < NO_OFFSET and is_reprocessed(e)]
    reprocessed += originals.read_again
    obsolete = {each for each in reprocessed if not each.was_replayed and each not in earlier}
    records = [*_build_lineage_reset_records(metadata, plan.tables)]
    # Without a copy to stand in for the original, a later rebuild must not skip the original.
    uncopied = {each for each in originals.without_copy if each not in earlier}
    uncopied.intersection_update(reprocessed)
    records += build_obsolete_dead_letter_records(failures, obsolete | uncopied)
    has_repairs = is_standby and plan.tables is TableResetMode.KEPT
    replayed = [
        originals.read_again.get(each, each)
        for each in affected
        if each.was_replayed and each.offset < NO_OFFSET and (has_repairs or not each.is_shadow)
        if each not in originals.without_copy
    ]
    blockers = [*plan.refusals, *await find_standby_copy_blockers(runtime)]
    starts = find_first_reads(plan, state)
    untraced = [
        each
        for each in obsolete
        if _is_from_internal_topic(each, state) and not _is_read_again(each, starts)
    ]
    plan = replace(plan, obsolete_letters=len(obsolete), untraced_letters=untraced)
    return replace(plan, notes=records, refusals=blockers), replayed


def _build_lineage_reset_records(
    metadata: MetadataRecords, tables: TableResetMode
) -> Iterator[MetadataRecord]:
    """Yield the changes that a reset makes to the metadata records; see `metadata.kinds`."""
    yield from build_baseline_requests(metadata, find_recorded_sinks(metadata))
    is_emptied = tables is TableResetMode.EMPTIED
    is_standby = find_role(metadata).stage in SHADOW_STAGES
    if is_emptied and is_standby:
        yield build_standby_reset_record(metadata)
    yield from build_reset_tombstones(metadata, empties_tables=is_emptied, is_standby=is_standby)


def _find_reprocessed_failures(
    failures: Collection[DeadLetterLocation], plan: ResetPlan, state: StoppedAppState
) -> list[DeadLetterLocation]:
    """Return the ``failures`` that a reset would process again.

    Each failure is the original location of a dead-lettered record.
    """
    starts = find_first_reads(plan, state)
    # A dead-letter record does not say which input produced an original in a repartition topic. Any
    # rewind upstream may therefore produce that original again.
    rewound = {p.topic for p, at, to in plan.moves if at is None or state.is_rewind(p, at, to)}
    topics = {each.source.topic for each in failures}
    refilled = {each for each in topics if rewound and _may_be_fed_by(each, rewound, state)}
    return [
        each
        for each in failures
        if (
            _is_read_again(each, starts)
            # `find_originals` has found those with a fingerprint in the new topic.
            and (each.source not in state.made_again or each.original is not None)
            and not _stays_marked(each, plan, state)
        )
        or (each.source.topic in refilled and _is_from_internal_topic(each, state))
    ]


def _is_read_again(failure: DeadLetterLocation, starts: Mapping[Partition, int]) -> bool:
    return NO_OFFSET > failure.offset >= starts.get(failure.source, failure.offset + 1)


def _may_be_fed_by(topic: str, inputs: Collection[str], state: StoppedAppState) -> bool:
    """Return False only if all that an internal topic gets is known to come from other inputs."""
    if state.topology is None:
        return True
    edges = [TopologyEdge(each.end, each.start, each.kind) for each in state.topology.edges]
    upstream = find_reachable_nodes([f"topic:{topic}"], edges)
    sources = upstream - {each.start for each in edges}
    external = {f"topic:{e.name}" for e in state.topology.topics if not e.is_own}
    is_known = bool(sources) and sources <= external and not state.topology.notes
    return not is_known or any(f"topic:{each}" in upstream for each in inputs)


def _stays_marked(failure: DeadLetterLocation, plan: ResetPlan, state: StoppedAppState) -> bool:
    """Return whether an agent in key order will skip a failed record that it reads again.

    A table marks the finished records of a pending topic until the committed offset passes them.
    """
    if plan.tables is TableResetMode.EMPTIED or not failure.source.topic.endswith(PENDING_SUFFIX):
        return False
    last = state.committed[failure.source].offset
    if last is None and (backup := state.kept.get(failure.source)):
        last = backup.offset
    return failure.offset >= (last or 0)


def _is_from_internal_topic(failure: DeadLetterLocation, state: StoppedAppState) -> bool:
    topic = failure.source.topic
    is_read = any(each.topic == topic for each in state.bounds)
    is_repartition = topic in state.between or topic.endswith(REPARTITION_SUFFIX)
    return is_repartition or (not is_read and may_be_internal_topic(topic, f"{failure.version}-"))
