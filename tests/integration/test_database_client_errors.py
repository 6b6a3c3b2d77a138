"""``transient=is_transient_error`` and the errors that real database clients raise."""

import asyncio
import signal
import socket
from contextlib import closing, suppress

import asyncpg
import django.apps
import django.db
import psycopg
import pymysql
import pytest
import redis
import sqlalchemy
from django.conf import UserSettingsHolder, global_settings, settings
from redis._parsers import BaseParser
from sqlalchemy.ext.asyncio import create_async_engine

import onceflow
from harness.databases.server_process import ServerProcess
from harness.programs.prerequisites import require_program
from onceflow.decisions.outage_evidence import FailureCause
from onceflow.engine.failures.client_errors import is_read_only_error
from onceflow.engine.failures.service_errors import find_failure_cause


def open_psycopg(port):
    connection = psycopg.connect(
        f"postgresql://onceflow@127.0.0.1:{port}/postgres", autocommit=True
    )
    return connection.execute, connection.close


def open_pymysql(port):
    connection = pymysql.connect(host="127.0.0.1", port=port, user="root", ssl_disabled=True)
    return lambda statement: connection.cursor().execute(statement), connection.close


def open_asyncpg(port, runner):
    connection = runner.run(asyncpg.connect(f"postgresql://onceflow@127.0.0.1:{port}/postgres"))
    return lambda statement: runner.run(connection.execute(statement)), connection.terminate


def open_sqlalchemy(url):
    engine = sqlalchemy.create_engine(url, isolation_level="AUTOCOMMIT")

    def execute(statement):
        with engine.connect() as connection:
            connection.exec_driver_sql(statement)

    return execute, engine.dispose


def open_async_sqlalchemy(url, runner):
    engine = create_async_engine(url, isolation_level="AUTOCOMMIT")

    async def execute(statement):
        async with engine.connect() as connection:
            await connection.exec_driver_sql(statement)

    return lambda statement: runner.run(execute(statement)), lambda: runner.run(engine.dispose())


def open_django(port):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "onceflow"}
    handler = django.db.ConnectionHandler(
        {"default": {**database, "HOST": "127.0.0.1", "PORT": port}}
    )
    return lambda statement: handler["default"].cursor().execute(statement), handler.close_all


_POSTGRES = "postgresql+{}://onceflow@127.0.0.1:{}/postgres"
POSTGRES_CLIENTS = {
    "psycopg": lambda port, _: open_psycopg(port),
    "asyncpg": open_asyncpg,
    "SQLAlchemy": lambda port, _: open_sqlalchemy(_POSTGRES.format("psycopg", port)),
    "async SQLAlchemy": lambda port, runner: open_async_sqlalchemy(
        _POSTGRES.format("asyncpg", port), runner
    ),
    "Django": lambda port, _: open_django(port),
}
MYSQL_CLIENTS = {
    "PyMySQL": lambda port, _: open_pymysql(port),
    "SQLAlchemy": lambda port, _: open_sqlalchemy(
        f"mysql+pymysql://root@127.0.0.1:{port}?ssl_disabled=true"
    ),
}


@pytest.fixture
def runner(monkeypatch):
    monkeypatch.setitem(vars(settings), "_wrapped", UserSettingsHolder(global_settings))
    monkeypatch.setattr(django.apps.apps, "ready", True)
    with asyncio.Runner() as runner:
        yield runner


def catch(function, *arguments):
    with pytest.raises(Exception) as caught:  # noqa: PT011 - each client has its own
        function(*arguments)
    return caught.value


def check_outage(clients, port, runner, stop):
    """Stop the server under open connections, and check the errors of these and of new ones."""
    opened = {name: each(port, runner) for name, each in clients.items()}
    for execute, _ in opened.values():
        execute("SELECT 1")
    stop()
    for name, (execute, close) in opened.items():
        for _ in range(2):
            error = catch(execute, "SELECT 1")
            assert onceflow.is_transient_error(error), (name, error)
        with suppress(Exception):
            close()
        error = catch(lambda name=name: clients[name](port, runner)[0]("SELECT 1"))
        assert find_failure_cause(error) is FailureCause.OUTAGE, (name, error)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_stopped_postgresql_is_an_outage(private_postgres, runner, is_killed):
    process = private_postgres.process
    stop = process.kill if is_killed else lambda: process.end(signal.SIGINT)
    check_outage(POSTGRES_CLIENTS, process.port, runner, stop)


def test_a_stopped_mariadb_is_an_outage(mariadb, runner):
    try:
        check_outage(
            MYSQL_CLIENTS, mariadb.port, runner, lambda: mariadb.process.end(signal.SIGTERM)
        )
    finally:
        mariadb.start()


