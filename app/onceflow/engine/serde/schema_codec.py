"""Serializes keys and values in Schema Registry formats, as in ``value_serializer="avro"``.

A Faust codec is global. But here the schema for writing depends on the topic, and the
schema for reading depends on the id in each value. So Faust is given only a placeholder
codec, `SchemaRegistryFormatMarker`. A topic with this placeholder creates one
`SchemaSerde` for its keys and another for its values.

Some producers put the schema id in a record header. onceflow moves that id to the front
of the value. The value can then be decoded without the header, as is necessary in
dead-letter records, joins and forwarded records.

When onceflow stores a key, or hashes it to choose a partition, the schema id is left out.
Java producers include the id in the hash, so a new key schema changes how they partition
all keys.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple, cast, get_type_hints

from faust.exceptions import ValueDecodeError
from faust.models import Record
from faust.serializers import codecs as faust_codecs
from faust.serializers.codecs import Codec, get_codec
from faust.types import AppT, ModelT

from onceflow.engine.context.worker_context import get_context
from onceflow.errors import ConfigError
from onceflow.public_names import get_public_name
from onceflow.schemas.registered_schema import (
    AVRO,
    JSON,
    PROTOBUF,
    UNION_TYPE,
    SerializerInputTypes,
    get_schema_prefix,
)
from onceflow.schemas.schema_cache import SCHEMA_READ_ERRORS, SchemaCache, SchemaWriterSpec
from onceflow.schemas.schema_contexts import DEFAULT_CONTEXT
from onceflow.schemas.schema_generation import (
    REQUIRED,
    ModelDescription,
    ModelField,
    create_base64_field_decoder,
)
from onceflow.serialization.libraries.external_form import OutputValueFormat, SerializedFieldSet
from onceflow.serialization.models.model_decoding import ModelReader
from onceflow.serialization.models.plain_data_conversion import (
    PlainDataConverter,
    get_declared_fields,
)
from onceflow.serialization.models.type_inspection import has_fields
from onceflow.serialization.topics.json_codec import (
    get_faust_model_options,
    has_custom_decoding,
    write_json,
)
from onceflow.serialization.topics.structured_type_codecs import (
    get_model_reader,
    needs_model_reader,
)

FORMATS: Final[Mapping[str, str]] = {"avro": AVRO, "protobuf": PROTOBUF, "json-schema": JSON}
"""Maps serializer names to the Schema Registry's schema types."""

_PLAIN: Final = SerializerInputTypes()

_WHOLE: Final = PlainDataConverter(SerializedFieldSet.ALL, OutputValueFormat.NATIVE)
"""A converter that turns an object into a dict of all its fields, with their Python types.

The Schema Registry schema later decides which of these fields are written, and how.
"""


class SchemaAwareCodec(Codec):
    """A codec whose encoded values contain Schema Registry ids.

    The id is usually at the start of the value. In a join result, the left and the right
    value may each have their own id.
    """

    def iter_schema_payloads(
        self, values: Sequence[bytes | None]
    ) -> Iterable[tuple[Any, Sequence[bytes | None]]]:
        """Return the byte strings in ``values`` that may begin with a schema id.

        The worker uses them to find the schemas that it must fetch before decoding. The codec for a
        join's results returns the left and the right values inside the pairs, each with the `Topic`
        that they come from. By default, they are the values themselves, with None.
        """
        return [(None, values)]


class SchemaRegistryFormatMarker(SchemaAwareCodec):
    """A placeholder codec that marks a topic as using a Schema Registry format, such as Avro."""

    def __init__(self, children: Any = None, *, kind: str) -> None:
        super().__init__(children, kind=kind)
        self.kind = kind

    def _build_misuse_error(self) -> ConfigError:
        return ConfigError(
            f"A Schema Registry serializer ({self.kind}) can only be set on a topic, as in "
            'app.topic("orders", value_serializer="avro"), and its sends must be awaited. '
            "Nothing was written. It cannot be used for a table (a new schema could move a key), "
            "with send_soon() (which cannot wait for the registry), or as the serializer of a "
            "single send. See 'onceflow docs schema-registry'."
        )

    def _loads(self, s: bytes) -> Any:
        del s
        raise self._build_misuse_error()

    def _dumps(self, s: Any) -> bytes:
        del s
        raise self._build_misuse_error()


def install_schema_formats() -> None:
    """Register the serializer names "avro", "protobuf" and "json-schema" with Faust.

    If the app has registered its own codec under one of these names, that codec is kept.
    """
    for name, kind in FORMATS.items():
        faust_codecs.codecs.setdefault(name, SchemaRegistryFormatMarker(kind=kind))


