"""Validates the rows that agents yield to a file sink, and writes them as Parquet files.

A row must fit the schema exactly. Otherwise it is rejected with an error that identifies its input
record. No data is dropped, and a null is written only where the schema allows it.

Until the file is written, the rows are buffered in Arrow's stream format, which keeps their types.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from itertools import accumulate, groupby
from typing import Any, BinaryIO, Final, cast, get_type_hints

from onceflow.columns.arrow_schema import schema_from_annotations
from onceflow.columns.arrow_times import ParquetTimes, drop_nanoseconds
from onceflow.columns.lazy_pyarrow import (
    ArrowArray,
    ArrowBatch,
    ArrowField,
    ArrowSchema,
    ArrowTable,
    ArrowType,
    pa,
    parquet,
    pc,
)
from onceflow.columns.nan_statistics import find_nan_columns, select_statistics
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import ConfigError, DataAtRisk, SerializationError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar

type RowValues = tuple[Any, ...]
"""The values of one row, in the column order of the Parquet files."""

_FLOAT32_SAFE_MAX: Final = 2.0**127
"""A number fits in a 32-bit float without overflow if its absolute value is below this limit."""

ROW_GROUP_ROWS: Final = 131_072
"""The maximum number of rows in a Parquet row group, which amounts to a few megabytes.

