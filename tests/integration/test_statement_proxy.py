"""The database proxy applies its fault rules to statements, on real servers."""

from __future__ import annotations

import time

import psycopg
import pymysql
import pytest

from harness.databases.statement_proxy import MariadbWire, PostgresWire, StatementProxy
from harness.kafka.fault_rules import Fault
from harness.loop_thread import LoopThread

pytestmark = pytest.mark.long

PREPARED = "SELECT count(*) FROM pg_prepared_xacts WHERE gid = 'tp'"


@pytest.fixture
def loop():
    with LoopThread() as running:
        yield running


@pytest.fixture
def proxy(loop, postgres, postgres_place):
    place = postgres_place
    place.sql("CREATE TABLE t (x int)")
    with StatementProxy(loop, postgres.process.port, PostgresWire, place.sql) as proxy:
        proxy.place = place
        yield proxy


def connect(proxy):
    dsn = proxy.place.dsn().replace(f"port={proxy._target}", f"port={proxy.port}")
    return psycopg.connect(dsn, autocommit=True)


def count(proxy):
    return proxy.place.sql("SELECT count(*) FROM t")[0][0]


def insert(connection, *values):
    connection.execute(
        "INSERT INTO t VALUES (%s)" if values else "INSERT INTO t VALUES (1)", values
    )


@pytest.mark.parametrize(("fault", "rows"), [(Fault.CUT_BEFORE, 0), (Fault.CUT_AFTER, 1)])
@pytest.mark.parametrize("values", [(), (2,)], ids=["simple", "with parameters"])
def test_a_connection_is_cut_before_or_after_a_statement_takes_effect(proxy, fault, rows, values):
    rule = proxy.rule("INSERT", fault)
    with connect(proxy) as connection:
        connection.execute("SELECT 1")
        with pytest.raises(psycopg.OperationalError):
            insert(connection, *values)
    assert (count(proxy), rule.hits) == (rows, 1)


@pytest.mark.parametrize("fault", [Fault.DELAY_REQUEST, Fault.DELAY_RESPONSE])
def test_a_statement_or_its_response_is_delayed(proxy, fault):
    proxy.rule("INSERT", fault, skip=1, delay_s=0.5)
    with connect(proxy) as connection:
        insert(connection)
        began_s = time.monotonic()
        insert(connection)
        assert time.monotonic() - began_s >= 0.5
        insert(connection)
    assert count(proxy) == 3


def test_a_held_statement_takes_effect_after_its_client_is_gone(proxy):
    rule = proxy.rule("INSERT", Fault.HOLD_REQUEST)
    connection = connect(proxy)
    connection.pgconn.send_query(b"INSERT INTO t VALUES (1)")
    rule.wait_hit()
    connection.close()
    assert count(proxy) == 0
    rule.release()
    rule.wait_answer()
    assert count(proxy) == 1


def test_a_duplicated_statement_takes_effect_once_and_the_second_copy_fails(proxy):
    proxy.rule("COMMIT PREPARED", Fault.DUPLICATE)
    with connect(proxy) as connection:
        for statement in ("BEGIN", "INSERT INTO t VALUES (1)", "PREPARE TRANSACTION 'tp'"):
            connection.execute(statement)
        assert proxy.place.sql(PREPARED) == [(1,)]
        with pytest.raises(psycopg.errors.UndefinedObject):
            connection.execute("COMMIT PREPARED 'tp'")
    assert count(proxy) == 1


@pytest.mark.parametrize(("fault", "rows"), [(Fault.CUT_BEFORE, 0), (Fault.CUT_AFTER, 1)])
def test_rules_apply_to_mariadb_statements_too(loop, mariadb, mariadb_place, fault, rows):
    place = mariadb_place
    place.sql("CREATE TABLE t (x int)")
    with StatementProxy(loop, mariadb.port, MariadbWire, place.sql) as proxy:
        proxy.rule("INSERT", fault, skip=1)
        connection = pymysql.connect(
            host="127.0.0.1", port=proxy.port, user="root", database=place.database, autocommit=True
        )
        cursor = connection.cursor()
        cursor.execute("INSERT INTO t VALUES (1)")
        with pytest.raises(pymysql.MySQLError):
            cursor.execute("INSERT INTO t VALUES (2)")
        connection.close() if connection.open else None
    assert place.sql("SELECT count(*) FROM t") == [(1 + rows,)]