@contextmanager
def use_json_for_schemas() -> Generator[None]:
    """A context manager that replaces the Schema Registry serializers with plain JSON.

    It is for applications that run without a registry.
    """
    known = {name: faust_codecs.codecs[name] for name in FORMATS}
    faust_codecs.codecs.update(dict.fromkeys(FORMATS, faust_codecs.codecs["json"]))
    try:
        yield
    finally:
        faust_codecs.codecs.update(known)


def get_schema_aware_codec(serializer: Any) -> SchemaAwareCodec | None:
    """Return a serializer's codec if it is a `SchemaAwareCodec`, else None."""
    if isinstance(serializer, str):
        # The application may have a codec of this name.
        serializer = get_codec(serializer) if serializer in FORMATS else None
    return serializer if isinstance(serializer, SchemaAwareCodec) else None


def check_forwarding_serializers(source: Any, target: Any) -> None:
    """Check that the serializer of ``target`` can read values copied from ``source``.

    ``group_by()`` and ``through()`` copy values between topics without encoding them again.
    Raise `ConfigError` if the two serializers differ and at least one of them uses schemas.
    The ``raw`` serializer is compatible with all others.
    """
    before, after = [each.schema.value_serializer for each in (source, target)]
    if (
        before == after
        or "raw" in {before, after}
        or not (_uses_schemas(before) or _uses_schemas(after))
    ):
        return
    raise ConfigError(
        f"group_by() or through() copies values unchanged from {source} to {target}, but the "
        f"topics have different serializers ({before!r} and {after!r}), so the copies could not be "
        "deserialized. No records were processed. Use the same serializer for both topics, or send "
        "from the agent: await topic.send(key=..., value=...)."
    )


def _uses_schemas(serializer: Any) -> bool:
    """Return whether a serializer is a Schema Registry format, such as ``"avro"``.

    `use_json_for_schemas` temporarily replaces these formats with JSON, but that does not change
    the result.
    """
    if get_schema_aware_codec(serializer) is not None:
        return True
    return serializer in FORMATS and get_codec(serializer) is faust_codecs.codecs["json"]


