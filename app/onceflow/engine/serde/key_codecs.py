"""Decoders and encoders of the keys of topics.

A topic without a key serializer has keys of text. A key of another type is written as its JSON, and
a JSON string without its quotes: a `UUID` and its text are the same bytes, as in Java's
``UUIDSerializer``. `clients.key_forms` says which applications keep the quotes.

A repartition topic has the schema of its source, but the keys that a function returned. They are
read as the source's type if they are the exact form of such a key, and as text or JSON otherwise.
Where that does not give back the key, the record has it in a header.
"""

from __future__ import annotations

import dataclasses
import re
import sys
from base64 import b64encode
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any, Final, cast

from faust.exceptions import KeyDecodeError
from faust.models import Record
from faust.serializers.registry import Registry
from faust.types import AppT, ModelT, SchemaT

from onceflow.columns.json_parsing import exact_text, read_json, read_json_exactly
from onceflow.columns.model_decoding import ModelReader, Origin, has_fields
from onceflow.columns.scalar_conversion import plain_scalar
from onceflow.columns.type_inspection import is_named_tuple, is_pydantic_model
from onceflow.engine.clients.context import context_of
from onceflow.engine.clients.key_quoting import key_forms_of
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.serde.json_codec import is_json, write_json
from onceflow.engine.serde.key_identity import (
    canonical,
    check_whole,
    is_compared_by_fields,
    key_json,
)
from onceflow.engine.serde.typed_codecs import (
    decoder_into,
    fast_encoder,
    is_model_type,
    model_reader,
)
from onceflow.engine.serde.typed_json import is_noted, read_value, write_value
from onceflow.engine.serde.value_encoder import topics_read
from onceflow.errors import ConfigError, SerializationError
from onceflow.state.keys import record_key
from onceflow.state.set_rows import BYTES_SHOWN, bare

KEY_HEADER: Final = "onceflow-key"
"""Header of a record in a repartition topic with its key, if the key's bytes do not restore it."""

_INEXACT: Final = "?"
"""Stands in the header for a class that does not restore the key."""

_JSON_STRING: Final = re.compile(rb'"(?:[^"\\]|\\.)*"')
_NUMBERS: Final = (int, float, Decimal)

RAW = (None, "raw")
"""Serializers of keys that are written as they are."""


def is_typed_text(registry: Any, kind: Any, serializer: Any) -> bool:
    """Return whether keys have a type that Faust cannot read, and no serializer."""
    return (serializer or registry.key_serializer) in RAW and is_model_type(kind)


def key_decoder(registry: Any, kind: Any, serializer: Any) -> Callable[[bytes | None], Any]:
    """Return a function that decodes keys as Faust's registry does, and into other classes."""
    try:
        model = model_reader(kind, Origin.STORED)
    except ConfigError as error:
        return partial(_unreadable, str(error))  # A program may only write such keys.
    if model is None:
        return lambda raw: registry.loads_key(kind, raw, serializer=serializer)
    if is_typed_text(registry, kind, serializer):
        return _in_either_form(_json_decoder(model))
    is_plain_json = is_json(serializer or registry.key_serializer)

    def loads(raw: bytes) -> Any:
        return registry.loads_key(None, raw, serializer=serializer)

    return _json_decoder(model) if is_plain_json else decoder_into(model, KeyDecodeError, loads)


def _json_decoder(model: ModelReader) -> Callable[[bytes | None], Any]:
    """Return a decoder of JSON in which bytes may be as Python shows them, as Faust writes them."""
    read = _with_own_names(model.kind, decoder_into(model, KeyDecodeError, None))

    def decode(raw: bytes | None) -> Any:
        try:
            return read(raw)
        except KeyDecodeError:
            if raw is None or not any(begin in raw for begin in BYTES_SHOWN):
                raise
            return read(_JSON_STRING.sub(_in_base64, raw))

    return decode


def _is_pydantic_dataclass(kind: Any) -> bool:
    return dataclasses.is_dataclass(kind) and hasattr(kind, "__pydantic_fields__")


def _forbidden_members(kind: Any) -> set[str]:
    """Return the computed fields of a pydantic model that rejects them as extra fields."""
    if not is_pydantic_model(kind) or kind.model_config.get("extra") != "forbid":
        return set()
    return {field.alias or name for name, field in kind.model_computed_fields.items()}


