"""Converts enums, numpy scalars and subclasses to built-in numbers, strings and bytes.

A `numpy.float64` or an enum member counts as a number or a string wherever a value is written: in
JSON, in tables and in the columns of sinks.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

_BUILTIN_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes, dict, list, tuple})
"""The built-in types, whose values need no conversion."""

_CONVERTERS: Final[tuple[tuple[type[Any], Callable[[Any], Any]], ...]] = (
    (Enum, lambda member: to_builtin_scalar(member.value)),
    (int, int.__int__),
    (float, float.__float__),
    (str, str.__str__),
    (bytes, bytes),
    (bytearray, bytes),
    (memoryview, bytes),
)

_NUMPY_NUMBER_KINDS: Final = frozenset("biuf")
"""numpy's dtype kinds for booleans, integers and floats, but not for times."""


def to_builtin_scalar(value: Any) -> Any:
    """Convert a number, string or bytes to its built-in type; return other values unchanged."""
    cls: type[Any] = value.__class__
    if cls in _BUILTIN_TYPES:
        return value
    plain = next((plain for kind, plain in _CONVERTERS if issubclass(cls, kind)), None)
    if plain is not None:
        return plain(value)
    if cls.__module__ == "numpy":
        is_number = value.shape == () and value.dtype.kind in _NUMPY_NUMBER_KINDS
        return value.item() if is_number else value
    return operator.index(value) if hasattr(value, "__index__") else value


def may_convert_to_builtin_scalar(cls: type[Any]) -> bool:
    """Return whether `to_builtin_scalar` may convert objects of a class."""
    is_number = cls.__module__ == "numpy" or hasattr(cls, "__index__")
    return cls not in _BUILTIN_TYPES and (
        is_number or issubclass(cls, tuple(kind for kind, _ in _CONVERTERS))
    )
