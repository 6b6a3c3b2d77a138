"""Converts values to the text of PostgreSQL's dates, times and timestamps.

`time_reading` reads the values. Text in a spelling that it does not know, such as ``infinity`` or
``May 1 2024 10:00 CET``, is left to the server. But the server silently drops the parts that a
column cannot store. So this module appends such a part itself, for example ``UTC`` for a
``timestamp`` column. A text with a zone then has two and is rejected, and any other stays valid.

This module must never import psycopg, and does no I/O.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import datetime, time
from functools import partial
from typing import Any, Final

from onceflow.columns.time_reading import (
    DateLostError,
    TimeKind,
    TimeReader,
    UnknownSpellingError,
    find_digits_below_microseconds,
)
from onceflow.errors import SerializationError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar

_DAY: Final = r"\d{4}-\d\d-\d\d"
_CLOCK: Final = r"\d\d:\d\d(?::\d\d(?:\.\d+)?)?"
PLAIN_TEXT: Final = {
    TimeKind.INSTANT: rf"{_DAY}[T ]{_CLOCK}(?:Z|[+-]\d\d(?::?\d\d)?)",
    TimeKind.LOCAL: rf"{_DAY}(?:[T ]{_CLOCK})?",
    TimeKind.DATE: _DAY,
    TimeKind.TIME: _CLOCK,
}
"""The patterns of text that is sent as it is, unless the column has a zone or a format."""

_SUFFIXES: Final = {TimeKind.LOCAL: " UTC", TimeKind.DATE: " 00:00", TimeKind.TIME: " UTC"}
_DATED: Final = re.compile(r"\s*\d+[-/.]\d+[-/.]\d+[\sT]", re.ASCII | re.IGNORECASE)
_SHORT_YEAR: Final = re.compile(
    r"\D*(?:\d{6}|(?:\d\d?[-/. ]+(?:\d\d?|[a-z]+)|[a-z]{3}[-/. ]+\d\d?)[-/., ]+\d\d?)(?![\d:])",
    re.ASCII | re.IGNORECASE,
)
_DATE_DIGITS: Final = re.compile(r"\d{6,8}|\d{4}\.\d{3}")
"""The numbers that the server reads as dates. It would find the year 171982 in a Unix time."""
_TIME_DIGITS: Final = re.compile(r"(\d{4}|\d{6})(\.\d*)?")
_WHOLE_MINUTE: Final = re.compile(rf"({_DAY}[Tt ]\d\d:\d\d)\.0+(\s*[Zz+-].*)", re.ASCII)
"""A fraction after the minutes is ambiguous, unless it is zero."""
_STATES_ZONE: Final = re.compile(
    r"^(?:[+-]?infinity|epoch|now)$|:\d\d(?:\.\d+)?\s*(?:[ap]m\s*)?(?:\d{4}\s+)?"
    r"(?:[+-]\d|(?!(?:[ap]m|ad|bc|jan|feb|mar|apr|may|ju[nl]|aug|sep|oct|nov|dec)\b)[a-z])",
    re.ASCII | re.IGNORECASE,
)
"""Finds a zone after the time of day. The server would read any other text as UTC."""
_WORDS_WITHOUT_ZONE: Final = frozenset({"infinity", "+infinity", "-infinity"})
_WORDS_WITHOUT_SUFFIX: Final = _WORDS_WITHOUT_ZONE | {"now", "allballs"}


def create_time_formatter(reader: TimeReader) -> Callable[[Any], str]:
    """Return a function that formats a value of any type, or raises `SerializationError`."""
    read = partial(_read_and_format, reader)
    if reader.zone or reader.pattern:
        return read
    is_plain = re.compile(PLAIN_TEXT[reader.kind], re.ASCII).fullmatch
    is_local = reader.kind is TimeKind.LOCAL
    is_instant = reader.kind is TimeKind.INSTANT

    def format_value(value: Any) -> str:
        if is_instant and value.__class__ is datetime and value.tzinfo is not None:
            return value.isoformat(" ")
        if value.__class__ is not str:
            return read(value)
        text = value.removesuffix("Z").removesuffix("+00:00") if is_local else value
        return text if is_plain(text) else read(value)

    return format_value


def _read_and_format(reader: TimeReader, value: Any) -> str:
    value = to_builtin_scalar(value)
    try:
        found = reader.read(value)
    except ValueError as error:
        text = value if isinstance(value, str) and reader.kind is TimeKind.LOCAL else ""
        if whole := _WHOLE_MINUTE.fullmatch(text):
            return _read_and_format(reader, whole[1] + whole[2])
        if isinstance(value, str) and _is_left_to_server(reader, value.strip().lower(), error):
            if reader.kind is TimeKind.TIME:
                format_zoned_time_string(value)
            elif _SHORT_YEAR.match(value):
                raise SerializationError(
                    f"column {reader.path!r} does not accept the str {value[:40]!r}: its year has "
                    "two digits, so the order of day, month and year is unknown; set the sink's "
                    "time_format= for this column, such as '%d/%m/%y', '%m/%d/%y' or '%y/%m/%d'"
                ) from error
            elif reader.kind is TimeKind.INSTANT and not _STATES_ZONE.search(value.strip()):
                raise SerializationError(
                    f"column {reader.path!r} does not accept the str {value[:40]!r}: it is not in "
                    "ISO 8601 form, and has no time zone; set the sink's time_format= and "
                    "time_zone="
                ) from error
            is_word = value.strip().lower() in _WORDS_WITHOUT_SUFFIX
            return value if is_word else value + _SUFFIXES.get(reader.kind, "")
        raise SerializationError(
            f"column {reader.path!r} does not accept the {type(value).__name__} "
            f"{str(value)[:40]!r}: {error}"
        ) from error
    text = str(found)
    if isinstance(found, datetime | time) and (digits := find_digits_below_microseconds(value)):
        # The server rounds these digits in plain text. A key must not depend on its spelling.
        local, plus, offset = text.partition("+")
        return f"{local.partition('.')[0]}.{found.microsecond:06}{digits}{plus}{offset}"
    return text


def _is_left_to_server(reader: TimeReader, text: str, error: ValueError) -> bool:
    if reader.zone or reader.pattern:  # The server would ignore them.
        return text in _WORDS_WITHOUT_ZONE or text == "24:00:00"
    if isinstance(error, DateLostError):
        return False
    digits = _TIME_DIGITS if reader.kind is TimeKind.TIME else _DATE_DIGITS
    if digits.fullmatch(text):
        return reader.unit is None
    # The server has the years before 1 and after 9999, which an offset can lead to.
    is_beyond = reader.kind is TimeKind.INSTANT and isinstance(error.__context__, OverflowError)
    return isinstance(error, UnknownSpellingError) or (is_beyond and ":" in text)


def format_zoned_time_string(value: Any) -> str:
    text = str.__str__(value)
    if _DATED.match(text):
        raise SerializationError(f"{text!r} includes a date, which a time column would discard")
    return text
