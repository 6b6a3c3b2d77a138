"""What a table partition needs from its codec, and the search for equal keys through one."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol

from faust.exceptions import KeyDecodeError

from onceflow.engine.stores.equal_key_lookup import (
    Seek,
    has_same_quote_count,
    iter_equal_keys,
)
from onceflow.serialization.tables.ambiguous_keys import AmbiguousKeyWarnings
from onceflow.serialization.tables.key_equality import (
    KeyEncodingCount,
    check_key_lossless,
    encode_full_key_json,
    encode_key_json,
)


class TableCodec(Protocol):
    """Encodes a table's keys and values. Plain and windowed tables differ in their keys.

    Attributes:
        name: the table's name in the store.
        windowed: whether keys have the form (key, (start, end)).
        marks_keys: whether a hint about the key's type is stored with the value. This is needed if
            the table declares no key type.
        key_warnings: reports keys that JSON does not tell apart as Python does.
        stable: the classes whose values are unchanged by encoding and decoding.
    """

    name: str
    windowed: bool
    marks_keys: bool
    key_warnings: AmbiguousKeyWarnings
    stable: frozenset[type[Any]]

    def store_key(self, key: Any) -> bytes:
        """Encode a key as a store key."""
        ...

    def variety(self, key: Any, /) -> KeyEncodingCount:
        """Return whether ``key`` has one possible encoding or several.

        Keys that are equal in Python can have different JSON, like 1 and 1.0. In a windowed
        table, the result does not depend on the window.
        """
        ...

    def legacy_key(self, key: Any) -> bytes | None:
        """Return the store key that embeds a ``bytes`` key unchanged, instead of its repr.

        Return None if that is the usual store key. A row that exists under the other
        store key stays there until it is deleted.
        """
        ...

    def key_type_hint(self, key: Any) -> bytes:
        """Return the key's type hint: the bytes that identify its Python type.

        The hint is stored in front of the entry's value.
        """
        ...

    def changelog_key(self, store_key: bytes) -> bytes:
        """Convert a key of the state store to its changelog key, in Faust's format."""
        ...

    def changelog_keys(self, store_keys: list[bytes]) -> list[bytes]:
        """Return the changelog key for each of ``store_keys``, in a new list."""
        ...

    def decode_key(self, store_key: bytes, row: bytes = b"") -> Any:
        """Decode a store key. ``row`` is the stored value, which may record the key's type."""
        ...

    def encode_value(self, value: Any) -> bytes:
        """Encode a value as Faust does."""
        ...

    def encode_with_copy(
        self, value: Any, replaced: bytes | None = None, seen: bytes | None = None
    ) -> tuple[bytes, Any]:
        """Encode a value, and return ``(encoded, copy)``.

        Some codecs make a copy of the value as a by-product of encoding. The cache can hand
        that copy to the next read instead of decoding the bytes. ``copy`` is None if the codec
        made no copy. ``replaced`` is the entry's present row, whose unknown fields are kept.
        ``seen`` is a row that this process has encoded or decoded before.
        """
        ...

    def decode_value(self, row: bytes) -> Any:
        """Decode a value as Faust does."""
        ...


def find_equal_store_key(
    codec: TableCodec,
    key: Any,
    head: bytes,
    seek: Seek,
    mark_at: Callable[[bytes], bytes | None],
) -> bytes | None:
    """Find a stored key that equals ``key`` in Python, and return its store key, or None.

    Equal keys can be encoded differently. For example, a lookup of 1 must find the entry for 1.0.

    Args:
        codec: encodes and decodes the table's keys.
        key: the key to look for.
        head: the prefix of the store keys to search, such as the bounds of a window.
        seek: returns the first store key in a range.
        mark_at: returns the type hint stored under a store key; None if there is no such key.
    """
    inner = key[0] if codec.windowed else key
    for found in iter_equal_keys(inner, head, seek):
        mark = mark_at(found)
        if mark is None:
            continue
        hint = codec.key_type_hint(key)
        own = encode_full_key_json(inner) if check_key_lossless(inner) else encode_key_json(inner)
        if mark in {b"", hint} and has_same_quote_count(text := found[len(head) :], own):
            # Faust stores no hints, so an entry without one may have this key's type after all.
            if mark != hint and _list_strings(text) != _list_strings(own):
                codec.key_warnings.warn_untyped_entry(inner, text)
            return found
        with suppress(KeyDecodeError):
            stored = codec.decode_key(found, mark)
            if (stored[0] if codec.windowed else stored) == inner:
                return found
    return None


def _list_strings(text: bytes) -> list[bytes]:
    return sorted(text.split(b'"')[1::2])
