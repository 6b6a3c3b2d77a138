"""Reads moments as programs write them into records, as milliseconds since 1970.

A moment is ISO 8601 text, a `datetime`, or a number of seconds, milliseconds, microseconds or
nanoseconds since 1970. It is cut to the millisecond, so that it stays in its second. Columns of one
usual form are read together.
"""

from __future__ import annotations

import math
import re
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any, Final, cast

from onceflow.columns.jsontext import read_time

_MS_FROM: Final = 100_000_000_000
"""Numbers from here on are times in ms since 1970, smaller ones in seconds, up to the year 5138."""

_MS_UNTIL: Final = 253_402_300_800_000
"""The year 10000 in ms since 1970. Numbers from here on are in microseconds, and numbers from a
thousand times this value on are in nanoseconds."""

_TELLING_FROM: Final = 100_000_000
"""The size of a smaller number does not show its unit: in seconds it is before March 1973, in any
other unit within the first days of 1970."""

_MS_PLAIN: Final = 10_000_000_000_000
"""Numbers from here on may be dates written as digits, in the years from 1000 on."""

_PER_MS: Final = {"ms": 1, "us": 1_000, "ns": 1_000_000}

UNITS: Final = ("s", *_PER_MS)
"""What a number may count."""

_BEGINNING: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PLAIN_BEGINNING: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - for times without a zone
_MS: Final = timedelta(milliseconds=1)

_NUMBER = re.compile(r"-?\d+(\.\d*)?")
_LONG_NUMBER = re.compile(r"-?\d{9,}(\.\d*)?")
"""A number in a text, which `datetime` may take for a time of the year 1712."""

_COMPACT = re.compile(r"(\d{8})(\d{6})")
"""Date and time without anything between them. As a number it would be the year 2612."""

_ZONE = re.compile(r"\[[\w/+-]+\]$")
"""The name of a zone that Java writes behind the offset."""


def ms_of(moment: Any, unit: str | None = None, zone: tzinfo = UTC) -> int:
    """Return a moment as milliseconds since 1970.

    Args:
        moment: also a date, which is its first moment, or a Timestamp of Protobuf.
        unit: of numbers, one of `UNITS`; None finds it by their size.
        zone: of texts and datetimes that name none.
    """
    if isinstance(moment, str):
        moment = _written(moment.strip(), unit)
    elif moment.__class__ is int and unit is None and _COMPACT.fullmatch(str(moment)):
        moment = _written(str(moment), unit)
    if isinstance(moment, (int, float)) and not isinstance(moment, bool):
        return _ms_of_number(moment, unit)
    if hasattr(moment, "ToDatetime"):
        moment = cast("Any", moment).ToDatetime(tzinfo=UTC)
    if not isinstance(moment, date):
        message = f"{moment!r:.60} is not a valid time"
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program
    if not isinstance(moment, datetime):
        moment = datetime.combine(moment, time())
    return ((moment if moment.tzinfo else moment.replace(tzinfo=zone)) - _BEGINNING) // _MS


def _written(text: str, unit: str | None) -> int | float | datetime:
    """Return the number or time that a text names."""
    if unit is None and (compact := _COMPACT.fullmatch(text)):
        return read_time("T".join(compact.groups()))
    number = (_LONG_NUMBER if unit is None else _NUMBER).fullmatch(text)
    if number is not None:
        return float(text) if number[1] else int(text)
    return read_time(_ZONE.sub("", text))


def _ms_of_number(number: float, unit: str | None) -> int:
    unit = unit or _unit_of(number)
    ms = math.inf
    if math.isfinite(number):
        ms = _ms_of_seconds(number) if unit == "s" else int(number // _PER_MS[unit])
    if abs(ms) >= _MS_UNTIL:
        message = f"the timestamp {number!s:.40} ({unit} since 1970) is after the year 9999"
        raise ValueError(message)
    return cast("int", ms)


def _unit_of(number: float) -> str:
    """Return what a number since 1970 counts, by its size."""
    size = abs(number)
    bounds = (_MS_FROM, _MS_UNTIL, _MS_UNTIL * _PER_MS["us"], _MS_UNTIL * _PER_MS["ns"])
    for unit, bound in zip(UNITS, bounds, strict=True):
        if size < bound:
            return unit
    message = (
        f"{number!s:.40} is not a valid timestamp in seconds, milliseconds, microseconds or "
        "nanoseconds since 1970"
    )
    raise ValueError(message)


def _ms_of_seconds(seconds: float) -> int:
    """Cut seconds to the ms by the digits that a float is shown with."""
    if seconds.__class__ is int:
        return cast("int", seconds) * 1_000
    ms = math.floor(seconds * 1_000)
    # The product may have been rounded over the border, or not have reached it.
    return ms + ((ms + 1) / 1_000 <= seconds) - (ms / 1_000 > seconds)


def event_ms(moment: Any, unit: str | None, zone: tzinfo) -> int:
    """Return the moment of an event as `ms_of` does, if it can be one."""
    if unit is None and isinstance(moment, (int, float)) and abs(moment) < _TELLING_FROM:
        message = f"cannot infer the unit of the timestamp {moment!r} from its magnitude"
        raise ValueError(message)
    ms = ms_of(moment, unit, zone)
    if ms < 0:
        message = f"{moment!r:.60} is before 1970"
        raise ValueError(message)
    return ms


def events_ms(moments: list[Any], unit: str | None, zone: tzinfo) -> list[int]:
    kinds = {*map(type, moments)}
    if kinds <= {int, float}:
        first, last = min(moments), max(moments)
        known = unit or _unit_of(first)
        # What is not usual is looked at one by one: numbers of several units, dates as digits.
        if first >= _TELLING_FROM and (unit is not None or known == _unit_of(last)):
            if known == "ms" and kinds == {int} and last < _MS_PLAIN:
                return moments
            if known == "s" and last < _MS_FROM:
                return [*map(_ms_of_seconds, moments)]
    elif kinds == {str} and {text[4:5] for text in moments} == {"-"}:
        try:
            found = list(map(datetime.fromisoformat, moments))
        except ValueError:  # one of the forms that need more care
            pass
        else:
            times_ms = _ms_of_times(found, zone)
            if min(times_ms) >= 0:
                return times_ms
    return [event_ms(moment, unit, zone) for moment in moments]


def _ms_of_times(times: list[datetime], zone: tzinfo) -> list[int]:
    if zone is UTC:
        return [
            (each - (_PLAIN_BEGINNING if each.tzinfo is None else _BEGINNING)) // _MS
            for each in times
        ]
    offsets_ms: dict[int, int] = {}
    """Of the zone, per minute: looking at its rules takes longer than all the rest."""
    found: list[int] = []
    for each in times:
        if each.tzinfo is not None:
            found.append((each - _BEGINNING) // _MS)
            continue
        ms = (each - _PLAIN_BEGINNING) // _MS
        offset_ms = offsets_ms.get(ms // 60_000)
        if offset_ms is None:
            offset_ms = (zone.utcoffset(each) or timedelta()) // _MS
            offsets_ms[ms // 60_000] = offset_ms
        found.append(ms - offset_ms)
    return found
