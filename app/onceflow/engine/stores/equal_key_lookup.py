"""Finds the entry of a key that is stored under another spelling of an equal key.

An entry keeps the spelling of the key that created it, as in a `dict`. Its bytes are therefore
those that Faust and earlier releases write and look for. If a key has no entry under its own
spelling, the sorted store keys are searched like a trie: each part of the key is tried in the
spellings with which some store key goes on. That takes a few seeks and no index.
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

from onceflow.engine.serde.json_codec import name_of
from onceflow.engine.serde.key_identity import (
    DIGITS_MAX,
    IGNORED,
    Json,
    Members,
    Unordered,
    Variety,
    as_written,
    is_number,
    key_json,
    structure_of,
)
from onceflow.state.set_rows import set_prefix
from onceflow.state.task_store import TaskStore

Seek = Callable[[bytes, bytes], bytes | None]
"""Returns the first store key from a start up to below a stop; None if there is none."""

END: Final = b"\xff"
"""Sorts behind all JSON."""

_ZONES: Final = [timezone(timedelta(minutes=each)) for each in range(-12 * 60, 14 * 60 + 1, 15)]
"""The UTC offsets that time zones have."""

_MAY_BE_INTEGER: Final = re.compile(rb'\.0\b|\de\+?\d|true|false|"-?\d[\d.E+-]*"')
"""Matches the JSON of a float, boolean or decimal that may be equal to an integer."""

_SPELLINGS_CACHED: Final = 256
"""Instants and decimals whose spellings are kept: about 2 MB. Keys often share an hour."""

_KEYS_SURVEYED: Final = 256
"""Store keys that one search for an integer looks through: about 0.2 ms."""


def equal_keys(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield ``head`` followed by each spelling of a key with which a store key begins."""
    for text in _spelled(as_written(key), head, seek):
        if seek(text, text + END) is not None:
            yield text


