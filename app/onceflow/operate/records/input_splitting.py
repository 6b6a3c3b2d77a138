"""Splits the input of ``try``, ``topic send`` and ``simulate`` into the texts of its records.

A record is a line, unless the line starts a JSON object or array. Such a document may span lines,
share a line with others, or be an array of records. Python's JSON parser finds its end. Memory
holds one chunk of the input and the unfinished record, also within an array.
"""

from __future__ import annotations

import codecs
import io
import json
import os
import re
from collections.abc import Callable, Generator, Iterator
from enum import Enum, auto
from typing import Final, NamedTuple

from onceflow.errors import ConfigError
from onceflow.operate.records.input_line_reader import (
    INVALID_BYTE_MARK,
    MARK_INVALID_BYTES,
    InputLine,
    build_line_error,
)

JSON_START: Final = re.compile(
    r'[ \t\ufeff]*(?:\{[ \t]*(?:["}]|$)|\[[\[ \t]*(?:[{"]|[-\d.]+,|\]?$))', re.MULTILINE
)
"""The start of a JSON object or array, as opposed to text such as ``[INFO]`` or ``{name}``."""

_CHUNK_BYTES: Final = 1 << 16
_HEAD_BYTES: Final = 4
"""The number of bytes that `json.detect_encoding` looks at."""

_RECORD_CHARACTERS_MAX: Final = 1 << 24
"""Kafka would not accept a longer record."""

_BRACKET: Final = re.compile(r"[ \t\ufeff]*[{\[]")
_LINE: Final = re.compile(r"[^\n]*+\n")
_LINE_START: Final = re.compile(r"[^\n]{256}|[^\n]*+\n")
_NEXT: Final = re.compile(r"[ \t\n]*+(.)")
_NEXT_IN_LINE: Final = re.compile(r"[ \t\ufeff]*+(.)", re.DOTALL)
_FIRST_ELEMENT: Final = re.compile(r"\[[ \t\n]*+(.)")
_TEXT_AFTER_EMPTY_ARRAY: Final = re.compile(r"\[\s*+\]\s*+.")
_CUT_NUMBER: Final = re.compile(r"(?<=\d)[.eE+-]{0,2}\Z")
_STRING_OR_BLANKS: Final = re.compile(r'("(?:[^"\\]++|\\.)*+")|[ \t\n]+')
_PARSE_PREFIX: Final = json.JSONDecoder(parse_int=str, parse_float=str).raw_decode

type _Reading[T] = Generator[list[InputLine], None, T]
"""A step that may wait for input. Before it does, it yields the records that are complete."""


class ArrayMeaning(Enum):
    """What a JSON array at the top level of the input stands for."""

    RECORDS = auto()
    VALUE = auto()
    UNKNOWN = auto()
    """It holds records if its elements are objects, and then it must be the whole input."""


class InputLayout(NamedTuple):
    """What is known about an input before it is read.

    Fields:
        is_by_line: whether each line is a record, whatever it contains.
        is_json: whether the values must be JSON.
        is_parsed: whether fields are read from the values, which --verbatim does not prevent.
    """

    is_by_line: bool = False
    is_json: bool = False
    arrays: ArrayMeaning = ArrayMeaning.UNKNOWN
    is_parsed: bool = False

    def advise_on_invalid_json(self, text: str) -> str:
        """Return the remedy for ``text``, which is a line or a part of it."""
        if r'\\"' in text:
            return (
                "If PostgreSQL's COPY has doubled the backslashes, export the rows with psql -At "
                "-c 'SELECT ...' instead. Otherwise correct the line"
            )
        remedy = "Correct the line, or remove it if it is a title or a comment"
        return remedy if self.is_parsed else f"{remedy}. To use it as a record, add --verbatim"


def open_input(file: str | None) -> io.FileIO:
    """Open a file, or the standard input, for unbuffered reads that wait for data."""
    source = io.FileIO(file or os.dup(0))
    # A parent may leave a pipe or terminal non-blocking, and a pause would then end the input.
    os.set_blocking(source.fileno(), True)
    return source


def split_input(read: Callable[[int], bytes], layout: InputLayout) -> Iterator[list[InputLine]]:
    """Yield each group of records that arrived together, with blocking I/O.

    ``read`` must be unbuffered, so that it returns as soon as bytes arrive.
    """
    return _InputSplitter(read, layout).split()


