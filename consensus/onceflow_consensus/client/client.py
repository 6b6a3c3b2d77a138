"""``GroupClient`` submits commands and queries to a cluster.

The client connects to one node at a time, and prefers the leader. Requests from one iteration
of the event loop are sent together.

A background task maintains the connection. If a node names another node as the leader, the
task connects to that leader. If a node is down, rejects a request or does not respond, the
task tries the next address.

After each reconnect, the client resends all pending requests. A command takes effect once,
however often it is sent (see ``pending_commands``).
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Self

from onceflow_consensus.client.pending_commands import PendingCommands, WaitingCommand
from onceflow_consensus.errors import (
    ConsensusError,
    FrameRefused,
    GroupUnreachable,
    InvalidOptions,
    RequestRefused,
    SessionLost,
)
from onceflow_consensus.limits import MAX_COMMAND_BYTES
from onceflow_consensus.sessions import (
    CommandStatus,
    decode_session_id,
    encode_registration,
    split_status_and_response,
)
from onceflow_consensus.state_machine import CommandKind
from onceflow_consensus.transport.addresses import (
    Address,
    TlsFiles,
    create_client_tls_context,
    parse_address,
)
from onceflow_consensus.transport.codec import (
    PROTOCOL_VERSION,
    AdminResponse,
    ConnectionPurpose,
    HandshakeAccepted,
    HandshakeRequest,
    NodeResponse,
    QueryConsistencyLevel,
    ReadRequest,
    ReadResponse,
    RefusalReason,
    RefusalResponse,
    Request,
    SessionRequest,
    SubmitResponse,
    decode_node_response,
    encode_message,
)
from onceflow_consensus.transport.connection import FramedConnection
from onceflow_consensus.transport.peer_connections import open_framed_connection

_TIMEOUT_CHECK_S = 0.05
"""How often timeouts are checked."""

_PAUSE_MIN_S, _PAUSE_MAX_S = 0.005, 0.1
"""The shortest (``_PAUSE_MIN_S``) and longest (``_PAUSE_MAX_S``) delay before a reconnect.

Both delays are short, so that the client quickly finds a newly elected leader.
"""

_NODE_TIMEOUT_FACTOR_MAX = 8
"""The cap on the response timeout, as a multiple of ``ClientOptions.silence_s``.

