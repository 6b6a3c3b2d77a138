"""The SQL sinks store rows as plain INSERT and UPDATE statements do, also after ALTER TABLE."""

from __future__ import annotations

import asyncio
import datetime as dt
import random
import threading
import uuid
from decimal import Decimal

import pyarrow as pa
import pytest

import onceflow
from harness.sinks.sql_targets import ALL, MYSQL, POSTGRESQL, open_target
from onceflow.errors import ParticipantUnavailable, RowsRefused
from onceflow.sinks import Delete, SQLite
from onceflow.sinks.sql_outbox import encode_outbox_messages
from onceflow.sinks.sql_table import find_key_mismatch
from onceflow.testing import TopologyDriver

KEYS = pytest.mark.parametrize("key", [(), ("id",)], ids=["append", "upsert"])
EAST = dt.datetime(2024, 7, 1, 1, 0, 0, 250_000, dt.timezone(dt.timedelta(hours=2)))
LOCAL = EAST.replace(tzinfo=None)
OMITTED = object()


def only(targets):
    return pytest.mark.parametrize("target", targets, indirect=True)


@pytest.fixture(params=ALL)
def target(request):
    with open_target(request, request.param) as opened:
        yield opened


# A change is the column's definition before and after (None if it is absent), and values for it.
FITS_OLD_COLUMN = {
    "any": [
        ("int", "bigint", [2**33]),
        ("bigint", "smallint", [5, 2**33]),
        ("varchar(2)", "varchar(9)", ["abcdef"]),
        ("varchar(9)", "varchar(2)", ["ab", "abcdef"]),
        ("int", "double precision", [5]),
        ("int DEFAULT 1", "int DEFAULT 2", [OMITTED, None]),
        ("int", "int NOT NULL", [OMITTED, None, 1]),
        ("int", None, [1, OMITTED]),
        (None, "int NOT NULL DEFAULT 7", [OMITTED]),
    ],
    "postgresql": [
        ("numeric(8,2)", "numeric(12,4)", [Decimal("1.2345")]),
        ("numeric(12,4)", "numeric(8,2)", [Decimal("1.2345")]),
        ("real", "float8", [52.5200066]),
        ("timestamp(0)", "timestamp(6)", [LOCAL]),
        ("timestamptz", "timestamp", [EAST]),
        ("timestamp", "timestamptz", [EAST]),
        ("timestamptz", "date", [EAST]),
        ("timestamptz[]", "timestamp[]", [[EAST, None]]),
        ("int", "text", [5]),
        ("boolean", "text", [True]),
        ("numeric", "int", [Decimal("5.0")]),
        ("text", "int", ["5", "1,2", "NULL"]),
        ("text", "jsonb", ['{"a": 1}']),
        ("jsonb", "text", ['a"b']),
        ("jsonb", "int[]", [[1, 2]]),
        ("int[]", "numeric[]", [[[1], [2]]]),
    ],
    "mysql": [
        ("float", "double", [52.5200066]),
        ("binary(4)", "varbinary(4)", [b"a"]),
        ("text", "json", ['{"a": 1}']),
    ],
    "sqlite": [("int", "text", [5]), ("text", "real", [0.1 + 0.2])],
}
FITS_ONLY_NEW_COLUMN = {
    "any": [
        (None, "text", ["new"]),
        ("int", "text", ["007"]),
        ("int", "double precision", [0.5]),
        ("int NOT NULL", "int", [None, OMITTED]),
        ("int NOT NULL", "int NOT NULL DEFAULT 3", [OMITTED]),
        ("real", "bigint", [2**53 + 1]),
    ],
    "postgresql": [("text", "uuid", [uuid.UUID(int=5)]), ("date", "timestamptz", [EAST])],
    "mysql": [
        ("decimal(8,2)", "decimal(12,4)", [Decimal("1.2345")]),
        ("datetime", "datetime(6)", [LOCAL]),
    ],
    "sqlite": [],
}


