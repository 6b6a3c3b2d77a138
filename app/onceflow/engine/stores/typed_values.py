"""Table values of a declared type that Faust cannot decode, such as a dataclass or ``list[Order]``.

A row is the JSON that the value's class presents to others. Queries show that JSON, and stock Faust
and earlier releases read it. A note in the row turns it into the value's state (see `json_notes`
and `state_forms`), from which the value is restored without running the code of its class.

Rows of those other writers have no state note. They are read by the class's library if that leaves
their content unchanged, and field by field otherwise, so they always open.
"""

from __future__ import annotations

import dataclasses
import math
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from decimal import Decimal
from functools import cached_property
from typing import Any, Final, cast

from faust.types import ModelT

from onceflow.columns.json_parsing import NestedTooDeepError, read_json
from onceflow.columns.model_decoding import ModelReader, Origin, plain
from onceflow.columns.type_inspection import has_fields
from onceflow.engine.serde.class_layouts import ATTRIBUTE, EXTRA, declares_fields, layout_of
from onceflow.engine.serde.json_codec import json_of, write_json
from onceflow.engine.serde.json_patches import SAME, patch_of
from onceflow.engine.serde.object_state import (
    ANY,
    Fields,
    Form,
    UnresolvedError,
    UnstorableError,
    capture,
    form_of,
    forms_in,
    is_json_type,
    restore,
)
from onceflow.engine.serde.subscript_access import Members
from onceflow.engine.serde.typed_codecs import model_reader
from onceflow.engine.serde.typed_json import (
    BY_TYPE,
    is_noted,
    noted_row,
    read_value,
    state_in,
    with_state,
)
from onceflow.errors import ConfigError

_OF_CLASSES: Final = (
    ValueError,
    TypeError,
    LookupError,
    ArithmeticError,
    AttributeError,
    AssertionError,
    RuntimeError,
    UserWarning,
)
"""What validators and serializers raise for data that does not fit."""

_MASK: Final = b"**********"
"""What pydantic shows in place of a secret."""
_UNREAD: Final[Any] = object()
_ORDERED: Final = (list, tuple, deque)


