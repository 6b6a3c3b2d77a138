"""The fields of a `faust.Record` as columns.

Columns have the same values as single records. For classes with only plain types, they are read
directly from the JSON. If a class converts, validates or runs code of its own, it makes each
record.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, cast, get_type_hints

import faust
from faust.exceptions import ValueDecodeError

from onceflow.columns.arrow_schema import RecordFields
from onceflow.columns.arrow_schema import record_fields as described
from onceflow.columns.batch import RecordBatch
from onceflow.engine.execution.subscription import Subscription, explained
from onceflow.engine.serde.json_codec import is_json, is_plain


def columns_of(channel: Subscription, *columns: Any) -> RecordBatch:
    """Return records as columns that know how the topic's values are read."""
    batch = RecordBatch(*columns)
    batch.schema = partial(record_fields, channel)
    batch.read = mapping_reader(channel)
    return batch


def mapping_reader(channel: Subscription) -> Callable[[bytes], Any] | None:
    """Return a function that reads the topic's values into mappings; None for plain JSON."""
    schemas = channel.codecs.schemas
    return None if schemas is None or schemas.values is None else schemas.values.read_plain


def record_fields(channel: Subscription) -> RecordFields | None:
    """Return the fields of a topic's `faust.Record`; None for other value types."""
    record: Any = channel.schema.value_type
    if not isinstance(record, type) or not issubclass(record, faust.Record):
        return None
    hints = get_type_hints(record)
    options = cast("Any", record)._options  # noqa: SLF001 - Faust's description of the class
    decode = channel.codecs.decode_value

    def read(value: bytes | None) -> Any:
        if value is None:
            message = "the value is null (a tombstone)"
            raise ValueError(message)
        try:
            return decode(value)
        except ValueDecodeError as error:
            raise ValueError(str(explained(channel, value, error))) from error

    serializer = channel.schema.value_serializer or channel.app.serializers.value_serializer
    return described(
        {name: hints[name] for name in options.fields},
        {name: field.input_name for name, field in options.descriptors.items()},
        options.defaults,
        read,
        is_plain=(is_json(serializer) or mapping_reader(channel) is not None) and is_plain(record),
    )
