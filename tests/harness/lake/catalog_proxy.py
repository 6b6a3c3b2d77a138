"""A proxy in front of a REST catalog, with which tests lose, delay and repeat commits."""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

from harness.lake.servers import send_request


class Request(NamedTuple):
    """A request to the catalog. ``worker`` is the header ``X-Worker``; only a commit has a body."""

    port: int
    path: str
    body: bytes
    worker: str

    @property
    def adds_rows(self):
        return b'"added-records"' in self.body

    def forward(self):
        """Send the request to the catalog; return the status and the answer."""
        return send_request(self.port, self.path, self.body)


def build_error(status: HTTPStatus):
    """Return a response with an error in the catalog's format."""
    error = {"code": status, "type": status.name, "message": status.phrase}
    return status, json.dumps({"error": error}).encode()


class CatalogProxy:
    """A context manager.

    Fields:
        rule: returns the response to a `Request`, or None to close the connection without one.
    """

    def __init__(self, lake):
        self.clear()
        proxy = self

        class Handler(BaseHTTPRequestHandler):
            def handle(self):
                with suppress(ConnectionError):  # The worker was killed.
                    super().handle()

            def do_GET(self):
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                request = Request(lake.java.port, self.path, body, self.headers.get("X-Worker", ""))
                if response := proxy.rule(request):
                    status, answer = response
                    self.send_response_only(status)
                    self.send_header("Content-Length", str(len(answer)))
                    self.end_headers()
                    self.wfile.write(answer)

            def do_POST(self):
                self.do_GET()

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.properties = lake.properties | {"uri": f"http://127.0.0.1:{self._server.server_port}"}

    def clear(self):
        """Forward all requests again."""
        self.rule = Request.forward

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=[0.1], daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()