Readers load a file one row group at a time.
"""


def to_arrow_schema(source: object) -> ArrowSchema:
    """Convert a user's schema description to an Arrow schema.

    Args:
        source: a ``pyarrow.Schema``, a record class with annotations, or a mapping of names to
            types.
    """
    if isinstance(source, pa.Schema):
        return source
    if isinstance(source, type):
        return schema_from_annotations(get_type_hints(source))
    if isinstance(source, Mapping):
        return schema_from_annotations(cast("Mapping[str, Any]", source))
    raise ConfigError(
        f"{source!r} is not a valid schema. Set schema= to a pyarrow.Schema, a record class or a "
        "dict that maps column names to types"
    )


class ParquetRowEncoder:
    """Validates rows against a Parquet file's schema, and serializes them as an Arrow stream.

    Raises:
        ConfigError: ``partition_by`` is not a column of the schema, or the schema has a type that
            Parquet does not support.
    """

    def __init__(
        self, schema: ArrowSchema, partition_by: str | None, times: TimeOptions = NO_TIME_OPTIONS
    ) -> None:
        self._schema = schema = pa.schema([_to_parquet_storable_field(field) for field in schema])
        self._times = ParquetTimes(schema, times)
        self._names = frozenset(schema.names)
        self._partition_by = partition_by
        self._fields = [(field.name, field, create_fast_type_check(field.type)) for field in schema]
        if partition_by is not None and partition_by not in self._names:
            raise ConfigError(
                f"partition_by={partition_by!r} is not a column of the schema. Its columns are "
                f"{', '.join(schema.names)}"
            )
        self.file_schema: ArrowSchema = pa.schema(
            [field for field in schema if field.name != partition_by]
        )
        _check_parquet_support(self.file_schema)
        self._nested_not_null_columns = frozenset(
            field.name
            for field in self.file_schema
            if not all(inner.nullable for inner in _iter_nested_fields(field))
        )
        self.checksum = zlib.crc32(self.file_schema.serialize().to_pybytes())
        """A checksum of the file schema that is the same in every process."""

    def extract_row_values(self, row: Mapping[str, Any]) -> RowValues:
        """Validate a row against the schema, and return a copy of its values in column order.

        The ``partition_by`` column is left out.
        """
        if not self._names.issuperset(row):
            unknown = ", ".join(repr(name) for name in row if name not in self._names)
            raise SerializationError(
                "the row has columns that are not in the Parquet schema and would be lost: "
                f"{unknown}. The schema has {', '.join(self._schema.names)}"
            )
        values: list[Any] = []
        for name, field, fits in self._fields:
            value = row.get(name)
            if value is None:
                if not field.nullable:
                    raise _missing_value_error(name)
            elif fits is None or not fits(value):
                value = self.read_times(name, to_builtin_scalar(value))
                if fits is None or not fits(value):
                    _build_lossless_column([value], field)
                    # The agent could change the value before the transaction ends and writes it.
                    value = deepcopy(value)
            if name != self._partition_by:
                values.append(value)
        return tuple(values)

    def read_times(self, name: str, value: Any) -> Any:
        """Return a value for the column ``name``, with its dates and times converted."""
        try:
            return self._times.read_value(value, name) if name in self._times.columns else value
        except ValueError as error:
            raise _type_mismatch_error(self._schema.field(name), error) from error

    def split_by_partition(self, columns: ArrowTable) -> list[tuple[Any, ArrowBatch]]:
        """Validate an Arrow table or batch, and split its rows by the ``partition_by`` column.

        Returns:
            A list of pairs. Each pair has one value of that column, and the rows with that value.
            The value is None if ``partition_by`` is not set.
        """
        if sorted(columns.schema.names) != sorted(self._names):
            raise SerializationError(
                f"the columns are {', '.join(columns.schema.names)}, but the Parquet schema has "
                f"{', '.join(self._schema.names)}"
            )
        table = columns if isinstance(columns, pa.Table) else pa.Table.from_batches([columns])
        fitted = [self._cast_column(table.column(field.name), field) for field in self._schema]
        table = pa.Table.from_arrays(fitted, schema=self._schema)
        parts: list[tuple[Any, Any]] = [(None, table)]
        if self._partition_by is not None:
            column = table.column(self._partition_by)
            parts = [
                (value.as_py(), table.filter(_build_equality_mask(column, value)))
                for value in column.unique()
            ]
        return [
            (value, self._reject_forbidden_nulls(batch))
            for value, part in parts
            for batch in part.combine_chunks().to_batches()
        ]

    def _cast_column(self, column: Any, field: ArrowField) -> Any:
        if field.name in self._times.columns and column.type != field.type:
            try:
                column = self._times.read_column(column, field.name)
            except (pa.ArrowException, ValueError, OverflowError) as error:
                raise _type_mismatch_error(field, error) from error
        if _is_list_view(column.type) and column.type != field.type:
            column = _list_view_to_list(column.combine_chunks())
        if column.type.id != field.type.id or pa.types.is_nested(field.type):
            _check_column_type(drop_nanoseconds(column), field)
        _check_cast_is_lossless(column, field)
        try:
            return column.cast(field.type)
        except (pa.ArrowException, TypeError, ValueError) as error:
            if field.name not in self._nested_not_null_columns:
                raise _type_mismatch_error(field, error) from error
        # Arrow also rejects nulls that lie below a null struct, where Polars and joins leave them.
        # A rebuilt column has no nulls there, so Parquet accepts it.
        return pa.chunked_array([_build_lossless_column(column.to_pylist(), field)])

    def _reject_forbidden_nulls(self, batch: ArrowBatch) -> ArrowBatch:
        for index, field in enumerate(self._schema):
            if not field.nullable and batch.column(index).null_count:
                raise _missing_value_error(field.name)
            if field.name in self._nested_not_null_columns:
                _check_nested_nulls(batch.column(index), (field.name,))
        return batch

    def pack(self, parts: Sequence[ArrowBatch | RowValues]) -> bytes:
        """Serialize validated rows and batches as an Arrow stream with the file schema."""
        batches: list[Any] = []
        for is_row, members in groupby(parts, lambda part: type(part) is tuple):
            if is_row:
                columns = zip(*cast("Iterable[RowValues]", members), strict=True)
                arrays = [
                    pa.array(values, field.type)
                    for values, field in zip(columns, self.file_schema, strict=True)
                ]
                batches.append(pa.RecordBatch.from_arrays(arrays, schema=self.file_schema))
            else:
                names = self.file_schema.names
                several = cast("Iterable[ArrowBatch]", members)
                batches += [batch.select(names) for batch in several]
        table = pa.Table.from_batches(batches)
        sink = pa.BufferOutputStream()
        with pa.ipc.new_stream(sink, self.file_schema) as writer:
            writer.write_table(table.combine_chunks())
        return sink.getvalue().to_pybytes()


def _missing_value_error(name: str) -> SerializationError:
    return SerializationError(
        f"column {name!r} has no value, but it is not nullable in the Parquet schema"
    )


def _type_mismatch_error(field: ArrowField, error: object) -> SerializationError:
    return SerializationError(
        f"column {field.name!r} does not fit its type {field.type} in the Parquet schema: {error}"
    )


def _check_parquet_support(schema: ArrowSchema) -> None:
    """Raise `ConfigError` if the schema has an Arrow type that Parquet does not support.

    The check runs before any row is committed.
    """
    try:
        parquet.ParquetWriter(pa.MockOutputStream(), schema).close()
    except pa.ArrowException as error:
        raise ConfigError(
            f"the schema cannot be written as Parquet: {error}. Use other types in schema="
        ) from error


def _to_parquet_storable_field(field: ArrowField) -> ArrowField:
    """Return an Arrow field with its type adjusted for storage in a Parquet file.

    A dictionary type becomes the type of its values. A timestamp in seconds becomes one in
    milliseconds.
    """
    if any(pa.types.is_dictionary(inner.type) for inner in _iter_nested_fields(field)):
        raise ConfigError(
            f"column {field.name!r} has a nested dictionary type ({field.type}), which the file "
            "sink does not support. In schema=, replace the dictionary type with the type of its "
            "values"
        )
    if pa.types.is_dictionary(field.type):
        # The index type could overflow when batches are combined, and Parquet builds its own
        # dictionaries anyway.
        return field.with_type(field.type.value_type)
    if pa.types.is_timestamp(field.type) and field.type.unit == "s":
        # Parquet would convert to ms itself, but a huge value would then overflow only on writing.
        return field.with_type(pa.timestamp("ms", field.type.tz))
    return field


def _is_list_view(arrow_type: ArrowType) -> bool:
    return pa.types.is_list_view(arrow_type) or pa.types.is_large_list_view(arrow_type)


def _list_view_to_list(view: ArrowArray) -> ArrowArray:
    """Convert a list view array to a list array. Arrow's own cast ignores the list sizes."""
    offsets = [0, *accumulate(size or 0 for size in view.value_lengths().to_pylist())]
    return pa.LargeListArray.from_arrays(offsets, view.flatten(), mask=view.is_null())


