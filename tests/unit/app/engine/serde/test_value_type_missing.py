"""A value that a table would return unequal is refused at its assignment."""

import enum
from collections import Counter, deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any, NamedTuple

import faust
import pytest

import onceflow
from onceflow.errors import ConfigError
from onceflow.testing import TopologyDriver

NOON = 1_766_232_000


class Status(enum.Enum):
    OPEN = "open"


class Side(enum.StrEnum):
    BUY = "buy"


class Level(enum.IntEnum):
    HIGH = 1


@dataclass(frozen=True)
class Item:
    cents: int


class Point(NamedTuple):
    x: Any


class Ticket(faust.Record):
    status: Status
    extra: Any = None


UNEQUAL = {
    "enum": (Status.OPEN, "Status"),
    "object": (Item(5), "Item"),
    "in a list": ([1, [Status.OPEN]], "Status"),
    "in a dict": ({"at": datetime(2026, 1, 1, tzinfo=UTC), "item": Item(5)}, "Item"),
    "in a set": ({("a", Status.OPEN)}, "Status"),
    "in a deque": (deque([Item(5)]), "Item"),
    "in a named tuple": (Point(Status.OPEN), "Status"),
    "beside a model": ([Ticket(Status.OPEN), Status.OPEN], "Status"),
    "as a key": (Counter([Status.OPEN]), "Status"),
    "as an integer key": ({Level.HIGH: 1}, "Level"),
}
EQUAL = [
    Side.BUY,
    Level.HIGH,
    Point(1),
    {Side.BUY: [Level.HIGH, Decimal("1.50")], 3: {(1, 2)}},
    Ticket(Status.OPEN),
    Ticket(Status.OPEN, [Status.OPEN, Item(5)]),
    [Ticket(Status.OPEN)],
]
TABLES = {
    "plain": lambda app: app.Table("t"),
    "json type": lambda app: app.Table("t", value_type=dict[str, Any]),
    "global": lambda app: app.GlobalTable("t"),
    "ttl": lambda app: app.Table("t", ttl=60),
    "tumbling": lambda app: app.Table("t").tumbling(60, grace=0),
    "session": lambda app: app.Table("t").session(60, grace=0, merge=max),
}


async def assign(directory, value, declare=TABLES["plain"], **settings):
    app = onceflow.App("shop", topic_partitions=1, web_enabled=False, **settings)
    table = declare(app)

    @app.agent(app.topic("events", key_type=str, value_type=int))
    async def track(stream):
        async for event in stream.events():
            with suppress(ConfigError):  # Catching the error does not let the value through.
                table[event.key] = value

    async with TopologyDriver(app, directory) as driver:
        await driver.feed("events", 1, key="k", timestamp=NOON)
        await driver.settle()
        return driver.table("t")["k"]


@pytest.mark.parametrize(("value", "name"), UNEQUAL.values(), ids=UNEQUAL)
async def test_an_unequal_part_is_refused(tmp_path, value, name):
    with pytest.raises(ConfigError, match=f"value_type_missing:t.*value_type=.*class {name},"):
        await assign(tmp_path, value)


@pytest.mark.parametrize("declare", TABLES.values(), ids=TABLES)
async def test_every_kind_of_table_refuses(tmp_path, declare):
    with pytest.raises(ConfigError, match="value_type_missing:t"):
        await assign(tmp_path, {"status": Status.OPEN}, declare)


@pytest.mark.parametrize("value", EQUAL, ids=repr)
async def test_a_value_that_comes_back_equal_is_accepted(tmp_path, value):
    assert await assign(tmp_path, value) == value


async def test_the_remedy_keeps_the_class(tmp_path):
    found = await assign(tmp_path, Status.OPEN, lambda app: app.Table("t", value_type=Status))
    assert found is Status.OPEN


async def test_ignore_diagnostics_states_that_the_json_form_is_meant(tmp_path):
    found = await assign(tmp_path, Item(5), ignore_diagnostics=["value_type_missing:t"])
    assert found == {"cents": 5}
