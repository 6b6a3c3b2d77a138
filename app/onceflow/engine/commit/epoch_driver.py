"""Runs the commit protocol: performs the effects that `decisions.commit.state_machine` returns.

A single task handles one event after another, so effects keep their order. The result of each
effect is posted as the next event.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.epoch_states import UNDECIDED, EpochState
from onceflow.decisions.commit.offset_tracking import EpochKind
from onceflow.decisions.commit.pacing import CommitPacer, TableWriteStats
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.engine.clients.context import WorkerContext
from onceflow.engine.commit.membership import handover_timeouts
from onceflow.engine.event_time.window_closing import get_wall_clock_timers
from onceflow.engine.execution.gate import set_attempt_id
from onceflow.engine.execution.input_partition import HoldReason
from onceflow.engine.failures.poison_pill_search import BACKOFF_FACTOR
from onceflow.environment import env
from onceflow.errors import (
    DataAtRisk,
    Fenced,
    OutcomeUnknown,
    RecordError,
    SerializationError,
    StaleAttempt,
    TransactionAborted,
    invariant,
)
from onceflow.ids import Offset, Partition
from onceflow.kafka.errors import ProducerFull
from onceflow.limits import RETRY_BACKOFF_S_MAX
from onceflow.observe.catalogue import TransactionOutcome
from onceflow.observe.health import HeartbeatSource
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.commit.open_epoch import OpenEpoch
    from onceflow.engine.commit.takeover import TakeoverDriver
    from onceflow.engine.commit.transaction_jobs import TransactionJobs
    from onceflow.engine.commit.unassigned_sends import UnassignedSendCommitter
    from onceflow.engine.commit.upgrade_listener import StandbyEpochListener
    from onceflow.engine.delivery.two_phase import TwoPhaseCommitter
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.tables.state_registry import StateRegistry

log = EventLogger(__name__)

_IDLE_S = 1.0
"""The length of an epoch while there is no input.