def _with_own_names(
    kind: Any, read: Callable[[bytes | None], Any]
) -> Callable[[bytes | None], Any]:
    """Return a decoder that also takes the members that a pydantic class writes but does not read.

    Those are the computed fields of a model that forbids extra fields, and the aliased fields of a
    dataclass, which a key has under either name.
    """
    computed = _forbidden_members(kind)
    aliases: dict[str, set[str]] = {}
    if _is_pydantic_dataclass(kind):
        for name, field in kind.__pydantic_fields__.items():
            given = (field.validation_alias, field.serialization_alias)
            if names := {each for each in given if isinstance(each, str)}:
                aliases[name] = names - kind.__pydantic_fields__.keys()
    if not computed and not aliases:
        return read

    def decode(raw: bytes | None) -> Any:
        if raw is None or not raw.startswith(b"{") or not _is_json(raw):
            return read(raw)
        members: dict[str, Any] = read_json_exactly(raw)
        members = {name: part for name, part in members.items() if name not in computed}
        for name, names in aliases.items():
            if found := [members[each] for each in (name, *sorted(names)) if each in members]:
                members |= dict.fromkeys((name, *names), found[0])
        return read(exact_text(members) or write_json(members))

    return decode


def _in_base64(string: re.Match[bytes]) -> bytes:
    text = string[0]
    found = bare(text)
    return text if found is text else b'"%b"' % b64encode(found)


def _unreadable(reason: str, raw: bytes | None) -> None:
    if raw is not None:
        raise KeyDecodeError(reason)


def _in_either_form(read: Callable[[bytes | None], Any]) -> Callable[[bytes | None], Any]:
    """Return a decoder of keys that are JSON, or a JSON string without its quotes."""

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return read(raw)
        if not _is_json(raw):
            return read(_quoted(raw))
        try:
            # A missing key has no bytes, and the digits of a decimal count.
            found = None if raw == b"null" else read(raw)
        except KeyDecodeError:
            if raw.startswith((b"{", b"[")):
                with suppress(KeyDecodeError):
                    return read(_quoted(raw))
                raise
            found = None
        return read(_quoted(raw)) if found is None or isinstance(found, Decimal) else found

    return decode


def _is_json(raw: bytes) -> bool:
    try:
        read_json(raw)
    except ValueError:
        return False
    return True


def _quoted(raw: bytes) -> bytes:
    """Return the text of a key as a JSON string, whether or not it is one already."""
    try:
        return key_json(record_key(raw).decode())
    except UnicodeDecodeError as error:
        raise KeyDecodeError(str(error)) from error


def topic_key_decoder(app: AppT, schema: SchemaT, topic: str) -> Callable[[bytes | None], Any]:
    """Return the decoder of keys. It raises KeyDecodeError, which ``on_error`` handles."""
    declared, serializer = _declared_decoder(app, schema, topic), _serializer(app, schema)
    is_known = serializer in RAW or is_json(serializer)
    if schema.key_type in (None, str, bytes) or not is_known or not _is_repartition(app, topic):
        return declared

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return None
        with suppress(KeyDecodeError):
            found = declared(raw)
            if record_key(raw) == record_key(key_json(found)):
                return found
        if serializer not in RAW or key_forms_of(app).has_quotes(topic):
            with suppress(ValueError):
                return read_value(raw) if _is_json(raw) else raw.decode()
        return app.serializers.loads_key(str, raw, serializer="raw")

    return decode


def _serializer(app: AppT, schema: SchemaT) -> Any:
    return schema.key_serializer or app.serializers.key_serializer


def _is_repartition(app: AppT, topic: str) -> bool:
    return topic.endswith(REPARTITION_SUFFIX) and topic in context_of(app).repartition_topics


def _declared_decoder(app: AppT, schema: SchemaT, topic: str) -> Callable[[bytes | None], Any]:
    key_type, registry = schema.key_type, app.serializers
    model: Any = key_type if isinstance(key_type, type) and issubclass(key_type, Record) else None
    # Faust applies the serializer of a key's class when it writes, but not when it reads.
    serializer = schema.key_serializer or (model and model._options.serializer)  # noqa: SLF001
    read = key_decoder(registry, key_type, serializer)

    def decode(raw: bytes | None) -> Any:
        try:
            return read(raw)
        except KeyDecodeError as error:
            if model is None or serializer or registry.key_serializer not in RAW:
                raise
            message = (
                f"the keys of {topic} have the type {model.__name__}, but no serializer is set for "
                'them. Declare the topic with key_serializer="json"'
            )
            raise KeyDecodeError(message) from error

    def decode_text(raw: bytes | None) -> Any:
        try:
            return decode(raw) if raw is None else raw.decode()
        except UnicodeDecodeError:
            return decode(raw)

    is_raw = (serializer or registry.key_serializer) in RAW
    return decode_text if key_type is str and is_raw and type(registry) is Registry else decode


def topic_key_encoder(app: AppT, schema: SchemaT, topic: str) -> Callable[[Any], bytes | None]:
    """Return the encoder of keys. Without a serializer, it returns what it cannot encode."""
    encode = _key_encoder(app, schema, topic)
    is_exact = bool(_forbidden_members(schema.key_type))
    if not (is_exact or _is_pydantic_dataclass(schema.key_type)) or _is_repartition(app, topic):
        return encode
    decode = _declared_decoder(app, schema, topic)

    def checked(key: Any) -> bytes | None:
        raw = encode(key)
        if key.__class__ is schema.key_type and isinstance(raw, bytes):
            with suppress(KeyDecodeError):  # The reader reports that.
                found = decode(raw)
                is_changed = found != key and (is_exact or key_json(found) != key_json(key))
                if is_changed and any(topic in each.topics for each in topics_read(app)):
                    raise SerializationError(
                        f"This application reads {topic} itself, and the key {key!r:.200} would "
                        f"be read back as {found!r:.200}. Nothing was sent. Use a tuple of the "
                        "fields as the key, or give each field one type."
                    )
        return raw

    return checked


