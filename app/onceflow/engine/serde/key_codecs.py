"""Builds the encoders and decoders for record keys.

A topic without a key serializer has string keys. A key that is not a string is written as JSON.
If the result is a JSON string, the quotes are dropped. For example, a `UUID` then gives the same
bytes as Java's ``UUIDSerializer``. Some applications must keep the quotes; see
`json_key_quoting`.

A repartition topic inherits the declared types of its source topic. But its keys come from the key
function of ``group_by``, so they may have any type. Such a key is restored in one of three ways:

- It is decoded as the declared key type, if encoding the result gives the same bytes again.
- Otherwise it is decoded as text or JSON.
- If neither way would restore the original key, the sender also puts the key in a header.
"""

from __future__ import annotations

import re
import sys
from base64 import b64decode, b64encode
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

from onceflow.engine.clients.json_key_quoting import get_key_quoting
from onceflow.engine.clients.topic_creation import DEDUPLICATED_SUFFIX, REPARTITION_SUFFIX
from onceflow.engine.context.worker_context import get_context
from onceflow.engine.serde.structured_value_encoder import iter_input_topics
from onceflow.errors import ConfigError
from onceflow.serialization.builtin_scalar_conversion import to_builtin_scalar
from onceflow.serialization.json_parsing import (
    encode_json_keeping_digits,
    read_json,
    read_json_keeping_digits,
)
from onceflow.serialization.libraries.registry import get_adapter
from onceflow.serialization.models.model_decoding import ModelDataOrigin, ModelReader, has_fields
from onceflow.serialization.models.type_inspection import get_field_values, is_named_tuple
from onceflow.serialization.stored_value import has_type_hint
from onceflow.serialization.tables.ambiguous_keys import AmbiguousKeyWarnings
from onceflow.serialization.tables.key_equality import (
    check_key_lossless,
    encode_canonical_key,
    encode_full_key_json,
    encode_key_json,
    is_compared_by_fields,
)
from onceflow.serialization.tables.type_preserving_json import (
    decode_typed_value,
    encode_typed_value,
)
from onceflow.serialization.topics.json_codec import is_json_serializer, write_json
from onceflow.serialization.topics.structured_type_codecs import (
    build_model_decoder,
    get_model_reader,
    needs_model_reader,
    with_json_fast_path,
)
from onceflow.state.set_table_codec import BYTES_REPR_PREFIXES, unquote_raw_bytes
from onceflow.state.window_key_codec import to_record_key

KEY_HEADER: Final = "onceflow-key"
"""The name of the Kafka header that holds the exact key of a repartitioned record.

The header is added only if the key cannot be restored from the record's key bytes.
"""

_INEXACT: Final = "?"
"""A placeholder for the class name in the ``onceflow-key`` header.

The sender of a repartitioned record writes the placeholder if the record's key cannot be restored
exactly. Decoding the header then raises `KeyDecodeError`.
"""

_CONTAINERS: Final[dict[str, Callable[[Any], Any]]] = {"tuple": tuple, "frozenset": frozenset}
"""The containers whose items the ``onceflow-key`` header can describe one by one.

The class name is then ``tuple,ITEM,ITEM``, with the description of each item in base64.
"""

_JSON_STRING: Final = re.compile(rb'"(?:[^"\\]|\\.)*"')
_NUMBERS: Final = (int, float, Decimal)

RAW = (None, "raw")
"""The ``key_serializer`` settings that mean "no serialization"."""


def is_typed_key_without_serializer(registry: Any, kind: Any, serializer: Any) -> bool:
    """Return whether a topic's keys default to JSON, because only a key type is declared.

    This is the case if both conditions hold:

    - The key serializer is unset or ``"raw"``. An unset ``serializer`` defaults to the app's.
    - Faust cannot decode the key type ``kind``, such as `UUID` or a dataclass.
    """
    return (serializer or registry.key_serializer) in RAW and needs_model_reader(kind)


def build_key_decoder(registry: Any, kind: Any, serializer: Any) -> Callable[[bytes | None], Any]:
    """Return a function that decodes record keys into the type ``kind``.

    Unlike Faust's decoder, it also supports classes such as dataclasses and pydantic models.
    """
    try:
        model = get_model_reader(kind, ModelDataOrigin.STORED)
    except ConfigError as error:
        return partial(_raise_undecodable, str(error))  # A program may only write such keys.
    if model is None:
        return lambda raw: registry.loads_key(kind, raw, serializer=serializer)
    if is_typed_key_without_serializer(registry, kind, serializer):
        return _accept_unquoted_keys(_build_json_key_decoder(model))
    is_plain_json = is_json_serializer(serializer or registry.key_serializer)

    def loads(raw: bytes) -> Any:
        return registry.loads_key(None, raw, serializer=serializer)

    return (
        _build_json_key_decoder(model)
        if is_plain_json
        else build_model_decoder(model, KeyDecodeError, loads)
    )


