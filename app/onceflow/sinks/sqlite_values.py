"""Converts Python values to the types that SQLite stores."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast
from uuid import UUID

import msgspec

from onceflow.errors import (
    SerializationError,
)
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.row_conversion import (
    JsonText,
    needs_json_storage,
    prepare_for_msgspec,
    to_json_text_rejecting_nan,
)

INTEGER_MAX: Final = 2**63 - 1


def to_sqlite_value(value: Any) -> Any:
    """Convert a value to a type that msgpack and SQLite store unchanged."""
    value = to_builtin_scalar(value)
    kind = cast("type[object]", type(value))
    if value is None or kind is str or kind is bytes:
        return value
    if kind is int:
        if -INTEGER_MAX - 1 <= value <= INTEGER_MAX:
            return value
        raise SerializationError(
            f"does not accept integers larger than 64 bits ({Decimal(value):.40})."
        )
    if kind is float:
        if math.isnan(value):
            raise SerializationError("does not accept NaN, which SQLite would store as NULL.")
        return value
    convert = next((each for base, each in _CONVERSIONS if isinstance(value, base)), None)
    if convert is not None:
        return convert(value)
    if not needs_json_storage(value):
        raise SerializationError(f"does not accept {kind.__name__} values.")
    return _encode_json(value)


_JSON: Final = msgspec.json.Encoder(enc_hook=json_default, order="deterministic").encode


def _encode_json(value: object) -> str:
    try:
        value = prepare_for_msgspec(value)
        try:
            return to_json_text_rejecting_nan(value, _JSON(value))
        except TypeError:  # msgspec sorts only keys that are strings
            value = msgspec.to_builtins(value, str_keys=True, enc_hook=json_default)
            return to_json_text_rejecting_nan(value, _JSON(value))
    except (TypeError, ValueError, SerializationError) as error:
        raise SerializationError(
            f"accepts a list or dict only if it can be serialized as JSON: {error}."
        ) from error


def _timedelta_to_seconds(value: timedelta) -> float:
    seconds = value.total_seconds()
    if timedelta(seconds=seconds) != value:
        raise SerializationError(f"cannot store the timedelta {value} without losing precision.")
    return seconds


def _format_datetime(value: datetime) -> str:
    return value.isoformat(" ")


_CONVERSIONS: Final[tuple[tuple[Any, Callable[[Any], Any]], ...]] = (
    (bool, int),
    (datetime, _format_datetime),
    (date | time, lambda value: value.isoformat()),
    (timedelta, _timedelta_to_seconds),
    (Decimal | UUID, str),
    (JsonText, lambda document: document.text),
    (list, _encode_json),
    (tuple, _encode_json),
    (Mapping, _encode_json),
)
"""The converters for Python types that SQLite cannot store directly.

A converter also applies to subclasses of its type. The first converter that matches is used.
"""
