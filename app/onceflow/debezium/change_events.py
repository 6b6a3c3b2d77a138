"""Decodes a Debezium change event, and rejects events that do not determine their row.

The record's bytes are decoded here, because only they identify the schema. So the result does not
depend on the topic's declared types, nor on what the agent has done to the event's value.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from typing import Any, Final, Literal, NamedTuple, cast, get_args

import msgspec

from onceflow.debezium.connect_types import (
    ConnectSchema,
    Converter,
    InexactTimeError,
    TimeForm,
    ValueForms,
    create_converter,
    has_times,
    translate_avro_schema,
)
from onceflow.debezium.overflowed_times import OverflowedTimeError
from onceflow.debezium.toast import is_null_when_unchanged, list_placeholders
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.execution.record_event import RecordEvent
from onceflow.errors import ChangeEventError
from onceflow.limits import ROW_SHAPES_MAX
from onceflow.public_names import repr_error
from onceflow.schemas.reader_schemas import ParsedAvroSchema
from onceflow.schemas.registered_schema import get_schema_prefix
from onceflow.schemas.schema_cache import SCHEMA_READ_ERRORS
from onceflow.sinks.row_conversion import (
    Delete,
    Unchanged,
)

type Operation = Literal["snapshot", "insert", "update", "delete", "truncate"]
type _WrittenSchema = ParsedAvroSchema | bytes | None

_OPERATIONS: Final[Mapping[str, Operation]] = {
    "r": "snapshot",
    "c": "insert",
    "u": "update",
    "d": "delete",
    "t": "truncate",
}
_TIME_FORMS: Final = get_args(TimeForm.__value__)
_OLD_KEY_HEADER: Final = "__debezium.oldkey"
_SEND_WHOLE_ROWS: Final = (
    "Run ALTER TABLE ... REPLICA IDENTITY FULL in the source database. Then make the agent skip "
    "this record by its partition and offset ('onceflow docs error-handling#skip-one-record'), and "
    "update its row or take a snapshot, so that Debezium sends the whole row."
)
_TRUNCATED: Final = (
    "the source table was truncated. Debezium reports this in one partition, so it cannot be "
    "applied in order with the changes in the others. Empty the copy and rebuild it from a new "
    "snapshot, or pass allow_truncate=True and handle the operation 'truncate' in the agent."
)
_MONGODB: Final = (
    "the record is from Debezium's MongoDB connector, which sends a document as JSON text. "
    "read_change() supports only the rows of relational databases. Parse the event's field "
    "'after' in the agent, for example with bson.json_util.loads()."
)


@dataclass(frozen=True, slots=True)
class Change:
    """A change to one row of a database table. `read_change` returns it.

    Attributes:
        key: The primary key, by column name. It is empty if the table has none, and for a truncate.
        operation: `"snapshot"`, `"insert"`, `"update"`, `"delete"` or `"truncate"`.
        row: The row after the change, without the `unchanged` columns. None for a delete or a
            truncate.
        unchanged: The columns whose large values an update has kept, and Debezium has not sent.
        source: Debezium's metadata, such as `table`, `ts_ms` and `lsn`. Empty for a tombstone.
        is_tombstone: Whether this is the record without a value that repeats a delete.
    """

    key: dict[str, Any]
    operation: Operation
    row: dict[str, Any] | None
    unchanged: tuple[str, ...]
    source: dict[str, Any]
    is_tombstone: bool = False

    def to_upsert(self) -> dict[str, Any] | Delete:
        """Return the value to yield to a sink with `key`: the row, or a `Delete` of the key.

        The `unchanged` columns hold a marker. The sink keeps their stored values, and rejects the
        row if it has none with this key.

        Raises:
            ChangeEventError: the change is a truncate, or has no key.
        """
        if self.operation == "truncate":
            raise ChangeEventError(_TRUNCATED)
        if not self.key:
            raise ChangeEventError(
                "the change event has no key, so it identifies no row. Give the source table a "
                "primary key, or set the connector's message.key.columns."
            )
        if self.row is None:
            return Delete(self.key)
        return self.row | dict.fromkeys(self.unchanged, Unchanged())

    def complete_row(self, previous: Mapping[str, Any] | None) -> dict[str, Any]:
        """Return the whole row after the change, including the `unchanged` columns.

        Args:
            previous: The whole row before the change, or None if it is unknown.

        Raises:
            ChangeEventError: `previous` lacks an unchanged column, or the change has no row.
        """
        if self.row is None:
            raise ChangeEventError(f"a {self.operation} has no row. Check change.row for None.")
        known = previous or {}
        if missing := [name for name in self.unchanged if name not in known]:
            raise ChangeEventError(
                f"an update omits the unchanged columns {missing}, and their earlier values are "
                f"unknown. Compaction or retention may have removed them. {_SEND_WHOLE_ROWS}"
            )
        return self.row | {name: known[name] for name in self.unchanged}


@dataclass(frozen=True, slots=True)
class _InexactChange(Change):
    """A change with times that objects cannot hold, such as infinity. A copy must keep them.

    Attributes:
        cut_times: The value in `row` and the exact value of each such column.
    """

    cut_times: dict[str, tuple[Any, Any]] = field(kw_only=True)

    def to_upsert(self) -> dict[str, Any] | Delete:
        row = cast("dict[str, Any]", Change.to_upsert(self))
        # A column that the agent has replaced keeps its new value.
        return row | {
            name: exact for name, (cut, exact) in self.cut_times.items() if row.get(name) == cut
        }


def read_change(
    event: RecordEvent[Any],
    *,
    trust_defaults: bool = False,
    trust_nulls: Collection[str] = (),
    json_as_text: bool = False,
    times: Literal["objects", "text", "mixed"] | None = None,
    allow_truncate: bool = False,
    placeholder: str = "__debezium_unavailable_value",
) -> Change:
    """Return the key, the operation and the row of a Debezium change event, with Python values.

    Args:
        event: An event from `stream.events()`, in Avro or in JSON with schemas.
        trust_defaults: Accept a nullable column whose value equals its default. Kafka Connect's
            converters send the default for NULL too, unless they are configured not to.
        trust_nulls: The columns in which null always means NULL. For some types, such as
            `float8[]`, Debezium also sends null for a large value that an update has kept.
        json_as_text: Return JSON columns as `str`, for text columns. By default, they are a
            `dict` or `list`, or a `JsonText` if neither can hold the document.
        times: The type of dates and times. With `"objects"`, they are always a `date`, `time` or
            `datetime`, cut off after the microseconds. With `"text"`, they are always an exact
            `str`. With `"mixed"`, only the values that an object cannot hold are a `str`. By
            default, they are objects, but `Change.to_upsert` gives the sink those of `"mixed"`.
        allow_truncate: Return a truncate, instead of raising an error.
        placeholder: The connector's `unavailable.value.placeholder`.

    Raises:
        ChangeEventError: the record is not a change event, or does not determine the row.
    """
    _check_arguments(event, trust_nulls, times)
    try:
        schema, envelope = _decode(event, "value")
        forms = ValueForms(json_as_text, times or "objects", connector=_get_connector(envelope))
        columns = _list_columns(schema, "value", placeholder, forms)
        key_schema, sent_key = _decode(event, "key")
        key_columns = _list_columns(key_schema, "key", placeholder, forms)
        key = {each.name: each.read(sent_key) for each in key_columns}
        if envelope is None:
            return Change(key, "delete", None, (), {}, is_tombstone=True)
        operation, source = _OPERATIONS[envelope["op"]], envelope["source"]
        if operation == "truncate" and not allow_truncate:
            raise ChangeEventError(_TRUNCATED)
        if operation in {"delete", "truncate"}:
            return Change(key, operation, None, (), source)
        after = envelope["after"]
        unchanged = _find_unchanged_columns(columns, after, operation)
        row = {each.name: each.read(after) for each in columns if each.name not in unchanged}
        if not trust_defaults:
            _reject_ambiguous_defaults(columns, row)
        # A key's schema has no source types, and a tombstone must find the row by its key.
        row |= {e: key[e] for e in key if isinstance(row.get(e), Decimal) and type(key[e]) is str}
        is_update = operation == "update" or _OLD_KEY_HEADER in (event.headers or ())
        if is_update and envelope["before"] is None and forms.connector == "postgresql":
            _reject_ambiguous_nulls(columns, after, trust_nulls)
        change = Change(key, operation, row, unchanged, source)
        return change if times else _attach_exact_times(change, row, columns, after)
    except SCHEMA_READ_ERRORS as error:
        raise ChangeEventError(
            f"the record is not a valid change event: {repr_error(error)}"
        ) from error


def _get_connector(envelope: Any) -> str | None:
    match envelope:
        case {"source": {"connector": str(name)}}:
            return name
        case _:
            return None


def _attach_exact_times(
    change: Change, row: dict[str, Any], columns: list[_Column], after: Mapping[str, Any]
) -> Change:
    cut = {
        each.name: (row[each.name], exact)
        for each in columns
        if each.convert_exactly and each.name in row
        if (exact := each.convert_exactly(after[each.name])) != row[each.name]
    }
    if not cut:
        return change
    return _InexactChange(
        change.key, change.operation, row, change.unchanged, change.source, cut_times=cut
    )


def _check_arguments(event: object, trust_nulls: object, times: str | None) -> None:
    if not hasattr(event, "message"):
        raise TypeError(
            f"read_change() takes an event, not a {type(event).__name__}. Write "
            "'async for event in stream.events()'."
        )
    if isinstance(trust_nulls, str | bool):
        raise TypeError("trust_nulls takes a list of column names.")
    if times is not None and times not in _TIME_FORMS:
        raise ValueError(f"times must be one of {_TIME_FORMS}; got {times!r}.")


class _Column(NamedTuple):
    name: str
    convert: Converter
    placeholders: list[object]
    is_null_when_unchanged: bool
    null_substitute: object
    """The column's default if the column is nullable, and otherwise None."""
    convert_exactly: Converter | None
    """For a column with times, the converter that changes none of them."""

    def read(self, row: Mapping[str, Any]) -> Any:
        try:
            return self.convert(row[self.name])
        except InexactTimeError as error:
            raise ChangeEventError(
                f'in column {self.name!r}, {error}. Pass times="text" to read_change().'
            ) from error
        except OverflowedTimeError as error:
            raise ChangeEventError(
                f"in column {self.name!r}, {error}. Set the connector's "
                "time.precision.mode=isostring, and take a new snapshot."
            ) from error
        except SCHEMA_READ_ERRORS as error:
            raise ChangeEventError(
                f"column {self.name!r} cannot be converted to a Python value: {repr_error(error)}. "
                "Correct the source row, or add the column to the connector's column.exclude.list."
            ) from error


