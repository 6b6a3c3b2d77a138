"""Parses the output lines of ``kafka-console-consumer`` and ``kcat -K`` into record fields.

The console consumer can print these columns: timestamp, partition, offset, delivery count, leader
epoch, headers, key and value. All columns are optional and use the same separator. Nothing is
quoted, so a line can be ambiguous. Such a line is rejected.
"""

from __future__ import annotations

import json
import re
from typing import Final, NamedTuple

from onceflow.kafka.records import Headers
from onceflow.operate.records.input_line_reader import InputLine, build_line_error

_NULLS: Final = ("null", "NULL")
"""The strings that the console consumer and ``kcat -Z`` print for a null key or value."""

_KEY_CHARACTERS_MAX: Final = 1024
"""The length limit of the search for further separators in an input line.

A line is split into key and value at its first separator. Another separator can make it
unclear where the key ends. To stay cheap, the search covers only this many characters of
the value.
"""

_NO_HEADERS: Final = "NO_HEADERS"
_HEADER: Final = re.compile(r"[\w.-]+:")
_NEXT_HEADER: Final = re.compile(r",(?=[\w.-]+:)")
_DECODE_JSON_PREFIX: Final = json.JSONDecoder(parse_int=str).raw_decode


class InputColumnOptions(NamedTuple):
    """Command-line options that describe the columns of input lines.

    Fields:
        separator: the column separator; None if lines have no key.
        null: the text that stands for a null key or value. If it is None, the conventions of kcat
            and kafka-console-consumer apply.
        has_headers: whether a column of headers precedes the key; None if unspecified.
    """

    separator: str | None = None
    null: str | None = None
    has_headers: bool | None = None


class LineColumns(NamedTuple):
    """The record fields parsed from a line. ``time_s`` is None if it has no timestamp."""

    key: str | None
    value: str | None
    time_s: float | None
    headers: Headers


class ConsoleLineSplitter:
    """Splits the input lines for one topic into the fields of a record.

    ``is_json`` says whether the topic's values are JSON.
    """

    def __init__(self, options: InputColumnOptions, *, is_json: bool) -> None:
        self._options = options
        self._is_json = is_json
        self._has_headers = options.has_headers
        self._separator = options.separator or "\t"
        self._nulls = _NULLS if options.null is None else (options.null,)
        end = f"(?:{re.escape(self._separator)}|\t)"
        self._time = re.compile(f"(?:(?:Create|LogAppend)Time:(-?[0-9]+)|NO_TIMESTAMP){end}")
        self._position = re.compile(
            "".join(
                f"(?:{name}:(?:[0-9]+|NOT_PRESENT){end})?"
                for name in ("Partition", "Offset", "Delivery", "Epoch")
            )
        )

    def split(self, line: InputLine) -> LineColumns:
        """Split a line into key, value, timestamp and headers."""
        time = self._time.match(line.text)
        time_s = int(time[1]) / 1000 if time and time[1] and int(time[1]) >= 0 else None
        text = line.text[time.end() if time else 0 :]
        rest = self._position.sub("", text, count=1)
        if self._options.separator is not None and self._separator not in rest:
            rest = text  # the key only resembles a position column
        has_position = len(rest) < len(text)
        headers, rest = self._split_headers(line, rest)
        if self._options.separator is None:
            if len(rest) < len(line.text) and "\t" in rest and not is_json_text(rest):
                raise build_line_error(
                    line,
                    "has several columns, as kafka-console-consumer prints them",
                    "Add --key-separator '\\t' if it has a key, and --headers if it has headers",
                )
            return LineColumns(None, None if rest == self._options.null else rest, time_s, headers)
        key, value = self._split_key_and_value(line, rest)
        self._check_key_is_unambiguous(line, key, value, has_position=has_position)
        # Without -Z, kcat prints nothing for a missing key or value. No JSON value is empty.
        is_default = self._options.null is None
        is_keyless = key in self._nulls or (is_default and not key)
        is_tombstone = value in self._nulls or (is_default and not value and self._is_json)
        return LineColumns(
            None if is_keyless else key, None if is_tombstone else value, time_s, headers
        )

    def _split_headers(self, line: InputLine, text: str) -> tuple[Headers, str]:
        """Return the headers at the start of ``text``, and the remaining columns."""
        column, found, rest = text.partition(self._separator)
        if found and column == _NO_HEADERS and self._has_headers is not False:
            self._has_headers = True
            return [], rest
        if not self._has_headers:
            return [], text
        if self._separator in {":", ","} or not found or ":" not in column:
            raise build_line_error(
                line,
                f"does not have a column of headers (NAME:VALUE,... or {_NO_HEADERS})",
                "Print the records with a --key-separator that headers do not contain, such as a "
                "tab, or use --no-headers",
            )
        pairs = (each.partition(":") for each in _NEXT_HEADER.split(column))
        return [(name, None if v in self._nulls else v.encode()) for name, _, v in pairs], rest

    def _split_key_and_value(self, line: InputLine, text: str) -> tuple[str, str]:
        """Split ``text`` into the record's key and value, at the first separator.

        If the key is JSON, separators inside it are skipped.
        """
        key_end = _find_json_end(text) if text.startswith(("{", "[", '"')) else 0
        at = text.find(self._separator, key_end)
        if at < 0:
            raise build_line_error(
                line,
                f"has no {self._separator!r} after its key",
                "Write each line as KEY, the separator, and VALUE, or correct --key-separator",
            )
        return text[:at], text[at + len(self._separator) :]

    def _check_key_is_unambiguous(
        self, line: InputLine, key: str, value: str, *, has_position: bool
    ) -> None:
        """Reject a line that could be split into key and value in more than one way.

        A line may have the columns headers, key and value, with the same separator between them.
        `_split_key_and_value` has split the line at the first separator, into ``key`` and
        ``value``. If ``value`` contains another separator, that split may be wrong: ``key`` may
        hold the headers column, or only the first part of the real key.
        """
        if self._separator not in value or is_json_text(value):
            return
        later = re.finditer(re.escape(self._separator), value[:_KEY_CHARACTERS_MAX])
        # If the value starts later, `key` is really the headers, or only the first part of the key.
        has_later_value = any(self._looks_like_whole_value(value[at.end() :]) for at in later)
        if self._has_headers is None and _HEADER.match(key) and (has_later_value or has_position):
            raise build_line_error(
                line,
                f"begins with {key[:40]!r}, which may be its headers or its key",
                "Add --headers if the lines were printed with print.headers=true, and otherwise "
                "--no-headers",
            )
        is_table = self._separator == "\t" and not self._is_json
        if has_later_value and not is_table and not value.startswith(("{", "[")):
            raise build_line_error(
                line,
                f"has {self._separator!r} several times before its value, so its key is ambiguous",
                "Print the records with a separator that no key contains and pass it as "
                "--key-separator, or print them with kcat -J",
            )

    def _looks_like_whole_value(self, text: str) -> bool:
        """Return whether ``text`` looks like a complete record value: a null or valid JSON."""
        is_likely = self._is_json or text.startswith(("{", "["))
        return text in self._nulls or (is_likely and is_json_text(text))


def _find_json_end(text: str) -> int:
    """Return the end index of the JSON value at the start of ``text``, or 0 if there is none."""
    try:
        return _DECODE_JSON_PREFIX(text)[1]
    except ValueError, RecursionError:
        return 0


def is_json_text(text: str) -> bool:
    """Return whether ``text`` is exactly one JSON value."""
    return 0 < _find_json_end(text.strip()) == len(text.strip())
