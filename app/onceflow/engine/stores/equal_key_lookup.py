"""Finds a stored table key that equals a given key but has a different JSON encoding.

For example, ``1`` and ``1.0`` are equal keys with different encodings. As in a `dict`, an entry
keeps the form of the key that created it. Keys are not normalized, so the stored bytes are the same
that Faust writes and looks up.

If a key is not found under its own encoding, the sorted store keys are searched like a trie. For
each part of the key, the search follows only the encodings that occur in the store. That takes a
few seeks and needs no index.
"""

from __future__ import annotations

import re
from bisect import bisect_left, insort
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import lru_cache
from itertools import islice
from json import JSONDecoder
from typing import Any, Final, cast

from onceflow.serialization.tables.key_equality import (
    DIGITS_MAX,
    IGNORED,
    FixedJsonKeyPart,
    KeyEncodingCount,
    OrderedKeyMembers,
    SetKeyMembers,
    check_key_lossless,
    encode_key_json,
    expand_faust_model_key,
    get_full_key_structure,
    get_key_structure,
    is_canonicalizable_number,
)
from onceflow.serialization.topics.json_codec import format_json_key
from onceflow.state.set_table_codec import build_set_key_prefix
from onceflow.state.task_store import TaskStore

Seek = Callable[[bytes, bytes], bytes | None]
"""Returns the first store key in ``[start, stop)``, or None if there is none."""

END: Final = b"\xff"
"""A byte that sorts after any JSON text."""

_ZONES: Final = [timezone(timedelta(minutes=each)) for each in range(-12 * 60, 14 * 60 + 1, 15)]
"""All UTC offsets that time zones use, in steps of 15 minutes."""

_MAY_BE_INTEGER: Final = re.compile(rb'\.0|\de\+?\d|true|false|"-?\d[\d.E+-]*"')
"""Matches the JSON of a float, boolean or decimal that may be equal to an integer.

Digits may follow ``.0``, because a set table appends the member to the key.
"""

_SPELLINGS_CACHED: Final = 256
"""The size of the cache of alternative JSON encodings for datetime and decimal keys.

The cache takes about 2 MB. It helps because keys often share a timestamp, such as a full hour.
"""

_KEYS_SURVEYED: Final = 256
"""How many stored keys to scan each time an integer key is not found.

The scan looks for keys of other types that can equal an integer, such as ``1.0``. It takes about
0.2 ms.
"""


