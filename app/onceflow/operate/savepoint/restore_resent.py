"""Accounts for the records that were dead-lettered, replayed or forwarded since the cut.

``dlq replay`` appends a copy of a record to its topic, and so does a worker that finds a misrouted
record. The copy is addressed to one application id. After a restore, exactly one of the original
and the copy must take effect.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING, Final

from onceflow.decisions.harms import Harm, HarmName
from onceflow.decisions.rescale_plan import RescaledTopic
from onceflow.engine.clients.rescale_state_storage import decode_rescale_state
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.context.worker_context import dead_letter_topic_name
from onceflow.engine.failures.dead_letters import is_for_other_app
from onceflow.engine.intake.misrouted_records import compute_correct_partition
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.cross_version_dead_letters import ObsoleteDeadLetters
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.values import DeadLetterLocation
from onceflow.engine.runtime.topology_description import may_be_internal_topic
from onceflow.ids import NO_TOPIC_ID, Partition, is_same_topic
from onceflow.kafka.changelog_reader import ReaderPool, read_to_end
from onceflow.kafka.cli_transaction_writer import OutgoingRecord
from onceflow.kafka.records import RecordRun
from onceflow.operate.dlq.dead_letters import DeadLetterId, open_dlq_of_version
from onceflow.operate.dlq.redrive import REPLAY_HEADER
from onceflow.operate.progress_reporting import PrintLine, pluralize
from onceflow.operate.reset.planning import block_reset_if_redrives_duplicate
from onceflow.operate.savepoint.manifest import Manifest
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestorePlan
from onceflow.operate.upgrade.dead_letter_impact import (
    add_version_effects_to_reset_plan,
    read_agent_failures,
)

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.upgrade_version_history import AppVersionFamily

_DLQ_SUFFIX: Final = dead_letter_topic_name("")


async def plan_resent_records(
    runtime: EngineRuntime,
    plan: RestorePlan,
    family: AppVersionFamily,
    pool: ReaderPool,
    report: PrintLine,
) -> None:
    """Add the effects on dead letters to ``plan``, and refuse copies that would count twice."""
    starts = {partition: after for partition, _, after in plan.reset.moves}
    plan.later_failures = await _find_later_failures(runtime, family, plan.savepoint.manifest)

    def is_reprocessed(failure: DeadLetterLocation) -> bool:
        at = plan.inputs.get(failure.source)
        if at is not None and at.source is not OffsetSource.END:
            # After a reset, a record from before the cut can fail again. The savepoint has its
            # effect or its earlier dead letter.
            is_undone = failure.version in (plan.app_id, plan.savepoint.manifest.app_id) and not (
                at.is_moved or _failed_before_cut(plan, failure)
            )
            return failure.source not in plan.state.made_again and (
                failure.offset >= at.offset or is_undone
            )
        if _is_from_deleted_input(plan, failure):
            return False
        is_read_again = failure.offset >= starts.get(failure.source, failure.offset + 1)
        return is_read_again or not (plan.request.start_at or _failed_before_cut(plan, failure))

    plan.reset, replayed = await add_version_effects_to_reset_plan(
        runtime, plan.reset, plan.state, is_reprocessed
    )
    revived = [*_iter_revived_ranges(plan, family)]
    plan.revives_dead_letters = None in dict(revived).values()
    plan.reset = replace(plan.reset, notes=[*revived, *plan.reset.notes])
    if count := plan.reset.obsolete_letters:
        plan.warnings.append(
            f"{pluralize(count, 'dead-letter record')} can no longer be replayed after the "
            "restore, because the original input is processed again."
        )
    _refuse_to_undo_final_replays(plan, replayed)
    plan.harms += _iter_lost_letters(plan, family)
    # The savepoint's tables stand in for an original that is not read again.
    originals = [
        (each.source, max(each.offset, starts.get(each.source, 0)))
        if _is_copy_read_again(plan, each) and is_reprocessed(each)
        else (each.source, each.offset)
        for each in replayed
    ]
    if not plan.refusals:
        found = await asyncio.to_thread(_count_copies, plan, pool, report)
        originals += _judge_copies(plan, found)
    copies = _describe_copies_to_skip(replayed, is_reprocessed)
    if not plan.request.skips_replayed:
        plan.reset = block_reset_if_redrives_duplicate(plan.reset, plan.state, originals, copies)
    elif copies:
        plan.warnings.append(f"The agents must skip {copies}.")
    await _withdraw_receipts(runtime, plan, family)


async def _find_later_failures(
    runtime: EngineRuntime, family: AppVersionFamily, manifest: Manifest
) -> dict[Partition, int]:
    """Return the first offsets after the cut in the dead-letter topics of former versions.

    Such a version has new dead letters if a rollback has made it active again.
    """
    admin = runtime.clients.admin
    versions = manifest.metadata.scan(kinds.FORMER_VERSION).keys() & {*family.former}
    names = [each + _DLQ_SUFFIX for each in sorted(versions - {manifest.app_id})]
    queues = await admin.describe_topics(names) if names else {}
    partitions = [Partition(e, n) for e, at in queues.items() for n in range(at.partition_count)]
    if not partitions:
        return {}
    found = await admin.offsets_for_times(dict.fromkeys(partitions, manifest.created_ms))
    return {partition: at for partition, at in found.items() if at is not None}


def _is_from_deleted_input(plan: RestorePlan, failure: DeadLetterLocation) -> bool:
    """Return whether a record's topic is gone, and no other topic replaces it."""
    topic = failure.source.topic
    is_internal = may_be_internal_topic(topic, f"{failure.version}-")
    is_internal |= topic in plan.state.between or topic.endswith(REPARTITION_SUFFIX)
    exists = topic in plan.topic_ids or topic in plan.state.topic_ids
    return not (is_internal or exists or topic in plan.topics)