def _key_encoder(app: AppT, schema: SchemaT, topic: str) -> Callable[[Any], bytes | None]:
    registry, kind, serializer = app.serializers, schema.key_type, _serializer(app, schema)
    if is_typed_text(registry, kind, serializer):
        return _typed_encoder(app, schema, topic)
    takes_any = serializer in RAW and _is_repartition(app, topic)
    takes_numbers, takes_json = serializer in RAW and kind in _NUMBERS, is_json(serializer)

    def slow(key: Any) -> bytes | None:
        if key is None or key.__class__ is bytes:
            return key
        if takes_json and not isinstance(key, ModelT | bytes):
            if kind is not None:
                check_whole(key)
            return key_json(key)
        encoded = registry.dumps_key(kind, key, serializer=schema.key_serializer)
        if takes_any and not isinstance(encoded, bytes):
            return record_key(canonical(key))
        is_number = takes_numbers and plain_scalar(key).__class__ in (int, kind)
        return record_key(key_json(key)) if is_number else encoded

    def encode_text(key: Any) -> bytes | None:
        return key.encode() if key.__class__ is str else slow(key)

    if kind in (str, bytes) and not schema.key_serializer:
        return encode_text if type(registry) is Registry else slow
    return fast_encoder(serializer, slow)


def _typed_encoder(app: AppT, schema: SchemaT, topic: str) -> Callable[[Any], bytes | None]:
    """Return the encoder of keys with a type that Faust cannot read, and no serializer."""
    registry, forms = app.serializers, key_forms_of(app)
    decode = key_decoder(registry, schema.key_type, None)

    def is_read_from(raw: bytes, key: Any) -> bool:
        try:
            return decode(raw) == key
        except KeyDecodeError:
            return False

    def encode(key: Any) -> bytes | None:
        if key is None or key.__class__ is bytes:
            return key
        if isinstance(key, ModelT):
            return registry.dumps_key(None, key, serializer="json")
        check_whole(key)
        text = key_json(key)
        if forms.has_quotes(topic):
            return text
        plain = record_key(text)
        # "17" keeps its quotes if the type is ``int | str``.
        is_mistaken = plain is not text and _is_json(plain) and not is_read_from(plain, key)
        return text if is_mistaken and is_read_from(text, key) else plain

    return encode


def key_header(topic: str, key: Any) -> tuple[str, bytes]:
    """Return the header from which `key_in_header` restores a key."""
    cls: type[Any] = key.__class__
    is_named = isinstance(key, Enum) or has_fields(cls)
    name = f"{cls.__module__}:{cls.__qualname__}" if is_named else ""
    row = key_json(key) if is_named else write_value(key)[0]
    if is_compared_by_fields(key) and not _is_restored(key, row):
        name = _INEXACT
    elif is_named_tuple(cls) and not _is_restored(key, row):
        row = write_value((*cast("tuple[Any, ...]", key),))[
            0
        ]  # Its note has the types of the items.
        name = name if _are_items(row, key) else _INEXACT
    return KEY_HEADER, b"%b %b %b" % (topic.encode(), name.encode(), row)


def _are_items(row: bytes, key: Any) -> bool:
    return is_noted(row) and (*read_value(row),) == key


def _is_restored(key: Any, row: bytes) -> bool:
    try:
        reader = model_reader(key.__class__, Origin.STORED)
        return reader is not None and _json_decoder(reader)(row) == key
    except (ConfigError, KeyDecodeError):
        return False


def key_in_header(topic: str, header: bytes) -> Any:
    """Return the key in a record's header; None if the header was copied from another topic.

    An object of a class that is not at the top level of an imported module stays JSON.
    """
    if not header.startswith(topic.encode() + b" "):
        return None
    _, name, row = header.split(b" ", 2)
    if name.decode() == _INEXACT:
        message = (
            f"the key function of {topic} returned an object that its class cannot restore from "
            f"{row.decode():.200}. Return a tuple of its fields, or do not read the record's key"
        )
        raise KeyDecodeError(message)
    module, _, path = name.decode().partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = vars(found).get(part) if hasattr(found, "__dict__") else None
    if is_named_tuple(found) and is_noted(row):
        return found._make(read_value(row))
    is_named = has_fields(found) or (isinstance(found, type) and issubclass(found, Enum))
    reader = model_reader(found, Origin.STORED) if is_named else None
    return read_value(row) if reader is None else _json_decoder(reader)(row)
