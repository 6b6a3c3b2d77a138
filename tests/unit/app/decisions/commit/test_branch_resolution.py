"""The rules by which a takeover resolves the branches of participants."""

from __future__ import annotations

import pytest

from harness.driver.procedures import ProcedureStepper
from onceflow.decisions.commit import partition_takeover as td
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    PartitionReleaseState,
)
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Offset, Partition
from onceflow.limits import PARTICIPANT_RETRY_S

P = Partition("in", 0)
Q = Partition("in", 1)
OWN, OLD, OTHER = (Incarnation(name) for name in ("own", "old", "other"))
E = CommitEpoch
LISTED_NOTHING = bs.PreparedSinkTxnsListed(frozenset())
SETTLED = bs.PreviousSinkTxnsResolved({OLD: E(5)})
"""When an owner that did not release has no branch left, and can prepare no other."""


def at(
    owner: Incarnation, epoch: int, k: int, released=PartitionReleaseState.HELD
) -> CommittedOffset:
    marker = CommitMarker(owner, E(epoch), E(k), released, participants=("db",))
    return CommittedOffset(Offset(7), marker)


def branch(owner: Incarnation, epoch: int, participant: str = "db") -> bs.ParticipantBranch:
    return participant, BranchId(owner, E(epoch))


def listed(*branches: bs.ParticipantBranch) -> bs.PreparedSinkTxnsListed:
    return bs.PreparedSinkTxnsListed(frozenset(branches))


def rows(**shown: int) -> bs.LastSinkCommitsRead:
    return bs.LastSinkCommitsRead({("db", Incarnation(name)): E(at) for name, at in shown.items()})


def begun(**taken: CommittedOffset) -> ProcedureStepper:
    names = {"p": P, "q": Q}
    resolution = ProcedureStepper(
        bs.resolve_previous_sink_txns(OWN, {names[name]: found for name, found in taken.items()})
    )
    owners = {found.marker.incarnation for found in taken.values() if found.marker is not None}
    assert resolution.begin() == bs.ListPreparedSinkTxns(frozenset(owners))
    return resolution


def acted(commits=(), roll_backs=()) -> bs.CommitOrRollBackSinkTxns:
    return bs.CommitOrRollBackSinkTxns(frozenset(commits), frozenset(roll_backs))


def finish(resolution: ProcedureStepper, shown: bs.LastSinkCommitsRead) -> object:
    """From the first CommitOrRollBackSinkTxns of an unreleased owner to the end."""
    assert resolution.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.FenceIncarnationsInSinks(
        frozenset([OLD])
    )
    assert resolution.answer(bs.IncarnationsFencedInSinks()) == bs.ListPreparedSinkTxns(
        frozenset([OLD])
    )
    assert resolution.answer(LISTED_NOTHING) == bs.ReadLastSinkCommits(frozenset([OLD]))
    return resolution.answer(shown)


def test_partitions_that_nobody_owned_have_nothing_to_resolve():
    resolution = ProcedureStepper(
        bs.resolve_previous_sink_txns(OWN, {P: CommittedOffset(None, None)})
    )
    assert resolution.begin() == bs.PreviousSinkTxnsResolved()


def test_a_branch_named_as_k_in_a_marker_is_committed_without_another_fence():
    resolution = begun(p=at(OLD, epoch=6, k=5))
    assert resolution.answer(listed(branch(OLD, 5))) == acted(commits=[branch(OLD, 5)])
    assert finish(resolution, rows(old=5)) == SETTLED


def test_a_branch_is_rolled_back_only_after_list_fence_and_read_in_that_order():
    """INV-2PC-3."""
    resolution = begun(p=at(OLD, epoch=6, k=5))
    assert resolution.answer(listed(branch(OLD, 7))) == bs.FenceIncarnations(frozenset([OLD]))
    assert resolution.answer(bs.IncarnationsFenced()) == bs.ReadAllCommitMarkers()
    effects = resolution.answer(bs.AllCommitMarkersRead({P: at(OLD, 6, k=5)}))
    assert effects == acted(roll_backs=[branch(OLD, 7)])


def test_inv_2pc_2_a_marker_of_any_other_partition_proves_a_commit_too():
    resolution = begun(p=at(OLD, epoch=6, k=5))
    resolution.answer(listed(branch(OLD, 7)))
    resolution.answer(bs.IncarnationsFenced())
    effects = resolution.answer(bs.AllCommitMarkersRead({P: at(OLD, 6, k=5), Q: at(OLD, 7, k=7)}))
    assert effects == acted(commits=[branch(OLD, 7)])


def test_a_late_prepare_of_an_aborted_attempt_below_k_is_rolled_back_as_well():
    resolution = begun(p=at(OLD, epoch=6, k=5))
    resolution.answer(listed(branch(OLD, 4), branch(OLD, 5, "other")))
    resolution.answer(bs.IncarnationsFenced())
    effects = resolution.answer(bs.AllCommitMarkersRead({P: at(OLD, 6, k=5)}))
    assert effects == acted([branch(OLD, 5, "other")], [branch(OLD, 4)])


