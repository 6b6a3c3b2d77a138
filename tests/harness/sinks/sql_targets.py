"""Every SQL sink and delivery behind one interface, with a plain connection as the oracle."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from functools import partial

import psycopg
import pymysql
import pytest

from onceflow.errors import RowsRefused
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks import Delete, MySQL, PostgreSQL, SQLite
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun, OutboxSink

POSTGRESQL = ["postgresql", "postgresql-outbox"]
MYSQL = ["mariadb", pytest.param("mysql", marks=pytest.mark.long)]
ALL = [*POSTGRESQL, *MYSQL, "sqlite"]


class SqlTarget:
    """A database in which a sink writes the table ``t``, and plain SQL writes ``plain``."""

    def __init__(self, dialect, connection, make_sink, dsn, place):
        self.dialect = dialect
        self.dsn = dsn
        self.place = place
        self.sink = None
        self._connection = connection
        self._make_sink = make_sink
        self._key = ()
        self._epoch = 0

    def sql(self, statement, *values):
        with closing(self._connection.cursor()) as cursor:
            if values:
                cursor.execute(
                    statement.replace("?", "?" if self.dialect == "sqlite" else "%s"), values
                )
            else:
                cursor.execute(statement)
            return [*cursor.fetchall()] if cursor.description else []

    def on_both_tables(self, statement):
        for table in ("t", "plain"):
            self.sql(statement.replace("{t}", table))

    def rows(self, table="t"):
        return self.sql(f"SELECT * FROM {table} ORDER BY 1")

    def create_sink(self, key=(), dsn=None):
        self._key = key
        self.sink = self._make_sink(dsn or self.dsn, table="t", key=key)
        return self.sink

    def open(self, key=(), dsn=None):
        self.create_sink(key, dsn).open(Scope.of("cluster", str(self.dsn)))
        return self.sink

    def put(self, *values):
        self.commit([self.sink.encode(value) for value in values])

    def commit(self, yields):
        """Write encoded values in one transaction."""
        sink = self.sink
        if isinstance(sink, OutboxSink):
            at = sink.progress().get(0)
            first = at.offset if at else 0
            messages = [message for each in yields for message in each.payload]
            offsets = range(first, first + len(messages))
            sink.write([OutboxRun(0, "t", first or None, offsets.stop, offsets, messages)])
            sink.commit()
            return
        self._epoch += 1
        branch = BranchId(Incarnation("w"), CommitEpoch(self._epoch))
        sink.prepare(branch, yields)
        sink.commit(branch)

    def commit_accepted(self, yields):
        """Write encoded values in as few batches as possible; return which of them were stored."""
        try:
            self.commit(yields)
        except RowsRefused:
            half = len(yields) // 2
            if not half:
                return [False]
            return self.commit_accepted(yields[:half]) + self.commit_accepted(yields[half:])
        return [True] * len(yields)

    def try_plain(self, row):
        """Apply a row with a plain INSERT, UPDATE or DELETE; return whether that succeeded."""
        try:
            if isinstance(row, Delete):
                self.sql("DELETE FROM plain WHERE id = ?", row.key)
            elif self._key and self.sql("SELECT 1 FROM plain WHERE id = ?", row["id"]):
                change = ", ".join(f"{name} = ?" for name in row)
                self.sql(f"UPDATE plain SET {change} WHERE id = ?", *row.values(), row["id"])
            else:
                marks = ", ".join("?" * len(row))
                self.sql(f"INSERT INTO plain ({', '.join(row)}) VALUES ({marks})", *row.values())
        except psycopg.Error, pymysql.Error, sqlite3.Error:
            return False
        return True


@contextmanager
def open_target(request, name):
    """Yield the `SqlTarget` for one of the names in ``ALL``."""
    if name == "sqlite":
        path = request.getfixturevalue("tmp_path") / "target.db"
        connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        target = SqlTarget("sqlite", connection, SQLite, path, None)
    elif name in POSTGRESQL:
        place = request.getfixturevalue("postgres_place")
        connection = psycopg.connect(place.dsn(), autocommit=True, prepare_threshold=None)
        connection.execute("SET TimeZone = 'UTC'")
        make = partial(PostgreSQL, delivery="outbox" if "outbox" in name else "two_phase")
        target = SqlTarget("postgresql", connection, make, place.dsn(), place)
    else:
        place = request.getfixturevalue(f"{name}_place")
        connection = place.connect(place.database)
        target = SqlTarget("mysql", connection, MySQL, place.dsn, place)
    with closing(connection):
        yield target
        if target.sink is not None:
            target.sink.close()
