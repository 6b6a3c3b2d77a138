"""Tokens are cached per process, and a failed login is final only for unproven credentials."""

from __future__ import annotations

import base64
import json
import os
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from confluent_kafka import Consumer, KafkaException, Producer
from confluent_kafka import KafkaError as K
from confluent_kafka.admin import AdminClient

from onceflow.environment import env
from onceflow.errors import ConfigError, Unreachable
from onceflow.kafka import oauth_tokens
from onceflow.kafka.authentication_state import FAILURE_REPORTED_S
from onceflow.kafka.configuration import (
    ClientConfig,
    ClientHooks,
    build_admin_config,
    build_reader_config,
)
from onceflow.kafka.errors import ConnectionMonitor
from onceflow.observe.health import WorkerHealth

OAUTH = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "OAUTHBEARER"}
WRONG = "SASL authentication error: Authentication failed: Invalid username or password"


def jwt(**claims) -> str:
    parts = (json.dumps(each).encode() for each in ({"alg": "none"}, claims))
    return ".".join(base64.urlsafe_b64encode(each).decode().rstrip("=") for each in parts) + "."


class Clock:
    """Virtual time, in which threads run only when the test lets them."""

    def __init__(self) -> None:
        self.now_s = 1_000.0
        self.threads = []
        self.is_hanging = False

    def start_thread(self, target, _name) -> None:
        if self.is_hanging:
            self.threads.append(target)
        else:
            target()


@pytest.fixture(autouse=True)
def join_token_fetches():
    """A fetch logs its failure after it has woken the caller, which may be in the next test."""
    yield
    for thread in threading.enumerate():
        if thread.name == "onceflow-token":
            thread.join()


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(env, "time", lambda: clock.now_s)
    monkeypatch.setattr(env, "monotonic", lambda: clock.now_s)
    monkeypatch.setattr(env, "start_thread", clock.start_thread)
    return clock


class Service:
    """A token callback whose tokens are numbered and last 100 s."""

    def __init__(self) -> None:
        self.calls = 0
        self.instead = None

    def __call__(self, _config):
        self.calls += 1
        if isinstance(self.instead, BaseException):
            raise self.instead
        return self.instead or (f"token-{self.calls}", env.time() + 100)


@pytest.fixture
def service():
    return Service()


@pytest.fixture
def config(service, unique):
    return ClientConfig(f"{unique('broker')}:1", {**OAUTH, "oauth_cb": service})


def leased(config: ClientConfig) -> str:
    """Return the token that a new client gets."""
    token, expiry_s, *_ = build_admin_config(config)["oauth_cb"](None)
    assert expiry_s > env.time(), "librdkafka would not store it"
    return token


def report(config: ClientConfig, error: K) -> ConnectionMonitor:
    connection = ConnectionMonitor()
    callback = build_admin_config(config, hooks=ClientHooks(on_error=connection))["error_cb"]
    callback(error)
    callback(K(K._ALL_BROKERS_DOWN, "1/1 brokers are down"))
    return connection


def test_clients_share_a_token_that_is_refreshed_after_half_of_its_lifetime(clock, config):
    assert leased(config) == "token-1"
    clock.now_s += 49
    assert leased(ClientConfig(config.bootstrap_servers, dict(config.options))) == "token-1"
    clock.now_s += 2
    assert leased(config) == "token-2"


@pytest.mark.parametrize(
    "instead",
    [
        ConnectionError("no answer"),
        SystemExit(1),
        "hunter2",
        ("hunter2", "soon"),
        (b"hunter2", 9e9),
        ("", 9e9),
        ("hunter2\0", 9e9),
        ("hunter2", 60),
        ("hunter2", float("nan")),
        ("hunter2", 9e9, "", {"auth": "x"}),
        ("hunter2", 9e9, "", {"pool": 7}),
    ],
)
def test_a_failed_refresh_keeps_the_token_and_is_retried_with_backoff(
    clock, config, service, caplog, instead
):
    leased(config)
    config.authentication.record_success()
    clock.now_s += 50
    service.instead = instead
    for _ in range(100):
        assert leased(config) == "token-1"
        clock.now_s += 1
    assert 10 < service.calls < 20
    assert caplog.text.count("token_refresh_failed") == 4
    assert "fetching an OAuth token failed" in config.authentication.describe_failure()
    assert "hunter2" not in caplog.text + config.authentication.describe_failure()
    service.instead = None
    clock.now_s += oauth_tokens.RETRY_S_MAX
    assert leased(config) == f"token-{service.calls}"
    assert config.authentication.describe_failure() == ""


