"""Converts the times in records, options and HTTP queries to milliseconds since 1970.

These forms are accepted:

- An ISO 8601 string, or a `datetime`.
- A date and time written as digits, such as ``20260307143000``.
- A number of seconds, milliseconds, microseconds or nanoseconds since 1970.

The result is rounded down to the millisecond, so it never moves into the next second. A column is
parsed in bulk if all its timestamps have one format, and that format is a common one.

Some timestamps are ambiguous. For example, ``2026030714`` could be a date or a Unix time. The
interpretation that is close to the record's Kafka timestamp is then chosen. If that does not decide
it, an error is raised. The wall clock is never read, so a record gets the same time whenever it is
processed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from typing import Any, Final, cast
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import parse_iso_time

PLAUSIBLE_UNTIL_MS: Final = 7_258_118_400_000
"""The latest plausible timestamp: the start of the year 2200, in milliseconds.

A larger number is either in another unit or not a Unix time.
"""

UNIT_INFERABLE_MIN: Final = 100_000_000
"""The smallest Unix timestamp that is large enough to reveal its unit, such as seconds or ms.

A smaller number is implausible: in every unit, it is a time before March 1973.
"""

_PER_MS: Final = {"ms": 1, "us": 1_000, "ns": 1_000_000}

UNITS: Final = ("s", *_PER_MS)
"""The supported units of numeric timestamps."""

_UNAMBIGUOUS_RANGE_S: Final = (1_000_000_000, 1_970_000_000)
"""The range of Unix times, in seconds, that cannot be mistaken for a date written as digits.

A larger number, such as ``2026030714``, could also mean YYYYMMDDhh. Times in this range are also
unambiguous in other units, such as milliseconds.
"""

_DATE_DIGITS: Final = frozenset({8, 10, 12, 14, 15, 16, 17, 18, 19, 20, 23})
"""The possible numbers of digits in a date such as ``20260307143000``.

The date is YYYYMMDD, optionally followed by hours, minutes, seconds and a fraction.
"""

_DATE_YEARS: Final = range(1970, 2100)
_SHORT_YEARS: Final = range(2020, 2100)
"""The years that a two-digit year may mean. For example, ``260307143000`` is in 2026.

The range starts at 2020, because a current Unix time in seconds could otherwise be
mistaken for a date. For example, ``1712031430`` would read as 2017-12-03 14:30.
"""

_DAY_MS: Final = 86_400_000
_TOLERANCES_MS: Final = (_DAY_MS, 366 * _DAY_MS)
"""How close an ambiguous timestamp must be to the record's Kafka timestamp, in ms.

A number in a record may be either a date written as digits or a Unix time. If exactly one
of the two interpretations is within a day of the Kafka timestamp, that one is chosen.
Otherwise the test is repeated with a year.
"""

_UNIX_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_NAIVE_UNIX_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - for times without a zone
_MS: Final = timedelta(milliseconds=1)

_NUMBER = re.compile(r"-?\d+(\.\d*)?")
_LONG_NUMBER = re.compile(r"-?\d{8,}(\.\d*)?")
"""Matches a numeric string with at least eight digits before any fraction.

Such a string must not reach `datetime.fromisoformat`. That method could misread a Unix time that
begins with ``1712`` as a date in the year 1712.
"""

_ZONE = re.compile(r"\[([\w/+-]+)\]$")
"""Matches the time zone name that Java appends to a time, such as ``[Europe/Paris]``."""

_DATE_AND_OFFSET = re.compile(r"\d{4}-\d\d-\d\d[+-]\d\d:\d\d")
"""Matches a date with a UTC offset but no time of day, such as ``2026-03-07+01:00``.

XML Schema allows this form. `datetime` would misread the offset as a time of day.
"""

_DATE_LENGTH: Final = len("2026-01-31")

_MILLISECONDS = re.compile(r"([0-9]{1,18})(ms)?")
"""Matches a number that fits into Kafka's 64 bits, and its optional unit."""

