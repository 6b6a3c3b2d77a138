"""Holds the fetched schemas with which records are decoded, by the topics of those records.

A schema id is unique only within a context of the registry; see `schema_contexts`. So a schema is
fetched for a `SchemaSource`, and a decoder sees only the schemas that were fetched for its own
topics. A decoder gets nothing but the bytes. If it serves several topics in which one id stands for
different schemas, it cannot tell their records apart, and rejects them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

from onceflow.schemas.registered_schema import (
    AVRO,
    JSON,
    PROTOBUF,
    SchemaAccessMode,
    SchemaDefinition,
    find_required_data_rule,
    get_schema_prefix,
)
from onceflow.schemas.schema_generation import has_bytes_fields
from onceflow.serialization.json_parsing import read_json

if TYPE_CHECKING:
    from onceflow.schemas.protobuf import ProtobufSchema

_UNUSABLE_MAX: Final = 1_000
"""The maximum number of schema ids that are remembered as unusable.

The limit is needed because corrupt data can contain any number of different ids.
"""


class SchemaSource(NamedTuple):
    """Says where keys or values come from, which determines the subjects of their schemas.

    Fields:
        topics: The topics whose decoder reads them.
        part: "key" or "value".
        origins: The topics to which their producer may have written them. These differ from
            ``topics`` behind ``group_by()`` and other operators that copy records.
        record_name: The name of their declared class, for subjects that are named after records.
    """

    topics: tuple[str, ...]
    part: str
    origins: tuple[str, ...]
    record_name: str | None = None


class SchemaRequest(NamedTuple):
    """Identifies a schema by the prefix with which the keys or values of a source begin."""

    source: SchemaSource
    prefix: bytes


@dataclass(frozen=True, slots=True, eq=False)
class ParsedAvroSchema:
    """An Avro schema as fastavro has parsed it, and its named types. It is hashed by identity."""

    schema: Any
    named: Mapping[str, Any]


@dataclass(frozen=True, slots=True, eq=False)
class LoadedSchema:
    """A schema that is ready for decoding.

    Fields:
        read: Decodes a key or value, with its prefix, into plain Python values.
        protobuf: A Protobuf schema, which is needed to decode values into generated classes.
        has_bytes: Whether it is a JSON Schema with bytes fields. Such fields must be converted back
            to bytes when a value is decoded into a class.
    """

    definition: SchemaDefinition
    read: Callable[[bytes], Any]
    avro: ParsedAvroSchema | None = None
    protobuf: ProtobufSchema | None = None
    has_bytes: bool = False


def _load_schema(schema: SchemaDefinition, at: int) -> LoadedSchema:
    """Parse a schema for values whose payload begins at the index ``at``."""
    if rule := find_required_data_rule(schema.rules, SchemaAccessMode.READ):
        raise ValueError(f"it has the rule {rule}, and onceflow does not execute schema rules")
    if schema.kind == AVRO:
        from onceflow.schemas.avro_reader import create_value_reader, parse_avro_schema  # noqa: PLC0415 - quick starts

        parsed, named = parse_avro_schema(schema)
        read = create_value_reader(parsed, named, at)
        return LoadedSchema(schema, read, avro=ParsedAvroSchema(parsed, named))
    if schema.kind == PROTOBUF:
        from onceflow.schemas.protobuf import ProtobufSchema  # noqa: PLC0415 - quick starts

        protobuf = ProtobufSchema(schema.text, schema.references)
        return LoadedSchema(schema, lambda value: protobuf.read(value, at), protobuf=protobuf)
    if schema.kind != JSON:
        raise ValueError(f"the schema type {schema.kind} is not supported")
    has_bytes = has_bytes_fields(schema)
    return LoadedSchema(schema, lambda value: read_json(value[at:]), has_bytes=has_bytes)


class FetchedSchemas:
    """The outcome of each `SchemaRequest`: a schema, or the reason why there is none.

    Threads that fetch schemas add to it while the event loop decodes.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loaded: dict[bytes, dict[SchemaSource, LoadedSchema]] = {}
        self._contexts: dict[SchemaRequest, str | None] = {}
        self._unusable: dict[SchemaRequest, str] = {}
        self._blocked: set[SchemaRequest] = set()
        """The fetched requests whose records were rejected for the failure of another topic.

        They count as missing, so that their next records repeat that topic's request.
        """
        self._readers: WeakSet[SchemaReader] = WeakSet()
        self._topic_readers: dict[tuple[str, str], SchemaReader] = {}

    def __contains__(self, request: SchemaRequest) -> bool:
        return request in self._contexts and request not in self._blocked

    def create_reader(self, covers: Callable[[str], bool], part: str) -> SchemaReader:
        """Create a reader for the keys or values of the topics for which ``covers`` is true."""
        reader = SchemaReader(self, covers, part)
        with self._lock:
            self._readers.add(reader)
        return reader

    def get_reader(self, topic: str, part: str) -> SchemaReader:
        """Return the reader for the keys or values of one topic."""
        if (topic, part) not in self._topic_readers:
            self._topic_readers[topic, part] = self.create_reader(topic.__eq__, part)
        return self._topic_readers[topic, part]

    def add(self, request: SchemaRequest, schema: SchemaDefinition) -> None:
        """Parse and keep a schema. The format's library may raise anything for an invalid one."""
        source, prefix = request
        with self._lock:
            known = self._loaded.setdefault(prefix, {})
            equal = [each for each in {*known.values()} if each.definition.is_same_schema(schema)]
        loaded = equal[0] if equal else _load_schema(schema, len(prefix))
        with self._lock:
            known[source] = loaded
            self._contexts[request] = schema.context
            self._unusable.pop(request, None)
            self._blocked.discard(request)
            self._invalidate(prefix)

    def add_unusable(self, request: SchemaRequest, reason: str) -> None:
        """Keep the reason why a request gave no schema, for later error messages."""
        with self._lock:
            if request in self._contexts:
                return  # A schema never changes, so the earlier answer stands.
            self._unusable.pop(request, None)
            if len(self._unusable) >= _UNUSABLE_MAX:
                del self._unusable[next(iter(self._unusable))]
            self._unusable[request] = reason
            self._invalidate(request.prefix)

    def _invalidate(self, prefix: bytes) -> None:
        for reader in self._readers:
            reader.known.pop(prefix, None)

    def list_unusable(self, prefix: bytes) -> list[SchemaRequest]:
        """Return the requests for a prefix that gave no schema."""
        with self._lock:
            return [each for each in self._unusable if each.prefix == prefix]

    def find_with_context(self, topic: str, part: str, prefix: bytes) -> SchemaDefinition | None:
        """Return the schema of a prefix in ``topic``, if the registry has named its context."""
        with self._lock:
            for source, loaded in self._loaded.get(prefix, {}).items():
                context = self._contexts[SchemaRequest(source, prefix)]
                if context and source.part == part and topic in {*source.topics, *source.origins}:
                    return loaded.definition._replace(context=context)
        return None

    def resolve(self, reader: SchemaReader, prefix: bytes) -> LoadedSchema:
        """Return the one schema that a prefix has in the topics of ``reader``, and tell ``reader``.

        Raises:
            ValueError: There is no such schema, or there are several.
        """
        start = f"the data was written with schema id {_format_schema_id(prefix)}, but"
        with self._lock:
            found = [
                each for each in self._loaded.get(prefix, {}).items() if reader.covers(each[0])
            ]
            for request, reason in self._unusable.items():
                if request.prefix != prefix or not reader.covers(request.source):
                    continue
                if not found:
                    raise ValueError(f"{start} {reason}")
                self._blocked.update(SchemaRequest(source, prefix) for source, _ in found)
                raise ValueError(
                    f"{start} the records of {found[0][0].origins[0]} cannot be told from those "
                    f"of {request.source.origins[0]}, for which {reason}. Register the schema "
                    "under that topic's subject, or declare each topic with its own app.topic()"
                )
            if not found:
                raise ValueError(f"{start} the schema has not been loaded")
            first, loaded = found[0]
            for other, each in found:
                if not each.definition.is_same_schema(loaded.definition):
                    raise ValueError(
                        f"{start} that id stands for different schemas in {first.origins[0]} and "
                        f"{other.origins[0]}, whose subjects are in different contexts of the "
                        "registry. Declare each of these topics with its own app.topic(). See "
                        "'onceflow docs schema-registry#contexts'"
                    )
            reader.known[prefix] = loaded
            return loaded


