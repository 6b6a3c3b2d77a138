"""Validates the rows of a PostgreSQL sink, and formats them as text for the server.

A row is validated when an agent yields it. Validation depends only on the row's *shape*:
its column names and value types. So each shape is checked once and then cached. A further
row of the same shape costs only two cache lookups.

The rows are formatted later, just before the commit. They are first joined without
escaping. One pass over the joined text then shows whether any value needs escaping.

This module must never import psycopg, and does no I/O.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import date, datetime, time
from functools import lru_cache, partial
from typing import Any, Final, cast

from onceflow.columns import bulk_load_encoding
from onceflow.columns.arrow_times import get_time_kind
from onceflow.columns.lazy_pyarrow import ArrowTable
from onceflow.columns.record_batch import KEY_COLUMN, OFFSET_COLUMN, TIMESTAMP_COLUMN
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeKind, TimeOptions
from onceflow.errors import SerializationError
from onceflow.limits import COLUMNAR_ROWS_MIN, ROW_SHAPES_MAX
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.postgresql.retyping import get_type_code, retype_text
from onceflow.sinks.postgresql.time_encoding import PLAIN_TEXT, create_time_formatter
from onceflow.sinks.postgresql.type_encoding import (
    TIME_KINDS,
    UNQUOTED_KINDS,
    ColumnTypeCategory,
    PostgreSQLColumn,
    can_format_with_str,
    find_text_converter,
    format_array,
    format_column_value,
    format_vector,
    quote_array_element,
)
from onceflow.sinks.row_conversion import (
    Delete,
    Row,
    RowsWithOptionalFields,
    RowValidator,
    has_unchanged,
)
from onceflow.sinks.sql_table import (
    UncheckedRows,
    attach_optional_fields,
    is_fitted,
    refit_optional_fields,
    set_aside_optional_fields,
)

BATCH_COLUMNS: Final = frozenset({KEY_COLUMN, OFFSET_COLUMN, TIMESTAMP_COLUMN})
"""The names of the key, offset and timestamp columns that ``RecordBatch.to_arrow`` adds.

The sink writes each of these columns only if its table has a column with that name.
"""

_FORMATTED_BY_ARROW: Final = frozenset(
    {(ColumnTypeCategory.LOCAL_TIMESTAMP, datetime), (ColumnTypeCategory.TIME, time)}
)

_SHORT_INTEGER_BITS: Final = 2048
"""Python's limit for the digits of an integer cannot be set below this length."""

_ESCAPES: Final = str.maketrans(
    {"\\": "\\\\", "\t": "\\t", "\n": "\\n", "\r": "\\r", "\b": "\\b", "\f": "\\f", "\v": "\\v"}
)


@dataclass(frozen=True, slots=True, eq=False)
class RowEncodingPlan:
    """Describes how to format all rows that have the same column names and value types."""

    columns: tuple[str, ...]
    is_delete: bool
    """Whether this plan is for deletions. The values of a deletion are the row's key."""
    template: str
    """A ``%`` template that formats a row as a line of COPY's text format, without escaping."""
    nulls: int
    """The number of None values in each row that this plan formats.

    Each None adds one backslash to the COPY text. If the text has more backslashes than that, a
    value needs escaping.
    """
    conversions: tuple[tuple[int, Callable[[Any], str]], ...]
    """Converters for the values that ``str()`` cannot format.

    Each item is a pair: (position of the value in the row, converter function).
    """
    string_indexes: tuple[int, ...]
    """The positions of the string values in a row. They are used to estimate the row's size."""
    type_codes: str
    """The type category for which each value is encoded, as one letter per column.

    It is empty if the values are arbitrary text, which only the server can check.
    """
    integer_indexes: tuple[int, ...] = ()
    """The positions of the integers that ``str()`` formats, which it does only up to a length."""
    instant_indexes: tuple[int, ...] = ()
    """The positions of the datetimes that ``str()`` formats, which is right only with a zone."""
    must_exist: bool = False
    """Whether the row had `Unchanged` values, and so may only update a stored row."""

    def estimate_bytes(self, values: tuple[Any, ...]) -> int:
        """Return the approximate size of a row."""
        size_bytes = 8 * len(values)
        for index in self.string_indexes:
            size_bytes += len(values[index])
        return size_bytes

    def convert_values(self, values: tuple[Any, ...]) -> tuple[Any, ...]:
        """Return a copy of a row, with the ``conversions`` applied to its values.

        Each conversion turns one value into text, so that ``str()`` can format the whole copy.
        The copy is not formatted until just before the commit. It cannot change in the meantime,
        because all of its values are immutable.
        """
        changed = list(values)
        for index, convert in self.conversions:
            changed[index] = convert(changed[index])
        return tuple(changed)


