"""Every pair of state and event is handled, deliberately ignored, or rejected."""

from __future__ import annotations

from itertools import product
from typing import get_args

import pytest

from onceflow.decisions.commit import state_machine_effects as fx
from onceflow.decisions.commit import state_machine_events as ev
from onceflow.decisions.commit.epoch_states import IGNORED, EpochState
from onceflow.decisions.commit.offset_metadata_codec import CommitMarker, CommittedOffset
from onceflow.decisions.commit.sink_txn_state import SinkTxnPhase
from onceflow.decisions.commit.state_machine import CommitStateMachine
from onceflow.errors import InvariantViolation
from onceflow.ids import AttemptId, CommitEpoch, Incarnation, Offset, Partition

P = Partition("in", 0)
Q = Partition("in", 1)
OWN = Incarnation("own")
PAIRS = sorted(
    product(EpochState, get_args(ev.EpochEvent)), key=lambda pair: (pair[0].value, str(pair[1]))
)
REPORTS_OF_ONE_STATE = {
    ev.TakeoverCompleted: {EpochState.TAKING_OVER},
    ev.TakeoverDeferred: {EpochState.TAKING_OVER},
    ev.RecordsDrained: {EpochState.DRAINING},
    ev.EpochOutputsProduced: {EpochState.SEALING},
    ev.SinkTxnPrepared: {EpochState.PREPARING},
    ev.SinkPrepareFailed: {EpochState.PREPARING},
    ev.EarlierSinkTxnsTimedOut: {EpochState.AWAITING_BRANCH},
    ev.OffsetsRejected: {EpochState.CLAIMING, EpochState.DECIDING},
    ev.TransactionEnded: {EpochState.CLAIMING, EpochState.DECIDING},
    ev.EpochWrittenToStores: {EpochState.APPLYING},
    ev.AbortCompleted: {EpochState.ABORTING},
    ev.ProducerReady: {EpochState.RESOLVING},
    ev.CommitMarkersRead: {EpochState.RESOLVING},
    ev.CommitMarkerReadBlocked: {EpochState.RESOLVING},
    ev.IncarnationReplaced: {EpochState.RESTARTING},
}


def machine_in(state: EpochState) -> CommitStateMachine:
    """A machine led into a state by events alone."""
    machine = CommitStateMachine(OWN, ("db",))
    path = {
        EpochState.UNASSIGNED: 0,
        EpochState.TAKING_OVER: 1,
        EpochState.CLAIMING: 2,
        EpochState.OPEN: 3,
        EpochState.DRAINING: 4,
        EpochState.SEALING: 5,
        EpochState.DECIDING: 6,
        EpochState.APPLYING: 7,
    }
    events = [
        lambda: ev.PartitionsAssigned(frozenset([P]), 1),
        lambda: ev.TakeoverCompleted(
            machine.attempt_id.assignment, {P: ev.PartitionStartPosition(Offset(3))}
        ),
        lambda: ev.TransactionEnded(CommitEpoch(1), ev.CommitOutcome.COMMITTED),
        lambda: ev.CommitDue(ev.CommitReason.INTERVAL),
        lambda: ev.RecordsDrained(CommitEpoch(2), {P: Offset(5)}, has_effects=True),
        lambda: ev.EpochOutputsProduced(CommitEpoch(2)),
        lambda: ev.TransactionEnded(CommitEpoch(2), ev.CommitOutcome.COMMITTED),
    ]
    rows = ev.SinkRowPresence.SOME
    prepared = [
        *events[3:5],
        lambda: ev.EpochOutputsProduced(CommitEpoch(2), rows),
        lambda: ev.SinkTxnPrepared(CommitEpoch(2)),
        lambda: ev.TransactionEnded(CommitEpoch(2), ev.CommitOutcome.COMMITTED),
        lambda: ev.EpochWrittenToStores(CommitEpoch(2)),
    ]
    tails = {
        EpochState.PREPARING: prepared[:3],
        EpochState.AWAITING_BRANCH: [
            *prepared,
            lambda: ev.CommitDue(ev.CommitReason.INTERVAL),
            lambda: ev.RecordsDrained(CommitEpoch(3), {P: Offset(6)}, has_effects=True),
            lambda: ev.EpochOutputsProduced(CommitEpoch(3), rows),
        ],
        EpochState.FINISHING: [
            *prepared,
            ev.StopRequested,
            lambda: ev.RecordsDrained(CommitEpoch(3), {P: Offset(5)}, has_effects=False),
        ],
        EpochState.ABORTING: [lambda: ev.RecordFailed(machine.attempt_id)],
        EpochState.RESOLVING: [
            lambda: ev.SendFailed(machine.commit_epoch, ev.SendFailureKind.FATAL),
            ev.ProducerReady,
        ],
        EpochState.STOPPED: [
            ev.StopRequested,
            lambda: ev.RecordsDrained(CommitEpoch(2), {P: Offset(3)}, has_effects=False),
            lambda: ev.TransactionEnded(CommitEpoch(2), ev.CommitOutcome.COMMITTED),
        ],
        EpochState.RESTARTING: [
            lambda: ev.PartitionsLost(frozenset([P])),
            lambda: ev.AbortCompleted(CommitEpoch(2)),
        ],
        EpochState.FAILED: [
            lambda: ev.PreparedSinkTxnMissing(CommitEpoch(1), "the branch is gone")
        ],
    }
    steps = events[: path[state]] if state in path else [*events[:3], *tails[state]]
    for step in steps:
        machine.handle(step())
    assert machine.state is state
    return machine