class _JsonWithSchema(msgspec.Struct):
    schema: msgspec.Raw
    payload: Any


_parse_with_schema: Final = msgspec.json.Decoder(_JsonWithSchema, float_hook=Decimal).decode
_parse_schema: Final = msgspec.json.Decoder(float_hook=Decimal).decode


def _decode(event: RecordEvent[Any], part: str) -> tuple[_WrittenSchema, Any]:
    """Return the schema and the unconverted content of a record's "key" or "value"."""
    raw: bytes | None = getattr(event.message, part)
    if raw is None:
        return None, None
    if get_schema_prefix(raw) is not None:
        reader = get_context(event.app).schemas.fetched.get_reader(event.batch.run.topic, part)
        try:
            schema = reader.get_schema(raw)
        except ValueError:
            schema = None
        if schema is None or schema.avro is None:
            raise ChangeEventError(
                f"the record's {part} has a Schema Registry id, but no Avro schema was loaded for "
                f'it. Declare the topic with {part}_serializer="avro", and use the Avro converter.'
            )
        return schema.avro, schema.read(raw)
    try:
        found = _parse_with_schema(raw)
    except msgspec.DecodeError as error:
        raise ChangeEventError(
            f"the record's {part} is neither Avro nor JSON with a schema, so its dates and "
            "decimals cannot be told from numbers and strings. Use the Avro converter, or the JSON "
            f"converter with {part}.converter.schemas.enable=true, and take a new snapshot. Call "
            "read_change() before any group_by()."
        ) from error
    if found.payload is None:
        return None, None
    return bytes(found.schema), found.payload


