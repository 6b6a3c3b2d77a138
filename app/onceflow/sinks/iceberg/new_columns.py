"""Adds optional columns for the unknown fields of yielded rows.

A row enters the outbox only once the table has its columns, so the outbox never blocks on them:

1. `ColumnAdder.prepare` plans a schema in which the whole value is valid, and its record waits.
2. `ColumnAdder.commit_plan` commits it, on the condition that the schema is still the one from
   which it was planned. A late or repeated request therefore changes nothing twice.
3. The value is prepared again for the schema that has won. If another worker has chosen another
   type, the value is rejected like any that does not fit.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from pyiceberg import schema as iceberg_schema
from pyiceberg.schema import Schema, index_by_id
from pyiceberg.table import Table, TableProperties
from pyiceberg.table import update as iceberg_update
from pyiceberg.table.name_mapping import update_mapping
from pyiceberg.table.update import schema as iceberg_schema_update
from pyiceberg.types import IcebergType, NestedField, StructType

from onceflow.columns.exact_tables import SchemaFitter
from onceflow.columns.lazy_pyarrow import pa
from onceflow.environment import env
from onceflow.errors import SerializationError
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.public_names import get_public_name
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.sinks.iceberg.column_types import build_optional_field, convert_arrow_type, infer_type
from onceflow.sinks.iceberg.commits import send_commit
from onceflow.sinks.iceberg.messages import encode_messages
from onceflow.sinks.iceberg.unknown_fields import ROOT_ID, FieldFilter, UnknownField
from onceflow.sinks.sql_table import RefreshNeededError

log = EventLogger(__name__)

# Type checkers do not see the constructors of pydantic models with aliases.
_schemas: Any = iceberg_schema
_updates: Any = iceberg_update
_schema_updates: Any = iceberg_schema_update

_NAME_CHARS_MAX: Final = 255
_METADATA_COLUMNS: Final = frozenset(
    {"_file", "_pos", "_deleted", "_spec_id", "_partition", "_row_id"}
    | {"_last_updated_sequence_number", "_change_type", "_change_ordinal", "_commit_snapshot_id"}
)
_INVALID_REQUESTS: Final = frozenset(
    {"BadRequestError", "InvalidInputException", "ValidationException", "InvalidObjectException"}
)
"""The errors with which REST, Glue and Hive catalogs reject the content of a request."""

_REFUSAL_S: Final = 300.0
"""How long columns that the catalog has rejected are not requested again."""


def _iter_structs(schema: Schema) -> Iterator[tuple[int, Sequence[NestedField]]]:
    yield ROOT_ID, schema.fields
    for number, each in index_by_id(schema).items():
        if isinstance(each.field_type, StructType):
            yield number, each.field_type.fields


def check_column_names(schema: Schema, first_id: int = 0) -> None:
    """Raise `ValueError` if readers would fail on the name of a column with a new field id."""
    for parent_id, fields in _iter_structs(schema):
        for new in (each for each in fields if each.field_id >= first_id):
            name = new.name
            if not (name.strip() and name.isprintable() and len(name) <= _NAME_CHARS_MAX):
                raise ValueError(f"a name must have 1 to {_NAME_CHARS_MAX} printable characters")
            if parent_id == ROOT_ID and name.lower() in _METADATA_COLUMNS:
                raise ValueError(f"Iceberg reserves the name {name!r}")
            for other in fields:
                if other is not new and (_hides(new, other) or _hides(other, new)):
                    raise ValueError(f"query engines would confuse {name!r} with {other.name!r}")


def _hides(field: NestedField, other: NestedField) -> bool:
    ours, theirs = field.name.casefold(), other.name.casefold()
    return ours == theirs or (theirs.startswith(f"{ours}.") and not field.field_type.is_primitive)


def read_schema_version(table: Table) -> tuple[int, int, int]:
    """Return what a plan depends on. A schema id returns when an added column is dropped."""
    metadata = table.metadata
    return metadata.current_schema_id, metadata.last_column_id, metadata.default_spec_id


class _Plan(NamedTuple):
    schema: Schema
    added: dict[int, list[NestedField]]
    description: str


class ColumnAdder:
    """Extends one version of a schema. `commit_plan` runs on another thread than `prepare`."""

    def __init__(
        self, table: Table, max_columns: int, create_fitter: Callable[[Schema], SchemaFitter]
    ) -> None:
        self._version, self._schema = read_schema_version(table), table.schema()
        self._first_id = table.metadata.last_column_id + 1
        self._max_columns, self._create_fitter = max_columns, create_fitter
        self._filter = FieldFilter(self._schema.as_struct())
        self._partition_names = {
            each.name.casefold() for spec in table.specs().values() for each in spec.fields
        }
        self._former_names = {
            (parent_id, each.name.casefold())
            for schema in table.metadata.schemas
            for parent_id, fields in _iter_structs(schema)
            for each in fields
        }
        self._refusals: dict[str, tuple[float, str]] = {}
        self.plan: _Plan | None = None
        """The latest plan. The records of earlier ones plan again after its commit."""

    def prepare(self, value: object) -> object:
        """Return a value without those unknown fields that are null or empty.

        Raises:
            RefreshNeededError: The value has other unknown fields, and `plan` has their columns.
            SerializationError: The columns cannot be added, or the value is invalid even with them.
        """
        known, unknown = self._filter.split(value)
        if not unknown or (plan := self._plan_columns(unknown)) is None:
            return known
        extended, _ = FieldFilter(plan.schema.as_struct()).split(value)
        encode_messages(extended, 0, self._create_fitter(plan.schema))  # It may raise.
        until_s, error = self._refusals.get(plan.description, (0.0, ""))
        if error and env.monotonic() < until_s:
            raise SerializationError(
                f"the catalog rejects the new columns {plan.description} with {error}"
            )
        self.plan = plan
        raise RefreshNeededError(f"the columns {plan.description} are being added")

    def _plan_columns(self, unknown: Sequence[UnknownField]) -> _Plan | None:
        samples: dict[tuple[int, Any], list[UnknownField]] = {}
        for each in unknown:
            samples.setdefault((each.parent_id, to_builtin_scalar(each.name)), []).append(each)
        added: dict[int, list[NestedField]] = {}
        ids, described, path = itertools.count(self._first_id), list[str](), ""
        counts = itertools.count(1)

        def count_field() -> None:  # A huge value must not block the event loop.
            self._check_count(next(counts))

        try:
            for (parent_id, name), found in samples.items():
                parent = self._schema.find_column_name(parent_id)
                path = f"{parent}.{name}" if parent else str(name)
                if (kind := _choose_type(found, count_field)) is not None:
                    self._check_name(parent_id, name, path)
                    count_field()
                    struct = StructType(build_optional_field(name, kind))
                    [new] = _schemas.assign_fresh_schema_ids(struct, ids.__next__).fields
                    added.setdefault(parent_id, []).append(new)
                    described.append(f"{path} {new.field_type}")
        except ValueError as error:
            raise SerializationError(
                f"the column {path[:_NAME_CHARS_MAX]!r} cannot be added: {error}"
            ) from None
        return _Plan(self._extend(added), added, ", ".join(described)) if added else None

    def _extend(self, added: dict[int, list[NestedField]]) -> Schema:
        changes = _schema_updates._ApplyChanges(added, {}, set(), {})  # noqa: SLF001
        try:
            schema = Schema(*_schemas.visit(self._schema, changes).fields)
            self._check_count(sum(len(fields) for _, fields in _iter_structs(schema)))
            check_column_names(schema, self._first_id)
        except ValueError as error:
            names = ", ".join(repr(each.name) for fields in added.values() for each in fields)
            raise SerializationError(
                f"columns for {names[:_NAME_CHARS_MAX]} cannot be added: {error}"
            ) from None
        return schema

    def _check_count(self, count: int) -> None:
        if count > self._max_columns:
            raise ValueError(f"the table would exceed max_columns={self._max_columns}")

    def _check_name(self, parent_id: int, name: object, path: str) -> None:
        if not isinstance(name, str):
            raise ValueError("its name is not a string")  # noqa: TRY004 - like any other problem
        if (parent_id, name.casefold()) in self._former_names:
            for each in dict(_iter_structs(self._schema))[parent_id]:
                if each.name.casefold() == name.casefold():
                    raise ValueError(f"its name differs from {each.name!r} only by case")
            raise ValueError(
                "it was dropped or renamed. Omit the field, or add the column yourself"
            )
        if path.casefold() in self._partition_names:
            raise ValueError("a partition field has that name")

    def commit_plan(self, table: Table) -> None:
        """Send the plan to the catalog once, unless it is outdated."""
        plan, metadata = self.plan, table.metadata
        if plan is None or read_schema_version(table) != self._version:
            return
        conditions = (
            _updates.AssertCurrentSchemaId(current_schema_id=metadata.current_schema_id),
            _updates.AssertLastAssignedFieldId(last_assigned_field_id=metadata.last_column_id),
            _updates.AssertDefaultSpecId(default_spec_id=metadata.default_spec_id),
        )
        self.plan = None  # A record that still waits plans again.
        try:
            if send_commit(table, conditions, _list_updates(table, plan)) is None:
                return
        except Exception as error:
            if get_public_name(type(error)) not in _INVALID_REQUESTS:
                raise
            now_s = env.monotonic()
            recent = {name: each for name, each in self._refusals.items() if each[0] > now_s}
            self._refusals = recent | {
                plan.description: (now_s + _REFUSAL_S, get_public_name(type(error)))
            }
            return
        log.info(
            LogEvent.ICEBERG_COLUMNS_ADDED, table=".".join(table.name()), columns=plan.description
        )


def _choose_type(
    found: Sequence[UnknownField], count_field: Callable[[], None]
) -> IcebergType | None:
    first = found[0]
    if isinstance(first.sample, pa.Field):
        return convert_arrow_type(first.sample.type, is_declared=False)
    if first.declared is not None:
        return first.declared
    return infer_type([each.sample for each in found], count_field)


def _list_updates(table: Table, plan: _Plan) -> list[Any]:
    schema = Schema(
        *plan.schema.fields,
        schema_id=max(table.schemas()) + 1,
        identifier_field_ids=table.schema().identifier_field_ids,
    )
    updates = [
        _updates.AddSchemaUpdate(schema=schema),
        _updates.SetCurrentSchemaUpdate(schema_id=-1),
    ]
    if mapping := table.name_mapping():
        text = update_mapping(mapping, {}, plan.added).model_dump_json()
        changed = {TableProperties.DEFAULT_NAME_MAPPING: text}
        updates.append(_updates.SetPropertiesUpdate(updates=changed))
    return updates
