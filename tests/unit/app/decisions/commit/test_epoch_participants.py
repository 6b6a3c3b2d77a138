"""Scenarios of epochs with rows for two-phase participants."""

from __future__ import annotations

import pytest

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import EpochState
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    PartitionReleaseState,
    parse_marker,
)
from onceflow.decisions.commit.retry_backoff import RetryBackoff
from onceflow.decisions.commit.sink_txn_state import SinkTxnPhase, SinkTxnTracker
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.errors import InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PARTICIPANT_RETRY_S, PARTICIPANT_RETRY_S_MAX

P = Partition("in", 0)
Q = Partition("in", 1)
OWN, NEXT = Incarnation("own"), Incarnation("next")
E = CommitEpoch
COMMITTED = ev.CommitOutcome.COMMITTED


def opened(*partitions: Partition, participants=("db", "files")) -> CommitStateMachine:
    """A machine whose first claim of these partitions, at offset 3, is committed."""
    machine = CommitStateMachine(OWN, participants)
    (begin,) = machine.handle(ev.PartitionsAssigned(frozenset(partitions), 1))
    starts = {partition: ev.PartitionStartPosition(Offset(3)) for partition in partitions}
    machine.handle(ev.TakeoverCompleted(begin.assignment, starts))
    machine.handle(ev.TransactionEnded(E(1), COMMITTED))
    return machine


def seal(
    machine: CommitStateMachine, rows: ev.SinkRowPresence = ev.SinkRowPresence.SOME, step: int = 1
) -> list:
    """Process `step` records of each partition and seal; returns the effects of the seal."""
    offsets = {each: Offset(at + step) for each, at in machine.committed_offsets.items()}
    machine.handle(ev.CommitDue(ev.CommitReason.INTERVAL))
    machine.handle(ev.RecordsDrained(machine.commit_epoch, offsets, has_effects=True))
    return machine.handle(ev.EpochOutputsProduced(machine.commit_epoch, rows))


def commit(machine: CommitStateMachine, rows: ev.SinkRowPresence = ev.SinkRowPresence.SOME) -> list:
    """A whole epoch; returns the effects of its commit."""
    seal(machine, rows)
    if rows is ev.SinkRowPresence.SOME:
        machine.handle(ev.SinkTxnPrepared(machine.commit_epoch))
    number = machine.commit_epoch
    effects = machine.handle(ev.TransactionEnded(number, COMMITTED))
    machine.handle(ev.EpochWrittenToStores(number))
    return effects


def markers_of(effects: list) -> set[tuple[int, int]]:
    """(epoch, k) of all markers in a transaction."""
    (offsets,) = [effect for effect in effects if isinstance(effect, fx.CommitTransaction)]
    parsed = [parse_marker(at.metadata) for at in offsets.offsets.values()]
    return {(each.commit_epoch, each.with_participants) for each in parsed if each is not None}


def kinds(effects: list) -> list[str]:
    return [type(effect).__name__ for effect in effects]


def test_an_epoch_is_decided_only_after_every_participant_prepared():
    machine = opened(P, Q)
    assert seal(machine) == [fx.PrepareSinkTxn(E(2))]
    assert machine.state is EpochState.PREPARING
    effects = machine.handle(ev.SinkTxnPrepared(E(2)))
    assert kinds(effects) == ["CommitTransaction"]
    assert markers_of(effects) == {(2, 2)}
    effects = machine.handle(ev.TransactionEnded(E(2), COMMITTED))
    assert kinds(effects) == ["WriteEpochToStores", "CommitSinkTxn"]


def test_an_epoch_without_rows_neither_prepares_nor_waits_for_a_branch():
    machine = opened(P)
    commit(machine)
    assert machine.branch.is_pending
    effects = seal(machine, ev.SinkRowPresence.NONE)
    assert kinds(effects) == ["CommitTransaction"]
    assert markers_of(effects) == {(3, 2)}


