"""A fast JSON codec for flat Faust records, whose fields hold only strings, numbers and None.

JSON preserves such values, so the encoder needs no type hints and no conversions. It declines every
other record, and the caller then uses the general encoder. Both write the same bytes.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from inspect import getattr_static
from typing import Any, TypeAlias
from uuid import UUID

import msgspec
import orjson
from faust.models import Record, fields

from onceflow.serialization.json_parsing import copy_bytes_to_free_spare_buffer, encode_simple_json
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.topics.json_codec import (
    get_faust_model_options,
    get_unconverted_field_names,
    has_custom_decoding,
    has_field_defaults,
    share_evaluated_fields,
)

FlatRecordEncoder: TypeAlias = Callable[[Any], bytes | None]
"""A function that encodes a flat Faust record as JSON.

A record is flat if each field is a string, a number or None. The function returns None if the
record needs the general encoder.
"""

TEXT_CLASSES: frozenset[type[Any]] = frozenset({Decimal, datetime, date, UUID})
"""Common classes whose instances are written as JSON strings, and so lose their class."""

_ENCODING_ATTRIBUTES = (
    *("to_representation", "_prepare_dict", "_blessed_key", "__getattribute__"),
    *("_BUILD_asdict", "_BUILD_asdict_field"),
)
"""The attributes that a record class can override to change its JSON."""


def build_flat_record_encoder(
    model: type[Any], text_classes: frozenset[type[Any]] = frozenset()
) -> FlatRecordEncoder | None:
    """Return a `FlatRecordEncoder` for instances of the Faust record class ``model``.

    Do not use the encoder for instances of subclasses. Return None if the class cannot have
    such an encoder, for example because it customizes its JSON.

    The encoder also accepts values of ``text_classes``, a subset of `TEXT_CLASSES`. Tables pass
    none, because such values need a type hint.
    """
    if not writes_fields_unchanged(model):
        return None
    options = get_faust_model_options(model)
    names = tuple(options.descriptors)
    # Faust reads null as the field's default, so JSON would not preserve None in other fields.
    nullable = {name for name in names if options.defaults.get(name) is None}

    def encode(record: Any) -> bytes | None:
        attributes, write = record.__dict__, encode_simple_json
        members: dict[str, Any] = {}
        try:
            for name in names:
                value = members[name] = attributes[name]
                cls = type(value)
                if cls is str or cls is int or cls is bool:
                    continue
                # The difference is not 0 for NaN and infinity.
                if (cls is float and value - value == 0.0) or cls in text_classes:
                    write = _write_with_orjson
                elif value is not None or name not in nullable:
                    return None
            if options.include_metadata:
                members["__faust"] = {"ns": options.namespace}
            return write(members)
        except (KeyError, TypeError, ValueError):
            return None  # A field is missing, or holds a lone surrogate or a huge integer.

    return encode


@lru_cache(CLASSES_CACHED_MAX)
def build_flat_record_decoder(model: type[Any]) -> Callable[[bytes], Any] | None:
    """Return a function that decodes the output of a `FlatRecordEncoder`, and else returns None.

    Return None instead of a function if Faust does more for this class than to set its fields.
    """
    if not writes_fields_unchanged(model) or has_custom_decoding(model):
        return None
    if (names := get_unconverted_field_names(model)) is None:
        return None
    share_evaluated_fields(model)
    scalar = str | int | float | bool
    # Faust reads null as the field's default.
    kind = dict[str, scalar] if has_field_defaults(model) else dict[str, scalar | None]
    parse, new = msgspec.json.Decoder(kind).decode, object.__new__
    end = encode_record_end(model)
    has_metadata, end_at = end != b"}", -len(end)

    def decode(row: bytes) -> Any:
        if row[end_at:] != end:
            return None
        try:
            members = parse(row[:end_at] + b"}" if has_metadata else row)
        except ValueError:
            return None
        if [*members] != names:
            return None
        record = new(model)
        record.__dict__ = members
        return record

    return decode


def encode_record_end(model: type[Any]) -> bytes:
    """Return the JSON that follows the last field of a Faust record."""
    options = get_faust_model_options(model)
    if not options.include_metadata:
        return b"}"
    return b',"__faust":{"ns":%b}}' % encode_simple_json(options.namespace)


def _write_with_orjson(members: dict[str, Any]) -> bytes:
    """Encode a dict that contains floats or instances of `TEXT_CLASSES` as JSON.

    Faust uses orjson too. Another library might format these values differently.
    """
    return copy_bytes_to_free_spare_buffer(orjson.dumps(members, str, orjson.OPT_UTC_Z))


def writes_fields_unchanged(model: type[Any]) -> bool:
    """Return whether a class is a `faust.Record` that writes its fields to JSON unchanged.

    Such a class neither renames nor converts any field.
    """
    return (
        issubclass(model, Record)
        and not model.__is_abstract__
        and hasattr(model.asdict, "faust_generated")
        and all(
            getattr_static(model, name) is getattr_static(Record, name)
            for name in _ENCODING_ATTRIBUTES
        )
        and all(
            getattr(model, name) is field and _is_written_unchanged(field)
            for name, field in get_faust_model_options(model).descriptors.items()
        )
    )


def _is_written_unchanged(field: Any) -> bool:
    is_converted_on_access = field.lazy_coercion and field._to_python is not None  # noqa: SLF001 - Faust has no public accessor
    return (
        type(field).__module__ == fields.__name__
        and field.output_name == field.field
        and not (field.exclude or is_converted_on_access)
    )
