"""Simulates how long partitions have been idle in a test.

A test feeds records all at once, although their timestamps are spread over time. The driver treats
these records as live data: it assumes that the newest record in a group of related topics has just
arrived. A partition whose last record is older therefore counts as idle since that last record.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import InputWatermark
    from onceflow.engine.event_time.task_watermarks import TaskWatermarks
    from onceflow.engine.topology.dataflow_graph import DataflowGraph


def backdate_idle_partitions(watermarks: TaskWatermarks, graph: DataflowGraph) -> None:
    """Make each idle partition count as idle since the timestamp of its last record.

    A test feeds all records at once, so record timestamps stand in for real time. The newest
    timestamp in a group of related input topics counts as "now". A partition whose last record is 5
    s older has then been idle for 5 s.
    """
    latest_ms: dict[str, int] = {}
    for feeds in {
        watermarks.feeding_topics(table, task)
        for task in watermarks.tasks_with_watermarks()
        for table, _ in watermarks.event_time_tables(task)
    }:
        together = graph.find_upstream_topics(feeds)
        known = [
            at.watermark_ms or 0
            for task in watermarks.tasks_with_watermarks()
            for partition, at in task.watermarks.inputs.items()
            if partition.topic in together
        ]
        latest_ms |= {each: max([latest_ms.get(each, 0), *known]) for each in together}
    now_ms = watermarks.process_ms()
    for task in watermarks.tasks_with_watermarks():
        inputs = {
            partition: _backdate_idle_start(at, now_ms, latest_ms.get(partition.topic, 0))
            for partition, at in task.watermarks.inputs.items()
        }
        task.watermarks = replace(task.watermarks, inputs=inputs)


def _backdate_idle_start(watermark: InputWatermark, now_ms: int, latest_ms: int) -> InputWatermark:
    if watermark.idle_since_ms is None or watermark.base_ms is None or watermark.follows_upstream:
        return watermark
    return replace(
        watermark,
        idle_since_ms=min(watermark.idle_since_ms, now_ms - (latest_ms - watermark.base_ms)),
    )
