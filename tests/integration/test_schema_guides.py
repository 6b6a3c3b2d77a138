"""The programs of the guides about schemas do what these say, with a real registry."""

from __future__ import annotations

import json
import sys
from datetime import date
from decimal import Decimal
from pathlib import Path
from types import ModuleType

import duckdb
import pyarrow as pa
import pytest
from pyiceberg.catalog import load_catalog

from harness.debezium.capture import encode_record, list_records, read_guide_settings
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.schemas.registry import RegistryClient
from onceflow.testing import TopologyDriver

GUIDES = Path(__file__).parents[2] / "app" / "docs"
CUSTOMERS = {
    1: {"id": 1, "name": "anna", "born": date(1990, 5, 1), "credit": Decimal("1.5")},
    4: {"id": 4, "name": "cy", "born": None, "credit": Decimal(0)},
}
AS_AVRO = ('key_serializer="json"', 'key_serializer="avro", value_serializer="avro"')


@pytest.fixture
def program(request, schema_registry):
    """Runs blocks of a guide as a module, and points its app to the registry of the tests."""
    name = f"guide_{request.node.name.partition('[')[0]}"

    def load(guide: str, *changes: tuple[str, str], block: int = 1) -> ModuleType:
        text = (GUIDES / guide).read_text("utf-8").split("```python\n")[block].partition("```")[0]
        for old, new in changes:
            assert old in text
            text = text.replace(old, new)
        module = ModuleType(name)
        sys.modules[name] = module
        exec(compile(text, guide, "exec"), vars(module))
        runtime = get_runtime(module.app)
        runtime.context.settings = runtime.context.settings.model_copy(
            update={"schema_registry": schema_registry.url}
        )
        return module

    yield load
    sys.modules.pop(name, None)


@pytest.fixture
def registry(schema_registry):
    client = RegistryClient(schema_registry.url)
    yield client
    client.close()


async def test_the_program_of_the_guide_writes_what_it_reads(program, registry, tmp_path):
    fields = [{"name": "customer", "type": "string"}, {"name": "cents", "type": "long"}]
    schema = json.dumps({"type": "record", "name": "Order", "fields": fields})
    for subject in ("orders-value", "large-orders-value"):
        registry.register(subject, "AVRO", schema)
    module = program("schema-registry.md")
    async with TopologyDriver(module.app, tmp_path) as driver:
        for cents in (10, 10_000):
            await driver.feed("orders", module.Order("ann", cents), key="ann")
        await driver.settle()
        [record] = driver.outputs("large-orders")
        assert record.value.endswith(b"\x06ann\xa0\x9c\x01")


async def feed_changes(driver, table="customers", form="json_with_nulls", registry=None):
    for record in list_records(table):
        await driver.feed("crm.public.customers", **encode_record(record, form, registry))
    await driver.settle()


async def test_a_table_follows_the_changes_of_a_database(program, registry, tmp_path):
    async with TopologyDriver(program("debezium.md", AS_AVRO, block=2).app, tmp_path) as driver:
        await feed_changes(driver, form="avro", registry=registry)
        assert driver.table("customers") == CUSTOMERS


async def test_a_table_follows_database_changes_in_json(program, tmp_path):
    async with TopologyDriver(program("debezium.md", block=2).app, tmp_path) as driver:
        await feed_changes(driver, "toasted")
        row = driver.table("customers")[1]
    assert (row["n"], row["words"], row["bytes"], row["ints"]) == (3, "W" * 3000, b"b" * 3000, None)
    assert json.loads(row["document"]) == "j" * 3000


async def test_orders_are_joined_with_the_rows_of_the_database(program, tmp_path):
    module = program("debezium.md", block=3)
    async with TopologyDriver(module.app, tmp_path) as driver:
        await feed_changes(driver)
        for customer in ("1", "2"):
            await driver.feed("orders", {"cents": 5}, key=customer)
        await driver.settle()
        names = {r.key: json.loads(r.value)["name"] for r in driver.outputs("enriched-orders")}
        assert names == {b"1": "anna", b"2": None}


async def test_changes_are_replicated_to_another_database(program, postgres_place, tmp_path):
    postgres_place.sql(
        "CREATE TABLE customers (id bigint PRIMARY KEY, name text, born date, credit numeric)"
    )
    database = ("host=warehouse dbname=reports", postgres_place.dsn())
    module = program("debezium.md", database)
    async with TopologyDriver(module.app, tmp_path, sinks="real") as driver:
        await feed_changes(driver)
    rows = postgres_place.sql("SELECT * FROM customers ORDER BY id")
    assert rows == [tuple(each.values()) for each in CUSTOMERS.values()]


async def test_nullable_columns_with_defaults_are_replicated(program, postgres_place, tmp_path):
    assert read_guide_settings()["value.converter.replace.null.with.default"] == "false"
    postgres_place.sql(
        "CREATE TABLE customers (id int PRIMARY KEY, state text DEFAULT 'new', n int)"
    )
    module = program("debezium.md", ("host=warehouse dbname=reports", postgres_place.dsn()))
    async with TopologyDriver(module.app, tmp_path, sinks="real") as driver:
        await feed_changes(driver, "defaults")
    rows = postgres_place.sql("SELECT state FROM customers ORDER BY id")
    assert rows == [("paid",), ("new",), (None,)]


async def query_latest_rows(program, directory, table, columns):
    """Append a table's changes to Iceberg, and run the guide's query on them."""
    properties = {"uri": f"sqlite:///{directory}/db", "warehouse": f"file://{directory}"}
    schema = pa.schema({**columns, "change_operation": pa.string(), "change_offset": pa.int64()})
    local = ('{"uri": "http://catalog:8181"}', repr(properties))
    module = program("debezium.md", local, block=4)
    query = (GUIDES / "debezium.md").read_text("utf-8").split("```sql")[1].partition("```")[0]
    with load_catalog(**properties) as catalog, duckdb.connect() as database:
        catalog.create_namespace("crm")
        changes = catalog.create_table("crm.customer_changes", schema)
        async with TopologyDriver(module.app, directory / "state", sinks="real") as driver:
            await feed_changes(driver, table)
        database.register("customer_changes", changes.refresh().scan().to_arrow())
        rows = database.sql(f"{query} ORDER BY id").fetchall()
    return [dict(zip(columns, each, strict=False)) for each in rows]


async def test_the_latest_changes_in_iceberg_are_the_current_rows(program, tmp_path):
    columns = {"id": "int64", "name": "string", "born": "date32", "credit": pa.decimal128(9, 2)}
    assert await query_latest_rows(program, tmp_path, "customers", columns) == [*CUSTOMERS.values()]


async def test_changes_in_iceberg_have_their_unchanged_values(program, tmp_path):
    columns = {"id": "int32", "n": "int32", "bytes": "binary", "uids": pa.list_(pa.uuid())}
    columns |= dict.fromkeys(("words", "document", "markup"), "string")
    columns |= dict.fromkeys(("texts", "documents"), pa.list_(pa.string()))
    columns |= dict.fromkeys(("ints", "bigs"), pa.list_(pa.int64()))
    rows = await query_latest_rows(program, tmp_path, "toasted", columns)
    found = [(each["n"], each["words"], json.loads(each["document"])) for each in rows]
    assert found == [(3, letter * 3000, "j" * 3000) for letter in "Ww"]


def test_schema_ids_are_encoded_in_the_wire_format():
    assert encode_schema_prefix(258) == b"\0\0\0\1\2"