def _check_cast_is_lossless(values: Any, field: ArrowField) -> None:
    """Raise `SerializationError` if casting the values to the field's type would change them."""
    try:
        loses_data = _cast_loses_data(values, field.type)
    except pa.ArrowException as error:
        raise _type_mismatch_error(field, error) from error
    if loses_data:
        raise _type_mismatch_error(field, f"converting from {values.type} would lose data")


def _cast_loses_data(values: Any, wanted: ArrowType) -> bool:
    """Return whether casting these values would silently lose data, at any depth of nesting."""
    if values.type == wanted:
        return False
    if pa.types.is_dictionary(values.type):
        return _cast_loses_data(values.cast(values.type.value_type), wanted)
    if pa.types.is_nested(values.type):
        chunks = values.chunks if isinstance(values, pa.ChunkedArray) else [values]
        return any(_nested_cast_loses_data(chunk, wanted) for chunk in chunks)
    return _scalar_cast_loses_data(values, wanted)


def _scalar_cast_loses_data(values: Any, wanted: ArrowType) -> bool:
    """Return whether a cast would change a number or a time without an error from Arrow."""
    if pa.types.is_floating(wanted) and pa.types.is_floating(values.type):
        return pc.any(pc.and_(pc.is_finite(values), pc.is_inf(values.cast(wanted)))).as_py() is True
    if pa.types.is_time(wanted) and pa.types.is_integer(values.type):
        ends = pc.min_max(values).as_py()
        return ends["max"] is not None and not 0 <= ends["min"] <= ends[
            "max"
        ] < _count_units_per_day(wanted)
    if not (pa.types.is_date(wanted) and pa.types.is_timestamp(values.type)):
        return False
    try:
        # Pandas has no dates, only times at midnight, and these are the same afterwards.
        return not values.cast(wanted).cast(values.type).equals(values)
    except pa.ArrowException:
        return True


