"""Inspection of annotations and of classes with fields.

These are pydantic models and dataclasses, msgspec structs, attrs classes, dataclasses, typed
mappings and named tuples. They are recognized by their attributes, so that neither pydantic nor
attrs is imported for a program that does not use them.
"""

from __future__ import annotations

import dataclasses
import types
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from inspect import get_annotations
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import msgspec

CLASSES_CACHED_MAX: Final = 1024
"""Classes whose description is kept. It bounds memory if a program creates classes as it runs."""

_PYDANTIC_MODULES: Final = ("pydantic", "annotated_types")


class Field(NamedTuple):
    """A field of a class that pydantic does not own.

    Fields:
        attribute: its name in objects.
        name: its name in the data.
        argument: its name in the constructor; None if the constructor does not take it.
        annotation: its type, with the arguments of a generic class filled in.
        is_required: whether the data must have it.
        has_converter: whether attrs passes the argument through a function.
    """

    attribute: str
    name: str
    argument: str | None
    annotation: Any
    is_required: bool
    has_converter: bool = False


def class_of(kind: Any) -> Any:
    """Return the class of an annotation without its arguments: ``list`` for ``list[int]``."""
    return get_origin(kind) or kind


def has_fields(kind: Any) -> bool:
    """Return whether a type is a class whose objects have named fields of their own."""
    if not isinstance(kind, type):
        return False
    cls: Any = kind
    return (
        is_pydantic_model(cls)
        or issubclass(cls, msgspec.Struct)
        or dataclasses.is_dataclass(cls)
        or is_attrs(cls)
        or is_named_tuple(cls)
        or is_pydantic_v1(cls)
    )


def is_pydantic_model(cls: Any) -> bool:
    return hasattr(cls, "model_validate_json") and hasattr(cls, "model_dump")


def is_pydantic_v1(cls: Any) -> bool:
    return hasattr(cls, "__json_encoder__") and hasattr(cls, "parse_obj")


def is_attrs(cls: Any) -> bool:
    return hasattr(cls, "__attrs_attrs__")


def is_named_tuple(cls: Any) -> bool:
    return isinstance(cls, type) and hasattr(cls, "_fields") and tuple in cls.__mro__


def is_typed_dict(cls: Any) -> bool:
    return isinstance(cls, type) and hasattr(cls, "__required_keys__")


def is_faust_model(cls: Any) -> bool:
    return isinstance(cls, type) and hasattr(cls, "from_data")


@lru_cache(CLASSES_CACHED_MAX)
def is_pydantic_class(cls: Any) -> bool:
    """Return whether pydantic reads and writes the objects of a class.

    A standard dataclass belongs to pydantic if it has a configuration, or pydantic's ``Field`` as
    a default or with an alias, which no other library would apply.
    """
    marks = ("__get_pydantic_core_schema__", "__pydantic_validator__", "__pydantic_config__")
    if any(hasattr(cls, mark) for mark in marks):
        return True
    if not dataclasses.is_dataclass(cls):
        return False
    try:
        hints = get_type_hints(cls, include_extras=True)
    except (NameError, TypeError):
        hints = {}  # Objects of a class are written even if its annotations cannot be resolved.
    return any(
        _is_field_info(field.default) or _has_alias(hints.get(field.name))
        for field in dataclasses.fields(cls)
    )


def _is_field_info(value: Any) -> bool:
    return hasattr(value, "validation_alias") and hasattr(value, "serialization_alias")


def _has_alias(kind: Any) -> bool:
    notes = get_args(kind)[1:] if get_origin(kind) is Annotated else ()
    infos = filter(_is_field_info, notes)
    return any(each.validation_alias or each.serialization_alias for each in infos)


def is_pydantic_type(kind: Any) -> bool:
    """Return whether an annotation is a class of pydantic, or has pydantic's metadata."""
    if get_origin(kind) is Annotated:
        return any(
            type(note).__module__.startswith(_PYDANTIC_MODULES)
            or hasattr(note, "__get_pydantic_core_schema__")
            for note in get_args(kind)[1:]
        )
    cls = class_of(kind)
    return isinstance(cls, type) and is_pydantic_class(cls)


def is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, types.UnionType)


def unwrapped(kind: Any) -> Any:
    """Return the type that a NewType, an alias, a type variable or a qualifier stands for."""
    if isinstance(kind, TypeVar):
        return Any if kind.__bound__ is None else unwrapped(kind.__bound__)
    if get_origin(kind) in (Final, Required, NotRequired):
        return unwrapped(get_args(kind)[0])
    if get_origin(kind) is Annotated:
        return kind
    if hasattr(kind, "__supertype__"):
        return unwrapped(kind.__supertype__)
    alias = class_of(kind)
    if type(alias).__name__ == "TypeAliasType":
        given = dict(zip(alias.__type_params__, get_args(kind), strict=False))
        return unwrapped(_filled_in(alias.__value__, given))
    return type(None) if kind is None else kind


