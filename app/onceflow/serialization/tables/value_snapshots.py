"""Takes snapshots of values, to find out later whether they were changed in place.

The table's codec is no use for this: a serializer may have side effects, or give other bytes each
time. Most snapshots are made by `marshal`, which is many times faster than a walk in Python.
"""

from __future__ import annotations

import marshal
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from functools import cached_property
from inspect import getattr_static
from itertools import chain
from operator import is_
from types import MemberDescriptorType, ModuleType
from typing import Any, Final
from uuid import UUID

from faust import Record

from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)
from onceflow.serialization.tables.scalar_serialization import get_zone_name
from onceflow.serialization.tables.unread_value import UnreadValue

SCALARS: Final[frozenset[Any]] = frozenset({int, float, bool, str, bytes, type(None)})

MARSHAL_VERSION: Final = 2
"""The last version without back references, in which equal values have equal bytes."""

_IMMUTABLE: Final = SCALARS | {Decimal, UUID, date, datetime, time, timedelta, frozenset}
_PLAIN: Final = frozenset({int, str, bytes, type(None), UUID, date, timedelta})
"""The classes whose instances are equal only if they are stored alike."""
_FORMS: Final[Mapping[type, Callable[[Any], object]]] = {
    float: float.hex,
    Decimal: str,
    **dict.fromkeys((datetime, time), lambda at: (at, at.utcoffset(), at.fold, get_zone_name(at))),
}
"""What tells equal values of one class apart, such as ``1.0`` and ``1.00``."""
_CONTAINERS: Final = (dict, list, tuple, set, deque, bytearray)
_EVALUATED: Final = "__evaluated_fields__"
"""The attribute in which a Faust model notes the fields that it has converted."""


class Mutability(Enum):
    """Where the objects of a class keep what can change."""

    NOWHERE = auto()
    ATTRIBUTES = auto()
    """In ``__dict__`` alone."""
    ELSEWHERE = auto()


class _MutabilityByClass(dict[type, Mutability]):
    def __missing__(self, cls: type) -> Mutability:
        found = Mutability.ELSEWHERE
        if cls in _IMMUTABLE or issubclass(cls, Enum | type | ModuleType):
            found = Mutability.NOWHERE
        elif declares_fields(cls) and cls.__dictoffset__ and not _has_other_state(cls):
            found = Mutability.ATTRIBUTES
        self[cls] = found
        return found


MUTABILITY: Final = _MutabilityByClass()


def _has_other_state(cls: Any) -> bool:
    """Return whether ``__dict__`` lacks some of an object's state, or has more than that."""
    members = [getattr_static(cls, name, None) for name in dir(cls) if not name.startswith("__")]
    return (
        issubclass(cls, _CONTAINERS)
        or any(isinstance(each, MemberDescriptorType | cached_property) for each in members)
        or get_instance_state_accessor(cls).has_extras
        or bool(getattr(cls, "__private_attributes__", None))
    )


def take_snapshot(value: Any) -> Any:
    """Return an object that equals a later snapshot of ``value`` only if the value is unchanged.

    It is the result of `marshal` for the value or its `Mutability.ATTRIBUTES`, if there is one.
    """
    has_attributes = MUTABILITY[value.__class__] is Mutability.ATTRIBUTES
    try:
        return marshal.dumps(value.__dict__ if has_attributes else value, MARSHAL_VERSION)
    except ValueError:
        return take_general_snapshot(value)


def take_general_snapshot(value: Any) -> Any:
    """Return the snapshot of a value that `marshal` rejects."""
    if value.__class__ is UnreadValue:
        return take_snapshot(value.added)  # Nothing else of it can change.
    if MUTABILITY[value.__class__] is Mutability.ATTRIBUTES:
        attributes: dict[str, Any] = value.__dict__.copy()
        attributes.pop(_EVALUATED, None)
        if _IMMUTABLE.issuperset(map(type, attributes.values())):
            return attributes
    try:
        return _describe(value)
    except RecursionError:
        return [value.__class__, RecursionError]  # No table can store it either.


def retake_general_snapshot(snapshot: Any, value: Any) -> Any:
    """Return an object that equals ``snapshot`` only if its value is unchanged.

    Attributes are compared by identity, since equal ones may differ in type or form.
    """
    if snapshot.__class__ is not dict:
        return take_general_snapshot(value)
    attributes: dict[str, Any] = value.__dict__.copy()
    attributes.pop(_EVALUATED, None)
    return attributes if all(map(is_, attributes.values(), snapshot.values())) else None


