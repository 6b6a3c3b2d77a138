"""Encodes table values that Faust cannot decode, such as dataclasses or ``list[Order]``.

A value is stored in two parts:

- Its ordinary, public JSON. Queries show this JSON, and stock Faust can read it.
- A hint with the internal state that the JSON leaves out (see `type_preserving_json` and
  `object_serialization`).

With both parts, the value is restored without running any code of its class.

`unhinted_entries` reads the values that have no such hint.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final, cast

from faust.types import ModelT

from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.libraries.instance_state import ATTRIBUTE, EXTRA
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.models.model_decoding import (
    ModelDataOrigin,
    to_table_storage_form,
)
from onceflow.serialization.models.value_equality import is_equal
from onceflow.serialization.stored_value import (
    BY_TYPE,
    NO_PATCH,
    is_json_scalar,
    strip_write_time,
)
from onceflow.serialization.tables.changed_class_migration import list_missing_fields
from onceflow.serialization.tables.json_type_patches import compute_json_patch
from onceflow.serialization.tables.object_attribute_access import (
    declares_fields,
    get_instance_state_accessor,
)
from onceflow.serialization.tables.object_serialization import (
    ANY,
    ModelStateCodec,
    StateCodec,
    UnstorableError,
    capture_state,
    get_state_codec,
    is_json_type,
    restore_from_state,
)
from onceflow.serialization.tables.public_json import VALIDATION_ERRORS, PublicJsonCodec
from onceflow.serialization.tables.type_preserving_json import (
    add_state_hint,
    apply_stored_state_hint,
    write_with_type_hint,
)
from onceflow.serialization.tables.unhinted_entries import (
    UnhintedEntryReader,
    attach_unknown_json_fields,
)
from onceflow.serialization.tables.unknown_fields import (
    UnknownFieldKeeper,
    call_with_keeper,
    current_keeper,
)
from onceflow.serialization.topics.json_codec import write_json, write_table_json
from onceflow.serialization.topics.structured_type_codecs import get_model_reader

_MASK: Final = b"**********"
"""The placeholder that pydantic writes instead of a secret."""


class TypedValueCodec:
    """Encodes and decodes table values of a type that Faust cannot decode, like a dataclass."""

    def __init__(
        self, table: str, kind: Any, form: StateCodec, has_unconverted_entries: Callable[[], bool]
    ) -> None:
        self._table, self._kind, self.form = table, kind, form
        self._public = PublicJsonCodec(kind, form)
        self._unhinted = UnhintedEntryReader(self._public, form, has_unconverted_entries)
        self.convert_json = self._unhinted.convert

    def encode_with_copy(self, value: Any) -> tuple[bytes, None]:
        """Encode a value, and return ``(encoded value, None)``.

        The codec interface lets the second item be a copy of the value, if encoding happens to
        make one. This codec never returns a copy.

        Raises:
            TypeError: decoding would not restore the value exactly.
        """
        original = value
        if self._public.is_class and value.__class__ is not self._kind:
            if value.__class__ is bytes:
                return value, None  # It is JSON already, as for Faust.
            value = self.convert_to_declared_type({**value}) if isinstance(value, dict) else value
        try:
            state = capture_state(value, self.form)
        except (UnstorableError, RecursionError) as error:
            return self._encode_via_library(value, error), None
        try:
            row = self._public.encode(original)
        except VALIDATION_ERRORS:
            row = write_table_json(_build_fallback_json(original))
        is_plain_scalar = not self._public.has_classes and is_json_scalar(row)
        if is_plain_scalar and compute_json_patch(read_json(row), state) == NO_PATCH:
            return row, None
        return add_state_hint(row, state, BY_TYPE), None

    def _encode_via_library(self, value: Any, error: Exception) -> bytes:
        """Encode a value as ordinary JSON, and check that decoding gives the same value back.

        A table normally stores both an object's JSON and its internal state, such as private
        attributes. This method is the fallback if the internal state cannot be stored. ``error``
        gives the reason. Decoding must then rely on the value's own library, such as pydantic.

        Raise `TypeError` if the value does not survive the round trip unchanged.
        """
        try:
            row = self._public.encode(value)
            if _is_deep_equal(self.decode_value(row), value):
                return row
        except VALIDATION_ERRORS:
            pass  # The first error names the cause.
        if isinstance(error, RecursionError):
            raise error
        raise TypeError(
            f"Table {self._table}: a value of class {type(value).__qualname__} would not be read "
            f"back as it is: {error}. Nothing was written. Store that part as plain data, or "
            "declare its class as the type of its field. See 'onceflow docs table-values'."
        ) from error

    def decode_value(self, row: bytes) -> Any:
        """Decode stored bytes into a value of the table's declared type."""
        row = strip_write_time(row)
        found = apply_stored_state_hint(row, BY_TYPE)
        if found is None:
            # This reader tries several classes, and keeps unknown fields as attributes.
            value = call_with_keeper(None, self._unhinted.decode, row)
            if (keeper := current_keeper.get()) is not None and keeper.first_fields:
                self._check_not_renamed(keeper, value, row)
            return value
        return restore_from_state(found[0], self.form)

    def _check_not_renamed(self, keeper: UnknownFieldKeeper, value: object, row: bytes) -> None:
        """Check an object that was stored as a dict, before its class was declared."""
        form = self.form
        if isinstance(form, ModelStateCodec) and value.__class__ is form.cls:
            data: Any = read_json(row)
            if data.__class__ is dict:
                missing = list_missing_fields(form.layout, data)
                keeper.check_not_renamed(form.find_unknown_keys(data), missing)

    def convert_to_declared_type(self, data: Any) -> Any:
        """Convert plain data to the declared type, or return it unchanged if it does not fit."""
        form, origin = self.form, ModelDataOrigin.EXTERNAL
        if isinstance(form, ModelStateCodec) and data.__class__ is dict:
            if get_adapter(form.cls).keeps_dict_with_unknown_keys and form.find_unknown_keys(data):
                return data
            if data.keys() <= form.layout.fields.keys():
                origin = ModelDataOrigin.STORED
        reader = self._public.create_reader(origin)
        if reader is None:
            return data
        try:
            return attach_unknown_json_fields(
                reader.read(write_json(to_table_storage_form(data))), data
            )
        except VALIDATION_ERRORS:
            return data

    def parse_user_entered_json(self, text: bytes) -> Any:
        """Parse user-supplied JSON, and return a value of the table's declared type.

        The JSON has the same format as the results of state queries.

        Raises:
            ValueError: the JSON does not fit the type, or contains asterisks in place of a
                secret.
        """
        if _MASK in text:
            message = "it contains a masked secret; enter the secret itself"
            raise ValueError(message)
        if self._public.reader is None:
            return self.convert_json(text)
        data = read_json(text)
        # The JSON of a topic differs from that of a row in the aliases of pydantic dataclasses.
        topic_reader = self._public.create_reader(ModelDataOrigin.EXTERNAL) or self._public.reader
        with suppress(*VALIDATION_ERRORS):
            as_in_topics = topic_reader.read(text)
            forms = write_json(as_in_topics), self._public.encode(as_in_topics)
            in_topic, in_row = (_count_shared_json_keys(read_json(each), data) for each in forms)
            if in_topic > in_row:
                return as_in_topics
        validated = self._public.reader.read(text)
        value = self._unhinted.choose_closest_value(validated, data, text)
        value = value if value.__class__ is validated.__class__ else validated
        return topic_reader.read(text) if _lacks_required_field(value) else value


