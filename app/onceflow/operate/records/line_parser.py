"""Reads lines of text as records: value, key and time.

Lines come from a file, a pipe or the keyboard. The byte order mark determines the encoding; without
one it is UTF-8. A thread reads input that is not a file, so that the event loop never waits for a
person who types.
"""

from __future__ import annotations

import asyncio
import codecs
import io
import os
import threading
from collections.abc import AsyncGenerator, Callable, Iterator
from io import FileIO, RawIOBase
from stat import S_ISREG
from typing import Any, NamedTuple, cast

from onceflow.columns.json_parsing import plain_json, read_json
from onceflow.columns.timestamps import ms_of
from onceflow.errors import ConfigError
from onceflow.safe_text import utf8

_CHUNK_BYTES = 1 << 16
_LINE_BYTES_MAX = 1 << 24
"""Kafka takes no record as long as a longer line."""

_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


_WRONG = "\udcff"
"""Replaces bytes that are no text: half of a surrogate pair, which no decoder returns."""

_MARKING = "onceflow-marking"
_MISSING = object()

codecs.register_error(_MARKING, lambda error: (_WRONG, cast("UnicodeDecodeError", error).end))


class Line(NamedTuple):
    """A line that is not empty, with its blanks, and its number from 1 on."""

    number: int
    text: str


def lines_of(source: RawIOBase, name: str) -> Iterator[list[Line]]:
    """Yield the lines of a source; lines that arrive together are in one list. Blocks.

    The source is unbuffered, so that a read returns the bytes that have arrived. Errors name it.
    """
    chunk, encoding = _begun(source)
    decoder = codecs.getincrementaldecoder(encoding)(_MARKING)
    number, is_open = 0, True
    begun = io.StringIO()  # An unfinished line; joining texts would copy it each time.
    while is_open:
        is_open = bool(chunk)
        *texts, rest = decoder.decode(chunk, final=not is_open).split("\n")
        if texts:
            texts[0] = begun.getvalue() + texts[0]
            begun = io.StringIO()
        if begun.tell() + len(rest) > _LINE_BYTES_MAX:
            raise ConfigError(
                f"Line {number + len(texts) + 1} of {name} is longer than {_LINE_BYTES_MAX:,} "
                "characters. The preceding lines were processed. Write one record per line."
            )
        begun.write(rest)
        if not is_open:
            texts.append(begun.getvalue())
        found: list[Line] = []
        for number, text in enumerate(texts, number + 1):  # noqa: B020 - goes on counting
            if _WRONG in text:
                if found:
                    yield found
                raise ConfigError(
                    f"Line {number} of {name} is not valid {encoding.upper()}. The preceding "
                    "lines were processed. Save the input as UTF-8."
                )
            line = text[:-1] if text[-1:] == "\r" else text
            if line.strip(" "):  # Tabs alone are columns without values.
                found.append(Line(number, line))
        if found:
            yield found
        chunk = source.read(_CHUNK_BYTES) if is_open else b""


def _begun(source: RawIOBase) -> tuple[bytes, str]:
    """Return the first bytes of a source, and its encoding."""
    chunk = more = source.read(_CHUNK_BYTES) or b""
    while more and any(mark != chunk and mark.startswith(chunk) for mark, _ in _MARKS):
        more = source.read(1) or b""
        chunk += more
    return chunk, next((each for mark, each in _MARKS if chunk.startswith(mark)), "utf-8")


def _opened(opening: Callable[[], FileIO], name: str) -> FileIO:
    try:
        return opening()
    except OSError as error:
        raise ConfigError(
            f"{name} cannot be read: {error.strerror}. Check the path and its permissions."
        ) from error


async def arriving(opening: Callable[[], FileIO], name: str) -> AsyncGenerator[list[Line]]:
    """Yield lines as `lines_of` does, but let the event loop run meanwhile."""
    source = _opened(opening, name)
    if S_ISREG(os.fstat(source.fileno()).st_mode):
        with source:
            for lines in lines_of(source, name):
                yield lines
        return
    loop = asyncio.get_running_loop()
    arrived: asyncio.Queue[list[Line] | ConfigError | OSError | None] = asyncio.Queue(1)

    def post(each: list[Line] | ConfigError | OSError | None) -> None:
        asyncio.run_coroutine_threadsafe(arrived.put(each), loop).result()

    def read() -> None:
        try:
            with source:
                for lines in lines_of(source, name):
                    post(lines)
        except (ConfigError, OSError) as error:
            post(error)
        else:
            post(None)

    # The thread would keep the process alive while nobody types.
    threading.Thread(target=read, name="onceflow-lines", daemon=True).start()
    while (lines := await arrived.get()) is not None:
        if isinstance(lines, Exception):
            raise lines
        yield lines


