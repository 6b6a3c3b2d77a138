"""Chooses the parser that can decode a whole declared type: pydantic's, msgspec's or neither.

An adapter describes one class, but this choice depends on all the types within an annotation.
pydantic reads its own classes and annotations, and unions and containers of them. msgspec reads
structs, dataclasses, attrs classes and standard types.
"""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal
from typing import Any, cast, get_args

import msgspec

from onceflow.serialization.json_parsing import (
    convert_floats_with_source_digits,
    encode_json_keeping_digits,
    read_json,
    read_json_keeping_digits,
)
from onceflow.serialization.libraries.pydantic_adapter import PydanticModelAdapter, is_pydantic_type
from onceflow.serialization.libraries.pydantic_codec import PydanticReader
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import get_origin_class, unwrap_type
from onceflow.serialization.models.type_inspection import (
    collect_nested_types,
    has_fields,
    is_faust_model,
    is_typed_dict,
)


def select_library_reader(kind: Any) -> PydanticReader | MsgspecReader | None:
    """Return a pydantic or msgspec reader that can decode a type and all its nested types.

    Return None if neither library can do that alone.
    """
    if is_pydantic_type(kind):
        return PydanticReader(kind)
    parts = collect_nested_types(kind, _is_pydantic_or_faust_type)
    if any(map(is_pydantic_type, parts)):
        return PydanticReader(kind) if all(map(_is_pydantic_compatible, parts)) else None
    if any(_is_pydantic_or_faust_type(each) or _needs_constructor_call(each) for each in parts):
        return None
    return MsgspecReader(kind) if is_msgspec_compatible(kind) else None


def select_stored_json_reader(kind: Any) -> PydanticReader | MsgspecReader | None:
    """Return a reader for the JSON in a table, which msgspec wrote unless it is a model's."""
    if not PydanticModelAdapter.is_adapter_for(kind) and is_msgspec_compatible(kind):
        return MsgspecReader(kind)
    return select_library_reader(unwrap_type(kind))


class MsgspecReader:
    """Decodes values of a type with msgspec."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        # Not strict: JSON may have a duration in seconds, and other programs write "12" for 12.
        self.parse = msgspec.json.Decoder(kind, strict=False, dec_hook=_decode_nested_model).decode
        self._has_decimals = Decimal in collect_nested_types(kind, _is_pydantic_or_faust_type)

    def read(self, text: bytes) -> Any:
        try:
            return self.parse(text)
        except msgspec.DecodeError as error:
            return self.read_rejected(text, error)

    def read_rejected(self, text: bytes, error: Exception) -> Any:
        """Decode text for which `parse` has raised ``error``, or raise that again."""
        if isinstance(error, msgspec.ValidationError) or not isinstance(error, msgspec.DecodeError):
            raise error
        # NaN and infinity, which Python writes.
        return self.build(read_json_keeping_digits(text) if self._has_decimals else read_json(text))

    def build(self, members: Any) -> Any:
        rounded = convert_floats_with_source_digits(members, float)
        if self._has_decimals and rounded is not members:
            with suppress(msgspec.DecodeError):
                return self.parse(encode_json_keeping_digits(members) or b"")
            rounded = convert_floats_with_source_digits(
                members, lambda number: Decimal(number.digits)
            )
        return msgspec.convert(rounded, self._kind, strict=False, dec_hook=_decode_nested_model)


def _decode_nested_model(kind: Any, members: Any) -> Any:
    """Build a pydantic model or a `faust.Record` from the parsed JSON in ``members``.

    msgspec calls this hook when it finds such a class nested in a stored value.
    """
    build = get_adapter(kind).get_own_builder()
    return build(members) if build else kind.from_data(members, preferred_type=kind)


def is_msgspec_compatible(kind: Any) -> bool:
    """Return whether msgspec can decode a type.

    Nested pydantic models and Faust models count as decodable, because the hook
    `_decode_nested_model` builds them.
    """
    try:
        left: list[Any] = [msgspec.inspect.type_info(kind)]
    except TypeError, NameError:
        return False
    seen: set[int] = set()
    while left:
        node = left.pop()
        if isinstance(node, tuple):
            left += cast("tuple[Any, ...]", node)
        elif isinstance(node, msgspec.Struct) and id(node) not in seen:
            seen.add(id(node))
            is_custom = isinstance(node, msgspec.inspect.CustomType)
            if is_custom and not (
                get_adapter(node.cls).writes_stored_json or is_faust_model(node.cls)
            ):
                return False
            left += [getattr(node, name) for name in node.__struct_fields__]
    return True


def _is_pydantic_compatible(kind: Any) -> bool:
    """Return whether pydantic can correctly decode the type ``kind`` when it is nested.

    onceflow encodes some types in a way that pydantic would misread. Examples are ``bytes`` and
    Faust models.
    """
    cls = get_origin_class(kind)
    is_foreign = has_fields(cls) or is_typed_dict(cls) or is_faust_model(cls) or cls is bytes
    has_limits = any(isinstance(each, msgspec.Meta) for each in get_args(kind))
    return is_pydantic_type(kind) or not (is_foreign or has_limits)


def _is_pydantic_or_faust_type(kind: Any) -> bool:
    adapter = get_adapter(get_origin_class(kind))
    return is_pydantic_type(kind) or adapter.has_own_serializer or is_faust_model(kind)


def _needs_constructor_call(kind: Any) -> bool:
    adapter = get_adapter(get_origin_class(kind))
    return adapter.needs_constructor_call(kind)
