"""Reads input lines, and extracts each record's key and timestamp.

Lines come from a file, a pipe or the keyboard. A thread reads input that is not a file, so that
interactive input never blocks the event loop.
"""

from __future__ import annotations

import asyncio
import codecs
import io
import json
import os
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from datetime import date, tzinfo
from io import FileIO, RawIOBase
from stat import S_ISREG
from typing import Any, NamedTuple, cast

from onceflow.columns.time_reading import parse_unambiguous_text
from onceflow.columns.timestamp_parsing import UnknownZone, Zone, parse_timestamp_ms
from onceflow.errors import ConfigError
from onceflow.serialization.json_parsing import encode_plain_json, read_json
from onceflow.text_sanitizing import encode_utf8

_CHUNK_BYTES = 1 << 16
_HEAD_BYTES = 4
_LINE_BYTES_MAX = 1 << 24
"""Maximum line length. Kafka would not accept a longer record."""

INVALID_BYTE_MARK = "\udcff"
"""The character that replaces undecodable input bytes, so that they can be detected later.

It is a lone surrogate, which no decoder returns for valid input.
"""

MARK_INVALID_BYTES = "onceflow-marking"
_MISSING = object()

codecs.register_error(
    MARK_INVALID_BYTES, lambda error: (INVALID_BYTE_MARK, cast("UnicodeDecodeError", error).end)
)


class InputLine(NamedTuple):
    """A non-empty input line, including its whitespace, and its 1-based line number."""

    number: int
    text: str


def read_line_batches(source: RawIOBase, name: str) -> Iterator[list[InputLine]]:
    """Yield each group of lines that arrived together from ``source``, with blocking I/O.

    ``source`` must be unbuffered, so that a read returns as soon as bytes arrive. ``name``
    identifies it in error messages.
    """
    chunk = _read_head(source)
    encoding = json.detect_encoding(chunk)
    decoder = codecs.getincrementaldecoder(encoding)(MARK_INVALID_BYTES)
    number, is_open = 0, True
    partial_line = io.StringIO()  # The unfinished line; concatenation would copy it each time.
    while is_open:
        is_open = bool(chunk)
        *texts, rest = decoder.decode(chunk, final=not is_open).split("\n")
        if texts:
            texts[0] = partial_line.getvalue() + texts[0]
            partial_line = io.StringIO()
        if partial_line.tell() + len(rest) > _LINE_BYTES_MAX:
            raise ConfigError(
                f"Line {number + len(texts) + 1} of {name} is longer than {_LINE_BYTES_MAX:,} "
                "characters. The preceding lines were processed. Write one record per line."
            )
        partial_line.write(rest)
        if not is_open:
            texts.append(partial_line.getvalue())
        batch: list[InputLine] = []
        for number, text in enumerate(texts, number + 1):  # noqa: B020 - continues counting
            if INVALID_BYTE_MARK in text:
                if batch:
                    yield batch
                raise ConfigError(
                    f"Line {number} of {name} is not valid {encoding.removesuffix('-sig').upper()}."
                    " The preceding lines were processed. Save the input as UTF-8."
                )
            line = text[:-1] if text[-1:] == "\r" else text
            if line.strip(" "):  # Tabs alone are columns without values.
                batch.append(InputLine(number, line))
        if batch:
            yield batch
        chunk = source.read(_CHUNK_BYTES) if is_open else b""


def _read_head(source: RawIOBase) -> bytes:
    head = b""
    while len(head) < _HEAD_BYTES and b"\n" not in head and (more := source.read(_CHUNK_BYTES)):
        head += more
    return head


def _open_input_file(open_file: Callable[[], FileIO], name: str) -> FileIO:
    try:
        return open_file()
    except OSError as error:
        raise ConfigError(
            f"{name} cannot be read: {error.strerror}. Check the path and its permissions."
        ) from error


async def stream_line_batches(
    open_file: Callable[[], FileIO], name: str
) -> AsyncGenerator[list[InputLine]]:
    """Open a file and yield its lines in batches, like an async `read_line_batches`.

    A pipe or terminal may wait a long time for input, so a separate thread reads it. A
    regular file is read directly on the event loop. ``name`` identifies the file in error
    messages.
    """
    source = _open_input_file(open_file, name)
    if S_ISREG(os.fstat(source.fileno()).st_mode):
        with source:
            for lines in read_line_batches(source, name):
                yield lines
        return
    loop = asyncio.get_running_loop()
    arrived: asyncio.Queue[list[InputLine] | ConfigError | OSError | None] = asyncio.Queue(1)

    def put_in_event_loop_queue(each: list[InputLine] | ConfigError | OSError | None) -> None:
        asyncio.run_coroutine_threadsafe(arrived.put(each), loop).result()

    def read_lines_in_thread() -> None:
        try:
            with source:
                for lines in read_line_batches(source, name):
                    put_in_event_loop_queue(lines)
        except (ConfigError, OSError) as error:
            put_in_event_loop_queue(error)
        else:
            put_in_event_loop_queue(None)

    # A non-daemon thread would keep the process alive while it waits for input.
    threading.Thread(target=read_lines_in_thread, name="onceflow-lines", daemon=True).start()
    while (lines := await arrived.get()) is not None:
        if isinstance(lines, Exception):
            raise lines
        yield lines


