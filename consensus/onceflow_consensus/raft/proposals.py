"""Appends proposals to the leader's log, and applies membership changes.

A leader drops proposals that exceed its limit on uncommitted bytes. Only one membership change is
in progress at a time. An invalid change is replaced with an empty entry, so its proposer can see
that it had no effect.

A change takes effect when its entry is applied, as in etcd-raft. (In the Raft thesis, it takes
effect when it is appended.) A replica must therefore apply all committed changes before it starts
an election.

This module must not import anything that does I/O.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from onceflow_consensus.errors import (
    ConfChangeRefused,
    ProposalDropped,
    RequestDropReason,
    invariant,
)
from onceflow_consensus.raft.confchange import (
    ConfChange,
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
    Message,
    MessageKind,
    encoded_bytes,
    payload_bytes,
)
from onceflow_consensus.raft.outgoing_messages import broadcast_append, broadcast_pending_entries
from onceflow_consensus.raft.replication import advance_commit
from onceflow_consensus.raft.state import RaftState, Role, RoleChangeCause


def append_entries(state: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Append entries to the leader's log, and return whether they were appended.

    Nothing is appended if the entries would exceed the limit on uncommitted bytes.
    """
    proposed_bytes = payload_bytes(entries)
    total_bytes = state.uncommitted_bytes + proposed_bytes
    # A lone proposal is exempt, or a large one could never succeed. Entries without data are
    # exempt, because elections and membership changes depend on them.
    adds_to_others = state.uncommitted_bytes > 0 and proposed_bytes > 0
    if adds_to_others and total_bytes > state.options.max_uncommitted_bytes:
        return False
    state.uncommitted_bytes = total_bytes
    term = state.term
    next_index = state.log.last_index + 1
    last_index = state.log.append(
        tuple([Entry(term, i, each.kind, each.data) for i, each in enumerate(entries, next_index)])
    )
    own_id = state.peer_id
    # The leader's own copy counts toward the quorum only once it is durable.
    state.post(Message(MessageKind.APP_RESP, own_id, own_id, term, index=last_index))
    return True


def release_uncommitted_bytes(state: RaftState, entries: tuple[Entry, ...]) -> None:
    """Subtract the size of applied entries from the leader's count of uncommitted bytes.

    The result is clamped to zero, because entries from earlier terms were never counted.
    """
    state.uncommitted_bytes = max(0, state.uncommitted_bytes - payload_bytes(entries))


def propose_as_leader(state: RaftState, message: Message) -> None:
    """Append the proposed entries and send them."""
    invariant(message.entries, "INV-RAFT-19: a proposal proposes something")
    if state.peer_id not in state.tracker.progress:
        raise ProposalDropped(RequestDropReason.NOT_A_MEMBER)
    if state.transferee != NO_PEER:
        raise ProposalDropped(RequestDropReason.TRANSFERRING)
    first_index = state.log.last_index + 1
    pending_before = state.pending_conf_index
    entries = tuple(
        [
            _replace_invalid_conf_change(state, entry, index)
            for index, entry in enumerate(message.entries, first_index)
        ]
    )
    if not append_entries(state, entries):
        state.pending_conf_index = pending_before
        raise ProposalDropped(RequestDropReason.UNCOMMITTED_BOUND)
    broadcast_append(state)


def _replace_invalid_conf_change(state: RaftState, entry: Entry, index: int) -> Entry:
    if entry.kind is EntryKind.NORMAL:
        return entry
    if state.options.validate_conf_changes and not _can_accept_conf_change(
        state, decode_conf_change(entry.data)
    ):
        return Entry()
    state.pending_conf_index = index
    return entry


def _can_accept_conf_change(state: RaftState, change: ConfChange) -> bool:
    if state.pending_conf_index > state.cursor.applied_index:
        return False
    present = state.tracker.configuration
    # A change without operations leaves the joint configuration, regardless of its transition.
    if present.is_joint != (not change.changes):
        return False
    # No other change is in progress, so the change will be applied to this configuration. If it is
    # invalid here, every replica would reject it after it was committed.
    try:
        change_configuration(present, change)
    except ConfChangeRefused:
        return False
    return True


