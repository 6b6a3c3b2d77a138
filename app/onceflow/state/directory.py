"""A store's directory: which worker holds it, and whether its files can be trusted and opened.

Each directory has a marker file, written before RocksDB's files and locked (``flock``) while the
store is open. The marker makes sure that only directories which onceflow made are ever emptied, and
the lock that none is emptied under another worker: RocksDB's own lock file cannot serve, because it
is itself among what a wipe removes. The kernel releases the lock when its process dies. The marker
also has what must be known before RocksDB opens: the format version, and whether an earlier run
found the files damaged.

The store's metadata is written in the same batch as the rows of the tables, which is what makes a
table and its changelog position one. It decides whether a warm store may be used:

* A store belongs to one application and one Kafka cluster, and each table to one changelog topic
  by its topic id: a topic deleted and created anew starts again at offset 0, and its offsets mean
  something else.
* A changelog forgets a deleted key's tombstone ``delete.retention.ms`` after compacting it. A
  store that has not followed the changelog for longer could keep such a key for ever, so it is
  trusted for half of that time only.
* A table is complete *as of* a time: that of the store's last applied epoch, because the task's
  only owner writes all its tables and so knows that they are current. A table that is being
  restored is complete only as of an earlier time, which is stored beside it until the first epoch:
  its time before, or for an empty table the time when its restore began. (A tombstone outlives by
  ``delete.retention.ms`` the compaction that removes the key's older records, so a replay that read
  an older record still finds the tombstone for that long after it began.) A table that only follows
  its changelog, as a GlobalTable does away from its owner, updates that time whenever it reaches
  the end.
  reached the end.

Each reason to start empty is returned. Files are removed only under the directory's lock, and
only after RocksDB has let go of them.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final, NamedTuple, cast

import orjson

from onceflow.environment import env
from onceflow.errors import ConfigError, StorageFailed, TaskCorrupted
from onceflow.limits import STORE_CLOCK_SKEW_MS
from onceflow.state.database import Database, MemoryBudget, locked

FORMAT_VERSION = 1
"""Version of the layout of files, metadata and keys. Another one is rebuilt, never converted,
because the changelog holds the same rows."""

WHOLE_STORE = "*"
"""Key of a rebuild reason that concerns all tables of a store."""


class StoreIdentity(NamedTuple):
    """The owner of a state: application, Kafka cluster id, and each changelog's Kafka topic id."""

    app: str
    cluster_id: str
    changelog_topic_ids: Mapping[str, str]


class Reason(Enum):
    """Why a store or a table of it is rebuilt from the changelog."""

    OTHER_APP = "other_app"
    OTHER_CLUSTER = "other_cluster"
    OTHER_FORMAT = "other_format"
    OTHER_TOPIC = "other_topic"
    TOO_OLD = "too_old"
    CLOCK = "clock"
    CORRUPT = "corrupt"
    AHEAD_OF_CHANGELOG = "ahead_of_changelog"


class RebuildReason(NamedTuple):
    """A reason as a code for programs, and as a text for people."""

    reason: Reason
    text: str


@dataclass(slots=True)
class StoreMetadata:
    """The metadata of a store. Empty strings and dictionaries in a new one."""

    app: str = ""
    cluster_id: str = ""
    applied_ms: int | None = None
    """Wall clock of the last apply, None before the first."""
    topic_ids: dict[str, str] = field(default_factory=dict[str, str])
    positions: dict[str, int] = field(default_factory=dict[str, int])
    """Next changelog offset to replay, per table that has rows."""
    as_of_ms: dict[str, int] = field(default_factory=dict[str, int])
    """Time as of which each table is complete that follows its changelog instead of being written
    by epochs."""

    def complete_as_of_ms(self, table: str) -> int | None:
        """The time at which ``table`` was complete; None if it has never been written."""
        return self.as_of_ms.get(table, self.applied_ms)


def distrust(
    stored: StoreMetadata,
    identity: StoreIdentity,
    tables: Sequence[str],
    *,
    now_ms: int,
    trusted_for_ms: int,
) -> dict[str, RebuildReason]:
    """The tables that must be rebuilt, with reasons; ``{"*": ...}`` alone for the whole store."""
    if stored.app and stored.app != identity.app:
        return {
            WHOLE_STORE: RebuildReason(
                Reason.OTHER_APP,
                f"it belongs to the application {stored.app!r}, not to {identity.app!r}",
            )
        }
    if stored.cluster_id and identity.cluster_id not in {"", stored.cluster_id}:
        return {
            WHOLE_STORE: RebuildReason(
                Reason.OTHER_CLUSTER,
                f"it was built from the Kafka cluster {stored.cluster_id}, but the worker is "
                f"connected to {identity.cluster_id}, where the same offsets refer to different "
                "records",
            )
        }
    reasons: dict[str, RebuildReason] = {}
    for table in tables:
        reason = _distrust_table(stored, identity, table, now_ms, trusted_for_ms)
        if reason is not None:
            reasons[table] = reason
    return reasons


