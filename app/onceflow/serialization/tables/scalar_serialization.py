"""Converts values that are stored as one JSON scalar, such as times, decimals and bytes.

For example, a date is stored as an ISO 8601 string.

A table entry always has a plain JSON form, which other programs can read. Usually that
JSON already contains the same scalar. If it does not, the entry also stores a patch, so
that the exact value can be restored; see `json_type_patches`.
"""

from __future__ import annotations

from ast import literal_eval
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import parse_iso_time
from onceflow.serialization.libraries.pydantic_adapter import is_defined_by_pydantic
from onceflow.serialization.tables.json_type_patches import TypeTaggedValue
from onceflow.serialization.tables.object_attribute_access import declares_fields


def get_zone_name(value: datetime | time) -> str | None:
    """Return the IANA name of a value's zoneinfo or dateutil time zone, or None."""
    zone: Any = value.tzinfo
    if zone is None or zone is UTC:
        return None
    if isinstance(zone, ZoneInfo):
        return zone.key
    is_of_dateutil = hasattr(zone, "_filename") and "zoneinfo/" in zone._filename  # noqa: SLF001 - it has no public name
    return zone._filename.rpartition("zoneinfo/")[2] if is_of_dateutil else None  # noqa: SLF001


def load_stored_zone(name: str) -> ZoneInfo:
    """Return the time zone that a table entry names, or raise `ConfigError`.

    The stored UTC offset is no substitute: arithmetic would ignore daylight saving time, and the
    next write would lose the zone.
    """
    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError as error:
        raise ConfigError(
            f"A table entry contains the time zone {name!r}, which neither this system nor the "
            "tzdata package knows. The entry is unchanged. Upgrade tzdata, or put the zone's file "
            "in a directory of PYTHONTZPATH."
        ) from error


def _write_time(value: datetime | time) -> Any:
    text, zone = value.isoformat(), get_zone_name(value)
    if text.endswith("+00:00") and value.utcoffset() == timedelta():
        text = text[:-6] + "Z"
    return TypeTaggedValue("", [zone, value.fold], text) if zone or value.fold else text


def _write_duration(value: timedelta) -> Any:
    seconds = value.total_seconds()
    is_exact = abs(value.days) < 10_000 and timedelta(seconds=seconds) == value  # noqa: PLR2004 - floats hold microseconds up to here
    return seconds if is_exact else [value.days, value.seconds, value.microseconds]


def _read_duration(data: Any) -> timedelta:
    if data.__class__ is list:
        return timedelta(*data)
    return msgspec.convert(data, timedelta, strict=False)


def _read_bytes(text: str) -> bytes:
    """Decode bytes from base64, or from the ``b'...'`` notation that Faust writes."""
    return literal_eval(text) if text[:2] in ("b'", 'b"') else b64decode(text, validate=True)


def _write_bytes(value: Any) -> str:
    return b64encode(value).decode()


SCALAR_CONVERTERS: Final[dict[Any, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    datetime: (_write_time, parse_iso_time),
    time: (_write_time, time.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    timedelta: (_write_duration, _read_duration),
    Decimal: (str, lambda data: Decimal(str(data))),
    UUID: (str, UUID),
    bytes: (_write_bytes, _read_bytes),
    bytearray: (_write_bytes, lambda text: bytearray(_read_bytes(text))),
    Fraction: (str, Fraction),
    complex: (str, complex),
    ZoneInfo: (str, load_stored_zone),
}
"""Maps each class to two functions: (convert to storable JSON data, convert back)."""

_TEXT_MODULES: Final = ("pathlib", "ipaddress", "pydantic.networks", "pydantic_core")
"""The modules whose path, address and URL classes are stored as strings."""
_TEXT_CLASSES: Final = ("Path", "Address", "Network", "Interface", "Url", "Dsn")


def is_restored_from_string(cls: Any) -> bool:
    return cls.__module__.startswith(_TEXT_MODULES) and cls.__name__.endswith(_TEXT_CLASSES)


def is_secret_class(cls: Any) -> bool:
    is_of_pydantic = any(map(is_defined_by_pydantic, cls.__mro__))
    return is_of_pydantic and hasattr(cls, "get_secret_value") and not declares_fields(cls)