def test_a_hanging_callback_is_reported_and_called_again(clock, config, caplog):
    leased(config)
    clock.now_s += 50
    clock.is_hanging = True
    assert [leased(config), leased(config), len(clock.threads)] == ["token-1", "token-1", 1]
    clock.now_s += oauth_tokens.FETCH_S_MAX
    assert leased(config) == "token-1"
    assert "TimeoutError" in caplog.text
    clock.threads[1]()
    assert (leased(config), config.authentication.describe_failure()) == ("token-2", "")


def test_the_callbacks_error_is_a_warning_in_health_without_its_secrets(clock, config, service):
    secret = jwt(sub="shop")
    service.instead = OSError(f"POST ?client_secret=hunter2 returned {secret}")
    leased(config)
    health = WorkerHealth()
    health.authentication_failure = config.authentication.describe_failure
    health.set_assigned_tasks([])
    verdict = health.check_readiness()
    [warning] = verdict.document["warnings"]
    assert (verdict.ok, warning["reason"]) == (True, "authentication_failing")
    assert "OSError: POST" in warning["why"]
    assert "hunter2" not in warning["why"]
    assert secret not in warning["why"]


def test_a_rejected_token_is_replaced_before_its_time(clock, config):
    leased(config)
    config.authentication.record_success()
    clock.now_s += oauth_tokens.RETRY_S_MAX
    report(config, K(K._AUTHENTICATION, '{"status":"invalid_token"}'))
    assert leased(config) == "token-2"


def test_a_broken_callback_is_a_configuration_error_at_the_first_start(clock, config, service):
    service.instead = NameError("boto3")
    with pytest.raises(ConfigError, match="NameError: boto3"):
        leased(config)


def test_a_token_outage_at_the_first_start_is_no_configuration_error(clock, config, service):
    service.instead = ConnectionError("no answer")
    error = report(config, K(K._AUTHENTICATION, "invalid_token")).build_timeout_error(
        "cluster id", 90
    )
    assert type(error) is Unreachable
    assert "ConnectionError: no answer" in str(error)


@pytest.mark.parametrize(
    ("code", "text", "is_final"),
    [
        (K._AUTHENTICATION, WRONG, True),
        (K._AUTHENTICATION, "SASL authentication error: [7d0a]: Access denied", True),
        (K._AUTHENTICATION, "handshake failed: Broker: Unsupported SASL mechanism", True),
        (K._AUTHENTICATION, "Failed to acquire SASL OAUTHBEARER token: invalid_client", True),
        (K._TRANSPORT, "Receive failed: tlsv13 alert certificate required", True),
        (K._AUTHENTICATION, "SASL authentication error: [c4c1]: Too many connects", False),
        (K._AUTHENTICATION, "handshake failed: Local: Broker transport failure", False),
        (K._AUTHENTICATION, "Failed to acquire SASL OAUTHBEARER token: timed out", False),
        (K._SSL, "SSL handshake failed: unexpected eof while reading", False),
    ],
)
def test_a_failed_login_is_final_only_before_the_first_success(
    clock, unique, caplog, code, text, is_final
):
    config = ClientConfig(f"{unique('broker')}:1")
    assert (report(config, K(code, text)).get_auth_error("start") is not None) == is_final
    config.authentication.record_success()
    for _ in range(3):
        assert type(report(config, K(code, text)).build_timeout_error("later", 1)) is Unreachable
    assert caplog.text.count("authentication_failed") == 1
    assert "a login failed" in config.authentication.describe_failure()
    clock.now_s += FAILURE_REPORTED_S
    assert config.authentication.describe_failure() == ""


