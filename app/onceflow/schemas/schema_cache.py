"""Caches Schema Registry schemas, and creates functions that decode and encode values.

A schema never changes, so it is requested only once. `SchemaCache.fetch_schema` and
`SchemaCache.create_writer` block while they call the registry, so the event loop runs them in a
thread. The resulting decoder and encoder functions never call the registry.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.errors import ConfigError, OnceflowError
from onceflow.public_names import get_public_name
from onceflow.schemas import schema_generation
from onceflow.schemas.registered_schema import (
    AVRO,
    JSON,
    PROTOBUF,
    RegisteredSchema,
    SchemaAccessMode,
    SchemaDefinition,
    SerializerInputTypes,
    collect_schema_prefixes,
    encode_schema_prefix,
    find_required_data_rule,
    get_schema_prefix,
)
from onceflow.schemas.schema_generation import (
    ModelDescriber,
    ModelDescription,
    get_json_writer_input_types,
    has_bytes_fields,
)
from onceflow.serialization.json_parsing import read_json

if TYPE_CHECKING:
    from onceflow.schemas.protobuf import ProtobufSchema
    from onceflow.schemas.registry import RegistryClient

SCHEMA_READ_ERRORS: Final = (
    ValueError,
    TypeError,
    AttributeError,
    LookupError,
    ArithmeticError,
    RecursionError,
    SyntaxError,
    struct.error,
)
"""The exceptions that decoding raises if a schema is invalid or the data does not fit it."""

_UNUSABLE_MAX: Final = 1_000
"""The maximum number of schema ids that are remembered as unusable.

The limit is needed because corrupt data can contain any number of different ids.
"""

_REASON_CHARS_MAX: Final = 500
"""The maximum length of the error message that is kept for an unusable schema.

The message is truncated, because fastavro's error messages contain the whole schema.
"""


@dataclass(frozen=True, slots=True, eq=False)
class ParsedAvroSchema:
    """An Avro schema as fastavro has parsed it, and its named types. It is hashed by identity."""

    schema: Any
    named: Mapping[str, Any]


class SchemaWriterSpec(NamedTuple):
    """Describes how to serialize a topic's keys or values with a Schema Registry schema."""

    topic: str
    part: str
    kind: str
    model: ModelDescription | None
    message: Any
    describe: ModelDescriber
    write_json: Callable[[Any], bytes]
    plain: Callable[[Any, SerializerInputTypes], Any] = lambda value, _: value

    def generate_schema(self, latest: SchemaDefinition | None) -> str | None:
        """Generate the schema text from the class of the topic's keys or values.

        Return None if there is no class from which a schema of this format can be generated.

        Args:
            latest: The latest registered schema of the subject, or None. A generated JSON Schema is
                adapted to be compatible with it.
        """
        if self.message is not None:
            return [*self._collect_proto_files().values()][-1]
        if self.model is None or self.kind == PROTOBUF:
            return None
        if self.kind == AVRO:
            return schema_generation.generate_avro_schema(self.model, self.describe)
        text = schema_generation.generate_json_schema(self.model, self.describe)
        if latest is None or latest.kind != JSON:
            return text
        return schema_generation.make_json_schema_compatible(text, latest.text)

    def get_imports(self) -> dict[str, str]:
        """Return the ``.proto`` files that the topic's Protobuf class imports, by file name."""
        return dict([*self._collect_proto_files().items()][:-1])

    def _collect_proto_files(self) -> dict[str, str]:
        if self.message is None:
            return {}
        from onceflow.schemas.protobuf import collect_schema_files  # noqa: PLC0415

        return collect_schema_files(self.message)

    def resolve_subject(self, strategy: str) -> str:
        """Return the name of the Schema Registry subject, such as ``orders-value``.

        ``strategy`` is the subject naming strategy from the setting ``schema_subjects``.
        """
        if strategy == "topic":
            return f"{self.topic}-{self.part}"
        if self.message is not None:
            name = self.message.DESCRIPTOR.full_name
        elif self.model is not None:
            name = self.model.name
        else:
            raise ConfigError(
                f"schema_subjects={strategy!r} derives subject names from classes, but no class "
                f"is declared for the {self.part}s of {self.topic}. Nothing was written. Set "
                f"{self.part}_type= on the topic."
            )
        return name if strategy == "record" else f"{self.topic}-{name}"


