"""Converts between the changelog of a ``SetTable`` and its rows in the state store.

Faust's changelog of a ``SetTable`` holds operations instead of values. A record's key is
``[operation, set key]``. For add and discard, the record's value is one member. For update, the
value is ``[added, removed]``. Keys and values are JSON. Source:
https://github.com/faust-streaming/faust/blob/v0.15.3/faust/tables/sets.py

In the store, each member is a separate row with an empty value. So adding a member to a large set
writes only one row, and each operation only writes or deletes rows. The key of a row is::

    16 bytes  the window bounds, only in windowed tables (see ``window_key_codec``)
    4 bytes   the length of the set's key
    n bytes   the set's key, as JSON
    m bytes   the member, as JSON

Without a ``key_type``, Faust's keys are bytes. Faust writes them into JSON as their Python repr,
such as ``"b'ann'"``. The rows use the same form. Earlier versions of onceflow wrote the raw bytes
instead. Such changelog records are converted to the current form during a restore.

This module does no I/O, and does not import rocksdict.
"""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Sequence
from typing import cast

import msgspec
import orjson

from onceflow.errors import DeserializationError
from onceflow.serialization.json_parsing import encode_plain_json, parse_strict_json, read_json
from onceflow.state.window_key_codec import BOUNDS_BYTES, from_changelog_key, to_changelog_key

ADD, DISCARD, UPDATE = 0x1, 0x2, 0xF
"""Faust's codes for the operations in the changelog of a set table.

``ADD`` adds one member, ``DISCARD`` removes one member, and ``UPDATE`` adds and removes several
members.
"""

BYTES_REPR_PREFIXES = (b"\"b'", b'"b\\"')
"""The ways in which a JSON string can begin if it holds the ``repr`` of a bytes object.

An example of such a string is ``"b'ann'"``.
"""

PRESENT = b""
"""The value that is stored for each member of a set.

It is empty, because the row's key already contains the member.
"""

_LENGTH_BYTES = 4
_BARE_KEY = re.compile(rb"\[(\d+),(.*)\]", re.DOTALL)
"""Matches the old changelog key format of set tables: ``[operation,<raw bytes>]``.

Earlier versions of onceflow wrote the set's key as raw bytes instead of JSON.
"""


def build_set_key_prefix(inner: bytes, bounds: bytes = b"") -> bytes:
    """Return the common prefix of the store keys that hold one set's members.

    Each member has its own store key. ``inner`` is the set's key in the table, as JSON. ``bounds``
    is the encoded window, or empty.
    """
    return bounds + len(inner).to_bytes(_LENGTH_BYTES, "big") + inner


def encode_key_length(length: int) -> bytes:
    """Return how the store keys begin, in a table without windows, for set keys of one length."""
    return length.to_bytes(_LENGTH_BYTES, "big")


def build_set_key_range_end(prefix: bytes) -> bytes:
    """Return the upper bound for a scan over the members of one set.

    Each member has its own store key, which begins with ``prefix``; see `build_set_key_prefix`. The
    result sorts after all these keys.
    """
    # A member is JSON text, whose bytes are below 0xff.
    return prefix + b"\xff"


def split_member_key(store_key: bytes, *, windowed: bool) -> tuple[bytes, bytes, bytes]:
    """Split a member's store key into window bounds, set key and member."""
    start = BOUNDS_BYTES if windowed else 0
    begin = start + _LENGTH_BYTES
    end = begin + int.from_bytes(store_key[start:begin], "big")
    return store_key[:start], store_key[begin:end], store_key[end:]


def quote_raw_bytes(text: bytes) -> bytes:
    """Return an encoded set key or set member as valid JSON.

    The changelog of a set table requires JSON. If ``text`` is valid JSON already, it is
    returned unchanged. Otherwise the result is its ``repr`` as a JSON string. For example,
    the bytes ``ann`` become ``"b'ann'"``.
    """
    try:
        parse_strict_json(text)
    except ValueError:
        return orjson.dumps(str(text))
    return text


def unquote_raw_bytes(text: bytes) -> bytes:
    """Reverse `quote_raw_bytes`: ``"b'ann'"`` becomes ``ann``. Other JSON is returned unchanged."""
    if not text.startswith(BYTES_REPR_PREFIXES):
        return text
    printed = cast("str", read_json(text))
    try:
        found = cast("object", literal_eval(printed))
    except SyntaxError, ValueError:
        return text
    return found if isinstance(found, bytes) and str(found) == printed else text


def encode_operation_key(operation: int, bounds: bytes, inner: bytes) -> bytes:
    """Return Faust's changelog key for an operation on a set, such as ``ADD``.

    Args:
        operation: The code of the operation.
        bounds: The encoded bounds of the set's window. Empty for a table without windows.
        inner: The encoded table key under which the set is stored.
    """
    inner = quote_raw_bytes(inner)
    key = to_changelog_key(bounds + inner) if bounds else inner
    return b"[%d,%b]" % (operation, key)


def set_operations_to_rows(
    keys: Sequence[bytes], values: Sequence[bytes | None], *, windowed: bool
) -> dict[bytes, bytes | None]:
    """Convert a set table's changelog records to one store row per affected member.

    The value is ``PRESENT`` for an added member, and None for a removed member.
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
    """Return the members that a set operation adds, and the members that it removes.

    Faust applies the additions before the removals.
    """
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
