"""Entries, snapshots and messages of the Raft engine.

The message kinds match etcd-raft, so its test cases and documentation apply. A single ``Message``
type covers all kinds, including local events. Unused fields keep their defaults.

Peer ids, terms and indices are plain integers, because the engine constantly does arithmetic on
them. Zero means "none" for each of them, so the log's first entry has index 1.

The types are msgspec structs for speed. A node creates several objects per entry. Frozen
dataclasses would be too slow: creating just one takes a tenth of the time of a fast disk sync. The
structs cannot form reference cycles, so the garbage collector does not track them.
"""

from __future__ import annotations

from enum import Enum

import msgspec

from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.confchange import EMPTY_CONFIGURATION, MembershipConfiguration

Term = int
"""An election term. Terms only increase, and each has at most one leader."""

LogIndex = int
"""A position in the log, counted from 1.

The index of a snapshot is the index of the last entry that it covers.
"""

NO_PEER: PeerId = 0
"""The peer id that means "no peer".

It is used when no leader is known, when a replica has not voted, and when no leadership transfer is
in progress.
"""

APPEND_THREAD: PeerId = 2**64 - 1
"""The reserved peer id that addresses a replica's own log writer.

When storage writes are asynchronous, the replica sends its write requests to this id.
"""

APPLY_THREAD: PeerId = 2**64 - 2
"""The reserved peer id that addresses a replica's own state machine.

When storage writes are asynchronous, the replica sends its committed entries to this id.
"""

LOCAL_THREADS = frozenset({APPEND_THREAD, APPLY_THREAD})
"""The reserved peer ids of a replica's own log writer and state machine."""


class EntryKind(Enum):
    """The type of an entry's data."""

    # Kinds are looked up at every step. The hash of Enum itself is computed in Python.
    __hash__ = object.__hash__

    NORMAL = "EntryNormal"
    CONF_CHANGE = "EntryConfChange"
    CONF_CHANGE_V2 = "EntryConfChangeV2"


def _varint_size(number: int) -> int:
    return ((number | 1).bit_length() + 6) // 7


class Entry(msgspec.Struct, frozen=True, gc=False):
    """A Raft log entry.

    The engine interprets ``data`` only if ``kind`` marks the entry as a membership change.
    """

    term: Term = 0
    index: LogIndex = 0
    kind: EntryKind = EntryKind.NORMAL
    data: bytes = b""

    @property
    def encoded_bytes(self) -> int:
        """The size that the entry would have in etcd's Raft library.

        Byte limits use this size, so that they behave the same in both implementations.
        """
        size = 2 + _varint_size(self.term) + _varint_size(self.index)
        if self.kind is not EntryKind.NORMAL:
            size += 2
        if self.data:
            size += 1 + _varint_size(len(self.data)) + len(self.data)
        return size


def encoded_bytes(entries: tuple[Entry, ...]) -> int:
    """Return the total encoded size of the entries, as used for byte limits."""
    return sum([entry.encoded_bytes for entry in entries])


def payload_bytes(entries: tuple[Entry, ...]) -> int:
    """Return the total size of the entries' ``data`` fields.

    A leader uses this size to limit how much uncommitted data it accepts.
    """
    return sum([len(entry.data) for entry in entries])


def truncate_entries_to_size(entries: tuple[Entry, ...], max_bytes: int) -> tuple[Entry, ...]:
    """Return the longest prefix of the entries that fits into ``max_bytes``.

    The first entry is always included, however large it is. Otherwise it could never be sent.
    """
    if len(entries) <= 1:
        return entries
    size = 0
    for position, entry in enumerate(entries):
        size += entry.encoded_bytes
        if size > max_bytes and position > 0:
            return entries[:position]
    return entries


class EntryId(msgspec.Struct, frozen=True, gc=False):
    """The term and index that uniquely identify a log entry."""

    term: Term = 0
    index: LogIndex = 0


class RaftSnapshot(msgspec.Struct, frozen=True, gc=False):
    """A snapshot of the state machine and the cluster membership as of log ``index``.

    The engine does not interpret ``data``. For a large state, ``data`` holds only a reference, and
    the server streams the state separately.
    """

    index: LogIndex = 0
    term: Term = 0
    configuration: MembershipConfiguration = EMPTY_CONFIGURATION
    data: bytes = b""


