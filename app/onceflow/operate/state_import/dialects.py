r"""Splits delimited text into cells, in the dialects that databases and Spark write.

Python's `csv` module does not report which cells were quoted, and has no escapes such as ``\n``.
Each dialect accepts only the escapes that its writers produce, so that a wrong --dialect fails.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final, Literal, NamedTuple, cast

from onceflow.operate.state_import.cells import RowError

type Dialect = Literal["csv", "spark", "text", "mysql-csv"]

LINE_CHARACTERS_MAX: Final = 1 << 24
"""The limit of a line or a cell. Kafka would not accept a longer entry."""

_CONTROLS: Final = {"0": "\0", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)
_SPACES_BEFORE_QUOTE: Final = re.compile(r' ++(?=")')
_ARRAY_SYMBOL: Final = re.compile(r'"(?:[^"\\]|\\.)*+"|[^\s"\\{},]+|.', re.DOTALL)
_ARRAY_DIMENSIONS_MAX: Final = 6
"""PostgreSQL's own limit."""


class DialectError(RowError):
    """A line is invalid, but may be valid in another dialect."""


class _Syntax(NamedTuple):
    """Patterns for the content of cells, in which ``D`` is the delimiter and ``E`` ends a row."""

    bare: str
    quoted: str | None
    has_bare_escapes: bool


_SYNTAXES: Final[dict[Dialect, _Syntax]] = {
    "csv": _Syntax(r"[^D\r\n]*", r'(?:[^"]+|"")*+', has_bare_escapes=False),
    "spark": _Syntax(r'[^D"\r\n]*', r'(?:[^"\\]+|\\["\\])*+', has_bare_escapes=False),
    "text": _Syntax(r"(?:[^DE\\]+|\\[DE\\0bfnrtv])*+", None, has_bare_escapes=True),
    "mysql-csv": _Syntax(
        r'(?:[^DE"\\]+|\\[DE"\\0])*+', r'(?:[^"\\]+|\\[DE"\\0])*+', has_bare_escapes=True
    ),
}


class Record(NamedTuple):
    r"""The cells that begin in a line. None is ``\N``, and ``quoted`` has indexes of cells."""

    line: int
    cells: list[str | None]
    quoted: list[int]


class RecordReader:
    """Iterates over the records in numbered lines, or raises `DialectError`.

    ``end`` is the first character of a row's end. MySQL escapes no other line break.
    ``is_spaced`` says that spaces may precede the quotes of a cell.
    """

    def __init__(
        self,
        lines: Iterable[tuple[int, str]],
        dialect: Dialect,
        delimiter: str,
        end: str,
        *,
        is_spaced: bool = False,
    ) -> None:
        self._is_spaced = is_spaced
        self._lines, self._dialect, self._delimiter = iter(lines), dialect, delimiter
        bare, quoted, self._has_bare_escapes = _SYNTAXES[dialect]
        marks = str.maketrans("DE", delimiter + end)
        self._bare = re.compile(bare.translate(marks))
        self._quoted = re.compile(quoted.translate(marks)) if quoted else None
        self._nulls = {f"\\N{each}" for each in (delimiter, end, "")}
        self._number, self._line, self._at = 0, "", 0

    def __iter__(self) -> Iterator[Record]:
        for number, line in self._lines:
            if self._has_bare_escapes or '"' in line:
                self._number, self._line, self._at = number, line, 0
                yield self._read_record()
            else:
                yield Record(number, [*line.rstrip("\r\n").split(self._delimiter)], [])

    def _read_record(self) -> Record:
        record = Record(self._number, [], [])
        while True:
            if self._is_spaced:
                self._take(_SPACES_BEFORE_QUOTE)
            if self._quoted and self._line.startswith('"', self._at):
                record.quoted.append(len(record.cells))
                record.cells.append(self._read_quoted(self._quoted))
            else:
                record.cells.append(self._read_bare())
            if not self._line.startswith(self._delimiter, self._at):
                break
            self._at += 1
        if self._line[self._at :].strip("\r\n"):
            raise self._build_error()
        return record

    def _read_quoted(self, content: re.Pattern[str]) -> str:
        self._at += 1
        text = self._read_across_lines(content)
        if not self._line.startswith('"', self._at):
            raise self._build_error()
        self._at += 1
        return text.replace('""', '"') if self._dialect == "csv" else _unescape(text)

    def _read_bare(self) -> str | None:
        if not self._has_bare_escapes:
            return self._take(self._bare)
        if self._line[self._at : self._at + 3] in self._nulls:
            self._at += 2
            return None
        return _unescape(self._read_across_lines(self._bare))

    def _read_across_lines(self, content: re.Pattern[str]) -> str:
        parts, size = [self._take(content)], 0
        while self._at == len(self._line) and (following := next(self._lines, None)):
            self._line, self._at = following[1], 0
            parts.append(self._take(content))
            if (size := size + len(parts[-1])) > LINE_CHARACTERS_MAX:
                raise DialectError(self._number, "the cell is too long, or lacks its closing quote")
        return "".join(parts)

    def _take(self, content: re.Pattern[str]) -> str:
        found = content.match(self._line, self._at)
        text = found[0] if found else ""
        self._at += len(text)
        return text

    def _build_error(self) -> DialectError:
        rest = self._line[self._at :][:20].rstrip("\r\n")
        if self._dialect != "csv" and rest.startswith("\\"):
            return DialectError(
                self._number, f"{rest[:2]} is no escape of --dialect {self._dialect}"
            )
        place = f"before {rest!r}" if rest else "that are never closed"
        quote = '""' if self._dialect == "csv" else '\\"'
        return DialectError(
            self._number, f"invalid quotes {place}; write a quote within quotes as {quote}"
        )


def _unescape(text: str) -> str:
    return _ESCAPE.sub(lambda e: _CONTROLS.get(e[1], e[1]), text) if "\\" in text else text


def parse_array(text: str) -> list[object] | None:
    """Return the items of an array as PostgreSQL writes it, or None for any other text."""
    outermost: list[object] = []
    stack, last = [outermost], ","
    for symbol in (each[0] for each in _ARRAY_SYMBOL.finditer(text)):
        is_item_due = last in ("{", ",")
        if symbol == "{" and is_item_due and len(stack) <= _ARRAY_DIMENSIONS_MAX:
            stack[-1].append(inner := list[object]())
            stack.append(inner)
        elif len(stack) == 1 or symbol.isspace() or symbol in ('"', "\\", "{"):
            return None
        elif symbol == "}" and last != ",":
            stack.pop()
        elif (symbol in ("}", ",")) == is_item_due:
            return None
        elif symbol != ",":
            item = _ESCAPE.sub(r"\1", symbol[1:-1]) if symbol[0] == '"' else symbol
            stack[-1].append(None if symbol == "NULL" else item)
        last = symbol
    [found] = outermost or [None]
    return cast("list[object] | None", found) if len(stack) == 1 else None
