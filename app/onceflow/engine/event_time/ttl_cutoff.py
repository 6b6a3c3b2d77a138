"""Computes the TTL cutoff of a table.

A committed entry has expired if its last write was at or before the cutoff.
"""

from __future__ import annotations

from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.watermarks.task_watermarks import TaskWatermarks
from onceflow.ids import TaskId


def get_ttl_ms(source: object) -> int | None:
    """Return a table's TTL in ms, or None if ``source`` has no TTL or is an aggregate."""
    return source.kind.ttl_ms if isinstance(source, StoredTable) else None


def compute_ttl_cutoff_ms(watermarks: TaskWatermarks, source: object, number: int) -> int | None:
    """Return the write time up to which the committed entries of a table have expired.

    ``source`` is the table, and ``number`` is its partition. The cutoff is the committed
    watermark minus the TTL. For a TTL in wall-clock time, it is the current time minus the TTL.
    An entry has expired if it was last written at or before the cutoff.

    Return None if the table has no TTL, or if a watermark is needed and there is none yet.
    """
    if not isinstance(source, StoredTable) or source.kind.ttl_ms is None:
        return None
    if not source.follows_clock:
        return watermarks.context.mode.clock.wall_ms() - source.kind.ttl_ms
    task = watermarks.tasks.get(TaskId(source.partition_count, number))
    if task is None:
        return None
    # Use the committed watermark. The uncommitted watermark could hide an entry that the current
    # transaction has just renewed.
    now_ms = task.watermarks.table_watermark_ms(watermarks.feeding_topics(source, task))
    return None if now_ms is None else now_ms - source.kind.ttl_ms
