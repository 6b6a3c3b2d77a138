from __future__ import annotations

import pytest

from harness.driver.procedures import ProcedureStepper
from onceflow.decisions.commit import branch_recovery as bs
from onceflow.decisions.commit import takeover as td
from onceflow.decisions.commit.events import StartPosition
from onceflow.decisions.commit.marker import (
    CommitMarker,
    CommittedOffset,
    MarkerWatermark,
    ReleaseState,
)
from onceflow.errors import InvariantViolation
from onceflow.ids import CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PENDING_RETRY_S

P = Partition("in", 0)
Q = Partition("in", 1)
OWN, OLD, OTHER = (Incarnation(name) for name in ("own", "old", "other"))
NOTHING = CommittedOffset(None, None)
OPTIONS = td.TakeoverOptions(OWN, td.ResetPolicy.EARLIEST)
BOUNDS = td.LogBounds(Offset(0), Offset(100))


def at(offset: int, owner: Incarnation, released=ReleaseState.HELD, attempts=0) -> CommittedOffset:
    return CommittedOffset(
        Offset(offset), CommitMarker(owner, CommitEpoch(5), released=released, attempts=attempts)
    )


def fence(*owners: Incarnation) -> td.FenceIncarnations:
    return td.FenceIncarnations(frozenset(owners))


def takeover(*partitions: Partition, options=OPTIONS) -> ProcedureStepper:
    taken = frozenset(partitions or [P])
    machine = ProcedureStepper(td.take_over(taken, options))
    assert machine.begin() == td.ReadLastMarkers(taken)
    return machine


def test_nothing_is_fenced_where_nothing_was_committed():
    machine = takeover()
    assert machine.answer(td.LastMarkersRead({P: NOTHING})) == td.ReadStableMarkers(frozenset([P]))
    assert machine.answer(td.StableMarkersRead({P: NOTHING})) == td.ReadLogBounds(frozenset([P]))
    assert machine.answer(td.LogBoundsRead({P: BOUNDS})) == td.RestoreTasks(frozenset([P]))
    assert machine.answer(td.TasksRestored()) == td.ReadyToClaim(
        {P: StartPosition(Offset(0), is_new=True, is_first=True)}
    )


