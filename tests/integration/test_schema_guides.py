"""The programs of the guides about schemas do what these say, with a real registry."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from types import ModuleType

import pytest

from onceflow.engine.runtime.runtime import get_runtime
from onceflow.schemas.registered_schema import encode_schema_prefix
from onceflow.schemas.registry import RegistryClient
from onceflow.testing import TopologyDriver

GUIDES = Path(__file__).parents[2] / "app" / "docs"
CUSTOMER = {
    "type": "record",
    "name": "Value",
    "fields": [{"name": "id", "type": "long"}, {"name": "name", "type": "string"}],
}
CHANGE = {
    "type": "record",
    "name": "Envelope",
    "fields": [
        {"name": "before", "type": ["null", CUSTOMER], "default": None},
        {"name": "after", "type": ["null", "Value"], "default": None},
        {"name": "op", "type": "string"},
    ],
}
KEY = {"type": "record", "name": "Key", "fields": [{"name": "id", "type": "long"}]}
ANN, BOB = {"id": 1, "name": "ann"}, {"id": 2, "name": "bob"}
CHANGES = [
    (1, {"before": None, "after": ANN, "op": "c"}),
    (2, {"before": None, "after": BOB, "op": "r"}),
    (1, {"before": ANN, "after": {"id": 1, "name": "anna"}, "op": "u"}),
    (2, {"before": BOB, "after": None, "op": "d"}),
    (2, None),
    (1, {"op": "u", "before": None, "after": {"id": 1, "name": "__debezium_unavailable_value"}}),
]
AS_JSON = ('key_serializer="avro", value_serializer="avro"', 'key_serializer="json"')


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


async def test_a_table_follows_the_changes_of_a_database(program, registry, tmp_path):
    name = "crm.public.customers"
    registry.register(f"{name}-key", "AVRO", json.dumps(KEY))
    registry.register(f"{name}-value", "AVRO", json.dumps(CHANGE))
    module = program("debezium.md")
    async with TopologyDriver(module.app, tmp_path) as driver:
        for key, change in CHANGES:
            await driver.feed(name, change, key={"id": key}, partition=0)
        await driver.settle()
        assert driver.table("customers") == {1: {"id": 1, "name": "anna"}}


async def test_a_table_follows_database_changes_in_json(program, tmp_path):
    module = program("debezium.md", AS_JSON)
    async with TopologyDriver(module.app, tmp_path) as driver:
        for key, change in CHANGES:
            await driver.feed("crm.public.customers", change, key={"id": key}, partition=0)
        await driver.settle()
        assert driver.table("customers") == {1: {"id": 1, "name": "anna"}}


async def test_orders_are_joined_with_the_rows_of_the_database(program, tmp_path):
    module = program("debezium.md", AS_JSON, block=2)
    async with TopologyDriver(module.app, tmp_path) as driver:
        for key, change in CHANGES:
            await driver.feed("crm.public.customers", change, key={"id": key}, partition=0)
        await driver.settle()
        for customer in ("1", "2"):
            await driver.feed("orders", {"cents": 5}, key=customer)
        await driver.settle()
        names = {r.key: json.loads(r.value)["name"] for r in driver.outputs("enriched-orders")}
        assert names == {b"1": "anna", b"2": None}


async def test_changes_are_replicated_to_another_database(program, postgres_place, tmp_path):
    postgres_place.sql("CREATE TABLE customers (id bigint PRIMARY KEY, name text NOT NULL)")
    database = ("host=warehouse dbname=reports", postgres_place.dsn())
    module = program("debezium.md", AS_JSON, database, block=3)
    async with TopologyDriver(module.app, tmp_path, sinks="real") as driver:
        for key, change in CHANGES:
            await driver.feed("crm.public.customers", change, key={"id": key}, partition=0)
        await driver.settle()
    assert postgres_place.sql("SELECT * FROM customers") == [(1, "anna")]


def test_schema_ids_are_encoded_in_the_wire_format():
    assert encode_schema_prefix(258) == b"\0\0\0\1\2"
