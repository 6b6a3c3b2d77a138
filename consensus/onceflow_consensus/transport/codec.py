"""The wire format of peer and client messages (msgpack arrays).

A frame between peers carries a bundle: all messages for that peer from one iteration of
the sender's event loop. Raft and Paxos messages have the same fields, so a codec only
needs to know the message kinds of its engine. The codec checks the types in a message,
and the engine checks the meaning.

Every connection begins with a ``HandshakeRequest``. The response is ``HandshakeAccepted``
or ``RefusalResponse``. A client then sends requests, and chooses an id for each request.
Responses may arrive in any order, so each response carries the id of its request.

Fields are encoded by position, so changing their order requires a new
``PROTOCOL_VERSION``. This module must not import anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Annotated

import msgspec

from onceflow_consensus.errors import FrameRefused
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.raft.messages import Entry, EntryKind, Message, MessageKind, RaftSnapshot
from onceflow_consensus.replica import Engine, PeerMessage
from onceflow_consensus.storage.record_format import (
    CorruptDataError,
    decode_configuration,
    encode_configuration,
)

PROTOCOL_VERSION = 1

Number = Annotated[int, msgspec.Meta(ge=0)]


class ConnectionPurpose(IntEnum):
    """The purpose of a connection: peer messages, a snapshot transfer or a client."""

    MESSAGES = 1
    SNAPSHOT = 2
    CLIENT = 3


class RefusalReason(IntEnum):
    """The reason why a node rejected a request.

    The docstring of each value says how the client should react.
    """

    NOT_LEADER = 1
    """The node is not the leader. Resend the request unchanged to the leader.

    The request may or may not have taken effect.
    """
    OVERLOADED = 2
    """The node has too many requests in flight. This request had no effect; wait and retry."""
    SHUTTING_DOWN = 3
    """The node is shutting down: resend the request to another node."""
    WRONG_CLUSTER = 4
    """The address belongs to another cluster or node: correct the address."""
    NOT_AUTHENTICATED = 5
    """The token is missing or wrong."""
    BAD_REQUEST = 6
    """The request is invalid, so a retry will not help."""
    TOO_STALE = 7
    """The node's data is older than the query permits. Retry on another node."""
    WRONG_VERSION = 8
    """The node and the caller use different protocol versions."""
    NOT_TAKEN_OVER = 9
    """The leadership transfer failed. Check that its target is up to date, then retry."""


class QueryConsistencyLevel(IntEnum):
    """How up to date the response to a query must be.

    - LINEARIZABLE: the response reflects every operation that completed before the query.
    - SESSION: the response reflects everything that this client has already seen (``min_index``).
    - STALE: the response may be outdated by up to ``max_age_ms``. Zero means no limit.
    """

    LINEARIZABLE = 1
    SESSION = 2
    STALE = 3


class HandshakeRequest(msgspec.Struct, array_like=True, frozen=True):
    """The first message on a connection, with which the caller identifies itself.

    ``sender`` and ``to`` are the ids of the calling and the called node. Both are zero if the
    caller is a client.
    """

    version: Number
    purpose: ConnectionPurpose
    cluster_id: str
    engine: str = ""
    sender: Number = 0
    to: Number = 0
    token: str = ""

    def __repr__(self) -> str:
        route = f"{self.sender} to {self.to}"
        return f"HandshakeRequest({self.purpose.name}, {self.cluster_id!r}, {route})"


