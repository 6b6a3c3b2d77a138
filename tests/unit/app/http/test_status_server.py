"""The status server over real connections on loopback."""

from __future__ import annotations

import http.client
import json
import socket
import threading
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from prometheus_client.parser import text_string_to_metric_families

from onceflow.decisions.upgrade.cutover import SHADOW_STAGES, UpgradeRole, UpgradeStage
from onceflow.errors import ConfigError
from onceflow.http import server as server_module
from onceflow.http.access_control import HttpSecurity
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress, ListenAddressOrigin
from onceflow.limits import HTTP_BODY_BYTES_MAX, HTTP_CONNECTIONS_MAX, HTTP_HEADER_BYTES_MAX
from onceflow.observe.diagnostics import Diagnostic
from onceflow.observe.health import WorkerHealth
from onceflow.observe.metric_definitions import DEAD_LETTERS
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_page_data import WorkerStatusTracker
from onceflow.settings import HttpExposure

if TYPE_CHECKING:
    from collections.abc import Iterator

WAIT_S = 600.0
CERTIFICATES = Path(__file__).parents[3] / "harness" / "certificates" / "ours"
ANY_PORT = ListenAddress(port=0, origin=ListenAddressOrigin.EXPLICIT)


def get(port: int, path: str, headers: dict[str, str] | None = None) -> tuple[int, str, str]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
    try:
        connection.request("GET", path, headers=headers or {})
        response = connection.getresponse()
        return response.status, response.headers["Content-Type"], response.read().decode()
    finally:
        connection.close()


@pytest.fixture
def health() -> WorkerHealth:
    return WorkerHealth(poll_timeout_s=60.0, loop_timeout_s=60.0)


def served(health: WorkerHealth) -> HttpDataSources:
    return HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health))


@pytest.fixture
def server(health: WorkerHealth) -> Iterator[HttpServer]:
    with HttpServer(ANY_PORT, served(health)) as running:
        yield running


@pytest.fixture
def taken_port() -> Iterator[int]:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()[1]


def test_metrics_are_served_in_prometheus_text_format(server: HttpServer) -> None:
    status, content_type, body = get(server.port, "/metrics")
    assert status == 200
    assert content_type == "text/plain; version=0.0.4; charset=utf-8"
    names = {family.name for family in text_string_to_metric_families(body)}
    assert "onceflow_worker_state" in names


def test_probes_answer_200_or_503_with_reasons(server: HttpServer, health: WorkerHealth) -> None:
    assert get(server.port, "/health/live")[0] == 200
    status, content_type, body = get(server.port, "/health/ready")
    assert (status, content_type) == (503, "application/json")
    assert json.loads(body)["reasons"][0]["reason"] == "no_assignment_yet"
    health.set_assigned_tasks([])
    assert get(server.port, "/health/ready")[0] == 200


@pytest.mark.parametrize("stage", UpgradeStage)
def test_only_the_version_with_output_is_active(
    server: HttpServer, health: WorkerHealth, stage: UpgradeStage
) -> None:
    health.role(UpgradeRole(stage, "shop"))
    assert get(server.port, "/health/active")[0] == 503
    health.set_assigned_tasks([])
    assert get(server.port, "/health/ready")[0] == 200
    assert get(server.port, "/health/active")[0] == (503 if stage in SHADOW_STAGES else 200)


def test_the_page_lists_the_other_endpoints_and_nothing_more_is_served(server: HttpServer) -> None:
    status, content_type, body = get(server.port, "/")
    assert (status, content_type) == (200, "text/html; charset=utf-8")
    others = ("/status.json", "/metrics", "/health/live", "/health/ready")
    assert all(f'href="{path}"' in body for path in others)
    assert get(server.port, "/etc/passwd")[0] == 404


