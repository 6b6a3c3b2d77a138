"""The tests' own database servers: started without privileges, killed, and restarted."""

from __future__ import annotations

import os
from pathlib import Path

import pytest


@pytest.mark.long
@pytest.mark.parametrize("name", ["mariadb", "postgres"])
def test_a_killed_server_keeps_what_was_committed(name, request, unique):
    server = request.getfixturevalue(name)
    table = unique("t").replace("-", "_")
    schema = "" if name == "postgres" else "mysql."
    server.sql(f"CREATE TABLE {schema}{table} (id int)")
    server.sql(f"INSERT INTO {schema}{table} VALUES (7)")
    owner = Path(f"/proc/{server.process._process.pid}").stat().st_uid
    assert owner == os.geteuid() or os.geteuid() == 0
    assert owner != 0
    server.process.kill()
    server.start()
    assert [str(value) for (value,) in server.sql(f"SELECT id FROM {schema}{table}")] == ["7"]
    server.sql(f"DROP TABLE {schema}{table}")


@pytest.mark.long
def test_a_failover_and_a_restore_lose_exactly_the_later_rows(replicated_postgres):
    servers = replicated_postgres
    servers.sql("CREATE TABLE t AS SELECT 1 AS id")
    servers.fall_behind()
    servers.sql("INSERT INTO t VALUES (2)")
    servers.fail_over()
    servers.sql("INSERT INTO t VALUES (3)")
    servers.replica.back_up()
    servers.sql("INSERT INTO t VALUES (4)")
    servers.replica.restore()
    assert servers.sql("SELECT id FROM t ORDER BY id") == [(1,), (3,)]
