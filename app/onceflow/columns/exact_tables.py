"""Fits rows and Arrow tables to a schema, with the same rules for both.

A column whose type differs only in width or unit is cast by Arrow. Any other column is converted
value by value, by `exact_values`, and so is a column whose cast fails.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Annotated, Any, Final

import msgspec

from onceflow.columns.arrow_times import drop_nanoseconds, find_times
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
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import SerializationError

_DECIMAL_DIGITS_MAX: Final = 38


class SchemaFitter:
    """Validates data for a schema. Its results can be cast to that schema.

    Floats keep 64 bits until that cast, because their column may be widened before.

    Attributes:
        fit_row: Returns a row as a dict of valid values, or raises `SerializationError`.
    """

    def __init__(
        self, schema: ArrowSchema, read_row: RowReader, times: TimeOptions = NO_TIME_OPTIONS
    ) -> None:
        self.fit_row = create_row_converter(schema, read_row, times=times)
        self._fields = {each.name: each for each in schema}
        self._converters = {
            each.name: create_converter(each, read_row, each.name, times) for each in schema
        }
        self._plain = pa.schema([*map(_to_plain_field, schema)])
        self._plain_fields = [*self._plain]
        self._safe_types = {each.name: _list_safe_types(each.type) for each in schema}
        self._unpacked_type = _define_unpacked_rows(schema)
        self._repacked = [each.name for each in schema if _get_unpacked_type(each.type) is Any]

    def restore_rows(self, rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Return what `fit_row` would for rows from msgpack, but faster if they were fitted before.

        Only the columns whose type msgpack lacks are converted again.
        """
        try:
            msgspec.convert(rows, self._unpacked_type, builtin_types=(datetime,))
        except msgspec.ValidationError:
            return [*map(self.fit_row, rows)]
        if not (names := self._repacked):
            return rows
        return [row | {n: self._converters[n](row[n]) for n in names if n in row} for row in rows]

    def list_time_fields(self) -> list[str]:
        """Return the paths of the dates and times, at any depth."""
        return [path for each in self._plain_fields for path, _ in find_times(each.type, each.name)]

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
        columns = [
            self._fit_column(table[each.name] if each.name in names else pa.nulls(len(table)), each)
            for each in self._plain_fields
        ]
        return pa.Table.from_arrays(columns, schema=self._plain)

    def _fit_column(self, column: Any, plain: ArrowField) -> ArrowArray:
        if plain.nullable and column.null_count == len(column) and not plain.type.num_fields:
            return pa.nulls(len(column), plain.type)
        try:
            column.validate(full=True)
            array = column.combine_chunks() if isinstance(column, pa.ChunkedArray) else column
            is_complete = len(array) and (plain.nullable or not array.null_count)
            if is_complete and array.type in self._safe_types[plain.name]:
                return array if array.type == plain.type else array.cast(plain.type)
            if pa.types.is_dictionary(array.type):
                array = array.dictionary.cast(_drop_view(array.type.value_type)).take(array.indices)
            array = drop_nanoseconds(array)
            with suppress(pa.ArrowException):
                array = array.cast(_drop_view(array.type))
                if len(array) and _can_cast(array, self._fields[plain.name]):
                    return array.cast(plain.type)
            return pa.array([*map(self._converters[plain.name], array.to_pylist())], plain.type)
        except (pa.ArrowException, ValueError, ArithmeticError, KeyError) as error:
            raise SerializationError(
                f"column {plain.name!r} cannot be converted: {error}"
            ) from error


def _get_unpacked_type(kind: ArrowType) -> Any:
    """Return the type of the msgpack values that fit a column as they are; else `Any`."""
    if pa.types.is_signed_integer(kind):
        limit = 1 << kind.bit_width - 1
        return Annotated[int, msgspec.Meta(ge=-limit, le=limit - 1)]
    found: list[tuple[ArrowType, Any]] = [
        (pa.bool_(), bool),
        (pa.large_string(), str),
        # With `float` alone, msgspec would accept integers that it has to round.
        (pa.float64(), float | Annotated[int, msgspec.Meta(ge=0, le=0)]),
        (pa.timestamp("us", "UTC"), datetime),
    ]
    return next((unpacked for each, unpacked in found if each == kind), Any)


def _define_unpacked_rows(schema: ArrowSchema) -> Any:
    """Return the type with which msgspec checks the columns of a list of rows."""
    names = {f"f{index}": each.name for index, each in enumerate(schema)}
    fields = [
        (name, _get_unpacked_type(each.type), None if each.nullable else msgspec.NODEFAULT)
        for name, each in zip(names, schema, strict=True)
    ]
    try:
        row = msgspec.defstruct(
            "Row", fields, rename=names, kw_only=True, forbid_unknown_fields=True
        )
    except ValueError:  # msgspec allows no quotes in names. No list has the type None.
        return None
    return list[row]


def _list_safe_types(want: ArrowType) -> list[ArrowType]:
    """Return common types whose values all fit a column, and so need no further checks."""
    if pa.types.is_large_string(want):
        return [want, pa.string()]
    return [want] if want in (pa.int64(), pa.int32(), pa.float64(), pa.bool_()) else []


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
    """Return whether Arrow's checked cast keeps the meaning of the values.

    Parquet also rejects a null list that has elements, and a null in a required field of a null
    struct.
    """
    have, want, types = array.type, field.type, pa.types
    if array.null_count and not field.nullable:
        return False
    if types.is_struct(have) and types.is_struct(want):
        children = map(array.field, range(have.num_fields))
        return have.names == want.names and all(map(_can_cast, children, want))
    if (types.is_list(have) or types.is_large_list(have)) and types.is_large_list(want):
        values, stored = array.flatten(), array.offsets[-1].as_py() - array.offsets[0].as_py()
        return len(values) == stored and _can_cast(values, want.value_field)
    return not types.is_nested(want) and _can_cast_scalars(array, want)


def _can_cast_scalars(array: ArrowArray, want: ArrowType) -> bool:
    have, types = array.type, pa.types
    if types.is_temporal(want) and have.id == want.id:
        pc.min_max(array.cast(want)).as_py()  # It raises for a year beyond 9999.
        return not types.is_timestamp(want) or (have.tz is None) == (want.tz is None)
    if types.is_decimal128(have) and types.is_decimal(want):
        # Arrow's rescaling is safe only within 128 bits. It crashes for an extreme scale.
        return 0 <= have.precision - have.scale <= _DECIMAL_DIGITS_MAX - want.scale
    if types.is_floating(have) and types.is_float32(want):
        return not pc.any(pc.is_inf(array.cast(want))).as_py()
    return (
        have in (want, getattr(want, "storage_type", want))
        or any(each(have) and each(want) for each in (types.is_integer, types.is_floating))
        or (have, want) in [(pa.string(), pa.large_string()), (pa.binary(), pa.large_binary())]
    )