@lru_cache(ROW_SHAPES_MAX)
def _list_columns(
    written: _WrittenSchema, part: str, placeholder: str, forms: ValueForms
) -> list[_Column]:
    if written is None:
        return []
    if written == b"null":
        raise ChangeEventError(
            f'the record\'s {part} has "schema": null, so its dates and decimals cannot be told '
            "from numbers and strings. It had no schema when it reached the JSON converter. Remove "
            "the transformation or the copying step that drops the schema, and take a new snapshot."
        )
    if isinstance(written, bytes):
        schema: ConnectSchema = _parse_schema(written)
    else:
        schema = translate_avro_schema(written.schema, written.named)
        if schema["name"] is None:
            raise ChangeEventError(
                f"the Avro schema of the record's {part} lacks Kafka Connect's type names. Set "
                f"{part}.converter.connect.meta.data=true, and take a new snapshot."
            )
    if part == "value":
        fields: dict[str, Any] = {each["field"]: each for each in schema.get("fields", ())}
        if fields.get("after", {}).get("name") == "io.debezium.data.Json":
            raise ChangeEventError(_MONGODB)
        schema = fields["after"] if fields.keys() >= {"op", "before", "after", "source"} else {}
    if "fields" not in schema:
        raise ChangeEventError(
            f"the record's {part} is not that of a change to a table's row. Read only the topics "
            "of tables, and remove transformations such as ExtractNewRecordState and ExtractField."
        )
    forms = forms._replace(is_key=part == "key")
    return [_describe_column(each, placeholder, forms) for each in schema["fields"]]


