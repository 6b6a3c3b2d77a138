"""Messages of peers and of clients as bytes (msgpack arrays).

A frame between peers carries a bundle: all messages of one turn of the sender's loop for one peer.
The engines' messages have the same fields, so that a codec needs to know only their kinds. The
types of every message are checked before it is stepped; the engine checks its meaning.

Every conversation begins with ``Hello`` and is answered by ``Welcome`` or ``Refused``. A client
then sends requests, each with a number of its choice that the answer repeats; answers may come in
any order. The order of the fields is the format; ``PROTOCOL_VERSION`` grows with it. Must never
import anything that does I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec

from onceflow_consensus.errors import FrameRefused
from onceflow_consensus.paxos.messages import PaxosKind, PaxosMessage
from onceflow_consensus.raft.messages import Entry, EntryKind, Message, MessageKind, RaftSnapshot
from onceflow_consensus.replica import Engine, PeerMessage
from onceflow_consensus.storage.records import (
    DamagedError,
    decode_configuration,
    encode_configuration,
)

PROTOCOL_VERSION = 1

Number = Annotated[int, msgspec.Meta(ge=0)]


class Purpose(IntEnum):
    """What a connection is for."""

    MESSAGES = 1
    SNAPSHOT = 2
    CLIENT = 3


class Refusal(IntEnum):
    """Why a request was not carried out. Each says what the asker may do."""

    NOT_LEADER = 1
    """Nothing was done, or the outcome is not known here: ask the leader, with the same number."""
    OVERLOADED = 2
    """Nothing was done: too much is under way; wait, then repeat."""
    SHUTTING_DOWN = 3
    """Nothing was done here: ask another member."""
    WRONG_CLUSTER = 4
    """The connection leads to another group: correct the address."""
    NOT_AUTHENTICATED = 5
    """The token is missing or wrong."""
    BAD_REQUEST = 6
    """The request cannot be carried out as it stands; repeating does not help."""
    TOO_STALE = 7
    """This member is further behind than the read allows: ask another one."""
    WRONG_VERSION = 8
    """The members and the asker speak different versions of this protocol."""
    NOT_TAKEN_OVER = 9
    """The member that was to lead did not take over: see whether it is up to date, then repeat."""


class Consistency(IntEnum):
    """What a read may miss.

    LINEARIZABLE: nothing that was answered before the read was asked. SESSION: nothing that its
    client has seen (``min_index``). STALE: what happened during ``max_age_ms``, if given, else
    anything.
    """

    LINEARIZABLE = 1
    SESSION = 2
    STALE = 3


class Hello(msgspec.Struct, array_like=True, frozen=True):
    """First frame of who connects. ``sender`` and ``to`` are zero for clients."""

    version: Number
    purpose: Purpose
    cluster_id: str
    engine: str = ""
    sender: Number = 0
    to: Number = 0
    token: str = ""

    def __repr__(self) -> str:
        return f"Hello({self.purpose.name}, {self.cluster_id!r}, {self.sender} to {self.to})"


class Welcome(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The answer to a ``Hello`` that is accepted."""

    peer_id: Number
    max_frame_bytes: Number


