"""Sinks write a computed field or an extra only if the target has a column for it."""

from __future__ import annotations

import datetime as dt
import json
from decimal import Decimal
from itertools import product

import msgspec
import pydantic
import pydantic.v1
import pytest
from pyarrow import parquet

import onceflow
from harness.sinks.sql_targets import ALL, open_target
from onceflow.errors import RowsRefused, SerializationError
from onceflow.sinks import Delete, Files
from onceflow.testing import TopologyDriver

SQLITE = pytest.mark.parametrize("database", ["sqlite"], indirect=True)


class Order(pydantic.BaseModel, extra="allow"):
    id: int

    @pydantic.computed_field
    def label(self) -> str:
        return f"no.\t{self.id}"


@pydantic.dataclasses.dataclass(config={"extra": "allow"})
class OrderDataclass:
    id: int

    @pydantic.computed_field(alias="Label")
    def label(self) -> str:
        return f"no.\t{self.id}"


@pytest.fixture(params=ALL)
def database(request):
    with open_target(request, request.param) as opened:
        opened.sql("CREATE TABLE t (id int PRIMARY KEY)")
        yield opened


def recreate(database, *columns):
    database.sql("DROP TABLE t")
    database.sql(f"CREATE TABLE t ({', '.join(['id int PRIMARY KEY', *columns])})")


@pytest.mark.parametrize("method", ["encode", "encode_unchecked"])
def test_the_columns_at_the_time_of_the_write_decide(database, method):
    sink = database.open(["id"])
    unused = {"price": Decimal("1.5"), "day": dt.date(2026, 1, 1), "tags": [{"a": None}]}
    value = [{"id": 9}, Order(id=1, n=5, **unused), Delete(9), OrderDataclass(id=2, **unused)]
    expected = {
        (): [(1,), (2,)],
        ("label text",): [(1, "no.\t1"), (2, "no.\t2")],
        ("n int DEFAULT 7",): [(1, 5), (2, 7)],
    }
    for before, after in product(expected, expected):
        recreate(database, *before)
        sink.refresh_columns()
        encoded = getattr(sink, method)(value)
        recreate(database, *after)
        database.commit([encoded])
        assert database.rows() == expected[after], (before, after)


def test_rows_keep_their_own_fields_in_a_value_that_needs_several_messages(database):
    encoded = database.open().encode([Order(id=n, padding="x" * 2_000) for n in range(300)])
    recreate(database, "label text NOT NULL")
    database.commit([encoded])
    assert database.rows() == [(n, f"no.\t{n}") for n in range(300)]


def test_a_large_extra_is_rejected_only_if_its_new_column_would_stay_empty(database):
    encoded = database.open().encode(Order(id=1, page="x" * 2_000_000))
    assert encoded.size_bytes < 1_000
    database.commit([encoded])
    recreate(database, "page text")
    with pytest.raises(RowsRefused, match="'page' was added"):
        database.commit([encoded])


@pytest.mark.parametrize("base", [Order, pydantic.v1.BaseModel])
def test_a_declared_field_still_needs_its_column(database, base):
    class Refund(base):
        id: int
        cents: int

    with pytest.raises(SerializationError, match="no writable column 'cents'"):
        database.open().encode(Refund(id=1, cents=2))


@SQLITE
def test_a_message_with_optional_fields_keeps_its_format(database):
    released = msgspec.defstruct("Message", [("version", int), ("pieces", list)], array_like=True)
    [message] = database.open().encode(Order(id=1)).payload
    assert msgspec.msgpack.decode(message, type=released) == released(1, [[["id"], False, [[1]]]])


@SQLITE
async def test_agents_and_callbacks_write_the_same_rows(database, tmp_path):
    recreate(database, "n int")
    app = onceflow.App("shop", topic_partitions=1)
    schema = {"id": int, "n": int | None}
    sinks = [
        database.create_sink(),
        Files(tmp_path / "json", name="json"),
        Files(tmp_path / "parquet", name="parquet", format="parquet", schema=schema),
    ]

    async def remind(*_):
        yield Order(id=2, n=5)

    timers = app.Timers("timers", on_due=remind, sink=sinks)

    @app.agent(app.topic("orders"), sink=sinks)
    async def store(stream):
        async for _ in stream:
            timers.set("ann", at=1)
            yield Order(id=1, n=5)

    async with TopologyDriver(app, tmp_path / "data", sinks="real") as driver:
        await driver.feed("orders", 1, key="ann")
        await driver.finish()
    assert database.rows() == [(1, 5), (2, 5)]
    stored = parquet.read_table(tmp_path / "parquet").sort_by("id")
    assert stored.to_pydict() == {"id": [1, 2], "n": [5, 5]}
    lines = "".join(each.read_text() for each in tmp_path.glob("json/*.jsonl")).splitlines()
    names = {"id", "n", "label"}
    assert [json.loads(line).keys() for line in lines] == [names, names]
