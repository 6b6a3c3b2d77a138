"""Reads moments as programs write them into records, as milliseconds since 1970.

A moment is ISO 8601 text, a `datetime`, a date and time written as digits, or a number of seconds,
milliseconds, microseconds or nanoseconds since 1970. It is cut to the millisecond, so that it stays
in its second. Columns of one usual form are read together.

Nothing is guessed. Where a moment has two readings, the time at which its record was sent decides
if it is close to one of them. Otherwise the moment is an error. No clock is read, so a record has
the same time whenever it is processed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any, Final, cast
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from onceflow.columns.json_parsing import read_time

PLAUSIBLE_UNTIL_MS: Final = 7_258_118_400_000
"""The year 2200. A number that means a later time has another unit, or is no time since 1970."""

_TELLING_FROM: Final = 100_000_000
"""The size of a smaller number does not show its unit: in seconds it is before March 1973, in any
other unit within the first days of 1970."""

_PER_MS: Final = {"ms": 1, "us": 1_000, "ns": 1_000_000}

UNITS: Final = ("s", *_PER_MS)
"""What a number may count."""

_PLAIN_S: Final = (1_000_000_000, 1_970_000_000)
"""Seconds since 1970 that have no second reading in any unit. Larger ones look like dates."""

_DATE_DIGITS: Final = frozenset({8, 10, 12, 14, 15, 16, 17, 18, 19, 20, 23})
"""Lengths of YYYYMMDD, followed by hours, minutes, seconds and fractions of a second."""

_DATE_YEARS: Final = range(1970, 2100)
_SHORT_YEARS: Final = range(2020, 2100)
"""Years that digits may begin with, in four digits or two. Digits with an earlier year of two are
not told from the seconds since 1970 of the present."""

_DAY_MS: Final = 86_400_000
_CLOSE_MS: Final = (_DAY_MS, 366 * _DAY_MS)
"""How close a record's sending must be to one reading of digits, and not to the other."""

_BEGINNING: Final = datetime(1970, 1, 1, tzinfo=UTC)
_PLAIN_BEGINNING: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - for times without a zone
_MS: Final = timedelta(milliseconds=1)

_NUMBER = re.compile(r"-?\d+(\.\d*)?")
_LONG_NUMBER = re.compile(r"-?\d{8,}(\.\d*)?")
"""A number in a text, which `datetime` may take for a time of the year 1712."""

_ZONE = re.compile(r"\[([\w/+-]+)\]$")
"""The name of a zone that Java writes behind a time."""

_DATE_AND_OFFSET = re.compile(r"\d{4}-\d\d-\d\d[+-]\d\d:\d\d")
"""A date of XML Schema, whose offset `datetime` takes for a time of day."""

_DATE_LENGTH: Final = len("2026-01-31")


def ms_of(
    moment: Any, unit: str | None = None, zone: tzinfo = UTC, sent_ms: int | None = None
) -> int:
    """Return a moment as milliseconds since 1970.

    Args:
        moment: also a date, which is its first moment, or a Timestamp of Protobuf.
        unit: of numbers, one of `UNITS`; None finds it by their size.
        zone: of moments that name none.
        sent_ms: when the moment's record was sent, if that is known.
    """
    if isinstance(moment, str):
        moment = _written(moment.strip(), unit, sent_ms)
    if isinstance(moment, (int, float, str)) and not isinstance(moment, bool):
        if unit is None:
            return _ms_of_digits(moment, zone, sent_ms)
        return _ms_of_number(_number(moment), unit)
    if hasattr(moment, "ToDatetime"):
        moment = _protobuf_datetime(moment)
    if not isinstance(moment, date):
        message = f"{moment!r:.60} is not a valid time"
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program
    return _ms_of_date(moment, zone, sent_ms)


def _protobuf_datetime(timestamp: Any) -> object:
    """Convert a Protobuf `Timestamp`, whose class this package must not import."""
    return timestamp.ToDatetime(tzinfo=UTC)


def _written(text: str, unit: str | None, sent_ms: int | None) -> str | date:
    """Return the date or time that a text names, or the text if it is a number."""
    if (_LONG_NUMBER if unit is None else _NUMBER).fullmatch(text):
        return text
    if _DATE_AND_OFFSET.fullmatch(text):
        message = f"{text!r} may be a date with an offset, or a date with a time of day"
        raise ValueError(message)
    named = _ZONE.search(text)
    found = read_time(text if named is None else text[: named.start()])
    if named is None or found.tzinfo is not None:
        return found.date() if len(text) <= _DATE_LENGTH else found
    try:
        zone = ZoneInfo(named[1])
    except (ZoneInfoNotFoundError, OSError) as error:
        message = f"{text!r:.80} names an unknown time zone"
        raise ValueError(message) from error
    return _BEGINNING + _ms_of_date(found, zone, sent_ms) * _MS