def _describe_column(schema: ConnectSchema, placeholder: str, forms: ValueForms) -> _Column:
    convert = create_converter(schema, forms)
    default = None
    with suppress(OverflowedTimeError):  # A row that has this value fails by itself.
        default = convert(schema.get("default")) if schema.get("optional") else None
    return _Column(
        schema["field"],
        convert,
        list_placeholders(schema, placeholder),
        is_null_when_unchanged(schema),
        default,
        create_converter(schema, forms._replace(times="mixed")) if has_times(schema) else None,
    )


def _find_unchanged_columns(
    columns: list[_Column], after: Mapping[str, Any], operation: Operation
) -> tuple[str, ...]:
    if operation == "snapshot":
        return ()
    names = [each.name for each in columns if after[each.name] in each.placeholders]
    if names and operation == "insert":
        raise ChangeEventError(
            f"a new row has Debezium's placeholder instead of data in the columns {names}. This "
            f"happens when the primary key of a row with large values changes. {_SEND_WHOLE_ROWS}"
        )
    return tuple(names)


def _reject_ambiguous_defaults(columns: list[_Column], row: Mapping[str, Any]) -> None:
    names = [
        each.name
        for each in columns
        if each.null_substitute is not None and row.get(each.name) == each.null_substitute
    ]
    if names:
        raise ChangeEventError(
            f"the nullable columns {names} have their defaults, which Kafka Connect also "
            "sends for NULL. Set value.converter.replace.null.with.default=false (JSON) or "
            "value.converter.ignore.default.for.nullables=true (Confluent's Avro converter), "
            "and take a new snapshot. Then, or if such columns are never NULL, pass "
            "trust_defaults=True to read_change()."
        )


def _reject_ambiguous_nulls(
    columns: list[_Column], after: Mapping[str, Any], trusted: Collection[str]
) -> None:
    names = [
        each.name
        for each in columns
        if each.is_null_when_unchanged and after[each.name] is None and each.name not in trusted
    ]
    if names:
        raise ChangeEventError(
            f"an update has null in the columns {names}. For their types, Debezium also sends null "
            f"for an unchanged large value. {_SEND_WHOLE_ROWS} If the table already has that "
            f"setting, or its rows stay below 2 kB, pass trust_nulls={[*trusted, *names]} to "
            "read_change(). For text[] and varchar[], the connector's setting "
            "datatype.propagate.source.type=.+[.]_.+ is enough."
        )
