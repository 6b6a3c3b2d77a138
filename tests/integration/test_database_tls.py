"""Sinks verify a real PostgreSQL and MariaDB beyond loopback, and the error's remedies work."""

from __future__ import annotations

import os
import shutil
import socket

import pytest

from harness.databases.mariadb_server import MariadbServer
from harness.databases.postgres_server import PostgresServer
from harness.databases.server_process import serve
from harness.programs.certificates import create_self_signed
from onceflow.errors import ConfigError
from onceflow.sinks.mysql.session import MySQLSession, parse_dsn
from onceflow.sinks.postgresql.session import PostgreSQLSession

HOST = "db.test"


def create_certificate(server):
    certificate, key = create_self_signed(server.process.folder, HOST)
    if server.process.user is not None:
        shutil.chown(key, server.process.user)
    return certificate, key


class Postgres:
    trust = "sslrootcert="
    unverified = "sslmode=require"
    plaintext = "sslmode=disable"

    def __init__(self):
        self.server = PostgresServer()
        self.certificate, key = create_certificate(self.server)
        self.server.settings |= {
            "ssl": "on",
            "ssl_cert_file": self.certificate,
            "ssl_key_file": key,
        }

    def is_encrypted(self, host, options=""):
        port = self.server.process.port
        session = PostgreSQLSession(f"postgresql://onceflow@{host}:{port}/postgres?{options}")
        return query(session, "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()")


class Mariadb:
    trust = "ssl_ca="
    unverified = "ssl_mode=required"
    plaintext = "ssl_mode=disabled"

    def __init__(self):
        self.server = MariadbServer()
        self.certificate, key = create_certificate(self.server)
        self.server.options += [f"--ssl-cert={self.certificate}", f"--ssl-key={key}"]

    def is_encrypted(self, host, options=""):
        session = MySQLSession(
            parse_dsn(f"mysql://root@{host}:{self.server.port}/mysql?{options}"), 1
        )
        return bool(query(session, "SHOW SESSION STATUS LIKE 'Ssl_cipher'"))


def query(session, statement):
    """Connect as a starting worker does, and return the last column of a query's only row."""
    with session.connect_for_startup_checks("sales"):
        [row] = session.execute(statement)
    session.disconnect()
    return row[-1]


@pytest.fixture(scope="module", params=[Postgres, Mariadb])
def database(request):
    """A server on loopback with a self-signed certificate for `HOST`."""
    made = request.param()
    for _ in serve(made.server):
        yield made


@pytest.fixture(autouse=True)
def _all_names_lead_to_loopback(monkeypatch, tmp_path):
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _host, *more, **named: resolve("127.0.0.1", *more, **named)
    )
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


def test_an_untrusted_server_is_refused_and_each_remedy_works(database):
    with pytest.raises(ConfigError, match="certificate verify failed") as error:
        database.is_encrypted(HOST)
    for remedy in (database.trust, database.unverified, database.plaintext):
        assert remedy in str(error.value)
    assert database.is_encrypted(HOST, f"{database.trust}{database.certificate}")
    assert database.is_encrypted(HOST, database.unverified)
    assert not database.is_encrypted(HOST, database.plaintext)


def test_a_trusted_certificate_must_have_the_name_of_a_host_beyond_loopback(database):
    trusted = f"{database.trust}{database.certificate}"
    with pytest.raises(ConfigError, match="use a host name from its certificate"):
        database.is_encrypted("other.test", trusted)
    assert database.is_encrypted("127.0.0.1", trusted)


def test_loopback_needs_no_trust(database):
    assert database.is_encrypted("127.0.0.1")
