"""Writes outbox messages as the Parquet files of an Iceberg table.

The schema may change while a message waits. Its values go to the columns that have their names
now, as in a SQL sink. If they no longer fit, as after a rename, they are written in their earlier
schema. Readers then match the columns by id, as if the rows had been committed before the change.

The rows are partitioned here, because pyiceberg scans all of them once per partition, and drops
those whose partition value is NaN.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

from pyiceberg.io import OutputFile
from pyiceberg.io import pyarrow as pyiceberg_arrow
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
from pyiceberg.schema import Schema, index_by_id
from pyiceberg.table import Table, TableProperties
from pyiceberg.transforms import TimeTransform, TruncateTransform
from pyiceberg.typedef import Record
from pyiceberg.types import (
    DecimalType,
    IcebergType,
    IntegerType,
    LongType,
    StructType,
)

from onceflow.columns.exact_tables import SchemaFitter
from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowTable, pa, pc
from onceflow.columns.nan_statistics import count_floats, list_column_paths, select_statistics
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.environment import random_uuid
from onceflow.errors import RowsRefused, SerializationError
from onceflow.sinks.iceberg.messages import decode_message, pack_message, read_row

_arrow: Any = pyiceberg_arrow  # Its signatures refer to pyarrow, which has no type hints.

_CHUNK_ROWS: Final = 5_000
"""How many rows are converted at once. That holds the GIL, and dicts take much memory."""

_DIRECTORY_CHARS_MAX: Final = 100
"""File systems limit the length of a name. Readers take partition values from the manifests."""

_STATISTICS_BYTES_MAX: Final = 4096
"""Arrow omits the bounds of a row group if one of them is longer."""


def create_fitter(schema: Schema, times: TimeOptions = NO_TIME_OPTIONS) -> SchemaFitter:
    """Return the validator for the rows of an Iceberg schema."""
    return SchemaFitter(_arrow.schema_to_pyarrow(schema), read_row, times)


class _RowCollector:
    """The rows that are written with one schema."""

    def __init__(self, schema: Schema) -> None:
        self.schema = schema
        self._fitter = create_fitter(schema)
        self._tables: list[ArrowTable] = []
        self._rows: list[dict[str, Any]] = []

    def add(self, rows: Any) -> None:
        """Add all rows of a message, or none if any raises `SerializationError`."""
        if rows.__class__ is not list:
            self._tables.append(self._fitter.fit_table(rows))
            return
        self._rows += self._fitter.restore_rows(rows)
        if len(self._rows) >= _CHUNK_ROWS:
            self._tables.append(self._fitter.build_table(self._rows))
            self._rows = []

    def take_table(self) -> ArrowTable:
        tables, self._tables = self._tables, []
        return pa.concat_tables([*tables, self._fitter.build_table(self._rows)])


class _PartitionDirectory(NamedTuple):
    """Stands in for pyiceberg's partition key, of which a location provider needs only the path."""

    path: str

    def to_path(self) -> str:
        names = (each[:_DIRECTORY_CHARS_MAX] for each in self.path.split("/"))
        return "/".join(re.sub(r"%.?$", "", each) for each in names)  # A URI has no half escapes.


def plan_uploads(table: Table, messages: Sequence[bytes]) -> list[Callable[[], DataFile]]:
    """Return a function per table partition. Each call uploads its rows under a new name."""
    return [
        partial(_write_file, table, each.schema, partition, rows)
        for each in _collect_rows(table, messages)
        for partition, rows in _split_by_partition(table, each.schema, each.take_table())
        if len(rows)
    ]


