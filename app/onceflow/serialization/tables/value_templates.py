"""Reuses the hints of a table value for later values of the same shape.

Computing and applying hints costs many times more than the JSON. But the hints of a value whose
members are all scalars depend only on its *shape*: its class, the names and classes of its members,
and their time zones. So the general codec encodes and decodes the first value of each shape, and
its hints become the *template* for the others.

A template gives the same bytes and values as the general codec, so it affects only the speed.
`flat_value_classes` excludes the classes for which that is not certain.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from functools import partial
from math import isfinite
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import orjson
from faust.exceptions import ValueDecodeError

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import parse_strict_json
from onceflow.serialization.stored_value import may_have_data_in_state_hint, split_object_hints
from onceflow.serialization.tables.flat_value_classes import (
    MemberAccessor,
    Members,
    create_member_accessor,
)
from onceflow.serialization.topics.flat_records import TEXT_CLASSES

_Shape = tuple[Any, ...]

_TEMPLATES_MAX: Final = 64
_BACKOFF_VALUES: Final = 500
"""The number of values that are not examined after one that gave no template."""
_NO_HINTS: Final = (b"{", b"")
_MINUTE: Final = timedelta(minutes=1)
_UNIFORM: Final = frozenset({str, int, bool, type(None), date, UUID})
"""The classes whose instances all have the same hints."""
_PARSERS: Final[dict[type[Any], Callable[[str], Any]]] = {
    Decimal: Decimal,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    UUID: UUID,
}


class _Reader(NamedTuple):
    """Describes how the parsed JSON of one shape becomes a value."""

    faust_metadata: Any
    parsers: list[tuple[str, Callable[[str], Any]]]
    create: Callable[[Members], Any]


class ValueTemplates:
    """Holds the templates of one table.

    Args:
        value_type: as for `create_member_accessor`.
        decode: the table's general decoder.

    Attributes:
        accessors: the classes that have templates.
        readers: the readers, by hints and then by the names and classes in the JSON.
        values_to_skip: how many values the caller counts down before it calls `add` again.
    """

    def __init__(self, value_type: Any, decode: Callable[[bytes], Any]) -> None:
        self._value_type, self._decode_in_general = value_type, decode
        self._templates: dict[_Shape | None, tuple[bytes, bytes]] = {}
        """The bytes before the first member and behind the last member, by shape."""
        self.accessors: dict[type[Any], MemberAccessor] = {}
        self.readers: dict[tuple[bytes, bytes], dict[_Shape, _Reader]] = {}
        self.values_to_skip = 0

    def encode(self, value: Any) -> bytes | None:
        """Encode an instance of a class in `accessors`; return None if it has no template."""
        cls = value.__class__
        members, detail = self.accessors[cls].split(value)
        template = self._templates.get(_compute_shape(cls, members, detail))
        return template and _fill_template(template, members)

    def decode(self, row: bytes) -> Any:
        """Decode a stored value; return None if it has no template."""
        readers = self.readers.get(split_object_hints(row))
        if readers is None:
            return None
        try:
            members = parse_strict_json(row)
            faust_metadata, parsers, create = readers[(*members, *map(type, members.values()))]
            for name, parse in parsers:
                members[name] = parse(members[name])
        except KeyError, ValueError, ArithmeticError, RecursionError:
            return None  # Another version of the class may have written it.
        return create(members) if members.pop("__faust", None) == faust_metadata else None

    def add(self, value: Any, row: bytes) -> None:
        """Make a template of ``row``, the general encoding of ``value``, if that is possible."""
        accessor = create_member_accessor(value.__class__, self._value_type)
        is_full = len(self._templates) >= _TEMPLATES_MAX
        if accessor is None or is_full or not self._try_add(accessor, value, row):
            self.values_to_skip = _BACKOFF_VALUES

    def _try_add(self, accessor: MemberAccessor, value: Any, row: bytes) -> bool:
        cls, (members, detail) = value.__class__, accessor.split(value)
        shape, hints = _compute_shape(cls, members, detail), split_object_hints(row)
        template = hints[0], accessor.json_end + hints[1]
        if (
            shape is None
            or (hints == _NO_HINTS and TEXT_CLASSES.isdisjoint(map(type, members.values())))
            or _fill_template(template, members) != row
            or may_have_data_in_state_hint(row)
            or not accessor.has_fixed_hints(members)
        ):
            return False
        try:
            decoded = self._decode_in_general(row)
        except ValueDecodeError, ConfigError, ValueError, TypeError:
            return False  # It is for a read to report that.
        if decoded.__class__ is not cls or _compute_shape(cls, *accessor.split(decoded)) != shape:
            return False
        self._templates[shape], self.accessors[cls] = template, accessor
        if hints != _NO_HINTS:  # Faust decodes the others, by its own rules.
            data = parse_strict_json(row)
            reader = _Reader(
                data.get("__faust"), _list_parsers(members), accessor.build_factory(decoded)
            )
            self.readers.setdefault(hints, {})[(*data, *map(type, data.values()))] = reader
        return True


def _compute_shape(owner: type[Any], members: Members, detail: Any) -> _Shape | None:
    """Return everything on which the hints of a value depend; None if its data matters too."""
    shape = [owner, detail, *members]
    for member in members.values():
        cls = type(member)
        if cls is datetime:
            zone = member.tzinfo
            if member.fold:
                return None
            if zone is not None and zone is not UTC and (zone := _describe_zone(member)) is None:
                return None
            shape.append(zone)
        elif not (
            cls in _UNIFORM
            or (cls is Decimal and member.is_finite())
            or (cls is float and isfinite(member))
        ):
            return None
        shape.append(cls)
    return tuple(shape) if members else None


def _describe_zone(time: Any) -> object:
    """Return the part of a shape for the zone of an aware datetime, or None for an unusual zone."""
    cls = time.tzinfo.__class__
    # pydantic parses UTC offsets into a class of its own.
    is_fixed = cls is timezone or cls.__module__ == "pydantic_core._pydantic_core"
    if not (is_fixed or cls is ZoneInfo) or (offset := time.utcoffset()) % _MINUTE:
        return None
    return (offset or UTC) if is_fixed else (offset, time.tzinfo)


def _fill_template(template: tuple[bytes, bytes], members: Members) -> bytes | None:
    try:
        return orjson.dumps(members, str, orjson.OPT_UTC_Z)[1:-1].join(template)
    except TypeError:
        return None  # An integer has more than 64 bits, or a string has a lone surrogate.


def _list_parsers(members: Members) -> list[tuple[str, Callable[[str], Any]]]:
    parsers: list[tuple[str, Callable[[str], Any]]] = []
    for name, member in members.items():
        if isinstance(member, datetime) and isinstance(member.tzinfo, ZoneInfo):
            parsers.append((name, partial(_parse_time_in_zone, member.tzinfo)))
        elif member.__class__ in _PARSERS:
            parsers.append((name, _PARSERS[member.__class__]))
    return parsers


def _parse_time_in_zone(zone: ZoneInfo, text: str) -> datetime:
    return datetime.fromisoformat(text).replace(tzinfo=zone)
