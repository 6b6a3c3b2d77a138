"""Builds and reads the metadata records that describe tables in a blue/green upgrade.

Each application version stores these records as JSON in its offset backup topic.
`decisions.upgrade.table_manifest` defines their contents.

Each record is encoded like the offset backup of a topic that cannot exist. Earlier onceflow
releases therefore ignore it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias, TypeVar

import msgspec

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.upgrade.table_manifest import (
    ChangelogCopyPosition,
    Deactivation,
    Manifest,
    StandbyPlan,
)
from onceflow.ids import Partition

MetadataRecords: TypeAlias = Mapping[Partition, OffsetBackupRecord]
MetadataRecord: TypeAlias = tuple[Partition, OffsetBackupRecord]

T = TypeVar("T")

_MANIFEST: Final = Partition("manifest ", 0)
_PLAN: Final = Partition("standby plan ", 0)
_DEACTIVATION: Final = Partition("deactivation ", 0)
_COPY: Final = "copy "


def build_json_record(key: Partition, content: object) -> MetadataRecord:
    """Return a record for the offset backup topic that stores ``content`` as JSON.

    The topic name in ``key`` must contain a space, so that it cannot be the name of a real topic.
    """
    text = msgspec.json.encode(content, order="deterministic").decode()
    return key, OffsetBackupRecord("", 0, text, is_last=False)


def read_json_record(metadata: MetadataRecords, key: Partition, kind: type[T]) -> T | None:
    """Decode the JSON metadata record under ``key`` as the type ``kind``.

    Return None if there is no such record. This function is the inverse of `build_json_record`.
    """
    record = metadata.get(key)
    return None if record is None else msgspec.json.decode(record.metadata, type=kind)


def build_manifest_record(manifest: Manifest) -> MetadataRecord:
    return build_json_record(_MANIFEST, manifest)


def find_manifest(metadata: MetadataRecords) -> Manifest | None:
    """Return the manifest, which describes a version's tables and topics.

    Return None if the version has only run on onceflow releases that publish no manifest.
    """
    return read_json_record(metadata, _MANIFEST, Manifest)


def build_deactivation_record(deactivation: Deactivation) -> MetadataRecord:
    return build_json_record(_DEACTIVATION, deactivation)


def find_deactivation(metadata: MetadataRecords) -> Deactivation:
    """Look up the blue/green cutover at which an application version last became inactive.

    If the version has never become inactive, the result's ``period`` is 0.
    """
    return read_json_record(metadata, _DEACTIVATION, Deactivation) or Deactivation(0)


def build_standby_plan_record(plan: StandbyPlan) -> MetadataRecord:
    return build_json_record(_PLAN, plan)


def find_standby_plan(metadata: MetadataRecords) -> StandbyPlan | None:
    """Return the plan by which a standby version builds its state, or None.

    A plan is ignored if it was published before the version last became inactive.
    """
    plan = read_json_record(metadata, _PLAN, StandbyPlan)
    return plan if plan is not None and plan.period == find_deactivation(metadata).period else None


def build_copy_position_record(
    source: Partition, position: ChangelogCopyPosition
) -> MetadataRecord:
    """Return the metadata record of how far a standby has copied the changelog ``source``."""
    return build_json_record(Partition(_COPY + source.topic, source.number), position)


def find_copy_position(
    metadata: MetadataRecords, source: Partition, period: int
) -> ChangelogCopyPosition | None:
    """Return how far a standby version has copied the changelog partition ``source``.

    ``period`` identifies the cutover at which the version last became inactive. Return None if
    copying has not begun since that cutover.
    """
    key = Partition(_COPY + source.topic, source.number)
    position = read_json_record(metadata, key, ChangelogCopyPosition)
    return position if position is not None and position.period == period else None


def iter_standby_metadata_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the metadata records about a standby version's plan and progress.

    A reset of the application must delete these records.
    """
    for key in metadata:
        if key in {_PLAN, _DEACTIVATION} or key.topic.startswith(_COPY):
            yield key
