"""Converts enums, numpy scalars and similar values to built-in numbers, strings and bytes.

Instances of subclasses of the built-in types are converted too. A `numpy.float64` or an enum member
can therefore be written like any number or string: to JSON, to tables and to the columns of sinks.
`array_to_list` does the same for arrays in the rows of sinks.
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
_CONVERTED: Final[tuple[type[Any], ...]] = tuple(kind for kind, _ in _CONVERTERS)

_NUMPY_NUMBER_KINDS: Final = frozenset("biuf")
"""The ``dtype.kind`` codes of numpy's booleans, integers and floats.

The codes of ``datetime64`` and ``timedelta64`` are not included.
"""

_ARRAY_CLASSES: Final = frozenset(
    {("numpy", "ndarray"), ("pyarrow.lib", "Array"), ("pyarrow.lib", "ListScalar")}
)
"""The modules and names of the base classes of arrays, so that no library has to be imported."""


def to_builtin_scalar(value: Any) -> Any:
    """Convert a scalar, such as a numpy float or an enum member, to a built-in Python type.

    A value without a built-in equivalent is returned unchanged.
    """
    cls: type[Any] = value.__class__
    if cls in _BUILTIN_TYPES:
        return value
    if issubclass(cls, _CONVERTED):
        return next(plain for kind, plain in _CONVERTERS if issubclass(cls, kind))(value)
    if cls.__module__ == "numpy":
        is_number = value.shape == () and value.dtype.kind in _NUMPY_NUMBER_KINDS
        return value.item() if is_number else value
    return operator.index(value) if hasattr(cls, "__index__") else value


def is_array_class(cls: type[Any]) -> bool:
    """Return whether `array_to_list` might change an instance of the class ``cls``."""
    return any((each.__module__, each.__name__) in _ARRAY_CLASSES for each in cls.__mro__)


def array_to_list(value: Any) -> Any:
    """Convert a numpy array of numbers, or an Arrow array or list, to a list; keep other values."""
    if value.__class__ in _BUILTIN_TYPES or not is_array_class(value.__class__):
        return value
    if hasattr(value, "dtype"):
        return value.tolist() if value.dtype.kind in _NUMPY_NUMBER_KINDS else value
    return value.as_py() if hasattr(value, "as_py") else value.to_pylist()


def format_array_hint(value: Any) -> str:
    """Return the advice to append to a JSON encoder's error, or "" if the value is no array."""
    is_array = is_array_class(value.__class__) and hasattr(value, "tolist")
    return "; convert the array with .tolist()" if is_array else ""


def may_convert_to_builtin_scalar(cls: type[Any]) -> bool:
    """Return whether `to_builtin_scalar` might change an instance of the class ``cls``."""
    is_number = cls.__module__ == "numpy" or hasattr(cls, "__index__")
    return cls not in _BUILTIN_TYPES and (is_number or issubclass(cls, _CONVERTED))
