"""Decodes JSON data into objects of a declared type, such as a pydantic model or a dataclass.

A library normally does the decoding (`library_readers`). Otherwise `object_building` does.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Any

import msgspec

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import read_json_keeping_digits
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import (
    get_origin_class,
    get_union_alternatives,
    unwrap_type,
)
from onceflow.serialization.models.library_readers import (
    MsgspecReader,
    is_msgspec_compatible,
    select_library_reader,
    select_stored_json_reader,
)
from onceflow.serialization.models.object_building import ValueBuilder, ValueBuilderFactory
from onceflow.serialization.models.plain_data_conversion import NATIVE_TYPES, json_default
from onceflow.serialization.models.type_inspection import has_fields

__all__ = [
    "ModelDataOrigin",
    "ModelReader",
    "has_fields",
    "is_structured_type",
    "to_table_storage_form",
]


class ModelDataOrigin(StrEnum):
    """Specifies whether a `ModelReader`'s data comes from an external producer or from a table."""

    EXTERNAL = "external"
    """The data comes from outside, such as from a topic that any producer may write to.

    The model's aliases, validators and converters are applied when the data is decoded.
    """
    STORED = "stored"
    """The data comes from a table, and was written there by `to_table_storage_form`.

    Objects of attrs classes and pydantic dataclasses are restored field by field.
    """


def is_structured_type(kind: Any) -> bool:
    """Return whether a type has typed fields or items, as a dataclass or ``list[int]`` has.

    The result is False for Faust models.
    """
    return has_fields(kind) or not (type(kind) is type or hasattr(kind, "from_data"))


def to_table_storage_form(value: Any) -> Any:
    """Convert a value to plain dicts and lists, so that it can be stored in a table.

    A `ModelReader` with the origin ``STORED`` converts the result back to objects.
    """
    adapter = get_adapter(value.__class__)
    if adapter.writes_stored_json:
        return adapter.to_stored_json(value)
    return msgspec.to_builtins(value, builtin_types=NATIVE_TYPES, enc_hook=_encode_nested)


def _encode_nested(value: Any) -> Any:
    adapter = get_adapter(value.__class__)
    return adapter.to_stored_json(value) if adapter.writes_stored_json else json_default(value)


class ModelReader:
    """Decodes data into objects of a declared type.

    Raises:
        ConfigError: no supported library can build objects of the type.
    """

    def __init__(self, kind: Any, origin: ModelDataOrigin = ModelDataOrigin.EXTERNAL) -> None:
        self.name: str = kind.__name__ if isinstance(kind, type) else str(kind)
        self.kind: Any = kind
        try:
            if origin is ModelDataOrigin.STORED:
                reader = select_stored_json_reader(kind)
            else:
                reader = select_library_reader(unwrap_type(kind))
            self._build: ValueBuilder = (
                ValueBuilderFactory().get_builder(kind) if reader is None else reader.build
            )
        except (TypeError, NameError) as error:
            raise ConfigError(
                f"values cannot be deserialized as {self.name}: {error}. No records were "
                "processed. Use a pydantic model, a dataclass, a msgspec struct, an attrs class, "
                "a TypedDict or a faust.Record"
            ) from error
        self._msgspec = reader if isinstance(reader, MsgspecReader) else None
        read = self._parse_json_and_build_object if reader is None else reader.read
        self.parse: ValueBuilder = self._msgspec.parse if self._msgspec else read
        """The first step of `read`, for hot paths. Pass its ValueError to `read_rejected`."""
        # A tombstone is None for a list or a number, and for msgspec's unions of structs.
        self.needs_value = has_fields(kind) or (
            not is_msgspec_compatible(kind)
            and all(has_fields(get_origin_class(each)) for each in get_union_alternatives(kind))
        )

    def read(self, text: bytes) -> Any:
        """Decode JSON text into an object of the declared type.

        Raises:
            ValueError: the text does not match the type. The message names the type and the field.
        """
        try:
            return self.parse(text)
        except ValueError as error:
            return self.read_rejected(text, error)

    def read_rejected(self, text: bytes, error: ValueError) -> Any:
        """Finish `read` for text for which `parse` has raised ``error``."""
        if self._msgspec is None:
            raise self._add_type_name_to_error(error) from error
        try:
            return self._msgspec.read_rejected(text, error)
        except ValueError as final:
            raise self._add_type_name_to_error(final) from final

    def build(self, members: Any) -> Any:
        """Build an object of the declared type from already parsed JSON.

        Raises:
            ValueError: the data does not fit the type. The message names the type and the field.
        """
        try:
            return self._build(members)
        except ValueError as error:
            raise self._add_type_name_to_error(error) from error

    def _parse_json_and_build_object(self, text: bytes) -> Any:
        return self._build(read_json_keeping_digits(text))

    def _add_type_name_to_error(self, error: Exception) -> ValueError:
        text = str(error)
        return ValueError(text if self.name in text else f"{self.name}: {text}")
