"""Parses and encodes JSON, and parses ISO 8601 times. It tolerates nonstandard JSON input.

The results do not depend on which optional libraries are installed. No data is lost silently. A
value that Python cannot represent, such as the float ``1e400``, raises ValueError.

A fast parser runs first and accepts almost all input. If it rejects the input, a lenient parser is
tried. The lenient parser also accepts:

- NaN and infinity, as Python, Java and JavaScript libraries write them;
- lone surrogates;
- a byte order mark, and UTF-16 as Windows saves it.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from datetime import datetime
from operator import is_
from typing import Any

import msgspec
import orjson

parse_strict_json = msgspec.json.Decoder().decode
"""Parses standard JSON, and raises ValueError for anything else."""

encode_simple_json: Callable[[Any], bytes] = msgspec.json.Encoder().encode
"""Encodes strings, integers, booleans, None, and lists and dicts of these values as JSON.

This function gives the same output as orjson but needs less memory, because orjson allocates 1 kB
for every result. A string with a lone surrogate raises UnicodeEncodeError.
"""

_SHORT_DATE = re.compile(r"(\d{4})(?:-(\d{1,2})(?:-(\d{1,2})([T ].*)?)?)?")
"""Matches a full or partial date, such as ``2026``, ``2026-3`` or ``2026-03-07``.

A time of day may follow a full date.
"""


class NestedTooDeepError(ValueError):
    """A JSON document is nested more deeply than Python can parse."""


def read_json(text: bytes | str, not_finite: Callable[[str], Any] = float) -> Any:
    """Parse a JSON document. Integers of any size are parsed exactly.

    ``not_finite`` is a function that converts the literals ``NaN``, ``Infinity`` and ``-Infinity``.
    It receives the literal as a string, and returns the value to use.

    Raises:
        NestedTooDeepError: the arrays or objects are nested too deeply.
        ValueError: the text is not valid JSON, or contains a number that is too large for a float.
    """
    try:
        return parse_strict_json(text)
    except ValueError, RecursionError:
        return _parse_json_leniently(text, _parse_finite_float, not_finite)


class FloatWithSourceDigits(float):
    """A float that remembers how it was written in JSON.

    It is used only if ``repr`` would write the number differently. For example, ``repr`` turns
    ``1.50`` into ``1.5``.
    """

    digits: str


def _parse_exact_float(digits: str) -> float:
    number = _parse_finite_float(digits)
    if repr(number) == digits:
        return number
    exact = FloatWithSourceDigits(number)
    exact.digits = digits
    return exact


_read_exactly = msgspec.json.Decoder(float_hook=_parse_exact_float).decode


def read_json_keeping_digits(text: bytes | str) -> Any:
    """Parse JSON like `read_json`, but remember how floats were written.

    For example, Python would write the float ``1.50`` back as ``1.5``. Such a number is returned
    as a `FloatWithSourceDigits`, which keeps the original text.
    """
    try:
        return _read_exactly(text)
    except ValueError, RecursionError:
        return _parse_json_leniently(text, _parse_exact_float, float)


def convert_floats_with_source_digits(
    value: Any, convert: Callable[[FloatWithSourceDigits], Any]
) -> Any:
    """Apply ``convert`` to each `FloatWithSourceDigits` in a decoded JSON document.

    Only the lists and dicts that change are copied.
    """
    if isinstance(value, FloatWithSourceDigits):
        return convert(value)
    if value.__class__ is list:
        items = [convert_floats_with_source_digits(each, convert) for each in value]
        return value if all(map(is_, items, value)) else items
    if value.__class__ is dict:
        items = [convert_floats_with_source_digits(each, convert) for each in value.values()]
        is_same = all(map(is_, items, value.values()))
        return value if is_same else dict(zip(value, items, strict=True))
    return value


def encode_json_keeping_digits(value: Any) -> bytes | None:
    """Encode a value as JSON, writing each `FloatWithSourceDigits` with its original digits.

    Return None if `read_json_keeping_digits` would not restore the same value. For example, a tuple
    would come back as a list.
    """
    try:
        return encode_simple_json(_embed_raw_numbers(value))
    except TypeError, UnicodeEncodeError:
        return None


def _embed_raw_numbers(value: Any) -> Any:
    cls = value.__class__
    if value is None or cls is str or cls is int or cls is bool:
        return value
    if cls is float:
        return value if math.isfinite(value) else msgspec.Raw(json.dumps(value))
    if cls is FloatWithSourceDigits:
        return msgspec.Raw(value.digits)
    if cls is list:
        return [*map(_embed_raw_numbers, value)]
    if cls is dict and all(name.__class__ is str for name in value):
        return {name: _embed_raw_numbers(each) for name, each in value.items()}
    raise TypeError(cls)


def _parse_json_leniently(
    text: bytes | str, number: Callable[[str], float], not_finite: Callable[[str], Any]
) -> Any:
    try:
        return json.loads(text, parse_float=number, parse_constant=not_finite)
    except RecursionError:
        message = "the JSON arrays or objects are nested too deeply"
        raise NestedTooDeepError(message) from None


def _parse_finite_float(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        message = f"the number {digits[:40]} is too large for a float"
        raise ValueError(message)
    return number


def bytes_to_json_value(raw: bytes) -> Any:
    """Return bytes as a string, or as ``{"hex": digits}`` if they are not valid UTF-8."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"hex": raw.hex()}


def copy_bytes_to_free_spare_buffer(text: bytes) -> bytes:
    """Return a copy of orjson's output that takes only as much memory as it needs.

    orjson allocates 1 kB for every result, even if the text is short.
    """
    return _join_bytes((text, b""))


_join_bytes = b"".join


def encode_plain_json(value: Any) -> bytes:
    """Encode dicts, lists, strings and numbers of any size as JSON."""
    try:
        return orjson.dumps(value)
    except TypeError:
        # Integers beyond 64 bits, and lone surrogates.
        return encode_stdlib_json(value)


def encode_stdlib_json(value: Any) -> bytes:
    """Encode a value with Python's ``json`` module, which is slow but supports NaN and infinity."""
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:
        return json.dumps(value, separators=(",", ":")).encode()


def parse_iso_time(text: str) -> datetime:
    """Parse an ISO 8601 string, truncating to microseconds.

    The result is naive if the string has no UTC offset.
    """
    if not isinstance(text, str):  # pyright: ignore[reportUnnecessaryIsInstance] - JSON may have anything there
        message = (
            f"{text!r:.60} is not an ISO 8601 string; declare the field with the type that the "
            "data has"
        )
        raise ValueError(message)  # noqa: TRY004 - what is wrong is the record, not the program
    try:
        return datetime.fromisoformat(text)
    except ValueError:
        usual = text.strip().upper().removesuffix(" UTC").removesuffix(" GMT")
        zone = "" if usual == text.strip().upper() else "+00:00"
        found = _SHORT_DATE.fullmatch(usual)
        if found is None:
            raise
        year, month, day, of_day = found.groups()
        date = f"{year}-{int(month or 1):02}-{int(day or 1):02}"
        return datetime.fromisoformat(f"{date}{of_day or ''}{zone}")
