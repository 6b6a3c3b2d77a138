"""The state of times, decimals, bytes and other values that are one scalar in JSON.

The scalar is the one that the row's JSON usually has, so that it needs no patch.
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
from zoneinfo import ZoneInfo

import msgspec

from onceflow.columns.json_parsing import read_time
from onceflow.engine.serde.class_layouts import declares_fields
from onceflow.engine.serde.json_patches import Tagged


def zone_of(value: datetime | time) -> str | None:
    """Return the IANA name of a value's time zone, if it is one of zoneinfo or dateutil."""
    zone: Any = value.tzinfo
    if zone is None or zone is UTC:
        return None
    if isinstance(zone, ZoneInfo):
        return zone.key
    is_of_dateutil = hasattr(zone, "_filename") and "zoneinfo/" in zone._filename  # noqa: SLF001 - it has no public name
    return zone._filename.rpartition("zoneinfo/")[2] if is_of_dateutil else None  # noqa: SLF001


def _write_time(value: datetime | time) -> Any:
    text, zone = value.isoformat(), zone_of(value)
    if text.endswith("+00:00") and value.utcoffset() == timedelta():
        text = text[:-6] + "Z"
    return Tagged("", [zone, value.fold], text) if zone or value.fold else text


def _write_duration(value: timedelta) -> Any:
    seconds = value.total_seconds()
    is_exact = abs(value.days) < 10_000 and timedelta(seconds=seconds) == value  # noqa: PLR2004 - floats hold microseconds up to here
    return seconds if is_exact else [value.days, value.seconds, value.microseconds]


def _read_duration(data: Any) -> timedelta:
    if data.__class__ is list:
        return timedelta(*data)
    return msgspec.convert(data, timedelta, strict=False)


def _read_bytes(text: str) -> bytes:
    """Decode base64, or Python's notation, which Faust writes."""
    return literal_eval(text) if text[:2] in ("b'", 'b"') else b64decode(text, validate=True)


def _write_bytes(value: Any) -> str:
    return b64encode(value).decode()


LEAVES: Final[dict[Any, tuple[Callable[[Any], Any], Callable[[Any], Any]]]] = {
    datetime: (_write_time, read_time),
    time: (_write_time, time.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    timedelta: (_write_duration, _read_duration),
    Decimal: (str, lambda data: Decimal(str(data))),
    UUID: (str, UUID),
    bytes: (_write_bytes, _read_bytes),
    bytearray: (_write_bytes, lambda text: bytearray(_read_bytes(text))),
    Fraction: (str, Fraction),
    complex: (str, complex),
    ZoneInfo: (str, ZoneInfo),
}
"""The functions that return the state of an object of each class, and that restore the object."""

_TEXT_MODULES: Final = ("pathlib", "ipaddress", "pydantic.networks", "pydantic_core")
"""Modules whose paths, addresses and URLs are restored from their text."""
_TEXT_CLASSES: Final = ("Path", "Address", "Network", "Interface", "Url", "Dsn")


def is_text(cls: Any) -> bool:
    return cls.__module__.startswith(_TEXT_MODULES) and cls.__name__.endswith(_TEXT_CLASSES)


def is_secret(cls: Any) -> bool:
    is_of_pydantic = any(base.__module__.startswith("pydantic.") for base in cls.__mro__)
    return is_of_pydantic and hasattr(cls, "get_secret_value") and not declares_fields(cls)
