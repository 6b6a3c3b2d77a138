"""Clients send nothing to a server that they have not verified, unless the user allows it."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager, suppress

import faust
import psycopg
import pytest
from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient
from faust.auth import GSSAPICredentials, SASLCredentials
from faust.types.auth import AuthProtocol

import onceflow
from harness.programs.certificates import CertificateAuthority
from onceflow.demo.postgres_schema import DemoPostgresSchema
from onceflow.engine.adapter.transport import load_settings
from onceflow.errors import ConfigError, Unreachable
from onceflow.http.query_api import QueryClient, StateQuery, Unanswered
from onceflow.kafka.configuration import ClientConfig, ClientHooks, build_admin_config
from onceflow.kafka.errors import ConnectionMonitor
from onceflow.observe.redaction import redact_text
from onceflow.schemas.registry import RegistryClient
from onceflow.sinks.mysql import session as mysql_session
from onceflow.sinks.postgresql import session as postgresql_session
from onceflow.sinks.postgresql.tls import add_tls_defaults

BYTES = 4096
CLIENT_SSL = 1 << 11
OTHER_ABILITIES = 1 << 9 | 1 << 15 | 1 << 19
"""What MySQL says of itself: the protocol of 4.1, its logins, and several kinds of them."""

MYSQL_WANTS_TLS_BYTES = 32
"""Of a first packet without a login, which follows under TLS."""

POSTGRESQL_WANTS_TLS = bytes.fromhex("0000000804d2162f")


def as_mysql(connection, has_tls):
    """Greet; return the login if it comes without TLS."""
    abilities = (OTHER_ABILITIES | CLIENT_SSL * has_tls).to_bytes(4, "little")
    greeting = b"\x0a8.0.40\0" + bytes(4) + b"12345678\0" + abilities[:2] + b"\xff\x02\0"
    greeting += abilities[2:] + b"\x15" + bytes(10) + b"123456789012\0caching_sha2_password\0"
    connection.sendall(len(greeting).to_bytes(3, "little") + b"\0" + greeting)
    # Not more than this packet: the client does not wait before it begins with TLS.
    size = int.from_bytes(connection.recv(4, socket.MSG_WAITALL)[:3], "little")
    answer = connection.recv(size, socket.MSG_WAITALL)
    return b"" if size == MYSQL_WANTS_TLS_BYTES else answer


def as_postgresql(connection, has_tls):
    """Say whether there is TLS; return the login if it comes without."""
    said = connection.recv(BYTES)
    if said != POSTGRESQL_WANTS_TLS:
        return said
    connection.sendall(b"S" if has_tls else b"N")
    return b"" if has_tls else connection.recv(BYTES)


def under_tls(_connection, has_tls):
    assert has_tls
    return b""


@contextmanager
def server(greet, files):
    """A server with a certificate, or without TLS; yields its port and what it was told."""
    told = []
    if files is not None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(files.certificate, files.key)

    def serve():
        while True:
            try:
                connection, _ = listening.accept()
            except OSError:
                return  # the test is over
            # The client returns when the connection closes, so `told` must be complete by then.
            with connection, suppress(OSError), ExitStack() as tls:
                said = greet(connection, files is not None)
                if files is not None and not said:
                    secured = tls.enter_context(context.wrap_socket(connection, server_side=True))
                    said = secured.recv(BYTES)
                if said:
                    told.append(said)

    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = threading.Thread(target=serve)
        serving.start()
        try:
            yield listening.getsockname()[1], told
        finally:
            listening.shutdown(socket.SHUT_RDWR)
            serving.join()


def connect(session):
    """Log in, as far as it goes; return what the driver says then."""
    refused = psycopg.Error, mysql_session.MySQLError
    with session.time_limit(60), pytest.raises(refused) as error:
        session.get_connection()
    return str(error.value)


def mysql(port, authority):
    dsn = f"mysql://shop:secret@127.0.0.1:{port}/shop?ssl_ca={authority}"
    return connect(mysql_session.MySQLSession(mysql_session.parse_dsn(dsn), 1))


def postgresql(port, authority):
    dsn = f"postgresql://shop:secret@127.0.0.1:{port}/shop?sslrootcert={authority}"
    return connect(postgresql_session.PostgreSQLSession(dsn))


def kafka_with(port, options):
    errors = []
    config = ClientConfig(f"127.0.0.1:{port}", options)
    client = AdminClient(build_admin_config(config, hooks=ClientHooks(on_error=errors.append)))
    while not errors:
        client.poll(1)
    return str(errors[0])


def kafka(port, authority):
    return kafka_with(port, {"ssl.ca.location": str(authority)})


def kafka_by_faust(port, authority):
    context = ssl.create_default_context(cafile=authority)
    login = SASLCredentials(username="u", password="p", ssl_context=context)
    app = onceflow.App("strangers", broker="onceflow://localhost:1", broker_credentials=login)
    return kafka_with(port, load_settings(app, app.conf.broker).kafka)


def worker(port, authority):
    async def ask():
        workers = QueryClient("secret", str(authority))
        try:
            with pytest.raises(Unanswered) as error:
                await workers.send_query(f"https://127.0.0.1:{port}", StateQuery("totals", "ann"))
        finally:
            await workers.close()
        return str(error.value.__context__)

    return asyncio.run(ask())


CLIENTS = {
    mysql: as_mysql,
    postgresql: as_postgresql,
    kafka: under_tls,
    kafka_by_faust: under_tls,
    worker: under_tls,
}


@pytest.fixture(scope="module")
def authorities(tmp_path_factory):
    folder = tmp_path_factory.mktemp("authorities")
    return CertificateAuthority(folder, "ours"), CertificateAuthority(folder, "others")


@pytest.mark.parametrize("client", CLIENTS)
def test_nothing_is_sent_to_a_server_with_an_untrusted_certificate(client, authorities):
    ours, others = authorities
    with server(CLIENTS[client], others.files("stranger")) as (port, told):
        assert "certificate verify failed" in client(port, ours.certificate).replace("_", " ")
    assert not told
    with server(CLIENTS[client], ours.files("server")) as (port, told):
        client(port, ours.certificate)
    assert told


@pytest.mark.parametrize("client", [mysql, postgresql])
def test_nothing_is_sent_to_a_server_without_tls(client, authorities):
    with server(CLIENTS[client], None) as (port, told):
        client(port, authorities[0].certificate)
    assert not told


def test_mysql_checks_the_name_of_the_server_where_that_is_wanted(authorities):
    ours = authorities[0]
    with server(as_mysql, ours.files("elsewhere", names="DNS:elsewhere.test")) as (port, told):
        assert "certificate verify failed" in mysql(
            port, f"{ours.certificate}&ssl_verify_identity=true"
        )
        assert not told
        mysql(port, f"{ours.certificate}&ssl_verify_identity=false")
        assert told


@pytest.mark.parametrize(
    "options",
    ["ssl_mode=off", "ssl_verify_identity=1", "ssl_mode=disabled&ssl_verify_identity=true"],
)
def test_an_unclear_mode_of_mysql_is_rejected(options):
    with pytest.raises(ConfigError, match="must be"):
        onceflow.sinks.MySQL(f"mysql://shop@db/shop?{options}", table="sales")


@pytest.fixture(autouse=True)
def _no_defaults_of_this_machine(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


@pytest.fixture
def remote(monkeypatch, authorities):
    """Let the name db.test lead to loopback, and make our CA the system's."""
    resolve = socket.getaddrinfo

    def resolve_to_loopback(_host, *more, **named):
        return resolve("127.0.0.1", *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_to_loopback)
    monkeypatch.setenv("SSL_CERT_FILE", str(authorities[0].certificate))
    monkeypatch.setattr(mysql_session._SharedTlsConnection, "_contexts", {})


