"""Reports uses of a windowed table that run, but do not do what they seem to."""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING

from onceflow.engine.execution.record_event import RecordEvent, identify_failure_suspects
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import find_calling_line

if TYPE_CHECKING:
    from onceflow.decisions.event_time.window_grid import WindowGrid
    from onceflow.engine.stores.table_base import StoredTable


def _report(table: StoredTable, name: DiagnosticKind, meaning: str, action: str) -> None:
    diagnostics = table.context.diagnostics
    if diagnostics.is_wanted(name, table.name):
        line = find_calling_line()
        diagnostics.report(name, table=table.name, code=line, meaning=meaning, action=action)


def report_entry_used_as_value(table: StoredTable, use: str) -> None:
    _report(
        table,
        DiagnosticKind.ENTRY_USED_AS_VALUE,
        f"table[key] stands for the key's values at all times, so {use} ignores the current value",
        "use table[key].value(), or test the key with: key in table",
    )


def check_assignment_after_read(table: StoredTable, value: object) -> None:
    """Report an assignment to overlapping windows by a record that has read one of them."""
    is_empty = isinstance(value, int | float | list | dict | set | tuple) and not value
    if is_empty or value is None or isinstance(value, bool | str):
        return  # A reset or a flag is meant for all windows.
    _report(
        table,
        DiagnosticKind.OVERLAPPING_WINDOWS_ASSIGNED,
        "a record reads one window and then assigns to all windows that contain the record. They "
        "overlap, so the others get a value that was not computed from their own",
        "update each window from its own value: table[key] += x, or table[key].apply(function, x)",
    )


def report_closed_window_read(table: StoredTable) -> None:
    _report(
        table,
        DiagnosticKind.CLOSED_WINDOW_READ,
        "delta() goes further back than the grace period, where values are deleted, so it can "
        "return too little",
        "make grace= at least as long as the argument of delta(), or have on_window_close keep "
        "the previous result in another table",
    )


def check_batch_in_one_pane(table: StoredTable, record: RecordEvent, grid: WindowGrid) -> None:
    """Report a write for a list or batch whose records belong to different windows."""
    delivered, run = identify_failure_suspects(record)[2], record.batch.run
    first = bisect_left(run.offsets, delivered.offset)
    times_ms = run.event_times[first : first + delivered.records]
    if times_ms and max(times_ms) >= grid.find_slice_ms(min(times_ms))[1]:
        _report(
            table,
            DiagnosticKind.WINDOW_WRITTEN_FOR_BATCH,
            "the records of a list or batch belong to different windows, but are all counted in "
            "those of one record",
            "iterate over single records, or use take_events() and pass each one: "
            "table[key].apply(function, x, event)",
        )
