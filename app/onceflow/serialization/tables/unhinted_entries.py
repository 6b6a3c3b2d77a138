"""Reads the table entries that have no state hint, such as those of Faust and onceflow 0.1.

Such an entry is read as its writer would have read it. A class is constructed from the JSON, and
other values have the types that the type hint records: a string stays a string, even where a UUID
is declared. The declared type decides only about enums and other classes that no type hint records.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final, cast

from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.tables.constructed_entries import (
    correct_constructed_value,
    rebuild_collection,
)
from onceflow.serialization.tables.dict_style_access import AttributeDict
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
)
from onceflow.serialization.tables.object_serialization import (
    ModelStateCodec,
    StateCodec,
    UnresolvedAnnotationError,
    get_state_codec,
    restore_from_state,
)
from onceflow.serialization.tables.public_json import UNREAD, VALIDATION_ERRORS, PublicJsonCodec
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    is_preserved_by_type_hint,
)

_ORDERED: Final = (list, tuple, deque)
_COLLECTIONS: Final = (*_ORDERED, set, frozenset)


class UnhintedEntryReader:
    """Decodes the entries of a declared type from their public JSON and their type hint.

    Args:
        has_unconverted_entries: tells whether an entry may be a dict that was stored as it was
            assigned. All changes that its construction makes are then its one conversion.
    """

    def __init__(
        self, public: PublicJsonCodec, form: StateCodec, has_unconverted_entries: Callable[[], bool]
    ) -> None:
        self._public = public
        self._form = form
        self._has_unconverted_entries = has_unconverted_entries

    def decode(self, row: bytes) -> Any:
        """Decode a stored entry."""
        public, data = self._public, decode_typed_value(row)
        if not public.has_classes or data is None:
            value = restore_from_state(data, self._form)
        else:
            constructed = public.construct(row)
            reconstruct = None if self._has_unconverted_entries() else public.reconstruct
            stored = self.choose_closest_value(constructed, data, row)
            value = correct_constructed_value(stored, constructed, reconstruct)
            attach_unknown_json_fields(value, data)
        return _keep_recorded_types(value, data)

    def convert(self, row: bytes) -> Any:
        """Return the value of the declared type that is most faithful to plain JSON."""
        data = decode_typed_value(row)
        if not self._public.has_classes or data is None:
            return restore_from_state(data, self._form)
        value = self.choose_closest_value(self._public.construct(row), data, row)
        return attach_unknown_json_fields(value, data)

    def choose_closest_value(self, validated: Any, data: Any, row: bytes) -> Any:
        """Return the decoded value that is most faithful to the stored JSON ``row``.

        ``validated`` is the value as decoded by a library such as pydantic, whose validators may
        have altered the data. If it differs from ``row``, a second value is built from the parsed
        JSON ``data``, without validation. The value with fewer differences is returned.

        ``validated`` is `UNREAD` if the library failed. The second value is then always returned.
        """
        # The validators of a library such as pydantic may have altered the data.
        changed = (
            math.inf if validated is UNREAD else self._count_differences_from_row(validated, row)
        )
        if not changed:
            return validated
        try:
            unchecked = restore_from_state(data, self._form)
        except UnresolvedAnnotationError:
            unchecked = AttributeDict(data) if data.__class__ is dict else data
        is_closer = (
            validated is UNREAD or self._count_differences_from_row(unchecked, row) < changed
        )
        return unchecked if is_closer else validated

    def _count_differences_from_row(self, value: Any, row: bytes) -> float:
        """Count the places in which a decoded ``value`` differs from the stored JSON ``row``.

        The value is encoded as JSON again for the comparison. Return infinity if that fails.

        Also return infinity if the value has an extra (undeclared) field with the name or alias
        of a declared field. This means that the declared field was not recognized in ``row``.
        """
        form = self._form
        has_extras = isinstance(form, ModelStateCodec) and form.layout.has_extras
        if (
            has_extras
            and isinstance(value, form.cls)
            and cast("ModelStateCodec", form).known_names
            & {*get_adapter(form.cls).get_extra_fields(value)}
        ):
            return math.inf  # The alias of a field was taken for an extra field.
        try:
            return _count_json_differences(read_json(self._public.encode(value)), read_json(row))
        except VALIDATION_ERRORS:
            return math.inf


def _keep_recorded_types(converted: Any, data: Any) -> Any:
    """Return the stored ``data``, with only those conversions that a type hint cannot record."""
    cls = converted.__class__
    if converted is data or not is_preserved_by_type_hint(cls):
        return converted
    if isinstance(converted, dict) and isinstance(data, dict):
        return _keep_recorded_items(converted, data)
    if cls not in _COLLECTIONS or data.__class__ not in _COLLECTIONS:
        return data
    if cls in _ORDERED and len(converted) == len(data):
        return rebuild_collection(data, map(_keep_recorded_types, converted, data))
    # The members of a set cannot be paired with the stored ones.
    return data if _has_only_recorded_types(converted) else rebuild_collection(data, converted)


def _keep_recorded_items(converted: Any, data: Any) -> Any:
    # A library may order the keys of a `TypedDict` as declared, and drop the unknown ones.
    is_by_name = converted.keys() <= data.keys() and all(key.__class__ is str for key in converted)
    keys = data if is_by_name or len(converted) != len(data) else converted
    kept = data.copy()
    kept.clear()
    for key, (name, member) in zip(keys, data.items(), strict=True):
        kept[_keep_recorded_types(key, name)] = _keep_recorded_types(
            converted.get(key, member), member
        )
    return kept


def _has_only_recorded_types(value: Any) -> bool:
    if value.__class__ in _COLLECTIONS:
        return all(map(_has_only_recorded_types, value))
    return is_preserved_by_type_hint(value.__class__)


def attach_unknown_json_fields(value: Any, data: Any) -> Any:
    """Set undeclared JSON fields as attributes of ``value``, and return ``value``.

    ``data`` is the JSON from which ``value`` was decoded. It may have fields that the value's class
    does not declare, and these would otherwise be lost.
    """
    cls = value.__class__
    inner: Iterable[tuple[Any, Any]] = ()
    if data.__class__ is dict and declares_fields(cls):
        form = cast("ModelStateCodec", get_state_codec(cls))
        for name in form.find_unknown_keys(data) if form.layout.has_dict else ():
            if isinstance(name, str) and not hasattr(cls, name):
                value.__dict__.setdefault(name, data[name])
        state = form.layout.get_state(value)
        inner = [
            (state[name], data[name])
            for name in form.layout.fields
            if name in state and name in data
        ]
    elif isinstance(value, dict) and isinstance(data, dict):
        inner = zip(value.values(), data.values(), strict=False)
    elif cls in _ORDERED and data.__class__ in _ORDERED:
        inner = zip(value, data, strict=False)
    for part, stored in inner:
        attach_unknown_json_fields(part, stored)
    return value


def _count_json_differences(presented: Any, stored: Any) -> int:
    """Count the values that differ between two JSON documents, at any depth.

    ``stored`` is the JSON in a table row, and ``presented`` is the JSON of a value decoded
    from that row. The count shows how much the decoding changed the data. The order of list
    items is ignored if that is their only difference. Object keys that occur in only one
    document are ignored too.
    """
    if presented.__class__ is dict and stored.__class__ is dict:
        return sum(
            _count_json_differences(presented[key], stored[key])
            for key in presented.keys() & stored
        )
    if presented.__class__ is list and stored.__class__ is list and len(presented) == len(stored):
        # The items of a set come in any order.
        is_reordered = sorted(map(str, presented)) == sorted(map(str, stored))
        return 0 if is_reordered else sum(map(_count_json_differences, presented, stored))
    return int(presented != stored and str(presented) != str(stored))
