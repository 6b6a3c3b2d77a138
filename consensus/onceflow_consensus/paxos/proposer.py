"""The Paxos proposer: runs the prepare phase to become leader, and handles proposals.

In the prepare phase, a proposer starts a ballot and collects promises from a quorum. It then copies
the most up-to-date log among these acceptors. Logs are compared by the term of the last entry, and
then by length. That log contains every entry that a lower ballot has chosen or can still choose.
Conflicting entries in the proposer's own log therefore cannot be chosen, and are replaced.

After a membership change is appended, nothing more is proposed until the change is applied. The old
configuration thus decides all entries up to the change, and the new configuration decides all later
entries.
"""

from __future__ import annotations

from msgspec.structs import replace

from onceflow_consensus.errors import (
    ConfChangeRefused,
    MessageRefusalReason,
    MessageRefused,
    ProposalDropped,
    RequestDropReason,
    invariant,
)
from onceflow_consensus.paxos.acceptor import install_snapshot
from onceflow_consensus.paxos.messages import Ballot, PaxosKind, PaxosMessage
from onceflow_consensus.paxos.outgoing_messages import (
    broadcast_entries,
    send_fetch,
    send_prepare,
    start_acceptor_sync,
)
from onceflow_consensus.paxos.state import (
    AcceptorPromise,
    PaxosState,
    PhaseChangeCause,
    ProposerPhase,
    is_more_up_to_date,
)
from onceflow_consensus.quorum.majority import VoteResult
from onceflow_consensus.raft.confchange import change_configuration, decode_conf_change
from onceflow_consensus.raft.log import append_from_leader, is_contiguous
from onceflow_consensus.raft.messages import NO_PEER, Entry, EntryId, EntryKind, payload_bytes


def append_entries(state: PaxosState, entries: tuple[Entry, ...]) -> None:
    """Append entries to the proposer's own log.

    The proposer counts as having accepted the entries only once they are durable.
    """
    first_index = state.log.last_index + 1
    number = state.promised.number
    numbered = [
        replace(entry, term=number, index=first_index + position)
        for position, entry in enumerate(entries)
    ]
    state.uncommitted_bytes += payload_bytes(entries)
    for entry in numbered:
        if entry.kind is not EntryKind.NORMAL:
            state.seal_index = entry.index
    last_index = state.log.append(tuple(numbered))
    own = state.peer_id
    state.post(PaxosMessage(PaxosKind.ACCEPTED, own, own, number, index=last_index))


def handle_proposal(state: PaxosState, message: PaxosMessage) -> None:
    """Append and replicate proposed entries. On a follower, forward them to the leader.

    Raises:
        ProposalDropped: the proposal was neither appended nor forwarded. The error's ``reason``
            shows whether a retry can help.
    """
    invariant(message.entries, "INV-PAXOS-8: a proposal proposes something")
    if state.phase is not ProposerPhase.ACCEPT:
        _forward_proposal_to_leader(state, message)
        return
    _check_can_propose(state, message.entries)
    *others, last = message.entries
    # A membership change seals the log, so it is accepted only as a proposal's last entry.
    entries = [entry if entry.kind is EntryKind.NORMAL else Entry() for entry in others]
    append_entries(state, (*entries, last if _is_valid_proposal(state, last) else Entry()))
    broadcast_entries(state)


def _check_can_propose(state: PaxosState, entries: tuple[Entry, ...]) -> None:
    if state.transferee != NO_PEER:
        raise ProposalDropped(RequestDropReason.TRANSFERRING)
    if state.seal_index > state.cursor.applied_index:
        raise ProposalDropped(RequestDropReason.RECONFIGURING)
    proposed_bytes = payload_bytes(entries)
    # A single proposal may exceed the limit, because it could never be accepted otherwise.
    adds_to_others = proposed_bytes > 0 and state.uncommitted_bytes > 0
    if (
        adds_to_others
        and state.uncommitted_bytes + proposed_bytes > state.options.max_uncommitted_bytes
    ):
        raise ProposalDropped(RequestDropReason.UNCOMMITTED_BOUND)


