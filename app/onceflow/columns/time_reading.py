"""Reads the values of the sinks' date and time columns, with the parser of event time.

An event time is close to its record's Kafka timestamp, which reveals its unit. A column may hold
any time, such as a date of birth, so nothing is inferred here. An ambiguous value raises an error
that names the sink's argument that resolves it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from typing import Any, Final, cast

from onceflow.columns.timestamp_parsing import (
    AmbiguousLocalTimeError,
    load_time_zone,
    local_time_to_utc,
    parse_timestamp_text,
)
from onceflow.errors import ConfigError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar

type PerColumn = str | Mapping[str, str] | None
"""One setting for all time columns, or settings by column name."""

UNIT_NS: Final = {"s": 10**9, "ms": 10**6, "us": 10**3, "ns": 1, "d": 86_400 * 10**9}
_EXPONENT_MAX: Final = 400
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MONTH_NAMES: Final = (
    "JANUARY FEBRUARY MARCH APRIL MAY JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER"
)
_MONTHS: Final = {
    form: number for number, name in enumerate(_MONTH_NAMES.split(), 1) for form in (name, name[:3])
}

# Python's parser also takes a Unix time for a date, and a fraction of an hour for one of a second.
# So it gets only text that matches one of these patterns.
_CLOCK: Final = r"\d\d:\d\d(?::\d\d(?:[.,]\d+)?)?"
_TIME_OF_DAY: Final = re.compile(rf"(?!24){_CLOCK}")  # Python 3.14 reads 24:00 as 00:00.
_USUAL_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_USUAL: Final = re.compile(rf"{_USUAL_DATE.pattern}[T ]{_CLOCK}(?:Z|[+-]\d\d(?::?\d\d)?)?")
_AFTER_DATE: Final = (
    rf"(?:(?:T|\s+)(?P<clock>{_CLOCK}|\d{{6}}(?:[.,]\d+)?)\s*"
    r"(?P<offset>Z|UTC|GMT|[+-]\d\d(?::?\d\d){0,2})?(?P<zone>\[[\w/+-]+\])?)?"
)
_SPELLINGS: Final = [
    re.compile(each + _AFTER_DATE, re.ASCII | re.IGNORECASE)
    for each in (
        r"(?P<y>\d{4})[-/.](?P<m>\d\d?)[-/.](?P<d>\d\d?)",
        r"(?P<y>\d{4})(?P<m>\d\d)(?P<d>\d\d)(?=T)",
        r"(?:[a-z]{3}, )?(?P<d>\d\d?)[ -](?P<m>[a-z]+)[ -](?P<y>\d{4})",
        r"(?P<m>[a-z]+) (?P<d>\d\d?),? (?P<y>\d{4})",
    )
]
_NUMBER: Final = re.compile(r"-?\d+(?:\.\d*)?(?:[eE]\+?\d\d?)?", re.ASCII)
_YEAR_LAST: Final = re.compile(r"\d\d?[-/.]\d\d?[-/.][1-9]\d{3}(?!\d)")
_BELOW_MICROSECONDS: Final = re.compile(r"([.,]\d{6})(\d+)")
_FORMAT_EXAMPLE: Final = "'%d/%m/%Y %H:%M'"
_YEAR_DIRECTIVE: Final = re.compile("%[YyGcx]")


class TimeKind(Enum):
    """What a column stores."""

    INSTANT = "a timestamp with a time zone"
    LOCAL = "a timestamp without a time zone"
    DATE = "a date"
    TIME = "a time of day"
    UNTYPED = "a date, or a timestamp with or without a time zone"


class UnknownSpellingError(ValueError):
    """A text is not a time in any known form. A database may still be able to read it."""


class DateLostError(ValueError):
    """A value for a time of day has a date."""


class TimeOptions:
    """The arguments ``time_unit``, ``time_zone`` and ``time_format`` of a sink."""

    def __init__(
        self, unit: PerColumn = None, zone: PerColumn = None, pattern: PerColumn = None
    ) -> None:
        self.arguments = {"time_unit": unit, "time_zone": zone, "time_format": pattern}
        self._units = _to_settings("time_unit", unit)
        self._zones = {n: load_time_zone(e) for n, e in _to_settings("time_zone", zone).items()}
        self._patterns = _to_settings("time_format", pattern)
        self.is_set = bool(self._units or self._zones or self._patterns)
        self.named_columns = {*self._units, *self._zones, *self._patterns} - {""}
        for each in self._units.values():
            if each not in UNIT_NS:
                raise ConfigError(
                    f"Unknown time_unit={each!r}. No records were processed. Use one of "
                    f"{', '.join(UNIT_NS)}."
                )
        for each in self._patterns.values():
            _check_pattern(each)

    def create_reader(self, path: str, kind: TimeKind) -> TimeReader:
        """Return the reader for a column, or for a nested field such as ``order.paid_at``."""
        unit, zone, pattern = (
            next((settings[name] for name in _list_names(path) if name in settings), None)
            for settings in list[dict[str, Any]]((self._units, self._zones, self._patterns))
        )
        if pattern and (_YEAR_DIRECTIVE.search(pattern) is None) != (kind is TimeKind.TIME):
            pattern = None
        return TimeReader(path, kind, unit, None if kind is TimeKind.TIME else zone, pattern)

    def check_columns(self, paths: Collection[str], table: str) -> None:
        """Raise `ConfigError` for a misspelled column, whose values would get the defaults."""
        if unknown := self.named_columns.difference(*map(_list_names, paths)):
            raise ConfigError(
                f"time_unit=, time_zone= or time_format= names {min(unknown)!r}, which is not a "
                f"date or time column of {table}. No records were processed. Its date and time "
                f"columns are: {', '.join(paths) or 'none'}."
            )


def _list_names(path: str) -> list[str]:
    """Return the names whose settings apply to a field, the most specific one first."""
    parts = path.split(".")
    return [".".join(parts[:end]) for end in range(len(parts), -1, -1)]


def _to_settings(argument: str, given: object) -> dict[str, str]:
    """Return an argument by column name. The empty name stands for all columns."""
    if given is None:
        return {}
    found = dict(cast("Mapping[Any, Any]", given if isinstance(given, Mapping) else {"": given}))
    if not all(isinstance(each, str) for each in (*found, *found.values())):
        raise ConfigError(
            f"{argument}={given!r} is not valid. No records were processed. Give a string, or a "
            "dict of column names and strings."
        )
    return found


def _check_pattern(pattern: str) -> None:
    is_complete = _YEAR_DIRECTIVE.search(pattern) or not re.search("%[dmbBj]", pattern)
    if "%" in pattern and is_complete and "%Z" not in pattern:  # strptime discards a %Z.
        with suppress(ValueError, re.error):
            datetime.strptime(_EPOCH.strftime(pattern), pattern)  # noqa: DTZ007 - only a trial
            return
    raise ConfigError(
        f"time_format={pattern!r} is not valid. No records were processed. Use the directives of "
        f"datetime.strptime other than %Z, as in {_FORMAT_EXAMPLE}. A date needs a year."
    )


NO_TIME_OPTIONS: Final = TimeOptions()


@dataclass(frozen=True, slots=True)
class TimeReader:
    """Converts values for one column. Reading a result again returns the same value."""

    path: str
    kind: TimeKind
    unit: str | None = None
    zone: tzinfo | None = None
    pattern: str | None = None

    def read(self, value: Any) -> Any:
        """Return a `datetime`, `date` or `time`, rounded down to microseconds.

        Raises:
            ValueError: The value is invalid or ambiguous, or the column would lose a part of it.
        """
        kind, found = self.kind, value
        if value.__class__ is str and self.pattern is None:
            try:
                if kind is _DATE and _USUAL_DATE.fullmatch(value):
                    return date.fromisoformat(value)
                if kind is _TIME and _TIME_OF_DAY.fullmatch(value):
                    return time.fromisoformat(value)
                if _USUAL.fullmatch(value):
                    found = datetime.fromisoformat(value)
            except ValueError as error:
                raise UnknownSpellingError(str(error)) from None
        try:
            if found.__class__ is not datetime:
                return self._fit(self._parse(found))
            return found if kind is _INSTANT and found.tzinfo is UTC else self._fit(found)
        except OverflowError:
            raise ValueError("it is out of range") from None

    def can_skip(self, value: object) -> bool:
        """Return whether a value of the column's own type means the same without `read`."""
        if self.zone is not None:
            return False
        return self.kind is not _INSTANT or getattr(value, "tzinfo", None) is not None

    def read_nanoseconds(self, value: Any) -> int:
        """Return the nanoseconds, from 0 to 999, that `read` has dropped from a value."""
        value = to_builtin_scalar(value)
        if self.unit and not isinstance(value, date | time) and not _is_written_time(value):
            return _count_nanoseconds(value, self.unit) % 1000
        return int(find_digits_below_microseconds(value)[:3].ljust(3, "0"))

    def _parse(self, value: Any) -> Any:
        if isinstance(value, datetime):
            return datetime.combine(value.date(), value.timetz())
        if isinstance(value, date | time):
            return value
        value = to_builtin_scalar(value)
        if value.__class__ is str:
            return self._parse_text(value)
        if value.__class__ not in {int, float, Decimal}:
            raise ValueError(f"expected {self.kind.value}")
        return self._parse_number(value)

    def _parse_text(self, text: str) -> date | time:
        text = text.strip()
        if _NUMBER.fullmatch(text) and (self.unit or not self.pattern or text.isdigit()):
            return self._parse_number(text)
        try:
            found = self._match_pattern(text) or parse_unambiguous_text(text)
        except ValueError as error:
            raise UnknownSpellingError(str(error)) from None
        if found is not None:
            return found
        if self.pattern:
            raise UnknownSpellingError(
                f"it matches neither time_format={self.pattern!r} nor ISO 8601"
            )
        advice = f"set the sink's time_format= to its strptime format, as in {_FORMAT_EXAMPLE}"
        if _YEAR_LAST.match(text):
            raise ValueError(f"the order of day and month is unknown; {advice}")
        raise UnknownSpellingError(f"it is not in ISO 8601 form; {advice}")

    def _match_pattern(self, text: str) -> date | time | None:
        if self.pattern is None:
            return None
        try:
            found = datetime.strptime(_BELOW_MICROSECONDS.sub(r"\1", text), self.pattern)  # noqa: DTZ007 - see _fit
        except ValueError:
            return None
        # strptime takes one digit for two, and would thus find a date in many a Unix time.
        if text.isdigit() and not found.strftime(self.pattern).startswith(text):
            return None
        if self.kind is _TIME:
            return found.timetz()
        return found if re.search("%[HIMXcz]", self.pattern) else found.date()

    def _parse_number(self, number: float | Decimal | str) -> date | time:
        written = self._match_pattern(str(number)) if self.pattern else None
        if written is not None:
            if self.unit:
                raise ValueError("both time_unit= and time_format= fit it; set them per column")
            return written
        if self.unit is None:
            raise ValueError(
                "the unit of the number is unknown; set the sink's time_unit= "
                f"({', '.join(UNIT_NS)}), or time_format= if it is a date written as digits"
            )
        try:
            span = timedelta(microseconds=_count_nanoseconds(number, self.unit) // 1000)
            found = _EPOCH + span
        except ArithmeticError, ValueError:
            raise ValueError(f"it is out of range with time_unit={self.unit!r}") from None
        if self.kind is _TIME:
            if span.days:
                raise ValueError(f"it is not within a day with time_unit={self.unit!r}")
            return found.time()
        return found.date() if self.unit == "d" and found.time() == time.min else found

    def _fit(self, found: date | time) -> date | time:
        kind = self.kind
        if isinstance(found, time):
            if kind is not _TIME:
                raise ValueError("it has no date")
            if found.tzinfo is not None:
                raise ValueError("its time zone would be lost")
            return time(found.hour, found.minute, found.second, found.microsecond)
        if kind is _TIME:
            raise DateLostError("its date would be lost")
        if not isinstance(found, datetime):
            if kind is _DATE or kind is TimeKind.UNTYPED:
                return date(found.year, found.month, found.day)
            found = datetime.combine(found, time.min)
        if kind is _DATE:
            return self._to_date(found)
        if found.utcoffset() is None:
            return found if kind is _LOCAL else self._add_zone(found)
        if kind is _LOCAL:
            return found.astimezone(self.zone or UTC).replace(tzinfo=None)
        return found.astimezone(UTC)

    def _to_date(self, found: datetime) -> date:
        """Return the date of a midnight, which is how pandas and JavaScript hold dates."""
        if not found.utcoffset() and found.time() == time.min:
            return found.date()
        if found.tzinfo and self.zone and found.astimezone(self.zone).time() == time.min:
            return found.astimezone(self.zone).date()
        hint = f" (numbers have time_unit={self.unit!r})" if self.unit else ""
        raise ValueError(f"its time would be lost{hint}")

    def _add_zone(self, found: datetime) -> datetime:
        if self.zone is not None:
            try:
                return local_time_to_utc(found, self.zone)
            except AmbiguousLocalTimeError:
                raise ValueError(
                    f"it occurs twice or never in {self.zone}, because the clocks change; write "
                    "times with their UTC offset"
                ) from None
        if self.kind is _INSTANT:
            raise ValueError(
                "it has no time zone; set the sink's time_zone= to the IANA zone in which it was "
                "written, such as 'UTC' or 'Europe/Berlin'"
            )
        return found


# Looking up a member of an enum would take a large part of the time per value.
_INSTANT: Final = TimeKind.INSTANT
_LOCAL: Final = TimeKind.LOCAL
_DATE: Final = TimeKind.DATE
_TIME: Final = TimeKind.TIME


def _is_written_time(value: object) -> bool:
    return isinstance(value, str) and not _NUMBER.fullmatch(value.strip())


def find_digits_below_microseconds(value: Any) -> str:
    """Return the decimal places after the sixth of a written time or a pandas timestamp."""
    if isinstance(value, str):
        found = _BELOW_MICROSECONDS.search(value)
        return found[2] if found and _is_written_time(value) else ""
    return f"{getattr(value, 'nanosecond', 0):03}".rstrip("0")


def _count_nanoseconds(number: float | Decimal | str, unit: str) -> int:
    """Convert a number exactly, rounding down. A float counts as the digits that it prints."""
    if isinstance(number, int):
        return number * UNIT_NS[unit]
    exact = Decimal(str(number))
    if abs(exact.adjusted()) > _EXPONENT_MAX:
        raise OverflowError
    numerator, denominator = exact.as_integer_ratio()
    return numerator * UNIT_NS[unit] // denominator


def parse_unambiguous_text(text: str) -> date | time | None:
    """Parse a spelling that has one reading, such as ``2 Jan 2026``; return None for others."""
    if _TIME_OF_DAY.fullmatch(text):
        return time.fromisoformat(text)
    found = next(filter(None, (each.fullmatch(text) for each in _SPELLINGS)), None)
    if found is None or not (found["m"].isdigit() or found["m"].upper() in _MONTHS):
        return None
    iso = f"{found['y']}-{_MONTHS.get(found['m'].upper(), found['m']):0>2}-{found['d']:0>2}"
    if found["clock"]:
        offset = (found["offset"] or "").replace(":", "")
        iso += f"T{found['clock']}{'Z' if offset.isalpha() else offset}{found['zone'] or ''}"
    return cast("date", parse_timestamp_text(iso))
