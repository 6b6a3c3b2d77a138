"""Locks the directory of a state store, and decides whether its files can be trusted.

Each directory has a marker file, which is written before RocksDB's files. If a directory has
no marker file, onceflow never empties it. The marker file also holds the format version, and
records whether the store was found damaged.

The marker file is locked (``flock``) while the store is open, so no worker empties a directory
that another worker uses. The kernel releases the lock when the process dies. RocksDB's own
lock file is not enough, because emptying the directory would delete that file.

The store's metadata is written in the same batch as the tables' rows. So each table always matches
its stored changelog offset. The metadata decides whether existing state may be reused:

- The application and the Kafka cluster must be the same as before.
- The topic id of each changelog must be the same as before. A recreated topic starts again at
  offset 0, so the stored offset would refer to other records.
- Each table must have been caught up with its changelog recently: less than half of
  ``delete.retention.ms`` ago. After a compaction, Kafka keeps tombstones only for
  ``delete.retention.ms``. A table that is further behind could miss a tombstone, and keep a
  deleted key forever.

The time at which a table was last caught up is determined as follows:

- Normally it is the time of the last transaction that was written to the store. The task's owner is
  the only writer, so all its tables are current at that time.
- During a restore, a table keeps its previous time until the restore is complete.
- An empty table gets the time at which its restore began. This is safe even if the restore reads a
  value that was later deleted. Kafka keeps that key's tombstone for at least
  ``delete.retention.ms`` from the start of the restore.
- A read-only copy, such as a GlobalTable on another worker, updates the time whenever it reaches
  the end of its changelog.

The reason for each rebuild is returned to the caller. Files are removed only while the directory is
locked, and only after RocksDB has closed them.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final, NamedTuple, cast

import orjson

from onceflow.decisions.changelog_loss import may_miss_tombstones
from onceflow.environment import env
from onceflow.errors import ConfigError, StorageFailed, TaskCorrupted
from onceflow.limits import STORE_CLOCK_SKEW_MS
from onceflow.state.checkpoint_file import FILE_NAME as CHECKPOINTS_NAME
from onceflow.state.data_files import make_private_directory, translate_os_errors
from onceflow.state.rocksdb_database import (
    RocksDatabase,
    StoreMemoryBudget,
    build_store_locked_error,
)

FORMAT_VERSION = 1
"""The format version of a state store's files, metadata and keys.

