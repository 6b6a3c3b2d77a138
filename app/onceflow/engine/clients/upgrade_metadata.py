"""Builds and reads the metadata records of an application's manifest and of its upgrades.

Each application version stores these records as JSON in its offset backup topic. Their contents are
defined in `decisions.upgrade.table_manifest`.

The manifest is spread over several keys, because Kafka cannot update a record conditionally. Every
claim replaces the main record, even a claim by an earlier release. So the parts that any worker may
add have keys of their own: the release, each edge, and each horizon.

Each record looks like an ordinary offset backup, but has an invalid topic name in its key. Earlier
onceflow releases therefore ignore it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, TypeAlias, TypeVar

import msgspec
from msgspec.structs import replace

from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupRecord
from onceflow.decisions.dataflow import WatermarkLink
from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.upgrade.table_manifest import (
    MANIFEST_FORMAT,
    ChangelogCopyPosition,
    Deactivation,
    Manifest,
    StandbyPlan,
    StoredEdge,
    TableDefinition,
)
from onceflow.ids import Partition

MetadataRecords: TypeAlias = Mapping[Partition, OffsetBackupRecord]
MetadataRecord: TypeAlias = tuple[Partition, OffsetBackupRecord]

T = TypeVar("T")

_MANIFEST: Final = Partition("manifest ", 0)
_EDGE: Final = "manifest edge "
_HORIZON: Final = "manifest horizon "
RELEASE_KEY: Final = Partition("compatibility release", 0)
_PLAN: Final = Partition("standby plan ", 0)
_DEACTIVATION: Final = Partition("deactivation ", 0)
_COPY: Final = "copy "


def build_json_record(key: Partition, content: object) -> MetadataRecord:
    """Return a metadata record that stores ``content`` as JSON in the offset backup topic.

    Every record in that topic needs a partition as its key. A metadata record belongs to no
    partition, so ``key`` is a made-up one. The topic name in ``key`` must contain a space, so
    that it cannot be the name of a real topic.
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
    """Return the main record of a manifest."""
    main = replace(manifest, format_version=MANIFEST_FORMAT, edges=(), release="")
    return build_json_record(_MANIFEST, main)


def build_edge_record(stored: StoredEdge) -> MetadataRecord:
    """Return the record of an edge. Its key has the time, so that the first use is not replaced."""
    key = f"{_EDGE}{' '.join(stored.edge)} {stored.observed_ms}"
    return build_json_record(Partition(key, 0), stored)


def find_stored_edges(metadata: MetadataRecords) -> tuple[StoredEdge, ...]:
    keys = sorted(key for key in metadata if key.topic.startswith(_EDGE))
    return tuple(msgspec.json.decode(metadata[key].metadata, type=StoredEdge) for key in keys)


def get_initial_load_key(partition: Partition) -> Partition:
    """Return the key of the end offset that a followed partition had at its first start."""
    return Partition(f"manifest load {partition.topic}", partition.number)


def get_load_sources_key(partition: Partition) -> Partition:
    """Return the key of the end offsets that a followed partition's sources had at that time."""
    return Partition(f"manifest load sources {partition.topic}", partition.number)


def get_resumed_empty_key(partition: Partition) -> Partition:
    """Return the key of the last time at which a partition was resumed before its first record."""
    return Partition(f"manifest resumed empty {partition.topic}", partition.number)


def get_other_keys_key(table: str) -> Partition:
    """Return the key that says that a table's timers or entries are not keyed like its records."""
    return Partition(f"manifest other keys {table}", 0)


def get_horizon_key(link: WatermarkLink, number: int) -> Partition:
    """Return the key of a link's horizon in one partition; see `engine.commit.edge_guard`."""
    return Partition(_HORIZON + " ".join(link), number)


def iter_horizon_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    return (key for key in metadata if key.topic.startswith(_HORIZON))


def find_manifest(metadata: MetadataRecords) -> Manifest | None:
    """Return the manifest, which describes an application version's tables and topics.

    Return None if the application has only run on older onceflow releases, which publish no
    manifest.
    """
    main = read_json_record(metadata, _MANIFEST, Manifest)
    release = metadata[RELEASE_KEY].topic_id if RELEASE_KEY in metadata else ""
    return main and replace(main, edges=find_stored_edges(metadata), release=release)


def infer_manifest(app_id: str, topics: Mapping[str, RecordedTopicIdentity]) -> Manifest:
    """Return what its changelog topics show of an application that has published no manifest."""
    prefix, suffix = f"{app_id}-", "-changelog"
    return Manifest(
        {
            name[len(prefix) : -len(suffix)]: TableDefinition(name, topic.partition_count)
            for name, topic in topics.items()
            if name.startswith(prefix) and name.endswith(suffix)
        }
    )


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
    """Return the plan for building the standby version's state in a blue/green upgrade.

    ``metadata`` holds the standby's metadata records. Return None if they contain no plan, or
    if the plan is outdated. A plan becomes outdated when a later cutover makes the plan's
    version inactive.
    """
    plan = read_json_record(metadata, _PLAN, StandbyPlan)
    return plan if plan is not None and plan.period == find_deactivation(metadata).period else None


def build_copy_position_record(
    source: Partition, position: ChangelogCopyPosition
) -> MetadataRecord:
    """Return a metadata record that stores how far the changelog ``source`` has been copied.

    In a blue/green upgrade, the standby version copies changelogs from the active version.
    """
    return build_json_record(Partition(_COPY + source.topic, source.number), position)


def find_copy_position(
    metadata: MetadataRecords, source: Partition, period: int
) -> ChangelogCopyPosition | None:
    """Return how far a standby version has copied the changelog partition ``source``.

    In a blue/green upgrade, the standby copies tables from the active version's changelogs.
    ``period`` is the number of the cutover at which the standby last became inactive, or 0 if
    it was never active. Return None if no position was saved for that period.
    """
    key = Partition(_COPY + source.topic, source.number)
    position = read_json_record(metadata, key, ChangelogCopyPosition)
    return position if position is not None and position.period == period else None


def iter_standby_metadata_keys(metadata: MetadataRecords) -> Iterator[Partition]:
    """Yield the keys of the metadata records that belong to a version's standby role.

    The standby is the inactive version in a blue/green upgrade. A standby stores its plan for
    building state, the cutover that last made it inactive, and its progress in copying
    tables. A reset of the application must delete these records.
    """
    for key in metadata:
        if key in {_PLAN, _DEACTIVATION} or key.topic.startswith(_COPY):
            yield key
