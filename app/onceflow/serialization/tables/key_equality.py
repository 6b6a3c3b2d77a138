"""Reconciles Python's equality of keys with the equality of their JSON bytes.

Kafka and the state stores compare bytes, but Python compares values. The two can disagree in either
direction:

- Equal keys may have different JSON. Examples are ``1.5`` and ``1.50``, one instant in two time
  zones, and a set in different orders. `encode_canonical_key` gives equal keys the same JSON, and
  `stores.equal_key_lookup` finds the encoding under which an entry is stored.
- Different keys may have the same JSON, because the JSON omits a part of the key.
  `encode_full_key_json` adds the private fields of attrs classes, and `check_key_lossless` rejects
  the other such keys.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy
from dataclasses import is_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from functools import cache, lru_cache
from itertools import repeat
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from faust.types import ModelT

from onceflow.errors import ConfigError, SerializationError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import CLASSES_CACHED_MAX
from onceflow.serialization.models.model_decoding import ModelDataOrigin, ModelReader
from onceflow.serialization.models.type_inspection import get_field_values, has_fields
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    encode_typed_value,
)
from onceflow.serialization.topics.json_codec import (
    format_json_key,
    get_faust_model_options,
    write_json,
    write_table_json,
)

_ATOMS: Final = frozenset(
    {str, int, bytes, float, bool, type(None), Decimal, UUID, date, datetime, time, timedelta}
)
"""The scalar key classes, which have no components."""

DIGITS_MAX: Final = 40
"""The digit limit for recognizing equal `Decimal` keys, such as 1.5 and 1.50.

The limit applies on each side of the decimal point. For comparison, SQL allows 38 digits in total.
"""


def encode_key_json(key: Any) -> bytes:
    """Return a key's JSON. The format must never change: partitioning depends on it."""
    text = write_table_json(key)
    if b"null" not in text:
        return text
    exact = write_json(key)
    return exact if b"NaN" in exact or b"Infinity" in exact else text


class _KeyFieldEqualityRules(NamedTuple):
    """Describes where a key class's equality and its JSON encoding may disagree.

    Table keys are stored as JSON, so two keys should have the same JSON exactly if they are
    equal.

    Fields:
        ignored: the fields that equality ignores.
        hidden: the fields that equality compares but JSON omits, mapped to their defaults.
        has_serializers: whether the class has custom serializers, which may omit data too.
        private: the fields that equality compares, and that only `encode_full_key_json` writes.
    """

    ignored: frozenset[str] = frozenset()
    hidden: Mapping[str, Any] = {}
    has_serializers: bool = False
    private: tuple[str, ...] = ()


@cache
def _get_field_rules(cls: Any) -> _KeyFieldEqualityRules | None:
    """Return the fields of a key class that only ``==`` or only the JSON takes into account.

    The result lists the fields that ``==`` ignores, and the fields that ``==`` compares but
    the JSON omits. Return None unless the class compares its instances field by field, as a
    dataclass does.
    """
    if issubclass(cls, ModelT):
        options = get_faust_model_options(cls)
        excluded = [name for name, field in options.descriptors.items() if field.exclude]
        return _KeyFieldEqualityRules(
            hidden={name: options.defaults.get(name) for name in excluded}
        )
    adapter = get_adapter(cls)
    if not adapter.is_compared_by_fields or hasattr(cls, "__json__"):
        return None
    return _KeyFieldEqualityRules(
        adapter.fields_ignored_by_eq,
        adapter.get_unstored_fields(),
        adapter.has_custom_serializers,
        adapter.private_key_fields,
    )


def _get_key_field_values(key: Any) -> dict[str, Any]:
    if isinstance(key, ModelT):
        return {name: getattr(key, name) for name in get_faust_model_options(key).fields}
    return get_field_values(key) or {}


def check_key_lossless(key: Any) -> bool:
    """Check that encoding a key as JSON loses nothing that identifies the key.

    For example, a dataclass may have a field that ``==`` compares but the JSON omits. Two
    different keys could then have the same JSON, and would be treated as one key.

    Return whether the key has private fields that only `encode_full_key_json` writes.

    Raises:
        SerializationError: the JSON omits such a field, or masks a secret with asterisks.
    """
    cls = key.__class__
    if cls in _ATOMS or (cls is tuple and _ATOMS.issuperset(map(type, key))):
        return False
    parts: Iterable[Any] = ()
    has_private = False
    if isinstance(key, tuple | list | set | frozenset):
        parts = cast("Iterable[Any]", key)
    elif isinstance(key, dict):
        parts = cast("dict[Any, Any]", key).values()
    elif (fields := _get_field_rules(cls)) is not None:
        parts = _check_json_has_all_key_fields(key, fields)
        has_private = bool(fields.private and _get_private_values(key, fields.private))
    elif hasattr(key, "get_secret_value"):
        raise SerializationError(
            f"A key contains a {cls.__name__}, which is written as asterisks, so all such keys "
            "would be the same key. Nothing was written. Use a hash of the secret in the key."
        )
    for part in parts:
        if part.__class__ not in _ATOMS:
            has_private |= check_key_lossless(part)
    return has_private


