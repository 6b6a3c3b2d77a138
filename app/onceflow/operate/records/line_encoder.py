"""Makes records of lines, as the application writes them: for ``try`` and ``topic send`` alike.

A line is a value, a key and a value, or a record printed by ``topic read -o json`` or ``kcat -J``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from onceflow.columns.json_parsing import read_json
from onceflow.engine.adapter.joins import topic_as_read
from onceflow.engine.serde.json_codec import is_json
from onceflow.engine.serde.schema_codec import SchemaPart
from onceflow.engine.serde.topic_codecs import Codecs, value_decoder
from onceflow.errors import OnceflowError
from onceflow.kafka.records import Headers
from onceflow.operate.records.json_records import Printed, read_printed
from onceflow.operate.records.line_columns import ColumnOptions, ColumnReader, is_json_text
from onceflow.operate.records.line_parser import Fields, Line, key_bytes, unfit

_KEY_BEFORE: Final = re.compile(r"""[^{\["]*?([\t:;|,]) *[{\[]""")


class LineForm(NamedTuple):
    """Where lines have the parts of a record; `ColumnOptions` describes all but ``fields``."""

    fields: Fields
    separator: str | None = None
    null: str | None = None
    has_headers: bool | None = None


class LineRecord(NamedTuple):
    """A line as a record; ``time_s`` is None for the present time."""

    key: bytes | None
    value: bytes | None
    time_s: float | None
    headers: Headers


class LineWriter:
    """Makes records of the lines for one topic."""

    def __init__(self, app: Any, topic: str, form: LineForm) -> None:
        self._topic = topic
        self._form = form
        self._codecs: Codecs | None = None
        self._is_json = False
        if app is not None:
            described: Any = topic_as_read(app, topic)
            self._codecs, schema = described.codecs, described.schema
            self._read = value_decoder(app.serializers, schema.value_type, "json")
            is_text = schema.value_type in (str, bytes) and not schema.value_serializer
            serializer = schema.value_serializer or app.serializers.value_serializer
            self._is_json = not is_text and is_json(serializer)
        options = ColumnOptions(form.separator, form.null, form.has_headers)
        schemas = None if self._codecs is None else self._codecs.schemas
        self._key_schema = None if schemas is None else schemas.keys
        has_schema = schemas is not None and schemas.values is not None
        self._columns = ColumnReader(options, is_json=self._is_json or has_schema)

    async def record(self, line: Line) -> LineRecord:
        """Return the record of a line."""
        printed = read_printed(line.text)
        if printed is not None:
            return await self._printed(line, printed)
        key_text, text, time_s, headers = self._columns.split(line)
        key = None if key_text is None else key_text.encode()
        if key is not None:
            key = await self._printed_key(
                line, key, key if self._key_schema and is_json_text(key.decode()) else None
            )
        elif self._form.separator is None and text is not None:
            line = Line(line.number, text)
            self._check(line)
            field, field_time_s = self._form.fields.of(line)
            key = await self._key(line, field)
            time_s = time_s if field_time_s is None else field_time_s
        value = None if text is None else await self._value(line, text)
        return LineRecord(key, value, time_s, headers)

    async def _printed(self, line: Line, printed: Printed) -> LineRecord:
        """Return the record of a line that a tool printed as JSON."""
        if printed.error is not None:
            why = f"lacks a key or value that kcat could not decode ({printed.error})"
            raise unfit(line, why, "Correct kcat's options -s and -r, or remove the line")
        key, value = await self._printed_key(line, printed.key, printed.key_json), printed.value
        if value is not None and not printed.is_written:
            value = await self._value(line, value.decode())
        return LineRecord(key, value, printed.time_s, printed.headers)

    async def _printed_key(self, line: Line, key: bytes | None, json: bytes | None) -> bytes | None:
        """Return a key as it was printed, or encoded again if a schema decoded it to ``json``."""
        if json is None or self._key_schema is None:
            return key
        return await self._by_schema(line, self._key_schema, partial(read_json, json))

    def _check(self, line: Line) -> None:
        """Refuse a line that has its key before the JSON, which would become part of the value."""
        before = _KEY_BEFORE.match(line.text) if self._is_json else None
        if before is not None:
            raise unfit(
                line,
                f"has text before its JSON, but the values of {self._topic} are JSON",
                "If that text is the key, as kcat and Kafka's console tools print it, add "
                f"--key-separator {before[1]!r}",
            )

    async def _key(self, line: Line, key: Any) -> bytes | None:
        codecs = self._codecs
        if codecs is None:
            return key_bytes(_as_it_is, key)
        if key is None or self._key_schema is None:
            return key_bytes(codecs.encode_key, key)
        return await self._by_schema(line, self._key_schema, lambda: key)

    async def _value(self, line: Line, text: str) -> bytes | None:
        """Return a value: the text, or the application's form of its JSON if it names a schema."""
        codecs, raw = self._codecs, text.encode()
        if codecs is None or codecs.schemas is None or codecs.schemas.values is None:
            return raw
        return await self._by_schema(line, codecs.schemas.values, partial(self._read, raw))

    async def _by_schema(
        self, line: Line, part: SchemaPart, read: Callable[[], Any]
    ) -> bytes | None:
        try:
            found = read()
            await part.prepared(found)
            return part.encode(found)
        except OnceflowError:
            raise
        except Exception as error:
            why = f"does not match the schema of {self._topic}: {error}"
            raise unfit(line, why, "Use the fields and types of the schema") from error


def _as_it_is(key: Any) -> Any:
    return key
