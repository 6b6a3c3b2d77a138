"""Finds the records that the new offsets of a reset would repeat, skip or reorder."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.ids import Partition
from onceflow.operate.record_search import RecordSearch
from onceflow.operate.reset.planning import ResetPlan, ResetRequest
from onceflow.operate.stopped_app.state import StoppedAppState


def find_topics_of_results(
    search: RecordSearch, plan: ResetPlan, request: ResetRequest, state: StoppedAppState
) -> set[str]:
    """Return the topics that provably have only results of the input that is read again."""
    if not request.recomputes_everything or request.offsets:
        return set()
    sources = [each for each in state.bounds if each.topic not in request.at_end]
    own = set(plan.again.read_twice)
    for partition, _, after in plan.moves:
        if partition.topic not in own:
            continue
        low, high, _ = state.bounds[partition]
        others = [each for each in sources if each.topic != partition.topic]
        # Nothing shows who has written the records that have expired.
        if 0 < low == after or not search.has_only_results(partition, range(after, high), others):
            own.remove(partition.topic)
    return own


def iter_offset_harms(
    search: RecordSearch, plan: ResetPlan, state: StoppedAppState
) -> Iterator[Harm]:
    if topics := plan.again.read_twice:
        options = " ".join(f"--at-end {topic}" for topic in topics)
        yield Harm(
            HarmName.REPEATED_INPUT,
            f"The application both writes and reads {', '.join(topics)}, so it would process the "
            "existing records as well as those that it sends again. If no other producer writes "
            f"there, add {options} to skip the existing ones.",
        )
    yield from _iter_kept_table_harms(search, plan, state)
    if topics := _list_topics_with_records(search, plan.skipped, state):
        yield Harm(
            HarmName.SKIPPED_INPUT,
            f"The reset skips records of {', '.join(topics)} that are not known to be processed, "
            "so the kept tables and the output would lack them.",
        )
    if topics := sorted({*_iter_reordered_topics(search, plan, state)}):
        yield Harm(
            HarmName.REORDERED_INPUT,
            f"{', '.join(topics)} had fewer partitions before a rescale. Workers would append the "
            "records from that time to the topic again if their key has moved. Those records would "
            "follow newer ones of their key, and other consumers would see them twice. Choose a "
            "start after the rescale with --to, or restore a savepoint from after it.",
        )


def _iter_kept_table_harms(
    search: RecordSearch, plan: ResetPlan, state: StoppedAppState
) -> Iterator[Harm]:
    if topics := [each for each in plan.applied_twice if may_reach_table(each, state)]:
        yield Harm(
            HarmName.REPEATED_INPUT,
            f"Processed records of {', '.join(topics)} would be applied to the kept tables a "
            "second time. To resume after them, use --to kept without --offset.",
        )
    uncertain = {p: at for p, at in plan.uncertain.items() if may_reach_table(p.topic, state)}
    if topics := _list_topics_with_records(search, uncertain, state):
        yield Harm(
            HarmName.REPEATED_INPUT,
            f"A worker was killed, and its last offsets in {', '.join(topics)} are gone. Up to the "
            "last minute of input before the kill may be applied to the kept tables twice, and "
            "once more for each topic between agents. A reset without --keep-tables and --to "
            "recomputes the tables instead.",
        )


def may_reach_table(topic: str, state: StoppedAppState) -> bool:
    """Return whether the records of a topic may change a table."""
    if state.topology is None or topic not in state.topology.read_topics:
        return True
    edges = [edge for edge in state.topology.edges if edge.kind is not EdgeKind.LOGS]
    tables = {f"table:{each.table}" for each in state.changelogs}
    # If inspection has found no user of a table, any input may change it.
    unused = tables - {edge.end for edge in edges}
    return bool(unused or tables & find_reachable_nodes([f"topic:{topic}"], edges))


def _list_topics_with_records(
    search: RecordSearch, ranges: Mapping[Partition, range], state: StoppedAppState
) -> list[str]:
    """Offsets that have expired, or that lie in the backlog of a rescale, count as records."""
    return sorted(
        {
            partition.topic
            for partition, offsets in ranges.items()
            if offsets.start < state.bounds[partition].low or search.has_records(partition, offsets)
        }
    )


def _iter_reordered_topics(
    search: RecordSearch, plan: ResetPlan, state: StoppedAppState
) -> Iterator[str]:
    rescaled = state.rescale.completed_topics if state.rescale else {}
    for partition, _, after in plan.moves:
        high = state.bounds[partition].high
        before = plan.known.get(partition, high)
        if partition.topic in rescaled and state.is_rewind(partition, before, after):
            offsets = range(max(0, after), high if before < 0 else min(before, high))
            if search.has_misrouted_records(partition, offsets, rescaled[partition.topic]):
                yield partition.topic
