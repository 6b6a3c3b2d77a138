"""Blocks a reset that would misread the input from before a rescale.

Workers forward such a record to its key's partition, by appending a copy. That goes wrong if an
earlier reset has left a copy already, or if a former version was rescaled: the present one does not
know the old count, and forwards nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from onceflow.engine.clients.topic_creation import PENDING_SUFFIX
from onceflow.engine.failures.dead_letters import is_for_other_app
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.topology_description import EdgeKind, find_reachable_nodes
from onceflow.ids import Partition
from onceflow.kafka.changelog_reader import read_to_end
from onceflow.kafka.configuration import ClientConfig
from onceflow.kafka.partitioner import partition_for
from onceflow.kafka.records import RecordRun
from onceflow.operate.dlq.redrive import REPLAY_HEADER
from onceflow.operate.reset.planning import ResetPlan
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

_SAMPLE_OFFSETS: Final = 1_000
"""How many of each partition's first offsets are searched for records of an earlier count."""

_COPIES_MAX: Final = 100_000
"""How many forwarded records are kept in memory. One whose original is read again suffices."""

_ADVICE: Final = "choose a later start with --to, or restore a savepoint instead"

_Ranges = Mapping[Partition, range]


async def block_reset_if_input_is_misread(
    runtime: EngineRuntime, plan: ResetPlan, state: StoppedAppState
) -> ResetPlan:
    """Return ``plan``, with a refusal for each topic that would give wrong state."""
    if plan.refusals or plan.tables is TableResetMode.KEPT:
        return plan
    config, formers = runtime.clients.config, state.metadata.scan(kinds.FORMER_VERSION)
    rescaled = state.rescale.completed_topics if state.rescale else {}
    by_topic: dict[str, dict[Partition, range]] = {}
    for partition, _, after in plan.moves:
        offsets = range(max(0, after), state.bounds[partition].high)
        by_topic.setdefault(partition.topic, {})[partition] = offsets
    refusals: list[str] = []
    for topic, ranges in by_topic.items():
        if topic in rescaled and await asyncio.to_thread(
            _has_copy_and_original, config, ranges, (plan.app_id, *formers)
        ):
            refusals.append(
                f"records of {topic} from before a rescale were forwarded to their keys' "
                f"partitions, and would count twice, as the original and as the copy: {_ADVICE}"
            )
        elif formers and _has_partitioned_state(state, topic):
            known = rescaled[topic].counts if topic in rescaled else [len(ranges)]
            if await asyncio.to_thread(_has_unknown_count, config, ranges, known):
                refusals.append(
                    f"{topic} has records from before the rescale of a former version, so the "
                    f"state of their keys would be split between two partitions: {_ADVICE}"
                )
    return replace(plan, refusals=refusals)


def _iter_records(config: ClientConfig, ranges: _Ranges) -> Iterator[tuple[RecordRun, int]]:
    for partition, offsets in ranges.items():
        if offsets:
            for runs, _ in read_to_end(config, partition, offsets.start, until=offsets.stop):
                yield from ((run, index) for run in runs for index in range(len(run)))


def _has_copy_and_original(config: ClientConfig, ranges: _Ranges, app_ids: Collection[str]) -> bool:
    copies: dict[int, int] = {}
    for run, index in _iter_records(config, ranges):
        is_own = is_for_other_app((), run, index) and not is_for_other_app(app_ids, run, index)
        if is_own and run.headers and REPLAY_HEADER not in dict(run.headers[index] or ()):
            copies[hash((run.keys[index], run.values[index]))] = run.number
            if len(copies) == _COPIES_MAX:
                break
    return bool(copies) and any(
        copies.get(hash((run.keys[index], run.values[index])), run.number) != run.number
        and not is_for_other_app((), run, index)
        for run, index in _iter_records(config, ranges)
    )


def _has_partitioned_state(state: StoppedAppState, topic: str) -> bool:
    """Return whether records reach a table that is not global, without being repartitioned."""
    if state.topology is None:
        return False
    existing = {f"topic:{each.topic}" for each in state.bounds}
    regrouping = {
        each.start
        for each in state.topology.edges
        if each.kind is EdgeKind.REPARTITIONS
        and each.end in existing
        and not each.end.endswith(PENDING_SUFFIX)
    }
    edges = [
        each
        for each in state.topology.edges
        if each.end not in regrouping
        and (not each.end.startswith("topic:") or each.end.endswith(PENDING_SUFFIX))
    ]
    reached = find_reachable_nodes([f"topic:{topic}"], edges)
    return any(
        f"table:{each.name}" in reached
        and "Global" not in each.kind
        and not each.name.endswith("-finished")  # It marks pending records, whatever their keys.
        for each in state.topology.tables
    )


def _has_unknown_count(config: ClientConfig, ranges: _Ranges, known: Collection[int]) -> bool:
    """Return whether murmur2 has placed the first records, and some for a count not ``known``."""
    is_found = False
    first = {partition: offsets[:_SAMPLE_OFFSETS] for partition, offsets in ranges.items()}
    for run, index in _iter_records(config, first):
        if (key := run.keys[index]) is not None:
            counts = {n for n in range(1, len(ranges) + 1) if partition_for(key, n) == run.number}
            if not counts:
                return False
            is_found = is_found or counts.isdisjoint(known)
    # A producer that puts every key into partition 0 looks like one with a count of 1.
    return is_found and any(offsets for partition, offsets in ranges.items() if partition.number)
