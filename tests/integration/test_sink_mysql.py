"""The MySQL sink on a real MariaDB: startup checks, writes, crashes and locks."""

from __future__ import annotations

import os
import signal
import threading
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pytest

from onceflow.decisions.deployment.sink_tables import TableMismatchError
from onceflow.errors import (
    ConfigError,
    ParticipantUnavailable,
    RowsRefused,
    SerializationError,
    Superseded,
    Unreachable,
)
from onceflow.ids import BranchId, CommitEpoch, Incarnation
from onceflow.sinks import Delete, MySQL
from onceflow.sinks.mysql.session import MySQLSession
from onceflow.sinks.mysql.startup_checks import MARKERS
from onceflow.sinks.participant import FinishOutcome, MarkerRow, Standing

W, V = Incarnation("w1"), Incarnation("v2")


def branch(commit_epoch: int, incarnation: Incarnation = W) -> BranchId:
    return BranchId(incarnation, CommitEpoch(commit_epoch))


@pytest.fixture
def opened(mariadb_place):
    """Opens sinks on this test's database, and closes them at the end."""
    sinks: list[MySQL] = []

    def open_sink(table="t", *, user="root", **options) -> MySQL:
        sink = MySQL(mariadb_place.dsn_of(user), table=table, **{"name": "sink", **options})
        sinks.append(sink)
        sink.open(mariadb_place.scope)
        return sink

    yield open_sink
    for sink in sinks:
        sink.close()


def put(sink: MySQL, commit_epoch: int, *values, incarnation: Incarnation = W) -> FinishOutcome:
    sink.prepare(branch(commit_epoch, incarnation), [sink.encode(value) for value in values])
    return sink.commit(branch(commit_epoch, incarnation))


def test_values_arrive_as_they_were_yielded(opened, mariadb_place):
    sink = opened(
        create_table={
            "i": "bigint unsigned",
            "f": "double",
            "d": "decimal(20, 3)",
            "t": "varchar(50) character set utf8mb4",
            "b": "blob",
            "j": "json",
            "at": "datetime(6)",
            "day": "date",
            "spent": "time(6)",
            "flag": "boolean",
        }
    )
    text = 'it\'s \\ "q" \0 \x1a % ü 🙂\n'
    row = {
        "i": 2**64 - 1,
        "f": 0.1 + 0.2,
        "d": Decimal("-12345678901234567.125"),
        "t": text,
        "b": bytes(range(256)),
        "j": {"text": text, "n": [1, None]},
        "at": datetime(2026, 1, 2, 3, 4, 5, 678901, UTC),
        "day": date(2026, 1, 2),
        "spent": -timedelta(hours=30, microseconds=1),
        "flag": True,
    }
    put(sink, 1, row, dict.fromkeys(row))
    [first, second] = mariadb_place.sql("SELECT * FROM t ORDER BY i DESC")
    expected = {**row, "at": row["at"].replace(tzinfo=None), "flag": 1}
    found = dict(zip(row, first, strict=True))
    assert found.pop("j").startswith('{"text":')
    del expected["j"]
    assert found == expected
    assert second == (None,) * len(row)


def test_the_last_write_of_a_key_wins_and_absent_columns_stay(opened, mariadb_place):
    sink = opened(key=["k"], create_table={"k": "int", "a": "int", "b": "int default 7"})
    put(sink, 1, {"k": 1, "a": 1}, {"k": 1, "a": 2}, {"k": 2, "a": 1}, Delete(2), {"k": 3, "b": 1})
    assert mariadb_place.sql("SELECT * FROM t ORDER BY k") == [(1, 2, 7), (3, None, 1)]
    put(sink, 2, {"k": 1, "b": 9}, Delete(3), {"k": 3}, [{"k": 2, "a": 5}, {"k": 2, "a": 6}])
    assert mariadb_place.sql("SELECT * FROM t ORDER BY k") == [(1, 2, 9), (2, 6, 7), (3, None, 7)]