class Fields:
    """Names the fields of the lines' JSON objects that hold a record's key and time."""

    def __init__(self, key: str | None = None, time: str | None = None) -> None:
        self._key = key
        self._time = time
        self._had_key = False

    def of(self, line: Line) -> tuple[Any, float | None]:
        """Return key and time of a line's record, the time in seconds since 1970.

        A line may lack the key's field, since some programs do not write null. But if no line so
        far had the field, its name is misspelled.
        """
        if self._key is None and self._time is None:
            return None, None
        try:
            value = read_json(line.text)
        except ValueError as error:
            raise unfit(line, f"is not valid JSON: {error}") from error
        if not isinstance(value, dict):
            raise unfit(line, "is not a JSON object")
        found = cast("dict[str, Any]", value)
        return self._key_in(line, found), self._time_in(line, found)

    def _key_in(self, line: Line, found: dict[str, Any]) -> Any:
        key = None if self._key is None else _field(found, self._key)
        if key is _MISSING:
            if self._had_key:
                return None
            raise _without(line, found, cast("str", self._key))
        self._had_key = True
        if isinstance(key, str) and utf8(key) != key.encode(errors="ignore"):
            raise unfit(
                line, f"has an invalid key in {self._key!r}: it contains an unpaired surrogate"
            )
        return key

    def _time_in(self, line: Line, found: dict[str, Any]) -> float | None:
        if self._time is None:
            return None
        time = _field(found, self._time)
        if time is _MISSING:
            raise _without(line, found, self._time)
        try:
            return seconds_of(time)
        except ValueError as error:
            raise unfit(
                line,
                f"has no valid timestamp in {self._time!r}: {error}",
                "Use ISO 8601, such as 2026-01-31T15:00:00Z, or seconds, milliseconds, "
                "microseconds or nanoseconds since 1970",
            ) from error


def _field(value: Any, path: str) -> Any:
    """Return a field of nested objects, or `_MISSING`. A name with dots precedes a nested field."""
    if not isinstance(value, dict):
        return _MISSING
    fields = cast("dict[str, Any]", value)
    if path in fields:
        return fields[path]
    name, dot, rest = path.partition(".")
    return _field(fields.get(name), rest) if dot else _MISSING


def _without(line: Line, found: dict[str, Any], path: str) -> ConfigError:
    """Return the error for a missing field, with the fields of the object that lacks it."""
    outer = path
    while outer := outer.rpartition(".")[0]:
        if isinstance(inner := _field(found, outer), dict):
            found = cast("dict[str, Any]", inner)
            break
    whose = f"The fields of {outer!r}" if outer else "Its fields"
    return unfit(line, f"has no field {path!r}", f"{whose} are {', '.join(found) or 'none'}")


def unfit(line: Line, why: str, remedy: str = "Write one JSON object per line") -> ConfigError:
    """Return the error for a line that cannot become a record."""
    return ConfigError(
        f"Line {line.number} {why}. The preceding lines were processed. {remedy}. The line is: "
        f"{line.text[:80]}"
    )


def key_bytes(encode: Callable[[Any], Any], key: Any) -> bytes | None:
    """Return the key of a record from the key in a line.

    Args:
        encode: the function with which the application writes keys. One that writes only text
            returns other values unchanged; they become the JSON text of the line.
        key: any JSON; None for a record without a key.
    """
    if key is None:
        return None
    written = encode(key)
    if isinstance(written, bytes):
        return written
    return written.encode() if isinstance(written, str) else plain_json(key)


def seconds_of(time: Any) -> float:
    """Return a time as seconds since 1970, cut to the ms, so that it stays in its window.

    Raises:
        ValueError: the time has another form than those of `ms_of`, or is after the year 9999.
    """
    return ms_of(time) / 1000