type ShapedRow = tuple[RowEncodingPlan, tuple[Any, ...]]


@dataclass(frozen=True, slots=True, eq=False)
class ValidatedArrowTable:
    """An Arrow table whose columns are compatible with the sink's PostgreSQL table."""

    columns: tuple[str, ...]
    table: ArrowTable
    type_codes: str


def cache_encoding_plan(
    shapes: dict[Any, RowEncodingPlan], cache_key: Any, shape: RowEncodingPlan
) -> None:
    """Store the row encoding plan ``shape`` under ``cache_key`` in the cache ``shapes``.

    If the cache is full, it is cleared first.
    """
    if len(shapes) >= ROW_SHAPES_MAX:
        shapes.clear()
    shapes[cache_key] = shape


class PostgreSQLRowEncoder:
    """Converts yielded values to rows of one table."""

    def __init__(
        self,
        table: str,
        columns: Sequence[PostgreSQLColumn],
        key: Sequence[str],
        times: TimeOptions = NO_TIME_OPTIONS,
    ) -> None:
        self.time_readers = {
            each.name: times.create_reader(each.name, kind)
            for each in columns
            if (kind := TIME_KINDS.get(each.kind) or TIME_KINDS.get(each.element))
        }
        self._time_formatters = {
            name: create_time_formatter(reader) for name, reader in self.time_readers.items()
        }
        self._columns = {column.name: column for column in columns}
        required = [column.name for column in columns if column.is_required]
        self._validator = RowValidator(table, self._columns, required, key)
        self._shapes: dict[tuple[tuple[str, ...], tuple[type, ...]], RowEncodingPlan] = {}
        self._delete_shapes: dict[tuple[type, ...], RowEncodingPlan] = {}
        self.get_type_codes = lru_cache(ROW_SHAPES_MAX)(self._build_type_codes)

    def _build_type_codes(self, names: tuple[str, ...]) -> str:
        self._validator.check_columns_remain(names)
        return "".join([get_type_code(self._columns[name]) for name in names])

    def adapt(self, encoded: EncodedRows) -> EncodedRows:
        """Return a yielded value's rows for this encoder's columns, whichever encoder made them.

        Raises:
            SerializationError: a row does not fit these columns.
        """
        payload = encoded.payload
        if isinstance(payload, UncheckedRows):
            return self.encode_rows(payload.unpack(self._columns))
        if isinstance(payload, ValidatedArrowTable):
            if payload.type_codes == self.get_type_codes(payload.columns):
                return encoded
            payload = arrow_to_text_rows(payload.columns, payload.table, payload.type_codes)
            encoded = encoded._replace(payload=payload)
        elif type(payload) is RowsWithOptionalFields:
            payload = self._refit_rows(payload)
            encoded = encoded._replace(payload=payload)
        for shape, _ in payload:
            if shape.type_codes != self.get_type_codes(shape.columns):
                return encoded._replace(payload=[self._retype_row(row) for row in payload])
        return encoded

    def _refit_rows(self, rows: RowsWithOptionalFields) -> list[ShapedRow]:
        if is_fitted(rows.optional, self._columns):
            return rows
        fitted: list[ShapedRow] = [*rows]
        for index, fields in rows.optional.items():
            shape, values = fitted[index]
            typed = zip(shape.columns, zip(shape.type_codes, values, strict=True), strict=True)
            row = refit_optional_fields(typed, fields, self._columns, self._encode_typed_value)
            texts = tuple([None if value is None else str(value) for _, value in row.values()])
            codes = "".join([code for code, _ in row.values()])
            plan, _ = build_text_row(tuple(row), texts, codes, is_delete=False)
            fitted[index] = _require_stored_row(plan) if shape.must_exist else plan, texts
        return fitted

    def _encode_typed_value(self, name: str, value: object) -> tuple[str, object]:
        """Return the type code of a column, and a value encoded for that column."""
        shape = self._create_encoding_plan((name,), (value,), is_delete=False)
        try:
            if shape.instant_indexes:
                return shape.type_codes, self._time_formatters[name](value)
            return shape.type_codes, shape.convert_values((value,))[0]
        except (ValueError, TypeError, OverflowError) as error:
            raise self._build_unwritable_value_error(error) from error

    def _retype_row(self, row: ShapedRow) -> ShapedRow:
        shape, values = row
        if shape.type_codes in {"", self.get_type_codes(shape.columns)}:
            return shape, values
        try:
            texts = [
                None if value is None else retype_text(str(value), code, self._columns[name])
                for name, code, value in zip(shape.columns, shape.type_codes, values, strict=True)
            ]
        except (ValueError, TypeError, OverflowError, IndexError) as error:
            raise self._build_unwritable_value_error(error) from error
        plan, values = build_text_row(shape.columns, tuple(texts), is_delete=shape.is_delete)
        return _require_stored_row(plan) if shape.must_exist else plan, values

    def pack_unchecked(self, value: object) -> UncheckedRows:
        """Copy a yielded value without checking it against the columns."""
        table = bulk_load_encoding.as_arrow_table(value)
        rows = value if table is None else self._drop_batch_columns(table)
        return UncheckedRows.pack(rows, self._validator)

    def encode(self, value: object) -> EncodedRows:
        if type(value) is dict:
            shape, row = shaped = self._encode_row_or_deletion(cast("Row", value))
            return EncodedRows(1, shape.estimate_bytes(row), [shaped])
        table = bulk_load_encoding.as_arrow_table(value)
        if table is not None:
            return self._encode_arrow(table)
        items, optional = set_aside_optional_fields(value, self._columns)
        if optional:
            return attach_optional_fields(self.encode_rows(items), optional)
        if len(items) >= COLUMNAR_ROWS_MIN:
            table = bulk_load_encoding.try_rows_to_table(items)
            if table is not None and self._accepts_columns(table):
                return self._encode_arrow(table)
        return self.encode_rows(items)

    def encode_rows(self, items: Sequence[Row | Delete]) -> EncodedRows:
        """Encode rows and deletions one by one, without converting them to an Arrow table."""
        rows = list(map(self._encode_row_or_deletion, items))
        return EncodedRows(len(rows), sum([shape.estimate_bytes(row) for shape, row in rows]), rows)

    def _encode_row_or_deletion(self, item: Row | Delete) -> ShapedRow:
        if isinstance(item, Delete):
            shape, values = self._encode_deletion(item)
        else:
            names, values = tuple(item), tuple(item.values())
            found = self._shapes.get((names, tuple(map(type, values))))
            if found is None and has_unchanged(item):
                shape, values = self._encode_row_or_deletion(self._validator.omit_unchanged(item))
                return _require_stored_row(shape), values
            shape = self._check_row_and_cache_plan(names, values) if found is None else found
        try:
            for index in shape.integer_indexes:
                if values[index].bit_length() > _SHORT_INTEGER_BITS:
                    str(values[index])  # If this fails, it must not wait until the commit.
            for index in shape.instant_indexes:
                if values[index].tzinfo is None:
                    self._time_formatters[shape.columns[index]](values[index])  # It says why not.
            return shape, shape.convert_values(values) if shape.conversions else values
        except (ValueError, TypeError, OverflowError, SerializationError) as error:
            raise self._build_unwritable_value_error(error) from error

    def _build_unwritable_value_error(self, error: Exception) -> SerializationError:
        return SerializationError(
            f"a row for table {self._validator.table} contains a value that cannot be written: "
            f"{error}"
        )

    def _accepts_columns(self, table: ArrowTable) -> bool:
        """Return whether the sink's table accepts these Arrow columns."""
        return all(
            name in self._columns
            and (
                python is type(None)
                or can_format_with_str(self._columns[name].kind, python)
                or find_text_converter(self._columns[name].kind, python) is not None
            )
            for name, python in bulk_load_encoding.get_column_types(table).items()
        )

    def _needs_time_reader(self, name: str, python: type) -> bool:
        """Return whether this is a time column, and the values are not already of its type."""
        reader = self.time_readers.get(name)
        if reader is None:
            return False
        if reader.kind is TimeKind.DATE:
            return python is not date
        if reader.kind is TimeKind.INSTANT:
            return True  # A `datetime` may lack its zone.
        own = time if reader.kind is TimeKind.TIME else datetime
        return reader.zone is not None or not issubclass(python, own)

    def _format_time_element(self, name: str, value: object) -> str:
        if self._needs_time_reader(name, type(value)):
            return self._time_formatters[name](value)
        return format_column_value(self._columns[name].element, value)

    def _is_formatted_by_arrow(self, table: ArrowTable, name: str, python: type) -> bool:
        """Return whether Arrow's own conversion to text can be used for the column ``name``.

        It can be used if PostgreSQL accepts the resulting text. ``python`` is the Python type of
        the values.
        """
        kind = self._columns[name].kind
        if kind in TIME_KINDS and self._needs_time_reader(name, python):
            reader = self.time_readers[name]
            if python is datetime:
                return get_time_kind(table[name].type) is reader.kind
            return (
                python is str
                and not (reader.zone or reader.pattern)
                and bulk_load_encoding.matches_everywhere(table[name], PLAIN_TEXT[reader.kind])
            )
        # Arrow's instants are in UTC already, and its times have no zone.
        return can_format_with_str(kind, python) or (kind, python) in _FORMATTED_BY_ARROW

    def _encode_deletion(self, delete: Delete) -> tuple[RowEncodingPlan, tuple[Any, ...]]:
        values = self._validator.extract_delete_key(delete)
        types = tuple(map(type, values))
        shape = self._delete_shapes.get(types)
        if shape is None:
            shape = self._create_encoding_plan(self._validator.key, values, is_delete=True)
            cache_encoding_plan(self._delete_shapes, types, shape)
        return shape, values

    def _check_row_and_cache_plan(
        self, names: tuple[str, ...], values: tuple[Any, ...]
    ) -> RowEncodingPlan:
        self._validator.check_column_names(names)
        self._validator.check_required_values(dict(zip(names, values, strict=True)))
        shape = self._create_encoding_plan(names, values, is_delete=False)
        cache_encoding_plan(self._shapes, (names, tuple(map(type, values))), shape)
        return shape

    def _create_encoding_plan(
        self, names: tuple[str, ...], values: tuple[Any, ...], *, is_delete: bool
    ) -> RowEncodingPlan:
        parts: list[str] = []
        conversions: list[tuple[int, Callable[[Any], str]]] = []
        texts: list[int] = []
        integers: list[int] = []
        instants: list[int] = []
        for index, (name, value) in enumerate(zip(names, values, strict=True)):
            parts.append("\\N%.0s" if value is None else "%s")
            if value is None:
                continue
            kind = self._columns[name].kind
            python = cast("type[object]", type(value))
            is_instant = python is datetime and kind is ColumnTypeCategory.TIMESTAMP
            if is_instant and self.time_readers[name].zone is None:
                instants.append(index)
            elif self._needs_time_reader(name, python) or not can_format_with_str(kind, python):
                conversions.append((index, self._get_converter_or_raise(name, python)))
                texts.append(index)
            elif python is str:
                texts.append(index)
            elif python is int:
                integers.append(index)
        return RowEncodingPlan(
            names,
            is_delete,
            "\t".join(parts),
            sum([value is None for value in values]),
            tuple(conversions),
            tuple(texts),
            self.get_type_codes(names),
            tuple(integers),
            tuple(instants),
        )

    def _get_converter_or_raise(self, name: str, python: type) -> Callable[[Any], str]:
        column = self._columns[name]
        if column.kind in TIME_KINDS and self._needs_time_reader(name, python):
            return self._time_formatters[name]
        convert = (
            partial(format_column_value, column.kind)
            if python is object
            else find_text_converter(column.kind, python)
        )
        if convert is format_array and name in self.time_readers:
            return partial(format_array, format_element=partial(self._format_time_element, name))
        if convert is format_array:
            return partial(format_array, element=column.element)
        if convert is format_vector:
            return partial(format_vector, column=column)
        if convert is None:
            raise SerializationError(
                f"column {name!r} of table {self._validator.table} has type {column.type_name} and "
                f"does not accept {python.__name__} values. Convert the value before you yield it."
            )
        return convert

    def _drop_batch_columns(self, table: ArrowTable) -> ArrowTable:
        own = [n for n in table.column_names if n in self._columns or n not in BATCH_COLUMNS]
        return table.select(own) if len(own) < len(table.column_names) else table

    def _encode_arrow(self, table: ArrowTable) -> EncodedRows:
        table = self._drop_batch_columns(table)
        types = bulk_load_encoding.get_column_types(table)
        names = tuple(types)
        self._validator.check_column_names(names)
        absent = bulk_load_encoding.find_columns_with_nulls(table)
        self._validator.check_required_values({n: None if n in absent else n for n in names})
        converters = {
            name: self._get_converter_or_raise(name, python)
            for name, python in types.items()
            if python is not type(None) and not self._is_formatted_by_arrow(table, name, python)
        }
        try:
            fitted = bulk_load_encoding.convert_columns_to_text(table, converters)
        except (ValueError, TypeError, OverflowError, SerializationError) as error:
            raise self._build_unwritable_value_error(error) from error
        validated = ValidatedArrowTable(names, fitted, self.get_type_codes(names))
        return EncodedRows(len(table), int(fitted.nbytes), validated)