Epochs must still end then, because the passing of time can close windows.
"""

_TOWARDS_COMMIT = (ev.GateDrained, ev.EpochSealed, ev.BranchPrepared)
"""The events that move an epoch towards its commit."""

_CANCEL_S = 0.5
"""How long the cancelled callbacks of an aborted epoch may take to end."""


@dataclass(eq=False)
class EpochDriver:
    """Drives the commit epochs of one worker.

    Fields:
        paused: the partitions that are not read because a sink does not accept their rows.
        replace_incarnation: lets the worker continue as a new incarnation.
        ready: set when the gate opens, cleared when a takeover begins.
    """

    context: WorkerContext
    state_registry: StateRegistry
    work: OpenEpoch
    upgrade_listener: StandbyEpochListener
    transactions: TransactionJobs
    two_phase: TwoPhaseCommitter
    unassigned: UnassignedSendCommitter
    failures: FailureHandler
    take_over: Callable[[fx.BeginTakeover], TakeoverDriver]
    replace_incarnation: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self.paused = self.two_phase.paused
        self.inbox = self.transactions.inbox
        self.txn_errors = self.transactions.txn_errors
        self.gate, self.sender, self.intake = self.work.gate, self.work.sender, self.work.intake
        self.machine = CommitStateMachine(
            self.context.incarnation, self.two_phase.participants.names
        )
        self.inbox.start(self.machine)
        self.ready = asyncio.Event()
        self.opened_s = self.closed_s = env.monotonic()
        self._takeover: TakeoverDriver | None = None
        self._wait_task: asyncio.Task[None] | None = None
        """The task that the epoch is waiting for, if any.

        It waits for a delay before record delivery, for in-flight records, or for window and timer
        callbacks.
        """
        self._closed_at_s = 0.0
        self._lost_at_s = -math.inf
        """The time of the last abort for a record whose retries were exhausted."""
        settings = self.context.settings
        longest_s = min(settings.commit_interval_max_ms / 1000, settings.record_bound_s)
        early_s = settings.commit_early_ms / 1000
        self.pacer = CommitPacer(settings.commit_interval_ms / 1000, longest_s, early_s)
        self._loop_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task that handles events."""
        # The worker's end waits for this job, because a later event would begin a takeover.
        self._loop_task = self.inbox.spawn(self._run_event_loop())

    async def _run_event_loop(self) -> None:
        """Handle events until the worker stops. An error here ends the worker."""
        inbox = self.inbox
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
        for effect in self.machine.handle(event):
            if self.context.ended is None:
                await self._perform_effect(effect)

    async def _perform_effect(self, effect: fx.EpochEffect) -> None:
        """Perform an effect. Its result, if any, is posted to the state machine as an event."""
        if isinstance(effect, fx.CommitStep):
            await self._perform_commit_step(effect)
        elif isinstance(effect, fx.AbortStep):
            await self._perform_abort_step(effect)
        else:
            await self._perform_handover_step(effect)

    async def _perform_commit_step(self, effect: fx.CommitStep) -> None:
        """Perform one step of a commit. The cases are listed in the order in which they occur."""
        match effect:
            case fx.CloseGate():
                # Readers finish their in-flight records and get no new ones.
                await self._close_gate()
            case fx.SealEpoch():
                # Changed rows go to the changelogs, results per commit to their topics.
                await self._begin_seal(effect)
            case fx.PrepareBranch():
                # Two-phase sinks prepare the rows of the epoch; skipped if it has none.
                self.inbox.spawn(self.two_phase.prepare(effect))
            case fx.CommitTransaction():
                # Offsets and markers join the transaction; then it is committed.
                self._reject_sends_and_writes()
                self.inbox.spawn(self.transactions.commit_transaction(effect))
            case fx.ApplyToStores():
                # The changes are written to the stores, and the futures of sends resolve.
                self._apply_epoch(effect)
            case fx.FinishBranch():
                # Two-phase sinks commit the rows while the next epoch runs.
                self.inbox.spawn(self.two_phase.commit_branch(effect))
            case fx.BeginTransaction():
                # The next epoch begins, on the other producer.
                await self.transactions.begin(effect)
                await self.upgrade_listener.begin_epoch()
            case fx.OpenGate():
                self._open_gate(effect)

    def _reject_sends_and_writes(self) -> None:
        """Reject further sends and writes until the next epoch opens.

        Also assert that no record is in flight, and that no send or write of this epoch was
        rejected.
        """
        gate, pending = self.gate, self.machine.pending_transaction
        gate.is_committing = True
        if pending is not None and pending.kind is EpochKind.RECORDS:
            invariant(
                gate.rejected is None,
                "INV-EPOCH-8: no offset is committed after an effect of its record was rejected",
                rejected=gate.rejected,
            )
            invariant(
                not any(cursor.in_progress for cursor in gate.cursors),
                "INV-EPOCH-9: no record is in flight while a transaction commits",
            )

    async def _perform_abort_step(self, effect: fx.AbortStep) -> None:
        """Perform one step of an abort, or of resolving an unknown outcome."""
        match effect:
            case fx.DropAttempt():
                await self._drop_attempt(effect)
            case fx.AbortTransaction():
                self.inbox.spawn(self.transactions.abort(effect))
            case fx.AwaitBranches():
                self.inbox.spawn(self.two_phase.await_branches(effect))
            case fx.RollBackBranch():
                self.inbox.spawn(self.two_phase.roll_back(effect))
            case fx.ReplaceProducer():
                self.inbox.spawn(self.transactions.replace_producer())
            case fx.ReadMarkers(partitions):
                self.inbox.spawn(self.transactions.read_markers(partitions))
            case fx.LogFenced(message):
                self.txn_errors.report_fenced(self.machine.commit_epoch, Fenced(message))
            case fx.RewindConsumer(offsets):
                self.intake.start_fetching(
                    self.work.rewind_cursors(offsets, self.paused.partitions)
                )

    async def _perform_handover_step(self, effect: fx.HandoverStep) -> None:
        """Perform a step of a takeover, a revocation or the worker's end."""
        match effect:
            case fx.BeginTakeover():
                self.ready.clear()
                self._takeover = self.take_over(effect)
                self._takeover.task = self.inbox.spawn(self._takeover.run())
            case fx.CancelTakeover():
                if self._takeover is not None:
                    await self._takeover.cancel()
                    self._takeover = None
            case fx.ForgetPartitions(partitions, attempt_id):
                await self.work.drop_partitions(partitions)
                set_attempt_id(self.gate, attempt_id)
            case fx.FinishRevoke():
                self.work.membership.finish_revokes(self.inbox.events)
            case fx.ReplaceIncarnation():
                self.two_phase.in_doubt.clear()
                self.inbox.spawn(self._restart_incarnation())
            case fx.StopWorker():
                self._mark_stopped()
            case fx.FailWorker(message, exit_code):
                error = DataAtRisk(message)
                error.exit_code = exit_code
                self.context.fail(error)

    async def _restart_incarnation(self) -> None:
        self.work.tasks.report_takeover_started(self.work.membership.assigned)
        await self.replace_incarnation()
        self.inbox.post(ev.IncarnationReplaced(self.context.incarnation))

    async def stop(self, timeout_s: float) -> None:
        """Commit and release all partitions. Return when that is done or has timed out."""
        if self.inbox.stopped.is_set() or self._loop_task is None:
            return
        self.inbox.post(ev.StopRequested())
        try:
            with handover_timeouts(self.inbox, timeout_s):
                await asyncio.wait_for(self.inbox.stopped.wait(), timeout_s * 2 + _CANCEL_S)
        except TimeoutError:  # An effect waits for Kafka, so that no event is handled.
            self.inbox.halt()
            self._mark_stopped()

    async def commit_regularly(self) -> None:
        """Request a commit whenever one is due; see `decisions.commit.pacing`."""
        inbox, interval_s = self.inbox, self.context.settings.commit_interval_ms / 1000
        while not inbox.stopped.is_set():
            now_s = env.monotonic()
            is_behind, early_s = self._has_record_backlog(), self.pacer.early_at_s - now_s
            # Longer epochs would let a backlog of records starve the windows that are due.
            may_grow = is_behind and not self.work.has_due_work()
            due_s = self.pacer.next_commit_time(self.closed_s, self.opened_s, is_behind=may_grow)
            wait_s = 0.0 if self._has_only_due_work() else due_s - now_s
            if wait_s > 0 and not is_behind and early_s > 0:
                await asyncio.sleep(min(wait_s, early_s))
                continue
            if wait_s > 0 and not (early_s <= 0 and self._is_ready_for_early_commit()):
                await self._wait_for_reader_progress(wait_s)
                continue
            if self.is_idle() and now_s - self.closed_s < _IDLE_S:
                await self._wait_for_reader_progress(_IDLE_S)
                continue
            self.context.health.record_heartbeat(HeartbeatSource.LOOP)
            if inbox.is_open:
                inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
                await inbox.settled.wait()
            else:
                await self._wait_for_reader_progress(interval_s)

    def _is_ready_for_early_commit(self) -> bool:
        """Return whether the open epoch has work to commit and no records left to process."""
        has_work = self.intake.records or self.sender.has_effects
        return bool(has_work) and not (
            any(at.queue for at in self.intake.inputs.busy)
            or any(
                each.in_progress or each.batch or each.batches or each.collected
                for each in self.gate.cursors
            )
        )

    def _has_only_due_work(self) -> bool:
        """Return whether the next epoch should end at once, to continue closing windows."""
        return (
            self.pacer.commits_early
            and not any(
                each.in_progress or each.batch or each.batches for each in self.gate.cursors
            )
            and self.work.has_due_work()
        )

    def is_idle(self) -> bool:
        """Return whether the next commit can wait, because nothing but the time has changed."""
        return not (
            self.intake.inputs.busy
            or self.intake.records
            or self.sender.has_effects
            or self.context.is_bounded
            or not self.upgrade_listener.is_idle(self.machine.committed_offsets)
            or any(each.parts for each in get_wall_clock_timers(self.context, self.state_registry))
            or self.work.has_due_work()
            or any(task.has_marked_due for task in self.work.tasks.open.values())
        )

    def _has_record_backlog(self) -> bool:
        """Return whether an agent has had unread records ever since the epoch opened."""
        cursors = self.gate.cursors
        return any((each.batch or each.batches) and not each.was_idle for each in cursors)

    async def _wait_for_reader_progress(self, wait_s: float) -> None:
        """Wait until a reader has nothing left to read, at most for ``wait_s``."""
        progress = self.gate.progress
        progress.clear()
        timer = asyncio.get_running_loop().call_later(wait_s, progress.set)
        await progress.wait()
        timer.cancel()

    def on_send_rejected(self, error: BaseException) -> None:
        """End the open attempt, because its transaction rejected a send."""
        commit_epoch, txn_errors = self.machine.commit_epoch, self.txn_errors
        if isinstance(error, (ProducerFull, StaleAttempt)):
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=str(error))
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailure.ABORTABLE))
        elif not isinstance(error, TransactionAborted):
            if isinstance(error, Fenced):
                txn_errors.report_fenced(commit_epoch, error)
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailure.FATAL))
        elif self.machine.state is EpochState.OPEN or self.machine.state in UNDECIDED:
            self.inbox.spawn(txn_errors.diagnose_failure(commit_epoch))

    def back_off_partition(self, partition: Partition) -> None:
        """Pause a partition whose records cause one abort after another."""
        before_s, self._lost_at_s = self._lost_at_s, env.monotonic()
        for_s = BACKOFF_FACTOR * (self._lost_at_s - self.opened_s) - (self.opened_s - before_s)
        if for_s > 0:
            self.paused.pause_for(frozenset({partition}), min(for_s, RETRY_BACKOFF_S_MAX))

    async def abort_and_reprocess(self) -> None:
        """Abort the open attempt, so that new actors reprocess all uncommitted records."""
        while not self.inbox.is_open:
            await self.gate.opened.wait()
        self.inbox.post(ev.RecordFailed(self.machine.attempt_id))
        await self.inbox.settled.wait()

    async def _close_gate(self) -> None:
        await self._cancel_wait_task()
        self._closed_at_s = self.closed_s = env.monotonic()
        read = [at.partition for at in self.intake.inputs.busy]
        self.gate.close(self.machine.committed_offsets, read)
        if self.gate.is_drained():
            self._report_drained()
        else:
            self._wait_task = self.inbox.spawn(self._wait_drained())

    async def _wait_drained(self) -> None:
        timeout_s = self.context.settings.record_bound_s
        self.failures.on_drain_started()
        try:
            await asyncio.wait_for(self.gate.wait_drained(), timeout_s)
        except TimeoutError:
            self.failures.on_drain_timeout(self.machine.commit_epoch)
            return
        self._report_drained()

    def _report_drained(self) -> None:
        offsets: dict[Partition, Offset] = dict(self.machine.committed_offsets)
        for partition, position in self.gate.get_commit_offsets().items():
            offsets[partition] = max(offsets[partition], position)  # pyright: ignore[reportArgumentType]
        offset_backup = self.transactions.offset_backup
        self.upgrade_listener.on_drained(offsets)
        has_effects = (
            self.work.has_effects()
            or offset_backup.is_offset_recommit_due()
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
        self.inbox.post(ev.GateDrained(number, offsets, has_effects, is_backup_due))

    async def _begin_seal(self, effect: fx.SealEpoch) -> None:
        """Start producing the epoch's changelog records and per-commit outputs.

        If user callbacks may run, the work runs in a task so that a revocation can cancel it.
        """
        if self.work.runs_callbacks():
            self._wait_task = self.inbox.spawn(self._seal_epoch(effect))
        else:
            await self._seal_epoch(effect)

    async def _seal_epoch(self, effect: fx.SealEpoch) -> None:
        started_s = env.monotonic()
        self.transactions.phases["process"] = started_s - self.opened_s
        self.context.hit_crash_point(CrashPoint.BEFORE_PRODUCE)
        try:
            if not await self.work.close_due_windows_and_timers():
                abortable = ev.SendFailed(effect.commit_epoch, ev.SendFailure.ABORTABLE)
                self.inbox.post(abortable)
                return
            self.txn_errors.changelogs = await self.work.seal()
        except StaleAttempt:
            if self.gate.rejected is not None:
                self.on_send_rejected(self.gate.rejected)
            return
        except SerializationError as error:
            self.inbox.post(await self.txn_errors.attribute_failure(effect.commit_epoch, error))
            return
        except RecordError as error:
            self.failures.on_seal_failed(error)
            self.inbox.post(ev.SendFailed(effect.commit_epoch, ev.SendFailure.ABORTABLE))
            return
        except TransactionAborted:
            await self.txn_errors.diagnose_failure(effect.commit_epoch)
            return
        except (Fenced, OutcomeUnknown) as error:
            self.inbox.post(self.transactions.report_producer_lost(effect.commit_epoch, error))
            return
        self.sender.detach_transaction()
        self.context.hit_crash_point(CrashPoint.AFTER_PRODUCE)
        self.transactions.phases["seal"] = env.monotonic() - started_s
        self.upgrade_listener.after_seal()
        watermarks = self.work.tasks.watermarks.marker_watermarks()
        self.inbox.post(ev.EpochSealed(effect.commit_epoch, self.two_phase.rows, watermarks))

    def _apply_epoch(self, effect: fx.ApplyToStores) -> None:
        started_s = env.monotonic()
        self.context.hit_crash_point(CrashPoint.BEFORE_APPLY)
        rows, phases = self.work.apply(effect.partitions), self.transactions.phases
        self.context.hit_crash_point(CrashPoint.AFTER_APPLY)
        phases["apply"] = env.monotonic() - started_s
        self.inbox.commits += 1
        if self._closed_at_s:
            now_s = env.monotonic()
            open_s = self._closed_at_s - self.opened_s
            written = TableWriteStats(rows, phases.get("seal", 0.0) + phases["apply"])
            self.pacer.record_commit(now_s, open_s, now_s - self._closed_at_s, written)
        self.work.notify_committed(self.transactions.record_epoch_end(TransactionOutcome.COMMITTED))
        self.inbox.post(ev.EpochApplied(effect.commit_epoch))

    def _open_gate(self, effect: fx.OpenGate) -> None:
        if effect.after_s:
            self._wait_task = self.inbox.spawn(self._open_gate_after_delay(effect))
        else:
            self._open_gate_now(effect)

    async def _open_gate_after_delay(self, effect: fx.OpenGate) -> None:
        await asyncio.sleep(effect.after_s)
        self._open_gate_now(effect)

    def _open_gate_now(self, effect: fx.OpenGate) -> None:
        set_attempt_id(self.gate, effect.attempt_id)
        self.sender.attach_transaction(
            self.txn_errors.sends.wrap_transaction(self.work.clients.transaction)
        )
        self.work.on_gate_opened()
        if self._closed_at_s:
            self.transactions.phases["closed"] = env.monotonic() - self._closed_at_s
            self._closed_at_s = 0.0
        self.opened_s = env.monotonic()
        self.gate.open()
        if self.upgrade_listener.take_rewind_request():
            self.inbox.post(ev.RecordFailed(self.machine.attempt_id))
        elif resumed := self.upgrade_listener.adapt_fetching_to_role(
            self.machine.committed_offsets
        ):
            self.intake.start_fetching(self.work.rewind_cursors(resumed, self.paused.partitions))
        self.intake.deliver_held_partitions(
            HoldReason.SUSPECTS, HoldReason.READERS, HoldReason.OTHER_VERSION
        )
        self.ready.set()
        self.inbox.settled.set()

    async def _cancel_wait_task(self) -> None:
        """Cancel the task that the epoch waits for. Callbacks that keep running have no effect."""
        waiting, self._wait_task = self._wait_task, None
        if waiting is not None and not waiting.done():
            waiting.cancel()
            await asyncio.wait({waiting}, timeout=_CANCEL_S)

    async def _drop_attempt(self, effect: fx.DropAttempt) -> None:
        if effect.sends is fx.AbortedSendAction.UNKNOWN:
            self.sender.fail_in_doubt_sends()
        if not self.intake.isolation.is_lost:  # an isolated epoch has no other work
            self.pacer.record_abort(env.monotonic())
        await self._cancel_wait_task()
        await self.work.drop_attempt(effect.attempt_id, self.transactions.record_abort())

    def refetch_unread_records(self, partitions: Iterable[Partition]) -> None:
        """Refetch the records that arrived while these partitions had no reader.

        Partitions that are not being fetched are skipped: the consumer seeks before it starts
        fetching them.
        """
        committed, left = self.machine.committed_offsets, self.gate.closed_cursor_offsets
        mine = frozenset(partitions) & committed.keys() & self.intake.progress.delivering
        self.intake.drop_queues(mine)
        self.intake.resume_fetching({p: Offset(max(committed[p], left.get(p, 0))) for p in mine})

    def _mark_stopped(self) -> None:
        self.inbox.stopped.set()
        self.two_phase.log_unfinished_branches()
        self.work.membership.finish_revokes(())
