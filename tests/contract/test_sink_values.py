"""A value yielded to a sink is read back unchanged by another client, or rejected immediately.

For each sink, a table lists the values that each column type accepts, and the values that it
rejects because they would be altered. Each value is written through every write path. Generated
values of all types show that the outcome depends only on the column, not on the path.
"""

from __future__ import annotations

import datetime as dt
import enum
import json
import math
import random
import sqlite3
import uuid
from collections.abc import Callable
from contextlib import closing
from dataclasses import make_dataclass
from decimal import Decimal
from functools import partial
from typing import Any, NamedTuple

import duckdb
import numpy as np
import psycopg
import pyarrow as pa
import pytest

from harness.sinks.files_sink import visible_files
from onceflow.columns.table_rows import table_to_rows
from onceflow.engine.serde.sink_row_codec import SinkRowCodec
from onceflow.errors import RowsRefused, SerializationError
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.limits import COLUMNAR_ROWS_MIN
from onceflow.sinks import Delete, Files, MySQL, PostgreSQL, SQLite
from onceflow.sinks.gid import Scope
from onceflow.sinks.outbox import OutboxRun, OutboxSink
from onceflow.sinks.sql_table import SqlTableSink


class As(NamedTuple):
    """A value that the other client tells by another type, or in UTC."""

    given: Any
    found: Any


def local(*parts):
    """A time without a zone."""
    return dt.datetime(*parts, tzinfo=dt.UTC).replace(tzinfo=None)


SCOPE = Scope.of("cluster", "values")
EAST = dt.timezone(dt.timedelta(hours=2))
LOCAL = local(2024, 7, 1, 8, 0, 0, 250_000)
NOON = LOCAL.replace(tzinfo=dt.UTC)
SUM = 0.1 + 0.2
LARGE_FLOAT = "1.0e+16" if sqlite3.sqlite_version_info < (3, 51) else "10000000000000000.0"
"""How SQLite writes this number as a text."""
WHOLE = (5, -1, 2**53 + 1, 2**63 - 1)
FLOATS = (0.5, 0.1, SUM, -1e300, 1e16)
EXACT = Decimal("12345678901234567.125")
TEXTS = ("", "Zoë", "a'\\\t\n\r\"b", "\\N", "\\.", "5", "007", "1e3", "true", "a ")
BYTES = (b"\x00\xff'\\", b"5")
DAY, CLOCK, ID = dt.date(2024, 7, 1), dt.time(10, 0, 0, 5), uuid.UUID(int=5)
ZONED = dt.time(10, tzinfo=EAST)
BEFORE_ALL = dt.datetime(1, 1, 1, tzinfo=EAST)
"""Of a year that Python has not, when it is told in UTC."""
SPAN = dt.timedelta(hours=30, microseconds=5)
DOCUMENT = {"a": ["é", None, 2**53 + 1]}
LOCAL_INSTANTS = (LOCAL, As(NOON, LOCAL), As(NOON.astimezone(EAST), LOCAL), local(1, 1, 1))
INSTANT_TEXTS = {
    "2024-07-01T10:00:00.25+02:00": LOCAL,
    "2024-07-01 02:30:00.250000-0530": LOCAL,
    "2024-07-01T08:00:00.25Z": LOCAL,
    "2024-07-01 08:00:00.25": LOCAL,
    "2024-07-01": local(2024, 7, 1),
    "July 1 2024 08:00:00.25": LOCAL,
}
"""One instant as programs write it."""

