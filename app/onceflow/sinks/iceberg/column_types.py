"""Chooses the Iceberg type of a column from an annotation, an Arrow type or sample values.

The types have no field ids yet. None stands for an unknown type, as of an empty list. All functions
raise `ValueError` if no column could store the values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from typing import Any, Final, Literal, cast, get_args
from uuid import UUID

from pyiceberg import types as iceberg_types
from pyiceberg.types import IcebergType

from onceflow.columns.lazy_pyarrow import ArrowType, pa
from onceflow.errors import SerializationError
from onceflow.public_names import get_public_name
from onceflow.serialization.builtin_scalar_conversion import array_to_list, to_builtin_scalar
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.libraries.type_annotations import (
    CLASSES_CACHED_MAX,
    get_origin_class,
    get_union_alternatives,
    resolve_annotations_leniently,
)
from onceflow.serialization.models.type_inspection import is_faust_model, is_named_tuple
from onceflow.sinks.iceberg.messages import to_row

_types: Any = iceberg_types  # Type checkers do not see the constructors of these pydantic models.

_DEPTH_MAX: Final = 16
_DECIMAL_DIGITS_MAX: Final = 38

_DOUBLE: Final = _types.DoubleType()
_DECIMAL: Final = _types.DecimalType(_DECIMAL_DIGITS_MAX, 18)
_SCALARS: Final[Mapping[type[Any], IcebergType]] = {
    bool: _types.BooleanType(),
    int: _types.LongType(),
    float: _DOUBLE,
    Decimal: _DECIMAL,
    str: _types.StringType(),
    UUID: _types.StringType(),  # Not every query engine reads Iceberg's uuid.
    bytes: _types.BinaryType(),
    datetime: _types.TimestamptzType(),
    date: _types.DateType(),
    time: _types.TimeType(),
}
_PYDANTIC_SCALARS: Final[Mapping[str, IcebergType]] = {
    "AwareDatetime": _SCALARS[datetime],
    "NaiveDatetime": _types.TimestampType(),
    "EmailStr": _SCALARS[str],
    "AnyUrl": _SCALARS[str],
}


def build_optional_field(name: str, kind: IcebergType) -> Any:
    if not name.isprintable():
        raise ValueError(f"the name {name!r} has unprintable characters")
    return _types.NestedField(0, name, kind, required=False)


def _build_struct(members: Mapping[str, IcebergType]) -> IcebergType | None:
    fields = [build_optional_field(name, e) for name, e in members.items()]
    return _types.StructType(*fields) if fields else None  # Parquet has no empty struct.


def _build_list(element: IcebergType | None, *, is_required: bool = False) -> IcebergType | None:
    return None if element is None else _types.ListType(0, element, is_required)


def _build_map(
    key: IcebergType | None, value: IcebergType | None, *, is_required: bool = False
) -> IcebergType | None:
    return None if key is None or value is None else _types.MapType(0, key, 0, value, is_required)


def _descend(depth: int) -> int:
    if depth > _DEPTH_MAX:
        raise ValueError(f"it is nested more than {_DEPTH_MAX} levels deep")
    return depth + 1


def _find_scalar_type(cls: type[Any]) -> IcebergType | None:
    for base in cls.__mro__:
        if base in _SCALARS:
            return _SCALARS[base]
        if base.__module__.startswith("pydantic") and base.__name__ in _PYDANTIC_SCALARS:
            return _PYDANTIC_SCALARS[base.__name__]
    return None


def _choose_common_type(kinds: Sequence[IcebergType]) -> IcebergType:
    if all(each == kinds[0] for each in kinds):
        return kinds[0]
    if all(each in (_SCALARS[int], _DOUBLE, _DECIMAL) for each in kinds):
        return _DECIMAL if _DECIMAL in kinds else _DOUBLE
    raise ValueError(f"it mixes the types {' and '.join(sorted({*map(str, kinds)}))}")


def is_list_value(value: object) -> bool:
    cls = value.__class__
    return issubclass(cls, list | tuple | set | frozenset) and not is_named_tuple(cls)


def infer_type(
    samples: Iterable[Any], count_field: Callable[[], None] = lambda: None, depth: int = 0
) -> IcebergType | None:
    """Return the values' type. ``count_field`` is called per nested field, and may raise."""
    values = [to_builtin_scalar(array_to_list(each)) for each in samples if each is not None]
    if not values:
        return None
    infer = partial(infer_type, count_field=count_field, depth=_descend(depth))
    classes = {each.__class__: each for each in values}
    if all(map(is_list_value, classes.values())):
        return _build_list(infer([item for each in values for item in each]))
    if all(isinstance(each, datetime) and each.tzinfo is None for each in values):
        return _types.TimestampType()
    scalars = [kind for each in classes if (kind := _find_scalar_type(each)) is not None]
    if len(scalars) == len(classes):
        return _choose_common_type(scalars)
    members = _collect_members(values)
    if not all(isinstance(each, str) for each in members):
        if (key := infer(members)) is None:
            raise ValueError("it has a null or empty key")
        return _build_map(key, infer([item for each in members.values() for item in each]))
    declared, kinds = find_declared_types(values[0].__class__), dict[str, IcebergType]()
    for name, each in members.items():
        if (kind := declared[name] if name in declared else infer(each)) is not None:
            count_field()
            kinds[name] = kind
    return _build_struct(kinds)


def _collect_members(values: Sequence[Any]) -> dict[Any, list[Any]]:
    members: dict[Any, list[Any]] = {}
    try:
        for row in map(to_row, values):
            for name, each in row.items():
                members.setdefault(to_builtin_scalar(name), []).append(each)
    except SerializationError:
        names = " and ".join(sorted({get_public_name(each.__class__) for each in values}))
        raise ValueError(f"no column type stores {names}") from None
    return members


