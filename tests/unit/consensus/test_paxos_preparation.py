"""One Paxos replica with scripted peers: promises, and adopting the highest log."""

from __future__ import annotations

import pytest

from harness.consensus.paxos_acceptors import ScriptedPaxosReplica, entries, kinds
from onceflow_consensus.errors import (
    MessageRefused,
)
from onceflow_consensus.paxos.messages import Ballot, PaxosKind, PaxosMessage
from onceflow_consensus.paxos.state import ProposerPhase
from onceflow_consensus.raft.confchange import (
    ConfChange,
    MembershipChangeOp,
    SinglePeerChange,
    create_configuration,
    encode_conf_change,
)
from onceflow_consensus.raft.messages import (
    Entry,
    EntryId,
    EntryKind,
    HardState,
    RaftSnapshot,
)

K = PaxosKind


def test_a_promise_brings_what_the_proposer_lacks_and_rejects_lower_ballots():
    replica = ScriptedPaxosReplica((2, 2))
    (promise,) = replica.receive(K.PREPARE, 2, 5, log_term=2, index=2, commit_index=1)
    assert (promise.kind, promise.to, promise.term) == (K.PROMISE, 2, 5)
    assert promise.position == EntryId(2, 3)
    assert promise.entries == entries((2, 3))
    assert replica.log.hard_state == HardState(5, 2, 1)
    for term, sender in ((4, 3), (5, 3)):
        (refusal,) = replica.receive(K.ACCEPT, sender, term, log_term=2, index=3)
        assert (refusal.kind, refusal.term, refusal.vote) == (K.REFUSE, 5, 2)
        assert refusal.index == term


def test_a_promise_leaves_only_when_it_is_durable():
    replica = ScriptedPaxosReplica()
    replica.node.step(PaxosMessage(K.PREPARE, 2, 1, 5, log_term=1, index=1))
    ready = replica.node.ready()
    assert ready.hard_state == HardState(5, 2, 1)
    assert ready.must_sync
    assert kinds(ready.messages) == []
    assert kinds(ready.messages_after_persist) == [K.PROMISE]


def test_a_promise_carries_no_entries_to_an_up_to_date_proposer():
    replica = ScriptedPaxosReplica((2,))
    (promise,) = replica.receive(K.PREPARE, 2, 5, log_term=3, index=2)
    assert promise.entries == ()


def test_a_promise_begins_at_what_is_decided_if_the_logs_differ():
    replica = ScriptedPaxosReplica((2, 3))
    (promise,) = replica.receive(K.PREPARE, 2, 5, log_term=2, index=3, commit_index=1)
    assert promise.entries == entries((2, 2), (3, 3))


def test_a_promise_brings_a_snapshot_in_place_of_what_is_compacted():
    replica = ScriptedPaxosReplica((2, 2, 2), hard=HardState(2, 9, 4))
    replica.log.newest_snapshot = lambda: RaftSnapshot(
        3, 2, create_configuration(frozenset({1, 2, 3}))
    )
    replica.work()
    replica.log.compact(3)
    asked = {"log_term": 1, "index": 1, "commit_index": 1}
    (promise,) = replica.receive(K.PREPARE, 2, 5, **asked)
    assert (promise.kind, promise.entries) == (K.PROMISE, ())
    state, promise = replica.receive(K.FETCH, 2, 5, **asked)
    assert (state.kind, state.to, state.raft_snapshot.index) == (K.STATE, 2, 3)
    assert [m.kind for m in replica.receive(K.FETCH, 2, 5, **asked)] == [K.PROMISE]
    for _ in range(4):
        replica.node.tick(8)
    assert K.STATE in kinds(replica.receive(K.FETCH, 2, 5, **asked))
    replica.log.newest_snapshot = lambda: None
    for _ in range(4):
        replica.node.tick(8)
    assert K.STATE not in kinds(replica.receive(K.FETCH, 2, 5, **asked))


def test_a_ballot_is_opened_with_a_quorum_and_the_own_durable_promise():
    replica = ScriptedPaxosReplica()
    replica.node.campaign()
    ready = replica.node.ready()
    assert {m.to for m in ready.messages if m.kind is K.PREPARE} == {2, 3}
    ballot = replica.state.promised
    assert ballot == Ballot(2, 1)
    for peer in (2, 3):
        replica.node.step(PaxosMessage(K.PROMISE, peer, 1, 2, log_term=1, index=1))
    assert replica.state.phase is ProposerPhase.PREPARE
    assert replica.state.role.name == "FOLLOWER"
    replica.node.advance()
    assert replica.state.phase is ProposerPhase.ACCEPT
    sent = replica.work()
    assert [m.kind for m in sent] == [K.ACCEPT_SYNC, K.ACCEPT_SYNC]
    assert replica.state.log.last_id == EntryId(2, 2)