class DeclaredValues:
    """Encodes and decodes the values of one declared type."""

    def __init__(self, table: str, kind: Any, form: Form) -> None:
        self._table, self._kind, self.form = table, kind, form
        self._is_class = has_fields(kind)
        self._has_classes = any(isinstance(each, Fields) for each in forms_in(form))

    def written(self, value: Any) -> tuple[bytes, None]:
        """Return the row of a value, and no copy of it.

        Raises:
            TypeError: the value would not be read back as it is.
        """
        given = value
        if self._is_class and value.__class__ is not self._kind:
            if value.__class__ is bytes:
                return value, None  # It is JSON already, as for Faust.
            value = self.converted({**value}) if isinstance(value, dict) else value
        try:
            state = capture(value, self.form)
        except (UnstorableError, RecursionError) as error:
            return self._by_library(value, error), None
        try:
            row = self._presented(given)
        except _OF_CLASSES:
            row = json_of(_outline(given))
        is_plain_scalar = not self._has_classes and row[:1] not in b"{["
        if is_plain_scalar and patch_of(read_json(row), state) == SAME:
            return row, None
        return with_state(row, state, BY_TYPE), None

    def _presented(self, value: Any) -> bytes:
        """Return the row as earlier releases write it."""
        if self._is_class and not isinstance(value, tuple | ModelT):
            return write_json(plain(value))
        return noted_row(value)

    def _by_library(self, value: Any, error: Exception) -> bytes:
        """Return a row without state for a value that only its class's own code can restore."""
        try:
            row = self._presented(value)
            if _is_same(self.read(row), value):
                return row
        except _OF_CLASSES:
            pass  # The first error names the cause.
        cause = "it contains itself" if isinstance(error, RecursionError) else error
        raise TypeError(
            f"Table {self._table}: a value of class {type(value).__qualname__} would not be read "
            f"back as it is: {cause}. Nothing was written. Store that part as plain data, or "
            "declare its class as the type of its field. See app/docs/table-values.md."
        ) from error

    def read(self, row: bytes) -> Any:
        """Return the value of a row."""
        found = state_in(row, BY_TYPE)
        if found is not None:
            return restore(found[0], self.form)
        data = read_value(row)
        if not self._has_classes or data is None:
            return restore(data, self.form)
        # A library would replace the container that the row's note has restored.
        is_restored = not self._is_class and data.__class__ not in (list, dict) and is_noted(row)
        value = self._closest(_UNREAD if is_restored else self._validated(row), data, row)
        return _with_unknown(value, data)

    def _validated(self, row: bytes) -> Any:
        """Return what the class's library makes of a row, or `_UNREAD`."""
        reader = self._reader
        if reader is None:
            return _UNREAD
        try:
            return reader.made(read_value(row)) if is_noted(row) else reader.read(row)
        except NestedTooDeepError:
            raise
        except _OF_CLASSES:
            return _UNREAD

    @cached_property
    def _reader(self) -> ModelReader | None:
        return self._reader_of(Origin.STORED)

    def _reader_of(self, origin: Origin) -> ModelReader | None:
        try:
            return model_reader(self._kind, origin)
        except ConfigError:
            return None

    def _closest(self, validated: Any, data: Any, row: bytes) -> Any:
        """Return the validated value, unless validation has changed what the row says."""
        changed = math.inf if validated is _UNREAD else self._changes(validated, row)
        if not changed:
            return validated
        try:
            unchecked = restore(data, self.form)
        except UnresolvedError:
            unchecked = Members(data) if data.__class__ is dict else data
        is_closer = validated is _UNREAD or self._changes(unchecked, row) < changed
        return unchecked if is_closer else validated

    def _changes(self, value: Any, row: bytes) -> float:
        """Return in how many places the JSON of a value differs from a row."""
        form = self.form
        has_extras = isinstance(form, Fields) and form.layout.has_extras
        if (
            has_extras
            and isinstance(value, form.cls)
            and cast("Fields", form).known & {*value.model_extra}
        ):
            return math.inf  # The alias of a field was taken for an extra field.
        try:
            return _differences(read_json(self._presented(value)), read_json(row))
        except _OF_CLASSES:
            return math.inf

    def converted(self, data: Any) -> Any:
        """Return the declared type's value for plain data; the data itself if it does not fit."""
        form, origin = self.form, Origin.EXTERNAL
        if isinstance(form, Fields) and data.__class__ is dict:
            if dataclasses.is_dataclass(form.cls) and form.unknown(data):
                return data
            if data.keys() <= form.layout.fields.keys():
                origin = Origin.STORED
        reader = self._reader_of(origin)
        if reader is None:
            return data
        try:
            return _with_unknown(reader.read(write_json(plain(data))), data)
        except _OF_CLASSES:
            return data

    def parse(self, text: bytes) -> Any:
        """Return the value for JSON that an operator typed, in the form that queries show.

        Raises:
            ValueError: the JSON does not fit the type, or has a masked secret.
        """
        if _MASK in text:
            message = "it contains a masked secret; enter the secret itself"
            raise ValueError(message)
        if self._reader is None:
            return self.read(text)
        data = read_json(text)
        # The JSON of a topic differs from that of a row in the aliases of pydantic dataclasses.
        with suppress(*_OF_CLASSES):
            as_in_topics = (self._reader_of(Origin.EXTERNAL) or self._reader).read(text)
            forms = write_json(as_in_topics), self._presented(as_in_topics)
            fits_topic, fits_row = (_covers(read_json(each), data) for each in forms)
            if fits_topic and not fits_row:
                return as_in_topics
        validated = self._reader.read(text)
        value = self._closest(validated, data, text)
        return value if value.__class__ is validated.__class__ else validated


def declared_values(table: str, kind: Any) -> DeclaredValues | None:
    """Return the codec of a type, unless it is one of Faust's or says no more than JSON does."""
    if kind in (None, Decimal, bytes) or (isinstance(kind, type) and issubclass(kind, ModelT)):
        return None
    form = form_of(kind)
    return None if is_json_type(form) else DeclaredValues(table, kind, form)


