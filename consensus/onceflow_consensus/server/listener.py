"""Accepts and authenticates connections from peers and clients.

The first frame of a connection is its handshake. A connection with a missing or invalid
handshake is closed.

A client's handshake must name this cluster. The client presents a token, a certificate or
both, as the node's options require. The node limits the number of clients, and the number
of outstanding requests.

A peer's handshake must name this cluster, its consensus engine (Raft or Paxos) and this
node's id. With TLS, the peer's certificate must be signed by the CA for peers.

To send a snapshot, a peer first sends a message that announces the snapshot, and then the
snapshot's file. The message is passed to the engine only when the file is durable, so the
engine never refers to a missing file.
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
from onceflow_consensus.server.administration import AdminRequestHandler
from onceflow_consensus.server.client_connection import ClientConnection
from onceflow_consensus.server.data_directory import (
    PartialStateFile,
    StateFileSizeAndChecksum,
    decode_state_reference,
)
from onceflow_consensus.server.main_loop import NodeDriver
from onceflow_consensus.server.shared_state import SharedNodeState
from onceflow_consensus.transport.addresses import Address, TlsFiles, create_server_tls_context
from onceflow_consensus.transport.codec import (
    PROTOCOL_VERSION,
    AdminResponse,
    ConnectionPurpose,
    HandshakeAccepted,
    HandshakeRequest,
    ReadRequest,
    RefusalReason,
    RefusalResponse,
    Request,
    SessionRequest,
    SubmitRequest,
    decode_hello,
    decode_request,
    encode_message,
)
from onceflow_consensus.transport.connection import FramedConnection, FrameReader

HandshakeVerdict = tuple[RefusalReason | None, str]
FrameHandler = Callable[[FramedConnection, list[bytes]], None]

_HANDSHAKE_TIMEOUT_S = 5.0
"""A connection that has not completed its handshake within this time is closed."""

_ACCEPT_PASSES = 3
"""How many event loop iterations a listener waits at shutdown before it closes its socket.

