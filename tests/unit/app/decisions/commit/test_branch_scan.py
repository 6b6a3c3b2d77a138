"""The rules of the scan for branches that no takeover covers."""

from __future__ import annotations

from typing import get_args

import pytest

from harness.driver.procedures import ProcedureStepper
from onceflow.decisions.commit import prepared_txn_recovery as bs
from onceflow.decisions.commit.offset_metadata_codec import (
    CommitMarker,
    CommittedOffset,
    PartitionReleaseState,
)
from onceflow.errors import InvariantViolation
from onceflow.ids import BranchId, CommitEpoch, Incarnation, Offset, Partition

P = Partition("in", 0)
OWN, OLD, LIVING = (Incarnation(name) for name in ("own", "old", "living"))
E = CommitEpoch


def branch(owner: Incarnation, epoch: int) -> bs.ParticipantBranch:
    return "db", BranchId(owner, E(epoch))


def listed(
    *branches: bs.ParticipantBranch, dropped: tuple[int, ...] = (), committed: int = 0
) -> bs.PreparedSinkTxnsListed:
    numbers = frozenset(E(number) for number in dropped)
    return bs.PreparedSinkTxnsListed(frozenset(branches), numbers, E(committed))


def named(
    owner: Incarnation, k: int, released=PartitionReleaseState.HELD
) -> bs.AllCommitMarkersRead:
    marker = CommitMarker(owner, E(k), E(k), released)
    return bs.AllCommitMarkersRead({P: CommittedOffset(Offset(7), marker)})


def rolled_back(*branches: bs.ParticipantBranch) -> bs.CommitOrRollBackSinkTxns:
    return bs.CommitOrRollBackSinkTxns(frozenset(), frozenset(branches))


def begun() -> ProcedureStepper:
    scan = ProcedureStepper(bs.resolve_orphaned_sink_txns(OWN))
    assert scan.begin() == bs.ListPreparedSinkTxns(None)
    return scan


def fenced() -> ProcedureStepper:
    """A scan that found a branch of OLD, which nobody names, and has fenced it."""
    scan = begun()
    assert scan.answer(listed(branch(OLD, 5))) == bs.ReadAllCommitMarkers()
    assert scan.answer(named(LIVING, 3)) == bs.FenceIncarnations(frozenset([OLD]))
    assert scan.answer(bs.IncarnationsFenced()) == bs.ListPreparedSinkTxns(frozenset([OLD]))
    return scan


def test_a_scan_that_finds_nothing_reads_no_marker():
    assert begun().answer(listed()) == bs.OrphanedSinkTxnScanFinished(0)


def test_own_branches_of_aborted_attempts_are_rolled_back_and_no_others():
    scan = begun()
    effects = scan.answer(listed(branch(OWN, 4), branch(OWN, 6), dropped=(4,)))
    assert effects == rolled_back(branch(OWN, 4))
    assert scan.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.OrphanedSinkTxnScanFinished(1)


def test_inv_2pc_2_an_own_committed_branch_that_reappears_is_committed_again():
    scan = begun()
    effects = scan.answer(listed(branch(OWN, 4), branch(OWN, 6), dropped=(4,), committed=6))
    commits, roll_backs = frozenset([branch(OWN, 6)]), frozenset([branch(OWN, 4)])
    assert effects == bs.CommitOrRollBackSinkTxns(commits, roll_backs)
    assert scan.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.OrphanedSinkTxnScanFinished(1)


def test_branches_of_an_unreleased_owner_are_left_to_the_takeover():
    scan = begun()
    scan.answer(listed(branch(LIVING, 5)))
    assert scan.answer(named(LIVING, 4)) == bs.OrphanedSinkTxnScanFinished(0)


def test_inv_2pc_3_the_scan_fences_then_lists_then_reads_again():
    scan = fenced()
    assert scan.answer(listed(branch(OLD, 5))) == bs.ReadAllCommitMarkers()
    assert scan.answer(named(LIVING, 3)) == rolled_back(branch(OLD, 5))
    assert scan.answer(bs.SinkTxnsCommittedOrRolledBack()) == bs.OrphanedSinkTxnScanFinished(1)


def test_only_branches_listed_after_the_fence_are_rolled_back():
    scan = fenced()
    scan.answer(listed(branch(OLD, 6)))
    assert scan.answer(named(LIVING, 3)) == rolled_back(branch(OLD, 6))


def test_an_owner_that_claims_again_between_fence_and_second_read_is_left_alone():
    scan = fenced()
    scan.answer(listed(branch(OLD, 5)))
    assert scan.answer(named(OLD, 4)) == bs.OrphanedSinkTxnScanFinished(0)


def test_inv_2pc_2_the_k_of_a_released_marker_is_left_to_its_next_owner():
    scan = fenced()
    scan.answer(listed(branch(OLD, 5), branch(OLD, 4)))
    effects = scan.answer(named(OLD, 5, PartitionReleaseState.RELEASED))
    assert effects == rolled_back(branch(OLD, 4))


def test_a_branch_that_is_gone_after_the_fence_ends_the_scan():
    assert fenced().answer(listed()) == bs.OrphanedSinkTxnScanFinished(0)


def event_of(kind: type) -> bs.BranchEvent:
    samples = {
        bs.PreparedSinkTxnsListed: listed(),
        bs.AllCommitMarkersRead: named(LIVING, 1),
        bs.LastSinkCommitsRead: bs.LastSinkCommitsRead({}),
    }
    return samples[kind] if kind in samples else kind()


@pytest.mark.parametrize("kind", sorted(get_args(bs.BranchEvent), key=lambda each: each.__name__))
def test_an_unexpected_response_is_rejected(kind):
    """At every step of a scan."""
    answers = [
        listed(branch(OWN, 4), branch(OLD, 5), dropped=(4,)),
        bs.SinkTxnsCommittedOrRolledBack(),
        named(LIVING, 3),
        bs.IncarnationsFenced(),
        listed(branch(OLD, 5)),
        named(LIVING, 3),
        bs.SinkTxnsCommittedOrRolledBack(),
    ]
    for done, wanted in enumerate(answers):
        if type(wanted) is kind:
            continue
        scan = ProcedureStepper(bs.resolve_orphaned_sink_txns(OWN))
        scan.begin()
        for answer in answers[:done]:
            scan.answer(answer)
        with pytest.raises(InvariantViolation, match="INV-TAKEOVER-2"):
            scan.answer(event_of(kind))