@lru_cache(maxsize=ROW_SHAPES_MAX)
def _require_stored_row(plan: RowEncodingPlan) -> RowEncodingPlan:
    return replace(plan, must_exist=True)


def build_text_row(
    columns: tuple[str, ...],
    texts: tuple[str | None, ...],
    type_codes: str = "",
    *,
    is_delete: bool,
) -> ShapedRow:
    """Pair a row of strings with the `RowEncodingPlan` that describes how to format it.

    Return ``(plan, texts)``. None in ``texts`` means NULL.
    """
    nulls = tuple([text is None for text in texts])
    return _get_text_row_plan(columns, nulls, type_codes, is_delete), texts


@lru_cache(maxsize=ROW_SHAPES_MAX)
def _get_text_row_plan(
    columns: tuple[str, ...],
    nulls: tuple[bool, ...],
    type_codes: str,
    is_delete: bool,  # noqa: FBT001 - a fact, and part of the cache key
) -> RowEncodingPlan:
    template = "\t".join(["\\N%.0s" if is_null else "%s" for is_null in nulls])
    return RowEncodingPlan(columns, is_delete, template, sum(nulls), (), (), type_codes)


def arrow_to_text_rows(
    columns: tuple[str, ...], table: ArrowTable, type_codes: str = ""
) -> list[ShapedRow]:
    """Convert an Arrow table to a list with one ``(plan, texts)`` pair per row.

    ``texts`` holds the row's values as strings, with None for NULL. ``plan`` is the
    `RowEncodingPlan` that describes how to format them.
    """
    return [
        build_text_row(columns, texts, type_codes, is_delete=False)
        for texts in bulk_load_encoding.table_to_text_rows(table)
    ]


