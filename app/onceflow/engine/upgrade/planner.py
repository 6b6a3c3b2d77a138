"""Plans which tables the standby version of a blue/green upgrade copies or computes.

A table is either copied from the active version or computed from the input. This module keeps the
`ShadowPlan` and the manifest consistent with the other version. The manifest is a version's
published description of its tables, agents and topics.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

from msgspec.structs import replace

from onceflow.decisions.dataflow import Access, Dataflow, EdgeOrigin
from onceflow.decisions.deployment.input_changes import with_other_inputs
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.standby_planning import (
    DataflowProcessor,
    ShadowDataflow,
    UpgradeVersionPair,
    find_invalidated_tables,
    find_lost_writers,
    match_tables_across_versions,
    plan_standby,
)
from onceflow.decisions.upgrade.table_manifest import (
    Manifest,
    ProgramDefinition,
    resolve_source_table_name,
)
from onceflow.engine.clients.topic_creation import outbox_topic_name
from onceflow.engine.delivery.two_phase_participants import collect_sinks
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import MetadataRecords
from onceflow.engine.metadata.upgrade_records import (
    find_deactivation,
    find_manifest,
    find_standby_plan,
    find_version_info,
    infer_manifest,
)
from onceflow.engine.upgrade.manifest import (
    build_dataflow_processors,
    build_table_definitions,
    match_join_table_names,
)
from onceflow.engine.upgrade.program_definition import describe_program
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX
from onceflow.settings import ShadowCalls

if TYPE_CHECKING:
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.topology.dataflow_graph import DataflowGraph
    from onceflow.engine.topology.edge_observer import EdgeObserver


class ShadowPlanner:
    """Plans how the standby version of a blue/green upgrade fills each of its tables.

    A table is either copied from the active version or computed from the input. The plan and this
    version's table definitions are stored in `UpgradeState`.
    """

    def __init__(
        self,
        context: WorkerContext,
        state_registry: StatefulOperatorRegistry,
        graph: DataflowGraph,
        topic_creator: TopicCreator,
        edge_observer: EdgeObserver,
    ) -> None:
        self._edge_observer = edge_observer
        self._processors: tuple[Dataflow, list[DataflowProcessor]] | None = None
        self._context = context
        self._state_registry = state_registry
        self._graph = graph
        self._topic_creator = topic_creator
        self._upgrade = context.upgrade
        self._program: ProgramDefinition | None = None

    @property
    def _app_id(self) -> str:
        return str(self._context.app.conf.id)

    def _get_processors(self) -> list[DataflowProcessor]:
        if self._processors is None or self._processors[0] is not self._graph.flow:
            found = build_dataflow_processors(self._context, self._state_registry, self._graph)
            self._processors = self._graph.flow, found
        return self._processors[1]

    def init_manifest(
        self,
        role: UpgradeRole,
        metadata: MetadataRecords,
        predecessor_metadata: MetadataRecords | None,
    ) -> None:
        """Set this application version's manifest, when a worker starts.

        The *manifest* is a version's published description of its tables, agents and topics.
        In a blue/green upgrade, it also says whether the previous version's tables are copied
        or rebuilt. At first, that choice comes from the settings. Once this version has been
        active, the choice comes from the stored manifest instead.

        Args:
            role: this version's upgrade role.
            metadata: this version's metadata records.
            predecessor_metadata: the previous version's metadata records, if this version is
                the standby for that version. Otherwise None.

        Raises:
            ConfigError: the previous version's tables cannot be copied.
        """
        upgrade, settings = self._upgrade, self._context.settings
        after = upgrade.version_info.after
        manifest = find_manifest(metadata) or Manifest(ancestors=(after,) if after else ())
        # The settings decide only until this version first becomes active. After that the stored
        # manifest decides, because a rollback must not copy a rebuilt table back.
        if predecessor_metadata is not None and not find_deactivation(metadata).period:
            theirs, before = (
                find_manifest(predecessor_metadata),
                find_version_info(predecessor_metadata).after,
            )
            earlier = filter(None, [before]) if theirs is None else theirs.ancestors
            manifest = replace(manifest, ancestors=(after, *earlier))
            if settings.predecessor:
                rebuild = self._resolve_rebuild_setting() if settings.upgrade_from else ()
                carries = bool(settings.upgrade_from)
                manifest = replace(manifest, carries_state=carries, rebuild=rebuild)
        allows_calls = settings.shadow_calls is ShadowCalls.ALLOW
        upgrade.manifest = replace(manifest, allows_calls=allows_calls)
        upgrade.ancestors = manifest.ancestors
        if predecessor_metadata is None:
            return
        self._check_changelogs_not_shared(after, predecessor_metadata)
        self._topic_creator.inheritance.other = after
        if manifest.carries_state:
            if settings.upgrade_from:
                self._check_no_rebuild_after_activation(manifest)
            self.update_manifest()
            self._inherit_partition_counts(
                self._build_version_pair(role.other, predecessor_metadata)
            )
            self.update_manifest()
            pairing = self._build_version_pair(role.other, predecessor_metadata)
            match_tables_across_versions(pairing)
            self._match_topics(role.other, pairing)

    def _check_changelogs_not_shared(self, other: str, metadata: MetadataRecords) -> None:
        """Raise `ConfigError` if the two application versions would share a changelog topic.

        This can happen if a table sets ``changelog_topic=``.
        """
        own = {
            str(source.changelog_topic_name) for source in self._state_registry.list_state_sources()
        }
        if shared := sorted(own & metadata.scan(kinds.TOPIC).keys()):
            raise ConfigError(
                f"{self._app_id} would write changelog records to {', '.join(shared)}, which "
                f"{other} also uses, and corrupt the state of both versions. No records were "
                "processed. Give changelog_topic= another topic in the new version, or remove it; "
                "tables are carried by their own names. See 'onceflow docs blue-green'."
            )

    def _check_no_rebuild_after_activation(self, manifest: Manifest) -> None:
        """Raise `ConfigError` if tables were added to the ``rebuild=`` setting too late.

        In a blue/green upgrade, it is too late once this application version has been active.
        """
        if added := sorted({*self._resolve_rebuild_setting()} - {*manifest.rebuild}):
            raise ConfigError(
                f"{self._app_id} has already been active, so it cannot rebuild {', '.join(added)} "
                "now. The active version is not affected. Restore the previous rebuild= setting, "
                "or deploy this code with the next version number. See 'onceflow docs blue-green'."
            )

    def _resolve_rebuild_setting(self) -> tuple[str, ...]:
        """Return the names of the tables and joins that the ``rebuild`` setting selects.

        The setting may name an internal table, such as a join's buffer. That name is replaced with
        the name of the join or table that owns the internal table.
        """
        tables, rebuild = (
            build_table_definitions(self._context, self._state_registry),
            self._context.settings.rebuild,
        )
        if unknown := sorted(set(rebuild) - tables.keys()):
            known = sorted({table.owner or name for name, table in tables.items()})
            raise ConfigError(
                f"{self._app_id} has no table or join called {', '.join(unknown)}, which rebuild= "
                f"lists. No records were processed. Its tables and joins are: {', '.join(known)}."
            )
        return tuple(sorted({tables[name].owner or name for name in rebuild}))

    def _inherit_partition_counts(self, pairing: UpgradeVersionPair) -> None:
        """Give this version's internal topics the partition counts that the active version has.

        The counts are taken from the active version, because a rescale may have changed them.
        They are used when the repartition topics and changelogs are created.

        The exception is a table that this version rebuilds from its input. If the table's
        input topics are known, its changelog does not inherit a count.
        """
        predecessor = pairing.active
        rebuilt = (
            set(self._upgrade.manifest.rebuild) & self._graph.map_tables_to_input_topics().keys()
        )
        counts = {
            f"{self._app_id}-{name}": count
            for name, count in predecessor.repartition_counts.items()
        }
        for name, table in pairing.standby.tables.items():
            theirs = predecessor.tables.get(resolve_source_table_name(name, table, pairing.names))
            if theirs is not None and name not in rebuilt:
                counts[table.changelog] = theirs.partitions
        self._topic_creator.inherited_counts = counts

    def _match_topics(self, other: str, pairing: UpgradeVersionPair) -> None:
        """Record from which of the active version's topics this version inherits size limits."""
        active, inheritance = pairing.active, self._topic_creator.inheritance
        found = {name.removeprefix(f"{other}-"): name for name in active.repartition_topics}
        for name, table in pairing.standby.tables.items():
            theirs = active.tables.get(resolve_source_table_name(name, table, pairing.names))
            if theirs is not None:
                found[table.changelog.removeprefix(f"{self._app_id}-")] = theirs.changelog
        inheritance.other, inheritance.counterparts = other, found

    def update_manifest(self) -> None:
        """Update this version's description (manifest) of its tables, agents and topics."""
        context = self._context
        counts = {
            name.removeprefix(f"{self._app_id}-"): count
            for name, count in context.topology.partition_counts.items()
            if name in context.topology.repartition_topics
        }
        outboxes, _ = collect_sinks(context.app, lambda agent: agent.outbox_sinks)
        tables = build_table_definitions(context, self._state_registry)
        program = describe_program(context, self._state_registry, self._graph, self._program)
        self._program = program
        self._upgrade.manifest = replace(
            self._upgrade.manifest,
            tables=tables,
            repartition_counts=counts,
            agents=tuple(sorted(context.app.agents)),
            repartition_topics=tuple(sorted(context.topology.repartition_topics)),
            outbox_topics=tuple(outbox_topic_name(self._app_id, name) for name in sorted(outboxes)),
            program=program,
        )

    def _get_peer_manifest(self, other: str, metadata: MetadataRecords) -> Manifest:
        """Return the other application version's description (manifest) of its tables.

        If that version has stored no manifest, it is inferred from the changelog topics.
        """
        manifest = find_manifest(metadata)
        if manifest is not None:
            return manifest
        if self._upgrade.manifest.carries_state and other == self._upgrade.version_info.after:
            raise ConfigError(
                f"{other} has not published its table definitions, so {self._app_id} cannot carry "
                f"its state over. No records were processed. First run the workers of {other} on "
                "this release of onceflow. See 'onceflow docs blue-green'."
            )
        return infer_manifest(other, metadata.scan(kinds.TOPIC))

    def _build_version_pair(self, other: str, metadata: MetadataRecords) -> UpgradeVersionPair:
        upgrade, theirs = self._upgrade, find_version_info(metadata)
        is_rollback = theirs.after == self._app_id
        names: Mapping[str, str] = upgrade.version_info.renamed
        if is_rollback:
            names = {former: name for name, former in theirs.renamed.items()}
        own, active = upgrade.manifest, self._get_peer_manifest(other, metadata)
        names = {**match_join_table_names(own, active, (self._app_id, other)), **names}
        return with_other_inputs(UpgradeVersionPair(own, active, names, is_rollback))

    def update_plan(
        self,
        role: UpgradeRole,
        metadata: MetadataRecords,
        other_metadata: MetadataRecords,
        shared: Collection[str],
    ) -> None:
        """Decide which topics this version reads and which agents it runs while not active.

        In a blue/green upgrade, this applies to the standby and to a draining version.

        Args:
            role: the role to prepare for.
            metadata: this version's metadata records.
            other_metadata: the other version's metadata records.
            shared: the topics that both versions read.

        Raises:
            ConfigError: this version's state would be wrong. For example, some tables were
                already filled under an earlier plan that the new plan contradicts.
        """
        context, upgrade = self._context, self._upgrade
        topics = (
            context.topology.partition_counts.keys()
            - context.topology.repartition_topics
            - {*shared, *context.topology.patterns}
        )
        topics = frozenset(name for name in topics if not name.endswith(LEADER_SUFFIX))
        intermediate = upgrade.version_info.sends & topics
        written_by_other = find_version_info(other_metadata).sends
        internal = intermediate - written_by_other
        if role.stage is UpgradeStage.DRAINING:
            sent = {each for each in topics if self._graph.flow.get_processors(Access.SENDS, each)}
            upgrade.intermediate_topics, upgrade.private_topics = intermediate | sent, internal
            return
        timed = frozenset(
            str(each.name)
            for each in self._state_registry.list_state_sources()
            if each.follows_clock
        )
        added, external = topics - internal, topics - intermediate - written_by_other
        pairing, deactivation = (
            self._build_version_pair(role.other, other_metadata),
            find_deactivation(metadata),
        )
        self._match_topics(role.other, pairing)
        self._edge_observer.inherit(pairing.active.edges, upgrade.names)
        flow = ShadowDataflow(
            self._get_processors(), frozenset(shared), internal, added, timed, external
        )
        plan = plan_standby(pairing, flow, deactivation.period)
        if plan.computed and not pairing.is_rollback:
            stored = self._graph.list_valid_stored_edges()
            used = {each.edge for each in stored if each.origin is not EdgeOrigin.INHERITED}
            only_read = {each for each in used if each.access is Access.USES}
            own = used.union(self._graph.expected.origins) - only_read
            plan = replace(
                plan, lost_writers=find_lost_writers(plan, pairing.active, own, upgrade.names)
            )
        published = find_standby_plan(metadata)
        if published is not None and (changed := find_invalidated_tables(published, plan)):
            raise ConfigError(
                f"{self._app_id} has already run next to {role.other} with another choice of "
                "carried and computed tables, or of their input, which affects "
                f"{', '.join(changed)}. "
                "Their state would be wrong. The active version is not affected. Restore the "
                "previous code and rebuild= setting, or run 'onceflow reset MODULE:APP --execute' "
                "for this version and start it again. See 'onceflow docs blue-green'."
            )
        upgrade.plan = plan
        upgrade.intermediate_topics, upgrade.private_topics = (
            intermediate - plan.deferred,
            internal - plan.deferred,
        )
        upgrade.allows_calls = deactivation.allows_calls or (
            pairing.is_rollback and pairing.active.allows_calls
        )
