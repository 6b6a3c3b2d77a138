"""Reads the rows of a Parquet, CSV or JSON Lines file, in one pass and in bounded memory.

The content decides the format, not the file's name. Cells are returned as the file has them: a CSV
file has only text, which `scalar_parsing` converts once the type of each column is known.
"""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import re
import zlib
from collections.abc import Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import lru_cache
from itertools import chain, count, islice
from pathlib import Path
from typing import Any, Final, cast

from onceflow.columns.lazy_pyarrow import ArrowArray, pa, parquet
from onceflow.errors import ConfigError
from onceflow.operate.records.input_line_reader import INVALID_BYTE_MARK, MARK_INVALID_BYTES
from onceflow.serialization.json_parsing import read_json_keeping_digits

Row = dict[str, Any]

_LINE_CHARACTERS_MAX: Final = 1 << 24
"""The limit of a line or a quoted cell. Kafka would not accept a longer entry."""

_TITLE_LINES_MAX: Final = 20
_PARQUET_BATCH_ROWS: Final = 256
"""Small, because each row may be as large as a Kafka record."""

_DELIMITERS: Final = ",;\t|"
_ENCODINGS: Final = (
    (rb"\xff\xfe\0\0|\0\0\xfe\xff", "utf-32"),
    (rb"\xff\xfe|\xfe\xff", "utf-16"),
    (rb"\xef\xbb\xbf", "utf-8"),
    (rb"[^\0]\0[^\0]\0", "utf-16-le"),
    (rb"\0[^\0]\0[^\0]", "utf-16-be"),
)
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


@lru_cache(1024)
def normalize_name(name: str) -> str:
    """Return a column's name without the differences between ``Account ID`` and ``account_id``."""
    return re.sub(r"[\s_-]", "", name).casefold()


def find_column(row: Row, name: str) -> str | None:
    """Return the column of a row that ``name`` stands for, or None."""
    if name in row:
        return name
    found = [each for each in row if normalize_name(each) == normalize_name(name)]
    if len(found) > 1:
        message = f"{name!r} may mean the column {found[0]!r} or {found[1]!r}"
        raise ValueError(message)
    return found[0] if found else None


