"""Converts the values that an agent yields to plain rows. All sinks use this module.

A row is a mapping of column names to values. Faust records, dataclasses and msgspec structs are
converted to such mappings. A list becomes one row per element. Arrow data is also split into rows,
unless the sink accepts Arrow data directly. This module also checks key columns, and rejects values
that JSON cannot represent.

``bisect_rejected_rows`` finds the rows that a database rejects, by trying to write them in batches.
The batch size grows after a success, and shrinks after a rejection. So a few bad rows among
thousands cost a few extra statements each. If all rows are bad, each row costs one statement.

This module must never import Faust or a database driver, and does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn, cast

import msgspec

from onceflow.columns.lazy_pyarrow import is_columnar
from onceflow.columns.table_rows import table_to_rows
from onceflow.environment import env
from onceflow.errors import ConfigError, SerializationError
from onceflow.serialization.libraries.external_form import SerializedFieldSet
from onceflow.serialization.libraries.registry import get_adapter, get_codec_adapter
from onceflow.serialization.models.plain_data_conversion import (
    PlainDataConverter,
    json_default,
    may_contain_custom_objects,
    object_to_database_row,
)
from onceflow.serialization.models.type_inspection import get_field_values, has_fields
from onceflow.sinks.participant import EncodedRows

type Row = Mapping[str, Any]
"""A row: a mapping of column names to values."""


def _to_json_or_str(value: Any) -> Any:
    try:
        return json_default(value)
    except TypeError:
        return str(value)


_STRICT: Final = json.JSONEncoder(
    allow_nan=False,
    skipkeys=True,
    default=partial(msgspec.to_builtins, enc_hook=_to_json_or_str),
)
"""A JSON encoder that raises for NaN and infinity.

It is used only to detect these values, which the faster encoders write as null.
"""

_PACKED: Final = msgspec.msgpack.Encoder(enc_hook=_to_json_or_str)
_NOT_FINITE: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""Finds NaN and infinity in data that is encoded with msgpack.

A large integer may cause a false match. A string cannot cause a false match.
"""


@dataclass(frozen=True, slots=True)
class Delete:
    """A value that an agent yields to delete a row from an upsert sink (a sink with `key`).

    Args:
        key: The value of the key column. For a composite key, a tuple in the order of the sink's
            `key`, or a dict by column name.
    """

    key: Any


class JsonText:
    """A JSON document that the PostgreSQL, MySQL and SQLite sinks write as it is.

    JSON tables, topics and the other sinks reject it, because they would return a plain string,
    which PostgreSQL stores as a JSON string.

    Args:
        text: The document. It is also the attribute `text`.
    """

    def __init__(self, text: str) -> None:
        self.text = str.__str__(text)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, JsonText) and other.text == self.text

    def __hash__(self) -> int:
        return hash(self.text)

    def __repr__(self) -> str:
        return f"JsonText({self.text!r})"

    def __json__(self) -> NoReturn:
        raise TypeError(
            "only a column of an SQL sink accepts a JsonText. Use its .text, or pass "
            "json_as_text=True to read_change()"
        )


class Unchanged:
    """Stands for a column's stored value in an upsert, which therefore must not insert its row."""

    def __repr__(self) -> str:
        return "<unchanged>"

    def __json__(self) -> NoReturn:
        raise TypeError(_NEEDS_UPSERT_SINK)


_NEEDS_UPSERT_SINK: Final = (
    "only an SQL sink with key= can keep an unchanged value. Use complete_row(), not to_upsert()"
)
MISSING_ROW: Final = (
    "an update leaves large values unchanged, but the table has no row with its key. Skip it, and "
    "take a snapshot of the source table. REPLICA IDENTITY FULL on that table prevents this."
)


def has_unchanged(item: Row | Delete) -> bool:
    return not isinstance(item, Delete) and Unchanged in map(type, item.values())


def show_sql_only_values(value: Any) -> Any:
    """Return a column's value for display, with `JsonText` and `Unchanged` as strings."""
    if value.__class__ is list:
        return [*map(show_sql_only_values, value)]
    if isinstance(value, JsonText):
        return value.text
    return repr(value) if isinstance(value, Unchanged) else value


class ModelRow(dict[str, Any]):
    """The row of an object with computed fields or extras, whose names are in ``optional``.

    Such an *optional field* is written only if the target has a column for it.
    """

    __slots__ = ("optional",)

    def __init__(self, columns: Row, optional: Iterable[str]) -> None:
        super().__init__(columns)
        self.optional = frozenset(optional)


