"""Decoders and encoders, resolved once per topic instead of once per record.

Faust looks up the codec and checks types at every call. Here that is done when a topic or table is
set up. The resulting bytes and objects are the same, which the tests compare. Where a schema or
registry is not Faust's stock one, Faust's own methods are called.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, NamedTuple, NoReturn, cast

from faust.exceptions import ValueDecodeError
from faust.models import Record
from faust.models import registry as MODELS  # noqa: N812 - it is one for all
from faust.serializers.registry import Registry
from faust.types import AppT, SchemaT

from onceflow.columns.json_parsing import read_json, read_json_exactly, read_strictly
from onceflow.columns.model_decoding import Origin
from onceflow.engine.serde.json_codec import (
    decimal_of,
    fields_taken_over,
    has_decimals,
    is_json,
    is_translated,
    maker_of,
    model_options,
)
from onceflow.engine.serde.key_codecs import topic_key_decoder, topic_key_encoder
from onceflow.engine.serde.schema_codec import TopicSchemas, naming_codec
from onceflow.engine.serde.typed_codecs import (
    decoder_into,
    fast_encoder,
    model_reader,
)
from onceflow.engine.serde.value_encoder import ValueWriter, needs_writer, schema_for_sends
from onceflow.errors import ConfigError

_BLESSED = "__faust"


class Codecs(NamedTuple):
    """The functions that decode and encode the keys and values of one topic.

    Fields:
        schemas: the schemas of a topic whose keys or values name schemas. Await `prepared` before
            you encode.
    """

    decode_key: Callable[[bytes | None], Any]
    decode_value: Callable[[bytes | None], Any]
    encode_key: Callable[[Any], bytes | None]
    encode_value: Callable[[Any], bytes | None]
    schemas: TopicSchemas | None = None


def _record_decoder(model: type[Any], slow: Callable[[bytes | None], Any]) -> Any:
    """Return a decoder of JSON into ``model`` that skips Faust's look-ups where they do nothing."""
    loads, made, names = read_strictly, maker_of(model), fields_taken_over(model)
    new = object.__new__

    def decode(raw: Any) -> Any:
        try:
            try:
                data = loads(raw)
                if data.__class__ is dict and [*data] == names:
                    record = new(model)
                    record.__dict__ = data
                    return record
            except (ValueError, TypeError, RecursionError):
                if raw is None:
                    return slow(raw)
                data = read_json(raw)
            if data.__class__ is dict:
                if _BLESSED not in data:
                    return made(data)
                if _is_made_as(model, data[_BLESSED]):
                    del data[_BLESSED]
                    return made(data)
        except (ValueError, TypeError) as error:
            raise ValueDecodeError(str(error)) from error
        return slow(raw)

    return decode


def _is_made_as(model: type[Any], note: Any) -> bool:
    """Return whether Faust makes a ``model`` of a value although its writer named another class."""
    if note.__class__ is not dict:
        return False
    named = MODELS.get(note.get("ns"))
    if named is None or named is model:
        return True
    options = model_options(named)
    return not (options.allow_blessed_key or options.polymorphic_fields)


def _plain_decoder(slow: Callable[[bytes | None], Any]) -> Callable[[bytes | None], Any]:
    """Return a decoder of JSON. It calls Faust's decoder only for models and for invalid JSON."""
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


def _decimal_decoder(
    registry: Any, typ: Any, slow: Callable[[bytes | None], Any]
) -> Callable[[bytes | None], Any]:
    """Return a decoder of JSON that keeps the digits of decimals."""

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return slow(raw)
        try:
            found = read_json_exactly(raw)
            found = decimal_of(found) if isinstance(found, float) else found
            return registry._prepare_payload(typ, found)  # noqa: SLF001 - what Faust does behind its codecs
        except (ValueError, TypeError, ArithmeticError) as error:
            raise ValueDecodeError(str(error)) from error

    return decode


