"""Access control of the status server, and the protection that each address requires."""

from __future__ import annotations

import base64
import http.client
import socket
import ssl
from pathlib import Path

import pytest

from onceflow.errors import ConfigError
from onceflow.http.access_control import HttpSecurity, parse_auth_token
from onceflow.http.server import HttpDataSources, HttpServer, ListenAddress, ListenAddressOrigin
from onceflow.loopback import is_loopback
from onceflow.observe.health import WorkerHealth
from onceflow.observe.metrics import WorkerMetrics
from onceflow.observe.status_page_data import WorkerStatusTracker
from onceflow.settings import HttpExposure, Settings

TOKEN = "correct-horse-battery"
CERTIFICATES = Path(__file__).parents[3] / "harness" / "certificates" / "ours"
LOOPBACK = ListenAddress(port=0, origin=ListenAddressOrigin.EXPLICIT)


def protection(**values) -> HttpSecurity:
    names = {"token": None, "token_file": None, "tls_cert": None, "tls_key": None}
    return HttpSecurity.from_settings(**(names | {"exposure": HttpExposure.REFUSE} | values))


def serving(protection: HttpSecurity) -> HttpServer:
    health = WorkerHealth()
    return HttpServer(
        LOOPBACK, HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health)), protection
    )


def asked(
    connection: http.client.HTTPConnection,
    path: str,
    authorization: str | None = None,
    host: str = "localhost",
):
    headers = {"Host": host}
    if authorization is not None:
        headers["Authorization"] = authorization
    try:
        connection.request("GET", path, headers=headers)
        answer = connection.getresponse()
        return answer.status, answer.headers, answer.read().decode()
    finally:
        connection.close()


def basic(password: str) -> str:
    return "Basic " + base64.b64encode(f"anybody:{password}".encode()).decode()


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "::1", "localhost"])
def test_a_loopback_address_needs_no_protection(host: str):
    assert is_loopback(host)
    HttpSecurity().check_listen_address(host)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "10.1.2.3", "worker-7.example.org"])
def test_other_addresses_are_rejected_unless_protected_or_explicitly_allowed(host: str):
    assert not is_loopback(host)
    with pytest.raises(ConfigError, match=r"http_tls_cert.* and a token") as caught:
        HttpSecurity().check_listen_address(host)
    assert caught.value.exit_code == 2
    assert "http_exposure=allow" in str(caught.value)
    with pytest.raises(ConfigError, match=r"without TLS \(http_tls_cert"):
        HttpSecurity(token=TOKEN).check_listen_address(host)
    with pytest.raises(ConfigError, match=r"without a token \(http_token_file"):
        HttpSecurity(tls_cert=Path("c"), tls_key=Path("k")).check_listen_address(host)
    HttpSecurity(TOKEN, Path("c"), Path("k")).check_listen_address(host)
    HttpSecurity(exposure=HttpExposure.ALLOW).check_listen_address(host)


def test_a_url_that_would_send_the_query_token_in_cleartext_is_detected():
    clear = "http://shop-1:9464"
    assert HttpSecurity(rows_token=TOKEN).exposes_query_token(clear)
    for url in ("", "https://shop-1:9464", "http://localhost:9464", "http://[::1]:9464"):
        assert not HttpSecurity(rows_token=TOKEN).exposes_query_token(url)
    assert not HttpSecurity().exposes_query_token(clear)
    assert not HttpSecurity(rows_token=TOKEN, exposure=HttpExposure.ALLOW).exposes_query_token(
        clear
    )


def test_an_unprotected_address_is_rejected_before_anything_listens():
    health = WorkerHealth()
    board = HttpDataSources(WorkerMetrics(), health, WorkerStatusTracker(health))
    server = HttpServer(ListenAddress("0.0.0.0", 0, ListenAddressOrigin.EXPLICIT), board)
    with pytest.raises(ConfigError, match="no records were processed"):
        server.start()
    assert server.port == 0


def test_readers_need_the_token_and_probes_do_not():
    with serving(protection(token=TOKEN)) as server:

        def ask(path: str, authorization: str | None = None):
            connection = http.client.HTTPConnection("127.0.0.1", server.port)
            return asked(connection, path, authorization)

        for path in ("/", "/status.json", "/metrics", "/nothing"):
            status, headers, body = ask(path)
            assert status == 401
            assert headers["WWW-Authenticate"].startswith("Basic")
            assert "http_token_file" in body
            assert TOKEN not in body
            for wrong in ("Bearer wrong", basic("wrong"), "Bearer", "Basic %%%", f"Digest {TOKEN}"):
                assert ask(path, wrong)[0] == 401, (path, wrong)
            expected = 404 if path == "/nothing" else 200
            assert ask(path, f"Bearer {TOKEN}")[0] == expected
            assert ask(path, basic(TOKEN))[0] == expected
        assert ask("/health/live")[0] == 200
        assert ask("/health/ready")[0] == 503