def _distrust_table(
    stored: StoreMetadata, identity: StoreIdentity, table: str, now_ms: int, trusted_for_ms: int
) -> RebuildReason | None:
    if table not in stored.positions:
        return None
    topic_id = identity.changelog_topic_ids[table]
    if stored.topic_ids.get(table) != topic_id:
        return RebuildReason(
            Reason.OTHER_TOPIC,
            f"the changelog of table {table!r} was deleted and recreated: its topic id is "
            f"{topic_id}, but the store was built from id {stored.topic_ids.get(table)}",
        )
    as_of_ms = stored.complete_as_of_ms(table)
    if as_of_ms is None or as_of_ms - now_ms > STORE_CLOCK_SKEW_MS:
        return RebuildReason(
            Reason.CLOCK,
            f"table {table!r} was last up to date at {as_of_ms} ms, which is in the future (now: "
            f"{now_ms} ms): a system clock was wrong, so the table's age is unknown",
        )
    if now_ms - as_of_ms >= trusted_for_ms:
        return RebuildReason(
            Reason.TOO_OLD,
            f"table {table!r} was last up to date {(now_ms - as_of_ms) // 1000} s ago; after "
            f"{trusted_for_ms // 1000} s (half of the changelog's delete.retention.ms), it could "
            "miss tombstones",
        )
    return None


APP_ROW = b"app"
CLUSTER_ROW = b"cluster"
APPLIED_ROW = b"applied_ms"
FLUSHED_ROW = b"flushed_ms"
"""Time of the oldest row of the last flush. Written because a flush is started by a write."""

_TOPIC_PREFIX = b"topic/"
_POSITION_PREFIX = b"position/"
_AS_OF_PREFIX = b"as_of_ms/"
_NUMBER_BYTES = 8


def topic_row(table: str) -> bytes:
    """Key of the topic id of a table's changelog."""
    return _TOPIC_PREFIX + table.encode()


def position_row(table: str) -> bytes:
    """Key of a table's next changelog offset."""
    return _POSITION_PREFIX + table.encode()


def as_of_row(table: str) -> bytes:
    """Key of the time as of which a table is complete, while it follows its changelog."""
    return _AS_OF_PREFIX + table.encode()


def encode_number(number: int) -> bytes:
    """An offset or a time in milliseconds, as 8 bytes."""
    return number.to_bytes(_NUMBER_BYTES, "big", signed=True)


def read_metadata(rows: Iterable[tuple[bytes, bytes]]) -> StoreMetadata:
    """Decode the metadata of a store.

    Raises:
        TaskCorrupted: a row is not as this module writes it. Wipe and restore.
    """
    found = StoreMetadata()
    for key, value in rows:
        if key == APP_ROW:
            found.app = value.decode()
        elif key == CLUSTER_ROW:
            found.cluster_id = value.decode()
        elif key == APPLIED_ROW:
            found.applied_ms = _number(key, value)
        elif key.startswith(_TOPIC_PREFIX):
            found.topic_ids[key.removeprefix(_TOPIC_PREFIX).decode()] = value.decode()
        elif key.startswith(_POSITION_PREFIX):
            found.positions[key.removeprefix(_POSITION_PREFIX).decode()] = _number(key, value)
        elif key.startswith(_AS_OF_PREFIX):
            found.as_of_ms[key.removeprefix(_AS_OF_PREFIX).decode()] = _number(key, value)
    return found


def _number(key: bytes, value: bytes) -> int:
    if len(value) != _NUMBER_BYTES:
        raise TaskCorrupted(
            f"The state store's metadata entry {key!r} has {len(value)} bytes instead of "
            f"{_NUMBER_BYTES}. Its changelog offset cannot be trusted, so the store must be wiped "
            "and restored from the changelog."
        )
    return int.from_bytes(value, "big", signed=True)


MARKER_NAME = "onceflow-store.json"
"""Name of the marker file in a store's directory."""


def require_writable(path: Path, chosen_by: str) -> None:
    """Create a directory if it is missing, and check that this process may write in it.

    Args:
        path: the directory.
        chosen_by: options or variables that choose another directory, for the message.
    """
    try:
        path.mkdir(parents=True, exist_ok=True)
        with TemporaryFile(dir=path):
            pass
    except OSError as error:
        raise ConfigError(
            f"The directory {path} cannot be written by user {os.geteuid()} of group "
            f"{os.getegid()}: {error.strerror}. Nothing was started. Mount a volume there that "
            "this user owns (use chown, or fsGroup in Kubernetes), or choose another directory "
            f"with {chosen_by}."
        ) from error