def _count_units_per_day(time: ArrowType) -> int:
    """Return the length of a day in the unit of an Arrow time type."""
    return pa.scalar(timedelta(days=1)).cast(pa.duration(time.unit)).value


def _nested_cast_loses_data(array: ArrowArray, wanted: ArrowType) -> bool:
    """Return whether casting a struct, map or list array would silently lose data inside it."""
    types = pa.types
    if not types.is_nested(wanted) or types.is_struct(array.type) != types.is_struct(wanted):
        return False  # Arrow rejects such a cast.
    if _is_list_view(array.type):
        return True  # Arrow's cast of a list view ignores the list sizes.
    if types.is_struct(wanted):
        wanted_types = {field.name: field.type for field in wanted}
        return any(
            _cast_loses_data(values, wanted_types[field.name])
            if field.name in wanted_types
            else values.null_count < len(values)  # Arrow drops a field that the target lacks.
            for field, values in zip(array.type, _get_child_arrays(array), strict=True)
        )
    element = wanted.field(0).type  # The elements of a map are structs of a key and a value.
    if not types.is_map(array.type):
        return _cast_loses_data(array.flatten(), element)
    entries = array.cast(pa.list_(array.type.field(0))).flatten()
    return types.is_struct(element) and any(
        _cast_loses_data(values, field.type)
        for values, field in zip(entries.flatten(), element, strict=False)
    )


def _get_child_fields(arrow_type: ArrowType) -> list[ArrowField]:
    """Return the fields directly inside a nested Arrow type, such as a struct's fields.

    For a map, only the value field is returned. The fields are used to check for nulls, and
    a map's keys are never null.
    """
    if not pa.types.is_nested(arrow_type):
        return []
    if pa.types.is_struct(arrow_type):
        return list(arrow_type)
    return [arrow_type.item_field if pa.types.is_map(arrow_type) else arrow_type.value_field]


def _iter_nested_fields(field: ArrowField) -> Iterator[ArrowField]:
    """Yield the fields nested in a field, at any depth."""
    for inner in _get_child_fields(field.type):
        yield inner
        yield from _iter_nested_fields(inner)


def _get_child_arrays(array: ArrowArray) -> list[ArrowArray]:
    """Return one array of values for each child field of a nested Arrow array.

    Values under a null parent are left out. A sliced array gives only the values in the slice.
    """
    if pa.types.is_struct(array.type):
        return array.drop_null().flatten()
    if pa.types.is_map(array.type):
        present = array.drop_null()
        return [pa.ListArray.from_arrays(present.offsets, present.items).flatten()]
    return [array.flatten()]


def _check_nested_nulls(array: ArrowArray, path: tuple[str, ...]) -> None:
    """Raise an error if a non-nullable nested field, at any depth, contains a null.

    Arrow accepts such a null, so it would otherwise fail only when the Parquet file is written.
    """
    if not pa.types.is_nested(array.type):
        return
    for field, values in zip(_get_child_fields(array.type), _get_child_arrays(array), strict=True):
        inner = (*path, field.name)
        if values.null_count and not field.nullable:
            raise SerializationError(
                f"column {path[0]!r} contains None at {'.'.join(inner)}, which is not nullable in "
                "the Parquet schema. Remove the None, or allow it in schema=: list[str | None] "
                "instead of list[str], or nullable=True in pyarrow"
            )
        _check_nested_nulls(values, inner)


def _is_utf8_string(value: Any) -> bool:
    if type(value) is not str:
        return False
    try:
        # A lone surrogate is not valid UTF-8, which Arrow would find out only when the epoch ends.
        return value.isascii() or bool(value.encode())
    except UnicodeEncodeError:
        return False


def _fits_float32(value: Any) -> bool:
    return type(value) is float and abs(value) < _FLOAT32_SAFE_MAX


def _create_exact_type_check(kind: type) -> Callable[[Any], bool]:
    return lambda value: type(value) is kind


