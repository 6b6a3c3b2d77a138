"""Linearizable reads that need no log entry: ReadIndex (Raft thesis, section 6.4).

A read obtains a log index, and waits until the entry at that index is applied. Three conditions
make the read linearizable:

- The leader has committed an entry of its own term. Before that, it may not know which entries are
  committed.
- The leader is still the leader after the read has arrived. Heartbeats or a lease confirm this.
- The read's index is at least the commit index at the time when the read arrived.
"""

from __future__ import annotations

from msgspec.structs import replace

from onceflow_consensus.errors import ReadDropped, RequestDropReason
from onceflow_consensus.raft.messages import NO_PEER, LogIndex, Message, MessageKind
from onceflow_consensus.raft.options import ReadMode
from onceflow_consensus.raft.outgoing_messages import broadcast_heartbeat
from onceflow_consensus.raft.state import ConfirmedRead, PendingRead, RaftState


def read_as_leader(state: RaftState, message: Message) -> None:
    """Handle a linearizable read on the leader, by asking a quorum to confirm its leadership.

    If the leader has not yet committed an entry in its current term, the read is queued until then.
    """
    if len(state.early_reads) + len(state.reads) >= state.options.max_pending_reads:
        raise ReadDropped(RequestDropReason.READ_BOUND)
    if _has_committed_in_term(state):
        _confirm_read(state, message)
    else:
        state.early_reads.append(message)


def release_early_reads(state: RaftState) -> None:
    """Resume queued reads, once the leader has committed an entry in its current term.

    Reads that arrive before that commit must wait. Do nothing if the commit has not happened yet.
    """
    if not state.early_reads or not _has_committed_in_term(state):
        return
    waiting, state.early_reads = state.early_reads, []
    for message in waiting:
        _confirm_read(state, message)


def handle_read_ack(state: RaftState, message: Message) -> None:
    """Count a heartbeat response as confirmation that this replica is still the leader.

    Pending linearizable reads wait for such confirmations from a quorum.
    """
    if state.options.read_mode is ReadMode.LEASE or not message.context:
        return
    state.reads.acknowledge(message.sender, message.context)
    _release_confirmed_reads(state)


def _confirm_read(state: RaftState, message: Message) -> None:
    # A single voter needs no confirmation. It still waits for the first commit of its term: after a
    # restart it may not know how far it had committed before.
    if state.tracker.is_singleton or state.options.read_mode is ReadMode.LEASE:
        _respond_to_read(state, message, state.log.commit_index)
        return
    state.reads.add(PendingRead(message, state.log.commit_index))
    state.reads.acknowledge(state.peer_id, state.reads.build_confirm_context())
    broadcast_heartbeat(state)
    # If this is the only voter in both halves of a joint configuration, no response will follow.
    _release_confirmed_reads(state)


def _release_confirmed_reads(state: RaftState) -> None:
    for read in state.reads.take_confirmed(state.tracker.configuration.voters):
        _respond_to_read(state, read.request, read.index)


def _respond_to_read(state: RaftState, request: Message, index: LogIndex) -> None:
    if request.sender in (NO_PEER, state.peer_id):
        state.read_states.append(ConfirmedRead(index, request.entries[0].data))
        return
    state.post(
        Message(
            MessageKind.READ_INDEX_RESP,
            request.sender,
            state.peer_id,
            state.term,
            index=index,
            entries=request.entries,
        )
    )


def _has_committed_in_term(state: RaftState) -> bool:
    return state.log.term_at(state.log.commit_index) == state.term


def forward_read_to_leader(state: RaftState, message: Message) -> None:
    if state.raft_leader == NO_PEER:
        raise ReadDropped(RequestDropReason.NO_LEADER)
    sender = message.sender or state.peer_id
    state.post(replace(message, to=state.raft_leader, sender=sender))


def drop_read_during_election(_state: RaftState, _message: Message) -> None:
    """Drop the read, because there is no leader during an election."""
    raise ReadDropped(RequestDropReason.NO_LEADER)


def handle_read_index_response(state: RaftState, message: Message) -> None:
    """Store the leader's response to a read that this replica forwarded.

    The response carries a log index. The read can be served once the log is applied up to that
    index.
    """
    if len(message.entries) == 1:
        state.read_states.append(ConfirmedRead(message.index, message.entries[0].data))