def event_of(kind: type, machine: CommitStateMachine):
    number = machine.commit_epoch
    samples = {
        ev.PartitionsAssigned: lambda: ev.PartitionsAssigned(frozenset([Q]), 2),
        ev.RevokeRequested: lambda: ev.RevokeRequested(frozenset([P])),
        ev.PartitionsLost: lambda: ev.PartitionsLost(frozenset([P])),
        ev.IncarnationReplaced: lambda: ev.IncarnationReplaced(Incarnation("next")),
        ev.TakeoverCompleted: lambda: ev.TakeoverCompleted(
            machine.attempt_id.assignment, {P: ev.PartitionStartPosition(Offset(3))}
        ),
        ev.TakeoverDeferred: lambda: ev.TakeoverDeferred(
            machine.attempt_id.assignment, frozenset([P])
        ),
        ev.DeferredTakeoverDue: lambda: ev.DeferredTakeoverDue(frozenset([P])),
        ev.RewindRequested: lambda: ev.RewindRequested(machine.attempt_id),
        ev.CommitDue: lambda: ev.CommitDue(ev.CommitReason.BYTES),
        ev.SingleRecordAttemptDue: lambda: ev.SingleRecordAttemptDue(P),
        ev.RecordsDrained: lambda: ev.RecordsDrained(number, {P: Offset(5)}, has_effects=False),
        ev.DrainTimedOut: lambda: ev.DrainTimedOut(number),
        ev.RecordFailed: lambda: ev.RecordFailed(machine.attempt_id),
        ev.EpochOutputsProduced: lambda: ev.EpochOutputsProduced(number),
        ev.SinkTxnPrepared: lambda: ev.SinkTxnPrepared(number),
        ev.SinkPrepareFailed: lambda: ev.SinkPrepareFailed(
            number, ev.SinkPrepareFailureKind.UNAVAILABLE
        ),
        ev.EarlierSinkTxnsTimedOut: lambda: ev.EarlierSinkTxnsTimedOut(number),
        ev.SinkTxnCommitted: lambda: ev.SinkTxnCommitted(machine.branch.number),
        ev.SinkTxnRolledBack: lambda: ev.SinkTxnRolledBack(machine.branch.number),
        ev.PreparedSinkTxnMissing: lambda: ev.PreparedSinkTxnMissing(number, "the branch is gone"),
        ev.SendFailed: lambda: ev.SendFailed(number, ev.SendFailureKind.ABORTABLE),
        ev.OffsetsRejected: lambda: ev.OffsetsRejected(number),
        ev.TransactionEnded: lambda: ev.TransactionEnded(number, ev.CommitOutcome.COMMITTED),
        ev.EpochWrittenToStores: lambda: ev.EpochWrittenToStores(number),
        ev.AbortCompleted: lambda: ev.AbortCompleted(number),
        ev.CommitMarkersRead: lambda: ev.CommitMarkersRead({P: CommittedOffset(Offset(3), None)}),
    }
    return samples[kind]() if kind in samples else kind()


