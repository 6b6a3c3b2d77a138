"""Finds the Parquet columns that contain NaN, which must be written without statistics.

Arrow leaves NaN out of a column's bounds. Readers such as DuckDB and Arrow itself assume that all
values are within the bounds, so their filters would skip or match such a row wrongly.

A Parquet column is a leaf of the schema, and is identified by its index among all leaves.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowSchema, ArrowTable, pa, parquet, pc


class FloatCounts(NamedTuple):
    """The contents of a floating-point column. ``values`` includes nulls and NaNs."""

    values: int
    nulls: int
    nans: int


def count_floats(table: ArrowTable) -> dict[int, FloatCounts]:
    """Return the counts of each floating-point Parquet column."""
    return {
        index: FloatCounts(len(leaf), leaf.null_count, pc.sum(pc.is_nan(leaf), min_count=0).as_py())
        for index, leaf in enumerate(_iter_leaves(table.columns))
        if pa.types.is_floating(leaf.type)
    }


def find_nan_columns(tables: Iterable[ArrowTable]) -> set[int]:
    """Return the Parquet columns that have a NaN in any of the tables, which share a schema."""
    found: set[int] = set()
    for table in tables:
        if not (counts := count_floats(table)):
            break
        found.update(index for index, each in counts.items() if each.nans)
    return found


def list_column_paths(schema: ArrowSchema) -> list[str]:
    """Return the names that Parquet gives to the leaves of a schema."""
    writer = parquet.ParquetWriter(pa.MockOutputStream(), schema)
    writer.close()
    return [each.path for each in writer.writer.metadata.schema]


def select_statistics(schema: ArrowSchema, nan_columns: Collection[int]) -> list[str] | bool:
    """Return the argument ``write_statistics`` of a Parquet writer."""
    if not nan_columns:
        return True
    paths = list_column_paths(schema)
    return sorted({*paths} - {paths[index] for index in nan_columns})


def _iter_leaves(columns: Iterable[ArrowArray]) -> Iterator[ArrowArray]:
    for column in columns:
        kind = column.type
        if isinstance(kind, pa.BaseExtensionType):
            chunks = [each.storage for each in column.chunks]
            yield from _iter_leaves([pa.chunked_array(chunks, column.type.storage_type)])
        elif pa.types.is_struct(kind):
            yield from _iter_leaves(column.flatten())
        elif pa.types.is_map(kind):
            yield from _iter_leaves([column.cast(pa.list_(kind.field(0)))])
        elif kind.num_fields == 1:  # Any kind of list.
            chunks = [each.flatten() for each in column.chunks]
            yield from _iter_leaves([pa.chunked_array(chunks, kind.value_type)])
        else:
            yield column
