"""Decodes selected fields of JSON record values into columns.

Each value is decoded separately, so that an error identifies its record. The values are never
joined into one JSON document, because two broken values could together form valid JSON. With
msgspec, decoding them separately is just as fast (see tests/bench/bench_columns.py).

`JsonFieldDecoder` handles JSON values. `MappingFieldDecoder` handles values that another function
decodes into dicts, such as values with a registered schema.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from operator import attrgetter
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, get_args

import msgspec

if TYPE_CHECKING:
    from onceflow.errors import ColumnDecodeError

    type Blame = Callable[[int, str, str], ColumnDecodeError]
    """A function that creates the error for a record that cannot be decoded.

    Its arguments are the record's index in the batch, the part of the record that failed, and the
    reason.
    """

DECODE_ERRORS: Final = (ValueError, TypeError, RecursionError)
"""The exceptions that decoders raise for invalid keys and values."""


class JsonFieldDecoder:
    """Decodes the named fields of JSON objects and skips all other fields.

    Args:
        fields: maps each JSON field name to its Python type. If the type allows None, the field is
            optional and defaults to None.
        defaults: maps a JSON field name to the value to use if the field is missing.
    """

    __slots__ = ("_attributes", "_decode", "_row")

    def __init__(
        self, fields: Mapping[str, Any], defaults: Mapping[str, Any] = MappingProxyType({})
    ) -> None:
        # JSON names need not be identifiers, so the struct has names of its own.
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
            # Rows live for one call and hold no cycles; GC tracking would be wasted.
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
        """Decode each record value into an object that holds the selected fields.

        Args:
            values: the encoded value of each record.
            blame: a function that creates the error for an invalid record.
            read: a decoder for values that are not JSON. It must return a mapping, or raise one of
                `DECODE_ERRORS`.

        Raises:
            ColumnDecodeError: a value cannot be decoded. The error identifies the first such
                record.
        """
        decode = self._decode
        if read is not None:
            decode = partial(self._decode_non_json, read)
        return decode_column("value", values, decode, blame)

    def _decode_non_json(self, read: Callable[[Any], Any], value: bytes | None) -> Any:
        return msgspec.convert(read(value), self._row)

    def get_column(self, rows: list[Any], name: str) -> list[Any]:
        """Return the JSON field ``name`` of each row."""
        return list(map(attrgetter(self._attributes[name]), rows))


def create_json_decoder(annotation: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes one JSON document as the given type."""
    return msgspec.json.Decoder(annotation).decode


def decode_column(
    what: str,
    column: Sequence[bytes | None],
    decode: Callable[[Any], Any],
    blame: Blame,
) -> list[Any]:
    """Apply ``decode`` to each record's item in a column, and return the results.

    Raises:
        ColumnDecodeError: an item cannot be decoded. The error names the first such record and the
            column ``what``.
    """
    try:
        return list(map(decode, column))
    except DECODE_ERRORS:
        for index, entry in enumerate(column):
            try:
                decode(entry)
            except DECODE_ERRORS as reason:
                why = "the value is null (a tombstone)" if entry is None else str(reason)
                raise blame(index, what, why) from reason
        raise


class MappingFieldDecoder:
    """Decodes record values into dicts with a given function, and extracts the named fields.

    Args:
        read: a function that decodes one record value into a dict. It raises ValueError or
            TypeError for an invalid value.
        fields: maps each field name to its Python type. A field may be missing if its type allows
            None. The types are not checked otherwise.
        defaults: maps a field name to the value to use if the field is missing.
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
        """Decode each record value into a mapping.

        Raises:
            ColumnDecodeError: identifies the first record whose value cannot be decoded.
        """
        return decode_column("value", values, self._decode_mapping, blame)

    def _decode_mapping(self, value: bytes | None) -> Any:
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

    def get_column(self, rows: list[Any], name: str) -> list[Any]:
        """Return the field ``name`` of each row."""
        absent = self._absent.get(name)
        return [row.get(name, absent) for row in rows]