@pytest.mark.parametrize("path", ["/", "/status.json", "/metrics"])
def test_a_worker_collects_metrics_when_scraped(
    health: WorkerHealth, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shown, measured = served(health), list[Future[None]]()

    def measure() -> Future[None]:
        shown.metrics.update(DEAD_LETTERS, 1, "of-the-first")
        shown.board.record_dead_letter("of-the-first", 0, 7, "ship", "lost", 1.0)
        measured.append(done := Future())
        if len(measured) == 1:
            done.set_result(None)
        return done

    with HttpServer(ANY_PORT, replace(shown, measure=measure)) as running:
        assert "of-the-first" in get(running.port, path)[2]
        monkeypatch.setattr("onceflow.limits.PAGE_STALE_S", 0.01)
        assert "of-the-first" in get(running.port, path)[2], "a stuck worker is shown as it was"
    assert measured[1].cancelled()


def test_invalid_utf8_is_served_escaped(health: WorkerHealth) -> None:
    shown = served(health)
    shown.board.record_dead_letter("orders", 0, 7, "ship", "no \ud83d", 2.0**62)
    shown.metrics.update(DEAD_LETTERS, 1, "\ud83d")
    with HttpServer(ANY_PORT, shown, HttpSecurity("token")) as running:
        for path, text in (
            ("/", r"no \ud83d"),
            ("/status.json", r"no \\ud83d"),
            ("/metrics", "ud83d"),
        ):
            status, _, body = get(running.port, path, {"Authorization": "Bearer token"})
            assert (status, text in body) == (200, True)


def test_a_stalled_main_thread_is_seen_and_answered() -> None:
    now_s = [0.0]
    health = WorkerHealth(poll_timeout_s=60.0, loop_timeout_s=0.2, clock=lambda: now_s[0])
    answers: list[tuple[int, str, str]] = []
    with HttpServer(ANY_PORT, served(health)) as server:
        assert get(server.port, "/health/live")[0] == 200
        now_s[0] += 0.5

        def ask() -> None:
            answers.append(get(server.port, "/health/live"))

        asking = threading.Thread(target=ask)
        asking.start()
        while asking.is_alive():
            sum(range(1_000))
        asking.join()
    ((status, _, body),) = answers
    assert status == 503
    assert json.loads(body)["reasons"][0]["reason"] == "event_loop_stalled"


def test_a_taken_explicit_port_is_a_configuration_error(
    taken_port: int, health: WorkerHealth
) -> None:
    address = ListenAddress(port=taken_port, origin=ListenAddressOrigin.EXPLICIT)
    server = HttpServer(address, served(health))
    with pytest.raises(ConfigError, match=f"127.0.0.1:{taken_port}, is in use") as caught:
        server.start()
    assert caught.value.exit_code == 2
    server.stop()


def test_a_second_application_in_a_process_uses_a_nearby_port(health: WorkerHealth) -> None:
    with HttpServer(ANY_PORT, served(health)) as first:
        address = ListenAddress(port=first.port, origin=ListenAddressOrigin.EXPLICIT)
        with HttpServer(address, served(health)) as second:
            assert first.port < second.port <= first.port + 64
            assert get(second.port, "/health/live")[0] == 200


def test_a_taken_default_port_moves_on_to_a_free_one(taken_port: int, health: WorkerHealth) -> None:
    address = ListenAddress(port=taken_port, origin=ListenAddressOrigin.DEFAULT)
    with HttpServer(address, served(health)) as server:
        assert taken_port < server.port <= taken_port + 64
        assert get(server.port, "/health/live")[0] == 200


def test_when_no_port_near_the_default_is_free_the_range_is_named(
    taken_port: int, health: WorkerHealth, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_module.limits, "HTTP_PORTS_TRIED_MAX", 0)
    server = HttpServer(ListenAddress(port=taken_port), served(health))
    with pytest.raises(ConfigError, match=f"{taken_port}-{taken_port}"):
        server.start()


def test_a_host_that_is_not_ours_is_a_configuration_error(health: WorkerHealth) -> None:
    address = ListenAddress("192.0.2.1", 0, ListenAddressOrigin.EXPLICIT)
    meant = HttpSecurity(exposure=HttpExposure.ALLOW)
    with pytest.raises(ConfigError, match="cannot be used"):
        HttpServer(address, served(health), meant).start()


def test_stopping_frees_the_port_and_the_thread_and_may_be_repeated(health: WorkerHealth) -> None:
    server = HttpServer(ANY_PORT, served(health))
    server.stop()
    server.start()
    port = server.port
    idle = socket.create_connection(("127.0.0.1", port))
    server.stop()
    server.stop()
    idle.close()
    assert not any(thread.name == "onceflow-http" for thread in threading.enumerate())
    with pytest.raises(ConnectionRefusedError):
        get(port, "/")


@pytest.mark.parametrize("sent", [b"", b"GET / HTTP/1.1\r\nHost: a\r\n", b"GET / HTTP/1.0\r\n\r\n"])
def test_idle_connections_do_not_block_probes(server: HttpServer, sent: bytes) -> None:
    held = [
        socket.create_connection(("127.0.0.1", server.port)) for _ in range(HTTP_CONNECTIONS_MAX)
    ]
    try:
        for connection in held:
            connection.sendall(sent)
        for _ in range(2):
            assert get(server.port, "/health/live")[0] == 200
        held[0].settimeout(WAIT_S)
        while held[0].recv(100_000):
            pass
    finally:
        for connection in held:
            connection.close()


def test_a_connection_in_the_handshake_of_tls_counts_as_well(health: WorkerHealth) -> None:
    protection = HttpSecurity(tls_cert=CERTIFICATES / "tls.crt", tls_key=CERTIFICATES / "tls.key")
    with HttpServer(ANY_PORT, served(health), protection) as server, ExitStack() as held:
        first, *_ = [
            held.enter_context(socket.create_connection(("127.0.0.1", server.port)))
            for _ in range(HTTP_CONNECTIONS_MAX + 1)
        ]
        first.settimeout(WAIT_S)
        assert first.recv(1) == b""


@pytest.mark.parametrize("line", [b"", b"X-A: b\r\n"])
def test_a_connection_without_a_whole_request_is_closed(
    health: WorkerHealth, monkeypatch: pytest.MonkeyPatch, line: bytes
) -> None:
    monkeypatch.setattr(server_module.limits, "HTTP_REQUEST_S_MAX", 0.2)
    with (
        HttpServer(ANY_PORT, served(health)) as server,
        socket.create_connection(("127.0.0.1", server.port)) as slow,
    ):
        slow.sendall(b"GET / HTTP/1.1\r\n")
        slow.settimeout(0.01)
        with suppress(ConnectionError):
            while True:
                with suppress(TimeoutError):
                    assert slow.recv(1) == b""
                    break
                slow.sendall(line)


def test_an_overlong_header_is_rejected(server: HttpServer) -> None:
    status, _, _ = get(server.port, "/", {"X-Long": "a" * (HTTP_HEADER_BYTES_MAX + 1)})
    assert status == 400


def test_a_request_line_may_hold_the_positions_of_many_topics(server: HttpServer) -> None:
    assert get(server.port, "/metrics?after=" + "orders.de%3A0%3A1%2C" * 5000)[0] == 200


@pytest.mark.parametrize("is_chunked", [False, True])
@pytest.mark.parametrize(("excess_bytes", "status"), [(0, 200), (1, 413)])
def test_a_body_is_limited(
    server: HttpServer, *, is_chunked: bool, excess_bytes: int, status: int
) -> None:
    body = b"a" * (HTTP_BODY_BYTES_MAX + excess_bytes)
    with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=WAIT_S)) as client:
        client.request("GET", "/metrics", body=iter([body]) if is_chunked else body)
        assert client.getresponse().status == status


