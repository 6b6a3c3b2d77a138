"""The status server of a process: page, metrics, health, on a thread and an event loop of its own.

It has its own thread, so that it still answers, and shows the fault, if the main loop or a poll is
stuck. It only reads the data of the observing objects. It must not import the engine, and nothing
here may wait for Kafka or for another thread.

If an address that the user set explicitly is taken, the process ends with a configuration error. If
the default address is taken, the next free port is used and reported; so it is for each further
application in a process. The default is loopback; `protection` says what any other address needs.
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
from functools import partial
from http import HTTPStatus
from typing import Any, Protocol, Self, cast

from aiohttp import web

from onceflow import limits
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import (
    CHALLENGE,
    MISDIRECTED,
    REFUSAL,
    ROWS_PATH,
    ROWS_REFUSAL,
    Protection,
)
from onceflow.http.query_api import Question
from onceflow.http.query_handoff import Answering, Asked, Crossing, Outcome
from onceflow.http.row_connection import (
    BUSY,
    SAFETY,
    RowConnection,
    RowService,
    headers_of,
    reply_to,
)
from onceflow.http.status_page import CONTENT_TYPE, render, security_policy
from onceflow.observe.health import Health, HealthVerdict
from onceflow.observe.log_events import LogEvent
from onceflow.observe.logs import EventLogger
from onceflow.observe.metrics import EXPOSITION_CONTENT_TYPE
from onceflow.observe.node_monitoring import MemberDocument
from onceflow.observe.status_snapshot import WorkerDocument
from onceflow.safe_text import json_of
from onceflow.settings import host_port

log = EventLogger(__name__)

DEFAULT_HOST = "127.0.0.1"
DEFAULT_PORT = 9464
"""The port that Prometheus' registry assigns to exporters of OpenTelemetry; few others use it."""

_PORT_MAX = 65_535

_own_ports: set[int] = set()
"""Ports on which this process listens: each application in it needs one."""

_ACCEPT_PASSES = 3
"""Passes of the event loop from accepting a connection until it is known and can be closed.

A server that is closed in between leaves the connection's socket open (CPython 3.11).
"""


class AddressOrigin(StrEnum):
    """Origin of the address, which decides what happens if it is taken."""

    DEFAULT = "default"
    EXPLICIT = "explicit"


@dataclass(frozen=True, slots=True)
class HttpAddress:
    """Where to listen. Port 0 takes any free port."""

    host: str = DEFAULT_HOST
    port: int = DEFAULT_PORT
    origin: AddressOrigin = AddressOrigin.DEFAULT

    @classmethod
    def parse(cls, text: str, origin: AddressOrigin) -> Self:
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
class _Serving:
    """What exists between ``start`` and ``stop``."""

    loop: asyncio.AbstractEventLoop
    thread: threading.Thread
    server: asyncio.Server


class Measured(Protocol):
    """An object with measurements: a worker's metrics, or a member of the replicated group."""

    def exposition(self) -> bytes:
        """Render them in Prometheus' text format."""
        ...


class Judged(Protocol):
    """An object that knows the health of a worker or a member."""

    def live(self) -> HealthVerdict: ...

    def ready(self) -> HealthVerdict: ...


class Shown(Protocol):
    """An object with the status document of a worker or a member."""

    def document(self) -> WorkerDocument | MemberDocument: ...


@dataclass(frozen=True, slots=True)
class Served:
    """The sources for the answers about one process."""

    metrics: Measured
    health: Judged
    board: Shown
    rows: Answering | None = None
    """Answers questions about rows of tables."""
    measure: Callable[[], Future[None]] | None = None
    """Brings metrics and board up to date, where that costs too much while nobody reads them."""


