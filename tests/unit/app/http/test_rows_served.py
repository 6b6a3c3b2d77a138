"""Interactive queries over HTTP: authorization, and forwarding between workers."""

from __future__ import annotations

import asyncio
import http.client
import random
import socket
import threading
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from harness.programs.certificates import CertificateAuthority
from onceflow.decisions.query_routing import ReadConsistency
from onceflow.errors import ConfigError, Unanswered
from onceflow.http.access_control import HttpSecurity
from onceflow.http.key_lookup_fast_path import FastLookupConnectionManager, LookupConnection
from onceflow.http.query_api import InputPosition, QueryClient, StateQuery
from onceflow.http.query_thread_bridge import PendingQuery, WorkerQueryReceiver
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress, ListenAddressOrigin
from onceflow.observe.health import WorkerHealth
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_page_data import WorkerStatusTracker
from onceflow.settings import HttpExposure

if TYPE_CHECKING:
    from pathlib import Path

TOKEN = "correct-horse-battery"
ROWS_TOKEN = "another-horse-battery"


class Questions:
    """Answers every question with what it was asked."""

    def __init__(self) -> None:
        self.questions: list[StateQuery] = []

    def __call__(self, asked: PendingQuery) -> None:
        self.questions.append(asked.query)
        is_busy = asked.query.key == "busy"
        asked.respond(Unanswered(503, "It moves.") if is_busy else {"value": 1, "partition": 0})


