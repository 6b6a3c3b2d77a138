"""Caches Schema Registry schemas, and creates functions that decode and encode values.

A schema never changes, so it is requested only once. `SchemaCache.fetch_schema` and
`SchemaCache.create_writer` block while they call the registry, so the event loop runs them in a
thread. The resulting decoder and encoder functions never call the registry.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from onceflow.errors import ConfigError, OnceflowError
from onceflow.public_names import get_public_name
from onceflow.schemas import schema_generation
from onceflow.schemas.reader_schemas import FetchedSchemas, SchemaRequest, SchemaSource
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
)
from onceflow.schemas.schema_contexts import DEFAULT_CONTEXT
from onceflow.schemas.schema_generation import (
    ModelDescriber,
    ModelDescription,
    get_json_writer_input_types,
)

if TYPE_CHECKING:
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

_REASON_CHARS_MAX: Final = 500
"""The maximum length of the error message that is kept for an unusable schema.

The message is truncated, because fastavro's error messages contain the whole schema.
"""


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

    @property
    def record_name(self) -> str | None:
        """The name of the declared class in subjects, or None without a class."""
        if self.message is not None:
            return self.message.DESCRIPTOR.full_name
        return None if self.model is None else self.model.name

    def resolve_subject(self, strategy: str) -> str:
        """Return the name of the Schema Registry subject, such as ``orders-value``.

        ``strategy`` is the subject naming strategy from the setting ``schema_subjects``.
        """
        if strategy != "topic" and self.record_name is None:
            raise ConfigError(
                f"schema_subjects={strategy!r} derives subject names from classes, but no class "
                f"is declared for the {self.part}s of {self.topic}. Nothing was written. Set "
                f"{self.part}_type= on the topic."
            )
        return _format_subject(strategy, self.topic, self.part, self.record_name or "")


def _format_subject(strategy: str, topic: str, part: str, record_name: str) -> str:
    if strategy == "topic":
        return f"{topic}-{part}"
    return record_name if strategy == "record" else f"{topic}-{record_name}"


class SchemaCache:
    """Caches the schemas that this process has fetched, and creates their readers and writers.

    Each serialized value begins with a *prefix* that holds the id of its schema. The cache key
    is the prefix together with the value's topic; see `reader_schemas`.

    Args:
        connect: Creates the Schema Registry client when the client is first needed.
        subjects: The subject naming strategy (the setting ``schema_subjects``).
        registration: Whether generated schemas may be registered (the setting
            ``schema_registration``).

    Fields:
        fetched: The schemas for reading, which give a reader for each topic.
    """

    def __init__(
        self,
        connect: Callable[[], RegistryClient],
        subjects: str = "topic",
        registration: str = "refuse",
    ) -> None:
        self.fetched = FetchedSchemas()
        self.subjects = subjects
        self._connect = connect
        self._connecting = threading.Lock()
        self._registry: RegistryClient | None = None
        self.registration = registration

    @property
    def registry(self) -> RegistryClient:
        """The Schema Registry client, which is created on first use.

        Raises ConfigError if the client cannot be created.
        """
        with self._connecting:
            if self._registry is None:
                self._registry = self._connect()
            return self._registry

    @property
    def has_compared_contexts(self) -> bool:
        """Whether an id was looked up in several contexts, so that only some topics may lack it."""
        return self._registry is not None and self._registry.has_compared_contexts

    def close(self) -> None:
        """Close the registry client; the next request creates a new one."""
        if self._registry is not None:
            self._registry.close()
            self._registry = None

    def find_unknown_schemas(
        self, source: SchemaSource, values: Iterable[bytes | None]
    ) -> set[SchemaRequest]:
        """Return the schemas that the keys or values of ``source`` need, and the cache lacks."""
        # Include requests that failed: their schemas may have been registered since.
        requests = (SchemaRequest(source, each) for each in collect_schema_prefixes(values))
        return {each for each in requests if each not in self.fetched}

    def fetch_schema(self, request: SchemaRequest) -> None:
        """Fetch a schema from the registry, and cache it. This call blocks.

        If the schema does not exist or cannot be loaded, the reason is stored for later error
        messages.
        """
        self._fetch(request)
        if request in self.fetched:
            # An outdated failure for another topic would fail the decoder that both topics share.
            for failed in self.fetched.list_unusable(request.prefix):
                self._fetch(failed)

    def _fetch(self, request: SchemaRequest) -> None:
        try:
            subjects = self._list_subjects(request.source)
            found = self.registry.fetch_by_prefix(request.prefix, subjects)
            if found is not None:
                self.fetched.add(request, found)
                return
            why = "the registry has no schema with that id"
        except OnceflowError:
            raise
        except Exception as error:  # noqa: BLE001 - libraries may raise anything for a bad schema
            why = (
                "the schema cannot be loaded: "
                f"{str(error) or get_public_name(type(error)):.{_REASON_CHARS_MAX}}"
            )
        self.fetched.add_unusable(request, why)

    def _list_subjects(self, source: SchemaSource) -> list[str]:
        """Return the subjects under which the producers of ``source`` may register schemas."""
        # Producers need not use this application's strategy.
        strategies = ["topic", self.subjects] if source.record_name else ["topic"]
        subjects = (
            _format_subject(strategy, topic, source.part, source.record_name or "")
            for strategy in strategies
            for topic in source.origins
        )
        return [*dict.fromkeys(subjects)]

    def check_copy(self, prefix: bytes, schema: SchemaDefinition, spec: SchemaWriterSpec) -> None:
        """Raise `ConfigError` unless ``prefix`` stands for ``schema`` in the topic of ``spec``.

        Otherwise, the readers of that topic would decode a copied value with another schema. This
        call blocks.
        """
        target = SchemaSource((spec.topic,), spec.part, (spec.topic,), spec.record_name)
        # Readers fall back to the default context, unless their subject has the id in another.
        is_default = schema.context == DEFAULT_CONTEXT
        try:
            found = self.registry.fetch_by_prefix(prefix, self._list_subjects(target))
        except ValueError:
            found = None
        except ConfigError:
            if not is_default:
                raise
            found = None
        if not (is_default if found is None else found.is_same_schema(schema)):
            raise ConfigError(
                f"A {spec.part} cannot be copied unchanged to {spec.topic}: its schema id is "
                f"valid in the context {schema.context!r} of the registry, and readers of "
                f"{spec.topic} would not find the same schema. Nothing was written. Send the "
                "decoded record, as in topic.send(key=event.key, value=event.value). If only this "
                "application reads the topic of a through() or group_by(), declare it with "
                "internal=True. See 'onceflow docs schema-registry#contexts'."
            )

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