@pytest.mark.parametrize(
    ("value", "says"),
    [
        ({"id": 300}, "Out of range"),
        ({"id": 1, "t": "too long"}, "too long"),
        ({"id": 2}, "Duplicate"),
        ({"id": 1, "t": "🙂"}, "Incorrect string"),
        ({"id": 1, "n": -1}, "CONSTRAINT"),
        ({"id": 1, "other": 9}, "foreign key"),
        ({"id": 1, "kind": "c"}, "truncated"),
        ({"id": 77}, "not this one"),
        ({"id": 78}, "Case not found"),
    ],
)
def test_a_row_that_the_table_rejects_is_found(opened, mariadb_place, value, says):
    mariadb_place.sql("CREATE TABLE other (id int PRIMARY KEY) ENGINE=InnoDB")
    mariadb_place.sql(
        "CREATE TABLE t (id tinyint unsigned PRIMARY KEY, t varchar(5) CHARACTER SET latin1,"
        " n int CHECK (n >= 0), kind enum('a', 'b'), other int REFERENCES other (id))"
        " ENGINE=InnoDB"
    )
    mariadb_place.sql(
        "CREATE TRIGGER judge BEFORE INSERT ON t FOR EACH ROW IF NEW.id = 77 THEN"
        " SIGNAL SQLSTATE '45001' SET MESSAGE_TEXT = 'not this one', MYSQL_ERRNO = 5001;"
        " ELSEIF NEW.id = 78 THEN CASE NEW.id WHEN 1 THEN SET NEW.n = 1; END CASE; END IF"
    )
    sink = opened()
    rows = [sink.encode(each) for each in ({"id": 2}, {"id": 3}, value, {"id": 4}, {"id": 5})]
    with pytest.raises(RowsRefused, match=says) as refused:
        sink.prepare(branch(1), rows)
    assert refused.value.culprit == 2
    assert mariadb_place.prepared() == []
    assert put(sink, 2, {"id": 2}) is FinishOutcome.DONE
    assert mariadb_place.sql("SELECT id FROM t") == [(2,)]


def test_a_deletion_finds_any_key_and_waits_for_no_other_row(opened, mariadb_place):
    sink = opened(
        key=["b", "t"],
        create_table={"b": "binary(4)", "t": "varchar(9) character set latin1", "n": "int"},
    )
    put(sink, 1, *[{"b": bytes([n]), "t": "é", "n": n} for n in range(1, 9)])
    held = sink.encode({"b": b"\5", "t": "é", "n": 50})
    sink.prepare(branch(2), [held])
    other = opened(key=["b", "t"], name="other")
    put(other, 1, Delete((b"\1", "é")))
    put(other, 2, Delete((b"\2", "é")), Delete((b"\3", "é")))
    sink.commit(branch(2))
    assert mariadb_place.sql("SELECT n FROM t ORDER BY n") == [(4,), (6,), (7,), (8,), (50,)]
    with pytest.raises(RowsRefused, match="collations"):
        put(sink, 3, Delete((b"\4", "🙂")))


def test_problems_that_would_fail_later_are_reported_at_startup(opened, mariadb_place):
    place = mariadb_place
    place.sql("CREATE TABLE other_engine (id int) ENGINE=Aria")
    place.sql("CREATE VIEW a_view AS SELECT 1 AS id")
    place.sql("CREATE TABLE no_key (id int, a int) ENGINE=InnoDB")
    place.sql("CREATE TABLE two_keys (id int PRIMARY KEY, a int UNIQUE) ENGINE=InnoDB")
    place.sql("CREATE TABLE prefix (id varchar(9), UNIQUE (id(3))) ENGINE=InnoDB")
    place.sql("CREATE TABLE shaped (id int, at point NOT NULL) ENGINE=InnoDB")
    for table, options, says in (
        ("absent", {}, "does not exist"),
        ("other_engine", {}, "engine Aria"),
        ("a_view", {}, "is a VIEW"),
        ("no_key", {"key": "id"}, "no primary key or unique index"),
        ("no_key", {"key": "b"}, "lacks b, which"),
        ("two_keys", {"key": ["id"]}, "another unique index, a"),
        ("prefix", {"key": ["id"]}, "no primary key or unique index"),
        ("shaped", {}, "the sink cannot write"),
        ("no_key", {"create_table": {"id": "int", "z": "int"}}, "lacks the column 'z'"),
        ("no_key", {"create_table": {"id": "VARCHAR(9)"}}, "is int"),
        ("made", {"create_table": {"id": "no_type"}}, "cannot create a table"),
    ):
        with pytest.raises(ConfigError, match=says):
            opened(table, **options)
    for good, options in (("no_key", {}), ("two_keys", {}), ("prefix", {})):
        opened(good, **options)