def _get_private_values(key: Any, names: Iterable[str]) -> dict[str, Any]:
    """Return the values of the named fields that identify ``key`` and have a JSON form."""
    members = _get_key_field_values(key)
    return {
        name: members[name]
        for name in names
        if name in members and _is_json_encodable(members[name]) and _is_compared(key, name)
    }


def _is_compared(key: Any, name: str) -> bool:
    """Return whether ``==`` looks at a field. A class's own ``__eq__`` may not."""
    with suppress(TypeError, ValueError, AttributeError):
        changed = copy(key)
        if changed is not key:
            object.__setattr__(changed, name, object())
            return changed != key
    return True


def encode_full_key_json(key: Any) -> bytes:
    """Return a key's JSON with the private fields of attrs classes, after the public ones."""
    return encode_key_json(_to_full_json_data(key))


def get_full_key_structure(key: Any) -> Any:
    """Break down the result of `encode_full_key_json`; see `get_key_structure`."""
    return _match_key_part_to_json(key, _to_full_json_data(key))


def _to_full_json_data(key: Any) -> Any:
    return _add_private_fields(key, read_json(encode_key_json(key)))


def _add_private_fields(key: Any, data: Any) -> Any:
    """Return ``data``, the parsed JSON of ``key``, with the private fields at any depth."""
    if not check_key_lossless(key):
        return data
    fields = _get_field_rules(key.__class__)
    members: Any = key if fields is None else _get_key_field_values(key)
    parts = [*(members.values() if hasattr(members, "values") else members)]
    if data.__class__ is list:  # msgspec's tag comes first.
        items = [*map(_add_private_fields, [None] * (len(data) - len(parts)) + parts, data)]
        return sorted(items, key=encode_key_json) if isinstance(key, set | frozenset) else items
    if data.__class__ is not dict:
        return data
    if len(data) == len(parts) and data.keys() != members.keys():  # The fields are renamed.
        members = dict(zip(data, parts, strict=True))
    private = _get_private_values(key, fields.private if fields else ())
    return {name: _add_private_fields(members.get(name), part) for name, part in data.items()} | {
        name: _to_full_json_data(part) for name, part in private.items()
    }


def _check_json_has_all_key_fields(key: Any, fields: _KeyFieldEqualityRules) -> list[Any]:
    """Check that a key's JSON contains everything that identifies the key.

    Suppose that ``==`` compares a field that the JSON omits. Two different keys could then have
    the same JSON, and would be treated as one key. `SerializationError` is raised if the JSON
    of ``key`` loses information in this way.

    Return the values of the fields that ``==`` compares.
    """
    members = _get_key_field_values(key)
    if get_adapter(key.__class__).writes_subclass_as_declared and any(
        map(_has_pydantic_base_with_fields, members.values())
    ):
        fields = fields._replace(has_serializers=True)
    if fields.hidden or fields.has_serializers:
        _check_omitted_fields(key, fields)
    return [part for name, part in members.items() if name not in fields.ignored]


def _has_pydantic_base_with_fields(part: Any) -> bool:
    """Return whether a value's class inherits directly from a pydantic model with fields.

    When such a value is nested in another model, pydantic may write only the fields of the base
    class.
    """
    bases: tuple[Any, ...] = part.__class__.__bases__
    return any(
        base.writes_subclass_as_declared and base.field_names for base in map(get_adapter, bases)
    )


@lru_cache(CLASSES_CACHED_MAX)
def _get_key_reader(cls: Any) -> ModelReader:
    return ModelReader(cls, ModelDataOrigin.STORED)


def _check_omitted_fields(key: Any, fields: _KeyFieldEqualityRules) -> None:
    lost = [
        name
        for name, default in fields.hidden.items()
        if hasattr(key, name) and getattr(key, name) != default
    ]
    if lost or fields.has_serializers:
        try:
            if _get_key_reader(key.__class__).read(encode_key_json(key)) == key:
                return  # The class derives what it does not write.
        except ValueError, TypeError, ConfigError:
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