POSTGRESQL: dict[str, tuple[tuple, tuple]] = {
    "bigint": (WHOLE, (0.5, "5", True, 2**63)),
    "double precision": ((5, *FLOATS, math.inf), (2**53 + 1, 2**70 + 1, 10**400, "5", True)),
    "real": ((5, 0.5, 0.1), (2**24 + 1, 1e300, "5")),
    "numeric": ((*WHOLE, 2**70, EXACT, As(SUM, Decimal(repr(SUM)))), ("5", True)),
    "boolean": ((True, False), (1, "true")),
    "text": (TEXTS, (5, b"5", "\0", "\ud800")),
    "bytea": (BYTES, ("5",)),
    "timestamp": (
        (*LOCAL_INSTANTS, *[As(*each) for each in INSTANT_TEXTS.items()]),
        (BEFORE_ALL, "July 1 2024 10:00 PST", "0001-01-01T00:00:00+02:00", ""),
    ),
    "timestamptz": (
        (
            *(NOON, NOON.astimezone(EAST)),
            *[As(text, NOON) for text in list(INSTANT_TEXTS)[:3]],
        ),
        ("", LOCAL, *list(INSTANT_TEXTS)[3:]),
    ),
    "date": (
        (DAY, As("2024-07-01", DAY), As("2024-07-01T00:00:00Z", DAY), As("July 1 2024", DAY)),
        (LOCAL, *list(INSTANT_TEXTS)[:4], "2024-07-01T00:00:00+02:00", "July 1 2024 10:00"),
    ),
    "time": (
        (CLOCK, As("10:00:00.000005", CLOCK), As("04:05 PM", dt.time(16, 5))),
        (ZONED, "10:00:00+02:00", "10:00 PST", "2024-07-01 10:00"),
    ),
    "timetz": ((ZONED, As("10:00:00+02:00", ZONED)), ("2024-07-01 10:00+02", LOCAL)),
    "interval": ((SPAN, -SPAN, As("30:00:00.000005", SPAN)), (5,)),
    "uuid": ((ID, As(str(ID), ID)), (5, "5")),
    "jsonb": ((*WHOLE, 2**70, *TEXTS, DOCUMENT), (math.nan, {"a": [math.inf]})),
    "timestamp[]": ((As([NOON, None, "2024-07-01T10:00:00.25+02:00"], [LOCAL, None, LOCAL]),), ()),
    "double precision[]": (([0.1, 5],), ([2**53 + 1],)),
    "date[]": (([DAY],), ([LOCAL], ["2024-07-01T23:30:00-05:00"])),
}
MARIADB: dict[str, tuple[tuple, tuple]] = {
    "bigint": ((*WHOLE, True), (0.5, "5", 2**63)),
    "bigint unsigned": ((5, 2**64 - 1), (-1,)),
    "float": ((5, 0.5, 0.1), (2**24 + 1, 1e300, "5", math.inf)),
    "double": ((5, *FLOATS), (2**53 + 1, 10**400, "5", math.nan)),
    "double(8,2)": ((5, 0.25), (0.125, 1e7)),
    "decimal(20,3)": ((5, EXACT, As(0.125, Decimal("0.125"))), (SUM, Decimal("0.0001"), "5")),
    "bit(8)": ((As(5, b"\5"),), (256, -1)),
    "year": ((2024,), (24, 3000)),
    "varchar(60)": ((*TEXTS, As(ID, str(ID))), (5, b"5")),
    "varchar(60) character set latin1": (TEXTS, ("🙂", "ł")),
    "set('a','b','5')": (("", "a", "a,b", "5"), ("1", "+1", " 2", "c")),
    "enum('a','b','5')": (("a", "5"), ("1", "+1", " 2 ", "c", "")),
    "blob": ((*BYTES, As(ID, ID.bytes)), ("5",)),
    "longtext": (TEXTS, (5, {"a": math.nan})),
    "datetime(6)": (LOCAL_INSTANTS, (BEFORE_ALL,)),
    "datetime": ((local(2024, 7, 1),), (LOCAL,)),
    "timestamp(6) null": (
        (As(NOON, LOCAL), As(NOON.astimezone(EAST), LOCAL)),
        (LOCAL, *[dt.datetime(year, 1, 1, tzinfo=dt.UTC) for year in (1970, 1, 2110)]),
    ),
    "date": ((DAY, dt.date(1, 1, 1)), (LOCAL,)),
    "time(6)": ((SPAN, -SPAN, As(dt.time(1), dt.timedelta(hours=1))), (ZONED, 40 * SPAN, "1:00")),
    "uuid": ((As(ID, str(ID)), str(ID)), ("5",)),
}
SQLITE: dict[str, tuple[tuple, tuple]] = {
    "INTEGER": ((*WHOLE, *FLOATS, "Zoë"), ("007", "1e3", EXACT, 2**63)),
    "REAL": ((5, *FLOATS, 2**53, "Zoë"), (2**53 + 1, Decimal(2**53 + 1), str(2**53 + 1), EXACT)),
    "NUMERIC": ((*WHOLE, *FLOATS, As(Decimal("0.10"), 0.1)), (EXACT, "007")),
    "TEXT": (
        (
            *(*TEXTS, *BYTES, As(2**53 + 1, str(2**53 + 1)), As(EXACT, str(EXACT))),
            *(As(SUM, repr(SUM)), As(0.3, "0.3"), As(1 / 3, repr(1 / 3)), As(1e16, LARGE_FLOAT)),
        ),
        (math.nan,),
    ),
    "": (
        (*WHOLE, *FLOATS, *TEXTS, *BYTES, *INSTANT_TEXTS, As(NOON, str(NOON)), As(DAY, str(DAY))),
        (dt.timedelta(days=10**6, microseconds=1),),
    ),
    "BLOB": ((*WHOLE, *FLOATS, *TEXTS, *BYTES), ()),
    "DATETIME": ((*INSTANT_TEXTS, As(LOCAL, str(LOCAL))), ("20240701.50",)),
}
PARQUET: dict[pa.DataType, tuple[tuple, tuple]] = {
    pa.int64(): (WHOLE, (0.5, "5", 2**63)),
    pa.float64(): ((5, *FLOATS), (2**53 + 1, "5")),
    pa.float32(): ((5, 0.5), (2**24 + 1, 1e300, "5")),
    pa.decimal128(20, 3): ((EXACT,), (Decimal("0.0001"), "5")),
    pa.string(): (TEXTS, (5, "\ud800", b"\xff")),
    pa.binary(): (BYTES, (5,)),
    pa.bool_(): ((True, False), (1, "true")),
    pa.timestamp("us"): (LOCAL_INSTANTS, (CLOCK,)),
    pa.timestamp("ms"): ((LOCAL,), (LOCAL.replace(microsecond=1),)),
    pa.date32(): ((DAY,), (LOCAL,)),
    pa.time64("us"): ((CLOCK,), (ZONED,)),
    pa.list_(pa.int64()): (([1, None, 2**53 + 1],), ([0.5], ["5"])),
}
JSON = (
    (
        *(*WHOLE, 2**64 - 1, *FLOATS, *TEXTS, DOCUMENT, True, As(DAY, str(DAY)), As(ID, str(ID))),
        As(NOON, "2024-07-01T08:00:00.250000+00:00"),
        As(EXACT, str(EXACT)),
    ),
    (2**70, math.inf, math.nan, b"5", ZONED, "\ud800", {"a": [math.nan]}),
)


