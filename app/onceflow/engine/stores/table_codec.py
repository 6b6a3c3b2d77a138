"""Encodes keys and values of tables as Faust does, and decodes them to what was given.

The store key of a table without windows is Faust's changelog key. Faust writes keys of bytes as
they are and others as JSON, so ``b"17"`` and ``17`` give the same bytes. Where bytes are ambiguous,
a note before the row's value says what the key was (see `json_notes`).

Inside of other JSON, as in the keys of windows and sets, Faust writes bytes as Python shows them,
``"b'ann'"``. Earlier versions wrote them bare there; such rows are still found.
"""

from __future__ import annotations

from datetime import date, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, Protocol, cast
from uuid import UUID

from faust.exceptions import KeyDecodeError
from faust.types import ModelT

from onceflow.columns.json_parsing import read_strictly, write_plain
from onceflow.columns.model_decoding import has_fields
from onceflow.columns.type_inspection import alternatives_of, is_named_tuple, types_in
from onceflow.engine.clients.faust_internals import model_fields
from onceflow.engine.serde.json_codec import is_json, json_of
from onceflow.engine.serde.key_codecs import key_decoder
from onceflow.engine.serde.key_identity import (
    Variety,
    check_whole,
    is_compared_by_fields,
    key_json,
    variety_of,
)
from onceflow.engine.serde.typed_json import (
    note_before,
    note_of,
    restored,
    spelled,
)
from onceflow.engine.stores.value_codec import ValueCodec
from onceflow.errors import SerializationError
from onceflow.state.set_rows import bare

if TYPE_CHECKING:
    from faust.tables.table import Table

_TOLD_BY_JSON = frozenset({str, int})
_BYTES = "bytes"
_BYTES_MARK = spelled(_BYTES)


class _ClosesWindows(Protocol):
    """The part of `StoredTable` that a codec needs beyond Faust's table."""

    def closes_windows(self) -> bool: ...


