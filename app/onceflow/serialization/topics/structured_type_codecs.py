"""Codecs for types that Faust cannot decode, such as pydantic models and typed lists.

`onceflow.serialization.models.model_decoding` lists the supported types and decodes them.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import cache, lru_cache
from typing import Any

from faust.models import Record
from faust.types import ModelT

from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.models.model_decoding import (
    ModelDataOrigin,
    ModelReader,
    is_structured_type,
    to_table_storage_form,
)
from onceflow.serialization.topics.flat_records import (
    TEXT_CLASSES,
    FlatRecordEncoder,
    build_flat_record_encoder,
)
from onceflow.serialization.topics.json_codec import (
    get_faust_model_options,
    is_json_first_codec,
    is_json_serializer,
    to_external_json,
    write_json,
)

_FAUST_TYPES = (None, int, float, Decimal, str, bytes)
"""The types that Faust can decode, in addition to `faust.Record` classes."""


def needs_model_reader(kind: Any) -> bool:
    """Return whether values of the type ``kind`` must be decoded by a `ModelReader`.

    This is the case for dataclasses, for example, and for other types that Faust cannot
    decode. Protobuf messages are an exception, because their schema's codec decodes them.
    """
    # Schemas read Protobuf's messages.
    is_known = hasattr(kind, "from_data") or hasattr(kind, "DESCRIPTOR") or kind in _FAUST_TYPES
    return not (is_known or isinstance(kind, str))


def get_model_reader(
    kind: Any, origin: ModelDataOrigin = ModelDataOrigin.EXTERNAL
) -> ModelReader | None:
    """Return the `ModelReader` that decodes values of type ``kind``, such as a dataclass.

    Return None if the type needs no such reader. For example, Faust itself decodes ``str``
    and `faust.Record` classes.

    Raises:
        ConfigError: none of the supported libraries can decode the type.
    """
    return (
        _get_cached_reader(_TypeIdentityCacheKey(kind), origin)
        if needs_model_reader(kind)
        else None
    )


class _TypeIdentityCacheKey:
    """A cache key that compares type annotations with ``is`` rather than ``==``.

    An annotation itself is unsuitable as a key, for two reasons. It may be unhashable. And
    ``int | str`` equals ``str | int``, so the cache would ignore the order of a union's members.
    """

    def __init__(self, kind: Any) -> None:
        self.kind = kind

    def __hash__(self) -> int:
        return id(self.kind)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _TypeIdentityCacheKey) and other.kind is self.kind


@lru_cache(CLASSES_CACHED_MAX)
def _get_cached_reader(key: _TypeIdentityCacheKey, origin: ModelDataOrigin) -> ModelReader:
    return ModelReader(key.kind, origin)


def build_model_decoder(
    model: ModelReader, error_class: type[Exception], loads: Callable[[bytes], Any] | None
) -> Callable[[bytes | None], Any]:
    """Return a function that decodes bytes into a non-Faust type, such as a dataclass.

    Args:
        model: the reader for the target type.
        error_class: the exception class to raise for invalid data.
        loads: decodes bytes into a dict or into the target type. None means that the bytes are
            JSON.
    """

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            if model.needs_value:
                message = f"Expected {model.name}, received None!"
                raise error_class(message)
            return None
        try:
            if loads is None:
                try:
                    return model.parse(raw)
                except ValueError as error:
                    return model.read_rejected(raw, error)
            found = loads(raw)
            return found if found.__class__ is model.kind else model.build(found)
        except ValueError as error:
            raise error_class(str(error)) from error

    return decode


def encode_table_value(registry: Any, kind: Any, value: Any, serializer: Any) -> bytes | None:
    """Encode a table value with Faust's serializer, without losing any of its fields."""
    if (
        kind not in _FAUST_TYPES
        and is_structured_type(kind)
        and not (value is None or isinstance(value, bytes | ModelT))
        and is_json_first_codec(serializer or registry.value_serializer)
    ):
        # Faust's JSON cannot represent nested bytes, and omits certain dataclass fields.
        value = to_table_storage_form(value)
    return registry.dumps_value(kind, value, serializer=serializer)


def with_json_fast_path(
    serializer: Any,
    slow: Callable[[Any], bytes | None],
    convert: Callable[[Any], Any] = to_external_json,
) -> Callable[[Any], bytes | None]:
    """Wrap the encoder ``slow`` with a faster path for bytes and common JSON values.

    Return ``slow`` unchanged if the serializer is not JSON. ``convert`` is as for `write_json`.
    """
    if not is_json_serializer(serializer):
        return slow

    def encode(value: Any) -> bytes | None:
        cls = value.__class__
        if cls is bytes:
            return value
        if cls is int:
            return b"%d" % value
        if cls is dict or cls is str or cls is float or cls is list:
            return write_json(value, convert)
        encode_flat = _get_flat_record_encoder(cls)
        if encode_flat is not None and (text := encode_flat(value)) is not None:
            return text
        if _is_default_json_record(cls):
            return write_json(value.to_representation(), convert)
        return slow(value)

    return encode


@lru_cache(CLASSES_CACHED_MAX)
def _get_flat_record_encoder(cls: type[Any]) -> FlatRecordEncoder | None:
    return build_flat_record_encoder(cls, TEXT_CLASSES) if _is_default_json_record(cls) else None


@cache
def _is_default_json_record(cls: type[Any]) -> bool:
    """Return whether a class is a `faust.Record` that uses the default JSON encoding."""
    return (
        issubclass(cls, Record)
        and cls.dumps is Record.dumps
        and is_json_serializer(get_faust_model_options(cls).serializer or "json")
    )