class SchemaCache:
    """Caches the schemas that this process has fetched, and creates their readers and writers.

    Each serialized value begins with a *prefix* that holds the id of its schema. The prefix is
    the cache key.

    Args:
        connect: Creates the Schema Registry client when the client is first needed.
        subjects: The subject naming strategy (the setting ``schema_subjects``).
        registration: Whether generated schemas may be registered (the setting
            ``schema_registration``).

    Fields:
        readers: Maps each prefix to a function that decodes bytes into plain Python values.
        protobufs: Maps prefixes to Protobuf schemas. The schemas are needed to decode values
            into generated classes.
        with_bytes: The prefixes of the JSON Schemas that have bytes fields. Such fields must
            be converted back to bytes when a value is decoded into a class.
    """

    def __init__(
        self,
        connect: Callable[[], RegistryClient],
        subjects: str = "topic",
        registration: str = "refuse",
    ) -> None:
        self.readers: dict[bytes, Callable[[bytes], Any]] = {}
        self.avro_schemas: dict[bytes, ParsedAvroSchema] = {}
        self.protobufs: dict[bytes, ProtobufSchema] = {}
        self.with_bytes: set[bytes] = set()
        self.subjects = subjects
        self._connect = connect
        self._connecting = threading.Lock()
        self._registry: RegistryClient | None = None
        self.registration = registration
        self._unusable: dict[bytes, str] = {}

    @property
    def registry(self) -> RegistryClient:
        """The Schema Registry client, which is created on first use.

        Raises ConfigError if the client cannot be created.
        """
        with self._connecting:
            if self._registry is None:
                self._registry = self._connect()
            return self._registry

    def close(self) -> None:
        """Close the registry client; the next request creates a new one."""
        if self._registry is not None:
            self._registry.close()
            self._registry = None

    def find_unknown_schema_prefixes(self, values: Iterable[bytes | None]) -> set[bytes]:
        """Return the schema ids that ``values`` use and that the cache has no schema for.

        Each id is returned as the prefix bytes with which a serialized value begins.
        """
        # Include prefixes whose lookup failed: their schemas may have been registered since.
        return collect_schema_prefixes(values) - self.readers.keys()

    def fetch_schema(self, prefix: bytes) -> None:
        """Fetch a schema from the registry, and cache it. This call blocks.

        ``prefix`` is the start of an encoded key or value, which holds the schema's id or GUID. If
        the schema does not exist or cannot be loaded, the reason is stored for later error
        messages.
        """
        self._unusable.pop(prefix, None)
        try:
            found = self.registry.fetch_by_prefix(prefix)
            if found is not None:
                self._add_schema(prefix, found)
                return
            why = "the registry has no schema with that id"
        except OnceflowError:
            raise
        except Exception as error:  # noqa: BLE001 - libraries may raise anything for a bad schema
            why = (
                "the schema cannot be loaded: "
                f"{str(error) or get_public_name(type(error)):.{_REASON_CHARS_MAX}}"
            )
        if len(self._unusable) >= _UNUSABLE_MAX:
            self._unusable.clear()
        self._unusable[prefix] = why

    def _add_schema(self, prefix: bytes, schema: SchemaDefinition) -> None:
        at = len(prefix)
        if rule := find_required_data_rule(schema.rules, SchemaAccessMode.READ):
            raise ValueError(f"it has the rule {rule}, and onceflow does not execute schema rules")
        if schema.kind == AVRO:
            from onceflow.schemas.avro_reader import create_value_reader, parse_avro_schema  # noqa: PLC0415 - quick starts

            parsed, named = parse_avro_schema(schema)
            self.avro_schemas[prefix] = ParsedAvroSchema(parsed, named)
            self.readers[prefix] = create_value_reader(parsed, named, at)
        elif schema.kind == PROTOBUF:
            from onceflow.schemas.protobuf import ProtobufSchema  # noqa: PLC0415 - quick starts

            protobuf = self.protobufs[prefix] = ProtobufSchema(schema.text, schema.references)
            self.readers[prefix] = lambda value: protobuf.read(value, at)
        elif schema.kind != JSON:
            raise ValueError(f"the schema type {schema.kind} is not supported")
        else:
            self.readers[prefix] = lambda value: read_json(value[at:])
            if has_bytes_fields(schema):
                self.with_bytes.add(prefix)

    def read(self, value: bytes) -> Any:
        """Decode a serialized value into plain Python values, using its cached schema.

        Raises:
            ValueError: The schema has not been fetched, or the data does not fit the schema.
                Invalid data may also raise any other error in `SCHEMA_READ_ERRORS`.
        """
        reader = (
            self.readers.get(value[:5]) or self.readers[self.get_prefix_of_cached_schema(value)]
        )
        return reader(value)

    def get_prefix_of_cached_schema(self, value: bytes) -> bytes:
        """Return the Schema Registry header of a value: the bytes that identify its schema.

        Raise ValueError if the value has no such header, or if the schema is not in the cache.
        The schema may not be loaded yet, or may be unusable.
        """
        prefix = get_schema_prefix(value)
        if prefix is None:
            raise ValueError(
                f"the data has no Schema Registry header: it begins with {value[:5]!r}"
            )
        if prefix not in self.readers:
            why = self._unusable.get(prefix, "the schema has not been loaded")
            raise ValueError(
                f"the data was written with schema id {_format_schema_id(prefix)}, but {why}"
            )
        return prefix

    def check_no_required_data_rules(
        self, spec: SchemaWriterSpec, uses: frozenset[SchemaAccessMode]
    ) -> None:
        """Raise if the subject's latest schema has a data contract rule that clients must apply.

        onceflow cannot apply rules, such as field encryption. This call blocks.
        """
        try:
            subject = spec.resolve_subject(self.subjects)
            found = self.registry.fetch_latest(subject)
        except ConfigError:
            # An application that only reads needs no subject, nor permissions for it.
            return
        for use in sorted(uses):
            _reject_required_data_rule(found, subject, use)

    def create_writer(self, spec: SchemaWriterSpec) -> Callable[[Any], bytes]:
        """Return a function that serializes the keys or values of a topic. This call blocks.

        The function takes plain Python values, or messages of the Protobuf class in ``spec``.
        """
        subject = spec.resolve_subject(self.subjects)
        found = self.registry.fetch_latest(subject)
        # A new schema of the subject inherits the rules of the latest one.
        _reject_required_data_rule(found, subject, SchemaAccessMode.WRITE)
        # A schema that was registered manually may have types that are never generated from a
        # class.
        allowed = self.registration == "allow"
        text = spec.generate_schema(None if found is None else found.schema) if allowed else None
        if text is not None:
            imports = spec.get_imports()
            for name, file in imports.items():
                self.registry.register(name, spec.kind, file)
            number = self.registry.register(subject, spec.kind, text)
            return _create_format_writer(
                RegisteredSchema(number, SchemaDefinition(spec.kind, text, imports)), spec
            )
        if found is None or found.schema.kind != spec.kind:
            what = "no schema" if found is None else f"a schema of type {found.schema.kind}"
            raise ConfigError(
                f"The {spec.part}s of {spec.topic} are to be written as {spec.kind}, but the "
                f"registry has {what} for the subject {subject}. Nothing was written. Register a "
                'matching schema, or set schema_registration="allow" to register one that is '
                "generated from the class. See 'onceflow docs schema-registry'."
            )
        try:
            return _create_format_writer(found, spec)
        except SCHEMA_READ_ERRORS as error:
            raise ConfigError(
                f"The {spec.part}s of {spec.topic} cannot be written with the latest schema of "
                f"{subject}: {error}. Nothing was written. Register a schema that matches them."
            ) from error