class PlainCodec:
    """Keys and values of a table without windows."""

    windowed = False

    def __init__(self, table: Table) -> None:
        self.name = table.name
        registry = table.app.serializers
        self._registry = registry
        self._key_type, self._key_serializer = table.key_type, table.key_serializer
        values = self.values = ValueCodec(table)
        self.written, self.stable = values.written, values.stable
        self.encode_value, self.decode_value = values.encode_value, values.decode_value
        self._value_type, self._value_serializer = values.value_type, table.value_serializer
        self._json_values = is_json(table.value_serializer)
        self._json_keys = is_json(table.key_serializer)
        self._takes_bytes = self._json_keys and table.key_type in (None, str)
        self._has_bytes = table.key_type is str
        self.marks_keys = table.key_type is None and self._json_keys and self._json_values
        self._has_callback = cast("_ClosesWindows", table).closes_windows()
        self._decode_key = key_decoder(registry, table.key_type, table.key_serializer)
        self._ambiguous_fields = _ambiguous_fields(table.key_type) if self._json_keys else []
        self._may_round = self._json_keys and _may_round(table.key_type)

    def store_key(self, key: Any) -> bytes:
        """Encode a key as Faust does."""
        if key.__class__ is bytes:
            return key
        if self._json_keys and key.__class__ is str:
            try:
                return write_plain(key)
            except UnicodeEncodeError:
                return json_of(key)
        if self._json_keys and key.__class__ is int:
            return b"%d" % key
        if self._json_keys and key is not None:
            check_whole(key)
            if key.__class__ is tuple or not isinstance(key, ModelT | bytes):
                return key_json(key)
        encoded = self._registry.dumps_key(self._key_type, key, serializer=self._key_serializer)
        if encoded is None:
            message = f"Table {self.name}: the key cannot be None. Nothing was written."
            raise TypeError(message)
        return encoded

    def variety(self, key: Any) -> Variety:
        """Return how many spellings a key has."""
        return variety_of(key) if self._json_keys else Variety.ONE

    def former_key(self, key: Any) -> bytes | None:
        """Return None: earlier versions wrote the same keys."""
        del key

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return the store key: both are the same bytes."""
        return store_key

    def key_mark(self, key: Any) -> bytes:
        """Return the note that goes before the key's value; empty if the key's bytes suffice."""
        if not self.marks_keys:
            if has_fields(self._key_type):
                if is_compared_by_fields(key) or is_named_tuple(key.__class__):
                    self._check_returned(key)
            elif (self._may_round and _becomes_text(key)) or (
                self._ambiguous_fields
                and isinstance(key, cast("type", self._key_type))
                and any(_becomes_text(getattr(key, name)) for name in self._ambiguous_fields)
            ):
                self._check_returned(key)
            return b""
        if key.__class__ is tuple and _TOLD_BY_JSON.issuperset(map(type, key)):
            return b""
        if key.__class__ is not bytes:
            note = note_of(key)
            return b"" if note is None or self.key_of(self.store_key(key)) == key else spelled(note)
        self._has_bytes = True
        try:
            read_strictly(key)
        except ValueError:
            return b""
        except RecursionError:
            pass  # How deep JSON can be read depends on the caller.
        return _BYTES_MARK

    def _check_returned(self, key: Any) -> None:
        """Reject a key that iteration and callbacks would return as a different one."""
        try:
            returned = self._decode_key(self.store_key(key))
        except KeyDecodeError as error:
            if not self._has_callback:
                return  # Only a program that iterates fails, with this error.
            problem = f"cannot be read back for the table's callback: {error}"
        else:
            if returned == key:
                return
            problem = f"would be read back as {returned!r:.200}"
        raise SerializationError(
            f"Table {self.name}: the key {key!r:.200} {problem}. Nothing was written. Use a tuple "
            "of the fields as the key, or remove key_type=, which keeps the stored entries and "
            "returns their keys as dicts."
        )

    def key_of(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode the key of a row; a JSON list becomes a tuple again."""
        if not self._takes_bytes:
            return _hashable(self._decode_key(store_key))
        note = note_before(row)
        if note == _BYTES:
            return store_key
        try:
            key = read_strictly(store_key)
        except ValueError:
            return store_key
        if self._has_bytes and note is None and isinstance(key, int | float):
            # Stock Faust and earlier versions made no notes; this agent uses keys of bytes.
            return store_key
        return _hashable(restored(key, note))

    def inner_key(self, key: Any) -> bytes:
        """Encode a key for use inside of other JSON."""
        if key.__class__ is bytes and self._takes_bytes:
            self._has_bytes = True
            return json_of(str(key))
        return self.store_key(key)

    def former_inner_key(self, key: Any) -> bytes | None:
        """Return what earlier versions wrote for a key of bytes; None for other keys."""
        return key if key.__class__ is bytes and self._takes_bytes else None

    def key_of_inner(self, inner: bytes, row: bytes = b"") -> Any:
        """Decode what `inner_key` gave."""
        found = bare(inner) if self._takes_bytes else inner
        return self.key_of(inner, row) if found is inner else found

    def member_text(self, member: Any) -> bytes:
        """Encode a member of a set as Faust does; equal members are equal bytes."""
        check_whole(member)
        if self._value_type is None:
            return json_of(str(member) if member.__class__ is bytes else member)
        encoded = self._registry.dumps_value(
            self._value_type, member, serializer=self._value_serializer
        )
        return b"null" if encoded is None else encoded

    def member_of(self, text: bytes) -> Any:
        """Decode what `member_text` gave."""
        found = bare(text) if self._value_type is None else text
        return _hashable(self.decode_value(text)) if found is text else found


def _ambiguous_fields(kind: Any) -> list[str]:
    """Return the fields of a Faust model whose type allows both a text and other values."""
    if not (isinstance(kind, type) and issubclass(kind, ModelT)):
        return []
    found: list[str] = []
    for name, annotation in model_fields(kind).items():
        kinds = [each for each in alternatives_of(annotation) if each is not type(None)]
        if Any in kinds or object in kinds or (str in kinds and len(kinds) > 1):
            found.append(name)
    return found


def _may_round(kind: Any) -> bool:
    """Return whether a type has a union in which a decimal may be decoded as a float."""
    parts = types_in(kind, lambda each: isinstance(each, type))
    return any(float in each and Decimal in each for each in map(alternatives_of, parts))


def _becomes_text(part: Any) -> bool:
    """Return whether a part of a key has a value that JSON does not tell from its text."""
    if isinstance(part, tuple | list):
        return any(map(_becomes_text, cast("list[Any]", part)))
    return isinstance(part, Decimal | UUID | date | time)


def _hashable(key: Any) -> Any:
    if isinstance(key, list):
        return tuple(tuple(v) if isinstance(v, list) else v for v in cast("list[Any]", key))
    return key