def _build_json_key_decoder(model: ModelReader) -> Callable[[bytes | None], Any]:
    """Return a function that decodes a JSON record key into the type of ``model``.

    Bytes inside the key may be written as base64, or as Faust writes them: ``"b'ann'"``.
    """
    read = _accept_write_only_fields(model.kind, build_model_decoder(model, KeyDecodeError, None))

    def decode(raw: bytes | None) -> Any:
        try:
            return read(raw)
        except KeyDecodeError:
            if raw is None or not any(begin in raw for begin in BYTES_REPR_PREFIXES):
                raise
            return read(_JSON_STRING.sub(_bytes_repr_to_base64, raw))

    return decode


def _accept_write_only_fields(
    kind: Any, read: Callable[[bytes | None], Any]
) -> Callable[[bytes | None], Any]:
    """Wrap the key decoder ``read``, so that the pydantic class ``kind`` accepts its own JSON.

    Some pydantic classes reject the JSON that they wrote themselves. The wrapper corrects two
    such cases before it calls ``read``:

    - A class that forbids extra fields rejects its own computed fields. These are removed.
    - A dataclass may write a field under its name but expect its alias, or the reverse. The
      value is supplied under both.
    """
    adapter = get_adapter(kind)
    computed, aliases = adapter.rejected_output_names, adapter.get_unstored_aliases()
    if not computed and not aliases:
        return read

    def decode(raw: bytes | None) -> Any:
        if raw is None or not raw.startswith(b"{") or not _is_json(raw):
            return read(raw)
        members: dict[str, Any] = read_json_keeping_digits(raw)
        members = {name: part for name, part in members.items() if name not in computed}
        for name, names in aliases.items():
            if found := [members[each] for each in (name, *sorted(names)) if each in members]:
                members |= dict.fromkeys((name, *names), found[0])
        return read(encode_json_keeping_digits(members) or write_json(members))

    return decode


def _bytes_repr_to_base64(string: re.Match[bytes]) -> bytes:
    text = string[0]
    found = unquote_raw_bytes(text)
    return text if found is text else b'"%b"' % b64encode(found)


def _raise_undecodable(reason: str, raw: bytes | None) -> None:
    if raw is not None:
        raise KeyDecodeError(reason)


def _accept_unquoted_keys(read: Callable[[bytes | None], Any]) -> Callable[[bytes | None], Any]:
    """Wrap a JSON key decoder so that it also accepts a string key without quotes."""

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return read(raw)
        if not _is_json(raw):
            return read(_quote_key(raw))
        try:
            # A missing key has no bytes, and the digits of a decimal count.
            found = None if raw == b"null" else read(raw)
        except KeyDecodeError:
            if raw.startswith((b"{", b"[")):
                with suppress(KeyDecodeError):
                    return read(_quote_key(raw))
                raise
            found = None
        return read(_quote_key(raw)) if found is None or isinstance(found, Decimal) else found

    return decode


def _is_json(raw: bytes) -> bool:
    try:
        read_json(raw)
    except ValueError:
        return False
    return True


def _quote_key(raw: bytes) -> bytes:
    """Return a key as a JSON string, adding quotes if it has none."""
    try:
        return encode_key_json(to_record_key(raw).decode())
    except UnicodeDecodeError as error:
        raise KeyDecodeError(str(error)) from error


def build_topic_key_decoder(
    app: AppT, schema: SchemaT, topic: str
) -> Callable[[bytes | None], Any]:
    """Return the function that decodes a topic's record keys.

    That function raises `KeyDecodeError` for an invalid key. The agent's ``on_error`` policy
    handles the error.
    """
    declared, serializer = (
        _build_declared_key_decoder(app, schema, topic),
        _get_key_serializer(app, schema),
    )
    is_known = serializer in RAW or is_json_serializer(serializer)
    if (
        schema.key_type in (None, str, bytes)
        or not is_known
        or not _is_repartition_topic(app, topic)
    ):
        return declared

    def decode(raw: bytes | None) -> Any:
        if raw is None:
            return None
        with suppress(KeyDecodeError):
            found = declared(raw)
            if to_record_key(raw) == to_record_key(encode_key_json(found)):
                return found
        if serializer not in RAW or get_key_quoting(app).has_quoted_keys(topic):
            with suppress(ValueError):
                return decode_typed_value(raw) if _is_json(raw) else raw.decode()
        return app.serializers.loads_key(str, raw, serializer="raw")

    return decode


