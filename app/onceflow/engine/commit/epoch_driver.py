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
from onceflow.decisions.commit.offset_tracking import EpochKind
from onceflow.decisions.commit.pacing import CommitPace, Written
from onceflow.decisions.commit.state_machine import UNDECIDED, CommitEpochs, EpochState
from onceflow.engine.clients.context import Context
from onceflow.engine.commit.membership import departing
from onceflow.engine.event_time.window_closing import wall_timers
from onceflow.engine.execution.gate import restamp
from onceflow.engine.execution.input_partition import HeldBy
from onceflow.engine.failures.poison_pill_search import REST_FACTOR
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
from onceflow.observe.health import Heartbeat
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.commit.open_epoch import OpenEpoch
    from onceflow.engine.commit.takeover import TakeoverDriver
    from onceflow.engine.commit.transaction_jobs import TransactionJobs
    from onceflow.engine.commit.unassigned_sends import UnassignedSends
    from onceflow.engine.commit.upgrade_listener import StandbyEpochs
    from onceflow.engine.delivery.two_phase import TwoPhase
    from onceflow.engine.failures.failure_handler import Failures
    from onceflow.engine.tables.state_registry import StateRegistry

log = EventLogger(__name__)

_IDLE_S = 1.0
"""How often an epoch ends where nothing comes: time may close windows."""

_TOWARDS_COMMIT = (ev.Drained, ev.Sealed, ev.Prepared)
"""The events that move an epoch towards its commit."""

_CANCEL_S = 0.5
"""How long the cancelled callbacks of an aborted epoch may take to end."""


