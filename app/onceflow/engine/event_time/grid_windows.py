"""Declares calendar windows and offsets, and keeps the stored bounds of calendar windows.

A partition has one owner at a time, and its state shows which boundaries it has used: they are in
the keys of its windows, and in the row of its `WindowCloseTimeStore`. So the owner continues with
those, whatever its time zone database says; see `decisions.event_time.calendar_grid`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, tzinfo
from typing import TYPE_CHECKING, Any, Final
from zoneinfo import ZoneInfo

from faust.windows import Window
from mode.utils.times import want_seconds

from onceflow.columns.timestamp_parsing import load_time_zone
from onceflow.decisions.event_time.calendar_grid import UNITS, CalendarGrid
from onceflow.decisions.event_time.fixed_windows import TableWindows, WindowRange
from onceflow.decisions.event_time.window_grid import FixedGrid, WindowGrid
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.errors import ConfigError
from onceflow.limits import EVENT_TIME_MS_MAX
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.diagnostics import DiagnosticReporter
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.window_key_codec import (
    AFTER_WINDOWS_KEY,
    BOUNDS_BYTES,
    split_window_key,
)

if TYPE_CHECKING:
    from onceflow.engine.stores.table_partition import TablePartition
    from onceflow.state.task_store import TaskStore

_LOGGED_MS: Final = range(253_402_300_800_000)
"""The times that are logged as dates: the years 1970 to 9999."""

log = EventLogger(__name__)


def parse_calendar(size: Any, step: Any, zone: Any, offset_ms: int) -> CalendarGrid | None:
    """Return the calendar that the arguments of a window declare; None for a fixed size."""
    if size in [*UNITS] and step is None:
        return CalendarGrid(size, _parse_zone(zone), offset_ms)
    if step is not None and (size in [*UNITS] or step in [*UNITS] or zone is not None):
        raise ConfigError(
            "calendar windows cannot hop. Give the size and the step in seconds or as timedeltas, "
            "without zone=, or use a calendar unit as the size of tumbling windows."
        )
    for each in (size, step):
        if isinstance(each, str) and each.strip()[-1:].isalpha() and "/" not in each:
            calendar = (
                f", or one of {', '.join(map(repr, UNITS))}. To align a fixed size with local "
                "time, use offset=, as in 3600 with offset=1800 for the hours of India"
            )
            raise ConfigError(
                f"{each!r} is not a valid size or step. Use seconds or a timedelta"
                f"{calendar if step is None else ''}."
            )
    if zone is not None:
        raise ConfigError(
            "zone= applies only to calendar windows. Use a size such as 'day', or shift windows "
            "of a fixed size with offset=."
        )
    return None


def parse_offset_ms(offset: Any) -> int:
    try:
        return round(want_seconds(offset) * 1000)
    except (TypeError, ValueError, OverflowError, KeyError) as error:
        raise ConfigError(
            f"offset={offset!r} is not a valid duration. Pass seconds or a timedelta."
        ) from error


def _parse_zone(zone: Any) -> tzinfo:
    if zone is None or zone is UTC:
        return UTC
    if isinstance(zone, str):
        return load_time_zone(zone, "zone")
    if isinstance(zone, ZoneInfo) and zone.key:
        return zone
    raise ConfigError(
        f'zone={zone!r} has no IANA name. Pass a name such as "Europe/Berlin", or a ZoneInfo '
        "with a key."
    )


def load_grid(definition: Sequence[Any]) -> WindowGrid:
    """Return the grid with this `WindowGrid.definition`."""
    size, zone, offset_ms = definition
    if size in UNITS:
        return CalendarGrid(size, _parse_zone(zone), offset_ms)
    return FixedGrid(*definition)


def iter_key_prefixes(store: TaskStore, table: str, length: int, stop: bytes) -> Iterator[bytes]:
    """Yield the distinct beginnings of a table's store keys below ``stop``, with one seek each."""
    key = store.first_key(table)
    while key is not None and key < stop:
        yield key[:length]
        key = store.first_key(table, (int.from_bytes(key[:length]) + 1).to_bytes(length))