def alternatives_of(kind: Any) -> list[Any]:
    """Return the types that a value of an annotation can have, without their metadata."""
    kind = unwrapped(kind)
    if get_origin(kind) is Annotated:
        return alternatives_of(get_args(kind)[0])
    if is_union(kind):
        return [each for member in get_args(kind) for each in alternatives_of(member)]
    return [kind]


def fields_of(kind: Any) -> list[Field]:
    """Return the fields of a dataclass, attrs class, struct, named tuple or typed mapping.

    Raises:
        NameError: an annotation names something that is not defined.
    """
    cls = class_of(kind)
    hints = annotations_of(kind)
    if is_typed_dict(cls):
        needed = cls.__required_keys__
        return [
            Field(name, name, name, hint, name in needed and get_origin(hint) is not NotRequired)
            for name, hint in hints.items()
        ]
    if is_named_tuple(cls):
        return [
            Field(name, name, name, hints.get(name, Any), name not in cls._field_defaults)
            for name in cls._fields
        ]
    if issubclass(cls, msgspec.Struct):
        return [
            Field(each.name, each.encode_name, each.name, hints[each.name], each.required)
            for each in msgspec.structs.fields(cls)
        ]
    if is_attrs(cls):
        return [_attrs_field(each, hints) for each in cls.__attrs_attrs__]
    return [_dataclass_field(each, hints) for each in dataclasses.fields(cls)]


def _attrs_field(field: Any, hints: Mapping[str, Any]) -> Field:
    is_required = field.init and repr(field.default) == "NOTHING"
    annotation = hints.get(field.name, field.type or Any)
    argument = field.alias if field.init else None
    has_converter = field.converter is not None
    return Field(field.name, field.name, argument, annotation, is_required, has_converter)


def _dataclass_field(field: dataclasses.Field[Any], hints: Mapping[str, Any]) -> Field:
    is_required = field.init and field.default is field.default_factory is dataclasses.MISSING
    argument = field.name if field.init else None
    return Field(field.name, field.name, argument, hints[field.name], is_required)


def annotations_of(kind: Any) -> dict[str, Any]:
    """Return the annotations of a class, with the arguments of generic classes filled in."""
    cls = class_of(kind)
    hints = get_type_hints(cls, include_extras=True)
    for owner, given in _type_arguments(kind, {}):
        for name in get_annotations(owner):
            if owner is next(each for each in cls.__mro__ if name in get_annotations(each)):
                hints[name] = _filled_in(hints[name], given)
    return hints


def _type_arguments(kind: Any, outer: Mapping[Any, Any]) -> Iterator[tuple[Any, dict[Any, Any]]]:
    """Yield a class and its generic bases, each with the values of its type variables."""
    cls = class_of(kind)
    if not isinstance(cls, type):
        return
    arguments = [_filled_in(each, outer) for each in get_args(kind)]
    given = dict(zip(vars(cls).get("__parameters__", ()), arguments, strict=False))
    if given:
        yield cls, given
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        yield from _type_arguments(base, given)


def _filled_in(kind: Any, given: Mapping[Any, Any]) -> Any:
    if isinstance(kind, TypeVar):
        return given.get(kind, kind)
    if get_origin(kind) is None or not hasattr(kind, "__parameters__") or not kind.__parameters__:
        return kind
    return kind[tuple(given.get(each, each) for each in kind.__parameters__)]


def types_in(kind: Any, is_opaque: Callable[[Any], bool]) -> list[Any]:
    """Return an annotation and all annotations inside it, except inside the opaque ones."""
    found: list[Any] = []
    left = [kind]
    while left:
        each = unwrapped(left.pop())
        if each not in found:
            found.append(each)
            left += () if is_opaque(each) else _parts_of(each)
    return found


def _parts_of(kind: Any) -> list[Any]:
    cls = class_of(kind)
    if cls is Annotated:
        return [get_args(kind)[0]]
    if is_pydantic_model(cls):
        return [field.annotation for field in cls.model_fields.values()]
    if is_pydantic_v1(cls):
        return [field.outer_type_ for field in cls.__fields__.values()]
    if is_faust_model(cls):
        descriptors: dict[str, Any] = cls._options.descriptors or {}  # none if it is abstract
        return [field.type for field in descriptors.values()]
    if has_fields(cls) or is_typed_dict(cls):
        return [field.annotation for field in fields_of(kind)]
    return [] if cls is Literal else [each for each in get_args(kind) if each is not ...]


def attributes_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of an object by their attribute names; None if it has no fields."""
    names = _attribute_names(value.__class__)
    if names is None:
        return dict(value) if is_pydantic_v1(value.__class__) else None
    found = {name: getattr(value, name) for name in names if hasattr(value, name)}
    has_extras = hasattr(value, "__pydantic_extra__") and value.__pydantic_extra__
    return found | value.__pydantic_extra__ if has_extras else found


@lru_cache(CLASSES_CACHED_MAX)
def _attribute_names(cls: Any) -> tuple[str, ...] | None:
    if is_pydantic_model(cls):
        return tuple(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    return tuple(field.name for field in cls.__attrs_attrs__) if is_attrs(cls) else None