class SchemaReader:
    """Decodes the keys or the values of some topics. It never calls the registry.

    Fields:
        known: The schemas of the prefixes that were read since `FetchedSchemas` last changed.
    """

    def __init__(self, fetched: FetchedSchemas, covers: Callable[[str], bool], part: str) -> None:
        self.known: dict[bytes, LoadedSchema] = {}
        self._fetched = fetched
        self._covers = covers
        self._part = part

    def covers(self, source: SchemaSource) -> bool:
        """Return whether this reader may get the keys or values of ``source``."""
        return source.part == self._part and any(
            all(map(self._covers, topics)) for topics in (source.topics, source.origins)
        )

    def read(self, value: bytes) -> Any:
        """Decode a serialized value into plain Python values.

        Raises:
            ValueError: The schema has not been fetched, or the data does not fit the schema.
                Invalid data may also raise any other error in `SCHEMA_READ_ERRORS`.
        """
        return (self.known.get(value[:5]) or self.get_schema(value)).read(value)

    def get_schema(self, value: bytes) -> LoadedSchema:
        """Return the schema with which a value was written.

        Raises:
            ValueError: The value has no prefix, or its schema is not loaded, or is unusable.
        """
        prefix = get_schema_prefix(value)
        if prefix is None:
            raise ValueError(
                f"the data has no Schema Registry header: it begins with {value[:5]!r}"
            )
        return self.known.get(prefix) or self._fetched.resolve(self, prefix)


def _format_schema_id(prefix: bytes) -> str:
    return str(int.from_bytes(prefix[1:], "big")) if len(prefix) == 5 else prefix[1:].hex()  # noqa: PLR2004