def drop_proposal_during_election(_state: RaftState, _message: Message) -> None:
    """Drop the proposal, because there is no leader during an election."""
    raise ProposalDropped(RequestDropReason.NO_LEADER)


def forward_proposal(state: RaftState, message: Message) -> None:
    if state.raft_leader == NO_PEER:
        raise ProposalDropped(RequestDropReason.NO_LEADER)
    if not state.options.forward_proposals:
        raise ProposalDropped(RequestDropReason.FORWARDING_DISABLED)
    sender = message.sender or state.peer_id
    state.post(replace(message, to=state.raft_leader, sender=sender))


def apply_conf_change(state: RaftState, entry: Entry) -> MembershipConfiguration | None:
    """Apply the membership change of a committed entry.

    Returns:
        The new configuration, or None if a received snapshot already covers the entry. The state
        machine is then about to be replaced, so the caller must apply neither this entry nor the
        rest of its batch.

    Raises:
        ConfChangeRefused: the change is invalid; nothing changed. If proposals are validated, this
            cannot happen to an entry that was proposed through this engine.
    """
    if entry.index <= state.configuration_index:
        return None
    outcome = change_configuration(state.tracker.configuration, decode_conf_change(entry.data))
    state.configuration_index = entry.index
    state.tracker.install(outcome, state.log.last_index)
    _adjust_leader_to_config(state)
    return state.tracker.configuration


def _adjust_leader_to_config(state: RaftState) -> None:
    if state.role is not Role.LEADER:
        return
    if state.peer_id not in state.tracker.progress or state.is_learner:
        if state.options.step_down_on_removal:
            state.become_follower(RoleChangeCause.REMOVED, state.term, NO_PEER)
        return
    # A smaller quorum may have been reached already; a new member needs the existing entries.
    if advance_commit(state):
        broadcast_append(state)
    else:
        broadcast_pending_entries(state)
    if state.transferee not in state.tracker.voters:
        state.transferee = NO_PEER


def applied_to(state: RaftState, index: LogIndex, entry_bytes: int) -> None:
    """Record that the state machine has applied all entries up to ``index``.

    The applied entries may have started joint consensus: the phase of a membership change in
    which the old and the new voters decide together. If that change has ``auto_leave`` set
    and this replica is the leader, it now proposes to leave joint consensus.
    """
    state.cursor.applied_to(max(index, state.cursor.applied_index), entry_bytes)
    is_due = (
        state.tracker.configuration.auto_leave
        and state.role is Role.LEADER
        and state.cursor.applied_index >= state.pending_conf_index
    )
    if is_due:
        leave = Message(
            MessageKind.PROP,
            sender=state.peer_id,
            entries=(Entry(kind=EntryKind.CONF_CHANGE_V2),),
        )
        # If the proposal is dropped, the next call tries again.
        with suppress(ProposalDropped):
            propose_as_leader(state, leave)


def handle_entries_applied(state: RaftState, message: Message) -> None:
    """Handle the state machine's report of applied entries."""
    if message.entries:
        applied_to(state, message.entries[-1].index, encoded_bytes(message.entries))
        release_uncommitted_bytes(state, message.entries)


def handle_persisted(state: RaftState, message: Message) -> None:
    """Handle the log writer's report that entries or a snapshot are durable."""
    # Ignore entries reported in an older term: they may have been replaced and appended again.
    if message.index and message.term >= state.term:
        state.log.unstable.stable_to(EntryId(message.log_term, message.index))
    if message.raft_snapshot is not None:
        state.log.unstable.mark_snapshot_durable(message.raft_snapshot.index)
        applied_to(state, message.raft_snapshot.index, 0)
