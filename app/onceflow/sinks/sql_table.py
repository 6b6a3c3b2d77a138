"""How the SQL sinks follow a table that is altered while the worker runs.

A sink encodes a row when the agent yields it, with the columns that the sink read last. Three rules
keep an outdated description of the table from affecting the row:

1. A write first locks the table against ALTER TABLE, then checks that the description is current,
   and converts the rows that were encoded for other columns.
2. If a row does not fit the description, the engine has the sink read the columns again before the
   record is given up; one read serves many rows. If the database does not respond, the row
   continues *unchecked*: it keeps its Python values, and the write encodes it.
3. An optional field (see `ModelRow`) without a column is set aside, and travels with the row. The
   write adds or removes optional fields as the table then requires.

This module must never import a database driver, and does no I/O.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast
from uuid import UUID

import msgspec

from onceflow.decisions.deployment.sink_tables import TableMismatchError
from onceflow.errors import ConfigError, OnceflowError, ParticipantUnavailable, SerializationError
from onceflow.public_names import repr_error
from onceflow.serialization.builtin_scalar_conversion import array_to_list, to_builtin_scalar
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    Delete,
    JsonText,
    KeyedSink,
    ModelRow,
    OptionalFields,
    Row,
    RowsWithOptionalFields,
    RowValidator,
    Unchanged,
    extract_key_values,
    omit_optional_fields,
    prepare_for_msgspec,
    to_rows_or_deletions,
)

type PackedRow = tuple[tuple[str, ...], bool, tuple[bytes, ...]]
"""An unchecked row: its column names, whether it is a deletion, and its serialized values."""

_SET_ASIDE_BYTES_MAX: Final = 64 * 1024
"""The size limit for a row's fields without a column, which must not make its message too large."""


class RefreshNeededError(SerializationError):
    """A value may fit after the next `SqlTableSink.refresh_columns`, so its record has to wait."""


class SqlTableSink(KeyedSink, ABC):
    """A sink that checks yielded rows against a description of its table."""

    _is_unchecked = False
    _can_check_at_write = True
    can_refresh_concurrently = False
    """Whether `refresh_columns` may run on any thread, so that it need not wait for a write."""

    @abstractmethod
    def encode(self, value: object) -> EncodedRows:
        """Encode a yielded value; while ``_is_unchecked`` is set, as unchecked rows."""

    @abstractmethod
    def refresh_columns(self) -> None:
        """Bring the description of the table up to date. Runs on the sink's thread.

        Raises:
            ParticipantUnavailable: The database is unavailable, or the table is unsuitable.
        """

    def _get_columns_version(self) -> object:
        return object()  # Every read counts as a change, so each rejection gets its own.

    def _check_stored_key(self) -> None:
        """Raise `TableMismatchError` if the table cannot upsert by the key. Create nothing."""

    def encode_unchecked(self, value: object) -> EncodedRows:
        """Encode a yielded value so that its rows are checked only when they are written."""
        # The value must pass through encode(), which an application's subclass may override.
        self._is_unchecked = True
        try:
            return self.encode(value)
        finally:
            self._is_unchecked = False


def get_columns_version(sink: SqlTableSink) -> object:
    """Return a value that stays equal for as long as a sink's description of its table does."""
    return sink._get_columns_version()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def find_key_mismatch(sink: SqlTableSink) -> TableMismatchError | None:
    """Return why the table of a closed sink cannot upsert by its key. This call blocks.

    The result is also None if the table is missing or cannot be reached.
    """
    try:
        sink._check_stored_key()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
    except OnceflowError as error:
        return error if isinstance(error, TableMismatchError) else None
    return None


def can_check_at_write(sink: SqlTableSink) -> bool:
    """Return whether a sink takes unchecked rows."""
    return sink._can_check_at_write  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def build_unsuitable_table_error(error: ConfigError) -> ParticipantUnavailable:
    """Return the error for a table that no longer passes a startup check."""
    problem = str(error).removesuffix(" No records were processed.")
    return ParticipantUnavailable(
        f"{problem} The table was changed while the worker was running. No data is lost: the rows "
        "wait until the table is fixed."
    )


@dataclass(frozen=True, slots=True)
class UncheckedRows:
    """The rows of one yielded value, in a form that does not depend on the table's columns."""

    rows: list[PackedRow]
    optional: Mapping[int, OptionalFields]

    @classmethod
    def pack(cls, value: object, validator: RowValidator) -> UncheckedRows:
        """Copy a yielded value; raise `SerializationError` if no table could accept it."""
        key, table = validator.key, validator.table
        try:
            items, optional = set_aside_optional_fields(value, validator.columns)
            return cls([_pack_row(item, key, table) for item in items], optional)
        except (TypeError, ValueError, RecursionError) as error:
            raise SerializationError(
                f"a row for table {table} contains a value that cannot be written: {error}"
            ) from error

    @property
    def columns(self) -> object:
        """A value that is equal for rows that set the same columns in any table."""
        return [columns for columns, _, _ in self.rows], self.optional

    def to_encoded_rows(self) -> EncodedRows:
        size_bytes = sum(len(each) for _, _, values in self.rows for each in values)
        size_bytes += sum(map(measure_optional_bytes, self.optional.values()))
        return EncodedRows(len(self.rows), size_bytes, self)

    def unpack(self, columns: Container[str]) -> list[Row | Delete]:
        """Return the rows and deletions that the agent yielded, for a table with ``columns``."""
        return [
            Delete(values)
            if is_delete
            else refit_optional_fields(
                zip(names, values, strict=True), self.optional.get(index, {}), columns
            )
            for index, (names, is_delete, values) in enumerate(self.unpack_values())
        ]

    def unpack_values(self) -> list[tuple[tuple[str, ...], bool, tuple[Any, ...]]]:
        """Return ``rows`` with Python values."""
        return [(names, is_delete, _unpack_all(packed)) for names, is_delete, packed in self.rows]


