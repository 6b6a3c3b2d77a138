"""Rows of set tables: one per member, folded from Faust's log of set operations.

Faust's changelog of a ``SetTable`` is a log of operations, not of values: its key is
``[operation, key]`` and its value one member (add, discard) or ``[added, removed]`` (update),
all of them JSON. Source: https://github.com/faust-streaming/faust/blob/v0.15.3/faust/tables/sets.py

In a store each member is a row of its own without a value, so that adding to a large set writes one
row, and folding operations in order is the same as writing and deleting rows in order:

    16 bytes  window bounds, only in windowed tables, see ``keys``
    4 bytes   length of the set's key
    n bytes   the set's key, its JSON
    m bytes   the member, its JSON

Without a ``key_type`` Faust has bytes. It writes them into JSON as Python shows them: ``"b'ann'"``.
Rows have the same form. Earlier versions wrote the bare bytes into rows and changelogs; when a
changelog has bare bytes, they are folded into rows of the present form.

Sans-IO: imports no rocksdict.
"""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Sequence
from typing import cast

import msgspec
import orjson

from onceflow.columns.json_parsing import plain_json, read_json, read_strictly
from onceflow.errors import DeserializationError
from onceflow.state.keys import BOUNDS_BYTES, from_changelog, to_changelog

ADD, DISCARD, UPDATE = 0x1, 0x2, 0xF
"""Faust's numbers of the operations."""

BYTES_SHOWN = (b"\"b'", b'"b\\"')
"""Beginnings of the JSON of bytes as Python shows them."""

PRESENT = b""
"""The value of a member's row."""

_LENGTH_BYTES = 4
_BARE_KEY = re.compile(rb"\[(\d+),(.*)\]", re.DOTALL)
"""A changelog key of earlier versions whose set has a key of bytes."""


def set_prefix(inner: bytes, bounds: bytes = b"") -> bytes:
    """Return how the keys of one set's rows begin: its window's bounds, then its key's JSON."""
    return bounds + len(inner).to_bytes(_LENGTH_BYTES, "big") + inner


def after_prefix(prefix: bytes) -> bytes:
    """The first key behind all rows of a set."""
    # A member is JSON text, whose bytes are below 0xff.
    return prefix + b"\xff"


def split_row(store_key: bytes, *, windowed: bool) -> tuple[bytes, bytes, bytes]:
    """Take a row's key apart: bounds, the set's key, the member."""
    start = BOUNDS_BYTES if windowed else 0
    begin = start + _LENGTH_BYTES
    end = begin + int.from_bytes(store_key[start:begin], "big")
    return store_key[:start], store_key[begin:end], store_key[end:]


def shown(text: bytes) -> bytes:
    """Return JSON as it is, and bare bytes as the JSON of how Python shows them."""
    try:
        read_strictly(text)
    except ValueError:
        return orjson.dumps(str(text))
    return text


def bare(text: bytes) -> bytes:
    """Return the bytes that `shown` was given; other JSON as it is, ``"b'tis"`` as well."""
    if not text.startswith(BYTES_SHOWN):
        return text
    printed = cast("str", read_json(text))
    try:
        found = cast("object", literal_eval(printed))
    except (SyntaxError, ValueError):
        return text
    return found if isinstance(found, bytes) and str(found) == printed else text


def operation_key(operation: int, bounds: bytes, inner: bytes) -> bytes:
    """Faust's changelog key of an operation on a set."""
    inner = shown(inner)
    key = to_changelog(bounds + inner) if bounds else inner
    return b"[%d,%b]" % (operation, key)


def fold_operations(
    keys: Sequence[bytes], values: Sequence[bytes | None], *, windowed: bool
) -> dict[bytes, bytes | None]:
    """Rows that a piece of the log writes (``PRESENT``) and deletes (None)."""
    rows: dict[bytes, bytes | None] = {}
    for key, value in zip(keys, values, strict=True):
        try:
            operation, of_set = _operation(key)
            prefix = _prefix_of(of_set, windowed=windowed)
            operand: object = read_json(shown(value) if value else b"")
            added, removed = _changes(operation, operand)
        except (ValueError, TypeError) as error:
            raise DeserializationError(
                f"The changelog record with key {key[:200]!r} is not a set operation ([operation, "
                "key] with a member). The set cannot be restored, and skipping the record would "
                "lose members. If another kind of table used this name before, give the set table "
                "a new name."
            ) from error
        for member in added:
            rows[prefix + plain_json(member)] = PRESENT
        for member in removed:
            rows[prefix + plain_json(member)] = None
    return rows


def _operation(key: bytes) -> tuple[int, bytes]:
    """Return the number of an operation, and the key of the set that it is on."""
    try:
        operation, of_set = cast("tuple[int, object]", read_strictly(key))
        return operation, plain_json(of_set)
    except msgspec.DecodeError:
        bare = _BARE_KEY.fullmatch(key)
        if bare is None:
            raise
        return int(bare[1]), bare[2]


def _changes(operation: int, operand: object) -> tuple[list[object], list[object]]:
    """Members that an operation adds and removes, in this order, as Faust applies them."""
    if operation == ADD:
        return [operand], []
    if operation == DISCARD:
        return [], [operand]
    if operation == UPDATE:
        added, removed = cast("tuple[list[object], list[object]]", operand)
        return added, removed
    raise ValueError(f"unknown set operation {operation}")


def _prefix_of(of_set: bytes, *, windowed: bool) -> bytes:
    if not windowed:
        return set_prefix(shown(of_set))
    store_key = from_changelog(of_set)
    return set_prefix(shown(store_key[BOUNDS_BYTES:]), store_key[:BOUNDS_BYTES])
