"""Builds and reads the metadata records of a blue/green upgrade that copies state.

Each version stores these records in its offset backup topic.

`decisions.upgrade.table_manifest` defines their contents, which are stored as JSON. Like all
metadata records, they have the form of a position in a topic that cannot exist, so earlier releases
ignore them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias, TypeVar

import msgspec

from onceflow.decisions.commit.commit_marker import OffsetBackupRecord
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
    """Return a JSON metadata record; the topic name of ``key`` must contain a space."""
    text = msgspec.json.encode(content, order="deterministic").decode()
    return key, OffsetBackupRecord("", 0, text, is_last=False)


def read_json_record(metadata: MetadataRecords, key: Partition, kind: type[T]) -> T | None:
    """Return the content of a `build_json_record` record, or None if it does not exist."""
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
    """Return the record of the last time that a version became inactive.

    If the version has never become inactive, the result's ``period`` is 0.
    """
    return read_json_record(metadata, _DEACTIVATION, Deactivation) or Deactivation(0)


def build_standby_plan_record(plan: StandbyPlan) -> MetadataRecord:
    return build_json_record(_PLAN, plan)


def find_standby_plan(metadata: MetadataRecords) -> StandbyPlan | None:
    """Return the plan that a version has published since it was last deactivated, if any."""
    plan = read_json_record(metadata, _PLAN, StandbyPlan)
    return plan if plan is not None and plan.period == find_deactivation(metadata).period else None


def build_copy_position_record(
    source: Partition, position: ChangelogCopyPosition
) -> MetadataRecord:
    """Return the metadata record that stores how far ``source`` has been copied. ``source`` is a
    changelog partition of the other version.
    """
    return build_json_record(Partition(_COPY + source.topic, source.number), position)


def find_copy_position(
    metadata: MetadataRecords, source: Partition, period: int
) -> ChangelogCopyPosition | None:
    """Return how far the changelog partition ``source`` has been copied. Return None if copying has
    not begun in this standby period.
    """
    key = Partition(_COPY + source.topic, source.number)
    position = read_json_record(metadata, key, ChangelogCopyPosition)
    return position if position is not None and position.period == period else None


def iter_standby_metadata_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the records that describe a standby's tables; a reset must delete them."""
    for key in metadata:
        if key in {_PLAN, _DEACTIVATION} or key.topic.startswith(_COPY):
            yield key