def _pack_row(item: Row | Delete, key: Sequence[str], table: str) -> PackedRow:
    if isinstance(item, Delete):
        names, values = key, extract_key_values(item, key, table)
    else:
        names, values = item, item.values()
    return tuple(map(str.__str__, names)), isinstance(item, Delete), tuple(map(_pack, values))


def _pack(value: object) -> bytes:
    return msgspec.msgpack.encode(_tag(prepare_for_msgspec(value)))


def _unpack_all(packed: Iterable[bytes]) -> tuple[Any, ...]:
    try:
        return tuple(_untag_all(map(msgspec.msgpack.decode, packed)))
    except (msgspec.DecodeError, ArithmeticError, KeyError, TypeError, ValueError) as error:
        raise SerializationError(
            f"the values of a row cannot be read: {repr_error(error)}"
        ) from error


def set_aside_optional_fields(
    value: object, columns: Container[str]
) -> tuple[Sequence[Row | Delete], dict[int, OptionalFields]]:
    """Return a yielded value's rows for ``columns``, and their optional fields by row index."""
    items = to_rows_or_deletions(value)
    if ModelRow not in map(type, items):
        return items, {}
    fitted, optional = [*items], dict[int, OptionalFields]()
    for index, row in enumerate(items):
        if isinstance(row, ModelRow):
            fitted[index] = omit_optional_fields(row, columns)
            optional[index] = _pack_optional_fields(row, columns)
    return fitted, optional


def _pack_optional_fields(row: ModelRow, columns: Container[str]) -> OptionalFields:
    fields: OptionalFields = {}
    left_bytes = _SET_ASIDE_BYTES_MAX
    for name in filter(row.optional.__contains__, row):
        if name in columns:
            fields[name] = None
            continue
        try:
            packed = _pack(row[name])
        except TypeError, ValueError, RecursionError:
            packed = b""
        fields[name] = packed = packed if len(packed) <= left_bytes else b""
        left_bytes -= len(packed)
    return fields


def measure_optional_bytes(fields: OptionalFields) -> int:
    return sum([len(name) + len(packed or b"") for name, packed in fields.items()])


def attach_optional_fields(
    encoded: EncodedRows, optional: Mapping[int, OptionalFields]
) -> EncodedRows:
    """Add optional fields to encoded rows whose payload is a list with one item per row."""
    if not optional:
        return encoded
    return encoded._replace(
        size_bytes=encoded.size_bytes + sum(map(measure_optional_bytes, optional.values())),
        payload=RowsWithOptionalFields(encoded.payload, optional),
    )


def is_fitted(optional: Mapping[int, OptionalFields], columns: Container[str]) -> bool:
    """Return whether encoded rows have exactly the optional fields that are among ``columns``."""
    return all(
        (packed is None) == (name in columns)
        for fields in optional.values()
        for name, packed in fields.items()
    )


def refit_optional_fields(
    row: Iterable[tuple[str, Any]],
    fields: OptionalFields,
    columns: Container[str],
    encode: Callable[[str, Any], object] = lambda _, value: value,
) -> dict[str, Any]:
    """Return an encoded row's values by name, with the optional fields that ``columns`` has.

    ``encode`` converts the value of an added column to the form of the other values.
    """
    fitted = {name: each for name, each in row if name in columns or name not in fields}
    for name, packed in fields.items():
        if packed is None or name not in columns:
            continue
        if not packed:
            raise SerializationError(
                f"the column {name!r} was added just before the row was written, and the row's "
                "value for it is too large or has an unsupported type. Send the input record again."
            )
        fitted[name] = encode(name, *_unpack_all([packed]))
    if not fitted:
        raise SerializationError("the table no longer has any of the row's columns")
    return fitted


def _tag(value: Any) -> object:
    """Return a value as msgpack can store it: unchanged, or as ``[type name, plain data]``."""
    value = to_builtin_scalar(array_to_list(value))
    if value is None or isinstance(value, bool | float | str | bytes):
        return value
    for name, (python, to_plain, _) in _TYPES.items():
        if isinstance(value, python):
            return [name, to_plain(value)]
    return _tag(msgspec.to_builtins(value, enc_hook=json_default))


def _tag_all(values: Iterable[object]) -> list[object]:
    return [_tag(each) for each in values]


def _untag_all(values: Iterable[object]) -> list[Any]:
    return [_untag(*cast("list[Any]", each)) if isinstance(each, list) else each for each in values]


def _untag(name: str, plain: object) -> object:
    return _TYPES[name][2](plain)


_TYPES: Final[dict[str, tuple[Any, Callable[[Any], object], Callable[[Any], object]]]] = {
    "int": (int, str, int),
    "decimal": (Decimal, str, Decimal),
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "timedelta": (
        timedelta,
        lambda span: [span.days, span.seconds, span.microseconds],
        lambda parts: timedelta(*parts),
    ),
    "json": (JsonText, lambda document: document.text, JsonText),
    "unchanged": (Unchanged, lambda _: None, lambda _: Unchanged()),
    "uuid": (UUID, str, UUID),
    "list": ((list, tuple), _tag_all, _untag_all),
    "set": ((set, frozenset), _tag_all, lambda members: set(_untag_all(members))),
    "dict": (
        Mapping,
        lambda mapping: _tag_all(mapping.items()),
        lambda items: dict(_untag_all(items)),
    ),
}
"""Maps the name under which a type is stored to the type, and its converters to and from plain
data. The first type that matches a value is used.
"""
