"""The blocking calls of Kafka transactions.

Each job runs on the transaction thread and posts its result as an event. `epoch_driver` starts at
most one at a time.

Offsets are sent before the flush, so that they travel beside the last records. Most of a short
commit is spent in the broker: librdkafka sends a request per partition, and the broker takes one at
a time from a connection. So outputs with many partitions make commits slower.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from onceflow.decisions import epoch_effects as fx
from onceflow.decisions import epoch_events as ev
from onceflow.decisions.crash_points import CrashPoint
from onceflow.decisions.epoch_positions import EpochKind, PendingTransaction
from onceflow.decisions.marker import Handover
from onceflow.engine.clients.context import wall_ms
from onceflow.engine.clients.positions import WorkerPlace, record_of
from onceflow.engine.clients.succession import begun_note
from onceflow.engine.records.inbox import EpochEnded, Inbox
from onceflow.engine.tables.global_table import changelogs_of
from onceflow.environment import env
from onceflow.errors import (
    ConfigError,
    Fenced,
    OnceflowError,
    SerializationError,
    TransactionAborted,
    Unreachable,
)
from onceflow.ids import CommitEpoch, Partition
from onceflow.kafka.offsets import Pending
from onceflow.kafka.producer import EndOutcome, EndResult, ProducerFull
from onceflow.limits import COMMIT_S_MAX, FLUSH_S_MAX, SEND_OFFSETS_S_MAX, START_S_MAX
from onceflow.observe.board import EndedEpoch
from onceflow.observe.catalogue import TransactionOutcome
from onceflow.observe.events import LogEvent
from onceflow.observe.logs import EventLogger

if TYPE_CHECKING:
    from onceflow.engine.clients.clients import Clients
    from onceflow.engine.clients.context import Context
    from onceflow.engine.clients.positions import Positions
    from onceflow.engine.commit.membership import Membership
    from onceflow.engine.commit.moments import Moments
    from onceflow.engine.records.refusals import Refusals

log = EventLogger(__name__)

_REPLACED_S = 20.0
"""How long a new producer is asked for again. A broker that was away until a moment ago may leave
the first request without an answer."""


@dataclass(eq=False)
class TransactionJobs:
    """Begins, commits and aborts the transactions of epochs."""

    context: Context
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
        self._refused: OnceflowError | None = None
        self._unsent: ev.EpochEvent | None = None

    async def begin(self, effect: fx.BeginTransaction) -> None:
        """Begin a transaction on the producer whose turn it is."""
        if self.refusals.is_fenced:
            self.aborted()
        self.begun = effect.commit_epoch
        self.positions.report = None
        self.context.succession.adopt()
        self._is_shown = self.refusals.is_fenced = False
        self.clients.take_turns()
        if self.clients.is_turn_outgrown:
            await self.clients.replace_producer()
        self.clients.transaction.begin()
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
        thread = self.clients.transaction_thread
        # The thread gets both calls at once: on a busy machine it takes milliseconds to ask the
        # event loop in between. The first has its own bound, because it alone may never return.
        bound_s = self._patience_s(SEND_OFFSETS_S_MAX)
        sent = asyncio.ensure_future(thread.run(self.send_offsets, effect, timeout_s=bound_s))
        bound_s += FLUSH_S_MAX + COMMIT_S_MAX
        decided = asyncio.ensure_future(
            thread.run(self.decide, effect.commit_epoch, timeout_s=bound_s)
        )
        try:
            await sent
            answer = await decided
        finally:
            decided.cancel()  # withdraws the call if the first one did not come back
        if after is not None:
            self.context.crash(after)
        refused, self._refused = self._refused, None
        if refused is not None:
            answer = await self.refusals.blame(effect.commit_epoch, refused)
        self.inbox.post(answer)

    def _patience_s(self, usual_s: float) -> float:
        """Return how long to wait for Kafka: longer while a worker has no partition yet.

        A guest waits without end: it must not end the program that runs it.
        """
        if self.context.is_guest:
            return math.inf
        return usual_s if self.inbox.machine.committed_offsets else START_S_MAX

    def send_offsets(self, effect: fx.CommitTransaction) -> None:
        """Send offsets and markers, on the transaction thread; `decide` returns a failure."""
        self._unsent = ev.SendFailed(effect.commit_epoch, ev.SendFailure.FATAL)
        self._unsent = self._send_offsets(effect)

    def _send_offsets(self, effect: fx.CommitTransaction) -> ev.EpochEvent | None:
        started_s = env.monotonic()
        try:
            self.context.crash(CrashPoint.BEFORE_SEND_OFFSETS)
            self._keep(effect)
        except OnceflowError as error:
            return self._send_failed(effect.commit_epoch, error)
        try:
            self.clients.transaction.send_offsets(
                [(p, at.offset, at.metadata) for p, at in effect.offsets.items()],
                self.membership.group_metadata[effect.membership],
            )
            self.context.crash(CrashPoint.AFTER_SEND_OFFSETS)
        except TransactionAborted as error:
            self.context.trouble.note(error)
            return ev.OffsetsRefused(effect.commit_epoch)
        except OnceflowError as error:
            return self._send_failed(effect.commit_epoch, error)
        self.phases["offsets"] = env.monotonic() - started_s
        return None

    def _keep(self, effect: fx.CommitTransaction) -> None:
        """Produce the positions and notes that belong to this commit; there are rarely any."""
        positions, transaction = self.positions, self.clients.transaction
        tasks = self.membership.tasks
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
            record = record_of(*begun_note(self.context.succession.begun))
            due.append((positions.topic, record.value, record.key, 0))
        is_release = pending is not None and pending.kind is EpochKind.RELEASE
        if (moment := self.moments.take(is_last=is_release)) is not None:
            due.append((self.moments.topic, moment, None, 0))
        if is_claim:
            due += [note for join in self.context.table_joins for note in join.overdue]
        for record in due:
            try:
                transaction.produce(*record)
            except ProducerFull:
                transaction.flush(FLUSH_S_MAX)
                transaction.produce(*record)

    def _place(self) -> WorkerPlace:
        """Return where this worker is reached."""
        context, conf = self.context, cast("Any", self.context.app.conf)
        web_url = str(conf.canonical_url) if conf.web_enabled else ""
        name = context.settings.worker_id or context.incarnation
        tables = (*sorted(changelogs_of(context)),)
        return WorkerPlace(name, context.incarnation, context.http_url, web_url, tables)

    def decide(self, commit_epoch: CommitEpoch) -> ev.EpochEvent:
        """Flush and commit, on the transaction thread; return how it or the offsets ended."""
        if self._unsent is not None:
            return self._unsent
        transaction, crash = self.clients.transaction, self.context.crash
        started_s = env.monotonic()
        try:
            crash(CrashPoint.BEFORE_FLUSH)
            transaction.flush(FLUSH_S_MAX)
            crash(CrashPoint.AFTER_FLUSH)
        except OnceflowError as error:
            return self._send_failed(commit_epoch, error)
        self.phases["flush"] = env.monotonic() - started_s
        crash(CrashPoint.BEFORE_COMMIT)
        if self.context.ended is not None:
            return ev.SendFailed(commit_epoch, ev.SendFailure.FATAL)
        started_s = env.monotonic()
        result = transaction.commit_transaction(COMMIT_S_MAX)
        crash(CrashPoint.AFTER_COMMIT)
        self.phases["commit"] = env.monotonic() - started_s
        if result.outcome is EndOutcome.ABORTABLE and result.error is not None:
            return self._send_failed(commit_epoch, result.error)
        self._log_uncertain_end(commit_epoch, result)
        return ev.TransactionEnded(commit_epoch, _outcome(result), result.spent)

    def _log_uncertain_end(self, commit_epoch: CommitEpoch, result: EndResult) -> None:
        """Log a commit if only the markers can show its outcome."""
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

    def _send_failed(self, commit_epoch: CommitEpoch, error: OnceflowError) -> ev.SendFailed:
        self.context.trouble.note(error)
        if isinstance(error, (TransactionAborted, SerializationError, ConfigError)):
            # The delivery reports name the refused sends.
            self._refused = self.clients.transaction.explain()
            return ev.SendFailed(commit_epoch, ev.SendFailure.ABORTABLE)
        return self.producer_lost(commit_epoch, error)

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
        result: EndResult = await self.clients.transaction_thread.run(
            self.clients.transaction.abort_transaction, COMMIT_S_MAX, timeout_s=COMMIT_S_MAX * 2
        )
        if result.outcome is EndOutcome.FENCED:
            error = result.error or Fenced("the producer was fenced during an abort")
            self.refusals.fenced(effect.commit_epoch, error)
        self.aborted()
        is_spent = result.spent or result.outcome is not EndOutcome.ABORTED
        self.inbox.post(ev.Aborted(effect.commit_epoch, is_spent))

    async def replace(self) -> None:
        """Replace the spent producer; post ``ProducerReady`` or ``Failed``."""
        until_s = env.monotonic() + self._patience_s(_REPLACED_S)
        try:
            await self.clients.replace_spent(until_s)
        except Unreachable as error:
            log.warning(LogEvent.PRODUCER_SPENT, error=str(error))
            self.inbox.post(ev.Failed(str(error), exit_code=3))
            return
        self.inbox.post(ev.ProducerReady())

    async def read_markers(self, partitions: frozenset[Partition], is_committed: bool) -> None:  # noqa: FBT001 - a fact
        """Read stable markers; post ``MarkersRead``, or ``MarkersPending`` if it ``is_committed``.

        The time limit is twice the transaction timeout. For what is committed one reading is
        enough: no transaction can be open that is waited for.
        """
        usual_s = self.context.settings.transaction_timeout_ms / 1000 * 2
        now_s = env.monotonic()
        deadline_s = now_s + max(usual_s, self._patience_s(0.0))
        try:
            markers = await self.clients.answered(
                lambda: self.clients.read_stable(partitions, now_s if is_committed else deadline_s),
                deadline_s,
            )
        except Pending as error:
            if is_committed:
                self.inbox.post(ev.MarkersPending())
            else:
                self.inbox.post(ev.Failed(str(error), exit_code=3))
        except Unreachable as error:
            self.inbox.post(ev.Failed(str(error), exit_code=3))
        else:
            self.inbox.post(ev.MarkersRead(markers))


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