def is_expected_branch(machine: CommitStateMachine, event: object) -> bool:
    phases = {
        ev.SinkTxnCommitted: SinkTxnPhase.FINISHING,
        ev.SinkTxnRolledBack: SinkTxnPhase.ROLLING_BACK,
    }
    return type(event) not in phases or machine.branch.phase is phases[type(event)]


def name_of(value: object) -> str:
    return value.name if isinstance(value, EpochState) else value.__name__


@pytest.mark.parametrize(("state", "kind"), PAIRS, ids=name_of)
def test_every_event_in_every_state_is_handled_ignored_or_rejected(state, kind):
    machine = machine_in(state)
    before = machine.state
    event = event_of(kind, machine)
    handled = (state, kind) in CommitStateMachine.TRANSITIONS
    ignored = (state, kind) in IGNORED
    assert not (handled and ignored)
    if handled and not is_expected_branch(machine, event):
        # Whatever the state: a branch that was not given to be finished is not reported.
        with pytest.raises(InvariantViolation, match="INV-EPOCH-6"):
            machine.handle(event)
    elif handled:
        effects = machine.handle(event)
        assert all(type(effect) in get_args(fx.EpochEffect) for effect in effects)
    elif ignored:
        assert machine.handle(event) == []
        assert machine.state is before
    else:
        with pytest.raises(InvariantViolation, match="INV-EPOCH-6"):
            machine.handle(event)


@pytest.mark.parametrize("kind", REPORTS_OF_ONE_STATE, ids=name_of)
def test_a_report_is_handled_only_while_its_effect_is_in_progress(kind):
    states = {state for state, event in CommitStateMachine.TRANSITIONS if event is kind}
    assert states == REPORTS_OF_ONE_STATE[kind]


def test_rebalance_requests_are_accepted_in_every_state():
    for kind in (ev.PartitionsAssigned, ev.RevokeRequested, ev.PartitionsLost, ev.StopRequested):
        for state in EpochState:
            heard = (state, kind) in CommitStateMachine.TRANSITIONS
            over = state in (EpochState.STOPPED, EpochState.FAILED)
            assert heard or (over and (state, kind) in IGNORED)


@pytest.mark.parametrize("state", [*EpochState], ids=name_of)
def test_a_revoke_finishes_from_every_state_once_pending_effects_complete(state):
    machine = machine_in(state)
    effects = list(machine.handle(ev.RevokeRequested(frozenset([P]))))
    for _ in range(12):
        if any(isinstance(effect, fx.FinishRevoke) for effect in effects):
            break
        effects += machine.handle(next_report(machine))
    else:
        pytest.fail("the revoke callback would wait for ever")
    assert machine.committed_offsets == {} or state in (EpochState.STOPPED, EpochState.FAILED)


@pytest.mark.parametrize("state", [*EpochState], ids=name_of)
def test_a_timed_out_revoke_never_waits_for_the_commit_response(state):
    machine = machine_in(state)
    effects = list(machine.handle(ev.RevokeRequested(frozenset([P]))))
    effects += machine.handle(ev.RevokeTimedOut())
    if machine.state == EpochState.ABORTING and not effects_finish(effects):
        effects += machine.handle(ev.AbortCompleted(machine.commit_epoch))
    assert effects_finish(effects)


