"""The rows of a files sink: as JSON lines or Parquet for readers, and before that in segments.

A row's directory follows from its partition column, which is in the directory's name (Hive's
layout, ``column=value``) and not in the file.

A *segment* is a hidden file with the rows of one branch, grouped by the directory they belong to.
It has the sections one after the other, then a footer (JSON: kind of the rows, and directory, rows,
bytes and checksum of each section), then 16 bytes: length and checksum of the footer, and eight
bytes by which a segment is recognised. There is one file per branch, however many directories it
has rows for, so that a prepare costs one ``fsync`` of data.

Must never import Faust or Kafka; Arrow comes through ``onceflow.columns``.
"""

from __future__ import annotations

import struct
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, datetime
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple
from urllib.parse import quote

import msgspec
import orjson

from onceflow.columns.arrow import ArrowSchema, is_columnar
from onceflow.columns.external_form import json_part
from onceflow.columns.parquet_encoding import ParquetRows, RowValues, write_parquet
from onceflow.errors import DataAtRisk, SerializationError
from onceflow.limits import FILES_DIRECTORY_BYTES_MAX
from onceflow.sinks.rows import Delete, Row, check_floats, items_of

_MAGIC: Final = b"ofseg001"
_TAIL: Final = struct.Struct("<II8s")


class Section(msgspec.Struct, frozen=True, array_like=True):
    """Rows of one directory in a segment."""

    directory: str
    """Below the sink's directory; empty for that one itself."""
    rows: int
    size_bytes: int
    checksum: int


class Footer(msgspec.Struct, frozen=True):
    """What a segment holds.

    Attributes:
        kind: how the rows are written: ``json``, or ``parquet`` and a checksum of the schema. Only
            rows of one kind go into one file.
        sections: in the order in which they lie in the file.
    """

    kind: str
    sections: tuple[Section, ...]


class Piece(NamedTuple):
    """A section and where it begins. A tuple, because a roll has one per directory and segment."""

    section: Section
    start_bytes: int


@dataclass(frozen=True, slots=True)
class Rows:
    """Packed rows of one directory, as they go into a segment."""

    rows: int
    packed: bytes


def segment_chunks(kind: str, parts: Mapping[str, Rows]) -> Sequence[bytes]:
    """Give the contents of a segment; nothing at all if there are no rows."""
    if not parts:
        return []
    footer = msgspec.json.encode(
        Footer(
            kind,
            tuple(
                Section(directory, part.rows, len(part.packed), zlib.crc32(part.packed))
                for directory, part in parts.items()
            ),
        )
    )
    tail = _TAIL.pack(len(footer), zlib.crc32(footer), _MAGIC)
    return [*(part.packed for part in parts.values()), footer, tail]


def read_footer(path: Path) -> Footer:
    with path.open("rb") as file:
        size_bytes = file.seek(0, 2)
        file.seek(max(0, size_bytes - _TAIL.size))
        tail = file.read()
        if len(tail) != _TAIL.size:
            raise _damaged(path, "the file is too short")
        length, checksum, magic = _TAIL.unpack(tail)
        if magic != _MAGIC or length > size_bytes - _TAIL.size:
            raise _damaged(path, "it does not end with a valid footer")
        file.seek(size_bytes - _TAIL.size - length)
        encoded = file.read(length)
    if zlib.crc32(encoded) != checksum:
        raise _damaged(path, "the footer checksum does not match")
    footer = msgspec.json.decode(encoded, type=Footer)
    whole_bytes = sum(section.size_bytes for section in footer.sections)
    if whole_bytes + length + _TAIL.size != size_bytes:
        raise _damaged(path, "its length does not match its footer")
    return footer


def pieces_of(footer: Footer) -> Iterator[Piece]:
    """Give the sections of a segment with their places in it."""
    start_bytes = 0
    for section in footer.sections:
        yield Piece(section, start_bytes)
        start_bytes += section.size_bytes


def read_piece(path: Path, piece: Piece) -> bytes:
    """Read the packed rows of one directory."""
    section = piece.section
    with path.open("rb") as file:
        file.seek(piece.start_bytes)
        packed = file.read(section.size_bytes)
    if zlib.crc32(packed) != section.checksum:
        raise _damaged(path, f"the checksum of the rows for {section.directory!r} does not match")
    return packed


def _damaged(path: Path, what: str) -> DataAtRisk:
    return DataAtRisk(
        f"the file {path} holds committed rows and is damaged: {what}. It was synced to disk "
        "before it was renamed, so the disk or the file system corrupted it later. Its rows are "
        "not in any output file yet. Restore the file from a backup, or move it away to continue "
        "without these rows."
    )


NULL_DIRECTORY: Final = "__HIVE_DEFAULT_PARTITION__"
"""Hive's name for rows without a value in the partition column; readers know it."""


class Part:
    """Rows of one directory."""

    __slots__ = ("pieces", "rows", "size_bytes")

    def __init__(self) -> None:
        self.rows = 0
        self.size_bytes = 0
        self.pieces: list[Any] = []

    def add(self, rows: int, size_bytes: int, pieces: Iterable[Any]) -> None:
        self.rows += rows
        self.size_bytes += size_bytes
        self.pieces.extend(pieces)


