"""How long after its end a row is closed, whatever kind of table has it."""

from __future__ import annotations

from typing import Any

from onceflow.decisions.event_time.grace_period import GraceWindows
from onceflow.decisions.upgrade.cutover import Windows
from onceflow.engine.stores.stored_table import StoredTable
from onceflow.engine.stores.window_type import RowFormat


def has_sessions(table: Any) -> bool:
    """Return whether the rows of a table or columnar aggregate are sessions."""
    if not isinstance(table, StoredTable):
        return bool(table.spec.gap_ms)
    return table.kind.window_type.row_format is RowFormat.SESSIONS


def windows_of(table: Any) -> Windows:
    """Return when the rows of a table or columnar aggregate are over."""
    if not isinstance(table, StoredTable):
        spec = table.spec
        return Windows((spec.grace_ms or 0) + (spec.gap_ms or 0), spec.step_ms)
    match table.grace:
        case GraceWindows(windows, grace_ms):
            return Windows(grace_ms, int(windows.step_s) * 1000)
        case _:
            return Windows(table.kind.window_type.gap_ms + table.called_later_ms)
