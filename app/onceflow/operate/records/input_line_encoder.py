"""Converts lines of text to Kafka records, for ``onceflow try`` and ``onceflow topic send``.

The application's serializers encode the records. A line can hold a value, a key and a value, or a
whole record as printed by ``onceflow topic read -o json`` or ``kcat -J``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from functools import partial
from types import UnionType
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin

from onceflow.engine.adapter.joins import find_declared_topic
from onceflow.engine.serde.schema_codec import SchemaSerde
from onceflow.engine.serde.topic_codecs import TopicCodecs, build_value_decoder
from onceflow.errors import ConfigError, OnceflowError
from onceflow.operate.records.console_line_splitting import (
    ConsoleLineSplitter,
    InputColumnOptions,
    is_json_text,
)
from onceflow.operate.records.input_line_reader import (
    InputLine,
    KeyTimeExtractor,
    build_line_error,
    encode_line_key,
)
from onceflow.operate.records.input_splitting import JSON_START, ArrayMeaning, InputLayout
from onceflow.operate.records.json_records import ParsedJsonRecord, parse_json_record_line
from onceflow.serialization.json_parsing import read_json
from onceflow.serialization.topics.json_codec import is_json_serializer

_KEY_BEFORE_JSON: Final = re.compile(r"""[^{\["]*?([\t:;|,]) *[{\[]""")


class LineFormat(NamedTuple):
    """The options for turning a line of input into a record. See also `InputColumnOptions`."""

    fields: KeyTimeExtractor
    separator: str | None = None
    null: str | None = None
    has_headers: bool | None = None
    is_verbatim: bool = False


class EncodedLineRecord(NamedTuple):
    """A record encoded from an input line. A ``time_s`` of None means the current time."""

    key: bytes | None
    value: bytes | None
    time_s: float | None
    headers: list[tuple[str, bytes | None]]


class LineToRecordEncoder:
    """Encodes the lines of one input as records of one topic.

    Attributes:
        layout: how to split the input into such lines.
    """

    def __init__(self, app: Any, topic: str, line_format: LineFormat) -> None:
        self._topic = topic
        self._line_format = line_format
        self._codecs: TopicCodecs | None = None
        self._is_json = False
        value_type = None
        if app is not None:
            described: Any = find_declared_topic(app, topic)
            self._codecs, schema = described.codecs, described.schema
            value_type = schema.value_type
            self._decode_value = build_value_decoder(app.serializers, schema.value_type, "json")
            is_text = schema.value_type in (str, bytes) and not schema.value_serializer
            serializer = schema.value_serializer or app.serializers.value_serializer
            self._is_json = not is_text and is_json_serializer(serializer)
        options = InputColumnOptions(
            line_format.separator, line_format.null, line_format.has_headers
        )
        schemas = None if self._codecs is None else self._codecs.schemas
        self._key_schema = None if schemas is None else schemas.keys
        has_schema = schemas is not None and schemas.values is not None
        self._columns = ConsoleLineSplitter(options, is_json=self._is_json or has_schema)
        has_fields = line_format.fields.has_fields
        self._needs_json = self._is_json or has_schema or has_fields
        self._first_non_json: ConfigError | None = None
        is_by_line = line_format.is_verbatim or line_format.separator is not None
        self.layout = InputLayout(
            is_by_line=is_by_line,
            is_json=self._needs_json and not is_by_line,
            arrays=ArrayMeaning.RECORDS if has_fields else _find_array_meaning(value_type),
            is_parsed=has_fields or has_schema,
        )

    async def encode_line(self, line: InputLine) -> EncodedLineRecord:
        """Encode one input line as a record."""
        printed = parse_json_record_line(line.text)
        if printed is not None:
            self._needs_json = True  # Other text among printed records is no record.
            if self._first_non_json is not None:
                raise self._first_non_json
            return await self._encode_printed_record(line, printed)
        key_text, text, time_s, headers = self._columns.split(line)
        if text is not None and not self._line_format.is_verbatim:
            self._check_json(line, text)
        key = None if key_text is None else key_text.encode()
        if key is not None:
            key = await self._encode_printed_key(
                line, key, key if self._key_schema and is_json_text(key.decode()) else None
            )
        elif self._line_format.separator is None and text is not None:
            line = InputLine(line.number, text)
            field, field_time_s = self._line_format.fields.extract(line)
            key = await self._encode_key(line, field)
            time_s = time_s if field_time_s is None else field_time_s
        value = None if text is None else await self._encode_value(line, text)
        return EncodedLineRecord(key, value, time_s, headers)

    async def _encode_printed_record(
        self, line: InputLine, printed: ParsedJsonRecord
    ) -> EncodedLineRecord:
        """Encode a record that ``topic read -o json`` or ``kcat -J`` has printed."""
        if printed.error is not None:
            why = f"lacks a key or value that kcat could not decode ({printed.error})"
            raise build_line_error(
                line, why, "Correct kcat's options -s and -r, or remove the line"
            )
        key, value = (
            await self._encode_printed_key(line, printed.key, printed.key_json),
            printed.value,
        )
        if value is not None and not printed.is_written:
            value = await self._encode_value(line, value.decode())
        return EncodedLineRecord(key, value, printed.time_s, printed.headers)

    async def _encode_printed_key(
        self, line: InputLine, key: bytes | None, json: bytes | None
    ) -> bytes | None:
        """Return the bytes to send for the key that was read from an input line.

        ``key`` is normally sent unchanged. But if the topic has a key schema and the line gives
        the key as JSON, ``json`` is encoded with that schema instead.
        """
        if json is None or self._key_schema is None:
            return key
        return await self._encode_with_schema(line, self._key_schema, partial(read_json, json))

    def _check_json(self, line: InputLine, value: str) -> None:
        """Reject a value that is not JSON, if the topic, the options or other values call for it.

        Among JSON values, other text is a title, a comment or a fragment, and not a record.
        """
        self._needs_json = self._needs_json or bool(JSON_START.match(value))
        if self._first_non_json is None:
            try:
                read_json(value)
            except ValueError as error:
                self._first_non_json = self._build_non_json_error(line, value, error)
        if self._needs_json and self._first_non_json is not None:
            raise self._first_non_json

    def _build_non_json_error(self, line: InputLine, value: str, error: ValueError) -> ConfigError:
        remedy = self.layout.advise_on_invalid_json(value)
        if self._line_format.separator is None and (before := _KEY_BEFORE_JSON.match(value)):
            remedy += f". If it starts with a key, add --key-separator {before[1]!r}"
            if self._line_format.fields.has_fields:
                remedy += " in place of --key and --time"
        cause = getattr(error, "msg", error)  # Its own line number is always 1.
        return build_line_error(line, f"is not valid JSON: {cause}", remedy)

    async def _encode_key(self, line: InputLine, key: Any) -> bytes | None:
        codecs = self._codecs
        if codecs is None:
            return encode_line_key(_return_key_unchanged, key)
        if key is None or self._key_schema is None:
            return encode_line_key(codecs.encode_key, key)
        return await self._encode_with_schema(line, self._key_schema, lambda: key)

    async def _encode_value(self, line: InputLine, text: str) -> bytes | None:
        """Encode a value with the topic's schema if it has one, and otherwise as UTF-8 text."""
        codecs, raw = self._codecs, text.encode()
        if codecs is None or codecs.schemas is None or codecs.schemas.values is None:
            return raw
        return await self._encode_with_schema(
            line, codecs.schemas.values, partial(self._decode_value, raw)
        )

    async def _encode_with_schema(
        self, line: InputLine, serde: SchemaSerde, read: Callable[[], Any]
    ) -> bytes | None:
        try:
            value = read()
            await serde.prepare_writer(value)
            return serde.encode(value)
        except OnceflowError:
            raise
        except Exception as error:
            why = f"does not match the schema of {self._topic}: {error}"
            raise build_line_error(line, why, "Use the fields and types of the schema") from error


def _find_array_meaning(value_type: Any) -> ArrayMeaning:
    """Return what an array in the input stands for, given the topic's ``value_type``."""
    if value_type in (int, float, Decimal):
        return ArrayMeaning.RECORDS
    return ArrayMeaning.VALUE if _may_be_array(value_type) else ArrayMeaning.UNKNOWN


def _may_be_array(value_type: Any) -> bool:
    value_type = getattr(value_type, "__value__", value_type)  # The target of a type alias.
    kind: Any = get_origin(value_type) or value_type
    if kind in (UnionType, Annotated):
        return any(map(_may_be_array, get_args(value_type)))
    if not isinstance(kind, type) or issubclass(kind, (Mapping, str, bytes)):
        return False
    return (
        issubclass(kind, Collection)
        or getattr(value_type, "__pydantic_root_model__", False)
        or getattr(getattr(value_type, "__struct_config__", None), "array_like", False)
    )


def _return_key_unchanged(key: Any) -> Any:
    return key