def test_an_owner_that_did_not_release_is_fenced_before_the_offsets_are_read():
    machine = takeover()
    assert machine.answer(td.LastMarkersRead({P: at(7, OLD)})) == td.FenceIncarnations(
        frozenset([OLD])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableMarkers(frozenset([P]))
    machine.answer(td.StableMarkersRead({P: at(9, OLD)}))
    machine.answer(td.LogBoundsRead({P: BOUNDS}))
    assert machine.answer(td.TasksRestored()) == td.ReadyToClaim(
        {P: StartPosition(Offset(9), 1, last_owner=OLD)}
    )


def test_an_incarnation_that_died_locally_is_fenced_although_no_marker_names_it():
    options = td.TakeoverOptions(OWN, td.ResetPolicy.EARLIEST, dead=frozenset([OTHER]))
    machine = takeover(options=options)
    assert machine.answer(td.LastMarkersRead({P: at(7, OLD)})) == td.FenceIncarnations(
        frozenset([OLD, OTHER])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableMarkers(frozenset([P]))


@pytest.mark.parametrize(
    "committed", [at(7, OLD, ReleaseState.RELEASED), at(7, OWN), CommittedOffset(Offset(7), None)]
)
def test_released_owners_this_worker_and_stock_faust_are_not_fenced(committed):
    machine = takeover()
    effects = machine.answer(td.LastMarkersRead({P: committed}))
    assert effects == td.ReadStableMarkers(frozenset([P]))


def test_a_partition_is_taken_over_with_its_watermark():
    machine, clock = takeover(P, Q), MarkerWatermark(60_000, has_due_left=True)
    marker = CommitMarker(OLD, CommitEpoch(5), released=ReleaseState.RELEASED, clock=clock)
    committed = {P: CommittedOffset(Offset(9), marker), Q: NOTHING}
    machine.answer(td.LastMarkersRead(committed))
    machine.answer(td.StableMarkersRead(committed))
    machine.answer(td.LogBoundsRead({P: BOUNDS, Q: BOUNDS}))
    starts = {
        P: StartPosition(Offset(9), watermark=clock, last_owner=OLD),
        Q: StartPosition(Offset(0), is_new=True, is_first=True),
    }
    assert machine.answer(td.TasksRestored()) == td.ReadyToClaim(starts)


def test_an_owner_named_only_by_the_stable_read_is_fenced_too():
    machine = takeover()
    machine.answer(td.LastMarkersRead({P: at(7, OLD)}))
    machine.answer(td.IncarnationsFenced())
    assert machine.answer(td.StableMarkersRead({P: at(7, OTHER)})) == td.FenceIncarnations(
        frozenset([OTHER])
    )
    assert machine.answer(td.IncarnationsFenced()) == td.ReadStableMarkers(frozenset([P]))
    assert machine.answer(td.StableMarkersRead({P: at(7, OTHER)})) == td.ReadLogBounds(
        frozenset([P])
    )


def test_pending_offsets_are_waited_out_however_long_it_takes():
    machine = takeover()
    machine.answer(td.LastMarkersRead({P: NOTHING}))
    for reads in range(1, 1_000):
        again = machine.answer(td.OffsetsStillPending(frozenset([P])))
        assert again == td.ReadStableMarkers(frozenset([P]), PENDING_RETRY_S, reads)


@pytest.mark.parametrize(("policy", "start"), [("earliest", 20), ("latest", 100)])
def test_without_a_committed_offset_the_reset_policy_decides_once(policy, start):
    machine = takeover(options=td.TakeoverOptions(OWN, td.ResetPolicy(policy)))
    machine.answer(td.LastMarkersRead({P: NOTHING}))
    machine.answer(td.StableMarkersRead({P: NOTHING}))
    machine.answer(td.LogBoundsRead({P: td.LogBounds(Offset(20), Offset(100))}))
    assert machine.answer(td.TasksRestored()) == td.ReadyToClaim(
        {P: StartPosition(Offset(start), is_new=True, is_first=True)}
    )


@pytest.mark.parametrize(("offset", "why"), [(19, "were deleted"), (101, "truncated or recreated")])
def test_a_committed_offset_outside_the_log_is_data_at_risk(offset, why):
    machine = takeover()
    machine.answer(td.LastMarkersRead({P: at(offset, OWN)}))
    machine.answer(td.StableMarkersRead({P: at(offset, OWN)}))
    bounds = td.LogBounds(Offset(20), Offset(100))
    failed = machine.answer(td.LogBoundsRead({P: bounds}))
    assert isinstance(failed, td.TakeoverFailed)
    assert failed.exit_code == 4
    assert why in failed.message


def test_lost_owners_count_only_where_a_record_was_waiting():
    machine = takeover(P, Q)
    markers = {P: at(100, OLD, attempts=1), Q: at(99, OLD, attempts=1)}
    machine.answer(td.LastMarkersRead(markers))
    machine.answer(td.IncarnationsFenced())
    machine.answer(td.StableMarkersRead(markers))
    machine.answer(td.LogBoundsRead({P: BOUNDS, Q: BOUNDS}))
    ready = machine.answer(td.TasksRestored())
    assert {p: start.attempts for p, start in ready.starts.items()} == {P: 0, Q: 2}


RESOLVING = td.TakeoverOptions(
    OWN, td.ResetPolicy.EARLIEST, participants=bs.TwoPhaseSinkPresence.CONFIGURED
)
STEPS = [
    td.LastMarkersRead({P: at(1, OLD)}),
    td.IncarnationsFenced(),
    td.OffsetsStillPending(frozenset([P])),
    td.StableMarkersRead({P: at(1, OLD)}),
    bs.BranchesListed(frozenset()),
    bs.MarkerRowsFenced(),
    bs.BranchesListed(frozenset()),
    bs.MarkerRowsRead({}),
    td.LogBoundsRead({P: BOUNDS}),
    td.TasksRestored(),
]
"""Answers from the beginning of a takeover to its end."""
ALSO = {td.OffsetsStillPending: td.StableMarkersRead, bs.MarkerRowsFenced: bs.MarkerFenceRejected}
"""Other answers to the same effects."""


def test_a_takeover_runs_its_steps_in_order():
    machine = takeover(options=RESOLVING)
    effects = [machine.answer(event) for event in STEPS]
    assert None not in effects
    assert isinstance(effects[-1], td.ReadyToClaim)
    assert machine.answer(None) is None, "nothing follows"


@pytest.mark.parametrize("done", range(len(STEPS)))
def test_an_unexpected_response_is_rejected(done):
    allowed = {type(STEPS[done]), ALSO.get(type(STEPS[done]))}
    if isinstance(STEPS[done], td.StableMarkersRead):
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
        machine.answer(td.LastMarkersRead({P: NOTHING}))


def test_a_takeover_of_nothing_breaks_inv_takeover_1():
    with pytest.raises(InvariantViolation, match="INV-TAKEOVER-1"):
        ProcedureStepper(td.take_over(frozenset(), OPTIONS)).begin()


def test_a_claim_over_an_owner_that_was_not_fenced_breaks_inv_takeover_4():
    machine, markers = takeover(), {P: at(1, OLD)}
    for event in (td.LastMarkersRead(markers), td.IncarnationsFenced()):
        machine.answer(event)
    machine.answer(td.StableMarkersRead(markers))
    machine.answer(td.LogBoundsRead({P: BOUNDS}))
    markers[P] = at(3, OTHER)
    with pytest.raises(InvariantViolation, match="INV-TAKEOVER-4"):
        machine.answer(td.TasksRestored())


def test_a_former_incarnation_of_this_process_is_fenced_but_counts_as_no_crash():
    options = td.TakeoverOptions(OWN, td.ResetPolicy.EARLIEST, former=frozenset([OLD]))
    steps, markers = td.take_over(frozenset([P]), options), {P: at(3, OLD)}
    next(steps)
    assert steps.send(td.LastMarkersRead(markers)) == bs.FenceIncarnations(frozenset([OLD]))
    steps.send(bs.IncarnationsFenced())
    steps.send(td.StableMarkersRead(markers))
    steps.send(td.LogBoundsRead({P: BOUNDS}))
    assert steps.send(td.TasksRestored()).starts[P].attempts == 0
