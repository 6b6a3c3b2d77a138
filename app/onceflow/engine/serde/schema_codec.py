"""Keys and values of topics that name a schema: ``value_serializer="avro"`` and its like.

`SchemaFormat` objects in Faust's list of codecs only mark a topic. How a value is read depends on
the schema that it names, and how values are written depends on the topic. So a topic makes a
`SchemaPart` of its keys or values.

What a header says of a schema is put in front of the value, so that it is complete in dead letters,
joins, and topics that it is sent on to. Keys are placed and stored without the number of their
schema: Java's producers hash it with the key, so that a new schema moves all keys.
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

from onceflow.columns.external_form import ExternalForm, Fields, Syntax, declared_fields
from onceflow.columns.model_decoding import ModelReader
from onceflow.columns.type_inspection import has_fields
from onceflow.engine.clients.context import context_of
from onceflow.engine.serde.json_codec import is_translated, model_options, write_json
from onceflow.engine.serde.typed_codecs import is_model_type, model_reader
from onceflow.errors import ConfigError
from onceflow.schemas.registered_schema import AVRO, JSON, PROTOBUF, UNION_TYPE, Form
from onceflow.schemas.schema_cache import UNREADABLE, Schemas, Wish
from onceflow.schemas.schema_generation import REQUIRED, Model, ModelField, bytes_restored

FORMATS: Final[Mapping[str, str]] = {"avro": AVRO, "protobuf": PROTOBUF, "json-schema": JSON}
"""Serializers, and the registry's names for their kinds of schemas."""

_PLAIN: Final = Form()

_WHOLE: Final = ExternalForm(Fields.ALL, Syntax.NATIVE)
"""A schema decides which fields are published, and how times and bytes are written."""


class NamingCodec(Codec):
    """A codec whose values name schemas, or contain such values."""

    def naming(self, values: Sequence[bytes | None]) -> Iterable[bytes | None]:
        """Return all parts of some values that may name a schema."""
        return values


class SchemaFormat(NamingCodec):
    """Marks a topic whose keys or values are written with schemas of this kind."""

    def __init__(self, children: Any = None, *, kind: str) -> None:
        super().__init__(children, kind=kind)
        self.kind = kind

    def _refused(self) -> ConfigError:
        return ConfigError(
            f"A Schema Registry serializer ({self.kind}) can only be set on a topic, as in "
            'app.topic("orders", value_serializer="avro"), and its sends must be awaited. '
            "Nothing was written. It cannot be used for a table (a new schema could move a key), "
            "with send_soon() (which cannot wait for the registry), or as the serializer of a "
            "single send. See app/docs/schema-registry.md."
        )

    def _loads(self, s: bytes) -> Any:
        del s
        raise self._refused()

    def _dumps(self, s: Any) -> bytes:
        del s
        raise self._refused()


def install_schema_formats() -> None:
    """Give Faust the names of the formats, unless the application has codecs of these names."""
    for name, kind in FORMATS.items():
        faust_codecs.codecs.setdefault(name, SchemaFormat(kind=kind))


@contextmanager
def json_for_schemas() -> Generator[None]:
    """Let topics with schemas use JSON inside the block, for apps that run without a registry."""
    known = {name: faust_codecs.codecs[name] for name in FORMATS}
    faust_codecs.codecs.update(dict.fromkeys(FORMATS, faust_codecs.codecs["json"]))
    try:
        yield
    finally:
        faust_codecs.codecs.update(known)


def naming_codec(serializer: Any) -> NamingCodec | None:
    """Return the codec of a serializer if its values name schemas."""
    if isinstance(serializer, str):
        # The application may have a codec of this name.
        serializer = get_codec(serializer) if serializer in FORMATS else None
    return serializer if isinstance(serializer, NamingCodec) else None


def check_passed_on(source: Any, target: Any) -> None:
    """Check that a topic can read the values of another one, which streams pass on unchanged."""
    before, after = [each.schema.value_serializer for each in (source, target)]
    if before == after or "raw" in {before, after} or not (_has(before) or _has(after)):
        return
    raise ConfigError(
        f"group_by() or through() copies values unchanged from {source} to {target}, but the "
        f"topics have different serializers ({before!r} and {after!r}), so the copies could not be "
        "deserialized. No records were processed. Use the same serializer for both topics, or send "
        "from the agent: await topic.send(key=..., value=...)."
    )


