"""Encodes table keys and values as Faust does, and decodes them to their original types.

In a table without windows, the store key is Faust's changelog key. Faust writes a bytes key
unchanged and other keys as JSON, so ``b"17"`` and ``17`` have the same encoding. For such ambiguous
keys, a type hint in front of the stored value records the key's type (see `type_preserving_json`).

In windowed tables and set tables, the key is embedded in a larger JSON value. There Faust writes
bytes as their Python repr, such as ``"b'ann'"``. Entries whose keys embed the raw bytes instead
are found too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, cast, get_origin

from faust.exceptions import KeyDecodeError
from faust.types import ModelT

from onceflow.engine.context.faust_internals import model_fields
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.serde.key_codecs import build_key_decoder
from onceflow.engine.serde.value_codec import ValueCodec
from onceflow.errors import SerializationError
from onceflow.serialization.json_parsing import encode_simple_json, parse_strict_json, read_json
from onceflow.serialization.libraries.type_annotations import get_union_alternatives
from onceflow.serialization.models.model_decoding import has_fields
from onceflow.serialization.models.type_inspection import is_named_tuple
from onceflow.serialization.stored_value import encode_hint, read_leading_hint
from onceflow.serialization.tables.ambiguous_keys import (
    AmbiguousKeyWarnings,
)
from onceflow.serialization.tables.key_equality import (
    KeyEncodingCount,
    check_key_lossless,
    count_equal_key_encodings,
    encode_full_key_json,
    encode_key_json,
    is_compared_by_fields,
)
from onceflow.serialization.tables.type_preserving_json import apply_type_hint, build_type_hint
from onceflow.serialization.topics.json_codec import is_json_serializer, write_table_json
from onceflow.state.set_table_codec import unquote_raw_bytes

if TYPE_CHECKING:
    from faust.tables.table import Table

_JSON_NATIVE_TYPES = frozenset({str, int})
_BYTES = "bytes"
_BYTES_MARK = encode_hint(_BYTES)


class _TableWithCloseCallback(Protocol):
    """A table that can report whether it has an ``on_window_close`` callback.

    `StoredTable` has this method, but Faust's tables do not.
    """

    def closes_windows(self) -> bool: ...


class UnwindowedTableCodec:
    """Encodes and decodes the keys and values of a table without windows."""

    windowed = False

    def __init__(self, table: Table) -> None:
        self.name = table.name
        registry = table.app.serializers
        self._registry = registry
        self._key_type, self._key_serializer = table.key_type, table.key_serializer
        values = self.values = ValueCodec(table)
        self.encode_with_copy, self.stable = values.encode_with_copy, values.stable
        self.encode_value, self.decode_value = values.encode_value, values.decode_value
        self._value_type, self._value_serializer = values.value_type, table.value_serializer
        self._json_values = is_json_serializer(table.value_serializer)
        self._json_keys = is_json_serializer(table.key_serializer)
        self._takes_bytes = self._json_keys and table.key_type in (None, str)
        self._has_bytes = table.key_type is str
        self.marks_keys = table.key_type is None and self._json_keys and self._json_values
        self._has_callback = cast("_TableWithCloseCallback", table).closes_windows()
        self._decode_key = build_key_decoder(registry, table.key_type, table.key_serializer)
        self._ambiguous_fields = (
            _find_string_or_other_fields(table.key_type) if self._json_keys else []
        )
        self._is_generic = self._json_keys and get_origin(table.key_type) is not None
        diagnostics = get_context(table.app).diagnostics
        self.key_warnings = AmbiguousKeyWarnings(diagnostics, "table", table.name)

    def store_key(self, key: Any) -> bytes:
        """Encode a key as Faust does."""
        if key.__class__ is bytes:
            return key
        if self._json_keys and key.__class__ is str:
            try:
                return encode_simple_json(key)
            except UnicodeEncodeError:
                return write_table_json(key)
        if self._json_keys and key.__class__ is int:
            return b"%d" % key
        if self._json_keys and key is not None:
            is_full = check_key_lossless(key)
            if is_full or key.__class__ is tuple or not isinstance(key, ModelT | bytes):
                return encode_full_key_json(key) if is_full else encode_key_json(key)
        encoded = self._registry.dumps_key(self._key_type, key, serializer=self._key_serializer)
        if encoded is None:
            message = f"Table {self.name}: the key cannot be None. Nothing was written."
            raise TypeError(message)
        return encoded

    def variety(self, key: Any) -> KeyEncodingCount:
        """Return whether the keys that equal ``key`` have one encoding or several.

        For example, 1 and 1.0 are equal in Python, but their JSON differs.
        """
        return count_equal_key_encodings(key) if self._json_keys else KeyEncodingCount.ONE

    def legacy_key(self, key: Any) -> bytes | None:
        """Return the second encoding under which a key may be stored.

        For this codec there is only one, so the result is always None.
        """
        del key

    def changelog_key(self, store_key: bytes) -> bytes:
        """Return the changelog key, which is identical to the store key."""
        return store_key

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Return the changelog key for each of ``store_keys``, in a new list."""
        return store_keys.copy()

    def key_type_hint(self, key: Any) -> bytes:
        """Return a hint about the key's Python type, to store in front of the entry's value.

        JSON loses some types: a UUID key, for example, would be decoded as a string. If the table
        has JSON keys and values and declares no key type, the hint lets the decoder restore the
        original key. The result is empty if no hint is needed.

        Other tables store no hints. A table with a declared key type warns if the key would be
        decoded as a different key.
        """
        if key.__class__ is tuple and _JSON_NATIVE_TYPES.issuperset(map(type, key)):
            return b""
        if not self.marks_keys:
            if self._may_be_read_back_changed(key):
                self._check_key_round_trip(key)
            return b""
        if key.__class__ is not bytes:
            hint = build_type_hint(key)
            return (
                b""
                if hint is None or self.decode_key(self.store_key(key)) == key
                else encode_hint(hint)
            )
        self._has_bytes = True
        try:
            _parse_key(key)
        except ValueError:
            return b""
        except RecursionError:
            pass  # How deep JSON can be read depends on the caller.
        return _BYTES_MARK

    def _may_be_read_back_changed(self, key: Any) -> bool:
        if has_fields(self._key_type):
            return is_compared_by_fields(key) or is_named_tuple(key.__class__)
        if self._ambiguous_fields and isinstance(key, cast("type", self._key_type)):
            return any(
                getattr(key, name).__class__ not in _JSON_NATIVE_TYPES
                for name in self._ambiguous_fields
            )
        return self._is_generic and not isinstance(key, bytes | list)

    def _check_key_round_trip(self, key: Any) -> None:
        """Warn if iteration and callbacks would receive another key.

        Raise `SerializationError` if the table's callback could not be called at all.
        """
        try:
            returned = self.decode_key(self.store_key(key))
        except KeyDecodeError as error:
            if not self._has_callback:
                return  # Only a program that iterates fails, with this error.
            raise SerializationError(
                f"Table {self.name}: the key {key!r:.200} cannot be read back for the table's "
                f"callback: {error}. Nothing was written. Use a tuple of the fields as the key, or "
                "remove key_type=, which keeps the stored entries and returns their keys as dicts."
            ) from error
        if returned != key:
            self.key_warnings.warn_read_back_changed(key, returned)

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key. A JSON list becomes a tuple again.

        ``row`` is the stored value, which may begin with a hint about the key's type.
        """
        if not self._takes_bytes:
            return _to_hashable(self._decode_key(store_key))
        hint = read_leading_hint(row)
        if hint == _BYTES:
            return store_key
        try:
            key = _parse_key(store_key)
        except ValueError:
            return store_key
        if self._has_bytes and hint is None and isinstance(key, int | float):
            # The entry may lack its hint, as Faust's do; this agent uses keys of bytes.
            return store_key
        return _to_hashable(apply_type_hint(key, hint))

    def encode_inner_key(self, key: Any) -> bytes:
        """Encode a key that is embedded in a larger JSON value, such as a window's key."""
        if key.__class__ is bytes and self._takes_bytes:
            self._has_bytes = True
            return write_table_json(str(key))
        return self.store_key(key)

    def legacy_inner_key(self, key: Any) -> bytes | None:
        """Return the old encoding of a ``bytes`` key that is part of a larger store key.

        The store keys of windows and sets contain the table key. The old encoding embeds a
        ``bytes`` key unchanged, so it is ``key`` itself.

        This applies only to tables with JSON keys and a ``key_type`` of None or ``str``. Return
        None for other tables, and for keys of other types.
        """
        return key if key.__class__ is bytes and self._takes_bytes else None

    def decode_inner_key(self, inner: bytes, row: bytes = b"") -> Any:
        """Decode a key that was embedded in a larger JSON value by `encode_inner_key`."""
        found = unquote_raw_bytes(inner) if self._takes_bytes else inner
        return self.decode_key(inner, row) if found is inner else found

    def encode_member(self, member: Any) -> bytes:
        """Encode a set member as Faust does."""
        if check_key_lossless(member) and self._json_values:
            return encode_full_key_json(member)
        if self._value_type is None:
            return write_table_json(str(member) if member.__class__ is bytes else member)
        encoded = self._registry.dumps_value(
            self._value_type, member, serializer=self._value_serializer
        )
        return b"null" if encoded is None else encoded

    def decode_member(self, text: bytes) -> Any:
        """Decode a member of a set in a set table."""
        found = unquote_raw_bytes(text) if self._value_type is None else text
        return _to_hashable(self.values.decode_member(text)) if found is text else found


def _find_string_or_other_fields(kind: Any) -> list[str]:
    """Return the fields of a Faust model that may hold either a string or another value.

    An example is a field of type ``str | UUID`` or ``Any``. JSON stores a UUID as a string, so
    such a field may be decoded as the wrong type. The list is empty if ``kind`` is not a Faust
    model.
    """
    if not (isinstance(kind, type) and issubclass(kind, ModelT)):
        return []
    found: list[str] = []
    for name, annotation in model_fields(kind).items():
        kinds = [each for each in get_union_alternatives(annotation) if each is not type(None)]
        if Any in kinds or object in kinds or (str in kinds and len(kinds) > 1):
            found.append(name)
    return found


def _parse_key(text: bytes) -> Any:
    """Parse a store key. Tuples may contain infinity, and strings half of a surrogate pair."""
    return read_json(text) if text.startswith((b"[", b'"')) else parse_strict_json(text)


def _to_hashable(key: Any) -> Any:
    if isinstance(key, list):
        return tuple(tuple(v) if isinstance(v, list) else v for v in cast("list[Any]", key))
    return key