class SchemaSerde:
    """Serializes either the keys or the values of one topic with Schema Registry schemas.

    Fields:
        decode: the function that decodes a key or value for an agent.
        write: the function that encodes a key or value. It is None until `prepare_writer` has
            resolved the schema.
    """

    def __init__(
        self, app: AppT, topic: Any, part: str, codec: SchemaRegistryFormatMarker, kind: Any
    ) -> None:
        self._schemas: SchemaCache = get_context(app).schemas
        self._reader = self._schemas.fetched.create_reader(partial(_has_topic, topic), part)
        self._codec = codec
        self._kind = kind
        self._topic = str(topic)
        self._part = part
        self._checked_copies: set[tuple[str, bytes]] = set()
        self.decode = self._build_decoder(app)
        self.write: Callable[[Any], bytes] | None = None

    def _build_decoder(self, app: AppT) -> Callable[[bytes], Any]:
        kind, read = self._kind, self._reader.read
        if _is_protobuf_message(self._codec, kind):
            return self._read_protobuf
        if kind is None:
            make: Any = _identity
        elif needs_model_reader(kind):
            make = self._create_model
        elif describe_model_fields(kind) is not None and not has_custom_decoding(kind):
            make = partial(_create_faust_record, kind)
        else:
            make = partial(cast("Any", app.serializers)._prepare_payload, kind)  # noqa: SLF001 - what Faust does behind its codecs

        restore = (
            create_base64_field_decoder(kind, describe_model_fields)
            if self._codec.kind == JSON
            else None
        )
        if restore is not None:
            read = partial(self._read_and_restore_bytes_fields, restore)

        def decode(value: bytes) -> Any:
            try:
                return make(read(value))
            except SCHEMA_READ_ERRORS as error:
                raise _to_decode_error(error) from error

        return decode

    def _create_model(self, members: Any) -> Any:
        # Looked up here, because a topic that is only sent to needs no reader.
        reader = cast("ModelReader", get_model_reader(self._kind))
        return reader.build(members)

    def _read_and_restore_bytes_fields(self, restore: Callable[[Any], Any], value: bytes) -> Any:
        schema = self._reader.get_schema(value)
        plain = schema.read(value)
        return restore(plain) if schema.has_bytes else plain

    def read_plain(self, value: bytes) -> Any:
        """Decode a value into plain Python values."""
        try:
            return self._reader.read(value)
        except SCHEMA_READ_ERRORS as error:
            message = f"{get_public_name(type(error))}: {error}"
            raise ValueError(message) from error

    def _read_protobuf(self, value: bytes) -> Any:
        """Parse a Protobuf record value into the message class that the topic declares.

        Decoding fails if the value's schema shows that it was written as another message type.
        """
        from onceflow.schemas.protobuf import parse_message  # noqa: PLC0415 - an extra

        wanted = self._kind.DESCRIPTOR.full_name
        try:
            protobuf = self._reader.get_schema(value).protobuf
            if protobuf is None:
                message = f"the value is not a Protobuf message, but {self._topic} expects {wanted}"
                raise ValueError(message)
            start = len(get_schema_prefix(value) or b"")
            found, at = protobuf.read_message_type_and_start(value, start, wanted)
            if found.full_name != wanted:
                message = f"the value is a {found.full_name}, but {self._topic} expects {wanted}"
                raise ValueError(message)
            return parse_message(self._kind, value[at:])
        except SCHEMA_READ_ERRORS as error:
            raise _to_decode_error(error) from error

    def encode(self, value: Any) -> bytes | None:
        """Encode a key or value; None and bytes are returned unchanged.

        Raises:
            Exception: the value does not fit the schema; the type depends on the format.
        """
        if value is None or value.__class__ is bytes:
            return value
        if self.write is None:
            return self._codec.dumps(value)
        return self.write(value)

    def build_writer_spec(self) -> SchemaWriterSpec:
        """Return the details needed to choose a writer schema for this topic's keys or values."""
        is_message = _is_protobuf_message(self._codec, self._kind)
        return SchemaWriterSpec(
            self._topic,
            self._part,
            self._codec.kind,
            None if is_message else describe_model_fields(self._kind),
            self._kind if is_message else None,
            describe_model_fields,
            write_json,
            to_plain_data,
        )

    async def prepare_writer(self, value: Any) -> None:
        """Get the writer schema from the Schema Registry, so that ``value`` can be encoded.

        Do nothing if the schema is already known, or if ``value`` is None or bytes.
        """
        if self.write is None and value is not None and value.__class__ is not bytes:
            self.write = await asyncio.to_thread(
                self._schemas.create_writer, self.build_writer_spec()
            )

    async def check_copy(self, value: Any, source: str) -> None:
        """Check that bytes from the topic ``source`` keep their schema in this topic.

        Raises:
            ConfigError: Their schema id has another meaning here.
        """
        prefix = get_schema_prefix(value) if value.__class__ is bytes else None
        if prefix is None or (source, prefix) in self._checked_copies:
            return
        schema = self._schemas.fetched.find_with_context(source, self._part, prefix)
        if schema is not None:
            spec = self.build_writer_spec()
            await asyncio.to_thread(self._schemas.check_copy, prefix, schema, spec)
        self._checked_copies.add((source, prefix))

    def reject_linked_copy(self, value: Any, source: str) -> None:
        """Raise `ConfigError` for bytes from another context, where `check_copy` cannot run."""
        prefix = get_schema_prefix(value) if value.__class__ is bytes else None
        schema = prefix and self._schemas.fetched.find_with_context(source, self._part, prefix)
        if schema and schema.context != DEFAULT_CONTEXT:
            raise ConfigError(
                f"A {self._part} cannot be copied unchanged to {self._topic} with send_soon(): its "
                f"schema id is valid in the context {schema.context!r} of the registry, and may "
                f"have another meaning in {self._topic}. Nothing was written. Use await "
                "topic.send(...). See 'onceflow docs schema-registry#contexts'."
            )


def _has_topic(declared: Any, name: str) -> bool:
    """Return whether a `Topic`, or the name of one, includes the Kafka topic ``name``."""
    if isinstance(declared, str):
        return name == declared
    return name in declared.topics or bool(declared.pattern and declared.pattern.match(name))


def find_record_name(kind: Any) -> str | None:
    """Return the name that subjects have for the class ``kind``; None if it gives no schema."""
    if hasattr(kind, "DESCRIPTOR"):
        return kind.DESCRIPTOR.full_name
    model = describe_model_fields(kind)
    return None if model is None else model.name


