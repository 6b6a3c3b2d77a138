"""Records where an application began to read its input, and any manual edits of its state.

A blue/green upgrade may rebuild a table from the input. It uses two kinds of metadata to check
whether the input can reproduce the table:

- The *first offset* of a partition is where the application began to read it. The first worker that
  owns the partition records this offset. The offset is unknown if that worker ran an earlier
  onceflow release.
- A *correction* is a table entry that an operator set or deleted. It is recorded in the transaction
  that changes the entry. If a new version copies the table, the version inherits the corrections at
  the cutover.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.upgrade.table_manifest import StandbyPlan
from onceflow.engine.clients.upgrade_metadata import (
    MetadataRecord,
    MetadataRecords,
    build_json_record,
)
from onceflow.engine.metadata.values import StateCorrection
from onceflow.ids import Partition

_FIRST_OFFSET: Final = "first offset "
_CORRECTION: Final = "correction "


def build_first_offset_record(partition: Partition, offset: int) -> MetadataRecord:
    key = Partition(_FIRST_OFFSET + partition.topic, partition.number)
    return key, OffsetBackupRecord("", offset, "", is_last=False)


def find_first_offset(metadata: MetadataRecords, partition: Partition) -> int | None:
    """Return the offset at which the application began to read a partition; None if unknown."""
    record = metadata.get(Partition(_FIRST_OFFSET + partition.topic, partition.number))
    return None if record is None else record.offset


def iter_first_offset_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the metadata records that store the first offsets.

    A first offset is where the application began to read an input partition. Every reset of the
    application must delete these records.
    """
    return (key for key in metadata if key.topic.startswith(_FIRST_OFFSET))


def build_correction_record(table: str, correction: StateCorrection) -> MetadataRecord:
    return build_json_record(
        Partition(f"{_CORRECTION}{correction.key.hex()} {table}", 0), correction
    )


def iter_correction_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the metadata records that describe manual edits of table entries.

    A reset that empties the tables must delete these records.
    """
    return (key for key in metadata if key.topic.startswith(_CORRECTION))


def find_corrections(metadata: MetadataRecords, table: str) -> list[StateCorrection]:
    """Return the manual edits that operators have made to the entries of a table.

    Edits that were inherited from earlier application versions are included.
    """
    return [
        msgspec.json.decode(metadata[key].metadata, type=StateCorrection)
        for key in iter_correction_keys(metadata)
        if key.topic.split(" ", 2)[2] == table
    ]


def iter_inherited_corrections(
    active: MetadataRecords, plan: StandbyPlan
) -> Iterator[MetadataRecord]:
    """Yield metadata records that pass manual table edits on to the standby at a cutover.

    In a blue/green upgrade, the standby version copies some tables from the active version.
    These tables may have been edited manually. ``active`` holds the active version's
    metadata records, in which the edits are listed. This function yields one new record for
    each edit to a copied table. The new record uses the standby's name for the table.
    """
    for name, table in plan.carried.items():
        for correction in find_corrections(active, table.source):
            yield build_correction_record(name, correction)
