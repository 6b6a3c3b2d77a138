"""Lets programs read the objects in a table as dicts, and the dicts as objects.

Stock Faust returns an entry whose `value_type` is a dataclass or a pydantic model as a dict once it
has restored the table, so its programs write ``row["cents"]`` and ``Sum(**row)``. Here the entry is
an instance of the class. The class receives the few methods that such code needs, unless it has
them. A subclass or a proxy would fail ``type(row) is Sum`` and the equality of several libraries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from onceflow.engine.serde.class_layouts import ATTRIBUTE, EXTRA, layout_of


class Members(dict[str, Any]):
    """A dict that is stored in place of a class that it does not fit. Its keys are attributes."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        if name in self:
            return self[name]
        message = f"the stored entry does not fit its declared class, and has no field {name!r}"
        raise AttributeError(message)

    def __setattr__(self, name: str, value: Any) -> None:
        self[name] = value


class _Method:
    """A method that only instances see, so that it never becomes the default of a field.

    It is hidden in a class with one of the ``rivals``, whose behaviour it would change.
    """

    def __init__(self, name: str, function: Callable[..., Any], *rivals: str) -> None:
        self._name = name
        self._function = function
        self._rivals = rivals

    def __get__(self, row: Any, owner: Any = None) -> Any:
        if row is None or self._name in _state(row) or _defines(row, *self._rivals):
            raise AttributeError(self._name)
        return self._function.__get__(row)


def _defines(row: Any, *names: str) -> bool:
    """Return whether an object's class has one of these methods, other than from pydantic."""
    owners = (cls for cls in row.__class__.__mro__ if not cls.__module__.startswith("pydantic."))
    return any(vars(cls).get(name) is not None for cls in owners for name in names)


def _state(row: Any) -> dict[str, Any]:
    state = layout_of(type(row)).state_of(row)
    return {name.lstrip(ATTRIBUTE + EXTRA): each for name, each in state.items()}


def _attribute(row: Any, key: Any) -> Any:
    """Return the name of the attribute that a key means; the key may be an alias."""
    fields = layout_of(type(row)).fields
    return next((name for name in fields if key not in fields and key in fields[name].aliases), key)


def _keys(row: Any) -> list[str]:
    layout = layout_of(type(row))
    names = (name.lstrip(EXTRA) for name in layout.state_of(row))
    return [name for name in names if not name.startswith((ATTRIBUTE, "_"))]


def _get_item(row: Any, key: Any) -> Any:
    return _state(row)[_attribute(row, key)]


def _set_item(row: Any, key: Any, value: Any) -> None:
    setattr(row, _attribute(row, key), value)


def _contains(row: Any, key: Any) -> bool:
    if _defines(row, "__iter__"):
        return key in iter(row)
    return _attribute(row, key) in _state(row)


def _get(row: Any, key: Any, default: Any = None) -> Any:
    return _state(row).get(_attribute(row, key), default)


def _pairs(row: Any) -> list[tuple[str, Any]]:
    state = _state(row)
    return [(name, state[name]) for name in _keys(row)]


def allow_subscripts(cls: Any) -> None:
    """Give a class the methods of a dict for reading and setting fields, unless it has its own."""
    if hasattr(cls, "__getitem__"):
        return
    methods: dict[str, Any] = {
        "__getitem__": _get_item,
        "__setitem__": _set_item,
        "__contains__": _contains,
        # Python would otherwise iterate by calling `__getitem__` with 0, 1, 2 and so on.
        "__iter__": None,
        "keys": _Method("keys", _keys, "__getattr__", "__iter__"),
        "get": _Method("get", _get, "__getattr__"),
        "items": _Method("items", _pairs, "__getattr__"),
    }
    taken = {name for base in cls.__mro__ for name in vars(base)} | layout_of(cls).fields.keys()
    for name in methods.keys() - taken:
        setattr(cls, name, methods[name])