_YEAR, _MONTH, _DAY = r"(19[7-9]\d|2[01]\d\d)", r"(0[1-9]|1[0-2])", r"(0[1-9]|[12]\d|3[01])"
_CALENDAR_DIGITS = re.compile(
    rf"{_YEAR}({_MONTH}{_DAY}?)?|[2-9]\d{_MONTH}{_DAY}|({_DAY}{_MONTH}|{_MONTH}{_DAY}){_YEAR}"
)
"""Matches the small numbers that can be a year, a month or a day, such as ``202601``."""


class AmbiguousLocalTimeError(ValueError):
    """A local time lies in a change of the clocks."""


def build_missing_zone_error(local: datetime | None) -> ValueError:
    """Return the error for a naive time that a schema would store as an instant."""
    return ValueError(
        f"{local} has no time zone, which the schema's timestamp needs; add the zone, as in "
        'value.replace(tzinfo=ZoneInfo("America/New_York"))'
    )


class UnknownZone:
    """Stands for a zone that nobody has declared. It reads local times as UTC, and counts them.

    Attributes:
        uses: the number of local times that were read.
        example: the last of them.
    """

    __slots__ = ("example", "uses")

    def __init__(self) -> None:
        self.uses = 0
        self.example: date | None = None

    def assume_utc(self, example: date, count: int = 1) -> tzinfo:
        self.uses += count
        self.example = example
        return UTC


type Zone = tzinfo | UnknownZone


def parse_timestamp_ms(
    timestamp: Any, unit: str | None = None, zone: Zone = UTC, sent_ms: int | None = None
) -> int:
    """Convert a timestamp to milliseconds since 1970.

    Args:
        timestamp: a number, a string, a datetime, a date or a Protobuf Timestamp. A date means
            midnight at the start of that day.
        unit: the unit of a numeric timestamp, one of `UNITS`. If it is None, the unit is inferred
            from the size of the number.
        zone: the time zone to assume if the timestamp has no time zone.
        sent_ms: the record's Kafka timestamp, if known. It helps to interpret an ambiguous
            timestamp.
    """
    if isinstance(timestamp, str):
        timestamp = parse_timestamp_text(timestamp.strip(), unit, sent_ms)
    if isinstance(timestamp, (int, float, str)) and not isinstance(timestamp, bool):
        if unit is None:
            return _parse_unitless_number(timestamp, zone, sent_ms)
        return _number_to_ms(_parse_numeric_timestamp(timestamp), unit)
    if hasattr(timestamp, "ToDatetime"):
        timestamp = _protobuf_to_datetime(timestamp)
    if not isinstance(timestamp, date):
        message = f"{timestamp!r:.60} is not a valid time"
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program
    return _date_to_ms(timestamp, zone, sent_ms)


def parse_requested_time(text: str, now_ms: int | None = None) -> int:
    """Convert the time in an option or an HTTP query to milliseconds since 1970.

    The text is read as in a record, with ``now_ms`` as its Kafka timestamp, but it needs a time
    zone. A whole number is milliseconds if it ends with ``ms``, or if it is too small or too large
    for a record's time, as 0 is.

    Raises:
        ValueError: The text is no time, or has no single reading. The message names the cause.
    """
    text = text.strip()
    if number := _MILLISECONDS.fullmatch(text):
        if _CALENDAR_DIGITS.fullmatch(text):
            raise ValueError(
                "it may be a date without a time zone, or milliseconds in 1970; for the latter, "
                f"write {text}ms"
            )
        ms = int(number[1])
        is_date = _parse_digits_as_date(text, _DATE_YEARS) is not None
        is_far = ms >= PLAUSIBLE_UNTIL_MS and _infer_unit(ms) is None and not is_date
        if number[2] or ms < UNIT_INFERABLE_MIN or is_far:
            return ms
    if text.startswith("-"):
        raise ValueError("it is negative")
    zone = UnknownZone()
    try:
        ms = parse_timestamp_ms(text, None, zone, now_ms)
    except ValueError as error:
        # The advice after the semicolon is about the arguments of a topic.
        raise ValueError(str(error).partition("; ")[0]) from None
    if zone.uses:
        raise ValueError(f"it means {zone.example}, but has no time zone")
    return ms


