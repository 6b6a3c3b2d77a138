"""Raft leader election: campaigning, voting, and stepping down without a quorum.

Raft paper 5.2 and 5.4.1; PreVote and CheckQuorum are from the thesis, sections 9.6 and 6.2. Time is
counted in ticks. The driver supplies the ticks and the randomized election timeout.
"""

from __future__ import annotations

from enum import Enum

from onceflow_consensus.quorum.majority import VoteResult
from onceflow_consensus.raft.log import is_up_to_date
from onceflow_consensus.raft.messages import (
    NO_PEER,
    TRANSFER_CONTEXT,
    Entry,
    EntryId,
    EntryKind,
    Message,
    MessageKind,
)
from onceflow_consensus.raft.outgoing_messages import broadcast_append
from onceflow_consensus.raft.proposals import append_entries
from onceflow_consensus.raft.state import RaftState, Role, RoleChangeCause


class CampaignType(Enum):
    """The kind of election that a replica starts.

    TRANSFER is for a leadership transfer: it requests votes even though a leader is active.
    """

    PRE_ELECTION = "pre-election"
    ELECTION = "election"
    TRANSFER = "transfer"


VOTE_RESPONSE_KINDS = {
    MessageKind.VOTE: MessageKind.VOTE_RESP,
    MessageKind.PRE_VOTE: MessageKind.PRE_VOTE_RESP,
}
"""The response kind for each kind of vote request."""


def handle_campaign_trigger(state: RaftState, _message: Message) -> None:
    """Start a campaign after an election timeout, or on request."""
    maybe_campaign(
        state, CampaignType.PRE_ELECTION if state.options.pre_vote else CampaignType.ELECTION
    )


def handle_timeout_now(state: RaftState, _message: Message) -> None:
    """Campaign immediately, because the leader is transferring leadership to this replica."""
    maybe_campaign(state, CampaignType.TRANSFER)


def maybe_campaign(state: RaftState, campaign: CampaignType) -> None:
    """Start an election, unless this replica is the leader or may not be elected."""
    # An unapplied membership change may remove this replica or alter the quorum.
    if state.role is Role.LEADER or not state.is_promotable or _has_unapplied_change(state):
        return
    _become_candidate_and_request_votes(state, campaign)


def _has_unapplied_change(state: RaftState) -> bool:
    low, end = state.cursor.applied_index + 1, state.log.commit_index + 1
    while low < end:
        page = state.log.slice(low, end, state.options.max_applying_bytes)
        if any(entry.kind is not EntryKind.NORMAL for entry in page):
            return True
        low += len(page)
    return False


def _become_candidate_and_request_votes(state: RaftState, campaign: CampaignType) -> None:
    if campaign is CampaignType.PRE_ELECTION:
        state.become_pre_candidate()
        kind, term = MessageKind.PRE_VOTE, state.term + 1
    else:
        state.become_candidate()
        kind, term = MessageKind.VOTE, state.term
    last = state.log.last_id
    for peer_id in sorted(state.tracker.voters):
        if peer_id == state.peer_id:
            # Like any other vote, the replica's own counts only once it is durable.
            state.post(Message(VOTE_RESPONSE_KINDS[kind], peer_id, peer_id, term))
            continue
        state.post(
            Message(
                kind,
                peer_id,
                state.peer_id,
                term,
                log_term=last.term,
                index=last.index,
                context=TRANSFER_CONTEXT if campaign is CampaignType.TRANSFER else b"",
            )
        )


def handle_vote_request(state: RaftState, message: Message) -> None:
    """Grant or reject a candidate's vote request."""
    # A learner votes too, because it may have been promoted without knowing it yet.
    can_vote = (
        state.vote == message.sender
        or (state.vote == NO_PEER and state.raft_leader == NO_PEER)
        or (message.kind is MessageKind.PRE_VOTE and message.term > state.term)
    )
    granted = can_vote and is_up_to_date(state.log, EntryId(message.log_term, message.index))
    # A grant uses the request's term. A rejection uses the local term, so that a stale candidate
    # learns of it.
    if not granted:
        # The rejection carries the commit index, from which a candidate can learn that this voter
        # was removed, and stop waiting for its vote.
        reject_vote(state, message)
        return
    state.post(
        Message(VOTE_RESPONSE_KINDS[message.kind], message.sender, state.peer_id, message.term)
    )
    if message.kind is MessageKind.VOTE:
        state.election_elapsed_ticks = 0
        state.vote = message.sender


def reject_vote(state: RaftState, message: Message) -> None:
    """Send a vote rejection that carries this replica's current term."""
    committed = EntryId()
    if state.options.refusals_tell_commit:
        commit_index = state.log.commit_index
        committed = EntryId(state.log.term_at(commit_index) or 0, commit_index)
    state.post(
        Message(
            VOTE_RESPONSE_KINDS[message.kind],
            message.sender,
            state.peer_id,
            state.term,
            log_term=committed.term,
            index=committed.index,
            rejected=True,
        )
    )


def handle_vote_response(state: RaftState, message: Message) -> None:
    """Record a vote, and change role if the election is decided."""
    if message.rejected and _adopt_commit_index_from_rejection(
        state, EntryId(message.log_term, message.index)
    ):
        # Apply the change first: it may remove this replica or alter the quorum.
        state.become_follower(RoleChangeCause.CHANGE_LEARNED, state.term, NO_PEER)
        return
    result = state.tracker.record_vote(message.sender, is_granted=not message.rejected)
    if result is VoteResult.LOST:
        state.become_follower(RoleChangeCause.OUTVOTED, state.term, NO_PEER)
    elif result is VoteResult.WON and state.role is Role.PRE_CANDIDATE:
        _become_candidate_and_request_votes(state, CampaignType.ELECTION)
    elif result is VoteResult.WON and state.peer_id in state.tracker.votes:
        # This replica's own vote proves that the term is durable. Otherwise a leader could forget
        # the term in a crash, win it again, and write different entries in it.
        state.become_leader()
        # Earlier entries can be committed only together with an entry of this term.
        append_entries(state, (Entry(),))
        broadcast_append(state)


def _adopt_commit_index_from_rejection(state: RaftState, committed: EntryId) -> bool:
    """Advance a candidate's commit index to that of a peer that refused to vote for it.

    ``committed`` is the peer's last committed entry. The commit index advances to that
    entry only if the entry is in the candidate's log. The index never moves backwards.

    Return True if the commit index advanced and a committed membership change is not yet
    applied. The candidate must then stop campaigning, because the change may alter the
    quorum.
    """
    if committed.index <= state.log.commit_index or not state.log.matches(committed):
        return False
    state.log.commit_to(committed.index)
    return _has_unapplied_change(state)


def handle_check_quorum(state: RaftState, _message: Message) -> None:
    """Make the leader step down if it has not heard from a quorum since the last check."""
    if not state.tracker.is_quorum_active():
        state.become_follower(RoleChangeCause.QUORUM_LOST, state.term, NO_PEER)
    state.tracker.clear_activity(state.peer_id)


def is_leader_lease_active(state: RaftState) -> bool:
    """Return whether this replica has heard from a leader within the election timeout.

    If so, it ignores vote requests (Raft thesis, 6.2). The result is always False if the
    ``check_quorum`` option is off.
    """
    return (
        state.options.check_quorum
        and state.raft_leader != NO_PEER
        and state.election_elapsed_ticks < state.options.election_ticks
    )