def test_the_markers_of_claims_and_releases_carry_the_last_epoch_with_participants():
    machine = opened(P)
    commit(machine)
    commit(machine, ev.SinkRowPresence.NONE)
    machine.handle(ev.PartitionsAssigned(frozenset([Q]), 2))
    machine.handle(ev.RecordsDrained(E(4), {P: Offset(5)}, has_effects=False))
    effects = machine.handle(
        ev.TakeoverCompleted(
            machine.attempt_id.assignment, {Q: ev.PartitionStartPosition(Offset(0))}
        )
    )
    assert markers_of(effects) == {(4, 2)}
    machine.handle(ev.TransactionEnded(E(4), COMMITTED))
    machine.handle(ev.RevokeRequested(frozenset([P])))
    effects = machine.handle(
        ev.RecordsDrained(E(5), {P: Offset(5), Q: Offset(0)}, has_effects=False)
    )
    assert markers_of(effects) == {(5, 2)}


def test_markers_name_the_participants_of_that_epoch_and_none_before_the_first():
    machine = opened(P)
    first = seal(machine, ev.SinkRowPresence.NONE)
    machine.handle(ev.TransactionEnded(E(2), COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    seal(machine)
    second = machine.handle(ev.SinkTxnPrepared(E(3)))
    told = [parse_marker(effects[0].offsets[P].metadata) for effects in (first, second)]
    assert [each.participants for each in told if each is not None] == [(), ("db", "files")]


def test_a_partition_is_handed_over_while_its_branch_is_being_finished():
    machine = opened(P)
    seal(machine)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    effects = machine.handle(ev.SinkTxnPrepared(E(2)))
    assert markers_of(effects) == {(2, 2)}
    machine.handle(ev.TransactionEnded(E(2), COMMITTED))
    assert kinds(machine.handle(ev.EpochWrittenToStores(E(2)))) == [
        "DropLostPartitions",
        "FinishRevoke",
    ]
    assert machine.handle(ev.SinkTxnCommitted(E(2))) == []
    assert not machine.branch.is_fenced


def test_an_epoch_waits_until_the_branch_of_an_earlier_one_is_finished():
    machine = opened(P)
    commit(machine)
    assert seal(machine) == [fx.AwaitEarlierSinkTxns(E(3), frozenset([E(2)]))]
    assert machine.state is EpochState.AWAITING_BRANCH
    assert machine.handle(ev.SinkTxnCommitted(E(2))) == [fx.PrepareSinkTxn(E(3))]
    assert machine.handle(ev.EarlierSinkTxnsTimedOut(E(3))) == []


def test_an_epoch_that_waited_too_long_is_aborted_without_a_branch_to_roll_back():
    machine = opened(P)
    commit(machine)
    seal(machine)
    assert kinds(machine.handle(ev.EarlierSinkTxnsTimedOut(E(3)))) == [
        "DiscardUncommittedWork",
        "AbortTransaction",
    ]
    effects = machine.handle(ev.AbortCompleted(E(3)))
    assert kinds(effects) == ["RewindConsumer", "BeginTransaction", "ResumeRecordDelivery"]
    assert effects[-1].after_s == PARTICIPANT_RETRY_S
    assert machine.branch.phase is SinkTxnPhase.FINISHING


def test_inv_2pc_5_a_branch_is_not_begun_over_another():
    branch = SinkTxnTracker()
    branch.prepare(E(2))
    with pytest.raises(InvariantViolation, match="INV-2PC-5"):
        branch.prepare(E(3))


def test_inv_2pc_1_only_the_branch_of_the_committed_epoch_is_finished():
    branch = SinkTxnTracker()
    branch.prepare(E(2))
    with pytest.raises(InvariantViolation, match="INV-2PC-1"):
        branch.on_committed(E(3))


def test_inv_2pc_2_no_branch_of_a_committed_epoch_is_rolled_back():
    branch = SinkTxnTracker()
    branch.prepare(E(2))
    branch.drop()
    branch.last_committed = E(2)
    with pytest.raises(InvariantViolation, match="INV-2PC-2"):
        branch.roll_back_if_aborted()


@pytest.mark.parametrize(
    "kind", [ev.SinkPrepareFailureKind.UNAVAILABLE, ev.SinkPrepareFailureKind.ROWS]
)
def test_a_failed_prepare_is_rolled_back_after_the_transaction_was_aborted(kind):
    machine = opened(P)
    seal(machine)
    effects = machine.handle(ev.SinkPrepareFailed(E(2), kind))
    assert kinds(effects) == ["DiscardUncommittedWork", "AbortTransaction"]
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert kinds(effects) == [
        "RollBackSinkTxn",
        "RewindConsumer",
        "BeginTransaction",
        "ResumeRecordDelivery",
    ]
    assert machine.branch.dropped == {E(2)}
    assert kinds(seal(machine)) == ["AwaitEarlierSinkTxns"]
    assert machine.handle(ev.SinkTxnRolledBack(E(2))) == [fx.PrepareSinkTxn(E(3))]
    assert machine.branch.dropped == {E(2)}, "its PREPARE may still arrive"
    machine.handle(ev.SinkTxnPrepared(E(3)))
    machine.handle(ev.TransactionEnded(E(3), ev.CommitOutcome.COMMITTED))
    machine.handle(ev.SinkTxnCommitted(E(3)))
    assert machine.branch.dropped == frozenset(), "no participant takes it any more"


def test_a_branch_is_rolled_back_only_after_the_fence_when_the_abort_is_uncertain():
    machine = opened(P)
    seal(machine)
    machine.handle(ev.SinkPrepareFailed(E(2), ev.SinkPrepareFailureKind.UNAVAILABLE))
    assert kinds(machine.handle(ev.AbortCompleted(E(2), is_producer_unusable=True))) == [
        "ReplaceProducer"
    ]
    assert kinds(machine.handle(ev.ProducerReady())) == ["ReadCommitMarkers"]
    effects = machine.handle(
        ev.CommitMarkersRead({P: CommittedOffset(Offset(3), CommitMarker(OWN, E(1)))})
    )
    assert kinds(effects)[0] == "RollBackSinkTxn"


@pytest.mark.parametrize(
    ("found", "first"),
    [
        (
            CommittedOffset(Offset(4), CommitMarker(OWN, E(2), E(2))),
            ["WriteEpochToStores", "CommitSinkTxn"],
        ),
        (
            CommittedOffset(Offset(3), CommitMarker(OWN, E(1))),
            ["DiscardUncommittedWork", "RollBackSinkTxn"],
        ),
    ],
    ids=["committed", "not committed"],
)
def test_an_unknown_outcome_is_decided_by_the_marker_read_after_the_fence(found, first):
    machine = opened(P)
    seal(machine)
    machine.handle(ev.SinkTxnPrepared(E(2)))
    effects = machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.UNKNOWN))
    assert kinds(effects) == ["ReplaceProducer"]
    machine.handle(ev.ProducerReady())
    assert machine.branch.dropped == frozenset()
    assert kinds(machine.handle(ev.CommitMarkersRead({P: found})))[:2] == first


