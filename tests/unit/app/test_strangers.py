"""Clients configured with a CA send nothing to servers that it does not verify."""

from __future__ import annotations

import asyncio
import socket
import ssl
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import certifi
import psycopg
import pytest
from confluent_kafka.admin import AdminClient
from faust.auth import SASLCredentials

import onceflow
from harness.programs.certificates import CertificateAuthority
from onceflow.engine.adapter.transport import load_settings
from onceflow.errors import ConfigError
from onceflow.http.query_api import QueryClient, StateQuery, Unanswered
from onceflow.kafka.configuration import ClientConfig, ClientHooks, build_admin_config
from onceflow.schemas.registry import RegistryClient
from onceflow.sinks.mysql import session as mysql_session
from onceflow.sinks.postgresql import session as postgresql_session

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
    return kafka_with(port, {"security.protocol": "SSL", "ssl.ca.location": str(authority)})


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


@pytest.mark.parametrize("options", ["ssl_verify_identity=true", "ssl_ca=x&ssl_verify_identity=1"])
def test_host_name_verification_requires_a_ca_and_a_valid_flag(options):
    with pytest.raises(ConfigError, match=r"requires ssl_ca|must be true or false"):
        mysql_session.parse_dsn(f"mysql://shop@db/shop?{options}")


def test_a_chosen_mode_of_postgresql_stays(monkeypatch):
    def mode(dsn):
        return postgresql_session.PostgreSQLSession(dsn)._parameters.get("sslmode")

    monkeypatch.delenv("PGSSLMODE", raising=False)
    assert mode("host=db") is None
    assert mode("host=db sslrootcert=ca.pem") == "verify-ca"
    assert mode("host=db sslrootcert=ca.pem sslmode=prefer") == "prefer"
    assert mode("host=db sslrootcert=system") is None
    monkeypatch.setenv("PGSSLROOTCERT", "ca.pem")
    assert mode("host=db") == "verify-ca"
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    assert mode("host=db") is None


def test_certificates_without_tls_are_rejected_only_if_a_secret_would_be_exposed(caplog, tmp_path):
    ClientConfig("127.0.0.1:1", {"ssl.ca.location": "ca.pem", "security.protocol": "PLAINTEXT"})
    assert "tls_not_used" not in caplog.text
    ClientConfig("127.0.0.1:1", {"ssl.crl.location": "revoked.pem"})
    (tmp_path / "ca.crt").write_bytes(Path(certifi.where()).read_bytes())
    RegistryClient("http://127.0.0.1:1", tls=str(tmp_path))
    assert caplog.text.count("tls_not_used") == 2
    with pytest.raises(ConfigError, match="https://"):
        RegistryClient("https://ann:secret@127.0.0.1:1,http://127.0.0.1:2", tls="certificates")
    with pytest.raises(ConfigError, match="https://"):
        RegistryClient("http://127.0.0.1:1", token="secret", tls="certificates")