def _spelled(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    if key is IGNORED:
        return _any_value(head, seek)
    key = structure_of(key)
    if isinstance(key, Members):
        named = [(b"%b:" % key_json(name), part) for name, part in key.named.items()]
        return (text + b"}" for text in _in_order(named, head + b"{", seek))
    if isinstance(key, dict):
        members = cast("dict[Any, Any]", key).items()
        named = [(b"%b:" % key_json(name_of(name)), part) for name, part in members]
        return (text + b"}" for text in _in_any_order(named, head + b"{", seek))
    if isinstance(key, Unordered | list):
        parts = key.parts if isinstance(key, Unordered) else cast("list[Any]", key)
        follow = _in_any_order if isinstance(key, Unordered) else _in_order
        return (text + b"]" for text in follow([(b"", each) for each in parts], head + b"[", seek))
    return _scalars(key, head, seek)


def _scalars(key: Any, head: bytes, seek: Seek) -> Iterator[bytes]:
    if is_number(key):
        return _numbers(key, head, seek)
    if isinstance(key, datetime) and key.utcoffset() is not None:
        return _instants(key, head, seek)
    return iter([head + (key.text if isinstance(key, Json) else key_json(key))])


def _in_order(members: Sequence[tuple[bytes, Any]], head: bytes, seek: Seek) -> Iterator[bytes]:
    texts, comma = [head], b""
    for name, part in members:
        texts = [text for before in texts for text in _spelled(part, before + comma + name, seek)]
        comma = b","
    return iter(texts)


def _in_any_order(members: list[tuple[bytes, Any]], head: bytes, seek: Seek) -> Iterator[bytes]:
    paths = [(head, members)]
    while paths:
        before, left = paths.pop()
        if not left:
            yield before
        behind = b"," if len(left) > 1 else b""
        for index, (name, part) in enumerate(left):
            texts = (text + behind for text in _spelled(part, before + name, seek))
            rest = left[:index] + left[index + 1 :]
            paths += [(text, rest) for text in texts if seek(text, text + END) is not None]


def _stored_among(texts: Iterable[bytes], head: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield ``head`` with those texts with which a store key goes on."""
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


def _numbers(number: float | Decimal, head: bytes, seek: Seek) -> Iterator[bytes]:
    if seek(head, head + END) is None:
        return
    exact, equal = Decimal(number), list[Any]([int(number), bool(number), 0.0, -0.0])
    with suppress(OverflowError):
        equal.append(float(number))
    texts = [key_json(each) for each in equal if Decimal(each) == exact]
    yield from _stored_among(texts, head, seek)
    if seek(head + b'"-', head + b'":') is not None:
        yield from _stored_among(_all_decimals(exact), head, seek)


@lru_cache(_SPELLINGS_CACHED)
def _all_decimals(number: Decimal) -> tuple[bytes, ...]:
    return tuple(_decimals(number))


def _decimals(number: Decimal) -> Iterator[bytes]:
    """Yield the JSON of the decimals that are equal to a number."""
    sign, digits, exponent = cast("tuple[int, tuple[int, ...], int]", number.as_tuple())
    if not number:
        for each in range(-DIGITS_MAX, DIGITS_MAX):
            yield from (key_json(Decimal((sign, (0,), each))) for sign in (0, 1))
        return
    while digits[-1] == 0:
        digits, exponent = digits[:-1], exponent + 1
    for zeros in range(max(0, exponent + DIGITS_MAX) + 1):
        yield f'"{Decimal((sign, digits + (0,) * zeros, exponent - zeros))}"'.encode()


def _instants(instant: datetime, head: bytes, seek: Seek) -> Iterator[bytes]:
    try:
        first, last = (key_json(instant.astimezone(each)) for each in (_ZONES[0], _ZONES[-1]))
    except OverflowError:  # datetime.min and datetime.max
        return iter([head + key_json(instant)])
    if seek(head + first, head + last + END) is None:
        return iter(())
    return _stored_among((key_json(instant), *_in_all_zones(instant.astimezone(UTC))), head, seek)


@lru_cache(_SPELLINGS_CACHED)
def _in_all_zones(instant: datetime) -> tuple[bytes, ...]:
    return tuple(key_json(instant.astimezone(zone)) for zone in _ZONES)


def _any_value(head: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield ``head`` with each JSON value that follows it in a store key."""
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


def equal_prefixes(key: Any, bounds: bytes, seek: Seek) -> Iterator[bytes]:
    """Yield the prefixes of the sets of a window whose keys are spellings of a key."""
    start = len(set_prefix(b"", bounds))
    found = seek(bounds, bounds + END)
    while found is not None:  # Each length of a key has a head of its own.
        head = found[:start]
        for prefix in equal_keys(key, head, seek):
            if prefix == set_prefix(prefix[start:], bounds):
                yield prefix
        found = seek(head + END, bounds + END)


def is_alike(text: bytes, other: bytes) -> bool:
    """Return whether two spellings have the same quotes; a quoted number may be a mere text."""
    return text.count(b'"') == other.count(b'"')


def seek_in(store: TaskStore, table: str) -> Seek:
    """Return the search in the committed keys of a table."""
    return lambda start, stop: next(store.scan_keys(table, start, stop), None)


class StoreKeys:
    """The store keys of a table's partition in their order: those of its store and of its cells.

    Keys with integers are common, and rarely stand beside floats or decimals that are equal to
    them. They are searched for only until one pass over the store, made in small steps, has shown
    that it has no such keys.
    """

    def __init__(
        self, store: TaskStore, table: str, cells: Mapping[bytes, object], head_bytes: int
    ) -> None:
        self._store, self._table = store, table
        self._cells, self._head_bytes = cells, head_bytes
        self._sorted: list[bytes] = []
        self._newest: tuple[bytes, object] | None = None
        """The last cell that was sorted in; if it is gone, the cells were forgotten."""
        self._is_mixed = False
        self._surveyed: bytes | None = b""
        """Where the pass over the store goes on; None after its end."""

    def may_have(self, variety: Variety) -> bool:
        """Return whether a key may be stored in another spelling than its own."""
        if variety is not Variety.INTEGERS:
            self._is_mixed |= variety is Variety.MANY
            return variety is Variety.MANY
        if self._surveyed is not None and not self._is_mixed:
            keys = [*islice(self._store.scan_keys(self._table, self._surveyed), _KEYS_SURVEYED)]
            texts = b" ".join([key[self._head_bytes :] for key in keys])
            self._is_mixed = _MAY_BE_INTEGER.search(texts) is not None
            self._surveyed = keys[-1] if len(keys) == _KEYS_SURVEYED else None
        return self._is_mixed or self._surveyed is not None

    def note_cached(self, store_key: bytes) -> None:
        """Survey the key of a row that gets a cell, which can outlive the row in the store."""
        if self._surveyed is not None and not self._is_mixed:
            self._is_mixed = _MAY_BE_INTEGER.search(store_key[self._head_bytes :]) is not None

    def seek(self, start: bytes, stop: bytes) -> bytes | None:
        """Return the first key in a range."""
        self._sort_cells()
        index = bisect_left(self._sorted, start)
        if index < len(self._sorted) and self._sorted[index] < stop:
            first = self._sorted[index]
            return next(self._store.scan_keys(self._table, start, first), first)
        return next(self._store.scan_keys(self._table, start, stop), None)

    def _sort_cells(self) -> None:
        cells, newest = cast("dict[bytes, object]", self._cells), self._newest
        if newest is None or cells.get(newest[0]) is not newest[1]:
            self._sorted = sorted(cells)
        else:
            for key in islice(reversed(cells), max(0, len(cells) - len(self._sorted))):
                insort(self._sorted, key)
        self._newest = next(reversed(cells.items()), None)
