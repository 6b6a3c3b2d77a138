"""Dispatches Raft messages to the handlers of the current role, and processes ticks.

A message kind for which the role has no handler is dropped on purpose. A message's term is checked
only here, before dispatch: a higher term makes the replica a follower, and a lower term gets at
most a response.
"""

from __future__ import annotations

from collections.abc import Callable

from onceflow_consensus.raft import election, follower, proposals, read_index, replication
from onceflow_consensus.raft.messages import NO_PEER, TRANSFER_CONTEXT, Message, MessageKind
from onceflow_consensus.raft.outgoing_messages import broadcast_heartbeat
from onceflow_consensus.raft.state import RaftState, Role, RoleChangeCause

Handler = Callable[[RaftState, Message], None]
"""The type of a function that handles one Raft message.

A handler may raise the same errors as ``step``.
"""


_COMMON_HANDLERS: dict[MessageKind, Handler] = {
    MessageKind.HUP: election.handle_campaign_trigger,
    MessageKind.VOTE: election.handle_vote_request,
    MessageKind.PRE_VOTE: election.handle_vote_request,
    MessageKind.STORAGE_APPEND_RESP: proposals.handle_persisted,
    MessageKind.STORAGE_APPLY_RESP: proposals.handle_entries_applied,
}

_NON_LEADER_HANDLERS: dict[MessageKind, Handler] = {
    MessageKind.APP: follower.handle_append,
    MessageKind.HEARTBEAT: follower.handle_heartbeat,
    MessageKind.SNAP: follower.handle_snapshot,
}

_CANDIDATE_HANDLERS: dict[MessageKind, Handler] = {
    **_COMMON_HANDLERS,
    **_NON_LEADER_HANDLERS,
    MessageKind.PROP: proposals.drop_proposal_during_election,
    MessageKind.READ_INDEX: read_index.drop_read_during_election,
}

HANDLERS: dict[Role, dict[MessageKind, Handler]] = {
    Role.FOLLOWER: {
        **_COMMON_HANDLERS,
        **_NON_LEADER_HANDLERS,
        MessageKind.PROP: proposals.forward_proposal,
        MessageKind.READ_INDEX: read_index.forward_read_to_leader,
        MessageKind.READ_INDEX_RESP: read_index.handle_read_index_response,
        MessageKind.TRANSFER_LEADER: replication.forward_transfer_to_leader,
        MessageKind.TIMEOUT_NOW: election.handle_timeout_now,
        MessageKind.FORGET_LEADER: follower.forget_leader,
    },
    Role.PRE_CANDIDATE: {
        **_CANDIDATE_HANDLERS,
        MessageKind.PRE_VOTE_RESP: election.handle_vote_response,
    },
    Role.CANDIDATE: {
        **_CANDIDATE_HANDLERS,
        MessageKind.VOTE_RESP: election.handle_vote_response,
    },
    Role.LEADER: {
        **_COMMON_HANDLERS,
        MessageKind.BEAT: lambda state, _: broadcast_heartbeat(state),
        MessageKind.CHECK_QUORUM: election.handle_check_quorum,
        MessageKind.PROP: proposals.propose_as_leader,
        MessageKind.READ_INDEX: read_index.read_as_leader,
        MessageKind.APP_RESP: replication.handle_append_response,
        MessageKind.HEARTBEAT_RESP: replication.handle_heartbeat_response,
        MessageKind.SNAP_STATUS: replication.handle_snapshot_report,
        MessageKind.UNREACHABLE: replication.handle_unreachable_follower,
        MessageKind.TRANSFER_LEADER: replication.start_leadership_transfer,
    },
}
"""The handler of each message kind, by role."""

_LEADER_KINDS = frozenset({MessageKind.APP, MessageKind.HEARTBEAT, MessageKind.SNAP})
_VOTE_REQUESTS = frozenset({MessageKind.VOTE, MessageKind.PRE_VOTE})


def step(state: RaftState, message: Message) -> None:
    """Process one message or local event.

    Raises:
        ProposalDropped, ReadDropped: the request was dropped; see the error's ``reason``.
        MessageRefused: the message is inconsistent; drop it.
    """
    if message.term and not _admit_term(state, message):
        return
    handler = HANDLERS[state.role].get(message.kind)
    if handler is not None:
        handler(state, message)


def _admit_term(state: RaftState, message: Message) -> bool:
    """Check a message's term, and return whether the message should be handled.

    A term above this replica's own usually makes the replica a follower. A message with a lower
    term is not handled, although its sender may get a response.
    """
    if message.term > state.term:
        return _admit_higher_term(state, message)
    if message.term < state.term:
        _handle_stale_term(state, message)
        return False
    return True


def _admit_higher_term(state: RaftState, message: Message) -> bool:
    kind = message.kind
    if kind in _VOTE_REQUESTS:
        is_transfer = message.context == TRANSFER_CONTEXT
        if not is_transfer and election.is_leader_lease_active(state):
            # Candidates, especially removed members, must not disrupt an active leader.
            return False
    # A pre-vote request and its grant carry a future term that may never begin.
    is_hypothetical = kind is MessageKind.PRE_VOTE or (
        kind is MessageKind.PRE_VOTE_RESP and not message.rejected
    )
    if not is_hypothetical:
        raft_leader = message.sender if kind in _LEADER_KINDS else NO_PEER
        state.become_follower(RoleChangeCause.HIGHER_TERM, message.term, raft_leader)
    return True


def _handle_stale_term(state: RaftState, message: Message) -> None:
    kind = message.kind
    options = state.options
    if kind in _LEADER_KINDS - {MessageKind.SNAP} and (options.check_quorum or options.pre_vote):
        # A stale leader would never learn the new term from vote requests, which are withheld or
        # ignored. This response makes it step down.
        state.post(Message(MessageKind.APP_RESP, message.sender, state.peer_id, state.term))
    elif kind is MessageKind.PRE_VOTE:
        # Report the current term to a stale candidate, or two candidates could deadlock.
        election.reject_vote(state, message)
    elif kind is MessageKind.STORAGE_APPEND_RESP:
        proposals.handle_persisted(state, message)


def tick(state: RaftState, fresh_timeout_ticks: int) -> None:
    """Advance the replica's logical clock by one tick.

    Args:
        state: the replica.
        fresh_timeout_ticks: a new randomized election timeout. It must be at least
            ``election_ticks``, with a random part that differs between replicas. Only the first
            tick after a change of the role or the term uses it.
    """
    if state.election_timeout_ticks is None:
        state.election_timeout_ticks = fresh_timeout_ticks
    state.election_elapsed_ticks += 1
    if state.role is Role.LEADER:
        _tick_leader(state)
    elif state.is_promotable and state.election_elapsed_ticks >= state.election_timeout_ticks:
        state.election_elapsed_ticks = 0
        step(state, Message(MessageKind.HUP, sender=state.peer_id))


def _tick_leader(state: RaftState) -> None:
    state.heartbeat_elapsed_ticks += 1
    if state.election_elapsed_ticks >= state.options.election_ticks:
        state.election_elapsed_ticks = 0
        if state.options.check_quorum:
            step(state, Message(MessageKind.CHECK_QUORUM, sender=state.peer_id))
        # A transfer that took this long has failed.
        state.transferee = NO_PEER
    if state.role is not Role.LEADER:
        return
    if state.heartbeat_elapsed_ticks >= state.options.heartbeat_ticks:
        state.heartbeat_elapsed_ticks = 0
        step(state, Message(MessageKind.BEAT, sender=state.peer_id))