class StoreDirectory:
    """A store's directory, held by this process until ``release``.

    Raises:
        ConfigError: it is held by another process, or it holds files that are not a store's.
        StorageFailed: it cannot be made or written.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        with _using(path):
            self._marker_fd = self._acquire()

    def distrust(self) -> RebuildReason | None:
        """Return the reason why the files must not be opened at all; None if they may be."""
        stated = self._read_marker()
        version = stated.get("format")
        if version != FORMAT_VERSION:
            return RebuildReason(
                Reason.OTHER_FORMAT,
                f"its format version is {version}, but this version of onceflow reads format "
                f"{FORMAT_VERSION}",
            )
        damage = stated.get("damage")
        if damage is not None:
            return RebuildReason(Reason.CORRUPT, str(damage))
        if stated.get("opened") and not (self.path / "CURRENT").exists():
            return RebuildReason(Reason.CORRUPT, f"files of {self.path} are missing")
        return None

    def note_opened(self) -> None:
        """Record that RocksDB's files exist, so that a store that lost them does not look new."""
        if not self._read_marker().get("opened"):
            self._write_marker({"format": FORMAT_VERSION, "opened": True})

    def note_damage(self, text: str) -> None:
        """Record in the marker file that files are damaged, so that the next open wipes them."""
        self._write_marker({"format": FORMAT_VERSION, "opened": True, "damage": text})

    def empty(self) -> None:
        """Remove everything but the marker, which keeps the lock, and reset its contents."""
        with _using(self.path):
            for entry in sorted(self.path.iterdir()):
                if entry.name == MARKER_NAME:
                    continue
                if entry.is_dir() and not entry.is_symlink():
                    shutil.rmtree(entry)
                else:
                    entry.unlink()
        self._write_marker({"format": FORMAT_VERSION})

    def remove(self) -> None:
        """Remove the directory itself and give up the lock."""
        self.empty()
        with _using(self.path):
            (self.path / MARKER_NAME).unlink()
            self.path.rmdir()
        self.release()

    def release(self) -> None:
        """Give up the lock. Idempotent."""
        if self._marker_fd >= 0:
            os.close(self._marker_fd)
            self._marker_fd = -1

    def _acquire(self) -> int:
        self.path.mkdir(parents=True, exist_ok=True)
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
            raise locked(self.path, f"{MARKER_NAME} is locked") from error
        self._marker_fd = marker_fd
        try:
            if os.fstat(marker_fd).st_size == 0:
                self._write_marker({"format": FORMAT_VERSION})
        except StorageFailed:
            self.release()
            raise
        return marker_fd

    def _read_marker(self) -> dict[str, object]:
        with _using(self.path):
            text = os.pread(self._marker_fd, 65_536, 0)
        try:
            stated: object = orjson.loads(text)
        except orjson.JSONDecodeError:
            return {"format": None}
        return cast("dict[str, object]", stated) if isinstance(stated, dict) else {}

    def _write_marker(self, stated: dict[str, object]) -> None:
        """Overwrite the marker in place: replacing the file would lose the lock on it.

        A half-written marker reads as an unknown format, so that the store is rebuilt.
        """
        with _using(self.path):
            text = orjson.dumps(stated)
            os.ftruncate(self._marker_fd, 0)
            os.pwrite(self._marker_fd, text, 0)
            os.fsync(self._marker_fd)


@contextmanager
def _using(path: Path) -> Generator[None]:
    try:
        yield
    except OSError as error:
        raise StorageFailed(
            f"The state store directory {path} cannot be used: {error}. No data is lost, because "
            "the state is in Kafka. Check that the data directory exists, belongs to this user and "
            "has free space, then start the worker again."
        ) from error


class OpenedFiles(NamedTuple):
    """An open database, its metadata, and the tables in it that must be cleared."""

    database: Database
    metadata: StoreMetadata
    reasons: dict[str, RebuildReason]


def open_trusted(
    directory: StoreDirectory,
    identity: StoreIdentity,
    tables: Sequence[str],
    budget: MemoryBudget,
    *,
    now_ms: int,
    trusted_for_ms: int,
) -> OpenedFiles:
    """Open the store in a directory; if the whole store is distrusted, replace it by an empty one.

    Raises:
        ConfigError: RocksDB finds the store open elsewhere.
    """
    reason = directory.distrust()
    if reason is None:
        try:
            database, metadata = _open_files(directory, tables, budget)
        except TaskCorrupted as error:
            reason = RebuildReason(Reason.CORRUPT, str(error))
        else:
            reasons = distrust(
                metadata, identity, tables, now_ms=now_ms, trusted_for_ms=trusted_for_ms
            )
            if WHOLE_STORE not in reasons:
                return OpenedFiles(database, metadata, reasons)
            reason = reasons[WHOLE_STORE]
            database.close()
    directory.empty()
    database = Database(directory.path, tables, budget)
    return OpenedFiles(database, StoreMetadata(), {WHOLE_STORE: reason})


def _open_files(
    directory: StoreDirectory, tables: Sequence[str], budget: MemoryBudget
) -> tuple[Database, StoreMetadata]:
    database = Database(directory.path, tables, budget)
    try:
        metadata = read_metadata(database.metadata_rows())
        _check_families(metadata, database)
    except TaskCorrupted:
        database.close()
        raise
    return database, metadata


def _check_families(metadata: StoreMetadata, database: Database) -> None:
    """Refuse a position without the table that it belongs to: the rows would be lost for good."""
    lost = sorted(metadata.positions.keys() & database.created_tables)
    if lost:
        raise TaskCorrupted(
            f"The state store {database.path} has changelog offsets for {lost}, but not the "
            "entries of these tables. It must be wiped and restored from the changelog."
        )
