"""Makes the blocking Kafka calls that begin, commit and abort a worker's transactions.

The calls run on a dedicated transaction thread. Each result is posted as an event to the
commit state machine. `epoch_driver` starts at most one call at a time.

If a call times out, the worker abandons both the call and its producer. The abandoned call
may still return later, and must not affect a later transaction. So each call keeps using
the producer that it started with, and stores its results separately.

A commit must wait until the transaction's last records are delivered, and sends the
consumer offsets in the meantime. The wait grows with the number of partitions that the
transaction writes to, because librdkafka sends one request per partition. At most five
requests are in flight to each broker, and a broker handles the requests of a connection
one at a time. 'onceflow docs speed' has a formula for the number of round trips.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from msgspec import structs

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.offset_metadata_codec import OffsetBackupState, PartitionReleaseState
from onceflow.decisions.commit.offset_tracking import PendingTransaction, TransactionPurpose
from onceflow.engine.clients.kafka_clients import log_pending_offsets
from onceflow.engine.clients.offset_backup import WorkerEndpoint
from onceflow.engine.context.worker_context import wall_ms
from onceflow.engine.execution.commit_event_queue import CommitEventInbox, EpochEnded
from onceflow.engine.metadata import kinds
from onceflow.engine.metadata.upgrade_records import build_manifest_record, put_worker_report
from onceflow.engine.tables.global_table import list_non_global_changelogs
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    Fenced,
    OnceflowError,
    SerializationError,
    TransactionAborted,
)
from onceflow.ids import CommitEpoch, Partition
from onceflow.kafka.blocking_call_thread import CallTimedOut
from onceflow.kafka.client_protocols import TxnProducerProtocol
from onceflow.kafka.committed_offsets import OffsetReadConsistency, OffsetsPending
from onceflow.kafka.producer import ProducerFull, TxnEndOutcome, TxnEndResult
from onceflow.limits import COMMIT_S_MAX, FLUSH_S_MAX, SEND_OFFSETS_S_MAX
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metric_definitions import TransactionOutcome
from onceflow.observe.status_page_data import FinishedEpochSummary

if TYPE_CHECKING:
    from onceflow.engine.clients.kafka_clients import KafkaClients
    from onceflow.engine.clients.offset_backup import OffsetBackup
    from onceflow.engine.commit.group_membership import GroupMembership
    from onceflow.engine.commit.partition_growth import PartitionGrowthGuard
    from onceflow.engine.commit.pattern_watcher import PatternWatcher
    from onceflow.engine.commit.replay_checkpointer import ReplayCheckpointer
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.outbox_sinks import OutboxSinks
    from onceflow.engine.delivery.sink_loss_detection import SinkLossDetector
    from onceflow.engine.failures.txn_error_attribution import TransactionErrorHandler
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

log = EventLogger(__name__)

_COMMIT_S = SEND_OFFSETS_S_MAX + FLUSH_S_MAX + COMMIT_S_MAX


@dataclass(slots=True)
class KafkaCommitCallState:
    """Carries errors from one step of a Kafka commit to the next step.

    A commit first sends the offsets, and then flushes and commits the transaction. Both steps
    run on the transaction thread.

    Fields:
        unsent: If sending the offsets failed, the event that reports the failure. The next
            step returns this event instead of committing. None if the offsets were sent.
        rejection: The error with which the brokers rejected a part of the transaction, such
            as an output record. None if there is no such error.
        is_confirmed: Whether the partition counts of the inputs allow the commit.
    """

    commit_epoch: CommitEpoch
    transaction: TxnProducerProtocol
    unsent: ev.EpochEvent | None = None
    rejection: OnceflowError | None = None
    is_confirmed: bool = True


@dataclass(eq=False)
class KafkaTransactionRunner:
    """Begins, commits and aborts a worker's Kafka transactions."""

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    clients: KafkaClients
    inbox: CommitEventInbox
    membership: GroupMembership
    offset_backup: OffsetBackup
    sink_losses: SinkLossDetector
    checkpointer: ReplayCheckpointer
    outbox_sinks: OutboxSinks
    txn_errors: TransactionErrorHandler
    growth: PartitionGrowthGuard
    patterns: PatternWatcher

    def __post_init__(self) -> None:
        self.phases: dict[str, float] = {}
        self.begun = CommitEpoch(0)
        self.last_partial: CommitEpoch | None = None
        """The last transaction that began to commit without the offsets of some partitions."""
        self._is_reported = False
        self._sink_records: list[tuple[bytes, bytes | None]] = []

    async def begin(self, effect: fx.BeginTransaction) -> None:
        """Begin the next Kafka transaction.

        The worker has two producers, and alternates between them. If the application's role in a
        blue/green upgrade has changed, the new role takes effect now.
        """
        if self.txn_errors.is_fenced:
            self.record_abort()
        self.begun = effect.commit_epoch
        self.offset_backup.store.begin_transaction()
        self.context.upgrade.adopt_latest_role()
        self._is_reported = self.txn_errors.is_fenced = False
        self.clients.alternate_producer()
        await self.clients.begin_transaction()
        self.context.metrics.mark_transaction_empty()

    def record_epoch_end(self, outcome: TransactionOutcome) -> EpochEnded:
        """Report the outcome of the current transaction to the metrics and the status page.

        Only the first call for a transaction reports anything.
        """
        inputs, closed_s = self.membership.intake.inputs, self.phases.pop("closed", 0.0)
        offsets, busy = self.inbox.machine.committed_offsets, [*inputs.busy]
        records, phases = inputs.discard_committed(offsets), dict(self.phases)
        self.phases.clear()
        if not self._is_reported:
            self._is_reported = True
            self.context.metrics.record_epoch_end(outcome, phases, closed_s)
            self.context.status_board.record_epoch(
                FinishedEpochSummary(
                    number=self.begun,
                    outcome=outcome.value,
                    ended_unix_s=wall_ms() / 1000,
                    duration_s=sum(phases.values()),
                    closed_s=closed_s,
                    phases=phases,
                    records=records,
                )
            )
        return EpochEnded(self.begun, offsets, busy)

    def record_abort(self) -> EpochEnded:
        """Report that the transaction was aborted or fenced; see `record_epoch_end`."""
        is_fenced = self.txn_errors.is_fenced
        return self.record_epoch_end(
            TransactionOutcome.FENCED if is_fenced else TransactionOutcome.ABORTED
        )

    async def commit_transaction(self, effect: fx.CommitTransaction) -> None:
        """Send the offsets, flush the producer, and commit the Kafka transaction.

        The outcome is posted as an event to the commit state machine.
        """
        pending = self.inbox.machine.pending_transaction
        self._record_commit_extent(pending)
        before, after = _get_handover_crash_points(pending)
        if before is not None:
            self.context.crash_if_configured(before)
        if (sorted_inputs := self.membership.intake.sorted).sorters:
            offsets = sorted_inputs.add_states_to_markers(effect.offsets)
            effect = structs.replace(effect, offsets=offsets)
        calls = KafkaCommitCallState(effect.commit_epoch, self.clients.transaction)
        try:
            event = await self._commit_on_thread(calls, effect)
        except CallTimedOut as error:
            if error.has_begun:
                event = self._build_outcome_event(
                    calls, TxnEndResult(TxnEndOutcome.UNKNOWN, True, _COMMIT_S, error)
                )
            else:
                event = self.report_producer_lost(effect.commit_epoch, error)
        else:
            if calls.rejection is not None:
                event = await self.txn_errors.attribute_failure_to_records(
                    effect.commit_epoch, calls.rejection
                )
        if after is not None:
            self.context.crash_if_configured(after)
        if isinstance(event, ev.SendFailed):
            self.txn_errors.start_missing_topic_check()
        if isinstance(event, ev.TransactionEnded):
            self._report_to_poller(event.outcome, effect)
        self.membership.on_commit_result(event)
        self.inbox.post(event)

    def _report_to_poller(self, outcome: ev.CommitOutcome, effect: fx.CommitTransaction) -> None:
        poller = self.membership.intake.poller
        if outcome is ev.CommitOutcome.COMMITTED:
            poller.on_committed(effect.offsets)
        elif outcome is ev.CommitOutcome.UNKNOWN:
            poller.forget_commits(effect.offsets)

    def _record_commit_extent(self, pending: PendingTransaction | None) -> None:
        if pending is not None and pending.omitted:
            self.last_partial = pending.commit_epoch
        else:
            self.offset_backup.mark_offsets_renewed()

    async def _commit_on_thread(
        self, calls: KafkaCommitCallState, effect: fx.CommitTransaction
    ) -> ev.EpochEvent:
        """Commit the Kafka transaction on the transaction thread, and return the outcome.

        The thread first runs `send_offsets`, and then `flush_and_commit`. Raise `CallTimedOut` if
        `flush_and_commit` times out.
        """
        thread = self.clients.transaction_thread
        pending = self.inbox.machine.pending_transaction
        has_records = pending is not None and pending.kind is TransactionPurpose.RECORDS
        # This comes first, because the client retries the offsets of a deleted topic for long.
        described = await self.patterns.confirm_topics(
            effect.commit_epoch, effect.offsets, has_records=has_records
        )
        if described is None:
            return ev.SendFailed(effect.commit_epoch, ev.SendFailureKind.ABORTABLE)
        is_claim = pending is not None and pending.kind is TransactionPurpose.CLAIM
        if is_claim and (report := self.context.upgrade.withdraw_report()):
            put_worker_report(self.offset_backup.store, self.context.settings.worker_id, report)
        # These are built on the event loop, because outbox delivery continues during the commit.
        self._sink_records = self.outbox_sinks.build_metadata_records(
            effect.offsets,
            is_claim=is_claim,
            is_release=pending is not None and pending.kind is TransactionPurpose.RELEASE,
        )
        self._sink_records += self.sink_losses.baselines.build_records()
        # The thread gets the second call while the first one runs: on a busy machine it takes
        # milliseconds to return to the event loop in between. The first has its own timeout,
        # because it alone may never return.
        sent = asyncio.ensure_future(
            thread.run(self.send_offsets, calls, effect, timeout_s=SEND_OFFSETS_S_MAX)
        )
        if has_records and self.growth.guards_commits:
            try:  # This takes one round trip, while the offsets take two.
                calls.is_confirmed = await self.growth.confirm_counts(described)
            except asyncio.CancelledError:
                sent.cancel()
                raise
        decided = asyncio.ensure_future(
            thread.run(self.flush_and_commit, calls, timeout_s=_COMMIT_S)
        )
        try:
            with suppress(CallTimedOut):
                await sent
            outcome = await decided
        finally:
            decided.cancel()  # withdraws the call if this job is cancelled
        if (
            self.context.topology.matched_ids
            and isinstance(outcome, ev.TransactionEnded)
            and outcome.outcome is ev.CommitOutcome.COMMITTED
        ):
            self.patterns.progress.on_committed({p: at.offset for p, at in effect.offsets.items()})
        return outcome

    def send_offsets(self, calls: KafkaCommitCallState, effect: fx.CommitTransaction) -> None:
        """Add the input offsets and their metadata to the Kafka transaction.

        This runs on the transaction thread. A failure is stored in ``calls`` for `flush_and_commit`
        to return.
        """
        calls.unsent = ev.SendFailed(effect.commit_epoch, ev.SendFailureKind.FATAL)
        calls.unsent = self._try_send_offsets(calls, effect)

    def _try_send_offsets(
        self, calls: KafkaCommitCallState, effect: fx.CommitTransaction
    ) -> ev.EpochEvent | None:
        started_s = env.monotonic()
        try:
            self.context.crash_if_configured(CrashPoint.BEFORE_SEND_OFFSETS)
            self._produce_metadata(calls.transaction, effect)
        except OnceflowError as error:
            return self._build_failure_event(calls, error)
        try:
            calls.transaction.send_offsets(
                [(p, at.offset, at.metadata) for p, at in effect.offsets.items()],
                self.membership.group_metadata[effect.membership],
            )
            self.context.crash_if_configured(CrashPoint.AFTER_SEND_OFFSETS)
        except TransactionAborted as error:
            self.context.transient_errors.record(error)
            return ev.OffsetsRejected(effect.commit_epoch)
        except OnceflowError as error:
            return self._build_failure_event(calls, error)
        self.phases["offsets"] = env.monotonic() - started_s
        return None

    def _produce_metadata(
        self, transaction: TxnProducerProtocol, effect: fx.CommitTransaction
    ) -> None:
        """Add onceflow's own bookkeeping records to the transaction, if any are due.

        These are offset backups, metadata records and a checkpoint for point-in-time replay.
        """
        backup, tasks = self.offset_backup, self.membership.tasks
        offsets, committed = {**effect.offsets}, self.inbox.machine.committed_offsets
        for partition in tasks.watermarks.iter_outdated_held_times(effect.offsets.keys()):
            if (at := offsets[partition]).backup is None and at.offset != committed.get(partition):
                offsets[partition] = structs.replace(
                    at, backup=OffsetBackupState(at.offset, is_last=False)
                )
        due: list[tuple[str, bytes | None, bytes | None, int]] = [
            (backup.topic, record.value, record.key, 0)
            for record in backup.build_position_records(
                offsets,
                tasks.list_tables_needing_no_backfill,
                tasks.watermarks.measured_delay_ms,
                tasks.watermarks.get_held_time_ms,
                tasks.watermarks.upstream.quiet.record_backup,
            )
        ]
        pending = self.inbox.machine.pending_transaction
        is_claim = pending is not None and pending.kind is TransactionPurpose.CLAIM
        metadata = backup.build_metadata_records(
            tasks.scattered, self._describe_worker() if is_claim else None
        )
        # A reader can see a part of a transaction, so the metadata precedes the offsets.
        due[:0] = [(backup.topic, entry.value, entry.key, 0) for entry in metadata]
        histories = self.sink_losses.build_records(effect.offsets)
        due += [(backup.topic, value, key, 0) for key, value in histories]
        due += [(backup.topic, value, key, 0) for key, value in self._sink_records]
        if is_claim and backup.is_enabled:
            upgrade = self.context.upgrade
            for record in (
                kinds.VERSION_INFO.encode(None, upgrade.version_info),
                build_manifest_record(upgrade.manifest),
            ):
                due.append((backup.topic, record.value, record.key, 0))
        due += self._build_history_records(effect, pending and pending.kind)
        if is_claim:
            due += [
                entry for join in self.state_registry.table_joins for entry in join.backfill_records
            ]
        for record in due:
            try:
                transaction.produce(*record)
            except ProducerFull:
                transaction.flush(FLUSH_S_MAX)
                transaction.produce(*record)

    def _build_history_records(
        self, effect: fx.CommitTransaction, purpose: TransactionPurpose | None
    ) -> list[tuple[str, bytes, bytes | None, int]]:
        """Return the checkpoint and the commit records for point-in-time replay that are due."""
        checkpointer = self.checkpointer
        checkpoint = checkpointer.take_checkpoint_if_due(
            is_last=purpose is TransactionPurpose.RELEASE
        )
        commits = checkpointer.build_commit_records(
            effect.offsets,
            self.inbox.machine.committed_offsets,
            has_records=purpose is TransactionPurpose.RECORDS,
        )
        records: list[tuple[bytes | None, bytes]] = (
            [] if checkpoint is None else [(None, checkpoint)]
        )
        records += commits
        return [(checkpointer.topic, value, key, 0) for key, value in records]

    def _describe_worker(self) -> WorkerEndpoint:
        """Return this worker's name, URLs and changelog topics, for routing queries."""
        context, conf = self.context, self.context.app.conf
        web_url = str(conf.canonical_url) if conf.web_enabled else ""
        name = context.settings.worker_id or context.incarnation
        tables = (*sorted(list_non_global_changelogs(self.state_registry)),)
        return WorkerEndpoint(name, context.incarnation, context.http_url, web_url, tables)

    def flush_and_commit(self, calls: KafkaCommitCallState) -> ev.EpochEvent:
        """Flush and commit on the transaction thread, and return the outcome as an event."""
        if calls.unsent is not None:
            return calls.unsent
        if not calls.is_confirmed:
            return ev.SendFailed(calls.commit_epoch, ev.SendFailureKind.ABORTABLE)
        transaction, crash = calls.transaction, self.context.crash_if_configured
        started_s = env.monotonic()
        try:
            crash(CrashPoint.BEFORE_FLUSH)
            transaction.flush(FLUSH_S_MAX)
            crash(CrashPoint.AFTER_FLUSH)
        except OnceflowError as error:
            return self._build_failure_event(calls, error)
        self.phases["flush"] = env.monotonic() - started_s
        crash(CrashPoint.BEFORE_COMMIT)
        if self.context.ended is not None:
            return ev.SendFailed(calls.commit_epoch, ev.SendFailureKind.FATAL)
        started_s = env.monotonic()
        result = transaction.commit_transaction(COMMIT_S_MAX)
        crash(CrashPoint.AFTER_COMMIT)
        self.phases["commit"] = env.monotonic() - started_s
        if result.outcome is TxnEndOutcome.ABORTABLE and result.error is not None:
            return self._build_failure_event(calls, result.error)
        return self._build_outcome_event(calls, result)

    def _build_outcome_event(
        self, calls: KafkaCommitCallState, result: TxnEndResult
    ) -> ev.TransactionEnded:
        """Convert a commit's result into an event for the commit state machine.

        If the producer was fenced or the outcome is unknown, also log that.
        """
        commit_epoch = calls.commit_epoch
        if result.outcome is TxnEndOutcome.FENCED:
            error = result.error or Fenced("the producer was fenced during a commit")
            self.txn_errors.report_fenced(commit_epoch, error)
        elif result.outcome is TxnEndOutcome.UNKNOWN:
            log.warning(
                LogEvent.OUTCOME_UNKNOWN,
                commit_epoch=commit_epoch,
                elapsed_s=result.elapsed_s,
                error=str(result.error),
                meaning="the response to a commit was lost; the worker replaces the producer and "
                "reads the commit markers to find out whether the commit succeeded",
            )
        return ev.TransactionEnded(
            commit_epoch, _to_commit_outcome(result), result.is_producer_unusable
        )

    def _build_failure_event(
        self, calls: KafkaCommitCallState, error: OnceflowError
    ) -> ev.SendFailed:
        self.context.transient_errors.record(error)
        if isinstance(error, (TransactionAborted, SerializationError, ConfigError)):
            # The delivery reports name the rejected sends.
            calls.rejection = calls.transaction.diagnose_failure()
            return ev.SendFailed(calls.commit_epoch, ev.SendFailureKind.ABORTABLE)
        return self.report_producer_lost(calls.commit_epoch, error)

    def report_producer_lost(
        self, commit_epoch: CommitEpoch, error: OnceflowError
    ) -> ev.SendFailed:
        """Log why the producer can no longer be used, and return a fatal ``SendFailed`` event."""
        if isinstance(error, Fenced):
            self.txn_errors.report_fenced(commit_epoch, error)
        log.warning(
            LogEvent.EPOCH_ABORTED,
            commit_epoch=commit_epoch,
            error=str(error),
            kind=ev.SendFailureKind.FATAL.value,
        )
        return ev.SendFailed(commit_epoch, ev.SendFailureKind.FATAL)

    async def abort(self, effect: fx.AbortTransaction) -> None:
        """Abort the open transaction, and post ``AbortCompleted`` to the commit state machine."""
        result = await abort_transaction(self.clients)
        if result.outcome is TxnEndOutcome.FENCED:
            error = result.error or Fenced("the producer was fenced during an abort")
            self.txn_errors.report_fenced(effect.commit_epoch, error)
        self.record_abort()
        is_unusable = result.is_producer_unusable or result.outcome is not TxnEndOutcome.ABORTED
        self.inbox.post(ev.AbortCompleted(effect.commit_epoch, is_unusable))

    async def replace_producer(self) -> None:
        """Replace an unusable producer, and post ``ProducerReady`` to the commit state machine."""
        await self.clients.replace_unusable_producer()
        self.inbox.post(ev.ProducerReady())

    async def read_commit_markers(self, partitions: frozenset[Partition]) -> None:
        """Read the committed offsets and their metadata (commit markers) from Kafka.

        Post ``CommitMarkersRead`` with the result, or ``CommitMarkerReadBlocked`` if an open
        transaction blocks the read.
        """
        read = partial(self.clients.read_offsets, partitions, OffsetReadConsistency.STABLE)
        try:
            markers = await self.clients.retry_transient_errors(read)
        except OffsetsPending as pending:
            log_pending_offsets(self.context, pending)
            self.inbox.post(ev.CommitMarkerReadBlocked())
        else:
            await self.patterns.abandon_if_markers_are_deleted(partitions)
            self.inbox.post(ev.CommitMarkersRead(markers))


