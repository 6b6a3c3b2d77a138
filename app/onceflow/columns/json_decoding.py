"""Reads JSON values into columns, each value on its own, so that each error has its record.

Values are decoded one by one, never joined into one document: two broken values could otherwise
complete each other into something that decodes. With msgspec this costs no more than the joined
document does (tests/bench/bench_columns.py).

`ValueRows` stands in place of `JsonRows` for values that a function reads into mappings, such as
those with a schema.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, TypeAlias, get_args

import msgspec

if TYPE_CHECKING:
    from onceflow.errors import ColumnDecodeError

    Blame: TypeAlias = Callable[[int, str, str], ColumnDecodeError]
    """Makes an error from the number of the record, the part of it, and the reason."""

REFUSED: Final = (ValueError, TypeError, RecursionError)
"""What decoders raise for keys and values that they cannot read."""


class JsonRows:
    """Decodes the named fields of JSON objects; what is not named is skipped.

    Args:
        fields: the type expression of each JSON field by its name in the JSON. A type that admits
            None makes the field optional: absent is None.
        defaults: what other fields are when they are absent, by the same names.
    """

    __slots__ = ("_attributes", "_decode", "_row")

    def __init__(
        self, fields: Mapping[str, Any], defaults: Mapping[str, Any] = MappingProxyType({})
    ) -> None:
        # JSON names may be no identifiers, so the struct has names of its own.
        self._attributes = {name: f"f{index}" for index, name in enumerate(fields)}
        absent = {name: None for name, kind in fields.items() if type(None) in get_args(kind)}
        absent.update(defaults)
        members: list[tuple[str, Any] | tuple[str, Any, Any]] = [
            (attribute, fields[name], absent[name]) if name in absent else (attribute, fields[name])
            for name, attribute in self._attributes.items()
        ]
        row = msgspec.defstruct(
            "Row",
            members,
            rename={attribute: name for name, attribute in self._attributes.items()},
            kw_only=True,
            # Rows live for one call and hold no cycles; tracking them would only cost.
            gc=False,
        )
        self._decode = msgspec.json.Decoder(row).decode
        self._row = row

    def decode(
        self,
        values: Sequence[bytes | None],
        blame: Blame,
        read: Callable[[Any], Any] | None = None,
    ) -> list[Any]:
        """Give a row object per value. Raises as `decoded`.

        ``read`` returns the mapping in a value that is no JSON, or raises one of `REFUSED`.
        """
        decode = self._decode
        if read is not None:
            decode = partial(self._converted, read)
        return decoded("value", values, decode, blame)

    def _converted(self, read: Callable[[Any], Any], value: bytes | None) -> Any:
        return msgspec.convert(read(value), self._row)

    def column(self, rows: list[Any], name: str) -> list[Any]:
        """Give the JSON field ``name`` of each row."""
        return list(map(attrgetter(self._attributes[name]), rows))


def json_decoder(annotation: Any) -> Callable[[bytes], Any]:
    """Give a function that reads one JSON document as this type expression."""
    return msgspec.json.Decoder(annotation).decode


def decoded(
    what: str,
    column: Sequence[bytes | None],
    decode: Callable[[Any], Any],
    blame: Blame,
) -> list[Any]:
    """Decode each entry of a column.

    Raises:
        ColumnDecodeError: names the first record whose entry does not decode.
    """
    try:
        return list(map(decode, column))
    except REFUSED:
        for index, entry in enumerate(column):
            try:
                decode(entry)
            except REFUSED as reason:
                why = "the value is null (a tombstone)" if entry is None else str(reason)
                raise blame(index, what, why) from reason
        raise


class ValueRows:
    """Reads the named fields of values; others are left out.

    Args:
        read: returns the mapping in a value, or raises ValueError or TypeError.
        fields: the type expression of each field by its name. Only one thing of it counts: if it
            admits None, the field may be absent.
        defaults: what other fields are when they are absent, by the same names.
    """

    __slots__ = ("_absent", "_read", "_required")

    def __init__(
        self,
        read: Callable[[bytes], Any],
        fields: Mapping[str, Any],
        defaults: Mapping[str, Any] = MappingProxyType({}),
    ) -> None:
        self._read = read
        self._absent = dict(defaults)
        self._required = {
            name
            for name, kind in fields.items()
            if name not in defaults and type(None) not in get_args(kind)
        }

    def decode(self, values: Sequence[bytes | None], blame: Blame) -> list[Any]:
        """Give a mapping per value. Raises as `decoded`."""
        return decoded("value", values, self._mapping, blame)

    def _mapping(self, value: bytes | None) -> Any:
        if value is None:
            message = "the value is null (a tombstone)"
            raise ValueError(message)
        row = self._read(value)
        if row.__class__ is not dict:
            message = f"{row!r:.60} has no fields"
            raise TypeError(message)
        if not self._required <= row.keys():
            message = f"missing required fields: {', '.join(sorted(self._required - row.keys()))}"
            raise ValueError(message)
        return row

    def column(self, rows: list[Any], name: str) -> list[Any]:
        """Give the field ``name`` of each row."""
        absent = self._absent.get(name)
        return [row.get(name, absent) for row in rows]
