"""The Paxos accept phase: the leader replicates its log and decides (commits) entries.

An entry of the leader's own ballot is decided once a quorum has accepted it. Entries of older
ballots are decided only together with such an entry.

To transfer leadership, the leader stops accepting proposals and brings the target's log up to date.
It then asks the target to start a higher ballot. If that does not succeed within an election
timeout, the leader resumes.

This module must not import anything that does I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from onceflow_consensus.paxos.linearizable_reads import (
    release_early_reads,
    request_leadership_confirmation,
)
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.outgoing_messages import (
    broadcast_decided_index,
    probe_acceptor,
    send_decide,
    send_entries,
    send_fetch,
    send_prepare,
)
from onceflow_consensus.paxos.proposer import start_new_ballot
from onceflow_consensus.paxos.state import PaxosState, ProposerPhase
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.log import find_conflict_by_term
from onceflow_consensus.raft.messages import NO_PEER, EntryId
from onceflow_consensus.raft.progress_tracker import FollowerProgress, FollowerReplicationMode


def advance_decided_index(state: PaxosState) -> bool:
    """Advance the decided (commit) index, and return whether it moved.

    The index advances to the last entry that a quorum has accepted, but only if that entry
    belongs to the current ballot. Entries of earlier ballots are thus decided only together
    with a later entry of the current ballot.
    """
    index = state.tracker.committed_index()
    is_own = state.log.matches(EntryId(state.promised.number, index))
    return index > state.log.commit_index and is_own and state.log.commit_to(index)


def handle_accepted_response(state: PaxosState, message: PaxosMessage) -> None:
    """Record how much of the log an acceptor has accepted, and send it further entries."""
    progress = state.tracker.progress.get(message.sender)
    if progress is None or state.phase is not ProposerPhase.ACCEPT:
        return
    if message.rejected:
        _handle_accept_rejection(state, progress, message)
        return
    has_risen = progress.acknowledged(message.index)
    is_probed = progress.state is FollowerReplicationMode.PROBE
    if not has_risen and not (is_probed and message.index == progress.match_index):
        return
    progress.resume(state.log.first_index)
    if advance_decided_index(state):
        release_early_reads(state)
        broadcast_decided_index(state)
    elif message.sender != state.peer_id and progress.can_advance_follower_commit(
        state.log.commit_index
    ):
        send_decide(state, message.sender)
    if message.sender != state.peer_id:
        # The window was freed, perhaps for more than one message.
        while send_entries(state, message.sender):
            pass
        finish_leadership_transfer_if_ready(state)


def _handle_accept_rejection(
    state: PaxosState, progress: FollowerProgress, message: PaxosMessage
) -> None:
    hint = message.reject_hint
    if message.log_term > 0:
        # The acceptor sent the ballot at its hint. Local entries of higher ballots cannot match.
        hint = find_conflict_by_term(state.log, hint, message.log_term).index
    if not progress.rejected(message.index, hint):
        return
    if progress.state is FollowerReplicationMode.REPLICATE:
        progress.become_probe()
    if not send_entries(state, message.sender):
        probe_acceptor(state, message.sender)


def finish_leadership_transfer_if_ready(state: PaxosState) -> None:
    """Complete a leadership transfer once the target's log has caught up.

    The target gets a TAKE_OVER message, which makes it start a higher ballot.
    """
    progress = state.tracker.progress.get(state.transferee)
    if progress is not None and progress.match_index == state.log.last_index:
        state.post(
            PaxosMessage(
                PaxosKind.TAKE_OVER, state.peer_id, state.transferee, state.promised.number
            )
        )


def retransmit_pending_messages(state: PaxosState) -> None:
    """Resend possibly lost messages: prepares, entries, decisions and read confirmations."""
    proposal = state.proposal
    proposal.requested = None
    for peer_id in state.other_members:
        if peer_id not in proposal.promises:
            send_prepare(state, peer_id)
        elif state.phase is ProposerPhase.ACCEPT:
            _retransmit_to_peer(state, peer_id)
    if state.phase is ProposerPhase.PREPARE and proposal.source != NO_PEER:
        send_fetch(state)
    if state.reads:
        request_leadership_confirmation(state)


def _retransmit_to_peer(state: PaxosState, peer_id: PeerId) -> None:
    progress = state.tracker.progress[peer_id]
    if progress.state is FollowerReplicationMode.SNAPSHOT:
        return
    lags = progress.match_index < state.log.last_index
    if not lags and progress.state is FollowerReplicationMode.REPLICATE:
        send_decide(state, peer_id)
        return
    progress.is_flow_paused = progress.inflights.is_full
    if not send_entries(state, peer_id):
        # The window is full or all entries were sent. The response to a probe reveals any loss.
        probe_acceptor(state, peer_id)


def handle_unreachable_acceptor(state: PaxosState, peer_id: PeerId) -> None:
    """Stop streaming entries to an acceptor, because a message to it was probably lost.

    The leader switches to probing: it sends one message at a time until it knows where the two logs
    match.
    """
    progress = state.tracker.progress.get(peer_id)
    is_running = progress is not None and progress.state is FollowerReplicationMode.REPLICATE
    if progress is not None and is_running and state.phase is ProposerPhase.ACCEPT:
        progress.become_probe()


def handle_leadership_transfer(state: PaxosState, message: PaxosMessage) -> None:
    """Handle a request to make another replica the leader.

    ``message.sender`` holds the id of the desired leader. If that is the current leader, the
    transfer in progress is cancelled.
    """
    transferee = message.sender
    if state.phase is not ProposerPhase.ACCEPT:
        if state.leader_id != NO_PEER:
            state.post(replace(message, to=state.leader_id))
        return
    if transferee not in state.tracker.voters or transferee == state.transferee:
        return
    state.transferee = NO_PEER
    if transferee != state.peer_id:
        state.transferee = transferee
        state.transfer_ticks = 0
        send_entries(state, transferee)
        finish_leadership_transfer_if_ready(state)


def handle_take_over_request(state: PaxosState, _message: PaxosMessage) -> None:
    """Try to become the leader now, because the current leader is handing over."""
    start_new_ballot(state)
