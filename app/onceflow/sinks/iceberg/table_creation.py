"""Creates the table of an Iceberg sink in one request, so that it is never half configured."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from pyiceberg.catalog import Catalog
from pyiceberg.exceptions import NoSuchNamespaceError, NoSuchTableError
from pyiceberg.partitioning import PARTITION_FIELD_ID_START, PartitionField, PartitionSpec
from pyiceberg.schema import Schema, assign_fresh_schema_ids
from pyiceberg.transforms import parse_transform
from pyiceberg.types import FixedType, StructType

from onceflow.columns.lazy_pyarrow import pa
from onceflow.errors import ConfigError
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.iceberg.column_types import convert_annotation, convert_arrow_type
from onceflow.sinks.iceberg.new_columns import check_column_names
from onceflow.sinks.iceberg.table_options import TableOptions

log = EventLogger(__name__)

_DEFAULT_PROPERTIES: Final = {
    "format-version": "2",
    "history.expire.max-snapshot-age-ms": str(24 * 3600 * 1000),
    "write.metadata.delete-after-commit.enabled": "true",
    "write.metadata.previous-versions-max": "100",
}
_BY_TIME: Final = re.compile(r"(year|month|day|hour)s?\(\s*(.+?)\s*\)")
_BY_WIDTH: Final = re.compile(r"(bucket|truncate)\(\s*([1-9][0-9]{0,8})\s*,\s*(.+?)\s*\)")


class TableDefinition:
    """The arguments of a sink that describe its table. Invalid ones raise `ConfigError`."""

    def __init__(self, name: str, options: TableOptions) -> None:
        self._name = name
        self._properties = _DEFAULT_PROPERTIES | {
            key: str(each).lower() if isinstance(each, bool) else str(each)
            for key, each in options.properties.items()
        }
        advice = "Pass create_table a model class with supported types, or a pyarrow.Schema."
        try:
            self.schema = _build_schema(options.create_table)
            advice = "Write partition_by like ['country', 'day(at)', 'bucket(16, id)']."
            self._spec = _build_partition_spec(self.schema, options.partition_by)
            advice = "Remove format-version from table_properties."
            _check_format(self._properties)
        except (ValueError, TypeError, NameError) as error:
            raise ConfigError(
                f"Cannot create the Iceberg table {name}: {error}. No records were processed. "
                f"{advice}"
            ) from None

    def check_location(self, catalog: Catalog) -> None:
        """Raise `ValueError` if a SQL catalog has no place for the table. A server may pick one."""
        if type(catalog).__module__ != "pyiceberg.catalog.sql" or catalog.properties.get(
            "warehouse"
        ):
            return
        with suppress(NoSuchNamespaceError):
            if catalog.load_namespace_properties(Catalog.namespace_from(self._name)).get(
                "location"
            ):
                return
        raise ValueError("the catalog has no property 'warehouse', and the namespace no 'location'")

    def create(self, catalog: Catalog) -> None:
        """Create the table and its namespace, unless another worker does so first."""
        try:
            try:
                self._send(catalog)
            except NoSuchNamespaceError:
                _create_namespace(catalog, Catalog.namespace_from(self._name))
                self._send(catalog)
        except Exception:  # Catalogs report a lost race in many ways.
            with suppress(NoSuchTableError, NoSuchNamespaceError):
                catalog.load_table(self._name)
                return
            raise
        log.info(LogEvent.ICEBERG_TABLE_CREATED, table=self._name)

    def _send(self, catalog: Any) -> None:
        catalog.create_table(
            self._name, self.schema, partition_spec=self._spec, properties={**self._properties}
        )


def is_missing_table(error: BaseException) -> bool:
    return isinstance(error, NoSuchTableError | NoSuchNamespaceError)


def _check_format(properties: Mapping[str, str]) -> None:
    if properties["format-version"] != "2":
        raise ValueError("the sink supports only format version 2")


def _create_namespace(catalog: Catalog, name: tuple[str, ...]) -> None:
    try:
        catalog.create_namespace(name)
    except Exception:
        if not catalog.namespace_exists(name):
            raise


def _build_schema(columns: Any) -> Schema:
    if not isinstance(columns, Schema):
        if isinstance(columns, pa.Schema):
            struct = convert_arrow_type(pa.struct(columns), is_declared=True)
        else:
            struct = convert_annotation(columns, getattr(columns, "__name__", "create_table"))
        columns = Schema(*struct.fields) if isinstance(struct, StructType) else Schema()
    if not columns.fields:
        raise ValueError("it would have no columns")
    schema = assign_fresh_schema_ids(columns)
    schema.check_format_version_compatibility(2)
    check_column_names(schema)
    return schema


def _parse_partition_field(text: str) -> tuple[str, str, str]:
    """Return the source column, the transform and the name of a partition field."""
    if match := _BY_TIME.fullmatch(text):
        return match[2], match[1], f"{match[2]}_{match[1]}"
    if match := _BY_WIDTH.fullmatch(text):
        return match[3], f"{match[1]}[{match[2]}]", f"{match[3]}_{match[1].removesuffix('ate')}"
    return text, "identity", text


def _build_partition_spec(schema: Schema, partition_by: Sequence[str]) -> PartitionSpec:
    fields: dict[object, PartitionField] = {}
    for number, text in enumerate(partition_by, PARTITION_FIELD_ID_START):
        column, transform_name, name = _parse_partition_field(text)
        try:
            source = schema.find_field(column)
            schema.accessor_for_field(source.field_id)
        except ValueError:
            raise ValueError(f"it has no column {column!r} outside of lists and maps") from None
        transform, kind = parse_transform(transform_name), source.field_type
        if not transform.can_transform(kind) or (name == column and isinstance(kind, FixedType)):
            raise ValueError(f"the partition field {text!r} does not support the type {kind}")
        if name != column and name in schema.column_names:
            raise ValueError(f"the partition field {text!r} needs the name of the column {name!r}")
        key = source.field_id if _BY_TIME.fullmatch(text) else name
        if key in fields:
            raise ValueError(f"the partition field {text!r} is redundant")
        fields[key] = PartitionField(source.field_id, number, transform, name)
    return PartitionSpec(*fields.values())
