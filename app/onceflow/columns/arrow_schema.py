"""Arrow schemas: from a record class's annotations, and how JSON is read by a schema.

Rules of the file: a type is either supported exactly or refused with ``ConfigError``; there is no
"anything else becomes text". A field may be null only if the schema says so: ``Optional`` in an
annotation, ``nullable=True`` in a schema (Arrow's default).

Must never import Faust: it takes annotations, not record classes.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from decimal import Decimal
from functools import cache
from typing import Any, NotRequired, TypeAlias, TypedDict, Union, cast, get_args, get_origin

from onceflow.columns.arrow import ArrowField, ArrowSchema, ArrowType, pa
from onceflow.errors import ConfigError

PythonType: TypeAlias = Any
"""A type expression, as msgspec takes it."""


@dataclass(frozen=True, slots=True)
class RecordFields:
    """The fields of a record class as columns, with the values that an agent gets one by one.

    Attributes:
        schema: a column per field of the class.
        kinds: how each is read from JSON, by its name there, in the same order.
        defaults: what a missing one is, by the same names.
        read: gives the object that an agent gets for a value; raises ValueError or TypeError.
        is_plain: whether reading JSON by ``kinds`` gives what ``read`` gives, where it succeeds.
    """

    schema: ArrowSchema
    kinds: Mapping[str, PythonType]
    defaults: Mapping[str, Any]
    read: Callable[[Any], Any]
    is_plain: bool


def record_fields(
    annotations: Mapping[str, Any],
    names: Mapping[str, str],
    defaults: Mapping[str, Any],
    read: Callable[[Any], Any],
    *,
    is_plain: bool,
) -> RecordFields:
    """Describe a record class; ``names`` and ``defaults`` are by field, see `RecordFields`."""
    schema = schema_from_annotations(annotations)
    kinds: dict[str, PythonType] = {}
    for field in schema:
        # Null stands for a default that is none, and a time is read by our own reader of times.
        has_default = defaults.get(field.name) is not None
        is_time = pa.types.is_timestamp(field.type)
        kind = str if is_time else python_type(field.with_nullable(False))
        kinds[names[field.name]] = kind | None if field.nullable and not has_default else kind
    missing = {names[name]: default for name, default in defaults.items()}
    return RecordFields(schema, kinds, missing, read, is_plain)


@cache
def _arrow_of_annotation() -> Mapping[object, ArrowType]:
    return {
        str: pa.string(),
        int: pa.int64(),
        float: pa.float64(),
        bool: pa.bool_(),
        bytes: pa.binary(),
        # Faust writes times in ISO 8601; microseconds are what Python's datetime resolves.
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
    """Give the Arrow schema of a class with these annotations, fields in their order.

    Args:
        annotations: resolved types by field name, as ``typing.get_type_hints`` gives them: str, int
            (64 bits), float, bool, bytes, datetime (microseconds, UTC), lists and ``Optional``s
            of those.

    Returns:
        a ``pyarrow.Schema``; only ``Optional`` fields may be null.
    """
    return pa.schema([_field(name, annotation) for name, annotation in annotations.items()])


def _field(name: str, annotation: Any) -> ArrowField:
    if get_origin(annotation) in (Union, types.UnionType):
        members = [member for member in get_args(annotation) if member is not type(None)]
        if len(members) == 1 and len(get_args(annotation)) > 1:
            return _field(name, members[0]).with_nullable(True)
        raise _unsupported(name, annotation)
    if annotation in (list, Sequence) or get_origin(annotation) in (list, Sequence):
        if not get_args(annotation):
            raise _unsupported(name, annotation)
        item = _field("item", get_args(annotation)[0])
        return pa.field(name, pa.list_(item), nullable=False)
    arrow_type = _arrow_of_annotation().get(annotation)
    if arrow_type is None:
        raise _unsupported(name, annotation)
    return pa.field(name, arrow_type, nullable=False)


def _unsupported(name: str, annotation: object) -> ConfigError:
    return ConfigError(
        f"field {name!r} has the type {annotation!r}, which onceflow cannot convert to an Arrow "
        "column, so its values would be lost. Pass to_arrow() a pyarrow schema with only the "
        "fields that you need"
    )


def python_type(field: ArrowField) -> PythonType:
    """Give the type by which msgspec reads a JSON field into this Arrow field."""
    found = _python_type_of(field.name, field.type)
    return found | None if field.nullable else found


def _python_type_of(name: str, arrow_type: ArrowType) -> PythonType:
    """Give the type without regard to null."""
    if pa.types.is_list(arrow_type) or pa.types.is_large_list(arrow_type):
        return list[python_type(arrow_type.value_field)]
    if pa.types.is_struct(arrow_type):
        members = {
            member.name: NotRequired[python_type(member)]
            if member.nullable
            else python_type(member)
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