def alter(target, old, new):
    """Change the column ``c`` of both tables, which are empty."""
    if old and new and target.dialect == "mysql":
        target.on_both_tables(f"ALTER TABLE {{t}} MODIFY c {new}")
    elif old and new and target.dialect == "postgresql":
        rest, _, default = new.partition(" DEFAULT ")
        kind, not_null, _ = rest.partition(" NOT NULL")
        target.on_both_tables(
            f"ALTER TABLE {{t}} ALTER c TYPE {kind} USING NULL, ALTER c SET DEFAULT "
            f"{default or 'NULL'}, ALTER c {'SET' if not_null else 'DROP'} NOT NULL"
        )
    else:
        if old:
            target.on_both_tables("ALTER TABLE {t} DROP COLUMN c")
        if new:
            target.on_both_tables(f"ALTER TABLE {{t}} ADD COLUMN c {new}")


def recreate(target, column):
    target.on_both_tables("DROP TABLE IF EXISTS {t}")
    first = f"c {column}, " if column else ""
    target.on_both_tables(f"CREATE TABLE {{t}} ({first}id int PRIMARY KEY)")


def rows_of(values):
    return [{"id": n} if v is OMITTED else {"id": n, "c": v} for n, v in enumerate(values)]


@KEYS
@pytest.mark.parametrize(
    "form", [dict, lambda row: pa.Table.from_pylist([row])], ids=["dict", "arrow"]
)
def test_the_table_is_altered_between_encoding_and_write(target, key, form):
    for old, new, values in FITS_OLD_COLUMN["any"] + FITS_OLD_COLUMN[target.dialect]:
        recreate(target, old)
        sink, rows = target.open(key), rows_of(values)
        encoded = [sink.encode(form(row)) for row in rows]
        alter(target, old, new)
        assert target.commit_accepted(encoded) == [*map(target.try_plain, rows)], (old, new)
        assert target.rows() == target.rows("plain"), (old, new)
        sink.close()


@KEYS
def test_unchecked_rows_are_encoded_for_the_table_at_the_time_of_the_write(target, key):
    recreate(target, None)
    sink = target.open(key)
    for old, new, values in FITS_ONLY_NEW_COLUMN["any"] + FITS_ONLY_NEW_COLUMN[target.dialect]:
        recreate(target, old)
        sink.refresh_columns()
        rows = [*rows_of(values), {"id": 9, "unknown": 1}]
        encoded = [sink.encode_unchecked(row) for row in rows]
        alter(target, old, new)
        assert target.commit_accepted(encoded) == [*map(target.try_plain, rows)], (old, new)
        assert target.rows() == target.rows("plain") != [], (old, new)


def build_app(sink, rows, record_timeout_s=300, **options):
    """Return an app that yields ``rows[n]`` for the record n."""
    app = onceflow.App(
        "rows", topic_partitions=1, retry_backoff_ms=1, record_timeout_s=record_timeout_s
    )

    @app.agent(app.topic("numbers", value_serializer="json"), sink=[sink], **options)
    async def write(stream):
        async for number in stream:
            yield rows[number]

    return app


async def feed(driver, yielded, *rows):
    numbers = range(len(yielded), len(yielded) + len(rows))
    yielded += rows
    await driver.feed_many("numbers", [(None, number) for number in numbers])
    await driver.settle()
    runtime = driver._runtime
    appliers = runtime.outbox_sinks.appliers.values()
    while runtime.get_epochs().two_phase.in_doubt or not all(  # noqa: ASYNC110
        [await each.is_drained() for each in appliers]
    ):
        await asyncio.sleep(0.01)


@KEYS
async def test_a_worker_accepts_rows_that_fit_only_the_altered_table(target, key, tmp_path):
    recreate(target, None)
    yielded = []
    app = build_app(target.create_sink(key), yielded)
    changes = FITS_ONLY_NEW_COLUMN["any"] + FITS_ONLY_NEW_COLUMN[target.dialect]
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        for old, new, values in changes:
            await asyncio.to_thread(recreate, target, old)
            await feed(driver, yielded, {"id": 0, "unknown": 1})
            await asyncio.to_thread(alter, target, old, new)
            await feed(driver, yielded, *rows_of(values))
            assert all(map(target.try_plain, rows_of(values)))
            assert target.rows() == target.rows("plain"), (old, new)
        errors = [
            dict(each.headers)["onceflow-error"] for each in driver.outputs("rows-dead-letter")
        ]
    assert len(errors) == len(changes)
    assert all(b"SerializationError" in each and b"'unknown'" in each for each in errors)


