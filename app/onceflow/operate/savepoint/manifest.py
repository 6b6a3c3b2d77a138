"""Defines ``manifest.json``, which describes a savepoint and is the last of its files."""

from __future__ import annotations

from enum import StrEnum
from hashlib import sha256
from typing import Any, Final

import msgspec
from msgspec import Struct, field

from onceflow.decisions.upgrade.table_manifest import TableDefinition, TableInputs
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.errors import ConfigError
from onceflow.ids import Partition
from onceflow.operate.savepoint.anchors import Anchor

FORMAT_VERSION: Final = 1


class SavedFile(Struct, frozen=True):
    """A Parquet file. ``path`` is relative to the savepoint."""

    path: str
    rows: int
    size_bytes: int
    sha256: str


class SavedTable(Struct, frozen=True):
    """A table, with one file for each partition.

    Attributes:
        layout: The name of the table's `StoreKeyLayout`.
        metadata_rows: For each partition, the rows in which onceflow keeps settings such as the
            grace period. They are no entries, so the files do not have them.
        fed_with: None if the workers had not stored that.
    """

    definition: TableDefinition
    layout: str
    files: tuple[SavedFile, ...]
    metadata_rows: tuple[tuple[tuple[bytes, bytes], ...], ...]
    fed_with: TableInputs | None = None

    @property
    def rows(self) -> int:
        return sum(each.rows for each in self.files)


class InputKind(StrEnum):
    """Who writes a topic that the application reads."""

    EXTERNAL = "external"
    INTERNAL = "internal"
    """A topic of onceflow, such as that of a ``group_by``."""
    LOOP = "loop"
    """A user's topic that the application writes, and other producers may write too."""


class SavedInput(Struct, frozen=True):
    """The application's position in a partition that it reads.

    Attributes:
        offset: The committed offset; None if no worker has owned the partition.
        marker: The commit marker, as it was committed.
        tables, delay_ms, held_ms: See `OffsetBackupRecord`.
        end: The application's own records precede this offset if they precede the cut. None for
            external topics.
        in_flight: The unprocessed records before ``end``, if there are any.
        anchor: Identifies the position in a mirror of the topic.
        high_watermark: The partition's end just after the cut. None if the application has not been
            rescaled, and in savepoints of 0.5.0 or earlier.
    """

    topic: str
    number: int = field(name="partition")
    kind: InputKind
    topic_id: str
    offset: int | None
    marker: str
    tables: tuple[str, ...] | None = None
    delay_ms: int | None = None
    held_ms: int | None = None
    end: int | None = None
    in_flight: SavedFile | None = None
    anchor: Anchor | None = None
    high_watermark: int | None = None

    @property
    def partition(self) -> Partition:
        return Partition(self.topic, self.number)


class SavedOutput(Struct, frozen=True):
    """A partition of an output topic, an outbox or the dead-letter queue.

    Attributes:
        end: The application's records precede this offset if they precede the cut.
        is_exact: False if a transaction was open, so that later output may precede ``end`` too.
    """

    topic: str
    number: int = field(name="partition")
    topic_id: str
    end: int
    is_exact: bool = True

    @property
    def partition(self) -> Partition:
        return Partition(self.topic, self.number)


class Manifest(Struct, frozen=True, kw_only=True):
    """Everything in a savepoint but the entries and the records in flight.

    Attributes:
        release: The release of onceflow that created the savepoint.
        created_ms: The time of the cut.
        pauses_ms: The length of each hold that the workers were asked for.
        metadata_records: The keys and values of the offset backup topic that a restore needs.
        rescale: The stored record of the last rescale, if there was one.
    """

    format_version: int = FORMAT_VERSION
    app_id: str
    cluster_id: str
    release: str
    created_ms: int
    pauses_ms: tuple[int, ...] = ()
    tables: dict[str, SavedTable]
    inputs: tuple[SavedInput, ...]
    outputs: tuple[SavedOutput, ...] = ()
    metadata_records: tuple[tuple[str, str], ...] = ()
    rescale: str | None = None

    @property
    def metadata(self) -> MetadataRecords:
        return NO_METADATA.with_records((k.encode(), v.encode()) for k, v in self.metadata_records)

    @property
    def files(self) -> list[SavedFile]:
        of_tables = [each for table in self.tables.values() for each in table.files]
        return of_tables + [each.in_flight for each in self.inputs if each.in_flight]


def _compute_checksum(document: object) -> str:
    return sha256(msgspec.json.encode(document, order="sorted")).hexdigest()


def encode_manifest(manifest: Manifest) -> bytes:
    """Return the contents of ``manifest.json``, which include their own checksum."""
    document = msgspec.json.decode(msgspec.json.encode(manifest))
    document["sha256"] = _compute_checksum(document)
    return msgspec.json.format(msgspec.json.encode(document)) + b"\n"


def decode_manifest(content: bytes) -> Manifest:
    """Undo `encode_manifest`. Raise `msgspec.DecodeError` if the contents are damaged."""
    document = msgspec.json.decode(content, type=dict[str, Any])
    version = document.get("format_version")
    if isinstance(version, int) and version > FORMAT_VERSION:
        raise ConfigError(
            f"The savepoint has format {version}, which this release of onceflow cannot read. "
            f"Nothing was changed. Use release {document.get('release')} or a later one."
        )
    if document.pop("sha256", None) != _compute_checksum(document):
        raise msgspec.DecodeError("its checksum does not match")
    return msgspec.json.decode(content, type=Manifest)
