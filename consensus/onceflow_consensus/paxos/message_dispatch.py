"""Dispatches Paxos messages to their handlers, and processes ticks.

Ballots are checked only here, before dispatch. A proposer's message with a higher ballot makes the
replica promise that ballot. A proposer's message with a lower ballot is rejected. A response that
belongs to an earlier ballot is dropped.
"""

from __future__ import annotations

from collections.abc import Callable

from onceflow_consensus.paxos import (
    acceptor,
    learner,
    linearizable_reads,
    log_replication,
    proposer,
)
from onceflow_consensus.paxos.elections import HeartbeatReply
from onceflow_consensus.paxos.log_replication import (
    handle_accepted_response,
    retransmit_pending_messages,
)
from onceflow_consensus.paxos.messages import (
    ACCEPTOR_RESPONSE_KINDS,
    PROPOSER_KINDS,
    Ballot,
    PaxosKind,
    PaxosMessage,
)
from onceflow_consensus.paxos.state import PaxosState, PhaseChangeCause, ProposerPhase
from onceflow_consensus.raft.messages import NO_PEER

Handler = Callable[[PaxosState, PaxosMessage], None]
"""The type of a function that handles one Paxos message.

A handler may raise the same errors as ``step``.
"""


def _handle_heartbeat(state: PaxosState, message: PaxosMessage) -> None:
    elections, is_member = state.elections, message.sender in state.tracker.progress
    if not is_member and message.commit_index < state.log.commit_index:
        # A peer that is unaware of its removal must not believe that it has a quorum. A non-member
        # that is not behind this replica, however, may have been added since.
        return
    state.post(
        PaxosMessage(
            PaxosKind.HEARTBEAT_REPLY,
            state.peer_id,
            message.sender,
            elections.own.number,
            elections.elected.owner,
            elections.elected.number,
            message.index,
            rejected=not elections.is_content,
        )
    )


def _handle_heartbeat_reply(state: PaxosState, message: PaxosMessage) -> None:
    elected = Ballot(message.log_term, message.vote)
    reply = HeartbeatReply(message.ballot, elected, not message.rejected, message.index)
    state.elections.record_reply(message.sender, reply)


HANDLERS: dict[PaxosKind, Handler] = {
    PaxosKind.HEARTBEAT: _handle_heartbeat,
    PaxosKind.HEARTBEAT_REPLY: _handle_heartbeat_reply,
    PaxosKind.PREPARE: acceptor.handle_prepare,
    PaxosKind.PROMISE: proposer.handle_promise,
    PaxosKind.FETCH: acceptor.handle_prepare,
    PaxosKind.STATE: proposer.handle_fetched_snapshot,
    PaxosKind.REFUSE: proposer.handle_ballot_refusal,
    PaxosKind.ACCEPT_SYNC: acceptor.handle_accept,
    PaxosKind.ACCEPT: acceptor.handle_accept,
    PaxosKind.DECIDE: acceptor.handle_accept,
    PaxosKind.SNAP: acceptor.handle_snapshot,
    PaxosKind.ACCEPTED: handle_accepted_response,
    PaxosKind.PROPOSE: proposer.handle_proposal,
    PaxosKind.READ_INDEX: linearizable_reads.handle_read_request,
    PaxosKind.READ_INDEX_RESP: linearizable_reads.handle_read_index_response,
    PaxosKind.CONFIRM: linearizable_reads.handle_confirm_request,
    PaxosKind.CONFIRMED: linearizable_reads.handle_confirm_response,
    PaxosKind.TRANSFER_LEADER: log_replication.handle_leadership_transfer,
    PaxosKind.TAKE_OVER: log_replication.handle_take_over_request,
    PaxosKind.STORAGE_APPEND_RESP: learner.handle_persisted,
    PaxosKind.STORAGE_APPLY_RESP: learner.handle_entries_applied,
}
"""Maps each message kind to its handler.

Requests to write or apply log entries are not listed. The engine only emits these requests, and its
caller executes them.
"""


