"""Finds the output that a restore repeats, and what its consumers must discard."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from onceflow.engine.execution.topic_subscription import RESTORE_HEADER
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.topology_description import (
    EdgeKind,
    TopicRole,
    describe_topology,
    find_reachable_nodes,
)
from onceflow.ids import Partition, is_same_topic
from onceflow.operate.progress_reporting import pluralize
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.repeated_effects import iter_upsert_notices
from onceflow.operate.reset.planning import may_be_processed
from onceflow.operate.savepoint.restore_plan import OffsetSource, RestorePlan, SupersededRange
from onceflow.output_name_suffix import has_name_suffix

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

REPEATED_ROWS: Final = "The rows since the cut"


async def find_repeated_output(runtime: EngineRuntime, plan: RestorePlan) -> None:
    """Fill in the plan's repeated topics and sinks, and its superseded ranges."""
    if has_name_suffix() and not any(at.metadata for at in plan.state.committed.values()):
        return  # The copy has its own outputs, which are empty.
    topology, admin = describe_topology(runtime), runtime.clients.admin
    names = [e.name for e in topology.topics if TopicRole.OUTPUT in e.roles and not e.is_own]
    search = RecordSearch(runtime.clients.config)
    topics = await asyncio.to_thread(set, _iter_reprocessed_topics(search, plan))
    starts = [*(f"topic:{each}" for each in topics), *_iter_repeated_callbacks(runtime, plan)]
    edges = [each for each in topology.edges if each.kind is not EdgeKind.LOGS]
    plan.repeated_nodes = find_reachable_nodes(starts, edges)
    plan.repeated_sinks = [e for e in topology.sinks if f"sink:{e.name}" in plan.repeated_nodes]
    if not plan.is_same_cluster:
        plan.repeated_topics = dict.fromkeys(names)
        return
    resumes_at_cut = _resumes_at_cut(plan)
    for name, topic in sorted((await admin.describe_topics(names)).items()):
        ends = await admin.fetch_end_offsets(
            [Partition(name, n) for n in range(topic.partition_count)]
        )
        saved = {
            each.partition: each
            for each in plan.savepoint.manifest.outputs
            if each.topic == name and is_same_topic(each.topic_id, topic.topic_id)
        }
        gained = sum(ends.values()) - sum(each.end for each in saved.values())
        if gained or not all(each.is_exact for each in saved.values()):
            plan.repeated_topics[name] = gained if saved and gained > 0 else None
        for partition, end in sorted(ends.items()) if saved else ():
            start, is_exact = (at.end, at.is_exact) if (at := saved.get(partition)) else (0, True)
            if start < end or not is_exact:
                found = SupersededRange(partition, start, end, is_exact and resumes_at_cut)
                plan.superseded.append(found)


def _iter_reprocessed_topics(search: RecordSearch, plan: RestorePlan) -> Iterator[str]:
    """Yield the topics with records that may have been processed, and will be again."""
    for partition, _, start in plan.reset.moves:
        at, end = plan.inputs.get(partition), _find_processed_end(plan, partition)
        if at is None or at.source is not OffsetSource.END:
            is_repeated = start < 0 or search.has_records(partition, range(start, end))
        elif plan.is_same_topic(partition):
            is_repeated = end > ((at.saved.offset if at.appended_count else at.saved.end) or 0)
        else:
            is_repeated = at.appended_count > 0
        if is_repeated or plan.revives_dead_letters:
            yield partition.topic


def _find_processed_end(plan: RestorePlan, partition: Partition) -> int:
    """Return the offset from which the saved application has certainly not processed a record."""
    high, is_new = plan.state.bounds[partition].high, partition not in plan.inputs
    ends = [0 if is_new else high]
    if plan.is_same_app_id and (is_new or plan.is_same_topic(partition)):
        known = plan.reset.known.get(partition)
        if known is not None:
            ends = [high if may_be_processed(partition, known, plan.state) else known]
    elif plan.is_same_topic(partition):
        backup = plan.original.get(kinds.POSITION, partition)
        if backup is not None and backup.is_last:
            ends = [backup.offset, plan.reset.known.get(partition, 0)]
    return max(ends)


def _iter_repeated_callbacks(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[str]:
    """Yield the tables whose saved windows and timers may have fired without further input."""
    committed = plan.state.committed
    if all(committed[p].metadata == at.saved.marker for p, at in plan.inputs.items()):
        return
    filled = {new for old, new in plan.tables.items() if plan.savepoint.manifest.tables[old].rows}
    closing = {e.name for e in runtime.state_registry.list_tables() if e.closes_windows()}
    yield from (f"table:{name}" for name in filled & closing)


def _resumes_at_cut(plan: RestorePlan) -> bool:
    """Return whether exactly the input since the cut is processed again."""
    return all(
        at.offset == at.saved.offset
        for at in plan.inputs.values()
        if at.source is OffsetSource.OPTION and at.saved.offset is not None
    )


def iter_output_warnings(runtime: EngineRuntime, plan: RestorePlan) -> Iterator[str]:
    if plan.repeated_topics:
        names = [
            name if count is None else f"{name} (up to {pluralize(count, 'record')})"
            for name, count in plan.repeated_topics.items()
        ]
        yield f"The results since the cut will be sent again to {', '.join(names)}."
    if plan.superseded:
        yield (
            "To count each result once, consumers must discard the application's records in the "
            "offset ranges that this command lists."
        )
    if inexact := sorted({each.partition.topic for each in plan.superseded if not each.is_exact}):
        cause = "a transaction was open at the cut, so some earlier offsets are repeated too"
        if not _resumes_at_cut(plan):
            cause = "the input does not continue at the cut, so other results are sent again"
        yield f"The ranges of {', '.join(inexact)} are not exact: {cause}."
    if unknown := sorted(
        plan.repeated_topics.keys() - {e.partition.topic for e in plan.superseded}
    ):
        yield f"The savepoint has no offsets of {', '.join(unknown)}, so no range can be listed."
    copies = dict[str, int]()
    for partition, at in plan.inputs.items():
        if at.appended_count and plan.repeats_records_in(partition):
            copies[partition.topic] = copies.get(partition.topic, 0) + at.appended_count
    for topic, count in copies.items():
        yield (
            f"The restore appends {pluralize(count, 'record')} from before the cut to {topic} "
            "again, because the application had not processed them. Other consumers must discard "
            f"the records with the header {RESTORE_HEADER}."
        )
    yield from iter_upsert_notices(runtime, REPEATED_ROWS, plan.repeated_sinks)