def _ms_of_date(moment: date, zone: tzinfo, sent_ms: int | None) -> int:
    """Return a date or datetime in ms. A local time may exist twice, or not at all."""
    if not isinstance(moment, datetime):
        return (datetime.combine(moment, time(), zone) - _BEGINNING) // _MS
    if moment.tzinfo is not None:
        return (moment - _BEGINNING) // _MS
    before_ms, after_ms = (
        (moment.replace(tzinfo=zone, fold=fold) - _BEGINNING) // _MS for fold in (0, 1)
    )
    if before_ms == after_ms or moment.fold:
        return after_ms
    earlier_ms, later_ms = sorted((before_ms, after_ms))
    margin_ms = (later_ms - earlier_ms) // 4
    if sent_ms is not None and earlier_ms - margin_ms <= sent_ms <= later_ms + margin_ms:
        # A record is sent after its event, unless the clocks differ by a little.
        return earlier_ms if sent_ms < later_ms - margin_ms else later_ms
    message = (
        f"the local time {moment} {'occurs twice' if before_ms < after_ms else 'does not exist'} "
        f"in {zone} because the clocks change, and no Kafka timestamp is close enough to tell "
        f"whether {_shown(earlier_ms)} or {_shown(later_ms)} is meant; write times with their "
        "UTC offset"
    )
    raise ValueError(message)


def _ms_of_digits(moment: float | str, zone: tzinfo, sent_ms: int | None) -> int:
    """Return a number of unknown unit in ms: a time since 1970, or a date and time as digits."""
    number = _number(moment)
    unit = _unit_of(number)
    counted_ms = None if unit is None else _ms_of_number(number, unit)
    written = _as_date(str(moment), _DATE_YEARS)
    if written is not None:
        if counted_ms is None or number < _TELLING_FROM:
            return _ms_of_date(written, zone, sent_ms)
        written_ms = _ms_of_date(written, UTC, None)
        closer_ms = _closer(sent_ms, written_ms, counted_ms)
        if closer_ms is None:
            message = (
                f"{moment} may be {written} written as digits, or {_shown(counted_ms)} in {unit} "
                "since 1970, and no Kafka timestamp is close enough to tell which; set time_unit= "
                "or convert the time"
            )
            raise ValueError(message)
        return counted_ms if closer_ms == counted_ms else _ms_of_date(written, zone, sent_ms)
    if counted_ms is None or (isinstance(moment, str) and abs(number) < _TELLING_FROM):
        message = (
            f"{moment!s:.40} is neither a date written as YYYYMMDDhhmmss nor a time from 1973 to "
            "2199 in seconds, milliseconds, microseconds or nanoseconds since 1970"
        )
        raise ValueError(message)
    _check_short_year(moment, counted_ms, sent_ms)
    return counted_ms


def _check_short_year(moment: float | str, counted_ms: int, sent_ms: int | None) -> None:
    """Reject a number that its record's sending shows to be a date with a year of two digits."""
    written = _as_date(f"20{moment}", _SHORT_YEARS) if sent_ms is not None else None
    if written is None:
        return
    written_ms = _ms_of_date(written, UTC, None)
    if _closer(sent_ms, counted_ms, written_ms) == written_ms:
        message = (
            f"{moment} would be {_shown(counted_ms)} as a time since 1970, but looks like "
            f"{written} with a two-digit year; set time_unit= or convert the time"
        )
        raise ValueError(message)


def _as_date(text: str, years: range) -> date | None:
    """Return the date or local time that a text of digits spells, if it spells one."""
    digits, _, fraction = text.partition(".")
    if len(digits) not in _DATE_DIGITS or not digits.isdigit() or int(digits[:4]) not in years:
        return None
    day, of_day, fraction = digits[:8], digits[8:14], digits[14:] + fraction.rstrip("0")
    if fraction and len(of_day) < len("hhmmss"):
        return None
    try:
        if not of_day:
            return date.fromisoformat(day)
        return datetime.fromisoformat(f"{day}T{of_day:0<6}.{fraction or 0}")
    except ValueError:
        return None


def _closer(sent_ms: int | None, *readings_ms: int) -> int | None:
    """Return the only reading that is close to the time at which its record was sent."""
    for bound_ms in _CLOSE_MS if sent_ms is not None and sent_ms >= 0 else ():
        close = [each for each in readings_ms if abs(each - cast("int", sent_ms)) <= bound_ms]
        if len(close) == 1:
            return close[0]
    return None


def _shown(ms: int) -> str:
    return f"{_BEGINNING + ms * _MS:%Y-%m-%dT%H:%M:%SZ}"


