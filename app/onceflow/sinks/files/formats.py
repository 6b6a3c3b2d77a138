"""Encodes rows for the file sink, and defines the layout of the sink's buffer files.

Output files are JSON Lines or Parquet. A row's partition column selects its output directory. The
column's value is stored in the directory name (Hive's ``column=value`` layout), not in the file.

Rows are first stored in a hidden buffer file, and later written to an output file. A buffer file,
also called a *segment*, holds the rows of one sink transaction. It has one section per output
directory, then a JSON footer (`BufferFileFooter`), and then a 16-byte trailer. The trailer holds
the footer's length, the footer's checksum and a magic number. Each transaction has only one buffer
file, so preparing the transaction costs one ``fsync`` of data.

This module must never import Faust or Kafka. It uses Arrow only through ``onceflow.columns``.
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

from onceflow.columns.arrow_times import get_time_kind
from onceflow.columns.lazy_pyarrow import ArrowSchema, is_columnar
from onceflow.columns.parquet_encoding import ParquetRowEncoder, RowValues, write_parquet
from onceflow.columns.time_reading import NO_TIME_OPTIONS, TimeOptions
from onceflow.errors import DataAtRisk, SerializationError
from onceflow.limits import FILES_DIRECTORY_BYTES_MAX
from onceflow.serialization.models.plain_data_conversion import json_default
from onceflow.sinks.row_conversion import (
    Delete,
    Row,
    omit_optional_fields,
    reject_non_finite_floats,
    to_rows_or_deletions,
)

_MAGIC: Final = b"ofseg001"
_TAIL: Final = struct.Struct("<II8s")


class BufferFileSection(msgspec.Struct, frozen=True, array_like=True):
    """Describes the part of a buffer file that holds the rows for one output directory."""

    directory: str
    """The output directory relative to the sink's directory; empty for the top level."""
    rows: int
    size_bytes: int
    checksum: int


class BufferFileFooter(msgspec.Struct, frozen=True):
    """The table of contents at the end of a buffer file.

    The file sink keeps the rows of one transaction in a buffer file until they are written to
    output files.

    Attributes:
        kind: The format of the rows: ``json``, or ``parquet:`` followed by a checksum of the
            schema. Rows in different formats never share a file.
        sections: Describes the rows for each output directory, in the order in which they appear in
            the file.
    """

    kind: str
    sections: tuple[BufferFileSection, ...]


class BufferFileSectionLocation(NamedTuple):
    """A section of a buffer file, and the byte offset at which the section starts.

    A section holds the rows for one output directory. This class is a tuple for speed.
    """

    section: BufferFileSection
    start_bytes: int


@dataclass(frozen=True, slots=True)
class SerializedDirectoryRows:
    """The serialized rows for one output directory, ready to be written to a buffer file."""

    rows: int
    packed: bytes


def encode_buffer_file(kind: str, parts: Mapping[str, SerializedDirectoryRows]) -> Sequence[bytes]:
    """Encode the rows of one sink transaction as the byte chunks of a buffer file.

    ``parts`` maps each output directory to its rows. Without rows, the result is empty.
    """
    if not parts:
        return []
    footer = msgspec.json.encode(
        BufferFileFooter(
            kind,
            tuple(
                BufferFileSection(directory, part.rows, len(part.packed), zlib.crc32(part.packed))
                for directory, part in parts.items()
            ),
        )
    )
    tail = _TAIL.pack(len(footer), zlib.crc32(footer), _MAGIC)
    return [*(part.packed for part in parts.values()), footer, tail]


def read_footer(path: Path) -> BufferFileFooter:
    with path.open("rb") as file:
        size_bytes = file.seek(0, 2)
        file.seek(max(0, size_bytes - _TAIL.size))
        tail = file.read()
        if len(tail) != _TAIL.size:
            raise _build_corrupt_buffer_file_error(path, "the file is too short")
        length, checksum, magic = _TAIL.unpack(tail)
        if magic != _MAGIC or length > size_bytes - _TAIL.size:
            raise _build_corrupt_buffer_file_error(path, "it does not end with a valid footer")
        file.seek(size_bytes - _TAIL.size - length)
        encoded = file.read(length)
    if zlib.crc32(encoded) != checksum:
        raise _build_corrupt_buffer_file_error(path, "the footer checksum does not match")
    footer = msgspec.json.decode(encoded, type=BufferFileFooter)
    whole_bytes = sum(section.size_bytes for section in footer.sections)
    if whole_bytes + length + _TAIL.size != size_bytes:
        raise _build_corrupt_buffer_file_error(path, "its length does not match its footer")
    return footer


def locate_buffer_file_sections(footer: BufferFileFooter) -> Iterator[BufferFileSectionLocation]:
    """Yield each section of a buffer file, together with its byte offset in the file."""
    start_bytes = 0
    for section in footer.sections:
        yield BufferFileSectionLocation(section, start_bytes)
        start_bytes += section.size_bytes


def read_section(path: Path, location: BufferFileSectionLocation) -> bytes:
    """Read one section of a buffer file, and verify its checksum.

    A section holds the serialized rows that are destined for one output directory.
    """
    section = location.section
    with path.open("rb") as file:
        file.seek(location.start_bytes)
        packed = file.read(section.size_bytes)
    if zlib.crc32(packed) != section.checksum:
        raise _build_corrupt_buffer_file_error(
            path, f"the checksum of the rows for {section.directory!r} does not match"
        )
    return packed


def _build_corrupt_buffer_file_error(path: Path, what: str) -> DataAtRisk:
    return DataAtRisk(
        f"the file {path} holds committed rows and is damaged: {what}. It was synced to disk "
        "before it was renamed, so the disk or the file system corrupted it later. Its rows are "
        "not in any output file yet. Restore the file from a backup, or move it away to continue "
        "without these rows."
    )


