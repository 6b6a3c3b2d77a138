"""How Python values become values of PostgreSQL's types, as text.

Decided here: which Python types a column takes, by a table, and how each is written. Values that
PostgreSQL would silently change are refused (a text into a number, a datetime into a date); what
only the server can check (overflow, length, constraints) is left to it.

A text for a time is checked like a value of the column's own type. PostgreSQL ignores the parts of
a text that a column has no room for (the zone for a ``timestamp``, the time for a ``date``). Such a
part is removed here if that changes nothing; otherwise the text is refused. Texts in the forms of
ISO 8601 and RFC 3339 are read here. Other spellings are left to the server, with a second zone or
time added where a first one would be lost: it refuses a text that has two.

Must never import psycopg, and does no I/O.
"""

from __future__ import annotations

import re
import struct
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import StrEnum
from functools import partial
from typing import Any, Final, cast

import msgspec

from onceflow.columns.external_form import json_part
from onceflow.columns.scalar_conversion import may_be_scalar, plain_scalar
from onceflow.errors import SerializationError
from onceflow.sinks.rows import exact_json, for_msgspec

_DAY: Final = r"\d{4}-\d\d-\d\d"
_CLOCK: Final = r"\d\d:\d\d(?::\d\d(?:\.\d+)?)?"
_ZONE: Final = r"(?:Z|([+-])(\d\d)(?::?(\d\d)(?::?(\d\d))?)?)"

_DATE: Final = re.compile(_DAY, re.ASCII)
_TIME: Final = re.compile(_CLOCK, re.ASCII)
_LOCAL: Final = re.compile(rf"{_DAY}(?:[T ]{_CLOCK})?", re.ASCII)
_INSTANT: Final = re.compile(
    rf"({_DAY})[T ](\d\d:\d\d(?::\d\d)?)(\.\d+)?\s*{_ZONE}", re.ASCII | re.IGNORECASE
)
_MIDNIGHT: Final = re.compile(
    rf"({_DAY})[T ]00:00(?::00(?:\.0+)?)?\s*(?:Z|[+-]00(?::?00)*)?", re.ASCII | re.IGNORECASE
)
_DATED: Final = re.compile(r"\s*\d+[-/.]\d+[-/.]\d+[\sT]", re.ASCII | re.IGNORECASE)

_WORDS: Final = frozenset({"now", "allballs"})
"""Complete times by themselves, which PostgreSQL accepts only without a further part."""


def local_timestamp_text(value: Any) -> str:
    """Return a text for a column without a zone; an instant is written in UTC."""
    text = str.__str__(value)
    in_utc = text.removesuffix("Z").removesuffix("+00:00")
    if _LOCAL.fullmatch(in_utc):
        return in_utc
    found = _INSTANT.fullmatch(text)
    if found is None:
        return _refusing(text, " UTC")
    day, clock, fraction, sign, *parts = found.groups(default="")
    hours, minutes, seconds = [int(part or 0) for part in parts]
    ahead = timedelta(hours=hours, minutes=minutes, seconds=seconds)
    try:
        local = datetime.fromisoformat(f"{day} {clock}")
        return f"{local + ahead if sign == '-' else local - ahead}{fraction}"
    except (ValueError, OverflowError) as error:
        raise SerializationError(f"{text!r} cannot be converted to UTC: {error}") from error


def date_text(value: Any) -> str:
    text = str.__str__(value)
    if _DATE.fullmatch(text):
        return text
    midnight = _MIDNIGHT.fullmatch(text)
    if midnight is not None:
        return midnight[1]
    if _LOCAL.fullmatch(text) or _INSTANT.fullmatch(text):
        raise SerializationError(f"{text!r} includes a time, which a date column would discard")
    return _refusing(text, " 00:00")


def time_text(value: Any) -> str:
    """Return a text for a time without a zone."""
    text = zoned_time_text(value)
    return text if _TIME.fullmatch(text) else _refusing(text, " UTC")


def zoned_time_text(value: Any) -> str:
    text = str.__str__(value)
    if _DATED.match(text):
        raise SerializationError(f"{text!r} includes a date, which a time column would discard")
    return text