CPython 3.11 leaks a just-accepted connection if the socket is closed sooner.
"""


class ConnectionListener(ABC):
    """Listens on one address and performs the handshake of incoming connections.

    Attributes:
        links: all open connections, including those that have not completed the handshake.
    """

    def __init__(
        self, member: SharedNodeState, address: Address, tls: TlsFiles | None, max_frame_bytes: int
    ) -> None:
        """Create a listener for ``address``.

        A connection is closed if it sends a frame that is larger than ``max_frame_bytes``.
        """
        self._member = member
        self._address = address
        self._tls = tls
        self._max_frame_bytes = max_frame_bytes
        self._server: asyncio.Server | None = None
        self.links: set[FramedConnection] = set()
        self._awaiting_handshake: dict[FramedConnection, None] = {}

    @abstractmethod
    def _authorize_connection(self, hello: HandshakeRequest) -> HandshakeVerdict:
        """Decide from a caller's handshake whether to accept the connection.

        Return ``(None, "")`` to accept it. To reject it, return the reason and a detail message.
        """

    @abstractmethod
    def _accept_connection(self, link: FramedConnection, hello: HandshakeRequest) -> FrameHandler:
        """Register an accepted connection, and return the handler for its further frames."""

    @abstractmethod
    def _forget_connection(self, link: FramedConnection) -> None:
        """Clean up after a closed connection, even if it never completed the handshake."""

    async def listen(self) -> None:
        context = None if self._tls is None else create_server_tls_context(self._tls)
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            self._create_framed_connection,
            self._address.host,
            self._address.port,
            ssl=context,
            ssl_handshake_timeout=None if context is None else _HANDSHAKE_TIMEOUT_S,
        )

    @property
    def port(self) -> int:
        """The port that the listener is bound to, or 0 before ``listen``."""
        return 0 if self._server is None else int(self._server.sockets[0].getsockname()[1])

    async def stop_listening(self) -> None:
        """Stop accepting connections. Existing connections stay open."""
        if self._server is None:
            return
        loop = asyncio.get_running_loop()
        for listening in self._server.sockets:
            loop.remove_reader(listening.fileno())
        for _ in range(_ACCEPT_PASSES):
            await asyncio.sleep(0)
        self._server.close()

    def _create_framed_connection(self) -> FramedConnection:
        frames = FrameReader(self._max_frame_bytes, limits.MAX_GREETING_BYTES)
        return FramedConnection(frames, self._handle_handshake, self._on_closed, self._on_opened)

    def _on_opened(self, link: FramedConnection) -> None:
        # A connection that fails the TLS handshake reaches neither this nor _on_closed.
        if len(self.links) >= limits.MAX_CONNECTIONS:
            # Otherwise idle unauthenticated connections could lock out peers and clients.
            self._member.counters.connections_refused_total += 1
            refused = next(iter(self._awaiting_handshake), link)
            self._awaiting_handshake.pop(refused, None)
            refused.abort()
            if refused is link:
                return
        self.links.add(link)
        self._awaiting_handshake[link] = None

        def on_handshake_timeout() -> None:
            if link in self._awaiting_handshake:
                link.abort()

        asyncio.get_running_loop().call_later(_HANDSHAKE_TIMEOUT_S, on_handshake_timeout)

    def _on_closed(self, link: FramedConnection, _error: Exception | None) -> None:
        self.links.discard(link)
        self._awaiting_handshake.pop(link, None)
        self._forget_connection(link)

    def _handle_handshake(self, link: FramedConnection, bodies: list[bytes]) -> None:
        hello = decode_hello(bodies[0])
        refusal, detail = self._validate_handshake(hello)
        if refusal is not None:
            self._member.counters.connections_refused_total += 1
            link.send(encode_message(RefusalResponse(0, refusal, "", detail)))
            link.close()
            return
        self._awaiting_handshake.pop(link, None)
        link.on_bodies = self._accept_connection(link, hello)
        link.send(
            encode_message(HandshakeAccepted(self._member.options.peer_id, self._max_frame_bytes))
        )
        link.flush()
        if len(bodies) > 1:
            link.on_bodies(link, bodies[1:])

    def _validate_handshake(self, hello: HandshakeRequest) -> HandshakeVerdict:
        if hello.version != PROTOCOL_VERSION:
            return (
                RefusalReason.WRONG_VERSION,
                f"this node uses protocol version {PROTOCOL_VERSION}",
            )
        if hello.cluster_id != self._member.options.cluster_id:
            return RefusalReason.WRONG_CLUSTER, "this node belongs to another cluster"
        return self._authorize_connection(hello)


class ClientListener(ConnectionListener):
    """Listens for clients."""

    def __init__(
        self, member: SharedNodeState, driver: NodeDriver, administration: AdminRequestHandler
    ) -> None:
        listen, tls = member.options.listen, member.options.client_tls
        super().__init__(member, listen.client, tls, limits.MAX_CLIENT_FRAME_BYTES)
        self._driver = driver
        self._administration = administration
        self._connections: dict[FramedConnection, ClientConnection] = {}
        self._is_closing = False

    @property
    def client_count(self) -> int:
        """The number of connected clients that have completed the handshake."""
        return len(self._connections)

    def _authorize_connection(self, hello: HandshakeRequest) -> HandshakeVerdict:
        presented, expected = hello.token.encode(), self._member.options.client_token.encode()
        rules = (
            (
                hello.purpose is not ConnectionPurpose.CLIENT,
                RefusalReason.BAD_REQUEST,
                "this is the client address; peers must use the peer address",
            ),
            (
                not hmac.compare_digest(presented, expected),
                RefusalReason.NOT_AUTHENTICATED,
                "the token is missing or wrong",
            ),
            (self._is_closing, RefusalReason.SHUTTING_DOWN, ""),
            (
                self.client_count >= limits.MAX_CLIENTS,
                RefusalReason.OVERLOADED,
                f"the limit of {limits.MAX_CLIENTS} client connections is reached",
            ),
        )
        return next(((why, detail) for is_met, why, detail in rules if is_met), (None, ""))

    def _accept_connection(self, link: FramedConnection, hello: HandshakeRequest) -> FrameHandler:
        del hello
        self._connections[link] = ClientConnection(link, self._member.outbox)
        return self._on_request_frames

    def _forget_connection(self, link: FramedConnection) -> None:
        self._connections.pop(link, None)

    def _on_request_frames(self, link: FramedConnection, bodies: list[bytes]) -> None:
        connection = self._connections[link]
        for body in bodies:
            self._dispatch_request(connection, decode_request(body))
        if len(self._connections) == 1:
            self._driver.process_requests_now()
        else:
            self._member.wake()

    def _dispatch_request(self, connection: ClientConnection, request: Request) -> None:
        member = self._member
        if self._is_closing:
            connection.send_refusal(request.request_id, RefusalReason.SHUTTING_DOWN)
        elif isinstance(request, SubmitRequest | SessionRequest):
            if member.role is not Role.LEADER:
                connection.send_refusal(request.request_id, RefusalReason.NOT_LEADER)
            elif isinstance(request, SubmitRequest):
                member.proposals.enqueue_commands(connection, request)
            else:
                member.proposals.enqueue_session_request(connection, request)
        elif isinstance(request, ReadRequest):
            member.reads.handle_read(connection, request)
        else:
            self._administration.handle_request(connection, request)

    async def close(self) -> None:
        """Reject all pending requests and close all connections."""
        self._is_closing = True
        await self.stop_listening()
        self._member.proposals.reject_pending_commands(RefusalReason.SHUTTING_DOWN)
        self._member.reads.reject_pending_reads(RefusalReason.SHUTTING_DOWN)
        self._member.outbox.flush()
        for link in [*self.links]:
            link.close()
        await asyncio.sleep(0)


class PeerListener(ConnectionListener):
    """Accepts connections from the other nodes, and receives their messages and snapshots."""

    def __init__(self, member: SharedNodeState, driver: NodeDriver) -> None:
        listen, tls = member.options.listen, member.options.peer_tls
        super().__init__(member, listen.peer, tls, limits.MAX_FRAME_BYTES)
        self._driver = driver
        self._receiving: dict[FramedConnection, _SnapshotReceiver] = {}

    def _authorize_connection(self, hello: HandshakeRequest) -> HandshakeVerdict:
        options = self._member.options
        if hello.purpose is ConnectionPurpose.CLIENT:
            return (
                RefusalReason.BAD_REQUEST,
                "this is the peer address; clients must use the client address",
            )
        if not options.accepts_peers:
            return RefusalReason.WRONG_CLUSTER, "this node accepts no peers"
        if hello.engine != options.engine.value:
            return RefusalReason.WRONG_CLUSTER, f"this cluster's engine is {options.engine.value}"
        if hello.to != options.peer_id:
            return RefusalReason.WRONG_CLUSTER, f"this is node {options.peer_id}, not {hello.to}"
        return None, ""

    def _accept_connection(self, link: FramedConnection, hello: HandshakeRequest) -> FrameHandler:
        del link
        is_stream = hello.purpose is not ConnectionPurpose.MESSAGES
        return self._begin_receiving_snapshot if is_stream else self._on_message_frames

    def _forget_connection(self, link: FramedConnection) -> None:
        receiving = self._receiving.pop(link, None)
        if receiving is not None:
            receiving.abandon()

    def _on_message_frames(self, _link: FramedConnection, bodies: list[bytes]) -> None:
        decode = self._member.codec.decode
        for body in bodies:
            messages = decode(body)
            if any(message.raft_snapshot is not None for message in messages):
                raise FrameRefused("a snapshot must be streamed over a connection of its own")
            self._driver.handle_peer_messages(messages)

    def _begin_receiving_snapshot(self, link: FramedConnection, bodies: list[bytes]) -> None:
        messages = self._member.codec.decode(bodies[0])
        if len(messages) != 1 or messages[0].raft_snapshot is None:
            raise FrameRefused("a snapshot stream must begin with the message that announces it")
        expected = decode_state_reference(messages[0].raft_snapshot.data)
        self._abort_earlier_snapshot_transfer(messages[0].sender)
        try:
            partial = self._member.data.files.create_partial_file(f"from-{messages[0].sender}")
        except StorageFailed as failure:
            self._member.fail(failure)
            return
        self._receiving[link] = _SnapshotReceiver(
            self._member, self._driver, link, messages[0], expected, partial
        )
        link.on_bodies = self._on_snapshot_chunks
        if len(bodies) > 1:
            self._on_snapshot_chunks(link, bodies[1:])

    def _abort_earlier_snapshot_transfer(self, sender: PeerId) -> None:
        """Abort a peer's unfinished snapshot transfer, because that peer is sending a new one.

        If the earlier snapshot has fully arrived and is being installed, raise ``FrameRefused`` to
        reject the new one.
        """
        for link, receiving in [*self._receiving.items()]:
            if receiving.sender == sender:
                if receiving.is_complete:
                    raise FrameRefused(
                        "a complete snapshot from this peer is already being installed"
                    )
                del self._receiving[link]
                receiving.abandon()
                link.abort()

    def _on_snapshot_chunks(self, link: FramedConnection, bodies: list[bytes]) -> None:
        for body in bodies:
            receiving = self._receiving.get(link)
            if receiving is not None:
                receiving.write_chunk(body)

    async def close(self) -> None:
        """Stop listening and close all connections."""
        await self.stop_listening()
        for link in [*self.links]:
            link.abort()
        await asyncio.sleep(0)


class _SnapshotReceiver:
    """Receives a snapshot's state file from a peer, and passes the snapshot to the engine."""

    def __init__(
        self,
        member: SharedNodeState,
        driver: NodeDriver,
        link: FramedConnection,
        message: PeerMessage,
        expected: StateFileSizeAndChecksum,
        partial: PartialStateFile,
    ) -> None:
        self._member = member
        self._driver = driver
        self._link = link
        self._message = message
        self._expected = expected
        self._partial = partial
        self._finishing: asyncio.Task[None] | None = None
        self.sender = message.sender

    def write_chunk(self, chunk: bytes) -> None:
        """Write one chunk of the snapshot file. After the last chunk, finalize the file."""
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
        self._driver.handle_peer_messages([self._message])
        self._link.send(encode_message(AdminResponse(0)))
        self._link.flush()

    @property
    def is_complete(self) -> bool:
        return self._finishing is not None

    def abandon(self) -> None:
        """Delete the received data unless the file is complete."""
        if not self.is_complete:
            self._partial.abandon()