NULL_DIRECTORY: Final = "__HIVE_DEFAULT_PARTITION__"
"""Hive's standard directory name for a null value in the partition column."""


class OutputDirectoryRows:
    """Collects the encoded rows for one output directory until they are serialized."""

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
    """The base class of the file sink's formats, which encode the rows that agents yield.

    Args:
        partition_by: The column that selects a row's output directory, or None.

    Attributes:
        kind: A string that identifies the format, such as ``json``. Rows in different formats never
            share a file.
    """

    kind: str

    def __init__(self, partition_by: str | None) -> None:
        self._partition_by = partition_by

    @abstractmethod
    def encode_by_directory(self, value: object) -> dict[str, OutputDirectoryRows]:
        """Encode the rows of one yielded value, grouped by output directory."""

    @abstractmethod
    def pack(self, part: OutputDirectoryRows) -> SerializedDirectoryRows:
        """Serialize the rows for one output directory, so that they can be buffered on disk."""

    def choose_output_directory(self, row: Row) -> str:
        if self._partition_by is None:
            return ""
        if self._partition_by not in row:
            raise SerializationError(
                f"the row has no column {self._partition_by!r}, which partition_by needs to "
                "choose a directory"
            )
        return format_partition_directory(self._partition_by, row[self._partition_by])


_LINE_OPTIONS: Final = orjson.OPT_APPEND_NEWLINE | orjson.OPT_PASSTHROUGH_DATACLASS


class JsonFormat(RowFormat):
    """The JSON Lines format: one JSON object per line, in UTF-8."""

    kind = "json"

    def encode_by_directory(self, value: object) -> dict[str, OutputDirectoryRows]:
        """Encode the rows as JSON lines, grouped by output directory."""
        parts: dict[str, OutputDirectoryRows] = {}
        for row in extract_rows(value):
            part = parts.setdefault(self.choose_output_directory(row), OutputDirectoryRows())
            columns = {name: each for name, each in row.items() if name != self._partition_by}
            try:
                line = orjson.dumps(columns, json_default, _LINE_OPTIONS)
            except TypeError as error:
                raise SerializationError(f"the row cannot be written as JSON: {error}") from error
            reject_non_finite_floats(columns, line)
            part.add(1, len(line), [line])
        return parts

    def pack(self, part: OutputDirectoryRows) -> SerializedDirectoryRows:
        return SerializedDirectoryRows(part.rows, b"".join(part.pieces))


class ParquetFormat(RowFormat):
    """The Parquet format, with a fixed schema."""

    def __init__(
        self, schema: ArrowSchema, partition_by: str | None, times: TimeOptions = NO_TIME_OPTIONS
    ) -> None:
        super().__init__(partition_by)
        self._encoder = ParquetRowEncoder(schema, partition_by, times)
        self._columns = frozenset[str](schema.names)
        self.kind = f"parquet:{self._encoder.checksum:08x}"
        self._date_partition = next(
            (e.name for e in schema if e.name == partition_by and get_time_kind(e.type)), None
        )

    def choose_output_directory(self, row: Row) -> str:
        if (name := self._date_partition) is not None and name in row:
            row = {name: self._encoder.read_times(name, row[name])}
        return super().choose_output_directory(row)

    def encode_by_directory(self, value: object) -> dict[str, OutputDirectoryRows]:
        """Check the rows against the schema, and group them by output directory."""
        parts: dict[str, OutputDirectoryRows] = {}
        if is_columnar(value):
            for partition_value, batch in self._encoder.split_by_partition(value):
                name = (
                    ""
                    if self._partition_by is None
                    else format_partition_directory(self._partition_by, partition_value)
                )
                part = parts.setdefault(name, OutputDirectoryRows())
                part.add(batch.num_rows, batch.nbytes, [batch])
            return parts
        for row in extract_rows(value):
            values = self._encoder.extract_row_values(omit_optional_fields(row, self._columns))
            part = parts.setdefault(self.choose_output_directory(row), OutputDirectoryRows())
            part.add(1, _estimate_row_bytes(values), [values])
        return parts

    def pack(self, part: OutputDirectoryRows) -> SerializedDirectoryRows:
        """Serialize the rows as an Arrow stream."""
        return SerializedDirectoryRows(part.rows, self._encoder.pack(part.pieces))


def _estimate_row_bytes(values: RowValues) -> int:
    """Estimate a row's size: its strings and bytes, plus eight bytes per value."""
    return 8 * len(values) + sum(len(each) for each in values if isinstance(each, str | bytes))


def extract_rows(value: object) -> Sequence[Row]:
    """Return the file sink's rows for a value that an agent has yielded.

    Raise `SerializationError` for a `Delete`, because the file sink is append-only.
    """
    items = to_rows_or_deletions(value)
    rows = [item for item in items if not isinstance(item, Delete)]
    if len(rows) < len(items):
        raise SerializationError("the file sink is append-only and does not support Delete")
    return rows


def format_partition_directory(column: str, value: object) -> str:
    """Return the Hive-style directory name for a value of the partition column."""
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


def get_file_suffix(kind: str) -> str:
    """Return the file name suffix for a row format: ``.jsonl`` or ``.parquet``."""
    return ".jsonl" if kind == JsonFormat.kind else ".parquet"


def get_file_writer(kind: str) -> Callable[[Iterable[bytes], BinaryIO], None]:
    """Return the function that writes serialized rows to an output file in this format."""
    if kind == JsonFormat.kind:
        return lambda sections, file: file.writelines(sections)
    return write_parquet