def omit_optional_fields(row: Row, columns: Container[str]) -> Row:
    """Return a row without the optional fields that are not among ``columns``."""
    if not isinstance(row, ModelRow):
        return row
    return {name: each for name, each in row.items() if name in columns or name not in row.optional}


type OptionalFields = dict[str, bytes | None]
"""The optional fields of an encoded row: None if the row has the field, or else its packed value.

Empty bytes stand for a value that could not be packed.
"""


class RowsWithOptionalFields(list[Any]):
    """The encoded rows of a yielded value, with the optional fields of each row, by its index."""

    __slots__ = ("optional",)

    def __init__(self, rows: Iterable[object], optional: Mapping[int, OptionalFields]) -> None:
        super().__init__(rows)
        self.optional = optional


class KeyedSink:
    """A sink in which a row can replace an earlier row with the same key."""

    _key: tuple[str, ...] = ()


def _get_key(sink: Any) -> tuple[str, ...]:
    is_keyed = isinstance(sink, KeyedSink)
    return sink._key if is_keyed else ()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage] - its other attributes are public


def get_upsert_key(sink: Any) -> tuple[str, ...]:
    """Return the key columns of a sink that upserts, unless the application encodes its rows."""
    key = _get_key(sink)
    return key if key and sink.encode.__module__.startswith("onceflow.") else ()


def list_row_keys(value: Any, key: Sequence[str]) -> list[Sequence[object]]:
    """Return the values of the ``key`` columns in each row of a yielded value."""
    if value.__class__ is dict:
        return [[*map(value.__getitem__, key)]]
    return [
        extract_key_values(row, key, "") if isinstance(row, Delete) else [row[e] for e in key]
        for row in to_rows_or_deletions(value.select([*key]) if is_columnar(value) else value)
    ]


def encode_row_key(values: Sequence[object]) -> bytes:
    return msgspec.json.encode(values, enc_hook=_to_json_or_str)


def identify_upsert_target(sink: object) -> tuple[str, str] | None:
    """Return a value that is equal for the sinks that may upsert into one table, or None.

    It leaves out the host, which can have several names.
    """
    return (getattr(sink, "system", ""), getattr(sink, "label", "")) if _get_key(sink) else None


def to_rows_or_deletions(value: object) -> Sequence[Row | Delete]:
    if not is_row_collection(value):
        return [_to_row_or_deletion(value)]
    if is_columnar(value):
        return table_to_rows(value)
    return [_to_row_or_deletion(each) for each in cast("Sequence[object]", value)]


def is_row_collection(value: object) -> bool:
    """Return whether a yielded value is a collection of rows: a list, or Arrow data."""
    if value.__class__ is dict:
        return False
    # A named tuple is a row.
    is_list = isinstance(value, list | tuple) and not hasattr(cast("object", value), "_asdict")
    return is_list or is_columnar(cast("object", value))


def _to_row_or_deletion(value: object) -> Row | Delete:
    if isinstance(value, Delete):
        return value
    if isinstance(value, Mapping):
        return cast("Row", value)
    # A Faust record has asdict(), and a named tuple has it under a name with an underscore.
    for as_mapping in ("asdict", "_asdict"):
        if hasattr(value, as_mapping):
            return cast("Row", getattr(value, as_mapping)())
    columns = object_to_database_row(value)
    if columns is not None:
        optional = _find_optional_fields(value, columns)
        return ModelRow(columns, optional) if optional else columns
    raise SerializationError(
        f"a sink cannot convert a value of type {type(value).__name__} to a row. Yield a dict, a "
        "record, a dataclass, onceflow.sinks.Delete, a list of these, or an Arrow table or record "
        "batch."
    )


def _find_optional_fields(value: object, columns: Row) -> list[str]:
    """Return the columns of an object's row that come from computed fields or extras."""
    adapter = get_codec_adapter(value.__class__)
    if not adapter.has_own_serializer:
        return []
    return [
        name
        for name in columns.keys() - get_adapter(value.__class__).field_names
        if name in adapter.computed_field_names
        or name in adapter.get_extra_fields(value)
        or (hasattr(value, "__dict__") and name in vars(value))  # an extra of a dataclass
    ]


def build_sink_not_open_error(sink: str) -> ConfigError:
    """Return the error to raise when a sink is used before it has been opened."""
    return ConfigError(
        f"the {sink} was used before it was opened. Pass it to an agent (sink=[...]), or call "
        "open() first."
    )


def quote_identifier(name: str) -> str:
    """Quote a name for an SQL statement."""
    return '"' + name.replace('"', '""') + '"'


