"""Finds the dead letters that matter to a cutover, a reset or the removal of a version."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from msgspec import structs

from onceflow.decisions.upgrade.cutover import SILENT
from onceflow.decisions.upgrade.manifest import StandbyPlan
from onceflow.engine.clients.offset_backup import record_of
from onceflow.engine.clients.state_provenance import correction_keys, first_offset_keys
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.clients.upgrade_lineage import (
    Failure,
    ObsoleteLetters,
    failures_in,
    obsolete_notes,
    standby_reset_note,
)
from onceflow.engine.clients.upgrade_metadata import Notes, manifest_in, plan_in, standby_keys
from onceflow.engine.clients.upgrade_role import role_in
from onceflow.engine.runtime.topology_description import is_within
from onceflow.engine.runtime.upgrade_dead_letters import DeadLetterReader
from onceflow.environment import env
from onceflow.ids import Partition
from onceflow.kafka.offsets import Stability
from onceflow.limits import OFFSETS_S_MAX
from onceflow.operate.dlq.dead_letters import LetterId, Replayed, letter_box_of
from onceflow.operate.reset.planning import PresentState, ResetPlan, Tables
from onceflow.operate.upgrade_lineage import Family, copy_obstacles, family_of

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import Runtime

_REPAIR_S_MAX: Final = 5.0
"""How long a check waits for a standby to process the records that were just replayed."""

_REPAIR_POLL_S: Final = 0.1


async def failures_of(runtime: Runtime, family: Family, version: str) -> list[Failure]:
    """Return the dead letters of a version's agents, in the order of its queue."""
    found = await DeadLetterReader(runtime.clients, version).read_on()
    replays = await _replays(runtime, family, version) if found else {}
    return [structs.replace(each, was_replayed=each.place in replays) for each in found]


async def _replays(runtime: Runtime, family: Family, version: str) -> dict[LetterId, Replayed]:
    return await asyncio.to_thread((await letter_box_of(runtime, family, version)).notes)


async def shadow_failures(runtime: Runtime, standby: str) -> int:
    """Return how many records a standby has dead-lettered in shadow mode, and its state lacks.

    A replayed record counts until the standby has processed it, because it is dropped once the
    standby is active.
    """
    failures = await DeadLetterReader(runtime.clients, standby).read_on()
    if not failures:
        return 0
    family = await family_of(runtime, standby)
    notes, obsolete = family.notes[standby], ObsoleteLetters(family.bequest)
    skipped = (plan_in(notes) or StandbyPlan()).skipped
    # Release c43723ae does not record the mode in which a record failed.
    has_modes = manifest_in(notes) is not None and family.was_active(standby)
    lacking = [
        each
        for each in failures
        if (each.is_shadow or not has_modes)
        and each not in obsolete
        and each.source.topic not in skipped
    ]
    replays = await _replays(runtime, family, standby) if lacking else {}
    copies = [
        (each.source, offset)
        for each in lacking
        if (replay := replays.get(LetterId(*each.place))) and (offset := replay.offset) is not None
    ]
    not_replayed = sum(each.place not in replays for each in lacking)
    return not_replayed + await _unprocessed(runtime, standby, copies)


async def _unprocessed(
    runtime: Runtime, version: str, records: Collection[tuple[Partition, int]]
) -> int:
    """Return how many records a version has not processed after `_REPAIR_S_MAX`."""
    if not records:
        return 0
    partitions, until_s = sorted({each for each, _ in records}), env.monotonic() + _REPAIR_S_MAX
    with closing(runtime.clients.makers.offsets(runtime.clients.config)) as offsets:
        while True:
            found = await offsets.committed(version, partitions, Stability.LATEST, OFFSETS_S_MAX)
            left = sum((found[each].offset or 0) <= offset for each, offset in records)
            if not left or env.monotonic() >= until_s:
                return left
            await asyncio.sleep(_REPAIR_POLL_S)


async def with_lineage(
    runtime: Runtime, plan: ResetPlan, found: PresentState
) -> tuple[ResetPlan, list[tuple[Partition, int]]]:
    """Add to a reset what it means for dead letters and for other versions.

    Returns:
        The plan, and the originals of the replayed records that the application would process.
    """
    own, family = plan.app_id, await family_of(runtime)
    notes, is_standby = family.notes[own], family.role(own).stage in SILENT
    failures = [] if is_standby else [*failures_in(family.bequest)]
    for version in [own] if is_standby else family.former:
        failures += await failures_of(runtime, family, version)
    failures, earlier = [*dict.fromkeys(failures)], ObsoleteLetters(family.bequest)
    # A standby leaves out the records that failed in an active version, also after a reset.
    has_modes = is_standby and family.was_active(own)
    affected = [each for each in failures if each.is_shadow or not has_modes]
    obsolete = {
        each
        for each in _read_again(affected, plan, found)
        if not each.was_replayed and each not in earlier
    }
    records = [*_reset_records(notes, plan.tables)]
    records += [record_of(*note) for note in obsolete_notes(failures, obsolete)]
    has_repairs = is_standby and plan.tables is Tables.KEPT
    replayed = [
        (each.source, each.offset)
        for each in affected
        if each.was_replayed and (has_repairs or not each.is_shadow)
    ]
    refusals = [*plan.refusals, *await copy_obstacles(runtime)]
    return replace(plan, notes=records, obsolete_letters=len(obsolete), refusals=refusals), replayed


def _reset_records(notes: Notes, tables: Tables) -> Iterator[tuple[bytes, bytes | None]]:
    """Yield the records that make a version forget where its state came from."""
    outdated = [*first_offset_keys(notes)]
    if tables is Tables.EMPTIED:
        outdated += correction_keys(notes)
        if role_in(notes).stage in SILENT:
            outdated += standby_keys(notes)
            yield record_of(*standby_reset_note(notes))
    for key in outdated:
        yield record_of(key, notes[key]).key, None


def _read_again(failures: Iterable[Failure], plan: ResetPlan, found: PresentState) -> list[Failure]:
    """Return the dead letters whose original records are processed again after a reset.

    A record of a repartition topic is written again if its input record is read again. Its dead
    letter does not name that record, so any input that moves back counts.
    """
    starts = {p: after for p, _, after in plan.moves if p not in found.made_again}
    is_rewound = any(before is None or after < before for _, before, after in plan.moves)
    return [
        each
        for each in failures
        if each.offset >= starts.get(each.source, each.offset + 1)
        or (is_rewound and _is_internal(each, found))
    ]


def _is_internal(failure: Failure, found: PresentState) -> bool:
    topic = failure.source.topic
    is_read = any(each.topic == topic for each in found.bounds)
    is_repartition = topic in found.between or topic.endswith(REPARTITION_SUFFIX)
    return is_repartition or (not is_read and is_within(topic, f"{failure.version}-"))
