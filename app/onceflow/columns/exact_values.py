"""Converts Python values to the types of a table's columns, without changing their meaning.

Values that arrive as JSON have no decimals, times or UUIDs, so their unambiguous text forms are
accepted too. Times are read by `time_reading`. Converting a result again, also after a round trip
through msgpack and without `TimeOptions`, returns the same value.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from decimal import Context, Decimal, Inexact, InvalidOperation
from functools import partial
from typing import Any, cast
from uuid import UUID

from onceflow.columns.arrow_times import get_time_kind
from onceflow.columns.lazy_pyarrow import ArrowField, ArrowType, pa
from onceflow.columns.parquet_encoding import create_fast_type_check
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import SerializationError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar

type Converter = Callable[[Any], Any]
type RowReader = Callable[[Any, Mapping[str, Any]], Mapping[str, Any]]
"""Returns the fields of a model. The second argument has the names of the wanted ones."""


def create_row_converter(
    fields: Iterable[ArrowField],
    read_row: RowReader,
    prefix: str = "",
    times: TimeOptions = NO_TIME_OPTIONS,
) -> Converter:
    """Return a function that converts a row to a dict without nulls, or raises for a column."""
    fields = [*fields]
    converters = {e.name: create_converter(e, read_row, prefix + e.name, times) for e in fields}
    required = [each.name for each in fields if not each.nullable]
    classes = [
        (pa.large_string(), str),
        (pa.int64(), int),
        (pa.float64(), float),
        (pa.bool_(), bool),
    ]
    plain = {e.name: next((cls for kind, cls in classes if kind == e.type), None) for e in fields}

    def convert(value: Any) -> dict[str, Any]:
        row = value if value.__class__ is dict else read_row(value, converters)
        if not row.keys() <= converters.keys():
            unknown = next(each for each in row if each not in converters)
            raise SerializationError(
                f"there is no column {prefix + str(unknown)!r}, only {', '.join(converters)}"
            )
        found: dict[str, Any] = {**row}
        for name, each in row.items():
            cls = plain[name]
            if type(each) is cls and (
                each.isascii() if cls is str else cls is not int or -(2**63) <= each < 2**63
            ):
                continue  # Most values fit as they are, and a call costs more than this test.
            if each is None:
                del found[name]
            else:
                found[name] = converters[name](each)
        for name in required:
            if name not in found:
                converters[name](None)
        return found

    return convert


def create_converter(
    field: ArrowField, read_row: RowReader, path: str, times: TimeOptions = NO_TIME_OPTIONS
) -> Converter:
    """Return a function that converts a value for ``field``, or raises `SerializationError`."""
    kind = _drop_large(field.type)
    fits = None if pa.types.is_timestamp(kind) else create_fast_type_check(kind)
    if pa.types.is_nested(kind):
        coerce, name = _create_nested_converter(kind, read_row, path, times), "a nested type"
    elif time_kind := get_time_kind(kind):
        coerce, name = times.create_reader(path, time_kind).read, f"the type {kind}"
    else:
        coerce, name = _create_scalar_converter(kind), f"the type {kind}"

    def convert(value: Any) -> Any:
        if fits is not None and fits(value):
            return value
        if value is None:
            if field.nullable:
                return None
            raise SerializationError(f"column {path!r} is required, but has no value")
        try:
            return coerce(to_builtin_scalar(value))
        except (ValueError, TypeError, ArithmeticError) as error:
            raise SerializationError(
                f"column {path!r} has {name}, and this {type(value).__name__} does not fit: {error}"
            ) from error

    return convert


def _drop_large(kind: ArrowType) -> ArrowType:
    if pa.types.is_large_string(kind):
        return pa.string()
    return pa.binary() if pa.types.is_large_binary(kind) else kind


def _create_nested_converter(
    kind: ArrowType, read_row: RowReader, path: str, times: TimeOptions
) -> Converter:
    if pa.types.is_struct(kind):
        return create_row_converter(kind, read_row, f"{path}.", times)
    if pa.types.is_map(kind):
        keys = create_converter(kind.key_field, read_row, f"{path}.key", times)
        items = create_converter(kind.item_field, read_row, f"{path}.value", times)
        return partial(_to_map, kind.key_type, keys, items)
    element = create_converter(kind.value_field, read_row, f"{path}.element", times)
    return partial(_to_list, element)


def _create_scalar_converter(kind: ArrowType) -> Converter:
    types = pa.types
    if types.is_decimal(kind):
        context = Context(prec=kind.precision, traps=[Inexact, InvalidOperation])
        return partial(_to_decimal, context, Decimal(1).scaleb(-kind.scale))
    choices: list[tuple[bool, Converter]] = [
        (types.is_boolean(kind), lambda value: _expect(value, bool)),
        (types.is_integer(kind), partial(_to_integer, kind)),
        (types.is_floating(kind), partial(_to_float, "<f" if types.is_float32(kind) else "<d")),
        (types.is_string(kind), _to_string),
        (kind == pa.uuid(), _to_uuid),
        (types.is_fixed_size_binary(kind), partial(_to_fixed, kind)),
        (types.is_binary(kind), lambda value: _expect(value, bytes)),
    ]
    return next(convert for matches, convert in choices if matches)


def _expect(value: Any, *classes: type[Any]) -> Any:
    if not isinstance(value, classes) or (isinstance(value, bool) and bool not in classes):
        raise TypeError(f"expected {' or '.join(each.__name__ for each in classes)}")
    return value


def _to_list(convert_element: Converter, value: Any) -> list[Any]:
    is_array = value.__class__.__module__ == "numpy" and value.ndim
    return [
        *map(convert_element, value if is_array else _expect(value, list, tuple, set, frozenset))
    ]


def _to_map(
    key_type: ArrowType, convert_key: Converter, convert_value: Converter, value: Any
) -> list[tuple[Any, Any]]:
    if isinstance(value, Mapping):
        value = [*cast("Mapping[Any, Any]", value).items()]
    pairs = [_expect(each, tuple, list) for each in _expect(value, dict, list)]
    found = [(convert_key(key), convert_value(item)) for key, item in pairs]
    keys = [key for key, _ in found]
    if keys and isinstance(keys[0], float | dict | list):  # They may be equal only when stored.
        with suppress(pa.ArrowNotImplementedError):  # Arrow cannot build nested UUIDs.
            keys = pa.array(keys, key_type).to_pylist()
    if len({*map(repr, keys)}) < len(found):
        raise ValueError("the map has a duplicate key")
    return found


def _to_integer(kind: ArrowType, value: Any) -> int:
    limit = 1 << kind.bit_width - 1
    if math.isnan(_expect(value, int, float, Decimal)):
        raise ValueError("it is NaN")
    if not -limit <= value < limit:
        raise ValueError("it is out of range")
    if value != int(value):
        raise ValueError("its fraction would be lost")
    return int(value)


def _to_float(layout: str, value: Any) -> float:
    number = float(_expect(value, float, int))
    [stored] = struct.unpack(layout, struct.pack(layout, number))
    if isinstance(value, int) and stored != value:
        raise ValueError("it would be rounded")
    return number


def _to_decimal(context: Context, step: Decimal, value: Any) -> Decimal:
    try:
        number = Decimal(str(_expect(value, Decimal, str, int, float))).quantize(
            step, None, context
        )
    except Inexact:
        raise ValueError("it has too many decimal places") from None
    except InvalidOperation:
        raise ValueError("it is too large, or not a number such as 1234.5") from None
    if math.isnan(number):
        raise ValueError("it is NaN")
    return number or number.copy_abs()


def _to_string(value: Any) -> str:
    return str(_expect(value, str, UUID)).encode().decode()  # UTF-8 has no lone surrogates.


def _to_fixed(kind: ArrowType, value: Any) -> bytes:
    if len(_expect(value, bytes)) != kind.byte_width:
        raise ValueError(f"it has {len(value)} bytes")
    return value


def _to_uuid(value: Any) -> bytes:
    if isinstance(_expect(value, UUID, str, bytes), bytes):
        return UUID(bytes=value).bytes
    return UUID(str(value)).bytes