def test_after_a_release_only_proven_branches_are_committed_and_no_row_is_fenced():
    resolution = begun(p=at(OLD, epoch=6, k=5, released=PartitionReleaseState.RELEASED))
    effects = resolution.answer(listed(branch(OLD, 5), branch(OLD, 7)))
    assert effects == acted(commits=[branch(OLD, 5)])
    assert resolution.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.ListPreparedSinkTxns(
        frozenset([OLD])
    )
    effects = resolution.answer(listed(branch(OLD, 7)))
    assert effects == bs.ReadLastSinkCommits(frozenset([OLD]))
    assert resolution.answer(rows(old=5)) == bs.PreviousSinkTxnsResolved()


def test_own_branches_are_resolved_against_all_markers_without_self_fencing():
    resolution = begun(p=at(OWN, epoch=6, k=5, released=PartitionReleaseState.RELEASED))
    assert resolution.answer(listed(branch(OWN, 5), branch(OWN, 8))) == bs.ReadAllCommitMarkers()
    effects = resolution.answer(
        bs.AllCommitMarkersRead({P: at(OWN, 6, 5, PartitionReleaseState.RELEASED)})
    )
    assert effects == acted([branch(OWN, 5)], [branch(OWN, 8)])
    resolution.answer(bs.SinkTxnsCommittedOrRolledBack())
    assert resolution.answer(LISTED_NOTHING) == bs.ReadLastSinkCommits(frozenset([OWN]))


def test_branches_are_listed_again_after_the_marker_row_is_fenced():
    """INV-2PC-4."""
    resolution = begun(p=at(OLD, epoch=6, k=5))
    assert resolution.answer(LISTED_NOTHING) == bs.FenceIncarnationsInSinks(frozenset([OLD]))
    assert resolution.answer(bs.IncarnationsFencedInSinks()) == bs.ListPreparedSinkTxns(
        frozenset([OLD])
    )
    assert resolution.answer(listed(branch(OLD, 7))) == bs.FenceIncarnations(frozenset([OLD]))
    resolution.answer(bs.IncarnationsFenced())
    resolution.answer(bs.AllCommitMarkersRead({P: at(OLD, 6, k=5)}))
    assert resolution.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.ListPreparedSinkTxns(
        frozenset([OLD])
    )
    assert resolution.answer(LISTED_NOTHING) == bs.ReadLastSinkCommits(frozenset([OLD]))
    assert resolution.answer(rows(old=5)) == SETTLED


def test_a_marker_row_that_cannot_be_fenced_is_retried_after_a_backoff():
    resolution = begun(p=at(OLD, epoch=6, k=5))
    resolution.answer(LISTED_NOTHING)
    again = resolution.answer(bs.SinkFenceRejected())
    assert again == bs.ListPreparedSinkTxns(frozenset([OLD]), PARTICIPANT_RETRY_S)


@pytest.mark.parametrize(
    ("shown", "why"),
    [(4, "committed rows"), (0, "committed rows"), (9, "Kafka lost commits")],
)
def test_a_marker_row_behind_or_ahead_of_kafka_is_heuristic(shown, why):
    resolution = begun(p=at(OLD, epoch=6, k=5))
    resolution.answer(listed(branch(OLD, 5)))
    found = finish(resolution, rows(old=shown))
    assert isinstance(found, bs.SinkKafkaMismatchFound)
    assert why in found.message


def test_a_newly_added_participant_does_not_count_as_behind():
    resolution = begun(p=at(OLD, epoch=6, k=5))
    resolution.answer(listed(branch(OLD, 5)))
    shown = {("db", OLD): E(5), ("added", OLD): E(0)}
    assert finish(resolution, bs.LastSinkCommitsRead(shown)) == SETTLED


@pytest.mark.parametrize("released", [PartitionReleaseState.HELD, PartitionReleaseState.UNFINISHED])
def test_unfinished_rows_of_a_previous_owner_block_removing_its_sinks(released):
    resolution = begun(p=at(OLD, epoch=6, k=5, released=released))
    resolution.answer(LISTED_NOTHING)
    if released is PartitionReleaseState.HELD:
        resolution.answer(bs.IncarnationsFencedInSinks())
        resolution.answer(LISTED_NOTHING)
    found = resolution.answer(bs.LastSinkCommitsRead({("other", OLD): E(0)}))
    assert isinstance(found, bs.RemovedSinksStillNeeded)
    assert "db" in found.message


def test_the_last_sink_cannot_be_removed_either():
    for released in PartitionReleaseState:
        options = td.TakeoverOptions(OWN, td.OffsetResetPolicy.EARLIEST)
        machine = ProcedureStepper(td.take_over_partitions(frozenset([P]), options))
        machine.begin()
        effects = machine.answer(td.UnstableCommitMarkersRead({P: at(OLD, 6, 5, released)}))
        if released is PartitionReleaseState.HELD:
            machine.answer(td.IncarnationsFenced())
        effects = machine.answer(td.StableCommitMarkersRead({P: at(OLD, 6, 5, released)}))
        failed = released is not PartitionReleaseState.RELEASED
        assert isinstance(effects, td.TakeoverFailed if failed else td.ReadLogBounds)