A store with another version is not converted. It is rebuilt from the changelog.
"""

WHOLE_STORE = "*"
"""The placeholder for "all tables" in a dict that maps table names to rebuild reasons."""


class StoreIdentity(NamedTuple):
    """The application, Kafka cluster and changelog topic ids that a store belongs to."""

    app: str
    cluster_id: str
    changelog_topic_ids: Mapping[str, str]


class RebuildCause(Enum):
    """Why a store or one of its tables is rebuilt from the changelog."""

    OTHER_APP = "other_app"
    OTHER_CLUSTER = "other_cluster"
    OTHER_FORMAT = "other_format"
    OTHER_TOPIC = "other_topic"
    TOO_OLD = "too_old"
    CLOCK = "clock"
    CORRUPT = "corrupt"
    REPAIRED = "repaired"


class RebuildReason(NamedTuple):
    """The reason for a rebuild, as a machine-readable cause and a human-readable message."""

    reason: RebuildCause
    text: str


@dataclass(slots=True)
class StoreMetadata:
    """The metadata of a store. In a new store, all fields are empty."""

    app: str = ""
    cluster_id: str = ""
    applied_ms: int | None = None
    """The wall-clock time at which the last committed transaction was written to the store.

    It is None if no transaction has been written yet.
    """
    topic_ids: dict[str, str] = field(default_factory=dict[str, str])
    positions: dict[str, int] = field(default_factory=dict[str, int])
    """The next changelog offset to restore, for each table that has rows."""
    as_of_ms: dict[str, int] = field(default_factory=dict[str, int])
    """Maps table names to the time when each table was last caught up with its changelog.

    Opening the store adds its tables to this dict. The next transaction that is written to
    the store removes them again. A table that is not in the dict was last caught up at
    ``applied_ms``, the time of the last written transaction.
    """

    def get_last_caught_up_ms(self, table: str) -> int | None:
        """Return the time at which ``table`` was last caught up with its changelog.

        Return None if the table was never written.
        """
        return self.as_of_ms.get(table, self.applied_ms)


def find_rebuild_reasons(
    stored: StoreMetadata,
    identity: StoreIdentity,
    tables: Sequence[str],
    *,
    now_ms: int,
    trusted_for_ms: int,
) -> dict[str, RebuildReason]:
    """Return the tables that must be rebuilt from their changelogs, as ``{table: reason}``.

    The key ``"*"`` means that the whole store must be rebuilt.

    A table's data is trusted for ``trusted_for_ms`` after the table last caught up with its
    changelog. After that, the table must be rebuilt, because Kafka may have removed tombstones
    that the table has not seen.
    """
    if stored.app and stored.app != identity.app:
        return {
            WHOLE_STORE: RebuildReason(
                RebuildCause.OTHER_APP,
                f"it belongs to the application {stored.app!r}, not to {identity.app!r}",
            )
        }
    if stored.cluster_id and identity.cluster_id not in {"", stored.cluster_id}:
        return {
            WHOLE_STORE: RebuildReason(
                RebuildCause.OTHER_CLUSTER,
                f"it was built from the Kafka cluster {stored.cluster_id}, but the worker is "
                f"connected to {identity.cluster_id}, where the same offsets refer to different "
                "records",
            )
        }
    reasons: dict[str, RebuildReason] = {}
    for table in tables:
        reason = _find_table_rebuild_reason(stored, identity, table, now_ms, trusted_for_ms)
        if reason is not None:
            reasons[table] = reason
    return reasons


def _find_table_rebuild_reason(
    stored: StoreMetadata, identity: StoreIdentity, table: str, now_ms: int, trusted_for_ms: int
) -> RebuildReason | None:
    if table not in stored.positions:
        return None
    topic_id = identity.changelog_topic_ids[table]
    if stored.topic_ids.get(table) != topic_id:
        return RebuildReason(
            RebuildCause.OTHER_TOPIC,
            f"the changelog of table {table!r} was deleted and recreated: its topic id is "
            f"{topic_id}, but the store was built from id {stored.topic_ids.get(table)}",
        )
    as_of_ms = stored.get_last_caught_up_ms(table)
    if as_of_ms is None or as_of_ms - now_ms > STORE_CLOCK_SKEW_MS:
        return RebuildReason(
            RebuildCause.CLOCK,
            f"table {table!r} was last up to date at {as_of_ms} ms, which is in the future (now: "
            f"{now_ms} ms): a system clock was wrong, so the table's age is unknown",
        )
    if may_miss_tombstones(as_of_ms, now_ms, trusted_for_ms):
        return RebuildReason(
            RebuildCause.TOO_OLD,
            f"table {table!r} was last up to date {(now_ms - as_of_ms) // 1000} s ago; after "
            f"{trusted_for_ms // 1000} s (half of the changelog's delete.retention.ms), it could "
            "miss tombstones",
        )
    return None


APP_ROW = b"app"
CLUSTER_ROW = b"cluster"
APPLIED_ROW = b"applied_ms"
FLUSHED_ROW = b"flushed_ms"
"""A metadata key that is written only to trigger a flush of the state store.

An atomic flush can be started only by a write. The stored value is the write time of the oldest
unflushed row.
"""

_TOPIC_PREFIX = b"topic/"
_POSITION_PREFIX = b"position/"
_AS_OF_PREFIX = b"as_of_ms/"
_NUMBER_BYTES = 8


def build_topic_id_metadata_key(table: str) -> bytes:
    """Return the metadata key under which the id of a table's changelog topic is stored."""
    return _TOPIC_PREFIX + table.encode()


def build_changelog_offset_key(table: str) -> bytes:
    """Return the metadata key under which a table's next changelog offset is stored."""
    return _POSITION_PREFIX + table.encode()


def build_caught_up_time_key(table: str) -> bytes:
    """Return the metadata key that stores when a table last caught up with its changelog."""
    return _AS_OF_PREFIX + table.encode()


def encode_number(number: int) -> bytes:
    """Encode an offset or a time in milliseconds as 8 bytes."""
    return number.to_bytes(_NUMBER_BYTES, "big", signed=True)


def decode_metadata(rows: Iterable[tuple[bytes, bytes]]) -> StoreMetadata:
    """Decode the metadata of a store.

    Raises:
        TaskCorrupted: a metadata row is malformed. The store must be wiped and restored.
    """
    found = StoreMetadata()
    for key, value in rows:
        if key == APP_ROW:
            found.app = value.decode()
        elif key == CLUSTER_ROW:
            found.cluster_id = value.decode()
        elif key == APPLIED_ROW:
            found.applied_ms = _decode_number(key, value)
        elif key.startswith(_TOPIC_PREFIX):
            found.topic_ids[key.removeprefix(_TOPIC_PREFIX).decode()] = value.decode()
        elif key.startswith(_POSITION_PREFIX):
            found.positions[key.removeprefix(_POSITION_PREFIX).decode()] = _decode_number(
                key, value
            )
        elif key.startswith(_AS_OF_PREFIX):
            found.as_of_ms[key.removeprefix(_AS_OF_PREFIX).decode()] = _decode_number(key, value)
    return found


