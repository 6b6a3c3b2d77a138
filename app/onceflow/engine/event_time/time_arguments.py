"""Reads the times that a program passes to tables and timers, or names in ``relative_to_field``."""

from __future__ import annotations

import math
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from faust.utils import iso8601

from onceflow.columns.timestamp_parsing import (
    PLAUSIBLE_UNTIL_MS,
    is_long_numeric_string,
    is_plausible_time,
    parse_timestamp_ms,
)
from onceflow.decisions.event_time.window_closing_rules import ExpiringWindows
from onceflow.errors import DeserializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.engine.stores.table_base import StoredTable


def to_unix_seconds(value: Any) -> float:
    """Convert a time to seconds since 1970.

    ``value`` may be a number, a datetime or an ISO 8601 string. A time without a zone is
    in UTC. An invalid string raises ValueError. Any other value that is not a time gives NaN.
    """
    if value.__class__ is bool:
        return math.nan
    if isinstance(value, str) and is_long_numeric_string(value):
        return parse_timestamp_ms(value) / 1000
    found = iso8601.parse(value) if isinstance(value, str) else value
    if isinstance(found, datetime):
        is_naive = found.utcoffset() is None
        return (found.replace(tzinfo=UTC) if is_naive else found).timestamp()
    try:
        return float(found)
    except TypeError:
        return math.nan


def read_window_time(table: StoredTable, value: Any) -> float:
    """Return the time, in seconds, that a table's ``relative_to`` function has found."""
    seconds = to_unix_seconds(value)
    if abs(seconds) < PLAUSIBLE_UNTIL_MS / 1000:
        return seconds
    if not math.isfinite(seconds):
        raise DeserializationError(
            f"Table {table.name}: the record's event time, {value!r}, is not a valid time, so "
            "the record cannot be assigned to a window. Use a Unix timestamp in seconds, a "
            "datetime or an ISO 8601 string, and filter out records that have none. For other "
            "units, declare the topic with time= instead."
        )
    if not isinstance(value, str | datetime):
        _check_time_in_other_unit(table, seconds)
    return seconds


def _check_time_in_other_unit(table: StoredTable, number: float) -> None:
    """Warn of a number that is too large for seconds. The window size may have its unit.

    Raise `DeserializationError` if it would expire windows that do have times in seconds.
    """
    part = table.part_for_read() if isinstance(table.kind.grace, ExpiringWindows) else None
    if part is not None and number > 0 and is_plausible_time(part.newest_ms):
        raise DeserializationError(
            f"Table {table.name}: the record's event time, {number:.0f}, is not a valid time in "
            "seconds, unlike those of earlier records. It was not assigned to a window, "
            "because all other windows would expire. Use one unit, or declare the topic with "
            "time= instead."
        )
    if table.context.diagnostics.is_wanted(DiagnosticKind.IMPLAUSIBLE_WINDOW_TIME, table.name):
        table.context.diagnostics.report(
            DiagnosticKind.IMPLAUSIBLE_WINDOW_TIME,
            table=table.name,
            value=number,
            meaning="the number is too large for seconds since 1970, and is used unconverted",
        )