@pytest.fixture
def answering():
    """An event loop on a thread of its own that answers questions as a worker does."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield WorkerQueryReceiver(loop, Questions())
    asyncio.run_coroutine_threadsafe(asyncio.sleep(0.01), loop).result(30)  # closes connections
    loop.call_soon_threadsafe(loop.stop)
    thread.join(30)
    loop.close()


@pytest.fixture
def rows(tmp_path: Path, answering: WorkerQueryReceiver):
    """A server that serves rows under TLS, with its authority and what it was asked."""
    authority = CertificateAuthority(tmp_path, "shop")
    files = authority.files("worker")
    health = WorkerHealth()
    served = HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health), answering)
    guarded = HttpSecurity(TOKEN, files.certificate, files.key, rows_token=ROWS_TOKEN)
    with HttpServer(
        ListenAddress("127.0.0.1", 0, ListenAddressOrigin.EXPLICIT), served, guarded
    ) as server:
        yield server, authority, answering.take


async def test_workers_query_each_other_with_their_token_and_verify_the_certificate(rows, tmp_path):
    server, authority, asked = rows
    address = server.advertised_url
    question = StateQuery(
        "spent", "ann b/ü?", after=(InputPosition("orders", 3, 7),), partitions=(1, 2)
    )
    workers = QueryClient(ROWS_TOKEN, str(authority.certificate))
    assert (await workers.send_query(address, question))["value"] == 1
    assert asked.questions == [question]
    with pytest.raises(Unanswered, match=r"It moves\.") as busy:
        await workers.send_query(address, question._replace(key="busy"))
    assert busy.value.status == 503
    await workers.close()
    stranger = CertificateAuthority(tmp_path, "stranger")
    for token, trusted in ((TOKEN, authority), (ROWS_TOKEN, stranger)):
        workers = QueryClient(token, str(trusted.certificate))
        with pytest.raises(Unanswered) as refused:
            await workers.send_query(address, question)
        assert "ann" not in str(refused.value)
        await workers.close()
    assert len(asked.questions) == 2
    with pytest.raises(ConfigError, match="http_tls_ca"):
        QueryClient(TOKEN, str(tmp_path / "absent"))


def test_queries_need_a_setting_and_their_own_token(tmp_path: Path, answering: WorkerQueryReceiver):
    health = WorkerHealth()
    served = HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health), answering)
    with HttpServer(ListenAddress("127.0.0.1", 0), served, HttpSecurity(TOKEN)) as server:
        connection = http.client.HTTPConnection("127.0.0.1", server.port)
        connection.request("GET", "/state/spent/ann", headers={"Authorization": f"Bearer {TOKEN}"})
        response = connection.getresponse()
        assert (response.status, b"http_state_token_file" in response.read()) == (404, True)
        connection.close()
    file = tmp_path / "token"
    file.write_text(TOKEN)
    with pytest.raises(ConfigError, match="the same token as the status page"):
        HttpSecurity.from_settings(
            token=TOKEN, token_file=None, tls_cert=None, tls_key=None,
            exposure=HttpExposure.REFUSE, state_token_file=str(file),
        )  # fmt: skip


def test_a_worker_advertises_its_host_name():
    health = WorkerHealth()
    served = HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health))
    everywhere = HttpServer(ListenAddress("0.0.0.0", 9464), served)
    assert everywhere.advertised_url == f"http://{socket.gethostname()}:9464"
    assert HttpServer(ListenAddress("::1", 9464), served).advertised_url == "http://[::1]:9464"


@pytest.fixture
def plain(answering: WorkerQueryReceiver):
    """A connection to a server without TLS, and what that was asked."""
    health = WorkerHealth()
    served = HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health), answering)
    guarded = HttpSecurity(rows_token=ROWS_TOKEN)
    with (
        HttpServer(ListenAddress("127.0.0.1", 0), served, guarded) as server,
        socket.create_connection(("127.0.0.1", server.port), timeout=30) as connection,
    ):
        yield connection, answering.take


def request(path: str, *, token: str = ROWS_TOKEN, more: str = "") -> bytes:
    return (
        f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n{more}\r\n"
    ).encode()


def statuses(connection: socket.socket, count: int) -> list[int]:
    """Read so many answers of a connection."""
    found = []
    with connection.makefile("rb") as stream:
        for _ in range(count):
            status, length = int(stream.readline().split()[1]), 0
            while (line := stream.readline().lower()) != b"\r\n":
                if line.startswith(b"content-length:"):
                    length = int(line.partition(b":")[2])
            assert stream.read(length).endswith(b"\n")
            found.append(status)
    return found


def test_a_connection_serves_any_request_after_a_key_lookup(plain):
    connection, asked = plain
    for path, status in (
        ("/state/spent/ann?read=strong&after=orders%3A3%3A7", 200),
        ("/state/spent/ann%20b/%C3%BC?limit=5", 200),
        ("/state/spent/ann%20b%C3%BC?limit=5", 200),
        ("/state/spent/busy", 503),
        ("/state/spent?prefix=a", 200),
        ("/health/live", 200),
        ("/state/spent/ann?limit=0", 400),
    ):
        connection.sendall(request(path))
        assert statuses(connection, 1) == [status], path
    assert [each.key for each in asked.questions] == [
        "ann", "ann b/ü", "ann bü", "busy", None,
    ]  # fmt: skip
    assert asked.questions[0] == StateQuery(
        "spent", "ann", read=ReadConsistency.STRONG, after=(InputPosition("orders", 3, 7),)
    )


@pytest.mark.parametrize("pieces", [1, 3, 40])
def test_requests_may_be_fragmented_or_pipelined(plain, pieces):
    connection, asked = plain
    several = b"".join(request(f"/state/spent/{key}") for key in ("a", "b", "c"))
    size = -(-len(several) // pieces)
    for start in range(0, len(several), size):
        connection.sendall(several[start : start + size])
    assert statuses(connection, 3) == [200, 200, 200]
    assert [each.key for each in asked.questions] == ["a", "b", "c"]


def test_each_query_needs_the_token_and_a_body_is_not_parsed_as_a_query(plain):
    connection, asked = plain
    connection.sendall(request("/state/spent/a"))
    connection.sendall(request("/state/spent/b", token=TOKEN))
    body = b"GET /state/spent/d HTTP/1.1\r\n\r\n"
    connection.sendall(request("/state/spent/c", more=f"Content-Length: {len(body)}\r\n") + body)
    connection.sendall(request("/state/spent/e"))
    assert statuses(connection, 4) == [200, 401, 200, 200]
    assert [each.key for each in asked.questions] == ["a", "c", "e"]


class Clock:
    """The event loop of a service, which calls what is due when it is told."""

    def __init__(self) -> None:
        self.due = []

    def call_later(self, _, call) -> None:
        self.due.append(call)

    def call_soon(self, call) -> None:
        self.due.append(call)

    def pass_on(self) -> None:
        due, self.due = self.due, []
        for call in due:
            call()


class Client:
    """A connection that counts its turns."""

    turns = 0

    def process_buffer(self) -> None:
        self.turns += 1


def test_queries_of_several_clients_are_batched_and_a_single_client_does_not_wait():
    clock, ann, dan = Clock(), Client(), Client()
    service = FastLookupConnectionManager(clock, None, None, None)
    service.schedule_connection(ann)
    service.schedule_connection(ann)
    assert ann.turns == 1, "the next may be another's"
    clock.pass_on()
    for turns in (3, 4, 5):
        service.schedule_connection(ann)
        assert (ann.turns, clock.due) == (turns, [])
    service.schedule_connection(dan)
    service.schedule_connection(ann)
    service.schedule_connection(dan)
    assert (ann.turns, dan.turns) == (5, 1)
    clock.pass_on()
    assert (ann.turns, dan.turns) == (6, 2)


def test_a_connection_that_fails_holds_up_no_other():
    clock, broken, ann = Clock(), Client(), Client()
    service = FastLookupConnectionManager(clock, None, None, None)
    service.schedule_connection(ann)
    broken.process_buffer = {}.popitem
    service.schedule_connection(broken)
    service.schedule_connection(ann)
    with pytest.raises(KeyError):
        clock.pass_on()
    clock.pass_on()
    assert ann.turns == 2


class Reader:
    """The transport of a client that has not read its last answer."""

    def __init__(self) -> None:
        self.seen = []
        self.pause_reading = self.resume_reading = lambda: None

    def write(self, data: bytes) -> None:
        self.seen.append(data[:15])

    def get_write_buffer_size(self) -> int:
        return 1

    def close(self) -> None:
        self.seen.append("closed")


async def test_a_response_is_sent_before_its_connection_is_handed_over():
    loop, asked, reader = asyncio.get_running_loop(), [], Reader()
    web_server = FastLookupConnectionManager(loop, None, None, None)
    service = FastLookupConnectionManager(
        loop, asked.append, PendingQuery.deliver, lambda _: True, other=web_server
    )
    connection = LookupConnection(service, request("/state/spent/ann"))
    connection.connection_made(reader)
    connection.data_received(request("/health/live"))
    asked[0].respond({"value": 1})
    assert reader.seen == [b"HTTP/1.1 200 OK", "closed"]
    connection.connection_lost(None)


async def test_a_request_that_is_cut_at_any_byte_goes_to_the_web_server():
    whole = request("/state/spent/ann")
    for start in [whole[:size] for size in range(1, len(whole))]:
        asked, web_server = [], Mock()
        service = FastLookupConnectionManager(
            asyncio.get_running_loop(), asked.append, None, lambda _: True, web_server
        )
        connection = LookupConnection(service)
        connection.connection_made(Mock())
        connection.data_received(start)
        web_server.return_value.data_received.assert_called_once_with(start)
        assert asked == []


ODD_LINES = """
    Content-Length: 0|Content-Length: +0|Transfer-Encoding: identity|Expect: 100-continue
    Connection: close|Connection: Keep-Alive|Upgrade: h2c|Host: other|host: localhost|X: \x00
    authorization: Basic YTpi| folded: 1|X : 1|X:|:|X: ü|Accept-Encoding: gzip|X-Forwarded-For: ::1
