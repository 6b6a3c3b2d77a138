"""Takes over newly assigned partitions: fences old owners and restores state.

`decisions.commit.partition_takeover` decides the steps, and this module performs them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, assert_never

from msgspec.structs import replace

from onceflow.decisions.commit import partition_takeover as td
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.offset_metadata_codec import (
    PROBATION_ATTEMPTS,
    CommittedOffset,
    OffsetBackupRecord,
    compute_attempt_count_on_takeover,
    offsets_expired_error,
)
from onceflow.decisions.commit.state_machine_effects import BeginPartitionTakeover
from onceflow.decisions.recreated_topic_detection import (
    RecordedTopicIdentity,
    find_unsafe_topic_change,
)
from onceflow.decisions.upgrade.cutover import SHADOW_STAGES
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.joins.table_join import restart_stale_backfills
from onceflow.engine.metadata import kinds
from onceflow.engine.punctuation.overdue_windows import restore_resume_times
from onceflow.engine.tables.global_table import list_non_global_changelogs
from onceflow.engine.tasks.table_backfill import BackfillRange
from onceflow.engine.topology.dataflow_graph import get_dataflow_graph
from onceflow.errors import DataAtRisk, Unreachable
from onceflow.ids import Offset, Partition
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.commit.pattern_watcher import PatternWatcher
    from onceflow.engine.delivery.callback_pausing import CallbackPauser
    from onceflow.engine.delivery.prepared_txn_resolution import InDoubtTransactionResolver
    from onceflow.engine.failures.exit_records import ExitRecorder
    from onceflow.engine.intake.topic_registry import TopicRegistry
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.tasks.task_manager import TaskManager
    from onceflow.engine.upgrade.key_switch import IdempotencyKeySwitch
    from onceflow.kafka.admin import TopicDescription

log = EventLogger(__name__)


@dataclass(eq=False)
class PartitionTakeoverDriver:
    """Takes over newly assigned partitions: fences their old owners and restores state.

    A rebalance may cancel the takeover at any point.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    topic_registry: TopicRegistry
    clients: KafkaClients
    membership: GroupMembership
    tasks: TaskManager
    offset_backup: OffsetBackup
    exits: ExitRecorder
    branch_resolver: InDoubtTransactionResolver
    callback_pauser: CallbackPauser
    patterns: PatternWatcher
    key_switch: IdempotencyKeySwitch
    checks: Sequence[Callable[[], Awaitable[None]]]
    effect: BeginPartitionTakeover

    def __post_init__(self) -> None:
        self._fenced: list[str] = []
        self._markers: Mapping[Partition, CommittedOffset] = {}
        self.task: asyncio.Task[Any] | None = None
        """The asyncio task in which the takeover runs."""

    def _build_options(self) -> td.TakeoverOptions:
        upgrade = self.context.upgrade
        is_standby = upgrade.latest_role.stage in SHADOW_STAGES
        # A standby rebuilds from the earliest offsets, but deferred records will have output.
        is_latest = self.context.app.conf.consumer_auto_offset_reset == "latest"
        return td.TakeoverOptions(
            own=self.context.incarnation,
            reset_policy=self.context.reset_policy,
            participants=self.branch_resolver.participants.configured,
            materialized=self.state_registry.materialized_topics,
            dead=self.tasks.liveness_files.find_dead_workers(),
            former=self.context.former_incarnations,
            skipped=upgrade.plan.expendable_topics if is_standby else frozenset(),
            from_end=upgrade.plan.deferred if is_standby and is_latest else frozenset(),
            added=frozenset(filter(self.context.topology.is_added, self.effect.partitions)),
        )

    async def run(self) -> None:
        """Take over the partitions, and post ``TakeoverCompleted`` to the commit state machine.

        If Kafka does not respond, the takeover starts again from the beginning. This is safe at any
        step. Other errors stop the worker.
        """
        try:
            while True:
                try:
                    with self.membership.failures.stores.abandon_if_damaged():
                        await self.clients.retry_transient_errors(self._run_takeover_steps)
                except OffsetsPending as pending:
                    log_pending_offsets(self.context, pending)
                else:
                    return
        except asyncio.CancelledError:
            await self.tasks.close(self.effect.partitions)

    async def _run_takeover_steps(self) -> None:
        # A task that is still open could be stale: another worker may have written since.
        await self.tasks.close(self.effect.partitions)
        self.tasks.report_takeover_started(self.effect.partitions)
        await asyncio.sleep(self.effect.after_s)
        for check in self.checks:
            await self.clients.retry_transient_errors(check)
        steps = td.take_over_partitions(self.effect.partitions, self._build_options())
        event = await self._perform_effect(next(steps))
        while event is not None:
            event = await self._perform_effect(steps.send(event))

    async def cancel(self) -> None:
        """Cancel the takeover and close the tasks that it opened."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)
        # The task does not close them if it has ended, or never began.
        await self.tasks.close(self.effect.partitions)

    async def _perform_effect(self, effect: td.TakeoverEffect) -> td.TakeoverEvent | None:
        match effect:
            case td.ReadUnstableCommitMarkers(partitions):
                return td.UnstableCommitMarkersRead(
                    await self._read_offsets(partitions, OffsetReadConsistency.LATEST)
                )
            case td.ReadStableCommitMarkers():
                response = await self._read_stable_commit_markers(effect)
                if isinstance(response, td.OffsetsStillPending):
                    log.error(
                        LogEvent.OFFSETS_PENDING,
                        partitions=sorted(str(p) for p in response.partitions),
                        waited_reads=effect.waited_reads + 1,
                        meaning="an open transaction of a failed worker blocks these offsets; "
                        "this worker waits until that transaction times out, and no data is lost",
                        action="if this lasts longer than the transaction timeout, run 'onceflow "
                        "txn end-forgotten MODULE:APP'",
                    )
                return response
            case td.ReadLogBounds(partitions):
                return await self._read_log_bounds(partitions)
            case td.RestoreStateStores(partitions):
                self.tasks.log_takeover_done(partitions, self._fenced)
                if not (deferred := await self.tasks.restore(partitions)):
                    return td.StateStoresRestored()
                self.membership.inbox.post(ev.TakeoverDeferred(self.effect.assignment, deferred))
            case td.TakeoverReadyToCommit() | td.TakeoverFailed():
                await self._complete_or_fail_takeover(effect)
            case (
                bs.FenceIncarnations()
                | bs.ListPreparedSinkTxns()
                | bs.ReadAllCommitMarkers()
                | bs.CommitOrRollBackSinkTxns()
                | bs.FenceIncarnationsInSinks()
                | bs.ReadLastSinkCommits()
            ):
                return await self._perform_sink_recovery_step(effect)
            case _:
                assert_never(effect)
        return None

    async def _complete_or_fail_takeover(
        self, effect: td.TakeoverReadyToCommit | td.TakeoverFailed
    ) -> None:
        match effect:
            case td.TakeoverReadyToCommit(starts, settled):
                await self.membership.hooks.assignments_applied()
                self.branch_resolver.reports.report_all_worker_txns_ended(settled)
                backups = await self._read_offset_backups(starts)
                error = self._detect_topic_changes(starts) or await self._detect_offset_rewind(
                    starts, backups
                )
                if error is not None:
                    self.context.fail(error)
                    return
                await self.branch_resolver.losses.take_over(starts, self._markers)
                await self.key_switch.take_over(starts)
                await self._backfill_tables(starts, backups)
                await self.callback_pauser.take_over(starts)
                intake, followed = self.membership.intake, self.state_registry.materialized_topics
                await intake.merged.loads.take_over(
                    starts, followed, self.context.topology.partition_counts
                )
                intake.sorted.take_over({each: self._markers[each] for each in starts})
                restart_stale_backfills(
                    self.state_registry.table_joins, self.context.topology.partition_counts, starts
                )
                self.tasks.liveness_files.register(self.context.incarnation)
                self.exits.has_claimed = True
                starts = self._discount_recorded_exits(starts)
                self.context.crash_if_configured(CrashPoint.BEFORE_CLAIM)
                self.membership.failures.policy.on_partitions_taken_over(starts)
                self.tasks.watermarks.upstream.quiet.restore(
                    self.offset_backup.store.scan(kinds.POSITION)
                )
                self.tasks.watermarks.restore_watermarks(starts, backups)
                if get_dataflow_graph(self.context.app).flow.tables_using_others:
                    restore_resume_times(self.tasks.open.values(), starts, self.offset_backup)
                self.offset_backup.first_offsets |= {
                    each: at.offset if at.is_first else None for each, at in starts.items()
                }
                self.branch_resolver.inbox.post(
                    ev.TakeoverCompleted(self.effect.assignment, starts)
                )
            case td.TakeoverFailed(
                heuristic=bs.SinkKafkaMismatchFound(contradiction=bs.SinkKafkaMismatchKind.BEHIND)
            ):
                await self.branch_resolver.losses.stop_if_rows_are_lost()
                raise Unreachable("a sink failed over during the takeover, but has lost no rows")
            case td.TakeoverFailed(message, exit_code, heuristic):
                error = DataAtRisk(message)
                error.exit_code = exit_code
                # A rebalance may cancel this report, but the worker must end in any case.
                try:
                    if heuristic is not None:
                        log.critical(LogEvent.HEURISTIC_OUTCOME, error=message)
                        self.context.metrics.update(metric_definitions.HEURISTIC_OUTCOMES, 1)
                        await self.branch_resolver.reports.report_contradiction(heuristic)
                finally:
                    self.context.fail(error)

    def _discount_recorded_exits(
        self, starts: Mapping[Partition, ev.PartitionStartPosition]
    ) -> dict[Partition, ev.PartitionStartPosition]:
        """Return ``starts`` without the attempts of last owners that have not crashed."""
        exited, corrected = self.exits.find_exited_workers(), dict(starts)
        for partition, start in starts.items():
            if start.attempts and start.last_owner in exited:
                marker = self._markers[partition].marker
                attempts = compute_attempt_count_on_takeover(marker, exited)
                corrected[partition] = replace(start, attempts=attempts)
        return corrected

    def _detect_topic_changes(
        self, starts: Mapping[Partition, ev.PartitionStartPosition]
    ) -> DataAtRisk | None:
        """Return an error if a topic was recreated or gained partitions since the app last ran.

        A stateless app is checked only for topics in which it has committed offsets.
        """
        context, backup, rescale = self.context, self.offset_backup, self.context.rescale
        begun = {partition.topic for partition, start in starts.items() if not start.is_new}
        begun |= context.topology.patterns.keys()  # A move must not look like recreated topics.
        present = {
            name: topic
            for name, topic in backup.topics.items()
            if self.state_registry.list_state_sources() or name in begun
            if name not in context.topology.matched_ids
        }
        rescaled = {} if rescale is None else rescale.completed_topics
        changelogs = list_non_global_changelogs(self.state_registry)
        return find_unsafe_topic_change(
            context.app.conf.id, backup.known_topics, present, changelogs, rescaled
        )

    async def _detect_offset_rewind(
        self,
        starts: Mapping[Partition, ev.PartitionStartPosition],
        backups: Mapping[Partition, OffsetBackupRecord],
    ) -> DataAtRisk | None:
        """Return an error if another tool has moved the committed offsets backwards.

        The application keeps a backup of its committed offsets in a Kafka topic. ``backups``
        holds these offsets. If an offset in ``starts`` is lower than its backup, the tables
        already include the records in between. Resuming would apply those records twice.

        An application without state is not checked.
        """
        for partition, at in sorted(backups.items()):
            start = starts[partition]
            if (
                start.is_new
                and at.is_rewound_to(start.offset)
                and self.state_registry.list_state_sources()
            ):
                now = await self._read_offsets(frozenset({partition}), OffsetReadConsistency.LATEST)
                if now[partition].marker is not None:
                    continue  # Another worker has claimed it since; Kafka will reject our claim.
                name = f"{partition.topic}:{partition.number}"
                return DataAtRisk(
                    f"Another tool has moved the committed offset of {name} back from {at.offset} "
                    f"to {start.offset}. The tables already include the records in between, which "
                    "would be counted twice. No records were processed. To start with empty "
                    "tables at that offset, and at the beginning of the other partitions, run "
                    f"'onceflow reset MODULE:APP --offset {name}={start.offset} --execute'. To "
                    "resume where the application stopped, run 'onceflow reset MODULE:APP --to "
                    "kept --keep-tables --execute'. If its last worker was killed, up to the last "
                    "minute of input before the kill then takes effect more than once."
                )
        return None

    async def _backfill_tables(
        self,
        starts: Mapping[Partition, ev.PartitionStartPosition],
        backups: Mapping[Partition, OffsetBackupRecord],
    ) -> None:
        """Find the records that were consumed before a table followed their topic."""
        materialized = sorted(
            [each for each in starts if each.topic in self.state_registry.materialized_topics]
        )
        read = partial(self.clients.admin.fetch_watermarks, materialized)
        marks = await self.clients.retry_transient_errors(read) if materialized else {}
        passed = {
            each: starts[each] for each in materialized if starts[each].offset != marks[each].low
        }
        missed: dict[Partition, BackfillRange] = {}
        for partition, start in passed.items():
            complete = backups[partition].tables if partition in backups else None
            if tables := self.tasks.find_tables_to_backfill(partition, complete):
                sort = self._markers[partition].sort_state  # Later offsets may be done too.
                offsets = range(marks[partition].low, sort.end if sort else start.offset)
                missed[partition] = BackfillRange(tables, offsets, sort, complete or ())
        await self.tasks.backfill.take_over(missed)

    async def _read_offset_backups(
        self, starts: Mapping[Partition, ev.PartitionStartPosition]
    ) -> dict[Partition, OffsetBackupRecord]:
        """Read the offset backup records that are needed to take over these partitions."""
        has_times = self.context.topology.has_event_time or self.state_registry.has_expiring_windows
        # With `is_new`, the offset lacks onceflow's metadata, so another program may have committed
        # it.
        partitions = frozenset(
            partition
            for partition, start in starts.items()
            if partition.topic in self.state_registry.materialized_topics
            or start.is_new
            or start.attempts >= PROBATION_ATTEMPTS  # for the recorded exits
            or (has_times and not start.is_first)
        )
        # The first takeover always reads the topic, for its topic ids and partition counts.
        while partitions or not self.offset_backup.has_read_topic:
            try:
                return await self.clients.retry_transient_errors(
                    lambda: self.offset_backup.read_last_positions(partitions)
                )
            except (
                OffsetsPending
            ) as pending:  # by another worker that died; it is fenced or times out
                self.context.transient_errors.record(pending)
        return {}

    async def _perform_sink_recovery_step(self, effect: bs.BranchEffect) -> td.TakeoverEvent:
        """Perform one step of resolving the prepared sink transactions of previous owners."""
        response = await self.branch_resolver.perform(effect)
        if isinstance(effect, bs.FenceIncarnations):
            self.tasks.liveness_files.remove_files(effect.incarnations)
            self._fenced.extend(sorted(effect.incarnations))
            self.context.crash_if_configured(CrashPoint.AFTER_FENCE)
        elif isinstance(response, bs.PreparedSinkTxnsListed) and response.branches:
            self.context.crash_if_configured(CrashPoint.AFTER_LIST)
        return response

    async def _read_stable_commit_markers(
        self, effect: td.ReadStableCommitMarkers
    ) -> td.StableCommitMarkersRead | td.OffsetsStillPending:
        await asyncio.sleep(effect.after_s)
        try:
            markers = await self._read_offsets(effect.partitions, OffsetReadConsistency.STABLE)
        except OffsetsPending as pending:
            self.context.transient_errors.record(pending)
            return td.OffsetsStillPending(pending.partitions)
        if any(at.offset is None and at.marker is None for at in markers.values()):
            await self._check_offsets_not_expired()
        self._markers = markers
        return td.StableCommitMarkersRead(markers)

    async def _check_offsets_not_expired(self) -> None:
        """Raise an error if the app has run before, but Kafka has expired its committed offsets.

        An app with expired offsets and no offset backup looks like a new app. The changelogs
        distinguish the two: if any changelog has records, the app has run before.
        """
        context, clients = self.context, self.clients
        topics = {
            name: self.offset_backup.topics[name]
            for name in list_non_global_changelogs(self.state_registry)
        }
        # Read the changelogs before the offsets. A worker that is starting now commits an offset
        # before it writes to a changelog, so visible records imply a visible offset.
        ends = await clients.admin.fetch_end_offsets(_list_partitions(topics))
        written = sorted({partition.topic for partition, end in ends.items() if end})
        if not written:
            return
        read = _list_partitions(
            await clients.admin.describe_topics(context.topology.partition_counts)
        )
        try:
            found = await clients.read_offsets(read, OffsetReadConsistency.STABLE)
        except OffsetsPending:
            return  # A worker has an open transaction.
        if not any(at.offset is not None or at.marker for at in found.values()):
            raise offsets_expired_error(context.app.conf.id, written)

    async def _read_log_bounds(self, partitions: frozenset[Partition]) -> td.LogBoundsRead:
        marks = await self.clients.admin.fetch_watermarks(partitions)
        bounds = {p: td.LogBounds(Offset(m.low), Offset(m.high)) for p, m in marks.items()}
        ends = {p: m.high for p, m in marks.items()}
        return td.LogBoundsRead(bounds, await self.patterns.find_recreated(ends))

    async def _read_offsets(
        self, partitions: frozenset[Partition], stability: OffsetReadConsistency
    ) -> dict[Partition, Any]:
        clients = self.clients
        return await clients.retry_transient_errors(
            lambda: clients.read_offsets(partitions, stability)
        )


def _list_partitions(
    topics: Mapping[str, TopicDescription | RecordedTopicIdentity],
) -> frozenset[Partition]:
    return frozenset(
        Partition(name, number)
        for name, topic in topics.items()
        for number in range(topic.partition_count)
    )
