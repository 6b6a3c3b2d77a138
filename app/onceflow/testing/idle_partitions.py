"""Silence in tests: records that are fed at once stand for records that came one after the other.

The driver takes them for live data, with the latest of those that belong together coming just now.
So a partition that is behind it has been silent since its own last record.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from onceflow.decisions.event_time.watermarks import InputClock
    from onceflow.engine.event_time.task_watermarks import TaskClocks
    from onceflow.engine.topology.dataflow_graph import Graph


def note_silence(clocks: TaskClocks, graph: Graph) -> None:
    """Let partitions that are quiet be so since their last record."""
    latest_ms: dict[str, int] = {}
    for feeds in {
        clocks.feeds(table, task) for task in clocks.timed() for table, _ in clocks.parts(task)
    }:
        together = graph.upstream(feeds)
        known = [
            at.clock_ms or 0
            for task in clocks.timed()
            for partition, at in task.clock.inputs.items()
            if partition.topic in together
        ]
        latest_ms |= {each: max([latest_ms.get(each, 0), *known]) for each in together}
    now_ms = clocks.process_ms()
    for task in clocks.timed():
        inputs = {
            partition: _silent(at, now_ms, latest_ms.get(partition.topic, 0))
            for partition, at in task.clock.inputs.items()
        }
        task.clock = replace(task.clock, inputs=inputs)


def _silent(at: InputClock, now_ms: int, latest_ms: int) -> InputClock:
    if at.quiet_since_ms is None or at.rested_ms is None or at.follows:
        return at
    return replace(at, quiet_since_ms=min(at.quiet_since_ms, now_ms - (latest_ms - at.rested_ms)))