"""
ODD_PATHS = """
    spent/%41nn|spent/a%2Fb|spent/%ff|spent/%zz|spent/|/ann|spent/..|spent/ann?read=weak&read=strong
    spent/a+b|spent/ann?read=|spent/ann?x=1|spent/ann?limit=%31|spent/ann#x|spent/ann?wait=nan
    spent/ann?after=a%3A1%3A2,b:0:1|spent/ann%00|spent/two%0Alines|spent/ann?read=strong
"""


def pieces_of(text: str) -> list[str]:
    return [piece for line in text.strip().splitlines() for piece in line.strip().split("|")]


def odd_request(chance: random.Random) -> bytes:
    """A question with something odd in it, as clients and proxies may write it."""
    path = chance.choice(("spent/ann?read=weak", *pieces_of(ODD_PATHS)))
    lines = ["Host: localhost", f"Authorization: Bearer {ROWS_TOKEN}"]
    for _ in range(chance.choice((0, 1, 2))):
        lines.insert(chance.randrange(3), chance.choice(pieces_of(ODD_LINES)))
    whole = bytearray("\r\n".join([f"GET /state/{path} HTTP/1.1", *lines]).encode())
    if chance.random() < 0.5:
        whole[chance.randrange(len(whole))] = chance.choice(b" \t\r\n:%?&/;Az09\x00\x7f\xff")
    return bytes(whole) + b"\r\n\r\n"


def answer_to(port: int, asked: bytes, *, by_web_server: bool) -> tuple[str, bytes]:
    """Return the status line and the body; both are empty if there is no answer."""
    with socket.create_connection(("127.0.0.1", port), timeout=30) as connection:
        if by_web_server:
            connection.sendall(request("/health/live"))
            assert statuses(connection, 1) == [200]
        connection.sendall(asked)
        connection.settimeout(0.3)  # for a body that never comes
        try:
            answer = http.client.HTTPResponse(connection)
            answer.begin()
            return f"{answer.status} {answer.reason}", answer.read()
        except (TimeoutError, http.client.HTTPException, ConnectionError):
            return "", b""


def test_queries_are_parsed_as_the_web_server_parses_them(plain):
    connection, asked = plain
    port, chance = connection.getpeername()[1], random.Random(1)
    answered = 0
    for _ in range(300):
        odd = odd_request(chance)
        asked.questions.clear()
        found = answer_to(port, odd, by_web_server=False)
        questions, asked.questions = asked.questions, []
        assert found == answer_to(port, odd, by_web_server=True), odd
        assert questions == asked.questions, odd
        answered += found[0] == "200 OK"
    assert answered > 50
