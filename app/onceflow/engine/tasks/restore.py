"""Opens the store of a task, and brings it up to date with its changelogs.

A restore ends when the consumer's *position* has reached the high watermarks that were fetched at
its start. Waiting for a record at the last offset would not work, because transactions end in
control records that consumers never receive.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.engine.context.worker_context import WorkerContext, wall_ms
from onceflow.engine.stores.changelog_follower import ChangelogFollower, load_run
from onceflow.engine.stores.changelog_guard import ChangelogGuard, StoredChangelog
from onceflow.environment import env
from onceflow.errors import ConfigError, DeserializationError
from onceflow.ids import Partition, TaskId
from onceflow.observe import metric_definitions
from onceflow.observe.health import TaskState, format_task_name
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.decisions.changelog_loss import ChangelogStatus
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.stores.state_source import StateSource
    from onceflow.engine.stores.store_manager import StoreManager
    from onceflow.engine.tasks.suspended_tasks import SuspendedTasks
    from onceflow.kafka.records import RecordRun
    from onceflow.state.task_store import StoreIdentity, TaskStore

log = EventLogger(__name__)

RESTORE_PROGRESS_S: Final = 1.0
"""How often the progress of a restore is reported."""


class RestoringStore:
    """The open store of a task that does not run here, or not yet.

    Attributes:
        sources: The task's tables and aggregates, by their changelog partitions.
        statuses: The changelogs as `StoreRestorer.admit` last found them.
        lags: The number of offsets that the store lacks of each changelog, as last measured.
    """

    def __init__(self, task: TaskId, store: TaskStore, sources: Sequence[StateSource]) -> None:
        self.task = task
        self.store = store
        self.sources = {Partition(each.changelog_topic_name, task.number): each for each in sources}
        self.tables = {p: StoredChangelog(store, each.name) for p, each in self.sources.items()}
        self.statuses: dict[Partition, ChangelogStatus] = {}
        self.lags: dict[Partition, int] = {}

    @property
    def lag(self) -> int:
        return sum(self.lags.values())

    def measure_lags(self, follower: ChangelogFollower, ends: Mapping[Partition, int]) -> None:
        self.lags = follower.compute_lags({each: ends[each] for each in self.sources})

    async def load(self, run: RecordRun) -> None:
        await load_run(self.tables[run.partition], self.sources[run.partition].layout, run)


@dataclass(eq=False)
class StoreRestorer:
    """The steps of a restore, which takeovers and standby replicas share."""

    context: WorkerContext
    clients: KafkaClients
    stores: StoreManager
    changelogs: ChangelogGuard
    suspended: SuspendedTasks

    def open(self, task: TaskId, identity: StoreIdentity) -> RestoringStore:
        sources = self.stores.list_sources(task)
        names = [each.name for each in sources]
        directory = self.stores.get_task_directory(task)
        store = self.stores.open_store(directory.name, identity, names, self.suspended.take(task))
        return RestoringStore(task, store, sources)

    async def admit(self, restoring: Sequence[RestoringStore]) -> None:
        """Check the changelogs, discard the outdated tables, and measure the lags."""
        statuses = await self.changelogs.admit(_merge_tables(restoring))
        for each in restoring:
            _report_rebuilt_tables(each)
        for each in restoring:
            for partition, source in each.sources.items():
                await _prepare_ttl_index(each.store, source)
                status = each.statuses[partition] = statuses[partition]
                position = each.store.changelog_position(source.name) or 0
                each.lags[partition] = status.high - max(position, status.low)

    def follow(
        self, admitted: Sequence[RestoringStore], *, is_background: bool = False
    ) -> ChangelogFollower:
        statuses = {p: status for each in admitted for p, status in each.statuses.items()}
        return ChangelogFollower.for_admitted(
            self.clients, _merge_tables(admitted), statuses, is_background=is_background
        )

    async def restore(self, admitted: Sequence[RestoringStore]) -> None:
        """Load the changelogs up to their ends. Their earlier writers must be fenced."""
        started_s = env.monotonic()
        for each in admitted:
            self.report_progress(each)
        try:
            async with self.follow(admitted) as follower:
                records = await self._read_to_end(follower, admitted)
        except DeserializationError as error:  # a retry would read the same records
            raise ConfigError(str(error)) from error
        tables = _merge_tables(admitted)
        self.changelogs.owned |= tables
        for store, table in tables.values():
            store.mark_caught_up(table, now_ms=wall_ms())
        self._measure(follower, admitted)
        log.info(
            LogEvent.TASK_RESTORED,
            tasks=_list_task_names(admitted),
            records=records,
            changelogs=len(tables),
            elapsed_s=env.monotonic() - started_s,
        )

    async def _read_to_end(
        self, follower: ChangelogFollower, admitted: Sequence[RestoringStore]
    ) -> int:
        targets = {partition: each for each in admitted for partition in each.sources}
        records, reported_s = 0, env.monotonic()
        while not follower.has_reached(follower.first_ends):
            for run in await follower.poll():
                self.context.crash_if_configured(CrashPoint.DURING_RESTORE)
                await targets[run.partition].load(run)
                records += len(run)
                self.stores.restored += len(run)
            if env.monotonic() - reported_s > RESTORE_PROGRESS_S:
                reported_s = env.monotonic()
                self._measure(follower, admitted)
                log.info(
                    LogEvent.TASK_RESTORING,
                    tasks=_list_task_names(admitted),
                    records=records,
                    remaining=sum(each.lag for each in admitted),
                )
        return records

    def _measure(self, follower: ChangelogFollower, admitted: Sequence[RestoringStore]) -> None:
        for each in admitted:
            each.measure_lags(follower, follower.first_ends)
            self.report_progress(each)

    def report_progress(self, restoring: RestoringStore) -> None:
        """Show a restore in the metrics, the health check and the status page."""
        context, task = self.context, format_task_name(restoring.task)
        for partition, lag in restoring.lags.items():
            table = restoring.sources[partition].name
            context.metrics.update(metric_definitions.RESTORE_REMAINING, lag, task, table)
            context.status_board.update_restore_progress(task, table, lag)
        context.health.task(restoring.task, TaskState.RESTORING, restoring.lag)


def _merge_tables(restoring: Sequence[RestoringStore]) -> dict[Partition, StoredChangelog]:
    return {partition: table for each in restoring for partition, table in each.tables.items()}


def _list_task_names(restoring: Sequence[RestoringStore]) -> list[str]:
    return [*map(format_task_name, sorted(each.task for each in restoring))]


def _report_rebuilt_tables(restoring: RestoringStore) -> None:
    for name, reason in restoring.store.rebuild_reasons.items():
        log.warning(
            LogEvent.STORE_REBUILT,
            task=format_task_name(restoring.task),
            table=name,
            reason=f"{reason.reason.value}: {reason.text}",
            meaning="the local state is discarded, and the table is restored from its changelog",
        )
    restoring.store.rebuild_reasons.clear()  # A standby replica is admitted again and again.


async def _prepare_ttl_index(store: TaskStore, table: StateSource) -> None:
    """Open a table's TTL index, or delete one that is left from an earlier configuration."""
    if (layout := table.ttl_index_layout) is None:
        store.delete_ttl_index(table.name)
        return
    for _ in store.open_ttl_index(table.name, layout, now_ms=wall_ms()):
        env.reach("ttl_index_rebuilt")
        await asyncio.sleep(0)
