"""Converts between Python types and Arrow types, for decoding records into Arrow columns.

The module derives an Arrow schema from the annotations of a record class. Given a schema, it also
finds the Python types that the JSON decoder needs.

An unsupported type raises ``ConfigError``. There is no fallback to strings. A field can be null
only if its annotation is ``Optional``, or if its schema has ``nullable=True`` (Arrow's default).

This module must never import Faust. Its functions therefore take annotations, not record classes.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import cache
from typing import Any, NotRequired, TypedDict, Union, cast, get_args, get_origin

from onceflow.columns.lazy_pyarrow import ArrowField, ArrowSchema, ArrowType, pa
from onceflow.errors import ConfigError

type PythonType = Any
"""A type expression that msgspec accepts."""


@dataclass(frozen=True, slots=True)
class RecordDecodingSpec:
    """Describes how to decode Kafka values of a `faust.Record` class into Arrow columns.

    The columns hold the same values that an agent would see if it read one record at a time.

    Attributes:
        schema: the Arrow schema, with one column per field of the class.
        kinds: maps the JSON name of each field to its Python type, in schema order.
        defaults: maps the JSON name of a field to the value to use if the field is missing.
        read: a function that decodes one Kafka value into the object that an agent receives. It
            raises ValueError or TypeError for an invalid value.
        is_plain: whether the fields may be decoded directly by their types in ``kinds``, which is
            faster than calling ``read``. If direct decoding succeeds, it gives the same values as
            ``read``.
    """

    schema: ArrowSchema
    kinds: Mapping[str, PythonType]
    defaults: Mapping[str, Any]
    read: Callable[[Any], Any]
    is_plain: bool


def build_record_decoding_spec(
    annotations: Mapping[str, Any],
    names: Mapping[str, str],
    defaults: Mapping[str, Any],
    read: Callable[[Any], Any],
    *,
    is_plain: bool,
) -> RecordDecodingSpec:
    """Return the `RecordDecodingSpec` for decoding a record class's values into Arrow columns.

    Args:
        annotations: maps each field's Python name to its type.
        names: maps each field's Python name to its JSON name.
        defaults: maps a field's Python name to its default value.
        read: a function that decodes one Kafka value into the object that an agent receives.
        is_plain: whether the fields can be decoded directly by their types, which is faster than
            calling ``read``.
    """
    schema = schema_from_annotations(annotations)
    kinds: dict[str, PythonType] = {}
    for field in schema:
        # Null is accepted only without a default value. Timestamps go through our own parser.
        has_default = defaults.get(field.name) is not None
        is_time = pa.types.is_timestamp(field.type)
        kind = str if is_time else decoding_type_for_field(field.with_nullable(False))
        kinds[names[field.name]] = kind | None if field.nullable and not has_default else kind
    missing = {names[name]: default for name, default in defaults.items()}
    return RecordDecodingSpec(schema, kinds, missing, read, is_plain)


@cache
def _arrow_types_by_annotation() -> Mapping[object, ArrowType]:
    return {
        str: pa.string(),
        int: pa.int64(),
        float: pa.float64(),
        bool: pa.bool_(),
        bytes: pa.binary(),
        # Faust writes times in ISO 8601; Python's datetime has microsecond resolution.
        datetime: pa.timestamp("us", tz="UTC"),
    }


_PYTHON_OF_ARROW: Sequence[tuple[str, PythonType]] = (
    ("is_boolean", bool),
    ("is_integer", int),
    ("is_floating", float),
    ("is_string", str),
    ("is_large_string", str),
    # Faust's JSON writes bytes as text in UTF-8, so that is how they are read.
    ("is_binary", str),
    ("is_large_binary", str),
    ("is_timestamp", datetime),
    ("is_date", date),
    ("is_decimal", Decimal),
)


def schema_from_annotations(annotations: Mapping[str, Any]) -> ArrowSchema:
    """Build an Arrow schema from a class's type annotations, keeping the field order.

    Args:
        annotations: maps each field name to its type, as ``typing.get_type_hints`` returns it. The
            supported types are str, int (64 bits), float, bool, bytes and datetime (microseconds,
            UTC). Lists and ``Optional`` forms of these types are supported too.

    Returns:
        A ``pyarrow.Schema`` in which only the ``Optional`` fields are nullable.
    """
    return pa.schema(
        [_field_from_annotation(name, annotation) for name, annotation in annotations.items()]
    )


def _field_from_annotation(name: str, annotation: Any) -> ArrowField:
    if get_origin(annotation) in (Union, types.UnionType):
        members = [member for member in get_args(annotation) if member is not type(None)]
        if len(members) == 1 and len(get_args(annotation)) > 1:
            return _field_from_annotation(name, members[0]).with_nullable(True)
        raise _unsupported_type_error(name, annotation)
    if annotation in (list, Sequence) or get_origin(annotation) in (list, Sequence):
        if not get_args(annotation):
            raise _unsupported_type_error(name, annotation)
        item = _field_from_annotation("item", get_args(annotation)[0])
        return pa.field(name, pa.list_(item), nullable=False)
    arrow_type = _arrow_types_by_annotation().get(annotation)
    if arrow_type is None:
        raise _unsupported_type_error(name, annotation)
    return pa.field(name, arrow_type, nullable=False)


def _unsupported_type_error(name: str, annotation: object) -> ConfigError:
    return ConfigError(
        f"field {name!r} has the type {annotation!r}, which onceflow cannot convert to an Arrow "
        "column, so its values would be lost. Pass to_arrow() a pyarrow schema with only the "
        "fields that you need"
    )


def decoding_type_for_field(field: ArrowField) -> PythonType:
    """Return the Python type into which msgspec should decode the JSON for an Arrow field."""
    found = _non_null_decoding_type(field.name, field.type)
    return found | None if field.nullable else found


def _non_null_decoding_type(name: str, arrow_type: ArrowType) -> PythonType:
    """Return the Python type that msgspec should use to decode values of ``arrow_type``.

    The type is for non-null values only.
    """
    if pa.types.is_list(arrow_type) or pa.types.is_large_list(arrow_type):
        return list[decoding_type_for_field(arrow_type.value_field)]
    if pa.types.is_struct(arrow_type):
        members = {
            member.name: NotRequired[decoding_type_for_field(member)]
            if member.nullable
            else decoding_type_for_field(member)
            for member in arrow_type
        }
        return cast("Callable[[str, Mapping[str, object]], type]", TypedDict)(name, members)
    for matches, found in _PYTHON_OF_ARROW:
        if getattr(pa.types, matches)(arrow_type):
            return found
    raise ConfigError(
        f"field {name!r} has the Arrow type {arrow_type}, which cannot be read from JSON. Use "
        "integers, floats, booleans, strings, bytes, timestamps, dates, decimals, lists or structs"
    )
