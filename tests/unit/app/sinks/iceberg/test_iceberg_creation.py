"""An Iceberg sink that creates its table."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, Literal, NamedTuple, TypedDict

import attrs
import faust
import msgspec
import pyarrow as pa
import pydantic
import pytest
from pyiceberg.schema import Schema
from pyiceberg.types import LongType, NestedField

from onceflow.errors import ConfigError
from onceflow.operate.check.runner import _check_sink_opens
from onceflow.sinks import Iceberg
from onceflow.sinks.gid import Scope
from onceflow.sinks.missing_target import MissingTargetError

AT = datetime(2025, 1, 31, tzinfo=UTC)


class Colour(Enum):
    RED = "red"


class Record(faust.Record):
    n: int | None = None


class Struct(msgspec.Struct, rename="upper"):
    n: int


class Model(pydantic.BaseModel):
    n: int = pydantic.Field(alias="N")
    url: pydantic.HttpUrl

    @pydantic.computed_field
    def half(self) -> float:
        return self.n / 2


@attrs.define
class Attrs:
    n: Literal[1, 2]


class Pair(NamedTuple):
    n: int | float


class Typed(TypedDict):
    n: tuple[int, ...]


@dataclass
class Order:
    id: int
    at: datetime
    price: Decimal
    colour: Colour
    record: Record
    structs: list[Struct]
    models: dict[str, Model]
    other: Attrs
    pair: Pair
    typed: Typed


@dataclass
class Vague:
    details: dict[str, Any]


@dataclass
class Node:
    children: list[Node]


def offer(lake, columns, **options):
    """Return the function with which a worker would create the table."""
    with pytest.raises(MissingTargetError) as raised:
        lake.open(create_table=columns, **options)
    assert not lake.catalog.table_exists("shop.orders")
    return raised.value.create


def test_the_table_of_a_model_stores_its_objects(lake):
    lake.catalog.drop_namespace("shop")
    partitioning = ["day(at)", "bucket(4, id)", "truncate(2, colour)", "record.n"]
    offer(lake, Order, partition_by=partitioning, table_properties={"gc.enabled": False})()
    model, one = Model(N=1, url="http://a.example/"), {"n": 1}
    nested = Record(1), [Struct(1)], {"k": model}, Attrs(1), Pair(1), {"n": (1,)}
    lake.deliver(lake.open(create_table=Order), Order(34, AT, Decimal("1.5"), Colour.RED, *nested))
    [(row, partition)] = lake.read_files()
    models = [("k", {"n": 1, "url": "http://a.example/", "half": 0.5})]
    assert [*row.values()] == [34, AT, 1.5, "red", one, [one], models, one, one, {"n": [1]}]
    assert [partition[n] for n in range(4)] == [20119, 2017239379 % 4, "re", 1]
    assert lake.table.properties["gc.enabled"] == "false"
    assert lake.table.properties["history.expire.max-snapshot-age-ms"] == "86400000"


def test_the_first_of_two_workers_defines_the_table(lake):
    key = pa.field("id", pa.uint32(), nullable=False, metadata={"doc": "key"})
    first = offer(lake, pa.schema([key, ("at", pa.timestamp("ns", "Europe/Paris"))]))
    second = offer(lake, Schema(NestedField(7, "id", LongType())), partition_by=["id"])
    first()
    second()
    columns = [*map(str, lake.table.schema().fields)]
    assert columns == ["1: id: required long (key)", "2: at: optional timestamptz"]


def test_a_check_creates_nothing(lake):
    sink = Iceberg("new.orders", catalog=lake.properties, create_table=Record)
    finding = asyncio.run(_check_sink_opens(sink, "orders", Scope.of("cluster", "app"), 600))
    assert "Start a worker" in repr(finding)
    assert lake.catalog.list_namespaces() == [("shop",)]


def test_invalid_arguments_are_named(lake):
    for options, reason in [
        ({"create_table": Vague}, r"Vague\.details"),
        ({"create_table": Node}, "levels deep"),
        ({"create_table": True}, "a model class"),
        ({"create_table": {"id": "bigint"}}, "a model class"),
        ({"create_table": pa.schema({"a": pa.null()})}, "Arrow type null"),
        ({"create_table": pa.schema({"a": pa.int8(), "A": pa.int8()})}, "confuse"),
        ({"create_table": None, "partition_by": ["id"]}, "Add create_table"),
        ({"partition_by": "id"}, "a list"),
        ({"partition_by": ["week(at)"]}, "no column"),
        ({"partition_by": ["structs.n"]}, "outside of lists"),
        ({"partition_by": ["day(id)"]}, "the type long"),
        ({"partition_by": ["day(at)", "hour(at)"]}, "redundant"),
        ({"table_properties": {"format-version": 1}}, "format version 2"),
        ({"unknown_fields": True}, "unknown_fields"),
        ({"max_columns": 0}, "max_columns"),
    ]:
        with pytest.raises(ConfigError, match=reason):
            lake.open(**{"create_table": Order} | options)


def test_a_check_finds_what_would_stop_the_first_worker(lake):
    def check(catalog, **options):
        sink = Iceberg("new.orders", catalog=catalog, create_table=Order, **options)
        return repr(asyncio.run(_check_sink_opens(sink, "orders", Scope.of("cluster", "app"), 600)))

    assert "names 'att'" in check(lake.properties, time_unit={"att": "s"})
    assert "Start a worker" in check(lake.properties, time_unit={"at": "s"})
    bare = {key: each for key, each in lake.properties.items() if key != "warehouse"}
    assert "no property 'warehouse'" in check(bare)
    lake.catalog.create_namespace("new", {"location": lake.properties["warehouse"]})
    assert "Start a worker" in check(bare)