def format_copy_text(rows: Sequence[ShapedRow]) -> str:
    """Format rows with the same columns in COPY's text format."""
    lines = [shape.template % row for shape, row in rows]
    # Without the final newline, a last row with only an empty string would be lost.
    text = "\n".join([*lines, ""])
    tabs = (len(rows[0][0].columns) - 1) * len(rows)
    nulls = sum([shape.nulls for shape, _ in rows])
    if (
        text.count("\t") == tabs
        and text.count("\n") == len(rows)
        and text.count("\\") == nulls
        and "\r" not in text
    ):
        return text
    return "".join(
        [
            "\t".join(["\\N" if each is None else str(each).translate(_ESCAPES) for each in row])
            + "\n"
            for _, row in rows
        ]
    )


def format_array_literal(kind: ColumnTypeCategory, values: Sequence[Any]) -> str:
    """Format the values of one column as an array literal."""
    if None in values:
        texts = [
            "NULL"
            if v is None
            else str(v)
            if kind in UNQUOTED_KINDS
            else quote_array_element(str(v))
            for v in values
        ]
        return "{" + ",".join(texts) + "}"
    if kind in UNQUOTED_KINDS:
        return "{" + ",".join(map(str, values)) + "}"
    joined = '","'.join(map(str, values))
    if "\\" in joined or joined.count('"') != 2 * (len(values) - 1):
        return "{" + ",".join([quote_array_element(str(value)) for value in values]) + "}"
    return '{"' + joined + '"}' if values else "{}"