def test_the_highest_log_of_a_quorum_is_adopted_by_its_last_term_and_then_by_its_length():
    replica = ScriptedPaxosReplica((2, 2, 2), voters=(1, 2, 3, 4, 5), hard=HardState(3, 9, 1))
    replica.prepare()
    replica.promise(2, (2, 5), entries=entries((2, 5)))
    assert replica.terms() == [2, 2, 2]
    replica.promise(3, (3, 3), entries=entries((2, 2), (3, 3)))
    assert replica.terms() == [2, 3, replica.state.promised.number]


def test_an_own_log_that_is_highest_needs_nothing():
    replica = ScriptedPaxosReplica((2, 3))
    replica.prepare()
    sent = replica.promise(2, (2, 4))
    assert replica.terms() == [2, 3, 4]
    (sync,) = [m for m in sent if m.kind is K.ACCEPT_SYNC]
    # Where its log differs is not known: it is sent all that it does not know to be decided.
    assert (sync.to, sync.position, len(sync.entries)) == (2, EntryId(1, 1), 3)


def test_an_adopted_log_is_fetched_in_chunks():
    replica = ScriptedPaxosReplica(max_message_bytes=0)
    replica.prepare()
    (asked,) = replica.promise(2, (1, 4), entries=entries((1, 2)))
    assert (asked.kind, asked.position) == (K.FETCH, EntryId(1, 2))
    assert replica.promise(2, (1, 4), entries=entries((1, 2))) == []
    (asked,) = replica.promise(2, (1, 4), entries=entries((1, 3)))
    assert asked.position == EntryId(1, 3)
    replica.promise(2, (1, 4), entries=entries((1, 4)))
    assert replica.terms() == [1, 1, 1, 2]


def test_non_contiguous_entries_are_ignored_and_inconsistent_ones_rejected():
    replica = ScriptedPaxosReplica(max_message_bytes=0)
    replica.prepare()
    replica.promise(2, (1, 6), entries=entries((1, 2)))
    replica.promise(2, (1, 6), entries=entries((1, 5)))
    assert replica.terms() == [1]
    with pytest.raises(MessageRefused):
        replica.promise(2, (1, 6), entries=entries((1, 3), (1, 6)))
    with pytest.raises(MessageRefused):
        replica.promise(2, (1, 6), entries=entries((2, 3)))
    assert replica.terms() == [1]


def test_an_empty_promise_is_requested_again():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    (asked,) = replica.promise(2, (1, 4))
    assert (asked.kind, asked.to) == (K.FETCH, 2)
    replica.answers(2)
    replica.node.tick(8)
    assert [(m.kind, m.to) for m in replica.work()] == [(K.PREPARE, 3), (K.FETCH, 2)]
    replica.promise(3)
    replica.node.tick(8)
    assert [(m.kind, m.to) for m in replica.work()] == [(K.FETCH, 2)]


def test_the_promise_of_a_peer_that_later_rejects_is_not_adopted():
    replica = ScriptedPaxosReplica(voters=(1, 2, 3, 4, 5))
    replica.prepare()
    replica.promise(2, (1, 9), entries=entries((1, 2)))
    replica.receive(K.REFUSE, 2, 7, vote=5, index=2)
    replica.promise(3)
    (asked,) = replica.promise(4, (1, 4), entries=entries((1, 2)))
    assert (asked.kind, asked.to, asked.position) == (K.FETCH, 4, EntryId(1, 1))
    assert replica.terms() == []


def test_a_change_known_to_be_decided_by_another_is_applied_before_the_ballot_is_opened():
    data = encode_conf_change(ConfChange((SinglePeerChange(MembershipChangeOp.ADD_VOTER, 4),)))
    replica = ScriptedPaxosReplica()
    replica.log.put((Entry(1, 2, EntryKind.CONF_CHANGE_V2, data),))
    replica = ScriptedPaxosReplica.again(replica)
    replica.prepare()
    sent = replica.promise(2, (1, 2), commit_index=2)
    assert replica.applied[-1].index == 2
    assert 4 in {m.to for m in sent if m.kind is K.PREPARE}
    assert replica.state.phase is ProposerPhase.PREPARE