class Refused(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The answer to a request that is not carried out; ``leader_address`` is empty if unknown."""

    request_id: Number
    refusal: Refusal
    leader_address: str = ""
    detail: str = ""


class Submitted(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Outcomes of commands as of ``index``; ``sessions.split_outcome`` reads them."""

    request_id: Number
    index: Number
    outcomes: list[bytes]


class ReadAnswered(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Results of queries, as the state is after ``index``."""

    request_id: Number
    index: Number
    results: list[bytes]


class Done(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """An administrative request was carried out; ``body`` is JSON where there is something."""

    request_id: Number
    body: bytes = b""


Answer = Welcome | Refused | Submitted | ReadAnswered | Done


class Submit(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Carry out commands of one session, numbered from ``first_sequence`` on.

    Each is carried out once, however often it is asked for.
    """

    request_id: Number
    session: Number
    first_unanswered: Number
    first_sequence: Number
    commands: list[bytes]


class Read(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Answer queries from the state of this member."""

    request_id: Number
    consistency: Consistency
    queries: list[bytes]
    min_index: Number = 0
    max_age_ms: Number = 0


class TendSession(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Open, keep or close a session; ``kind`` is a ``CommandKind`` other than COMMAND."""

    request_id: Number
    kind: Number
    session: Number = 0
    first_unanswered: Number = 0
    payload: bytes = b""


class GetStatus(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Ask a member how it sees itself."""

    request_id: Number


class Transfer(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """Hand leadership to a voter."""

    request_id: Number
    to: Number


class ChangeMember(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """Add, promote or remove one member; ``op`` is the letter of ``ChangeOp``."""

    request_id: Number
    op: str
    peer_id: Number
    peer_address: str = ""
    client_address: str = ""


class TakeBackup(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Ask for the state in pieces: each answer's body is one, an empty one is the last."""

    request_id: Number


T = TypeVar("T")

Request = Submit | Read | TendSession | GetStatus | Transfer | ChangeMember | TakeBackup

encode = msgspec.msgpack.Encoder().encode
"""Returns the body of a frame that carries a message."""


def _checked(decode: Callable[[bytes], T]) -> Callable[[bytes], T]:
    """Return ``decode``, which then raises FrameRefused for other bytes: close the connection."""

    def checked(body: bytes) -> T:
        try:
            return decode(body)
        except msgspec.DecodeError as error:
            raise FrameRefused(
                f"malformed message ({error}); the connection is closed. Check that both sides "
                "run compatible versions."
            ) from error

    return checked


decode_hello = _checked(msgspec.msgpack.Decoder(Hello).decode)
"""Returns the first message of a connection."""
decode_request = _checked(msgspec.msgpack.Decoder(Request).decode)
"""Returns a client's request."""
decode_answer = _checked(msgspec.msgpack.Decoder(Answer).decode)
"""Returns a member's answer."""


_ENTRY_KINDS = tuple(EntryKind)
_ENTRY_NUMBERS = {kind: number for number, kind in enumerate(_ENTRY_KINDS)}

_Number = Annotated[int, msgspec.Meta(ge=0)]
_WireEntry = tuple[_Number, _Number, _Number, bytes]
_WireSnapshot = tuple[_Number, _Number, bytes, bytes]


class _Wire(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message; the order of the fields is the format."""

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
_decode = msgspec.msgpack.Decoder(list[_Wire]).decode

_Kind = MessageKind | PaxosKind


class Codec:
    """How the messages of one engine travel.

    appends: kinds that bring entries, and the commit index with them. acknowledges: the kind that
    says up to where they are durable.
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
                _Wire(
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
                    _packed(each.raft_snapshot),
                )
                for each in messages
            ]
        )

    def decode(self, body: bytes) -> list[PeerMessage]:
        try:
            return [self._unpacked(wire) for wire in _decode(body)]
        except (msgspec.DecodeError, IndexError, DamagedError) as error:
            raise FrameRefused(
                f"malformed bundle of messages ({error}); the connection is closed. Check that "
                "both peers run compatible versions."
            ) from error

    def _unpacked(self, wire: _Wire) -> PeerMessage:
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

    def may_wait(self, message: PeerMessage) -> bool:
        """Whether a message is an append without entries, which may wait for one with some.

        Most of them only tell the commit index, which the next append tells as well.
        """
        return not message.entries and message.kind in self._appends

    def without_overtaken(self, messages: Sequence[PeerMessage]) -> list[PeerMessage]:
        """Return a bundle without acknowledgements that a later one of the bundle includes.

        An acknowledgement of an index holds for everything below it. Leaving one out is like
        losing it on the way, which the engine has to bear anyway.
        """
        kept: list[PeerMessage] = []
        for message in messages:
            if kept and self._includes(message, kept[-1]):
                kept[-1] = message
            else:
                kept.append(message)
        return kept

    def _includes(self, later: PeerMessage, earlier: PeerMessage) -> bool:
        return (
            later.kind is self._acknowledges
            and earlier.kind is self._acknowledges
            and not later.rejected
            and not earlier.rejected
            and later.term == earlier.term
            and later.index >= earlier.index
        )


def _packed(received: RaftSnapshot | None) -> _WireSnapshot | None:
    if received is None:
        return None
    configuration = encode_configuration(received.configuration)
    return received.index, received.term, configuration, received.data


RAFT_CODEC = Codec(Message, tuple(MessageKind), frozenset({MessageKind.APP}), MessageKind.APP_RESP)
"""How Raft's messages travel."""

PAXOS_CODEC = Codec(
    PaxosMessage,
    tuple(PaxosKind),
    frozenset({PaxosKind.ACCEPT, PaxosKind.DECIDE}),
    PaxosKind.ACCEPTED,
)
"""How Paxos' messages travel."""

CODECS = {Engine.RAFT: RAFT_CODEC, Engine.PAXOS: PAXOS_CODEC}
"""The codec of each engine."""
