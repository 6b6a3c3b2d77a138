"""The row format of set tables.

Each member of a set has its own row. The rows are computed from Faust's changelog of set
operations.

Faust's changelog of a ``SetTable`` is a log of operations, not of values: its key is
``[operation, key]`` and its value one member (add, discard) or ``[added, removed]`` (update),
all of them JSON. Source: https://github.com/faust-streaming/faust/blob/v0.15.3/faust/tables/sets.py

In a store each member is a row of its own without a value, so that adding to a large set writes one
row, and folding operations in order is the same as writing and deleting rows in order:

    16 bytes  window bounds, only in windowed tables, see ``keys``
    4 bytes   length of the set's key
    n bytes   the set's key, its JSON
    m bytes   the member, its JSON

Without a ``key_type``, Faust's keys are bytes. It writes them into JSON as their Python repr:
``"b'ann'"``. Rows have the same form. Earlier versions wrote the bare bytes into rows and
changelogs; when a changelog has bare bytes, they are folded into rows of the present form.

Sans-IO: imports no rocksdict.
"""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Sequence
from typing import cast

import msgspec
import orjson

from onceflow.columns.json_parsing import encode_plain_json, parse_strict_json, read_json
from onceflow.errors import DeserializationError
from onceflow.state.key_encoding import BOUNDS_BYTES, from_changelog_key, to_changelog_key

ADD, DISCARD, UPDATE = 0x1, 0x2, 0xF
"""Faust's codes for the set operations."""

BYTES_REPR_PREFIXES = (b"\"b'", b'"b\\"')
"""The prefixes of a JSON string that contains the ``repr`` of bytes."""

PRESENT = b""
"""The value that is stored for each member of a set.

It is empty, because the row's key already contains the member.
"""

_LENGTH_BYTES = 4
_BARE_KEY = re.compile(rb"\[(\d+),(.*)\]", re.DOTALL)
"""Matches a changelog key in which earlier versions wrote a set's key as raw bytes."""


def build_set_key_prefix(inner: bytes, bounds: bytes = b"") -> bytes:
    """Return the prefix that the store keys of all members of one set share.

    The prefix consists of the window bounds, the length of the set's key, and that key as JSON.
    """
    return bounds + len(inner).to_bytes(_LENGTH_BYTES, "big") + inner


def build_set_key_range_end(prefix: bytes) -> bytes:
    """Return a store key that sorts after all rows of a set."""
    # A member is JSON text, whose bytes are below 0xff.
    return prefix + b"\xff"


def split_member_key(store_key: bytes, *, windowed: bool) -> tuple[bytes, bytes, bytes]:
    """Split a member's store key into window bounds, set key and member."""
    start = BOUNDS_BYTES if windowed else 0
    begin = start + _LENGTH_BYTES
    end = begin + int.from_bytes(store_key[start:begin], "big")
    return store_key[:start], store_key[begin:end], store_key[end:]


def quote_raw_bytes(text: bytes) -> bytes:
    """Make bytes valid JSON.

    Valid JSON is returned unchanged. Other bytes become a JSON string that contains their ``repr``.
    """
    try:
        parse_strict_json(text)
    except ValueError:
        return orjson.dumps(str(text))
    return text


def unquote_raw_bytes(text: bytes) -> bytes:
    """Convert a JSON string that contains the ``repr`` of bytes back to those bytes.

    This reverses `quote_raw_bytes`. Other JSON, such as ``"b'tis"``, is returned unchanged.
    """
    if not text.startswith(BYTES_REPR_PREFIXES):
        return text
    printed = cast("str", read_json(text))
    try:
        found = cast("object", literal_eval(printed))
    except (SyntaxError, ValueError):
        return text
    return found if isinstance(found, bytes) and str(found) == printed else text


def encode_operation_key(operation: int, bounds: bytes, inner: bytes) -> bytes:
    """Return Faust's changelog key for an operation on a set."""
    inner = quote_raw_bytes(inner)
    key = to_changelog_key(bounds + inner) if bounds else inner
    return b"[%d,%b]" % (operation, key)


def set_operations_to_rows(
    keys: Sequence[bytes], values: Sequence[bytes | None], *, windowed: bool
) -> dict[bytes, bytes | None]:
    """Convert a sequence of set operations to the rows that must be written or deleted.

    A member that was last added maps to ``PRESENT``. A member that was last removed maps to None.
    """
    rows: dict[bytes, bytes | None] = {}
    for key, value in zip(keys, values, strict=True):
        try:
            operation, of_set = _parse_operation_key(key)
            prefix = _to_set_prefix(of_set, windowed=windowed)
            operand: object = read_json(quote_raw_bytes(value) if value else b"")
            added, removed = _split_added_removed(operation, operand)
        except (ValueError, TypeError) as error:
            raise DeserializationError(
                f"The changelog record with key {key[:200]!r} is not a set operation ([operation, "
                "key] with a member). The set cannot be restored, and skipping the record would "
                "lose members. If another kind of table used this name before, give the set table "
                "a new name."
            ) from error
        for member in added:
            rows[prefix + encode_plain_json(member)] = PRESENT
        for member in removed:
            rows[prefix + encode_plain_json(member)] = None
    return rows


def _parse_operation_key(key: bytes) -> tuple[int, bytes]:
    """Parse a changelog key into the operation code and the set's key."""
    try:
        operation, of_set = cast("tuple[int, object]", parse_strict_json(key))
        return operation, encode_plain_json(of_set)
    except msgspec.DecodeError:
        bare = _BARE_KEY.fullmatch(key)
        if bare is None:
            raise
        return int(bare[1]), bare[2]


def _split_added_removed(operation: int, operand: object) -> tuple[list[object], list[object]]:
    """Return the members that an operation adds and removes. Faust applies them in this order."""
    if operation == ADD:
        return [operand], []
    if operation == DISCARD:
        return [], [operand]
    if operation == UPDATE:
        added, removed = cast("tuple[list[object], list[object]]", operand)
        return added, removed
    raise ValueError(f"unknown set operation {operation}")


def _to_set_prefix(of_set: bytes, *, windowed: bool) -> bytes:
    if not windowed:
        return build_set_key_prefix(quote_raw_bytes(of_set))
    store_key = from_changelog_key(of_set)
    return build_set_key_prefix(quote_raw_bytes(store_key[BOUNDS_BYTES:]), store_key[:BOUNDS_BYTES])
