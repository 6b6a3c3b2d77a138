"""Fits rows and Arrow tables to a schema, with the same rules for both.

A column whose type differs only in width or unit is cast as for the Parquet sink. Any other column
is converted value by value, by `exact_values`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from onceflow.columns.exact_values import RowReader, create_converter, create_row_converter
from onceflow.columns.lazy_pyarrow import (
    ArrowArray,
    ArrowField,
    ArrowSchema,
    ArrowTable,
    ArrowType,
    pa,
    pc,
)
from onceflow.columns.parquet_encoding import ParquetRowEncoder
from onceflow.errors import SerializationError


class SchemaFitter:
    """Validates data for a schema. Its results can be cast to that schema.

    Floats keep 64 bits until that cast, because their column may be widened before.

    Attributes:
        fit_row: Returns a row as a dict of valid values, or raises `SerializationError`.
    """

    def __init__(self, schema: ArrowSchema, read_row: RowReader) -> None:
        self.fit_row = create_row_converter(schema, read_row)
        self._fields = {each.name: each for each in schema}
        self._converters = {
            each.name: create_converter(each, read_row, each.name) for each in schema
        }
        self._plain = pa.schema([*map(_to_plain_field, schema)])
        self._encoder = ParquetRowEncoder(self._plain, None)

    def build_table(self, rows: Sequence[dict[str, Any]]) -> ArrowTable:
        """Return the results of `fit_row` as a table."""
        return pa.Table.from_struct_array(pa.array(rows, pa.struct(self._plain)))

    def fit_table(self, table: ArrowTable) -> ArrowTable:
        """Return a table or record batch with all columns, or raise `SerializationError`."""
        names = table.schema.names
        for name in names:
            if name not in self._fields:
                self.fit_row({name: None})
        if len(set(names)) < len(names):
            raise SerializationError(f"the columns {', '.join(names)} contain a duplicate name")
        columns = {
            each.name: self._fit_column(
                table[each.name] if each.name in names else pa.nulls(len(table)), each
            )
            for each in self._plain
        }
        parts = self._encoder.split_by_partition(pa.table(columns))
        return pa.Table.from_batches([batch for _, batch in parts], self._plain)

    def _fit_column(self, column: Any, plain: ArrowField) -> ArrowArray:
        if plain.nullable and column.null_count == len(column) and not plain.type.num_fields:
            return pa.nulls(len(column), plain.type)
        try:
            array = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
            if pa.types.is_dictionary(array.type):
                array = array.dictionary.cast(_drop_view(array.type.value_type)).take(array.indices)
            array = array.cast(_drop_view(array.type))
            if _can_cast(array, self._fields[plain.name]):
                return array
            return pa.array([*map(self._converters[plain.name], array.to_pylist())], plain.type)
        except (pa.ArrowException, ValueError, OverflowError) as error:
            raise SerializationError(
                f"column {plain.name!r} cannot be converted: {error}"
            ) from error


def _drop_view(kind: ArrowType) -> ArrowType:
    if pa.types.is_string_view(kind):
        return pa.large_string()
    return pa.large_binary() if pa.types.is_binary_view(kind) else kind


def _to_plain_field(field: ArrowField) -> ArrowField:
    """Return a field without metadata, extension types and 32-bit floats, at any depth."""
    kind, types = getattr(field.type, "storage_type", field.type), pa.types
    if types.is_struct(kind):
        kind = pa.struct([*map(_to_plain_field, kind)])
    elif types.is_map(kind):
        kind = pa.map_(_to_plain_field(kind.key_field), _to_plain_field(kind.item_field))
    elif types.is_nested(kind):
        kind = pa.large_list(_to_plain_field(kind.value_field))
    elif types.is_floating(kind):
        kind = pa.float64()
    return pa.field(field.name, kind, field.nullable)


def _can_cast(array: ArrowArray, field: ArrowField) -> bool:
    """Return whether Arrow's checked cast keeps the meaning of the values."""
    have, want, types = array.type, field.type, pa.types
    if array.null_count and not field.nullable:
        return False
    if types.is_struct(have) and types.is_struct(want):
        return have.names == want.names and all(map(_can_cast, array.flatten(), want))
    if (types.is_list(have) or types.is_large_list(have)) and types.is_large_list(want):
        return _can_cast(array.flatten(), want.value_field)
    if types.is_temporal(want) and have.id == want.id:
        array.validate(full=True)
        pc.min_max(array.cast(want)).as_py()  # It raises for a year beyond 9999.
        return not types.is_timestamp(want) or (have.tz is None) == (want.tz is None)
    if types.is_floating(have) and types.is_float32(want):
        return not pc.any(pc.is_inf(array.cast(want))).as_py()
    return (
        (have == getattr(want, "storage_type", want) and not types.is_nested(want))
        or any(
            each(have) and each(want)
            for each in (types.is_integer, types.is_floating, types.is_decimal)
        )
        or (have, want) in [(pa.string(), pa.large_string()), (pa.binary(), pa.large_binary())]
    )
