"""Sends records that arrive too late for a table to the table's late topic."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from onceflow.decisions.event_time.window_closing_rules import build_late_headers
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.record_event import RecordEvent, get_inherited_send_args
from onceflow.engine.execution.side_effect_guard import LATE_RECORD, admit_send_or_write

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange
    from onceflow.engine.stores.table_base import StoredTable


def divert_late_record(
    table: StoredTable, part: Any, event: RecordEvent, missed: list[WindowRange]
) -> None:
    """Count a late record, and forward it to the table's topic for late records, if any.

    The forwarded record keeps its key and value, and gets extra headers that list the
    ``missed`` windows. Calling this function again for the same record and table does nothing.
    """
    where = event.batch, event.index
    if where in part.late_records:
        return
    admit_send_or_write(table.gate, event, LATE_RECORD, table.name)
    part.late_records.add(where)
    source = None if isinstance(event.batch, CallbackBatch) else event.batch.partition
    limit_ms = event.batch.run.event_times[event.index] + part.close_grace_ms
    table.context.count_late_records(table.name, 1, source, limit_ms)
    if table.late is not None:
        forwarded = get_inherited_send_args(event)
        headers = [*(forwarded["headers"] or ()), *build_late_headers(table.name, missed)]
        table.sender.send(
            table.late,
            forwarded["key"],
            event.batch.run.values[event.index],
            timestamp=forwarded["timestamp"],
            headers=headers,
        )
