"""Makes records of lines, as the application writes them: for ``try`` and ``topic send`` alike.

A line is a value, a key and a value, or a record printed by ``topic read -o json`` or ``kcat -J``.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from onceflow.engine.adapter.joins import topic_as_read
from onceflow.engine.records.codecs import Codecs, value_decoder
from onceflow.engine.records.json_codec import is_json
from onceflow.engine.records.schema_codec import SchemaPart
from onceflow.errors import OnceflowError
from onceflow.kafka.records import Headers
from onceflow.operate.line_records import Fields, Line, key_bytes, unfit
from onceflow.operate.printed_records import read_printed

_TIME: Final = re.compile(r"(?:Create|LogAppend)Time:([0-9]+)\t")
"""How Kafka's console consumer prints times, with ``print.timestamp``."""

_KEY_BEFORE: Final = re.compile(r"""[^{\["]*?([\t:;|,]) *[{\[]""")


class LineForm(NamedTuple):
    """Where lines have the key and the time of a record."""

    fields: Fields
    separator: str | None = None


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
        self._fields, self._separator = form
        self._codecs: Codecs | None = None
        self._is_json = False
        if app is not None:
            described: Any = topic_as_read(app, topic)
            self._codecs, schema = described.codecs, described.schema
            self._read = value_decoder(app.serializers, schema.value_type, "json")
            is_text = schema.value_type in (str, bytes) and not schema.value_serializer
            serializer = schema.value_serializer or app.serializers.value_serializer
            self._is_json = not is_text and is_json(serializer)

    async def record(self, line: Line) -> LineRecord:
        """Return the record of a line."""
        printed = read_printed(line.text)
        if printed is not None:
            if printed.is_written or printed.value is None:
                return LineRecord(*printed[:4])
            value = await self._value(line, printed.value.decode())
            return LineRecord(printed.key, value, printed.time_s, printed.headers)
        if self._separator is not None:
            return await self._separated(line, self._separator)
        self._check(line)
        key, time_s = self._fields.of(line)
        return LineRecord(
            await self._key(line, key), await self._value(line, line.text), time_s, []
        )

    async def _separated(self, line: Line, separator: str) -> LineRecord:
        """Return the record of a line as ``kcat -K`` and Kafka's console tools have it."""
        time = _TIME.match(line.text)
        key, found, text = line.text[time.end() if time else 0 :].partition(separator)
        if not found:
            raise unfit(
                line,
                f"has no {separator!r} after its key",
                "Write each line as KEY, the separator, and VALUE",
            )
        has_key = key not in {"", "null"}  # as kcat and Kafka's tools print that there is none
        time_s = int(time[1]) / 1000 if time else None
        value = await self._value(line, text)
        return LineRecord(key.encode() if has_key else None, value, time_s, [])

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
        if key is None or codecs.schemas is None or codecs.schemas.keys is None:
            return key_bytes(codecs.encode_key, key)
        return await self._by_schema(line, codecs.schemas.keys, lambda: key)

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