def test_a_smaller_membership_may_have_decided_more():
    replica = ScriptedPaxosReplica(voters=(1, 2, 3, 4), max_inflight_messages=1)
    replica.prepare()
    replica.promise(2)
    replica.promise(3)
    replica.accepted(2, index=2)
    replica.accepted(3, index=2)
    replica.node.propose_conf_change(ConfChange((SinglePeerChange(MembershipChangeOp.REMOVE, 4),)))
    replica.work()
    replica.accepted(2, index=3)
    ready_before = replica.state.log.commit_index
    replica.node.transfer_leadership(2)
    replica.accepted(3, index=3)
    assert (ready_before, replica.state.log.commit_index) == (2, 3)
    assert replica.state.tracker.voters == {1, 2, 3}
    assert replica.node.status.transferee == 2
    for _ in range(4):
        for peer in (2, 3):
            replica.answers(peer)
        replica.node.tick(8)
    assert replica.node.status.transferee == 0


def test_a_proposer_counts_again_when_the_quorum_becomes_smaller():
    # Nothing is proposed after a change, but the next proposer's first entry may stand there.
    data = encode_conf_change(ConfChange((SinglePeerChange(MembershipChangeOp.REMOVE, 4),)))
    replica = ScriptedPaxosReplica(voters=(1, 2, 3, 4))
    replica.log.put((Entry(1, 2, EntryKind.CONF_CHANGE_V2, data),))
    replica = ScriptedPaxosReplica.again(replica)
    replica.prepare()
    replica.promise(2, (1, 2))
    replica.promise(3, (1, 2))
    replica.accepted(2, index=3)
    assert replica.state.log.commit_index == 1
    replica.accepted(3, index=3)
    assert replica.state.log.commit_index == 3


def test_a_proposer_abandons_its_ballot_if_the_log_to_adopt_does_not_arrive():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    replica.promise(2, (1, 4))
    for _ in range(4):
        assert replica.state.phase is ProposerPhase.PREPARE
        replica.answers(2)
        replica.node.tick(8)
    assert replica.state.phase is ProposerPhase.FOLLOW


def test_a_proposer_abandons_its_ballot_if_its_log_source_promises_another():
    replica = ScriptedPaxosReplica(voters=(1, 2, 3, 4, 5))
    replica.prepare()
    replica.promise(3)
    (fetch,) = replica.promise(2, (1, 4))
    assert fetch.kind is K.FETCH
    replica.receive(K.REFUSE, 4, 7, vote=5, index=2)
    assert replica.state.phase is ProposerPhase.PREPARE
    replica.receive(K.REFUSE, 2, 7, vote=5, index=2)
    assert replica.state.phase is ProposerPhase.FOLLOW


def test_a_higher_log_that_comes_up_later_is_adopted_under_the_next_ballot():
    replica = ScriptedPaxosReplica(max_message_bytes=0)
    replica.prepare()
    replica.promise(2, (1, 3), entries=entries((1, 2)))
    replica.promise(3, (1, 5), entries=entries((1, 2)))
    replica.promise(2, (1, 3), entries=entries((1, 3)))
    assert (replica.state.phase, replica.state.promised) == (ProposerPhase.PREPARE, Ballot(3, 1))


def test_a_snapshot_is_adopted_with_its_members():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    members = create_configuration(frozenset({1, 2}))
    (fetch,) = replica.promise(2, (1, 7))
    assert (fetch.kind, fetch.to) == (K.FETCH, 2)
    replica.receive(K.STATE, 3, raft_snapshot=RaftSnapshot(6, 1, members))
    replica.receive(K.STATE, 2)
    assert replica.state.log.first_index == 2
    (fetch,) = replica.receive(K.STATE, 2, raft_snapshot=RaftSnapshot(6, 1, members))
    assert (fetch.kind, fetch.position) == (K.FETCH, EntryId(1, 6))
    replica.promise(2, (1, 7), entries=entries((1, 7)))
    assert replica.state.phase is ProposerPhase.ACCEPT
    assert replica.state.tracker.voters == {1, 2}


def test_a_proposer_abandons_its_ballot_if_a_snapshot_shows_it_is_no_voter():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    replica.promise(2, (1, 7))
    members = create_configuration(frozenset({2, 3}), frozenset({1}))
    replica.receive(K.STATE, 2, raft_snapshot=RaftSnapshot(6, 1, members))
    assert replica.state.phase is ProposerPhase.FOLLOW
    assert replica.state.log.first_index == 7


