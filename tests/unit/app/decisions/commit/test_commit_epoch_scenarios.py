"""Scenarios of single epochs, written as events and their expected effects."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    MarkerWatermark,
    OffsetBackupState,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.commit.offset_tracking import (
    OwnedPartitionPosition,
    PendingTransaction,
    TransactionOutcomeEvidence,
    TransactionPurpose,
    TransactionVerdict,
    advance_positions,
    build_commit_offsets,
    determine_commit_outcome,
    mark_positions_released,
)
from onceflow.decisions.commit.pending_rebalance_and_stop import (
    CleanHandoverPossibility,
    PendingAssignmentChanges,
)
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.errors import InvariantViolation
from onceflow.ids import AttemptId, CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import REFUSED_BACKOFF_S

P = Partition("in", 0)
Q = Partition("in", 1)
OWN = Incarnation("own")
E = CommitEpoch


def opened(*partitions: Partition, offset: int = 3) -> CommitStateMachine:
    """A machine whose first claim of these partitions is committed."""
    machine = CommitStateMachine(OWN)
    (begin,) = machine.handle(ev.PartitionsAssigned(frozenset(partitions), 1))
    starts = {partition: ev.PartitionStartPosition(Offset(offset)) for partition in partitions}
    machine.handle(ev.TakeoverCompleted(begin.assignment, starts))
    machine.handle(ev.TransactionEnded(E(1), ev.CommitOutcome.COMMITTED))
    assert machine.state is EpochState.OPEN
    return machine


def deciding(machine: CommitStateMachine, clocks=None, **offsets: int) -> list:
    """Drain and seal; returns the effects of the seal."""
    names = {"p": P, "q": Q}
    drained = {names[name]: Offset(offset) for name, offset in offsets.items()}
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    machine.handle(ev.RecordsDrained(machine.commit_epoch, drained, has_effects=False))
    return machine.handle(ev.EpochOutputsProduced(machine.commit_epoch, watermarks=clocks or {}))


def sent(effects: list) -> dict[Partition, tuple[int, CommitMarker | None]]:
    (offsets,) = [effect for effect in effects if isinstance(effect, fx.CommitTransaction)]
    return {
        partition: (at.offset, parse_marker(at.metadata))
        for partition, at in offsets.offsets.items()
    }


def kinds(effects: list) -> list[str]:
    return [type(effect).__name__ for effect in effects]


def marker(number: int, owner: Incarnation = OWN, **fields) -> CommitMarker:
    return CommitMarker(owner, E(number), **fields)


def test_watermarks_are_committed_with_the_records_and_rolled_back_on_abort():
    machine = opened(P)
    early, late = MarkerWatermark(10_000), MarkerWatermark(20_000, has_due_left=True)
    assert sent(deciding(machine, {P: early}, p=5)) == {P: (5, marker(2, clock=early))}
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    assert sent(deciding(machine, {P: late}, p=6)) == {P: (6, marker(3, clock=late))}
    machine.handle(ev.TransactionEnded(E(3), ev.CommitOutcome.NOT_COMMITTED))
    machine.handle(ev.AbortCompleted(E(3)))
    assert sent(deciding(machine, p=6)) == {P: (6, marker(4, clock=early))}


def test_a_committed_watermark_that_regresses_breaks_inv_clock_3():
    machine = opened(P)
    deciding(machine, {P: MarkerWatermark(20_000)}, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    with pytest.raises(InvariantViolation, match="INV-CLOCK-3"):
        deciding(machine, {P: MarkerWatermark(19_999)}, p=6)


def test_the_first_epoch_commits_every_claimed_partition_with_its_marker():
    machine = opened(P, Q)
    effects = deciding(machine, p=5, q=3)
    assert kinds(effects) == ["CommitTransaction"]
    assert sent(effects) == {P: (5, marker(2)), Q: (3, marker(2))}
    assert machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED)) == [
        fx.WriteEpochToStores(E(2), frozenset([P, Q]))
    ]
    assert kinds(machine.handle(ev.EpochWrittenToStores(E(2)))) == [
        "BeginTransaction",
        "ResumeRecordDelivery",
    ]
    assert machine.committed_offsets == {P: 5, Q: 3}


def test_an_empty_epoch_keeps_its_transaction_open():
    machine = opened(P)
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    effects = machine.handle(ev.RecordsDrained(E(2), {P: Offset(3)}, has_effects=False))
    assert effects == [fx.ResumeRecordDelivery(machine.attempt_id)]
    assert machine.commit_epoch == 2


def test_sends_without_a_record_are_committed_with_unmoved_offsets():
    machine = opened(P)
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3)}, has_effects=True))
    assert sent(machine.handle(ev.EpochOutputsProduced(E(2)))) == {P: (3, marker(2))}


def test_an_offset_that_goes_back_breaks_inv_epoch_2():
    machine = opened(P)
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    with pytest.raises(InvariantViolation, match="INV-EPOCH-2"):
        machine.handle(ev.RecordsDrained(E(2), {P: Offset(2)}, has_effects=False))


def test_a_missing_partition_breaks_inv_epoch_5():
    machine = opened(P, Q)
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    with pytest.raises(InvariantViolation, match="INV-EPOCH-5"):
        machine.handle(ev.RecordsDrained(E(2), {P: Offset(4)}, has_effects=False))


def test_an_empty_or_negative_list_of_offsets_breaks_inv_epoch_5():
    for positions in ({}, {P: OwnedPartitionPosition(Offset(-1))}):
        with pytest.raises(InvariantViolation, match="INV-EPOCH-5"):
            build_commit_offsets(
                PendingTransaction(TransactionPurpose.RECORDS, E(2), positions), OWN, {}
            )


def test_a_revoke_drains_and_releases_only_the_revoked_partitions():
    machine = opened(P, Q)
    assert machine.handle(ev.RevokeRequested(frozenset([P]))) == [fx.PauseAndDrainRecords()]
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(5), Q: Offset(4)}, has_effects=False))
    effects = machine.handle(ev.EpochOutputsProduced(E(2)))
    assert sent(effects) == {
        P: (5, marker(2, released=PartitionReleaseState.RELEASED)),
        Q: (4, marker(2)),
    }
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    before = machine.attempt_id
    effects = machine.handle(ev.EpochWrittenToStores(E(2)))
    assert kinds(effects) == [
        "DropLostPartitions", "FinishRevoke", "BeginTransaction", "ResumeRecordDelivery"
    ]  # fmt: skip
    assert machine.attempt_id.assignment > before.assignment
    assert machine.committed_offsets == {Q: 4}


def test_a_revoke_after_the_offsets_were_sent_gets_a_release_of_its_own():
    machine = opened(P)
    deciding(machine, p=5)
    assert machine.handle(ev.RevokeRequested(frozenset([P]))) == []
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    effects = machine.handle(ev.EpochWrittenToStores(E(2)))
    assert sent(effects) == {P: (5, marker(3, released=PartitionReleaseState.RELEASED))}
    effects = machine.handle(ev.TransactionEnded(E(3), ev.CommitOutcome.COMMITTED))
    assert kinds(effects) == ["DropLostPartitions", "FinishRevoke"]
    assert machine.state is EpochState.UNASSIGNED


def test_a_drain_beyond_the_revoke_timeout_aborts_and_hands_over_unreleased():
    machine = opened(P)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    effects = machine.handle(ev.RevokeTimedOut())
    assert kinds(effects) == ["DiscardUncommittedWork", "AbortTransaction"]
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert kinds(effects) == ["DropLostPartitions", "FinishRevoke"]


def test_a_commit_in_flight_at_the_revoke_timeout_is_neither_awaited_nor_applied():
    machine = opened(P, Q)
    deciding(machine, p=5, q=5)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    assert machine.handle(ev.RevokeTimedOut()) == [fx.FinishRevoke()]
    assert machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED)) == [
        fx.WriteEpochToStores(E(2), frozenset([Q]))
    ]
    assert kinds(machine.handle(ev.EpochWrittenToStores(E(2))))[0] == "DropLostPartitions"


def test_lost_partitions_are_aborted_and_never_committed():
    machine = opened(P, Q)
    effects = machine.handle(ev.PartitionsLost(frozenset([P])))
    assert kinds(effects) == ["PauseAndDrainRecords", "DiscardUncommittedWork", "AbortTransaction"]
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert kinds(effects) == [
        "DropLostPartitions",
        "RewindConsumer",
        "BeginTransaction",
        "ResumeRecordDelivery",
    ]
    assert effects[1] == fx.RewindConsumer({Q: Offset(3)})


def test_an_assignment_first_ends_the_open_epoch_with_the_old_group_metadata():
    machine = opened(P)
    assert machine.handle(ev.PartitionsAssigned(frozenset([Q]), 2)) == [fx.PauseAndDrainRecords()]
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(5)}, has_effects=False))
    effects = machine.handle(ev.EpochOutputsProduced(E(2)))
    assert [each.membership for each in effects if isinstance(each, fx.CommitTransaction)] == [1]
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    (begin,) = machine.handle(ev.EpochWrittenToStores(E(2)))
    assert begin == fx.BeginPartitionTakeover(machine.attempt_id.assignment, frozenset([Q]))
    effects = machine.handle(
        ev.TakeoverCompleted(begin.assignment, {Q: ev.PartitionStartPosition(Offset(0), 2)})
    )
    assert [each.membership for each in effects if isinstance(each, fx.CommitTransaction)] == [2]
    assert sent(effects) == {P: (5, marker(3)), Q: (0, marker(3, attempts=2))}
    effects = machine.handle(ev.TransactionEnded(E(3), ev.CommitOutcome.COMMITTED))
    assert effects[0] == fx.RewindConsumer({Q: Offset(0)})


def test_a_rebalance_cancels_a_takeover_and_ignores_its_late_reports():
    machine = CommitStateMachine(OWN)
    (first,) = machine.handle(ev.PartitionsAssigned(frozenset([P]), 1))
    effects = machine.handle(ev.PartitionsAssigned(frozenset([Q]), 2))
    assert kinds(effects) == ["CancelTakeover", "BeginPartitionTakeover"]
    assert (
        machine.handle(
            ev.TakeoverCompleted(first.assignment, {P: ev.PartitionStartPosition(Offset(0))})
        )
        == []
    )
    assert machine.handle(ev.PartitionsLost(frozenset([P, Q]))) == [fx.CancelTakeover()]
    assert machine.state is EpochState.UNASSIGNED


@pytest.mark.parametrize(
    "event",
    [
        ev.PartitionsLost(frozenset([P, Q])),
        ev.RevokeRequested(frozenset([P, Q])),
        ev.StopRequested(),
        ev.PartitionsLost(frozenset([P])),
    ],
    ids=["lost", "revoked", "stopped", "partly lost"],
)
def test_a_report_sent_just_before_a_takeover_was_cancelled_is_ignored(event):
    machine = CommitStateMachine(OWN)
    (begun,) = machine.handle(ev.PartitionsAssigned(frozenset([P, Q]), 1))
    machine.handle(event)
    state = machine.state
    starts = {P: ev.PartitionStartPosition(Offset(0)), Q: ev.PartitionStartPosition(Offset(0))}
    assert machine.handle(ev.TakeoverCompleted(begun.assignment, starts)) == []
    assert machine.state is state


def test_an_empty_assignment_adopts_its_metadata_without_a_takeover():
    machine = opened(P)
    machine.handle(ev.PartitionsAssigned(frozenset(), 7))
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3)}, has_effects=False))
    effects = deciding(machine, p=4)
    assert [each.membership for each in effects if isinstance(each, fx.CommitTransaction)] == [7]


def test_rejected_offsets_abort_the_epoch_and_wait_for_a_group_update():
    machine = opened(P)
    deciding(machine, p=5)
    effects = machine.handle(ev.OffsetsRejected(E(2)))
    assert kinds(effects) == ["DiscardUncommittedWork", "AbortTransaction"]
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert effects[0] == fx.RewindConsumer({P: Offset(3)})
    assert effects[-1] == fx.ResumeRecordDelivery(machine.attempt_id, REFUSED_BACKOFF_S)


def test_a_rejected_claim_repeats_the_takeover_because_its_offsets_may_be_stale():
    machine = CommitStateMachine(OWN)
    (begin,) = machine.handle(ev.PartitionsAssigned(frozenset([P]), 1))
    machine.handle(
        ev.TakeoverCompleted(begin.assignment, {P: ev.PartitionStartPosition(Offset(3))})
    )
    machine.handle(ev.OffsetsRejected(E(1)))
    (again,) = machine.handle(ev.AbortCompleted(E(1)))
    assert again == fx.BeginPartitionTakeover(
        machine.attempt_id.assignment, frozenset([P]), REFUSED_BACKOFF_S
    )
    assert machine.committed_offsets == {}


def unknown(machine: CommitStateMachine) -> CommitStateMachine:
    deciding(machine, p=5, q=3)
    effects = machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.UNKNOWN))
    assert effects == [fx.ReplaceProducer()]
    assert machine.handle(ev.ProducerReady()) == [fx.ReadCommitMarkers(frozenset([P, Q]))]
    return machine


def read(p: CommittedOffset, q: CommittedOffset) -> ev.CommitMarkersRead:
    return ev.CommitMarkersRead({P: p, Q: q})


def found(offset: int, of: CommitMarker | None) -> CommittedOffset:
    return CommittedOffset(Offset(offset), of)


def test_an_unknown_outcome_is_committed_if_the_markers_name_it():
    machine = unknown(opened(P, Q))
    effects = machine.handle(read(found(5, marker(2)), found(3, marker(2))))
    assert effects == [fx.WriteEpochToStores(E(2), frozenset([P, Q]))]


def test_an_unknown_outcome_is_dropped_if_the_markers_name_the_epoch_before():
    machine = unknown(opened(P, Q))
    effects = machine.handle(read(found(3, marker(1)), found(3, marker(1))))
    assert kinds(effects) == [
        "DiscardUncommittedWork",
        "RewindConsumer",
        "BeginTransaction",
        "ResumeRecordDelivery",
    ]
    assert machine.commit_epoch == 3


@pytest.mark.parametrize("ours", [found(3, marker(1)), found(5, marker(2))])
def test_a_fenced_worker_takes_all_partitions_over_again_after_a_wait(ours):
    machine = unknown(opened(P, Q))
    effects = machine.handle(read(ours, found(3, marker(9, Incarnation("other")))))
    assert kinds(effects) == [
        "LogWorkerFenced",
        "DiscardUncommittedWork",
        "DropLostPartitions",
        "BeginPartitionTakeover",
    ]
    assert effects[1].sends is fx.AbortedSendAction.UNKNOWN
    assert (effects[3].partitions, effects[3].after_s) == ({P, Q}, REFUSED_BACKOFF_S)
    assert kinds(machine.handle(ev.PartitionsLost(frozenset([P, Q])))) == ["CancelTakeover"]


def test_pending_markers_of_an_unknown_outcome_are_read_again_without_lost_partitions():
    machine = unknown(opened(P, Q))
    machine.handle(ev.PartitionsLost(frozenset([Q])))
    assert machine.handle(ev.CommitMarkerReadBlocked()) == [fx.ReadCommitMarkers(frozenset([P]))]


@pytest.mark.parametrize(
    ("p", "q"),
    [
        (found(5, marker(2)), found(3, marker(1))),
        (found(3, marker(1)), found(0, None)),
        (found(4, marker(1)), found(3, marker(1))),
        (CommittedOffset(None, None), CommittedOffset(None, None)),
    ],
    ids=["half", "reset", "moved", "deleted"],
)
def test_offsets_committed_by_a_foreign_client_stop_the_process(p, q):
    (fail,) = unknown(opened(P, Q)).handle(read(p, q))
    assert isinstance(fail, fx.FailWorker)
    assert fail.exit_code == 4
    assert "The group's offsets were changed" in fail.message


def test_an_unusable_producer_is_replaced_and_the_marker_read_before_the_next_begin():
    machine = opened(P)
    deciding(machine, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED, is_producer_unusable=True))
    assert machine.handle(ev.EpochWrittenToStores(E(2))) == [fx.ReplaceProducer()]
    machine.handle(ev.ProducerReady())
    effects = machine.handle(ev.CommitMarkersRead({P: found(5, marker(2))}))
    assert kinds(effects) == ["BeginTransaction", "ResumeRecordDelivery"]


def test_a_hanging_committed_transaction_is_ended_by_the_next_transaction():
    machine = opened(P)
    deciding(machine, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED, is_producer_unusable=True))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    assert machine.handle(ev.ProducerReady()) == [fx.ReadCommitMarkers(frozenset([P]))]
    effects = machine.handle(ev.CommitMarkerReadBlocked())
    assert kinds(effects) == ["BeginTransaction", "ResumeRecordDelivery"]
    assert machine.committed_offsets == {P: 5}


def test_a_commit_that_kafka_later_lost_is_detected_at_the_next_read():
    machine = opened(P)
    deciding(machine, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED, is_producer_unusable=True))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    machine.handle(ev.ProducerReady())
    (fail,) = machine.handle(ev.CommitMarkersRead({P: found(3, marker(1))}))
    assert isinstance(fail, fx.FailWorker)
    assert fail.exit_code == 4


def test_an_abort_of_unknown_outcome_makes_the_producer_unusable():
    machine = opened(P)
    machine.handle(ev.RecordFailed(machine.attempt_id, reopen_after_s=0.5))
    assert machine.handle(ev.AbortCompleted(E(2), is_producer_unusable=True)) == [
        fx.ReplaceProducer()
    ]
    machine.handle(ev.ProducerReady())
    effects = machine.handle(ev.CommitMarkersRead({P: found(3, marker(1))}))
    assert kinds(effects) == ["RewindConsumer", "BeginTransaction", "ResumeRecordDelivery"]
    assert effects[-1] == fx.ResumeRecordDelivery(machine.attempt_id, 0.5)


def test_markers_read_without_a_fence_break_inv_epoch_7():
    machine = opened(P)
    deciding(machine, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.UNKNOWN))
    with pytest.raises(InvariantViolation, match="INV-EPOCH-7"):
        machine.handle(ev.CommitMarkersRead({P: found(5, marker(2))}))


def test_sends_of_unknown_outcome_are_not_repeated():
    machine = opened(P)
    deciding(machine, p=5)
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.UNKNOWN))
    machine.handle(ev.PartitionsLost(frozenset([P])))
    effects = machine.handle(ev.ProducerReady())
    assert kinds(effects) == ["DiscardUncommittedWork", "DropLostPartitions"]
    assert effects[0].sends is fx.AbortedSendAction.UNKNOWN


def test_a_fatal_producer_is_replaced_without_an_abort():
    machine = opened(P)
    effects = machine.handle(ev.SendFailed(E(2), ev.SendFailureKind.FATAL))
    assert kinds(effects) == ["PauseAndDrainRecords", "DiscardUncommittedWork", "ReplaceProducer"]


def test_a_second_consecutive_abort_backs_off_before_reprocessing():
    machine = opened(P)
    waits = []
    for number in (2, 3):
        machine.handle(ev.SendFailed(E(number), ev.SendFailureKind.ABORTABLE))
        waits.append(machine.handle(ev.AbortCompleted(E(number)))[-1].after_s)
    assert waits == [0.0, REFUSED_BACKOFF_S]


def test_rejected_records_with_a_known_culprit_are_retried_immediately():
    machine = opened(P)
    waits = []
    for number in (2, 3):
        machine.handle(ev.SendFailed(E(number), ev.SendFailureKind.BLAMED))
        waits.append(machine.handle(ev.AbortCompleted(E(number)))[-1].after_s)
    assert waits == [0.0, 0.0]
    machine.handle(ev.SendFailed(E(4), ev.SendFailureKind.BLAMED, "record 5 is refused"))
    machine.handle(ev.AbortCompleted(E(4)))
    released = machine.handle(ev.TransactionEnded(E(5), ev.CommitOutcome.COMMITTED))
    assert released == [fx.FailWorker("record 5 is refused", exit_code=1)]


def test_a_failed_record_is_reprocessed_under_a_new_attempt_id():
    machine = opened(P)
    stamp = machine.attempt_id
    effects = machine.handle(ev.RecordFailed(stamp))
    assert effects[1] == fx.DiscardUncommittedWork(AttemptId(stamp.assignment, stamp.attempt + 1))
    assert machine.handle(ev.RecordFailed(stamp)) == []


@pytest.mark.parametrize("outcome", [ev.CommitOutcome.COMMITTED, ev.CommitOutcome.NOT_COMMITTED])
def test_on_error_stop_releases_partitions_without_counting_a_crash_and_exits(outcome):
    machine = opened(P)
    machine.handle(ev.SingleRecordAttemptDue(P))
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3)}, has_effects=False))
    assert sent(machine.handle(ev.EpochOutputsProduced(E(2))))[P][1].attempts == 3
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    machine.handle(ev.RecordFailed(machine.attempt_id, stop_message="record 3 cannot be processed"))
    assert sent(machine.handle(ev.AbortCompleted(E(3)))) == {
        P: (3, marker(4, released=PartitionReleaseState.RELEASED))
    }
    effects = machine.handle(ev.TransactionEnded(E(4), outcome))
    if outcome is ev.CommitOutcome.NOT_COMMITTED:
        effects = machine.handle(ev.AbortCompleted(E(4)))
    assert effects == [fx.FailWorker("record 3 cannot be processed", 1)]


def test_a_recorded_attempt_is_committed_before_its_record_and_cleared_by_progress():
    machine = opened(P, Q)
    machine.handle(ev.SingleRecordAttemptDue(P))
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3), Q: Offset(3)}, has_effects=False))
    assert sent(machine.handle(ev.EpochOutputsProduced(E(2)))) == {
        P: (3, marker(2, attempts=3)), Q: (3, marker(2))
    }  # fmt: skip
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    assert machine.committed_attempts == {P: 3, Q: 0}
    assert sent(deciding(machine, p=4, q=3))[P] == (4, marker(3))


@pytest.mark.parametrize(
    "ended",
    [
        lambda machine: ev.RecordFailed(machine.attempt_id),
        lambda machine: ev.SendFailed(machine.commit_epoch, ev.SendFailureKind.BLAMED),
    ],
)
def test_a_failed_attempt_without_a_crash_is_no_crash_for_the_next_owner(ended):
    machine = opened(P, Q)
    for attempt in range(5):
        machine.handle(ev.SingleRecordAttemptDue(P))
        read = {P: Offset(3), Q: Offset(3 + attempt)}
        machine.handle(ev.RecordsDrained(machine.commit_epoch, read, has_effects=False))
        effects = machine.handle(ev.EpochOutputsProduced(machine.commit_epoch))
        assert sent(effects)[P] == (3, marker(machine.commit_epoch, attempts=3))
        machine.handle(ev.TransactionEnded(machine.commit_epoch, ev.CommitOutcome.COMMITTED))
        machine.handle(ev.EpochWrittenToStores(machine.commit_epoch))
        assert machine.committed_attempts[P] == 3 + attempt
        machine.handle(ended(machine))
        machine.handle(ev.AbortCompleted(machine.commit_epoch))
    # Also if nothing else is to be committed.
    assert sent(deciding(machine, p=3, q=7))[P] == (3, marker(machine.commit_epoch, attempts=2))


def test_a_recorded_attempt_that_never_began_is_no_crash_for_the_next_owner():
    machine = opened(P, Q)
    machine.handle(ev.SingleRecordAttemptDue(P))
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3), Q: Offset(3)}, has_effects=False))
    machine.handle(ev.EpochOutputsProduced(E(2)))
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    machine.handle(ev.RevokeRequested(frozenset([P])))
    effects = machine.handle(
        ev.RecordsDrained(E(3), {P: Offset(3), Q: Offset(3)}, has_effects=False)
    )
    assert sent(effects)[P] == (3, marker(3, attempts=2, released=PartitionReleaseState.RELEASED))


def test_a_stop_releases_everything_and_then_stops():
    machine = opened(P, Q)
    assert machine.handle(ev.StopRequested()) == [fx.PauseAndDrainRecords()]
    effects = machine.handle(
        ev.RecordsDrained(E(2), {P: Offset(3), Q: Offset(3)}, has_effects=False)
    )
    released = {"released": PartitionReleaseState.RELEASED}
    assert sent(effects) == {P: (3, marker(2, **released)), Q: (3, marker(2, **released))}
    effects = machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    assert kinds(effects) == ["DropLostPartitions", "StopWorker"]
    assert machine.handle(ev.RevokeRequested(frozenset([P]))) == [fx.FinishRevoke()]


def test_a_stop_during_a_revoke_finishes_both():
    machine = opened(P, Q)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    machine.handle(ev.StopRequested())
    machine.handle(ev.RecordsDrained(E(2), {P: Offset(3), Q: Offset(3)}, has_effects=False))
    effects = machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.COMMITTED))
    assert kinds(effects) == [
        "DropLostPartitions",
        "FinishRevoke",
        "DropLostPartitions",
        "StopWorker",
    ]


def test_an_owned_partition_cannot_be_assigned_again():
    machine = opened(P)
    with pytest.raises(InvariantViolation, match="INV-EPOCH-4"):
        machine.handle(ev.PartitionsAssigned(frozenset([P]), 2))


def test_a_partition_lost_and_given_back_is_taken_over_again():
    machine = opened(P)
    machine.handle(ev.PartitionsLost(frozenset([P])))
    machine.handle(ev.PartitionsAssigned(frozenset([P]), 2))
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert kinds(effects) == ["DropLostPartitions", "BeginPartitionTakeover"]


def test_only_a_pending_transaction_is_sealed_so_inv_epoch_1_holds():
    machine = opened(P)
    with pytest.raises(InvariantViolation, match="INV-EPOCH-1"):
        machine._on_committed()


def test_position_and_rebalance_request_helpers_work_without_the_state_machine():
    committed = {P: OwnedPartitionPosition(Offset(3)), Q: OwnedPartitionPosition(Offset(4), 1)}
    drained = ev.RecordsDrained(E(1), {P: Offset(3), Q: Offset(9)}, has_effects=False)
    after = advance_positions(committed, drained, set())
    rests = OffsetBackupState(Offset(3), is_last=True)
    assert mark_positions_released(after, {P}) == {
        P: OwnedPartitionPosition(Offset(3), released=PartitionReleaseState.RELEASED, backup=rests),
        Q: OwnedPartitionPosition(Offset(9)),
    }  # fmt: skip
    proof = determine_commit_outcome(
        {P: found(3, marker(1))}, None, {P: committed[P]}, (OWN, {P: E(1)})
    )
    assert proof == TransactionOutcomeEvidence(TransactionVerdict.NOT_COMMITTED)
    wishes = PendingAssignmentChanges()
    wishes.on_assigned(frozenset([P]), 1, set())
    wishes.on_revoked(frozenset([P]), set())
    assert (wishes.joining, wishes.leaving) == (set(), frozenset([P]))
    wishes.release_chance = CleanHandoverPossibility.ABANDONED
    assert wishes.select_partitions_to_release({P}, {P: OwnedPartitionPosition(Offset(3))}) == set()
