"""What a case of the feature benchmark consists of, and the input that all cases share."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

import onceflow
from onceflow.testing import TopologyDriver

RECORDS_PER_KEY = 5
RECORDS_PER_S = 100
NOON_S = 1_766_232_000
SOURCE = "in"

type Topic = onceflow.Topic[Any, Any]
type Stream = onceflow.Stream[Any, Any]


class Order(NamedTuple):
    """An input record."""

    key: str
    value: dict[str, Any]
    timestamp_s: float

    @property
    def number(self) -> int:
        return self.value["id"]


def make_orders(count: int, keys: int) -> list[Order]:
    """Return orders whose keys take turns. Each names one of the keys as its customer."""
    return [
        Order(
            f"k{number % keys}",
            {"id": number, "cents": number % 100, "customer": f"k{number * 7 % keys}"},
            NOON_S + number / RECORDS_PER_S,
        )
        for number in range(count)
    ]


async def feed_order(driver: TopologyDriver, order: Order, topic: str = SOURCE) -> None:
    await driver.feed(topic, order.value, key=order.key, timestamp=order.timestamp_s)


async def feed_bytes(driver: TopologyDriver, order: Order) -> None:
    value = json.dumps(order.value).encode()
    await driver.feed(SOURCE, value, key=order.key.encode(), timestamp=order.timestamp_s)


async def prepare_nothing(driver: TopologyDriver) -> None:
    pass


@dataclass(frozen=True)
class Program:
    """How a declared application gets its input, and whether its results are right.

    The time of ``feed`` and ``prepare`` is not measured, and neither is that of processing what
    ``prepare`` feeds.
    """

    is_right: Callable[[TopologyDriver], bool]
    feed: Callable[[TopologyDriver, Order], Awaitable[None]] = feed_order
    prepare: Callable[[TopologyDriver], Awaitable[None]] = prepare_nothing


@dataclass(frozen=True)
class Run:
    """One measurement: a new application, its input, and places for its sinks."""

    app: onceflow.App
    size: int
    orders: list[Order]
    directory: Path
    postgresql_dsn: str

    def topic(self, name: str, **options: Any) -> Topic:
        return self.app.topic(name, **{"key_type": str, "value_serializer": "json"} | options)

    @cached_property
    def source(self) -> Topic:
        return self.topic(SOURCE)

    @cached_property
    def counts(self) -> Counter[str]:
        """The number of orders of each key."""
        return Counter(order.key for order in self.orders)

    def call_per_record(
        self, source: Any, step: Callable[[Any, Any], object], **options: Any
    ) -> None:
        """Declare an agent that passes each key and value to ``step``."""

        @self.app.agent(source, name=f"agent{len(self.app.agents)}", **options)
        async def call(stream: Stream) -> None:
            async for key, value in stream.items():
                step(key, value)

    def count_into(self, table: Any, source: Any = None, **options: Any) -> None:
        """Declare an agent that counts the records of each key."""
        source = self.source if source is None else source

        @self.app.agent(source, name=f"agent{len(self.app.agents)}", **options)
        async def count(stream: Stream) -> None:
            async for key, _ in stream.items():
                table[key] += 1

    def has_counts(self, driver: TopologyDriver) -> bool:
        """Return whether the table ``t`` has the number of orders of each key."""
        return driver.table("t") == self.counts


@dataclass(frozen=True)
class Case:
    """A feature, and the application that uses it.

    Attributes:
        size: The smaller of the two sizes.
        grows: What the size counts. If that is not records, their number may be fixed.
        records: The fixed number of records, or None for as many as the size.
        is_hot: Whether all records have one key. Otherwise each key has five.
        may_be_quadratic: Whether the application's own code is quadratic.
    """

    name: str
    title: str
    declare: Callable[[Run], Program]
    size: int = 1_000
    grows: str = "records"
    records: int | None = None
    records_per_commit: int = 1_000
    partitions: int = 4
    is_hot: bool = False
    may_be_quadratic: bool = False
    has_registry: bool = False
    needs_postgresql: bool = False

    def make_orders(self, size: int) -> list[Order]:
        count = self.records or size
        return make_orders(count, 1 if self.is_hot else max(1, count // RECORDS_PER_KEY))

    def with_hot(self) -> tuple[Case, Case]:
        """Return this case, and the same with one key."""
        title = f"{self.title}, one key"
        return self, replace(self, name=f"{self.name}_hot", title=title, is_hot=True)

    def vary(self, name: str, title: str, **arguments: Any) -> Case:
        """Return a case whose function gets these keyword arguments."""
        return replace(self, name=name, title=title, declare=partial(self.declare, **arguments))
