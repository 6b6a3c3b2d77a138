"""Numbers, texts and bytes of other classes than Python's own: enums, numpy's, subclasses.

A `numpy.float64` or a member of an enum is a number or a text, and counts as such wherever a value
is written: in JSON, in tables and in the columns of sinks.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

_OWN: Final = frozenset({type(None), bool, int, float, str, bytes, dict, list, tuple})
"""Classes of most values, which stay as they are."""

_PLAIN: Final[tuple[tuple[type[Any], Callable[[Any], Any]], ...]] = (
    (Enum, lambda member: plain_scalar(member.value)),
    (int, int.__int__),
    (float, float.__float__),
    (str, str.__str__),
    (bytes, bytes),
    (bytearray, bytes),
    (memoryview, bytes),
)

_NUMBERS: Final = frozenset("biuf")
"""numpy's letters for booleans, integers and floats; its times have others."""


def plain_scalar(value: Any) -> Any:
    """Return a number, a text or bytes as Python's own class; everything else as it is."""
    cls: type[Any] = value.__class__
    if cls in _OWN:
        return value
    plain = next((plain for kind, plain in _PLAIN if issubclass(cls, kind)), None)
    if plain is not None:
        return plain(value)
    if cls.__module__ == "numpy":
        is_number = value.shape == () and value.dtype.kind in _NUMBERS
        return value.item() if is_number else value
    return operator.index(value) if hasattr(value, "__index__") else value


def may_be_scalar(cls: type[Any]) -> bool:
    """Return whether `plain_scalar` may have something else for objects of a class."""
    is_number = cls.__module__ == "numpy" or hasattr(cls, "__index__")
    return cls not in _OWN and (is_number or issubclass(cls, tuple(kind for kind, _ in _PLAIN)))
