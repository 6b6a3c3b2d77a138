"""Turns the rows of a file into the entries that an agent would have written."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from re import fullmatch
from types import GenericAlias, NoneType
from typing import Any, NamedTuple, cast, get_args

from onceflow.columns.timestamp_parsing import parse_timestamp_ms
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.stores.table_base import StoredTable
from onceflow.errors import ConfigError
from onceflow.limits import TABLE_VALUE_DEPTH
from onceflow.operate.state_import.cells import Row, find_column, normalize_name
from onceflow.operate.state_import.scalar_parsing import CellFormat, reject
from onceflow.operate.state_import.typed_values import ValueBuilder, is_mapping, list_fields
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import (
    get_origin_class,
    get_union_alternatives,
)
from onceflow.serialization.stored_value import encode_write_time
from onceflow.serialization.tables.encoding_errors import ValueTooDeepError


@dataclass(frozen=True, slots=True)
class ColumnChoice:
    """The columns of an entry. Each of ``values`` is ``COLUMN`` or ``FIELD=COLUMN``."""

    keys: Sequence[str]
    values: Sequence[str] = ()
    time: str | None = None
    types: Mapping[str, Any] = field(default_factory=dict[str, Any])


class EntryTypes(NamedTuple):
    """The types of a table's keys, values and dict members; `Any` where nothing shows them."""

    key: Any
    value: Any
    members: Mapping[str, Any]


def infer_entry_types(
    table: StoredTable, record_keys: Sequence[Any], stored: Sequence[tuple[Any, Any]]
) -> EntryTypes:
    """Find the types in the table's declaration, its ``stored`` entries and its inputs' keys.

    ``record_keys`` has each input's key type: None if it declares none, `Any` behind ``group_by``.
    """
    key: Any = table.key_type
    if key is str and None in record_keys:
        key = None  # Such a table also takes the bytes that the agent receives, as other keys.
    if key is None:
        key = _get_only([_describe(each) for each, _ in stored] or record_keys)
    value: Any = table.value_type
    default, known = table.default, [each for _, each in stored if each is not None]
    if isinstance(default, type):
        value = value or (default if not known or list_fields(default) else None)
    elif default is not None:
        known.append(default())
    members: dict[str, list[Any]] = {}
    for each in known:
        for name, member in each.items() if each.__class__ is dict else ():
            members.setdefault(str(name), []).append(member)
    kinds = {name: _find_common_type(each) for name, each in members.items()}
    kinds = {name: kind | None if None in members[name] else kind for name, kind in kinds.items()}
    return EntryTypes(key, value or _find_common_type(known), kinds)


def _find_common_type(values: Sequence[Any]) -> Any:
    kinds = {_describe(each) for each in values if each is not None}
    # A sum that starts at 0 takes the type of what is added.
    return _get_only([*(kinds - {int} if kinds & {float, Decimal} else kinds)])


def _describe(value: Any) -> Any:
    if value.__class__ is tuple:
        return GenericAlias(tuple, tuple(map(_describe, value)))
    return Any if value is None else value.__class__


def _get_only(kinds: Sequence[Any]) -> Any:
    return kinds[0] if len({*kinds}) == 1 and kinds[0] is not None else Any


