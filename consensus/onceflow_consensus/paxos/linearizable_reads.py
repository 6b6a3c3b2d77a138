"""Linearizable reads that need no log entry.

A read obtains a log index, and waits until the entry at that index is applied. Three conditions
make the read linearizable:

- The proposer has decided an entry of its own ballot, so it knows all earlier decisions.
- After the read arrived, each acceptor in a quorum confirmed that it had promised no higher
  ballot. So no other proposer can have decided anything.
- The read's index covers every entry that was decided before the read arrived.
"""

from __future__ import annotations

from msgspec.structs import replace

from onceflow_consensus.errors import ReadDropped, RequestDropReason
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.state import PaxosState, ProposerPhase
from onceflow_consensus.raft.messages import NO_PEER
from onceflow_consensus.raft.state import ConfirmedRead, PendingRead


def handle_read_request(state: PaxosState, message: PaxosMessage) -> None:
    """Handle a request for a linearizable read.

    The leader queues the read until a quorum confirms its leadership. A follower forwards the read
    to the leader.
    """
    if state.phase is not ProposerPhase.ACCEPT:
        if state.leader_id == NO_PEER:
            raise ReadDropped(RequestDropReason.NO_LEADER)
        reader = message.sender or state.peer_id
        state.post(replace(message, to=state.leader_id, sender=reader))
        return
    if len(state.early_reads) + len(state.reads) >= state.options.max_pending_reads:
        raise ReadDropped(RequestDropReason.READ_BOUND)
    state.early_reads.append(message)
    release_early_reads(state)


def release_early_reads(state: PaxosState) -> None:
    """Start serving the queued reads, if the leader's commit index is known to be current.

    A new leader's commit index may be stale until the leader has committed an entry of its
    own ballot. Until then, reads stay queued in ``state.early_reads``. After that, this
    function asks a quorum to confirm the leadership. The reads are answered once the quorum
    has confirmed it.
    """
    index = state.log.commit_index
    # The commit index may be stale until the leader has committed an entry of its own ballot.
    if not state.early_reads or state.log.term_at(index) != state.promised.number:
        return
    for message in state.early_reads:
        state.reads.add(PendingRead(message, index))
    state.early_reads = []
    state.reads.acknowledge(state.peer_id, state.reads.build_confirm_context())
    request_leadership_confirmation(state)
    _release_confirmed_reads(state)


def request_leadership_confirmation(state: PaxosState) -> None:
    """Ask every other voter to confirm that this replica is still the leader."""
    context = state.reads.build_confirm_context()
    for peer_id in sorted(state.tracker.voters - {state.peer_id}):
        state.post(
            PaxosMessage(
                PaxosKind.CONFIRM,
                state.peer_id,
                peer_id,
                state.promised.number,
                context=context,
            )
        )


def handle_confirm_request(state: PaxosState, message: PaxosMessage) -> None:
    """Reply to the sender that this replica still accepts it as the leader."""
    state.leader_id = message.sender
    state.post(
        PaxosMessage(
            PaxosKind.CONFIRMED,
            state.peer_id,
            message.sender,
            message.term,
            context=message.context,
        )
    )


def handle_confirm_response(state: PaxosState, message: PaxosMessage) -> None:
    """Count a peer's confirmation that this replica is still the leader.

    Reads that a quorum has now confirmed get their read index, and can be served.
    """
    state.reads.acknowledge(message.sender, message.context)
    _release_confirmed_reads(state)


def _release_confirmed_reads(state: PaxosState) -> None:
    for read in state.reads.take_confirmed(state.tracker.configuration.voters):
        reader, context = read.request.sender, read.request.context
        if reader in (NO_PEER, state.peer_id):
            state.read_states.append(ConfirmedRead(read.index, context))
            continue
        state.post(
            PaxosMessage(
                PaxosKind.READ_INDEX_RESP,
                state.peer_id,
                reader,
                state.promised.number,
                index=read.index,
                context=context,
            )
        )


def handle_read_index_response(state: PaxosState, message: PaxosMessage) -> None:
    """Store the leader's response to a read that this replica forwarded.

    The response carries a log index. The read can be served once the log is applied up to that
    index.
    """
    state.read_states.append(ConfirmedRead(message.index, message.context))