def start(session):
    """Open a session as a starting worker does, and return its error."""
    with pytest.raises((ConfigError, Unreachable)) as error, session.connect_for_startup_checks(""):
        pytest.fail("the mock accepts no login")
    return error.value


def remote_mysql(port, options=""):
    dsn = f"mysql://shop:secret@db.test:{port}/shop?{options}"
    return start(mysql_session.MySQLSession(mysql_session.parse_dsn(dsn), 1))


def remote_postgresql(port, options=""):
    dsn = f"postgresql://shop:secret@db.test:{port}/shop?{options}"
    return start(postgresql_session.PostgreSQLSession(dsn))


def several_hosts(port, options=""):
    dsn = f"postgresql://shop:secret@db.test:{port},db2.test:{port}/shop?{options}"
    return start(postgresql_session.PostgreSQLSession(dsn))


REMOTE = {
    remote_mysql: (as_mysql, "ssl_ca=", "ssl_mode=required", "ssl_mode=disabled"),
    remote_postgresql: (as_postgresql, "sslrootcert=", "sslmode=require", "sslmode=disable"),
    several_hosts: (as_postgresql, "sslrootcert=", "sslmode=require", "sslmode=disable"),
}


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize("fault", ["other CA", "other name", "no TLS"])
@pytest.mark.parametrize("client", REMOTE)
def test_a_remote_database_is_verified_and_each_remedy_works(client, fault, authorities):
    greet, trust, unverified, plaintext = REMOTE[client]
    ours, others = authorities
    files = None
    if fault == "other CA":
        files = others.files("db", names="DNS:db.test")
    elif fault == "other name":
        files = ours.files("db", names="DNS:elsewhere.test")
    with server(greet, files) as (port, told):
        error = client(port)
    assert not told
    assert type(error) is ConfigError
    for remedy in (trust, unverified, plaintext):
        assert redact_text(str(error)).count(remedy) == 1
    remedies = {plaintext: True, unverified: files is not None}
    remedies[f"{trust}{others.certificate}"] = fault == "other CA"
    for remedy, logs_in in remedies.items():
        with server(greet, files) as (port, told):
            client(port, remedy)
        assert bool(told) == logs_in, remedy


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize("client", REMOTE)
def test_the_cas_of_the_system_are_trusted(client, authorities):
    with server(REMOTE[client][0], authorities[0].files("db", names="DNS:db.test")) as (port, told):
        client(port)
    assert told


