"""Finds the topics that a savepoint covers, and refuses an application that it cannot describe."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from onceflow.decisions.commit.offset_metadata_codec import CommittedOffset, parse_marker
from onceflow.decisions.dataflow import Access
from onceflow.decisions.upgrade.cutover import UpgradeStage
from onceflow.decisions.upgrade.table_manifest import Manifest, TableDefinition
from onceflow.engine.clients.topic_creation import REPARTITION_SUFFIX
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import (
    describe_stored_tables,
    find_manifest,
    find_role,
)
from onceflow.engine.runtime.topology_description import TopicRole, describe_topology
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import EMPTY_TOPIC_SUFFIXES, Offset, Partition, is_same_topic
from onceflow.kafka.committed_offsets import OffsetAndMetadata, OffsetReadConsistency
from onceflow.limits import ADMIN_S_MAX
from onceflow.operate.savepoint.manifest import InputKind, SavedInput

if TYPE_CHECKING:
    from onceflow.engine.runtime.runtime import EngineRuntime

GroupOffsets = Mapping[Partition, OffsetAndMetadata]

_OUTPUT_ROLES = frozenset({TopicRole.OUTPUT, TopicRole.OUTBOX, TopicRole.DEAD_LETTER})


@dataclass(frozen=True, slots=True)
class SavepointSources:
    """The existing topics of an application.

    Attributes:
        former_inputs: Those inputs for which the group has offsets, but which the code never reads.
    """

    backup_topic: str
    tables: Mapping[str, TableDefinition]
    inputs: Mapping[str, InputKind]
    former_inputs: frozenset[str]
    outputs: frozenset[str]
    outboxes: frozenset[str]
    topic_ids: Mapping[str, str]
    counts: Mapping[str, int]

    @property
    def changelogs(self) -> list[str]:
        return [each.changelog for each in self.tables.values()]

    def select_inputs(self, kind: InputKind) -> list[str]:
        return [topic for topic, each in self.inputs.items() if each is kind]

    def list_partitions(self, topics: Iterable[str]) -> list[Partition]:
        return [Partition(t, n) for t in sorted({*topics}) for n in range(self.counts[t])]


def build_refusal(reason: str, advice: str) -> DataAtRisk:
    return DataAtRisk(
        f"{reason}. No savepoint was created. {advice}. See 'onceflow docs savepoints'."
    )


def build_other_code_error(difference: str) -> ConfigError:
    return ConfigError(
        f"The application's workers last ran other code: {difference}. No savepoint was created. "
        "Run the command with the code and the settings of the workers, or start a worker with "
        "this code first."
    )


async def fetch_latest_offsets(
    runtime: EngineRuntime, partitions: Iterable[Partition]
) -> GroupOffsets:
    return await runtime.clients.offsets.fetch_committed(
        runtime.app.conf.id, partitions, OffsetReadConsistency.LATEST, ADMIN_S_MAX
    )


async def find_sources(runtime: EngineRuntime, metadata: MetadataRecords) -> SavepointSources:
    """Combine what the code declares with what the workers have stored in ``metadata``."""
    admin, app_id = runtime.clients.admin, runtime.app.conf.id
    if (role := find_role(metadata)).stage is not UpgradeStage.ACTIVE:
        raise build_refusal(
            f"{app_id} is not the active version of its blue/green upgrade with {role.other}",
            "Wait for any cutover to end, and save the active version",
        )
    stored = find_manifest(metadata) or Manifest()
    written = describe_stored_tables(metadata).tables  # A restore may have replaced the state.
    stored = replace(stored, tables={n: written.get(n, e) for n, e in stored.tables.items()})
    runtime.graph.add_stored_edges(stored.edges)
    topology, partitions = describe_topology(runtime), await admin.list_partitions()
    existing = {each.topic for each in partitions}
    committed = await fetch_latest_offsets(runtime, partitions)
    for at in committed.values():
        parse_marker(at.metadata)  # An unfinished command explains any other difference.
    read = {p.topic for p, at in committed.items() if at.offset is not None}
    read |= {p.topic for p in metadata.scan(kinds.POSITION)}
    internal = {
        e
        for e in read | topology.read_topics
        if e.endswith((REPARTITION_SUFFIX, *EMPTY_TOPIC_SUFFIXES))
    }
    internal |= runtime.context.topology.repartition_topics
    read = existing & (read | topology.read_topics | internal)
    written = {e.name for e in topology.topics if _OUTPUT_ROLES.intersection(e.roles)}
    written |= {e.edge.target for e in stored.edges if e.edge.access is Access.SENDS}
    outboxes = {e.name for e in topology.topics if TopicRole.OUTBOX in e.roles}
    if unknown := sorted(existing.intersection(stored.outbox_topics) - outboxes):
        raise build_other_code_error(f"this code has no sink for {', '.join(unknown)}")
    tables, written = _match_tables(runtime, stored, existing), (written & existing) - internal
    changelogs = [each.changelog for each in tables.values()]
    found = await admin.describe_topics([*read, *written, *changelogs, runtime.offset_backup.topic])
    counts = {name: each.partition_count for name, each in found.items()}
    former = read - topology.read_topics - internal
    own = dict.fromkeys(written - former, InputKind.LOOP) | dict.fromkeys(
        internal, InputKind.INTERNAL
    )
    return SavepointSources(
        runtime.offset_backup.topic,
        {name: replace(e, partitions=counts[e.changelog]) for name, e in sorted(tables.items())},
        {topic: own.get(topic, InputKind.EXTERNAL) for topic in sorted(read)},
        frozenset(former),
        frozenset(written),
        frozenset(outboxes & existing),
        {name: each.topic_id for name, each in found.items()},
        counts,
    )


def _match_tables(
    runtime: EngineRuntime, stored: Manifest, existing: set[str]
) -> dict[str, TableDefinition]:
    """Return the tables as the workers define them. The code must be able to read all of them."""
    declared = build_table_definitions(runtime.context, runtime.state_registry)
    for name, table in stored.tables.items():
        if name not in declared or declared[name].changelog != table.changelog:
            raise build_other_code_error(f"this code has no table {name} in {table.changelog}")
        own = replace(declared[name], partitions=table.partitions)
        if difference := own.describe_difference(table):
            raise build_other_code_error(f"here, the table {name} has {difference}")
        if table.changelog not in existing:
            raise build_refusal(f"The changelog {table.changelog} was deleted", _START_WORKER)
    return {name: e for name, e in (declared | stored.tables).items() if e.changelog in existing}


_START_WORKER = "Start a worker, and if it exits, follow the advice in its error"


def describe_inputs(
    sources: SavepointSources, committed: GroupOffsets, metadata: MetadataRecords
) -> list[SavedInput]:
    """Return the position in each input, or refuse if the state may not correspond to it."""
    inputs: list[SavedInput] = []
    for partition, at in sorted(committed.items()):
        topic, backup = partition.topic, metadata.get(kinds.POSITION, partition)
        offset, marker = (backup.offset, backup.metadata) if backup and at.offset is None else at
        parse_marker(marker)  # It raises an error for the guard of an unfinished command.
        saved = SavedInput(
            *partition, sources.inputs[topic], sources.topic_ids[topic], offset, marker
        )
        if backup is not None:
            saved = replace(
                saved, tables=backup.tables, delay_ms=backup.delay_ms, held_ms=backup.held_ms
            )
        if (find_first_unprocessed(saved) or 0) < 0:
            raise build_refusal(
                f"{topic}[{partition.number}] still has unread records that a rescale has moved",
                "Let the workers process them, and run the command again",
            )
        if problem := _find_problem(sources, partition, at, metadata):
            if topic in sources.former_inputs:
                continue
            raise build_refusal(f"The input {topic}[{partition.number}] {problem}", _START_WORKER)
        inputs.append(saved)
    if all(each.offset is None for each in inputs):
        raise build_refusal("The application has no committed offsets", _START_WORKER)
    return inputs


def _find_problem(
    sources: SavepointSources,
    partition: Partition,
    at: OffsetAndMetadata,
    metadata: MetadataRecords,
) -> str:
    topic, backup = partition.topic, metadata.get(kinds.POSITION, partition)
    known = metadata.get(kinds.TOPIC, topic)
    if backup and not is_same_topic(backup.topic_id, sources.topic_ids[topic]):
        return "was deleted and recreated since the workers read it"
    if known and known.partition_count != sources.counts[topic]:
        return "belongs to a topic that has gained partitions since a worker last ran"
    if backup and at.offset is None and not backup.is_last:
        return "has lost its committed offset, and the offset backup is not exact"
    if backup and at.offset is not None and not at.metadata and backup.is_rewound_to(at.offset):
        return "has a committed offset that another program has moved back"
    return ""


def parse_position(saved: SavedInput) -> CommittedOffset:
    offset = None if saved.offset is None else Offset(saved.offset)
    return CommittedOffset(offset, parse_marker(saved.marker))


def find_first_unprocessed(saved: SavedInput) -> int | None:
    """Return the lowest offset of an unprocessed record; None if reading has not begun."""
    state = parse_position(saved).sort_state
    return saved.offset if state is None else state.start