def _has(serializer: Any) -> bool:
    """Return whether a serializer uses schemas, or would outside of `json_for_schemas`."""
    if naming_codec(serializer) is not None:
        return True
    return serializer in FORMATS and get_codec(serializer) is faust_codecs.codecs["json"]


class SchemaPart:
    """The keys or the values of one topic.

    Fields:
        decode: decodes a key or value for an agent.
        write: encodes one; set once the registry has named the schema to use.
    """

    def __init__(self, app: AppT, topic: str, part: str, codec: SchemaFormat, kind: Any) -> None:
        self._schemas: Schemas = context_of(app).schemas
        self._codec = codec
        self._kind = kind
        self._topic = topic
        self._part = part
        self.decode = self._decoder(app)
        self.write: Callable[[Any], bytes] | None = None

    def _decoder(self, app: AppT) -> Callable[[bytes], Any]:
        kind, read = self._kind, self._schemas.read
        if _is_message(self._codec, kind):
            return self._read_message
        if kind is None:
            make: Any = _as_it_is
        elif is_model_type(kind):
            make = self._made
        elif model_of(kind) is not None and not is_translated(kind):
            make = partial(_record_of, kind)
        else:
            make = partial(cast("Any", app.serializers)._prepare_payload, kind)  # noqa: SLF001 - what Faust does behind its codecs

        restore = bytes_restored(kind, model_of) if self._codec.kind == JSON else None
        if restore is not None:
            read = partial(self._read_with_bytes, restore)

        def decode(value: bytes) -> Any:
            try:
                return make(read(value))
            except UNREADABLE as error:
                raise _unreadable(error) from error

        return decode

    def _made(self, members: Any) -> Any:
        # Looked up here, because a topic that is only sent to needs no reader.
        reader = cast("ModelReader", model_reader(self._kind))
        return reader.made(members)

    def _read_with_bytes(self, restore: Callable[[Any], Any], value: bytes) -> Any:
        schemas = self._schemas
        plain = schemas.read(value)
        return restore(plain) if schemas.known_prefix(value) in schemas.with_bytes else plain

    def read_plain(self, value: bytes) -> Any:
        """Decode a value into plain Python values."""
        try:
            return self._schemas.read(value)
        except UNREADABLE as error:
            message = f"{type(error).__name__}: {error}"
            raise ValueError(message) from error

    def _read_message(self, value: bytes) -> Any:
        """Read a message by the application's class; the schema must know that class."""
        from onceflow.schemas.protobuf import parsed  # noqa: PLC0415 - an extra

        schemas, wanted = self._schemas, self._kind.DESCRIPTOR.full_name
        try:
            prefix = schemas.known_prefix(value)
            if prefix not in schemas.protobufs:
                message = f"the value is not a Protobuf message, but {self._topic} expects {wanted}"
                raise ValueError(message)
            found, at = schemas.protobufs[prefix].locate(value, len(prefix), wanted)
            if found.full_name != wanted:
                message = f"the value is a {found.full_name}, but {self._topic} expects {wanted}"
                raise ValueError(message)
            return parsed(self._kind, value[at:])
        except UNREADABLE as error:
            raise _unreadable(error) from error

    def encode(self, value: Any) -> bytes | None:
        """Write a key or value; None and bytes stay as they are.

        Raises:
            Exception: of many kinds, if the value does not fit the schema.
        """
        if value is None or value.__class__ is bytes:
            return value
        if self.write is None:
            return self._codec.dumps(value)
        return self.write(value)

    def wish(self) -> Wish:
        """Describe the keys or values that are written here, for the choice of their schema."""
        is_message = _is_message(self._codec, self._kind)
        return Wish(
            self._topic,
            self._part,
            self._codec.kind,
            None if is_message else model_of(self._kind),
            self._kind if is_message else None,
            model_of,
            write_json,
            plain_of,
        )

    async def prepared(self, value: Any) -> None:
        """Return when a value can be written, without blocking the event loop."""
        if self.write is None and value is not None and value.__class__ is not bytes:
            self.write = await asyncio.to_thread(self._schemas.writer, self.wish())


