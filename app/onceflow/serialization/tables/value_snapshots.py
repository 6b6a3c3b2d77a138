"""Takes snapshots of values, to find out later whether they were changed in place.

The table's codec is no use for this: a serializer may have side effects, or give other bytes each
time.
"""

from __future__ import annotations

from collections import defaultdict, deque
from enum import Enum
from typing import Any, Final

from faust import Record

from onceflow.serialization.libraries.instance_state import ATTRIBUTE
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)

SCALARS: Final[frozenset[Any]] = frozenset({int, float, bool, str, bytes, type(None)})


def take_snapshot(value: Any) -> object:
    """Return an object that equals a later snapshot of ``value`` unless the value has changed."""
    cls = value.__class__
    if cls in SCALARS or isinstance(value, Enum | type):
        return value
    if isinstance(value, dict):
        items = [(key, take_snapshot(each)) for key, each in value.items()]
        # Reading a missing key of a defaultdict adds it.
        return [each for each in items if each[1]] if isinstance(value, defaultdict) else items
    if isinstance(value, list | tuple | deque | bytearray):
        return [*value] if SCALARS.issuperset(map(type, value)) else [*map(take_snapshot, value)]
    if isinstance(value, set):
        return frozenset(value)
    if declares_fields(cls) or cls.__eq__ is object.__eq__:
        return _take_object_snapshot(value)
    return id(value) if cls.__hash__ is None else value  # An array has no usable ==.


def _take_object_snapshot(value: Any) -> object:
    accessor = get_instance_state_accessor(value.__class__)
    if isinstance(value, Record):  # Faust converts a field in place when it is first read.
        clone = object.__new__(value.__class__)
        vars(clone).update(vars(value), __evaluated_fields__={*value.__evaluated_fields__})
        value = clone
    state = accessor.get_state(value).items()
    # An undeclared private attribute is usually a cache.
    return [(name, take_snapshot(each)) for name, each in state if name[:2] != ATTRIBUTE + "_"]
