"""Handles the leader's messages on a follower: appends, heartbeats and snapshots.

An acknowledgement is sent only once the acknowledged entries are durable; see ``RaftState.post``. A
follower acknowledges entries only up to the end of the leader's message, because later entries in
its log may differ from the leader's.
"""

from __future__ import annotations

from onceflow_consensus.errors import MessageRefusalReason, MessageRefused, invariant
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.log import append_from_leader, find_conflict_by_term, is_contiguous
from onceflow_consensus.raft.messages import (
    NO_PEER,
    EntryId,
    LogIndex,
    Message,
    MessageKind,
    RaftSnapshot,
)
from onceflow_consensus.raft.options import ReadMode
from onceflow_consensus.raft.state import RaftState, Role, RoleChangeCause


def _follow_leader(state: RaftState, raft_leader: PeerId) -> None:
    if state.role is Role.FOLLOWER:
        state.election_elapsed_ticks = 0
        state.raft_leader = raft_leader
    else:
        state.become_follower(RoleChangeCause.LEADER_HEARD, state.term, raft_leader)


def _acknowledge(state: RaftState, to: PeerId, index: LogIndex) -> None:
    state.post(Message(MessageKind.APP_RESP, to, state.peer_id, state.term, index=index))


def handle_append(state: RaftState, message: Message) -> None:
    """Append the leader's entries to the log, or reject them.

    A rejection includes the highest index at which the two logs may match.
    """
    previous = EntryId(message.log_term, message.index)
    if not is_contiguous(previous, message.entries, message.term):
        raise MessageRefused(
            MessageRefusalReason.NOT_CONTIGUOUS, message.kind.value, message.sender
        )
    _follow_leader(state, message.sender)
    if previous.index < state.log.commit_index:
        # A delayed append: committed entries always match.
        _acknowledge(state, message.sender, state.log.commit_index)
        return
    proven = append_from_leader(state.log, previous, message.entries, message.commit_index)
    if proven is not None:
        _acknowledge(state, message.sender, proven)
        return
    hint = find_conflict_by_term(
        state.log, min(previous.index, state.log.last_index), previous.term
    )
    state.post(
        Message(
            MessageKind.APP_RESP,
            message.sender,
            state.peer_id,
            state.term,
            log_term=hint.term,
            index=previous.index,
            rejected=True,
            reject_hint=hint.index,
        )
    )


def handle_heartbeat(state: RaftState, message: Message) -> None:
    """Update the commit index from the leader's heartbeat, and send a response.

    The response echoes the heartbeat's ``context`` field, so that the leader can determine which
    pending linearizable reads the response confirms.
    """
    _follow_leader(state, message.sender)
    state.log.commit_to(message.commit_index)
    state.post(
        Message(
            MessageKind.HEARTBEAT_RESP,
            message.sender,
            state.peer_id,
            state.term,
            context=message.context,
        )
    )


def handle_snapshot(state: RaftState, message: Message) -> None:
    """Install a snapshot if it is newer than the log, and acknowledge it.

    The acknowledgement carries the log index that this replica has then reached.
    """
    _follow_leader(state, message.sender)
    received = message.raft_snapshot
    if received is not None and _restore_snapshot(state, received):
        _acknowledge(state, message.sender, state.log.last_index)
    else:
        _acknowledge(state, message.sender, state.log.commit_index)


def _restore_snapshot(state: RaftState, received: RaftSnapshot) -> bool:
    """Replace the log and the cluster membership with a received snapshot.

    Return False if the snapshot is not needed, or does not list this replica as a member.
    """
    if received.index <= state.log.commit_index:
        return False
    invariant(
        state.role is Role.FOLLOWER,
        "INV-RAFT-10: only a follower installs a snapshot",
        role=state.role.value,
    )
    if state.peer_id not in received.configuration.peer_ids:
        # A snapshot from before this replica joined, or after it left: installing it would drop
        # this replica from its own configuration. The leader sends a later one.
        return False
    if state.log.matches(EntryId(received.term, received.index)):
        # The log already covers the snapshot, and its later entries must be kept.
        state.log.commit_to(received.index)
        return False
    state.log.restore(received)
    state.tracker.restore(received.configuration, state.log.last_index)
    state.configuration_index = received.index
    return True


def forget_leader(state: RaftState, _message: Message) -> None:
    """Forget the current leader, so that this replica can vote for a new one immediately.

    With ``check_quorum``, a follower that knows a leader ignores vote requests until the
    election timeout. Lease reads rely on that delay, so this function does nothing if they
    are enabled.
    """
    # With lease reads, the leader relies on not being replaced during its lease.
    if state.options.read_mode is not ReadMode.LEASE:
        state.raft_leader = NO_PEER
