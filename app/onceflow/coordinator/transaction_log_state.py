"""Stores the transactions, offsets and worker leases that one application has reported.

Workers and tools send reports to the coordinator's transaction log. Reports may be late, out of
order or missing. For example, a transaction may be reported as prepared but never as begun.
``TRANSITIONS`` lists the reports that advance a transaction. All other reports have no effect. A
commit or abort decision never changes (INV-META-1).

An ``AppTxnLogState`` changes only when the replicated log applies commands. It holds immutable
values in insertion-ordered dictionaries. So the same changes always give the same state, and
copying the dictionaries copies the state.

Each transaction has a ``TxnCategory``: open, cleanly ended, or heuristic (a sink may disagree with
Kafka). Open and heuristic transactions are never dropped. Cleanly ended transactions are dropped
when they get old. For each worker instance, the log remembers the highest transaction number that
it has dropped. A late report therefore cannot reopen a dropped transaction.

This module must never import anything that does I/O.
"""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from onceflow.coordinator import limits
from onceflow.coordinator.messages import (
    EVERY_EPOCH,
    Aborted,
    Begun,
    Committed,
    ConflictingDecisionAlarm,
    Ended,
    Heuristic,
    HeuristicOutcomeEntry,
    Leased,
    Left,
    Observed,
    OffsetEntry,
    OffsetsMoved,
    Prepared,
    TxnCategory,
    TxnDecision,
    TxnEntry,
    TxnLogChange,
    TxnLogChangeResult,
    TxnState,
    WorkerLease,
)
from onceflow.errors import invariant

TxnStep = Begun | Prepared | Committed | Aborted | Ended
"""A worker's report that a transaction has reached another step of two-phase commit."""

_S = TxnState

