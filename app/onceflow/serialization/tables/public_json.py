"""Converts table values to their public JSON and back, with the library of their class."""

from __future__ import annotations

from functools import cached_property
from typing import Any, Final

from faust.types import ModelT

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import NestedTooDeepError
from onceflow.serialization.models.model_decoding import (
    ModelDataOrigin,
    ModelReader,
    to_table_storage_form,
)
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.stored_value import (
    has_type_hint,
)
from onceflow.serialization.tables.object_serialization import (
    ModelStateCodec,
    StateCodec,
    iter_nested_codecs,
)
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    write_with_type_hint,
)
from onceflow.serialization.topics.json_codec import write_json
from onceflow.serialization.topics.structured_type_codecs import get_model_reader

VALIDATION_ERRORS: Final = (
    ValueError,
    TypeError,
    LookupError,
    ArithmeticError,
    AttributeError,
    AssertionError,
    RuntimeError,
    UserWarning,
)
"""The exceptions that validators and serializers raise for invalid data."""
UNREAD: Final[Any] = object()
"""Stands for a value that the library could not decode."""


class PublicJsonCodec:
    """Encodes and decodes the JSON that a declared type presents to others.

    Attributes:
        is_class: whether the type is a class with fields.
        has_classes: whether the type is or contains such a class.
    """

    def __init__(self, kind: Any, form: StateCodec) -> None:
        self._kind = kind
        self.is_class = has_fields(kind)
        self.has_classes = any(
            isinstance(each, ModelStateCodec) for each in iter_nested_codecs(form)
        )

    def encode(self, value: Any) -> bytes:
        """Encode a value as ordinary JSON, without the object's internal state.

        An entry without a state hint has only this JSON.
        """
        if self.is_class and not isinstance(value, tuple | ModelT):
            return write_json(to_table_storage_form(value))
        return write_with_type_hint(value)

    def construct(self, row: bytes) -> Any:
        """Decode stored bytes with the declared type's library, such as pydantic.

        Return `UNREAD` if that fails.
        """
        reader = self.reader
        if reader is None:
            return UNREAD
        try:
            return reader.build(decode_typed_value(row)) if has_type_hint(row) else reader.read(row)
        except NestedTooDeepError:
            raise
        except VALIDATION_ERRORS:
            return UNREAD

    def reconstruct(self, value: Any) -> Any:
        """Encode a value and construct it again. Return `UNREAD` if the library rejects it."""
        return self.construct(self.encode(value))

    @cached_property
    def reader(self) -> ModelReader | None:
        return self.create_reader(ModelDataOrigin.STORED)

    def create_reader(self, origin: ModelDataOrigin) -> ModelReader | None:
        try:
            return get_model_reader(self._kind, origin)
        except ConfigError:
            return None
