"""Splits an Arrow table into rows of Python values, without losing a column or precision."""

from __future__ import annotations

from typing import Any

from onceflow.columns.lazy_pyarrow import ArrowField, ArrowTable, pa
from onceflow.errors import SerializationError


def table_to_rows(columns: ArrowTable) -> list[dict[str, Any]]:
    names = columns.schema.names
    if len(set(names)) < len(names):
        raise SerializationError(
            f"the columns {', '.join(names)} contain a duplicate name, so one column would be "
            "lost. Rename or drop it"
        )
    return _cast_to_microseconds(columns).to_pylist()


def _cast_to_microseconds(columns: ArrowTable) -> ArrowTable:
    """Cast the columns with nanosecond precision to microseconds.

    Without the cast, their Python values would depend on whether pandas is installed.
    """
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