def _reject_required_data_rule(
    found: RegisteredSchema | None, subject: str, use: SchemaAccessMode
) -> None:
    rule = None if found is None else find_required_data_rule(found.schema.rules, use)
    if rule is not None:
        raise ConfigError(
            f"The schema of {subject} has the rule {rule}, and onceflow does not execute schema "
            "rules: it would write records without the encryption or validation, and would not "
            "decrypt the records that it reads. No records were processed. Convert the topic with "
            "a program that uses Confluent's serializers, or disable the rule. See "
            "'onceflow docs schema-registry'."
        )


def _format_schema_id(prefix: bytes) -> str:
    return str(int.from_bytes(prefix[1:], "big")) if len(prefix) == 5 else prefix[1:].hex()  # noqa: PLR2004


def _create_format_writer(
    found: RegisteredSchema, spec: SchemaWriterSpec
) -> Callable[[Any], bytes]:
    prefix, plain = encode_schema_prefix(found.number), spec.plain
    if spec.kind == AVRO:
        from onceflow.schemas.avro_writer import create_avro_writer  # noqa: PLC0415 - quick starts

        write, form = create_avro_writer(prefix, found.schema, spec.model)
    elif spec.kind == PROTOBUF:
        from onceflow.schemas.protobuf import ProtobufSchema  # noqa: PLC0415 - quick starts

        name = None if spec.message is None else spec.message.DESCRIPTOR.full_name
        schema = ProtobufSchema(found.schema.text, found.schema.references)
        write, form = schema.create_writer(name, prefix), SerializerInputTypes()
    else:
        write, form = (
            _create_json_writer(prefix, found.schema, spec.write_json),
            get_json_writer_input_types(found.schema),
        )
    return lambda value: write(plain(value, form))


def _create_json_writer(
    prefix: bytes, schema: SchemaDefinition, write_json: Callable[[Any], bytes]
) -> Callable[[Any], bytes]:
    from onceflow.schemas.json_validation import create_json_validator  # noqa: PLC0415 - quick starts

    check = create_json_validator(schema)

    def write_validated_json(value: Any) -> bytes:
        text = write_json(value)
        check(text)
        return prefix + text

    return write_validated_json