def test_a_worker_that_lost_the_markers_of_an_unknown_outcome_leaves_its_branch_to_others():
    machine = opened(P)
    seal(machine)
    machine.handle(ev.SinkTxnPrepared(E(2)))
    machine.handle(ev.TransactionEnded(E(2), ev.CommitOutcome.UNKNOWN))
    machine.handle(ev.PartitionsLost(frozenset([P])))
    effects = machine.handle(ev.ProducerReady())
    assert kinds(effects) == ["DiscardUncommittedWork", "DropLostPartitions", "ReplaceIncarnation"]
    assert effects[0].sends is fx.AbortedSendAction.UNKNOWN
    assert machine.branch.dropped == frozenset(), "the scan must not roll it back"


def test_a_claim_of_unknown_outcome_that_is_lost_counts_as_handed_over_unreleased():
    machine = CommitStateMachine(OWN, participants=("db",))
    machine.handle(ev.PartitionsAssigned(frozenset([P]), 1))
    machine.handle(
        ev.TakeoverCompleted(
            machine.attempt_id.assignment, {P: ev.PartitionStartPosition(Offset(3))}
        )
    )
    machine.handle(ev.TransactionEnded(E(1), ev.CommitOutcome.UNKNOWN))
    machine.handle(ev.PartitionsLost(frozenset([P])))
    machine.handle(ev.ProducerReady())
    assert machine.branch.left_unreleased, "the claim may have been committed and names us"


