"""Keeps a worker's manifest and `StandbyPlan` in line with what the other version publishes."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property
from typing import TYPE_CHECKING

from msgspec.structs import replace

from onceflow.decisions.upgrade.cutover import Role, Stage
from onceflow.decisions.upgrade.manifest import Manifest, TableDefinition, source_of
from onceflow.decisions.upgrade.standby_planning import (
    Dataflow,
    Pairing,
    Processor,
    changed_tables,
    match_tables,
    plan_standby,
)
from onceflow.engine.clients.offset_backup import known_topics
from onceflow.engine.clients.topic_creation import outbox_topic
from onceflow.engine.clients.upgrade_metadata import Notes, deactivation_in, manifest_in, plan_in
from onceflow.engine.clients.upgrade_role import begun_in
from onceflow.engine.delivery.participants import sinks_by_name
from onceflow.engine.runtime.upgrade_manifest import definitions_of, processors_of
from onceflow.errors import ConfigError
from onceflow.ids import LEADER_SUFFIX
from onceflow.settings import SilentCalls

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.topic_creation import Declarations
    from onceflow.engine.tables.state_registry import StateRegistry
    from onceflow.engine.topology.dataflow_graph import Graph


class StandbyPlanner:
    """Writes `Succession.manifest`, and everything in `Succession` that follows from the plan."""

    def __init__(
        self,
        context: Context,
        state_registry: StateRegistry,
        graph: Graph,
        declarations: Declarations,
    ) -> None:
        self._context = context
        self._state_registry = state_registry
        self._graph = graph
        self._declarations = declarations
        self._succession = context.succession

    @property
    def _app_id(self) -> str:
        return str(self._context.app.conf.id)

    @cached_property
    def _processors(self) -> list[Processor]:
        return processors_of(self._context, self._state_registry, self._graph)

    def begin(self, role: Role, notes: Notes, predecessor_notes: Notes | None) -> None:
        """Decide how this version treats the state of its predecessor.

        The settings decide until the version has been active. From then on the stored manifest
        does, because a rollback must not copy a rebuilt table back.

        Args:
            role: of this version.
            notes: of this version.
            predecessor_notes: None unless this version is in shadow mode behind its predecessor.

        Raises:
            ConfigError: the predecessor's tables cannot be carried.
        """
        succession, settings = self._succession, self._context.settings
        after = succession.begun.after
        manifest = manifest_in(notes) or Manifest(ancestors=(after,) if after else ())
        if predecessor_notes is not None and not deactivation_in(notes).period:
            theirs, before = manifest_in(predecessor_notes), begun_in(predecessor_notes).after
            earlier = filter(None, [before]) if theirs is None else theirs.ancestors
            manifest = replace(manifest, ancestors=(after, *earlier))
            if settings.predecessor:
                rebuild = self._checked_rebuild() if settings.upgrade_from else ()
                carries = bool(settings.upgrade_from)
                manifest = replace(manifest, carries_state=carries, rebuild=rebuild)
        allows_calls = settings.silent_calls is SilentCalls.ALLOW
        succession.manifest = replace(manifest, allows_calls=allows_calls)
        succession.ancestors = manifest.ancestors
        if predecessor_notes is None:
            return
        self._check_changelogs(after, predecessor_notes)
        if manifest.carries_state:
            if settings.upgrade_from:
                self._check_rebuild_applies(manifest)
            self.describe()
            self._inherit_partition_counts(self._pairing(role.other, predecessor_notes))
            self.describe()
            match_tables(self._pairing(role.other, predecessor_notes))

    def _check_changelogs(self, other: str, notes: Notes) -> None:
        """Reject ``changelog_topic=`` if the other version keeps its state in the same topic."""
        own = {str(source.changelog_topic_name) for source in self._state_registry.sources()}
        if shared := sorted(own & known_topics(notes).keys()):
            raise ConfigError(
                f"{self._app_id} would write changelog records to {', '.join(shared)}, which "
                f"{other} also uses, and corrupt the state of both versions. No records were "
                "processed. Give changelog_topic= another topic in the new version, or remove it; "
                "tables are carried by their own names. See app/docs/blue-green.md."
            )

    def _check_rebuild_applies(self, manifest: Manifest) -> None:
        """Reject additions to ``rebuild=`` after a rollback, when the stored manifest decides."""
        if added := sorted({*self._checked_rebuild()} - {*manifest.rebuild}):
            raise ConfigError(
                f"{self._app_id} has already been active, so it cannot rebuild {', '.join(added)} "
                "now. The active version is not affected. Restore the previous rebuild= setting, "
                "or deploy this code with the next version number. See app/docs/blue-green.md."
            )

    def _checked_rebuild(self) -> tuple[str, ...]:
        """Return the setting ``rebuild``, with the owner in place of an internal table."""
        tables, rebuild = (
            definitions_of(self._context, self._state_registry),
            self._context.settings.rebuild,
        )
        if unknown := sorted(set(rebuild) - tables.keys()):
            known = sorted({table.owner or name for name, table in tables.items()})
            raise ConfigError(
                f"{self._app_id} has no table or join called {', '.join(unknown)}, which rebuild= "
                f"lists. No records were processed. Its tables and joins are: {', '.join(known)}."
            )
        return tuple(sorted({tables[name].owner or name for name in rebuild}))

    def _inherit_partition_counts(self, pairing: Pairing) -> None:
        """Give new internal topics the predecessor's partition counts, which a rescale raises."""
        predecessor = pairing.active
        rebuilt = set(self._succession.manifest.rebuild) & self._graph.sources_of_tables().keys()
        counts = {
            f"{self._app_id}-{name}": count
            for name, count in predecessor.repartition_counts.items()
        }
        for name, table in pairing.standby.tables.items():
            theirs = predecessor.tables.get(source_of(name, table, pairing.names))
            if theirs is not None and name not in rebuilt:
                counts[table.changelog] = theirs.partitions
        self._declarations.inherited_counts = counts

    def describe(self) -> None:
        """Put the tables and repartition topics, as they are known by now, into the manifest."""
        context = self._context
        counts = {
            name.removeprefix(f"{self._app_id}-"): count
            for name, count in context.partition_counts.items()
            if name in context.repartition_topics
        }
        outboxes, _ = sinks_by_name(context.app, lambda agent: agent.outbox_sinks)
        self._succession.manifest = replace(
            self._succession.manifest,
            tables=definitions_of(context, self._state_registry),
            repartition_counts=counts,
            agents=tuple(sorted(context.app.agents)),
            repartition_topics=tuple(sorted(context.repartition_topics)),
            outbox_topics=tuple(outbox_topic(self._app_id, name) for name in sorted(outboxes)),
        )

    def _manifest_of(self, other: str, notes: Notes) -> Manifest:
        """Return the other version's manifest, or what an earlier release shows of its tables."""
        manifest = manifest_in(notes)
        if manifest is not None:
            return manifest
        if self._succession.manifest.carries_state and other == self._succession.begun.after:
            raise ConfigError(
                f"{other} runs on a release of onceflow that does not publish its table "
                f"definitions, so {self._app_id} cannot carry its state over. No records were "
                f"processed. First restart the workers of {other} on this release; a rolling "
                "restart is enough. See app/docs/blue-green.md."
            )
        prefix, suffix = f"{other}-", "-changelog"
        return Manifest(
            {
                name[len(prefix) : -len(suffix)]: TableDefinition(name, topic.partition_count)
                for name, topic in known_topics(notes).items()
                if name.startswith(prefix) and name.endswith(suffix)
            }
        )

    def _pairing(self, other: str, notes: Notes) -> Pairing:
        succession, theirs = self._succession, begun_in(notes)
        is_rollback = theirs.after == self._app_id
        names: Mapping[str, str] = succession.begun.renamed
        if is_rollback:
            names = {former: name for name, former in theirs.renamed.items()}
        own, active = succession.manifest, self._manifest_of(other, notes)
        names = {**_generated_names(own, active, (self._app_id, other)), **names}
        return Pairing(own, active, names, is_rollback)

    def plan(self, role: Role, notes: Notes, other_notes: Notes, shared: Collection[str]) -> None:
        """Decide what this version reads and runs in a role that is not simply active.

        Args:
            role: the role to prepare for.
            notes: of this version.
            other_notes: of the other version.
            shared: the topics that both versions read.

        Raises:
            ConfigError: this version cannot have correct state.
        """
        context, succession = self._context, self._succession
        topics = context.partition_counts.keys() - context.repartition_topics - {*shared}
        topics = frozenset(name for name in topics if not name.endswith(LEADER_SUFFIX))
        between = succession.begun.sends & topics
        written_by_other = begun_in(other_notes).sends
        internal = between - written_by_other
        if role.stage is Stage.FINISHES:
            succession.between, succession.own = between, internal
            return
        timed = frozenset(
            str(each.name) for each in self._state_registry.sources() if each.follows_clock
        )
        added, external = topics - internal, topics - between - written_by_other
        flow = Dataflow(self._processors, frozenset(shared), internal, added, timed, external)
        pairing, deactivation = self._pairing(role.other, other_notes), deactivation_in(notes)
        plan = plan_standby(pairing, flow, deactivation.period)
        published = plan_in(notes)
        if published is not None and (changed := changed_tables(published, plan)):
            raise ConfigError(
                f"{self._app_id} has been a standby of {role.other} with another choice of carried "
                f"and computed tables, or of their input, which affects {', '.join(changed)}. "
                "Their state would be wrong. The active version is not affected. Restore the "
                "previous code and rebuild= setting, or run 'onceflow reset MODULE:APP --execute' "
                "for this version and start it again. See app/docs/blue-green.md."
            )
        succession.plan = plan
        succession.between, succession.own = between - plan.deferred, internal - plan.deferred
        succession.allows_calls = deactivation.allows_calls or (
            pairing.is_rollback and pairing.active.allows_calls
        )


def _generated_names(own: Manifest, other: Manifest, app_ids: Collection[str]) -> dict[str, str]:
    """Pair the joins that are named after internal topics, whose names contain the version's id."""

    def neutral(name: str) -> str:
        for app_id in sorted(app_ids, key=len, reverse=True):
            name = name.replace(f"{app_id}-", "")
        return name

    theirs = {neutral(name): name for name, table in other.tables.items() if table.owner}
    return {
        name: theirs[neutral(name)]
        for name, table in own.tables.items()
        if table.owner and name not in other.tables and neutral(name) in theirs
    }
