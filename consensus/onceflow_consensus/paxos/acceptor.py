"""The Paxos acceptor: promises ballots, and accepts log entries from the proposer.

``step`` checks that a message's ballot is high enough before it calls a handler here. Promises and
acceptances are sent only after the state that they depend on is durable.
"""

from __future__ import annotations

from onceflow_consensus.errors import MessageRefusalReason, MessageRefused, invariant
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.state import PaxosState, ProposerPhase, is_more_up_to_date
from onceflow_consensus.raft.log import append_from_leader, find_conflict_by_term, is_contiguous
from onceflow_consensus.raft.messages import Entry, EntryId, LogIndex, RaftSnapshot


def reject_ballot(state: PaxosState, message: PaxosMessage) -> None:
    """Reject a message because its ballot is too low.

    The reply contains the ballot that this replica has already promised.
    """
    state.post(
        PaxosMessage(
            PaxosKind.REFUSE,
            state.peer_id,
            message.sender,
            state.promised.number,
            state.promised.owner,
            index=message.term,
        )
    )


def handle_prepare(state: PaxosState, message: PaxosMessage) -> None:
    """Reply to a PREPARE or FETCH with a promise.

    If the local log is more up to date than the proposer's log, the promise includes entries that
    the proposer lacks.
    """
    last = state.log.last_id
    entries: tuple[Entry, ...] = ()
    if is_more_up_to_date(last, message.position):
        index = message.index
        if not state.log.matches(message.position):
            # Both logs agree up to the proposer's decided index, as far as this log extends.
            index = min(message.commit_index, last.index)
        if index + 1 >= state.log.first_index:
            entries = state.log.entries_from(index + 1, state.options.max_message_bytes)
        elif message.kind is PaxosKind.FETCH:
            _send_snapshot_to_proposer(state, message)
    state.post(
        PaxosMessage(
            PaxosKind.PROMISE,
            state.peer_id,
            message.sender,
            message.term,
            log_term=last.term,
            index=last.index,
            commit_index=state.log.commit_index,
            entries=entries,
        )
    )


def _send_snapshot_to_proposer(state: PaxosState, message: PaxosMessage) -> None:
    """Send the newest snapshot to a proposer that needs entries that are already compacted.

    At most one snapshot is sent per election timeout.
    """
    now, newest = state.elections.now, state.log.latest_snapshot()
    if newest is None or now < state.next_snapshot_tick:
        return
    state.next_snapshot_tick = now + state.options.election_ticks
    state.post(
        PaxosMessage(
            PaxosKind.STATE, state.peer_id, message.sender, message.term, raft_snapshot=newest
        )
    )


def _send_accepted(state: PaxosState, message: PaxosMessage, index: LogIndex) -> None:
    state.post(
        PaxosMessage(PaxosKind.ACCEPTED, state.peer_id, message.sender, message.term, index=index)
    )


def handle_accept(state: PaxosState, message: PaxosMessage) -> None:
    """Handle ACCEPT or DECIDE: append the entries, and update the decided (commit) index.

    The message is rejected if the local log lacks the preceding entry.
    """
    previous = message.position
    if not is_contiguous(previous, message.entries, message.term):
        raise MessageRefused(
            MessageRefusalReason.NOT_CONTIGUOUS, message.kind.value, message.sender
        )
    state.leader_id = message.sender
    if previous.index < state.log.commit_index:
        # A delayed message: decided entries always match.
        _send_accepted(state, message, state.log.commit_index)
        return
    proven = append_from_leader(state.log, previous, message.entries, message.commit_index)
    if proven is None:
        _reject_accept(state, message)
    elif message.kind is not PaxosKind.DECIDE:
        _send_accepted(state, message, proven)


def _reject_accept(state: PaxosState, message: PaxosMessage) -> None:
    """Reject an ACCEPT message because its entries do not continue the local log.

    The reply includes a hint: the highest index at which the proposer's log may match the local
    log.
    """
    nearest = min(message.index, state.log.last_index)
    hint = find_conflict_by_term(state.log, nearest, message.log_term)
    state.post(
        PaxosMessage(
            PaxosKind.ACCEPTED,
            state.peer_id,
            message.sender,
            message.term,
            log_term=hint.term,
            index=message.index,
            rejected=True,
            reject_hint=hint.index,
        )
    )


def handle_snapshot(state: PaxosState, message: PaxosMessage) -> None:
    """Install the leader's snapshot if it is newer than the local log, and send a reply.

    The reply is ACCEPTED. It carries the snapshot's index, or the local commit index if the
    snapshot was not installed.
    """
    state.leader_id = message.sender
    received = message.raft_snapshot
    is_installed = received is not None and install_snapshot(state, received)
    _send_accepted(state, message, state.log.last_index if is_installed else state.log.commit_index)


def install_snapshot(state: PaxosState, received: RaftSnapshot) -> bool:
    """Replace the log and the cluster membership with a received snapshot.

    Return False if the snapshot is not needed, or does not list this replica as a member.
    """
    if received.index <= state.log.commit_index:
        return False
    if state.peer_id not in received.configuration.peer_ids:
        # The snapshot does not list this replica, so installing it would drop its membership.
        return False
    invariant(
        state.phase is not ProposerPhase.ACCEPT,
        "INV-PAXOS-7: the owner of an open ballot replaces nothing in its log",
        index=received.index,
    )
    if state.log.matches(EntryId(received.term, received.index)):
        state.log.commit_to(received.index)
        return False
    state.log.restore(received)
    state.configuration_index = received.index
    state.tracker.restore(received.configuration, state.log.last_index)
    state.elections.set_members(received.configuration.peer_ids)
    return True