def test_an_epoch_lost_during_prepare_is_rolled_back_and_starts_a_new_incarnation():
    machine = opened(P)
    seal(machine)
    assert kinds(machine.handle(ev.PartitionsLost(frozenset([P])))) == [
        "DiscardUncommittedWork",
        "AbortTransaction",
    ]
    assert machine.handle(ev.SinkTxnPrepared(E(2))) == []
    effects = machine.handle(ev.AbortCompleted(E(2)))
    assert kinds(effects) == ["RollBackSinkTxn", "DropLostPartitions"]
    assert machine.handle(ev.PartitionsAssigned(frozenset([P]), 2)) == []
    assert machine.handle(ev.SinkTxnRolledBack(E(2))) == [fx.ReplaceIncarnation()]
    assert kinds(machine.handle(ev.IncarnationReplaced(NEXT))) == ["BeginPartitionTakeover"]


def test_a_worker_without_sinks_keeps_its_incarnation_when_it_loses_partitions():
    machine = opened(P, participants=())
    machine.handle(ev.PartitionsLost(frozenset([P])))
    machine.handle(ev.AbortCompleted(E(2)))
    assert machine.state is EpochState.UNASSIGNED


def test_after_a_fenced_marker_row_a_new_incarnation_claims_without_old_epochs():
    machine = opened(P)
    commit(machine)
    machine.handle(ev.SinkTxnCommitted(E(2)))
    seal(machine)
    machine.handle(ev.SinkPrepareFailed(E(3), ev.SinkPrepareFailureKind.SUPERSEDED))
    machine.handle(ev.AbortCompleted(E(3)))
    assert machine.handle(ev.SinkTxnRolledBack(E(3))) == [fx.ReplaceIncarnation()]
    (begin,) = machine.handle(ev.IncarnationReplaced(NEXT))
    effects = machine.handle(
        ev.TakeoverCompleted(begin.assignment, {P: ev.PartitionStartPosition(Offset(4))})
    )
    assert parse_marker(effects[-1].offsets[P].metadata) == CommitMarker(NEXT, E(4))


def test_a_missing_branch_of_a_committed_epoch_is_heuristic():
    machine = opened(P)
    commit(machine)
    assert machine.handle(ev.PreparedSinkTxnMissing(E(2), "it is gone")) == [
        fx.FailWorker("it is gone", 4)
    ]


def stopping(machine: CommitStateMachine) -> list:
    """Stop with nothing to commit; returns the effects."""
    machine.handle(ev.StopRequested())
    number, offsets = machine.commit_epoch, machine.committed_offsets
    return machine.handle(ev.RecordsDrained(number, offsets, has_effects=False))


def handovers(effects: list) -> dict[Partition, PartitionReleaseState]:
    """What the markers in a transaction say of each partition."""
    (offsets,) = [effect for effect in effects if isinstance(effect, fx.CommitTransaction)]
    told = {at: parse_marker(sent.metadata) for at, sent in offsets.offsets.items()}
    return {at: each.released for at, each in told.items() if each is not None}


