"""Takes type annotations apart, and resolves those of classes."""

from __future__ import annotations

import sys
import types
from collections.abc import Iterator, Mapping
from contextlib import suppress
from inspect import get_annotations
from typing import (
    Annotated,
    Any,
    Final,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

CLASSES_CACHED_MAX: Final = 1024
"""The maximum number of classes for which inspection results are cached.

The limit bounds memory use if a program creates classes at runtime.
"""


def get_origin_class(kind: Any) -> Any:
    """Return the class of an annotation without its arguments: ``list`` for ``list[int]``."""
    return get_origin(kind) or kind


def is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, types.UnionType)


def unwrap_type(kind: Any) -> Any:
    """Return the underlying type of a wrapped annotation, such as ``int`` for ``Final[int]``.

    ``Annotated`` is not unwrapped. A type variable gives its bound, or ``Any``.
    """
    if isinstance(kind, TypeVar):
        return Any if kind.__bound__ is None else unwrap_type(kind.__bound__)
    if get_origin(kind) in (Final, Required, NotRequired):
        return unwrap_type(get_args(kind)[0])
    if get_origin(kind) is Annotated:
        return kind
    if hasattr(kind, "__supertype__"):
        return unwrap_type(kind.__supertype__)
    alias = get_origin_class(kind)
    if type(alias).__name__ == "TypeAliasType":
        type_args = dict(zip(alias.__type_params__, get_args(kind), strict=False))
        return unwrap_type(_substitute_type_vars(alias.__value__, type_args))
    return type(None) if kind is None else kind


def get_union_alternatives(kind: Any) -> list[Any]:
    """Return the members of a union type: ``[int, str]`` for ``int | str``.

    Any other type gives a list with one element. ``Annotated`` metadata is removed.
    """
    kind = unwrap_type(kind)
    if get_origin(kind) is Annotated:
        return get_union_alternatives(get_args(kind)[0])
    if is_union(kind):
        return [each for member in get_args(kind) for each in get_union_alternatives(member)]
    return [kind]


def resolve_annotations(kind: Any) -> dict[str, Any]:
    """Return the type hints of a class, with type variables replaced by actual types.

    For example, the field ``item: T`` of ``Box[int]`` gets the type ``int``.
    """
    cls = get_origin_class(kind)
    hints = get_type_hints(cls, include_extras=True)
    for owner, type_args in _iter_type_arguments(kind, {}):
        for name in get_annotations(owner):
            if owner is next(each for each in cls.__mro__ if name in get_annotations(each)):
                hints[name] = _substitute_type_vars(hints[name], type_args)
    return hints


def _iter_type_arguments(
    kind: Any, outer: Mapping[Any, Any]
) -> Iterator[tuple[Any, dict[Any, Any]]]:
    """Yield (class, type arguments) for a generic class and each of its generic bases.

    For example, ``Box[int]`` yields ``(Box, {T: int})``. If ``kind`` itself contains type
    variables, ``outer`` gives their types: ``Box[U]`` with ``{U: int}`` yields the same pair.
    """
    cls = get_origin_class(kind)
    if not isinstance(cls, type):
        return
    arguments = [_substitute_type_vars(each, outer) for each in get_args(kind)]
    type_args = dict(zip(vars(cls).get("__parameters__", ()), arguments, strict=False))
    if type_args:
        yield cls, type_args
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        yield from _iter_type_arguments(base, type_args)


def _substitute_type_vars(kind: Any, type_args: Mapping[Any, Any]) -> Any:
    if isinstance(kind, TypeVar):
        return type_args.get(kind, kind)
    if get_origin(kind) is None or not hasattr(kind, "__parameters__") or not kind.__parameters__:
        return kind
    return kind[tuple(type_args.get(each, each) for each in kind.__parameters__)]


def resolve_annotations_leniently(cls: Any) -> dict[str, Any]:
    """Return the annotations of a class; unresolvable ones are returned as strings."""
    found: dict[str, Any] = {}
    for base in cls.__mro__[::-1]:
        module = sys.modules.get(base.__module__)
        names = {base.__name__: base}
        inner = {name: each for name, each in base.__dict__.items() if isinstance(each, type)}
        scope = inner | (vars(module) if module else {}) | names
        for name, annotation in _get_own_annotations(base).items():
            holder = type("Holder", (), {"__annotations__": {name: annotation}})
            found[name] = str(annotation)
            with suppress(NameError, TypeError, AttributeError, SyntaxError):
                found |= get_type_hints(holder, scope, scope)
    return found


def _get_own_annotations(cls: Any) -> dict[str, Any]:
    is_library = cls.__module__.partition(".")[0] in ("builtins", "pydantic", "faust", "typing")
    try:
        return {} if is_library else cls.__annotations__
    except AttributeError, NameError:
        return {}