@dataclass(eq=False)
class EpochDriver:
    """Drives the commit epochs of one worker.

    Fields:
        holding: partitions that are not read because a sink does not accept their rows.
        replace_incarnation: lets the worker continue as a new incarnation.
        ready: set when the gate opens, cleared when a takeover begins.
    """

    context: Context
    state_registry: StateRegistry
    work: OpenEpoch
    upgrade_listener: StandbyEpochs
    transactions: TransactionJobs
    two_phase: TwoPhase
    unassigned: UnassignedSends
    failures: Failures
    take_over: Callable[[fx.BeginTakeover], TakeoverDriver]
    replace_incarnation: Callable[[], Awaitable[None]]

    def __post_init__(self) -> None:
        self.holding = self.two_phase.holding
        self.inbox = self.transactions.inbox
        self.refusals = self.transactions.refusals
        self.gate, self.sender, self.inflow = self.work.gate, self.work.sender, self.work.inflow
        self.machine = CommitEpochs(self.context.incarnation, self.two_phase.participants.names)
        self.inbox.start(self.machine)
        self.ready = asyncio.Event()
        self.opened_s = self.closed_s = env.monotonic()
        self._takeover: TakeoverDriver | None = None
        self._wait: asyncio.Task[None] | None = None
        """Waits to open the gate, for readers to finish, or for callbacks of a seal."""
        self._closed_at_s = 0.0
        self._lost_at_s = -math.inf
        """When the last attempt was lost for a given up record."""
        settings = self.context.settings
        longest_s = min(settings.commit_interval_max_ms / 1000, settings.record_bound_s)
        early_s = settings.commit_early_ms / 1000
        self.pace = CommitPace(settings.commit_interval_ms / 1000, longest_s, early_s)
        self._loop_task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the task that handles events."""
        # The worker's end waits for this job, because a later event would begin a takeover.
        self._loop_task = self.inbox.spawn(self._run())

    async def _run(self) -> None:
        """Handle events until the worker stops. An error here ends the worker."""
        inbox = self.inbox
        try:
            while not inbox.stopped.is_set():
                while inbox.events:
                    await self._take(inbox.events.popleft())
                if self.holding.is_due and not self.machine.is_rewind_due:
                    # Never before a pending rewind: it would read the same records once more.
                    self.inflow.begin(self.holding.release(self.machine.committed_offsets))
                if self.machine.state is EpochState.UNASSIGNED and self.unassigned.is_due:
                    await self.unassigned.commit_waiting()
                    continue
                inbox.awake.clear()
                await inbox.awake.wait()
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - loop root
            self.context.fail(error)

    async def _take(self, event: ev.EpochEvent) -> None:
        if self.gate.rejected is not None and isinstance(event, _TOWARDS_COMMIT):
            self.send_refused(self.gate.rejected)
            return
        for effect in self.machine.handle(event):
            if self.context.ended is None:
                await self._perform(effect)

    async def _perform(self, effect: fx.EpochEffect) -> None:
        """Perform an effect, which posts its result; the protocol answers with the next effect."""
        if isinstance(effect, fx.CommitStep):
            await self._commit_step(effect)
        elif isinstance(effect, fx.AbortStep):
            await self._abort_step(effect)
        else:
            await self._handover_step(effect)

    async def _commit_step(self, effect: fx.CommitStep) -> None:
        """Perform a step of a commit, which takes them from top to bottom."""
        match effect:
            case fx.CloseGate():
                # Readers finish the records in hand and get no new ones.
                await self._close_gate()
            case fx.Seal():
                # Changed rows go to the changelogs, results per commit to their topics.
                await self._begin_seal(effect)
            case fx.Prepare():
                # Two-phase sinks prepare the rows of the epoch; skipped if it has none.
                self.inbox.spawn(self.two_phase.prepare(effect))
            case fx.CommitTransaction():
                # Offsets and markers join the transaction; then it is committed.
                self._stop_effects()
                self.inbox.spawn(self.transactions.finish(effect))
            case fx.Apply():
                # The changes are written to the stores, and the futures of sends resolve.
                self._apply(effect)
            case fx.FinishBranch():
                # Two-phase sinks commit the rows while the next epoch runs.
                self.inbox.spawn(self.two_phase.finish(effect))
            case fx.BeginTransaction():
                # The next epoch begins, on the other producer.
                await self.transactions.begin(effect)
                await self.upgrade_listener.begin_epoch()
            case fx.OpenGate():
                self._open_gate(effect)

    def _stop_effects(self) -> None:
        """Check that the transaction is complete, and admit no effect until the gate opens."""
        gate, pending = self.gate, self.machine.on_the_way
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

    async def _abort_step(self, effect: fx.AbortStep) -> None:
        """Perform a step of an abort, or one that finds out whether a transaction was committed."""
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
                self.inbox.spawn(self.transactions.replace())
            case fx.ReadMarkers(partitions):
                self.inbox.spawn(self.transactions.read_markers(partitions))
            case fx.LogFenced(message):
                self.refusals.fenced(self.machine.commit_epoch, Fenced(message))
            case fx.Rewind(offsets):
                self.inflow.begin(self.work.position(offsets, self.holding.partitions))

    async def _handover_step(self, effect: fx.HandoverStep) -> None:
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
            case fx.ForgetPartitions(partitions, stamp):
                await self.work.leave(partitions)
                restamp(self.gate, stamp)
            case fx.FinishRevoke():
                self.work.membership.finish_revokes(self.inbox.events)
            case fx.ReplaceIncarnation():
                self.two_phase.in_doubt.clear()
                self.inbox.spawn(self._restart())
            case fx.Stop():
                self._stop()
            case fx.Fail(message, exit_code):
                error = DataAtRisk(message)
                error.exit_code = exit_code
                self.context.fail(error)

    async def _restart(self) -> None:
        self.work.tasks.taking_over(self.work.membership.assigned)
        await self.replace_incarnation()
        self.inbox.post(ev.IncarnationReplaced(self.context.incarnation))

    async def stop(self, bound_s: float) -> None:
        """Commit and release all partitions; return when done, or given up after the bound."""
        if self.inbox.stopped.is_set() or self._loop_task is None:
            return
        self.inbox.post(ev.StopRequested())
        try:
            with departing(self.inbox, bound_s):
                await asyncio.wait_for(self.inbox.stopped.wait(), bound_s * 2 + _CANCEL_S)
        except TimeoutError:  # An effect waits for Kafka, so that no event is handled.
            self.inbox.halt()
            self._stop()

    async def commit_regularly(self) -> None:
        """Request a commit whenever one is due; see `decisions.commit.pacing`."""
        inbox, interval_s = self.inbox, self.context.settings.commit_interval_ms / 1000
        while not inbox.stopped.is_set():
            now_s = env.monotonic()
            is_behind, early_s = self._is_behind(), self.pace.early_at_s - now_s
            # Longer epochs would let a backlog of records starve the windows that are due.
            may_grow = is_behind and not self.work.has_due_work()
            due_s = self.pace.due_s(self.closed_s, self.opened_s, is_behind=may_grow)
            wait_s = 0.0 if self._has_only_due_work() else due_s - now_s
            if wait_s > 0 and not is_behind and early_s > 0:
                await asyncio.sleep(min(wait_s, early_s))
                continue
            if wait_s > 0 and not (early_s <= 0 and self._is_all_done()):
                await self._rest(wait_s)
                continue
            if self.is_idle() and now_s - self.closed_s < _IDLE_S:
                await self._rest(_IDLE_S)
                continue
            self.context.health.beat(Heartbeat.LOOP)
            if inbox.is_open:
                inbox.post(ev.CommitDue(ev.CommitReason.INTERVAL))
                await inbox.settled.wait()
            else:
                await self._rest(interval_s)

    def _is_all_done(self) -> bool:
        """Return whether the open epoch has something to commit, and nothing left to do."""
        has_work = self.inflow.records or self.sender.has_effects
        return bool(has_work) and not (
            any(at.queue for at in self.inflow.inputs.busy)
            or any(
                each.in_progress or each.batch or each.batches or each.collected
                for each in self.gate.cursors
            )
        )

    def _has_only_due_work(self) -> bool:
        """Return whether the next epoch should end at once, to continue closing windows."""
        return (
            self.pace.commits_early
            and not any(
                each.in_progress or each.batch or each.batches for each in self.gate.cursors
            )
            and self.work.has_due_work()
        )

    def is_idle(self) -> bool:
        """Return whether an epoch could only show that time has passed, which is soon enough."""
        return not (
            self.inflow.inputs.busy
            or self.inflow.records
            or self.sender.has_effects
            or self.context.is_bounded
            or not self.upgrade_listener.is_idle(self.machine.committed_offsets)
            or any(each.parts for each in wall_timers(self.context, self.state_registry))
            or self.work.has_due_work()
            or any(task.has_marked_due for task in self.work.tasks.open.values())
        )

    def _is_behind(self) -> bool:
        """Return whether an agent has unread records, and had some ever since the gate opened."""
        cursors = self.gate.cursors
        return any((each.batch or each.batches) and not each.has_rested for each in cursors)

    async def _rest(self, wait_s: float) -> None:
        """Wait until a reader has nothing left to read, at most for ``wait_s``."""
        progress = self.gate.progress
        progress.clear()
        timer = asyncio.get_running_loop().call_later(wait_s, progress.set)
        await progress.wait()
        timer.cancel()

    def send_refused(self, error: BaseException) -> None:
        """End the open attempt, because its transaction refused a send."""
        commit_epoch, refusals = self.machine.commit_epoch, self.refusals
        if isinstance(error, (ProducerFull, StaleAttempt)):
            log.warning(LogEvent.EPOCH_ABORTED, commit_epoch=commit_epoch, error=str(error))
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailure.ABORTABLE))
        elif not isinstance(error, TransactionAborted):
            if isinstance(error, Fenced):
                refusals.fenced(commit_epoch, error)
            self.inbox.post(ev.SendFailed(commit_epoch, ev.SendFailure.FATAL))
        elif self.machine.state is EpochState.OPEN or self.machine.state in UNDECIDED:
            self.inbox.spawn(refusals.explain(commit_epoch))

    def let_rest(self, partition: Partition) -> None:
        """Hold a partition back if its records cost one attempt after the other."""
        before_s, self._lost_at_s = self._lost_at_s, env.monotonic()
        for_s = REST_FACTOR * (self._lost_at_s - self.opened_s) - (self.opened_s - before_s)
        if for_s > 0:
            self.holding.rest(frozenset({partition}), min(for_s, RETRY_BACKOFF_S_MAX))

    async def replay(self) -> None:
        """Abort the open attempt: new actors process again everything that is not committed."""
        while not self.inbox.is_open:
            await self.gate.opened.wait()
        self.inbox.post(ev.RecordFailed(self.machine.stamp))
        await self.inbox.settled.wait()

    async def _close_gate(self) -> None:
        await self._call_off()
        self._closed_at_s = self.closed_s = env.monotonic()
        read = [at.partition for at in self.inflow.inputs.busy]
        self.gate.close(self.machine.committed_offsets, read)
        if self.gate.is_drained():
            self._report_drained()
        else:
            self._wait = self.inbox.spawn(self._wait_drained())

    async def _wait_drained(self) -> None:
        bound_s = self.context.settings.record_bound_s
        self.failures.draining()
        try:
            await asyncio.wait_for(self.gate.wait_drained(), bound_s)
        except TimeoutError:
            self.failures.overdue(self.machine.commit_epoch)
            return
        self._report_drained()

    def _report_drained(self) -> None:
        offsets: dict[Partition, Offset] = dict(self.machine.committed_offsets)
        for partition, position in self.gate.committable().items():
            offsets[partition] = max(offsets[partition], position)  # pyright: ignore[reportArgumentType]
        positions = self.transactions.positions
        self.upgrade_listener.drained(offsets)
        has_effects = (
            self.work.has_effects()
            or positions.is_renewal_due()
            or self.upgrade_listener.requires_commit
        )
        if not has_effects:
            # The open transaction may become a claim or a release. A send without a record that
            # joined it would never resolve, nor be repeated.
            self.sender.close()
            self.context.metrics.transaction_empty()
        number, is_look_due = self.machine.commit_epoch, positions.is_look_due()
        if is_look_due:
            self.upgrade_listener.request_report()
        self.inbox.post(ev.Drained(number, offsets, has_effects, is_look_due))

    async def _begin_seal(self, effect: fx.Seal) -> None:
        """Seal. If user callbacks run, do it in a task, so that a revocation can cancel them."""
        if self.work.runs_callbacks():
            self._wait = self.inbox.spawn(self._seal(effect))
        else:
            await self._seal(effect)

    async def _seal(self, effect: fx.Seal) -> None:
        started_s = env.monotonic()
        self.transactions.phases["process"] = started_s - self.opened_s
        self.context.crash(CrashPoint.BEFORE_PRODUCE)
        try:
            if not await self.work.close_due():
                abortable = ev.SendFailed(effect.commit_epoch, ev.SendFailure.ABORTABLE)
                self.inbox.post(abortable)
                return
            self.refusals.changelogs = await self.work.seal()
        except StaleAttempt:
            if self.gate.rejected is not None:
                self.send_refused(self.gate.rejected)
            return
        except SerializationError as error:
            self.inbox.post(await self.refusals.blame(effect.commit_epoch, error))
            return
        except RecordError as error:
            self.failures.seal_failed(error)
            self.inbox.post(ev.SendFailed(effect.commit_epoch, ev.SendFailure.ABORTABLE))
            return
        except TransactionAborted:
            await self.refusals.explain(effect.commit_epoch)
            return
        except (Fenced, OutcomeUnknown) as error:
            self.inbox.post(self.transactions.producer_lost(effect.commit_epoch, error))
            return
        self.sender.close()
        self.context.crash(CrashPoint.AFTER_PRODUCE)
        self.transactions.phases["seal"] = env.monotonic() - started_s
        self.upgrade_listener.after_seal()
        clocks = self.work.tasks.clocks.markers()
        self.inbox.post(ev.Sealed(effect.commit_epoch, self.two_phase.rows, clocks))

    def _apply(self, effect: fx.Apply) -> None:
        started_s = env.monotonic()
        self.context.crash(CrashPoint.BEFORE_APPLY)
        rows, phases = self.work.apply(effect.partitions), self.transactions.phases
        self.context.crash(CrashPoint.AFTER_APPLY)
        phases["apply"] = env.monotonic() - started_s
        self.inbox.commits += 1
        if self._closed_at_s:
            now_s = env.monotonic()
            open_s = self._closed_at_s - self.opened_s
            written = Written(rows, phases.get("seal", 0.0) + phases["apply"])
            self.pace.committed(now_s, open_s, now_s - self._closed_at_s, written)
        self.work.committed(self.transactions.ended(TransactionOutcome.COMMITTED))
        self.inbox.post(ev.Applied(effect.commit_epoch))

    def _open_gate(self, effect: fx.OpenGate) -> None:
        if effect.after_s:
            self._wait = self.inbox.spawn(self._open_later(effect))
        else:
            self._open_now(effect)

    async def _open_later(self, effect: fx.OpenGate) -> None:
        await asyncio.sleep(effect.after_s)
        self._open_now(effect)

    def _open_now(self, effect: fx.OpenGate) -> None:
        restamp(self.gate, effect.stamp)
        self.sender.begin(self.refusals.sends.watched(self.work.clients.transaction))
        self.work.opened()
        if self._closed_at_s:
            self.transactions.phases["closed"] = env.monotonic() - self._closed_at_s
            self._closed_at_s = 0.0
        self.opened_s = env.monotonic()
        self.gate.open()
        if self.upgrade_listener.take_rewind_request():
            self.inbox.post(ev.RecordFailed(self.machine.stamp))
        elif resumed := self.upgrade_listener.sync_fetching(self.machine.committed_offsets):
            self.inflow.begin(self.work.position(resumed, self.holding.partitions))
        self.inflow.release_all(HeldBy.SUSPECTS, HeldBy.READERS, HeldBy.OTHER_VERSION)
        self.ready.set()
        self.inbox.settled.set()

    async def _call_off(self) -> None:
        """Cancel the task that the epoch waits for. Callbacks may run on, without effect."""
        waiting, self._wait = self._wait, None
        if waiting is not None and not waiting.done():
            waiting.cancel()
            await asyncio.wait({waiting}, timeout=_CANCEL_S)

    async def _drop_attempt(self, effect: fx.DropAttempt) -> None:
        if effect.sends is fx.SendsFate.UNKNOWN:
            self.sender.unknown()
        if not self.inflow.isolation.is_lost:  # else the others have no work in it
            self.pace.lost(env.monotonic())
        await self._call_off()
        await self.work.drop_attempt(effect.stamp, self.transactions.aborted())

    def read_unread(self, partitions: Iterable[Partition]) -> None:
        """Read the records again that arrived on these partitions while they had no reader.

        Partitions that are not being fetched are skipped: they are seeked before they start.
        """
        committed, left = self.machine.committed_offsets, self.gate.left
        mine = frozenset(partitions) & committed.keys() & self.inflow.progress.delivering
        self.inflow.drop(mine)
        self.inflow.read_on({p: Offset(max(committed[p], left.get(p, 0))) for p in mine})

    def _stop(self) -> None:
        self.inbox.stopped.set()
        self.two_phase.log_unfinished()
        self.work.membership.finish_revokes(())
