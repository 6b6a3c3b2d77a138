"""Reads JSON and times as other programs write them: one reading, whatever else is installed.

Rules of the file: nothing is lost without a word. What a reading cannot hold, such as ``1e400`` as
a float, is a ValueError.

The quick readers come first and take almost everything. What they refuse is read again with
patience: not-a-number and infinity, which Python, Java and JavaScript libraries write into JSON;
halves of surrogate pairs; a byte order mark; UTF-16, as Windows saves it.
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

read_strictly = msgspec.json.Decoder().decode
"""Reads a JSON document as its standard says, and raises a ValueError for anything else."""

write_plain: Callable[[Any], bytes] = msgspec.json.Encoder().encode
"""Writes texts, whole numbers, booleans and None, also in lists and mappings, with orjson's bytes
and without its buffer of 4 kB. Half of a surrogate pair is a UnicodeEncodeError."""

_SHORT_DATE = re.compile(r"(\d{4})(?:-(\d{1,2})(?:-(\d{1,2})([T ].*)?)?)?")
"""A year, a month or a day, whose numbers may have one digit, and perhaps a time of day."""


class NestedTooDeepError(ValueError):
    """A JSON document holds more lists or mappings inside each other than Python reads."""


def read_json(text: bytes | str, not_finite: Callable[[str], Any] = float) -> Any:
    """Return what a JSON document says; whole numbers of any size are exact.

    ``not_finite`` returns the value of ``NaN``, ``Infinity`` and ``-Infinity``.

    Raises:
        NestedTooDeepError: its lists or mappings are nested too deep.
        ValueError: it is no JSON, or has a number that no float can hold.
    """
    try:
        return read_strictly(text)
    except (ValueError, RecursionError):
        return _read_patiently(text, _float, not_finite)


class ExactFloat(float):
    """A number of a JSON document that a float does not write with the same digits."""

    digits: str


def _exact(digits: str) -> float:
    number = _float(digits)
    if repr(number) == digits:
        return number
    exact = ExactFloat(number)
    exact.digits = digits
    return exact


_read_exactly = msgspec.json.Decoder(float_hook=_exact).decode


def read_json_exactly(text: bytes | str) -> Any:
    """Return what `read_json` does, but as `ExactFloat` what would lose digits as a float."""
    try:
        return _read_exactly(text)
    except (ValueError, RecursionError):
        return _read_patiently(text, _exact, float)


def map_exact_floats(value: Any, convert: Callable[[ExactFloat], Any]) -> Any:
    """Return a document with each `ExactFloat` converted; the same object if it has none."""
    if isinstance(value, ExactFloat):
        return convert(value)
    if value.__class__ is list:
        items = [map_exact_floats(each, convert) for each in value]
        return value if all(map(is_, items, value)) else items
    if value.__class__ is dict:
        items = [map_exact_floats(each, convert) for each in value.values()]
        is_same = all(map(is_, items, value.values()))
        return value if is_same else dict(zip(value, items, strict=True))
    return value


def exact_text(value: Any) -> bytes | None:
    """Return the JSON that `read_json_exactly` reads as a value; None if there is none."""
    try:
        return write_plain(_spelled(value))
    except (TypeError, UnicodeEncodeError):
        return None


def _spelled(value: Any) -> Any:
    cls = value.__class__
    if value is None or cls is str or cls is int or cls is bool:
        return value
    if cls is float:
        return value if math.isfinite(value) else msgspec.Raw(json.dumps(value))
    if cls is ExactFloat:
        return msgspec.Raw(value.digits)
    if cls is list:
        return [*map(_spelled, value)]
    if cls is dict and all(name.__class__ is str for name in value):
        return {name: _spelled(each) for name, each in value.items()}
    raise TypeError(cls)


def _read_patiently(
    text: bytes | str, number: Callable[[str], float], not_finite: Callable[[str], Any]
) -> Any:
    try:
        return json.loads(text, parse_float=number, parse_constant=not_finite)
    except RecursionError:
        message = "the JSON arrays or objects are nested too deeply"
        raise NestedTooDeepError(message) from None


def _float(digits: str) -> float:
    number = float(digits)
    if math.isinf(number):
        message = f"the number {digits[:40]} is too large for a float"
        raise ValueError(message)
    return number


def text_or_digits(raw: bytes) -> Any:
    """Return bytes as JSON can have them: as text, or as ``{"hex": digits}`` if they are none."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return {"hex": raw.hex()}


def packed(text: bytes) -> bytes:
    """Return a copy of what orjson wrote: the original keeps 4 kB of memory, however short."""
    return _JOINED((text, b""))


_JOINED = b"".join


def plain_json(value: Any) -> bytes:
    """Return dicts, lists, texts and numbers as JSON, whatever the size of the numbers."""
    try:
        return orjson.dumps(value)
    except TypeError:
        # Whole numbers beyond 64 bits, and halves of surrogate pairs.
        return python_json(value)


def python_json(value: Any) -> bytes:
    """Return JSON by Python's own encoder, which is slow, and writes NaN and infinity too."""
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except UnicodeEncodeError:
        return json.dumps(value, separators=(",", ":")).encode()


def read_time(text: str) -> datetime:
    """Return the time that a text in ISO 8601 names, to the microsecond; what is finer is cut off.

    Without an offset in the text the time has no time zone.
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
