"""The Raft leader's log replication: tracks acknowledgements and commits entries.

An entry of the leader's own term is committed once a quorum has stored it. Entries of older terms
are committed only together with such an entry (Raft paper, 5.4.2, figure 8).

To transfer leadership, the leader stops accepting proposals and brings the target's log up to date.
It then asks the target to start an election (Raft thesis, section 3.10). If that does not succeed
within an election timeout, the leader resumes.

This module must not import anything that does I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.log import find_conflict_by_term
from onceflow_consensus.raft.messages import NO_PEER, EntryId, Message, MessageKind
from onceflow_consensus.raft.outgoing_messages import (
    broadcast_append,
    send_append,
    send_pending_entries,
)
from onceflow_consensus.raft.progress_tracker import FollowerProgress, FollowerReplicationMode
from onceflow_consensus.raft.read_index import handle_read_ack, release_early_reads
from onceflow_consensus.raft.state import RaftState


def advance_commit(state: RaftState) -> bool:
    """Commit the last entry that a quorum has persisted, if it belongs to the current term.

    Return whether the commit index advanced.
    """
    index = state.tracker.committed_index()
    if index <= state.log.commit_index or not state.log.matches(EntryId(state.term, index)):
        return False
    return state.log.commit_to(index)


def handle_append_response(state: RaftState, message: Message) -> None:
    """Update a follower's progress from its append response, and send it further entries."""
    progress = state.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.is_recently_active = True
    if message.rejected:
        _handle_rejection(state, progress, message)
        return
    rose = progress.acknowledged(message.index)
    found = (
        progress.match_index == message.index and progress.state is FollowerReplicationMode.PROBE
    )
    if rose or found:
        progress.resume(state.log.first_index)
        _commit_and_replicate(state, progress, message.sender)
        _finish_transfer_if_caught_up(state, progress, message.sender)


def _handle_rejection(state: RaftState, progress: FollowerProgress, message: Message) -> None:
    hint = message.reject_hint
    if message.log_term > 0:
        # The follower named the term at its hint: entries of higher terms here cannot match.
        hint = find_conflict_by_term(state.log, hint, message.log_term).index
    if progress.rejected(message.index, hint):
        if progress.state is FollowerReplicationMode.REPLICATE:
            progress.become_probe()
        send_append(state, message.sender)


def _commit_and_replicate(state: RaftState, progress: FollowerProgress, peer_id: PeerId) -> None:
    is_own = peer_id == state.peer_id
    if advance_commit(state):
        release_early_reads(state)
        broadcast_append(state)
    elif not is_own and progress.can_advance_follower_commit(state.log.commit_index):
        send_append(state, peer_id)
    if not is_own:
        # The window was freed, perhaps for more than one message.
        while send_pending_entries(state, peer_id):
            pass


def _finish_transfer_if_caught_up(
    state: RaftState, progress: FollowerProgress, peer_id: PeerId
) -> None:
    if peer_id == state.transferee and progress.match_index == state.log.last_index:
        send_timeout_now(state, peer_id)


def send_timeout_now(state: RaftState, to: PeerId) -> None:
    """Send the message that makes an up-to-date follower start an election immediately."""
    state.post(Message(MessageKind.TIMEOUT_NOW, to, state.peer_id, state.term))


def handle_heartbeat_response(state: RaftState, message: Message) -> None:
    """Handle a follower's heartbeat response, and send it the entries that it lacks."""
    progress = state.tracker.progress.get(message.sender)
    if progress is None:
        return
    progress.is_recently_active = True
    progress.is_flow_paused = False
    lags = progress.match_index < state.log.last_index
    if lags or progress.state is FollowerReplicationMode.PROBE:
        # Probe even a follower that has all entries: only an append response ends probing.
        send_append(state, message.sender)
    handle_read_ack(state, message)


def handle_snapshot_report(state: RaftState, message: Message) -> None:
    """Update a follower's progress after a snapshot transfer to that follower has ended.

    ``message`` is a local report from the engine's caller. Its ``rejected`` field is true if the
    transfer failed.
    """
    progress = state.tracker.progress.get(message.sender)
    if progress is not None:
        progress.handle_snapshot_report(is_delivered=not message.rejected)


def handle_unreachable_follower(state: RaftState, message: Message) -> None:
    """Stop streaming entries to a follower, because a message to it was probably lost.

    The leader switches to probing: it sends one message at a time until it knows where the two logs
    match.
    """
    progress = state.tracker.progress.get(message.sender)
    if progress is not None and progress.state is FollowerReplicationMode.REPLICATE:
        progress.become_probe()


def start_leadership_transfer(state: RaftState, message: Message) -> None:
    """Start handing the leadership to the replica whose id is in ``message.sender``.

    A transfer to any other replica is cancelled. If ``message.sender`` is already the leader,
    no new transfer starts.
    """
    transferee = message.sender
    progress = state.tracker.progress.get(transferee)
    if progress is None or transferee in state.tracker.configuration.learners:
        return
    if transferee == state.transferee:
        return
    state.transferee = NO_PEER
    if transferee == state.peer_id:
        return
    state.election_elapsed_ticks = 0
    state.transferee = transferee
    if progress.match_index == state.log.last_index:
        send_timeout_now(state, transferee)
    else:
        send_append(state, transferee)


def forward_transfer_to_leader(state: RaftState, message: Message) -> None:
    """Forward a leadership transfer request to the leader, if the leader is known.

    ``message.sender`` is left unchanged, because in this message it holds the id of the desired
    leader.
    """
    if state.raft_leader != NO_PEER:
        state.post(replace(message, to=state.raft_leader, term=state.term))