class _InputSplitter:
    def __init__(self, read: Callable[[int], bytes], layout: InputLayout) -> None:
        self._read = read
        self._layout = layout
        head = b""
        while len(head) < _HEAD_BYTES and b"\n" not in head and (more := read(_CHUNK_BYTES)):
            head += more
        self._encoding = json.detect_encoding(head)
        self._decoder = io.IncrementalNewlineDecoder(
            codecs.getincrementaldecoder(self._encoding)(MARK_INVALID_BYTES), translate=True
        )
        self._text = ""
        self._at = 0
        self._line_number = 1
        self._append(head)
        self._batch: list[InputLine] = []
        self._last_record_line = 0
        self._has_documents = False
        self._sole_array: InputLine | None = None

    def split(self) -> Iterator[list[InputLine]]:
        start = _BRACKET if self._layout.is_json else JSON_START
        try:
            while (yield from self._peek(_LINE_START)) or self._at < len(self._text):
                if not self._layout.is_by_line and start.match(self._text, self._at):
                    yield from self._take_documents()
                else:
                    yield from self._take_line()
        except ConfigError:
            self._batch = [each for each in self._batch if each.number < self._line_number]
            yield from self._flush()
            raise
        yield from self._flush()

    def _append(self, chunk: bytes) -> None:
        self._is_at_end = not chunk
        decoded = self._decoder.decode(chunk, final=self._is_at_end)
        valid, self._invalid, _ = decoded.partition(INVALID_BYTE_MARK)
        self._text = self._text[self._at :] + valid
        self._at = 0

    def _flush(self) -> _Reading[None]:
        if batch := self._batch:
            self._batch = []
            yield batch

    def _read_more(self, cause: str = "") -> _Reading[bool]:
        """Append the next chunk to the text. Return False at the end of the input."""
        yield from self._flush()
        if self._invalid:
            raise ConfigError(
                f"Line {self._locate(len(self._text)).number} is not valid "
                f"{self._encoding.removesuffix('-sig').upper()}. Save the input as uncompressed "
                "text in UTF-8."
            )
        if self._is_at_end:
            return False
        pending = len(self._text) - self._at
        if pending > _RECORD_CHARACTERS_MAX:
            why = f"starts a record of more than {_RECORD_CHARACTERS_MAX:,} characters{cause}"
            raise build_line_error(self._locate(self._at), why, "Write one record per line")
        # A long record is scanned again after each read, so the reads grow with it.
        self._append(self._read(max(_CHUNK_BYTES, pending)))
        return True

    def _peek(self, pattern: re.Pattern[str]) -> _Reading[re.Match[str] | None]:
        """Read until the unread text starts with ``pattern``. Return None if it never does."""
        while not (found := pattern.match(self._text, self._at)) and (yield from self._read_more()):
            pass
        return found

    def _skip_to(self, pattern: re.Pattern[str]) -> _Reading[str]:
        """Move to the character that ``pattern`` captures, and return it; "" at the end."""
        found = yield from self._peek(pattern)
        self._consume(found.start(1) if found else len(self._text))
        return found[1] if found else ""

    def _consume(self, end: int) -> InputLine:
        taken = InputLine(self._line_number, self._text[self._at : end])
        self._line_number += taken.text.count("\n")
        self._at = end
        return taken

    def _add(self, record: InputLine) -> None:
        if self._sole_array is not None:
            raise _build_ambiguous_array_error(self._sole_array, record.number)
        self._last_record_line = record.number
        self._batch.append(record)

    def _take_line(self) -> _Reading[None]:
        found = yield from self._peek(_LINE)
        number, text = self._consume(found.end() if found else len(self._text))
        text = text.removesuffix("\n").removeprefix("\ufeff")  # Concatenated files have marks.
        # Outside JSON, tabs alone are columns without values.
        if text.strip(" \t" if self._has_documents or self._layout.is_json else " "):
            self._add(InputLine(number, text))

    def _take_documents(self) -> _Reading[None]:
        """Take JSON documents until one of them ends its line."""
        self._has_documents = True
        following = yield from self._skip_to(_NEXT_IN_LINE)
        while following in ("{", "["):
            if following == "[" and (yield from self._is_array_of_records()):
                yield from self._take_array()
            else:
                self._add((yield from self._take_value()))
            gap = yield from self._peek(_NEXT_IN_LINE)
            if gap and gap[1] != "\n" and ("\t" in gap[0] or gap[1] not in "{["):
                remedy = (
                    "Add --key-separator if that JSON is the key, in place of any --key or --time. "
                    "Otherwise put only spaces or line breaks between records"
                )
                if not self._layout.is_parsed:
                    remedy += ", or add --verbatim to take each line as it is"
                why = f"has {gap[0]!r} after its JSON"
                raise build_line_error(self._locate(self._at), why, remedy)
            following = yield from self._skip_to(_NEXT_IN_LINE)

    def _is_array_of_records(self) -> _Reading[bool]:
        if self._layout.arrays is not ArrayMeaning.UNKNOWN:
            return self._layout.arrays is ArrayMeaning.RECORDS
        first = yield from self._peek(_FIRST_ELEMENT)
        if first and first[1] == "]" and not self._last_record_line:
            return not (yield from self._peek(_TEXT_AFTER_EMPTY_ARRAY))
        return first is not None and first[1] == "{"

    def _take_array(self) -> _Reading[None]:
        start = self._locate(self._at)
        is_inferred = self._layout.arrays is ArrayMeaning.UNKNOWN
        if is_inferred and self._last_record_line:
            raise _build_ambiguous_array_error(start, self._last_record_line)
        self._consume(self._at + 1)
        following = yield from self._skip_to(_NEXT)
        while following != "]":
            element = yield from self._take_value()
            if is_inferred and not element.text.startswith("{"):
                raise _build_ambiguous_array_error(start, element.number)
            self._add(element)
            following = yield from self._skip_to(_NEXT)
            if following == ",":
                self._consume(self._at + 1)
                yield from self._skip_to(_NEXT)
            elif following != "]":
                raise self._build_json_error(self._at, "Expecting ',' or ']'")
        self._consume(self._at + 1)
        self._sole_array = start if is_inferred else None

    def _take_value(self) -> _Reading[InputLine]:
        """Take one JSON value, and put it on one line. Numbers and strings stay as written."""
        while True:
            try:
                end = _PARSE_PREFIX(self._text, self._at)[1]
            except json.JSONDecodeError as error:
                # No token spans lines, so more input cannot correct an error in a complete line.
                at = error.pos - self._at
                is_certain = self._text.find("\n", error.pos) >= 0
                if is_certain or not (
                    yield from self._read_more(f", or invalid JSON ({error.msg})")
                ):
                    raise self._build_json_error(self._at + at, error.msg) from None
            except RecursionError:
                raise self._build_json_error(self._at, "It is nested too deeply") from None
            else:
                if not (_CUT_NUMBER.match(self._text, end) and (yield from self._read_more())):
                    break
        number, text = self._consume(end)
        return InputLine(number, _STRING_OR_BLANKS.sub(r"\1", text) if "\n" in text else text)

    def _locate(self, at: int) -> InputLine:
        """Return the number of the line at an unread position, and the text around it."""
        start = max(self._text.rfind("\n", 0, at) + 1, at - 40)
        text = self._text[start : at + 80].partition("\n")[0]
        return InputLine(self._line_number + self._text.count("\n", self._at, at), text)

    def _build_json_error(self, at: int, cause: str) -> ConfigError:
        if at == len(self._text):
            at = self._at
            cause = "The input ends before the JSON does"
        line = self._locate(at)
        cause = cause.removesuffix(" at").removesuffix(" starting")
        if line.number != self._line_number:
            cause += f", in the record that starts in line {self._line_number}"
        remedy = self._layout.advise_on_invalid_json(line.text)
        return build_line_error(line, f"is not valid JSON: {cause}", remedy)


def _build_ambiguous_array_error(start: InputLine, other_line: int) -> ConfigError:
    return build_line_error(
        start,
        f"has an array that may be one record or several, because line {other_line} has other "
        "content",
        "Add --verbatim if each line is one record. Otherwise keep only one array of objects, or "
        "write one record per line, as jq -c '.[]' does",
    )
