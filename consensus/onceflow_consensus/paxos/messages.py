"""Ballots and messages of the Paxos engine.

The kinds are those of Sequence Paxos and of its ballot leader election. Entries, hard state and
snapshots are shared with the Raft engine, and so are the names of a message's fields; a *term* is
the number of a ballot. Zero is "none" for numbers, peers and indices.
"""

from __future__ import annotations

from enum import Enum

import msgspec

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import NO_PEER, Entry, EntryId, LogIndex, RaftSnapshot, Term


class Ballot(msgspec.Struct, frozen=True, gc=False, order=True):
    """A Paxos ballot: one replica's attempt to become the leader.

    Ballots are ordered by number, and then by the id of the replica that owns them. An acceptor
    promises each number to only one owner, so at most one owner gets a quorum for a number. The
    number alone therefore identifies the leader that wrote an entry, and serves as the entry's
    term.
    """

    number: Term = 0
    owner: PeerId = NO_PEER


NO_BALLOT = Ballot()
"""A placeholder that is lower than every real ballot."""


class PaxosKind(Enum):
    """Kinds of peer messages and of local storage messages.

    Phase one: a proposer sends PREPARE and acceptors reply with PROMISE. The proposer requests
    missing entries with FETCH, and receives a snapshot (STATE) if they are compacted. Phase two:
    ACCEPT_SYNC synchronises an acceptor's log, ACCEPT appends entries, acceptors reply with
    ACCEPTED, and DECIDE announces the decided index. REFUSE rejects a ballot that is too low.
    """

    # Kinds are looked up at every step. The hash of Enum itself is computed in Python.
    __hash__ = object.__hash__

    HEARTBEAT = "Heartbeat"
    HEARTBEAT_REPLY = "HeartbeatReply"
    PREPARE = "Prepare"
    PROMISE = "Promise"
    FETCH = "Fetch"
    STATE = "State"
    ACCEPT_SYNC = "AcceptSync"
    ACCEPT = "Accept"
    ACCEPTED = "Accepted"
    DECIDE = "Decide"
    SNAP = "Snapshot"
    REFUSE = "Refuse"
    PROPOSE = "Propose"
    READ_INDEX = "ReadIndex"
    READ_INDEX_RESP = "ReadIndexResp"
    CONFIRM = "Confirm"
    CONFIRMED = "Confirmed"
    TRANSFER_LEADER = "TransferLeader"
    TAKE_OVER = "TakeOver"
    STORAGE_APPEND = "StorageAppend"
    STORAGE_APPEND_RESP = "StorageAppendResp"
    STORAGE_APPLY = "StorageApply"
    STORAGE_APPLY_RESP = "StorageApplyResp"


PROPOSER_KINDS = frozenset(
    {
        PaxosKind.PREPARE,
        PaxosKind.FETCH,
        PaxosKind.ACCEPT_SYNC,
        PaxosKind.ACCEPT,
        PaxosKind.DECIDE,
        PaxosKind.SNAP,
        PaxosKind.CONFIRM,
        PaxosKind.TAKE_OVER,
    }
)
"""The kinds of messages that a proposer sends.

The ``term`` and ``sender`` of such a message identify the proposer's ballot.
"""

ACCEPTOR_RESPONSE_KINDS = frozenset({PaxosKind.PROMISE, PaxosKind.ACCEPTED, PaxosKind.CONFIRMED})
"""The kinds of responses that an acceptor sends to a proposer.

Each response carries the number of the proposer's ballot.
"""

MEMBER_ONLY_KINDS = ACCEPTOR_RESPONSE_KINDS | {
    PaxosKind.HEARTBEAT_REPLY,
    PaxosKind.REFUSE,
    PaxosKind.STATE,
    PaxosKind.READ_INDEX_RESP,
}
"""The kinds of messages that are accepted only from current cluster members.

The response of a removed peer must not count toward any decision.
"""

LOCAL_KINDS = frozenset(
    {
        PaxosKind.STORAGE_APPEND,
        PaxosKind.STORAGE_APPEND_RESP,
        PaxosKind.STORAGE_APPLY,
        PaxosKind.STORAGE_APPLY_RESP,
    }
)
"""Messages between a replica and its own threads. They are rejected from the network."""

AFTER_PERSIST_KINDS = frozenset({PaxosKind.PROMISE, PaxosKind.ACCEPTED})
"""Responses that are sent only after the state that they depend on is durable."""


class PaxosMessage(msgspec.Struct, frozen=True, gc=False):
    """A message between replicas, or to or from a local thread.

    Fields:
        term: the number of the message's ballot. In heartbeats it is that of the sender's own
            ballot, and in REFUSE that of the ballot promised instead, whose owner is ``vote``.
        log_term, index: a log position. It is the end of the proposer's log in PREPARE and FETCH,
            the end of the acceptor's log in PROMISE, the entry before ``entries`` in ACCEPT_SYNC,
            ACCEPT and DECIDE, and the accepted or rejected entry in ACCEPTED. In REFUSE, ``index``
            is the rejected ballot number. In heartbeats, ``index`` is the round, and a reply
            carries the elected ballot in ``log_term`` and ``vote``.
        rejected: in ACCEPTED, whether the entries were rejected. In a heartbeat reply, whether the
            sender is not content.
        reject_hint: the highest index at which the logs may match.
        responses: the messages to deliver once a storage request is complete.
    """

    kind: PaxosKind
    sender: PeerId = NO_PEER
    to: PeerId = NO_PEER
    term: Term = 0
    vote: PeerId = NO_PEER
    log_term: Term = 0
    index: LogIndex = 0
    commit_index: LogIndex = 0
    entries: tuple[Entry, ...] = ()
    raft_snapshot: RaftSnapshot | None = None
    rejected: bool = False
    reject_hint: LogIndex = 0
    context: bytes = b""
    responses: tuple[PaxosMessage, ...] = ()

    @property
    def ballot(self) -> Ballot:
        """The sender's ballot, formed from ``term`` and ``sender``."""
        return Ballot(self.term, self.sender)

    @property
    def position(self) -> EntryId:
        """The log position formed from ``log_term`` and ``index``."""
        return EntryId(self.log_term, self.index)