def _protobuf_to_datetime(timestamp: Any) -> object:
    """Convert a Protobuf `Timestamp` to a UTC datetime, without importing Protobuf."""
    return timestamp.ToDatetime(tzinfo=UTC)


def parse_timestamp_text(
    text: str, unit: str | None = None, sent_ms: int | None = None
) -> str | date:
    """Parse a timestamp string as a date or datetime. If it is a number, return it unparsed."""
    if (_LONG_NUMBER if unit is None else _NUMBER).fullmatch(text):
        return text
    if _DATE_AND_OFFSET.fullmatch(text):
        message = f"{text!r} may be a date with an offset, or a date with a time of day"
        raise ValueError(message)
    named = _ZONE.search(text)
    found = parse_iso_time(text if named is None else text[: named.start()])
    if named is None or found.tzinfo is not None:
        return found.date() if len(text) <= _DATE_LENGTH else found
    try:
        zone = ZoneInfo(named[1])
    except (ZoneInfoNotFoundError, OSError) as error:
        message = f"{text!r:.80} names an unknown time zone"
        raise ValueError(message) from error
    return local_time_to_utc(found, zone, sent_ms)


def local_time_to_utc(local: datetime, zone: tzinfo, sent_ms: int | None = None) -> datetime:
    """Convert a naive time in ``zone``, or raise `AmbiguousLocalTimeError`."""
    found = _UNIX_EPOCH + _date_to_ms(local, zone, sent_ms) * _MS
    return found.replace(microsecond=local.microsecond)


def load_time_zone(name: str, option: str = "time_zone") -> tzinfo:
    """Load a time zone by its IANA name, which the argument ``option`` gave."""
    if name == "UTC":
        return UTC
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError) as error:
        raise ConfigError(
            f"Unknown {option}={name!r}. No records were processed. Use an IANA name such as "
            '"Europe/Berlin". If the name is correct, upgrade the tzdata package.'
        ) from error


def _date_to_ms(timestamp: date, zone: Zone, sent_ms: int | None) -> int:
    """Convert a date or datetime to milliseconds since 1970. A naive value is read in ``zone``.

    When the clocks change for daylight saving, a local time can occur twice or not at all.
    The record's Kafka timestamp ``sent_ms`` then decides which moment is meant. Raise
    ValueError if ``sent_ms`` is None, or too far from those moments to decide.
    """
    if isinstance(timestamp, datetime) and timestamp.tzinfo is not None:
        return (timestamp - _UNIX_EPOCH) // _MS
    if isinstance(zone, UnknownZone):
        zone = zone.assume_utc(timestamp)
    if not isinstance(timestamp, datetime):
        return (datetime.combine(timestamp, time(), zone) - _UNIX_EPOCH) // _MS
    before_ms, after_ms = (
        (timestamp.replace(tzinfo=zone, fold=fold) - _UNIX_EPOCH) // _MS for fold in (0, 1)
    )
    if before_ms == after_ms or timestamp.fold:
        return after_ms
    earlier_ms, later_ms = sorted((before_ms, after_ms))
    margin_ms = (later_ms - earlier_ms) // 4
    if sent_ms is not None and earlier_ms - margin_ms <= sent_ms <= later_ms + margin_ms:
        # A record is sent after its event, unless the clocks differ by a little.
        return earlier_ms if sent_ms < later_ms - margin_ms else later_ms
    message = (
        f"the local time {timestamp} "
        f"{'occurs twice' if before_ms < after_ms else 'does not exist'} in {zone} because the "
        "clocks change, and no Kafka timestamp is close enough to tell whether "
        f"{_format_iso_time(earlier_ms)} or {_format_iso_time(later_ms)} is meant; write "
        "times with their UTC "
        "offset"
    )
    raise AmbiguousLocalTimeError(message)