class _SchemaChooser:
    """Adds rows to the collector of the current schema, or else to that of their own."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self.current = _RowCollector(table.schema())
        self.earlier: dict[int, _RowCollector] = {}

    def add(self, schema_id: int, rows: Any) -> None:
        try:
            self.current.add(rows)
        except SerializationError:
            if rows.__class__ is list and len(rows) > 1:
                for row in rows:  # Its fate must not depend on the rows that it was merged with.
                    self.add(schema_id, [row])
                return
            if schema_id not in self.earlier:
                schema = self._table.schemas().get(schema_id)
                if schema is None or _requires_more(self.current.schema, schema):
                    raise
                self.earlier[schema_id] = _RowCollector(schema)
            self.earlier[schema_id].add(rows)


def split_off_rejected_rows(table: Table, message: bytes) -> tuple[bytes, list[bytes]]:
    """Return a message with the rows that can be written, and one for each other row."""
    (schema_id, rows), chooser = decode_message(message), _SchemaChooser(table)
    kept, rejected = list[object](), list[bytes]()
    for row in rows:
        try:
            chooser.add(schema_id, [row])
            kept.append(row)
        except SerializationError:
            rejected.append(pack_message(schema_id, [row]))
    return pack_message(schema_id, kept), rejected


def _collect_rows(table: Table, messages: Sequence[bytes]) -> list[_RowCollector]:
    chooser = _SchemaChooser(table)
    for index, message in enumerate(messages):
        try:
            chooser.add(*decode_message(message))
        except SerializationError as error:
            raise RowsRefused(
                f"Committed rows do not fit the Iceberg table {'.'.join(table.name())}: {error}. "
                "Change the table's schema so that they fit, or discard them with 'onceflow "
                "outbox resume --offset', and start the worker again.",
                culprit=index,
            ) from error
    return [*chooser.earlier.values(), chooser.current]


def _requires_more(current: Schema, earlier: Schema) -> bool:
    """Return whether a row of the earlier schema may lack a value that is required now."""
    before, now = index_by_id(earlier), index_by_id(current)
    kept = [field for number, field in now.items() if number in before]
    structs = [current, *(e.field_type for e in kept if isinstance(e.field_type, StructType))]
    return any(
        each.required and not (each.field_id in before and before[each.field_id].required)
        for each in [*kept, *(field for struct in structs for field in struct.fields)]
    )


def _split_by_partition(
    table: Table, schema: Schema, rows: ArrowTable
) -> Iterator[tuple[Record, ArrowTable]]:
    fields = table.spec().fields
    if not (fields and len(rows)):
        yield Record(), rows
        return
    codes, values = zip(*[_transform(each, schema, rows) for each in fields], strict=True)
    names = [str(each) for each in range(len(fields))]
    keys = pa.table([*codes], names)
    order = pc.sort_indices(keys, [(each, "ascending") for each in names])
    counts = keys.group_by(names, use_threads=False).aggregate([([], "count_all")])
    rows, start = rows.combine_chunks(), 0
    for group in counts.sort_by([(each, "ascending") for each in names]).to_pylist():
        partition = Record(*[each[group[name]] for name, each in zip(names, values, strict=True)])
        yield partition, rows.take(order.slice(start, group["count_all"]))
        start += group["count_all"]


def _transform(field: Any, schema: Schema, rows: ArrowTable) -> tuple[ArrowArray, list[Any]]:
    """Return each row's index into the distinct values of a partition field, and these values."""
    source = index_by_id(schema).get(field.source_id)
    if source is None:
        return pa.repeat(0, len(rows)), [None]
    kind, transform = field.transform.__class__, field.transform.transform(source.field_type)
    accessor = schema.accessor_for_field(field.source_id)
    column = rows.column(accessor.position).combine_chunks()
    while (accessor := accessor.inner) is not None:
        column = column.flatten()[accessor.position]
    if pa.types.is_timestamp(column.type) and issubclass(kind, TimeTransform):
        column = pc.floor_temporal(column.cast(pa.timestamp("us")), unit="hour")
    if pa.types.is_temporal(column.type):
        column = column.cast(pa.int32() if pa.types.is_date(column.type) else pa.int64())
    elif pa.types.is_floating(column.type):
        column = column.cast(_arrow.schema_to_pyarrow(source.field_type))
    encoded = column.dictionary_encode(null_encoding="encode")
    results = [None if each is None else transform(each) for each in encoded.dictionary.to_pylist()]
    if issubclass(kind, TruncateTransform) and (lowest := _get_lowest_value(source.field_type)):
        # A manifest cannot store less. Range filters still find these rows.
        results = [None if each is None else max(each, lowest) for each in results]
    firsts: dict[str, int] = {}  # By repr, because 0.0 and -0.0 are different partitions.
    codes = [firsts.setdefault(repr(each), index) for index, each in enumerate(results)]
    return pa.array(codes).take(encoded.indices), results


