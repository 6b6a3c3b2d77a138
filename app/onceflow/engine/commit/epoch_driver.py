"""Runs the commit protocol by executing the actions that its state machine requests.

The state machine is in `decisions.commit.state_machine`, which calls these actions *effects*.

A single task handles one event after another, so effects keep their order. The result of each
effect is posted as the next event.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.commit_scheduling import CommitPacer, TableWriteStats
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.epoch_sizing import TIMEOUT_S_MIN
from onceflow.decisions.commit.epoch_states import UNDECIDED, EpochState
from onceflow.decisions.commit.offset_tracking import TransactionPurpose
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.engine.commit.capacity_advice import CapacityAdvisor
from onceflow.engine.commit.group_membership import enforce_revocation_timeouts
from onceflow.engine.commit.record_gathering import RecordGatherer
from onceflow.engine.commit.topic_wait import TopicWait
from onceflow.engine.context.worker_context import WorkerContext
from onceflow.engine.event_time.late_records import LateTopicMissing
from onceflow.engine.execution.gate import set_attempt_id
from onceflow.engine.execution.input_partition import DeliveryWaitReason
from onceflow.engine.failures.fault_watching import watch_engine_faults
from onceflow.engine.failures.poison_pill_search import BACKOFF_FACTOR
from onceflow.engine.failures.queue_room import QueueLimitTooLow
from onceflow.engine.punctuation.window_closing import get_wall_clock_timers
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    DataAtRisk,
    Fenced,
    InvariantViolation,
    OutcomeUnknown,
    RecordError,
    SerializationError,
    StaleAttempt,
    TransactionAborted,
    Unreachable,
    invariant,
)
from onceflow.ids import MIN_OFFSET, Offset, Partition
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import PREPARE_S_MAX, RETRY_BACKOFF_S_MAX
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metric_definitions import TransactionOutcome

if TYPE_CHECKING:
    from onceflow.engine.calls.effect_applier import EffectApplier
    from onceflow.engine.clients.worker_exchange import WorkerExchange
    from onceflow.engine.commit.blocking_transaction_calls import KafkaTransactionRunner
    from onceflow.engine.commit.open_epoch_effects import OpenEpoch
    from onceflow.engine.commit.partition_takeover import PartitionTakeoverDriver
    from onceflow.engine.commit.savepoint_hold import SavepointHold
    from onceflow.engine.commit.sends_without_assignment import UnassignedSendCommitter
    from onceflow.engine.delivery.row_dispatch import RowDispatcher
    from onceflow.engine.delivery.two_phase_commit import TwoPhaseCommitter
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry
    from onceflow.engine.upgrade.epoch_listener import ShadowEpochListener

log = EventLogger(__name__)

_IDLE_S = 1.0
"""How many seconds a transaction stays open while there is no input.

The worker must still commit regularly, because windows can close just because time passes.
"""

_TOWARDS_COMMIT = (ev.RecordsDrained, ev.EpochOutputsProduced, ev.SinkTxnPrepared)
"""The state machine events that bring the current transaction closer to its commit.

They are dropped after a send has failed, because the transaction must not commit.
"""

_CANCEL_S = 0.5
"""How many seconds to wait for window and timer callbacks to stop.

