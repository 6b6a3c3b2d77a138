"""A fast path for HTTP lookups of a single table key, which avoids the cost of aiohttp.

Every connection starts on the web server's thread. While the worker is busy, that thread
waits milliseconds for the GIL at every socket read. So at its first single-key lookup, a
connection moves to the worker's event loop. TLS connections cannot move.

The fast path handles only lookups. If a request has another URL path, a body or a wrong
token, the aiohttp web server takes over the connection permanently.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from asyncio import Protocol as StreamCallbacks
from collections.abc import Callable
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any, cast
from urllib.parse import parse_qsl, unquote

from onceflow.errors import Unanswered
from onceflow.gil_switch_interval import short_switch_interval
from onceflow.http.query_api import StateQuery
from onceflow.http.query_thread_bridge import PendingQuery, QueryOutcome
from onceflow.limits import (
    HTTP_LINE_BYTES_MAX,
    HTTP_REQUEST_S_MAX,
    HTTP_STATE_CONNECTIONS_MAX,
    STATE_RESPONSE_MARGIN_S,
)
from onceflow.text_sanitizing import format_json

STATE_BATCH_LINGER_S = 0.005
"""How long a worker collects interactive queries before it serves them as one batch."""


SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""The headers of every response; they disable caching and content type sniffing."""

LOOP_BUSY_ERROR = Unanswered(
    HTTPStatus.SERVICE_UNAVAILABLE, "The worker is not responding: its event loop is busy."
)
"""The error response for a query that the worker's event loop did not handle in time."""

_LINE = re.compile(
    r"GET /state/(\w[\w.-]*)/([\w%][\w%.:@-]*)(?:\?([\w%.:,=&+-]*))? HTTP/1\.1", re.ASCII
)
_HEADER = re.compile(rb"([\w-]+): ?([\x20-\x7e]*)")

_FOUND, _ABSENT = int(HTTPStatus.OK), int(HTTPStatus.NOT_FOUND)

_NOT_PLAIN = {b"content-length", b"expect", b"transfer-encoding", b"upgrade"}
"""The headers that indicate a body or a protocol upgrade, and rule out the fast path."""


def encode_http_reply(outcome: QueryOutcome) -> tuple[int, bytes]:
    """Return the HTTP status code and JSON body for a query's result or error.

    Error bodies never contain the queried key.
    """
    if isinstance(outcome, Unanswered):
        status, document = outcome.status, {"error": str(outcome)}
    else:
        is_absent = outcome.get("partition", ...) is None
        status, document = _ABSENT if is_absent else _FOUND, outcome
    return status, f"{format_json(document)}\n".encode()


