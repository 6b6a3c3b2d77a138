"""Reads the times that a program passes to tables and timers, or names as a window's time field.

`time_guesses` decides what happens to a time whose zone or unit is unknown.
"""

from __future__ import annotations

import math
from datetime import UTC, date, datetime, time
from typing import TYPE_CHECKING, Any, Final, cast

from onceflow.columns.timestamp_parsing import (
    PLAUSIBLE_UNTIL_MS,
    UNIT_INFERABLE_MIN,
    UnknownZone,
    is_long_numeric_string,
    is_plausible_time,
    parse_timestamp_ms,
    parse_timestamp_text,
)
from onceflow.decisions.event_time.time_guesses import GuessTally, GuessVerdict
from onceflow.engine.execution.record_event import RecordEvent, current_record
from onceflow.errors import DeserializationError
from onceflow.observe.diagnostic_kinds import DiagnosticKind

if TYPE_CHECKING:
    from onceflow.columns.record_batch import RecordBatch
    from onceflow.engine.stores.table_base import StoredTable
    from onceflow.observe.diagnostics import DiagnosticReporter


_PLAUSIBLE_UNTIL_S: Final = PLAUSIBLE_UNTIL_MS // 1000
_ADD_ZONE: Final = 'add the zone, as in value.replace(tzinfo=ZoneInfo("America/New_York"))'
_NUMBERS: Final = frozenset({int, float})
_DECLARE_TIME: Final = (
    "declare the topic with time=, and with time_zone= or time_unit=, in place of "
    "relative_to_field() or timestamp="
)


def _parse(value: Any) -> tuple[float, bool]:
    """Return a time in seconds since 1970, and whether it is a local time that was read as UTC.

    ``value`` may be a number, a datetime or an ISO 8601 string. An invalid string raises
    ValueError. Any other value that is not a time gives NaN.
    """
    if isinstance(value, str):
        value = value.strip()
        if is_long_numeric_string(value):
            zone = UnknownZone()
            return parse_timestamp_ms(value, None, zone) / 1000, bool(zone.uses)
        found = cast("date", parse_timestamp_text(value))
        value = found if isinstance(found, datetime) else datetime.combine(found, time.min)
    if isinstance(value, datetime):
        is_local = value.utcoffset() is None
        return (value.replace(tzinfo=UTC) if is_local else value).timestamp(), is_local
    try:
        return math.nan if value.__class__ is bool else float(value), False
    except TypeError:
        return math.nan, False


def read_query_time(value: Any) -> float:
    """Return an argument of a query in seconds since 1970; raise ValueError for a local time."""
    seconds, is_local = _parse(value)
    if is_local:
        raise ValueError(f"The time {value} has no time zone. Nothing was read. Fix: {_ADD_ZONE}.")
    return seconds


def read_instant(table: StoredTable, value: Any) -> float:
    """Return the time of a timer or of a version, in seconds since 1970; NaN if it is none."""
    if value.__class__ is float:
        table.time_guesses.certain += 1
        return value
    seconds, is_local = _parse(value)
    if is_local:
        _check_record(table, current_record(), value, _ADD_ZONE, is_guessed=True, is_needed=True)
    else:
        table.time_guesses.certain += 1
    return seconds


def _describe_guess(table: str, value: object) -> str:
    lacking = "unit" if isinstance(value, int | float) else "zone"
    return f"{table} got the time {value!s:.40}, whose {lacking} is unknown, but changes a result"


