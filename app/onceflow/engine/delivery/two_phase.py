"""Performs the steps of this worker's own epochs in two-phase sinks.

All sinks prepare at once, before Kafka decides. Commits and roll-backs run beside later epochs and
are retried until they succeed. Results are posted as events to the commit protocol.

A sink that is down holds back only the partitions that need it. A release does not wait for it: the
marker lets the next owner finish the branch. A stop does wait, within its bound, because there may
be no next owner for a while.

A worker with sinks that has lost a partition without releasing it, continues as a new
incarnation. The next owner raises its marker rows, so that it could not prepare any more. And the
partition's last marker must keep naming the incarnation's last epoch with rows, or "the sink is
ahead of Kafka" would prove nothing.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, MutableMapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.branch_recovery import Contradiction, HeuristicFound
from onceflow.decisions.commit.crash_points import CrashPoint
from onceflow.decisions.commit.state_machine import EpochState
from onceflow.decisions.error_policy import EQUAL_FAILURES
from onceflow.engine.failures.skip_without_abort import Fault
from onceflow.environment import env
from onceflow.errors import DataAtRisk, ParticipantUnavailable, RowsRefused, Superseded
from onceflow.ids import BranchId, CommitEpoch, Offset, Partition
from onceflow.limits import (
    AWAIT_BRANCHES_S_MAX,
    PARTICIPANT_RETRY_S,
    PARTICIPANT_RETRY_S_MAX,
    PREPARE_S_MAX,
)
from onceflow.observe import catalogue
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.sinks.participant import Participant
from onceflow.sinks.rows import REFUSED_S_MAX

if TYPE_CHECKING:
    from onceflow.engine.clients.context import Context
    from onceflow.engine.delivery.coordinator_reports import Ledger
    from onceflow.engine.delivery.participants import BufferedRows, Participants, Seat
    from onceflow.engine.execution.epoch_inbox import Inbox
    from onceflow.engine.execution.input_partition import Inputs
    from onceflow.engine.failures.failure_handler import Failures
    from onceflow.engine.tables.state_registry import StateRegistry

log = EventLogger(__name__)

_KINDS: tuple[tuple[type[BaseException], ev.PrepareFailure], ...] = (
    (Superseded, ev.PrepareFailure.SUPERSEDED),
    (RowsRefused, ev.PrepareFailure.ROWS),
    (ParticipantUnavailable, ev.PrepareFailure.UNAVAILABLE),
)
"""The kinds of failed PREPAREs. If several sinks failed, the first kind in this order counts."""


class HeldPartitions:
    """Partitions that are not read because a sink cannot take their rows at the moment.

    A sink that is down aborts every epoch with rows for it, which would repeat the work of all
    partitions again and again. So partitions with such rows are not read after the rewind, while
    the others go on. They are read again after all sinks have answered and a growing delay.

    Fields:
        is_due: whether they may be read again, as soon as no abort is under way.
    """

    def __init__(self, inputs: Inputs, due: Callable[[], None]) -> None:
        """Hold nothing yet; ``due`` is called when ``is_due`` becomes true."""
        self.is_due = False
        self._inputs = inputs
        self._due = due
        self._wait_s = PARTICIPANT_RETRY_S
        self._timer: asyncio.TimerHandle | None = None

    @property
    def partitions(self) -> frozenset[Partition]:
        """Not read after a rewind; only `release` lets them go, all at once."""
        return frozenset([each for each, at in self._inputs.items() if at.is_refused])

    def _hold(self, partitions: frozenset[Partition]) -> None:
        for each in partitions:
            self._inputs[each].is_refused = True

    def hold(self, partitions: frozenset[Partition]) -> None:
        """Hold partitions back from the next rewind on, until the sinks answer.

        Only for an epoch that is about to be aborted: its records must be dropped first.
        """
        if not partitions:
            return
        self._hold(partitions)
        self.is_due = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        log.error(
            LogEvent.PARTITIONS_HELD_BACK,
            partitions=sorted(f"{each.topic}-{each.number}" for each in self.partitions),
            meaning="these partitions are paused because a sink is not accepting their rows; "
            "other partitions continue",
        )

    def rest(self, partitions: frozenset[Partition], for_s: float) -> None:
        """Hold partitions back for a time, because their failures cost the others work."""
        is_sink_away = bool(self.partitions) and self._timer is None and not self.is_due
        self._hold(partitions)
        if not is_sink_away:
            self.is_due = False
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_later(for_s, self._waited)

    def answered(self) -> None:
        """Start the delay, because all sinks have answered."""
        if self.partitions and self._timer is None and not self.is_due:
            self._timer = asyncio.get_running_loop().call_later(self._wait_s, self._waited)
            self._wait_s = min(self._wait_s * 2, PARTICIPANT_RETRY_S_MAX)

    def prepared(self) -> None:
        """Reset the delay, because the sinks took an epoch."""
        self._wait_s = PARTICIPANT_RETRY_S

    def _waited(self) -> None:
        self._timer = None
        self.is_due = True
        self._due()

    def release(self, committed: Mapping[Partition, Offset]) -> dict[Partition, Offset]:
        """Release all partitions; returns the ``committed`` offsets of those still claimed."""
        held, self.is_due = self.partitions, False
        for each in held:
            self._inputs[each].is_refused = False
        return {partition: at for partition, at in committed.items() if partition in held}


@dataclass(eq=False)
class TwoPhase:
    """The branches of this worker's own epochs.

    Fields:
        phases: gets the duration of the PREPARE, in seconds.
        holding: partitions that are not read while a sink does not take their rows.
        in_doubt: when each unfinished branch was begun, on the monotonic clock.
    """

    context: Context
    state_registry: StateRegistry
    inbox: Inbox
    participants: Participants
    ledger: Ledger
    failures: Failures
    inputs: Inputs
    phases: MutableMapping[str, float]

    def __post_init__(self) -> None:
        self.holding = HeldPartitions(self.inputs, self.inbox.awake.set)
        self.in_doubt: dict[CommitEpoch, float] = {}
        self._refused: Counter[str] = Counter()
        """Records that each sink has refused since it last took a row."""

    @property
    def rows(self) -> ev.SinkRows:
        """Whether the epoch that is being sealed has rows for two-phase sinks."""
        return ev.SinkRows.SOME if self.participants.rows.exist() else ev.SinkRows.NONE

    def _branch(self, commit_epoch: CommitEpoch) -> BranchId:
        return BranchId(self.context.incarnation, commit_epoch)

    def _partitions(self) -> frozenset[Partition]:
        """Return the partitions of the epoch that is being decided."""
        pending = self.inbox.machine.on_the_way
        return frozenset(pending.positions) if pending is not None else frozenset()

    async def prepare(self, effect: fx.Prepare) -> None:
        """Prepare in every sink; posts ``Prepared`` or ``PrepareFailed``."""
        started_s = self.in_doubt[effect.commit_epoch] = env.monotonic()
        participants = self.participants
        rows = {seat.name: list(participants.rows.of(seat.name)) for seat in participants}
        self.context.crash(CrashPoint.BEFORE_PREPARE)
        branch, partitions = self._branch(effect.commit_epoch), self._partitions()
        self.ledger.begun(branch, partitions)
        errors = await asyncio.gather(
            *(self._prepare(seat, branch, rows[seat.name]) for seat in participants),
            return_exceptions=True,
        )
        failed = {
            seat.name: error
            for seat, error in zip(participants, errors, strict=True)
            if error is not None
        }
        if not failed:
            self.context.crash(CrashPoint.AFTER_PREPARE)
            self.phases["prepare"] = env.monotonic() - started_s
            self.holding.prepared()
            self.ledger.prepared(branch, partitions)
            self.inbox.post(ev.Prepared(effect.commit_epoch))
            return
        self._report_failed(effect.commit_epoch, failed, rows)

    async def _prepare(self, seat: Seat, branch: BranchId, rows: list[BufferedRows]) -> None:
        started_s = env.monotonic()
        sink = seat.participant
        last = BranchId(branch.incarnation, self.inbox.machine.branch.last_committed)

        def prepare() -> bool:
            """Return False if our last epoch is missing. One call, because agents wait for it."""
            if last.commit_epoch and _shown_by(sink, last) < last.commit_epoch:
                return False
            sink.prepare(branch, [each.encoded for each in rows])
            self.context.crash(CrashPoint.DURING_PREPARE)
            return True

        left_out: list[tuple[BufferedRows, RowsRefused]] = []
        while True:
            try:
                if await seat.call(prepare, bound_s=PREPARE_S_MAX):
                    break
            except RowsRefused as error:
                refused = _refused_of(rows, error)
                if not refused and (own := await self._rows_at_fault(seat, branch, rows)):
                    raise _Refused([*left_out, (own, error)], error) from error
                left_out += refused
                has_time = env.monotonic() - started_s < REFUSED_S_MAX
                if not (has_time and self._leave_out(seat.name, rows, refused)):
                    raise _Refused(left_out, error) from error
            else:
                await self._bring_back(seat, last)
        if rows:
            del self._refused[seat.name]
        self.context.metrics.update(
            catalogue.BRANCH_PREPARE_DURATION, env.monotonic() - started_s, seat.name
        )

    async def _rows_at_fault(
        self, seat: Seat, branch: BranchId, rows: list[BufferedRows]
    ) -> BufferedRows | None:
        """Find the agent to blame if a sink rejects the rows that several made of one record.

        The sink has named no row, so it is offered the rows of fewer and fewer agents. It may be
        left with a prepared part of the epoch, which the abort rolls back.

        Returns:
            Rows of that agent; None if the rows come from one agent or from several records.
        """
        by_agent = {each.agent: each for each in rows}
        if len(by_agent) < 2 or any(each.blamed != rows[0].blamed for each in rows):  # noqa: PLR2004
            return None
        while len(by_agent) > 1:
            _, dropped = by_agent.popitem()
            rest = [each.encoded for each in rows if each.agent in by_agent]
            with suppress(RowsRefused):
                await seat.call(seat.participant.prepare, branch, rest, bound_s=PREPARE_S_MAX)
                return dropped
        return by_agent.popitem()[1]

    def _leave_out(
        self,
        name: str,
        rows: list[BufferedRows],
        refused: list[tuple[BufferedRows, RowsRefused]],
    ) -> bool:
        """End the records of refused rows, and leave out these rows; return whether it could.

        It can if the open epoch has no other effects of these records.
        """
        records = {each.record for each, _ in refused}
        others = [each for each in self.participants.seats if each != name]
        elsewhere = chain.from_iterable(map(self.participants.rows.of, others))
        if any(each.record in records for each in elsewhere):
            return False
        # Of several rows of a record the last one counts.
        faults = {row.record: Fault(row.suspected, row.record, why) for row, why in refused}
        if not self.failures.refused_rows([*faults.values()]):
            return False
        rows[:] = [each for each in rows if each.record not in records]
        return True

    async def _bring_back(self, seat: Seat, last: BranchId) -> None:
        """Commit our last epoch again in a sink that does not show it.

        A sink that was restored to an earlier time would take the next epoch as well, and silently
        lack the rows in between.
        """
        sink = seat.participant
        if last in await seat.call(sink.branches, bound_s=PREPARE_S_MAX):
            await self.participants.commit_branches([(seat.name, last)])
        shown = await seat.call(_shown_by, sink, last, bound_s=PREPARE_S_MAX)
        if last.commit_epoch <= shown:
            return
        message = (
            f"the marker row in the sink {seat.name} shows epoch {shown} as the last commit of "
            f"worker instance {last.incarnation}, but epoch {last.commit_epoch} was committed "
            "there. The rows of the later epochs are missing: the database was restored from a "
            "backup, or failed over to a replica that lacked them. Nothing more will be written. "
            "Stop all workers and follow the repair steps in app/docs/in-doubt.md."
        )
        self.context.metrics.update(catalogue.HEURISTIC_OUTCOMES, 1)
        await self.ledger.contradicted(
            HeuristicFound(message, seat.name, last, Contradiction.BEHIND)
        )
        raise DataAtRisk(message)

    def _report_failed(
        self,
        commit_epoch: CommitEpoch,
        failed: dict[str, BaseException],
        rows: dict[str, list[BufferedRows]],
    ) -> None:
        """Post the most important failure; raises errors that are no failures of a sink."""
        for error in failed.values():
            if not isinstance(error, tuple(kind for kind, _ in _KINDS)):
                raise error
        for kind, failure in _KINDS:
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
                        self._blame(name, rows[name], error)
                    elif failure is ev.PrepareFailure.UNAVAILABLE:
                        self.context.metrics.update(catalogue.PARTICIPANT_FAILURES, 1, name)
                        self.context.trouble.note(error)
                        self._hold(commit_epoch, EpochState.PREPARING)
                    self.inbox.post(ev.PrepareFailed(commit_epoch, failure, str(error)))
                    return

    def _blame(self, name: str, rows: list[BufferedRows], error: RowsRefused) -> None:
        """Blame the records of refused rows; their partitions rest longer than the attempt took.

        A row may be refused for what the record of an earlier one has stored, which only the abort
        takes back. So of each task the first record is blamed, and some of the others are tried
        alone. If the sink has taken none for long, they are all to blame.
        """
        refused = error.refused if isinstance(error, _Refused) else []
        if not (refused and all(each.blamed.records == 1 for each, _ in refused)):
            known = [each for each, _ in refused] or rows
            self.failures.retry_in_parts([each.suspected for each in known], error)
            return
        takes_none = {*map(id, rows)} <= {id(each) for each, _ in refused}
        is_sure = (takes_none and self._refused[name] >= EQUAL_FAILURES) or not any(
            source.is_dirty() for source in self.state_registry.sources()
        )
        tasks = set[int]()
        for each, why in refused if is_sure else refused[:EQUAL_FAILURES]:
            task = each.blamed.partition.number
            if is_sure or task not in tasks:
                self._refused[name] += 1
                self.failures.row_refused(each.suspected, why)
            else:
                self.failures.row_doubted(each.suspected, why)
            tasks.add(task)

    def _hold(self, commit_epoch: CommitEpoch, state: EpochState) -> None:
        """Hold back the partitions with rows in an epoch, if it is about to be aborted."""
        machine = self.inbox.machine
        if machine.commit_epoch != commit_epoch or machine.state is not state:
            return  # It was aborted for another reason; other records are read by now.
        rows = self.participants.rows
        names = self.participants.seats
        self.holding.hold(
            frozenset(each.batch.partition for name in names for each in rows.of(name))
        )

    async def await_branches(self, effect: fx.AwaitBranches) -> None:
        """Give earlier branches time to finish, then post ``BranchesTimedOut``."""
        await asyncio.sleep(AWAIT_BRANCHES_S_MAX)
        if effect.branches & self.in_doubt.keys():
            log.error(
                LogEvent.BRANCH_IN_DOUBT,
                commit_epoch=effect.commit_epoch,
                waiting_for=sorted(effect.branches),
                meaning="earlier prepared transactions cannot be committed or rolled back, so no "
                "new one can be prepared; records are retried until the sinks are available",
            )
            self._hold(effect.commit_epoch, EpochState.AWAITING_BRANCH)
        self.inbox.post(ev.BranchesTimedOut(effect.commit_epoch))

    async def finish(self, effect: fx.FinishBranch) -> None:
        """Commit a branch in every sink; posts ``BranchFinished`` or ``BranchMissing``."""
        self.context.crash(CrashPoint.BEFORE_FINISH)
        branch, participants = self._branch(effect.commit_epoch), self.participants
        self.ledger.decided([branch], [])
        missing = await participants.commit_branches([(seat.name, branch) for seat in participants])
        self.context.crash(CrashPoint.AFTER_FINISH)
        self._ended(effect.commit_epoch)
        if missing:
            names = ", ".join(sorted(name for name, _ in missing))
            message = (
                f"epoch {effect.commit_epoch} of worker instance {branch.incarnation} is neither "
                f"prepared nor committed in {names}"
            )
            self.context.metrics.update(catalogue.HEURISTIC_OUTCOMES, 1)
            await self.ledger.missing(missing, message)
            log.critical(
                LogEvent.HEURISTIC_OUTCOME,
                commit_epoch=effect.commit_epoch,
                participants=names,
                error=message,
            )
            self.inbox.post(ev.BranchMissing(effect.commit_epoch, message))
            return
        self.ledger.ended([branch])
        self.inbox.post(ev.BranchFinished(effect.commit_epoch))

    async def roll_back(self, effect: fx.RollBackBranch) -> None:
        """Roll back a branch, and leftovers of aborted attempts; posts ``BranchRolledBack``."""
        own, participants = self.context.incarnation, self.participants
        branch = self._branch(effect.commit_epoch)
        self.ledger.decided([], [branch])
        await participants.roll_back_branches([(seat.name, branch) for seat in participants])
        ours = self.inbox.machine.branch
        while True:
            listed = await participants.branches(frozenset({own}))
            left = [each for each in listed if each[1].commit_epoch in ours.dropped]
            # A sink that fell back to an earlier state has our last committed branch prepared
            # again. Its locks block further PREPAREs until it is committed.
            again = [each for each in listed if each[1].commit_epoch == ours.last_committed]
            await participants.commit_branches(again)
            if not left:
                break
            await participants.roll_back_branches(left)
            self.context.metrics.update(
                catalogue.BRANCHES_RESOLVED, len(left), catalogue.BranchEnd.ROLLED_BACK
            )
            log.info(
                LogEvent.BRANCHES_RESOLVED,
                rolled_back=[f"{name} {branch.commit_epoch}" for name, branch in sorted(left)],
                meaning="a PREPARE of an aborted transaction reached the sink late and was rolled "
                "back",
            )
        self._ended(effect.commit_epoch)
        self.ledger.ended([branch])
        self.inbox.post(ev.BranchRolledBack(effect.commit_epoch))

    def _ended(self, commit_epoch: CommitEpoch) -> None:
        del self.in_doubt[commit_epoch]
        if not self.in_doubt:
            self.holding.answered()

    def log_unfinished(self) -> None:
        """Log branches that this worker leaves prepared; its partitions are then not released."""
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

    def measure(self) -> None:
        """Update the gauges; call it about once a second."""
        if self.participants.seats:
            now_s = env.monotonic()
            oldest_s = min(self.in_doubt.values(), default=now_s)
            update = self.context.metrics.update
            update(catalogue.BRANCHES_IN_DOUBT, len(self.in_doubt))
            update(catalogue.BRANCH_OLDEST_AGE, now_s - oldest_s)
            update(catalogue.PARTITIONS_HELD_BACK, len(self.holding.partitions))


class _Refused(RowsRefused):
    """Rows of an epoch that a sink refused, each with its error; the epoch is aborted."""

    def __init__(self, refused: list[tuple[BufferedRows, RowsRefused]], error: RowsRefused) -> None:
        super().__init__(str(error), culprit=None)
        self.refused = refused


def _refused_of(
    rows: list[BufferedRows], error: RowsRefused
) -> list[tuple[BufferedRows, RowsRefused]]:
    """Return the refused rows that the sink named, each with its error."""
    every = (error, *error.further)
    return [(rows[each.culprit], each) for each in every if each.culprit is not None]


def _shown_by(sink: Participant, last: BranchId) -> int:
    """Return the last epoch that a sink's marker row shows of an incarnation; 0 without a row."""
    row = sink.marker_row(last.incarnation)
    return 0 if row is None else row.commit_epoch