def test_a_snapshot_that_arrives_after_the_ballot_was_abandoned_is_still_installed():
    replica = ScriptedPaxosReplica()
    members = create_configuration(frozenset({1, 2, 3}))
    replica.receive(K.STATE, 2, 1, raft_snapshot=RaftSnapshot(6, 1, members))
    assert replica.state.log.first_index == 7
    with pytest.raises(MessageRefused):
        replica.receive(K.STATE, 9, 1, raft_snapshot=RaftSnapshot(8, 1, members))


def test_a_decided_change_that_was_adopted_is_applied_before_the_ballot_is_opened():
    replica = ScriptedPaxosReplica()
    replica.node.campaign()
    replica.work()
    data = encode_conf_change(ConfChange((SinglePeerChange(MembershipChangeOp.ADD_VOTER, 4),)))
    change = Entry(1, 2, EntryKind.CONF_CHANGE_V2, data)
    message = PaxosMessage(
        K.PROMISE, 2, 1, 2, log_term=1, index=2, entries=(change,), commit_index=2
    )
    replica.node.step(message)
    assert replica.state.has_unapplied_change
    assert replica.state.phase is ProposerPhase.PREPARE
    sent = replica.work()
    # Two of three had promised; two of four are no quorum.
    assert replica.state.phase is ProposerPhase.PREPARE
    assert 4 in {m.to for m in sent if m.kind is K.PREPARE}
    replica.promise(4)
    assert replica.state.phase is ProposerPhase.ACCEPT


def test_a_proposer_removed_by_the_adopted_log_abandons_its_ballot():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    data = encode_conf_change(ConfChange((SinglePeerChange(MembershipChangeOp.REMOVE, 1),)))
    change = Entry(1, 2, EntryKind.CONF_CHANGE_V2, data)
    replica.promise(2, (1, 2), entries=(change,), commit_index=2)
    assert replica.state.phase is ProposerPhase.FOLLOW
    assert not replica.state.is_voter
    replica.node.campaign()
    assert replica.state.phase is ProposerPhase.FOLLOW


def test_a_rejected_proposer_continues_while_a_quorum_may_promise():
    replica = ScriptedPaxosReplica(voters=(1, 2, 3, 4, 5))
    replica.prepare()
    refusal = {"vote": 5, "index": 2}
    replica.receive(K.REFUSE, 2, 7, **refusal)
    replica.receive(K.REFUSE, 3, 7, vote=5, index=1)
    replica.receive(K.REFUSE, 3, 7, **refusal)
    assert replica.state.phase is ProposerPhase.PREPARE
    replica.promise(3)
    replica.receive(K.REFUSE, 4, 7, **refusal)
    assert replica.state.phase is ProposerPhase.PREPARE
    replica.promise(5)
    assert replica.state.phase is ProposerPhase.ACCEPT
    # An acceptor that promised somebody else meanwhile takes the quorum away.
    replica.receive(K.REFUSE, 5, 7, **refusal)
    assert replica.state.phase is ProposerPhase.FOLLOW
    assert replica.state.elections.elected == Ballot(7, 5)


def test_a_proposer_abandons_its_ballot_after_too_many_rejections():
    replica = ScriptedPaxosReplica()
    replica.prepare()
    for peer in (2, 3):
        replica.receive(K.REFUSE, peer, 7, vote=3, index=2)
    assert replica.state.phase is ProposerPhase.FOLLOW
    replica.prepare()
    assert replica.state.promised == Ballot(8, 1)


def test_of_two_proposers_with_one_ballot_number_the_higher_id_tries_the_next():
    higher, lower = ScriptedPaxosReplica(peer=3), ScriptedPaxosReplica(peer=2)
    for replica in (higher, lower):
        replica.prepare()
    higher.receive(K.REFUSE, 2, 2, vote=2, index=2)
    assert (higher.state.phase, higher.state.promised) == (ProposerPhase.PREPARE, Ballot(3, 3))
    lower.receive(K.REFUSE, 3, 2, vote=3, index=2)
    assert (lower.state.phase, lower.state.promised) == (ProposerPhase.PREPARE, Ballot(2, 2))
    lower.receive(K.REFUSE, 1, 2, vote=3, index=2)
    assert lower.state.phase is ProposerPhase.FOLLOW


def test_answers_to_another_ballot_are_dropped():
    replica = ScriptedPaxosReplica()
    replica.promise(2)
    replica.prepare()
    replica.receive(K.PROMISE, 2, 1, log_term=1, index=1)
    replica.accepted(2)
    assert replica.state.phase is ProposerPhase.PREPARE