def _check_record(
    table: StoredTable, record: Any, value: object, fix: str, *, is_guessed: bool, is_needed: bool
) -> None:
    """Apply `time_guesses` to a time that the program has given a table for ``record``."""
    tally, diagnostics = table.time_guesses, table.context.diagnostics
    if record.__class__ is RecordEvent:
        batch = record.batch
        tally.add(batch.partition, [batch.run.offsets[record.index]], is_guessed=is_guessed)
        verdict = tally.judge(changes_result=is_needed)
    else:
        verdict = GuessVerdict.FAIL_GUESSED if is_needed else GuessVerdict.ACCEPT
    spared = GuessVerdict.FAIL_CERTAIN if is_guessed else GuessVerdict.FAIL_GUESSED
    if verdict is GuessVerdict.ACCEPT or verdict is spared:
        return
    if diagnostics.is_silenced(DiagnosticKind.AMBIGUOUS_TIME, table.name):
        return
    if not is_guessed:
        problem = (
            f"{table.name} got the time {value!s:.40}, which cannot be compared with its earlier "
            "times, because their zone or unit is unknown"
        )
    else:
        problem = _describe_guess(table.name, value)
    if verdict is GuessVerdict.REFUSE:
        kind = DiagnosticKind.AMBIGUOUS_TIME
        diagnostics.refuse(kind, table=table.name, meaning=problem, action=fix)
    raise DeserializationError(f"Table {problem}. Fix: {fix}.")


def read_window_time(table: StoredTable, value: Any, record: Any) -> float:
    """Return the time, in seconds, that a table's ``relative_to`` function has found."""
    seconds, is_local = (float(value), False) if value.__class__ in _NUMBERS else _parse(value)
    is_plausible = UNIT_INFERABLE_MIN <= seconds < _PLAUSIBLE_UNTIL_S
    if is_plausible and not (is_local or table.time_guesses.accepted):
        table.time_guesses.certain += 1
        return seconds
    if not math.isfinite(seconds):
        raise DeserializationError(
            f"Table {table.name}: the record's event time, {value!r}, is not a valid time, so "
            "the record cannot be assigned to a window. Use a Unix timestamp in seconds, a "
            "datetime or an ISO 8601 string, and filter out records that have none. For other "
            "units, declare the topic with time= instead."
        )
    is_number = not isinstance(value, str | datetime)
    if is_number and abs(seconds) >= _PLAUSIBLE_UNTIL_S:
        _check_time_in_other_unit(table, seconds)
    is_guessed = is_local or (is_number and not is_plausible)
    is_needed = table.windows is not None and not table.windows.grid.is_regular
    _check_record(table, record, value, _DECLARE_TIME, is_guessed=is_guessed, is_needed=is_needed)
    return seconds


def _check_time_in_other_unit(table: StoredTable, number: float) -> None:
    """Warn of a number that is too large for seconds. The window size may have its unit.

    Raise `DeserializationError` if it would expire windows that do have times in seconds.
    """
    part = table.part_for_read() if table.expires else None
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


class TimeFieldGuard:
    """Checks the ``timestamp=`` field of an aggregate with calendar windows or an offset."""

    def __init__(self, diagnostics: DiagnosticReporter, name: str) -> None:
        self._diagnostics = diagnostics
        self._name = name
        self._tally = GuessTally()

    def check(self, batch: RecordBatch, guesses: dict[int, object]) -> None:
        """Fail the first of ``guesses``, which maps indexes to values, or refuse the program."""
        tally, kind = self._tally, DiagnosticKind.AMBIGUOUS_TIME
        if not guesses or self._diagnostics.is_silenced(kind, self._name):
            tally.certain += len(batch)
            return
        partition = batch.topic, batch.partition
        others = [offset for index, offset in enumerate(batch.offsets) if index not in guesses]
        tally.add(partition, others, is_guessed=False)
        tally.add(partition, [batch.offsets[each] for each in guesses], is_guessed=True)
        index = min(guesses)
        problem = _describe_guess(self._name, guesses[index])
        if tally.judge(changes_result=True) is GuessVerdict.REFUSE:
            self._diagnostics.refuse(kind, table=self._name, meaning=problem, action=_DECLARE_TIME)
        raise batch.blame(index, "the time", f"{problem}; {_DECLARE_TIME}")
