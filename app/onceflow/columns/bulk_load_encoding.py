"""Encodes Arrow tables for bulk loading into databases, as CSV or as SQL array literals.

Arrow formats the values, so no Python loop over the rows is needed. The exception is a column type
that Arrow cannot format. For such a column, the caller supplies a function that converts each
value.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final, cast

from onceflow.columns.lazy_pyarrow import (
    ArrowArray,
    ArrowTable,
    ArrowType,
    csv,
    is_columnar,
    pa,
    pc,
)
from onceflow.errors import SerializationError

_ARROW_REGEX_ROWS_MIN: Final = 100
"""Arrow compiles a pattern for every call, so Python is faster for fewer rows."""

_SIMPLE_TYPES: Final = frozenset({bool, float, int, str})

_PYTHON_TYPE_BY_PREDICATE: Final[tuple[tuple[str, type], ...]] = (
    ("is_null", type(None)),
    ("is_boolean", bool),
    ("is_integer", int),
    ("is_floating", float),
    ("is_decimal", Decimal),
    ("is_string", str),
    ("is_large_string", str),
    ("is_string_view", str),
    ("is_binary", bytes),
    ("is_large_binary", bytes),
    ("is_binary_view", bytes),
    ("is_fixed_size_binary", bytes),
    ("is_timestamp", datetime),
    ("is_date", date),
    ("is_time", time),
    ("is_duration", timedelta),
    ("is_list", list),
    ("is_large_list", list),
    ("is_fixed_size_list", list),
    ("is_struct", dict),
    ("is_map", list),
)


def as_arrow_table(value: object) -> ArrowTable | None:
    """Convert an Arrow table or record batch to a ``pyarrow.Table``.

    Return None for any other value. Timestamps with a time zone are converted to UTC, so that equal
    times are always written as the same text.
    """
    if not is_columnar(value):
        return None
    is_batch = isinstance(value, pa.RecordBatch)
    return _normalize_column_types(pa.Table.from_batches([value]) if is_batch else value)


def _normalize_column_types(table: ArrowTable) -> ArrowTable:
    for index, field in enumerate(table.schema):
        if pa.types.is_timestamp(field.type) and field.type.tz not in {None, "UTC"}:
            to = pa.timestamp(field.type.unit, "UTC")
        elif pa.types.is_string_view(field.type):
            # Arrow's CSV writer does not support string views.
            to = pa.string()
        else:
            continue
        table = table.set_column(index, field.name, pc.cast(table.column(index), to))
    return table


def try_rows_to_table(rows: Sequence[object]) -> ArrowTable | None:
    """Convert a list of dicts to an Arrow table, or return None if that is not possible.

    The dicts must have the same keys, and each column must have one simple type. The simple types
    are 64-bit numbers, strings and booleans. Any value may be None.
    """
    if set(map(type, rows)) != {dict}:
        return None
    dicts = cast("Sequence[dict[str, Any]]", rows)
    names = list(dicts[0])
    if set(map(len, dicts)) != {len(names)}:
        return None
    columns: dict[str, ArrowArray] = {}
    for name in names:
        try:
            values = [row[name] for row in dicts]
            types = set(map(type, values)) - {type(None)}
            if len(types) > 1 or not types <= _SIMPLE_TYPES:
                return None
            columns[name] = pa.array(values)
        except KeyError, OverflowError, UnicodeError, pa.ArrowException:
            return None
    return pa.table(columns)


def get_column_types(table: ArrowTable) -> dict[str, type]:
    """Return the Python type of each column's values, by column name.

    A column of an Arrow extension type is reported as ``object``. The caller then has to inspect
    each value.
    """
    names = cast("list[str]", table.column_names)
    if len(set(names)) != len(names):
        raise SerializationError(
            f"an Arrow table has duplicate column names: {names}. Rename or drop the duplicates."
        )
    return {field.name: to_python_type(field.type) for field in table.schema}


def to_python_type(arrow_type: ArrowType) -> type:
    if pa.types.is_dictionary(arrow_type):
        return to_python_type(arrow_type.value_type)
    for test, python in _PYTHON_TYPE_BY_PREDICATE:
        if getattr(pa.types, test)(arrow_type):
            return python
    return object


def find_columns_with_nulls(table: ArrowTable) -> set[str]:
    """Return the names of the columns that contain a null."""
    return {name for name in table.column_names if table[name].null_count}


def matches_everywhere(column: ArrowArray, pattern: str) -> bool:
    """Return whether all strings in a column match a regular expression in full."""
    if len(column) < _ARROW_REGEX_ROWS_MIN:
        matches = re.compile(pattern, re.ASCII).fullmatch
        return all(each is None or matches(each) for each in column.to_pylist())
    found = pc.match_substring_regex(column.cast(pa.large_string()), f"^(?:{pattern})$")
    return pc.all(found).as_py() is not False


def convert_columns_to_text(
    table: ArrowTable, converters: Mapping[str, Callable[[Any], str]]
) -> ArrowTable:
    """Return a copy of the table in which some columns are converted to strings.

    ``converters`` maps the name of each such column to a function that converts one value. Nulls
    stay null.
    """
    for name, convert in converters.items():
        values = [None if each is None else convert(each) for each in table[name].to_pylist()]
        table = table.set_column(
            table.column_names.index(name), name, pa.array(values, pa.large_string())
        )
    return table


def table_to_text_rows(table: ArrowTable) -> list[tuple[str | None, ...]]:
    """Return each row as a tuple of strings, with None for a null."""
    columns = [pc.cast(column, pa.string()).to_pylist() for column in table.columns]
    return list(zip(*columns, strict=True))


def encode_csv(table: ArrowTable) -> bytes:
    """Encode the rows as UTF-8 CSV without a header.

    A null is written as an empty field. An empty string is written as ``""``.
    """
    out = pa.BufferOutputStream()
    # Strings are always quoted and nulls never, so an empty string differs from null.
    form = csv.WriteOptions(include_header=False, quoting_style="needed")
    try:
        csv.write_csv(table, out, form)
    except pa.ArrowException as error:
        raise SerializationError(f"Arrow columns cannot be written as CSV: {error}") from error
    return out.getvalue().to_pybytes()


def encode_array_literals(tables: Sequence[ArrowTable], bare: set[str]) -> list[str]:
    """Concatenate the tables, and encode each column as an SQL array such as ``{1,NULL,3}``.

    All tables must have the same columns. Values are quoted, unless their column's name is in
    ``bare``.
    """
    return [
        "{"
        + ",".join([_join_array_elements(t[name], is_bare=name in bare) for t in tables if len(t)])
        + "}"
        for name in tables[0].column_names
    ]


def _join_array_elements(column: ArrowArray, *, is_bare: bool) -> str:
    texts = pc.cast(column, pa.string()).combine_chunks()
    if not is_bare:
        for special in ("\\", '"'):
            texts = pc.replace_substring(texts, special, "\\" + special)
        texts = pc.binary_join_element_wise('"', texts, '"', "")
    # binary_join has no kernel for large lists; an epoch's rows are bounded far below 2 GB.
    texts = pc.fill_null(texts, "NULL")
    joined = pc.binary_join(pa.ListArray.from_arrays([0, len(texts)], texts), ",")
    return joined[0].as_py()
