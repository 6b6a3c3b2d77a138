"""Which keys are the same key, whatever their JSON is.

Kafka and the state stores compare bytes, and Python compares values. The two differ in both ways:

- Equal keys have several spellings: ``1.5`` and ``1.50``, one instant in two time zones, the
  members of a set in any order. `canonical` gives them one, and `stores.equal_key_lookup` finds the
  one under which an entry is stored.
- JSON leaves out a part of some keys, so that different keys have one spelling. `check_whole`
  rejects those.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from functools import cache
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

import msgspec
from faust.types import ModelT

from onceflow.columns.json_parsing import read_json
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.columns.type_inspection import attributes_of, has_fields
from onceflow.engine.serde.json_codec import json_of, model_options, name_of, write_json
from onceflow.engine.serde.typed_json import read_value, write_value
from onceflow.errors import SerializationError

_ATOMS: Final = frozenset(
    {str, int, bytes, float, bool, type(None), Decimal, UUID, date, datetime, time, timedelta}
)
"""Classes of keys without parts."""

DIGITS_MAX: Final = 40
"""Digits before or behind the point of decimals whose spellings are known; SQL has 38 in all."""


def key_json(key: Any) -> bytes:
    """Return the JSON of a key. It must never change: it chooses partitions and finds entries."""
    text = json_of(key)
    if b"null" not in text:
        return text
    exact = write_json(key)
    return exact if b"NaN" in exact or b"Infinity" in exact else text


class _Fields(NamedTuple):
    """How the fields of a class take part in its equality and in its JSON.

    Fields:
        ignored: those that equality ignores.
        hidden: those that equality compares and JSON leaves out, with their defaults.
        has_serializers: whether the class has functions that write its fields.
    """

    ignored: frozenset[str] = frozenset()
    hidden: Mapping[str, Any] = {}
    has_serializers: bool = False


@cache
def _fields_of(cls: Any) -> _Fields | None:
    """Describe a class that compares its objects by their fields; None for other classes."""
    if issubclass(cls, ModelT):
        options = model_options(cls)
        excluded = [name for name, field in options.descriptors.items() if field.exclude]
        return _Fields(hidden={name: options.defaults.get(name) for name in excluded})
    if not has_fields(cls) or hasattr(cls, "__json__") or cls.__eq__ is object.__eq__:
        return None
    if hasattr(cls, "model_validate_json"):
        return _pydantic_fields(cls) if cls.__eq__.__module__.startswith("pydantic.") else None
    if dataclasses.is_dataclass(cls):
        fields = dataclasses.fields(cls)
        hidden = [each for each in fields if each.compare and each.name.startswith("_")]
        return _Fields(
            frozenset(each.name for each in fields if not each.compare),
            {each.name: _default_of(each) for each in hidden},
        )
    if hasattr(cls, "__attrs_attrs__"):
        return _Fields(frozenset(each.name for each in cls.__attrs_attrs__ if not each.eq))
    return _Fields() if issubclass(cls, msgspec.Struct) else None


def _default_of(field: dataclasses.Field[Any]) -> Any:
    factory = field.default_factory
    return field.default if factory is dataclasses.MISSING else factory()


def _pydantic_fields(cls: Any) -> _Fields:
    hidden = {name: field.default for name, field in cls.model_fields.items() if field.exclude}
    hidden |= {name: field.get_default() for name, field in cls.__private_attributes__.items()}
    decorators = cls.__pydantic_decorators__
    annotations = [each for field in cls.model_fields.values() for each in field.metadata]
    has_serializers = bool(decorators.field_serializers or decorators.model_serializers) or any(
        hasattr(each, "when_used") for each in annotations
    )
    return _Fields(hidden=hidden, has_serializers=has_serializers)


def _members(key: Any) -> dict[str, Any]:
    if isinstance(key, ModelT):
        return {name: getattr(key, name) for name in model_options(key).fields}
    return attributes_of(key) or {}


def check_whole(key: Any) -> None:
    """Check that the JSON of a key has everything that tells it from other keys of its class.

    Raises:
        SerializationError: it has not.
    """
    cls = key.__class__
    if cls in _ATOMS or (cls is tuple and _ATOMS.issuperset(map(type, key))):
        return
    parts: Iterable[Any] = ()
    if isinstance(key, tuple | list | set | frozenset):
        parts = cast("Iterable[Any]", key)
    elif isinstance(key, dict):
        parts = cast("dict[Any, Any]", key).values()
    elif (fields := _fields_of(cls)) is not None:
        parts = _checked_members(key, fields)
    elif hasattr(key, "get_secret_value"):
        raise SerializationError(
            f"A key contains a {cls.__name__}, which is written as asterisks, so all such keys "
            "would be the same key. Nothing was written. Use a hash of the secret in the key."
        )
    for part in parts:
        if part.__class__ not in _ATOMS:
            check_whole(part)


def _checked_members(key: Any, fields: _Fields) -> list[Any]:
    """Check that JSON omits no field of a model; return the values that equality compares."""
    members = _members(key)
    if hasattr(key, "model_validate_json") and any(map(_is_derived, members.values())):
        fields = fields._replace(has_serializers=True)
    if fields.hidden or fields.has_serializers:
        _check_fields(key, fields)
    return [part for name, part in members.items() if name not in fields.ignored]


def _is_derived(part: Any) -> bool:
    """Return whether a part is of a derived model, which pydantic may write as its base class."""
    bases: tuple[Any, ...] = part.__class__.__bases__
    return any(hasattr(base, "model_validate_json") and base.model_fields for base in bases)


def _check_fields(key: Any, fields: _Fields) -> None:
    lost = [
        name
        for name, default in fields.hidden.items()
        if hasattr(key, name) and getattr(key, name) != default
    ]
    if hasattr(key, "model_validate_json") and (lost or fields.has_serializers):
        try:
            if key.model_validate_json(key_json(key)) == key:
                return  # The class derives what it does not write.
        except ValueError:
            pass  # Aliases may keep a class from reading its own JSON.
        else:
            lost = lost or ["what its serializers drop"]
    if lost:
        raise SerializationError(
            f"The JSON of a key of type {type(key).__name__} leaves out {', '.join(lost)}, so "
            "different keys would be the same key. Nothing was written. Use a tuple of the fields "
            "as the key. If the omitted part does not identify the key, exclude it from equality "
            "(compare=False, or __eq__), which keeps the stored entries."
        )


class Variety(IntEnum):
    """How many spellings the keys have that are equal to a key."""

    ONE = 0
    INTEGERS = 1
    """One, unless the key's integers were also given as floats, booleans or decimals."""
    MANY = 2