def iter_equal_keys(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    """Find the stored keys that equal ``key`` in Python, whatever their JSON encoding.

    For example, the key ``1`` may be stored as ``1.0``. Only store keys that begin with
    ``head`` are searched. For each encoding found, yield ``head`` plus that encoding. The
    result is a prefix of a store key, and not necessarily a whole store key.
    """
    forms = [expand_faust_model_key(key)]
    if check_key_lossless(key):  # A stored key may have or lack the private fields.
        forms.insert(0, get_full_key_structure(key))
    for form in forms:
        for text in _iter_equal_key_encodings(form, head, seek):
            if seek(text, text + END) is not None:
                yield text


def _iter_equal_key_encodings(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    if key is IGNORED:
        return _iter_json_values_after_prefix(head, seek)
    key = get_key_structure(key)
    if isinstance(key, OrderedKeyMembers) and key.has_any_order:
        key = key.named
    if isinstance(key, OrderedKeyMembers):
        named = [(b"%b:" % encode_key_json(name), part) for name, part in key.named.items()]
        return (text + b"}" for text in _iter_ordered_member_encodings(named, head + b"{", seek))
    if isinstance(key, dict):
        members = cast("dict[Any, Any]", key).items()
        named = [(b"%b:" % encode_key_json(format_json_key(name)), part) for name, part in members]
        return (text + b"}" for text in _iter_unordered_member_encodings(named, head + b"{", seek))
    if isinstance(key, SetKeyMembers | list):
        parts = key.parts if isinstance(key, SetKeyMembers) else cast("list[Any]", key)
        follow = (
            _iter_unordered_member_encodings
            if isinstance(key, SetKeyMembers)
            else _iter_ordered_member_encodings
        )
        return (text + b"]" for text in follow([(b"", each) for each in parts], head + b"[", seek))
    return _iter_equal_scalar_encodings(key, head, seek)


def _iter_equal_scalar_encodings(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    if is_canonicalizable_number(key):
        return _iter_equal_number_encodings(key, head, seek)
    if isinstance(key, datetime) and key.utcoffset() is not None:
        return _iter_equal_datetime_encodings(key, head, seek)
    return iter([head + (key.text if isinstance(key, FixedJsonKeyPart) else encode_key_json(key))])


def _iter_ordered_member_encodings(
    members: Sequence[tuple[bytes, Any]], head: bytes, seek: Seek
) -> Iterator[bytes]:
    texts, comma = [head], b""
    for name, part in members:
        texts = [
            text
            for before in texts
            for text in _iter_equal_key_encodings(part, before + comma + name, seek)
        ]
        comma = b","
    return iter(texts)


def _iter_unordered_member_encodings(
    members: list[tuple[bytes, Any]], head: bytes, seek: Seek
) -> Iterator[bytes]:
    paths = [(head, members)]
    while paths:
        before, left = paths.pop()
        if not left:
            yield before
        behind = b"," if len(left) > 1 else b""
        for index, (name, part) in enumerate(left):
            texts = (text + behind for text in _iter_equal_key_encodings(part, before + name, seek))
            rest = left[:index] + left[index + 1 :]
            paths += [(text, rest) for text in texts if seek(text, text + END) is not None]


def _filter_stored_prefixes(texts: Iterable[bytes], head: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield each prefix ``head + text`` with which at least one stored key begins.

    ``head`` is the beginning of an encoded key. ``texts`` are the possible encodings of the
    key's next part, such as ``1`` and ``1.0``.
    """
    wanted = sorted({head + text for text in texts})
    stop = max((text + END for text in wanted), default=b"")
    found: bytes | None = b""
    for text in wanted:
        if found < text:
            found = seek(text, stop)
        if found is None:
            return
        if found.startswith(text):
            yield text


def _iter_equal_number_encodings(
    number: float | Decimal, head: bytes, seek: Seek
) -> Iterator[bytes]:
    if seek(head, head + END) is None:
        return
    exact, equal = Decimal(number), list[Any]([int(number), bool(number), 0.0, -0.0])
    with suppress(OverflowError):
        equal.append(float(number))
    texts = [encode_key_json(each) for each in equal if Decimal(each) == exact]
    yield from _filter_stored_prefixes(texts, head, seek)
    if seek(head + b'"-', head + b'":') is not None:
        yield from _filter_stored_prefixes(_get_cached_decimal_encodings(exact), head, seek)


@lru_cache(_SPELLINGS_CACHED)
def _get_cached_decimal_encodings(number: Decimal) -> tuple[bytes, ...]:
    return tuple(_iter_equal_decimal_encodings(number))


def _iter_equal_decimal_encodings(number: Decimal) -> Iterator[bytes]:
    """Yield the ways to write ``number`` as a JSON key: ``"1.5"``, ``"1.50"`` and so on.

    These decimals are equal in Python, but their store keys differ. `DIGITS_MAX` limits the
    number of trailing zeros.
    """
    sign, digits, exponent = cast("tuple[int, tuple[int, ...], int]", number.as_tuple())
    if not number:
        for each in range(-DIGITS_MAX, DIGITS_MAX):
            yield from (encode_key_json(Decimal((sign, (0,), each))) for sign in (0, 1))
        return
    while digits[-1] == 0:
        digits, exponent = digits[:-1], exponent + 1
    for zeros in range(max(0, exponent + DIGITS_MAX) + 1):
        yield f'"{Decimal((sign, digits + (0,) * zeros, exponent - zeros))}"'.encode()


def _iter_equal_datetime_encodings(instant: datetime, head: bytes, seek: Seek) -> Iterator[bytes]:
    try:
        first, last = (
            encode_key_json(instant.astimezone(each)) for each in (_ZONES[0], _ZONES[-1])
        )
    except OverflowError:  # datetime.min and datetime.max
        return iter([head + encode_key_json(instant)])
    if seek(head + first, head + last + END) is None:
        return iter(())
    return _filter_stored_prefixes(
        (encode_key_json(instant), *_encode_in_all_time_zones(instant.astimezone(UTC))), head, seek
    )


@lru_cache(_SPELLINGS_CACHED)
def _encode_in_all_time_zones(instant: datetime) -> tuple[bytes, ...]:
    return tuple(encode_key_json(instant.astimezone(zone)) for zone in _ZONES)


def _iter_json_values_after_prefix(head: bytes, seek: Seek) -> Iterator[bytes]:
    """Extend the prefix ``head`` by one JSON value, in every way that occurs in the store.

    For example, suppose that the store keys are ``[1,"a"]``, ``[1,"b"]`` and ``[2,"a"]``. If
    ``head`` is ``[``, the function yields ``[1`` and ``[2``.

    Some fields of a key are ignored when keys are compared. Any stored value matches such a
    field, so a lookup uses this function to try them all.
    """
    found = seek(head, head + END)
    while found is not None:
        rest = found[len(head) :].decode(errors="surrogateescape")
        try:
            end = JSONDecoder().raw_decode(rest)[1]
        except ValueError:
            found = seek(found + b"\0", head + END)
            continue
        yield head + rest[:end].encode(errors="surrogateescape")
        found = seek(head + rest[: end + 1].encode(errors="surrogateescape") + END, head + END)


def iter_equal_set_prefixes(key: Any, bounds: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield the store key prefix of each set that a set table has under ``key``.

    A set table stores one row per member, and the rows of one set share a prefix. There may
    be several matching sets, because equal keys such as ``1`` and ``1.0`` are encoded
    differently.

    ``bounds`` is a window's encoded start and end. Only that window is searched.
    """
    start = len(build_set_key_prefix(b"", bounds))
    found = seek(bounds, bounds + END)
    while found is not None:  # Each key length has its own prefix.
        head = found[:start]
        for prefix in iter_equal_keys(key, head, seek):
            if prefix == build_set_key_prefix(prefix[start:], bounds):
                yield prefix
        found = seek(head + END, bounds + END)


def has_same_quote_count(text: bytes, other: bytes) -> bool:
    """Return whether two JSON-encoded keys contain the same number of quote characters.

    Use this as a cheap test on two keys that look equal but are encoded differently. If the
    counts differ, only decoding can show whether the keys are equal. For example, the JSON
    ``"1"`` equals ``1`` if it encodes a ``Decimal``, but not if it encodes a string.

    If only one of the keys has its private fields, only the public fields are compared.
    """
    if text.count(b'"_') != other.count(b'"_'):
        with suppress(ValueError):  # The key of a query may not be JSON.
            text, other = _remove_private_fields(text), _remove_private_fields(other)
    return text.count(b'"') == other.count(b'"')


def _remove_private_fields(text: bytes) -> bytes:
    def select_public(members: dict[str, Any]) -> dict[str, Any]:
        return {name: part for name, part in members.items() if not name.startswith("_")}

    return encode_key_json(JSONDecoder(object_hook=select_public).decode(text.decode()))


def committed_key_seeker(store: TaskStore, table: str) -> Seek:
    """Return a function that finds a table's first committed key in ``[start, stop)``."""
    return lambda start, stop: next(store.scan_keys(table, start, stop), None)


class SortedKeyView:
    """A sorted view of a table partition's stored and cached keys, for finding equal keys.

    Keys that are equal in Python can have different encodings, such as ``1`` and ``1.0``. If
    ``1`` is not found, the table must therefore also search for ``1.0``.

    That search is unnecessary if the partition has no float or decimal keys. To find out, the
    view scans a little more of the store each time an integer key is not found.
    """

    def __init__(
        self, store: TaskStore, table: str, cells: Mapping[bytes, object], head_bytes: int
    ) -> None:
        self._store, self._table = store, table
        self._cells, self._head_bytes = cells, head_bytes
        self._sorted: list[bytes] = []
        self._newest: tuple[bytes, object] | None = None
        """The cache entry that was newest when ``_sorted`` was last updated.

        If this entry is no longer in the cache, the cache has been cleared since then.
        """
        self.is_mixed = False
        """Whether a key that has several encodings, such as ``1.0``, has been seen."""
        self._survey_position: bytes | None = b""
        """The store key at which the scan continues, or None if the scan is complete.

        The scan looks for floats and decimals that may equal an integer key, such as ``1.0``.
        Each time an integer key is not found, the scan advances by `_KEYS_SURVEYED` keys.
        """

    def may_have_other_key_encoding(self, variety: KeyEncodingCount) -> bool:
        """Return whether a key may be stored under a different JSON encoding.

        For example, the key ``1`` may be stored as ``1.0``, because the two are equal in Python.
        The result depends on ``variety``, which classifies the key:

        - ``ONE`` (a single encoding) gives False.
        - ``MANY`` (several encodings) gives True.
        - ``INTEGERS`` gives True as long as the partition may have keys such as ``1.0``. To rule
          those out, each call scans a few more of the stored keys.
        """
        if variety is not KeyEncodingCount.INTEGERS:
            self.is_mixed |= variety is KeyEncodingCount.MANY
            return variety is KeyEncodingCount.MANY
        if self._survey_position is not None and not self.is_mixed:
            keys = [
                *islice(self._store.scan_keys(self._table, self._survey_position), _KEYS_SURVEYED)
            ]
            texts = b" ".join([key[self._head_bytes :] for key in keys])
            self.is_mixed = _MAY_BE_INTEGER.search(texts) is not None
            self._survey_position = keys[-1] if len(keys) == _KEYS_SURVEYED else None
        return self.is_mixed or self._survey_position is not None

    def record_cached_key(self, store_key: bytes) -> None:
        """Check whether a newly cached key may be a float or decimal that equals an integer.

        If the partition has a key such as ``1.0``, a lookup of ``1`` must search for other
        encodings. The view scans the store for such keys. But that scan misses an entry that was
        deleted from the store and is still cached, so cached keys are checked here.
        """
        if self._survey_position is not None and not self.is_mixed:
            self.is_mixed = _MAY_BE_INTEGER.search(store_key[self._head_bytes :]) is not None

    def seek(self, start: bytes, stop: bytes) -> bytes | None:
        """Return the first stored or cached key in ``[start, stop)``, or None."""
        self._update_sorted_cached_keys()
        index = bisect_left(self._sorted, start)
        if index < len(self._sorted) and self._sorted[index] < stop:
            first = self._sorted[index]
            return next(self._store.scan_keys(self._table, start, first), first)
        return next(self._store.scan_keys(self._table, start, stop), None)

    def _update_sorted_cached_keys(self) -> None:
        cells, newest = cast("dict[bytes, object]", self._cells), self._newest
        if newest is None or cells.get(newest[0]) is not newest[1]:
            self._sorted = sorted(cells)
        else:
            for key in islice(reversed(cells), max(0, len(cells) - len(self._sorted))):
                insort(self._sorted, key)
        self._newest = next(reversed(cells.items()), None)