def test_a_success_proves_only_its_own_credentials(unique):
    right = ClientConfig(f"{unique('broker')}:1", {"sasl.password": "right"})
    right.authentication.record_success()
    wrong = ClientConfig(right.bootstrap_servers, {"sasl.password": "wrong"})
    assert type(report(wrong, K(K._AUTHENTICATION, WRONG)).get_auth_error("start")) is ConfigError


def test_a_restarted_worker_retries_a_rejected_login(unique, monkeypatch):
    monkeypatch.setattr(env, "was_restarted", True)
    config = ClientConfig(f"{unique('broker')}:1")
    assert report(config, K(K._AUTHENTICATION, WRONG)).get_auth_error("start") is None


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_does_not_inherit_the_cache(config):
    inherited = config.authentication
    child = os.fork()
    if not child:
        os._exit(config.authentication is inherited)
    assert os.waitpid(child, 0)[1] == 0


def test_concurrent_clients_wait_for_a_single_fetch(config, service):
    found = []
    threads = [threading.Thread(target=lambda: found.append(leased(config))) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert found == ["token-1"] * 8


@pytest.mark.parametrize("kind", [AdminClient, Consumer, Producer])
def test_a_client_is_usable_while_its_constructor_sleeps(config, kind):
    settings = build_reader_config(config) if kind is Consumer else build_admin_config(config)
    del settings["bootstrap.servers"]
    with env.kafka_client(kind, settings) as client:
        client.poll(0)
    with pytest.raises(KafkaException, match="No such configuration property"):
        env.kafka_client(kind, settings | {"no.such.option": 1})


class Provider(BaseHTTPRequestHandler):
    """An OIDC token endpoint that knows one client."""

    def do_POST(self) -> None:
        self.server.forms.append(self.rfile.read(int(self.headers["Content-Length"])))
        is_known = self.headers["Authorization"] == "Basic " + base64.b64encode(b"shop:s").decode()
        granted = {"access_token": jwt(exp=time.time() + 600), "expires_in": 1}
        self.send_response(200 if is_known else 401)
        self.end_headers()
        self.wfile.write(json.dumps(granted if is_known else {"error": "invalid_client"}).encode())

    def log_message(self, *_) -> None:
        pass


@pytest.fixture
def provider():
    with HTTPServer(("127.0.0.1", 0), Provider) as server:
        server.forms = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


def oidc(provider, **more: str) -> ClientConfig:
    options = {
        "method": "oidc",
        "token.endpoint.url": f"http://127.0.0.1:{provider.server_port}/token",
        "client.id": "shop",
        "client.secret": "s",
        **more,
    }
    return ClientConfig("broker:1", OAUTH | {f"sasl.oauthbearer.{n}": options[n] for n in options})


def test_oidc_tokens_come_from_the_cache(provider):
    config = oidc(provider, scope="read write", extensions="logicalCluster=lkc-1,pool=p")
    assert leased(config) == leased(config)
    assert provider.forms == [b"grant_type=client_credentials&scope=read%20write"]
    token = config.authentication.tokens.get_token()
    assert token.extensions == {"logicalCluster": "lkc-1", "pool": "p"}
    assert token.expiry_unix_s == oauth_tokens.parse_token_expiry(token.value)
    assert "sasl.oauthbearer.method" not in build_admin_config(config)


def test_a_wrong_oidc_secret_is_a_configuration_error(provider):
    with pytest.raises(ConfigError, match=r"HTTP 401.*invalid_client"):
        leased(oidc(provider, **{"client.secret": "wrong"}))


def test_other_oidc_variants_are_left_to_librdkafka(provider):
    settings = build_admin_config(oidc(provider, **{"assertion.file": "assertion.jwt"}))
    assert (settings["sasl.oauthbearer.method"], "oauth_cb" in settings) == ("oidc", False)
