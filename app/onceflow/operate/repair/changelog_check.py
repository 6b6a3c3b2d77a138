"""Keeps commands from reading or extending a changelog that has lost records.

The evidence is in the metadata records, and in the checkpoint files of this machine's stores. No
store is opened, so workers may be running.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from onceflow.decisions.changelog_loss import (
    ChangelogLoss,
    ChangelogRepair,
    ChangelogStatus,
    build_loss_error,
    describe_losses,
)
from onceflow.decisions.harms import Harm, HarmName, list_accepted_harms, list_refusals
from onceflow.engine.clients.changelog_inspection import (
    ChangelogInspector,
)
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.store import NO_METADATA, MetadataRecords
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.errors import ConfigError, DataAtRisk
from onceflow.ids import Partition
from onceflow.operate.reset.planning import ResetPlan
from onceflow.operate.stopped_app.inspection import find_store_directories
from onceflow.operate.stopped_app.lockout_plan import TableResetMode
from onceflow.operate.stopped_app.state import StoppedAppState
from onceflow.state.checkpoint_file import read_checkpoints


@dataclass(frozen=True, slots=True)
class ChangelogSurvey:
    """An application's changelogs, and those that have lost records.

    Attributes:
        tables: The name of each changelog topic's table.
        counts: The partition count of each changelog topic.
    """

    inspector: ChangelogInspector
    metadata: MetadataRecords
    tables: Mapping[str, str]
    counts: Mapping[str, int]
    statuses: Mapping[Partition, ChangelogStatus]
    losses: dict[Partition, ChangelogLoss]

    def iter_store_paths(self, directory: Path) -> Iterator[tuple[Partition, Path]]:
        """Yield each changelog partition whose task has a store in ``directory``."""
        for partition in self.statuses:
            path = directory / f"{self.counts[partition.topic]}-{partition.number}"
            if path.is_dir():
                yield partition, path

    def list_possible_losses(self) -> dict[Partition, ChangelogLoss]:
        """Return the losses, and the heads that were deleted before any worker recorded them."""
        cut = (partition for partition, at in self.statuses.items() if at.may_have_lost_head)
        return dict.fromkeys(cut, ChangelogLoss.HEAD) | self.losses

    def require_complete(self, app_id: str) -> None:
        """Raise `DataAtRisk` if a changelog has lost records."""
        if self.losses:
            raise build_loss_error(app_id, self.losses)

    @property
    def warning(self) -> str:
        """A warning for a command that continues although records may be lost, or ""."""
        losses = self.list_possible_losses()
        advice = "Entries may be missing or outdated. See 'onceflow docs disaster-recovery'."
        return f"{describe_losses(losses)} {advice}" if losses else ""

    def iter_harms_of_moving(self, topics: Collection[str]) -> Iterator[Harm]:
        """Yield a harm if the state would be restored from changelogs that may lack records."""
        if losses := {p: e for p, e in self.list_possible_losses().items() if p.topic in topics}:
            yield Harm(
                HarmName.INCOMPLETE_STATE,
                f"{describe_losses(losses)} Workers would replace their state stores with what is "
                "left. Repair the changelogs first, as 'onceflow docs disaster-recovery' explains.",
            )

    def require_readable(self, accepted: Collection[str], report: Callable[[str], None]) -> None:
        """Raise `DataAtRisk` if entries would be read from a changelog that has lost records.

        Workers accept a head that was deleted before they knew the topic, so it is only reported.
        """
        harms = [Harm(HarmName.INCOMPLETE_STATE, self.warning)] if self.losses else []
        for refusal in list_refusals(harms, accepted):
            raise DataAtRisk(refusal)
        for line in filter(None, list_accepted_harms(harms, accepted) or [self.warning]):
            report(line)


async def survey_changelogs(app: Any, topic: str | None = None) -> ChangelogSurvey:
    """Check the changelog ``topic``, or all existing changelogs of the application."""
    runtime = get_runtime(app)
    admin, backup = runtime.clients.admin, runtime.offset_backup
    sources = {
        each.changelog_topic_name: each
        for each in runtime.state_registry.list_state_sources()
        if topic in {None, each.changelog_topic_name}
    }
    topics = await admin.describe_topics(sources)
    # Files and metadata are read before the end offsets, which running workers advance.
    directories = find_store_directories(app)
    files = {path: read_checkpoints(path) for each in directories for path in each.glob("*-*")}
    metadata = NO_METADATA
    with suppress(ConfigError):  # A command may have fewer ACLs than the workers.
        if sources and await admin.describe_topics([backup.topic]):
            metadata = await backup.read_stable_metadata()
    ids = {name: each.topic_id for name, each in topics.items()}
    counts = {name: each.partition_count for name, each in topics.items()}
    tables = {name: sources[name].name for name in topics}
    inspector = ChangelogInspector(runtime.clients, {n: sources[n].layout for n in topics}, ids)
    partitions = [Partition(name, n) for name, count in counts.items() for n in range(count)]
    statuses = await inspector.fetch_statuses(await admin.fetch_watermarks(partitions), metadata)
    losses = {p: ChangelogLoss.HEAD for p, status in statuses.items() if status.has_lost_head}
    losses |= await inspector.find_losses(statuses, {})
    survey = ChangelogSurvey(inspector, metadata, tables, counts, statuses, losses)
    for directory in directories:
        copies = {
            p: copy
            for p, path in survey.iter_store_paths(directory)
            if path in files
            for copy in [files[path].describe_copy(tables[p.topic], 0, ids[p.topic])]
            if copy.checkpoint not in {None, statuses[p].checkpoint}
        }
        losses |= await inspector.find_losses({p: statuses[p] for p in copies}, copies)
    return survey


def start_next_generation(status: ChangelogStatus) -> ChangelogRepair:
    return ChangelogRepair(status.topic_id, max(status.generation + 1, wall_ms()), status.low)


async def add_repairs_to_reset_plan(app: Any, plan: ResetPlan) -> ResetPlan:
    """Make a reset that empties the tables declare their changelogs complete again."""
    if plan.tables is not TableResetMode.EMPTIED:
        return plan
    survey = await survey_changelogs(app)
    records = [
        kinds.CHANGELOG_REPAIR.encode(partition, start_next_generation(survey.statuses[partition]))
        for partition in survey.list_possible_losses()
    ]
    return replace(plan, notes=[*plan.notes, *records])


async def block_reset_if_kept_tables_are_lost(
    app: Any, plan: ResetPlan, state: StoppedAppState
) -> ResetPlan:
    """Refuse to keep a table whose changelog had records, and was deleted.

    A reset makes workers accept new topic ids, as a mirrored cluster needs. They would then replace
    their stores with the empty topic.
    """
    empty = [each.topic for each in state.changelogs if not each.offsets]
    if plan.tables is not TableResetMode.KEPT or not empty:
        return plan
    survey = await survey_changelogs(app)
    known = survey.metadata.scan(kinds.TOPIC)
    losses = {
        partition: ChangelogLoss.TOPIC
        for topic in known.keys() & empty
        for partition in (Partition(topic, n) for n in range(known[topic].partition_count))
        if partition not in survey.statuses or survey.statuses[partition].is_recreated
        if (checkpoint := survey.metadata.get(kinds.CHANGELOG_CHECKPOINT, partition))
        and checkpoint.offset
    }
    if not losses:
        return plan
    refusal = (
        f"{describe_losses(losses)} Its table cannot be kept. Create the topic if it is missing, "
        "and rewrite it from the state stores with 'onceflow state repair MODULE:APP --execute'. "
        "If the table is meant to be empty, run that command with '--accept-loss changelog' and "
        "with an empty data directory."
    )
    return replace(plan, refusals=[*plan.refusals, refusal])
