"""The commit epochs of a worker: a table from state and event to the step that follows.

Decides when a transaction begins, what it commits, whether it is committed, aborted or resolved
from markers, when partitions may be claimed and handed over, and when two-phase participants
prepare. Events in, effects out: no clock, thread or I/O may be imported here.

An epoch is the work between two openings of the gate under one assignment. It ends either fully
drained and committed, or aborted and replayed from the committed offsets, so nothing is ever
committed below a gap. Every request that needs the epoch to end is stored in ``Wishes`` and closes
the gate. When the epoch is over, ``_settle`` fulfils all requests in one fixed order: it forgets
lost partitions, releases leaving ones, obeys a stop, takes over joining ones, and only then opens
the gate again. So no epoch spans a change of assignment (INV-EPOCH-4).

After an unknown outcome or with a spent producer, the state is RESOLVING: the producer is replaced,
which fences the old one, and the markers are read.

No record is processed while an epoch commits. Kafka would take the next epoch's sends meanwhile.
But every table, aggregate, timer and sink would then have changes of two epochs, of which the later
one falls with the earlier.

An epoch with rows for participants is prepared between its seal and its decision. Its branch is
finished beside later epochs, or rolled back by ``_settle``, where no transaction is in doubt.

A worker that finds itself fenced, by markers or by a participant, treats all its partitions as lost
and assigned again. If participants refuse its incarnation (`epoch_branches`), ``_settle`` gives up
every partition unreleased, and a new incarnation takes them over. To Kafka, participants and other
workers that is a crash between two epochs and a restart, so takeovers need no special case.

A pair of state and event that is neither in ``CommitEpochs.TRANSITIONS`` nor in ``IGNORED`` is a
bug and refused.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from typing import ClassVar, Final, get_args

from onceflow.decisions.commit import effects as fx
from onceflow.decisions.commit import events as ev
from onceflow.decisions.commit.branch_state import BranchPhase, OwnBranch
from onceflow.decisions.commit.effects import EpochEffect
from onceflow.decisions.commit.events import EpochEvent
from onceflow.decisions.commit.offset_tracking import (
    Claimed,
    EpochKind,
    PendingTransaction,
    Verdict,
    claims,
    drained_positions,
    judge,
    release,
    to_send,
    without_attempts,
)
from onceflow.decisions.commit.pending_requests import Goodbye, Wishes
from onceflow.decisions.commit.retry_backoff import Waits
from onceflow.decisions.commit.unknown_outcome import Doubt, MarkerQuestion
from onceflow.errors import invariant
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition, Stamp


class EpochState(Enum):
    """The state of a worker between two commits."""

    UNASSIGNED = auto()
    """This worker has no partition."""
    TAKING_OVER = auto()
    """A ``takeover.Takeover`` runs; partitions that are claimed already wait for it."""
    CLAIMING = auto()
    """The claim's transaction is being decided."""
    OPEN = auto()
    """The gate is open, or will open after a wait."""
    DRAINING = auto()
    """The gate is closed; records that agents have in hand are being finished."""
    SEALING = auto()
    """Drained; changelog and per-commit outputs are being produced."""
    AWAITING_BRANCH = auto()
    """Sealed, with rows for participants; a branch of an earlier epoch must end first."""
    PREPARING = auto()
    """Participants are preparing the epoch's branch."""
    DECIDING = auto()
    """Offsets, flush and commit are under way."""
    APPLYING = auto()
    """Kafka has decided; the local stores are being written."""
    ABORTING = auto()
    """The attempt is dropped; its transaction is being aborted."""
    RESOLVING = auto()
    """The producer is being replaced, or markers are read after that."""
    FINISHING = auto()
    """The process or the incarnation is to end, and waits for a branch in a participant."""
    RESTARTING = auto()
    """The incarnation has ended; the producers of the next one are being created."""
    STOPPED = auto()
    FAILED = auto()


