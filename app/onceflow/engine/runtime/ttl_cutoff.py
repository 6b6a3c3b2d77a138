"""Determines which committed entries of a running worker's tables have expired."""

from __future__ import annotations

from onceflow.engine.event_time.task_watermarks import TaskWatermarks
from onceflow.engine.stores.table_base import StoredTable
from onceflow.ids import TaskId


def get_ttl_ms(source: object) -> int | None:
    """Return the TTL of a table; None for a table without one, and for an aggregate."""
    return source.kind.ttl_ms if isinstance(source, StoredTable) else None


def compute_ttl_cutoff_ms(watermarks: TaskWatermarks, source: object, number: int) -> int | None:
    """Return the latest write time that has expired in a table partition; None if none has.

    The open epoch is ignored. Its watermark could hide an entry that the same epoch has renewed.
    """
    if not isinstance(source, StoredTable) or source.kind.ttl_ms is None:
        return None
    if not source.follows_clock:
        return watermarks.wall_ms() - source.kind.ttl_ms
    task = watermarks.tasks.get(TaskId(source.partition_count, number))
    if task is None:
        return None
    now_ms = task.watermarks.table_watermark_ms(watermarks.feeding_topics(source, task))
    return None if now_ms is None else now_ms - source.kind.ttl_ms
