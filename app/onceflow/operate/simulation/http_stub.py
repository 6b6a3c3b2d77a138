"""Responds to the HTTP requests of a simulated application, without a network.

aiohttp, urllib and urllib3 (which requests uses) get fake in-memory connections. These libraries
therefore still build the requests and parse the responses themselves. In httpx, the transport is
replaced instead.
"""

from __future__ import annotations

import asyncio
import http.client
import io
import json
from collections.abc import Callable, Mapping
from contextvars import copy_context
from functools import partial, partialmethod
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from msgspec import UNSET

from onceflow.operate.simulation.sandbox_messages import StubResponse


class HttpRequest(NamedTuple):
    """An HTTP request that the simulated application sent. Header names are in lower case."""

    method: str
    url: str
    headers: Mapping[str, str]
    body: bytes


Responder = Callable[[HttpRequest], StubResponse]


class HttpStub:
    """Patches HTTP client libraries, so that a local function responds to their requests.

    Args:
        connect: Called when the application makes a request. It returns the function that
            responds to that request. ``connect`` runs on the call stack of the requesting code,
            so it can find out which code made the request.
    """

    def __init__(self, connect: Callable[[], Responder]) -> None:
        self._connect = connect

    def get_module_patches(self) -> dict[str, Callable[[ModuleType], None]]:
        """Return the function that patches each supported module, by the name of the module."""
        return {
            "aiohttp.connector": self._patch_aiohttp,
            "http.client": self._patch_http_connections,
            "urllib3.connection": self._patch_http_connections,
            "httpx": self._patch_httpx,
            "httpx2": self._patch_httpx,
        }

    def _patch_aiohttp(self, module: Any) -> None:
        async def create_connection(_: object, request: Any, *_args: object) -> object:
            loop = asyncio.get_running_loop()
            protocol = import_module("aiohttp.client_proto").ResponseHandler(loop)
            exchange = _StubServerConnection(str(request.url.origin()), self._connect())
            protocol.connection_made(_StubTransport(exchange, protocol))
            return protocol

        module.TCPConnector._create_connection = create_connection  # noqa: SLF001 - the hook for subclasses

    def _patch_http_connections(self, module: Any) -> None:
        def connect_to_stub(connection: Any, scheme: str) -> None:
            port = "" if connection.port == connection.default_port else f":{connection.port}"
            exchange = _StubServerConnection(f"{scheme}://{connection.host}{port}", self._connect())
            connection.sock, connection.is_verified = _StubSocket(exchange), True

        module.HTTPConnection.connect = partialmethod(connect_to_stub, "http")
        module.HTTPSConnection.connect = partialmethod(connect_to_stub, "https")

    def _patch_httpx(self, module: Any) -> None:
        def handle_request_with_stub(_: object, request: Any) -> object:
            body = request.read()
            sent = HttpRequest(request.method, str(request.url), dict(request.headers), body)
            response = self._connect()(sent)
            headers, content = _build_headers_and_body(response)
            stream = module.ByteStream(content)
            return module.Response(response.status, headers=headers, stream=stream)

        async def handle_async_request_with_stub(transport: object, request: Any) -> object:
            await asyncio.sleep(0)
            await request.aread()
            return handle_request_with_stub(transport, request)

        module.HTTPTransport.handle_request = handle_request_with_stub
        module.AsyncHTTPTransport.handle_async_request = handle_async_request_with_stub


class _StubServerConnection:
    """The server's side of a connection that carries one HTTP/1.1 request."""

    def __init__(self, origin: str, respond: Responder) -> None:
        self._origin = origin
        self._respond = respond
        self._received = b""

    def receive(self, data: bytes) -> bytes | None:
        """Add bytes of the request; return the response if the request is now complete."""
        self._received += data
        head, separator, body = self._received.partition(b"\r\n\r\n")
        if not separator:
            return None
        first, _, fields = head.partition(b"\r\n")
        parsed = http.client.parse_headers(io.BytesIO(fields))
        headers = {name.lower(): value for name, value in parsed.items()}
        is_chunked = headers.get("transfer-encoding") == "chunked"
        if is_chunked and not body.endswith(b"0\r\n\r\n"):
            return None
        if len(body) < int(headers.get("content-length", 0)):
            return None
        method, target, _ = first.decode("latin-1").split(" ", 2)
        url = target if urlsplit(target).scheme else self._origin + target
        self._received = b""
        response = self._respond(HttpRequest(method, url, headers, body))
        fields, content = _build_headers_and_body(response)
        fields |= {"Content-Length": str(len(content)), "Connection": "close"}
        lines = [f"HTTP/1.1 {response.status} Simulated", *(f"{n}: {v}" for n, v in fields.items())]
        return "\r\n".join([*lines, "", ""]).encode() + (b"" if method == "HEAD" else content)


class _StubSocket:
    """A fake socket that passes an HTTP request to the stub instead of the network.

    It implements only the methods that `http.client` and urllib3 use.
    """

    def __init__(self, exchange: _StubServerConnection) -> None:
        self._exchange = exchange
        self._response = b""

    def sendall(self, data: bytes) -> None:
        self._response += self._exchange.receive(bytes(data)) or b""

    def makefile(self, *_: object) -> io.BytesIO:
        return io.BytesIO(self._response)

    def settimeout(self, _: object) -> None:
        """Do nothing, because the response is immediate."""

    def close(self) -> None:
        """Do nothing, because there is nothing to release."""


class _StubTransport(asyncio.Transport):
    """A fake asyncio transport that passes aiohttp's request to the stub, not the network."""

    def __init__(self, exchange: _StubServerConnection, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._exchange = exchange
        self._protocol = protocol
        self._is_closing = False
        self._call_soon = partial(asyncio.get_running_loop().call_soon, context=copy_context())

    def write(self, data: Any) -> None:
        response = self._exchange.receive(bytes(data))
        if response is not None:
            self._call_soon(self._protocol.data_received, response)

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._call_soon(self._protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def pause_reading(self) -> None:
        """Do nothing, because the response arrives in one piece."""

    def resume_reading(self) -> None:
        """Do nothing, because reading is never paused."""


def _build_headers_and_body(response: StubResponse) -> tuple[dict[str, str], bytes]:
    """Return the headers and the body of a response. The default body is an empty JSON object."""
    if response.text is not None:
        kind, text = "text/plain; charset=utf-8", response.text
    else:
        kind, text = "application/json", json.dumps({} if response.json is UNSET else response.json)
    return {"Content-Type": kind, **response.headers}, text.encode()
