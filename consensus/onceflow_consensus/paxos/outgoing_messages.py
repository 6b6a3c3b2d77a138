"""Builds the proposer's messages to acceptors: prepares, entries, decisions and snapshots.

This module determines the content of a message and whether flow control allows it. Callers decide
when to send.
"""

from __future__ import annotations

from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.state import PaxosState
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import Entry, EntryId, payload_bytes
from onceflow_consensus.raft.progress_tracker import FollowerProgress, FollowerReplicationMode


def send_prepare(state: PaxosState, to: PeerId) -> None:
    """Send a PREPARE message, which asks an acceptor for a promise.

    The message also asks for any entries that the acceptor has beyond the proposer's log.
    """
    _post_ballot_message(state, to, PaxosKind.PREPARE, state.log.last_id)


def send_fetch(state: PaxosState) -> None:
    """Request more log entries from the acceptor that has the most up-to-date log.

    A proposer must copy that log before it can lead.
    """
    proposal = state.proposal
    _post_ballot_message(state, proposal.source, PaxosKind.FETCH, proposal.fetched)


def start_acceptor_sync(state: PaxosState, to: PeerId) -> None:
    """Start replicating the log to an acceptor that has sent its promise."""
    promise = state.proposal.promises[to]
    agreed = promise.last.index if state.log.matches(promise.last) else promise.commit_index
    progress = state.tracker.progress[to]
    progress.acknowledged(agreed)
    progress.become_replicate()
    send_entries(state, to, PaxosKind.ACCEPT_SYNC)


def send_entries(state: PaxosState, to: PeerId, kind: PaxosKind = PaxosKind.ACCEPT) -> bool:
    """Send the next entries to an acceptor, or a snapshot if the entries are compacted.

    Return whether a message was sent.
    """
    progress = state.tracker.progress[to]
    if progress.is_paused or progress.inflights.is_full or to not in state.proposal.promises:
        return False
    previous = _get_previous_entry_id(state, progress)
    if previous is None:
        return _send_snapshot(state, to, progress)
    entries = state.log.entries_from(progress.next_index, state.options.max_message_bytes)
    if not entries:
        return False
    _post_ballot_message(state, to, kind, previous, entries)
    progress.sent_commit_index = state.log.commit_index
    progress.record_sent_entries(len(entries), payload_bytes(entries))
    return True


def probe_acceptor(state: PaxosState, to: PeerId) -> None:
    """Send an empty ACCEPT to find out whether an acceptor has received the entries sent so far."""
    progress = state.tracker.progress[to]
    previous = _get_previous_entry_id(state, progress)
    if previous is None:
        # The previous entry is compacted, so only a snapshot can replace lost entries.
        _send_snapshot(state, to, progress)
        return
    _post_ballot_message(state, to, PaxosKind.ACCEPT, previous)


def send_decide(state: PaxosState, to: PeerId) -> None:
    """Send the decided (commit) index to an acceptor.

    Do nothing unless the leader is streaming entries to that acceptor (REPLICATE mode).
    """
    progress = state.tracker.progress[to]
    if to not in state.proposal.promises or progress.state is not FollowerReplicationMode.REPLICATE:
        return
    previous = _get_previous_entry_id(state, progress)
    if previous is not None:
        _post_ballot_message(state, to, PaxosKind.DECIDE, previous)
        progress.sent_commit_index = state.log.commit_index


def broadcast_entries(state: PaxosState) -> None:
    """Send new entries to every acceptor for which flow control allows it."""
    for peer_id in state.other_members:
        send_entries(state, peer_id)


def broadcast_decided_index(state: PaxosState) -> None:
    """Send the decided index to all acceptors, together with pending entries if there are any."""
    for peer_id in state.other_members:
        if not send_entries(state, peer_id):
            send_decide(state, peer_id)


def _get_previous_entry_id(state: PaxosState, progress: FollowerProgress) -> EntryId | None:
    index = progress.next_index - 1
    term = state.log.term_at(index)
    return None if term is None else EntryId(term, index)


def _post_ballot_message(
    state: PaxosState,
    to: PeerId,
    kind: PaxosKind,
    position: EntryId,
    entries: tuple[Entry, ...] = (),
) -> None:
    state.post(
        PaxosMessage(
            kind,
            state.peer_id,
            to,
            state.promised.number,
            log_term=position.term,
            index=position.index,
            commit_index=state.log.commit_index,
            entries=entries,
        )
    )


def _send_snapshot(state: PaxosState, to: PeerId, progress: FollowerProgress) -> bool:
    newest = state.log.latest_snapshot()
    # Snapshots are large, so they are sent only to responsive replicas.
    if newest is None or not state.elections.is_peer_responsive(to):
        return False
    progress.become_snapshot(newest.index)
    state.post(
        PaxosMessage(PaxosKind.SNAP, state.peer_id, to, state.promised.number, raft_snapshot=newest)
    )
    return True