class RowFile:
    """An open file of rows.

    Attributes:
        rows: Each row, with the number of the line at which it begins. Parquet counts rows.
        unit: What those numbers count.
        delimiter: The delimiter of a CSV file; "" for the formats whose cells have types.
    """

    def __init__(self, options: FileOptions, source: Any, key_column: str) -> None:
        self._options = options
        self.unit, self.delimiter = "line", ""
        self.rows: Iterator[tuple[int, Row]]
        head: bytes = source.peek(8)
        for magic, kind in _OTHER_FORMATS.items():
            if head.startswith(magic):
                raise ConfigError(
                    f"{options.path} is {kind}. Nothing was changed. Unpack it, or save it as CSV, "
                    "JSON Lines or Parquet."
                )
        if head.startswith(b"PAR1"):
            self.unit, self.rows = "row", self._read_parquet(source)
            return
        lines = self._read_lines(source, _choose_encoding(head, options.encoding))
        first = [*islice(lines, _TITLE_LINES_MAX)]
        start = "".join(first).lstrip()
        if not start or (start.startswith(("{", "[")) and not options.columns):
            self.rows = self._read_json_lines(chain(first, lines))
        else:
            skipped, self.delimiter, names = self._find_header(first, key_column)
            self.rows = self._read_csv(chain(first[skipped:], lines), skipped, names)

    def build_error(self, number: int, cause: object) -> ConfigError:
        """Return the error for a row that cannot be imported."""
        return ConfigError(
            f"{self._options.path}, {self.unit} {number}: {str(cause).rstrip('.')}. Nothing was "
            "changed. See 'onceflow docs state-import'."
        )

    def _read_lines(self, source: Any, encoding: str) -> Iterator[str]:
        with io.TextIOWrapper(source, encoding, MARK_INVALID_BYTES, newline="") as text:
            for number in count(1):
                try:
                    line = text.readline(_LINE_CHARACTERS_MAX)
                except (OSError, EOFError, zlib.error, UnicodeError) as error:
                    raise self.build_error(number, f"the file is damaged: {error}") from error
                if line in ("", "\x1a"):  # DOS ends a file with Ctrl-Z.
                    return
                if len(line) == _LINE_CHARACTERS_MAX:
                    raise self.build_error(number, "the line is too long; write one row per line")
                if INVALID_BYTE_MARK in line:
                    raise self.build_error(
                        number,
                        f"the text is not valid {encoding.upper()}; name its encoding, such as "
                        "--encoding cp1252 for Excel in Western Europe and America",
                    )
                if "\0" in line:
                    raise self.build_error(number, "a NUL byte shows damage, or another encoding")
                yield line.removeprefix("\ufeff")  # Concatenated files have several such marks.

    def _read_json_lines(self, lines: Iterator[str]) -> Iterator[tuple[int, Row]]:
        advice = "write one JSON object per line, for example with jq -c '.[]' for an array"
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            try:
                row = read_json_keeping_digits(line.strip())
            except ValueError as error:
                cause = getattr(error, "msg", error)  # Its own line number is always 1.
                raise self.build_error(number, f"invalid JSON ({cause}); {advice}") from error
            if not isinstance(row, dict):
                raise self.build_error(number, f"this is not a JSON object; {advice}")
            yield number, cast("Row", row)

    def _find_header(self, lines: list[str], key_column: str) -> tuple[int, str, list[str]]:
        """Return the number of lines before the data, the delimiter and the columns' names."""
        csv.field_size_limit(_LINE_CHARACTERS_MAX)
        if given := [*self._options.columns]:
            for delimiter in reversed(_DELIMITERS):  # Commas also occur in numbers.
                cells = next(each for each in csv.reader(lines, delimiter=delimiter) if each)
                if len(cells) == len(given):
                    return 0, delimiter, given
            raise self.build_error(1, f"the line lacks the {len(given)} cells of --columns")
        for number, line in enumerate(lines, 1):
            for delimiter in sorted(_DELIMITERS, key=line.count, reverse=True):
                cells = next(csv.reader([line], delimiter=delimiter, skipinitialspace=True))
                names = [each.strip() for each in cells]
                named = [*filter(None, names)]
                if len(named) > 1 and normalize_name(key_column) in map(normalize_name, named):
                    if len({*named}) < len(named):
                        twice = max(named, key=named.count)
                        raise self.build_error(number, f"two columns are named {twice!r}")
                    return number, delimiter, names
        raise self.build_error(
            1,
            f"no header has the column {key_column!r} and a second one; the file begins with "
            f"{lines[0].strip()[:200]!r}. Correct --key, or add --columns if there is no header",
        )

    def _read_csv(
        self, lines: Iterator[str], skipped: int, names: list[str]
    ) -> Iterator[tuple[int, Row]]:
        reader = csv.reader(lines, delimiter=self.delimiter, strict=True)
        width = max(index for index, name in enumerate(names, 1) if name)
        while True:
            number = skipped + reader.line_num + 1
            try:
                cells = next(reader, None)
            except csv.Error as error:
                raise self.build_error(
                    number, f'invalid quotes ({error}); write a quote within quotes as ""'
                ) from error
            if cells is None:
                return
            if not any(map(str.strip, cells)):
                continue
            if cells == names:
                raise self.build_error(number, "the line repeats the header; remove it")
            # Even an empty surplus cell may be a real one that a decimal comma has shifted.
            if not width <= len(cells) <= len(names) or any(cells[width:]):
                raise self.build_error(
                    number,
                    f"the header has {width} columns, but this row has {len(cells)}; quote cells "
                    f"that contain {self.delimiter!r}, and remove lines that are not data",
                )
            row = dict(zip(names, cells, strict=False))
            row.pop("", None)  # such as the index that pandas writes
            yield number, row

    def _read_parquet(self, source: Any) -> Iterator[tuple[int, Row]]:
        number = 0
        try:
            file = parquet.ParquetFile(
                source, buffer_size=1 << 16, pre_buffer=False, page_checksum_verification=True
            )
            for batch in file.iter_batches(_PARQUET_BATCH_ROWS, use_threads=False):
                names = batch.schema.names
                for cells in zip(*map(_to_python, batch.columns), strict=True):
                    number += 1
                    yield number, dict(zip(names, cells, strict=True))
        except (pa.ArrowException, OSError, ValueError, OverflowError, KeyError) as error:
            cause = f"the Parquet data from here on cannot be read: {error}"
            raise self.build_error(number + 1, cause) from error


def _to_python(column: ArrowArray) -> list[Any]:
    if pa.types.is_float32(column.type):  # Widening would turn 0.1 into 0.10000000149.
        column = column.cast(pa.string()).cast(pa.float64())
    elif pa.types.is_timestamp(column.type) and column.type.unit == "ns":
        column = column.cast(pa.timestamp("us", column.type.tz), safe=False)
    return column.to_pylist(maps_as_pydicts="strict")


def _choose_encoding(head: bytes, given: str | None) -> str:
    found = next((name for start, name in _ENCODINGS if re.match(start, head)), given or "utf-8")
    try:
        "a".encode(found)
    except LookupError as error:
        raise ConfigError(
            f"{given!r} is not a known encoding. Nothing was changed. Use a name such as cp1252."
        ) from error
    return codecs.lookup(found).name


@contextmanager
def open_row_file(options: FileOptions, key_column: str) -> Generator[RowFile]:
    """Open a file, which may be gzipped. A CSV header is the first line with ``key_column``."""
    with ExitStack() as stack:
        try:
            source: Any = stack.enter_context(options.path.open("rb"))
            if source.peek(2).startswith(b"\x1f\x8b"):
                source = stack.enter_context(gzip.GzipFile(fileobj=source))
            file = RowFile(options, source, key_column)
        except (OSError, EOFError, zlib.error) as error:
            raise ConfigError(
                f"{options.path} cannot be read: {getattr(error, 'strerror', None) or error}. "
                "Nothing was changed."
            ) from error
        yield file
