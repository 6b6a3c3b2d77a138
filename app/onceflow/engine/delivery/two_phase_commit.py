"""Prepares, commits and rolls back this worker's transactions in two-phase sinks.

All sinks prepare concurrently, before the Kafka transaction commits. The commit or
rollback in the sinks then runs in the background, while later records are processed. It
is retried until it succeeds. Each result is posted as an event to the commit state
machine.

While a sink is down, the worker behaves as follows:

- Only the partitions with rows for two-phase sinks are paused. For the rows of callbacks, see
  `callback_pausing`.
- A worker that releases a partition does not wait for the sink. The next owner can finish
  the prepared transaction, using the metadata of the committed offset (the commit
  marker).
- A worker that shuts down does wait, up to its timeout, because there may be no next
  owner for a while.

A worker with sinks may lose a partition without an orderly release. The worker then
continues under a new instance id (incarnation), for two reasons:

- The partition's next owner fences the old id in the sinks' marker rows. After that, the
  old id cannot prepare transactions.
- The worker can no longer update the lost partition's commit marker. If the worker went
  on committing rows under the old id, the sinks would get ahead of that marker. This
  would look like an inconsistency: rows in a sink that Kafka has not committed.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import MutableMapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, starmap
from typing import TYPE_CHECKING

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.error_policy import PERMANENT_AFTER_FAILURES
from onceflow.engine.delivery.callback_row_batch import CallbackRowBatch
from onceflow.engine.delivery.callback_rows import CallbackRowWriter
from onceflow.engine.failures.skip_without_abort import AgentRecordFailure
from onceflow.environment import env
from onceflow.errors import ParticipantUnavailable, RowsRefused, Superseded
from onceflow.ids import BranchId, CommitEpoch, Partition
from onceflow.limits import (
    AWAIT_BRANCHES_S_MAX,
    PARTICIPANT_RETRY_S,
    PREPARE_S_MAX,
)
from onceflow.observe import metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.row_conversion import REJECTED_SEARCH_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.context.worker_context import WorkerContext
    from onceflow.engine.delivery.coordinator_reports import CoordinatorEpochReporter
    from onceflow.engine.delivery.sink_loss_detection import SinkLossDetector
    from onceflow.engine.delivery.two_phase_participants import (
        BufferedRows,
        TwoPhaseSinkCaller,
        TwoPhaseSinkSet,
    )
    from onceflow.engine.execution.commit_event_queue import CommitEventInbox
    from onceflow.engine.failures.failure_handler import FailureHandler
    from onceflow.engine.tables.state_registry import StatefulOperatorRegistry

log = EventLogger(__name__)

_PREPARE_FAILURE_KINDS: tuple[tuple[type[BaseException], ev.SinkPrepareFailureKind], ...] = (
    (Superseded, ev.SinkPrepareFailureKind.SUPERSEDED),
    (RowsRefused, ev.SinkPrepareFailureKind.ROWS),
    (ParticipantUnavailable, ev.SinkPrepareFailureKind.UNAVAILABLE),
)
"""Pairs each exception type that a sink's PREPARE can raise with the failure to report.