def test_an_unfinished_body_times_out(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_module.limits, "HTTP_REQUEST_S_MAX", 0.01)
    assert get(server.port, "/metrics", {"Content-Length": "1"})[0] == 408


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("127.0.0.1:9464", "127.0.0.1", 9464),
        ("0.0.0.0:80", "0.0.0.0", 80),
        ("9500", "127.0.0.1", 9500),
        (":9500", "127.0.0.1", 9500),
        ("[::1]:0", "::1", 0),
    ],
)
def test_addresses_are_read(text: str, host: str, port: int) -> None:
    address = ListenAddress.parse(text, ListenAddressOrigin.EXPLICIT)
    assert (address.host, address.port) == (host, port)


@pytest.mark.parametrize("text", ["", "host", "host:", "host:x", "h:65536", "h:-1", "h:٣"])
def test_an_invalid_address_is_a_configuration_error(text: str) -> None:
    with pytest.raises(ConfigError, match="host:port"):
        ListenAddress.parse(text, ListenAddressOrigin.EXPLICIT)


@pytest.mark.parametrize("token", ["", "0123456789abcdef"])
@pytest.mark.parametrize("fault", ["fatal", "stall", "login"])
def test_only_a_request_with_the_token_gets_the_text_of_errors(
    health: WorkerHealth, token: str, fault: str
) -> None:
    sources = served(health)
    sources.board.record_dead_letter("orders", 0, 7, "add", "ValueError: card-4111", 1.0)
    if fault == "fatal":
        health.record_fatal_error(KeyError("card-4111"))
    elif fault == "stall":
        health.set_stall_reason("orders[0] is stuck; last error: KeyError: card-4111")
    else:
        health.authentication_failure = lambda: "a login failed 1 s ago: card-4111"
    paths = ("/", "/status.json", "/health/ready", "/health/active")
    with HttpServer(ANY_PORT, sources, HttpSecurity(token)) as server:
        for path in (*paths, "/health/live"):
            for headers in ({}, {"Authorization": "Bearer wrong"}):
                assert "card-4111" not in get(server.port, path, headers)[2]
        for path in paths:
            body = get(server.port, path, {"Authorization": f"Bearer {token}"})[2]
            assert ("card-4111" in body) == bool(token)
            assert "ValueError" in body or path.startswith("/health")


@pytest.mark.parametrize("path", ["/", "/status.json"])
def test_a_diagnostic_that_is_an_error_has_its_text_only_for_the_token(
    health: WorkerHealth, path: str
) -> None:
    sources = served(health)
    sources.board.get_diagnostics = lambda: (
        Diagnostic("ambiguous_time", "births", None, "it has 1984-02-29T04:11", "pass time_zone="),
        Diagnostic("web_loopback_only", "", None, "views listen on loopback", "set web_bind"),
    )
    with HttpServer(ANY_PORT, sources, HttpSecurity("0123456789abcdef")) as server:
        assert "1984" in get(server.port, path, {"Authorization": "Bearer 0123456789abcdef"})[2]
    with HttpServer(ANY_PORT, sources) as server:
        body = get(server.port, path)[2]
    assert "1984" not in body
    assert all(each in body for each in ("births", "pass time_zone=", "views listen on loopback"))
