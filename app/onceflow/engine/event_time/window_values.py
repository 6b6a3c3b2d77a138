"""Lets records hold the values of windows, so that changes in place are stored; see `held_values`.

A value is held under its key and its window. Sessions and sliding windows have no fixed bounds, so
the time of the access stands in for the window.
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import currentframe
from typing import Any, NamedTuple

from onceflow.engine.event_time.window_diagnostics import refuse_overlapping_update
from onceflow.engine.execution.record_event import current_record
from onceflow.engine.stores.value_flow import trace_origin
from onceflow.observe.diagnostic_kinds import DiagnosticKind
from onceflow.observe.source_lines import SourceLine
from onceflow.serialization.tables.value_snapshots import SCALARS


def _list_windows(wrapper: Any, timestamp: float) -> list[Any]:
    return [timestamp] if wrapper.ValueType.is_merged else wrapper.find_windows(timestamp)


def _find_window(wrapper: Any, timestamp: float) -> Any:
    return timestamp if wrapper.ValueType.is_merged else wrapper.find_latest_window(timestamp)


class _WindowEntry(NamedTuple):
    """Implements `held_values.Entry` for the window that a read or an assignment has used.

    Fields:
        event: The record that the application has named for the read, if any.
        is_assigned: Whether the value was given to all windows of the record.
    """

    wrapper: Any
    key: Any
    timestamp: float
    load: Callable[[], Any]
    event: Any = None
    is_assigned: bool = False

    def store(self, value: Any, line: SourceLine | None, /) -> None:
        wrapper = self.wrapper
        table = wrapper.table
        window = _find_window(wrapper, self.timestamp)
        if window == _find_window(wrapper, wrapper.get_timestamp(self.event)):
            if wrapper.overlaps and not self.is_assigned:
                refuse_overlapping_update(table, line)
            elif self.event is None:
                wrapper[self.key] = value
            else:
                wrapper[self.key].apply(lambda _, changed: changed, value, self.event)
        elif not wrapper.ValueType.is_merged:
            wrapper[self.key][window] = value
        else:
            table.context.diagnostics.refuse(
                DiagnosticKind.VALUE_NOT_ASSIGNED,
                table=table.name,
                code=line,
                meaning="the value of a session or sliding window was read for another time than "
                "the record's, and changed in place. It is merged from several, so it has no entry",
            )


def hold_window_value(
    wrapper: Any, key: Any, timestamp: float, event: Any, load: Callable[[], Any]
) -> Any:
    """Return the result of ``load``, which reads ``key`` at ``timestamp``, for the application."""
    tracker = wrapper.table.held
    if wrapper.overlaps and current_record() is not None:
        tracker.store_changes((key, None))
        wrapper.dependent_writes |= tracker.get_plan(trace_origin(currentframe())).dependents
    if (value := load()).__class__ in SCALARS:
        return value
    entry = _WindowEntry(wrapper, key, timestamp, load, event)
    return tracker.hold((key, _find_window(wrapper, timestamp)), value, entry)


def prepare_assignment(wrapper: Any, key: Any, value: Any) -> None:
    """Check ``wrapper[key] = value``, and let the record hold the value."""
    tracker = wrapper.table.held
    if wrapper.dependent_writes:
        for _, site in trace_origin(currentframe())[:1]:
            if (site.bytecode, site.position) in wrapper.dependent_writes:
                refuse_overlapping_update(wrapper.table)
    if (value.__class__ in SCALARS and not tracker.is_used) or current_record() is None:
        return
    timestamp = wrapper.get_timestamp()
    if wrapper.overlaps:
        for window in _list_windows(wrapper, timestamp):
            tracker.release((key, window))
    place = key, None if wrapper.overlaps else _find_window(wrapper, timestamp)
    entry = _WindowEntry(wrapper, key, timestamp, wrapper[key].value, is_assigned=True)
    tracker.hold(place, value, entry, is_read=False)


def store_window_changes(
    wrapper: Any, key: Any, event: Any = None, then: Callable[[Any], None] | None = None
) -> None:
    """Store the changes to the held values of ``key`` in the windows of a record.

    ``then`` gets the place of each, which is a key for the table's `ValueTracker`.
    """
    tracker = wrapper.table.held
    if tracker.is_used and current_record() is not None:
        for window in (None, *_list_windows(wrapper, wrapper.get_timestamp(event))):
            tracker.store_changes((key, window))
            if then is not None:
                then((key, window))