@only(["sqlite"])
async def test_a_row_is_not_rejected_while_the_columns_cannot_be_read(target, tmp_path):
    failures = []

    class FailsOnce(SQLite):
        def refresh_columns(self):
            if not failures:
                failures.append(ParticipantUnavailable("the database is restarting"))
                raise failures[0]
            super().refresh_columns()

    recreate(target, None)
    yielded = []
    app = build_app(FailsOnce(target.dsn, table="t"), yielded)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        alter(target, None, "text")
        await feed(driver, yielded, {"id": 1, "c": "new"}, {"id": 2, "unknown": 1})
    assert target.rows() == [(1, "new")]
    [(error,)] = target.sql("SELECT error FROM onceflow_refused")
    assert "'unknown'" in error


@only(["sqlite"])
async def test_a_record_does_not_time_out_while_the_database_is_silent(target, tmp_path):
    answers = threading.Event()

    class Silent(SQLite):
        def refresh_columns(self):
            answers.wait(60)
            super().refresh_columns()

    recreate(target, None)
    sink = Silent(target.dsn, table="t")
    app = build_app(sink, [{"id": 1, "c": "new"}], record_timeout_s=5, on_error="stop")
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        alter(target, None, "text")
        await driver.feed("numbers", 0)
        await driver.settle()
        answers.set()
        await driver.finish()
    assert target.rows() == [(1, "new")]


@only(["sqlite"])
async def test_a_row_that_waits_for_the_columns_is_not_overtaken(target, tmp_path):
    second_yield = threading.Event()

    class Slow(SQLite):
        def refresh_columns(self):
            second_yield.wait(60)
            super().refresh_columns()

    class Rows(list):
        def __getitem__(self, number):
            if number == 1:
                second_yield.set()
            return super().__getitem__(number)

    target.sql("CREATE TABLE t (id int PRIMARY KEY, total int)")
    yielded = Rows()
    app = build_app(Slow(target.dsn, table="t", key=["id"]), yielded, concurrency=2)
    async with TopologyDriver(app, tmp_path, sinks="real") as driver:
        target.sql("ALTER TABLE t ADD COLUMN c text")
        await feed(driver, yielded, {"id": 1, "total": 1, "c": "new"}, {"id": 1, "total": 2})
    assert target.rows() == [(1, 2, "new")]


def create_user(target, privilege, unique):
    target.open().close()
    user = unique("u").replace("-", "_")[-30:]
    target.sql(f"CREATE USER {user}")
    target.sql(f"GRANT {privilege} ON t TO {user}")
    target.sql(f"GRANT SELECT, INSERT, UPDATE ON onceflow_markers TO {user}")
    if target.dialect == "mysql" and "MariaDB" not in target.sql("SELECT VERSION()")[0][0]:
        target.sql(f"GRANT XA_RECOVER_ADMIN ON *.* TO {user}")
    return user


@only(["postgresql", *MYSQL])
@pytest.mark.parametrize("privilege", ["INSERT", "INSERT (c, id)"])
def test_the_table_cannot_be_altered_once_its_columns_were_checked(target, privilege, unique):
    """The user has the fewest privileges with which a sink starts."""
    recreate(target, "int")
    user = create_user(target, privilege, unique)
    if target.dialect == "postgresql":
        target.sql("SET lock_timeout = 50")
        sink = target.open(dsn=target.place.dsn(user))
    else:
        target.sql("SET lock_wait_timeout = 1")
        sink = target.open(dsn=target.place.dsn_of(user))
    attempts = []

    class AltersWhenWritten(list):
        def __iter__(self):
            with pytest.raises(Exception, match=r"(?i)lock (wait )?timeout") as refused:
                alter(target, "int", "bigint")
            attempts.append(refused)
            return super().__iter__()

    target.commit(AltersWhenWritten([sink.encode({"id": 1, "c": 2})]))
    assert attempts
    assert target.rows() == [(2, 1)]