class EntryBuilder:
    """Builds the key and the stored value of each row. A bad row raises any exception.

    Attributes:
        has_known_key_type: Whether the keys have the type that the application shows.
    """

    def __init__(
        self,
        table: StoredTable,
        types: EntryTypes,
        columns: ColumnChoice,
        form: CellFormat,
        delimiter: str,
    ) -> None:
        self._codec = table.create_codec()
        self._types, self._columns = types, columns
        self._builder = ValueBuilder(form, delimiter, columns.types, types.members)
        self._latest_ms = wall_ms() + table.context.settings.clock_ahead_ms
        self._key_types, self._join_key = _split_key_type(types.key, len(columns.keys))
        self._unseen = {*columns.types}
        kinds = [each for each in get_union_alternatives(types.value) if each is not NoneType]
        kind = self._object_type = _get_only(kinds)
        self._is_object = bool(list_fields(kind)) or is_mapping(kind)
        self._field_names = {normalize_name(n) for each in list_fields(kind) for n in each.names}
        self._has_fields = any(
            "=" in each or normalize_name(each) in self._field_names for each in columns.values
        )
        typed = {normalize_name(name): kind for name, kind in columns.types.items()}
        self.has_known_key_type = True
        for name, kind in zip(columns.keys, self._key_types, strict=True):
            self.has_known_key_type &= typed.get(normalize_name(name), kind) == kind
            if kind is Any and normalize_name(name) not in typed:
                raise ConfigError(
                    f"The type of the keys of {table.name} is unknown, and '17', b'17' and 17 are "
                    f"different keys. Nothing was changed. Add --type '{name}=TYPE' with the type "
                    "that the agents use: str for text, even if it has only digits, or int for "
                    "numbers. The record keys of a topic without key_type= are bytes."
                )
        if columns.time is not None and table.kind.ttl_ms is None:
            raise ConfigError(f"{table.name} has no TTL. Nothing was changed. Remove --time.")

    def is_imported(self, column: str) -> bool:
        """Return whether `build` may need the cells of a column."""
        chosen = [each.rpartition("=")[2] for each in self._columns.values]
        cls = get_origin_class(self._object_type)
        if not chosen and (not self._field_names or get_adapter(cls).accepts_extra_fields):
            return True
        names = [*self._columns.keys, self._columns.time or "", *(chosen or self._field_names)]
        return normalize_name(column) in map(normalize_name, names)

    def build(self, row: Row) -> tuple[Any, bytes, bytes]:
        """Return a row's key, its store key and its stored value."""
        if self._unseen:
            self._unseen = {each for each in self._unseen if find_column(row, each) is None}
        used = [_require_column(row, each) for each in self._columns.keys]
        key, stamp = self._build_key(row, used), b""
        if self._columns.time is not None:
            used.append(_require_column(row, self._columns.time))
            stamp = self._encode_time(used[-1], row[used[-1]])
        value = self._encode_value(row, used)
        hint = b"" if key.__class__ in (str, int) else self._codec.key_type_hint(key)
        return key, self._codec.store_key(key), hint + value + stamp

    def check_types_were_used(self) -> None:
        """Raise `ConfigError` if no row had a column to which the user gave a type."""
        if self._unseen:
            raise ConfigError(
                f"--type names {min(self._unseen)!r}, but the file has no such column. Nothing was "
                "changed."
            )

    def _build_key(self, row: Row, columns: list[str]) -> Any:
        parts: list[Any] = []
        for column, kind in zip(columns, self._key_types, strict=True):
            cell = row[column]
            part = None if cell is None else self._builder.convert(column, cell, kind)
            if part in (None, "", b"") and (len(columns) == 1 or cell is None):
                reject(column, "is empty, but every entry needs a key")
            if isinstance(cell, str) and "E+" in cell and fullmatch(r"\d([.,]\d+)?E\+\d\d", cell):
                reject(cell, "is a key that a spreadsheet has rounded; export the column as text")
            parts.append(part)
        return self._join_key(parts)

    def _encode_value(self, row: Row, used: list[str]) -> bytes:
        try:
            value = self._codec.encode_value(self._build_value(row, used))
            self._codec.decode_value(value)  # A worker must be able to read every entry.
        except RecursionError, ValueTooDeepError:
            raise ValueError(
                f"the value is nested too deeply; keep it within {TABLE_VALUE_DEPTH} levels of "
                "lists and objects, or write the deep part as a JSON string"
            ) from None
        return value

    def _build_value(self, row: Row, used: list[str]) -> Any:
        chosen, kind = self._columns.values, self._object_type
        if not chosen and self._is_object:
            return self._builder.build_object(kind, row, used)
        names = chosen or [each for each in row if each not in used]
        if len(names) == 1 and not self._has_fields and (chosen or kind is not Any):
            column = _require_column(row, names[0])
            return self._builder.convert(column, row[column], self._types.value)
        if not chosen or not (self._is_object or kind is Any):
            message = f"choose the column of the value with --value, among {', '.join(row)}"
            raise ValueError(message)
        pairs = ((each.partition("=")[0], each.rpartition("=")[2]) for each in chosen)
        columns = {name: _require_column(row, column) for name, column in pairs}
        if self._field_names:
            for name in columns:
                if normalize_name(name) not in self._field_names:
                    reject(name, "is not a field of the value; use --value FIELD=COLUMN")
            columns = dict(zip(used, used, strict=True)) | columns
        cells = {name: row[column] for name, column in columns.items()}
        return self._builder.build_object(kind, cells, used if self._field_names else (), columns)

    def _encode_time(self, column: str, cell: Any) -> bytes:
        time: datetime = self._builder.convert(column, cell, datetime)
        if time.tzinfo is None:
            reject(cell, "has no time zone; add one, such as --time-zone UTC")
        if not 0 <= (time_ms := parse_timestamp_ms(time)) <= self._latest_ms:
            reject(cell, "is not the time of a past write")
        return encode_write_time(time_ms)


def _split_key_type(kind: Any, count: int) -> tuple[list[Any], Callable[[list[Any]], Any]]:
    """Return the types of ``count`` key columns, and the function that makes a key of them."""
    if len(fields := list_fields(kind)) == count:
        names = [each.argument for each in fields]
        return [e.kind for e in fields], lambda parts: kind(**dict(zip(names, parts, strict=True)))
    if count == 1:
        return [kind], lambda parts: parts[0]
    items = get_args(kind) if get_origin_class(kind) is tuple else ()
    if ... in items:
        items = items[:1] * count
    if fields or len(items) not in (0, count):
        raise ConfigError(
            f"The table's keys have {len(fields or items)} parts, but --key names {count} columns. "
            "Nothing was changed."
        )
    return [*items] or [cast("Any", Any)] * count, tuple


def _require_column(row: Row, name: str) -> str:
    return find_column(row, name) or reject(name, f"is not among the columns {', '.join(row)}")
