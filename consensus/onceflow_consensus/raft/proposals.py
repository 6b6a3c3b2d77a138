"""How entries enter the log of a leader, and when a membership change among them takes effect.

A leader takes no more bytes than it may hold uncommitted. One configuration change is under way at
a time, and one that does not fit becomes an empty entry, so that its proposer sees it take its
place in the log without effect.

A change takes effect when its entry is applied, as in etcd-raft, not when it is appended as in the
thesis. Therefore no replica campaigns with a committed change left to apply. Must never import
anything that does I/O.
"""

from __future__ import annotations

from contextlib import suppress

from msgspec.structs import replace

from onceflow_consensus.errors import ConfChangeRefused, DropReason, ProposalDropped, invariant
from onceflow_consensus.raft.confchange import (
    ConfChange,
    Configuration,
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
from onceflow_consensus.raft.replication import advance_commit
from onceflow_consensus.raft.sending import broadcast_append, broadcast_pending_entries
from onceflow_consensus.raft.state import Cause, RaftState, Role


def append_entries(state: RaftState, entries: tuple[Entry, ...]) -> bool:
    """Put entries at the end of a leader's log; return False if the bound of bytes is reached.

    A single proposal may exceed the bound when nothing is uncommitted, else it could never pass;
    entries without data always pass, because elections and membership changes depend on them.
    The leader acknowledges them to itself when they are durable, not before.
    """
    proposed_bytes = payload_bytes(entries)
    total_bytes = state.uncommitted_bytes + proposed_bytes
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
    state.post(Message(MessageKind.APP_RESP, own_id, own_id, term, index=last_index))
    return True


def release_uncommitted(state: RaftState, entries: tuple[Entry, ...]) -> None:
    """Give back the bytes of entries that were applied; those of older terms were never counted."""
    state.uncommitted_bytes = max(0, state.uncommitted_bytes - payload_bytes(entries))


def propose_as_leader(state: RaftState, message: Message) -> None:
    """Append the proposed entries and send them."""
    invariant(message.entries, "INV-RAFT-19: a proposal proposes something")
    if state.peer_id not in state.tracker.progress:
        raise ProposalDropped(DropReason.NOT_A_MEMBER)
    if state.transferee != NO_PEER:
        raise ProposalDropped(DropReason.TRANSFERRING)
    first_index = state.log.last_index + 1
    pending_before = state.pending_conf_index
    entries = tuple(
        [
            _checked_entry(state, entry, index)
            for index, entry in enumerate(message.entries, first_index)
        ]
    )
    if not append_entries(state, entries):
        state.pending_conf_index = pending_before
        raise ProposalDropped(DropReason.UNCOMMITTED_BOUND)
    broadcast_append(state)


def _checked_entry(state: RaftState, entry: Entry, index: int) -> Entry:
    if entry.kind is EntryKind.NORMAL:
        return entry
    if state.options.validate_conf_changes and not _fits(state, decode_conf_change(entry.data)):
        return Entry()
    state.pending_conf_index = index
    return entry


def _fits(state: RaftState, change: ConfChange) -> bool:
    if state.pending_conf_index > state.cursor.applied_index:
        return False
    present = state.tracker.configuration
    # A change without operations is taken for leaving, whatever transition it names.
    if present.is_joint != (not change.changes):
        return False
    # No other change is under way, so that this is the configuration it will be applied to: what
    # is refused here would be refused on every replica, after it was committed.
    try:
        change_configuration(present, change)
    except ConfChangeRefused:
        return False
    return True


def propose_as_candidate(_state: RaftState, _message: Message) -> None:
    """Refuse: no leader is known while one is being elected."""
    raise ProposalDropped(DropReason.NO_LEADER)


def forward_proposal(state: RaftState, message: Message) -> None:
    if state.raft_leader == NO_PEER:
        raise ProposalDropped(DropReason.NO_LEADER)
    if not state.options.forward_proposals:
        raise ProposalDropped(DropReason.FORWARDING_DISABLED)
    sender = message.sender or state.peer_id
    state.post(replace(message, to=state.raft_leader, sender=sender))


def apply_conf_change(state: RaftState, entry: Entry) -> Configuration | None:
    """Put the change of a committed entry into force.

    Returns:
        The configuration, or None if a snapshot that was received has overtaken the entry. The
        state machine is about to be replaced then: neither this entry nor those that were handed
        out with it may be applied.

    Raises:
        ConfChangeRefused: the change does not fit; nothing changed. With validation of proposals
            this cannot happen to an entry that was proposed through this engine.
    """
    if entry.index <= state.configuration_index:
        return None
    outcome = change_configuration(state.tracker.configuration, decode_conf_change(entry.data))
    state.configuration_index = entry.index
    state.tracker.install(outcome, state.log.last_index)
    _adjust_to_members(state)
    return state.tracker.configuration


def _adjust_to_members(state: RaftState) -> None:
    if state.role is not Role.LEADER:
        return
    if state.peer_id not in state.tracker.progress or state.is_learner:
        if state.options.step_down_on_removal:
            state.become_follower(Cause.REMOVED, state.term, NO_PEER)
        return
    # A smaller quorum may have been reached already; a newcomer has to be told of what there is.
    if advance_commit(state):
        broadcast_append(state)
    else:
        broadcast_pending_entries(state)
    if state.transferee not in state.tracker.voters:
        state.transferee = NO_PEER


def applied_to(state: RaftState, index: LogIndex, entry_bytes: int) -> None:
    """Take the report that the state machine is at ``index``; leave a joint configuration if due.

    The leader leaves one that it entered with ``auto_leave`` as soon as the entry that entered it
    is applied. If it cannot propose at the moment, the next report repeats the attempt.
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
        with suppress(ProposalDropped):
            propose_as_leader(state, leave)


def handle_applied(state: RaftState, message: Message) -> None:
    """Take the state machine's report on the entries that it applied."""
    if message.entries:
        applied_to(state, message.entries[-1].index, encoded_bytes(message.entries))
        release_uncommitted(state, message.entries)


def handle_persisted(state: RaftState, message: Message) -> None:
    """Take the writer's report on entries and snapshot that became durable.

    Entries are only believed if the report is of the present term. One of an older term may speak
    of entries that were replaced and put back since: that they are durable *now* is not said.
    """
    if message.index and message.term >= state.term:
        state.log.unstable.stable_to(EntryId(message.log_term, message.index))
    if message.raft_snapshot is not None:
        state.log.unstable.stable_snapshot_to(message.raft_snapshot.index)
        applied_to(state, message.raft_snapshot.index, 0)