def format_column_definitions(
    columns: Mapping[str, str], key: Sequence[str], quote: Callable[[str], str] = quote_identifier
) -> str:
    """Format a sink's ``create_table`` argument as the column list for CREATE TABLE."""
    parts = [f"{quote(name)} {definition}" for name, definition in columns.items()]
    if key:
        parts.append(f"PRIMARY KEY ({', '.join(map(quote, key))})")
    return ", ".join(parts)


def resolve_key_columns(
    key: str | Sequence[str] | None, table: str, create_table: Mapping[str, str] | None
) -> tuple[str, ...]:
    """Convert a sink's ``key`` argument to a tuple of column names.

    The tuple is empty if the sink has no key, and so only appends rows.
    """
    columns = (key,) if isinstance(key, str) else tuple(key or ())
    unknown = [name for name in columns if create_table is not None and name not in create_table]
    if unknown:
        raise ConfigError(
            f"the key column {unknown[0]!r} of the sink for table {table} is missing from "
            "create_table. Add it there."
        )
    return columns


def extract_key_values(delete: Delete, key: Sequence[str], table: str) -> tuple[Any, ...]:
    """Return the key values of a deletion, in the order of the sink's ``key`` columns."""
    if not key:
        raise SerializationError(
            f"Delete requires a sink with a key, but the sink of table {table} has none and is "
            "append-only. Set key=[...] on the sink, or do not yield Delete."
        )
    delete_key = delete.key
    if isinstance(delete_key, Mapping):
        by_name = cast("Row", delete_key)
        if set(by_name) != set(key):
            raise SerializationError(
                f"Delete specifies the columns {sorted(by_name)}, but the sink's key is "
                f"{list(key)}. Specify exactly the key columns."
            )
        values = tuple(by_name[name] for name in key)
    elif isinstance(delete_key, tuple | list):
        values = tuple(cast("Sequence[Any]", delete_key))
    else:
        values = (delete_key,)
    if len(values) != len(key) or None in values:
        raise SerializationError(
            f"Delete({delete_key!r}) does not provide a value for each column of the sink's key "
            f"{list(key)}. Pass one value per column, in this order; None is not allowed."
        )
    return values


class DroppedColumnError(SerializationError):
    """A row has a column that was dropped after the row was encoded."""


class RowValidator:
    """Checks rows against the columns of one table."""

    def __init__(
        self, table: str, columns: Iterable[str], required: Iterable[str], key: Sequence[str]
    ) -> None:
        self.table = table
        self.key = tuple(key)
        self.columns = dict.fromkeys(columns)
        self._required = tuple(dict.fromkeys((*required, *key)))

    def check_column_names(self, names: Sequence[str]) -> None:
        """Raise `SerializationError` unless ``names`` are writable columns of the table.

        An empty list of names is also rejected.
        """
        unknown = [name for name in names if name not in self.columns]
        if unknown or not names:
            what = (
                f"has no writable column {unknown[0]!r}"
                if unknown
                else ("does not accept a row without columns")
            )
            raise SerializationError(
                f"table {self.table} {what}. The writable columns are {list(self.columns)}. "
                "Yield only these, or alter the table."
            )

    def check_columns_remain(self, names: Sequence[str]) -> None:
        """Raise `DroppedColumnError` unless the columns of an encoded row are still writable."""
        for name in names:
            if name not in self.columns:
                raise DroppedColumnError(
                    f"the table no longer has a writable column {quote_identifier(name)}"
                )

    def check_required_values(self, row: Row) -> None:
        """Raise `SerializationError` if a row lacks a value for a key or required column.

        An upsert may omit a required column, because the stored row may provide it.
        """
        for name in self._required:
            if row.get(name) is None:
                is_key = name in self.key
                if self.key and not is_key and name not in row:
                    continue
                why = "is part of the sink's key" if is_key else "is NOT NULL without a default"
                raise SerializationError(
                    f"a row for table {self.table} has no value in column {name!r}, which {why}."
                )

    def omit_unchanged(self, row: Row) -> Row:
        """Return a row without its `Unchanged` columns; raise if the sink has no key."""
        if not self.key:
            raise SerializationError(f"table {self.table}: {_NEEDS_UPSERT_SINK}.")
        return {name: each for name, each in row.items() if not isinstance(each, Unchanged)}

    def extract_delete_key(self, delete: Delete) -> tuple[Any, ...]:
        """Return the key values of a `Delete`.

        Raises the same errors as `extract_key_values`.
        """
        return extract_key_values(delete, self.key, self.table)


def needs_json_storage(value: object) -> bool:
    """Return whether a value can be stored only as JSON.

    This is true for containers, and for objects with fields.
    """
    cls = value.__class__
    is_container = issubclass(cls, dict | list | tuple | set | frozenset)
    return is_container or has_fields(cls) or hasattr(cls, "__json__")