@pytest.mark.parametrize("body", ["NOT NULL", "CHECK (body IS NOT NULL)"])
def test_partial_updates_equal_plain_statements(target, body):
    target.on_both_tables(
        f"CREATE TABLE {{t}} (id int PRIMARY KEY, n int DEFAULT 9, body text {body})"
    )
    sink, chance, outcomes = target.open(["id"]), random.Random(body), set()
    for _ in range(20):
        rows = []
        for _ in range(chance.randrange(1, 8)):
            key, n = chance.randrange(3), chance.randrange(3)
            partial, whole = {"id": key, "n": n}, {"id": key, "n": n, "body": f"b{n}"}
            others = [Delete(key), {"id": key}, {"body": "x", "id": key}]
            rows.append(chance.choice([partial, partial, whole, *others]))
        expected = [*map(target.try_plain, rows)]
        assert target.commit_accepted([*map(sink.encode, rows)]) == expected, rows
        assert target.rows() == target.rows("plain"), rows
        outcomes.update(expected)
    assert outcomes == {True, False}


def test_a_partial_update_sees_the_earlier_rows_of_its_batch(target):
    target.sql("CREATE TABLE t (id int PRIMARY KEY, n int, body text NOT NULL)")
    target.open(["id"])
    target.put({"id": 1, "body": "b"}, {"id": 1, "n": 1}, pa.table({"id": [1, 1], "n": [2, 3]}))
    assert target.rows() == [(1, 3, "b")]
    with pytest.raises(RowsRefused, match="body") as refused:
        target.put(Delete(1), {"id": 1, "n": 4})
    assert not refused.value.is_lasting
    assert target.rows() == [(1, 3, "b")]


@only(POSTGRESQL)
def test_a_partial_update_that_a_trigger_skips_is_not_rejected(target):
    target.sql("CREATE TABLE t (id int PRIMARY KEY, n int, body text NOT NULL)")
    target.sql(
        "CREATE TRIGGER skip BEFORE UPDATE ON t FOR EACH ROW"
        " EXECUTE FUNCTION suppress_redundant_updates_trigger()"
    )
    target.open(["id"])
    target.put({"id": 1, "n": 1, "body": "b"}, {"id": 1, "n": 1})
    assert target.rows() == [(1, 1, "b")]


@only([*POSTGRESQL, "sqlite"])
def test_a_partial_upsert_passes_through_insert_triggers(target):
    target.sql("CREATE TABLE t (id int PRIMARY KEY, n int, cap int DEFAULT 9 CHECK (n <= cap))")
    target.open(["id"])
    target.put({"id": 1, "n": 1, "cap": 99})
    ignore, reject = "BEGIN SELECT RAISE(IGNORE); END", "BEGIN SELECT RAISE(ABORT, 'no'); END"
    if target.dialect == "postgresql":
        for name, body in [("ignore", "RETURN NULL"), ("reject", "RAISE check_violation")]:
            target.sql(
                f"CREATE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql"
                f" AS $$BEGIN {body}; END$$"
            )
        ignore, reject = "EXECUTE FUNCTION ignore()", "EXECUTE FUNCTION reject()"
    target.sql(f"CREATE TRIGGER a BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.n = 0) {ignore}")
    target.sql(f"CREATE TRIGGER b BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.n < 0) {reject}")
    target.put({"id": 1, "n": 0})
    assert target.rows() == [(1, 1, 99)]
    with pytest.raises(RowsRefused):
        target.put({"id": 1, "n": -1})
    target.put({"id": 2, "n": 2}, {"id": 1, "n": 50})  # too large only for the default cap
    assert target.rows() == [(1, 50, 99), (2, 2, 9)]


def test_a_partial_update_computes_generated_columns_from_the_stored_row(target):
    target.sql(
        "CREATE TABLE t (id int PRIMARY KEY, total int, n int DEFAULT 0,"
        " mean int GENERATED ALWAYS AS (total / n) STORED)"
    )
    target.open(["id"])
    target.put({"id": 1, "total": 4, "n": 2}, {"id": 1, "total": 6})
    assert target.rows() == [(1, 6, 2, 3)]


