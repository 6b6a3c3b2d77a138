"""Finds the record key within a table key.

A *selector* names one part of a key, such as position 0 of a tuple, or the text before the first
colon. Each selector is a function of the table key alone. So if all keys of one *shape* have their
record's key at the same selector, no two record keys can own one entry.

The names of shapes, selectors and forms are stored; see `placement_rules`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import Any, Final, NamedTuple, cast

from faust.exceptions import KeyDecodeError

from onceflow.errors import OnceflowError
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.models.type_inspection import get_field_values
from onceflow.serialization.tables.key_equality import encode_key_json
from onceflow.serialization.tables.key_prefixes import KeyPrefix
from onceflow.state.window_key_codec import to_record_key

WHOLE: Final = "="
"""The selector of the whole key."""

TEXT: Final = "text"
"""The shape of every key that has no members, such as a string, a number or a UUID."""

FIELDS: Final = "fields"
"""The shape of dicts and models."""

_ITEMS: Final = " items"
"""The shape of a tuple or list is its length, followed by this text."""

DELIMITERS: Final = ":|/_-.#,;@ "

_CUTS: Final[dict[str, Callable[[bytes, bytes], bytes]]] = {
    "<": lambda text, delimiter: text.partition(delimiter)[0],
    "<<": lambda text, delimiter: text.rpartition(delimiter)[0],
    ">>": lambda text, delimiter: text.partition(delimiter)[2],
    ">": lambda text, delimiter: text.rpartition(delimiter)[2],
}
"""The first field, all but the last, all but the first, and the last field of a delimited text."""

_TEXT_SELECTORS: Final = [WHOLE, *[cut + each for each in DELIMITERS for cut in _CUTS]]

_SCALARS: Final = (str, bytes, int)


class KeyPart(NamedTuple):
    """A part of a table key, and the selectors that give it."""

    value: Any
    selectors: Sequence[str]


@dataclass(frozen=True, slots=True, repr=False)
class PartialKey:
    """Stands for all keys of one shape that have a prefix. They all have ``parts``."""

    prefix: KeyPrefix
    shape: str
    parts: list[KeyPart]

    def __repr__(self) -> str:
        return f"with the prefix {self.prefix!r}"


def list_partial_keys(prefix: KeyPrefix, shapes: Iterable[str]) -> list[PartialKey]:
    """Return a `PartialKey` for each shape that can have a prefix. A table has used ``shapes``."""
    if not isinstance(prefix, tuple):
        first_fields = {"<" + each for each in DELIMITERS if ord(each) in to_text(prefix)}
        parts = [each for each in _split_text(prefix) if first_fields.issuperset(each.selectors)]
        return [PartialKey(prefix, TEXT, [each for each in parts if each.selectors])]
    size = len(prefix)
    parts = [*_iter_members(dict(enumerate(prefix)), "")]
    parts += [KeyPart(prefix[:end], [f":{end}"]) for end in range(2, size + 1)]
    sizes = [int(each.removesuffix(_ITEMS)) for each in shapes if each.endswith(_ITEMS)]
    return [
        PartialKey(prefix, f"{each}{_ITEMS}", split_key(prefix)[1] if each == size else parts)
        for each in [each for each in sizes if each >= size] or [size + 1]
    ]


def split_key(key: Any) -> tuple[str, list[KeyPart]]:
    """Return the shape of a table key, and the parts that could be a record key."""
    if key.__class__ is PartialKey:
        return key.shape, key.parts
    members = _get_members(key)
    if members is None:
        return TEXT, _split_text(key)
    parts = [KeyPart(key, [WHOLE]), *_iter_members(members, "")]
    if not isinstance(key, tuple | list):
        return FIELDS, parts
    items = tuple(members.values())
    parts += [KeyPart(items[:end], [f":{end}"]) for end in range(2, len(items))]
    return f"{len(items)}{_ITEMS}", parts


def _get_members(key: Any) -> dict[Any, Any] | None:
    if key.__class__ in _SCALARS:
        return None
    if isinstance(key, tuple | list):
        return dict(enumerate(cast("Sequence[Any]", key)))
    return cast("dict[Any, Any]", key) if isinstance(key, dict) else get_field_values(key)


def _iter_members(members: dict[Any, Any], path: str) -> Iterator[KeyPart]:
    for name, member in members.items():
        yield KeyPart(member, [f"{path}.{name}"])
        if inner := _get_members(member):
            yield from _iter_members(inner, f"{path}.{name}")


def _split_text(key: Any) -> list[KeyPart]:
    """Return the fields of a text. A selector whose delimiter is missing gives the whole key."""
    text = to_text(key)
    present = [each for each in DELIMITERS if ord(each) in text]
    if not present:
        return [KeyPart(key, _TEXT_SELECTORS)]
    parts = [KeyPart(key, [each for each in _TEXT_SELECTORS if each[-1] not in present])]
    for delimiter in present:
        for name, cut in _CUTS.items():
            field = cut(text, delimiter.encode())
            value = field if key.__class__ is bytes else field.decode(errors="surrogatepass")
            parts.append(KeyPart(value, [name + delimiter]))
    return parts


def to_text(key: Any) -> bytes:
    """Return the bytes of a key in a topic without a key serializer."""
    cls = key.__class__
    if cls is str:
        return key.encode(errors="surrogatepass")
    if cls is bytes:
        return key
    try:
        return b"%d" % key if cls is int else to_record_key(encode_key_json(key))
    except TypeError, ValueError, OnceflowError:  # It needs a serializer of its own.
        return repr(key).encode()


def find_forms(key: Any, raw: bytes) -> frozenset[str]:
    """Return the serializations that write ``key`` as ``raw``; none if that cannot be told."""
    text = to_text(key)
    if key.__class__ is bytes and text.startswith(b'"'):
        return frozenset()
    is_json = not isinstance(key, str | bytes) and _is_json_of(key, text)
    if raw == text and not is_json:
        return frozenset({"plain"})
    if raw == text:
        has_separator = b"," in text or b":" in text
        return frozenset({"plain", "json"} if has_separator else {"plain", "json", "spaced json"})
    if is_json and raw.replace(b", ", b",").replace(b": ", b":") == text:
        return frozenset({"spaced json"})
    if to_record_key(raw) == text:
        return frozenset({"quoted"} if is_json else {"quoted", "json", "spaced json"})
    return frozenset()


def _is_json_of(key: Any, text: bytes) -> bool:
    try:
        return key.__class__ is int or encode_key_json(key) == text
    except TypeError, ValueError, OnceflowError:
        return False


class RecordKeys:
    """The keys of the records that an agent is processing, searchable in each of their forms.

    ``decode`` returns the decoded key at an index of ``raw``.
    """

    def __init__(self, raw: Sequence[bytes | None], decode: Callable[[int], Any]) -> None:
        self.raw = raw
        self._decode = decode
        self.present = set(raw)

    def find_verbatim(self, part: Any) -> bytes | None:
        """Return the record key that is the text of ``part``, with or without quotes."""
        text = to_text(part)
        if text in self.present:
            return text
        return quoted if (quoted := b'"%b"' % text) in self.present else None

    def find_decoded(self, part: Any) -> bytes | None:
        """Return the record key that equals ``part`` once it is decoded."""
        values, by_text = self._decoded
        found = by_text.get(to_text(part))
        if found is not None:
            return found
        return next((raw for value, raw in values if value == part), None)

    def iter_decoded(self, first: Iterable[Any]) -> Iterator[Any]:
        """Yield the decoded keys, beginning with those that equal one of ``first``."""
        likely = filter(None, map(self.find_verbatim, first))
        for raw in chain(likely, self._indexes):
            yield self._decode(self._indexes[raw])

    @cached_property
    def _indexes(self) -> dict[bytes, int]:
        return {raw: index for index, raw in enumerate(self.raw) if raw is not None}

    @cached_property
    def _decoded(self) -> tuple[list[tuple[Any, bytes]], dict[bytes, bytes]]:
        values: list[tuple[Any, bytes]] = []
        for raw, index in self._indexes.items():
            values.append((to_record_key(raw), raw))
            with suppress(KeyDecodeError, OnceflowError):  # The agent may not need the key.
                values += [(each, raw) for each in iter_equivalents(self._decode(index))]
        return values, {to_text(value): raw for value, raw in values}


def iter_equivalents(key: Any) -> Iterator[Any]:
    """Yield a record key, and what it wraps: 7 for ``{"id": 7}``, or the tuple of its fields."""
    yield key
    if key.__class__ in (str, bytes) and key[:1] in ("{", "[", b"{", b"["):
        with suppress(ValueError):
            yield from iter_equivalents(read_json(to_text(key)))
    elif members := _get_members(key):
        if len(members) == 1:
            yield from iter_equivalents(*members.values())
        elif members.keys() == {"schema", "payload"}:  # The envelope of Kafka Connect.
            yield from iter_equivalents(members["payload"])
        else:
            yield tuple(members.values())
