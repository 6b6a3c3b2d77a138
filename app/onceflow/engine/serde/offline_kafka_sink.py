"""Serializes the records of a Kafka sink for tools that must not contact its target.

These are `TopologyDriver`, and the commands ``try``, ``replay`` and ``simulate``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from faust.types import AppT

from onceflow.engine.serde.schema_codec import to_plain_data
from onceflow.engine.serde.sink_row_codec import format_nested_bytes
from onceflow.engine.serde.topic_codecs import build_topic_codecs
from onceflow.errors import SerializationError
from onceflow.serialization.topics.json_codec import write_json
from onceflow.sinks.kafka.messages import RecordEncoders, SerializedRecord, decode_message

if TYPE_CHECKING:
    from onceflow.sinks.kafka.sink import Kafka


class OfflineRecordSerializer:
    """Applies a sink's serializers and checks, without opening it or asking a Schema Registry."""

    def __init__(self, app: AppT, sink: Kafka) -> None:
        self._app = app
        self._sink = sink
        self._has_encoders = False

    def serialize(self, value: object) -> list[SerializedRecord]:
        """Return the records that the sink would write for a yielded value."""
        if not self._has_encoders:  # Only a started worker knows its stored facts.
            self._install_encoders()
        try:
            return [*map(decode_message, self._sink.encode(value).payload)]
        except SerializationError as error:
            error.is_lasting = True
            raise

    def _install_encoders(self) -> None:
        schema = cast("Any", self._app.conf).Schema(**self._sink.schema_options)
        codecs = build_topic_codecs(self._app, schema, self._sink.label)
        for serde in filter(None, codecs.schemas or ()):
            serde.write = _write_without_schema
        self._sink.encoders = RecordEncoders(codecs.encode_key, codecs.encode_value)
        self._has_encoders = True


def _write_without_schema(value: Any) -> bytes:
    """Return a Protobuf message in its binary form, and any other value as JSON."""
    if hasattr(value, "SerializeToString"):
        return value.SerializeToString()
    return write_json(format_nested_bytes(to_plain_data(value)))
