"""Finds the rows that two-phase sinks would lack for good if a command replaced the markers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.commit.offset_metadata_codec import CommitMarker
from onceflow.decisions.commit.prepared_txn_recovery import explain_missing_sinks
from onceflow.decisions.commit.sink_commit_history import SinkLoss, resume_history
from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.delivery.sink_loss_detection import ExpectedCommits
from onceflow.engine.metadata import kinds
from onceflow.engine.runtime.topology_description import describe_topology
from onceflow.ids import Partition
from onceflow.limits import FINISH_S_MAX
from onceflow.operate.stopped_app.guards import parse_marker_or_none, strip_offset_guard

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime
    from onceflow.operate.stopped_app.state import StoppedAppState


class _Evidence(NamedTuple):
    """A partition's last offset whose metadata tells which commits the sinks must have."""

    offset: int
    marker: CommitMarker | None


async def find_undelivered_rows(
    runtime: EngineRuntime, state: StoppedAppState, starts: Mapping[Partition, int]
) -> list[Harm]:
    """Return the harms to two-phase sinks if a command replaces the commit markers.

    ``starts`` has the offsets from which the rows of each partition will be written again.
    """
    if state.members or state.in_doubt:  # Commits are under way, which refuses the command.
        return []
    evidence, sinks = dict(_iter_evidence(state)), runtime.participants
    declared = {e.name for e in describe_topology(runtime).sinks if e.delivery == "two_phase"}
    # The offset backup does not count: operators remove the markers of a sink that is gone.
    markers = [parse_marker_or_none(at.metadata) for at in state.committed.values()]
    removed = explain_missing_sinks(filter(None, markers), declared)
    texts = [f"The {removed}"] if removed else []
    if declared and (unchecked := _find_unchecked_offsets(state, evidence, starts)):
        texts.append(_describe_unchecked_rows(unchecked))
    if declared and starts and state.metadata.scan(kinds.SINK_COMMITS):
        try:
            await sinks.start()
            losses = await _find_sink_losses(runtime, state, evidence)
        finally:
            await sinks.stop()
        for name, loss in sorted(losses.items()):
            if missed := {p: at for p, at in loss.offsets.items() if starts.get(p, 0) > at.start}:
                texts.append(_describe_lost_rows(name, missed))
    return [Harm(HarmName.UNDELIVERED_ROWS, each) for each in texts]


def _iter_evidence(state: StoppedAppState) -> Iterator[tuple[Partition, _Evidence]]:
    """Use the offset backup where the committed offset has expired, or a guard has replaced it."""
    for partition, committed in state.committed.items():
        is_replaced = committed.offset is None or _is_guard(committed.metadata)
        last = state.kept.get(partition) if is_replaced else committed
        if last is not None and last.offset is not None and partition not in state.made_again:
            yield partition, _Evidence(last.offset, parse_marker_or_none(last.metadata))


def _is_guard(metadata: str) -> bool:
    return strip_offset_guard(metadata) != metadata


def _find_unchecked_offsets(
    state: StoppedAppState, evidence: Mapping[Partition, _Evidence], starts: Mapping[Partition, int]
) -> dict[Partition, int]:
    """Return where the input begins whose rows can no longer be checked, and are not repeated.

    An interrupted command has checked the rows before its new offsets, which are the first that it
    writes to the offset backup. Until then, the backup is that of the workers.
    """
    return {
        p: at.offset
        for p, at in evidence.items()
        if at.offset < min(starts.get(p, at.offset), state.committed[p].offset or at.offset)
    }


async def _find_sink_losses(
    runtime: EngineRuntime, state: StoppedAppState, evidence: Mapping[Partition, _Evidence]
) -> dict[str, SinkLoss]:
    """Compare the open two-phase sinks with their commit histories."""
    stored, sinks = state.metadata.scan(kinds.SINK_COMMITS), runtime.participants
    scope = sinks.reports.scope.scope if sinks.reports.scope else ""
    histories = {
        p: resume_history(stored.get(p), at.marker, at.offset, scope, sinks.names)
        for p, at in evidence.items()
    }
    found: dict[str, SinkLoss] = {}
    for each in sinks:
        own = {partition: history.sinks[each.name] for partition, history in histories.items()}
        expected = ExpectedCommits(each.participant, own, ())
        found[each.name] = await each.call(expected.find_loss, timeout_s=FINISH_S_MAX)
    return found


def _describe_unchecked_rows(unchecked: Mapping[Partition, int]) -> str:
    return (
        "An interrupted command has replaced the commit markers, so it is unknown whether the "
        f"two-phase sinks have lost rows of this input: {_format_starts(unchecked)}. Repeat that "
        "command with its options, or start at these offsets."
    )


def _describe_lost_rows(sink: str, missed: Mapping[Partition, range]) -> str:
    offsets = _format_starts({partition: at.start for partition, at in missed.items()})
    return (
        f"Committed rows are missing in the sink {sink}, and workers would no longer report that. "
        f"Their input would not be processed again: {offsets}. Follow "
        "'onceflow docs disaster-recovery#restore-with-two-phase-commit'."
    )


def _format_starts(starts: Mapping[Partition, int]) -> str:
    return ", ".join(f"{p.topic}[{p.number}] from {at}" for p, at in sorted(starts.items()))