class TopicSchemas(NamedTuple):
    """The parts of a topic that name schemas; the others are None."""

    keys: SchemaPart | None
    values: SchemaPart | None

    @classmethod
    def of(cls, app: AppT, schema: Any, topic: str) -> TopicSchemas | None:
        """Return the parts, or None if neither names schemas; ``schema`` is Faust's description."""
        keys, values = naming_codec(schema.key_serializer), naming_codec(schema.value_serializer)
        found = cls(
            SchemaPart(app, topic, "key", keys, schema.key_type)
            if isinstance(keys, SchemaFormat)
            else None,
            SchemaPart(app, topic, "value", values, schema.value_type)
            if isinstance(values, SchemaFormat)
            else None,
        )
        return None if found == (None, None) else found

    async def prepared(self, key: Any, value: Any) -> None:
        """Return when both can be written; raises as `SchemaPart.prepared`."""
        if self.keys is not None:
            await self.keys.prepared(key)
        if self.values is not None:
            await self.values.prepared(value)


def _is_message(codec: SchemaFormat, kind: Any) -> bool:
    if codec.kind != PROTOBUF or kind is None:
        return False
    from onceflow.schemas.protobuf import is_message_class  # noqa: PLC0415 - an extra

    return is_message_class(kind)


def _as_it_is(plain: Any) -> Any:
    return plain


def _record_of(model: Any, plain: Any) -> Any:
    return model(**plain, __strict__=False)


def _unreadable(error: Exception) -> ValueDecodeError:
    return ValueDecodeError(f"{type(error).__name__}: {error}")


def plain_of(value: Any, form: Form = _PLAIN) -> Any:
    """Return a value with mappings in place of Faust's records, converted as a format needs it."""
    kept, converted, records = form
    kind = value.__class__
    if kind in kept:
        return value
    if kind is not dict and isinstance(value, ModelT):
        value = _members_of(value, records)
    elif kind is not dict and (has_fields(kind) or hasattr(kind, "__json__")):
        value = _WHOLE(value)
    if isinstance(value, dict):
        members = cast("dict[Any, Any]", value)
        if records is not None and UNION_TYPE in members:
            members = _typed(members, records)
        return {
            name: each if each.__class__ in kept else plain_of(each, form)
            for name, each in members.items()
        }
    if isinstance(value, list | tuple):
        return [plain_of(each, form) for each in cast("list[Any]", value)]
    return next((to(value) for kind, to in converted if isinstance(value, kind)), value)


def _members_of(record: ModelT, records: Mapping[str, str] | None) -> Any:
    """Return the members of a record, with its type if a union may need it."""
    members = dict(record.to_representation())
    members.pop("__faust", None)
    if records:
        # Records also keep members of the JSON that are none of their fields.
        members[UNION_TYPE] = vars(record).get(UNION_TYPE, type(record).__name__)
    return members


def _typed(members: dict[Any, Any], records: Mapping[str, str]) -> dict[Any, Any]:
    """Return a mapping whose type has the name that the schema gives it, or no name."""
    known = records.get(members[UNION_TYPE])
    own = {name: each for name, each in members.items() if name != UNION_TYPE}
    return own if known is None else {**own, UNION_TYPE: known}


def model_of(kind: Any) -> Model | None:
    """Describe a `faust.Record` or another class with fields; None for other types."""
    if has_fields(kind):
        found = declared_fields(kind, REQUIRED).items()
        return Model(kind.__name__, {name: ModelField(*each) for name, each in found})
    if not isinstance(kind, type) or not issubclass(kind, Record) or kind is Record:
        return None
    hints, options = get_type_hints(kind), model_options(kind)
    fields = {
        field.output_name: ModelField(hints[name], options.defaults.get(name, REQUIRED))
        for name, field in options.descriptors.items()
    }
    return Model(kind.__name__, fields)
