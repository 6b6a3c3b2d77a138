"""What the register keeps of one application: transactions, offsets, workers, and their bounds.

Several workers and tools report to it, some of them late, and it waits for none. So a step may be
missing (a prepared epoch that was never announced), and an early one may come late.
``STEPS`` says which changes move a transaction on; all others change nothing. A decision never
changes: INV-META-1.

An ``AppRecord`` changes only in ``apply``. All that it holds are immutable values in dictionaries,
which keep the order in which things came; so the same changes give the same record, and a copy of
the dictionaries is a copy of the record. A transaction stands in exactly one of three dictionaries,
by its ``TxnStanding``. Open ones and heuristic ones are never dropped. Of those that ended in order
the last ones are kept, and for each incarnation the epoch up to which others were forgotten, so
that a late report does not open a transaction again.

Pure: must never import anything that does I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from onceflow import limits
from onceflow.coordinator.messages import (
    EVERY_EPOCH,
    Aborted,
    Alarm,
    Begun,
    Change,
    ChangeResult,
    Committed,
    Decision,
    Ended,
    Heuristic,
    HeuristicNote,
    Lease,
    Leased,
    Left,
    Observed,
    OffsetNote,
    OffsetsMoved,
    Prepared,
    Transaction,
    TxnStanding,
    TxnState,
)
from onceflow.errors import invariant

Step = Begun | Prepared | Committed | Aborted | Ended
"""Changes that move a transaction on."""

_S = TxnState

STEPS: dict[type[Step], dict[TxnState | None, TxnState]] = {
    Begun: {None: _S.BEGUN},
    Prepared: {None: _S.PREPARED, _S.BEGUN: _S.PREPARED},
    Committed: {
        None: _S.COMMITTED,
        _S.BEGUN: _S.COMMITTED,
        _S.PREPARED: _S.COMMITTED,
        # Ended without a recorded decision: what was decided is learned later, and kept.
        _S.ENDED: _S.ENDED,
    },
    Aborted: {
        None: _S.ABORTED,
        _S.BEGUN: _S.ABORTED,
        _S.PREPARED: _S.ABORTED,
        _S.ENDED: _S.ENDED,
    },
    Ended: {
        _S.BEGUN: _S.ENDED,
        _S.PREPARED: _S.ENDED,
        _S.COMMITTED: _S.ENDED,
        _S.ABORTED: _S.ENDED,
    },
}
"""Per change: the states in which it moves a transaction on, and the state after each. None: not
recorded yet. In any other state the change adds nothing to what the register knows."""

DECISIONS: dict[type[Change], Decision] = {
    Committed: Decision.COMMIT,
    Aborted: Decision.ABORT,
}
"""Changes that record a decision."""


def judge(known: Transaction | None, step: Step) -> tuple[ChangeResult, TxnState | None]:
    """Return what a step does to a transaction, and the state that follows if it is applied."""
    state = None if known is None else known.state
    told = DECISIONS.get(type(step))
    recorded = Decision.NONE if known is None else known.decision
    if told is not None and recorded is not Decision.NONE:
        return (ChangeResult.ALREADY if told is recorded else ChangeResult.CONTRADICTS), None
    following = STEPS[type(step)].get(state)
    return (ChangeResult.ALREADY if following is None else ChangeResult.APPLIED), following


def moved(
    known: Transaction | None, step: Step, state: TxnState, told_unix_ms: int, index: int
) -> Transaction:
    """Return the transaction after a step that ``judge`` accepted."""
    before = known or Transaction(
        0, step.incarnation, step.commit_epoch, state, begun_unix_ms=told_unix_ms
    )
    after = msgspec.structs.replace(before, state=state, index=index)
    match step:
        case Begun():
            after = msgspec.structs.replace(
                after, partitions=step.partitions, participants=step.participants
            )
        case Prepared():
            after = msgspec.structs.replace(
                after,
                partitions=step.partitions,
                participants=[name for name, _ in step.branches],
                branches=step.branches,
                marker=step.marker,
            )
        case Committed() | Aborted():
            marker = step.marker if isinstance(step, Committed) else ""
            after = msgspec.structs.replace(
                after,
                decision=DECISIONS[type(step)],
                marker=marker or before.marker,
                decided_by=step.by,
                decided_unix_ms=told_unix_ms,
            )
        case Ended():
            pass
    invariant(
        before.decision in (Decision.NONE, after.decision),
        "INV-META-1: a decision once recorded never changes",
        recorded=before.decision,
        told=after.decision,
    )
    return after


def noted(
    known: Transaction | None, found: Heuristic, told_unix_ms: int, index: int
) -> Transaction | None:
    """Return the transaction with a heuristic outcome, None if it has this very one already.

    A transaction that is not recorded counts as ended: nothing more is expected of it.
    """
    before = known or Transaction(
        0, found.incarnation, found.commit_epoch, TxnState.ENDED, begun_unix_ms=told_unix_ms
    )
    note = HeuristicNote(found.participant, found.finding, found.detail, found.by, told_unix_ms)
    same = (found.participant, found.finding, found.detail)
    if any((each.participant, each.finding, each.detail) == same for each in before.heuristics):
        return None
    return msgspec.structs.replace(before, heuristics=[*before.heuristics, note], index=index)


Key = tuple[str, int]
"""Incarnation and commit epoch."""

_CAPACITY = {
    TxnStanding.OPEN: limits.COORDINATOR_OPEN_MAX,
    TxnStanding.HEURISTIC: limits.COORDINATOR_HEURISTICS_MAX,
    TxnStanding.ENDED: limits.COORDINATOR_ENDED_KEPT,
}


def standing_of(transaction: Transaction) -> TxnStanding:
    """Return whether a transaction is open, heuristic or ended in order."""
    if transaction.state is not TxnState.ENDED:
        return TxnStanding.OPEN
    return TxnStanding.HEURISTIC if transaction.heuristics else TxnStanding.ENDED


@dataclass(frozen=True, slots=True)
class When:
    """When a command is applied: log index, log time, and the wall clock of its sender."""

    index: int
    log_time_ms: int
    told_unix_ms: int


def _empty() -> dict[TxnStanding, dict[Key, Transaction]]:
    return {standing: {} for standing in TxnStanding}


@dataclass(slots=True)
class AppRecord:
    """The register's record of one application.

    scope: identity. name: the application's name in its last report. moves: how many transactions
    were placed, which numbers them. transactions: by standing, in the order of their sequence.
    forgotten: per incarnation the epoch up to which transactions were dropped.
    """

    scope: str
    name: str
    moves: int = 0
    transactions: dict[TxnStanding, dict[Key, Transaction]] = field(default_factory=_empty)
    offsets: dict[tuple[str, int], OffsetNote] = field(
        default_factory=dict[tuple[str, int], OffsetNote]
    )
    leases: dict[str, Lease] = field(default_factory=dict[str, Lease])
    forgotten: dict[str, int] = field(default_factory=dict[str, int])

    def copy(self) -> AppRecord:
        """Return an independent record with the same content."""
        return AppRecord(
            self.scope,
            self.name,
            self.moves,
            {standing: dict(rows) for standing, rows in self.transactions.items()},
            dict(self.offsets),
            dict(self.leases),
            dict(self.forgotten),
        )

    def find(self, incarnation: str, commit_epoch: int) -> Transaction | None:
        """Return a transaction wherever it stands, None if it is not in the register."""
        key = (incarnation, commit_epoch)
        for rows in self.transactions.values():
            if key in rows:
                return rows[key]
        return None

    def is_forgotten(self, incarnation: str, commit_epoch: int) -> bool:
        """Whether a transaction may have ended and been dropped."""
        return commit_epoch <= self.forgotten.get(incarnation, -1)

    def apply(self, change: Change, when: When) -> ChangeResult:
        """Carry out a change that is within the bounds of ``machine.fault_of``."""
        match change:
            case Observed():
                return ChangeResult.APPLIED
            case Left():
                gone = self.leases.pop(change.incarnation, None)
                return ChangeResult.ALREADY if gone is None else ChangeResult.APPLIED
            case Leased():
                return self._lease(change, when)
            case OffsetsMoved():
                return self._move_offsets(change, when)
            case Heuristic():
                return self._note(change, when)
            case _:
                return self._step(change, when)

    def expire(self, log_time_ms: int) -> None:
        """Drop the leases that ran out."""
        for incarnation in [*self.expired(log_time_ms)]:
            del self.leases[incarnation]

    def expired(self, log_time_ms: int) -> list[str]:
        """Return the incarnations whose leases ran out."""
        return [each for each, row in self.leases.items() if row.expires_log_ms <= log_time_ms]

    def _step(self, step: Step, when: When) -> ChangeResult:
        known = self.find(step.incarnation, step.commit_epoch)
        if isinstance(step, Ended):
            self._end_earlier(step, when)
            if step.commit_epoch == EVERY_EPOCH:
                # The fenced owner may still report an epoch, which nobody would ever end.
                self._forget(step.incarnation, EVERY_EPOCH)
        if known is None and None not in STEPS[type(step)]:
            return ChangeResult.ALREADY
        if known is None and self.is_forgotten(step.incarnation, step.commit_epoch):
            return ChangeResult.FORGOTTEN
        outcome, state = judge(known, step)
        if outcome is not ChangeResult.APPLIED or state is None:
            return outcome
        after = moved(known, step, state, when.told_unix_ms, when.index)
        return self._place(known, after)

    def _end_earlier(self, last: Ended, when: When) -> None:
        earlier = [
            row
            for row in self.transactions[TxnStanding.OPEN].values()
            if row.incarnation == last.incarnation and row.commit_epoch < last.commit_epoch
        ]
        for row in earlier:
            after = moved(row, last, TxnState.ENDED, when.told_unix_ms, when.index)
            self._place(row, after)

    def _note(self, found: Heuristic, when: When) -> ChangeResult:
        known = self.find(found.incarnation, found.commit_epoch)
        after = noted(known, found, when.told_unix_ms, when.index)
        if after is None:
            return ChangeResult.ALREADY
        if len(after.heuristics) > limits.COORDINATOR_NOTES_MAX:
            return ChangeResult.FULL
        return self._place(known, after)

    def _place(self, before: Transaction | None, after: Transaction) -> ChangeResult:
        """Store ``after`` under its standing, in place of ``before``."""
        key = (after.incarnation, after.commit_epoch)
        to = standing_of(after)
        rows = self.transactions[to]
        if before is not None and standing_of(before) is to:
            rows[key] = msgspec.structs.replace(after, sequence=before.sequence)
            return ChangeResult.APPLIED
        if len(rows) >= _CAPACITY[to]:
            if to is not TxnStanding.ENDED:
                return ChangeResult.FULL
            self._forget_oldest()
        if before is not None:
            del self.transactions[standing_of(before)][key]
        self.moves += 1
        rows[key] = msgspec.structs.replace(after, sequence=self.moves)
        return ChangeResult.APPLIED

    def _forget_oldest(self) -> None:
        """Drop the transaction that ended first."""
        rows = self.transactions[TxnStanding.ENDED]
        incarnation, commit_epoch = next(iter(rows))
        dropped = rows.pop((incarnation, commit_epoch))
        invariant(
            dropped.state is TxnState.ENDED and not dropped.heuristics,
            "INV-META-2: in-doubt and heuristic transactions are never dropped",
            transaction=(incarnation, commit_epoch),
        )
        self._forget(incarnation, commit_epoch)

    def _forget(self, incarnation: str, commit_epoch: int) -> None:
        """Open no transaction of an incarnation up to this epoch any more."""
        last = self.forgotten.pop(incarnation, -1)
        self.forgotten[incarnation] = max(last, commit_epoch)
        if len(self.forgotten) > limits.COORDINATOR_FORGOTTEN_KEPT:
            del self.forgotten[next(iter(self.forgotten))]

    def _lease(self, leased: Leased, when: When) -> ChangeResult:
        is_full = len(self.leases) >= limits.COORDINATOR_WORKERS_MAX
        if is_full and leased.incarnation not in self.leases:
            return ChangeResult.FULL
        self.leases[leased.incarnation] = Lease(
            leased.incarnation,
            leased.worker,
            leased.host,
            leased.pid,
            when.log_time_ms + leased.lease_ms,
            when.told_unix_ms,
        )
        return ChangeResult.APPLIED

    def _move_offsets(self, told: OffsetsMoved, when: When) -> ChangeResult:
        outcome = ChangeResult.APPLIED
        for topic, number, offset in told.rows:
            known = self.offsets.get((topic, number))
            if known is not None and self._is_late(known, told, offset):
                continue
            if known is None and len(self.offsets) >= limits.COORDINATOR_PARTITIONS_MAX:
                outcome = ChangeResult.FULL
                continue
            self.offsets[topic, number] = OffsetNote(
                topic,
                number,
                offset,
                told.marker,
                told.incarnation,
                told.commit_epoch,
                when.told_unix_ms,
            )
        return outcome

    def _is_late(self, known: OffsetNote, told: OffsetsMoved, offset: int) -> bool:
        """Whether a report of an offset is out of date.

        Of two owners the living one with the higher offset is believed: offsets go back only when
        somebody resets them, and that is done while no worker of the application runs.
        """
        if known.incarnation == told.incarnation:
            return told.commit_epoch < known.commit_epoch
        return offset < known.offset and known.incarnation in self.leases


@dataclass(slots=True)
class Content:
    """All that a replica's register holds.

    apps: by scope. alarms: the last ones; alarms_total counts all. log_time_ms: that of the last
    command. next_sweep_ms: log time of the next search for leases that ran out.
    """

    log_time_ms: int = 0
    next_sweep_ms: int = 0
    alarms_total: int = 0
    apps: dict[str, AppRecord] = field(default_factory=dict[str, AppRecord])
    alarms: list[Alarm] = field(default_factory=list["Alarm"])