class KeyTimeExtractor:
    """Extracts a record's key and timestamp from named fields of a line's JSON object."""

    def __init__(
        self, key: str | None = None, time: str | None = None, zone: tzinfo | None = None
    ) -> None:
        self._zone = zone
        self._key = key
        self._time = time
        self._had_key = False
        self.has_key = key is not None

    def extract(self, line: InputLine) -> tuple[Any, float | None]:
        """Return the key and the Unix timestamp from the configured fields of a JSON line.

        A missing key field gives the key None, because JSON writers often omit nulls. But if no
        earlier line had that field, the field name is probably misspelled, so an error is raised.
        """
        if self._key is None and self._time is None:
            return None, None
        try:
            value = read_json(line.text)
        except ValueError as error:
            raise build_line_error(line, f"is not valid JSON: {error}") from error
        if not isinstance(value, dict):
            raise build_line_error(line, "is not a JSON object")
        fields = cast("dict[str, Any]", value)
        return self._extract_key(line, fields), self._extract_time(line, fields)

    def _extract_key(self, line: InputLine, fields: dict[str, Any]) -> Any:
        key = None if self._key is None else _get_nested_field(fields, self._key)
        if key is _MISSING:
            if self._had_key:
                return None
            raise _build_missing_field_error(line, fields, cast("str", self._key))
        self._had_key = True
        if isinstance(key, str) and encode_utf8(key) != key.encode(errors="ignore"):
            raise build_line_error(
                line, f"has an invalid key in {self._key!r}: it contains an unpaired surrogate"
            )
        return key

    def _extract_time(self, line: InputLine, fields: dict[str, Any]) -> float | None:
        if self._time is None:
            return None
        time = _get_nested_field(fields, self._time)
        if time is _MISSING:
            raise _build_missing_field_error(line, fields, self._time)
        unknown = UnknownZone()
        try:
            time_s = parse_timestamp_s(time, self._zone or unknown)
        except ValueError as error:
            raise build_line_error(
                line,
                f"has no valid timestamp in {self._time!r}: {error}",
                "Use ISO 8601, such as 2026-01-31T15:00:00Z, or seconds, milliseconds, "
                "microseconds or nanoseconds since 1970",
            ) from error
        if unknown.uses:
            raise build_line_error(
                line,
                f"has a time without a UTC offset in {self._time!r}: {unknown.example}",
                "Add its zone, as in --time-zone America/New_York or --time-zone UTC",
            )
        return time_s


def _get_nested_field(value: Any, path: str) -> Any:
    """Return the field at a dotted path such as ``a.b`` in nested dicts, or `_MISSING`.

    A dict key that is literally ``"a.b"`` takes precedence over the nested field.
    """
    if not isinstance(value, dict):
        return _MISSING
    fields = cast("dict[str, Any]", value)
    if path in fields:
        return fields[path]
    name, dot, rest = path.partition(".")
    return _get_nested_field(fields.get(name), rest) if dot else _MISSING


def _build_missing_field_error(line: InputLine, fields: dict[str, Any], path: str) -> ConfigError:
    """Return the error for a missing field, listing the fields that do exist."""
    outer = path
    while outer := outer.rpartition(".")[0]:
        if isinstance(inner := _get_nested_field(fields, outer), dict):
            fields = cast("dict[str, Any]", inner)
            break
    whose = f"The fields of {outer!r}" if outer else "Its fields"
    return build_line_error(
        line, f"has no field {path!r}", f"{whose} are {', '.join(fields) or 'none'}"
    )


def build_line_error(
    line: InputLine, why: str, remedy: str = "Write one JSON object per line"
) -> ConfigError:
    """Return the error for a line that cannot be converted to a record."""
    return ConfigError(
        f"Line {line.number} {why}. The preceding lines were processed. {remedy}. The line is: "
        f"{line.text[:80]}"
    )


def encode_line_key(encode: Callable[[Any], Any], key: Any) -> bytes | None:
    """Serialize a key that was extracted from an input line.

    Args:
        encode: the application's key serializer. If it returns neither bytes nor a string, the key
            is encoded as JSON instead.
        key: any JSON value; None for a record without a key.
    """
    if key is None:
        return None
    written = encode(key)
    if isinstance(written, bytes):
        return written
    return written.encode() if isinstance(written, str) else encode_plain_json(key)


def parse_timestamp_s(time: Any, zone: Zone) -> float:
    """Parse a time into seconds since 1970.

    The time is truncated to milliseconds, because rounding could move it into the next window.

    Raises:
        ValueError: The format is unknown or ambiguous, or the time is after the year 9999.
    """
    try:
        return parse_timestamp_ms(time, None, zone) / 1000
    except ValueError:
        written = parse_unambiguous_text(time.strip()) if isinstance(time, str) else None
        if not isinstance(written, date):
            raise
        return parse_timestamp_ms(written, None, zone) / 1000
