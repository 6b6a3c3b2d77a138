"""The HTTP server for a process's status page, metrics and health checks.

The server has its own thread and event loop. It can therefore still respond, and show the fault,
when the main event loop or the Kafka consumer is stuck. It only reads the data that it reports.
This module must not import the engine, and must not block on Kafka or on another thread.

If an explicitly configured address is in use, the process exits with a configuration error. If the
default address is in use, the server chooses the next free port and logs it. Additional
applications in the same process also get the next free port.

The default address is loopback. `access_control` describes the protection that any other address
needs.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from errno import EADDRINUSE
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Protocol, Self, cast

from aiohttp import web

from onceflow import limits
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import (
    AUTH_REQUIRED,
    CHALLENGE,
    MISDIRECTED,
    QUERY_AUTH_REQUIRED,
    QUERY_PATH,
    HttpSecurity,
)
from onceflow.http.error_withholding import withhold_from_document, withhold_from_verdict
from onceflow.http.query_api import StateQuery
from onceflow.http.query_thread_bridge import QueryBridge, QueryOutcome, WorkerQueryReceiver
from onceflow.http.status_page import (
    CONTENT_TYPE,
    build_content_security_policy,
    render_status_page,
)
from onceflow.observe.health import HealthVerdict, WorkerHealth
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metrics import EXPOSITION_CONTENT_TYPE
from onceflow.observe.status_page_data import WorkerStatusDocument
from onceflow.settings import host_port
from onceflow.text_sanitizing import format_json

if TYPE_CHECKING:
    from onceflow.observe.coordinator_monitoring import NodeStatusDocument

log = EventLogger(__name__)

HTTP_START_S_MAX = 10.0
"""Timeout for starting and stopping the status server; both take milliseconds."""


DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 9464
"""The default port of the status server.

Prometheus allocates this port to OpenTelemetry exporters, and few other programs use it.
"""

_PORT_MAX = 65_535

_SECURITY_HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""The headers of every response; they disable caching and content type sniffing."""

_own_ports: set[int] = set()
"""The ports of the status servers in this process. Each application has its own server."""

_ACCEPT_PASSES = 3
"""How many event loop iterations to wait before closing the server.

asyncio needs this many iterations to set up a newly accepted connection. If the server is closed
earlier, the connection's socket stays open (CPython 3.11).
"""


class ListenAddressOrigin(StrEnum):
    """Says whether the HTTP server's address is the default or was set by the user.

    If another process uses the port, only the default address falls back to another port.
    """

    DEFAULT = "default"
    EXPLICIT = "explicit"


@dataclass(frozen=True, slots=True)
class ListenAddress:
    """The address to listen on. Port 0 selects any free port."""

    host: str = DEFAULT_HOST
    port: int = DEFAULT_PORT
    origin: ListenAddressOrigin = ListenAddressOrigin.DEFAULT

    @classmethod
    def parse(cls, text: str, origin: ListenAddressOrigin) -> Self:
        """Read ``host:port``, ``[v6-address]:port``, ``:port`` or ``port``."""
        host, colon, number = text.strip().rpartition(":")
        host = host.removeprefix("[").removesuffix("]")
        if not number.isascii() or not number.isdigit() or int(number) > _PORT_MAX:
            raise ConfigError(
                f"The address of the status server, {text!r}, is not host:port with a port from 0 "
                f"to {_PORT_MAX}. Nothing was started. Use an address such as 127.0.0.1:9464."
            )
        return cls(host if colon and host else DEFAULT_HOST, int(number), origin)


@dataclass(frozen=True, slots=True)
class _RunningServer:
    """The event loop, thread and asyncio server of a running `HttpServer`."""

    loop: asyncio.AbstractEventLoop
    thread: threading.Thread
    server: asyncio.Server


class MetricsSource(Protocol):
    """Provides the metrics of a worker or a coordinator node."""

    def render_prometheus(self) -> bytes:
        """Render the metrics in Prometheus' text format."""
        ...


class HealthSource(Protocol):
    """Provides the liveness and readiness of a worker or a coordinator node."""

    def check_liveness(self) -> HealthVerdict: ...

    def check_readiness(self) -> HealthVerdict: ...