def clock_text(value: Any) -> str:
    """Return a ``datetime.time`` as text for a column without a zone."""
    if value.tzinfo is not None:
        raise SerializationError(f"{value} has a time zone, which this column would discard")
    return value.isoformat()


def _refusing(text: str, what: str) -> str:
    """Add a zone or time, so that the server refuses a text that has one already."""
    return text if text.strip().lower() in _WORDS else text + what


class Kind(StrEnum):
    """What a column holds, as far as it matters for writing it."""

    INTEGER = "integer"
    FLOAT = "float"
    SINGLE = "single float"
    """Of 32 bits."""
    NUMERIC = "numeric"
    BOOLEAN = "boolean"
    TEXT = "text"
    BYTES = "bytes"
    TIMESTAMP = "timestamp"
    LOCAL_TIMESTAMP = "local timestamp"
    """Without a zone."""
    DATE = "date"
    TIME = "time"
    ZONED_TIME = "zoned time"
    INTERVAL = "interval"
    UUID = "uuid"
    JSON = "json"
    ARRAY = "array"
    OTHER = "other"
    """Any further type: written as the text that PostgreSQL reads."""


BARE: Final = frozenset({Kind.INTEGER, Kind.FLOAT, Kind.SINGLE, Kind.NUMERIC, Kind.BOOLEAN})
"""Kinds whose texts need no quotes inside an array literal."""

_KINDS: Final = {
    **dict.fromkeys(("int2", "int4", "int8", "oid"), Kind.INTEGER),
    "float4": Kind.SINGLE,
    "float8": Kind.FLOAT,
    "numeric": Kind.NUMERIC,
    "bool": Kind.BOOLEAN,
    **dict.fromkeys(("text", "varchar", "bpchar", "name", "citext"), Kind.TEXT),
    "bytea": Kind.BYTES,
    "timestamp": Kind.LOCAL_TIMESTAMP,
    "timestamptz": Kind.TIMESTAMP,
    "date": Kind.DATE,
    "time": Kind.TIME,
    "timetz": Kind.ZONED_TIME,
    "interval": Kind.INTERVAL,
    "uuid": Kind.UUID,
    **dict.fromkeys(("json", "jsonb"), Kind.JSON),
}


@dataclass(frozen=True, slots=True)
class Column:
    """One column of a table, as the catalogue describes it."""

    name: str
    type_name: str
    """With its length or precision, as a person writes it: ``character varying(10)``."""
    value_type: str
    """The type to which statements cast values, never a domain. It rounds as the column does, so
    that keys are compared as they are stored; and like the column it cuts nothing."""
    kind: Kind
    is_required: bool
    """NOT NULL without a default: each row must bring it."""
    collation: str = ""
    """Its name in SQL, if it is another than the database's default."""
    element: Kind = Kind.OTHER
    """What an array holds."""


ROUNDED: Final = frozenset(
    {
        *(Kind.NUMERIC, Kind.TIMESTAMP, Kind.LOCAL_TIMESTAMP),
        *(Kind.TIME, Kind.ZONED_TIME, Kind.INTERVAL),
    }
)
"""Kinds of columns whose precision rounds values; one with a length refuses them instead."""


def kind_of(base_type: str, category: str) -> Kind:
    """Return the kind of a type.

    Args:
        base_type: ``pg_type.typname``, of the type under a domain.
        category: ``pg_type.typcategory``; ``A`` are arrays.
    """
    if category == "A":
        return Kind.ARRAY
    return _KINDS.get(base_type, Kind.OTHER)


_DOUBLE_MAX: Final = 2**53
_SINGLE_MAX: Final = 2**24
"""Floats of 64 and of 32 bits hold every whole number up to these."""

_DOUBLE: Final = struct.Struct("<d")
_SINGLE: Final = struct.Struct("<f")


def _bytes_text(value: Any) -> str:
    return f"\\x{value.hex()}"


def _interval_text(value: Any) -> str:
    span = cast("timedelta", value)
    return f"{span.days} days {span.seconds} seconds {span.microseconds} microseconds"


def _json_text(value: Any) -> str:
    value = for_msgspec(value)
    return exact_json(value, _JSON(value))


_JSON: Final = msgspec.json.Encoder(enc_hook=json_part).encode


def _time_text(value: Any) -> str:
    return value.isoformat()