TRANSITIONS: dict[type[TxnStep], dict[TxnState | None, TxnState]] = {
    Begun: {None: _S.BEGUN},
    Prepared: {None: _S.PREPARED, _S.BEGUN: _S.PREPARED},
    Committed: {
        None: _S.COMMITTED,
        _S.BEGUN: _S.COMMITTED,
        _S.PREPARED: _S.COMMITTED,
        # Ended without a recorded decision: store the decision if it is reported later.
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
"""Maps each type of report to its state transitions, as ``{old state: new state}``.

The old state None means that the transaction is not recorded yet. A report has no effect in a state
that is not listed.
"""

DECISIONS: dict[type[TxnLogChange], TxnDecision] = {
    Committed: TxnDecision.COMMIT,
    Aborted: TxnDecision.ABORT,
}
"""Maps the report types ``Committed`` and ``Aborted`` to the decision that each one records."""


def evaluate_txn_transition(
    known: TxnEntry | None, step: TxnStep
) -> tuple[TxnLogChangeResult, TxnState | None]:
    """Decide how a worker's report changes a transaction. Return (result code, new state).

    ``step`` is the report. ``known`` is the transaction's log entry, or None if it has none yet.
    The new state is None if the report has no effect.
    """
    state = None if known is None else known.state
    reported = DECISIONS.get(type(step))
    recorded = TxnDecision.NONE if known is None else known.decision
    if reported is not None and recorded is not TxnDecision.NONE:
        return (
            TxnLogChangeResult.ALREADY if reported is recorded else TxnLogChangeResult.CONTRADICTS
        ), None
    following = TRANSITIONS[type(step)].get(state)
    return (
        TxnLogChangeResult.ALREADY if following is None else TxnLogChangeResult.APPLIED
    ), following


def apply_txn_transition(
    known: TxnEntry | None, step: TxnStep, state: TxnState, reported_unix_ms: int, index: int
) -> TxnEntry:
    """Return a copy of a transaction's log entry, updated with a worker's report.

    Args:
        known: the current entry, or None to create an entry.
        step: the report. ``evaluate_txn_transition`` must have accepted it.
        state: the transaction's new state.
        reported_unix_ms: the sender's wall-clock time.
        index: the position of the report's command in the replicated log.
    """
    before = known or TxnEntry(
        0, step.incarnation, step.commit_epoch, state, begun_unix_ms=reported_unix_ms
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
                decided_unix_ms=reported_unix_ms,
            )
        case Ended():
            pass
    invariant(
        before.decision in (TxnDecision.NONE, after.decision),
        "INV-META-1: a decision once recorded never changes",
        recorded=before.decision,
        told=after.decision,
    )
    return after


def add_heuristic_outcome(
    known: TxnEntry | None, heuristic: Heuristic, reported_unix_ms: int, index: int
) -> TxnEntry | None:
    """Return a transaction's log entry with a heuristic outcome added.

    A heuristic outcome is a report that a sink and Kafka may disagree about whether the
    transaction committed.

    ``known`` is the current entry, which is not modified. If it is None, a new entry is
    created. Return None if ``known`` already contains the same report.
    """
    # A new entry starts as ENDED, because no further reports are expected.
    before = known or TxnEntry(
        0,
        heuristic.incarnation,
        heuristic.commit_epoch,
        TxnState.ENDED,
        begun_unix_ms=reported_unix_ms,
    )
    entry = HeuristicOutcomeEntry(
        heuristic.participant, heuristic.finding, heuristic.detail, heuristic.by, reported_unix_ms
    )
    same = (heuristic.participant, heuristic.finding, heuristic.detail)
    if any((each.participant, each.finding, each.detail) == same for each in before.heuristics):
        return None
    return msgspec.structs.replace(before, heuristics=[*before.heuristics, entry], index=index)


TxnKey = tuple[str, int]
"""Identifies a transaction by its worker instance (incarnation) and its epoch number."""

_CAPACITY = {
    TxnCategory.OPEN: limits.COORDINATOR_OPEN_MAX,
    TxnCategory.HEURISTIC: limits.COORDINATOR_HEURISTICS_MAX,
    TxnCategory.ENDED: limits.COORDINATOR_ENDED_KEPT,
}


def categorize_txn(transaction: TxnEntry) -> TxnCategory:
    """Return the category under which the log stores and lists a transaction.

    A transaction is ``OPEN`` until it ends. It then becomes ``HEURISTIC`` if a sink may
    disagree with Kafka about the outcome, and ``ENDED`` otherwise.
    """
    if transaction.state is not TxnState.ENDED:
        return TxnCategory.OPEN
    return TxnCategory.HEURISTIC if transaction.heuristics else TxnCategory.ENDED


@dataclass(frozen=True, slots=True)
class LogCommandTimestamps:
    """The index and the timestamps of a command in the coordinator's replicated log.

    Fields:
        index: the index of the log entry that contains the command.
        log_time_ms: the time recorded in the log, which is the same on every coordinator
            node. Leases expire by this time.
        told_unix_ms: the wall-clock time that the command's sender reported.
    """

    index: int
    log_time_ms: int
    told_unix_ms: int


def _create_empty_txns_by_category() -> dict[TxnCategory, dict[TxnKey, TxnEntry]]:
    return {category: {} for category in TxnCategory}


@dataclass(slots=True)
class AppTxnLogState:
    """The transactions, offsets and worker leases that one application has reported.

    Each transaction is in one of three categories: open, ended, or heuristic (a sink and
    Kafka may disagree about its outcome).

    Fields:
        scope: a unique id for the application on its Kafka cluster.
        name: the application's name, from its last report.
        moves: counts how often a transaction has entered a category. The count at that
            moment becomes the transaction's sequence number.
        transactions: the transactions of each category, ordered by sequence number.
        forgotten: maps each worker instance to a transaction number (epoch). The log may
            have dropped the instance's transactions up to that number, and a late report
            cannot reopen them.
    """

    scope: str
    name: str
    moves: int = 0
    transactions: dict[TxnCategory, dict[TxnKey, TxnEntry]] = field(
        default_factory=_create_empty_txns_by_category
    )
    offsets: dict[tuple[str, int], OffsetEntry] = field(
        default_factory=dict[tuple[str, int], OffsetEntry]
    )
    leases: dict[str, WorkerLease] = field(default_factory=dict[str, WorkerLease])
    forgotten: dict[str, int] = field(default_factory=dict[str, int])

    def copy(self) -> AppTxnLogState:
        """Return an independent copy of this state."""
        return AppTxnLogState(
            self.scope,
            self.name,
            self.moves,
            {category: dict(rows) for category, rows in self.transactions.items()},
            dict(self.offsets),
            dict(self.leases),
            dict(self.forgotten),
        )

    def find_transaction(self, incarnation: str, commit_epoch: int) -> TxnEntry | None:
        """Return the log entry of a transaction, or None if the log has no such entry."""
        key = (incarnation, commit_epoch)
        for rows in self.transactions.values():
            if key in rows:
                return rows[key]
        return None

    def is_forgotten(self, incarnation: str, commit_epoch: int) -> bool:
        """Return whether a transaction is so old that the log may have dropped its entry.

        The log drops only transactions that have ended.
        """
        return commit_epoch <= self.forgotten.get(incarnation, -1)

    def apply(self, change: TxnLogChange, when: LogCommandTimestamps) -> TxnLogChangeResult:
        """Apply one report from a worker to this state, and return the result.

        The caller must have validated the report with ``find_command_error``.
        """
        match change:
            case Observed():
                return TxnLogChangeResult.APPLIED
            case Left():
                gone = self.leases.pop(change.incarnation, None)
                return TxnLogChangeResult.ALREADY if gone is None else TxnLogChangeResult.APPLIED
            case Leased():
                return self._renew_lease(change, when)
            case OffsetsMoved():
                return self._record_offsets(change, when)
            case Heuristic():
                return self._record_heuristic(change, when)
            case _:
                return self._record_txn_transition(change, when)

    def drop_expired_leases(self, log_time_ms: int) -> None:
        """Remove the worker leases that have expired at ``log_time_ms``."""
        for incarnation in [*self.find_expired_leases(log_time_ms)]:
            del self.leases[incarnation]

    def find_expired_leases(self, log_time_ms: int) -> list[str]:
        """Return the ids of the worker instances whose leases have expired at ``log_time_ms``."""
        return [each for each, row in self.leases.items() if row.expires_log_ms <= log_time_ms]

    def _record_txn_transition(
        self, step: TxnStep, when: LogCommandTimestamps
    ) -> TxnLogChangeResult:
        known = self.find_transaction(step.incarnation, step.commit_epoch)
        if isinstance(step, Ended):
            self._end_earlier_epochs(step, when)
            if step.commit_epoch == EVERY_EPOCH:
                # The fenced owner may still report an epoch, which nobody would ever end.
                self._mark_epochs_pruned(step.incarnation, EVERY_EPOCH)
        if known is None and None not in TRANSITIONS[type(step)]:
            return TxnLogChangeResult.ALREADY
        if known is None and self.is_forgotten(step.incarnation, step.commit_epoch):
            return TxnLogChangeResult.FORGOTTEN
        outcome, state = evaluate_txn_transition(known, step)
        if outcome is not TxnLogChangeResult.APPLIED or state is None:
            return outcome
        after = apply_txn_transition(known, step, state, when.told_unix_ms, when.index)
        return self._store_transaction(known, after)

    def _end_earlier_epochs(self, last: Ended, when: LogCommandTimestamps) -> None:
        earlier = [
            row
            for row in self.transactions[TxnCategory.OPEN].values()
            if row.incarnation == last.incarnation and row.commit_epoch < last.commit_epoch
        ]
        for row in earlier:
            after = apply_txn_transition(row, last, TxnState.ENDED, when.told_unix_ms, when.index)
            self._store_transaction(row, after)

    def _record_heuristic(
        self, heuristic: Heuristic, when: LogCommandTimestamps
    ) -> TxnLogChangeResult:
        known = self.find_transaction(heuristic.incarnation, heuristic.commit_epoch)
        after = add_heuristic_outcome(known, heuristic, when.told_unix_ms, when.index)
        if after is None:
            return TxnLogChangeResult.ALREADY
        if len(after.heuristics) > limits.COORDINATOR_NOTES_MAX:
            return TxnLogChangeResult.FULL
        return self._store_transaction(known, after)

    def _store_transaction(self, before: TxnEntry | None, after: TxnEntry) -> TxnLogChangeResult:
        """Replace a transaction's old log entry, ``before``, with the updated entry, ``after``.

        The entry moves to another category (open, heuristic or ended) if necessary.
        """
        key = (after.incarnation, after.commit_epoch)
        to = categorize_txn(after)
        rows = self.transactions[to]
        if before is not None and categorize_txn(before) is to:
            rows[key] = msgspec.structs.replace(after, sequence=before.sequence)
            return TxnLogChangeResult.APPLIED
        if len(rows) >= _CAPACITY[to]:
            if to is not TxnCategory.ENDED:
                return TxnLogChangeResult.FULL
            self._drop_oldest_ended_transaction()
        if before is not None:
            del self.transactions[categorize_txn(before)][key]
        self.moves += 1
        rows[key] = msgspec.structs.replace(after, sequence=self.moves)
        return TxnLogChangeResult.APPLIED

    def _drop_oldest_ended_transaction(self) -> None:
        """Drop the transaction that ended first."""
        rows = self.transactions[TxnCategory.ENDED]
        incarnation, commit_epoch = next(iter(rows))
        dropped = rows.pop((incarnation, commit_epoch))
        invariant(
            dropped.state is TxnState.ENDED and not dropped.heuristics,
            "INV-META-2: in-doubt and heuristic transactions are never dropped",
            transaction=(incarnation, commit_epoch),
        )
        self._mark_epochs_pruned(incarnation, commit_epoch)

    def _mark_epochs_pruned(self, incarnation: str, commit_epoch: int) -> None:
        """Remember that a worker instance's transactions up to ``commit_epoch`` have ended.

        The log eventually drops its entries for ended transactions. Without this mark, a
        delayed report about such a transaction would look new, and would reopen it.
        """
        last = self.forgotten.pop(incarnation, -1)
        self.forgotten[incarnation] = max(last, commit_epoch)
        if len(self.forgotten) > limits.COORDINATOR_FORGOTTEN_KEPT:
            del self.forgotten[next(iter(self.forgotten))]

    def _renew_lease(self, leased: Leased, when: LogCommandTimestamps) -> TxnLogChangeResult:
        is_full = len(self.leases) >= limits.COORDINATOR_WORKERS_MAX
        if is_full and leased.incarnation not in self.leases:
            return TxnLogChangeResult.FULL
        self.leases[leased.incarnation] = WorkerLease(
            leased.incarnation,
            leased.worker,
            leased.host,
            leased.pid,
            when.log_time_ms + leased.lease_ms,
            when.told_unix_ms,
        )
        return TxnLogChangeResult.APPLIED

    def _record_offsets(
        self, report: OffsetsMoved, when: LogCommandTimestamps
    ) -> TxnLogChangeResult:
        outcome = TxnLogChangeResult.APPLIED
        for topic, number, offset in report.rows:
            known = self.offsets.get((topic, number))
            if known is not None and self._is_stale_offset(known, report, offset):
                continue
            if known is None and len(self.offsets) >= limits.COORDINATOR_PARTITIONS_MAX:
                outcome = TxnLogChangeResult.FULL
                continue
            self.offsets[topic, number] = OffsetEntry(
                topic,
                number,
                offset,
                report.marker,
                report.incarnation,
                report.commit_epoch,
                when.told_unix_ms,
            )
        return outcome

    def _is_stale_offset(self, known: OffsetEntry, report: OffsetsMoved, offset: int) -> bool:
        """Return whether ``report`` is outdated, so that its ``offset`` must be ignored.

        Reports can arrive out of order. ``known`` is the offset that is currently recorded for the
        same partition.
        """
        if known.incarnation == report.incarnation:
            return report.commit_epoch < known.commit_epoch
        # Only a reset lowers offsets, and no worker runs during a reset. So while the known
        # offset's worker has a lease, a lower offset must be older.
        return offset < known.offset and known.incarnation in self.leases


@dataclass(slots=True)
class TxnLogState:
    """The whole transaction log, as one coordinator node holds it in memory.

    Fields:
        log_time_ms: the time of the last command, by the replicated log's clock.
        next_sweep_ms: the time of the next check for expired worker leases, by the same clock.
        alarms_total: the number of alarms ever raised. An alarm means that a transaction was
            reported as both committed and aborted.
        apps: the state of each application, by its unique id (scope).
        alarms: the most recent alarms.
    """

    log_time_ms: int = 0
    next_sweep_ms: int = 0
    alarms_total: int = 0
    apps: dict[str, AppTxnLogState] = field(default_factory=dict[str, AppTxnLogState])
    alarms: list[ConflictingDecisionAlarm] = field(default_factory=list["ConflictingDecisionAlarm"])
