"""Reads the rows of a Parquet, CSV or JSON Lines file, or a directory of them, in bounded memory.

The content decides the format, not the file's name. Cells are returned as the file has them: a CSV
file has only text, which `scalar_parsing` converts once the type of each column is known.
"""

from __future__ import annotations

import codecs
import gzip
import io
import json
import shutil
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final, NamedTuple, cast

from onceflow.errors import ConfigError
from onceflow.operate.records.input_line_reader import INVALID_BYTE_MARK, MARK_INVALID_BYTES
from onceflow.operate.state_import.cells import Row, RowError
from onceflow.operate.state_import.csv_rows import TITLE_LINES_MAX, CsvRows
from onceflow.operate.state_import.dialects import LINE_CHARACTERS_MAX, Dialect, RecordReader
from onceflow.operate.state_import.directory_parts import Part, iter_parts
from onceflow.operate.state_import.parquet_rows import read_parquet_rows
from onceflow.operate.state_import.scalar_parsing import CellFormat
from onceflow.serialization.json_parsing import read_json_keeping_digits

_OTHER_FORMATS: Final = {
    b"PK\x03\x04": "a ZIP archive or a spreadsheet",
    b"\xd0\xcf\x11\xe0": "a spreadsheet",
    b"\x28\xb5\x2f\xfd": "compressed with Zstandard",
    b"\xfd7zXZ": "compressed with xz",
    b"BZh9": "compressed with bzip2",
    b"Obj\x01": "an Avro file",
}


@dataclass(frozen=True, slots=True)
class FileOptions:
    """How to read a file. ``columns`` replaces the header that a CSV file lacks."""

    path: Path
    encoding: str | None = None
    columns: Sequence[str] = ()
    dialect: Dialect | None = None


class _OpenPart(NamedTuple):
    unit: str
    delimiter: str
    rows: Iterable[tuple[int, Row]]


class RowFile:
    """The rows of a file, or of all files in a directory.

    Attributes:
        delimiter: The delimiter of a CSV file; "" for the formats whose cells have types.
    """

    def __init__(
        self, options: FileOptions, parts: Sequence[Part], key_column: str, form: CellFormat
    ) -> None:
        self._options, self._key_column, self._form = options, key_column, form
        self._parts = parts
        self._is_directory = options.path.is_dir()
        self._unit = "line"
        self._starts: list[tuple[int, Path]] = []
        self._begin_part(parts[0], 0)
        with self._report_errors(0):
            self._unit, self.delimiter, _ = self._open_part(parts[0].path, bool)

    def locate(self, number: int) -> tuple[Path, int]:
        """Return the file of a row, and its number within that file."""
        start, path = next(each for each in reversed(self._starts) if each[0] < number)
        return path, number - start

    def describe_place(self, number: int) -> str:
        """Return where a row is, such as ``line 7``."""
        path, number = self.locate(number)
        return f"{self._unit} {number}" + (f" of {path}" if self._is_directory else "")

    def build_error(self, number: int, cause: object) -> ConfigError:
        """Return the error for a row that cannot be imported."""
        path, number = self.locate(number)
        return ConfigError(
            f"{path}, {self._unit} {number}: {str(cause).rstrip('.')}. Nothing was changed. See "
            "'onceflow docs state-import'."
        )

    def _begin_part(self, part: Part, start: int) -> None:
        self._starts.append((start, part.path if self._is_directory else self._options.path))

    @contextmanager
    def _report_errors(self, start: int) -> Generator[None]:
        try:
            yield
        except RowError as error:
            raise self.build_error(start + error.number, error) from error
        except (OSError, EOFError, zlib.error) as error:
            raise _build_unreadable_error(self._starts[-1][1], error) from error

    def read_rows(self, is_imported: Callable[[str], bool]) -> Generator[tuple[int, Row]]:
        """Yield each row with the number of the line at which it begins. Close the generator.

        Parquet counts rows, and the numbers continue from one file to the next. The cells of a
        column that is not imported may be unreadable.
        """
        first = self._parts[0].path
        last = 0
        for part in self._parts:
            self._begin_part(part, start := last)
            with self._report_errors(start):
                unit, delimiter, rows = self._open_part(part.path, is_imported)
                for number, row in rows:
                    if (unit, delimiter) != (self._unit, self.delimiter):
                        raise RowError(number, f"the format is not that of {first}")
                    last = start + number
                    yield last, part.cells | row if part.cells else row

    def _open_part(self, path: Path, is_imported: Callable[[str], bool]) -> _OpenPart:
        options = self._options
        with _open_bytes(path) as source:
            head: bytes = source.read(8)
        for magic, kind in _OTHER_FORMATS.items():
            if head.startswith(magic):
                raise ConfigError(
                    f"{self._starts[-1][1]} is {kind}. Nothing was changed. Unpack it, or save it "
                    "as CSV, JSON Lines or Parquet."
                )
        if head.startswith(b"PAR1"):
            return _OpenPart("row", "", self._read_parquet(path, is_imported))
        read_lines = partial(_read_lines, path, _choose_encoding(head, options.encoding))
        start = "".join(line for _, line in islice(read_lines(), TITLE_LINES_MAX)).lstrip()
        if not start or (start.startswith(("{", "[")) and not options.columns):
            return _OpenPart("line", "", _read_json_lines(read_lines(), options.dialect))
        rows = CsvRows(read_lines, self._key_column, options.columns, options.dialect, self._form)
        return _OpenPart("line", rows.delimiter, rows)

    def _read_parquet(
        self, path: Path, is_imported: Callable[[str], bool]
    ) -> Iterator[tuple[int, Row]]:
        with _open_bytes(path) as source:
            yield from read_parquet_rows(source, self._form.zone, is_imported)


