"""Interactive queries over HTTP: authorization, and forwarding between workers."""

from __future__ import annotations

import asyncio
import http.client
import json
import socket
import threading
from typing import TYPE_CHECKING

import pytest

from harness.programs.certificates import CertificateAuthority
from onceflow.decisions.query_routing import ReadConsistency
from onceflow.errors import ConfigError, Unanswered
from onceflow.http import query_thread_bridge
from onceflow.http.access_control import HttpSecurity
from onceflow.http.query_api import InputPosition, QueryClient, StateQuery
from onceflow.http.query_thread_bridge import PendingQuery, QueryBridge, WorkerQueryReceiver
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
        others = {
            "busy": Unanswered(503, "It moves."),
            "absent": {"value": None, "partition": None},
        }
        asked.respond(others.get(asked.query.key, {"value": 1, "partition": 0}))


@pytest.fixture
def answering():
    """An event loop on a thread of its own that answers questions as a worker does."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield WorkerQueryReceiver(loop, Questions())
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


@pytest.mark.parametrize(
    ("path", "key"),
    [("%41nn", "Ann"), ("a%2Fb", "a/b"), ("a+b", "a+b"), ("two%0Alines", "two\nlines"), ("", "")],
)
def test_a_key_is_percent_decoded(plain, path, key):
    connection, asked = plain
    connection.sendall(request(f"/state/spent/{path}"))
    assert statuses(connection, 1) == [200]
    assert asked.questions == [StateQuery("spent", key)]


@pytest.mark.parametrize(
    ("key", "status", "document", "retry_after"),
    [
        ("ann", 200, {"value": 1, "partition": 0}, None),
        ("absent", 404, {"value": None, "partition": None}, None),
        ("busy", 503, {"error": "It moves."}, "1"),
    ],
)
def test_a_lookup_is_answered_with_json_that_is_not_cached(
    plain, key, status, document, retry_after
):
    connection, _ = plain
    connection.sendall(request(f"/state/spent/{key}"))
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        assert (response.status, json.load(response)) == (status, document)
    assert response.headers["Content-Type"] == "application/json; charset=utf-8"
    assert response.headers["Cache-Control"] == "no-store"
    assert response.headers["Retry-After"] == retry_after


async def test_a_query_times_out_and_its_late_response_holds_up_no_other(monkeypatch, caplog):
    monkeypatch.setattr(query_thread_bridge, "STATE_RESPONSE_MARGIN_S", 0)
    taken = asyncio.Queue()
    bridge = QueryBridge(WorkerQueryReceiver(asyncio.get_running_loop(), taken.put_nowait))
    outcome = await bridge.execute(StateQuery("spent", "ann", wait_s=0))
    assert (outcome.status, "its event loop is busy" in str(outcome)) == (503, True)
    second = asyncio.create_task(bridge.execute(StateQuery("spent", "dan", wait_s=600)))
    for pending in [await taken.get(), await taken.get()]:
        pending.respond({"value": pending.query.key})
    assert await second == {"value": "dan"}
    assert not caplog.records
