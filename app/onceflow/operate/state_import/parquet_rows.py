"""Reads the rows of a Parquet file, with the times that its writer meant."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, date, datetime, tzinfo
from functools import partial
from typing import Any, Final, cast

from onceflow.columns.lazy_pyarrow import ArrowArray, pa, parquet
from onceflow.operate.state_import.cells import Row, RowError, UnreadableCell

_BATCH_ROWS: Final = 16
"""Small, because a file does not show how large a row is before it is decoded."""

_NOT_READ: Final = UnreadableCell("the column was not read")

_SPARK: Final = b"org.apache.spark."
_GREGORIAN_START: Final = date(1582, 10, 15)
_STANDARD_ZONES_START: Final = date(1900, 1, 1)
"""Before this day, Spark's legacy calendar also has other UTC offsets."""

_CALENDAR_ADVICE: Final = (
    "If Spark wrote an ancient time in its legacy calendar, export it with Spark 3.2 or later, and "
    "set spark.sql.parquet.datetimeRebaseModeInWrite and int96RebaseModeInWrite to CORRECTED"
)


def read_parquet_rows(
    source: Any, zone: tzinfo | None, is_imported: Callable[[str], bool]
) -> Iterator[tuple[int, Row]]:
    """Yield the numbered rows, in which a column that is not imported has only its name.

    ``zone`` is the one that times without a zone will get.
    """
    number = 0
    try:
        file = parquet.ParquetFile(
            source,
            buffer_size=1 << 16,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit="us",  # Nanoseconds wrap around after the year 2262.
        )
        all_names: list[str] = file.schema_arrow.names
        names = [*filter(is_imported, all_names)]
        if len({*names}) < len(names):
            raise RowError(1, f"two columns are named {max(names, key=names.count)!r}")
        blank: Row = dict.fromkeys(all_names, _NOT_READ)
        corrections = _find_spark_corrections(file, names, zone)
        for batch in file.iter_batches(_BATCH_ROWS, columns=names, use_threads=False):
            columns = {name: _to_python(batch.column(name)) for name in names}
            for index in range(batch.num_rows):
                row = blank | {name: cells[index] for name, cells in columns.items()}
                for name, correct in corrections.items():
                    row[name] = _correct_cell(row[name], correct)
                number += 1
                yield number, row
    except MemoryError as error:
        cause = "a value from here on is too large for the memory, and for a table"
        raise RowError(number + 1, cause) from error
    except (pa.ArrowException, OSError, ValueError, OverflowError, KeyError) as error:
        cause = f"the Parquet data from here on cannot be read: {error}"
        raise RowError(number + 1, cause) from error


def _to_python(column: ArrowArray) -> list[Any]:
    if pa.types.is_float32(column.type):  # Widening would turn 0.1 into 0.10000000149.
        column = column.cast(pa.string()).cast(pa.float64())
    elif pa.types.is_timestamp(column.type) and column.type.unit == "ns":
        column = column.cast(pa.timestamp("us", column.type.tz), safe=False)
    try:
        return column.to_pylist(maps_as_pydicts="strict")
    except OverflowError:
        if len(column) > 1:
            return [_to_python(column.slice(index, 1))[0] for index in range(len(column))]
        return [UnreadableCell(f"a time is outside of the years 1 to 9999. {_CALENDAR_ADVICE}")]


def _find_spark_corrections(
    file: Any, names: list[str], zone: tzinfo | None
) -> dict[str, Callable[[date], date]]:
    """Return a function for each column whose times Spark reads differently than Arrow."""
    metadata: Mapping[bytes, bytes] = file.metadata.metadata or {}
    if _SPARK + b"sql.parquet.row.metadata" not in metadata:
        return {}
    version = metadata.get(_SPARK + b"version", b"2")
    is_utc = metadata.get(_SPARK + b"timeZone") in (b"UTC", b"Etc/UTC")
    found: dict[str, Callable[[date], date]] = {}
    for name in names:
        leaves = [each for each in file.schema if f"{each.path}.".startswith(f"{name}.")]
        is_int96 = any(each.physical_type == "INT96" for each in leaves)
        flag, since = (b"legacyINT96", b"3.1") if is_int96 else (b"legacyDateTime", b"3.0")
        is_legacy = _SPARK + flag in metadata or version < since
        is_instant = is_int96 and zone is not None and str(zone) != "UTC"
        has_times = is_int96 or any(e.logical_type.type in ("DATE", "TIMESTAMP") for e in leaves)
        if is_instant or (is_legacy and has_times):
            found[name] = partial(
                _correct_time, is_instant=is_instant, is_legacy=is_legacy, is_utc=is_utc
            )
    return found


def _correct_time(value: date, *, is_instant: bool, is_legacy: bool, is_utc: bool) -> date:
    is_zoned = isinstance(value, datetime) and not is_utc
    start = _STANDARD_ZONES_START if is_zoned else _GREGORIAN_START
    if is_legacy and value.toordinal() < start.toordinal():
        message = f"{value} may differ from the time that was written. {_CALENDAR_ADVICE}"
        raise ValueError(message)
    # Spark's INT96 times are in UTC, although the type does not say so.
    return value.replace(tzinfo=UTC) if is_instant and isinstance(value, datetime) else value


def _correct_cell(cell: Any, correct: Callable[[date], date]) -> Any:
    def visit(value: Any) -> Any:
        if isinstance(value, list):
            return [*map(visit, cast("list[Any]", value))]
        if isinstance(value, dict):
            return {visit(k): visit(v) for k, v in cast("dict[Any, Any]", value).items()}
        return correct(value) if isinstance(value, date) else value

    try:
        return visit(cell)
    except ValueError as error:
        return UnreadableCell(str(error))
