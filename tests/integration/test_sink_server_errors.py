"""A failure of the database makes the rows of a SQL sink wait. It never rejects a row."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack, suppress

import pytest

from harness.sinks.sql_targets import ALL, MYSQL, POSTGRESQL, open_target
from onceflow.errors import ParticipantUnavailable
from onceflow.sinks.outbox import OutboxSink
from onceflow.sinks.postgresql.session import PostgreSQLSession


@pytest.fixture(params=ALL)
def target(request):
    """An open sink that has written the row 1."""
    with open_target(request, request.param) as opened:
        opened.sql("CREATE TABLE t (id int PRIMARY KEY, note text)")
        opened.open()
        opened.put({"id": 1})
        yield opened


def assert_row_waits(target, says, *repairs):
    try:
        with pytest.raises(ParticipantUnavailable, match=says):
            target.put({"id": 2, "note": "x" * 50_000})
    finally:
        for repair in repairs:
            target.sql(repair)
    target.put({"id": 2})
    assert target.sql("SELECT id FROM t ORDER BY id") == [(1,), (2,)]


def create_postgresql_trigger(target, body, table="t"):
    target.sql(
        "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS "
        f"$$ BEGIN {body}; RETURN NEW; END $$; DROP TRIGGER IF EXISTS fail ON {table};"
        f"CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON {table}"
        " FOR EACH ROW EXECUTE FUNCTION fail()"
    )


def test_a_missing_table(target):
    target.sql("ALTER TABLE t RENAME TO away")
    assert_row_waits(target, "exist", "ALTER TABLE away RENAME TO t")


def test_a_trigger_that_refers_to_a_missing_column(target):
    target.sql("CREATE TABLE audit (id int)")
    body = "INSERT INTO audit (gone) VALUES (1)"
    if target.dialect == "postgresql":
        create_postgresql_trigger(target, body)
    else:
        target.sql(f"CREATE TRIGGER copy BEFORE INSERT ON t FOR EACH ROW BEGIN {body}; END")
    assert_row_waits(target, "gone", "ALTER TABLE audit ADD COLUMN gone int")


def test_a_data_error_in_the_bookkeeping_table(target):
    table = "onceflow_progress" if isinstance(target.sink, OutboxSink) else "onceflow_markers"
    repair = "DROP TRIGGER frozen"
    if target.dialect == "postgresql":
        create_postgresql_trigger(target, "RAISE 'frozen'", table)
        repair = "DROP FUNCTION fail CASCADE"
    else:
        body = {
            "mysql": "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'frozen'",
            "sqlite": "SELECT RAISE(ABORT, 'frozen')",
        }[target.dialect]
        target.sql(f"CREATE TRIGGER frozen BEFORE UPDATE ON {table} FOR EACH ROW BEGIN {body}; END")
    assert_row_waits(target, "frozen", repair)


@pytest.mark.parametrize("target", POSTGRESQL, indirect=True)
def test_postgresql_server_errors_during_a_row(target):
    for condition in [
        *("disk_full", "out_of_memory", "io_error", "data_corrupted", "index_corrupted"),
        *("admin_shutdown", "query_canceled", "lock_not_available", "deadlock_detected"),
        *("insufficient_privilege", "read_only_sql_transaction", "connection_failure"),
    ]:
        create_postgresql_trigger(target, f"RAISE {condition}")
        assert_row_waits(target, condition, "DROP FUNCTION fail CASCADE")
        target.sql("DELETE FROM t WHERE id = 2")


@pytest.mark.parametrize("target", MYSQL, indirect=True)
def test_mysql_server_errors_during_a_row(target):
    for name, code in {
        "disk full": 1021,
        "write error": 1026,
        "engine error": 1030,
        "shutdown": 1053,
        "file exists": 1086,
        "table full": 1114,
        "no privilege": 1142,
        "lock timeout": 1205,
        "deadlock": 1213,
        "read only": 1290,
        "corrupt index": 1712,
    }.items():
        target.sql(
            "CREATE TRIGGER fail BEFORE INSERT ON t FOR EACH ROW"
            f" SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {code}, MESSAGE_TEXT = '{name}'"
        )
        assert_row_waits(target, name, "DROP TRIGGER fail")
        target.sql("DELETE FROM t WHERE id = 2")


@pytest.mark.parametrize("target", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("pragma", "says"), [("max_page_count", "full"), ("query_only", "readonly")]
)
def test_a_full_or_read_only_sqlite_file(target, pragma, says):
    target.sink._get_connection().execute(f"PRAGMA {pragma} = 1")
    assert_row_waits(target, says)


@pytest.mark.parametrize("target", POSTGRESQL, indirect=True)
@pytest.mark.parametrize("level", ["SYSTEM", "DATABASE postgres", "ROLE onceflow"])
def test_an_open_connection_stops_writing_to_a_read_only_postgresql(target, level):
    setting = "default_transaction_read_only"

    def change(action, expected):
        target.sql(f"ALTER {level} {action}")
        target.sql("SELECT pg_reload_conf()")
        while target.place.sql(f"SHOW {setting}") != [(expected,)]:
            time.sleep(0.01)

    target.sql(f"SET {setting} = off")
    change(f"SET {setting} = on", "on")
    try:
        with pytest.raises(ParticipantUnavailable, match="read-only"):
            target.put({"id": 2})
        assert target.sink._session.is_lost()
    finally:
        change(f"RESET {setting}", "off")
    target.put({"id": 2})
    assert target.rows() == [(1, None), (2, None)]


@pytest.mark.parametrize("target", POSTGRESQL, indirect=True)
def test_a_role_may_override_the_read_only_default_of_its_database(target):
    target.sql("ALTER DATABASE postgres SET default_transaction_read_only = on")
    target.sql("ALTER ROLE onceflow SET default_transaction_read_only = off")
    try:
        target.put({"id": 2})
    finally:
        target.sql("ALTER DATABASE postgres RESET ALL; ALTER ROLE onceflow RESET ALL")
    assert len(target.rows()) == 2


@pytest.mark.parametrize("target", MYSQL, indirect=True)
def test_a_privileged_user_stops_writing_to_a_read_only_mysql(target):
    target.sql("SET GLOBAL read_only = ON")
    assert_row_waits(target, "read-only", "SET GLOBAL read_only = OFF")


def list_silent_hosts_first(stack, place, count):
    silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
    ports = [*(each.getsockname()[1] for each in silent), place.server.process.port]
    hosts = ",".join(["127.0.0.1"] * len(ports))
    return f"{place.dsn()} host={hosts} port={','.join(map(str, ports))}"


def test_the_next_call_continues_after_the_silent_hosts(postgres_place):
    with ExitStack() as stack:
        session = PostgreSQLSession(list_silent_hosts_first(stack, postgres_place, 2))
        stack.callback(session.disconnect)
        answers = []
        for _ in range(3):
            with session.time_limit(2), suppress(ParticipantUnavailable):
                answers += session.call_with_retries(lambda: session.execute("SELECT 1"), bool)
    assert answers == [(1,)]


@pytest.mark.long
@pytest.mark.parametrize("target", POSTGRESQL, indirect=True)
@pytest.mark.parametrize("count", [2, 4])
def test_rows_arrive_with_silent_hosts_before_the_primary(target, count):
    target.sink.close()
    with ExitStack() as stack:
        target.open(dsn=list_silent_hosts_first(stack, target.place, count)).close()
        target.put({"id": 2})
    assert len(target.rows()) == 2