def _read_annotations(kind: Any) -> dict[str, Any]:
    """Return the types of a model's fields, by their names in its rows."""
    cls = get_origin_class(kind)
    adapter = get_adapter(cls)
    if adapter.has_own_serializer:
        names = {alias: name for name, alias in adapter.get_output_aliases().items()}
        return {names.get(n, n): each for n, (each, _) in adapter.describe_output(None).items()}
    if is_faust_model(cls):
        hints = resolve_annotations_leniently(cls)
        fields: dict[str, Any] = cls._options.descriptors or {}
        return {e.output_name: hints.get(n, e.type) for n, e in fields.items() if not e.exclude}
    return {each.attribute: each.annotation for each in adapter.get_fields(kind)}


@lru_cache(CLASSES_CACHED_MAX)
def find_declared_types(cls: Any) -> Mapping[str, IcebergType]:
    """Return the column types of those fields of a class whose annotations determine one."""
    found: dict[str, IcebergType] = {}
    with suppress(NameError, TypeError):
        for name, annotation in _read_annotations(cls).items():
            with suppress(ValueError):
                found[name] = convert_annotation(annotation, name)
    return found


def convert_annotation(annotation: Any, path: str, depth: int = 0) -> IcebergType:
    """Return the type for an annotation, in which all fields are optional."""
    kinds = [
        _convert_alternative(each, path, _descend(depth))
        for each in get_union_alternatives(annotation)
        if each is not type(None)
    ]
    if kinds and None not in kinds:
        with suppress(ValueError):
            return _choose_common_type(cast("list[IcebergType]", kinds))
    raise ValueError(f"{path} has the type {annotation!r}, which determines no column type")


def _convert_alternative(kind: Any, path: str, depth: int) -> IcebergType | None:
    cls, arguments = get_origin_class(kind), [each for each in get_args(kind) if each is not ...]
    if not isinstance(cls, type):
        return infer_type(arguments) if cls is Literal else None
    if issubclass(cls, Enum):
        return infer_type(cls)
    if fields := _read_annotations(kind):
        members = {n: convert_annotation(e, f"{path}.{n}", depth) for n, e in fields.items()}
        return members["root"] if get_adapter(cls).is_root_model else _build_struct(members)
    if not (arguments and issubclass(cls, Collection)):
        return _find_scalar_type(cast("type[Any]", cls))
    items = [convert_annotation(each, f"an item of {path}", depth) for each in arguments]
    if issubclass(cls, Mapping):
        return _build_map(items[0], items[1] if items[1:] else None)
    return _build_list(_choose_common_type(items))


def convert_arrow_type(kind: ArrowType, *, is_declared: bool, depth: int = 0) -> IcebergType | None:
    """Return the type for an Arrow type. Only a declared type keeps its required fields."""

    def convert(inner: ArrowType) -> IcebergType | None:
        found = convert_arrow_type(inner, is_declared=is_declared, depth=_descend(depth))
        if found is None and is_declared:
            raise ValueError(f"no column type stores the Arrow type {inner}")
        return found

    def is_required(field: Any) -> bool:
        return is_declared and not field.nullable

    if pa.types.is_dictionary(kind):
        return convert(kind.value_type)
    if pa.types.is_struct(kind):
        fields = [
            _types.NestedField(0, each.name, found, is_required(each), _read_comment(each))
            for each in kind
            if (found := convert(each.type)) is not None
        ]
        return _types.StructType(*fields) if fields else None
    if pa.types.is_map(kind):
        key, value = convert(kind.key_type), convert(kind.item_type)
        return _build_map(key, value, is_required=is_required(kind.item_field))
    if hasattr(kind, "value_field"):
        return _build_list(convert(kind.value_type), is_required=is_required(kind.value_field))
    return None if pa.types.is_null(kind) else _convert_arrow_scalar(kind)


def _read_comment(field: Any) -> str | None:
    return field.metadata[b"doc"].decode() if b"doc" in (field.metadata or ()) else None


def _convert_arrow_scalar(kind: ArrowType) -> IcebergType:
    types = pa.types
    if types.is_decimal(kind) and 0 <= kind.scale <= kind.precision <= _DECIMAL_DIGITS_MAX:
        return _types.DecimalType(kind.precision, kind.scale)
    if types.is_fixed_size_binary(kind) and kind.byte_width:
        return _types.FixedType(kind.byte_width)
    choices: list[tuple[bool, IcebergType]] = [
        (types.is_boolean(kind), _SCALARS[bool]),
        (kind in (pa.int64(), pa.uint64(), pa.uint32()), _SCALARS[int]),
        (types.is_integer(kind), _types.IntegerType()),
        (types.is_float64(kind), _DOUBLE),
        (types.is_floating(kind), _types.FloatType()),
        (kind in (pa.string(), pa.large_string(), pa.string_view()), _SCALARS[str]),
        (kind in (pa.binary(), pa.large_binary(), pa.binary_view()), _SCALARS[bytes]),
        (types.is_timestamp(kind) and kind.tz is None, _types.TimestampType()),
        (types.is_timestamp(kind), _SCALARS[datetime]),
        (types.is_date(kind), _SCALARS[date]),
        (types.is_time(kind), _SCALARS[time]),
        (kind == pa.uuid(), _types.UUIDType()),
    ]
    for matches, found in choices:
        if matches:
            return found
    raise ValueError(f"no column type stores the Arrow type {kind}")