If several sinks fail, the failure that comes first in this list is reported.
"""


@dataclass(eq=False)
class TwoPhaseCommitter:
    """Prepares, commits and rolls back this worker's transactions in two-phase sinks.

    Fields:
        phases: the durations of the commit phases, in seconds. This class sets the entry "prepare".
        paused: the partitions that are not read while a sink cannot accept their rows.
        in_doubt: maps the number (epoch) of each unfinished sink transaction to its start time, on
            the monotonic clock.
    """

    context: WorkerContext
    state_registry: StatefulOperatorRegistry
    inbox: CommitEventInbox
    participants: TwoPhaseSinkSet
    losses: SinkLossDetector
    reports: CoordinatorEpochReporter
    failures: FailureHandler
    callback_rows: CallbackRowWriter
    phases: MutableMapping[str, float]

    def __post_init__(self) -> None:
        self.paused = self.callback_rows.pauser.paused
        self.in_doubt: dict[CommitEpoch, float] = {}
        self._rejection_counts: Counter[str] = Counter()
        """For each sink, how many input records it has rejected since it last accepted a row."""
        self._is_sink_down = False
        """Whether partitions have paused for a sink transaction that is still unfinished."""

    @property
    def rows(self) -> ev.SinkRowPresence:
        """``SOME`` if the current transaction has rows for two-phase sinks, else ``NONE``."""
        return (
            ev.SinkRowPresence.SOME
            if self.participants.rows.has_rows()
            else ev.SinkRowPresence.NONE
        )

    def _build_sink_transaction_id(self, commit_epoch: CommitEpoch) -> BranchId:
        return BranchId(self.context.incarnation, commit_epoch)

    def _get_partitions_being_committed(self) -> frozenset[Partition]:
        """Return the input partitions of the transaction that is being committed."""
        pending = self.inbox.machine.pending_transaction
        return frozenset(pending.positions) if pending is not None else frozenset()

    async def prepare(self, effect: fx.PrepareSinkTxn) -> None:
        """Write the transaction's rows to every two-phase sink, and PREPARE them there.

        Then post the event ``SinkTxnPrepared`` or ``SinkPrepareFailed``.
        """
        started_s = self.in_doubt[effect.commit_epoch] = env.monotonic()
        participants = self.participants
        rows = {
            handle.name: list(participants.rows.get_rows(handle.name)) for handle in participants
        }
        self.context.crash_if_configured(CrashPoint.BEFORE_PREPARE)
        branch, partitions = (
            self._build_sink_transaction_id(effect.commit_epoch),
            self._get_partitions_being_committed(),
        )
        self.reports.report_begun(branch, partitions)
        errors = await asyncio.gather(
            *(self._prepare_in_sink(handle, branch, rows[handle.name]) for handle in participants),
            return_exceptions=True,
        )
        failed = {
            handle.name: error
            for handle, error in zip(participants, errors, strict=True)
            if error is not None
        }
        if not failed:
            self.context.crash_if_configured(CrashPoint.AFTER_PREPARE)
            self.phases["prepare"] = env.monotonic() - started_s
            self.paused.reset_backoff()
            self.reports.report_prepared(branch, partitions)
            self.inbox.post(ev.SinkTxnPrepared(effect.commit_epoch))
            return
        self._report_prepare_failure(effect.commit_epoch, failed, rows)

    async def _prepare_in_sink(
        self, handle: TwoPhaseSinkCaller, branch: BranchId, rows: list[BufferedRows]
    ) -> None:
        started_s = env.monotonic()
        sink = handle.participant
        expected = self.losses.build_expected_commits(handle)

        def prepare() -> bool:
            """Prepare the transaction; return False instead if the sink lacks earlier commits."""
            # Check and prepare in one call on the sink's thread, because agents are waiting.
            if expected.find_loss().commits:
                return False
            sink.prepare(branch, [each.encoded for each in rows])
            self.context.crash_if_configured(CrashPoint.DURING_PREPARE)
            expected.confirm_after_prepare()
            return True

        excluded: list[tuple[BufferedRows, RowsRefused]] = []
        while True:
            try:
                if await handle.call(prepare, timeout_s=PREPARE_S_MAX):
                    break
            except RowsRefused as error:
                rejected = _find_rejected_rows(rows, error)
                if not rejected and (
                    found := await self._find_culprit(handle, branch, rows, error)
                ):
                    raise _RejectedRowsError([*excluded, *found], error) from error
                excluded += rejected
                has_time = env.monotonic() - started_s < REJECTED_SEARCH_S_MAX
                if not (has_time and self._try_exclude_rejected_rows(handle.name, rows, rejected)):
                    raise _RejectedRowsError(excluded, error) from error
            else:
                await self.losses.recommit_or_stop(handle, expected)
        if rows:
            del self._rejection_counts[handle.name]
        self.context.metrics.update(
            metric_definitions.BRANCH_PREPARE_DURATION, env.monotonic() - started_s, handle.name
        )

    async def _find_culprit(
        self,
        handle: TwoPhaseSinkCaller,
        branch: BranchId,
        rows: list[BufferedRows],
        error: RowsRefused,
    ) -> list[tuple[BufferedRows, RowsRefused]]:
        """Search for rows that a sink rejected without naming them. An abort must follow."""
        of_agents = [each for each in rows if not _is_from_callback(each)]
        if len(of_agents) < len(rows) and (
            found := await _bisect_callback_rows(handle, branch, rows, error)
        ):
            return found
        own = await self._find_rejected_agent_rows(handle, branch, of_agents)
        return [(own, error)] if own else []

    async def _find_rejected_agent_rows(
        self, handle: TwoPhaseSinkCaller, branch: BranchId, rows: list[BufferedRows]
    ) -> BufferedRows | None:
        """Find out which agent yielded the rows that a sink rejected.

        Several agents may yield rows for the same input record, and the sink's error may not show
        whose rows are at fault. So this method repeats the PREPARE, and leaves out one more
        agent's rows each time. When the PREPARE succeeds, the agent that was left out last is to
        blame. If it never succeeds, the only remaining agent is to blame.

        A successful PREPARE leaves a prepared transaction in the sink. The abort that follows
        rolls it back.

        Returns:
            An item of ``rows`` from the agent that is to blame. None if ``rows`` come from only
            one agent, or from different input records.
        """
        by_agent = {each.agent: each for each in rows}
        if len(by_agent) < 2 or any(each.culprits != rows[0].culprits for each in rows):  # noqa: PLR2004
            return None
        while len(by_agent) > 1:
            _, dropped = by_agent.popitem()
            rest = [each.encoded for each in rows if each.agent in by_agent]
            with suppress(RowsRefused):
                await handle.call(handle.participant.prepare, branch, rest, timeout_s=PREPARE_S_MAX)
                return dropped
        return by_agent.popitem()[1]

    def _try_exclude_rejected_rows(
        self,
        name: str,
        rows: list[BufferedRows],
        rejected: list[tuple[BufferedRows, RowsRefused]],
    ) -> bool:
        """Try to drop the rows that the sink ``name`` rejected, to avoid a transaction abort.

        Dropping a row means that its input record is dead-lettered or skipped. That is possible
        only if each of these input records meets two conditions:

        - The error policy does not ask for a retry of the record.
        - Processing the record had no other effect: no send, no table write and no row for
          another sink.

        On success, remove all rows of these records from ``rows``, and return True. Otherwise
        change nothing, and return False.
        """
        records = {each.record for each, _ in rejected}
        others = [each for each in self.participants.handles if each != name]
        other_sink_rows = chain.from_iterable(map(self.participants.rows.get_rows, others))
        if any(each.record in records for each in other_sink_rows):
            return False
        if any(
            isinstance(each.batch, CallbackRowBatch)
            and self.callback_rows.find_dead_letter_size_error(each.batch)
            for each, _ in rejected
        ):
            return False
        # If a record has several rejected rows, the last one is used.
        faults = {
            row.record: AgentRecordFailure(row.failure_suspects, row.record, why)
            for row, why in rejected
        }
        if not self.failures.try_skip_rejected_rows([*faults.values()]):
            return False
        rows[:] = [each for each in rows if each.record not in records]
        return True

    def _report_prepare_failure(
        self,
        commit_epoch: CommitEpoch,
        failed: dict[str, BaseException],
        rows: dict[str, list[BufferedRows]],
    ) -> None:
        """Post one ``SinkPrepareFailed`` event after PREPARE has failed in one or more sinks.

        ``failed`` maps the names of these sinks to their errors. The event reports the error whose
        type comes first in `_PREPARE_FAILURE_KINDS`. If any error has a type that is not listed
        there, that error is raised instead.
        """
        for error in failed.values():
            if not isinstance(error, tuple(kind for kind, _ in _PREPARE_FAILURE_KINDS)):
                raise error
        for kind, failure in _PREPARE_FAILURE_KINDS:
            for name, error in failed.items():
                if isinstance(error, kind):
                    log.warning(
                        LogEvent.PREPARE_FAILED,
                        participant=name,
                        commit_epoch=commit_epoch,
                        kind=failure.value,
                        error=str(error),
                        meaning="the transaction is aborted, and its records will be reprocessed",
                    )
                    if isinstance(error, RowsRefused):
                        self._attribute_rejections_to_records(name, rows[name], error)
                    elif failure is ev.SinkPrepareFailureKind.UNAVAILABLE:
                        self.context.metrics.update(
                            metric_definitions.PARTICIPANT_FAILURES, 1, name
                        )
                        self.context.transient_errors.record(error)
                        self._pause_epoch_partitions(commit_epoch, EpochState.PREPARING)
                    self.inbox.post(ev.SinkPrepareFailed(commit_epoch, failure, str(error)))
                    return

    def _attribute_rejections_to_records(
        self, name: str, rows: list[BufferedRows], error: RowsRefused
    ) -> None:
        """Report to the failure handler which input records produced the rejected rows.

        ``name`` is the sink that rejected the rows. If each rejected row can be traced to a
        single record, that record is counted as failed or is retried alone. Otherwise the
        suspected records are retried in smaller groups, to find the bad record. The partitions of
        these records may then be paused for a while.
        """
        rejected = error.rejected if isinstance(error, _RejectedRowsError) else []
        for each, why in rejected:
            if not isinstance(each.batch, CallbackRowBatch):
                break  # Later rows may be invalid only because of this record's table writes.
            self.callback_rows.count_failure(each.batch, why)
        had_culprits = bool(rejected)
        rows = [each for each in rows if not _is_from_callback(each)]
        rejected = [pair for pair in rejected if not _is_from_callback(pair[0])]
        if had_culprits and not rejected:
            return
        if not (rejected and all(each.culprits.records == 1 for each, _ in rejected)):
            known = [each for each, _ in rejected] or rows
            self.failures.bisect_suspect_records([each.failure_suspects for each in known], error)
            return
        rejects_all = {*map(id, rows)} <= {id(each) for each, _ in rejected}
        is_sure = (
            rejects_all and self._rejection_counts[name] >= PERMANENT_AFTER_FAILURES
        ) or not any(source.is_dirty() for source in self.state_registry.list_state_sources())
        tasks = set[int]()
        for each, why in rejected if is_sure else rejected[:PERMANENT_AFTER_FAILURES]:
            task = each.culprits.partition.number
            # A bad record's table write can cause the rows of later, valid records to be rejected.
            # When in doubt, blame only the first record of each partition number.
            if is_sure or task not in tasks:
                self._rejection_counts[name] += 1
                self.failures.on_row_rejected(each.failure_suspects, why)
            else:
                self.failures.isolate_rejected_row_record(each.failure_suspects, why)
            tasks.add(task)

    def _pause_epoch_partitions(self, commit_epoch: CommitEpoch, state: EpochState) -> None:
        """Pause the input partitions whose rows cannot be prepared because a sink is down.

        These are all partitions that produced sink rows in the current transaction.

        The caller has been waiting for a sink, and the transaction may have been aborted for
        another reason in the meantime. So nothing is paused unless the commit state machine is
        still at ``commit_epoch`` and in ``state``.
        """
        machine = self.inbox.machine
        if machine.commit_epoch != commit_epoch or machine.state is not state:
            return  # It was aborted for another reason; other records are read by now.
        rows, self._is_sink_down = self.participants.rows, True
        names = self.participants.handles
        batches = [each.batch for name in names for each in rows.get_rows(name)]
        callbacks = {
            (e.task, e.partition.topic) for e in batches if isinstance(e, CallbackRowBatch)
        }
        partitions = frozenset(e.partition for e in batches if not isinstance(e, CallbackRowBatch))
        if callbacks:
            self.callback_rows.shrink_epochs()
        pauses = starmap(self.callback_rows.pauser.build_pause, callbacks)
        self.paused.pause_until_available(partitions.union(*pauses))

    async def wait_for_earlier_transactions(self, effect: fx.AwaitEarlierSinkTxns) -> None:
        """Limit how long the current transaction waits for earlier sink transactions.

        The current transaction cannot be prepared until the earlier ones have been committed or
        rolled back. This method sleeps for `AWAIT_BRANCHES_S_MAX` seconds, and then posts
        ``EarlierSinkTxnsTimedOut``. Once a sink is known to be down, it hardly sleeps, or each
        further partition with rows would hold up all others for that long.

        If an earlier transaction is still unfinished after the sleep, the method logs an error.
        It also pauses the input partitions that produced the waiting transaction's sink rows,
        unless that transaction has been aborted in the meantime.
        """
        await asyncio.sleep(PARTICIPANT_RETRY_S if self._is_sink_down else AWAIT_BRANCHES_S_MAX)
        if effect.branches & self.in_doubt.keys():
            log.error(
                LogEvent.BRANCH_IN_DOUBT,
                commit_epoch=effect.commit_epoch,
                waiting_for=sorted(effect.branches),
                meaning="earlier prepared transactions cannot be committed or rolled back, so no "
                "new one can be prepared; records are retried until the sinks are available",
            )
            self._pause_epoch_partitions(effect.commit_epoch, EpochState.AWAITING_BRANCH)
        self.inbox.post(ev.EarlierSinkTxnsTimedOut(effect.commit_epoch))

    async def commit_branch(self, effect: fx.CommitSinkTxn) -> None:
        """Commit an epoch's prepared transaction in every sink.

        On success, post the event ``SinkTxnCommitted``. If a sink has lost the transaction, post
        ``PreparedSinkTxnMissing`` instead.
        """
        self.context.crash_if_configured(CrashPoint.BEFORE_FINISH)
        branch, participants = (
            self._build_sink_transaction_id(effect.commit_epoch),
            self.participants,
        )
        self.reports.report_commits_and_aborts([branch], [])
        missing = await participants.commit_prepared_transactions(
            [(handle.name, branch) for handle in participants]
        )
        self.context.crash_if_configured(CrashPoint.AFTER_FINISH)
        if missing:
            names = ", ".join(sorted(name for name, _ in missing))
            message = (
                f"epoch {effect.commit_epoch} of worker instance {branch.incarnation} is neither "
                f"prepared nor committed in {names}. {await self.losses.explain_losses()}"
            )
            self._on_sink_transaction_ended(effect.commit_epoch)
            self.context.metrics.update(metric_definitions.HEURISTIC_OUTCOMES, 1)
            await self.reports.report_missing(missing, message)
            log.critical(
                LogEvent.HEURISTIC_OUTCOME,
                commit_epoch=effect.commit_epoch,
                participants=names,
                error=message,
            )
            self.inbox.post(ev.PreparedSinkTxnMissing(effect.commit_epoch, message))
            return
        self._on_sink_transaction_ended(effect.commit_epoch)
        self.reports.report_ended([branch])
        self.inbox.post(ev.SinkTxnCommitted(effect.commit_epoch))

    async def roll_back(self, effect: fx.RollBackSinkTxn) -> None:
        """Roll back a prepared transaction in every sink, then post ``SinkTxnRolledBack``.

        This also resolves two kinds of leftover prepared transactions of this worker:

        - The PREPARE of an earlier aborted transaction may have reached a sink late. That
          transaction is rolled back.
        - A sink that reverted to an earlier state may show the last committed transaction as
          prepared again. That transaction is committed.
        """
        own, participants = self.context.incarnation, self.participants
        branch = self._build_sink_transaction_id(effect.commit_epoch)
        self.reports.report_commits_and_aborts([], [branch])
        await participants.roll_back_prepared_transactions(
            [(handle.name, branch) for handle in participants]
        )
        ours = self.inbox.machine.branch
        while True:
            listed = await participants.list_prepared_transactions(frozenset({own}))
            left = [each for each in listed if each[1].commit_epoch in ours.dropped]
            # A sink that fell back to an earlier state has our last committed branch prepared
            # again. Its locks block further PREPAREs until it is committed.
            again = [each for each in listed if each[1].commit_epoch == ours.last_committed]
            await participants.commit_prepared_transactions(again)
            if not left:
                break
            await participants.roll_back_prepared_transactions(left)
            self.context.metrics.update(
                metric_definitions.BRANCHES_RESOLVED,
                len(left),
                metric_definitions.PreparedTransactionResolution.ROLLED_BACK,
            )
            log.info(
                LogEvent.BRANCHES_RESOLVED,
                rolled_back=[f"{name} {branch.commit_epoch}" for name, branch in sorted(left)],
                meaning="a PREPARE of an aborted transaction reached the sink late and was rolled "
                "back",
            )
        self._on_sink_transaction_ended(effect.commit_epoch)
        self.reports.report_ended([branch])
        self.inbox.post(ev.SinkTxnRolledBack(effect.commit_epoch))

    def _on_sink_transaction_ended(self, commit_epoch: CommitEpoch) -> None:
        del self.in_doubt[commit_epoch]
        if not self.in_doubt:
            self._is_sink_down = False
            self.paused.start_backoff()

    def log_in_doubt_transactions(self) -> None:
        """Log an error if this worker is exiting with prepared transactions in its sinks.

        Such a worker does not release its partitions. Their next owner commits or rolls back
        the prepared transactions.
        """
        if self.in_doubt:
            log.error(
                LogEvent.BRANCH_IN_DOUBT,
                commit_epoch=max(self.in_doubt),
                waiting_for=sorted(self.in_doubt),
                meaning="the worker is exiting with prepared transactions in its sinks; the next "
                "owner of its partitions will commit or roll them back, and the app will not "
                "start without these sinks",
                action="fix the sinks, and run the app with them once more before you remove them",
            )

    def update_metrics(self) -> None:
        """Update the metrics for unfinished sink transactions and for paused partitions.

        Call this method about once a second.
        """
        if self.participants.handles:
            now_s = env.monotonic()
            oldest_s = min(self.in_doubt.values(), default=now_s)
            update = self.context.metrics.update
            update(metric_definitions.BRANCHES_IN_DOUBT, len(self.in_doubt))
            update(metric_definitions.BRANCH_OLDEST_AGE, now_s - oldest_s)
            update(metric_definitions.PARTITIONS_HELD_BACK, len(self.paused.partitions))


class _RejectedRowsError(RowsRefused):
    """An error that lists a sink's rejected rows, each with the reason for its rejection.

    Raising this error aborts the transaction.
    """

    def __init__(
        self, rejected: list[tuple[BufferedRows, RowsRefused]], error: RowsRefused
    ) -> None:
        super().__init__(str(error), culprit=None)
        self.rejected = rejected


def _is_from_callback(rows: BufferedRows) -> bool:
    return isinstance(rows.batch, CallbackRowBatch)


async def _bisect_callback_rows(
    handle: TwoPhaseSinkCaller, branch: BranchId, rows: list[BufferedRows], error: RowsRefused
) -> list[tuple[BufferedRows, RowsRefused]]:
    """Find the first rejected row if the sink has not named it. Return [] if it is an agent's.

    Unlike records, the rows of a callback cannot be retried in smaller transactions. So prefixes
    of ``rows`` are prepared and rolled back. No prefix ends among the rows of agents, which may
    satisfy a deferred constraint only together.
    """

    def try_prefix(count: int) -> None:
        handle.participant.prepare(branch, [each.encoded for each in rows[:count]])
        handle.participant.roll_back(branch)

    own = [index for index, each in enumerate(rows) if _is_from_callback(each)]
    cuts = sorted({0, len(rows), *own, *(index + 1 for index in own)})
    accepted, rejected = 0, len(cuts) - 1
    while rejected - accepted > 1:
        middle = (accepted + rejected) // 2
        try:
            await handle.call(try_prefix, cuts[middle], timeout_s=PREPARE_S_MAX)
        except RowsRefused as why:
            rejected, error = middle, why
        else:
            accepted = middle
    culprit = rows[cuts[accepted]]
    return [(culprit, error)] if _is_from_callback(culprit) else []


def _find_rejected_rows(
    rows: list[BufferedRows], error: RowsRefused
) -> list[tuple[BufferedRows, RowsRefused]]:
    """Return an ``(item, error)`` pair for each item of ``rows`` that a sink rejected.

    One ``error`` can report several rejections: its own, and those in ``error.further``.
    A rejection that does not say which item caused it is left out.
    """
    every = (error, *error.further)
    return [(rows[each.culprit], each) for each in every if each.culprit is not None]
