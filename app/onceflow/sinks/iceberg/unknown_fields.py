"""Separates the fields that have no column from a yielded value, at any depth.

A value of the wrong shape passes unchanged, so that the validation reports it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple, cast

from pyiceberg.types import IcebergType, ListType, MapType, StructType

from onceflow.columns.lazy_pyarrow import ArrowField, ArrowTable, is_columnar, pa
from onceflow.errors import SerializationError
from onceflow.sinks.iceberg.column_types import find_declared_types, is_list_value
from onceflow.sinks.iceberg.messages import to_row
from onceflow.sinks.row_conversion import is_row_collection

ROOT_ID: Final = -1
"""The field id that pyiceberg uses for the parent of top-level columns."""


class UnknownField(NamedTuple):
    """A field that has a value, but no column.

    Attributes:
        parent_id: The field id of its struct.
        sample: Its value, or its field in an Arrow schema.
        declared: Its type, if a model declares one.
    """

    parent_id: int
    name: Any
    sample: Any
    declared: IcebergType | None = None


def _get_item_field(kind: object) -> Any:
    if isinstance(kind, ListType):
        return kind.element_field
    return kind.value_field if isinstance(kind, MapType) else None


def _contains_struct(kind: object) -> bool:
    item = _get_item_field(kind)
    return isinstance(kind, StructType) if item is None else _contains_struct(item.field_type)


class FieldFilter:
    """Filters the values of a struct, or of a list or map that contains structs."""

    def __init__(self, kind: Any, field_id: int = ROOT_ID) -> None:
        item = _get_item_field(kind)
        fields: list[Any] = [*kind.fields] if item is None else []
        self._id, self._is_map = field_id, isinstance(kind, MapType)
        self._items = None if item is None else FieldFilter(item.field_type, item.field_id)
        self._names = {each.name for each in fields}
        self._nested = {
            each.name: FieldFilter(each.field_type, each.field_id)
            for each in fields
            if _contains_struct(each.field_type)
        }

    def split(self, value: Any) -> tuple[Any, list[UnknownField]]:
        """Return a yielded value without its unknown fields, and these fields."""
        unknown: list[UnknownField] = []
        if not is_row_collection(value):
            return self._filter(value, None, unknown), unknown
        if is_columnar(value):
            return self._filter_table(value, unknown), unknown if len(value) else []
        return [self._filter(each, None, unknown) for each in value], unknown

    def _filter(self, value: Any, declared: object, unknown: list[UnknownField]) -> Any:
        if self._items is None:
            return None if value is None else self._filter_row(value, declared, unknown)
        keep, item = self._items._filter, _get_item_field(declared)  # noqa: SLF001
        declared = None if item is None else item.field_type
        if not self._is_map:
            return [keep(e, declared, unknown) for e in value] if is_list_value(value) else value
        match [*cast("Any", value).items()] if isinstance(value, Mapping) else value:
            case [*pairs] if all(is_list_value(e) and len(e) == 2 for e in pairs):  # noqa: PLR2004
                return [(key, keep(each, declared, unknown)) for key, each in pairs]
            case _:
                return cast("Any", value)

    def _filter_row(self, value: Any, declared: object, unknown: list[UnknownField]) -> Any:
        types: Mapping[str, IcebergType] = {}
        if value.__class__ is not dict:
            try:
                value, types = to_row(value), find_declared_types(value.__class__)
            except SerializationError:
                return value
        elif declared is not None and isinstance(declared, StructType):  # a nested pydantic model
            types = {each.name: each.field_type for each in declared.fields}
        if not self._nested and self._names.issuperset(value):
            return value
        row: dict[str, Any] = {}
        for name, each in value.items():
            if name in self._nested:
                row[name] = self._nested[name]._filter(each, types.get(name), unknown)  # noqa: SLF001
            elif name in self._names:
                row[name] = each
            elif each is not None:
                unknown.append(UnknownField(self._id, name, each, types.get(name)))
        return row

    def _filter_table(self, table: ArrowTable, unknown: list[UnknownField]) -> ArrowTable:
        used = [
            field
            for field, column in zip(table.schema, table.columns, strict=True)
            if field.name in self._names or column.null_count < len(column)
        ]
        kept = self._filter_field(pa.field("", pa.struct(used)), unknown).type
        table = table.select([n for n, e in enumerate(table.schema.names) if e in self._names])
        for index, field in enumerate(kept):
            if field.type != table.schema[index].type:
                try:
                    table = table.set_column(index, field, table.column(index).cast(field.type))
                except pa.ArrowException as error:
                    raise SerializationError(
                        f"column {field.name!r} cannot be converted: {error}"
                    ) from error
        return table

    def _filter_field(self, field: ArrowField, unknown: list[UnknownField]) -> ArrowField:
        kind, keep = field.type, FieldFilter._filter_field
        if self._items is None and pa.types.is_struct(kind):
            unknown += [
                UnknownField(self._id, e.name, e) for e in kind if e.name not in self._names
            ]
            known, nested = [each for each in kind if each.name in self._names], self._nested
            kind = pa.struct(
                [keep(nested[e.name], e, unknown) if e.name in nested else e for e in known]
            )
        elif self._items is not None and self._is_map and pa.types.is_map(kind):
            kind = pa.map_(kind.key_field, keep(self._items, kind.item_field, unknown))
        elif self._items is not None and not self._is_map and hasattr(kind, "value_field"):
            item = keep(self._items, kind.value_field, unknown)
            kind = kind if item == kind.value_field else pa.large_list(item)
        return field.with_type(kind)