The callbacks are cancelled when their transaction is aborted.
"""


@dataclass(eq=False)
class EpochDriver:
    """Runs one worker's commit cycle. Each cycle (epoch) is one Kafka transaction.

    Fields:
        paused: The partitions that are paused because a sink does not accept their rows.
        replace_incarnation: A function that gives the worker a new instance id. This lets the
            worker continue after its old id has been fenced.
        ready: An event that is set when record processing starts, and cleared when new
            partitions are assigned.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    work: OpenEpoch
    upgrade_listener: ShadowEpochListener
    transactions: KafkaTransactionRunner
    two_phase: TwoPhaseCommitter
    unassigned: UnassignedSendCommitter
    failures: FailureHandler
    pending_effects: EffectApplier
    sink_rows: RowDispatcher
    exchange: WorkerExchange
    hold: SavepointHold
    take_over: Callable[[fx.BeginPartitionTakeover], PartitionTakeoverDriver]
    replace_incarnation: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self.paused = self.two_phase.paused
        self.inbox = self.transactions.inbox
        self.txn_errors = self.transactions.txn_errors
        self.gate, self.sender, self.intake = self.work.gate, self.work.sender, self.work.intake
        self.machine = CommitStateMachine(
            self.context.incarnation, self.two_phase.participants.names
        )
        self._topic_wait = TopicWait(self.sender.topic_creator, self.two_phase.callback_rows.pauser)
        self.inbox.start(self.machine)
        self.ready = asyncio.Event()
        self.opened_s = self.closed_s = env.monotonic()
        self._takeover: PartitionTakeoverDriver | None = None
        self._wait_task: asyncio.Task[None] | None = None
        """The asyncio task that the commit cycle is currently waiting for, or None."""
        self._closed_at_s = 0.0
        self._sealed_s: float | None = None
        """Since when the current epoch has been waiting for sinks and brokers, or None."""
        self._lost_at_s = -math.inf
        """When a record last ran out of retries and caused an abort, on the monotonic clock.

        `back_off_partition` uses this time to compute how long to pause a partition.
        """
        self._remote_s = 0.0
        """How long the last commit waited for sinks and brokers."""
        self._worked_until_s = 0.0
        """When the agents and callbacks of the last epoch had finished."""
        self._left_records = False
        """Whether the last commit interrupted an agent that had further records."""
        self.pacer = self._create_pacer()
        self._advisor = CapacityAdvisor(self.work, bool(self.two_phase.participants.names))
        self._gatherer = RecordGatherer(self.intake, self.sender, self._wait_for_reader_progress)
        self._loop_task: asyncio.Task[None] | None = None

    def _create_pacer(self) -> CommitPacer:
        settings = self.context.settings
        longest_s = min(settings.commit_interval_max_ms / 1000, settings.record_timeout_s)
        # This leaves half of the transaction timeout for a slow record or an unusual commit.
        epoch_s_max = settings.record_timeout_s
        if settings.is_explicit("commit_interval_max_ms"):
            epoch_s_max = 0.0
        elif self.two_phase.participants.names:
            epoch_s_max = min(epoch_s_max, PREPARE_S_MAX)
        early_s = settings.commit_early_ms / 1000
        return CommitPacer(settings.commit_interval_ms / 1000, longest_s, early_s, epoch_s_max)

    def start(self) -> None:
        """Start the asyncio task that feeds events to the commit state machine."""
        # The worker's end waits for this job, because a later event would begin a takeover.
        self._loop_task = self.inbox.spawn(self._run_event_loop())

    async def _run_event_loop(self) -> None:
        """Feed events to the commit state machine, and perform its actions, until shutdown.

        An exception here stops the worker.
        """
        inbox = self.inbox
        watch_engine_faults(self.context, self.gate)  # for window and timer callbacks
        try:
            while not inbox.stopped.is_set():
                while inbox.events:
                    await self._handle_event(inbox.events.popleft())
                if self.paused.is_due and not self.machine.is_rewind_due:
                    # Never before a pending rewind: it would read the same records once more.
                    self.intake.start_fetching(self.paused.release(self.machine.committed_offsets))
                if self.machine.state is EpochState.UNASSIGNED and self.unassigned.is_due:
                    await self.unassigned.commit_waiting_sends()
                    continue
                inbox.awake.clear()
                await inbox.awake.wait()
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - loop root
            self.context.fail(error)

    async def _handle_event(self, event: ev.EpochEvent) -> None:
        if self.gate.rejected is not None and isinstance(event, _TOWARDS_COMMIT):
            self.on_send_rejected(self.gate.rejected)
            return
        effects = self.machine.handle(event)
        if effects:  # otherwise the event is outdated
            self._adapt_epoch_size(event)
        for effect in effects:
            if self.context.ended is None:
                await self._perform_effect(effect)

    def _adapt_epoch_size(self, event: ev.EpochEvent) -> None:
        """Measure how long an epoch waits for sinks and brokers, and report how the wait ends."""
        if isinstance(event, ev.EpochOutputsProduced):
            self._sealed_s = env.monotonic()
            return
        limiter, busy = self.intake.size_limiter, self.intake.inputs.busy
        if self._sealed_s is None:
            # A full producer queue ends an epoch before its commit begins.
            is_abort = isinstance(event, (ev.SendFailed, ev.DrainTimedOut))
            if is_abort and self.sender.queue_full_s >= self.opened_s:
                open_s = max(env.monotonic() - self.opened_s, TIMEOUT_S_MIN)
                limiter.on_commit_failed([at.partition for at in busy], open_s)
            return
        took_s = env.monotonic() - self._sealed_s
        match event:
            case ev.TransactionEnded(outcome=ev.CommitOutcome.COMMITTED):
                self._remote_s = took_s
                limiter.on_committed(took_s, self.intake.inputs.values())
            case (
                ev.SinkPrepareFailed(kind=ev.SinkPrepareFailureKind.UNAVAILABLE)
                | ev.EarlierSinkTxnsTimedOut()
            ):
                limiter.on_commit_failed(self.paused.partitions, took_s)
            case (
                ev.SendFailed(kind=ev.SendFailureKind.ABORTABLE | ev.SendFailureKind.FATAL)
                | ev.OffsetsRejected()
                | ev.TransactionEnded()
            ):
                limiter.on_commit_failed([at.partition for at in busy], took_s)
            case _:
                return
        self._sealed_s = None

    async def _perform_effect(self, effect: fx.EpochEffect) -> None:
        """Perform an action (effect) that the commit state machine requested.

        If the action has a result, the result is posted back to the state machine as an event.
        """
        if isinstance(effect, fx.CommitStep):
            await self._perform_commit_step(effect)
        elif isinstance(effect, fx.AbortStep):
            await self._perform_abort_step(effect)
        else:
            await self._perform_handover_step(effect)

    async def _perform_commit_step(self, effect: fx.CommitStep) -> None:
        """Perform one step of a commit, as requested by the commit state machine.

        The code lists the steps in the order in which they occur.
        """
        match effect:
            case fx.PauseAndDrainRecords():
                # Readers finish their in-flight records and get no new ones.
                await self._pause_delivery_for_commit()
            case fx.ProduceEpochOutputs():
                # Changed rows go to the changelogs, results per commit to their topics.
                await self._start_producing_epoch_output(effect)
            case fx.PrepareSinkTxn():
                # Two-phase sinks prepare the rows of the epoch; skipped if it has none.
                self.inbox.spawn(self.two_phase.prepare(effect))
            case fx.CommitTransaction():
                # Offsets and markers join the transaction; then it is committed.
                self.context.diagnostics.raise_if_refused()  # An epoch may have only offsets.
                self._reject_sends_and_writes()
                self.inbox.spawn(self.transactions.commit_transaction(effect))
            case fx.WriteEpochToStores():
                # The changes are written to the stores, and the futures of sends resolve.
                self._apply_epoch_to_stores(effect)
            case fx.CommitSinkTxn():
                # Two-phase sinks commit the rows while the next epoch runs.
                self.inbox.spawn(self.two_phase.commit_branch(effect))
            case fx.BeginTransaction():
                # The next epoch begins, on the other producer.
                await self.transactions.begin(effect)
                await self.upgrade_listener.begin_epoch()
            case fx.ResumeRecordDelivery():
                await self.hold.wait()
                self._resume_delivery(effect)

    def _reject_sends_and_writes(self) -> None:
        """Reject all further sends and table writes until the next transaction opens."""
        gate, pending = self.gate, self.machine.pending_transaction
        gate.is_committing = True
        if pending is not None and pending.kind is TransactionPurpose.RECORDS:
            invariant(
                gate.rejected is None,
                "INV-EPOCH-8: no offset is committed after an effect of its record was rejected",
                rejected=gate.rejected,
            )
            invariant(
                not (gate.is_read_only or any(cursor.in_progress for cursor in gate.cursors)),
                "INV-EPOCH-9: no record is in flight while a transaction commits",
            )

    async def _perform_abort_step(self, effect: fx.AbortStep) -> None:
        """Perform one step of aborting a transaction, or of resolving an unknown commit outcome."""
        match effect:
            case fx.DiscardUncommittedWork():
                await self._drop_attempt(effect)
            case fx.AbortTransaction():
                self.inbox.spawn(self.transactions.abort(effect))
            case fx.AwaitEarlierSinkTxns():
                self.inbox.spawn(self.two_phase.wait_for_earlier_transactions(effect))
            case fx.RollBackSinkTxn():
                self.inbox.spawn(self.two_phase.roll_back(effect))
            case fx.ReplaceProducer():
                self.inbox.spawn(self.transactions.replace_producer())
            case fx.ReadCommitMarkers(partitions):
                self.inbox.spawn(self.transactions.read_commit_markers(partitions))
            case fx.LogWorkerFenced(message):
                self.txn_errors.report_fenced(self.machine.commit_epoch, Fenced(message))
            case fx.RewindConsumer(offsets):
                self.intake.start_fetching(
                    self.work.rewind_cursors(offsets, self.paused.partitions)
                )

    async def _perform_handover_step(self, effect: fx.HandoverStep) -> None:
        """Perform one step of acquiring partitions, revoking them, or shutting down."""
        match effect:
            case fx.BeginPartitionTakeover():
                self.ready.clear()
                self._shorten_epochs_after_takeover()
                self._takeover = self.take_over(effect)
                self._takeover.task = self.inbox.spawn(self._takeover.run())
            case fx.CancelTakeover():
                if self._takeover is not None:
                    await self._takeover.cancel()
                    self._takeover = None
            case fx.DropLostPartitions(partitions, attempt_id):
                await self.work.drop_partitions(partitions)
                set_attempt_id(self.gate, attempt_id)
            case fx.FinishRevoke():
                self.work.membership.unblock_handled_revocations(self.inbox.events)
            case fx.ReplaceIncarnation():
                self.two_phase.in_doubt.clear()
                self.inbox.spawn(self._switch_to_new_instance_id())
            case fx.StopWorker():
                self._mark_stopped()
            case fx.FailWorker(message, exit_code):
                error = DataAtRisk(message)
                error.exit_code = exit_code
                self.context.fail(error)

    def _shorten_epochs_after_takeover(self) -> None:
        """Start with short epochs, as after an abort, if the application wants quick failovers.

        A rebalance leaves a backlog. A long epoch would extend the pause that consumers see.
        """
        if self.context.settings.standby_replicas:
            self.pacer.record_abort(env.monotonic())

    async def _switch_to_new_instance_id(self) -> None:
        self.work.tasks.report_takeover_started(self.work.membership.assigned)
        await self.replace_incarnation()
        self.inbox.post(ev.IncarnationReplaced(self.context.incarnation))

    async def stop(self, timeout_s: float) -> None:
        """Commit the open transaction and release all partitions, for a graceful shutdown.

        Return when the release is complete or has timed out.
        """
        if self.inbox.stopped.is_set() or self._loop_task is None:
            return
        self.inbox.post(ev.StopRequested())
        try:
            with enforce_revocation_timeouts(self.inbox, timeout_s):
                await asyncio.wait_for(self.inbox.stopped.wait(), timeout_s * 2 + _CANCEL_S)
        except TimeoutError:  # An effect waits for Kafka, so that no event is handled.
            self.inbox.halt()
            self._mark_stopped()

    async def commit_regularly(self) -> None:
        """Request a commit whenever the commit schedule calls for it, until the worker stops.

        `decisions.commit.commit_scheduling` defines the schedule.
        """
        inbox, interval_s = self.inbox, self.context.settings.commit_interval_ms / 1000
        while not inbox.stopped.is_set():
            now_s = env.monotonic()
            is_behind, early_s = (
                self._has_record_backlog(),
                self.pacer.earliest_idle_commit_time_s - now_s,
            )
            # Longer epochs would let a backlog of records starve the windows that are due.
            may_grow = is_behind and not self.work.has_due_work()
            due_s = self.pacer.next_commit_time(self.closed_s, self.opened_s, is_behind=may_grow)
            wait_s = 0.0 if self._has_only_windows_or_timers_due() else due_s - now_s
            if wait_s > 0 and not is_behind and early_s > 0:
                await asyncio.sleep(min(wait_s, early_s))
                continue
            if wait_s > 0 and not (early_s <= 0 and self._is_ready_for_early_commit()):
                await self._wait_for_reader_progress(wait_s)
                continue
            if inbox.is_open and (wait_s := self._get_end_of_record_allowance() - now_s) > 0:
                await self._wait_for_reader_progress(wait_s)
                continue
            can_prolong = self.work.tasks.watermarks.idle.can_prolong_empty_epoch
            if (now_s - self.closed_s < _IDLE_S or can_prolong()) and self.is_idle():
                await self._wait_for_reader_progress(_IDLE_S)
                continue
            self.context.health.record_heartbeat(HeartbeatSource.LOOP)
            if inbox.is_open:
                is_gathering = self._gatherer.try_begin()
                inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
                await inbox.settled.wait()
                if is_gathering:
                    await self._gatherer.finish(now_s, self._get_earliest_commit_time())
            else:
                await self._wait_for_reader_progress(interval_s)

    def _get_end_of_record_allowance(self) -> float:
        """Return until when no commit should interrupt the agents, if they are at work."""
        if not self._are_agents_working():
            return self.opened_s
        allowance_s = self.pacer.compute_work_allowance_s(self.opened_s)
        return self.opened_s + (allowance_s / 2 if self.work.has_due_work() else allowance_s)

    def _are_agents_working(self) -> bool:
        return any(each.is_working for each in self.gate.cursors)

    def _get_earliest_commit_time(self) -> float:
        if self._has_only_windows_or_timers_due():
            return self.opened_s
        due_s = self.pacer.next_commit_time(self.closed_s, self.opened_s, is_behind=False)
        return min(due_s, self.pacer.earliest_idle_commit_time_s)

    def _is_ready_for_early_commit(self) -> bool:
        """Return whether the transaction has work to commit, and no records are waiting."""
        has_work = self.intake.records or self.sender.has_effects
        return bool(has_work) and not (
            any(at.queue for at in self.intake.inputs.busy)
            or any(
                each.in_progress or each.batch or each.batches or each.collected
                for each in self.gate.cursors
            )
        )

    def _has_only_windows_or_timers_due(self) -> bool:
        """Return whether windows or timers are still due, and the agents have no records.

        Each transaction closes only a limited number of windows, so some may be left over. If
        this returns True, the worker commits again immediately to close the next windows. The
        result is always False if early commits are disabled.
        """
        return (
            self.pacer.allows_early_commits
            and not self.paused.callbacks
            and not any(
                each.in_progress or each.batch or each.batches for each in self.gate.cursors
            )
            and self.work.has_due_work()
        )

    def is_idle(self) -> bool:
        """Return whether the worker has nothing to commit, so that the next commit can wait."""
        return not (
            self.intake.inputs.busy
            or self.intake.records
            or self.sender.has_effects
            or self.context.is_bounded
            or self.intake.sorted.publish_progress({**self.machine.committed_offsets})
            or not self.upgrade_listener.is_idle(self.machine.committed_offsets)
            or any(each.parts for each in get_wall_clock_timers(self.context, self.state_registry))
            or self.work.has_due_work()
            or any(task.has_marked_due for task in self.work.tasks.open.values())
        )

    def _has_record_backlog(self) -> bool:
        """Return whether any agent is failing to keep up with its input.

        Such an agent has unread records now, and has not run out of records at any time during
        this transaction.
        """
        cursors = self.gate.cursors
        return any((each.batch or each.batches) and not each.was_idle for each in cursors)

    async def _wait_for_reader_progress(self, wait_s: float) -> None:
        """Wait until any agent runs out of records to read, or until ``wait_s`` has passed."""
        progress = self.gate.progress
        progress.clear()
        timer = asyncio.get_running_loop().call_later(wait_s, progress.set)
        await progress.wait()
        timer.cancel()

    def on_send_rejected(self, error: BaseException) -> None:
        """Abort the current transaction, because one of its sends failed with ``error``.

        The type of error decides whether the producer can still be used:

        - `ProducerFull` or `StaleAttempt`: the producer is kept.
        - `TransactionAborted`: the cause is unknown, and is first diagnosed in the background.
        - Any other error: the producer is reported as unusable.
        """
        commit_epoch, txn_errors = self.machine.commit_epoch, self.txn_errors
        if isinstance(error, InvariantViolation):
            self.context.fail(error)
        elif isinstance(error, (LateTopicMissing, QueueLimitTooLow)):
            self.context.transient_errors.record(error)
            self._topic_wait.pause(error)
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailureKind.ABORTABLE))
        elif isinstance(error, (ProducerFull, StaleAttempt)):
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=str(error))
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailureKind.ABORTABLE))
        elif not isinstance(error, TransactionAborted):
            if isinstance(error, Fenced):
                txn_errors.report_fenced(commit_epoch, error)
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailureKind.FATAL))
        elif self.machine.state is EpochState.OPEN or self.machine.state in UNDECIDED:
            self.inbox.spawn(txn_errors.diagnose_failure(commit_epoch))

    def back_off_partition(self, partition: Partition) -> None:
        """Pause a partition whose record has caused an abort, unless such aborts are rare.

        The pause keeps failing records from taking most of the worker's time. Its length is
        ``BACKOFF_FACTOR * wasted - productive``, but at most `RETRY_BACKOFF_S_MAX`:

        - ``wasted`` is the duration of the aborted transaction, from its first record on.
        - ``productive`` is the time from the previous such abort to the start of that transaction.

        If the result is not positive, the partition is not paused.
        """
        if not self.context.mode.backs_off_after_aborts:
            return
        before_s, self._lost_at_s = self._lost_at_s, env.monotonic()
        begun_s = max(self.opened_s, self.gate.first_delivery_s or 0)
        for_s = BACKOFF_FACTOR * (self._lost_at_s - begun_s) - (begun_s - before_s)
        if for_s > 0:
            self.paused.pause_for(frozenset({partition}), min(for_s, RETRY_BACKOFF_S_MAX))

    async def abort_and_reprocess(self) -> None:
        """Abort the current transaction, and reprocess all uncommitted records.

        New agent instances receive the records.
        """
        while not self.inbox.is_open:
            await self.gate.opened.wait()
        self.inbox.post(ev.RewindRequested(self.machine.attempt_id))
        await self.inbox.settled.wait()

    async def _pause_delivery_for_commit(self) -> None:
        await self._cancel_wait_task()
        self._closed_at_s = self.closed_s = env.monotonic()
        self._left_records = self._are_agents_working()
        self.intake.waits.on_commit_begun()
        read = [at.partition for at in self.intake.inputs.busy]
        self.gate.close(self.machine.committed_offsets, read)
        if self.gate.is_drained():
            with self.failures.stores.abandon_if_damaged():
                self._report_in_flight_records_done()
        else:
            self._wait_task = self.inbox.spawn(self._wait_for_in_flight_records())

    async def _wait_for_in_flight_records(self) -> None:
        timeout_s = self.context.settings.record_timeout_s
        self.failures.on_commit_wait_started()
        try:
            await asyncio.wait_for(self.gate.wait_drained(), timeout_s)
        except TimeoutError:
            self.failures.on_commit_wait_timeout(self.machine.commit_epoch)
            return
        with self.failures.stores.abandon_if_damaged():
            self._report_in_flight_records_done()

    def _report_in_flight_records_done(self) -> None:
        self.pending_effects.write_marks()
        offsets: dict[Partition, Offset] = dict(self.machine.committed_offsets)
        for partition, position in self.gate.get_commit_offsets().items():
            if position > offsets[partition]:
                self.intake.check_read_up_to(partition, position)
                offsets[partition] = Offset(position)
        offset_backup = self.transactions.offset_backup
        has_sort_progress = self.intake.sorted.publish_progress(offsets)
        self.work.edges.on_drained(offsets)
        self.upgrade_listener.on_drained(offsets)
        is_recommit_due = offset_backup.is_offset_recommit_due()
        has_effects = (
            self.work.has_effects()
            or has_sort_progress
            or is_recommit_due
            or self.transactions.outbox_sinks.is_checkpoint_due()
            or self.transactions.sink_losses.baselines.is_commit_due()
            or self.upgrade_listener.requires_commit
        )
        if not has_effects:
            # The open transaction may become a claim or a release. A send without a record that
            # joined it would never resolve, nor be repeated.
            self.sender.detach_transaction()
            self.context.metrics.mark_transaction_empty()
        number, is_backup_due = self.machine.commit_epoch, offset_backup.is_idle_check_due()
        if is_backup_due:
            self.upgrade_listener.request_progress_report()
        needs_all = is_recommit_due or not offset_backup.is_enabled
        self.inbox.post(ev.RecordsDrained(number, offsets, has_effects, is_backup_due, needs_all))

    async def _start_producing_epoch_output(self, effect: fx.ProduceEpochOutputs) -> None:
        """Start producing the output that precedes a commit, such as changelog records."""

        async def produce() -> None:
            with self.failures.stores.abandon_if_damaged():
                await self._produce_epoch_output(effect)

        may_wait = self.work.may_run_user_callbacks() or self.sender.unacknowledged
        may_wait = may_wait or self.context.topology.patterns or self.exchange.is_due
        if may_wait or self.sink_rows.provisional or self.context.topology.has_event_time:
            # A separate task lets a partition revocation cancel the callbacks and the wait.
            self._wait_task = self.inbox.spawn(produce())
        else:
            await produce()

    async def _produce_epoch_output(self, effect: fx.ProduceEpochOutputs) -> None:
        started_s = env.monotonic()
        worked_s = self.transactions.phases["process"] = started_s - self.opened_s
        used_s = max(worked_s, self.context.settings.commit_interval_ms / 1000)
        self.gate.spare_work_s = self.pacer.compute_work_allowance_s(self.opened_s) - used_s
        self.context.crash_if_configured(CrashPoint.BEFORE_PRODUCE)
        try:
            if not (
                await self.work.close_due_windows_and_timers()
                and await self._wait_for_at_least_once_sends(effect.commit_epoch)
                and await self.sink_rows.verify_rejections()
                and await self.exchange.check_epoch(effect.commit_epoch)
            ):
                abortable = ev.SendFailed(effect.commit_epoch, ev.SendFailureKind.ABORTABLE)
                self.inbox.post(abortable)
                return
            self._worked_until_s = env.monotonic()
            await self.work.edges.check_epoch()
            self.txn_errors.changelogs = await self.work.seal()
            self.transactions.outbox_sinks.seal()
        except StaleAttempt:
            if self.gate.rejected is not None:
                self.on_send_rejected(self.gate.rejected)
            return
        except SerializationError as error:
            self.inbox.post(
                await self.txn_errors.attribute_failure_to_records(effect.commit_epoch, error)
            )
            return
        except RecordError as error:
            self.failures.on_epoch_results_failed(error)
            self.inbox.post(ev.SendFailed(effect.commit_epoch, ev.SendFailureKind.ABORTABLE))
            return
        except TransactionAborted:
            await self.txn_errors.diagnose_failure(effect.commit_epoch)
            return
        except (Fenced, OutcomeUnknown) as error:
            self.inbox.post(self.transactions.report_producer_lost(effect.commit_epoch, error))
            return
        self.sender.detach_transaction()
        self.context.crash_if_configured(CrashPoint.AFTER_PRODUCE)
        self.transactions.phases["seal"] = env.monotonic() - started_s
        self.upgrade_listener.add_progress_report_if_due()
        watermarks = self.work.tasks.watermarks.get_watermarks_to_commit()
        sorts = self.intake.sorted.find_changed_states(self.machine.committed_offsets)
        self.inbox.post(
            ev.EpochOutputsProduced(effect.commit_epoch, self.two_phase.rows, watermarks, sorts)
        )

    async def _wait_for_at_least_once_sends(self, commit_epoch: int) -> bool:
        """Return whether the brokers have the records that were sent outside the transaction."""
        try:
            await self.sender.unacknowledged.wait(self.context.settings.record_timeout_s)
        except Unreachable as error:
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=str(error))
        except (SerializationError, ConfigError) as error:
            self.context.fail(error)
        else:
            return True
        return False

    def _apply_epoch_to_stores(self, effect: fx.WriteEpochToStores) -> None:
        started_s = env.monotonic()
        self.context.crash_if_configured(CrashPoint.BEFORE_APPLY)
        rows, phases = self.work.apply(effect.partitions), self.transactions.phases
        self.context.crash_if_configured(CrashPoint.AFTER_APPLY)
        phases["apply"] = env.monotonic() - started_s
        self.inbox.commits += 1
        if self._closed_at_s:
            now_s = env.monotonic()
            open_s = self._closed_at_s - self.opened_s
            written = TableWriteStats(rows, phases.get("seal", 0.0) + phases["apply"])
            closed_s = now_s - self._closed_at_s
            self.pacer.record_commit(
                now_s, open_s, closed_s, written, min(self._remote_s, closed_s)
            )
            committing_s = now_s - max(self._worked_until_s, self._closed_at_s)
            self._advisor.on_commit(
                open_s + closed_s, committing_s, left_records=self._left_records
            )
        self.work.notify_committed(self.transactions.record_epoch_end(TransactionOutcome.COMMITTED))
        self.inbox.post(ev.EpochWrittenToStores(effect.commit_epoch))

    def _resume_delivery(self, effect: fx.ResumeRecordDelivery) -> None:
        if effect.after_s:
            self._wait_task = self.inbox.spawn(self._resume_delivery_after_delay(effect))
        else:
            self._resume_delivery_now(effect)

    async def _resume_delivery_after_delay(self, effect: fx.ResumeRecordDelivery) -> None:
        await asyncio.sleep(effect.after_s)
        self._resume_delivery_now(effect)

    def _resume_delivery_now(self, effect: fx.ResumeRecordDelivery) -> None:
        set_attempt_id(self.gate, effect.attempt_id)
        self.sender.attach_transaction(
            self.txn_errors.sends.wrap_transaction(self.work.clients.transaction)
        )
        with self.failures.stores.abandon_if_damaged():
            self.work.on_gate_opened()
        if self._closed_at_s:
            self.transactions.phases["closed"] = env.monotonic() - self._closed_at_s
            self._closed_at_s = 0.0
        self.opened_s = env.monotonic()
        self.gate.open()
        if self.upgrade_listener.take_rewind_request():
            self.inbox.post(ev.RewindRequested(self.machine.attempt_id))
        elif resumed := self.upgrade_listener.adapt_fetching_to_role(
            self.machine.committed_offsets
        ):
            self.intake.start_fetching(self.work.rewind_cursors(resumed, self.paused.partitions))
        self.pending_effects.apply_early()  # before an agent can change what they have read
        self.intake.deliver_waiting_records(
            DeliveryWaitReason.COLUMNS,
            DeliveryWaitReason.CALLS,
            DeliveryWaitReason.ORDER,
            DeliveryWaitReason.SUSPECTS,
            DeliveryWaitReason.READERS,
            DeliveryWaitReason.OTHER_VERSION,
            DeliveryWaitReason.EPOCH_SIZE,
        )
        self.ready.set()
        self.inbox.settled.set()

    async def _cancel_wait_task(self) -> None:
        """Cancel the asyncio task that the commit cycle is currently waiting for."""
        waiting, self._wait_task = self._wait_task, None
        if waiting is not None and not waiting.done():
            waiting.cancel()
            # A user callback may ignore the cancellation. That is harmless, because its sends and
            # table writes have no effect.
            await asyncio.wait({waiting}, timeout=_CANCEL_S)

    async def _drop_attempt(self, effect: fx.DiscardUncommittedWork) -> None:
        self._sealed_s = None
        if effect.sends is fx.AbortedSendAction.UNKNOWN:
            self.sender.fail_in_doubt_sends()
        if not self.intake.isolation.is_lost:  # an isolated epoch has no other work
            self.pacer.record_abort(env.monotonic())
        await self._cancel_wait_task()
        for partition, at in self.intake.inputs.items():
            at.undelivered.on_rewound(self.machine.committed_offsets.get(partition, MIN_OFFSET))
        await self.work.discard_uncommitted_work(
            effect.attempt_id, self.transactions.record_abort()
        )

    def refetch_unread_records(self, partitions: Iterable[Partition]) -> None:
        """Fetch ``partitions`` again, now that they have a subscriber.

        Records that arrived while the partitions had no subscriber were not read by anyone.
        """
        committed, left = self.machine.committed_offsets, self.gate.closed_cursor_offsets
        # Skip partitions that are not being fetched: the consumer seeks before it starts on them.
        mine = frozenset(partitions) & committed.keys() & self.intake.progress.fetched_partitions
        offsets = {p: Offset(max(committed[p], left.get(p, MIN_OFFSET))) for p in mine}
        for partition, offset in offsets.items():
            self.intake.inputs[partition].undelivered.on_rewound(offset)
        self.intake.drop_queues(mine)
        self.intake.resume_fetching(offsets)

    def _mark_stopped(self) -> None:
        self.inbox.stopped.set()
        self.two_phase.log_in_doubt_transactions()
        self.work.membership.unblock_handled_revocations(())