def test_the_demanded_alterations_make_the_table_fit(opened, mariadb_place):
    mariadb_place.sql("CREATE TABLE t (id varchar(9) PRIMARY KEY, a int UNIQUE) ENGINE=Aria")
    options = {"key": ["id", "day"], "create_table": {"id": "bigint", "day": "int DEFAULT 0"}}
    with pytest.raises(TableMismatchError) as raised:
        opened("t", **options)
    for each in raised.value.alterations:
        mariadb_place.sql(each.statement)
    opened("t", **options)


def test_an_auto_increment_column_does_not_hide_the_key(opened, mariadb_place):
    mariadb_place.sql(
        "CREATE TABLE t (id int AUTO_INCREMENT PRIMARY KEY, k int NOT NULL UNIQUE, a int,"
        " twice int AS (a * 2)) ENGINE=InnoDB"
    )
    sink = opened(key=["k"])
    put(sink, 1, {"k": 5, "a": 1}, {"k": 5, "a": 2})
    assert mariadb_place.sql("SELECT k, a, twice FROM t") == [(5, 2, 4)]
    for name in ("id", "twice"):
        with pytest.raises(SerializationError, match="has no writable column"):
            sink.encode({"k": 1, name: 1})


def test_missing_privileges_are_reported_with_the_required_grant(opened, mariadb_place):
    place = mariadb_place
    user = place.database[:20]
    place.sql("CREATE TABLE t (k int PRIMARY KEY) ENGINE=InnoDB")
    place.sql(f"CREATE USER {user}")
    try:
        with pytest.raises(ConfigError, match="rejected the connection"):
            opened(user=user)
        place.sql(f"GRANT SELECT ON {place.database}.t TO {user}")
        with pytest.raises(ConfigError, match="GRANT DELETE, INSERT, UPDATE ON"):
            opened(user=user, key=["k"])
        place.sql(f"GRANT INSERT ON {place.database}.t TO {user}")
        with pytest.raises(ConfigError, match=r"Ask an administrator .* CREATE TABLE"):
            opened(user=user)
        opened()
        place.sql(f"GRANT SELECT ON {place.database}.{MARKERS} TO {user}")
        with pytest.raises(ConfigError, match=f"GRANT SELECT, INSERT, UPDATE ON `{MARKERS}`"):
            opened(user=user)
        place.sql(f"GRANT SELECT, INSERT, UPDATE ON {place.database}.{MARKERS} TO {user}")
        sink = opened(user=user)
        assert put(sink, 1, {"k": 1}) is FinishOutcome.DONE
    finally:
        place.sql(f"DROP USER {user}")


@pytest.mark.parametrize(
    ("setting", "wrong", "right", "error"),
    [
        ("innodb_flush_log_at_trx_commit", "2", "1", ConfigError),
        ("read_only", "ON", "OFF", Unreachable),
    ],
)
def test_a_server_on_which_rows_could_be_lost_is_rejected(
    opened, mariadb_place, setting, wrong, right, error
):
    mariadb_place.sql("CREATE TABLE t (k int) ENGINE=InnoDB")
    mariadb_place.sql(f"SET GLOBAL {setting} = {wrong}")
    try:
        with pytest.raises(error, match=r"innodb_flush|read-only"):
            opened()
    finally:
        mariadb_place.sql(f"SET GLOBAL {setting} = {right}")
    opened()


