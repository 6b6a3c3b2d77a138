"""The simulator's checks on leaders and candidates: each check can pass and fail."""

from __future__ import annotations

import pytest

from onceflow_consensus.quorum.majority import JointVoters
from onceflow_consensus.raft.confchange import create_configuration
from onceflow_consensus.raft.messages import (
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    RaftSnapshot,
)
from onceflow_consensus.raft.node import RaftNode
from onceflow_consensus.raft.options import RaftOptions
from onceflow_consensus.storage import WriteRequest
from onceflow_consensus.testing.simulator.disks import create_disk
from onceflow_consensus.testing.simulator.engine_invariants import EngineInvariantChecker
from onceflow_consensus.testing.simulator.fault_plan import DiskKind, generate_plan
from onceflow_consensus.testing.simulator.safety_checker import (
    CheckedProperty,
    SafetyPropertyChecker,
    SafetyViolation,
    check_candidate_applied_changes,
    check_leader_has_majority,
    check_match_indices,
    check_own_vote_is_durable,
)

BEGUN = RaftSnapshot(1, 1, create_configuration(frozenset({1, 2, 3})))


def disk_with(*entries, term=1, vote=1, commit_index=1):
    disk = create_disk(DiskKind.PLAIN, BEGUN)
    disk.persist([WriteRequest(entries, HardState(term, vote, commit_index))])
    return disk


def state_on(disk):
    return RaftNode(RaftOptions(1), disk.log, applied_index=1).state


def test_a_leader_needs_votes_from_both_halves_of_a_joint_configuration():
    voters = JointVoters(frozenset({1, 2, 3}), frozenset({1, 4}))
    check_leader_has_majority(1, 2, voters, {2, 4})
    with pytest.raises(SafetyViolation, match="durable votes of a quorum"):
        check_leader_has_majority(1, 2, voters, {2, 3})


def test_the_ledger_tracks_the_voters_of_each_candidate():
    ledger = SafetyPropertyChecker(1)
    ledger.record_vote(1, 2, 3)
    ledger.record_vote(2, 2, 3)
    ledger.record_vote(4, 2, 5)
    assert ledger.get_voters_for_candidate(3, 2) == {1, 2}
    assert ledger.get_voters_for_candidate(3, 3) == set()


def test_a_leader_needs_its_own_vote_on_disk():
    disk = disk_with(term=2, vote=1)
    check_own_vote_is_durable(1, 2, disk)
    check_own_vote_is_durable(1, 1, disk)
    for peer_id, term in ((1, 3), (2, 2)):
        with pytest.raises(SafetyViolation, match="its disk says"):
            check_own_vote_is_durable(peer_id, term, disk)


def test_entries_that_a_leader_counts_must_be_durable_on_their_replicas():
    own = disk_with(Entry(1, 2))
    state = state_on(own)
    state.tracker.progress[2].match_index = 2
    check_match_indices(state, 1, {1: own, 2: disk_with(Entry(1, 2))}, {2})
    # One of a later term may have let go of it since.
    check_match_indices(state, 1, {1: own, 2: disk_with(term=2)}, {2})
    for other, term in ((disk_with(), 1), (disk_with(Entry(1, 2)), 2)):
        with pytest.raises(SafetyViolation) as found:
            check_match_indices(state, term, {1: own, 2: other}, {2})
        assert found.value.broken is CheckedProperty.COUNTED


def test_nobody_campaigns_with_a_membership_change_to_apply():
    check_candidate_applied_changes(state_on(disk_with(Entry(1, 2), commit_index=2)))
    change = Entry(1, 2, EntryKind.CONF_CHANGE_V2)
    check_candidate_applied_changes(state_on(disk_with(change)))
    with pytest.raises(SafetyViolation, match="left to apply"):
        check_candidate_applied_changes(state_on(disk_with(change, commit_index=2)))


def test_acknowledged_entries_must_persist_until_a_later_term():
    setup = generate_plan("raft", 0, 1).setup
    holding, without = disk_with(Entry(1, 2)), disk_with()
    rules = EngineInvariantChecker("raft", SafetyPropertyChecker(1), {2: holding})
    rules.start(2, setup, holding.log, 1)
    rules.check_outgoing_message(Message(MessageKind.APP_RESP, 1, 2, 1, index=2), holding)
    rules.start(2, setup, holding.log, 1)
    rules.start(2, setup, disk_with(term=2).log, 1)
    with pytest.raises(SafetyViolation, match="acknowledged 2 in term 1"):
        rules.start(2, setup, without.log, 1)
