from __future__ import annotations

import pytest

from harness.driver.procedures import ProcedureStepper
from onceflow.decisions.commit import partition_takeover as td
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    MarkerWatermark,
    PartitionReleaseState,
)
from onceflow.decisions.commit.state_machine_events import PartitionStartPosition
from onceflow.errors import InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S

P = Partition("in", 0)
Q = Partition("in", 1)
OWN, OLD, OTHER = (Incarnation(name) for name in ("own", "old", "other"))
NOTHING = CommittedOffset(None, None)
OPTIONS = td.TakeoverOptions(OWN, td.OffsetResetPolicy.EARLIEST)
BOUNDS = td.LogBounds(Offset(0), Offset(100))


def at(
    offset: int, owner: Incarnation, released=PartitionReleaseState.HELD, attempts=0
) -> CommittedOffset:
    return CommittedOffset(
        Offset(offset), CommitMarker(owner, CommitEpoch(5), released=released, attempts=attempts)
    )


def fence(*owners: Incarnation) -> td.FenceIncarnations:
    return td.FenceIncarnations(frozenset(owners))


def takeover(*partitions: Partition, options=OPTIONS) -> ProcedureStepper:
    taken = frozenset(partitions or [P])
    machine = ProcedureStepper(td.take_over_partitions(taken, options))
    assert machine.begin() == td.ReadUnstableCommitMarkers(taken)
    return machine


def test_nothing_is_fenced_where_nothing_was_committed():
    machine = takeover()
    assert machine.answer(td.UnstableCommitMarkersRead({P: NOTHING})) == td.ReadStableCommitMarkers(
        frozenset([P])
    )
    assert machine.answer(td.StableCommitMarkersRead({P: NOTHING})) == td.ReadLogBounds(
        frozenset([P])
    )
    assert machine.answer(td.LogBoundsRead({P: BOUNDS})) == td.RestoreStateStores(frozenset([P]))
    assert machine.answer(td.StateStoresRestored()) == td.TakeoverReadyToCommit(
        {P: PartitionStartPosition(Offset(0), is_new=True, is_first=True)}
    )