def _parse_unitless_number(timestamp: float | str, zone: Zone, sent_ms: int | None) -> int:
    """Convert a numeric timestamp without a known unit to milliseconds since 1970.

    The number may be a Unix time, or a date written as digits, such as ``20260307143000``.
    """
    number = _parse_numeric_timestamp(timestamp)
    unit = _infer_unit(number)
    counted_ms = None if unit is None else _number_to_ms(number, unit)
    written = _parse_digits_as_date(str(timestamp), _DATE_YEARS)
    if written is not None:
        if counted_ms is None or number < UNIT_INFERABLE_MIN:
            return _date_to_ms(written, zone, sent_ms)
        written_ms = _date_to_ms(written, UTC, None)
        closer_ms = _pick_time_near_kafka_timestamp(sent_ms, written_ms, counted_ms)
        if closer_ms is None:
            message = (
                f"{timestamp} may be {written} written as digits, or "
                f"{_format_iso_time(counted_ms)} in "
                f"{unit} since 1970, and no Kafka timestamp is close enough to tell which; set "
                "time_unit= or convert the time"
            )
            raise ValueError(message)
        return counted_ms if closer_ms == counted_ms else _date_to_ms(written, zone, sent_ms)
    if counted_ms is None or (isinstance(timestamp, str) and abs(number) < UNIT_INFERABLE_MIN):
        message = (
            f"{timestamp!s:.40} is neither a date written as YYYYMMDDhhmmss nor a time from 1973 "
            "to 2199 in seconds, milliseconds, microseconds or nanoseconds since 1970"
        )
        raise ValueError(message)
    _reject_two_digit_year_date(timestamp, counted_ms, sent_ms)
    return counted_ms


def _reject_two_digit_year_date(
    timestamp: float | str, counted_ms: int, sent_ms: int | None
) -> None:
    """Raise ValueError if a number is probably a date with a two-digit year, not a Unix time.

    An example is ``260307143000`` for 2026-03-07 14:30:00. The number is rejected if it is close to
    the record's Kafka timestamp when read as a date, but not when read as a Unix time.

    Args:
        timestamp: the number to check.
        counted_ms: the same number, read as a Unix time and converted to milliseconds.
        sent_ms: the record's Kafka timestamp, if known.
    """
    written = _parse_digits_as_date(f"20{timestamp}", _SHORT_YEARS) if sent_ms is not None else None
    if written is None:
        return
    written_ms = _date_to_ms(written, UTC, None)
    if _pick_time_near_kafka_timestamp(sent_ms, counted_ms, written_ms) == written_ms:
        message = (
            f"{timestamp} would be {_format_iso_time(counted_ms)} as a time since "
            "1970, but looks like "
            f"{written} with a two-digit year; set time_unit= or convert the time"
        )
        raise ValueError(message)


def _parse_digits_as_date(text: str, years: range) -> date | None:
    """Parse digits of the form YYYYMMDD or YYYYMMDDhhmmss as a date or a naive datetime.

    The time of day may be shortened or have a fraction. Return None if the digits are not a valid
    date in one of ``years``.
    """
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


def _pick_time_near_kafka_timestamp(sent_ms: int | None, *candidates_ms: int) -> int | None:
    """Resolve an ambiguous timestamp by comparing it with the record's Kafka timestamp.

    A number may be either a Unix time or a date written as digits. ``candidates_ms`` are its
    possible meanings, and ``sent_ms`` is the Kafka timestamp. Return the only candidate within
    a day of ``sent_ms``, or else the only one within a year. Otherwise return None.
    """
    for tolerance_ms in _TOLERANCES_MS if sent_ms is not None and sent_ms >= 0 else ():
        close = [each for each in candidates_ms if abs(each - cast("int", sent_ms)) <= tolerance_ms]
        if len(close) == 1:
            return close[0]
    return None