class Writer:
    """Writes values into the columns of an opened sink, and tells which of them are refused."""

    def __init__(self, sink):
        self._sink = sink
        self._number = 0
        self.rows = 0
        """Numbers of rows that were given away."""

    def refused(self, rows) -> set[int]:
        """Write rows by their numbers in one epoch, but for those that are refused."""
        refused, encoded = set(), {}
        for number, row in rows.items():
            try:
                encoded[number] = self._encode(row)
            except SerializationError:
                refused.add(number)
        while encoded:
            try:
                self._write(list(encoded.values()))
                break
            except RowsRefused as error:
                culprit = list(encoded)[error.culprit]
                refused.add(culprit)
                del encoded[culprit]
        return refused

    def _encode(self, row):
        if isinstance(row, Unchecked) and isinstance(self._sink, SqlTableSink):
            return self._sink.encode_unchecked(dict(row))
        return self._sink.encode(row)

    def write(self, *values):
        """Write values in one epoch."""
        self._write([self._sink.encode(value) for value in values])

    def _write(self, yields):
        self._number += 1
        if isinstance(self._sink, OutboxSink):
            at = self._sink.progress().get(0)
            first = at.offset if at else 0
            messages = [message for each in yields for message in each.payload]
            offsets = range(first, first + len(messages))
            run = OutboxRun(0, "t", first or None, offsets.stop, offsets, messages)
            self._sink.write([run])
            self._sink.commit()
            return
        branch = BranchId(Incarnation("w"), CommitEpoch(self._number))
        self._sink.prepare(branch, yields)
        self._sink.commit(branch)