def _decode_number(key: bytes, value: bytes) -> int:
    if len(value) != _NUMBER_BYTES:
        raise TaskCorrupted(
            f"The state store's metadata entry {key!r} has {len(value)} bytes instead of "
            f"{_NUMBER_BYTES}. Its changelog offset cannot be trusted, so the store must be wiped "
            "and restored from the changelog."
        )
    return int.from_bytes(value, "big", signed=True)


_SET_ASIDE_NAME = "discarded"

MARKER_NAME = "onceflow-store.json"
"""The name of the file that marks a directory as a state store.

The file is locked while the store is open.
"""


def require_writable_directory(path: Path, chosen_by: str) -> None:
    """Create a private directory if it is missing, and check that this process may write in it.

    Args:
        path: the directory.
        chosen_by: the options or variables that select this directory. The error message names
            them.
    """
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        with TemporaryFile(dir=path, buffering=0) as probe:
            probe.write(b"0")  # A full disk still accepts an empty file.
    except OSError as error:
        if error.errno in {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO}:
            raise StorageFailed(
                f"The directory {path} cannot be written: {error.strerror}. Nothing was started. "
                f"Free up space or replace the disk, or choose another directory with {chosen_by}."
            ) from error
        raise ConfigError(
            f"The directory {path} cannot be written by user {os.geteuid()} of group "
            f"{os.getegid()}: {error.strerror}. Nothing was started. Mount a volume there that "
            "this user owns (use chown, or fsGroup in Kubernetes), or choose another directory "
            f"with {chosen_by}."
        ) from error


