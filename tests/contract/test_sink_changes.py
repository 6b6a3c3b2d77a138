"""The SQL sinks apply a change with unchanged values only to a stored row."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from contract.test_sink_values import SCOPE, Unchecked, Writer
from onceflow.debezium import Change, JsonText
from onceflow.errors import RowsRefused, SerializationError
from onceflow.sinks import Delete, Files, MySQL, PostgreSQL, SQLite


def update(key, n=1):
    return Change({"id": key}, "update", {"id": key, "n": n}, ("doc",), {}).to_upsert()


def declare(json_type):
    return {
        "table": "t",
        "key": ["id"],
        "create_table": {"id": "int", "n": "int", "doc": json_type},
    }


def check_updates(sink, scope, query, alter="ADD extra int", doc="doc"):
    with closing(sink):
        sink.open(scope)
        writer = Writer(sink)
        writer.write({"id": 1, "doc": JsonText("null")}, update(1), {"id": 3, "n": 0}, update(3, 5))
        rows = [
            *(update(2), Unchecked(update(2)), [update(2), {"id": 2, "n": 0}]),
            *([Delete(3), update(3)], {"id": 4, "n": 10**5000}, Delete(10**5000)),
        ]
        assert [writer.refused({0: each}) for each in rows] == [{0}] * len(rows)
        assert not writer.refused({0: Unchecked(update(1, 2))})
        query(f"ALTER TABLE t {alter}")
        with pytest.raises(RowsRefused, match="no row with its key"):
            writer.write(update(2))
    assert query(f"SELECT id, n, {doc} FROM t ORDER BY id") == [(1, 2, "null"), (3, 5, None)]


@pytest.mark.parametrize("delivery", ["two_phase", "outbox"])
def test_postgresql(postgres_place, delivery):
    place = postgres_place
    sink = PostgreSQL(place.dsn(), delivery=delivery, **declare("jsonb"))
    check_updates(sink, place.scope, place.sql, "ALTER n TYPE numeric", "doc::text")


def test_mariadb(mariadb_place):
    place = mariadb_place
    check_updates(MySQL(place.dsn, **declare("json")), place.scope, place.sql)


def test_sqlite(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as client:
        sink = SQLite(tmp_path / "db", **declare("TEXT"))
        check_updates(sink, SCOPE, lambda query: client.execute(query).fetchall())


def test_sinks_that_append_reject_unchanged_values(tmp_path):
    for sink in (
        SQLite(tmp_path / "db", **declare("TEXT") | {"key": None}),
        Files(tmp_path / "json", format="json"),
        Files(
            tmp_path / "parquet", format="parquet", schema={"id": int, "n": int, "doc": str | None}
        ),
    ):
        with closing(sink):
            sink.open(SCOPE)
            with pytest.raises(SerializationError, match=r"(?i)unchanged"):
                sink.encode(update(1))
