"""Rows for Parquet files: from what agents yield to Arrow, packed, and into a file.

Rules of the file: a row either fits the schema exactly or is refused with an error that can be
blamed on its record; nothing is dropped, and a null is written only where the schema admits it.
Packed rows are an Arrow stream, so that what waits for its file is typed already.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from datetime import date, datetime, time, timedelta
from itertools import groupby
from typing import Any, BinaryIO, Final, TypeAlias, cast, get_type_hints

from onceflow.columns.arrow import (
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
from onceflow.columns.arrow_schema import schema_from_annotations
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.errors import ConfigError, DataAtRisk, SerializationError

RowValues: TypeAlias = tuple[Any, ...]
"""Values of one row, in the order of the files' columns."""

_SINGLE_END: Final = 2.0**127
"""Below it no float of 32 bits becomes infinite."""

ROW_GROUP_ROWS: Final = 131_072
"""Rows of a row group: some megabytes, what readers take at once."""


def rows_of_columns(columns: ArrowTable) -> list[dict[str, Any]]:
    names = columns.schema.names
    if len(set(names)) < len(names):
        raise SerializationError(
            f"the columns {', '.join(names)} contain a duplicate name, so one column would be "
            "lost. Rename or drop it"
        )
    return _in_microseconds(columns).to_pylist()


def _in_microseconds(columns: ArrowTable) -> ArrowTable:
    """Give times a unit that Python's types have: Pandas would decide what becomes of others."""
    types = pa.types
    fields: list[ArrowField] = []
    for field in columns.schema:
        kind = field.type
        if types.is_timestamp(kind) and kind.unit == "ns":
            kind = pa.timestamp("us", kind.tz)
        elif types.is_duration(kind) and kind.unit == "ns":
            kind = pa.duration("us")
        elif types.is_time64(kind) and kind.unit == "ns":
            kind = pa.time64("us")
        fields.append(field.with_type(kind))
    wanted = pa.schema(fields)
    if wanted.equals(columns.schema):
        return columns
    try:
        return columns.cast(wanted)
    except pa.ArrowException as error:
        raise SerializationError(
            f"a time value has nanosecond precision, which would be lost: {error}. Round it to "
            "microseconds"
        ) from error


def schema_of(source: object) -> ArrowSchema:
    """Give the schema that a user described.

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


class ParquetRows:
    """Turns rows and columns into packed Arrow of one schema.

    Raises:
        ConfigError: the partition column is missing, or Parquet has no such type.
    """

    def __init__(self, schema: ArrowSchema, partition_by: str | None) -> None:
        self._schema = schema = pa.schema([_stored(field) for field in schema])
        self._names = frozenset(schema.names)
        self._partition_by = partition_by
        self._fields = [(field.name, field, _check_of(field.type)) for field in schema]
        if partition_by is not None and partition_by not in self._names:
            raise ConfigError(
                f"partition_by={partition_by!r} is not a column of the schema. Its columns are "
                f"{', '.join(schema.names)}"
            )
        self.file_schema: ArrowSchema = pa.schema(
            [field for field in schema if field.name != partition_by]
        )
        _refuse_unwritable(self.file_schema)
        self._strict_inside = frozenset(
            field.name
            for field in self.file_schema
            if not all(inner.nullable for inner in _fields_inside(field))
        )
        self.checksum = zlib.crc32(self.file_schema.serialize().to_pybytes())
        """Equal for equal schemas, in every process."""

    def row_values(self, row: Mapping[str, Any]) -> RowValues:
        """Give a row's values in the order of the files' columns, checked against the schema.

        They are copies where they could change: the row is written when its epoch ends.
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
                    raise _no_value(name)
            elif fits is None or not fits(value):
                value = plain_scalar(value)
                _column([value], field)
                value = deepcopy(value)
            if name != self._partition_by:
                values.append(value)
        return tuple(values)

    def from_columns(self, columns: ArrowTable) -> list[tuple[Any, ArrowBatch]]:
        """Split a table or batch by the partition column.

        Returns:
            for each part its value in that column (None if there is no partition column), and its
            rows.
        """
        if sorted(columns.schema.names) != sorted(self._names):
            raise SerializationError(
                f"the columns are {', '.join(columns.schema.names)}, but the Parquet schema has "
                f"{', '.join(self._schema.names)}"
            )
        table = columns if isinstance(columns, pa.Table) else pa.Table.from_batches([columns])
        fitted = [self._fitted(table.column(field.name), field) for field in self._schema]
        table = pa.Table.from_arrays(fitted, schema=self._schema)
        parts: list[tuple[Any, Any]] = [(None, table)]
        if self._partition_by is not None:
            column = table.column(self._partition_by)
            parts = [
                (value.as_py(), table.filter(_equal(column, value))) for value in column.unique()
            ]
        return [
            (value, self._checked(batch))
            for value, part in parts
            for batch in part.combine_chunks().to_batches()
        ]

    def _fitted(self, column: Any, field: ArrowField) -> Any:
        if column.type.id != field.type.id or pa.types.is_nested(field.type):
            _check_kind(column, field)
        if _loses(column, field.type):
            raise _misfit(field, f"converting from {column.type} would lose data")
        try:
            return column.cast(field.type)
        except (pa.ArrowException, TypeError, ValueError) as error:
            if field.name not in self._strict_inside:
                raise _misfit(field, error) from error
        # Arrow also refuses nulls that lie below a null struct, where Polars and joins leave them.
        # Values that are built anew have none there, and Parquet takes them.
        return pa.chunked_array([_column(column.to_pylist(), field)])

    def _checked(self, batch: ArrowBatch) -> ArrowBatch:
        for index, field in enumerate(self._schema):
            if not field.nullable and batch.column(index).null_count:
                raise _no_value(field.name)
            if field.name in self._strict_inside:
                _refuse_nulls_inside(batch.column(index), (field.name,))
        return batch

    def pack(self, parts: Sequence[ArrowBatch | RowValues]) -> bytes:
        """Give rows, checked before, and batches as an Arrow stream of the files' schema."""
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


