"""Finds the stored forms of a key prefix, for the scans of queries and of agents."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import orjson

from onceflow.serialization.json_parsing import encode_plain_json
from onceflow.serialization.tables.key_equality import encode_key_json

type KeyPrefix = str | bytes | tuple[Any, ...]
"""The start of a key's text, or the first members of a tuple key."""

type KeyRange = tuple[bytes, bytes | None]
"""The store keys from the first on, and below the second unless that is None."""


def prefix_encodings(prefix: KeyPrefix) -> tuple[bytes, ...]:
    """Return the possible stored forms of a prefix, in order. No key has more than one of them.

    A key may be stored as raw bytes, as a JSON string, or as a JSON string in Faust's notation for
    bytes. So the forms of ``an`` include ``an``, ``"an`` and ``"b'an``.
    """
    if isinstance(prefix, tuple):
        whole = encode_key_json(prefix)
        return (whole[:-1] + b",", whole) if prefix else (b"[",)
    raw = _to_bytes(prefix)
    text = encode_plain_json(_to_text(prefix))[:-1]
    forms = {raw, text}
    if text.startswith(b'"b'):  # Timers and versions escape a string that looks like that notation.
        forms.add(b'"\\u0062' + text[2:])
    # Python chooses the quotes of the notation by the rest of the key.
    for quote in (b'"',) if b'"' in raw else (b'"', b"'"):
        forms.add(orjson.dumps(str(raw + quote)[:-2])[:-1])
    return tuple(sorted(each for each in forms if not each.startswith((*forms - {each},))))


def list_prefix_ranges(prefixes: Iterable[bytes]) -> list[KeyRange]:
    return [(each, find_prefix_end(each)) for each in prefixes]


def find_prefix_end(prefix: bytes) -> bytes | None:
    """Return the first key after all keys with this prefix, or None if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else None


def is_false_match(key: object, prefix: KeyPrefix) -> bool:
    """Return whether only the encoding of a string or ``bytes`` key has a form of the prefix."""
    if not isinstance(key, str | bytes):
        return False
    if isinstance(prefix, tuple):
        return True
    if isinstance(key, str):
        return not key.startswith(_to_text(prefix))
    return not key.startswith(_to_bytes(prefix))


def _to_bytes(prefix: str | bytes) -> bytes:
    if isinstance(prefix, bytes):
        return prefix
    try:
        return prefix.encode(errors="surrogateescape")
    except UnicodeEncodeError:  # It has half of a surrogate pair.
        return prefix.encode(errors="surrogatepass")


def _to_text(prefix: str | bytes) -> str:
    return prefix if isinstance(prefix, str) else prefix.decode(errors="surrogateescape")
