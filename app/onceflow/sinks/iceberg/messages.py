"""The outbox messages of the Iceberg sink.

A message is the msgpack array ``[1, schema id, rows]``. The rows are a list of maps from column
names to values, or the bytes of an Arrow IPC stream. They fit the table's schema with that id.
A message with the rows of several yields has ``true`` as a fourth element.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from typing import Annotated, Any, Final, Literal, cast

import msgspec

from onceflow.columns.exact_tables import SchemaFitter
from onceflow.columns.lazy_pyarrow import ArrowTable, is_columnar, pa
from onceflow.errors import LaterVersion, SerializationError
from onceflow.limits import OUTBOX_MESSAGE_BYTES_MAX
from onceflow.serialization.libraries.registry import get_codec_adapter
from onceflow.serialization.models.plain_data_conversion import may_contain_custom_objects
from onceflow.sinks.participant import EncodedRows
from onceflow.sinks.row_conversion import (
    Delete,
    ModelRow,
    Row,
    is_row_collection,
    omit_optional_fields,
    to_rows_or_deletions,
)

_VERSION: Final = 1


class _Header(msgspec.Struct, array_like=True):
    version: Annotated[int, msgspec.Meta(ge=1)]


class _Message(_Header, array_like=True):
    schema_id: int
    rows: list[dict[str, Any]] | bytes
    is_merged: bool = False


_decode_header: Final = msgspec.msgpack.Decoder(_Header).decode
_decode: Final = msgspec.msgpack.Decoder(_Message).decode
_split_rows: Final = msgspec.msgpack.Decoder(tuple[Literal[1], int, list[msgspec.Raw]]).decode


def to_row(value: object) -> Row:
    """Return the fields of a dict or a model, or raise `SerializationError`."""
    adapter = get_codec_adapter(value.__class__)
    if adapter.has_own_serializer and isinstance(dumped := adapter.to_columns(value), dict):
        # SQL sinks get nested pydantic models as JSON, which has no bytes, NaN or integer keys.
        fields = cast("dict[str, Any]", dumped)
        if may_contain_custom_objects(fields):  # such as URLs
            as_json = cast("Row", to_rows_or_deletions(value)[0])
            fields |= {n: as_json[n] for n, e in fields.items() if may_contain_custom_objects(e)}
        return ModelRow(fields, [*adapter.computed_field_names, *adapter.get_extra_fields(value)])
    [row] = to_rows_or_deletions([value])
    if isinstance(row, Delete):
        raise SerializationError("the sink is append-only and does not support Delete")
    return row


def read_row(value: object, columns: Mapping[str, Any]) -> Row:
    """Return the fields of a row or of a struct's value, or raise `TypeError`."""
    try:
        row = value if isinstance(value, ModelRow) else to_row(value)
    except SerializationError:
        raise TypeError("expected a dict or a model") from None
    return omit_optional_fields(row, columns)


def encode_messages(value: Any, schema_id: int, fitter: SchemaFitter) -> EncodedRows:
    """Validate and encode a value that an agent has yielded."""
    rows: Any
    if value.__class__ is dict:
        rows = [fitter.fit_row(value)]
    elif is_columnar(value):
        rows = fitter.fit_table(value).select(value.schema.names)
    else:
        items: Any = value if is_row_collection(value) else [value]
        rows = [fitter.fit_row(e if e.__class__ is dict else to_row(e)) for e in items]
    messages = _split_into_messages(schema_id, rows) if rows else []
    return EncodedRows(len(rows), sum(map(len, messages)), messages)


def pack_message(schema_id: int, rows: Any) -> bytes:
    """Return one message for a list of valid rows, or for an Arrow table."""
    payload = rows if rows.__class__ is list else _pack_table(rows)
    return msgspec.msgpack.encode((_VERSION, schema_id, payload))


def _split_into_messages(schema_id: int, rows: Any) -> list[bytes]:
    message = pack_message(schema_id, rows)
    if len(message) <= OUTBOX_MESSAGE_BYTES_MAX or len(rows) == 1:
        return [message]
    step = -(-len(rows) // (len(message) // OUTBOX_MESSAGE_BYTES_MAX + 1))
    parts = [rows[start : start + step] for start in range(0, len(rows), step)]
    return [each for part in parts for each in _split_into_messages(schema_id, part)]


def _pack_table(table: ArrowTable) -> memoryview:
    stream = pa.BufferOutputStream()
    with pa.ipc.new_stream(stream, table.schema) as writer:
        writer.write_table(table)
    return memoryview(stream.getvalue())


def decode_message(message: bytes) -> tuple[int, Any]:
    """Return a message's schema id, and its rows as a list of dicts or as an Arrow table."""
    try:
        if (version := _decode_header(message).version) > _VERSION:
            raise LaterVersion(
                f"An outbox message of an Iceberg sink has the unknown format version {version}. "
                "It stays in Kafka. Run the version of onceflow that wrote it, or a later one."
            )
        found = _decode(message)
        if not isinstance(found.rows, bytes):
            return found.schema_id, found.rows
        table = pa.ipc.open_stream(found.rows).read_all()
        table.validate(full=True)
        str(table.schema)  # It raises for a name that is not UTF-8.
    except (msgspec.DecodeError, pa.ArrowException, ValueError, OSError, RecursionError) as error:
        raise SerializationError(f"not a valid outbox message: {error}") from error
    return found.schema_id, table


def merge_messages(messages: Sequence[bytes]) -> Iterator[bytes]:
    """Join adjacent lists of rows that have the same schema, without decoding the rows."""
    for schema_id, group in groupby(map(_split_message, messages), itemgetter(0)):
        lists = [each for _, each in group]
        parts = [part for each in lists for part in each]
        if schema_id is None:
            yield from parts
        elif len(lists) == 1:
            yield pack_message(schema_id, parts)
        else:
            yield msgspec.msgpack.encode((_VERSION, schema_id, parts, True))


def may_be_merged(message: bytes) -> bool:
    try:
        found = _decode(message)
    except msgspec.DecodeError, ValueError, RecursionError:
        return False
    return found.version == _VERSION and found.is_merged


def _split_message(message: bytes) -> tuple[int | None, list[Any]]:
    """Return the schema id and the packed rows, or None and a message that cannot be merged."""
    try:
        return _split_rows(message)[1:]
    except msgspec.DecodeError:
        return None, [message]
