"""Where connections of peers and of clients come in, and who is let in.

A connection introduces itself with its first frame. One that says nothing or the wrong thing is
closed.

A client names the group and shows its token, or a certificate, or both, as the member's options
demand. The number of clients and what each may have outstanding are bounded.

A peer must name the group, the engine and this member; with TLS its certificate has to be of the
peers' authority. A snapshot arrives as the message that announces it, then its file. The message is
stepped when the file is durable, so that the engine never refers to a state that is not here.
"""

from __future__ import annotations

import asyncio
import hmac
from abc import ABC, abstractmethod
from collections.abc import Callable

from onceflow_consensus import limits
from onceflow_consensus.errors import FrameRefused, StorageFailed
from onceflow_consensus.quorum.majority import PeerId
from onceflow_consensus.raft.state import Role
from onceflow_consensus.replica import PeerMessage
from onceflow_consensus.server.administration import Administration
from onceflow_consensus.server.client_connection import Conversation
from onceflow_consensus.server.core import MemberCore
from onceflow_consensus.server.driver import Driver
from onceflow_consensus.server.state_files import PartialState, StateReference, decode_reference
from onceflow_consensus.transport.addresses import Address, TlsFiles, server_context
from onceflow_consensus.transport.codec import (
    PROTOCOL_VERSION,
    Done,
    Hello,
    Purpose,
    Read,
    Refusal,
    Refused,
    Request,
    Submit,
    TendSession,
    Welcome,
    decode_hello,
    decode_request,
    encode,
)
from onceflow_consensus.transport.connection import FrameLink, FrameReader

Objection = tuple[Refusal | None, str]
Take = Callable[[FrameLink, list[bytes]], None]

_GREETING_S = 5.0
"""Who has not introduced itself after this is closed."""

_ACCEPT_PASSES = 3
"""Passes of the loop in which a connection that was accepted becomes known. CPython 3.11 leaves its
socket open if the server is closed in between."""


class Entrance(ABC):
    """A listening address.

    links: the connections that stand, also those that have not introduced themselves.
    """

    def __init__(
        self, member: MemberCore, address: Address, tls: TlsFiles | None, max_frame_bytes: int
    ) -> None:
        """Be ready to listen; frames that are larger than ``max_frame_bytes`` end a connection."""
        self._member = member
        self._address = address
        self._tls = tls
        self._max_frame_bytes = max_frame_bytes
        self._server: asyncio.Server | None = None
        self.links: set[FrameLink] = set()
        self._strangers: dict[FrameLink, None] = {}

    @abstractmethod
    def _objection_to(self, hello: Hello) -> Objection:
        """Say why a caller of this group that speaks this version is not let in."""

    @abstractmethod
    def _admit(self, link: FrameLink, hello: Hello) -> Take:
        """Let a caller in, and return what takes the frames that follow."""

    @abstractmethod
    def _left(self, link: FrameLink) -> None:
        """Forget a connection that has ended, admitted or not."""

    async def listen(self) -> None:
        context = None if self._tls is None else server_context(self._tls)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            self._link,
            self._address.host,
            self._address.port,
            ssl=context,
            ssl_handshake_timeout=None if context is None else _GREETING_S,
        )

    @property
    def port(self) -> int:
        """Return the port that is listened on."""
        return 0 if self._server is None else int(self._server.sockets[0].getsockname()[1])

    async def stop_listening(self) -> None:
        """Let nobody in any more; the connections stand."""
        if self._server is None:
            return
        loop = asyncio.get_running_loop()
        for listening in self._server.sockets:
            loop.remove_reader(listening.fileno())
        for _ in range(_ACCEPT_PASSES):
            await asyncio.sleep(0)
        self._server.close()

    def _link(self) -> FrameLink:
        frames = FrameReader(self._max_frame_bytes, limits.MAX_GREETING_BYTES)
        return FrameLink(frames, self._greet, self._closed, self._opened)

    def _opened(self, link: FrameLink) -> None:
        # Who fails in the handshake of TLS never comes here, and is not told of as closed either.
        if len(self.links) >= limits.MAX_CONNECTIONS:
            # Else whoever holds connections and says nothing would keep members and clients out.
            self._member.counters.connections_refused_total += 1
            refused = next(iter(self._strangers), link)
            self._strangers.pop(refused, None)
            refused.abort()
            if refused is link:
                return
        self.links.add(link)
        self._strangers[link] = None

        def give_up() -> None:
            if link in self._strangers:
                link.abort()

        asyncio.get_running_loop().call_later(_GREETING_S, give_up)

    def _closed(self, link: FrameLink, _error: Exception | None) -> None:
        self.links.discard(link)
        self._strangers.pop(link, None)
        self._left(link)

    def _greet(self, link: FrameLink, bodies: list[bytes]) -> None:
        hello = decode_hello(bodies[0])
        refusal, detail = self._objection(hello)
        if refusal is not None:
            self._member.counters.connections_refused_total += 1
            link.send(encode(Refused(0, refusal, "", detail)))
            link.close()
            return
        self._strangers.pop(link, None)
        link.on_bodies = self._admit(link, hello)
        link.send(encode(Welcome(self._member.options.peer_id, self._max_frame_bytes)))
        link.flush()
        if len(bodies) > 1:
            link.on_bodies(link, bodies[1:])

    def _objection(self, hello: Hello) -> Objection:
        if hello.version != PROTOCOL_VERSION:
            return Refusal.WRONG_VERSION, f"this node uses protocol version {PROTOCOL_VERSION}"
        if hello.cluster_id != self._member.options.cluster_id:
            return Refusal.WRONG_CLUSTER, "this node belongs to another cluster"
        return self._objection_to(hello)


