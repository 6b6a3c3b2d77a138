"""Copies tables from the active version to the standby during a blue/green upgrade.

`decisions.upgrade.table_manifest` decides which tables are copied, and calls them *carried*.
A background task reads the active version's changelogs for this worker's partitions, and
buffers the records. Each transaction of the standby appends buffered records to the standby's
changelogs. The records then reach the standby's stores like any other change. Restores, global
tables and later upgrades therefore need no special case.

The copy's progress is an offset in the source changelog. This offset is saved in Kafka, either
together with the copied records or later. So the saved offset can lag behind the copy.

After a rebalance, the partition's new owner resumes at the saved offset, and may copy some
records again. Table entries then briefly return to older values. That must not happen after a
cutover, so a cutover requires the *saved* offset to be at the end of the source changelog.

Kafka removes tombstones after a while. A copy that missed a tombstone would keep a deleted
entry. If that could have happened, the table is cleared and copied again. The same happens after
the source was repaired. A source that has lost records stops the standby.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from onceflow.decisions.changelog_loss import (
    ChangelogCopy,
    ChangelogLoss,
    ChangelogStatus,
    build_loss_error,
    may_miss_tombstones,
)
from onceflow.decisions.upgrade.cutover import UpgradeRole, UpgradeStage
from onceflow.decisions.upgrade.table_manifest import ChangelogCopyPosition, ShadowTablePlan
from onceflow.engine.clients.changelog_inspection import (
    DELETE_RETENTION_MS,
    ChangelogInspector,
    compute_trusted_for_ms,
)
from onceflow.engine.clients.offset_backup import OffsetBackup
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.commit_event_queue import EpochEnded, EpochListener
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.records import MetadataRecord
from onceflow.engine.metadata.upgrade_records import find_copy_position
from onceflow.engine.stores.changelog_flush import PartitionRowChanges
from onceflow.engine.stores.changelog_follower import ChangelogFollower
from onceflow.environment import env
from onceflow.errors import DataAtRisk, OnceflowError
from onceflow.ids import Partition, is_same_topic
from onceflow.limits import CUTOVER_S_MAX, REPLICA_POLL_S
from onceflow.observe import metric_definitions
from onceflow.observe.health import format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.state.restore import StoreKeyLayout, to_store_rows
from onceflow.state.window_key_codec import to_changelog_keys

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.topic_creation import TopicCreator
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.stores.task import OpenTasks, Task
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.kafka.records import RecordRun

log = EventLogger(__name__)


EPOCH_RECORDS_MAX: Final = 50_000
EPOCH_BYTES_MAX: Final = 16_000_000
"""The maximum bytes of table data that a blue/green upgrade copies per transaction.

Copying this amount occupies the event loop for about 0.2 s. The read buffer holds twice this
amount.
"""

_RECORD_INTERVAL_S: Final = 10.0
"""How often a blue/green upgrade normally saves its progress in copying a table.