def _get_key_serializer(app: AppT, schema: SchemaT) -> Any:
    return schema.key_serializer or app.serializers.key_serializer


def _is_repartition_topic(app: AppT, topic: str) -> bool:
    if topic.endswith(DEDUPLICATED_SUFFIX):
        return False  # Its records have the keys of the source topic.
    return (
        topic.endswith(REPARTITION_SUFFIX) and topic in get_context(app).topology.repartition_topics
    )


def _build_declared_key_decoder(
    app: AppT, schema: SchemaT, topic: str
) -> Callable[[bytes | None], Any]:
    key_type, registry = schema.key_type, app.serializers
    model: Any = key_type if isinstance(key_type, type) and issubclass(key_type, Record) else None
    # Faust applies the serializer of a key's class when it writes, but not when it reads.
    serializer = schema.key_serializer or (model and model._options.serializer)  # noqa: SLF001
    read = build_key_decoder(registry, key_type, serializer)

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


def build_topic_key_encoder(
    app: AppT, schema: SchemaT, topic: str
) -> Callable[[Any], bytes | None]:
    """Return the function that encodes a topic's record keys.

    If the topic has no key serializer, a key that cannot be encoded is returned unchanged.
    """
    warnings = AmbiguousKeyWarnings(get_context(app).diagnostics, "topic", topic)
    encode = _build_key_encoder(app, schema, topic, warnings)
    adapter = get_adapter(schema.key_type)
    may_change = adapter.rejected_output_names or adapter.is_mistaken_for_plain_dataclass
    if not may_change or _is_repartition_topic(app, topic):
        return encode
    decode = _build_declared_key_decoder(app, schema, topic)

    def encode_and_verify(key: Any) -> bytes | None:
        raw = encode(key)
        if key.__class__ is schema.key_type and isinstance(raw, bytes):
            with suppress(KeyDecodeError):  # The reader reports that.
                found = decode(raw)
                is_changed = found != key and (
                    is_compared_by_fields(key) or encode_key_json(found) != encode_key_json(key)
                )
                if is_changed and any(topic in each.topics for each in iter_input_topics(app)):
                    warnings.warn_read_back_changed(key, found)
        return raw

    return encode_and_verify


def _build_key_encoder(
    app: AppT, schema: SchemaT, topic: str, warnings: AmbiguousKeyWarnings
) -> Callable[[Any], bytes | None]:
    registry, kind, serializer = app.serializers, schema.key_type, _get_key_serializer(app, schema)
    if is_typed_key_without_serializer(registry, kind, serializer):
        return _build_typed_key_encoder(app, schema, topic, warnings)
    takes_any = serializer in RAW and _is_repartition_topic(app, topic)
    takes_numbers, takes_json = (
        serializer in RAW and kind in _NUMBERS,
        is_json_serializer(serializer),
    )

    def encode_generic(key: Any) -> bytes | None:
        if key is None or key.__class__ is bytes:
            return key
        if takes_json and not isinstance(key, ModelT | bytes):
            if kind is not None and check_key_lossless(key):
                warnings.warn_private_fields(key)
            return encode_key_json(key)
        encoded = registry.dumps_key(kind, key, serializer=schema.key_serializer)
        if takes_any and not isinstance(encoded, bytes):
            return to_record_key(encode_canonical_key(key))
        is_number = takes_numbers and to_builtin_scalar(key).__class__ in (int, kind)
        return to_record_key(encode_key_json(key)) if is_number else encoded

    def encode_text(key: Any) -> bytes | None:
        return key.encode() if key.__class__ is str else encode_generic(key)

    if kind in (str, bytes) and not schema.key_serializer:
        return encode_text if type(registry) is Registry else encode_generic
    return with_json_fast_path(serializer, encode_generic)


def _build_typed_key_encoder(
    app: AppT, schema: SchemaT, topic: str, warnings: AmbiguousKeyWarnings
) -> Callable[[Any], bytes | None]:
    """Return a JSON key encoder for a topic that has a key type but no key serializer.

    It is used for key types that Faust cannot decode, such as `UUID` or a dataclass.
    """
    registry, quoting = app.serializers, get_key_quoting(app)
    decode = build_key_decoder(registry, schema.key_type, None)

    def decodes_to(raw: bytes, key: Any) -> bool:
        try:
            return decode(raw) == key
        except KeyDecodeError:
            return False

    def encode(key: Any) -> bytes | None:
        if key is None or key.__class__ is bytes:
            return key
        if isinstance(key, ModelT):
            return registry.dumps_key(None, key, serializer="json")
        if check_key_lossless(key):
            warnings.warn_private_fields(key)
        text = encode_key_json(key)
        if quoting.has_quoted_keys(topic):
            return text
        plain = to_record_key(text)
        # "17" keeps its quotes if the type is ``int | str``.
        is_mistaken = plain is not text and _is_json(plain) and not decodes_to(plain, key)
        return text if is_mistaken and decodes_to(text, key) else plain

    return encode