class ClientGate(Entrance):
    """Listens for clients."""

    def __init__(self, member: MemberCore, driver: Driver, administration: Administration) -> None:
        listen, tls = member.options.listen, member.options.client_tls
        super().__init__(member, listen.client, tls, limits.MAX_CLIENT_FRAME_BYTES)
        self._driver = driver
        self._administration = administration
        self._conversations: dict[FrameLink, Conversation] = {}
        self._is_closing = False

    @property
    def client_count(self) -> int:
        """Return how many clients were let in and are connected."""
        return len(self._conversations)

    def _objection_to(self, hello: Hello) -> Objection:
        given, expected = hello.token.encode(), self._member.options.client_token.encode()
        rules = (
            (
                hello.purpose is not Purpose.CLIENT,
                Refusal.BAD_REQUEST,
                "this is the client address; peers must use the peer address",
            ),
            (
                not hmac.compare_digest(given, expected),
                Refusal.NOT_AUTHENTICATED,
                "the token is missing or wrong",
            ),
            (self._is_closing, Refusal.SHUTTING_DOWN, ""),
            (
                self.client_count >= limits.MAX_CLIENTS,
                Refusal.OVERLOADED,
                f"the limit of {limits.MAX_CLIENTS} client connections is reached",
            ),
        )
        return next(((why, detail) for is_met, why, detail in rules if is_met), (None, ""))

    def _admit(self, link: FrameLink, hello: Hello) -> Take:
        del hello
        self._conversations[link] = Conversation(link, self._member.outbox)
        return self._take

    def _left(self, link: FrameLink) -> None:
        self._conversations.pop(link, None)

    def _take(self, link: FrameLink, bodies: list[bytes]) -> None:
        conversation = self._conversations[link]
        for body in bodies:
            self._carry_out(conversation, decode_request(body))
        if len(self._conversations) == 1:
            self._driver.take_alone()
        else:
            self._member.wake()

    def _carry_out(self, conversation: Conversation, request: Request) -> None:
        member = self._member
        if self._is_closing:
            conversation.refuse(request.request_id, Refusal.SHUTTING_DOWN)
        elif isinstance(request, Submit | TendSession):
            if member.role is not Role.LEADER:
                conversation.refuse(request.request_id, Refusal.NOT_LEADER)
            elif isinstance(request, Submit):
                member.proposals.take(conversation, request)
            else:
                member.proposals.take_tending(conversation, request)
        elif isinstance(request, Read):
            member.reads.take(conversation, request)
        else:
            self._administration.take(conversation, request)

    async def close(self) -> None:
        """Refuse what is under way and close all connections."""
        self._is_closing = True
        await self.stop_listening()
        self._member.proposals.refuse_all(Refusal.SHUTTING_DOWN)
        self._member.reads.refuse_all(Refusal.SHUTTING_DOWN)
        self._member.outbox.flush()
        for link in [*self.links]:
            link.close()
        await asyncio.sleep(0)