def keep_stored_boundaries(
    declared: CalendarGrid, stored_ms: Collection[int], table: str, number: int
) -> CalendarGrid:
    """Return the calendar of a partition with these stored boundaries, and log any difference."""
    grid = declared.keep(stored_ms)
    if grid is declared:
        return grid
    own_ms, kept_ms = max(grid.kept.items())
    log.warning(
        LogEvent.WINDOW_BOUNDS_KEPT,
        table=table,
        partition=number,
        stored=_format_time(kept_ms),
        computed=_format_time(own_ms),
        meaning=f"the stored windows were computed with other rules for {grid.zone}. They keep "
        "their bounds, and later windows follow this worker's time zone database",
        action="none, if all workers have the same database or are getting it",
    )
    return grid


def report_conflicts(
    diagnostics: DiagnosticReporter,
    grid: CalendarGrid,
    stored_ms: Collection[int],
    table: str,
    number: int,
) -> None:
    """Report the last bound in a stored key that the partition's calendar could not keep."""
    if others_ms := [each for each in stored_ms if grid.find_slice_ms(each)[0] != each]:
        diagnostics.report(
            DiagnosticKind.WINDOW_BOUNDS_CONFLICT,
            table=table,
            partition=number,
            stored=_format_time(max(others_ms)),
            meaning=f"stored windows have different bounds for the same {grid.unit}, so a key "
            "that gets further records for it can have two results",
            action=f"add up the results of each key for that {grid.unit}",
        )


def _format_time(at_ms: int) -> str | int:
    return datetime.fromtimestamp(at_ms / 1000, UTC).isoformat() if at_ms in _LOGGED_MS else at_ms


class GridWindow(Window):
    """One of Faust's window objects, for the windows that Faust lacks. It serves one table.

    Attributes:
        kept: By number, the windows of the open partitions that differ from the declared ones.
    """

    def __init__(self, declared: TableWindows) -> None:
        self.declared = declared
        self.size, self.step = declared.size_s, declared.step_s
        self.expires = declared.expires_s or None
        self.kept: dict[int, TableWindows] = {}

    def open_part(self, part: TablePartition, diagnostics: DiagnosticReporter) -> None:
        """Make a partition of calendar windows continue with its stored bounds."""
        declared, name = self.declared.grid, part.codec.name
        if not isinstance(declared, CalendarGrid):
            return
        prefixes = iter_key_prefixes(part.store, name, BOUNDS_BYTES, AFTER_WINDOWS_KEY)
        stored = [(round(e.start_s), round(e.end_s)) for e in map(split_window_key, prefixes)]
        in_keys_ms = {
            at_s * 1000
            for start_s, end_s in stored
            if abs(end_s) * 1000 < EVENT_TIME_MS_MAX
            and declared.is_period(start_s * 1000, end_s * 1000)
            for at_s in (start_s, end_s)
        }
        closed_ms = () if part.closed is None else part.closed.read_boundaries_ms()
        grid = keep_stored_boundaries(declared, {*in_keys_ms, *closed_ms}, name, part.number)
        report_conflicts(diagnostics, grid, in_keys_ms, name, part.number)
        self.kept.pop(part.number, None)
        if part.closed is not None:
            part.closed.calendar = grid
        if grid is not declared:
            windows = self.kept[part.number] = TableWindows(grid, self.declared.expires_s)
            part.grace = part.grace and replace(part.grace, windows=windows)
            part.expiry.last_horizon = None

    def get_windows(self) -> TableWindows:
        """Return the windows of the current record's partition."""
        record: Any = current_record() if self.kept else None
        if record.__class__ is RecordEvent:
            return self.kept.get(record.batch.number, self.declared)
        return self.declared

    def ranges(self, timestamp: float) -> list[WindowRange]:
        return self.get_windows().find_windows(timestamp)

    def current(self, timestamp: float) -> WindowRange:
        return self.get_windows().find_latest_window(timestamp)

    def earliest(self, timestamp: float) -> WindowRange:
        return next(iter(self.ranges(timestamp)), None) or self.current(timestamp)

    def delta(self, timestamp: float, d: Any) -> WindowRange:
        return self.current(timestamp - want_seconds(d))

    def stale(self, timestamp: float, latest_timestamp: float) -> bool:
        return bool(self.expires) and timestamp <= self.delta(latest_timestamp, self.expires)[0]
