"""Decides which classes `value_templates` may handle, and gives access to their fields."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any, Final
from zoneinfo import ZoneInfo

from faust.models import Record, fields

from onceflow.serialization.json_parsing import parse_iso_time
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import get_union_alternatives
from onceflow.serialization.tables.object_attribute_access import get_instance_state_accessor
from onceflow.serialization.topics.flat_records import encode_record_end, writes_fields_unchanged
from onceflow.serialization.topics.json_codec import (
    get_faust_model_options,
    has_custom_construction,
    has_custom_decoding,
)

Members = dict[str, Any]

_EVALUATED: Final = "__evaluated_fields__"
_DICT_MEMBERS_MAX: Final = 32
_ARE_TEXT: Final = frozenset({str}).issuperset


class MemberAccessor:
    """Takes the values of one class apart, and creates them. This base class handles dicts.

    Attributes:
        json_end: the JSON that follows the last member.
    """

    json_end = b"}"

    def split(self, value: Any) -> tuple[Members, Any]:
        """Return a value's members, and any other hashable state. No members means no template."""
        is_like_record = len(value) <= _DICT_MEMBERS_MAX and _ARE_TEXT(map(type, value))
        return value if is_like_record else {}, None

    def has_fixed_hints(self, members: Members) -> bool:
        """Return whether the general codec treats all values of this shape alike."""
        return "__faust" not in members

    def build_factory(self, decoded: Any) -> Callable[[Members], Any]:
        """Return a function that creates a value like ``decoded`` from other members."""
        del decoded
        return dict


class _ObjectAccessor(MemberAccessor):
    def __init__(self, cls: type[Any]) -> None:
        self._state = get_instance_state_accessor(cls)

    def split(self, value: Any) -> tuple[Members, Any]:
        members = self._state.get_state(value)
        return members, self._state.get_extra_restore_data(value, members)

    def has_fixed_hints(self, members: Members) -> bool:
        classes = {name: each.__class__ for name, each in members.items()}
        state = self._state
        return state.is_restorable and get_adapter(state.cls).can_store_unchanged(classes)

    def build_factory(self, decoded: Any) -> Callable[[Members], Any]:
        return partial(self._state.create_instance, detail=self.split(decoded)[1])


class _RecordAccessor(MemberAccessor):
    def __init__(self, model: type[Any]) -> None:
        self._model = model
        self.json_end = encode_record_end(model)

    def split(self, value: Any) -> tuple[Members, Any]:
        members = value.__dict__.copy()
        members.pop(_EVALUATED, None)
        return members, None

    def has_fixed_hints(self, members: Members) -> bool:
        # A record has a type hint unless Faust decodes its JSON to an equal record.
        model, options = self._model, get_faust_model_options(self._model)
        return (
            writes_fields_unchanged(model)
            and [*members] == [*options.descriptors]
            and model.__json__ is Record.__json__
            and model.__eq__ is model._model_eq  # noqa: SLF001 - the one that Faust writes
            and not (has_custom_decoding(model) or has_custom_construction(model))
            and all(map(self._is_decoded_alike, options.descriptors.values(), members.values()))
        )

    def _is_decoded_alike(self, field: Any, member: Any) -> bool:
        """Return whether Faust restores either all members like this one from JSON, or none."""
        if field.tag or field._to_python or field.date_parser is not parse_iso_time:  # noqa: SLF001 - Faust has no public accessor
            return False
        options = get_faust_model_options(self._model)
        if not (field.coerce or options.decimals or options.isodates):
            return True
        if isinstance(field, fields.CharField) and field.trim_whitespace:
            return False
        if isinstance(member, datetime) and isinstance(member.tzinfo, ZoneInfo):
            return False  # While clocks change, it does not equal the time with its UTC offset.
        declared = {*get_union_alternatives(field.type)} - {type(None)}
        return member is None or declared == {member.__class__}

    def build_factory(self, decoded: Any) -> Callable[[Members], Any]:
        model, new = self._model, object.__new__
        # No field is converted on access, so Faust never adds to the shared set.
        blank = {name: each if name == _EVALUATED else None for name, each in vars(decoded).items()}

        def create(members: Members) -> Any:
            record = new(model)
            record.__dict__ = blank | members
            return record

        return create


def create_member_accessor(cls: type[Any], value_type: Any) -> MemberAccessor | None:
    """Return the accessor for a class, or None if a table of ``value_type`` may convert it.

    ``value_type`` is None unless the table declares a scalar or a class with fields.
    """
    if value_type is not None and cls is not value_type:
        return None
    if cls is dict:
        return MemberAccessor()
    if issubclass(cls, Record):
        return _RecordAccessor(cls)
    return _ObjectAccessor(cls) if cls is value_type and get_adapter(cls).has_fields else None