def _is_valid_proposal(state: PaxosState, entry: Entry) -> bool:
    if entry.kind is EntryKind.NORMAL or not state.options.validate_conf_changes:
        return True
    change = decode_conf_change(entry.data)
    present = state.tracker.configuration
    try:
        change_configuration(present, change)
    except ConfChangeRefused:
        return False
    # A change without operations leaves the joint configuration, regardless of its transition.
    return present.is_joint != bool(change.changes)


def _forward_proposal_to_leader(state: PaxosState, message: PaxosMessage) -> None:
    if state.leader_id == NO_PEER:
        raise ProposalDropped(RequestDropReason.NO_LEADER)
    if not state.options.forward_proposals:
        raise ProposalDropped(RequestDropReason.FORWARDING_DISABLED)
    state.post(replace(message, to=state.leader_id, sender=message.sender or state.peer_id))


def start_new_ballot(state: PaxosState) -> None:
    """Start the prepare phase with a ballot above all known ballots.

    Do nothing if this replica is not a voter, or if it must first apply a committed membership
    change.
    """
    if not state.is_voter or state.has_unapplied_change:
        return
    last = state.log.last_id
    number = 1 + max(state.promised.number, state.elections.elected.number, last.term)
    ballot = Ballot(number, state.peer_id)
    state.promise(PhaseChangeCause.TAKE_OVER, ballot)
    state.elections.claim(ballot)
    state.proposal.fetched = last
    for peer_id in state.other_members:
        send_prepare(state, peer_id)
    state.post(
        PaxosMessage(
            PaxosKind.PROMISE,
            state.peer_id,
            state.peer_id,
            number,
            log_term=last.term,
            index=last.index,
            commit_index=state.log.commit_index,
        )
    )


def handle_promise(state: PaxosState, message: PaxosMessage) -> None:
    """Record an acceptor's promise, and continue the prepare phase.

    If the accept phase has already begun, start replicating to that acceptor instead.

    Raises:
        MessageRefused: the promise's entries are not contiguous; none of them was adopted.
    """
    proposal = state.proposal
    proposal.refusals.discard(message.sender)
    is_repeated = message.sender in proposal.promises
    proposal.promises[message.sender] = AcceptorPromise(message.position, message.commit_index)
    if state.phase is ProposerPhase.ACCEPT:
        if not is_repeated:
            start_acceptor_sync(state, message.sender)
        return
    if message.sender == proposal.source:
        _adopt_promised_entries(state, message)
    elif proposal.best_promise is None or is_more_up_to_date(
        message.position, proposal.best_promise.position
    ):
        proposal.best_promise = message
    advance_preparation(state)


def handle_ballot_refusal(state: PaxosState, message: PaxosMessage) -> None:
    """Handle an acceptor's rejection of this replica's ballot.

    As a result, this replica may step down or start a higher ballot.
    """
    other = Ballot(message.term, message.vote)
    state.elections.observe(other)
    if state.phase is ProposerPhase.FOLLOW or message.index != state.promised.number:
        return
    state.proposal.promises.pop(message.sender, None)
    state.proposal.refusals.add(message.sender)
    if other.number == state.promised.number and other < state.promised:
        # Two owners chose the same number. The lower one gives way, the higher one tries the next.
        start_new_ballot(state)
        return
    quorum_result = state.tally_promises()
    is_open = state.phase is ProposerPhase.ACCEPT
    is_too_few = quorum_result is VoteResult.LOST or (
        is_open and quorum_result is VoteResult.PENDING
    )
    # A partly adopted log must not be replaced with another log in the same ballot.
    if is_too_few or (not is_open and message.sender == state.proposal.source):
        state.step_down(PhaseChangeCause.REFUSED)


