"""Compares a program with the manifest of the previous deployment.

``onceflow check`` plans a deployment from the changes, and a starting worker refuses the harmful
ones. The start of an unchanged program sends no request for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from onceflow.decisions.commit.offset_metadata_codec import (
    CommittedOffset,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.commit.prepared_txn_recovery import (
    explain_missing_sinks,
    extract_commit_markers,
)
from onceflow.decisions.dataflow import AGENT, Access
from onceflow.decisions.deployment import topology_changes
from onceflow.decisions.deployment.input_changes import compare_stream_times
from onceflow.decisions.deployment.rules import Change, ChangeKind
from onceflow.decisions.deployment.state_changes import (
    TableVersion,
    compare_redeclared,
    compare_state,
    list_table_versions,
    may_undo_growth,
    omit_regrouping,
)
from onceflow.decisions.topic_patterns import find_internal_suffix, matches_any
from onceflow.decisions.upgrade.table_manifest import (
    RECORD_KEY,
    Manifest,
    ProgramDefinition,
    TableUsage,
    TopicUse,
)
from onceflow.engine.clients.topic_creation import (
    BY_ID_SUFFIX,
    DEDUPLICATED_SUFFIX,
    REPARTITION_SUFFIX,
)
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import (
    describe_stored_tables,
    find_manifest,
    infer_manifest,
)
from onceflow.engine.runtime.partition_count_planning import look_up_and_plan_partition_counts
from onceflow.engine.runtime.topology_description import (
    may_be_internal_topic,
    select_written_topics,
)
from onceflow.engine.runtime.unread_records import count_unread_records
from onceflow.engine.upgrade.dead_letter_reader import count_waiting_dead_letters
from onceflow.engine.upgrade.manifest import build_table_definitions
from onceflow.engine.upgrade.pending_marks import map_pending_topics
from onceflow.engine.upgrade.program_definition import describe_program
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX, PATTERN_SUFFIX, Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency

if TYPE_CHECKING:
    from onceflow.engine.metadata.store import MetadataRecords
    from onceflow.engine.runtime.component_wiring import EngineComponents

_REMOVALS: Final = (ChangeKind.INTERNAL_TOPIC_REMOVED, ChangeKind.OUTBOX_SINK_REMOVED)


class DeploymentReview:
    """The differences between this program and the one that last claimed partitions.

    Attributes:
        known: The topics that the application uses. A reset forgets them, but not the manifest.
        left: The changelogs whose state a reset, restore or import has left for the next start.
        stored: The main record of the manifest, if there is one.
        records: The `TableRecord` of each changelog.
        running: The stored manifest, with the tables that only some workers have. If there is
            none, it is inferred from the topics.
    """

    def __init__(
        self, components: EngineComponents, metadata: MetadataRecords, app_id: str = ""
    ) -> None:
        """``app_id`` is that of ``metadata``, if it belongs to the previous blue/green version."""
        self._components, self._metadata = components, metadata
        self.app_id = app_id or str(components.app.conf.id)
        self.known = metadata.scan(kinds.TOPIC)
        self.stored = metadata.get(kinds.MANIFEST)
        self.running = find_manifest(metadata) or infer_manifest(self.app_id, self.known)
        stored = describe_stored_tables(metadata)
        self.left = {each.changelog for each in stored.tables.values()} - self.known.keys()
        if self.left:
            tables, program = self.running.tables | stored.tables, self.running.program
            self.running = replace(self.running, tables=tables, program=stored.program or program)
        self.records = metadata.scan(kinds.TABLE_RECORD)
        self.running = self._apply_records(self.running)

    @classmethod
    async def create(
        cls, components: EngineComponents, metadata: MetadataRecords, app_id: str = ""
    ) -> DeploymentReview:
        """Return a review in which new topics have the partition counts that they will get."""
        with suppress(ConfigError):  # The checks of the topics report a denied one.
            await look_up_and_plan_partition_counts(components)
        return cls(components, metadata, app_id)

    def _apply_records(self, manifest: Manifest) -> Manifest:
        """Undo what the claim of an old worker has done to the tables during a rolling restart."""
        if manifest.program is None:
            return manifest
        removed = {topic for topic, each in self.records.items() if each.removed_ms}
        added = [e for topic, e in self.records.items() if topic in self.known.keys() - removed]
        tables = {each.name: each.definition for each in added}
        tables |= {name: e for name, e in manifest.tables.items() if e.changelog not in removed}
        usages = {each.name: each.usage for each in added} | manifest.program.tables
        usages = {name: each for name, each in usages.items() if name in tables}
        return replace(manifest, tables=tables, program=replace(manifest.program, tables=usages))

    @cached_property
    def program(self) -> ProgramDefinition:
        components = self._components
        return describe_program(components.context, components.state_registry, components.graph)

    @cached_property
    def new(self) -> Manifest:
        components = self._components
        tables = build_table_definitions(components.context, components.state_registry)
        return Manifest(tables, program=self.program)

    @cached_property
    def before(self) -> ProgramDefinition:
        """The running program, with the topics of its removed agents that only a worker knew."""
        stored = self.running.program or self._infer_program()
        removed = {*stored.agents} - self._components.app.agents.keys()
        topics = {
            topic: TopicUse.INTERNAL
            for topic in self.running.repartition_topics
            if any(topic.removeprefix(f"{self.app_id}-").startswith(f"{e}-") for e in removed)
        }
        # A stored program may lack the two topics of a deduplicate() that repartitions.
        for topic in self.running.repartition_topics:
            if topic.endswith(BY_ID_SUFFIX):
                unique = topic.removesuffix(BY_ID_SUFFIX) + DEDUPLICATED_SUFFIX
                topics |= dict.fromkeys((topic, unique), TopicUse.INTERNAL)
        return replace(stored, topics=topics | stored.topics)

    @cached_property
    def opaque_agents(self) -> list[str]:
        """The agents that may read a topic whose name their code does not show."""
        agents = {name: self._components.app.agents[name] for name in self.program.agents}
        codes = {name: agent.referenced_objects for name, agent in agents.items()}
        return [name for name, e in codes.items() if e.has_unknown_groups or e.may_feed_others]

    def _infer_program(self) -> ProgramDefinition:
        """Return what the records of release 0.5.0 or earlier show of the running program."""
        running, own, now = self.running, f"{self.app_id}-", self.program
        positions, topics = self._metadata.scan(kinds.POSITION), dict[str, TopicUse]()
        for name in sorted({each.topic for each in positions}):
            if name in now.topics:
                topics[name] = now.topics[name]
            elif self.opaque_agents or name.endswith(LEADER_SUFFIX):
                continue
            elif name in running.repartition_topics:
                topics[name] = TopicUse.INTERNAL
            elif not may_be_internal_topic(name, own):
                topics[name] = TopicUse.INPUT
        markers = filter(None, [parse_marker(each.metadata) for each in positions.values()])
        sinks = {name: "" for marker in markers for name in marker.participants}
        sinks |= {e.removeprefix(own).removesuffix("-outbox"): e for e in running.outbox_topics}
        hidden = self._components.app.agents.keys() - {*now.agents}
        agents = tuple(each for each in running.agents if each not in hidden) or now.agents
        usages = {name: TableUsage(keys=self._infer_keys(name)) for name in running.tables}
        return ProgramDefinition(agents, topics, sinks, usages)

    def _infer_keys(self, table: str) -> dict[str, str]:
        edges = [each.edge.as_use for each in self.running.edges]
        grouped = {
            each.processor
            for each in edges
            if each.access is Access.READS and each.target.endswith(REPARTITION_SUFFIX)
        }
        users = {each.processor for each in edges if each[1:] == (Access.USES, table)} - grouped
        return {e: RECORD_KEY for e in self.running.agents if AGENT + e in users}

    def list_tables(self) -> tuple[list[TableVersion], list[TableVersion]]:
        """Return the tables of the running version and of this one, without those of key order."""
        marks = {*map_pending_topics([*self.known, *self.program.topics]).values()}
        old, new = (
            [
                each
                for each in list_table_versions(manifest)
                if each.definition.changelog not in marks
            ]
            for manifest in (replace(self.running, program=self.before), self.new)
        )
        return old, new

    @cached_property
    def state_changes(self) -> list[Change]:
        """The changes of tables, which are matched by their changelog topics."""
        return self._compare_tables(*self._map_tables())

    def _map_tables(self) -> list[dict[str, TableVersion]]:
        return [{each.definition.changelog: each for each in e} for e in self.list_tables()]

    def _compare_tables(
        self, old: Mapping[str, TableVersion], new: Mapping[str, TableVersion]
    ) -> list[Change]:
        return [e for e in compare_state(old, new) if e.topic in {"", *self.known, *self.left}]

    async def find_topology_changes(self) -> list[Change]:
        before, now = self.before, self.program
        changes = [*topology_changes.compare_agents(before, now)]
        changes += topology_changes.compare_options(before, now)
        if topology_changes.list_changed_topics(before, now, self.app_id):
            counts = await self._predict_counts({*before.topics, *now.topics})
            changes += topology_changes.compare_topics(before, now, self.app_id, counts)
        # Running workers adopt the topics of their patterns themselves.
        patterns, topology = self._metadata.get(kinds.PATTERNS), self._components.context.topology
        uses = (*before.topics.items(), *now.topics.items())
        internal = {e for e, use in uses if use is not TopicUse.INPUT and find_internal_suffix(e)}
        changes = [
            each
            for each in changes
            if not (each.topic and matches_any(patterns, each.topic))
            or each.topic in internal
            or each.topic.endswith(PATTERN_SUFFIX)
            or not topology.find_patterns(each.topic)
        ]
        own = {each.repartition_topic for each in topology.patterns.values()}
        changes = [each for each in changes if each.topic not in own]
        changes += compare_stream_times(before, now)
        return [*changes, *topology_changes.compare_sinks(before, now)]

    async def _predict_counts(self, topics: set[str]) -> Mapping[str, int]:
        creator, agents = self._components.topic_creator, self._components.app.agents.values()
        counts = {name: creator.predict_partition_count(name) for name in topics}
        for agent in agents:
            declared = self._components.graph.predict_group_by_topics(agent)
            counts |= {name: count for name, count in declared.items() if count}
        counts |= {name: each.partition_count for name, each in self.known.items()}
        existing = await self._components.clients.admin.describe_topics(self.program.topics)
        return counts | {name: each.partition_count for name, each in existing.items()}

    @property
    def has_run(self) -> bool:
        """Whether a worker has claimed partitions, or a command has left state."""
        return bool(self.known or self.running.agents or any(e.topic for e in self.state_changes))

    async def find_changes(self, altered: Sequence[Change] = ()) -> list[Change]:
        """Return all changes, and what waits for a part that the new code lacks.

        ``altered`` has what the tables of sinks need. Such a table may reject the rows that wait.
        """
        changes = [*await self.find_topology_changes(), *altered, *await self._find_state_changes()]
        if redeclared := await self._compare_redeclared_tables():
            added = {(ChangeKind.TABLE_ADDED, each.subject) for each in redeclared}
            changes = [e for e in changes if (e.kind, e.subject) not in added] + redeclared
        sinks = {each.subject for each in altered if each.kind is ChangeKind.OUTBOX_TABLE_CHANGED}
        topics = {topic for name, topic in self.before.sinks.items() if name in sinks}
        topics |= {each.topic for each in changes if each.kind in _REMOVALS}
        removed = {e.topic for e in changes if e.kind is ChangeKind.INTERNAL_TOPIC_REMOVED}
        changes += await self._find_unread_records(topics | self._list_abandoned_topics())
        return changes + (await self._find_dead_letters(removed) if removed else [])

    async def _find_dead_letters(self, topics: set[str]) -> list[Change]:
        """Return what has failed in ``topics``, which the new code does not read."""
        clients, counts = self._components.clients, Counter[str]()
        with suppress(ConfigError):  # The ACLs of workers need not let them read dead letters.
            counts = await count_waiting_dead_letters(clients, self.app_id, self._metadata)
        kind = ChangeKind.DEAD_LETTERS_LEFT_BEHIND
        return [
            Change(kind, name, f"{count} of its records wait in the dead-letter queue", name)
            for name, count in sorted(counts.items())
            if name in topics
        ]

    async def _find_state_changes(self) -> list[Change]:
        """Return `state_changes`, without a ``group_by()`` that only undoes an input's growth."""
        old, new = self._map_tables()
        regrouped = [e for e in old.keys() & new.keys() if may_undo_growth(old[e], new[e])]
        if not regrouped:
            return self.state_changes
        inputs = {topic for each in regrouped for topic in old[each].usage.inputs}
        found = await self._components.clients.admin.describe_topics(inputs)
        for each in regrouped:
            counts = [found[e].partition_count for e in old[each].usage.inputs if e in found]
            if max(counts, default=0) > old[each].definition.partitions:
                new[each] = omit_regrouping(old[each], new[each])
        return self._compare_tables(old, new)

    async def _compare_redeclared_tables(self) -> list[Change]:
        """Find the added tables that have entries from before their removal."""
        (old, new), found = self._map_tables(), list[Change]()
        owners = {each.owner for each in old.values()}
        for topic, table in new.items():
            record = self.records.get(topic)
            removed_ms = record.removed_ms if record else 0
            is_removed = bool(removed_ms) if record else topic in self.known
            is_added = topic not in old and table.owner not in owners
            if is_added and is_removed and await self.has_records(topic):
                before = record and TableVersion(record.name, record.definition, record.usage)
                found += compare_redeclared(before, table, removed_ms)
        return found

    async def drop_changes_of_empty_tables(self, changes: Iterable[Change]) -> list[Change]:
        tables = {each.changelog for each in self.running.tables.values()}
        return [e for e in changes if e.topic not in tables or await self.has_records(e.topic)]

    def _list_abandoned_topics(self) -> set[str]:
        """Return the internal topics and outboxes that only an earlier deployment has read."""
        found = {each.topic for each in self._metadata.scan(kinds.OUTBOX_CHECKPOINT)}
        if not self.opaque_agents:
            read = {each.topic for each in self._metadata.scan(kinds.POSITION)}
            read -= {*self.before.topics, *self.running.repartition_topics}
            read -= self._components.topic_creator.plans.keys()
            found |= select_written_topics(read, self.app_id, self._metadata)
        return found - {*self.program.topics, *self.program.sinks.values()}

    async def _find_unread_records(self, topics: set[str]) -> list[Change]:
        """Return what waits in ``topics``, which the new code does not read."""
        clients = self._components.clients
        unread = await count_unread_records(clients, self._metadata, topics, is_cautious=True)
        read = {*self.before.topics, *self.before.sinks.values()}
        return [
            Change(
                ChangeKind.RECORDS_LEFT_BEHIND if name in read else ChangeKind.RECORDS_ABANDONED,
                name,
                f"up to {count} records or rows wait in {name}",
                name,
            )
            for name, count in sorted(unread.items())
        ]

    async def is_running(self) -> bool:
        """Return whether a worker owns partitions, or was killed while it did."""
        return bool(await self._find_owners())

    async def is_refused(self) -> bool:
        """Return whether an error about misplaced keys has stopped the running version."""
        rejection = self._metadata.get(kinds.REJECTED_START)
        refused = rejection.refused if rejection else ""
        return bool(refused) and refused in await self._find_owners()

    async def has_failed(self) -> bool:
        """Return whether an error has stopped the running version, and no worker goes on.

        A worker releases its partitions before it exits for ``on_error="stop"``.
        """
        if owners := await self._find_owners():
            return owners <= self._exited or await self.is_refused()
        offsets = await self._read_marked_offsets()
        return any(at.marker and at.marker.incarnation in self._exited for at in offsets.values())

    @cached_property
    def _exited(self) -> set[str]:
        return {each for listed in self._metadata.scan(kinds.EXITS).values() for each in listed}

    async def find_peer_offsets(self, worker_id: str | None) -> dict[Partition, CommittedOffset]:
        """Return the offsets of the partitions that running workers own, apart from this worker.

        A killed worker counts as running until its session has expired.
        """
        owned = {
            partition: at
            for partition, at in (await self._read_unreleased_offsets()).items()
            if at.marker and at.marker.incarnation not in self._exited
        }
        if not owned:
            return {}
        group = await self._components.clients.features.describe_group(self.app_id)
        if group is None:
            return owned
        others = [e for e in group.members if not worker_id or e.instance_id != worker_id]
        # Assignments are not visible during a rebalance.
        has_owner = any(not e.partitions or owned.keys() & {*e.partitions} for e in others)
        return owned if has_owner else {}

    async def has_other_members(self) -> bool:
        """Return whether the group has other members that may be about to claim partitions."""
        settings = self._components.context.settings
        group = await self._components.clients.features.describe_group(self.app_id)
        if group is None or (group.state == "stable" and settings.keeps_place):
            return False  # With on_stop="stay", stopped workers are still members.
        own_id = settings.worker_id
        return any(not own_id or each.instance_id != own_id for each in group.members)

    async def explain_unfinished_sinks(self) -> str | None:
        """Say why a removed two-phase-commit sink may have a transaction in doubt, if it may."""
        markers = extract_commit_markers(await self._read_marked_offsets())
        return explain_missing_sinks(markers, self.program.sinks.keys())

    async def _find_owners(self) -> set[str]:
        """Return the incarnations that have not released their partitions."""
        offsets = await self._read_unreleased_offsets()
        return {at.marker.incarnation for at in offsets.values() if at.marker}

    async def _read_unreleased_offsets(self) -> dict[Partition, CommittedOffset]:
        return {
            partition: at
            for partition, at in (await self._read_marked_offsets()).items()
            if at.marker and at.marker.released is not PartitionReleaseState.RELEASED
        }

    async def _read_marked_offsets(self) -> dict[Partition, CommittedOffset]:
        clients = self._components.clients
        partitions = [
            e for e in await clients.admin.list_partitions() if e.topic in self.before.topics
        ]
        latest = OffsetReadConsistency.LATEST
        committed = await clients.read_offsets(partitions, latest) if partitions else {}
        return {partition: at for partition, at in committed.items() if at.marker}

    async def has_records(self, changelog: str) -> bool:
        admin = self._components.clients.admin
        with suppress(ConfigError):  # The ACLs of a former table may have been revoked.
            topic = (await admin.describe_topics([changelog])).get(changelog)
            numbers = range(topic.partition_count if topic else 0)
            partitions = [Partition(changelog, number) for number in numbers]
            return bool(partitions) and any((await admin.fetch_end_offsets(partitions)).values())
        return True