class KeyEncodingCount(IntEnum):
    """Whether keys that are equal in Python have one JSON encoding or several."""

    ONE = 0
    INTEGERS = 1
    """The key is or contains an integer, which normally has a single encoding.

    Other encodings exist only if equal floats, booleans or decimals, such as 1.0, were also used as
    keys.
    """
    MANY = 2


_SPELLING_COUNTS: Final[Mapping[type[Any], KeyEncodingCount]] = {
    **dict.fromkeys((str, bytes, UUID), KeyEncodingCount.ONE),
    **dict.fromkeys((bool, float), KeyEncodingCount.MANY),
    int: KeyEncodingCount.INTEGERS,
}


def count_equal_key_encodings(key: Any) -> KeyEncodingCount:
    """Classify a key by whether an equal key could have a different JSON encoding.

    - `ONE`: all equal keys have the same encoding. An example is a string.
    - `INTEGERS`: the key is or contains an integer. Another encoding occurs only if an equal
      non-integer is also used as a key, such as 1.0 for 1.
    - `MANY`: equal keys can have different encodings. An example is a `Decimal`, because 1.5
      equals 1.50. Floats count as `MANY` too.
    """
    known = _SPELLING_COUNTS.get(key.__class__)
    if known is not None:
        return known
    if isinstance(key, tuple | list):
        return max(
            map(count_equal_key_encodings, cast("Iterable[Any]", key)), default=KeyEncodingCount.ONE
        )
    is_aware = isinstance(key, datetime) and key.utcoffset() is not None
    if is_aware or isinstance(key, Decimal | dict | set | frozenset):
        return KeyEncodingCount.MANY
    fields = _get_field_rules(key.__class__)
    if fields is None:
        return _SPELLING_COUNTS.get(to_builtin_scalar(key).__class__, KeyEncodingCount.ONE)
    return (
        KeyEncodingCount.MANY
        if fields.ignored or fields.private or _has_any_field_order(key)
        else count_equal_key_encodings([*_get_key_field_values(key).values()])
    )


def get_key_classes(key: Any) -> Any:
    """Return a key's class; for a composite key, a tuple with its components' classes."""
    cls = key.__class__
    if cls in _ATOMS:
        return cls
    if isinstance(key, tuple | list):
        parts = cast("Iterable[Any]", key)
        classes = (*map(type, parts),)
        return classes if _ATOMS.issuperset(classes) else (*map(get_key_classes, parts),)
    fields = _get_field_rules(cls)
    if fields is None:
        return to_builtin_scalar(key).__class__ if isinstance(key, str | int | float) else cls
    compared = (
        part for name, part in _get_key_field_values(key).items() if name not in fields.ignored
    )
    return (cls, *map(get_key_classes, compared))


def contains_enum_or_model(classes: Any) -> bool:
    """Return whether a key is or contains an enum or a model, such as a dataclass.

    ``classes`` describes the key, and is a result of `get_key_classes`. Such keys need care,
    because their JSON does not show their class. For example, instances of two dataclasses
    with the same fields can have the same JSON.

    Subclasses of ``str``, ``int`` and ``tuple``, such as an ``IntEnum``, do not count.
    """
    if isinstance(classes, tuple):
        return any(map(contains_enum_or_model, cast("tuple[Any, ...]", classes)))
    is_plain = issubclass(classes, str | int | tuple)
    return not is_plain and (issubclass(classes, Enum) or has_fields(classes))


def is_compared_by_fields(key: Any) -> bool:
    """Return whether a key is an object, such as a dataclass, that is compared by its fields.

    The result is False for Faust models.
    """
    return not isinstance(key, ModelT) and _get_field_rules(key.__class__) is not None


IGNORED: Final[Any] = object()
"""A placeholder in a key. It replaces each field that the key's equality ignores."""


class OrderedKeyMembers(NamedTuple):
    """A key, or a part of a key, that is encoded as a JSON object with a fixed member order.

    An example is a model, whose fields are always written in the same order. Equal dicts, in
    contrast, can list their members in different orders. So can a key with ``has_any_order``.
    """

    named: Mapping[str, Any]
    has_any_order: bool = False


class SetKeyMembers(NamedTuple):
    """The members of a set that is used as a key, or as part of a key.

    A set is encoded as a JSON array. Equal sets may list their members in different orders.
    """

    parts: list[Any]