def with_declared_keys(kind: Any, value: Any) -> Any:
    """Return JSON data whose mappings have the keys that a type declares, if the data fits it."""
    if not isinstance(value, dict | list) or kind in (None, dict, list):
        return value
    text = write_json(value)
    with suppress(ConfigError, *_OF_CLASSES):
        reader = model_reader(kind)
        if reader is not None and read_json(write_json(typed := reader.read(text))) == value:
            return typed
    return value


def presented_row(value: Any) -> bytes:
    """Return the row of a value as a table without a declared type has it, or else an outline."""
    try:
        return noted_row(value)
    except _OF_CLASSES:
        return json_of(_outline(value))


def _with_unknown(value: Any, data: Any) -> Any:
    """Return a value whose objects keep the members without a field as attributes."""
    cls = value.__class__
    inner: Iterable[tuple[Any, Any]] = ()
    if data.__class__ is dict and declares_fields(cls):
        form = cast("Fields", form_of(cls))
        for name in form.unknown(data) if form.layout.has_dict else ():
            if isinstance(name, str) and not hasattr(cls, name):
                value.__dict__.setdefault(name, data[name])
        state = form.layout.state_of(value)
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
        _with_unknown(part, stored)
    return value


def _covers(presented: Any, typed: Any) -> bool:
    """Return whether a JSON document has every member name of another, at any depth."""
    if presented.__class__ is dict and typed.__class__ is dict:
        return all(key in presented and _covers(presented[key], typed[key]) for key in typed)
    if presented.__class__ is list and typed.__class__ is list:
        return all(map(_covers, presented, typed))
    return True


def _differences(presented: Any, stored: Any) -> int:
    """Return in how many places two JSON documents differ, among the members that both have."""
    if presented.__class__ is dict and stored.__class__ is dict:
        return sum(_differences(presented[key], stored[key]) for key in presented.keys() & stored)
    if presented.__class__ is list and stored.__class__ is list and len(presented) == len(stored):
        # The items of a set come in any order.
        is_reordered = sorted(map(str, presented)) == sorted(map(str, stored))
        return 0 if is_reordered else sum(map(_differences, presented, stored))
    return int(presented != stored and str(presented) != str(stored))


def _outline(value: Any) -> Any:
    """Return JSON data for a value that its library cannot write. Secrets stay masked."""
    cls = value.__class__
    if declares_fields(cls):
        state = layout_of(cls).state_of(value).items()
        public = ((name, each) for name, each in state if not name.startswith((ATTRIBUTE, "_")))
        return {name.lstrip(EXTRA): _outline(each) for name, each in public}
    if isinstance(value, dict):
        return {str(key): _outline(each) for key, each in cast("dict[Any, Any]", value).items()}
    if isinstance(value, list | tuple | set | frozenset | deque):
        return [*map(_outline, cast("list[Any]", value))]
    try:
        return read_json(json_of(value))
    except TypeError:
        return str(value) if cls.__str__ is not object.__str__ else cls.__name__


def _is_same(found: Any, value: Any) -> bool:
    """Return whether a value was read back whole, also in the attributes that ``==`` ignores."""
    cls = value.__class__
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value)
        return found.keys() == members.keys() and all(
            _is_same(found[key], each) for key, each in members.items()
        )
    if declares_fields(cls):
        state_of = layout_of(cls).state_of
        return found.__class__ is cls and _is_same(state_of(found), state_of(value))
    if isinstance(value, list | tuple):
        items = cast("list[Any]", value)
        return len(found) == len(items) and all(map(_is_same, found, items))
    if cls.__eq__ is object.__eq__ and found is not value:
        # An object without equality, such as a lock, is compared by what can be seen of it.
        state_of = layout_of(cls).state_of
        return found.__class__ is cls and _is_same(state_of(found), state_of(value))
    try:
        return capture(found, ANY) == capture(value, ANY)
    except UnstorableError:
        return bool(found == value)
