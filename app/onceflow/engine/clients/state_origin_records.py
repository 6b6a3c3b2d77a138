"""Records the origins of an application's state: start offsets and manual edits.

An upgrade that rebuilds a table needs this metadata to determine whether the input can reproduce
that table:

- The *first offset* of a partition is where the application began to read it. The first claim of
  the partition records it. It is unknown if that claim was made by an earlier release.
- A *correction* is an entry that an operator set or deleted. The transaction that changes the entry
  records it, and a cutover passes it on to the version that carries the table.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from onceflow.decisions.commit.commit_marker import OffsetBackupRecord
from onceflow.decisions.upgrade.table_manifest import StandbyPlan
from onceflow.engine.clients.upgrade_metadata import (
    MetadataRecord,
    MetadataRecords,
    build_json_record,
)
from onceflow.ids import Partition

_FIRST_OFFSET: Final = "first offset "
_CORRECTION: Final = "correction "


class StateCorrection(msgspec.Struct, frozen=True):
    """Describes the last time that an operator manually changed a table entry.

    Attributes:
        key: the store key of the entry.
        at_ms: the Unix time of the change.
        role_number: the `UpgradeRole.number` that the application had then.
    """

    key: bytes
    at_ms: int
    role_number: int = 0


def build_first_offset_record(partition: Partition, offset: int) -> MetadataRecord:
    key = Partition(_FIRST_OFFSET + partition.topic, partition.number)
    return key, OffsetBackupRecord("", offset, "", is_last=False)


def find_first_offset(metadata: MetadataRecords, partition: Partition) -> int | None:
    """Return the offset at which the application began to read a partition; None if unknown."""
    record = metadata.get(Partition(_FIRST_OFFSET + partition.topic, partition.number))
    return None if record is None else record.offset


def iter_first_offset_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the first-offset records; every reset must delete them."""
    return (key for key in metadata if key.topic.startswith(_FIRST_OFFSET))


def build_correction_record(table: str, correction: StateCorrection) -> MetadataRecord:
    return build_json_record(
        Partition(f"{_CORRECTION}{correction.key.hex()} {table}", 0), correction
    )


def iter_correction_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the correction records; a reset that empties tables deletes them."""
    return (key for key in metadata if key.topic.startswith(_CORRECTION))


def find_corrections(metadata: MetadataRecords, table: str) -> list[StateCorrection]:
    """Return the corrections applied to a table, including those of earlier versions."""
    return [
        msgspec.json.decode(metadata[key].metadata, type=StateCorrection)
        for key in iter_correction_keys(metadata)
        if key.topic.split(" ", 2)[2] == table
    ]


def iter_inherited_corrections(
    active: MetadataRecords, plan: StandbyPlan
) -> Iterator[MetadataRecord]:
    """Yield the metadata records of manual table edits that the standby version inherits.

    The standby inherits the edits at the cutover, and only for tables that it copies from the
    active version.
    """
    for name, table in plan.carried.items():
        for correction in find_corrections(active, table.source):
            yield build_correction_record(name, correction)