class FixedJsonKeyPart(NamedTuple):
    """A part of a key that can be encoded as JSON in only one way, namely as ``text``.

    Other parts can have several encodings. For example, a set's members may be in any order.
    """

    text: bytes


def get_key_structure(key: Any) -> Any:
    """Break a key down into parts, for a search of the store for equal keys.

    Equal keys may have different JSON. For example, the members of a set can be written in
    any order. The search must consider every encoding, and the parts show which are possible.

    The result is one of:

    - a `SetKeyMembers`, for a set;
    - an `OrderedKeyMembers`, for a JSON object with a fixed member order;
    - a `FixedJsonKeyPart`, for a value with exactly one encoding;
    - a dict, a list or a scalar.
    """
    if key is IGNORED or isinstance(
        key, OrderedKeyMembers | SetKeyMembers | FixedJsonKeyPart | dict
    ):
        return key
    if isinstance(key, tuple | list | set | frozenset):
        parts = [*cast("Iterable[Any]", key)]
        return parts if isinstance(key, tuple | list) else SetKeyMembers(parts)
    atom = key if isinstance(key, Enum) and not isinstance(key, int) else to_builtin_scalar(key)
    if atom.__class__ in _ATOMS and atom.__class__ is not bytes:
        return atom
    text = encode_key_json(key)
    is_model = _get_field_rules(key.__class__) is not None
    return (
        get_key_structure(_match_key_part_to_json(key, read_json(text)))
        if is_model
        else FixedJsonKeyPart(text)
    )


def expand_faust_model_key(key: Any) -> Any:
    """Break a Faust model key down into the parts of its JSON. Return other keys as is.

    Equal keys can have different JSON, as ``1`` and ``1.0`` do. So a search for a key in the
    state store must try every encoding of each part of the key. The result of this function
    can be passed to `get_key_structure`.
    """
    return (
        _match_key_part_to_json(key, read_json(write_json(key))) if isinstance(key, ModelT) else key
    )


def _match_key_part_to_json(key: Any, json_part: Any) -> Any:
    """Return the structure of one component of a composite key; see `get_key_structure`.

    ``key`` is the component, such as one field of a model. ``json_part`` is the same
    component as it appears in the JSON of the whole key. Encoding ``key`` on its own could
    give different JSON, because a model may encode its fields in its own way.
    """
    fields, text = _get_field_rules(key.__class__), encode_key_json(json_part)
    if fields is None:
        is_own = _is_json_encodable(key) and encode_key_json(key) == text
        if not is_own and isinstance(key, tuple | list) and isinstance(json_part, list):
            items, written = cast("list[Any]", key), cast("list[Any]", json_part)
            return (
                [*map(_match_key_part_to_json, items, written)]
                if len(items) == len(written)
                else FixedJsonKeyPart(text)
            )
        return key if is_own and _has_several_encodings(key) else FixedJsonKeyPart(text)
    members = {
        name: part for name, part in _get_key_field_values(key).items() if name not in fields.hidden
    }
    if [*members] == ["root"] and not (isinstance(json_part, dict) and "root" in json_part):
        return _match_key_part_to_json(members["root"], json_part)  # pydantic's RootModel
    if not isinstance(json_part, dict):  # msgspec's array_like; a tag comes first
        parts = cast("list[Any]", json_part) if isinstance(json_part, list) else []
        tagged = [None] * (len(parts) - len(members)) + [*members.values()]
        return [*map(_match_key_part_to_json, tagged, parts)] or FixedJsonKeyPart(text)
    named: dict[str, Any] = {}
    for name, part in cast("dict[str, Any]", json_part).items():
        # A field may have an alias, and its library may write it in a way of its own.
        names = [name] if name in members else [each for each in members if each not in json_part]
        found = (
            IGNORED if name in fields.ignored else _match_key_part_to_json(members[each], part)
            for each in names
        )
        named[name] = next(
            (at for at in found if not isinstance(at, FixedJsonKeyPart)),
            FixedJsonKeyPart(encode_key_json(part)),
        )
    return OrderedKeyMembers(named, _has_any_field_order(key))


def _has_any_field_order(key: Any) -> bool:
    """A dataclass is written in the order of its ``__dict__``, which may be that of a record."""
    return is_dataclass(key) and len(getattr(key, "__dict__", ())) > 1


def _has_several_encodings(key: Any) -> bool:
    return count_equal_key_encodings(key) is not KeyEncodingCount.ONE


def _is_json_encodable(part: Any) -> bool:
    try:
        encode_key_json(part)
    except TypeError:
        return False
    return True


