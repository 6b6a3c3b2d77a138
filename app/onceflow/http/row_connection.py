"""Answers the usual question, for one key, at a fraction of what the web server takes for it.

A connection begins on the thread of the web server. With the first such question it moves to the
event loop of the worker: two threads that take turns in one interpreter wait milliseconds for each
other whenever one of them reads a socket, if the other is busy. With TLS it has to stay.

Once anything else comes, be it another path, a body or a wrong token, the web server gets the
connection, and answers that and all that follows.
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
from onceflow.gil_switch_interval import prompt_threads
from onceflow.http.query_api import Question
from onceflow.http.query_handoff import Asked, Outcome
from onceflow.limits import (
    HTTP_LINE_BYTES_MAX,
    HTTP_REQUEST_S_MAX,
    HTTP_STATE_CONNECTIONS_MAX,
    STATE_ANSWER_S,
    STATE_GATHERED_S,
)
from onceflow.safe_text import json_of

SAFETY = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}
"""Headers of every answer: no caching, and no guessing of another content type."""

BUSY = Unanswered(
    HTTPStatus.SERVICE_UNAVAILABLE, "The worker is not responding: its event loop is busy."
)
"""What is said if the worker's loop has not even refused a question in time."""

_LINE = re.compile(
    r"GET /state/(\w[\w.-]*)/([\w%][\w%.:@-]*)(?:\?([\w%.:,=&+-]*))? HTTP/1\.1", re.ASCII
)
_HEADER = re.compile(rb"([\w-]+): ?([\x20-\x7e]*)")

_FOUND, _ABSENT = int(HTTPStatus.OK), int(HTTPStatus.NOT_FOUND)

_NOT_PLAIN = {b"content-length", b"expect", b"transfer-encoding", b"upgrade"}
"""Headers of requests that are more than a line and headers."""


def reply_to(outcome: Outcome) -> tuple[int, bytes]:
    """Return the status and the body of an answer. What goes wrong is said without the key."""
    if isinstance(outcome, Unanswered):
        status, document = outcome.status, {"error": str(outcome)}
    else:
        is_absent = outcome.get("partition", ...) is None
        status, document = _ABSENT if is_absent else _FOUND, outcome
    return status, f"{json_of(document)}\n".encode()


