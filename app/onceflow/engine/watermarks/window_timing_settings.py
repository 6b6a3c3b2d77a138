"""Derives the window timing (close delay and step) of any windowed table or aggregate."""

from __future__ import annotations

from typing import Any, Protocol, cast

from onceflow.columns.aggregate_spec import AggregateSpec
from onceflow.decisions.event_time.window_closing_rules import WindowsWithGracePeriod
from onceflow.decisions.event_time.window_grid import WindowGrid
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


def get_closing_grid(table: StateSource, number: int | None = None) -> WindowGrid | None:
    """Return the grid of a table or aggregate whose windows close after a grace period.

    With the ``number`` of an open partition, the grid has that partition's stored bounds.
    """
    owner: Any = table if number is None else table.parts[number]
    if isinstance(table, StoredTable):
        has_grid = table.follows_clock and isinstance(table.grace, WindowsWithGracePeriod)
        return owner.grace.windows.grid if has_grid else None
    if has_sessions(table) or not table.follows_clock:
        return None
    return (owner if number is None else owner.fold).spec.grid


def get_window_timing(table: StateSource) -> Windows:
    """Return the close delay and the alignment of the windows of ``table``.

    ``table`` is a windowed table or a columnar aggregate. The close delay is the time from a
    window's end until the window closes.
    """
    if isinstance(table, StoredTable):
        lag_ms = table.kind.window_type.gap_ms + table.callback_delay_ms
    else:
        spec = cast("_Aggregate", table).spec
        lag_ms = (spec.grace_ms or 0) + (spec.gap_ms or 0)
    if (grid := get_closing_grid(table)) is None:
        return Windows(lag_ms)
    return Windows(lag_ms, grid.alignment_ms, () if grid.is_regular else grid.definition)
