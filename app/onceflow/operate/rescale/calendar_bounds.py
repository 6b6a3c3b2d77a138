"""Finds the calendar windows that a shuffle would mix although their bounds differ.

Each partition keeps the bounds that its owner's time zone database gave; see `CalendarGrid`. A
partition has only one set of bounds, so a key that brings others could get two results.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any

import orjson

from onceflow.decisions.event_time.calendar_grid import CalendarGrid
from onceflow.decisions.harms import Harm, HarmName
from onceflow.engine.event_time.grid_windows import GridWindow
from onceflow.engine.stores.table_base import StoredTable
from onceflow.engine.stores.window_expiry import ClosedWindowsRow
from onceflow.operate.rescale.event_time_merge import CLOSE_TIME_KEYS
from onceflow.operate.state.scratch_store import ScratchStore

if TYPE_CHECKING:
    from onceflow.kafka.configuration import ClientConfig
    from onceflow.operate.state.changelog_rows import ChangelogRowAccessor


def _get_calendar(source: Any) -> CalendarGrid | None:
    """Return the calendar of a table or aggregate, if it has calendar windows."""
    if not isinstance(source, StoredTable):
        return source.spec.calendar
    window: Any = source.window
    grid = window.declared.grid if isinstance(window, GridWindow) else None
    return grid if isinstance(grid, CalendarGrid) else None


def iter_mixed_bounds(
    config: ClientConfig, source: Any, rows: ChangelogRowAccessor, count: int
) -> Iterator[Harm]:
    """Yield a harm if the first ``count`` partitions disagree on the bounds of a stored window.

    This call does blocking I/O.
    """
    if (calendar := _get_calendar(source)) is None:
        return
    has_ends = isinstance(source, StoredTable)  # The keys of an aggregate have only a start.
    in_keys_ms, recorded_ms = set[int](), set[int]()
    for number in range(count):
        own_ms, boundaries_ms = _read_bounds_ms(config, rows, calendar, number, has_ends=has_ends)
        in_keys_ms |= own_ms
        recorded_ms.update(boundaries_ms)
    merged = calendar.keep(in_keys_ms | recorded_ms)
    if any(merged.find_slice_ms(each)[0] != each for each in in_keys_ms):
        yield Harm(
            HarmName.UNMATCHED_WINDOWS,
            f"the partitions of {rows.table} have different bounds for the same {calendar.unit}, "
            "because their workers had different time zone databases, so a key could get two "
            "results for it: give all workers the same database, and let them run until those "
            "windows have closed.",
        )


def _read_bounds_ms(
    config: ClientConfig,
    rows: ChangelogRowAccessor,
    calendar: CalendarGrid,
    number: int,
    *,
    has_ends: bool,
) -> tuple[set[int], Collection[int]]:
    """Return the bounds of a partition's windows, and those that its metadata row records."""
    metadata = dict[bytes, bytes | None]()
    with ScratchStore() as scratch:
        live = scratch.create_rows()
        for chunk in rows.read_partition_chunks(config, number):
            own, changed = rows.collect_latest_values(chunk.runs)
            metadata |= own
            live.update(rows.to_store_keys([*changed]), [row and b"" for row in changed.values()])
        windows = {rows.shape.split_key(key).window for e in live.iter_batches() for key in e.keys}
    closed = [
        ClosedWindowsRow(*orjson.loads(row)) for e in CLOSE_TIME_KEYS if (row := metadata.get(e))
    ]
    bounds_ms = {each.start_ms for each in windows if each}
    if has_ends:
        bounds_ms = {at_ms for e in windows if e and calendar.is_period(*e) for at_ms in e}
    return bounds_ms, [at_ms for each in closed for at_ms in each.boundaries_ms]
