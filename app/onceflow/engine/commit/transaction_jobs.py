"""The blocking calls of Kafka transactions.

Each job runs on the transaction thread and posts its result as an event. `epoch_driver` starts at
most one at a time. No job gives up: a call that times out spends its producer, and is abandoned
with it. So a call is bound to its producer, and shares no result with later transactions.

Offsets travel beside the last records. librdkafka sends a request per partition, at most five per
round trip to each broker, and a broker handles those of a connection one at a time. So transactions
with many partitions take longer; app/docs/speed.md has the formula.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.marker import Handover
from onceflow.decisions.commit.offset_tracking import EpochKind, PendingTransaction
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.clients.kafka_clients import log_pending
from onceflow.engine.clients.offset_backup import WorkerPlace, record_of
from onceflow.engine.clients.upgrade_metadata import manifest_note
from onceflow.engine.clients.upgrade_role import begun_note
from onceflow.engine.execution.epoch_inbox import EpochEnded, Inbox
from onceflow.engine.tables.global_table import changelogs_of
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    Fenced,
    OnceflowError,
    SerializationError,
    TransactionAborted,
)
from onceflow.ids import CommitEpoch, Partition
from onceflow.kafka.offsets import Pending, Stability
from onceflow.kafka.producer import EndOutcome, EndResult, ProducerFull, TransactionalProducer
from onceflow.kafka.threads import CallTimedOut
from onceflow.limits import COMMIT_S_MAX, FLUSH_S_MAX, SEND_OFFSETS_S_MAX
from onceflow.observe.catalogue import TransactionOutcome
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.status_snapshot import EndedEpoch

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.kafka_clients import Clients
    from onceflow.engine.clients.offset_backup import Positions
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.commit.replay_checkpointer import Moments
    from onceflow.engine.failures.txn_error_attribution import Refusals
    from onceflow.engine.tables.state_registry import StateRegistry

log = EventLogger(__name__)

_COMMIT_S = SEND_OFFSETS_S_MAX + FLUSH_S_MAX + COMMIT_S_MAX


@dataclass(slots=True)
class CommitCalls:
    """The state that the calls of one commit share on the transaction thread.

    Fields:
        unsent: the event to report unless the offsets are in the transaction.
        refused: why brokers refused a part of the transaction.
    """

    commit_epoch: CommitEpoch
    transaction: TransactionalProducer
    unsent: ev.EpochEvent | None = None
    refused: OnceflowError | None = None


@dataclass(eq=False)
class TransactionJobs:
    """Begins, commits and aborts the transactions of epochs."""

    context: Context
    state_registry: StateRegistry
    clients: Clients
    inbox: Inbox
    membership: Membership
    positions: Positions
    moments: Moments
    refusals: Refusals

    def __post_init__(self) -> None:
        self.phases: dict[str, float] = {}
        self.begun = CommitEpoch(0)
        self._is_shown = False

    async def begin(self, effect: fx.BeginTransaction) -> None:
        """Begin a transaction on the producer whose turn it is."""
        if self.refusals.is_fenced:
            self.aborted()
        self.begun = effect.commit_epoch
        self.positions.report = None
        self.context.succession.adopt()
        self._is_shown = self.refusals.is_fenced = False
        self.clients.take_turns()
        await self.clients.begin_transaction()
        self.context.metrics.transaction_empty()

    def ended(self, outcome: TransactionOutcome) -> EpochEnded:
        """Return how the epoch ended, and show it, once."""
        inputs, closed_s = self.membership.inflow.inputs, self.phases.pop("closed", 0.0)
        offsets, busy = self.inbox.machine.committed_offsets, [*inputs.busy]
        records, phases = inputs.committed(offsets), dict(self.phases)
        self.phases.clear()
        if not self._is_shown:
            self._is_shown = True
            self.context.metrics.commit_finished(outcome, phases, closed_s)
            self.context.board.ended(
                EndedEpoch(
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

    def aborted(self) -> EpochEnded:
        """Return how an epoch ended that was aborted or fenced, and show it, once."""
        is_fenced = self.refusals.is_fenced
        return self.ended(TransactionOutcome.FENCED if is_fenced else TransactionOutcome.ABORTED)

    async def finish(self, effect: fx.CommitTransaction) -> None:
        """Send the offsets, flush and commit; post the outcome."""
        before, after = _handover_points(self.inbox.machine.on_the_way)
        if before is not None:
            self.context.crash(before)
        calls = CommitCalls(effect.commit_epoch, self.clients.transaction)
        try:
            answer = await self._commit_on_thread(calls, effect)
        except CallTimedOut as error:
            if error.has_begun:
                answer = self._ended(calls, EndResult(EndOutcome.UNKNOWN, True, _COMMIT_S, error))
            else:
                answer = self.producer_lost(effect.commit_epoch, error)
        else:
            if calls.refused is not None:
                answer = await self.refusals.blame(effect.commit_epoch, calls.refused)
        if after is not None:
            self.context.crash(after)
        self.inbox.post(answer)

    async def _commit_on_thread(
        self, calls: CommitCalls, effect: fx.CommitTransaction
    ) -> ev.EpochEvent:
        """Return the result of `decide`; a `CallTimedOut` is also about that call."""
        thread = self.clients.transaction_thread
        # The thread gets both calls at once: on a busy machine it takes milliseconds to ask the
        # event loop in between. The first has its own bound, because it alone may never return.
        sent = asyncio.ensure_future(
            thread.run(self.send_offsets, calls, effect, timeout_s=SEND_OFFSETS_S_MAX)
        )
        decided = asyncio.ensure_future(thread.run(self.decide, calls, timeout_s=_COMMIT_S))
        try:
            with suppress(CallTimedOut):
                await sent
            return await decided
        finally:
            decided.cancel()  # withdraws the call if this job is cancelled

    def send_offsets(self, calls: CommitCalls, effect: fx.CommitTransaction) -> None:
        """Send offsets and markers, on the transaction thread; `decide` returns a failure."""
        calls.unsent = ev.SendFailed(effect.commit_epoch, ev.SendFailure.FATAL)
        calls.unsent = self._send_offsets(calls, effect)

    def _send_offsets(
        self, calls: CommitCalls, effect: fx.CommitTransaction
    ) -> ev.EpochEvent | None:
        started_s = env.monotonic()
        try:
            self.context.crash(CrashPoint.BEFORE_SEND_OFFSETS)
            self._keep(calls.transaction, effect)
        except OnceflowError as error:
            return self._send_failed(calls, error)
        try:
            calls.transaction.send_offsets(
                [(p, at.offset, at.metadata) for p, at in effect.offsets.items()],
                self.membership.group_metadata[effect.membership],
            )
            self.context.crash(CrashPoint.AFTER_SEND_OFFSETS)
        except TransactionAborted as error:
            self.context.trouble.note(error)
            return ev.OffsetsRefused(effect.commit_epoch)
        except OnceflowError as error:
            return self._send_failed(calls, error)
        self.phases["offsets"] = env.monotonic() - started_s
        return None

    def _keep(self, transaction: TransactionalProducer, effect: fx.CommitTransaction) -> None:
        """Produce the positions and notes that belong to this commit; there are rarely any."""
        positions, tasks = self.positions, self.membership.tasks
        due: list[tuple[str, bytes | None, bytes | None, int]] = [
            (positions.topic, record.value, record.key, 0)
            for record in positions.records(
                effect.offsets, tasks.complete_followers, tasks.clocks.delay_ms
            )
        ]
        pending = self.inbox.machine.on_the_way
        is_claim = pending is not None and pending.kind is EpochKind.CLAIM
        notes = positions.notes(tasks.scattered, self._place() if is_claim else None)
        due += [(positions.topic, note.value, note.key, 0) for note in notes]
        if is_claim and positions.is_kept:
            succession = self.context.succession
            for note in (begun_note(succession.begun), manifest_note(succession.manifest)):
                record = record_of(*note)
                due.append((positions.topic, record.value, record.key, 0))
        is_release = pending is not None and pending.kind is EpochKind.RELEASE
        if (moment := self.moments.take(is_last=is_release)) is not None:
            due.append((self.moments.topic, moment, None, 0))
        if is_claim:
            due += [note for join in self.state_registry.table_joins for note in join.overdue]
        for record in due:
            try:
                transaction.produce(*record)
            except ProducerFull:
                transaction.flush(FLUSH_S_MAX)
                transaction.produce(*record)

    def _place(self) -> WorkerPlace:
        """Return where this worker is reached."""
        context, conf = self.context, self.context.app.conf
        web_url = str(conf.canonical_url) if conf.web_enabled else ""
        name = context.settings.worker_id or context.incarnation
        tables = (*sorted(changelogs_of(self.state_registry)),)
        return WorkerPlace(name, context.incarnation, context.http_url, web_url, tables)

    def decide(self, calls: CommitCalls) -> ev.EpochEvent:
        """Flush and commit, on the transaction thread; return how it or the offsets ended."""
        if calls.unsent is not None:
            return calls.unsent
        transaction, crash = calls.transaction, self.context.crash
        started_s = env.monotonic()
        try:
            crash(CrashPoint.BEFORE_FLUSH)
            transaction.flush(FLUSH_S_MAX)
            crash(CrashPoint.AFTER_FLUSH)
        except OnceflowError as error:
            return self._send_failed(calls, error)
        self.phases["flush"] = env.monotonic() - started_s
        crash(CrashPoint.BEFORE_COMMIT)
        if self.context.ended is not None:
            return ev.SendFailed(calls.commit_epoch, ev.SendFailure.FATAL)
        started_s = env.monotonic()
        result = transaction.commit_transaction(COMMIT_S_MAX)
        crash(CrashPoint.AFTER_COMMIT)
        self.phases["commit"] = env.monotonic() - started_s
        if result.outcome is EndOutcome.ABORTABLE and result.error is not None:
            return self._send_failed(calls, result.error)
        return self._ended(calls, result)

    def _ended(self, calls: CommitCalls, result: EndResult) -> ev.TransactionEnded:
        """Return the event for a commit; log it if only the markers can show its outcome."""
        commit_epoch = calls.commit_epoch
        if result.outcome is EndOutcome.FENCED:
            error = result.error or Fenced("the producer was fenced during a commit")
            self.refusals.fenced(commit_epoch, error)
        elif result.outcome is EndOutcome.UNKNOWN:
            log.warning(
                LogEvent.OUTCOME_UNKNOWN,
                commit_epoch=commit_epoch,
                elapsed_s=result.elapsed_s,
                error=str(result.error),
                meaning="the response to a commit was lost; the worker replaces the producer and "
                "reads the commit markers to find out whether the commit succeeded",
            )
        return ev.TransactionEnded(commit_epoch, _outcome(result), result.spent)

    def _send_failed(self, calls: CommitCalls, error: OnceflowError) -> ev.SendFailed:
        self.context.trouble.note(error)
        if isinstance(error, (TransactionAborted, SerializationError, ConfigError)):
            # The delivery reports name the refused sends.
            calls.refused = calls.transaction.explain()
            return ev.SendFailed(calls.commit_epoch, ev.SendFailure.ABORTABLE)
        return self.producer_lost(calls.commit_epoch, error)

    def producer_lost(self, commit_epoch: CommitEpoch, error: OnceflowError) -> ev.SendFailed:
        """Return the event for a producer that can no longer be used; log the reason."""
        if isinstance(error, Fenced):
            self.refusals.fenced(commit_epoch, error)
        log.warning(
            LogEvent.EPOCH_ABORTED,
            commit_epoch=commit_epoch,
            error=str(error),
            kind=ev.SendFailure.FATAL.value,
        )
        return ev.SendFailed(commit_epoch, ev.SendFailure.FATAL)

    async def abort(self, effect: fx.AbortTransaction) -> None:
        """Abort the open transaction; post ``Aborted``."""
        result = await abort_transaction(self.clients)
        if result.outcome is EndOutcome.FENCED:
            error = result.error or Fenced("the producer was fenced during an abort")
            self.refusals.fenced(effect.commit_epoch, error)
        self.aborted()
        is_spent = result.spent or result.outcome is not EndOutcome.ABORTED
        self.inbox.post(ev.Aborted(effect.commit_epoch, is_spent))

    async def replace(self) -> None:
        """Replace the spent producer; post ``ProducerReady``."""
        await self.clients.replace_spent()
        self.inbox.post(ev.ProducerReady())

    async def read_markers(self, partitions: frozenset[Partition]) -> None:
        """Read stable markers; post ``MarkersRead`` or ``MarkersPending``."""
        read = partial(self.clients.read_offsets, partitions, Stability.STABLE)
        try:
            markers = await self.clients.answered(read)
        except Pending as pending:
            log_pending(self.context, pending)
            self.inbox.post(ev.MarkersPending())
        else:
            self.inbox.post(ev.MarkersRead(markers))


async def abort_transaction(clients: Clients) -> EndResult:
    """Abort the open transaction; a call that does not return has an unknown outcome."""
    abort, bound_s = clients.transaction.abort_transaction, COMMIT_S_MAX * 2
    try:
        return await clients.transaction_thread.run(abort, COMMIT_S_MAX, timeout_s=bound_s)
    except CallTimedOut as error:
        return EndResult(EndOutcome.UNKNOWN, True, bound_s, error)


def _handover_points(
    pending: PendingTransaction | None,
) -> tuple[CrashPoint | None, CrashPoint | None]:
    """Return the crash points before and after a claim or a release."""
    if pending is None:
        return None, None
    if pending.kind is EpochKind.CLAIM:
        return None, CrashPoint.AFTER_CLAIM
    if any(at.released is not Handover.HELD for at in pending.positions.values()):
        return CrashPoint.BEFORE_RELEASE, CrashPoint.AFTER_RELEASE
    return None, None


def _outcome(result: EndResult) -> ev.Outcome:
    if result.outcome is EndOutcome.COMMITTED:
        return ev.Outcome.COMMITTED
    if result.outcome in {EndOutcome.ABORTABLE, EndOutcome.ABORTED}:
        return ev.Outcome.NOT_COMMITTED
    return ev.Outcome.UNKNOWN
