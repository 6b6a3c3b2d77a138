"""Builds the functions that encode and decode the keys and values of a topic.

Faust looks up the codec and checks types for every record. This module does that work once, when a
topic or table is set up. Tests check that the resulting bytes and objects equal Faust's. If the
application customizes Faust's schema or serializer registry, Faust's methods are called instead.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, NamedTuple, NoReturn

from faust.exceptions import ValueDecodeError
from faust.models import Record
from faust.models import registry as MODELS  # noqa: N812 - it is one for all
from faust.serializers.registry import Registry
from faust.types import AppT, SchemaT

from onceflow.engine.serde.key_codecs import build_topic_key_decoder, build_topic_key_encoder
from onceflow.engine.serde.schema_codec import TopicSchemaSerdes, get_schema_aware_codec
from onceflow.engine.serde.structured_value_encoder import (
    TopicValueEncoder,
    get_schema_for_sends,
    needs_topic_value_encoder,
)
from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import (
    parse_strict_json,
    read_json,
    read_json_keeping_digits,
)
from onceflow.serialization.models.model_decoding import ModelDataOrigin
from onceflow.serialization.topics.flat_records import get_record_specializer
from onceflow.serialization.topics.json_codec import (
    build_record_factory,
    get_faust_model_options,
    has_custom_decoding,
    has_decimals,
    is_json_serializer,
    to_decimal,
)
from onceflow.serialization.topics.sent_objects import call_faust_encoder, convert_sent_object
from onceflow.serialization.topics.structured_type_codecs import (
    build_model_decoder,
    get_model_reader,
    with_json_fast_path,
)

_BLESSED = "__faust"


class TopicCodecs(NamedTuple):
    """The functions that decode and encode the keys and values of one topic.

    Fields:
        schemas: the Schema Registry serdes, or None if the topic uses no schemas. Await
            `prepare_writers` before you encode.
    """

    decode_key: Callable[[bytes | None], Any]
    decode_value: Callable[[bytes | None], Any]
    encode_key: Callable[[Any], bytes | None]
    encode_value: Callable[[Any], bytes | None]
    schemas: TopicSchemaSerdes | None = None


def _build_record_decoder(model: type[Any], slow: Callable[[bytes | None], Any]) -> Any:
    """Return a decoder from any JSON to ``model``, with the decoder ``slow`` as its fallback."""
    create_record = build_record_factory(model)

    def decode(raw: Any) -> Any:
        try:
            try:
                data = parse_strict_json(raw)
            except ValueError, TypeError, RecursionError:
                if raw is None:
                    return slow(raw)
                data = read_json(raw)
            if data.__class__ is dict:
                if _BLESSED not in data:
                    return create_record(data)
                if _decodes_as_model(model, data[_BLESSED]):
                    del data[_BLESSED]
                    return create_record(data)
        except (ValueError, TypeError) as error:
            raise ValueDecodeError(str(error)) from error
        return slow(raw)

    return decode


def _decodes_as_model(model: type[Any], metadata: Any) -> bool:
    """Return whether Faust would decode a JSON value as an instance of ``model``.

    ``metadata`` is the value's ``__faust`` field, which names the model that wrote the value.
    Faust normally decodes with ``model`` anyway. But Faust prefers the named model if that
    model has the option ``allow_blessed_key`` or ``polymorphic_fields``.
    """
    if metadata.__class__ is not dict:
        return False
    named = MODELS.get(metadata.get("ns"))
    if named is None or named is model:
        return True
    options = get_faust_model_options(named)
    return not (options.allow_blessed_key or options.polymorphic_fields)


def _build_untyped_json_decoder(
    slow: Callable[[bytes | None], Any],
) -> Callable[[bytes | None], Any]:
    """Return a fast JSON decoder for values that have no declared type.

    Tombstones, Faust models and invalid JSON are passed to Faust's decoder, ``slow``.
    """
    loads = read_json

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return slow(raw)
        try:
            data = loads(raw)
        except ValueError:
            return slow(raw)
        return slow(raw) if data.__class__ is dict and _BLESSED in data else data

    return decode


def _build_decimal_decoder(
    registry: Any, typ: Any, slow: Callable[[bytes | None], Any]
) -> Callable[[bytes | None], Any]:
    """Return a JSON decoder that reads decimals exactly, without rounding them to floats."""

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return slow(raw)
        try:
            found = read_json_keeping_digits(raw)
            found = to_decimal(found) if isinstance(found, float) else found
            return registry._prepare_payload(typ, found)  # noqa: SLF001 - what Faust does behind its codecs
        except (ValueError, TypeError, ArithmeticError) as error:
            raise ValueDecodeError(str(error)) from error

    return decode


def _build_topic_value_decoder(app: AppT, schema: SchemaT) -> Callable[[bytes | None], Any]:
    try:
        decode = build_value_decoder(app.serializers, schema.value_type, schema.value_serializer)
    except ConfigError as error:
        # A topic that is only sent to may have a type that cannot be decoded.
        return partial(_raise_undecodable, str(error))
    return _wrap_decoder_for_tombstones(decode) if schema.allow_empty else decode


def _raise_undecodable(reason: str, raw: bytes | None) -> NoReturn:
    del raw
    raise ConfigError(reason)


def build_value_decoder(
    registry: Any, typ: Any, serializer: Any, origin: ModelDataOrigin = ModelDataOrigin.EXTERNAL
) -> Callable[[bytes | None], Any]:
    """Return a function that decodes record values into the type ``typ``.

    The function gives the same results as Faust's serializer registry, and is usually faster. For
    invalid data it raises `ValueDecodeError`, which the ``on_error`` policy handles.
    """

    def decode_via_faust(raw: bytes | None) -> Any:
        return registry.loads_value(typ, raw, serializer=serializer)

    is_plain_json = type(registry) is Registry and is_json_serializer(
        serializer or registry.value_serializer
    )
    model = get_model_reader(typ, origin)
    if model is not None:

        def loads(raw: bytes) -> Any:
            return registry.loads_value(None, raw, serializer=serializer)

        return build_model_decoder(model, ValueDecodeError, None if is_plain_json else loads)
    if not is_plain_json:
        return decode_via_faust
    if has_decimals(typ):
        return _build_decimal_decoder(registry, typ, decode_via_faust)
    if typ is None:
        return _build_untyped_json_decoder(decode_via_faust)
    if isinstance(typ, type) and issubclass(typ, Record) and not has_custom_decoding(typ):
        general = _build_record_decoder(typ, decode_via_faust)
        specialize = get_record_specializer(typ, is_stored=False)
        return specialize(general) if specialize else general
    return decode_via_faust


def build_value_encoder(
    app: AppT, schema: SchemaT, topic: str, serializer: Any = None
) -> Callable[[Any], bytes | None]:
    """Return a function that encodes a topic's values.

    ``schema`` is that of the sender, and ``serializer`` overrides its codec. Schema Registry
    formats are not handled here.
    """
    registry, sent = app.serializers, get_schema_for_sends(app, schema, topic)
    kind, serializer = sent.value_type, serializer or sent.value_serializer
    if needs_topic_value_encoder(kind):
        return _create_value_writer(app, serializer, topic).encode

    def encode_via_faust(value: Any) -> bytes | None:
        return registry.dumps_value(kind, value, serializer=serializer)

    if kind in (str, bytes) and not serializer:
        return encode_via_faust
    slow = partial(call_faust_encoder, encode_via_faust)
    return with_json_fast_path(serializer or registry.value_serializer, slow, convert_sent_object)


def _create_value_writer(app: AppT, serializer: Any, topic: str) -> TopicValueEncoder:
    decoder_of = partial(build_value_decoder, app.serializers, serializer=serializer)
    return TopicValueEncoder(app, topic, serializer, decoder_of)


def build_topic_codecs(app: AppT, schema: SchemaT, declared: object) -> TopicCodecs:
    """Return the key and value encoders and decoders of a topic.

    ``declared`` is the `Topic` or its name, for Schema Registry subjects and error messages.
    """
    topic = str(declared)
    sent = get_schema_for_sends(app, schema, topic)
    codecs = TopicCodecs(
        build_topic_key_decoder(app, schema, topic),
        _build_topic_value_decoder(app, schema),
        build_topic_key_encoder(app, schema, topic),
        build_value_encoder(app, schema, topic),
    )
    if sent is not schema and get_schema_aware_codec(sent.value_serializer) is not None:
        schema = copy(schema)
        schema.value_type, schema.value_serializer = sent.value_type, sent.value_serializer
    schemas = TopicSchemaSerdes.from_faust_schema(app, schema, declared)
    if schemas is None:
        return codecs
    if schemas.keys is not None:
        decode_key, encode_key = (
            _wrap_decoder_for_tombstones(schemas.keys.decode),
            schemas.keys.encode,
        )
        codecs = codecs._replace(decode_key=decode_key, encode_key=encode_key)
    if schemas.values is not None:
        # Faust's decoder handles records without a value.
        decode_value = _wrap_decoder_for_tombstones(schemas.values.decode, codecs.decode_value)
        encode_value = schemas.values.encode
        if needs_topic_value_encoder(schema.value_type):
            encode_value = partial(
                _create_value_writer(app, None, topic).encode_with_round_trip_check, encode_value
            )
        codecs = codecs._replace(decode_value=decode_value, encode_value=encode_value)
    return codecs._replace(schemas=schemas)


def _wrap_decoder_for_tombstones(
    decode: Callable[[bytes], Any], otherwise: Callable[[None], Any] = lambda _: None
) -> Callable[[bytes | None], Any]:
    def decode_any(raw: bytes | None) -> Any:
        return otherwise(raw) if raw is None else decode(raw)

    return decode_any