@pytest.mark.usefixtures("remote")
@pytest.mark.parametrize("client", REMOTE)
def test_a_missing_ca_file_is_a_configuration_error(client, authorities, tmp_path):
    greet, trust, *_ = REMOTE[client]
    with server(greet, authorities[0].files("db", names="DNS:db.test")) as (port, told):
        error = client(port, f"{trust}{tmp_path}/missing.crt")
    assert not told
    assert type(error) is ConfigError
    assert "missing.crt" in str(error)


@pytest.mark.usefixtures("remote")
def test_the_demo_verifies_a_remote_database():
    with server(as_postgresql, None) as (port, told), pytest.raises(Unreachable, match="sslmode="):
        DemoPostgresSchema(f"host=db.test port={port} user=shop", "demo").create()
    assert not told


@pytest.mark.parametrize(
    ("parameters", "environ", "mode"),
    [
        ({}, {}, "prefer"),
        ({"host": "/run/postgresql,@abstract,localhost,::1"}, {}, "prefer"),
        ({"host": "localhost", "sslrootcert": "ca.pem"}, {}, "verify-ca"),
        ({"host": "localhost", "sslrootcert": "system"}, {}, "verify-full"),
        ({"host": "db.test", "hostaddr": "127.0.0.1"}, {}, "verify-full"),
        ({"host": "localhost", "hostaddr": "192.0.2.1"}, {}, "verify-full"),
        ({"host": "localhost,db.test"}, {}, "verify-full"),
        ({"host": "db.test", "sslmode": "prefer"}, {}, "prefer"),
        ({"host": "db.test"}, {"PGSSLMODE": "prefer"}, "prefer"),
        ({"host": "db.test"}, {"PGSSLROOTCERT": "ca.pem"}, "verify-full"),
        ({}, {"PGHOST": "db.test"}, "verify-full"),
        ({}, {"PGHOSTADDR": "192.0.2.1"}, "verify-full"),
        ({}, {"PGSERVICE": "remote"}, "verify-full"),
        ({}, {"PGSERVICE": "chosen"}, "prefer"),
        ({"service": "remote"}, {}, "verify-full"),
        ({"service": "remote"}, {"PGSSLMODE": "disable"}, "disable"),
        ({"service": "chosen"}, {}, "prefer"),
        ({"service": "local"}, {}, "prefer"),
        ({"service": "missing"}, {}, None),
    ],
)
def test_the_mode_of_postgresql(parameters, environ, mode, monkeypatch, tmp_path):
    (tmp_path / ".pg_service.conf").write_text(
        "[remote]\nhost=db.test\n[chosen]\nhost=db.test\nsslmode=prefer\n[local]\nhost=localhost\n"
    )
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    assert add_tls_defaults(parameters).get("sslmode") == mode