BETWEEN: Final = (EpochState.UNASSIGNED, EpochState.TAKING_OVER, EpochState.FINISHING)
"""No epoch is open or ending: requests can be fulfilled at once."""
SEALED: Final = (EpochState.AWAITING_BRANCH, EpochState.PREPARING)
"""Everything but the offsets is in the transaction; participants prepare first."""
UNDECIDED: Final = (EpochState.DRAINING, EpochState.SEALING, *SEALED)
"""An epoch is ending and can still be aborted."""
ON_THE_WAY: Final = (EpochState.CLAIMING, EpochState.DECIDING)
"""The end of the transaction was sent and cannot be stopped."""
_RECOVERING: Final = (EpochState.ABORTING, EpochState.RESOLVING, EpochState.RESTARTING)
BUSY: Final = (*ON_THE_WAY, EpochState.APPLYING, *_RECOVERING)
"""The epoch is over but for its last steps; requests wait for these."""
OVER: Final = (EpochState.STOPPED, EpochState.FAILED)
LIVE: Final = (*BETWEEN, EpochState.OPEN, *UNDECIDED, *BUSY)
_AFTER_ABORT: Final = (*BETWEEN, *_RECOVERING)

_IGNORED_ROWS: Final = (
    # Timers and requests that the present state has fulfilled already.
    ((EpochState.UNASSIGNED, EpochState.TAKING_OVER, EpochState.OPEN), ev.RevokeTimedOut),
    ((*BETWEEN, EpochState.OPEN, *BUSY), ev.DepartureDue),
    ((*BETWEEN, *UNDECIDED, *BUSY), ev.CommitDue),
    ((*BETWEEN, *UNDECIDED, *BUSY), ev.NoteAttempt),
    ((*BETWEEN, EpochState.OPEN, EpochState.SEALING, *SEALED, *BUSY), ev.DrainTimedOut),
    ((*BETWEEN, EpochState.PREPARING, *BUSY), ev.BranchesTimedOut),
    # Reports of an attempt that was aborted before they came.
    (_AFTER_ABORT, ev.Drained),
    (_AFTER_ABORT, ev.Sealed),
    (_AFTER_ABORT, ev.Prepared),
    (_AFTER_ABORT, ev.PrepareFailed),
    (_RECOVERING, ev.SendFailed),
    # Everything is drained there: the end of the transaction shows the same.
    ((*BETWEEN, *BUSY), ev.RecordFailed),
    # After the end all reports are ignored; only the group's callback must return.
    *((OVER, event) for event in get_args(ev.EpochEvent) if event is not ev.RevokeRequested),
)
IGNORED: Final[frozenset[tuple[EpochState, type[EpochEvent]]]] = frozenset(
    (state, event) for states, event in _IGNORED_ROWS for state in states
)
"""Events that may come late or twice and have no effect."""


def is_late(event: EpochEvent, stamp: Stamp, begun: CommitEpoch) -> bool:
    """Whether an event reports about an older epoch, attempt or assignment.

    Reports about branches are never late, because branches outlive their epoch.
    """
    match event:
        case ev.RecordFailed():
            return event.stamp != stamp
        case ev.TakenOver():
            return event.assignment != stamp.assignment
        case ev.OfEpoch():
            invariant(
                event.commit_epoch <= begun,
                "INV-EPOCH-6: no event may refer to an epoch that has not begun",
                reported=event.commit_epoch,
                begun=begun,
            )
            return event.commit_epoch < begun
        case _:
            return False


