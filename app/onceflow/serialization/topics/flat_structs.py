"""Fast JSON codecs for flat msgspec structs, whose fields are strings, numbers and booleans.

msgspec's own codec cannot simply be used: it writes NaN as null, formats floats differently, drops
undeclared members, and loses the class of a value that is not of the declared one. The general
codec prevents that by converting each struct to plain data, which is slow. The code here (see
`record_shapes`) accepts only values of exactly the declared classes, for which JSON loses nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from inspect import getattr_static
from types import MemberDescriptorType, UnionType
from typing import Any, Final, Union, get_args, get_origin, get_type_hints

import msgspec

from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.stored_value import BY_TYPE
from onceflow.serialization.topics.record_shapes import (
    SCALAR_CLASSES,
    Decoder,
    are_ordinary_names,
    define_shape,
    generate_decoder,
    generate_encoder,
)

STORED_START: Final = b"{" + BY_TYPE
"""The start of a table value whose state hint has no correction to the JSON."""

_HOOKS: Final = ("__post_init__", "__json__", "__getattr__", "from_data")


def find_flat_struct_fields(cls: Any) -> dict[str, frozenset[type[Any]]]:
    """Return the declared classes of each field; nothing unless ``cls`` is a flat struct class."""
    if type(cls) is not type(msgspec.Struct) or _is_customized(cls):
        return {}
    try:
        hints = get_type_hints(cls, include_extras=True)
    except NameError, TypeError:
        return {}
    fields = {name: _list_scalar_classes(hints[name]) for name in cls.__struct_fields__}
    return fields if all(fields.values()) else {}


def _is_customized(cls: Any) -> bool:
    config, names = cls.__struct_config__, cls.__struct_fields__
    return (
        any((config.array_like, config.omit_defaults, config.dict, config.tag_field is not None))
        or names != cls.__struct_encode_fields__
        or not are_ordinary_names(names)
        or cls.__getattribute__ is not object.__getattribute__
        or any(hasattr(cls, name) for name in _HOOKS)
        or {*names}
        != {n for n in dir(cls) if type(getattr_static(cls, n, None)) is MemberDescriptorType}
    )


def _list_scalar_classes(kind: Any) -> frozenset[type[Any]]:
    """Return the classes of a scalar type that may be optional; nothing for any other type."""
    kinds: tuple[Any, ...] = get_args(kind) if get_origin(kind) in (Union, UnionType) else (kind,)
    is_scalar = all(type(each) is type and each in SCALAR_CLASSES for each in kinds)
    return frozenset(kinds if is_scalar and len({*kinds} - {type(None)}) == 1 else ())


@lru_cache(CLASSES_CACHED_MAX)
def get_flat_struct_encoder(cls: Any, start: bytes = b"{") -> Callable[[Any], bytes | None] | None:
    """Return the encoder for instances of exactly ``cls``, or None unless it is a flat struct.

    The encoder returns None for a value that needs the general one. Tables pass `STORED_START`.
    """
    if not (fields := find_flat_struct_fields(cls)):
        return None
    return generate_encoder(fields, [f"value.{name}" for name in fields], start=start)


@lru_cache(CLASSES_CACHED_MAX)
def get_stored_struct_specializer(cls: Any) -> Callable[[Decoder], Decoder] | None:
    """Return a function that speeds up the decoder of a table, if ``cls`` is a flat struct."""
    if not (fields := find_flat_struct_fields(cls)):
        return None
    start = STORED_START + b'"'
    arguments = ", ".join(f"{name}=shape.f{n}" for n, name in enumerate(fields))
    return generate_decoder(
        define_shape(dict.fromkeys(fields, Any)),
        {"cls": cls, **{f"classes{n}": each for n, each in enumerate(fields.values())}},
        is_candidate=f"raw[:{len(start)}] == {start!r} and raw[-1:] == b'}}'",
        fits=" and ".join(f"type(shape.f{n}) in classes{n}" for n in range(len(fields))),
        create=f"return cls({arguments})",
    )
