"""Applies `time_reading` to Arrow's types, at any depth of nesting."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from itertools import accumulate
from typing import Any, cast

from onceflow.columns.bulk_load_encoding import to_python_type
from onceflow.columns.lazy_pyarrow import ArrowArray, ArrowSchema, ArrowType, is_columnar, pa, pc
from onceflow.columns.time_reading import TimeKind, TimeOptions
from onceflow.serialization.builtin_scalar_conversion import array_to_list, to_builtin_scalar


def get_time_kind(kind: ArrowType) -> TimeKind | None:
    """Return what an Arrow type stores, or None if that is neither a date nor a time."""
    if pa.types.is_timestamp(kind):
        return TimeKind.INSTANT if kind.tz else TimeKind.LOCAL
    if pa.types.is_date(kind):
        return TimeKind.DATE
    return TimeKind.TIME if pa.types.is_time(kind) else None


def drop_nanoseconds(array: ArrowArray) -> ArrowArray:
    """Round all times in an array down to microseconds."""
    if not any(_has_nanoseconds(kind) for _, kind in find_times(array.type, "")):
        return array
    return _map_leaves(array, "", _floor_to_microseconds)


def drop_table_nanoseconds(value: Any) -> Any:
    """Apply `drop_nanoseconds` to a yielded value, if it is Arrow data."""
    if value.__class__ is dict or not is_columnar(value):
        return value
    return pa.table([*map(drop_nanoseconds, value.columns)], value.schema.names)


def _has_nanoseconds(kind: ArrowType) -> bool:
    return get_time_kind(kind) is not None and getattr(kind, "unit", "") == "ns"


def _floor_to_microseconds(array: ArrowArray, _: str) -> ArrowArray:
    kind = array.type
    if not _has_nanoseconds(kind):
        return array
    if pa.types.is_time(kind):
        return array.cast(pa.time64("us"), safe=False)
    # A cast would round up before 1970, and rounding in a zone fails when its clocks change.
    floored = pc.floor_temporal(array.cast(pa.timestamp("ns")), unit="microsecond")
    return floored.cast(pa.timestamp("us", kind.tz))


def find_times(kind: ArrowType, path: str) -> Iterator[tuple[str, ArrowType]]:
    """Yield the path and the type of each date or time in a type."""
    if get_time_kind(kind):
        yield path, kind
    elif pa.types.is_struct(kind):
        for each in kind:
            yield from find_times(each.type, f"{path}.{each.name}")
    elif pa.types.is_map(kind):
        yield from find_times(kind.key_type, f"{path}.key")
        yield from find_times(kind.item_type, f"{path}.value")
    elif hasattr(kind, "value_field"):
        yield from find_times(kind.value_type, f"{path}.element")


def _map_leaves(array: Any, path: str, convert: Callable[[Any, str], Any]) -> ArrowArray:
    """Convert the innermost arrays. Return ``array`` itself if none of them changes."""
    kind = array.type
    is_struct, is_map = pa.types.is_struct(kind), pa.types.is_map(kind)
    if not (is_struct or is_map or hasattr(kind, "value_field")):
        return convert(array, path)
    whole = array.combine_chunks() if isinstance(array, pa.ChunkedArray) else array
    if is_struct:
        names, old = [each.name for each in kind], whole.flatten()
    elif is_map:
        whole = whole.cast(pa.list_(kind.field(0)))
        names, old = ["key", "value"], whole.flatten().flatten()
    else:
        names, old = ["element"], [whole.flatten()]
    new = [_map_leaves(e, f"{path}.{name}", convert) for name, e in zip(names, old, strict=True)]
    if all(after is before for after, before in zip(new, old, strict=True)):
        return array
    if is_struct:
        return pa.StructArray.from_arrays(new, names, mask=whole.is_null())
    offsets = [0, *accumulate(size or 0 for size in whole.value_lengths().to_pylist())]
    build = pa.MapArray.from_arrays if is_map else pa.ListArray.from_arrays
    return build(offsets, *new, mask=whole.is_null())


class ParquetTimes:
    """Reads the times for a Parquet schema that Arrow cannot convert, or would convert otherwise.

    Arrow would take an integer for a count of the column's unit, and a naive `datetime` for UTC.
    The methods raise `ValueError`.
    """

    def __init__(self, schema: ArrowSchema, options: TimeOptions) -> None:
        found = {each.name: dict(find_times(each.type, each.name)) for each in schema}
        self.columns = frozenset[str](name for name, times in found.items() if times)
        self._types = {path: kind for times in found.values() for path, kind in times.items()}
        self._readers = {
            path: options.create_reader(path, cast("TimeKind", get_time_kind(kind)))
            for path, kind in self._types.items()
        }
        options.check_columns(self._types, "the Parquet schema")

    def read_value(self, value: Any, path: str) -> Any:
        """Return a Python value with its times converted."""
        if value is None:
            return None
        if path in self._readers:
            value = to_builtin_scalar(value)
            if isinstance(value, datetime) and self._readers[path].can_skip(value):
                return value
            return self._read(value, path) if self._must_read(value.__class__, path) else value
        if isinstance(value, dict):
            fields = cast("dict[Any, Any]", value)
            return {name: self.read_value(each, f"{path}.{name}") for name, each in fields.items()}
        items, inner = array_to_list(value), f"{path}.element"
        is_list = isinstance(items, Collection) and not isinstance(items, str | bytes | bytearray)
        if is_list and any(e.startswith(inner) for e in self._types):
            return [self.read_value(each, inner) for each in cast("list[Any]", items)]
        return value

    def read_column(self, column: ArrowArray, name: str) -> ArrowArray:
        """Return an Arrow column with its times converted."""
        return _map_leaves(column, name, self._read_array)

    def _must_read(self, python: type, path: str) -> bool:
        reader = self._readers[path]
        if issubclass(python, datetime):
            return reader.zone is not None or reader.kind is TimeKind.INSTANT
        if issubclass(python, date):
            return reader.kind is not TimeKind.DATE
        return python in {str, int, float, Decimal}

    def _read(self, value: Any, path: str) -> Any:
        reader = self._readers[path]
        found = reader.read(value)
        if not _has_nanoseconds(self._types[path]):
            return found
        if isinstance(found, time):
            found = datetime.combine(date(1970, 1, 1), found)
        span = found.replace(tzinfo=UTC) - datetime(1970, 1, 1, tzinfo=UTC)
        return span // timedelta(microseconds=1) * 1000 + reader.read_nanoseconds(value)

    def _reject_map_for_list(self, path: str) -> None:
        """Arrow casts a map to a list of structs, whose times would miss the sink's arguments."""
        parent, _, name = path.rpartition(".")
        if name == "key" and any(each.startswith(f"{parent}.element.") for each in self._types):
            raise ValueError("expected a list, not a map")

    def _read_array(self, array: ArrowArray, path: str) -> ArrowArray:
        wanted = self._types.get(path)
        if wanted is None:
            self._reject_map_for_list(path)
        if wanted is None or array.type == wanted:
            return array
        if not _has_nanoseconds(wanted):
            array = drop_nanoseconds(array)
        is_same_kind = get_time_kind(array.type) is get_time_kind(wanted)
        if is_same_kind or not self._must_read(to_python_type(array.type), path):
            return array
        values = [None if each is None else self._read(each, path) for each in array.to_pylist()]
        # Given a coarser type, Arrow would round without an error.
        return pa.array(values, wanted if _has_nanoseconds(wanted) else None).cast(wanted)