def advance_preparation(state: PaxosState) -> None:
    """Take the next step of the prepare phase, if a quorum has promised.

    If an acceptor has a more up-to-date log, fetch that log. Otherwise start the accept phase.
    """
    if state.phase is not ProposerPhase.PREPARE:
        return
    if not state.is_voter:
        # A received snapshot has removed this replica from the voters.
        state.step_down(PhaseChangeCause.REMOVED)
        return
    if state.tally_promises() is not VoteResult.WON or state.has_unapplied_change:
        return
    proposal = state.proposal
    if is_more_up_to_date(proposal.promises[proposal.best_acceptor()].last, state.log.last_id):
        _fetch_best_log(state)
        return
    state.log.commit_to(max(promise.commit_index for promise in proposal.promises.values()))
    if not state.has_unapplied_change:
        _start_accept_phase(state)


def _fetch_best_log(state: PaxosState) -> None:
    """Start or continue fetching the most up-to-date log that an acceptor has reported.

    Acceptors report the end of their logs in their promises. The proposer picks the acceptor
    with the most up-to-date log, and copies that log before it starts the accept phase.

    A later promise may report an even more up-to-date log. The proposer cannot switch logs
    within one ballot, so it finishes the current copy and then starts a new ballot.
    """
    proposal = state.proposal
    if proposal.source == NO_PEER:
        proposal.source = proposal.best_acceptor()
        if proposal.best_promise is not None and proposal.best_promise.sender == proposal.source:
            _adopt_promised_entries(state, proposal.best_promise)
        proposal.best_promise = None
        advance_preparation(state)
        return
    if not is_more_up_to_date(proposal.promises[proposal.source].last, state.log.last_id):
        # A more up-to-date log has appeared. Write reports are distinguished only by their ballot,
        # so an entry must not be replaced twice within one ballot.
        start_new_ballot(state)
        return
    if proposal.requested != proposal.fetched:
        proposal.requested = proposal.fetched
        send_fetch(state)


def handle_fetched_snapshot(state: PaxosState, message: PaxosMessage) -> None:
    """Install a snapshot that this replica requested from an acceptor."""
    proposal, received = state.proposal, message.raft_snapshot
    # Install it even after abandoning the ballot, to avoid repeating a long transfer. That is safe,
    # because a snapshot has only decided entries.
    is_wanted = state.phase is ProposerPhase.FOLLOW or message.sender == proposal.source
    if received is None or not is_wanted or not install_snapshot(state, received):
        return
    proposal.fetched = EntryId(received.term, received.index)
    proposal.stalled_ticks = 0
    advance_preparation(state)


def _adopt_promised_entries(state: PaxosState, message: PaxosMessage) -> None:
    """Append the log entries in an acceptor's PROMISE message to the local log.

    This is how a proposer copies the most up-to-date log. Entries that would leave a gap are
    ignored.
    """
    proposal = state.proposal
    entries = tuple(item for item in message.entries if item.index > state.log.commit_index)
    if not entries:
        return
    index = entries[0].index - 1
    if index not in (state.log.commit_index, proposal.fetched.index):
        return
    previous = EntryId(state.log.term_at(index) or 0, index)
    if not is_contiguous(previous, entries, state.promised.number - 1):
        raise MessageRefused(
            MessageRefusalReason.NOT_CONTIGUOUS, message.kind.value, message.sender
        )
    append_from_leader(state.log, previous, entries, message.commit_index)
    proposal.fetched = EntryId(entries[-1].term, entries[-1].index)
    proposal.stalled_ticks = 0


def _start_accept_phase(state: PaxosState) -> None:
    """Become the leader, append an empty entry, and start replicating the log.

    Only the acceptors that have sent their promise receive entries.
    """
    proposal = state.proposal
    last = state.log.last_id
    invariant(
        not any(is_more_up_to_date(promise.last, last) for promise in proposal.promises.values()),
        "INV-PAXOS-6: a ballot is opened only upon all that a quorum may have chosen",
        last=last,
    )
    state.enter_accept_phase()
    state.seal_index = state.find_last_conf_change(state.cursor.applied_index, last.index)
    state.tracker.progress[state.peer_id].become_replicate()
    append_entries(state, (Entry(),))
    for peer_id in state.other_members:
        if peer_id in proposal.promises:
            start_acceptor_sync(state, peer_id)