def headers_of(status: int) -> dict[str, str]:
    headers = {"Content-Type": "application/json; charset=utf-8", **SAFETY}
    return headers | ({"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else {})


@lru_cache(maxsize=64)
def _behind_key(table: str, query: str) -> tuple[Any, ...]:
    """Return what many questions have in common: the fields behind the key."""
    pairs = parse_qsl(query, keep_blank_values=True, errors="strict")
    return Question.parse(table, None, dict(pairs))[2:]


@lru_cache(maxsize=8)
def _head(status: int, now_s: int) -> str:
    """Return how answers begin for a second, as any clock counts it."""
    del now_s
    headers = headers_of(status) | {"Date": formatdate(usegmt=True)}
    lines = (f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status:d} {HTTPStatus(status).phrase}\r\n{''.join(lines)}"


@dataclass(slots=True, eq=False)
class RowService:
    """What the connections share that an event loop serves.

    Attributes:
        loop: serves them.
        ask: has a question answered.
        back: takes it, with its outcome, to the loop.
        admits: whether questions with such an ``Authorization`` may be answered.
        web_server: makes the protocol that answers everything else; None if it has another loop.
        other: where connections go on: on the loop of the worker for questions, on that of the web
            server for everything else.
        open: the connections that are served here, the oldest first.
        _waiting, _served: connections that have data, and those that went on last.
        _is_gathering: whether others may still join those that wait.
        _answers: not sent yet.
    """

    loop: asyncio.AbstractEventLoop
    ask: Callable[[Asked], None]
    back: Callable[[Asked], None]
    admits: Callable[[str], bool]
    web_server: Callable[[], StreamCallbacks] | None = None
    other: RowService | None = None
    open: dict[asyncio.Transport, None] = field(default_factory=dict)
    _arriving: set[asyncio.Task[Any]] = field(default_factory=set)
    _waiting: list[RowConnection] = field(default_factory=list)
    _served: list[RowConnection] = field(default_factory=list)
    _is_gathering: bool = False
    _answers: list[tuple[asyncio.Transport, bytes]] = field(default_factory=list)

    def gather(self, connection: RowConnection) -> None:
        """Let a connection go on that has got data: with others, or at once if no other asks.

        One question behind the other takes a third of the processor time that each takes between
        the records of an agent, because the caches then have what it needs.
        """
        self._waiting.append(connection)
        if not self._is_gathering:
            self._go_on()

    def _go_on(self) -> None:
        served, self._served, self._waiting = self._served, self._waiting, []
        self._is_gathering = bool(self._served) and self._served != served
        if self._is_gathering:
            self.loop.call_later(STATE_GATHERED_S, self._go_on)
        left = iter(self._served)
        try:
            for connection in left:
                connection.go_on()
        finally:  # One that fails holds up no other.
            for connection in left:
                self.loop.call_soon(connection.go_on)
            self.flush()

    def send(self, transport: asyncio.Transport, answer: bytes) -> None:
        """Send an answer after those that are made in the same turn of the loop."""
        if not self._answers:
            self.loop.call_soon(self.flush)
        self._answers.append((transport, answer))

    def flush(self) -> None:
        """Send the answers that were made."""
        answers, self._answers = self._answers, []
        with prompt_threads:
            for transport, answer in answers:
                transport.write(answer)

    def adopt(self, connected: socket.socket, data: bytes) -> None:
        """Go on with a connection on which data has come; called on the loop."""
        if len(self.open) >= HTTP_STATE_CONNECTIONS_MAX:
            next(iter(self.open)).close()
        made = self.loop.connect_accepted_socket(lambda: RowConnection(self, data), connected)
        task = self.loop.create_task(made)
        self._arriving.add(task)
        task.add_done_callback(self._arriving.discard)


class RowConnection(StreamCallbacks):
    """A connection that has had nothing but questions for single keys."""

    def __init__(self, service: RowService, data: bytes = b"") -> None:
        """Serve a connection on which data has come already."""
        self._service = service
        self._transport: asyncio.Transport
        self._loop = asyncio.get_running_loop()
        self._look = self._loop.call_later(STATE_ANSWER_S, self._look_again)
        self._due_s = self._loop.time() + HTTP_REQUEST_S_MAX
        """When the next question, or the answer to the last one, has to be there."""
        self._asked: Asked | None = None
        self._early = data
        """What came before the last question was answered."""
        self._headers: bytes | None = None
        """Those of the last question: clients repeat them, and they need one look only."""
        self._is_full = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin with what has come."""
        self._transport = cast("asyncio.Transport", transport)
        self._service.open[self._transport] = None
        self.go_on()

    def connection_lost(self, exc: Exception | None) -> None:
        """Let an answer that is still to come go nowhere."""
        del exc
        self._service.open.pop(self._transport, None)
        self._look.cancel()
        self._asked, self._early = None, b""

    def pause_writing(self) -> None:
        """Read no further questions before the client has read the answers."""
        self._is_full = True
        self._transport.pause_reading()

    def resume_writing(self) -> None:
        self._is_full = False
        self._transport.resume_reading()

    def data_received(self, data: bytes) -> None:
        """Keep what came until it is this connection's turn."""
        is_first = self._asked is None and not self._early
        self._early += data
        if is_first:
            self._service.gather(self)
        else:
            self._transport.pause_reading()

    def _take(self, data: bytes) -> None:
        """Ask a question, or leave the connection to the web server."""
        question = self._read(data)
        if question is None:
            self._pass_on(data)
            return
        if self._service.web_server is not None and self._service.other is not None:
            self._move(self._service.other, data)
            return
        self._asked = asked = Asked(question, self._told, self._service.back)
        self._due_s = self._loop.time() + question.wait_s + STATE_ANSWER_S
        self._service.ask(asked)

    def _read(self, data: bytes) -> Question | None:
        """Return the question in a request; None if the web server has to look at it."""
        line, _, headers = data.partition(b"\r\n")
        found = _LINE.fullmatch(line.decode("latin-1"))
        if found is None or len(data) > HTTP_LINE_BYTES_MAX:
            return None
        if headers != self._headers:
            if not self._are_plain(headers):
                return None
            self._headers = headers
        table, key, query = found.groups("")
        try:
            key = unquote(key, errors="strict")
            return None if "/" in key else Question(table, key, *_behind_key(table, query))
        except (Unanswered, UnicodeDecodeError):
            return None

    def _are_plain(self, headers: bytes) -> bool:
        """Return whether headers are complete, belong to a request without body, and admit it."""
        *lines, behind, rest = headers.split(b"\r\n")
        found = [_HEADER.fullmatch(line) for line in lines]
        if behind or rest or None in found:
            return False
        given = {each[1].lower(): each[2] for each in found if each is not None}
        return (
            len(given) == len(lines)
            and b"host" in given
            and given.keys().isdisjoint(_NOT_PLAIN)
            and given.get(b"connection", b"keep-alive").lower() == b"keep-alive"
            and self._service.admits(given.get(b"authorization", b"").decode())
        )

    def _pass_on(self, data: bytes) -> None:
        """Give the connection to the web server, with what has come."""
        self._service.flush()  # The last answer goes out before the next one.
        make, other = self._service.web_server, self._service.other
        if make is None:
            if other is not None:
                self._move(other, data)
            return
        self._look.cancel()
        self._service.open.pop(self._transport, None)
        web_server = make()
        self._transport.set_protocol(web_server)
        web_server.connection_made(self._transport)
        if self._is_full:
            web_server.pause_writing()
        self._transport.resume_reading()
        web_server.data_received(data)

    def _move(self, service: RowService, data: bytes) -> None:
        """Let another event loop go on with the connection."""
        if self._transport.get_write_buffer_size():  # Its client does not read; it may come again.
            self._transport.close()
            return
        number = os.dup(self._transport.get_extra_info("socket").fileno())
        self._transport.abort()  # This closes the first of the two descriptors only.
        service.loop.call_soon_threadsafe(service.adopt, socket.socket(fileno=number), data)

    def _told(self, asked: Asked) -> None:
        if asked is not self._asked:  # It comes too late.
            return
        self._asked, now_s = None, self._loop.time()
        self._due_s = now_s + HTTP_REQUEST_S_MAX
        status, body = reply_to(asked.outcome)
        head = f"{_head(status, int(now_s))}Content-Length: {len(body)}\r\n\r\n"
        self._service.send(self._transport, head.encode() + body)
        self.go_on()

    def go_on(self) -> None:
        """Take what has come."""
        early, self._early = self._early, b""
        if early:
            if not self._is_full:
                self._transport.resume_reading()
            self._take(early)

    def _look_again(self) -> None:
        """Close the connection if its client is silent; answer for a worker that is."""
        self._look = self._loop.call_later(STATE_ANSWER_S, self._look_again)
        if self._loop.time() < self._due_s:
            return
        if self._asked is None:
            self._transport.close()
        else:
            self._asked.outcome = BUSY
            self._told(self._asked)