def test_a_vanished_branch_is_heuristic_unless_the_marker_row_proves_its_commit():
    for shown, end in (
        (5, bs.PreviousSinkTxnsResolved),
        (6, bs.PreviousSinkTxnsResolved),
        (0, bs.SinkKafkaMismatchFound),
    ):
        resolution = begun(p=at(OLD, epoch=6, k=5, released=PartitionReleaseState.RELEASED))
        resolution.answer(listed(branch(OLD, 5)))
        resolution.answer(bs.SinkTxnsCommittedOrRolledBack(frozenset([branch(OLD, 5)])))
        resolution.answer(LISTED_NOTHING)
        assert isinstance(resolution.answer(rows(old=shown)), end)


def test_a_living_owner_may_be_ahead_of_the_marker_that_it_released():
    resolution = begun(p=at(OLD, epoch=6, k=5, released=PartitionReleaseState.RELEASED))
    resolution.answer(LISTED_NOTHING)
    assert resolution.answer(rows(old=8)) == bs.PreviousSinkTxnsResolved()


# In its place in a takeover.


def takeover() -> ProcedureStepper:
    options = td.TakeoverOptions(
        OWN, td.OffsetResetPolicy.EARLIEST, participants=bs.TwoPhaseSinkPresence.CONFIGURED
    )
    machine = ProcedureStepper(td.take_over_partitions(frozenset([P]), options))
    machine.begin()
    machine.answer(td.UnstableCommitMarkersRead({P: at(OLD, 6, k=5)}))
    machine.answer(td.IncarnationsFenced())
    first = machine.answer(td.StableCommitMarkersRead({P: at(OLD, 6, k=5)}))
    assert first == bs.ListPreparedSinkTxns(frozenset([OLD]))
    return machine


def test_inv_2pc_5_nothing_is_read_or_claimed_before_the_branches_are_resolved():
    machine = takeover()
    machine.answer(listed(branch(OLD, 5)))
    machine.answer(bs.SinkTxnsCommittedOrRolledBack())
    machine.answer(bs.IncarnationsFencedInSinks())
    assert machine.answer(LISTED_NOTHING) == bs.ReadLastSinkCommits(frozenset([OLD]))
    assert machine.answer(rows(old=5)) == td.ReadLogBounds(frozenset([P]))


def test_a_claim_lists_the_previous_owners_whose_branches_are_all_settled():
    machine = takeover()
    machine.answer(listed(branch(OLD, 7)))
    machine.answer(bs.IncarnationsFenced())
    machine.answer(bs.AllCommitMarkersRead({P: at(OLD, 6, k=5), Q: at(OLD, 7, k=7)}))
    machine.answer(bs.SinkTxnsCommittedOrRolledBack())
    machine.answer(bs.IncarnationsFencedInSinks())
    machine.answer(LISTED_NOTHING)
    machine.answer(rows(old=7))
    bounds = td.LogBounds(Offset(0), Offset(100))
    machine.answer(td.LogBoundsRead({P: bounds}))
    claim = machine.answer(td.StateStoresRestored())
    assert claim.settled == {OLD: E(7)}


def test_an_owner_that_released_is_not_listed_as_settled():
    resolution = begun(p=at(OLD, epoch=6, k=5, released=PartitionReleaseState.RELEASED))
    resolution.answer(LISTED_NOTHING)
    assert resolution.answer(rows(old=5)) == bs.PreviousSinkTxnsResolved()


def test_a_takeover_restarts_if_its_markers_changed_meanwhile():
    machine = takeover()
    machine.answer(listed(branch(OLD, 7)))
    machine.answer(bs.IncarnationsFenced())
    effects = machine.answer(bs.AllCommitMarkersRead({P: at(OLD, 7, k=7), Q: at(OTHER, 1, k=0)}))
    assert effects == td.ReadStableCommitMarkers(frozenset([P]))


def test_a_heuristic_outcome_ends_the_takeover_with_exit_code_4():
    machine = takeover()
    machine.answer(listed(branch(OLD, 5)))
    machine.answer(bs.SinkTxnsCommittedOrRolledBack())
    machine.answer(bs.IncarnationsFencedInSinks())
    machine.answer(LISTED_NOTHING)
    failed = machine.answer(rows(old=4))
    assert isinstance(failed, td.TakeoverFailed)
    assert failed.exit_code == 4


def test_a_marker_row_repaired_to_match_kafka_is_accepted_but_a_deleted_one_is_behind():
    """This is the repair that the guide recommends after a heuristic outcome."""
    for shown, resolved in ((5, True), (0, False)):
        resolution = begun(p=at(OLD, epoch=6, k=5))
        resolution.answer(listed(branch(OLD, 5)))
        assert (finish(resolution, rows(old=shown)) == SETTLED) is resolved