def test_a_stop_releases_when_the_last_branch_is_finished_and_not_before():
    """The next owner of released partitions need not check a sink that the app no longer has."""
    machine = opened(P)
    commit(machine)
    assert stopping(machine) == []
    assert machine.state is EpochState.FINISHING
    effects = machine.handle(ev.SinkTxnCommitted(E(2)))
    assert handovers(effects) == {P: PartitionReleaseState.RELEASED}
    assert markers_of(effects) == {(3, 2)}
    effects = machine.handle(ev.TransactionEnded(E(3), COMMITTED))
    assert kinds(effects) == ["DropLostPartitions", "StopWorker"]


def test_a_revoke_records_whether_its_commit_is_finished_in_the_participants():
    """An app without these participants must not claim over a branch that it cannot finish."""
    machine = opened(P, Q)
    seal(machine)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    effects = machine.handle(ev.SinkTxnPrepared(E(2)))
    assert handovers(effects) == {
        P: PartitionReleaseState.UNFINISHED,
        Q: PartitionReleaseState.HELD,
    }
    assert markers_of(effects) == {(2, 2)}
    machine.handle(ev.TransactionEnded(E(2), COMMITTED))
    machine.handle(ev.EpochWrittenToStores(E(2)))
    machine.handle(ev.SinkTxnCommitted(E(2)))
    effects = machine.handle(ev.RevokeRequested(frozenset([Q])))
    number, offsets = machine.commit_epoch, machine.committed_offsets
    effects = machine.handle(ev.RecordsDrained(number, offsets, has_effects=False))
    assert handovers(effects) == {Q: PartitionReleaseState.RELEASED}


def test_the_last_epoch_of_a_stop_does_not_release_what_it_has_prepared():
    machine = opened(P)
    seal(machine)
    machine.handle(ev.StopRequested())
    effects = machine.handle(ev.SinkTxnPrepared(E(2)))
    assert handovers(effects) == {P: PartitionReleaseState.HELD}
    machine.handle(ev.TransactionEnded(E(2), COMMITTED))
    assert machine.handle(ev.EpochWrittenToStores(E(2))) == []
    assert machine.state is EpochState.FINISHING
    assert handovers(machine.handle(ev.SinkTxnCommitted(E(2)))) == {
        P: PartitionReleaseState.RELEASED
    }


def test_a_revoke_releases_immediately_while_a_stop_waits_for_a_branch():
    machine = opened(P, Q)
    commit(machine)
    stopping(machine)
    effects = machine.handle(ev.RevokeRequested(frozenset([P])))
    assert handovers(effects) == {
        P: PartitionReleaseState.UNFINISHED,
        Q: PartitionReleaseState.HELD,
    }
    effects = machine.handle(ev.TransactionEnded(E(3), COMMITTED))
    assert kinds(effects) == ["DropLostPartitions", "FinishRevoke"]
    assert machine.state is EpochState.FINISHING


def test_a_stop_waits_for_a_branch_only_until_its_timeout():
    machine = opened(P)
    commit(machine)
    stopping(machine)
    assert machine.handle(ev.RevokeTimedOut()) == [fx.StopWorker()]


def test_a_stop_that_already_timed_out_waits_for_no_branch():
    machine = opened(P)
    commit(machine)
    machine.handle(ev.StopRequested())
    machine.handle(ev.RevokeTimedOut())
    assert kinds(machine.handle(ev.AbortCompleted(E(3))))[-1] == "StopWorker"


def test_a_branch_is_reported_gone_once():
    machine = opened(P)
    commit(machine)
    machine.handle(ev.SinkTxnCommitted(E(2)))
    with pytest.raises(InvariantViolation, match="INV-EPOCH-6"):
        machine.handle(ev.SinkTxnCommitted(E(2)))


def test_participant_backoff_grows_to_a_limit_and_resets_after_a_commit():
    waits, seen = RetryBackoff(), []
    for _ in range(20):
        waits.on_two_phase_sink_failed()
        waits.count_abort()
        seen.append(waits.take_delay())
    assert seen[:3] == [PARTICIPANT_RETRY_S, 2 * PARTICIPANT_RETRY_S, 4 * PARTICIPANT_RETRY_S]
    assert seen[-1] == PARTICIPANT_RETRY_S_MAX
    waits.on_commit()
    waits.on_two_phase_sink_failed()
    assert waits.take_delay() == PARTICIPANT_RETRY_S
    assert waits.take_delay() == 0


