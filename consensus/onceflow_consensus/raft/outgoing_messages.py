"""Builds the leader's messages to followers: appends, snapshots and heartbeats.

This module determines the content of a message and whether flow control allows it. Callers decide
when to send.
"""

from __future__ import annotations

from onceflow_consensus.errors import invariant
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import Message, MessageKind, payload_bytes
from onceflow_consensus.raft.progress_tracker import FollowerProgress, FollowerReplicationMode
from onceflow_consensus.raft.state import RaftState


def send_append(state: RaftState, to: PeerId) -> bool:
    """Send a follower the commit index, together with any entries that it lacks.

    Return whether a message was sent.
    """
    return _send_append(state, to, may_be_empty=True)


def send_pending_entries(state: RaftState, to: PeerId) -> bool:
    """Send the next entries to a follower, if it lacks any and flow control allows it.

    Return whether a message was sent.
    """
    return _send_append(state, to, may_be_empty=False)


def _send_append(state: RaftState, to: PeerId, *, may_be_empty: bool) -> bool:
    progress = state.tracker.progress[to]
    if progress.is_paused:
        return False
    previous_index = progress.next_index - 1
    previous_term = state.log.term_at(previous_index)
    if previous_term is None:
        return _send_snapshot(state, to, progress)
    entries = ()
    # Send an empty append even if the window is full. If all in-flight messages were lost, its
    # rejection reveals that the follower is behind.
    if progress.state is not FollowerReplicationMode.REPLICATE or not progress.inflights.is_full:
        entries = state.log.entries_from(progress.next_index, state.options.max_message_bytes)
    if not entries and not may_be_empty:
        return False
    state.post(
        Message(
            MessageKind.APP,
            to,
            state.peer_id,
            state.term,
            log_term=previous_term,
            index=previous_index,
            entries=entries,
            commit_index=state.log.commit_index,
        )
    )
    progress.record_sent_entries(len(entries), payload_bytes(entries))
    progress.sent_commit_index = state.log.commit_index
    return True


def _send_snapshot(state: RaftState, to: PeerId, progress: FollowerProgress) -> bool:
    # Snapshots are large, so they are sent only to recently active followers.
    if not progress.is_recently_active:
        return False
    newest = state.log.latest_snapshot()
    if newest is None:
        return False
    invariant(newest.index > 0, "INV-RAFT-15: an empty snapshot is never sent", to=to)
    progress.become_snapshot(newest.index)
    state.post(Message(MessageKind.SNAP, to, state.peer_id, state.term, raft_snapshot=newest))
    return True


def broadcast_append(state: RaftState) -> None:
    """Send the commit index and any missing entries to every other member.

    A member is skipped if flow control has paused sending to it.
    """
    for peer_id in state.tracker.progress:
        if peer_id != state.peer_id:
            send_append(state, peer_id)


def broadcast_pending_entries(state: RaftState) -> None:
    """Send every other member the next log entries that it lacks, if any.

    A member is skipped if flow control has paused sending to it.
    """
    for peer_id in state.tracker.progress:
        if peer_id != state.peer_id:
            send_pending_entries(state, peer_id)


def broadcast_heartbeat(state: RaftState) -> None:
    """Send a heartbeat to every other member.

    The responses also confirm the leadership for any pending linearizable reads.
    """
    context = state.reads.build_confirm_context()
    for peer_id, progress in state.tracker.progress.items():
        if peer_id == state.peer_id:
            continue
        # The follower's entries after match_index may differ from ours, and must not be committed.
        commit_index = min(progress.match_index, state.log.commit_index)
        state.post(
            Message(
                MessageKind.HEARTBEAT,
                peer_id,
                state.peer_id,
                state.term,
                commit_index=commit_index,
                context=context,
            )
        )
        progress.sent_commit_index = commit_index
