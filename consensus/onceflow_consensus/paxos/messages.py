"""Ballots and messages of the Paxos engine.

The message kinds come from Sequence Paxos and its ballot leader election. The types for entries,
hard state and snapshots are shared with the Raft engine. Message fields also keep their Raft names,
so ``term`` holds a ballot number. Zero means "none" for ballot numbers, peer ids and indices.
"""

from __future__ import annotations

from enum import Enum

import msgspec

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.messages import NO_PEER, Entry, EntryId, LogIndex, RaftSnapshot, Term


class Ballot(msgspec.Struct, frozen=True, gc=False, order=True):
    """A Paxos ballot: the attempt of the replica ``owner`` to become the leader.

    Ballots are ordered by ``number``, then by ``owner``. An acceptor promises each number to
    only one owner, so at most one leader exists per number. The number can therefore serve as
    the Raft term of log entries.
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

A peer that was removed from the cluster must not count toward any decision.
"""

LOCAL_KINDS = frozenset(
    {
        PaxosKind.STORAGE_APPEND,
        PaxosKind.STORAGE_APPEND_RESP,
        PaxosKind.STORAGE_APPLY,
        PaxosKind.STORAGE_APPLY_RESP,
    }
)
"""The kinds of messages that a replica exchanges only with its own threads.

Such a message is rejected if it arrives over the network.
"""

AFTER_PERSIST_KINDS = frozenset({PaxosKind.PROMISE, PaxosKind.ACCEPTED})
"""The kinds of responses that are held back until the replica's state is on disk."""


class PaxosMessage(msgspec.Struct, frozen=True, gc=False):
    """A message between two replicas, or between a replica and its storage threads.

    A ballot consists of a number and an owner, which is the id of a replica.

    Fields:
        term: a ballot number. It normally belongs to the proposer's ballot, with two
            exceptions:
            - Heartbeats: it belongs to the sender's own ballot.
            - REFUSE: it belongs to the ballot that the acceptor has promised. ``vote`` is the
              owner of that ballot.
        log_term, index: a log position, whose meaning depends on ``kind``:
            - PREPARE, FETCH: the end of the proposer's log.
            - PROMISE: the end of the acceptor's log.
            - ACCEPT_SYNC, ACCEPT, DECIDE: the entry before ``entries``.
            - ACCEPTED: the accepted or rejected entry.
            - REFUSE: no position. ``index`` is the rejected ballot number.
            - Heartbeats: no position. ``index`` is the tick of the request. In a reply,
              ``log_term`` is the number of the elected ballot, and ``vote`` is its owner.
        rejected: in ACCEPTED, whether the entries were rejected. In a heartbeat reply, true
            if the sender knows of no working leader.
        reject_hint: in a rejection, the highest index at which the two logs may match.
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
