"""Converts objects to plain dicts and lists, for writing to topics and sinks.

This plain data is called the external form. This module converts containers and scalars, and leaves
each object with fields to the adapter of its library. Other classes can define ``__json__``, as in
Faust.

Times, decimals, UUIDs and objects of unknown classes are not converted. The encoder of the
destination handles them.
"""

from __future__ import annotations

from base64 import b64encode
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

import orjson

from onceflow.serialization.builtin_scalar_conversion import (
    format_array_hint,
    may_convert_to_builtin_scalar,
    to_builtin_scalar,
)
from onceflow.serialization.libraries.external_form import OutputValueFormat, SerializedFieldSet
from onceflow.serialization.libraries.registry import get_adapter, get_codec_adapter
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.models.type_inspection import get_field_values, has_fields

NATIVE_TYPES: Final = (datetime, date, time, timedelta, Decimal, UUID)
"""The types whose values are kept unchanged when an object is converted to plain data.

The encoder of the destination (JSON, a schema or a database) handles these values.
"""

_PASSTHROUGH_TYPES: Final = frozenset({type(None), bool, int, float, str, *NATIVE_TYPES})

_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)


class PlainDataConverter(NamedTuple):
    """A callable that converts a value and its nested objects to plain dicts and lists.

    Fields:
        dropped: an optional set that collects the names of omitted private fields, such as
            ``Order._cache``.
    """

    fields: SerializedFieldSet = SerializedFieldSet.PUBLIC
    syntax: OutputValueFormat = OutputValueFormat.JSON
    dropped: set[str] | None = None

    def __call__(self, value: Any) -> Any:
        cls = value.__class__
        return (
            value if cls in _PASSTHROUGH_TYPES else _select_converter(cls, self.fields)(self, value)
        )

    def convert_mapping(self, members: Mapping[Any, Any]) -> dict[Any, Any]:
        return {
            name if name.__class__ is str else _convert_mapping_key(self, name): (
                each if each.__class__ in _PASSTHROUGH_TYPES else self(each)
            )
            for name, each in members.items()
        }

    @property
    def convert_unknown(self) -> Callable[[Any], Any]:
        return json_default

    def is_plain(self, value: Any) -> bool:
        return not may_contain_custom_objects(value)

    def report_omitted(self, cls: Any, names: Iterable[str]) -> None:
        if self.dropped is not None:
            self.dropped.update(f"{cls.__name__}.{name}" for name in names)


to_external: Final = PlainDataConverter()
"""Converts an object to plain dicts and lists, ready to be written as JSON for other programs."""


@lru_cache(CLASSES_CACHED_MAX)
def _select_converter(
    cls: Any, fields: SerializedFieldSet
) -> Callable[[PlainDataConverter, Any], Any]:
    """Return the function that converts objects of the class ``cls`` to plain data."""
    adapter = get_codec_adapter(cls)
    prefers_fields = adapter.ignores_json_method or (
        fields is SerializedFieldSet.ALL and has_fields(cls)
    )
    rules: list[tuple[bool, Callable[[PlainDataConverter, Any], Any]]] = [
        (issubclass(cls, dict), PlainDataConverter.convert_mapping),
        (issubclass(cls, _COLLECTIONS), _convert_collection),
        (issubclass(cls, Enum), lambda form, member: form(member.value)),
        (issubclass(cls, bytes) or may_convert_to_builtin_scalar(cls), _convert_scalar),
        # Encoders convert the members of a faust.Record.
        (
            hasattr(cls, "to_representation") and not has_fields(cls),
            lambda _, v: v.to_representation(),
        ),
        (hasattr(cls, "__json__") and not prefers_fields, lambda form, v: form(v.__json__())),
    ]
    return next((convert for applies, convert in rules if applies), adapter.to_external)


def _convert_mapping_key(form: PlainDataConverter, key: Any) -> Any:
    found = form(key)
    return (
        str(found)
        if isinstance(found, Decimal) and form.syntax is OutputValueFormat.JSON
        else found
    )


def _convert_collection(form: PlainDataConverter, items: Iterable[Any]) -> list[Any]:
    return [each if each.__class__ in _PASSTHROUGH_TYPES else form(each) for each in items]


def _convert_scalar(form: PlainDataConverter, value: Any) -> Any:
    value = to_builtin_scalar(value)
    is_text = isinstance(value, bytes) and form.syntax is OutputValueFormat.JSON
    return b64encode(value).decode() if is_text else value


def json_default(value: Any) -> Any:
    """Return a JSON-serializable replacement for an object that an encoder does not support.

    Raises:
        TypeError: the value cannot be represented in JSON.
    """
    found = str(value) if isinstance(value, Decimal) else to_builtin_scalar(value)
    if found is value and not isinstance(value, bytes):
        found = to_external(value)
    if found is value:
        message = f"a value of type {type(value).__name__} cannot be serialized as JSON"
        raise TypeError(message + format_array_hint(value))
    return found


def may_contain_custom_objects(value: Any) -> bool:
    """Return whether a value may contain an object that needs conversion to plain data.

    Nested values are checked too. JSON types and `NATIVE_TYPES` need no conversion.
    """
    try:
        orjson.dumps(
            value, _reject_non_native, orjson.OPT_PASSTHROUGH_DATACLASS | orjson.OPT_NON_STR_KEYS
        )
    except TypeError:
        return True
    return False


def _reject_non_native(value: Any) -> None:
    if not isinstance(value, (*NATIVE_TYPES, bytes)):
        raise TypeError


def object_to_database_row(value: Any) -> dict[str, Any] | None:
    """Convert an object to a dict of column values, or return None if it has no fields.

    Pydantic fields keep Python values such as ``Decimal`` and ``datetime``. Nested objects, such as
    models and URLs, are converted to JSON values, as if they were sent to a topic.
    """
    adapter, attributes = get_codec_adapter(value.__class__), get_field_values(value)
    if attributes is None or not adapter.has_own_serializer:
        return attributes
    columns = adapter.to_columns(value)
    if not isinstance(columns, dict):
        return None
    columns = cast("dict[str, Any]", columns)
    nested = [
        name for name, each in columns.items() if _needs_json_form(each, attributes.get(name, each))
    ]
    if not nested:
        return columns
    members, names = PlainDataConverter(SerializedFieldSet.ALL)(value), adapter.get_output_aliases()
    return columns | {name: members.get(names.get(name, name), columns[name]) for name in nested}


def _needs_json_form(column: Any, attribute: Any) -> bool:
    """Return whether a pydantic field must be converted to JSON values for a database row.

    The conversion is needed if the field holds objects that a database has no type for, such as
    nested models.

    Args:
        column: the field's value as pydantic serialized it.
        attribute: the field's original value in the pydantic object.
    """
    if column.__class__ in _PASSTHROUGH_TYPES or may_convert_to_builtin_scalar(column.__class__):
        return False
    # A secret stays an object, which sinks reject, because its JSON form is only asterisks.
    return may_contain_custom_objects(attribute) and not hasattr(column, "get_secret_value")


def get_declared_fields(kind: Any, required: object) -> dict[str, tuple[Any, Any]]:
    """Return the serialized fields of the class ``kind``, as ``{name: (annotation, default)}``.

    If a field has no default, the sentinel object ``required`` takes the default's place.
    """
    return get_adapter(kind).describe_output(required)
