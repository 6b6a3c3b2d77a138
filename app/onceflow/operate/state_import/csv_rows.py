"""Reads the rows of delimited text, in the dialect that the whole file shows.

A dialect is ruled out if any line is invalid in it. If several remain, the file is read in all of
them, and the cells on which they disagree become an `AmbiguousCell`.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice, product, zip_longest
from typing import Any, Final, cast

from onceflow.operate.state_import.cells import (
    AmbiguousCell,
    LiteralText,
    Row,
    RowError,
    normalize_name,
)
from onceflow.operate.state_import.dialects import (
    DIALECTS,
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


@dataclass(slots=True)
class _Evidence:
    """What a file contains that is valid in a dialect."""

    has_null: bool = False
    has_quotes: bool = False
    has_doubled_quotes: bool = False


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
        self._given: Dialect | None = dialect
        self._skipped, self._has_quoted_header = 0, False
        if columns:
            self.delimiter, self._names = self._find_delimiter(len(columns)), [*columns]
        else:
            self.delimiter, self._names = self._find_header(key_column)
        self._width = max(index for index, name in enumerate(self._names, 1) if name)
        self._null_markers = {"", *DATABASE_NULLS, self._null}
        self._has_bare_text: dict[Dialect, bool] = {}

    @cached_property
    def _row_end(self) -> str:
        """The first character of the header's line ending, or else of the last line's."""
        last = ""
        for _, line in islice(self._read_lines(), self._skipped or None):
            if line.strip() and line.endswith(("\r", "\n")):
                last = line
        return "\r" if last.endswith(("\r", "\r\n")) else "\n"

    def _split(
        self, lines: Iterator[tuple[int, str]], dialect: Dialect, delimiter: str
    ) -> RecordReader:
        return RecordReader(lines, dialect, delimiter, "\n" if dialect == "csv" else self._row_end)

    def _find_delimiter(self, count: int) -> str:
        """Return the delimiter that gives ``count`` cells in the most rows from the start."""
        dialects: Sequence[Dialect] = [self._given] if self._given else DIALECTS
        fitting = dict.fromkeys(reversed(_DELIMITERS), 0)  # Commas also occur in numbers.
        for dialect, delimiter in product(dialects, fitting):
            with suppress(RowError):
                for number, cells, _ in self._split(self._read_lines(), dialect, delimiter):
                    if len(cells) == count:
                        fitting[delimiter] = max(fitting[delimiter], number)
                    elif any(cell is None or cell.strip() for cell in cells):
                        break
                else:
                    if fitting[delimiter]:
                        return delimiter
        if not any(fitting.values()):
            raise RowError(
                1, f"the line lacks the {count} cells of --columns, or has invalid quotes"
            )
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
                    return delimiter, names
        raise RowError(
            1,
            f"no header has the column {key_column!r} and a second one; the file begins with "
            f"{lines[0][1].strip()[:200]!r}. Correct --key, or add --columns if there is no header",
        )

    def __iter__(self) -> Iterator[tuple[int, Row]]:
        dialects = self._find_dialects()
        options = [f"--dialect {each}" for each in dialects]
        readers = [self._read_cells(*each) for each in dialects.items()]
        for rows in zip_longest(*readers):
            number, cells = next(filter(None, rows))
            if len(rows) > 1 and rows.count(rows[0]) < len(rows):
                if not all(each and each[0] == number for each in rows):
                    raise RowError(
                        number, f"the rows depend on the dialect; add {' or '.join(options)}"
                    )
                columns = zip(*(each[1] for each in rows), strict=False)
                cells = [_combine(options, each) for each in columns]
            row = dict(zip(self._names, cells, strict=False))
            row.pop("", None)  # such as the index that pandas writes
            yield number, row

    def _find_dialects(self) -> dict[Dialect, _Evidence]:
        """Return the dialects in which the file may have been written."""
        if self._given:
            return {self._given: self._survey(self._given)}
        candidates = self._list_candidates()
        found: dict[Dialect, _Evidence] = {}
        for dialect in candidates if len(candidates) > 1 else ():
            with suppress(RowError):
                found[dialect] = self._survey(dialect)
        if "csv" in found and self._has_csv_quotes(found["csv"]):
            found.pop("text", None)
        # Any damage to the quotes of a CSV file is valid in a dialect that has no quotes.
        if not found or ([*found] == ["text"] and not found["text"].has_null):
            return {"csv": _Evidence()}
        return found

    def _has_csv_quotes(self, found: _Evidence) -> bool:
        """Return whether the quotes of a valid CSV file are too regular to be part of its text."""
        if found.has_doubled_quotes or not found.has_quotes or self.delimiter == "\t":
            return found.has_doubled_quotes
        return not any("\\" in line.replace("\\N", "") for _, line in self._read_data_lines())

    def _list_candidates(self) -> list[Dialect]:
        # Excel ends lines with CR LF, and quotes commas whatever the delimiter.
        needless_quotes = re.compile(r'(?:^|\t)"(?:[^"\t,]+|[^"\t]+(?!.*\r))"(?:\t|\r?$)')
        found: list[Dialect] = ["csv"]
        for _, line in self._read_data_lines():
            if "\\" in line:
                found = [*DIALECTS]
                break
            if self.delimiter == "\t" and '"' in line and needless_quotes.search(line):
                found = ["csv", "text"]
        return [each for each in found if each != "text" or not self._has_quoted_header]

    def _survey(self, dialect: Dialect) -> _Evidence:
        found = _Evidence()
        for _, cells, quoted in self._read_records(dialect):
            found.has_null |= None in cells
            found.has_quotes |= bool(quoted)
            found.has_doubled_quotes |= any('"' in (cells[each] or "") for each in quoted)
        return found

    def _read_data_lines(self) -> Iterator[tuple[int, str]]:
        return islice(self._read_lines(), self._skipped, None)

    def _read_records(self, dialect: Dialect) -> Iterator[Record]:
        for record in self._split(self._read_data_lines(), dialect, self.delimiter):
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

    def _read_cells(self, dialect: Dialect, found: _Evidence) -> Iterator[tuple[int, list[Any]]]:
        markers = self._list_bare_markers(found) if dialect in ("text", "mysql-csv") else {}
        try:
            for number, cells, quoted in self._read_records(dialect):
                row: list[Any] = [markers.get(e, e) for e in cells] if markers else cells
                for index in quoted:
                    if (text := cells[index]) is not None and text in self._null_markers:
                        row[index] = self._read_quoted_marker(text, dialect)
                yield number, row
        except DialectError as error:
            if self._given:
                raise
            raise RowError(error.number, f"{error}. {_OTHER_DIALECTS}") from error

    def _list_bare_markers(self, found: _Evidence) -> dict[str | None, object]:
        """Return the meaning of cells that look missing, in a dialect that has an escape for it."""
        markers: dict[str | None, object] = {e: LiteralText(e) for e in ("", *DATABASE_NULLS)}
        if not found.has_null:  # The export may have another marker, as that of mysql --batch has.
            if self._null is None:
                readings = {"--null NULL": None, "--null '\\N'": markers["NULL"]}
                markers["NULL"] = AmbiguousCell(readings)
            elif self._null != "\\N":
                markers.pop(self._null, None)
        return markers

    def _read_quoted_marker(self, text: str, dialect: Dialect) -> object:
        """Return a cell such as ``""``, whose quotes mean text unless all cells have them."""
        if not text and self._null == QUOTED_EMPTY:
            return text
        if dialect not in self._has_bare_text:
            self._has_bare_text[dialect] = any(
                index not in quoted and not _NUMBER.fullmatch(cell or "")
                for _, cells, quoted in self._read_records(dialect)
                for index, cell in enumerate(cells[: self._width])
            )
        if self._has_bare_text[dialect] or dialect == "mysql-csv":
            return LiteralText(text)
        if text or self._has_quoted_header:
            return text
        if self._null is not None:
            return LiteralText(text)
        readings = {f"--null '{QUOTED_EMPTY}'": text, "--null ''": LiteralText(text)}
        return AmbiguousCell(readings)


def _combine(options: Sequence[str], cells: Sequence[Any]) -> Any:
    if cells.count(cells[0]) == len(cells):
        return cells[0]
    return AmbiguousCell(dict(zip(options, cells, strict=True)))