def build_json_response_headers(status: int) -> dict[str, str]:
    headers = {"Content-Type": "application/json; charset=utf-8", **SECURITY_HEADERS}
    return headers | ({"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else {})


@lru_cache(maxsize=64)
def _parse_shared_params(table: str, query: str) -> tuple[Any, ...]:
    """Parse a URL query string into the `StateQuery` fields other than table and key.

    The result is cached, because many lookups differ only in their key.
    """
    pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    return StateQuery.parse(table, None, dict(pairs))[2:]


@lru_cache(maxsize=8)
def _build_response_head(status: int, now_s: int) -> str:
    """Return the HTTP status line and the headers that all responses share."""
    # `now_s` is only a cache key, which renews the Date header every second.
    del now_s
    headers = build_json_response_headers(status) | {"Date": formatdate(usegmt=True)}
    lines = (f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}\r\n{''.join(lines)}"


@dataclass(slots=True, eq=False)
class FastLookupConnectionManager:
    """Serves single-key table lookups over HTTP, on one event loop.

    The web server and the worker run on separate event loops, and each loop has its own
    manager. A manager handles the requests of its connections in batches.

    Attributes:
        loop: The event loop that serves the connections.
        submit: Passes a query to the worker for execution.
        send_back: Passes an answered query back to this event loop.
        is_authorized: Checks the value of an ``Authorization`` header.
        web_server: Creates the aiohttp protocol object that serves requests other than
            single-key lookups. It is None on the worker's loop.
        other: The manager on the other event loop. A connection moves to the worker's loop
            for lookups, and to the web server's loop for any other request.
        open: The connections that this manager serves, oldest first.
        _waiting: The connections with unprocessed data.
        _served: The connections that were served in the last batch.
        _is_gathering: Whether requests are being collected for the next batch.
        _responses: The responses that are not sent yet.
    """

    loop: asyncio.AbstractEventLoop
    submit: Callable[[PendingQuery], None]
    send_back: Callable[[PendingQuery], None]
    is_authorized: Callable[[str], bool]
    web_server: Callable[[], StreamCallbacks] | None = None
    other: FastLookupConnectionManager | None = None
    open: dict[asyncio.Transport, None] = field(default_factory=dict)
    _arriving: set[asyncio.Task[Any]] = field(default_factory=set)
    _waiting: list[LookupConnection] = field(default_factory=list)
    _served: list[LookupConnection] = field(default_factory=list)
    _is_gathering: bool = False
    _responses: list[tuple[asyncio.Transport, bytes]] = field(default_factory=list)

    def schedule_connection(self, connection: LookupConnection) -> None:
        """Serve a connection that has received new data, either now or with the next batch.

        If the manager is collecting requests for a batch, the connection waits for that batch.
        Otherwise it is served immediately.
        """
        # Batching keeps the CPU caches warm: a query takes a third of the CPU time that it would
        # take between two input records.
        self._waiting.append(connection)
        if not self._is_gathering:
            self._serve_waiting_connections()

    def _serve_waiting_connections(self) -> None:
        served, self._served, self._waiting = self._served, self._waiting, []
        self._is_gathering = bool(self._served) and self._served != served
        if self._is_gathering:
            self.loop.call_later(STATE_BATCH_LINGER_S, self._serve_waiting_connections)
        left = iter(self._served)
        try:
            for connection in left:
                connection.process_buffer()
        finally:  # A failing connection must not block the others.
            for connection in left:
                self.loop.call_soon(connection.process_buffer)
            self.flush()

    def queue_response(self, transport: asyncio.Transport, response: bytes) -> None:
        """Queue an HTTP response. All responses of one event loop iteration are sent together."""
        if not self._responses:
            self.loop.call_soon(self.flush)
        self._responses.append((transport, response))

    def flush(self) -> None:
        """Send the queued responses."""
        responses, self._responses = self._responses, []
        with short_switch_interval:
            for transport, response in responses:
                transport.write(response)

    def adopt_connection(self, connected: socket.socket, data: bytes) -> None:
        """Start serving a socket that another event loop has handed over.

        ``data`` holds the bytes that were already read from the socket. If too many connections are
        open, the oldest is closed. Call this method on this manager's event loop.
        """
        if len(self.open) >= HTTP_STATE_CONNECTIONS_MAX:
            next(iter(self.open)).close()
        made = self.loop.connect_accepted_socket(lambda: LookupConnection(self, data), connected)
        task = self.loop.create_task(made)
        self._arriving.add(task)
        task.add_done_callback(self._arriving.discard)


class LookupConnection(StreamCallbacks):
    """An HTTP connection that serves single-key table lookups without aiohttp.

    At the first request of any other kind, the aiohttp server takes over the connection.
    """

    def __init__(self, service: FastLookupConnectionManager, data: bytes = b"") -> None:
        """Set up a connection. ``data`` holds any bytes already read from its socket."""
        self._service = service
        self._transport: asyncio.Transport
        self._loop = asyncio.get_running_loop()
        self._timeout_timer = self._loop.call_later(STATE_RESPONSE_MARGIN_S, self._check_timeouts)
        self._due_s = self._loop.time() + HTTP_REQUEST_S_MAX
        """The connection's current deadline, in event loop time.

        It is the deadline either for the client's next query, or for the worker's response.
        """
        self._pending: PendingQuery | None = None
        self._buffer = data
        """Data that was received but not processed yet."""
        self._headers: bytes | None = None
        """The headers of the last request. Identical headers are not validated again."""
        self._is_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection, and process the bytes that were already read from its socket."""
        self._transport = cast("asyncio.Transport", transport)
        self._service.open[self._transport] = None
        self.process_buffer()

    def connection_lost(self, exc: Exception | None) -> None:
        """Unregister the connection and discard any pending response."""
        del exc
        self._service.open.pop(self._transport, None)
        self._timeout_timer.cancel()
        self._pending, self._buffer = None, b""

    def pause_writing(self) -> None:
        """Stop reading queries until the client has read the responses."""
        self._is_full = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_full = False
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Buffer the received bytes, to be processed in an upcoming batch of requests."""
        is_first = self._pending is None and not self._buffer
        self._buffer += data
        if is_first:
            self._service.schedule_connection(self)
        else:
            self._transport.pause_reading()

    def _handle_request(self, data: bytes) -> None:
        """Execute a single-key lookup, or hand any other request to the aiohttp server.

        A connection starts on the web server's thread. Before its first lookup, the connection
        moves to the worker's event loop if possible, and the lookup runs on that loop.
        """
        query = self._parse_lookup(data)
        if query is None:
            self._hand_to_web_server(data)
            return
        if self._service.web_server is not None and self._service.other is not None:
            self._move_to_loop(self._service.other, data)
            return
        self._pending = pending = PendingQuery(query, self._on_response, self._service.send_back)
        self._due_s = self._loop.time() + query.wait_s + STATE_RESPONSE_MARGIN_S
        self._service.submit(pending)

    def _parse_lookup(self, data: bytes) -> StateQuery | None:
        """Parse a request as a lookup; return None if the web server must handle it."""
        line, _, headers = data.partition(b"\r\n")
        found = _LINE.fullmatch(line.decode("latin-1"))
        if found is None or len(data) > HTTP_LINE_BYTES_MAX:
            return None
        if headers != self._headers:
            if not self._are_headers_valid_for_fast_path(headers):
                return None
            self._headers = headers
        table, key, query = found.groups("")
        try:
            key = unquote(key, errors="strict")
            return (
                None if "/" in key else StateQuery(table, key, *_parse_shared_params(table, query))
            )
        except (Unanswered, UnicodeDecodeError):
            return None

    def _are_headers_valid_for_fast_path(self, headers: bytes) -> bool:
        """Return whether a request with these headers can be served without aiohttp.

        This includes the authorization check. Headers that are incomplete, or that are followed by
        more data, are left to aiohttp.
        """
        block, blank_line, rest = headers.partition(b"\r\n\r\n")
        lines = block.split(b"\r\n")
        found = [_HEADER.fullmatch(line) for line in lines]
        if not blank_line or rest or None in found:
            return False
        values = {each[1].lower(): each[2] for each in found if each is not None}
        return (
            len(values) == len(lines)
            and b"host" in values
            and values.keys().isdisjoint(_NOT_PLAIN)
            and values.get(b"connection", b"keep-alive").lower() == b"keep-alive"
            and self._service.is_authorized(values.get(b"authorization", b"").decode())
        )

    def _hand_to_web_server(self, data: bytes) -> None:
        """Pass the connection to the full web server, for a request that is not served here.

        ``data`` holds the bytes that were received but not handled. The web server reads them
        first.
        """
        self._service.flush()  # Send queued responses first, to keep their order.
        make, other = self._service.web_server, self._service.other
        if make is None:
            if other is not None:
                self._move_to_loop(other, data)
            return
        self._timeout_timer.cancel()
        self._service.open.pop(self._transport, None)
        web_server = make()
        self._transport.set_protocol(web_server)
        web_server.connection_made(self._transport)
        if self._is_full:
            web_server.pause_writing()
        self._transport.resume_reading()
        web_server.data_received(data)

    def _move_to_loop(self, service: FastLookupConnectionManager, data: bytes) -> None:
        """Hand the socket and its unprocessed ``data`` to the event loop of ``service``."""
        if self._transport.get_write_buffer_size():  # The client is not reading; it can reconnect.
            self._transport.close()
            return
        number = os.dup(self._transport.get_extra_info("socket").fileno())
        self._transport.abort()  # This closes the first of the two descriptors only.
        service.loop.call_soon_threadsafe(
            service.adopt_connection, socket.socket(fileno=number), data
        )

    def _on_response(self, pending: PendingQuery) -> None:
        if pending is not self._pending:  # It comes too late.
            return
        self._pending, now_s = None, self._loop.time()
        self._due_s = now_s + HTTP_REQUEST_S_MAX
        status, body = encode_http_reply(pending.outcome)
        head = f"{_build_response_head(status, int(now_s))}Content-Length: {len(body)}\r\n\r\n"
        self._service.queue_response(self._transport, head.encode() + body)
        self.process_buffer()

    def process_buffer(self) -> None:
        """Process the buffered data, if any."""
        early, self._buffer = self._buffer, b""
        if early:
            if not self._is_full:
                self._transport.resume_reading()
            self._handle_request(early)

    def _check_timeouts(self) -> None:
        """Check the connection's deadline, and schedule the next check.

        If the deadline has passed and a query is still waiting for the worker, respond with 503.
        If it has passed and no query is waiting, close the connection.
        """
        self._timeout_timer = self._loop.call_later(STATE_RESPONSE_MARGIN_S, self._check_timeouts)
        if self._loop.time() < self._due_s:
            return
        if self._pending is None:
            self._transport.close()
        else:
            self._pending.outcome = LOOP_BUSY_ERROR
            self._on_response(self._pending)