def _get_lowest_value(kind: IcebergType) -> int | Decimal | None:
    if isinstance(kind, DecimalType):
        return Decimal((1, (9,) * kind.precision, -kind.scale))
    return kind.min if isinstance(kind, IntegerType | LongType) else None


def _drop_wrong_bounds(bounds: dict[int, Any], schema: Schema, rows: ArrowTable) -> None:
    """Remove the bounds of columns for which pyiceberg would hide rows from queries, or fail.

    It skips a row group without bounds, and rounds U+D7FF up to a lone surrogate.
    """
    for field, column in zip(schema.fields, rows.columns, strict=True):
        highest = getattr(bounds.get(field.field_id), "current_max", None)
        if isinstance(highest, str | bytes) and (
            pc.max(pc.binary_length(column)).as_py() > _STATISTICS_BYTES_MAX
            or (isinstance(highest, str) and "\ud7ff" in highest)
        ):
            del bounds[field.field_id]


def _write_parquet(table: Table, schema: Schema, rows: ArrowTable, output: OutputFile) -> Any:
    """Write a file, and return its statistics. A column with NaN gets counts, but no bounds."""
    floats = count_floats(rows)
    ids_by_path = _arrow.parquet_path_to_id_mapping(schema)
    ids = [ids_by_path[each] for each in list_column_paths(rows.schema)] if floats else []
    metrics = _arrow.compute_statistics_plan(schema, table.properties)
    nan_columns = [index for index, each in floats.items() if each.nans]
    # pyiceberg would log a warning for each column that it finds without statistics.
    prefix = TableProperties.METRICS_MODE_COLUMN_CONF_PREFIX
    skipped = {f"{prefix}.{metrics[ids[index]].column_name}": "none" for index in nan_columns}
    with _arrow.ParquetFormatWriter(output, schema, table.properties | skipped) as writer:
        options = writer._parquet_writer_kwargs  # noqa: SLF001
        options["write_statistics"] = select_statistics(rows.schema, nan_columns)
        writer.write(rows)
    statistics = writer.result()
    for index, counts in floats.items():
        if metrics[ids[index]].mode.type is not _arrow.MetricModeTypes.NONE:
            statistics.value_counts.setdefault(ids[index], counts.values)
            statistics.null_value_counts.setdefault(ids[index], counts.nulls)
            statistics.nan_value_counts[ids[index]] = counts.nans
    return statistics


def _write_file(table: Table, schema: Schema, partition: Record, rows: ArrowTable) -> DataFile:
    path = table.spec().partition_to_path(partition, table.schema())
    directory: Any = _PartitionDirectory(path) if path else None
    location = table.location_provider().new_data_location(f"{random_uuid()}.parquet", directory)
    output = table.io.new_output(location)
    statistics = _write_parquet(table, schema, rows.cast(_arrow.schema_to_pyarrow(schema)), output)
    _drop_wrong_bounds(statistics.column_aggregates, schema, rows)
    file = DataFile.from_args(
        content=DataFileContent.DATA,
        file_path=location,
        file_format=FileFormat.PARQUET,
        partition=partition,
        file_size_in_bytes=len(output),
        **statistics.to_serialized_dict(),
    )
    file.spec_id = table.spec().spec_id
    return file