class HardState(msgspec.Struct, frozen=True, gc=False):
    """The term, vote and commit index that a replica stores on disk.

    This state must be durable before any message that depends on it is sent. Only ``commit_index``
    may be lost in a crash, because the replica learns it again.
    """

    term: Term = 0
    vote: PeerId = NO_PEER
    commit_index: LogIndex = 0


EMPTY_HARD_STATE = HardState()


class MessageKind(Enum):
    """Kinds of messages and local events, as in etcd-raft."""

    __hash__ = object.__hash__  # see EntryKind

    HUP = "MsgHup"
    BEAT = "MsgBeat"
    PROP = "MsgProp"
    APP = "MsgApp"
    APP_RESP = "MsgAppResp"
    VOTE = "MsgVote"
    VOTE_RESP = "MsgVoteResp"
    SNAP = "MsgSnap"
    HEARTBEAT = "MsgHeartbeat"
    HEARTBEAT_RESP = "MsgHeartbeatResp"
    UNREACHABLE = "MsgUnreachable"
    SNAP_STATUS = "MsgSnapStatus"
    CHECK_QUORUM = "MsgCheckQuorum"
    TRANSFER_LEADER = "MsgTransferLeader"
    TIMEOUT_NOW = "MsgTimeoutNow"
    READ_INDEX = "MsgReadIndex"
    READ_INDEX_RESP = "MsgReadIndexResp"
    PRE_VOTE = "MsgPreVote"
    PRE_VOTE_RESP = "MsgPreVoteResp"
    STORAGE_APPEND = "MsgStorageAppend"
    STORAGE_APPEND_RESP = "MsgStorageAppendResp"
    STORAGE_APPLY = "MsgStorageApply"
    STORAGE_APPLY_RESP = "MsgStorageApplyResp"
    FORGET_LEADER = "MsgForgetLeader"


LOCAL_KINDS = frozenset(
    {
        MessageKind.HUP,
        MessageKind.BEAT,
        MessageKind.UNREACHABLE,
        MessageKind.SNAP_STATUS,
        MessageKind.CHECK_QUORUM,
        MessageKind.STORAGE_APPEND,
        MessageKind.STORAGE_APPEND_RESP,
        MessageKind.STORAGE_APPLY,
        MessageKind.STORAGE_APPLY_RESP,
    }
)
"""The message kinds that are internal to a replica. They are rejected if a peer sends them."""

RESPONSE_KINDS = frozenset(
    {
        MessageKind.APP_RESP,
        MessageKind.VOTE_RESP,
        MessageKind.HEARTBEAT_RESP,
        MessageKind.UNREACHABLE,
        MessageKind.READ_INDEX_RESP,
        MessageKind.PRE_VOTE_RESP,
        MessageKind.STORAGE_APPEND_RESP,
        MessageKind.STORAGE_APPLY_RESP,
    }
)
"""The kinds of messages that are responses.

Responses are accepted only from current cluster members. A peer that was removed from the cluster
must not count toward any decision.
"""

AFTER_PERSIST_KINDS = frozenset(
    {MessageKind.APP_RESP, MessageKind.VOTE_RESP, MessageKind.PRE_VOTE_RESP}
)
"""The kinds of responses that are held back until the replica's state is on disk.

Otherwise a replica could forget a vote or an acknowledged entry in a crash (Raft thesis, 3.8).
"""

TRANSFER_CONTEXT = b"CampaignTransfer"
"""The ``context`` value that marks a vote request as part of a leadership transfer.

Replicas normally ignore vote requests while a leader is active. This value overrides that rule.
"""


class Message(msgspec.Struct, frozen=True, gc=False):
    """A Raft message between peers, or an event inside one replica.

    Fields:
        log_term, index: a log position, whose meaning depends on ``kind``:
            - Append: the entry before ``entries``.
            - Append response: the acknowledged or rejected entry.
            - Vote request: the candidate's last entry.
            - Vote rejection: the last committed entry.
        reject_hint: in a rejected append, the highest index at which the two logs may match.
        responses: the messages to deliver once a storage request is complete.
    """

    kind: MessageKind
    to: PeerId = NO_PEER
    sender: PeerId = NO_PEER
    term: Term = 0
    log_term: Term = 0
    index: LogIndex = 0
    entries: tuple[Entry, ...] = ()
    commit_index: LogIndex = 0
    vote: PeerId = NO_PEER
    raft_snapshot: RaftSnapshot | None = None
    rejected: bool = False
    reject_hint: LogIndex = 0
    context: bytes = b""
    responses: tuple[Message, ...] = ()
