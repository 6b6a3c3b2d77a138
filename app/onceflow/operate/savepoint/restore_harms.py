"""Finds the harms of a restore whose offsets are chosen. All calls do blocking I/O."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.metadata import kinds
from onceflow.ids import Partition
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.repeated_effects import find_idempotency_key_users, iter_row_harms
from onceflow.operate.reset.offset_harms import may_reach_table
from onceflow.operate.reset.planning import ResetStartPosition
from onceflow.operate.savepoint.idempotency_keys import (
    find_callbacks_with_new_keys,
    find_topics_with_new_keys,
)
from onceflow.operate.savepoint.manifest import InputKind
from onceflow.operate.savepoint.restore_output import REPEATED_ROWS
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestorePlan

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_IN_FLIGHT: Final = (
    " Records were in flight at the cut, so no offset separates the rows that are written again "
    "from the others. Remove duplicates by an id from the record."
)


def iter_restore_harms(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[Harm]:
    search = RecordSearch(runtime.clients.config)
    yield from _iter_offset_harms(search, plan)
    compacted = {
        partition.topic
        for partition, at in plan.inputs.items()
        if partition.topic in plan.state.compacted - plan.state.followed
        and search.has_gaps(partition, range(at.offset, plan.state.bounds[partition].high))
    }
    if compacted:
        yield Harm(
            HarmName.LOST_INPUT,
            f"Compaction may have removed records since the cut from {', '.join(sorted(compacted))}"
            ", so the state and the output would lack them. Use a newer savepoint.",
        )
    for harm in iter_row_harms(runtime, REPEATED_ROWS, plan.repeated_sinks):
        is_in_flight = any(at.appended_count for at in plan.inputs.values())
        yield replace(harm, text=harm.text + _IN_FLIGHT * is_in_flight)
    yield from _iter_key_harms(runtime, plan)


def _iter_offset_harms(search: RecordSearch, plan: RestorePlan) -> Iterator[Harm]:
    """Compare the offsets that options have chosen with the cut."""
    repeated, skipped = set[str](), set[str]()
    for partition, at in plan.inputs.items():
        cut = at.saved.offset
        if cut is None or at.source is not OffsetSource.OPTION or not plan.is_same_topic(partition):
            continue
        if at.offset < cut:
            # A user's own offset in a topic that has lost its end is the only way to go on.
            if cut <= plan.state.bounds[partition].high:
                repeated.add(partition.topic)
        elif at.saved.kind is InputKind.EXTERNAL and _skips_records(search, plan, partition, cut):
            skipped.add(partition.topic)
    advice = "To continue at the cut, leave out --to, --offset and --at-end."
    if topics := sorted(e for e in repeated if may_reach_table(e, plan.state)):
        yield Harm(
            HarmName.REPEATED_INPUT,
            f"The savepoint's tables include records of {', '.join(topics)} that would be "
            f"processed again. {advice}",
        )
    if skipped:
        yield Harm(
            HarmName.SKIPPED_INPUT,
            f"The restore skips records of {', '.join(sorted(skipped))} that came after the cut, "
            f"so the state would lack them. {advice}",
        )


def _skips_records(search: RecordSearch, plan: RestorePlan, partition: Partition, cut: int) -> bool:
    """``--to latest`` states the gap, and so does an ``--offset`` just after expired input."""
    start, low = plan.inputs[partition].offset, plan.state.bounds[partition].low
    if plan.request.start_at is ResetStartPosition.LATEST or start <= cut:
        return False
    if cut < low and partition not in plan.request.offsets:
        return True
    return search.has_records(partition, range(max(cut, low), start))


def _iter_key_harms(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[Harm]:
    users = find_idempotency_key_users(runtime) if plan.repeated_nodes else set[str]()
    repeated = users & plan.repeated_nodes
    # The agent of a topic that is gone gets its records another way, which the topology lacks.
    topics = [
        each
        for each in find_topics_with_new_keys(runtime, plan)
        if f"topic:{each}" in repeated or (repeated and each not in plan.counts)
    ]
    if topics:
        yield Harm(
            HarmName.REPEATED_CALLS,
            f"The records of {', '.join(topics)} get new idempotency keys. A service cannot "
            "recognize the calls that it has received since the cut, and would act on them twice.",
        )
    tables = [e for e in find_callbacks_with_new_keys(runtime, plan) if f"table:{e}" in repeated]
    if tables:
        yield Harm(
            HarmName.REPEATED_CALLS,
            f"The windows and timers of {', '.join(tables)} get new idempotency keys. A service "
            "cannot recognize the calls that it has received since the cut. To keep the keys, "
            "restore under an application id that has never run.",
        )


async def find_stale_tables(runtime: EngineRuntime, plan: RestorePlan) -> list[Harm]:
    """Return a harm if deployed tables keep their entries, because the code does not know them."""
    deployed = plan.state.metadata.get(kinds.MANIFEST)
    declared = {each.topic for each in plan.state.changelogs}
    stated = plan.tables.keys() | plan.request.drop  # The user has renamed or dropped these.
    tables = deployed.tables.items() if deployed else ()
    left = {e.changelog for name, e in tables if stated.isdisjoint({name, e.owner})} - declared
    admin = runtime.clients.admin
    existing = await admin.describe_topics(left) if left else {}
    partitions = [
        Partition(name, n) for name, e in existing.items() for n in range(e.partition_count)
    ]
    ends = await admin.fetch_end_offsets(partitions) if partitions else {}
    if not (topics := sorted({each.topic for each, end in ends.items() if end})):
        return []
    text = (
        f"The application no longer declares the tables in {', '.join(topics)}, so their entries "
        "are not rolled back. Code that declares them again would find entries from after the "
        "cut. Delete these topics, or restore with code that declares the "
        "tables."
    )
    return [Harm(HarmName.STALE_STATE, text)]