def _format_iso_time(ms: int) -> str:
    return f"{_UNIX_EPOCH + ms * _MS:%Y-%m-%dT%H:%M:%SZ}"


def is_plausible_time(ms: float | None) -> bool:
    """Return whether a number of milliseconds since 1970 is a time from 1973 to 2199."""
    return ms is not None and UNIT_INFERABLE_MIN * 1000 <= ms < PLAUSIBLE_UNTIL_MS


def is_long_numeric_string(text: str) -> bool:
    """Return whether a string is a number with at least eight digits in its integer part.

    Such a string must not be passed to `parse_iso_time`. That function would reject it, or could
    misread a Unix time that begins with ``1712`` as a date in the year 1712.
    """
    return _LONG_NUMBER.fullmatch(text) is not None


def _parse_numeric_timestamp(timestamp: float | str) -> float:
    if not isinstance(timestamp, str):
        return timestamp
    whole, point, fraction = timestamp.partition(".")
    if not point:
        return int(whole)
    # With all its digits, the float of 1769871600.999999999 would be that of the next second.
    return float(timestamp if whole.startswith("-") else f"{whole}.{fraction[:3]}")


def _number_to_ms(number: float, unit: str) -> int:
    ms = math.inf
    if abs(number) < PLAUSIBLE_UNTIL_MS * _PER_MS["ns"]:
        ms = _seconds_to_ms(number) if unit == "s" else int(number // _PER_MS[unit])
    if abs(ms) >= PLAUSIBLE_UNTIL_MS:
        message = f"{number!s:.40} ({unit} since 1970) is not a time before the year 2200"
        raise ValueError(message)
    return cast("int", ms)


def _infer_unit(number: float) -> str | None:
    """Guess the unit of a Unix timestamp from its magnitude.

    Small numbers are taken as seconds. Return None if no unit gives a plausible time.
    """
    size, least, until = abs(number), 0, PLAUSIBLE_UNTIL_MS // 1000
    for index, unit in enumerate(UNITS):
        if least <= size < until * 1000**index:
            return unit
        least = UNIT_INFERABLE_MIN * 1000 ** (index + 1)
    return None


def _seconds_to_ms(seconds: float) -> int:
    """Convert seconds to whole milliseconds, rounding down.

    The result follows the decimal digits that the float prints as. For example, 1.001 gives
    1001, although ``1.001 * 1000`` is slightly less than 1001 in floating point.
    """
    if seconds.__class__ is int:
        return cast("int", seconds) * 1_000
    ms = math.floor(seconds * 1_000)
    # The product may have been rounded across a millisecond boundary, in either direction.
    return ms + ((ms + 1) / 1_000 <= seconds) - (ms / 1_000 > seconds)


def parse_event_time(
    timestamp: Any, unit: str | None, zone: Zone, sent_ms: int | None = None
) -> int:
    """Convert a record's event time to milliseconds since 1970.

    This function is stricter than `parse_timestamp_ms`. It rejects times before 1970, and numbers
    whose unit cannot be inferred.
    """
    is_small = timestamp.__class__ in {int, float} and abs(timestamp) < UNIT_INFERABLE_MIN
    if unit is None and is_small and _parse_digits_as_date(str(timestamp), _DATE_YEARS) is None:
        message = f"cannot infer the unit of the timestamp {timestamp!r} from its magnitude"
        raise ValueError(message)
    ms = parse_timestamp_ms(timestamp, unit, zone, sent_ms)
    if ms < 0:
        message = f"{timestamp!r:.60} is before 1970"
        raise ValueError(message)
    return ms


def parse_event_times(
    timestamps: list[Any], unit: str | None, zone: Zone, sent_ms: Sequence[int] | None = None
) -> list[int]:
    """Apply `parse_event_time` to several records, whose Kafka timestamps are ``sent_ms``."""
    kinds, found = {*map(type, timestamps)}, None
    if kinds <= {int, float}:
        found = _try_parse_numbers_in_bulk(timestamps, unit, kinds)
    elif kinds == {str} and {text[4:11:6] for text in timestamps} <= {"-T", "- "}:
        found = _try_parse_iso_strings_in_bulk(timestamps, zone)
    if found is not None:
        return found
    columns = zip(timestamps, sent_ms or [None] * len(timestamps), strict=True)
    return [parse_event_time(timestamp, unit, zone, at_ms) for timestamp, at_ms in columns]


def _try_parse_numbers_in_bulk(
    numbers: list[Any], unit: str | None, kinds: set[type]
) -> list[int] | None:
    """Convert a list of Unix times to milliseconds, checking only the lowest and highest.

    Return None if the numbers must be parsed one by one. That is the case if a number is out of
    range. Without ``unit``, it is also the case if the numbers have different units, or if a
    number could be a date written as digits, such as ``2026030714``.

    Args:
        numbers: The Unix times.
        unit: Their unit, or None to infer it from their size.
        kinds: The Python types that occur in ``numbers``.
    """
    first, last = min(numbers), max(numbers)
    known = unit or _infer_unit(first)
    if known is None:
        return None
    per_s = 1000 ** UNITS.index(known)
    least_s, until_s = _UNAMBIGUOUS_RANGE_S if unit is None else (0, PLAUSIBLE_UNTIL_MS // 1000)
    if not least_s * per_s <= first <= last < until_s * per_s:
        return None
    if known == "s":
        return [*map(_seconds_to_ms, numbers)]
    per_ms = _PER_MS[known]
    return numbers if per_ms == 1 and kinds == {int} else [int(n // per_ms) for n in numbers]


def _try_parse_iso_strings_in_bulk(texts: list[str], zone: Zone) -> list[int] | None:
    """Convert ISO 8601 strings to Unix ms, or return None if they must be parsed one by one."""
    try:
        times = list(map(datetime.fromisoformat, texts))
    except ValueError:
        return None
    if isinstance(zone, UnknownZone):
        return _try_convert_times_of_one_form_in_bulk(times, zone)
    if zone is UTC:
        found = [
            (each - (_NAIVE_UNIX_EPOCH if each.tzinfo is None else _UNIX_EPOCH)) // _MS
            for each in times
        ]
    else:
        found = _try_convert_local_times_in_bulk(times, zone)
    return found if found and min(found) >= 0 else None


def _try_convert_times_of_one_form_in_bulk(
    times: list[datetime], zone: UnknownZone
) -> list[int] | None:
    """Convert datetimes to milliseconds since 1970, if all or none of them are naive."""
    is_local = times[0].tzinfo is None
    epoch = _NAIVE_UNIX_EPOCH if is_local else _UNIX_EPOCH
    try:
        found = [(each - epoch) // _MS for each in times]
    except TypeError:
        return None
    if min(found) < 0:
        return None
    if is_local:
        zone.assume_utc(times[0], len(times))
    return found


def _try_convert_local_times_in_bulk(times: list[datetime], zone: tzinfo) -> list[int] | None:
    """Convert datetimes to milliseconds since 1970, interpreting naive datetimes in ``zone``.

    Return None if a naive datetime falls within a daylight saving time change.
    """
    offsets_ms: dict[int, int] = {}
    """Caches the UTC offset for each minute, because ``zone.utcoffset`` is the slowest step."""
    found: list[int] = []
    for each in times:
        if each.tzinfo is not None:
            found.append((each - _UNIX_EPOCH) // _MS)
            continue
        ms = (each - _NAIVE_UNIX_EPOCH) // _MS
        offset_ms = offsets_ms.get(ms // 60_000)
        if offset_ms is None:
            offset = zone.utcoffset(each)
            if offset != zone.utcoffset(each.replace(fold=1)):
                return None
            offset_ms = offsets_ms[ms // 60_000] = (offset or timedelta()) // _MS
        found.append(ms - offset_ms)
    return found