def machine_with_deferred_partition() -> CommitStateMachine:
    machine = machine_in(EpochState.UNASSIGNED)
    machine.handle(ev.PartitionsAssigned(frozenset([P, Q]), 1))
    machine.handle(ev.TakeoverDeferred(machine.attempt_id.assignment, frozenset([Q])))
    for kind in (ev.TakeoverCompleted, ev.TransactionEnded):
        machine.handle(event_of(kind, machine))
    return machine


def test_a_deferred_partition_is_not_owned_while_the_others_are_processed():
    machine = machine_with_deferred_partition()
    assert machine.state is EpochState.OPEN
    assert (machine.committed_offsets, machine.deferred) == ({P: 3}, {Q})
    machine.handle(ev.DeferredTakeoverDue(frozenset([Q])))
    assert (machine.state, machine.deferred) == (EpochState.DRAINING, set())


@pytest.mark.parametrize("kind", [ev.RevokeRequested, ev.PartitionsLost], ids=name_of)
def test_a_deferred_partition_that_has_left_is_not_taken_over(kind):
    machine = machine_with_deferred_partition()
    machine.handle(kind(frozenset([Q])))
    assert machine.handle(ev.DeferredTakeoverDue(frozenset([Q]))) == []
    assert not machine.deferred


def effects_finish(effects: list) -> bool:
    return any(isinstance(effect, fx.FinishRevoke) for effect in effects)


def next_report(machine: CommitStateMachine):
    """What the engine would report next when nothing goes wrong."""
    number = machine.commit_epoch
    committed = machine.committed_offsets
    return {
        EpochState.TAKING_OVER: ev.RevokeTimedOut,
        EpochState.CLAIMING: lambda: ev.TransactionEnded(number, ev.CommitOutcome.COMMITTED),
        EpochState.OPEN: lambda: ev.CommitDue(ev.CommitReason.INTERVAL),
        EpochState.DRAINING: lambda: ev.RecordsDrained(number, committed, has_effects=False),
        EpochState.SEALING: lambda: ev.EpochOutputsProduced(number),
        EpochState.AWAITING_BRANCH: lambda: ev.SinkTxnCommitted(machine.branch.number),
        EpochState.PREPARING: lambda: ev.SinkTxnPrepared(number),
        EpochState.DECIDING: lambda: ev.TransactionEnded(number, ev.CommitOutcome.COMMITTED),
        EpochState.APPLYING: lambda: ev.EpochWrittenToStores(number),
        EpochState.ABORTING: lambda: ev.AbortCompleted(number),
        EpochState.RESOLVING: lambda: ev.CommitMarkersRead(
            {P: CommittedOffset(Offset(3), marker(1))}
        ),
        EpochState.RESTARTING: lambda: ev.IncarnationReplaced(Incarnation("next")),
    }[machine.state]()


def marker(number: int):
    return CommitMarker(OWN, CommitEpoch(number))


def test_a_report_of_an_earlier_epoch_changes_nothing():
    machine = machine_in(EpochState.DRAINING)
    late = [
        ev.RecordsDrained(CommitEpoch(1), {P: Offset(9)}, has_effects=True),
        ev.TransactionEnded(CommitEpoch(1), ev.CommitOutcome.COMMITTED),
        ev.AbortCompleted(CommitEpoch(1)),
        ev.EpochWrittenToStores(CommitEpoch(1)),
        ev.RecordFailed(AttemptId(0, 0)),
    ]
    assert [machine.handle(event) for event in late] == [[]] * len(late)
    assert machine.state is EpochState.DRAINING


def test_a_report_of_an_epoch_that_was_not_begun_is_a_bug():
    machine = machine_in(EpochState.OPEN)
    with pytest.raises(InvariantViolation, match="INV-EPOCH-6"):
        machine.handle(ev.EpochOutputsProduced(CommitEpoch(99)))