@contextmanager
def _open_bytes(path: Path) -> Generator[Any]:
    with path.open("rb") as source:
        if source.peek(2).startswith(b"\x1f\x8b"):
            with gzip.GzipFile(fileobj=source) as unpacked:
                yield unpacked
        else:
            yield source


def _has_content(part: Part) -> bool:
    """Return whether a part has any bytes. Spark also compresses an empty one."""
    try:
        with _open_bytes(part.path) as source:
            return bool(source.read(1))
    except (OSError, EOFError, zlib.error) as error:
        raise _build_unreadable_error(part.path, error) from error


def _read_lines(path: Path, encoding: str) -> Iterator[tuple[int, str]]:
    with (
        _open_bytes(path) as source,
        io.TextIOWrapper(source, encoding, MARK_INVALID_BYTES, newline="") as text,
    ):
        for number in count(1):
            try:
                line = text.readline(LINE_CHARACTERS_MAX)
            except (OSError, EOFError, zlib.error, UnicodeError) as error:
                raise RowError(number, f"the file is damaged: {error}") from error
            if len(line) == LINE_CHARACTERS_MAX:
                raise RowError(number, "the line is too long; write one row per line")
            if not (line := line.removesuffix("\x1a")):  # DOS ends a file with Ctrl-Z.
                return
            if INVALID_BYTE_MARK in line:
                raise RowError(
                    number,
                    f"the text is not valid {encoding.removesuffix('-sig').upper()}; name its "
                    "encoding, such as --encoding cp1252 for Excel in Western Europe and America. "
                    "Export a binary column in hexadecimal, and add --bytes hex",
                )
            if "\0" in line:
                raise RowError(number, "a NUL byte shows damage, or another encoding")
            yield number, line.removeprefix("\ufeff")  # Concatenated files have several marks.


def _unescape_lines(lines: Iterator[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Yield the only column of an export in the dialect ``text``."""
    for number, cells, _ in RecordReader(lines, "text", "\t", "\n"):
        if len(cells) > 1 or cells[0] is None:
            raise RowError(number, "the row is not one JSON object; export only that column")
        yield number, cells[0]


def _read_json_lines(
    lines: Iterator[tuple[int, str]], dialect: Dialect | None
) -> Iterator[tuple[int, Row]]:
    advice = "write one JSON object per line, for example with jq -c '.[]' for an array"
    for number, line in _unescape_lines(lines) if dialect == "text" else lines:
        if not line.strip():
            continue
        try:
            row = read_json_keeping_digits(line.strip())
        except ValueError as error:
            cause = getattr(error, "msg", error)  # Its own line number is always 1.
            if dialect != "text" and r'\\"' in line:
                advice = (
                    "PostgreSQL's COPY and mysql --batch double each backslash; if one of them "
                    "wrote the file, add --dialect text"
                )
            raise RowError(number, f"invalid JSON ({cause}); {advice}") from error
        if not isinstance(row, dict):
            raise RowError(number, f"this is not a JSON object; {advice}")
        yield number, cast("Row", row)


def _choose_encoding(head: bytes, given: str | None) -> str:
    encoding = given or json.detect_encoding(head)
    try:
        "a".encode(encoding)
    except LookupError as error:
        raise ConfigError(
            f"{given!r} is not a known encoding. Nothing was changed. Use a name such as cp1252."
        ) from error
    if head.startswith(codecs.BOM_UTF8) and not codecs.lookup(encoding).name.startswith("utf-8"):
        raise RowError(1, f"the file is marked as UTF-8; remove --encoding {given}")
    return codecs.lookup(encoding).name


def _build_unreadable_error(path: Path, error: Exception) -> ConfigError:
    cause = getattr(error, "strerror", None) or error
    return ConfigError(f"{path} cannot be read: {cause}. Nothing was changed.")


@contextmanager
def open_row_file(options: FileOptions, key_column: str, form: CellFormat) -> Generator[RowFile]:
    """Open a file, which may be gzipped. A CSV header is the first line with ``key_column``."""
    path = options.path
    with ExitStack() as stack:
        try:
            if path.is_dir():
                parts = [*filter(_has_content, iter_parts(path, {}, form.null))]
            elif path.is_file():
                parts = [Part(path, {})]
            else:  # A pipe cannot be read twice, which finding the header needs.
                copy = stack.enter_context(NamedTemporaryFile(prefix="onceflow-"))
                with path.open("rb") as source:
                    shutil.copyfileobj(source, copy)
                copy.flush()
                parts = [Part(Path(copy.name), {})]
        except OSError as error:
            raise _build_unreadable_error(path, error) from error
        if not parts:
            raise ConfigError(f"{path} has no files with rows. Nothing was changed.")
        yield RowFile(options, parts, key_column, form)