def step(state: PaxosState, message: PaxosMessage) -> None:
    """Process one message from a peer or a local thread.

    Raises:
        ProposalDropped, ReadDropped: the request was dropped; see the error's ``reason``.
        MessageRefused: the message is inconsistent; drop it.
    """
    kind = message.kind
    if kind in PROPOSER_KINDS and not _admit_ballot(state, message):
        return
    is_expected = state.phase is not ProposerPhase.FOLLOW and message.term == state.promised.number
    if kind in ACCEPTOR_RESPONSE_KINDS and not is_expected:
        return
    HANDLERS[kind](state, message)


def _admit_ballot(state: PaxosState, message: PaxosMessage) -> bool:
    if message.term > state.promised.number:
        state.promise(PhaseChangeCause.HIGHER_BALLOT, message.ballot)
    elif message.ballot != state.promised:
        acceptor.reject_ballot(state, message)
        return False
    state.silence_ticks = 0
    return True


def tick(state: PaxosState, fresh_timeout_ticks: int) -> None:
    """Advance the replica's logical clock by one tick.

    Args:
        state: the replica.
        fresh_timeout_ticks: a randomized election timeout of at least ``election_ticks``. The
            random part must differ between replicas. The value is used only on the first tick after
            the replica has promised a ballot or stepped down.
    """
    if state.election_timeout_ticks is None:
        state.election_timeout_ticks = fresh_timeout_ticks
    state.elections.now += 1
    state.silence_ticks += 1
    if state.phase is ProposerPhase.FOLLOW and state.silence_ticks >= state.options.election_ticks:
        state.leader_id = NO_PEER
    if state.is_voter:
        _tick_election(state, state.election_timeout_ticks)
    else:
        state.elections.is_content = False
    if state.phase is not ProposerPhase.FOLLOW:
        _tick_proposer(state)
    if state.elections.now % state.options.heartbeat_ticks == 0:
        if state.is_voter:
            _broadcast_heartbeat(state)
        if state.phase is not ProposerPhase.FOLLOW:
            retransmit_pending_messages(state)


def _tick_election(state: PaxosState, timeout_ticks: int) -> None:
    elections, voters = state.elections, state.tracker.configuration.voters
    is_proposing = state.phase is not ProposerPhase.FOLLOW
    if is_proposing and not elections.has_quorum_support(voters):
        state.step_down(PhaseChangeCause.QUORUM_LOST)
        return
    elections.update_leader_health(voters, is_proposing=is_proposing)
    if is_proposing:
        # This leader works, but only a higher ballot wins back a peer that follows a dead one.
        is_contested = (
            state.phase is ProposerPhase.ACCEPT and elections.has_leaderless_higher_ballot()
        )
        wait_ticks = timeout_ticks
    else:
        is_contested = elections.can_take_over_leadership(voters)
        # Detecting an unresponsive leader has already taken one election timeout.
        wait_ticks = timeout_ticks - state.options.election_ticks
    state.contested_ticks = state.contested_ticks + 1 if is_contested else 0
    if state.contested_ticks > wait_ticks:
        state.contested_ticks = 0
        proposer.start_new_ballot(state)


def _tick_proposer(state: PaxosState) -> None:
    limit = state.options.election_ticks
    proposal = state.proposal
    if state.phase is ProposerPhase.PREPARE and proposal.source != NO_PEER:
        proposal.stalled_ticks += 1
        if proposal.stalled_ticks >= limit:
            state.step_down(PhaseChangeCause.STALLED)
        return
    if state.transferee != NO_PEER:
        state.transfer_ticks += 1
        if state.transfer_ticks >= limit:
            # A transfer that took this long has failed.
            state.transferee = NO_PEER


def _broadcast_heartbeat(state: PaxosState) -> None:
    for peer_id in state.other_members:
        state.post(
            PaxosMessage(
                PaxosKind.HEARTBEAT,
                state.peer_id,
                peer_id,
                state.elections.own.number,
                index=state.elections.now,
                commit_index=state.log.commit_index,
            )
        )
