"""Writes, verifies and reads the Parquet files of a savepoint, in batches of limited size.

A savepoint is complete once it has a manifest. Only the raw columns are restored; the others are
for people (`readable_columns`). Everything here does blocking I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote

import msgspec

from onceflow.columns.lazy_pyarrow import ArrowSchema, ArrowTable, pa, parquet
from onceflow.engine.tables.row_decoders import RowDecoder
from onceflow.environment import token_hex
from onceflow.errors import ConfigError, DataAtRisk, OnceflowError
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun, total_size_bytes
from onceflow.operate.progress_reporting import PrintLine, pluralize
from onceflow.operate.savepoint.manifest import (
    Manifest,
    SavedFile,
    decode_manifest,
    encode_manifest,
)
from onceflow.operate.savepoint.readable_columns import build_entry_schema, build_entry_table
from onceflow.operate.savepoint.storage import SavepointStorage

MANIFEST_NAME: Final = "manifest.json"

_CLAIM_NAME: Final = "incomplete"
"""The file that identifies the command that is writing the savepoint."""

_OWN_FILE: Final = re.compile(
    r"((tables|in-flight)/[^/]+/\d+\.parquet|incomplete)(\.tmp)?|manifest\.json\.tmp"
)

_ROW_GROUP_BYTES: Final = 8 << 20
"""How much is written or read at once. It limits the memory."""

_BATCH_ROWS: Final = 10_000
"""How many rows become Python objects at once."""


def _build_record_schema() -> ArrowSchema:
    columns = {
        "offset": pa.int64(),
        "key": pa.binary(),
        "value": pa.binary(),
        "timestamp_ms": pa.int64(),
        "headers": pa.list_(pa.struct({"name": pa.string(), "value": pa.binary()})),
    }
    return pa.schema(columns)


def _build_record_table(run: RecordRun) -> ArrowTable:
    headers = run.headers or [None] * len(run)
    columns = [run.offsets, run.keys, run.values, run.kafka_timestamps, headers]
    return pa.table(columns, schema=_build_record_schema())


def _iter_row_groups(tables: Iterable[ArrowTable]) -> Iterator[ArrowTable]:
    group, size_bytes = list[ArrowTable](), 0
    for table in tables:
        group.append(table)
        size_bytes += table.nbytes
        if size_bytes >= _ROW_GROUP_BYTES:
            yield pa.concat_tables(group)
            group, size_bytes = [], 0
    if group:
        yield pa.concat_tables(group)


class _ChecksumStream:
    """A file object that measures what passes through it."""

    closed = False

    def __init__(self, stream: Any) -> None:
        self._stream, self.checksum, self.size_bytes = stream, sha256(), 0

    def write(self, content: bytes) -> None:
        self._stream.write(content)
        self.checksum.update(content)
        self.size_bytes += len(content)


class SavepointWriter:
    """Writes a savepoint to a location that is empty, or has an incomplete savepoint."""

    def __init__(self, location: str) -> None:
        self._storage = storage = SavepointStorage(location)
        self._claim = token_hex(16).encode()
        if storage.find_size_bytes(MANIFEST_NAME) is not None:
            raise ConfigError(
                f"{storage.label} already has a savepoint. Nothing was changed. Choose another "
                "location, or delete that savepoint."
            )
        found = [*self._iter_leftovers("")]
        leftovers = [each for each in found if not each.startswith(_CLAIM_NAME)]
        if leftovers and _CLAIM_NAME not in found:
            raise ConfigError(
                f"{storage.label} contains {leftovers[0]}, which no interrupted command has left. "
                "Nothing was changed. Give each savepoint a directory of its own."
            )
        # A query with a wildcard would include the files of an earlier attempt.
        for path in leftovers:
            storage.delete(path)
        storage.write(_CLAIM_NAME, self._claim)

    def _iter_leftovers(self, directory: str) -> Iterator[str]:
        for path, is_file in sorted(self._storage.list_children(directory).items()):
            if is_file and _OWN_FILE.fullmatch(path):
                yield path
            elif not is_file and path.partition("/")[0] in {"tables", "in-flight"}:
                yield from self._iter_leftovers(path)
            else:
                raise ConfigError(
                    f"{self._storage.label} contains {path}, which is no part of a savepoint. "
                    "Nothing was changed. Give each savepoint a directory of its own."
                )

    def _check_claim(self) -> None:
        if self._storage.read(_CLAIM_NAME) != self._claim:
            raise OnceflowError(
                f"Another command has begun a savepoint in {self._storage.label}, so this one has "
                "stopped. When it has finished, verify the result with 'onceflow savepoint show'."
            )

    def write_rows(
        self,
        table: str,
        number: int,
        decoder: RowDecoder,
        batches: Iterable[tuple[Sequence[bytes], Sequence[bytes]]],
    ) -> SavedFile:
        """Write a table partition from batches of keys and values; see `ChangedRows`."""
        tables = (build_entry_table(decoder, keys, values) for keys, values in batches if keys)
        path = f"tables/{quote(table, safe='')}/{number}.parquet"
        return self._write_file(path, build_entry_schema(), tables, counted="raw_key")

    def write_in_flight(self, partition: Partition, runs: Iterable[RecordRun]) -> SavedFile:
        path = f"in-flight/{partition.topic}/{partition.number}.parquet"
        tables = map(_build_record_table, runs)
        return self._write_file(path, _build_record_schema(), tables, counted="offset")

    def _write_file(
        self, path: str, schema: ArrowSchema, tables: Iterable[ArrowTable], *, counted: str
    ) -> SavedFile:
        self._check_claim()
        with self._storage.open_output(path) as output:
            stream, rows = _ChecksumStream(output), 0
            with parquet.ParquetWriter(
                stream, schema, compression="zstd", use_dictionary=False, write_page_checksum=True
            ) as writer:
                for group in _iter_row_groups(tables):
                    writer.write_table(group)
                    rows += len(group) - group[counted].null_count
        return SavedFile(path, rows, stream.size_bytes, stream.checksum.hexdigest())

    def complete(self, manifest: Manifest) -> None:
        self._check_claim()
        self._storage.write(MANIFEST_NAME, encode_manifest(manifest))
        with suppress(OnceflowError):  # A bucket for backups may forbid deletions.
            self._storage.delete(_CLAIM_NAME)


@dataclass(frozen=True, slots=True)
class Savepoint:
    """A complete savepoint. Call `verify` before relying on its files."""

    storage: SavepointStorage
    manifest: Manifest

    @property
    def location(self) -> str:
        """The location, without credentials."""
        return self.storage.label

    def verify(self, report: PrintLine | None = None) -> None:
        """Raise `DataAtRisk` unless every file has the checksum that the manifest states."""
        for saved in self.manifest.files:
            if report is not None and saved.size_bytes > _ROW_GROUP_BYTES:
                report(f"verifying {saved.path} ({pluralize(saved.size_bytes, 'byte')})")
            if self.storage.find_size_bytes(saved.path) is None:
                raise _build_damage_error(self.storage, saved.path, "the file is missing")
            checksum = sha256()
            with self.storage.open_input(saved.path) as file:
                while content := file.read(_ROW_GROUP_BYTES):
                    checksum.update(content)
            if checksum.hexdigest() != saved.sha256:
                raise _build_damage_error(self.storage, saved.path, "its checksum does not match")

    def iter_rows(self, table: str, number: int) -> Iterator[tuple[list[bytes], list[bytes]]]:
        """Yield the keys and values of a table partition, beginning with its metadata rows."""
        saved = self.manifest.tables[table]
        if metadata := dict(saved.metadata_rows[number]):
            yield [*metadata], [*metadata.values()]
        for columns in self._iter_batches(saved.files[number], ["raw_key", "raw_value"]):
            yield columns[0], columns[1]

    def iter_in_flight(self, partition: Partition) -> Iterator[RecordRun]:
        """Yield a partition's unprocessed records, in the order of their original offsets."""
        saved = next(e.in_flight for e in self.manifest.inputs if e.partition == partition)
        if saved is None:
            return
        names = _build_record_schema().names
        for offsets, keys, values, times_ms, found in self._iter_batches(saved, names):
            headers = [each and [(h["name"], h["value"]) for h in each] for each in found]
            kept = headers if any(headers) else None
            size_bytes = total_size_bytes(keys, values, kept)
            yield RecordRun(partition, offsets, keys, values, times_ms, kept, size_bytes, 0)

    def _iter_batches(self, saved: SavedFile, names: list[str]) -> Iterator[list[list[Any]]]:
        """Yield columns of the rows in which the first of them is not null."""
        with self.storage.open_input(saved.path) as file:
            reader = parquet.ParquetFile(file, pre_buffer=False, page_checksum_verification=True)
            for index in range(reader.num_row_groups):
                group = reader.read_row_group(index, names, use_threads=False)
                if group[0].null_count:
                    group = group.filter(group[0].is_valid())
                for batch in filter(None, group.to_batches(_BATCH_ROWS)):
                    yield [column.to_pylist() for column in batch.columns]


def _build_damage_error(storage: SavepointStorage, path: str, reason: str) -> DataAtRisk:
    return DataAtRisk(
        f"The savepoint {storage.label} is damaged ({path}: {reason}), so it cannot be restored. "
        "Nothing was changed. Use another copy of it, or an earlier savepoint."
    )


def open_savepoint(location: str) -> Savepoint:
    """Read the manifest of a savepoint, or raise an error that says why it has none."""
    storage = SavepointStorage(location)
    if (content := storage.read(MANIFEST_NAME)) is not None:
        try:
            return Savepoint(storage, decode_manifest(content))
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise _build_damage_error(storage, MANIFEST_NAME, str(error)) from error
    if storage.list_children().keys() & {_CLAIM_NAME, "tables", "in-flight"}:
        raise DataAtRisk(
            f"The savepoint {storage.label} is incomplete: it has no {MANIFEST_NAME}, because its "
            "creation has failed or is still running. Nothing was changed. Use another savepoint."
        )
    raise ConfigError(
        f"There is no savepoint in {storage.label}. Nothing was changed. Specify the directory "
        f"that contains {MANIFEST_NAME}."
    )
