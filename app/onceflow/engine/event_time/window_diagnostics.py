"""Refuses the uses of a windowed table that would run, but not do what they seem to."""

from __future__ import annotations

from math import floor
from typing import TYPE_CHECKING, cast

from onceflow.engine.event_time.late_records import build_closed_window_error
from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.decisions.event_time.fixed_windows import WindowRange
    from onceflow.decisions.event_time.window_grid import WindowGrid
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.observe.source_lines import SourceLine


def refuse_overlapping_update(table: StoredTable, line: SourceLine | None = None) -> None:
    table.context.diagnostics.refuse(
        DiagnosticKind.OVERLAPPING_WINDOWS_ASSIGNED,
        table=table.name,
        code=line,
        meaning="a record updates the table from the value of one window, but belongs to several. "
        "They overlap, so the others would not get a value that is computed from their own",
    )


def check_is_retained(table: StoredTable, record: RecordEvent, at_s: float, until_ms: int) -> None:
    """Refuse a read at the time ``at_s`` of values that are deleted at ``until_ms``.

    The record's own time decides, and not the watermark, so that a late record stops no worker.
    """
    batch = record.batch
    is_due = isinstance(batch, CallbackBatch) and batch.table.follows_clock
    if (cast("CallbackBatch", batch).due_ms if is_due else round(at_s * 1000)) >= until_ms:
        table.context.diagnostics.refuse(
            DiagnosticKind.CLOSED_WINDOW_READ,
            table=table.name,
            meaning="delta() goes back to a window that has closed, so that its values are deleted",
        )


def reject_closed_read(
    table: StoredTable, record: RecordEvent, key: object, window: WindowRange
) -> None:
    """Raise for a read of a closed window, whose value is no longer known.

    A late record causes that, or a timer that it has set. In a window callback, the program does.
    """
    batch = record.batch
    if isinstance(batch, CallbackBatch) and batch.table.windows is not None:
        table.context.diagnostics.refuse(
            DiagnosticKind.CLOSED_WINDOW_READ,
            table=table.name,
            meaning=f"on_window_close of {batch.table.name} reads a window that has closed, so "
            "that its value is deleted",
        )
    raise build_closed_window_error(table, record, key, window)


def check_times_in_one_pane(table: StoredTable, times_s: list[float], grid: WindowGrid) -> None:
    """Refuse a write for a list or batch whose records belong to different windows."""
    if times_s and max(times_s) * 1000 >= grid.find_slice_ms(floor(min(times_s)) * 1000)[1]:
        table.context.diagnostics.refuse(
            DiagnosticKind.WINDOW_WRITTEN_FOR_BATCH,
            table=table.name,
            meaning="the records of a list or batch belong to different windows, but would all be "
            "counted in those of one record",
        )