_VARIETIES: Final[Mapping[type[Any], Variety]] = {
    **dict.fromkeys((str, bytes, UUID), Variety.ONE),
    **dict.fromkeys((bool, float), Variety.MANY),
    int: Variety.INTEGERS,
}


def variety_of(key: Any) -> Variety:
    """Return how many spellings a key has."""
    known = _VARIETIES.get(key.__class__)
    if known is not None:
        return known
    if isinstance(key, tuple | list):
        return max(map(variety_of, cast("Iterable[Any]", key)), default=Variety.ONE)
    is_aware = isinstance(key, datetime) and key.utcoffset() is not None
    if is_aware or isinstance(key, Decimal | dict | set | frozenset):
        return Variety.MANY
    fields = _fields_of(key.__class__)
    if fields is None:
        return _VARIETIES.get(plain_scalar(key).__class__, Variety.ONE)
    return Variety.MANY if fields.ignored else variety_of([*_members(key).values()])


def classes_of(key: Any) -> Any:
    """Return the class of a key; for a key with parts, a tuple that has theirs as well."""
    cls = key.__class__
    if cls in _ATOMS:
        return cls
    if isinstance(key, tuple | list):
        parts = cast("Iterable[Any]", key)
        classes = (*map(type, parts),)
        return classes if _ATOMS.issuperset(classes) else (*map(classes_of, parts),)
    fields = _fields_of(cls)
    if fields is None:
        return plain_scalar(key).__class__ if isinstance(key, str | int | float) else cls
    compared = (part for name, part in _members(key).items() if name not in fields.ignored)
    return (cls, *map(classes_of, compared))


def is_nominal(classes: Any) -> bool:
    """Return whether the `classes_of` a key have an enum or a model, which JSON does not name."""
    if isinstance(classes, tuple):
        return any(map(is_nominal, cast("tuple[Any, ...]", classes)))
    is_plain = issubclass(classes, str | int | tuple)
    return not is_plain and (issubclass(classes, Enum) or has_fields(classes))


def is_compared_by_fields(key: Any) -> bool:
    """Return whether a key is a model, other than Faust's, that equals one with the same fields."""
    return not isinstance(key, ModelT) and _fields_of(key.__class__) is not None


IGNORED: Final[Any] = object()
"""Stands for a field that the equality of its class ignores."""


class Members(NamedTuple):
    """An object whose JSON has its members in a fixed order."""

    named: Mapping[str, Any]


class Unordered(NamedTuple):
    """The members of a set."""

    parts: list[Any]


class Json(NamedTuple):
    """A part of a key that has one spelling."""

    text: bytes


def structure_of(key: Any) -> Any:
    """Return a key as its JSON shows it: `Members`, `Unordered`, `Json`, dict, list or scalar."""
    if key is IGNORED or isinstance(key, Members | Unordered | Json | dict):
        return key
    if isinstance(key, tuple | list | set | frozenset):
        parts = [*cast("Iterable[Any]", key)]
        return parts if isinstance(key, tuple | list) else Unordered(parts)
    atom = key if isinstance(key, Enum) and not isinstance(key, int) else plain_scalar(key)
    if atom.__class__ in _ATOMS and atom.__class__ is not bytes:
        return atom
    text = key_json(key)
    is_model = _fields_of(key.__class__) is not None
    return structure_of(_shown_as(key, read_json(text))) if is_model else Json(text)