def _is_copy_read_again(plan: RestorePlan, failure: DeadLetterLocation) -> bool:
    at = plan.inputs.get(failure.source)
    return at is not None and at.source is not OffsetSource.END


def _refuse_to_undo_final_replays(
    plan: RestorePlan, replayed: Sequence[DeadLetterLocation]
) -> None:
    """Refuse to skip the copies of a former version's dead letters, whose queue may be deleted."""
    lost = [
        each
        for each in replayed
        if each.version != plan.app_id
        and not _is_copy_read_again(plan, each)
        and each.replayed_ms > plan.savepoint.manifest.created_ms
        and _failed_before_cut(plan, each)
    ]
    if lost and not plan.request.start_at:
        plan.refuse(
            f"{pluralize(len(lost), 'record')} that failed in {lost[0].version} before the cut "
            "would be lost, because the restore would undo their replay to an internal topic, "
            "which cannot be repeated: use a later savepoint"
        )


def _iter_lost_letters(plan: RestorePlan, family: AppVersionFamily) -> Iterator[Harm]:
    """Find the dead letters that a later reset has made obsolete, and that cannot be revived.

    Their queue is deleted, or the reset was that of another version, whose metadata stays as it is.
    """
    kind, retired = (
        kinds.OBSOLETE_DEAD_LETTERS,
        family.inherited_metadata.scan(kinds.RETIRED_VERSION),
    )
    saved = plan.savepoint.manifest.metadata.scan(kind)
    versions = {
        each.version
        for owner, metadata in family.notes.items()
        for each in metadata.scan(kind).keys() - saved.keys()
        if each.version in family.former and (owner != plan.app_id or each.version in retired)
        if each.first < _find_cut(plan, each.version, each.number, each.queue_id)
    }
    if versions and not plan.request.start_at:
        yield Harm(
            HarmName.SKIPPED_INPUT,
            f"Records that failed in {', '.join(sorted(versions))} before the cut would be lost, "
            "because a reset has made their dead letters obsolete for good: use a later savepoint.",
        )


def _describe_copies_to_skip(
    replayed: Sequence[DeadLetterLocation], is_reprocessed: Callable[[DeadLetterLocation], bool]
) -> str:
    """Name the copies whose originals are read again; return "" if that is all of them, or none.

    A record that failed before the cut takes effect only through its copy.
    """
    if all(map(is_reprocessed, replayed)):
        return ""
    ranges: list[str] = []
    groups = groupby(replayed, lambda each: (each.version, each.place[0], is_reprocessed(each)))
    for (version, number, is_skipped), members in groups:
        if is_skipped:
            offsets = [each.place[1] for each in members]
            queue = f"{version}{_DLQ_SUFFIX}/{number}"
            ranges.append(f"{queue}/N for N from {min(offsets)} to {max(offsets)}")
    if not ranges:
        return ""
    return (
        f"only the records whose header {REPLAY_HEADER} is {' or '.join(ranges)} (the other "
        "copies would be lost, because their originals failed before the cut)"
    )


def _iter_revived_ranges(plan: RestorePlan, family: AppVersionFamily) -> Iterator[MetadataRecord]:
    """Undo what later resets and restores have done to the dead letters from before the cut."""
    kind, retired = (
        kinds.OBSOLETE_DEAD_LETTERS,
        family.inherited_metadata.scan(kinds.RETIRED_VERSION),
    )
    if any(at.is_moved and at.offset < (at.saved.offset or 0) for at in plan.inputs.values()):
        return  # Their input may be read again.
    for each, flag in plan.state.metadata.scan(kind).items():
        cut = _find_cut(plan, each.version, each.number, each.queue_id)
        if each.first < cut and each.version not in retired:
            yield kind.encode(each, None)
            if cut <= each.last:
                yield kind.encode(each._replace(first=cut), flag)
    for each, flag in plan.savepoint.manifest.metadata.scan(kind).items():
        if each.version not in retired:
            yield kind.encode(each, flag)


def _find_cut(plan: RestorePlan, version: str, number: int, queue_id: str = NO_TOPIC_ID) -> int:
    """Return the offset below which a version had written its dead letters before the cut."""
    manifest = plan.savepoint.manifest
    queue = Partition(version + _DLQ_SUFFIX, number)
    if version != manifest.app_id:
        is_former = version in manifest.metadata.scan(kinds.FORMER_VERSION)
        return plan.later_failures.get(queue, sys.maxsize) if is_former else 0
    outputs = [each for each in manifest.outputs if is_same_topic(each.topic_id, queue_id)]
    return next((each.end for each in outputs if each.partition == queue), 0)