@dataclass(slots=True, eq=False)
class StatementBatch:
    """Rows of one transaction that are written to PostgreSQL together.

    One SQL statement writes the rows. If the batch also has deletions, they take one additional
    DELETE statement.
    """

    columns: tuple[str, ...]
    """The names of the columns that the rows set. Empty if the batch has only deletions."""
    rows: list[ShapedRow]
    tables: list[ArrowTable]
    """The Arrow tables to write, if the agent yielded its rows as Arrow data or as a long list.

    A batch uses either ``tables`` or ``rows``, never both.
    """
    starts: list[int]
    """For each yielded value in this batch, the index of its first row.

    One value that an agent yields can contain several rows.
    """
    yields: list[int]
    """For each yielded value in this batch, its index among all values of the transaction."""

    def find_yielded_value_for_row(self, row: int) -> int:
        """Return the position of the yielded value from which a row came.

        An agent passes rows to the sink by yielding values, and one value can hold several rows.
        ``row`` is the row's index in this batch, counted from 0. The result is a position among
        all values that the sink received in the transaction.
        """
        return self.yields[bisect_right(self.starts, row) - 1]


def split_into_statements(yields: Sequence[EncodedRows]) -> list[StatementBatch]:
    """Split one transaction's rows into batches of consecutive rows with the same columns.

    Each batch needs one SQL statement, plus one DELETE if it includes deletions. Writing the
    batches in order has the same result as writing the rows one by one.
    """
    batches: list[StatementBatch] = []
    batch: StatementBatch | None = None
    for index, encoded in enumerate(yields):
        if isinstance(encoded.payload, ValidatedArrowTable):
            arrow = encoded.payload
            if batch is None or not batch.tables or batch.columns != arrow.columns:
                batch = StatementBatch(arrow.columns, [], [], [], [])
                batches.append(batch)
            batch.starts.append(sum(map(len, batch.tables)))
            batch.tables.append(arrow.table)
            batch.yields.append(index)
            continue
        for shaped in cast("list[ShapedRow]", encoded.payload):
            shape = shaped[0]
            if batch is None or not _can_append_to_statement(batch, shape):
                batch = StatementBatch((), [], [], [], [])
                batches.append(batch)
            if not shape.is_delete and not batch.columns:
                batch.columns = shape.columns
            if not batch.yields or batch.yields[-1] != index:
                batch.starts.append(len(batch.rows))
                batch.yields.append(index)
            batch.rows.append(shaped)
    return batches


def _can_append_to_statement(batch: StatementBatch, shape: RowEncodingPlan) -> bool:
    if batch.tables:
        return False
    return shape.is_delete or not batch.columns or shape.columns == batch.columns
