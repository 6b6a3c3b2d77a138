"""Builds and reads the metadata records of an application's manifest and of its upgrades.

Each application version stores these records as JSON in its offset backup topic. Their contents are
defined in `decisions.upgrade.table_manifest`.

The manifest is spread over several keys, because Kafka cannot update a record conditionally. Every
claim replaces the main record. So the parts that any worker may add have keys of their own: each
edge, and each horizon.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from msgspec.structs import replace

from onceflow.decisions.recreated_topic_detection import RecordedTopicIdentity
from onceflow.decisions.upgrade.cutover import STANDALONE_ROLE, UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import (
    MANIFEST_FORMAT,
    ChangelogCopyPosition,
    Deactivation,
    Manifest,
    ShadowPlan,
    StoredEdge,
    TableDefinition,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.store import MetadataRecords, MetadataStore
from onceflow.engine.metadata.values import AppVersionInfo, StateCorrection, WorkerUpgradeReport
from onceflow.ids import Partition


def build_manifest_record(manifest: Manifest) -> MetadataRecord:
    """Return the main record of a manifest."""
    main = replace(manifest, format_version=MANIFEST_FORMAT, edges=())
    return kinds.MANIFEST.encode(None, main)


def find_stored_edges(metadata: MetadataRecords) -> tuple[StoredEdge, ...]:
    return tuple(stored for _, stored in sorted(metadata.scan(kinds.EDGE).items()))


def find_manifest(metadata: MetadataRecords) -> Manifest | None:
    """Return the manifest, which describes an application version's tables and topics.

    Return None if no worker has published one.
    """
    main = metadata.get(kinds.MANIFEST)
    return main and replace(main, edges=find_stored_edges(metadata))


def describe_stored_tables(metadata: MetadataRecords) -> Manifest:
    """Return the definitions under which the present state was written, by workers or commands."""
    known = metadata.scan(kinds.TOPIC)
    main, left = (metadata.get(e) or Manifest() for e in (kinds.MANIFEST, kinds.STORED_TABLES))
    tables = {name: each for name, each in main.tables.items() if each.changelog in known}
    tables |= {name: each for name, each in left.tables.items() if each.changelog not in known}
    return Manifest(tables, program=main.program if known else left.program)


def iter_stored_tables_records(
    metadata: MetadataRecords, *, empties_tables: bool
) -> Iterator[MetadataRecord]:
    """Yield what preserves `describe_stored_tables` when a reset forgets the topics."""
    if (stored := describe_stored_tables(metadata)).tables:
        yield kinds.STORED_TABLES.encode(None, None if empties_tables else stored)


def iter_emptied_table_records(
    metadata: MetadataRecords, emptied: Container[str], now_ms: int
) -> Iterator[MetadataRecord]:
    """Yield the changes of a command that empties some changelogs, and so abandons the others."""
    for topic, record in metadata.scan(kinds.TABLE_RECORD).items():
        removed_ms = 0 if topic in emptied else record.removed_ms or now_ms
        if removed_ms != record.removed_ms:
            yield kinds.TABLE_RECORD.encode(topic, replace(record, removed_ms=removed_ms))


def iter_rescaled_manifest_records(
    metadata: MetadataRecords, app_id: str, counts: Mapping[str, int]
) -> Iterator[MetadataRecord]:
    """Yield the manifest with the partition ``counts`` that a rescale has given to some topics.

    A new version inherits its counts from there, and may start before the next claim.
    """
    if (main := metadata.get(kinds.MANIFEST)) is None:
        return
    tables = {
        name: replace(each, partitions=counts.get(each.changelog, each.partitions))
        for name, each in main.tables.items()
    }
    by_suffix = {name.removeprefix(f"{app_id}-"): count for name, count in counts.items()}
    grouped = {name: by_suffix.get(name, n) for name, n in main.repartition_counts.items()}
    yield kinds.MANIFEST.encode(None, replace(main, tables=tables, repartition_counts=grouped))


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


def find_deactivation(metadata: MetadataRecords) -> Deactivation:
    """Look up the blue/green cutover at which an application version last became inactive.

    If the version has never become inactive, the result's ``period`` is 0.
    """
    return metadata.get(kinds.DEACTIVATION) or Deactivation(0)


def find_standby_plan(metadata: MetadataRecords) -> ShadowPlan | None:
    """Return the plan for building the standby version's state in a blue/green upgrade.

    ``metadata`` holds the standby's metadata records. Return None if they contain no plan, or
    if the plan is outdated. A plan becomes outdated when a later cutover makes the plan's
    version inactive.
    """
    plan = metadata.get(kinds.STANDBY_PLAN)
    return plan if plan is not None and plan.period == find_deactivation(metadata).period else None


def find_copy_position(
    metadata: MetadataRecords, source: Partition, period: int
) -> ChangelogCopyPosition | None:
    """Return how far a standby version has copied the changelog partition ``source``.

    In a blue/green upgrade, the standby copies tables from the active version's changelogs.
    ``period`` is the number of the cutover at which the standby last became inactive, or 0 if
    it was never active. Return None if no position was saved for that period.
    """
    position = metadata.get(kinds.COPY_POSITION, source)
    return position if position is not None and position.period == period else None


def find_version_info(metadata: MetadataRecords) -> AppVersionInfo:
    """Return the `AppVersionInfo` that an application version has published.

    ``metadata`` holds the records of that version's offset backup topic. If the version has
    published no info, the result has only default values.
    """
    return metadata.get(kinds.VERSION_INFO) or AppVersionInfo()


def find_role(metadata: MetadataRecords) -> UpgradeRole:
    """Return a version's role in a blue/green upgrade, according to its metadata records."""
    if (role := metadata.get(kinds.ROLE)) is not None:
        return role
    after = find_version_info(metadata).after
    return UpgradeRole(UpgradeStage.SHADOW, after) if after else STANDALONE_ROLE


def put_worker_report(
    store: MetadataStore, worker_id: str | None, report: WorkerUpgradeReport
) -> None:
    """Replace a worker's upgrade progress report, if the current transaction commits."""
    store.put_once(kinds.UPGRADE_REPORT, worker_id or report.incarnation, report)


def find_worker_reports(
    metadata: MetadataRecords,
) -> dict[str, WorkerUpgradeReport]:
    """Return the latest upgrade progress report of each worker instance."""
    return {each.incarnation: each for each in metadata.scan(kinds.UPGRADE_REPORT).values()}


def find_corrections(metadata: MetadataRecords, table: str) -> list[StateCorrection]:
    """Return the manual edits of a table's entries, also those inherited from earlier versions."""
    return [at for (name, _), at in metadata.scan(kinds.CORRECTION).items() if name == table]