def by_callback(row):
    """As the row of a window, session or timer arrives, and as a replayed letter of one does."""
    return SinkRowCodec().loads(SinkRowCodec().dumps(row))


def by_record(row):
    """An object that lists its fields."""
    return make_dataclass("Row", row)(**row)


def by_arrow(row):
    """Columns; None if Arrow does not hold the value as it is."""
    try:
        table = pa.Table.from_pylist([row])
        return table if repr(table_to_rows(table)) == repr([row]) else None
    except pa.ArrowException, SerializationError, OverflowError, UnicodeError, TypeError:
        return None


class Unchecked(dict):
    """A row that is yielded while the sink cannot read the columns of its table."""


WAYS: tuple[Callable[[Any], Any], ...] = (dict, by_callback, by_record, by_arrow, Unchecked)


def check(writer, column, values, read):
    """Yield what a column takes and what it refuses, and compare it with what ``read`` finds."""
    takes, refuses = values
    given = [each.given if isinstance(each, As) else each for each in takes]
    expected = [each.found if isinstance(each, As) else each for each in takes]
    found = outcomes(writer, column, [*given, *refuses], read)
    for value, here, told in zip(given, expected, found, strict=False):
        assert {way: each == here for way, each in told.items()} == dict.fromkeys(told, True), value
    assert [told for told in found[len(given) :] if {*map(str, told.values())} != {REFUSED}] == []


REFUSED = "refused"


def outcomes(writer, column, values, read):
    """Yield values by all ways; per value, what ``read`` finds by the name of the way."""
    places, rows = {}, {}
    for at, value in enumerate(values):
        for way in WAYS:
            number = writer.rows = writer.rows + 1
            row = way({"id": number, column: value})
            if row is not None:
                places[number] = (at, way.__name__)
                rows[number] = row
    refused = writer.refused(rows)
    stored, found = dict(read()), [{} for _ in values]
    for number, (at, way) in places.items():
        found[at][way] = REFUSED if number in refused else stored[number]
    return found


class Color(enum.Enum):
    RED = "red"
    FIVE = 5


MAKERS: tuple[Callable[[random.Random], Any], ...] = (
    lambda chance: chance.choice((chance.randrange(99), -5, 2**31, 2**53 + 1, 2**66)),
    lambda chance: chance.choice((chance.random(), chance.randrange(9) / 4, 1e300, math.nan)),
    lambda chance: Decimal(chance.randrange(10**6)).scaleb(-chance.randrange(5)),
    lambda chance: chance.random() < 0.5,
    lambda chance: chance.choice((*TEXTS, *INSTANT_TEXTS, str(chance.random()))),
    lambda chance: chance.choice((bytes, bytearray))(chance.randbytes(3)),
    lambda chance: NOON.replace(tzinfo=chance.choice((None, dt.UTC, EAST))),
    lambda chance: DAY + dt.timedelta(chance.randrange(999)),
    lambda chance: dt.time(chance.randrange(24), tzinfo=chance.choice((None, EAST))),
    lambda chance: dt.timedelta(seconds=chance.randrange(10**6), microseconds=5),
    lambda chance: uuid.UUID(int=chance.getrandbits(128)),
    lambda chance: chance.choice((np.float64(0.5), np.int64(5), np.bool_(True), np.str_("a"))),
    lambda chance: chance.choice([*Color]),
    lambda chance: [drawn(chance) for _ in range(chance.randrange(3))],
    lambda chance: {name: drawn(chance) for name in "ab"[: chance.randrange(3)]},
)
"""Values of all types in the table of the guide, and of others that stand for them."""


def drawn(chance):
    """A value of any type."""
    return chance.choice(MAKERS)(chance)


def check_ways(writer, column, read, seed):
    """Yield drawn values by all ways; each has to give the same value, or the same refusal."""
    chance = random.Random(f"{seed} {column}")
    values = [make(chance) for make in MAKERS] + [drawn(chance) for _ in range(10)]
    for value, told in zip(values, outcomes(writer, column, values, read), strict=True):
        assert len({*map(repr, told.values())}) == 1, (value, told)


def columns_of(table):
    """Names for a column of each type."""
    return {f"c{number}": kind for number, kind in enumerate(table)}