@pytest.mark.parametrize("client", POSTGRES_CLIENTS)
def test_postgresql_errors_of_a_statement(postgres, runner, client):
    execute, close = POSTGRES_CLIENTS[client](postgres.process.port, runner)
    for statement in ("SELECT 1 / 0", "SELECT 'connection failed'::int", "SELECT * FROM missing"):
        assert find_failure_cause(catch(execute, statement)) is None
    execute("SET default_transaction_read_only = on")
    assert find_failure_cause(catch(execute, "CREATE TABLE t ()")) is FailureCause.OUTAGE
    execute("SET statement_timeout = 200")
    assert find_failure_cause(catch(execute, "SELECT pg_sleep(60)")) is FailureCause.UNKNOWN
    close()


@pytest.mark.parametrize("client", MYSQL_CLIENTS)
def test_mysql_errors_of_a_statement(mariadb, runner, client):
    execute, close = MYSQL_CLIENTS[client](mariadb.port, runner)
    for statement in ("SELECT missing", "SELEKT"):
        assert find_failure_cause(catch(execute, statement)) is None
    too_large = f"SELECT '{'x' * 17 * 2**20}'"
    assert find_failure_cause(catch(execute, too_large)) in {None, FailureCause.UNKNOWN}
    with suppress(pymysql.Error):
        close()


def test_an_exhausted_pool_is_an_outage(postgres):
    url = _POSTGRES.format("psycopg", postgres.process.port)
    engine = sqlalchemy.create_engine(url, pool_size=1, max_overflow=0, pool_timeout=0)
    with engine.connect():
        assert find_failure_cause(catch(engine.connect)) is FailureCause.OUTAGE
    engine.dispose()


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("query_wait_timeout", FailureCause.OUTAGE),
        ("client_login_timeout (server down)", FailureCause.OUTAGE),
        (
            "server login has been failing, try again later (server_login_retry)",
            FailureCause.OUTAGE,
        ),
        ("server conn crashed?", FailureCause.UNKNOWN),
        ("insufficient data left in message", None),
        ("transaction blocks not allowed in statement pooling mode", None),
    ],
)
def test_the_errors_of_pgbouncer_are_told_from_protocol_violations(message, cause):
    for cls in (psycopg.errors.ProtocolViolation, asyncpg.ProtocolViolationError):
        assert find_failure_cause(cls(message)) is cause


def test_no_host_in_the_wanted_role_is_an_outage(postgres, runner):
    url = f"postgresql://onceflow@127.0.0.1:{postgres.process.port}/postgres"
    error = catch(runner.run, asyncpg.connect(url, target_session_attrs="standby"))
    assert find_failure_cause(error) is FailureCause.OUTAGE


@pytest.mark.parametrize(("number", "expected"), [(1290, True), (1836, True), (1213, False)])
def test_a_former_mysql_primary_is_recognized(number, expected):
    assert is_read_only_error(pymysql.OperationalError(number, "")) is expected


def test_the_limit_of_a_mysql_user_is_an_outage():
    error = pymysql.OperationalError(pymysql.constants.ER.USER_LIMIT_REACHED, "max_questions")
    assert find_failure_cause(error) is FailureCause.OUTAGE


@pytest.mark.parametrize(
    ("reply", "cause"),
    [
        ("NOREPLICAS Not enough good replicas to write.", FailureCause.OUTAGE),
        ("OOM command not allowed when used memory > 'maxmemory'.", FailureCause.QUOTA),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", None),
    ],
)
def test_redis_replies(reply, cause):
    assert find_failure_cause(BaseParser.parse_error(reply)) is cause


@pytest.mark.long
def test_redis_errors():
    server = ServerProcess("redis", "nobody")
    command = [require_program("redis-server"), "--bind", "127.0.0.1", "--port", str(server.port)]

    def answers():
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", server.port))

    try:
        server.start(command, answers)
        with closing(redis.Redis("127.0.0.1", server.port, socket_timeout=1, retry=None)) as client:
            client.set("name", "ann")
            assert find_failure_cause(catch(client.incr, "name")) is None
            with server.stopped():
                assert find_failure_cause(catch(client.get, "name")) is FailureCause.UNKNOWN
            client.replicaof("127.0.0.1", server.port)
            assert find_failure_cause(catch(client.incr, "count")) is FailureCause.OUTAGE
            server.kill()
            assert find_failure_cause(catch(client.get, "name")) is FailureCause.OUTAGE
    finally:
        server.remove()