class TopicSchemaSerdes(NamedTuple):
    """The Schema Registry serdes of a topic's keys and values.

    A serde is None if the keys or values do not use a schema.
    """

    keys: SchemaSerde | None
    values: SchemaSerde | None

    @classmethod
    def from_faust_schema(cls, app: AppT, schema: Any, topic: Any) -> TopicSchemaSerdes | None:
        """Create the key and value serdes for a Faust schema, and a `Topic` or its name.

        Return None if neither the keys nor the values use the Schema Registry.
        """
        keys, values = (
            get_schema_aware_codec(schema.key_serializer),
            get_schema_aware_codec(schema.value_serializer),
        )
        found = cls(
            SchemaSerde(app, topic, "key", keys, schema.key_type)
            if isinstance(keys, SchemaRegistryFormatMarker)
            else None,
            SchemaSerde(app, topic, "value", values, schema.value_type)
            if isinstance(values, SchemaRegistryFormatMarker)
            else None,
        )
        return None if found == (None, None) else found

    async def prepare_writers(self, key: Any, value: Any) -> None:
        """Prepare to encode this key and value.

        Schemas that are not known yet are requested from the Schema Registry.
        """
        if self.keys is not None:
            await self.keys.prepare_writer(key)
        if self.values is not None:
            await self.values.prepare_writer(value)


def _is_protobuf_message(codec: SchemaRegistryFormatMarker, kind: Any) -> bool:
    if codec.kind != PROTOBUF or kind is None:
        return False
    from onceflow.schemas.protobuf import is_message_class  # noqa: PLC0415 - an extra

    return is_message_class(kind)


def _identity(plain: Any) -> Any:
    return plain


def _create_faust_record(model: Any, plain: Any) -> Any:
    return model(**plain, __strict__=False)


def _to_decode_error(error: Exception) -> ValueDecodeError:
    return ValueDecodeError(f"{get_public_name(type(error))}: {error}")


def to_plain_data(value: Any, form: SerializerInputTypes = _PLAIN) -> Any:
    """Convert a value to the plain dicts, lists and scalars that a schema serializer accepts.

    ``form`` specifies which types the serializer accepts unchanged, and how to convert other types.
    """
    unchanged, converted, records = form
    kind = value.__class__
    if kind in unchanged:
        return value
    if kind is not dict and isinstance(value, ModelT):
        value = _get_record_members(value, records)
    elif kind is not dict and (has_fields(kind) or hasattr(kind, "__json__")):
        value = _WHOLE(value)
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value)
        if records is not None and UNION_TYPE in members:
            members = _resolve_union_type(members, records)
        return {
            name: each if each.__class__ in unchanged else to_plain_data(each, form)
            for name, each in members.items()
        }
    if isinstance(value, list | tuple):
        return [to_plain_data(each, form) for each in cast("list[Any]", value)]
    return next((to(value) for kind, to in converted if isinstance(value, kind)), value)


def _get_record_members(record: ModelT, records: Mapping[str, str] | None) -> Any:
    """Return a Faust record's fields as a dict, for a Schema Registry serializer.

    An Avro union can allow several record types, and the serializer must know which one to
    write. So the result can also hold the record's type name, under the key `UNION_TYPE`.

    Args:
        record: the Faust record.
        records: maps Python type names to the names of the schema's record types. If this is
            None or empty, `UNION_TYPE` is not added.
    """
    members = dict(record.to_representation())
    members.pop("__faust", None)
    if records:
        # Records also keep members of the JSON that are none of their fields.
        members[UNION_TYPE] = vars(record).get(UNION_TYPE, type(record).__name__)
    return members


def _resolve_union_type(members: dict[Any, Any], records: Mapping[str, str]) -> dict[Any, Any]:
    """Return a copy of the dict ``members``, with its `UNION_TYPE` entry translated.

    An Avro union can allow several record types. A dict selects one of them by naming it
    under the key `UNION_TYPE`. ``records`` translates that name to the name in the schema,
    for example ``Order`` to ``shop.Order``. If ``records`` lacks the name, the copy has no
    `UNION_TYPE` key.
    """
    known = records.get(members[UNION_TYPE])
    own = {name: each for name, each in members.items() if name != UNION_TYPE}
    return own if known is None else {**own, UNION_TYPE: known}


def describe_model_fields(kind: Any) -> ModelDescription | None:
    """Describe a `faust.Record` or another class with fields; None for other types."""
    if has_fields(kind):
        found = get_declared_fields(kind, REQUIRED).items()
        return ModelDescription(kind.__name__, {name: ModelField(*each) for name, each in found})
    if not isinstance(kind, type) or not issubclass(kind, Record) or kind is Record:
        return None
    hints, options = get_type_hints(kind), get_faust_model_options(kind)
    fields = {
        field.output_name: ModelField(hints[name], options.defaults.get(name, REQUIRED))
        for name, field in options.descriptors.items()
    }
    return ModelDescription(kind.__name__, fields)