class HandshakeAccepted(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The response to an accepted ``HandshakeRequest``."""

    peer_id: Number
    max_frame_bytes: Number


class RefusalResponse(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The response to a rejected request. ``leader_address`` is empty if the leader is unknown."""

    request_id: Number
    refusal: RefusalReason
    leader_address: str = ""
    detail: str = ""


class SubmitResponse(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The response to submitted commands, with one result per command.

    ``index`` is the log index at which the commands were applied. Decode a result with
    ``sessions.split_status_and_response``.
    """

    request_id: Number
    index: Number
    outcomes: list[bytes]


class ReadResponse(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """The results of queries. ``index`` is the last log entry that the results reflect."""

    request_id: Number
    index: Number
    results: list[bytes]


class AdminResponse(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The response to a completed administrative request. ``body`` holds its result, if any."""

    request_id: Number
    body: bytes = b""


NodeResponse = HandshakeAccepted | RefusalResponse | SubmitResponse | ReadResponse | AdminResponse


class SubmitRequest(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """A client's request to apply a list of commands.

    The commands have consecutive sequence numbers within the client's session, starting at
    ``first_sequence``. Each command is applied once, however often it is sent.
    """

    request_id: Number
    session: Number
    first_unanswered: Number
    first_sequence: Number
    commands: list[bytes]


class ReadRequest(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """A request to run queries on this node's state."""

    request_id: Number
    consistency: QueryConsistencyLevel
    queries: list[bytes]
    min_index: Number = 0
    max_age_ms: Number = 0


class SessionRequest(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """A request to open, keep alive or close a session.

    ``kind`` is a ``CommandKind`` other than COMMAND.
    """

    request_id: Number
    kind: Number
    session: Number = 0
    first_unanswered: Number = 0
    payload: bytes = b""


class StatusRequest(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Request a node's view of the cluster."""

    request_id: Number


class TransferLeadershipRequest(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Request a leadership transfer to a voter."""

    request_id: Number
    to: Number


class ChangeMemberRequest(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """Add, promote or remove one member. ``op`` is the value of a ``MembershipChangeOp``."""

    request_id: Number
    op: str
    peer_id: Number
    peer_address: str = ""
    client_address: str = ""


class BackupRequest(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """A request for a backup of the replicated state.

    The node sends the backup in chunks, one per response. A response with an empty body marks the
    end.
    """

    request_id: Number


Request = (
    SubmitRequest
    | ReadRequest
    | SessionRequest
    | StatusRequest
    | TransferLeadershipRequest
    | ChangeMemberRequest
    | BackupRequest
)

encode_message = msgspec.msgpack.Encoder().encode
"""Encode a message as the body of a frame."""


def _convert_decode_errors[T](decode: Callable[[bytes], T]) -> Callable[[bytes], T]:
    """Wrap ``decode`` so that it raises ``FrameRefused`` for malformed input."""

    def decode_or_refuse(body: bytes) -> T:
        try:
            return decode(body)
        except msgspec.DecodeError as error:
            raise FrameRefused(
                f"malformed message ({error}); the connection is closed. Check that both sides "
                "run compatible versions."
            ) from error

    return decode_or_refuse


decode_hello = _convert_decode_errors(msgspec.msgpack.Decoder(HandshakeRequest).decode)
"""Decode the handshake, which is the first message of a connection."""
decode_request = _convert_decode_errors(msgspec.msgpack.Decoder(Request).decode)
"""Decode a client's request."""
decode_node_response = _convert_decode_errors(msgspec.msgpack.Decoder(NodeResponse).decode)
"""Decode a node's response."""


_ENTRY_KINDS = tuple(EntryKind)
_ENTRY_NUMBERS = {kind: number for number, kind in enumerate(_ENTRY_KINDS)}

_Number = Annotated[int, msgspec.Meta(ge=0)]
_WireEntry = tuple[_Number, _Number, _Number, bytes]
_WireSnapshot = tuple[_Number, _Number, bytes, bytes]


class _WireMessage(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A peer message as it is encoded. The order of the fields is part of the format."""

    kind: _Number
    to: _Number
    sender: _Number
    term: _Number
    log_term: _Number
    index: _Number
    commit_index: _Number
    vote: _Number
    rejected: bool
    reject_hint: _Number
    context: bytes
    entries: list[_WireEntry]
    raft_snapshot: _WireSnapshot | None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[_WireMessage]).decode

_Kind = MessageKind | PaxosKind


class PeerMessageCodec:
    """Encodes and decodes the messages between peers, for either Raft or Paxos.

    The codec also knows which messages may be delayed or merged before they are sent.

    Args:
        make: builds a message from its decoded fields.
        kinds: all message kinds. A kind is encoded as its position in this sequence.
        appends: the kinds that carry log entries and the commit index. Such a message may
            be delayed if it has no entries.
        acknowledges: the kind that acknowledges entries. Consecutive messages of this kind
            may be merged.
    """

    def __init__(
        self,
        make: Callable[..., PeerMessage],
        kinds: Sequence[_Kind],
        appends: frozenset[MessageKind] | frozenset[PaxosKind],
        acknowledges: _Kind,
    ) -> None:
        self._make = make
        self._kinds = kinds
        self._numbers = {kind: number for number, kind in enumerate(kinds)}
        self._appends = appends
        self._acknowledges = acknowledges

    def encode(self, messages: Sequence[PeerMessage]) -> bytes:
        numbers = self._numbers
        return _encode(
            [
                _WireMessage(
                    numbers[each.kind],
                    each.to,
                    each.sender,
                    each.term,
                    each.log_term,
                    each.index,
                    each.commit_index,
                    each.vote,
                    each.rejected,
                    each.reject_hint,
                    each.context,
                    [
                        (entry.term, entry.index, _ENTRY_NUMBERS[entry.kind], entry.data)
                        for entry in each.entries
                    ],
                    _snapshot_to_wire(each.raft_snapshot),
                )
                for each in messages
            ]
        )

    def decode(self, body: bytes) -> list[PeerMessage]:
        try:
            return [self._decode_wire_message(wire) for wire in _decode(body)]
        except (msgspec.DecodeError, IndexError, CorruptDataError) as error:
            raise FrameRefused(
                f"malformed bundle of messages ({error}); the connection is closed. Check that "
                "both peers run compatible versions."
            ) from error

    def _decode_wire_message(self, wire: _WireMessage) -> PeerMessage:
        received = wire.raft_snapshot
        return self._make(
            kind=self._kinds[wire.kind],
            to=wire.to,
            sender=wire.sender,
            term=wire.term,
            log_term=wire.log_term,
            index=wire.index,
            entries=tuple(
                [
                    Entry(term, index, _ENTRY_KINDS[kind], data)
                    for term, index, kind, data in wire.entries
                ]
            ),
            commit_index=wire.commit_index,
            vote=wire.vote,
            raft_snapshot=None
            if received is None
            else RaftSnapshot(
                received[0], received[1], decode_configuration(received[2]), received[3]
            ),
            rejected=wire.rejected,
            reject_hint=wire.reject_hint,
            context=wire.context,
        )

    def is_deferrable_empty_append(self, message: PeerMessage) -> bool:
        """Return whether a message is an append that carries no log entries.

        Such a message usually only updates the commit index, so sending it may be delayed.
        """
        # Most empty appends only carry the commit index, which the next append carries too.
        return not message.entries and message.kind in self._appends

    def coalesce_acks(self, messages: Sequence[PeerMessage]) -> list[PeerMessage]:
        """Return ``messages`` without redundant acknowledgements of log entries.

        Of several consecutive acknowledgements, only the one with the highest index is needed.
        """
        kept: list[PeerMessage] = []
        for message in messages:
            if kept and self._supersedes_ack(message, kept[-1]):
                kept[-1] = message
            else:
                kept.append(message)
        return kept

    def _supersedes_ack(self, later: PeerMessage, earlier: PeerMessage) -> bool:
        return (
            later.kind is self._acknowledges
            and earlier.kind is self._acknowledges
            and not later.rejected
            and not earlier.rejected
            and later.term == earlier.term
            and later.index >= earlier.index
        )


def _snapshot_to_wire(received: RaftSnapshot | None) -> _WireSnapshot | None:
    if received is None:
        return None
    configuration = encode_configuration(received.configuration)
    return received.index, received.term, configuration, received.data


RAFT_CODEC = PeerMessageCodec(
    Message, tuple(MessageKind), frozenset({MessageKind.APP}), MessageKind.APP_RESP
)
"""The codec for Raft messages."""

PAXOS_CODEC = PeerMessageCodec(
    PaxosMessage,
    tuple(PaxosKind),
    frozenset({PaxosKind.ACCEPT, PaxosKind.DECIDE}),
    PaxosKind.ACCEPTED,
)
"""The codec for Paxos messages."""

CODECS = {Engine.RAFT: RAFT_CODEC, Engine.PAXOS: PAXOS_CODEC}
"""The codec of each engine."""