def create_typed_codec(
    table: str, kind: Any, has_unconverted_entries: Callable[[], bool]
) -> TypedValueCodec | None:
    """Return a codec that restores a table's values as their declared type, ``kind``.

    Return None if no such codec is needed. That is the case if no type is declared, and for
    Faust models, `Decimal`, `bytes` and plain JSON types. ``has_unconverted_entries`` is passed to
    `UnhintedEntryReader`.
    """
    if kind in (None, Decimal, bytes) or (isinstance(kind, type) and issubclass(kind, ModelT)):
        return None
    form = get_state_codec(kind)
    return (
        None if is_json_type(form) else TypedValueCodec(table, kind, form, has_unconverted_entries)
    )


def convert_keys_to_declared_types(kind: Any, value: Any) -> Any:
    """Convert parsed JSON to the declared type ``kind``, to restore its dict keys.

    The keys of a JSON object are always strings. If ``kind`` is ``dict[int, str]``, for
    example, ``{"1": "a"}`` becomes ``{1: "a"}``. Return ``value`` unchanged if it does not
    match ``kind``, or if the converted value would encode to different JSON.
    """
    if not isinstance(value, dict | list) or kind in (None, dict, list):
        return value
    text = write_json(value)
    with suppress(ConfigError, *VALIDATION_ERRORS):
        reader = get_model_reader(kind)
        if reader is not None and read_json(write_json(typed := reader.read(text))) == value:
            return typed
    return value