def _instant_text(value: Any) -> str:
    instant = cast("datetime", value)
    return str(instant if instant.tzinfo is None else instant.astimezone(UTC))


def _whole_float_text(value: Any) -> str:
    return str(value) if -_DOUBLE_MAX <= value <= _DOUBLE_MAX else _exact_text(value, _DOUBLE)


def _whole_single_text(value: Any) -> str:
    return str(value) if -_SINGLE_MAX <= value <= _SINGLE_MAX else _exact_text(value, _SINGLE)


def _exact_text(number: int, form: struct.Struct) -> str:
    try:
        if form.unpack(form.pack(float(number)))[0] == number:
            return str(number)
    except OverflowError:
        pass
    raise SerializationError(
        f"{number} cannot be stored exactly in a floating-point column. Use a numeric or bigint "
        "column"
    )


def array_text(value: Any, element: Kind = Kind.OTHER) -> str:
    """Return a list as the text of an array, which takes what a column of its elements takes.

    Nested lists are its further dimensions, unless its elements are JSON.
    """
    parts: list[str] = []
    for each in cast("list[Any]", value):
        if each is None:
            parts.append("NULL")
        elif isinstance(each, list | tuple) and element is not Kind.JSON:
            parts.append(array_text(each, element))
        else:
            parts.append(quoted(written(element, each)))
    return "{" + ",".join(parts) + "}"


def written(kind: Kind, value: Any) -> str:
    """Return a value as the text of a column."""
    python = cast("type[object]", type(value))
    convert = str if is_plain(kind, python) else converter(kind, python)
    if convert is None:
        raise SerializationError(f"{kind} columns do not accept {python.__name__} values")
    return convert(value)


def quoted(text: str) -> str:
    """Quote a text inside an array literal."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


_PLAIN: Final[dict[Kind, set[type]]] = {
    Kind.INTEGER: {int},
    Kind.FLOAT: {float},
    Kind.SINGLE: {float},
    Kind.NUMERIC: {Decimal, int, float},
    Kind.BOOLEAN: {bool},
    Kind.TEXT: {str},
    Kind.TIMESTAMP: {datetime, str},
    Kind.DATE: {date},
    Kind.ZONED_TIME: {time},
    Kind.INTERVAL: {str},
    Kind.UUID: {uuid.UUID, str},
    Kind.OTHER: {str},
}
"""Types whose ``str()`` PostgreSQL reads as the same value."""

_CONVERTED: Final[dict[Kind, tuple[tuple[type, Callable[[Any], str]], ...]]] = {
    Kind.FLOAT: ((int, _whole_float_text),),
    Kind.SINGLE: ((int, _whole_single_text),),
    Kind.NUMERIC: ((Decimal, str),),
    Kind.BYTES: ((bytes, _bytes_text),),
    Kind.TIMESTAMP: ((datetime, _time_text),),
    Kind.LOCAL_TIMESTAMP: ((datetime, _instant_text), (str, local_timestamp_text)),
    Kind.DATE: ((str, date_text),),
    Kind.TIME: ((time, clock_text), (str, time_text)),
    Kind.ZONED_TIME: ((time, _time_text), (str, zoned_time_text)),
    Kind.INTERVAL: ((timedelta, _interval_text),),
    Kind.JSON: ((object, _json_text),),
    Kind.ARRAY: ((list, array_text), (tuple, array_text)),
}
"""Further types, subclasses included, and the functions that write them; the first match counts."""


def is_plain(kind: Kind, python: type) -> bool:
    """Whether values of exactly this type are written by ``str()``."""
    return python in _PLAIN.get(kind, ())


def converter(kind: Kind, python: type) -> Callable[[Any], str] | None:
    """Return the function that writes values of this type; None if the column takes none."""
    if may_be_scalar(python):
        return partial(_written_plainly, kind)
    if python is bool and kind is not Kind.JSON:
        return None
    for accepted, convert in _CONVERTED.get(kind, ()):
        if issubclass(python, accepted):
            return convert
    return None


def _written_plainly(kind: Kind, value: Any) -> str:
    plain = plain_scalar(value)
    if plain is value:
        raise SerializationError(f"{kind} columns do not accept {type(value).__name__} values")
    return written(kind, plain)