def create_fast_type_check(arrow_type: ArrowType) -> Callable[[Any], bool] | None:
    """Return a function that quickly tests whether a value fits an Arrow type.

    A value that passes the test certainly fits. Arrow must check all other values. Return None if
    the type has no quick test.
    """
    types = pa.types
    if types.is_integer(arrow_type):
        bits = arrow_type.bit_width
        low, high = (
            (-(1 << bits - 1), 1 << bits - 1)
            if types.is_signed_integer(arrow_type)
            else (0, 1 << bits)
        )
        return lambda value: type(value) is int and low <= value < high
    if types.is_timestamp(arrow_type):
        has_zone = arrow_type.tz is not None
        if arrow_type.unit != "us":
            return None
        return lambda value: type(value) is datetime and (value.tzinfo is not None) is has_zone
    found = (
        (types.is_float64, _create_exact_type_check(float)),
        (types.is_float32, _fits_float32),
        (types.is_string, _is_utf8_string),
        (types.is_boolean, _create_exact_type_check(bool)),
        (types.is_binary, _create_exact_type_check(bytes)),
        (types.is_date32, _create_exact_type_check(date)),
    )
    return next((check for matches, check in found if matches(arrow_type)), None)


def _check_column_type(column: Any, field: ArrowField) -> None:
    """Raise an error if a column's first non-null value does not fit the field's type."""
    try:
        # Convert as for single rows. An Arrow cast is too lenient: it turns strings into numbers.
        pa.array(column.drop_null()[:1].to_pylist(), field.type)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise _type_mismatch_error(field, error) from error


def _build_lossless_column(values: list[Any], field: ArrowField) -> ArrowArray:
    """Build an Arrow column for a schema field, without changing any value.

    Raise an error if a value does not fit the field's type exactly.
    """
    if any(isinstance(value, time) and value.tzinfo is not None for value in values):
        raise _type_mismatch_error(
            field,
            "Parquet time columns have no time zone, so the value's time zone would be lost",
        )
    try:
        column = pa.array(values, field.type)
        _check_nested_nulls(column, (field.name,))
        # Given an integer type, Arrow truncates 1.5 to 1 without an error. It raises one when it
        # chooses the type itself, and then casts the column to integers.
        found = pa.array(values)
        if found.type != field.type:
            found.cast(field.type)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise _type_mismatch_error(field, error) from error
    _check_cast_is_lossless(found, field)
    return column


def _build_equality_mask(column: Any, value: Any) -> Any:
    return pc.equal(column, value) if value.is_valid else pc.is_null(column)


def _gather_row_groups(streams: Iterable[bytes]) -> Iterator[ArrowTable]:
    """Join Arrow streams to tables. Only the last one can have fewer rows than a row group."""
    gathered: list[ArrowTable] = []
    rows = 0
    for packed in streams:
        gathered.append(pa.ipc.open_stream(packed).read_all())
        rows += gathered[-1].num_rows
        if rows >= ROW_GROUP_ROWS:
            yield pa.concat_tables(gathered)
            gathered, rows = [], 0
    if gathered:
        yield pa.concat_tables(gathered)


def write_parquet(streams: Iterable[bytes], file: BinaryIO) -> None:
    """Write serialized Arrow streams to one Parquet file. All streams must have the same schema.

    The streams may be read twice, so those of an iterator are kept in memory.
    """
    streams = [*streams] if iter(streams) is streams else streams
    writer: Any = None
    try:
        for table in _gather_row_groups(streams):
            if writer is None:
                tables = [table] if len(table) < ROW_GROUP_ROWS else _gather_row_groups(streams)
                statistics = select_statistics(table.schema, find_nan_columns(tables))
                writer = parquet.ParquetWriter(
                    file, table.schema, compression="zstd", write_statistics=statistics
                )
            writer.write_table(table, row_group_size=ROW_GROUP_ROWS)
        if writer is not None:
            writer.close()
    except pa.ArrowException as error:
        raise DataAtRisk(
            f"cannot read committed rows that are buffered for a Parquet file: {error}. They are "
            "stored under .onceflow in the sink's directory. Keep that directory, and report this "
            "error"
        ) from error