@only(["sqlite"])
@pytest.mark.parametrize("body", ["", "NOT NULL"])
@pytest.mark.parametrize(("column", "index"), [("NOCASE", "BINARY"), ("BINARY", "NOCASE")])
def test_a_partial_update_compares_keys_as_their_unique_index_does(target, column, index, body):
    target.sql(f"CREATE TABLE t (n int, id text COLLATE {column}, body text {body})")
    target.sql(f"CREATE UNIQUE INDEX ids ON t (id COLLATE {index})")
    target.open(["id"])
    target.put({"id": "a", "n": 1, "body": "x"}, {"id": "A", "n": 2, "body": "y"})
    target.put({"id": "A", "n": 3})
    assert target.rows() == (
        [(1, "a", "x"), (3, "A", "y")] if index == "BINARY" else [(3, "a", "y")]
    )


@only(MYSQL)
@pytest.mark.parametrize("column", ["binary(2) DEFAULT 0xFFFE", "blob DEFAULT (0xFFFE)"])
def test_the_definition_of_a_table_may_contain_any_bytes(target, column):
    recreate(target, column)
    target.open()
    target.put({"id": 1})
    assert target.rows() == [(b"\xff\xfe", 1)]


@only(MYSQL)
@pytest.mark.parametrize("on_table", ["", ", DELETE"])
def test_a_column_without_a_privilege_is_not_taken_for_dropped(target, on_table, unique):
    target.sql("CREATE TABLE t (id int PRIMARY KEY, c int)")
    user = create_user(target, f"INSERT (id, c){on_table}", unique)
    sink = target.open(dsn=target.place.dsn_of(user))
    target.sql(f"REVOKE INSERT (c) ON t FROM {user}")
    target.put({"id": 1})
    sink.refresh_columns()
    with pytest.raises(ParticipantUnavailable, match="denied"):
        target.put({"id": 2, "c": 2})
    target.sql(f"GRANT INSERT (c) ON t TO {user}")
    target.put({"id": 2, "c": 2})
    assert target.rows() == [(1, None), (2, 2)]
    encoded = sink.encode({"id": 3, "c": 3})
    target.sql("ALTER TABLE t DROP COLUMN c")
    assert target.commit_accepted([encoded]) == [False]


@only(MYSQL)
@pytest.mark.parametrize("on_table", ["", ", DELETE"])
def test_a_new_column_becomes_writable_when_it_is_granted(target, on_table, unique):
    recreate(target, None)
    user = create_user(target, f"INSERT (id){on_table}", unique)
    sink = target.open(dsn=target.place.dsn_of(user))
    target.sql("ALTER TABLE t ADD COLUMN c int")
    target.put({"id": 1})
    target.sql(f"GRANT INSERT (c) ON t TO {user}")
    sink.refresh_columns()
    target.put({"id": 2, "c": 2})
    assert target.rows() == [(1, None), (2, 2)]


def test_a_key_is_checked_without_creating_the_table(target):
    sink = target.create_sink(["id"])
    assert find_key_mismatch(sink) is None
    target.sql("CREATE TABLE t (id int NOT NULL, n int)")
    assert "the key must identify a row" in str(find_key_mismatch(sink))
    target.sql("CREATE UNIQUE INDEX ids ON t (id)")
    assert find_key_mismatch(sink) is None


@only(MYSQL)
def test_upserts_wait_while_the_unique_indexes_are_unsuitable(target):
    target.sql("CREATE TABLE t (id int PRIMARY KEY, n int)")
    target.open(["id"])
    target.put({"id": 1, "n": 1})
    target.sql("ALTER TABLE t ADD UNIQUE other (n)")
    with pytest.raises(ParticipantUnavailable, match="another unique index"):
        target.put({"id": 2, "n": 1})
    target.sql("ALTER TABLE t DROP INDEX other, DROP PRIMARY KEY")
    with pytest.raises(ParticipantUnavailable, match="no primary key"):
        target.put({"id": 1, "n": 2})
    target.sql("ALTER TABLE t ADD PRIMARY KEY (id)")
    target.put({"id": 2, "n": 1})
    assert target.rows() == [(1, 1), (2, 1)]


@only(["postgresql-outbox"])
def test_outbox_messages_without_type_codes_are_written_to_the_altered_table(target):
    recreate(target, "numeric(8,2)")
    target.open(["id"])
    alter(target, "numeric(8,2)", "numeric(12,4)")
    target.commit([encode_outbox_messages([(("id", "c"), False, ("1", "1.2345"))])])
    assert target.rows() == [(Decimal("1.2345"), 1)]