def as_written(key: Any) -> Any:
    """Return a whole key for `structure_of`. Faust's models have objects in their external form."""
    return _shown_as(key, read_json(write_json(key))) if isinstance(key, ModelT) else key


def _shown_as(key: Any, shown: Any) -> Any:
    """Return the structure of a part of a key, which the part's owner writes as ``shown``."""
    fields, text = _fields_of(key.__class__), key_json(shown)
    if fields is None:
        is_own = _is_written(key) and key_json(key) == text
        if not is_own and isinstance(key, tuple | list) and isinstance(shown, list):
            items, written = cast("list[Any]", key), cast("list[Any]", shown)
            return [*map(_shown_as, items, written)] if len(items) == len(written) else Json(text)
        return key if is_own and _has_spellings(key) else Json(text)
    members = {name: part for name, part in _members(key).items() if name not in fields.hidden}
    if [*members] == ["root"] and not (isinstance(shown, dict) and "root" in shown):
        return _shown_as(members["root"], shown)  # pydantic's RootModel
    if not isinstance(shown, dict):  # msgspec's array_like; a tag comes first
        parts = cast("list[Any]", shown) if isinstance(shown, list) else []
        tagged = [None] * (len(parts) - len(members)) + [*members.values()]
        return [*map(_shown_as, tagged, parts)] or Json(text)
    named: dict[str, Any] = {}
    for name, part in cast("dict[str, Any]", shown).items():
        # A field may have an alias, and its library may write it in a way of its own.
        names = [name] if name in members else [each for each in members if each not in shown]
        found = (
            IGNORED if name in fields.ignored else _shown_as(members[each], part) for each in names
        )
        named[name] = next((at for at in found if not isinstance(at, Json)), Json(key_json(part)))
    return Members(named)


def _has_spellings(key: Any) -> bool:
    return variety_of(key) is not Variety.ONE


def _is_written(part: Any) -> bool:
    try:
        key_json(part)
    except TypeError:
        return False
    return True


def canonical(key: Any) -> bytes:
    """Return JSON that is the same for all equal keys."""
    key = structure_of(key)
    if isinstance(key, Json):
        return key.text
    if isinstance(key, Members | dict):
        named = key.named if isinstance(key, Members) else cast("dict[Any, Any]", key)
        members = [
            b"%b:%b" % (key_json(name_of(name)), canonical(part))
            for name, part in named.items()
            if part is not IGNORED
        ]
        return b"{%b}" % b",".join(members if isinstance(key, Members) else sorted(members))
    if isinstance(key, Unordered):
        return b"[%b]" % b",".join(sorted(map(canonical, key.parts)))
    if isinstance(key, list):
        return b"[%b]" % b",".join(map(canonical, cast("list[Any]", key)))
    if isinstance(key, datetime) and key.utcoffset() is not None:
        return key_json(key.astimezone(UTC))
    return _canonical_number(cast("float | Decimal", key)) if is_number(key) else key_json(key)


def is_number(key: Any) -> bool:
    """Return whether a key is a finite number whose spellings are known."""
    if isinstance(key, Decimal):
        return key.is_finite() and abs(key.adjusted()) < DIGITS_MAX
    return isinstance(key, int) or (isinstance(key, float) and math.isfinite(key))


def _canonical_number(number: float | Decimal) -> bytes:
    if number == int(number):
        return b"%d" % int(number)
    if Decimal(float(number)) == Decimal(number):
        return key_json(float(number))
    return f"{number:f}".rstrip("0").encode()


def pack_key(key: Any) -> bytes:
    """Return the `structure_of` a key as a row, from which another process can search for it."""
    return write_value(_packed(as_written(key)))[0]


def _packed(key: Any) -> list[Any]:
    key = structure_of(key)
    if isinstance(key, Members | dict):
        named = key.named if isinstance(key, Members) else cast("dict[Any, Any]", key)
        parts = {name_of(name): _packed(part) for name, part in named.items()}
        return ["members" if isinstance(key, Members) else "dict", parts]
    if isinstance(key, Unordered):
        return ["set", [*map(_packed, key.parts)]]
    if isinstance(key, list):
        return ["list", [*map(_packed, cast("list[Any]", key))]]
    if isinstance(key, Json):
        return ["json", key.text.hex()]
    return ["ignored", None] if key is IGNORED else ["value", key]


def unpack_key(row: bytes) -> Any:
    """Return a stand-in with the spellings of the key that `pack_key` was given."""
    return _unpacked(*read_value(row))


def _unpacked(kind: str, content: Any) -> Any:
    if kind in {"members", "dict"}:
        named = {name: _unpacked(*part) for name, part in content.items()}
        return Members(named) if kind == "members" else named
    if kind in {"list", "set"}:
        parts = [_unpacked(*part) for part in content]
        return parts if kind == "list" else Unordered(parts)
    if kind == "json":
        return Json(bytes.fromhex(content))
    return IGNORED if kind == "ignored" else content