def _no_value(name: str) -> SerializationError:
    return SerializationError(
        f"column {name!r} has no value, but it is not nullable in the Parquet schema"
    )


def _misfit(field: ArrowField, error: object) -> SerializationError:
    return SerializationError(
        f"column {field.name!r} does not fit its type {field.type} in the Parquet schema: {error}"
    )


def _refuse_unwritable(schema: ArrowSchema) -> None:
    """Refuse types that Arrow has and Parquet has not, before any row is committed."""
    try:
        parquet.ParquetWriter(pa.MockOutputStream(), schema).close()
    except pa.ArrowException as error:
        raise ConfigError(
            f"the schema cannot be written as Parquet: {error}. Use other types in schema="
        ) from error


def _stored(field: ArrowField) -> ArrowField:
    """Give a field a type that holds all values of several batches together.

    The dictionaries of two batches may have more values together than the indexes of one can count;
    Parquet makes its own dictionaries.
    Seconds become milliseconds in the file, where some overflow.
    """
    if any(pa.types.is_dictionary(inner.type) for inner in _fields_inside(field)):
        raise ConfigError(
            f"column {field.name!r} has a nested dictionary type ({field.type}), which the file "
            "sink does not support. In schema=, replace the dictionary type with the type of its "
            "values"
        )
    if pa.types.is_dictionary(field.type):
        return field.with_type(field.type.value_type)
    if pa.types.is_timestamp(field.type) and field.type.unit == "s":
        return field.with_type(pa.timestamp("ms", field.type.tz))
    return field


def _loses(values: Any, wanted: ArrowType) -> bool:
    """Whether Arrow's cast leaves out a part of these values without a word."""
    if pa.types.is_floating(wanted) and pa.types.is_floating(values.type):
        return pc.any(pc.and_(pc.is_finite(values), pc.is_inf(values.cast(wanted)))).as_py() is True
    if pa.types.is_time(wanted) and pa.types.is_integer(values.type):
        ends = pc.min_max(values).as_py()
        return ends["max"] is not None and not 0 <= ends["min"] <= ends["max"] < _day_of(wanted)
    if not _may_lose(values.type, wanted):
        return False
    try:
        # Pandas has no dates, only times at midnight, and these are the same afterwards.
        return not values.cast(wanted).cast(values.type).equals(values)
    except pa.ArrowException:
        return True


def _day_of(time: ArrowType) -> int:
    """Return how many units of a type of times a day has."""
    return pa.scalar(timedelta(days=1)).cast(pa.duration(time.unit)).value


def _may_lose(found: ArrowType, wanted: ArrowType) -> bool:
    types = pa.types
    if types.is_struct(found) and types.is_struct(wanted):
        kept = {field.name: field.type for field in wanted}
        return any(f.name not in kept or _may_lose(f.type, kept[f.name]) for f in found)
    if types.is_nested(found) and types.is_nested(wanted) and not types.is_struct(found):
        pairs = zip(_inner_fields(found), _inner_fields(wanted), strict=False)
        return any(_may_lose(one.type, other.type) for one, other in pairs)
    return types.is_date(wanted) and types.is_timestamp(found)


def _inner_fields(arrow_type: ArrowType) -> list[ArrowField]:
    """Give the fields directly inside values of a type, except keys of maps: none is ever null."""
    if not pa.types.is_nested(arrow_type):
        return []
    if pa.types.is_struct(arrow_type):
        return list(arrow_type)
    return [arrow_type.item_field if pa.types.is_map(arrow_type) else arrow_type.value_field]