class CommitEpochs:
    """The commit epochs of one worker process, one after the other.

    The engine gives every event to ``handle`` on one thread and performs the returned effects in
    order. The first transactional producer is ready before the first event. Markers name ``own``
    and ``participants``, the names of the app's two-phase sinks.
    """

    def __init__(self, own: Incarnation, participants: tuple[str, ...] = ()) -> None:
        self._own = own
        """The present incarnation. Epochs and stamps keep growing when it is replaced."""
        self._participants: Final = participants
        self.state = EpochState.UNASSIGNED
        """Advanced by the handlers of ``TRANSITIONS``."""
        self.stamp = Stamp(0, 0)
        """Of the present work. The assignment grows with each change of partitions or membership,
        the attempt with each abort. Invariant: never returns to an earlier value."""
        self.commit_epoch = CommitEpoch(0)
        """Number of the last begun transaction; grows by one at each begin. Invariant: never used
        for two transactions (if nothing happened in a begun one, the next epoch uses it)."""
        self._claimed: dict[Partition, Claimed] = {}
        """The partitions of this worker, each by a committed claim, with their committed positions.
        Advanced by a commit, shrunk by ``_forget``. Invariant (INV-EPOCH-2): offsets only grow."""
        self._committed_epoch = CommitEpoch(0)
        """Number in the markers of ``_claimed``; advanced with it."""
        self._membership = 0
        """Group metadata of the present assignment; adopted between epochs (INV-EPOCH-4)."""
        self._begun = False
        """Whether a transaction is open on the producer. Invariant: False while RESOLVING."""
        self._begun_assignment = 0
        """Assignment under which the open epoch works. Invariant at the commit: the present one."""
        self._pending: PendingTransaction | None = None
        """What the ending transaction commits; set at the drain, claim or release, cleared by its
        outcome."""
        self._noted: set[Partition] = set()
        """Partitions whose marker is to count one single-record attempt; cleared at epoch's end."""
        self._is_outlived = False
        """Whether an attempt was dropped since the last commit."""
        self._wishes: Final = Wishes()
        """Requests that came meanwhile; fulfilled and cleared by ``_settle``."""
        self.is_rewind_due = False
        """An attempt was dropped: the consumer is set back before the gate opens."""
        self._waits: Final = Waits()
        """Before the next opening or takeover; set by failures, used up by ``_settle``."""
        self._stop_message: str | None = None
        """Message with which the worker leaves after the abort (``on_error="stop"``)."""
        self._doubt: Final = Doubt()
        """Open question about the last transaction. Invariant: none while a transaction is open."""
        self.branch = OwnBranch(participants)
        """Our branch in participants. Invariant: GIVEN only with a transaction under way."""

    @property
    def committed_offsets(self) -> dict[Partition, Offset]:
        """Committed offset of every claimed partition."""
        return {partition: at.offset for partition, at in self._claimed.items()}

    def has_claimed(self, partitions: Iterable[Partition]) -> bool:
        """Return whether all of these partitions are this worker's, each by a committed claim."""
        return all(partition in self._claimed for partition in partitions)

    @property
    def committed_attempts(self) -> dict[Partition, int]:
        """``Marker.attempts`` of every claimed partition, for ``failures``."""
        return {partition: at.attempts for partition, at in self._claimed.items()}

    @property
    def membership(self) -> int:
        """Number of the group metadata that transactions carry; older ones are not needed."""
        return self._membership

    @property
    def on_the_way(self) -> PendingTransaction | None:
        """The transaction that is being decided; None if there is none."""
        return self._pending

    def handle(self, event: EpochEvent) -> list[EpochEffect]:
        """Handle an event; return the effects that follow, in order."""
        key = (self.state, type(event))
        if is_late(event, self.stamp, self.commit_epoch) or key in IGNORED:
            return []
        handler = self.TRANSITIONS.get(key)
        invariant(
            handler is not None,
            "INV-EPOCH-6: an event must be valid in the current state",
            state=self.state,
            event=event,
        )
        return [] if handler is None else handler(self, event)

    # What the group and the process say.

    def _assigned(self, event: ev.Assigned) -> list[EpochEffect]:
        self._wishes.assigned(event.partitions, event.membership, self._claimed.keys())
        return self._obey()

    def _revoke_requested(self, event: ev.RevokeRequested) -> list[EpochEffect]:
        self._wishes.revoked(event.partitions, self._on_the_way())
        return self._obey()

    def _stop_requested(self, _: ev.StopRequested) -> list[EpochEffect]:
        self._wishes.stopping = True
        return self._obey()

    def _obey(self) -> list[EpochEffect]:
        """Fulfil a new request at once, end the epoch for it, or leave it to ``_settle``."""
        if self.state in BETWEEN:
            return [*self._cancel_takeover(), *self._settle()]
        return self._drain() if self.state is EpochState.OPEN else []

    def _revoke_over(self, _: ev.RevokeRequested) -> list[EpochEffect]:
        return [fx.FinishRevoke()]

    def _departure_due(self, _: ev.DepartureDue | ev.RevokeTimedOut) -> list[EpochEffect]:
        """Abort if draining or preparing took too long, so that time is left for the release."""
        return self._abort() if self._wishes.departs else []

    def _departure_timed_out_undecided(self, event: ev.RevokeTimedOut) -> list[EpochEffect]:
        """Abort after the last time limit, and hand the partitions over unreleased."""
        if self._wishes.departs:
            self._wishes.goodbye = Goodbye.GIVEN_UP
        return self._departure_due(event)

    def _departure_timed_out(self, _: ev.RevokeTimedOut) -> list[EpochEffect]:
        """Do not let the group wait for a transaction whose end cannot be stopped."""
        effects: list[EpochEffect] = []
        if self._wishes.leaving is not None:
            self._lose(self._wishes.leaving)
            self._wishes.leaving = None
            effects.append(fx.FinishRevoke())
        if self._wishes.stopping:
            self.state = EpochState.STOPPED
            effects.append(fx.Stop())
        return effects

    def _lost_between(self, event: ev.Lost) -> list[EpochEffect]:
        known = event.partitions & (self._wishes.joining | self._claimed.keys())
        self._lose(event.partitions)
        if not known:
            return []
        # A transaction that was begun and not used yet ends here: if no partition is left, sends
        # without a record need a transaction of their own.
        return [*self._cancel_takeover(), *(self._abort() if self._begun else self._settle())]

    def _lost_undecided(self, event: ev.Lost) -> list[EpochEffect]:
        self._lose(event.partitions)
        return self._abort() if self._wishes.lost else []

    def _lost_busy(self, event: ev.Lost) -> list[EpochEffect]:
        self._lose(event.partitions)
        return []

    def _lose(self, partitions: frozenset[Partition]) -> None:
        self._wishes.lose(partitions, self._claimed.keys() | self._on_the_way())

    def _cancel_takeover(self) -> list[EpochEffect]:
        if self.state is not EpochState.TAKING_OVER:
            return []
        # It may have ended just before, with its report under way: the report is late then.
        self.stamp = Stamp(self.stamp.assignment + 1, 0)
        return [fx.CancelTakeover()]

    def _on_the_way(self) -> frozenset[Partition]:
        """Partitions of the transaction that is being decided."""
        return frozenset(self._pending.positions) if self._pending is not None else frozenset()

    # Between two epochs.

    def _settle(self) -> list[EpochEffect]:
        """Fulfil the requests that came during the last epoch, in the one order that is safe."""
        invariant(
            self._pending is None, "INV-EPOCH-4: the assignment may change only between epochs"
        )
        if self._stop_message is not None:
            return self._stop_for_record(self._stop_message)
        wishes = self._wishes
        effects = [*self.branch.settle(), *self._forget(wishes.lost)]
        wishes.lost.clear()
        if wishes.unreleased(departing := self._departing(), self._claimed):
            positions = release(self._claimed, departing)
            return [*effects, *self._begin(), *self._decide(EpochKind.RELEASE, positions)]
        if wishes.leaving is not None:
            wishes.joining -= wishes.leaving
            effects += [*self._forget(wishes.leaving), fx.FinishRevoke()]
            wishes.leaving = None
        if wishes.stopping:
            return [*effects, *self._leave()]
        wishes.goodbye = Goodbye.POSSIBLE
        return [*effects, *(self._restart() if self.branch.is_refused else self._go_on())]

    def _restart(self) -> list[EpochEffect]:
        """End this incarnation, and leave its partitions to the next one.

        A branch of known outcome is ended first: the takeover needs the participants anyway.
        """
        self._wishes.joining |= self._claimed.keys()
        effects = self._forget(set(self._claimed))
        if self.branch.is_left:
            self.state = EpochState.FINISHING
            return effects
        self.state, self._begun = EpochState.RESTARTING, False
        return [*effects, fx.ReplaceIncarnation()]

    def _restarted(self, event: ev.IncarnationReplaced) -> list[EpochEffect]:
        self._own, self.branch = event.incarnation, OwnBranch(self._participants)
        return self._settle()

    def _fenced(self) -> None:
        """Take all partitions over again, unless the group has news of their owner by then."""
        self._wishes.rejoin(self._claimed.keys())
        self._waits.membership_doubted()

    def _stop_for_record(self, message: str) -> list[EpochEffect]:
        """Release all partitions if that is possible, then exit (``on_error="stop"``).

        Without the release the next owner would count this exit as a crash that the record caused,
        and after a few of them keep the record from the corrected agent.
        """
        wishes = self._wishes
        if (
            wishes.lost
            or self.branch.is_left
            or not wishes.unreleased({*self._claimed}, self._claimed)
        ):
            return self._fail(message, exit_code=1)
        positions = release(without_attempts(self._claimed), self._claimed.keys())
        return [*self._begin(), *self._decide(EpochKind.RELEASE, positions)]

    def _departing(self) -> set[Partition]:
        """Return the partitions to release; a stop releases none while a branch is left."""
        departing = self._wishes.departing(self._claimed.keys())
        return departing & (self._wishes.leaving or set()) if self.branch.is_left else departing

    def _leave(self) -> list[EpochEffect]:
        """Stop, but first let participants finish, within the time limit of the stop."""
        if self.branch.is_left and self._wishes.goodbye is Goodbye.POSSIBLE:
            self.state = EpochState.FINISHING
            return []
        self.state = EpochState.STOPPED
        return [*self._forget(set(self._claimed)), fx.Stop()]

    def _forget(self, partitions: set[Partition] | frozenset[Partition]) -> list[EpochEffect]:
        gone = frozenset(partitions & self._claimed.keys())
        if not gone:
            return []
        for partition in gone:
            self.branch.handed_over(self._claimed.pop(partition).released)
        self.stamp = Stamp(self.stamp.assignment + 1, 0)
        return [fx.ForgetPartitions(gone, self.stamp)]

    def _go_on(self) -> list[EpochEffect]:
        after_s = self._waits.take()
        if self._wishes.membership is not None:
            self._membership, self._wishes.membership = self._wishes.membership, None
            self.stamp = Stamp(self.stamp.assignment + 1, 0)
        effects: list[EpochEffect] = []
        if self.is_rewind_due and self._claimed:
            effects.append(fx.Rewind(self.committed_offsets))
        self.is_rewind_due = False
        if self._wishes.joining:
            self.state = EpochState.TAKING_OVER
            self.stamp = Stamp(self.stamp.assignment + 1, 0)
            joining = frozenset(self._wishes.joining)
            effects.append(fx.BeginTakeover(self.stamp.assignment, joining, after_s))
        elif self._claimed:
            effects += [*self._begin(), fx.OpenGate(self.stamp, after_s)]
            self.state = EpochState.OPEN
        else:
            self.state = EpochState.UNASSIGNED
        return effects

    def _begin(self) -> list[EpochEffect]:
        """Begin a transaction, or use a begun one in which nothing happened."""
        invariant(
            self._doubt.question is MarkerQuestion.NONE,
            "INV-EPOCH-7: after a producer is replaced, commit markers must be read before the "
            "next epoch",
            question=self._doubt.question,
        )
        self._begun_assignment = self.stamp.assignment
        if self._begun:
            return []
        self._begun = True
        self.commit_epoch = CommitEpoch(self.commit_epoch + 1)
        return [fx.BeginTransaction(self.commit_epoch)]

    def _taken_over(self, event: ev.TakenOver) -> list[EpochEffect]:
        invariant(
            set(event.starts) == self._wishes.joining,
            "INV-EPOCH-5: exactly the newly assigned partitions must be claimed",
            joining=self._wishes.joining,
            starts=event.starts,
        )
        claimed = {**self._claimed, **claims(event.starts)}
        return [*self._begin(), *self._decide(EpochKind.CLAIM, claimed)]

    # The end of an epoch.

    def _note_attempt(self, event: ev.NoteAttempt) -> list[EpochEffect]:
        invariant(
            event.partition in self._claimed,
            "INV-EPOCH-5: attempts may be recorded only for claimed partitions",
            partition=event.partition,
        )
        self._noted.add(event.partition)
        return self._drain()

    def _drain(self, _: ev.CommitDue | None = None) -> list[EpochEffect]:
        self.state = EpochState.DRAINING
        return [fx.CloseGate()]

    def _drained(self, event: ev.Drained) -> list[EpochEffect]:
        positions = drained_positions(
            self._claimed, event, self._noted, is_outlived=self._is_outlived
        )
        if positions == self._claimed and not event.has_effects:
            # A commit of an empty transaction would be wasted; the next epoch uses the begun one.
            return self._settle()
        self._noted.clear()
        self._pending = PendingTransaction(EpochKind.RECORDS, self.commit_epoch, positions)
        self.state = EpochState.SEALING
        return [fx.Seal(self.commit_epoch)]

    def _sealed(self, event: ev.Sealed) -> list[EpochEffect]:
        self._pending = self._pending and self._pending.with_clocks(event.clocks)
        if event.rows is ev.SinkRows.NONE:
            return self._decide_records()
        if self.branch.is_left:
            self.state = EpochState.AWAITING_BRANCH
            return [fx.AwaitBranches(self.commit_epoch, frozenset([self.branch.number]))]
        self.state = EpochState.PREPARING
        return self.branch.prepare(self.commit_epoch)

    def _decide_records(self, _: ev.Prepared | None = None) -> list[EpochEffect]:
        invariant(
            self._pending is not None,
            "INV-EPOCH-1: an epoch must be drained before it is committed or aborted",
        )
        if self._pending is None:
            return []
        positions = release(self._pending.positions, self._departing())
        return self._decide(EpochKind.RECORDS, positions)

    def _decide(self, kind: EpochKind, positions: Mapping[Partition, Claimed]) -> list[EpochEffect]:
        invariant(
            self._begun
            and self._begun_assignment == self.stamp.assignment
            and not self._wishes.lost,
            "INV-EPOCH-4: the assignment must not change between an epoch's start and commit",
            begun=self._begun_assignment,
            present=self.stamp.assignment,
            lost=self._wishes.lost,
        )
        k = self.branch.for_markers
        self._pending = PendingTransaction(kind, self.commit_epoch, positions, *k)
        self._pending.check_covers(self._claimed.keys())
        self.state = EpochState.CLAIMING if kind is EpochKind.CLAIM else EpochState.DECIDING
        offsets = to_send(self._pending, self._own, self._claimed)
        return [fx.CommitTransaction(self.commit_epoch, self._membership, offsets)]

    def _transaction_ended(self, event: ev.TransactionEnded) -> list[EpochEffect]:
        match event.outcome:
            case ev.Outcome.COMMITTED:
                if event.spent:
                    self._doubt.question = MarkerQuestion.COMMITTED
                return self._committed()
            case ev.Outcome.NOT_COMMITTED:
                return self._abort_unasked()
            case ev.Outcome.UNKNOWN:
                self._doubt.question = MarkerQuestion.OUTCOME
                return self._resolve()

    def _committed(self) -> list[EpochEffect]:
        """Adopt the positions of the pending transaction, which is committed."""
        pending, self._pending = self._pending, None
        invariant(pending is not None, "INV-EPOCH-1: only a pending transaction may be committed")
        if pending is None:
            return []
        joined = pending.positions.keys() - self._claimed.keys()
        self._claimed = dict(pending.positions)
        self._committed_epoch = pending.commit_epoch
        self._begun = False
        self._waits.committed()
        if pending.kind is EpochKind.RECORDS:
            self._is_outlived = False
            self.state = EpochState.APPLYING
            held = frozenset(self._claimed.keys() - self._wishes.lost)
            finish = self.branch.committed(pending.commit_epoch)
            return [fx.Apply(pending.commit_epoch, held), *finish]
        effects: list[EpochEffect] = []
        if pending.kind is EpochKind.CLAIM:
            # A partition that was lost during the claim is forgotten at once. It joins again if the
            # group gave it back in between.
            held = joined - self._wishes.lost
            self._wishes.joining -= held
            starts = {partition: self._claimed[partition].offset for partition in held}
            effects += [fx.Rewind(starts)] if starts else []
        return [*effects, *self._after_outcome()]

    def _applied(self, _: ev.Applied) -> list[EpochEffect]:
        return self._after_outcome()

    def _after_outcome(self) -> list[EpochEffect]:
        return self._settle() if self._doubt.question is MarkerQuestion.NONE else self._resolve()

    # Branches in participants.

    def _prepare_failed(self, event: ev.PrepareFailed) -> list[EpochEffect]:
        match event.kind:
            case ev.PrepareFailure.SUPERSEDED:
                self._fenced()
                return self._abort()
            case ev.PrepareFailure.UNAVAILABLE:
                return self._abort_and_wait(event)
            case ev.PrepareFailure.ROWS:
                return self._abort_unasked()

    def _branch_finished(self, event: ev.BranchFinished) -> list[EpochEffect]:
        self.branch.gone(event.commit_epoch, BranchPhase.FINISHING)
        return self._after_branch()

    def _branch_rolled_back(self, event: ev.BranchRolledBack) -> list[EpochEffect]:
        self.branch.gone(event.commit_epoch, BranchPhase.ROLLING_BACK)
        return self._after_branch()

    def _after_branch(self) -> list[EpochEffect]:
        """Go on with the step that waited until no branch is left."""
        if self.state is EpochState.AWAITING_BRANCH:
            self.state = EpochState.PREPARING
            return self.branch.prepare(self.commit_epoch)
        return self._settle() if self.state is EpochState.FINISHING else []

    def _branch_missing(self, event: ev.BranchMissing) -> list[EpochEffect]:
        return self._fail(event.message, exit_code=4)

    # Aborting.

    def _record_failed(self, event: ev.RecordFailed) -> list[EpochEffect]:
        self._waits.record_failed(event.reopen_after_s)
        self._stop_message = self._stop_message or event.stop_message
        return self._abort()

    def _offsets_refused(self, _: ev.OffsetsRefused) -> list[EpochEffect]:
        self._waits.membership_doubted()
        return self._abort()

    def _send_failed(self, event: ev.SendFailed) -> list[EpochEffect]:
        self._stop_message = self._stop_message or event.stop_message
        if event.kind is not ev.SendFailure.FATAL:
            return self._abort() if event.kind is ev.SendFailure.BLAMED else self._abort_unasked()
        self._doubt.question = MarkerQuestion.ABORTED
        return [*self._drop(), *self._resolve()]

    def _send_failed_between(self, _: ev.SendFailed) -> list[EpochEffect]:
        """Replace the producer, which cannot be used any more; no record is in its transaction."""
        self._doubt.question = MarkerQuestion.ABORTED
        return [*self._cancel_takeover(), *self._resolve()]

    def _send_failed_applying(self, _: ev.SendFailed) -> list[EpochEffect]:
        self._doubt.question = MarkerQuestion.COMMITTED
        return []

    def _abort_unasked(self, _: ev.DrainTimedOut | None = None) -> list[EpochEffect]:
        """Abort for a reason that may recur at once."""
        self._waits.unasked()
        return self._abort()

    def _abort_and_wait(self, _: ev.PrepareFailed | ev.BranchesTimedOut) -> list[EpochEffect]:
        """Abort because of participants; they are tried again after growing waits."""
        self._waits.participant_refused()
        return self._abort()

    def _abort(self) -> list[EpochEffect]:
        effects = self._drop()
        self.state = EpochState.ABORTING
        return [*effects, fx.AbortTransaction(self.commit_epoch)]

    def _drop(self, sends: fx.SendsFate = fx.SendsFate.REPEAT) -> list[EpochEffect]:
        """Drop the attempt, whatever becomes of its transaction on the producer."""
        kind = EpochKind.RECORDS if self._pending is None else self._pending.kind
        self._pending = None
        self.branch.drop()
        self._is_outlived = True
        self._noted.clear()
        self._waits.given_up()
        if kind is EpochKind.RELEASE:
            self._wishes.goodbye = Goodbye.GIVEN_UP
        if kind is not EpochKind.RECORDS:
            # After a failed claim the stores are closed, because the partitions may not return.
            return [fx.CancelTakeover()] if kind is EpochKind.CLAIM else []
        self.is_rewind_due = True
        self.stamp = Stamp(self.stamp.assignment, self.stamp.attempt + 1)
        close = [fx.CloseGate()] if self.state is EpochState.OPEN else []
        return [*close, fx.DropAttempt(self.stamp, sends)]

    def _aborted(self, event: ev.Aborted) -> list[EpochEffect]:
        self._begun = False
        if event.spent:
            self._doubt.question = MarkerQuestion.ABORTED
        return self._after_outcome()

    # A spent producer, an unknown outcome.

    def _resolve(self) -> list[EpochEffect]:
        self._begun = False
        self.state = EpochState.RESOLVING
        return [fx.ReplaceProducer()]

    def _read_markers(self, _: ev.ProducerReady | None = None) -> list[EpochEffect]:
        asked = (self._claimed.keys() | self._on_the_way()) - self._wishes.lost
        if not asked:
            return self._nobody_to_ask()
        return [fx.ReadMarkers(self._doubt.ask(asked))]

    def _nobody_to_ask(self) -> list[EpochEffect]:
        """Go on without markers: every partition was lost, and its next owner reads them."""
        unknown = self._doubt.settle() is MarkerQuestion.OUTCOME
        if unknown:
            self.branch.abandon()
        fate = fx.SendsFate.UNKNOWN if unknown else fx.SendsFate.REPEAT
        effects = self._drop(fate) if self._pending is not None else []
        return [*effects, *self._settle()]

    def _markers_pending(self, _: ev.MarkersPending) -> list[EpochEffect]:
        """Read the markers of the remaining partitions again, unless our transaction is committed.

        Kafka 4.4 may never write the end of a committed transaction into a partition whose only
        broker it counts as gone. The next transaction of this producer that writes there commits
        the earlier records as well. Another worker could not: it would wait for ever.
        """
        if self._doubt.question is not MarkerQuestion.COMMITTED:
            return self._read_markers()
        self._doubt.settle()
        return self._settle()

    def _markers_read(self, event: ev.MarkersRead) -> list[EpochEffect]:
        ours = self._doubt.answer(event.markers, self._wishes.lost)
        if not ours:
            return self._nobody_to_ask()
        proof = judge(ours, self._pending, self._claimed, (self._own, self._committed_epoch))
        match proof.verdict:
            case Verdict.COMMITTED:
                self._doubt.settle()
                return self._committed()
            case Verdict.NOT_COMMITTED:
                effects = self._drop() if self._doubt.settle() is MarkerQuestion.OUTCOME else []
                return [*effects, *self._settle()]
            case Verdict.FENCED:
                self._fenced()
                return [fx.LogFenced(proof.explain()), *self._nobody_to_ask()]
            case Verdict.FOREIGN_CHANGE:
                return self._fail(proof.explain(), exit_code=4)

    def _fail(self, message: str, *, exit_code: int) -> list[EpochEffect]:
        self.state = EpochState.FAILED
        waiting = [fx.FinishRevoke()] if self._wishes.leaving is not None else []
        self._wishes.leaving = None
        return [fx.Fail(message, exit_code), *waiting]

    _ROWS = (
        (LIVE, ev.Assigned, _assigned),
        (LIVE, ev.RevokeRequested, _revoke_requested),
        (OVER, ev.RevokeRequested, _revoke_over),
        (UNDECIDED, ev.DepartureDue, _departure_due),
        (UNDECIDED, ev.RevokeTimedOut, _departure_timed_out_undecided),
        ((*BUSY, EpochState.FINISHING), ev.RevokeTimedOut, _departure_timed_out),
        (BETWEEN, ev.Lost, _lost_between),
        ((EpochState.OPEN, *UNDECIDED), ev.Lost, _lost_undecided),
        (BUSY, ev.Lost, _lost_busy),
        (LIVE, ev.StopRequested, _stop_requested),
        ((EpochState.TAKING_OVER,), ev.TakenOver, _taken_over),
        ((EpochState.OPEN,), ev.CommitDue, _drain),
        ((EpochState.OPEN,), ev.NoteAttempt, _note_attempt),
        ((EpochState.DRAINING,), ev.Drained, _drained),
        ((EpochState.DRAINING,), ev.DrainTimedOut, _abort_unasked),
        ((EpochState.OPEN, *UNDECIDED), ev.RecordFailed, _record_failed),
        ((EpochState.SEALING,), ev.Sealed, _sealed),
        ((EpochState.PREPARING,), ev.Prepared, _decide_records),
        ((EpochState.PREPARING,), ev.PrepareFailed, _prepare_failed),
        ((EpochState.AWAITING_BRANCH,), ev.BranchesTimedOut, _abort_and_wait),
        (LIVE, ev.BranchFinished, _branch_finished),
        (LIVE, ev.BranchRolledBack, _branch_rolled_back),
        (LIVE, ev.BranchMissing, _branch_missing),
        (BETWEEN, ev.SendFailed, _send_failed_between),
        ((EpochState.OPEN, *UNDECIDED, *ON_THE_WAY), ev.SendFailed, _send_failed),
        ((EpochState.APPLYING,), ev.SendFailed, _send_failed_applying),
        (ON_THE_WAY, ev.OffsetsRefused, _offsets_refused),
        (ON_THE_WAY, ev.TransactionEnded, _transaction_ended),
        ((EpochState.APPLYING,), ev.Applied, _applied),
        ((EpochState.ABORTING,), ev.Aborted, _aborted),
        ((EpochState.RESOLVING,), ev.ProducerReady, _read_markers),
        ((EpochState.RESOLVING,), ev.MarkersRead, _markers_read),
        ((EpochState.RESOLVING,), ev.MarkersPending, _markers_pending),
        ((EpochState.RESTARTING,), ev.IncarnationReplaced, _restarted),
    )
    TRANSITIONS: ClassVar[
        Mapping[tuple[EpochState, type[EpochEvent]], Callable[..., list[EpochEffect]]]
    ] = {(state, event): handler for states, event, handler in _ROWS for state in states}