def build_key_header(topic: str, key: Any, warnings: AmbiguousKeyWarnings) -> tuple[str, bytes]:
    """Return a Kafka header that preserves a key's Python type across a repartition topic.

    The header is needed if decoding the record's key bytes would not give back the original
    key. It holds the key together with its type, and `decode_key_header` restores the key.
    """
    return KEY_HEADER, b"%b %b" % (topic.encode(), _describe_key(key, warnings))


def _describe_key(key: Any, warnings: AmbiguousKeyWarnings) -> bytes:
    """Return the name of a key's class, a space, and the key's JSON."""
    cls: type[Any] = key.__class__
    if not (isinstance(key, Enum) or has_fields(cls)):
        return b"%b %b" % (_describe_items(key, warnings), encode_typed_value(key)[0])
    name = f"{cls.__module__}:{cls.__qualname__}"
    row = encode_full_key_json(key) if check_key_lossless(key) else encode_key_json(key)
    is_tuple = is_named_tuple(cls)
    found = _read_back_key(cls, row) if is_tuple or is_compared_by_fields(key) else key
    if found != key:
        # The type hint of a plain tuple has the types of the items.
        items = encode_typed_value((*cast("tuple[Any, ...]", key),))[0] if is_tuple else None
        if items is not None and has_type_hint(items) and (*decode_typed_value(items),) == key:
            row = items
        elif found is not None and _differs_only_in_types(key, found):
            warnings.warn_read_back_changed(key, found)
        else:
            name = _INEXACT
    return b"%b %b" % (name.encode(), row)


def _describe_items(key: Any, warnings: AmbiguousKeyWarnings) -> bytes:
    """Return the class name of a container with models in it, or else empty bytes.

    As plain data, equal models could differ, such as those with the prices 1.5 and 1.50.
    """
    if not _contains_model(key):
        return b""
    items = [_describe_key(each, warnings) for each in key]
    if any(each.startswith(_INEXACT.encode()) for each in items):
        warnings.warn_read_back_changed(key, read_json(encode_key_json(key)))
        return b""
    return b",".join([type(key).__name__.encode(), *map(b64encode, items)])


def _contains_model(key: Any) -> bool:
    return key.__class__ in _CONTAINERS.values() and any(
        is_compared_by_fields(each) or _contains_model(each) for each in key
    )


def _differs_only_in_types(key: Any, found: Any) -> bool:
    """Return whether ``found`` has the values of ``key``, or their string forms."""
    text, other = encode_key_json(key), encode_key_json(found)
    members = read_json(text)
    if members.__class__ is dict and not members.keys() <= (get_field_values(key) or {}).keys():
        return text == other  # A renamed field may not have been read, and have its default.
    return text.replace(b'"', b"") == other.replace(b'"', b"")


def _read_back_key(cls: type[Any], row: bytes) -> Any:
    """Decode a key's JSON as the class ``cls``. Return None if that fails."""
    try:
        reader = get_model_reader(cls, ModelDataOrigin.STORED)
        return None if reader is None else _build_json_key_decoder(reader)(row)
    except ConfigError, KeyDecodeError:
        return None


def decode_key_header(topic: str, header: bytes) -> Any:
    """Restore a repartitioned record's key, with its Python type, from a record header.

    `build_key_header` creates the header. Return None if the header was written for another
    topic.

    The key's class is looked up only in modules that are already imported. If the class is not
    found, the key is returned as plain JSON data.
    """
    if not header.startswith(topic.encode() + b" "):
        return None
    return _restore_key(topic, header.partition(b" ")[2])


def _restore_key(topic: str, description: bytes) -> Any:
    """Reverse `_describe_key`."""
    name, _, row = description.partition(b" ")
    container, *items = name.decode().split(",")
    if container in _CONTAINERS:
        return _CONTAINERS[container](_restore_key(topic, b64decode(each)) for each in items)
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
    if is_named_tuple(found) and has_type_hint(row):
        return found._make(decode_typed_value(row))
    is_named = has_fields(found) or (isinstance(found, type) and issubclass(found, Enum))
    reader = get_model_reader(found, ModelDataOrigin.STORED) if is_named else None
    return decode_typed_value(row) if reader is None else _build_json_key_decoder(reader)(row)
