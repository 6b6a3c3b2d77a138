"""Reads the rows of delimited text, as CSV unless the user names another dialect."""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import islice
from typing import Any, Final, cast

from onceflow.operate.state_import.cells import (
    AmbiguousCell,
    LiteralText,
    Row,
    RowError,
    normalize_name,
)
from onceflow.operate.state_import.dialects import (
    LINE_CHARACTERS_MAX,
    Dialect,
    DialectError,
    Record,
    RecordReader,
)
from onceflow.operate.state_import.scalar_parsing import DATABASE_NULLS, QUOTED_EMPTY, CellFormat

TITLE_LINES_MAX: Final = 20
_DELIMITERS: Final = ",;\t|"
_NUMBER: Final = re.compile(r"(?i)[-+]?(?:[\d.,]+(?:e[-+]?\d+)?|inf|nan)|true|false")
"""Matches the cells that stay without quotes if a program quotes all text."""

_OTHER_DIALECTS: Final = (
    "If Spark or a database wrote the file, add --dialect spark, --dialect text (for COPY's text "
    "format, mysql --batch and INTO OUTFILE) or --dialect mysql-csv (with ENCLOSED BY)"
)


class CsvRows:
    """The rows of a file, which ``read_lines`` reads from its start at each call.

    The header is the first line with ``key_column``, unless ``columns`` replaces it.
    """

    def __init__(
        self,
        read_lines: Callable[[], Iterator[tuple[int, str]]],
        key_column: str,
        columns: Sequence[str],
        dialect: Dialect | None,
        form: CellFormat,
    ) -> None:
        self._read_lines, self._null = read_lines, form.null
        self._dialect: Dialect = dialect or "csv"
        self._is_dialect_named = dialect is not None
        self._skipped = 0
        self._has_quoted_header = False
        self._has_spaced_header = False
        if columns:
            self.delimiter, self._names = self._find_delimiter(len(columns)), [*columns]
        else:
            self.delimiter, self._names = self._find_header(key_column)
        self._width = max(index for index, name in enumerate(self._names, 1) if name)
        self._null_markers = {"", *DATABASE_NULLS, self._null}

    @cached_property
    def _row_end(self) -> str:
        """The first character of the header's line ending, or else of the last line's."""
        last = ""
        for _, line in islice(self._read_lines(), self._skipped or None):
            if line.strip() and line.endswith(("\r", "\n")):
                last = line
        return "\r" if last.endswith(("\r", "\r\n")) else "\n"

    def _split(self, lines: Iterator[tuple[int, str]], delimiter: str) -> RecordReader:
        if self._dialect == "csv":
            return RecordReader(lines, "csv", delimiter, "\n", is_spaced=self._has_spaced_header)
        return RecordReader(lines, self._dialect, delimiter, self._row_end)

    def _find_delimiter(self, count: int) -> str:
        """Return the delimiter that gives ``count`` cells in the most rows from the start."""
        fitting = dict.fromkeys(reversed(_DELIMITERS), 0)  # Commas also occur in numbers.
        invalid: list[str] = []
        for delimiter in fitting:
            rivals = invalid  # If one fits all rows, it is the delimiter, and a quote is wrong.
            try:
                for record in self._split(self._read_lines(), delimiter):
                    if len(record.cells) == count:
                        rivals = _select_delimiters(record, rivals, count)
                        fitting[delimiter] = 0 if rivals else record.line
                    elif any(cell is None or cell.strip() for cell in record.cells):
                        break
                else:
                    if fitting[delimiter]:
                        return delimiter
            except DialectError:
                invalid.append(delimiter)
        if not any(fitting.values()):
            cause = f"the line lacks the {count} cells of --columns, or has invalid quotes"
            raise self._build_dialect_error(1, cause)
        return max(fitting, key=fitting.__getitem__)

    def _find_header(self, key_column: str) -> tuple[str, list[str]]:
        csv.field_size_limit(LINE_CHARACTERS_MAX)
        lines = [*islice(self._read_lines(), TITLE_LINES_MAX)]
        for number, line in lines:
            for delimiter in sorted(_DELIMITERS, key=line.count, reverse=True):
                cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
                names = [each.strip() for each in cells]
                named = [*filter(None, names)]
                if len(named) > 1 and normalize_name(key_column) in map(normalize_name, named):
                    if len({*named}) < len(named):
                        twice = max(named, key=named.count)
                        raise RowError(number, f"two columns are named {twice!r}")
                    self._skipped = number
                    self._has_quoted_header = all(f'"{each}"' in line for each in named)
                    self._has_spaced_header = cells != next(csv.reader([line], delimiter=delimiter))
                    return delimiter, names
        raise RowError(
            1,
            f"no header has the column {key_column!r} and a second one; the file begins with "
            f"{lines[0][1].strip()[:200]!r}. Correct --key, or add --columns if there is no header",
        )

    def __iter__(self) -> Iterator[tuple[int, Row]]:
        if not self._is_dialect_named:
            self._reject_escapes()
        try:
            markers = self._list_bare_markers() if self._dialect in ("text", "mysql-csv") else {}
            for number, cells, quoted in self._read_records():
                read: list[Any] = [markers.get(e, e) for e in cells] if markers else cells
                for index in quoted:
                    if (text := cells[index]) is not None and text in self._null_markers:
                        read[index] = self._read_quoted_marker(text)
                row = dict(zip(self._names, read, strict=False))
                row.pop("", None)  # such as the index that pandas writes
                yield number, row
        except DialectError as error:
            raise self._build_dialect_error(error.number, str(error)) from error

    def _build_dialect_error(self, number: int, cause: str) -> RowError:
        return RowError(number, cause if self._is_dialect_named else f"{cause}. {_OTHER_DIALECTS}")

    def _reject_escapes(self) -> None:
        """Raise `RowError` at a backslash that databases and Spark write as an escape.

        This precedes all questions about cells, whose answers depend on the dialect.
        """
        mark = re.escape(self.delimiter)
        escape = re.compile(
            r"\\.?" if self.delimiter == "\t" else rf'\\"|(?<![^{mark}])\\N(?![^{mark}\r\n])'
        )
        for number, line in self._read_data_lines():
            if "\\" in line and (found := escape.search(line)):
                raise self._build_dialect_error(
                    number,
                    f"{found[0].strip()} may be an escape. If backslashes are plain text, as in "
                    "the CSV of Excel, pandas and PostgreSQL, add --dialect csv",
                )

    def _read_data_lines(self) -> Iterator[tuple[int, str]]:
        return islice(self._read_lines(), self._skipped, None)

    def _read_records(self) -> Iterator[Record]:
        for record in self._split(self._read_data_lines(), self.delimiter):
            number, cells, _ = record
            if None not in cells and not any(map(str.strip, cast("list[str]", cells))):
                continue
            if cells == self._names:
                raise RowError(number, "the line repeats the header; remove it")
            # Even an empty surplus cell may be a real one that a decimal comma has shifted.
            if not self._width <= len(cells) <= len(self._names) or any(cells[self._width :]):
                raise DialectError(
                    number,
                    f"the header has {self._width} columns, but this row has {len(cells)}; quote "
                    f"cells that contain {self.delimiter!r}, and remove lines that are not data",
                )
            yield record

    def _list_bare_markers(self) -> dict[str | None, object]:
        """Return the meaning of cells that look missing, in a dialect that has an escape for it."""
        markers: dict[str | None, object] = {e: LiteralText(e) for e in ("", *DATABASE_NULLS)}
        # An export without the escape may have another marker, as that of mysql --batch has.
        if not any(None in each.cells for each in self._read_records()):
            if self._null is None:
                readings = {"--null NULL": None, "--null '\\N'": markers["NULL"]}
                markers["NULL"] = AmbiguousCell(readings)
            elif self._null != "\\N":
                markers.pop(self._null, None)
        return markers

    @cached_property
    def _has_bare_text(self) -> bool:
        return any(
            index not in quoted and not _NUMBER.fullmatch(cell or "")
            for _, cells, quoted in self._read_records()
            for index, cell in enumerate(cells[: self._width])
        )

    def _read_quoted_marker(self, text: str) -> object:
        """Return a cell such as ``""``, whose quotes mean text unless all cells have them."""
        if not text and self._null == QUOTED_EMPTY:
            return text
        if self._dialect == "mysql-csv" or self._has_bare_text:
            return LiteralText(text)
        if text or self._has_quoted_header:
            return text
        if self._null is not None:
            return LiteralText(text)
        readings = {f"--null '{QUOTED_EMPTY}'": text, "--null ''": LiteralText(text)}
        return AmbiguousCell(readings)


def _select_delimiters(record: Record, delimiters: Sequence[str], count: int) -> list[str]:
    """Return the ``delimiters`` that split the text outside of quotes into ``count`` cells."""
    quoted = {*record.quoted}
    bare = "".join(cell or "" for index, cell in enumerate(record.cells) if index not in quoted)
    return [each for each in delimiters if bare.count(each) == count - 1]
