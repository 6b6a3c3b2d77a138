"""Refuses the uses of a windowed table that would run, but not do what they seem to."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from onceflow.engine.event_time.window_and_timer_callbacks import CallbackBatch
from onceflow.engine.execution.record_event import RecordEvent, identify_failure_suspects
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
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


def check_is_retained(table: StoredTable, record: RecordEvent, until_ms: int) -> None:
    """Refuse a read of values that are deleted once event time reaches ``until_ms``.

    The record's own time decides, and not the watermark, so that a late record stops no worker.
    """
    batch = record.batch
    if isinstance(batch, CallbackBatch) and batch.table.follows_clock:
        at_ms = batch.due_ms
    else:
        at_ms = batch.run.event_times[record.index]
    if at_ms >= until_ms:
        table.context.diagnostics.refuse(
            DiagnosticKind.CLOSED_WINDOW_READ,
            table=table.name,
            meaning="delta() goes back to a window whose grace period has passed, so that its "
            "values are deleted",
        )


def check_batch_in_one_pane(table: StoredTable, record: RecordEvent, grid: WindowGrid) -> None:
    """Refuse a write for a list or batch whose records belong to different windows."""
    run = record.batch.run
    if record.listed_with is None:
        delivered = identify_failure_suspects(record)[2]
        first = bisect_left(run.offsets, delivered.offset)
        times_ms = run.event_times[first : first + delivered.records]
    else:
        times_ms = [
            each.batch.run.event_times[each.index] for each in (*record.listed_with, record)
        ]
    if times_ms and max(times_ms) >= grid.find_slice_ms(min(times_ms))[1]:
        table.context.diagnostics.refuse(
            DiagnosticKind.WINDOW_WRITTEN_FOR_BATCH,
            table=table.name,
            meaning="the records of a list or batch belong to different windows, but would all be "
            "counted in those of one record",
        )
