"""A replica that is built from Debezium's events equals its source table."""

from __future__ import annotations

import re
from contextlib import closing
from types import SimpleNamespace

import pytest

import onceflow
from harness.databases.postgres_server import run_sql
from harness.debezium.capture import (
    capture,
    encode_record,
    fill_source,
    list_records,
    load_recording,
    read_guide_settings,
)
from onceflow.debezium import read_change
from onceflow.errors import ChangeEventError
from onceflow.schemas.registry import RegistryClient
from onceflow.sinks import PostgreSQL
from onceflow.testing import TopologyDriver

TABLES = ("customers", "scalars", "times", "arrays", "keyed", "toasted", "identity_full")


@pytest.fixture
def registry(schema_registry):
    with closing(RegistryClient(schema_registry.url)) as client:
        yield schema_registry.url, client


def create_app(url, *, strict=True):
    settings = {"schema_registry": url} if url else {}
    return onceflow.App("crm", broker="onceflow://127.0.0.1:1", strict=strict, **settings)


def declare_topic(app, table, form):
    if form == "avro":
        return app.topic(table, key_serializer="avro", value_serializer="avro")
    return app.topic(table, key_serializer="json")


async def check_replicas(dsn, directory, form, *, registry=(None, None), records=None, **options):
    """Replicate the tables within their database; the changes of a table share one batch."""
    keeps_nulls = form == "json_with_nulls"
    tables = (*TABLES, "defaults", "typed_defaults") if keeps_nulls else TABLES
    app = create_app(registry[0])
    delivery = "outbox" if keeps_nulls else "two_phase"

    async def replicate(stream):
        async for event in stream.events():
            yield read_change(event, trust_defaults=keeps_nulls, **options).to_upsert()

    for table in tables:
        run_sql(dsn, f"CREATE TABLE {table}_{form} (LIKE {table} INCLUDING ALL)")
        key = ["day", "uid", "amount"] if table == "keyed" else ["id"]
        sink = PostgreSQL(dsn, table=f"{table}_{form}", key=key, delivery=delivery)
        app.agent(declare_topic(app, table, form), name=table, sink=[sink])(replicate)
    async with TopologyDriver(app, directory / form, sinks="real") as driver:
        for table in tables:
            for record in list_records(table, records):
                await driver.feed(table, **encode_record(record, form, registry[1]))
        await driver.settle()
    for table in tables:
        # The server compares: Python has neither infinite dates nor JSON's exact numbers.
        names = "SELECT attname FROM pg_attribute WHERE attrelid = %s::regclass AND attnum > 0"
        texts = [name.replace("markup", "markup::text") for (name,) in run_sql(dsn, names, table)]
        source, replica = (f"SELECT {', '.join(texts)} FROM {table}{s}" for s in ("", f"_{form}"))
        differing = f"({source} EXCEPT {replica}) UNION ALL ({replica} EXCEPT {source})"
        assert run_sql(dsn, f"SELECT 1 FROM {table}")
        assert run_sql(dsn, f"SELECT r::text FROM ({differing}) r") == [], table


@pytest.mark.parametrize("form", ["json", "json_with_nulls"])
async def test_recorded_json_replicates_the_source(postgres_place, tmp_path, form):
    fill_source(postgres_place.dsn())
    await check_replicas(postgres_place.dsn(), tmp_path, form)


async def test_recorded_avro_and_json_give_the_same_changes_and_errors(registry, tmp_path):
    app, found = create_app(registry[0]), {"avro": [], "json": []}

    async def collect(stream):
        async for event in stream.events():
            try:
                change = read_change(event, trust_nulls=["floats"])
                if change.row and change.row.get("bits"):  # It is too long for repr().
                    change.row["bits"] = hex(change.row["bits"])
            except ChangeEventError as error:
                change = error
            found[event.message.topic].append(repr(change))

    for form in found:
        app.agent(declare_topic(app, form, form), name=form)(collect)
    async with TopologyDriver(app, tmp_path) as driver:
        for form in found:
            for record in load_recording():
                await driver.feed(form, partition=0, **encode_record(record, form, registry[1]))
        await driver.settle()
    assert len(found["avro"]) == len(load_recording())
    for avro, json in zip(found["avro"], found["json"], strict=True):
        assert avro == json


async def test_rows_of_every_type_fit_a_table_and_a_sink_under_test(tmp_path):
    app, expected = create_app(None, strict=False), {}
    rows = app.Table("rows", per_partition=True)
    topic = app.topic("changes", key_serializer="json", value_serializer="json")

    @app.agent(topic, sink=[PostgreSQL("host=127.0.0.1 port=1", table="rows", key=["id"])])
    async def keep(stream):
        async for event in stream.events():
            change = read_change(event, json_as_text=True)
            rows[event.offset] = expected[event.offset] = [change.key, change.row]
            yield read_change(event).to_upsert()

    records = [each for table in (*TABLES, "lossy") for each in list_records(table)]
    async with TopologyDriver(app, tmp_path) as driver:
        for record in records:
            await driver.feed(topic, partition=0, **encode_record(record, "json"))
        await driver.settle()
        stored = driver.table("rows")
    for offset in range(len(records)):
        assert repr(stored[offset]) == repr(expected[offset])


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("placeholder", [None, "kept"])
async def test_live_events_replicate_the_source(private_postgres, registry, tmp_path, placeholder):
    settings = {"unavailable.value.placeholder": placeholder, **read_guide_settings()}
    records = capture(private_postgres, settings if placeholder else {})
    options = {"placeholder": placeholder} if placeholder else {}
    # Only the guide's settings tell a null in varchar[], which is NULL, from one in inet[].
    message = SimpleNamespace(**encode_record(list_records("toasted_others", records)[1], "json"))
    message.value = re.sub(rb'"names":\[.*?\]', b'"names":null', message.value)
    with pytest.raises(ChangeEventError, match="'addresses'") as caught:
        read_change(SimpleNamespace(message=message, headers={}), **options)
    assert ("'names'" in str(caught.value)) == (placeholder is None)
    for form in ("json", "json_with_nulls", "avro"):
        await check_replicas(
            private_postgres.dsn(), tmp_path, form, registry=registry, records=records, **options
        )
