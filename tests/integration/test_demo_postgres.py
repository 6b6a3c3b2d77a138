"""The main job and PostgreSQL: which server is taken, what is made there, and that it is right."""

from __future__ import annotations

import asyncio

import pytest

from harness.databases.postgres_server import PostgresServer, run_sql
from onceflow.demo import postgres_schema, verify
from onceflow.demo.fault_injection import Breakage
from onceflow.demo.names import HOURLY_TABLE, POSTGRES, SCHEMA, participant_of
from onceflow.demo.postgres_schema import LOCAL, OFF, PostgresPlace, find_place
from onceflow.demo.run import Plan, run_demo
from onceflow.demo.verify import Findings, note_prepared
from onceflow.errors import ConfigError, Unreachable


def ours(server: PostgresServer) -> list[str]:
    """Schemas of runs that are on the server."""
    found = server.sql("SELECT nspname FROM pg_namespace WHERE starts_with(nspname, 'onceflow_')")
    return [name for (name,) in found]


@pytest.fixture
def made(postgres):
    """A place on the shared server, with a table as the sink makes it and one row in it."""
    place = find_place(postgres.dsn()).place
    assert place is not None
    place.make()
    table = f"{place.schema}.{HOURLY_TABLE}"
    columns = "route text, hour int, departures int, minutes int, longest int"
    postgres.sql(f"CREATE TABLE {table} ({columns})")
    postgres.sql(f"INSERT INTO {table} VALUES ('EWR-UA', 7, 2, 10, 9)")
    yield place
    place.remove(lambda _: None)


@pytest.fixture
def no_server_here(tmp_path, monkeypatch):
    monkeypatch.setattr(postgres_schema, "SOCKET_DIRECTORIES", (tmp_path,))


def test_sqlite_is_used_where_it_is_wished_or_no_server_has_a_socket(no_server_here):
    assert find_place(OFF).place is None
    found = find_place(None)
    assert found.place is None
    assert "no server socket was found" in found.why


@pytest.mark.parametrize("wish", [LOCAL, "postgresql://[", "host=127.0.0.1 port=1"])
def test_a_server_that_was_asked_for_must_be_there(no_server_here, wish):
    with pytest.raises(ConfigError, match=f"{POSTGRES}.*cannot be used"):
        find_place(wish)


def test_a_server_without_slots_or_rights_is_refused_with_the_reason(postgres):
    postgres.sql("CREATE ROLE onceflow_demo_guest LOGIN")
    try:
        with pytest.raises(ConfigError, match="no permission to create a schema"):
            find_place(postgres.dsn(user="onceflow_demo_guest"))
    finally:
        postgres.sql("DROP ROLE onceflow_demo_guest")


def test_the_server_of_this_hosts_socket_is_taken_if_it_is_fit(monkeypatch):
    server = PostgresServer(max_prepared_transactions=2)
    try:
        folder = server.process.folder
        server.settings["unix_socket_directories"] = str(folder)
        monkeypatch.setattr(postgres_schema, "SOCKET_DIRECTORIES", (folder,))
        monkeypatch.setattr(postgres_schema, "PORT", server.process.port)
        monkeypatch.setenv("PGUSER", "onceflow")
        server.start()
        unfit = find_place(None)
        assert unfit.place is None
        assert "max_prepared_transactions is 2" in unfit.why
        server.process.kill()
        server.settings["max_prepared_transactions"] = 16
        server.start()
        found = find_place(None)
        assert found.place is not None
        assert str(folder) in found.why
        assert ours(server) == [], "looking changes nothing"
    finally:
        server.process.remove()


def test_statistics_are_read_from_the_schema(made):
    assert made.hourly_rows() == {("EWR-UA", 7): (2, 10, 9)}
    assert made.environ() == {POSTGRES: made.dsn, SCHEMA: made.schema}


def test_what_is_left_prepared_is_told_and_rolled_back_before_the_schema_is_dropped(made, postgres):
    gid = f"of1.0123456789abcdef.1.1.{participant_of(made.schema)}"
    others = "of1.0123456789abcdef.1.1.hourly_of_another"
    for name in (gid, others):
        run_sql(
            postgres.dsn(),
            f"BEGIN; DELETE FROM {made.schema}.{HOURLY_TABLE} WHERE false;"
            f" PREPARE TRANSACTION '{name}'",
        )
    try:
        findings = Findings()
        note_prepared(findings, made.left_prepared())
        assert findings.wrong == 1
        assert gid in findings.examples[0]
    finally:
        postgres.sql(f"ROLLBACK PREPARED '{others}'")
    told: list[str] = []
    made.remove(told.append)
    assert told == [f"dropped the schema {made.schema} in PostgreSQL"]
    assert made.schema not in ours(postgres)
    assert made.left_prepared() == []


def test_a_server_that_is_gone_leaves_a_statement_to_run_by_hand():
    place = PostgresPlace("host=127.0.0.1 port=1", "onceflow_demo_ab12")
    told: list[str] = []
    place.remove(told.append)
    assert "DROP SCHEMA onceflow_demo_ab12 CASCADE" in told[0]
    with pytest.raises(Unreachable):
        place.hourly_rows()


@pytest.fixture
def _in_postgres(postgres, monkeypatch):
    monkeypatch.setenv(POSTGRES, postgres.dsn())


@pytest.fixture
def _on_shared_kafka(kafka, admin, monkeypatch):
    """The tests' broker; what a run makes there is removed."""
    monkeypatch.setenv("ONCEFLOW_BROKER", kafka.bootstrap)

    async def topics():
        return {each.topic for each in await admin.partitions()}

    others = asyncio.run(topics())
    yield
    asyncio.run(admin.delete_topics(sorted(asyncio.run(topics()) - others)))


@pytest.mark.kafka
@pytest.mark.usefixtures("_on_shared_kafka", "_in_postgres")
def test_statistics_in_postgresql_are_verified_though_workers_are_killed(postgres):
    outcome = run_demo(Plan(flights=2_500, kills=1))
    assert outcome.findings.examples == []
    assert outcome.verified
    assert ours(postgres) == []


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.usefixtures("kafka", "_in_postgres")
def test_a_broken_run_fails_in_postgresql_too(postgres, monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    monkeypatch.setattr(verify, "_EXAMPLES_MAX", 1_000)
    outcome = run_demo(Plan(flights=2_500, kills=0, breakage=Breakage.DOUBLE))
    assert outcome.verdict().startswith("FAILED")
    assert outcome.findings.doubled > 0
    assert outcome.findings.lost == 0
    assert any(each.startswith("hourly in PostgreSQL") for each in outcome.findings.examples)
    assert ours(postgres) == []
