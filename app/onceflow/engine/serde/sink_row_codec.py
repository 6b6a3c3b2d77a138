"""Serializes the rows for a sink, such as a database, as Kafka records.

Window and timer callbacks can yield rows for sinks. A dead letter holds such a row, and so does a
record of the table's rows topic. `SinkRowCodec` restores the rows exactly, including times,
decimals and deletions. A row without hints is read as plain JSON.

In tests and `onceflow try`, rows are output as records instead of being written to sinks; see
`DisplayRowCodec`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any, NamedTuple, cast

from faust.serializers.codecs import Codec

from onceflow.errors import SerializationError
from onceflow.serialization.builtin_scalar_conversion import array_to_list
from onceflow.serialization.json_parsing import bytes_to_json_value, read_json
from onceflow.serialization.libraries.external_form import SerializedFieldSet
from onceflow.serialization.models.plain_data_conversion import (
    PlainDataConverter,
    may_contain_custom_objects,
)
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    encode_typed_value,
)
from onceflow.serialization.topics.json_codec import write_json
from onceflow.sinks.kafka.messages import KafkaRecord
from onceflow.sinks.row_conversion import (
    Delete,
    ModelRow,
    is_row_collection,
    show_sql_only_values,
    to_rows_or_deletions,
)

_AS_IN_SINKS = PlainDataConverter(SerializedFieldSet.ALL)

_DELETE = "delete"
"""The first item of an encoded row deletion, as in ``["delete", key]``.

A deletion cannot be mistaken for a row, because rows are never encoded as lists.
"""

_KAFKA_RECORD = "record"
"""The first item of an encoded `KafkaRecord`. The second is a dict of its fields."""

OPTIONAL_FIELDS_HEADER = "onceflow-optional-fields"
"""Lists the optional fields of a `ModelRow`, as a JSON array."""


class EncodedCallbackRow(NamedTuple):
    """The value and headers of the record for one row or deletion."""

    value: bytes
    headers: list[tuple[str, Any]]

    @classmethod
    def from_row(cls, row: object) -> EncodedCallbackRow:
        encoded = cls(_CODEC.dumps(row), [])
        if isinstance(row, ModelRow):
            encoded.headers.append((OPTIONAL_FIELDS_HEADER, write_json(sorted(row.optional))))
        return encoded

    def decode(self) -> Any:
        return restore_row(_CODEC.loads(self.value), dict(self.headers))


def restore_row(row: Any, headers: Mapping[str, bytes]) -> Any:
    optional = headers.get(OPTIONAL_FIELDS_HEADER)
    return row if optional is None else ModelRow(row, read_json(optional))


def split_yielded_rows(value: Any) -> Sequence[Any]:
    """Split a value that was yielded to a sink into single rows and deletions.

    If the value is invalid, no error is raised here. The result is then ``[value]``, so that
    the sink rejects the value later.
    """
    items = cast("Sequence[Any]", value if value.__class__ in {list, tuple} else [value])
    if any(isinstance(each, KafkaRecord) for each in items):
        return items
    try:
        return to_rows_or_deletions(value)
    except SerializationError:
        return [value]


def _tag_non_row(item: Any) -> Any:
    if isinstance(item, KafkaRecord):
        return [_KAFKA_RECORD, {each.name: getattr(item, each.name) for each in fields(item)}]
    return [_DELETE, item.key] if isinstance(item, Delete) else item


def _convert_column_value(value: Any) -> Any:
    """Convert objects such as dataclasses and arrays in a column's value to plain dicts and lists.

    The sinks convert such objects in the same way.
    """
    value = array_to_list(value)
    is_nested = isinstance(value, dict | list | tuple) or has_fields(value.__class__)
    return _AS_IN_SINKS(value) if is_nested and may_contain_custom_objects(value) else value


class SinkRowCodec(Codec):
    """Serializes a sink row or a row deletion so that its Python types are preserved."""

    def _dumps(self, s: Any) -> bytes:
        if isinstance(s, Mapping):
            s = {
                name: _convert_column_value(each)
                for name, each in cast("Mapping[Any, Any]", s).items()
            }
        return encode_typed_value(_tag_non_row(s))[0]

    def _loads(self, s: bytes) -> Any:
        found = decode_typed_value(s)
        if isinstance(found, list) and cast("list[Any]", found)[:1] == [_DELETE]:
            return Delete(found[1])
        if isinstance(found, list) and cast("list[Any]", found)[:1] == [_KAFKA_RECORD]:
            return KafkaRecord(**cast("Any", found[1]))
        return found


_CODEC = SinkRowCodec()


class DisplayRowCodec(Codec):
    """Serializes sink rows as readable JSON, for tests and `onceflow try`.

    A single row stays a single JSON value. A collection of rows becomes a JSON list.
    """

    def _dumps(self, s: Any) -> bytes:
        items = split_yielded_rows(s)
        rows = [format_nested_bytes(_tag_non_row(each)) for each in items]
        return write_json(rows if is_row_collection(s) else rows[0])

    def _loads(self, s: bytes) -> Any:
        return decode_typed_value(s)


def format_nested_bytes(value: Any) -> Any:
    """Replace all bytes inside a value with a readable JSON form, and arrays with lists."""
    value = array_to_list(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes_to_json_value(bytes(value))
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value).items()
        return {name: format_nested_bytes(each) for name, each in members}
    if isinstance(value, list | tuple):
        return [format_nested_bytes(each) for each in cast("list[Any]", value)]
    return show_sql_only_values(value)