class RowFormat(ABC):
    """Turns yielded rows into the form in which files hold them.

    Args:
        partition_by: column that names the directory, or none.

    Attributes:
        kind: names the form of packed rows; only rows of the same kind fit into one file.
    """

    kind: str

    def __init__(self, partition_by: str | None) -> None:
        self._partition_by = partition_by

    @abstractmethod
    def parts(self, value: object) -> dict[str, Part]:
        """Give the rows of one yield by directory."""

    @abstractmethod
    def pack(self, part: Part) -> Rows:
        """Pack the rows of one directory into the form in which segments keep them."""

    def directory(self, row: Row) -> str:
        if self._partition_by is None:
            return ""
        if self._partition_by not in row:
            raise SerializationError(
                f"the row has no column {self._partition_by!r}, which partition_by needs to "
                "choose a directory"
            )
        return directory_name(self._partition_by, row[self._partition_by])


_LINE_OPTIONS: Final = orjson.OPT_APPEND_NEWLINE | orjson.OPT_PASSTHROUGH_DATACLASS


class JsonFormat(RowFormat):
    """One JSON object per line, in UTF-8."""

    kind = "json"

    def parts(self, value: object) -> dict[str, Part]:
        """Give the lines of each directory."""
        parts: dict[str, Part] = {}
        for row in plain_rows(value):
            part = parts.setdefault(self.directory(row), Part())
            kept = {name: each for name, each in row.items() if name != self._partition_by}
            try:
                line = orjson.dumps(kept, json_part, _LINE_OPTIONS)
            except TypeError as error:
                raise SerializationError(f"the row cannot be written as JSON: {error}") from error
            check_floats(kept, line)
            part.add(1, len(line), [line])
        return parts

    def pack(self, part: Part) -> Rows:
        return Rows(part.rows, b"".join(part.pieces))


class ParquetFormat(RowFormat):
    """Parquet of one schema."""

    def __init__(self, schema: ArrowSchema, partition_by: str | None) -> None:
        super().__init__(partition_by)
        self._rows = ParquetRows(schema, partition_by)
        self.kind = f"parquet:{self._rows.checksum:08x}"

    def parts(self, value: object) -> dict[str, Part]:
        """Give rows of each directory, checked against the schema."""
        parts: dict[str, Part] = {}
        if is_columnar(value):
            for at, batch in self._rows.from_columns(value):
                name = "" if self._partition_by is None else directory_name(self._partition_by, at)
                part = parts.setdefault(name, Part())
                part.add(batch.num_rows, batch.nbytes, [batch])
            return parts
        for row in plain_rows(value):
            values = self._rows.row_values(row)
            part = parts.setdefault(self.directory(row), Part())
            part.add(1, _size_bytes(values), [values])
        return parts

    def pack(self, part: Part) -> Rows:
        """Give the rows as an Arrow stream."""
        return Rows(part.rows, self._rows.pack(part.pieces))


def _size_bytes(values: RowValues) -> int:
    """Return the approximate size of a row: its texts, and eight bytes for each value."""
    return 8 * len(values) + sum(len(each) for each in values if isinstance(each, str | bytes))


def plain_rows(value: object) -> Sequence[Row]:
    """Give the rows of what an agent yielded: a mapping, a record, or a list of them."""
    items = items_of(value)
    rows = [item for item in items if not isinstance(item, Delete)]
    if len(rows) < len(items):
        raise SerializationError("the file sink is append-only and does not support Delete")
    return rows


def directory_name(column: str, value: object) -> str:
    """Give the name of the directory of a value in Hive's layout."""
    match value:
        case None:
            text = NULL_DIRECTORY
        case bool():
            text = str(value).lower()
        case str() | int():
            text = str(value)
        case date() if not isinstance(value, datetime):
            text = value.isoformat()
        case _:
            raise SerializationError(
                f"{column}={value!r} cannot be used as a directory name. Use strings, integers, "
                "booleans or dates in the partition_by column."
            )
    if value is not None and text in {"", NULL_DIRECTORY}:
        raise SerializationError(
            f"{column}={value!r} cannot be used as a directory name: the value is empty or "
            "reserved for null"
        )
    try:
        name = f"{quote(column, safe='')}={quote(text, safe=' ')}"
    except UnicodeEncodeError as error:
        raise SerializationError(
            f"{column}={value!r} cannot be used as a directory name: {error}"
        ) from error
    if len(name) > FILES_DIRECTORY_BYTES_MAX:
        raise SerializationError(
            f"{column}={value!r} is too long for a directory name: {len(name)} bytes when "
            f"encoded, and the limit is {FILES_DIRECTORY_BYTES_MAX}"
        )
    return name


def suffix_of(kind: str) -> str:
    """Return the suffix of files with rows of this kind."""
    return ".jsonl" if kind == JsonFormat.kind else ".parquet"


def writer_of(kind: str) -> Callable[[Iterable[bytes], BinaryIO], None]:
    """Return the function that writes packed rows of this kind into one file."""
    if kind == JsonFormat.kind:
        return lambda sections, file: file.writelines(sections)
    return write_parquet