def test_a_server_that_is_down_raises_unreachable(mariadb_place, unique):
    dsn = mariadb_place.dsn.replace(f":{mariadb_place.server.port}/", ":1/")
    with pytest.raises(Unreachable, match="is unavailable"):
        MySQL(dsn, table="t").open(mariadb_place.scope)


def test_a_lock_held_by_another_session_makes_the_epoch_retry(opened, mariadb_place, monkeypatch):
    # The server says so long before an answer counts as lost, also if it stands still meanwhile.
    monkeypatch.setattr("onceflow.sinks.mysql.sink.PARTICIPANT_LOCK_S_MAX", 1.0)
    monkeypatch.setattr("onceflow.limits.MYSQL_RESPONSE_S_MAX", 600.0)
    sink = opened(key=["k"], create_table={"k": "int", "a": "int"})
    put(sink, 1, {"k": 1, "a": 1})
    with mariadb_place.connect(mariadb_place.database) as other:
        other.begin()
        other.query("UPDATE t SET a = 9 WHERE k = 1")
        with pytest.raises(ParticipantUnavailable, match="Lock wait timeout"):
            put(sink, 2, {"k": 1, "a": 2})
        other.rollback()
    assert mariadb_place.prepared() == []
    assert put(sink, 3, {"k": 1, "a": 3}) is FinishOutcome.DONE
    assert mariadb_place.sql("SELECT a FROM t") == [(3,)]


def test_branches_of_others_are_never_touched(opened, mariadb_place):
    sink = opened(create_table={"k": "int"})
    foreign = [
        ("'somebody'", "1"),
        (f"'{mariadb_place.scope.gid_prefix}w1.7.sink'", "1"),
        (f"'{mariadb_place.scope.gid_prefix}w1.7.other'", "28518"),
        (f"'{mariadb_place.scope.gid_prefix}w1.7','x'", "28518"),
    ]
    connections = []
    for number, (xid, form) in enumerate(foreign):
        connection = mariadb_place.connect(mariadb_place.database)
        connections.append(connection)
        whole = f"{xid},{form}" if "," in xid else f"{xid},'',{form}"
        for statement in (
            f"XA START {whole}",
            f"INSERT INTO t VALUES ({number})",
            f"XA END {whole}",
            f"XA PREPARE {whole}",
        ):
            connection.query(statement)
    assert sink.branches() == []
    sink.roll_back(branch(7))
    assert len(mariadb_place.root_sql("XA RECOVER")) == len(foreign)
    for connection in connections:
        connection.close()


def test_a_worker_stalled_in_a_transaction_can_be_fenced_and_leaves_no_lock(
    opened, mariadb_place, monkeypatch
):
    """The worker stalls before its PREPARE, with its rows written and its marker row locked."""
    late, heir = opened(key=["k"], create_table={"k": "int", "a": "int"}), opened(key=["k"])
    reached, go_on = threading.Event(), threading.Event()
    execute = MySQLSession.execute

    def stopping(session, statement):
        if statement.startswith("XA PREPARE") and session is late._write_session:
            reached.set()
            go_on.wait()
        return execute(session, statement)

    monkeypatch.setattr(MySQLSession, "execute", stopping)
    failures: list[BaseException] = []

    def prepare() -> None:
        try:
            late.prepare(branch(1), [late.encode({"k": 1, "a": 1})])
        except ParticipantUnavailable as error:
            failures.append(error)

    worker = threading.Thread(target=prepare)
    worker.start()
    reached.wait()
    heir.raise_marker(W)
    assert heir.marker_row(W) == MarkerRow(CommitEpoch(0), Standing.RAISED)
    assert put(heir, 1, {"k": 1, "a": 2}, incarnation=V) is FinishOutcome.DONE
    go_on.set()
    worker.join()
    assert len(failures) == 1
    assert heir.branches() == []
    with pytest.raises(Superseded):
        late.prepare(branch(2), [late.encode({"k": 1, "a": 3})])
    assert mariadb_place.sql("SELECT a FROM t") == [(2,)]