class StoreDirectory:
    """The directory of a state store. This process locks it until ``release`` is called.

    Raises:
        ConfigError: another process has locked the directory, or the directory contains files that
            do not belong to a store.
        StorageFailed: the directory cannot be created or written.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        with translate_os_errors(path):
            self._marker_fd = self._acquire_lock()

    def find_rebuild_reason(self) -> RebuildReason | None:
        """Return why the store must be rebuilt, or None. This check does not open RocksDB."""
        marker = self._read_marker_file()
        version = marker.get("format")
        if version != FORMAT_VERSION:
            return RebuildReason(
                RebuildCause.OTHER_FORMAT,
                f"its format version is {version}, but this version of onceflow reads format "
                f"{FORMAT_VERSION}",
            )
        damage = marker.get("damage")
        if damage is not None:
            return RebuildReason(RebuildCause.CORRUPT, str(damage))
        if marker.get("opened") and not (self.path / "CURRENT").exists():
            return RebuildReason(RebuildCause.CORRUPT, f"files of {self.path} are missing")
        return None

    def mark_opened(self) -> None:
        """Record that RocksDB has created its files in this directory.

        If the files disappear later, the store then counts as damaged instead of new.
        """
        if not self._read_marker_file().get("opened"):
            self._write_marker_file({"format": FORMAT_VERSION, "opened": True})

    def mark_damaged(self, text: str) -> None:
        """Record that the store's files are damaged, so that the next open rebuilds the store.

        ``text`` describes the damage.
        """
        self._write_marker_file({"format": FORMAT_VERSION, "opened": True, "damage": text})

    def set_files_aside(self) -> None:
        """Empty the store, but keep its files until the changelogs are known to be complete."""
        aside, kept = self.path / _SET_ASIDE_NAME, {MARKER_NAME, CHECKPOINTS_NAME, _SET_ASIDE_NAME}
        with translate_os_errors(self.path):
            if not aside.exists():  # Otherwise nothing was restored since, and those are better.
                aside.mkdir()
                for entry in sorted(self.path.iterdir()):
                    if entry.name not in kept:
                        entry.rename(aside / entry.name)
        self.wipe(kept)

    def delete_files_set_aside(self) -> None:
        shutil.rmtree(self.path / _SET_ASIDE_NAME, ignore_errors=True)

    def wipe(self, kept: Container[str] = ()) -> None:
        """Delete the store's files except those named in ``kept``, and keep the directory locked.

        The lock is held on the marker file. So that file is reset instead of deleted.
        """
        with translate_os_errors(self.path):
            for entry in sorted(self.path.iterdir()):
                if entry.name == MARKER_NAME or entry.name in kept:
                    continue
                if entry.is_dir() and not entry.is_symlink():
                    shutil.rmtree(entry)
                else:
                    entry.unlink()
        self._write_marker_file({"format": FORMAT_VERSION})

    def remove(self) -> None:
        """Remove the directory itself and release the lock."""
        self.wipe()
        with translate_os_errors(self.path):
            (self.path / MARKER_NAME).unlink()
            self.path.rmdir()
        self.release()

    def move_and_release(self, target: Path) -> None:
        """Rename the directory while it is locked, and unlock it."""
        try:
            self.path.rename(target)
        finally:
            self.release()

    def release(self) -> None:
        """Release the lock. Idempotent."""
        if self._marker_fd >= 0:
            os.close(self._marker_fd)
            self._marker_fd = -1

    def _acquire_lock(self) -> int:
        make_private_directory(self.path)
        marker = self.path / MARKER_NAME
        if not marker.exists() and any(self.path.iterdir()):
            raise ConfigError(
                f"The directory {self.path} contains files that are not an onceflow state store. "
                "It was left untouched, because onceflow empties a store's directory when it "
                "rebuilds the store. Choose another data directory, or empty this one yourself."
            )
        marker_fd = os.open(marker, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            env.lock_file(marker_fd)
        except BlockingIOError as error:
            os.close(marker_fd)
            raise build_store_locked_error(self.path, f"{MARKER_NAME} is locked") from error
        self._marker_fd = marker_fd
        try:
            if os.fstat(marker_fd).st_size == 0:
                self._write_marker_file({"format": FORMAT_VERSION})
        except StorageFailed:
            self.release()
            raise
        return marker_fd

    def _read_marker_file(self) -> dict[str, object]:
        with translate_os_errors(self.path):
            text = os.pread(self._marker_fd, 65_536, 0)
        try:
            contents: object = orjson.loads(text)
        except orjson.JSONDecodeError:
            return {"format": None}
        return cast("dict[str, object]", contents) if isinstance(contents, dict) else {}

    def _write_marker_file(self, contents: dict[str, object]) -> None:
        """Overwrite the JSON file that marks this directory as a state store."""
        with translate_os_errors(self.path):
            text = orjson.dumps(contents)
            # Write in place, because replacing the file would lose its lock. If a crash leaves it
            # half written, the store is rebuilt.
            os.ftruncate(self._marker_fd, 0)
            os.pwrite(self._marker_fd, text, 0)
            os.fsync(self._marker_fd)


class OpenedStoreDatabase(NamedTuple):
    """The result of opening a state store: its RocksDB database and its metadata.

    ``reasons`` maps each table that must be rebuilt to the reason. The key ``"*"`` means that the
    whole store was emptied.
    """

    database: RocksDatabase
    metadata: StoreMetadata
    reasons: dict[str, RebuildReason]


def open_or_rebuild_store(
    directory: StoreDirectory,
    identity: StoreIdentity,
    tables: Sequence[str],
    budget: StoreMemoryBudget,
    *,
    now_ms: int,
    trusted_for_ms: int,
) -> OpenedStoreDatabase:
    """Open the store in a directory, or replace it with an empty one if it is unusable.

    The result says which tables must be rebuilt from their changelogs, and why. A table's
    stored data is trusted for ``trusted_for_ms`` after it last caught up with its changelog.

    Raises:
        ConfigError: RocksDB finds the store open elsewhere.
    """
    reason = directory.find_rebuild_reason()
    if reason is None:
        try:
            database, metadata = _open_database_and_metadata(directory, tables, budget)
        except TaskCorrupted as error:
            reason = RebuildReason(RebuildCause.CORRUPT, str(error))
        else:
            reasons = find_rebuild_reasons(
                metadata, identity, tables, now_ms=now_ms, trusted_for_ms=trusted_for_ms
            )
            if WHOLE_STORE not in reasons:
                return OpenedStoreDatabase(database, metadata, reasons)
            reason = reasons[WHOLE_STORE]
            database.close()
    directory.set_files_aside()
    database = RocksDatabase(directory.path, tables, budget)
    return OpenedStoreDatabase(database, StoreMetadata(), {WHOLE_STORE: reason})


def _open_database_and_metadata(
    directory: StoreDirectory, tables: Sequence[str], budget: StoreMemoryBudget
) -> tuple[RocksDatabase, StoreMetadata]:
    database = RocksDatabase(directory.path, tables, budget)
    try:
        metadata = decode_metadata(database.read_metadata_rows())
        _check_column_families_exist(metadata, database)
    except TaskCorrupted:
        database.close()
        raise
    return database, metadata


def _check_column_families_exist(metadata: StoreMetadata, database: RocksDatabase) -> None:
    """Raise `TaskCorrupted` if a table has a stored changelog offset but no column family."""
    lost = sorted(metadata.positions.keys() & database.created_tables)
    # The restore would start at the stored offset, and the earlier rows would be lost.
    if lost:
        raise TaskCorrupted(
            f"The state store {database.path} has changelog offsets for {lost}, but not the "
            "entries of these tables. It must be wiped and restored from the changelog."
        )