def prepare_for_msgspec(value: Any) -> Any:
    """Return ``value`` in a form that msgspec serializes correctly.

    msgspec would encode a pydantic dataclass itself, and bypass pydantic's serializer. So a value
    that contains such a dataclass is converted to dicts and lists. Other values are returned
    unchanged.
    """
    is_affected = may_contain_custom_objects(value) and _has_pydantic_dataclass(value)
    return PlainDataConverter(SerializedFieldSet.ALL)(value) if is_affected else value


def _has_pydantic_dataclass(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_pydantic_dataclass, cast("Row", value).values()))
    if isinstance(value, list | tuple | set | frozenset):
        return any(map(_has_pydantic_dataclass, cast("Sequence[Any]", value)))
    if (adapter := get_codec_adapter(value.__class__)).has_own_serializer:
        return adapter.is_mistaken_for_plain_dataclass
    members = value.asdict() if hasattr(value, "to_representation") else get_field_values(value)
    return members is not None and _has_pydantic_dataclass(members)


def to_json_text_rejecting_nan(value: object, encoded: bytes) -> str:
    """Return the JSON bytes ``encoded`` as a string; raise if ``value`` has NaN or infinity.

    ``encoded`` is the JSON form of ``value``. `reject_non_finite_floats` does the check.
    """
    reject_non_finite_floats(value, encoded)
    return encoded.decode()


def reject_non_finite_floats(value: object, encoded: bytes) -> None:
    """Raise SerializationError if ``value`` contains NaN or infinity.

    ``encoded`` is the value as JSON, in which these numbers have silently become null.
    """
    if b"null" in encoded and _may_contain_non_finite_float(value := prepare_for_msgspec(value)):
        try:
            _STRICT.encode(value)
        except ValueError as error:
            raise SerializationError(
                "the value contains NaN or an infinite float, which JSON would store as null. "
                "Yield None or a string instead"
            ) from error


def _may_contain_non_finite_float(value: object) -> bool:
    """Return whether a value may contain NaN or infinity.

    This test can give false positives, but costs a tenth of the exact check.
    """
    try:
        return _NOT_FINITE.search(_PACKED.encode(value)) is not None
    except OverflowError:  # an integer beyond 64 bits, which JSON takes
        return True


REJECTED_SEARCH_S_MAX: Final = 1.0
"""The time limit for finding out which rows a database rejects.

Processing is paused during this search.
"""


def bisect_rejected_rows[T](
    rows: Sequence[EncodedRows],
    write: Callable[[Sequence[EncodedRows]], T | None],
    is_of_columns: Callable[[T], bool],
) -> Iterator[tuple[int, T]]:
    """Find the rows that the database rejects, by writing smaller and smaller batches.

    For each rejected item of ``rows``, yield its index and the reason. The items are written
    in order, so each is tried against a database that has all earlier accepted items. The
    search stops after `REJECTED_SEARCH_S_MAX` seconds.

    Args:
        rows: The encoded rows of one transaction. Each item holds the rows for one value that
            an agent yielded.
        write: A function that writes a batch and returns None. If the database rejects the
            batch, the function undoes the write and returns the reason.
        is_of_columns: A function that returns True if a reason applies to all rows with the
            same columns, for example because a column does not exist. The other rows with
            these columns are then reported without being tried.
    """
    until_s = env.monotonic() + REJECTED_SEARCH_S_MAX
    left = list(enumerate(rows))
    at, step = 0, len(left)
    while at < len(left) and env.monotonic() < until_s:
        step = min(step, len(left) - at)
        reason = write([row for _, row in left[at : at + step]])
        if reason is None:
            at += step
            step *= 2
        elif step > 1:
            step //= 2
        else:
            number, row = left[at]
            yield number, reason
            at += 1
            if is_of_columns(reason):
                columns = _get_encoded_column_names(row)
                yield from (
                    (n, reason)
                    for n, each in left[at:]
                    if _get_encoded_column_names(each) == columns
                )
                left[at:] = [
                    each for each in left[at:] if _get_encoded_column_names(each[1]) != columns
                ]
                step = len(left)


def _get_encoded_column_names(row: EncodedRows) -> object:
    """Return the column names of a value that an agent has yielded to a sink.

    If the value was encoded as a list of rows, return a list with one item per row. Each
    item holds the column names of that row.
    """
    if isinstance(row.payload, RowsWithOptionalFields):
        return id(row)  # Its columns depend on the table, so it must be tried on its own.
    if isinstance(row.payload, list):
        return [each[0].columns for each in cast("list[Any]", row.payload)]
    return row.payload.columns
