"""Appends to a stored list, set or dict without decoding it, by joining two encoded values.

The JSON of the items is concatenated. Type hints and state hints describe the items in runs, so
they are concatenated too. The result is the row that the whole collection would have got.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, NamedTuple

from onceflow.serialization.stored_value import (
    BY_TYPE,
    NO_PATCH,
    encode_hint,
    find_first_member,
    read_state_hint,
    read_trailing_hint,
)

type _Runs = list[Any]
"""``[count, description, count, description, ...]``, which covers all items."""

_PATCH_KINDS: Final[dict[type, str]] = {list: "l", set: "l", dict: "d"}

LONG_ITEMS: Final = 16
"""The size from which adding to an encoded collection is faster than decoding it."""


def restore_set(members: Collection[Any]) -> set[Any]:
    """Return a set whose order does not depend on whether its row was joined from parts.

    The order of strings differs between processes anyway.
    """
    is_sorted = len(members) >= LONG_ITEMS and {*map(type, members)} == {int}
    return set(sorted(members) if is_sorted else members)


class EncodedItems(NamedTuple):
    """The row of a collection that is not empty, without a key hint or a write time.

    Fields:
        text: the JSON between the brackets.
        member_hints, key_hints: the runs of the type hint.
        patches: the runs of the state hint; None if the row has none.
    """

    row: bytes
    kind: type
    size: int
    text: memoryview
    member_hints: _Runs
    key_hints: _Runs
    patches: _Runs | None


def split_items(row: bytes, kind: type, size: int) -> EncodedItems | None:
    """Take the row of ``size`` items apart. Return None unless its hints are item by item."""
    start = find_first_member(row)
    end = len(row.rstrip())
    plain = [size, None]
    patch = read_state_hint(row, BY_TYPE) if start > 1 else None
    patches = None if patch is None else _to_runs(patch, kind, size)
    hint: list[Any] = read_trailing_hint(row) or [kind.__name__, None]
    name, members, *keys = hint
    if (start > 1 and patches is None) or name != kind.__name__ or row[0] != _brackets(kind)[0]:
        return None
    text = memoryview(row)[start : end - 1]
    key_hints = (keys and keys[0]) or plain
    return EncodedItems(row, kind, size, text, members or plain, key_hints, patches)


def join_items(first: EncodedItems, second: EncodedItems) -> EncodedItems | None:
    """Return the items of both. Return None if only one of them has a state hint."""
    if (first.patches is None) != (second.patches is None):
        return None
    kind = first.kind
    members = _join_runs(first.member_hints, second.member_hints)
    keys = _join_runs(first.key_hints, second.key_hints)
    patches = first.patches and _join_runs(first.patches, second.patches or [])
    head = _brackets(kind)[:1] + (_encode_patches(patches, kind) if patches else b"")
    tail = _brackets(kind)[1:] + _encode_type_hint(kind, members, keys)
    row = b"".join((head, first.text, b",", second.text, tail))
    text = memoryview(row)[len(head) : -len(tail)]
    return EncodedItems(row, kind, first.size + second.size, text, members, keys, patches)


def _brackets(kind: type) -> bytes:
    return b"{}" if kind is dict else b"[]"


def _to_runs(patch: Any, kind: type, size: int) -> _Runs | None:
    if patch == NO_PATCH:
        return [size, NO_PATCH]
    name, *steps = patch
    if name != _PATCH_KINDS[kind]:
        return None
    if not all(each.__class__ is list and each[0].__class__ is int for each in steps):
        return None
    runs = [part for each in steps for part in each]
    return runs if sum(runs[::2]) == size else None


def _join_runs(first: _Runs, second: _Runs) -> _Runs:
    # Equal numbers of different classes are different patches.
    if first[-1] is second[1] or repr(first[-1]) == repr(second[1]):
        return [*first[:-2], first[-2] + second[0], *second[1:]]
    return first + second


def _encode_patches(runs: _Runs, kind: type) -> bytes:
    if runs[1:] == [NO_PATCH]:
        return BY_TYPE
    return BY_TYPE + encode_hint([_PATCH_KINDS[kind], *zip(runs[::2], runs[1::2], strict=True)])


def _encode_type_hint(kind: type, members: _Runs, keys: _Runs) -> bytes:
    of_members = None if members[1:] == [None] else members
    of_keys = None if keys[1:] == [None] else keys
    if kind is not set and of_members is None and of_keys is None:
        return b""
    return encode_hint(
        ["dict", of_members, of_keys] if kind is dict else [kind.__name__, of_members]
    )
