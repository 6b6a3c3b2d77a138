"""Keeps the tables of a chain closed as far as the tables behind them rely on.

A table stores its close time (`WindowCloseTimeStore`) when it deletes a window. That is not enough
in a chain. Suppose that the last minute with records ends at 12:10, and that the hourly total
closes at 13:00. After a restart with longer grace periods, the first table would accept a record
of 12:30, whose result is late for the total.

So a transaction that lets a downstream table close windows also stores the close times of the
upstream tables. Such a time never exceeds the one that the table already applies to its records.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from onceflow.decisions.event_time.watermarks import max_ignoring_none, min_watermark
from onceflow.engine.stores.table_base import StoredTable

if TYPE_CHECKING:
    from onceflow.decisions.dataflow import Dataflow
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.stores.task import Task
    from onceflow.engine.watermarks.task_watermarks import TaskWatermarks


def record_upstream_close_times(
    context: WorkerContext, flow: Dataflow, watermarks: TaskWatermarks
) -> None:
    """Add the close times of upstream tables to the transaction, after its callbacks have run."""
    if not (flow.tables_using_others or flow.awaited_tables) or context.is_event_time_frozen:
        return
    for task in watermarks.tasks_with_pending_watermarks():
        tables = [e for e, _ in watermarks.event_time_tables(task) if isinstance(e, StoredTable)]
        for table in context.exclude_read_only_tables(tables):
            part = table.parts[task.id.number]
            if part.closed is None:
                continue
            feeds, hold = watermarks.feeding_topics(table, task), watermarks.stages.get_hold(table)
            limits_ms = [
                watermarks.pending_watermark_ms(table, task.id.number),
                # The final jump of a bounded run must not make more of the next run's records late.
                hold.apply(task.read.table_watermark_ms(feeds)),
            ]
            # Readers of a topic follow the committed watermark, but wait for due callbacks.
            is_held = task.has_due_left_behind(feeds) and table.closes_windows()
            if is_held or table.name not in flow.awaited_tables:
                input_ms = _find_downstream_watermark_ms(flow, watermarks, task, tables, table)
                limits_ms.append(hold.apply(input_ms))
            at_ms, stored_ms = min_watermark(limits_ms), part.lateness_watermark_ms(None)
            if at_ms is not None and part.horizon_key(at_ms) > part.horizon_key(stored_ms):
                part.record_closed(at_ms)


def _find_downstream_watermark_ms(
    flow: Dataflow,
    watermarks: TaskWatermarks,
    task: Task,
    tables: Sequence[StoredTable],
    table: StoredTable,
) -> int | None:
    """Return the input's watermark when a table behind ``table`` last closed a window.

    ``tables`` must be in firing order. A table that fires later is 1 ms behind; see `FiringQueue`.
    """
    found_ms, behind_ms = None, 1
    for other in tables:
        closed = other.parts[task.id.number].closed
        at_ms = None if closed is None else closed.recorded_watermark_ms
        if other is table:
            behind_ms = 0
        elif other.name in flow.downstream_tables[table.name] and at_ms is not None:
            at_ms = watermarks.stages.get_hold(other).to_input_ms(at_ms)
            found_ms = max_ignoring_none(found_ms, at_ms - behind_ms)
    return found_ms