type FieldOrder = Callable[[tuple[str, ...]], Iterable[str]]
"""Takes the field names of a class, and returns them in the order in which to encode them."""


def encode_canonical_key(key: Any, order: FieldOrder = tuple) -> bytes:
    """Encode a key as JSON in a canonical form, so that equal keys give the same bytes.

    For example, the members of dicts and sets are sorted, and timezone-aware datetimes are
    converted to UTC. Stored ids and partitions depend on the order of a dataclass's fields, so
    those follow ``order``.
    """
    key = get_key_structure(key)
    if isinstance(key, FixedJsonKeyPart):
        return key.text
    if isinstance(key, OrderedKeyMembers | dict):
        named = key.named if isinstance(key, OrderedKeyMembers) else cast("dict[Any, Any]", key)
        names = tuple([name for name, part in named.items() if part is not IGNORED])
        is_ordered = isinstance(key, OrderedKeyMembers)
        members = [
            b"%b:%b" % (encode_key_json(format_json_key(e)), encode_canonical_key(named[e], order))
            for e in (order(names) if is_ordered else names)
        ]
        return b"{%b}" % b",".join(members if is_ordered else sorted(members))
    if isinstance(key, SetKeyMembers):
        return b"[%b]" % b",".join(sorted(map(encode_canonical_key, key.parts, repeat(order))))
    if isinstance(key, list):
        return b"[%b]" % b",".join(map(encode_canonical_key, cast("list[Any]", key), repeat(order)))
    if isinstance(key, datetime) and key.utcoffset() is not None:
        return encode_key_json(key.astimezone(UTC))
    return (
        _encode_canonical_number(cast("float | Decimal", key))
        if is_canonicalizable_number(key)
        else encode_key_json(key)
    )


def is_canonicalizable_number(key: Any) -> bool:
    """Return whether a key is a number that can be normalized, as in 1.50 to 1.5.

    The number must be finite. A `Decimal` must also not be extremely large or small: its
    exponent in scientific notation must be strictly between ``-DIGITS_MAX`` and `DIGITS_MAX`.
    """
    if isinstance(key, Decimal):
        return key.is_finite() and abs(key.adjusted()) < DIGITS_MAX
    return isinstance(key, int) or (isinstance(key, float) and math.isfinite(key))


def _encode_canonical_number(number: float | Decimal) -> bytes:
    if number == int(number):
        return b"%d" % int(number)
    if Decimal(float(number)) == Decimal(number):
        return encode_key_json(float(number))
    return f"{number:f}".rstrip("0").encode()


def serialize_key_structure(key: Any) -> bytes:
    """Serialize a key, so that another process can search its store for equal keys.

    Keys that are equal in Python may be stored as different bytes. For example, the members of
    a set may be in any order. So the result describes the parts of the key instead of one
    encoding; see `get_key_structure`.
    """
    return encode_typed_value(_pack_structure(expand_faust_model_key(key)))[0]


def _pack_structure(key: Any) -> list[Any]:
    key = get_key_structure(key)
    if isinstance(key, OrderedKeyMembers | dict):
        named = key.named if isinstance(key, OrderedKeyMembers) else cast("dict[Any, Any]", key)
        parts = {format_json_key(name): _pack_structure(part) for name, part in named.items()}
        return ["members" if isinstance(key, OrderedKeyMembers) else "dict", parts]
    if isinstance(key, SetKeyMembers):
        return ["set", [*map(_pack_structure, key.parts)]]
    if isinstance(key, list):
        return ["list", [*map(_pack_structure, cast("list[Any]", key))]]
    if isinstance(key, FixedJsonKeyPart):
        return ["json", key.text.hex()]
    return ["ignored", None] if key is IGNORED else ["value", key]


def deserialize_key_structure(row: bytes) -> Any:
    """Decode the output of `serialize_key_structure`.

    The result is the key's structure (see `get_key_structure`), not the original key object.
    It has the same possible JSON encodings as the key, so it can be used to search a store
    for equal keys.
    """
    return _unpack_structure(*decode_typed_value(row))


def _unpack_structure(kind: str, content: Any) -> Any:
    if kind in {"members", "dict"}:
        named = {name: _unpack_structure(*part) for name, part in content.items()}
        return OrderedKeyMembers(named) if kind == "members" else named
    if kind in {"list", "set"}:
        parts = [_unpack_structure(*part) for part in content]
        return parts if kind == "list" else SetKeyMembers(parts)
    if kind == "json":
        return FixedJsonKeyPart(bytes.fromhex(content))
    return IGNORED if kind == "ignored" else content
