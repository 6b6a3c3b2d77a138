"""Defines what a kind of metadata record is, and the stored format that all kinds share.

Every record has the format of an offset backup, which is all that release 0.1.1 can parse. Other
kinds have a space in the topic name of their key, so a release ignores those that it does not know.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, Literal, NamedTuple

import orjson

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.engine.metadata.renaming import Renaming
from onceflow.ids import Partition

_OPTIONAL_FIELDS = "tables", "delay_ms", "held_ms", "since_ms"


class MetadataRecord(NamedTuple):
    """A serialized record of the offset backup topic. A tombstone has no value."""

    key: bytes
    value: bytes | None


def encode_backup_record(key: Partition, at: OffsetBackupRecord | None) -> MetadataRecord:
    if at is None:
        return MetadataRecord(orjson.dumps([*key]), None)
    value: dict[str, Any] = {
        "topic_id": at.topic_id,
        "offset": at.offset,
        "marker": at.metadata,
        "is_last": at.is_last,
    }
    value |= {name: each for name in _OPTIONAL_FIELDS if (each := getattr(at, name)) is not None}
    if at.has_key_ranges:
        value["has_key_ranges"] = True
    return MetadataRecord(orjson.dumps([*key]), orjson.dumps(value))


def decode_backup_value(value: bytes) -> OffsetBackupRecord:
    at = orjson.loads(value)
    tables, *times_ms = map(at.get, _OPTIONAL_FIELDS)
    tables = None if tables is None else tuple(tables)
    return OffsetBackupRecord(
        at["topic_id"],
        at["offset"],
        at["marker"],
        at["is_last"],
        tables,
        *times_ms,
        has_key_ranges="has_key_ranges" in at,
    )


class Fate(Enum):
    """What a command does with the records of one kind; see `fates`."""

    KEPT = auto()
    """The application's records stay as they are, and it gets none from elsewhere."""
    REWRITTEN = auto()
    """The command computes new records itself, at least in some cases. It may also delete some."""
    DELETED = auto()
    DELETED_WITH_TABLES = auto()
    """A reset deletes them unless it keeps the tables."""
    DELETED_WITH_STANDBY = auto()
    """A reset deletes them if it empties the tables of a standby. A restore refuses a standby."""
    COPIED = auto()
    """A restore replaces all of them with the savepoint's."""
    MERGED = auto()
    """The records of the savepoint, or of the version that was active, are added."""
    MERGED_IF_SAME_ID = auto()
    """A restore adds the savepoint's only under the same application id."""
    MERGED_AT_FINISH = auto()
    """They stay at the cutover, and move to the active version when theirs is removed."""


type Command = Literal["reset", "rescale", "cutover", "restore"]
"""A column of the table. The cutover's column also covers a rollback and ``upgrade finish``."""

_IMPLEMENTED_FATES: Final[Mapping[Command, set[Fate]]] = {
    "reset": {Fate.DELETED, Fate.DELETED_WITH_TABLES, Fate.DELETED_WITH_STANDBY},
    "rescale": {Fate.DELETED},
    "cutover": {Fate.MERGED, Fate.MERGED_AT_FINISH},
    "restore": {Fate.DELETED, Fate.COPIED, Fate.MERGED, Fate.MERGED_IF_SAME_ID},
}
"""The fates that `fates` carries out in each column."""


@dataclass(frozen=True)
class KeyCodec[K]:
    """Converts a key to the text after the prefix and a number, and back.

    ``accepts`` tells the text from that of another kind, whose prefix begins with this one's.
    """

    encode: Callable[[K], tuple[str, int]]
    decode: Callable[[str, int], K]
    accepts: Callable[[str], bool] = lambda _: True


@dataclass(frozen=True)
class ValueCodec[V]:
    """Converts a value to the fields of an offset backup, and back."""

    encode: Callable[[V], OffsetBackupRecord]
    decode: Callable[[OffsetBackupRecord], V]


@dataclass(frozen=True, eq=False)
class Kind[K, V]:
    """A kind of record, with keys of type ``K`` and values of type ``V``.

    Fields:
        rename: Adapts a record that is copied to another application, or drops it with None.
    """

    prefix: str
    keys: KeyCodec[K]
    values: ValueCodec[V]
    reset: Fate
    rescale: Fate
    cutover: Fate
    restore: Fate
    rename: Callable[[Renaming, K, V], tuple[K, V] | None] | None = None

    def __post_init__(self) -> None:
        for command, fate in self.fates.items():
            if fate not in {Fate.KEPT, Fate.REWRITTEN, *_IMPLEMENTED_FATES[command]}:
                raise ValueError(f"{self.prefix!r}: a {command} does not implement {fate.name}")
        # A restore writes the tombstones of a reset that empties the tables.
        is_deleted = self.reset in (Fate.DELETED, Fate.DELETED_WITH_TABLES)
        if is_deleted and self.restore not in (Fate.DELETED, Fate.COPIED):
            raise ValueError(
                f"{self.prefix!r}: a restore includes a reset, so {self.restore.name} cannot be "
                f"combined with {self.reset.name}"
            )

    @property
    def fates(self) -> Mapping[Command, Fate]:
        return {
            "reset": self.reset,
            "rescale": self.rescale,
            "cutover": self.cutover,
            "restore": self.restore,
        }

    def encode(self, key: K, value: V | None) -> MetadataRecord:
        """Return the record that stores ``value``, or a tombstone for None."""
        stored = None if value is None else self.values.encode(value)
        return encode_backup_record(self.encode_key(key), stored)

    def encode_key(self, key: K) -> Partition:
        text, number = self.keys.encode(key)
        return Partition(self.prefix + text, number)

    def has_key(self, stored: Partition) -> bool:
        name = stored.topic
        return name.startswith(self.prefix) and self.keys.accepts(name[len(self.prefix) :])