@pytest.mark.parametrize("options", [{}, {"key": ["id"]}, {"delivery": "outbox"}], ids=str)
def test_postgresql_values_round_trip_or_are_rejected(postgres_place, options):
    dsn, columns = postgres_place.dsn(), columns_of(POSTGRESQL)
    sink = PostgreSQL(dsn, table="t", create_table={"id": "int", **columns}, **options)
    sink.open(postgres_place.scope)
    with psycopg.connect(dsn, autocommit=True) as client:
        client.execute("SET TIMEZONE = 'UTC'")
        writer = Writer(sink)
        for name, kind in columns.items():
            query = f"SELECT id, {name} FROM t WHERE {name} IS NOT NULL"
            read = partial(client.execute, query)
            check(writer, name, POSTGRESQL[kind], read)
            check_ways(writer, name, read, kind)
    sink.close()


@pytest.mark.parametrize("key", [None, ["id"]])
def test_postgresql_values_round_trip_in_columnar_writes(postgres_place, key):
    """Long lists and Arrow tables use a different write path than single rows."""
    types = {"at": "timestamp", "ratio": "real", "day": "date", "word": "text", "clock": "time"}
    sink = PostgreSQL(
        postgres_place.dsn(), table="t", create_table={"id": "int", **types}, key=key, name="s"
    )
    sink.open(postgres_place.scope)
    row = {"at": "2024-07-01T10:00:00.25+02:00", "ratio": 5, "day": "2024-07-01", "word": ""}
    rows = [{"id": number, **row} for number in range(COLUMNAR_ROWS_MIN)]
    table = pa.table(
        {"id": [-1], **{name: [value] for name, value in row.items()}, "clock": [CLOCK]}
    )
    writer = Writer(sink)
    writer.write(rows, table)
    found = postgres_place.sql('SELECT "at", ratio, day, word FROM t')
    assert found == [(LOCAL, 5.0, DAY, "")] * (COLUMNAR_ROWS_MIN + 1)
    for wrong in ({"ratio": 2**24 + 1}, {"day": "2024-07-01T08:00:00Z"}, {"clock": "10:00+02"}):
        with pytest.raises((SerializationError, RowsRefused)):
            writer.write([{**each, **wrong} for each in rows])
    sink.close()


@pytest.mark.parametrize("encoding", ["UTF8", "LATIN1", "SQL_ASCII"])
def test_postgresql_text_round_trips_in_any_encoding(postgres, unique, encoding):
    """Covers the database encoding, and a client that requests a different encoding."""
    name = unique("e").replace("-", "_")
    postgres.sql(f"CREATE DATABASE {name} ENCODING '{encoding}' LOCALE 'C' TEMPLATE template0")
    refused = {2} if encoding == "LATIN1" else set()
    rows = [{"id": 1, "word": "Zoë"}, {"id": 2, "word": "€"}, {"id": 3, "word": "é"}]
    kept = [(row["word"],) for row in rows if row["id"] not in refused]
    try:
        for table, options in {
            "a": {},
            "b": {"key": ["word"]},
            "c": {"delivery": "outbox"},
        }.items():
            sink = PostgreSQL(
                f"{postgres.dsn(name)} client_encoding=LATIN1",
                **{"table": table, "create_table": {"id": "int", "word": "text"}, **options},
            )
            sink.open(SCOPE)
            assert Writer(sink).refused({row["id"]: row for row in rows}) == refused
            sink.close()
            with psycopg.connect(postgres.dsn(name), client_encoding="UTF8") as client:
                assert client.execute(f"SELECT word FROM {table} ORDER BY id").fetchall() == kept
    finally:
        postgres.sql(f"DROP DATABASE {name} WITH (FORCE)")


@pytest.mark.parametrize("options", [{}, {"delivery": "outbox"}], ids=str)
def test_a_trailing_empty_string_is_written_as_a_row(postgres_place, options):
    sink = PostgreSQL(postgres_place.dsn(), table="t", create_table={"word": "text"}, **options)
    sink.open(postgres_place.scope)
    writer = Writer(sink)
    writer.write({"word": ""})
    writer.write(*[{"word": word} for word in ("a", "", "\\", "")])
    sink.close()
    found = postgres_place.sql("SELECT word FROM t")
    assert found == [("",), ("a",), ("",), ("\\",), ("",)]