def test_a_worker_that_left_a_partition_unreleased_continues_as_a_new_incarnation():
    machine = opened(P, Q)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    machine.handle(ev.RevokeTimedOut())
    effects = machine.handle(ev.AbortCompleted(machine.commit_epoch))
    assert kinds(effects)[1:] == ["FinishRevoke", "DropLostPartitions", "ReplaceIncarnation"]
    (begin,) = machine.handle(ev.IncarnationReplaced(NEXT))
    assert begin.partitions == {Q}


def test_a_released_partition_does_not_make_participants_reject_the_worker():
    branch = SinkTxnTracker(("db",))
    branch.on_partition_handed_over(PartitionReleaseState.RELEASED)
    branch.prepare(E(2))
    branch.on_partition_handed_over(PartitionReleaseState.RELEASED)
    assert not branch.is_fenced
    branch.on_partition_handed_over(PartitionReleaseState.HELD)
    assert branch.is_fenced


@pytest.mark.parametrize("state", [EpochState.AWAITING_BRANCH, EpochState.PREPARING])
def test_a_hanging_sink_during_a_revoke_aborts_the_epoch_but_the_worker_survives(state: EpochState):
    machine = opened(P, Q)
    commit(machine)
    if state is EpochState.PREPARING:
        machine.handle(ev.SinkTxnCommitted(E(2)))
    seal(machine)
    assert machine.state is state
    machine.handle(ev.RevokeRequested(frozenset([P])))
    assert kinds(machine.handle(ev.HandoverDrainTimedOut())) == [
        "DiscardUncommittedWork",
        "AbortTransaction",
    ]
    effects = machine.handle(ev.AbortCompleted(E(3)))
    (offsets,) = [each for each in effects if isinstance(each, fx.CommitTransaction)]
    told = {at: parse_marker(sent.metadata) for at, sent in offsets.offsets.items()}
    released = {at: each.released for at, each in told.items() if each is not None}
    left = (
        PartitionReleaseState.UNFINISHED
        if state is EpochState.AWAITING_BRANCH
        else PartitionReleaseState.RELEASED
    )
    assert released == {P: left, Q: PartitionReleaseState.HELD}
    assert markers_of(effects) == {(4, 2)}
    effects = machine.handle(ev.TransactionEnded(E(4), COMMITTED))
    assert kinds(effects)[:2] == ["DropLostPartitions", "FinishRevoke"]
    assert kinds(effects)[-1] == "ResumeRecordDelivery"
    assert not machine.branch.is_fenced


def test_a_stop_blocked_by_a_sink_waits_for_the_branch_and_then_releases():
    machine = opened(P)
    seal(machine)
    machine.handle(ev.StopRequested())
    machine.handle(ev.HandoverDrainTimedOut())
    assert kinds(machine.handle(ev.AbortCompleted(E(2)))) == ["RollBackSinkTxn"]
    assert machine.state is EpochState.FINISHING
    assert handovers(machine.handle(ev.SinkTxnRolledBack(E(2)))) == {
        P: PartitionReleaseState.RELEASED
    }


def test_a_release_that_also_times_out_is_abandoned():
    machine = opened(P, Q)
    commit(machine)
    machine.handle(ev.SinkTxnCommitted(E(2)))
    seal(machine)
    machine.handle(ev.RevokeRequested(frozenset([P])))
    machine.handle(ev.HandoverDrainTimedOut())
    assert machine.handle(ev.RevokeTimedOut()) == [fx.FinishRevoke()]


def test_the_departure_timeout_is_ignored_without_a_revoke_or_stop():
    machine = opened(P)
    seal(machine)
    assert machine.handle(ev.HandoverDrainTimedOut()) == []
    assert machine.state is EpochState.PREPARING
