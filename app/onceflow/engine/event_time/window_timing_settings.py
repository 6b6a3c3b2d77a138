"""Derives the window timing (close delay and step) of any windowed table or aggregate."""

from __future__ import annotations

from typing import Protocol, cast

from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.decisions.event_time.window_closing_rules import WindowsWithGracePeriod
from onceflow.decisions.upgrade.cutover import Windows
from onceflow.engine.stores.state_source import StateSource
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_type import WindowRowFormat


class _Aggregate(Protocol):
    spec: AggregateSpec


def has_sessions(table: StateSource) -> bool:
    """Return whether a table or columnar aggregate uses session windows."""
    if not isinstance(table, StoredTable):
        return bool(cast("_Aggregate", table).spec.gap_ms)
    return table.kind.window_type.row_format is WindowRowFormat.SESSIONS


def get_window_timing(table: StateSource) -> Windows:
    """Return the close delay and the step of the windows of ``table``.

    ``table`` is a windowed table or a columnar aggregate. The close delay is the time from a
    window's end until the window closes. The step is the time between the starts of two
    consecutive windows.
    """
    if not isinstance(table, StoredTable):
        spec = cast("_Aggregate", table).spec
        return Windows((spec.grace_ms or 0) + (spec.gap_ms or 0), spec.step_ms)
    match table.grace:
        case WindowsWithGracePeriod(windows, grace_ms):
            return Windows(grace_ms, int(windows.step_s) * 1000)
        case _:
            return Windows(table.kind.window_type.gap_ms + table.callback_delay_ms)
