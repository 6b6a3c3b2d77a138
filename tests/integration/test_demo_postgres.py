"""The demo with PostgreSQL: server selection, the objects that it creates, and verification."""

from __future__ import annotations

import asyncio

import pytest

from harness.databases.postgres_server import PostgresServer, run_sql
from onceflow.demo import postgres_schema, result_verification
from onceflow.demo.fault_injection import InjectedFault
from onceflow.demo.postgres_schema import LOCAL, OFF, DemoPostgresSchema, choose_statistics_database
from onceflow.demo.result_verification import VerificationResult, report_leftover_prepared_txns
from onceflow.demo.runner import DemoRunOptions, run_demo
from onceflow.demo.topic_and_table_names import (
    HOURLY_TABLE,
    POSTGRES_VARIABLE,
    SCHEMA_VARIABLE,
    sink_name_for_schema,
)
from onceflow.errors import ConfigError, Unreachable


def ours(server: PostgresServer) -> list[str]:
    """Schemas of runs that are on the server."""
    found = server.sql("SELECT nspname FROM pg_namespace WHERE starts_with(nspname, 'onceflow_')")
    return [name for (name,) in found]


@pytest.fixture
def made(postgres):
    """A place on the shared server, with a table as the sink makes it and one row in it."""
    place = choose_statistics_database(postgres.dsn()).place
    assert place is not None
    place.create()
    table = f"{place.schema}.{HOURLY_TABLE}"
    columns = "route text, hour int, departures int, minutes int, longest int"
    postgres.sql(f"CREATE TABLE {table} ({columns})")
    postgres.sql(f"INSERT INTO {table} VALUES ('EWR-UA', 7, 2, 10, 9)")
    yield place
    place.remove(lambda _: None)


@pytest.fixture
def no_server_here(tmp_path, monkeypatch):
    monkeypatch.setattr(postgres_schema, "SOCKET_DIRECTORIES", (tmp_path,))


def test_sqlite_is_used_if_requested_or_if_no_server_has_a_socket(no_server_here):
    assert choose_statistics_database(OFF).place is None
    found = choose_statistics_database(None)
    assert found.place is None
    assert "no server socket was found" in found.why


@pytest.mark.parametrize("wish", [LOCAL, "postgresql://[", "host=127.0.0.1 port=1"])
def test_a_requested_server_must_be_available(no_server_here, wish):
    with pytest.raises(ConfigError, match=f"{POSTGRES_VARIABLE}.*cannot be used"):
        choose_statistics_database(wish)


def test_a_server_without_slots_or_privileges_is_rejected_with_the_reason(postgres):
    postgres.sql("CREATE ROLE onceflow_demo_guest LOGIN")
    try:
        with pytest.raises(ConfigError, match="no permission to create a schema"):
            choose_statistics_database(postgres.dsn(user="onceflow_demo_guest"))
    finally:
        postgres.sql("DROP ROLE onceflow_demo_guest")


def test_the_server_on_the_local_socket_is_used_if_it_is_suitable(monkeypatch):
    server = PostgresServer(max_prepared_transactions=2)
    try:
        folder = server.process.folder
        server.settings["unix_socket_directories"] = str(folder)
        monkeypatch.setattr(postgres_schema, "SOCKET_DIRECTORIES", (folder,))
        monkeypatch.setattr(postgres_schema, "PORT", server.process.port)
        monkeypatch.setenv("PGUSER", "onceflow")
        server.start()
        unfit = choose_statistics_database(None)
        assert unfit.place is None
        assert "max_prepared_transactions is 2" in unfit.why
        server.process.kill()
        server.settings["max_prepared_transactions"] = 16
        server.start()
        found = choose_statistics_database(None)
        assert found.place is not None
        assert str(folder) in found.why
        assert ours(server) == [], "looking changes nothing"
    finally:
        server.process.remove()


def test_statistics_are_read_from_the_schema(made):
    assert made.read_hourly_rows() == {("EWR-UA", 7): (2, 10, 9)}
    assert made.environ() == {POSTGRES_VARIABLE: made.dsn, SCHEMA_VARIABLE: made.schema}


def test_leftover_prepared_transactions_are_reported_and_rolled_back_before_the_drop(
    made, postgres
):
    gid = f"of1.0123456789abcdef.1.1.{sink_name_for_schema(made.schema)}"
    others = "of1.0123456789abcdef.1.1.hourly_of_another"
    for name in (gid, others):
        run_sql(
            postgres.dsn(),
            f"BEGIN; DELETE FROM {made.schema}.{HOURLY_TABLE} WHERE false;"
            f" PREPARE TRANSACTION '{name}'",
        )
    try:
        findings = VerificationResult()
        report_leftover_prepared_txns(findings, made.list_prepared_transactions())
        assert findings.wrong == 1
        assert gid in findings.examples[0]
    finally:
        postgres.sql(f"ROLLBACK PREPARED '{others}'")
    told: list[str] = []
    made.remove(told.append)
    assert told == [f"dropped the schema {made.schema} in PostgreSQL"]
    assert made.schema not in ours(postgres)
    assert made.list_prepared_transactions() == []


def test_an_unreachable_server_yields_a_statement_for_manual_cleanup():
    place = DemoPostgresSchema("host=127.0.0.1 port=1", "onceflow_demo_ab12")
    told: list[str] = []
    place.remove(told.append)
    assert "DROP SCHEMA onceflow_demo_ab12 CASCADE" in told[0]
    with pytest.raises(Unreachable):
        place.read_hourly_rows()


@pytest.fixture
def _in_postgres(postgres, monkeypatch):
    monkeypatch.setenv(POSTGRES_VARIABLE, postgres.dsn())


@pytest.fixture
def _on_shared_kafka(kafka, admin, monkeypatch):
    """The tests' broker; what a run makes there is removed."""
    monkeypatch.setenv("ONCEFLOW_BROKER", kafka.bootstrap)

    async def topics():
        return {each.topic for each in await admin.list_partitions()}

    others = asyncio.run(topics())
    yield
    asyncio.run(admin.delete_topics(sorted(asyncio.run(topics()) - others)))


@pytest.mark.kafka
@pytest.mark.usefixtures("_on_shared_kafka", "_in_postgres")
@pytest.mark.long
def test_statistics_in_postgresql_are_verified_although_workers_are_killed(postgres):
    outcome = run_demo(DemoRunOptions(flights=2_500, kills=1))
    assert outcome.findings.examples == []
    assert outcome.verified
    assert ours(postgres) == []


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.usefixtures("kafka", "_in_postgres")
def test_a_broken_run_fails_in_postgresql_too(postgres, monkeypatch):
    monkeypatch.delenv("ONCEFLOW_BROKER", raising=False)
    monkeypatch.setattr(result_verification, "_EXAMPLES_MAX", 1_000)
    outcome = run_demo(DemoRunOptions(flights=2_500, kills=0, breakage=InjectedFault.DOUBLE))
    assert outcome.format_verdict().startswith("FAILED")
    assert outcome.findings.doubled > 0
    assert outcome.findings.lost == 0
    assert any(each.startswith("hourly in PostgreSQL") for each in outcome.findings.examples)
    assert ours(postgres) == []