async def abort_transaction(clients: KafkaClients) -> TxnEndResult:
    """Abort the open Kafka transaction.

    If the call does not return in time, the outcome of the transaction is unknown.
    """
    abort, timeout_s = clients.transaction.abort_transaction, COMMIT_S_MAX * 2
    try:
        return await clients.transaction_thread.run(abort, COMMIT_S_MAX, timeout_s=timeout_s)
    except CallTimedOut as error:
        return TxnEndResult(TxnEndOutcome.UNKNOWN, True, timeout_s, error)


def _get_handover_crash_points(
    pending: PendingTransaction | None,
) -> tuple[CrashPoint | None, CrashPoint | None]:
    """Return the points at which a test can crash the worker during a partition handover.

    The result is the pair (before the commit, after the commit). A point that does not apply is
    None.
    """
    if pending is None or pending.omitted:
        return None, None
    if pending.kind is TransactionPurpose.CLAIM:
        return None, CrashPoint.AFTER_CLAIM
    if any(at.released is not PartitionReleaseState.HELD for at in pending.positions.values()):
        return CrashPoint.BEFORE_RELEASE, CrashPoint.AFTER_RELEASE
    return None, None


def _to_commit_outcome(result: TxnEndResult) -> ev.CommitOutcome:
    if result.outcome is TxnEndOutcome.COMMITTED:
        return ev.CommitOutcome.COMMITTED
    if result.outcome in {TxnEndOutcome.ABORTABLE, TxnEndOutcome.ABORTED}:
        return ev.CommitOutcome.NOT_COMMITTED
    return ev.CommitOutcome.UNKNOWN