def is_digits(text: str) -> bool:
    """Return whether a text is a number, of which `read_time` would make a wrong time or none."""
    return _LONG_NUMBER.fullmatch(text) is not None


def _number(moment: float | str) -> float:
    if not isinstance(moment, str):
        return moment
    return float(moment) if "." in moment else int(moment)


def _ms_of_number(number: float, unit: str) -> int:
    ms = math.inf
    if abs(number) < PLAUSIBLE_UNTIL_MS * _PER_MS["ns"]:
        ms = _ms_of_seconds(number) if unit == "s" else int(number // _PER_MS[unit])
    if abs(ms) >= PLAUSIBLE_UNTIL_MS:
        message = f"{number!s:.40} ({unit} since 1970) is not a time before the year 2200"
        raise ValueError(message)
    return cast("int", ms)


def _unit_of(number: float) -> str | None:
    """Return the unit in which a number is a plausible time; small numbers are seconds."""
    size, least, until = abs(number), 0, PLAUSIBLE_UNTIL_MS // 1000
    for index, unit in enumerate(UNITS):
        if least <= size < until * 1000**index:
            return unit
        least = _TELLING_FROM * 1000 ** (index + 1)
    return None


def _ms_of_seconds(seconds: float) -> int:
    """Cut seconds to the ms by the digits that a float is shown with."""
    if seconds.__class__ is int:
        return cast("int", seconds) * 1_000
    ms = math.floor(seconds * 1_000)
    # The product may have been rounded over the border, or not have reached it.
    return ms + ((ms + 1) / 1_000 <= seconds) - (ms / 1_000 > seconds)


def event_ms(moment: Any, unit: str | None, zone: tzinfo, sent_ms: int | None = None) -> int:
    """Return the moment of an event as `ms_of` does, if it can be one."""
    is_small = moment.__class__ in {int, float} and abs(moment) < _TELLING_FROM
    if unit is None and is_small and _as_date(str(moment), _DATE_YEARS) is None:
        message = f"cannot infer the unit of the timestamp {moment!r} from its magnitude"
        raise ValueError(message)
    ms = ms_of(moment, unit, zone, sent_ms)
    if ms < 0:
        message = f"{moment!r:.60} is before 1970"
        raise ValueError(message)
    return ms


def events_ms(
    moments: list[Any], unit: str | None, zone: tzinfo, sent_ms: Sequence[int] | None = None
) -> list[int]:
    """Return `event_ms` of each moment; ``sent_ms`` has one time per moment."""
    kinds, found = {*map(type, moments)}, None
    if kinds <= {int, float}:
        found = _ms_of_numbers(moments, unit, kinds)
    elif kinds == {str} and {text[4:11:6] for text in moments} <= {"-T", "- "}:
        found = _ms_of_texts(moments, zone)
    if found is not None:
        return found
    columns = zip(moments, sent_ms or [None] * len(moments), strict=True)
    return [event_ms(moment, unit, zone, at_ms) for moment, at_ms in columns]


def _ms_of_numbers(numbers: list[Any], unit: str | None, kinds: set[type]) -> list[int] | None:
    """Return numbers in ms if they all have one usual unit, and no second reading."""
    first, last = min(numbers), max(numbers)
    known = unit or _unit_of(first)
    if known is None:
        return None
    per_s = 1000 ** UNITS.index(known)
    least_s, until_s = _PLAIN_S if unit is None else (0, PLAUSIBLE_UNTIL_MS // 1000)
    if not least_s * per_s <= first <= last < until_s * per_s:
        return None
    if known == "s":
        return [*map(_ms_of_seconds, numbers)]
    per_ms = _PER_MS[known]
    return numbers if per_ms == 1 and kinds == {int} else [int(n // per_ms) for n in numbers]


def _ms_of_texts(texts: list[str], zone: tzinfo) -> list[int] | None:
    """Return times in ISO 8601 in ms, unless one of them needs more care."""
    try:
        times = list(map(datetime.fromisoformat, texts))
    except ValueError:
        return None
    if zone is UTC:
        found = [
            (each - (_PLAIN_BEGINNING if each.tzinfo is None else _BEGINNING)) // _MS
            for each in times
        ]
    else:
        found = _ms_of_local_times(times, zone)
    return found if found and min(found) >= 0 else None


def _ms_of_local_times(times: list[datetime], zone: tzinfo) -> list[int] | None:
    """Return times in ms; None if the clocks change at one of them."""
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
            offset = zone.utcoffset(each)
            if offset != zone.utcoffset(each.replace(fold=1)):
                return None
            offset_ms = offsets_ms[ms // 60_000] = (offset or timedelta()) // _MS
        found.append(ms - offset_ms)
    return found