class StatusSource(Protocol):
    """Provides the status document of a worker or a coordinator node."""

    def build_document(self) -> WorkerStatusDocument | NodeStatusDocument: ...


@dataclass(frozen=True, slots=True)
class HttpDataSources:
    """The objects that supply the HTTP server with metrics, health, status and table data."""

    metrics: MetricsSource
    health: HealthSource
    board: StatusSource
    rows: WorkerQueryReceiver | None = None
    """Passes interactive queries to the worker; None if the process does not serve them."""
    measure: Callable[[], Future[None]] | None = None
    """A function that refreshes the metrics and status before a request is answered.

    They are refreshed on demand, because refreshing them continuously would be too expensive.
    """


class HttpServer:
    """Serves a process's metrics, health and status over HTTP.

    Call ``start`` only once. ``stop`` can be called at any time.
    """

    def __init__(
        self,
        address: ListenAddress,
        served: HttpDataSources,
        protection: HttpSecurity | None = None,
    ) -> None:
        """Create the server; it does not listen before ``start``."""
        self._address = address
        self._sources = served
        self._security = HttpSecurity() if protection is None else protection
        self._context: ssl.SSLContext | None = None
        self._runner = self._create_runner()
        self._serving: _RunningServer | None = None
        self._queries: QueryBridge | None = None
        self._port = address.port

    @property
    def port(self) -> int:
        """The port that the server listens on; before ``start``, the configured port."""
        return self._port

    @property
    def url(self) -> str:
        host = self._address.host
        scheme = "http" if self._security.tls_cert is None else "https"
        url_host = f"[{host}]" if ":" in host else host
        return f"{scheme}://{url_host}:{self.port}/"

    @property
    def advertised_url(self) -> str:
        """The base URL that others use to reach this server, without a trailing slash.

        A wildcard address such as ``0.0.0.0`` is replaced by this machine's host name.
        """
        host = self._address.host
        url = self.url.rstrip("/")
        if host not in {"0.0.0.0", "::"}:  # noqa: S104 - compared, not used
            return url
        return url.replace(f"[{host}]" if ":" in host else host, socket.gethostname())

    def start(self) -> None:
        """Start listening, and return once the server is serving requests."""
        self._security.check_listen_address(self._address.host)
        self._context = self._security.context()
        listening = _open_listener(self._address)
        if self._security.rows_token:
            listening.connections_max = limits.HTTP_STATE_CONNECTIONS_MAX
        self._port = int(listening.getsockname()[1])
        _own_ports.add(self._port)
        loop = (
            asyncio.SelectorEventLoop()
        )  # calls the accept() of ``_ConnectionLimitingSocket``; uvloop does not
        thread = threading.Thread(target=loop.run_forever, name="onceflow-http", daemon=True)
        thread.start()
        opening = asyncio.run_coroutine_threadsafe(self._start_serving(listening), loop)
        self._serving = _RunningServer(loop, thread, opening.result(HTTP_START_S_MAX))
        if self._address.port not in (0, self.port):
            log.warning(
                LogEvent.HTTP_PORT_TAKEN,
                taken=self._address.port,
                used=self.port,
                action="set ONCEFLOW_HTTP to choose the port",
            )
        log.info(LogEvent.HTTP_LISTENING, url=self.url)

    def stop(self) -> None:
        """Close all connections and end the thread, with a timeout."""
        serving, self._serving = self._serving, None
        if serving is None:
            return
        _own_ports.discard(self._port)
        loop = serving.loop
        asyncio.run_coroutine_threadsafe(self._stop_serving(serving), loop).result(HTTP_START_S_MAX)
        loop.call_soon_threadsafe(loop.stop)
        serving.thread.join(HTTP_START_S_MAX)
        loop.close()
        log.debug(LogEvent.HTTP_STOPPED, port=self._port)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _create_runner(self) -> web.AppRunner:
        app = web.Application(
            client_max_size=limits.HTTP_BODY_BYTES_MAX, middlewares=[self._authorize_request]
        )
        app.router.add_get("/", self._handle_status_page)
        app.router.add_get("/status.json", self._handle_status_json)
        app.router.add_get("/metrics", self._handle_metrics)
        app.router.add_get("/health/live", self._handle_liveness)
        app.router.add_get("/health/ready", self._handle_readiness)
        if isinstance(self._sources.health, WorkerHealth):
            app.router.add_get("/health/active", self._handle_active_version_probe)
        app.router.add_get(QUERY_PATH + "{table}", self._handle_state_query)
        app.router.add_get(QUERY_PATH + "{table}/{key:(?s:.*)}", self._handle_state_query)
        return web.AppRunner(
            app,
            access_log=None,
            handle_signals=False,
            shutdown_timeout=1.0,
            keepalive_timeout=limits.HTTP_REQUEST_S_MAX,
            max_line_size=limits.HTTP_REQUEST_LINE_BYTES_MAX,
            max_field_size=limits.HTTP_HEADER_BYTES_MAX,
        )

    async def _start_serving(self, listening: socket.socket) -> asyncio.Server:
        await self._runner.setup()
        if self._sources.rows is not None and self._security.rows_token:
            self._queries = QueryBridge(self._sources.rows)
        return await asyncio.get_running_loop().create_server(
            cast("web.Server", self._runner.server),
            sock=listening,
            ssl=self._context,
            ssl_handshake_timeout=None if self._context is None else limits.HTTP_REQUEST_S_MAX,
        )

    async def _stop_serving(self, serving: _RunningServer) -> None:
        for listening in serving.server.sockets:
            serving.loop.remove_reader(listening.fileno())
        for _ in range(_ACCEPT_PASSES):
            await asyncio.sleep(0)
        serving.server.close()
        await self._runner.cleanup()
        await asyncio.sleep(0)

    @web.middleware
    async def _authorize_request(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Serve an authorized request; reject any other with an explanation."""
        host = request.headers.get("Host", "")
        if self._security.is_dns_rebinding_suspected(self._address.host, host, request.path):
            response = web.Response(status=HTTPStatus.MISDIRECTED_REQUEST, text=MISDIRECTED)
        elif self._security.is_authorized(request.path, request.headers.get("Authorization", "")):
            await _discard_body(request)
            response = await handler(request)
        else:
            response = web.Response(
                status=HTTPStatus.UNAUTHORIZED,
                text=QUERY_AUTH_REQUIRED if request.path.startswith(QUERY_PATH) else AUTH_REQUIRED,
                headers={"WWW-Authenticate": CHALLENGE},
            )
        response.headers.update(_SECURITY_HEADERS)
        return response

    async def _refresh_measurements(self) -> None:
        """Ask the worker to refresh its metrics and status.

        If the worker's event loop is stuck, stop waiting, so that the previous values are served.
        """
        if self._sources.measure is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.PAGE_STALE_S):
                    await asyncio.wrap_future(self._sources.measure())

    def _may_see_errors(self, request: web.Request) -> bool:
        return self._security.may_see_errors(request.headers.get("Authorization", ""))

    def _build_document(self, request: web.Request) -> WorkerStatusDocument | NodeStatusDocument:
        document = self._sources.board.build_document()
        return document if self._may_see_errors(request) else withhold_from_document(document)

    def _build_health_response(self, request: web.Request, verdict: HealthVerdict) -> web.Response:
        shown = verdict if self._may_see_errors(request) else withhold_from_verdict(verdict)
        status = HTTPStatus.OK if shown.ok else HTTPStatus.SERVICE_UNAVAILABLE
        return _build_json_response(status, shown.document)

    async def _handle_status_page(self, request: web.Request) -> web.Response:
        await self._refresh_measurements()
        return web.Response(
            text=render_status_page(self._build_document(request)),
            content_type=CONTENT_TYPE,
            headers={"Content-Security-Policy": build_content_security_policy()},
        )

    async def _handle_status_json(self, request: web.Request) -> web.Response:
        await self._refresh_measurements()
        return _build_json_response(HTTPStatus.OK, self._build_document(request))

    async def _handle_metrics(self, _: web.Request) -> web.Response:
        await self._refresh_measurements()
        return web.Response(
            body=self._sources.metrics.render_prometheus(),
            headers={"Content-Type": EXPOSITION_CONTENT_TYPE},
        )

    async def _handle_state_query(self, request: web.Request) -> web.Response:
        path = request.match_info
        if self._queries is None:
            return _build_json_response(HTTPStatus.NOT_FOUND, {"error": _QUERIES_DISABLED})
        try:
            query = StateQuery.parse(path["table"], path.get("key"), request.query)
        except Unanswered as error:
            return _build_query_response(error)
        return _build_query_response(await self._queries.execute(query))

    async def _handle_liveness(self, request: web.Request) -> web.Response:
        return self._build_health_response(request, self._sources.health.check_liveness())

    async def _handle_readiness(self, request: web.Request) -> web.Response:
        return self._build_health_response(request, self._sources.health.check_readiness())

    async def _handle_active_version_probe(self, request: web.Request) -> web.Response:
        return self._build_health_response(
            request, cast("WorkerHealth", self._sources.health).active()
        )


_QUERIES_DISABLED = (
    "Interactive queries over HTTP are not enabled in this process. To enable them, set "
    "http_state_token_file. See 'onceflow docs queries'."
)


async def _discard_body(request: web.Request) -> None:
    """Read a request's body, because aiohttp enforces the limit on its size only then."""
    if request.body_exists:
        try:
            await asyncio.wait_for(request.read(), limits.HTTP_REQUEST_S_MAX)
        except TimeoutError, ConnectionError:
            raise web.HTTPRequestTimeout from None


def _build_query_response(outcome: QueryOutcome) -> web.Response:
    """Return the response for a query's result or error. An error never contains the key."""
    if isinstance(outcome, Unanswered):
        response = _build_json_response(outcome.status, {"error": str(outcome)})
    else:
        is_absent = outcome.get("partition", ...) is None
        status = HTTPStatus.NOT_FOUND if is_absent else HTTPStatus.OK
        response = _build_json_response(status, outcome)
    response.charset = "utf-8"
    if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
        response.headers.add("Retry-After", "1")
    return response


class _ConnectionLimitingSocket(socket.socket):
    """A listening socket that closes its oldest connection when it has too many.

    Health checks can therefore always connect, even if other clients keep idle or stalled
    connections open. Connections that are still in the TLS handshake also count towards the limit.
    """

    def __init__(self, bound: socket.socket) -> None:
        super().__init__(fileno=bound.detach())
        self.connections_max = limits.HTTP_CONNECTIONS_MAX
        self._accepted: list[socket.socket] = []

    def accept(self) -> tuple[socket.socket, Any]:
        connection, peer = super().accept()
        still_open = [each for each in self._accepted if each.fileno() >= 0]
        if len(still_open) >= self.connections_max:
            with suppress(OSError):  # the other side has closed it
                still_open.pop(0).shutdown(socket.SHUT_RDWR)
        self._accepted = [*still_open, connection]
        return connection, peer


def _build_json_response(status: int, document: object) -> web.Response:
    return web.Response(
        status=status,
        body=f"{format_json(document)}\n".encode(),
        content_type="application/json",
    )


def _open_listener(address: ListenAddress) -> _ConnectionLimitingSocket:
    """Open a listening socket on an address.

    If the port is in use, the next higher ports are tried in two cases: the address is the default,
    or another server in this process uses the port.
    """
    is_fixed = address.origin is ListenAddressOrigin.EXPLICIT and address.port not in _own_ports
    may_move = address.port != 0 and not is_fixed
    last = min(address.port + limits.HTTP_PORTS_TRIED_MAX, _PORT_MAX) if may_move else address.port
    port = address.port
    while True:
        try:
            return _bind_port(address.host, port)
        except OSError as error:
            if error.errno == EADDRINUSE and port < last:
                port += 1
                continue
            taken = "is in use" if error.errno == EADDRINUSE else f"cannot be used ({error})"
            where = host_port(address.host, address.port) + (f"-{last}" if may_move else "")
            raise ConfigError(
                f"The address of the status server, {where}, {taken}. Nothing was started and no "
                "records were processed. Stop the process that listens there, or set "
                "ONCEFLOW_HTTP to another host:port (port 0 selects a free port)."
            ) from error


def _bind_port(host: str, port: int) -> _ConnectionLimitingSocket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return _ConnectionLimitingSocket(
        socket.create_server((host, port), family=family, backlog=limits.HTTP_CONNECTIONS_MAX)
    )