def _fields_inside(field: ArrowField) -> Iterator[ArrowField]:
    """Give the fields inside a field, at any depth."""
    for inner in _inner_fields(field.type):
        yield inner
        yield from _fields_inside(inner)


def _inner_values(array: ArrowArray) -> list[ArrowArray]:
    """Give the values of each inner field, without what lies below nulls or outside a slice."""
    if pa.types.is_struct(array.type):
        return array.drop_null().flatten()
    if pa.types.is_map(array.type):
        present = array.drop_null()
        return [pa.ListArray.from_arrays(present.offsets, present.items).flatten()]
    return [array.flatten()]


def _refuse_nulls_inside(array: ArrowArray, path: tuple[str, ...]) -> None:
    """Refuse nulls inside a column's values, at any depth, where the type admits none.

    Arrow makes such columns without a word, and only the writer of the file finds them.
    """
    if not pa.types.is_nested(array.type):
        return
    for field, values in zip(_inner_fields(array.type), _inner_values(array), strict=True):
        inner = (*path, field.name)
        if values.null_count and not field.nullable:
            raise SerializationError(
                f"column {path[0]!r} contains None at {'.'.join(inner)}, which is not nullable in "
                "the Parquet schema. Remove the None, or allow it in schema=: list[str | None] "
                "instead of list[str], or nullable=True in pyarrow"
            )
        _refuse_nulls_inside(values, inner)


def _is_text(value: Any) -> bool:
    if type(value) is not str:
        return False
    try:
        # A lone surrogate is no UTF-8, which Arrow would find out only when the epoch ends.
        return value.isascii() or bool(value.encode())
    except UnicodeEncodeError:
        return False


def _is_single(value: Any) -> bool:
    return type(value) is float and abs(value) < _SINGLE_END


def _exactly(kind: type) -> Callable[[Any], bool]:
    return lambda value: type(value) is kind


def _check_of(arrow_type: ArrowType) -> Callable[[Any], bool] | None:
    """Give a quick check for values that surely fit; others are left to Arrow. None: all are."""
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
        (types.is_float64, _exactly(float)),
        (types.is_float32, _is_single),
        (types.is_string, _is_text),
        (types.is_boolean, _exactly(bool)),
        (types.is_binary, _exactly(bytes)),
        (types.is_date32, _exactly(date)),
    )
    return next((check for matches, check in found if matches(arrow_type)), None)


def _check_kind(column: Any, field: ArrowField) -> None:
    """Refuse what a row may not have there: a cast would make numbers of texts."""
    try:
        pa.array(column.drop_null()[:1].to_pylist(), field.type)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise _misfit(field, error) from error


def _column(values: list[Any], field: ArrowField) -> ArrowArray:
    """Give values as a column of this field's type, if they fit it exactly."""
    if any(isinstance(value, time) and value.tzinfo is not None for value in values):
        raise _misfit(
            field,
            "Parquet time columns have no time zone, so the value's time zone would be lost",
        )
    try:
        column = pa.array(values, field.type)
        _refuse_nulls_inside(column, (field.name,))
        # Asked for integers, Arrow cuts 1.5 to 1 without an error. It raises one when it chooses
        # the type itself, and then casts the column to integers.
        found = pa.array(values)
        if found.type != field.type:
            found.cast(field.type)
    except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
        raise _misfit(field, error) from error
    if _loses(found, field.type):
        raise _misfit(field, f"converting from {found.type} would lose data")
    return column


def _equal(column: Any, value: Any) -> Any:
    return pc.equal(column, value) if value.is_valid else pc.is_null(column)


def write_parquet(streams: Iterable[bytes], file: BinaryIO) -> None:
    """Write packed rows of one schema as one Parquet file."""
    writer: Any = None
    gathered: list[Any] = []
    rows = 0
    try:
        for packed in streams:
            table = pa.ipc.open_stream(packed).read_all()
            if writer is None:
                writer = parquet.ParquetWriter(file, table.schema, compression="zstd")
            gathered.append(table)
            rows += table.num_rows
            if rows >= ROW_GROUP_ROWS:
                writer.write_table(pa.concat_tables(gathered), row_group_size=ROW_GROUP_ROWS)
                gathered, rows = [], 0
        if gathered:
            writer.write_table(pa.concat_tables(gathered), row_group_size=ROW_GROUP_ROWS)
        if writer is not None:
            writer.close()
    except pa.ArrowException as error:
        raise DataAtRisk(
            f"cannot read committed rows that are buffered for a Parquet file: {error}. They are "
            "stored under .onceflow in the sink's directory. Keep that directory, and report this "
            "error"
        ) from error