def test_an_owner_that_did_not_release_is_fenced_before_the_offsets_are_read():
    machine = takeover()
    assert machine.answer(td.UnstableCommitMarkersRead({P: at(7, OLD)})) == td.FenceIncarnations(
        frozenset([OLD])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableCommitMarkers(frozenset([P]))
    machine.answer(td.StableCommitMarkersRead({P: at(9, OLD)}))
    machine.answer(td.LogBoundsRead({P: BOUNDS}))
    assert machine.answer(td.StateStoresRestored()) == td.TakeoverReadyToCommit(
        {P: PartitionStartPosition(Offset(9), 1, last_owner=OLD)}
    )


def test_an_incarnation_that_died_locally_is_fenced_although_no_marker_names_it():
    options = td.TakeoverOptions(OWN, td.OffsetResetPolicy.EARLIEST, dead=frozenset([OTHER]))
    machine = takeover(options=options)
    assert machine.answer(td.UnstableCommitMarkersRead({P: at(7, OLD)})) == td.FenceIncarnations(
        frozenset([OLD, OTHER])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableCommitMarkers(frozenset([P]))


@pytest.mark.parametrize(
    "committed",
    [at(7, OLD, PartitionReleaseState.RELEASED), at(7, OWN), CommittedOffset(Offset(7), None)],
)
def test_released_owners_this_worker_and_stock_faust_are_not_fenced(committed):
    machine = takeover()
    effects = machine.answer(td.UnstableCommitMarkersRead({P: committed}))
    assert effects == td.ReadStableCommitMarkers(frozenset([P]))


def test_a_partition_is_taken_over_with_its_watermark():
    machine, clock = takeover(P, Q), MarkerWatermark(60_000, has_due_left=True)
    marker = CommitMarker(OLD, CommitEpoch(5), released=PartitionReleaseState.RELEASED, clock=clock)
    committed = {P: CommittedOffset(Offset(9), marker), Q: NOTHING}
    machine.answer(td.UnstableCommitMarkersRead(committed))
    machine.answer(td.StableCommitMarkersRead(committed))
    machine.answer(td.LogBoundsRead({P: BOUNDS, Q: BOUNDS}))
    starts = {
        P: PartitionStartPosition(Offset(9), watermark=clock, last_owner=OLD),
        Q: PartitionStartPosition(Offset(0), is_new=True, is_first=True),
    }
    assert machine.answer(td.StateStoresRestored()) == td.TakeoverReadyToCommit(starts)


def test_an_owner_named_only_by_the_stable_read_is_fenced_too():
    machine = takeover()
    machine.answer(td.UnstableCommitMarkersRead({P: at(7, OLD)}))
    machine.answer(td.IncarnationsFenced())
    assert machine.answer(td.StableCommitMarkersRead({P: at(7, OTHER)})) == td.FenceIncarnations(
        frozenset([OTHER])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableCommitMarkers(frozenset([P]))
    assert machine.answer(td.StableCommitMarkersRead({P: at(7, OTHER)})) == td.ReadLogBounds(
        frozenset([P])
    )


def test_pending_offsets_are_waited_out_however_long_it_takes():
    machine = takeover()
    machine.answer(td.UnstableCommitMarkersRead({P: NOTHING}))
    for reads in range(1, 1_000):
        again = machine.answer(td.OffsetsStillPending(frozenset([P])))
        assert again == td.ReadStableCommitMarkers(frozenset([P]), PENDING_RETRY_S, reads)


@pytest.mark.parametrize(("policy", "start"), [("earliest", 20), ("latest", 100)])
def test_without_a_committed_offset_the_reset_policy_decides_once(policy, start):
    machine = takeover(options=td.TakeoverOptions(OWN, td.OffsetResetPolicy(policy)))
    machine.answer(td.UnstableCommitMarkersRead({P: NOTHING}))
    machine.answer(td.StableCommitMarkersRead({P: NOTHING}))
    machine.answer(td.LogBoundsRead({P: td.LogBounds(Offset(20), Offset(100))}))
    assert machine.answer(td.StateStoresRestored()) == td.TakeoverReadyToCommit(
        {P: PartitionStartPosition(Offset(start), is_new=True, is_first=True)}
    )


@pytest.mark.parametrize(("offset", "why"), [(19, "were deleted"), (101, "truncated or recreated")])
def test_a_committed_offset_outside_the_log_is_data_at_risk(offset, why):
    machine = takeover()
    machine.answer(td.UnstableCommitMarkersRead({P: at(offset, OWN)}))
    machine.answer(td.StableCommitMarkersRead({P: at(offset, OWN)}))
    bounds = td.LogBounds(Offset(20), Offset(100))
    failed = machine.answer(td.LogBoundsRead({P: bounds}))
    assert isinstance(failed, td.TakeoverFailed)
    assert failed.exit_code == 4
    assert why in failed.message


def test_lost_owners_count_only_where_a_record_was_waiting():
    machine = takeover(P, Q)
    markers = {P: at(100, OLD, attempts=1), Q: at(99, OLD, attempts=1)}
    machine.answer(td.UnstableCommitMarkersRead(markers))
    machine.answer(td.IncarnationsFenced())
    machine.answer(td.StableCommitMarkersRead(markers))
    machine.answer(td.LogBoundsRead({P: BOUNDS, Q: BOUNDS}))
    ready = machine.answer(td.StateStoresRestored())
    assert {p: start.attempts for p, start in ready.starts.items()} == {P: 0, Q: 2}


RESOLVING = td.TakeoverOptions(
    OWN, td.OffsetResetPolicy.EARLIEST, participants=bs.TwoPhaseSinkPresence.CONFIGURED
)
STEPS = [
    td.UnstableCommitMarkersRead({P: at(1, OLD)}),
    td.IncarnationsFenced(),
    td.OffsetsStillPending(frozenset([P])),
    td.StableCommitMarkersRead({P: at(1, OLD)}),
    bs.PreparedSinkTxnsListed(frozenset()),
    bs.IncarnationsFencedInSinks(),
    bs.PreparedSinkTxnsListed(frozenset()),
    bs.LastSinkCommitsRead({}),
    td.LogBoundsRead({P: BOUNDS}),
    td.StateStoresRestored(),
]
"""Answers from the beginning of a takeover to its end."""
ALSO = {
    td.OffsetsStillPending: td.StableCommitMarkersRead,
    bs.IncarnationsFencedInSinks: bs.SinkFenceRejected,
}
"""Other answers to the same effects."""


def test_a_takeover_runs_its_steps_in_order():
    machine = takeover(options=RESOLVING)
    effects = [machine.answer(event) for event in STEPS]
    assert None not in effects
    assert isinstance(effects[-1], td.TakeoverReadyToCommit)
    assert machine.answer(None) is None, "nothing follows"


@pytest.mark.parametrize("done", range(len(STEPS)))
def test_an_unexpected_response_is_rejected(done):
    allowed = {type(STEPS[done]), ALSO.get(type(STEPS[done]))}
    if isinstance(STEPS[done], td.StableCommitMarkersRead):
        allowed.add(td.OffsetsStillPending)
    for event in STEPS:
        if type(event) in allowed:
            continue
        machine = takeover(options=RESOLVING)
        for answer in STEPS[:done]:
            machine.answer(answer)
        with pytest.raises(InvariantViolation, match="INV-TAKEOVER-2"):
            machine.answer(event)


def test_markers_of_other_partitions_break_inv_takeover_3():
    machine = takeover(P, Q)
    with pytest.raises(InvariantViolation, match="INV-TAKEOVER-3"):
        machine.answer(td.UnstableCommitMarkersRead({P: NOTHING}))


def test_a_takeover_of_nothing_breaks_inv_takeover_1():
    with pytest.raises(InvariantViolation, match="INV-TAKEOVER-1"):
        ProcedureStepper(td.take_over_partitions(frozenset(), OPTIONS)).begin()


def test_a_claim_over_an_owner_that_was_not_fenced_breaks_inv_takeover_4():
    machine, markers = takeover(), {P: at(1, OLD)}
    for event in (td.UnstableCommitMarkersRead(markers), td.IncarnationsFenced()):
        machine.answer(event)
    machine.answer(td.StableCommitMarkersRead(markers))
    machine.answer(td.LogBoundsRead({P: BOUNDS}))
    markers[P] = at(3, OTHER)
    with pytest.raises(InvariantViolation, match="INV-TAKEOVER-4"):
        machine.answer(td.StateStoresRestored())


def test_a_former_incarnation_of_this_process_is_fenced_but_counts_as_no_crash():
    options = td.TakeoverOptions(OWN, td.OffsetResetPolicy.EARLIEST, former=frozenset([OLD]))
    steps, markers = td.take_over_partitions(frozenset([P]), options), {P: at(3, OLD)}
    next(steps)
    assert steps.send(td.UnstableCommitMarkersRead(markers)) == bs.FenceIncarnations(
        frozenset([OLD])
    )
    steps.send(bs.IncarnationsFenced())
    steps.send(td.StableCommitMarkersRead(markers))
    steps.send(td.LogBoundsRead({P: BOUNDS}))
    assert steps.send(td.StateStoresRestored()).starts[P].attempts == 0
