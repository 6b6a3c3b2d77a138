"""The state machine that decides when a worker begins, commits and aborts transactions.

It also decides when partitions are taken over and released, and when two-phase sinks
prepare. It receives events, and returns actions (effects) for the engine to perform. This
module must never import a clock, threads or I/O.

**Epochs.** An epoch is the work of one Kafka transaction. It commits only after all
delivered records are finished. Otherwise it is aborted, and reprocessed from the
committed offsets. So no commit skips an unfinished record.

No record is processed while an epoch commits. Kafka would accept the next epoch's sends
during that time. But tables, aggregates, timers and sinks would then hold changes of two
epochs, and an abort would have to undo the later epoch too.

**Rebalances.** The assignment never changes during an epoch (INV-EPOCH-4). A request to
rebalance or stop is stored in ``PendingAssignmentChanges``, and pauses record delivery.
After the epoch, ``_apply_pending_requests`` works in this fixed order:

1. Forget the lost partitions.
2. Release the departing partitions.
3. Stop, if a stop was requested.
4. Take over the new partitions.
5. Resume record delivery.

**Two-phase sinks.** The sinks prepare after the epoch's output is produced, and before
Kafka commits. Once Kafka has committed, the sinks commit while later epochs run. After an
abort, the sinks may roll back only when the Kafka transaction has certainly ended. The
rollback therefore waits until ``_apply_pending_requests`` runs.

**Unknown outcomes.** If a commit's outcome is unknown or the producer is unusable, the
state becomes RESOLVING. The worker creates a new producer, which fences the old producer.
The worker then reads the offset metadata (commit markers) to learn what was committed.

**Fencing.** A worker can learn from the commit markers or from a sink that it was fenced.
It then acts as if it had lost all its partitions and had been assigned them again.

The sinks may also reject the worker's instance id (see `sink_txn_state`). The worker then
drops all partitions without releasing them, and takes them over under a new id. From
outside, it looks as if the worker had crashed between two epochs and restarted. So
takeovers need no special case for a new id.

Every valid pair of state and event is in ``CommitStateMachine.TRANSITIONS`` or in
``IGNORED``. Any other pair is a bug, and violates an invariant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import ClassVar, Final

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import (
    BETWEEN_EPOCHS,
    BUSY,
    COMMITTING,
    IGNORED,
    LIVE,
    TERMINAL,
    UNDECIDED,
    EpochState,
    is_stale_event,
)
from onceflow.decisions.commit.offset_selection import OffsetSelector
from onceflow.decisions.commit.offset_tracking import (
    OwnedPartitionPosition,
    PendingTransaction,
    TransactionPurpose,
    TransactionVerdict,
    advance_positions,
    build_commit_offsets,
    build_first_commit_positions,
    determine_commit_outcome,
    mark_positions_released,
    reset_attempt_counts,
)
from onceflow.decisions.commit.pending_rebalance_and_stop import (
    CleanHandoverPossibility,
    PendingAssignmentChanges,
)
from onceflow.decisions.commit.retry_backoff import RetryBackoff
from onceflow.decisions.commit.sink_txn_state import SinkTxnPhase, SinkTxnTracker
from onceflow.decisions.commit.state_machine_effects import EpochEffect
from onceflow.decisions.commit.state_machine_events import EpochEvent
from onceflow.decisions.commit.unknown_outcome_check import (
    CommitOutcomeCheck,
    CommitOutcomeCheckReason,
)
from onceflow.errors import invariant
from onceflow.ids import AttemptId, CommitEpoch, Incarnation, Offset, Partition


class CommitStateMachine:
    """Decides when a worker commits or aborts, and when it takes over or releases partitions.

    The engine passes every event to ``handle`` on one thread, and performs the returned effects in
    order. The first transactional producer must be ready before the first event.

    ``own`` is this worker's instance id, and ``participants`` names the app's two-phase sinks.
    """

    def __init__(self, own: Incarnation, participants: tuple[str, ...] = ()) -> None:
        self._own = own
        """This worker's instance id (incarnation).

        The worker gets a new id if the sinks reject the current one. A new id does not reset
        the transaction numbers or the attempt numbers.
        """
        self._participants: Final = participants
        self.state = EpochState.UNASSIGNED
        """The current state. Only the handlers in ``TRANSITIONS`` and their helpers change it."""
        self.attempt_id = AttemptId(0, 0)
        """Identifies the current attempt to process records. An id is never used twice.

        The id is a pair of counters. The ``assignment`` counter increases when the worker's
        partitions or group membership change. The ``attempt`` counter increases with each abort.
        """
        self.commit_epoch = CommitEpoch(0)
        """The number of the most recently begun Kafka transaction.

        Invariant: two transactions never share a number. If a transaction is empty when a commit is
        due, it stays open for the next records and keeps its number.
        """
        self._claimed: dict[Partition, OwnedPartitionPosition] = {}
        """Maps each partition that this worker owns to its committed offset and metadata.

        Invariant (INV-EPOCH-2): offsets only grow.
        """
        self.committed_offsets: Mapping[Partition, Offset] = {}
        """The offsets of ``_claimed``. A change replaces the mapping, so callers may keep it."""
        self._selector: Final = OffsetSelector(has_two_phase_sinks=bool(participants))
        self._membership = 0
        """Identifies the consumer group metadata that the worker sends with its offset commits.

        The engine saves the group metadata at each assignment, under a sequence number. This value
        is such a number. It changes only between transactions (INV-EPOCH-4).
        """
        self._is_txn_open = False
        """Whether a transaction is open on the producer. Invariant: False while RESOLVING."""
        self._begun_assignment = 0
        """The value of ``attempt_id.assignment`` when the current transaction began.

        It is used to check that the partition assignment has not changed by the time of the commit.
        """
        self._pending: PendingTransaction | None = None
        """The offsets and metadata of the transaction that is being committed, or None.

        The value is set when a commit starts, and cleared when the commit's outcome is known.
        """
        self._isolating: set[Partition] = set()
        """The partitions whose next record is a possible poison pill.

        That record will be processed alone after the next commit.
        """
        self._was_aborted = False
        """Whether a transaction was aborted since the last commit of records."""
        self._requests: Final = PendingAssignmentChanges()
        """The rebalance and stop requests that wait for the current transaction to end.

        ``_apply_pending_requests`` carries them out.
        """
        self.is_rewind_due = False
        """Whether the consumer must seek back after an abort, before records are delivered."""
        self._backoff: Final = RetryBackoff()
        """Computes how long the worker waits after a failure.

        After the wait, the worker delivers records again, or tries again to take over its
        assigned partitions.
        """
        self._stop_message: str | None = None
        """The error message with which the worker exits after the current abort, or None.

        The message is set when a record fails under ``on_error="stop"``.
        """
        self._outcome_check: Final = CommitOutcomeCheck()
        """Tracks whether the worker must ask Kafka what was committed, after a producer failure.

        Invariant: a new transaction begins only after this check is finished.
        """
        self.branch = SinkTxnTracker(participants)
        """Tracks this worker's transaction in the two-phase-commit sinks.

        Invariant: its phase is PREPARE_SENT only during a Kafka transaction.
        """

    @property
    def deferred(self) -> frozenset[Partition]:
        """The assigned partitions whose takeover waits for `DeferredTakeoverDue`."""
        return frozenset(self._requests.deferred)

    def owns_partitions(self, partitions: Iterable[Partition]) -> bool:
        """Return whether this worker owns all of these partitions.

        An assignment is not enough: the worker owns a partition only after it has committed
        an offset for that partition.
        """
        return all(partition in self._claimed for partition in partitions)

    @property
    def committed_attempts(self) -> dict[Partition, int]:
        """Maps each owned partition to the attempt count at its committed offset.

        The count shows how often workers have failed at that offset. Repeated failures at one
        offset point to a poison pill, a record that crashes the worker.
        """
        return {partition: at.attempts for partition, at in self._claimed.items()}

    @property
    def membership(self) -> int:
        """The sequence number of the consumer group metadata to send with offset commits.

        Each partition assignment comes with new group metadata, which the engine saves under a
        sequence number. The engine can discard the metadata with lower numbers than this one.
        """
        return self._membership

    @property
    def pending_transaction(self) -> PendingTransaction | None:
        """The transaction that is being committed and has no known outcome yet, or None."""
        return self._pending

    def handle(self, event: EpochEvent) -> list[EpochEffect]:
        """Handle an event, and return the actions (effects) for the engine to perform in order."""
        key = (self.state, type(event))
        if is_stale_event(event, self.attempt_id, self.commit_epoch) or key in IGNORED:
            return []
        handler = self.TRANSITIONS.get(key)
        invariant(
            handler is not None,
            "INV-EPOCH-6: an event must be valid in the current state",
            state=self.state,
            event=event,
        )
        return [] if handler is None else handler(self, event)

    # Requests from the consumer group and the process.

    def _on_assigned(self, event: ev.PartitionsAssigned) -> list[EpochEffect]:
        self._requests.on_assigned(event.partitions, event.membership, self._claimed.keys())
        return self._handle_rebalance_or_stop()

    def _on_revoke_requested(self, event: ev.RevokeRequested) -> list[EpochEffect]:
        self._requests.on_revoked(event.partitions, self._get_pending_partitions())
        return self._handle_rebalance_or_stop()

    def _on_stop_requested(self, _: ev.StopRequested) -> list[EpochEffect]:
        self._requests.stopping = True
        return self._handle_rebalance_or_stop()

    def _on_store_damaged(self, _: ev.StoreDamaged) -> list[EpochEffect]:
        self._requests.is_restore_due = True
        if self.state in {EpochState.OPEN, *UNDECIDED}:
            return self._abort_epoch()
        return self._handle_rebalance_or_stop()

    def _handle_rebalance_or_stop(self) -> list[EpochEffect]:
        """Carry out a pending rebalance or stop request, or work toward doing so.

        - Between transactions, the request is carried out at once.
        - While records are being processed, a commit is started, and the request waits for it.
        - In any other state, the request waits for the current transaction to end.
        """
        if self.state in BETWEEN_EPOCHS:
            return [*self._cancel_takeover(), *self._apply_pending_requests()]
        return self._start_drain() if self.state is EpochState.OPEN else []

    def _on_revoke_after_stop(self, _: ev.RevokeRequested) -> list[EpochEffect]:
        return [fx.FinishRevoke()]

    def _on_handover_drain_timeout(
        self, _: ev.HandoverDrainTimedOut | ev.RevokeTimedOut
    ) -> list[EpochEffect]:
        """Abort a transaction that delays a revocation or shutdown for too long.

        The abort leaves time to release the partitions cleanly.
        """
        return self._abort_epoch() if self._requests.is_handing_over else []

    def _on_revoke_timeout_before_commit(self, event: ev.RevokeTimedOut) -> list[EpochEffect]:
        """Abort the transaction, because a revocation or shutdown has run out of time.

        Normally, a worker hands over its partitions with a final commit that marks them as
        released. There is no time left for that commit, so the worker skips it.
        """
        if self._requests.is_handing_over:
            self._requests.release_chance = CleanHandoverPossibility.ABANDONED
        return self._on_handover_drain_timeout(event)

    def _on_revoke_timeout_while_ending_txn(self, _: ev.RevokeTimedOut) -> list[EpochEffect]:
        """Stop waiting for the transaction to end, because a revocation or shutdown timed out.

        Revoked partitions are treated as lost. If a shutdown was requested, the worker stops.
        """
        effects: list[EpochEffect] = []
        if self._requests.leaving is not None:
            self._mark_partitions_lost(self._requests.leaving)
            self._requests.leaving = None
            effects.append(fx.FinishRevoke())
        if self._requests.stopping:
            self.state = EpochState.STOPPED
            effects.append(fx.StopWorker())
        return effects

    def _on_partitions_lost_between_epochs(self, event: ev.PartitionsLost) -> list[EpochEffect]:
        known = event.partitions & (self._requests.joining | self._claimed.keys())
        self._mark_partitions_lost(event.partitions)
        if not known:
            return []
        # A transaction that was begun and not used yet ends here: if no partition is left, sends
        # without a record need a transaction of their own.
        return [
            *self._cancel_takeover(),
            *(self._abort_epoch() if self._is_txn_open else self._apply_pending_requests()),
        ]

    def _on_partitions_lost_before_commit(self, event: ev.PartitionsLost) -> list[EpochEffect]:
        self._mark_partitions_lost(event.partitions)
        return self._abort_epoch() if self._requests.lost else []

    def _on_partitions_lost_while_ending_txn(self, event: ev.PartitionsLost) -> list[EpochEffect]:
        self._mark_partitions_lost(event.partitions)
        return []

    def _mark_partitions_lost(self, partitions: frozenset[Partition]) -> None:
        self._requests.on_lost(partitions, self._claimed.keys() | self._get_pending_partitions())

    def _cancel_takeover(self) -> list[EpochEffect]:
        if self.state is not EpochState.TAKING_OVER:
            return []
        # The takeover may just have finished. A new assignment number makes its event stale.
        self.attempt_id = AttemptId(self.attempt_id.assignment + 1, 0)
        return [fx.CancelTakeover()]

    def _get_pending_partitions(self) -> frozenset[Partition]:
        """Return the partitions of the Kafka transaction that is being committed, if any."""
        return frozenset(self._pending.positions) if self._pending is not None else frozenset()

    # Between two epochs.

    def _apply_pending_requests(self) -> list[EpochEffect]:
        """Carry out the waiting rebalance and stop requests, now that a transaction has ended."""
        invariant(
            self._pending is None, "INV-EPOCH-4: the assignment may change only between epochs"
        )
        if self._stop_message is not None:
            return self._stop_worker_after_record_failure(self._stop_message)
        requests = self._requests
        # Only this order is safe: forget lost partitions, release departing partitions, and then
        # stop or continue.
        effects = [*self.branch.roll_back_if_aborted(), *self._forget_partitions(requests.lost)]
        requests.lost.clear()
        if requests.select_partitions_to_release(
            departing := self._select_departing_partitions(), self._claimed
        ):
            positions = mark_positions_released(self._claimed, departing)
            return [
                *effects,
                *self._begin_transaction(),
                *self._commit_transaction(TransactionPurpose.RELEASE, positions),
            ]
        if requests.leaving is not None:
            requests.joining -= requests.leaving
            effects += [*self._forget_partitions(requests.leaving), fx.FinishRevoke()]
            requests.leaving = None
        if requests.stopping:
            return [*effects, *self._stop_worker()]
        requests.release_chance = CleanHandoverPossibility.POSSIBLE
        if requests.is_restore_due:
            requests.is_restore_due = False
            requests.joining |= self._claimed.keys()
            effects += self._forget_partitions(set(self._claimed))
        return [
            *effects,
            *(
                self._replace_incarnation()
                if self.branch.is_fenced
                else self._start_epoch_or_takeover()
            ),
        ]

    def _replace_incarnation(self) -> list[EpochEffect]:
        """Drop all partitions, and take them over again under a new worker instance id.

        This is necessary when the two-phase sinks reject further transactions from the
        current id.
        """
        self._requests.joining |= self._claimed.keys()
        effects = self._forget_partitions(set(self._claimed))
        # Waiting for the sinks costs nothing, because the takeover needs them anyway.
        if self.branch.is_pending:
            self.state = EpochState.FINISHING
            return effects
        self.state, self._is_txn_open = EpochState.RESTARTING, False
        return [*effects, fx.ReplaceIncarnation()]

    def _on_incarnation_replaced(self, event: ev.IncarnationReplaced) -> list[EpochEffect]:
        self._own, self.branch = event.incarnation, SinkTxnTracker(self._participants)
        return self._apply_pending_requests()

    def _on_fenced(self) -> None:
        """Handle the fencing of this worker: schedule a new takeover of all its partitions.

        The worker first drops the partitions, and then takes them over again after a delay.
        """
        self._requests.schedule_repeated_takeover(self._claimed.keys())
        self._backoff.on_stale_membership()

    def _stop_worker_after_record_failure(self, message: str) -> list[EpochEffect]:
        """Stop the worker, because a record has failed under ``on_error="stop"``."""
        requests = self._requests
        if (
            requests.lost
            or self.branch.is_pending
            or not requests.select_partitions_to_release({*self._claimed}, self._claimed)
        ):
            return self._fail_worker(message, exit_code=1)
        # Release the partitions first, or the next owner would count the exit as a crash. A few
        # such exits would make the record a poison pill, even after the agent is fixed.
        positions = mark_positions_released(
            reset_attempt_counts(self._claimed), self._claimed.keys()
        )
        return [
            *self._begin_transaction(),
            *self._commit_transaction(TransactionPurpose.RELEASE, positions),
        ]

    def _select_departing_partitions(self) -> set[Partition]:
        """Return the partitions that the worker can release now, in a revocation or shutdown.

        A shutdown normally releases all partitions. But while a sink may still hold a prepared
        transaction, the worker releases only the partitions that Kafka has revoked.
        """
        departing = self._requests.select_departing_partitions(self._claimed.keys())
        return (
            departing & (self._requests.leaving or set()) if self.branch.is_pending else departing
        )

    def _stop_worker(self) -> list[EpochEffect]:
        """Stop the worker, unless it first has to wait for its sink transaction to end.

        The worker waits, in the state FINISHING, while a sink may still hold a prepared
        transaction. It does not wait if the shutdown has already timed out.
        """
        if (
            self.branch.is_pending
            and self._requests.release_chance is CleanHandoverPossibility.POSSIBLE
        ):
            self.state = EpochState.FINISHING
            return []
        self.state = EpochState.STOPPED
        return [*self._forget_partitions(set(self._claimed)), fx.StopWorker()]

    def _forget_partitions(
        self, partitions: set[Partition] | frozenset[Partition]
    ) -> list[EpochEffect]:
        gone = frozenset(partitions & self._claimed.keys())
        if not gone:
            return []
        for partition in gone:
            self.branch.on_partition_handed_over(self._claimed.pop(partition).released)
        self.committed_offsets = {p: at.offset for p, at in self._claimed.items()}
        self.attempt_id = AttemptId(self.attempt_id.assignment + 1, 0)
        return [fx.DropLostPartitions(gone, self.attempt_id)]

    def _start_epoch_or_takeover(self) -> list[EpochEffect]:
        after_s = self._backoff.take_delay()
        if self._requests.membership is not None:
            self._membership, self._requests.membership = self._requests.membership, None
            self._selector.request_full_commit()
            self.attempt_id = AttemptId(self.attempt_id.assignment + 1, 0)
        effects: list[EpochEffect] = []
        if self.is_rewind_due and self._claimed:
            effects.append(fx.RewindConsumer(self.committed_offsets))
        self.is_rewind_due = False
        if self._requests.joining:
            self.state = EpochState.TAKING_OVER
            self.attempt_id = AttemptId(self.attempt_id.assignment + 1, 0)
            joining = frozenset(self._requests.joining)
            effects.append(fx.BeginPartitionTakeover(self.attempt_id.assignment, joining, after_s))
        elif self._claimed:
            effects += [
                *self._begin_transaction(),
                fx.ResumeRecordDelivery(self.attempt_id, after_s),
            ]
            self.state = EpochState.OPEN
        else:
            self.state = EpochState.UNASSIGNED
        return effects

    def _begin_transaction(self) -> list[EpochEffect]:
        """Begin a transaction, or reuse the open one if it is still empty."""
        invariant(
            self._outcome_check.reason is CommitOutcomeCheckReason.NONE,
            "INV-EPOCH-7: after a producer is replaced, commit markers must be read before the "
            "next epoch",
            question=self._outcome_check.reason,
        )
        self._begun_assignment = self.attempt_id.assignment
        if self._is_txn_open:
            return []
        self._is_txn_open = True
        self.commit_epoch = CommitEpoch(self.commit_epoch + 1)
        return [fx.BeginTransaction(self.commit_epoch)]

    def _on_takeover_deferred(self, event: ev.TakeoverDeferred) -> list[EpochEffect]:
        self._requests.defer(event.partitions)
        return self._handle_rebalance_or_stop()

    def _on_deferred_takeover_due(self, event: ev.DeferredTakeoverDue) -> list[EpochEffect]:
        is_due = self._requests.end_deferral(event.partitions)
        return self._handle_rebalance_or_stop() if is_due else []

    def _on_takeover_completed(self, event: ev.TakeoverCompleted) -> list[EpochEffect]:
        invariant(
            set(event.starts) == self._requests.joining,
            "INV-EPOCH-5: exactly the newly assigned partitions must be claimed",
            joining=self._requests.joining,
            starts=event.starts,
        )
        claimed = {**self._claimed, **build_first_commit_positions(event.starts)}
        return [
            *self._begin_transaction(),
            *self._commit_transaction(TransactionPurpose.CLAIM, claimed),
        ]

    # The end of an epoch.

    def _on_single_record_attempt_due(self, event: ev.SingleRecordAttemptDue) -> list[EpochEffect]:
        invariant(
            event.partition in self._claimed,
            "INV-EPOCH-5: attempts may be recorded only for claimed partitions",
            partition=event.partition,
        )
        self._isolating.add(event.partition)
        return self._start_drain()

    def _start_drain(self, _: ev.CommitDue | None = None) -> list[EpochEffect]:
        self.state = EpochState.DRAINING
        return [fx.PauseAndDrainRecords()]

    def _on_records_drained(self, event: ev.RecordsDrained) -> list[EpochEffect]:
        if event.is_backup_due or event.needs_all_offsets:
            self._selector.request_full_commit()
        positions = advance_positions(
            self._claimed, event, self._isolating, was_aborted=self._was_aborted
        )
        if positions == self._claimed and not event.has_effects:
            # A commit of an empty transaction would be wasted; the next epoch uses the begun one.
            return self._apply_pending_requests()
        self._isolating.clear()
        self._pending = PendingTransaction(TransactionPurpose.RECORDS, self.commit_epoch, positions)
        self.state = EpochState.SEALING
        return [fx.ProduceEpochOutputs(self.commit_epoch)]

    def _on_epoch_outputs_produced(self, event: ev.EpochOutputsProduced) -> list[EpochEffect]:
        self._pending = self._pending and self._pending.with_progress(event)
        if event.rows is ev.SinkRowPresence.NONE:
            return self._commit_records()
        if self.branch.is_pending:
            self.state = EpochState.AWAITING_BRANCH
            return [fx.AwaitEarlierSinkTxns(self.commit_epoch, frozenset([self.branch.number]))]
        self.state = EpochState.PREPARING
        return self.branch.prepare(self.commit_epoch)

    def _commit_records(self, _: ev.SinkTxnPrepared | None = None) -> list[EpochEffect]:
        invariant(
            self._pending is not None,
            "INV-EPOCH-1: an epoch must be drained before it is committed or aborted",
        )
        if self._pending is None:
            return []
        positions = mark_positions_released(
            self._pending.positions, self._select_departing_partitions()
        )
        return self._commit_transaction(TransactionPurpose.RECORDS, positions)

    def _commit_transaction(
        self, kind: TransactionPurpose, positions: Mapping[Partition, OwnedPartitionPosition]
    ) -> list[EpochEffect]:
        invariant(
            self._is_txn_open
            and self._begun_assignment == self.attempt_id.assignment
            and not self._requests.lost,
            "INV-EPOCH-4: the assignment must not change between an epoch's start and commit",
            begun=self._begun_assignment,
            present=self.attempt_id.assignment,
            lost=self._requests.lost,
        )
        k = self.branch.commit_marker_fields
        sorts = self._pending.new_sort_states if self._pending else frozenset[Partition]()
        pending = PendingTransaction(kind, self.commit_epoch, positions, *k, sorts)
        pending.check_includes_partitions(self._claimed.keys())
        self._pending = self._selector.omit_unchanged(pending, self._claimed)
        self.state = (
            EpochState.CLAIMING if kind is TransactionPurpose.CLAIM else EpochState.DECIDING
        )
        offsets = build_commit_offsets(self._pending, self._own, self._claimed)
        return [fx.CommitTransaction(self.commit_epoch, self._membership, offsets)]

    def _on_transaction_ended(self, event: ev.TransactionEnded) -> list[EpochEffect]:
        match event.outcome:
            case ev.CommitOutcome.COMMITTED:
                if event.is_producer_unusable:
                    self._outcome_check.reason = CommitOutcomeCheckReason.COMMITTED
                return self._on_committed()
            case ev.CommitOutcome.NOT_COMMITTED:
                return self._abort_after_unexpected_failure()
            case ev.CommitOutcome.UNKNOWN:
                self._outcome_check.reason = CommitOutcomeCheckReason.OUTCOME
                return self._replace_producer()

    def _on_committed(self) -> list[EpochEffect]:
        """Handle a successful Kafka commit: record the new offsets, and return the next effects."""
        pending, self._pending = self._pending, None
        invariant(pending is not None, "INV-EPOCH-1: only a pending transaction may be committed")
        if pending is None:
            return []
        joined = pending.positions.keys() - self._claimed.keys()
        self._claimed = dict(pending.positions)
        self.committed_offsets = {p: at.offset for p, at in self._claimed.items()}
        self._selector.on_committed(pending)
        self._is_txn_open = False
        self._backoff.on_commit()
        if pending.kind is TransactionPurpose.RECORDS:
            self._was_aborted = False
            self.state = EpochState.APPLYING
            held = frozenset(self._claimed.keys() - self._requests.lost)
            finish = self.branch.on_committed(pending.commit_epoch)
            return [fx.WriteEpochToStores(pending.commit_epoch, held), *finish]
        effects: list[EpochEffect] = []
        if pending.kind is TransactionPurpose.CLAIM:
            # A partition that was lost during the claim is forgotten at once. It joins again if the
            # group gave it back in between.
            held = joined - self._requests.lost
            self._requests.joining -= held
            starts = {partition: self._claimed[partition].offset for partition in held}
            effects += [fx.RewindConsumer(starts)] if starts else []
        return [*effects, *self._continue_after_commit_or_abort()]

    def _on_epoch_written_to_stores(self, _: ev.EpochWrittenToStores) -> list[EpochEffect]:
        return self._continue_after_commit_or_abort()

    def _continue_after_commit_or_abort(self) -> list[EpochEffect]:
        return (
            self._apply_pending_requests()
            if self._outcome_check.reason is CommitOutcomeCheckReason.NONE
            else self._replace_producer()
        )

    # Branches in participants.

    def _on_prepare_failed(self, event: ev.SinkPrepareFailed) -> list[EpochEffect]:
        match event.kind:
            case ev.SinkPrepareFailureKind.SUPERSEDED:
                self._on_fenced()
                return self._abort_epoch()
            case ev.SinkPrepareFailureKind.UNAVAILABLE:
                return self._abort_with_backoff(event)
            case ev.SinkPrepareFailureKind.ROWS:
                return self._abort_after_unexpected_failure()

    def _on_sink_txn_committed(self, event: ev.SinkTxnCommitted) -> list[EpochEffect]:
        self.branch.on_sink_txn_ended(event.commit_epoch, SinkTxnPhase.FINISHING)
        return self._continue_after_sink_txn_ended()

    def _on_sink_txn_rolled_back(self, event: ev.SinkTxnRolledBack) -> list[EpochEffect]:
        self.branch.on_sink_txn_ended(event.commit_epoch, SinkTxnPhase.ROLLING_BACK)
        return self._continue_after_sink_txn_ended()

    def _continue_after_sink_txn_ended(self) -> list[EpochEffect]:
        """Continue after the sinks have committed or rolled back their prepared transaction.

        The worker may have been waiting for this to prepare its next sink transaction, or to
        stop or restart. If it was not waiting, there is nothing to do.
        """
        if self.state is EpochState.AWAITING_BRANCH:
            self.state = EpochState.PREPARING
            return self.branch.prepare(self.commit_epoch)
        return self._apply_pending_requests() if self.state is EpochState.FINISHING else []

    def _on_prepared_sink_txn_missing(self, event: ev.PreparedSinkTxnMissing) -> list[EpochEffect]:
        return self._fail_worker(event.message, exit_code=4)

    # Aborting.

    def _on_record_failed(self, event: ev.RecordFailed) -> list[EpochEffect]:
        self._backoff.on_record_failed(event.reopen_after_s)
        self._stop_message = self._stop_message or event.stop_message
        return self._abort_epoch()

    def _on_offsets_rejected(self, _: ev.OffsetsRejected) -> list[EpochEffect]:
        self._backoff.on_stale_membership()
        return self._abort_epoch()

    def _on_send_failed(self, event: ev.SendFailed) -> list[EpochEffect]:
        self._stop_message = self._stop_message or event.stop_message
        if event.kind is not ev.SendFailureKind.FATAL:
            return (
                self._abort_epoch()
                if event.kind is ev.SendFailureKind.BLAMED
                else self._abort_after_unexpected_failure()
            )
        self._outcome_check.reason = CommitOutcomeCheckReason.ABORTED
        return [*self._drop_attempt(), *self._replace_producer()]

    def _on_send_failed_between_epochs(self, _: ev.SendFailed) -> list[EpochEffect]:
        """Replace a producer that failed between transactions.

        If the worker is taking over newly assigned partitions, cancel that takeover.
        """
        self._outcome_check.reason = CommitOutcomeCheckReason.ABORTED
        return [*self._cancel_takeover(), *self._replace_producer()]

    def _on_send_failed_after_commit(self, _: ev.SendFailed) -> list[EpochEffect]:
        self._outcome_check.reason = CommitOutcomeCheckReason.COMMITTED
        return []

    def _abort_after_unexpected_failure(
        self, _: ev.DrainTimedOut | None = None
    ) -> list[EpochEffect]:
        """Abort the transaction, and delay the next attempt if the previous one aborted too.

        Without a delay, the same problem could abort the next attempt immediately.
        """
        self._backoff.on_unexpected_abort()
        return self._abort_epoch()

    def _abort_with_backoff(
        self, _: ev.SinkPrepareFailed | ev.EarlierSinkTxnsTimedOut
    ) -> list[EpochEffect]:
        """Abort because a sink is unavailable, and retry with exponential back-off."""
        self._backoff.on_two_phase_sink_failed()
        return self._abort_epoch()

    def _abort_epoch(self, _: ev.RewindRequested | None = None) -> list[EpochEffect]:
        effects = self._drop_attempt()
        self.state = EpochState.ABORTING
        return [*effects, fx.AbortTransaction(self.commit_epoch)]

    def _drop_attempt(
        self, sends: fx.AbortedSendAction = fx.AbortedSendAction.REPEAT
    ) -> list[EpochEffect]:
        """Discard the uncommitted work of the current transaction.

        The caller must still end the transaction in Kafka.

        Some sends, such as those from a timer, have no input record, so reprocessing the input
        would not repeat them. ``sends`` decides what happens to these sends. By default, they
        are repeated in the next transaction.
        """
        kind = TransactionPurpose.RECORDS if self._pending is None else self._pending.kind
        self._pending = None
        self.branch.drop()
        self._selector.request_full_commit()
        self._was_aborted = True
        self._isolating.clear()
        self._backoff.count_abort()
        if kind is TransactionPurpose.RELEASE:
            self._requests.release_chance = CleanHandoverPossibility.ABANDONED
        if kind is not TransactionPurpose.RECORDS:
            # After a failed claim the stores are closed, because the partitions may not return.
            return [fx.CancelTakeover()] if kind is TransactionPurpose.CLAIM else []
        self.is_rewind_due = True
        self.attempt_id = AttemptId(self.attempt_id.assignment, self.attempt_id.attempt + 1)
        close = [fx.PauseAndDrainRecords()] if self.state is EpochState.OPEN else []
        return [*close, fx.DiscardUncommittedWork(self.attempt_id, sends)]

    def _on_aborted(self, event: ev.AbortCompleted) -> list[EpochEffect]:
        self._is_txn_open = False
        if event.is_producer_unusable:
            self._outcome_check.reason = CommitOutcomeCheckReason.ABORTED
        return self._continue_after_commit_or_abort()

    # Unusable producers and unknown outcomes.

    def _replace_producer(self) -> list[EpochEffect]:
        self._is_txn_open = False
        self._selector.request_full_commit()
        self.state = EpochState.RESOLVING
        return [fx.ReplaceProducer()]

    def _read_commit_markers(self, _: ev.ProducerReady | None = None) -> list[EpochEffect]:
        partitions = (self._claimed.keys() | self._get_pending_partitions()) - self._requests.lost
        if not partitions:
            return self._skip_commit_outcome_check()
        return [fx.ReadCommitMarkers(self._outcome_check.start_commit_marker_read(partitions))]

    def _skip_commit_outcome_check(self) -> list[EpochEffect]:
        """Stop checking whether the last commit succeeded, because all partitions were lost.

        The check reads the commit markers of the worker's partitions, and the worker has none
        left. The next owners of the partitions determine the outcome instead.
        """
        unknown = self._outcome_check.finish_check() is CommitOutcomeCheckReason.OUTCOME
        if unknown:
            self.branch.abandon()
        send_action = fx.AbortedSendAction.UNKNOWN if unknown else fx.AbortedSendAction.REPEAT
        effects = self._drop_attempt(send_action) if self._pending is not None else []
        return [*effects, *self._apply_pending_requests()]

    def _on_commit_marker_read_blocked(self, _: ev.CommitMarkerReadBlocked) -> list[EpochEffect]:
        """Handle a read of the committed offsets that was blocked by an open transaction.

        The read is normally retried. If the worker already knows that its last commit
        succeeded, it continues without the read.
        """
        if self._outcome_check.reason is not CommitOutcomeCheckReason.COMMITTED:
            return self._read_commit_markers()
        # Retrying could hang: Kafka 4.4 may never write a commit's end marker to a partition whose
        # only broker it considers offline. The transaction then blocks every worker's read until
        # this producer runs its next transaction there.
        self._outcome_check.finish_check()
        return self._apply_pending_requests()

    def _on_commit_markers_read(self, event: ev.CommitMarkersRead) -> list[EpochEffect]:
        ours = self._outcome_check.finish_commit_marker_read(event.markers, self._requests.lost)
        if not ours:
            return self._skip_commit_outcome_check()
        proof = determine_commit_outcome(
            ours, self._pending, self._claimed, (self._own, self._selector.marker_epochs)
        )
        match proof.verdict:
            case TransactionVerdict.COMMITTED:
                self._outcome_check.finish_check()
                return self._on_committed()
            case TransactionVerdict.NOT_COMMITTED:
                effects = (
                    self._drop_attempt()
                    if self._outcome_check.finish_check() is CommitOutcomeCheckReason.OUTCOME
                    else []
                )
                return [*effects, *self._apply_pending_requests()]
            case TransactionVerdict.UNKNOWN:
                self._requests.schedule_repeated_takeover(self._claimed.keys())
                return self._skip_commit_outcome_check()
            case TransactionVerdict.FENCED:
                self._on_fenced()
                return [fx.LogWorkerFenced(proof.explain()), *self._skip_commit_outcome_check()]
            case TransactionVerdict.FOREIGN_CHANGE:
                return self._fail_worker(proof.explain(), exit_code=4)

    def _fail_worker(self, message: str, *, exit_code: int) -> list[EpochEffect]:
        self.state = EpochState.FAILED
        waiting = [fx.FinishRevoke()] if self._requests.leaving is not None else []
        self._requests.leaving = None
        return [fx.FailWorker(message, exit_code), *waiting]

    _ROWS = (
        (LIVE, ev.PartitionsAssigned, _on_assigned),
        (LIVE, ev.RevokeRequested, _on_revoke_requested),
        (TERMINAL, ev.RevokeRequested, _on_revoke_after_stop),
        (UNDECIDED, ev.HandoverDrainTimedOut, _on_handover_drain_timeout),
        (UNDECIDED, ev.RevokeTimedOut, _on_revoke_timeout_before_commit),
        ((*BUSY, EpochState.FINISHING), ev.RevokeTimedOut, _on_revoke_timeout_while_ending_txn),
        (BETWEEN_EPOCHS, ev.PartitionsLost, _on_partitions_lost_between_epochs),
        ((EpochState.OPEN, *UNDECIDED), ev.PartitionsLost, _on_partitions_lost_before_commit),
        (BUSY, ev.PartitionsLost, _on_partitions_lost_while_ending_txn),
        (LIVE, ev.StopRequested, _on_stop_requested),
        (LIVE, ev.StoreDamaged, _on_store_damaged),
        ((EpochState.TAKING_OVER,), ev.TakeoverCompleted, _on_takeover_completed),
        ((EpochState.TAKING_OVER,), ev.TakeoverDeferred, _on_takeover_deferred),
        (LIVE, ev.DeferredTakeoverDue, _on_deferred_takeover_due),
        ((EpochState.OPEN,), ev.CommitDue, _start_drain),
        ((EpochState.OPEN,), ev.SingleRecordAttemptDue, _on_single_record_attempt_due),
        ((EpochState.DRAINING,), ev.RecordsDrained, _on_records_drained),
        ((EpochState.DRAINING,), ev.DrainTimedOut, _abort_after_unexpected_failure),
        ((EpochState.OPEN, *UNDECIDED), ev.RecordFailed, _on_record_failed),
        ((EpochState.OPEN, *UNDECIDED), ev.RewindRequested, _abort_epoch),
        ((EpochState.SEALING,), ev.EpochOutputsProduced, _on_epoch_outputs_produced),
        ((EpochState.PREPARING,), ev.SinkTxnPrepared, _commit_records),
        ((EpochState.PREPARING,), ev.SinkPrepareFailed, _on_prepare_failed),
        ((EpochState.AWAITING_BRANCH,), ev.EarlierSinkTxnsTimedOut, _abort_with_backoff),
        (LIVE, ev.SinkTxnCommitted, _on_sink_txn_committed),
        (LIVE, ev.SinkTxnRolledBack, _on_sink_txn_rolled_back),
        (LIVE, ev.PreparedSinkTxnMissing, _on_prepared_sink_txn_missing),
        (BETWEEN_EPOCHS, ev.SendFailed, _on_send_failed_between_epochs),
        ((EpochState.OPEN, *UNDECIDED, *COMMITTING), ev.SendFailed, _on_send_failed),
        ((EpochState.APPLYING,), ev.SendFailed, _on_send_failed_after_commit),
        (COMMITTING, ev.OffsetsRejected, _on_offsets_rejected),
        (COMMITTING, ev.TransactionEnded, _on_transaction_ended),
        ((EpochState.APPLYING,), ev.EpochWrittenToStores, _on_epoch_written_to_stores),
        ((EpochState.ABORTING,), ev.AbortCompleted, _on_aborted),
        ((EpochState.RESOLVING,), ev.ProducerReady, _read_commit_markers),
        ((EpochState.RESOLVING,), ev.CommitMarkersRead, _on_commit_markers_read),
        ((EpochState.RESOLVING,), ev.CommitMarkerReadBlocked, _on_commit_marker_read_blocked),
        ((EpochState.RESTARTING,), ev.IncarnationReplaced, _on_incarnation_replaced),
    )
    TRANSITIONS: ClassVar[
        Mapping[tuple[EpochState, type[EpochEvent]], Callable[..., list[EpochEffect]]]
    ] = {(state, event): handler for states, event, handler in _ROWS for state in states}
