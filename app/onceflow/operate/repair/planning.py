"""Plans ``onceflow state repair``: finds the best local store for each incomplete changelog.

Without its head, a changelog needs a store that has read past the deleted records. After any other
loss, the store replaces the changelog, so it must have the task's last commit. That is the case if
it has reached every checkpoint, and its last owner wrote the task's commit marker.
"""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from onceflow.decisions.changelog_loss import (
    ChangelogCheckpoint,
    ChangelogCopy,
    ChangelogLoss,
    ChangelogStatus,
    describe_losses,
    may_miss_tombstones,
)
from onceflow.engine.clients.changelog_inspection import compute_trusted_for_ms
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.metadata import kinds
from onceflow.errors import DataAtRisk, TaskCorrupted
from onceflow.ids import Incarnation, Partition
from onceflow.limits import STORE_MEMORY_BYTES_MIN
from onceflow.operate.repair.changelog_check import ChangelogSurvey, survey_changelogs
from onceflow.operate.stopped_app.inspection import find_store_directories, inspect_stopped_app
from onceflow.operate.stopped_app.requirements import REQUIREMENTS
from onceflow.state.checkpoint_file import read_checkpoints
from onceflow.state.rocksdb_database import RocksDatabase, StoreMemoryBudget
from onceflow.state.store_directory import StoreDirectory, StoreMetadata, decode_metadata
from onceflow.state.store_reader import StoreReader


class RepairSource(StrEnum):
    """The copy that has a table's entries after a repair."""

    STORE = "store"
    CHANGELOG = "changelog"


class LocalTable(NamedTuple):
    """A table in one of this machine's stores. ``owner`` is empty if it is unknown."""

    path: Path
    topic_id: str
    copy: ChangelogCopy
    owner: str
    caught_up_ms: int


class PartitionRepair(NamedTuple):
    """The repair of one changelog partition.

    Attributes:
        checkpoint: The highest known checkpoint, with the loss.
        doubt: Why no store is known to be complete; empty if ``store`` is.
        source: The copy to continue with; None if the partition is left unrepaired.
    """

    partition: Partition
    table: str
    status: ChangelogStatus
    checkpoint: ChangelogCheckpoint
    store: LocalTable | None
    doubt: str
    source: RepairSource | None

    def describe(self) -> dict[str, object]:
        return {
            "table": self.table,
            "partition": self.partition.number,
            "lost": str(self.checkpoint.loss),
            "changelog_end": self.status.high,
            "store_offset": self.store and self.store.copy.position,
            "store": self.doubt or "complete",
            "repair_from": self.source and self.source.value,
        }


@contextmanager
def read_store(path: Path) -> Generator[tuple[StoreReader, StoreMetadata]]:
    """Open a store without changing it. Raise `TaskCorrupted` if it is unusable."""
    with ExitStack() as stack:
        directory = StoreDirectory(path)
        stack.callback(directory.release)
        if (reason := directory.find_rebuild_reason()) is not None:
            raise TaskCorrupted(f"The state store {path} cannot be read: {reason.text}")
        budget = StoreMemoryBudget(STORE_MEMORY_BYTES_MIN)
        database = stack.enter_context(closing(RocksDatabase(path, (), budget)))
        yield StoreReader(directory, database), decode_metadata(database.read_metadata_rows())


async def read_last_owners(app: Any) -> dict[Partition, Incarnation]:
    """Return the last owner of each input partition, if the application is stopped."""
    stopped = await inspect_stopped_app(app, requirements := REQUIREMENTS["state repair"])
    stopped.require(requirements)
    return stopped.last_owners