def _killed_at(place, call: int) -> tuple[list[str], bool]:
    """Run a worker of three epochs in a process that kills itself at its n-th statement."""
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.close(reading)
            sink = MySQL(place.dsn, table="t", key=["k"], name="sink")
            sink.open(place.scope)
            left = [call]
            for name in ("execute", "execute_update"):
                original = getattr(MySQLSession, name)

                def counted(session, statement, original=original):
                    left[0] -= 1
                    if left[0] == 0:
                        os.kill(os.getpid(), signal.SIGKILL)
                    return original(session, statement)

                setattr(MySQLSession, name, counted)
            for number in (1, 2, 3):
                rows = [sink.encode({"k": number, "a": 10 * call + number}), sink.encode({"k": 9})]
                sink.prepare(branch(number), rows)
                if number == 2:
                    sink.roll_back(branch(number))
                    continue
                os.write(writing, f"{number}\n".encode())
                sink.commit(branch(number))
            os._exit(0)
        finally:
            os._exit(1)
    os.close(writing)
    with os.fdopen(reading) as said:
        decided = said.read().split()
    _, status = os.waitpid(child, 0)
    assert os.WIFSIGNALED(status) or os.WEXITSTATUS(status) == 0
    return decided, os.WIFSIGNALED(status)


def test_a_crash_at_any_statement_neither_loses_nor_duplicates_rows(opened, mariadb_place):
    heir = opened(key=["k"], create_table={"k": "int", "a": "int"})
    call, was_killed = 0, True
    while was_killed:
        call += 1
        mariadb_place.sql("DELETE FROM t")
        mariadb_place.sql(f"DELETE FROM {MARKERS}")
        decided, was_killed = _killed_at(mariadb_place, call)
        for each in heir.branches():
            if str(each.commit_epoch) in decided:
                assert heir.commit(each) is FinishOutcome.DONE
            else:
                heir.roll_back(each)
        heir.raise_marker(W)
        assert heir.branches() == []
        last = int(decided[-1]) if decided else 0
        assert heir.marker_row(W) == MarkerRow(CommitEpoch(last), Standing.RAISED)
        found = mariadb_place.sql("SELECT k, a FROM t WHERE k < 9 ORDER BY k")
        assert found == [(int(n), 10 * call + int(n)) for n in decided]
    assert call > 15


def test_the_branch_of_a_stalled_worker_can_be_finished_by_its_successor(opened, mariadb_place):
    """The worker's connection stays open, so the server reports the branch as unknown to other
    sessions.
    """
    owner, heir = opened(create_table={"k": "int"}), opened()
    for number in (1, 2):
        owner.prepare(branch(number), [owner.encode({"k": number})])
        if number == 1:
            assert heir.commit(branch(number)) is FinishOutcome.DONE
        else:
            heir.roll_back(branch(number))
    assert heir.branches() == []
    assert mariadb_place.sql("SELECT k FROM t") == [(1,)]
    assert put(owner, 3, {"k": 3}) is FinishOutcome.DONE


def test_a_failure_during_error_cleanup_makes_the_sink_unavailable(opened):
    """An example is a connection that may not be killed. Any other error type would stop the
    worker.
    """
    session = opened(create_table={"id": "int"})._write_session

    def again(error):
        assert "nowhere" in str(error)
        return session.execute("KILL 0")

    with session.time_limit(600), pytest.raises(ParticipantUnavailable, match="Unknown thread id"):
        session.call_with_retries(lambda: session.execute("SELECT * FROM nowhere"), again)
    assert list(session.execute("SELECT 1")) == [(1,)]


def test_rows_with_a_column_that_was_dropped_are_rejected(opened, mariadb_place):
    sink = opened(create_table={"id": "int", "word": "text"})
    put(sink, 1, {"id": 1, "word": "a"})
    mariadb_place.sql("ALTER TABLE t DROP COLUMN word")
    with pytest.raises(RowsRefused, match="word") as refused:
        put(sink, 2, {"id": 2}, {"id": 3, "word": "b"})
    assert (refused.value.culprit, refused.value.is_lasting) == (1, True)
    put(sink, 3, {"id": 2})
    assert mariadb_place.sql("SELECT id FROM t ORDER BY id") == [(1,), (2,)]