class PeerGate(Entrance):
    """Listens for peers."""

    def __init__(self, member: MemberCore, driver: Driver) -> None:
        listen, tls = member.options.listen, member.options.peer_tls
        super().__init__(member, listen.peer, tls, limits.MAX_FRAME_BYTES)
        self._driver = driver
        self._receiving: dict[FrameLink, _Receiving] = {}

    def _objection_to(self, hello: Hello) -> Objection:
        options = self._member.options
        if hello.purpose is Purpose.CLIENT:
            return (
                Refusal.BAD_REQUEST,
                "this is the peer address; clients must use the client address",
            )
        if hello.engine != options.engine.value:
            return Refusal.WRONG_CLUSTER, f"this cluster's engine is {options.engine.value}"
        if hello.to != options.peer_id:
            return Refusal.WRONG_CLUSTER, f"this is node {options.peer_id}, not {hello.to}"
        return None, ""

    def _admit(self, link: FrameLink, hello: Hello) -> Take:
        del link
        is_stream = hello.purpose is not Purpose.MESSAGES
        return self._begin_snapshot if is_stream else self._take_messages

    def _left(self, link: FrameLink) -> None:
        receiving = self._receiving.pop(link, None)
        if receiving is not None:
            receiving.abandon()

    def _take_messages(self, _link: FrameLink, bodies: list[bytes]) -> None:
        decode = self._member.codec.decode
        for body in bodies:
            messages = decode(body)
            if any(message.raft_snapshot is not None for message in messages):
                raise FrameRefused("a snapshot must be streamed over a connection of its own")
            self._driver.take_messages(messages)

    def _begin_snapshot(self, link: FrameLink, bodies: list[bytes]) -> None:
        messages = self._member.codec.decode(bodies[0])
        if len(messages) != 1 or messages[0].raft_snapshot is None:
            raise FrameRefused("a snapshot stream must begin with the message that announces it")
        expected = decode_reference(messages[0].raft_snapshot.data)
        self._supersede(messages[0].sender)
        try:
            partial = self._member.data.files.begin(f"from-{messages[0].sender}")
        except StorageFailed as failure:
            self._member.fail(failure)
            return
        self._receiving[link] = _Receiving(
            self._member, self._driver, link, messages[0], expected, partial
        )
        link.on_bodies = self._take_chunks
        if len(bodies) > 1:
            self._take_chunks(link, bodies[1:])

    def _supersede(self, sender: PeerId) -> None:
        """Give up what the same peer sent before: it would not begin anew if that went on."""
        for link, receiving in [*self._receiving.items()]:
            if receiving.sender == sender:
                if receiving.is_whole:
                    raise FrameRefused(
                        "a complete snapshot from this peer is already being installed"
                    )
                del self._receiving[link]
                receiving.abandon()
                link.abort()

    def _take_chunks(self, link: FrameLink, bodies: list[bytes]) -> None:
        for body in bodies:
            receiving = self._receiving.get(link)
            if receiving is not None:
                receiving.take(body)

    async def close(self) -> None:
        """Stop listening and close all connections."""
        await self.stop_listening()
        for link in [*self.links]:
            link.abort()
        await asyncio.sleep(0)


class _Receiving:
    """A state file that is being received."""

    def __init__(
        self,
        member: MemberCore,
        driver: Driver,
        link: FrameLink,
        message: PeerMessage,
        expected: StateReference,
        partial: PartialState,
    ) -> None:
        self._member = member
        self._driver = driver
        self._link = link
        self._message = message
        self._expected = expected
        self._partial = partial
        self._finishing: asyncio.Task[None] | None = None
        self.sender = message.sender

    def take(self, chunk: bytes) -> None:
        """Write a chunk; finish when the file is whole."""
        partial, expected = self._partial, self._expected
        if partial.size_bytes + len(chunk) > expected.size_bytes:
            raise FrameRefused("a snapshot is longer than announced")
        try:
            partial.write(chunk)
        except OSError as error:
            failure = StorageFailed(f"cannot write a received snapshot: {error}; check the disk.")
            self._member.fail(failure)
            return
        if partial.size_bytes == expected.size_bytes:
            if partial.reference != expected:
                raise FrameRefused("a snapshot failed its checksum")
            self._finishing = asyncio.create_task(self._finish(), name="finish-snapshot")

    async def _finish(self) -> None:
        received = self._message.raft_snapshot
        if received is None:
            return
        files = self._member.data.files
        try:
            await asyncio.to_thread(files.finish, self._partial, received.index, received.term)
        except StorageFailed as failure:
            self._member.fail(failure)
            return
        self._driver.take_messages([self._message])
        self._link.send(encode(Done(0)))
        self._link.flush()

    @property
    def is_whole(self) -> bool:
        return self._finishing is not None

    def abandon(self) -> None:
        """Drop what was received unless it is whole."""
        if not self.is_whole:
            self._partial.abandon()
