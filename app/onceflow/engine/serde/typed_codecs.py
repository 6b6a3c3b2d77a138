"""Types of keys and values that Faust cannot read: classes of other libraries, lists, mappings.

`onceflow.columns.model_decoding` says which, and reads them.
"""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import cache, lru_cache
from typing import Any

from faust.models import Record
from faust.types import ModelT

from onceflow.columns.model_decoding import ModelReader, Origin, is_declared, plain
from onceflow.columns.type_inspection import CLASSES_CACHED_MAX
from onceflow.engine.serde.json_codec import begins_with_json, is_json, model_options, write_json

_FAUSTS_TYPES = (None, int, float, Decimal, str, bytes)
"""The types that Faust reads itself, apart from its own records."""


def is_model_type(kind: Any) -> bool:
    """Return whether Faust cannot read a type, so that it needs a `ModelReader`."""
    # Schemas read Protobuf's messages.
    is_known = hasattr(kind, "from_data") or hasattr(kind, "DESCRIPTOR") or kind in _FAUSTS_TYPES
    return not (is_known or isinstance(kind, str))


def model_reader(kind: Any, origin: Origin = Origin.EXTERNAL) -> ModelReader | None:
    """Return the reader of a type that Faust cannot read; None for those that it can.

    Raises:
        ConfigError: no library can read the type.
    """
    return _reader_of(_Identical(kind), origin) if is_model_type(kind) else None


class _Identical:
    """A type as a key of a cache: metadata may be unhashable, and unions equal in any order."""

    def __init__(self, kind: Any) -> None:
        self.kind = kind

    def __hash__(self) -> int:
        return id(self.kind)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Identical) and other.kind is self.kind


@lru_cache(CLASSES_CACHED_MAX)
def _reader_of(key: _Identical, origin: Origin) -> ModelReader:
    return ModelReader(key.kind, origin)


def decoder_into(
    model: ModelReader, error_class: type[Exception], loads: Callable[[bytes], Any] | None
) -> Callable[[bytes | None], Any]:
    """Return a decoder into a class of another library.

    Args:
        model: reads the class.
        error_class: of the errors.
        loads: a codec other than JSON, which decodes into mappings or into the class.
    """

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            if model.needs_value:
                message = f"Expected {model.name}, received None!"
                raise error_class(message)
            return None
        try:
            if loads is None:
                return model.read(raw)
            found = loads(raw)
            return found if found.__class__ is model.kind else model.made(found)
        except ValueError as error:
            raise error_class(str(error)) from error

    return decode


def dumps_value(registry: Any, kind: Any, value: Any, serializer: Any) -> bytes | None:
    """Encode a table's value as Faust's registry does; one of a declared type for `Origin.STORED`.

    Faust's JSON has no form for bytes inside of a value, and leaves out some fields of dataclasses.
    """
    if (
        kind not in _FAUSTS_TYPES
        and is_declared(kind)
        and not (value is None or isinstance(value, bytes | ModelT))
        and begins_with_json(serializer or registry.value_serializer)
    ):
        value = plain(value)
    return registry.dumps_value(kind, value, serializer=serializer)


def fast_encoder(
    serializer: Any, slow: Callable[[Any], bytes | None]
) -> Callable[[Any], bytes | None]:
    """Return an encoder with a fast path for bytes and for JSON of plain values."""
    if not is_json(serializer):
        return slow

    def encode(value: Any) -> bytes | None:
        cls = value.__class__
        if cls is bytes:
            return value
        if cls is dict or cls is str or cls is int or cls is float or cls is list:
            return write_json(value)
        if _is_stock_record(cls):
            return write_json(value.to_representation())
        return slow(value)

    return encode


@cache
def _is_stock_record(cls: type[Any]) -> bool:
    """Return whether the objects of a class are records that Faust writes as JSON."""
    return (
        issubclass(cls, Record)
        and cls.dumps is Record.dumps
        and is_json(model_options(cls).serializer or "json")
    )