def is_flat_and_unchanged(snapshot: Any, value: Any) -> bool:
    """Return whether a value's `Mutability.ATTRIBUTES` are immutable, and as at ``snapshot``."""
    attributes: dict[str, Any] = value.__dict__.copy()
    attributes.pop(_EVALUATED, None)
    if snapshot.__class__ is dict:  # `retake_general_snapshot`, without its call
        return all(map(is_, attributes.values(), snapshot.values())) and attributes == snapshot
    if not _IMMUTABLE.issuperset(map(type, attributes.values())):
        return False
    try:  # `take_snapshot`, without its calls
        return marshal.dumps(value.__dict__, MARSHAL_VERSION) == snapshot
    except ValueError:
        return False


def is_unchanged(snapshot: Any, cls: type, value: Any) -> bool:
    """Return whether ``value`` has the state that an object of ``cls`` had at ``snapshot``."""
    if value.__class__ is not cls:
        return False
    if (now := take_snapshot(value)) == snapshot:
        return now.__class__ is not dict or all(_is_stored_alike(now[e], snapshot[e]) for e in now)
    if not issubclass(cls, Record):
        return False
    # Faust converts a field in place when it is first read.
    if isinstance(snapshot, bytes | dict):
        earlier = object.__new__(cls)
        attributes = marshal.loads(snapshot) if isinstance(snapshot, bytes) else snapshot  # noqa: S302
        vars(earlier).update({_EVALUATED: set[str]()} | attributes)
        snapshot = _describe(earlier)
    return _describe(value) == snapshot


def is_read_back_as(value: Any, fresh: Any) -> bool:
    """Return whether ``fresh`` is ``value`` without the classes that an untyped table drops."""
    return is_unchanged(take_snapshot(_drop_scalar_classes(value)), value.__class__, fresh)


def _drop_scalar_classes(value: Any) -> Any:
    if value.__class__ is dict:
        return {_drop_scalar_classes(k): _drop_scalar_classes(v) for k, v in value.items()}
    if value.__class__ is list:
        return [*map(_drop_scalar_classes, value)]
    if isinstance(value, Enum):
        return value.value
    return float(value) if isinstance(value, float) else value


def _describe(value: Any) -> object:
    """Return a copy of a value's state, made of lists and immutable objects.

    Equal values of other types or forms, such as 0 and False, have unequal copies.
    """
    cls = value.__class__
    if MUTABILITY[cls] is Mutability.NOWHERE:
        return value if cls in _PLAIN else (cls, _FORMS[cls](value) if cls in _FORMS else value)
    if isinstance(value, set):
        return [cls, frozenset(value)]
    if isinstance(value, _CONTAINERS):
        values = _describe_all([*value.values()]) if isinstance(value, dict) else None
        return [cls, _describe_all([*value]), values]
    with suppress(ValueError):
        return [cls, marshal.dumps(value, MARSHAL_VERSION)]  # It is a buffer, such as an array.
    if declares_fields(cls) or cls.__hash__ in (None, object.__hash__):
        return [cls, *_describe_attributes(value)]
    return _describe(float(value)) if isinstance(value, float) else value  # It is stored as one.


class _Immutables(list[Any]):
    """A description whose members are described only if they are not the same objects."""

    __slots__ = ()
    __hash__ = None

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _Immutables) or len(self) != len(other):
            return False
        return all(map(is_, self, other)) or all(map(_is_stored_alike, self, other))


def _is_stored_alike(one: object, other: object) -> bool:
    return one is other or _describe(one) == _describe(other)


def _describe_all(members: list[Any]) -> object:
    """Describe many objects, at the speed of C if they are immutable or of one class."""
    classes: set[Any] = {*map(type, members)}
    if classes <= _IMMUTABLE:
        return members if classes <= _PLAIN else _Immutables(members)
    cls = classes.pop()
    if not classes and MUTABILITY[cls] is Mutability.ATTRIBUTES and not issubclass(cls, Record):
        attributes: list[Any] = [*map(vars, members)]
        names = [*chain.from_iterable(attributes)]
        fields = get_instance_state_accessor(cls).fields
        if names == [*fields] * len(members):
            return cls, _describe_all([*chain.from_iterable(map(dict.values, attributes))])
    return [each if each.__class__ in _PLAIN else _describe(each) for each in members]


def _describe_attributes(value: Any) -> Iterator[tuple[str, object]]:
    accessor = get_instance_state_accessor(value.__class__)
    if isinstance(value, Record):  # Reading its fields would convert them.
        clone = object.__new__(value.__class__)
        vars(clone).update(vars(value) | {_EVALUATED: {*value.__evaluated_fields__}})
        try:
            state = accessor.get_state(clone)
        except Exception:  # noqa: BLE001 - a field that cannot be converted fails when it is read
            state = vars(value) | {_EVALUATED: None}
    else:
        state = accessor.get_state(value)
    return ((name, _describe(each)) for name, each in state.items())