def _failed_before_cut(plan: RestorePlan, failure: DeadLetterLocation) -> bool:
    number, offset = failure.place
    return offset < _find_cut(plan, failure.version, number, failure.queue_id)


async def _withdraw_receipts(
    runtime: EngineRuntime, plan: RestorePlan, family: AppVersionFamily
) -> None:
    """Let earlier dead letters be replayed again if the restore skips their copies."""
    skipped = {partition for partition, at in plan.inputs.items() if at.source is OffsetSource.END}
    settled = ObsoleteDeadLetters(plan.savepoint.manifest.metadata)
    places = [
        DeadLetterId(*each.place)
        for each in await read_agent_failures(runtime, family, plan.app_id)
        if each.was_replayed and each.source in skipped and _failed_before_cut(plan, each)
        if each not in settled
    ]
    if not places:
        return
    queue = await open_dlq_of_version(runtime, family, plan.app_id)
    receipts = await asyncio.to_thread(queue.read_receipts)
    plan.withdrawn_receipts = [
        OutgoingRecord(queue.replayed_topic, 0, queue.build_receipt_key(each), None)
        for each in places
        if receipts[each].unix_ms > plan.savepoint.manifest.created_ms
    ]
    if count := len(plan.withdrawn_receipts):
        plan.warnings.append(
            f"The restore undoes the replay of {pluralize(count, 'dead-letter record')} from "
            "before the cut. Replay them again afterwards."
        )


def _count_copies(
    plan: RestorePlan, pool: ReaderPool, report: PrintLine
) -> Counter[tuple[Partition, str]]:
    """Read the input since the cut, where no receipts show which copies it has."""
    manifest, found = plan.savepoint.manifest, Counter[tuple[Partition, str]]()
    rescale = decode_rescale_state(manifest.rescale.encode()) if manifest.rescale else None
    has_failures = any(each.topic.endswith(_DLQ_SUFFIX) and each.end for each in manifest.outputs)
    for partition, at in plan.inputs.items():
        rescaled = rescale.completed_topics.get(at.saved.topic) if rescale else None
        is_needed = not plan.is_same_cluster if plan.is_same_app_id else has_failures
        if (is_needed or rescaled) and at.offset < plan.state.bounds[partition].high:
            report(
                f"searching {partition.topic}[{partition.number}] for records that were sent again"
            )
            end = at.saved.high_watermark if plan.is_same_cluster and not at.is_moved else None
            for runs, _ in read_to_end(pool, partition, at.offset):
                found.update(
                    (partition, e) for run in runs for e in _classify(plan, run, rescaled, end)
                )
    return found


def _classify(
    plan: RestorePlan, run: RecordRun, rescaled: RescaledTopic | None, end: int | None
) -> Iterator[str]:
    """Yield the kinds of copies in ``run``. The records from ``end`` on came after the cut."""
    manifest = plan.savepoint.manifest
    if rescaled is not None:
        places = (compute_correct_partition(key, run.number, rescaled) for key in run.keys)
        yield from ("misrouted" for each in places if each != run.number)
    for index, headers in enumerate(run.headers or ()):
        if not is_for_other_app((), run, index) or is_for_other_app((manifest.app_id,), run, index):
            continue
        if tag := dict(headers or ()).get(REPLAY_HEADER):
            queue, number, offset = tag.decode().split("/")
            is_old = int(offset) < _find_cut(plan, queue.removesuffix(_DLQ_SUFFIX), int(number))
            yield "failed before" if is_old else "failed after"
        else:
            # A reset forwards records again that the savepoint's tables include already.
            yield "forwarded" if end is None or run.offsets[index] < end else "forwarded after"


def _judge_copies(
    plan: RestorePlan, found: Counter[tuple[Partition, str]]
) -> list[tuple[Partition, int]]:
    """Return a position for each replayed record whose original is read again too."""
    total = Counter(kind for _, kind in found.elements())
    original = plan.savepoint.manifest.app_id
    if not plan.is_same_app_id:
        if count := total["failed before"] + max(0, total["forwarded"] - total["misrouted"]):
            text = (
                f"{plan.app_id} would lack {pluralize(count, 'record')} from before the cut, which "
                f"were replayed or forwarded only to {original}. A later savepoint includes them."
            )
            plan.harms.append(Harm(HarmName.SKIPPED_INPUT, text))
        return []
    if total["forwarded after"] or (total["forwarded"] and total["misrouted"]):
        plan.refuse(
            "records that were produced with the partition count from before a rescale have been "
            "forwarded since the cut, and would count twice: use a later savepoint, or another "
            "application id"
        )
    twice = [p for p, kind in found.elements() if kind == "failed after"]
    return [] if plan.is_same_cluster else [(each, plan.inputs[each].offset) for each in twice]