def test_finding_the_mode_of_postgresql_opens_no_connection():
    with socket.create_server(("127.0.0.1", 0)) as listening:
        add_tls_defaults({"host": "127.0.0.1", "port": listening.getsockname()[1]})
        listening.setblocking(False)
        with pytest.raises(BlockingIOError):
            listening.accept()


def test_postgresql_verifies_an_address_without_a_name_against_the_users_ca_file(tmp_path):
    (tmp_path / ".postgresql").mkdir()
    (tmp_path / ".postgresql" / "root.crt").touch()
    found = add_tls_defaults({"hostaddr": "192.0.2.1"})
    assert found == {"hostaddr": "192.0.2.1", "host": "192.0.2.1", "sslmode": "verify-full"}


@pytest.mark.parametrize(
    ("options", "protocol"),
    [
        ({"linger.ms": "1"}, None),
        ({"ssl.crl.location": "revoked.pem"}, "SSL"),
        ({"enable.ssl.certificate.verification": "true"}, "SSL"),
        ({"ssl.ca.location": "ca.pem", "sasl.username": "ann"}, "SASL_SSL"),
        ({"oauth_cb": print}, "SASL_SSL"),
        ({"ssl.ca.location": "ca.pem", "security.protocol": "PLAINTEXT"}, "PLAINTEXT"),
    ],
)
def test_security_options_of_kafka_imply_tls(options, protocol):
    assert ClientConfig("127.0.0.1:1", options).options.get("security.protocol") == protocol


def test_the_credentials_of_faust_use_tls_unless_the_user_chooses_plaintext():
    def protocol(login, query=""):
        app = faust.App(
            "strangers", broker=f"onceflow://localhost:1{query}", broker_credentials=login
        )
        options = load_settings(app, app.conf.broker).kafka
        return ClientConfig("127.0.0.1:1", options).options["security.protocol"]

    login = SASLCredentials(username="u", password="p")
    assert protocol(login) == protocol(GSSAPICredentials()) == "SASL_SSL"
    assert protocol(login, "?kafka.security.protocol=SASL_PLAINTEXT") == "SASL_PLAINTEXT"
    login.protocol = AuthProtocol.SASL_PLAINTEXT
    assert protocol(login) == "SASL_PLAINTEXT"


def test_an_untrusted_certificate_is_remembered_if_it_comes_as_a_transport_error():
    monitor = ConnectionMonitor()
    monitor(KafkaError(KafkaError._TRANSPORT, "SSL routines::certificate verify failed"))
    monitor(KafkaError(KafkaError._ALL_BROKERS_DOWN, "1/1 brokers are down"))
    assert "set ssl.ca.location" in str(monitor.build_timeout_error("cluster id", 1))


def test_an_untrusted_broker_is_reported_with_both_remedies(authorities):
    ours, others = authorities
    monitor = ConnectionMonitor()
    with server(under_tls, others.files("stranger")) as (port, _):
        config = ClientConfig(f"127.0.0.1:{port}", {"ssl.ca.location": str(ours.certificate)})
        client = AdminClient(build_admin_config(config, hooks=ClientHooks(on_error=monitor)))
        while not monitor.count:
            client.poll(1)
        del client
    message = redact_text(str(monitor.build_timeout_error("cluster id", 1)))
    assert "set ssl.ca.location" in message
    assert "enable.ssl.certificate.verification=false" in message


def test_an_untrusted_registry_is_reported_with_both_remedies(authorities):
    with server(under_tls, authorities[1].files("stranger")) as (port, told):
        client = RegistryClient(f"https://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=r"schema_registry_tls.*http://"):
            client.check_connection()
        client.close()
    assert not told


@pytest.mark.parametrize("urls", ["http://127.0.0.1:1", "https://127.0.0.1:1, HTTP://127.0.0.1:2"])
def test_certificates_for_a_registry_without_tls_are_rejected(urls):
    with pytest.raises(ConfigError, match="https://"):
        RegistryClient(urls, tls="certificates")
