"""Describes the watermarks and what holds them back, for the status page."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from onceflow.decisions.event_time.watermarks import FeedingTopics, WatermarkState
from onceflow.ids import Partition

if TYPE_CHECKING:
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks


class WatermarkStatus(NamedTuple):
    """A partition's watermark, and the partition or agent that holds it back, for display."""

    partition: Partition
    watermark_s: float | None
    waits_for: str


def iter_watermark_statuses(view: TaskWatermarks) -> Iterator[WatermarkStatus]:
    now_ms = view.context.mode.clock.process_ms()
    for task in view.tasks_with_watermarks():
        waits = {
            feeds: _describe_watermark_blocker(view, task.watermarks, feeds, now_ms)
            for feeds in {
                view.feeding_topics(table, task) for table, _ in view.event_time_tables(task)
            }
        }
        for partition, at in task.watermarks.inputs.items():
            watermark_s = None if at.watermark_ms is None else at.watermark_ms / 1000
            fed = [each for feeds, each in waits.items() if partition.topic in feeds and each]
            yield WatermarkStatus(partition, watermark_s, min(fed, default=""))


def _describe_watermark_blocker(
    view: TaskWatermarks, watermarks: WatermarkState, feeds: FeedingTopics, now_ms: int
) -> str:
    if view.context.topology.pending_repartitions:
        return f"agent {min(view.context.topology.pending_repartitions)}"
    holder = watermarks.find_slowest_partition(feeds, now_ms, view.get_idle_timeout)
    if holder is not None:
        holder = view.upstream.find_blocking_source(holder.partition.topic, holder)
    return "" if holder is None else f"{holder.partition.topic}[{holder.partition.number}]"