@pytest.mark.parametrize(
    ("host", "status"),
    [
        *((name, 200) for name in ("localhost", "LOCALHOST.:9464", "shop.localhost:80", "")),
        *((name, 200) for name in ("127.0.0.1:9464", "127.1", "[::1]:9464", "192.0.2.7")),
        *((name, 200) for name in (socket.gethostname(), "host.docker.internal:9464")),
        *((name, 421) for name in ("attacker.example", "attacker.example:9464")),
        *((name, 421) for name in ("localhost.attacker.example", "127.0.0.1.attacker.example")),
    ],
)
def test_a_website_cannot_read_loopback_under_its_own_name(host: str, status: int):
    with serving(protection()) as server:
        for path in ("/status.json", "/metrics", "/health/live"):
            connection = http.client.HTTPConnection("127.0.0.1", server.port)
            found, _, body = asked(connection, path, host=host)
            assert found == status
            assert (status == 200) == ("http_token_file" not in body)


def test_with_a_token_or_beyond_loopback_any_host_name_is_accepted():
    name = "worker-1.shop.svc:9464"
    assert HttpSecurity().is_dns_rebinding_suspected("127.0.0.1", name)
    assert not HttpSecurity(TOKEN).is_dns_rebinding_suspected("127.0.0.1", name)
    assert not HttpSecurity().is_dns_rebinding_suspected("0.0.0.0", name)
    assert not HttpSecurity().is_dns_rebinding_suspected("10.1.2.3", name)


def test_a_token_is_read_from_both_auth_schemes_and_no_other():
    assert parse_auth_token(f"bearer  {TOKEN} ") == TOKEN
    assert parse_auth_token(basic("with:colon")) == "with:colon"
    assert parse_auth_token("Basic //8=") == ""
    assert parse_auth_token("") == ""
    assert not HttpSecurity(TOKEN).is_authorized("/", "Bearer \udcff")


def test_tls_uses_the_configured_files():
    files = {"tls_cert": str(CERTIFICATES / "tls.crt"), "tls_key": str(CERTIFICATES / "tls.key")}
    context = ssl.create_default_context(cafile=CERTIFICATES / "ca.crt")
    context.check_hostname = False
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python 3.13 asks the test's CA for more
    with serving(protection(**files)) as server:
        assert server.url == f"https://127.0.0.1:{server.port}/"
        connection = http.client.HTTPSConnection("127.0.0.1", server.port, context=context)
        assert asked(connection, "/health/live")[0] == 200
        plain = http.client.HTTPConnection("127.0.0.1", server.port)
        with pytest.raises((http.client.HTTPException, OSError)):
            asked(plain, "/health/live")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"token": TOKEN, "token_file": "t"}, "both set"),
        ({"tls_cert": "c"}, "Set both or neither"),
        ({"token": "short"}, "at least 16 characters"),
        ({"token": "ä" * 20}, "ASCII"),
        ({"token_file": "absent"}, r"absent \(http_token_file\) cannot be read"),
    ],
)
def test_settings_that_contradict_or_cannot_be_used_are_rejected(values, message):
    with pytest.raises(ConfigError, match=message):
        protection(**values)


def test_a_token_comes_from_a_file_and_an_empty_one_is_rejected(tmp_path):
    file = tmp_path / "token"
    file.write_text(f"{TOKEN}\n")
    found = protection(token_file=str(file))
    assert found.token == TOKEN
    assert TOKEN not in repr(found)
    file.write_text("\n")
    with pytest.raises(ConfigError, match="is empty"):
        protection(token_file=str(file))


def test_tls_files_that_cannot_be_used_are_named(tmp_path):
    damaged = tmp_path / "tls.crt"
    damaged.write_text("no certificate")
    found = protection(tls_cert=str(damaged), tls_key=str(CERTIFICATES / "tls.key"))
    with pytest.raises(ConfigError, match=r"tls\.crt.*cannot be used"):
        serving(found).start()


def test_the_settings_never_print_the_token():
    settings = Settings.load(
        {"http_tls_cert": "c", "http_tls_key": "k", "http_exposure": "allow"},
        {"ONCEFLOW_HTTP_TOKEN": TOKEN, "ONCEFLOW_HTTP_TOKEN_FILE": "mounted"},
    )
    assert settings.http_token == TOKEN
    shown = {row.name: row.value for row in settings.explain()}
    assert shown["http_token"] == "********"
    assert shown["http_token_file"] == "mounted"
    assert TOKEN not in repr(settings)
    with pytest.raises(ConfigError) as caught:
        Settings.load({"http_token": [TOKEN]}, {})
    assert TOKEN not in str(caught.value)