def encode_untyped_row(value: Any) -> bytes:
    """Encode a value in the format of a table that declares no value type.

    If that fails, encode an approximate JSON form of the value instead.
    """
    try:
        return write_with_type_hint(value)
    except VALIDATION_ERRORS:
        return write_table_json(_build_fallback_json(value))


def _lacks_required_field(value: Any) -> bool:
    """Return whether an object at any depth is incomplete, because its aliases were not read."""
    if declares_fields(value.__class__):
        accessor = get_instance_state_accessor(value.__class__)
        value = accessor.get_state(value)
        if any(each.is_required and name not in value for name, each in accessor.fields.items()):
            return True
    if isinstance(value, dict):
        value = [*cast("dict[Any, Any]", value).values()]
    is_container = isinstance(value, list | tuple | set | frozenset | deque)
    return is_container and any(map(_lacks_required_field, cast("list[Any]", value)))


def _count_shared_json_keys(presented: Any, typed: Any) -> int:
    """Count the JSON object keys of ``typed`` that ``presented`` has too, at any depth.

    A model may be encoded with its field names or with their aliases. This check helps to find
    out which names a user chose when entering a table value as JSON.

    ``typed`` is the user's JSON. ``presented`` is the same value, decoded and then encoded
    again in one of the two ways. If a key is missing, the user chose different names.
    """
    if presented.__class__ is dict and typed.__class__ is dict:
        shared = presented.keys() & typed.keys()
        return sum(1 + _count_shared_json_keys(presented[key], typed[key]) for key in shared)
    if presented.__class__ is list and typed.__class__ is list:
        return sum(map(_count_shared_json_keys, presented, typed))
    return 0


def _build_fallback_json(value: Any) -> Any:
    """Convert a value to approximate JSON data, for when its normal serializer fails.

    Secrets stay masked.
    """
    cls = value.__class__
    if declares_fields(cls):
        state = get_instance_state_accessor(cls).get_state(value).items()
        public = ((name, each) for name, each in state if not name.startswith((ATTRIBUTE, "_")))
        return {name.lstrip(EXTRA): _build_fallback_json(each) for name, each in public}
    if isinstance(value, dict):
        return {
            str(key): _build_fallback_json(each)
            for key, each in cast("dict[Any, Any]", value).items()
        }
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [*map(_build_fallback_json, cast("list[Any]", value))]
    try:
        return read_json(write_table_json(value))
    except TypeError:
        return str(value) if cls.__str__ is not object.__str__ else cls.__name__


def _is_deep_equal(found: Any, value: Any) -> bool:
    """Return whether two values are equal, including attributes that ``==`` ignores."""
    cls = value.__class__
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value)
        return found.keys() == members.keys() and all(
            _is_deep_equal(found[key], each) for key, each in members.items()
        )
    if declares_fields(cls):
        state_of = get_instance_state_accessor(cls).get_state
        return found.__class__ is cls and _is_deep_equal(state_of(found), state_of(value))
    if isinstance(value, list | tuple):
        items = cast("list[Any]", value)
        return len(found) == len(items) and all(map(_is_deep_equal, found, items))
    if cls.__eq__ is object.__eq__ and found is not value:
        # An object without equality, such as a lock, is compared by its visible state.
        state_of = get_instance_state_accessor(cls).get_state
        return found.__class__ is cls and _is_deep_equal(state_of(found), state_of(value))
    try:
        return capture_state(found, ANY) == capture_state(value, ANY)
    except UnstorableError:
        return is_equal(found, value)
