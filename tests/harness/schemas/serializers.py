"""onceflow's and Confluent's serializers for values with schemas, on an in-memory registry."""

from __future__ import annotations

from functools import cache
from itertools import count
from typing import Any

from confluent_kafka.schema_registry import Schema, SchemaReference
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

import onceflow
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.serde.schema_codec import TopicSchemaSerdes
from onceflow.schemas.reader_schemas import SchemaReader, SchemaSource
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.schemas.schema_cache import SchemaCache

SERIALIZERS = {"AVRO": "avro", "JSON": "json-schema", "PROTOBUF": "protobuf"}
LATEST = {"auto.register.schemas": False, "use.latest.version": True}


@cache
def _app(registration: str) -> onceflow.App:
    """Return an app shared by all tests, since each registry client loads the CA certificates."""
    registry = {"schema_registry": "mock://tests", "schema_registration": registration}
    return onceflow.App("exchange", **registry)


_numbers = count()


def fetch_schemas(schemas: SchemaCache, *values: bytes, topic: str = "orders") -> SchemaReader:
    """Fetch the schemas of a topic's values, as a worker does, and return their reader."""
    for request in schemas.find_unknown_schemas(SchemaSource((topic,), "value", (topic,)), values):
        schemas.fetch_schema(request)
    return schemas.fetched.get_reader(topic, "value")


class OnceflowSerde:
    """Writes and reads the values of one topic as agents do.

    Args:
        kind: the format, as the registry names it.
        schema: the schema to register for the topic; with None, that of ``model`` is registered.
        model: the class of the values; None for dicts.
        references: the sources of the referenced schemas, by name.
    """

    def __init__(
        self,
        kind: str,
        schema: str | None,
        model: type | None = None,
        references: dict[str, str] | None = None,
    ) -> None:
        self.topic = f"exchange-{next(_numbers)}"
        self.subject = f"{self.topic}-value"
        app = _app("allow" if schema is None else "refuse")
        topic = app.topic(self.topic, value_type=model, value_serializer=SERIALIZERS[kind])
        self._schemas = get_context(app).schemas
        self.client = self._schemas.registry._client
        self.prefix = b""
        if schema is not None:
            known = []
            for name, text in (references or {}).items():
                subject = f"{self.topic}-{name}"
                self.client.register_schema(subject, Schema(text, kind))
                known.append(SchemaReference(name, subject, 1))
            number = self.client.register_schema(self.subject, Schema(schema, kind, known))
            self.prefix = encode_schema_prefix(number)
        self._part = TopicSchemaSerdes.from_faust_schema(app, topic.schema, self.topic).values

    def write(self, value: Any) -> bytes:
        if self._part.write is None:
            self._part.write = self._schemas.create_writer(self._part.build_writer_spec())
        return self._part.encode(value)

    def read(self, value: bytes) -> Any:
        fetch_schemas(self._schemas, value, topic=self.topic)
        return self._part.decode(value)


class ConfluentSerde:
    """Confluent's serializers for Python, with the registry and the schema of `OnceflowSerde`."""

    def __init__(self, kind: str, ours: OnceflowSerde) -> None:
        self._context = SerializationContext(ours.topic, MessageField.VALUE)
        if kind == "AVRO":
            self._write = AvroSerializer(ours.client, conf=LATEST)
            self._read = AvroDeserializer(ours.client)
        else:
            # Its validation uses floats, and fetches schemas with an "$id" from the network.
            conf = {"validate": False}
            self._write = JSONSerializer(None, ours.client, conf=LATEST | conf)
            self._read = JSONDeserializer(None, schema_registry_client=ours.client, conf=conf)

    def write(self, value: Any) -> bytes:
        return self._write(value, self._context)

    def read(self, value: bytes) -> Any:
        return self._read(value, self._context)
