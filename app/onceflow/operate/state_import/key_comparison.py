"""Compares imported keys with keys that are in use, to find those that differ only in form."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import date
from numbers import Number
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from onceflow.serialization.models.type_inspection import get_field_values
from onceflow.serialization.tables.key_equality import encode_canonical_key
from onceflow.state.window_key_codec import to_record_key

_FIELD_DEPTH_MAX: Final = 3
_FIELD_BYTES_MAX: Final = 200
"""A longer field is not taken for a key, which limits the memory of a sample."""

_DECORATION: Final = re.compile(r"""[ "'{}()+-]""")
_PADDING: Final = re.compile(r"^0+|(?<![0-9.])0+(?=[0-9])|(?<=[0-9])\.0+(?![0-9.])")
_NUMBER: Final = re.compile(rb"((?<![0-9A-Za-z])-|)0*([0-9]+)")


class KeyAgreement(NamedTuple):
    """How the imported keys compare with the ``keys`` of one source.

    ``respelled`` maps those that the file has only in another form to that form.
    """

    keys: Collection[bytes]
    matched: Collection[bytes]
    respelled: Mapping[bytes, bytes]


class KeyComparison:
    """Compares keys with known ``keys``, and with ``fields`` from which agents may take theirs."""

    def __init__(self, keys: Collection[bytes], fields: Iterable[Collection[bytes]] = ()) -> None:
        self._sources = [keys, *fields]
        self._by_loose_form: dict[str, set[bytes]] = {}
        self._matched: set[bytes] = set()
        self._similar: dict[bytes, bytes] = {}
        for source in self._sources:
            for key in source:
                self._by_loose_form.setdefault(_loosen(key), set()).add(key)

    def add_decoded(self, key: Any, *, has_known_type: bool = True) -> None:
        """Note an imported key that agents may build from any source, or from several.

        ``has_known_type`` says that the application shows the key's type, and not only the user.
        """
        if not self._by_loose_form:
            return
        # An agent that is known to use numbers gets the same one from any of its spellings.
        is_parsed = has_known_type and isinstance(key, Number | UUID | date)
        self.add(spell_key(key), has_form=not is_parsed)
        if not isinstance(key, str):
            parts = cast("Any", key) if isinstance(key, tuple) else _get_members(key).values()
            for part in parts:
                self.add_decoded(part, has_known_type=has_known_type)

    def add(self, key: bytes, *, has_form: bool = True) -> None:
        """Note an imported key. Unless it ``has_form``, all its spellings match."""
        for known in self._by_loose_form.get(_loosen(key), ()):
            if known != key and _have_other_numbers(known, key):
                continue
            if known == key or not has_form:
                self._matched.add(known)
            else:
                self._similar[known] = key

    def find_closest(self) -> KeyAgreement:
        """Return the result for the source that shares the most keys with the file, in any form.

        In a tie, the known keys win, and then the field that agrees best. But a file of numbered
        keys shares many with any amount or counter, so these must not hide a lost form elsewhere.
        """
        differing = self._similar.keys() - self._matched
        found = [
            KeyAgreement(
                keys,
                self._matched.intersection(keys),
                {each: self._similar[each] for each in differing.intersection(keys)},
            )
            for keys in self._sources
        ]
        most = max(len(each.matched) + len(each.respelled) for each in found)
        closest = [each for each in found if len(each.matched) + len(each.respelled) == most]
        known = found[0]
        if closest[0] is known or known.respelled:
            return known
        if not known.matched and (padded := [*filter(_has_lost_zeros, found)]):
            return max(padded, key=lambda each: len(each.respelled))
        return min(closest, key=lambda each: len(each.respelled))


def _has_lost_zeros(agreement: KeyAgreement) -> bool:
    pairs = agreement.respelled.items()
    return any(used.startswith(b"0") and not imported.startswith(b"0") for used, imported in pairs)


def _have_other_numbers(first: bytes, second: bytes) -> bool:
    """Return whether the punctuation gives the digits another meaning, as in 1-23 and 12-3."""
    left = _NUMBER.findall(first)
    right = _NUMBER.findall(second)
    return len(left) == len(right) and left != right


def _loosen(key: bytes) -> str:
    """Drop what exports and producers tend to spell differently."""
    text = unicodedata.normalize("NFKC", key.decode(errors="surrogateescape"))
    return _PADDING.sub("", _DECORATION.sub("", text)).casefold()


def spell_key(key: Any) -> bytes:
    """Return the text by which a key is compared if no serializer decides its form."""
    try:
        return key if isinstance(key, bytes) else to_record_key(encode_canonical_key(key))
    except TypeError, ValueError:
        return repr(key).encode()


def _get_members(value: Any) -> Mapping[Any, Any]:
    return cast("Any", value) if isinstance(value, Mapping) else get_field_values(value) or {}


def iter_fields(value: Any, path: tuple[object, ...]) -> Iterator[tuple[object, bytes]]:
    """Yield the path and the spelling of each part of a value that may be a key."""
    if members := _get_members(value):
        for name, member in members.items() if len(path) <= _FIELD_DEPTH_MAX else ():
            yield from iter_fields(member, (*path, name))
    elif value is not None and not isinstance(value, list | set | bool):
        spelled = spell_key(value)
        if len(spelled) <= _FIELD_BYTES_MAX:
            yield path, spelled
