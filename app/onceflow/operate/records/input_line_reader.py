"""Defines the text of an input record, and extracts its key and timestamp."""

from __future__ import annotations

import codecs
from collections.abc import Callable
from datetime import date, tzinfo
from typing import Any, NamedTuple, cast

from onceflow.columns.time_reading import parse_unambiguous_text
from onceflow.columns.timestamp_parsing import UnknownZone, Zone, parse_timestamp_ms
from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import (
    FloatWithSourceDigits,
    encode_plain_json,
    read_json_keeping_digits,
)
from onceflow.text_sanitizing import encode_utf8

INVALID_BYTE_MARK = "\udcff"
"""The character that replaces undecodable input bytes, so that they can be detected later.

It is a lone surrogate, which no decoder returns for valid input.
"""

MARK_INVALID_BYTES = "onceflow-marking"
_MISSING = object()

codecs.register_error(
    MARK_INVALID_BYTES, lambda error: (INVALID_BYTE_MARK, cast("UnicodeDecodeError", error).end)
)


class InputLine(NamedTuple):
    """The text of one record, on one line, and the 1-based number of the line where it starts."""

    number: int
    text: str


class KeyTimeExtractor:
    """Extracts a record's key and timestamp from named fields of a line's JSON object."""

    def __init__(
        self, key: str | None = None, time: str | None = None, zone: tzinfo | None = None
    ) -> None:
        self._zone = zone
        self._key = key
        self._time = time
        self._had_key = False
        self.has_key = key is not None
        self.has_fields = key is not None or time is not None

    def extract(self, line: InputLine) -> tuple[Any, float | None]:
        """Return the key and the Unix timestamp from the configured fields of a JSON line.

        A missing key field gives the key None, because JSON writers often omit nulls. But if no
        earlier line had that field, the field name is probably misspelled, so an error is raised.
        """
        if not self.has_fields:
            return None, None
        try:
            value = read_json_keeping_digits(line.text)
        except ValueError as error:
            raise build_line_error(line, f"is not valid JSON: {error}") from error
        if not isinstance(value, dict):
            raise build_line_error(line, "is not a JSON object")
        fields = cast("dict[str, Any]", value)
        return self._extract_key(line, fields), self._extract_time(line, fields)

    def _extract_key(self, line: InputLine, fields: dict[str, Any]) -> Any:
        key = None if self._key is None else _get_nested_field(fields, self._key)
        if key is _MISSING:
            if self._had_key:
                return None
            raise _build_missing_field_error(line, fields, cast("str", self._key))
        self._had_key = True
        if isinstance(key, str) and encode_utf8(key) != key.encode(errors="ignore"):
            raise build_line_error(
                line, f"has an invalid key in {self._key!r}: it contains an unpaired surrogate"
            )
        return key

    def _extract_time(self, line: InputLine, fields: dict[str, Any]) -> float | None:
        if self._time is None:
            return None
        time = _get_nested_field(fields, self._time)
        if time is _MISSING:
            raise _build_missing_field_error(line, fields, self._time)
        unknown = UnknownZone()
        try:
            time_s = parse_timestamp_s(time, self._zone or unknown)
        except ValueError as error:
            raise build_line_error(
                line,
                f"has no valid timestamp in {self._time!r}: {error}",
                "Use ISO 8601, such as 2026-01-31T15:00:00Z, or seconds, milliseconds, "
                "microseconds or nanoseconds since 1970",
            ) from error
        if unknown.uses:
            raise build_line_error(
                line,
                f"has a time without a UTC offset in {self._time!r}: {unknown.example}",
                "Add its zone, as in --time-zone America/New_York or --time-zone UTC",
            )
        return time_s


def _get_nested_field(value: Any, path: str) -> Any:
    """Return the field at a dotted path such as ``a.b`` in nested dicts, or `_MISSING`.

    A dict key that is literally ``"a.b"`` takes precedence over the nested field.
    """
    if not isinstance(value, dict):
        return _MISSING
    fields = cast("dict[str, Any]", value)
    if path in fields:
        return fields[path]
    name, dot, rest = path.partition(".")
    return _get_nested_field(fields.get(name), rest) if dot else _MISSING


def _build_missing_field_error(line: InputLine, fields: dict[str, Any], path: str) -> ConfigError:
    """Return the error for a missing field, listing the fields that do exist."""
    outer = path
    while outer := outer.rpartition(".")[0]:
        if isinstance(inner := _get_nested_field(fields, outer), dict):
            fields = cast("dict[str, Any]", inner)
            break
    whose = f"The fields of {outer!r}" if outer else "Its fields"
    return build_line_error(
        line, f"has no field {path!r}", f"{whose} are {', '.join(fields) or 'none'}"
    )


def build_line_error(
    line: InputLine, why: str, remedy: str = "Write one JSON object per line"
) -> ConfigError:
    """Return the error for a line that cannot be converted to a record."""
    return ConfigError(f"Line {line.number} {why}. {remedy}. The line is: {line.text[:80]}")


def encode_line_key(encode: Callable[[Any], Any], key: Any) -> bytes | None:
    """Serialize a key that was extracted from an input line.

    Args:
        encode: the application's key serializer. If it returns neither bytes nor a string, the key
            is encoded as JSON instead.
        key: any JSON value; None for a record without a key.
    """
    if key is None:
        return None
    written = encode(key)
    if isinstance(key, FloatWithSourceDigits) and written in {key, repr(key), repr(key).encode()}:
        return key.digits.encode()
    if isinstance(written, bytes):
        return written
    return written.encode() if isinstance(written, str) else encode_plain_json(key)


def parse_timestamp_s(time: Any, zone: Zone) -> float:
    """Parse a time into seconds since 1970.

    The time is truncated to milliseconds, because rounding could move it into the next window.

    Raises:
        ValueError: The format is unknown or ambiguous, or the time is after the year 9999.
    """
    try:
        return parse_timestamp_ms(time, None, zone) / 1000
    except ValueError:
        written = parse_unambiguous_text(time.strip()) if isinstance(time, str) else None
        if not isinstance(written, date):
            raise
        return parse_timestamp_ms(written, None, zone) / 1000