class HttpServer:
    """Serves what a process measures and shows; ``start`` once, ``stop`` any number of times."""

    def __init__(
        self, address: HttpAddress, served: Served, protection: Protection | None = None
    ) -> None:
        """Keep what is served; nothing listens before ``start``."""
        self._address = address
        self._served = served
        self._protection = Protection() if protection is None else protection
        self._context: ssl.SSLContext | None = None
        self._runner = self._make_runner()
        self._serving: _Serving | None = None
        self._rows: RowService | None = None
        self._port = address.port

    @property
    def port(self) -> int:
        """Port listened on; the configured one before the start."""
        return self._port

    @property
    def url(self) -> str:
        host = self._address.host
        scheme = "http" if self._protection.tls_cert is None else "https"
        shown = f"[{host}]" if ":" in host else host
        return f"{scheme}://{shown}:{self.port}/"

    @property
    def url_for_others(self) -> str:
        """The same for other machines, without the slash: with this one's name if it is of all."""
        host = self._address.host
        shown = self.url.rstrip("/")
        if host not in {"0.0.0.0", "::"}:  # noqa: S104 - compared, not used
            return shown
        return shown.replace(f"[{host}]" if ":" in host else host, socket.gethostname())

    def start(self) -> None:
        """Listen, and return once requests are answered."""
        self._protection.check(self._address.host)
        self._context = self._protection.context()
        listening = _listen(self._address)
        if self._protection.rows_token:
            listening.connections_max = limits.HTTP_STATE_CONNECTIONS_MAX
        self._port = int(listening.getsockname()[1])
        _own_ports.add(self._port)
        loop = asyncio.SelectorEventLoop()  # calls the accept() of ``_Listener``; uvloop does not
        thread = threading.Thread(target=loop.run_forever, name="onceflow-http", daemon=True)
        thread.start()
        opening = asyncio.run_coroutine_threadsafe(self._open(listening), loop)
        self._serving = _Serving(loop, thread, opening.result(limits.HTTP_START_S_MAX))
        if self._address.port not in (0, self.port):
            log.warning(
                LogEvent.HTTP_PORT_TAKEN,
                taken=self._address.port,
                used=self.port,
                action="set ONCEFLOW_HTTP to choose the port",
            )
        log.info(LogEvent.HTTP_LISTENING, url=self.url)

    def stop(self) -> None:
        """Close all connections and end the thread, within a bound."""
        serving, self._serving = self._serving, None
        if serving is None:
            return
        _own_ports.discard(self._port)
        loop = serving.loop
        if self._rows is not None and self._rows.other is not None:
            for connection in tuple(self._rows.other.open):
                self._rows.other.loop.call_soon_threadsafe(connection.close)
        asyncio.run_coroutine_threadsafe(self._close(serving), loop).result(limits.HTTP_START_S_MAX)
        loop.call_soon_threadsafe(loop.stop)
        serving.thread.join(limits.HTTP_START_S_MAX)
        loop.close()
        log.debug(LogEvent.HTTP_STOPPED, port=self._port)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _make_runner(self) -> web.AppRunner:
        app = web.Application(client_max_size=limits.HTTP_BODY_BYTES_MAX, middlewares=[self._admit])
        app.router.add_get("/", self._get_page)
        app.router.add_get("/status.json", self._get_document)
        app.router.add_get("/metrics", self._get_metrics)
        app.router.add_get("/health/live", self._get_live)
        app.router.add_get("/health/ready", self._get_ready)
        if isinstance(self._served.health, Health):
            app.router.add_get("/health/active", self._get_active)
        app.router.add_get(ROWS_PATH + "{table}", self._get_rows)
        app.router.add_get(ROWS_PATH + "{table}/{key:(?s:.*)}", self._get_rows)
        return web.AppRunner(
            app,
            access_log=None,
            handle_signals=False,
            shutdown_timeout=1.0,
            keepalive_timeout=limits.HTTP_REQUEST_S_MAX,
            max_line_size=limits.HTTP_LINE_BYTES_MAX,
            max_field_size=limits.HTTP_LINE_BYTES_MAX,
        )

    async def _open(self, listening: socket.socket) -> asyncio.Server:
        await self._runner.setup()
        loop = asyncio.get_running_loop()
        answer: Callable[[], asyncio.Protocol] = cast("web.Server", self._runner.server)
        worker = self._served.rows
        if worker is not None and self._protection.rows_token:
            back = Crossing(loop, Asked.arrive).put
            admits = partial(self._protection.admits, ROWS_PATH)
            ask = Crossing(worker.loop, worker.take).put
            self._rows = RowService(loop, ask, back, admits, answer)
            if self._context is None:
                here = RowService(worker.loop, worker.take, Asked.arrive, admits, other=self._rows)
                self._rows.other = here
            answer = partial(RowConnection, self._rows)
        return await loop.create_server(
            answer,
            sock=listening,
            ssl=self._context,
            ssl_handshake_timeout=None if self._context is None else limits.HTTP_REQUEST_S_MAX,
        )

    async def _close(self, serving: _Serving) -> None:
        for listening in serving.server.sockets:
            serving.loop.remove_reader(listening.fileno())
        for _ in range(_ACCEPT_PASSES):
            await asyncio.sleep(0)
        serving.server.close()
        if self._rows is not None:
            for connection in tuple(self._rows.open):
                connection.close()
        await self._runner.cleanup()
        await asyncio.sleep(0)

    @web.middleware
    async def _admit(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Answer a request if it is allowed; otherwise refuse it and name what is missing."""
        host = request.headers.get("Host", "")
        if self._protection.is_misdirected(self._address.host, host, request.path):
            response = web.Response(status=HTTPStatus.MISDIRECTED_REQUEST, text=MISDIRECTED)
        elif self._protection.admits(request.path, request.headers.get("Authorization", "")):
            response = await handler(request)
        else:
            response = web.Response(
                status=HTTPStatus.UNAUTHORIZED,
                text=ROWS_REFUSAL if request.path.startswith(ROWS_PATH) else REFUSAL,
                headers={"WWW-Authenticate": CHALLENGE},
            )
        response.headers.update(SAFETY)
        return response

    async def _measure(self) -> None:
        """Have the worker measure. While its event loop is stuck, the former state is shown."""
        if self._served.measure is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.PAGE_STALE_S):
                    await asyncio.wrap_future(self._served.measure())

    async def _get_page(self, _: web.Request) -> web.Response:
        await self._measure()
        return web.Response(
            text=render(self._served.board.document()),
            content_type=CONTENT_TYPE,
            headers={"Content-Security-Policy": security_policy()},
        )

    async def _get_document(self, _: web.Request) -> web.Response:
        await self._measure()
        return _json(HTTPStatus.OK, self._served.board.document())

    async def _get_metrics(self, _: web.Request) -> web.Response:
        await self._measure()
        return web.Response(
            body=self._served.metrics.exposition(),
            headers={"Content-Type": EXPOSITION_CONTENT_TYPE},
        )

    async def _get_rows(self, request: web.Request) -> web.Response:
        """Answer a question about rows that is not a usual one."""
        path = request.match_info
        if self._rows is None:
            return _json(HTTPStatus.NOT_FOUND, {"error": _NO_ROWS})
        try:
            question = Question.parse(path["table"], path.get("key"), request.query)
            outcome = await _answer_to(question, self._rows)
        except Unanswered as error:
            outcome = error
        status, body = reply_to(outcome)
        return web.Response(status=status, headers=headers_of(status), body=body)

    async def _get_live(self, _: web.Request) -> web.Response:
        return _answer(self._served.health.live())

    async def _get_ready(self, _: web.Request) -> web.Response:
        return _answer(self._served.health.ready())

    async def _get_active(self, _: web.Request) -> web.Response:
        return _answer(cast("Health", self._served.health).active())


_NO_ROWS = (
    "Interactive queries over HTTP are not enabled in this process. To enable them, set "
    "http_state_token_file. See app/docs/queries.md."
)


async def _answer_to(question: Question, service: RowService) -> Outcome:
    told = asyncio.Event()
    asked = Asked(question, lambda _: told.set(), service.back)
    service.ask(asked)
    try:
        async with asyncio.timeout(question.wait_s + limits.STATE_ANSWER_S):
            await told.wait()
    except TimeoutError:
        return BUSY
    return asked.outcome


class _Listener(socket.socket):
    """Has a bounded number of connections: the oldest makes way for a further one.

    So a probe is answered even if other clients hold connections without sending requests or
    reading answers. Connections that are still in the handshake of TLS count as well.
    """

    def __init__(self, bound: socket.socket) -> None:
        super().__init__(fileno=bound.detach())
        self.connections_max = limits.HTTP_CONNECTIONS_MAX
        self._accepted: list[socket.socket] = []

    def accept(self) -> tuple[socket.socket, Any]:
        connection, peer = super().accept()
        standing = [each for each in self._accepted if each.fileno() >= 0]
        if len(standing) >= self.connections_max:
            with suppress(OSError):  # the other side has closed it
                standing.pop(0).shutdown(socket.SHUT_RDWR)
        self._accepted = [*standing, connection]
        return connection, peer


def _answer(verdict: HealthVerdict) -> web.Response:
    status = HTTPStatus.OK if verdict.ok else HTTPStatus.SERVICE_UNAVAILABLE
    return _json(status, verdict.document)


def _json(status: HTTPStatus, document: object) -> web.Response:
    return web.Response(
        status=status,
        body=f"{json_of(document)}\n".encode(),
        content_type="application/json",
    )


def _listen(address: HttpAddress) -> _Listener:
    """Bind the address, or the next free port after a default one or one that is our own."""
    is_meant = address.origin is AddressOrigin.EXPLICIT and address.port not in _own_ports
    moves = address.port != 0 and not is_meant
    last = min(address.port + limits.HTTP_PORTS_TRIED_MAX, _PORT_MAX) if moves else address.port
    port = address.port
    while True:
        try:
            return _bind(address.host, port)
        except OSError as error:
            if error.errno == EADDRINUSE and port < last:
                port += 1
                continue
            taken = "is in use" if error.errno == EADDRINUSE else f"cannot be used ({error})"
            where = host_port(address.host, address.port) + (f"-{last}" if moves else "")
            raise ConfigError(
                f"The address of the status server, {where}, {taken}. Nothing was started and no "
                "records were processed. Stop the process that listens there, or set "
                "ONCEFLOW_HTTP to another host:port (port 0 selects a free port)."
            ) from error


def _bind(host: str, port: int) -> _Listener:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return _Listener(
        socket.create_server((host, port), family=family, backlog=limits.HTTP_CONNECTIONS_MAX)
    )