@pytest.mark.parametrize("key", [None, ["id"]])
def test_mariadb_values_round_trip_or_are_rejected(mariadb_place, key):
    columns = columns_of(MARIADB)
    sink = MySQL(
        mariadb_place.dsn, table="t", create_table={"id": "int", **columns}, key=key, name="s"
    )
    sink.open(mariadb_place.scope)
    with mariadb_place.connect(mariadb_place.database) as client, client.cursor() as cursor:
        cursor.execute("SET time_zone = '+00:00', NAMES utf8mb4")
        writer = Writer(sink)
        for name, kind in columns.items():

            def read(name=name):
                cursor.execute(f"SELECT id, {name} FROM t WHERE {name} IS NOT NULL")
                return cursor.fetchall()

            check(writer, name, MARIADB[kind], read)
            check_ways(writer, name, read, kind)
    sink.close()


def test_mariadb_finds_a_key_of_floats(mariadb_place):
    sink = MySQL(mariadb_place.dsn, table="t", create_table={"k": "float"}, key=["k"])
    sink.open(mariadb_place.scope)
    writer = Writer(sink)
    writer.write({"k": 0.1}, {"k": 0.5})
    writer.write(Delete(0.1))
    sink.close()
    assert mariadb_place.sql("SELECT k FROM t") == [(0.5,)]


@pytest.mark.parametrize("encoding", ["UTF-8", "UTF-16le"])
def test_sqlite_values_round_trip_or_are_rejected(tmp_path, encoding):
    path, columns = tmp_path / "x.db", columns_of(SQLITE)
    client = sqlite3.connect(path, isolation_level=None)
    client.execute(f"PRAGMA encoding = '{encoding}'")
    client.execute("CREATE TABLE first (of_all INT)")
    sink = SQLite(path, table="t", create_table={"id": "INTEGER", **columns})
    sink.open(SCOPE)
    writer = Writer(sink)
    for name, kind in columns.items():
        read = partial(client.execute, f"SELECT id, {name} FROM t WHERE {name} IS NOT NULL")
        check(writer, name, SQLITE[kind], read)
        check_ways(writer, name, read, kind)
    assert client.execute("PRAGMA encoding").fetchone() == (encoding,)
    client.close()
    sink.close()


def test_close_floats_stay_distinct_keys_in_a_sqlite_text_column(tmp_path):
    sink = SQLite(tmp_path / "x.db", table="t", key=["k"], create_table={"k": "TEXT"})
    sink.open(SCOPE)
    writer = Writer(sink)
    writer.write({"k": 0.3}, {"k": SUM}, {"k": 1 / 3})
    writer.write(Delete(1 / 3))
    sink.close()
    with closing(sqlite3.connect(tmp_path / "x.db")) as client:
        assert client.execute("SELECT k FROM t").fetchall() == [("0.3",), (repr(SUM),)]


@pytest.mark.parametrize("kind", PARQUET, ids=str)
def test_parquet_values_round_trip_or_are_rejected(tmp_path, kind):
    schema = pa.schema([("id", pa.int64()), ("c", kind)])
    sink = Files(tmp_path, format="parquet", schema=schema, roll_interval_s=0, name="s")
    sink.open(SCOPE)

    def read():
        found = [duckdb.sql(f"SELECT id, c FROM '{path}'") for path in visible_files(tmp_path)]
        return [row for each in found for row in each.fetchall()]

    writer = Writer(sink)
    check(writer, "c", PARQUET[kind], read)
    check_ways(writer, "c", read, kind)
    sink.close()


def test_json_lines_values_round_trip_or_are_rejected(tmp_path):
    sink = Files(tmp_path, roll_interval_s=0, name="s")
    sink.open(SCOPE)

    def read():
        lines = [
            line
            for path in visible_files(tmp_path)
            for line in path.read_text("utf-8").splitlines()
        ]
        return [(row["id"], row["c"]) for row in map(json.loads, lines)]

    writer = Writer(sink)
    check(writer, "c", JSON, read)
    check_ways(writer, "c", read, "json")
    sink.close()
