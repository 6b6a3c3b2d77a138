"""Keeps an idle input's watermark from passing the backlog of an input that it is merged with.

The other input may read what a callback writes, without feeding the callback's table.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import Progress, WatermarkState
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.ids import Partition


def hold_idle_inputs_for_merges(
    graph: DataflowGraph, watermarks: WatermarkState, progress: dict[Partition, Progress]
) -> None:
    """Add the limits to the ``progress`` of one task."""
    merges = graph.order.merges
    merged = {each: merges[each.topic] for each in progress if each.topic in merges}
    behind_ms: dict[Hashable, int] = {}
    for partition, merge in merged.items():
        if partition.topic not in graph.origins and not progress[partition].is_caught_up:
            at_ms = watermarks.inputs[partition].watermark_ms or 0
            behind_ms[merge] = min(at_ms, behind_ms.get(merge, at_ms))
    for partition, merge in merged.items():
        own = progress[partition]
        if merge in behind_ms and own.is_caught_up and own.latest_ms is own.limit_ms is None:
            limit_ms = max(behind_ms[merge], watermarks.inputs[partition].base_ms or 0)
            progress[partition] = own._replace(limit_ms=limit_ms)