def _value_decoder(app: AppT, schema: SchemaT) -> Callable[[bytes | None], Any]:
    try:
        decode = value_decoder(app.serializers, schema.value_type, schema.value_serializer)
    except ConfigError as error:
        # A topic that is only sent to may have a type that cannot be decoded.
        return partial(_undecodable, str(error))
    return _unless_none(decode) if schema.allow_empty else decode


def _undecodable(reason: str, raw: bytes | None) -> NoReturn:
    del raw
    raise ConfigError(reason)


def value_decoder(
    registry: Any, typ: Any, serializer: Any, origin: Origin = Origin.EXTERNAL
) -> Callable[[bytes | None], Any]:
    """Return a function that decodes as Faust's registry does, mostly faster.

    It raises ValueDecodeError, which ``on_error`` handles.
    """

    def slow(raw: bytes | None) -> Any:
        return registry.loads_value(typ, raw, serializer=serializer)

    is_plain_json = type(registry) is Registry and is_json(serializer or registry.value_serializer)
    model = model_reader(typ, origin)
    if model is not None:

        def loads(raw: bytes) -> Any:
            return registry.loads_value(None, raw, serializer=serializer)

        return decoder_into(model, ValueDecodeError, None if is_plain_json else loads)
    if not is_plain_json:
        return slow
    if has_decimals(typ):
        return _decimal_decoder(registry, typ, slow)
    if typ is None:
        return _plain_decoder(slow)
    if isinstance(typ, type) and issubclass(typ, Record) and not is_translated(typ):
        return cast("Callable[[bytes | None], Any]", _record_decoder(typ, slow))
    return slow


def value_encoder(
    app: AppT, kind: Any, serializer: Any, topic: str
) -> Callable[[Any], bytes | None]:
    """Return the encoder of a topic's values, except for the formats of a Schema Registry."""
    registry = app.serializers
    if needs_writer(kind):
        return _writer(app, serializer, topic).encode

    def slow(value: Any) -> bytes | None:
        return registry.dumps_value(kind, value, serializer=serializer)

    if kind in (str, bytes) and not serializer:
        return slow
    return fast_encoder(serializer or registry.value_serializer, slow)


def _writer(app: AppT, serializer: Any, topic: str) -> ValueWriter:
    decoder_of = partial(value_decoder, app.serializers, serializer=serializer)
    return ValueWriter(app, topic, serializer, decoder_of)


def codecs_of(app: AppT, schema: SchemaT, topic: str) -> Codecs:
    """Return the codecs of a topic; ``topic`` is its name, for subjects and error messages."""
    sent = schema_for_sends(app, schema, topic)
    codecs = Codecs(
        topic_key_decoder(app, schema, topic),
        _value_decoder(app, schema),
        topic_key_encoder(app, schema, topic),
        value_encoder(app, sent.value_type, sent.value_serializer, topic),
    )
    if sent is not schema and naming_codec(sent.value_serializer) is not None:
        schema = copy(schema)
        schema.value_type, schema.value_serializer = sent.value_type, sent.value_serializer
    schemas = TopicSchemas.of(app, schema, topic)
    if schemas is None:
        return codecs
    if schemas.keys is not None:
        decode_key, encode_key = _unless_none(schemas.keys.decode), schemas.keys.encode
        codecs = codecs._replace(decode_key=decode_key, encode_key=encode_key)
    if schemas.values is not None:
        # Faust's decoder answers for records without a value.
        decode_value = _unless_none(schemas.values.decode, codecs.decode_value)
        encode_value = schemas.values.encode
        if needs_writer(schema.value_type):
            encode_value = partial(_writer(app, None, topic).checked, encode_value)
        codecs = codecs._replace(decode_value=decode_value, encode_value=encode_value)
    return codecs._replace(schemas=schemas)


def _unless_none(
    decode: Callable[[bytes], Any], otherwise: Callable[[None], Any] = lambda _: None
) -> Callable[[bytes | None], Any]:
    def decode_any(raw: bytes | None) -> Any:
        return otherwise(raw) if raw is None else decode(raw)

    return decode_any