async def plan_repairs(app: Any, accepted: RepairSource | None) -> list[PartitionRepair]:
    """Plan the repairs. ``accepted`` is the copy to use where no store is known to be complete."""
    owners, survey = await read_last_owners(app), await survey_changelogs(app)
    clients, statuses = survey.inspector.clients, survey.statuses
    configs = await clients.features.fetch_topic_configs(survey.tables)
    losses, local = survey.list_possible_losses(), {p: list[LocalTable]() for p in statuses}
    for directory in find_store_directories(app):
        copies: dict[Partition, ChangelogCopy] = {}
        for partition, table in _read_local_tables(app, survey, directory):
            local[partition].append(table)
            status, recorded = (
                statuses[partition],
                survey.metadata.get(kinds.CHANGELOG_CHECKPOINT, partition),
            )
            if table.topic_id == status.topic_id:
                copies[partition] = table.copy
            elif recorded and recorded.topic_id == table.topic_id and status.repair is None:
                losses[partition] = ChangelogLoss.TOPIC
        unchecked = {p: statuses[p] for p in copies if losses.get(p) in {None, ChangelogLoss.HEAD}}
        losses |= await survey.inspector.find_losses(unchecked, copies)
    repairs: list[PartitionRepair] = []
    for partition, loss in sorted(losses.items()):
        status, recorded = (
            statuses[partition],
            survey.metadata.get(kinds.CHANGELOG_CHECKPOINT, partition),
        )
        last = {owner for each, owner in owners.items() if each.number == partition.number}
        store, checkpoint = _choose_store(status, loss, recorded, local[partition], last)
        trusted_for_ms = compute_trusted_for_ms(configs.get(partition.topic, {}))
        doubt = _find_doubt(store, status, checkpoint, last, trusted_for_ms)
        source = accepted if doubt else RepairSource.STORE
        if source is RepairSource.STORE and store is None:
            source = None
        name = survey.tables[partition.topic]
        repairs.append(PartitionRepair(partition, name, status, checkpoint, store, doubt, source))
    return repairs


def _read_local_tables(
    app: Any, survey: ChangelogSurvey, directory: Path
) -> Iterator[tuple[Partition, LocalTable]]:
    for partition, path in survey.iter_store_paths(directory):
        table, file = survey.tables[partition.topic], read_checkpoints(path)
        with suppress(TaskCorrupted), read_store(path) as (_, stored):
            if stored.app == app.conf.id and (topic_id := stored.topic_ids.get(table)) is not None:
                copy = file.describe_copy(table, stored.positions.get(table, 0), topic_id)
                caught_up_ms = stored.get_last_caught_up_ms(table) or 0
                # A refused start and a rebuild also leave an empty store.
                if copy.position or (file.owner and copy.checkpoint and not copy.checkpoint.offset):
                    yield partition, LocalTable(path, topic_id, copy, file.owner, caught_up_ms)


def _choose_store(
    status: ChangelogStatus,
    loss: ChangelogLoss,
    recorded: ChangelogCheckpoint | None,
    tables: list[LocalTable],
    owners: Collection[str],
) -> tuple[LocalTable | None, ChangelogCheckpoint]:
    """Return the most recent store, and the checkpoint that a complete store has reached."""
    if loss is not ChangelogLoss.TOPIC:
        recorded = status.checkpoint
        tables = [each for each in tables if each.topic_id == status.topic_id]
    tables = [each for each in tables if not status.is_superseded(each.copy)]
    known = [status.merge_checkpoints(each.copy) for each in tables]
    checkpoint = replace(
        status.merge_checkpoints(ChangelogCopy()),
        offset=max((each.offset for each in (recorded, *known) if each), default=0),
        record=None,
        loss=loss,
    )
    best = max(tables, key=lambda each: (each.copy.position, each.owner in owners), default=None)
    return best, checkpoint


def _find_doubt(
    store: LocalTable | None,
    status: ChangelogStatus,
    checkpoint: ChangelogCheckpoint,
    owners: Collection[str],
    trusted_for_ms: int,
) -> str:
    if store is None:
        return "missing"
    position = store.copy.position
    if position >= checkpoint.offset and store.owner in owners:
        return ""
    if checkpoint.loss is ChangelogLoss.HEAD:
        is_old = may_miss_tombstones(store.caught_up_ms, wall_ms(), trusted_for_ms)
        needed = status.high if is_old else status.low
        return "" if status.has_records_before(position, needed) else "behind"
    return "behind" if position < checkpoint.offset else "unverified"


def require_all_repaired(repairs: Iterable[PartitionRepair]) -> None:
    """Raise `DataAtRisk` if there is no source for one of the repairs."""
    left = {r.partition: r.checkpoint.loss for r in repairs if r.checkpoint.loss and not r.source}
    if left:
        raise DataAtRisk(
            f"{describe_losses(left)} This machine has no state store that is known to be complete "
            "for these partitions, so they are not repaired. Run the command on the other "
            "machines. If none has a complete store, reprocess the input with 'onceflow reset "
            "MODULE:APP --execute', or choose an incomplete copy with --accept-loss. See "
            "'onceflow docs disaster-recovery'."
        )
