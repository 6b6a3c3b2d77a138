"""The Paxos learner: tracks applied entries and applies membership changes.

A membership change takes effect when it is applied. A replica does not propose anything until it
has applied all decided changes. Only one change is in progress at a time. These rules ensure that
the quorums of two configurations overlap whenever both configurations can be active.
"""

from __future__ import annotations

from contextlib import suppress

from onceflow_consensus.errors import ProposalDropped
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.paxos.outgoing_messages import send_prepare
from onceflow_consensus.paxos.proposer import advance_preparation, handle_proposal
from onceflow_consensus.paxos.state import PaxosState, PhaseChangeCause, ProposerPhase
from onceflow_consensus.raft.confchange import (
    MembershipConfiguration,
    change_configuration,
    decode_conf_change,
)
from onceflow_consensus.raft.messages import (
    NO_PEER,
    Entry,
    EntryId,
    EntryKind,
    LogIndex,
    encoded_bytes,
    payload_bytes,
)


def apply_conf_change(state: PaxosState, entry: Entry) -> MembershipConfiguration | None:
    """Apply the membership change of a decided entry.

    Returns:
        The new configuration, or None if a received snapshot already covers the entry. That
        snapshot is about to replace the state machine. So after None, the caller must not
        apply this entry or the rest of its batch.

    Raises:
        ConfChangeRefused: the change is invalid; nothing changed. With the option
            ``validate_conf_changes``, this cannot happen to an entry that was proposed
            through this engine: the leader replaces an invalid change with an empty entry.
    """
    if state.configuration_index >= entry.index:
        return None
    change = decode_conf_change(entry.data)
    outcome = change_configuration(state.tracker.configuration, change)
    state.tracker.install(outcome, state.log.last_index)
    state.configuration_index = entry.index
    state.elections.set_members(outcome.configuration.peer_ids)
    if state.phase is not ProposerPhase.FOLLOW:
        _adapt_proposer_to_membership(state)
    return outcome.configuration


def _adapt_proposer_to_membership(state: PaxosState) -> None:
    if not state.is_voter:
        state.step_down(PhaseChangeCause.REMOVED)
        return
    for peer_id in state.other_members:
        if peer_id not in state.proposal.promises:
            send_prepare(state, peer_id)
    # A smaller quorum cannot decide any further entry. Only a ballot's first entry can follow an
    # unapplied change, and that entry was decided together with the change.
    if state.transferee not in state.tracker.voters:
        state.transferee = NO_PEER


def _advance_applied_index(state: PaxosState, index: LogIndex, entry_bytes: int) -> None:
    """Record that the entries up to ``index`` are applied, and resume work that waited for them.

    ``entry_bytes`` is the size of the newly applied entries.
    """
    state.cursor.applied_to(max(index, state.cursor.applied_index), entry_bytes)
    advance_preparation(state)
    is_due = (
        state.phase is ProposerPhase.ACCEPT
        and state.tracker.configuration.auto_leave
        and state.seal_index <= state.cursor.applied_index
    )
    if is_due:
        leave = Entry(kind=EntryKind.CONF_CHANGE_V2)
        # If it cannot be proposed at the moment, the next report repeats the attempt.
        with suppress(ProposalDropped):
            handle_proposal(state, PaxosMessage(PaxosKind.PROPOSE, entries=(leave,)))


def handle_entries_applied(state: PaxosState, message: PaxosMessage) -> None:
    """Handle the state machine's report of applied entries."""
    entries = message.entries
    state.uncommitted_bytes = max(0, state.uncommitted_bytes - payload_bytes(entries))
    _advance_applied_index(state, entries[-1].index, encoded_bytes(entries))


def handle_persisted(state: PaxosState, message: PaxosMessage) -> None:
    """Handle the log writer's report that entries or a snapshot are durable."""
    # Ignore entries reported under an older ballot: they may have been replaced and appended again.
    if message.index and message.term == state.promised.number:
        state.log.unstable.stable_to(EntryId(message.log_term, message.index))
    received = message.raft_snapshot
    if received is not None:
        state.log.unstable.mark_snapshot_durable(received.index)
        _advance_applied_index(state, received.index, 0)