The client doubles the timeout each time a node fails to respond, up to this cap.
"""

_PERMANENT_REFUSALS = frozenset(
    {
        RefusalReason.BAD_REQUEST,
        RefusalReason.NOT_AUTHENTICATED,
        RefusalReason.WRONG_CLUSTER,
        RefusalReason.WRONG_VERSION,
        RefusalReason.NOT_TAKEN_OVER,
    }
)
"""The rejection reasons for which a retry cannot help, even on another node."""

_PERMANENT_REFUSAL_NAMES = frozenset(refusal.name for refusal in _PERMANENT_REFUSALS)


@dataclass(frozen=True, slots=True)
class ClientOptions:
    """Options of a `GroupClient`.

    Fields:
        cluster_id: the name of the cluster.
        addresses: the client addresses of some or all nodes.
        token, tls: the client's credentials.
        timeout_s: how long a call waits before it raises ``GroupUnreachable``.
        silence_s: how long to wait for a node's response before trying another node. It grows up to
            eightfold while no node responds.
        session_timeout_s: how long the cluster keeps the session of an inactive client.
    """

    cluster_id: str
    addresses: Sequence[Address]
    token: str = field(default="", repr=False)
    tls: TlsFiles | None = None
    timeout_s: float = 10.0
    silence_s: float = 1.0
    session_timeout_s: float = 600.0

    def __post_init__(self) -> None:
        """Validate the options."""
        if not self.addresses:
            raise InvalidOptions("a client needs the address of at least one node")


@dataclass(slots=True)
class _PendingRequest:
    """A request that the client has made and that has no response yet.

    It is a query, a session registration or an administrative request. State machine commands are
    tracked separately, in ``PendingCommands``.
    """

    make: Callable[[int], Request]
    future: asyncio.Future[NodeResponse]
    deadline_s: float


class GroupClient:
    """A client that sends commands and queries to a consensus cluster.

    Use it as an async context manager, or call `open` and `close`.

    Attributes:
        seen_index: the highest log index that any response has reported. A ``SESSION`` read never
            returns state from before this index.
        reasons: maps each address to the reason why the last connection to it ended or failed.
    """

    def __init__(self, options: ClientOptions) -> None:
        self._options = options
        self._tls = None if options.tls is None else create_client_tls_context(options.tls)
        self._loop = asyncio.get_running_loop()
        self._commands = PendingCommands()
        self._pending_requests: dict[int, _PendingRequest] = {}
        self._unsent: list[int] = []
        self._queries: dict[
            tuple[QueryConsistencyLevel, int], list[tuple[bytes, asyncio.Future[bytes]]]
        ] = {}
        self._submits: dict[int, int] = {}
        self._request_ids = itertools.count(1)
        self._link: FramedConnection | None = None
        self._is_flush_due = False
        self._is_backing_off = False
        self._is_registering = False
        self._last_response_s = 0.0
        self._node_timeout_s = options.silence_s
        self.seen_index = 0
        self.reasons: dict[str, str] = {}
        self._disconnect_reason = ""
        self._next_address: Address | None = None
        self._rotation = itertools.cycle(options.addresses)
        self._disconnected = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def open(self) -> None:
        """Start connecting. Requests can be made immediately; they wait for the connection."""
        self._tasks = [
            asyncio.create_task(self._keep_connected(), name="group-client"),
            asyncio.create_task(self._enforce_timeouts(), name="group-client-watch"),
        ]

    async def close(self) -> None:
        """Close the connection. Pending requests fail with ``GroupUnreachable``."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._link is not None:
            self._link.abort()
            self._link = None
        self._fail_all_requests(GroupUnreachable("the client was closed before a response arrived"))

    async def submit(self, command: bytes) -> bytes:
        """Apply a command exactly once and return the state machine's response.

        Raises:
            GroupUnreachable: no response in time. The command may still take effect, at most once.
            SessionLost: the session expired, so the outcome is unknown.
            RequestRefused: the command was rejected.
        """
        if len(command) > MAX_COMMAND_BYTES:
            raise RequestRefused(f"a command must have at most {MAX_COMMAND_BYTES} bytes")
        future: asyncio.Future[bytes] = self._loop.create_future()
        deadline_s = self._loop.time() + self._options.timeout_s
        self._commands.add(WaitingCommand(command, future, deadline_s))
        self._schedule_flush()
        return await future

    async def query(
        self,
        question: bytes,
        consistency: QueryConsistencyLevel = QueryConsistencyLevel.LINEARIZABLE,
        max_age_ms: int = 0,
    ) -> bytes:
        """Query the state machine and return its response.

        Args:
            question: the encoded query.
            consistency: how current the response must be; see ``QueryConsistencyLevel``. SESSION
                reflects everything that this client has submitted and read.
            max_age_ms: with STALE, the maximum age of the state; 0 means no limit.

        Raises:
            GroupUnreachable: no response in time.
            RequestRefused: the query was rejected.
        """
        future: asyncio.Future[bytes] = self._loop.create_future()
        self._queries.setdefault((consistency, max_age_ms), []).append((question, future))
        self._schedule_flush()
        return await future

    async def ask(self, make: Callable[[int], Request]) -> AdminResponse:
        """Send an administrative request, and retry it until a node has executed it.

        ``make`` builds the request from its request id.

        Raises:
            GroupUnreachable: no response in time.
            RequestRefused: the request was rejected.
        """
        answer = await self._enqueue_request(make)
        if not isinstance(answer, AdminResponse):
            raise RequestRefused(f"unexpected response from a node: {answer}")
        return answer

    def _enqueue_request(self, make: Callable[[int], Request]) -> asyncio.Future[NodeResponse]:
        request_id = next(self._request_ids)
        future: asyncio.Future[NodeResponse] = self._loop.create_future()
        deadline_s = self._loop.time() + self._options.timeout_s
        self._pending_requests[request_id] = _PendingRequest(make, future, deadline_s)
        self._unsent.append(request_id)
        self._schedule_flush()
        return future

    def _schedule_flush(self) -> None:
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send the queued requests and commands, if there is a connection."""
        self._is_flush_due = False
        if self._queries:
            self._batch_queries_into_requests()
        if self._commands.has_unsent and not self._commands.session:
            self._register_session()
        link = self._link
        if link is None:
            return
        if self._has_no_request_in_flight:
            self._last_response_s = self._loop.time()
        for request_id in self._unsent:
            pending = self._pending_requests.get(request_id)
            if pending is not None:
                link.send(encode_message(pending.make(request_id)))
        self._unsent = []
        commands = self._commands
        while commands.session and not self._is_backing_off:
            submit = commands.take_next_request(next(self._request_ids))
            if submit is None:
                break
            self._submits[submit.request_id] = submit.first_sequence
            link.send(encode_message(submit))
        link.flush()

    @property
    def _has_no_request_in_flight(self) -> bool:
        return not self._submits and len(self._pending_requests) <= len(self._unsent)

    def _batch_queries_into_requests(self) -> None:
        gathered, self._queries = self._queries, {}
        for (consistency, max_age_ms), pairs in gathered.items():
            queries = [query for query, _ in pairs]
            futures = [future for _, future in pairs]

            def build_request(
                request_id: int,
                consistency: QueryConsistencyLevel = consistency,
                queries: list[bytes] = queries,
                max_age_ms: int = max_age_ms,
            ) -> ReadRequest:
                seen = self.seen_index if consistency is QueryConsistencyLevel.SESSION else 0
                return ReadRequest(request_id, consistency, queries, seen, max_age_ms)

            def on_response(
                response: asyncio.Future[NodeResponse],
                futures: list[asyncio.Future[bytes]] = futures,
            ) -> None:
                self._resolve_query_futures(response, futures)

            self._enqueue_request(build_request).add_done_callback(on_response)

    def _resolve_query_futures(
        self, response: asyncio.Future[NodeResponse], futures: list[asyncio.Future[bytes]]
    ) -> None:
        error = response.exception()
        reply = None if error is not None else response.result()
        if isinstance(reply, ReadResponse):
            self.seen_index = max(self.seen_index, reply.index)
            for future, result in zip(futures, reply.results, strict=True):
                if not future.done():
                    future.set_result(result)
            return
        failure = error or RequestRefused(f"unexpected response from a node: {reply}")
        for future in futures:
            if not future.done():
                future.set_exception(failure)

    async def _keep_connected(self) -> None:
        pause_s = _PAUSE_MIN_S
        while True:
            address = self._next_address or next(self._rotation)
            self._next_address = None
            self._disconnect_reason = "no response"
            try:
                await self._run_connection(address)
                pause_s = _PAUSE_MIN_S
            except (OSError, FrameRefused) as error:
                self._disconnect_reason = str(error) or self._disconnect_reason
                pause_s = min(2 * pause_s, _PAUSE_MAX_S)
            except RequestRefused as refused:
                pause_s = _PAUSE_MAX_S
                if refused.reason in _PERMANENT_REFUSAL_NAMES:
                    self._fail_all_requests(refused)
            self._link = None
            self.reasons[str(address)] = self._disconnect_reason
            if self._next_address is None:
                await asyncio.sleep(pause_s)

    async def _run_connection(self, address: Address) -> None:
        """Connect to a node, resend all pending requests, and wait until the connection is dropped.

        Raises:
            OSError, FrameRefused: the node cannot be reached.
            RequestRefused: the node rejected the connection.
        """
        options = self._options
        self._disconnected = asyncio.Event()
        disconnected = self._disconnected

        def on_closed(_link: FramedConnection, _error: Exception | None) -> None:
            disconnected.set()

        hello = HandshakeRequest(
            PROTOCOL_VERSION, ConnectionPurpose.CLIENT, options.cluster_id, token=options.token
        )
        link = await open_framed_connection(address, encode_message(hello), self._tls, on_closed)
        link.on_bodies = self._on_frames
        self._link = link
        self._last_response_s = self._loop.time()
        self._is_backing_off = False
        self._submits = {}
        self._unsent = [*self._pending_requests]
        self._commands.mark_all_unsent()
        try:
            self._schedule_flush()
            await disconnected.wait()
        finally:
            link.abort()

    def _register_session(self) -> None:
        """Ask the cluster for a client session, unless such a request is already pending.

        Commands need a session so that retries can be deduplicated. Queries need no session.
        """
        timeout_ms = int(self._options.session_timeout_s * 1000)
        payload = encode_registration(timeout_ms)

        def build_request(request_id: int) -> SessionRequest:
            return SessionRequest(request_id, CommandKind.REGISTER, payload=payload)

        def on_registered(reply: asyncio.Future[NodeResponse]) -> None:
            self._is_registering = False
            answer = None if reply.exception() is not None else reply.result()
            if isinstance(answer, SubmitResponse):
                status, response = split_status_and_response(answer.outcomes[0])
                if status is CommandStatus.OK:
                    self._commands.session = decode_session_id(response)
                    self._schedule_flush()
                    return
            # The next flush retries the registration if commands are still waiting.
            self._loop.call_later(_PAUSE_MAX_S, self._schedule_flush)

        if not self._is_registering:
            self._is_registering = True
            self._enqueue_request(build_request).add_done_callback(on_registered)

    def _on_frames(self, _link: FramedConnection, bodies: list[bytes]) -> None:
        self._last_response_s = self._loop.time()
        for body in bodies:
            self._handle_response(decode_node_response(body))

    def _handle_response(self, response: NodeResponse) -> None:
        if isinstance(response, HandshakeAccepted):
            return
        if isinstance(response, RefusalResponse):
            self._handle_refusal(response)
            return
        self._node_timeout_s = self._options.silence_s
        first_sequence = self._submits.pop(response.request_id, None)
        if isinstance(response, SubmitResponse):
            self.seen_index = max(self.seen_index, response.index)
            if first_sequence is not None:
                self._handle_command_outcomes(first_sequence, response.outcomes)
                return
        pending = self._pending_requests.pop(response.request_id, None)
        if pending is not None and not pending.future.done():
            pending.future.set_result(response)

    def _handle_command_outcomes(self, first_sequence: int, outcomes: list[bytes]) -> None:
        try:
            is_complete = self._commands.resolve_outcomes(first_sequence, outcomes)
        except SessionLost:
            self._submits = {}
            return
        if not is_complete:
            self._resend_after_backoff()
        if self._commands.has_unsent:
            self._schedule_flush()

    def _handle_refusal(self, refused: RefusalResponse) -> None:
        if refused.refusal in _PERMANENT_REFUSALS:
            self._fail_request(refused)
            return
        self._submits.pop(refused.request_id, None)
        if refused.request_id in self._pending_requests:
            self._unsent.append(refused.request_id)
        if refused.refusal is RefusalReason.OVERLOADED:
            self._resend_after_backoff()
            return
        self._disconnect_reason = f"{refused.refusal.name.lower()} {refused.detail}".strip()
        if refused.leader_address:
            self._next_address = parse_address(refused.leader_address)
        self._disconnected.set()

    def _fail_request(self, refused: RefusalResponse) -> None:
        error = RequestRefused(refused.detail, refused.refusal.name)
        pending = self._pending_requests.pop(refused.request_id, None)
        if pending is not None and not pending.future.done():
            pending.future.set_exception(error)
        elif refused.request_id in self._submits:
            # Their sequence numbers were not consumed, so later commands would fail too.
            self._commands.fail_all(error)
            self._submits = {}

    def _resend_after_backoff(self) -> None:
        """Pause briefly, then resend all pending commands in order."""
        if self._is_backing_off:
            return
        self._is_backing_off = True

        def end_backoff_and_resend() -> None:
            self._is_backing_off = False
            self._commands.mark_all_unsent()
            self._schedule_flush()

        self._loop.call_later(_PAUSE_MIN_S, end_backoff_and_resend)

    async def _enforce_timeouts(self) -> None:
        """Fail requests that have timed out, and disconnect from unresponsive nodes."""
        while True:
            await asyncio.sleep(_TIMEOUT_CHECK_S)
            now_s = self._loop.time()
            self._commands.fail_timed_out_commands(now_s)
            for request_id, pending in [*self._pending_requests.items()]:
                if pending.deadline_s <= now_s and not pending.future.done():
                    del self._pending_requests[request_id]
                    pending.future.set_exception(GroupUnreachable("no node responded in time"))
            is_connected = self._link is not None and not self._disconnected.is_set()
            waits = is_connected and bool(self._submits or self._pending_requests)
            if waits and now_s - self._last_response_s > self._node_timeout_s:
                # All nodes may be slow. With a fixed timeout, none would ever get to respond.
                self._node_timeout_s = min(
                    2 * self._node_timeout_s, _NODE_TIMEOUT_FACTOR_MAX * self._options.silence_s
                )
                self._disconnected.set()

    def _fail_all_requests(self, error: ConsensusError) -> None:
        self._commands.fail_all(error)
        for pending in self._pending_requests.values():
            if not pending.future.done():
                pending.future.set_exception(error)
        self._pending_requests.clear()
        for pairs in self._queries.values():
            for _, future in pairs:
                if not future.done():
                    future.set_exception(error)
        self._queries.clear()
