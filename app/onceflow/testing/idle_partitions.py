"""Simulates how long partitions have been idle in a test.

A test feeds all its records at once, so no partition is idle for long in real time. The
test driver therefore derives idle time from record timestamps. Within a group of related
topics, the newest timestamp counts as "now". For example, a partition whose last record
is 5 s older than that has been idle for 5 s.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from msgspec import structs

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import InputWatermark
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks


def backdate_idle_partitions(watermarks: TaskWatermarks, graph: DataflowGraph) -> None:
    """Make each idle partition count as idle since the timestamp of its last record.

    A test feeds all records at once, so no real time passes between them. Record timestamps
    stand in for real time, and "now" is the newest timestamp among the input topics that feed
    the same table. For example, if that timestamp is 12:00:05, a partition whose last record
    is from 12:00:00 has been idle for 5 seconds.
    """
    latest_ms: dict[str, int] = {}
    for feeds in {
        watermarks.feeding_topics(table, task)
        for task in watermarks.tasks_with_watermarks()
        for table, _ in watermarks.event_time_tables(task)
    }:
        together = graph.flow.find_upstream_topics(feeds)
        known = [
            at.watermark_ms or 0
            for task in watermarks.tasks_with_watermarks()
            for partition, at in task.watermarks.inputs.items()
            if partition.topic in together
        ]
        latest_ms |= {each: max([latest_ms.get(each, 0), *known]) for each in together}
    now_ms = watermarks.context.mode.clock.process_ms()
    for task in watermarks.tasks_with_watermarks():
        inputs = {
            partition: _backdate_idle_start(at, now_ms, latest_ms.get(partition.topic, 0))
            for partition, at in task.watermarks.inputs.items()
        }
        task.watermarks = replace(task.watermarks, inputs=inputs)


def _backdate_idle_start(watermark: InputWatermark, now_ms: int, latest_ms: int) -> InputWatermark:
    if watermark.idle_since_ms is None or watermark.base_ms is None or watermark.follows_upstream:
        return watermark
    return structs.replace(
        watermark,
        idle_since_ms=min(watermark.idle_since_ms, now_ms - (latest_ms - watermark.base_ms)),
    )