Each save writes a Kafka record that every worker reads, so the interval is long. During a cutover,
progress is saved whenever it changes. For a global table, that is always the case.
"""

_MEASURE_S: Final = 5.0
"""How often a blue/green upgrade fetches the end offsets of the changelogs that it copies."""


@dataclass(slots=True, eq=False)
class _ChangelogPartitionCopy:
    """The progress of copying one changelog partition during a blue/green upgrade.

    The source is a changelog of the active version. The target is a table of the standby
    version. From time to time, the worker saves the copy's position in Kafka. A CLI command
    can request such a save by incrementing `UpgradeRole.number`.

    Attributes:
        is_global: Whether the table is global. Other workers then need to know the copy's
            position.
        position: How far the source has been copied, counting only committed transactions.
            It is None until the start offset is determined.
        recorded: The last position that was saved in Kafka.
        recorded_s: When this worker saved ``recorded``.
        requested: The `UpgradeRole.number` at the last save, and the time of the first save
            with that number.
        clearing_from: The next store key to delete while the target table is being cleared;
            otherwise None.
        is_outdated: Whether the target table must be cleared and copied again.
        runs: The batches that were read from the source, but are not yet committed to the
            target.
        read_to: The next source offset to read. It lies after the records in ``runs``, and
            after any transaction markers that follow them.
        end: A recent end offset of the source, and the Unix time at which that offset was
            fetched.
        trusted_ms: The longest time by which the copy can safely lag behind the source. If
            the copy lags more, Kafka could remove tombstones before they are copied.
    """

    task: Task
    table: str
    plan: ShadowTablePlan
    layout: StoreKeyLayout
    is_global: bool
    position: ChangelogCopyPosition | None = None
    recorded: ChangelogCopyPosition | None = None
    recorded_s: float = float("-inf")
    requested: tuple[int, float] = (-1, float("-inf"))
    clearing_from: bytes | None = None
    is_outdated: bool = False
    runs: deque[RecordRun] = field(default_factory=deque["RecordRun"])
    read_to: int = 0
    end: tuple[int, int] | None = None
    trusted_ms: int = DELETE_RETENTION_MS // 2

    @property
    def source(self) -> Partition:
        return Partition(self.plan.source_changelog, self.task.id.number)

    def compute_position_after(
        self, known: ChangelogCopyPosition, runs: int
    ) -> ChangelogCopyPosition:
        """Return how far the source changelog will be copied once the next commit succeeds.

        Args:
            known: The position that committed transactions have reached so far.
            runs: How many of the buffered batches in ``self.runs`` the commit includes.
        """
        offset = self.runs[runs].offsets[0] if runs < len(self.runs) else self.read_to
        if self.end is not None and offset >= self.end[0]:
            return replace(known, offset=offset, complete_ms=self.end[1])
        return replace(known, offset=offset)

    def should_record_position(self, position: ChangelogCopyPosition, role: UpgradeRole) -> bool:
        """Return whether the progress of this table copy should now be saved in Kafka."""
        recorded, (number, requested_s), now_s = self.recorded, self.requested, env.monotonic()
        if recorded is None or position.complete_ms - recorded.complete_ms > self.trusted_ms // 8:
            return True
        # A CLI command requests the progress by incrementing `role.number`. Saving it once is not
        # enough, because the active version keeps writing while it drains.
        is_requested = role.number != number or now_s - requested_s < CUTOVER_S_MAX
        is_awaited = self.is_global or role.stage is UpgradeStage.READY or is_requested
        is_old = now_s - self.recorded_s > _RECORD_INTERVAL_S
        return position.offset != recorded.offset and (is_awaited or is_old)

    def may_miss_tombstones(self, position: ChangelogCopyPosition, end: int) -> bool:
        """Return whether compaction may have removed tombstones that were not copied yet.

        Kafka keeps a tombstone only for ``delete.retention.ms``. A copy that stays behind for
        too long can miss the tombstone, and would then keep the deleted entry.

        ``position`` is how far the copy has got, and ``end`` is the source's end offset.
        """
        is_old = may_miss_tombstones(position.complete_ms, wall_ms(), self.trusted_ms)
        return is_old and 0 < position.offset < end and not self.layout.has_sets

    def can_resume(self, position: ChangelogCopyPosition, source: ChangelogStatus) -> bool:
        """Return whether copying can resume at ``position`` without missing any deletion.

        While copying was interrupted, compaction or retention may have removed tombstones from the
        source changelog. The copy would then keep keys that were deleted. Copying also cannot
        resume if the source topic was recreated or repaired.
        """
        # Faust gives the changelog of a windowed table a retention time, which removes tombstones
        # too.
        is_cut = (
            0 < position.offset < source.low and self.layout is not StoreKeyLayout.WINDOWED_SETS
        )
        return is_same_topic(position.topic_id, source.topic_id) and not (
            is_cut
            or source.is_superseded(_describe_copy(position))
            or self.may_miss_tombstones(position, source.high)
        )


def _describe_copy(position: ChangelogCopyPosition) -> ChangelogCopy:
    # A generation is the time of a repair, so a copy that was complete later belongs to it.
    known = position.generation
    return ChangelogCopy(position.offset, position.complete_ms if known is None else known)


class _UncommittedCopyProgress(NamedTuple):
    """How far the current transaction advances the copy of one changelog partition."""

    copy: _ChangelogPartitionCopy
    runs: int
    position: ChangelogCopyPosition
    is_recorded: bool = False
    clearing_from: bytes | None = None


@dataclass(slots=True)
class CopiedChangelogRecords:
    """The changelog records that one transaction copies into a table during an upgrade.

    The records come from the active version of a blue/green upgrade. This class implements
    `EpochChangeSource`.
    """

    name: str
    changelog_topic_name: str
    rows: dict[int, PartitionRowChanges] = field(default_factory=dict[int, PartitionRowChanges])

    def seal(self) -> dict[int, PartitionRowChanges]:
        return self.rows


@dataclass(eq=False)
class UpgradeTableCopier(EpochListener):
    """Copies tables from the active version to a standby during a blue/green upgrade.

    Attributes:
        wake: called when there is something to commit.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    inbox: CommitEventInbox
    offset_backup: OffsetBackup
    topic_creator: TopicCreator
    tasks: OpenTasks
    wake: Callable[[], None]

    def __post_init__(self) -> None:
        self._copies: dict[Partition, _ChangelogPartitionCopy] = {}
        self._sealed: list[_UncommittedCopyProgress] = []
        self._job: asyncio.Task[None] | None = None
        self._has_space = asyncio.Event()
        self._source_backups: dict[str, OffsetBackup] = {}

    def sync_with_tasks(self) -> None:
        """Start and stop copying changelog partitions, to match the running tasks.

        Copying starts for tasks that have begun to run, and stops for tasks that no longer run.
        Call this method between two transactions.
        """
        upgrade = self.context.upgrade
        if not (upgrade.policy.is_shadow or self._copies):
            return
        # Until the metadata records were read after a claim, they may lack the last owner's
        # position.
        is_settled = upgrade.is_role_verified and upgrade.latest_role is upgrade.role
        carried = upgrade.plan.carried if upgrade.policy.is_shadow else {}
        sources = {source.name: source for source in self.state_registry.list_state_sources()}
        global_tables = {
            table.name for table in self.state_registry.list_tables() if table.is_global
        }
        copies: dict[Partition, _ChangelogPartitionCopy] = {}
        for name, plan in carried.items():
            for task in self.tasks.values():
                if task.is_running and task.id.partition_count == plan.definition.partitions:
                    source = Partition(plan.source_changelog, task.id.number)
                    known = self._copies.get(source)
                    if known is not None and known.task is task and not known.is_outdated:
                        copies[source] = known
                    elif is_settled:
                        layout = sources[name].layout
                        copies[source] = _ChangelogPartitionCopy(
                            task, name, plan, layout, name in global_tables
                        )
        if copies != self._copies:
            for gone in self._copies.values():
                self._report_lag(gone, 0)
            if self._job is not None:
                self._job.cancel()
            self._copies = copies
            self._job = self.inbox.spawn(self._run_reader(copies)) if copies else None

    def has_reached_offsets(self, ends: Mapping[Partition, int]) -> bool:
        """Return whether the active version's changelogs have been copied up to ``ends``.

        ``ends`` maps changelog partitions to offsets. All of these partitions are checked,
        including the partitions that other workers copy.
        """
        period = self.context.upgrade.plan.period
        for source, end in ends.items():
            copy = self._copies.get(source)
            if copy is not None and self.tasks.get(copy.task.id) is copy.task:
                position = copy.position if copy.clearing_from is None else None
            else:
                position = find_copy_position(self.offset_backup.store.snapshot, source, period)
            if end and (position is None or position.offset < end):
                return False
        return True

    # -- reading --

    async def _run_reader(self, copies: Mapping[Partition, _ChangelogPartitionCopy]) -> None:
        """Read the active version's changelogs into memory buffers until cancelled.

        Transient errors are retried.
        """
        while True:
            try:
                await self._init_copy_start_offsets(
                    [each for each in copies.values() if each.position is None]
                )
                await self._read_changelogs(copies)
            except OnceflowError as error:
                self.context.transient_errors.record_or_raise(error)
                await asyncio.sleep(REPLICA_POLL_S)

    async def _init_copy_start_offsets(self, copies: list[_ChangelogPartitionCopy]) -> None:
        """Decide for each copy whether it resumes at its saved offset or starts over.

        Each copy reads one partition of the active version's changelog. A copy starts over if:

        - it has no saved offset;
        - the changelog topic was recreated or repaired; or
        - Kafka may have removed tombstones that the copy has not read yet.

        Such a copy is set to clear its target table first.
        """
        if not copies:
            return
        period, names = self.context.upgrade.plan.period, {each.source.topic for each in copies}
        inspector, statuses = await self._inspect_sources(copies)
        configs = await self.clients.features.fetch_topic_configs(names)
        recorded = {
            each: find_copy_position(self.offset_backup.store.snapshot, each.source, period)
            for each in copies
        }
        for copy in copies:
            copy.trusted_ms = compute_trusted_for_ms(configs.get(copy.source.topic, {}))
        known = {
            copy.source: _describe_copy(at)
            for copy, at in recorded.items()
            if at is not None and at.topic_id == statuses[copy.source].topic_id
        }
        losses = await inspector.find_losses(statuses, known)
        for copy, at in recorded.items():
            status = statuses[copy.source]
            if at is not None and copy.can_resume(at, status):
                copy.recorded, copy.read_to = replace(at, generation=status.generation), at.offset
            if status.may_have_lost_head and copy.read_to < status.low:
                losses.setdefault(copy.source, ChangelogLoss.HEAD)
        if losses:
            raise build_loss_error(self.context.upgrade.role.other, losses)
        for copy, at in recorded.items():
            if at is not None and copy.recorded is None:
                log.warning(
                    LogEvent.STORE_REBUILT,
                    task=format_task_name(copy.task.id),
                    table=copy.table,
                    reason=f"{copy.source.topic} was recreated or repaired, or may have lost "
                    "tombstones that this copy lacks; see its delete.retention.ms and retention.ms",
                    meaning="the carried table is cleared, and copied again from the beginning",
                )
            status = statuses[copy.source]
            copy.position = copy.recorded or ChangelogCopyPosition(
                period, status.topic_id, 0, wall_ms(), status.generation
            )
            copy.clearing_from = b"" if copy.recorded is None else None

    async def _inspect_sources(
        self, copies: list[_ChangelogPartitionCopy]
    ) -> tuple[ChangelogInspector, dict[Partition, ChangelogStatus]]:
        """Describe the source changelogs, with what the active version has recorded about them."""
        other = self.context.upgrade.role.other
        if other not in self._source_backups:
            self._source_backups[other] = OffsetBackup(other, self.clients, self.topic_creator)
        backup = self._source_backups[other]
        layouts = {each.source.topic: each.layout for each in copies}
        inspector = ChangelogInspector(
            self.clients, layouts, await backup.fetch_topic_ids({*layouts})
        )
        metadata = await backup.read_stable_metadata()
        marks = await self.clients.admin.fetch_watermarks([each.source for each in copies])
        return inspector, await inspector.fetch_statuses(marks, metadata)

    async def _read_changelogs(self, copies: Mapping[Partition, _ChangelogPartitionCopy]) -> None:
        starts, measured_s = {p: copy.read_to for p, copy in copies.items()}, float("-inf")
        async with ChangelogFollower(self.clients, starts) as reader:
            while True:
                if env.monotonic() - measured_s > _MEASURE_S:
                    await self._measure_lag(copies)
                    measured_s = env.monotonic()
                while self._count_buffered_epochs() >= 2:  # noqa: PLR2004 - epochs
                    self._has_space.clear()
                    await self._has_space.wait()
                for run in await reader.poll(REPLICA_POLL_S):
                    copies[run.partition].runs.append(run)
                for source, copy in copies.items():
                    copy.read_to = reader.position(source)
                if self.has_effects():
                    self.wake()

    async def _measure_lag(self, copies: Mapping[Partition, _ChangelogPartitionCopy]) -> None:
        """Update the lag metric of each table copy, and flag the copies that must start over.

        A copy must start over if it has lagged so long that Kafka may have removed uncopied
        tombstones. It is also checked anew if its source was repaired or may have lost records.
        """
        now_ms = wall_ms()
        _, statuses = await self._inspect_sources([*copies.values()])
        ends = {source: status.high for source, status in statuses.items()}
        for source, copy in copies.items():
            if (position := copy.position) is not None:
                self._report_lag(copy, max(0, ends[source] - position.offset))
                status, known = statuses[source], _describe_copy(position)
                checkpoint = status.merge_checkpoints(known)
                copy.is_outdated = (
                    copy.may_miss_tombstones(position, status.high)
                    or status.is_superseded(known)
                    or checkpoint.loss is not None
                    or checkpoint.offset > status.high
                )
                if copy.end is None or position.offset >= copy.end[0]:
                    copy.end = ends[source], now_ms

    def _report_lag(self, copy: _ChangelogPartitionCopy, offsets: int) -> None:
        if self.tasks.get(copy.task.id) is copy.task:
            task = format_task_name(copy.task.id)
            self.context.metrics.update(metric_definitions.COPY_LAG, offsets, task, copy.table)

    def _count_buffered_epochs(self) -> float:
        """Return how many transactions it would take to copy the buffered records."""
        return sum(
            _compute_fraction_of_copy_limit(run)
            for copy in self._copies.values()
            for run in copy.runs
        )

    # -- epochs --

    def has_effects(self) -> bool:
        """Return whether the copier has anything to commit.

        That is either copied changelog records, or a new read position in a changelog of the
        active version.
        """
        role = self.context.upgrade.role
        return any(
            copy.position is not None
            and (
                copy.runs
                or copy.should_record_position(copy.compute_position_after(copy.position, 0), role)
            )
            for copy in self._copies.values()
        )

    def has_backlog(self) -> bool:
        """Return whether the copier needs a commit now, before the commit interval ends.

        Normally that is the case once the buffered records would fill a whole transaction.

        Just before the blue/green cutover, this version is in the stage READY. The copier then
        needs a commit as soon as it has anything to commit: a copied record, or a new read
        position in a changelog.
        """
        if self.context.upgrade.role.stage is UpgradeStage.READY:
            return self.has_effects()
        return self._count_buffered_epochs() >= 1

    def is_clearing(self) -> bool:
        """Return whether a destination table may still have old entries to delete.

        A blue/green upgrade must empty each destination table before copying into it.
        """
        return any(each.recorded is None or each.is_outdated for each in self._copies.values())

    def collect_records_to_commit(
        self,
    ) -> tuple[list[CopiedChangelogRecords], list[MetadataRecord]]:
        """Return the records that the current transaction must write for the table copy.

        Returns:
            A pair of lists. The first list holds the copied changelog records, with one item per
            table. These records stay in the copier's buffer until the transaction commits. The
            second list holds the metadata records that save the copy's progress.
        """
        budget = 1.0
        tables: dict[str, CopiedChangelogRecords] = {}
        self._sealed = []
        for copy in sorted(self._copies.values(), key=lambda each: len(each.runs)):
            if copy.position is None or budget <= 0:
                continue
            if keys := self._find_keys_to_clear(copy):
                rows, budget = (
                    _build_tombstones(copy, keys),
                    budget - len(keys) / EPOCH_RECORDS_MAX,
                )
                self._sealed.append(
                    _UncommittedCopyProgress(copy, 0, copy.position, False, keys[-1] + b"\0")
                )
            else:
                runs: list[RecordRun] = []
                while budget > 0 and len(runs) < len(copy.runs):
                    runs.append(copy.runs[len(runs)])
                    budget -= _compute_fraction_of_copy_limit(runs[-1])
                rows, position = (
                    _build_row_changes_from_records(copy, runs),
                    copy.compute_position_after(copy.position, len(runs)),
                )
                is_recorded = copy.should_record_position(position, self.context.upgrade.role)
                self._sealed.append(
                    _UncommittedCopyProgress(copy, len(runs), position, is_recorded)
                )
            if len(rows):
                table = CopiedChangelogRecords(copy.table, copy.plan.definition.changelog)
                tables.setdefault(copy.table, table).rows[copy.source.number] = rows
        recorded = [each for each in self._sealed if each.is_recorded]
        return [*tables.values()], [
            kinds.COPY_POSITION.encode(each.copy.source, each.position) for each in recorded
        ]

    def _find_keys_to_clear(self, copy: _ChangelogPartitionCopy) -> list[bytes]:
        """Return the next keys to delete from the standby's table, which must start out empty.

        The deletions may take several transactions. Once this method returns an empty list,
        copying can begin.
        """
        store = copy.task.store
        if copy.clearing_from is None or store is None:
            return []
        keys = list(
            islice(store.scan_keys(copy.table, copy.clearing_from or None), EPOCH_RECORDS_MAX)
        )
        if keys and copy.layout.has_sets:
            raise DataAtRisk(
                f"Set table {copy.table} of {self.context.app.conf.id} has members that were not "
                f"copied from {copy.source.topic}. The active version is not affected. Run "
                "'onceflow reset MODULE:APP --execute' for this version, so that it copies the "
                "tables again. See 'onceflow docs blue-green'."
            )
        return keys

    def on_commit(self, ended: EpochEnded) -> None:
        """Advance each table copy past the changelog records that this transaction copied.

        These records are now committed, so they are removed from the copy's buffer.
        """
        del ended
        for copy, runs, position, is_recorded, clearing_from in self._sealed:
            for _ in range(runs):
                copy.runs.popleft()
            copy.position, copy.clearing_from = position, clearing_from
            if is_recorded:
                copy.recorded, copy.recorded_s = position, env.monotonic()
                if (number := self.context.upgrade.role.number) != copy.requested[0]:
                    copy.requested = number, copy.recorded_s
        self._sealed = []
        self._has_space.set()

    def on_abort(self, ended: EpochEnded) -> None:
        """Discard the copy progress of an aborted transaction.

        The changelog records that it copied are still buffered, so a later transaction
        copies them again.
        """
        del ended
        self._sealed = []


def _compute_fraction_of_copy_limit(run: RecordRun) -> float:
    """Return the size of a record batch, as a fraction of what one transaction may copy."""
    return max(len(run) / EPOCH_RECORDS_MAX, run.size_bytes / EPOCH_BYTES_MAX)


def _build_tombstones(
    copy: _ChangelogPartitionCopy, store_keys: list[bytes]
) -> PartitionRowChanges:
    rows, is_windowed = PartitionRowChanges(), copy.layout is StoreKeyLayout.WINDOWED
    rows.store_keys, rows.values = store_keys, [None] * len(store_keys)
    rows.changelog_keys = to_changelog_keys(store_keys) if is_windowed else store_keys
    return rows


def _build_row_changes_from_records(
    copy: _ChangelogPartitionCopy, runs: list[RecordRun]
) -> PartitionRowChanges:
    keys = [key for run in runs for key in run.keys]
    values = [value for run in runs for value in run.values]
    changes = to_store_rows(copy.table, copy.layout, keys, values)
    rows = PartitionRowChanges()
    rows.store_keys, rows.values = list(changes), list(changes.values())
    rows.changelog_keys, rows.changelog_values = [key or b"" for key in keys], values
    return rows
